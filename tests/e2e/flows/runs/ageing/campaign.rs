//! Measures a host that runs for a long time: nothing may keep growing over a simulated year, unused packs must cost
//! little, and retention must keep up with intake.
//!
//! Only `make campaign NAME=year` and `NAME=ageing` run these.
//!
//! The year moves the clocks of one host and its database through 400 days. It fails if the rows of a table, the blobs,
//! the memory or the statements per run grow by more than 10% after day 100. Tables that have not reached their bounds
//! by then are exempt, and rows whose number depends on the machine's speed are checked by their age. All generations
//! share one component.
#![expect(clippy::print_stdout, reason = "the figures are a campaign's result")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_platform::env;
use forebay_testkit::proxy::Proxy;
use futures_util::future::try_join_all;

use super::*;

/// The days of the year that are compared. Each stands for the mean of the [`SAMPLED_DAYS`] up to it.
const FIRST_SAMPLE: u32 = 100;
const LAST_SAMPLE: u32 = 400;
const SAMPLED_DAYS: u32 = 10;

/// Tables that are still filling on day 100, because their period or their bound is larger.
const KEPT_ON_PURPOSE: [&str; 3] = ["audit_entry", "resource_purge", "signal_lock"];

/// Rows whose number follows the speed of the machine, so that their age is checked instead. Each query returns the time
/// between the oldest and the newest, and comes with its limit in days.
///
/// The first two tables are written on timers of real time, and a request becomes a message only if it has to queue.
const CHECKED_BY_AGE: [(&str, u64); 3] = [
    ("SELECT concat(max(started_at) - min(started_at)) FROM traffic_history", 7),
    ("SELECT concat(max(started_at) - min(started_at)) FROM service_window GROUP BY shard", 7),
    ("SELECT concat(max(created_at) - min(created_at)) FROM message WHERE kind_key = 1", 32),
];

type Sample = BTreeMap<String, f64>;

macro_rules! on_sqlite_and_postgres {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_sqlite Sqlite, on_postgres Postgres] $($test)* }
    };
}

macro_rules! on_postgres {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_postgres Postgres] $($test)* }
    };
}

fn sync() -> Value {
    json!([call("/list"), {"write_records": Value::from_iter((0..20).map(|key| json!({"key": key.to_string(), "value": 1})))}])
}

impl AgeingHost {
    fn memory_mib(&self) -> anyhow::Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.host.env.harness.host()?.pid()?))?;
        let kib =
            status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB")).context("no VmRSS")?;
        Ok(kib.trim().parse::<f64>()? / 1_024.0)
    }

    /// Returns what the host sends to PostgreSQL per run, including its polls, while runs start at this interval.
    async fn statements_per_run(&self, runs: u32, interval: Duration) -> anyhow::Result<Option<f64>> {
        let Some(server) = &self.server else { return Ok(None) };
        server.query("SELECT pg_stat_statements_reset()")?;
        for _ in 0..runs {
            tokio::join!(self.host.begin(json!([call("/measured")])), env::sleep(interval)).0?;
        }
        Ok(Some(server.query("SELECT sum(calls) FROM pg_stat_statements")?[0].parse::<f64>()? / f64::from(runs)))
    }

    /// Adds a share of today's rows, objects and memory to `sample`.
    async fn add_to(&self, sample: &mut Sample) -> anyhow::Result<()> {
        // An erasure begins after seconds of real time, so more tenants wait for theirs when the days pass faster.
        let deleted = async || self.host.count("tenant WHERE deleted_at IS NOT NULL").await;
        wait::until("every deleted tenant is erased", deleted, |tenants| *tenants == 0).await?;
        let objects = files(&self.host.env.harness.deployment.host.data.join("blobs")).len();
        assert!(objects > 0);
        let mut today = vec![("memory (MiB)".to_owned(), self.memory_mib()?), ("objects".to_owned(), objects as f64)];
        let columns = self.host.columns().await?;
        for table in BTreeSet::from_iter(columns.iter().filter_map(|name| name.split('.').next())) {
            let rows = match table {
                "traffic_history" | "service_window" => continue,
                "message" | "message_payload" | "message_attempt" => {
                    format!("{table} WHERE ordinal NOT IN (SELECT ordinal FROM message WHERE kind_key = 1)")
                }
                _ => table.to_owned(),
            };
            today.push((table.to_owned(), self.host.count(&rows).await? as f64));
        }
        for (query, days) in CHECKED_BY_AGE {
            // The text is empty if there are no rows.
            for span in self.host.query(query).await?.iter().filter(|span| !span.is_empty()) {
                assert!(span.parse::<u64>()? <= days * DAY_MS, "{query}: {span}");
            }
        }
        for (name, value) in today {
            *sample.entry(name).or_default() += value / f64::from(SAMPLED_DAYS);
        }
        Ok(())
    }

    /// Does what a day brings, and waits until only sleeping runs are left.
    async fn live_through(&self, day: u32) -> anyhow::Result<()> {
        let host = &self.host;
        host.deploy("", |manifest| format!("{manifest}\n# day {day}")).await?;
        let tenant = format!("visitor-{day}");
        host.env.forebay(&format!("tenant create {tenant}")).await?;
        host.env.send_to(&tenant, json!({"key": "k", "ops": [{"set_state": "1"}, sleep(20 * DAY_MS)]})).await?;
        if day > 5 {
            // The command would wait for the erasure.
            let mut admin = http::Connection::open(host.env.harness.deployment.host.admin).await?;
            let response = admin.call("DELETE", &format!("/api/v1/tenants/visitor-{}", day - 5), &json!({})).await?;
            assert!(response.status.is_success(), "{}", response.status);
        }
        let mut scripts = vec![
            json!([sleep(30 * DAY_MS - NEVER_MS), call("/woken")]),
            json!([post("/503,failing"), {"reject_unless": "never"}]),
            json!([{"call": {"path": "/large", "store": true}}, child(&json!([call("/child")]))]),
            json!([{"set_state": "1"}, {"set_timer": {"name": "n", "ms": DAY_MS / 2, "ops": []}}]),
            json!([{"signal": {"name": "go", "key": "nobody"}}]),
        ];
        scripts.extend((0..10).map(
            |order| json!([tag(&format!("order:{day}-{order}")), {"log": "paid"}, post("/pay"), {"emit": "sink"}]),
        ));
        // A schedule makes up for the ticks that a jump of the clock has skipped with one. These are the others.
        scripts.extend((1..24).map(|_| sync()));
        let sends = scripts
            .into_iter()
            .enumerate()
            .map(async |(number, ops)| host.env.send(&format!("{day}-{number}"), ops).await);
        try_join_all(sends).await?;
        let soon = Env::system().now().as_millis() as u64 + u64::from(day) * DAY_MS + NEVER_MS;
        // A deleted tenant's request is never sent. It stays for seconds of real time, until the erasure begins.
        let busy = format!(
            "(SELECT 1 AS one FROM work_item WHERE status_key IN (0, 1, 3) UNION ALL SELECT 1 FROM step WHERE shard >= 0 \
             UNION ALL SELECT 1 FROM message WHERE finished_at IS NULL AND eligible_at < {soon} \
             AND tenant IN (SELECT name FROM tenant WHERE deleted_at IS NULL)) AS busy"
        );
        wait::until("the day's work is done", async || host.count(&busy).await, |rows| *rows == 0).await.map(drop)
    }
}

/// Under a steady load, nothing grows but what is kept on purpose.
#[apply(on_sqlite_and_postgres)]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn year_leaves_nothing_that_grows() -> anyhow::Result<()> {
    let manifest = format!(
        "[settings]\non_tick = '{}'\n[[schedules]]\nname = 'sync'\nevery_seconds = 3600",
        json!({"ops": sync()})
    );
    // Checkpoints follow the monotonic clock, by which day 100 comes before their default interval has passed.
    let ageing =
        AgeingHost::start(&manifest, "[retention]\nfailed_days = 30\n[checkpoints]\ninterval_seconds = 30").await?;
    let chain = ageing.host.begin(json!([tag("chain"), call("/chain"), sleep(DAY_MS / 2), {"continue": {}}])).await?;
    let mut samples = [(FIRST_SAMPLE, Sample::new()), (LAST_SAMPLE, Sample::new())];
    for day in 1..=LAST_SAMPLE {
        ageing.go_to_day(day).await?;
        ageing.live_through(day).await.with_context(|| format!("day {day}"))?;
        for (last_day, sample) in &mut samples {
            if (day..day + SAMPLED_DAYS).contains(last_day) {
                ageing.add_to(sample).await?;
            }
            if day == *last_day
                && let Some(statements) = ageing.statements_per_run(100, Duration::from_millis(150)).await?
            {
                sample.insert("statements per run".to_owned(), statements);
            }
        }
        if day % 20 == 0 {
            println!("day {day}: {:.0} MiB at {}", ageing.memory_mib()?, Env::system().now());
        }
    }
    let last = id(&ageing.host.show(&chain).await?["latest_execution"])?;
    assert!(ageing.host.show(&last).await?["generation"].as_u64() >= Some(LAST_SAMPLE.into()), "the chain goes on");
    assert_eq!(ageing.host.env.count("/woken").1, LAST_SAMPLE as usize - 30);
    let [(_, early), (_, late)] = samples;
    let mut grown = Vec::new();
    for (name, before) in early {
        println!("{name:24} {before:10.1} {:10.1}", late[&name]);
        // One row of a table that is mostly empty is no trend.
        if late[&name] > (1.1 * before).max(before + 1.0) && !KEPT_ON_PURPOSE.contains(&&*name) {
            grown.push(name);
        }
    }
    assert_eq!(grown, [""; 0]);
    Ok(())
}

#[apply(on_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn unused_packs_and_sleeping_generations_cost_little() -> anyhow::Result<()> {
    let mut costs = Vec::new();
    for (packs, generations) in [(1, 1), (200, 1), (1, 50)] {
        let ageing = AgeingHost::start("", "").await?;
        let host = &ageing.host;
        for number in 1..packs {
            host.add_pack(&format!("unused-{number}")).await?;
        }
        for number in 1..=generations {
            host.waiting(&host.begin(json!([sleep(DAY_MS)])).await?, "sleep").await?;
            if number < generations {
                host.deploy_value(&number.to_string()).await?;
            }
        }
        let interval = Duration::from_secs(1);
        // The first period lets the code that has just been installed linger.
        ageing.statements_per_run(15, interval).await?;
        let statements = ageing.statements_per_run(20, interval).await?.context("no server")?;
        let memory = ageing.memory_mib()?;
        println!("{packs} packs, {generations} generations: {memory:.0} MiB, {statements:.0} statements a second");
        costs.push([memory, statements]);
    }
    assert!(costs.iter().all(|cost| cost.iter().zip(costs[0]).all(|(many, one)| *many <= 1.5 * one)), "{costs:?}");
    Ok(())
}

/// Sends webhooks to a forward on many connections until `until` completes, and returns how many were accepted.
async fn flood(host: &Host, round: u32, until: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<u64> {
    const CONNECTIONS: u32 = 128;
    let accepted = std::cell::Cell::new(0);
    let senders = (0..CONNECTIONS).map(async |sender| {
        let mut connection = http::Connection::open(host.env.harness.deployment.host.intake).await?;
        for number in 0_u64.. {
            let body = json!({"id": format!("{round}-{sender}-{number}"), "padding": "a".repeat(1_000)});
            let response = connection.call("POST", &format!("/in/{TENANT}/relay"), &body).await?;
            accepted.set(accepted.get() + u64::from(response.status == 202));
        }
        anyhow::Ok(())
    });
    tokio::select! {
        result = try_join_all(senders) => drop(result?),
        result = until => result?,
    }
    Ok(accepted.get())
}

#[apply(on_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn retention_outruns_intake_on_a_distant_database() -> anyhow::Result<()> {
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    const FLOOD_TIME: Duration = Duration::from_secs(60);
    let mut ageing =
        AgeingHost::prepare("", "[forward.relay]\nverify = 'plain'\ndedup_key = 'none'\nto = ['sink']").await?;
    let (proxy, url) = Proxy::for_url(ageing.host.database_url().context("no server")?)?;
    // This overrides the first URL, which the test's own queries go on using.
    ageing.host.env.set_env(&[("FOREBAY_DATABASE_URL", &url)]);
    crate::support::harness::edit_config(&ageing.host.env.harness, |text| text.replace("lease_seconds = 2\n", ""))?;
    ageing.host.env.harness.restart().await?;
    let host = &ageing.host;
    let clock = Env::system().clock;
    for (round, state, least_ratio) in [(1, "idle", 2.0), (2, "busy", 1.0)] {
        proxy.set_latency(ROUND_TRIP);
        let accepted = flood(host, round, async {
            env::sleep(FLOOD_TIME).await;
            Ok(())
        })
        .await? as f64;
        proxy.set_latency(Duration::ZERO);
        host.env.harness.settle_all().await?;
        proxy.set_latency(ROUND_TRIP);
        let started_at = clock.monotonic();
        let pass = ageing.go_to_day(31 * round);
        let meanwhile = if state == "busy" { flood(host, 0, pass).await? } else { pass.await.map(|()| 0)? };
        let seconds = (clock.monotonic() - started_at).as_secs_f64();
        let deleted = host.retention().await?["last_pass"]["removed"]["events"].as_f64().context("no pass")?;
        let intake = accepted / FLOOD_TIME.as_secs_f64();
        println!(
            "{state}: accepts {intake:.0}/s, deletes {:.0}/s while accepting {:.0}/s",
            deleted / seconds,
            meanwhile as f64 / seconds
        );
        assert!(deleted >= accepted && deleted / seconds >= least_ratio * intake);
    }
    Ok(())
}
