//! Credentials, with which the host authenticates to destinations, and apps, to which tenants connect.
//!
//! What a tenant gets by connecting to an app is served by `connections`, which reuses [`page_of`] and [`link`]. No
//! response contains a secret.

use std::sync::Arc;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use forebay_api as api;
use forebay_core::model::destination::Destination;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_tenants::{
    ApiPreset, Author, Change, CredentialId, Listing, PresetError, Removal, TenantError, redirect_uri,
};
use http::request::Parts;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::deps::Services;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{CreateOnly, Deps, JsonBody, Name, Page, Paged, Path, Query, Reply, TenantFilter};
use crate::operation::{Content, Describe, JsonContent, Operation, delete, get, patch, post, put};
use crate::scope::{Caller, Role, Scope};

/// Number of credentials and connections that one request for a list decrypts. It exceeds the largest page.
const SCANNED_MAX: usize = 2_000;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/credentials", "list_credentials", list)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Lists credentials and apps by tenant and name"),
        get("/api/v1/credentials/{name}", "show_credential", show)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Returns the status of a credential or an app")
            .errors(&[codes::CONFLICT]),
        put("/api/v1/credentials/{name}", "set_credential", set)
            .requires(Role::Admin, Scope::Tenant)
            .audit_values(&["type", "preset", "force"])
            .carries_secrets()
            .summary("Creates or replaces a credential or an app")
            .description(
                "An app is a shared `form`, or a shared `oauth2` client with an `authorize_url`. An OAuth2 grant \
                 survives if `client_id` and `token_url` are unchanged, and an app's connections and omitted \
                 `webhook_secrets` if `client_id` is. Nothing survives if an operator replaces what a tenant has set, \
                 and the reverse is refused.",
            )
            .errors(&[codes::CONFLICT]),
        patch("/api/v1/credentials/{name}", "patch_credential", update)
            .requires(Role::Admin, Scope::Tenant)
            .audit_values(&["force"])
            .carries_secrets()
            .summary("Changes some keys of a credential, for example to rotate its secret")
            .description("The body is a JSON merge patch of the keys that `PUT` takes. Null restores a key's default.")
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/credentials/{name}", "remove_credential", remove)
            .requires(Role::Admin, Scope::Tenant)
            .option("force", Role::Admin, Scope::Host)
            .audit_values(&["force"])
            .summary("Deletes a credential or an app, and revokes its grant if it has a `revoke_url`")
            .description("The response is its last status.")
            .errors(&[codes::CONFLICT]),
        post("/api/v1/credentials/{name}/links", "create_credential_link", create_link)
            .requires(Role::Admin, Scope::Tenant)
            .summary("Returns a link at which a user authorizes an OAuth2 credential")
            .description("The link works once, within ten minutes. A customer's is created for a connection instead.")
            .errors(&[codes::CONFLICT]),
        post("/api/v1/rekey", "rekey", rekey)
            .audit_values(&["seed_key"])
            .summary("Re-encrypts up to 100 credentials and secrets with the current key")
            .errors(&[codes::CONFLICT]),
    ]
}

/// A credential in a request body. If it names a `preset`, that provider's defaults are filled in before it is parsed.
#[derive(Deserialize)]
#[serde(try_from = "serde_json::Map<String, serde_json::Value>")]
struct Spec(api::CredentialSpec);

/// Why a request body is not a credential.
#[derive(Debug, thiserror::Error)]
enum SpecError {
    #[error("a connection is not a credential: use `PUT /api/v1/connections/APP`")]
    Connection,
    #[error("`preset` {0}")]
    Preset(#[from] PresetError),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
}

impl TryFrom<serde_json::Map<String, serde_json::Value>> for Spec {
    type Error = SpecError;

    fn try_from(mut document: serde_json::Map<String, serde_json::Value>) -> Result<Self, SpecError> {
        if document.get("type").is_some_and(|kind| kind == "connection") {
            return Err(SpecError::Connection);
        }
        ApiPreset::expand_credential(&mut document)?;
        Ok(Self(api::CredentialSpec::parse(&Value::Object(document))?))
    }
}

impl JsonContent for Spec {
    /// Corrects the derived schema, in which some variants allow unknown fields and the others forbid their own tag.
    fn content() -> Content {
        let mut named = Vec::new();
        api::CredentialSpec::schemas(&mut named);
        let mut schema = json!(api::CredentialSpec::schema());
        for variant in schema["oneOf"].as_array_mut().into_iter().flatten() {
            // A variant that wraps a struct is derived as `allOf: [reference, tag]`. The struct forbids unknown fields,
            // and so the tag. Both are therefore merged into one object.
            let referenced = variant["allOf"][0]["$ref"].as_str().and_then(|path| path.rsplit('/').next());
            if let Some((_, keys)) = named.iter().find(|(name, _)| Some(name.as_str()) == referenced) {
                let tag = variant["allOf"][1]["properties"]["type"].take();
                *variant = json!(keys);
                variant["properties"]["type"] = tag;
                let required = variant["required"].as_array().into_iter().flatten().cloned();
                variant["required"] = required.chain([json!("type")]).collect();
            }
            // An inlined enum is derived as `allOf: [choices, object with the description]`, which no value matches.
            for property in variant["properties"].as_object_mut().into_iter().flat_map(Map::values_mut) {
                if let Some([choices, described]) = property["allOf"].as_array().cloned().as_deref() {
                    *property = choices.clone();
                    property["description"] = described["description"].clone();
                }
            }
            variant["additionalProperties"] = false.into();
        }
        let variants = schema["oneOf"].as_array_mut().expect("there are several types");
        variants.retain(|variant| variant["properties"]["type"]["enum"][0] != "connection");
        variants.push(json!({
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
    /// Filter by name.
    name: Option<CredentialName>,
    /// Return only apps if true, and no apps if false.
    apps: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ForceChange {
    /// Change an app even though its connections are then rejected.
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
    /// Remove an app even though it has connections.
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
        Ok(Self(CredentialId::new(tenant, name)))
    }
}

impl Describe for Target {
    fn describe(operation: &mut Operation) {
        Path::<Name>::describe(operation);
        Query::<Owner>::describe(operation);
    }
}

/// Returns the status of a credential. That of an OAuth2 app includes the redirect URI to register with the provider.
fn status(services: &Services, id: &CredentialId) -> Reply<api::Credential> {
    let mut status = services.tenants().credentials().status(id)?;
    // An app without form fields is an OAuth2 client.
    if let Some(app) = status.app.as_mut().filter(|app| app.fields.is_empty()) {
        app.redirect_uri = services.intake.link_base().map(|base| redirect_uri(&base, id.name.as_str()));
        // An OAuth2 client that no user has authorized reports `NeedsAuthorization`. That is normal for an app, whose
        // tenants have their own grants. It matters only if the app has lost a grant, or a destination uses the app
        // itself as its credential.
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

/// Returns a page of what `describe` makes of the credentials and connections that have this `tenant` and `name`.
pub(super) fn page_of<T>(
    services: &Services,
    tenant: Option<TenantName>,
    name: Option<&CredentialName>,
    page: &Page<String>,
    describe: impl Fn(&CredentialId) -> Option<T>,
) -> Result<api::List<T>, ApiError> {
    // A shared credential has no tenant, so its cursor begins with the slash.
    let cursor =
        |id: &CredentialId| format!("{}/{}", id.tenant.as_ref().map_or("", TenantName::as_str), id.resource_name());
    let ids = services.tenants().credentials().ids(name, &Listing { limit: SCANNED_MAX, ..page.listing(tenant)? });
    let mut found = Vec::from_iter(ids.iter().filter_map(|id| Some((id, describe(id)?))).take(page.lookahead()));
    let mut next = page.cut(&mut found, |(id, _)| cursor(id));
    // The scan has stopped at its limit, so the page may be short although more follow.
    if next.is_none() && ids.len() == SCANNED_MAX {
        next = ids.last().map(cursor);
    }
    Ok(api::List { items: found.into_iter().map(|(_, item)| item).collect(), next })
}

async fn list(
    State(deps): Deps,
    Query(TenantFilter { tenant }): Query<TenantFilter>,
    Query(Filter { name, apps }): Query<Filter>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::Credential>, ApiError> {
    let services = deps.synced_services().await?;
    let describe = |id: &CredentialId| {
        let Json(credential) = status(&services, id).ok()?;
        apps.is_none_or(|apps| apps == credential.app.is_some()).then_some(credential)
    };
    let mut list = page_of(&services, tenant, name.as_ref(), &page, describe)?;
    if apps == Some(true) {
        // Shared credentials come first, so there is no app after one of a tenant.
        list.next = list.next.filter(|cursor| cursor.starts_with('/'));
    }
    Ok(Paged(list))
}

async fn show(State(deps): Deps, Target(id): Target) -> Reply<api::Credential> {
    status(&*deps.synced_services().await?, &id)
}

async fn set(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    Query(force): Query<ForceChange>,
    Query(CreateOnly { create_only }): Query<CreateOnly>,
    JsonBody(Spec(spec)): JsonBody<Spec>,
) -> Reply<api::Credential> {
    let services = deps.synced_services().await?;
    if caller.tenant.is_some() {
        services.tenants().credentials().check_own(&id)?;
    }
    let change = if create_only { Change::Create(&spec) } else { Change::Replace(&spec) };
    submit(&services, &id, change, force.author(&caller)).await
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
    let removed = status(&services, &id)?;
    if caller.tenant.is_some() {
        services.tenants().credentials().check_own(&id)?;
    }
    services.tenants().credentials().remove(&id, if force { Removal::Forced } else { Removal::Orderly }).await?;
    // If the credential is gone by now, the response has its status from before the removal.
    Ok(status(&services, &id).unwrap_or(removed))
}

async fn create_link(
    State(deps): Deps,
    Target(id): Target,
    JsonBody(request): JsonBody<api::LinkRequest>,
) -> Reply<api::Link> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    match credentials.status(&id) {
        Ok(_) => link(&services, &id, &request).await,
        Err(TenantError::NotFound(_)) if credentials.is_app(&id.name) => Err(TenantError::Conflict(format!(
            "`{}` is an app: connect the tenant with `forebay connection link`, or /api/v1/connections",
            id.name
        ))
        .into()),
        Err(error) => Err(error.into()),
    }
}

/// Creates a link for a credential or a connection.
pub(super) async fn link(services: &Services, id: &CredentialId, request: &api::LinkRequest) -> Reply<api::Link> {
    let base = services.intake.link_base().ok_or_else(|| {
        TenantError::Conflict(
            "a link needs the address at which browsers reach this host: set `intake.public_url`".to_owned(),
        )
    })?;
    Ok(Json(services.tenants().credentials().create_link(id, request, &base).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RekeyOptions {
    /// Also changes the key from which the random values of runs derive.
    #[param(inline)]
    seed_key: Option<api::SeedKeyChange>,
}

// Stored credentials and secrets are encrypted. After that key has been rotated, an operator repeats this request until
// none is left under an old key.
async fn rekey(State(deps): Deps, Query(options): Query<RekeyOptions>) -> Reply<api::Rekeyed> {
    let services = deps.synced_services().await?;
    if let Some(change) = options.seed_key {
        services.resources().change_seed_key(change).await?;
    }
    Ok(Json(services.tenants().rekey().await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extract::parse_json;

    #[test]
    fn rejected_value_of_a_credential_is_named_by_its_key() {
        for (body, expected) in [
            (json!({"type": "bearer", "token": 2222}), "token: invalid type: integer, expected a string"),
            (json!({"type": "basic", "username": "a", "password": []}), "password: invalid type: sequence"),
            (json!({"type": "template", "secrets": "hunter2"}), "secrets: invalid type: string, expected a map"),
            (json!({"type": "hunter2", "token": "a"}), "type: unknown variant, expected one of `bearer`, `basic`"),
            (json!({"type": 0, "token": "a"}), "type: invalid type, expected a string"),
            (
                json!({"type": "oauth2", "client_auth": "hunter2"}),
                "client_auth: unknown variant, expected one of `basic`",
            ),
            (
                json!({"type": "oauth2", "jwt_lifetime_s": -2222}),
                "jwt_lifetime_s: invalid value: integer, expected a whole number from 1 to 4294967295",
            ),
            (json!({"type": "template", "secrets": {"a": "", "b": 2222}}), "secrets.b: invalid type: integer"),
            (json!({"type": "template", "secrets": {"whsec_hunter2": 2222}}), "secrets: invalid type: integer"),
            (json!({"type": "template", "secrets": ["hunter2"]}), "secrets: invalid type: sequence, expected a map"),
            (
                json!({"type": "form", "fields": [{"name": "a"}, {"kind": "hunter2"}]}),
                "fields[1].kind: unknown variant",
            ),
            (json!({"type": "bearer", "whsec_hunter2": ""}), "unknown field `<redacted>`"),
            (json!({"type": "basic", "password": "hunter2"}), "missing field `username`"),
        ] {
            let Err(error) = parse_json::<Spec>(body.to_string().as_bytes()) else { panic!("{body}") };
            let message = error.detail().message;
            assert!(message.starts_with(&format!("malformed request body: {expected}")), "{message}");
            assert!(!message.contains("hunter") && !message.contains("2222"), "{message}");
        }
    }
}
