//! `forebay certify`: tests whether this machine meets the bounds in the configuration's `[envelope]`.
//!
//! The command starts a temporary host, and puts it under the worst case of the envelope's load.
//!
//! The verdict rests on two independent records: the host's own evidence, and the times at which a receiver saw the
//! messages and steps arrive. A scheduler that starves a lane cannot pass by failing to notice.
//!
//! The worst case is that of a tenant which has only the permits that it is guaranteed.

mod load;
mod receiver;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use forebay_api as api;
use forebay_core::lanes::Envelope;
use forebay_platform::env::{self, Env};
use forebay_platform::secrets::ENCRYPTION_KEY_FILE;
use forebay_server::{App, Config, LaunchOptions, RunningApp, Sources, shared_database, telemetry};
use serde::Serialize;
use serde_json::json;
use tempfile::TempDir;

use self::load::{Clients, Load};
use self::receiver::Arrivals;
use super::client::Client;
use super::exit::CliError;
use super::output::{Table, print_as};
use super::serve::{ShutdownSignals, load_config};

const HELP: &str = "\
Starts a host in a temporary directory, and puts it under the worst case of `[envelope]`. Requests that hang hold all \
permits, so each tenant has only those that it is guaranteed. One has the most lanes at the highest latency, and the \
others send messages and run flows. Set TMPDIR to a directory on the disk that your host uses, and run nothing else \
meanwhile.

Examples:
  forebay certify
  forebay certify --config /etc/forebay.toml --seconds 240
  forebay certify --empty-database postgres://forebay:…@db/scratch

Exit code 1: a bound was exceeded, or the load was not reached.";

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments for `forebay certify`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Configuration file; only `[envelope]` and `[store]` are used
    #[arg(long, value_name = "FILE", env = "FOREBAY_CONFIG")]
    config: Option<PathBuf>,
    /// Use this database instead of SQLite; it must have no tables, and you can drop it afterwards
    #[arg(long, value_name = "URL")]
    empty_database: Option<String>,
    /// Duration of the load, at most 240
    // A request cannot hang for much longer than that.
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..=240))]
    seconds: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// One figure, and the bound that it must meet.
#[derive(Serialize)]
struct Check {
    name: &'static str,
    measured: u64,
    #[serde(flatten)]
    bound: Bound,
    passed: bool,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Bound {
    AtLeast(u64),
    AtMost(u64),
}

impl Check {
    fn new(name: &'static str, measured: u64, bound: Bound) -> Self {
        let passed = match bound {
            Bound::AtLeast(min) => measured >= min,
            Bound::AtMost(max) => measured <= max,
        };
        Self { name, measured, bound, passed }
    }
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let own = load_config(Sources { file: args.config.as_deref(), ..Sources::from_environment() })?;
    let envelope = own.envelope;
    let load = Load::prepare(envelope).await?;
    let config = host_config(own, &load, args.empty_database).await?;
    let shutdown_timeout = config.shutdown.timeout;
    let dir = TempDir::with_prefix("forebay-certify-")
        .context("failed to create a temporary directory; set TMPDIR to a writable one")?;
    let secrets = dir.path().join("secrets");
    std::fs::create_dir(&secrets)?;
    // Runs derive their random values from a stored secret, which this key encrypts. A host on a database server does
    // not generate the key, and executes no run without it.
    let mut key = [0; 32];
    Env::system().entropy.fill(&mut key);
    std::fs::write(secrets.join(ENCRYPTION_KEY_FILE), data_encoding::BASE64.encode(&key))?;
    let pack = dir.path().join("checkout.fpk");
    std::fs::write(&pack, load::pack()?)?;
    telemetry::init_logging(&config.log);
    let mut signals = ShutdownSignals::listen()?;
    let launch = LaunchOptions { data: dir.path().join("data"), secrets: Some(secrets), packs: vec![pack] };
    let host = App::start(config, launch).await.map_err(anyhow::Error::from)?;
    let checks = tokio::select! {
        checks = measure(&host, &load, args.seconds) => checks,
        () = signals.next() => Err(CliError::Failed("the test was interrupted".to_owned())),
    };
    load.end_hangs();
    // The verdict stands even if an overloaded host is slow to stop.
    let _ = host.shutdown(shutdown_timeout).await;
    report(&checks?, &envelope, args.json)
}

/// Returns the configuration of the temporary host. It takes nothing from the operator's `own` that leads to their data.
async fn host_config(own: Config, load: &Load, database: Option<String>) -> Result<Config, CliError> {
    let mut document = json!({
        "tenants": load.tenants(),
        "destinations": load.destinations(),
        "intake": { "listen": "127.0.0.1:0" },
        "admin": { "listen": "127.0.0.1:0" },
        "publish": {
            "allow_networks": ["127.0.0.0/8"],
            "in_flight_max": load.in_flight_max(),
        },
        "log": { "level": "error" },
    });
    if let Some(url) = database {
        document["database"] = json!({ "url": url });
    }
    let mut config = load_config(Sources { document: Some(document), ..Sources::default() })?;
    config.envelope = own.envelope;
    config.store = own.store;
    // Hosts that share a database divide its pending messages among them, so this one would take over real messages.
    if let Some(url) = shared_database(&config).map_err(|error| CliError::Usage(error.to_string()))?
        && !forebay_store::is_empty_database(&url).await.map_err(anyhow::Error::from)?
    {
        return Err(CliError::Usage("--empty-database has tables: create a new database for each test".to_owned()));
    }
    Ok(config)
}

async fn measure(host: &RunningApp, load: &Load, seconds: u32) -> Result<Vec<Check>, CliError> {
    let admin = connect(host.admin_addr())?.with_token(host.admin_token());
    let clients = Clients { admin, intake: connect(host.intake_addr())? };
    let client = &clients.admin;
    let deadline = env::deadline(STARTUP_TIMEOUT);
    while let Some(finding) = client.readiness().await?.findings.into_iter().find(|finding| finding.is_critical()) {
        if env::has_passed(deadline) {
            return Err(CliError::Failed(format!("the host did not become ready: {finding}")));
        }
        env::sleep(STARTUP_POLL_INTERVAL).await;
    }
    let arrivals = load.run(&clients, seconds).await?;
    // These are the host's own records of its longest waits. The host is new, so all of them are from this test.
    let gaps = client.get("/api/v1/shards?gap_hours=2").await?.field("gaps")?.json()?;
    Ok(judge(&gaps, &arrivals, seconds.into()))
}

fn connect(address: SocketAddr) -> Result<Client, CliError> {
    let url = format!("http://{address}").parse().context("invalid address")?;
    Ok(Client::with_url(&url, None)?.without_token())
}

/// Checks that the load has reached the envelope's, and that no wait has exceeded its bound.
fn judge(api::ServiceGaps { envelope, items }: &api::ServiceGaps, arrivals: &Arrivals, seconds: u64) -> Vec<Check> {
    let highest = |figure: fn(&api::ServiceWindow) -> u64| items.iter().map(figure).max().unwrap_or(0);
    let at_least = |amount: u32| Bound::AtLeast(amount.into());
    let Envelope { load, discovery_ms, service_gap_ms } = *envelope;
    // The receiver cannot tell the two waits apart. What it sees also includes the commits before and after them.
    let both = Bound::AtMost(discovery_ms + service_gap_ms);
    vec![
        Check::new("lanes", highest(|window| window.load.lanes.into()), at_least(load.lanes)),
        Check::new("tenants", highest(|window| window.load.tenants.into()), at_least(load.tenants)),
        Check::new("messages_per_second", arrivals.messages / seconds, at_least(load.messages_per_second)),
        Check::new("steps_per_second", arrivals.steps / seconds, at_least(load.steps_per_second)),
        Check::new("kib_per_second", arrivals.bytes / 1_024 / seconds, at_least(load.kib_per_second)),
        // This checks the test itself. If the tenant with the backlog has had more requests in flight than it is
        // guaranteed, its lanes have not met the worst case.
        Check::new("permits_per_tenant", arrivals.keys_in_flight_max, Bound::AtMost(load.permits_per_tenant.into())),
        Check::new("discovery_ms", highest(|window| window.discovery_max_ms), Bound::AtMost(discovery_ms)),
        Check::new("service_gap_ms", highest(|window| window.gap_max_ms), Bound::AtMost(service_gap_ms)),
        Check::new("receiver_lateness_ms", arrivals.lateness_max.as_millis() as u64, both),
        Check::new("receiver_gap_ms", arrivals.gap_max.as_millis() as u64, both),
        Check::new("receiver_step_ms", arrivals.step_wait_max.as_millis() as u64, both),
    ]
}

fn report(checks: &[Check], envelope: &Envelope, json: bool) -> Result<(), CliError> {
    let mut table = Table::new(["CHECK", "MEASURED", "REQUIRED", "RESULT"]);
    for Check { name, measured, bound, passed } in checks {
        let required = match bound {
            Bound::AtLeast(min) => format!("at least {min}"),
            Bound::AtMost(max) => format!("at most {max}"),
        };
        table.row([name, measured, &required, &if *passed { "passed" } else { "FAILED" }]);
    }
    let is_certified = checks.iter().all(|check| check.passed);
    let cores = env::cores();
    let mut text = table.render();
    if is_certified {
        text += &format!("the envelope is certified for this machine, with {cores} cores\n");
    }
    print_as(
        json,
        &json!({ "certified": is_certified, "cores": cores, "envelope": envelope, "checks": checks }),
        &text,
    )?;
    if !is_certified {
        let remedy = "use a faster machine or database, or register a lower load or wider bounds in `[envelope]`";
        return Err(CliError::Failed(format!("the envelope is not certified: {remedy}")));
    }
    Ok(())
}
