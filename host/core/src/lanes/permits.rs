//! The permit allocator: weighted fair limits on in-flight messages and bytes, shared by all shards of a host.
//!
//! A permit covers one message from claim to outcome. A *flow* is the traffic of one tenant to one destination on
//! one shard. Each of its permits takes capacity from four *pools*, always in this order: the destination's share of
//! the shard, the shard, the destination's share of the host, and the host. All pools follow the same rules:
//!
//! - Requests that have to wait are served by [`Drr`] over tenants, then shards, then flows.
//! - A pool that destinations share has a *reserve*, from which only a destination that holds nothing may take.
//! - If the next request has not fitted for [`STALL_TIMEOUT`], requests for other destinations may overtake it. Neither
//!   hanging destinations nor a large message can therefore starve a healthy destination.
//! - While the queue keeps moving, one request may overtake per [`STALL_TIMEOUT`], because a round can take very long.
//!
//! A denied flow queues a batch of requests, sized like its next message and corrected on use. This lets one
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
/// Limits on the queued requests of one flow. One request is always allowed.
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

/// Identifies a registered flow.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlowId(usize);

/// Describes a flow within its shard.
#[derive(Debug, Clone)]
pub struct FlowSpec {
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

/// Allocates in-flight permits to the flows of shards identified by `S`.
#[derive(Debug)]
pub struct PermitAllocator<S> {
    limits: InFlightLimits,
    tenants: HashMap<TenantName, usize>,
    next_tenant: usize,
    flow_ids: HashMap<(S, TenantName, DestinationName), FlowId>,
    flows: Slab<Flow<S>>,
    /// Index into `pools` by scope. `None` stands for all shards or all destinations.
    pool_ids: HashMap<(Option<S>, Option<DestinationName>), usize>,
    pools: Slab<Pool>,
    /// Stage and index of each pool that may have waiters.
    contended: BTreeSet<(usize, usize)>,
    /// Flows with unused grants, and when those expire.
    grant_deadlines: BTreeMap<FlowId, Duration>,
    /// Denied flows that should try again, in the order of their grants.
    ready: BTreeMap<S, Vec<FlowId>>,
}

#[derive(Debug)]
struct Flow<S> {
    shard: S,
    names: (TenantName, DestinationName),
    /// Index of the destination's host-wide pool, which doubles as its identifier.
    destination: usize,
    pools: [usize; STAGES],
    /// Request sizes. Those at index `n` hold capacity in the first `n` pools, so the last queue has the grants.
    requests: [VecDeque<u32>; STAGES + 1],
    /// Whether the flow was denied and has not been marked ready since.
    is_denied: bool,
    /// Number of outstanding permits.
    permits: usize,
    /// If not, the flow is removed with its last permit.
    is_registered: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Tenant(usize),
    Shard { tenant: usize, pool: usize },
    Flow(FlowId),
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
    waiters: BTreeSet<FlowId>,
    /// Time since which the next request in DRR order has not fitted.
    blocked_since: Option<Duration>,
    /// Start of the current interval, after which one request may overtake a queue that is not stalled.
    interval_start: Option<Duration>,
    /// Round robin position in `waiters` for overtaking.
    overtake_from: FlowId,
}

impl<S: Copy + Ord + Hash> PermitAllocator<S> {
    /// Creates an allocator with the given host-wide limits. Panics if either is zero.
    pub fn new(limits: InFlightLimits) -> Self {
        assert!(limits.messages > 0 && limits.bytes > 0, "in-flight limits must be positive");
        Self {
            limits,
            tenants: HashMap::new(),
            next_tenant: 0,
            flow_ids: HashMap::new(),
            flows: Slab::new(),
            pool_ids: HashMap::new(),
            pools: Slab::new(),
            contended: BTreeSet::new(),
            grant_deadlines: BTreeMap::new(),
            ready: BTreeMap::new(),
        }
    }

    /// Registers a flow, or updates the weights of a known one.
    pub fn register(&mut self, shard: S, shard_weight: u32, spec: &FlowSpec) -> FlowId {
        let name = Some(&spec.destination);
        let (shard_pool, destination) = (self.pool(Some(shard), None), self.pool(None, name));
        let pools = [self.pool(Some(shard), name), shard_pool, destination, self.pool(None, None)];
        self.pools[pools[0]].limits.messages = spec.destination_max.max(1);
        self.next_tenant += 1;
        let tenant = *self.tenants.entry(spec.tenant.clone()).or_insert(self.next_tenant);
        let id = *self.flow_ids.entry((shard, spec.tenant.clone(), spec.destination.clone())).or_insert_with(|| {
            FlowId(self.flows.insert(Flow {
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
        self.flows[id.0].is_registered = true;
        for pool in pools {
            self.pools[pool].drr.insert(&[
                (Key::Tenant(tenant), spec.tenant_weight),
                (Key::Shard { tenant, pool: shard_pool }, shard_weight),
                (Key::Flow(id), spec.destination_weight),
            ]);
        }
        id
    }

    /// Cancels a flow, if it is registered, and frees it once it has no permits. Its id may then be reused.
    pub fn unregister(&mut self, shard: S, spec: &FlowSpec) {
        if let Some(&id) = self.flow_ids.get(&(shard, spec.tenant.clone(), spec.destination.clone())) {
            self.retire(id);
        }
    }

    /// Unregisters all flows of a shard.
    pub fn unregister_shard(&mut self, shard: S) {
        self.flows_of(shard).into_iter().for_each(|id| self.retire(id));
        self.ready.remove(&shard);
    }

    fn flows_of(&self, shard: S) -> Vec<FlowId> {
        self.flows.iter().filter(|(_, flow)| flow.shard == shard).map(|(index, _)| FlowId(index)).collect()
    }

    fn retire(&mut self, id: FlowId) {
        self.cancel(id);
        self.flows[id.0].is_registered = false;
        self.remove_if_unused(id);
    }

    /// Frees an unregistered flow without permits, and the pools and tenant that only it used.
    fn remove_if_unused(&mut self, id: FlowId) {
        if self.flows[id.0].is_registered || self.flows[id.0].permits > 0 {
            return;
        }
        let Flow { shard, names: (tenant, name), destination, pools, .. } = self.flows.remove(id.0);
        self.ready.entry(shard).and_modify(|ready| ready.retain(|flow| *flow != id));
        pools.iter().for_each(|pool| self.pools[*pool].drr.remove(Key::Flow(id)));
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
        self.flow_ids.remove(&(shard, tenant, name));
    }

    /// Limits the permits of a shard. Outstanding permits stay valid.
    pub fn set_shard_limit(&mut self, shard: S, messages: usize) {
        let pool = self.pool(Some(shard), None);
        self.pools[pool].limits.messages = messages;
    }

    /// Tries to acquire a permit for a message of size `bytes`.
    ///
    /// On failure, queues requests for the `backlog` of messages that the flow could send now. The caller must then
    /// [`poll`](Self::poll) until the flow is ready, and [`cancel`](Self::cancel) once it has nothing to send.
    pub fn try_acquire(&mut self, id: FlowId, bytes: u32, backlog: usize) -> bool {
        let Flow { pools, destination, .. } = self.flows[id.0];
        let is_free = |pool: &Pool| pool.waiters.is_empty() && pool.fits(destination, bytes.into());
        if self.redeem_grant(id, bytes) || pools.iter().all(|pool| is_free(&self.pools[*pool])) {
            pools.iter().for_each(|pool| self.pools[*pool].take(destination, bytes));
            self.flows[id.0].permits += 1;
            return true;
        }
        let flow = &mut self.flows[id.0];
        flow.is_denied = true;
        let queued = flow.requests.iter().map(VecDeque::len).sum();
        let batch_max = usize::try_from(BATCH_MAX.bytes / message_cost(bytes)).unwrap_or(usize::MAX);
        for _ in queued..backlog.min(batch_max).clamp(1, BATCH_MAX.messages) {
            self.enqueue(id, 0, bytes);
        }
        false
    }

    /// Releases a permit. Returns `true` if requests are waiting for it, in which case some shard should poll.
    pub fn release(&mut self, id: FlowId, bytes: u32) -> bool {
        self.put_back(id, STAGES, bytes);
        let is_awaited = self.flows[id.0].pools.iter().any(|pool| !self.pools[*pool].waiters.is_empty());
        self.flows[id.0].permits -= 1;
        self.remove_if_unused(id);
        is_awaited
    }

    /// Grants free capacity to the waiters of all shards, and returns the flows of `shard` that should try again.
    pub fn poll(&mut self, shard: S, now: Duration) -> Vec<FlowId> {
        let mut expired = Vec::new();
        for (id, deadline) in &mut self.grant_deadlines {
            if self.flows[id.0].shard == shard {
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

    /// Returns the shards that should poll because they have ready flows.
    pub fn ready_shards(&self) -> impl Iterator<Item = S> + '_ {
        self.ready.keys().copied()
    }

    /// Drops the requests and unused grants of a flow. Its permits count until they are released.
    pub fn cancel(&mut self, id: FlowId) {
        for (stage, requests) in std::mem::take(&mut self.flows[id.0].requests).into_iter().enumerate() {
            requests.into_iter().for_each(|bytes| self.put_back(id, stage, bytes));
        }
        self.flows[id.0].pools.iter().for_each(|pool| self.pools[*pool].remove_waiter(id));
        self.grant_deadlines.remove(&id);
    }

    /// Cancels all flows of a shard.
    pub fn cancel_shard(&mut self, shard: S) {
        self.flows_of(shard).into_iter().for_each(|id| self.cancel(id));
        self.ready.remove(&shard);
    }

    /// Returns `true` if requests are waiting for the limit of `shard` or of the host, not just that of a destination.
    pub fn is_saturated(&self, shard: S) -> bool {
        let mut pools = [Some(shard), None].into_iter().filter_map(|shard| self.pool_ids.get(&(shard, None)));
        pools.any(|pool| !self.pools[*pool].waiters.is_empty())
    }

    /// Returns the number of flows that take up memory.
    pub fn flow_count(&self) -> usize {
        self.flows.len()
    }

    /// Returns the number of outstanding permits and unused grants.
    pub fn in_flight(&self) -> usize {
        self.pool_ids.get(&(None, None)).map_or(0, |host| self.pools[*host].messages)
    }

    /// Frees the flow's oldest grant, if any, and returns whether a message of size `bytes` may take its place.
    fn redeem_grant(&mut self, id: FlowId, bytes: u32) -> bool {
        let Flow { pools, destination, ref mut requests, .. } = self.flows[id.0];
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
                pool.drr.debit(Key::Flow(id), correction);
            }
        }
        true
    }

    /// Serves a pool's waiters in DRR order until one does not fit.
    fn dispatch(&mut self, stage: usize, index: usize, now: Duration) {
        loop {
            let (pool, flows) = (&mut self.pools[index], &self.flows);
            let Some(key) = pool.drr.select(|key| message_cost(flows[key.flow().0].requests[stage][0])) else {
                self.contended.remove(&(stage, index));
                return;
            };
            let flow = &flows[key.flow().0];
            let (destination, bytes) = (flow.destination, flow.requests[stage][0]);
            if !pool.fits(destination, bytes.into()) {
                for _ in 0..pool.take_overtake_budget(now) {
                    let Some(id) = self.next_overtaker(stage, index, destination, bytes) else { break };
                    self.promote(id, stage, now);
                }
                return;
            }
            pool.blocked_since = None;
            pool.drr.debit(key, message_cost(bytes).cast_signed());
            self.promote(key.flow(), stage, now);
        }
    }

    /// Returns the next waiter that may overtake a stalled request of size `bytes` to the destination `stalled`.
    ///
    /// That destination gets nothing, so it drains and qualifies for the reserve, where its bytes are then kept free.
    /// If the reserve is too small, the other destinations drain to one message each. Requests above a destination's
    /// share do not get this help, because they might never fit and would throttle the host indefinitely.
    fn next_overtaker(&mut self, stage: usize, index: usize, stalled: usize, bytes: u32) -> Option<FlowId> {
        let pool = &mut self.pools[index];
        let earmark = if pool.is_idle(stalled) { pool.reserve().bytes.min(bytes.into()) } else { 0 };
        let is_draining =
            pool.is_idle(stalled) && u64::from(bytes) <= pool.limits.bytes / DESTINATION_SHARE_DIVISOR as u64;
        let mut waiters = pool.waiters.range(pool.overtake_from..).chain(pool.waiters.range(..pool.overtake_from));
        let id = *waiters.find(|id| {
            let Flow { destination, ref requests, .. } = self.flows[id.0];
            let margin = if pool.is_idle(destination) { earmark } else { 0 };
            destination != stalled
                && (!is_draining || pool.is_idle(destination))
                && pool.fits(destination, u64::from(requests[stage][0]) + margin)
        })?;
        pool.overtake_from = FlowId(id.0 + 1);
        Some(id)
    }

    /// Takes capacity for the flow's oldest request at `stage`, and moves the request to the next stage.
    fn promote(&mut self, id: FlowId, stage: usize, now: Duration) {
        let flow = &mut self.flows[id.0];
        let pool = &mut self.pools[flow.pools[stage]];
        let bytes = flow.requests[stage].pop_front().expect("a waiter has a request");
        pool.take(flow.destination, bytes);
        if flow.requests[stage].is_empty() {
            pool.remove_waiter(id);
        }
        if stage + 1 < STAGES {
            return self.enqueue(id, stage + 1, bytes);
        }
        flow.requests[STAGES].push_back(bytes);
        self.grant_deadlines.entry(id).or_insert(now + GRANT_TTL);
        if std::mem::take(&mut flow.is_denied) {
            self.ready.entry(flow.shard).or_default().push(id);
        }
    }

    fn enqueue(&mut self, id: FlowId, stage: usize, bytes: u32) {
        let flow = &mut self.flows[id.0];
        flow.requests[stage].push_back(bytes);
        let index = flow.pools[stage];
        if self.pools[index].waiters.insert(id) {
            self.pools[index].drr.activate(Key::Flow(id));
            self.contended.insert((stage, index));
        }
    }

    /// Returns one message's capacity to the flow's first `stages` pools.
    fn put_back(&mut self, id: FlowId, stages: usize, bytes: u32) {
        let flow = &self.flows[id.0];
        for pool in &flow.pools[..stages] {
            let pool = &mut self.pools[*pool];
            pool.messages -= 1;
            pool.bytes -= u64::from(bytes);
            *pool.messages_by_destination.entry(flow.destination).or_default() -= 1;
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
                overtake_from: FlowId::default(),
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

    fn remove_waiter(&mut self, id: FlowId) {
        if self.waiters.remove(&id) {
            self.drr.deactivate(Key::Flow(id));
            if self.waiters.is_empty() {
                (self.blocked_since, self.interval_start) = (None, None);
            }
        }
    }
}

impl Key {
    fn flow(self) -> FlowId {
        let Key::Flow(id) = self else { unreachable!("only flows are leaves") };
        id
    }
}

#[cfg(test)]
mod tests;
