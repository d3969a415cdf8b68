//! Operations on API tokens.
//!
//! A new token never exceeds its creator (ACC-3): only admins create tokens, [`Scope::Tenant`] keeps the tenant,
//! and [`expiry`] bounds the lifetime.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use bytes::Bytes;
use forebay_core::model::names::{TenantName, TokenName};
use forebay_core::model::time::Timestamp;
use forebay_tenants::{ResourceCache, TenantError, Token};
use serde_json::json;

use super::credentials::{listing, paginate};
use super::error::ApiError;
use super::operations::{Operation, delete, get, post};
use super::parameters::{Parameters, PathId, parse_json};
use super::routes::{self, mutation, name_schema};
use super::scope::{Caller, Role, Scope};
use super::{AdminDeps, Stage, error_codes as codes, wire};

pub(super) fn operations() -> Vec<Operation> {
    let change = |operation: Operation| {
        operation
            .requires(Role::Admin, Scope::Tenant)
            .query_param("tenant", "Tenant that the token is limited to.", name_schema())
            .errors(&[codes::CONFLICT])
    };
    vec![
        get("/api/v1/whoami", "whoami", whoami)
            .any_token()
            .summary("Describes the caller and lists the operations that it may use")
            .response::<wire::Identity>("The caller."),
        get("/api/v1/tokens", "list_tokens", list)
            .requires(Role::Admin, Scope::Tenant)
            .summary("Lists API tokens by tenant and name")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .paginated(json!({"type": "string"}))
            .page_response::<wire::Token>("A page of tokens, including expired ones.")
            .errors(codes::STORE_ERRORS),
        mutation::<wire::Token>(change(post("/api/v1/tokens", "create_token", create)), "The token, with its secret.")
            .audit_values(&["name", "roles", "expires_at"])
            .summary("Creates an API token")
            .json_body::<wire::NewToken>()
            .errors(&[codes::TOO_LARGE]),
        mutation::<wire::Token>(change(delete("/api/v1/tokens/{name}", "revoke_token", revoke)), "The revoked token.")
            .summary("Revokes an API token")
            .description("Other hosts follow within seconds. Tokens that it has created stay valid.")
            .path_param("name", "Token name.", name_schema()),
    ]
}

/// Returns the resource cache, which is only kept current while the host is serving.
pub(super) fn resources(deps: &AdminDeps) -> Result<Arc<ResourceCache>, ApiError> {
    match &*deps.stage.borrow() {
        Stage::Serving { destinations, .. } => Ok(Arc::clone(destinations.tenants().resources())),
        Stage::Starting | Stage::Stopping => Err(ApiError::NotServing),
    }
}

async fn whoami(caller: Caller) -> Json<wire::Identity> {
    let allowed =
        routes::operations().into_iter().filter(|operation| caller.check(operation.role, operation.scope).is_ok());
    Json(wire::Identity {
        operations: allowed.map(|operation| operation.id.to_owned()).collect(),
        roles: caller.roles.iter().map(Role::to_string).collect(),
        tenant: caller.tenant.as_ref().map(TenantName::to_string),
        expires_at: caller.expires_at.map(wire::rfc3339),
        name: caller.name,
    })
}

async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::List<wire::Token>>, ApiError> {
    let (tenant, page) = (parameters.take::<TenantName>("tenant")?, parameters.take_page()?);
    parameters.finish()?;
    let resources = resources(&deps)?;
    resources.sync().await?;
    let mut tokens = resources.tokens(&listing(tenant, &page));
    let cursor = |token: &Token| format!("{}/{}", token.tenant.as_ref().map_or("", TenantName::as_str), token.name);
    let next = paginate(&mut tokens, &page, cursor);
    Ok(Json(wire::List { items: tokens.into_iter().map(Into::into).collect(), next }))
}

async fn create(
    State(deps): State<AdminDeps>,
    caller: Caller,
    mut parameters: Parameters,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::Token>, ApiError> {
    let tenant = parameters.take("tenant")?;
    parameters.finish()?;
    let wire::NewToken { name, roles, expires_at } = parse_json(body)?;
    let (roles, created_at) = (parse_roles(&roles)?, deps.env.now());
    let name = name.parse().map_err(|error| ApiError::Invalid(format!("`name`: {error}")))?;
    let expires_at = expiry(&caller, expires_at.as_deref(), created_at)?;
    if caller.name == Caller::LOCAL {
        let message = "this host allows everything without a token: set `admin.token` or `admin.token_file` first";
        return Err(TenantError::Conflict(message.to_owned()).into());
    }
    let token = Token { tenant, name, roles, created_at, created_by: caller.name, expires_at };
    let secret = resources(&deps)?.create_token(&token).await?;
    Ok(Json(wire::Token { token: Some(secret), ..token.into() }))
}

async fn revoke(
    State(deps): State<AdminDeps>,
    PathId(name): PathId<TokenName>,
    mut parameters: Parameters,
) -> Result<Json<wire::Token>, ApiError> {
    let tenant = parameters.take("tenant")?;
    parameters.finish()?;
    Ok(Json(resources(&deps)?.revoke_token(tenant.as_ref(), &name).await?.into()))
}

fn parse_roles(names: &[String]) -> Result<Vec<Role>, ApiError> {
    match names.iter().map(|name| name.parse()).collect::<Result<BTreeSet<Role>, _>>() {
        Ok(roles) if !roles.is_empty() => Ok(roles.into_iter().collect()),
        _ => Err(ApiError::Invalid("`roles` must list one or more of read, send, operate, admin".to_owned())),
    }
}

/// Returns the expiry of a new token, which defaults to its creator's.
fn expiry(creator: &Caller, requested: Option<&str>, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
    let Some(requested) = requested else { return Ok(creator.expires_at) };
    let requested = requested.parse::<jiff::Timestamp>().map(|time| Timestamp::from_millis(time.as_millisecond()));
    match (requested, creator.expires_at) {
        (Ok(at), Some(limit)) if at > limit => {
            let limit = wire::rfc3339(limit);
            Err(ApiError::Forbidden(format!("this token expires at {limit}, and cannot create one that lasts longer")))
        }
        (Ok(at), _) if at > now => Ok(Some(at)),
        _ => Err(ApiError::Unprocessable("`expires_at` must be an RFC 3339 time in the future".to_owned())),
    }
}
