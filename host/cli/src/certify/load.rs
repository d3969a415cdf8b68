//! The load of `forebay certify`, and the receiver that times it.
//!
//! The envelope's tenants send at its rate, whether or not the host keeps up. Every other batch has a delay, so that its
//! lane has to be discovered. Three neighbours come on top of that:
//!
//! - `backlogged` has half of the envelope's lanes, as ordering keys that never run empty. They are healthy, and take turns
//!   for their tenant's permits, so they are the ones that a faulty round robin starves.
//! - `hanging` has the other half, and a destination that never answers.
//! - `saturated` has a backlog behind a limit of one message in flight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_authoring::dev::server::LocalServer;
use forebay_core::lanes::HostLoad;
use forebay_platform::env;
use futures_util::future::try_join_all;
use http::{HeaderMap, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::client::Client;
use crate::exit::CliError;

/// The destination of the envelope's tenants. Each neighbour has one with its own name.
const STEADY: &str = "steady";
const BACKLOGGED: &str = "backlogged";
const HANGING: &str = "hanging";
const SATURATED: &str = "saturated";

/// The header with the number of a steady message, or of an ordering key.
const NUMBER_HEADER: &str = "x-number";
const RESPONSE_TIME: Duration = Duration::from_millis(200);
/// Interval between the batches of one tenant. Every other one has half of that as its delay.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Number of messages that are kept waiting for each of the backlogged keys, and in the saturated lane.
const KEY_BACKLOG: u32 = 10;
const SATURATED_BACKLOG: u32 = 1_000;
/// Total size of the bodies in one request.
const REQUEST_BYTES_MAX: usize = 512 * 1_024;
/// The part of a message's size that is left for its headers.
const HEADER_BYTES: usize = 128;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A load, and the server to which its messages go.
pub(super) struct Load {
    size: HostLoad,
    receiver: Arc<Receiver>,
    server: LocalServer,
}

/// What the receiver has seen.
#[derive(Clone, Copy, Default)]
pub(super) struct Arrivals {
    pub(super) per_second: u64,
    /// The longest time from a steady message being due until it arrived.
    pub(super) lateness_max: Duration,
    /// The longest time from the response for a backlogged key until its next message arrived.
    pub(super) gap_max: Duration,
}

#[derive(Default)]
struct Receiver {
    state: Mutex<State>,
    hangs_ended: CancellationToken,
}

#[derive(Default)]
struct State {
    arrivals: Arrivals,
    arrived: u64,
    last_number: u32,
    /// When each steady message that is still expected is due.
    due_at: BTreeMap<u32, Instant>,
    /// When each backlogged key could be served next.
    ready_at: BTreeMap<u32, Instant>,
    /// The keys whose backlog has to be topped up, by neighbour.
    taken: BTreeMap<String, Vec<u32>>,
}

impl Receiver {
    async fn receive(self: Arc<Self>, uri: Uri, headers: HeaderMap) {
        let destination = uri.path().trim_start_matches('/');
        if destination == HANGING {
            return self.hangs_ended.cancelled().await;
        }
        if let Some(number) = headers.get(NUMBER_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()) {
            self.state.lock().record(destination, number);
        }
        env::sleep(RESPONSE_TIME).await;
    }
}

impl State {
    fn record(&mut self, destination: &str, number: u32) {
        let now = env::instant();
        self.arrived += 1;
        if destination == STEADY {
            let due_at = self.due_at.remove(&number).unwrap_or(now);
            self.arrivals.lateness_max = self.arrivals.lateness_max.max(now - due_at);
            return;
        }
        self.taken.entry(destination.to_owned()).or_default().push(number);
        if destination == BACKLOGGED {
            let ready_at = self.ready_at.insert(number, now + RESPONSE_TIME).unwrap_or(now);
            self.arrivals.gap_max = self.arrivals.gap_max.max(now - ready_at);
        }
    }

    /// Returns the numbers of `count` new steady messages.
    fn expect(&mut self, count: u32, due_at: Instant) -> Vec<u32> {
        let numbers = Vec::from_iter(self.last_number..self.last_number + count);
        self.last_number += count;
        self.due_at.extend(numbers.iter().map(|number| (*number, due_at)));
        numbers
    }

    /// Sums up a test of this `duration`. What is still awaited counts with its wait so far.
    fn conclude(&self, duration: Duration) -> Arrivals {
        let now = env::instant();
        Arrivals {
            per_second: self.arrived / duration.as_secs(),
            lateness_max: self.due_at.values().map(|at| now - *at).fold(self.arrivals.lateness_max, Duration::max),
            gap_max: self.ready_at.values().map(|at| now - *at).fold(self.arrivals.gap_max, Duration::max),
        }
    }
}

impl Load {
    /// Starts the receiver.
    pub(super) async fn prepare(size: HostLoad) -> std::io::Result<Self> {
        let receiver = Arc::<Receiver>::default();
        let shared = Arc::clone(&receiver);
        // The body is read, so that the connection can be used again.
        let handler = move |uri: Uri, headers: HeaderMap, _: bytes::Bytes| shared.receive(uri, headers);
        Ok(Self { size, receiver, server: LocalServer::start(handler).await? })
    }

    pub(super) fn tenants(&self) -> Vec<String> {
        (0..self.size.tenants).map(steady_tenant).chain([BACKLOGGED, HANGING, SATURATED].map(str::to_owned)).collect()
    }

    /// Returns the `[destinations]` of the host.
    pub(super) fn destinations(&self) -> Value {
        let url = |name| format!("http://{}/{name}", self.server.address);
        json!({
            STEADY: { "url": url(STEADY) },
            BACKLOGGED: { "url": url(BACKLOGGED), "ordering": "exact" },
            HANGING: { "url": url(HANGING), "ordering": "exact", "deadline_ms": 300_000 },
            SATURATED: { "url": url(SATURATED), "in_flight_messages": 1 },
        })
    }

    /// Answers the requests that hang, so that the host can stop.
    pub(super) fn end_hangs(&self) {
        self.receiver.hangs_ended.cancel();
    }

    /// Stores the backlogs, and then applies the load for `duration`.
    pub(super) async fn run(&self, client: &Client, duration: Duration) -> Result<Arrivals, CliError> {
        let keys = self.size.lanes.div_ceil(2);
        let backlogs = [(BACKLOGGED, keys * KEY_BACKLOG), (SATURATED, SATURATED_BACKLOG), (HANGING, keys)];
        for (name, messages) in backlogs {
            set_gate(client, name, "paused").await?;
            self.send(client, name, name, (0..messages).map(|index| index % keys).collect(), Duration::ZERO).await?;
        }
        try_join_all(backlogs.map(|(name, _)| set_gate(client, name, "open"))).await?;
        let started_at = env::instant();
        *self.receiver.state.lock() =
            State { ready_at: (0..keys).map(|key| (key, started_at)).collect(), ..State::default() };
        let steady = try_join_all((0..self.size.tenants).map(|tenant| self.send_steadily(client, tenant, started_at)));
        tokio::select! {
            Err(error) = steady => return Err(error),
            Err(error) = self.keep_backlogs(client) => return Err(error),
            () = self.show_progress(started_at, duration) => {}
        }
        Ok(self.receiver.state.lock().conclude(duration))
    }

    /// Sends one tenant's part of the rate, until that fails.
    async fn send_steadily(&self, client: &Client, tenant: u32, started_at: Instant) -> Result<(), CliError> {
        let HostLoad { tenants, messages_per_second, .. } = self.size;
        let batches_per_second = tenants * 1_000 / BATCH_INTERVAL.subsec_millis();
        let count = messages_per_second.div_ceil(batches_per_second);
        let mut send_at = started_at + BATCH_INTERVAL * tenant / tenants;
        for delay in [Duration::ZERO, BATCH_INTERVAL / 2].into_iter().cycle() {
            env::sleep(send_at - env::instant()).await;
            // Lateness counts from the plan, so a host cannot hide it by making its senders wait.
            let numbers = self.receiver.state.lock().expect(count, send_at + delay);
            self.send(client, &steady_tenant(tenant), STEADY, numbers, delay).await?;
            send_at += BATCH_INTERVAL;
        }
        Ok(())
    }

    /// Replaces each message of a neighbour that has arrived, until that fails.
    async fn keep_backlogs(&self, client: &Client) -> Result<(), CliError> {
        loop {
            env::sleep(BATCH_INTERVAL).await;
            let taken = std::mem::take(&mut self.receiver.state.lock().taken);
            for (name, keys) in taken {
                self.send(client, &name, &name, keys, Duration::ZERO).await?;
            }
        }
    }

    async fn show_progress(&self, started_at: Instant, duration: Duration) {
        let ends_at = started_at + duration;
        while !env::has_passed(ends_at) {
            let arrived = self.receiver.state.lock().arrived;
            let seconds = (env::instant() - started_at).as_secs();
            eprintln!("{seconds} of {} s: {arrived} messages have arrived", duration.as_secs());
            env::sleep(PROGRESS_INTERVAL.min(ends_at - env::instant())).await;
        }
    }

    async fn send(
        &self,
        client: &Client,
        tenant: &str,
        destination: &str,
        numbers: Vec<u32>,
        delay: Duration,
    ) -> Result<(), CliError> {
        let body = ".".repeat(self.size.message_kib as usize * 1_024 - HEADER_BYTES);
        for numbers in numbers.chunks((REQUEST_BYTES_MAX / body.len()).max(1)) {
            let messages = Vec::from_iter(numbers.iter().map(|number| {
                json!({
                    "destination": destination,
                    "ordering_key": number.to_string(),
                    "headers": { NUMBER_HEADER: number.to_string() },
                    "delay_ms": delay.subsec_millis(),
                    "body_text": body,
                })
            }));
            client.post_json(&format!("/api/v1/messages?tenant={tenant}"), &json!({ "messages": messages })).await?;
        }
        Ok(())
    }
}

async fn set_gate(client: &Client, destination: &str, gate: &str) -> Result<(), CliError> {
    client.post_json("/api/v1/lanes/gate", &json!({ "destination": destination, "gate": gate })).await.map(drop)
}

fn steady_tenant(number: u32) -> String {
    format!("{STEADY}-{number}")
}
