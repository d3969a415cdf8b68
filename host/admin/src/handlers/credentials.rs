//! Credentials, with which the host authenticates to destinations.

use std::sync::Arc;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use forebay_api as api;
use forebay_core::model::destination::Destination;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_tenants::{ApiPreset, Author, Change, CredentialId, Removal, TenantError, redirect_uri};
use http::request::Parts;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::deps::Services;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Name, Page, Paged, Path, Query, Reply, TenantFilter};
use crate::operation::{Content, Describe, JsonContent, Operation, delete, get, patch, post, put};
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/credentials", "list_credentials", list)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Lists credentials by tenant and name"),
        get("/api/v1/credentials/{name}", "show_credential", show)
            .requires(Role::Monitor, Scope::Tenant)
            .admits_connectors()
            .summary("Returns the status of a credential")
            .errors(&[codes::CONFLICT]),
        put("/api/v1/credentials/{name}", "set_credential", set)
            .requires(Role::Admin, Scope::Tenant)
            .admits_connectors()
            .audit_values(&["type", "preset", "force"])
            .summary("Creates or replaces a credential")
            .description(
                "An OAuth2 grant survives if `client_id` and `token_url` are unchanged, and an app's connections and \
                 omitted `webhook_secrets` if `client_id` is. Nothing survives if an operator replaces what a tenant \
                 has set, and the reverse is refused. The type `connection` imports a grant, and needs a token for all tenants. \
                 With `fields`, it connects the tenant to a form instead, which is all that the role `connect` may do \
                 here. A key that the provider rejects gets a `422`, and changes nothing.",
            )
            .errors(&[codes::CONFLICT]),
        patch("/api/v1/credentials/{name}", "patch_credential", update)
            .requires(Role::Admin, Scope::Tenant)
            .audit_values(&["force"])
            .summary("Changes some keys of a credential, for example to rotate its secret")
            .description("The body is a JSON merge patch of the keys that `PUT` takes. Null restores a key's default.")
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/credentials/{name}", "remove_credential", remove)
            .requires(Role::Admin, Scope::Tenant)
            .admits_connectors()
            .option("force", Role::Admin, Scope::Host)
            .audit_values(&["force"])
            .summary("Deletes a credential, and revokes its grant if it has a `revoke_url`")
            .description(
                "A connection with `on_disconnect` flows is returned in the state `disconnecting`, and disappears once \
                 they have ended. Otherwise, the response is the credential's last status.",
            )
            .errors(&[codes::CONFLICT]),
        post("/api/v1/credentials/{name}/links", "create_link", create_link)
            .requires(Role::Connect, Scope::Tenant)
            .audit_values(&["create_tenant"])
            .summary("Returns a link at which a customer connects to an app, or authorizes an OAuth2 credential")
            .description(
                "The link works once, within ten minutes. Unless it is for a connection, it needs the role `admin`.",
            )
            .errors(&[codes::CONFLICT]),
        post("/api/v1/rekey", "rekey", rekey)
            .audit_values(&["seed_key"])
            .summary("Re-encrypts up to 100 credentials and secrets with the current key")
            .errors(&[codes::CONFLICT]),
    ]
}

/// A credential in a request body.
#[derive(Deserialize)]
#[serde(try_from = "serde_json::Map<String, serde_json::Value>")]
struct Spec(api::CredentialSpec);

impl TryFrom<serde_json::Map<String, serde_json::Value>> for Spec {
    type Error = String;

    fn try_from(mut document: serde_json::Map<String, serde_json::Value>) -> Result<Self, String> {
        ApiPreset::expand_credential(&mut document).map_err(|reason| format!("`preset` {reason}"))?;
        serde_json::from_value(document.into()).map(Self).map_err(|error| error.to_string())
    }
}

impl JsonContent for Spec {
    /// Corrects the derived schema, in which some variants allow unknown fields and the others forbid their own tag.
    fn content() -> Content {
        let mut named = Vec::new();
        api::CredentialSpec::schemas(&mut named);
        let mut schema = json!(api::CredentialSpec::schema());
        for variant in schema["oneOf"].as_array_mut().into_iter().flatten() {
            let referenced = variant["allOf"][0]["$ref"].as_str().and_then(|path| path.rsplit('/').next());
            if let Some((_, keys)) = named.iter().find(|(name, _)| Some(name.as_str()) == referenced) {
                let tag = variant["allOf"][1]["properties"]["type"].take();
                *variant = json!(keys);
                variant["properties"]["type"] = tag;
                let required = variant["required"].as_array().into_iter().flatten().cloned();
                variant["required"] = required.chain([json!("type")]).collect();
            }
            // An inlined enum is combined with an object that holds its description, so that no value would match.
            for property in variant["properties"].as_object_mut().into_iter().flat_map(Map::values_mut) {
                if let Some([choices, described]) = property["allOf"].as_array().cloned().as_deref() {
                    *property = choices.clone();
                    property["description"] = described["description"].clone();
                }
            }
            variant["additionalProperties"] = false.into();
        }
        schema["oneOf"].as_array_mut().expect("there are several types").push(json!({
            "title": "CredentialSpecPreset",
            "type": "object",
            "description": "An API preset, with the keys of its type that it lacks or that should differ.",
            "properties": {"preset": {"type": "string", "enum": ApiPreset::names()}},
            "required": ["preset"],
            "additionalProperties": true,
        }));
        schema["title"] = "CredentialSpec".into();
        Content::inline(schema)
    }
}

/// Changes to the keys of a credential.
#[derive(Deserialize)]
struct Patch(Map<String, Value>);

impl JsonContent for Patch {
    fn content() -> Content {
        Content::any_object("CredentialPatch", "A JSON merge patch of a `CredentialSpec`.")
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by name. The connections of an app have its name.
    name: Option<CredentialName>,
    /// Return only the connection that has this account. Requires `name`.
    account: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ForceChange {
    /// Change an app even though its connections then need a new authorization.
    #[serde(default)]
    force: bool,
}

impl ForceChange {
    fn author(&self, caller: &Caller) -> Author {
        if caller.tenant.is_some() { Author::Tenant } else { Author::Operator { force: self.force } }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// Owning tenant. Required unless `shared` is true.
    tenant: Option<TenantName>,
    /// Select the shared credential.
    #[serde(default)]
    shared: bool,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RemoveOptions {
    /// Cancel the flows of a connection instead of waiting for them, or remove an app that has connections. Needs the
    /// role `admin` for all tenants.
    #[serde(default)]
    force: bool,
}

/// The credential that the path and the query identify.
struct Target(CredentialId);

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let name = Path::<Name>::from_request_parts(parts, state).await?.0.parse()?;
        let Query(Owner { tenant, shared }) = Query::from_request_parts(parts, state).await?;
        if shared {
            Caller::from_request_parts(parts, state).await?.require_host("access shared credentials")?;
        }
        if tenant.is_some() == shared {
            return Err(ApiError::Unprocessable("pass either `tenant=NAME` or `shared=true`".to_owned()));
        }
        Ok(Self(CredentialId { tenant, name }))
    }
}

impl Describe for Target {
    fn describe(operation: &mut Operation) {
        Path::<Name>::describe(operation);
        Query::<Owner>::describe(operation);
    }
}

fn status(services: &Services, id: &CredentialId) -> Reply<api::Credential> {
    let mut status = services.tenants().credentials().status(id)?;
    if let Some(app) = status.app.as_mut().filter(|app| app.fields.is_empty()) {
        app.redirect_uri = services.intake.link_base().map(|base| redirect_uri(&base, id.name.as_str()));
        // An app needs no grant of its own, unless it has lost one or a destination would send it.
        let is_sent = |destination: &Arc<Destination>| {
            destination.access.allow_shared_credential && destination.access.credential.as_ref() == Some(&id.name)
        };
        if status.state == api::CredentialState::NeedsAuthorization
            && status.error.is_none()
            && !services.destinations.subscribe().borrow().shared().any(is_sent)
        {
            status.state = api::CredentialState::Ready;
        }
    }
    Ok(Json(status))
}

/// Like [`status`], but a caller without `role`, which was admitted for its role `connect`, only gets a connection.
fn permitted_status(services: &Services, caller: &Caller, role: Role, id: &CredentialId) -> Reply<api::Credential> {
    let status = status(services, id)?;
    if status.kind.as_deref() != Some("connection") {
        caller.check(Some(role), Scope::Tenant)?;
    }
    Ok(status)
}

async fn list(
    State(deps): Deps,
    Query(TenantFilter { tenant }): Query<TenantFilter>,
    Query(Filter { name, account }): Query<Filter>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::Credential>, ApiError> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    let mut ids = match (name, account) {
        (name, None) => credentials.ids(name.as_ref(), &page.listing(tenant)),
        (Some(name), Some(account)) => {
            let owner = credentials.account_owner(&name, &account);
            let is_listed = owner.is_some() && (tenant.is_none() || tenant == owner);
            if is_listed { credentials.ids(Some(&name), &page.listing(owner)) } else { Vec::new() }
        }
        (None, Some(_)) => return Err(ApiError::Unprocessable("`account` needs the app's `name`".to_owned())),
    };
    let next = page.cut(&mut ids, |id| format!("{}/{}", id.tenant.as_ref().map_or("", TenantName::as_str), id.name));
    Ok(Paged(api::List { items: ids.iter().filter_map(|id| Some(status(&services, id).ok()?.0)).collect(), next }))
}

async fn show(State(deps): Deps, caller: Caller, Target(id): Target) -> Reply<api::Credential> {
    permitted_status(&*deps.synced_services().await?, &caller, Role::Monitor, &id)
}

async fn set(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    Query(force): Query<ForceChange>,
    JsonBody(Spec(spec)): JsonBody<Spec>,
) -> Reply<api::Credential> {
    if !matches!(&spec, api::CredentialSpec::Connection(grant) if !grant.fields.is_empty()) {
        caller.check(Some(Role::Admin), Scope::Tenant)?;
    }
    let services = deps.synced_services().await?;
    if caller.tenant.is_some() {
        services.tenants().credentials().check_own(&id)?;
    }
    submit(&services, &id, Change::Replace(&spec), force.author(&caller)).await
}

async fn update(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    Query(force): Query<ForceChange>,
    JsonBody(Patch(keys)): JsonBody<Patch>,
) -> Reply<api::Credential> {
    submit(&*deps.synced_services().await?, &id, Change::Patch(&keys), force.author(&caller)).await
}

async fn submit(services: &Services, id: &CredentialId, change: Change<'_>, author: Author) -> Reply<api::Credential> {
    id.tenant.iter().try_for_each(|tenant| services.check_tenant(tenant))?;
    services.tenants().credentials().submit(id, change, author).await?;
    status(services, id)
}

async fn remove(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    Query(RemoveOptions { force }): Query<RemoveOptions>,
) -> Reply<api::Credential> {
    let services = deps.synced_services().await?;
    let removed = permitted_status(&services, &caller, Role::Admin, &id)?;
    if caller.tenant.is_some() {
        services.tenants().credentials().check_own(&id)?;
    }
    services.tenants().credentials().remove(&id, if force { Removal::Forced } else { Removal::Orderly }).await?;
    Ok(status(&services, &id).unwrap_or(removed))
}

async fn create_link(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    JsonBody(request): JsonBody<api::LinkRequest>,
) -> Reply<api::Link> {
    if id.tenant.is_none() {
        caller.check(Some(Role::Admin), Scope::Host)?;
    }
    let services = deps.synced_services().await?;
    if status(&services, &id).is_ok_and(|status| status.kind.as_deref() != Some("connection")) {
        caller.check(Some(Role::Admin), Scope::Tenant)?;
    }
    let base = services.intake.link_base().ok_or_else(|| {
        TenantError::Conflict(
            "a link needs the address at which browsers reach this host: set `intake.public_url`".to_owned(),
        )
    })?;
    Ok(Json(services.tenants().credentials().create_link(&id, &request, &base).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RekeyOptions {
    /// Also changes the key from which the random values of runs derive.
    #[param(inline)]
    seed_key: Option<api::SeedKeyChange>,
}

async fn rekey(State(deps): Deps, Query(options): Query<RekeyOptions>) -> Reply<api::Rekeyed> {
    let services = deps.synced_services().await?;
    if let Some(change) = options.seed_key {
        services.resources().change_seed_key(change).await?;
    }
    Ok(Json(services.tenants().rekey().await?))
}
