//! Cutovers with real processes. Exactly one of the legacy worker and the pack must finish each event. The worker is
//! `tests/services/legacy/worker.py`.
//!
//! `FOREBAY_CUTOVER_EVENTS` sets the size of the fault test, and `FOREBAY_SEED` repeats its choices.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::database::{self, Backend};
use forebay_testkit::needs;
use forebay_testkit::{apply, http, servers_but_oceanbase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use sqlx::{Connection, MySqlConnection, Row};
use tokio::process::{Child, Command};

use crate::support::admin::count;
use crate::support::cli::{forebay, json as cli_json};
use crate::support::harness::{Harness, seed};
use crate::support::wait;

const STATUS: &str = "/api/v1/packs/hostile/cutover";
const WORKER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/services/legacy/worker.py");
const BATCH_EVENTS: usize = 10;
/// Outlasts a legacy lease.
const PAUSE: Duration = Duration::from_millis(1_200);
/// Outlasts a WorkItem lease.
const LONG_PAUSE: Duration = Duration::from_millis(7_500);

/// Counts the Events for which the worker's ledger and the pack's messages show exactly one finalization, by the owner.
const FINALIZED_ONCE: &str = "SELECT count(*) FROM (SELECT execution_owner AS owner, epoch, \
    (SELECT count(*) FROM ledger WHERE ledger.event_id = legacy_event.id) AS by_worker, \
    (SELECT count(*) FROM message WHERE message.event_id = work_item.event_id) \
    + CASE WHEN note LIKE 'superseded%' THEN 1 ELSE 0 END AS by_pack \
    FROM legacy_event JOIN work_item ON work_item.ordinal = legacy_event.ordinal * 16 + 1) AS audit \
    WHERE owner = 'event' AND by_worker = 1 AND by_pack = 0 AND epoch = 0 \
    OR owner = 'work_item' AND by_worker = 0 AND by_pack = 1";

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillHost,
    PauseHost,
    KillWorker,
    PauseWorker,
}

/// Two hosts and a legacy worker on one database.
struct Cluster {
    url: String,
    python: &'static str,
    hosts: [Harness; 2],
    worker: Child,
}

impl Cluster {
    async fn start(python: &'static str) -> anyhow::Result<Self> {
        let url = Backend::current().create_database();
        let settings = format!("[database]\nurl = \"{url}\"\n[store]\nshards = 2\n");
        let first = Harness::start_with(&["hostile"], &settings).await?;
        let mut second = Harness::prepare_with_sink(Arc::clone(&first.sink), &["hostile"], &settings)?;
        second.restart().await?;
        let collation = if url.starts_with("postgres") { "\"C\"" } else { "utf8mb4_bin" };
        database::execute(
            &url,
            &format!("CREATE TABLE ledger (event_id VARCHAR(36) COLLATE {collation}, outcome TEXT)"),
        )?;
        database::execute(&url, "CREATE INDEX ledger_event ON ledger (event_id)")?;
        Ok(Self { worker: spawn_worker(python, &url)?, url, python, hosts: [first, second] })
    }

    async fn step(&self, step: &str) -> anyhow::Result<()> {
        let response = self.hosts[0].admin().post(STATUS, json!({"step": step, "lease_ms": 1_000})).await?;
        ensure!(response.status.is_success(), "{step}: {:?}", response.body);
        Ok(())
    }

    async fn wait_for(&self, description: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        wait::until(description, async || self.hosts[0].admin().get(STATUS).await, condition).await
    }

    fn signal_worker(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = self.worker.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("the worker has exited")?;
        Ok(kill_process(pid, signal)?)
    }

    async fn inject(&mut self, fault: Fault, host: usize, pause: Duration) -> anyhow::Result<()> {
        ensure!(self.worker.try_wait()?.is_none(), "the worker has exited");
        match fault {
            Fault::KillHost => {
                self.hosts[host].kill().await?;
                self.hosts[host].restart().await
            }
            Fault::PauseHost => {
                self.hosts[host].host()?.signal(Signal::STOP)?;
                env::sleep(pause).await;
                self.hosts[host].host()?.signal(Signal::CONT)
            }
            Fault::KillWorker => {
                self.worker.kill().await?;
                self.worker = spawn_worker(self.python, &self.url)?;
                Ok(())
            }
            Fault::PauseWorker => {
                self.signal_worker(Signal::STOP)?;
                env::sleep(PAUSE).await;
                self.signal_worker(Signal::CONT)
            }
        }
    }

    async fn count(&self, sql: &'static str) -> anyhow::Result<u64> {
        let count: i64 = if self.url.starts_with("postgres") {
            forebay_testkit::database::query(&self.url, sql)?.concat().parse()?
        } else {
            sqlx::raw_sql(sql).fetch_one(&mut MySqlConnection::connect(&self.url).await?).await?.try_get(0)?
        };
        Ok(count.try_into()?)
    }

    /// Asserts that both kinds of statistics count each Event once, and that all are finished.
    async fn assert_counted_once(&self, events: u64) -> anyhow::Result<()> {
        let dead = self.count("SELECT count(*) FROM ledger WHERE outcome = 'dead'").await?;
        let skipped = self.count("SELECT count(*) FROM ledger WHERE outcome = 'skipped'").await?;
        for exact in [false, true] {
            let stats = self.hosts[1].admin().get(&format!("/api/v1/stats?pack=hostile&exact={exact}")).await?;
            let total: u64 = stats["runs"].as_object().context("no counts")?.values().filter_map(Value::as_u64).sum();
            let [succeeded, ignored, failed] =
                ["succeeded", "ignored", "failed"].map(|status| count(&stats, "runs", status));
            assert_eq!((total, succeeded + ignored, failed), (events, events - dead, dead), "{stats}");
            assert!(ignored >= skipped, "superseded runs are ignored as well as skipped ones: {stats}");
        }
        Ok(())
    }
}

fn spawn_worker(python: &str, url: &str) -> anyhow::Result<Child> {
    Ok(Command::new(python).args([WORKER, url, "hostile", "1000"]).kill_on_drop(true).spawn()?)
}

fn find_python() -> Option<&'static str> {
    ["/usr/bin/python3", "python3"].into_iter().find(|python| {
        let output = std::process::Command::new(python).args(["-c", "import psycopg2, pymysql"]).output();
        output.is_ok_and(|output| output.status.success())
    })
}

/// Sends events until they are acknowledged.
async fn send(intake: SocketAddr, route: &str, events: Value) -> anyhow::Result<()> {
    let (path, body) = (format!("/in/demo/{route}"), json!({"events": events}));
    wait::until("a 202", async || http::post(intake, &path, &body).await, |response| response.status == 202).await?;
    Ok(())
}

/// Sends batches to the strictly ordered, the coalescing and the projecting route.
async fn send_batches(intake: SocketAddr, batches: Range<usize>) -> anyhow::Result<()> {
    for batch in batches {
        let route = if batch % 7 == 0 { "batch" } else { ["latest", "projection"][batch % 2] };
        let event = |id: usize| {
            let outcome = ["dead", "skipped"].get(id % 13).unwrap_or(&"processed");
            let (source, failures) = (format!("{route}-{}", id / 4 % 97), u8::from(id.is_multiple_of(11)));
            json!({
                "do": "emit", "count": 1, "destination": "sink",
                "id": id, "source": source, "outcome": outcome, "failures": failures, "work_ms": id % 3,
            })
        };
        send(intake, route, (batch * BATCH_EVENTS..(batch + 1) * BATCH_EVENTS).map(event).collect()).await?;
    }
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn operator_cuts_over_from_a_worker_that_uses_the_api() -> anyhow::Result<()> {
        let harness = Harness::start(&["hostile"]).await?;
        let admin = harness.admin();
        let step = |step: &str| cli_json(&harness, &["cutover", "hostile", step, "--json"]);
        assert_eq!(forebay(&harness, &["cutover", "missing", "start"]).status.code(), Some(3));
        assert_eq!(forebay(&harness, &["cutover", "hostile", "start", "--lease", "1ms"]).status.code(), Some(2));
        assert_eq!(step("drain").0, Some(4));
        assert_eq!(step("start").1["mode"], "legacy");
        send_batches(harness.deployment.host.intake, 0..1).await?;
        let peek = admin.get("/api/v1/packs/hostile/legacy-events?claimable=true").await?;
        let claim = admin.post("/api/v1/packs/hostile/legacy-events/claim", json!({"worker": "w"})).await?.json()?;
        let id = claim["claimed"]["id"].as_str().context("nothing was claimed")?;
        assert_eq!(peek["items"][0]["id"], id);
        assert_eq!(admin.event(id).await?["id"], id);
        assert_eq!(admin.events().await?.len(), BATCH_EVENTS);

        assert_eq!(step("backfill").1["mode"], "mixed");
        assert_eq!(step("drain").1["mode"], "draining");
        assert_eq!(step("finish").0, Some(4));
        let status = String::from_utf8(forebay(&harness, &["cutover", "hostile"]).stdout)?;
        assert!(status.contains("blocked: 1 events are held by legacy workers"), "{status}");
        for expected in [200, 409] {
            let update = json!({"worker": "w", "attempts": 1, "action": "complete"});
            assert_eq!(admin.post(&format!("/api/v1/events/{id}/legacy"), update).await?.status, expected);
        }
        harness.settle().await?;
        assert_eq!(step("finish").1["mode"], "native");
        assert_eq!(harness.sink.received().len(), BATCH_EVENTS - 1);
        Ok(())
    }
}

/// The store's tests have these races without processes, and `core::compat` has a model of them.
mod extended {
    use super::*;

    #[apply(servers_but_oceanbase)]
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs legacy_worker"]
    async fn each_event_is_finalized_by_one_side_under_faults() -> anyhow::Result<()> {
        needs::declared("legacy_worker");
        let python = find_python().context("psycopg2 or PyMySQL is not installed: run `.ci/setup legacy_worker`")?;
        let events: usize = std::env::var("FOREBAY_CUTOVER_EVENTS").map_or(Ok(700), |text| text.parse())?;
        let (batches, seed) = (events.div_ceil(BATCH_EVENTS), seed());
        println!("FOREBAY_SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::start(python).await?;
        let intakes = cluster.hosts.each_ref().map(|host| host.deployment.host.intake);
        let is_idle = |status: &Value| status["waiting"] == 0 && status["legacy_processing"] == 0;

        cluster.step("start").await?;
        send_batches(intakes[0], 0..10).await?;
        cluster.wait_for("the worker to finish", is_idle).await?;
        cluster.assert_counted_once(100).await?;

        // The worker is frozen while it holds an Event, and tries to finalize it after the pack has taken over.
        send(
            intakes[0],
            "batch",
            json!([{"do": "emit", "count": 1, "destination": "sink", "id": "held", "source": "held", "freeze": true}]),
        )
        .await?;
        cluster.wait_for("the worker's claim", |status| status["legacy_processing"] == 1).await?;
        send_batches(intakes[0], 10..20).await?;
        tokio::try_join!(cluster.step("backfill"), send_batches(intakes[1], 20..30))?;
        cluster.wait_for("the takeover", |status| status["legacy_processing"] == 0).await?;
        cluster.signal_worker(Signal::CONT)?;

        let round = (batches.saturating_sub(30) / 4).clamp(2, 200);
        let faults = [Fault::KillHost, Fault::PauseHost, Fault::KillWorker, Fault::PauseWorker].into_iter().cycle();
        for (first, fault) in (30..batches).step_by(round).zip(faults) {
            let (host, end) = (rng.random_range(0..2), batches.min(first + round));
            let (middle, pause) = (first.midpoint(end), if events > 1_000 { LONG_PAUSE } else { PAUSE });
            send_batches(intakes[host], first..middle).await?;
            println!("{fault:?} after {} events", middle * BATCH_EVENTS);
            tokio::try_join!(cluster.inject(fault, host, pause), send_batches(intakes[1 - host], middle..end))?;
            cluster.wait_for("a short backlog", |status| status["waiting"].as_u64() < Some(1_000)).await?;
        }

        cluster.step("drain").await?;
        let status = cluster.wait_for("legacy work to end", |status| status["blockers"] == json!([])).await?;
        println!("{status}");
        cluster.step("finish").await?;
        cluster.hosts[0].settle().await?;
        let events = (batches.max(30) * BATCH_EVENTS + 1) as u64;
        assert_eq!(cluster.count(FINALIZED_ONCE).await?, events);
        assert!(status["legacy_finished"].as_u64() > Some(100), "the worker won no race");
        cluster.assert_counted_once(events).await
    }
}
