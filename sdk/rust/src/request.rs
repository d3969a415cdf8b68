//! HTTP requests to *destinations*, the APIs that the operator has configured and `pack.toml` names.
//!
//! A [`Request`] is both a builder and a future. Awaiting it starts a *step*: the host adds the credential, sends and
//! retries the request, and records the response. Until then, the builder's methods change the step's *draft*.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{self, Poll, ready};
use std::time::Duration;

use futures_util::future::FusedFuture;
use serde::Serialize;

use crate::bindings::forebay::connector::{steps, types as wire};
use crate::step::{Scope, Step, StepFuture, StepQueue};
use crate::time::millis;
use crate::{Body, Context, Failure, Header, HttpRequest, Multipart, Refusal, Response, StepErrorKind, form};

/// The text that the host replaces with a route's secret in a request that [registers](Request::registers) it.
pub const ROUTE_SECRET: &str = "FOREBAY_ROUTE_SECRET";

impl Context {
    /// Starts a request to an absolute URL. The host selects the destination by the `url` and `hosts` in `pack.toml`.
    ///
    /// A URL that belongs to no destination fails with [`StepErrorKind::Refused`].
    pub fn request(&self, method: impl AsRef<str>, url: impl Into<String>) -> Request<'_> {
        Request::new(&self.steps, None, HttpRequest::new(method, url))
    }

    /// Sends an [`http::Request`] with an absolute URI, and returns an [`http::Response`] with any final status.
    ///
    /// This is the transport for client crates that build requests and parse responses, but do no I/O themselves.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure, http};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let request = http::Request::get("https://api.github.com/zen").header("user-agent", "orders").body(())?;
    /// let response: http::Response<Vec<u8>> = ctx.fetch(request).await?.map(Vec::from);
    /// # Ok(())
    /// # }
    /// ```
    pub fn fetch(&self, request: http::Request<impl Into<Body>>) -> Request<'_, http::Response<Body>> {
        Request::from_http(&self.steps, None, request.map(Into::into))
    }
}

/// A client for a destination. The operator supplies its base URL and credential.
///
/// A path is empty or starts with `/`. Pass untrusted segments through [`escape`](crate::escape). It may also be an
/// absolute URL that is below the base URL, such as that of the next page, or matches the destination's `hosts`.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub(crate) queue: &'a StepQueue,
    pub(crate) name: &'a str,
    pub(crate) connection: Option<&'a str>,
}

impl<'a> Destination<'a> {
    /// Sends the requests with the tenant's connection of this name or ID, instead of the run's own.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// ctx.destination("gmail").connection("work").get("/profile").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn connection(self, connection: &'a str) -> Self {
        Self { connection: Some(connection), ..self }
    }

    fn with_scope<R>(self, mut request: Request<'a, R>) -> Request<'a, R> {
        request.step.scope = self.connection.map(|connection| Scope::Connection(connection.to_owned()));
        request
    }

    /// Starts a request with an [`http::Method`] or an uppercase string as its method.
    pub fn request(self, method: impl AsRef<str>, path: impl Into<String>) -> Request<'a> {
        self.with_scope(Request::new(self.queue, Some(self.name), HttpRequest::new(method, path)))
    }

    /// Like [`Context::fetch`], for this destination. The URI may be a path.
    pub fn fetch(self, request: http::Request<impl Into<Body>>) -> Request<'a, http::Response<Body>> {
        self.with_scope(Request::from_http(self.queue, Some(self.name), request.map(Into::into)))
    }

    /// Starts a `GET` request.
    pub fn get(self, path: impl Into<String>) -> Request<'a> {
        self.request("GET", path)
    }

    /// Starts a `POST` request.
    pub fn post(self, path: impl Into<String>) -> Request<'a> {
        self.request("POST", path)
    }

    /// Starts a `PUT` request.
    pub fn put(self, path: impl Into<String>) -> Request<'a> {
        self.request("PUT", path)
    }

    /// Starts a `PATCH` request.
    pub fn patch(self, path: impl Into<String>) -> Request<'a> {
        self.request("PATCH", path)
    }

    /// Starts a `DELETE` request.
    pub fn delete(self, path: impl Into<String>) -> Request<'a> {
        self.request("DELETE", path)
    }
}

/// A request that is sent when it is awaited, and returns `R`.
///
/// The host follows redirects, and retries transport errors, rate limits, the statuses 408, 425 and 5xx, a 401 to its
/// own credential, and errors that ask for a retry. When the attempts run out, the last response is final. A final
/// status outside 2xx is a [`Failure`] that [has the response](Failure::response), unless the status is
/// [allowed](Self::allow) or the request comes from [`fetch`](Context::fetch).
///
/// Dropping the future aborts the request, unless it is [detached](Self::detach). No further attempt starts and one in
/// flight is dropped, so it may or may not have taken effect.
#[must_use = "a request is not sent unless it is awaited"]
pub struct Request<'a, R = Response> {
    step: StepFuture<'a, steps::Request>,
    /// The statuses outside 2xx that are returned as a response, and not as a failure.
    allowed: Vec<u16>,
    /// Whether it calls a SQL statement. Only then does a failure quote the reason in the response, because any other
    /// response may contain a payload.
    is_statement: bool,
    output: PhantomData<fn() -> R>,
}

impl<'a, R> Request<'a, R> {
    fn new(queue: &'a StepQueue, destination: Option<&str>, request: HttpRequest) -> Self {
        let draft =
            steps::Request { destination: destination.map(str::to_owned), request: request.into(), options: None };
        Self { step: StepFuture::new(queue, draft), allowed: Vec::new(), is_statement: false, output: PhantomData }
    }

    fn from_http(queue: &'a StepQueue, destination: Option<&str>, request: http::Request<Body>) -> Self {
        let (head, body) = request.into_parts();
        Self::new(queue, destination, http::Request::from_parts(head, Vec::new()).into()).with_body(body)
    }

    /// Appends a query parameter, encoded like a field of a [form](Self::form).
    pub fn query(mut self, name: &str, value: impl Serialize) -> Self {
        let encoded = self.step.or_fail(form::encode(&[(name, value)]));
        if !encoded.is_empty() {
            let path = &mut self.step.draft().request.path;
            // A fragment is never sent, and would hide what follows it.
            path.truncate(path.find('#').unwrap_or(path.len()));
            path.push(if path.contains('?') { '&' } else { '?' });
            path.push_str(&encoded);
        }
        self
    }

    /// Adds a header, or replaces the `content-type`. Credentials are added by the host.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let header = Header::new(name, value).into();
        let headers = &mut self.step.draft().request.headers;
        if is_content_type(&header) {
            headers.retain(|header| !is_content_type(header));
        }
        headers.push(header);
        self
    }

    /// Sets the body, which may be a [`Blob`](crate::Blob).
    pub fn body(self, content_type: &str, body: impl Into<Body>) -> Self {
        self.with_body(body.into()).header("content-type", content_type)
    }

    /// Sets a JSON body, and the `content-type` unless there is one.
    pub fn json(mut self, value: &impl Serialize) -> Self {
        let body = self.step.serialize(value);
        self.with_body(body.into()).with_default_type("application/json")
    }

    /// Sets a URL-encoded form as the body, and the `content-type` unless there is one.
    ///
    /// `fields` is a struct, a map or a list of pairs, in which a name may be repeated. Nested values get brackets, as in
    /// `metadata[order]=7&expand[0]=customer`. `None` and empty collections are omitted.
    pub fn form(mut self, fields: &impl Serialize) -> Self {
        let body = self.step.or_fail(form::encode(fields));
        self.with_body(body.into()).with_default_type("application/x-www-form-urlencoded")
    }

    /// Sets a multipart body.
    pub fn multipart(self, multipart: Multipart) -> Self {
        let (content_type, body) = multipart.encode();
        self.body(&content_type, body)
    }

    /// Sends the request with the tenant's connection of this name or ID, instead of the run's own.
    pub fn connection(mut self, connection: impl Into<String>) -> Self {
        self.step.scope = Some(Scope::Connection(connection.into()));
        self
    }

    /// Declares that a repeat of this request is harmless, as for a search.
    ///
    /// After an attempt that may have taken effect, the host retries such a request. It holds any other `POST` or
    /// `PATCH` until somebody resolves it, unless the destination or `pack.toml` declares that safe.
    pub fn idempotent(self) -> Self {
        self.header("forebay-idempotent", "true")
    }

    /// Copies the body of a 2xx response to this stream of the run's feed as it arrives. The flow still gets all of it.
    pub fn stream(self, name: &str) -> Self {
        self.header("forebay-stream", name)
    }

    /// Fails with [`StepErrorKind::Uncertain`] instead of repeating or holding an attempt that may have taken effect.
    ///
    /// Use it if the flow can look for the result before it tries again.
    pub fn report_uncertain(mut self) -> Self {
        self.options().report_uncertain = true;
        self
    }

    /// Sets how long an attempt may wait for its response or for more of it, at most 15 minutes.
    ///
    /// To give up instead, use [`Context::timeout`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options().timeout = Some(millis(timeout));
        self
    }

    /// Returns responses with this status to the flow at once, instead of retrying or failing.
    pub fn allow(mut self, status: u16) -> Self {
        self.options().allow.push(status);
        // The options stop the host's retries. This copy is for `poll`, since the draft is gone by then.
        self.allowed.push(status);
        self
    }

    /// Makes the host stop retrying after this many attempts, which must be at least 1.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.options().attempts = Some(attempts);
        self
    }

    /// Makes the host begin no attempt once this much time has passed since the request started.
    pub fn retry_time(mut self, time: Duration) -> Self {
        self.options().retry_time = Some(millis(time));
        self
    }

    /// Returns a redirect to the flow as a response, instead of following it.
    pub fn manual_redirect(mut self) -> Self {
        self.options().manual_redirect = true;
        self.allowed.extend([301, 302, 303, 307, 308]);
        self
    }

    /// Makes the body of a 2xx response a [`Blob`](crate::Blob) whatever its size, which keeps it out of the database.
    pub fn store(mut self) -> Self {
        self.options().store = true;
        self
    }

    /// Marks this as the request that subscribes to a provider's webhooks, for a route that has `registered = true`.
    /// Such a route verifies webhooks with a secret per connection, which the flow never sees. The host puts it in
    /// place of the one [`ROUTE_SECRET`] in the path, the headers or the body.
    pub fn registers(mut self, route: &str) -> Self {
        self.options().registers = Some(steps::Registration { route: route.to_owned(), pointer: None });
        self
    }

    /// Like [`Self::registers`], for a provider that chooses the secret. The host takes it out of the response, at this
    /// JSON pointer.
    pub fn registers_from(mut self, route: &str, pointer: &str) -> Self {
        self.options().registers =
            Some(steps::Registration { route: route.to_owned(), pointer: Some(pointer.to_owned()) });
        self
    }

    /// Starts the request like a spawned task: it is sent even if the flow never awaits it, returns or fails.
    ///
    /// # Errors
    ///
    /// Fails if a part of the request could not be serialized.
    pub fn detach(mut self) -> Result<Detached<'a, R>, Failure> {
        self.step.detach(build)?;
        Ok(Detached(self))
    }

    pub(crate) fn for_statement(mut self) -> Self {
        self.is_statement = true;
        self
    }

    fn options(&mut self) -> &mut steps::RequestOptions {
        self.step.draft().options.get_or_insert(steps::RequestOptions {
            report_uncertain: false,
            timeout: None,
            manual_redirect: false,
            store: false,
            attachments: Vec::new(),
            attempts: None,
            retry_time: None,
            allow: Vec::new(),
            registers: None,
        })
    }

    /// Sets the body. Its blobs, which are in the host's object store, become *attachments*: references whose bytes the
    /// host inserts when it sends the request.
    fn with_body(mut self, Body { bytes, blobs }: Body) -> Self {
        self.step.draft().request.body = bytes;
        // Existing options may have the attachments of an earlier body, which must be replaced.
        if !blobs.is_empty() || self.step.draft().options.is_some() {
            let attachments = blobs.into_iter().filter(|(_, blob)| blob.size > 0).map(|(position, blob)| {
                steps::Attachment { position: position as u64, blob: blob.id, offset: blob.offset, length: blob.size }
            });
            self.options().attachments = attachments.collect();
        }
        self
    }

    fn with_default_type(mut self, content_type: &str) -> Self {
        let headers = &mut self.step.draft().request.headers;
        if !headers.iter().any(is_content_type) {
            headers.push(Header::new("content-type", content_type).into());
        }
        self
    }

    fn poll_response(&mut self, cx: &task::Context<'_>) -> Poll<Result<(u32, Response), Failure>> {
        self.step.poll(cx, build).map_ok(|(index, response)| (index, Response::new(index, response)))
    }
}

/// Returns the step for a request, and the label by which a failure names that step.
fn build(draft: steps::Request) -> (Step, String) {
    let label = match &draft.destination {
        Some(destination) => format!("{} to `{destination}`", draft.request.method),
        None => draft.request.method.clone(),
    };
    (Step::Request(draft), label)
}

fn is_content_type(header: &wire::Header) -> bool {
    header.name.eq_ignore_ascii_case("content-type")
}

impl Future for Request<'_> {
    type Output = Result<Response, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let (index, response) = ready!(self.poll_response(cx))?;
        let status = response.status().as_u16();
        if response.status().is_success() || self.allowed.contains(&status) {
            return Poll::Ready(Ok(response));
        }
        let mut reason = self.step.reason(index, &format!("status {status}"));
        if self.is_statement
            && let Ok(refusal) = response.json::<Refusal>()
        {
            reason = format!("{reason}: {}", refusal.reason);
        }
        Poll::Ready(Err(Failure::Step { kind: StepErrorKind::Status(status), reason, response: Some(response.into()) }))
    }
}

impl Future for Request<'_, http::Response<Body>> {
    type Output = Result<http::Response<Body>, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        self.poll_response(cx).map_ok(|(_, response)| response.into())
    }
}

impl<R> FusedFuture for Request<'_, R>
where
    Self: Future,
{
    fn is_terminated(&self) -> bool {
        self.step.is_terminated()
    }
}

/// The future of [`Request::detach`]. It need not be awaited, and dropping it does not abort the request.
pub struct Detached<'a, R = Response>(Request<'a, R>);

impl<'a, R> Future for Detached<'a, R>
where
    Request<'a, R>: Future,
{
    type Output = <Request<'a, R> as Future>::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}
