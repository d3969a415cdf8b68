//! Batch reads, which fetch the data for many events with one request before their flows run.
//!
//! `prepare` requests keys from readers declared in `pack.toml`. The host merges the keys of many events, builds one
//! request with [`Connector::encode_read`](crate::Connector::encode_read), sends it, and parses the response with
//! [`Connector::decode_read`](crate::Connector::decode_read). Each event receives only the records it requested.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::decode::read_json_body;
use crate::encode::write_json;
use crate::event::find_header;
use crate::{Failure, Header};

/// A request to fetch records before `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// Name of the reader, declared in the manifest.
    pub reader: String,
    /// Keys to look up. The host batches and deduplicates keys across events.
    pub keys: Vec<String>,
}

impl Read {
    /// Creates a read for one key.
    pub fn one(reader: impl Into<String>, key: impl Into<String>) -> Self {
        Self { reader: reader.into(), keys: vec![key.into()] }
    }

    /// Creates a read for several keys.
    pub fn keys<K: Into<String>>(reader: impl Into<String>, keys: impl IntoIterator<Item = K>) -> Self {
        Self { reader: reader.into(), keys: keys.into_iter().map(K::into).collect() }
    }
}

/// Result of looking up one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reading {
    /// Name of the reader.
    pub reader: String,
    /// Requested key.
    pub key: String,
    /// The record, or `None` if it was not found.
    pub value: Option<Vec<u8>>,
}

/// The HTTP request of a reader. The host adds the credentials and sends it. It converts from an [`http::Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest {
    /// Uppercase HTTP method.
    pub method: String,
    /// Path and query, beginning with `/`. The operator sets origin and credentials.
    pub path: String,
    /// Request headers. The host adds the destination's credential.
    pub headers: Vec<Header>,
    /// Request body. May be empty.
    pub body: Vec<u8>,
}

impl HttpRequest {
    /// Creates a request without a body. `path` may include a query.
    pub fn new(method: impl AsRef<str>, path: impl Into<String>) -> Self {
        Self { method: method.as_ref().to_owned(), path: path.into(), headers: Vec::new(), body: Vec::new() }
    }

    /// Creates a `GET` request. `path` may include a query.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new("GET", path)
    }

    /// Creates a `POST` request with a JSON body.
    pub fn post_json(path: impl Into<String>, value: &impl Serialize) -> Result<Self, Failure> {
        Ok(Self {
            method: "POST".to_owned(),
            path: path.into(),
            headers: vec![Header::new("content-type", "application/json")],
            body: write_json(value)?.into(),
        })
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header::new(name, value));
        self
    }
}

/// A provider's response to an [`HttpRequest`], or a flow's [answer](crate::Context::respond) to its event.
///
/// It converts from an [`http::Response`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    /// HTTP status code.
    pub status: u16,
    /// Response headers.
    pub headers: Vec<Header>,
    /// Response body. May be empty.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Creates a response with a body.
    pub fn new(status: u16, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: vec![Header::new("content-type", content_type)], body: body.into() }
    }

    /// Creates a response without a body.
    pub fn empty(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Vec::new() }
    }

    /// Creates a response with a JSON body.
    pub fn json_body(status: u16, value: &impl Serialize) -> Result<Self, Failure> {
        Ok(Self::new(status, "application/json", write_json(value)?))
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header::new(name, value));
        self
    }

    /// Deserializes the body as JSON. Errors are retryable and never quote the body.
    ///
    /// A malformed response is the provider's fault and not the event's, so it must not fail the event for good.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        match read_json_body("response", || find_header(&self.headers, "content-type"), &self.body) {
            Err(Failure::InvalidInput(reason)) => Err(Failure::Other(reason)),
            result => result,
        }
    }
}

impl<B: Into<Vec<u8>>> From<http::Request<B>> for HttpRequest {
    fn from(request: http::Request<B>) -> Self {
        let (head, body) = request.into_parts();
        let mut headers = convert_headers(&head.headers);
        // Some clients add this header themselves. The host refuses it, so it is kept only if it asks for another server.
        let authority = head.uri.authority().map(|authority| authority.as_str().as_bytes());
        headers.retain(|header| header.name != "host" || Some(header.value.as_slice()) != authority);
        Self { method: head.method.to_string(), path: head.uri.to_string(), headers, body: body.into() }
    }
}

impl<B: Into<Vec<u8>>> From<http::Response<B>> for HttpResponse {
    fn from(response: http::Response<B>) -> Self {
        let (head, body) = response.into_parts();
        Self { status: head.status.as_u16(), headers: convert_headers(&head.headers), body: body.into() }
    }
}

/// Omits `content-length`, which the host derives from the body.
fn convert_headers(headers: &http::HeaderMap) -> Vec<Header> {
    let kept = headers.iter().filter(|(name, _)| **name != http::header::CONTENT_LENGTH);
    kept.map(|(name, value)| Header { name: name.to_string(), value: value.as_bytes().to_vec() }).collect()
}
