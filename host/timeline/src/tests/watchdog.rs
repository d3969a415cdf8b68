//! Tests of the *watchdog*, which notices a shard that has stopped delivering, and repairs it.
//!
//! The tests change the database without the host's knowledge, and run the watchdog's rounds by hand.

use forebay_core::model::destination_lane::Gate;
use forebay_core::watchdog::{ROUND_INTERVAL, Stage};
use forebay_store::testing::RawConnection;
use forebay_testkit::{apply, only_mariadb};

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

struct Watched {
    harness: Harness,
    host: TestHost,
    watchdog: ShardWatchdog,
    database: RawConnection,
}

impl Watched {
    async fn start(harness: Harness) -> Self {
        let host = harness.start().await;
        let watchdog = ShardWatchdog::new(host.timeline.clone(), harness.store.clone());
        Self { database: RawConnection::open(&harness.fixture).await, harness, host, watchdog }
    }

    async fn round(&mut self) -> ShardRound {
        self.watchdog.round(self.harness.now().into()).await.unwrap()
    }

    /// Waits until the indexes hold `count` queued messages.
    async fn wait_for_pending(&self, count: u64) {
        let pending = async || self.host.timeline.inspect().await.iter().map(|(view, _)| view.pending).sum::<u64>();
        wait_until(async || pending().await == count).await;
    }

    /// Runs rounds until one reports a stall, which must be for `stage`, and returns its age.
    async fn wait_for_stall(&mut self, stage: Stage) -> Duration {
        for _ in 0..20 {
            if let Some(stall) = self.round().await.overdue.into_iter().find(|overdue| overdue.is_stall()) {
                assert_eq!(stall.stage, stage);
                return stall.age;
            }
        }
        panic!("the watchdog reported no stall");
    }

    /// Runs rounds until a repair, which must be for `stage`, and waits until the repair has delivered `id`.
    async fn assert_repaired(mut self, stage: Stage, id: MessageId) {
        for _ in 0..20 {
            let round = self.round().await;
            if !round.repairs.is_empty() {
                assert_eq!(round.repairs, [stage]);
                wait_until(async || {
                    self.host.advance(SECOND / 20);
                    self.harness.entry(id).await.state == MessageState::Published
                })
                .await;
                wait_until(async || self.round().await.overdue.is_empty()).await;
                return self.host.stop().await;
            }
        }
        panic!("the watchdog repaired nothing");
    }
}

fn ordered_harness(mut harness: Harness) -> Harness {
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    harness
}

fn keyed(harness: &Harness, due_at: Timestamp) -> NewMessage {
    NewMessage { ordering_key: Some("key".to_owned()), ..harness.message("ordered", due_at) }
}

/// The message is found although newer ones flow, and it is behind a backlog of several pages.
#[tokio::test(flavor = "multi_thread")]
async fn message_that_the_index_lacks_is_found_and_sent() {
    let mut watched = Watched::start(Harness::new().await).await;
    let harness = &mut watched.harness;
    harness.emit((0..1_200).map(|_| harness.message("ok", START + HOUR)).collect()).await;
    let id = harness.emit_one("ok", START).await;
    assert_eq!(harness.receiver.next().await, id);
    harness.wait_for_state(id, MessageState::Published).await;
    watched.database.execute("UPDATE message SET state = 0, finished_at = NULL WHERE seq = 1201").await;
    watched.harness.barrier().await;
    watched.assert_repaired(Stage::Messages, id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn index_that_is_ahead_of_the_feed_is_rebuilt() {
    let mut watched = Watched::start(Harness::new().await).await;
    watched.harness.emit((0..5).map(|_| watched.harness.message("ok", START + HOUR)).collect()).await;
    watched.wait_for_pending(5).await;
    watched.database.execute("DELETE FROM message").await;
    watched.database.execute("UPDATE shard SET last_seq = 0").await;
    let id = watched.harness.emit_one("ok", START).await;
    watched.assert_repaired(Stage::Feed, id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attempt_that_nobody_makes_is_recovered() {
    let mut watched = Watched::start(Harness::new().await).await;
    let id = watched.harness.emit_one("ok", START + HOUR).await;
    watched.wait_for_pending(1).await;
    watched.database.execute("UPDATE message SET state = 1, attempt = 1").await;
    watched.assert_repaired(Stage::Attempts, id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn head_that_exists_only_in_the_index_is_dropped() {
    let mut watched = Watched::start(ordered_harness(Harness::new().await)).await;
    let ids = watched.harness.emit([START + HOUR, START].map(|at| keyed(&watched.harness, at)).into()).await;
    watched.wait_for_pending(2).await;
    watched.database.execute("DELETE FROM message WHERE seq = 1").await;
    watched.assert_repaired(Stage::Messages, ids[1]).await;
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn message_that_lost_its_outbox_row_is_sequenced() {
    let mut watched = Watched::start(Harness::with_fixture(Fixture::on_server().await).await).await;
    let id = watched.harness.emit_one("ok", START + HOUR).await;
    watched.wait_for_pending(1).await;
    watched.database.execute("UPDATE message SET seq = -ordinal, lane_seq = NULL, due_at = 0, eligible_at = 0").await;
    watched.assert_repaired(Stage::Messages, id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_head_is_found_in_a_lane_that_awaits_reconciliation() {
    let mut watched = Watched::start(ordered_harness(Harness::new().await)).await;
    let ids = watched.harness.emit([START + HOUR, START].map(|at| keyed(&watched.harness, at)).into()).await;
    watched.wait_for_pending(2).await;
    watched.host.stop().await;
    watched.database.execute("UPDATE message SET state = 4, finished_at = 1 WHERE seq = 1").await;
    watched.database.execute("UPDATE shard SET epoch = epoch + 1").await;
    Watched::start(watched.harness).await.assert_repaired(Stage::Messages, ids[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_without_an_owner_is_a_stall() {
    let mut watched = Watched::start(Harness::new().await).await;
    watched.host.stop.cancel();
    watched.host.timeline.stopped().await;
    watched.wait_for_stall(Stage::Shards).await;
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn outbox_that_cannot_be_drained_is_a_stall() {
    let mut watched = Watched::start(Harness::with_fixture(Fixture::on_server().await).await).await;
    watched.harness.emit_one("ok", START + HOUR).await;
    watched.wait_for_pending(1).await;
    watched.database.execute("ALTER TABLE shard ADD CONSTRAINT no_sequencing CHECK (last_seq <= 1)").await;
    let requeue = "INSERT INTO message_outbox (shard, ordinal, generation) SELECT shard, ordinal, 1 FROM message";
    watched.database.execute(requeue).await;
    watched.wait_for_stall(Stage::Outbox).await;
    watched.database.execute("ALTER TABLE shard DROP CONSTRAINT no_sequencing").await;
    wait_until(async || watched.round().await.overdue.is_empty()).await;
    watched.host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stall_keeps_ageing_while_its_repair_waits_for_an_attempt() {
    let mut watched = Watched::start(Harness::new().await).await;
    watched.harness.emit_one("ok", START + HOUR).await;
    watched.harness.emit_one("hold", START).await;
    watched.harness.receiver.wait_for_hanging(1).await;
    watched.database.execute("UPDATE message SET due_at = 0, eligible_at = 0 WHERE seq = 1").await;
    let age = watched.wait_for_stall(Stage::Messages).await;
    assert_eq!(watched.wait_for_stall(Stage::Messages).await, age + ROUND_INTERVAL);
    watched.harness.receiver.release();
    watched.host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_with_a_reason_to_wait_raise_no_alarm() {
    let mut harness = ordered_harness(Harness::new().await);
    harness.add_destination("paused", "ok", |_| {});
    harness.add_destination("busy", "busy", |_| {});
    harness.set_gate("paused", None, Gate::Paused).await;
    let mut watched = Watched::start(harness).await;
    let harness = &watched.harness;
    for destination in ["paused", "unknown", "hold", "fail", "busy"] {
        harness.emit((0..40).map(|_| harness.message(destination, START)).collect()).await;
    }
    let heads = harness.emit((0..20).map(|_| keyed(harness, START + HOUR)).collect()).await;
    harness.emit(vec![keyed(harness, START)]).await;
    watched.harness.barrier().await;
    for head in &heads[..19] {
        // Each round finds a head that has finished in SQL, but possibly not yet in the index.
        watched.harness.store.messages().cancel(*head, START).await.unwrap();
        let round = watched.round().await;
        assert!(round.repairs.is_empty() && !round.overdue.iter().any(|overdue| overdue.is_stall()), "{round:?}");
    }
    watched.harness.receiver.release();
    watched.host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_computed_while_the_clock_was_ahead_end_but_chosen_delays_do_not() {
    let mut watched = Watched::start(Harness::with_fixture(Fixture::starting_at(START + 2 * HOUR).await).await).await;
    let harness = &watched.harness;
    let retry = harness.emit_one("fail", harness.now()).await;
    harness.wait_for_state(retry, MessageState::RetryWait).await;
    watched.host.stop().await;
    let delayed = |delay| NewMessage { due_after: Some(delay), ..harness.message("ok", START) };
    let ids = harness.emit(vec![delayed(Duration::ZERO), delayed(SECOND)]).await;
    harness.receiver.recover();
    harness.clock.jump_to(START);

    watched = Watched::start(watched.harness).await;
    assert_eq!(watched.round().await.corrected, 2);
    for id in [retry, ids[0]] {
        watched.harness.wait_for_state(id, MessageState::Published).await;
    }
    assert_eq!(watched.round().await.corrected, 0);
    assert!(watched.harness.entry(ids[1]).await.eligible_at > START + 2 * HOUR);
    watched.host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_and_redrive_under_a_clock_that_is_ahead_do_not_wait_for_it() {
    let harness = Harness::new().await;
    let recovered = harness.emit_one("fail", START).await;
    let redriven = harness.emit_one("ok", START).await;
    let mut raw = RawConnection::open(&harness.fixture).await;
    // Both attempts began before the clock jumped.
    let admitted = format!("attempt = 1, admitted_at = {}", START.as_millis());
    raw.execute(&format!("UPDATE message SET state = 1, {admitted} WHERE destination = 'fail'")).await;
    raw.execute(&format!("UPDATE message SET state = 7, {admitted} WHERE destination = 'ok'")).await;
    harness.clock.jump_to(START + 2 * HOUR);
    let mut watched = Watched::start(harness).await;
    watched.harness.wait_for_state(recovered, MessageState::RetryWait).await;
    watched.host.stop().await;
    let harness = watched.harness;
    harness.store.messages().redrive(vec![redriven], harness.now()).await.unwrap();
    harness.receiver.recover();
    harness.clock.jump_to(START);

    watched = Watched::start(harness).await;
    assert_eq!(watched.round().await.corrected, 2);
    for id in [recovered, redriven] {
        watched.harness.wait_for_state(id, MessageState::Published).await;
    }
    watched.host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backoff_from_a_clock_that_was_ahead_ends_although_no_round_has_seen_that_clock() {
    let mut harness = Harness::with_fixture(Fixture::starting_at(START + 2 * HOUR).await).await;
    harness.add_destination("busy", "busy", |_| {});
    let host = harness.start().await;
    harness.emit_one("busy", harness.now()).await;
    host.wait_for_lanes("busy", |lane| lane.throttled_until.is_some()).await;
    harness.clock.jump_to(START);

    let id = harness.emit_one("busy", START).await;
    wait_until(async || {
        host.advance(SECOND / 100);
        harness.entry(id).await.attempt > 0
    })
    .await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn attempt_of_a_dead_host_is_retried_without_its_backoff() {
    let mut harness = Harness::new().await;
    harness.add_destination("slow", "ok", |destination| destination.retry.initial = 60 * SECOND);
    let id = harness.emit_one("slow", START).await;
    RawConnection::open(&harness.fixture).await.execute("UPDATE message SET state = 1, attempt = 1").await;
    let host = harness.start().await;
    assert!(harness.entry(id).await.eligible_at <= harness.now() + 2 * SECOND);
    host.stop().await;
}
