//! Helpers for testing a connector natively: build an [`event`] and run it with a [`TestHost`] in a plain `#[test]`.
//!
//! A flow runs to its end in one call, on a virtual clock. Say beforehand what will happen to it, and when:
//!
//! ```
//! # use std::time::Duration;
//! # use forebay_sdk::testing::{TestHost, event};
//! # use forebay_sdk::{Connector, Context, Failure};
//! const HOUR: Duration = Duration::from_secs(3_600);
//!
//! struct Approval;
//!
//! impl Connector for Approval {
//!     async fn run(ctx: &Context) -> Result<(), Failure> {
//!         while ctx.wait_for("decision", "7").timeout(HOUR * 24).await?.is_none() {
//!             ctx.destination("chat").post("/reminders").await?;
//!         }
//!         Ok(())
//!     }
//! }
//!
//! let mut host = TestHost::new().respond("chat", 200, &()).signal("decision", "7", &true).after(HOUR * 30);
//! host.flow::<Approval>(&event(&[], "")).unwrap();
//! assert_eq!((host.requests().len(), host.elapsed()), (1, HOUR * 30));
//! ```

mod journal;
mod records;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::journal::{Journal, Occurrence, Timeline};
use self::records::RecordStore;
use crate::export::bindings::forebay::connector::codecs::DecodedText;
use crate::export::bindings::forebay::connector::steps::Response;
use crate::log::Level;
use crate::step::{StepResult, drive};
use crate::{
    Blob, Connector, Context, Due, Event, Failure, Header, HttpRequest, HttpResponse, Output, Read, Reading, Signal,
    StateChange, StepErrorKind, Successor, Timestamp, Trigger,
};

const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);

/// Ends the test of a flow that continues as a new run for ever.
const SUCCESSORS_MAX: usize = 100_000;

/// Creates a first-attempt event with the given headers and body.
pub fn event(headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> Event {
    Event {
        id: "evt_0000000000007000800000000000000a".to_owned(),
        tenant: "test".to_owned(),
        route: "test".to_owned(),
        route_version: 1,
        source_key: None,
        dedup_key: "webhook-1".to_owned(),
        received_at: START,
        content_type: "application/json".to_owned(),
        headers: headers.iter().map(|(name, value)| Header::new(*name, *value)).collect(),
        body: body.into(),
        attempt: 1,
        trigger: Trigger::Webhook,
    }
}

/// Creates the event of a flow that the API or a parent has started.
pub fn start_event(flow: &str, input: &impl Serialize) -> Event {
    Event { route: flow.to_owned(), trigger: Trigger::Start, ..event(&[], json(input).body) }
}

/// Creates a blob, for example for the input of a child. It can be read on the current thread.
pub fn blob(bytes: impl Into<Vec<u8>>) -> Blob {
    let bytes = bytes.into();
    BLOBS.with_borrow_mut(|blobs| {
        let blob = Blob { id: format!("blob_{:032x}", blobs.len()), offset: 0, size: bytes.len() as u64 };
        blobs.insert(blob.id.clone(), bytes);
        blob
    })
}

/// A mock host for the events of one source. It keeps state, records, timers and signals between flows.
///
/// It enforces no limits, except the one given to [`Self::state_limit`].
#[derive(Debug, Clone, Default)]
pub struct TestHost {
    imports: Imports,
    readings: HashMap<(String, String), Vec<u8>>,
    provider: Option<Provider>,
    records: RecordStore,
    queued: VecDeque<Queued>,
    /// Signals and cancellations, with their delays from the start of the next flow.
    scheduled: Vec<(Duration, Occurrence)>,
    /// Whether the latest addition was to `scheduled`, rather than to `queued`.
    has_just_scheduled: bool,
    timeline: Timeline,
    /// The number of callback URLs so far.
    callbacks: u32,
    requests: Vec<SentRequest>,
    children: Vec<StartedChild>,
    successors: Vec<Successor>,
    signals: Vec<SentSignal>,
    answer: Option<HttpResponse>,
    state: Option<Vec<u8>>,
    timers: BTreeMap<String, (Timestamp, Event)>,
}

/// An attempt of a request that a flow has sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentRequest {
    /// Name of its destination, unless the flow has left the choice to the host.
    pub destination: Option<String>,
    /// Its method.
    pub method: String,
    /// Its path and query, or its absolute URL.
    pub path: String,
    /// Its headers.
    pub headers: Vec<Header>,
    /// Its body, including the content of blobs.
    pub body: Vec<u8>,
    /// The [timeout](crate::Request::timeout) that the flow has set.
    pub timeout: Option<Duration>,
    /// Whether the flow has dropped the request after this attempt began, and before it had ended.
    pub is_aborted: bool,
}

/// A child that a flow has started or called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartedChild {
    /// Name of its flow.
    pub flow: String,
    /// Its input, as JSON.
    pub input: Vec<u8>,
    /// Its source key.
    pub source_key: Option<String>,
}

/// A signal that a flow has sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentSignal {
    /// Its name.
    pub name: String,
    /// Its key.
    pub key: String,
    /// Its body, as JSON.
    pub body: Vec<u8>,
}

/// What the next step to a target leads to.
#[derive(Debug, Clone)]
struct Queued {
    target: Target,
    result: StepResult,
    latency: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Target {
    /// The name of a destination, or the start of an absolute URL.
    Destination(String),
    Flow(String),
    Callback,
}

/// The state behind [`crate::config`], [`crate::clock`], [`crate::random`] and [`crate::log`].
#[derive(Debug, Clone, Default)]
struct Imports {
    settings: HashMap<String, String>,
    /// Replaces the answer of `steps.state-limit`.
    state_limit: Option<Option<u32>>,
    now: Option<Timestamp>,
    random: u64,
    logged: Vec<(Level, String)>,
    tags: Vec<String>,
}

/// Mock provider, called with the reader name and the request.
type Provider = fn(&str, &HttpRequest) -> HttpResponse;

thread_local! {
    static HOST: RefCell<Imports> = RefCell::default();
    static BLOBS: RefCell<HashMap<String, Vec<u8>>> = RefCell::default();
}

impl TestHost {
    /// Creates a host with no settings or records.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a setting.
    pub fn setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.imports.settings.insert(name.into(), value.into());
        self
    }

    /// Limits the size of the state to this many bytes. `None` stands for a manifest without `[state]`.
    pub fn state_limit(mut self, bytes: Option<u32>) -> Self {
        self.imports.state_limit = Some(bytes);
        self
    }

    /// Adds a [record](Context::records).
    pub fn record(mut self, key: impl Into<String>, value: &impl Serialize) -> Self {
        self.records.put(key.into(), json(value).body);
        self
    }

    /// Adds the result of a batch read, which bypasses `encode_read` and `decode_read`.
    pub fn reading(mut self, reader: impl Into<String>, key: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.readings.insert((reader.into(), key.into()), value.into());
        self
    }

    /// Sets a mock provider for batch reads, which exercises the connector's `encode_read` and `decode_read`.
    pub fn provider(mut self, provider: fn(&str, &HttpRequest) -> HttpResponse) -> Self {
        self.provider = Some(provider);
        self
    }

    /// Queues a JSON response for the next step to `destination`, which may also be the start of an absolute URL.
    ///
    /// The body becomes a blob if the request asks for that, or if it exceeds the default of `limits.response_kib`.
    ///
    /// The statuses 408, 425, 429 and 5xx are retried as far as the request permits, if the destination has another
    /// queued response. The first retry follows after a second, and each further one after twice as long.
    pub fn respond(self, destination: &str, status: u16, body: &impl Serialize) -> Self {
        self.respond_with(destination, Ok(HttpResponse { status, ..json(body) }))
    }

    /// Queues any result for the next step to `destination`.
    pub fn respond_with(self, destination: &str, result: Result<HttpResponse, StepErrorKind>) -> Self {
        self.queue(Target::Destination(destination.to_owned()), result)
    }

    /// Marks the response that was queued last as having come from the target of a redirect.
    ///
    /// # Panics
    ///
    /// Panics if there is no such response.
    pub fn redirected_to(mut self, target: &str) -> Self {
        let last = self.queued.back_mut().and_then(|queued| queued.result.as_mut().ok());
        last.expect("`redirected_to` should follow a response").redirected_to = Some(target.to_owned());
        self
    }

    /// Queues the result of the next [call](Context::call) to `flow`.
    ///
    /// Children do not run. Test their flows separately, with [`start_event`].
    pub fn child(self, flow: &str, result: &impl Serialize) -> Self {
        self.queue(Target::Flow(flow.to_owned()), Ok(json(result)))
    }

    /// Queues a failure of the next [call](Context::call) to `flow`.
    pub fn child_error(self, flow: &str, kind: StepErrorKind) -> Self {
        self.queue(Target::Flow(flow.to_owned()), Err(kind))
    }

    /// Queues a JSON request to the next [callback URL](Context::callback) that a flow creates.
    pub fn callback(self, body: &impl Serialize) -> Self {
        self.queue(Target::Callback, Ok(json(body)))
    }

    /// Queues any request to the next callback URL that a flow creates.
    pub fn callback_with(self, Signal { headers, body }: Signal) -> Self {
        self.queue(Target::Callback, Ok(HttpResponse { status: 200, headers, body }))
    }

    /// Sends a JSON signal when the next flow starts.
    pub fn signal(self, name: &str, key: &str, body: &impl Serialize) -> Self {
        self.schedule(Occurrence::Signal((name.to_owned(), key.to_owned()), response(json(body))))
    }

    /// Sends any signal when the next flow starts.
    pub fn signal_with(self, name: &str, key: &str, Signal { headers, body }: Signal) -> Self {
        self.schedule(Occurrence::Signal(
            (name.to_owned(), key.to_owned()),
            response(HttpResponse { status: 200, headers, body }),
        ))
    }

    /// Cancels the next flow when it first waits. Requests in flight still get their responses.
    pub fn cancel(self) -> Self {
        self.schedule(Occurrence::Cancellation)
    }

    /// Delays what was added last. The clock advances accordingly, which decides races.
    ///
    /// The delay of a response, a child's result or a callback counts from its step. That of a signal or a cancellation
    /// counts from the start of the next flow. Steps that end at the same time complete in the order in which they started.
    ///
    /// # Panics
    ///
    /// Panics if there is nothing to delay.
    pub fn after(mut self, delay: Duration) -> Self {
        let last = if self.has_just_scheduled {
            self.scheduled.last_mut().map(|(delay, _)| delay)
        } else {
            self.queued.back_mut().map(|queued| &mut queued.latency)
        };
        *last.expect("`after` should follow what it delays") = delay;
        self
    }

    fn queue(mut self, target: Target, result: Result<HttpResponse, StepErrorKind>) -> Self {
        let result = result.map(response).map_err(|kind| (kind, format!("{kind:?}")));
        self.queued.push_back(Queued { target, result, latency: Duration::ZERO });
        self.has_just_scheduled = false;
        self
    }

    fn schedule(mut self, occurrence: Occurrence) -> Self {
        self.scheduled.push((Duration::ZERO, occurrence));
        self.has_just_scheduled = true;
        self
    }

    /// Returns the children that flows have started or called so far.
    pub fn children(&self) -> &[StartedChild] {
        &self.children
    }

    /// Returns the runs as which flows have [continued](Context::continue_as) so far.
    pub fn successors(&self) -> &[Successor] {
        &self.successors
    }

    /// Returns all records. Panics if one does not match `T`.
    pub fn records<T: DeserializeOwned>(&self) -> BTreeMap<String, T> {
        self.records.values()
    }

    /// Returns the signals that flows have sent so far.
    pub fn sent_signals(&self) -> &[SentSignal] {
        &self.signals
    }

    /// Returns the number of signals and callback requests that no flow has consumed, including those yet to arrive.
    pub fn unconsumed_signals(&self) -> usize {
        self.timeline.unconsumed_signals()
    }

    /// Returns what the latest flow has [responded](Context::respond).
    pub fn answer(&self) -> Option<&HttpResponse> {
        self.answer.as_ref()
    }

    /// Returns how far the clock is past the `received_at` that [`event`] sets.
    pub fn elapsed(&self) -> Duration {
        let millis = self.imports.now.unwrap_or(START).as_millis() - START.as_millis();
        Duration::from_millis(millis.try_into().unwrap_or(0))
    }

    /// Returns the requests that flows have sent so far.
    pub fn requests(&self) -> &[SentRequest] {
        &self.requests
    }

    /// Returns the source's state. Panics if it does not match `T`.
    pub fn state<T: DeserializeOwned>(&self) -> Option<T> {
        self.state.as_ref().map(|state| serde_json::from_slice(state).expect("the state should match the type"))
    }

    /// Returns the distinct tags that flows have added so far.
    pub fn tags(&self) -> &[String] {
        &self.imports.tags
    }

    /// Returns the lines logged so far.
    pub fn logged(&self) -> &[(Level, String)] {
        &self.imports.logged
    }

    /// Runs a flow to its end and commits its state and timers. Returns `None` if it ignores the event.
    ///
    /// Its successors run too. The output is that of the last run, with the messages of all.
    ///
    /// # Panics
    ///
    /// Panics if a request has no queued response, a call has no queued result, or the flow responds twice.
    pub fn flow<C: Connector>(&mut self, event: &Event) -> Result<Option<Output>, Failure> {
        let result = self.run_with_successors::<C>(event.clone());
        self.timeline.forget_cancellations();
        Ok(Some(result?).filter(|output| !output.ignored))
    }

    fn run_with_successors<C: Connector>(&mut self, mut event: Event) -> Result<Output, Failure> {
        let mut messages = Vec::new();
        for _ in 0..SUCCESSORS_MAX {
            let mut output = self.run::<C>(&event)?;
            messages.append(&mut output.messages);
            let Some(successor) = output.successor else { return Ok(Output { messages, ..output }) };
            event = Event {
                route: successor.flow.clone(),
                body: successor.input.clone(),
                received_at: self.imports.now.unwrap_or(START),
                tenant: event.tenant,
                source_key: event.source_key,
                ..start_event("", &())
            };
            self.successors.push(successor);
        }
        panic!("the flow has continued as a new run {SUCCESSORS_MAX} times; end it with `cancel`")
    }

    fn run<C: Connector>(&mut self, event: &Event) -> Result<Output, Failure> {
        let now = self.imports.now.map_or(event.received_at, |now| now.max(event.received_at));
        self.imports.now = Some(now);
        let result = self.execute::<C>(event);
        self.imports = HOST.take();
        let output = result?;
        let now = self.imports.now.unwrap_or(now);
        match &output.state {
            StateChange::Keep => {}
            StateChange::Set(state) => self.state = Some(state.clone()),
            StateChange::Delete => self.state = None,
        }
        for (name, timer) in &output.timers {
            self.timers.remove(name);
            let Some(timer) = timer else { continue };
            let due = due_time(timer.due, now);
            let event = Event { trigger: Trigger::Timer(name.clone()), body: timer.body.clone(), ..event.clone() };
            self.timers.insert(name.clone(), (due, event));
        }
        Ok(output)
    }

    /// Advances the clock, runs the timers that become due, and returns the outputs of those that are not ignored.
    pub fn advance<C: Connector>(&mut self, duration: Duration) -> Result<Vec<Output>, Failure> {
        let end = self.imports.now.unwrap_or(START) + duration;
        let mut outputs = Vec::new();
        while let Some((name, (due, event))) = self.timers.clone().into_iter().min_by_key(|(_, (due, _))| *due)
            && due <= end
        {
            self.timers.remove(&name);
            self.imports.now = self.imports.now.max(Some(due));
            outputs.extend(self.flow::<C>(&event)?);
        }
        self.imports.now = self.imports.now.max(Some(end));
        Ok(outputs)
    }

    fn execute<C: Connector>(&mut self, event: &Event) -> Result<Output, Failure> {
        HOST.set(self.imports.clone());
        let reads = C::prepare(&Context::new(event.clone(), self.state.clone(), Vec::new()))?;
        let readings = resolve_reads::<C>(reads, self.readings.clone(), self.provider)?;
        let state = self.state.clone();
        let started_at = now();
        let imports = HOST.take();
        let mut journal = Journal::new(self, started_at);
        loop {
            HOST.set(imports.clone());
            match drive::<C>(&Context::new(event.clone(), state.clone(), readings.clone()), &mut journal) {
                Err(Failure::RetryStep { index, .. }) => journal.retry(index),
                result => return journal.close(result),
            }
        }
    }

    fn take(&mut self, is_wanted: impl Fn(&Target) -> bool) -> Option<Queued> {
        let index = self.queued.iter().position(|queued| is_wanted(&queued.target))?;
        self.queued.remove(index)
    }
}

fn response(HttpResponse { status, headers, body }: HttpResponse) -> Response {
    Response { status, headers: headers.into_iter().map(Into::into).collect(), body, blob: None, redirected_to: None }
}

fn json(body: &impl Serialize) -> HttpResponse {
    HttpResponse::json_body(200, body).expect("the body should serialize")
}

fn due_time(due: Due, now: Timestamp) -> Timestamp {
    match due {
        Due::Now => now,
        Due::After(delay) => now + delay,
        Due::At(time) => time.max(now),
    }
}

fn resolve_reads<C: Connector>(
    reads: Vec<Read>,
    mut records: HashMap<(String, String), Vec<u8>>,
    provider: Option<Provider>,
) -> Result<Vec<Reading>, Failure> {
    let mut readings = Vec::new();
    for Read { reader, keys } in reads {
        if let Some(provider) = provider {
            let response = provider(&reader, &C::encode_read(&reader, &keys)?);
            let found = C::decode_read(&reader, &keys, &response)?;
            records.extend(found.into_iter().map(|(key, value)| ((reader.clone(), key), value)));
        }
        for key in keys {
            let value = records.get(&(reader.clone(), key.clone())).cloned();
            readings.push(Reading { reader: reader.clone(), key, value });
        }
    }
    Ok(readings)
}

pub(crate) fn read_blob(id: &str, offset: u64, length: u32) -> Vec<u8> {
    BLOBS.with_borrow(|blobs| {
        let bytes = blobs.get(id).expect("the blob should come from a response or from `testing::blob`");
        let rest = bytes.get(offset as usize..).unwrap_or_default();
        rest[..rest.len().min(length as usize)].to_vec()
    })
}

pub(crate) fn decode_text(label: &str, bytes: &[u8]) -> Option<DecodedText> {
    let encoding = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes())?;
    let (text, is_lossy) = encoding.decode_without_bom_handling(bytes);
    Some(DecodedText { encoding: encoding.name().to_ascii_lowercase(), text: text.into_owned(), is_lossy })
}

pub(crate) fn log(level: Level, message: &str) {
    HOST.with(|host| host.borrow_mut().logged.push((level, message.to_owned())));
}

pub(crate) fn tag(tag: &str) {
    HOST.with_borrow_mut(|host| {
        if !host.tags.iter().any(|known| known == tag) {
            host.tags.push(tag.to_owned());
        }
    });
}

pub(crate) fn setting(name: &str) -> Option<String> {
    HOST.with(|host| host.borrow().settings.get(name).cloned())
}

pub(crate) fn state_limit() -> Option<u32> {
    HOST.with_borrow(|host| host.state_limit).unwrap_or(Some(u32::MAX))
}

pub(crate) fn now() -> Timestamp {
    HOST.with(|host| host.borrow().now).unwrap_or(START)
}

/// Returns the next number of a fixed [SplitMix64](https://prng.di.unimi.it/splitmix64.c) sequence.
pub(crate) fn random() -> u64 {
    HOST.with(|host| {
        let mut host = host.borrow_mut();
        host.random = host.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (host.random ^ (host.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}
