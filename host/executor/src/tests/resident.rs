//! Tests of how a run resumes: with its response, from memory after a claim, or by journal replay.
//!
//! A run that is not resident needs a journal replay.
//!
//! `Harness`, from `crate::testing`, is a real store with its tenants and a manual clock.

use forebay_core::model::failure::Failure;
use forebay_core::model::ids::{HostId, WorkItemId};
use forebay_core::model::journal::Completion;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::step::{StepRequest, StepResponse};
use forebay_publisher::Answer;
use forebay_store::{AdmissionRequest, AttemptOutcome, OutcomeRecord, ShardLease};
use forebay_wasm::{Command, Deadline, Instance, Invocation, RunOutcome, Segment, SegmentEnd};
use futures_util::future::{BoxFuture, ready};

use super::*;
use crate::{ExecutorDeps, Flow, ResidencyOptions, Residents};

/// A flow that starts as many steps as its Event's body says, and then acts on the body of each response.
struct Probe {
    manifest: Arc<Manifest>,
    starts: AtomicU32,
    /// A response of `slow` computes until it gets a permit.
    latch: Arc<Semaphore>,
}

struct ProbeInstance(Arc<Semaphore>);

fn segment(paths: Vec<String>, latch: Arc<Semaphore>) -> Segment {
    let request = |path| StepRequest {
        destination: Some("sink".parse().unwrap()),
        method: http::Method::GET,
        path,
        content_type: String::new(),
        headers: Vec::new(),
        body: Bytes::new(),
        report_uncertain: false,
        options: Default::default(),
    };
    let end = SegmentEnd::Awaits(Box::new(ProbeInstance(latch)));
    Segment {
        commands: paths.into_iter().map(|path| Command::Start(request(path).into())).collect(),
        end,
        fuel: 0,
        memory_bytes: 0,
    }
}

impl Flow for Probe {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    fn prepare<'a>(&'a self, _: Invocation<'a>, _: Deadline) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        ready(Ok(Vec::new())).boxed()
    }

    fn run<'a>(&'a self, invocation: Invocation<'a>, _: &'a [Reading], _: Deadline) -> BoxFuture<'a, Segment> {
        self.starts.fetch_add(1, Ordering::Relaxed);
        let count = usize::from(invocation.event.body[0] - b'0');
        ready(segment(vec!["/first".to_owned(); count], Arc::clone(&self.latch))).boxed()
    }
}

impl Instance for ProbeInstance {
    fn resume(self: Box<Self>, completion: Completion, _: bool, _: Deadline) -> BoxFuture<'static, Segment> {
        Box::pin(async move {
            let body = String::from_utf8(completion.outcome.unwrap().unwrap().body.to_vec()).unwrap();
            match body.as_str() {
                "done" => return Ok(RunOutcome::Completed(FlowOutput::EMPTY)).into(),
                "fail" => return Err(Failure::new(FailureClass::Rejected, "no")).into(),
                "slow" => {
                    while self.0.forget_permits(1) == 0 {
                        tokio::task::yield_now().await;
                    }
                }
                _ => {}
            }
            let mut next = segment(vec![format!("/after-{body}")], self.0);
            if body == "timed" {
                next.commands.push(Command::SetTimer(Duration::from_millis(400)));
            }
            next
        })
    }

    fn park(&mut self) {}

    fn memory_bytes(&self) -> u64 {
        0
    }
}

struct Host {
    executors: Executors,
    residents: Residents,
}

struct TestEnv {
    harness: Harness,
    probe: Arc<Probe>,
    lease: ShardLease,
    id: WorkItemId,
}

impl TestEnv {
    async fn new(first_steps: &str) -> Self {
        let (harness, manifest) = (Harness::new().await, Arc::new(manifest(FailedHeadPolicy::DEFAULT)));
        let probe = Arc::new(Probe { manifest, starts: 0.into(), latch: Arc::new(Semaphore::new(0)) });
        harness.generations.insert(probe.manifest.name.clone(), harness.generation, Arc::<Probe>::clone(&probe));
        let [id] = harness.enqueue([first_steps]).await;
        let shard = harness.store.shard_of(&harness.detail(id).await.tenant, &"sink".parse().unwrap());
        let lease = harness.store.shards().acquire(shard, HostId::from_bytes([1; 16]), LEASE, harness.now());
        Self { lease: lease.await.unwrap().unwrap(), harness, probe, id }
    }

    fn host(&self) -> Host {
        let options = ResidencyOptions { bytes_max: 1 << 20, replay_percent: 0 };
        let residents = Residents::new(options, self.harness.env.clone());
        let deps = ExecutorDeps { residents: residents.clone(), ..self.harness.deps(ExecuteOptions::default()) };
        Host { executors: Executors::new(deps), residents }
    }

    /// Admits a step, and returns the outcome of an attempt that gets `body`.
    async fn attempt(&self, number: u32, body: &'static str) -> OutcomeRecord {
        let store = &self.harness.store;
        let id = store.journals().steps(self.id, number..number + 1).await.unwrap()[0].message;
        store
            .messages()
            .admit(self.lease, vec![AdmissionRequest { id, generation: 1 }], self.harness.now())
            .await
            .unwrap();
        self.harness.clock.advance(SHORT_DELAY);
        let response = StepResponse::new(200, Vec::new(), body);
        OutcomeRecord {
            id,
            generation: 1,
            attempt: 1,
            after: AfterAttempt::Published,
            uncertain: false,
            refunded: false,
            status: Some(200),
            error: None,
            trace: None,
            step_outcome: Some(Ok(response)),
            rejected_with: None,
            ended_at: self.harness.now(),
        }
    }

    async fn record(&self, record: OutcomeRecord) {
        let applied = self.harness.store.messages().record_outcomes(self.lease, vec![record], self.harness.now()).await;
        assert_eq!(applied.unwrap(), [true]);
    }

    /// Offers an outcome as the publisher does, and returns whether the run has recorded it.
    async fn offer(&self, host: &Host, number: u32, record: OutcomeRecord) -> bool {
        // A slow guest never returns by itself, and no test depends on how long any other takes.
        let is_slow = record.response().is_some_and(|response| response.as_ref().is_ok_and(|ok| ok.body == "slow"));
        let hold = if is_slow { Duration::from_millis(100) } else { Duration::from_secs(3_600) };
        let outcome = AttemptOutcome { lease: self.lease, direct: None, record };
        let (answer, offer) = Answer::new(self.id, number, outcome, hold);
        host.residents.offer(answer);
        offer.is_recorded().await
    }

    /// Answers a step on `host`. Returns whether the run went on without a claim.
    async fn respond(&self, host: &Host, number: u32, body: &'static str) -> bool {
        let record = self.attempt(number, body).await;
        let is_recorded = self.offer(host, number, record.clone()).await;
        if !is_recorded {
            self.record(record).await;
        }
        is_recorded
    }

    async fn claim(&self, host: &Host) {
        assert_eq!(self.harness.claim_into(&host.executors, 1).await, 1);
        host.executors.idle().await;
    }

    /// Returns the run's state, the paths of its steps, and how often its guest has been started.
    async fn progress(&self) -> (WorkState, Vec<String>, u32) {
        let run = self.harness.detail(self.id).await;
        assert_eq!(run.attempt, u32::from(run.state != WorkState::Ready));
        let paths = run.steps.into_iter().filter_map(|step| step.path).collect();
        (run.state, paths, self.probe.starts.load(Ordering::Relaxed))
    }
}

fn paths(paths: &[&str]) -> Vec<String> {
    paths.iter().map(|path| (*path).to_owned()).collect()
}

#[tokio::test]
async fn responses_take_a_run_to_its_end_without_a_claim() {
    let env = TestEnv::new("1").await;
    let host = env.host();
    env.claim(&host).await;
    assert_eq!(host.executors.slots().in_use(), 0);
    for (number, body) in [(0, "a"), (1, "b"), (2, "done")] {
        assert!(env.respond(&host, number, body).await);
    }
    assert_eq!(env.progress().await, (WorkState::Done, paths(&["/first", "/after-a", "/after-b"]), 1));
}

#[tokio::test]
async fn resident_run_catches_up_with_another_host() {
    let env = TestEnv::new("1").await;
    let (a, b) = (env.host(), env.host());
    env.claim(&a).await;
    for (number, host) in [(0, &b), (1, &a), (2, &b), (3, &a)] {
        assert!(!env.respond(host, number, "x").await);
        env.claim(host).await;
    }
    let (state, paths, starts) = env.progress().await;
    assert_eq!((state, paths.len(), starts), (WorkState::Waiting, 5, 2));
}

/// A slow guest does not keep the response that it has received from being recorded.
#[tokio::test]
async fn slow_guest_lets_the_outcome_be_recorded_and_keeps_its_progress() {
    let env = TestEnv::new("1").await;
    let host = env.host();
    env.claim(&host).await;
    assert!(!env.respond(&host, 0, "slow").await);
    env.probe.latch.add_permits(1);
    env.claim(&host).await;
    assert_eq!(env.progress().await, (WorkState::Waiting, paths(&["/first", "/after-slow"]), 1));
}

#[tokio::test]
async fn response_is_not_held_until_the_guests_timer_runs_out() {
    let env = TestEnv::new("1").await;
    let host = env.host();
    env.claim(&host).await;
    assert!(env.respond(&host, 0, "timed").await);
    let outcome = AttemptOutcome { lease: env.lease, direct: None, record: env.attempt(1, "slow").await };
    let (answer, offer) = Answer::new(env.id, 1, outcome, Duration::from_secs(3_600));
    host.residents.offer(answer);
    let is_recorded = tokio::time::timeout(Duration::from_secs(60), offer.is_recorded()).await;
    env.probe.latch.add_permits(1);
    assert_eq!(is_recorded, Ok(false), "the publisher must get the response back");
}

#[tokio::test]
async fn end_of_a_sleep_is_not_held_while_the_guest_has_a_timer() {
    let env = TestEnv::new("1").await;
    let host = env.host();
    env.claim(&host).await;
    assert!(env.respond(&host, 0, "timed").await);
    let outcome = AttemptOutcome { lease: env.lease, direct: None, record: env.attempt(1, "slow").await };
    let (mut answer, offer) = Answer::new(env.id, 1, outcome, Duration::from_secs(3_600));
    answer.ends_sleep = true;
    host.residents.offer(answer);
    assert_eq!(futures_util::FutureExt::now_or_never(offer.is_recorded()), Some(false));
}

#[tokio::test]
async fn guest_that_saw_an_outcome_that_was_never_stored_is_replayed() {
    let env = TestEnv::new("2").await;
    let host = env.host();
    env.claim(&host).await;
    let lost = OutcomeRecord { attempt: 2, ..env.attempt(0, "lost").await };
    assert!(!env.offer(&host, 0, lost).await);
    // Nothing may be built on it, not even with an outcome that can be stored.
    assert!(!env.respond(&host, 1, "b").await);
    assert!(!env.respond(&host, 0, "a").await);
    env.claim(&host).await;
    assert_eq!(env.progress().await, (WorkState::Waiting, paths(&["/first", "/first", "/after-b", "/after-a"]), 2));
}

#[tokio::test]
async fn response_does_not_overtake_a_recorded_outcome() {
    for is_claimed_in_between in [false, true] {
        let env = TestEnv::new("3").await;
        let (a, b) = (env.host(), env.host());
        env.claim(&a).await;
        env.record(env.attempt(2, "x").await).await;
        if is_claimed_in_between {
            env.claim(&b).await;
        }
        env.record(env.attempt(1, "y").await).await;
        assert_eq!(env.respond(&a, 0, "z").await, !is_claimed_in_between);
        env.claim(&a).await;
        let expected = paths(&["/first", "/first", "/first", "/after-x", "/after-y", "/after-z"]);
        assert_eq!(env.progress().await, (WorkState::Waiting, expected, 1 + u32::from(is_claimed_in_between)));
    }
}

#[tokio::test]
async fn failure_waits_for_outstanding_steps() {
    let env = TestEnv::new("2").await;
    let host = env.host();
    env.claim(&host).await;
    assert!(env.respond(&host, 1, "fail").await);
    assert_eq!(env.progress().await.0, WorkState::Waiting);
    assert!(!env.respond(&host, 0, "a").await);
    env.claim(&host).await;
    assert_eq!(env.progress().await, (WorkState::Dead, paths(&["/first", "/first"]), 1));
}

#[tokio::test]
async fn failed_replay_waits_for_steps_that_it_has_not_reached() {
    let env = TestEnv::new("2").await;
    let (a, b) = (env.host(), env.host());
    env.claim(&a).await;
    assert!(env.respond(&a, 0, "a").await);
    assert!(!env.respond(&b, 1, "b").await);
    env.harness
        .raw_connection()
        .await
        .execute("UPDATE step SET digest = zeroblob(32), path = '/other' WHERE number = 0")
        .await;
    env.claim(&b).await;
    assert_eq!(env.progress().await.0, WorkState::Waiting);
    assert!(!env.respond(&b, 2, "c").await);
    env.claim(&b).await;
    assert_eq!(env.progress().await.0, WorkState::Dead);
}

#[tokio::test]
async fn guest_that_ran_ahead_adopts_the_step_that_another_host_stored() {
    let env = TestEnv::new("1").await;
    let (a, b) = (env.host(), env.host());
    env.claim(&a).await;
    assert!(!env.respond(&a, 0, "slow").await);
    env.probe.latch.add_permits(2);
    env.claim(&b).await;
    assert!(!env.respond(&a, 1, "x").await);
    env.claim(&a).await;
    assert_eq!(env.progress().await, (WorkState::Waiting, paths(&["/first", "/after-slow", "/after-x"]), 2));
}

/// While the limiter admits no fresh rows, a response is recorded in a separate commit, and the WorkItem is claimed
/// before its next step.
#[tokio::test]
async fn limiter_stops_continuations() {
    let env = TestEnv::new("1").await;
    let host = env.host();
    env.claim(&host).await;
    host.executors.set_limiter(|| 0);
    assert!(!env.respond(&host, 0, "a").await);
    assert_eq!(env.progress().await, (WorkState::Ready, paths(&["/first"]), 1));
}
