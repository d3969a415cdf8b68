//! Types for API tokens and the audit log.

use std::collections::BTreeMap;

use forebay_core::model::ids::AuditId;
use forebay_core::model::names::{TenantName, TokenName};
use forebay_core::model::role::Role;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

/// Response to `GET /api/v1/whoami`.
#[apply(response!)]
pub struct Identity {
    /// `NAME` or `TENANT/NAME` of an API token, or `admin.token`.
    pub name: String,
    /// Granted roles.
    pub roles: Vec<Role>,
    /// The only tenant that the caller may access, or null for all.
    pub tenant: Option<TenantName>,
    /// When the token expires, or null if it does not.
    pub expires_at: Option<Timestamp>,
    /// IDs of the operations that the caller may use, and `OPERATION.OPTION` for the restricted options that it may set.
    pub operations: Vec<String>,
    /// For each of the `ids` in the request, those batch operations in `operations` that would refuse it.
    #[serde(default)]
    pub refused: BTreeMap<String, Vec<String>>,
    /// The tenants that the caller can see, but in which its role `application` does not apply.
    #[serde(default)]
    pub excluded_tenants: Vec<TenantName>,
    /// Those of `operations` that it may not use in these tenants.
    #[serde(default)]
    pub excluded_operations: Vec<String>,
}

/// Request body of `POST /api/v1/tokens`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// A name that is unique within the tenant.
    pub name: TokenName,
    /// Roles to grant.
    #[schema(min_items = 1)]
    pub roles: Vec<Role>,
    /// A time in the future. Defaults to the caller's expiry, and cannot be later.
    pub expires_at: Option<Timestamp>,
}

/// An API token.
#[apply(response!)]
pub struct Token {
    /// Token name.
    pub name: TokenName,
    /// The only tenant that the token may access, or null for all.
    pub tenant: Option<TenantName>,
    /// Granted roles.
    pub roles: Vec<Role>,
    /// When the token was created.
    pub created_at: Timestamp,
    /// Name of the caller that created it.
    pub created_by: String,
    /// When the token expires, or null if it does not.
    pub expires_at: Option<Timestamp>,
}

/// A new API token.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    /// Fields shared with list responses.
    #[serde(flatten)]
    pub details: Token,
    /// The bearer token. It cannot be retrieved again, because the host stores only its hash.
    pub token: String,
}

/// A token that has been revoked.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RevokedToken {
    /// Fields shared with list responses.
    #[serde(flatten)]
    pub details: Token,
    /// The tokens that it had created, directly or through others. One that is limited to a tenant is `TENANT/NAME`.
    pub also_revoked: Vec<String>,
}

/// A request that read a payload, changed something, or tried to change it.
#[apply(response!)]
#[derive(Eq)]
pub struct AuditEntry {
    /// Entry ID (`aud_…`).
    pub id: AuditId,
    /// Time of the request.
    pub at: Timestamp,
    /// Name of the caller, as in [`Identity`].
    pub actor: String,
    /// IP address of the client, or of the proxy in front of the host.
    pub address: String,
    /// Operation ID.
    pub operation: String,
    /// Request path, without the query.
    pub path: String,
    /// Tenant of the caller or of the request's target, if either has one.
    pub tenant: Option<TenantName>,
    /// Query parameters and body fields. Values that could be sensitive are replaced by `…`.
    #[schema(value_type = Object)]
    pub details: Map<String, Value>,
    /// HTTP status of the response. Null if the request is running or was interrupted, so it may have taken effect.
    pub status: Option<u16>,
}
