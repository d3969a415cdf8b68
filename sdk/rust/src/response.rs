//! The [`Response`] that awaiting a [`Request`](crate::Request) returns.
//!
//! The host records it, and gives the flow the same one if it has to run the flow again. A large body is a *blob*,
//! which stays in the host's object store until the flow reads it.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::de::DeserializeOwned;

use crate::bindings::forebay::connector::steps;
use crate::decode::{charset, read_json_body, read_text};
use crate::event::find_header;
use crate::{Blob, Body, Failure, Header};

/// The recorded response to a [`Request`](crate::Request). It converts into an [`http::Response`].
///
/// A body above `limits.response_kib` is a [blob](Self::blob), which the other methods read when they need it.
#[derive(Clone, PartialEq, Eq)]
pub struct Response {
    status: StatusCode,
    /// A `HeaderMap` is built on demand, so that flows which do not need one carry none of its code.
    headers: Vec<Header>,
    body: Body,
    redirected_to: Option<String>,
    /// The host's number for the request's *step*, its record of that request. `retry_after` names it.
    index: u32,
}

/// An extension of an [`http::Response`] with the value of [`Response::redirected_to`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedirectedTo(pub String);

impl Response {
    pub(crate) fn new(index: u32, response: steps::Response) -> Self {
        Self {
            status: StatusCode::from_u16(response.status).unwrap_or(StatusCode::BAD_GATEWAY),
            headers: response.headers.into_iter().map(Header::from).collect(),
            body: match response.blob {
                Some(steps::Blob { id, size }) => Blob { id, offset: 0, size }.into(),
                None => response.body.into(),
            },
            redirected_to: response.redirected_to,
            index,
        }
    }

    /// Returns the status, which can be compared with a number.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the first header with the given name, or `None` if it is missing or not UTF-8.
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name)
    }

    /// Returns a copy of all headers, including repeated ones. The host removes `set-cookie` if it sent a credential.
    pub fn headers(&self) -> HeaderMap {
        // The host has parsed them with the same types, so none is invalid.
        let parse = |Header { name, value }: &Header| {
            HeaderName::from_bytes(name.as_bytes()).ok().zip(HeaderValue::from_bytes(value).ok())
        };
        self.headers.iter().filter_map(parse).collect()
    }

    /// Returns the target of the last redirect that the host has followed: a path below the destination's base URL, or
    /// else an absolute URL.
    pub fn redirected_to(&self) -> Option<&str> {
        self.redirected_to.as_deref()
    }

    /// Deserializes the body as JSON, with the charset rules of [`Self::text`].
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] with the position of the error. The message never quotes the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        read_json_body(&self.label(), || self.header("content-type"), &self.bytes())
    }

    /// Returns the body as text. If it is not UTF-8, its byte order mark or the `charset` of its content type applies.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if the body is not valid in that charset.
    pub fn text(&self) -> Result<String, Failure> {
        read_text(&self.label(), self.header("content-type").and_then(charset), &self.bytes()).map(String::from)
    }

    /// Returns the body, without any content coding.
    pub fn bytes(&self) -> Cow<'_, [u8]> {
        self.body.bytes()
    }

    /// Returns the body if it is a blob, because of its size or of [`Request::store`](crate::Request::store).
    pub fn blob(&self) -> Option<&Blob> {
        self.body.blob()
    }

    /// Returns the body without reading it, for use in another request.
    pub fn into_body(self) -> Body {
        self.body
    }

    /// Creates a failure that makes the host throttle the destination for `delay` and then send the request again.
    ///
    /// The flow may sleep first, but must return it before any of its branches starts another kind of step. The new
    /// response replaces the recorded one, on which a later step might depend.
    pub fn retry_after(&self, delay: Duration, reason: impl Into<String>) -> Failure {
        Failure::RetryStep { index: self.index, delay, reason: reason.into() }
    }

    fn label(&self) -> String {
        format!("the response to step {}", self.index)
    }
}

/// Omits the content, so that formatting a [`Failure`] does not put it in a log.
impl fmt::Debug for Response {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Response").field("status", &self.status).finish_non_exhaustive()
    }
}

impl From<Response> for http::Response<Body> {
    fn from(response: Response) -> Self {
        let headers = response.headers();
        let mut converted = Self::new(response.body);
        *converted.status_mut() = response.status;
        *converted.headers_mut() = headers;
        if let Some(target) = response.redirected_to {
            converted.extensions_mut().insert(RedirectedTo(target));
        }
        converted
    }
}
