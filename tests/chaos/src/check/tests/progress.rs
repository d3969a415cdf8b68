//! Tests the checker's two rules of progress on synthetic histories: healthy work does not wait for the trouble of
//! others, and work continues soon after an outage of its API.

use super::{OK, Script, fault, on};
use crate::check::Checker;
use crate::check::Violation::{FailedRun, LateRetry, Lost, Repeated, Stalled, TurnedAway};
use crate::check::liveness::BOUND_MS;
use crate::history::{Cause, Engine, Entry, FaultKind, Feature, Outage, Response, Stage, Target, Terms, Trouble};

const HOUR_MS: i64 = 3_600_000;

fn watching(hosts: usize) -> Script {
    on(Engine::Postgres).then(Entry::Watching(Terms { hosts, shutdown_timeout_ms: 25_000, slowdown: 1 }))
}

fn outage(trouble: Trouble) -> Outage {
    Outage { trouble, destination: "down".to_owned() }
}

impl Script {
    fn canary(self) -> Self {
        self.submit(Feature::OrderedCanary, 0, |operation| operation.target = Some(Target::new("healthy")))
    }

    /// Starts a flow with one step.
    fn call(self, feature: Feature, target: Target) -> Self {
        self.submit(feature, 0, |operation| {
            operation.stages = vec![Stage::Single];
            operation.target = Some(target);
        })
    }

    fn answer_call(self) -> Self {
        self.step(0, &[], 1).end(&[(0, 1)])
    }

    fn fault_until(self, kind: FaultKind, end: i64) -> Self {
        let fault = fault(kind);
        self.then(Entry::FaultStarted(fault)).at(end).then(Entry::FaultEnded { fault, evidence: None })
    }
}

#[test]
fn planned_changes_and_the_trouble_of_others_excuse_no_wait() {
    for kind in [FaultKind::Restart, FaultKind::Rollout, FaultKind::HostileTenant, FaultKind::SilentReceiver] {
        watching(2).canary().fault_until(kind, BOUND_MS).receive(0, OK).assert(&[]);
        watching(2).canary().fault_until(kind, BOUND_MS + 1).receive(0, OK).assert(&[Stalled]);
    }
    let down = watching(2).then(Entry::OutageBegan(outage(Trouble::Hang)));
    down.clone().call(Feature::DirectCanary, Target::new("down")).at(BOUND_MS + 1).answer_call().assert(&[Stalled]);
    down.canary().at(BOUND_MS + 1).receive(0, OK).assert(&[Stalled]);
    watching(1).canary().fault_until(FaultKind::Restart, 20_000).receive(0, OK).assert(&[]);
}

#[test]
fn deaths_excuse_ten_seconds_and_nothing_before_them() {
    let killed = watching(2).canary().at(1_000).heal(FaultKind::Kill).heal(FaultKind::IndexLoss);
    killed.clone().at(10_000 + BOUND_MS).receive(0, OK).assert(&[]);
    killed.at(10_001 + BOUND_MS).receive(0, OK).assert(&[Stalled]);
    watching(2).canary().at(BOUND_MS + 1).heal(FaultKind::Kill).receive(0, OK).assert(&[Stalled]);
}

#[test]
fn wait_begins_at_the_due_time_or_the_previous_request() {
    let sleeping = watching(2).submit(Feature::SleepCanary, 0, |operation| {
        operation.due = Some(60_000);
        operation.target = Some(Target::new("healthy"));
    });
    sleeping.clone().at(60_000 + BOUND_MS).receive(0, OK).assert(&[]);
    sleeping.at(60_001 + BOUND_MS).assert(&[Lost, Stalled]);
    let called = watching(2).call(Feature::DirectCanary, Target::new("healthy")).at(BOUND_MS).step(0, &[], 1);
    called.clone().at(2 * BOUND_MS).end(&[(0, 1)]).assert(&[]);
    called.at(2 * BOUND_MS + 1).end(&[(0, 1)]).assert(&[Stalled]);
}

#[test]
fn summary_has_the_longest_wait_of_each_change() {
    let script = watching(2).canary().fault_until(FaultKind::Restart, 700).receive(0, OK);
    let script = script.at(1_000).stream("b").canary().fault_until(FaultKind::Kill, 9_000).receive(0, OK);
    let summary = Checker::default().update(&script.records).to_string();
    assert!(summary.contains("    8000         0 Kill\n     700       700 Restart\n"), "{summary}");
}

#[test]
fn work_is_tried_within_a_tenth_of_an_outage_or_ten_seconds() {
    for (trouble, end, allowed) in [
        (Trouble::Refusal, 70_000, 10_000),
        (Trouble::Refusal, HOUR_MS, 360_000),
        (Trouble::BadKey, HOUR_MS, 10_000),
        (Trouble::Hang, 70_000, 310_000),
    ] {
        let outage = outage(trouble);
        let down = watching(1).then(Entry::OutageBegan(outage.clone())).call(Feature::Patient, Target::new("down"));
        let up = down.at(end).then(Entry::OutageEnded(outage));
        up.clone().at(end + allowed + BOUND_MS).answer_call().assert(&[]);
        up.at(end + allowed + BOUND_MS + 1).answer_call().assert(&[LateRetry]);
    }
}

#[test]
fn unanswered_write_waits_no_longer_than_other_work() {
    let outage = outage(Trouble::Cut);
    let mut script = watching(1).then(Entry::OutageBegan(outage.clone())).call(Feature::Patient, Target::new("down"));
    for at in [0, 25_000] {
        script = script.at(at).receive_with(0, Cause::Step(0), |receipt| receipt.response = Response::Dropped);
    }
    let up = script.at(70_000).then(Entry::OutageEnded(outage));
    up.clone().at(80_000 + BOUND_MS).answer_call().assert(&[]);
    up.at(80_001 + BOUND_MS).answer_call().assert(&[LateRetry]);
}

#[test]
fn only_an_outage_of_over_an_hour_may_fail_a_run() {
    let failed = || Entry::RunsFailed(String::new());
    watching(2).heal(FaultKind::Kill).then(failed()).assert(&[FailedRun]);
    let down = watching(2).then(Entry::OutageBegan(outage(Trouble::Hang)));
    down.clone().at(HOUR_MS).then(failed()).assert(&[FailedRun]);
    down.at(HOUR_MS + 1).then(failed()).assert(&[]);
}

#[test]
fn repeat_of_an_accepted_request_needs_a_cause() {
    let accepted = || watching(2).send(0).receive(0, OK);
    accepted().receive(0, OK).assert(&[Repeated]);
    accepted().heal(FaultKind::DatabaseCrash).receive(0, OK).assert(&[Repeated]);
    accepted().heal(FaultKind::Kill).at(60_000).receive(0, OK).assert(&[]);
    accepted().heal(FaultKind::Kill).at(60_000).receive(0, OK).receive(0, OK).assert(&[Repeated]);
    accepted().heal(FaultKind::SilentReceiver).receive(0, OK).assert(&[]);
    watching(2).canary().receive(0, OK).heal(FaultKind::SilentReceiver).receive(0, OK).assert(&[Repeated]);
    watching(2).send(0).receive(0, Response::Dropped).receive(0, OK).assert(&[]);
}

#[test]
fn stop_repeats_only_what_it_cannot_record_within_its_timeout() {
    let target = Target { call_ms: 90_000, ..Target::new("long") };
    let calling = watching(2).call(Feature::LongCall, target).step(0, &[], 1);
    calling.clone().at(60_000).heal(FaultKind::Restart).answer_call().assert(&[]);
    let stopped = calling.at(70_000).heal(FaultKind::Restart);
    stopped.clone().answer_call().assert(&[Repeated]);
    stopped.heal(FaultKind::DatabaseCrash).answer_call().assert(&[]);
}

#[test]
fn webhook_may_be_refused_only_without_a_database() {
    let refused = || Entry::TurnedAway(String::new());
    watching(3).then(Entry::FaultStarted(fault(FaultKind::RollingRestart))).then(refused()).assert(&[TurnedAway]);
    let returned = watching(3).fault_until(FaultKind::DatabaseOutage, 60_000);
    returned.clone().at(69_999).then(refused()).assert(&[]);
    returned.at(70_000).then(refused()).assert(&[TurnedAway]);
}
