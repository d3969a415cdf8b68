//! Sleeps, signals and their timeouts.

use forebay_core::model::message::AfterAttempt;
use forebay_core::model::retention::{DAY, SIGNAL_LIFETIME};
use forebay_core::model::step::Operation;
use forebay_core::model::time::Due;
use forebay_sql::sequences::Sequences;
use futures_util::future::{join_all, join3};

use super::execution::*;
use super::flows::{purge_everything, request, respond};
use super::measure::start_measured;
use super::publishing::{acquire, admit, record};
use super::*;
use crate::queue::contention::Attempt;
use crate::queue::enqueue::EncodedWebhook;
use crate::queue::materialize;

/// A sleep is an entry on the timeline.
#[apply(all_engines)]
#[tokio::test]
async fn sleep_is_a_timer_that_can_race_a_request() {
    let (fixture, lease) = start_with_shard().await;
    let operations = [Operation::Sleep(Due::After(DAY)), Operation::Sleep(Due::At(START + LEASE)), request().into()];
    let id = run_with(&fixture, operations.clone()).await;
    let stored = steps(&fixture, id).await;
    assert_eq!(Vec::from_iter(stored.iter().map(|step| step.operation.clone())), operations);
    for (step, due_at) in stored.iter().zip([START + DAY, START + LEASE]) {
        assert_eq!(fixture.store.queries().message(step.message).await.unwrap().unwrap().entry.due_at, due_at);
    }
    assert_eq!(fixture.state(id).await, WorkState::Waiting);

    fire(&fixture, lease, id, 1).await;
    let mut run = Execution::resume(&fixture, id).await;
    assert_eq!((run.item.attempt, run.receive(), run.receive()), (1, Some((1, String::new())), None));
    run.suspend().await;
    assert!(respond(&fixture, lease, stored[2].message).await);
    Execution::resume(&fixture, id).await.complete("1").await;
    assert_eq!(outcomes(&fixture, id).await, ["withdrawn", "", "response"]);
    assert!(fixture.claim(8).await.is_empty(), "a timer must not be handed off as an action");
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn operator_cannot_end_a_sleep_early() {
    let fixture = start().await;
    let id = run_with(&fixture, [Operation::Sleep(Due::After(DAY))]).await;
    let timer = steps(&fixture, id).await[0].message;
    assert_eq!(fixture.store.messages().cancel(timer, START).await.unwrap(), CancelOutcome::StepTimer);
    assert_eq!(fixture.store.messages().reschedule(timer, START).await.unwrap(), RescheduleOutcome::StepTimer);
    assert_eq!(fixture.store.messages().delay(timer, LEASE, START).await.unwrap(), RescheduleOutcome::StepTimer);
    assert_eq!(fixture.store.queries().message(timer).await.unwrap().unwrap().entry.due_at, START + DAY);
    assert_eq!(fixture.state(id).await, WorkState::Waiting);
}

#[apply(server_engines)]
#[tokio::test]
async fn host_with_a_fast_clock_cannot_end_a_sleep_early() {
    let fixture = start_with(|options| (options.lease_clock, options.shards) = (LeaseClock::Database, Some(1))).await;
    let id = run_with(&fixture, [Operation::Sleep(Due::After(DAY))]).await;
    fixture.advance(2 * DAY);
    let timer = steps(&fixture, id).await[0].message;
    assert_eq!(admit(&fixture, acquire(&fixture, 0).await, timer, 1).await, Admission::NotDue);
}

#[apply(all_engines)]
#[tokio::test]
async fn signals_and_waits_are_served_in_order() {
    let fixture = start().await;
    let first = run_with(&fixture, [wait_for("a"), wait_for("a")]).await;
    fixture.advance(Duration::from_millis(1));
    let second = run_with(&fixture, [wait_for("a")]).await;
    send_signal(&fixture, "a", "1").await;
    assert_eq!((fixture.state(first).await, fixture.state(second).await), (WorkState::Ready, WorkState::Waiting));
    commit_group(&fixture, vec![], ["2", "3", "4"].map(|body| signal(&fixture, "a", body)).into()).await;
    // A request that was received long ago shares its commit with the next signal.
    let slow = Webhook { received_at: START - LEASE, ..signal(&fixture, "b", "slow") };
    commit_group(&fixture, vec![], vec![signal(&fixture, "a", "5"), slow]).await;
    let third = run_with(&fixture, [wait_for("a"), wait_for("a")]).await;
    for (id, expected) in [(first, &["1", "2"][..]), (second, &["3"]), (third, &["4", "5"])] {
        assert_eq!(outcomes(&fixture, id).await, expected);
        assert_eq!(fixture.state(id).await, WorkState::Ready);
    }
    assert_settled(&fixture).await;
}

/// Races waits for `a` and `b` until four signals have arrived. Returns their bodies, or `None` if it has suspended.
async fn race_signals(mut run: Execution<'_>, withdraws_loser: bool) -> Option<String> {
    let mut open = BTreeMap::new();
    let mut bodies = Vec::new();
    while bodies.len() < 4 {
        for key in ["a", "b"] {
            if !open.values().any(|waiting| *waiting == key) {
                open.insert(run.cursor.started(), key);
                run = run.start([wait_for(key)]);
            }
        }
        let Some((winner, body)) = run.receive() else {
            run.suspend().await;
            return None;
        };
        bodies.push(body);
        open.remove(&winner);
        open.retain(|loser, _| !(withdraws_loser && run.cursor.withdraw(*loser)));
    }
    run.complete("1").await;
    Some(bodies.join(" "))
}

#[apply(all_engines)]
#[tokio::test]
async fn signals_for_different_waits_complete_in_the_order_of_their_arrival() {
    let fixture = start().await;
    for (order, gap_ms) in [("b1 a1 a2 b2", 0), ("b1 a1 a2 b2", 1), ("a1 b1 b2 a2", 0), ("b1 b2 a1 a2", 1)] {
        for withdraws_loser in [false, true] {
            for body in order.split(' ') {
                send_signal(&fixture, &body[..1], body).await;
                fixture.advance(Duration::from_millis(gap_ms));
            }
            let (_, id) = fixture.deliver(&format!("{order} {gap_ms} {withdraws_loser}"), None).await;
            let mut received = None;
            while received.is_none() {
                received = race_signals(Execution::claim(&fixture, id).await, withdraws_loser).await;
            }
            assert_eq!(received.unwrap(), order);
        }
    }
    assert_settled(&fixture).await;
}

/// A signal is addressed by tenant, pack, name and key, and is consumed by at most one wait.
#[apply(all_engines)]
#[tokio::test]
async fn signal_reaches_only_its_address_and_only_once() {
    let fixture = start().await;
    let id = Execution::begin(&fixture, Some("a")).await.start([wait_for("a"), wait_for("a")]).suspend().await;
    let neighbour = "other".parse().unwrap();
    fixture.store.packs().ensure_tenants(std::slice::from_ref(&neighbour), START).await.unwrap();
    for stray in [
        signal(&fixture, "A", "key"),
        Webhook { tenant: neighbour, ..signal(&fixture, "a", "tenant") },
        Webhook { kind: WebhookKind::Signal("other".parse().unwrap(), None), ..signal(&fixture, "a", "name") },
    ] {
        fixture.store.work().enqueue(stray).await.unwrap();
    }
    assert_eq!(fixture.state(id).await, WorkState::Waiting);

    // The signal has the key of the lane that the run blocks.
    let webhook = signal(&fixture, "a", "yes");
    let item = webhook.events[0].work_item_id;
    assert!(matches!(fixture.store.work().enqueue(webhook.clone()).await.unwrap(), EnqueueOutcome::Stored { .. }));
    assert!(matches!(fixture.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::Duplicate { .. }));
    assert_eq!(outcomes(&fixture, id).await, ["yes", OPEN]);
    let headers = steps(&fixture, id).await[0].response().unwrap().headers.clone();
    assert_eq!(Vec::from_iter(headers.iter().map(|header| &header.name)), ["x-github-event", "content-type"]);
    assert_eq!((ids(&fixture.claim(8).await), fixture.state(item).await), (vec![id], WorkState::Done));
    assert_eq!(fixture.replay(item).await, ReplayOutcome::Signal);
    fixture.assert_counters_match().await;
    fixture.store.close().await;
    let findings = inspection(&fixture.options).await;
    assert!(findings.contains("every event has a run"), "{findings}");
}

#[apply(all_engines)]
#[tokio::test]
async fn signals_meet_the_waits_of_their_own_commit() {
    let fixture = start().await;
    let waiter = Execution::begin(&fixture, None).await.start([wait_for("a"), wait_for("b")]);
    let send = Operation::Signal { address: address("b"), body: "from a run".into() };
    let sender = Execution::begin(&fixture, None).await.start([send]);
    commit_group(&fixture, vec![waiter.suspension(), sender.completion("1")], vec![signal(&fixture, "a", "1")]).await;
    assert_eq!(outcomes(&fixture, waiter.item.id).await, ["1", "from a run"]);
    let claimed = fixture.claim(8).await;
    assert_eq!((ids(&claimed), claimed[0].attempt), (vec![waiter.item.id], 1));
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn early_signal_is_kept_until_it_expires() {
    let fixture = start().await;
    send_signal(&fixture, "a", "expired").await;
    fixture.advance(Duration::from_millis(1));
    send_signal(&fixture, "a", "kept").await;
    send_signal(&fixture, "a", "too long").await;
    fixture.advance(SIGNAL_LIFETIME - Duration::from_millis(1));
    let mut run = Execution::begin(&fixture, None).await;
    run.limits.response_bytes = 7;
    let id = run.start([wait_for("a"), wait_for("a"), wait_for("a")]).suspend().await;
    assert_eq!(outcomes(&fixture, id).await, ["kept", "too_large", OPEN]);
    fixture.assert_counters_match().await;
}

/// A signal that arrives before its wait is kept for the runs that began before it or within seven days after it, and
/// for their descendants. Retention spares it while such an execution of its tenant and pack is unfinished.
#[apply(all_engines)]
#[tokio::test]
async fn signal_is_kept_for_a_run_that_comes_to_its_wait_late() {
    let fixture = start().await;
    let (_, late) = fixture.deliver("late", None).await;
    fixture.advance(DAY);
    for (key, body) in [("a", "first"), ("a", "second"), ("stray", "1")] {
        send_signal(&fixture, key, body).await;
    }
    fixture.deliver("newest", None).await;
    fixture.advance(100 * DAY);
    let purge = async || {
        let periods = forebay_core::model::retention::RetentionPeriods::from_days(7, 7, None);
        for category in RetentionCategory::ALL {
            fixture.store.retention().purge(category, &periods, PurgeScan::after(None), fixture.now()).await.unwrap();
        }
    };
    purge().await;
    // They have expired for a run that is younger, even if that waits first.
    let younger = run_with(&fixture, [wait_for("a")]).await;
    Execution::claim(&fixture, late).await.start([wait_for("a"), wait_for("a")]).suspend().await;
    assert_eq!(outcomes(&fixture, late).await, ["first", "second"]);
    assert_eq!(outcomes(&fixture, younger).await, [OPEN]);

    Execution::resume(&fixture, late).await.complete("1").await;
    fixture.finish_next(done(vec![])).await;
    purge().await;
    let mut raw = RawConnection::open(&fixture).await;
    assert_eq!(raw.count("SELECT count(*) FROM signal_event WHERE is_consumed = 0").await, 0);
}

/// If a signal and a timeout compete, exactly one of them ends the wait. A signal that loses to the timeout stays
/// available.
#[apply(all_engines)]
#[tokio::test]
async fn either_the_signal_or_the_timeout_ends_a_wait() {
    let (fixture, lease) = start_with_shard().await;
    // The signal arrives before the timer's admission, before its outcome, or after both.
    for (arrival, first, next) in [(0, "yes", "no"), (1, "yes", "no"), (2, "timed_out", "yes")] {
        let key = arrival.to_string();
        let id = run_with(&fixture, [wait_for(&key)]).await;
        let timer = steps(&fixture, id).await[0].message;
        for moment in 0..3 {
            if moment == arrival {
                send_signal(&fixture, &key, "yes").await;
            }
            match moment {
                0 => _ = admit(&fixture, lease, timer, 1).await,
                1 => assert_eq!(record(&fixture, lease, timer, 1, AfterAttempt::HandedOff).await, arrival > 0),
                _ => send_signal(&fixture, &key, "no").await,
            }
        }
        let later = run_with(&fixture, [wait_for(&key)]).await;
        assert_eq!([outcomes(&fixture, id).await, outcomes(&fixture, later).await], [[first], [next]]);
        assert_eq!(Execution::claim(&fixture, id).await.item.attempt, 1);
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn signal_after_the_timeout_is_left_to_the_next_wait_even_if_the_timer_is_late() {
    let (fixture, lease) = start_with_shard().await;
    let late = run_with(&fixture, [Operation::Wait { address: address("a"), timeout: Some(Due::Now) }]).await;
    fixture.advance(Duration::from_millis(1));
    send_signal(&fixture, "a", "yes").await;
    fire(&fixture, lease, late, 0).await;
    let next = run_with(&fixture, [wait_for("a")]).await;
    assert_eq!([outcomes(&fixture, late).await, outcomes(&fixture, next).await], [["timed_out"], ["yes"]]);
    assert_settled(&fixture).await;
}

/// Stores a run whose sleep has ended, and whose wait has then consumed the signal `yes`.
async fn lost_race(fixture: &Fixture, lease: ShardLease, key: &str) -> WorkItemId {
    let id = run_with(fixture, [SLEEP, wait_for(key)]).await;
    fire(fixture, lease, id, 0).await;
    send_signal(fixture, key, "yes").await;
    assert_eq!(outcomes(fixture, id).await, ["", "yes"]);
    id
}

/// A signal stays available if its wait is withdrawn, or its execution is done without having received it.
#[apply(all_engines)]
#[tokio::test]
async fn signal_that_a_run_never_receives_goes_to_the_next_wait() {
    let (fixture, lease) = start_with_shard().await;
    for key in ["withdrawn", "returned", "forced", "replayed", "replayed and withdrawn"] {
        let mut id = lost_race(&fixture, lease, key).await;
        let next = run_with(&fixture, [wait_for(key)]).await;
        if key.starts_with("replayed") {
            Execution::claim(&fixture, id).await.fail().await;
            id = fixture.replay_first(id).await;
        }
        let mut run = Execution::resume(&fixture, id).await;
        assert_eq!((run.receive().unwrap().0, outcomes(&fixture, next).await), (0, vec![OPEN.to_owned()]));
        if key.ends_with("withdrawn") {
            assert!(run.cursor.withdraw(1));
            run.start([spawn(None)]).suspend().await;
        } else if key == "forced" {
            cancel(&fixture, id, CancelMode::Force).await;
        } else {
            run.complete("1").await;
        }
        assert_eq!(outcomes(&fixture, id).await[1], "withdrawn", "{key}");
        assert_eq!(outcomes(&fixture, next).await, ["yes"], "{key}");
    }
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn signal_that_a_run_has_received_stays_consumed() {
    let (fixture, lease) = start_with_shard().await;
    let mut run = Execution::resume(&fixture, lost_race(&fixture, lease, "a").await).await;
    assert_eq!((run.receive().unwrap().0, run.receive()), (0, Some((1, "yes".to_owned()))));
    run.complete("1").await;
    assert_eq!(outcomes(&fixture, run_with(&fixture, [wait_for("a")]).await).await, [OPEN]);
}

#[apply(all_engines)]
#[tokio::test]
async fn signal_passes_the_waits_of_an_ended_run() {
    let fixture = start().await;
    let ended = run_with(&fixture, vec![wait_for("a"); 1_000]).await;
    send_signal(&fixture, "a", "first").await;
    let mut run = Execution::claim(&fixture, ended).await;
    run.cursor.add_page(steps(&fixture, ended).await[256..].iter().map(|step| step.entry()).collect());
    run.start(vec![wait_for("a"); 1_600]).suspend().await;
    let live = run_with(&fixture, [wait_for("a")]).await;
    cancel(&fixture, ended, CancelMode::Force).await;
    assert_eq!(outcomes(&fixture, live).await, ["first"]);
    assert_eq!(wind_down(&fixture).await, 1);
    assert_settled(&fixture).await;
}

#[apply(server_engines)]
#[tokio::test]
async fn timer_that_was_locked_when_its_wait_ended_does_not_outlast_the_run() {
    let fixture = start().await;
    let id = run_with(&fixture, [wait_for("a")]).await;
    let mut holder = RawConnection::open_read_committed(&fixture).await;
    assert!(holder.connection().engine().skips_locked(), "this test needs SKIP LOCKED");
    holder.connection().begin();
    holder.count("SELECT ordinal FROM message FOR UPDATE").await;
    send_signal(&fixture, "a", "yes").await;
    holder.unlock().await;
    let mut run = Execution::resume(&fixture, id).await;
    run.receive();
    run.complete("1").await;
    assert_settled(&fixture).await;
}

#[apply(server_engines)]
#[tokio::test]
async fn hosts_race_signals_against_waits_and_timeouts() {
    const RUNS: usize = 48;
    let (fixture, lease) = start_with_shard().await;
    let peers = [fixture.peer(0).await, fixture.peer(0).await];
    let key = |index: usize| (index % 16).to_string();
    let runs = join_all((0..RUNS).map(|index| Execution::begin(&peers[index % 2], None))).await;
    let run_ids = Vec::from_iter(runs.iter().map(|run| run.item.id));
    let wait = async |(index, run): (usize, Execution<'_>)| {
        let id = run.start([wait_for(&key(index))]).suspend().await;
        if index % 3 == 0 {
            fire(&fixture, lease, id, 0).await;
        }
    };
    let send = async |host: &Fixture, half: usize| {
        for index in (half..RUNS).step_by(2) {
            send_signal(host, &key(index), &index.to_string()).await;
        }
    };
    join3(join_all(runs.into_iter().enumerate().map(wait)), send(&peers[1], 0), send(&fixture, 1)).await;

    // There are as many signals as waits, so each timeout leaves one over.
    let mut received = Vec::new();
    for (index, id) in run_ids.into_iter().enumerate() {
        let mut run = Execution::resume(&fixture, id).await;
        let (_, mut body) = run.receive().unwrap();
        run.complete("1").await;
        if body == "timed_out" {
            body = outcomes(&fixture, run_with(&fixture, [wait_for(&key(index))]).await).await.remove(0);
        }
        received.push(body.parse::<usize>().unwrap());
        assert_eq!(key(received[index]), key(index));
    }
    received.sort_unstable();
    assert_eq!(received, Vec::from_iter(0..RUNS));
    assert_settled(&fixture).await;
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn cost_of_a_signal_does_not_depend_on_the_waiting_runs() {
    let mut costs = Vec::new();
    for runs in [10, 400] {
        let fixture = start_measured().await;
        let waits = |index: usize| [wait_for("shared"), wait_for(&index.to_string())];
        join_all((0..runs).map(|index| run_with(&fixture, waits(index)))).await;
        let unwanted = (0..runs).map(|index| signal(&fixture, &format!("unwanted {index}"), "1"));
        commit_group(&fixture, vec![], unwanted.collect()).await;
        let statements = commit_group(&fixture, vec![], vec![signal(&fixture, "9", "1")]).await.len();

        let mut raw = RawConnection::open(&fixture).await;
        let sequences = Sequences::load(&mut raw.connection()).await.unwrap();
        sequences.reserve(&mut raw.connection(), 100, None).await.unwrap();
        let reads = fixture.min_cost(async |tx| {
            tx.sequences = sequences.clone();
            let attempt = Attempt::first(EncodedWebhook::new(signal(&fixture, "shared", "1")));
            materialize::enqueue(tx, vec![attempt]).await.unwrap();
            crate::flows::runs::apply(tx).await.unwrap();
            assert!(tx.work_changed);
        });
        costs.push((statements, reads.await));
    }
    let [(few_statements, few), (many_statements, many)] = costs[..] else { unreachable!() };
    assert!(many_statements == few_statements && many <= few + few / 20 + 8, "{costs:?}");
}

#[apply(all_engines)]
#[tokio::test]
async fn flow_that_only_sends_requests_executes_no_statement_for_other_steps() {
    let (fixture, lease) = start_with_shard().await;
    let run = Execution::begin(&fixture, Some("s")).await.start([request().into()]);
    let webhook = fixture.webhook(vec![fixture.event("next", Some("s"), "{}")]);
    let mut statements = commit_group(&fixture, vec![run.suspension()], vec![webhook]).await;
    respond(&fixture, lease, steps(&fixture, run.item.id).await[0].message).await;
    let item = fixture.claim(1).await.remove(0);
    statements.extend(commit_group(&fixture, vec![fixture.finish_request(&item, done(vec![]))], vec![]).await);
    assert!(!statements.is_empty(), "no statement was recorded");
    for statement in statements {
        let is_foreign = ["signal_", "wind_down", "lineage", "FROM step", ":result", "SKIP LOCKED"];
        assert!(is_foreign.iter().all(|text| !statement.contains(text)), "{statement}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn retention_deletes_signals_but_not_a_waiting_run() {
    let fixture = start().await;
    let id = run_with(&fixture, [wait_for("a"), wait_for("b")]).await;
    for key in ["a", "unwanted"] {
        send_signal(&fixture, key, "1").await;
    }
    let mut run = Execution::resume(&fixture, id).await;
    run.receive();
    run.suspend().await;
    purge_everything(&fixture).await;
    let mut raw = RawConnection::open(&fixture).await;
    assert_eq!(raw.count("SELECT count(*) FROM signal_event").await, 2, "the run may yet wait for the other");
    assert_eq!(outcomes(&fixture, id).await, ["1", OPEN]);

    cancel(&fixture, id, CancelMode::Force).await;
    purge_everything(&fixture).await;
    for table in ["step", "signal_event", "signal_wait", "wind_down", "flow_input"] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {table}")).await, 0, "{table}");
    }
}

/// No wait times out during a hold.
#[tokio::test]
async fn wait_takes_a_signal_after_its_timeout_during_a_hold() {
    let fixture = start().await;
    let run = run_with(&fixture, [wait_for("a")]).await;
    fixture.store.tenants().directory().set_hold(true);
    fixture.advance(DAY);
    send_signal(&fixture, "a", "resent").await;
    assert_eq!(outcomes(&fixture, run).await, ["resent"]);
    assert!(fixture.claim(1).await.is_empty());
}
