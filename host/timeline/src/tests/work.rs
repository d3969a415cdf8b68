//! Tests that every work class gets its turns while claiming is saturated.

use forebay_api::LaneView;
use forebay_core::model::destination_lane::Gate;
use forebay_store::{CancelOutcome, RescheduleOutcome};

use super::*;

const BUSY_DESTINATIONS: usize = 8;
/// Number of messages due at once, far above the claim limit.
const FLOOD: usize = 3_000;
const CLAIMED_MAX: usize = 64;
/// Number of delayed messages rescheduled to now during the flood.
const RESCHEDULED: usize = 10;

#[tokio::test]
async fn infeasible_work_plan_is_rejected() {
    let options = |claimed_max, memory_bytes| TimelineOptions {
        directory: "timeline".into(),
        lease: LEASE,
        poll: SECOND,
        claimed_max,
        memory_bytes,
        floors: ResourceFloors::default(),
        restart_policy: PANIC_RESTART_POLICY,
        tenants: TenantDirectory::default(),
        shard_weights: BTreeMap::new(),
        envelope: forebay_core::lanes::Envelope::DEFAULT,
        clock_uncertainty_max: SECOND,
        checkpoints: CheckpointOptions {
            location: forebay_publisher::objects::ObjectLocation::Directory("checkpoints".into()),
            interval: None,
            retained: 1,
        },
    };
    assert!(work_plan(&options(1_024, 64 << 20), 64).is_ok(), "defaults should support the maximum shard count");
    let plan_error = |claimed_max, memory_bytes, shards| {
        work_plan(&options(claimed_max, memory_bytes), shards).unwrap_err().to_string()
    };
    assert_eq!(
        plan_error(0, 64 << 20, 1),
        "invalid timeline limits: work class outcome_and_control: queue must be greater than 0; lower \
         `publish.in_flight_max` or raise `memory.buffers_mib`"
    );
    let overcommitted = plan_error(65_536, 8 << 20, 8);
    assert!(
        overcommitted.contains("work class reserves total") && overcommitted.contains("bytes, exceeding"),
        "{overcommitted}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn inspection_and_gates_span_multiple_turns() {
    let mut harness = Harness::new().await;
    harness.add_destination("keyed", "ok", |destination| destination.ordering = Ordering::Exact);
    let host = harness.start().await;
    let due_at = harness.now() + 3_600 * SECOND;
    for chunk in 0..3 {
        let keys = (0..1_000).map(|number| Some(format!("{chunk}-{number}")));
        let messages = keys.map(|ordering_key| NewMessage { ordering_key, ..harness.message("keyed", due_at) });
        harness.emit(messages.collect()).await;
    }
    harness.barrier().await;
    harness.set_gate("keyed", None, Gate::Paused).await;
    wait_until(async || {
        let (view, lanes) = host.timeline.inspect().await.pop().unwrap();
        let names: std::collections::BTreeSet<_> = lanes.iter().map(|lane| &lane.lane).collect();
        assert_eq!((view.lanes, lanes.len(), names.len()), (3_001, 3_001, 3_001), "each lane should be listed once");
        let is_paused = |lane: &LaneView| lane.gate == Gate::Paused && lane.blocked_by == Some(BlockReason::LanePaused);
        lanes.iter().filter(|lane| lane.destination.as_str() == "keyed").all(is_paused)
    })
    .await;
    let (view, _) = host.timeline.inspect().await.pop().unwrap();
    assert!(!view.waits.is_empty());
    for wait in view.waits {
        assert!(wait.longest <= wait.bound, "{wait:?}");
    }
    host.stop().await;
}

mod slow {
    use super::*;

    /// Control and outcome reserves stay free when ordinary scheduling is saturated. A shard can always drain, record
    /// outcomes and close unsafe work.
    #[tokio::test(flavor = "multi_thread")]
    async fn control_work_progresses_during_flood() {
        let mut harness = Harness::new().await;
        let busy: Vec<String> = (0..BUSY_DESTINATIONS).map(|number| format!("busy-{number}")).collect();
        for name in busy.iter().map(String::as_str).chain(["paused"]) {
            harness.add_destination(name, "ok", |_| {});
        }
        let host = harness.start_with("timeline", Arc::clone(&harness.clock), CLAIMED_MAX).await;
        host.wait_until_active().await;
        let epoch = harness.store.shards().list().await.unwrap()[0].epoch;
        let later = harness.now() + 6 * LEASE;
        // Commands for these messages arrive through the feed and must take effect during the flood.
        let mut to_reschedule = harness.emit((0..RESCHEDULED).map(|_| harness.message("ok", later)).collect()).await;
        let rescheduled_ids = to_reschedule.clone();
        let to_cancel = harness.emit((0..50).map(|_| harness.message("busy-0", later)).collect()).await;
        let flood =
            (0..FLOOD).map(|number| harness.message(&busy[number % BUSY_DESTINATIONS], harness.now())).collect();
        let mut flood = harness.emit(flood).await;
        harness.set_gate("paused", None, Gate::Paused).await;
        let mut arrived = Vec::new();
        let mut cancelled = to_cancel.iter();
        while arrived.len() < FLOOD + RESCHEDULED {
            arrived.push(loop {
                tokio::select! {
                    id = harness.receiver.next() => break id,
                    // Advance the clock so that work deferred by a busy store runs.
                    () = env::sleep(NUDGE_INTERVAL) => host.advance(SECOND / 10),
                }
            });
            // Interleave operator commands, and advance the clock far enough to require lease renewals.
            if let Some(id) = to_reschedule.pop() {
                let rescheduled = harness.store.messages().reschedule(id, harness.now()).await.unwrap();
                assert!(matches!(rescheduled, RescheduleOutcome::Rescheduled { .. }), "{rescheduled:?}");
            } else if let Some(id) = cancelled.next() {
                assert_eq!(
                    harness.store.messages().cancel(*id, harness.now()).await.unwrap(),
                    CancelOutcome::Cancelled
                );
            } else if arrived.len().is_multiple_of(400) {
                harness.advance_within_lease(&host).await;
            }
        }
        for id in &rescheduled_ids {
            let position = arrived.iter().position(|arrived| arrived == id).unwrap();
            assert!(position < FLOOD * 2 / 3, "rescheduled message arrived at position {position} of {FLOOD}");
        }
        flood.extend(rescheduled_ids);
        arrived.sort();
        flood.sort();
        assert_eq!(arrived, flood, "expected exactly-once delivery");
        let paused = harness.emit_one("paused", harness.now()).await;
        harness.advance_within_lease(&host).await;
        harness.barrier().await;
        assert_eq!(harness.entry(paused).await.attempt, 0, "pause should be in effect");
        for _ in 0..24 {
            harness.advance_within_lease(&host).await;
            host.wait_until_active().await;
        }
        harness.barrier().await;
        for id in &to_cancel {
            assert_eq!(harness.entry(*id).await.state, MessageState::Cancelled);
        }
        assert_eq!(harness.store.shards().list().await.unwrap()[0].epoch, epoch, "lease should never be lost");
        let (view, _) = host.timeline.inspect().await.pop().unwrap();
        for wait in view.waits {
            assert!(wait.longest <= wait.bound, "{wait:?}");
        }
        host.stop().await;
    }
}
