//! Shares the host's [`PermitAllocator`] between shard threads, and wakes the shards that should poll it.
//!
//! Each shard has its own thread. A *permit* is the capacity for one message, from its claim until its outcome is
//! recorded. A shard acquires a permit before it hands a message to the publisher. It asks on behalf of a stream, which
//! stands for one tenant's messages to one destination in that shard, and has a weight. The allocator, in
//! `core::lanes`, decides which stream is served next. This module adds the lock, the wakeups and the guards that
//! release a permit on drop.
//!
//! The permit for a message to a SQL destination includes one of that database's connections, so that the message waits
//! for it in its queue and not in the middle of an attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::{InFlightLimits, POLL_INTERVAL, PermitAllocator, StreamId, StreamSpec};
use forebay_core::model::destination::Destinations;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_platform::env::{self, Clock};
use forebay_store::ShardId;
use metrics::Gauge;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// For how long a call keeps its connection in any case. Interrupting a short statement would free it no sooner.
const RECALL_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a longer call checks whether its connection is recalled.
const RECALL_INTERVAL: Duration = Duration::from_millis(100);

/// The in-flight permits of a host. Clones share the pool.
#[derive(Clone)]
pub struct PermitPool(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    clock: Arc<dyn Clock>,
    in_flight: Gauge,
}

struct State {
    allocator: PermitAllocator<ShardId>,
    wakers: BTreeMap<ShardId, Arc<Notify>>,
    /// Whether the shards were woken since the last poll, so that a batch of releases wakes them only once.
    is_poll_requested: bool,
}

impl State {
    fn request_poll(&mut self) {
        if !self.is_poll_requested {
            self.is_poll_requested = true;
            self.wakers.values().for_each(|waker| waker.notify_one());
        }
    }

    /// Wakes the shards that have been granted something.
    fn wake_ready(&self) {
        self.allocator.ready_shards().for_each(|shard| self.wakers[&shard].notify_one());
    }
}

impl PermitPool {
    /// Creates a pool with all permits available. Panics if either limit is zero.
    pub fn new(limits: InFlightLimits, clock: Arc<dyn Clock>, in_flight: Gauge) -> Self {
        let state =
            State { allocator: PermitAllocator::new(limits), wakers: BTreeMap::new(), is_poll_requested: false };
        Self(Arc::new(Shared { state: Mutex::new(state), clock, in_flight }))
    }

    /// Registers a shard and returns its handle. A shard must have only one handle at a time.
    pub fn register(&self, shard: ShardId, weight: u32) -> ShardPermits {
        let waker = Arc::clone(self.0.state.lock().wakers.entry(shard).or_default());
        ShardPermits { shared: Arc::clone(&self.0), shard, weight, waker }
    }

    /// Applies the `connections` of the SQL destinations.
    pub(super) fn set_destinations(&self, destinations: &Destinations) {
        let limits = destinations.shared().filter_map(|each| Some((each.name.clone(), each.sql()?.connections)));
        let mut state = self.0.state.lock();
        state.allocator.set_connections(limits);
        state.wake_ready();
    }

    /// Waits for a connection for the host's own upkeep of a database, which goes ahead of the waiting streams. Cancel
    /// safe.
    pub(super) async fn reserve_connection(&self, destination: &DestinationName) -> ConnectionPermit {
        // The host can have only one such reservation for each destination.
        while !self.0.state.lock().allocator.reserve_connection(destination) {
            env::sleep(POLL_INTERVAL).await;
        }
        let permit = ConnectionPermit { shared: Arc::clone(&self.0), destination: destination.clone(), tenant: None };
        // The reservation may exceed the destination's limit, in which case a call has to end first.
        while self.0.state.lock().allocator.is_overdrawn(destination) {
            env::sleep(POLL_INTERVAL).await;
        }
        permit
    }

    #[cfg(test)]
    pub(super) fn in_flight(&self) -> usize {
        self.0.state.lock().allocator.in_flight()
    }
}

/// A shard's handle to the [`PermitPool`].
pub struct ShardPermits {
    shared: Arc<Shared>,
    shard: ShardId,
    weight: u32,
    waker: Arc<Notify>,
}

impl ShardPermits {
    /// Registers a stream of this shard, or updates its weights.
    pub fn register(&self, spec: &StreamSpec) -> StreamId {
        self.shared.state.lock().allocator.register(self.shard, self.weight, spec)
    }

    /// Frees a stream of this shard, whose id must not be used again.
    pub fn unregister(&self, spec: &StreamSpec) {
        let mut state = self.shared.state.lock();
        state.allocator.unregister(self.shard, spec);
        state.wake_ready();
    }

    /// Returns the number of streams that are registered.
    #[cfg(any(test, feature = "test-util"))]
    pub fn stream_count(&self) -> usize {
        self.shared.state.lock().allocator.stream_count()
    }

    /// Sets the number of permits that the tenants of this shard share.
    pub fn set_limit(&self, messages: usize) {
        self.shared.state.lock().allocator.set_shard_limit(self.shard, messages);
    }

    /// Acquires a permit for a message of `bytes`, or else queues the stream until `poll` returns it. See
    /// [`PermitAllocator::try_acquire`].
    pub fn try_acquire(&self, stream: StreamId, bytes: u32, backlog: usize) -> Option<InFlightPermit> {
        let mut state = self.shared.state.lock();
        if !state.allocator.try_acquire(stream, bytes, backlog) {
            // The refused stream may have given up a connection, which another stream can now use.
            state.wake_ready();
            return None;
        }
        let connection = state.allocator.connection_of(stream).map(|(destination, tenant)| {
            Box::new(ConnectionPermit { shared: Arc::clone(&self.shared), destination, tenant: Some(tenant) })
        });
        drop(state);
        self.shared.in_flight.increment(1);
        Some(InFlightPermit { shared: Arc::clone(&self.shared), stream, bytes, connection })
    }

    /// Drops the requests of the `cancelled` streams, hands out free permits, and returns those that should retry.
    pub fn poll(&self, cancelled: &[StreamId]) -> Vec<StreamId> {
        let now = self.shared.clock.monotonic();
        let mut state = self.shared.state.lock();
        state.is_poll_requested = false;
        cancelled.iter().for_each(|stream| state.allocator.cancel(*stream));
        let ready = state.allocator.poll(self.shard, now);
        state.wake_ready();
        ready
    }

    /// Drops all requests of a shard that has stopped claiming. Acquired permits stay valid.
    pub fn cancel_waits(&self) {
        let mut state = self.shared.state.lock();
        state.allocator.cancel_shard(self.shard);
        state.request_poll();
    }

    /// Returns `true` if a tenant waits for permits on this shard.
    pub fn is_saturated(&self) -> bool {
        self.shared.state.lock().allocator.is_saturated(self.shard)
    }

    /// Returns `true` if a stream waits for a connection of its destination.
    pub fn waits_for_connection(&self, stream: StreamId) -> bool {
        self.shared.state.lock().allocator.waits_for_connection(stream)
    }

    /// Waits until it is worth calling [`Self::poll`].
    pub async fn notified(&self) {
        self.waker.notified().await;
    }
}

impl Drop for ShardPermits {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.allocator.unregister_shard(self.shard);
        state.request_poll();
    }
}

/// Capacity for one message from claim to outcome. Released on drop.
pub struct InFlightPermit {
    shared: Arc<Shared>,
    stream: StreamId,
    bytes: u32,
    /// Set for a SQL destination, until the attempt takes it.
    connection: Option<Box<ConnectionPermit>>,
}

impl InFlightPermit {
    /// Splits off the permit for the SQL connection, which has its own lifetime. It is usually released before the
    /// outcome is recorded, but an abandoned statement can keep it for much longer.
    pub(super) fn take_connection(&mut self) -> Option<ConnectionPermit> {
        self.connection.take().map(|connection| *connection)
    }
}

/// One of a SQL destination's `connections`. Released on drop.
pub(super) struct ConnectionPermit {
    shared: Arc<Shared>,
    destination: DestinationName,
    /// `None` for the host's own upkeep of the database.
    tenant: Option<TenantName>,
}

impl ConnectionPermit {
    /// Returns a future that completes if the connection must be given to a tenant that has none.
    pub(super) fn recalled(&self) -> impl Future<Output = ()> + use<> {
        let shared = Arc::clone(&self.shared);
        let destination = self.destination.clone();
        let tenant = self.tenant.clone();
        async move {
            env::sleep(RECALL_DELAY).await;
            while !shared.state.lock().allocator.try_recall_connection(&destination, tenant.clone()) {
                env::sleep(RECALL_INTERVAL).await;
            }
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.allocator.release_connection(&self.destination, self.tenant.take());
        state.wake_ready();
    }
}

impl std::fmt::Debug for InFlightPermit {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("InFlightPermit").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        self.shared.in_flight.decrement(1);
        let mut state = self.shared.state.lock();
        if state.allocator.release(self.stream, self.bytes) {
            state.request_poll();
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::ManualClock;
    use forebay_platform::env::wakeups::Sleeper;
    use forebay_store::testing::{START, tenant};
    use futures_util::FutureExt;

    use super::*;

    /// Returns a shard, the host's only permit, which that shard has taken, and a shard that waits for it.
    fn contend() -> (ShardPermits, InFlightPermit, ShardPermits) {
        let limits = InFlightLimits { messages: 1, bytes: 1 << 20 };
        let pool = PermitPool::new(limits, Arc::new(ManualClock::at(START)), Gauge::noop());
        let [holder, waiter] = [0, 1].map(|shard| pool.register(ShardId(shard), 1));
        let spec = StreamSpec {
            tenant: tenant(),
            tenant_weight: 1,
            destination: "api".parse().unwrap(),
            destination_weight: 1,
        };
        let permit = holder.try_acquire(holder.register(&spec), 1, 1).unwrap();
        assert!(waiter.try_acquire(waiter.register(&spec), 1, 1).is_none());
        (holder, permit, waiter)
    }

    #[test]
    fn dropped_permit_wakes_a_waiting_shard() {
        let (_holder, permit, waiter) = contend();
        let wait = Sleeper::new(waiter.notified());
        drop(permit);
        wait.finish();
        assert_eq!(waiter.poll(&[]).len(), 1);
    }

    #[test]
    fn connection_outlasts_its_permit_and_then_wakes_a_waiting_shard() {
        let limits = InFlightLimits { messages: 100, bytes: 1 << 20 };
        let pool = PermitPool::new(limits, Arc::new(ManualClock::at(START)), Gauge::noop());
        let destination: DestinationName = "db".parse().unwrap();
        pool.0.state.lock().allocator.set_connections([(destination.clone(), 1)]);
        let [holder, waiter] = [0, 1].map(|shard| pool.register(ShardId(shard), 1));
        let spec = StreamSpec { tenant: tenant(), tenant_weight: 1, destination, destination_weight: 1 };
        let connection = holder.try_acquire(holder.register(&spec), 1, 1).unwrap().take_connection();
        let stream = waiter.register(&spec);
        assert!(waiter.try_acquire(stream, 1, 1).is_none());
        assert!(waiter.waits_for_connection(stream));
        let wait = Sleeper::new(waiter.notified());
        drop(connection);
        wait.finish();
        assert!(!waiter.waits_for_connection(stream));
        assert_eq!(waiter.poll(&[]), [stream]);
        assert!(waiter.try_acquire(stream, 1, 1).is_some());
    }

    #[test]
    fn grant_during_the_poll_of_another_shard_wakes_its_receiver() {
        let (holder, permit, waiter) = contend();
        drop(permit);
        _ = waiter.notified().now_or_never();
        let wait = Sleeper::new(waiter.notified());
        assert!(holder.poll(&[]).is_empty());
        wait.finish();
    }

    #[test]
    fn shard_that_pauses_or_leaves_wakes_the_others() {
        let (holder, _permit, waiter) = contend();
        let wait = Sleeper::new(waiter.notified());
        holder.cancel_waits();
        wait.finish();
        assert!(waiter.poll(&[]).is_empty());

        let wait = Sleeper::new(waiter.notified());
        drop(holder);
        wait.finish();
    }
}
