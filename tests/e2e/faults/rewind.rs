//! Hosts whose database has a rewind. They must notice it, report the lost interval, and hold what has survived until
//! it is released.
//!
//! All messages have one ordering key and a number as their body. Message 0 is stored while its destination is paused.
//! The commits that are lost resume the destination and deliver it, so afterwards it is pending in SQL, but finished
//! in the old index.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_testkit::apply;
use forebay_testkit::database::cluster::{Cluster, Replication, Topology};
use forebay_testkit::database::{self, Backend, DatabaseServer, Product};
use forebay_testkit::deployment::destination;
use forebay_testkit::needs;
use forebay_testkit::sink::Sink;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::block_in_place;
use url::Url;

use crate::support::harness::Harness;
use crate::support::programs::run;
use crate::support::{cli, paths, wait};

const RESTARTED: &str = "restarted all components";

/// Numbers of the messages that are acknowledged and lost, and of those that follow the rewind.
const LOST: Range<u64> = 100..105;
const LATER: Range<u64> = 1..21;

macro_rules! replicated_servers {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_mariadb MariaDb, on_postgres Postgres] $($test)* }
    };
}

macro_rules! dumped_servers {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_mariadb MariaDb, on_pgbouncer PgBouncer] $($test)* }
    };
}

/// Starts a host on the database at `url`, or on SQLite.
async fn start(sink: &Arc<Sink>, url: Option<&str>) -> anyhow::Result<Harness> {
    let database = url.map(|url| format!("[database]\nurl = '{url}'\n")).unwrap_or_default();
    let ordered = destination("ordered", sink.address(), "ordering = 'exact'");
    let events = "[operational_events]\ndestination = 'notifications'\ninterval_seconds = 1\n";
    let settings = format!("{database}{ordered}{events}[store]\nshards = 2\n");
    let mut host = Harness::prepare_with_sink(Arc::clone(sink), &[], &settings)?;
    host.restart().await?;
    Ok(host)
}

/// Repeats a request until it succeeds, as a client would.
async fn post(host: &Harness, path: &str, body: Value) -> anyhow::Result<()> {
    let request = async || Ok(host.admin().post(path, body.clone()).await?.status);
    let result = wait::until(path, request, |status| status.is_success()).await;
    result.map(drop).with_context(|| host.deployment.host.log_tail())
}

async fn send_to(host: &Harness, destination: &str, numbers: Range<u64>) -> anyhow::Result<()> {
    for number in numbers {
        let key = format!("{destination}-{number}");
        let message = json!({"destination": destination, "body": number, "ordering_key": "k", "idempotency_key": key});
        post(host, "/api/v1/messages?tenant=demo", message).await?;
    }
    Ok(())
}

async fn set_gate(host: &Harness, gate: &str) -> anyhow::Result<()> {
    post(host, "/api/v1/lanes/gate", json!({"destination": "ordered", "gate": gate})).await
}

/// Returns the numbers that have arrived at `path`, in order and without immediate repetitions.
fn received(sink: &Sink, path: &str) -> Vec<u64> {
    let requests = sink.received().into_iter().filter(|request| request.path == path);
    let mut numbers: Vec<u64> = requests.map(|request| serde_json::from_slice(&request.body).unwrap()).collect();
    numbers.dedup();
    numbers
}

async fn wait_for(host: &Harness, path: &str, last: u64) -> anyhow::Result<Vec<u64>> {
    let numbers = wait::until(path, async || Ok(received(&host.sink, path)), |numbers| numbers.contains(&last)).await;
    numbers.with_context(|| host.deployment.host.log_tail())
}

/// Stores message 0, which survives.
async fn store_survivor(host: &Harness) -> anyhow::Result<()> {
    set_gate(host, "paused").await?;
    // It becomes due only when the shard has seen the gate.
    let message = json!({"destination": "ordered", "body": 0, "ordering_key": "k", "delay_ms": 3_600_000});
    post(host, "/api/v1/messages?tenant=demo", message).await?;
    let is_paused = |lanes: &Value| lanes["items"][0]["gate"] == "paused";
    wait::until("the lane is paused", async || host.admin().get("/api/v1/lanes").await, is_paused).await?;
    let id = host.admin().scheduled_messages().await?[0]["id"].take();
    let arguments = ["message", "reschedule", id.as_str().context("no ID")?, "--in", "0s"];
    ensure!(block_in_place(|| cli::forebay(host, &arguments)).status.success());
    Ok(())
}

/// Makes the commits that the rewind will lose.
async fn deliver_doomed(host: &Harness) -> anyhow::Result<()> {
    set_gate(host, "open").await?;
    send_to(host, "ordered", LOST).await?;
    wait_for(host, "/ordered", LOST.end - 1).await?;
    host.settle_all().await
}

async fn release(host: &Harness) -> anyhow::Result<()> {
    let release = async || Ok(block_in_place(|| cli::forebay(host, &["rewind", "--release"])));
    wait::until("the work is released", release, |output| output.status.success()).await.map(drop)
}

/// Resumes the destination. Checks that the survivor holds back the later messages until it is released, and that the
/// operational event does not wait for that.
async fn assert_recovered(host: &Harness) -> anyhow::Result<()> {
    set_gate(host, "open").await?;
    wait::until("the rewind is reported", async || Ok(reported(&host.sink)), |count| *count > 0).await?;
    assert_eq!(received(&host.sink, "/ordered"), Vec::from_iter((0..1).chain(LOST)));
    release(host).await?;
    assert_delivered(host).await
}

/// Checks that the survivor and all later messages arrive in order, and one event.
async fn assert_delivered(host: &Harness) -> anyhow::Result<()> {
    let expected: Vec<u64> = (0..1).chain(LOST).chain(0..LATER.end).collect();
    assert_eq!(wait_for(host, "/ordered", LATER.end - 1).await?, expected);
    wait::until("the rewind is reported", async || Ok(reported(&host.sink)), |count| *count > 0).await?;
    host.settle_all().await?;
    assert_eq!(reported(&host.sink), 1);
    Ok(())
}

/// Returns the number of rewinds that operational events have reported.
fn reported(sink: &Sink) -> u64 {
    let mut requests = sink.received();
    requests.sort_by(|a, b| a.id.cmp(&b.id));
    requests.dedup_by(|a, b| a.id == b.id);
    let events = requests.iter().filter_map(|request| serde_json::from_slice::<Value>(&request.body).ok());
    let rewinds = events.filter(|event| event["type"] == "forebay.database.rewound");
    rewinds.filter_map(|event| event["data"]["count"].as_u64()).sum()
}

/// Asserts that the API, the log and the operational event report one interval, which encloses `lost` closely.
async fn assert_interval(host: &Harness, lost: Range<Timestamp>) -> anyhow::Result<()> {
    let rewinds = host.admin().stats().await?["rewinds"]["items"].take();
    ensure!(rewinds.as_array().map(Vec::len) == Some(1), "{rewinds}");
    let since: Timestamp = serde_json::from_value(rewinds[0]["since"].clone())?;
    let until: Timestamp = serde_json::from_value(rewinds[0]["until"].clone())?;
    assert!(since <= lost.start && until >= lost.end && since > lost.start - Duration::from_secs(300), "{rewinds:?}");
    assert!(log(host)?.contains(&since.to_string()));
    let events = host.sink.received().into_iter().filter_map(|request| serde_json::from_slice(&request.body).ok());
    assert!(events.into_iter().any(|event: Value| event["data"]["lost"] == json!({"since": since, "until": until})));
    Ok(())
}

fn log(host: &Harness) -> anyhow::Result<String> {
    Ok(std::fs::read_to_string(&host.deployment.host.log)?)
}

/// Points the destination `crm` at `path` of the sink.
async fn set_crm(host: &Harness, path: &str) -> anyhow::Result<()> {
    let url = format!("url=http://{}{path}", host.sink.address());
    let set = async || Ok(block_in_place(|| cli::forebay(host, &["destination", "set", "crm", &url])));
    wait::until("the destination is set", set, |output| output.status.success()).await.map(drop)
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn sqlite_file_is_replaced_by_a_copy_with_the_same_epoch_and_position() -> anyhow::Result<()> {
        let mut host = start(&Arc::new(Sink::start().await?), None).await?;
        let (data, copy) = (host.deployment.host.data.clone(), host.deployment.path().join("copy.sqlite"));
        store_survivor(&host).await?;
        run(Command::new(paths::binary()).args(["backup", "--data"]).arg(&data).arg(&copy)).await?;
        set_gate(&host, "open").await?;
        wait_for(&host, "/ordered", 0).await?;
        let is_empty =
            |lanes: &Value| lanes["items"][0]["pending"] == 0 && lanes["items"][0]["in_flight_messages"] == 0;
        wait::until("the index is empty", async || host.admin().get("/api/v1/lanes").await, is_empty).await?;
        host.kill().await?;
        for name in ["forebay.sqlite-wal", "forebay.sqlite-shm"] {
            std::fs::remove_file(data.join(name))?;
        }
        std::fs::copy(&copy, data.join("forebay.sqlite"))?;

        host.restart().await?;
        send_to(&host, "ordered", LATER).await?;
        set_gate(&host, "open").await?;
        wait::until("the rewind is reported", async || Ok(reported(&host.sink)), |count| *count == 1).await?;
        let copies = || host.sink.received().iter().filter(|request| request.body == "0").count();
        assert_eq!((received(&host.sink, "/ordered"), copies()), (vec![0], 1));
        release(&host).await?;
        assert_eq!(wait_for(&host, "/ordered", LATER.end - 1).await?, Vec::from_iter(0..LATER.end));
        assert_eq!((copies(), reported(&host.sink)), (2, 1));
        Ok(())
    }
}

/// These restore, replicate or crash a database server.
mod extended {
    use super::*;

    /// Once the database has lost a commit that a running host made or derived state from, no write of that host
    /// commits until the host has discarded its state. This is true even if its connections stay open, and even if new
    /// writes have advanced beyond the old epochs, positions and versions.
    #[apply(replicated_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn running_and_frozen_hosts_survive_the_promotion_of_a_lagging_replica() -> anyhow::Result<()> {
        let topology = if Backend::current() == Backend::Postgres { Topology::Postgres } else { Topology::MariaDb };
        let mut cluster = Cluster::start(topology(Replication::Asynchronous))?;
        let (sink, url) = (Arc::new(Sink::start().await?), cluster.url());
        let mut running = start(&sink, Some(&url)).await?;
        store_survivor(&running).await?;
        let frozen = start(&sink, Some(&url)).await?;
        block_in_place(|| cluster.cut_replication())?;
        let cut_at = Env::system().now();
        set_crm(&frozen, "/lost").await?;
        send_to(&frozen, "crm", 0..1).await?;
        wait_for(&frozen, "/lost", 0).await?;
        deliver_doomed(&running).await?;
        frozen.host()?.signal(Signal::STOP)?;
        block_in_place(|| cluster.fail_over())?;
        let lost = cut_at..Env::system().now();

        // The frozen host returns to a feed that has passed its position, and to a resource version that it has cached.
        send_to(&running, "ordered", LATER).await?;
        set_crm(&running, "/current").await?;
        assert_recovered(&running).await?;
        assert_interval(&running, lost).await?;
        frozen.host()?.signal(Signal::CONT)?;
        ensure!(running.stop().await?.success());
        send_to(&frozen, "crm", 1..2).await?;
        assert_eq!((wait_for(&frozen, "/current", 1).await?, received(&sink, "/lost")), (vec![1], vec![0]));
        frozen.settle_all().await?;
        assert_eq!([log(&running)?.matches(RESTARTED).count(), log(&frozen)?.matches(RESTARTED).count()], [1, 1]);
        assert_eq!(reported(&sink), 1);
        Ok(())
    }

    /// An index that was derived from a lost commit is never used.
    #[apply(replicated_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn killed_host_returns_after_another_has_passed_its_position_in_a_restored_database() -> anyhow::Result<()> {
        let mut server = DatabaseServer::start(Backend::current().product().context("no server")?)?;
        let (sink, url) = (Arc::new(Sink::start().await?), server.create_database()?);
        let mut old = start(&sink, Some(&url)).await?;
        store_survivor(&old).await?;
        let snapshot = block_in_place(|| server.snapshot())?;
        deliver_doomed(&old).await?;
        old.kill().await?;
        block_in_place(|| server.restore(&snapshot))?;

        let mut new = start(&sink, Some(&url)).await?;
        send_to(&new, "ordered", LATER).await?;
        // The index must be enough to notice the rewind.
        let _ = std::fs::remove_file(old.deployment.host.data.join("witness"));
        old.restart().await?;
        ensure!(new.stop().await?.success());
        assert_recovered(&old).await?;
        assert!(!log(&new)?.contains("back in time"), "the other host's state was valid");
        Ok(())
    }

    /// Without a file, `forebay restore` records a rewind for a database that other tools have restored, unless a host
    /// is running on it. During the hold, hosts accept messages but deliver none.
    #[apply(replicated_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn new_hosts_start_held_on_a_restored_server() -> anyhow::Result<()> {
        let mut server = DatabaseServer::start(Backend::current().product().context("no server")?)?;
        let sink = Arc::new(Sink::start().await?);
        let url = server.create_database()?;
        let restore =
            async || run(Command::new(paths::binary()).args(["restore", "--hold", "--database-url", &url])).await;
        assert!(restore().await.unwrap_err().to_string().contains("is empty"));
        let mut old = start(&sink, Some(&url)).await?;
        store_survivor(&old).await?;
        assert!(restore().await.unwrap_err().to_string().contains("a host is running"));
        let snapshot = block_in_place(|| server.snapshot())?;
        let backed_up_at = Env::system().now();
        deliver_doomed(&old).await?;
        old.kill().await?;
        let lost = backed_up_at..Env::system().now();
        block_in_place(|| server.restore(&snapshot))?;
        restore().await?;

        let first = start(&sink, Some(&url)).await?;
        let second = start(&sink, Some(&url)).await?;
        set_gate(&first, "open").await?;
        set_crm(&first, "/created").await?;
        send_to(&second, "crm", 0..1).await?;
        send_to(&second, "ordered", LATER).await?;
        assert_eq!(received(&sink, "/ordered"), Vec::from_iter((0..1).chain(LOST)));
        assert_eq!((received(&sink, "/created").len(), reported(&sink)), (0, 0));
        release(&first).await?;
        assert_delivered(&second).await?;
        wait_for(&second, "/created", 0).await?;
        // The old host finds that its rewind is already recorded.
        old.restart().await?;
        assert_interval(&second, lost).await
    }

    /// A host notices the loss, and replaces everything that it derived from the database, although no connection is
    /// closed and the server keeps its identity. What survived, and what is acknowledged afterwards, is delivered in
    /// order.
    #[apply(dumped_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn running_host_survives_a_dump_that_is_loaded_into_the_same_database() -> anyhow::Result<()> {
        let url = Backend::current().create_database();
        let (dump, load, arguments) = if Backend::current().product() == Some(Product::Postgres) {
            // Both programs change their session's settings, so they must bypass the pooler.
            let port = database::query(&url, "SELECT inet_server_port()")?.concat().parse()?;
            let mut direct = Url::parse(&url)?;
            direct.set_port(Some(port)).ok().context("the URL has no host")?;
            ("pg_dump", "psql", vec![direct.to_string()])
        } else {
            let url = Url::parse(&url)?;
            let (user, password, port) =
                (url.username(), url.password().unwrap_or_default(), url.port().unwrap_or(3306));
            let arguments = format!("--no-defaults -h127.0.0.1 -P{port} -u{user} -p{password} {}", &url.path()[1..]);
            ("mariadb-dump", "mariadb", arguments.split(' ').map(str::to_owned).collect())
        };
        let group = if dump == "pg_dump" { "postgres" } else { "mariadb" };
        let dump_program = needs::program(group, dump)?;
        let load_program = needs::program(group, load)?;
        let (dump_options, load_options): (&[&str], &[&str]) = match dump {
            "pg_dump" => (&["--clean"], &["--set=ON_ERROR_STOP=1"]),
            _ => (&["--single-transaction", "--hex-blob"], &[]),
        };
        let host = start(&Arc::new(Sink::start().await?), Some(&url)).await?;
        store_survivor(&host).await?;
        let file = host.deployment.path().join("dump.sql");
        let script = run(Command::new(dump_program).args(&arguments).args(dump_options)).await?;
        std::fs::write(&file, script)?;
        deliver_doomed(&host).await?;
        run(Command::new(load_program).args(&arguments).args(load_options).stdin(std::fs::File::open(&file)?)).await?;

        send_to(&host, "ordered", LATER).await?;
        assert_recovered(&host).await?;
        assert_eq!(log(&host)?.matches(RESTARTED).count(), 1);
        Ok(())
    }

    #[apply(replicated_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn crashes_that_lose_no_commit_cause_no_rebuild() -> anyhow::Result<()> {
        let mut server = DatabaseServer::start(Backend::current().product().context("no server")?)?;
        let mut host = start(&Arc::new(Sink::start().await?), Some(&server.create_database()?)).await?;
        send_to(&host, "ordered", 0..5).await?;
        block_in_place(|| server.kill_and_restart())?;
        send_to(&host, "ordered", 5..10).await?;
        host.kill().await?;
        host.restart().await?;
        assert_eq!(wait_for(&host, "/ordered", 9).await?, Vec::from_iter(0..10));
        let log = log(&host)?;
        assert!(!log.contains("back in time") && !log.contains("index is missing or unusable"), "{log}");
        Ok(())
    }
}
