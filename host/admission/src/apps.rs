//! Finds the connection of an event on the route of an app, and gives parked events to it.
//!
//! Each event at an app's route names an account at the provider, and belongs to the connection that has that account.
//! An event that no tenant can take yet is parked until [`Apps::hand_over`] admits it for a tenant.
//!
//! A parked event keeps the dedup key that it arrived with. In all other respects it is admitted when it is handed
//! over, under the route's rules in the version of the pack that is active then. The version that received it may have
//! been rolled back since, and source keys from its rules would not match the ordering lanes of newer events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forebay_api as api;
use forebay_core::health::{Finding, SECRETS_CHECK};
use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::connection::{ConnectionState, Owner};
use forebay_core::model::handshake::Handshake;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::names::{CredentialName, PackName, RouteName, TenantName};
use forebay_core::model::pack::Route;
use forebay_core::model::parking::{ACCOUNT_MAX, Amount, ParkedReason};
use forebay_core::model::query::QUERY_HEADER;
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::Verification;
use forebay_platform::env::Env;
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_platform::secrets::{Secret, Secrets};
use forebay_store::{
    AccountEvents, EnqueueOutcome, NewEvent, PARKED_PAGE_MAX, PageRequest, ParkedAccount, ParkedEvent, Store,
    StoreError, Webhook,
};
use forebay_tenants::{Credentials, TenantError, Tenants};
use http::{HeaderMap, HeaderValue};
use metrics::counter;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::keys::{self, Extent};
use super::metrics::PARKING;
use super::offers::{OfferKey, Offers};
use super::routes::{RouteEntry, RouteError, RouteTable};
use super::split::COMPANION_HEADER;
use super::validate::{IdEntropy, derive_entropy, order_ids};
use super::verify;

/// The name of the findings about parked events, and their remedy.
pub(super) const CHECK: &str = "parked";
pub(super) const REMEDY: &str = "see `forebay event parked`, and fix the reason or discard them";

/// Name of the header that tells when an event arrived, if it was parked then.
const PARKED_AT_HEADER: &str = "forebay-parked-at";

/// Time for which a dropped event is reported as a finding.
const DROP_REPORTED_FOR: Duration = Duration::from_secs(3_600);

/// A host's view of the apps that its routes name. Clones share state.
#[derive(Clone)]
pub struct Apps {
    pub(super) store: Store,
    pub(super) routes: RouteTable,
    pub(super) tenants: Tenants,
    pub(super) env: Env,
    /// Held during a hand-over, which bounds its memory, and keeps concurrent requests from repeating it.
    handing_over: Arc<tokio::sync::Mutex<()>>,
    /// The problems that the latest pass over the parked events has found.
    pub(super) findings: Arc<Mutex<Vec<Finding>>>,
    /// What the connected accounts of each app had parked in that pass. The store does not know who owns an account.
    pub(super) connected: Arc<Mutex<BTreeMap<CredentialName, Amount>>>,
    /// The tenants whose accounts had together parked, in that pass, what one account may.
    pub(super) full_tenants: Arc<Mutex<BTreeSet<TenantRoute>>>,
    dropped: Arc<Mutex<BTreeMap<CredentialName, Dropped>>>,
    offers: Arc<Mutex<Offers>>,
}

/// A tenant, on one route of an app.
pub(super) type TenantRoute = (CredentialName, RouteName, TenantName);

/// The events of an app that this host has dropped since it started.
#[derive(Default)]
struct Dropped {
    events: usize,
    /// The monotonic time of the latest.
    last_at: Duration,
    log: RateLimitedLog,
}

/// The routes that one pack has for one app. Runs from these routes can be ordered among each other, so their parked
/// events are handed over together, in order of arrival.
pub(super) struct PackRoutes {
    pub(super) app: CredentialName,
    pack: PackName,
    entries: Vec<RouteEntry>,
}

impl PackRoutes {
    pub(super) fn get(&self, route: &RouteName) -> Option<&RouteEntry> {
        self.entries.iter().find(|entry| entry.route.path == *route)
    }
}

/// Result of [`Apps::hand_over`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct HandedOver {
    pub(super) events: usize,
    /// Whether the events that were parked before the call are all gone.
    pub(super) is_complete: bool,
}

impl Apps {
    /// Creates the view of the apps in `routes`.
    pub fn new(store: Store, routes: RouteTable, tenants: Tenants, env: Env) -> Self {
        Self {
            store,
            routes,
            tenants,
            env,
            handing_over: Arc::default(),
            findings: Arc::default(),
            connected: Arc::default(),
            full_tenants: Arc::default(),
            dropped: Arc::default(),
            offers: Arc::default(),
        }
    }

    /// Returns the problems with parked events.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = self.findings.lock().clone();
        let now = self.env.clock.monotonic();
        for (app, Dropped { events, last_at, .. }) in self.dropped.lock().iter() {
            if now < *last_at + DROP_REPORTED_FOR {
                let detail = format!(
                    "this host has dropped {events} events of accounts that no tenant has connected to app `{app}`"
                );
                findings.push(Finding::warning(CHECK, detail).with_remedy(REMEDY));
            }
        }
        findings
    }

    /// Returns the number of events of each app that this host has dropped since it started.
    pub fn dropped(&self) -> BTreeMap<CredentialName, usize> {
        self.dropped.lock().iter().map(|(app, dropped)| (app.clone(), dropped.events)).collect()
    }

    /// Returns what the connected accounts of `app` had parked in the latest pass.
    pub(super) fn connected_amount(&self, app: &CredentialName) -> Amount {
        self.connected.lock().get(app).copied().unwrap_or_default()
    }

    /// Returns `true` if the tenant of `account` may park no more on `route`, although that account alone might.
    pub(super) fn is_tenant_full(&self, app: &CredentialName, route: &RouteName, account: &str) -> bool {
        let key = self.owner(app, account).map(|tenant| (app.clone(), route.clone(), tenant));
        key.is_some_and(|key| self.full_tenants.lock().contains(&key))
    }

    /// Reports events of unknown accounts that are acknowledged without being stored.
    pub(super) fn record_dropped(&self, app: &CredentialName, events: usize) {
        counter!(PARKING, "outcome" => "dropped").increment(events as u64);
        if events == 0 {
            return;
        }
        let mut apps = self.dropped.lock();
        let dropped = apps.entry(app.clone()).or_default();
        dropped.events += events;
        dropped.last_at = self.env.clock.monotonic();
        if dropped.log.should_log(dropped.last_at) {
            let total = dropped.events;
            tracing::warn!(%app, events, total, "dropped events of accounts that no tenant has connected");
        }
    }

    /// Returns a failure for each route of an app that cannot verify requests.
    pub fn check_secrets(&self, secrets: &Secrets, public_url: Option<&str>) -> Vec<Finding> {
        let mut findings = Vec::new();
        for entry in self.routes.app_routes() {
            if let Err(problem) = self.check_route(&entry, secrets, public_url) {
                let path = &entry.route.path;
                let detail = format!("route `{path}` of pack `{}` rejects webhooks: {problem}", entry.pack);
                findings.push(Finding::failure(SECRETS_CHECK, detail));
            }
        }
        findings
    }

    /// Checks that a route can verify requests.
    ///
    /// # Errors
    ///
    /// [`RouteError`] if a secret is missing or invalid, or the signature needs an unset `public_url`.
    pub fn check_route(
        &self,
        entry: &RouteEntry,
        secrets: &Secrets,
        public_url: Option<&str>,
    ) -> Result<(), RouteError> {
        let route = &entry.route;
        let Some(app) = app_of(entry) else {
            return entry.check_secrets(secrets, public_url).into_iter().try_for_each(|check| check.result);
        };
        entry.check_public_url(public_url)?;
        let values = self.secrets(app, route)?;
        verify::check_secrets(&route.verification, &values)
            .map_err(|expected| RouteError::InvalidAppKey { app: app.clone(), expected })?;
        if let Some(token_name) = route.handshake.as_ref().and_then(Handshake::secret) {
            secrets.get_shared(token_name)?;
        }
        Ok(())
    }

    /// Describes what an account has parked, and why.
    pub fn describe(&self, parked: ParkedAccount) -> api::ParkedAccount {
        let reason = self.check_parked(&parked).err().unwrap_or(ParkedReason::HandingOver);
        let ParkedAccount { app, account, route, amount, last_at, .. } = parked;
        let tenant = self.owner(&app, &account);
        let full = amount.reaches(ACCOUNT_MAX);
        api::ParkedAccount {
            app,
            account,
            route,
            tenant,
            reason,
            events: amount.events,
            bytes: amount.bytes,
            full,
            last_at,
        }
    }

    pub(super) fn record_offer(&self, entry: &RouteEntry, text: String) {
        let key = self.offer_key(entry);
        self.offers.lock().record(key, text, self.env.clock.monotonic());
    }

    /// Returns the recent offers to a route, newest first. Those that it has as secrets are left out.
    pub fn offered_secrets(&self, entry: &RouteEntry, secrets: &Secrets) -> Vec<String> {
        let key = self.offer_key(entry);
        let mut offered = self.offers.lock().recent(&key, self.env.clock.monotonic());
        if offered.is_empty() {
            return offered;
        }
        let confirmed = match (&entry.route.app, entry.tenant.as_ref().zip(entry.route.verification.secret())) {
            (Some(app), _) => self.secrets(&app.name, &entry.route).unwrap_or_default(),
            (None, Some((tenant, name))) => secrets.get_for_route(tenant, name).unwrap_or_default(),
            (None, None) => Default::default(),
        };
        offered.retain(|text| verify::verify_token(text.as_bytes(), &confirmed).is_err());
        offered
    }

    fn offer_key(&self, entry: &RouteEntry) -> OfferKey {
        let id = entry.tenant.as_ref().and_then(|tenant| self.routes.tenant_id(tenant));
        (entry.tenant.clone(), id, entry.route.path.clone())
    }

    pub(super) fn credentials(&self) -> &Arc<Credentials> {
        self.tenants.credentials()
    }

    /// Returns the secrets of a route of `app`.
    ///
    /// The app's OAuth2 client secret must neither sign a value that the caller of a handshake chooses, nor be put into
    /// a URL, and it names no sender of a JSON Web Token. Such routes therefore need separate webhook secrets.
    pub(super) fn secrets(&self, app: &CredentialName, route: &Route) -> Result<Arc<[Secret]>, TenantError> {
        if route.signing_handshake().is_some()
            || matches!(route.verification, Verification::QueryToken { .. } | Verification::Jwt { .. })
        {
            self.credentials().require_webhook_secrets(app)?;
        }
        self.credentials().webhook_secrets(app)
    }

    /// Returns `true` if on any route of `app`, a request could name another account and keep its signature. One such
    /// route affects all, because it would also accept the signed requests that were sent to the others.
    pub(super) fn has_movable_accounts(&self, app: &CredentialName) -> bool {
        self.routes.app_routes().iter().any(|entry| app_of(entry) == Some(app) && entry.route.has_movable_account())
    }

    /// Catches up with the connections and tenants that other hosts have changed. Concurrent calls share a query.
    pub(super) async fn sync(&self) -> Result<(), StoreError> {
        self.tenants.resources().sync().await
    }

    /// Returns the tenant that has connected `account`, unless it is being deleted.
    pub(super) fn owner(&self, app: &CredentialName, account: &str) -> Option<TenantName> {
        self.connection(app, account).map(|(tenant, _)| tenant)
    }

    fn connection(&self, app: &CredentialName, account: &str) -> Option<(TenantName, Owner)> {
        let connection = self.credentials().account_owner(app, account);
        connection.filter(|(tenant, _)| self.tenants.resources().tenants().serves(tenant))
    }

    /// Returns the connection that takes the account's events for `pack` now, or the reason to park them.
    pub(super) fn recipient(
        &self,
        app: &CredentialName,
        pack: &PackName,
        account: &str,
    ) -> Result<(TenantName, Owner), ParkedReason> {
        if account.is_empty() {
            return Err(ParkedReason::AccountMissing);
        }
        let (tenant, owner) = self.connection(app, account).ok_or(ParkedReason::NotConnected)?;
        // The connect flows may yet refuse the account, whose events must then not have reached the tenant.
        let entry = self.credentials().connection_entry(&tenant, &owner.connection);
        if !entry.is_some_and(|entry| entry.state == ConnectionState::Connected && entry.check(&owner).is_ok()) {
            return Err(ParkedReason::NotConnected);
        }
        let tenants = self.tenants.resources().tenants();
        if tenants.is_disabled(&tenant) {
            Err(ParkedReason::TenantDisabled)
        } else if self.routes.active_generation(&tenant, pack).is_none() {
            Err(ParkedReason::PackNotUsed)
        } else if tenants.level(&tenant) >= QuotaLevel::Reached {
            Err(ParkedReason::QuotaExceeded)
        } else {
            Ok((tenant, owner))
        }
    }

    /// Returns the route of parked events if they can be handed over, and otherwise the reason.
    pub(super) fn check_parked(&self, parked: &ParkedAccount) -> Result<RouteEntry, ParkedReason> {
        let is_same_app = |entry: &RouteEntry| app_of(entry) == Some(&parked.app);
        let entry =
            self.routes.app_route(parked.route.as_str()).filter(is_same_app).ok_or(ParkedReason::RouteClosed)?;
        self.recipient(&parked.app, &entry.pack, &parked.account).map(|_| entry)
    }

    /// Returns the routes that have the pack and the app of `entry`, if that has one.
    pub(super) fn pack_routes(&self, entry: &RouteEntry) -> Option<PackRoutes> {
        let app = app_of(entry)?.clone();
        let mut entries = self.routes.app_routes();
        entries.retain(|other| other.pack == entry.pack && app_of(other) == Some(&app));
        Some(PackRoutes { app, pack: entry.pack.clone(), entries })
    }

    /// Gives the oldest page of an account's parked events to its tenant, if that can take them. Cancel safe.
    pub(super) async fn hand_over(&self, routes: &PackRoutes, account: &str) -> Result<HandedOver, StoreError> {
        let recipient = || self.recipient(&routes.app, &routes.pack, account);
        if recipient().is_err() {
            return Ok(HandedOver::default());
        }
        let _guard = self.handing_over.lock().await;
        let names = Vec::from_iter(routes.entries.iter().map(|entry| entry.route.path.clone()));
        let oldest = PageRequest { after: None, limit: PARKED_PAGE_MAX };
        let page = self.store.parked().events(&routes.app, account, &names, oldest).await?;
        if page.items.is_empty() {
            return Ok(HandedOver { events: 0, is_complete: page.next.is_none() });
        }
        // The cache may have been stale, so the recipient is determined again.
        self.sync().await?;
        let Ok((tenant, owner)) = recipient() else { return Ok(HandedOver::default()) };

        let now = self.env.now();
        let mut seed = IdEntropy::default();
        self.env.entropy.fill(seed.as_flattened_mut());
        let mut webhooks = Vec::new();
        for (position, event) in page.items.into_iter().enumerate() {
            let Some(entry) = routes.get(&event.route) else { continue };
            let ordinal = event.ordinal;
            let webhook = readmit(entry, tenant.clone(), event, now, derive_entropy(&seed, position));
            webhooks.push((ordinal, Webhook { owner: Some(owner.clone()), ..webhook }));
        }
        // Events are listed by ID, so the IDs must ascend in the order of arrival.
        order_ids(webhooks.iter_mut().flat_map(|(_, webhook)| &mut webhook.events).collect());
        let outcomes = self.store.parked().hand_over(webhooks).await?;
        let events = outcomes
            .iter()
            .filter(|outcome| matches!(outcome, Ok(EnqueueOutcome::Stored { .. } | EnqueueOutcome::Duplicate { .. })))
            .count();
        counter!(PARKING, "outcome" => "handed_over").increment(events as u64);
        let is_complete = page.next.is_none() && events == outcomes.len();
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            return Err(error);
        }
        Ok(HandedOver { events, is_complete })
    }
}

fn app_of(entry: &RouteEntry) -> Option<&CredentialName> {
    entry.route.app.as_ref().map(|app| &app.name)
}

/// Returns an account's events as a webhook of `tenant`, without the headers that only the route's rules need.
pub(super) fn webhook_for(
    entry: &RouteEntry,
    tenant: TenantName,
    receipt_id: ReceiptId,
    now: Timestamp,
    AccountEvents { content_type, mut headers, events, .. }: AccountEvents,
) -> Webhook {
    // The last two are the host's own: the JSON around the events of a batch, and the request's query.
    let kept = || entry.route.keep_headers.iter().map(|name| name.as_str()).chain([COMPANION_HEADER, QUERY_HEADER]);
    headers.retain(|header| kept().any(|name| name == header.name));
    Webhook { content_type, headers, ..entry.webhook(tenant, receipt_id, now, events) }
}

/// Applies the current rules of its route to a parked event.
///
/// Its time is that of the hand-over, because time limits count from an event's time, and must not run out while it is
/// parked. Those are the maximum age of its run or, if it is a signal to a waiting run, its lifetime.
fn readmit(entry: &RouteEntry, tenant: TenantName, parked: ParkedEvent, now: Timestamp, entropy: IdEntropy) -> Webhook {
    let ParkedEvent { received_at, dedup_key, anomalies, content_type, headers, body, .. } = parked;
    let parse = |header: &Header| Some((header.name.parse().ok()?, HeaderValue::from_bytes(&header.value).ok()?));
    let mut map: HeaderMap = headers.iter().filter_map(parse).collect();
    // The content type is stored apart from the headers, and declares the charset of a form's fields.
    if let Ok(value) = HeaderValue::from_bytes(content_type.as_bytes()) {
        map.entry(http::header::CONTENT_TYPE).or_insert(value);
    }
    let keys = keys::extract(&entry.route, &map, &body, Extent::Request);
    // The source key is extracted again. The anomaly that says it is missing is therefore replaced. The others stay as
    // they were at the arrival.
    let is_about_source = |anomaly: &Anomaly| *anomaly == Anomaly::SourceKeyMissing;
    let anomalies = anomalies.iter().filter(|anomaly| !is_about_source(anomaly));
    let event = NewEvent {
        id: EventId::new(now, entropy[1]),
        work_item_id: WorkItemId::new(now, entropy[2]),
        dedup_key,
        source_key: keys.source,
        event_type: keys.event_type,
        anomalies: anomalies.chain(keys.anomalies.iter().filter(is_about_source)).collect(),
        queue_class: keys.queue_class,
        payload_digest: Sha256::digest(&body).into(),
        body,
    };
    let events = AccountEvents { account: String::new(), content_type, headers, events: vec![event] };
    let mut webhook = webhook_for(entry, tenant, ReceiptId::new(now, entropy[0]), now, events);
    webhook.headers.push(Header { name: PARKED_AT_HEADER.to_owned(), value: received_at.to_string().into() });
    webhook
}
