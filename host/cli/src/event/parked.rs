//! `forebay event parked`: lists and discards the events of apps that no tenant can take yet.
//!
//! See [`forebay_core::model::parking`].

use clap::Args;
use forebay_api as api;
use forebay_core::model::names::CredentialName;

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{
    NONE, Table, display_or, format_fields, format_headers_and_body, join, join_any, optional, plural, print_as,
};
use crate::search;

pub(super) const HELP: &str = "\
An event is parked if its account is not connected, or its tenant cannot take it. It runs once that changes.

Examples:
  forebay event parked
  forebay event parked --min-events 8000
  forebay event parked crm 62515
  forebay event parked crm 62515 --discard
  forebay event parked crm --all-unknown --discard";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// App name; omit it to list the accounts of all apps
    #[arg(value_name = "APP")]
    app: Option<CredentialName>,
    /// Account whose events to show or discard; omit it for the events that name none
    #[arg(value_name = "ACCOUNT")]
    account: Option<String>,
    /// List only the accounts that have at least this many events
    #[arg(long, value_name = "N", conflicts_with = "app")]
    min_events: Option<u32>,
    /// Delete the events, which then never run
    #[arg(long, requires = "app", conflicts_with = "page")]
    discard: bool,
    /// Discard all events that arrived while no tenant had connected their account
    #[arg(long, requires = "discard", conflicts_with = "account")]
    all_unknown: bool,
    #[command(flatten)]
    page: search::Page,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(
    Arguments { app, account, min_events, discard, all_unknown, page, host }: Arguments,
) -> Result<(), CliError> {
    let Some(app) = app else {
        let query = Query::new("/api/v1/parked").param("min_events", min_events);
        return search::list(&host, query, page, account_table).await;
    };
    let query = Query::new("/api/v1/parked/events").param("app", Some(app)).param("account", account.as_ref());
    if discard {
        return discard_all(&host, &query.param("all_unknown", Some(all_unknown))).await;
    }
    search::list(&host, query, page, format_events).await
}

/// Repeats the deletion until no event is left, because the host discards only a limited number for each request.
async fn discard_all(host: &HostArguments, query: &Query) -> Result<(), CliError> {
    let client = Client::new(host)?;
    let mut total = api::DiscardedEvents { discarded: 0, more: true };
    while total.more {
        let api::DiscardedEvents { discarded, more } = client.delete(query.as_str()).await?.json()?;
        total = api::DiscardedEvents { discarded: total.discarded + discarded, more };
    }
    Ok(print_as(host.json, &total, &format!("discarded {}\n", plural(total.discarded, "event")))?)
}

fn account_table(accounts: &[api::ParkedAccount]) -> String {
    let mut table = Table::new(["APP", "ACCOUNT", "ROUTE", "EVENTS", "BYTES", "LATEST", "TENANT", "REASON"]);
    for parked in accounts {
        table.row([
            &parked.app,
            &if parked.account.is_empty() { NONE } else { parked.account.as_str() },
            &parked.route,
            &format!("{}{}", parked.events, if parked.full { " (full)" } else { "" }),
            &parked.bytes,
            &parked.last_at,
            &display_or(&parked.tenant, NONE),
            &parked.reason,
        ]);
    }
    table.render()
}

fn format_events(events: &[api::ParkedEvent]) -> String {
    if events.is_empty() {
        return "no matching events are parked\n".to_owned();
    }
    join(events.iter().map(format_event), "\n")
}

fn format_event(event: &api::ParkedEvent) -> String {
    let fields = format_fields(&[
        ("route", Some(&event.route)),
        ("received", Some(&event.received_at)),
        ("dedup key", Some(&event.dedup_key)),
        ("anomalies", optional(&join_any(&event.anomalies, ", "))),
    ]);
    fields + &format_headers_and_body(&event.headers, &event.body)
}
