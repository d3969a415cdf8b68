//! Runs, which the host stores as WorkItems.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{Replay, ReplayOutcome, RowId};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::batch::{Batch, Ids};
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Query, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/work-items/{id}", "show_work_item", show)
            .requires(Role::Read, Scope::WorkItem)
            .summary("Returns a run"),
        get("/api/v1/work-items/{id}/journal", "show_journal", journal)
            .requires(Role::Read, Scope::WorkItem)
            .summary("Returns the state that a run saw, and the requests and responses of its steps"),
        post("/api/v1/work-items/{id}/skip", "skip_work_item", skip)
            .requires(Role::Operate, Scope::WorkItem)
            .summary("Skips a dead run to unblock its lane")
            .errors(&[codes::NOT_SKIPPABLE]),
        post("/api/v1/work-items/{id}/replay", "replay_work_item", replay)
            .requires(Role::Operate, Scope::WorkItem)
            .audit_values(&["generation", "from_start"])
            .summary("Replays a finished run as a new run, at most once")
            .errors(&[codes::NOT_FINISHED, codes::LEGACY_REPLAY, codes::NO_GENERATION]),
        post("/api/v1/work-items/replay", "replay_work_items", replay_batch)
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["ids", "generation", "from_start"])
            .summary("Replays a batch of runs in the given order, each at most once")
            .description("For source order, sort the events of a search by `position` and send their `run_ids`."),
    ]
}

async fn show(State(deps): Deps, Path(id): Path<WorkItemId>) -> Reply<api::Run> {
    Ok(Json(find(&deps, id).await?))
}

async fn journal(State(deps): Deps, Path(id): Path<WorkItemId>) -> Reply<api::Journal> {
    find(&deps, id).await?;
    Ok(Json(deps.store.journal(id).await?.into()))
}

async fn skip(State(deps): Deps, Path(id): Path<WorkItemId>) -> Reply<api::Run> {
    let skipped = deps.store.skip_dead(id).await?;
    let item = find(&deps, id).await?;
    if !skipped {
        return Err(ApiError::NotSkippable(item.state));
    }
    Ok(Json(item))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ReplayOptions {
    /// Pack generation that runs the replay. Defaults to the active one.
    generation: Option<GenerationNumber>,
    /// Send every step again instead of reusing those that a dead run completed.
    #[serde(default)]
    from_start: bool,
}

impl ReplayOptions {
    fn check(&self, caller: &Caller) -> Result<(), ApiError> {
        if self.generation.is_some() { caller.require_host("choose the generation") } else { Ok(()) }
    }
}

async fn replay(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(options): Query<ReplayOptions>,
) -> Reply<api::Replay> {
    options.check(&caller)?;
    let ReplayOptions { generation, from_start } = options;
    let outcome = submit_replays(&deps, &[id], generation, from_start).await?.pop().unwrap_or(ReplayOutcome::NotFound);
    let child = check_replay(&deps, id, generation, outcome)?;
    let already_replayed = outcome == ReplayOutcome::AlreadyReplayed(child);
    Ok(Json(api::Replay { already_replayed, run: find(&deps, child).await? }))
}

async fn replay_batch(
    State(deps): Deps,
    caller: Caller,
    Query(options): Query<ReplayOptions>,
    JsonBody(ids): JsonBody<Ids<WorkItemId>>,
) -> Reply<api::BatchResult> {
    options.check(&caller)?;
    let ReplayOptions { generation, from_start } = options;
    let batch = Batch::confine(&deps, &caller, ids, RowId::WorkItem).await?;
    let outcomes = submit_replays(&deps, &batch.ids, generation, from_start).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check_replay(&deps, id, generation, outcome))))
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
    let created = outcomes.iter().find(|outcome| matches!(outcome, ReplayOutcome::Replayed(_)));
    if let (Ok(services), Some(ReplayOutcome::Replayed(child))) = (deps.services(), created) {
        let item = find(deps, *child).await?;
        services.supervisor.request_load(&item.pack, item.generation);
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
        ReplayOutcome::Fenced(at) => Err(ApiError::LegacyReplay(at)),
        ReplayOutcome::NoGeneration => {
            Err(generation.map_or(ApiError::NoActiveGeneration, ApiError::UnknownGeneration))
        }
        ReplayOutcome::NotFound => Err(deps.not_found(RowId::WorkItem(id))),
    }
}

async fn find(deps: &AdminDeps, id: WorkItemId) -> Result<api::Run, ApiError> {
    deps.store.work_item(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))
}
