//! Listing, showing, skipping and replaying runs. `start` creates them, and `cancel` ends them.
//!
//! A *run* is one job as users see it. It is stored as a *chain* of one or more WorkItems, its executions, and has the
//! ID of the first.
//!
//! A failed run can block its ordering lane. An operator then either *skips* it, which lets the next run start, or
//! replays it. A replay takes over the completed steps of the failed execution. It is refused if it could repeat a
//! write that has succeeded, unless the request allows that.

use axum::extract::State;
use axum::{Extension, Json};
use forebay_api as api;
use forebay_core::model::connection::{AccountError, ConnectionId};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_store::{PageRequest, Reach, Replay, ReplayOutcome, RowId, RunCursor, RunFilter};
use forebay_supervisor::{ReplayForecast, repeated_anew};
use serde::Deserialize;
use utoipa::IntoParams;

use super::packs::PACK_TIMEOUT;
use super::{executions, waiting};
use crate::audit::AuditDetails;
use crate::batch::{Batch, Ids};
use crate::cursor::CursorCipher;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Page, Paged, Path, Period, Query, Reply, WaitTime};
use crate::operation::{Operation, get, post};
use crate::scope::{Caller, Role, Scope};
use crate::{redact, run_access, tenant_rights};

const JOURNAL_PRUNED: &str = "the journal is older than `retention.journals_days` and has been deleted, so a replay \
    would repeat all of its writes: if that is safe, pass `allow_repeats` (--allow-repeats) and no \
    `from_step` (--from-step)";
const COMPENSATED: &str = "the run has undone its writes in a compensation, so a replay has to start over and repeat \
    all of them: if that is safe, pass `allow_repeats` (--allow-repeats)";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        // `admits_starters` also lets in the role `send`, for the runs that it follows. `large` marks a
        // handler that loads much data, for which tenants share a few threads.
        get("/api/v1/runs", "list_runs", list)
            .requires(Role::Monitor, Scope::Tenant)
            .option("waiting_for", Role::Read, Scope::Tenant)
            .audit_values(&["pack", "flow", "status"])
            .admits_starters()
            .large()
            .summary("Lists runs, newest first")
            .description(
                "The order, `since` and `until` refer to the event of a run's latest execution, as of the first page. \
                 The run of a timer is listed only with `stuck`, or with a `status` of `failed` or `retrying`.",
            ),
        get("/api/v1/runs/{id}", "show_run", show)
            .requires(Role::Monitor, Scope::Run)
            .audit_values(&[])
            .admits_starters()
            .waits()
            .large()
            .summary("Returns a run, and optionally waits for its end")
            .description(
                "The ID can also be that of any of its executions. The role `application` also reads the flows of \
                 connections, the descendants of those and of its own runs, and each run that it is notified of.",
            ),
        post("/api/v1/runs/{id}/skip", "skip_run", skip)
            .requires(Role::Operate, Scope::Run)
            .option("dismiss", Role::Operate, Scope::Host)
            .audit_values(&["dismiss"])
            .summary("Skips a failed run to unblock its lane, or dismisses it")
            .errors(&[codes::NOT_SKIPPABLE]),
        // The IDs are in the body, so the handler confines them to the caller's tenant. Each `option` names a parameter
        // that a tenant's token may not set.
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
            .summary("Replays finished runs, in the given order")
            .description(
                "A run that has failed goes on from its latest execution and keeps its ID. Any other starts over as a new \
                 run. For source order, sort the runs of a search by `position`. A replay that \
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

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by tenant.
    tenant: Option<TenantName>,
    /// Filter by the ID of a connection, such as `gmail.2`. Requires `tenant`.
    connection: Option<ConnectionId>,
    /// Filter by pack.
    pack: Option<PackName>,
    /// Filter by the flow, schedule or route with which the run began.
    flow: Option<RouteName>,
    /// Filter by status.
    status: Option<api::RunStatus>,
    /// Select the runs whose request has been failing for a minute, or keeps timing out.
    #[serde(default)]
    stuck: bool,
    /// Filter by the class of the most recent failure of the latest execution.
    failure: Option<FailureClass>,
    /// Select runs that have this tag. The role `monitor` is not enough for this.
    tag: Option<String>,
    /// Filter by source key. The role `monitor` is not enough for this.
    source_key: Option<String>,
    /// Select runs that wait for a signal with this key.
    waiting_for: Option<String>,
    /// Select the children of this execution.
    parent: Option<WorkItemId>,
    /// Select runs that had not ended before this time. With `until`, these were active in between.
    active_since: Option<Timestamp>,
}

async fn list(
    State(deps): Deps,
    caller: Caller,
    Query(filter): Query<Filter>,
    Query(period): Query<Period>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::ListedRun>, ApiError> {
    let Filter {
        tenant,
        connection,
        pack,
        flow,
        status,
        stuck,
        failure,
        tag,
        source_key,
        waiting_for,
        parent,
        active_since,
    } = filter;
    if connection.is_some() && tenant.is_none() {
        return Err(ApiError::Unprocessable(
            "`connection` requires `tenant`, within which its ID is unique".to_owned(),
        ));
    }
    let (since, until) = period.bounds()?;
    // A search would confirm guesses at the keys and tags that a monitor does not see.
    let role_for_all_runs = if tag.is_some() || source_key.is_some() { Role::Read } else { Role::Monitor };
    let mut followed_by = None;
    if !caller.has_role(role_for_all_runs) {
        let Some(mut follower) = run_access::follower(&deps, &caller, pack.as_ref()).await? else {
            return Err(ApiError::Forbidden("`tag` and `source_key` require the role `read` or `send`".to_owned()));
        };
        // Only these filters have an index of the runs in trouble. Any other would have to read those of all webhooks.
        if follower.reach == Reach::Notified && !stuck && status != Some(api::RunStatus::Failed) {
            follower.reach = Reach::Families;
        }
        followed_by = Some(follower);
    }
    let filter = RunFilter {
        tenant,
        connection,
        pack,
        flow,
        status,
        stuck_at: stuck.then(|| deps.env.now()),
        failure,
        tag,
        source_key,
        waiting_for,
        parent,
        active_since,
        followed_by,
        since,
        until,
    };
    // The cursor is the last ID scanned, which can be another tenant's. It is therefore encrypted for a tenant's token.
    let cipher = CursorCipher::load(&deps, &caller).await?;
    let PageRequest { after, limit } = PageRequest::<String>::from(page);
    let after = after.map(|cursor| parse_cursor(&cipher, &cursor)).transpose()?;
    let mut page = deps.store.queries().list_runs(&filter, PageRequest { after, limit }).await?;
    waiting::explain(&deps, &mut page.items).await?;
    let items = redact::runs(&deps, &caller, page.items).await?;
    Ok(Paged(api::List { items, next: page.next.map(|cursor| format_cursor(&cipher, cursor)) }))
}

/// Formats a cursor as `EVENT.RUN.HORIZON`. The event and the horizon are encrypted, because they may describe another
/// tenant's rows. The run is either one that the caller has been shown, or zero for the position before all runs of
/// the event.
fn format_cursor(cipher: &CursorCipher, RunCursor { event, run, horizon }: RunCursor) -> String {
    let event = EventId::from_bytes(cipher.encrypt(event.as_bytes()));
    let blocks = horizon.as_chunks::<16>().0.iter().map(|block| u128::from_be_bytes(cipher.encrypt(block)));
    format!("{event}.{run}.{}", Vec::from_iter(blocks.map(|block| format!("{block:032x}"))).concat())
}

fn parse_cursor(cipher: &CursorCipher, text: &str) -> Result<RunCursor, ApiError> {
    let parse = || {
        let (event, rest) = text.split_once('.')?;
        let (run, horizon) = rest.split_once('.')?;
        let mut bytes = Vec::new();
        for block in horizon.as_bytes().chunks(32) {
            bytes.extend(cipher.decrypt(&u128::from_str_radix(str::from_utf8(block).ok()?, 16).ok()?.to_be_bytes()));
        }
        Some(RunCursor {
            event: EventId::from_bytes(cipher.decrypt(event.parse::<EventId>().ok()?.as_bytes())),
            run: run.parse().ok()?,
            horizon: bytes.try_into().ok()?,
        })
    };
    // The cursor is opaque, so any string matches the parameter's schema, and this is not a `400`.
    let message = "parameter `after`: must be the `next` of an earlier page";
    parse().ok_or_else(|| ApiError::Unprocessable(message.to_owned()))
}

async fn show(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(wait): Query<WaitTime>,
) -> Reply<api::Run> {
    // The operation is declared with `waits`, so the wait for the run's end is over before this handler is called.
    let has_waited = wait.duration()?.is_some();
    let run = resource(deps.clone(), caller, id).await?;
    // The run may have ended just after the wait, in a commit that is not durable yet.
    if has_waited && run.status.is_terminal() {
        deps.store.runs().wait_durable().await?;
    }
    Ok(Json(run))
}

/// Returns the run of the execution `id`, as `caller` may see it.
pub(super) async fn resource(deps: AdminDeps, caller: Caller, id: WorkItemId) -> Result<api::Run, ApiError> {
    let mut found = Vec::from_iter(deps.store.queries().run(id).await?);
    waiting::explain(&deps, &mut found).await?;
    let listed = redact::runs(&deps, &caller, found).await?.pop();
    listed.map(|listed| listed.run).ok_or_else(|| deps.not_found(RowId::WorkItem(id)))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SkipOptions {
    /// Give the run up, whether or not it blocks a lane. It becomes `cancelled`, and nothing is undone.
    #[serde(default)]
    dismiss: bool,
}

async fn skip(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(SkipOptions { dismiss }): Query<SkipOptions>,
) -> Reply<api::Run> {
    let latest = deps.store.runs().latest_execution(id).await?;
    let work = deps.store.work();
    let is_applied = if dismiss { work.dismiss_dead(latest).await? } else { work.skip_dead(latest).await? };
    let run = resource(deps, caller, id).await?;
    if is_applied || (dismiss && run.status == api::RunStatus::Cancelled) {
        return Ok(Json(run));
    }
    let status = run.status.as_str();
    let message = if dismiss {
        format!("only a failed run can be dismissed, and this one's status is `{status}`")
    } else if run.status == api::RunStatus::Failed {
        "the run has failed but blocks no lane: to give it up, pass `dismiss` (--dismiss)".to_owned()
    } else {
        format!("only a failed run that blocks its lane can be skipped, and this one's status is `{status}`")
    };
    Err(ApiError::in_state(codes::NOT_SKIPPABLE, status, message))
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
    /// Let the replays repeat effects, and overwrite what later runs have written. `from_start` does not imply this.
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
    // The ID of a run stands for its execution that has failed. The ID of a later execution stands for itself.
    let targets = deps.store.runs().replay_targets(&batch.ids).await?;
    let batch = batch.retain(|id| tenant_rights::check_replay(&deps, &caller, targets[&id])).await?;
    // In a `Replay`, the parent is the execution that is replayed, and the child is the new one.
    let parents = Vec::from_iter(batch.ids.iter().map(|id| targets[id]));
    let now = deps.env.now();
    let events_kept = deps.retention.policy().events;
    let requests = Vec::from_iter(parents.iter().map(|&parent| {
        let child = WorkItemId::new(now, deps.env.id_entropy());
        Replay {
            parent,
            child,
            generation,
            from_step,
            allows_repeats,
            same_writes,
            includes_cancelled,
            events_kept,
            now,
        }
    }));
    // A dry run executes each flow on its recorded steps, to forecast whether the replay would repeat a write. The
    // outcomes of real replays are wrapped as forecasts too, so that the rest handles both.
    let outcomes = match dry_run {
        true => deps.services()?.supervisor.dry_runner().forecast_replays(requests).await?,
        false => submit_replays(&deps, requests).await?.into_iter().map(ReplayForecast::Decided).collect(),
    };
    let over_quota = ReplayForecast::Decided(ReplayOutcome::OverQuota);
    // If the storage quota refuses every replay, the request fails as a whole instead of listing each as skipped.
    if !outcomes.is_empty() && outcomes.iter().all(|outcome| *outcome == over_quota) {
        return Err(ApiError::QuotaExceeded);
    }
    let conflicts = conflicts(&deps, &parents, &outcomes, from_step.unwrap_or(0)).await?;
    let unchecked = outcomes.iter().filter(|outcome| **outcome == ReplayForecast::Unknown).count();
    let mut replays = Vec::new();
    let result = batch.summarize(outcomes, |id, outcome| {
        replays.extend(check_outcome(&deps, id, outcome, generation)?);
        Ok(())
    });
    // The conflicts quote steps of journals, so even a dry run is audited if it has any.
    let audit =
        (!conflicts.is_empty()).then(|| Extension(AuditDetails(vec![("conflicts", conflicts.len().to_string())])));
    Ok((audit, Json(api::Replays { result, replays, conflicts, unchecked })))
}

/// Returns the replay of the run `id`, or `None` if a dry run has found no obstacle to one.
///
/// The error is the reason for which the run is skipped. `generation` is the one that the request has named.
fn check_outcome(
    deps: &AdminDeps,
    id: WorkItemId,
    forecast: ReplayForecast,
    generation: Option<GenerationNumber>,
) -> Result<Option<api::Replay>, ApiError> {
    let outcome = match forecast {
        // `Unknown` means that the dry run could not execute the flow, for example because it ran out of time.
        ReplayForecast::Clear | ReplayForecast::Unknown => return Ok(None),
        ReplayForecast::Stops(conflict) => ReplayOutcome::WouldRepeat(conflict.step),
        ReplayForecast::Decided(outcome) => outcome,
    };
    match outcome {
        ReplayOutcome::Replayed(run_id) => Ok(Some(api::Replay { replay_of: id, run_id, already_replayed: false })),
        ReplayOutcome::AlreadyReplayed(run_id) => {
            Ok(Some(api::Replay { replay_of: id, run_id, already_replayed: true }))
        }
        // The run or an ancestor was cancelled. Unless asked to, a replay does not revive work that somebody has
        // stopped.
        ReplayOutcome::Cancelled(chain) => Err(left_out(chain)),
        ReplayOutcome::OverQuota => Err(ApiError::QuotaExceeded),
        ReplayOutcome::NotFound => Err(deps.not_found(RowId::WorkItem(id))),
        ReplayOutcome::NotFinished(state) if state.is_terminal() => Err(ApiError::new(
            codes::NOT_FINISHED,
            "a write of the run is still in flight: try again when it has ended",
        )),
        ReplayOutcome::NotFinished(_) => {
            Err(ApiError::new(codes::NOT_FINISHED, "the run has not ended, so it cannot be replayed"))
        }
        // The *legacy protocol* is that of the external workers which polled for events before a pack replaced them.
        ReplayOutcome::Fenced(at) => Err(ApiError::new(
            codes::LEGACY_REPLAY,
            format!("the event was replayed under the legacy protocol at {at}, so its runs cannot be replayed again"),
        )),
        ReplayOutcome::NoGeneration => Err(ApiError::new(codes::NO_GENERATION, missing_generation(generation))),
        ReplayOutcome::WouldRepeat(step) => Err(ApiError::new(
            codes::WOULD_REPEAT,
            format!(
                "the replay could repeat step {step}, a write that has succeeded, and every later step: if that is \
                 safe, pass `allow_repeats` (--allow-repeats)"
            ),
        )),
        ReplayOutcome::Compensated => Err(ApiError::new(codes::WOULD_REPEAT, COMPENSATED)),
        ReplayOutcome::Collected(run) => Err(ApiError::new(
            codes::WOULD_REPEAT,
            format!(
                "the event is in the batch of {run}: replay that run, or pass `allow_repeats` (--allow-repeats) to \
                 run this event by itself"
            ),
        )),
        ReplayOutcome::Overtaken(later) => Err(ApiError::new(codes::WOULD_REPEAT, overtaken(later))),
        ReplayOutcome::JournalPruned => Err(ApiError::new(codes::WOULD_REPEAT, JOURNAL_PRUNED)),
        ReplayOutcome::AccountChanged => Err(ApiError::new(codes::NOT_REPLAYABLE, AccountError::Changed.to_string())),
        ReplayOutcome::Signal => Err(ApiError::new(
            codes::NOT_REPLAYABLE,
            "the event is a signal, which has no flow to replay: send a new one with `forebay run signal`",
        )),
    }
}

fn overtaken(later: Option<WorkItemId>) -> String {
    let cause = match later {
        Some(run) => {
            format!("the later run {run} of the same source has gone ahead, so the replay could overwrite its writes")
        }
        None => {
            "the history of the run's source is too long or too old to show that no later run has written".to_owned()
        }
    };
    format!(
        "{cause}: pass `from_start` (--from-start) if the flow reads what it writes afresh, or `allow_repeats` \
         (--allow-repeats) if the order does not matter"
    )
}

fn missing_generation(requested: Option<GenerationNumber>) -> String {
    match requested {
        Some(number) => format!("the pack has no generation {number}: see `forebay pack show`"),
        None => "the pack has no active generation: activate one, or name the generation to replay on".to_owned(),
    }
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
                // The store has refused the replay without running its flow, so only the recorded step can be
                // described.
                conflicts.push(repeated_anew(&deps.store, id, *step, from_step).await?);
            }
            ReplayForecast::Clear | ReplayForecast::Unknown | ReplayForecast::Decided(_) => {}
        }
    }
    Ok(conflicts)
}

async fn submit_replays(deps: &AdminDeps, requests: Vec<Replay>) -> Result<Vec<ReplayOutcome>, ApiError> {
    let outcomes = deps.store.work().replay(requests).await?;
    // The code of the generation that the request has named may no longer be in memory. Asking for one replay's is
    // enough, because the supervisor then checks what all packs need.
    let created = outcomes.iter().find(|outcome| matches!(outcome, ReplayOutcome::Replayed(_)));
    if let (Ok(services), Some(ReplayOutcome::Replayed(child))) = (deps.services(), created) {
        let item = executions::find(deps, *child).await?;
        services.supervisor.request_load(&item.pack, item.generation);
    }
    Ok(outcomes)
}

/// Returns the error for a replay or redrive of work that belongs to the cancelled run `chain`.
///
/// A replay executes a run again, and a redrive sends a failed message again. Neither may undo a cancellation by
/// accident.
pub(super) fn left_out(chain: WorkItemId) -> ApiError {
    let message = format!(
        "it belongs to {chain}, which was cancelled: to carry it out anyway, pass `include_cancelled` (--include-cancelled)"
    );
    ApiError::new(codes::RUN_CANCELLED, message)
}
