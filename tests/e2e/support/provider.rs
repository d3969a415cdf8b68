//! Simulated webhook providers that retry every delivery until it is acknowledged with `202`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::TENANT;
use forebay_testkit::github::{Webhook, push_body};
use forebay_testkit::http::Connection;
use http::StatusCode;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinHandle;

use crate::support::harness::{event_ids, signed};

/// Source keys per provider.
const SOURCES: usize = 3;
/// Delay between webhooks, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 0..25;
/// One in this many webhooks emits delayed messages.
const DELAYED_ONE_IN: u32 = 4;
/// Delay of those messages, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 200..3_000;
/// Message lifetime, long enough that none expires during a test.
const TTL_MS: i64 = 86_400_000;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A delivery that was acknowledged with `202`.
#[derive(Debug)]
pub(crate) struct AckedWebhook {
    /// ID of the stored Event.
    pub(crate) event: String,
    /// Lane index and sequence number.
    pub(crate) source: (usize, usize),
    /// Earliest due time of the delayed messages, if the webhook emits any.
    pub(crate) delayed_until: Option<Timestamp>,
}

/// Handle to the running provider tasks.
pub(crate) struct Providers {
    tasks: Vec<JoinHandle<anyhow::Result<Vec<AckedWebhook>>>>,
    stop: Arc<AtomicBool>,
}

impl Providers {
    /// Starts `count` providers that deliver to randomly chosen `intakes`.
    pub(crate) fn start(count: usize, intakes: &[SocketAddr], seed: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let task = |client: usize| {
            let rng = StdRng::seed_from_u64(seed.wrapping_add(client as u64 + 1));
            let provider = Provider { client, intakes: intakes.to_vec(), rng, stop: stop.clone() };
            env::spawn("provider", provider.deliver())
        };
        Self { tasks: (0..count).map(task).collect(), stop }
    }

    /// Stops each provider after its current webhook. Returns all acknowledged webhooks.
    pub(crate) async fn stop(self) -> anyhow::Result<Vec<AckedWebhook>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = Vec::new();
        for task in self.tasks {
            acknowledged.extend(task.await??);
        }
        Ok(acknowledged)
    }
}

/// Sends webhooks one at a time, for sources that no other provider uses.
struct Provider {
    client: usize,
    /// Each new connection picks one of these at random.
    intakes: Vec<SocketAddr>,
    rng: StdRng,
    stop: Arc<AtomicBool>,
}

impl Provider {
    /// Delivers until stopped. Returns the acknowledged webhooks.
    async fn deliver(mut self) -> anyhow::Result<Vec<AckedWebhook>> {
        let mut acknowledged = Vec::new();
        let mut connection = None;
        for number in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            let source = self.client * SOURCES + self.rng.random_range(0..SOURCES);
            let id = format!("{:04}-{number:08}", self.client);
            let delay_ms = self.rng.random_ratio(1, DELAYED_ONE_IN).then(|| self.rng.random_range(DELAY_MS));
            let now = Env::system().now();
            let (route, delivery) = match delay_ms {
                None => ("github", signed(id, "push", push_body(source, 2_000))),
                Some(delay_ms) => {
                    let now = now.as_millis();
                    let body = json!({
                        "do": "emit_later", "source": format!("source-{source}"), "after_ms": delay_ms,
                        "at_ms": now + delay_ms.cast_signed(), "expire_at_ms": now + TTL_MS,
                    });
                    ("in-order", signed(id, "behavior", body.to_string()))
                }
            };
            let delayed_until = delay_ms.map(|delay_ms| now + Duration::from_millis(delay_ms));
            let event = self.deliver_until_acknowledged(&mut connection, route, &delivery).await?;
            // Source lanes are per pack, so the two routes are ordered independently.
            let lane = source * 2 + usize::from(delay_ms.is_some());
            acknowledged.push(AckedWebhook { event, source: (lane, number), delayed_until });
            env::sleep(Duration::from_millis(self.rng.random_range(PAUSE_MS))).await;
        }
        Ok(acknowledged)
    }

    async fn deliver_until_acknowledged(
        &mut self,
        connection: &mut Option<Connection>,
        route: &str,
        delivery: &Webhook,
    ) -> anyhow::Result<String> {
        loop {
            match self.try_once(connection, route, delivery).await {
                Ok(Some(event)) => return Ok(event),
                // The host is overloaded, starting or shutting down. Retry.
                Ok(None) => {}
                // The host was killed. Reconnect.
                Err(_) => *connection = None,
            }
            env::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_once(
        &mut self,
        connection: &mut Option<Connection>,
        route: &str,
        delivery: &Webhook,
    ) -> anyhow::Result<Option<String>> {
        let open = match connection {
            Some(open) => open,
            None => {
                let intake = *self.intakes.choose(&mut self.rng).context("no intake addresses given")?;
                connection.insert(Connection::open(intake).await?)
            }
        };
        let request = delivery.request("localhost", &format!("/in/{TENANT}/{route}"))?;
        let response = open.send(request).await?;
        match response.status {
            StatusCode::ACCEPTED => Ok(event_ids(&response)?.pop()),
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::NOT_FOUND => Ok(None),
            other => panic!("{other}: {:?}", response.body),
        }
    }
}
