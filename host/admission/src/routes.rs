//! The routing table, which maps request paths to a pack and generation.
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
use forebay_core::model::account::AppLink;
use forebay_core::model::handshake::Handshake;
use forebay_core::model::ids::ReceiptId;
use forebay_core::model::names::{PackName, SecretName, TenantName};
use forebay_core::model::pack::{GenerationNumber, Manifest, Route};
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_core::model::time::Timestamp;
use forebay_platform::secrets::Secrets;
use forebay_store::{NewEvent, Webhook, WebhookKind};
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
        match &self.tenant {
            Some(tenant) => format!("{PREFIX}{tenant}/{}", self.route.path),
            None => format!("{PREFIX}{}", self.route.path),
        }
    }

    /// Returns a webhook of `tenant` under the route's rules, as yet without a content type or headers.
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
            reused_key: route.reused_key,
            kind: match (&route.signal, &route.app) {
                (Some(name), _) => WebhookKind::Signal(name.clone()),
                (None, Some(_)) => WebhookKind::App,
                (None, None) => WebhookKind::Provider,
            },
            app: match &route.app {
                Some(app) => Some(AppLink::Current(app.name.clone())),
                None => route.registered_secret().cloned().map(AppLink::Registered),
            },
            events,
            trace: None,
        }
    }

    /// Checks that `public_url` is set if the route's signature covers the URL.
    pub(super) fn check_public_url(&self, public_url: Option<&str>) -> Result<(), String> {
        if public_url.is_none() && self.route.verification.signs_uri() {
            return Err("the signature covers the webhook URL: set `intake.public_url`".to_owned());
        }
        Ok(())
    }

    /// Checks the route's verification secret and handshake token, if it has them and belongs to a tenant.
    ///
    /// Returns a description of what needs each of them, and a message for the operator if it is not usable.
    pub(super) fn check_secrets(&self, secrets: &Secrets, public_url: Option<&str>) -> Vec<(String, SecretCheck)> {
        let Some(tenant) = &self.tenant else { return Vec::new() };
        let Route { path, verification, handshake, .. } = &*self.route;
        let consumer = format!("route `{path}` of pack `{}`", self.pack);
        let get = |name: &SecretName| secrets.get(tenant, name).map_err(|error| error.to_string());
        let check_key = |name: &SecretName| {
            self.check_public_url(public_url)?;
            verify::check_secrets(verification, &get(name)?).map_err(|expected| {
                format!("secret `{name}` for tenant `{tenant}` is not a valid key: expected {expected}")
            })
        };
        // A tenant has no registered secret until it has connected.
        let supplied = verification.secret().filter(|name| Some(*name) != self.route.registered_secret());
        let key = supplied.map(|name| (consumer.clone(), check_key(name)));
        let token = handshake.as_ref().and_then(Handshake::secret);
        let token = token.map(|name| (format!("the handshake of {consumer}"), get(name).map(drop)));
        key.into_iter().chain(token).collect()
    }
}

type SecretCheck = Result<(), String>;

/// Error returned when two routes cannot both be served, because they share a path or a secret (ADM-9).
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RouteConflict(String);

/// Checks that a secret with which a handshake signs is used only by routes that have the same handshake.
fn check_purposes(routes: &[&Route]) -> Result<(), RouteConflict> {
    for signer in routes.iter().filter(|route| route.signing_handshake().is_some()) {
        let secret = signer.verification.secret();
        let has_other_purpose = |other: &&&Route| {
            let verifies = other.app.is_some() == signer.app.is_some() && other.verification.secret() == secret;
            let is_token = signer.app.is_none() && other.handshake.as_ref().and_then(Handshake::secret) == secret;
            other.handshake != signer.handshake && (verifies || is_token)
        };
        if let Some(other) = routes.iter().find(has_other_purpose) {
            return Err(RouteConflict(format!(
                "the handshake of route `{}` signs with the secret that route `{}` uses for something else: give it a \
                 `secret` or an `app` of its own",
                signer.path, other.path
            )));
        }
    }
    Ok(())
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
                let entry =
                    RouteEntry { tenant: None, pack: pack.clone(), generation: *number, route: route.clone().into() };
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

    /// Returns `true` if `pack` is active, and a forward.
    pub fn is_forward(&self, pack: &PackName) -> bool {
        self.entries.read().by_pack.get(pack).is_some_and(|active| active.manifest.forward.is_some())
    }

    /// Checks each secret that a route needs, in all configured tenants.
    ///
    /// If none has it, the route may be meant for tenants created at runtime, so some of those are asked too.
    pub fn check_secrets(&self, secrets: &Secrets, public_url: Option<&str>) -> Vec<Finding> {
        let tenants = self.entries.read().tenants.clone();
        let mut sample = tenants.page(Some(TenantState::Active), Bound::Unbounded, CHECKED_TENANTS_MAX);
        sample.retain(|tenant| !tenants.is_configured(tenant));
        let mut by_consumer: BTreeMap<String, Vec<_>> = BTreeMap::new();
        let configured = tenants.configured();
        for tenant in configured.iter().chain(&sample) {
            // The lookups read files, which must not happen under the lock.
            let entries = self.list(tenant);
            for (consumer, result) in entries.iter().flat_map(|entry| entry.check_secrets(secrets, public_url)) {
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
        self.entries.read().entry(tenant.parse().ok()?, path).filter(|entry| entry.tenant.is_some()).map(Arc::new)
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

    // ADM-4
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
