//! Types for API tokens and the audit log.

use forebay_core::model::role::Role;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;
use utoipa::openapi::schema::{Array, ArrayBuilder};

use super::{one_of, rfc3339, syntax, variant_names};

/// Response to `GET /api/v1/whoami`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Identity {
    /// `NAME` or `TENANT/NAME` of an API token, `admin.token`, or `(local)` if no token is configured.
    pub name: String,
    /// Granted roles.
    pub roles: Vec<String>,
    /// The only tenant that the caller may access, or null for all.
    #[schema(required = true)]
    pub tenant: Option<String>,
    /// When the token expires, or null if it does not.
    #[schema(required = true)]
    pub expires_at: Option<String>,
    /// IDs of the operations that the caller may use.
    pub operations: Vec<String>,
}

/// Request body of `POST /api/v1/tokens`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// A name that is unique within the tenant.
    #[schema(value_type = syntax::Name)]
    pub name: String,
    /// Roles to grant.
    #[schema(schema_with = roles)]
    pub roles: Vec<String>,
    /// A time in the future. Defaults to the caller's expiry, and cannot be later.
    #[schema(format = DateTime)]
    pub expires_at: Option<String>,
}

/// An API token.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// Token name.
    pub name: String,
    /// The only tenant that the token may access, or null for all.
    #[schema(required = true)]
    pub tenant: Option<String>,
    /// Granted roles.
    pub roles: Vec<String>,
    /// When the token was created.
    pub created_at: String,
    /// Name of the caller that created it.
    pub created_by: String,
    /// When the token expires, or null if it does not.
    #[schema(required = true)]
    pub expires_at: Option<String>,
    /// The bearer token. Returned only on creation, because the host stores just its hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// A request that changed something, or tried to.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct AuditEntry {
    /// Entry ID (`aud_…`).
    pub id: String,
    /// Time of the request.
    pub at: String,
    /// Name of the caller, as in [`Identity`].
    pub actor: String,
    /// IP address of the client, or of the proxy in front of the host.
    pub address: String,
    /// Operation ID.
    pub operation: String,
    /// Request path, without the query.
    pub path: String,
    /// Tenant of the caller or of the request's target, if either has one.
    #[schema(required = true)]
    pub tenant: Option<String>,
    /// Query parameters and body fields. Values that could be sensitive are replaced by `…`.
    #[schema(value_type = Object)]
    pub details: Map<String, Value>,
    /// HTTP status of the response. Null if the request is running or was interrupted, so it may have taken effect.
    #[schema(required = true)]
    pub status: Option<u16>,
}

fn roles() -> Array {
    ArrayBuilder::new().items(one_of(variant_names(&Role::ALL, Role::as_str))).min_items(Some(1)).build()
}

impl From<forebay_tenants::Token> for Token {
    fn from(token: forebay_tenants::Token) -> Self {
        Self {
            name: token.name.to_string(),
            tenant: token.tenant.as_ref().map(ToString::to_string),
            roles: token.roles.iter().map(Role::to_string).collect(),
            created_at: rfc3339(token.created_at),
            created_by: token.created_by,
            expires_at: token.expires_at.map(rfc3339),
            token: None,
        }
    }
}

impl From<forebay_store::AuditEntry> for AuditEntry {
    fn from(entry: forebay_store::AuditEntry) -> Self {
        Self {
            id: entry.id.to_string(),
            at: rfc3339(entry.at),
            actor: entry.actor,
            address: entry.address,
            operation: entry.operation,
            path: entry.path,
            tenant: entry.tenant.as_ref().map(ToString::to_string),
            details: serde_json::from_str(&entry.details).unwrap_or_default(),
            status: entry.status,
        }
    }
}
