//! The [`Event`] that a flow handles: a webhook, a timer, a tick of a schedule, or a request to start the flow.
//!
//! A flow gets it from [`Context::event`](crate::Context::event).

use std::borrow::Cow;

use serde::de::DeserializeOwned;

use crate::decode::{charset, read_json_body, read_text};
use crate::{Failure, Form, Timestamp};

/// The input of a flow. Only `attempt` changes between retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Event ID: `evt_` followed by 32 hex digits.
    pub id: String,
    /// Tenant of the event.
    pub tenant: String,
    /// Manifest route that received the event, or the name of its schedule or flow.
    pub route: String,
    /// The installed version of the pack (its *generation*) that accepted the event, starting at 1.
    pub route_version: u32,
    /// Identifies the object that the event is about, if the route defines a source key.
    pub source_key: Option<String>,
    /// Deduplication key. Webhooks with the same key are the same event.
    pub dedup_key: String,
    /// When the host accepted the event.
    pub received_at: Timestamp,
    /// Content type of the request; empty if it had none.
    pub content_type: String,
    /// Request headers retained by the route's `keep_headers`, in their original order.
    pub headers: Vec<Header>,
    /// Raw request body.
    pub body: Vec<u8>,
    /// Attempt number, starting at 1. Requests must not depend on it. A retry runs the flow again from the start, and
    /// it must then make the requests that the host has recorded.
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

    /// Deserializes the body as JSON, with the charset rules of [`Self::text`].
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] with the position of the error. The message never quotes the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        read_json_body("body", || Some(&self.content_type), &self.body)
    }

    /// Returns the body as text. If it is not UTF-8, its byte order mark or the `charset` of its content type applies.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if the body is not valid in that charset.
    pub fn text(&self) -> Result<Cow<'_, str>, Failure> {
        read_text("body", charset(&self.content_type), &self.body)
    }

    /// Parses the body as a URL-encoded form.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if it is multipart, or is neither UTF-8 nor in a charset that it declares.
    pub fn form(&self) -> Result<Form, Failure> {
        Form::parse("body", &self.content_type, &self.body)
    }

    /// Parses the query of the request, in which secrets are `<redacted>`. Most providers do not sign it.
    ///
    /// ```
    /// let event = forebay_sdk::testing::event(&[("forebay-query", "customer=a+b")], "");
    /// assert_eq!(event.query()?.get("customer"), Some("a b"));
    /// # Ok::<(), forebay_sdk::Failure>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if it is not UTF-8. The header `forebay-query` has it undecoded.
    pub fn query(&self) -> Result<Form, Failure> {
        read_query(&self.headers)
    }
}

/// Parses the query of the original request, which the host passes on in the header `forebay-query`.
pub(crate) fn read_query(headers: &[Header]) -> Result<Form, Failure> {
    Form::parse("the query", "", find_header(headers, "forebay-query").unwrap_or_default().as_bytes())
}

pub(crate) fn find_header<'a>(headers: &'a [Header], name: &str) -> Option<&'a str> {
    let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(&header.value).ok()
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

    #[test]
    fn json_errors_do_not_quote_body() {
        assert!(parse_error("{}").contains("missing field `secret` at line 1 column 2"));
        let wrong_type = parse_error(r#"{"secret":"hunter2"}"#);
        assert!(wrong_type.ends_with("unexpected type or value at line 1 column 19"), "{wrong_type}");
        assert!(parse_error("{").contains("unexpected end of input"));
        assert!(parse_error("?").contains("syntax error"));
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
