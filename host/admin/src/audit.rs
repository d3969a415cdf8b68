//! The audit log: records every request that may change something, and reads of payloads.
//!
//! `endpoint` creates an [`Audit`] for each such request. For a change, it calls [`Audit::begin`] before the handler
//! and [`Audit::finish`] after it. For a read, it calls [`Audit::record_read`]. Entries count against the storage quota
//! of the tenant whose token has made the request, which is why this module also refuses requests ([`check_quota`]). A
//! tenant's usage is at the level `Overrun` from twice its quota, and at `Runaway` from twenty times.
//!
//! An entry has commits of its own. Writing it in the transaction of its change would involve every method of the
//! store, and some operations take several transactions or none.
//!
//! Invariants:
//! - An entry is durable before the handler runs, so there is no change without one. Its status is added afterwards,
//!   and stays unknown after a crash, a timeout or a disconnect.
//! - The entry of a read is durable before its response is sent. Clients poll, so a repeated read shares that entry.
//! - Text is recorded only if the operation lists it in [`Operation::audit_values`]. Until the handler has accepted
//!   it, whatever resembles a misplaced secret is redacted too. The body's other numbers and booleans are recorded once
//!   the handler has accepted them, since a secret is never of those types.
//! - A short secret resembles nothing. So if an operation [carries secrets](Operation::carries_secrets), its body adds
//!   only the names of listed fields, with their booleans and nulls, until the handler has accepted it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Query;
use forebay_api::{AuditEntry, BATCH_IDS_MAX};
use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_core::model::redact::quotable;
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::time::Timestamp;
use forebay_platform::listener::Connection;
use forebay_store::{RowId, Store, StoreError};
use http::request::Parts;
use http::{Method, StatusCode, Uri};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::operation::{Class, Operation};
use crate::scope::{Caller, Role};

/// Replaces the value of a field that is recorded only by name.
const OMITTED: &str = "…";

/// Length of the periods in which identical reads share an entry.
const READ_PERIOD_MS: i64 = 10 * 60_000;
/// Maximum number of reads that a host remembers. Forgetting one only costs another entry.
const RECENT_READS_MAX: usize = 16_384;
/// Time that a read or a direct call waits for its entry to be stored.
pub(crate) const ENTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Length of the periods in which a token's calls of one operation share an entry, once its tenant has exceeded its
/// storage quota as far as [`QuotaLevel::Runaway`].
const RUNAWAY_PERIOD_MS: i64 = 60_000;

/// Digests of the reads that this host has recorded.
#[derive(Default)]
pub(crate) struct RecentReads(Mutex<BTreeSet<[u8; 32]>>);

/// Details that a handler attaches to its response, because it reads the body itself. They must not hold secrets.
#[derive(Clone)]
pub(crate) struct AuditDetails(pub(crate) Vec<(&'static str, String)>);

/// The entry of a request in progress.
pub(crate) struct Audit<'a> {
    store: &'a Store,
    operation: &'a Operation,
    entry: AuditEntry,
    /// The tenant whose token made the request.
    caller: Option<TenantName>,
    /// The details that are added if the handler accepts the request.
    deferred: Map<String, Value>,
}

impl<'a> Audit<'a> {
    /// Returns `None` if the request is not audited.
    pub(crate) fn new(deps: &'a AdminDeps, operation: &'a Operation, caller: &Caller, parts: &Parts) -> Option<Self> {
        if !is_audited(operation, caller) {
            return None;
        }
        let at = deps.env.now();
        let entry = AuditEntry {
            id: entry_id(deps, operation, caller, at),
            at,
            actor: caller.name.clone(),
            address: parts
                .extensions
                .get::<Arc<Connection>>()
                .map(|connection| connection.peer().ip().to_string())
                .unwrap_or_default(),
            operation: operation.id.to_owned(),
            path: parts.uri.path().to_owned(),
            tenant: caller.tenant.clone(),
            details: Map::new(),
            status: None,
        };
        let mut audit =
            Self { store: &deps.store, operation, entry, caller: caller.tenant.clone(), deferred: Map::new() };
        let Query(query) = Query::<Map<String, Value>>::try_from_uri(&parts.uri).unwrap_or_default();
        audit.entry.details = audit.describe(query.into_iter().filter(|(name, _)| operation.has_query_parameter(name)));
        Some(audit)
    }

    /// Stores the entry of an authorized request.
    pub(crate) async fn begin(&mut self, tenant: Option<TenantName>, json: &[u8]) -> Result<(), ApiError> {
        let fields: Map<String, Value> = serde_json::from_slice(json).unwrap_or_default();
        self.entry.tenant = tenant.or_else(|| fields.get("tenant")?.as_str()?.parse().ok());
        if let (None, Some(Value::Array(ids))) = (&self.entry.tenant, fields.get("ids")) {
            self.entry.tenant = self.batch_owner(ids).await?;
        }
        let scalars = fields.iter().filter(|(_, value)| value.is_number() || value.is_boolean());
        let scalars = Vec::from_iter(scalars.map(|(name, value)| (quotable(name), value.clone())));
        let mut details = self.describe(fields);
        if self.operation.has_secrets {
            self.deferred = details.clone();
            details.retain(|name, _| self.is_listed(name));
            for value in details.values_mut().filter(|value| !value.is_boolean() && !value.is_null()) {
                *value = OMITTED.into();
            }
        }
        self.deferred.extend(scalars);
        self.entry.details.extend(details);
        let unavailable =
            |error| StoreError::Unavailable(format!("the request was not audited, so nothing changed: {error}"));
        self.store.audit().save(self.redacted(), self.caller.clone()).await.map_err(unavailable)?;
        Ok(())
    }

    /// Adds the details that a handler has reported.
    pub(crate) fn extend(&mut self, details: Option<&AuditDetails>) {
        let details = details.iter().flat_map(|details| &details.0);
        self.entry.details.extend(details.map(|(name, value)| ((*name).to_owned(), value.as_str().into())));
    }

    /// Records and logs the outcome. A failure to do so must not hide that outcome from the client.
    pub(crate) async fn finish(mut self, status: StatusCode) {
        self.entry.status = Some(status.as_u16());
        let entry = if status.is_success() {
            self.entry.details.extend(self.deferred);
            self.entry
        } else {
            self.redacted()
        };
        log(&entry);
        if let Err(error) = self.store.audit().save(entry, self.caller).await {
            tracing::warn!(%error, "failed to record the status of an audited request");
        }
    }

    /// Records a read of `uri` that has succeeded, unless the caller has just made the same one.
    ///
    /// # Errors
    ///
    /// Fails if the entry cannot be stored, in which case the response must not be sent.
    pub(crate) async fn record_read(
        mut self,
        tenant: Option<TenantName>,
        uri: &Uri,
        details: Option<&AuditDetails>,
        recent: &RecentReads,
    ) -> Result<(), ApiError> {
        // A handler reports details for a read that must always have its own entry, such as the export of the seed of a
        // run's random values.
        let is_routine = details.is_none();
        let AuditEntry { actor, address, at, .. } = &self.entry;
        let period = at.as_millis() / READ_PERIOD_MS;
        let digest: [u8; 32] = Sha256::digest(format!("{period} {actor} {address} {uri}")).into();
        if is_routine && recent.0.lock().await.contains(&digest) {
            return Ok(());
        }
        // If the entry cannot be stored, the admin token may still read, with only the line in the host's log as a
        // record. Someone must be able to investigate a database that accepts no writes.
        let is_log_enough = is_routine && actor == Caller::ADMIN_TOKEN;
        self.extend(details);
        self.entry.tenant = tenant;
        self.entry.status = Some(StatusCode::OK.as_u16());
        log(&self.entry);
        let saved = tokio::time::timeout(ENTRY_TIMEOUT, self.store.audit().save(self.entry, self.caller)).await;
        if !matches!(saved, Ok(Ok(()))) {
            if is_log_enough {
                return Ok(());
            }
            return Err(StoreError::Unavailable("the read could not be audited".to_owned()).into());
        }
        let mut recent = recent.0.lock().await;
        if recent.len() >= RECENT_READS_MAX {
            recent.clear();
        }
        recent.insert(digest);
        Ok(())
    }

    /// Returns the tenant that owns the rows of a batch, if there is only one.
    async fn batch_owner(&self, ids: &[Value]) -> Result<Option<TenantName>, StoreError> {
        let rows: Vec<_> = ids.iter().filter_map(Value::as_str).filter_map(parse_row_id).take(BATCH_IDS_MAX).collect();
        if rows.is_empty() {
            return Ok(None);
        }
        let mut owners: BTreeSet<_> = self.store.queries().owners(&rows).await?.into_iter().flatten().collect();
        Ok(if owners.len() == 1 { owners.pop_first() } else { None })
    }

    /// Returns query parameters or body fields as details, without the values that the operation does not list.
    fn describe(&self, fields: impl IntoIterator<Item = (String, Value)>) -> Map<String, Value> {
        let mut details = Map::new();
        for (name, value) in fields.into_iter().filter(|(name, _)| name != "tenant") {
            let is_shown = self.is_listed(&name) || value.is_null();
            details.insert(quotable(&name), if is_shown { value } else { OMITTED.into() });
        }
        details
    }

    fn is_listed(&self, name: &str) -> bool {
        self.operation.audit.unwrap_or_default().contains(&name)
    }

    /// Returns a copy of the entry in which every path segment or value that looks like a secret is masked.
    fn redacted(&self) -> AuditEntry {
        let path = self.entry.path.split('/').map(quotable).collect::<Vec<_>>().join("/");
        let details = self.entry.details.iter().map(|(name, value)| (name.clone(), redact(value))).collect();
        AuditEntry { path, details, ..self.entry.clone() }
    }
}

/// Parses the ID of a message or a run.
pub(crate) fn parse_row_id(id: &str) -> Option<RowId> {
    match id.parse() {
        Ok(message) => Some(RowId::Message(message)),
        Err(_) => id.parse().ok().map(RowId::WorkItem),
    }
}

pub(crate) fn log(entry: &AuditEntry) {
    let AuditEntry { id, actor, operation, path, status, .. } = entry;
    let tenant = entry.tenant.as_ref().map(TenantName::as_str);
    tracing::info!(%id, actor, operation, path, tenant, status, "audited request");
}

fn entry_id(deps: &AdminDeps, operation: &Operation, caller: &Caller, at: Timestamp) -> AuditId {
    if !has_reached(deps, caller, QuotaLevel::Runaway) {
        return AuditId::new(at, deps.env.id_entropy());
    }
    // `check_quota` never refuses a request that could reduce the usage, so the entries of those need another bound.
    // Within a period, they all get the same ID, and each overwrites the previous one.
    let period = Timestamp::from_millis(at.as_millis() / RUNAWAY_PERIOD_MS * RUNAWAY_PERIOD_MS);
    let digest = Sha256::digest(format!("{} {}", caller.name, operation.id));
    AuditId::new(period, std::array::from_fn(|index| digest[index]))
}

fn is_audited(operation: &Operation, caller: &Caller) -> bool {
    if operation.audit.is_none() {
        return false;
    }
    if operation.method == Method::GET {
        // Only the role `read` sees payloads, so other callers' reads need no entry.
        return caller.has_role(Role::Read);
    }
    // An application's sends and cancellations are ordinary traffic, and are not audited. The same request from an
    // operator is an intervention, and is audited. Both have the role `send`, but only an operator has `operate`.
    // `Class::Send` is for new messages, signals and runs, and `Class::Application` for changes to existing ones.
    match operation.class {
        Class::Send if caller.has_role(Role::Send) => caller.has_role(Role::Operate),
        // The response shows a token with the role `read` the payload of what it has changed, so this is audited as a
        // read of a payload would be.
        Class::Application if caller.has_role(Role::Send) => caller.has_role(Role::Read),
        _ => true,
    }
}

/// Returns `true` for the dry run that clients send before a replay or a redrive. It changes nothing, and its entry
/// would look like a second replay. A request cannot also pass `dry_run=false`, because `endpoint` rejects repeated
/// parameters.
pub(crate) fn is_unaudited_dry_run(operation: &Operation, uri: &Uri) -> bool {
    matches!(operation.id, "replay_runs" | "redrive_messages")
        && uri.query().unwrap_or_default().split('&').any(|pair| pair == "dry_run=true")
}

/// Refuses a request whose entry would add to the usage of a tenant that is far over its quota. A tenant that
/// has only just reached its quota can still repair its destinations and rotate its secrets.
pub(crate) fn check_quota(deps: &AdminDeps, operation: &Operation, caller: &Caller) -> Result<(), ApiError> {
    // These operations find, stop or delete whatever is filling the quota, so they are always allowed. `set_gate`
    // pauses or closes a tenant's queue of messages to a destination.
    let is_remedy = matches!(operation.method, Method::GET | Method::DELETE)
        || matches!(operation.id, "cancel_message" | "cancel_messages" | "cancel_run" | "cancel_runs" | "set_gate");
    if !is_remedy && is_audited(operation, caller) && has_reached(deps, caller, QuotaLevel::Overrun) {
        return Err(ApiError::QuotaExceeded);
    }
    Ok(())
}

/// Returns `true` if the caller is limited to a tenant whose storage usage is at `level` or above.
fn has_reached(deps: &AdminDeps, caller: &Caller, level: QuotaLevel) -> bool {
    caller.tenant.as_ref().is_some_and(|tenant| deps.store.tenants().directory().level(tenant) >= level)
}

fn redact(value: &Value) -> Value {
    match value {
        Value::String(text) => quotable(text).into(),
        Value::Array(items) => items.iter().map(redact).collect(),
        Value::Object(_) => OMITTED.into(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}
