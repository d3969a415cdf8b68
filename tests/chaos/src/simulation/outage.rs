//! A special kind of simulation, in which one tenant's API or credential fails for up to an hour, on a host with
//! default settings. Meanwhile, *bystanders* (clients that do not use that API) keep working. Among
//! them are the *canaries*, which must not be delayed.
//!
//! The other simulations have tiny limits, slow machines and quick retries, for which no time is promised. Here, the
//! load is far below the envelope's, so nothing excuses a failed run, a late retry or a bystander that waits. The host
//! is never paused either. Instead, the pack's schedule is paused, so that the host is idle between the bystanders'
//! requests, and an hour is cheap to simulate.
//!
//! This module only records what happens. The checker of the history applies the rules of progress.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::{DESTINATION_SECRET, TENANT, destination};
use futures_util::future::try_join_all;
use http::Method;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::database::Database;
use super::faults;
use super::scenario::DESTINATIONS;
use super::script::Simulation;
use super::troubled_api::{ADDRESS, KEY, TOKEN_SECONDS, TroubledApi};
use crate::canaries::{self, CANARIES, CANARY_TENANT, FRAGILE};
use crate::client::{ADMIN_TOKEN, Client, api};
use crate::cluster::{HONOURS_KEYS, SETTINGS};
use crate::history::{
    self, Entry, FaultKind, Feature, Language, Operation, Record, Response, Stage, Target, Terms, Trouble, now,
};
use crate::mailer::MAILER;
use crate::receiver::Behaviour;
use crate::workload::Stream;
use crate::{RECOVERY_TIMEOUT, within};

/// The tenant for which [`FRAGILE`] and [`MAILER`] are bound to the [`TroubledApi`].
const TROUBLED: &str = "troubled";
/// The count of outages that have been judged.
pub(super) const OUTAGES: &str = "outages under default settings";

/// Seeds below this one have no outage. The ordinary tests use those seeds, and define their own outages.
const FIRST_SEED: u64 = 1_000;
const SEEDS_PER_OUTAGE: u64 = 5;

const TERMS: Terms = Terms { hosts: 1, shutdown_timeout_ms: 25_000, slowdown: 1 };
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A bystander pauses for as long as it has been since the outage began or ended, within these limits.
const PAUSE_MS_MIN: i64 = 2_000;
const PAUSE_MS_MAX: i64 = 600_000;
const SHOWN_ATTEMPTS_MAX: usize = 5;
/// Time between two writes that are not safe to repeat. The API responds sooner, so at most one is in flight.
const MAIL_INTERVAL_MS: i64 = 50;
/// About this many of them are followed, because each look at one searches all. The final recovery checks the others.
const FOLLOWED_MAILS: usize = 50;
/// Number of those that an outage may leave held: the one in flight, and twenty more.
const HELD_MAX: usize = 21;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Outage {
    pub(super) trouble: Trouble,
    pub(super) seconds: u64,
    /// The runs that start with the outage. Each makes one write.
    pub(super) runs: usize,
    /// The messages that are sent then.
    pub(super) messages: usize,
    /// The further runs, whose write is not safe to repeat. If there are any, the host is also stopped once and killed
    /// once, and must remember how many writes it has lost.
    pub(super) mails: usize,
}

impl Outage {
    /// Enough to show whether healthy work waits at all.
    pub(super) const BRIEF: Self = Self { trouble: Trouble::Status(503), seconds: 5, runs: 1, messages: 1, mails: 0 };

    /// Returns the outage that a seed has instead of rounds of faults, if any.
    pub(super) fn of_seed(seed: u64) -> Option<Self> {
        use Trouble::*;
        if seed < FIRST_SEED || !seed.is_multiple_of(SEEDS_PER_OUTAGE) {
            return None;
        }
        let mut rng = StdRng::seed_from_u64(!seed);
        let status = *[500, 502, 503, 504].choose(&mut rng)?;
        let troubles = [Hang, Refusal, Status(status), Reset, Cut, Partial, Mixture, BadKey, NoTokens];
        // Long outages are rare and have little work, because each request is tried about a hundred times.
        let sizes: [(u64, usize); 5] = [(30, 30), (100, 30), (100, 3), (400, 10), (3_600, 3)];
        let (seconds_max, work_max) = *sizes.choose(&mut rng)?;
        Some(Self {
            trouble: *troubles.choose(&mut rng)?,
            seconds: rng.random_range(seconds_max / 4..=seconds_max),
            runs: rng.random_range(1..=work_max),
            messages: rng.random_range(0..=work_max),
            mails: 0,
        })
    }
}

/// Returns the host's configuration file, which changes no limit of the host and no policy of [`FRAGILE`] or
/// [`MAILER`].
pub(super) fn configuration(receiver: SocketAddr, objects: &Path) -> String {
    let mut lines = vec![
        SETTINGS.to_owned(),
        format!("tenants = ['{TENANT}', '{CANARY_TENANT}', '{TROUBLED}']"),
        format!("admin.token = '{ADMIN_TOKEN}'"),
        format!("objects.location = {objects:?}"),
        canaries::destinations(receiver, 1),
        destination(MAILER, receiver, ""),
    ];
    for (name, ordering) in DESTINATIONS {
        lines.push(destination(name, receiver, &format!("ordering = '{ordering}'\n{HONOURS_KEYS}")));
    }
    lines.join("\n")
}

/// Lists the last attempts of the work that an outage has met, with their times since its start.
pub(super) fn describe(records: &[Record]) -> Vec<String> {
    let Some(start) = records.iter().find(|record| matches!(record.entry, Entry::OutageBegan(_))) else {
        return Vec::new();
    };
    let mut streams: BTreeMap<&str, Vec<(i64, Response)>> = BTreeMap::new();
    for Record { at, entry } in records {
        if let Entry::Received(receipt) = entry
            && receipt.effect.id.stream.starts_with(TROUBLED)
        {
            streams.entry(receipt.effect.id.stream.as_str()).or_default().push((at - start.at, receipt.response));
        }
    }
    let mut lines = vec![format!("{} ms after the start of the outage, its work has made:", now() - start.at)];
    for (stream, attempts) in streams {
        let last = &attempts[attempts.len().saturating_sub(SHOWN_ATTEMPTS_MAX)..];
        lines.push(format!("    {stream}: {} attempts, ending with {last:?}", attempts.len()));
    }
    lines
}

impl Simulation {
    /// Goes through an outage and the recovery from it.
    pub(super) async fn suffer(&self, outage: Outage, rng: &mut StdRng) -> anyhow::Result<()> {
        let driver = &*self.driver;
        // It listens until the end, so that it sees a late repetition.
        let mut server = TroubledApi::start(&self.machine.network, Arc::clone(&driver.history), StdRng::from_rng(rng));
        *driver.receiver.behaviour.lock() = Behaviour { failure_rate: 0.0, ..Behaviour::NORMAL };
        self.prepare_tenants(outage.trouble).await?;
        driver.history.record(Entry::Watching(TERMS));
        tokio::select! {
            biased;
            result = Box::pin(self.run_clients(outage, &mut server, rng)) => result?,
            result = self.inform_checker() => result?,
        }
        let resume = json!({"name": "ticks", "paused": false});
        self.configure(Method::PATCH, &format!("packs/ledger/schedules/{TENANT}"), resume).await?;
        driver.recover().await?;
        driver.count(OUTAGES, 1);
        Ok(())
    }

    /// Runs the bystanders until the troubled tenant has recovered.
    async fn run_clients(&self, outage: Outage, server: &mut TroubledApi, rng: &mut StdRng) -> anyhow::Result<()> {
        let stop = CancellationToken::new();
        // A wait that has nothing to do with the outage is reported as that of a canary, before the outage begins.
        let mut canary = self.client_of(CANARY_TENANT, rng);
        for feature in CANARIES {
            canary.watch(Operation::new(feature, &format!("first-{feature:?}"), 0), &stop).await?;
        }

        let changed_at = Cell::new(now());
        let mut bystanders = Vec::new();
        for feature in CANARIES.into_iter().chain([Feature::LongCall]) {
            let client = self.client_of(if feature.is_canary() { CANARY_TENANT } else { TENANT }, rng);
            bystanders.push(stand_by(client, Operation::new(feature, &format!("{feature:?}"), 0), &changed_at, &stop));
        }
        // This one shares the troubled tenant's destination, but not its API.
        bystanders.push(stand_by(canary, fragile(Feature::DirectCanary, "neighbour"), &changed_at, &stop));
        let client = self.client_of(TROUBLED, rng);
        let troubled = async {
            let _stop_bystanders = stop.drop_guard_ref();
            self.fail_and_recover(outage, server, client, &changed_at).await
        };
        tokio::try_join!(troubled, try_join_all(bystanders)).map(drop)
    }

    fn client_of(&self, tenant: &'static str, rng: &mut StdRng) -> Stream<'_> {
        let mut client = Stream::new(&self.driver, Language::Rust, rng);
        client.tenant = tenant;
        client
    }

    async fn fail_and_recover(
        &self,
        outage: Outage,
        server: &mut TroubledApi,
        mut client: Stream<'_>,
        changed_at: &Cell<i64>,
    ) -> anyhow::Result<()> {
        let driver = &*self.driver;
        // The outage then meets an open connection and a token, and an error in the setup cannot be mistaken for it.
        start_run(&mut client, "before").await?;
        driver.wait_for_stream("before").await?;

        let recorded = history::Outage { trouble: outage.trouble, destination: FRAGILE.to_owned() };
        driver.history.record(Entry::OutageBegan(recorded.clone()));
        server.set_trouble(Some(outage.trouble));
        match outage.trouble {
            Trouble::BadKey => self.set_credential(json!({"type": "bearer", "token": "a-key-with-a-typo"})).await?,
            // The outage begins for the work when the last token has expired.
            Trouble::NoTokens => env::sleep(Duration::from_secs(TOKEN_SECONDS)).await,
            _ => {}
        }
        changed_at.set(now());
        let period = env::sleep(Duration::from_secs(outage.seconds));
        let (streams, restarts, ()) =
            tokio::join!(submit_work(&mut client, outage), self.restart_during(outage), period);
        restarts?;
        let streams = streams?;
        let waiting = || streams.iter().filter(|stream| driver.check(|checker| checker.backlog(stream)) > 0).count();
        let is_felt = waiting() == streams.len();
        ensure!(is_felt || matches!(outage.trouble, Trouble::Partial | Trouble::Mixture), "work evaded the outage");

        server.set_trouble(None);
        if outage.trouble == Trouble::BadKey {
            self.set_credential(json!({"type": "bearer", "token": KEY})).await?;
        }
        driver.history.record(Entry::OutageEnded(recorded));
        changed_at.set(now());
        if outage.mails > 0 {
            let held = client.resolve_held_writes().await?;
            ensure!(held <= HELD_MAX, "the outage has left {held} writes held");
            // The checker does not measure the waits of these writes.
            let resolving = async {
                while waiting() > 0 {
                    env::sleep(CHECK_INTERVAL).await;
                    client.resolve_held_writes().await?;
                }
                anyhow::Ok(())
            };
            let timeout = Duration::from_secs(outage.seconds / 10) + RECOVERY_TIMEOUT;
            within(timeout, resolving).await.flatten().context("waiting for the writes that are not safe to repeat")?;
        }
        // The checker ends the simulation if this takes too long.
        while waiting() > 0 {
            env::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Stops the host after a third of an outage that has mails, and kills it after two.
    async fn restart_during(&self, outage: Outage) -> anyhow::Result<()> {
        if outage.mails == 0 {
            return Ok(());
        }
        let mut rng = StdRng::seed_from_u64(0);
        for kind in [FaultKind::Restart, FaultKind::Kill] {
            env::sleep(Duration::from_secs(outage.seconds) / 3).await;
            Box::pin(self.inject(faults::choose(kind, &mut rng), StdRng::from_rng(&mut rng))).await?;
        }
        Ok(())
    }

    /// Pauses the schedules, and binds the troubled tenant to its API.
    async fn prepare_tenants(&self, trouble: Trouble) -> anyhow::Result<()> {
        for tenant in [TENANT, CANARY_TENANT, TROUBLED] {
            let pause = json!({"name": "ticks", "paused": true});
            self.configure(Method::PATCH, &format!("packs/ledger/schedules/{tenant}"), pause).await?;
        }
        let credential = if trouble == Trouble::NoTokens {
            let token_url = format!("http://{ADDRESS}/token");
            json!({"type": "oauth2", "token_url": token_url, "client_id": "simulation", "client_secret": KEY})
        } else {
            json!({"type": "bearer", "token": KEY})
        };
        self.set_credential(credential).await?;
        // What goes to a tenant's own URL is not signed with the shared secret.
        let secret = json!({"values": [DESTINATION_SECRET]});
        self.configure(Method::PUT, &format!("tenants/{TROUBLED}/secrets/notifications"), secret).await?;
        for name in [FRAGILE, MAILER] {
            let binding = json!({"url": format!("http://{ADDRESS}/{name}"), "credential": "key"});
            self.configure(Method::PUT, &format!("destinations/{name}/bindings/{TROUBLED}"), binding).await?;
        }
        Ok(())
    }

    async fn set_credential(&self, credential: Value) -> anyhow::Result<()> {
        self.configure(Method::PUT, &format!("credentials/key?tenant={TROUBLED}"), credential).await
    }

    async fn configure(&self, method: Method, path: &str, body: Value) -> anyhow::Result<()> {
        let mut client = Client { driver: &self.driver, rng: StdRng::seed_from_u64(0) };
        client.call(api(method, path, &body)?, &[200]).await.map(drop)
    }

    /// Keeps recording what no request shows: that work has failed and why, and that time passes.
    async fn inform_checker(&self) -> anyhow::Result<()> {
        loop {
            env::sleep(CHECK_INTERVAL).await;
            let failure = self.monitor.with_database(Database::failure)?;
            self.driver.history.record(Entry::Waited {});
            if let Some(failure) = failure {
                self.driver.history.record(Entry::RunsFailed(failure));
            }
        }
    }
}

/// Submits the troubled tenant's runs and messages, each in a stream of its own, and returns those to follow.
async fn submit_work(client: &mut Stream<'_>, outage: Outage) -> anyhow::Result<Vec<String>> {
    let mut streams = Vec::new();
    for index in 0..outage.runs {
        let stream = format!("{TROUBLED}-run-{index}");
        start_run(client, &stream).await?;
        streams.push(stream);
    }
    for index in 0..outage.messages {
        let stream = format!("{TROUBLED}-message-{index}");
        client.send(TROUBLED, fragile(Feature::Patient, &stream), json!({"destination": FRAGILE})).await?;
        streams.push(stream);
    }
    let mut next_at = now();
    for index in 0..outage.mails {
        let stream = format!("{TROUBLED}-mail-{index}");
        let operation = Operation::new(Feature::Mail, &stream, 0);
        let target = Some(Target::new(MAILER));
        client.post_to_pack("ledger", Operation { stages: vec![Stage::Single], target, ..operation }).await?;
        if index.is_multiple_of(outage.mails.div_ceil(FOLLOWED_MAILS)) {
            streams.push(stream);
        }
        next_at += MAIL_INTERVAL_MS;
        env::sleep(Duration::from_millis(u64::try_from(next_at - now()).unwrap_or(0))).await;
    }
    Ok(streams)
}

async fn start_run(client: &mut Stream<'_>, stream: &str) -> anyhow::Result<()> {
    client.post_to_pack("ledger", Operation { stages: vec![Stage::Single], ..fragile(Feature::Patient, stream) }).await
}

fn fragile(feature: Feature, stream: &str) -> Operation {
    Operation { target: Some(Target::new(FRAGILE)), ..Operation::new(feature, stream, 0) }
}

/// Repeats an operation until `stop`, most often just after `changed_at`, when the most happens.
async fn stand_by(
    mut client: Stream<'_>,
    mut operation: Operation,
    changed_at: &Cell<i64>,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    while !stop.is_cancelled() {
        client.watch(operation.clone(), stop).await?;
        operation.id.seq += 1;
        let end = now();
        while !stop.is_cancelled() && now() - end < (end - changed_at.get()).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX) {
            env::sleep(CHECK_INTERVAL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
