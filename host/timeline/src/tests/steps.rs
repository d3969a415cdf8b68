//! Tests of direct attempts.
//!
//! No flow runs here. Each test makes the calls that an executor would make.

mod screening;

use std::sync::atomic::{self, AtomicU32};

use forebay_core::model::destination_lane::Gate;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{JournalUpdate, Step};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::{StepCall, StepRequest, StepTag};
use forebay_core::model::tenant::{Tenant, TenantState};
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::outbound::testing::SinkResponse;
use forebay_store::testing::{GENERATION, done, tenant};
use forebay_store::{Continuation, Disposition, Finish, FinishAuthority, FinishOutcome, ShardLease};
use tokio::sync::mpsc;

use super::failpoint::WritePhase;
use super::rejections::{add_api, api, other_host, set_key};
use super::*;
use forebay_publisher::{Answer, StepPermit};

const NO_RUN: WorkItemId = WorkItemId::from_bytes([0; 16]);

/// Returns the row that the journal would have for `message`.
fn step_of(message: &NewMessage) -> Step {
    let NewMessage { id, destination, content_type, headers, body, step, due_at, .. } = message.clone();
    let StepCall { tag, method, path, options, .. } = step.unwrap();
    let (destination, report_uncertain) = (Some(destination), tag.report_uncertain);
    Step {
        number: tag.number,
        started_after: 0,
        reception: None,
        is_shielded: false,
        sent_at: None,
        message: id,
        idempotency_key: id,
        retries: 0,
        inherited: false,
        operation: StepRequest { destination, method, path, content_type, headers, body, report_uncertain, options }
            .into(),
        started_at: due_at,
        finished: None,
    }
}

impl Harness {
    async fn run_of(&self, tenant: &str) -> ClaimedWorkItem {
        self.fixture.enqueue_for(tenant, QueueClass::Default, 1).await;
        self.fixture.claim(1).await.pop().unwrap()
    }

    fn step(&self, destination: &str) -> NewMessage {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let tag = StepTag { number: NUMBER.fetch_add(1, atomic::Ordering::Relaxed), ..StepTag::default() };
        let mut call = StepCall { tag, method: http::Method::POST, response_bytes_max: 1_024, ..StepCall::default() };
        call.options.is_idempotent = true;
        NewMessage { due_after: Some(Duration::ZERO), step: Some(call), ..self.message(destination, self.now()) }
    }

    /// Commits a suspension on `step`, and returns the steps that it admitted.
    async fn suspend(
        &self,
        run: &ClaimedWorkItem,
        step: &NewMessage,
        answer: Option<&Answer>,
        admissions: Vec<(MessageId, ShardLease)>,
    ) -> Vec<MessageId> {
        let continuation =
            answer.map(|answer| Continuation { generation: GENERATION, outcomes: vec![answer.outcome.clone()] });
        let journal = Some(JournalUpdate { steps: vec![step_of(step)], ..JournalUpdate::default() });
        let changes = Box::new(FlowChanges { journal, ..FlowChanges::default() });
        let wait = Disposition::Wait { messages: vec![step.clone()], reads: RecordedReads::NONE, changes };
        let authority = continuation.map_or(FinishAuthority::Lease(run.lease), FinishAuthority::Continuation);
        let finish = Finish { authority, admissions, ..self.fixture.finish_request(run, wait) };
        match self.store.leases().finish(finish).await.unwrap() {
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
    lanes: StepLanes,
    offers: mpsc::UnboundedReceiver<Answer>,
}

impl Executor {
    async fn start(mut harness: Harness) -> Self {
        let host = harness.start().await;
        harness.barrier().await;
        let (sender, offers) = mpsc::unbounded_channel();
        host.publisher.offer_answers_to(TIMEOUT, move |answer| _ = sender.send(answer));
        let lanes = host.timeline.step_lanes().with_wait_max(TIMEOUT);
        let executor = Self { harness, host, lanes, offers };
        executor.wait_for_claims(0).await;
        executor
    }

    async fn wait_for_claims(&self, count: u64) {
        wait_until(async || self.host.timeline.inspect().await[0].0.in_flight == count).await;
    }

    async fn permit(&self, run: &ClaimedWorkItem, step: &NewMessage, answer: Option<&Answer>) -> Option<StepPermit> {
        let answers = answer.map_or(&[][..], std::slice::from_ref);
        self.lanes
            .acquire(&run.tenant, run.id, &run.accounts, run.class, std::slice::from_ref(step), answers)
            .await
            .pop()
    }

    /// Returns whether any of `steps` gets a permit, and gives that back.
    async fn admits(&self, steps: &[NewMessage]) -> bool {
        let permits = self.lanes.acquire(&tenant(), NO_RUN, &Default::default(), QueueClass::Default, steps, &[]).await;
        permits.into_iter().map(|permit| permit.send_if_in(&[])).count() > 0
    }

    /// Suspends `run` on a new step. Returns its id, and whether it is attempted directly.
    async fn advance(&self, run: &ClaimedWorkItem, to: &str, answer: Option<Answer>) -> (MessageId, bool) {
        self.advance_with(run, self.harness.step(to), answer).await
    }

    async fn advance_with(&self, run: &ClaimedWorkItem, step: NewMessage, answer: Option<Answer>) -> (MessageId, bool) {
        let permit = self.permit(run, &step, answer.as_ref()).await;
        let admissions = permit.iter().map(StepPermit::admission).collect();
        let admitted = self.harness.suspend(run, &step, answer.as_ref(), admissions).await;
        answer.into_iter().for_each(Answer::confirm);
        permit.into_iter().for_each(|permit| permit.send_if_in(&admitted));
        (step.id, admitted == [step.id])
    }

    /// Waits for the next response, while time passes so that retries become due.
    async fn offer(&mut self) -> Answer {
        let offered = async {
            loop {
                tokio::select! {
                    answer = self.offers.recv() => break answer.unwrap(),
                    () = env::sleep(NUDGE_INTERVAL / 5) => self.host.advance(SECOND / 10),
                }
            }
        };
        tokio::time::timeout_at(env::deadline(TIMEOUT), offered).await.expect("timed out waiting for a response")
    }

    /// Waits for the next response, while time stands still.
    async fn answer(&mut self) -> Answer {
        let offered = tokio::time::timeout_at(env::deadline(TIMEOUT), self.offers.recv()).await;
        offered.expect("timed out waiting for a response").unwrap()
    }

    async fn stop(self) -> Harness {
        drop(self.offers);
        self.harness.receiver.release();
        self.host.stop().await;
        self.harness
    }

    /// Starts a host whose lane `narrow` has one permit. A run holds that, and has just completed a step.
    async fn with_busy_lane() -> (Self, ClaimedWorkItem, Answer) {
        let mut harness = Harness::new().await;
        harness.add_destination("narrow", "ok", |destination| destination.limits.messages = 1);
        let mut executor = Self::start(harness).await;
        let run = executor.harness.run_of("acme").await;
        let mut answer = None;
        for _ in 0..2 {
            let (id, is_direct) = executor.advance(&run, "narrow", answer).await;
            assert!(is_direct && executor.harness.receiver.next().await == id);
            answer = Some(executor.answer().await);
        }
        (executor, run, answer.unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sequential_steps_touch_neither_the_feed_nor_the_index() {
    let mut executor = Executor::start(Harness::new().await).await;
    let run = executor.harness.run_of("acme").await;
    let index = executor.harness.fixture.directory.path().join("timeline/shard-00000");
    failpoint::arm_crash(&index, 0, WritePhase::Before);
    let mut answered = None;
    for _ in 0..32 {
        let (id, is_direct) = executor.advance(&run, "ok", answered.take()).await;
        assert!(is_direct);
        assert_eq!(executor.harness.receiver.next().await, id);
        let held = executor.offer().await;
        assert_eq!((held.run, held.outcome.record.id, held.outcome.record.attempt), (run.id, id, 1));
        answered = Some(held);
    }
    // The publisher records a response that the run declines.
    let last = answered.take().unwrap().number;
    executor.wait_for_claims(0).await;
    assert!(executor.harness.store.journals().steps(run.id, last..last + 1).await.unwrap()[0].response().is_some());
    assert_eq!(executor.harness.store.messages().feed_end(ShardId(0)).await.unwrap(), 1, "only the barrier");
    assert!(failpoint::disarm(&index), "the index was written");
    executor.stop().await.store.assert_counters_match().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_that_cannot_be_sent_at_once_are_refused() {
    let mut harness = Harness::new().await;
    harness.add_destination("ordered", "ok", |destination| destination.ordering = Ordering::Exact);
    let executor = Executor::start(harness).await;
    let step = |destination| executor.harness.step(destination);
    let delayed = || NewMessage { due_after: Some(SECOND), ..step("ok") };
    let mut throttling = delayed();
    throttling.step.as_mut().unwrap().tag.throttles_lane = true;
    let mut timer = step("ok");
    timer.step.as_mut().unwrap().tag.is_timer = true;
    assert!(executor.admits(&[delayed(), step("ok")]).await);
    assert!(executor.admits(&[step("ordered")]).await, "a step without a key is unordered, and opens its lane");
    for steps in [
        vec![delayed()],
        vec![step("ok"), throttling],
        vec![step("unknown")],
        vec![timer],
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

#[tokio::test(flavor = "multi_thread")]
async fn exhausted_resource_refuses_steps() {
    let mut harness = Harness::new().await;
    harness.floors = capacity::descriptor_floor(1_000);
    let host = harness.start().await;
    wait_until(async || host.timeline.inspect().await[0].0.blocked_by == Some(BlockReason::Capacity)).await;
    let (run, steps) = (harness.run_of("acme").await, [harness.step("ok")]);
    assert!(
        host.timeline.step_lanes().acquire(&run.tenant, run.id, &run.accounts, run.class, &steps, &[]).await.is_empty()
    );
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn step_overtakes_no_queued_message() {
    let (mut executor, run, answer) = Executor::with_busy_lane().await;
    let queued = executor.harness.emit_one("narrow", executor.harness.now()).await;
    executor.host.wait_for_lanes("narrow", |lane| lane.pending == 1).await;
    let (step, is_direct) = executor.advance(&run, "narrow", Some(answer)).await;
    assert!(!is_direct);
    for id in [queued, step] {
        assert_eq!(executor.harness.receiver.next().await, id);
    }
    // A step that came from the queue hands its permits over too.
    let answer = executor.offer().await;
    assert!(executor.advance(&run, "narrow", Some(answer)).await.1);
    executor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_run_waits_for_a_busy_lane() {
    let (executor, _, answer) = Executor::with_busy_lane().await;
    let steps = [executor.harness.step("narrow")];
    let refusal = tokio::time::timeout_at(env::deadline(TIMEOUT / 2), executor.admits(&steps));
    assert_eq!(refusal.await, Ok(false));
    drop(answer);
    executor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn step_passes_only_the_messages_that_are_younger_than_its_turn() {
    let (mut executor, run, answer) = Executor::with_busy_lane().await;
    let queued = executor.harness.emit_one("narrow", executor.harness.now()).await;
    executor.host.wait_for_lanes("narrow", |lane| lane.pending == 1).await;
    executor.host.advance(SECOND / 10);

    let senior = NewMessage { head_start: SECOND, ..executor.harness.step("narrow") };
    let (step, is_direct) = executor.advance_with(&run, senior, Some(answer)).await;
    assert!(is_direct && executor.harness.receiver.next().await == step);

    let answer = executor.answer().await;
    let junior = NewMessage { head_start: SECOND / 20, ..executor.harness.step("narrow") };
    let (step, is_direct) = executor.advance_with(&run, junior, Some(answer)).await;
    assert!(!is_direct);
    // The trusted time lags a clock that has advanced, so the step is not due before that advances again.
    executor.host.advance(SECOND / 10);
    for id in [queued, step] {
        assert_eq!(executor.harness.receiver.next().await, id);
    }
    executor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_steps_leave_the_other_lane_its_part_of_the_limit() {
    let (mut executor, run, answer) = Executor::with_busy_lane().await;
    executor.harness.fixture.enqueue_for("acme", QueueClass::Bulk, 1).await;
    let bulk_run = executor.harness.fixture.claim(1).await.pop().unwrap();
    let (bulk, is_direct) = executor.advance(&bulk_run, "narrow", None).await;
    assert!(!is_direct, "both lanes count against one limit");
    wait_until(async || executor.host.timeline.inspect().await[0].0.pending == 1).await;

    let senior = NewMessage { head_start: SECOND, ..executor.harness.step("narrow") };
    let (step, is_direct) = executor.advance_with(&run, senior, Some(answer)).await;
    assert!(!is_direct && executor.harness.receiver.next().await == bulk);
    drop(executor.answer().await);
    assert_eq!(executor.harness.receiver.next().await, step);
    executor.stop().await;
}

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
    executor.host.advance(SECOND / 2);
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
    assert_eq!((held.run, held.outcome.record.id, held.outcome.record.attempt), (run.id, id, 2));
    drop(held);
    executor.harness.wait_for_state(id, MessageState::Published).await;
    executor.stop().await;
}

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
            let lease = harness.store.shards().acquire(shard, harness.fixture.host_id(), SECOND, harness.now()).await;
            ids.extend(harness.suspend(&run, &step, None, vec![(step.id, lease.unwrap().unwrap())]).await);
            harness.clock.advance(2 * SECOND);
        }
        resize(&mut harness, shards).await;
        let host = harness.start().await;
        for &id in &ids {
            wait_until(async || {
                harness
                    .store
                    .messages()
                    .entries(&[id])
                    .await
                    .unwrap()
                    .iter()
                    .any(|entry| entry.state != MessageState::Publishing)
            })
            .await;
        }
        host.advance(SECOND);
        assert_eq!(harness.receiver.next_sorted(3).await, ids);
        host.stop().await;
        for id in ids {
            let entry = harness.entry(id).await;
            assert_eq!((entry.state, entry.attempt), (MessageState::Published, 2));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn step_of_an_unconfirmed_commit_is_recovered() {
    for is_late in [false, true] {
        let mut executor = Executor::start(Harness::new().await).await;
        let (run, step) = (executor.harness.run_of("acme").await, executor.harness.step("ok"));
        let mut permit = executor.permit(&run, &step, None).await;
        let admissions = vec![permit.as_ref().unwrap().admission()];
        assert!(executor.permit(&run, &step, None).await.is_none(), "a step has only one direct claim");
        if is_late {
            drop(permit.take());
            // The turn that frees the permit also looks for the row.
            executor.wait_for_claims(0).await;
        }
        assert_eq!(executor.harness.suspend(&run, &step, None, admissions).await, [step.id]);
        drop(permit);
        let mut watchdog = ShardWatchdog::new(executor.host.timeline.clone(), executor.harness.store.clone());
        for _ in 0..if is_late { 2 } else { 0 } {
            watchdog.round(executor.harness.now().into()).await.unwrap();
        }
        let record = executor.offer().await.outcome.record;
        assert_eq!((record.id, record.attempt), (step.id, 2));
        assert_eq!(executor.harness.receiver.next().await, step.id);
        assert!(executor.stop().await.receiver.received.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_claim_does_not_interfere_with_the_same_step_in_the_queue() {
    let executor = Executor::start(Harness::new().await).await;
    let (run, step) = (executor.harness.run_of("acme").await, executor.harness.step("hold"));
    let permit = executor.permit(&run, &step, None).await.unwrap();
    executor.harness.suspend(&run, &step, None, Vec::new()).await;
    executor.harness.receiver.wait_for_hanging(1).await;
    drop(permit);
    executor.wait_for_claims(1).await;
    let entry = executor.harness.entry(step.id).await;
    assert_eq!((entry.state, entry.attempt), (MessageState::Publishing, 1));
    executor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_that_were_never_stored_do_not_hold_up_the_shard() {
    let mut harness = Harness::new().await;
    let host = harness.start_with("timeline", Arc::clone(&harness.clock), 8).await;
    host.wait_until_active().await;
    harness.barrier().await;
    let lanes = host.timeline.step_lanes().with_wait_max(TIMEOUT);
    let run = harness.run_of("acme").await;
    for _ in 0..12 {
        assert_eq!(
            lanes.acquire(&run.tenant, run.id, &run.accounts, run.class, &[harness.step("ok")], &[]).await.len(),
            1
        );
    }
    harness.barrier().await;
    assert_eq!(host.timeline.inspect().await[0].0.pressure, []);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn session_that_does_not_reply_cannot_hold_a_response_past_a_timer() {
    let (mut executor, run, answer) = Executor::with_busy_lane().await;
    let (stalled, _requests) = mpsc::channel(1);
    executor.host.timeline.shards[0].status.permit_channel.connect(stalled);
    executor.lanes = executor.lanes.with_wait_max(2 * TIMEOUT);
    assert!(answer.begin_commit());
    answer.precede_timer(Duration::ZERO);
    let step = executor.harness.step("narrow");
    let permit = tokio::time::timeout_at(env::deadline(TIMEOUT), executor.permit(&run, &step, Some(&answer))).await;
    assert!(permit.expect("the wait has outlasted the answer").is_none());
    drop(answer);
    executor.stop().await;
}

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
    assert_eq!(harness.store.messages().entries(&[id]).await.unwrap(), []);
    assert!(harness.receiver.received.is_empty());
    harness.store.assert_counters_match().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watchdog_accounts_for_a_direct_attempt() {
    let executor = Executor::start(Harness::new().await).await;
    assert!(executor.advance(&executor.harness.run_of("acme").await, "hold", None).await.1);
    let mut watchdog = ShardWatchdog::new(executor.host.timeline.clone(), executor.harness.store.clone());
    for _ in 0..20 {
        assert_eq!(watchdog.round(executor.harness.now().into()).await.unwrap().overdue, []);
    }
    assert_eq!(executor.harness.store.journals().direct_attempts(ShardId(0)).await.unwrap().len(), 1);
    executor.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inherited_direct_attempt_counts_against_its_lane_and_is_not_repeated() {
    let (executor, _run, answer) = Executor::with_busy_lane().await;
    executor.harness.replace_session(&executor.host, crate::status::Repair::Restart).await;
    wait_until(async || executor.admits(&[executor.harness.step("ok")]).await).await;
    assert!(!executor.admits(&[executor.harness.step("narrow")]).await);
    let id = answer.outcome.record.id;
    drop(answer);
    executor.harness.wait_for_state(id, MessageState::Published).await;
    executor.host.advance(SECOND);
    wait_until(async || executor.admits(&[executor.harness.step("narrow")]).await).await;
    assert!(executor.stop().await.receiver.received.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn step_of_an_unconfirmed_commit_is_sent_only_if_that_has_applied() {
    let mut executor = Executor::start(Harness::new().await).await;
    let run = executor.harness.run_of("acme").await;
    let [applied, lost] = [(); 2].map(|()| executor.harness.step("ok"));
    let permits =
        vec![executor.permit(&run, &applied, None).await.unwrap(), executor.permit(&run, &lost, None).await.unwrap()];
    executor.harness.suspend(&run, &applied, None, vec![permits[0].admission()]).await;
    StepPermit::send_once_confirmed(permits);
    assert_eq!(executor.harness.receiver.next().await, applied.id);
    assert!(executor.answer().await.outcome.direct.is_some());
    executor.wait_for_claims(0).await;
    assert!(executor.stop().await.receiver.received.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn new_key_makes_a_rejected_step_due() {
    let mut harness = Harness::new().await;
    let sink = api(SinkResponse::status(401)).await;
    add_api(&mut harness, "api", &sink, |_| {});
    let tenants = other_host(&harness).await;
    let mut executor = Executor::start(harness).await;
    let run = executor.harness.run_of("acme").await;
    let (id, is_direct) = executor.advance(&run, "api", None).await;
    assert!(is_direct);
    let store = executor.harness.store.clone();
    wait_until(async || store.messages().rejected(&[(ShardId(0), 0)], 1).await.unwrap().len() == 1).await;

    set_key(&tenants, "key", "good").await;
    let record = executor.offer().await.outcome.record.clone();
    assert_eq!((record.id, record.generation, record.status), (id, 2, Some(200)));
    executor.stop().await;
    assert_eq!(sink.received.len(), 2);
}
