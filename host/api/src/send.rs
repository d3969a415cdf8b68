//! Request and response types of the send API.
//!
//! With `POST /api/v1/messages`, an application has the host deliver messages directly, without a pack. The handler
//! parses the body with [`SendBody::parse`].

use std::collections::BTreeMap;

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::names::{DestinationName, MessageType};
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::request::{objects, parse_request, whole_number};

/// Maximum number of messages in a request.
const SEND_BATCH_MAX: usize = 1_000;
/// Maximum size of a message's `headers`, as JSON.
const HEADERS_BYTES_MAX: usize = 64 * 1_024;

/// Request body of `POST /api/v1/messages`.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub enum SendBody {
    /// One message.
    Single(Box<SendMessage>),
    /// Several messages.
    Batch(SendBatch),
}

/// Messages that are stored in order: all of them, or none.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SendBatch {
    /// The messages.
    #[schema(min_items = 1, max_items = 1000)]
    #[serde(deserialize_with = "objects")]
    pub messages: Vec<SendMessage>,
}

/// A message to send. It needs `destination` or `type`, and exactly one of `body`, `body_text` and `body_base64`.
// Its serialization is the content that an idempotency key stands for. Reordering fields would make retries conflict.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SendMessage {
    /// Destination name. If unset, each destination that subscribes to `type` gets a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<DestinationName>,
    /// Message type, such as `invoice.paid`. Sent as the `forebay-event-type` header.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub event_type: Option<MessageType>,
    /// Any JSON value but null, delivered byte for byte. The content type defaults to `application/json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<serde_json::Value>)]
    pub body: Option<Box<RawValue>>,
    /// A text body. The content type defaults to `text/plain; charset=utf-8`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_text: Option<String>,
    /// A binary body, in padded base64. The content type defaults to `application/octet-stream`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body_base64: Option<String>,
    /// Value of the `content-type` header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// Up to 63 additional request headers. `authorization` and those that the host sets are not allowed.
    #[serde(default, deserialize_with = "bounded_headers", skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// Due time in RFC 3339 format, at most ten years ahead. Defaults to now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_at: Option<Timestamp>,
    /// Delay in milliseconds from the time of storage. Alternative to `due_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "whole_number")]
    pub delay_ms: Option<u64>,
    /// Time in RFC 3339 format from which the message is no longer sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_at: Option<Timestamp>,
    /// Messages with the same key are delivered in order, unless the destination's `ordering` is `none`. 1 to 255 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordering_key: Option<String>,
    /// Makes retries safe: the tenant's first use of a key is the only one that stores anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[!-~]{1,255}$")]
    pub idempotency_key: Option<String>,
    /// Name or ID of the connection to send it with. Required if the tenant has several to the destination's app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
}

/// Response to `POST /api/v1/messages`.
#[apply(response!)]
pub struct SendResponse {
    /// One result for each message of the request, in order.
    pub items: Vec<SendResult>,
}

/// Result for one message of a request.
#[apply(response!)]
#[derive(Eq)]
pub struct SendResult {
    /// Whether the idempotency key was already known. If so, `messages` are the original ones.
    pub duplicate: bool,
    /// One entry per destination. Empty if nothing subscribes to the type.
    pub messages: Vec<SentMessage>,
}

/// A stored message.
#[apply(response!)]
#[derive(Eq)]
pub struct SentMessage {
    /// Message ID (`msg_…`).
    pub id: MessageId,
    /// Destination name.
    pub destination: DestinationName,
}

impl SendBody {
    /// Parses either form into its messages. An untagged `Deserialize` would lose raw bodies and the cause of errors.
    ///
    /// # Errors
    ///
    /// Fails if `json` is neither a message nor a batch, or the batch is empty or has too many messages.
    pub fn parse(json: &[u8]) -> serde_json::Result<Vec<SendMessage>> {
        /// Counts a batch without allocating.
        #[derive(Deserialize)]
        struct Outline {
            messages: Option<Vec<IgnoredAny>>,
        }
        if !json.trim_ascii_start().starts_with(b"{") {
            return Err(Error::custom(r#"expected a JSON object: one message, or {"messages":[…]}"#));
        }
        match parse_request::<Outline>(json)?.messages.map(|messages| messages.len()) {
            None => Ok(vec![parse_request(json)?]),
            Some(1..=SEND_BATCH_MAX) => Ok(parse_request::<SendBatch>(json)?.messages),
            Some(_) => Err(Error::custom(format_args!("`messages` must have 1 to {SEND_BATCH_MAX} entries"))),
        }
    }
}

/// Applies the limits while parsing, because a map of short strings needs far more memory than its JSON.
fn bounded_headers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    let json = <&RawValue>::deserialize(deserializer)?.get();
    // The count must stay below the maximum, because the host adds a header for the message's type.
    if json.len() <= HEADERS_BYTES_MAX
        && let Ok(headers) = serde_json::from_str::<BTreeMap<String, String>>(json)
        && headers.len() < HEADERS_MAX
    {
        return Ok(headers);
    }
    Err(Error::custom(format_args!(
        "must map fewer than {HEADERS_MAX} names to strings, within {HEADERS_BYTES_MAX} bytes"
    )))
}
