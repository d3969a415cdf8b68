//! The task that finds *stuck* runs: those that wait for a request which is held, or has been failing or blocked for
//! [`STUCK_AFTER`]. It has them listed, and notifies the application. It also ends the waits that cannot end by
//! themselves, which are expired holds and deadlocks.
//!
//! Every host cycles through the failing requests. A request can also be blocked without any attempt, because its
//! destination's circuit breaker is open or its credential was rejected. Only the host that owns the request's shard
//! knows that, so each host cycles through the messages of its shards that have a blocked Destination Lane.
//!
//! Invariants:
//! - A round reads a bounded number of pages, and the next continues where it has stopped, so no run is passed over.
//! - The store decides whether a run has been reported. The task can be cancelled at any point.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_api::LaneView;
use forebay_core::lanes::BlockReason;
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::ids::{EventId, ShardId};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_platform::job::Job;
use forebay_publisher::destinations::DestinationRegistry;
use forebay_store::{STUCK_AFTER, Store, StoreError};
use forebay_timeline::Timeline;

/// Pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// Number of pages that a round reads of the failing requests, and again of each shard with a blocked lane.
const ROUND_PAGES_MAX: usize = 40;

/// Pause between two looks at the held steps and at the ordering lanes. A schedule's next tick can wait this long.
const WAITS_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the search for stuck runs.
pub struct StuckRunSearch {
    store: Store,
    timeline: Timeline,
    destinations: DestinationRegistry,
    env: Env,
    /// The Event after which the scan of the failing requests continues.
    failing_cursor: Option<EventId>,
    /// The position in each shard's messages after which its scan continues.
    shard_cursors: BTreeMap<ShardId, i64>,
    /// The first of the consecutive rounds that have found each endpoint blocked.
    blocked_since: BTreeMap<(ShardId, EndpointName), Timestamp>,
}

impl Job for StuckRunSearch {
    async fn round(&mut self) -> Duration {
        if let Err(error) = self.search().await {
            tracing::warn!(%error, "failed to look for stuck runs; retrying");
        }
        ROUND_INTERVAL
    }

    async fn pause(&mut self, duration: Duration) {
        self.store.pause(duration).await;
    }
}

impl StuckRunSearch {
    /// Creates a search that begins with the oldest requests.
    pub fn new(store: Store, timeline: Timeline, destinations: DestinationRegistry, env: Env) -> Self {
        Self {
            store,
            timeline,
            destinations,
            env,
            failing_cursor: None,
            shard_cursors: BTreeMap::new(),
            blocked_since: BTreeMap::new(),
        }
    }

    /// Runs forever.
    pub async fn run(self) {
        tokio::join!(review_waits(self.store.clone(), self.env.clone()), self.repeat_after(ROUND_INTERVAL));
    }

    async fn search(&mut self) -> Result<(), StoreError> {
        if self.store.messages().notification_destination().is_some() {
            for _ in 0..ROUND_PAGES_MAX {
                let watchdog = self.store.watchdog();
                self.failing_cursor = watchdog.notify_of_failing_requests(self.failing_cursor, self.env.now()).await?;
                if self.failing_cursor.is_none() {
                    break;
                }
            }
        }
        let blocked = self.blocked_endpoints().await;
        self.shard_cursors.retain(|shard, _| blocked.contains_key(shard));
        for (shard, endpoints) in blocked {
            for _ in 0..ROUND_PAGES_MAX {
                let after = self.shard_cursors.get(&shard).copied();
                let next = self.store.watchdog().notify_of_blocked_requests(shard, &endpoints, after, self.env.now());
                let Some(next) = next.await? else {
                    self.shard_cursors.remove(&shard);
                    break;
                };
                self.shard_cursors.insert(shard, next);
            }
        }
        Ok(())
    }

    /// Returns the endpoints of this host's shards that have been blocked for [`STUCK_AFTER`]. Without that delay, a short
    /// outage would make a whole backlog stuck.
    async fn blocked_endpoints(&mut self) -> BTreeMap<ShardId, BTreeMap<EndpointName, Gate>> {
        // The Timeline runs the shards that this host owns. It returns a view of each, with the views of its lanes.
        let shards = self.timeline.inspect().await;
        let now = self.env.now();
        let previous = std::mem::take(&mut self.blocked_since);
        let mut blocked: BTreeMap<ShardId, BTreeMap<EndpointName, Gate>> = BTreeMap::new();
        for lane in shards.into_iter().flat_map(|(_, lanes)| lanes) {
            tokio::task::coop::consume_budget().await;
            if !self.is_blocked(&lane) {
                continue;
            }
            let key = (lane.shard, lane.endpoint());
            // A time from the future means that the clock was set back.
            let since = previous.get(&key).map_or(now, |since| now.min(*since));
            if now.since(since) >= STUCK_AFTER {
                blocked.entry(key.0).or_default().insert(key.1.clone(), lane.gate);
            }
            self.blocked_since.insert(key, since);
        }
        blocked
    }

    /// Returns `true` if a fault or an operator keeps the lane from sending. A backlog or throttling ends by itself.
    fn is_blocked(&self, lane: &LaneView) -> bool {
        // A reserved tenant has only the notifications themselves, for which no run waits.
        if lane.pending == 0 || lane.tenant.is_reserved() {
            return false;
        }
        if lane.gate != Gate::Open {
            return true;
        }
        // `Capability` means that this host cannot call the destination at all, for example because it is not defined.
        if lane.blocked_by == Some(BlockReason::Capability) || matches!(lane.circuit.as_str(), "open" | "half_open") {
            return true;
        }
        let destinations = self.destinations.subscribe().borrow().clone();
        let destination = destinations.get(&lane.destination);
        // The lane itself looks healthy if only the tenant's credential or its overrides for the destination are at
        // fault.
        let connection = lane.endpoint().connection;
        destination.is_some_and(|destination| {
            self.destinations.tenants().problem(&lane.tenant, connection, destination).is_some()
        })
    }
}

/// Cycles through the held steps, and through the ordering lanes that may be deadlocked, a page at a time.
async fn review_waits(store: Store, env: Env) {
    let mut holds_after = None;
    let mut lanes_after = 0;
    loop {
        store.pause(WAITS_INTERVAL).await;
        // An expiry cannot be undone, so after a clock jump it goes by the earlier of the two times.
        match store.watchdog().review_holds(holds_after, env.time().earliest()).await {
            Ok(next) => holds_after = next,
            Err(error) => tracing::debug!(%error, "failed to review the held steps; retrying"),
        }
        match store.work().end_deadlocks(lanes_after, env.now()).await {
            Ok(next) => lanes_after = next,
            Err(error) => tracing::debug!(%error, "failed to look for deadlocked runs; retrying"),
        }
    }
}
