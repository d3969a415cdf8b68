//! Stores *backoffs*: periods in which an [endpoint](EndpointName) sends nothing, because a response (as with
//! `Retry-After`) or a flow has asked for that.
//!
//! The shard that sees the response stops at once. The other shards learn of the backoff from the store, as does the
//! same shard after a restart. They read it together with the gates, which say whether a lane is open or paused. The
//! publisher writes it, and not the shard, because a response can arrive after its shard has moved to another host.
//!
//! Each host sends its own runs' requests from one of its own shards, so several shards can have the same endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::destination_lane::EndpointName;
use forebay_platform::env;
use forebay_store::{Backoff, Store};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use super::store_retry::StoreRetry;

/// The least time between two writes of one host, each of which makes all hosts read the gates.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// The backoffs that this host has yet to store.
pub(super) struct BackoffWriter {
    store: Store,
    runtime: Handle,
    /// `None` while no task writes.
    unstored: Mutex<Option<BTreeMap<EndpointName, Backoff>>>,
    task: TaskTracker,
}

impl BackoffWriter {
    pub(super) fn new(store: Store) -> Arc<Self> {
        Arc::new(Self { store, runtime: Handle::current(), unstored: Mutex::default(), task: TaskTracker::new() })
    }

    /// Stores `backoff` in the background.
    pub(super) fn add(self: &Arc<Self>, backoff: Backoff) {
        let lane = backoff.endpoint.clone();
        let mut unstored = self.unstored.lock();
        if unstored.is_none() {
            env::spawn_on(&self.runtime, "backoff writer", self.task.track_future(Arc::clone(self).run()));
        }
        let lanes = unstored.get_or_insert_with(BTreeMap::new);
        if lanes.get(&lane).is_none_or(|other| other.ends_at < backoff.ends_at) {
            lanes.insert(lane, backoff);
        }
    }

    /// Waits until all backoffs are stored, or never can be.
    pub(super) async fn drain(&self) {
        self.task.close();
        self.task.wait().await;
    }

    /// Takes the unstored backoffs. If there are none, the caller must end, because the next one starts another task.
    fn take(&self) -> Option<Vec<Backoff>> {
        let mut unstored = self.unstored.lock();
        let backoffs = unstored.take().filter(|lanes| !lanes.is_empty())?;
        *unstored = Some(BTreeMap::new());
        Some(backoffs.into_values().collect())
    }

    async fn run(self: Arc<Self>) {
        while let Some(backoffs) = self.take() {
            let mut retry = StoreRetry::until_closed(&self.store);
            while let Err(error) = self.store.destinations().back_off(backoffs.clone()).await {
                if !retry.wait(&error).await {
                    tracing::warn!(%error, "failed to tell the other shards about a destination's backoff");
                    break;
                }
            }
            env::sleep(WRITE_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::without_timers;
    use forebay_store::testing::{Fixture, LEASE, START, tenant};

    use super::*;

    #[tokio::test]
    async fn backoff_wakes_an_idle_writer_and_the_watchers_of_the_gates() {
        let fixture = Fixture::new().await;
        let writer = BackoffWriter::new(fixture.store.clone());
        let add = |name: &str| {
            let endpoint = EndpointName::first(tenant(), name.parse().unwrap());
            writer.add(Backoff { endpoint, started_at: START, ends_at: START + LEASE });
        };
        tokio::time::pause();
        // The second round begins after the writer's task has ended.
        for [while_idle, while_busy] in [["first", "second"], ["third", "fourth"]] {
            let mut gates = fixture.store.subscribe_gates();
            add(while_idle);
            without_timers(gates.changed()).await.unwrap();
            add(while_busy);
            writer.drain().await;
        }
        assert_eq!(without_timers(fixture.store.destinations().backoffs()).await.unwrap().len(), 4);
    }
}
