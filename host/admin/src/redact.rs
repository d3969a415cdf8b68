//! Removes from a response what its caller must not see. Handlers call these functions just before they respond.
//!
//! There are three rules:
//! - **A tenant's token sees nothing that a shared destination has returned**. A shared destination is one that
//!   the operator has configured for all tenants. Its responses can echo a secret of its URL, or carry data of other
//!   tenants. A tenant gets their statuses, but neither their content nor the *diagnostics* of a flow that has seen it:
//!   the flow's log, note, progress and failure message. Masking the secrets would not be enough, because it finds only
//!   verbatim copies, and confirms guesses at what it masks. A flow's result, and its response to a webhook, are not
//!   hidden, since the flow has chosen to give them to the tenant.
//! - **A token without the role `read` sees no payloads**. Of an absolute URL, which is often a credential, it
//!   gets only the origin. A *monitor*, whose token has the role `monitor` but not `read`, can list everything,
//!   so it also loses the keys, tags and results that derive from payloads.
//! - **Only operators see callback URLs**, because whoever knows one can send a signal to its run.
//!
//! Callback URLs are masked instead of withheld, because a flow can put one into any request, message or log, and
//! withholding all of those would leave nothing to see. A child's failure is withheld from a tenant, because it may
//! quote a destination that the parent never called.

use std::collections::{BTreeSet, HashMap};

use axum::body::{Body, to_bytes};
use axum::response::Response;
use forebay_api as api;
use forebay_api::fixture::Scenario;
use forebay_core::model::names::DestinationName;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::step::{StepError, StepErrorKind, StepKind};
use forebay_core::model::url::split_origin;
use forebay_store::StoredRun;
use forebay_supervisor::Recording;
use forebay_tenants::callback_mask;
use http::header::CONTENT_TYPE;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::feed::EVENT_STREAM;
use crate::run_access;
use crate::scope::{Caller, Role};

const WITHHELD: &str = "(hidden from the tokens of a tenant, because it may quote a shared destination)";
const NEEDS_READ: &str = "(hidden from tokens without the role `read`)";
/// Prefix of the types of operational events, which describe all tenants.
pub(crate) const OPERATIONAL_TYPE_PREFIX: &str = "forebay.";

/// For a tenant's token, replaces the sort key of a message with its time of creation. The real key is a sequence
/// number that tenants share, and would reveal how many messages the other tenants send.
pub(crate) fn position(caller: &Caller, message: &mut api::MessageSummary) {
    if caller.tenant.is_some() {
        message.position = message.created_at.as_millis().unsigned_abs();
    }
}

/// Returns an event, with its runs and messages, as `caller` may see it.
pub(crate) fn event(deps: &AdminDeps, caller: &Caller, mut detail: api::EventDetail) -> api::EventDetail {
    for item in &mut detail.runs {
        run(deps, caller, item);
    }
    for message in &mut detail.messages {
        position(caller, message);
    }
    if caller.only_monitors() {
        detail.headers.clear();
        detail.body.withhold();
        // A digest would confirm guesses at a short body.
        detail.payload_sha256.clear();
        detail.dedup_key.clear();
        detail.source_key = None;
        // A variant is a duplicate of the webhook that differs from it, and is stored with its own body.
        for variant in &mut detail.variants {
            variant.body.withhold();
        }
        detail.runs.iter_mut().for_each(run_payloads);
    }
    detail
}

/// Removes the keys and tags of a listed event for a monitor. They come from its payload, and often name a person.
pub(crate) fn event_keys(caller: &Caller, event: &mut api::EventSummary) {
    if !caller.only_monitors() {
        return;
    }
    event.dedup_key.clear();
    event.source_key = None;
    event.tags.clear();
}

/// Removes the ordering key, or its fingerprint, from the name of a lane for a monitor, and what its error may quote.
///
/// A *lane* is a queue of messages, named `TENANT/DESTINATION`. If messages are ordered by a key, which can come from a
/// payload, each key has its own lane, whose name goes on with `:` or `~`.
pub(crate) fn lane(caller: &Caller, lane: &mut api::LaneView) {
    if (caller.only_monitors() || !caller.manages(&lane.destination))
        && let Some(api::LaneError { status: Some(status), message, .. }) = &mut lane.last_error
    {
        *message = format!("HTTP {status}");
    }
    let prefix = lane.endpoint().to_string();
    if caller.only_monitors() && lane.lane.strip_prefix(&prefix).is_some_and(|rest| rest.starts_with([':', '~'])) {
        lane.lane = format!("{prefix}:…");
    }
}

/// Removes what a flow has computed from its payloads, beyond what [`run`] hides from a token that may not read.
pub(crate) fn run_payloads(run: &mut api::Execution) {
    run.result = None;
    run.progress = None;
    run.note = None;
    run.output_sha256 = None;
    run.source_key = None;
    run.tags.clear();
    for wait in &mut run.waiting_for {
        wait.key = None;
    }
    if let Some(failure) = &mut run.failure {
        NEEDS_READ.clone_into(&mut failure.message);
    }
    for step in &mut run.steps {
        step.path = None;
        step.idempotency_key = None;
        if let Some(child) = &mut step.child {
            child.source_key = None;
        }
        step.redirected_to = None;
        if let Some(error) = &mut step.error {
            NEEDS_READ.clone_into(&mut error.message);
        }
        if let Some(waiting) = &mut step.waiting {
            waiting.last_error = None;
        }
        for attempt in &mut step.failed_attempts {
            response_error(attempt.status, &mut attempt.error);
        }
    }
}

/// Reduces the error about a response to its status. The rest can be a flow's reason for a retry.
fn response_error(status: Option<u16>, error: &mut Option<String>) {
    if let (Some(status), Some(error)) = (status, error) {
        *error = format!("HTTP {status}");
    }
}

/// Returns a message as `caller` may see it.
pub(crate) fn message(caller: &Caller, mut detail: api::MessageDetail) -> api::MessageDetail {
    position(caller, &mut detail.summary);
    if caller.only_monitors() {
        detail.idempotency_key.clear();
        response_error(detail.status, &mut detail.error);
        for attempt in &mut detail.attempts {
            response_error(attempt.status, &mut attempt.error);
        }
    }
    if !caller.has_role(Role::Read) {
        detail.headers.clear();
        detail.body.withhold();
    }
    let api::MessageSummary { destination, event_id, event_type, .. } = &detail.summary;
    if sees_responses(caller, destination) {
        return detail;
    }
    // The host itself has sent this message as an operational event, so its body describes all tenants.
    if event_id.is_none() && event_type.as_ref().is_some_and(|name| name.starts_with(OPERATIONAL_TYPE_PREFIX)) {
        detail.body.withhold();
    }
    detail.attempts.iter_mut().for_each(|attempt| attempt.response.clear());
    detail
}

/// Hides the responses of shared destinations in an execution, and the diagnostics that may quote them. For a token
/// without the role `read`, every destination counts as shared.
pub(crate) fn run(deps: &AdminDeps, caller: &Caller, run: &mut api::Execution) {
    if !caller.has_role(Role::Read) {
        for step in run.steps.iter_mut().filter(|step| step.kind == StepKind::Request) {
            step.path.iter_mut().chain(&mut step.redirected_to).for_each(keep_origin);
            step.excerpt = None;
        }
    } else if caller.tenant.is_none() {
        return;
    }
    if may_quote_shared(deps, caller, run, run.failure.is_some()) {
        if let Some(note) = &mut run.note {
            WITHHELD.clone_into(note);
        }
        if let Some(failure) = &mut run.failure {
            WITHHELD.clone_into(&mut failure.message);
        }
    }
    if run.progress.is_some() && progress_may_quote_shared(deps, caller, run) {
        run.progress = None;
    }
    // Reads are data that the host has fetched for the flow before it began. They always count as shared.
    if let Some(reads) = &mut run.reads {
        reads.recorded = false;
        reads.records.clear();
    }
    for step in &mut run.steps {
        let is_shared = is_shared_request(caller, step.kind, &step.target);
        if is_shared {
            step.failed_attempts.iter_mut().for_each(|attempt| attempt.response.clear());
            step.excerpt = None;
            step.redirected_to = None;
        }
        // If the flow has asked for retries, the error ends with the flow's reason, which may quote the response.
        if let Some(error) = &mut step.error
            && ((is_shared && step.retries > 0) || is_child_failure(step.kind, error))
        {
            WITHHELD.clone_into(&mut error.message);
        }
    }
}

/// Returns runs as `caller` may see them. The class of an error is never hidden.
///
/// A token with the role `send` sees the result, error and progress of the runs that it follows, even without `read`.
/// Unlike an execution, a run shows no other payloads.
pub(crate) async fn runs(
    deps: &AdminDeps,
    caller: &Caller,
    stored: Vec<StoredRun>,
) -> Result<Vec<api::ListedRun>, ApiError> {
    let mut followed = BTreeSet::new();
    if caller.only_monitors()
        && let Some(follower) = run_access::follower(deps, caller, None).await?
    {
        let runs = Vec::from_iter(stored.iter().map(|run| (run.listed.run.execution_id, &run.start)));
        followed = deps.store.queries().followed(&follower, &runs).await?;
    }
    let mut runs = Vec::new();
    let mut with_diagnostics = Vec::new();
    for StoredRun { mut listed, .. } in stored {
        // An application's list must not have the runs of the operator's own tenants.
        let is_starter = !caller.serves_customers()
            || caller.has_role_in(deps.services()?.resources().tenants(), &listed.run.tenant, Role::Send);
        if !is_starter && !caller.has_role(Role::Monitor) {
            continue;
        }
        // Only a monitor needs this check. Any other token without `read` has been admitted only for runs that it
        // follows.
        if caller.only_monitors() && !(is_starter && followed.contains(&listed.run.execution_id)) {
            listed.source_key = None;
            listed.tags.clear();
            listed.run.result = None;
            listed.run.progress = None;
            for held in listed.run.waiting.iter_mut().flat_map(|waiting| &mut waiting.held) {
                held.path = None;
            }
            if let Some(error) = &mut listed.run.error {
                NEEDS_READ.clone_into(&mut error.message);
            }
        } else if caller.tenant.is_some() && (listed.run.error.is_some() || listed.run.progress.is_some()) {
            with_diagnostics.push(runs.len());
        }
        runs.push(listed);
    }
    if with_diagnostics.is_empty() {
        return Ok(runs);
    }
    // Whether a tenant may see the error and the progress of a run depends on the steps of its latest execution. So
    // that execution is loaded and redacted as for the role `read`, and what is left of both is copied to the run.
    let reader = Caller { roles: vec![Role::Read], ..caller.clone() };
    let ids = Vec::from_iter(with_diagnostics.iter().map(|&index| runs[index].run.execution_id));
    let mut shown = HashMap::new();
    for mut execution in deps.store.queries().work_items(ids).await? {
        run(deps, &reader, &mut execution);
        shown.insert(execution.id, (execution.failure, execution.progress));
    }
    for index in with_diagnostics {
        let run = &mut runs[index].run;
        let (failure, progress) = shown.remove(&run.execution_id).unwrap_or_default();
        run.progress = progress;
        if let Some(error) = &mut run.error {
            error.message = failure.map_or_else(|| WITHHELD.to_owned(), |failure| failure.message);
        }
    }
    Ok(runs)
}

/// Like [`run`], and also redacts the execution's log and journal.
pub(crate) fn run_detail(deps: &AdminDeps, caller: &Caller, detail: &mut api::ExecutionDetail) {
    if !caller.has_role(Role::Read) {
        detail.logs = api::Logs { lines: Vec::new(), truncated: false, withheld: true };
    }
    if caller.tenant.is_none() {
        return run(deps, caller, &mut detail.execution);
    }
    // The log is read after the run. Newer lines may quote a step that is not among those that are checked here.
    let finished_steps = detail.execution.step_count - detail.execution.pending_step_count;
    detail.logs.lines.retain(|line| line.completed_steps <= finished_steps);
    // Only a run that has succeeded without any failure is sure to have recorded the reads that its log may quote.
    let lacks_reads = detail.execution.status != api::RunStatus::Succeeded || detail.execution.failure.is_some();
    if !detail.logs.lines.is_empty() && may_quote_shared(deps, caller, &detail.execution, lacks_reads) {
        detail.logs = api::Logs { lines: Vec::new(), truncated: false, withheld: true };
    }
    run(deps, caller, &mut detail.execution);
    for step in detail.journal.iter_mut().flat_map(|journal| &mut journal.steps) {
        let is_shared = is_shared_request(caller, step.kind, &step.target);
        if let Some(error) = &mut step.error
            && (is_shared || is_child_failure(step.kind, error))
        {
            WITHHELD.clone_into(&mut error.message);
        }
        if is_shared && let Some(response) = &mut step.response {
            response.headers.clear();
            response.body.withhold();
            response.redirected_to = None;
        }
    }
}

/// Returns `true` if `caller` may see what `destination` has returned.
fn sees_responses(caller: &Caller, destination: &DestinationName) -> bool {
    caller.manages(destination) && caller.has_role(Role::Read)
}

/// Removes the path and query of an absolute URL.
fn keep_origin(path_or_url: &mut String) {
    let (origin, _) = split_origin(path_or_url);
    if !origin.is_empty() {
        *path_or_url = format!("{origin}/…");
    }
}

/// Returns `true` if the diagnostics of a run's flow may quote a response that the caller must not see.
///
/// A flow gets such a response from a request step, from the failure of a child, or from a *read*, which the host
/// performs for it with one of the pack's `readers`. `lacks_reads` says that the run may have made reads without
/// recording them, as it does when it fails.
fn may_quote_shared(deps: &AdminDeps, caller: &Caller, run: &api::Execution, lacks_reads: bool) -> bool {
    // Retention has deleted the steps, so it is unknown which destinations the flow has called.
    if run.journal_pruned {
        return true;
    }
    let has_shared_steps = run.step_destinations.iter().any(|destination| !sees_responses(caller, destination));
    has_shared_steps || run.failed_child_count > 0 || run.reads.is_some() || (lacks_reads && may_have_read(deps, run))
}

/// Returns `false` only if the run's pack is known to have no readers.
fn may_have_read(deps: &AdminDeps, run: &api::Execution) -> bool {
    let Ok(services) = deps.services() else { return true };
    services.supervisor.active_manifest(&run.pack).is_none_or(|manifest| !manifest.readers.is_empty())
}

/// Like [`may_quote_shared`], for the progress of an execution.
fn progress_may_quote_shared(deps: &AdminDeps, caller: &Caller, run: &api::Execution) -> bool {
    // The progress may have been set by an earlier execution of the run, whose steps are not known here.
    let may_be_inherited = run.chain_id.is_some();
    may_be_inherited || may_quote_shared(deps, caller, run, run.failure.is_some())
}

/// Returns `true` if a step is a request to a destination whose responses `caller` may not see.
fn is_shared_request(caller: &Caller, kind: StepKind, target: &str) -> bool {
    // A request without a destination was refused.
    kind == StepKind::Request
        && !target.is_empty()
        && !target.parse().is_ok_and(|destination| sees_responses(caller, &destination))
}

/// Returns `true` if `error` quotes the failure of a child run, which may have seen a shared destination.
fn is_child_failure(kind: StepKind, error: &StepError) -> bool {
    kind == StepKind::Call && error.kind == StepErrorKind::Failed
}

/// Leaves only the IDs and routes of the events that differ, for a token that may not read.
pub(crate) fn preview(caller: &Caller, mut preview: api::Preview) -> api::Preview {
    if caller.has_role(Role::Read) {
        return preview;
    }
    preview.withheld = true;
    for difference in &mut preview.differences {
        // A flow can name a timer after its payload.
        difference.timer = None;
        difference.before = api::Outcome::default();
        difference.after = api::Outcome::default();
    }
    preview
}

/// Masks the callback URLs in a response, unless the caller may send any signal anyway. A request to a callback URL
/// ends a flow's wait, so the URL is secret.
///
/// A flow hands such a URL on, so it can be in any request, message, Event, state, result or log line.
pub(crate) async fn callback_urls(caller: &Caller, response: Response) -> Response {
    // A feed masks its events one by one.
    if caller.is_operator() || response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == EVENT_STREAM) {
        return response;
    }
    let (parts, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.expect("handlers respond from memory");
    let masked = callback_mask::mask(&bytes);
    Response::from_parts(parts, masked.map_or(Body::from(bytes), Body::from))
}

/// Fails if the fixture of a run needs responses that the caller may not see. A fixture would test another run if they
/// were left out.
pub(crate) fn check_fixture(caller: &Caller, recording: &Recording, fixture: &Scenario) -> Result<(), ApiError> {
    let mut responses = fixture.scenario.iter().flat_map(|entry| entry.responses.iter().flatten());
    if !caller.is_operator() && responses.clone().any(|(name, _)| name == "step:callback") {
        let reason = "the run has callback URLs, which only an operator of all tenants may see";
        return Err(ApiError::Forbidden(reason.to_owned()));
    }
    // Responses are keyed by destination, by `flow:NAME` for a child, or by `step:KIND`. A child's never counts as the
    // tenant's own, because its failure may quote a shared destination.
    let is_own = |name: &str| name.starts_with("step:") || name.parse().is_ok_and(|name| caller.manages(&name));
    let has_shared_steps = responses.any(|(name, _)| !is_own(name));
    if has_shared_steps || recording.input.reads != RecordedReads::NONE {
        caller.require_host("export a run that contains responses of a shared destination")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_origin_of_an_absolute_url_is_kept() {
        let mut texts = ["https://a.example:8/hooks/secret?…", "/go/https://a.example/b", ""].map(str::to_owned);
        texts.iter_mut().for_each(keep_origin);
        assert_eq!(texts, ["https://a.example:8/…", "/go/https://a.example/b", ""]);
    }
}
