//! The audit log: records every request that may change something (ACC-5).
//!
//! Invariants:
//! - An entry is durable before the handler runs, so there is no change without one. Its status is added afterwards,
//!   and stays unknown after a crash, a timeout or a disconnect.
//! - Values are recorded only if the operation lists them in [`Operation::audit_values`]. Until the handler has accepted
//!   them, whatever resembles a misplaced secret is redacted too.

use std::net::SocketAddr;

use axum::Json;
use axum::extract::{Query, State};
use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_core::model::redact::quotable;
use forebay_store::{AuditEntry, AuditFilter, Store, StoreError};
use http::StatusCode;
use http::request::Parts;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::operations::{Operation, get};
use super::parameters::Parameters;
use super::routes::{id_schema, name_schema};
use super::scope::{Caller, Role};
use super::{AdminDeps, error_codes as codes, wire};

/// Replaces the value of a field that is recorded only by name.
const OMITTED: &str = "…";

/// The entry of a request in progress.
pub(super) struct Audit<'a> {
    store: &'a Store,
    operation: &'a Operation,
    entry: AuditEntry,
    details: Map<String, Value>,
}

impl<'a> Audit<'a> {
    /// Returns `None` if the request is not audited.
    pub(super) fn new(deps: &'a AdminDeps, operation: &'a Operation, caller: &Caller, parts: &Parts) -> Option<Self> {
        // An application that cancels and reschedules its messages is traffic, whereas an operator intervenes.
        let is_traffic =
            operation.role == Some(Role::Send) && caller.has_role(Role::Send) && !caller.has_role(Role::Operate);
        if operation.audit.is_none() || is_traffic {
            return None;
        }
        let at = deps.env.now();
        let entry = AuditEntry {
            id: AuditId::new(at, deps.env.id_entropy()),
            at,
            actor: caller.name.clone(),
            address: parts.extensions.get::<SocketAddr>().map(|peer| peer.ip().to_string()).unwrap_or_default(),
            operation: operation.id.to_owned(),
            path: parts.uri.path().to_owned(),
            tenant: caller.tenant.clone(),
            details: String::new(),
            status: None,
        };
        let mut audit = Self { store: &deps.store, operation, entry, details: Map::new() };
        let Query(query) = Query::<Map<String, Value>>::try_from_uri(&parts.uri).unwrap_or_default();
        audit.add(query.into_iter().filter(|(name, _)| operation.parameters.iter().any(|known| known.name == name)));
        Some(audit)
    }

    /// Stores the entry of an authorized request.
    pub(super) async fn begin(&mut self, tenant: Option<TenantName>, json: &[u8]) -> Result<(), ApiError> {
        let fields = match serde_json::from_slice(json) {
            Ok(Value::Object(fields)) => fields,
            // Serde also reads structs from arrays, whose fields would go unrecorded.
            Ok(_) => return Err(ApiError::Invalid("the request body must be a JSON object".to_owned())),
            Err(_) => Map::new(),
        };
        self.entry.tenant = tenant.or_else(|| fields.get("tenant")?.as_str()?.parse().ok());
        self.add(fields);
        let unavailable =
            |error| StoreError::Unavailable(format!("the request was not audited, so nothing changed: {error}"));
        self.store.save_audit(self.redacted()).await.map_err(unavailable)?;
        Ok(())
    }

    /// Records and logs the outcome. A failure to do so must not hide that outcome from the client.
    pub(super) async fn finish(mut self, status: StatusCode) {
        self.entry.status = Some(status.as_u16());
        let entry = if status.is_success() {
            AuditEntry { details: Value::Object(self.details).to_string(), ..self.entry }
        } else {
            self.redacted()
        };
        let AuditEntry { id, actor, operation, path, status, .. } = &entry;
        let tenant = entry.tenant.as_ref().map(TenantName::as_str);
        tracing::info!(%id, actor, operation, path, tenant, status, "audited request");
        if let Err(error) = self.store.save_audit(entry).await {
            tracing::warn!(%error, "failed to record the status of an audited request");
        }
    }

    fn add(&mut self, fields: impl IntoIterator<Item = (String, Value)>) {
        for (name, value) in fields.into_iter().filter(|(name, _)| name != "tenant") {
            let is_listed = self.operation.audit.unwrap_or_default().contains(&name.as_str());
            self.details.insert(quotable(&name), if is_listed || value.is_null() { value } else { OMITTED.into() });
        }
    }

    fn redacted(&self) -> AuditEntry {
        let path = self.entry.path.split('/').map(quotable).collect::<Vec<_>>().join("/");
        let details: Value = self.details.iter().map(|(name, value)| (name, redact(value))).collect();
        AuditEntry { path, details: details.to_string(), ..self.entry.clone() }
    }
}

fn redact(value: &Value) -> Value {
    match value {
        Value::String(text) => quotable(text).into(),
        Value::Array(items) => items.iter().map(redact).collect(),
        Value::Object(_) => OMITTED.into(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

pub(super) fn operations() -> Vec<Operation> {
    let time = || json!({"type": "string", "format": "date-time"});
    vec![
        get("/api/v1/audit", "list_audit", list)
            .summary("Lists the audit log of all hosts, newest first")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .query_param("actor", "Filter by caller.", json!({"type": "string"}))
            .query_param("operation", "Filter by operation ID.", json!({"type": "string"}))
            .query_param("since", "Return entries at or after this time.", time())
            .query_param("until", "Return entries before this time.", time())
            .paginated(id_schema("aud"))
            .page_response::<wire::AuditEntry>("A page of entries.")
            .errors(codes::STORE_ERRORS),
    ]
}

async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::List<wire::AuditEntry>>, ApiError> {
    let (since, until) = parameters.take_time_range()?;
    let (actor, operation) = (parameters.take("actor")?, parameters.take("operation")?);
    let filter = AuditFilter { tenant: parameters.take("tenant")?, actor, operation, since, until };
    let page = parameters.take_page()?;
    parameters.finish()?;
    Ok(Json(deps.store.list_audit(&filter, page).await?.into()))
}
