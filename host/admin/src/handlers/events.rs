//! Events: the stored records of webhooks, of schedules' ticks, of signals and of the inputs of flows.
//!
//! Besides listing and showing them, these operations export an event's run as a fixture, and claim its run ahead of
//! the queue.

use axum::Json;
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use forebay_api as api;
use forebay_core::model::event::KeyKind;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_scheduler::ManualClaimResult;
use forebay_store::{EventDetail, EventFilter, RowId};
use forebay_supervisor::Recording;
use http::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::audit::AuditDetails;
use crate::confinement::check_pack;
use crate::cursor::CursorCipher;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, Page, Paged, Path, Period, Query, Reply};
use crate::operation::{Content, Operation, get, post};
use crate::redact;
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/events", "list_events", list)
            .requires(Role::Monitor, Scope::Tenant)
            .option("key", Role::Read, Scope::Tenant)
            .option("tag", Role::Read, Scope::Tenant)
            .summary("Lists events, newest first"),
        get("/api/v1/events/{id}", "show_event", show)
            .requires(Role::Monitor, Scope::Event)
            .audit_values(&[])
            .large()
            .summary("Returns an event with its runs and messages"),
        get("/api/v1/events/{id}/fixture", "export_fixture", export_fixture)
            .requires(Role::Read, Scope::Event)
            .audit_values(&["run"])
            .large()
            .summary("Exports a run as a fixture for `forebay pack test`")
            .description("It is a `NAME.request.json` with the complete event, state, settings, records and responses.")
            .response(StatusCode::OK, Content::any_object("Fixture", "The input of `forebay pack test`.")),
        post("/api/v1/events/{id}/prioritize", "prioritize_event", prioritize)
            .requires(Role::Operate, Scope::Host)
            .summary("Starts an event's run on this host, ahead of all others")
            .description(
                "Lane ordering, delays and leases still apply. If one blocks the run, the error identifies it.",
            )
            .errors(&[codes::NOT_CLAIMABLE, codes::CLAIM_UNAVAILABLE]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by tenant.
    tenant: Option<TenantName>,
    /// Filter by pack.
    pack: Option<PackName>,
    /// Filter by route.
    route: Option<RouteName>,
    /// Filter by event type.
    #[serde(rename = "type")]
    event_type: Option<String>,
    /// Filter by source key, dedup key or idempotency key.
    key: Option<String>,
    /// Let `key` match only a `source`, `dedup` or `idempotency` key.
    key_kind: Option<KeyKind>,
    /// Select the events of one webhook request, by the `receipt` in its response.
    receipt: Option<ReceiptId>,
    /// Select events of which a run has this tag.
    tag: Option<String>,
    /// Filter by the status of the event's run. Of a run that has continued, only the latest event is certain to match.
    status: Option<api::RunStatus>,
    /// Filter by the class of the run's most recent failure.
    failure: Option<FailureClass>,
    /// Select signals in this state.
    signal: Option<api::SignalState>,
}

async fn list(
    State(deps): Deps,
    caller: Caller,
    Query(filter): Query<Filter>,
    Query(period): Query<Period>,
    Query(mut page): Query<Page<EventId>>,
) -> Result<Paged<api::EventSummary>, ApiError> {
    let Filter { tenant, pack, route, event_type, key, key_kind, receipt, tag, status, failure, signal } = filter;
    let (since, until) = period.bounds()?;
    let now = deps.env.now();
    let signal = signal.map(|state| (state, now));
    let filter = EventFilter {
        tenant,
        pack,
        route,
        since,
        until,
        event_type,
        key,
        key_kind,
        receipt,
        tag,
        status,
        failure,
        signal,
    };
    // The cursor is the last ID scanned, which can be another tenant's. It is therefore encrypted for a tenant's token.
    let cipher = CursorCipher::load(&deps, &caller).await?;
    page.after = page.after.map(|cursor| EventId::from_bytes(cipher.decrypt(cursor.as_bytes())));
    let mut page = deps.store.queries().list_events(&filter, page.into()).await?;
    page.next = page.next.map(|id| EventId::from_bytes(cipher.encrypt(id.as_bytes())));
    // The store does not record that a signal has expired.
    page.items.iter_mut().flat_map(|event| &mut event.signal).for_each(|signal| signal.check_expiry(now));
    page.items.iter_mut().for_each(|event| redact::event_keys(&caller, event));
    Ok(Paged(page.into()))
}

async fn show(State(deps): Deps, caller: Caller, Path(id): Path<EventId>) -> Reply<api::EventDetail> {
    let mut detail = find(&deps, id).await?;
    detail.signal.iter_mut().for_each(|signal| signal.check_expiry(deps.env.now()));
    Ok(Json(redact::event(&deps, &caller, detail.into())))
}

async fn find(deps: &AdminDeps, id: EventId) -> Result<EventDetail, ApiError> {
    deps.store.queries().event(id).await?.ok_or_else(|| deps.not_found(RowId::Event(id)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct FixtureOptions {
    /// The run to export. Defaults to the latest that is not a timer.
    run: Option<WorkItemId>,
}

async fn export_fixture(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<EventId>,
    Query(options): Query<FixtureOptions>,
) -> Result<Response, ApiError> {
    let services = deps.services()?;
    let detail = find(&deps, id).await?;
    check_pack(&deps, &caller, &detail.event.pack)?;
    if detail.signal.is_some() {
        return Err(ApiError::Unprocessable(format!(
            "event {id} is a signal, which has no flow: export the event of the run that consumed it"
        )));
    }
    let no_run = || ApiError::NotFound(format!("run of event {id}"));
    // An event's executions include its replays and the runs of the timers that its flow has set. By default, the
    // timers are left out.
    let is_wanted =
        |item: &&api::Execution| options.run.map_or(item.work_type == WorkType::ConnectorEvent, |id| item.id == id);
    let item = detail.work_items.iter().rfind(is_wanted).ok_or_else(no_run)?;
    if item.journal_pruned {
        return Err(ApiError::Unprocessable(format!(
            "the journal of run {} is older than `retention.journals_days`, and has been deleted: export a newer run",
            item.id
        )));
    }
    let recording = Recording::load(&deps.store, services.resources(), &detail.event, item, deps.env.now()).await?;
    let recording = recording.ok_or_else(no_run)?;
    let mut fixture = recording.to_fixture(services.supervisor.dry_runner()).await?.ok_or_else(|| {
        ApiError::Unprocessable(format!(
            "the responses of run {0} exceed {1} MiB, the limit for a fixture: read them in pages from \
             /api/v1/executions/{0}?journal=true, or check the run with `forebay event verify` or `forebay pack preview`",
            item.id,
            Recording::FIXTURE_BYTES_MAX >> 20,
        ))
    })?;
    redact::check_fixture(&caller, &recording, &fixture)?;
    // A run's random values derive from a secret seed, which also yields those that the flow has used without sending
    // them, and that no journal shows. Only an admin gets it, who could obtain those values anyway by previewing other
    // code. Even then the seed must be *spent*: the run can draw no more values from it.
    let is_admin = caller.tenant.is_none() && caller.has_role(Role::Admin);
    if is_admin && Recording::is_seed_spent(item, &detail.work_items) {
        let audit = AuditDetails(vec![("seed_of", item.id.to_string())]);
        return Ok((Extension(audit), Json(fixture)).into_response());
    }
    for stored in fixture.scenario.iter_mut().flat_map(|entry| &mut entry.stored) {
        stored.random_seed = None;
        // These say which of the seed's values an operator's replay has replaced, and mean nothing without it.
        stored.redraws.clear();
    }
    Ok(Json(fixture).into_response())
}

async fn prioritize(State(deps): Deps, Path(id): Path<EventId>) -> Reply<api::Execution> {
    let Some(target) = find(&deps, id).await?.work_items.pop() else {
        // Every event should have a run. One that lacks it is a fault, which `forebay doctor` looks for.
        return Err(ApiError::NotFound(format!("run of event {id} (see `forebay doctor`)")));
    };
    // A blocked run waits behind an earlier one in a queue whose order must be kept, which no priority overrides.
    if target.state.is_terminal() || target.state == WorkState::Blocked {
        return Err(not_claimable(&target, &obstacle(&target)));
    }
    if deps.store.tenants().directory().postpones_runs(&target.tenant, &target.pack, target.origin) {
        let reason = "all work is on hold, or its tenant is disabled or far over its storage quota";
        return Err(not_claimable(&target, reason));
    }
    let result = deps.services()?.supervisor.run_next(&target.pack, target.id, target.queue_class).await;
    let item = super::executions::find(&deps, target.id).await?;
    let pack = &item.pack;
    let reason = match result {
        Some(ManualClaimResult::Claimed) => return Ok(Json(item)),
        Some(ManualClaimResult::NotClaimable) => return Err(not_claimable(&item, &obstacle(&item))),
        Some(ManualClaimResult::Denied(reason)) => {
            format!("the claim limiter of pack `{pack}` denied the claim ({reason})")
        }
        Some(ManualClaimResult::Failed) => "the store operation failed".to_owned(),
        None => format!("this host does not serve pack `{pack}`, or too many such requests are pending"),
    };
    Err(ApiError::new(codes::CLAIM_UNAVAILABLE, format!("failed to claim the run: {reason}; retry later")))
}

fn not_claimable(api::Execution { status, .. }: &api::Execution, reason: &str) -> ApiError {
    let message = format!("the run is {status} and cannot be claimed now: {reason}");
    ApiError::in_state(codes::NOT_CLAIMABLE, status.as_str(), message)
}

/// Says what in its own state keeps a run from being claimed.
fn obstacle(item: &api::Execution) -> String {
    match item.state {
        WorkState::Blocked => "an earlier run blocks its lane".to_owned(),
        WorkState::Delayed => format!("its last attempt failed and will be retried at {}", item.run_after),
        WorkState::Processing => match item.lease_until {
            Some(until) => format!("it is already running, with a lease until {until}"),
            None => "it is already running".to_owned(),
        },
        WorkState::Waiting => "it is waiting for a step; see `forebay run show`".to_owned(),
        WorkState::Ready => format!("this host has not loaded {}@{}", item.pack, item.generation),
        WorkState::Done | WorkState::Dead => "it has finished; use `forebay run replay` to run it again".to_owned(),
    }
}
