//! The permit allocator: weighted fair limits on in-flight messages and bytes, shared by all shards of a host.
//!
//! A permit covers one message from claim to outcome. A *stream* is the traffic of one tenant to one destination on
//! one shard. Each of its permits takes capacity from four *pools*, always in this order: the destination's share of
//! the shard, the shard, the destination's share of the host, and the host. All pools follow the same rules:
//!
//! - Requests that have to wait are served by [`Drr`] over tenants, then shards, then streams.
//! - A pool that destinations share has a *reserve*, from which only a destination that holds nothing may take.
//! - If the next request has not fitted for [`STALL_TIMEOUT`], requests for other destinations may overtake it. Neither
//!   hanging destinations nor a large message can therefore starve a healthy destination.
//! - While the queue keeps moving, one request may overtake per [`STALL_TIMEOUT`], because a round can take very long.
//!
//! A denied stream queues a batch of requests, sized like its next message and corrected on use. This lets one
//! [`PermitAllocator::poll`] divide many permits by weight, without switching threads for each message.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use slab::Slab;

use super::drr::{Drr, DrrStart, MESSAGE_DRR_OPTIONS};
use super::turn::message_cost;
use crate::model::destination::{DESTINATION_SHARE_DIVISOR, RESERVE_DIVISOR};
use crate::model::names::{DestinationName, TenantName};

/// Time for which a request that does not fit holds up those behind it. Waiting shards should poll this often.
pub const STALL_TIMEOUT: Duration = Duration::from_millis(50);
/// Time after which a shard that has stopped polling loses its unused grants.
const GRANT_TTL: Duration = Duration::from_millis(200);
/// Limits on the queued requests of one stream. One request is always allowed.
const BATCH_MAX: InFlightLimits = InFlightLimits { messages: 64, bytes: 16 << 20 };
/// Number of pools that a request passes through.
const STAGES: usize = 4;

/// Limits on in-flight messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlightLimits {
    /// Maximum number of messages.
    pub messages: usize,
    /// Maximum total size of bodies and headers, in bytes.
    pub bytes: u64,
}

/// Identifies a registered stream.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(usize);

/// Describes a stream within its shard.
#[derive(Debug, Clone)]
pub struct StreamSpec {
    /// The sender.
    pub tenant: TenantName,
    /// Share of the tenant on the host.
    pub tenant_weight: u32,
    /// The receiver.
    pub destination: DestinationName,
    /// Share of the destination within the tenant and shard.
    pub destination_weight: u32,
    /// Maximum permits that the shard may hold for the destination, over all tenants.
    pub destination_max: usize,
}

/// Allocates in-flight permits to the streams of shards identified by `S`.
#[derive(Debug)]
pub struct PermitAllocator<S> {
    limits: InFlightLimits,
    tenants: HashMap<TenantName, usize>,
    next_tenant: usize,
    stream_ids: HashMap<(S, TenantName, DestinationName), StreamId>,
    streams: Slab<Stream<S>>,
    /// Index into `pools` by scope. `None` stands for all shards or all destinations.
    pool_ids: HashMap<(Option<S>, Option<DestinationName>), usize>,
    pools: Slab<Pool>,
    /// Stage and index of each pool that may have waiters.
    contended: BTreeSet<(usize, usize)>,
    /// Streams with unused grants, and when those expire.
    grant_deadlines: BTreeMap<StreamId, Duration>,
    /// Denied streams that should try again, in the order of their grants.
    ready: BTreeMap<S, Vec<StreamId>>,
}

#[derive(Debug)]
struct Stream<S> {
    shard: S,
    names: (TenantName, DestinationName),
    /// Index of the destination's host-wide pool, which doubles as its identifier.
    destination: usize,
    pools: [usize; STAGES],
    /// Request sizes. Those at index `n` hold capacity in the first `n` pools, so the last queue has the grants.
    requests: [VecDeque<u32>; STAGES + 1],
    /// Whether the stream was denied and has not been marked ready since.
    is_denied: bool,
    /// Number of outstanding permits.
    permits: usize,
    /// If not, the stream is removed with its last permit.
    is_registered: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Tenant(usize),
    Shard { tenant: usize, pool: usize },
    Stream(StreamId),
}

#[derive(Debug)]
struct Pool {
    limits: InFlightLimits,
    /// Whether the pool serves several destinations.
    is_shared: bool,
    messages: usize,
    bytes: u64,
    messages_by_destination: HashMap<usize, usize>,
    drr: Drr<Key>,
    waiters: BTreeSet<StreamId>,
    /// Time since which the next request in DRR order has not fitted.
    blocked_since: Option<Duration>,
    /// Start of the current interval, after which one request may overtake a queue that is not stalled.
    interval_start: Option<Duration>,
    /// Round robin position in `waiters` for overtaking.
    overtake_from: StreamId,
}

impl<S: Copy + Ord + Hash> PermitAllocator<S> {
    /// Creates an allocator with the given host-wide limits. Panics if either is zero.
    pub fn new(limits: InFlightLimits) -> Self {
        assert!(limits.messages > 0 && limits.bytes > 0, "in-flight limits must be positive");
        Self {
            limits,
            tenants: HashMap::new(),
            next_tenant: 0,
            stream_ids: HashMap::new(),
            streams: Slab::new(),
            pool_ids: HashMap::new(),
            pools: Slab::new(),
            contended: BTreeSet::new(),
            grant_deadlines: BTreeMap::new(),
            ready: BTreeMap::new(),
        }
    }

    /// Registers a stream, or updates the weights of a known one.
    pub fn register(&mut self, shard: S, shard_weight: u32, spec: &StreamSpec) -> StreamId {
        let name = Some(&spec.destination);
        let (shard_pool, destination) = (self.pool(Some(shard), None), self.pool(None, name));
        let pools = [self.pool(Some(shard), name), shard_pool, destination, self.pool(None, None)];
        self.pools[pools[0]].limits.messages = spec.destination_max.max(1);
        self.next_tenant += 1;
        let tenant = *self.tenants.entry(spec.tenant.clone()).or_insert(self.next_tenant);
        let id = *self.stream_ids.entry((shard, spec.tenant.clone(), spec.destination.clone())).or_insert_with(|| {
            StreamId(self.streams.insert(Stream {
                shard,
                names: (spec.tenant.clone(), spec.destination.clone()),
                destination,
                pools,
                requests: Default::default(),
                is_denied: false,
                permits: 0,
                is_registered: true,
            }))
        });
        self.streams[id.0].is_registered = true;
        for pool in pools {
            self.pools[pool].drr.insert(&[
                (Key::Tenant(tenant), spec.tenant_weight),
                (Key::Shard { tenant, pool: shard_pool }, shard_weight),
                (Key::Stream(id), spec.destination_weight),
            ]);
        }
        id
    }

    /// Cancels a stream, if it is registered, and frees it once it has no permits. Its id may then be reused.
    pub fn unregister(&mut self, shard: S, spec: &StreamSpec) {
        if let Some(&id) = self.stream_ids.get(&(shard, spec.tenant.clone(), spec.destination.clone())) {
            self.retire(id);
        }
    }

    /// Unregisters all streams of a shard.
    pub fn unregister_shard(&mut self, shard: S) {
        self.streams_of(shard).into_iter().for_each(|id| self.retire(id));
        self.ready.remove(&shard);
    }

    fn streams_of(&self, shard: S) -> Vec<StreamId> {
        self.streams.iter().filter(|(_, stream)| stream.shard == shard).map(|(index, _)| StreamId(index)).collect()
    }

    fn retire(&mut self, id: StreamId) {
        self.cancel(id);
        self.streams[id.0].is_registered = false;
        self.remove_if_unused(id);
    }

    /// Frees an unregistered stream without permits, and the pools and tenant that only it used.
    fn remove_if_unused(&mut self, id: StreamId) {
        if self.streams[id.0].is_registered || self.streams[id.0].permits > 0 {
            return;
        }
        let Stream { shard, names: (tenant, name), destination, pools, .. } = self.streams.remove(id.0);
        self.ready.entry(shard).and_modify(|ready| ready.retain(|stream| *stream != id));
        pools.iter().for_each(|pool| self.pools[*pool].drr.remove(Key::Stream(id)));
        // A destination's pool is followed by the one that it shares with other destinations.
        for (stage, scope) in [(0, Some(shard)), (2, None)] {
            if self.pools[pools[stage]].drr.is_empty() {
                self.pools.remove(pools[stage]);
                self.pool_ids.remove(&(scope, Some(name.clone())));
                self.contended.remove(&(stage, pools[stage]));
                self.pools[pools[stage + 1]].messages_by_destination.remove(&destination);
            }
        }
        if !self.pools[pools[STAGES - 1]].drr.contains(Key::Tenant(self.tenants[&tenant])) {
            self.tenants.remove(&tenant);
        }
        self.stream_ids.remove(&(shard, tenant, name));
    }

    /// Limits the permits of a shard. Outstanding permits stay valid.
    pub fn set_shard_limit(&mut self, shard: S, messages: usize) {
        let pool = self.pool(Some(shard), None);
        self.pools[pool].limits.messages = messages;
    }

    /// Tries to acquire a permit for a message of size `bytes`.
    ///
    /// On failure, queues requests for the `backlog` of messages that the stream could send now. The caller must then
    /// [`poll`](Self::poll) until the stream is ready, and [`cancel`](Self::cancel) once it has nothing to send.
    pub fn try_acquire(&mut self, id: StreamId, bytes: u32, backlog: usize) -> bool {
        let Stream { pools, destination, .. } = self.streams[id.0];
        let is_free = |pool: &Pool| pool.waiters.is_empty() && pool.fits(destination, bytes.into());
        if self.redeem_grant(id, bytes) || pools.iter().all(|pool| is_free(&self.pools[*pool])) {
            pools.iter().for_each(|pool| self.pools[*pool].take(destination, bytes));
            self.streams[id.0].permits += 1;
            return true;
        }
        let stream = &mut self.streams[id.0];
        stream.is_denied = true;
        let queued = stream.requests.iter().map(VecDeque::len).sum();
        let batch_max = usize::try_from(BATCH_MAX.bytes / message_cost(bytes)).unwrap_or(usize::MAX);
        for _ in queued..backlog.min(batch_max).clamp(1, BATCH_MAX.messages) {
            self.enqueue(id, 0, bytes);
        }
        false
    }

    /// Releases a permit. Returns `true` if requests are waiting for it, in which case some shard should poll.
    pub fn release(&mut self, id: StreamId, bytes: u32) -> bool {
        self.put_back(id, STAGES, bytes);
        let is_awaited = self.streams[id.0].pools.iter().any(|pool| !self.pools[*pool].waiters.is_empty());
        self.streams[id.0].permits -= 1;
        self.remove_if_unused(id);
        is_awaited
    }

    /// Grants free capacity to the waiters of all shards, and returns the streams of `shard` that should try again.
    pub fn poll(&mut self, shard: S, now: Duration) -> Vec<StreamId> {
        let mut expired = Vec::new();
        for (id, deadline) in &mut self.grant_deadlines {
            if self.streams[id.0].shard == shard {
                *deadline = now + GRANT_TTL;
            } else if *deadline <= now {
                expired.push(*id);
            }
        }
        expired.into_iter().for_each(|id| self.cancel(id));
        let mut from = (0, 0);
        while let Some(&(stage, pool)) = self.contended.range(from..).next() {
            self.dispatch(stage, pool, now);
            from = (stage, pool + 1);
        }
        self.ready.remove(&shard).unwrap_or_default()
    }

    /// Returns the shards that should poll because they have ready streams.
    pub fn ready_shards(&self) -> impl Iterator<Item = S> + '_ {
        self.ready.keys().copied()
    }

    /// Drops the requests and unused grants of a stream. Its permits count until they are released.
    pub fn cancel(&mut self, id: StreamId) {
        for (stage, requests) in std::mem::take(&mut self.streams[id.0].requests).into_iter().enumerate() {
            requests.into_iter().for_each(|bytes| self.put_back(id, stage, bytes));
        }
        self.streams[id.0].pools.iter().for_each(|pool| self.pools[*pool].remove_waiter(id));
        self.grant_deadlines.remove(&id);
    }

    /// Cancels all streams of a shard.
    pub fn cancel_shard(&mut self, shard: S) {
        self.streams_of(shard).into_iter().for_each(|id| self.cancel(id));
        self.ready.remove(&shard);
    }

    /// Returns `true` if requests are waiting for the limit of `shard` or of the host, not just that of a destination.
    pub fn is_saturated(&self, shard: S) -> bool {
        let mut pools = [Some(shard), None].into_iter().filter_map(|shard| self.pool_ids.get(&(shard, None)));
        pools.any(|pool| !self.pools[*pool].waiters.is_empty())
    }

    /// Returns the number of streams that take up memory.
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the number of outstanding permits and unused grants.
    pub fn in_flight(&self) -> usize {
        self.pool_ids.get(&(None, None)).map_or(0, |host| self.pools[*host].messages)
    }

    /// Frees the stream's oldest grant, if any, and returns whether a message of size `bytes` may take its place.
    fn redeem_grant(&mut self, id: StreamId, bytes: u32) -> bool {
        let Stream { pools, destination, ref mut requests, .. } = self.streams[id.0];
        let Some(granted) = requests[STAGES].pop_front() else { return false };
        if requests[STAGES].is_empty() {
            self.grant_deadlines.remove(&id);
        }
        self.put_back(id, STAGES, granted);
        if bytes > granted && !pools.iter().all(|pool| self.pools[*pool].fits_bytes(destination, bytes.into())) {
            // Queue again with the real size.
            self.cancel(id);
            return false;
        }
        let correction = message_cost(bytes).cast_signed() - message_cost(granted).cast_signed();
        for pool in pools {
            let pool = &mut self.pools[pool];
            // Only waiters may gain credit, and only contention may cause debt.
            if pool.waiters.contains(&id) || (correction > 0 && !pool.waiters.is_empty()) {
                pool.drr.debit(Key::Stream(id), correction);
            }
        }
        true
    }

    /// Serves a pool's waiters in DRR order until one does not fit.
    fn dispatch(&mut self, stage: usize, index: usize, now: Duration) {
        loop {
            let (pool, streams) = (&mut self.pools[index], &self.streams);
            let Some(key) = pool.drr.select(|key| message_cost(streams[key.stream().0].requests[stage][0])) else {
                self.contended.remove(&(stage, index));
                return;
            };
            let stream = &streams[key.stream().0];
            let (destination, bytes) = (stream.destination, stream.requests[stage][0]);
            if !pool.fits(destination, bytes.into()) {
                for _ in 0..pool.take_overtake_budget(now) {
                    let Some(id) = self.next_overtaker(stage, index, destination, bytes) else { break };
                    self.promote(id, stage, now);
                }
                return;
            }
            pool.blocked_since = None;
            pool.drr.debit(key, message_cost(bytes).cast_signed());
            self.promote(key.stream(), stage, now);
        }
    }

    /// Returns the next waiter that may overtake a stalled request of size `bytes` to the destination `stalled`.
    ///
    /// That destination gets nothing, so it drains and qualifies for the reserve, where its bytes are then kept free.
    /// If the reserve is too small, the other destinations drain to one message each. Requests above a destination's
    /// share do not get this help, because they might never fit and would throttle the host indefinitely.
    fn next_overtaker(&mut self, stage: usize, index: usize, stalled: usize, bytes: u32) -> Option<StreamId> {
        let pool = &mut self.pools[index];
        let earmark = if pool.is_idle(stalled) { pool.reserve().bytes.min(bytes.into()) } else { 0 };
        let is_draining =
            pool.is_idle(stalled) && u64::from(bytes) <= pool.limits.bytes / DESTINATION_SHARE_DIVISOR as u64;
        let mut waiters = pool.waiters.range(pool.overtake_from..).chain(pool.waiters.range(..pool.overtake_from));
        let id = *waiters.find(|id| {
            let Stream { destination, ref requests, .. } = self.streams[id.0];
            let margin = if pool.is_idle(destination) { earmark } else { 0 };
            destination != stalled
                && (!is_draining || pool.is_idle(destination))
                && pool.fits(destination, u64::from(requests[stage][0]) + margin)
        })?;
        pool.overtake_from = StreamId(id.0 + 1);
        Some(id)
    }

    /// Takes capacity for the stream's oldest request at `stage`, and moves the request to the next stage.
    fn promote(&mut self, id: StreamId, stage: usize, now: Duration) {
        let stream = &mut self.streams[id.0];
        let pool = &mut self.pools[stream.pools[stage]];
        let bytes = stream.requests[stage].pop_front().expect("a waiter has a request");
        pool.take(stream.destination, bytes);
        if stream.requests[stage].is_empty() {
            pool.remove_waiter(id);
        }
        if stage + 1 < STAGES {
            return self.enqueue(id, stage + 1, bytes);
        }
        stream.requests[STAGES].push_back(bytes);
        self.grant_deadlines.entry(id).or_insert(now + GRANT_TTL);
        if std::mem::take(&mut stream.is_denied) {
            self.ready.entry(stream.shard).or_default().push(id);
        }
    }

    fn enqueue(&mut self, id: StreamId, stage: usize, bytes: u32) {
        let stream = &mut self.streams[id.0];
        stream.requests[stage].push_back(bytes);
        let index = stream.pools[stage];
        if self.pools[index].waiters.insert(id) {
            self.pools[index].drr.activate(Key::Stream(id));
            self.contended.insert((stage, index));
        }
    }

    /// Returns one message's capacity to the stream's first `stages` pools.
    fn put_back(&mut self, id: StreamId, stages: usize, bytes: u32) {
        let stream = &self.streams[id.0];
        for pool in &stream.pools[..stages] {
            let pool = &mut self.pools[*pool];
            pool.messages -= 1;
            pool.bytes -= u64::from(bytes);
            *pool.messages_by_destination.entry(stream.destination).or_default() -= 1;
        }
    }

    /// Returns the index of the pool for a scope, creating it if necessary. A shard's pools start out unlimited.
    fn pool(&mut self, shard: Option<S>, destination: Option<&DestinationName>) -> usize {
        *self.pool_ids.entry((shard, destination.cloned())).or_insert_with(|| {
            let limits = match (shard, destination) {
                (Some(_), _) => InFlightLimits { messages: usize::MAX, bytes: u64::MAX },
                (None, Some(_)) => InFlightLimits {
                    messages: (self.limits.messages / DESTINATION_SHARE_DIVISOR).max(1),
                    bytes: self.limits.bytes / DESTINATION_SHARE_DIVISOR as u64,
                },
                (None, None) => self.limits,
            };
            self.pools.insert(Pool {
                limits,
                is_shared: destination.is_none(),
                messages: 0,
                bytes: 0,
                messages_by_destination: HashMap::new(),
                drr: Drr::new(MESSAGE_DRR_OPTIONS, DrrStart::Fresh),
                waiters: BTreeSet::new(),
                blocked_since: None,
                interval_start: None,
                overtake_from: StreamId::default(),
            })
        })
    }
}

impl Pool {
    fn is_idle(&self, destination: usize) -> bool {
        self.messages_by_destination.get(&destination).is_none_or(|messages| *messages == 0)
    }

    fn reserve(&self) -> InFlightLimits {
        let (messages, bytes) = if self.is_shared { (self.limits.messages, self.limits.bytes) } else { (0, 0) };
        InFlightLimits { messages: messages / RESERVE_DIVISOR, bytes: bytes / RESERVE_DIVISOR as u64 }
    }

    fn fits(&self, destination: usize, bytes: u64) -> bool {
        let free = self.limits.messages.saturating_sub(self.messages);
        (free > self.reserve().messages || (free > 0 && self.is_idle(destination)))
            && self.fits_bytes(destination, bytes)
    }

    /// Any size fits an empty pool, so that an oversized message can be sent on its own.
    fn fits_bytes(&self, destination: usize, bytes: u64) -> bool {
        let left = self.limits.bytes.checked_sub(self.bytes + bytes);
        self.messages == 0 || left.is_some_and(|left| left >= self.reserve().bytes || self.is_idle(destination))
    }

    fn take(&mut self, destination: usize, bytes: u32) {
        self.messages += 1;
        self.bytes += u64::from(bytes);
        *self.messages_by_destination.entry(destination).or_default() += 1;
    }

    /// Records that the next request does not fit, and returns how many others may overtake it.
    fn take_overtake_budget(&mut self, now: Duration) -> usize {
        if !self.is_shared {
            0
        } else if now >= *self.blocked_since.get_or_insert(now) + STALL_TIMEOUT {
            usize::MAX
        } else if now >= *self.interval_start.get_or_insert(now) + STALL_TIMEOUT {
            self.interval_start = Some(now);
            1
        } else {
            0
        }
    }

    fn remove_waiter(&mut self, id: StreamId) {
        if self.waiters.remove(&id) {
            self.drr.deactivate(Key::Stream(id));
            if self.waiters.is_empty() {
                (self.blocked_since, self.interval_start) = (None, None);
            }
        }
    }
}

impl Key {
    fn stream(self) -> StreamId {
        let Key::Stream(id) = self else { unreachable!("only streams are leaves") };
        id
    }
}

#[cfg(test)]
mod tests;
