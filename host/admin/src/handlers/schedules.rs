//! Listing, pausing and changing the period of a pack's schedules, for a tenant or a connection.
//!
//! A tenant and the application may control a schedule that names an `app`. Any other is the operator's.
//! `POST /api/v1/runs` runs a schedule at once.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::account::Owner;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::{Manifest, Schedule};
use forebay_core::model::time::Timestamp;
use forebay_store::ScheduleId;
use forebay_tenants::Credentials;
use forebay_wasm::next_tick;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::deps::Services;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Query, Reply};
use crate::operation::{Operation, get, patch};
use crate::scope::{Caller, Role, Scope};

/// The longest period, as in a manifest.
const PERIOD_SECONDS_MAX: u32 = 31_536_000;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/packs/{pack}/schedules/{tenant}", "list_schedules", list)
            .requires(Role::Monitor, Scope::Pack)
            .admits_connectors()
            .summary("Lists a pack's schedules in a tenant"),
        patch("/api/v1/packs/{pack}/schedules/{tenant}", "patch_schedule", modify)
            .requires(Role::Operate, Scope::Pack)
            .admits_connectors()
            .audit_values(&["name", "connection", "paused", "every_seconds"])
            .summary("Pauses or resumes a schedule in a tenant, or changes its period")
            .description(
                "The change applies to all of the tenant's connections, unless it names one. \
                 Only an operator of all tenants can change a schedule without an `app`. A tenant's own token cannot \
                 make one tick more often than its manifest says, nor change what an operator has set.",
            )
            .errors(&[codes::CONFLICT]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Selection {
    /// The name or ID of a connection. Only the schedules of its app are then listed, as they apply to it.
    connection: Option<String>,
}

async fn list(
    State(deps): Deps,
    caller: Caller,
    Path(pack): Path<PackName>,
    Path(tenant): Path<TenantName, 1>,
    Query(Selection { connection }): Query<Selection>,
) -> Reply<api::Schedules> {
    let services = deps.synced_services().await?;
    let planner = services.supervisor.schedule_planner();
    let mut schedules = find_manifest(&services, &pack, &tenant)?.schedules;
    let apps = Vec::from_iter(schedules.iter().filter_map(|schedule| schedule.app.clone()));
    let owner = connection.map(|selector| services.tenants().credentials().select(&tenant, &apps, &selector));
    let connection = owner.transpose()?.map(|owner| owner.connection);
    if let Some(connection) = &connection {
        schedules.retain(|schedule| schedule.app.as_ref() == Some(&connection.app));
    }
    let mut items = Vec::new();
    for declared in schedules {
        // A caller without `monitor` was admitted for its role `connect`, which covers only the schedules with an
        // `app`.
        if declared.app.is_some() || caller.has_role(Role::Monitor) {
            let id = ScheduleId { tenant: tenant.clone(), pack: pack.clone(), name: declared.name.clone() };
            items.push(planner.describe(&id, connection.clone(), &declared, deps.env.now()));
        }
    }
    Ok(Json(api::Schedules { items }))
}

async fn modify(
    State(deps): Deps,
    caller: Caller,
    Path(pack): Path<PackName>,
    Path(tenant): Path<TenantName, 1>,
    JsonBody(update): JsonBody<api::ScheduleUpdate>,
) -> Reply<api::TenantSchedule> {
    let seconds = update.every_seconds.unwrap_or(0);
    if seconds > PERIOD_SECONDS_MAX {
        return Err(ApiError::Unprocessable(format!("`every_seconds` must be at most {PERIOD_SECONDS_MAX}")));
    }
    let services = deps.synced_services().await?;
    let manifest = find_manifest(&services, &pack, &tenant)?;
    let name = update.name.clone();
    let declared =
        manifest.schedule(&name).ok_or_else(|| ApiError::NotFound(format!("schedule `{name}` of pack `{pack}`")))?;
    check_offered(&caller, declared)?;
    let period = declared_period(declared, deps.env.now()).unwrap_or(Duration::MAX).as_secs();
    // A tenant must not cause more runs than the manifest provides for. 0 is allowed, because it restores the
    // manifest's cadence.
    if caller.tenant.is_some() && (1..period).contains(&seconds.into()) {
        return Err(ApiError::Forbidden(format!(
            "this token is limited to a tenant, and cannot set less than {period} s"
        )));
    }
    let owner = select(services.tenants().credentials(), &tenant, declared, update.connection.as_deref())?;
    let connection = owner.map(|owner| owner.connection);
    let id = ScheduleId { tenant, pack, name };
    services.resources().patch_schedule(&id, connection.as_ref(), &update, &manifest, caller.author()).await?;
    Ok(Json(services.supervisor.schedule_planner().describe(&id, connection, declared, deps.env.now())))
}

/// Returns the connection to the app of `schedule` that a request names, if it has a `selector`.
pub(super) fn select(
    credentials: &Credentials,
    tenant: &TenantName,
    schedule: &Schedule,
    selector: Option<&str>,
) -> Result<Option<Owner>, ApiError> {
    let Some(selector) = selector else { return Ok(None) };
    if schedule.app.is_none() {
        return Err(ApiError::Unprocessable(format!("schedule `{}` has no `app`: omit `connection`", schedule.name)));
    }
    Ok(Some(credentials.select(tenant, schedule.app.as_slice(), selector)?))
}

/// Fails unless the schedule belongs to a connection, or the caller is an operator. Any other schedule could be one
/// that bills or expires the tenant.
pub(super) fn check_offered(caller: &Caller, schedule: &Schedule) -> Result<(), ApiError> {
    if caller.is_operator() || schedule.app.is_some() {
        return Ok(());
    }
    Err(ApiError::Forbidden(format!(
        "schedule `{}` has no `app` in pack.toml, so only an operator controls it",
        schedule.name
    )))
}

/// Returns the time between the next two ticks according to the manifest.
fn declared_period(schedule: &Schedule, now: Timestamp) -> Option<Duration> {
    let next = next_tick(&schedule.cadence, now)?;
    Some(next_tick(&schedule.cadence, next)?.since(next))
}

fn find_manifest(services: &Services, pack: &PackName, tenant: &TenantName) -> Result<Manifest, ApiError> {
    services.check_tenant(tenant)?;
    services.supervisor.active_manifest(pack).ok_or_else(|| ApiError::NotFound(format!("active pack `{pack}`")))
}
