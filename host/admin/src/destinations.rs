//! Handlers for listing, updating and removing destinations at run time.

use std::sync::LazyLock;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::names::DestinationName;
use forebay_delivery::publish::Publisher;
use forebay_store::{
    DestinationChange, DestinationRow, GateChange, GateOrigin, PENDING_COUNT_MAX, PendingCount, ResourceOp,
    ResourceOutcome,
};
use forebay_tenants::BINDING_KIND;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::parameters::{Parameters, PathId, convert_whole_floats, parse_json};
use super::{AdminDeps, Stage, wire};
use forebay_delivery::destinations::{DestinationEntry, DestinationRegistry, RawDestination};

type Document = Map<String, Value>;

static SCHEMA: LazyLock<Value> = LazyLock::new(forebay_settings::schema::generate::<RawDestination>);

/// Returns the schema of a `PUT` body, which is that of `[destinations.NAME]` in the configuration file.
pub(super) fn put_schema() -> Value {
    json!({"type": "object", "properties": SCHEMA["properties"], "required": SCHEMA["required"], "additionalProperties": false})
}

/// Returns the schema of a `PATCH` body, in which every key is optional and nullable.
pub(super) fn patch_schema() -> Value {
    let nullable = |(key, schema): (&str, &Value)| (key.to_owned(), json!({"anyOf": [schema, {"type": "null"}]}));
    let properties: Document = forebay_settings::schema::properties(&SCHEMA).map(nullable).collect();
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::Destinations>, ApiError> {
    let owner = parameters.take("tenant")?;
    parameters.finish()?;
    let (registry, _) = services(&deps)?;
    let items = registry.entries(owner.as_ref()).await?.into_iter().map(wire::DestinationStatus::from).collect();
    Ok(Json(wire::Destinations { items }))
}

pub(super) async fn show(
    State(deps): State<AdminDeps>,
    PathId(name): PathId<DestinationName>,
    parameters: Parameters,
) -> Result<Json<wire::DestinationStatus>, ApiError> {
    parameters.finish()?;
    let (registry, _) = services(&deps)?;
    let entry = find(&registry, &name).await?.ok_or_else(|| not_found(&name))?;
    let pending = deps.store.count_pending(&name).await?;
    Ok(Json(wire::DestinationStatus { pending: Some(pending.into()), ..wire::DestinationStatus::from(entry) }))
}

/// Replaces a destination's settings. Omitted keys are reset to their defaults.
pub(super) async fn put(
    State(deps): State<AdminDeps>,
    PathId(name): PathId<DestinationName>,
    parameters: Parameters,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::DestinationUpdated>, ApiError> {
    set(&deps, name, parameters, body, |_, update| update).await
}

/// Updates the keys present in the body. A `null` value resets a key to its default.
pub(super) async fn patch(
    State(deps): State<AdminDeps>,
    PathId(name): PathId<DestinationName>,
    parameters: Parameters,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::DestinationUpdated>, ApiError> {
    set(&deps, name, parameters, body, |mut document, update| {
        for (key, value) in update {
            match value {
                // A misspelled key is kept, for validation to report.
                Value::Null if document.contains_key(&key) || SCHEMA["properties"][&key].is_object() => {
                    document.remove(&key)
                }
                value => document.insert(key, value),
            };
        }
        document
    })
    .await
}

async fn set(
    deps: &AdminDeps,
    name: DestinationName,
    mut parameters: Parameters,
    body: Result<Bytes, BytesRejection>,
    merge: impl FnOnce(Document, Document) -> Document,
) -> Result<Json<wire::DestinationUpdated>, ApiError> {
    let version: Option<u64> = parameters.take("version")?;
    let reorder: bool = parameters.take("reorder")?.unwrap_or(false);
    parameters.finish()?;
    let update: Document = parse_json(body)?;
    let (registry, publisher) = services(deps)?;
    if registry.is_configured(&name) {
        return Err(ApiError::Configured(name.to_string()));
    }
    // The secret may just have been stored through another host.
    registry.tenants().resources().sync().await?;
    let row = find_row(&registry, &name).await?;
    let live_row = row.as_ref().filter(|row| !row.removed);
    let current = live_row.and_then(|row| serde_json::from_str(&row.document).ok()).unwrap_or_default();
    let mut document = Value::Object(merge(current, update));
    convert_whole_floats(&mut document);
    let document = document.to_string();
    let to_error = |problems: Vec<String>| ApiError::Unprocessable(problems.join("; "));
    let (destination, notes) = registry.check(&name, &document).map_err(to_error)?;
    let url_check = if name.is_owned() { Publisher::check_for_tenant } else { Publisher::check };
    url_check(&publisher, &destination.url)
        .map_err(|reason| ApiError::Unprocessable(format!("`destinations.{name}.url`: {reason}")))?;
    if let Some(row) = &row
        && !reorder
        && registry.ordering(row) != destination.ordering
    {
        let pending = deps.store.count_pending(&name).await?;
        if pending.messages > 0 || pending.truncated {
            return Err(ApiError::MessagesPending(format!(
                "{} for `{name}`, and changing `ordering` would affect their delivery order: wait for them to finish, or pass \
                 reorder=true (--reorder) to rebuild the indexes of their shards",
                describe_pending(pending)
            )));
        }
    }
    let expected = version.unwrap_or(live_row.map_or(0, |row| row.version));
    change(deps, &name, ResourceOp::Set(document), expected).await?;
    let entry = find(&registry, &name).await?.ok_or_else(|| not_found(&name))?;
    Ok(Json(wire::DestinationUpdated { destination: entry.into(), notes }))
}

/// Removes a destination that was created through the API.
pub(super) async fn remove(
    State(deps): State<AdminDeps>,
    PathId(name): PathId<DestinationName>,
    mut parameters: Parameters,
) -> Result<Json<wire::DestinationRemoved>, ApiError> {
    let version: Option<u64> = parameters.take("version")?;
    let keep_pending = parameters.take_enum("pending", &["wait"], |value| value)?.is_some();
    parameters.finish()?;
    let (registry, _) = services(&deps)?;
    let configured = registry.is_configured(&name);
    let row = find_row(&registry, &name).await?;
    let row = row.ok_or_else(|| if configured { ApiError::Configured(name.to_string()) } else { not_found(&name) })?;
    let pending = deps.store.count_pending(&name).await?;
    // A destination that is also in the configuration file remains usable after its row is removed.
    let has_pending = !configured && (pending.messages > 0 || pending.truncated);
    let operation = match (has_pending, row.removed) {
        (false, _) if configured || name.is_owned() => ResourceOp::Purge,
        (false, _) => ResourceOp::PurgeWith(BINDING_KIND),
        (true, true) => return Err(not_found(&name)),
        (true, false) if keep_pending => ResourceOp::Remove,
        (true, false) => {
            return Err(ApiError::MessagesPending(format!(
                "{} for `{name}`: wait for delivery, cancel them, or pass pending=wait (--pending wait) to keep them until the \
                 destination is set again",
                describe_pending(pending)
            )));
        }
    };
    let expected = version.unwrap_or(if row.removed { 0 } else { row.version });
    let version = change(&deps, &name, operation, expected).await?;
    if name.is_owned() && !has_pending {
        // Every host reads all gates, so a tenant must not be able to accumulate them.
        let (destination, origin, now) = (name.clone(), GateOrigin::Operator, deps.env.now());
        deps.store
            .set_gate(GateChange { destination, tenant: None, gate: Gate::Open, reason: None, origin, now })
            .await?;
    }
    Ok(Json(wire::DestinationRemoved { name: name.to_string(), version, pending: pending.into() }))
}

fn services(deps: &AdminDeps) -> Result<(DestinationRegistry, Publisher), ApiError> {
    match &*deps.stage.borrow() {
        Stage::Serving { destinations, publisher, .. } => Ok((destinations.clone(), publisher.clone())),
        Stage::Starting | Stage::Stopping => Err(ApiError::NotServing),
    }
}

async fn find(registry: &DestinationRegistry, name: &DestinationName) -> Result<Option<DestinationEntry>, ApiError> {
    Ok(registry.entries(name.owner().as_ref()).await?.into_iter().find(|entry| entry.name == *name))
}

/// Returns the destination's database row, if it has one.
async fn find_row(registry: &DestinationRegistry, name: &DestinationName) -> Result<Option<DestinationRow>, ApiError> {
    Ok(find(registry, name).await?.and_then(|entry| entry.stored))
}

async fn change(
    deps: &AdminDeps,
    name: &DestinationName,
    operation: ResourceOp,
    expected: u64,
) -> Result<u64, ApiError> {
    let change = DestinationChange { name: name.clone(), op: operation, expected: Some(expected), now: deps.env.now() };
    match deps.store.change_destination(change).await? {
        ResourceOutcome::Applied(version) => {
            // The next message that this host fans out must see the change.
            services(deps)?.0.tenants().resources().sync().await?;
            Ok(version)
        }
        ResourceOutcome::NoTenant => {
            Err(ApiError::NotFound { resource: format!("the tenant of destination `{name}`") })
        }
        ResourceOutcome::Stale(0) => Err(ApiError::VersionConflict(format!("destination `{name}` is not set"))),
        ResourceOutcome::Stale(version) => {
            Err(ApiError::VersionConflict(format!("destination `{name}` is now at version {version}")))
        }
        ResourceOutcome::NotFound => Err(not_found(name)),
        ResourceOutcome::TooMany => Err(ApiError::TooManyDestinations),
    }
}

fn not_found(name: &DestinationName) -> ApiError {
    ApiError::NotFound { resource: format!("destination `{name}`") }
}

/// Formats a count of pending messages, for example `3 messages are pending`.
fn describe_pending(pending: PendingCount) -> String {
    match pending {
        PendingCount { messages: PENDING_COUNT_MAX.., .. } => {
            format!("more than {PENDING_COUNT_MAX} messages are pending")
        }
        PendingCount { messages, truncated: true } => format!("at least {messages} messages are pending"),
        PendingCount { messages: 1, .. } => "1 message is pending".to_owned(),
        PendingCount { messages, .. } => format!("{messages} messages are pending"),
    }
}
