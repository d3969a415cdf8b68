//! Tells the other shards about a pause that a destination has asked for (STP-17).
//!
//! The shard that sees the response stops at once. The others learn of it from the store, together with the gates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_platform::env;
use forebay_store::{Backoff, Store};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The least time between two writes of one host, each of which makes all hosts read the gates.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// The backoffs of this host's shards that have yet to be stored.
pub(super) struct BackoffWriter {
    store: Store,
    unstored: Mutex<BTreeMap<(TenantName, DestinationName), Backoff>>,
    added: Notify,
}

impl BackoffWriter {
    pub(super) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, unstored: Mutex::default(), added: Notify::new() })
    }

    /// Stores `backoff` in the background, unless its lane has only one shard.
    pub(super) fn add(&self, backoff: Backoff) {
        if !self.store.shards().is_spread(&backoff.destination) {
            return;
        }
        let mut unstored = self.unstored.lock();
        let lane = (backoff.tenant.clone(), backoff.destination.clone());
        if unstored.get(&lane).is_none_or(|other| other.ends_at < backoff.ends_at) {
            unstored.insert(lane, backoff);
        }
        self.added.notify_one();
    }

    /// Stores the backoffs for as long as it is polled.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.added.notified().await;
            let backoffs: Vec<_> = std::mem::take(&mut *self.unstored.lock()).into_values().collect();
            if !backoffs.is_empty()
                && let Err(error) = self.store.destinations().back_off(backoffs.clone()).await
            {
                tracing::warn!(%error, "failed to tell the other shards about a destination's backoff");
                backoffs.into_iter().for_each(|backoff| self.add(backoff));
                env::sleep(env::RESTART_DELAY).await;
            }
            env::sleep(WRITE_PAUSE).await;
        }
    }
}
