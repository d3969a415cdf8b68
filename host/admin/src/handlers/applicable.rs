//! Finds the operations that a caller may apply to one run or message, so that a client offers no others.
//!
//! It calls the checks of the operations' own handlers. A row that does not exist looks like one that the caller may
//! not change, so the answer reveals nothing about other tenants.

use forebay_api::RunStatus;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_store::RowId;
use http::Method;
use serde::Deserialize;
use utoipa::IntoParams;

use super::executions;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::scope::{Caller, Role, admits_starter, check_change_rights};
use crate::tenant_rights::{MessageChange, check_cancel, check_message, check_replay};

const RUN_OPERATIONS: [&str; 6] =
    ["cancel_run", "resolve_run", "replay_runs", "send_signal", "skip_run", "skip_run.dismiss"];

const MESSAGE_OPERATIONS: [(&str, MessageChange); 4] = [
    ("cancel_message", MessageChange::Cancel),
    ("reschedule_message", MessageChange::Cancel),
    ("redrive_messages", MessageChange::Redrive),
    ("resolve_message", MessageChange::Resolve),
];

/// The rows that `whoami` is asked about.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Subject {
    /// Leave out the operations on a single run that the caller may not apply to this execution.
    run: Option<WorkItemId>,
    /// Leave out the operations on a single message that the caller may not apply to this one.
    message: Option<MessageId>,
}

impl Subject {
    /// Removes those of the caller's `operations` that it may not apply to the subject.
    pub(super) async fn narrow(
        &self,
        deps: &AdminDeps,
        caller: &Caller,
        operations: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let mut refused = Vec::new();
        let is_listed = |name: &str| operations.iter().any(|own| own == name);
        if let Some(id) = self.run {
            let may_change = may_change(deps, caller, RowId::WorkItem(id)).await?;
            for name in RUN_OPERATIONS {
                if is_listed(name) && !(may_change && applies_to_run(deps, caller, id, name).await?) {
                    refused.push(name);
                }
            }
        }
        if let Some(id) = self.message {
            let may_change = may_change(deps, caller, RowId::Message(id)).await?;
            for (name, change) in MESSAGE_OPERATIONS {
                if is_listed(name) && !(may_change && passes(check_message(deps, caller, id, change).await)?) {
                    refused.push(name);
                }
            }
        }
        operations.retain(|name| !refused.contains(&name.as_str()));
        Ok(())
    }
}

async fn may_change(deps: &AdminDeps, caller: &Caller, row: RowId) -> Result<bool, ApiError> {
    let owner = deps.store.queries().owners(&[row]).await?.pop().flatten();
    if owner.is_none() || (caller.tenant.is_some() && caller.tenant != owner) {
        return Ok(false);
    }
    Ok(check_change_rights(deps, caller, &[row]).await?.iter().all(Result::is_ok))
}

/// `name` is one of [`RUN_OPERATIONS`].
async fn applies_to_run(deps: &AdminDeps, caller: &Caller, id: WorkItemId, name: &str) -> Result<bool, ApiError> {
    match name {
        "cancel_run" | "resolve_run" => {
            let has_role = caller.has_role(Role::Operate) || admits_starter(deps, id, &Method::POST).await?;
            Ok(has_role && passes(check_cancel(deps, caller, id).await)?)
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
