//! Incoming events.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use crate::{Failure, Timestamp};

/// The input of a flow. Only `attempt` changes between retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Event ID: `evt_` followed by 32 hex digits.
    pub id: String,
    /// Tenant of the event.
    pub tenant: String,
    /// Manifest route that received the event, or the name of its schedule or flow.
    pub route: String,
    /// Pack generation that admitted the event, starting at 1.
    pub route_version: u32,
    /// Identifies the object that the event is about, if the route defines a source key.
    pub source_key: Option<String>,
    /// Deduplication key. Webhooks with the same key are the same event.
    pub dedup_key: String,
    /// Time of admission.
    pub received_at: Timestamp,
    /// Content type of the request; empty if it had none.
    pub content_type: String,
    /// Request headers retained by the route's `keep_headers`, in their original order.
    pub headers: Vec<Header>,
    /// Raw request body.
    pub body: Vec<u8>,
    /// Attempt number, starting at 1. Requests must not depend on it.
    pub attempt: u32,
    /// The cause of the flow.
    pub trigger: Trigger,
}

/// The cause of a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trigger {
    /// A provider's request.
    Webhook,
    /// The timer with this name. The event's body is its payload; the other fields describe the originating event.
    Timer(String),
    /// A tick of the schedule that the event's route names.
    Schedule,
    /// The API or another run has started the flow that the event's route names. The body is its input.
    Start,
}

/// An HTTP header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// Lowercase header name.
    pub name: String,
    /// Raw header value, not necessarily UTF-8.
    pub value: Vec<u8>,
}

impl Header {
    /// Creates a header with a string value.
    pub fn new(name: impl Into<String>, value: impl Into<String>) -> Self {
        Self { name: name.into(), value: value.into().into_bytes() }
    }
}

impl Event {
    /// Returns the first header with the given name, or `None` if it is missing or not UTF-8.
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// Deserializes the body as JSON.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] with the position of the error. The message never quotes the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        read_json("body", &self.body)
    }

    /// Returns the body as text.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if it is not UTF-8.
    pub fn text(&self) -> Result<&str, Failure> {
        read_text("body", &self.body)
    }

    /// Parses the body as a URL-encoded form. A repeated field keeps its first value.
    pub fn form(&self) -> BTreeMap<String, String> {
        read_form(&self.body)
    }
}

pub(crate) fn read_text<'a>(label: &str, bytes: &'a [u8]) -> Result<&'a str, Failure> {
    std::str::from_utf8(bytes).map_err(|_| Failure::InvalidInput(format!("invalid UTF-8 in {label}")))
}

pub(crate) fn read_form(bytes: &[u8]) -> BTreeMap<String, String> {
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    let mut fields = BTreeMap::new();
    for field in String::from_utf8_lossy(bytes).split('&').filter(|field| !field.is_empty()) {
        let (name, value) = field.split_once('=').unwrap_or((field, ""));
        fields.entry(decode(name)).or_insert_with(|| decode(value));
    }
    fields
}

pub(crate) fn find_header<'a>(headers: &'a [Header], name: &str) -> Option<&'a str> {
    let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(&header.value).ok()
}

/// Deserializes untrusted JSON. `label` names the input in the error message.
pub(crate) fn read_json<T: DeserializeOwned>(label: &str, bytes: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(bytes)
        .map_err(|error| Failure::InvalidInput(format!("invalid JSON in {label}: {}", redact_json_error(&error))))
}

/// Formats a JSON error without the input values that serde would quote.
pub(crate) fn redact_json_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    if text.starts_with("missing field") {
        return text;
    }
    let kind = match error.classify() {
        serde_json::error::Category::Io => "I/O error",
        serde_json::error::Category::Syntax => "syntax error",
        serde_json::error::Category::Data => "unexpected type or value",
        serde_json::error::Category::Eof => "unexpected end of input",
    };
    format!("{kind} at line {} column {}", error.line(), error.column())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::event;

    #[derive(Debug, serde::Deserialize)]
    struct Body {
        #[serde(rename = "secret")]
        _secret: u32,
    }

    fn parse_error(body: &str) -> String {
        match event(&[], body).json::<Body>() {
            Err(Failure::InvalidInput(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }

    // OBS-3
    #[test]
    fn json_errors_do_not_quote_body() {
        assert!(parse_error("{}").contains("missing field `secret` at line 1 column 2"));
        let wrong_type = parse_error(r#"{"secret":"hunter2"}"#);
        assert!(wrong_type.ends_with("unexpected type or value at line 1 column 19"), "{wrong_type}");
        assert!(parse_error("{").contains("unexpected end of input"));
        assert!(parse_error("?").contains("syntax error"));
    }

    #[test]
    fn form_is_decoded() {
        let form = event(&[], "From=%2B1+555&&flag&From=other&sum=1=1").form();
        let fields = Vec::from_iter(form.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        assert_eq!(fields, [("From", "+1 555"), ("flag", ""), ("sum", "1=1")]);
    }

    #[test]
    fn header_returns_only_utf8_values() {
        let mut event = event(&[("x-kind", "push")], "");
        event.headers.push(Header { name: "x-raw".to_owned(), value: vec![0xff] });
        assert_eq!(event.header("x-kind"), Some("push"));
        assert_eq!(event.header("x-raw"), None);
        assert_eq!(event.header("x-none"), None);
    }
}
