//! Tests that the timeline's background tasks are woken by what they watch, such as a changed gate or a new message.
//!
//! Services also poll in case a wakeup is lost (A11 in `ARCHITECTURE.md`), so these tests use no timer or poll that
//! could hide the loss.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env;
use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_publisher::WriteGuards;
use forebay_store::testing::{Fixture, START};
use forebay_store::{GateChange, GateOrigin, ShardId};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::idle_shard::IdleShard;
use crate::clock::watch_database;
use crate::feed::{self, FeedReader};
use crate::gates::watch_gates;
use crate::lease;
use crate::renewals::{HeldLease, LeaseState};

/// Polls `task` without timers until `event` has happened. Panics if the task ends.
async fn run_until(task: impl Future, event: impl Future) {
    tokio::select! {
        biased;
        _ = task => panic!("the task has ended"),
        _ = without_timers(event) => {}
    }
}

#[tokio::test]
async fn changed_gate_wakes_its_watcher() {
    let fixture = Fixture::new().await;
    let (sender, mut gates) = watch::channel(None);
    let change = GateChange {
        destination: "sink".parse().unwrap(),
        tenant: None,
        gate: Gate::Paused,
        reason: None,
        origin: GateOrigin::Operator,
        now: START,
    };
    let guards = WriteGuards::new(fixture.store.clone(), 0);
    tokio::time::pause();
    env::spawn(
        "gates",
        watch_gates(fixture.store.clone(), TenantDirectory::default(), guards, sender, CancellationToken::new()),
    );
    without_timers(async {
        gates.changed().await.unwrap();
        fixture.store.destinations().set_gate(change).await.unwrap();
        gates.changed().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn new_message_wakes_the_reader_of_its_feed() {
    let fixture = Fixture::starting_at(START).await;
    let (sender, mut pages) = mpsc::channel(1);
    let reader = FeedReader { store: fixture.store.clone(), shard: ShardId(0), cursor: 0, rebuild_through: 0 };
    tokio::time::pause();
    env::spawn("feed", reader.run(sender));
    without_timers(async {
        assert!(pages.recv().await.unwrap().rows.is_empty());
        fixture.emit(vec![fixture.message("sink", START)]).await;
        assert_eq!(pages.recv().await.unwrap().rows.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn request_wakes_the_poller_of_the_feeds() {
    let fixture = Fixture::new().await;
    let (wake, woken) = watch::channel(0);
    tokio::time::pause();
    let poller =
        Sleeper::new(feed::poll(fixture.store.clone(), Duration::from_secs(1), woken, CancellationToken::new()));
    wake.send_replace(1);
    assert!(poller.is_woken());
}

#[tokio::test]
async fn unreadable_database_clock_wakes_the_pollers() {
    // SQLite has no clock to read.
    let fixture = Fixture::new().await;
    tokio::time::pause();
    let watcher = watch_database(fixture.store.clone(), watch::Sender::new(None), CancellationToken::new());
    fixture.store.assert_wakes_pollers(watcher).await;
}

#[tokio::test]
async fn retry_that_is_made_due_wakes_the_reader_of_its_feed() {
    let host = IdleShard::new().await;
    let store = &host.fixture.store;
    let ids = host.fixture.emit(vec![host.fixture.message("sink", START)]).await;
    let lease = host.acquire().await;
    host.admit(lease, ids[0]).await;
    host.record(lease, ids[0], AfterAttempt::RetryAt(START + Duration::from_secs(3_600))).await;
    let entries = store.messages().entries(&ids).await.unwrap();
    let mut updates = store.subscribe_feed(lease.shard);
    assert_eq!(store.messages().retry_now(entries, START).await.unwrap(), 1);
    tokio::time::pause();
    without_timers(updates.recv()).await.unwrap();
}

#[tokio::test]
async fn new_lease_wakes_the_heartbeat_and_its_end_the_keeper() {
    let host = IdleShard::new().await;
    let ctx = &host.shard.ctx;
    let held = HeldLease { lease: host.acquire().await, deadline: Duration::ZERO };
    tokio::time::pause();
    // The second session finds the offer of the first.
    for _ in 0..2 {
        let (state, session) = watch::channel(LeaseState::Held(held));
        let heartbeat = Sleeper::new(ctx.renewals.heartbeat_now.notified());
        let keeper = Sleeper::new(lease::keep(Arc::clone(ctx), state));
        heartbeat.finish();
        drop(session);
        keeper.finish();
    }
}

#[tokio::test]
async fn withdrawal_wakes_the_heartbeat_and_the_reassignment_its_shard() {
    let host = IdleShard::new().await;
    let ctx = &host.shard.ctx;
    tokio::time::pause();
    for cause in ["reassignment", "stop"] {
        host.assign();
        let mut withdrawal = Box::pin(host.shard.withdraw(None, "a test"));
        run_until(withdrawal.as_mut(), ctx.renewals.heartbeat_now.notified()).await;
        let shard = Sleeper::new(withdrawal);
        match cause {
            "reassignment" => _ = host.assignment.send_replace(Some([].into())),
            _ => ctx.stop.cancel(),
        }
        assert!(shard.finish());
    }
}

#[tokio::test]
async fn each_cause_wakes_a_shard_that_waits_for_its_lease() {
    let host = IdleShard::new().await;
    let shard = &host.shard;
    let other = host.fixture.host_id();
    host.fixture.store.shards().acquire(shard.id, other, shard.ctx.options.lease, START).await.unwrap().unwrap();
    tokio::time::pause();
    let mut acquisition = Box::pin(lease::acquire(&shard.ctx, host.wake.subscribe(), shard.id, &shard.status));
    let unassigned = Sleeper::new(acquisition.as_mut());
    host.assign();
    assert!(unassigned.is_woken());
    drop(unassigned);
    for cause in ["clock", "placement", "stop"] {
        shard.status.set_remote(false);
        // This needs no waker, because only a poll of the acquisition changes the status.
        let refusal = poll_fn(|_| if shard.status.is_remote() { Poll::Ready(()) } else { Poll::Pending });
        run_until(acquisition.as_mut(), refusal).await;
        let refused = Sleeper::new(acquisition.as_mut());
        match cause {
            "clock" => _ = host.wake.send_replace(1),
            "placement" => host.assign(),
            _ => shard.ctx.stop.cancel(),
        }
        assert!(refused.is_woken(), "{cause}");
    }
}
