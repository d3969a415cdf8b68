//! Helpers for testing a connector natively: build an [`event`] and run it with a [`TestHost`] in a plain `#[test]`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::log::Level;
use crate::step::{Step, StepHost, StepResult, drive};
use crate::{
    Connector, Context, Due, Event, Failure, Header, HttpRequest, HttpResponse, Output, Read, Reading, StateChange,
    StepErrorKind, Timestamp, Trigger,
};

const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);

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

/// A mock host for the events of one source. It keeps state and timers between flows, and enforces no limits.
#[derive(Debug, Clone, Default)]
pub struct TestHost {
    imports: Imports,
    records: HashMap<(String, String), Vec<u8>>,
    provider: Option<Provider>,
    responses: VecDeque<QueuedResponse>,
    requests: Vec<(String, HttpRequest)>,
    state: Option<Vec<u8>>,
    timers: BTreeMap<String, (Timestamp, Event)>,
}

#[derive(Debug, Clone)]
struct QueuedResponse {
    destination: String,
    result: StepResult,
    latency: Duration,
}

/// The steps of one flow, which is replayed whenever it retries one.
struct Journal<'a> {
    host: &'a mut TestHost,
    /// Results and their times of arrival, by handle.
    finished: HashMap<u32, (StepResult, Timestamp)>,
    /// The time of the latest retry. Nothing is sent earlier.
    retried_at: Timestamp,
    started: u32,
    /// Times of arrival and handles of the steps that have not completed.
    outstanding: BTreeSet<(Timestamp, u32)>,
}

/// The state behind [`crate::config`], [`crate::clock`], [`crate::random`] and [`crate::log`].
#[derive(Debug, Clone, Default)]
struct Imports {
    settings: HashMap<String, String>,
    now: Option<Timestamp>,
    random: u64,
    logged: Vec<(Level, String)>,
}

/// Mock provider, called with the reader name and the request.
type Provider = fn(&str, &HttpRequest) -> HttpResponse;

thread_local! {
    static HOST: RefCell<Imports> = RefCell::default();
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

    /// Adds a record that is returned directly, bypassing `encode_read` and `decode_read`.
    pub fn record(mut self, reader: impl Into<String>, key: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.records.insert((reader.into(), key.into()), value.into());
        self
    }

    /// Sets a mock provider for batch reads, which exercises the connector's `encode_read` and `decode_read`.
    pub fn provider(mut self, provider: fn(&str, &HttpRequest) -> HttpResponse) -> Self {
        self.provider = Some(provider);
        self
    }

    /// Queues a JSON response for the next step to `destination`.
    pub fn respond(self, destination: &str, status: u16, body: &impl Serialize) -> Self {
        self.respond_with(destination, Ok(HttpResponse::json_body(status, body).expect("the body should serialize")))
    }

    /// Queues any result for the next step to `destination`.
    pub fn respond_with(mut self, destination: &str, result: Result<HttpResponse, StepErrorKind>) -> Self {
        let result = result.map_err(|kind| (kind, format!("{kind:?}")));
        self.responses.push_back(QueuedResponse {
            destination: destination.to_owned(),
            result,
            latency: Duration::ZERO,
        });
        self
    }

    /// Makes the result that was queued last arrive `latency` after its request, and advances the clock accordingly.
    ///
    /// This decides races. Steps whose results arrive at the same time complete in the order in which they started.
    ///
    /// # Panics
    ///
    /// Panics if no result is queued.
    pub fn after(mut self, latency: Duration) -> Self {
        self.responses.back_mut().expect("`after` should follow `respond`").latency = latency;
        self
    }

    /// Returns the destination and request of every step so far.
    pub fn requests(&self) -> &[(String, HttpRequest)] {
        &self.requests
    }

    /// Returns the source's state. Panics if it does not match `T`.
    pub fn state<T: DeserializeOwned>(&self) -> Option<T> {
        self.state.as_ref().map(|state| serde_json::from_slice(state).expect("the state should match the type"))
    }

    /// Returns the lines logged so far.
    pub fn logged(&self) -> &[(Level, String)] {
        &self.imports.logged
    }

    /// Runs a flow to its end and commits its state and timers. Returns `None` if it ignores the event.
    ///
    /// # Panics
    ///
    /// Panics if a step has no queued response.
    pub fn flow<C: Connector>(&mut self, event: &Event) -> Result<Option<Output>, Failure> {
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
            let due = match timer.due {
                Due::Now => now,
                Due::After(delay) => now + delay,
                Due::At(time) => time.max(now),
            };
            let event = Event { trigger: Trigger::Timer(name.clone()), body: timer.body.clone(), ..event.clone() };
            self.timers.insert(name.clone(), (due, event));
        }
        Ok(Some(output).filter(|output| !output.ignored))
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
        let readings = resolve_reads::<C>(reads, self.records.clone(), self.provider)?;
        let (state, retried_at) = (self.state.clone(), now());
        let imports = HOST.take();
        let mut journal =
            Journal { host: self, finished: HashMap::new(), retried_at, started: 0, outstanding: BTreeSet::new() };
        loop {
            HOST.set(imports.clone());
            let result = drive::<C>(&Context::new(event.clone(), state.clone(), readings.clone()), &mut journal);
            let Err(Failure::RetryStep { index, .. }) = result else { return result };
            journal.retry(index);
        }
    }

    fn answer(&mut self, Step { destination, request, .. }: Step) -> QueuedResponse {
        let Some(index) = self.responses.iter().position(|response| response.destination == destination) else {
            panic!("no response is queued for {} {} to `{destination}`", request.method, request.path)
        };
        self.requests.push((destination, request));
        self.responses.remove(index).expect("the index was just found")
    }
}

impl Journal<'_> {
    /// Forgets the result of a step, and prepares a replay.
    fn retry(&mut self, handle: u32) {
        self.finished.remove(&handle);
        self.retried_at = now();
        self.started = 0;
        self.outstanding.clear();
    }
}

impl StepHost for Journal<'_> {
    fn start(&mut self, step: Step) -> u32 {
        let handle = self.started;
        self.started += 1;
        let (_, at) = self.finished.entry(handle).or_insert_with(|| {
            let QueuedResponse { result, latency, .. } = self.host.answer(step);
            (result, now().max(self.retried_at) + latency)
        });
        self.outstanding.insert((*at, handle));
        handle
    }

    fn next(&mut self) -> (u32, StepResult) {
        let (at, handle) = self.outstanding.pop_first().expect("a flow waits only if a step is outstanding");
        HOST.with_borrow_mut(|host| host.now = host.now.max(Some(at)));
        (handle, self.finished[&handle].0.clone())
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

pub(crate) fn log(level: Level, message: &str) {
    HOST.with(|host| host.borrow_mut().logged.push((level, message.to_owned())));
}

pub(crate) fn setting(name: &str) -> Option<String> {
    HOST.with(|host| host.borrow().settings.get(name).cloned())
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
