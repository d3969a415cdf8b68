//! Search filters and pagination, shared by the commands that list and the bulk operations.
//!
//! Each filter struct is a group of clap arguments that turns into the query string of an admin API endpoint. The host
//! scans a bounded number of rows per request, so a page can be short or empty although more matches follow.

use clap::Args;
use forebay_api::{List, RunStatus, SignalState};
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::event::KeyKind;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::names::{DestinationName, PackName, RouteName, TenantName};
use forebay_core::model::time::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::choice::one_of;
use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{print_as, sanitize};
use super::time::parse_time_or_age;

/// Maximum number of pages that [`list`] requests before it prints a cursor. Covers two million rows.
const LIST_PAGES_MAX: usize = 100;
/// The heading under which the help lists the filters.
pub(super) const FILTERS: &str = "Filters";
/// The heading of the filters that select runs by their events.
const EVENT_FILTERS: &str = "Event filters";
/// The filters of runs that a search of events lacks.
const RUNS_ONLY: [&str; 5] = ["connection", "stuck", "waiting_for", "parent", "active_since"];

/// The filters that every search has.
#[derive(Debug, Args)]
pub(super) struct Scope {
    /// Filter by tenant
    #[arg(long, help_heading = FILTERS, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// Filter by creation time: at or after this RFC 3339 time or age, such as 2h
    #[arg(long, help_heading = FILTERS, value_name = "TIME", value_parser = parse_time_or_age)]
    since: Option<Timestamp>,
    /// Filter by creation time: before this time or age
    #[arg(long, help_heading = FILTERS, value_name = "TIME", value_parser = parse_time_or_age)]
    until: Option<Timestamp>,
}

impl Scope {
    pub(super) fn into_query(self, path: &str) -> Query {
        Query::new(path).param("tenant", self.tenant).param("since", self.since).param("until", self.until)
    }
}

// Clap does not fill the group of a struct that flattens another, so the filters list their arguments.
#[derive(Debug, Args)]
#[group(id = "filter", args = ["tenant", "since", "until", "pack", "route", "event_type", "key", "key_kind", "receipt", "signal"])]
pub(super) struct EventFilter {
    #[command(flatten)]
    scope: Scope,
    /// Filter by pack
    #[arg(long, help_heading = FILTERS, value_name = "NAME")]
    pack: Option<PackName>,
    /// Filter by route
    #[arg(long, help_heading = FILTERS, value_name = "NAME")]
    route: Option<RouteName>,
    /// Filter by event type
    #[arg(long = "type", help_heading = FILTERS, value_name = "TYPE")]
    event_type: Option<String>,
    /// Filter by dedup key, source key or the idempotency key of a start
    #[arg(long, help_heading = FILTERS, value_name = "KEY")]
    key: Option<String>,
    /// What the key is
    #[arg(long, help_heading = FILTERS, value_name = "KIND", requires = "key", value_parser = one_of(KeyKind::OF_EVENTS))]
    key_kind: Option<KeyKind>,
    /// Select the events of one webhook request
    #[arg(long, help_heading = FILTERS, value_name = "ID")]
    receipt: Option<ReceiptId>,
    /// Select signals in this state
    #[arg(long, help_heading = FILTERS, value_name = "STATE", value_parser = one_of(SignalState::ALL))]
    signal: Option<SignalState>,
}

impl EventFilter {
    pub(super) fn into_query(self) -> Query {
        self.scope
            .into_query("/api/v1/events")
            .param("pack", self.pack)
            .param("route", self.route)
            .param("signal", self.signal)
            .param("receipt", self.receipt)
            .param("type", self.event_type)
            .param("key", self.key)
            .param("key_kind", self.key_kind)
    }
}

#[derive(Debug, Args)]
pub(super) struct RunFilter {
    #[command(flatten)]
    scope: Scope,
    /// Filter by the ID of one of the tenant's connections, such as gmail.2
    #[arg(long, help_heading = FILTERS, value_name = "ID")]
    connection: Option<ConnectionId>,
    /// Filter by pack
    #[arg(long, help_heading = FILTERS, value_name = "NAME")]
    pub(super) pack: Option<PackName>,
    /// Filter by the flow, schedule or route with which the run began
    #[arg(long, help_heading = FILTERS, value_name = "NAME")]
    flow: Option<RouteName>,
    /// Filter by status
    #[arg(long, help_heading = FILTERS, value_name = "STATUS", value_parser = one_of(RunStatus::ALL))]
    pub(super) status: Option<RunStatus>,
    /// Select runs that need attention: a request is held, blocked or keeps failing, or a failed run blocks others
    #[arg(long, help_heading = FILTERS)]
    pub(super) stuck: bool,
    /// Filter by the class of its most recent failure
    #[arg(long, help_heading = FILTERS, value_name = "CLASS", value_parser = one_of(FailureClass::stored()))]
    failure: Option<FailureClass>,
    /// Filter by a tag that a flow has given its run
    #[arg(long, help_heading = FILTERS, value_name = "TAG")]
    tag: Option<String>,
    /// Select runs that wait for a signal with this key
    #[arg(long, help_heading = FILTERS, value_name = "KEY")]
    waiting_for: Option<String>,
    /// Select the children of this execution
    #[arg(long, help_heading = FILTERS, value_name = "ID")]
    parent: Option<WorkItemId>,
    /// Select runs that had not ended before this time or age
    #[arg(long, help_heading = FILTERS, value_name = "TIME", value_parser = parse_time_or_age)]
    active_since: Option<Timestamp>,
}

impl RunFilter {
    pub(super) fn into_query(self) -> Query {
        self.scope
            .into_query("/api/v1/runs")
            .param("connection", self.connection)
            .param("pack", self.pack)
            .param("flow", self.flow)
            .param("status", self.status)
            .param("stuck", self.stuck.then_some(true))
            .param("failure", self.failure)
            .param("tag", self.tag)
            .param("waiting_for", self.waiting_for)
            .param("parent", self.parent)
            .param("active_since", self.active_since)
    }
}

/// The runs that a bulk command changes: those that `run list` shows, or those of the events with a type or key.
#[derive(Debug, Args)]
#[group(
    id = "filter",
    args = [
        "tenant", "since", "until", "pack", "flow", "status", "stuck", "failure", "tag", "parent", "active_since",
        "connection", "waiting_for", "event_type", "key", "key_kind",
    ]
)]
pub(super) struct RunSelection {
    #[command(flatten)]
    pub(super) runs: RunFilter,
    /// Select the runs of events of this type
    #[arg(long = "type", help_heading = EVENT_FILTERS, value_name = "TYPE", conflicts_with_all = RUNS_ONLY)]
    event_type: Option<String>,
    /// Select the runs of events with this dedup key, source key or idempotency key
    #[arg(long, help_heading = EVENT_FILTERS, value_name = "KEY", conflicts_with_all = RUNS_ONLY)]
    pub(super) key: Option<String>,
    /// What the key is. Except in a dry run, a key needs this and --flow
    #[arg(long, help_heading = EVENT_FILTERS, value_name = "KIND", requires = "key")]
    #[arg(value_parser = one_of(KeyKind::OF_EVENTS))]
    key_kind: Option<KeyKind>,
}

/// The search that finds a [`RunSelection`].
pub(super) enum RunSearch {
    Runs(Query),
    Events(Query),
}

impl RunSelection {
    /// Returns the options that must accompany `--key`, because the same key can identify unrelated things.
    ///
    /// For example, `42` may be a customer on one route and an order on another, and a bulk command would change both.
    pub(super) fn missing_for_key(&self) -> Option<&'static str> {
        let is_vague = self.key.is_some() && (self.key_kind.is_none() || self.runs.flow.is_none());
        is_vague.then_some("--key-kind and --flow")
    }

    pub(super) fn into_search(self) -> RunSearch {
        let Self { runs, event_type, key, key_kind } = self;
        if event_type.is_none() && key.is_none() {
            return RunSearch::Runs(runs.into_query());
        }
        // Only events can be searched by type or key. Clap has refused the filters in `RUNS_ONLY` together with those,
        // so nothing is lost here.
        let RunFilter { scope, pack, flow, status, failure, tag, .. } = runs;
        let events = EventFilter { scope, pack, route: flow, event_type, key, key_kind, receipt: None, signal: None };
        RunSearch::Events(events.into_query().param("status", status).param("failure", failure).param("tag", tag))
    }
}

#[derive(Debug, Args)]
#[group(
    id = "filter",
    args = ["tenant", "since", "until", "destination", "event", "event_type", "key", "key_kind", "kind", "state", "failure"]
)]
pub(super) struct MessageFilter {
    #[command(flatten)]
    scope: Scope,
    /// Filter by destination
    #[arg(long, help_heading = FILTERS, value_name = "NAME")]
    destination: Option<DestinationName>,
    /// Filter by originating event
    #[arg(long, help_heading = FILTERS, value_name = "ID")]
    event: Option<EventId>,
    /// Filter by event type
    #[arg(long = "type", help_heading = FILTERS, value_name = "TYPE")]
    event_type: Option<String>,
    /// Filter by ordering key or idempotency key
    #[arg(long, help_heading = FILTERS, value_name = "KEY")]
    pub(super) key: Option<String>,
    /// What the key is. A command that changes the matches needs this and --destination
    #[arg(long, help_heading = FILTERS, value_name = "KIND", requires = "key", value_parser = one_of(KeyKind::OF_MESSAGES))]
    key_kind: Option<KeyKind>,
    /// Filter by kind: messages of their own, or the requests or timers of steps
    #[arg(long, help_heading = FILTERS, value_name = "KIND", value_parser = one_of(MessageKind::ALL))]
    pub(super) kind: Option<MessageKind>,
    /// Filter by state
    #[arg(long, help_heading = FILTERS, value_name = "STATE", value_parser = one_of(MessageState::ALL))]
    pub(super) state: Option<MessageState>,
    /// Filter by the result of the last attempt: a status (404), a class (5xx) or no_response
    #[arg(long, help_heading = FILTERS, value_name = "CLASS")]
    failure: Option<String>,
}

impl MessageFilter {
    /// Returns the options that must accompany `--key`, because the same key can identify unrelated things.
    pub(super) fn missing_for_key(&self) -> Option<&'static str> {
        let is_vague = self.key.is_some() && (self.key_kind.is_none() || self.destination.is_none());
        is_vague.then_some("--key-kind and --destination")
    }

    pub(super) fn into_query(self) -> Query {
        self.scope
            .into_query("/api/v1/messages")
            .param("destination", self.destination)
            .param("event", self.event)
            .param("type", self.event_type)
            .param("key", self.key)
            .param("key_kind", self.key_kind)
            .param("kind", self.kind)
            .param("state", self.state)
            .param("failure", self.failure)
    }
}

/// Pagination options of a list.
#[derive(Debug, Args)]
#[group(id = "page")]
pub(super) struct Page {
    /// Continue after this cursor, which the previous page printed
    #[arg(long, value_name = "CURSOR")]
    after: Option<String>,
    /// Maximum number of rows
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
}

/// Fetches one page of a search.
pub(super) async fn page<T: DeserializeOwned>(
    client: &Client,
    query: &Query,
    after: Option<String>,
    limit: usize,
) -> Result<List<T>, CliError> {
    client.get(query.clone().param("after", after).param("limit", Some(limit)).as_str()).await?.json()
}

/// Prints up to `limit` matches, continuing past short and empty pages.
pub(super) async fn list<T: DeserializeOwned + Serialize>(
    host: &HostArguments,
    query: Query,
    Page { after, limit }: Page,
    table: impl FnOnce(&[T]) -> String,
) -> Result<(), CliError> {
    let client = Client::new(host)?;
    let limit = limit as usize;
    let mut found = List { items: Vec::new(), next: after };
    for _ in 0..LIST_PAGES_MAX {
        let page: List<T> = page(&client, &query, found.next, limit - found.items.len()).await?;
        found.items.extend(page.items);
        found.next = page.next;
        if found.next.is_none() || found.items.len() >= limit {
            break;
        }
    }
    let hint = found.next.as_ref().map(|next| format!("\nmore: add --after {}\n", sanitize(next)));
    Ok(print_as(host.json, &found, &(table(&found.items) + &hint.unwrap_or_default()))?)
}

/// Fetches all pages of a list and prints them.
pub(super) async fn list_all<T: DeserializeOwned + Serialize>(
    host: &HostArguments,
    query: Query,
    table: fn(&[T]) -> String,
) -> Result<(), CliError> {
    let client = Client::new(host)?;
    let mut all = page(&client, &query, None, 1_000).await?;
    while all.next.is_some() {
        let page = page(&client, &query, all.next, 1_000).await?;
        all.items.extend(page.items);
        all.next = page.next;
    }
    Ok(print_as(host.json, &all, &table(&all.items))?)
}
