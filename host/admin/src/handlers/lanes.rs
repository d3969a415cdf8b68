//! Destination Lanes and their gates.
//!
//! A lane's live state is known only to the host that owns its shard, so the list has the lanes of this host. Gates are
//! stored in the database, so any host can list and set them.

use axum::Json;
use axum::extract::State;
use forebay_api::{self as api, GateStatus, LaneView};
use forebay_core::lanes::LaneHealth;
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::failure;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::Timestamp;
use forebay_store::{ExpectedGate, GateChange, GateOrigin, GateOutcome, ShardId};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Query, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Caller, Role, Scope};
use crate::{redact, tenant_rights};

/// Maximum number of gates that a note names.
const NAMED_GATES_MAX: usize = 10;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/lanes", "list_lanes", list)
            .requires(Role::Monitor, Scope::Tenant)
            .large()
            .summary("Lists the Destination Lanes of this host's shards, and all paused or closed gates"),
        post("/api/v1/lanes/gate", "set_gate", set_gate)
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["destination", "gate", "reason", "open_tenant_gates", "expected_gate"])
            .summary("Opens, pauses or closes a destination, for all tenants or for one")
            .errors(&[codes::NOT_FOUND, codes::CONFLICT]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by tenant.
    tenant: Option<TenantName>,
    /// Filter by destination.
    destination: Option<DestinationName>,
    /// Return only lanes that are not `healthy`.
    #[serde(default)]
    degraded: bool,
}

impl Filter {
    fn matches_lane(&self, lane: &LaneView) -> bool {
        self.tenant.as_ref().is_none_or(|tenant| *tenant == lane.tenant)
            && self.destination.as_ref().is_none_or(|destination| *destination == lane.destination)
            && (!self.degraded || lane.health != LaneHealth::Healthy)
    }

    /// A gate for all tenants matches every tenant that can use its destination.
    fn matches_gate(&self, gate: &GateStatus) -> bool {
        if self.destination.as_ref().is_some_and(|destination| *destination != gate.destination) {
            return false;
        }
        let Some(tenant) = &self.tenant else { return true };
        gate.destination.is_usable_by(tenant) && gate.tenant.as_ref().is_none_or(|own| own == tenant)
    }
}

async fn list(State(deps): Deps, caller: Caller, Query(filter): Query<Filter>) -> Reply<api::Lanes> {
    let snapshots = match deps.services() {
        Ok(services) => services.timeline.inspect().await,
        Err(_) => Vec::new(),
    };
    let local_shards: Vec<_> = snapshots.iter().map(|(view, _)| view.shard).collect();
    let remote_shards =
        (0..deps.store.shard_count()).map(ShardId).filter(|shard| !local_shards.contains(shard)).collect();
    let lanes = snapshots.into_iter().flat_map(|(_, lanes)| lanes);
    let mut lanes: Vec<_> = lanes.filter(|lane| filter.matches_lane(lane)).collect();
    lanes.sort_by(|a, b| {
        (&a.tenant, &a.destination, a.connection, &a.lane).cmp(&(&b.tenant, &b.destination, b.connection, &b.lane))
    });
    let has_more = lanes.len() > api::LANES_LISTED_MAX;
    lanes.truncate(api::LANES_LISTED_MAX);
    lanes.iter_mut().for_each(|lane| redact::lane(&caller, lane));
    let mut gates = deps.store.destinations().gates().await?;
    gates.retain(|gate| filter.matches_gate(gate));
    for gate in &mut gates {
        // A tenant's token sees that a shared destination is paused or closed, but not the reason that was given for
        // it.
        if !caller.manages(&gate.destination) {
            gate.reason = None;
        }
    }
    Ok(Json(api::Lanes { items: lanes, has_more, gates, remote_shards }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct GateOptions {
    /// When opening a destination for all tenants, also open the gates of single tenants.
    #[serde(default)]
    open_tenant_gates: bool,
    /// Keep those gates, which is the default.
    #[serde(default)]
    keep_tenant_gates: bool,
    /// Fail with `conflict` unless the gate is in this state. Opening an open gate never fails.
    expected_gate: Option<Gate>,
    /// Likewise, unless the gate has this `changed_at`.
    expected_changed_at: Option<Timestamp>,
}

impl GateOptions {
    fn check(&self, request: &api::SetGate) -> Result<(), ApiError> {
        if self.open_tenant_gates && self.keep_tenant_gates {
            return Err(ApiError::Unprocessable("pass either `open_tenant_gates` or `keep_tenant_gates`".to_owned()));
        }
        let opens_destination = request.gate == Gate::Open && request.tenant.is_none();
        let is_conditional = self.expected_gate.is_some() || self.expected_changed_at.is_some();
        if self.open_tenant_gates && (is_conditional || !opens_destination) {
            let message = "`open_tenant_gates` only goes with opening a whole destination, without an expected gate";
            return Err(ApiError::Unprocessable(message.to_owned()));
        }
        Ok(())
    }
}

async fn set_gate(
    State(deps): Deps,
    caller: Caller,
    Query(options): Query<GateOptions>,
    JsonBody(mut request): JsonBody<api::SetGate>,
) -> Reply<api::GateUpdated> {
    request.tenant = caller.resolve_tenant(request.tenant)?;
    options.check(&request)?;
    let destination = request.destination.clone();
    let tenant = request.tenant.clone();
    tenant_rights::check_gates(&deps, &caller, &destination).await?;
    let gate = request.gate;
    check_target(&deps, &destination, tenant.as_ref(), gate).await?;
    let reason = request.reason.clone().map(failure::truncate_message);
    let now = deps.env.now();
    // The store records who has set a gate, so that a tenant cannot override an operator's.
    let origin = if caller.tenant.is_some() { GateOrigin::Tenant } else { GateOrigin::Operator };
    let mut notes = Vec::new();
    if gate == Gate::Open {
        let mut gates = deps.store.destinations().gates().await?;
        gates.retain(|row| row.destination == destination);
        match &tenant {
            Some(tenant) => notes.extend(describe_holds(&deps, tenant, &destination, &gates)),
            None => notes.extend(describe_tenant_gates(&gates, &options)),
        }
    }
    if options.open_tenant_gates {
        deps.store.destinations().open_all_gates(destination).await?;
    } else {
        let change = GateChange { destination, tenant, gate, reason, origin, now };
        let expected = ExpectedGate { gate: options.expected_gate, changed_at: options.expected_changed_at };
        if let GateOutcome::Unexpected(current) = deps.store.destinations().set_gate_if(change, expected).await? {
            return Err(changed_meanwhile(current));
        }
    }
    let api::SetGate { destination, tenant, gate, reason } = request;
    Ok(Json(api::GateUpdated { destination, tenant, gate, reason, notes }))
}

/// Returns the error for a gate that is not as its caller has expected. `current` is `None` if it is open.
fn changed_meanwhile(current: Option<GateStatus>) -> ApiError {
    let Some(GateStatus { gate, reason, changed_at, .. }) = current else {
        return ApiError::new(codes::CONFLICT, "nothing was changed, because the gate has been opened");
    };
    let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    ApiError::new(codes::CONFLICT, format!("nothing was changed, because the gate was {gate} at {changed_at}{reason}"))
}

/// Describes what holds a lane although its own gate is open. `gates` are those of its destination.
fn describe_holds(
    deps: &AdminDeps,
    tenant: &TenantName,
    destination: &DestinationName,
    gates: &[GateStatus],
) -> Vec<String> {
    let directory = deps.store.tenants().directory();
    let mut notes = Vec::new();
    if let Some(row) = gates.iter().find(|row| row.tenant.is_none()) {
        notes.push(format!("`{destination}` is still {} for all tenants", row.gate));
    }
    if let Some(state) = directory.get(tenant).map(|found| found.state)
        && state != TenantState::Active
    {
        notes.push(format!("tenant `{tenant}` is {state}, so nothing is sent for it"));
    }
    if directory.postpones_timers(tenant, destination) {
        notes.push(format!("tenant `{tenant}` no longer uses the pack, so its timers still wait"));
    }
    if directory.is_on_hold() {
        notes.push("delivery is still held on all hosts".to_owned());
    }
    notes
}

/// Describes what opening a whole destination does to those of its `gates` that apply to a single tenant.
fn describe_tenant_gates(gates: &[GateStatus], options: &GateOptions) -> Option<String> {
    let mut names = Vec::new();
    for row in gates {
        if let Some(tenant) = &row.tenant {
            names.push(format!("{tenant}/{} ({})", row.destination, row.gate));
        }
    }
    if names.is_empty() {
        return None;
    }
    if names.len() > NAMED_GATES_MAX {
        let others = names.len() - NAMED_GATES_MAX;
        names.truncate(NAMED_GATES_MAX);
        names.push(format!("and {others} more"));
    }
    let verb = if options.open_tenant_gates { "also opened" } else { "kept" };
    Some(format!("{verb} the gates of tenants: {}", names.join(", ")))
}

/// Rejects unknown destinations and tenants, which are most likely typos.
///
/// A destination that is undefined or removed counts as known while it has pending messages. An existing gate can
/// always be opened.
///
/// A reserved tenant name, such as `_acme`, is known too. The host keeps its notifications about `acme` under that
/// name.
async fn check_target(
    deps: &AdminDeps,
    destination: &DestinationName,
    tenant: Option<&TenantName>,
    gate: Gate,
) -> Result<(), ApiError> {
    let Ok(services) = deps.services() else { return Ok(()) };
    let missing_resource = if !services.timeline.can_deliver_to(destination) && !has_pending(deps, destination).await? {
        format!("destination `{destination}`")
    } else if let Some(tenant) = tenant.filter(|tenant| !tenant.is_reserved() && !services.supervisor.serves(tenant)) {
        format!("tenant `{tenant}`")
    } else {
        return Ok(());
    };
    let matches_target =
        |row: &GateStatus| row.destination == *destination && (tenant.is_none() || row.tenant.as_ref() == tenant);
    if gate == Gate::Open && deps.store.destinations().gates().await?.iter().any(matches_target) {
        return Ok(());
    }
    Err(ApiError::NotFound(missing_resource))
}

async fn has_pending(deps: &AdminDeps, destination: &DestinationName) -> Result<bool, ApiError> {
    let pending = deps.store.destinations().count_pending(destination).await?;
    Ok(pending.messages > 0 || pending.has_more)
}
