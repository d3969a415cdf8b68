//! The *mailer*: an API that ignores idempotency keys, and for which nothing is declared safe to repeat.
//!
//! This module has its responses, and the client of `Feature::Mail`. That client is also the operator who resolves
//! the writes that the hosts hold, so that every run still ends. `check::writes` judges what arrives.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::destination;
use forebay_testkit::receiver::{ReceivedRequest, Reply};
use http::{HeaderMap, Method, StatusCode};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::client::{api, asks_for_retry};
use crate::cluster::RETRIES;
use crate::history::{Effect, Entry, Operation, Receipt, Response, Stage, TIMED_OUT, Target};
use crate::receiver::hold_back;
use crate::workload::Stream;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT};

/// The name of the destination. The pack `ledger` lists it.
pub(crate) const MAILER: &str = "mailer";

/// Keeps writes in flight long enough for faults to hit them.
const CALL_MS_MAX: i64 = 400;

/// Returns the configuration of the destination, with the further keys `extra`.
pub(crate) fn configuration(receiver: SocketAddr, extra: &str) -> String {
    destination(MAILER, receiver, &format!("{extra}\n{RETRIES}"))
}

/// Fails a third of the requests, before or after their effect.
pub(crate) fn respond(request: &ReceivedRequest, rng: &mut StdRng) -> anyhow::Result<(Entry, Reply)> {
    let effect: Effect = serde_json::from_slice(&request.body)?;
    let key = request.headers.get("idempotency-key").context("no idempotency key")?.to_str()?.to_owned();
    let (_, call_ms) = request.path.split_once("/wait/").context("no duration")?;
    let call = Duration::from_millis(call_ms.parse()?);
    let answer = TIMED_OUT + 1 + u64::from(rng.random::<u32>());
    let success = Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: answer.to_string().into() };
    let (response, reply) = match rng.random_range(0..18_u8) {
        0 => (Response::Refused, Reply::Status(StatusCode::SERVICE_UNAVAILABLE)),
        1 => (Response::Dropped, Reply::Status(StatusCode::INTERNAL_SERVER_ERROR)),
        2 => (Response::Dropped, Reply::Hangup),
        3 => (Response::Accepted(answer), Reply::Status(StatusCode::INTERNAL_SERVER_ERROR)),
        4 => (Response::Accepted(answer), Reply::Status(StatusCode::BAD_GATEWAY)),
        5 => (Response::Accepted(answer), Reply::Hangup),
        _ => (Response::Accepted(answer), hold_back(success, call)),
    };
    Ok((Entry::Received(Receipt { effect, key, response }), reply))
}

impl Stream<'_> {
    /// Starts a flow that writes to the mailer, and resolves what is held until the flow has ended.
    pub(crate) async fn mail(&mut self, mut operation: Operation, stop: &CancellationToken) -> anyhow::Result<()> {
        let stream = operation.id.stream.clone();
        let call_ms = self.client.rng.random_range(0..CALL_MS_MAX);
        operation.target = Some(Target { call_ms, ..Target::new(MAILER) });
        operation.stages = vec![Stage::Single, Stage::Join];
        self.post_to_pack("ledger", operation).await?;
        // Faults can hold a write any number of times, so the time is limited only once they have stopped. The checker
        // reports what is missing then.
        let mut deadline = None;
        while self.driver.check(|checker| checker.backlog(&stream)) > 0 && !deadline.is_some_and(env::has_passed) {
            if stop.is_cancelled() && deadline.is_none() {
                deadline = Some(env::deadline(RECOVERY_TIMEOUT));
            }
            env::sleep(3 * POLL_INTERVAL).await;
            self.resolve_held_writes().await?;
        }
        Ok(())
    }

    /// Asks the mailer about each held write, and tells a host the truth. Returns their number.
    pub(crate) async fn resolve_held_writes(&mut self) -> anyhow::Result<usize> {
        let path = format!("messages?tenant={}&destination={MAILER}&kind=request&state=uncertain", self.tenant);
        let page = self.client.call(api(Method::GET, &path, &json!({}))?, &[200]).await?.response.json()?;
        let items = page["items"].as_array().with_context(|| format!("no items in {page}"))?;
        for held in items {
            let path = format!("messages/{}", held["id"].as_str().context("no ID")?);
            // A rollback can undo the step.
            let shown = self.client.call(api(Method::GET, &path, &json!({}))?, &[200, 404]).await?.response.json()?;
            if shown["state"] != "uncertain" {
                continue;
            }
            let body = shown["body"]["data"].as_str().with_context(|| format!("no body in {shown}"))?;
            let effect: Effect = serde_json::from_str(body)?;
            let answer = self.driver.check(|checker| checker.answer_to(&effect));
            let resolution = match answer {
                Some(answer) => json!({"as": "published", "response": {"status": 200, "body": answer}}),
                None => json!({"as": "retry"}),
            };
            self.driver.history.record(Entry::Resolving { effect, answer });
            // It is not repeated, because by then the write may be held for a later attempt, with another truth.
            let request = api(Method::POST, &format!("{path}/resolve"), &resolution)?;
            if let Some(response) = self.client.call_once(request).await? {
                let is_expected = [200, 404, 409].contains(&response.status.as_u16()) || asks_for_retry(&response);
                ensure!(is_expected, "resolving {path}: {response:?}");
            }
        }
        Ok(items.len())
    }
}
