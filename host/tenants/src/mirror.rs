//! An in-memory copy of the store's resources, updated incrementally.
//!
//! Whatever is derived from a document is cached on its entry, and is released when the resource changes or is deleted.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use forebay_core::model::names::Namespace;
use forebay_core::model::tenant::Namespaces;
use forebay_platform::env::Env;
use forebay_store::{
    Resource, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome, Store, StoreError, TENANT_KIND,
};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use crate::TenantError;

/// Number of times that an update is tried while other writers keep winning.
const UPDATE_ATTEMPTS_MAX: usize = 16;
/// Maximum resources of one kind in a namespace. Every host keeps them in memory.
const RESOURCES_PER_KIND_MAX: usize = 1_024;

/// All resources, as of the last [`Mirror::sync`].
pub struct Mirror {
    pub(crate) store: Store,
    pub(crate) env: Env,
    namespaces: Namespaces,
    /// Number of calls of [`Mirror::sync`].
    calls: AtomicU64,
    /// The store version that has been applied, and the calls that it satisfies. Locked for the duration of a sync.
    synced: Mutex<(u64, u64)>,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<ResourceKey, Arc<Entry>>,
    revisions: BTreeMap<Cow<'static, str>, u64>,
    /// Monotonic time of the last store failure.
    failed_at: Duration,
}

/// One version of a resource.
pub(crate) struct Entry {
    pub(crate) resource: Resource,
    /// Monotonic time at which this host first saw the version.
    seen_at: Duration,
    derived: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Entry {
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, TenantError> {
        serde_json::from_str(&self.resource.document).map_err(|_| self.unsupported())
    }

    /// Returns the error for a document that this host cannot parse. Serde's own message could quote a secret.
    pub(crate) fn unsupported(&self) -> TenantError {
        let ResourceKey { kind, name, .. } = &self.resource.key;
        TenantError::Conflict(format!("{kind} `{name}` is damaged or from a newer host: remove it and set it again"))
    }

    /// Returns the cached result of `derive`. Errors are not cached. Each kind must always use the same `T`.
    pub(crate) fn derived<T: Any + Send + Sync>(
        &self,
        derive: impl FnOnce(&Self) -> Result<T, TenantError>,
    ) -> Result<Arc<T>, TenantError> {
        let derived = match self.derived.get() {
            Some(derived) => derived,
            None => {
                let value: Arc<dyn Any + Send + Sync> = Arc::new(derive(self)?);
                self.derived.get_or_init(|| value)
            }
        };
        Ok(Arc::clone(derived).downcast().expect("a kind has one derived type"))
    }
}

impl Mirror {
    /// Creates an empty mirror that keeps `namespaces` up to date.
    pub fn new(store: Store, namespaces: Namespaces, env: Env) -> Self {
        Self { store, env, namespaces, calls: AtomicU64::new(0), synced: Mutex::default(), state: RwLock::default() }
    }

    /// Applies all changes that were committed before the call. Concurrent calls share a query.
    pub async fn sync(&self) -> Result<(), StoreError> {
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        let (version, satisfied) = &mut *self.synced.lock().await;
        if call < *satisfied {
            return Ok(());
        }
        let calls = self.calls.load(Ordering::SeqCst);
        let delta = self.store.resources_since(*version).await.inspect_err(|_| self.record_failure())?;
        let seen_at = self.env.clock.monotonic();
        let State { entries, revisions, .. } = &mut *self.state.write();
        let mut touch = |key: &ResourceKey, resource: Option<&Resource>| {
            *revisions.entry(key.kind.clone()).or_default() += 1;
            if let Some(namespace) = key.namespace.as_ref().filter(|_| key.kind == TENANT_KIND) {
                self.namespaces.set(namespace, resource.map(|resource| self.decode_tenant(namespace, resource)));
            }
        };
        for resource in delta.changed {
            if entries.get(&resource.key).is_none_or(|entry| entry.resource != resource) {
                touch(&resource.key, Some(&resource));
                entries.insert(resource.key.clone(), Arc::new(Entry { resource, seen_at, derived: OnceLock::new() }));
            }
        }
        if let Some(remaining) = delta.remaining {
            entries.extract_if(.., |key, _| !remaining.contains(key)).for_each(|(key, _)| touch(&key, None));
        }
        (*version, *satisfied) = (delta.version, calls);
        Ok(())
    }

    /// Returns the tenants.
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    /// Returns a number that changes whenever a resource of `kind` does.
    pub fn revision(&self, kind: &str) -> u64 {
        self.state.read().revisions.get(kind).copied().unwrap_or(0)
    }

    pub(crate) fn get(&self, key: &ResourceKey) -> Option<Arc<Entry>> {
        self.state.read().entries.get(key).cloned()
    }

    /// Returns the resources of `kind`, ordered by namespace and name.
    pub(crate) fn list(&self, kind: &'static str) -> Vec<Arc<Entry>> {
        let state = self.state.read();
        let entries = state.entries.range(ResourceKey::new(kind, None, "")..).take_while(|(key, _)| key.kind == kind);
        entries.map(|(_, entry)| Arc::clone(entry)).collect()
    }

    /// Returns one namespace's resources of `kind`, ordered by name.
    pub(crate) fn list_in(&self, kind: &'static str, namespace: &Namespace) -> Vec<Arc<Entry>> {
        let (state, first) = (self.state.read(), ResourceKey::new(kind, Some(namespace), ""));
        let entries =
            state.entries.range(&first..).take_while(|(key, _)| key.kind == kind && key.namespace == first.namespace);
        entries.map(|(_, entry)| Arc::clone(entry)).collect()
    }

    /// Returns for how long this host has seen `entry` unchanged while the store was working.
    pub(crate) fn unchanged_for(&self, entry: &Entry) -> Duration {
        self.env.clock.monotonic().saturating_sub(entry.seen_at.max(self.state.read().failed_at))
    }

    /// Applies `op` if the resource has the `expected` version, and returns whether it did. Does not sync.
    pub(crate) async fn compare_and_swap(
        &self,
        key: &ResourceKey,
        expected: u64,
        op: ResourceOp,
    ) -> Result<bool, TenantError> {
        let (now, count_max) = (self.env.now(), key.namespace.as_ref().map(|_| RESOURCES_PER_KIND_MAX));
        let change = ResourceChange { key: key.clone(), op, expected: Some(expected), count_max, now };
        let outcome = self.store.change_resource(change).await.inspect_err(|_| self.record_failure())?;
        let namespace = || format!("namespace `{}`", key.namespace.as_ref().map_or("", Namespace::as_str));
        match outcome {
            ResourceOutcome::Applied(_) => Ok(true),
            ResourceOutcome::Stale(_) | ResourceOutcome::NotFound => Ok(false),
            ResourceOutcome::NoNamespace => Err(TenantError::NotFound(namespace())),
            ResourceOutcome::TooMany => Err(TenantError::Conflict(format!(
                "{} has reached the limit of {RESOURCES_PER_KIND_MAX}: remove an unused {} first",
                namespace(),
                key.kind
            ))),
        }
    }

    /// Atomically applies the operation, if any, that `decide` returns for the latest version of a resource.
    pub(crate) async fn update(
        &self,
        key: &ResourceKey,
        mut decide: impl FnMut(Option<&Entry>) -> Result<Option<ResourceOp>, TenantError>,
    ) -> Result<(), TenantError> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            self.sync().await?;
            let entry = self.get(key);
            let Some(op) = decide(entry.as_deref())? else { return Ok(()) };
            if self.compare_and_swap(key, entry.map_or(0, |entry| entry.resource.version), op).await? {
                return Ok(self.sync().await?);
            }
        }
        Err(TenantError::Conflict(format!("{} `{}` is being changed concurrently: retry", key.kind, key.name)))
    }

    /// Deletes a resource.
    pub(crate) async fn purge(&self, key: &ResourceKey) -> Result<(), TenantError> {
        self.update(key, |entry| entry.map(|_| Some(ResourceOp::Purge)).ok_or_else(|| not_found(key))).await
    }

    fn record_failure(&self) {
        self.state.write().failed_at = self.env.clock.monotonic();
    }
}

pub(crate) fn not_found(ResourceKey { kind, namespace, name }: &ResourceKey) -> TenantError {
    TenantError::NotFound(match namespace {
        Some(namespace) => format!("{kind} `{name}` of namespace `{namespace}`"),
        None => format!("shared {kind} `{name}`"),
    })
}
