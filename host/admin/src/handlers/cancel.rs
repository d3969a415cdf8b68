//! Cancels runs, one at a time or in batches.
//!
//! The store first commits the cancellation. A flow may then compensate, unless the request passes `force`. Ending the
//! run's pending steps and its children is the wind-down, which takes further transactions. The request does the first
//! few, and a background task does the rest.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_store::{CancelMode, CancelRunOutcome, RowId};
use serde::Deserialize;
use utoipa::IntoParams;

use super::runs;
use crate::batch::{Batch, Ids};
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Query, Reply};
use crate::operation::{Class, Operation, post};
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights::check_cancel;

/// Number of pages of steps and children that a request ends before it responds. A background task ends the rest.
const WIND_DOWN_PAGES_MAX: usize = 4;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        post("/api/v1/runs/{id}/cancel", "cancel_run", cancel)
            .requires(Role::Operate, Scope::Run)
            // An application's token may also cancel the runs that it could have started, but not with `force`.
            .admits_starters()
            .class(Class::Application)
            .option("force", Role::Operate, Scope::Host)
            .audit_values(&["force"])
            .summary("Cancels a run and all its descendants")
            .description("The run is `cancelling` until its flow has compensated. This operation is idempotent.")
            .errors(&[codes::ALREADY_ENDED, codes::CONFLICT]),
        post("/api/v1/runs/cancel", "cancel_runs", cancel_batch)
            .requires(Role::Operate, Scope::Handler)
            .option("force", Role::Operate, Scope::Host)
            .audit_values(&["ids", "force"])
            .summary("Cancels a batch of runs and their descendants")
            .description("Cancel runs whose state is `blocked` first, or they start when those ahead of them end.")
            .skips(&[codes::NOT_FOUND, codes::FORBIDDEN, codes::ALREADY_ENDED, codes::CONFLICT]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct CancelOptions {
    /// End the run at once, without letting its flow compensate.
    #[serde(default)]
    force: bool,
}

impl CancelOptions {
    fn mode(&self) -> CancelMode {
        if self.force { CancelMode::Force } else { CancelMode::Compensate }
    }
}

async fn cancel(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(options): Query<CancelOptions>,
) -> Reply<api::Run> {
    // A tenant's token may cancel only a run that one of the tenant's tokens has started.
    check_cancel(&deps, &caller, id).await?;
    check(&deps, id, submit(&deps, vec![id], options.mode()).await?[0])?;
    Ok(Json(runs::resource(deps, caller, id).await?))
}

async fn cancel_batch(
    State(deps): Deps,
    caller: Caller,
    Query(options): Query<CancelOptions>,
    JsonBody(ids): JsonBody<Ids<WorkItemId>>,
) -> Reply<api::BatchResult> {
    let batch = Batch::confine(&deps, &caller, ids, RowId::WorkItem).await?;
    let batch = batch.retain(|id| check_cancel(&deps, &caller, id)).await?;
    let outcomes = submit(&deps, batch.ids.clone(), options.mode()).await?;
    Ok(Json(batch.summarize(outcomes, |id, outcome| check(&deps, id, outcome))))
}

async fn submit(deps: &AdminDeps, ids: Vec<WorkItemId>, mode: CancelMode) -> Result<Vec<CancelRunOutcome>, ApiError> {
    let outcomes = deps.store.runs().cancel(ids, mode, deps.env.now()).await?;
    for _ in 0..WIND_DOWN_PAGES_MAX {
        // The cancellation is already durable, and the background task continues the wind-down, so an error is ignored.
        if !deps.store.runs().wind_down(deps.env.now()).await.unwrap_or(false) {
            break;
        }
    }
    Ok(outcomes)
}

/// Converts the outcome for one run into its result.
fn check(deps: &AdminDeps, id: WorkItemId, outcome: CancelRunOutcome) -> Result<(), ApiError> {
    match outcome {
        CancelRunOutcome::Cancelled | CancelRunOutcome::Cancelling => Ok(()),
        CancelRunOutcome::TooLate => Err(ApiError::new(codes::ALREADY_ENDED, "too late to cancel: the run has ended")),
        // The host cannot stop a legacy worker.
        CancelRunOutcome::Fenced => Err(ApiError::new(
            codes::CONFLICT,
            "a legacy worker holds the run's event, or has finished it: see `forebay cutover`",
        )),
        CancelRunOutcome::NotFound => Err(deps.not_found(RowId::WorkItem(id))),
    }
}
