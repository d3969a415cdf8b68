//! What flows have done in a test, as `forebay pack test --serve` reports it in JSON.
//!
//! `TestHost` uses these functions to turn that report into the public types here. Bytes are in base64.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{Due, Header, Message, Output, StateChange, Timer, Timestamp};

/// An attempt of a request that a flow has sent, or a batch read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentRequest {
    /// Name of its destination or reader.
    pub destination: String,
    /// The ID of the connection that it was sent with, if its destination has an app.
    pub connection: Option<String>,
    /// Its method.
    pub method: String,
    /// Its path and query below the destination's URL, or else its absolute URL.
    pub path: String,
    /// Its headers.
    pub headers: Vec<Header>,
    /// Its body, including the content of blobs.
    pub body: Vec<u8>,
    /// The stream of the run's feed to which its response is copied.
    pub stream: Option<String>,
    /// Whether the flow has dropped the request after this attempt began, and before another one did.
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

/// A run that has not succeeded, as an operator would see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunFailure {
    /// The class of the failure, such as `rejected`, `invalid_input`, `panic` or `out_of_fuel`, or else `cancelled`. A real
    /// host would run the flow again after `retry`.
    pub class: String,
    /// Its message.
    pub message: String,
}

impl RunFailure {
    /// Returns whether the run has ended because it was cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.class == "cancelled"
    }
}

impl fmt::Display for RunFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.class, self.message)
    }
}

impl std::error::Error for RunFailure {}

impl SentRequest {
    /// Deserializes the body. Panics if it does not match `T`.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).expect("the body should match the type")
    }
}

pub(super) fn request(sent: &Value) -> SentRequest {
    SentRequest {
        destination: text(&sent["to"]),
        connection: optional_text(&sent["connection"]),
        method: text(&sent["method"]),
        path: text(&sent["path"]),
        headers: headers(&sent["headers"]),
        body: bytes(&sent["body"]),
        stream: sent["stream"].as_str().map(str::to_owned),
        is_aborted: sent["is_aborted"] == true,
    }
}

/// Parses pairs of key and value.
pub(super) fn records<T: DeserializeOwned>(pairs: &Value) -> BTreeMap<String, T> {
    let parse = |value| serde_json::from_slice(&bytes(value)).expect("the record should match the type");
    list(pairs).iter().map(|pair| (text(&pair[0]), parse(&pair[1]))).collect()
}

/// Returns the outcome of a run that has ended.
pub(super) fn outcome(run: &Value) -> Result<Output, RunFailure> {
    if let Some(failure) = run["failure"].as_object() {
        return Err(RunFailure { class: text(&failure["class"]), message: text(&failure["message"]) });
    }
    let output = &run["output"];
    let timers = output["timers"].as_object().into_iter().flatten().map(|(name, value)| (name.clone(), timer(value)));
    Ok(Output {
        note: optional_text(&output["note"]),
        value: output["result"].is_string().then(|| bytes(&output["result"])),
        messages: list(&output["messages"]).iter().map(message).collect(),
        timers: timers.collect(),
        state: match output.get("state") {
            None => StateChange::Keep,
            Some(Value::Null) => StateChange::Delete,
            Some(state) => StateChange::Set(bytes(state)),
        },
        ignored: output["ignored"] == true,
        // `TestHost::flow` runs on through each `continue_as`, and `TestHost::successors` lists those.
        successor: None,
    })
}

/// Returns `None` for a timer that the flow has cancelled.
fn timer(timer: &Value) -> Option<Timer> {
    timer.is_object().then(|| Timer { due: due(&timer["due"]), body: bytes(&timer["body"]) })
}

fn message(message: &Value) -> Message {
    Message {
        destination: text(&message["destination"]),
        body: bytes(&message["body"]),
        content_type: text(&message["content_type"]),
        headers: headers(&message["headers"]),
        ordering_key: optional_text(&message["ordering_key"]),
        idempotency_key: optional_text(&message["idempotency_key"]),
        due: due(&message["due"]),
        expire_at: message["expire_at"].as_i64().map(Timestamp::from_millis),
    }
}

fn due(due: &Value) -> Due {
    match (due["after"].as_u64(), due["at"].as_i64()) {
        (Some(millis), _) => Due::After(Duration::from_millis(millis)),
        (None, Some(millis)) => Due::At(Timestamp::from_millis(millis)),
        (None, None) => Due::Now,
    }
}

pub(super) fn headers(pairs: &Value) -> Vec<Header> {
    list(pairs).iter().map(|pair| Header { name: text(&pair[0]), value: bytes(&pair[1]) }).collect()
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn optional_text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

pub(super) fn text(value: &Value) -> String {
    optional_text(value).expect("`forebay` should have the version of the SDK")
}

pub(super) fn bytes(value: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(text(value)).expect("`forebay` should have the version of the SDK")
}
