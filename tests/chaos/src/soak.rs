//! The `soak` campaign, which looks for leaks and gradual slowdowns: hosts serve a steady load with all features for a
//! long time, without faults or restarts.
//!
//! The checker verifies the history as it does under faults. In addition, what [`measure`] records must stay within
//! the limits of [`samples`]. The driver keeps only the last minutes of the history in memory.
//!
//! The time is divided into six windows, and the last is compared with the third, so a soak of a few minutes is still
//! warming up and may fail. The driver backdates finished rows for retention, but the audit log and the generations
//! keep growing. Database servers keep their data on tmpfs.

mod clients;
mod measure;
pub(crate) mod provider;
mod samples;

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use forebay_platform::env;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::Connection;
use futures_util::future::try_join_all;
use http::Method;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use self::measure::Recorder;
use crate::client::{Client, api, asks_for_retry, authorize};
use crate::cluster::{HONOURS_KEYS, Host, RETRIES};
use crate::history::{Entry, Feature, Language, now};
use crate::run::Run;
use crate::workload::{FEATURES, Stream, Workload};
use crate::{RECOVERY_TIMEOUT, faults, within};

/// Start of the names of the streams that measure latency.
pub(crate) const PROBE_PREFIX: &str = "probe-";

/// The clients besides those of [`FEATURES`]. Their flows are in the pack `ts-ledger`.
const FURTHER_FEATURES: [Feature; 12] = {
    use Feature::*;
    [Flow, Flow, Signal, Cancellable, Answer, Blob, Read, Authorized, App, Limited, Slow, Flaky]
};
/// Keys keep changing, so that a host which remembers each one grows.
const STREAM_LENGTH: u64 = 40;
/// Time for which the driver remembers an operation. It is well above the time within which one must end.
const MEMORY_MS: i64 = 300_000;
const DAY_MS: i64 = 86_400_000;
const REQUEST_PAUSE: Duration = Duration::from_millis(250);

/// What an operator's console and scripts read.
const API_READS: [&str; 12] = [
    "stats",
    "events?limit=20",
    "events?status=waiting&limit=20",
    "messages?limit=20",
    "lanes",
    "shards",
    "packs",
    "tenants",
    "connections",
    "destinations",
    "parked",
    "audit?limit=20",
];

/// What clients cannot see, with the counter and label by which the hosts show that it has happened.
const COUNTERS: [(&str, &str, &str); 14] = [
    ("blobs stored", "forebay_blobs_total", "stored"),
    ("blobs deleted", "forebay_blobs_total", "deleted"),
    ("batch reads", "forebay_read_calls_total", "success"),
    ("checkpoints", "forebay_timeline_checkpoints_total", "created"),
    ("connections through links", "forebay_link_outcomes_total", "connected"),
    ("disconnections", "forebay_connection_phases_total", "disconnecting"),
    ("failed messages", "forebay_publish_attempts_total", "permanent"),
    ("events removed by retention", "forebay_retention_removed_total", "\"events\""),
    ("messages removed by retention", "forebay_retention_removed_total", "\"messages\""),
    ("parked events handed over", "forebay_parking_total", "handed_over"),
    ("requests held by a rate limit", "forebay_requests_held_total", "rate_limit"),
    ("runs resumed from memory", "forebay_resumptions_total", "response"),
    ("runs resumed by replay", "forebay_resumptions_total", "replay"),
    ("token refreshes", "forebay_credential_refreshes_total", "\"ok\""),
];

#[derive(Args, Clone)]
#[group(skip)]
pub(crate) struct Soak {
    /// The file of the `ts-ledger` pack
    #[arg(long)]
    pub(crate) typescript_pack: PathBuf,
    /// Duration. In much less than an hour, the hosts do not finish warming up
    #[arg(long, default_value = "60")]
    minutes: NonZeroU32,
    /// Copies of the clients. Each adds about 25 operations per second on each engine
    #[arg(long, default_value = "1")]
    load: NonZeroUsize,
}

impl Soak {
    fn duration(&self) -> Duration {
        Duration::from_secs(60) * self.minutes.get()
    }

    /// Returns the interval of periodic work: a minute, unless the soak is too short for that.
    fn period(&self) -> Duration {
        Duration::from_secs(60).min(self.duration() / 6)
    }

    /// Returns the hosts' further configuration. It ends with tables.
    pub(crate) fn settings(&self, receiver: SocketAddr) -> String {
        let period = self.period().as_secs();
        let mut settings = format!(
            "intake.public_url = 'https://hooks.example'\n\
             inbound.replay_percent = 10\n\
             checkpoints.interval_seconds = {period}\n\
             retention = {{ failed_days = 30, start_after_seconds = {} }}\n",
            4 * period
        );
        let rate_limit = format!("rate_limit = '{}/s burst 1'", 3 * self.load.get());
        let destinations = [
            ("limited", rate_limit.as_str()),
            ("slow", ""),
            ("flaky", ""),
            ("refusing", "permanent_statuses = ['422']"),
            ("files", ""),
            ("crm", "credential = 'crm'"),
        ];
        for (name, extra) in destinations {
            settings += &destination(name, receiver, &format!("{HONOURS_KEYS}\n{RETRIES}\n{extra}"));
        }
        settings
    }

    pub(crate) async fn run(&self, run: &Run, mut rng: StdRng) -> anyhow::Result<()> {
        Stream::new(&run.driver, Language::TypeScript, &mut rng).create_app().await.context("creating the app")?;
        let clients = FEATURES.map(|feature| (feature, Language::Rust)).into_iter();
        let clients: Vec<_> = clients.chain(FURTHER_FEATURES.map(|feature| (feature, Language::TypeScript))).collect();
        let workload =
            Workload { clients: clients.repeat(self.load.get()), stream_length: STREAM_LENGTH, ..Workload::default() };
        let recorder = Recorder::start(run, self.duration())?;
        let script = self.observe(run, &recorder, StdRng::from_rng(&mut rng));
        let result = run.driver.under_load(&workload, rng, script).await;

        let table = recorder.samples.lock().to_string();
        println!("{:?}\n{table}", run.engine);
        std::fs::write(run.dir.join("windows.txt"), table + "\n")?;
        result?;
        if recorder.elapsed() >= self.duration() {
            let degradations = recorder.samples.lock().degradations();
            degradations.into_iter().for_each(|description| run.driver.history.record(Entry::Degraded(description)));
        }
        for host in &run.cluster.hosts {
            let metrics = host.metrics().await?;
            COUNTERS.iter().for_each(|(name, counter, label)| run.driver.count(*name, metrics.count(counter, label)));
        }
        Ok(())
    }

    /// Does everything besides the workload, until the time is up or the checker has found a violation.
    async fn observe(&self, run: &Run, recorder: &Recorder<'_>, mut rng: StdRng) -> anyhow::Result<()> {
        let stop = &|| recorder.elapsed() >= self.duration() || run.driver.has_failed();
        let (hosts, period) = (&run.cluster.hosts, self.period());
        let typescript_pack = std::fs::read(&self.typescript_pack)?;
        let mut client = Client { driver: &run.driver, rng: StdRng::from_rng(&mut rng) };
        let mut prober = |language| Stream::new(&run.driver, language, &mut rng);
        let roll_out = async |round: usize| {
            let pack = if round.is_multiple_of(2) { run.driver.pack.lock().clone() } else { typescript_pack.clone() };
            faults::install_again(&run.driver, &pack).await.map(drop)
        };
        let send_refused = async |_| {
            let message = json!({"destination": "refusing", "body": {}});
            client.call(api(Method::POST, &format!("messages?tenant={TENANT}"), &message)?, &[202]).await.map(drop)
        };
        let break_off = async |round: usize| break_off_requests(&hosts[round % hosts.len()]).await;
        tokio::try_join!(
            recorder.sample(period / 6, stop),
            recorder.probe(prober(Language::Rust), "Rust", stop),
            recorder.probe(prober(Language::TypeScript), "TypeScript", stop),
            repeat(run, "rollouts", period, stop, roll_out),
            repeat(run, "refused messages", period / 12, stop, send_refused),
            repeat(run, "broken connections", REQUEST_PAUSE, stop, break_off),
            repeat(run, "audits of the history", period, stop, async |_| tidy_up(run, period).await),
            try_join_all(hosts.iter().map(|host| read_api(run, host, stop))),
        )?;
        Ok(())
    }
}

/// Performs `action` after each `pause`, and records how often it has done so.
async fn repeat(
    run: &Run,
    name: &str,
    pause: Duration,
    stop: &impl Fn() -> bool,
    mut action: impl AsyncFnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut rounds = 0;
    loop {
        env::sleep(pause).await;
        if stop() {
            run.driver.count(name, rounds);
            return Ok(());
        }
        within(RECOVERY_TIMEOUT, action(rounds)).await.flatten().with_context(|| name.to_owned())?;
        rounds += 1;
    }
}

/// Reads from the API on one connection for as long as the host keeps it. The other clients connect for each request.
async fn read_api(run: &Run, host: &Host, stop: &impl Fn() -> bool) -> anyhow::Result<()> {
    let mut connection = Connection::open(host.command().admin).await?;
    let read = async |round: usize| {
        let path = API_READS[round % API_READS.len()];
        let mut request = api(Method::GET, path, &json!({}))?;
        authorize(&mut request)?;
        let response = match connection.send(request.clone()).await {
            Ok(response) => response,
            // The host closes a connection after ten minutes.
            Err(_) => {
                connection = Connection::open(host.command().admin).await?;
                connection.send(request).await?
            }
        };
        ensure!(response.status == 200 || asks_for_retry(&response), "{path}: {response:?}");
        Ok(())
    };
    repeat(run, "API reads", 2 * REQUEST_PAUSE, stop, read).await
}

/// Leaves within the headers and within the body of a webhook, and sends one with a wrong signature.
async fn break_off_requests(host: &Host) -> anyhow::Result<()> {
    let (intake, path) = (host.command().intake, format!("/in/{TENANT}/ledger"));
    let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1000\r\n");
    for part in [head.clone(), head + "\r\n{"] {
        TcpStream::connect(intake).await?.write_all(part.as_bytes()).await?;
    }
    let forged = Webhook::signed(b"another secret", "forged", "push", "{}").request("localhost", &path)?;
    let response = Connection::open(intake).await?.send(forged).await?;
    ensure!(response.status == 401, "a forged webhook got {response:?}");
    Ok(())
}

/// Looks for overdue operations, frees the driver's memory and ages the finished rows.
async fn tidy_up(run: &Run, period: Duration) -> anyhow::Result<()> {
    let (now, history) = (now(), &run.driver.history);
    history.record(Entry::Settled { since: now - i64::try_from(RECOVERY_TIMEOUT.as_millis())? });
    history.record(Entry::Expired { before: now - MEMORY_MS });
    // The checker must have consumed what the history discards.
    run.driver.check(|_| ());
    history.discard_before(now - MEMORY_MS);

    // Retention cannot be set to less than days. Rows that finished two periods ago are therefore moved a year back.
    let (first, last) = (now - DAY_MS, now - 2 * i64::try_from(period.as_millis())?);
    for table in ["message", "work_item"] {
        let year = 365 * DAY_MS;
        let sql = format!(
            "UPDATE {table} SET finished_at = finished_at - {year} WHERE finished_at BETWEEN {first} AND {last}"
        );
        // The statement can lose a deadlock with the erasure of a tenant.
        if run.cluster.query(sql.clone()).await.is_err() {
            run.cluster.query(sql).await?;
        }
    }
    Ok(())
}
