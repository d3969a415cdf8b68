//! Tests of steps, state and timers with the `scripted` example pack.

use forebay_core::model::step::StepResponse;
use serde_json::{Value, json};

use super::*;

/// A flow whose journal the test extends by hand.
pub(super) struct TestFlow<'a> {
    pub(super) generation: &'a LoadedGeneration,
    pub(super) event: Event,
    pub(super) journal: Vec<JournalEntry>,
}

impl<'a> TestFlow<'a> {
    fn scripted(generation: &'a LoadedGeneration, ops: Value) -> Self {
        Self { generation, event: event("scripted", &[], json!({ "ops": ops }).to_string()), journal: Vec::new() }
    }

    pub(super) async fn run(&self) -> Outcome {
        let invocation = Invocation { journal: &self.journal, ..Invocation::new(&self.event, 1) };
        self.generation.run(invocation, &[], deadline(LONG_TIMEOUT)).await
    }

    /// Answers the awaited steps with `body`, one second apart, and returns their paths.
    pub(super) async fn answer(&mut self, body: &'static str) -> Vec<String> {
        let outcome = self.run().await;
        let Ok(RunOutcome::Suspended { first, steps }) = outcome else { panic!("{outcome:?}") };
        self.journal.truncate(first as usize);
        for request in steps.iter().cloned() {
            let outcome = Ok(StepResponse { status: 200, headers: Vec::new(), body: body.into() });
            let finished_at = self.event.received_at + Duration::from_secs(self.journal.len() as u64 + 1);
            self.journal.push(JournalEntry { request, outcome, finished_at, inherited: false });
        }
        steps.into_iter().map(|request| request.path).collect()
    }

    pub(super) async fn assert_fails(&self, expected: &str) {
        let failure = self.run().await.unwrap_err().to_string();
        assert!(failure.contains(expected), "{failure}");
    }
}

fn call(path: &str) -> Value {
    json!({ "call": { "path": path } })
}

// GST-5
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

// STP-6, STP-7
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

    changed.journal.iter_mut().chain(&mut shorter.journal).for_each(|entry| entry.inherited = true);
    assert_eq!(changed.answer("").await, ["/c"]);
    assert_eq!(completed(changed.run().await.unwrap()).steps, 2);
    assert_eq!(completed(shorter.run().await.unwrap()).steps, 1);
}

// STP-5
#[tokio::test]
async fn guest_can_retry_one_of_joined_steps() {
    let generation = TestEngine::start().load("scripted", |_| ()).await;
    let mut flow = TestFlow::scripted(&generation, json!([{ "join": [{}, { "retry_on": "busy", "retry_ms": 5 }] }]));
    flow.answer("busy").await;
    let (delay, reason) = (Some(Duration::from_millis(5)), "scripted step retry".to_owned());
    assert_eq!(flow.run().await, Ok(RunOutcome::RetryStep { index: 1, delay, reason }));
}

// GST-3, GST-4, STP-6, STT-1
#[tokio::test]
async fn steps_and_state_are_validated() {
    let generation = TestEngine::start().load("scripted", |manifest| manifest.limits.journal_bytes = 100).await;
    for path in [
        "a",
        "@evil.example",
        "//evil.example",
        "http://evil.example/",
        "/a/../..",
        "/%2E%2e/",
        "/..%2fa",
        "/..;/",
        "/a\\b",
        "/a b",
        "/#",
    ] {
        TestFlow::scripted(&generation, json!([call(path)])).assert_fails("path").await;
    }
    for (op, expected) in [
        (json!({ "call": { "to": "other" } }), "`destinations`"),
        (json!({ "call": { "method": "TRACE" } }), "must use GET"),
        (json!({ "call": { "headers": { "Authorization": "mine" } } }), "reserved header `authorization`"),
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
    endless.assert_fails("requested 21 steps: `limits.steps` is 20").await;

    let stateless = TestEngine::start().load("scripted", |manifest| manifest.state = None).await;
    TestFlow::scripted(&stateless, json!(["increment"])).assert_fails("add a `[state]` table").await;
}
