//! Finds the operations that a caller may apply to given runs and messages, so that a client offers no others.
//!
//! It calls the checks of the operations' own handlers. A row that does not exist looks like one that the caller may
//! not change, so the answer reveals nothing about other tenants.

use std::collections::BTreeMap;

use forebay_api::RunStatus;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_store::RowId;
use serde::Deserialize;
use utoipa::IntoParams;

use super::{executions, resolve};
use crate::audit::parse_row_id;
use crate::confinement::check_change_rights;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::run_access::is_controlled_by_starter;
use crate::scope::{Caller, Role};
use crate::tenant_rights::{MessageChange, check_cancel, check_message, check_replay};

const RUN_OPERATIONS: &[&str] =
    &["cancel_run", "resolve_run", "replay_runs", "send_signal", "skip_run", "skip_run.dismiss"];
const RUN_BATCHES: &[&str] = &["cancel_runs", "resolve_runs", "replay_runs"];
const MESSAGE_OPERATIONS: &[&str] = &["cancel_message", "reschedule_message", "redrive_messages", "resolve_message"];
const MESSAGE_BATCHES: &[&str] = &["cancel_messages", "redrive_messages", "resolve_messages"];

/// Maximum number of `ids`. Each costs several queries.
const IDS_MAX: usize = 64;

/// The rows that `whoami` is asked about.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Subject {
    /// Leave out the operations on a single run that the caller may not apply to this execution.
    run: Option<WorkItemId>,
    /// Leave out the operations on a single message that the caller may not apply to this one.
    message: Option<MessageId>,
    /// Up to 64 IDs of executions and messages, separated by commas, to report on in `refused`.
    ids: Option<String>,
}

impl Subject {
    /// Removes those of the caller's `operations` that it may not apply to the subject.
    pub(super) async fn narrow(
        &self,
        deps: &AdminDeps,
        caller: &Caller,
        operations: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let rows =
            [(self.run.map(RowId::WorkItem), RUN_OPERATIONS), (self.message.map(RowId::Message), MESSAGE_OPERATIONS)];
        for (row, names) in rows {
            let Some(row) = row else { continue };
            let refused = find_refused(deps, caller, row, names, operations).await?;
            operations.retain(|name| !refused.contains(name));
        }
        Ok(())
    }

    /// Returns for each of `ids` the batch operations, among the caller's `operations`, that would refuse it.
    pub(super) async fn refusals(
        &self,
        deps: &AdminDeps,
        caller: &Caller,
        operations: &[String],
    ) -> Result<BTreeMap<String, Vec<String>>, ApiError> {
        let mut refusals = BTreeMap::new();
        let ids = Vec::from_iter(self.ids.as_deref().unwrap_or_default().split_terminator(','));
        let rows = Vec::from_iter(ids.iter().copied().filter_map(parse_row_id));
        if rows.len() < ids.len() || ids.len() > IDS_MAX {
            return Err(ApiError::Unprocessable(format!(
                "`ids` must be up to {IDS_MAX} IDs of executions and messages"
            )));
        }
        for (id, row) in ids.into_iter().zip(rows) {
            let names = if matches!(row, RowId::Message(_)) { MESSAGE_BATCHES } else { RUN_BATCHES };
            refusals.insert(id.to_owned(), find_refused(deps, caller, row, names, operations).await?);
        }
        Ok(refusals)
    }
}

/// Returns those of the caller's `operations` that are among `names`, and that it may not apply to `row`.
async fn find_refused(
    deps: &AdminDeps,
    caller: &Caller,
    row: RowId,
    names: &[&str],
    operations: &[String],
) -> Result<Vec<String>, ApiError> {
    let may_change = may_change(deps, caller, row).await?;
    let mut refused = Vec::new();
    for name in operations {
        if names.contains(&name.as_str()) && !(may_change && applies_to(deps, caller, row, name).await?) {
            refused.push(name.clone());
        }
    }
    Ok(refused)
}

async fn may_change(deps: &AdminDeps, caller: &Caller, row: RowId) -> Result<bool, ApiError> {
    let owner = deps.store.queries().owners(&[row]).await?.pop().flatten();
    if owner.is_none() || (caller.tenant.is_some() && caller.tenant != owner) {
        return Ok(false);
    }
    Ok(check_change_rights(deps, caller, &[row]).await?.iter().all(Result::is_ok))
}

async fn applies_to(deps: &AdminDeps, caller: &Caller, row: RowId, name: &str) -> Result<bool, ApiError> {
    let change = match name {
        "redrive_messages" => MessageChange::Redrive,
        "resolve_message" | "resolve_messages" => MessageChange::Resolve,
        _ => MessageChange::Cancel,
    };
    match row {
        RowId::WorkItem(id) => applies_to_run(deps, caller, id, name).await,
        RowId::Message(id) => passes(check_message(deps, caller, id, change).await),
        RowId::Event(_) => Ok(false),
    }
}

async fn may_cancel(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<bool, ApiError> {
    let has_role = caller.has_role(Role::Operate) || is_controlled_by_starter(deps, id).await?;
    Ok(has_role && passes(check_cancel(deps, caller, id).await)?)
}

async fn applies_to_run(deps: &AdminDeps, caller: &Caller, id: WorkItemId, name: &str) -> Result<bool, ApiError> {
    match name {
        "cancel_run" | "cancel_runs" => may_cancel(deps, caller, id).await,
        "resolve_run" | "resolve_runs" => {
            Ok(may_cancel(deps, caller, id).await? && passes(resolve::check_held_steps(deps, caller, id).await)?)
        }
        "replay_runs" => passes(check_replay(deps, caller, id).await),
        "send_signal" if caller.is_operator() => Ok(true),
        // The answer says what the run waits for, which only a monitor may see of every run.
        "send_signal" if !caller.has_role(Role::Monitor) => Ok(false),
        "send_signal" => {
            let execution = executions::find(deps, id).await?;
            let Some(manifest) = deps.services()?.supervisor.active_manifest(&execution.pack) else { return Ok(false) };
            let is_offered = |target: &str| manifest.api.signals.iter().any(|signal| signal.as_str() == target);
            Ok(execution.waiting_for.iter().any(|wait| is_offered(&wait.target)))
        }
        "skip_run" => {
            let is_head = deps.store.queries().lane_heads(id).await?.contains(&id);
            Ok(is_head && executions::find(deps, id).await?.status == RunStatus::Failed)
        }
        _ => Ok(true),
    }
}

/// Returns `false` for a refusal, and passes on any other error.
fn passes(check: Result<(), ApiError>) -> Result<bool, ApiError> {
    match check {
        Err(error) if error.code().status_code().is_client_error() => Ok(false),
        result => result.map(|()| true),
    }
}
