//! Operations on credentials, destination bindings and pack settings.

use std::fmt::Display;
use std::str::FromStr;

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequestParts, Path, State};
use forebay_core::model::names::{DestinationName, PackName, ParseNameError, TenantName};
use forebay_core::model::redact::quotable;
use forebay_core::model::url;
use forebay_delivery::destinations::DestinationRegistry;
use forebay_delivery::publish::Publisher;
use forebay_store::PageRequest;
use forebay_tenants::{Binding, CredentialId, Listing, Tenants};
use http::request::Parts;
use serde_json::{Value, json};
use utoipa::PartialSchema;

use super::error::ApiError;
use super::operations::{Operation, delete, get, patch, post, put};
use super::parameters::{Parameters, PathId, parse_json};
use super::routes::{mutation, name_schema};
use super::scope::{Caller, Role, Scope};
use super::{AdminDeps, Stage, error_codes as codes, wire};
use forebay_supervisor::Supervisor;

pub(super) type Body = Result<Bytes, BytesRejection>;
pub(super) type Reply<T> = Result<Json<T>, ApiError>;

pub(super) fn operations() -> Vec<Operation> {
    let add_errors = |operation: Operation| {
        let operation = if operation.body.is_some() { operation.errors(&[codes::TOO_LARGE]) } else { operation };
        operation.errors(&[codes::NOT_FOUND, codes::CONFLICT, codes::NOT_SERVING]).errors(codes::STORE_ERRORS)
    };
    credential_operations()
        .into_iter()
        .chain(override_operations())
        .chain(super::tenants::operations())
        .map(add_errors)
        .collect()
}

fn credential_operations() -> Vec<Operation> {
    let with_id = |operation: Operation| {
        operation
            .path_param("name", "Credential name.", name_schema())
            .query_param("tenant", "Owning tenant. Required unless `shared` is true.", name_schema())
            .query_param("shared", "Select the shared credential.", json!({"type": "boolean", "default": false}))
    };
    let change = |operation| mutation::<wire::Credential>(with_id(operation), "The credential's status.");
    vec![
        get("/api/v1/credentials", "list_credentials", list_credentials)
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists credentials by tenant and name")
            .query_param("tenant", "Filter by tenant.", name_schema())
            .paginated(json!({"type": "string"}))
            .page_response::<wire::Credential>("A page of credentials."),
        with_id(get("/api/v1/credentials/{name}", "show_credential", show_credential))
            .requires(Role::Read, Scope::Tenant)
            .summary("Returns the status of a credential")
            .response::<wire::Credential>("The credential's status."),
        change(put("/api/v1/credentials/{name}", "set_credential", set_credential))
            .requires(Role::Admin, Scope::Tenant)
            .audit_values(&["type"])
            .summary("Creates or replaces a credential")
            .description("An OAuth2 grant survives if `client_id` and `token_url` are unchanged.")
            .json_body_with_schema(credential_schema),
        change(delete("/api/v1/credentials/{name}", "remove_credential", remove_credential))
            .requires(Role::Admin, Scope::Tenant)
            .summary("Deletes a credential without revoking it at the provider"),
        mutation::<wire::Authorization>(
            with_id(post("/api/v1/credentials/{name}/authorize", "begin_authorization", begin_authorization)),
            "The URL for the user.",
        )
        .requires(Role::Admin, Scope::Tenant)
        .summary("Starts an OAuth2 authorization with PKCE")
        .json_body::<wire::BeginAuthorization>(),
        change(post("/api/v1/credentials/{name}/callback", "finish_authorization", finish_authorization))
            .requires(Role::Admin, Scope::Tenant)
            .summary("Exchanges an authorization code for tokens")
            .json_body::<wire::FinishAuthorization>(),
        mutation::<wire::Rekeyed>(post("/api/v1/rekey", "rekey", rekey), "Progress of the rotation.")
            .summary("Re-encrypts up to 100 credentials and secrets with the current key"),
    ]
}

/// Corrects the derived schema, in which some variants allow unknown fields and the OAuth2 variant forbids its own tag.
fn credential_schema() -> Value {
    let mut schema = json!(wire::CredentialSpec::schema());
    for variant in schema["oneOf"].as_array_mut().into_iter().flatten() {
        if let Some(tag) = variant.pointer("/allOf/1/properties/type").cloned() {
            *variant = json!(forebay_tenants::OAuth2Spec::schema());
            variant["properties"]["type"] = tag;
            variant["required"].as_array_mut().expect("OAuth2 has required fields").push("type".into());
        }
        variant["additionalProperties"] = false.into();
    }
    schema
}

fn override_operations() -> Vec<Operation> {
    let tenant = |operation: Operation| operation.path_param("tenant", "Tenant name.", name_schema());
    let destination = |operation: Operation| operation.path_param("name", "Destination name.", name_schema());
    let binding = |operation| mutation::<wire::Binding>(tenant(destination(operation)), "The overrides now in effect.");
    let pack = |operation: Operation| tenant(operation.path_param("pack", "Pack name.", name_schema()));
    vec![
        destination(get("/api/v1/destinations/{name}/bindings", "list_bindings", list_bindings))
            .requires(Role::Read, Scope::Host)
            .summary("Lists a destination's bindings by tenant")
            .paginated(json!({"type": "string"}))
            .page_response::<wire::Binding>("A page of bindings."),
        binding(put("/api/v1/destinations/{name}/bindings/{tenant}", "bind_destination", bind))
            .audit_values(&["rate_limit"])
            .summary("Sets a tenant's own base URL, credential or rate limit for a destination")
            .description("A binding, even an empty one, also lets the tenant's tokens send to the destination.")
            .json_body::<wire::BindingUpdate>(),
        binding(delete("/api/v1/destinations/{name}/bindings/{tenant}", "unbind_destination", unbind))
            .summary("Removes a binding"),
        pack(get("/api/v1/packs/{pack}/settings/{tenant}", "show_settings", show_settings))
            .requires(Role::Read, Scope::Tenant)
            .summary("Returns a pack's settings in a tenant")
            .response::<wire::PackSettings>("The settings."),
        mutation::<wire::PackSettings>(
            pack(patch("/api/v1/packs/{pack}/settings/{tenant}", "patch_settings", patch_settings)),
            "The updated settings.",
        )
        .requires(Role::Admin, Scope::Tenant)
        .summary("Overrides a pack's settings in a tenant")
        .description("Flows that are waiting for steps keep the settings that they started with.")
        .json_body::<wire::SettingsUpdate>(),
    ]
}

/// The running components, after catching up with the changes of other hosts.
pub(super) struct Services {
    pub(super) tenants: Tenants,
    supervisor: Supervisor,
    publisher: Publisher,
    destinations: DestinationRegistry,
}

impl Services {
    pub(super) async fn synced(deps: &AdminDeps) -> Result<Self, ApiError> {
        let stage = deps.stage.borrow().clone();
        let Stage::Serving { supervisor, publisher, destinations, .. } = stage else {
            return Err(ApiError::NotServing);
        };
        destinations.tenants().resources().sync().await?;
        Ok(Self { tenants: destinations.tenants().clone(), supervisor, publisher, destinations })
    }

    pub(super) fn check_tenant(&self, tenant: &TenantName) -> Result<(), ApiError> {
        let not_found = || ApiError::NotFound { resource: format!("tenant `{tenant}`") };
        self.supervisor.serves(tenant).then_some(()).ok_or_else(not_found)
    }

    fn credential(&self, id: &CredentialId) -> Reply<wire::Credential> {
        Ok(Json(self.tenants.credentials().status(id)?.into()))
    }

    fn settings(&self, pack: &PackName, tenant: &TenantName) -> Reply<wire::PackSettings> {
        self.check_tenant(tenant)?;
        let manifest = self.supervisor.active_manifest(pack);
        let manifest = manifest.ok_or_else(|| ApiError::NotFound { resource: format!("active pack `{pack}`") })?;
        let overrides = self.tenants.resources().settings(tenant, pack)?.as_deref().cloned().unwrap_or_default();
        Ok(Json(wire::PackSettings { defaults: manifest.settings, overrides }))
    }
}

/// Extracts a credential's identity from the path and the query.
struct Target(CredentialId);

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let name = parse_secret_name(&PathId::<String>::from_request_parts(parts, state).await?.0)?;
        let mut parameters = Parameters::from_request_parts(parts, state).await?;
        let (tenant, shared) = (parameters.take::<TenantName>("tenant")?, parameters.take("shared")?);
        parameters.finish()?;
        if shared == Some(true) {
            Caller::from_request_parts(parts, state).await?.require_host("access shared credentials")?;
        }
        if tenant.is_some() == shared.unwrap_or(false) {
            return Err(ApiError::Unprocessable("pass either `tenant=NAME` or `shared=true`".to_owned()));
        }
        Ok(Self(CredentialId { tenant, name }))
    }
}

/// Extracts a name and a tenant from the path.
struct Scoped<Name>(Name, TenantName);

impl<S: Send + Sync, Name: FromStr<Err: Display>> FromRequestParts<S> for Scoped<Name> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Path((name, tenant)) = Path::<(String, String)>::from_request_parts(parts, state).await.map_err(invalid)?;
        Ok(Self(name.parse().map_err(invalid)?, tenant.parse().map_err(invalid)?))
    }
}

/// The name of a destination that can have bindings.
struct Shared(DestinationName);

impl FromStr for Shared {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        DestinationName::parse_configured(text).map(Self)
    }
}

/// Parses the name of a secret or credential, which is also rejected if it looks like the value itself.
pub(super) fn parse_secret_name<T: FromStr<Err = ParseNameError>>(text: &str) -> Result<T, ApiError> {
    // All names have the same syntax.
    let kind = if text.parse::<TenantName>().is_ok() { ApiError::Unprocessable } else { ApiError::Invalid };
    text.parse().map_err(|error: ParseNameError| kind(error.to_string()))
}

pub(super) fn invalid(error: impl Display) -> ApiError {
    ApiError::Invalid(error.to_string())
}

/// Returns the range for a page whose cursors are `TENANT/NAME`, with one more item for [`paginate`].
pub(super) fn listing(tenant: Option<TenantName>, page: &PageRequest<String>) -> Listing {
    let after = page.after.as_ref().and_then(|after| after.split_once('/'));
    let after = after.map(|(tenant, name)| (tenant.parse().ok(), name.to_owned()));
    Listing { tenant, after, limit: page.limit as usize + 1 }
}

/// Truncates the `items` after a cursor to one page, and returns the cursor of the next page.
pub(super) fn paginate<T, Id>(
    items: &mut Vec<T>,
    page: &PageRequest<Id>,
    cursor: impl Fn(&T) -> String,
) -> Option<String> {
    let has_more = items.len() > page.limit as usize;
    items.truncate(page.limit as usize);
    items.last().filter(|_| has_more).map(cursor)
}

async fn list_credentials(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Reply<wire::List<wire::Credential>> {
    let (tenant, page) = (parameters.take::<TenantName>("tenant")?, parameters.take_page()?);
    parameters.finish()?;
    let services = Services::synced(&deps).await?;
    let mut ids = services.tenants.credentials().ids(&listing(tenant, &page));
    let next =
        paginate(&mut ids, &page, |id| format!("{}/{}", id.tenant.as_ref().map_or("", TenantName::as_str), id.name));
    Ok(Json(wire::List { items: ids.iter().filter_map(|id| Some(services.credential(id).ok()?.0)).collect(), next }))
}

async fn show_credential(State(deps): State<AdminDeps>, Target(id): Target) -> Reply<wire::Credential> {
    Services::synced(&deps).await?.credential(&id)
}

async fn set_credential(
    State(deps): State<AdminDeps>,
    caller: Caller,
    Target(id): Target,
    body: Body,
) -> Reply<wire::Credential> {
    let (spec, services) = (parse_json(body)?, Services::synced(&deps).await?);
    id.tenant.iter().try_for_each(|tenant| services.check_tenant(tenant))?;
    if let wire::CredentialSpec::Oauth2(client) = &spec {
        let is_trusted = id.tenant.iter().all(|name| services.tenants.resources().tenants().is_configured(name));
        if is_trusted {
            // The token requests of such a tenant may reach `publish.allow_networks`.
            caller.require_host("choose a token endpoint, because the tenant is in the configuration file")?;
        }
        let check = if is_trusted { Publisher::check } else { Publisher::check_for_tenant };
        url::parse(&client.token_url)
            .map_or(Ok(()), |url| check(&services.publisher, &url))
            .map_err(|reason| ApiError::Unprocessable(format!("`token_url`: {reason}")))?;
    }
    services.tenants.credentials().set(&id, &spec).await?;
    services.credential(&id)
}

async fn remove_credential(State(deps): State<AdminDeps>, Target(id): Target) -> Reply<wire::Credential> {
    let services = Services::synced(&deps).await?;
    let status = services.credential(&id)?;
    services.tenants.credentials().remove(&id).await?;
    Ok(status)
}

async fn begin_authorization(
    State(deps): State<AdminDeps>,
    Target(id): Target,
    body: Body,
) -> Reply<wire::Authorization> {
    let (wire::BeginAuthorization { redirect_uri }, services) = (parse_json(body)?, Services::synced(&deps).await?);
    Ok(Json(wire::Authorization { url: services.tenants.credentials().begin_authorization(&id, &redirect_uri).await? }))
}

async fn finish_authorization(
    State(deps): State<AdminDeps>,
    Target(id): Target,
    body: Body,
) -> Reply<wire::Credential> {
    let (wire::FinishAuthorization { code, state }, services) = (parse_json(body)?, Services::synced(&deps).await?);
    services.tenants.credentials().finish_authorization(&id, &code, &state).await?;
    services.credential(&id)
}

async fn rekey(State(deps): State<AdminDeps>) -> Reply<wire::Rekeyed> {
    let progress = Services::synced(&deps).await?.tenants.rekey().await?;
    Ok(Json(wire::Rekeyed { key_id: progress.key_id, rekeyed: progress.rekeyed, remaining: progress.remaining }))
}

async fn list_bindings(
    State(deps): State<AdminDeps>,
    PathId(Shared(name)): PathId<Shared>,
    mut parameters: Parameters,
) -> Reply<wire::List<wire::Binding>> {
    let page = parameters.take_page()?;
    parameters.finish()?;
    let Services { tenants, .. } = Services::synced(&deps).await?;
    let mut bound = tenants.resources().bound_tenants(&name, &listing(None, &page));
    let next = paginate(&mut bound, &page, |tenant| format!("{tenant}/{name}"));
    let binding = |tenant| Ok(wire::Binding::new(tenant, tenants.resources().binding(tenant, &name)?.as_deref()));
    Ok(Json(wire::List { items: bound.iter().map(binding).collect::<Result<_, ApiError>>()?, next }))
}

async fn bind(
    State(deps): State<AdminDeps>,
    Scoped(Shared(name), tenant): Scoped<Shared>,
    body: Body,
) -> Reply<wire::Binding> {
    let wire::BindingUpdate { url, credential, rate_limit } = parse_json(body)?;
    let binding = Binding::parse(url.as_deref(), credential.as_deref(), rate_limit.as_deref())?;
    let services = Services::synced(&deps).await?;
    services.check_tenant(&tenant)?;
    if let Some(url) = &binding.url {
        services.publisher.check(url).map_err(|reason| ApiError::Unprocessable(format!("`url`: {reason}")))?;
    }
    let check_destination = async || {
        let exists = services.destinations.is_configured(&name)
            || deps.store.destinations(None).await?.iter().any(|row| row.name == name);
        exists.then_some(()).ok_or_else(|| ApiError::NotFound { resource: format!("destination `{name}`") })
    };
    check_destination().await?;
    services.tenants.resources().bind(&tenant, &name, &binding).await?;
    // A concurrent removal of the destination may have missed this binding.
    if let Err(error @ ApiError::NotFound { .. }) = check_destination().await {
        services.tenants.resources().unbind(&tenant, &name).await?;
        return Err(error);
    }
    Ok(Json(wire::Binding::new(&tenant, Some(&binding))))
}

async fn unbind(State(deps): State<AdminDeps>, Scoped(Shared(name), tenant): Scoped<Shared>) -> Reply<wire::Binding> {
    Services::synced(&deps).await?.tenants.resources().unbind(&tenant, &name).await?;
    Ok(Json(wire::Binding::new(&tenant, None)))
}

async fn show_settings(
    State(deps): State<AdminDeps>,
    Scoped(pack, tenant): Scoped<PackName>,
) -> Reply<wire::PackSettings> {
    Services::synced(&deps).await?.settings(&pack, &tenant)
}

async fn patch_settings(
    State(deps): State<AdminDeps>,
    Scoped(pack, tenant): Scoped<PackName>,
    body: Body,
) -> Reply<wire::PackSettings> {
    let (wire::SettingsUpdate { overrides }, services) = (parse_json(body)?, Services::synced(&deps).await?);
    let Json(wire::PackSettings { defaults, .. }) = services.settings(&pack, &tenant)?;
    if let Some((name, _)) = overrides.iter().find(|(name, value)| value.is_some() && !defaults.contains_key(*name)) {
        let (name, declared) = (quotable(name), Vec::from_iter(defaults.into_keys()).join(", "));
        return Err(ApiError::Unprocessable(format!(
            "pack `{pack}` has no setting `{name}`; its manifest declares [{declared}]"
        )));
    }
    services.tenants.resources().patch_settings(&tenant, &pack, &overrides).await?;
    services.settings(&pack, &tenant)
}
