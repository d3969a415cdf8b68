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
use forebay_core::model::handshake::Handshake;
use forebay_core::model::ids::ReceiptId;
use forebay_core::model::names::{PackName, RouteName, SecretName, TenantName};
use forebay_core::model::pack::{GenerationNumber, Manifest, Route};
use forebay_core::model::tenant::{TenantDirectory, TenantState};
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::Verification;
use forebay_platform::secrets::Secrets;
use forebay_store::{NewEvent, Webhook, WebhookKind};
use parking_lot::RwLock;

use super::verify;

/// Prefix of every intake path.
const PREFIX: &str = "/in/";
/// The problem of a route that cannot verify requests without `intake.public_url`.
pub(super) const PUBLIC_URL_UNSET: &str = "the signature covers the webhook URL: set `intake.public_url`";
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
    by_path: HashMap<String, PackRoute>,
    by_pack: HashMap<PackName, ActiveGeneration>,
}

struct PackRoute {
    pack: PackName,
    generation: GenerationNumber,
    route: Arc<Route>,
    is_forward: bool,
}

impl PackRoute {
    fn entry(&self, tenant: Option<TenantName>) -> RouteEntry {
        RouteEntry { tenant, pack: self.pack.clone(), generation: self.generation, route: Arc::clone(&self.route) }
    }
}

impl RouteMap {
    /// Returns the route at which `tenant` receives the events of `path`, which it may share with other tenants.
    fn entry(&self, tenant: TenantName, path: &str) -> Option<RouteEntry> {
        let route = self.by_path.get(path)?;
        let is_served = self.tenants.grants(&tenant, &route.pack, route.is_forward);
        is_served.then(|| route.entry(route.route.app.is_none().then_some(tenant)))
    }

    /// Returns the routes of one tenant, in no particular order.
    fn entries(&self, tenant: &TenantName) -> impl Iterator<Item = RouteEntry> {
        self.by_path.keys().filter_map(|path| self.entry(tenant.clone(), path))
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
            kind: route.signal.clone().map_or(WebhookKind::Provider, WebhookKind::Signal),
            events,
            trace: None,
        }
    }
}

/// A reference to a secret that an active route needs.
#[derive(Debug, Clone)]
pub struct RouteSecret {
    /// The tenant in which the secret is looked up.
    tenant: TenantName,
    pack: PackName,
    route: String,
    name: SecretName,
    /// `None` for a handshake token.
    verification: Option<Verification>,
}

impl RouteSecret {
    /// Returns the route's verification secret and handshake token, if it has them and belongs to a tenant.
    pub fn for_route(entry: &RouteEntry) -> impl Iterator<Item = Self> {
        let secret_ref = |name: &SecretName, verification: Option<&Verification>| {
            Some(Self {
                tenant: entry.tenant.clone()?,
                pack: entry.pack.clone(),
                route: entry.route.path.to_string(),
                name: name.clone(),
                verification: verification.cloned(),
            })
        };
        let verification = &entry.route.verification;
        let signing_secret = verification.secret().and_then(|name| secret_ref(name, Some(verification)));
        let token = entry.route.handshake.as_ref().and_then(Handshake::secret).and_then(|name| secret_ref(name, None));
        signing_secret.into_iter().chain(token)
    }

    /// Describes what needs the secret.
    fn consumer(&self) -> String {
        let prefix = if self.verification.is_none() { "the handshake of " } else { "" };
        format!("{prefix}route `{}` of pack `{}`", self.route, self.pack)
    }

    /// Checks that the secret exists and is a valid key for the scheme, and that `public_url` is set if the scheme signs
    /// it. The error is a message for the operator.
    pub fn check(&self, secrets: &Secrets, public_url: Option<&str>) -> Result<(), String> {
        if public_url.is_none() && self.verification.as_ref().is_some_and(Verification::signs_uri) {
            return Err(PUBLIC_URL_UNSET.to_owned());
        }
        let tenant = &self.tenant;
        let name = &self.name;
        let values = secrets.get(tenant, name).map_err(|error| error.to_string())?;
        let Some(verification) = &self.verification else { return Ok(()) };
        verify::check_secrets(verification, &values).map_err(|expected| {
            format!("secret `{name}` for tenant `{tenant}` is not a valid key: expected {expected}")
        })
    }
}

/// Error returned when two routes cannot both be served.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteConflict {
    /// Two packs declare the same route path.
    #[error("packs `{first}` and `{second}` both declare the route `{path}`: rename one, or serve only one of them")]
    Path {
        /// The first pack that declares the path.
        first: PackName,
        /// The second pack that declares the path.
        second: PackName,
        /// The conflicting path.
        path: String,
    },
    /// A handshake would sign with a secret that has another purpose (ADM-9).
    #[error(
        "the handshake of route `{signer}` signs with the secret that route `{other}` uses for something else: give it \
         a `secret` or an `app` of its own"
    )]
    Secret {
        /// The route whose handshake signs.
        signer: RouteName,
        /// The route that would accept those signatures.
        other: RouteName,
    },
}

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
            return Err(RouteConflict::Secret { signer: signer.path.clone(), other: other.path.clone() });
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
                let entry = PackRoute {
                    pack: pack.clone(),
                    generation: *number,
                    route: Arc::new(route.clone()),
                    is_forward: manifest.forward.is_some(),
                };
                if let Some(first) = by_path.insert(route.path.to_string(), entry) {
                    return Err(RouteConflict::Path {
                        first: first.pack,
                        second: pack.clone(),
                        path: route.path.to_string(),
                    });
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
        let map = self.entries.read();
        map.by_pack
            .get(pack)
            .filter(|active| map.tenants.grants(tenant, pack, active.manifest.forward.is_some()))
            .cloned()
    }

    /// Returns `true` if `pack` is active, and a forward.
    pub fn is_forward(&self, pack: &PackName) -> bool {
        self.entries.read().by_path.values().any(|route| route.pack == *pack && route.is_forward)
    }

    /// Checks each secret that a route needs, in all configured tenants.
    ///
    /// If none has it, the route may be meant for tenants created at runtime, so some of those are asked too.
    pub fn check_secrets(&self, secrets: &Secrets, public_url: Option<&str>) -> Vec<Finding> {
        let mut by_consumer: BTreeMap<String, Vec<RouteSecret>> = BTreeMap::new();
        let map = self.entries.read();
        let tenants = map.tenants.clone();
        let mut sample = tenants.page(Some(TenantState::Active), Bound::Unbounded, CHECKED_TENANTS_MAX);
        sample.retain(|tenant| !tenants.is_configured(tenant));
        for tenant in tenants.configured().iter().chain(&sample) {
            for entry in map.entries(tenant) {
                for secret in RouteSecret::for_route(&entry) {
                    by_consumer.entry(secret.consumer()).or_default().push(secret);
                }
            }
        }
        // The lookups read files, which must not happen under the lock.
        drop(map);
        let check = |(consumer, references): (String, Vec<RouteSecret>)| {
            let lookups = references.iter().map(|secret| (&secret.tenant, secret.check(secrets, public_url)));
            let lookups = lookups.filter(|(tenant, result)| result.is_ok() || tenants.is_configured(tenant));
            health::check_secret(consumer, lookups)
        };
        by_consumer.into_iter().map(check).collect()
    }

    /// Returns the routes of one tenant, sorted by path.
    pub fn list(&self, tenant: &TenantName) -> Vec<RouteEntry> {
        let mut entries: Vec<RouteEntry> = self.entries.read().entries(tenant).collect();
        entries.sort_by(|a, b| a.route.path.cmp(&b.route.path));
        entries
    }

    /// Returns the routes of all apps, sorted by path.
    pub(super) fn app_routes(&self) -> Vec<RouteEntry> {
        let map = self.entries.read();
        let routes = map.by_path.values().filter(|route| route.route.app.is_some());
        let mut entries = Vec::from_iter(routes.map(|route| route.entry(None)));
        entries.sort_by(|a, b| a.route.path.cmp(&b.route.path));
        entries
    }

    /// Returns the route called `path`, if it belongs to an app.
    pub(super) fn app_route(&self, path: &str) -> Option<RouteEntry> {
        self.entries.read().by_path.get(path).filter(|route| route.route.app.is_some()).map(|route| route.entry(None))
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
    use crate::intake::tests::fixture::{manifest, plain_route, tenants};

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
