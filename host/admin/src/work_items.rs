//! Handlers for inspecting, skipping and replaying WorkItems.

use std::num::NonZeroU32;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use bytes::Bytes;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{Replay, ReplayOutcome, RowId, WorkItemDetail};

use super::batch::Batch;
use super::error::ApiError;
use super::parameters::{Parameters, PathId};
use super::scope::Caller;
use super::{AdminDeps, Stage, wire};

pub(super) async fn show(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<WorkItemId>,
) -> Result<Json<wire::WorkItem>, ApiError> {
    Ok(Json(find(&deps, id).await?.into()))
}

pub(super) async fn journal(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<WorkItemId>,
) -> Result<Json<wire::Journal>, ApiError> {
    find(&deps, id).await?;
    Ok(Json(deps.store.journal(id).await?.into()))
}

/// Skips a dead WorkItem to unblock its lane.
pub(super) async fn skip(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<WorkItemId>,
) -> Result<Json<wire::WorkItem>, ApiError> {
    let skipped = deps.store.skip_dead(id).await?;
    let item = find(&deps, id).await?;
    if !skipped {
        return Err(ApiError::NotSkippable(item.state));
    }
    Ok(Json(item.into()))
}

/// Replays a finished WorkItem as a new one. Repeating the request returns the same replay.
pub(super) async fn replay(
    State(deps): State<AdminDeps>,
    caller: Caller,
    PathId(id): PathId<WorkItemId>,
    parameters: Parameters,
) -> Result<Json<wire::Replay>, ApiError> {
    let (generation, from_start) = parse_replay_options(&caller, parameters)?;
    let outcome = submit_replays(&deps, &[id], generation, from_start).await?.pop().unwrap_or(ReplayOutcome::NotFound);
    let child = check_replay(&deps, id, generation, outcome)?;
    let already_replayed = outcome == ReplayOutcome::AlreadyReplayed(child);
    Ok(Json(wire::Replay { already_replayed, work_item: find(&deps, child).await?.into() }))
}

pub(super) async fn replay_batch(
    State(deps): State<AdminDeps>,
    caller: Caller,
    parameters: Parameters,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::BatchResult>, ApiError> {
    let (generation, from_start) = parse_replay_options(&caller, parameters)?;
    let batch = Batch::parse(&deps, &caller, body, RowId::WorkItem).await?;
    let outcomes = submit_replays(&deps, &batch.ids, generation, from_start).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_replay(&deps, id, generation, outcome))))
}

fn parse_replay_options(
    caller: &Caller,
    mut parameters: Parameters,
) -> Result<(Option<GenerationNumber>, bool), ApiError> {
    let generation = parameters.take("generation")?.map(|number: NonZeroU32| GenerationNumber(number.get()));
    let from_start = parameters.take("from_start")?.unwrap_or(false);
    parameters.finish()?;
    if generation.is_some() {
        caller.require_host("choose the generation")?;
    }
    Ok((generation, from_start))
}

async fn submit_replays(
    deps: &AdminDeps,
    parents: &[WorkItemId],
    generation: Option<GenerationNumber>,
    from_start: bool,
) -> Result<Vec<ReplayOutcome>, ApiError> {
    let now = deps.env.now();
    let request = |&parent: &WorkItemId| Replay {
        parent,
        child: WorkItemId::new(now, deps.env.id_entropy()),
        generation,
        from_start,
        now,
    };
    let outcomes = deps.store.replay(parents.iter().map(request).collect()).await?;
    // A named generation may have retired. One request suffices, because it triggers a full reconciliation.
    let stage = deps.stage.borrow().clone();
    let created = outcomes.iter().find(|outcome| matches!(outcome, ReplayOutcome::Replayed(_)));
    if let (Stage::Serving { supervisor, .. }, Some(ReplayOutcome::Replayed(child))) = (stage, created) {
        let item = find(deps, *child).await?;
        supervisor.request_load(&item.pack, item.generation);
    }
    Ok(outcomes)
}

/// Returns the child of `id`, or the reason why it has none.
fn check_replay(
    deps: &AdminDeps,
    id: WorkItemId,
    generation: Option<GenerationNumber>,
    outcome: ReplayOutcome,
) -> Result<WorkItemId, ApiError> {
    match outcome {
        ReplayOutcome::Replayed(child) | ReplayOutcome::AlreadyReplayed(child) => Ok(child),
        ReplayOutcome::NotFinished(state) => Err(ApiError::NotFinished(state)),
        ReplayOutcome::Fenced(at) => Err(ApiError::LegacyReplay(wire::rfc3339(at))),
        ReplayOutcome::NoGeneration => {
            Err(generation.map_or(ApiError::NoActiveGeneration, ApiError::UnknownGeneration))
        }
        ReplayOutcome::NotFound => Err(deps.work_item_not_found(id)),
    }
}

async fn find(deps: &AdminDeps, id: WorkItemId) -> Result<WorkItemDetail, ApiError> {
    deps.store.work_item(id).await?.ok_or_else(|| deps.work_item_not_found(id))
}
