//! Keeps the *stubs* of a test, which are its canned responses, and hands them out in order.
//!
//! Each queue of stubs has a name: that of a destination, of a reader, of another kind of step such as `flow:NAME`, or
//! the start of a URL. A stub usually answers one attempt of a request, so that retries work as on a real host. For
//! other steps, and in a run that was exported from a real host, it replaces the whole step. Requests are also recorded
//! here, for the test's report.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use forebay_api::fixture::{Entry, Headers, Response, Scenario, stub_name};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::blob::Blob;
use forebay_core::model::connection::{ConnectionEntry, ConnectionId, ConnectionNumber, Roster};
use forebay_core::model::header::Header;
use forebay_core::model::journal::{Reception, StepOutcome};
use forebay_core::model::names::{ConnectionName, CredentialName, DestinationName, FeedName, TenantName};
use forebay_core::model::pack::Manifest;
use forebay_core::model::step::{Operation, StepError, StepErrorKind, StepKind, StepRequest, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url;
use forebay_executor::{CallOutcome, ReadCallError, ReadTransport, ReaderCall};
use forebay_publisher::simulated::SimulatedReply;
use forebay_wasm::ReadResponse;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use super::blobs::MemoryBlobs;
use super::connections::Connections;
use super::{Answer, StepKey};
use crate::duration::parse_delay_ms;

/// An HTTP request made by one of the pack's readers.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct RecordedCall {
    reader: String,
    request: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<String>,
    #[serde(skip_serializing_if = "serde_json::Value::is_null")]
    body: serde_json::Value,
}

/// An attempt of a step's request, or the request of a reader.
#[derive(Clone)]
pub(crate) struct SentRequest {
    /// The name of the destination or reader.
    pub(crate) to: String,
    /// The connection that a step is sent with, if its destination has an app.
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) url: Option<String>,
    pub(crate) headers: Vec<Header>,
    /// The body, with the contents of its attachments.
    pub(crate) body: Bytes,
    pub(crate) step: Option<StepKey>,
    /// The stream of the run's feed to which its response is copied.
    pub(crate) stream: Option<FeedName>,
    /// Whether the flow has aborted the request after this attempt began, and before another one did.
    pub(crate) is_aborted: bool,
}

/// The result that a stub gives to an attempt, and the simulated time that the attempt takes.
pub(super) enum StubbedAttempt {
    /// The publisher decides what follows.
    Reply(Duration, SimulatedReply),
    /// The whole step fails with this error, without a retry.
    Error(Duration, StepError),
    /// The destination never responds.
    Pending,
}

/// One canned response. It arrives `after` a delay, or `at` the time that an exported run has recorded.
struct Stub {
    /// `None` if the request never finishes.
    outcome: Option<Result<ReadResponse, StepError>>,
    after: Duration,
    at: Option<Timestamp>,
    /// In an exported run, when the last attempt began.
    sent_at: Option<Timestamp>,
    /// In an exported run, when and in which order the flow received this outcome.
    reception: Option<Reception>,
    redirected_to: Option<String>,
    /// In an exported run, the ID and size under which the body was kept in the object store.
    blob: Option<Blob>,
}

impl Stub {
    fn parse(name: &str, response: &Response) -> anyhow::Result<Self> {
        let outcome = match (response.status, &response.error, response.pending.unwrap_or(false)) {
            // Only the stubs of steps that are not HTTP requests, such as `flow:NAME`, may leave out the status.
            (None, None, false) if !name.contains(':') || url::is_absolute(name) => {
                bail!("a response needs a `status`")
            }
            (_, None, false) => Some(Ok(read_response(response)?)),
            (None, Some(kind), false) => {
                // Only the flow itself can withdraw a step, so a stub cannot.
                let kind = kind.parse().ok().filter(|kind| *kind != StepErrorKind::Withdrawn).context(
                    "`error` must be uncertain, failed, expired, cancelled, run_cancelled, too_large, timed_out or refused",
                )?;
                let message = response.message.clone().unwrap_or_else(|| "stubbed error".to_owned());
                Some(Err(StepError { kind, message }))
            }
            (None, None, true) => None,
            _ => bail!("set only one of `status`, `error` and `pending`"),
        };
        ensure!(response.after.is_none() || response.at.is_none(), "set either `after` or `at`");
        let millis = response.after.as_deref().map_or(Ok(0), parse_delay_ms);
        let after = Duration::from_millis(millis.context("invalid `after`")?);
        let elapsed = Duration::from_millis(response.elapsed_ms.unwrap_or(0));
        Ok(Self {
            outcome,
            after,
            at: response.at,
            sent_at: response.sent_at,
            reception: response.position.zip(response.at).map(|(position, at)| Reception { position, at, elapsed }),
            redirected_to: response.redirected_to.clone(),
            blob: response.blob,
        })
    }

    /// Returns what the flow receives, or `None` if the step never ends.
    fn outcome(&self, request: Option<&StepRequest>, blobs: &MemoryBlobs, manifest: &Manifest) -> Option<StepOutcome> {
        let ReadResponse { status, headers, body } = match self.outcome.as_ref()? {
            Ok(response) => response,
            Err(error) => return Some(Err(error.clone())),
        };
        let response = StepResponse::new(status.as_u16(), header_list(headers), body.clone());
        let response = StepResponse { redirected_to: self.redirected_to.clone(), ..response };
        Some(match request {
            // HTTP has no way to send these bodies (RFC 9110, 6.4.1).
            Some(request) if request.method == Method::HEAD || matches!(response.status, 204 | 304) => {
                blobs.receive(request, StepResponse { body: Bytes::new(), ..response }, self.blob, &manifest.limits)
            }
            Some(request) => blobs.receive(request, response, self.blob, &manifest.limits),
            None if body.len() as u64 > manifest.limits.response_bytes => {
                let message = "the response exceeds `limits.response_kib`".to_owned();
                Err(StepError { kind: StepErrorKind::TooLarge, message })
            }
            None => Ok(response),
        })
    }
}

/// Returns the responses of each reader and destination in order, and records the readers' requests.
#[derive(Default)]
pub(crate) struct Stubs {
    base_urls: BTreeMap<DestinationName, Uri>,
    pub(crate) connections: Mutex<Connections>,
    blobs: Arc<MemoryBlobs>,
    responses: Mutex<BTreeMap<String, VecDeque<Stub>>>,
    calls: Mutex<Vec<RecordedCall>>,
    pub(crate) sent: Mutex<Vec<SentRequest>>,
    /// The first reader or destination that ran out of responses.
    exhausted: Mutex<Option<String>>,
}

impl Stubs {
    pub(crate) fn new(scenario: &Scenario, blobs: Arc<MemoryBlobs>) -> anyhow::Result<Self> {
        let mut stubs = Self { blobs, ..Self::default() };
        for (name, text) in &scenario.base_urls {
            let base = url::parse(text).map_err(|error| anyhow::anyhow!("`base_urls.{name}` {error}"))?;
            stubs.base_urls.insert(name.clone(), base);
        }
        Ok(stubs)
    }

    /// Appends the responses of an entry to those that are still unused.
    pub(crate) fn add(&self, entry: &Entry) -> anyhow::Result<()> {
        for (name, responses) in entry.responses.iter().flatten() {
            self.push(name, responses)?;
        }
        Ok(())
    }

    /// Appends responses for a [`stub_name`], a reader or the start of an absolute URL.
    pub(crate) fn push(&self, name: &str, responses: &[Response]) -> anyhow::Result<()> {
        let stubs = responses.iter().map(|response| Stub::parse(name, response)).collect::<anyhow::Result<Vec<_>>>();
        let stubs = stubs.with_context(|| format!("invalid responses for `{name}`"))?;
        self.responses.lock().entry(name.to_owned()).or_default().extend(stubs);
        Ok(())
    }

    pub(crate) fn take_calls(&self) -> Vec<RecordedCall> {
        std::mem::take(&mut self.calls.lock())
    }

    /// Describes the first queue that ran out of responses, or else the `unstubbed` request that still waits for one.
    pub(crate) fn missing(&self, unstubbed: Option<&Operation>) -> Option<String> {
        let name = self.exhausted.lock().clone().or_else(|| unstubbed.map(stub_name))?;
        Some(format!("`{name}` needs another entry in `responses`"))
    }

    /// Describes a response that has not been used, if there is one.
    pub(crate) fn unused(&self) -> Option<String> {
        let responses = self.responses.lock();
        let (name, unused) = responses.iter().find(|(_, queue)| !queue.is_empty())?;
        Some(format!("unused responses for `{name}`: {}", unused.len()))
    }

    pub(crate) fn unused_count(&self) -> usize {
        self.responses.lock().values().map(VecDeque::len).sum()
    }

    /// Returns the key of a step's responses: the longest start of its URL that has any left, or else its stub name.
    fn name_of(&self, operation: &Operation, manifest: &Manifest) -> String {
        if let Some(url) = url_of(operation, manifest) {
            // A prefix sorts before its extensions, so the first match in reverse order is the longest. It must end at
            // a boundary in the URL, so that `/users/1` does not match `/users/12`.
            for (prefix, stubs) in self.responses.lock().iter().rev() {
                if let Some(rest) = url.strip_prefix(prefix)
                    && (rest.is_empty() || prefix.ends_with('/') || rest.starts_with(['/', '?', '&']))
                    && !stubs.is_empty()
                {
                    return prefix.clone();
                }
            }
        }
        stub_name(operation)
    }

    /// Returns what replaces a whole step, if anything does. A request is [attempted](Self::attempt) instead, unless its
    /// response was recorded.
    ///
    /// Once a child's flow has had any stub, each such child needs one, and is reported as missing otherwise. Other
    /// steps are carried out normally when their stubs have run out.
    pub(super) fn for_step(&self, operation: &Operation, now: Timestamp, manifest: &Manifest) -> Option<super::Stub> {
        let name = self.name_of(operation, manifest);
        let responses = self.responses.lock();
        let queue = responses.get(&name);
        let next = queue.and_then(VecDeque::front);
        // Only the stubs of an exported run have `at`, and they exist even for requests that were never sent. Any other
        // request is replaced only if its attachments, the ranges of stored responses that it includes, are invalid.
        if let Some(request) = operation.request()
            && next.is_none_or(|stub| stub.at.is_none())
        {
            let error = self.blobs.check(request).err()?;
            let answer = Answer { outcome: Err(error), at: now, reception: None };
            return Some(super::Stub { sent_at: None, answer: Some(answer) });
        }
        if queue?.is_empty() && !matches!(operation.kind(), StepKind::Start | StepKind::Call) {
            return None;
        }
        drop(responses);
        let Some(stub) = self.next(&name) else { return Some(super::Stub::default()) };
        let at = stub.at.unwrap_or(now + stub.after);
        let outcome = stub.outcome(operation.request(), &self.blobs, manifest);
        let answer = outcome.map(|outcome| Answer { outcome, at, reception: stub.reception });
        Some(super::Stub { sent_at: stub.sent_at, answer })
    }

    /// Records an attempt of a request, and returns what its stub makes of it, if there is one.
    pub(super) fn attempt(
        &self,
        step: StepKey,
        operation: &Operation,
        number: ConnectionNumber,
        timeout: Duration,
        manifest: &Manifest,
    ) -> Option<StubbedAttempt> {
        let request = operation.request()?;
        let app = request.destination.as_ref().and_then(|destination| self.connections.lock().app_of(destination));
        self.sent.lock().push(SentRequest {
            to: operation.target().to_owned(),
            connection: app.map(|app| ConnectionId { app, number }),
            method: request.method.to_string(),
            path: request.path.clone(),
            url: url_of(operation, manifest),
            headers: with_content_type(request.headers.clone(), &request.content_type),
            body: self.blobs.splice(request),
            step: Some(step),
            stream: request.options.stream.clone(),
            is_aborted: false,
        });
        let name = self.name_of(operation, manifest);
        let stub = self.responses.lock().get_mut(&name)?.pop_front()?;
        Some(match &stub.outcome {
            None => StubbedAttempt::Pending,
            Some(Err(error)) => StubbedAttempt::Error(stub.after, error.clone()),
            Some(Ok(_)) if stub.after > timeout => StubbedAttempt::Reply(timeout, SimulatedReply::TimedOut),
            Some(Ok(ReadResponse { status, headers, .. })) => {
                let outcome = stub.outcome(Some(request), &self.blobs, manifest)?;
                StubbedAttempt::Reply(stub.after, SimulatedReply::Response(*status, headers.clone(), outcome.into()))
            }
        })
    }

    /// Marks the latest attempt of a step as aborted.
    pub(super) fn abort(&self, step: StepKey) {
        if let Some(sent) = self.sent.lock().iter_mut().rfind(|sent| sent.step == Some(step)) {
            sent.is_aborted = true;
        }
    }

    /// Takes the next stub of a queue. If there is none, the queue is remembered as exhausted.
    fn next(&self, name: &str) -> Option<Stub> {
        let stub = self.responses.lock().get_mut(name).and_then(VecDeque::pop_front);
        if stub.is_none() {
            self.exhausted.lock().get_or_insert_with(|| name.to_owned());
        }
        stub
    }

    /// Records a reader's request, and answers it with the reader's next stub.
    fn respond(&self, call: &ReaderCall<'_>) -> Result<ReadResponse, ReadCallError> {
        let request = &call.request;
        let body = match serde_json::from_slice(&request.body) {
            Ok(json) => json,
            Err(_) if request.body.is_empty() => serde_json::Value::Null,
            Err(_) => String::from_utf8_lossy(&request.body).into(),
        };
        self.calls.lock().push(RecordedCall {
            reader: call.reader.name.to_string(),
            request: format!("{} {}", request.method, request.path),
            headers: request.headers.iter().map(|(name, value)| format_header(name, value)).collect(),
            body,
        });
        self.sent.lock().push(SentRequest {
            to: call.reader.name.to_string(),
            connection: None,
            method: request.method.to_string(),
            path: request.path.clone(),
            url: None,
            headers: header_list(&request.headers),
            body: request.body.clone(),
            step: None,
            stream: None,
            is_aborted: false,
        });
        let stub = self.next(call.reader.name.as_str()).ok_or_else(|| {
            ReadCallError::permanent(CallOutcome::Denied, call.reader, "the fixture has no response for this call")
        })?;
        let outcome = stub.outcome.map(|outcome| outcome.map_err(|error| error.message));
        let response = outcome
            .unwrap_or_else(|| Err("the request timed out".to_owned()))
            .map_err(|message| ReadCallError::transient(CallOutcome::ConnectionError, call.reader, None, message))?;
        if response.body.len() as u64 > call.reader.response_bytes_max {
            return Err(ReadCallError::too_large(call.reader));
        }
        Ok(response)
    }
}

impl ReadTransport for Stubs {
    fn call<'a>(&'a self, call: ReaderCall<'a>, _: Instant) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        ready(self.respond(&call)).boxed()
    }

    fn base_url(
        &self,
        _: &TenantName,
        destination: &DestinationName,
        _: &AccountStamp,
        _: Option<&str>,
    ) -> Option<Uri> {
        self.base_urls.get(destination).cloned()
    }

    fn app_of(&self, _: &TenantName, destination: &DestinationName) -> Option<CredentialName> {
        self.connections.lock().app_of(destination)
    }

    fn roster_for(&self, _: &TenantName, app: &CredentialName, _: Option<&ConnectionName>) -> Roster {
        self.connections.lock().roster(app)
    }

    fn connection_entry(&self, _: &TenantName, id: &ConnectionId) -> Option<ConnectionEntry> {
        self.connections.lock().entry(id).cloned()
    }
}

fn format_header(name: &HeaderName, value: &HeaderValue) -> String {
    format!("{name}: {}", String::from_utf8_lossy(value.as_bytes()))
}

/// Returns the URL of a request, if it is absolute or the manifest has its destination's.
fn url_of(operation: &Operation, manifest: &Manifest) -> Option<String> {
    if let Some(url) = operation.absolute_url() {
        return Some(url.to_owned());
    }
    let path = &operation.request()?.path;
    let declared = manifest.destinations.iter().find(|declared| declared.name.as_str() == operation.target())?;
    let base = declared.url.as_ref()?.to_string();
    Some(if path.starts_with('/') { base.trim_end_matches('/').to_owned() + path } else { base + path })
}

/// Converts a stub to the response type that readers consume.
fn read_response(response: &Response) -> anyhow::Result<ReadResponse> {
    let status = StatusCode::from_u16(response.status.unwrap_or(200))?;
    Ok(ReadResponse {
        status,
        headers: header_map(response.headers.as_ref())?,
        body: response.bytes()?.unwrap_or_default(),
    })
}

pub(crate) fn header_map(headers: Option<&Headers>) -> anyhow::Result<HeaderMap> {
    let mut map = HeaderMap::new();
    for (name, values) in headers.into_iter().flatten() {
        for value in values.as_slice() {
            map.try_append(name.parse::<HeaderName>()?, http::HeaderValue::from_bytes(value.as_bytes())?)?;
        }
    }
    Ok(map)
}

pub(crate) fn header_list(headers: &HeaderMap) -> Vec<Header> {
    headers
        .iter()
        .map(|(name, value)| Header { name: name.to_string(), value: value.as_bytes().to_vec().into() })
        .collect()
}

/// Adds a `content-type` to `headers`, unless it is empty or they have one.
pub(crate) fn with_content_type(mut headers: Vec<Header>, content_type: &str) -> Vec<Header> {
    if !content_type.is_empty() && headers.iter().all(|header| header.name != "content-type") {
        headers.push(Header { name: "content-type".to_owned(), value: content_type.to_owned().into() });
    }
    headers
}
