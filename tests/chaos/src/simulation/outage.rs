//! One tenant's API or credential fails for up to an hour, on a host with default settings and no other fault.
//!
//! The other seeds have tiny limits, slow machines and quick retries, for which no time is promised. Here, the load is
//! far below the certified one, so nothing excuses a failed run, a late retry or a bystander that waits. The host is
//! never paused either. An hour is affordable because its schedule is, so that it is idle between the canaries.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::deployment::{TENANT, destination};
use http::Method;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::scenario::{DESTINATIONS, PATIENT};
use super::script::Simulation;
use super::troubled_api::{ADDRESS, Attempt, KEY, TOKEN_SECONDS, Trouble, TroubledApi};
use crate::client::{ADMIN_TOKEN, Client, api};
use crate::cluster::SETTINGS;
use crate::history::{Feature, Language, Operation, Stage, now};
use crate::receiver::Behaviour;
use crate::within;
use crate::workload::Stream;

/// The tenant whose destinations are bound to the [`TroubledApi`].
const TROUBLED: &str = "troubled";
/// The count of outages that have been judged.
pub(super) const OUTAGES: &str = "outages under default settings";

/// Lower seeds have no outage. The tests pick theirs from those, and name their outages.
const FIRST_SEED: u64 = 1_000;
const SEEDS_PER_OUTAGE: u64 = 5;

/// The default bounds on discovery and on the service gap, together.
const SERVICE_MS: i64 = 3_500;
/// The default `deadline_ms` of a destination.
const DEADLINE_MS: i64 = 15_000;
/// Work may wait for this long after any outage, and for a tenth of a longer one.
const RETRY_MS: i64 = 10_000;
/// The waits of a step's write after each attempt that has timed out or was cut off (HTP-5).
const WRITE_WAITS_MS: [i64; 4] = [10_000, 120_000, 900_000, 3_600_000];
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CANARY_SLEEP_MS: i64 = 300;
/// The pause between canaries doubles from the first of these to the second.
const CANARY_PAUSE_MIN: Duration = Duration::from_secs(2);
const CANARY_PAUSE_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Outage {
    pub(super) trouble: Trouble,
    pub(super) seconds: u64,
    /// The runs that start with the outage. Each makes one write.
    pub(super) runs: usize,
    /// The messages that are sent then.
    pub(super) messages: usize,
}

impl Outage {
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
        })
    }

    /// Returns the time by which a request must succeed, if the outage has ended at `end` after these `attempts`.
    fn deadline(self, end: i64, attempts: &[Attempt]) -> i64 {
        let wait_ms = RETRY_MS.max(self.seconds.cast_signed() * 1_000 / 10);
        let mut due = match self.trouble {
            Trouble::BadKey => end + RETRY_MS,
            // An attempt or a probe may just have begun to hang.
            Trouble::Hang | Trouble::Mixture => end + wait_ms.max(DEADLINE_MS + 1_000),
            _ => end + wait_ms,
        };
        let writes = attempts.iter().filter(|attempt| attempt.is_unfinished_write);
        for (write, wait_ms) in writes.zip(WRITE_WAITS_MS) {
            due = due.max(write.at + DEADLINE_MS + wait_ms);
        }
        due + SERVICE_MS
    }
}

/// Returns the host's configuration file, which changes no policy and no limit.
pub(super) fn configuration(receiver: SocketAddr, objects: &Path) -> String {
    let mut lines = vec![
        SETTINGS.to_owned(),
        format!("tenants = ['{TENANT}', '{TROUBLED}']"),
        format!("admin.token = '{ADMIN_TOKEN}'"),
        format!("objects.location = {objects:?}"),
    ];
    for (name, ordering) in DESTINATIONS.into_iter().chain([(PATIENT, "none")]) {
        lines.push(destination(name, receiver, &format!("ordering = '{ordering}'")));
    }
    lines.join("\n")
}

impl Simulation {
    /// Goes through an outage and the recovery from it.
    pub(super) async fn suffer(&self, outage: Outage, rng: &mut StdRng) -> anyhow::Result<()> {
        let driver = &*self.driver;
        let mut client = Stream::new(driver, Language::Rust, rng);
        let mut canary = Stream::new(driver, Language::Rust, rng);
        let mut server = TroubledApi::start(&self.machine.network, Arc::clone(&driver.history), StdRng::from_rng(rng));
        *driver.receiver.behaviour.lock() = Behaviour { failure_rate: 0.0, ..Behaviour::NORMAL };
        self.prepare_tenants(outage.trouble).await?;
        // The outage then meets an open connection and a token, and an error in the setup cannot be mistaken for it.
        start_run(&mut client, "before").await?;
        driver.wait_for_stream("before").await?;

        let start = now();
        server.set_trouble(Some(outage.trouble));
        match outage.trouble {
            Trouble::BadKey => self.set_credential(json!({"type": "bearer", "token": "a-key-with-a-typo"})).await?,
            // The outage begins for the work when the last token has expired.
            Trouble::NoTokens => env::sleep(Duration::from_secs(TOKEN_SECONDS)).await,
            _ => {}
        }
        let during = async {
            let end = env::deadline(Duration::from_secs(outage.seconds));
            let streams = submit_work(&mut client, outage).await?;
            while !env::has_passed(end) {
                self.check_for_failures()?;
                env::sleep(CHECK_INTERVAL).await;
            }
            anyhow::Ok(streams)
        };
        let streams = with_canaries(&mut canary, "during", during).await.with_context(|| server.describe(start))?;
        let is_felt = streams.iter().all(|stream| driver.check(|checker| checker.backlog(stream)) > 0);
        ensure!(is_felt || matches!(outage.trouble, Trouble::Partial | Trouble::Mixture), "work evaded the outage");

        server.set_trouble(None);
        if outage.trouble == Trouble::BadKey {
            self.set_credential(json!({"type": "bearer", "token": KEY})).await?;
        }
        let recovery = self.await_recovery(outage, &server, &streams);
        with_canaries(&mut canary, "after", recovery).await.with_context(|| server.describe(start))?;
        let resume = json!({"name": "ticks", "paused": false});
        self.configure(Method::PATCH, &format!("packs/ledger/schedules/{TENANT}"), resume).await?;
        driver.recover().await?;
        for stream in &streams {
            let accepted = server.attempts(stream).iter().filter(|attempt| attempt.trouble.is_none()).count();
            ensure!(accepted == 1, "{stream} was repeated after its success. {}", server.describe(start));
        }
        driver.count(OUTAGES, 1);
        Ok(())
    }

    /// Pauses the schedules, and binds the troubled tenant to its API.
    async fn prepare_tenants(&self, trouble: Trouble) -> anyhow::Result<()> {
        for tenant in [TENANT, TROUBLED] {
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
        for name in ["api", PATIENT] {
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

    /// Waits until the request of each stream has succeeded, and fails if one takes too long.
    async fn await_recovery(&self, outage: Outage, server: &TroubledApi, streams: &[String]) -> anyhow::Result<()> {
        let end = now();
        let mut waiting = streams.to_vec();
        while !waiting.is_empty() {
            self.check_for_failures()?;
            for stream in &waiting {
                let allowed_ms = outage.deadline(end, &server.attempts(stream)) - end;
                ensure!(now() - end <= allowed_ms, "{stream} still waits {allowed_ms} ms after the outage (LAN-5)");
            }
            env::sleep(CHECK_INTERVAL).await;
            waiting.retain(|stream| server.attempts(stream).iter().all(|attempt| attempt.trouble.is_some()));
        }
        Ok(())
    }

    /// The history would show a failure only as work that never arrives, up to an hour later and without its reason.
    fn check_for_failures(&self) -> anyhow::Result<()> {
        let failure = self.monitor.with_database(|database| database.failure())?;
        ensure!(failure.is_none(), "the outage has failed a run or a request (LAN-5, HTP-5): {failure:?}");
        Ok(())
    }
}

/// Submits the troubled tenant's runs and messages, each in a stream of its own, and returns those streams.
async fn submit_work(client: &mut Stream<'_>, outage: Outage) -> anyhow::Result<Vec<String>> {
    let mut streams = Vec::new();
    for index in 0..outage.runs {
        let stream = format!("run-{index}");
        start_run(client, &stream).await?;
        streams.push(stream);
    }
    for index in 0..outage.messages {
        let stream = format!("message-{index}");
        client.send(TROUBLED, Operation::new(Feature::Flaky, &stream, 0), json!({"destination": PATIENT})).await?;
        streams.push(stream);
    }
    Ok(streams)
}

async fn start_run(client: &mut Stream<'_>, stream: &str) -> anyhow::Result<()> {
    let operation = Operation { stages: vec![Stage::Single], ..Operation::new(Feature::Flow, stream, 0) };
    let id = operation.id.clone();
    let receipt = client.submit_webhook(&format!("/in/{TROUBLED}/ledger"), operation, 202).await?;
    client.driver.acknowledge(id, receipt["events"][0].as_str().with_context(|| format!("no event in {receipt}"))?);
    Ok(())
}

/// Runs `script` while the healthy tenant uses the same destinations, most often at first, when the most happens.
async fn with_canaries<T>(
    client: &mut Stream<'_>,
    phase: &str,
    script: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let stop = CancellationToken::new();
    let script = async {
        let _stop_canaries = stop.drop_guard_ref();
        script.await
    };
    let canaries = async {
        let bound = Duration::from_millis((CANARY_SLEEP_MS + SERVICE_MS).cast_unsigned());
        let mut pause = CANARY_PAUSE_MIN;
        for round in (0_u64..).take_while(|_| !stop.is_cancelled()) {
            let stream = format!("canary-{phase}-{round}");
            let arrival = within(bound, send_canaries(client, &stream)).await.flatten();
            arrival.with_context(|| format!("{stream} has waited for another tenant's outage (LAN-2)"))?;
            stop.run_until_cancelled(env::sleep(pause)).await;
            pause = CANARY_PAUSE_MAX.min(2 * pause);
        }
        anyhow::Ok(())
    };
    let (output, ()) = tokio::try_join!(script, canaries)?;
    Ok(output)
}

/// Waits for a run that sleeps, makes a step and sends an ordered message, and for an unordered message.
async fn send_canaries(client: &mut Stream<'_>, stream: &str) -> anyhow::Result<()> {
    let due = Some(now() + CANARY_SLEEP_MS);
    let run = Operation { due, stages: vec![Stage::Single], ..Operation::new(Feature::Flow, stream, 0) };
    client.post_to_pack("ledger", run).await?;
    client.send(TENANT, Operation::new(Feature::Flaky, stream, 1), json!({"destination": PATIENT})).await?;
    client.driver.wait_for_stream(stream).await
}

#[cfg(test)]
mod tests;
