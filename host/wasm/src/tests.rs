//! Tests that run the example packs and components in WAT in a real engine.

mod batch_reads;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod budgets;
mod caching;
mod calls;
mod examples;
pub(crate) mod hostile;
mod operations;
mod oracle;
mod packages;
mod projects;
mod segments;
mod steps;
mod typescript;
mod validation;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::{EventId, ReceiptId};
use forebay_core::model::journal::{Cursor, Origin};
use forebay_core::model::reading::Reading;
use forebay_platform::env::Env;
use forebay_testkit::paths::cache_directory;
use parking_lot::Mutex;

use super::*;

/// A timeout that no healthy call reaches, even on a slow machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns an example or test pack. `forebay-builder` links another copy of this crate, so only bytes can pass.
pub(crate) fn example(name: &str) -> PackFile {
    let pack = PackFile::parse(&std::fs::read(forebay_builder::testing::pack(name)).unwrap()).unwrap();
    std::fs::create_dir_all(cache()).unwrap();
    for entry in forebay_builder::testing::machine_code(&pack.component) {
        // This fails if another test has made the link.
        let _ = std::fs::hard_link(entry.path(), cache().join(entry.file_name()));
    }
    pack
}

/// Returns the compilation cache of these tests. Their many small components would evict packs from the shared one.
fn cache() -> PathBuf {
    cache_directory().join("guests/compiled-by-wasm-tests")
}

struct TestEngine {
    host: GuestHost,
}

impl TestEngine {
    /// Starts an engine with a small pool and the compilation cache that all tests share.
    fn start() -> Self {
        Self::with_instances(4)
    }

    fn with_instances(instances_max: u32) -> Self {
        Self::with_cache(cache(), instances_max)
    }

    fn with_cache(cache: PathBuf, instances_max: u32) -> Self {
        Self::with_options(GuestOptions { instances_max, ..options(cache) })
    }

    fn with_options(options: GuestOptions) -> Self {
        Self { host: GuestHost::start(options, Env::system()).unwrap() }
    }

    /// Loads an example pack after applying `change` to its manifest.
    async fn load(&self, name: &str, change: impl FnOnce(&mut Manifest)) -> Arc<LoadedGeneration> {
        let PackFile { mut manifest, component, .. } = example(name);
        change(&mut manifest);
        self.host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap()
    }
}

pub(crate) fn options(cache: PathBuf) -> GuestOptions {
    GuestOptions {
        cache_dir: cache,
        instances_max: 4,
        parked_max: 4,
        time_slices_max: 2,
        memory_bytes_max: 512 * 1024 * 1024,
        budget_bytes: 1 << 30,
        compile_limits: CompileLimits::DEFAULT,
    }
}

/// Returns an event for the route named after the pack.
fn event(pack: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Event {
    let header = |(name, value): &(&str, &str)| Header {
        name: (*name).to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    Event {
        id: EventId::from_bytes([1; 16]),
        receipt_id: ReceiptId::from_bytes([2; 16]),
        tenant: "default".parse().unwrap(),
        pack: pack.parse().unwrap(),
        generation: GenerationNumber(1),
        route: pack.parse().unwrap(),
        source_key: None,
        dedup_key: "webhook-1".to_owned(),
        event_type: None,
        payload_digest: [0; 32],
        identity: [0; 32],
        chain_route: None,
        collected: Vec::new(),
        content_type: "application/json".to_owned(),
        headers: headers.iter().map(header).collect(),
        body: body.into(),
        received_at: Timestamp::from_millis(1_700_000_000_000),
        trace: None,
    }
}

/// Calls `prepare` and `run`. Returns `None` if the event is ignored.
async fn run_flow(generation: &LoadedGeneration, event: &Event) -> Result<Option<FlowOutput>, Failure> {
    run_flow_with_timeout(generation, event, LONG_TIMEOUT).await
}

async fn run_flow_with_timeout(
    generation: &LoadedGeneration,
    event: &Event,
    timeout: Duration,
) -> Result<Option<FlowOutput>, Failure> {
    let deadline = Deadline::after(timeout);
    let invocation = Invocation::new(event, 1);
    generation.prepare(invocation, deadline.clone()).await?;
    Ok(match run_without_journal(generation, invocation, &[], deadline).await? {
        RunOutcome::Ignored { .. } => None,
        outcome => Some(completed(outcome)),
    })
}

/// Calls `run` until it ends or must suspend.
async fn run_without_journal(
    generation: &LoadedGeneration,
    invocation: Invocation<'_>,
    readings: &[Reading],
    deadline: Deadline,
) -> Outcome {
    let now = invocation.began_at;
    let first = generation.run(invocation, readings, deadline).await;
    let mut run = Run::new(Cursor::new(Origin::Own, Vec::new(), now), first, generation.manifest().limits);
    run.advance(&Vec::new(), &|| now).await;
    outcome(&run)
}

fn outcome(run: &Run) -> Outcome {
    run.outcome().cloned().unwrap_or(Ok(RunOutcome::Unanswered))
}

/// Returns the result of `future` and what this thread logs meanwhile.
async fn capture_log<T>(future: impl Future<Output = T>) -> (T, String) {
    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);
    impl Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let captured = Captured::default();
    let writer = captured.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let result = future.await;
    (result, String::from_utf8(captured.0.lock().clone()).unwrap())
}

fn read_context(now: Timestamp) -> ReadContext {
    ReadContext { tenant: "acme".parse().unwrap(), now, settings: None }
}

fn completed(outcome: RunOutcome) -> FlowOutput {
    let RunOutcome::Completed(output) = outcome else { panic!("{outcome:?}") };
    output
}
