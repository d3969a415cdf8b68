//! `GET /api/v1/audit`, which lists who has changed something or read a payload. `crate::audit` writes the entries.

use axum::Extension;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::ids::AuditId;
use forebay_core::model::names::TenantName;
use forebay_store::AuditFilter;
use serde::Deserialize;
use utoipa::IntoParams;

use super::catalog::Operations;
use crate::error::ApiError;
use crate::extract::{Deps, Page, Paged, Period, Query};
use crate::operation::{Operation, get};

pub(super) fn operations() -> Vec<Operation> {
    vec![get("/api/v1/audit", "list_audit", list).summary("Lists the audit log of all hosts, newest first")]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by tenant.
    tenant: Option<TenantName>,
    /// Filter by caller.
    actor: Option<String>,
    /// Filter by operation ID.
    operation: Option<String>,
    /// Leave out the reads of payloads.
    #[serde(default)]
    changes_only: bool,
}

async fn list(
    State(deps): Deps,
    Extension(operations): Operations,
    Query(Filter { tenant, actor, operation, changes_only }): Query<Filter>,
    Query(period): Query<Period>,
    Query(page): Query<Page<AuditId>>,
) -> Result<Paged<api::AuditEntry>, ApiError> {
    let (since, until) = period.bounds()?;
    let reads = operations.iter().filter(|known| changes_only && known.method.is_safe());
    let excluded_operations = reads.map(|read| read.id).collect();
    let filter = AuditFilter { tenant, actor, operation, excluded_operations, since, until };
    Ok(Paged(deps.store.audit().list(&filter, page.into()).await?.into()))
}
