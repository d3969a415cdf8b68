//! Listing, pausing and changing the times of a pack's schedules, for a tenant or a connection.
//!
//! A tenant and the application may control a schedule that its pack offers. Any other is the operator's.
//! `POST /api/v1/runs` runs a schedule at once.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::connection::Owner;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::{Cadence, Manifest, Schedule};
use forebay_platform::offload;
use forebay_store::ScheduleId;
use forebay_tenants::Credentials;
use forebay_wasm::{CadenceError, check_cron, check_time_zone, shortest_period};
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

/// A manifest may add seconds and years. Applications pass on what their customers enter, so these may not.
const CRON_FIELDS_MAX: usize = 5;
const CRON_FIELDS: &str = "minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-7), \
    as in `30 8 * * MON-FRI`, or a shorthand such as `@daily`";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/packs/{pack}/schedules/{tenant}", "list_schedules", list)
            .requires(Role::Monitor, Scope::Pack)
            .admits_connectors()
            .summary("Lists a pack's schedules in a tenant"),
        patch("/api/v1/packs/{pack}/schedules/{tenant}", "patch_schedule", modify)
            .requires(Role::Operate, Scope::Pack)
            .admits_connectors()
            .audit_values(&["name", "connection", "paused", "every_seconds", "cron", "time_zone"])
            .summary("Pauses or resumes a schedule in a tenant, or changes when it ticks")
            .description(
                "The change applies to all of the tenant's connections, unless it names one. \
                 Only an operator of all tenants can change a schedule that is not `offered`. A tenant's own token \
                 cannot make one tick more often than its manifest says, nor change what an operator has set.",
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
    let manifest = find_manifest(&services, &pack, &tenant)?;
    let mut schedules = Vec::from_iter(&manifest.schedules);
    let apps = Vec::from_iter(schedules.iter().filter_map(|schedule| schedule.app.clone()));
    let owner = connection.map(|selector| services.tenants().credentials().select(&tenant, &apps, &selector));
    let connection = owner.transpose()?.map(|owner| owner.connection);
    if let Some(connection) = &connection {
        schedules.retain(|schedule| schedule.app.as_ref() == Some(&connection.app));
    }
    let mut items = Vec::new();
    for declared in schedules {
        // A caller without `monitor` was admitted for its role `connect`, which covers only the offered schedules.
        if manifest.offers_schedule(declared) || caller.has_role(Role::Monitor) {
            let id = ScheduleId { tenant: tenant.clone(), pack: pack.clone(), name: declared.name.clone() };
            items.push(planner.describe(&id, connection.clone(), &manifest, declared, deps.env.now()));
        }
    }
    Ok(Json(api::Schedules { items }))
}

async fn modify(
    State(deps): Deps,
    caller: Caller,
    Path(pack): Path<PackName>,
    Path(tenant): Path<TenantName, 1>,
    JsonBody(mut update): JsonBody<api::ScheduleUpdate>,
) -> Reply<api::TenantSchedule> {
    update.cron = update.cron.as_deref().map(normalize_cron).transpose()?;
    let services = deps.synced_services().await?;
    let manifest = find_manifest(&services, &pack, &tenant)?;
    let name = update.name.clone();
    let declared =
        manifest.schedule(&name).ok_or_else(|| ApiError::NotFound(format!("schedule `{name}` of pack `{pack}`")))?;
    check_offered(&caller, &manifest, declared)?;
    // The search for the ticks of a cron expression that has few or none covers thousands of years.
    let check = async { requested_cadence(&update)?.map_or(Ok(()), |own| check_frequency(&caller, &own, declared)) };
    offload::run(Some(&tenant), check).await?;
    let owner = select(services.tenants().credentials(), &tenant, declared, update.connection.as_deref())?;
    let connection = owner.map(|owner| owner.connection);
    let id = ScheduleId { tenant, pack, name };
    services.resources().patch_schedule(&id, connection.as_ref(), &update, &manifest, caller.author()).await?;
    Ok(Json(services.supervisor.schedule_planner().describe(&id, connection, &manifest, declared, deps.env.now())))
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

/// Fails unless the pack offers the schedule, or the caller is an operator.
pub(super) fn check_offered(caller: &Caller, manifest: &Manifest, schedule: &Schedule) -> Result<(), ApiError> {
    if caller.is_operator() || manifest.offers_schedule(schedule) {
        return Ok(());
    }
    Err(ApiError::Forbidden(format!(
        "only an operator controls schedule `{}`: to offer it, add it to `api.schedules` in pack.toml",
        schedule.name
    )))
}

/// Separates the fields by single spaces. Refuses a blank expression, since only an empty one removes the override.
fn normalize_cron(cron: &str) -> Result<String, ApiError> {
    let fields = Vec::from_iter(cron.split_whitespace());
    if fields.is_empty() && !cron.is_empty() {
        let message = "`cron` is blank: give it five fields, or make it empty to remove it";
        return Err(ApiError::Unprocessable(message.to_owned()));
    }
    Ok(fields.join(" "))
}

/// Validates the timing of an update, and returns the period or the cron expression that it sets, the latter in UTC.
fn requested_cadence(update: &api::ScheduleUpdate) -> Result<Option<Cadence>, ApiError> {
    let refuse = |message: String| Err(ApiError::Unprocessable(message));
    if let Some(zone) = update.time_zone.as_deref().filter(|zone| !zone.is_empty())
        && let Err(error) = check_time_zone(zone)
    {
        return refuse(format!("`time_zone` {error}"));
    }
    match (update.every_seconds.unwrap_or(0), update.cron.as_deref().unwrap_or_default()) {
        (0, "") => Ok(None),
        (seconds @ ..=PERIOD_SECONDS_MAX, "") => Ok(Some(Cadence::Every(Duration::from_secs(seconds.into())))),
        (_, "") => refuse(format!("`every_seconds` must be at most {PERIOD_SECONDS_MAX}")),
        (0, cron) if cron.split(' ').count() > CRON_FIELDS_MAX => {
            refuse(format!("`cron` must have five fields: {CRON_FIELDS}"))
        }
        (0, cron) => match check_cron(cron) {
            Ok(()) => Ok(Some(Cadence::Cron { expression: cron.to_owned(), time_zone: "UTC".to_owned() })),
            // The error's own message would offer the seconds and years that only a manifest may have.
            Err(CadenceError::FieldCount) => refuse(format!("`cron` is invalid: expected five fields: {CRON_FIELDS}")),
            Err(error) => refuse(format!("`cron` {error}")),
        },
        (_, _) => refuse("`cron` cannot be combined with `every_seconds`".to_owned()),
    }
}

/// Fails if a tenant's token would make ticks follow each other more closely than the manifest provides for.
fn check_frequency(caller: &Caller, cadence: &Cadence, declared: &Schedule) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let allowed = shortest_period(&declared.cadence).unwrap_or(Duration::MAX);
    match shortest_period(cadence) {
        Some(period) if period < allowed => caller.require_host(&format!(
            "set ticks that are less than {} s apart: these can be {} s apart",
            allowed.as_secs(),
            period.as_secs()
        )),
        Some(_) | None => Ok(()),
    }
}

fn find_manifest(services: &Services, pack: &PackName, tenant: &TenantName) -> Result<Manifest, ApiError> {
    services.check_tenant(tenant)?;
    services.supervisor.active_manifest(pack).ok_or_else(|| ApiError::NotFound(format!("active pack `{pack}`")))
}
