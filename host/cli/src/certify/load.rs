//! Generates the load of `forebay certify`: the worst case of an envelope.
//!
//! Each message in flight needs a *permit*, and tenants share the host's permits. A lane waits longest when its tenant
//! has only its guaranteed permits, and those are fewest when every tenant holds some. So the tenants have these roles:
//!
//! - Two hoarders come first, one after the other, and take all of the host's permits with requests that hang. Their
//!   ordering keys make up the envelope's lanes.
//! - `backlogged` has the most lanes that a tenant may have, as ordering keys that never run empty, at the highest latency.
//!   The bound applies to these lanes, which are the ones that a faulty round robin starves.
//! - `saturated` has a backlog behind a limit of one message in flight.
//! - The steady tenants send messages and start flows at the envelope's rates, whether or not the host keeps up. Every
//!   other batch of messages has a delay, so that its lane has to be discovered.
//!
//! The last two kinds also have one request each that hangs, so that they count as holders at every moment.
//!
//! On a destination with `ordering = "exact"`, the messages with one *ordering key* are sent one after another, so each
//! key is a lane of its own.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use forebay_authoring::demo::{PACK, apis};
use forebay_authoring::dev::server::LocalServer;
use forebay_core::lanes::{Envelope, HostLoad};
use forebay_platform::env;
use forebay_wasm::PackFile;
use futures_util::future::{try_join, try_join_all};
use http::{HeaderMap, Uri};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::receiver::{Arrivals, BACKLOGGED, HANGING, NUMBER_HEADER, Receiver, SATURATED, STEADY, State};
use crate::client::Client;
use crate::exit::CliError;

const HOARDERS: [&str; 2] = ["hoarder-0", "hoarder-1"];
/// The hoarders, `backlogged` and `saturated`. An envelope with no more tenants than these is tested with one more.
const SPECIAL_TENANTS: u32 = 4;

/// The demo's flow, on routes that need no signatures. It charges, ships, waits for a signal and sends a receipt.
const MANIFEST: &str = r#"
name = "checkout"
version = "0.1.0"
destinations = ["payments", "warehouse", "mail"]
routes = [
    { path = "orders", verify = "plain", dedup_key = "none" },
    { path = "parcels", verify = "plain", dedup_key = "none", signal = "shipped", source_key = { pointer = "/order" } },
]
"#;
const STEPS_PER_RUN: u32 = 3;

/// The longest deadline that a destination can have. The permits of the hoarders become free after it.
const HANG_MS: u64 = 300_000;
/// The shortest interval between the batches of one tenant. Every other one has half of that as its delay.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Number of messages that are kept waiting for each of the backlogged keys, and in the saturated lane.
const KEY_BACKLOG: u32 = 10;
const SATURATED_BACKLOG: u32 = 1_000;
/// Number of messages in one request, and the total size of their bodies.
const REQUEST_MESSAGES_MAX: usize = 128;
const REQUEST_KIB_MAX: u32 = 512;
/// The longest wait for each stage of the preparation. The first includes compiling the pack.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A load, and the server to which its messages and steps go.
pub(super) struct Load {
    envelope: Envelope,
    steady_tenants: u32,
    /// The rate of the steady messages, and the body of each.
    messages_per_second: u32,
    body: String,
    receiver: Arc<Receiver>,
    server: LocalServer,
}

/// The two listeners of the host under test.
pub(super) struct Clients {
    pub(super) admin: Client,
    pub(super) intake: Client,
}

/// Returns the file of the pack that the steady tenants run.
pub(super) fn pack() -> anyhow::Result<Vec<u8>> {
    Ok(PackFile::encode(MANIFEST, &PackFile::parse(PACK)?.component)?)
}

impl Load {
    /// Starts the receiver.
    pub(super) async fn prepare(envelope: Envelope) -> std::io::Result<Self> {
        let HostLoad { tenants, messages_per_second, steps_per_second, kib_per_second, latency_ms, .. } = envelope.load;
        let receiver = Arc::new(Receiver::new(Duration::from_millis(latency_ms.into())));
        let shared = Arc::clone(&receiver);
        let handler = move |uri: Uri, headers: HeaderMap, body: Bytes| shared.receive(uri, headers, body);
        // The envelope's rate includes the steps. It is raised if the bodies would otherwise not fit into a request.
        let messages_per_second =
            messages_per_second.saturating_sub(steps_per_second).max(kib_per_second.div_ceil(REQUEST_KIB_MAX));
        Ok(Self {
            envelope,
            steady_tenants: tenants.saturating_sub(SPECIAL_TENANTS).max(1),
            messages_per_second,
            body: ".".repeat((kib_per_second as usize * 1_024).div_ceil(messages_per_second as usize)),
            receiver,
            server: LocalServer::start(handler).await?,
        })
    }

    pub(super) fn tenants(&self) -> Vec<String> {
        let special = HOARDERS.into_iter().chain([BACKLOGGED, SATURATED]).map(str::to_owned);
        (0..self.steady_tenants).map(steady_tenant).chain(special).collect()
    }

    /// Returns the `publish.in_flight_max` of which each tenant is guaranteed exactly the envelope's permits.
    pub(super) fn in_flight_max(&self) -> u32 {
        // A tenant is guaranteed half of its equal share.
        2 * (self.steady_tenants + SPECIAL_TENANTS) * self.envelope.load.permits_per_tenant
    }

    /// Returns the `[destinations]` of the host.
    pub(super) fn destinations(&self) -> Value {
        let url = |name| format!("http://{}/{name}", self.server.address);
        let mut destinations = json!({
            STEADY: { "url": url(STEADY) },
            BACKLOGGED: { "url": url(BACKLOGGED), "ordering": "exact" },
            HANGING: { "url": url(HANGING), "ordering": "exact", "deadline_ms": HANG_MS },
            SATURATED: { "url": url(SATURATED), "in_flight_messages": 1 },
        });
        for name in apis::NAMES {
            destinations[name] = json!({ "url": url(name) });
        }
        destinations
    }

    /// Answers the requests that hang, so that the host can stop.
    pub(super) fn end_hangs(&self) {
        self.receiver.hangs_ended.cancel();
    }

    /// Applies the load for `seconds`, and then waits for what is still to arrive, for as long as the bounds allow.
    pub(super) async fn run(&self, clients: &Clients, seconds: u32) -> Result<Arrivals, CliError> {
        let admin = &clients.admin;
        // One run goes first, so that compiling the pack does not count as a wait.
        self.start_run(&clients.intake, &steady_tenant(0), env::instant()).await?;
        self.await_stage("the first flow", State::is_complete).await?;
        self.hoard_permits(admin).await?;
        let keys = self.envelope.load.lanes_per_tenant;
        self.send(admin, SATURATED, SATURATED, &Vec::from_iter(0..SATURATED_BACKLOG), Duration::ZERO).await?;
        let backlog = Vec::from_iter((0..keys * KEY_BACKLOG).map(|index| index % keys));
        self.send(admin, BACKLOGGED, BACKLOGGED, &backlog, Duration::ZERO).await?;

        self.receiver.state.lock().start(keys);
        let started_at = env::instant();
        let grace = Duration::from_millis(self.envelope.discovery_ms + self.envelope.service_gap_ms);
        let outcome = tokio::select! {
            outcome = self.send_steady_load(clients, started_at, seconds) => outcome,
            outcome = self.keep_backlogs(admin) => outcome,
            () = self.show_progress(started_at, seconds, grace) => Ok(()),
        };
        // A host that stalls also refuses work in the end. The figures say more about that than the refusal.
        if let Err(error) = outcome {
            eprintln!("the load has ended early: {}", error.message());
        }
        Ok(self.receiver.state.lock().conclude())
    }

    /// Makes requests that hang take all permits, and gives one more to each tenant that may otherwise hold none.
    async fn hoard_permits(&self, admin: &Client) -> Result<(), CliError> {
        // A tenant may hold three times as many permits as then remain free. The first thus gets three quarters, and
        // the second the remaining quarter, because each tenant is also guaranteed some. If they began together, each
        // would stop at three sevenths, and leave one seventh free.
        let shares = [self.in_flight_max() * 3 / 4, self.in_flight_max() / 4];
        let mut hanging = 0;
        for (tenant, share) in HOARDERS.into_iter().zip(shares) {
            // Keys beyond the hoarder's permits only wait, and bring the number of lanes up to the envelope's.
            let keys = Vec::from_iter(0..share.max(self.envelope.load.lanes.div_ceil(2)));
            self.send(admin, tenant, HANGING, &keys, Duration::ZERO).await?;
            hanging += share;
            self.await_stage("the requests that hang", |state| state.hanging >= hanging).await?;
        }
        for tenant in (0..self.steady_tenants).map(steady_tenant).chain([SATURATED.to_owned()]) {
            self.send(admin, &tenant, HANGING, &[0], Duration::ZERO).await?;
            hanging += 1;
        }
        self.await_stage("the requests that hang", |state| state.hanging >= hanging).await
    }

    /// Waits for a stage of the preparation.
    async fn await_stage(&self, awaited: &str, is_reached: impl Fn(&State) -> bool) -> Result<(), CliError> {
        let waited = tokio::time::timeout(PREPARATION_TIMEOUT, self.await_state(is_reached)).await;
        Ok(waited.with_context(|| format!("the host did not send {awaited}"))?)
    }

    async fn await_state(&self, is_reached: impl Fn(&State) -> bool) {
        while !is_reached(&self.receiver.state.lock()) {
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the messages and starts the flows of all steady tenants, and waits until everything has arrived.
    async fn send_steady_load(&self, clients: &Clients, started_at: Instant, seconds: u32) -> Result<(), CliError> {
        let tenants = 0..self.steady_tenants;
        let messages = tenants.clone().map(|tenant| self.send_messages(&clients.admin, tenant, started_at, seconds));
        let runs = tenants.map(|tenant| self.start_runs(&clients.intake, tenant, started_at, seconds));
        try_join(try_join_all(messages), try_join_all(runs)).await?;
        env::sleep(started_at + Duration::from_secs(seconds.into()) - env::instant()).await;
        self.await_state(State::is_complete).await;
        Ok(())
    }

    /// Spreads `count` sends evenly over `seconds` and over the steady tenants, and returns the times of `tenant`.
    fn send_times(&self, tenant: u32, count: u32, started_at: Instant, seconds: u32) -> impl Iterator<Item = Instant> {
        let indexes = (tenant..count).step_by(self.steady_tenants as usize);
        indexes.map(move |index| started_at + Duration::from_secs(seconds.into()) * index / count)
    }

    /// Sends one tenant's part of the messages.
    async fn send_messages(
        &self,
        admin: &Client,
        tenant: u32,
        started_at: Instant,
        seconds: u32,
    ) -> Result<(), CliError> {
        let batches_per_second_max = self.steady_tenants * 1_000 / BATCH_INTERVAL.subsec_millis();
        let batch = self.messages_per_second.div_ceil(batches_per_second_max);
        let times = self.send_times(tenant, (self.messages_per_second * seconds).div_ceil(batch), started_at, seconds);
        for (send_at, delay) in times.zip([Duration::ZERO, BATCH_INTERVAL / 2].into_iter().cycle()) {
            env::sleep(send_at - env::instant()).await;
            // Lateness counts from the plan, so a host cannot hide it by making its senders wait.
            let numbers = self.receiver.state.lock().expect_messages(batch, send_at + delay);
            self.send(admin, &steady_tenant(tenant), STEADY, &numbers, delay).await?;
        }
        Ok(())
    }

    /// Starts one tenant's part of the runs.
    async fn start_runs(
        &self,
        intake: &Client,
        tenant: u32,
        started_at: Instant,
        seconds: u32,
    ) -> Result<(), CliError> {
        let runs = (self.envelope.load.steps_per_second * seconds).div_ceil(STEPS_PER_RUN);
        for send_at in self.send_times(tenant, runs, started_at, seconds) {
            env::sleep(send_at - env::instant()).await;
            self.start_run(intake, &steady_tenant(tenant), send_at).await?;
        }
        Ok(())
    }

    /// Sends the webhook that starts a run, and the signal that the run will wait for.
    async fn start_run(&self, intake: &Client, tenant: &str, due_at: Instant) -> Result<(), CliError> {
        let id = self.receiver.state.lock().expect_run(due_at);
        let order = json!({ "id": id, "email": "ada@example.com", "total_price": "49.00" });
        intake.post_json(&format!("/in/{tenant}/orders"), &order).await?;
        intake.post_json(&format!("/in/{tenant}/parcels"), &json!({ "order": id.to_string() })).await.map(drop)
    }

    /// Replaces each message of a backlog that has arrived, until that fails.
    async fn keep_backlogs(&self, admin: &Client) -> Result<(), CliError> {
        loop {
            env::sleep(BATCH_INTERVAL).await;
            let taken = std::mem::take(&mut self.receiver.state.lock().taken);
            for (name, keys) in taken {
                self.send(admin, &name, &name, &keys, Duration::ZERO).await?;
            }
        }
    }

    /// Prints the progress until the load has lasted for `seconds`, and returns `grace` after that.
    async fn show_progress(&self, started_at: Instant, seconds: u32, grace: Duration) {
        let ends_at = started_at + Duration::from_secs(seconds.into());
        while !env::has_passed(ends_at) {
            let arrived = self.receiver.state.lock().arrivals.messages;
            let elapsed = (env::instant() - started_at).as_secs();
            eprintln!("{elapsed} of {seconds} s: {arrived} messages and steps have arrived");
            env::sleep(PROGRESS_INTERVAL.min(ends_at - env::instant())).await;
        }
        // The last batch may have a delay, and must be later than the bounds before it is given up.
        env::sleep(grace + BATCH_INTERVAL).await;
    }

    /// Sends one message for each of `numbers`, which is both its ordering key and how the receiver recognizes it.
    async fn send(
        &self,
        admin: &Client,
        tenant: &str,
        destination: &str,
        numbers: &[u32],
        delay: Duration,
    ) -> Result<(), CliError> {
        let body = if [STEADY, BACKLOGGED].contains(&destination) { self.body.as_str() } else { "." };
        let messages_max = (REQUEST_KIB_MAX as usize * 1_024 / body.len()).clamp(1, REQUEST_MESSAGES_MAX);
        for numbers in numbers.chunks(messages_max) {
            let messages = Vec::from_iter(numbers.iter().map(|number| {
                json!({
                    "destination": destination,
                    "ordering_key": number.to_string(),
                    "headers": { NUMBER_HEADER: number.to_string() },
                    "delay_ms": delay.subsec_millis(),
                    "body_text": body,
                })
            }));
            admin.post_json(&format!("/api/v1/messages?tenant={tenant}"), &json!({ "messages": messages })).await?;
        }
        Ok(())
    }
}

fn steady_tenant(number: u32) -> String {
    format!("{STEADY}-{number}")
}
