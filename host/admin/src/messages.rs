//! Handlers for listing, inspecting, cancelling, rescheduling, redriving and resolving messages.
//!
//! A message cannot be cancelled or rescheduled after Publish Admission.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use forebay_core::model::ids::{EventId, MessageId};
use forebay_core::model::message::MessageState;
use forebay_core::model::time::Timestamp;
use forebay_store::{
    CancelOutcome, MessageDetail, MessageFilter, RedriveOutcome, RescheduleOutcome, Resolution, ResolveOutcome, RowId,
};
use futures_util::future::try_join_all;

use super::batch::Batch;
use super::error::ApiError;
use super::parameters::{Parameters, PathId, parse_json};
use super::scope::Caller;
use super::{AdminDeps, wire};

/// Maximum delay. Guards against values given in the wrong unit.
const DELAY_MAX: Duration = Duration::from_secs(10 * 366 * 86_400);
const TOO_FAR: &str = "the time must be less than ten years in the future";
const ONE_DUE_TIME: &str = "specify exactly one of `due_at` and `delay_ms`";

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::List<wire::MessageSummary>>, ApiError> {
    let (since, until) = parameters.take_time_range()?;
    let filter = MessageFilter {
        tenant: parameters.take("tenant")?,
        destination: parameters.take("destination")?,
        since,
        until,
        event_type: parameters.take("type")?,
        key: parameters.take("key")?,
        failure: parameters.take("failure")?,
        state: parameters.take_enum("state", &MessageState::ALL, MessageState::as_str)?,
        event_id: parameters.take::<EventId>("event")?,
    };
    let page = parameters.take_page()?;
    parameters.finish()?;
    Ok(Json(deps.store.list_messages(&filter, page).await?.into()))
}

pub(super) async fn show(
    State(deps): State<AdminDeps>,
    caller: Caller,
    PathId(id): PathId<MessageId>,
) -> Result<Json<wire::MessageDetail>, ApiError> {
    detail(&deps, &caller, id).await
}

pub(super) async fn cancel(
    State(deps): State<AdminDeps>,
    caller: Caller,
    PathId(id): PathId<MessageId>,
) -> Result<Json<wire::MessageDetail>, ApiError> {
    let outcome = deps.store.cancel(id, deps.env.now()).await?;
    check_cancel(&deps, id, outcome)?;
    detail(&deps, &caller, id).await
}

pub(super) async fn cancel_batch(
    State(deps): State<AdminDeps>,
    caller: Caller,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::BatchResult>, ApiError> {
    let batch = Batch::parse(&deps, &caller, body, RowId::Message).await?;
    // Concurrent requests share a commit.
    let outcomes = try_join_all(batch.ids.iter().map(|id| deps.store.cancel(*id, deps.env.now()))).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_cancel(&deps, id, outcome))))
}

fn check_cancel(deps: &AdminDeps, id: MessageId, outcome: CancelOutcome) -> Result<(), ApiError> {
    match outcome {
        CancelOutcome::Cancelled | CancelOutcome::AlreadyCancelled => Ok(()),
        CancelOutcome::TooLate(state) => Err(ApiError::TooLate(state)),
        CancelOutcome::NotFound => Err(deps.message_not_found(id)),
    }
}

pub(super) async fn reschedule(
    State(deps): State<AdminDeps>,
    caller: Caller,
    PathId(id): PathId<MessageId>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::MessageDetail>, ApiError> {
    let now = deps.env.now();
    let wire::Reschedule { due_at, delay_ms } = parse_json(body)?;
    let due = parse_due(due_at.as_deref(), delay_ms, now).map_err(ApiError::Unprocessable)?;
    let result = match due.ok_or_else(|| ApiError::Unprocessable(ONE_DUE_TIME.to_owned()))? {
        Due::At(due_at) => deps.store.reschedule(id, due_at).await?,
        Due::After(delay) => deps.store.delay(id, delay, now).await?,
    };
    match result {
        RescheduleOutcome::Rescheduled { .. } => {}
        RescheduleOutcome::TooLate(state) => return Err(ApiError::TooLate(state)),
        RescheduleOutcome::NotFound => return Err(deps.message_not_found(id)),
    }
    detail(&deps, &caller, id).await
}

/// Schedules a dead message for redelivery.
pub(super) async fn redrive(
    State(deps): State<AdminDeps>,
    caller: Caller,
    PathId(id): PathId<MessageId>,
) -> Result<Json<wire::MessageDetail>, ApiError> {
    let results = deps.store.redrive(vec![id], deps.env.now()).await?;
    check_redrive(&deps, id, results.first().copied().unwrap_or(RedriveOutcome::NotFound))?;
    detail(&deps, &caller, id).await
}

pub(super) async fn redrive_batch(
    State(deps): State<AdminDeps>,
    caller: Caller,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::BatchResult>, ApiError> {
    let batch = Batch::parse(&deps, &caller, body, RowId::Message).await?;
    let outcomes = deps.store.redrive(batch.ids.clone(), deps.env.now()).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_redrive(&deps, id, outcome))))
}

fn check_redrive(deps: &AdminDeps, id: MessageId, outcome: RedriveOutcome) -> Result<(), ApiError> {
    match outcome {
        RedriveOutcome::Redriven { .. } => Ok(()),
        RedriveOutcome::NotDead(state) => Err(ApiError::NotDead(state)),
        RedriveOutcome::Expired(at) => Err(ApiError::Expired(wire::rfc3339(at))),
        RedriveOutcome::NotFound => Err(deps.message_not_found(id)),
    }
}

/// Records the outcome of an uncertain message.
pub(super) async fn resolve(
    State(deps): State<AdminDeps>,
    caller: Caller,
    PathId(id): PathId<MessageId>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::MessageDetail>, ApiError> {
    let request: wire::Resolve = parse_json(body)?;
    let resolution = Resolution::ALL.into_iter().find(|resolution| resolution.as_str() == request.resolution);
    let resolution =
        resolution.ok_or_else(|| ApiError::Invalid("`as` must be one of retry, published, dead".to_owned()))?;
    match deps.store.resolve(id, resolution, deps.env.now()).await? {
        ResolveOutcome::Resolved => {}
        ResolveOutcome::NotUncertain(state) => return Err(ApiError::NotUncertain(state)),
        ResolveOutcome::NotFound => return Err(deps.message_not_found(id)),
    }
    detail(&deps, &caller, id).await
}

/// Requested due time of a message.
pub(super) enum Due {
    At(Timestamp),
    /// Relative to the time of the request.
    After(Duration),
}

/// Validates the fields `due_at` and `delay_ms`. Returns `None` if neither is set.
pub(super) fn parse_due(due_at: Option<&str>, delay_ms: Option<u64>, now: Timestamp) -> Result<Option<Due>, String> {
    match (due_at, delay_ms.map(Duration::from_millis)) {
        (Some(_), Some(_)) => Err(ONE_DUE_TIME.to_owned()),
        (Some(text), None) => Ok(Some(Due::At(parse_time("due_at", text, now)?))),
        (None, Some(delay)) if delay > DELAY_MAX => Err(TOO_FAR.to_owned()),
        (None, delay) => Ok(delay.map(Due::After)),
    }
}

/// Parses the time in `field`. It has the same range as in guest output.
pub(super) fn parse_time(field: &str, text: &str, now: Timestamp) -> Result<Timestamp, String> {
    let time: jiff::Timestamp =
        text.parse().map_err(|_| format!("`{field}` must be an RFC 3339 time, like 2030-01-31T08:00:00Z"))?;
    match Timestamp::from_millis(time.as_millisecond()) {
        time if time.as_millis() < 0 => Err("the time must not be before 1970".to_owned()),
        time if time > now + DELAY_MAX => Err(TOO_FAR.to_owned()),
        time => Ok(time),
    }
}

/// Returns a message as the caller may see it.
///
/// A tenant gets no response excerpts from a shared destination. Their masking would confirm guesses at its credential.
async fn detail(deps: &AdminDeps, caller: &Caller, id: MessageId) -> Result<Json<wire::MessageDetail>, ApiError> {
    let message = find(deps, id).await?;
    let is_hidden = !caller.manages(&message.summary.entry.destination);
    let mut detail = wire::MessageDetail::from(message);
    if is_hidden {
        detail.attempts.iter_mut().for_each(|attempt| attempt.response.clear());
    }
    Ok(Json(detail))
}

pub(super) async fn find(deps: &AdminDeps, id: MessageId) -> Result<MessageDetail, ApiError> {
    deps.store.message(id).await?.ok_or_else(|| deps.message_not_found(id))
}
