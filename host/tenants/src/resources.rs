//! An in-memory copy of the store's resources, updated incrementally.
//!
//! A *resource* is a small versioned JSON document, identified by a kind, an optional tenant and a name. Tenants,
//! credentials, secrets, destinations, bindings and API tokens are all resources. Every host keeps all of them in a
//! [`ResourceCache`], so that requests read them without a query, and [`ResourceCache::sync`] fetches what has changed.
//!
//! [`ResourceCache::update`] changes a resource by compare-and-swap on its version, and starts over if another writer
//! was faster. The other modules of this crate add the methods for each kind.
//!
//! The cache also logs which resources have changed, so that background tasks need not scan all of them.
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use forebay_core::model::change_log::ChangeLog;
use forebay_core::model::connection::Owner;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_store::{
    CONNECTION_KIND, DESTINATION_KIND, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, SCHEDULES_KIND, Store,
    StoreError, TENANT_KIND,
};
pub(crate) use forebay_store::{CREDENTIAL_KIND, SECRET_KIND};
use parking_lot::RwLock;
use tokio::sync::{Mutex, Notify};

use crate::TenantError;
use crate::entry::Entry;
use crate::hosts::HOST_KIND;
use crate::keyring::Keyring;
use crate::registrants::Registrants;
use crate::rosters::Rosters;
use crate::turns::Turns;

pub(crate) const LINK_KIND: &str = "link";
pub(crate) const SEED_KEY_KIND: &str = "seed_key";
/// The kinds of resources that are always encrypted. A binding is if it has a URL.
pub(crate) const ENCRYPTED_KINDS: [&str; 4] = [CREDENTIAL_KIND, LINK_KIND, SECRET_KIND, SEED_KEY_KIND];

/// Number of times that an update is tried while other writers keep winning.
const UPDATE_ATTEMPTS_MAX: usize = 64;
/// Time after which a background task repeats an update that the store has failed.
pub(crate) const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum resources of one kind in a tenant. Every host keeps them in memory.
const RESOURCES_PER_KIND_MAX: usize = 1_024;
/// The same for the grants, and for the links, of connections other than `default`. Their names have a dot.
const NAMED_CONNECTIONS_MAX: usize = 4_096;
/// The same for the secrets of those connections' routes.
const CONNECTION_SECRETS_MAX: usize = 4 * NAMED_CONNECTIONS_MAX;

/// All resources, as of the last [`ResourceCache::sync`].
pub struct ResourceCache {
    pub(crate) store: Store,
    pub(crate) env: Env,
    pub(crate) keyring: Arc<Keyring>,
    tenants: TenantDirectory,
    /// Number of calls of [`ResourceCache::sync`].
    calls: AtomicU64,
    /// Locked for the duration of a sync.
    synced: Mutex<Synced>,
    state: RwLock<State>,
    /// Taken by an update that has lost a race. Of many that keep racing, some would never win.
    retries: Turns,
    /// Notified when a connection comes to need a cleanup.
    pub(crate) cleanup_needed: Notify,
    /// Notified when [`ResourceCache::changed_credentials`] has news.
    pub(crate) credential_changed: Notify,
    /// The same, for the task that refreshes unused grants.
    pub(crate) grant_changed: Notify,
    /// Notified when [`ResourceCache::changed_apps`] has news.
    pub(crate) app_changed: Notify,
    /// Notified when [`ResourceCache::host_configurations`] has news.
    pub(crate) host_changed: Notify,
}

/// What the last successful [`ResourceCache::sync`] has achieved.
#[derive(Default)]
struct Synced {
    /// The store version that has been applied.
    version: u64,
    /// The number of calls that were made before its query began, and so need no query of their own.
    satisfied: u64,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<ResourceKey, Arc<Entry>>,
    /// The store reports a deleted resource only by its ID.
    by_id: BTreeMap<u64, Arc<Entry>>,
    /// The store lets only one resource have each unique key. That of a connection stands for its account at the
    /// provider, so this finds the tenant that a webhook is for.
    by_unique_key: HashMap<String, ResourceKey>,
    rosters: Rosters,
    registrants: Registrants,
    destination_changes: ChangeLog<DestinationName>,
    credential_changes: ChangeLog<ResourceKey>,
    app_changes: ChangeLog<String>,
    schedule_changes: ChangeLog<ResourceKey>,
    /// Number of changes to encrypted resources.
    encrypted_revision: u64,
    /// Monotonic time of the last store failure.
    failed_at: Duration,
}

/// A range of resources, ordered by tenant and name.
#[derive(Debug, Clone)]
pub struct Listing {
    /// The only tenant to list, if any.
    pub tenant: Option<TenantName>,
    /// The tenant and name after which to start.
    pub after: Option<(Option<TenantName>, String)>,
    /// Maximum number of results.
    pub limit: usize,
}

impl Listing {
    /// Lists everything.
    pub const ALL: Self = Self { tenant: None, after: None, limit: usize::MAX };
}

impl ResourceCache {
    /// Creates an empty resource cache that keeps `tenants` up to date, and makes the store follow them.
    pub(crate) fn new(store: Store, tenants: TenantDirectory, keyring: Arc<Keyring>, env: Env) -> Self {
        store.tenants().set_directory(tenants.clone());
        Self {
            store,
            env,
            keyring,
            tenants,
            calls: AtomicU64::new(0),
            synced: Mutex::default(),
            state: RwLock::default(),
            retries: Turns::default(),
            cleanup_needed: Notify::new(),
            credential_changed: Notify::new(),
            grant_changed: Notify::new(),
            app_changed: Notify::new(),
            host_changed: Notify::new(),
        }
    }

    /// Applies all changes that were committed before the call. Concurrent calls share a query.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read. The cache then keeps its previous contents.
    pub async fn sync(&self) -> Result<(), StoreError> {
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        let Synced { version, satisfied } = &mut *self.synced.lock().await;
        if call < *satisfied {
            return Ok(());
        }
        // Only the calls made before the query starts can share it. A later one may follow a commit that it misses.
        let calls = self.calls.load(Ordering::SeqCst);
        let delta = self.store.resources().since(*version).await.inspect_err(|_| self.record_failure())?;
        let seen_at = self.env.clock.monotonic();
        let state = &mut *self.state.write();
        // A snapshot lists all resources that exist, and so reports a deletion only by omission.
        if delta.is_snapshot {
            let existing: HashSet<_> = delta.changed.iter().map(|resource| &resource.key).collect();
            let deleted: Vec<_> = state.entries.keys().filter(|key| !existing.contains(key)).cloned().collect();
            for key in deleted {
                self.set_entry(state, key, None);
            }
        }
        for resource in delta.changed {
            if state.entries.get(&resource.key).is_none_or(|entry| entry.resource != resource) {
                self.set_entry(state, resource.key.clone(), Some(Entry::new(resource, seen_at)));
            }
        }
        for id in delta.purged {
            if let Some(key) = state.by_id.get(&id).map(|entry| entry.resource.key.clone()) {
                self.set_entry(state, key, None);
            }
        }
        *version = delta.version;
        *satisfied = calls;
        Ok(())
    }

    /// Inserts, replaces or removes an entry, updates the indexes, and records the change for those who follow its
    /// kind.
    fn set_entry(&self, state: &mut State, key: ResourceKey, entry: Option<Entry>) {
        if key.kind == TENANT_KIND
            && let Some(tenant) = &key.tenant
        {
            self.tenants.set(tenant, entry.as_ref().map(|entry| self.decode_tenant(tenant, &entry.resource)));
        }
        if key.kind == DESTINATION_KIND
            && let Ok(name) = DestinationName::within(key.tenant.as_ref(), &key.name)
        {
            state.destination_changes.record(name);
        }
        // Seed keys are the numbered secrets from which runs derive their random values. A new run records the highest
        // number, which the store reads from the tenant directory.
        if key.kind == SEED_KEY_KIND
            && let Ok(number) = key.name.parse()
        {
            self.tenants.add_seed_key(number);
        }
        if key.kind == CREDENTIAL_KIND {
            state.credential_changes.record(key.clone());
            self.credential_changed.notify_one();
            self.grant_changed.notify_one();
            if key.tenant.is_none() {
                state.app_changes.record(key.name.clone());
                self.app_changed.notify_one();
            }
        }
        if key.kind == CONNECTION_KIND
            && let Some(tenant) = &key.tenant
            && let Ok(id) = key.name.parse()
        {
            state.registrants.replace(state.entries.get(&key).map(Arc::as_ref), entry.as_ref());
            state.rosters.set(tenant, id, entry.as_ref().and_then(|entry| entry.parse().ok()));
            if !state.rosters.unclean.is_empty() {
                self.cleanup_needed.notify_one();
            }
        }
        if key.kind == HOST_KIND {
            self.host_changed.notify_one();
        }
        // A schedule that names an app runs only while the tenant is connected to it, so credentials affect schedules.
        if [CREDENTIAL_KIND, CONNECTION_KIND, SCHEDULES_KIND].contains(&&*key.kind) {
            match &key.tenant {
                Some(_) => state.schedule_changes.record(key.clone()),
                // A change to an app can make all of its connections work again.
                None => state.schedule_changes.record_all(),
            }
        }
        state.encrypted_revision += u64::from(ENCRYPTED_KINDS.contains(&&*key.kind) || key.kind == crate::BINDING_KIND);
        // A unique key may have passed to another resource, whose change was applied first. It must then stay indexed.
        if let Some(unique_key) = state.entries.get(&key).and_then(|old| old.resource.unique_key.as_ref())
            && state.by_unique_key.get(unique_key) == Some(&key)
        {
            state.by_unique_key.remove(unique_key);
        }
        // After a restore from a backup, the ID may already belong to another key.
        if let Some(old) = state.entries.remove(&key)
            && state.by_id.get(&old.resource.id).is_some_and(|entry| Arc::ptr_eq(entry, &old))
        {
            state.by_id.remove(&old.resource.id);
        }
        if let Some(entry) = entry.map(Arc::new) {
            state.by_id.insert(entry.resource.id, Arc::clone(&entry));
            if let Some(unique_key) = &entry.resource.unique_key {
                state.by_unique_key.insert(unique_key.clone(), key.clone());
            }
            state.entries.insert(key, entry);
        }
    }

    /// Returns the tenants.
    pub fn tenants(&self) -> &TenantDirectory {
        &self.tenants
    }

    /// Returns the destinations that changed after `revision`, which starts at 0. See [`ChangeLog::catch_up`].
    pub fn changed_destinations(&self, revision: &mut u64) -> Option<Vec<DestinationName>> {
        self.state.read().destination_changes.catch_up(revision)
    }

    /// Like [`Self::changed_destinations`], for credentials.
    pub(crate) fn changed_credentials(&self, revision: &mut u64) -> Option<Vec<ResourceKey>> {
        self.state.read().credential_changes.catch_up(revision)
    }

    /// Like [`Self::changed_destinations`], for the names of shared credentials, which may be apps.
    pub(crate) fn changed_apps(&self, revision: &mut u64) -> Option<Vec<String>> {
        self.state.read().app_changes.catch_up(revision)
    }

    /// Like [`Self::changed_destinations`], for the resources of tenants that their schedules depend on.
    pub(crate) fn changed_schedule_inputs(&self, revision: &mut u64) -> Option<Vec<ResourceKey>> {
        self.state.read().schedule_changes.catch_up(revision)
    }

    /// Returns all encrypted resources.
    pub(crate) fn encrypted(&self) -> Vec<Arc<Entry>> {
        let mut entries = self.list(crate::BINDING_KIND);
        entries.retain(|entry| crate::keyring::key_id(entry).is_some());
        entries.extend(ENCRYPTED_KINDS.map(|kind| self.list(kind)).concat());
        entries
    }

    /// Prepares for encrypting a resource. See [`Keyring::generate_if_missing`].
    pub(crate) fn generate_key_if_missing(&self) {
        self.keyring.generate_if_missing(|| self.encrypted().is_empty());
    }

    /// Returns a number that changes whenever an encrypted resource does.
    pub(crate) fn encrypted_revision(&self) -> u64 {
        self.state.read().encrypted_revision
    }

    /// Returns the monotonic time of the last store failure.
    pub(crate) fn failed_at(&self) -> Duration {
        self.state.read().failed_at
    }

    pub(crate) fn get(&self, key: &ResourceKey) -> Option<Arc<Entry>> {
        self.state.read().entries.get(key).cloned()
    }

    /// Calls `read` under the cache's lock, so it must not use the cache.
    pub(crate) fn rosters<T>(&self, read: impl FnOnce(&Rosters) -> T) -> T {
        read(&self.state.read().rosters)
    }

    /// Returns the connection that has registered a route's `secret`, and that secret as of the same moment.
    pub(crate) fn registrant(&self, secret: &ResourceKey) -> Option<(Owner, Option<Arc<Entry>>)> {
        let state = self.state.read();
        Some((state.registrants.get(secret)?.clone(), state.entries.get(secret).cloned()))
    }

    /// Returns up to `limit` resources with the kind and tenant of `prefix`, whose names begin with its name.
    pub(crate) fn with_prefix(&self, prefix: &ResourceKey, limit: usize) -> Vec<Arc<Entry>> {
        let state = self.state.read();
        let entries = state.entries.range::<ResourceKey, _>(prefix..).take_while(|(key, _)| {
            key.kind == prefix.kind && key.tenant == prefix.tenant && key.name.starts_with(&prefix.name)
        });
        entries.take(limit).map(|(_, entry)| Arc::clone(entry)).collect()
    }

    /// Returns the resource that has `unique_key`.
    pub(crate) fn holder(&self, unique_key: &str) -> Option<ResourceKey> {
        self.state.read().by_unique_key.get(unique_key).cloned()
    }

    /// Returns the resources of `kind`, ordered by tenant and name.
    pub(crate) fn list(&self, kind: &'static str) -> Vec<Arc<Entry>> {
        self.page(kind, &Listing::ALL, |entry| Some(Arc::clone(entry)))
    }

    /// Returns one tenant's resources of `kind`, ordered by name.
    pub(crate) fn list_in(&self, kind: &'static str, tenant: &TenantName) -> Vec<Arc<Entry>> {
        self.page(kind, &Listing { tenant: Some(tenant.clone()), ..Listing::ALL }, |entry| Some(Arc::clone(entry)))
    }

    /// Applies `select` to the listed resources of `kind`, and returns the results that are not `None`.
    ///
    /// `select` runs under the cache's lock, and so must not use the cache.
    pub(crate) fn page<T>(
        &self,
        kind: &'static str,
        listing: &Listing,
        select: impl Fn(&Arc<Entry>) -> Option<T>,
    ) -> Vec<T> {
        let Listing { tenant, after, limit } = listing;
        // No resource has an empty name, so this key precedes all that are listed.
        let mut start = ResourceKey::new(kind, tenant.as_ref(), "");
        if let Some((after_tenant, after_name)) = after {
            start = start.max(ResourceKey::new(kind, after_tenant.as_ref(), after_name));
        }
        let state = self.state.read();
        let entries = state.entries.range((Bound::Excluded(start), Bound::Unbounded));
        let entries = entries.take_while(|(key, _)| key.kind == kind && (tenant.is_none() || key.tenant == *tenant));
        entries.filter_map(|(_, entry)| select(entry)).take(*limit).collect()
    }

    /// Returns for how long this host has seen `entry` unchanged while the store was working.
    ///
    /// Callers use this to decide that another host has abandoned its work on the resource. The time starts again after
    /// a failure of the store, because that host may have been unable to write too.
    pub(crate) fn unchanged_for(&self, entry: &Entry) -> Duration {
        self.env.clock.monotonic().saturating_sub(entry.seen_at.max(self.failed_at()))
    }

    /// Applies `op` if the resource has the `expected` version, and returns whether it did. Does not sync.
    pub(crate) async fn compare_and_swap(
        &self,
        key: &ResourceKey,
        expected: u64,
        op: ResourceOp,
    ) -> Result<bool, TenantError> {
        self.swap_at(key, expected, op, self.env.now()).await
    }

    /// Like [`Self::compare_and_swap`], for a new form of the same contents, which keeps the time of the last change.
    pub(crate) async fn rewrite(&self, entry: &Entry, op: ResourceOp) -> Result<bool, TenantError> {
        self.swap_at(&entry.resource.key, entry.resource.version, op, entry.resource.changed_at).await
    }

    async fn swap_at(
        &self,
        key: &ResourceKey,
        expected: u64,
        op: ResourceOp,
        now: Timestamp,
    ) -> Result<bool, TenantError> {
        let limit = match &*key.kind {
            _ if !key.name.contains('.') => RESOURCES_PER_KIND_MAX,
            SECRET_KIND => CONNECTION_SECRETS_MAX,
            _ => NAMED_CONNECTIONS_MAX,
        };
        let count_max = key.tenant.as_ref().map(|_| limit);
        let change = ResourceChange { key: key.clone(), op, expected: Some(expected), count_max, now };
        let outcome = self.store.resources().change(change).await.inspect_err(|_| self.record_failure())?;
        let tenant = || format!("tenant `{}`", key.tenant.as_ref().map_or("", TenantName::as_str));
        match outcome {
            ResourceOutcome::Applied(_) => Ok(true),
            ResourceOutcome::Stale(_) | ResourceOutcome::NotFound => Ok(false),
            ResourceOutcome::NoTenant => Err(TenantError::NotFound(tenant())),
            ResourceOutcome::Taken => Err(TenantError::Taken),
            ResourceOutcome::TooMany => Err(TenantError::Conflict(format!(
                "{} has reached the limit of {limit}: remove an unused {} first",
                tenant(),
                key.kind
            ))),
        }
    }

    /// Atomically applies the operation, if any, that `decide` returns for the latest version of a resource.
    ///
    /// `decide` runs again whenever the compare-and-swap is lost. The cache has the change when this returns.
    pub(crate) async fn update(
        &self,
        key: &ResourceKey,
        decide: impl FnMut(Option<&Entry>) -> Result<Option<ResourceOp>, TenantError>,
    ) -> Result<(), TenantError> {
        self.try_update(key, decide).await
    }

    /// Like [`Self::update`], with the caller's own type of error.
    pub(crate) async fn try_update<E: From<TenantError>>(
        &self,
        key: &ResourceKey,
        mut decide: impl FnMut(Option<&Entry>) -> Result<Option<ResourceOp>, E>,
    ) -> Result<(), E> {
        let mut turn = None;
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            self.sync().await.map_err(TenantError::from)?;
            let entry = self.get(key);
            let Some(op) = decide(entry.as_deref())? else { return Ok(()) };
            if self.compare_and_swap(key, entry.map_or(0, |entry| entry.resource.version), op).await? {
                return Ok(self.sync().await.map_err(TenantError::from)?);
            }
            if turn.is_none() {
                turn = Some(self.retries.take(key.tenant.as_ref()).await);
            }
        }
        Err(TenantError::Conflict(format!("{} `{}` is being changed concurrently: retry", key.kind, key.name)).into())
    }

    /// Deletes a resource.
    pub(crate) async fn purge(&self, key: &ResourceKey) -> Result<(), TenantError> {
        self.update(key, |entry| if entry.is_some() { Ok(Some(ResourceOp::Purge)) } else { Err(not_found(key)) }).await
    }

    fn record_failure(&self) {
        self.state.write().failed_at = self.env.clock.monotonic();
    }
}

pub(crate) fn not_found(ResourceKey { kind, tenant, name }: &ResourceKey) -> TenantError {
    TenantError::NotFound(match tenant {
        Some(tenant) => format!("{kind} `{name}` of tenant `{tenant}`"),
        None => format!("shared {kind} `{name}`"),
    })
}
