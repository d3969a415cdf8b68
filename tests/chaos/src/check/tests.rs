//! Tests of the checker itself. Each scripts a short history, and asserts what the checker finds in it.

mod progress;

use super::Violation::*;
use super::*;
use crate::history::Stage::{Abort, Children, Continue, Join, Race, Single, Timeout};
use crate::history::{Engine, Fault, HANG_MS, Loss, TIMED_OUT, Timer};

const OK: Response = Response::Accepted(7);

/// Builds a scripted history. Operations belong to the stream that was named last.
#[derive(Clone)]
struct Script {
    records: Vec<Record>,
    now: i64,
    stream: &'static str,
}

fn on(engine: Engine) -> Script {
    let campaign = Campaign::Chaos;
    Script { records: Vec::new(), now: 0, stream: "a" }.then(Entry::Started { engine, seed: 0, campaign })
}

fn start() -> Script {
    on(Engine::Sqlite)
}

fn fault(kind: FaultKind) -> Fault {
    Fault { kind, host: 0, delay_ms: 0, duration_ms: 0, jump_ms: 50 }
}

impl Script {
    fn then(mut self, entry: Entry) -> Self {
        self.records.push(Record { at: self.now, entry });
        self
    }

    fn at(self, now: i64) -> Self {
        Self { now, ..self }
    }

    fn stream(self, stream: &'static str) -> Self {
        Self { stream, ..self }
    }

    fn about(self, seq: u64, entry: impl FnOnce(OperationId) -> Entry) -> Self {
        let id = OperationId { stream: self.stream.to_owned(), seq };
        self.then(entry(id))
    }

    fn submit(self, feature: Feature, seq: u64, edit: impl FnOnce(&mut Operation)) -> Self {
        let mut operation = Operation::new(feature, self.stream, seq);
        edit(&mut operation);
        self.then(Entry::Submitted(operation)).about(seq, Entry::Acknowledged)
    }

    fn send(self, seq: u64) -> Self {
        self.submit(Feature::Send, seq, |_| ())
    }

    fn delay(self, seq: u64, due: i64) -> Self {
        self.submit(Feature::Delayed, seq, |operation| operation.due = Some(due))
    }

    fn cancel(self, seq: u64) -> Self {
        self.about(seq, Entry::Cancelling).about(seq, |id| Entry::Cancelled { id, was_retried: false })
    }

    /// Runs a flow that sets or cancels the timer.
    fn timer(self, seq: u64, due: Option<i64>) -> Self {
        let timer = Some(Timer { name: "t".to_owned(), due });
        self.submit(Feature::Flow, seq, |operation| operation.timer = timer).receive(seq, OK)
    }

    fn receive_with(self, seq: u64, cause: Cause, edit: impl FnOnce(&mut Receipt)) -> Self {
        self.about(seq, |id| {
            let key = format!("{id} {cause:?}");
            let mut receipt = Receipt { effect: Effect { id, cause, ..Effect::default() }, key, response: OK };
            edit(&mut receipt);
            Entry::Received(receipt)
        })
    }

    fn receive(self, seq: u64, response: Response) -> Self {
        self.receive_with(seq, Cause::Request, |receipt| receipt.response = response)
    }

    fn accept(self, seq: u64, cause: Cause) -> Self {
        self.receive_with(seq, cause, |_| ())
    }

    /// Starts a flow with steps.
    fn stages(self, stages: &[Stage]) -> Self {
        self.submit(Feature::Flow, 0, |operation| operation.stages = stages.to_vec())
    }

    /// Receives a step of that flow, which has seen `answers`, and gives it `answer`.
    fn step(self, step: usize, answers: &[Answer], answer: u64) -> Self {
        self.receive_with(0, Cause::Step(step), |receipt| {
            receipt.effect.answers = answers.to_vec();
            receipt.response = Response::Accepted(answer);
        })
    }

    /// Receives the report of that flow.
    fn end(self, answers: &[Answer]) -> Self {
        self.receive_with(0, Cause::Request, |receipt| receipt.effect.answers = answers.to_vec())
    }

    fn sleep(self, seq: u64, due: i64) -> Self {
        self.submit(Feature::Flow, seq, |operation| operation.due = Some(due))
    }

    fn signal(self, seq: u64) -> Self {
        self.submit(Feature::Signal, seq, |_| ())
    }

    fn cancellable(self) -> Self {
        self.submit(Feature::Cancellable, 0, |_| ())
    }

    fn cancel_run(self) -> Self {
        self.about(0, Entry::CancellingRun).about(0, Entry::RunCancelled)
    }

    fn heal(self, kind: FaultKind) -> Self {
        self.then(Entry::FaultStarted(fault(kind))).then(Entry::FaultEnded { fault: fault(kind), evidence: None })
    }

    fn cut(self) -> Self {
        self.then(Entry::CuttingReplication {})
    }

    /// Fails over to a standby that lacks these operations, changes and messages. Hosts report that.
    fn lose(self, operations: &[u64], changes: &[u64], keys: &[&str]) -> Self {
        let ids = |seqs: &[u64]| seqs.iter().map(|&seq| OperationId { stream: self.stream.to_owned(), seq }).collect();
        let keys = keys.iter().map(ToString::to_string).collect();
        let loss = Loss { operations: ids(operations), changes: ids(changes), keys };
        let key = self.records.len().to_string();
        self.then(Entry::RolledBack(loss)).then(Entry::RewindReported { key })
    }

    fn flow(self, seq: u64) -> Self {
        self.submit(Feature::Flow, seq, |_| ())
    }

    /// Receives the report of a flow.
    fn counted(self, seq: u64, count: u64, key: &str) -> Self {
        self.receive_with(seq, Cause::Request, |receipt| {
            receipt.effect.count = Some(count);
            receipt.key = key.to_owned();
        })
    }

    #[track_caller]
    fn assert(self, expected: &[Violation]) {
        assert_eq!(Checker::default().update(&self.then(Entry::Finished {}).records).violations(), expected);
    }
}

#[test]
fn acknowledged_operation_must_be_accepted() {
    start().send(0).receive(0, OK).assert(&[]);
    start().send(0).assert(&[Lost]);
    start().send(0).receive(0, Response::Refused).receive(0, Response::Dropped).assert(&[Lost]);
}

#[test]
fn recovery_covers_earlier_operations_and_the_schedule() {
    let settle = |script: Script, tick| script.at(1).accept(tick, Cause::Tick).then(Entry::Settled { since: 1 });
    settle(start().at(1).send(0), 1).receive(0, OK).assert(&[]);
    settle(start().send(0), 1).receive(0, OK).assert(&[Lost]);
    settle(start(), 0).assert(&[Lost]);
}

#[test]
fn undeclared_write_is_repeated_only_after_a_refusal_a_resolution_or_a_rewind() {
    let mail = || start().submit(Feature::Mail, 0, |operation| operation.stages = vec![Single]);
    let attempt = |script: Script, response| script.receive_with(0, Cause::Step(0), |it| it.response = response);
    let finish = |script: Script| script.step(0, &[], 7).end(&[(0, 7)]);
    let retry =
        |id| Entry::Resolving { effect: Effect { id, cause: Cause::Step(0), ..Effect::default() }, answer: None };
    finish(attempt(mail(), Response::Refused)).assert(&[]);
    finish(attempt(mail(), Response::Dropped)).assert(&[UnsafeRepeat]);
    finish(attempt(mail(), OK).heal(FaultKind::Kill)).assert(&[UnsafeRepeat]);
    finish(attempt(mail(), Response::Dropped).about(0, retry)).assert(&[]);
    finish(attempt(attempt(mail(), Response::Dropped).about(0, retry), OK)).assert(&[UnsafeRepeat]);
    finish(attempt(mail().cut(), OK).lose(&[], &[], &[])).assert(&[]);
    finish(attempt(mail(), OK).cut().lose(&[], &[], &[])).assert(&[UnsafeRepeat]);
}

#[test]
fn restored_work_arrives_only_after_its_release() {
    let held = || start().send(0).cut().lose(&[], &[], &[]).then(Entry::Holding {});
    held().then(Entry::Releasing {}).receive(0, OK).assert(&[]);
    held().receive(0, OK).assert(&[NotHeld]);
    start().cut().lose(&[], &[], &[]).then(Entry::Holding {}).send(0).receive(0, OK).assert(&[]);
}

#[test]
fn only_submitted_operations_may_arrive() {
    let submitted = || start().then(Entry::Submitted(Operation::new(Feature::Send, "a", 0)));
    submitted().assert(&[]);
    submitted().receive(0, OK).about(0, Entry::Acknowledged).assert(&[]);
    submitted().receive(1, OK).assert(&[Phantom]);
}

#[test]
fn nothing_may_arrive_early() {
    start().delay(0, 100).at(100).receive(0, OK).assert(&[]);
    start().delay(0, 100).at(99).receive(0, Response::Refused).at(100).receive(0, OK).assert(&[Early]);
    start().delay(0, 0).about(0, |id| Entry::Postponed { id, due: 1 }).receive(0, OK).assert(&[Early]);
    start().timer(0, Some(1)).accept(0, Cause::Timer).assert(&[Early]);
    start().accept(1, Cause::Tick).assert(&[Early]);
    start().sleep(0, 1).receive(0, OK).assert(&[Early]);
}

#[test]
fn only_the_trusted_clock_excuses_an_early_message() {
    let check = |engine, kind, due, expected: &[Violation]| {
        let jumped = on(engine).delay(0, due).then(Entry::FaultStarted(fault(kind)));
        let restored = jumped.at(10).then(Entry::FaultEnded { fault: fault(kind), evidence: None });
        restored.at(20).receive(0, OK).assert(expected);
    };
    check(Engine::Sqlite, FaultKind::ClockJump, 60, &[]);
    check(Engine::Sqlite, FaultKind::ClockJump, 61, &[Early]);
    check(Engine::Postgres, FaultKind::ClockJump, 60, &[Early]);
    check(Engine::Postgres, FaultKind::DatabaseClockJump, 60, &[]);
}

#[test]
fn successor_must_wait_until_its_predecessor_is_accepted() {
    let sent = || start().send(0).send(1);
    sent().receive(0, OK).receive(1, OK).receive(0, OK).assert(&[]);
    sent().receive(1, OK).receive(0, OK).assert(&[OutOfOrder]);
    sent().receive(0, Response::Dropped).receive(1, OK).receive(0, OK).assert(&[OutOfOrder]);
    start().delay(0, 0).delay(1, 0).receive(1, OK).receive(0, OK).assert(&[]);
}

#[test]
fn cancelled_message_must_not_arrive() {
    start().send(0).receive(0, Response::Refused).cancel(0).assert(&[]);
    start().send(0).cancel(0).receive(0, Response::Refused).assert(&[SentAfterCancel]);
    start().send(0).receive(0, Response::Dropped).cancel(0).assert(&[SentAfterCancel]);
}

#[test]
fn unconfirmed_cancellation_allows_both_outcomes() {
    let cancelling = || start().send(0).about(0, Entry::Cancelling);
    cancelling().assert(&[]);
    cancelling().receive(0, OK).assert(&[]);
    cancelling().about(0, Entry::NotCancelled).assert(&[Lost]);
}

#[test]
fn timer_fires_unless_a_flow_cancelled_it_first() {
    let set = || start().timer(0, Some(0));
    set().assert(&[Lost]);
    set().timer(1, None).assert(&[]);
    set().accept(0, Cause::Timer).timer(1, None).assert(&[]);
    set().timer(1, None).accept(0, Cause::Timer).assert(&[SentAfterCancel]);
    set().timer(1, Some(0)).accept(0, Cause::Timer).accept(1, Cause::Timer).assert(&[SentAfterCancel]);
}

#[test]
fn keys_identify_effects() {
    let received = || start().send(0).receive_with(0, Cause::Request, |receipt| receipt.key.clear());
    received().receive(0, OK).assert(&[Duplicated]);
    received().send(1).receive_with(1, Cause::Request, |receipt| receipt.key.clear()).assert(&[Duplicated]);
    let ticked = start().accept(0, Cause::Tick);
    ticked.receive_with(0, Cause::Tick, |receipt| receipt.effect.count = Some(2)).assert(&[Duplicated]);
}

#[test]
fn state_counts_each_flow_once() {
    for (count, expected) in [(1, &[WrongState][..]), (2, &[]), (3, &[WrongState])] {
        let first = start().at(1).receive_with(0, Cause::Tick, |receipt| receipt.effect.count = Some(1));
        first.receive_with(1, Cause::Tick, |receipt| receipt.effect.count = Some(count)).assert(expected);
    }
}

#[test]
fn flow_sees_the_answers_to_its_steps() {
    let called = |stage| start().stages(&[stage]).step(0, &[], 7);
    called(Single).end(&[(0, 7)]).assert(&[]);
    called(Single).end(&[(0, 8)]).assert(&[WrongAnswer]);
    called(Single).end(&[]).assert(&[WrongAnswer]);
    called(Single).step(1, &[], 8).end(&[(0, 7)]).assert(&[Phantom]);
    called(Join).step(1, &[], 8).end(&[(1, 8), (0, 7)]).assert(&[]);
    called(Join).step(1, &[], 8).end(&[(0, 7), (0, 7)]).assert(&[WrongAnswer]);
    called(Join).step(1, &[], 8).end(&[(1, 8)]).assert(&[WrongAnswer]);
}

#[test]
fn signal_is_consumed_exactly_once() {
    let sent = || start().signal(0).signal(1);
    sent().receive(1, OK).receive(0, OK).receive(0, OK).assert(&[]);
    sent().receive(1, OK).assert(&[Lost]);
    let consumed = sent().receive(0, OK).receive(1, OK);
    consumed.receive_with(0, Cause::Request, |receipt| receipt.key = "another run".to_owned()).assert(&[Duplicated]);
}

#[test]
fn each_child_runs_once_and_its_parent_gets_the_result() {
    let called = || start().stages(&[Children]).step(0, &[], 7).step(1, &[], 8);
    called().end(&[(1, 8), (0, 7)]).assert(&[]);
    called().end(&[(1, 8)]).assert(&[WrongAnswer]);
    let twice = called().receive_with(0, Cause::Step(0), |receipt| receipt.key = "another child".to_owned());
    twice.end(&[(1, 8), (0, 7)]).assert(&[Duplicated]);
}

#[test]
fn cancelled_run_undoes_the_steps_that_arrived() {
    let reserved = || start().cancellable().accept(0, Cause::Step(0));
    start().cancellable().cancel_run().assert(&[]);
    start().cancellable().cancel_run().accept(0, Cause::Undo(0)).assert(&[]);
    reserved().cancel_run().accept(0, Cause::Undo(0)).assert(&[]);
    reserved().cancel_run().assert(&[Lost]);
    reserved().cancel_run().accept(0, Cause::Step(1)).accept(0, Cause::Undo(0)).assert(&[Lost]);
    reserved().accept(0, Cause::Undo(0)).assert(&[Phantom]);
    reserved().cut().cancel_run().lose(&[], &[0], &[]).assert(&[]);
    reserved().cut().cancel_run().lose(&[], &[], &[]).assert(&[Lost]);
}

#[test]
fn cancelled_run_sends_nothing_but_its_compensation() {
    start().cancellable().cancel_run().accept(0, Cause::Step(2)).assert(&[SentAfterCancel]);
}

#[test]
fn run_ends_after_the_loser_of_its_race() {
    let won = || start().stages(&[Race]).step(1, &[], 7);
    won().step(0, &[], 8).end(&[(1, 7)]).assert(&[]);
    won().end(&[(1, 7)]).step(0, &[], 8).assert(&[Lost]);
    won().step(0, &[], 8).assert(&[Lost]);
}

#[test]
fn timeout_fires_only_if_one_attempt_is_slow() {
    let timed_out = [(0, TIMED_OUT)];
    let single = || start().at(1).stages(&[Single]);
    single().heal(FaultKind::ReceiverOutage).heal(FaultKind::Kill).end(&timed_out).assert(&[WrongTimeout]);
    single().heal(FaultKind::SlowReceiver).end(&timed_out).assert(&[]);
    start().heal(FaultKind::SlowReceiver).at(1).stages(&[Single]).end(&timed_out).assert(&[WrongTimeout]);

    let hanging = || start().stages(&[Timeout]).step(0, &[], 7);
    hanging().end(&timed_out).assert(&[]);
    hanging().heal(FaultKind::Pause).end(&[(0, 7)]).assert(&[WrongTimeout]);
    hanging().heal(FaultKind::ClockJump).end(&[(0, 7)]).assert(&[]);
    let ended_hangs = |at| Checker::default().update(&hanging().at(at).end(&timed_out).records).counts()[ENDED_HANGS];
    assert_eq!([ended_hangs(HANG_MS - 1), ended_hangs(HANG_MS)], [1, 0]);
}

#[test]
fn aborted_request_does_not_arrive_after_a_request_of_the_next_run() {
    let aborted = || start().stages(&[Abort]).step(0, &[], 7).end(&[(0, 7)]).flow(1);
    aborted().receive(1, OK).assert(&[]);
    aborted().step(1, &[], 8).at(100).receive(1, OK).assert(&[]);
    aborted().receive(1, OK).at(100).step(1, &[], 8).assert(&[OutOfOrder]);
    aborted().receive(1, OK).at(100).heal(FaultKind::Kill).step(1, &[], 8).assert(&[OutOfOrder]);
    aborted().receive(1, OK).at(100).heal(FaultKind::Pause).step(1, &[], 8).assert(&[]);
}

#[test]
fn successor_runs_once_and_keeps_its_place_in_the_lane() {
    let next = |operation: &mut Operation| operation.stages = vec![Single];
    let chain = || start().stages(&[Single, Continue, Single]).submit(Feature::Flow, 1, next).step(0, &[], 1);
    let finish = |script: Script| {
        let ended = script.end(&[(0, 1), (1, 2)]);
        ended.receive_with(1, Cause::Request, |receipt| receipt.effect.answers = vec![(0, 7)])
    };
    let continued = || chain().step(1, &[(0, 1)], 2);
    finish(continued().at(100).accept(1, Cause::Step(0))).assert(&[]);
    finish(chain().accept(1, Cause::Step(0)).at(100).step(1, &[(0, 1)], 2)).assert(&[OutOfOrder]);
    let twice = continued().receive_with(0, Cause::Step(1), |receipt| {
        receipt.effect.answers = vec![(0, 1)];
        receipt.key = "another successor".to_owned();
    });
    finish(twice.accept(1, Cause::Step(0))).assert(&[Duplicated]);
}

#[test]
fn counter_takes_each_value_once_unless_a_failover_lost_it() {
    let again = |script: Script| script.receive_with(2, Cause::Increment, |receipt| receipt.key = "other".to_owned());
    let counted = || start().cut().accept(2, Cause::Increment).accept(1, Cause::Increment);
    counted().accept(2, Cause::Increment).assert(&[]);
    counted().accept(4, Cause::Increment).assert(&[Lost]);
    again(counted()).assert(&[Duplicated]);
    again(counted().lose(&[], &[], &["a/2 Increment"])).assert(&[]);
    again(counted().lose(&[], &[], &[])).assert(&[Duplicated]);
}

#[test]
fn requests_derive_from_one_journal_unless_a_failover_lost_them() {
    let raced = || start().stages(&[Race, Single]).step(0, &[], 1).step(0, &[], 2).step(1, &[], 3);
    let continued = || raced().cut().step(2, &[(0, 1)], 4);
    continued().end(&[(0, 1), (2, 4)]).assert(&[]);
    continued().end(&[(0, 2), (2, 4)]).assert(&[Diverged]);
    continued().end(&[(1, 3), (2, 4)]).assert(&[Diverged]);

    let repeat = |script: Script| {
        let repeated = script.step(0, &[], 5).receive_with(0, Cause::Step(2), |receipt| {
            receipt.effect.answers = vec![(1, 3)];
            receipt.key = "new".to_owned();
        });
        repeated.end(&[(1, 3), (2, 7)])
    };
    repeat(continued().lose(&[], &[], &["a/0 Step(2)"])).assert(&[]);
    repeat(continued().lose(&[], &[], &[])).assert(&[Duplicated, Diverged, Resent]);
}

#[test]
fn request_keeps_its_key_after_a_failover_and_no_other_gets_it() {
    let lost = || start().stages(&[Single]).cut().step(0, &[], 1).lose(&[], &[], &["a/0 Step(0)"]);
    let with_key = |key: &'static str| move |receipt: &mut Receipt| receipt.key = key.to_owned();
    lost().step(0, &[], 2).end(&[(0, 2)]).assert(&[]);
    lost().receive_with(0, Cause::Step(0), with_key("new")).end(&[(0, 7)]).assert(&[KeyChanged]);
    lost()
        .step(0, &[], 2)
        .end(&[(0, 2)])
        .send(1)
        .receive_with(1, Cause::Request, with_key("a/0 Step(0)"))
        .assert(&[Duplicated]);
}

#[test]
fn latest_coalesced_operation_must_run_last() {
    let burst = || (0..3).fold(start(), |script, seq| script.submit(Feature::Coalesced, seq, |_| ()));
    burst().receive(0, OK).receive(2, OK).assert(&[]);
    burst().receive(0, OK).receive(1, OK).assert(&[Lost]);
    burst().receive(2, OK).receive(1, OK).assert(&[OutOfOrder]);
}

#[test]
fn acknowledged_replay_runs_exactly_once() {
    let finished = || start().submit(Feature::Replayed, 0, |_| ()).counted(0, 1, "original");
    let replayed = || finished().about(0, Entry::Replaying).about(0, Entry::Replayed);
    replayed().counted(0, 2, "replay").assert(&[]);
    replayed().counted(0, 1, "original").assert(&[Lost]);
    replayed().counted(0, 2, "replay").counted(0, 3, "another").assert(&[Duplicated]);
    finished().counted(0, 2, "replay").assert(&[Duplicated]);
}

#[test]
fn recorded_step_arrives_again_only_from_a_host_that_lost_its_lease() {
    let check = |kind, first_attempt, expected: &[Violation]| {
        let healed = start().stages(&[Single]).heal(kind);
        healed.at(first_attempt).step(0, &[], 7).end(&[(0, 7)]).step(0, &[], 8).assert(expected);
    };
    check(FaultKind::Kill, 0, &[Resent]);
    check(FaultKind::Pause, 0, &[]);
    check(FaultKind::Pause, 1, &[Resent]);
}

#[test]
fn failover_excuses_only_missing_operations_between_the_cut_and_the_rollback() {
    start().cut().send(0).lose(&[0], &[], &[]).assert(&[]);
    start().cut().send(0).lose(&[], &[], &[]).assert(&[Lost]);
    start().send(0).cut().lose(&[0], &[], &[]).assert(&[Lost]);
    start().cut().lose(&[0], &[], &[]).send(0).assert(&[Lost]);
    start().send(0).lose(&[0], &[], &[]).assert(&[Lost, WrongReport, Malfunction]);

    let submitted = start().cut().then(Entry::Submitted(Operation::new(Feature::Send, "a", 0)));
    submitted.lose(&[0], &[], &[]).about(0, Entry::Acknowledged).assert(&[Lost]);
    start().cut().send(0).lose(&[], &[], &[]).cut().lose(&[0], &[], &[]).assert(&[Lost]);

    start().cut().send(0).lose(&[0], &[], &[]).about(0, Entry::NotFound).assert(&[]);
    start().send(0).receive(0, OK).cut().lose(&[0], &[], &[]).about(0, Entry::NotFound).assert(&[Lost]);
}

#[test]
fn survivors_of_a_failover_stay_in_order() {
    let deliver = |order: &[u64]| {
        let sent = start().send(0).cut().send(1).lose(&[1], &[], &[]).send(2).send(3);
        order.iter().fold(sent, |script, seq| script.receive(*seq, OK))
    };
    deliver(&[0, 2, 3]).assert(&[]);
    deliver(&[0, 2, 1, 3]).assert(&[]);
    deliver(&[2, 0, 3]).assert(&[OutOfOrder]);
    deliver(&[0, 3, 2]).assert(&[OutOfOrder]);
    start().cut().send(0).send(1).receive(1, OK).lose(&[0, 1], &[], &["a/1 Request"]).assert(&[OutOfOrder]);
}

#[test]
fn flow_runs_again_only_if_its_commit_was_lost() {
    let ran = || start().flow(0).counted(0, 1, "x").flow(1).cut().counted(1, 2, "y");
    let lost = || ran().flow(2).counted(2, 3, "z").lose(&[2], &[], &["y", "z"]);
    lost().counted(1, 2, "y").flow(3).counted(3, 3, "next").assert(&[]);
    lost().counted(1, 2, "new").assert(&[KeyChanged]);
    lost().assert(&[Lost]);
    lost().counted(1, 3, "new").assert(&[WrongState]);
    lost().counted(1, 2, "y").flow(3).counted(3, 3, "z").assert(&[Duplicated]);

    ran().lose(&[], &[], &[]).counted(1, 2, "y").assert(&[]);
    ran().lose(&[], &[], &[]).counted(1, 2, "new").assert(&[Duplicated]);
    ran().lose(&[], &[], &["x"]).counted(0, 1, "new").assert(&[Duplicated]);
}

#[test]
fn lost_flow_neither_sets_nor_cancels_a_timer() {
    let cancelled = || start().timer(0, Some(0)).cut().timer(1, None).lose(&[1], &[], &["a/1 Request"]);
    cancelled().accept(0, Cause::Timer).assert(&[]);
    cancelled().assert(&[Lost]);
    let set = || start().cut().timer(0, Some(0)).lose(&[0], &[], &["a/0 Request"]);
    set().assert(&[]);
    set().accept(0, Cause::Timer).assert(&[SentAfterCancel]);
}

#[test]
fn only_a_lost_change_stops_binding() {
    start().send(0).cut().cancel(0).lose(&[], &[0], &[]).receive(0, OK).assert(&[]);
    start().send(0).cut().cancel(0).lose(&[], &[0], &[]).assert(&[Lost]);
    start().cut().send(0).cancel(0).lose(&[0], &[0], &[]).assert(&[]);
    start().send(0).cut().cancel(0).lose(&[], &[], &[]).receive(0, OK).assert(&[SentAfterCancel]);
    start().send(0).cancel(0).cut().lose(&[], &[0], &[]).receive(0, OK).assert(&[SentAfterCancel]);

    let postpone = |script: Script| script.about(0, |id| Entry::Postponed { id, due: 1 });
    postpone(start().delay(0, 0).cut()).lose(&[], &[0], &[]).receive(0, OK).assert(&[]);
    postpone(start().delay(0, 0)).cut().lose(&[], &[0], &[]).receive(0, OK).assert(&[Early]);
}

#[test]
fn new_primary_may_cancel_what_was_sent_after_the_cut() {
    start().send(0).cut().receive(0, OK).lose(&[], &[], &[]).cancel(0).assert(&[]);
    start().send(0).receive(0, OK).cut().lose(&[], &[], &[]).cancel(0).assert(&[SentAfterCancel]);
}

#[test]
fn each_loss_is_reported_once() {
    let report = |key: &str| Entry::RewindReported { key: key.to_owned() };
    let lost = || start().cut().then(Entry::RolledBack(Loss::default()));
    lost().then(report("x")).then(report("x")).assert(&[]);
    lost().assert(&[WrongReport]);
    lost().then(report("x")).then(report("y")).assert(&[WrongReport]);
    start().then(report("x")).assert(&[WrongReport]);
}

#[test]
fn stall_must_make_a_host_unready() {
    let end = SILENT_STALL_MS + 1;
    let check = |script: Script, are_ready, expected: &[Violation]| {
        let probed = script.then(Entry::Probed { are_ready }).at(end).accept(end.cast_unsigned(), Cause::Tick);
        probed.then(Entry::Probed { are_ready: true }).receive(0, OK).assert(expected);
    };
    check(start().send(0), true, &[SilentStall]);
    check(start().send(0), false, &[]);
    check(start().send(0).receive(0, OK), true, &[]);
    check(start().send(0).at(1), true, &[]);
}

#[test]
fn vacuous_run_does_not_pass() {
    let mut script = start().stages(&[Join, Race]).step(0, &[], 1).step(1, &[], 2);
    let answers = [(0, 1), (1, 2), (2, 3)];
    script = script.step(2, &answers[..2], 3).step(3, &answers[..2], 4).end(&answers);
    script = script.timer(1, Some(0)).timer(2, Some(0)).accept(2, Cause::Timer);
    script = script.stream("b").delay(0, 0).cancel(0).delay(1, 0).about(1, |id| Entry::Postponed { id, due: 0 });
    script = script.receive(1, OK).receive(1, OK).accept(0, Cause::Tick);
    script = script.stream("f").stages(&[Children]).step(0, &[], 1).step(1, &[], 2).end(&answers[..2]);
    script = script.sleep(1, 0).receive(1, OK);
    script = script.submit(Feature::Flow, 2, |waiter| (waiter.due, waiter.takes_signals) = (Some(0), true));
    script = script.receive(2, OK).stream("g").signal(0).receive(0, OK);
    let aborts = [(0, TIMED_OUT), (1, 2)];
    script = script.stream("i").stages(&[Timeout, Continue, Abort]).step(0, &[], 1).step(1, &aborts[..1], 2);
    script = script.end(&aborts).stream("j").accept(1, Cause::Increment);
    script = script.stream("h").cancellable().about(0, Entry::CancellingRun).accept(0, Cause::Undo(0));
    for (stream, feature) in [("c", Feature::Forward), ("d", Feature::Send), ("e", Feature::Tenant)] {
        script = script.stream(stream).submit(feature, 0, |_| ()).receive(0, OK);
    }
    for answer in [None, Some(1)] {
        script = script.then(Entry::Resolving { effect: Effect::default(), answer });
    }
    for kind in Engine::Sqlite.required_faults() {
        script = script.then(Entry::FaultEnded { fault: fault(kind), evidence: Some(String::new()) });
    }
    let complete = script.then(Entry::Finished {});
    let passes = |records: &[Record]| Checker::default().update(records).has_passed();
    assert!(passes(&complete.records));
    assert!(!passes(&complete.clone().then(Entry::Malfunction(String::new())).records));
    assert!(!passes(&[]));

    // This history is minimal, so it fails without any one observation.
    for index in 0..complete.records.len() {
        let mut records = complete.records.clone();
        match &mut records[index].entry {
            Entry::Submitted(_) | Entry::Acknowledged(_) => continue,
            Entry::FaultEnded { evidence, .. } => *evidence = None,
            _ => _ = records.remove(index),
        }
        assert!(!passes(&records), "passed without {:?}", complete.records[index]);
    }
}

#[test]
fn expiry_frees_everything_and_hides_no_violation() {
    let expiry = || Entry::Expired { before: 10 };
    let delivered = start().stages(&[Single]).step(0, &[], 5).end(&[(0, 5)]).stream("b").send(0).receive(0, OK).at(20);
    let mut checker = Checker::default();
    checker.update(&delivered.clone().then(expiry()).records);
    let Progress { operations, attempted, effects, journals, streams, .. } = &checker.progress;
    assert_eq!([operations.len(), attempted.len(), effects.len(), journals.len(), streams.len()], [0; 5]);
    assert_eq!((checker.keys.len(), checker.first_seen.len(), checker.violations()), (0, 0, Vec::new()));

    delivered.then(expiry()).receive(0, OK).assert(&[Phantom]);
    start().send(0).at(20).then(expiry()).assert(&[Lost]);
    start().at(20).send(0).receive(0, OK).then(expiry()).send(1).receive(1, OK).assert(&[]);
}

#[test]
fn count_of_zero_is_a_gap() {
    let counted = |count| Entry::Counted { name: "blobs".to_owned(), count };
    let has_gap = |script: Script| Checker::default().update(&script.records).gaps().contains(&"no blobs".to_owned());
    assert!(has_gap(start().then(counted(0))));
    assert!(!has_gap(start().then(counted(0)).then(counted(1))));
}
