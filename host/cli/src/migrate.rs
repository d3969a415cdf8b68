//! `forebay migrate`: applies schema migrations, creates missing runs and repairs counters.
//!
//! Works on a shared database, or on a data directory that is not in use. With `--to`, it moves the latter to a server.
//!
//! Every stored event should have a run in the queue, and one that has none is *uncovered*. The *counters* cache the
//! number of rows in each state.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use clap::Args;
use forebay_config::LogConfig;
use forebay_core::model::names::RouteName;
use forebay_core::model::pack::QueueClassRule;
use forebay_platform::env::Env;
use forebay_server::{Sources, import_blobs, telemetry};
use forebay_store::{
    self as store, CounterMismatch, DatabaseUrl, MigrationReport, MoveStage, Moved, RepairReport, RouteRules,
    StoredBlobs,
};
use forebay_wasm::parse_manifest;
use serde::Serialize;
use serde_json::json;

use super::exit::CliError;
use super::output::{plural, print_as};
use super::store::StoreArguments;

pub(super) const HELP: &str = "\
Applies pending migrations to a shared database, or to a data directory that is not in use, as startup would. Then \
creates missing runs and repairs counters. Migrations cannot be reverted, so take a backup first.

With --to, copies the stopped deployment in the data directory to an empty database instead, and verifies every row. \
Its blobs go to `objects.location`, if that is set. The source's database is not changed, but hosts refuse it \
from then on. If the move is interrupted, run it again: hosts refuse the target until it has finished.

Examples:
  forebay migrate --data /var/lib/forebay
  forebay migrate --data /var/lib/forebay --to postgres://forebay:…@db/forebay
  FOREBAY_DATABASE_URL=mysql://forebay:…@db:3306/forebay forebay migrate";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments for `forebay migrate`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    store: StoreArguments,
    /// Move the deployment from SQLite to this database, by default the configured one
    #[arg(long, value_name = "URL")]
    to: Option<Option<DatabaseUrl>>,
}

#[derive(Serialize)]
struct Report {
    from: i64,
    to: i64,
    applied: Vec<AppliedMigration>,
    /// Number of missing runs created.
    repaired: u64,
    /// Number of events that still have no run.
    uncovered: u64,
    /// Number of counters corrected.
    recounted: usize,
}

#[derive(Serialize)]
struct AppliedMigration {
    version: i64,
    description: String,
}

pub(super) async fn run(Arguments { store: args, to }: Arguments) -> Result<(), CliError> {
    if let Some(target) = to {
        return move_to(&args, target).await;
    }
    let url = args.database_url()?;
    // A migration logs its progress, as it does when a host starts.
    telemetry::init_logging(&LogConfig::default());
    let report = store::migrate(&args.data, url.as_ref()).await?;
    let repair = store::repair(&args.data, url.as_ref(), &Env::system(), &route_rules).await?;
    let text = format_text(&report, &repair);
    let report = Report {
        from: report.from.unwrap_or(0),
        to: report.to,
        applied: report
            .applied
            .into_iter()
            .map(|(version, description)| AppliedMigration { version, description })
            .collect(),
        repaired: repair.coverage.repaired,
        uncovered: repair.coverage.skipped,
        recounted: repair.corrected_counters.len(),
    };
    print_as(args.json, &report, &text)?;
    match repair.coverage.skipped {
        0 => Ok(()),
        remaining => Err(CliError::Failed(format!(
            "{remaining} events still have no run: their tenant or pack generation is missing from the store"
        ))),
    }
}

async fn move_to(args: &StoreArguments, target: Option<DatabaseUrl>) -> Result<(), CliError> {
    let no_target = || CliError::Usage("pass the database's URL to --to, or set `database.url`".to_owned());
    let url = target.map_or_else(|| args.database_url()?.ok_or_else(no_target), Ok)?;
    let config = super::serve::load_config(Sources { file: args.config.as_deref(), ..Sources::from_environment() })?;
    let location = config.objects.location.as_ref();
    let env = Env::system();
    let report_at = Cell::new(env.clock.monotonic() + PROGRESS_INTERVAL);
    let progress = |stage: MoveStage, done: u64, total: Option<u64>| {
        if total == Some(done) || env.clock.monotonic() >= report_at.get() {
            report_at.set(env.clock.monotonic() + PROGRESS_INTERVAL);
            eprintln!("{stage}: {done}{}", total.map(|total| format!(" of {total}")).unwrap_or_default());
        }
    };
    let copy_blobs = async |blobs: &StoredBlobs| import_blobs(blobs, &args.data, location, &progress).await;
    let Moved { rows, shards, blobs, missing_blobs, skipped_tables } =
        store::move_store(&args.data, &url, &env, copy_blobs, &progress).await?;

    let data = args.data.display();
    let mut steps = vec![
        format!(
            "set `database.url`, and start the host with the same secrets directory, which is {data}/secrets by default"
        ),
        format!("to go back to SQLite instead, as after a rehearsal, delete {data}/moved"),
    ];
    if location.is_none() && blobs > 0 {
        steps.push(format!(
            "`objects.location` is not set, so {blobs} blobs stay in {data}/blobs. If a host will have another \
             data directory, set it and repeat this command before you start one"
        ));
    }
    if missing_blobs > 0 {
        steps.push(format!(
            "{missing_blobs} of {blobs} blobs are neither in {data}/blobs nor in `objects.location`: copy them there, \
             or cancel the runs that need them"
        ));
    }
    // The move keeps the number of shards, which may be too small for several hosts.
    if shards < store::SERVER_SHARDS_DEFAULT {
        steps.push(format!(
            "only {} can send messages: before you start more, run `forebay shard resize {}` on the new database",
            plural(shards, "host"),
            store::SERVER_SHARDS_DEFAULT
        ));
    }
    if !skipped_tables.is_empty() {
        steps.push(format!("tables of other programs were not copied: {}", skipped_tables.join(", ")));
    }
    let text = format!("copied and verified {rows} rows\n- {}\n", steps.join("\n- "));
    let report = json!({
        "rows": rows, "shards": shards, "blobs": blobs, "missing_blobs": missing_blobs, "next_steps": steps,
    });
    Ok(print_as(args.json, &report, &text)?)
}

/// Extracts the route rules from a stored manifest. Returns an empty map if it cannot be parsed.
///
/// The repair needs them to queue a missing run as its route would have. It takes one priority for each route, so a
/// route that chooses the priority by a value in the request gets its fallback.
fn route_rules(manifest: &str) -> BTreeMap<RouteName, RouteRules> {
    let routes = parse_manifest(manifest).map(|manifest| manifest.routes).unwrap_or_default();
    let rules = routes.into_iter().map(|route| {
        let queue_class = match route.queue_class {
            QueueClassRule::Fixed(class) | QueueClassRule::ByValue { otherwise: class, .. } => class,
        };
        (route.path, RouteRules { coalescing: route.coalescing, queue_class })
    });
    rules.collect()
}

fn format_text(report: &MigrationReport, repair: &RepairReport) -> String {
    let mut text = match report.applied.len() {
        0 => format!("schema is up to date (version {})\n", report.to),
        count => {
            let migrations = plural(count, "migration");
            format!("applied {migrations}: schema is now at version {} (was {})\n", report.to, report.from.unwrap_or(0))
        }
    };
    if repair.coverage.repaired > 0 {
        let _ = writeln!(text, "{} missing runs created", repair.coverage.repaired);
    }
    for CounterMismatch { name, value, rows } in &repair.corrected_counters {
        let _ = writeln!(text, "{name}: corrected counter from {value} to {rows}");
    }
    text
}
