//! Handlers for listing, inspecting, running and verifying Events.

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use bytes::Bytes;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_core::model::work_item::WorkState;
use forebay_inbound::claim::ManualClaimResult;
use forebay_store::{EventFilter, WorkItemDetail};

use super::error::ApiError;
use super::packs::{check_installed, supervisor};
use super::parameters::{Parameters, PathId, parse_json};
use super::{AdminDeps, Stage, wire};

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::List<wire::EventSummary>>, ApiError> {
    let (since, until) = parameters.take_time_range()?;
    let filter = EventFilter {
        tenant: parameters.take("tenant")?,
        pack: parameters.take("pack")?,
        route: parameters.take("route")?,
        since,
        until,
        event_type: parameters.take("type")?,
        key: parameters.take("key")?,
        failure: parameters.take_enum("failure", &FailureClass::stored(), FailureClass::as_str)?,
        state: parameters.take_enum("state", &WorkState::ALL, WorkState::as_str)?,
    };
    let page = parameters.take_page()?;
    parameters.finish()?;
    Ok(Json(deps.store.list_events(&filter, page).await?.into()))
}

pub(super) async fn show(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<EventId>,
) -> Result<Json<wire::EventDetail>, ApiError> {
    match deps.store.event(id).await? {
        Some(event) => Ok(Json(event.into())),
        None => Err(deps.event_not_found(id)),
    }
}

/// Claims the Event's WorkItem on this host ahead of all others. Lane ordering, delays and leases still apply; if one
/// of them blocks the claim, the error identifies it.
pub(super) async fn run(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<EventId>,
) -> Result<Json<wire::WorkItem>, ApiError> {
    let target = unfinished_work_item(&deps, id).await?;
    if target.state == WorkState::Blocked {
        return Err(not_claimable(&target));
    }
    let Stage::Serving { supervisor, .. } = deps.stage.borrow().clone() else { return Err(ApiError::NotServing) };
    let result = supervisor.run_next(&target.pack, target.id, target.queue_class).await;
    let item = reload_work_item(&deps, &target).await?;
    match result {
        Some(ManualClaimResult::Claimed) => Ok(Json(item.into())),
        Some(ManualClaimResult::NotClaimable) => Err(not_claimable(&item)),
        Some(ManualClaimResult::Denied(reason)) => Err(ApiError::ClaimUnavailable(format!(
            "the claim limiter of pack `{}` denied the claim ({reason})",
            item.pack
        ))),
        Some(ManualClaimResult::Failed) => Err(ApiError::ClaimUnavailable("the store operation failed".to_owned())),
        None => Err(ApiError::ClaimUnavailable(format!(
            "this host does not serve pack `{}`, or too many run requests are pending",
            item.pack
        ))),
    }
}

/// Returns the Event's latest WorkItem, or an error if it is missing or terminal.
async fn unfinished_work_item(deps: &AdminDeps, id: EventId) -> Result<WorkItemDetail, ApiError> {
    let Some(event) = deps.store.event(id).await? else {
        return Err(deps.event_not_found(id));
    };
    let Some(last) = event.work_items.into_iter().next_back() else {
        return Err(ApiError::NotFound { resource: format!("work item for event {id} (see `forebay doctor`)") });
    };
    if last.state.is_terminal() { Err(not_claimable(&last)) } else { Ok(last) }
}

async fn reload_work_item(deps: &AdminDeps, item: &WorkItemDetail) -> Result<WorkItemDetail, ApiError> {
    let current = deps.store.work_item(item.id).await?;
    current.ok_or_else(|| deps.work_item_not_found(item.id))
}

fn not_claimable(item: &WorkItemDetail) -> ApiError {
    let reason = match item.state {
        WorkState::Blocked => "an earlier work item blocks its lane".to_owned(),
        WorkState::Delayed => format!("its last run failed and will be retried at {}", wire::rfc3339(item.run_after)),
        WorkState::Processing => match item.lease_until {
            Some(until) => format!("it is already running, with a lease until {}", wire::rfc3339(until)),
            None => "it is already running".to_owned(),
        },
        WorkState::Waiting => "it is waiting for a step; see `forebay event show`".to_owned(),
        WorkState::Ready => format!("this host has not loaded {}@{}", item.pack, item.generation),
        WorkState::Done | WorkState::Dead => "it has finished; use `forebay event replay` to run it again".to_owned(),
    };
    ApiError::NotClaimable { state: item.state, reason }
}

/// Re-runs an Event's completed WorkItems without side effects and compares the outputs.
pub(super) async fn verify(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<EventId>,
) -> Result<Json<wire::Verification>, ApiError> {
    match supervisor(&deps)?.verifier().verify_event(id).await? {
        Some(verification) => Ok(Json(verification.into())),
        None => Err(deps.event_not_found(id)),
    }
}

pub(super) async fn verify_last(
    State(deps): State<AdminDeps>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::Verification>, ApiError> {
    let request: wire::VerifyRequest = parse_json(body)?;
    let pack = request.pack.as_deref().map(str::parse::<PackName>).transpose();
    let pack = pack.map_err(|error| ApiError::Invalid(format!("`pack`: {error}")))?;
    let supervisor = supervisor(&deps)?;
    if let Some(pack) = &pack {
        check_installed(&deps, pack).await?;
    }
    // A bulk verification is as expensive as a preview, so they share the same permit.
    let permit = supervisor.rollouts().try_acquire_upload()?;
    Ok(Json(supervisor.verifier().verify_last(pack, super::packs::check_last(request.last)?, &permit).await?.into()))
}
