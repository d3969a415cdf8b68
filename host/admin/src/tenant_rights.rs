//! Everything that the token of a tenant may do. Whatever is not allowed here is refused.
//!
//! [`ALLOWED`] lists the operations and their options, and is checked before any handler runs. Handlers then call the
//! `check_*` functions below it, which say which runs, messages and gates are the tenant's own. The others belong to a
//! pack or to the operator, although they are stored under the tenant's name.
//!
//! A tenant's *own* destination is one named `TENANT.NAME`. Any other is *shared*, and belongs to the operator.
//! A pack *offers* a flow to tenants and applications by listing it in its manifest's `api.flows`.
//!
//! Most of what is stored under a tenant's name, such as an emitted invoice or a record that says "paid", is not the
//! tenant's to change, and a list of what is forbidden would miss each new case. Where a tenant and an operator can
//! both set something, its row records who did, so that the tenant cannot undo the operator's decision.
//!
//! Whatever a tenant may supply must stay data: it never selects another party's secret, is never expanded as a
//! template, and reaches SQL only as a parameter that is compared exactly or as a range, never with `LIKE`.

use forebay_api::{self as api, RunStatus};
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::names::DestinationName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::redact::quotable;
use forebay_core::model::step::StepErrorKind;
use forebay_core::model::work_item::WorkType;
use forebay_publisher::destinations::{SCHEMA, StoredKeys};
use forebay_store::{RowId, ScheduleId, StoredRun};
use forebay_tenants::Access;
use serde_json::{Map, Value};

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::scope::Caller;

/// The options of `set_credential` and `patch_credential`.
const CREDENTIAL_OPTIONS: &str = "tenant create_only type preset token username password key header prefix \
    headers query path secrets variables certificate access_key_id secret_access_key session_token region service \
    client_id client_secret client_auth private_key refresh_token account api_headers api_hosts api_url \
    authorize_url authorize_params token_url token_params token_headers token_lifetime_s refresh_url refresh_params \
    revoke_url revoke_params secret_params request_format scopes scope_separator pkce issuer query_param \
    access_token_pointer refresh_token_pointer expiry_pointer expiry_unit jwt_claims jwt_header jwt_lifetime_s \
    installation_id installation_token_url installations_url";

/// The operations whose body is a destination's keys, which [`check_destination_keys`] compares with the stored ones.
const DESTINATION_OPERATIONS: [&str; 2] = ["put_destination", "patch_destination"];

/// The operations that a tenant's token may call if it has their role, each with the query parameters and body fields
/// that it may set.
const ALLOWED: &[(&str, &str)] = &[
    ("openapi", ""),
    ("whoami", "run message ids"),
    ("show_tenant", ""),
    ("list_routes", "tenant"),
    ("list_rejections", "tenant route limit"),
    // Events and runs.
    ("list_events", "tenant pack route type key key_kind receipt tag status failure signal since until after limit"),
    ("show_event", ""),
    ("export_fixture", "run"),
    (
        "list_runs",
        "tenant connection pack flow status stuck failure tag source_key waiting_for parent active_since since until \
         after limit",
    ),
    ("show_run", "wait_ms"),
    ("follow_run", "cursor stream"),
    ("create_run_token", "expires_in_secs"),
    ("show_execution", "journal from_step from_child"),
    (
        "start_run",
        "tenant pack flow connection input source_key collect quiet_ms max_wait_ms max_events when_running \
         idempotency_key wait_ms",
    ),
    ("send_signal", "tenant pack name key connection run step body idempotency_key"),
    ("cancel_run", ""),
    ("cancel_runs", "ids"),
    ("resolve_run", "as step attempt response"),
    ("resolve_runs", "ids as"),
    ("replay_runs", "ids dry_run"),
    // Messages and lanes.
    ("list_messages", "tenant destination event type key key_kind kind state failure since until after limit"),
    ("show_message", "why"),
    (
        "send_messages",
        "tenant messages destination type body body_text body_base64 content_type headers idempotency_key \
         ordering_key due_at delay_ms expire_at connection",
    ),
    ("cancel_message", ""),
    ("cancel_messages", "ids"),
    ("redrive_messages", "ids dry_run"),
    ("resolve_message", "as response"),
    ("resolve_messages", "ids as"),
    ("list_lanes", "tenant destination degraded"),
    ("set_gate", "tenant destination gate reason expected_gate expected_changed_at"),
    // What packs keep for the tenant.
    ("list_records", "tenant pack connection kind prefix after limit"),
    ("list_record_changes", "tenant pack connection prefix cursor limit"),
    ("show_record", "tenant pack connection kind key"),
    ("show_settings", ""),
    ("patch_settings", "overrides"),
    ("list_schedules", "connection"),
    ("patch_schedule", "name connection paused every_seconds cron time_zone"),
    // Its configuration.
    ("list_destinations", "tenant"),
    ("show_destination", ""),
    ("put_destination", "version reorder"),
    ("patch_destination", "version reorder"),
    ("remove_destination", "version pending"),
    ("list_credentials", "tenant name apps after limit"),
    ("show_credential", "tenant"),
    ("set_credential", CREDENTIAL_OPTIONS),
    ("patch_credential", CREDENTIAL_OPTIONS),
    ("remove_credential", "tenant"),
    ("create_credential_link", "tenant origin return_url variables"),
    ("list_connections", "tenant app status account after limit"),
    ("show_connection", "tenant connection"),
    ("set_connection", "tenant connection same_account fields"),
    ("remove_connection", "tenant connection"),
    ("create_connection_link", "tenant connection same_account origin return_url variables"),
    ("list_secrets", "after limit"),
    ("set_secret", "create_only values"),
    ("remove_secret", ""),
    ("list_tokens", "tenant after limit"),
    ("create_token", "tenant name roles expires_at"),
    ("revoke_token", "tenant successor"),
];

/// Starts the stored form of a tenant's idempotency keys. No key that a client sends has a space.
pub(crate) const TENANT_KEY_PREFIX: &str = "tenant ";

/// Returns the key under which a request is deduplicated. A tenant's tokens cannot use up the keys of the operator.
pub(crate) fn scoped_key(caller: &Caller, key: &str) -> String {
    let prefix = if caller.tenant.is_some() { TENANT_KEY_PREFIX } else { "" };
    format!("{prefix}{key}")
}

/// Returns `true` if a tenant's token may call the operation with this ID.
pub(crate) fn allows_operation(operation: &str) -> bool {
    ALLOWED.iter().any(|(id, _)| *id == operation)
}

fn is_listed(options: &str, name: &str) -> bool {
    options.split_whitespace().any(|option| option == name)
}

/// Returns the first option that a request sets although it is not listed. Clients send `false`, null or `[]` for one
/// that they do not use.
pub(crate) fn unlisted_option(operation: &str, query: &str, json: &[u8]) -> Result<Option<String>, ApiError> {
    let options = ALLOWED.iter().find(|(id, _)| *id == operation).map_or("", |(_, options)| options);
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        if value != "false" && !is_listed(options, &name) {
            return Ok(Some(name.into_owned()));
        }
    }
    if json.is_empty() || DESTINATION_OPERATIONS.contains(&operation) {
        return Ok(None);
    }
    let body: Value = serde_json::from_slice(json).map_err(|error| ApiError::malformed_body(json, error))?;
    for (name, value) in body.as_object().into_iter().flatten() {
        let is_unused =
            matches!(value, Value::Null | Value::Bool(false)) || value.as_array().is_some_and(Vec::is_empty);
        if !is_unused && !is_listed(options, name) {
            return Ok(Some(name.clone()));
        }
    }
    Ok(None)
}

/// Fails if a tenant's token changes a key of its destination that only an operator may.
///
/// The request alone does not tell: a preset can add a key that it does not name, a replacement can remove one by
/// omitting it, and a key can be sent back unchanged. Validation refuses a new key that does not exist.
pub(crate) fn check_destination_keys(
    caller: &Caller,
    old: &StoredKeys,
    new: &Map<String, Value>,
) -> Result<(), ApiError> {
    for key in old.values.keys().chain(new.keys().filter(|key| SCHEMA["properties"].get(key).is_some())) {
        if old.values.get(key) != new.get(key) && !old.is_open_to_tenant(key) {
            caller.require_host(&format!("add, change or remove the destination's `{}`", quotable(key)))?;
        }
    }
    Ok(())
}

/// Allows a tenant's token to cancel only a run that one of its tokens has started.
pub(crate) async fn check_cancel(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let services = deps.services()?;
    // The prefix in the key of the run's Event shows that a tenant's token has sent that Event. The origin is checked
    // too, because the runs of the flow's timers have the same Event.
    if let Some(StoredRun { listed, start, .. }) = deps.store.queries().run(id).await?
        && start.origin == RunOrigin::Api
        && start.dedup_key.contains(TENANT_KEY_PREFIX)
        && start.is_offered_flow(&services.supervisor.offers(Some(&start.pack)).await?)
    {
        // Cancelling a run that has ended would cancel the children and timers that it has left, which belong to the
        // pack.
        if listed.run.status.is_terminal() && listed.run.status != RunStatus::Cancelled {
            return Err(ApiError::new(codes::ALREADY_ENDED, "too late to cancel: the run has ended"));
        }
        return Ok(());
    }
    caller.require_host("cancel a run that it has not started, or whose flow its pack does not offer")
}

/// Allows a tenant's token to replay only a failed run that it could have caused, and that nobody has given up.
///
/// The replay of a failed run takes over its completed steps.
pub(crate) async fn check_replay(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let run = deps.store.queries().work_item(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))?;
    // The store checks this too, but by then a run that is still executing could have succeeded.
    if !run.status.is_terminal() {
        return Err(ApiError::new(codes::NOT_FINISHED, "the run has not ended, so it cannot be replayed"));
    }
    // Any other run starts over, and emits its messages again under new keys.
    if run.status != RunStatus::Failed {
        return caller.require_host("replay a run that has not failed");
    }
    if !is_offered(deps, &run).await? {
        return caller.require_host("replay a child, a timer, or a flow that the active pack does not offer to it");
    }
    if deps.store.queries().is_given_up(id).await? {
        return caller.require_host("replay a run that has been skipped or cancelled");
    }
    // A replay sends a failed request again, which is not for the tenant to decide if a shared destination may have
    // received it. `run` has only the latest steps, so the whole journal is read.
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

/// Returns `true` for the run of a webhook, of an offered flow, or of a schedule that the tenant may run now.
async fn is_offered(deps: &AdminDeps, run: &api::Execution) -> Result<bool, ApiError> {
    // A child run, or the run of a timer, was started by the pack's own code and not by the tenant.
    if run.parent_id.is_some() || run.work_type != WorkType::ConnectorEvent {
        return Ok(false);
    }
    let services = deps.services()?;
    let Some(manifest) = services.supervisor.active_manifest(&run.pack) else { return Ok(false) };
    if let Some(schedule) = manifest.schedule(&run.route) {
        let id = ScheduleId { tenant: run.tenant.clone(), pack: run.pack.clone(), name: run.route.clone() };
        let connection = deps.store.queries().run(run.id).await?.and_then(|stored| stored.listed.run.connection);
        let own = services.resources().schedule_override(&id, connection.as_ref());
        return Ok(manifest.offers_schedule(schedule) && !own.is_paused_by_operator);
    }
    Ok(manifest.api.flows.contains(&run.route) || manifest.routes.iter().any(|route| route.path == run.route))
}

/// A change to the delivery of a message.
#[derive(Clone, Copy)]
pub(crate) enum MessageChange {
    Cancel,
    /// Sends a failed message again.
    Redrive,
    /// Declares the outcome of an attempt that the receiver may or may not have processed.
    Resolve,
}

/// Allows a tenant's token to change only a message to its own destination, or one that its tokens have sent.
pub(crate) async fn check_message(
    deps: &AdminDeps,
    caller: &Caller,
    id: MessageId,
    change: MessageChange,
) -> Result<(), ApiError> {
    if caller.tenant.is_none() {
        return Ok(());
    }
    let message = deps.store.queries().message(id).await?.ok_or_else(|| deps.not_found(RowId::Message(id)))?.detail;
    if caller.manages(&message.summary.destination) {
        return Ok(());
    }
    // The send API adds this header only for a tenant's token. It proves nothing on a message with an Event, because
    // such a message can have any header from its webhook.
    let is_marked = message.headers.iter().any(|header| header.name == Access::REQUIRES_BINDING);
    if !is_marked || message.summary.event_id.is_some() {
        return caller.require_host("change a message that it has not sent, unless that goes to its own destination");
    }
    match change {
        MessageChange::Cancel => Ok(()),
        MessageChange::Redrive if message.uncertain_attempts == 0 => Ok(()),
        MessageChange::Redrive => caller.require_host("repeat a message that a shared destination may have received"),
        MessageChange::Resolve => caller.require_host("decide what a shared destination has received"),
    }
}

/// Allows a tenant's token to change or remove only the gates of its own destination, unless an operator has set one.
pub(crate) async fn check_gates(
    deps: &AdminDeps,
    caller: &Caller,
    destination: &DestinationName,
) -> Result<(), ApiError> {
    if !caller.manages(destination) {
        return caller.require_host("set the gates of destinations other than its own, which are named TENANT.NAME");
    }
    if caller.tenant.is_some() && deps.store.destinations().has_operator_gate(destination).await? {
        return caller.require_host("open, close or remove a destination that an operator has paused or closed");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::{Class, Content};
    use crate::scope::{Role, Scope};

    fn tenant_admin() -> Caller {
        Caller {
            name: "acme/owner".to_owned(),
            roles: vec![Role::Admin],
            expires_at: None,
            tenant: "acme".parse().ok(),
        }
    }

    /// A tenant's token can use only the operations and options on one allowlist.
    #[test]
    fn new_operation_or_option_is_refused_until_it_is_listed() {
        let mut operations = crate::handlers::operations();
        let operation =
            std::sync::Arc::get_mut(&mut operations).unwrap().iter_mut().find(|known| known.id == "set_gate");
        let operation = std::sync::Arc::get_mut(operation.unwrap()).unwrap();
        let caller = tenant_admin();
        assert!(operation.check(&caller).is_ok());
        assert!(operation.check_options(&caller, "", br#"{"gate": "open", "new": null}"#).is_ok());
        assert!(operation.check_options(&caller, "", br#"{"gate": "open", "new": 1}"#).is_err());
        assert!(operation.check_options(&caller, "new=1", b"").is_err());
        operation.id = "new_operation";
        assert!(operation.check(&caller).is_err());
        assert!(operation.check(&Caller::root()).is_ok());
    }

    /// A name that is listed in advance would be allowed without a decision.
    #[test]
    fn only_existing_operations_are_listed() {
        let operations = crate::handlers::operations();
        for (id, _) in ALLOWED {
            assert!(operations.iter().any(|operation| operation.id == *id && operation.scope != Scope::Host), "{id}");
        }
    }

    /// The handler of a send reads its own body, so [`unlisted_option`] never sees those fields.
    #[test]
    fn every_field_of_a_send_is_listed() {
        for operation in crate::handlers::operations().iter().filter(|operation| operation.class == Class::Send) {
            let Some((_, options)) = ALLOWED.iter().find(|(id, _)| *id == operation.id) else { continue };
            let Some(Content::Json { components, .. }) = &operation.body else { panic!("a send has a JSON body") };
            let mut schemas = Vec::from_iter(components.iter().map(|(_, schema)| serde_json::json!(schema)));
            let mut field_count = 0;
            while let Some(schema) = schemas.pop() {
                for (name, _) in schema["properties"].as_object().into_iter().flatten() {
                    assert!(is_listed(options, name), "list `{name}` for {}, or check it in the handler", operation.id);
                    field_count += 1;
                }
                for combinator in ["oneOf", "anyOf", "allOf"] {
                    schemas.extend(schema[combinator].as_array().into_iter().flatten().cloned());
                }
            }
            assert!(field_count > 0, "{}", operation.id);
        }
    }
}
