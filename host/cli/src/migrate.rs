//! `forebay migrate`: applies schema migrations, creates missing runs and repairs counters.
//!
//! Works on a shared database, or on a data directory that is not in use.

use std::collections::BTreeMap;
use std::fmt::Write;

use forebay_core::model::names::RouteName;
use forebay_core::model::pack::QueueClassRule;
use forebay_platform::env::Env;
use forebay_store::{self as store, CounterMismatch, MigrationReport, RepairReport, RouteRules};
use forebay_wasm::parse_manifest;
use serde::Serialize;

use super::exit::CliError;
use super::output::{plural, print_as};
use super::store::StoreArguments;

pub(super) const HELP: &str = "\
Applies pending migrations to a shared database, or to a data directory that is not in use, as startup would. Then \
creates missing runs and repairs counters. Migrations cannot be reverted, so take a backup first.

Examples:
  forebay migrate --data /var/lib/forebay
  FOREBAY_DATABASE_URL=mysql://forebay:…@db:3306/forebay forebay migrate";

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

pub(super) async fn run(args: StoreArguments) -> Result<(), CliError> {
    let url = args.database_url()?;
    let report = store::migrate(&args.data, url.as_ref()).await?;
    let repair = store::repair(&args.data, url.as_ref(), &Env::system(), &route_rules).await?;
    let text = format_text(&report, &repair);
    let report = Report {
        from: report.from,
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

/// Extracts the route rules from a stored manifest. Returns an empty map if it cannot be parsed.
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
            format!("applied {migrations}: schema is now at version {} (was {})\n", report.to, report.from)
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
