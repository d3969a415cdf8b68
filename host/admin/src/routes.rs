//! Route table of the admin API. `docs/reference/openapi.json` is generated from it.
//!
//! Write summaries in the third person ("Lists", "Returns", "Pauses") and keep descriptions to one or two sentences.

use axum::response::{IntoResponse, Response};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;
use forebay_store::{HistoryRange, PEEK_ROWS_MAX};
use http::header;
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::error_codes::{self as codes, Code};
use super::operations::{Operation, delete, get, patch, post, put};
use super::parameters::{PAGE_ROWS_DEFAULT, PAGE_ROWS_MAX};
use super::scope::{Role, Scope};
use super::{
    compat, destinations, diagnosis, events, health, lanes, messages, openapi, packs, queue, rejections, retention,
    shards, state, wire, work_items,
};
use forebay_supervisor::PREVIEW_EVENTS_MAX;

/// Returns all API operations.
pub(super) fn operations() -> Vec<Operation> {
    [
        host_routes(),
        super::intake_routes::operations(),
        event_routes(),
        work_item_routes(),
        state_routes(),
        message_routes(),
        vec![super::send::operation()],
        destination_routes(),
        super::credentials::operations(),
        lane_routes(),
        shard_routes(),
        pack_routes(),
        compat_routes(),
        super::tokens::operations(),
        super::audit::operations(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Errors common to all rollout operations.
const ROLLOUT_ERRORS: &[Code] =
    &[codes::NOT_FOUND, codes::PACK_REJECTED, codes::CONFLICT, codes::NOT_SERVING, codes::STORE_UNKNOWN];

fn host_routes() -> Vec<Operation> {
    vec![
        get("/healthz", "health", health::healthz)
            .public()
            .summary("Checks liveness")
            .response::<wire::Health>("The process is running."),
        get("/readyz", "readiness", health::readyz)
            .public()
            .summary("Checks whether the host is ready to accept and process webhooks")
            .description("`reasons` and `notes` require a token that may read all tenants.")
            .response::<wire::Readiness>("The host is ready.")
            .response_with_status::<wire::Readiness>(503, "The host is not ready. See `reasons`."),
        get("/metrics", "metrics", health::metrics)
            .requires(Role::Read, Scope::Host)
            .summary("Returns the host's metrics")
            .raw_response("text/plain; version=0.0.4", "Metrics in the Prometheus text format."),
        get("/api/v1/openapi.json", "openapi", show_openapi)
.any_token()
            .summary("Returns this OpenAPI document")
            .raw_response("application/json", "The OpenAPI 3.1 document."),
        get("/api/v1/stats", "stats", queue::stats)
            .requires(Role::Read, Scope::Host)
            .summary("Counts work items and messages by state")
            .query_param("pack", "Count only this pack's work items. Messages are not filtered.", name_schema())
            .errors(&[codes::NOT_FOUND])
            .query_param(
                "exact",
                "Count rows instead of reading the counters, and include additional statistics. The cost grows with the \
                 number of rows.",
                json!({"type": "boolean", "default": false}),
            )
            .response::<wire::Stats>("Counts by state.")
            .errors(codes::STORE_ERRORS),
        get("/api/v1/stats/history", "history", queue::history).requires(Role::Read, Scope::Host)
            .summary("Returns the throughput, failures and latency of all hosts over time")
            .description("Hosts report every ten seconds. One that crashes loses what it had not yet reported.")
            .query_param("range", "Period to cover. Defaults to `day`.", state_schema(&HistoryRange::ALL, HistoryRange::as_str))
            .response::<wire::History>("Traffic per interval.")
            .errors(codes::STORE_ERRORS),
        get("/api/v1/rejections", "list_rejections", rejections::list)
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists webhook requests that this host recently rejected, with their likely cause")
            .description("The log is in memory, and retains five entries per route and reason.")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .query_param("route", "Filter by route.", name_schema())
            .query_param(
                "limit",
                "Maximum number of entries.",
                json!({"type": "integer", "minimum": 1, "maximum": PAGE_ROWS_MAX, "default": PAGE_ROWS_DEFAULT}),
            )
            .response::<wire::Rejections>("Recent rejections."),
        get("/api/v1/retention", "retention", retention::show)
            .requires(Role::Read, Scope::Host)
            .summary("Returns the retention periods, the deletion backlog and this host's progress")
            .response::<wire::Retention>("Retention status.")
            .errors(codes::STORE_ERRORS),
    ]
}

fn event_routes() -> Vec<Operation> {
    let event_id = || id_schema("evt");
    vec![
        search(get("/api/v1/events", "list_events", events::list))
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists events, newest first")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .query_param("pack", "Filter by pack.", name_schema())
            .query_param("route", "Filter by route.", name_schema())
            .query_param(
                "state",
                "Filter by the state of the event's latest work item. `dead` excludes events whose dead work item was \
                 replayed.",
                state_schema(&WorkState::ALL, WorkState::as_str),
            )
            .query_param("key", "Filter by dedup key or source key.", json!({"type": "string"}))
            .query_param(
                "failure",
                "Filter by the class of the work item's most recent failure.",
                state_schema(&FailureClass::stored(), FailureClass::as_str),
            )
            .paginated(event_id())
            .page_response::<wire::EventSummary>("A page of events.")
            .errors(codes::STORE_ERRORS),
        post("/api/v1/events/verify", "verify_events", events::verify_last)
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Re-runs recent completed events without side effects and compares the outputs")
            .json_body::<wire::VerifyRequest>()
            .response::<wire::Verification>("Verification results.")
            .errors(&[codes::NOT_FOUND, codes::NOT_SERVING, codes::TOO_LARGE])
            .errors(codes::STORE_ERRORS),
        get("/api/v1/events/{id}", "show_event", events::show)
            .requires(Role::Read, Scope::Event)
            .summary("Returns an event with its work items and messages")
            .path_param("id", "Event ID.", event_id())
            .response::<wire::EventDetail>("The event.")
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS),
        get("/api/v1/events/{id}/fixture", "export_fixture", super::fixture::export)
            .requires(Role::Read, Scope::Event)
            .summary("Exports a run as a fixture for `forebay pack test`")
            .description("It contains the complete event, state, settings, records and step responses.")
            .path_param("id", "Event ID.", event_id())
            .query_param(
                "work_item",
                "The run to export. Defaults to the latest that is not a timer.",
                id_schema("run"),
            )
            .raw_response("application/json", "The contents of `NAME.request.json`.")
            .errors(&[codes::NOT_FOUND, codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS),
        post("/api/v1/events/{id}/run", "run_event", events::run)
            .requires(Role::Operate, Scope::Host)
            .summary("Claims an event's work item ahead of all others")
            .description(
                "Lane ordering, delays and leases still apply. If one blocks the claim, the error identifies it.",
            )
            .path_param("id", "Event ID.", event_id())
            .response::<wire::WorkItem>("The claimed work item.")
            .errors(&[codes::NOT_FOUND, codes::NOT_CLAIMABLE, codes::CLAIM_UNAVAILABLE, codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS),
        post("/api/v1/events/{id}/verify", "verify_event", events::verify)
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Re-runs an event's completed work items without side effects and compares the outputs")
            .path_param("id", "Event ID.", event_id())
            .response::<wire::Verification>("Verification results.")
            .errors(&[codes::NOT_FOUND, codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS),
    ]
}

fn work_item_routes() -> Vec<Operation> {
    let with_replay_options = |operation: Operation| {
        let description = "Pack generation that runs the replay. Defaults to the active one.";
        operation
            .query_param("generation", description, json!({"type": "integer", "minimum": 1, "maximum": u32::MAX}))
            .query_param(
                "from_start",
                "Send every step again instead of reusing those that a dead work item completed.",
                json!({"type": "boolean", "default": false}),
            )
    };
    vec![
        get("/api/v1/work-items/{id}", "show_work_item", work_items::show)
            .requires(Role::Read, Scope::WorkItem)
            .summary("Returns a work item")
            .path_param("id", "Work item ID.", id_schema("run"))
            .response::<wire::WorkItem>("The work item.")
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS),
        get("/api/v1/work-items/{id}/journal", "show_journal", work_items::journal)
            .requires(Role::Read, Scope::WorkItem)
            .summary("Returns the state that a work item saw, and the requests and responses of its steps")
            .path_param("id", "Work item ID.", id_schema("run"))
            .response::<wire::Journal>("The journal.")
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS),
        mutation::<wire::WorkItem>(
            post("/api/v1/work-items/{id}/skip", "skip_work_item", work_items::skip),
            "The updated work item.",
        )
        .requires(Role::Operate, Scope::WorkItem)
        .summary("Skips a dead work item to unblock its lane")
        .path_param("id", "Work item ID.", id_schema("run"))
        .errors(&[codes::NOT_SKIPPABLE]),
        mutation::<wire::Replay>(
            with_replay_options(post("/api/v1/work-items/{id}/replay", "replay_work_item", work_items::replay)),
            "The replay work item, and whether it already existed.",
        )
        .requires(Role::Operate, Scope::WorkItem)
        .audit_values(&["generation", "from_start"])
        .summary("Replays a finished work item as a new work item, at most once")
        .path_param("id", "Work item ID.", id_schema("run"))
        .errors(&[codes::NOT_FINISHED, codes::LEGACY_REPLAY, codes::NO_GENERATION]),
        with_replay_options(batch(post("/api/v1/work-items/replay", "replay_work_items", work_items::replay_batch)))
            .json_body_with_schema(|| batch_schema("run"))
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["ids", "generation", "from_start"])
            .summary("Replays a batch of work items in the given order, each at most once")
            .description("For source order, sort the events of a search by `position` and send their `work_item_ids`."),
    ]
}

fn state_routes() -> Vec<Operation> {
    let with_owner = |operation: Operation| {
        operation
            .required_param("tenant", "Tenant name.", name_schema())
            .required_param("pack", "Pack name.", name_schema())
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS)
    };
    let with_key = |operation: Operation| {
        with_owner(operation).required_param("key", "Source key or schedule name.", json!({"type": "string"}))
    };
    vec![
        with_owner(get("/api/v1/states", "list_states", state::list))
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists the sources that have state, ordered by key")
            .paginated(json!({"type": "string"}))
            .page_response::<wire::StateSummary>("A page of sources."),
        with_key(get("/api/v1/state", "show_state", state::show))
            .requires(Role::Read, Scope::Tenant)
            .summary("Returns the state of a source")
            .response::<wire::StateDetail>("The state."),
        with_key(delete("/api/v1/state", "delete_state", state::delete))
            .requires(Role::Operate, Scope::Tenant)
            .audit_values(&["pack"])
            .summary("Deletes the state of a source")
            .description("A flow that has already started keeps the state that it saw, and may write it again.")
            .response::<wire::StateDetail>("The deleted state.")
            .errors(&[codes::STORE_UNKNOWN]),
    ]
}

fn message_routes() -> Vec<Operation> {
    let response = "The updated message.";
    let with_id = |operation: Operation| operation.path_param("id", "Message ID.", id_schema("msg"));
    vec![
        search(get("/api/v1/messages", "list_messages", messages::list))
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists messages, newest first")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .query_param("destination", "Filter by destination.", destination_schema())
            .query_param("state", "Filter by state.", state_schema(&MessageState::ALL, MessageState::as_str))
            .query_param("event", "Filter by the event that produced the message.", id_schema("evt"))
            .query_param("key", "Filter by ordering key or idempotency key.", json!({"type": "string"}))
            .query_param(
                "failure",
                "Filter by the result of the last attempt: a status (`404`), a class (`5xx`) or `no_response`.",
                json!({"type": "string", "pattern": "^([345]([0-9]{2}|xx)|no_response)$"}),
            )
            .paginated(id_schema("msg"))
            .page_response::<wire::MessageSummary>("A page of messages.")
            .errors(codes::STORE_ERRORS),
        batch(post("/api/v1/messages/cancel", "cancel_messages", messages::cancel_batch))
            .json_body_with_schema(|| batch_schema("msg"))
            .requires(Role::Send, Scope::Handler)
            .audit_values(&["ids"])
            .summary("Cancels a batch of messages"),
        batch(post("/api/v1/messages/redrive", "redrive_messages", messages::redrive_batch))
            .json_body_with_schema(|| batch_schema("msg"))
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["ids"])
            .summary("Redrives a batch of dead messages in lane order")
            .description("To keep the order across batches, sort the messages of a search by `position`."),
        with_id(get("/api/v1/messages/{id}", "show_message", messages::show))
            .requires(Role::Read, Scope::Message)
            .summary("Returns a message")
            .response::<wire::MessageDetail>("The message.")
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS),
        with_id(get("/api/v1/messages/{id}/why", "why_message", diagnosis::diagnose))
            .requires(Role::Read, Scope::Message)
            .summary("Explains why a message has not been sent")
            .response::<wire::MessageDiagnosis>(
                "The first applicable reason, with an explanation and a suggested action.",
            )
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS),
        with_id(mutation::<wire::MessageDetail>(
            post("/api/v1/messages/{id}/cancel", "cancel_message", messages::cancel),
            response,
        ))
        .requires(Role::Send, Scope::Message)
        .summary("Cancels a message before publishing starts")
        .description("A cancelled message is never published. This operation is idempotent.")
        .errors(&[codes::TOO_LATE]),
        with_id(mutation::<wire::MessageDetail>(
            post("/api/v1/messages/{id}/reschedule", "reschedule_message", messages::reschedule),
            response,
        ))
        .requires(Role::Send, Scope::Message)
        .audit_values(&["due_at", "delay_ms"])
        .summary("Changes a message's due time before publishing starts")
        .json_body::<wire::Reschedule>()
        .errors(&[codes::TOO_LATE, codes::TOO_LARGE]),
        with_id(mutation::<wire::MessageDetail>(
            post("/api/v1/messages/{id}/redrive", "redrive_message", messages::redrive),
            response,
        ))
        .requires(Role::Operate, Scope::Message)
        .summary("Redrives a dead message with its original idempotency key")
        .errors(&[codes::NOT_DEAD, codes::EXPIRED]),
        with_id(mutation::<wire::MessageDetail>(
            post("/api/v1/messages/{id}/resolve", "resolve_message", messages::resolve),
            response,
        ))
        .requires(Role::Operate, Scope::Message)
        .audit_values(&["as"])
        .summary("Records the outcome of an uncertain message")
        .json_body::<wire::Resolve>()
        .errors(&[codes::NOT_UNCERTAIN, codes::TOO_LARGE]),
    ]
}

fn destination_routes() -> Vec<Operation> {
    let name = json!({"type": "string", "pattern": "^([a-z0-9][a-z0-9_-]{0,62}[.])?[a-z0-9][a-z0-9_-]{0,62}$"});
    let with_name = |operation: Operation| {
        operation.path_param("name", "Destination name, or `TENANT.NAME` for a tenant's own.", name.clone())
    };
    let version = json!({"type": "integer", "minimum": 0, "maximum": u64::MAX});
    let upsert = |operation: Operation| {
        with_name(operation)
            .requires(Role::Admin, Scope::Destination)
            .audit_values(&["subscribe", "allow_shared_credential", "rate_limit", "ordering", "uncertain"])
            .query_param(
                "version",
                "Apply the change only if the current version matches. 0 requires that the destination does not exist.",
                version.clone(),
            )
            .query_param(
                "reorder",
                "Apply the change even if it reorders pending messages.",
                json!({"type": "boolean", "default": false}),
            )
            .response::<wire::DestinationUpdated>("The updated destination.")
            .errors(&[codes::NOT_FOUND, codes::CONFIGURED, codes::MESSAGES_PENDING, codes::VERSION_CONFLICT])
            .errors(&[codes::TOO_MANY_DESTINATIONS, codes::TOO_LARGE, codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS)
            .errors(codes::WRITE_ERRORS)
    };
    vec![
        get("/api/v1/destinations", "list_destinations", destinations::list)
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists the shared destinations, or a tenant's own")
            .query_param("tenant", "List the destinations that this tenant owns.", name_schema())
            .response::<wire::Destinations>("All destinations, sorted by name.")
            .errors(&[codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS),
        with_name(get("/api/v1/destinations/{name}", "show_destination", destinations::show))
            .requires(Role::Read, Scope::Destination)
            .summary("Returns a destination, with a count of its pending messages")
            .response::<wire::DestinationStatus>("The destination.")
            .errors(&[codes::NOT_FOUND, codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS),
        upsert(put("/api/v1/destinations/{name}", "put_destination", destinations::put))
            .json_body_with_schema(destinations::put_schema)
            .summary("Creates or replaces a destination on all hosts that share the database")
            .description("Omitted keys are reset to their defaults."),
        upsert(patch("/api/v1/destinations/{name}", "patch_destination", destinations::patch))
            .json_body_with_schema(destinations::patch_schema)
            .summary("Updates a destination on all hosts that share the database")
            .description("Omitted keys are unchanged. A null value resets a key to its default."),
        with_name(delete("/api/v1/destinations/{name}", "remove_destination", destinations::remove))
            .requires(Role::Admin, Scope::Destination)
            .summary("Removes a destination that was created through the API")
            .query_param("version", "Remove the destination only if the current version matches.", version.clone())
            .query_param(
                "pending",
                "Use `wait` to keep pending messages until the destination is set again. By default, the request fails \
                 if any messages are pending.",
                json!({"type": "string", "enum": ["wait"]}),
            )
            .response::<wire::DestinationRemoved>("The destination was removed.")
            .errors(&[codes::NOT_FOUND, codes::CONFIGURED, codes::MESSAGES_PENDING, codes::VERSION_CONFLICT])
            .errors(&[codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS)
            .errors(codes::WRITE_ERRORS),
    ]
}

fn lane_routes() -> Vec<Operation> {
    vec![
        get("/api/v1/lanes", "list_lanes", lanes::list)
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists the Destination Lanes of this host's shards, and all paused or closed gates")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .query_param("destination", "Filter by destination.", destination_schema())
            .query_param(
                "degraded",
                "Return only lanes that are paused, closed or throttled, or whose circuit is not closed.",
                json!({"type": "boolean", "default": false}),
            )
            .response::<wire::Lanes>("The lanes and gates.")
            .errors(codes::STORE_ERRORS),
        get("/api/v1/lanes/gaps", "list_service_gaps", lanes::gaps)
            .requires(Role::Read, Scope::Host)
            .summary("Lists the longest waits of ready lanes for service, as recorded by all hosts")
            .query_param(
                "hours",
                "How far to look back. Records are kept for seven days.",
                json!({"type": "integer", "minimum": 0, "maximum": u16::MAX, "default": lanes::GAPS_DEFAULT_HOURS}),
            )
            .response::<wire::ServiceGaps>("The longest gaps.")
            .errors(codes::STORE_ERRORS),
        mutation::<wire::SetGate>(post("/api/v1/lanes/gate", "set_gate", lanes::set_gate), "The updated gate.")
            .requires(Role::Operate, Scope::Handler)
            .audit_values(&["destination", "gate"])
            .summary("Opens, pauses or closes a destination, for all tenants or for one")
            .json_body::<wire::SetGate>()
            .errors(&[codes::TOO_LARGE]),
    ]
}

fn shard_routes() -> Vec<Operation> {
    let shard = json!({"type": "integer", "minimum": 0, "maximum": u16::MAX});
    vec![
        get("/api/v1/shards", "list_shards", shards::list)
            .requires(Role::Read, Scope::Host)
            .summary("Lists the Delay Shards with their owners, progress and checkpoints")
            .response::<wire::Shards>("All shards, sorted by number.")
            .errors(codes::STORE_ERRORS),
        mutation::<wire::CheckpointResponse>(
            post("/api/v1/shards/{shard}/checkpoint", "checkpoint_shard", shards::checkpoint),
            "The checkpoint, or null if it is still in progress.",
        )
        .requires(Role::Operate, Scope::Host)
        .summary("Creates a checkpoint of a shard")
        .description("Must be sent to the host that owns the shard. Other hosts reject the request.")
        .path_param("shard", "Shard number.", shard)
        .errors(&[codes::NOT_SERVING]),
    ]
}

fn pack_routes() -> Vec<Operation> {
    let with_pack = |operation: Operation| operation.path_param("pack", "Pack name.", name_schema());
    let activation_response = "The new and the previous active generation.";
    let last = json!({"type": "integer", "minimum": 1, "maximum": PREVIEW_EVENTS_MAX, "default": PREVIEW_EVENTS_MAX});
    let rows = json!({"type": "integer", "minimum": 1, "maximum": PEEK_ROWS_MAX, "default": queue::PEEK_ROWS_DEFAULT});
    let rollout = |operation: Operation| operation.errors(ROLLOUT_ERRORS).errors(codes::STORE_ERRORS);
    vec![
        get("/api/v1/packs", "list_packs", packs::list)
            .requires(Role::Read, Scope::Host)
            .summary("Lists pack generations, newest first")
            .query_param("pack", "Filter by pack.", name_schema())
            .response::<wire::Packs>("The generations.")
            .errors(codes::STORE_ERRORS),
        rollout(post("/api/v1/packs", "install_pack", packs::install))
            .audit_values(&["activate"])
            .summary("Installs a pack file as a generation")
            .binary_body()
            .query_param(
                "activate",
                "Activate the generation after installing it.",
                json!({"type": "boolean", "default": false}),
            )
            .response::<wire::InstallResponse>("The installed generation.")
            .errors(&[codes::TOO_LARGE]),
        with_pack(get("/api/v1/packs/{pack}/queue", "peek_queue", queue::peek))
            .requires(Role::Read, Scope::Host)
            .summary("Returns the items at the head of a pack's queue and explains their status")
            .query_param("limit", "Maximum number of items.", rows)
            .response::<wire::Queue>("The head of the queue.")
            .errors(&[codes::NOT_FOUND])
            .errors(codes::STORE_ERRORS),
        with_pack(rollout(post("/api/v1/packs/{pack}/activate", "activate_pack", packs::activate)))
            .audit_values(&["generation"])
            .summary("Activates a generation")
            .description("New events use this generation. Existing events finish on the generation that admitted them.")
            .json_body::<wire::Activate>()
            .response::<wire::Activation>(activation_response)
            .errors(&[codes::TOO_LARGE]),
        with_pack(rollout(post("/api/v1/packs/{pack}/rollback", "rollback_pack", packs::rollback)))
            .audit_values(&["to"])
            .summary("Rolls back to an earlier generation")
            .optional_json_body::<wire::Rollback>()
            .response::<wire::Activation>(activation_response)
            .errors(&[codes::TOO_LARGE]),
        with_pack(rollout(post("/api/v1/packs/{pack}/deactivate", "deactivate_pack", packs::deactivate)))
            .summary("Deactivates a pack and closes its routes")
            .response::<wire::Activation>("The previously active generation. `active` is null."),
        with_pack(rollout(post("/api/v1/packs/{pack}/drain", "drain_pack", packs::drain)))
            .audit_values(&["generation", "to", "dead_letter"])
            .summary("Moves a generation's unfinished work to another generation, or dead-letters it")
            .json_body::<wire::Drain>()
            .response::<wire::DrainOutcome>("Counts of drained and remaining work items.")
            .errors(&[codes::TOO_LARGE]),
        with_pack(rollout(post("/api/v1/packs/{pack}/preview", "preview_pack", packs::preview_generation)))
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Previews an installed generation on past events without side effects")
            .json_body::<wire::PreviewRequest>()
            .response::<wire::Preview>("The differences, and the cost of the baseline and the candidate.")
            .errors(&[codes::TOO_LARGE]),
        rollout(post("/api/v1/packs/preview", "preview_pack_file", packs::preview_file))
            .unaudited()
            .summary("Previews a pack file on past events without side effects")
            .binary_body()
            .query_param("last", "Number of most recent events to run.", last)
            .query_param(
                "against",
                "Baseline to compare with: `active`, `recorded` or a generation number.",
                json!({"type": "string", "default": "active"}),
            )
            .response::<wire::Preview>("The differences, and the cost of the baseline and the candidate.")
            .errors(&[codes::TOO_LARGE]),
    ]
}

fn compat_routes() -> Vec<Operation> {
    let with_pack = |operation: Operation| operation.path_param("pack", "Pack name.", name_schema());
    let query = |operation: Operation| with_pack(operation).errors(&[codes::NOT_FOUND]).errors(codes::STORE_ERRORS);
    let limit = json!({"type": "integer", "minimum": 1, "maximum": PAGE_ROWS_MAX, "default": PAGE_ROWS_DEFAULT});
    let claim =
        |operation| mutation::<wire::LegacyClaim>(operation, "The claimed event, if any.").errors(&[codes::TOO_LARGE]);
    vec![
        query(get("/api/v1/packs/{pack}/cutover", "show_cutover", compat::status))
            .requires(Role::Read, Scope::Host)
            .summary("Returns the status of a pack's cutover from legacy workers")
            .response::<wire::Cutover>("The status."),
        with_pack(mutation::<wire::Cutover>(
            post("/api/v1/packs/{pack}/cutover", "step_cutover", compat::step),
            "The new status.",
        ))
        .audit_values(&["step", "lease_ms"])
        .summary("Takes a step of a cutover")
        .description("A wrong or blocked step is `rejected`. Repeat `backfill` until the mode is `mixed`.")
        .json_body::<wire::CutoverRequest>()
        .errors(&[codes::TOO_LARGE]),
        query(get("/api/v1/packs/{pack}/legacy-events", "list_legacy_events", compat::list))
            .requires(Role::Read, Scope::Host)
            .summary("Lists the unfinished events that only legacy workers can run")
            .query_param(
                "claimable",
                "Return only events that can be claimed now.",
                json!({"type": "boolean", "default": false}),
            )
            .query_param("limit", "Maximum number of events.", limit)
            .response::<wire::LegacyEvents>("The oldest events."),
        with_pack(claim(post("/api/v1/packs/{pack}/legacy-events/claim", "claim_legacy_event", compat::claim)))
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Claims an event for a legacy worker")
            .json_body::<wire::LegacyClaimRequest>(),
        claim(post("/api/v1/events/{id}/legacy", "update_legacy_event", compat::update))
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Renews, releases or finalizes a legacy worker's claim")
            .path_param("id", "Event ID.", id_schema("evt"))
            .json_body::<wire::LegacyUpdate>()
            .errors(&[codes::LEASE_LOST]),
    ]
}

/// Adds the response and the errors common to operations that modify an existing resource.
pub(super) fn mutation<T: ToSchema>(operation: Operation, description: &'static str) -> Operation {
    operation
        .response::<T>(description)
        .errors(&[codes::NOT_FOUND])
        .errors(codes::STORE_ERRORS)
        .errors(codes::WRITE_ERRORS)
}

/// Adds what the event and message searches have in common.
fn search(operation: Operation) -> Operation {
    let time = || json!({"type": "string", "format": "date-time"});
    operation
        .query_param("since", "Return items created at or after this time.", time())
        .query_param("until", "Return items created before this time.", time())
        .query_param("type", "Filter by event type.", json!({"type": "string"}))
        .errors(&[codes::REJECTED])
}

/// Adds the response and errors of a batch operation.
fn batch(operation: Operation) -> Operation {
    operation
        .response::<wire::BatchResult>("The number of successes, and the error for each skipped ID.")
        .errors(&[codes::TOO_LARGE])
        .errors(codes::STORE_ERRORS)
        .errors(codes::WRITE_ERRORS)
}

/// Returns the schema of a [`wire::Batch`] of one kind of ID.
fn batch_schema(prefix: &str) -> Value {
    let ids = json!({"type": "array", "items": id_schema(prefix), "minItems": 1, "maxItems": wire::BATCH_IDS_MAX});
    json!({"type": "object", "properties": {"ids": ids}, "required": ["ids"], "additionalProperties": false})
}

pub(super) fn id_schema(prefix: &str) -> Value {
    json!({"type": "string", "pattern": format!("^{prefix}_[0-9a-f]{{32}}$")})
}

pub(super) fn name_schema() -> Value {
    json!(wire::syntax::Name::schema())
}

/// Returns the schema for a destination name, including the `timer:PACK` and `TENANT.NAME` forms.
fn destination_schema() -> Value {
    json!(wire::syntax::DestinationName::schema())
}

fn state_schema<T: Copy>(variants: &[T], as_str: fn(T) -> &'static str) -> Value {
    json!({"type": "string", "enum": wire::variant_names(variants, as_str)})
}

/// Builds the OpenAPI document of the admin API.
pub fn openapi_document() -> Value {
    openapi::document(operations())
}

/// `GET /api/v1/openapi.json`.
async fn show_openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], openapi_document().to_string()).into_response()
}
