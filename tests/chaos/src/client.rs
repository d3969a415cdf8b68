//! The HTTP client with which the test sends webhooks and API requests to the hosts. It behaves like a provider behind
//! a load balancer: it retries on random hosts.

use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use forebay_platform::env;
use forebay_testkit::http::{Connection, HttpResponse};
use http::header::AUTHORIZATION;
use http::{Method, Request};
use http_body_util::Full;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;

use crate::driver::Driver;
use crate::history::{Campaign, Entry};
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, within};

pub(crate) const ADMIN_TOKEN: &str = "admin-token-of-the-chaos-driver";
/// Shorter than many faults, so that an abandoned request can take effect after its retry.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Each attempt that times out lengthens the next, up to this, so that requests also succeed on a slow machine.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(20);

pub(crate) struct Client<'a> {
    pub(crate) driver: &'a Driver,
    pub(crate) rng: StdRng,
}

/// The result of a request.
pub(crate) struct Outcome {
    pub(crate) response: HttpResponse,
    /// Whether there were earlier attempts, which may still take effect.
    pub(crate) was_retried: bool,
}

/// Builds a request for the admin API.
pub(crate) fn api(method: Method, path: &str, body: &Value) -> anyhow::Result<Request<Full<Bytes>>> {
    let request = Request::builder().method(method).uri(format!("/api/v1/{path}")).header("host", "localhost");
    Ok(request.header("content-type", "application/json").body(body.to_string().into())?)
}

/// Adds the admin token.
pub(crate) fn authorize(request: &mut Request<Full<Bytes>>) -> anyhow::Result<()> {
    request.headers_mut().insert(AUTHORIZATION, format!("Bearer {ADMIN_TOKEN}").try_into()?);
    Ok(())
}

/// Returns whether the request should be repeated. That includes a version conflict, which only the client's own
/// abandoned attempt can have caused.
pub(crate) fn asks_for_retry(response: &HttpResponse) -> bool {
    [429, 503].contains(&response.status.as_u16())
        || response.json().is_ok_and(|body| body["error"]["code"] == "version_conflict")
}

impl Client<'_> {
    /// Makes one attempt at a request for the admin API. Returns `None` if it gets no response.
    pub(crate) async fn call_once(
        &mut self,
        mut request: Request<Full<Bytes>>,
    ) -> anyhow::Result<Option<HttpResponse>> {
        authorize(&mut request)?;
        let index = *self.driver.balancer.targets().choose(&mut self.rng).context("no hosts")?;
        let address = self.driver.hosts[index].admin;
        let attempt = async { Connection::open(address).await?.send(request).await };
        Ok(within(ATTEMPT_TIMEOUT_MAX, attempt).await.flatten().ok())
    }

    /// Repeats `request` until the response has one of the `expected` statuses.
    ///
    /// # Errors
    ///
    /// Fails after [`RECOVERY_TIMEOUT`], and on any other status that does not ask for a retry.
    pub(crate) async fn call(
        &mut self,
        mut request: Request<Full<Bytes>>,
        expected: &[u16],
    ) -> anyhow::Result<Outcome> {
        let is_for_api = request.uri().path().starts_with("/api/");
        if is_for_api {
            authorize(&mut request)?;
        }
        let mut last = None;
        let mut timeout = if self.driver.campaign.has_faults() { ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT_MAX };
        let attempts = within(RECOVERY_TIMEOUT, async {
            loop {
                let index = *self.driver.balancer.targets().choose(&mut self.rng).context("no hosts")?;
                let host = self.driver.hosts[index];
                let address = if is_for_api { host.admin } else { host.intake };
                let attempt = async { Connection::open(address).await?.send(request.clone()).await };
                let rollbacks = self.driver.rollbacks();
                let result = within(timeout, attempt).await;
                if result.is_err() {
                    timeout = ATTEMPT_TIMEOUT_MAX.min(timeout * 3 / 2);
                }
                match result.flatten() {
                    // The database lost commits during this attempt, so the response may describe something that no
                    // longer exists.
                    result if self.driver.rollbacks() != rollbacks => last = Some(result),
                    Ok(response) if expected.contains(&response.status.as_u16()) => {
                        return Ok(Outcome { response, was_retried: last.is_some() });
                    }
                    Ok(response) if !asks_for_retry(&response) => bail!("{response:?}"),
                    failure => {
                        if self.driver.campaign == Campaign::Deploy {
                            let description = format!("{} on host {index}: {failure:?}", request.uri());
                            self.driver.history.record(Entry::TurnedAway(description));
                        }
                        last = Some(failure);
                    }
                }
                env::sleep(POLL_INTERVAL).await;
            }
        });
        let result = attempts.await.with_context(|| format!("last attempt: {last:?}")).flatten();
        result.with_context(|| format!("{} {}", request.method(), request.uri()))
    }
}
