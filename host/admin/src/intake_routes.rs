//! Lists the URLs at which a tenant receives webhooks.

use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use forebay_core::model::names::TenantName;
use forebay_core::model::verification::Verification;
use forebay_inbound::intake::{RouteEntry, RouteSecret, RouteTable};
use forebay_platform::secrets::Secrets;

use super::error::ApiError;
use super::operations::{Operation, get};
use super::parameters::Parameters;
use super::routes::name_schema;
use super::scope::{Role, Scope};
use super::{AdminDeps, Stage, console, error_codes as codes, wire};

/// The intake listener's address and routes.
pub struct IntakeRoutes {
    /// The open routes.
    pub table: RouteTable,
    /// The secrets that verify requests.
    pub secrets: Secrets,
    /// The value of `intake.public_url`.
    pub public_url: Option<String>,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// Address of the listener.
    pub address: SocketAddr,
}

impl IntakeRoutes {
    /// Describes the routes that cannot verify requests in any configured tenant. One that works in some may be meant
    /// for those alone.
    pub(super) fn warnings(&self) -> Vec<String> {
        let warning = |route: &[RouteSecret]| {
            let tenants = route.chunk_by(|a, b| a.tenant == b.tenant);
            let problems: Option<Vec<_>> =
                tenants.map(|secrets| secrets.iter().find_map(|secret| self.problem(secret))).collect();
            Some(format!("route `{}` of pack `{}`: {}", route[0].route, route[0].pack, problems?[0]))
        };
        self.table.secrets().chunk_by(|a, b| a.route == b.route).filter_map(warning).collect()
    }

    fn problem(&self, secret: &RouteSecret) -> Option<String> {
        secret.check(&self.secrets, self.public_url.as_deref()).err()
    }

    fn describe(&self, entry: &RouteEntry) -> wire::Route {
        let base = self.public_url.clone().unwrap_or_else(|| console::origin(self.scheme, self.address));
        let verification = match entry.route.verification {
            Verification::Plain => "plain",
            Verification::SharedToken { .. } => "token",
            Verification::Basic { .. } => "basic",
            Verification::Signature { .. } => "signature",
        };
        wire::Route {
            name: entry.route.path.to_string(),
            url: format!("{base}/in/{}/{}", entry.tenant, entry.route.path),
            pack: entry.pack.to_string(),
            generation: entry.generation.0,
            verification: verification.to_owned(),
            secret: entry.route.verification.secret().map(ToString::to_string),
            problem: RouteSecret::for_route(entry).find_map(|secret| self.problem(&secret)),
        }
    }
}

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/routes", "list_routes", list)
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists the URLs at which a tenant receives webhooks")
            .required_param("tenant", "Tenant name.", name_schema())
            .response::<wire::Routes>("The routes that are open on this host.")
            .errors(&[codes::NOT_FOUND, codes::NOT_SERVING])
            .errors(codes::STORE_ERRORS),
    ]
}

async fn list(State(deps): State<AdminDeps>, mut parameters: Parameters) -> Result<Json<wire::Routes>, ApiError> {
    let tenant: TenantName = parameters.require("tenant")?;
    parameters.finish()?;
    super::credentials::Services::synced(&deps).await?.check_tenant(&tenant)?;
    let Stage::Serving { intake, .. } = deps.stage.borrow().clone() else { return Err(ApiError::NotServing) };
    let items = intake.table.list(&tenant).iter().map(|entry| intake.describe(entry)).collect();
    Ok(Json(wire::Routes { items, public_url: intake.public_url.clone() }))
}
