//! Tests of the short cut. The test plays the executor.

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::{StepCall, StepTag};
use forebay_core::model::tenant::{Tenant, TenantState};
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_store::testing::{GENERATION, done, tenant};
use forebay_store::{
    Continuation, Disposition, Finish, FinishOutcome, HeldOutcome, Payload, ResidentRuns, ShardLease, Shortcut,
    StepClaims, UNSEQUENCED,
};
use tokio::sync::mpsc;

use super::failpoint::WritePhase;
use super::*;
use crate::timeline::claims::OVERTAKES_MAX;

struct Offers(mpsc::UnboundedSender<HeldOutcome>);

impl ResidentRuns for Offers {
    fn offer(&self, outcome: HeldOutcome) {
        _ = self.0.send(outcome);
    }
}

impl Harness {
    async fn run_of(&self, tenant: &str) -> ClaimedWorkItem {
        self.fixture.enqueue_for(tenant, QueueClass::Default, 1).await;
        self.fixture.claim(1).await.pop().unwrap()
    }

    fn step(&self, destination: &str) -> NewMessage {
        let tag = StepTag::default();
        let call = StepCall { tag, method: http::Method::POST, response_bytes_max: 1_024, ..StepCall::default() };
        NewMessage { due_after: Some(Duration::ZERO), step: Some(call), ..self.message(destination, self.now()) }
    }

    /// Commits a suspension on `step`, and returns the steps that it admitted.
    async fn suspend(
        &self,
        run: &ClaimedWorkItem,
        step: &NewMessage,
        answered: Option<&HeldOutcome>,
        admissions: Vec<(MessageId, ShardLease)>,
    ) -> Vec<MessageId> {
        let continuation = answered
            .map(|held| Continuation { generation: GENERATION, outcomes: vec![(held.lease, held.record.clone())] });
        let wait =
            Disposition::Wait { messages: vec![step.clone()], reads: RecordedReads::NONE, changes: Box::default() };
        let finish =
            Finish { shortcut: Shortcut { continuation, admissions }, ..self.fixture.finish_request(run, wait) };
        match self.store.finish(finish).await.unwrap() {
            FinishOutcome::Admitted(admitted) => admitted,
            FinishOutcome::Applied => Vec::new(),
            other => panic!("{other:?}"),
        }
    }
}

/// A host whose publisher offers every response to the test.
struct Executor {
    harness: Harness,
    host: TestHost,
    lanes: HostLanes,
    offers: mpsc::UnboundedReceiver<HeldOutcome>,
}

impl Executor {
    async fn start(mut harness: Harness) -> Self {
        let host = harness.start().await;
        harness.barrier().await;
        let (sender, offers) = mpsc::unbounded_channel();
        host.publisher.set_resident_runs(Arc::new(Offers(sender)));
        let (shards, store) = (Arc::clone(&host.timeline.shards), harness.store.clone());
        let executor = Self { harness, host, lanes: HostLanes { shards, store, reply_wait: TIMEOUT }, offers };
        executor.wait_for_claims(0).await;
        executor
    }

    async fn wait_for_claims(&self, count: u64) {
        wait_until(async || self.host.timeline.inspect().await[0].0.in_flight == count).await;
    }

    async fn claim(&self, run: &ClaimedWorkItem, step: &NewMessage) -> Option<Box<dyn StepClaims>> {
        self.lanes.claim(&run.tenant, run.id, std::slice::from_ref(step), &[]).await
    }

    /// Returns whether any of `steps` is claimed, and releases it again.
    async fn admits(&self, steps: &[NewMessage]) -> bool {
        let run = WorkItemId::from_bytes([0; 16]);
        self.lanes.claim(&tenant(), run, steps, &[]).await.map(|claims| claims.send(&[])).is_some()
    }

    /// Suspends `run` on a new step. Returns its id, and whether it took the short cut.
    async fn advance(&self, run: &ClaimedWorkItem, to: &str, answered: Option<HeldOutcome>) -> (MessageId, bool) {
        let steps = [self.harness.step(to)];
        let ids = Vec::from_iter(answered.iter().map(|held| held.record.id));
        let claims = self.lanes.claim(&run.tenant, run.id, &steps, &ids).await;
        let admissions = claims.as_ref().map(|claims| claims.admissions()).unwrap_or_default();
        let admitted = self.harness.suspend(run, &steps[0], answered.as_ref(), admissions).await;
        if let Some(held) = answered {
            held.recorded.send(()).unwrap();
        }
        if let Some(claims) = claims {
            claims.send(&admitted);
        }
        (steps[0].id, admitted == [steps[0].id])
    }

    /// Waits for the next response, while time passes so that retries become due.
    async fn offer(&mut self) -> HeldOutcome {
        let offered = async {
            loop {
                tokio::select! {
                    held = self.offers.recv() => break held.unwrap(),
                    () = env::sleep(NUDGE_INTERVAL / 5) => self.host.advance(SECOND / 10),
                }
            }
        };
        tokio::time::timeout_at(env::deadline(TIMEOUT), offered).await.expect("timed out waiting for a response")
    }

    async fn stop(self) -> Harness {
        drop(self.offers);
        self.harness.receiver.release();
        self.host.stop().await;
        self.harness
    }
}

// STP-10, STP-1
#[tokio::test(flavor = "multi_thread")]
async fn sequential_steps_touch_neither_the_feed_nor_the_index() {
    let mut executor = Executor::start(Harness::new().await).await;
    let run = executor.harness.run_of("acme").await;
    let index = executor.harness.fixture.directory.path().join("timeline/shard-00000");
    failpoint::arm_crash(&index, 0, WritePhase::Before);
    let mut answered = None;
    for _ in 0..2 * OVERTAKES_MAX {
        let (id, is_direct) = executor.advance(&run, "ok", answered.take()).await;
        assert!(is_direct);
        assert_eq!(executor.harness.receiver.next().await, id);
        let held = executor.offer().await;
        assert_eq!((held.work_item, held.record.id, held.record.attempt), (run.id, id, 1));
        answered = Some(held);
    }
    // The publisher records a response that the run declines.
    let last = answered.take().unwrap().record.id;
    executor.wait_for_claims(0).await;
    let entry = executor.harness.entry(last).await;
    assert_eq!((entry.state, entry.seq), (MessageState::Published, UNSEQUENCED));
    assert_eq!(executor.harness.store.feed_end(ShardId(0)).await.unwrap(), 1, "only the barrier");
    assert!(failpoint::disarm(&index), "the index was written");
    executor.stop().await.store.assert_counters_match().await;
}

// STP-1
#[tokio::test(flavor = "multi_thread")]
async fn direct_payload_equals_the_stored_one() {
    let harness = Harness::new().await;
    for idempotency_key in [None, Some("key".to_owned())] {
        let (run, step) = (harness.run_of("acme").await, NewMessage { idempotency_key, ..harness.step("ok") });
        harness.suspend(&run, &step, None, Vec::new()).await;
        assert_eq!(harness.store.payloads(&[step.id]).await.unwrap(), [Payload::of_new(&tenant(), run.id, &step)]);
    }
}

// STP-10
#[tokio::test(flavor = "multi_thread")]
async fn steps_that_cannot_be_sent_at_once_are_refused() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let executor = Executor::start(harness).await;
    let step = |destination| executor.harness.step(destination);
    let delayed = || NewMessage { due_after: Some(SECOND), ..step("ok") };
    let mut throttling = delayed();
    throttling.step.as_mut().unwrap().tag.throttles_lane = true;
    assert!(executor.admits(&[delayed(), step("ok")]).await);
    assert!(executor.admits(&[step("ordered")]).await, "a step without a key is unordered, and opens its lane");
    for steps in [
        vec![delayed()],
        vec![step("ok"), throttling],
        vec![step("unknown")],
        vec![NewMessage { ordering_key: Some("key".to_owned()), ..step("ordered") }],
        vec![NewMessage { expire_at: Some(executor.harness.now()), ..step("ok") }],
        vec![NewMessage { step: None, ..step("ok") }],
    ] {
        assert!(!executor.admits(&steps).await, "{steps:?}");
    }
    executor.wait_for_claims(0).await;
    executor.host.stop.cancel();
    executor.host.timeline.stopped().await;
    assert!(!executor.admits(&[step("ok")]).await);
}

// STP-10
#[tokio::test(flavor = "multi_thread")]
async fn blocked_lanes_refuse_steps() {
    let mut harness = Harness::new().await;
    harness.tenants = TenantDirectory::from_iter([]);
    let active = Tenant { id: 1, state: TenantState::Active, weight: 1, packs: None, quota: Default::default() };
    harness.tenants.set(&tenant(), Some(active.clone()));
    harness.add_destination("busy", "busy", |_| {});
    harness.add_destination("paused", "ok", |_| {});
    harness.add_destination("full", "hold", |destination| destination.limits.messages = 1);
    let executor = Executor::start(harness).await;
    let Executor { harness, host, .. } = &executor;
    for destination in ["busy", "paused", "full", "fail"] {
        assert!(executor.admits(&[harness.step(destination)]).await, "{destination}");
    }
    executor.wait_for_claims(0).await;
    // A message that is not due keeps each lane from being freed.
    let later = ["paused", "ok"].map(|destination| harness.message(destination, harness.now() + 3_600 * SECOND));
    harness.emit(later.into()).await;
    harness.emit((0..10).map(|_| harness.message("fail", harness.now())).collect()).await;
    harness.set_gate("paused", None, Gate::Paused).await;
    for destination in ["busy", "full"] {
        assert!(executor.advance(&harness.run_of("acme").await, destination, None).await.1);
    }
    host.wait_for_lanes("fail", |lane| lane.circuit == "open").await;
    host.wait_for_lanes("busy", |lane| lane.throttled_until.is_some()).await;
    host.wait_for_lanes("paused", |lane| lane.gate == Gate::Paused).await;
    for destination in ["busy", "paused", "full", "fail"] {
        assert!(!executor.admits(&[harness.step(destination)]).await, "{destination}");
    }
    assert!(executor.admits(&[harness.step("ok")]).await);
    harness.tenants.set(&tenant(), Some(Tenant { state: TenantState::Suspended, ..active }));
    host.wait_for_lanes("ok", |lane| lane.gate == Gate::Paused).await;
    assert!(!executor.admits(&[harness.step("ok")]).await);
    executor.stop().await;
}

// STP-10
#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_and_untrusted_clock_refuse_steps() {
    let mut harness = Harness::new().await;
    harness.add_destination("limited", "ok", |destination| destination.access.rate_limit = "1/h burst 1".parse().ok());
    let executor = Executor::start(harness).await;
    // The host has to reserve the one request first.
    wait_until(async || {
        executor.host.advance(SECOND / 100);
        executor.admits(&[executor.harness.step("limited")]).await
    })
    .await;
    assert!(!executor.admits(&[executor.harness.step("limited")]).await);
    assert!(executor.admits(&[executor.harness.step("ok")]).await);
    executor.harness.clock.jump_to(Timestamp::from_millis(START.as_millis() - 3_600_000));
    wait_until(async || !executor.host.timeline.is_active()).await;
    assert!(!executor.admits(&[executor.harness.step("ok")]).await);
    executor.stop().await;
}

// STP-10
#[tokio::test(flavor = "multi_thread")]
async fn exhausted_resource_refuses_steps() {
    let mut harness = Harness::new().await;
    harness.floors = capacity::descriptor_floor(1_000);
    let host = harness.start().await;
    wait_until(async || host.timeline.inspect().await[0].0.blocked_by == Some(BlockReason::Capacity)).await;
    let (run, steps) = (harness.run_of("acme").await, [harness.step("ok")]);
    assert!(host.timeline.local_lanes().claim(&run.tenant, run.id, &steps, &[]).await.is_none());
    host.stop().await;
}

// STP-10
#[tokio::test(flavor = "multi_thread")]
async fn run_keeps_its_place_in_a_full_lane_but_cannot_starve_the_queue() {
    let mut harness = Harness::new().await;
    harness.add_destination("narrow", "ok", |destination| destination.limits.messages = 1);
    let mut executor = Executor::start(harness).await;
    let run = executor.harness.run_of("acme").await;
    let mut expected = vec![executor.advance(&run, "narrow", None).await.0];
    let mut held = executor.offer().await;
    let queued = executor.harness.emit_one("narrow", executor.harness.now()).await;
    executor.host.wait_for_lanes("narrow", |lane| lane.pending == 1).await;
    for _ in 0..OVERTAKES_MAX {
        let (id, is_direct) = executor.advance(&run, "narrow", Some(held)).await;
        assert!(is_direct);
        expected.push(id);
        held = executor.offer().await;
    }
    let (last, is_direct) = executor.advance(&run, "narrow", Some(held)).await;
    assert!(!is_direct);
    for id in expected.into_iter().chain([queued, last]) {
        assert_eq!(executor.harness.receiver.next().await, id);
    }
    // A step that came from the queue hands its place over too.
    let held = executor.offer().await;
    assert!(executor.advance(&run, "narrow", Some(held)).await.1);
    executor.stop().await;
}

// STP-10, SHR-1
#[tokio::test(flavor = "multi_thread")]
async fn run_gives_up_its_permit_to_a_tenant_that_waits() {
    let mut harness = Harness::new().await;
    // A lone tenant may hold six of these.
    harness.in_flight_max = 8;
    let mut executor = Executor::start(harness).await;
    let mut runs = Vec::new();
    for _ in 0..6 {
        let run = executor.harness.run_of("acme").await;
        assert!(executor.advance(&run, "ok", None).await.1);
        runs.push((run, executor.offer().await));
    }
    let (run, held) = runs.pop().unwrap();
    assert!(executor.advance(&run, "ok", Some(held)).await.1, "a step takes over the permit of its predecessor");
    runs.push((run, executor.offer().await));
    assert!(!executor.admits(&[executor.harness.step("ok")]).await);

    let Executor { harness, host, .. } = &executor;
    let backlog = (0..10).map(|_| harness.message("hold", harness.now())).collect();
    harness.fixture.finish(&harness.run_of("umbrella").await, done(backlog)).await;
    harness.receiver.wait_for_hanging(2).await;
    host.wait_for_lanes("hold", |lane| lane.pending == 8).await;
    for (run, held) in runs.drain(3..) {
        assert!(!executor.advance(&run, "ok", Some(held)).await.1);
    }
    drop(runs);
    executor.stop().await;
}

// STP-10, STP-1
#[tokio::test(flavor = "multi_thread")]
async fn failed_direct_attempt_is_retried_from_the_queue() {
    let mut executor = Executor::start(Harness::new().await).await;
    let run = executor.harness.run_of("acme").await;
    let (id, is_direct) = executor.advance(&run, "fail", None).await;
    assert!(is_direct);
    executor.host.wait_for_lanes("fail", |lane| (lane.pending, lane.in_flight_messages) == (1, 0)).await;
    executor.harness.receiver.recover();
    executor.host.advance(SECOND);
    let held = executor.offer().await;
    assert_eq!((held.work_item, held.record.id, held.record.attempt), (run.id, id, 2));
    drop(held);
    executor.harness.wait_for_state(id, MessageState::Published).await;
    executor.stop().await;
}

// STP-10, STP-1, TL-8
#[tokio::test(flavor = "multi_thread")]
async fn next_owner_recovers_direct_attempts_even_after_a_resize() {
    for shards in [4, 1] {
        let mut harness = Harness::with_fixture(Fixture::with(|options| options.shards = None).await).await;
        let data = harness.fixture.directory.path().join("data");
        let resize = async |harness: &mut Harness, shards| {
            harness.store.close().await;
            forebay_store::resize_shards(&data, None, shards, &mut |_| {}).await.unwrap();
            harness.fixture.reopen().await;
            harness.store = harness.fixture.store.clone();
        };
        resize(&mut harness, 4).await;
        let mut ids = Vec::new();
        for destination in ["a", "b", "c"] {
            harness.add_destination(destination, "ok", |_| {});
            let (run, step) = (harness.run_of("acme").await, harness.step(destination));
            let shard = harness.store.shard_of_new(&tenant(), &step);
            let lease = harness.store.acquire_shard(shard, harness.fixture.host_id(), SECOND, harness.now()).await;
            ids.extend(harness.suspend(&run, &step, None, vec![(step.id, lease.unwrap().unwrap())]).await);
            harness.clock.advance(2 * SECOND);
        }
        resize(&mut harness, shards).await;
        let host = harness.start().await;
        host.advance(SECOND);
        assert_eq!(harness.receiver.next_sorted(3).await, ids);
        host.stop().await;
        for id in ids {
            let entry = harness.entry(id).await;
            assert_eq!((entry.state, entry.attempt), (MessageState::Published, 2));
        }
    }
}

// STP-10, STP-1
#[tokio::test(flavor = "multi_thread")]
async fn step_of_an_unconfirmed_commit_is_sent_once_and_is_not_uncertain() {
    for is_late in [false, true] {
        let mut executor = Executor::start(Harness::new().await).await;
        let (run, mut step) = (executor.harness.run_of("acme").await, executor.harness.step("ok"));
        step.step.as_mut().unwrap().tag.report_uncertain = true;
        let mut claims = executor.claim(&run, &step).await;
        let admissions = claims.as_ref().unwrap().admissions();
        if is_late {
            drop(claims.take());
            // The turn that frees the permit also looks for the row.
            executor.host.wait_for_lanes("ok", |lane| lane.in_flight_messages == 0).await;
            assert!(executor.claim(&run, &step).await.is_none(), "a step has only one direct claim");
        }
        assert_eq!(executor.harness.suspend(&run, &step, None, admissions).await, [step.id]);
        drop(claims);
        let record = executor.offer().await.record;
        assert_eq!((record.id, record.attempt), (step.id, 1));
        executor.wait_for_claims(0).await;
        assert_eq!(executor.harness.receiver.next().await, step.id);
        assert!(executor.stop().await.receiver.received.is_empty());
    }
}

// STP-10, STP-1
#[tokio::test(flavor = "multi_thread")]
async fn stopping_session_returns_an_unsent_step_to_the_queue() {
    let executor = Executor::start(Harness::new().await).await;
    let (run, step) = (executor.harness.run_of("acme").await, executor.harness.step("ok"));
    let claims = executor.claim(&run, &step).await.unwrap();
    executor.harness.suspend(&run, &step, None, claims.admissions()).await;
    executor.host.stop.cancel();
    wait_until(async || !executor.host.timeline.is_active()).await;
    drop(claims);
    let entry = executor.stop().await.entry(step.id).await;
    assert_eq!((entry.state, entry.attempt), (MessageState::RetryWait, 0));
}

// STP-10, STP-1
#[tokio::test(flavor = "multi_thread")]
async fn direct_claim_does_not_interfere_with_the_same_step_in_the_queue() {
    let mut executor = Executor::start(Harness::new().await).await;
    let (run, step) = (executor.harness.run_of("acme").await, executor.harness.step("hold"));
    let claims = executor.claim(&run, &step).await.unwrap();
    executor.harness.suspend(&run, &step, None, Vec::new()).await;
    executor.harness.barrier().await;
    assert_eq!(executor.harness.entry(step.id).await.attempt, 0, "the step waits for its direct claim to settle");
    drop(claims);
    executor.harness.receiver.wait_for_hanging(1).await;
    executor.wait_for_claims(1).await;
    let entry = executor.harness.entry(step.id).await;
    assert_eq!((entry.state, entry.attempt), (MessageState::Publishing, 1));
    executor.stop().await;
}

// STP-10, WRK-3
#[tokio::test(flavor = "multi_thread")]
async fn steps_that_were_never_stored_do_not_hold_up_the_shard() {
    let mut harness = Harness::new().await;
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 8).await;
    host.wait_until_active().await;
    harness.barrier().await;
    let lanes =
        HostLanes { shards: Arc::clone(&host.timeline.shards), store: harness.store.clone(), reply_wait: TIMEOUT };
    let run = harness.run_of("acme").await;
    for _ in 0..12 {
        assert!(lanes.claim(&run.tenant, run.id, &[harness.step("ok")], &[]).await.is_some());
    }
    harness.barrier().await;
    assert_eq!(host.timeline.inspect().await[0].0.pressure, []);
    host.stop().await;
}

// STP-10, STP-1
#[tokio::test(flavor = "multi_thread")]
async fn outcome_of_an_unconfirmed_commit_settles_its_claim() {
    let mut executor = Executor::start(Harness::new().await).await;
    let run = executor.harness.run_of("acme").await;
    let (id, _) = executor.advance(&run, "ok", None).await;
    let held = executor.offer().await;
    let next = NewMessage { due_after: Some(3_600 * SECOND), ..executor.harness.step("ok") };
    executor.harness.suspend(&run, &next, Some(&held), Vec::new()).await;
    drop(held);
    executor.wait_for_claims(0).await;
    assert_eq!(executor.harness.receiver.next().await, id);
    let harness = executor.stop().await;
    assert_eq!(harness.entry(id).await.state, MessageState::Published);
    assert!(harness.receiver.received.is_empty());
    harness.store.assert_counters_match().await;
}

// STP-10, OBS-9
#[tokio::test(flavor = "multi_thread")]
async fn watchdog_accounts_for_a_direct_attempt() {
    let executor = Executor::start(Harness::new().await).await;
    assert!(executor.advance(&executor.harness.run_of("acme").await, "hold", None).await.1);
    let mut watchdog = ShardWatchdog::new(executor.host.timeline.clone(), executor.harness.store.clone());
    for _ in 0..20 {
        assert_eq!(watchdog.round(executor.harness.now()).await.unwrap().overdue, []);
    }
    executor.stop().await;
}
