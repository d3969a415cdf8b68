//! The clients of a chaos test or a simulation, which keep using every feature of the hosts.
//!
//! Each client uses one feature, and submits a *stream* of numbered *operations*, such as webhooks or messages. It
//! records each in the history, so that the checker knows which *effects* (requests from a host) must reach the test's
//! receiver. A *rollback* is a loss of the database's latest commits, which can undo an acknowledged operation.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::{GITHUB_SECRET, TENANT};
use forebay_testkit::github::Webhook;
use futures_util::future::try_join_all;
use http::Method;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::canaries::CANARY_TENANT;
use crate::client::{Client, Outcome, api};
use crate::driver::Driver;
use crate::history::{Entry, Feature, Language, Operation, OperationId, Stage, Timer, now};
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, within};

/// One client each. They need only the pack `ledger`.
pub(crate) const FEATURES: [Feature; 10] = {
    use Feature::*;
    [Flow, Flow, Flow, Forward, Send, Delayed, Delayed, Tenant, Signal, Cancellable]
};
/// Default of the longest time between a client's operations.
const PAUSE_MS_MAX: u64 = 1_500;
/// Default of the steps' timeout. It exceeds the deadline of an attempt, and the takeover from a host that has died.
const TIMEOUT_MS: i64 = 30_000;
/// Default of the longest call of [`Feature::LongCall`].
const CALL_MS_MAX: i64 = 90_000;
/// Number of operations that some clients submit without a pause, so that they queue in their lane.
const BURST: u64 = 6;
/// Delay of messages and timers. Similar to the pause, so that cancellations race with deliveries.
const DELAY_MS: Range<i64> = 0..3_000;
/// Duration of sleeps and of waits for signals.
const SLEEP_MS: Range<i64> = 0..1_000;
/// Offset of a request from the due time that it races with.
const RACE_MS: Range<i64> = -100..100;
/// The default of [`Workload::backlog_max`].
pub(crate) const BACKLOG_MAX: usize = 8;
const MESSAGES_PER_TENANT: u64 = 4;

/// The clients of a test.
pub(crate) struct Workload {
    pub(crate) clients: Vec<(Feature, Language)>,
    /// Number of operations after which a client begins a new stream, and so uses new keys.
    pub(crate) stream_length: u64,
    /// The configured tenants, which the clients take in turn.
    pub(crate) tenants: &'static [&'static str],
    /// Longest time between a client's operations.
    pub(crate) pause_ms_max: u64,
    /// A client waits while this many of its effects are outstanding, so that a slow machine can keep up.
    pub(crate) backlog_max: usize,
    /// See [`Operation::timeout_ms`].
    pub(crate) timeout_ms: i64,
    /// Longest call of [`Feature::LongCall`].
    pub(crate) call_ms_max: i64,
}

impl Default for Workload {
    fn default() -> Self {
        let clients = FEATURES.map(|feature| (feature, Language::Rust)).into();
        Self {
            clients,
            stream_length: u64::MAX,
            tenants: &[TENANT],
            pause_ms_max: PAUSE_MS_MAX,
            backlog_max: BACKLOG_MAX,
            timeout_ms: TIMEOUT_MS,
            call_ms_max: CALL_MS_MAX,
        }
    }
}

impl Workload {
    /// Runs the clients. After `stop`, each completes its current operation.
    pub(crate) async fn run(&self, driver: &Driver, mut rng: StdRng, stop: &CancellationToken) -> anyhow::Result<()> {
        let clients = self.clients.iter().enumerate().map(|(index, &(feature, language))| {
            let tenant = if feature.is_canary() { CANARY_TENANT } else { self.tenants[index % self.tenants.len()] };
            let Self { pause_ms_max, backlog_max, timeout_ms, call_ms_max, .. } = *self;
            let defaults = Stream::new(driver, language, &mut rng);
            let mut stream = Stream { tenant, pause_ms_max, backlog_max, timeout_ms, call_ms_max, ..defaults };
            async move {
                for round in (0_u64..).take_while(|_| !stop.is_cancelled()) {
                    let name = format!("{feature:?}-{index}-{round}").to_lowercase();
                    stream.submit(feature, name, self.stream_length, stop).await?;
                }
                Ok(())
            }
        });
        try_join_all(clients).await.map(drop)
    }
}

/// A client that submits one operation at a time.
pub(crate) struct Stream<'a> {
    pub(crate) driver: &'a Driver,
    pub(crate) client: Client<'a>,
    language: Language,
    pub(crate) tenant: &'static str,
    pause_ms_max: u64,
    backlog_max: usize,
    timeout_ms: i64,
    pub(crate) call_ms_max: i64,
    rng: StdRng,
}

impl<'a> Stream<'a> {
    pub(crate) fn new(driver: &'a Driver, language: Language, rng: &mut StdRng) -> Self {
        let client = Client { driver, rng: StdRng::from_rng(rng) };
        let rng = StdRng::from_rng(rng);
        Self {
            driver,
            client,
            language,
            tenant: TENANT,
            pause_ms_max: PAUSE_MS_MAX,
            backlog_max: BACKLOG_MAX,
            timeout_ms: TIMEOUT_MS,
            call_ms_max: CALL_MS_MAX,
            rng,
        }
    }

    async fn submit(
        &mut self,
        feature: Feature,
        name: String,
        length: u64,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let mut seq = 0;
        while seq < length && !stop.is_cancelled() {
            let operation = Operation::new(feature, &name, seq);
            match feature {
                Feature::Flow => self.start_flow("ledger", operation).await?,
                Feature::Bulk => self.start_flow("bulk", operation).await?,
                Feature::Plain => self.post_to_pack("ledger", operation).await?,
                Feature::Coalesced => self.post_to_pack("latest", operation).await?,
                Feature::Replayed => self.start_and_replay(&format!("{name}-{seq}")).await?,
                Feature::Read if self.language == Language::Rust => self.post_to_pack("lookup", operation).await?,
                Feature::Forward => self.post_webhook("forwarded", operation).await?,
                Feature::Send => {
                    self.send(self.tenant, operation, json!({"destination": "ordered", "ordering_key": name})).await?;
                }
                Feature::Delayed => self.send_delayed(operation).await?,
                Feature::Tenant => self.cycle_tenant(&format!("{name}-{seq}")).await?,
                Feature::Signal => self.race_signal(operation).await?,
                Feature::Cancellable => self.start_and_cancel(operation).await?,
                Feature::Limited => _ = self.send(self.tenant, operation, json!({"destination": "limited"})).await?,
                Feature::Slow => _ = self.send(self.tenant, operation, json!({"destination": "slow"})).await?,
                Feature::Flaky => _ = self.send(self.tenant, operation, json!({"destination": "flaky"})).await?,
                Feature::Answer => self.await_answer(operation).await?,
                Feature::Blob | Feature::Read | Feature::Authorized => self.post_to_pack("ledger", operation).await?,
                Feature::Mail => self.mail(operation, stop).await?,
                Feature::App => self.cycle_account(&format!("{name}-{seq}")).await?,
                Feature::DirectCanary
                | Feature::QueuedCanary
                | Feature::OrderedCanary
                | Feature::SqlCanary
                | Feature::SleepCanary
                | Feature::LongCall
                | Feature::Patient => self.watch(operation, stop).await?,
            }
            seq += 1;
            if !matches!(feature, Feature::Plain | Feature::Coalesced) || seq.is_multiple_of(BURST) {
                self.pause().await;
            }
            while !stop.is_cancelled() && self.backlog(&name) >= self.backlog_max {
                self.pause().await;
            }
        }
        if feature == Feature::Signal {
            // The last signal may have lost its race.
            self.start_waiter(&name, seq).await?;
        }
        Ok(())
    }

    /// Returns the number of outstanding effects of a stream, including those of the flows that wait for its signals.
    fn backlog(&self, stream: &str) -> usize {
        self.driver.check(|checker| checker.backlog(stream) + checker.backlog(&waiters(stream)))
    }

    async fn start_flow(&mut self, route: &str, mut operation: Operation) -> anyhow::Result<()> {
        let seq = operation.id.seq;
        operation.stages = match seq % 5 {
            0 => vec![Stage::Single, Stage::Single, Stage::Single, Stage::Abort],
            1 => vec![Stage::Increments, Stage::Join, Stage::Continue, Stage::Single, Stage::Continue],
            // One loser is outstanding during a later step, and one when the flow returns.
            2 => vec![Stage::Race, Stage::Single, Stage::Race],
            3 => vec![Stage::Children, Stage::Timeout, Stage::Single],
            _ => Vec::new(),
        };
        operation.timeout_ms = (seq % 4 != 3).then_some(self.timeout_ms);
        // Some flows sleep, and some compete with other streams for signals.
        operation.due = (seq % 3 == 1).then(|| now() + self.rng.random_range(SLEEP_MS));
        operation.takes_signals = seq % 6 == 4;
        // The second flow of each pair replaces or cancels the timer of the first, or leaves it alone.
        let (name, due) = (format!("timer-{}", seq / 2), Some(self.due()));
        operation.timer = match seq % 8 {
            0 | 2 | 3 | 4 => Some(Timer { name, due }),
            1 => Some(Timer { name, due: None }),
            _ => None,
        };
        self.post_to_pack(route, operation).await
    }

    /// Starts a flow, and replays it once it has reported. It has no steps, because the replay would repeat them.
    async fn start_and_replay(&mut self, stream: &str) -> anyhow::Result<()> {
        let operation = Operation::new(Feature::Replayed, stream, 0);
        let id = operation.id.clone();
        let driver = self.driver;
        self.post_to_pack("ledger", operation).await?;
        let event = driver.rows.lock()[&id].clone();
        let rolled_back = driver.rolled_back();
        let replay = async {
            driver.wait_for_stream(stream).await?;
            let request = api(Method::GET, &format!("events/{event}"), &json!({}))?;
            let shown = self.client.call(request, &[200]).await?.response.json()?;
            let run = shown["runs"][0]["id"].as_str().with_context(|| format!("no run in {shown}"))?;
            driver.history.record(Entry::Replaying(id.clone()));
            let request = api(Method::POST, "runs/replay?allow_repeats=true", &json!({"ids": [run]}))?;
            let result = self.client.call(request, &[200]).await?.response.json()?;
            ensure!(result["replays"][0].is_object(), "{id} was not replayed: {result}");
            driver.history.record(Entry::Replayed(id));
            Ok(())
        };
        // A rollback can undo the run.
        tokio::select! {
            biased;
            () = rolled_back => Ok(()),
            result = replay => result,
        }
    }

    /// Starts a flow that consumes signals, among them any that lost an earlier race. Returns the time of its timeout.
    async fn start_waiter(&mut self, stream: &str, seq: u64) -> anyhow::Result<i64> {
        let due = now() + self.rng.random_range(SLEEP_MS);
        let waiter = Operation::new(Feature::Flow, &waiters(stream), seq);
        self.post_to_pack("ledger", Operation { due: Some(due), takes_signals: true, ..waiter }).await?;
        Ok(due)
    }

    /// Sends a signal just after a flow has begun to wait for it, or at about the time when the wait times out.
    async fn race_signal(&mut self, operation: Operation) -> anyhow::Result<()> {
        let id = operation.id.clone();
        let due = self.start_waiter(&id.stream, id.seq).await?;
        if !id.seq.is_multiple_of(3) {
            self.race_with(due).await;
        }
        self.post_to_pack("signals", operation).await
    }

    /// Starts a run, cancels it at a random point, and waits until it has ended.
    async fn start_and_cancel(&mut self, operation: Operation) -> anyhow::Result<()> {
        let id = operation.id.clone();
        let driver = self.driver;
        let pack = self.language.name("ledger");
        let start = json!({"flow": "cancellable", "input": operation, "idempotency_key": id.to_string(), "pack": pack});
        driver.history.record(Entry::Submitted(operation));
        let request = api(Method::POST, &format!("runs?tenant={}", self.tenant), &start)?;
        let started = self.client.call(request, &[202]).await?.response.json()?;
        let run = started["id"].as_str().with_context(|| format!("no ID in {started}"))?;
        // A rollback can undo the start or the cancellation.
        let rolled_back = driver.rolled_back();
        self.driver.acknowledge(id.clone(), run);
        if id.seq % 4 != 1 {
            self.pause().await;
        }
        tokio::select! {
            biased;
            () = rolled_back => Ok(()),
            ended = within(RECOVERY_TIMEOUT, self.cancel_run(id, run)) => {
                ended.flatten().with_context(|| format!("waiting for the end of {run}"))
            }
        }
    }

    async fn cancel_run(&mut self, id: OperationId, run: &str) -> anyhow::Result<()> {
        self.driver.history.record(Entry::CancellingRun(id.clone()));
        self.client.call(api(Method::POST, &format!("runs/{run}/cancel"), &json!({}))?, &[200]).await?;
        self.driver.history.record(Entry::RunCancelled(id));
        loop {
            let request = api(Method::GET, &format!("runs/{run}?wait_ms=1000"), &json!({}))?;
            let shown = self.client.call(request, &[200]).await?.response.json()?;
            if shown["finished_at"].is_string() {
                ensure!(shown["status"] == "cancelled", "it did not end as cancelled: {shown}");
                return Ok(());
            }
            // A host that is stopping does not wait.
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Posts a webhook to a route of the pack in the stream's language.
    pub(crate) async fn post_to_pack(&mut self, route: &str, operation: Operation) -> anyhow::Result<()> {
        self.post_webhook(&self.language.name(route), Operation { language: Some(self.language), ..operation }).await
    }

    /// Sends an operation as a signed webhook, and returns the response. The caller records the acknowledgement.
    pub(crate) async fn submit_webhook(
        &mut self,
        path: &str,
        operation: Operation,
        status: u16,
    ) -> anyhow::Result<Value> {
        let (id, body) = (operation.id.to_string(), serde_json::to_vec(&operation)?);
        let request = Webhook::signed(GITHUB_SECRET.as_bytes(), id, "push", body).request("localhost", path)?;
        self.driver.history.record(Entry::Submitted(operation));
        self.client.call(request, &[status]).await?.response.json()
    }

    async fn post_webhook(&mut self, route: &str, operation: Operation) -> anyhow::Result<()> {
        let id = operation.id.clone();
        let receipt = self.submit_webhook(&format!("/in/{}/{route}", self.tenant), operation, 202).await?;
        self.driver.acknowledge(id, receipt["events"][0].as_str().with_context(|| format!("no event in {receipt}"))?);
        Ok(())
    }

    /// Sends `message` with the operation as its body. Returns the message's ID.
    pub(crate) async fn send(
        &mut self,
        tenant: &str,
        operation: Operation,
        mut message: Value,
    ) -> anyhow::Result<String> {
        let id = operation.id.clone();
        message["idempotency_key"] = json!(format!("{}-{}", id.stream, id.seq));
        message["body"] = json!(operation);
        self.driver.history.record(Entry::Submitted(operation));
        let request = api(Method::POST, &format!("messages?tenant={tenant}"), &message)?;
        let receipt = self.client.call(request, &[202]).await?.response.json()?;
        let message = receipt["items"][0]["messages"][0]["id"].as_str();
        let message = message.with_context(|| format!("no message in {receipt}"))?;
        self.driver.acknowledge(id, message);
        Ok(message.to_owned())
    }

    async fn send_delayed(&mut self, operation: Operation) -> anyhow::Result<()> {
        let (id, due) = (operation.id.clone(), self.due());
        let message = json!({"destination": "delayed", "due_at": rfc3339(due)?});
        let message = self.send(self.tenant, Operation { due: Some(due), ..operation }, message).await?;
        match id.seq % 4 {
            0 => self.postpone(id, &message, due).await,
            1 => self.cancel(id, &message).await,
            2 => {
                self.race_with(due).await;
                self.cancel(id, &message).await
            }
            _ => Ok(()),
        }
    }

    async fn postpone(&mut self, id: OperationId, message: &str, due: i64) -> anyhow::Result<()> {
        let due = due + self.rng.random_range(DELAY_MS);
        let request = api(Method::POST, &format!("messages/{message}/reschedule"), &json!({"due_at": rfc3339(due)?}))?;
        match self.client.call(request, &[200, 404, 409]).await?.response.status.as_u16() {
            200 => self.driver.history.record(Entry::Postponed { id, due }),
            404 => self.driver.history.record(Entry::NotFound(id)),
            _ => {}
        }
        Ok(())
    }

    async fn cancel(&mut self, id: OperationId, message: &str) -> anyhow::Result<()> {
        self.driver.history.record(Entry::Cancelling(id.clone()));
        let request = api(Method::POST, &format!("messages/{message}/cancel"), &json!({}))?;
        let Outcome { response, was_retried } = self.client.call(request, &[200, 404, 409]).await?;
        match response.status.as_u16() {
            200 => self.driver.history.record(Entry::Cancelled { id, was_retried }),
            404 => self.driver.history.record(Entry::NotFound(id)),
            _ if was_retried => {}
            _ => self.driver.history.record(Entry::NotCancelled(id)),
        }
        Ok(())
    }

    /// Creates and uses a tenant, and deletes it once its messages have arrived.
    async fn cycle_tenant(&mut self, name: &str) -> anyhow::Result<()> {
        let driver = self.driver;
        // After a rollback, the tenant or its destination may not exist.
        let rolled_back = driver.rolled_back();
        tokio::select! {
            biased;
            () = rolled_back => {}
            result = self.use_tenant(name) => result?,
        }
        let resume = json!({"state": "active"});
        let delivered = within(RECOVERY_TIMEOUT, async {
            // Repeated, because an abandoned attempt to suspend may take effect late, and a failover may undo this.
            loop {
                self.client.call(api(Method::PATCH, &format!("tenants/{name}"), &resume)?, &[200, 404]).await?;
                for _ in 0..30 {
                    if driver.check(|checker| checker.backlog(name)) == 0 {
                        return Ok(());
                    }
                    env::sleep(POLL_INTERVAL).await;
                }
            }
        });
        delivered.await.flatten().with_context(|| format!("waiting for the messages of {name}"))?;
        self.erase_tenant(name).await
    }

    /// Deletes a tenant, and waits until its data is gone.
    pub(crate) async fn erase_tenant(&mut self, name: &str) -> anyhow::Result<()> {
        let erased = within(RECOVERY_TIMEOUT, async {
            while self
                .client
                .call(api(Method::DELETE, &format!("tenants/{name}"), &json!({}))?, &[200, 404])
                .await?
                .response
                .status
                .is_success()
            {
                self.pause().await;
            }
            Ok(())
        });
        erased.await.flatten().with_context(|| format!("erasing {name}"))
    }

    /// Creates a tenant with a destination, and sends messages before and during a suspension.
    async fn use_tenant(&mut self, name: &str) -> anyhow::Result<()> {
        let tenant = |settings| api(Method::PATCH, &format!("tenants/{name}"), &settings);
        let url = format!("http://{}/", self.driver.receiver.address());
        let destination = json!({"url": url, "subscribe": ["chaos.*"]});
        self.client.call(tenant(json!({"packs": []}))?, &[200]).await?;
        self.client.call(api(Method::PUT, &format!("destinations/{name}.hooks"), &destination)?, &[200, 201]).await?;
        for seq in 0..MESSAGES_PER_TENANT {
            if seq == MESSAGES_PER_TENANT / 2 {
                self.client.call(tenant(json!({"state": "suspended"}))?, &[200]).await?;
            }
            let message = json!({"type": "chaos.test", "ordering_key": name});
            self.send(name, Operation::new(Feature::Tenant, name, seq), message).await?;
            self.pause().await;
        }
        Ok(())
    }

    fn due(&mut self) -> i64 {
        now() + self.rng.random_range(DELAY_MS)
    }

    /// Waits until shortly before or after `due`.
    async fn race_with(&mut self, due: i64) {
        let wait = due + self.rng.random_range(RACE_MS) - now();
        env::sleep(Duration::from_millis(wait.try_into().unwrap_or(0))).await;
    }

    pub(crate) async fn pause(&mut self) {
        env::sleep(Duration::from_millis(self.rng.random_range(0..self.pause_ms_max))).await;
    }
}

/// Returns the stream of the flows that wait for the signals of `stream`.
fn waiters(stream: &str) -> String {
    format!("{stream}-waiters")
}

pub(crate) fn rfc3339(millis: i64) -> anyhow::Result<String> {
    Ok(jiff::Timestamp::from_millisecond(millis)?.to_string())
}
