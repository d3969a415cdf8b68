//! API tokens.
//!
//! A new token never exceeds its creator (ACC-3): only admins create tokens, [`Scope::Tenant`] keeps the tenant,
//! and [`expiry`] bounds the lifetime.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use forebay_core::model::names::{TenantName, TokenName};
use forebay_core::model::time::Timestamp;
use forebay_tenants::{TenantError, Token};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::error::ApiError;
use crate::extract::{Deps, JsonBody, Page, Paged, Path, Query, Reply, TenantFilter};
use crate::operation::{Operation, delete, get, post};
use crate::scope::{Caller, Role, Scope};
use crate::{error_codes as codes, wire};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/tokens", "list_tokens", list)
            .requires(Role::Admin, Scope::Tenant)
            .summary("Lists API tokens by tenant and name, including expired ones"),
        post("/api/v1/tokens", "create_token", create)
            .requires(Role::Admin, Scope::Tenant)
            .audit_values(&["name", "roles", "expires_at"])
            .summary("Creates an API token, and returns its secret")
            .errors(&[codes::NOT_FOUND, codes::CONFLICT]),
        delete("/api/v1/tokens/{name}", "revoke_token", revoke)
            .requires(Role::Admin, Scope::Tenant)
            .summary("Revokes an API token")
            .description("Other hosts follow within seconds. Tokens that it has created stay valid.")
            .errors(&[codes::CONFLICT]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// Tenant that the token is limited to.
    tenant: Option<TenantName>,
}

async fn list(
    State(deps): Deps,
    Query(TenantFilter { tenant }): Query<TenantFilter>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<wire::Token>, ApiError> {
    let mut tokens = deps.synced_services().await?.resources().tokens(&page.listing(tenant));
    let cursor = |token: &Token| format!("{}/{}", token.tenant.as_ref().map_or("", TenantName::as_str), token.name);
    let next = page.cut(&mut tokens, cursor);
    Ok(Paged(wire::List { items: tokens.into_iter().map(Into::into).collect(), next }))
}

async fn create(
    State(deps): Deps,
    caller: Caller,
    Query(Owner { tenant }): Query<Owner>,
    JsonBody(request): JsonBody<wire::NewToken>,
) -> Reply<wire::Token> {
    let wire::NewToken { name, roles, expires_at } = request;
    let (roles, created_at) = (parse_roles(&roles)?, deps.env.now());
    let name = name.parse().map_err(|error| ApiError::Invalid(format!("`name`: {error}")))?;
    let expires_at = expiry(&caller, expires_at.as_deref(), created_at)?;
    if caller.name == Caller::LOCAL {
        let message = "this host allows everything without a token: set `admin.token` or `admin.token_file` first";
        return Err(TenantError::Conflict(message.to_owned()).into());
    }
    let token = Token { tenant, name, roles, created_at, created_by: caller.name, expires_at };
    let secret = deps.services()?.resources().create_token(&token).await?;
    Ok(Json(wire::Token { token: Some(secret), ..token.into() }))
}

async fn revoke(
    State(deps): Deps,
    Path(name): Path<TokenName>,
    Query(Owner { tenant }): Query<Owner>,
) -> Reply<wire::Token> {
    Ok(Json(deps.services()?.resources().revoke_token(tenant.as_ref(), &name).await?.into()))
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
