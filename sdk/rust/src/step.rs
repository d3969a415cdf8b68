//! Steps, and the executor that drives a flow through them.
//!
//! The flow is polled until it is idle. The requests that it is then waiting for are started, and it is polled again after
//! each completion. The host repeats the completions in the same order on a replay, so the flow takes the same path.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{self, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, TryStreamExt};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::event::{find_header, read_json};
use crate::{Connector, Context, Failure, Header, HttpRequest, HttpResponse, Output};

/// Percent-encodes a value for use as one path segment.
pub fn escape(value: impl Display) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(&value.to_string(), RESERVED).to_string()
}

/// Awaits futures or [`Request`]s concurrently, and returns their results in order or the first error to occur.
///
/// Unlike its namesake in `futures`, it never holds an error back while other futures start steps. That would make
/// [`Response::retry_after`] fail.
pub async fn try_join_all<T, E>(
    futures: impl IntoIterator<Item: IntoFuture<Output = Result<T, E>>>,
) -> Result<Vec<T>, E> {
    let numbered = futures.into_iter().enumerate().map(|(index, future)| async move { Ok((index, future.await?)) });
    let results: BTreeMap<usize, T> = numbered.collect::<FuturesUnordered<_>>().try_collect().await?;
    Ok(results.into_values().collect())
}

/// A client for a destination. The operator supplies its base URL and credential.
///
/// A path is empty or starts with `/`. Pass untrusted segments through [`escape`].
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub(crate) queue: &'a StepQueue,
    pub(crate) name: &'a str,
}

impl<'a> Destination<'a> {
    /// Starts a request with an uppercase method.
    pub fn request(self, method: &str, path: impl Into<String>) -> Request<'a> {
        let request = HttpRequest { method: method.to_owned(), ..HttpRequest::get(path) };
        let step = Step { destination: self.name.to_owned(), request, report_uncertain: false };
        Request { queue: self.queue, step, allowed: Vec::new(), error: None }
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

/// A request that is sent when it is awaited.
///
/// The host retries transport errors and the statuses 401, 429 and 5xx. Any other status outside 2xx is a
/// [`Failure::Step`], unless it is [allowed](Self::allow).
///
/// Once the flow has waited with the request pending, dropping its future does not cancel it. The response is ignored.
#[must_use = "a request is not sent unless it is awaited"]
pub struct Request<'a> {
    queue: &'a StepQueue,
    step: Step,
    allowed: Vec<u16>,
    /// A serialization error, reported when the request is awaited.
    error: Option<Failure>,
}

impl Request<'_> {
    /// Appends a query parameter, percent-encoding it.
    pub fn query(mut self, name: &str, value: impl Display) -> Self {
        let path = &mut self.step.request.path;
        let separator = if path.contains('?') { '&' } else { '?' };
        path.push_str(&format!("{separator}{}={}", escape(name), escape(value)));
        self
    }

    /// Adds a header. Credentials are added by the host.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.step.request.headers.push(Header::new(name, value));
        self
    }

    /// Sets the body.
    pub fn body(mut self, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        self.step.request.body = body.into();
        self.header("content-type", content_type)
    }

    /// Sets a JSON body.
    pub fn json(self, value: &impl Serialize) -> Self {
        match serde_json::to_vec(value) {
            Ok(body) => self.body("application/json", body),
            Err(error) => Self { error: Some(error.into()), ..self },
        }
    }

    /// Sets a URL-encoded form as the body.
    pub fn form(self, fields: &[(&str, &str)]) -> Self {
        let pairs: Vec<_> = fields.iter().map(|(name, value)| format!("{}={}", escape(name), escape(value))).collect();
        self.body("application/x-www-form-urlencoded", pairs.join("&"))
    }

    /// Returns responses with this status to the flow instead of failing.
    pub fn allow(mut self, status: u16) -> Self {
        self.allowed.push(status);
        self
    }

    /// Fails with [`StepErrorKind::Uncertain`] instead of repeating an attempt that may have taken effect.
    ///
    /// Use it for writes to APIs without idempotency keys, and look for the result before trying again.
    pub fn report_uncertain(mut self) -> Self {
        self.step.report_uncertain = true;
        self
    }

    /// Sends the request. The same as awaiting it, but usable with [`join`](crate::join).
    pub async fn send(self) -> Result<Response, Failure> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let label = format!("{} to `{}`", self.step.request.method, self.step.destination);
        let slot = Rc::new(Slot::default());
        self.queue.0.borrow_mut().push((self.step, Rc::downgrade(&slot)));
        let (index, result) = poll_fn(|cx| {
            slot.waker.set(Some(cx.waker().clone()));
            slot.result.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        let (kind, message) = match result {
            Ok(HttpResponse { status, headers, body }) if status / 100 == 2 || self.allowed.contains(&status) => {
                return Ok(Response { status, headers, body, index });
            }
            Ok(HttpResponse { status, .. }) => (StepErrorKind::Status(status), format!("status {status}")),
            Err(error) => error,
        };
        Err(Failure::Step { kind, reason: format!("step {index} ({label}) failed: {message}") })
    }
}

impl<'a> IntoFuture for Request<'a> {
    type Output = Result<Response, Failure>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// The recorded response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// HTTP status code.
    pub status: u16,
    /// Response headers.
    pub headers: Vec<Header>,
    /// Response body.
    pub body: Vec<u8>,
    index: u32,
}

impl Response {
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
        read_json(&format!("the response to step {}", self.index), &self.body)
    }

    /// Creates a failure that makes the host throttle the destination for `delay` and then send the request again.
    ///
    /// Return it from the flow before any of its branches awaits a new request.
    pub fn retry_after(&self, delay: Duration, reason: impl Into<String>) -> Failure {
        Failure::RetryStep { index: self.index, delay, reason: reason.into() }
    }
}

/// The reason why a step did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepErrorKind {
    /// The response has this status, which is neither 2xx nor [allowed](Request::allow).
    Status(u16),
    /// The request may or may not have taken effect.
    Uncertain,
    /// The attempts are exhausted, or the request cannot be sent.
    Failed,
    /// The flow is older than `limits.flow_age_seconds`.
    Expired,
    /// An operator cancelled the step.
    Cancelled,
    /// The response exceeds `limits.response_kib`.
    TooLarge,
}

pub(crate) struct Step {
    pub(crate) destination: String,
    pub(crate) request: HttpRequest,
    pub(crate) report_uncertain: bool,
}

pub(crate) type StepResult = Result<HttpResponse, (StepErrorKind, String)>;

/// The host's side of steps.
pub(crate) trait StepHost {
    /// Starts a step and returns its handle.
    fn start(&mut self, step: Step) -> u32;

    /// Waits until a step has ended, and returns its handle and result.
    fn next(&mut self) -> (u32, StepResult);
}

/// Requests that have not gone to the host yet. One whose future was dropped is not sent.
#[derive(Default)]
pub(crate) struct StepQueue(RefCell<Vec<(Step, Weak<Slot>)>>);

#[derive(Default)]
struct Slot {
    result: Cell<Option<(u32, StepResult)>>,
    waker: Cell<Option<Waker>>,
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs a flow to its end.
pub(crate) fn drive<C: Connector>(ctx: &Context, host: &mut impl StepHost) -> Result<Output, Failure> {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut flow = pin!(C::run(ctx));
    let mut outstanding = BTreeMap::new();
    loop {
        if let Poll::Ready(result) = flow.as_mut().poll(&mut task::Context::from_waker(&waker)) {
            return result.map(|()| ctx.output.take());
        }
        if woken.0.swap(false, Ordering::Relaxed) {
            continue;
        }
        for (step, slot) in ctx.steps.0.borrow_mut().drain(..).filter(|(_, slot)| slot.strong_count() > 0) {
            outstanding.insert(host.start(step), slot);
        }
        if outstanding.is_empty() {
            return Err(Failure::reject("the flow awaits something other than a step; use a timer to wait"));
        }
        let (handle, result) = host.next();
        if let Some(slot) = outstanding.remove(&handle).and_then(|slot| slot.upgrade()) {
            slot.result.set(Some((handle, result)));
            if let Some(waker) = slot.waker.take() {
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;
    use crate::testing::{TestHost, event};
    use crate::{clock, future, stream};

    /// Runs as many concurrent chains of two requests as the body says.
    struct Chains;

    impl Connector for Chains {
        async fn run(ctx: &Context) -> Result<(), Failure> {
            let api = ctx.destination("api");
            let chain = async |number: u32| {
                let response = api.get("/first").query("n", number).await?;
                match response.json::<String>()?.as_str() {
                    "busy" => Err(response.retry_after(Duration::ZERO, "busy")),
                    next => api.get("/second").query("q", next).allow(404).await,
                }
            };
            try_join_all((0..ctx.event().json()?).map(chain)).await.map(drop)
        }
    }

    /// Races two requests, drops a third before it is sent, and makes another while the loser is outstanding.
    struct Race;

    impl Connector for Race {
        async fn run(ctx: &Context) -> Result<(), Failure> {
            let api = ctx.destination("api");
            assert!(api.get("/dropped").send().now_or_never().is_none());
            let race = future::select(api.get("/a").into_future(), api.get("/b").into_future());
            let winner = race.await.factor_first().0?.json::<String>()?;
            let last = api.get(format!("/after/{winner}")).await?.json::<String>()?;
            ctx.note(format!("{last} {}", clock::now().as_millis() - ctx.event().received_at.as_millis()));
            Ok(())
        }
    }

    /// Makes four requests, two at a time. Its note lists the responses in the order of their arrival.
    struct Pool;

    impl Connector for Pool {
        async fn run(ctx: &Context) -> Result<(), Failure> {
            let get = async |_| ctx.destination("api").get("").await?.json::<String>();
            ctx.note(stream::iter(0..4).map(get).buffer_unordered(2).try_collect::<String>().await?);
            Ok(())
        }
    }

    /// Returns a host that gives these responses, each after its number of milliseconds.
    fn host(responses: &[(&str, u64)]) -> TestHost {
        responses.iter().fold(TestHost::new(), |host, (body, millis)| {
            host.respond("api", 200, body).after(Duration::from_millis(*millis))
        })
    }

    fn paths(host: &TestHost) -> Vec<&str> {
        host.requests().iter().map(|(_, request)| request.path.as_str()).collect()
    }

    fn note<C: Connector>(host: &mut TestHost) -> String {
        host.flow::<C>(&event(&[], "")).unwrap().unwrap().note.unwrap()
    }

    #[test]
    fn concurrent_chains_advance_independently() {
        let mut host = host(&[("slow", 9), ("fast", 1), ("", 0), ("", 0)]);
        host.flow::<Chains>(&event(&[], "2")).unwrap();
        assert_eq!(paths(&host), ["/first?n=0", "/first?n=1", "/second?q=fast", "/second?q=slow"]);
    }

    // STP-12
    #[test]
    fn race_goes_to_the_first_response_and_ignores_the_other() {
        let mut host = host(&[("a", 5), ("b", 2), ("last", 10)]);
        assert_eq!(note::<Race>(&mut host), "last 12");
        assert_eq!(paths(&host), ["/a", "/b", "/after/b"]);
    }

    // STP-12
    #[test]
    fn pool_refills_as_soon_as_a_step_completes() {
        assert_eq!(note::<Pool>(&mut host(&[("a", 5), ("b", 2), ("c", 2), ("d", 2)])), "bcad");
    }

    #[test]
    fn retried_step_takes_the_next_response() {
        let mut host = host(&[("busy", 0), ("a&b", 0)]).respond("api", 404, &());
        host.flow::<Chains>(&event(&[], "1")).unwrap();
        assert_eq!(paths(&host), ["/first?n=0", "/first?n=0", "/second?q=a%26b"]);
    }

    #[test]
    fn retry_in_a_large_join_is_returned_before_other_chains_go_on() {
        let mut responses = [("x", 1); 201];
        responses[99] = ("busy", 0);
        let mut host = host(&responses);
        host.flow::<Chains>(&event(&[], "100")).unwrap();
        assert_eq!(paths(&host)[99..102], ["/first?n=99", "/first?n=99", "/second?q=x"]);
    }

    #[test]
    fn unexpected_status_fails_the_flow() {
        let failure = TestHost::new().respond("api", 404, &()).flow::<Chains>(&event(&[], "1")).unwrap_err();
        let reason = "step 0 (GET to `api`) failed: status 404".to_owned();
        assert_eq!(failure, Failure::Step { kind: StepErrorKind::Status(404), reason });
    }
}
