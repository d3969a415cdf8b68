//! `forebay-bench sync`: the CPU time of a paged sync into PostgreSQL, beside that of a plain Node.js script.
//!
//! Each system gets an empty table, and makes the same [`ROUNDS`] against one API. The time of the database counts, and
//! that of the API does not. The pack is `tests/packs/ts-sync`, and the script `tests/bench/peers/sync.js`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, value_parser};
use forebay_platform::env::{self, Env};
use forebay_testkit::database::{self, DatabaseServer, Product, ServerOptions};
use forebay_testkit::deployment::{LOOPBACK_ALLOWED, TENANT};
use forebay_testkit::http::{Connection, get, post};
use forebay_testkit::process::HostCommand;
use forebay_testkit::receiver::{ReceivedRequest, Receiver, Reply};
use http::{HeaderMap, StatusCode};
use serde_json::json;

use crate::cluster::Build;
use crate::peers::{cpu_time, host_binary, node, postmaster};
use crate::report::Machine;

const SCHEMA: &str = "
    CREATE TABLE issue (
        tenant text NOT NULL, id bigint NOT NULL, title text NOT NULL, state text NOT NULL,
        updated_at timestamptz NOT NULL, PRIMARY KEY (tenant, id))";

/// The name of each round, and how many issues have been edited before it.
const ROUNDS: [(&str, u64); 3] = [("first", 0), ("unchanged", 0), ("one edit", 1)];

/// The host's answers to these polls count as its CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the ts-sync test pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Numbers of records
    #[arg(long, value_name = "N,..", value_delimiter = ',', default_value = "10000,100000")]
    records: Vec<u64>,
    /// Number of records on a page
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u64).range(1..=1_000))]
    page_size: u64,
}

/// The CPU time of one round.
struct Cost {
    own: Duration,
    database: Duration,
}

impl Cost {
    fn total(&self) -> f64 {
        (self.own + self.database).as_secs_f64()
    }
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let build = Build::new(host_binary(args.binary.as_deref())?, args.pack)?;
    let options = ServerOptions { on_disk: true, ..ServerOptions::default() };
    let postgres = DatabaseServer::start_with(Product::Postgres, options)?;
    println!("{}", Machine::detect().describe());
    println!("CPU seconds with pages of {}. The share is that of the script that saves rows.", args.page_size);
    println!(
        "{:>8}  {:<10} {:<14} {:>7} {:>9} {:>7} {:>6}",
        "records", "round", "system", "itself", "database", "total", "share"
    );
    for records in args.records {
        let bench = Bench::start(&postgres, records, args.page_size).await?;
        let systems = [
            ("script, rows", bench.script("rows").await?),
            ("script, pages", bench.script("pages").await?),
            ("Forebay", bench.forebay(&build, env).await?),
        ];
        for (index, (round, _)) in ROUNDS.iter().enumerate() {
            for (system, costs) in &systems {
                let cost = &costs[index];
                println!(
                    "{records:>8}  {round:<10} {system:<14} {:>7.2} {:>9.2} {:>7.2} {:>6.2}",
                    cost.own.as_secs_f64(),
                    cost.database.as_secs_f64(),
                    cost.total(),
                    cost.total() / systems[0].1[index].total(),
                );
            }
        }
    }
    Ok(())
}

/// An API with a number of issues, and the server of the tables.
struct Bench<'a> {
    postgres: &'a DatabaseServer,
    api: Receiver,
    records: u64,
    /// The issues with a lower ID have been edited.
    edited: Arc<AtomicU64>,
}

impl<'a> Bench<'a> {
    async fn start(postgres: &'a DatabaseServer, records: u64, page_size: u64) -> anyhow::Result<Self> {
        let edited = Arc::new(AtomicU64::new(0));
        let shared = Arc::clone(&edited);
        let respond = move |request| list(&request, records, page_size, shared.load(Ordering::Relaxed));
        Ok(Self { postgres, api: Receiver::start(respond).await?, records, edited })
    }

    async fn script(&self, mode: &str) -> anyhow::Result<Vec<Cost>> {
        let url = self.create_table()?;
        let api = format!("http://{}", self.api.address);
        self.measure(&url, async || {
            let output = node("sync.js").args([api.as_str(), url.as_str(), mode]).output().await?;
            ensure!(output.status.success(), "the script failed:\n{}", String::from_utf8_lossy(&output.stderr));
            Ok(Duration::try_from_secs_f64(String::from_utf8(output.stdout)?.trim().parse()?)?)
        })
        .await
    }

    async fn forebay(&self, build: &Build, env: &Env) -> anyhow::Result<Vec<Cost>> {
        let url = self.create_table()?;
        let (login, address) = url.trim_start_matches("postgres://").split_once('@').context("no login in the URL")?;
        let (username, password) = login.split_once(':').unwrap_or((login, ""));
        let deployment = build.deploy(&format!(
            "tenants = ['{TENANT}']\n{LOOPBACK_ALLOWED}[destinations.api]\nurl = 'http://{}'\n\
             [destinations.app]\nurl = 'postgres://{address}'\ncredential = 'db'\ntrusted_packs = ['ts-sync']\n",
            self.api.address
        ))?;
        let process = deployment.host.start(env).await?;
        let credential = json!({"type": "basic", "username": username, "password": password});
        let mut admin = Connection::open(deployment.host.admin).await?;
        let response = admin.call("PUT", "/api/v1/credentials/db?shared=true", &credential).await?;
        ensure!(response.status.is_success(), "the credential was not stored: {response:?}");

        let pids = [process.pid()?.as_raw_nonzero().get().cast_unsigned()];
        let costs = self
            .measure(&url, async || {
                let before = cpu_time(&pids);
                run_round(&deployment.host, self.records).await.with_context(|| deployment.host.log_tail())?;
                Ok(cpu_time(&pids).saturating_sub(before))
            })
            .await;
        process.kill().await?;
        costs
    }

    /// Makes the rounds, each of which returns its system's own CPU time, and checks the table after each.
    async fn measure(&self, url: &str, round: impl AsyncFn() -> anyhow::Result<Duration>) -> anyhow::Result<Vec<Cost>> {
        let pids = [postmaster(self.postgres)?];
        let mut costs = Vec::new();
        for (name, edited) in ROUNDS {
            self.edited.store(edited, Ordering::Relaxed);
            let before = cpu_time(&pids);
            let own = round().await?;
            costs.push(Cost { own, database: cpu_time(&pids).saturating_sub(before) });
            let counts = "SELECT count(*) || ' ' || count(*) FILTER (WHERE state = 'closed') FROM issue";
            let found = database::query(url, counts)?.concat();
            ensure!(found == format!("{} {edited}", self.records), "rows and edits after the round `{name}`: {found}");
        }
        // Otherwise the next system would pay for vacuuming this one's table.
        self.postgres.execute(&format!("DROP DATABASE {} WITH (FORCE)", database::name(url)))?;
        Ok(costs)
    }

    fn create_table(&self) -> anyhow::Result<String> {
        let url = self.postgres.create_database()?;
        database::execute(&url, SCHEMA)?;
        Ok(url)
    }
}

/// Runs a round of the pack, which must save all `records`.
async fn run_round(host: &HostCommand, records: u64) -> anyhow::Result<()> {
    let start = json!({"pack": "ts-sync", "flow": "round"});
    let mut run = post(host.admin, &format!("/api/v1/runs?tenant={TENANT}"), &start).await?.json()?;
    let path = format!("/api/v1/runs/{}", run["id"].as_str().with_context(|| format!("no run has started: {run}"))?);
    while run["finished_at"].is_null() {
        env::sleep(POLL_INTERVAL).await;
        run = get(host.admin, &path).await?.json()?;
    }
    ensure!(run["result"]["saved"] == records && run["result"]["complete"] == true, "the round went wrong: {run}");
    Ok(())
}

/// Answers `GET /issues?page=N`. An issue has about 400 bytes, of which its row keeps a quarter.
fn list(request: &ReceivedRequest, total: u64, page_size: u64, edited: u64) -> Reply {
    let page = request.query.as_deref().and_then(|query| query.strip_prefix("page=")?.parse::<u64>().ok());
    let Some(page) = page else { return Reply::Status(StatusCode::BAD_REQUEST) };
    let end = total.min((page + 1) * page_size);
    let body = "It happens every time, and I have attached the log. ".repeat(4);
    let rest = format!(r#""user":{{"id":7,"login":"ada"}},"labels":["bug","export"],"body":"{body}""#);
    let issues = Vec::from_iter((page * page_size..end).map(|id| {
        let (state, day) = if id < edited { ("closed", 2) } else { ("open", 1) };
        let time = format!("2027-01-0{day}T{:02}:{:02}:{:02}Z", id / 3_600 % 24, id / 60 % 60, id % 60);
        format!(
            r#"{{"id":{id},"title":"The export fails for customer {id}","state":"{state}","updated_at":"{time}",{rest}}}"#
        )
    }));
    let next = json!((end < total).then_some(page + 1));
    let body = format!(r#"{{"records":[{}],"next":{next},"total":{total}}}"#, issues.join(","));
    Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: body.into() }
}
