//! Creating, listing and revoking API tokens.
//!
//! A new token never has more rights than its creator: only admins create tokens, [`Scope::Tenant`] limits the
//! token to the creator's tenant, and [`expiry`] bounds its lifetime.

use axum::Json;
use axum::extract::State;
use forebay_api::{self as api, Token};
use forebay_core::model::names::{TenantName, TokenName};
use forebay_core::model::time::Timestamp;
use forebay_tenants::Listing;
use http::HeaderMap;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::access::reauthenticate;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Page, Paged, Path, Query, Reply, TenantFilter};
use crate::operation::{Operation, delete, get, post};
use crate::scope::{Caller, Role, Scope};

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
            .audit_values(&["successor"])
            .description(
                "Also revokes the tokens that it has created, and theirs, apart from `successor`. Other hosts follow \
                 within seconds.",
            )
            .errors(&[codes::CONFLICT]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// Tenant that the token is limited to.
    tenant: Option<TenantName>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Succession {
    /// A token of the same tenant that stays valid, together with those that it has created.
    successor: Option<TokenName>,
}

async fn list(
    State(deps): Deps,
    Query(TenantFilter { tenant }): Query<TenantFilter>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<Token>, ApiError> {
    let mut tokens = deps.synced_services().await?.resources().tokens(&page.listing(tenant)?);
    let cursor = |token: &Token| format!("{}/{}", token.tenant.as_ref().map_or("", TenantName::as_str), token.name);
    let next = page.cut(&mut tokens, cursor);
    Ok(Paged(api::List { items: tokens, next }))
}

async fn create(
    State(deps): Deps,
    caller: Caller,
    Query(Owner { tenant }): Query<Owner>,
    headers: HeaderMap,
    JsonBody(request): JsonBody<api::NewToken>,
) -> Reply<api::CreatedToken> {
    let api::NewToken { name, mut roles, expires_at } = request;
    if roles.is_empty() {
        let known = Role::ALL.map(Role::as_str).join(", ");
        return Err(ApiError::Invalid(format!("`roles` must list one or more of {known}")));
    }
    roles.sort_unstable();
    roles.dedup();
    let created_at = deps.env.now();
    let expires_at = expiry(&caller, expires_at, created_at)?;
    let token = Token { tenant, name, roles, created_at, created_by: caller.name.clone(), expires_at };
    let secret = deps.services()?.resources().create_token(&token).await?;
    // A revocation of the caller that was committed first has missed the new token, and this host may not have known.
    let services = deps.synced_services().await?;
    if let Err(refusal) = reauthenticate(&deps, &caller, &headers) {
        // If this fails, the token stays in the list, but nobody has its secret.
        let _ = services.resources().revoke_token(token.tenant.as_ref(), &token.name, None).await;
        return Err(refusal);
    }
    Ok(Json(api::CreatedToken { details: token, token: secret }))
}

async fn revoke(
    State(deps): Deps,
    caller: Caller,
    Path(name): Path<TokenName>,
    Query(Owner { tenant }): Query<Owner>,
    Query(Succession { successor }): Query<Succession>,
) -> Reply<api::RevokedToken> {
    if successor.as_ref() == Some(&name) {
        return Err(ApiError::Unprocessable("`successor` must be another token".to_owned()));
    }
    // A tenant's token may revoke itself, and the tokens that the tenant has created. It may not revoke others, because
    // the operator's own application may depend on a token that is limited to the tenant.
    // A caller that is limited to a tenant is named `TENANT/NAME`, which is also what `created_by` records.
    if let Some(own) = &caller.tenant
        && caller.name != format!("{own}/{name}")
    {
        let tokens =
            deps.synced_services().await?.resources().tokens(&Listing { tenant: tenant.clone(), ..Listing::ALL });
        if tokens.iter().any(|token| token.name == name && !token.created_by.starts_with(&format!("{own}/"))) {
            caller.require_host("revoke another token that an operator has created")?;
        }
    }
    Ok(Json(deps.services()?.resources().revoke_token(tenant.as_ref(), &name, successor.as_ref()).await?))
}

/// Returns the expiry of a new token, which defaults to its creator's.
fn expiry(creator: &Caller, requested: Option<Timestamp>, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
    match (requested, creator.expires_at) {
        (None, limit) => Ok(limit),
        (Some(at), Some(limit)) if at > limit => {
            Err(ApiError::Forbidden(format!("this token expires at {limit}, and cannot create one that lasts longer")))
        }
        (Some(at), _) if at > now => Ok(Some(at)),
        (Some(_), _) => Err(ApiError::Unprocessable("`expires_at` must be in the future".to_owned())),
    }
}
