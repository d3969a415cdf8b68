//! Tests a connector in a plain `#[test]`: build an [`event`], and run it with a [`TestHost`].
//!
//! The first test has `forebay`, which must be on the `PATH`, build the pack. Flows then run in that pack, under its
//! manifest's limits and the host's own rules for retries, timeouts and cancellation.
//!
//! A flow runs to its end in one call, on a simulated clock. Say beforehand what will happen to it, and when:
//!
//! ```no_run
//! # use std::time::Duration;
//! # use forebay_sdk::testing::{TestHost, event};
//! const HOUR: Duration = Duration::from_secs(3_600);
//!
//! let mut host = TestHost::new().respond("chat", 200, &()).signal("decision", "7", &true).after(HOUR * 30);
//! host.flow(&event(&[], r#"{"expense":7}"#)).unwrap();
//! assert_eq!((host.requests().len(), host.elapsed()), (1, HOUR * 30));
//! ```

#[cfg(not(target_arch = "wasm32"))]
pub(crate) mod native;
mod process;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

#[cfg(not(target_arch = "wasm32"))]
pub use self::native::blob;
pub use self::report::{RunFailure, SentRequest, SentSignal, StartedChild};
use self::report::{bytes, list, optional_text, text};
use crate::collect::SourceRules;
use crate::log::Level;
use crate::time::millis;
use crate::{
    Collect, Event, Header, HttpResponse, Output, Signal, StepErrorKind, Successor, Timestamp, Trigger, WhenRunning,
};

/// The time at which a host's clock begins.
const START: Timestamp = Timestamp::from_millis(1_700_000_000_000);

/// Creates a webhook. Set its `route` if the pack has several.
///
/// A [`TestHost`] assigns the IDs and times itself, and the route extracts the keys and chooses the headers to keep.
pub fn event(headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> Event {
    Event {
        id: "evt_0000000000007000800000000000000a".to_owned(),
        tenant: "test".to_owned(),
        route: String::new(),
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
    Event { route: flow.to_owned(), trigger: Trigger::Start, ..event(&[], json_response(input).body) }
}

/// A host for one tenant, with stubs in place of APIs. It keeps state, records, timers and signals between flows.
///
/// Its destinations have the default settings and no credentials. It does not run a failed flow again.
#[derive(Debug)]
pub struct TestHost {
    id: u64,
    /// What has not been sent to the host yet.
    commands: Vec<Value>,
    /// The number of the latest callback URL that has been given a request.
    callbacks: usize,
    /// The host's latest answer, which describes everything that has happened so far. A *run* in it is one execution of
    /// a flow, identified by its index. A *successor* is the run that takes over after `continue_as`.
    report: Value,
    requests: Vec<SentRequest>,
    /// The index of the run of the latest event.
    latest: usize,
    /// The runs of timers whose outcomes the test has been given.
    seen_timers: BTreeSet<usize>,
    /// The connection of the events to come.
    connection: Option<String>,
    /// The rules of the started flows to come.
    rules: SourceRules,
}

impl TestHost {
    /// Creates a host with the manifest's settings and no records.
    pub fn new() -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self {
            id,
            commands: Vec::new(),
            callbacks: 0,
            report: Value::Null,
            requests: Vec::new(),
            latest: 0,
            seen_timers: BTreeSet::new(),
            connection: None,
            rules: SourceRules::default(),
        }
    }

    /// Overrides one of the manifest's settings.
    pub fn setting(self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.with(json!({ "setting": { "name": name.into(), "value": value.into() } }))
    }

    /// Gives the tenant these connections to `app`, with the IDs `APP.1`, `APP.2` and so on.
    ///
    /// Otherwise it has one named `default` to each app in `pack.toml`. A destination uses the app of its own name.
    pub fn connections(self, app: &str, names: &[&str]) -> Self {
        self.with(json!({ "connections": { "app": app, "names": names } }))
    }

    /// Gives the events and records that follow to the connection of this name or ID.
    pub fn connection(mut self, connection: impl Into<String>) -> Self {
        self.connection = Some(connection.into());
        self
    }

    /// Starts the flows of the [`start_event`]s that follow with `collect`. They need a `source_key`.
    pub fn collect(mut self, collect: Collect) -> Self {
        self.rules.collect = Some(collect);
        self
    }

    /// Like [`Self::collect`], for `when_running`.
    pub fn when_running(mut self, rule: WhenRunning) -> Self {
        self.rules.when_running = Some(rule);
        self
    }

    /// Delivers another event just before the next flow starts, or [`after`](Self::after) that, as in a burst.
    pub fn event(self, event: &Event) -> Self {
        let command = self.deliver(event);
        self.with(command)
    }

    fn deliver(&self, event: &Event) -> Value {
        let mut entry = entry(event);
        entry["connection"] = self.connection.clone().into();
        if event.trigger == Trigger::Start {
            entry["collect"] = json!(self.rules.collect);
            entry["when_running"] = json!(self.rules.when_running);
        }
        play(entry)
    }

    /// Adds a [record](crate::Context::records).
    pub fn record(self, key: impl Into<String>, value: &impl Serialize) -> Self {
        let json = serde_json::to_string(value).expect("the value should serialize");
        let command = json!({ "record": { "key": key.into(), "json": json, "connection": self.connection } });
        self.with(command)
    }

    /// Queues a JSON response for the next attempt to a destination or a reader, or to a URL that starts with `to`.
    ///
    /// If the host retries that status, or the response comes [after](Self::after) the request's timeout, the next
    /// attempt needs another.
    pub fn respond(self, to: &str, status: u16, body: &impl Serialize) -> Self {
        self.respond_with(to, Ok(HttpResponse { status, ..json_response(body) }))
    }

    /// Queues any response, or an error that ends the step.
    ///
    /// # Panics
    ///
    /// Panics for [`StepErrorKind::Conflict`], which only records can have.
    pub fn respond_with(self, to: &str, result: Result<HttpResponse, StepErrorKind>) -> Self {
        let response = match result {
            Ok(HttpResponse { status, headers, body }) => with_content(json!({ "status": status }), &headers, &body),
            Err(StepErrorKind::Status(status)) => json!({ "status": status }),
            Err(StepErrorKind::Uncertain) => json!({ "error": "uncertain" }),
            Err(StepErrorKind::Failed) => json!({ "error": "failed" }),
            Err(StepErrorKind::Expired) => json!({ "error": "expired" }),
            Err(StepErrorKind::Cancelled) => json!({ "error": "cancelled" }),
            Err(StepErrorKind::TooLarge) => json!({ "error": "too_large" }),
            Err(StepErrorKind::TimedOut) => json!({ "error": "timed_out" }),
            Err(StepErrorKind::Refused) => json!({ "error": "refused" }),
            Err(StepErrorKind::Conflict) => panic!("to cause a conflict, add a `record`"),
        };
        self.with(json!({ "respond": { "to": to, "response": response } }))
    }

    /// Marks the response that was just queued as having come from the target of a redirect.
    ///
    /// # Panics
    ///
    /// Panics if there is no such response.
    pub fn redirected_to(mut self, target: &str) -> Self {
        let response = self.commands.last_mut().and_then(|command| command.pointer_mut("/respond/response"));
        response.expect("`redirected_to` should follow a response")["redirected_to"] = target.into();
        self
    }

    /// Queues the result of the next [call](crate::Context::call) to `flow`. Children of other flows really run.
    pub fn child(self, flow: &str, result: &impl Serialize) -> Self {
        self.respond(&format!("flow:{flow}"), 200, result)
    }

    /// Queues a failure of the next call to `flow`.
    pub fn child_error(self, flow: &str, kind: StepErrorKind) -> Self {
        self.respond_with(&format!("flow:{flow}"), Err(kind))
    }

    /// Queues a JSON request to the next [callback URL](crate::Context::callback) that a flow creates.
    pub fn callback(self, body: &impl Serialize) -> Self {
        let HttpResponse { headers, body, .. } = json_response(body);
        self.callback_with(Signal { headers, body })
    }

    /// Queues any request to the next callback URL that a flow creates.
    pub fn callback_with(mut self, Signal { headers, body }: Signal) -> Self {
        // The URL does not exist yet, so it is named by its number in the order of creation, counting from 1.
        self.callbacks = self.callbacks.max(list(&self.report["callbacks"]).len()) + 1;
        let entry = with_content(json!({ "callback": self.callbacks }), &headers, &body);
        self.with(play(entry))
    }

    /// Sends a JSON signal just before the next flow starts.
    pub fn signal(self, name: &str, key: &str, body: &impl Serialize) -> Self {
        let HttpResponse { headers, body, .. } = json_response(body);
        self.signal_with(name, key, Signal { headers, body })
    }

    /// Sends any signal just before the next flow starts.
    pub fn signal_with(self, name: &str, key: &str, Signal { headers, body }: Signal) -> Self {
        self.with(play(with_content(json!({ "signal": name, "key": key }), &headers, &body)))
    }

    /// Cancels the next flow when it first needs time to pass. Requests in flight still get their responses.
    pub fn cancel(self) -> Self {
        let run = self.runs().len();
        self.with(json!({ "after": [0, { "cancel": { "run": run, "force": false } }] }))
    }

    /// Delays what was just added. The clock advances accordingly, which decides races.
    ///
    /// The delay of a response or a child's result counts from its attempt, and any other from the start of the next flow.
    ///
    /// # Panics
    ///
    /// Panics if there is nothing to delay.
    pub fn after(mut self, delay: Duration) -> Self {
        match self.commands.last_mut() {
            Some(command) if command["respond"].is_object() => {
                command["respond"]["response"]["after"] = format!("{}ms", millis(delay)).into();
            }
            Some(command) if command["after"].is_array() => command["after"][0] = millis(delay).into(),
            _ => panic!("`after` should follow what it delays"),
        }
        self
    }

    fn with(mut self, command: Value) -> Self {
        self.commands.push(command);
        self
    }

    /// Runs the flow of an event and its successors to the end. Returns `None` if it is ignored, or is only a signal.
    ///
    /// The output is that of the last run, with the messages of all. That includes each event of a batched webhook.
    ///
    /// # Errors
    ///
    /// Returns the failure of the first run that fails or is cancelled, or of a timer that has failed meanwhile.
    ///
    /// # Panics
    ///
    /// Panics if the pack does not build, an attempt has no response, or the flow waits for something that never comes.
    #[track_caller]
    pub fn flow(&mut self, event: &Event) -> Result<Option<Output>, RunFailure> {
        // A cancellation must follow the event that creates its run.
        let cancellations = Vec::from_iter(self.commands.extract_if(.., |it| it["after"][1]["cancel"].is_object()));
        self.commands.push(self.deliver(event));
        self.commands.extend(cancellations);
        self.exchange();
        // These are the runs that the event has created. A route can split a batched webhook into several.
        let submitted = Vec::from_iter(list(&self.report["submitted"]).iter().filter_map(index));
        self.latest = submitted.last().copied().unwrap_or(self.latest);
        self.seen_timers.extend(&submitted);
        self.commands.push(json!({ "finish": submitted }));
        self.exchange();
        let mut last: Option<Output> = None;
        for first in submitted {
            for run in std::iter::successors(Some(first), |run| index(&self.runs()[*run]["successor"])) {
                let mut output = report::outcome(&self.runs()[run])?;
                if !output.ignored {
                    output.messages.splice(..0, last.into_iter().flat_map(|earlier| earlier.messages));
                    last = Some(output);
                }
            }
        }
        self.take_timers(&["failed"])?;
        Ok(last)
    }

    /// Advances the clock, and returns the outputs of the timers that have run since its last call, unless they are ignored.
    ///
    /// # Errors
    ///
    /// Returns the failure of the first of those runs that fails.
    #[track_caller]
    pub fn advance(&mut self, duration: Duration) -> Result<Vec<Output>, RunFailure> {
        self.commands.push(json!({ "advance": millis(duration) }));
        self.exchange();
        self.take_timers(&["succeeded", "failed", "cancelled"])
    }

    /// Returns the outputs of the timers' runs that have one of these statuses. Each run is reported only once.
    fn take_timers(&mut self, statuses: &[&str]) -> Result<Vec<Output>, RunFailure> {
        let mut outputs = Vec::new();
        for (index, run) in list(&self.report["runs"]).iter().enumerate() {
            if run["is_timer"] == true && statuses.contains(&&*text(&run["status"])) && self.seen_timers.insert(index) {
                outputs.push(report::outcome(run)?);
            }
        }
        outputs.retain(|output| !output.ignored);
        Ok(outputs)
    }

    #[track_caller]
    fn exchange(&mut self) {
        match process::call(&json!({ "host": self.id, "commands": std::mem::take(&mut self.commands) })) {
            Ok(report) => self.report = report,
            Err(error) => panic!("{error}"),
        }
        self.requests = list(&self.report["requests"]).iter().map(report::request).collect();
    }

    fn runs(&self) -> &[Value] {
        list(&self.report["runs"])
    }

    fn steps(&self, kinds: &[&str]) -> impl Iterator<Item = &Value> {
        let steps = self.runs().iter().flat_map(|run| list(&run["steps"]));
        steps.filter(|step| kinds.iter().any(|kind| step["kind"] == *kind))
    }

    /// Returns every attempt of the requests that flows have sent so far, and the batch reads.
    pub fn requests(&self) -> &[SentRequest] {
        &self.requests
    }

    /// Returns the children that flows have started or called so far.
    pub fn children(&self) -> Vec<StartedChild> {
        let child = |step: &Value| StartedChild {
            flow: text(&step["name"]),
            input: bytes(&step["body"]),
            source_key: optional_text(&step["key"]),
        };
        self.steps(&["start", "call"]).map(child).collect()
    }

    /// Returns the executions as which flows have [continued](crate::Context::continue_as) so far.
    pub fn successors(&self) -> Vec<Successor> {
        let continued = self.runs().iter().filter(|run| !run["successor"].is_null());
        let steps = continued.filter_map(|run| list(&run["steps"]).last());
        steps.map(|step| Successor { flow: text(&step["name"]), input: bytes(&step["body"]) }).collect()
    }

    /// Returns the signals that flows have sent so far.
    pub fn sent_signals(&self) -> Vec<SentSignal> {
        let signal = |step: &Value| SentSignal {
            name: text(&step["name"]),
            key: text(&step["key"]),
            body: bytes(&step["body"]),
        };
        self.steps(&["signal"]).map(signal).collect()
    }

    /// Returns the number of signals and callback requests that have arrived, and that no flow has consumed.
    pub fn unconsumed_signals(&self) -> usize {
        list(&self.report["signals"]).len()
    }

    /// Returns the number of responses that were left after the latest flow. Unlike in a fixture, they are no error.
    pub fn unused_responses(&self) -> usize {
        index(&self.report["unused_responses"]).unwrap_or(0)
    }

    /// Returns what the latest flow has [responded](crate::Context::respond).
    pub fn answer(&self) -> Option<HttpResponse> {
        list(&self.runs().get(self.latest)?["steps"]).iter().find_map(|step| {
            // Only the step of `respond` has a status in the report.
            let status = step["status"].as_u64()? as u16;
            Some(HttpResponse { status, headers: report::headers(&step["headers"]), body: bytes(&step["body"]) })
        })
    }

    /// Returns the records of the tenant and its connections named `default`. Panics if one does not match `T`.
    pub fn records<T: DeserializeOwned>(&self) -> BTreeMap<String, T> {
        report::records(&self.report["records"])
    }

    /// Returns the records of the connection with this ID. Panics if one does not match `T`.
    pub fn records_of<T: DeserializeOwned>(&self, connection: &str) -> BTreeMap<String, T> {
        report::records(&self.report["connection_records"][connection])
    }

    /// Returns the state of the latest event's source. Panics if it does not match `T`.
    pub fn state<T: DeserializeOwned>(&self) -> Option<T> {
        let source = &self.runs().get(self.latest)?["source_key"];
        let pair = list(&self.report["states"]).iter().find(|pair| pair[0] == *source)?;
        Some(serde_json::from_slice(&bytes(&pair[1])).expect("the state should match the type"))
    }

    /// Returns how much simulated time has passed.
    pub fn elapsed(&self) -> Duration {
        Duration::from_millis(self.report["now"].as_i64().map_or(0, |now| now.abs_diff(START.as_millis())))
    }

    /// Returns the tags that flows have added so far, run by run.
    pub fn tags(&self) -> Vec<String> {
        self.runs().iter().flat_map(|run| list(&run["tags"])).map(text).collect()
    }

    /// Returns the [progress](crate::Context::progress) of the latest flow and its successors. Panics if it does not match `T`.
    pub fn progress<T: DeserializeOwned>(&self) -> Option<T> {
        let mut run = self.runs().get(self.latest)?;
        while let Some(successor) = index(&run["successor"]) {
            run = &self.runs()[successor];
        }
        if run["progress"].is_null() {
            return None;
        }
        Some(serde_json::from_slice(&bytes(&run["progress"])).expect("the progress should match the type"))
    }

    /// Returns the values that flows have [emitted](crate::Context::emit) under `name` so far, run by run. Panics if one
    /// does not match `T`.
    pub fn emitted<T: DeserializeOwned>(&self, name: &str) -> Vec<T> {
        let pairs = self.runs().iter().flat_map(|run| list(&run["emitted"])).filter(|pair| pair[0] == name);
        pairs.map(|pair| serde_json::from_slice(&bytes(&pair[1])).expect("the value should match the type")).collect()
    }

    /// Returns the lines that flows have logged so far, run by run.
    pub fn logged(&self) -> Vec<(Level, String)> {
        let lines = self.runs().iter().flat_map(|run| list(&run["log"]));
        lines.map(|line| (text(&line[0]).parse().unwrap_or(Level::Info), text(&line[1]))).collect()
    }
}

impl Default for TestHost {
    fn default() -> Self {
        Self::new()
    }
}

/// Prints the log, which `cargo test` shows for a test that fails.
impl Drop for TestHost {
    fn drop(&mut self) {
        for (level, line) in self.logged() {
            println!("{level}: {line}");
        }
        if !self.report.is_null() {
            // A request without commands makes the shared `forebay` process discard this host.
            _ = process::call(&json!({ "host": self.id }));
        }
    }
}

/// Returns the command that delivers an event, a signal or a callback request without a delay.
fn play(entry: Value) -> Value {
    json!({ "after": [0, { "play": entry }] })
}

/// Describes an event in the format of fixtures, the files of inputs for `forebay pack test`. They have a field for the
/// query, which an `Event` has in the header `forebay-query`.
fn entry(event: &Event) -> Value {
    let route = (!event.route.is_empty()).then_some(&event.route);
    let mut entry = match &event.trigger {
        Trigger::Schedule => return json!({ "schedule": event.route }),
        Trigger::Start => json!({ "flow": event.route }),
        Trigger::Timer(name) => json!({ "timer": name, "route": route }),
        Trigger::Webhook => json!({ "route": route }),
    };
    entry["source"] = event.source_key.clone().into();
    entry["query"] = event.header("forebay-query").into();
    let mut headers = event.headers.clone();
    headers.retain(|header| header.name != "forebay-query");
    if event.header("content-type").is_none() && !event.content_type.is_empty() {
        headers.push(Header::new("content-type", &event.content_type));
    }
    with_content(entry, &headers, &event.body)
}

fn with_content(mut object: Value, headers: &[Header], body: &[u8]) -> Value {
    let mut lists = BTreeMap::<_, Vec<_>>::new();
    for Header { name, value } in headers {
        lists.entry(name).or_default().push(String::from_utf8_lossy(value));
    }
    object["headers"] = json!(lists);
    object["body_base64"] = BASE64_STANDARD.encode(body).into();
    object
}

fn json_response(body: &impl Serialize) -> HttpResponse {
    HttpResponse::json_body(200, body).expect("the body should serialize")
}

fn index(value: &Value) -> Option<usize> {
    value.as_u64().map(|index| index as usize)
}
