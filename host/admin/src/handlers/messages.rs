//! Listing and changing the outgoing messages that the host queues and delivers. `send` creates them.
//!
//! A message can be cancelled or rescheduled only until its Publish Admission. A failed message can be *redriven*, that
//! is, sent again. If it is unknown whether the receiver has processed an attempt, the message is *uncertain*, and
//! `resolve` has the operations for it.

use std::future::ready;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::event::KeyKind;
use forebay_core::model::ids::{EventId, MessageId};
use forebay_core::model::message::{MessageKind, MessageState, TooLate};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_store::{CancelOutcome, MessageFilter, RedriveOutcome, RescheduleOutcome, RowId, StoredMessage};
use futures_util::future::try_join_all;
use serde::Deserialize;
use utoipa::IntoParams;

use super::diagnosis::diagnose;
use super::runs::left_out;
use crate::batch::{Batch, Ids};
use crate::cursor::CursorCipher;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Page, Paged, Path, Period, Query, Reply};
use crate::operation::{Class, Operation, get, post};
use crate::redact;
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights::{MessageChange, check_message};

/// Maximum delay. Guards against values given in the wrong unit.
const DELAY_MAX: Duration = Duration::from_secs(10 * 366 * 86_400);
/// When a flow sleeps, or waits with a timeout, a message marks that time. Only the flow's run may end it.
const STEP_TIMER: &str = "this is the timer of a step, which cannot be changed: cancel its run instead";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/messages", "list_messages", list)
            .requires(Role::Monitor, Scope::Tenant)
            .option("key", Role::Read, Scope::Tenant)
            .summary("Lists messages, newest first"),
        get("/api/v1/messages/{id}", "show_message", show)
            .requires(Role::Monitor, Scope::Message)
            .audit_values(&[])
            .large()
            .summary("Returns a message"),
        post("/api/v1/messages/{id}/cancel", "cancel_message", cancel)
            .requires(Role::Send, Scope::Message)
            .class(Class::Application)
            .summary("Cancels a message before publishing starts")
            .description(
                "A cancelled message is never published. This operation is idempotent. A message that a run has emitted \
                 needs the role `operate`.",
            )
            .errors(&[codes::TOO_LATE]),
        post("/api/v1/messages/cancel", "cancel_messages", cancel_batch)
            .requires(Role::Send, Scope::Handler)
            .class(Class::Application)
            .audit_values(&["ids"])
            .summary("Cancels a batch of messages")
            .skips(&[codes::NOT_FOUND, codes::FORBIDDEN, codes::TOO_LATE, codes::UNPROCESSABLE]),
        post("/api/v1/messages/{id}/reschedule", "reschedule_message", reschedule)
            .requires(Role::Send, Scope::Message)
            .class(Class::Application)
            .audit_values(&["due_at", "delay_ms"])
            .summary("Changes a message's due time before publishing starts")
            .description("A message that a run has emitted needs the role `operate`.")
            .errors(&[codes::TOO_LATE]),
        post("/api/v1/messages/redrive", "redrive_messages", redrive)
            .requires(Role::Operate, Scope::Handler)
            .option("include_cancelled", Role::Operate, Scope::Host)
            .audit_values(&["ids", "include_cancelled", "dry_run"])
            .summary("Redrives failed messages in lane order, with their original idempotency keys")
            .description("To keep the order across batches, reverse a search and sort it stably by `position`.")
            .skips(&[codes::NOT_FOUND, codes::FORBIDDEN, codes::NOT_FAILED, codes::EXPIRED, codes::RUN_CANCELLED]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by tenant.
    tenant: Option<TenantName>,
    /// Filter by destination.
    destination: Option<DestinationName>,
    /// Filter by the event that produced the message.
    #[serde(rename = "event")]
    event_id: Option<EventId>,
    /// Filter by event type.
    #[serde(rename = "type")]
    event_type: Option<String>,
    /// Filter by ordering key or idempotency key.
    key: Option<String>,
    /// Let `key` match only an `ordering` or `idempotency` key.
    key_kind: Option<KeyKind>,
    /// Filter by kind.
    kind: Option<MessageKind>,
    /// Filter by state.
    state: Option<MessageState>,
    /// Filter by the result of the last attempt: a status (`404`), a class (`5xx`) or `no_response`.
    #[param(pattern = "^([345]([0-9]{2}|xx)|no_response)$")]
    failure: Option<String>,
}

async fn list(
    State(deps): Deps,
    caller: Caller,
    Query(Filter { tenant, destination, event_id, event_type, key, key_kind, kind, state, failure }): Query<Filter>,
    Query(period): Query<Period>,
    Query(mut page): Query<Page<MessageId>>,
) -> Result<Paged<api::MessageSummary>, ApiError> {
    let (since, until) = period.bounds()?;
    let failure = failure.map(|text| text.parse()).transpose();
    let failure = failure.map_err(|reason| ApiError::Invalid(format!("parameter `failure`: {reason}")))?;
    let filter =
        MessageFilter { tenant, destination, event_id, since, until, event_type, key, key_kind, kind, state, failure };
    // The cursor is the last ID scanned, which can be another tenant's. It is therefore encrypted for a tenant's token.
    let cipher = CursorCipher::load(&deps, &caller).await?;
    page.after = page.after.map(|cursor| MessageId::from_bytes(cipher.decrypt(cursor.as_bytes())));
    if !page.after.is_none_or(forebay_store::is_message_cursor) {
        return Err(ApiError::Unprocessable("parameter `after`: pass the `next` of the previous page".to_owned()));
    }
    let mut page = deps.store.queries().list_messages(&filter, page.into()).await?;
    page.next = page.next.map(|id| MessageId::from_bytes(cipher.encrypt(id.as_bytes())));
    for message in &mut page.items {
        // A message's real position would tell a tenant how many messages the other tenants send.
        redact::position(&caller, message);
    }
    Ok(Paged(page.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ShowOptions {
    /// Include the reason why the message has not been sent, and a suggested action.
    #[serde(default)]
    why: bool,
}

async fn show(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<MessageId>,
    Query(options): Query<ShowOptions>,
) -> Reply<api::DiagnosedMessage> {
    let mut message = find(&deps, id).await?;
    // The diagnosis quotes the last error, so that is redacted first.
    message.detail = redact::message(&caller, message.detail);
    let diagnosis = if options.why { Some(diagnose(&deps, &caller, &message).await?) } else { None };
    Ok(Json(api::DiagnosedMessage { message: message.detail, diagnosis }))
}

async fn cancel(State(deps): Deps, caller: Caller, Path(id): Path<MessageId>) -> Reply<api::MessageDetail> {
    check_message(&deps, &caller, id, MessageChange::Cancel).await?;
    let outcome = deps.store.messages().cancel(id, deps.env.now()).await?;
    check_cancel(&deps, id, outcome)?;
    Ok(Json(redact::message(&caller, find(&deps, id).await?.detail)))
}

async fn cancel_batch(
    State(deps): Deps,
    caller: Caller,
    JsonBody(ids): JsonBody<Ids<MessageId>>,
) -> Reply<api::BatchResult> {
    let batch = Batch::confine(&deps, &caller, ids, RowId::Message).await?;
    let batch = batch.retain(|id| check_message(&deps, &caller, id, MessageChange::Cancel)).await?;
    // Concurrent requests share a commit.
    let outcomes = try_join_all(batch.ids.iter().map(|id| deps.store.messages().cancel(*id, deps.env.now()))).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_cancel(&deps, id, outcome))))
}

fn check_cancel(deps: &AdminDeps, id: MessageId, outcome: CancelOutcome) -> Result<(), ApiError> {
    match outcome {
        CancelOutcome::Cancelled | CancelOutcome::AlreadyCancelled => Ok(()),
        CancelOutcome::TooLate(state) => Err(too_late(state)),
        CancelOutcome::StepTimer => Err(ApiError::Unprocessable(STEP_TIMER.to_owned())),
        CancelOutcome::NotFound => Err(deps.not_found(RowId::Message(id))),
    }
}

fn too_late(cause: TooLate) -> ApiError {
    let advice = "check with the receiver, then run `forebay message resolve ID --as retry|published|failed`";
    let reason = match &cause {
        TooLate::NotPending(MessageState::Uncertain) => format!("the outcome of its last attempt is unknown: {advice}"),
        TooLate::NotPending(state) => format!("the message is {state}"),
        TooLate::MayHaveArrived(state) => {
            format!("the message is {state}, and the outcome of an earlier attempt is unknown: {advice}")
        }
    };
    ApiError::in_state(codes::TOO_LATE, cause.state().as_str(), format!("too late to cancel or reschedule: {reason}"))
}

async fn reschedule(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<MessageId>,
    JsonBody(request): JsonBody<api::Reschedule>,
) -> Reply<api::MessageDetail> {
    let now = deps.env.now();
    let api::Reschedule { due_at, delay_ms } = request;
    let due = parse_due(due_at, delay_ms, now)?.ok_or(TimeError::NotExactlyOne)?;
    let result = match due {
        Due::At(due_at) => deps.store.messages().reschedule(id, due_at).await?,
        Due::After(delay) => deps.store.messages().delay(id, delay, now).await?,
    };
    match result {
        RescheduleOutcome::Rescheduled { .. } => {}
        RescheduleOutcome::TooLate(state) => return Err(too_late(state)),
        RescheduleOutcome::StepTimer => return Err(ApiError::Unprocessable(STEP_TIMER.to_owned())),
        RescheduleOutcome::NotFound => return Err(deps.not_found(RowId::Message(id))),
    }
    Ok(Json(redact::message(&caller, find(&deps, id).await?.detail)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RedriveOptions {
    /// Also redrive the messages of a cancelled chain and of its descendants.
    #[serde(default)]
    include_cancelled: bool,
    /// Only report the messages that would be skipped as `forbidden` or `run_cancelled`.
    #[serde(default)]
    dry_run: bool,
}

async fn redrive(
    State(deps): Deps,
    caller: Caller,
    Query(options): Query<RedriveOptions>,
    JsonBody(ids): JsonBody<Ids<MessageId>>,
) -> Reply<api::BatchResult> {
    let batch = Batch::confine(&deps, &caller, ids, RowId::Message).await?;
    let mut batch = batch.retain(|id| check_message(&deps, &caller, id, MessageChange::Redrive)).await?;
    if !options.include_cancelled {
        // If the run or an ancestor was cancelled, its failed messages are skipped, so that a bulk redrive does not
        // revive work that somebody has stopped.
        let chains = deps.store.runs().cancelled_chains_of(&batch.ids).await?;
        batch = batch.retain(|id| ready(chains.get(&id).map_or(Ok(()), |chain| Err(left_out(*chain))))).await?;
    }
    if options.dry_run {
        let outcomes = vec![(); batch.ids.len()];
        return Ok(Json(batch.summarize(outcomes, |_, ()| Ok(()))));
    }
    let outcomes = deps.store.messages().redrive(batch.ids.clone(), deps.env.now()).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_redrive(&deps, id, outcome))))
}

fn check_redrive(deps: &AdminDeps, id: MessageId, outcome: RedriveOutcome) -> Result<(), ApiError> {
    match outcome {
        RedriveOutcome::Redriven { .. } => Ok(()),
        RedriveOutcome::NotDead(state) => {
            let message = format!("only a failed message can be redriven, and this one's state is `{state}`");
            Err(ApiError::in_state(codes::NOT_FAILED, state.as_str(), message))
        }
        RedriveOutcome::Expired(at) => {
            Err(ApiError::new(codes::EXPIRED, format!("the message expired at {at} and cannot be redriven")))
        }
        RedriveOutcome::NotFound => Err(deps.not_found(RowId::Message(id))),
    }
}

/// Requested due time of a message.
pub(super) enum Due {
    At(Timestamp),
    /// Relative to the time of the request.
    After(Duration),
}

/// Why a message's due time or expiry is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum TimeError {
    #[error("specify exactly one of `due_at` and `delay_ms`")]
    NotExactlyOne,
    #[error("the time must not be before 1970")]
    BeforeEpoch,
    #[error("the time must be less than ten years in the future")]
    TooFar,
}

impl From<TimeError> for ApiError {
    fn from(error: TimeError) -> Self {
        Self::Unprocessable(error.to_string())
    }
}

/// Validates the fields `due_at` and `delay_ms`. Returns `None` if neither is set.
pub(super) fn parse_due(
    due_at: Option<Timestamp>,
    delay_ms: Option<u64>,
    now: Timestamp,
) -> Result<Option<Due>, TimeError> {
    match (due_at, delay_ms.map(Duration::from_millis)) {
        (Some(_), Some(_)) => Err(TimeError::NotExactlyOne),
        (Some(time), None) => Ok(Some(Due::At(check_time(time, now)?))),
        (None, Some(delay)) if delay > DELAY_MAX => Err(TimeError::TooFar),
        (None, delay) => Ok(delay.map(Due::After)),
    }
}

/// Checks that a time is within the same range as the times that a pack's code may give its messages.
pub(super) fn check_time(time: Timestamp, now: Timestamp) -> Result<Timestamp, TimeError> {
    match time {
        time if time.as_millis() < 0 => Err(TimeError::BeforeEpoch),
        time if time > now + DELAY_MAX => Err(TimeError::TooFar),
        time => Ok(time),
    }
}

pub(super) async fn find(deps: &AdminDeps, id: MessageId) -> Result<StoredMessage, ApiError> {
    deps.store.queries().message(id).await?.ok_or_else(|| deps.not_found(RowId::Message(id)))
}
