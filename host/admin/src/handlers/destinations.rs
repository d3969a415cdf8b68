//! Destinations (the APIs and receivers that packs send to) that are managed at run time, instead of in the
//! configuration file.
//!
//! Each is stored as a row with a version and a JSON document, which has the keys of `[destinations.NAME]`. A change
//! reads the row, validates the new document, and writes it only if the version is still the same. A destination that
//! is removed while it has pending messages keeps its row, marked as `removed`.
//!
//! A destination named `TENANT.NAME` belongs to that tenant, whose tokens may change it. Its document also lists, under
//! [`TENANT_KEYS`], the keys that the tenant has set, so that the tenant cannot override a limit that an operator has
//! set.
//!
//! Any other destination is shared by all tenants.

use std::sync::LazyLock;

use axum::Json;
use axum::extract::State;
use forebay_api::{self as api, convert_whole_floats};
use forebay_core::model::destination::{API_DESTINATIONS_MAX, OWNED_DESTINATIONS_MAX};
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_publisher::Publisher;
use forebay_publisher::destinations::{DestinationRegistry, KeyRule, SCHEMA, StoredKeys};
use forebay_store::{
    DestinationChange, DestinationRow, GateChange, GateOrigin, PENDING_COUNT_MAX, ResourceOp, ResourceOutcome,
};
use forebay_tenants::{ApiPreset, BINDING_KIND, CredentialId, TENANT_KEYS, Tenants};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::{IntoParams, ToSchema};

use crate::deps::{AdminDeps, Services};
use crate::error::ApiError;
use crate::error_codes::{self as codes, Code};
use crate::extract::{Deps, JsonBody, Path, Query, Reply};
use crate::operation::{Content, JsonContent, Operation, delete, get, patch, put};
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights;

type Document = Map<String, Value>;

static AUDITED_KEYS: LazyLock<Vec<&str>> =
    LazyLock::new(|| KeyRule::Audited.keys().chain(["version", "reorder"]).collect());

const CHANGE_ERRORS: &[Code] = &[codes::CONFIGURED, codes::MESSAGES_PENDING, codes::VERSION_CONFLICT];

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/destinations", "list_destinations", list)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Lists the shared destinations, or a tenant's own"),
        get("/api/v1/destinations/{name}", "show_destination", show)
            .requires(Role::Monitor, Scope::Destination)
            .summary("Returns a destination, with a count of its pending messages")
            .description("A tenant's own destination is named `TENANT.NAME`."),
        put("/api/v1/destinations/{name}", "put_destination", replace)
            .requires(Role::Admin, Scope::Destination)
            .audit_values(AUDITED_KEYS.as_slice())
            .carries_secrets()
            .summary("Creates or replaces a destination on all hosts that share the database")
            .description("Omitted keys are reset to their defaults.")
            .errors(CHANGE_ERRORS)
            .errors(&[codes::TOO_MANY_DESTINATIONS]),
        patch("/api/v1/destinations/{name}", "patch_destination", modify)
            .requires(Role::Admin, Scope::Destination)
            .audit_values(AUDITED_KEYS.as_slice())
            .carries_secrets()
            .summary("Updates a destination on all hosts that share the database")
            .description("Omitted keys are unchanged. A null value resets a key to its default.")
            .errors(CHANGE_ERRORS)
            .errors(&[codes::TOO_MANY_DESTINATIONS]),
        delete("/api/v1/destinations/{name}", "remove_destination", remove)
            .requires(Role::Admin, Scope::Destination)
            .summary("Removes a destination that was created through the API")
            .errors(CHANGE_ERRORS),
    ]
}

/// The keys of `[destinations.NAME]` in the configuration file.
#[derive(Deserialize)]
struct Settings(Document);

impl JsonContent for Settings {
    fn content() -> Content {
        Content::inline(json!({
            "title": "DestinationSpec",
            "description": "The keys of `[destinations.NAME]` in the configuration file.",
            "type": "object",
            "properties": SCHEMA["properties"],
            "additionalProperties": false,
        }))
    }
}

/// Like [`Settings`], but every key is optional and nullable.
#[derive(Deserialize)]
struct Changes(Document);

impl JsonContent for Changes {
    fn content() -> Content {
        let nullable = |(key, schema): (&str, &Value)| (key.to_owned(), json!({"anyOf": [schema, {"type": "null"}]}));
        let properties: Document = forebay_toml_schema::schema::properties(&SCHEMA).map(nullable).collect();
        Content::inline(json!({
            "title": "DestinationPatch",
            "description": "Changes to a `DestinationSpec`. An omitted key is unchanged, and null restores its default.",
            "type": "object",
            "properties": properties,
            "additionalProperties": false,
        }))
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// List the destinations that this tenant owns.
    tenant: Option<TenantName>,
}

async fn list(State(deps): Deps, Query(Owner { tenant }): Query<Owner>) -> Reply<api::Destinations> {
    let items = deps.services()?.destinations.statuses(tenant.as_ref()).await?;
    Ok(Json(api::Destinations { items }))
}

async fn show(State(deps): Deps, Path(name): Path<DestinationName>) -> Reply<api::DestinationStatus> {
    let status = find(&deps.services()?.destinations, &name).await?;
    let pending = deps.store.destinations().count_pending(&name).await?;
    Ok(Json(api::DestinationStatus { pending: Some(pending), ..status }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SetOptions {
    /// Apply the change only if the current version matches. 0 requires that the destination does not exist.
    version: Option<u64>,
    /// Apply the change even if it reorders pending messages.
    #[serde(default)]
    reorder: bool,
}

async fn replace(
    State(deps): Deps,
    caller: Caller,
    Path(name): Path<DestinationName>,
    Query(options): Query<SetOptions>,
    JsonBody(Settings(document)): JsonBody<Settings>,
) -> Reply<api::DestinationUpdated> {
    set(&deps, &caller, name, options, |_| document).await
}

async fn modify(
    State(deps): Deps,
    caller: Caller,
    Path(name): Path<DestinationName>,
    Query(options): Query<SetOptions>,
    JsonBody(Changes(update)): JsonBody<Changes>,
) -> Reply<api::DestinationUpdated> {
    set(&deps, &caller, name, options, |document| apply_changes(document, update)).await
}

/// Applies the body of a `PATCH`, in which null removes a key.
fn apply_changes(mut document: Document, changes: Document) -> Document {
    for (key, value) in changes {
        // A misspelled key is kept even if it is null, so that validation reports it.
        if value.is_null() && (document.contains_key(&key) || SCHEMA["properties"][&key].is_object()) {
            document.remove(&key);
        } else {
            document.insert(key, value);
        }
    }
    document
}

/// Validates and stores the document that `update` makes of the current one, which is empty for a new destination.
async fn set(
    deps: &AdminDeps,
    caller: &Caller,
    name: DestinationName,
    SetOptions { version, reorder }: SetOptions,
    update: impl FnOnce(Document) -> Document,
) -> Reply<api::DestinationUpdated> {
    let Services { destinations: registry, publisher, .. } = &*deps.services()?;
    if registry.is_configured(&name) {
        return Err(read_only(&name));
    }
    // The secret may just have been stored through another host.
    registry.tenants().resources().sync().await?;
    let row = find_row(deps, &name).await?;
    let live_row = row.as_ref().filter(|row| !row.removed);
    let stored = live_row.map(|row| parse_row(caller, row)).transpose()?.unwrap_or_default();
    let current = &stored.values;
    let mut document = update(current.clone());
    document.remove(TENANT_KEYS);
    for value in document.values_mut() {
        convert_whole_floats(value);
    }
    restore_shown(current, &mut document);
    // A preset is a named set of defaults for one provider's API. It fills in the keys that the document lacks.
    let preset = ApiPreset::expand_destination(name.as_str(), &mut document)
        .map_err(|reason| ApiError::Unprocessable(format!("`destinations.{name}.preset` {reason}")))?;
    // A default that is sent back as it was shown stays a default. Stored as a value, it would no longer follow the keys
    // from which it is derived, and would count as a change that a tenant may not make.
    if let Some(api::DestinationSettings(shown)) = registry.status(name.clone(), live_row).settings {
        document.retain(|key, value| current.contains_key(key) || shown.get(key) != Some(value));
    }
    tenant_rights::check_destination_keys(caller, &stored, &document)?;
    if let Some(tenant) = &caller.tenant {
        check_new_references(registry.tenants(), tenant, current, &document)?;
    }
    let kept = preset.and_then(|preset| describe_kept(preset, current, &document));
    record_tenant_keys(caller, &stored, &mut document);
    let document = Value::Object(document).to_string();
    let to_error = |problems: Vec<String>| ApiError::Unprocessable(problems.join("; "));
    let (destination, mut notes) = registry.check(&name, &document).map_err(to_error)?;
    notes.extend(kept);
    if let Some(target) = destination.http() {
        // A tenant may choose the URL of its own destination, so that URL is checked against the rules for tenants.
        let url_check = if name.is_owned() { Publisher::check_for_tenant } else { Publisher::check };
        url_check(publisher, &target.url)
            .map_err(|reason| ApiError::Unprocessable(format!("`destinations.{name}.url`: {reason}")))?;
    }
    // `ordering` decides which messages wait for each other. Changing it regroups those that are pending, so the caller
    // has to ask for that.
    if let Some(row) = &row
        && !reorder
        && registry.ordering(row) != destination.ordering
    {
        let pending = deps.store.destinations().count_pending(&name).await?;
        if pending.messages > 0 || pending.has_more {
            let advice = ", and changing `ordering` would affect their delivery order: wait for them to finish, or \
                          pass reorder=true (--reorder) to rebuild the indexes of their shards";
            return Err(messages_pending(&name, pending, advice));
        }
    }
    let expected = live_row.map_or(0, |row| row.version);
    // The client's `version` is compared with the row that was checked above, and not passed to the store. Otherwise, a
    // guess at the next version could overwrite a concurrent change that these checks have not seen.
    if version.is_some_and(|version| version != expected) {
        return Err(version_conflict(&name, expected));
    }
    // A new shared destination must not inherit the bindings of an earlier one with the same name.
    if live_row.is_none() && expected == 0 && !name.is_owned() {
        let purged = registry.tenants().resources().purge_stale_bindings(|bound| *bound == name).await?;
        if purged > 0 {
            notes.push(format!("deleted the bindings of removed destinations ({purged}): bind their tenants again"));
        }
    }
    change(deps, &name, ResourceOp::Set(document), expected).await?;
    // Problems with a SQL destination's database are only notes, because the application may migrate that database
    // later.
    notes.extend(publisher.check_database(&destination, registry.tenants()).await);
    if destination.sql().is_some_and(|target| target.receipts.is_none()) {
        notes.push("without receipts, a write is applied again if its commit is unconfirmed".to_owned());
    }
    Ok(Json(api::DestinationUpdated { destination: find(registry, &name).await?, notes }))
}

/// Reads the values that only a response has, so that sending its settings back changes nothing: a null for a key that
/// is not set, and the redacted form of the `old` URL.
fn restore_shown(old: &Document, new: &mut Document) {
    new.retain(|key, value| !value.is_null() || !SCHEMA["properties"][key].is_object());
    if let Some(url) = old.get("url").and_then(Value::as_str)
        && let Ok(parsed) = url.parse()
        && new.get("url").and_then(Value::as_str) == Some(api::redact_url(&parsed).as_str())
    {
        new.insert("url".to_owned(), url.into());
    }
}

/// Returns the settings in a row.
///
/// A damaged row is empty for an operator. A tenant is refused, because it could shed an operator's limits.
fn parse_row(caller: &Caller, row: &DestinationRow) -> Result<StoredKeys, ApiError> {
    let stored = StoredKeys::parse(&row.document);
    if stored.is_none() {
        caller.require_host("change or remove a destination whose stored settings are damaged")?;
    }
    Ok(stored.unwrap_or_default())
}

/// Records in `new`, under [`TENANT_KEYS`], which of its keys the tenant has set. A key belongs to whoever has last
/// changed its value.
fn record_tenant_keys(caller: &Caller, old: &StoredKeys, new: &mut Document) {
    let mut tenant_keys = Vec::new();
    for (key, value) in &*new {
        let is_tenants =
            if old.values.get(key) == Some(value) { old.tenant_keys.contains(key) } else { caller.tenant.is_some() };
        if is_tenants {
            tenant_keys.push(Value::String(key.clone()));
        }
    }
    if !tenant_keys.is_empty() {
        new.insert(TENANT_KEYS.to_owned(), Value::Array(tenant_keys));
    }
}

/// Fails if a tenant names a secret or a credential that is not its own. The tenant's server would receive the
/// credential, or signatures with which it could forge the webhooks that the secret verifies.
fn check_new_references(
    tenants: &Tenants,
    tenant: &TenantName,
    old: &Document,
    new: &Document,
) -> Result<(), ApiError> {
    let new_name = |key: &str| new.get(key).filter(|name| old.get(key) != Some(*name)).and_then(Value::as_str);
    if let Some(name) = new_name("secret").and_then(|name| name.parse().ok()) {
        tenants.check_own_secret(tenant, &name)?;
    }
    if let Some(name) = new_name("credential").and_then(|name| name.parse().ok()) {
        tenants.credentials().check_own(&CredentialId::new(Some(tenant.clone()), name))?;
    }
    Ok(())
}

/// Returns a note on the stored keys that have taken precedence over a preset, if there are any.
fn describe_kept(preset: &ApiPreset, stored: &Document, updated: &Document) -> Option<String> {
    let mut kept = Vec::new();
    for (key, default) in &preset.destination {
        if stored.get(key).is_some_and(|value| value != default && updated.get(key) == Some(value)) {
            kept.push(format!("`{key}`"));
        }
    }
    if kept.is_empty() {
        return None;
    }
    Some(format!("kept the destination's own {}: to use the preset's, also pass KEY= (or null)", kept.join(", ")))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RemoveOptions {
    /// Remove the destination only if the current version matches.
    version: Option<u64>,
    /// Use `wait` to keep pending messages until the destination is set again. By default, the request fails if any
    /// messages are pending. Only bindings that are made after the removal apply to the next destination.
    #[param(inline)]
    pending: Option<PendingPolicy>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum PendingPolicy {
    Wait,
}

async fn remove(
    State(deps): Deps,
    caller: Caller,
    Path(name): Path<DestinationName>,
    Query(options): Query<RemoveOptions>,
) -> Reply<api::DestinationRemoved> {
    let registry = &deps.services()?.destinations;
    let configured = registry.is_configured(&name);
    let row = find_row(&deps, &name).await?;
    let row = row.ok_or_else(|| if configured { read_only(&name) } else { not_found(&name) })?;
    // An operator may have paused or closed the destination, which sets its *gate*, or may have set limits on it. A
    // tenant must not shed those by removing the destination and creating it again.
    tenant_rights::check_gates(&deps, &caller, &name).await?;
    tenant_rights::check_destination_keys(&caller, &parse_row(&caller, &row)?, &Document::new())?;
    let pending = deps.store.destinations().count_pending(&name).await?;
    // A destination that is also in the configuration file remains usable after its row is removed.
    let has_pending = !configured && (pending.messages > 0 || pending.has_more);
    // A purge deletes the row, for a shared destination together with its bindings. `Remove` only marks the row.
    let operation = match (has_pending, row.removed) {
        (false, _) if configured || name.is_owned() => ResourceOp::Purge,
        (false, _) => ResourceOp::PurgeWith(BINDING_KIND),
        (true, true) => return Err(not_found(&name)),
        (true, false) if options.pending.is_some() => ResourceOp::Remove,
        (true, false) => {
            let advice = ": wait for delivery, cancel them, or pass pending=wait (--pending wait) to keep them until \
                          the destination is set again";
            return Err(messages_pending(&name, pending, advice));
        }
    };
    // To the store, a row that is marked as removed has version 0, like one that does not exist.
    let expected = options.version.unwrap_or(if row.removed { 0 } else { row.version });
    let version = change(&deps, &name, operation, expected).await?;
    if !configured && !has_pending {
        // A later destination must not inherit the gates, and a tenant must not be able to accumulate them.
        let destination = name.clone();
        if let tenant @ Some(_) = caller.tenant {
            let origin = GateOrigin::Tenant;
            let now = deps.env.now();
            let change = GateChange { destination, tenant, gate: Gate::Open, reason: None, origin, now };
            deps.store.destinations().set_gate(change).await?;
        } else {
            deps.store.destinations().open_all_gates(destination).await?;
        }
    }
    Ok(Json(api::DestinationRemoved { name, version, pending }))
}

async fn find(registry: &DestinationRegistry, name: &DestinationName) -> Result<api::DestinationStatus, ApiError> {
    let statuses = registry.statuses(name.owner().as_ref()).await?;
    statuses.into_iter().find(|status| status.name == *name).ok_or_else(|| not_found(name))
}

/// Returns the destination's database row, if it has one.
async fn find_row(deps: &AdminDeps, name: &DestinationName) -> Result<Option<DestinationRow>, ApiError> {
    Ok(deps.store.destinations().list(name.owner().as_ref()).await?.into_iter().find(|row| row.name == *name))
}

/// Applies `operation` if the destination is at version `expected` (0 if it is not set), and returns the new version.
async fn change(
    deps: &AdminDeps,
    name: &DestinationName,
    operation: ResourceOp,
    expected: u64,
) -> Result<u64, ApiError> {
    let change = DestinationChange { name: name.clone(), op: operation, expected: Some(expected), now: deps.env.now() };
    match deps.store.destinations().change(change).await? {
        ResourceOutcome::Applied(version) => {
            // The next message that this host fans out must see the change.
            deps.synced_services().await?;
            Ok(version)
        }
        ResourceOutcome::NoTenant => Err(ApiError::NotFound(format!("the tenant of destination `{name}`"))),
        ResourceOutcome::Stale(version) => Err(version_conflict(name, version)),
        ResourceOutcome::NotFound => Err(not_found(name)),
        ResourceOutcome::Taken => unreachable!("destinations have no unique key"),
        ResourceOutcome::TooMany => Err(ApiError::new(
            codes::TOO_MANY_DESTINATIONS,
            format!(
                "the limit of {API_DESTINATIONS_MAX} shared destinations, or {OWNED_DESTINATIONS_MAX} per tenant, has \
                 been reached: remove an unused one first"
            ),
        )),
    }
}

fn version_conflict(name: &DestinationName, version: u64) -> ApiError {
    let state = if version == 0 { "not set".to_owned() } else { format!("now at version {version}") };
    ApiError::new(codes::VERSION_CONFLICT, format!("update rejected: destination `{name}` is {state}"))
}

fn read_only(name: &DestinationName) -> ApiError {
    ApiError::new(
        codes::CONFIGURED,
        format!("destination `{name}` is defined in this host's configuration file: edit the file and restart"),
    )
}

pub(super) fn not_found(name: &DestinationName) -> ApiError {
    ApiError::NotFound(format!("destination `{name}`"))
}

/// Returns an error such as ``3 messages are pending for `crm` ``, followed by `advice`.
fn messages_pending(name: &DestinationName, pending: api::PendingMessages, advice: &str) -> ApiError {
    let count = match pending {
        api::PendingMessages { messages: PENDING_COUNT_MAX.., .. } => {
            format!("more than {PENDING_COUNT_MAX} messages are pending")
        }
        api::PendingMessages { messages, has_more: true } => format!("at least {messages} messages are pending"),
        api::PendingMessages { messages: 1, .. } => "1 message is pending".to_owned(),
        api::PendingMessages { messages, .. } => format!("{messages} messages are pending"),
    };
    ApiError::new(codes::MESSAGES_PENDING, format!("{count} for `{name}`{advice}"))
}
