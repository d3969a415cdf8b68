//! `forebay run erase`: irrevocably deletes the runs that an ID, key or tag selects, as for a request to erase a
//! person's data.
//!
//! The command repeats its request until the host reports that the erasure is complete. It then lists the *remnants*,
//! which are related data that the erasure does not cover, each with the way to remove it.

use clap::{ArgGroup, Args};
use forebay_api::{self as api, RemnantKind};
use forebay_core::model::event::KeyKind;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, RouteName, TenantName};

use crate::bulk::note;
use crate::choice::one_of;
use crate::client::{Client, HostArguments};
use crate::event_or_run::EventOrRun;
use crate::exit::CliError;
use crate::output::{Table, display_or, plural, print_as};

const PATH: &str = "/api/v1/runs/erase";

pub(super) const HELP: &str = "\
The runs are cancelled without compensation, and deleted with their events, chains, descendants, replays, timers, \
signals, journals, logs, messages and blobs. A webhook that is sent again stays a duplicate. The output lists what \
remains, such as records and a parent's journal. If the command is interrupted, run it again.

Examples:
  forebay run erase --tenant acme --tag customer:42 --dry-run
  forebay run erase --tenant acme --key cus_42 --dry-run
  forebay run erase --tenant acme --key cus_42 --key-kind source --route customers --yes
  forebay run erase run_019a… --yes";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selector").required(true), group = ArgGroup::new("mode").required(true))]
pub(crate) struct Arguments {
    /// Run ID or event ID
    #[arg(group = "selector")]
    id: Option<EventOrRun>,
    /// Select runs and signals by a key. Except in a dry run, it needs --key-kind and --route
    #[arg(long, value_name = "KEY", group = "selector", requires = "tenant")]
    key: Option<String>,
    /// What the key is
    #[arg(long, value_name = "KIND", requires = "key", value_parser = one_of(KeyKind::OF_EVENTS))]
    key_kind: Option<KeyKind>,
    /// The route, flow, schedule or signal on which the key has that meaning
    #[arg(long, value_name = "NAME", requires = "key")]
    route: Option<RouteName>,
    /// The pack of the route, if the key matches in several
    #[arg(long, value_name = "NAME", requires = "key")]
    pack: Option<PackName>,
    /// Select runs by tag
    #[arg(long, value_name = "TAG", group = "selector", requires = "tenant")]
    tag: Option<String>,
    /// The tenant of the runs
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// Only show what would be erased, and what would remain
    #[arg(long, group = "mode")]
    dry_run: bool,
    /// Confirm the erasure, which cannot be undone
    #[arg(long, group = "mode")]
    yes: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(arguments: Arguments) -> Result<(), CliError> {
    let Arguments { id, key, key_kind, route, pack, tag, tenant, dry_run, host, .. } = arguments;
    // This client has a long timeout.
    let client = Client::for_packs(&host)?;
    let id = match id {
        Some(target) => Some(run_of(&client, target).await?),
        None => None,
    };
    let request = api::EraseRuns { tenant, id, key, key_kind, route, pack, tag, dry_run };
    let mut report: api::RunErasure = client.post_json(PATH, &request).await?.json()?;
    if report.events == 0 {
        note("nothing matches: it has been erased or has expired, or the tenant, ID, key or tag is wrong");
    }
    // Each response counts only what was left when its request arrived, so the first one has the totals to print.
    while !report.complete && !dry_run {
        note("still erasing; the host goes on if this command is interrupted");
        let rest: api::RunErasure = client.post_json(PATH, &request).await?.json()?;
        note(&format!("{} were left", plural(rest.events, "event")));
        report.complete = rest.complete;
    }
    Ok(print_as(host.json, &report, &format_report(&report, if dry_run { "would erase" } else { "erased" }))?)
}

async fn run_of(client: &Client, target: EventOrRun) -> Result<WorkItemId, CliError> {
    let id = match target {
        EventOrRun::Run(id) => return Ok(id),
        EventOrRun::Event(id) => id,
    };
    let event: api::EventDetail = client.get(&format!("/api/v1/events/{id}")).await?.json()?;
    // An event has no run if it still belongs to a legacy worker.
    let run = event
        .runs
        .first()
        .ok_or_else(|| CliError::NotFound(format!("event {id} has no run: see `forebay cutover`")))?;
    Ok(run.id)
}

fn format_report(report: &api::RunErasure, verb: &str) -> String {
    let mut text = format!(
        "{verb} {}{}, {} ({} unfinished), {} and {}\n",
        if report.truncated { "at least " } else { "" },
        plural(report.events, "event"),
        plural(report.runs, "run"),
        report.unfinished_runs,
        plural(report.messages, "message"),
        plural(report.blobs, "blob"),
    );
    if !report.selected.is_empty() {
        let mut table = Table::new(["SELECTED BY", "PACK", "ROUTE", "EVENTS", "NEWEST"]);
        for api::Selection { pack, route, key_kind, events, event_ids } in &report.selected {
            let by = key_kind.map_or_else(|| "tag".to_owned(), |kind| format!("{kind} key"));
            table.row([&by, pack, route, events, &display_or(&event_ids.first(), "")]);
        }
        text += &format!("\n{}", table.render());
    }
    if !report.remains.is_empty() {
        let mut table = Table::new(["REMAINS", "OF", "TO REMOVE IT"]);
        for api::Remnant { kind, subject } in &report.remains {
            table.row([kind, subject, &remedy(*kind)]);
        }
        text += &format!("\n{}", table.render());
    }
    text
}

/// Says how to remove a remnant.
fn remedy(kind: RemnantKind) -> &'static str {
    match kind {
        // The erasure removes what the two runs have exchanged, but not what the other has fetched or sent by itself.
        RemnantKind::ParentJournal | RemnantKind::SignalJournal => {
            "if its own event or requests have the data, erase it too"
        }
        RemnantKind::Records | RemnantKind::State => "see `forebay record delete` and its `--connection`",
        // One webhook can contain several events, which share its headers.
        RemnantKind::Batch => "erase the other events of the webhook too, or wait for retention",
        RemnantKind::Message => "wait for retention",
        RemnantKind::LegacyEvent => "finish the cutover, and erase it then",
        // These wait for a tenant to take them, and have no source keys or tags yet by which they could be selected.
        RemnantKind::ParkedEvents => "see `forebay event parked`",
        RemnantKind::SameKey | RemnantKind::SameSource => "if it concerns the same person, erase it too",
        // Flows tag their own runs, so an unfinished one may yet get this tag.
        RemnantKind::UntaggedRuns => "repeat the erasure when those runs have ended",
    }
}
