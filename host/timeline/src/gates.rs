//! Keeps a snapshot of the gates and backoffs that are in the store, for all shards of a host.
//!
//! An endpoint's requests can be spread over several shards, so the shard that is asked for a backoff stores it for the
//! others to observe.
//!
//! The snapshot is reloaded after every local change, and its version is polled for the changes of other hosts. It is
//! also published again when a tenant changes, which makes the shards apply the tenant's suspension and weight. The
//! publisher's write guards share that version, and are reloaded here too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::GateStatus;
use forebay_core::model::destination_lane::{EndpointName, Gate, LaneName};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_publisher::WriteGuards;
use forebay_store::{Backoff, Store, StoreError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How often the gates are checked while the database is in use, in case a wakeup was lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same if other hosts can change them. Each host can lose a write until it learns of a closed guard.
const SHARED_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Snapshot of all paused and closed gates, and of the backoffs that shards have stored.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Gates {
    gates: BTreeMap<DestinationName, DestinationGates>,
    backoffs: BTreeMap<EndpointName, Backoff>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct DestinationGates {
    all_tenants: Option<Gate>,
    by_tenant: BTreeMap<TenantName, Gate>,
}

impl Gates {
    /// Returns the stricter of the lane's per-tenant and destination-wide gates.
    pub(super) fn for_lane(&self, lane: &LaneName) -> Gate {
        let Some(gates) = self.gates.get(&lane.destination) else { return Gate::Open };
        gates.by_tenant.get(&lane.tenant).copied().max(gates.all_tenants).unwrap_or(Gate::Open)
    }

    /// Returns the stored backoff of the lane's endpoint, which may be over.
    pub(super) fn backoff(&self, lane: &LaneName) -> Option<&Backoff> {
        self.backoffs.get(&lane.endpoint())
    }

    /// Iterates over the endpoints that have a backoff which differs from `previous`.
    pub(super) fn throttled_since<'a>(&'a self, previous: &'a Self) -> impl Iterator<Item = &'a EndpointName> {
        self.backoffs.keys().filter(|name| self.backoffs.get(name) != previous.backoffs.get(name))
    }

    /// Iterates over the destinations whose gates differ from `previous`, possibly twice.
    pub(super) fn changed_since<'a>(&'a self, previous: &'a Self) -> impl Iterator<Item = &'a DestinationName> {
        self.gates.keys().chain(previous.gates.keys()).filter(|name| self.gates.get(name) != previous.gates.get(name))
    }
}

impl FromIterator<GateStatus> for Gates {
    fn from_iter<T: IntoIterator<Item = GateStatus>>(rows: T) -> Self {
        let mut gates = Self::default();
        for GateStatus { destination, tenant, gate, .. } in rows {
            let destination_gates = gates.gates.entry(destination).or_default();
            match tenant {
                Some(tenant) => drop(destination_gates.by_tenant.insert(tenant, gate)),
                None => destination_gates.all_tenants = Some(gate),
            }
        }
        gates
    }
}

/// Publishes gate snapshots until `stop` is cancelled. The value is `None` until the first successful read.
pub(super) async fn watch_gates(
    store: Store,
    tenants: TenantDirectory,
    guards: Arc<WriteGuards>,
    gates: watch::Sender<Option<Arc<Gates>>>,
    stop: CancellationToken,
) {
    let mut changes = store.subscribe_gates();
    let mut published = None;
    let interval = if store.is_shared() { SHARED_POLL_INTERVAL } else { POLL_INTERVAL };
    while !stop.is_cancelled() {
        changes.mark_unchanged();
        if let Err(error) = refresh(&store, &tenants, &guards, &gates, &mut published).await {
            tracing::warn!(%error, "failed to read lane gates");
        }
        tokio::select! {
            () = stop.cancelled() => {}
            Ok(()) = changes.changed() => {}
            // Unlike a plain sleep, this lasts longer while no host changes the database, so an idle host rarely polls.
            () = store.pause(interval) => {}
        }
    }
}

/// What the shards have last been notified of.
#[derive(Clone, Copy)]
struct Published {
    gates_version: u64,
    tenants_revision: u64,
}

/// Reloads the snapshot if the gates have changed, and notifies the shards if the gates or the tenants have.
async fn refresh(
    store: &Store,
    tenants: &TenantDirectory,
    guards: &WriteGuards,
    gates: &watch::Sender<Option<Arc<Gates>>>,
    published: &mut Option<Published>,
) -> Result<(), StoreError> {
    // Storing a backoff or a write guard changes this version too, so one comparison covers all three.
    let mut version = store.destinations().gates_version().await?;
    let revision = tenants.revision();
    if published.is_none_or(|published| published.gates_version != version) {
        let rows;
        // A failover or a restore can lose the database's latest commits. This read is witnessed, so the host restarts
        // if what it has read is lost. Otherwise it could keep lost gates under a version number that is used again.
        (version, rows) = store.destinations().witnessed_gates().await?;
        let mut snapshot = Gates::from_iter(rows);
        for backoff in store.destinations().backoffs().await? {
            snapshot.backoffs.insert(backoff.endpoint.clone(), backoff);
        }
        guards.reload().await?;
        gates.send_replace(Some(Arc::new(snapshot)));
    } else {
        let have_tenants_changed = published.is_some_and(|published| published.tenants_revision != revision);
        gates.send_if_modified(|_| have_tenants_changed);
    }
    *published = Some(Published { gates_version: version, tenants_revision: revision });
    Ok(())
}
