//! The routing table, which maps request paths to a pack and its active generation.
//!
//! The supervisor replaces the table when packs change, and intake looks up every request in it. An ordinary route is
//! served at `/in/TENANT/ROUTE`. The route of an *app* is served at `/in/ROUTE`, because its provider sends the events
//! of all tenants to one URL. A registered route is also served at `/in/TENANT/ROUTE/ID`, for the connections that are
//! not named `default`. The health checks also use the table, to find routes whose secrets are unusable.
//!
//! Some providers present a separate secret in their handshake, the *token*, and others have the host sign a challenge
//! with the route's secret.
//!
//! Invariants:
//! - The table is replaced atomically. A request uses the same entry from lookup to response.
//! - A route path belongs to one pack across all tenants.
//! - The route of an app is served only without a tenant in the path, and any other route only with one.
//! - Paths match exactly, with no decoding, trimming, slash merging or redirects.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use forebay_core::health::{self, Finding};
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::handshake::Handshake;
use forebay_core::model::ids::ReceiptId;
use forebay_core::model::names::{CredentialName, PackName, SecretName, TenantName};
use forebay_core::model::pack::{GenerationNumber, Manifest, Route};
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_core::model::time::Timestamp;
use forebay_platform::secrets::{SecretError, Secrets};
use forebay_store::{NewEvent, Webhook, WebhookKind};
use forebay_tenants::TenantError;
use parking_lot::RwLock;

use super::verify;

/// Prefix of every intake path.
const PREFIX: &str = "/in/";
/// Maximum number of tenants created at runtime that [`RouteTable::check_secrets`] looks at.
const CHECKED_TENANTS_MAX: usize = 100;

/// The active routes. Clones share state.
#[derive(Clone)]
pub struct RouteTable {
    entries: Arc<RwLock<RouteMap>>,
}

/// Routes and tenants are looked up separately, so that the table does not grow with the number of tenants.
#[derive(Default)]
struct RouteMap {
    tenants: TenantDirectory,
    /// The entries have no tenant.
    by_path: HashMap<String, RouteEntry>,
    by_pack: HashMap<PackName, ActiveGeneration>,
}

impl RouteMap {
    /// Returns the active generation of `pack`, if it has one and `tenant` may give it work.
    fn generation(&self, tenant: &TenantName, pack: &PackName) -> Option<&ActiveGeneration> {
        // A tenant may be limited to some packs. A forward, which passes webhooks on to the operator's destinations,
        // must be granted explicitly to a tenant that was created at runtime.
        self.by_pack.get(pack).filter(|active| self.tenants.grants(tenant, pack, active.manifest.forward.is_some()))
    }

    /// Returns the route at which `tenant` receives the events of `path`, which it may share with other tenants.
    fn entry(&self, tenant: TenantName, path: &str) -> Option<RouteEntry> {
        let entry = self.by_path.get(path).filter(|entry| self.generation(&tenant, &entry.pack).is_some())?;
        Some(RouteEntry { tenant: entry.route.app.is_none().then_some(tenant), ..entry.clone() })
    }
}

/// The generation of a pack that admits new webhooks.
#[derive(Clone)]
pub struct ActiveGeneration {
    /// The pack's name.
    pub pack: PackName,
    /// The generation number.
    pub number: GenerationNumber,
    /// The manifest that declares the routes.
    pub manifest: Arc<Manifest>,
}

/// An active route in one tenant, or the route of an app.
#[derive(Debug, Clone)]
pub struct RouteEntry {
    /// The tenant that receives the events. `None` for the route of an app, where each event has its own.
    pub tenant: Option<TenantName>,
    /// The connection that the URL of a registered route names.
    pub connection: Option<ConnectionId>,
    /// The pack that declares the route.
    pub pack: PackName,
    /// The generation that admits webhooks.
    pub generation: GenerationNumber,
    /// The declaration.
    pub route: Arc<Route>,
}

impl RouteEntry {
    /// Returns the path of the route's URL.
    pub fn path(&self) -> String {
        let path = &self.route.path;
        match (&self.tenant, &self.connection) {
            (Some(tenant), Some(connection)) => format!("{PREFIX}{tenant}/{path}/{connection}"),
            (Some(tenant), None) => format!("{PREFIX}{tenant}/{path}"),
            (None, _) => format!("{PREFIX}{path}"),
        }
    }

    /// Returns a webhook of `tenant` under the route's rules, as yet without an owner, a content type or headers.
    pub(super) fn webhook(
        &self,
        tenant: TenantName,
        receipt_id: ReceiptId,
        received_at: Timestamp,
        events: Vec<NewEvent>,
    ) -> Webhook {
        let route = &self.route;
        Webhook {
            receipt_id,
            tenant,
            pack: self.pack.clone(),
            generation: self.generation,
            route: route.path.clone(),
            content_type: String::new(),
            headers: Vec::new(),
            received_at,
            ordering: route.ordering,
            coalescing: route.coalescing,
            source_rules: route.source_rules,
            reused_key: route.reused_key,
            // The events of a signal route start no run. They wake a run that waits for a signal of that name.
            kind: match (&route.signal, &route.app) {
                (Some(name), _) => WebhookKind::Signal(name.clone(), None),
                (None, Some(_)) => WebhookKind::App,
                (None, None) => WebhookKind::Provider,
            },
            owner: None,
            events,
            trace: None,
        }
    }

    /// Checks that `public_url` is set if the route's signature covers the URL.
    pub(super) fn check_public_url(&self, public_url: Option<&str>) -> Result<(), RouteError> {
        if public_url.is_none() && self.route.verification.signs_uri() {
            return Err(RouteError::PublicUrlUnset);
        }
        Ok(())
    }

    /// Checks the route's verification secret and handshake token, if it has them and belongs to a tenant.
    pub(super) fn check_secrets(&self, secrets: &Secrets, public_url: Option<&str>) -> Vec<SecretCheck> {
        let Some(tenant) = &self.tenant else { return Vec::new() };
        let Route { path, verification, handshake, .. } = &*self.route;
        let consumer = format!("route `{path}` of pack `{}`", self.pack);
        let mut checks = Vec::new();
        // Some secrets are not supplied by an operator. The host stores them when a tenant connects its account and a
        // flow subscribes to the provider's webhooks. Until then, it is no problem that they are missing.
        if let Some(name) = verification.secret()
            && Some(name) != self.route.registered_secret()
        {
            let result = self.check_key(tenant, name, secrets, public_url);
            checks.push(SecretCheck { consumer: consumer.clone(), result });
        }
        if let Some(name) = handshake.as_ref().and_then(Handshake::secret) {
            let result = secrets.get_for_route(tenant, name).map(drop).map_err(RouteError::Secret);
            checks.push(SecretCheck { consumer: format!("the handshake of {consumer}"), result });
        }
        checks
    }

    /// Checks that the route can verify the requests of `tenant` with the secret `name`.
    fn check_key(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        secrets: &Secrets,
        public_url: Option<&str>,
    ) -> Result<(), RouteError> {
        self.check_public_url(public_url)?;
        let values = secrets.get_for_route(tenant, name)?;
        verify::check_secrets(&self.route.verification, &values).map_err(|expected| RouteError::InvalidKey {
            tenant: tenant.clone(),
            name: name.clone(),
            expected,
        })
    }
}

/// The result of checking one secret of a route.
pub(super) struct SecretCheck {
    /// Describes what needs the secret: the route, or its handshake.
    consumer: String,
    pub(super) result: Result<(), RouteError>,
}

/// Reason why a route cannot verify requests. The messages are for the operator.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// The signature covers the URL, and the host does not know its own.
    #[error("the signature covers the webhook URL: set `intake.public_url`")]
    PublicUrlUnset,
    /// The verification secret or the handshake token cannot be loaded.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// The route's app is missing or unreadable, or has no secret for webhooks.
    #[error(transparent)]
    App(#[from] TenantError),
    /// A tenant's secret does not have the format that the route's verification needs.
    #[error("secret `{name}` for tenant `{tenant}` is not a valid key: expected {expected}")]
    InvalidKey {
        /// The tenant whose requests the secret verifies.
        tenant: TenantName,
        /// The secret's name.
        name: SecretName,
        /// A description of the format.
        expected: &'static str,
    },
    /// Like [`Self::InvalidKey`], for the webhook secrets of an app.
    #[error("a webhook secret of app `{app}` is not a valid key: expected {expected}")]
    InvalidAppKey {
        /// The app's name.
        app: CredentialName,
        /// A description of the format.
        expected: &'static str,
    },
}

/// Error returned when two routes cannot both be served, because they share a path or a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RouteConflict(String);

/// Checks that a secret with which a handshake signs is used only by routes that have the same handshake.
///
/// Such a handshake signs a value that the caller chooses, and only its own route knows not to accept that as a
/// webhook.
fn check_purposes(routes: &[&Route]) -> Result<(), RouteConflict> {
    for signer in routes.iter().filter(|route| route.signing_handshake().is_some()) {
        if let Some(other) = routes.iter().find(|other| uses_secret_otherwise(signer, other)) {
            return Err(RouteConflict(format!(
                "the handshake of route `{}` signs with the secret that route `{}` uses for something else: give it a \
                 `secret` or an `app` of its own",
                signer.path, other.path
            )));
        }
    }
    Ok(())
}

/// Returns `true` if `other` has another handshake than `signer`, but verifies with its secret or uses it as a token.
fn uses_secret_otherwise(signer: &Route, other: &Route) -> bool {
    let secret = signer.verification.secret();
    // On the route of an app, the secret's name is that of the app. Apps and secrets are named separately, so equal
    // names mean the same secret only between routes of the same kind.
    let verifies = other.app.is_some() == signer.app.is_some() && other.verification.secret() == secret;
    let is_token = signer.app.is_none() && other.handshake.as_ref().and_then(Handshake::secret) == secret;
    other.handshake != signer.handshake && (verifies || is_token)
}

impl RouteTable {
    /// Creates a table with no routes.
    pub fn empty() -> Self {
        Self { entries: Arc::default() }
    }

    /// Replaces the table with the routes of `active` in each of `tenants` that uses their pack.
    ///
    /// # Errors
    ///
    /// [`RouteConflict`] if two routes share a path, or a secret that they must not. The table is then unchanged.
    pub fn replace(&self, tenants: &TenantDirectory, active: &[ActiveGeneration]) -> Result<(), RouteConflict> {
        let mut by_path = HashMap::new();
        for ActiveGeneration { pack, number, manifest } in active {
            for route in &manifest.routes {
                let entry = RouteEntry {
                    tenant: None,
                    connection: None,
                    pack: pack.clone(),
                    generation: *number,
                    route: route.clone().into(),
                };
                if let Some(first) = by_path.insert(route.path.to_string(), entry) {
                    return Err(RouteConflict(format!(
                        "packs `{}` and `{pack}` both declare the route `{}`: rename one, or serve only one of them",
                        first.pack, route.path
                    )));
                }
            }
        }
        check_purposes(&Vec::from_iter(active.iter().flat_map(|generation| &generation.manifest.routes)))?;
        let by_pack = active.iter().map(|generation| (generation.pack.clone(), generation.clone())).collect();
        *self.entries.write() = RouteMap { tenants: tenants.clone(), by_path, by_pack };
        Ok(())
    }

    pub(super) fn tenant_id(&self, tenant: &TenantName) -> Option<u64> {
        self.entries.read().tenants.id(tenant)
    }

    /// Returns the active generation of `pack`, if it has one and `tenant` may give it work.
    pub fn active_generation(&self, tenant: &TenantName, pack: &PackName) -> Option<ActiveGeneration> {
        self.entries.read().generation(tenant, pack).cloned()
    }

    /// Returns `true` if `pack` is active, and is a forward: a pack without code, which passes its webhooks on.
    pub fn is_forward(&self, pack: &PackName) -> bool {
        self.entries.read().by_pack.get(pack).is_some_and(|active| active.manifest.forward.is_some())
    }

    /// Checks each secret that a route needs, in all configured tenants.
    ///
    /// Those are the tenants in the configuration file. A route may be meant only for tenants that were created at
    /// runtime, so a sample of those is checked too. They count only if they have the secret, which reduces the failure
    /// to a warning.
    pub fn check_secrets(&self, secrets: &Secrets, public_url: Option<&str>) -> Vec<Finding> {
        let tenants = self.entries.read().tenants.clone();
        let mut sample = tenants.page(Some(TenantState::Active), Bound::Unbounded, CHECKED_TENANTS_MAX);
        sample.retain(|tenant| !tenants.is_configured(tenant));
        let mut by_consumer: BTreeMap<String, Vec<_>> = BTreeMap::new();
        let configured = tenants.configured();
        for tenant in configured.iter().chain(&sample) {
            // The lookups read files, which must not happen under the lock.
            let entries = self.list(tenant);
            let checks = entries.iter().flat_map(|entry| entry.check_secrets(secrets, public_url));
            for SecretCheck { consumer, result } in checks {
                let lookups = by_consumer.entry(consumer).or_default();
                if result.is_ok() || tenants.is_configured(tenant) {
                    lookups.push((tenant, result));
                }
            }
        }
        by_consumer.into_iter().map(|(consumer, lookups)| health::check_secret(consumer, lookups)).collect()
    }

    /// Returns the routes of one tenant, sorted by path.
    pub fn list(&self, tenant: &TenantName) -> Vec<RouteEntry> {
        let map = self.entries.read();
        let mut entries = Vec::from_iter(map.by_path.keys().filter_map(|path| map.entry(tenant.clone(), path)));
        entries.sort_by(|a, b| a.route.path.cmp(&b.route.path));
        entries
    }

    /// Returns the routes of all apps, sorted by path.
    pub(super) fn app_routes(&self) -> Vec<RouteEntry> {
        let map = self.entries.read();
        let mut entries = Vec::from_iter(map.by_path.values().filter(|entry| entry.route.app.is_some()).cloned());
        entries.sort_by(|a, b| a.route.path.cmp(&b.route.path));
        entries
    }

    /// Returns the route called `path`, if it belongs to an app.
    pub(super) fn app_route(&self, path: &str) -> Option<RouteEntry> {
        self.entries.read().by_path.get(path).filter(|entry| entry.route.app.is_some()).cloned()
    }

    /// Looks up the route for a request path.
    pub(super) fn find(&self, path: &str) -> Option<Arc<RouteEntry>> {
        let path = path.strip_prefix(PREFIX)?;
        let Some((tenant, path)) = path.split_once('/') else { return self.app_route(path).map(Arc::new) };
        let (path, connection) = match path.split_once('/') {
            Some((path, connection)) => (path, Some(connection.parse().ok()?)),
            None => (path, None),
        };
        let entry = self.entries.read().entry(tenant.parse().ok()?, path)?;
        let is_served = entry.tenant.is_some() && (connection.is_none() || entry.route.registered_secret().is_some());
        is_served.then(|| Arc::new(RouteEntry { connection, ..entry }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::{manifest, plain_route, tenants};

    fn active(pack: &str, number: u32, paths: &[&str]) -> ActiveGeneration {
        let routes = paths.iter().map(|path| plain_route(path)).collect();
        ActiveGeneration {
            pack: pack.parse().unwrap(),
            number: GenerationNumber(number),
            manifest: Arc::new(manifest(pack, routes)),
        }
    }

    #[test]
    fn route_is_served_in_every_tenant() {
        let table = RouteTable::empty();
        table.replace(&tenants(&["acme", "beta"]), &[active("github", 7, &["github", "ping"])]).unwrap();
        for tenant in ["acme", "beta"] {
            let entry = table.find(&format!("/in/{tenant}/ping")).unwrap();
            assert_eq!((entry.path(), entry.generation.0), (format!("/in/{tenant}/ping"), 7));
        }
        assert!(table.find("/in/other/ping").is_none());
    }

    #[test]
    fn paths_match_exactly() {
        let table = RouteTable::empty();
        table.replace(&tenants(&["acme"]), &[active("github", 1, &["github"])]).unwrap();
        assert!(table.find("/in/acme/github").is_some());
        for path in [
            "",
            "/",
            "/in",
            "/in/",
            "/in/acme",
            "/in/acme/",
            "/in/acme/github/",
            "//in/acme/github",
            "/in//acme/github",
            "/in/acme//github",
            "/in/acme/github/x",
            "/in/acme/github/crm.2",
            "/in/acme%2Fgithub",
            "/in/acme/GitHub",
            "/in/acme/./github",
            "in/acme/github",
            "*",
            "/in/acme/git%68ub",
        ] {
            assert!(table.find(path).is_none(), "{path:?}");
        }
    }

    #[test]
    fn replace_removes_old_routes_in_all_clones() {
        let table = RouteTable::empty();
        let clone = table.clone();
        table.replace(&tenants(&["acme"]), &[active("github", 1, &["old", "kept"])]).unwrap();
        table.replace(&tenants(&["acme"]), &[active("github", 2, &["kept", "new"])]).unwrap();
        assert!(clone.find("/in/acme/old").is_none());
        assert_eq!(clone.find("/in/acme/kept").unwrap().generation, GenerationNumber(2));
        assert!(clone.find("/in/acme/new").is_some());
    }

    #[test]
    fn conflict_names_both_packs_and_keeps_table() {
        let table = RouteTable::empty();
        table.replace(&tenants(&["acme"]), &[active("github", 1, &["hooks"])]).unwrap();
        let conflict = table
            .replace(&tenants(&[]), &[active("github", 1, &["hooks"]), active("stripe", 1, &["other", "hooks"])])
            .unwrap_err();
        let expected =
            "packs `github` and `stripe` both declare the route `hooks`: rename one, or serve only one of them";
        assert_eq!(conflict.to_string(), expected);
        assert!(table.find("/in/acme/hooks").is_some() && table.find("/in/acme/other").is_none());
    }
}
