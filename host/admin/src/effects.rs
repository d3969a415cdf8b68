//! Keeps a tenant's token from repeating or skipping effects through a plain operation (ACC-16).
//!
//! Options are declared with their operation. The checks here depend on the run or message that a request names.

use forebay_api::RunStatus;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::step::StepErrorKind;
use forebay_store::RowId;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::scope::Caller;

/// A change to the delivery of a message.
#[derive(Clone, Copy)]
pub(crate) enum MessageChange {
    Cancel,
    Reschedule,
    Redrive,
    Resolve,
}

/// Fails if only an operator of all tenants may replay the run `id`.
pub(crate) async fn check_replay(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let run = deps.store.queries().work_item(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))?;
    // This is not left to the store, because the run could succeed in between.
    if !run.status.is_terminal() {
        return Err(ApiError::new(codes::NOT_FINISHED, "the run has not ended, so it cannot be replayed"));
    }
    // Any other run starts over, and emits its messages again under new keys.
    if run.status != RunStatus::Failed {
        return caller.require_host("replay a run that has not failed");
    }
    let is_public = deps.services()?.supervisor.active_manifest(&run.pack).is_some_and(|manifest| {
        manifest.api.flows.contains(&run.route)
            || manifest.routes.iter().any(|route| route.path == run.route)
            || manifest.schedules.iter().any(|schedule| schedule.name == run.route)
    });
    if !is_public {
        return caller.require_host("replay a flow that the active pack does not offer");
    }
    // A replay sends a failed request again. The run itself lists only its latest steps.
    let mut start = 0;
    while start < run.step_count {
        let steps = deps.store.journals().step_summaries(id, start).await?;
        start = steps.last().map_or(run.step_count, |step| step.number + 1);
        for step in steps {
            let is_uncertain = step.error.is_some_and(|error| error.kind == StepErrorKind::Uncertain);
            if is_uncertain && !step.target.parse().is_ok_and(|destination| caller.manages(&destination)) {
                return caller.require_host("repeat a request that a shared destination may have received");
            }
        }
    }
    Ok(())
}

/// Fails if only a token for all tenants may make `change` to the message `id`.
pub(crate) async fn check_message(
    deps: &AdminDeps,
    caller: &Caller,
    id: MessageId,
    change: MessageChange,
) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let delivery = deps.store.queries().delivery(id).await?.ok_or_else(|| deps.not_found(RowId::Message(id)))?;
    if caller.manages(&delivery.destination) || delivery.destination.is_timer() {
        return Ok(());
    }
    match change {
        // The step may be a compensation, so this would amount to a forced cancellation.
        MessageChange::Cancel | MessageChange::Reschedule if delivery.step.is_some() => {
            caller.require_host("skip or move a flow's request to a shared destination: cancel the run instead")
        }
        MessageChange::Redrive if delivery.uncertain_attempts > 0 => {
            caller.require_host("repeat a message that a shared destination may have received")
        }
        MessageChange::Resolve => caller.require_host("decide what a shared destination has received"),
        MessageChange::Cancel | MessageChange::Reschedule | MessageChange::Redrive => Ok(()),
    }
}
