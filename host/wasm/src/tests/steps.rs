//! Tests of steps, state and timers with the `scripted` example pack.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Effect, Finished, Step, StepContext};
use forebay_core::model::keys::RunKeys;
use forebay_core::model::step::StepResponse;
use serde_json::{Value, json};

use super::*;

/// A flow whose journal the test extends by hand.
pub(super) struct TestFlow<'a> {
    pub(super) generation: &'a LoadedGeneration,
    pub(super) event: Event,
    pub(super) journal: Vec<Step>,
    pub(super) response_headers: Vec<Header>,
    origin: Origin,
    /// The time of the latest response.
    now: Timestamp,
}

impl<'a> TestFlow<'a> {
    pub(super) fn new(generation: &'a LoadedGeneration, event: Event) -> Self {
        let now = event.received_at;
        Self { generation, now, event, journal: Vec::new(), response_headers: Vec::new(), origin: Origin::Own }
    }

    pub(super) fn scripted(generation: &'a LoadedGeneration, ops: Value) -> Self {
        Self::new(generation, event("scripted", &[], json!({ "ops": ops }).to_string()))
    }

    /// Executes the flow in a new instance, as far as its journal allows.
    pub(super) async fn replay(&self) -> Run {
        let cursor = Cursor::new(self.origin, self.journal.page(0).await.unwrap(), self.event.received_at);
        let invocation =
            Invocation { is_replaying_journal: cursor.replaying().is_some(), ..Invocation::new(&self.event, 1) };
        let first = self.generation.run(invocation, &[], Deadline::after(LONG_TIMEOUT)).await;
        let mut run = Run::new(cursor, first, self.generation.manifest().limits);
        run.advance(&self.journal, &|| self.now).await;
        run
    }

    pub(super) async fn run(&self) -> Outcome {
        outcome(&self.replay().await)
    }

    /// Replays the flow, stores its new steps and parks it.
    pub(super) async fn start(&mut self) -> Run {
        let mut run = self.replay().await;
        assert_eq!(run.outcome(), None);
        self.store(&mut run);
        run
    }

    /// Answers one step of a parked run, which continues until it ends or is parked again.
    pub(super) async fn complete(&mut self, run: &mut Run, number: u32, body: impl Into<Bytes>) -> Outcome {
        self.respond(number, body);
        let (response, at) = self.journal[number as usize].finished.clone().unwrap();
        run.cursor.finish(number, Finished::new(response, at));
        run.advance(&self.journal, &|| self.now).await;
        self.store(run);
        outcome(run)
    }

    /// Replays the flow, answers all steps that it awaits with `body`, and returns their paths.
    pub(super) async fn answer(&mut self, body: &'static str) -> Vec<String> {
        self.start().await;
        let outstanding = self.journal.iter().filter(|step| step.finished.is_none());
        let (numbers, paths): (Vec<_>, _) =
            outstanding.map(|step| (step.number, step.operation.key().unwrap().to_owned())).unzip();
        numbers.into_iter().for_each(|number| self.respond(number, body));
        paths
    }

    /// Answers each step with an empty body, oldest first, until the flow ends.
    pub(super) async fn answer_all(&mut self) -> Outcome {
        let mut run = self.replay().await;
        self.store(&mut run);
        while run.outcome().is_none() {
            let oldest = self.journal.iter().find(|step| step.finished.is_none()).unwrap().number;
            drop(self.complete(&mut run, oldest, "").await);
        }
        outcome(&run)
    }

    /// Records a response that arrives one second after the previous one.
    fn respond(&mut self, number: u32, body: impl Into<Bytes>) {
        self.now = self.now + Duration::from_secs(1);
        let response = StepResponse::new(200, self.response_headers.clone(), body);
        self.journal[number as usize].finished = Some((Ok(response), self.now));
    }

    fn context(&self) -> StepContext<'_> {
        StepContext {
            work_item: WorkItemId::from_bytes([3; 16]),
            keys: RunKeys([0; 32]),
            pack: &self.event.pack,
            limits: &self.generation.manifest().limits,
            destinations: &[],
            base_urls: &[],
            terms: &[],
            expire_at: Timestamp::MAX,
            public_url: None,
            entropy: [0; 32],
            now: self.now,
        }
    }

    fn store(&mut self, run: &mut Run) {
        let context = self.context();
        let completion = run.outcome().and_then(|_| run.cursor.completion(context));
        let (update, _) = completion.unwrap_or_else(|| run.cursor.suspension(context));
        update.apply(&mut self.journal);
        run.cursor.confirm(&update);
        run.park();
        self.origin = Origin::Own;
    }

    fn paths(&self) -> Vec<&str> {
        self.journal.iter().map(|step| step.operation.key().unwrap()).collect()
    }

    pub(super) async fn assert_fails(&self, expected: &str) {
        let failure = self.run().await.unwrap_err().to_string();
        assert!(failure.contains(expected), "{failure}");
    }
}

fn call(path: &str) -> Value {
    json!({ "call": { "path": path } })
}

#[tokio::test]
async fn flow_resumes_with_the_same_clock_and_randomness() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let join = json!({ "join": [{ "path": "/{last}" }, { "path": "/{now}" }] });
    let mut flow = TestFlow::scripted(&generation, json!([call("/{now}/{random}"), join, "increment"]));
    assert!(flow.answer("a").await[0].starts_with("/1700000000000/"));
    assert_eq!(flow.answer("b").await, ["/a", "/1700000001000"]);
    let output = completed(flow.run().await.unwrap());
    assert_eq!(output.note.as_deref(), Some(r#"["200 a","200 b","200 b","1"]"#));
    assert_eq!((output.state, output.steps), (StateChange::Set(r#""1""#.into()), 3));
}

/// The journal records the order of completions before anything that depends on that order takes effect.
#[tokio::test]
async fn race_goes_to_the_first_completion_on_every_replay() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let race = json!({ "race": [{ "path": "/a" }, { "path": "/b" }] });
    let mut flow = TestFlow::scripted(&generation, json!([race, call("/{last}/{now}"), call("/{now}")]));
    let mut run = flow.start().await;
    flow.complete(&mut run, 1, "b").await.unwrap();
    // Hosts with slow clocks record the others. That neither changes the winner nor turns the guest's clock back.
    flow.now = flow.now - Duration::from_secs(60);
    assert_eq!(flow.complete(&mut run, 0, "a").await, Ok(RunOutcome::Unanswered));
    flow.complete(&mut run, 2, "c").await.unwrap();
    let resident = flow.complete(&mut run, 3, "d").await;
    assert_eq!(flow.paths(), ["/a", "/b", "/b/1700000001000", "/1700000001000"]);
    assert_eq!(flow.run().await, resident);
    assert_eq!(completed(resident.unwrap()).note.unwrap(), r#"["200 b","200 c","200 d"]"#);
}

#[tokio::test]
async fn pool_starts_a_step_for_each_completion() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let mut flow = TestFlow::scripted(&generation, json!([{ "pool": { "width": 2, "calls": [{}, {}, {}, {}] } }]));
    let mut run = flow.start().await;
    assert_eq!(flow.journal.len(), 2);
    for (number, body, started) in [(1, "b", 3), (2, "c", 4), (0, "a", 4), (3, "d", 4)] {
        flow.complete(&mut run, number, body).await.unwrap();
        assert_eq!(flow.journal.len(), started);
        assert_eq!(flow.run().await, outcome(&run));
    }
    assert_eq!(completed(outcome(&run).unwrap()).note.unwrap(), r#"["200 b","200 c","200 a","200 d"]"#);
}

/// The cost of a resident run, and that of one replay or journal replay, is linear in the number of steps.
#[tokio::test]
async fn fuel_and_memory_per_step_are_constant() {
    const STEPS: u32 = 1_000;
    // Enough for a few steps only, so the loop and its replay both need fresh fuel at each await.
    let limit = |manifest: &mut Manifest| (manifest.limits.fuel, manifest.limits.steps) = (1_000_000, u32::MAX);
    let generation = TestEngine::start().load("scripted", limit).await;
    let mut flow = TestFlow::scripted(&generation, json!([{ "forever": {} }]));
    let mut run = flow.start().await;
    let mut samples = Vec::new();
    for number in 0..3 * STEPS {
        assert_eq!(flow.complete(&mut run, number, "ok").await, Ok(RunOutcome::Unanswered));
        samples.extend((number % STEPS == STEPS - 1).then(|| (run.fuel, run.memory_bytes())));
    }
    let (early, late) = (samples[1].0 - samples[0].0, samples[2].0 - samples[1].0);
    assert!(early.abs_diff(late) < early / 100, "{samples:?}");
    assert_eq!(samples[0].1, samples[2].1);
    assert_eq!(flow.replay().await.fuel, run.fuel);
}

#[tokio::test]
async fn parked_instances_hold_no_permit_and_free_their_slots() {
    let engine = TestEngine::with_instances(1);
    let generation = engine.load("scripted", |manifest| manifest.limits.concurrency = 1).await;
    // Each round fills the pool, and drops three instances that are still parked.
    for _ in 0..3 {
        let mut parked = Vec::new();
        for _ in 0..4 {
            let mut flow = TestFlow::scripted(&generation, json!([call("/a")]));
            parked.push((flow.start().await, flow));
        }
        assert_eq!(engine.host.usage().instances, 0);
        let unparked = TestFlow::scripted(&generation, json!([call("/a")])).replay().await;
        assert_eq!(engine.host.usage().instances, 1);
        let (run, flow) = &mut parked[0];
        let mut resumed = std::pin::pin!(flow.complete(run, 0, ""));
        assert!(futures_util::poll!(&mut resumed).is_pending(), "the resumption should wait for the permits");
        drop(unparked);
        assert_eq!(completed(resumed.await.unwrap()).steps, 1);
    }
}

/// If a request differs from its journal entry, the execution fails with a non-determinism error that shows both.
#[tokio::test]
async fn divergence_fails_unless_the_journal_is_inherited() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let mut original = TestFlow::scripted(&generation, json!([call("/a"), call("/b")]));
    original.answer("").await;
    original.answer("").await;
    let resume = |ops| TestFlow { journal: original.journal.clone(), ..TestFlow::scripted(&generation, ops) };
    let (mut changed, mut shorter) = (resume(json!([call("/a"), call("/c")])), resume(json!([call("/a")])));
    changed.assert_fails("non_deterministic: step 1 was `GET /b` to `api`").await;
    changed.assert_fails("requests `GET /c`").await;
    shorter.assert_fails("finishes without it").await;

    changed.origin = Origin::Inherited { handled: 1, last_write: None, bytes: 10 };
    shorter.origin = changed.origin;
    assert_eq!(changed.answer("").await, ["/c"]);
    assert_eq!(completed(changed.run().await.unwrap()).steps, 2);
    assert_eq!(completed(shorter.run().await.unwrap()).steps, 1);
}

#[tokio::test]
async fn guest_can_retry_one_of_joined_steps() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let mut flow = TestFlow::scripted(&generation, json!([{ "join": [{}, { "retry_on": "busy", "retry_ms": 5 }] }]));
    flow.answer("busy").await;
    let (delay, reason) = (Some(Duration::from_millis(5)), "scripted step retry".to_owned());
    assert_eq!(flow.run().await, Ok(RunOutcome::RetryStep { index: 1, delay, reason }));
}

#[tokio::test]
async fn steps_and_state_are_validated() {
    let limit = |manifest: &mut Manifest| (manifest.limits.journal_bytes, manifest.limits.steps) = (100, 20);
    let generation = TestEngine::start().load("scripted", limit).await;
    for path in [
        "a",
        "@evil.example",
        "//evil.example",
        "ftp://evil.example/",
        "/a/../..",
        "/%2E%2e/",
        "/..%2fa",
        "/..;/",
        "/a\\b",
        "/a\tb",
        "/#",
    ] {
        TestFlow::scripted(&generation, json!([call(path)])).assert_fails("path").await;
    }
    for (op, expected) in [
        (json!({ "call": { "to": "other" } }), "`destinations`"),
        (json!({ "call": { "method": "TRACE" } }), "must use GET"),
        (json!({ "call": { "headers": { "Host": "mine" } } }), "reserved header `host`"),
        (json!({ "call": { "headers": { "host": "evil.example" } } }), "reserved header `host`"),
        (json!({ "call": { "body": "x".repeat(101) } }), "`limits.journal_kib`"),
        (json!({ "set_state": "x".repeat(1_024) }), "`state.max_kib`"),
    ] {
        TestFlow::scripted(&generation, json!([op])).assert_fails(expected).await;
    }
    let mut endless = TestFlow::scripted(&generation, json!([{ "forever": {} }]));
    for _ in 0..20 {
        endless.answer("").await;
    }
    endless.assert_fails("more than 20 steps: raise `limits.steps`").await;

    let stateless = TestEngine::start().load("scripted", |manifest| manifest.state = None).await;
    TestFlow::scripted(&stateless, json!(["increment"])).assert_fails("needs `[state]` in pack.toml").await;
}

#[tokio::test]
async fn errors_name_only_the_origin_of_a_url() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let script = |request: Value| TestFlow::scripted(&generation, json!([{ "call": request }]));
    let url = "https://user:secret@a.example/secret?secret";
    let mut recorded = script(json!({ "url": url }));
    recorded.start().await;
    let mut changed = script(json!({ "url": url, "store": true }));
    changed.journal = recorded.journal.clone();
    for (flow, expected) in [
        (changed, ", store)"),
        (script(json!({ "url": url, "method": "TRACE" })), "@a.example must use GET"),
        (script(json!({ "url": "https://a b/secret" })), "its URL is not a valid URL"),
        (script(json!({ "url": "/secret" })), "its URL must begin with http:// or https://"),
        (script(json!({ "url": format!("{url}{}", "ä".repeat(4_000)) })), "(maximum 16384)"),
    ] {
        let failure = flow.run().await.unwrap_err().to_string();
        assert!(failure.contains(expected) && !failure.contains("secret"), "{failure}");
    }
}

#[tokio::test]
async fn loser_of_a_race_is_withdrawn() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let race = json!({ "race": [{ "sleep": 5 }, { "wait": { "name": "decision", "key": "k" } }] });
    let mut flow = TestFlow::scripted(&generation, json!([race, call("/a")]));
    flow.start().await;
    flow.respond(0, "");
    let run = flow.replay().await;
    assert_eq!(run.cursor.suspension(flow.context()).0.effects, [Effect::Withdraw(1)]);
}

#[tokio::test]
async fn operations_and_results_are_validated() {
    let generation = TestEngine::start().load("scripted", |manifest| manifest.limits.response_bytes = 100).await;
    let (long, longer) = ("x".repeat(101), "x".repeat(513));
    for (op, expected) in [
        (json!({ "sleep": u64::MAX }), "exceeds ten years"),
        (json!({ "sleep_until": -1 }), "before 1970"),
        (json!({ "wait": { "name": "No Name", "key": "" } }), "not a valid signal name"),
        (json!({ "wait": { "name": "callback", "key": "" } }), "reserved for callback URLs"),
        (json!({ "wait": { "name": "n", "key": longer } }), "513 bytes long (maximum 512)"),
        (json!({ "signal": { "name": "n", "key": "", "body": long } }), "the body of the signal `n` is 103 bytes"),
        (json!({ "start": { "flow": "other", "ops": [] } }), "add it to the manifest's `flows` [child]"),
        (json!({ "child": { "source_key": "", "ops": [] } }), "the source key for `child` is 0 bytes long"),
        (json!({ "child": { "ops": [long] } }), "the input for `child` is"),
        (json!({ "respond": { "status": 101 } }), "has the status 101"),
        (json!({ "respond": { "status": 204, "body": "a" } }), "does not allow"),
        (json!({ "respond": { "body": long } }), "`limits.response_kib`"),
        (json!({ "respond": { "headers": { "a b": "c" } } }), "invalid header name"),
        (json!({ "respond": { "headers": { "a": "b\r\nc: d" } } }), "control character in the header `a`"),
        (json!({ "respond": { "headers": { "Content-Length": "1" } } }), "only the server may set"),
        (json!({ "result": long }), "the result is 103 bytes"),
    ] {
        TestFlow::scripted(&generation, json!([op])).assert_fails(expected).await;
    }
}

#[tokio::test]
async fn result_is_part_of_the_digest() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let output = completed(TestFlow::scripted(&generation, json!([{ "result": [1] }])).run().await.unwrap());
    assert_eq!(output.result, Some("[1]".into()));
    assert_ne!(output.digest(), FlowOutput { result: Some("[2]".into()), ..output.clone() }.digest());
}

#[tokio::test]
async fn divergence_describes_operations_without_their_payloads() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let mut original = TestFlow::scripted(&generation, json!([{ "wait": { "name": "n", "key": "secret" } }]));
    original.start().await;
    let signal = json!([{ "signal": { "name": "m", "key": "secret", "body": "secret" } }]);
    let changed = TestFlow { journal: original.journal.clone(), ..TestFlow::scripted(&generation, signal) };
    let message = changed.run().await.unwrap_err().message;
    assert!(message.starts_with("step 0 was a wait for `n`") && message.contains("the signal `m`"), "{message}");
    assert!(!message.contains("secret"), "{message}");
}
