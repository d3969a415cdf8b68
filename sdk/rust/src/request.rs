//! HTTP requests to destinations.

use std::fmt::Display;
use std::pin::Pin;
use std::task::{self, Poll, ready};
use std::time::Duration;

use futures_util::future::FusedFuture;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::event::{find_header, read_json};
use crate::export::bindings::forebay::connector::steps;
use crate::step::{Step, StepFuture, StepQueue};
use crate::{Failure, Header, HttpRequest, HttpResponse, StepErrorKind};

/// Percent-encodes a value for use as one path segment.
pub fn escape(value: impl Display) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(&value.to_string(), RESERVED).to_string()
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
        let request = HttpRequest { method: method.to_owned(), ..HttpRequest::get(path) }.into();
        let draft = steps::Request { destination: Some(self.name.to_owned()), request, options: None };
        Request { step: StepFuture::new(self.queue, draft), allowed: Vec::new() }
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
    step: StepFuture<'a, steps::Request>,
    allowed: Vec<u16>,
}

impl Request<'_> {
    /// Appends a query parameter, percent-encoding it.
    pub fn query(mut self, name: &str, value: impl Display) -> Self {
        let path = &mut self.step.draft().request.path;
        let separator = if path.contains('?') { '&' } else { '?' };
        path.push_str(&format!("{separator}{}={}", escape(name), escape(value)));
        self
    }

    /// Adds a header. Credentials are added by the host.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.step.draft().request.headers.push(Header::new(name, value).into());
        self
    }

    /// Sets the body.
    pub fn body(mut self, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        self.step.draft().request.body = body.into();
        self.header("content-type", content_type)
    }

    /// Sets a JSON body.
    pub fn json(mut self, value: &impl Serialize) -> Self {
        let body = self.step.serialize(value);
        self.body("application/json", body)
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
        self.step.draft().options = Some(steps::RequestOptions {
            report_uncertain: true,
            timeout: None,
            manual_redirect: false,
            store: false,
            attachments: Vec::new(),
        });
        self
    }
}

impl Future for Request<'_> {
    type Output = Result<Response, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let build = |draft: steps::Request| {
            let label = format!("{} to `{}`", draft.request.method, draft.destination.as_deref().unwrap_or_default());
            (Step::Request(draft), label)
        };
        let (index, HttpResponse { status, headers, body }) = ready!(self.step.poll(cx, build))?;
        Poll::Ready(if status / 100 == 2 || self.allowed.contains(&status) {
            Ok(Response { status, headers, body, index })
        } else {
            Err(self.step.failure(index, StepErrorKind::Status(status), &format!("status {status}")))
        })
    }
}

impl FusedFuture for Request<'_> {
    fn is_terminated(&self) -> bool {
        self.step.is_terminated()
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

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt, TryStreamExt};

    use super::*;
    use crate::testing::{TestHost, event};
    use crate::{Connector, Context, clock, future, stream, try_join_all};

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
            assert!(api.get("/dropped").now_or_never().is_none());
            let race = future::select(api.get("/a"), api.get("/b"));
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
