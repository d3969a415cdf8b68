//! Batch read tests with a real store, a scripted provider and a native flow that decodes `key=value` records.

mod destination;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{Execution, hex};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::journal::Completion;
use forebay_core::model::pack::{FailedHeadPolicy, GuestLimits, Manifest, Reader};
use forebay_core::model::reading::{Reading, RecordedReads, RequestedRead};
use forebay_core::model::step::StepRequest;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::{deadline, sleep};
use forebay_store::testing::pack;
use forebay_wasm::{
    Deadline, DecodedRecords, FlowOutput, Instance, Invocation, ReadRequest, ReadResponse, RunOutcome, Segment,
    SegmentEnd,
};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{HeaderMap, HeaderValue, RETRY_AFTER};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::*;
use crate::testing::{Harness, manifest};
use crate::{ExecuteOptions, ExecutorDeps, Executors, Flow};

const LONG_DEADLINE: Duration = Duration::from_secs(60);
/// A deadline that tests can wait out, but that a store on a loaded machine still meets.
const SHORT_DEADLINE: Duration = Duration::from_millis(700);
/// A deadline that leaves enough time to bisect after the first call hangs, even on a loaded machine.
const BISECT_DEADLINE: Duration = Duration::from_secs(6);

fn reader(keys_max: u32) -> Reader {
    Reader {
        name: "records".parse().unwrap(),
        destination: "api".parse().unwrap(),
        keys_max,
        response_bytes_max: 1_024,
        timeout: None,
        decoded_statuses: vec![404],
    }
}

/// A flow that reads the comma-separated keys in the body and reports the results in its note.
///
/// The body `hang` makes `prepare` hang, `ignore` is ignored, and `step` awaits a step.
struct ReadingFlow(Arc<Manifest>);

impl ReadingFlow {
    fn with_limits(keys_max: u32, deadline: Duration) -> Arc<dyn Flow> {
        let limits = GuestLimits { deadline, ..GuestLimits::DEFAULT };
        Arc::new(Self(Arc::new(Manifest {
            readers: vec![reader(keys_max)],
            limits,
            ..manifest(FailedHeadPolicy::DEFAULT)
        })))
    }
}

fn reads_for(keys: &[&str]) -> Vec<RequestedRead> {
    let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
    if keys.is_empty() { Vec::new() } else { vec![RequestedRead { reader: "records".parse().unwrap(), keys }] }
}

impl Flow for ReadingFlow {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.0
    }

    fn prepare<'a>(
        &'a self,
        invocation: Invocation<'a>,
        _: Deadline,
    ) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        async move {
            match std::str::from_utf8(&invocation.event.body).unwrap() {
                "hang" => std::future::pending().await,
                "ignore" => Ok(Vec::new()),
                keys => {
                    let keys: Vec<&str> = keys.split(',').filter(|key| !key.is_empty()).collect();
                    Ok(reads_for(&keys))
                }
            }
        }
        .boxed()
    }

    fn encode_read<'a>(
        &'a self,
        _: &'a Reader,
        keys: &'a [String],
        _: &'a forebay_wasm::ReadContext,
        _: Deadline,
    ) -> BoxFuture<'a, Result<ReadRequest, Failure>> {
        let request = ReadRequest {
            method: Method::POST,
            path: "/records?of=all".parse().unwrap(),
            headers: HeaderMap::new(),
            body: Bytes::from(keys.join(",")),
        };
        async move { Ok(request) }.boxed()
    }

    fn decode_read<'a>(
        &'a self,
        _: &'a Reader,
        _: &'a [String],
        response: ReadResponse,
        _: &'a forebay_wasm::ReadContext,
        _: Deadline,
    ) -> BoxFuture<'a, Result<DecodedRecords, Failure>> {
        let text = String::from_utf8(response.body.to_vec()).unwrap();
        async move {
            if text.contains("unreadable") {
                return Err(Failure::new(FailureClass::Trap, "invalid record"));
            }
            let records = text.split(',').filter_map(|record| record.split_once('='));
            let records = records.map(|(key, value)| (key.to_owned(), Bytes::from(value.to_owned()))).collect();
            Ok(DecodedRecords { records, ..DecodedRecords::default() })
        }
        .boxed()
    }

    fn run<'a>(&'a self, invocation: Invocation<'a>, readings: &'a [Reading], _: Deadline) -> BoxFuture<'a, Segment> {
        if invocation.event.body == "ignore" {
            return async { Ok(RunOutcome::Ignored { reason: "of no interest".to_owned() }).into() }.boxed();
        }
        let format_reading = |reading: &Reading| match &reading.value {
            Some(value) => format!("{}={}", reading.key, String::from_utf8_lossy(value)),
            None => format!("{} not found", reading.key),
        };
        let note = readings.iter().map(format_reading).collect::<Vec<_>>().join(", ");
        let outcome = RunOutcome::Completed(FlowOutput { note: Some(note), ..FlowOutput::EMPTY });
        if invocation.event.body == "step" {
            let step = StepRequest {
                destination: Some("sink".parse().unwrap()),
                method: Method::GET,
                path: String::new(),
                content_type: String::new(),
                headers: Vec::new(),
                body: Bytes::new(),
                report_uncertain: false,
                options: Default::default(),
            };
            let end = SegmentEnd::Awaits(Box::new(EndsWith(outcome)));
            return async {
                Segment { commands: vec![forebay_wasm::Command::Start(step.into())], end, fuel: 0, memory_bytes: 0 }
            }
            .boxed();
        }
        async move { Ok(outcome).into() }.boxed()
    }
}

/// A guest that ends after its first completion.
struct EndsWith(RunOutcome);

impl Instance for EndsWith {
    fn resume(self: Box<Self>, _: Completion, _: bool, _: Deadline) -> BoxFuture<'static, Segment> {
        async move { Ok(self.0).into() }.boxed()
    }

    fn park(&mut self) {}

    fn memory_bytes(&self) -> u64 {
        0
    }
}

/// The mock provider's reaction to a call.
enum Reply {
    Respond(u16, String),
    RetryAfter(u16, &'static str),
    Hang,
}

type Script = Box<dyn Fn(&[&str]) -> Reply + Send + Sync>;

/// A scripted provider that records its calls.
struct MockProvider {
    script: Script,
    calls: Mutex<Vec<(String, Vec<String>)>>,
}

impl MockProvider {
    fn new(script: impl Fn(&[&str]) -> Reply + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { script: Box::new(script), calls: Mutex::default() })
    }

    /// Creates a provider that has a record for every key.
    fn with_all_records() -> Arc<Self> {
        Self::new(|keys| Reply::Respond(200, records(keys)))
    }

    /// Returns the keys of each call, in call order.
    fn calls(&self) -> Vec<Vec<String>> {
        self.calls.lock().iter().map(|(_, keys)| keys.clone()).collect()
    }
}

fn records(keys: &[&str]) -> String {
    keys.iter().map(|key| format!("{key}=of {key}")).collect::<Vec<_>>().join(",")
}

impl ReadTransport for MockProvider {
    fn call<'a>(
        &'a self,
        call: ReaderCall<'a>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        let body = String::from_utf8(call.request.body.to_vec()).unwrap();
        let keys: Vec<&str> = body.split(',').collect();
        let owned_keys = keys.iter().map(|key| (*key).to_owned()).collect();
        self.calls.lock().push((call.tenant.to_string(), owned_keys));
        let reply = (self.script)(&keys);
        let reader = call.reader;
        async move {
            let mut headers = HeaderMap::new();
            let (status, body) = match reply {
                Reply::Respond(status, body) => (status, body),
                Reply::RetryAfter(status, retry_after) => {
                    headers.insert(RETRY_AFTER, HeaderValue::from_static(retry_after));
                    (status, String::new())
                }
                Reply::Hang => {
                    tokio::time::sleep_until(deadline).await;
                    let timed_out = ReadCallError::transient(CallOutcome::TimedOut, reader, None, "timed out");
                    return Err(timed_out.with_cause(SuspectedCause::KeyOrProvider));
                }
            };
            Ok(ReadResponse { status: StatusCode::from_u16(status).unwrap(), headers, body: Bytes::from(body) })
        }
        .boxed()
    }
}

/// Executes one event per body as a single batch and returns the resulting work items.
async fn run_batch<const N: usize>(
    flow: Arc<dyn Flow>,
    provider: &Arc<MockProvider>,
    bodies: [&str; N],
) -> (Harness, Vec<Execution>) {
    let harness = Harness::new().await;
    harness.generations.insert(pack(), harness.generation, flow);
    let ids = harness.enqueue(bodies).await;
    let options = ExecuteOptions { slots: 32, ..ExecuteOptions::default() };
    let transport = Arc::clone(provider) as Arc<dyn ReadTransport>;
    let executors = Executors::new(ExecutorDeps { transport, ..harness.deps(options) });
    assert_eq!(harness.claim_into(&executors, 32).await, N);
    executors.idle().await;
    let mut items = Vec::new();
    for id in ids {
        items.push(harness.detail(id).await);
    }
    (harness, items)
}

fn note(item: &Execution) -> &str {
    item.note.as_deref().unwrap_or_else(|| panic!("{:?}", item.failure))
}

fn failure(item: &Execution) -> (&'static str, &str) {
    let failure = item.failure.as_ref().unwrap_or_else(|| panic!("{:?}", item.note));
    (failure.class.as_str(), &failure.message)
}

#[tokio::test]
async fn batch_shares_one_call_and_splits_results() {
    let provider = MockProvider::with_all_records();
    let (_harness, items) =
        run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["a,b", "b", "", "c,a,missing", "ignore"])
            .await;
    let notes: Vec<&str> = items.iter().map(note).collect();
    let three_keys = "c=of c, a=of a, missing=of missing";
    assert_eq!(notes, ["a=of a, b=of b", "b=of b", "", three_keys, "of no interest"]);
    let calls = provider.calls();
    assert_eq!(calls.len(), 1, "{calls:?}");
    let mut keys = calls[0].clone();
    keys.sort();
    assert_eq!(keys, ["a", "b", "c", "missing"], "keys are deduplicated");
}

#[tokio::test]
async fn nothing_is_read_before_the_claim_is_durable() {
    let harness = Harness::new().await;
    let provider = MockProvider::with_all_records();
    harness.generations.insert(pack(), harness.generation, ReadingFlow::with_limits(100, LONG_DEADLINE));
    harness.enqueue(["a"]).await;
    let transport = Arc::clone(&provider) as Arc<dyn ReadTransport>;
    let executors = Executors::new(ExecutorDeps { transport, ..harness.deps(ExecuteOptions::default()) });
    let transactions = || harness.store.attempts_and_conflicts().0;
    let before = transactions();
    let hanging_sync = harness.store.pause_sync().await;
    assert_eq!(harness.claim_into(&executors, 1).await, 1);
    // The row gets no further than its next transaction.
    while transactions() < before + 2 {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(provider.calls().len(), 0);
    drop(hanging_sync);
    executors.idle().await;
    assert_eq!(provider.calls().len(), 1);
}

#[tokio::test]
async fn missing_record_reads_as_none() {
    let provider = MockProvider::new(|_| Reply::Respond(404, "a=1".to_owned()));
    let (_harness, items) = run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["a,b"]).await;
    assert_eq!(note(&items[0]), "a=1, b not found");
}

#[tokio::test]
async fn calls_are_chunked_by_keys_max() {
    let provider = MockProvider::with_all_records();
    let (_harness, items) = run_batch(ReadingFlow::with_limits(2, LONG_DEADLINE), &provider, ["a,b,c,d,e"]).await;
    assert_eq!(note(&items[0]), "a=of a, b=of b, c=of c, d=of d, e=of e");
    let mut sizes: Vec<usize> = provider.calls().iter().map(Vec::len).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 2, 2]);
}

#[tokio::test]
async fn bad_key_fails_only_its_events() {
    for (status, body, class, fragment) in [
        (400, "", "read_rejected", "returned HTTP 400"),
        (200, "unreadable", "trap", "in decode-read: invalid record"),
        (500, "", "read_failed", "returned HTTP 500"),
        (504, "", "read_failed", "returned HTTP 504"),
        (403, "", "read_failed", "returned HTTP 403"),
    ] {
        let provider = MockProvider::new(move |keys| match keys.contains(&"bad") {
            true => Reply::Respond(status, body.to_owned()),
            false => Reply::Respond(200, records(keys)),
        });
        let bodies = ["a", "b", "c,bad", "d", "e", "f", "g", "h", "bad", "i"];
        let (_harness, items) = run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, bodies).await;
        for (item, body) in items.iter().zip(bodies) {
            if body.contains("bad") {
                let (actual_class, message) = failure(item);
                assert_eq!(actual_class, class, "{message}");
                assert!(message.contains(fragment) && !message.contains("bad"), "{message}");
            } else {
                assert_eq!(note(item), format!("{body}=of {body}"));
            }
        }
        // One probe confirms that the provider is up, then the ten keys are bisected.
        assert!(provider.calls().len() <= 11, "{:?}", provider.calls());
    }
}

#[tokio::test]
async fn calls_are_bounded_when_all_keys_are_rejected() {
    let provider = MockProvider::new(|_| Reply::Respond(400, String::new()));
    let keys: Vec<String> = (0..1_000).map(|n| format!("k{n}")).collect();
    let (_harness, items) =
        run_batch(ReadingFlow::with_limits(1_000, LONG_DEADLINE), &provider, [keys.join(",").as_str()]).await;
    assert_eq!(items[0].state, WorkState::Dead);
    assert!(provider.calls().len() <= 24, "{}", provider.calls().len());
}

#[tokio::test]
async fn retry_after_is_honored_and_rejection_is_permanent() {
    for (status, retry_after, delay, calls) in [
        (429, "7", Some(7), 1),
        (503, "90", Some(90), 1),
        (401, "90", Some(90), 1),
        (400, "90", Some(90), 1),
        (403, "2.0", Some(2), 1),
        (302, "90", None, 1),
        // Either key may be the cause, so each is retried alone.
        (500, "90", Some(90), 3),
        (405, "90", Some(90), 3),
    ] {
        let provider = MockProvider::new(move |_| Reply::RetryAfter(status, retry_after));
        let (harness, items) = run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["a", "b"]).await;
        for item in &items {
            assert_eq!((item.state, failure(item).0), (WorkState::Delayed, "read_failed"), "{status}");
            assert_eq!(item.failures, 0, "{status}");
            let actual_delay = item.run_after.since(harness.now());
            match delay {
                Some(seconds) => assert_eq!(actual_delay, Duration::from_secs(seconds), "{status}"),
                None => assert!(actual_delay <= Duration::from_secs(1), "{status}: {actual_delay:?}"),
            }
        }
        assert_eq!(provider.calls().len(), calls, "{status}");
    }
    for status in [400, 410, 422] {
        let provider = MockProvider::new(move |_| Reply::Respond(status, String::new()));
        let (_harness, items) = run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["a"]).await;
        assert_eq!((items[0].state, failure(&items[0]).0), (WorkState::Dead, "read_rejected"), "{status}");
        assert!(failure(&items[0]).1.contains(&status.to_string()));
    }
}

#[tokio::test]
async fn provider_outage_is_not_bisected() {
    for reply in [|| Reply::Respond(500, String::new()), || Reply::Hang] {
        let provider = MockProvider::new(move |_| reply());
        let bodies = ["a,b,c", "d,e,f", "g,h", "i"];
        let (_harness, items) = run_batch(ReadingFlow::with_limits(100, SHORT_DEADLINE), &provider, bodies).await;
        for item in &items {
            assert_eq!(item.state, WorkState::Delayed);
            assert_eq!((failure(item).0, item.failures), ("read_failed", 0), "{:?}", item.failure);
        }
        let sizes: Vec<usize> = provider.calls().iter().map(Vec::len).collect();
        assert!(sizes[0] == 9 && sizes.len() <= 3, "should stop after two failed probes: {sizes:?}");
    }
}

/// A hanging read times out and its row is retried. The other rows succeed.
#[tokio::test]
async fn hanging_key_times_out_only_its_event() {
    let provider = MockProvider::new(|keys| match keys.contains(&"slow") {
        true => Reply::Hang,
        false => Reply::Respond(200, records(keys)),
    });
    let bodies = ["a", "b,slow", "c", "", "d", "e", "f"];
    let (_harness, items) = run_batch(ReadingFlow::with_limits(100, BISECT_DEADLINE), &provider, bodies).await;
    for (item, body) in items.iter().zip(bodies) {
        if body.contains("slow") {
            assert_eq!(item.state, WorkState::Delayed, "{body}");
            assert_eq!((failure(item).0, item.failures), ("read_failed", 0), "{:?}", item.failure);
        } else {
            assert_eq!((item.state, item.attempt), (WorkState::Done, 1), "{body}: {:?}", item.failure);
        }
    }
    assert!(provider.calls().len() <= 9, "{:?}", provider.calls());
}

#[tokio::test]
async fn hanging_prepare_does_not_block_other_reads() {
    let provider = MockProvider::with_all_records();
    let (_harness, items) =
        run_batch(ReadingFlow::with_limits(100, SHORT_DEADLINE), &provider, ["a", "hang", "b"]).await;
    assert_eq!([note(&items[0]), note(&items[2])], ["a=of a", "b=of b"]);
    assert_eq!(failure(&items[1]).0, "deadline");
}

#[tokio::test]
async fn readings_and_output_digest_are_recorded() {
    let provider = MockProvider::with_all_records();
    let (harness, items) =
        run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["a", "", "ignore"]).await;
    let item = harness.store.queries().event(items[0].event_id).await.unwrap().unwrap().work_items.remove(0);
    let reading =
        Reading { reader: "records".parse().unwrap(), key: "a".to_owned(), value: Some(Bytes::from_static(b"of a")) };
    assert_eq!(harness.store.queries().recorded_reads(item.id).await.unwrap(), RecordedReads::Retained(vec![reading]));
    let output = FlowOutput { note: Some("a=of a".to_owned()), ..FlowOutput::EMPTY };
    assert_eq!(item.output_sha256, Some(hex(output.digest())));
    assert_eq!(items[1].reads, None);
    assert_eq!(items[2].output_sha256, Some(hex(forebay_wasm::ignored_digest("of no interest"))));
    assert_ne!(items[1].output_sha256, items[2].output_sha256);

    let large = "x".repeat(300 * 1_024);
    let provider = MockProvider::new(move |keys| Reply::Respond(200, format!("{}={large}", keys[0])));
    let (harness, items) = run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["a"]).await;
    let reads = harness.store.queries().recorded_reads(items[0].id).await.unwrap();
    assert!(matches!(reads, RecordedReads::TooLarge { count: 1, bytes: 307_200.. }), "{:?}", items[0].state);
}

#[tokio::test]
async fn tenants_do_not_share_calls() {
    let (harness, provider) = (Harness::new().await, MockProvider::with_all_records());
    let flow = ReadingFlow::with_limits(100, LONG_DEADLINE);
    let events = [("acme", "a"), ("other", "a"), ("acme", "b")]
        .map(|(tenant, key)| (tenant.parse().unwrap(), harness.now(), reads_for(&[key])));
    let transport = Arc::clone(&provider) as Arc<dyn ReadTransport>;
    let env = harness.env.clone();
    let results =
        read_all(&flow, harness.generation, None, events.to_vec(), transport, env, Deadline::after(LONG_DEADLINE))
            .await;
    assert!(results.iter().all(|readings| readings.as_ref().is_ok_and(|readings| readings.len() == 1)), "{results:?}");
    let calls: BTreeMap<String, Vec<String>> = provider.calls.lock().iter().cloned().collect();
    assert_eq!(calls["acme"], ["a", "b"]);
    assert_eq!(calls["other"], ["a"]);
}

/// Batch reads happen once per execution, before its first step.
#[tokio::test]
async fn resumed_flow_gets_its_recorded_reads() {
    let provider = MockProvider::with_all_records();
    let (harness, items) = run_batch(ReadingFlow::with_limits(100, LONG_DEADLINE), &provider, ["step"]).await;
    assert_eq!(items[0].state, WorkState::Waiting);
    harness.store.messages().cancel(items[0].steps[0].message_id.unwrap(), harness.now()).await.unwrap();
    // These executors cannot reach the provider.
    let executors = harness.executors(1);
    assert_eq!(harness.claim_into(&executors, 1).await, 1);
    executors.idle().await;
    let item = harness.detail(items[0].id).await;
    assert_eq!((note(&item), &item.reads), ("step=of step", &items[0].reads));
}

/// Submits one key for each of `gaps`, that long after the previous one. Returns the number of keys in each call.
async fn call_sizes(gaps: &[Duration], limit: Duration) -> Vec<usize> {
    let provider = MockProvider::with_all_records();
    let flow = ReadingFlow::with_limits(100, limit);
    let reader = BatchReader::new(&pack(), provider.clone(), Default::default(), forebay_platform::env::Env::system());
    let tickets = ReadBatcher::tickets(&Arc::new(reader), &tokio::runtime::Handle::current(), gaps.len());
    let mut delay = Duration::ZERO;
    let mut reads = Vec::new();
    for (index, (ticket, gap)) in tickets.into_iter().zip(gaps).enumerate() {
        delay += *gap;
        let flow = Arc::clone(&flow);
        reads.push(async move {
            sleep(delay).await;
            let request = EventReads {
                flow,
                generation: forebay_core::model::pack::GenerationNumber(1),
                tenant: "acme".parse().unwrap(),
                connection_run: None,
                accounts: Default::default(),
                received_at: Default::default(),
                settings: None,
                reads: reads_for(&[&index.to_string()]),
                deadline: Deadline::after(limit),
            };
            ticket.read(request).await.unwrap();
        });
    }
    futures_util::future::join_all(reads).await;
    provider.calls().iter().map(Vec::len).collect()
}

#[tokio::test(start_paused = true)]
async fn batch_waits_while_its_events_keep_arriving() {
    let steady = Duration::from_millis(30);
    assert_eq!(call_sizes(&[steady; 20], LONG_DEADLINE).await, [20]);
    // One slow event does not hold up the others.
    assert_eq!(call_sizes(&[steady, steady, Duration::from_secs(1)], LONG_DEADLINE).await, [2, 1]);
    // Nor may many use up the deadline of the first.
    assert_eq!(call_sizes(&[steady; 20], Duration::from_millis(1_240)).await, [11, 9]);
}
