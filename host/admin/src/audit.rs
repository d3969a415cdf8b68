//! The audit log: records every request that may change something (ACC-5).
//!
//! Invariants:
//! - An entry is durable before the handler runs, so there is no change without one. Its status is added afterwards,
//!   and stays unknown after a crash, a timeout or a disconnect.
//! - Values are recorded only if the operation lists them in [`Operation::audit_values`]. Until the handler has accepted
//!   them, whatever resembles a misplaced secret is redacted too.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::Query;
use forebay_api::{AuditEntry, BATCH_IDS_MAX};
use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_core::model::redact::quotable;
use forebay_core::model::storage::QuotaLevel;
use forebay_platform::listener::Connection;
use forebay_store::{RowId, Store, StoreError};
use http::StatusCode;
use http::request::Parts;
use serde_json::{Map, Value};

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::operation::{Class, Operation};
use crate::scope::{Caller, Role};

/// Replaces the value of a field that is recorded only by name.
const OMITTED: &str = "…";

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
}

impl<'a> Audit<'a> {
    /// Returns `None` if the request is not audited.
    pub(crate) fn new(deps: &'a AdminDeps, operation: &'a Operation, caller: &Caller, parts: &Parts) -> Option<Self> {
        if !is_audited(operation, caller) {
            return None;
        }
        let at = deps.env.now();
        let entry = AuditEntry {
            id: AuditId::new(at, deps.env.id_entropy()),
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
        let mut audit = Self { store: &deps.store, operation, entry, caller: caller.tenant.clone() };
        let Query(query) = Query::<Map<String, Value>>::try_from_uri(&parts.uri).unwrap_or_default();
        audit.add(query.into_iter().filter(|(name, _)| operation.has_query_parameter(name)));
        Some(audit)
    }

    /// Stores the entry of an authorized request.
    pub(crate) async fn begin(&mut self, tenant: Option<TenantName>, json: &[u8]) -> Result<(), ApiError> {
        let fields: Map<String, Value> = serde_json::from_slice(json).unwrap_or_default();
        self.entry.tenant = tenant.or_else(|| fields.get("tenant")?.as_str()?.parse().ok());
        if let (None, Some(Value::Array(ids))) = (&self.entry.tenant, fields.get("ids")) {
            self.entry.tenant = self.batch_owner(ids).await?;
        }
        self.add(fields);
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
        let entry = if status.is_success() { self.entry } else { self.redacted() };
        let AuditEntry { id, actor, operation, path, status, .. } = &entry;
        let tenant = entry.tenant.as_ref().map(TenantName::as_str);
        tracing::info!(%id, actor, operation, path, tenant, status, "audited request");
        if let Err(error) = self.store.audit().save(entry, self.caller).await {
            tracing::warn!(%error, "failed to record the status of an audited request");
        }
    }

    /// Returns the tenant that owns the rows of a batch, if there is only one.
    async fn batch_owner(&self, ids: &[Value]) -> Result<Option<TenantName>, StoreError> {
        let row = |id: &str| id.parse().map(RowId::Message).or_else(|_| id.parse().map(RowId::WorkItem)).ok();
        let rows: Vec<_> = ids.iter().filter_map(Value::as_str).filter_map(row).take(BATCH_IDS_MAX).collect();
        if rows.is_empty() {
            return Ok(None);
        }
        let mut owners: BTreeSet<_> = self.store.queries().owners(&rows).await?.into_iter().flatten().collect();
        Ok(owners.pop_first().filter(|_| owners.is_empty()))
    }

    fn add(&mut self, fields: impl IntoIterator<Item = (String, Value)>) {
        for (name, value) in fields.into_iter().filter(|(name, _)| name != "tenant") {
            let is_listed = self.operation.audit.unwrap_or_default().contains(&name.as_str());
            self.entry
                .details
                .insert(quotable(&name), if is_listed || value.is_null() { value } else { OMITTED.into() });
        }
    }

    fn redacted(&self) -> AuditEntry {
        let path = self.entry.path.split('/').map(quotable).collect::<Vec<_>>().join("/");
        let details = self.entry.details.iter().map(|(name, value)| (name.clone(), redact(value))).collect();
        AuditEntry { path, details, ..self.entry.clone() }
    }
}

fn is_audited(operation: &Operation, caller: &Caller) -> bool {
    // What an application does with its messages and runs is traffic, whereas an operator intervenes.
    let is_traffic = matches!(operation.class, Class::Application | Class::Send)
        && caller.has_role(Role::Send)
        && !caller.has_role(Role::Operate);
    operation.audit.is_some() && !is_traffic
}

/// Refuses a request whose entry would add to the usage of a tenant that is far over its quota (QUO-4). One that has
/// only just reached it can still repair its destinations and rotate its secrets.
pub(crate) fn check_quota(deps: &AdminDeps, operation: &Operation, caller: &Caller) -> Result<(), ApiError> {
    // These stop whatever is filling the quota. Even they need a limit, because each request stores an entry.
    let is_remedy = matches!(
        operation.id,
        "revoke_token" | "cancel_message" | "cancel_messages" | "cancel_run" | "cancel_runs" | "set_gate" | "skip_run"
    );
    let limit = if is_remedy { QuotaLevel::Runaway } else { QuotaLevel::Overrun };
    let is_over = |tenant| deps.store.tenants().directory().level(tenant) >= limit;
    if is_audited(operation, caller) && caller.tenant.as_ref().is_some_and(is_over) {
        return Err(ApiError::QuotaExceeded);
    }
    Ok(())
}

fn redact(value: &Value) -> Value {
    match value {
        Value::String(text) => quotable(text).into(),
        Value::Array(items) => items.iter().map(redact).collect(),
        Value::Object(_) => OMITTED.into(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}
