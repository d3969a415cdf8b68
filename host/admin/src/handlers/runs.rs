//! Runs, which the host stores as WorkItems.

use axum::extract::State;
use axum::{Extension, Json};
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step;
use forebay_store::{Replay, ReplayOutcome, RowId};
use forebay_supervisor::{ReplayForecast, repeated_anew};
use serde::Deserialize;
use utoipa::IntoParams;

use super::packs::PACK_TIMEOUT;
use crate::audit::AuditDetails;
use crate::batch::{Batch, Ids};
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Query, Reply, WaitTime};
use crate::operation::{Operation, get, post};
use crate::scope::{Caller, Role, Scope, check_pack, is_application_run};
use crate::{redact, tenant_rights};

const JOURNAL_PRUNED: &str = "the journal is older than `retention.journals_days` and has been deleted, so a replay \
    would repeat all of its writes: if that is safe, pass `allow_repeats` (--allow-repeats) and no `from_step`";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/runs/{id}", "show_run", show_run)
            .requires(Role::Monitor, Scope::Run)
            .audit_values(&[])
            .admits_starters()
            .waits()
            .large()
            .summary("Returns a run, and optionally waits for its end"),
        get("/api/v1/executions/{id}", "show_execution", show)
            .requires(Role::Monitor, Scope::Run)
            .audit_values(&["journal", "from_step"])
            .option("journal", Role::Read, Scope::Run)
            .large()
            .summary("Returns one execution of a run, with its steps, children and log"),
        post("/api/v1/runs/{id}/skip", "skip_run", skip)
            .requires(Role::Operate, Scope::Run)
            .summary("Skips a failed run to unblock its lane")
            .errors(&[codes::NOT_SKIPPABLE]),
        post("/api/v1/runs/replay", "replay_runs", replay)
            .requires(Role::Operate, Scope::Handler)
            .option("generation", Role::Operate, Scope::Host)
            .option("from_start", Role::Operate, Scope::Host)
            .option("from_step", Role::Operate, Scope::Host)
            .option("allow_repeats", Role::Operate, Scope::Host)
            .option("same_writes", Role::Operate, Scope::Host)
            .option("include_cancelled", Role::Operate, Scope::Host)
            .audit_values(&["ids", "generation", "from_start", "from_step", "allow_repeats", "same_writes", "include_cancelled", "dry_run"])
            .timeout(PACK_TIMEOUT)
            .summary("Replays finished runs as new runs, in the given order and each at most once")
            .description(
                "For source order, sort the events of a search by `position` and send their `run_ids`. A replay that \
                 takes over steps is accepted without running its flow, and later fails as `repeated_write` rather than \
                 repeat one. A dry run does run the flow, and reports such a replay as `would_repeat`.",
            )
            .skips(&[
                codes::NOT_FOUND,
                codes::FORBIDDEN,
                codes::NOT_FINISHED,
                codes::WOULD_REPEAT,
                codes::RUN_CANCELLED,
                codes::NOT_REPLAYABLE,
                codes::LEGACY_REPLAY,
                codes::NO_GENERATION,
                codes::QUOTA_EXCEEDED,
            ]),
    ]
}

#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ShowOptions {
    /// Include the state that the run saw, and the complete requests and responses of a page of its steps.
    #[serde(default)]
    journal: bool,
    /// Return the page that begins at this step, in `steps` and in the journal.
    from_step: Option<u32>,
    /// Return the page of `children` that begins at this step.
    from_child: Option<u32>,
}

async fn show_run(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(wait): Query<WaitTime>,
) -> Reply<api::Run> {
    let has_waited = wait.duration()?.is_some();
    let run = resource(deps.clone(), caller, id).await?;
    // The run may have ended just after the wait.
    if has_waited && run.status.is_terminal() {
        deps.store.runs().wait_durable().await?;
    }
    Ok(Json(run))
}

async fn show(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(options): Query<ShowOptions>,
) -> Reply<api::ExecutionDetail> {
    let mut detail = detail(&deps, &caller, find(&deps, id).await?, &options).await?;
    if caller.only_monitors() {
        redact::run_payloads(&mut detail.execution);
        detail.response = None;
        for child in &mut detail.children {
            child.source_key = None;
        }
    }
    Ok(Json(detail))
}

/// Returns the run of the execution `id`.
pub(super) async fn resource(deps: AdminDeps, caller: Caller, id: WorkItemId) -> Result<api::Run, ApiError> {
    let mut last = find_last(&deps, id).await?;
    redact::run(&deps, &caller, &mut last);
    if caller.only_monitors() && !(caller.has_role(Role::Send) && is_application_run(&deps, id).await?) {
        redact::run_payloads(&mut last);
    }
    Ok(api::Run {
        id: last.chain_id.unwrap_or(last.id),
        tenant: last.tenant,
        pack: last.pack,
        flow: last.route,
        status: last.status,
        result: last.result,
        error: last.failure,
        waiting: None,
        progress: None,
        created_at: last.created_at,
        finished_at: last.finished_at,
        execution_id: last.id,
    })
}

/// Returns the run resource as `caller` may see it (RUN-3).
async fn detail(
    deps: &AdminDeps,
    caller: &Caller,
    mut run: api::Execution,
    options: &ShowOptions,
) -> Result<api::ExecutionDetail, ApiError> {
    let store = &deps.store;
    let id = run.id;
    let mut last_successor = None;
    if run.continued {
        last_successor = Some(store.runs().last_successor(id).await?).filter(|last| *last != id);
    }
    // Read after the run, so that one that has ended is never shown without its last lines.
    let logs = store.journals().logs(id).await?;
    if let Some(start) = options.from_step
        && !run.journal_pruned
    {
        run.steps = store.journals().step_summaries(id, start).await?;
    }
    let (children, next_child) = match run.child_count {
        0 => Default::default(),
        _ => store.journals().children(id, options.from_child.unwrap_or(0)).await?,
    };
    let mut response = None;
    if let Some(number) = run.response_step
        && let Some(step) = store.journals().steps(id, number..number + 1).await?.pop()
        && let step::Operation::Respond(given) = &step.operation
    {
        response = Some(given.into());
    }
    let mut journal = None;
    if options.journal {
        // A journal has the settings and the state that the run saw.
        check_pack(deps, caller, &run.pack)?;
        let start = options.from_step.unwrap_or(0);
        let steps = if run.journal_pruned { Vec::new() } else { store.journals().step_page(id, start).await? };
        journal = Some(api::Journal::new(store.journals().head(id).await?.input, steps, run.step_count));
    }
    let mut detail = api::ExecutionDetail {
        execution: run,
        latest_execution: last_successor,
        response,
        children,
        next_child,
        logs,
        journal,
    };
    redact::run_detail(deps, caller, &mut detail);
    Ok(detail)
}

async fn skip(State(deps): Deps, caller: Caller, Path(id): Path<WorkItemId>) -> Reply<api::Run> {
    let skipped = deps.store.work().skip_dead(id).await?;
    let item = find(&deps, id).await?;
    if !skipped {
        let status = item.status.as_str();
        let message =
            format!("only a failed run that blocks its lane can be skipped, and this one's status is `{status}`");
        return Err(ApiError::in_state(codes::NOT_SKIPPABLE, status, message));
    }
    Ok(Json(resource(deps, caller, id).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ReplayOptions {
    /// Pack generation that runs the replay. Defaults to the active one.
    generation: Option<GenerationNumber>,
    /// Send every step again instead of reusing those that a failed run completed.
    #[serde(default)]
    from_start: bool,
    /// Take over only the steps before the one with this number, even from a run that has succeeded.
    from_step: Option<u32>,
    /// Let the replays repeat writes that have succeeded. `from_start` does not imply this.
    #[serde(default)]
    allow_repeats: bool,
    /// Keep the recorded result of a request if only its headers, query, body or API version have changed.
    #[serde(default)]
    same_writes: bool,
    /// Also replay the runs of a cancelled chain and of its descendants.
    #[serde(default)]
    include_cancelled: bool,
    /// Only report what would happen.
    #[serde(default)]
    dry_run: bool,
}

async fn replay(
    State(deps): Deps,
    caller: Caller,
    Query(options): Query<ReplayOptions>,
    JsonBody(ids): JsonBody<Ids<WorkItemId>>,
) -> Result<(Option<Extension<AuditDetails>>, Json<api::Replays>), ApiError> {
    let ReplayOptions { generation, allow_repeats: allows_repeats, same_writes, dry_run, .. } = options;
    let includes_cancelled = options.include_cancelled;
    let from_step = if options.from_start { Some(0) } else { options.from_step };
    let batch = Batch::confine(&deps, &caller, ids, RowId::WorkItem).await?;
    let batch = batch.retain(|id| tenant_rights::check_replay(&deps, &caller, id)).await?;
    let now = deps.env.now();
    let requests = Vec::from_iter(batch.ids.iter().map(|&parent| {
        let child = WorkItemId::new(now, deps.env.id_entropy());
        Replay { parent, child, generation, from_step, allows_repeats, same_writes, includes_cancelled, now }
    }));
    let outcomes = match dry_run {
        true => deps.services()?.supervisor.dry_runner().forecast_replays(requests).await?,
        false => submit_replays(&deps, requests).await?.into_iter().map(ReplayForecast::Decided).collect(),
    };
    let over_quota = ReplayForecast::Decided(ReplayOutcome::OverQuota);
    if !outcomes.is_empty() && outcomes.iter().all(|outcome| *outcome == over_quota) {
        return Err(ApiError::QuotaExceeded);
    }
    let conflicts = conflicts(&deps, &batch.ids, &outcomes, from_step.unwrap_or(0)).await?;
    let unchecked = outcomes.iter().filter(|outcome| **outcome == ReplayForecast::Unknown).count();
    let mut replays = Vec::new();
    let result = batch.summarize(outcomes, |id, outcome| {
        let outcome = match outcome {
            ReplayForecast::Clear | ReplayForecast::Unknown => return Ok(()),
            ReplayForecast::Stops(conflict) => ReplayOutcome::WouldRepeat(conflict.step),
            ReplayForecast::Decided(outcome) => outcome,
        };
        let (code, message) = match outcome {
            ReplayOutcome::Replayed(run_id) | ReplayOutcome::AlreadyReplayed(run_id) => {
                let already_replayed = outcome == ReplayOutcome::AlreadyReplayed(run_id);
                replays.push(api::Replay { replay_of: id, run_id, already_replayed });
                return Ok(());
            }
            ReplayOutcome::Cancelled(chain) => return Err(super::cancel::left_out(chain)),
            ReplayOutcome::OverQuota => return Err(ApiError::QuotaExceeded),
            ReplayOutcome::NotFound => return Err(deps.not_found(RowId::WorkItem(id))),
            ReplayOutcome::NotFinished(state) if state.is_terminal() => {
                (codes::NOT_FINISHED, "a write of the run is still in flight: try again when it has ended".to_owned())
            }
            ReplayOutcome::NotFinished(_) => {
                (codes::NOT_FINISHED, "the run has not ended, so it cannot be replayed".to_owned())
            }
            ReplayOutcome::Fenced(at) => (
                codes::LEGACY_REPLAY,
                format!(
                    "the event was replayed under the legacy protocol at {at}, so its runs cannot be replayed again"
                ),
            ),
            ReplayOutcome::NoGeneration => (
                codes::NO_GENERATION,
                match generation {
                    Some(number) => format!("the pack has no generation {number}: see `forebay pack show`"),
                    None => "the pack has no active generation: activate one, or name the generation to replay on"
                        .to_owned(),
                },
            ),
            ReplayOutcome::WouldRepeat(step) => (
                codes::WOULD_REPEAT,
                format!(
                    "the replay could repeat step {step}, a write that has succeeded, and every later step: if that is \
                     safe, pass `allow_repeats` (--allow-repeats)"
                ),
            ),
            ReplayOutcome::JournalPruned => (codes::WOULD_REPEAT, JOURNAL_PRUNED.to_owned()),
            ReplayOutcome::Signal => (
                codes::NOT_REPLAYABLE,
                "the event is a signal, which has no flow to replay: send a new one with `forebay run signal`"
                    .to_owned(),
            ),
        };
        Err(ApiError::new(code, message))
    });
    let shown =
        (!conflicts.is_empty()).then(|| Extension(AuditDetails(vec![("conflicts", conflicts.len().to_string())])));
    Ok((shown, Json(api::Replays { result, replays, conflicts, unchecked })))
}

/// Describes the first writes that could be repeated. They contain only what a flow sends, which its journal shows too.
async fn conflicts(
    deps: &AdminDeps,
    ids: &[WorkItemId],
    outcomes: &[ReplayForecast],
    from_step: u32,
) -> Result<Vec<api::StepConflict>, ApiError> {
    let mut conflicts = Vec::new();
    for (&id, outcome) in ids.iter().zip(outcomes) {
        match outcome {
            _ if conflicts.len() == api::REPORTED_CONFLICTS_MAX => break,
            ReplayForecast::Stops(conflict) => conflicts.push(api::StepConflict::clone(conflict)),
            ReplayForecast::Decided(ReplayOutcome::WouldRepeat(step)) => {
                conflicts.push(repeated_anew(&deps.store, id, *step, from_step).await?);
            }
            ReplayForecast::Clear | ReplayForecast::Unknown | ReplayForecast::Decided(_) => {}
        }
    }
    Ok(conflicts)
}

async fn submit_replays(deps: &AdminDeps, requests: Vec<Replay>) -> Result<Vec<ReplayOutcome>, ApiError> {
    let outcomes = deps.store.work().replay(requests).await?;
    // A named generation may have retired. One request suffices, because it triggers a full reconciliation.
    let created = outcomes.iter().find(|outcome| matches!(outcome, ReplayOutcome::Replayed(_)));
    if let (Ok(services), Some(ReplayOutcome::Replayed(child))) = (deps.services(), created) {
        let item = find(deps, *child).await?;
        services.supervisor.request_load(&item.pack, item.generation);
    }
    Ok(outcomes)
}

pub(super) async fn find(deps: &AdminDeps, id: WorkItemId) -> Result<api::Execution, ApiError> {
    deps.store.queries().work_item(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))
}

/// Finds the last run that `id` has continued as, or else `id` itself (CHD-4).
async fn find_last(deps: &AdminDeps, id: WorkItemId) -> Result<api::Execution, ApiError> {
    let mut run = find(deps, id).await?;
    // A successor may continue between the two reads.
    while run.continued {
        let last = deps.store.runs().last_successor(run.id).await?;
        if last == run.id {
            break;
        }
        run = find(deps, last).await?;
    }
    Ok(run)
}
