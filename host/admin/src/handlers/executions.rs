//! `GET /api/v1/executions/{id}`: the details of a run, for operators and authors of packs.
//!
//! Most runs have one execution, and get another when their flow continues afresh or an operator replays them. Each has
//! its own journal.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::step;
use forebay_store::RowId;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::confinement::check_pack;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::extract::{Deps, Path, Query, Reply};
use crate::operation::{Operation, get};
use crate::redact;
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/executions/{id}", "show_execution", show)
            .requires(Role::Monitor, Scope::Run)
            .audit_values(&["journal", "from_step"])
            .option("journal", Role::Read, Scope::Run)
            .large()
            .summary("Returns one execution of a run, with its steps, children and log"),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ShowOptions {
    /// Include the state that the flow saw, and the complete requests and responses of a page of its steps.
    #[serde(default)]
    journal: bool,
    /// Return the page that begins at this step, in `steps` and in the journal.
    from_step: Option<u32>,
    /// Return the page of `children` that begins at this step.
    from_child: Option<u32>,
}

async fn show(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    Query(options): Query<ShowOptions>,
) -> Reply<api::ExecutionDetail> {
    let store = &deps.store;
    let mut execution = find(&deps, id).await?;
    let mut latest_execution = None;
    if execution.continued || execution.replayed_at.is_some() {
        latest_execution = Some(store.runs().latest_execution(id).await?).filter(|latest| *latest != id);
    }
    let mut queued_behind = None;
    if execution.queued_for == Some(api::QueueReason::EarlierRun) {
        queued_behind = store.queries().lane_heads(id).await?.into_iter().find(|head| *head != id);
    }
    // Read after the execution, so that one that has ended is never shown without its last lines.
    let logs = store.journals().logs(id).await?;
    // A *pruned* journal is one whose steps retention has deleted, while the execution itself is kept.
    if let Some(start) = options.from_step
        && !execution.journal_pruned
    {
        execution.steps = store.journals().step_summaries(id, start).await?;
    }
    let (children, next_child) = match execution.child_count {
        0 => Default::default(),
        _ => store.journals().children(id, options.from_child.unwrap_or(0)).await?,
    };
    // A flow can answer the HTTP request that caused its run. That response is stored as one of its steps.
    let mut response = None;
    if let Some(number) = execution.response_step
        && let Some(step) = store.journals().steps(id, number..number + 1).await?.pop()
        && let step::Operation::Respond(given) = &step.operation
    {
        response = Some(given.into());
    }
    let mut journal = None;
    if options.journal {
        // A journal has the settings and the state that the flow saw. Those belong to the pack, so a tenant's token
        // gets them only while the tenant has that pack.
        check_pack(&deps, &caller, &execution.pack)?;
        let start = options.from_step.unwrap_or(0);
        let steps = if execution.journal_pruned { Vec::new() } else { store.journals().step_page(id, start).await? };
        journal = Some(api::Journal::new(store.journals().head(id).await?.input, steps, execution.step_count));
    }
    let mut detail = api::ExecutionDetail {
        execution,
        latest_execution,
        queued_behind,
        response,
        children,
        next_child,
        logs,
        journal,
    };
    redact::run_detail(&deps, &caller, &mut detail);
    // A token with the role `monitor` but not `read` must see no payloads, nor keys that derive from them.
    if caller.only_monitors() {
        redact::run_payloads(&mut detail.execution);
        detail.response = None;
        for child in &mut detail.children {
            child.source_key = None;
        }
    }
    Ok(Json(detail))
}

pub(super) async fn find(deps: &AdminDeps, id: WorkItemId) -> Result<api::Execution, ApiError> {
    deps.store.queries().work_item(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))
}
