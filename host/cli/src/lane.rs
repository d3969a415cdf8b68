//! `forebay lane`: inspects, pauses, closes and resumes Destination Lanes.
//!
//! A lane's *circuit* is a circuit breaker, which the host trips when the destination keeps failing. The
//! configuration's `[envelope]` sets a bound on a lane's service gap.
//!
//! A host can list only the lanes of the shards that it owns. Gates are in the database, so every host lists all of
//! them.

use std::fmt::Write;
use std::str::FromStr;

use clap::Subcommand;
use forebay_api as api;
use forebay_core::lanes::{Envelope, LaneHealth, LimitReason};
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::names::{DestinationName, ParseNameError, TenantName};

use super::choice::one_of;
use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, join_any, optional, sanitize};

pub(super) const HELP: &str = "\
Examples:
  forebay lane show --degraded
  forebay lane set acme/sink paused --reason 'maintenance until 18:00'";

/// The arguments of `lane show` that select lanes, and so do not apply to gaps.
const FILTERS: [&str; 4] = ["lane", "tenant", "destination", "degraded"];

/// Subcommands of `forebay lane`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the lanes on this host's shards and all paused or closed gates, or show one in detail
    #[command(after_help = SHOW_HELP)]
    Show {
        /// TENANT/DESTINATION, or DESTINATION for all tenants; omit it to list lanes
        #[arg(conflicts_with_all = ["tenant", "destination", "degraded"], value_parser = parse_shown)]
        lane: Option<LaneSelector>,
        /// Filter by tenant
        #[arg(long, value_name = "NAME")]
        tenant: Option<TenantName>,
        /// Filter by destination
        #[arg(long, value_name = "NAME")]
        destination: Option<DestinationName>,
        /// Show only lanes that are failing, paused, closed or throttled
        #[arg(long)]
        degraded: bool,
        /// List the longest waits of ready lanes for service instead, per shard and minute, from all hosts
        #[arg(long, conflicts_with_all = FILTERS)]
        gaps: bool,
        /// How far to look back for gaps; they are kept for seven days
        #[arg(long, value_name = "N", default_value_t = 24, requires = "gaps", conflicts_with_all = FILTERS)]
        hours: u16,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Pause, close or reopen a lane; its pending messages are kept
    #[command(after_help = SET_HELP)]
    Set {
        /// TENANT/DESTINATION, or DESTINATION for all tenants
        lane: LaneSelector,
        /// New state of the lane's gate
        #[arg(value_parser = one_of(Gate::ALL))]
        gate: Gate,
        /// Reason to display in `forebay lane show`
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// When opening a whole destination, also open the gates of single tenants
        #[arg(long)]
        open_tenant_gates: bool,
        /// Keep those gates, which is the default
        #[arg(long, conflicts_with = "open_tenant_gates")]
        keep_tenant_gates: bool,
        /// Fail unless the gate is in this state
        #[arg(long, value_name = "GATE", value_parser = one_of(Gate::ALL), conflicts_with = "open_tenant_gates")]
        expected_gate: Option<Gate>,
        #[command(flatten)]
        host: HostArguments,
    },
}

const SHOW_HELP: &str = "\
Examples:
  forebay lane show --degraded
  forebay lane show acme/sink
  forebay lane show --gaps --hours 168";

const SET_HELP: &str = "\
Takes effect on all hosts within a second and persists across restarts. In-flight attempts complete, and waiting \
messages can still expire. `closed` has the same effect as `paused`, but says that the stop is indefinite.

Examples:
  forebay lane set sink paused --reason 'maintenance until 18:00'
  forebay lane set acme/sink closed --reason 'customer left'
  forebay lane set acme/sink open";

/// A `[TENANT/]DESTINATION` argument. Without a tenant, it selects all of the destination's lanes.
#[derive(Debug, Clone)]
pub(super) struct LaneSelector {
    tenant: Option<TenantName>,
    destination: DestinationName,
}

impl FromStr for LaneSelector {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (tenant, destination) = match text.split_once('/') {
            Some((tenant, destination)) => (Some(tenant), destination),
            None => (None, text),
        };
        Ok(Self { tenant: tenant.map(str::parse).transpose()?, destination: destination.parse()? })
    }
}

/// Also accepts the name of one connection's lane, such as `acme/mail@2`, which is shown beside those of the others.
fn parse_shown(text: &str) -> Result<LaneSelector, ParseNameError> {
    match EndpointName::parse(text) {
        Some(EndpointName { tenant, destination, .. }) => Ok(LaneSelector { tenant: Some(tenant), destination }),
        None => text.parse(),
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { lane: Some(lane), host, .. } => show(lane, &host).await,
        Command::Show { gaps: true, hours, host, .. } => {
            let query = Query::new("/api/v1/shards").param("gap_hours", Some(hours));
            Client::new(&host)?.get(query.as_str()).await?.field("gaps")?.print(&host, |gaps| gap_table(&gaps))
        }
        Command::Show { tenant, destination, degraded, host, .. } => {
            let query = query(tenant, destination).param("degraded", degraded.then_some(true));
            Client::new(&host)?.get(query.as_str()).await?.print(&host, |lanes: api::Lanes| lane_table(&lanes))
        }
        Command::Set { lane, gate, reason, open_tenant_gates, keep_tenant_gates, expected_gate, host } => {
            let LaneSelector { tenant, destination } = lane;
            let request = api::SetGate { destination, tenant, gate, reason };
            let path = Query::new("/api/v1/lanes/gate")
                .param("open_tenant_gates", open_tenant_gates.then_some(true))
                .param("keep_tenant_gates", keep_tenant_gates.then_some(true))
                .param("expected_gate", expected_gate);
            let response = Client::new(&host)?.post_json(path.as_str(), &request).await?;
            response.print(&host, |result: api::GateUpdated| {
                let mut text =
                    format!("{} is {}\n", lane_name(result.tenant.as_ref(), &result.destination), result.gate);
                for note in &result.notes {
                    let _ = writeln!(text, "note: {note}");
                }
                text
            })
        }
    }
}

fn query(tenant: Option<TenantName>, destination: Option<DestinationName>) -> Query {
    Query::new("/api/v1/lanes").param("tenant", tenant).param("destination", destination)
}

fn lane_table(lanes: &api::Lanes) -> String {
    let mut table =
        Table::new(["LANE", "SHARD", "HEALTH", "CIRCUIT", "PENDING", "IN FLIGHT", "LIMIT", "ELIGIBLE FROM", "BLOCKED"]);
    for lane in &lanes.items {
        table.row([
            &lane.lane,
            &lane.shard.0,
            &lane.health,
            &lane.circuit,
            &lane.pending,
            &lane.in_flight_messages,
            &format!("{} ({})", lane.limit, lane.limit_reason),
            &display_or(&eligible_from(lane), NONE),
            &display_or(&lane.blocked_by, NONE),
        ]);
    }
    let mut text = table.render();
    for lane in lanes.items.iter().filter(|lane| lane.health == LaneHealth::Failing) {
        if let Some(error) = last_error(lane) {
            let _ = writeln!(text, "{}", sanitize(&format!("{} is failing: {error}", lane.lane)));
        }
    }
    text + &footer(lanes)
}

fn last_error(lane: &api::LaneView) -> Option<String> {
    lane.last_error.as_ref().map(|error| format!("{}, at {}", error.message, error.at))
}

/// Formats when a lane's first message can be sent. One that a rewind holds has only a placeholder for that time.
fn eligible_from(lane: &api::LaneView) -> Option<String> {
    let at = lane.eligible_from?;
    Some(if at >= forebay_store::AFTER_RELEASE { "held by a rewind".to_owned() } else { at.to_string() })
}

/// Formats the longest waits of lanes, and whether they have met their bounds.
///
/// The bounds are promised only for a load within the envelope, so the last column says how the load has exceeded that.
fn gap_table(api::ServiceGaps { envelope, items }: &api::ServiceGaps) -> String {
    let mut table = Table::new(["LONGEST GAP", "DISCOVERY", "LANE", "SHARD", "FROM", "CLAIMS", "BOUNDS", "LOAD"]);
    for window in items {
        table.row([
            &format!("{} ms", window.gap_max_ms),
            &format!("{} ms", window.discovery_max_ms),
            &lane_name(Some(&window.tenant), &window.destination),
            &window.shard.0,
            &window.started_at,
            &window.claims,
            &if window.breaches(envelope) { "breached" } else { "met" },
            &display_or(&join_any(envelope.excesses(&window.load), ", "), "within the envelope"),
        ]);
    }
    let Envelope { service_gap_ms, discovery_ms, .. } = envelope;
    format!("{}the bounds are {service_gap_ms} ms for a gap and {discovery_ms} ms for discovery\n", table.render())
}

async fn show(target: LaneSelector, host: &HostArguments) -> Result<(), CliError> {
    let name = target.destination.clone();
    let query = query(target.tenant, Some(target.destination));
    let response = Client::new(host)?.get(query.as_str()).await?;
    let lanes: api::Lanes = response.json()?;
    // If other hosts own shards, the lane may be on one of those, so an empty list does not show that it is missing.
    if !host.json && lanes.items.is_empty() && lanes.gates.is_empty() && lanes.remote_shards.is_empty() {
        let reason = format!("no lanes for destination {name} on this host: no messages have been emitted to it");
        return Err(CliError::NotFound(reason));
    }
    response.print(host, |lanes: api::Lanes| {
        let text: String = lanes.items.iter().map(format_lane).collect();
        text + &footer(&lanes)
    })
}

/// Says why a lane allows as many requests in flight as it does. Unless that number is fixed, the host adapts it to the
/// destination's responses.
fn explain_limit(reason: LimitReason) -> &'static str {
    match reason {
        LimitReason::Ordered => "because the lane is ordered",
        LimitReason::Configured => "as set by `in_flight_messages`",
        LimitReason::Initial => "because the lane has not needed more",
        LimitReason::Raised => "raised because all of it was in use",
        LimitReason::Maximum => "the most that it reaches by itself; set `in_flight_messages` for more",
        LimitReason::NoGain => "because a higher one made requests slower without raising throughput",
        LimitReason::Overload => "lowered because the destination refused requests or let them time out",
        LimitReason::NearTimeout => "because requests take more than half of their timeout",
    }
}

fn format_lane(lane: &api::LaneView) -> String {
    let text = format_fields(&[
        ("lane", Some(&lane.lane)),
        ("shard", Some(&lane.shard.0)),
        ("ordered", Some(&if lane.ordered { "yes" } else { "no" })),
        ("health", Some(&lane.health)),
        ("last error", optional(&last_error(lane))),
        ("gate", Some(&lane.gate)),
        ("circuit", Some(&lane.circuit)),
        ("circuit open until", optional(&lane.circuit_until)),
        ("throttled until", optional(&lane.throttled_until)),
        ("pending", Some(&format!("{}, with {} bytes", lane.pending, lane.pending_bytes))),
        ("in flight", Some(&format!("{}, with {} bytes", lane.in_flight_messages, lane.in_flight_bytes))),
        ("limit", Some(&format!("{}, {}", lane.limit, explain_limit(lane.limit_reason)))),
        ("eligible from", optional(&eligible_from(lane))),
        ("blocked", optional(&lane.blocked_by)),
    ]);
    text + "\n"
}

/// Formats the gates that are not open, and notes about lanes missing from the listing.
fn footer(lanes: &api::Lanes) -> String {
    let mut text = String::new();
    if lanes.has_more {
        text.push_str("\nmore lanes exist: filter with --tenant or --destination\n");
    }
    for gate in &lanes.gates {
        let name = lane_name(gate.tenant.as_ref(), &gate.destination);
        let reason = gate.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        let line = format!("{name} is {} since {}{reason}", gate.gate, gate.changed_at);
        let _ = writeln!(text, "{}", sanitize(&line));
    }
    if let Some(shards) = join_any(lanes.remote_shards.iter().map(|shard| shard.0), ", ") {
        let _ = writeln!(text, "not shown: lanes on shards {shards}, which other hosts own");
    }
    text
}

/// Formats `TENANT/DESTINATION`, or `DESTINATION` for all tenants.
fn lane_name(tenant: Option<&TenantName>, destination: &DestinationName) -> String {
    tenant.map_or_else(|| destination.to_string(), |tenant| format!("{tenant}/{destination}"))
}
