//! Keeps a snapshot of the lane gates in the store.
//!
//! The snapshot is reloaded after every local change, and its version is polled for those of other nodes. It is also
//! published again when a tenant changes, which makes the shards apply its suspension and weight.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::destination_lane::{Gate, LaneName};
use forebay_core::model::names::{DestinationName, Namespace};
use forebay_core::model::tenant::Namespaces;
use forebay_platform::env;
use forebay_store::{GateRow, Store, StoreError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Upper bound on the delay before a gate set by another node is observed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Snapshot of all paused and closed gates.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Gates(BTreeMap<DestinationName, DestinationGates>);

#[derive(Debug, Default, PartialEq, Eq)]
struct DestinationGates {
    all_namespaces: Option<Gate>,
    by_namespace: BTreeMap<Namespace, Gate>,
}

impl Gates {
    /// Returns the stricter of the lane's per-namespace and destination-wide gates.
    pub(super) fn for_lane(&self, lane: &LaneName) -> Gate {
        let Some(gates) = self.0.get(&lane.destination) else { return Gate::Open };
        gates.by_namespace.get(&lane.namespace).copied().max(gates.all_namespaces).unwrap_or(Gate::Open)
    }

    /// Iterates over the destinations whose gates differ from `previous`, possibly twice.
    pub(super) fn changed_since<'a>(&'a self, previous: &'a Self) -> impl Iterator<Item = &'a DestinationName> {
        self.0.keys().chain(previous.0.keys()).filter(|name| self.0.get(name) != previous.0.get(name))
    }
}

impl FromIterator<GateRow> for Gates {
    fn from_iter<T: IntoIterator<Item = GateRow>>(rows: T) -> Self {
        let mut gates = Self::default();
        for GateRow { destination, namespace, gate, .. } in rows {
            let destination_gates = gates.0.entry(destination).or_default();
            match namespace {
                Some(namespace) => drop(destination_gates.by_namespace.insert(namespace, gate)),
                None => destination_gates.all_namespaces = Some(gate),
            }
        }
        gates
    }
}

/// Publishes gate snapshots until `stop` is cancelled. The value is `None` until the first successful read.
pub(super) async fn watch_gates(
    store: Store,
    namespaces: Namespaces,
    gates: watch::Sender<Option<Arc<Gates>>>,
    stop: CancellationToken,
) {
    let (mut changes, mut published) = (store.subscribe_gates(), None);
    while !stop.is_cancelled() {
        changes.mark_unchanged();
        if let Err(error) = refresh(&store, &namespaces, &gates, &mut published).await {
            tracing::warn!(%error, "failed to read lane gates");
        }
        tokio::select! {
            () = stop.cancelled() => {}
            Ok(()) = changes.changed() => {}
            () = env::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Publishes a snapshot, unless `published` still has the version of the gates and the revision of the tenants.
async fn refresh(
    store: &Store,
    namespaces: &Namespaces,
    gates: &watch::Sender<Option<Arc<Gates>>>,
    published: &mut Option<(u64, u64)>,
) -> Result<(), StoreError> {
    let (version, revision) = (store.gates_version().await?, namespaces.revision());
    if published.is_none_or(|(published, _)| published != version) {
        gates.send_replace(Some(Arc::new(store.gates().await?.into_iter().collect())));
    } else {
        gates.send_if_modified(|_| *published != Some((version, revision)));
    }
    *published = Some((version, revision));
    Ok(())
}
