//! Resolves uncertain messages and held steps, one at a time or in batches.
//!
//! To *resolve* an uncertain attempt is to say what has happened. A held step is a run's request whose message waits
//! for that. An operator can address it by its message or by its run, and an application only by its run.

use axum::Json;
use axum::extract::State;
use bytes::Bytes;
use forebay_api as api;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::message::{MessageState, Resolution};
use forebay_core::model::names::DestinationName;
use forebay_core::model::step::{StepCall, StepResponse};
use forebay_store::{ResolveOutcome, RowId};
use http::{HeaderName, HeaderValue};

use super::body::GivenBody;
use super::{messages, runs};
use crate::batch::{Batch, Ids};
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Reply};
use crate::operation::{Operation, post};
use crate::redact;
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights::{MessageChange, check_cancel, check_message};

/// Number of one run's held steps that a request resolves.
const RUN_STEPS_MAX: usize = 10_000;
/// Total size of the headers of a supplied response, which is that of a real response's head.
const HEADER_BYTES_MAX: usize = 64 * 1_024;

pub(super) fn message_operations() -> Vec<Operation> {
    vec![
        post("/api/v1/messages/{id}/resolve", "resolve_message", resolve_message)
            .requires(Role::Operate, Scope::Message)
            .takes_payload()
            .audit_values(&["as"])
            .summary("Records the outcome of an uncertain message")
            .errors(&[codes::NOT_UNCERTAIN, codes::UNPROCESSABLE]),
        post("/api/v1/messages/resolve", "resolve_messages", resolve_messages)
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["ids", "as"])
            .summary("Records the same outcome for a batch of uncertain messages")
            .skips(&[codes::NOT_FOUND, codes::FORBIDDEN, codes::NOT_UNCERTAIN]),
    ]
}

pub(super) fn run_operations() -> Vec<Operation> {
    vec![
        // Unlike an application's other changes, this is always audited, because it can repeat an effect.
        post("/api/v1/runs/{id}/resolve", "resolve_run", resolve_run)
            .requires(Role::Operate, Scope::Run)
            .admits_starters()
            .takes_payload()
            .audit_values(&["as", "step", "attempt"])
            .summary("Records the outcome of a run's held steps")
            .description("Pass the `step` and `attempt` from the run's `waiting.held` if the request may be repeated.")
            .errors(&[codes::NOT_UNCERTAIN, codes::ALREADY_ENDED, codes::UNPROCESSABLE]),
        post("/api/v1/runs/resolve", "resolve_runs", resolve_runs)
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["ids", "as"])
            .summary("Records the same outcome for the held steps of a batch of runs")
            .skips(&[codes::NOT_FOUND, codes::FORBIDDEN, codes::NOT_UNCERTAIN, codes::ALREADY_ENDED]),
    ]
}

async fn resolve_message(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<MessageId>,
    JsonBody(api::Resolve { resolution, response }): JsonBody<api::Resolve>,
) -> Reply<api::MessageDetail> {
    check_message(&deps, &caller, id, MessageChange::Resolve).await?;
    let response = step_response(&deps, id, resolution, response).await?;
    let outcomes =
        deps.store.messages().resolve_attempts(vec![(id, None)], resolution, response, deps.env.now()).await?;
    check_outcome(&deps, id, outcomes[0])?;
    Ok(Json(redact::message(&caller, messages::find(&deps, id).await?.detail)))
}

async fn resolve_messages(
    State(deps): Deps,
    caller: Caller,
    JsonBody(api::ResolveMessages { ids, resolution }): JsonBody<api::ResolveMessages>,
) -> Reply<api::BatchResult> {
    let batch = Batch::confine(&deps, &caller, Ids { ids }, RowId::Message).await?;
    let batch = batch.retain(|id| check_message(&deps, &caller, id, MessageChange::Resolve)).await?;
    let attempts = batch.ids.iter().map(|id| (*id, None)).collect();
    let outcomes = deps.store.messages().resolve_attempts(attempts, resolution, None, deps.env.now()).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_outcome(&deps, id, outcome))))
}

fn check_outcome(deps: &AdminDeps, id: MessageId, outcome: ResolveOutcome) -> Result<(), ApiError> {
    match outcome {
        ResolveOutcome::Resolved => Ok(()),
        ResolveOutcome::NotUncertain(state) => {
            let message = format!("the message is {state} and has no uncertain attempt to resolve");
            Err(ApiError::in_state(codes::NOT_UNCERTAIN, state.as_str(), message))
        }
        ResolveOutcome::NotFound => Err(deps.not_found(RowId::Message(id))),
    }
}

async fn resolve_run(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    JsonBody(request): JsonBody<api::ResolveRun>,
) -> Reply<api::Run> {
    resolve_steps(&deps, &caller, id, request).await?;
    Ok(Json(runs::resource(deps, caller, id).await?))
}

async fn resolve_runs(
    State(deps): Deps,
    caller: Caller,
    JsonBody(api::ResolveRuns { ids, resolution }): JsonBody<api::ResolveRuns>,
) -> Reply<api::BatchResult> {
    let request = || api::ResolveRun { resolution, step: None, attempt: None, response: None };
    let batch = Batch::confine(&deps, &caller, Ids { ids }, RowId::WorkItem).await?;
    let batch = batch.retain(|id| resolve_steps(&deps, &caller, id, request())).await?;
    let outcomes = vec![(); batch.ids.len()];
    Ok(Json(batch.summarize(outcomes, |_, ()| Ok(()))))
}

/// Resolves those held steps of the run `id` that `request` selects. Fails unless there is one.
async fn resolve_steps(
    deps: &AdminDeps,
    caller: &Caller,
    id: WorkItemId,
    api::ResolveRun { resolution, step, attempt, response }: api::ResolveRun,
) -> Result<(), ApiError> {
    // A tenant's token may resolve only in the runs that it may cancel.
    match check_cancel(deps, caller, id).await {
        Err(ApiError::Forbidden(_)) => caller.require_host("resolve a step of a run that it has not started")?,
        result => result?,
    }
    let run = deps.store.queries().run(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))?.listed;
    let mut held = deps.store.queries().held_steps(&run, RUN_STEPS_MAX).await?;
    held.retain(|held| {
        step.is_none_or(|step| step == held.step) && attempt.is_none_or(|number| number == held.attempt)
    });
    for held in &held {
        check_account(deps, caller, &held.destination)?;
    }
    let not_held = || {
        let message = "the run has no such held step: it may have been resolved already".to_owned();
        ApiError::in_state(codes::NOT_UNCERTAIN, run.run.status.as_str(), message)
    };
    let response = match &held[..] {
        [] => return Err(not_held()),
        [only] => step_response(deps, only.message_id, resolution, response).await?,
        _ if response.is_some() => {
            return Err(unprocessable("several steps are held: name the `step` of the response"));
        }
        _ => None,
    };
    let mut is_resolved = false;
    for page in held.chunks(api::BATCH_IDS_MAX) {
        let attempts = page.iter().map(|held| (held.message_id, Some(held.attempt))).collect();
        let messages = deps.store.messages();
        let outcomes = messages.resolve_attempts(attempts, resolution, response.clone(), deps.env.now()).await?;
        is_resolved |= outcomes.contains(&ResolveOutcome::Resolved);
    }
    if is_resolved { Ok(()) } else { Err(not_held()) }
}

/// Fails if the run `id` holds a step at a destination about which the caller may not decide.
pub(super) async fn check_held_steps(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let run = deps.store.queries().run(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))?.listed;
    let held = deps.store.queries().held_steps(&run, RUN_STEPS_MAX).await?;
    held.iter().try_for_each(|held| check_account(deps, caller, &held.destination))
}

/// Allows a tenant's token to decide only about the tenant's own destinations, and about those that it calls with its
/// own connection. At any other, it could repeat or pretend an effect in the operator's account.
fn check_account(deps: &AdminDeps, caller: &Caller, name: &DestinationName) -> Result<(), ApiError> {
    let Some(tenant) = &caller.tenant else { return Ok(()) };
    if caller.manages(name) {
        return Ok(());
    }
    let services = deps.services()?;
    let destinations = services.destinations.subscribe().borrow().clone();
    match destinations.get(name).and_then(|destination| services.tenants().app_of(tenant, destination)) {
        Some(_) => Ok(()),
        None => caller.require_host("decide what a shared destination has received"),
    }
}

/// Validates the response that a caller supplies for the message `id`, and copies it to the step's stream.
async fn step_response(
    deps: &AdminDeps,
    id: MessageId,
    resolution: Resolution,
    supplied: Option<api::SuppliedResponse>,
) -> Result<Option<StepResponse>, ApiError> {
    let Some(supplied) = supplied else { return Ok(None) };
    if resolution != Resolution::Published {
        return Err(unprocessable("a `response` can be supplied only with `published`"));
    }
    let payload =
        deps.store.messages().payloads(&[id]).await?.pop().ok_or_else(|| deps.not_found(RowId::Message(id)))?;
    let call = payload.step.ok_or_else(|| unprocessable("no flow waits for the response to this message"))?;
    let response = parse_response(supplied, &call)?;
    if call.options.stream.is_some() && (200..300).contains(&response.status) {
        copy_to_stream(deps, id, &response).await?;
    }
    Ok(Some(response))
}

/// Shows a supplied response to the readers of the run's feed as another attempt. Like that of any attempt, its text
/// must be stored before the step's outcome.
async fn copy_to_stream(deps: &AdminDeps, id: MessageId, response: &StepResponse) -> Result<(), ApiError> {
    let message = messages::find(deps, id).await?.detail.summary;
    if let (MessageState::Uncertain, Some(run), Some(step)) = (message.state, message.run_id, message.step)
        && let Some(mut stream) = deps.store.run_feeds().open_stream(run, step, deps.env.now()).await?
    {
        stream.write(&String::from_utf8_lossy(&response.body)).await;
        stream.finish().await;
    }
    Ok(())
}

fn parse_response(supplied: api::SuppliedResponse, call: &StepCall) -> Result<StepResponse, ApiError> {
    let api::SuppliedResponse { status, headers, body, body_text, body_base64 } = supplied;
    // The publisher would have made a blob of the body, or taken a route's secret out of it.
    if call.options.store || call.options.registers.is_some() {
        return Err(unprocessable("the response of a step with `store` or `registers` cannot be supplied"));
    }
    // After any other status, a client library or a replay would send the request again.
    let Ok(status @ 200..400) = u16::try_from(status.unwrap_or(200)) else {
        return Err(unprocessable("the `status` of a request that was carried out must be from 200 to 399"));
    };
    let mut headers = headers.into_iter().map(parse_header).collect::<Result<Vec<_>, _>>()?;
    let header_bytes: usize = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    if headers.len() > HEADERS_MAX || header_bytes > HEADER_BYTES_MAX {
        return Err(unprocessable(&format!(
            "a response can have {HEADERS_MAX} headers of {HEADER_BYTES_MAX} bytes in all"
        )));
    }
    if body.is_some() && headers.iter().all(|header| header.name != "content-type") {
        headers.push(Header { name: "content-type".to_owned(), value: "application/json".into() });
    }
    let body = GivenBody::decode(body, body_text, body_base64).map_err(|error| unprocessable(&error.to_string()))?;
    let body = body.map_or_else(Bytes::new, |body| body.bytes);
    if body.len() as u64 > call.response_bytes_max {
        let bytes_max = call.response_bytes_max;
        return Err(unprocessable(&format!("the body exceeds the pack's `limits.response_kib` ({bytes_max} bytes)")));
    }
    Ok(StepResponse::new(status, headers, body))
}

fn parse_header((name, value): (String, String)) -> Result<Header, ApiError> {
    match (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value.as_bytes())) {
        (Ok(name), Ok(_)) => Ok(Header { name: name.as_str().to_owned(), value: value.into() }),
        _ => Err(unprocessable("a header of the response has an invalid name or value")),
    }
}

fn unprocessable(reason: &str) -> ApiError {
    ApiError::Unprocessable(reason.to_owned())
}
