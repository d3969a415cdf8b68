//! Keeps a snapshot of the lane gates in the store.
//!
//! The snapshot is reloaded after every local change, and polled to pick up changes made by other nodes. It is also
//! published again when a tenant changes, which makes the shards reapply suspensions and weights.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::destination_lane::{Gate, LaneName};
use forebay_core::model::names::{DestinationName, Namespace};
use forebay_core::model::tenant::Namespaces;
use forebay_platform::env;
use forebay_store::{GateRow, Store};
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
        match store.gates().await {
            Ok(rows) => {
                let snapshot: Gates = rows.into_iter().collect();
                let revision = namespaces.revision();
                gates.send_if_modified(|gates| {
                    let changed = published.replace(revision) != Some(revision) || gates.as_deref() != Some(&snapshot);
                    if changed {
                        *gates = Some(Arc::new(snapshot));
                    }
                    changed
                });
            }
            Err(error) => tracing::warn!(%error, "failed to read lane gates"),
        }
        tokio::select! {
            () = stop.cancelled() => {}
            Ok(()) = changes.changed() => {}
            () = env::sleep(POLL_INTERVAL) => {}
        }
    }
}
