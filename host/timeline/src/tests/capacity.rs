//! Tests that resource pressure throttles or suspends delivery without affecting other work.

use forebay_api::{ShardPressure, ShardView};
use forebay_core::lanes::{PressureLevel, Resource};
use forebay_core::model::destination_lane::Gate;
use forebay_store::CancelOutcome;
use forebay_store::testing::RawConnection;
use rustix::process::Resource::Nofile;
use rustix::process::{Rlimit, getrlimit, setrlimit};

use super::*;

const CLAIMED_MAX: usize = 8;
/// Number of unresolved attempts at which claiming stops: half of the claim limit.
const UNRESOLVED_MAX: u64 = 4;

async fn view(host: &TestHost) -> ShardView {
    host.timeline.inspect().await.pop().unwrap().0
}

async fn wait_for_view(host: &TestHost, predicate: impl Fn(&ShardView) -> bool) {
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(5)).await;
        predicate(&view(host).await)
    })
    .await;
}

/// Returns a descriptor floor of `factor` times the free descriptors.
///
/// Raises the soft limit to its maximum first, so that concurrent tests cannot change it.
pub(super) fn descriptor_floor(factor: u64) -> ResourceFloors {
    let Rlimit { maximum, .. } = getrlimit(Nofile);
    setrlimit(Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let descriptors = env::descriptors().expect("descriptor usage is available");
    ResourceFloors { descriptors: descriptors.free.saturating_mul(factor), ..ResourceFloors::default() }
}

/// An exhausted resource that stops claims is named in a finding.
#[tokio::test(flavor = "multi_thread")]
async fn descriptor_exhaustion_suspends_only_delivery() {
    let mut harness = Harness::new().await;
    harness.floors = descriptor_floor(1_000);
    let host = harness.start().await;
    let due = harness.emit_one("ok", harness.now()).await;
    let to_cancel = harness.emit_one("ok", harness.now()).await;
    wait_for_view(&host, |view| view.pending == 2 && view.blocked_by == Some(BlockReason::Capacity)).await;
    assert_eq!(
        view(&host).await.pressure,
        [ShardPressure { resource: Resource::Descriptors, level: PressureLevel::Exhausted }]
    );
    let findings = Vec::from_iter(host.timeline.backpressure().into_iter().map(|finding| finding.detail));
    assert_eq!(findings, ["delivery is suspended: the host has run out of file descriptors"]);
    let entry = harness.entry(due).await;
    assert_eq!(host.timeline.block_reason(ShardId(0), entry).await, Some(BlockReason::Capacity));

    let epoch = harness.store.shards().list().await.unwrap()[0].epoch;
    assert_eq!(harness.store.messages().cancel(to_cancel, harness.now()).await.unwrap(), CancelOutcome::Cancelled);
    harness.set_gate("fail", None, Gate::Paused).await;
    wait_for_view(&host, |view| view.pending == 1).await;
    for _ in 0..24 {
        harness.advance_within_lease(&host).await;
        host.wait_until_active().await;
    }
    assert_eq!(harness.store.shards().list().await.unwrap()[0].epoch, epoch, "lease should be renewed");
    assert_eq!(harness.entry(due).await.attempt, 0, "due message should not be attempted");
    host.stop().await;

    harness.floors = ResourceFloors::default();
    let host = harness.start().await;
    assert_eq!(harness.receiver.next().await, due);
    harness.wait_for_state(due, MessageState::Published).await;
    assert_eq!(harness.entry(due).await.attempt, 1);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn low_descriptors_reduce_concurrency_to_a_quarter() {
    let mut harness = Harness::new().await;
    harness.floors = descriptor_floor(2);
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 16).await;
    host.wait_until_active().await;
    let mut sent = harness.emit((0..CLAIMED_MAX * 2).map(|_| harness.message("hold", harness.now())).collect()).await;
    wait_for_view(&host, |view| view.in_flight > 0 && view.blocked_by == Some(BlockReason::Capacity)).await;
    let view = view(&host).await;
    assert_eq!(view.in_flight, 3, "a lone tenant's share of four claims: {view:?}");
    assert_eq!(view.pressure, [ShardPressure { resource: Resource::Descriptors, level: PressureLevel::Tight }]);
    harness.receiver.wait_for_hanging(3).await;
    harness.receiver.release();
    sent.sort_unstable();
    assert_eq!(harness.receiver.next_sorted(sent.len()).await, sent);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unresolved_attempts_stop_claims_at_half_the_limit() {
    let harness = Harness::new().await;
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), CLAIMED_MAX).await;
    host.wait_until_active().await;
    // Fail every update of a `publishing` row, so that admissions succeed but outcomes cannot be recorded.
    let mut database = RawConnection::open_dir(&harness.fixture.directory.path().join("data")).await;
    let deny = "CREATE TRIGGER deny BEFORE UPDATE ON message WHEN OLD.state = 1 BEGIN SELECT RAISE(ABORT, 'deny'); END";
    database.execute(deny).await;
    let first = harness.emit((0..UNRESOLVED_MAX).map(|_| harness.message("ok", harness.now())).collect()).await;
    let is_exhausted = |view: &ShardView| {
        view.pressure == [ShardPressure { resource: Resource::UnrecordedAttempts, level: PressureLevel::Exhausted }]
    };
    wait_for_view(&host, |view| view.in_flight == UNRESOLVED_MAX && is_exhausted(view)).await;
    let second = harness.emit((0..CLAIMED_MAX).map(|_| harness.message("ok", harness.now())).collect()).await;
    wait_for_view(&host, |view| view.pending == CLAIMED_MAX as u64 && view.blocked_by == Some(BlockReason::Capacity))
        .await;
    assert!(is_exhausted(&view(&host).await));
    for id in &second {
        assert_eq!(harness.entry(*id).await.attempt, 0, "no new attempt should start");
    }

    database.execute("DROP TRIGGER deny").await;
    wait_until(async || {
        host.advance(SECOND / 10);
        env::sleep(Duration::from_millis(5)).await;
        let ids: Vec<_> = first.iter().chain(&second).copied().collect();
        let entries = harness.store.messages().entries(&ids).await.unwrap();
        entries.iter().all(|entry| entry.state == MessageState::Published)
    })
    .await;
    assert!(view(&host).await.pressure.is_empty());
    host.stop().await;
}

#[tokio::test]
async fn open_connections_are_counted() {
    let harness = Harness::new().await;
    let host = harness.start().await;
    let load = host.publisher.load();
    // The limit includes idle connections: those of three shared destinations, and the whole pool of tenants.
    assert_eq!((load.channels, load.channels_max), (0, 1_024 + 3 * 64 + 256));
    harness.emit((0..3).map(|_| harness.message("hold", harness.now())).collect()).await;
    harness.receiver.wait_for_hanging(3).await;
    assert_eq!(host.publisher.load().channels, 3);
    harness.receiver.release();
    let publisher = host.publisher.clone();
    host.stop().await;
    assert_eq!(publisher.load().outcomes_waiting, 0);
    assert_eq!(publisher.load().channels, 3, "idle connections stay pooled");
}
