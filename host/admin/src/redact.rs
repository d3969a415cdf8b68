//! What the token of a tenant does not see of its own rows (ACC-9).
//!
//! A shared destination belongs to the operator, and its responses can echo a secret of its URL or carry data of other
//! tenants. A tenant gets their statuses, but neither their content nor the diagnostics of a flow that has seen it.
//! Masking would not do: it finds only verbatim copies, and confirms guesses at what it masks.

use forebay_api as api;
use forebay_api::fixture::Scenario;
use forebay_core::model::reading::RecordedReads;
use forebay_store::MessageDetail;
use forebay_supervisor::Recording;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::scope::Caller;

const WITHHELD: &str = "(hidden from the tokens of a tenant, because it may quote a shared destination)";
/// Prefix of the types of operational events, which describe all tenants.
const OPERATIONAL_TYPE_PREFIX: &str = "forebay.";

pub(crate) fn message(caller: &Caller, message: MessageDetail) -> api::MessageDetail {
    let mut detail = api::MessageDetail::from(message);
    let api::MessageSummary { destination, event_id, event_type, .. } = &detail.summary;
    if caller.manages(destination) {
        return detail;
    }
    if event_id.is_none() && event_type.as_ref().is_some_and(|name| name.starts_with(OPERATIONAL_TYPE_PREFIX)) {
        detail.body.withhold();
    }
    detail.attempts.iter_mut().for_each(|attempt| attempt.response.clear());
    detail
}

pub(crate) fn run(deps: &AdminDeps, caller: &Caller, run: &mut api::Run) {
    if caller.tenant.is_none() {
        return;
    }
    // A run that has failed does not record its reads.
    let may_have_read = || {
        let manifest = deps.services().ok().and_then(|services| services.supervisor.active_manifest(&run.pack));
        manifest.is_none_or(|manifest| !manifest.readers.is_empty())
    };
    let has_shared_steps = run.step_destinations.iter().any(|destination| !caller.manages(destination));
    if has_shared_steps || run.reads.is_some() || (run.failure.is_some() && may_have_read()) {
        let failure = run.failure.as_mut().map(|failure| &mut failure.message);
        run.note.iter_mut().chain(failure).for_each(|text| WITHHELD.clone_into(text));
    }
    if let Some(reads) = &mut run.reads {
        (reads.recorded, reads.records) = (false, Vec::new());
    }
    // If the flow has asked for retries, the error ends with its reason.
    for step in run.steps.iter_mut().filter(|step| step.retries > 0 && !caller.manages(&step.destination)) {
        step.error.iter_mut().for_each(|error| WITHHELD.clone_into(&mut error.message));
    }
}

pub(crate) fn journal(caller: &Caller, journal: &mut api::Journal) {
    for step in journal.steps.iter_mut().filter(|step| !caller.manages(&step.destination)) {
        step.error.iter_mut().for_each(|error| WITHHELD.clone_into(&mut error.message));
        if let Some(response) = &mut step.response {
            response.headers.clear();
            response.body.withhold();
        }
    }
}

/// Fails if the fixture of a run needs responses that the caller may not see. Without them, it would test another run.
pub(crate) fn check_fixture(caller: &Caller, recording: &Recording, fixture: &Scenario) -> Result<(), ApiError> {
    let mut responses = fixture.scenario.iter().flat_map(|entry| entry.responses.iter().flatten());
    let has_shared_steps = responses.any(|(name, _)| !name.parse().is_ok_and(|name| caller.manages(&name)));
    if has_shared_steps || recording.reads != RecordedReads::NONE {
        caller.require_host("export a run that contains responses of a shared destination")?;
    }
    Ok(())
}
