//! The format of a pack's `NAME.request.json` fixtures, which are the inputs of `forebay pack test`.
//!
//! A fixture is a [`Scenario`]: a list of webhooks and other inputs, each with the *stubs*, or prepared responses, that
//! answer the steps of its flow. Authors write fixtures by hand, and the API exports stored runs in the same format.
//! The fields that mention a *recorded* response, and [`StoredEvent`], let such an export reproduce the run exactly.
//!
//! `docs/reference/fixtures.md` describes the format for pack authors.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::BASE64;
use forebay_core::model::blob::Blob;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, MessageId};
use forebay_core::model::journal::{Reception, Step};
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::redraw::Redraw;
use forebay_core::model::source_rules::{Collect, WhenRunning};
use forebay_core::model::step::{Operation, Relation, StepErrorKind, StepRequest};
use forebay_core::model::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::HeaderValue;

/// Defines an object with optional fields and a body. `#[serde(flatten)]` would not preserve the body's exact text.
macro_rules! with_body {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            $($(#[$field_doc])* #[serde(skip_serializing_if = "Option::is_none")] pub $field: Option<$type>,)*
            /// A JSON body, used exactly as written.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub body: Option<Box<RawValue>>,
            /// A text body.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub body_text: Option<String>,
            /// A binary body, in padded base64.
            #[serde(skip_serializing_if = "Option::is_none")]
            pub body_base64: Option<String>,
        }

        impl $name {
            /// Returns the body, in whichever form it is given.
            ///
            /// # Errors
            ///
            /// Fails if the body is given in several forms, or its Base64 is malformed.
            pub fn bytes(&self) -> Result<Option<Bytes>, InvalidBody> {
                decode(self.body.as_deref(), self.body_text.as_deref(), self.body_base64.as_deref())
            }

            /// Creates a value that has only a body.
            pub fn with_bytes(bytes: &[u8]) -> Self {
                let Content { body, body_text, body_base64 } = encode(bytes);
                Self { $($field: None,)* body, body_text, body_base64 }
            }
        }
    };
}

/// Error returned for an ambiguous or malformed body.
#[derive(Debug, thiserror::Error)]
#[error("set only one of `body` (JSON), `body_text` and `body_base64` (with padding)")]
pub struct InvalidBody;

/// A sequence of events and its initial conditions.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// Initial time, in RFC 3339.
    pub start: Option<Timestamp>,
    /// Tenant of the events.
    pub tenant: Option<TenantName>,
    /// The names of the tenant's connections by app, in the order of their IDs. An app of the manifest that is not
    /// listed has one named `default`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub connections: BTreeMap<CredentialName, Vec<ConnectionName>>,
    /// Overrides of the pack's settings.
    pub settings: BTreeMap<String, String>,
    /// The tenant's base URLs by destination, for absolute URLs that the manifest does not cover.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub base_urls: BTreeMap<DestinationName, String>,
    /// Initial state by source key.
    pub state: BTreeMap<String, Content>,
    /// The values of the initial records, by key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub records: BTreeMap<String, Box<RawValue>>,
    /// The fixture's entries, in order.
    pub scenario: Vec<Entry>,
}

/// Headers by name.
pub type Headers = BTreeMap<String, HeaderValues>;

/// The values of one header.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged, expecting = "a header must be a string or a list of strings")]
pub enum HeaderValues {
    /// It occurs once.
    One(String),
    /// It is repeated.
    Many(Vec<String>),
}

impl HeaderValues {
    /// Returns the values in order.
    pub fn as_slice(&self) -> &[String] {
        match self {
            Self::One(value) => std::slice::from_ref(value),
            Self::Many(values) => values,
        }
    }
}

with_body! {
    /// A state document or a reading.
    Content {}
}

with_body! {
    /// A webhook, unless one of the fields from `advance` to `cancel` is set.
    Entry {
        /// Duration by which to advance the clock.
        advance: String,
        /// Schedule to run once.
        schedule: String,
        /// Timer to fire, with the body as its payload.
        timer: String,
        /// Flow to start, with the body as its input.
        flow: String,
        /// Name of a signal to send.
        signal: String,
        /// Callback URL to send a request to, counted from 1 in the order of their creation.
        callback: usize,
        /// Entry whose runs to cancel, counted from 1.
        cancel: usize,
        /// Whether `cancel` ends the runs without letting them compensate.
        force: bool,
        /// Key of a signal.
        key: String,
        /// Route. Optional if the pack has only one.
        route: String,
        /// Source key of a timer, a flow or a stored event.
        source: String,
        /// For a flow with a `source`, as in the API.
        collect: Collect,
        /// For a flow with a `source`, as in the API.
        when_running: WhenRunning,
        /// The later events in the batch of a stored one.
        collected: Vec<Entry>,
        /// Name or ID of the connection that its runs belong to.
        connection: String,
        /// Marks an event that intake has already split and identified.
        stored: StoredEvent,
        /// Query of the request, without its `?`.
        query: String,
        /// Request headers.
        headers: Headers,
        /// Responses by reader or by [`stub_name`], in call order.
        responses: BTreeMap<String, Vec<Response>>,
        /// The results of batch reads by reader and key, instead of responses. Null is a key that does not exist.
        readings: BTreeMap<String, BTreeMap<String, Option<Content>>>,
    }
}

with_body! {
    /// A stubbed response or step error.
    Response {
        /// HTTP status. Only a request needs one.
        status: u16,
        /// Kind of step error, instead of a status.
        error: String,
        /// Message of the error.
        message: String,
        /// Marks a step that never finishes, instead of a status.
        pending: bool,
        /// Duration of the request, such as `2s`.
        after: String,
        /// Time at which a recorded response arrived, instead of `after`. The host never retries such a response.
        at: Timestamp,
        /// Order in which the flow received a recorded response. It takes precedence over the times.
        position: u32,
        /// How long the flow's timer had run by then.
        elapsed_ms: u64,
        /// Without a `position`, the time at which the last attempt of a recorded request began.
        sent_at: Timestamp,
        /// Response headers.
        headers: Headers,
        /// Target of a redirect that the host has followed to get this response.
        redirected_to: String,
        /// The blob that held a recorded body. The body itself is needed only if the flow reads it.
        blob: Blob,
    }
}

/// Values that the host assigned to an event.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredEvent {
    /// Event ID.
    pub id: EventId,
    /// Generation that admitted the event.
    pub generation: GenerationNumber,
    /// Attempt number.
    pub attempt: u32,
    /// Dedup key.
    pub dedup_key: String,
    /// Content type.
    pub content_type: String,
    /// Arrival time, in RFC 3339.
    pub received_at: Timestamp,
    /// The flow's clock in its first segment. If it is set, the flow's timers fire only as recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub began_at: Option<Timestamp>,
    /// The times at which they fired, by their position among the flow's completions. Those are the outcomes of steps
    /// and the firings of timers, numbered in the order in which the flow received them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fired_timers: BTreeMap<u32, Timestamp>,
    /// Message ID of the timer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timer_id: Option<MessageId>,
    /// Seed of the run's random values, in hexadecimal. It reveals nothing about those of other events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub random_seed: Option<String>,
    /// For an operator's replay of a run, the random values that it and its predecessors have drawn anew. A replay
    /// keeps the others, but the random idempotency key of a rejected request must change, or the API would answer with
    /// its stored error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redraws: Vec<Redraw>,
    /// Whether the run ended because it was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
}

/// Returns the key in `responses` for a step: its destination, `flow:NAME` for a child, or else `step:KIND`.
pub fn stub_name(operation: &Operation) -> String {
    match operation {
        Operation::Request(StepRequest { destination: Some(name), .. }) => name.to_string(),
        // A successor is stored as a child, but is not one here.
        Operation::Child(child) if child.relation != Relation::Successor => format!("flow:{}", child.flow),
        _ => format!("step:{}", operation.kind()),
    }
}

impl Response {
    /// Returns the stub for a step that never finishes.
    pub fn pending() -> Self {
        Self { pending: Some(true), ..Self::default() }
    }
}

impl From<Step> for Response {
    fn from(Step { reception, operation, sent_at, finished, .. }: Step) -> Self {
        let Some((outcome, at)) = finished else { return Self::pending() };
        let response = match outcome {
            Ok(response) => Self {
                status: (operation.request().is_some() || response.status != 200).then_some(response.status),
                headers: Some(header_map(response.headers)).filter(|headers| !headers.is_empty()),
                redirected_to: response.redirected_to,
                blob: response.blob,
                ..if response.body.is_empty() { Self::default() } else { Self::with_bytes(&response.body) }
            },
            // The flow had stopped waiting for this step and never received an outcome, so the stub must not give one.
            Err(error) if error.kind == StepErrorKind::Withdrawn => return Self::pending(),
            Err(error) => Self { error: Some(error.kind.to_string()), message: Some(error.message), ..Self::default() },
        };
        // A reception records when the flow received the outcome. There is none until something that depends on the
        // outcome has been stored, and the step's own times are then all that is known.
        let Some(Reception { position, at, elapsed }) = reception else {
            return Self { at: Some(at), sent_at, ..response };
        };
        let elapsed_ms = (!elapsed.is_zero()).then_some(elapsed.as_millis() as u64);
        Self { at: Some(at), position: Some(position), elapsed_ms, ..response }
    }
}

/// Converts headers for a fixture, and omits those that carry credentials. Of a `set-cookie`, only the value is masked,
/// because a flow may depend on the name and the attributes.
pub fn header_map(headers: Vec<Header>) -> Headers {
    let mut lists = BTreeMap::<String, Vec<String>>::new();
    for header in headers {
        let cookie = (header.name == "set-cookie").then(|| mask_cookie(&String::from_utf8_lossy(&header.value)));
        let HeaderValue { name, value } = header.into();
        if let Some(value) = value.or(cookie) {
            lists.entry(name).or_default().push(value);
        }
    }
    lists.into_iter().map(|(name, list)| (name, header_values(list))).collect()
}

fn header_values(mut list: Vec<String>) -> HeaderValues {
    match list.len() {
        1 => HeaderValues::One(list.remove(0)),
        _ => HeaderValues::Many(list),
    }
}

fn mask_cookie(text: &str) -> String {
    let (pair, attributes) = text.split_at(text.find(';').unwrap_or(text.len()));
    format!("{}redacted{attributes}", &pair[..pair.find('=').map_or(0, |index| index + 1)])
}

fn decode(json: Option<&RawValue>, text: Option<&str>, base64: Option<&str>) -> Result<Option<Bytes>, InvalidBody> {
    match (json.map(RawValue::get), text, base64) {
        (text, None, None) | (None, text, None) => Ok(text.map(|text| text.to_owned().into())),
        (None, None, Some(base64)) => Ok(Some(BASE64.decode(base64.as_bytes()).map_err(|_| InvalidBody)?.into())),
        _ => Err(InvalidBody),
    }
}

/// Chooses the most readable form that preserves every byte.
fn encode(bytes: &[u8]) -> Content {
    // JSON takes six bytes for most control characters.
    let is_readable = |text: &&str| text.bytes().all(|byte| byte >= b' ' || byte.is_ascii_whitespace());
    let Some(text) = std::str::from_utf8(bytes).ok().filter(is_readable) else {
        return Content { body_base64: Some(BASE64.encode(bytes)), ..Content::default() };
    };
    // Parsing trims whitespace around the JSON, and a `body` of `null` would be read back as no body.
    match RawValue::from_string(text.to_owned()) {
        Ok(json) if json.get() == text && text != "null" => Content { body: Some(json), ..Content::default() },
        _ => Content { body_text: Some(text.to_owned()), ..Content::default() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_survive_byte_for_byte() {
        for bytes in [&b"{\"b\": 1.0,\n\"a\":2}"[..], b"[]\n", b"null", b"", b"a=b", b"\xff", b"\x01"] {
            let text = serde_json::to_string_pretty(&Content::with_bytes(bytes)).unwrap();
            assert_eq!(serde_json::from_str::<Content>(&text).unwrap().bytes().unwrap().unwrap(), bytes);
        }
    }

    #[test]
    fn exported_headers_keep_their_repetitions_but_no_secrets() {
        let pairs =
            [("link", "b"), ("set-cookie", "id=7=; Path=/"), ("link", "a"), ("set-cookie", "7"), ("cookie", "7")];
        let headers = pairs.map(|(name, value)| Header { name: name.to_owned(), value: value.into() });
        let expected = serde_json::json!({"link": ["b", "a"], "set-cookie": ["id=redacted; Path=/", "redacted"]});
        assert_eq!(serde_json::json!(header_map(headers.into())), expected);
    }
}
