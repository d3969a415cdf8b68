//! Tests of when a resumed flow uses the cache, and when it reloads its input.

use async_trait::async_trait;
use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::step::{JournalEntry, StepRequest};
use forebay_store::{Store, StoreError};
use forebay_wasm::{Invocation, RunOutcome};
use futures_util::future::{BoxFuture, ready};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::execute::Flow;
use crate::service::EventLoader;

/// A flow that always awaits one more step, and a loader that counts its calls.
struct Probe {
    manifest: Arc<Manifest>,
    store: Store,
    loads: AtomicU32,
    /// What the latest execution received.
    journal: Mutex<Vec<JournalEntry>>,
}

impl Flow for Probe {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    fn prepare<'a>(&'a self, _: Invocation<'a>, _: Instant) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        ready(Ok(Vec::new())).boxed()
    }

    fn run<'a>(
        &'a self,
        invocation: Invocation<'a>,
        _: &'a [Reading],
        _: Instant,
    ) -> BoxFuture<'a, Result<RunOutcome, Failure>> {
        *self.journal.lock() = invocation.journal.to_vec();
        let first = u32::try_from(invocation.journal.len()).unwrap();
        let step = StepRequest {
            destination: "sink".parse().unwrap(),
            method: http::Method::GET,
            path: format!("/{first}"),
            content_type: String::new(),
            headers: Vec::new(),
            body: Bytes::new(),
            report_uncertain: false,
        };
        ready(Ok(RunOutcome::Suspended { first, steps: vec![step] })).boxed()
    }
}

#[async_trait]
impl EventLoader for Probe {
    async fn load(&self, ids: &[EventId], body_bytes_max: Option<u32>) -> Result<Vec<Event>, StoreError> {
        self.loads.fetch_add(1, Ordering::Relaxed);
        self.store.load_small_events(ids, body_bytes_max.unwrap_or(u32::MAX)).await
    }
}

struct TestEnv {
    harness: Harness,
    probe: Arc<Probe>,
}

impl TestEnv {
    async fn new() -> Self {
        let (harness, manifest) = (Harness::new().await, Arc::new(manifest(FailedHeadPolicy::DEFAULT)));
        let probe =
            Arc::new(Probe { manifest, store: harness.store.clone(), loads: 0.into(), journal: Mutex::default() });
        harness.generations.insert(probe.manifest.name.clone(), harness.generation, Arc::<Probe>::clone(&probe));
        Self { harness, probe }
    }

    /// Returns executors with a cache of 100 KB.
    fn host(&self) -> Executors {
        let mut deps = self.harness.deps(ExecuteOptions { bodies_bytes_max: 800_000, ..ExecuteOptions::default() });
        deps.service.loader = Arc::<Probe>::clone(&self.probe);
        Executors::new(deps)
    }

    async fn end_step(&self, id: WorkItemId) {
        if let Some(step) = self.harness.detail(id).await.steps.last() {
            self.harness.store.cancel(step.message_id, self.harness.now()).await.unwrap();
        }
    }

    /// Runs the item up to its next step and checks that it saw the stored journal. Returns whether it was cached.
    async fn advance(&self, host: &Executors, id: WorkItemId) -> bool {
        self.end_step(id).await;
        let stored = self.harness.store.journal(id).await.unwrap().entries();
        assert_eq!(self.harness.claim_into(host, 1).await, 1);
        host.idle().await;
        assert_eq!(self.harness.detail(id).await.state, WorkState::Waiting);
        assert_eq!(*self.probe.journal.lock(), stored);
        self.probe.loads.swap(0, Ordering::Relaxed) == 0
    }
}

// STP-4
#[tokio::test]
async fn entry_is_unused_after_another_host_ran_the_flow() {
    let env = TestEnv::new().await;
    let ([id], a, b) = (env.harness.enqueue(["event"]).await, env.host(), env.host());
    for (host, is_cached) in [(&a, false), (&a, true), (&a, true), (&b, false), (&a, false), (&a, true)] {
        assert_eq!(env.advance(host, id).await, is_cached);
    }
}

// STP-4
#[tokio::test]
async fn entry_is_unused_unless_its_steps_were_stored() {
    let env = TestEnv::new().await;
    let ([id], host) = (env.harness.enqueue(["event"]).await, env.host());
    env.advance(&host, id).await;
    env.end_step(id).await;
    env.harness.raw_connection().await.execute("UPDATE step SET message_id = work_item_id, path = '/other'").await;
    assert!(!env.advance(&host, id).await);
}

#[tokio::test]
async fn longest_waiting_flow_is_evicted() {
    let (env, body) = (TestEnv::new().await, "x".repeat(40_000));
    let (ids, host) = (env.harness.enqueue([body.as_str(); 3]).await, env.host());
    for (index, is_cached) in [(0, false), (1, false), (2, false), (2, true), (1, true), (0, false)] {
        assert_eq!(env.advance(&host, ids[index]).await, is_cached);
    }
}
