//! Tests of runs that sleep, wait, start children, abort requests, are cancelled, or replay another's writes.

mod together;

use forebay_core::model::connection::Transition;
use forebay_core::model::destination::StepTerms;
use forebay_core::model::failure::Failure;
use forebay_core::model::ids::{HostId, MessageId, WorkItemId};
use forebay_core::model::journal::Completion;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::names::DestinationName;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::signal::{CallbackToken, SignalAddress};
use forebay_core::model::step::{ChildRun, Operation, Relation, Retries, StepErrorKind, StepRequest, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_store::testing::{START, tenant};
use forebay_store::{AdmissionRequest, CancelMode, OutcomeRecord, Replay, ReplayOutcome, ShardLease};
use forebay_wasm::{Command, Deadline, Instance, Invocation, Outcome, ReadResponse, RunOutcome, Segment, SegmentEnd};
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::binding::tests::Mail;
use crate::reads::{ReadCallError, ReadTransport, ReaderCall};
use crate::stubs::DisabledTransport;
use crate::{ExecutorDeps, Flow, ResidencyOptions, Residents};

const HOUR: Duration = Duration::from_secs(3_600);

/// What a guest does after this many completions: its commands, and how it ends, if it does.
type Script = Arc<dyn Fn(u32) -> (Vec<Command>, Option<Outcome>) + Send + Sync>;

/// A flow whose children, which have the route `child`, end at once.
struct Scripted {
    manifest: Arc<Manifest>,
    script: Script,
    starts: Arc<AtomicU32>,
    clocks: Clocks,
}

/// The seconds since [`START`] that the clock has shown in each segment.
type Clocks = Arc<Mutex<Vec<u64>>>;

struct Guest {
    script: Script,
    clocks: Clocks,
    received: u32,
}

impl Guest {
    fn segment(self, now: Timestamp) -> Segment {
        self.clocks.lock().push(now.since(START).as_secs());
        let (commands, outcome) = (self.script)(self.received);
        let end = outcome.map_or_else(|| SegmentEnd::Awaits(Box::new(self)), SegmentEnd::Ended);
        Segment { commands, end, fuel: 0, memory_bytes: 0 }
    }
}

impl Flow for Scripted {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    fn prepare<'a>(&'a self, _: Invocation<'a>, _: Deadline) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        ready(Ok(Vec::new())).boxed()
    }

    fn run<'a>(&'a self, invocation: Invocation<'a>, _: &'a [Reading], _: Deadline) -> BoxFuture<'a, Segment> {
        if self.manifest.flows.contains(&invocation.event.route) {
            return ready(output().into()).boxed();
        }
        self.starts.fetch_add(1, Ordering::Relaxed);
        let guest = Guest { script: Arc::clone(&self.script), clocks: Arc::clone(&self.clocks), received: 0 };
        ready(guest.segment(invocation.began_at)).boxed()
    }
}

impl Instance for Guest {
    fn resume(self: Box<Self>, completion: Completion, _: bool, _: Deadline) -> BoxFuture<'static, Segment> {
        ready(Guest { received: self.received + 1, ..*self }.segment(completion.at)).boxed()
    }

    fn park(&mut self) {}

    fn memory_bytes(&self) -> u64 {
        0
    }
}

struct TestEnv {
    harness: Harness,
    executors: Executors,
    residents: Residents,
    /// How often a guest has been started, not counting children.
    starts: Arc<AtomicU32>,
    clocks: Clocks,
    lease: ShardLease,
    id: WorkItemId,
}

impl TestEnv {
    /// Executes a run of the script as far as it gets.
    async fn start(script: impl Fn(u32) -> (Vec<Command>, Option<Outcome>) + Send + Sync + 'static) -> Self {
        let env = Self::queued(Arc::new(script), Arc::new(DisabledTransport)).await;
        env.settle().await;
        env
    }

    async fn queued(script: Script, transport: Arc<dyn ReadTransport>) -> Self {
        let harness = Harness::new().await;
        let residents =
            Residents::new(ResidencyOptions { bytes_max: 16 << 20, replay_percent: 0 }, harness.env.clone());
        let options = ExecuteOptions { public_url: Some("https://hooks.example".to_owned()), ..Default::default() };
        let executors =
            Executors::new(ExecutorDeps { residents: residents.clone(), transport, ..harness.deps(options) });
        let [id] = harness.enqueue(["event"]).await;
        let shard = harness.store.shard_of(&tenant(), &"sink".parse().unwrap());
        let lease =
            harness.store.shards().acquire(shard, HostId::from_bytes([1; 16]), LEASE, START).await.unwrap().unwrap();
        let env = Self { harness, executors, residents, starts: Arc::default(), clocks: Arc::default(), lease, id };
        env.load(script);
        env
    }

    /// Starts a flow that takes these steps one after another.
    async fn sequence(operations: Vec<Operation>, end: Outcome) -> Self {
        Self::start(in_turn(operations, end)).await
    }

    fn load(&self, script: Script) {
        let manifest =
            Arc::new(Manifest { flows: vec!["child".parse().unwrap()], ..manifest(FailedHeadPolicy::DEFAULT) });
        let clocks = Arc::clone(&self.clocks);
        let flow = Scripted { manifest: Arc::clone(&manifest), script, starts: Arc::clone(&self.starts), clocks };
        self.harness.generations.insert(manifest.name.clone(), self.harness.generation, Arc::new(flow));
    }

    /// Executes runs until none is ready.
    async fn settle(&self) {
        while self.harness.claim_into(&self.executors, 64).await > 0 {
            self.executors.idle().await;
        }
    }

    /// Begins the attempt of a request, unless it is in flight.
    async fn admit(&self, number: u32) -> MessageId {
        let store = &self.harness.store;
        let id = store.journals().steps(self.id, number..number + 1).await.unwrap()[0].message;
        store
            .messages()
            .admit(self.lease, vec![AdmissionRequest { id, generation: 1 }], self.harness.now())
            .await
            .unwrap();
        id
    }

    /// Answers a request with the status 200, and lets the run go on.
    async fn respond(&self, number: u32) {
        self.respond_and_queue(number, Duration::ZERO).await;
    }

    /// Like [`Self::respond`], but the run first waits for an executor for the time `queued`.
    async fn respond_and_queue(&self, number: u32, queued: Duration) {
        self.record(self.lease, self.response(self.admit(number).await)).await;
        self.harness.clock.advance(queued);
        self.settle().await;
    }

    /// Returns the outcome of a first attempt that has just got the status 200.
    fn response(&self, id: MessageId) -> OutcomeRecord {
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
            step_outcome: Some(Ok(StepResponse::ok(""))),
            rejected_with: None,
            ended_at: self.harness.now(),
        }
    }

    async fn record(&self, lease: ShardLease, record: OutcomeRecord) {
        let applied = self.harness.store.messages().record_outcomes(lease, vec![record], self.harness.now()).await;
        assert_eq!(applied.unwrap(), [true]);
    }

    async fn cancel(&self) {
        self.harness.store.runs().cancel(vec![self.id], CancelMode::Compensate, self.harness.now()).await.unwrap();
        self.settle().await;
    }

    /// Replays the run with other code, and turns to the replay.
    async fn replay(&mut self, script: Script, allows_repeats: bool) {
        let (parent, now) = (self.id, self.harness.now());
        self.id = WorkItemId::new(now, self.harness.env.id_entropy());
        let generation = Some(self.harness.generation);
        let replay = Replay {
            parent,
            child: self.id,
            generation,
            from_step: None,
            allows_repeats,
            same_writes: false,
            includes_cancelled: false,
            events_kept: HOUR,
            now,
        };
        assert_eq!(self.harness.store.work().replay(vec![replay]).await.unwrap(), [ReplayOutcome::Replayed(self.id)]);
        self.load(script);
        self.settle().await;
    }

    /// Returns the run's status and its number of steps.
    async fn progress(&self) -> (&'static str, u32) {
        let run = self.harness.detail(self.id).await;
        (run.status.as_str(), run.step_count)
    }

    async fn state(&self) -> WorkState {
        self.harness.detail(self.id).await.state
    }

    async fn failure(&self) -> Failure {
        self.harness.detail(self.id).await.failure.unwrap()
    }

    fn is_resident(&self) -> bool {
        self.residents.0.get(self.id).is_some()
    }
}

fn in_turn(operations: Vec<Operation>, end: Outcome) -> impl Fn(u32) -> (Vec<Command>, Option<Outcome>) {
    move |received| match operations.get(received as usize) {
        Some(operation) => (vec![Command::Start(operation.clone())], None),
        None => (Vec::new(), Some(end.clone())),
    }
}

fn output() -> Outcome {
    Ok(RunOutcome::Completed(FlowOutput { result: Some("7".into()), ..FlowOutput::EMPTY }))
}

fn rejection() -> Outcome {
    Err(Failure::new(FailureClass::Rejected, "no"))
}

fn retry() -> Outcome {
    Err(Failure::new(FailureClass::Retry { delay: None }, "later"))
}

fn gives_up() -> Outcome {
    Ok(RunOutcome::Cancelled { reason: "gave up".to_owned() })
}

fn sleep(delay: Duration) -> Operation {
    Operation::Sleep(Due::After(delay))
}

fn address() -> SignalAddress {
    SignalAddress { name: "decision".parse().unwrap(), key: "1".to_owned() }
}

fn wait() -> Operation {
    Operation::Wait { address: address(), timeout: None }
}

fn child(relation: Relation) -> Operation {
    Operation::Child(ChildRun {
        flow: "child".parse().unwrap(),
        input: "null".into(),
        source_key: None,
        connection: None,
        relation,
        rules: Default::default(),
    })
}

fn post(body: &'static str) -> Operation {
    Operation::Request(StepRequest {
        destination: Some("sink".parse().unwrap()),
        method: http::Method::POST,
        path: "/charges".to_owned(),
        content_type: String::new(),
        headers: Vec::new(),
        body: body.into(),
        report_uncertain: false,
        options: Default::default(),
    })
}

#[tokio::test]
async fn only_brief_waits_and_long_runs_stay_in_memory() {
    let after_many_steps = std::iter::repeat_n(Operation::Callback, 32).chain([wait()]).collect();
    for (operations, is_resident) in [
        (vec![sleep(HOUR)], false),
        (vec![wait()], false),
        (vec![Operation::Callback, wait()], false),
        (vec![sleep(Duration::from_secs(1))], true),
        (vec![post("a")], true),
        (after_many_steps, true),
    ] {
        let env = TestEnv::sequence(operations.clone(), output()).await;
        let observed = (env.state().await, env.is_resident(), env.starts.load(Ordering::Relaxed));
        assert_eq!(observed, (WorkState::Waiting, is_resident, 1), "{operations:?}");
    }
}

#[tokio::test]
async fn parent_of_many_children_is_never_replayed() {
    const CHILDREN: u32 = 1_100;
    let env = TestEnv::start(move |received| {
        let count = if received == 0 { CHILDREN as usize } else { 0 };
        (vec![Command::Start(child(Relation::Awaited)); count], (received == CHILDREN).then(output))
    })
    .await;
    let run = env.harness.detail(env.id).await;
    assert_eq!((run.state, run.step_count, run.result_bytes), (WorkState::Done, CHILDREN, 1));
    assert_eq!(env.starts.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn callback_urls_are_fresh_and_public() {
    let env = TestEnv::sequence(vec![Operation::Callback, Operation::Callback], output()).await;
    let steps = env.harness.store.journals().steps(env.id, 0..2).await.unwrap();
    assert_eq!(steps.len(), 2);
    for step in steps {
        let url = str::from_utf8(&step.response().unwrap().body).unwrap();
        let token = CallbackToken::from_url(url).unwrap();
        assert!(url.starts_with("https://hooks.example/callbacks/"), "{url}");
        assert!(!token.matches(&CallbackToken::new(env.id, step.number, &[0; 32])));
    }
}

#[tokio::test]
async fn empty_sleep_takes_one_claim_and_no_timer() {
    let script = Arc::new(in_turn(vec![sleep(Duration::ZERO); 3], output()));
    let env = TestEnv::queued(script, Arc::new(DisabledTransport)).await;
    let mut claims = 0;
    while run_all(&env.harness, &env.executors).await > 0 {
        claims += 1;
    }
    assert_eq!((env.state().await, claims, env.starts.load(Ordering::Relaxed)), (WorkState::Done, 4, 1));
    let store = &env.harness.store;
    let timers = Vec::from_iter(store.journals().steps(env.id, 0..3).await.unwrap().iter().map(|step| step.message));
    assert_eq!((timers.len(), store.messages().entries(&timers).await.unwrap().len()), (3, 0));
}

#[tokio::test]
async fn empty_sleep_can_be_withdrawn_before_it_is_stored() {
    let env = TestEnv::start(|received| match received {
        0 => (vec![Command::Start(sleep(Duration::ZERO)), Command::Withdraw(0), Command::Start(post("a"))], None),
        _ => (Vec::new(), Some(output())),
    })
    .await;
    assert_eq!(env.state().await, WorkState::Waiting);
    let step = env.harness.store.journals().steps(env.id, 0..1).await.unwrap().remove(0);
    assert_eq!(step.finished.unwrap().0.unwrap_err().kind, StepErrorKind::Withdrawn);
    env.respond(1).await;
    assert_eq!(env.state().await, WorkState::Done);
}

#[tokio::test]
async fn sleep_cannot_outlast_the_flow() {
    let env = TestEnv::sequence(vec![sleep(GuestLimits::DEFAULT.flow_age + HOUR)], output()).await;
    assert!(env.failure().await.message.contains("`limits.flow_age_seconds`"));
}

#[tokio::test]
async fn watchdog_cannot_take_a_sleep_for_a_backoff() {
    let env = TestEnv::sequence(vec![sleep(HOUR)], output()).await;
    let store = &env.harness.store;
    let timer = store.journals().steps(env.id, 0..1).await.unwrap()[0].message;
    assert_eq!(store.watchdog().watched_messages(vec![timer]).await.unwrap()[0].queued_at, None);
}

#[tokio::test]
async fn failure_does_not_wait_for_a_sleep() {
    let env = TestEnv::start(|received| match received {
        0 => ([sleep(HOUR), post("a")].map(Command::Start).into(), None),
        _ => (Vec::new(), Some(rejection())),
    })
    .await;
    env.respond(1).await;
    assert_eq!(env.state().await, WorkState::Dead);
}

/// A flow's output or failure is recorded only once no request is outstanding.
#[tokio::test]
async fn output_and_successor_wait_for_the_requests_that_nobody_awaits() {
    for (last, runs) in [(None, 1), (Some(sleep(HOUR)), 1), (Some(child(Relation::Successor)), 2)] {
        let commands = Vec::from_iter([post("a"), post("b")].into_iter().chain(last).map(Command::Start));
        let env = TestEnv::start(move |_| (commands.clone(), Some(output()))).await;
        let done = async || env.harness.store.count_rows().await.unwrap().work_items.get(&WorkState::Done).copied();
        for number in [1, 0] {
            assert_eq!((env.state().await, done().await.unwrap_or(0)), (WorkState::Waiting, 0));
            env.respond(number).await;
        }
        assert_eq!((env.state().await, done().await), (WorkState::Done, Some(runs)));
    }
}

#[tokio::test]
async fn abort_is_stored_however_the_flow_ends_and_an_attempt_in_flight_delays_that_end() {
    for (end, state) in [(output(), WorkState::Done), (rejection(), WorkState::Dead), (retry(), WorkState::Delayed)] {
        for is_in_flight in [false, true] {
            let end = end.clone();
            let env = TestEnv::start(move |received| match received {
                0 => ([post("aborted"), post("b")].map(Command::Start).into(), None),
                _ => (vec![Command::Withdraw(0)], Some(end.clone())),
            })
            .await;
            let store = &env.harness.store;
            if is_in_flight {
                let message = env.admit(0).await;
                env.respond(1).await;
                assert_eq!(env.state().await, WorkState::Waiting);
                assert_eq!(store.runs().aborted_requests().await.unwrap(), [message]);
                env.respond(0).await;
            } else {
                env.respond(1).await;
                let (outcome, _) = store.journals().steps(env.id, 0..1).await.unwrap().remove(0).finished.unwrap();
                assert_eq!(outcome.unwrap_err().kind, StepErrorKind::Withdrawn);
            }
            assert_eq!(env.state().await, state);
        }
    }
}

fn post_with(connection: &str) -> Operation {
    let mut request = post("a").request().unwrap().clone();
    request.options.select(connection);
    request.into()
}

#[tokio::test]
async fn run_keeps_its_bindings_and_its_refusals() {
    let mail = Arc::new(Mail::with(&["home", "work"]));
    let steps = vec![post_with("shop"), post_with("work"), post_with("work"), sleep(HOUR)];
    let env = TestEnv::queued(Arc::new(in_turn(steps, output())), Arc::<Mail>::clone(&mail)).await;
    env.settle().await;
    mail.apply(2, &Transition::Disconnect);
    mail.connect("work");
    mail.connect("shop");
    env.respond(1).await;

    let store = &env.harness.store;
    let steps = store.journals().steps(env.id, 0..3).await.unwrap();
    let refusal = steps[0].finished.clone().unwrap().0.unwrap_err();
    assert_eq!(refusal.kind, StepErrorKind::Refused, "{refusal:?}");
    assert_eq!(steps[2].operation, post_with("work"));
    let entries = store.messages().entries(&[steps[0].message, steps[2].message]).await.unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.connection.0)), [2]);
}

#[tokio::test]
async fn child_is_started_for_the_connection_that_it_names() {
    let Operation::Child(inheriting) = child(Relation::Awaited) else { unreachable!() };
    let call = |name: &str| Operation::Child(ChildRun { connection: Some(name.into()), ..inheriting.clone() });
    let script = Arc::new(in_turn(vec![call("shop"), call("work")], output()));
    let env = TestEnv::queued(script, Arc::new(Mail::with(&["home", "work"]))).await;
    env.settle().await;

    let journals = env.harness.store.journals();
    let steps = journals.steps(env.id, 0..2).await.unwrap();
    assert_eq!(steps[0].finished.clone().unwrap().0.unwrap_err().kind, StepErrorKind::Refused);
    assert_eq!(steps[1].operation, call("work"));
    let owner = journals.accounts(steps[1].child().unwrap()).await.unwrap().owner.unwrap();
    assert_eq!((owner.connection.to_string().as_str(), env.state().await), ("mail.2", WorkState::Done));
}

#[tokio::test]
async fn message_without_a_connection_fails_its_run() {
    let end = Ok(RunOutcome::Completed(FlowOutput { messages: vec![message(Due::Now)], ..FlowOutput::EMPTY }));
    let env = TestEnv::queued(Arc::new(in_turn(Vec::new(), end)), Arc::new(Mail::with(&["home", "work"]))).await;
    env.settle().await;
    assert_eq!(env.state().await, WorkState::Dead);
    assert_eq!(env.failure().await.message, "the tenant has several connections to `mail`: name one");
}

/// Stands for an operator who has set `pack_retries` for every destination.
struct PackRetries(bool);

impl ReadTransport for PackRetries {
    fn call<'a>(&'a self, call: ReaderCall<'a>, by: Instant) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        DisabledTransport.call(call, by)
    }

    fn step_terms(&self, _: &DestinationName) -> StepTerms {
        StepTerms { pack_retries: self.0, ..StepTerms::DEFAULT }
    }
}

/// A pack can limit the number of attempts and their total time, and name statuses that are not retried, unless the
/// operator overrides these settings.
#[tokio::test]
async fn operator_can_override_the_retries_of_a_pack() {
    let own = Retries { attempts: Some(1), time: Some(HOUR), allow: vec![503] };
    let mut request = post("a").request().unwrap().clone();
    request.options.retries = own.clone();
    for (pack_retries, retries, time) in [(true, own, HOUR), (false, Retries::default(), GuestLimits::DEFAULT.flow_age)]
    {
        let script = Arc::new(in_turn(vec![request.clone().into()], output()));
        let env = TestEnv::queued(script, Arc::new(PackRetries(pack_retries))).await;
        env.settle().await;
        let store = &env.harness.store;
        let message = [env.admit(0).await];
        assert_eq!(store.messages().payloads(&message).await.unwrap().remove(0).step.unwrap().options.retries, retries);
        assert_eq!(store.messages().entries(&message).await.unwrap()[0].expire_at, Some(START + time));
    }
}

/// A guest's clock shows the time at which its current segment first ran. That time is recorded together with the first
/// thing that depends on it.
#[tokio::test]
async fn clock_shows_when_a_segment_first_ran_also_in_a_replay() {
    let script = |end| Arc::new(in_turn(vec![post("a"), post("b")], end));
    let mut env = TestEnv::queued(script(rejection()), Arc::new(DisabledTransport)).await;
    env.harness.clock.advance(Duration::from_secs(12));
    env.settle().await;
    env.respond_and_queue(0, Duration::from_secs(3)).await;
    env.respond_and_queue(1, Duration::from_secs(1)).await;
    assert_eq!(std::mem::take(&mut *env.clocks.lock()), [12, 15, 16]);

    // The segment that failed has stored nothing.
    env.harness.clock.advance(Duration::from_secs(5));
    env.replay(script(output()), false).await;
    assert_eq!(std::mem::take(&mut *env.clocks.lock()), [12, 15, 21]);
    env.replay(script(output()), true).await;
    assert_eq!(*env.clocks.lock(), [21], "a run that is done is replayed from its start");
}

#[tokio::test]
async fn retry_has_a_new_clock_only_after_its_stored_steps() {
    for (operations, expected) in [(Vec::new(), &[3_600][..]), (vec![post("a")], &[0, 3_600])] {
        let env = TestEnv::sequence(operations.clone(), retry()).await;
        if !operations.is_empty() {
            env.respond(0).await;
        }
        env.clocks.lock().clear();
        env.harness.clock.advance(HOUR);
        env.settle().await;
        assert_eq!(*env.clocks.lock(), expected);
    }
}

#[tokio::test]
async fn loop_that_ignores_its_cancellation_sends_nothing_more() {
    let env = TestEnv::sequence(vec![post("mail"); 40], output()).await;
    env.respond(0).await;
    env.cancel().await;
    assert_eq!(env.progress().await, ("cancelled", 40));
    assert_eq!(env.harness.raw_connection().await.count("SELECT count(*) FROM message").await, 2);
}

#[tokio::test]
async fn cancelled_run_compensates_and_a_failed_compensation_is_seen() {
    for (end, status) in [(gives_up(), "cancelled"), (output(), "cancelled"), (rejection(), "failed")] {
        let env = TestEnv::start(move |received| match received {
            0 => (vec![Command::Start(sleep(Duration::from_secs(1)))], None),
            1 => (vec![Command::Shield(true), Command::Start(post("undo"))], None),
            _ => (Vec::new(), Some(end.clone())),
        })
        .await;
        env.cancel().await;
        assert_eq!(env.state().await, WorkState::Waiting);
        env.respond(1).await;
        assert_eq!(env.progress().await, (status, 2));
    }
}

#[tokio::test]
async fn run_that_fails_before_it_learns_of_its_cancellation_is_not_retried() {
    let env = TestEnv::sequence(vec![wait()], output()).await;
    env.load(Arc::new(|_| (Vec::new(), Some(Err(Failure::new(FailureClass::Deadline, "broken"))))));
    env.cancel().await;
    assert_eq!(env.progress().await, ("cancelled", 1));
}

#[tokio::test]
async fn giving_up_without_a_cancellation_is_a_rejection() {
    let env = TestEnv::sequence(Vec::new(), gives_up()).await;
    assert_eq!(env.failure().await, Failure::new(FailureClass::Rejected, "gave up"));
}

/// A replay never silently repeats a write that has succeeded. If it would start over, change such a write or go on
/// without it, it stops and shows the difference, unless the operator has allowed that.
#[tokio::test]
async fn replay_stops_before_it_could_repeat_a_write() {
    let mut env = TestEnv::sequence(vec![post("secret")], rejection()).await;
    env.respond(0).await;
    for (operations, instead) in
        [(vec![post("changed")], "changes it to `POST /charges`"), (vec![sleep(HOUR)], "changes it to a sleep")]
    {
        env.replay(Arc::new(in_turn(operations, output())), false).await;
        let Failure { class, message } = env.failure().await;
        assert_eq!(class, FailureClass::RepeatedWrite);
        assert!(message.starts_with("step 0 was `POST /charges` to `sink`") && message.contains(instead), "{message}");
        assert!(message.contains("`--allow-repeats`") && !message.contains("secret"), "{message}");
    }
    env.replay(Arc::new(in_turn(vec![post("changed")], output())), true).await;
    assert_eq!(env.state().await, WorkState::Waiting);
}

#[tokio::test]
async fn replay_may_reuse_a_write_or_finish_without_it() {
    for (operations, state) in [(vec![post("a"), post("b")], WorkState::Waiting), (Vec::new(), WorkState::Done)] {
        let mut env = TestEnv::sequence(vec![post("a")], rejection()).await;
        env.respond(0).await;
        env.replay(Arc::new(in_turn(operations, output())), false).await;
        assert_eq!(env.state().await, state);
    }
}
