//! Tells the other shards about a pause that a destination has asked for (STP-17).
//!
//! The shard that sees the response stops at once. The others learn of it from the store, together with the gates.
//!
//! The pause of a lane that has only one shard is stored only while a step of the clock is pending, because its acceptance
//! restarts the shard (TL-15).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_platform::env;
use forebay_store::{Backoff, Store};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The least time between two writes of one host, each of which makes all hosts read the gates.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

type LaneKey = (TenantName, DestinationName);

/// The backoffs of this host's shards that have yet to be stored.
pub(super) struct BackoffWriter {
    store: Store,
    unstored: Mutex<BTreeMap<LaneKey, Backoff>>,
    /// Those that no other shard needs, with their ends.
    local: Mutex<BTreeMap<LaneKey, (Backoff, Instant)>>,
    added: Notify,
}

impl BackoffWriter {
    pub(super) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, unstored: Mutex::default(), local: Mutex::default(), added: Notify::new() })
    }

    /// Stores `backoff` in the background, unless its lane has only one shard.
    pub(super) fn add(&self, backoff: Backoff) {
        let lane = (backoff.tenant.clone(), backoff.destination.clone());
        if !self.store.shards().is_spread(&backoff.destination) {
            let end = env::deadline(backoff.ends_at.since(backoff.started_at));
            let mut local = self.local.lock();
            if local.get(&lane).is_none_or(|(_, other)| *other < end) {
                local.insert(lane, (backoff, end));
            }
            self.added.notify_one();
            return;
        }
        let mut unstored = self.unstored.lock();
        if unstored.get(&lane).is_none_or(|other| other.ends_at < backoff.ends_at) {
            unstored.insert(lane, backoff);
        }
        self.added.notify_one();
    }

    /// Takes the backoffs that must be stored now.
    fn take(&self) -> Vec<Backoff> {
        let mut backoffs = std::mem::take(&mut *self.unstored.lock());
        let mut local = self.local.lock();
        local.retain(|_, (_, end)| !env::has_passed(*end));
        if let Some(started_at) = self.store.time_during_clock_step() {
            for (lane, (backoff, _)) in std::mem::take(&mut *local) {
                backoffs.entry(lane).or_insert(Backoff { started_at, ..backoff });
            }
        }
        backoffs.into_values().collect()
    }

    /// Stores the backoffs for as long as it is polled.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let has_local = !self.local.lock().is_empty();
            tokio::select! {
                biased;
                () = self.added.notified() => {}
                () = self.store.pause(WRITE_PAUSE), if has_local => {}
            }
            let backoffs = self.take();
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
