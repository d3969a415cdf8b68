//! Scheduling state per [endpoint](EndpointName), and the shard's deficit round robin.
//!
//! When an endpoint becomes blocked, its claims are *recalled*: those that have not started return to their queues, and
//! lose no attempt.
//!
//! Every request needs an in-flight permit from an allocator that all shards of the host share. The endpoints of one
//! tenant and destination register there as one *stream*, so that more connections get no more permits. It
//! queues a request if no permit is free, and [`Endpoints::poll_permits`] collects the grants.
//!
//! Invariant: the round robin skips an endpoint, which is then *parked*, if and only if its stream is waiting for a
//! permit, or it is *suspended* by its circuit breaker or by a backoff.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use forebay_core::lanes::{
    BlockReason, Circuit, CircuitPolicy, Drr, DrrStart, Endpoint, MESSAGE_DRR_OPTIONS, StreamId, StreamSpec,
};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::{EndpointName, LaneClass};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use slab::Slab;

use crate::keys::LaneNumber;
use crate::reports::Peers;
use forebay_publisher::{InFlightPermit, ShardPermits};

/// Number of idle streams that may stay registered. Each takes memory in the permit allocator.
const IDLE_STREAMS_MAX: usize = 128;

/// Shard-local endpoint identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EndpointNumber(usize);

/// Shard-local identifier of a [`Stream`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct StreamNumber(usize);

/// The levels of a shard's round robin, from the top down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Tenant(usize),
    Stream(StreamNumber),
    Endpoint(EndpointNumber),
    Lane(LaneNumber),
}

/// State shared by the endpoints of one tenant and destination.
struct Stream {
    spec: StreamSpec,
    /// `None` until the current `spec` is registered with the permit allocator.
    id: Option<StreamId>,
    /// Its ID, while it may have requests or grants in the allocator.
    requested: Option<StreamId>,
    is_waiting_for_permit: bool,
    /// When it was last seen to wait because of its own destination: for a SQL connection, or for a permit while it had
    /// a slow request. Only the wait since then is held against the host's scheduling.
    saturated_at: Timestamp,
    endpoints: BTreeMap<ConnectionNumber, EndpointNumber>,
}

/// State shared by the lanes of one endpoint.
struct ScheduledEndpoint {
    endpoint: Endpoint,
    stream: StreamNumber,
    connection: ConnectionNumber,
    /// Whether the circuit or a requested backoff prevents further claims.
    is_suspended: bool,
    /// End of the last suspension. The time in a suspension does not count as waiting for the scheduler.
    resumed_at: Timestamp,
    /// End of the latest backoff that was taken over from SQL, where shards store them for each other. Each is applied
    /// only once, so that one which a change of URL has lifted does not come back.
    adopted_backoff: Option<Timestamp>,
    /// Until when the publisher has withheld some of its messages, and why it last has.
    withheld: Option<(Timestamp, BlockReason)>,
    lanes: Vec<LaneNumber>,
    /// Those of them that are unordered, indexed by class: one for ordinary work and one for bulk runs.
    unordered_lanes: [Option<LaneNumber>; 2],
    /// Lanes that have lately received a message, latest last. While the destination keeps failing, they are searched
    /// for messages that have not been tried.
    recent_lanes: VecDeque<LaneNumber>,
}

/// All endpoints of a shard.
pub(crate) struct Endpoints {
    pub(super) drr: Drr<Key>,
    endpoints: Slab<ScheduledEndpoint>,
    streams: Slab<Stream>,
    tenants: HashMap<TenantName, usize>,
    next_tenant: usize,
    numbers: HashMap<(usize, DestinationName), StreamNumber>,
    by_tenant: BTreeSet<(usize, EndpointNumber)>,
    by_destination: BTreeSet<(DestinationName, EndpointNumber)>,
    /// Streams that are registered, but have neither requests nor anything to send.
    idle: BTreeSet<StreamNumber>,
    /// Streams that may have requests or grants in the allocator.
    requesters: HashMap<StreamId, StreamNumber>,
    /// Requesters that have nothing to send any more. The next poll cancels their requests.
    withdrawn: BTreeSet<StreamId>,
    /// Suspended endpoints, ordered by resume time.
    resume_times: BTreeSet<(Timestamp, EndpointNumber)>,
    /// Endpoints that became blocked since the last `take_pending_recalls`.
    pending_recalls: Vec<EndpointNumber>,
}

impl Endpoints {
    pub(super) fn new() -> Self {
        Self {
            // The deficits of the shard's previous owner are lost, so every key first gets to send one message.
            drr: Drr::new(MESSAGE_DRR_OPTIONS, DrrStart::FirstPass),
            endpoints: Slab::new(),
            streams: Slab::new(),
            tenants: HashMap::new(),
            next_tenant: 0,
            numbers: HashMap::new(),
            by_tenant: BTreeSet::new(),
            by_destination: BTreeSet::new(),
            idle: BTreeSet::new(),
            requesters: HashMap::new(),
            withdrawn: BTreeSet::new(),
            resume_times: BTreeSet::new(),
            pending_recalls: Vec::new(),
        }
    }

    /// Adds a lane to its endpoint, creating the endpoint if necessary.
    pub(super) fn add_lane(
        &mut self,
        lane: LaneNumber,
        class: Option<LaneClass>,
        spec: StreamSpec,
        connection: ConnectionNumber,
        policy: CircuitPolicy,
    ) -> EndpointNumber {
        let next = EndpointNumber(self.endpoints.vacant_key());
        // The number only has to be unique, so it does no harm to skip one if the tenant is known.
        self.next_tenant += 1;
        let tenant = *self.tenants.entry(spec.tenant.clone()).or_insert(self.next_tenant);
        let stream = *self.numbers.entry((tenant, spec.destination.clone())).or_insert_with(|| {
            StreamNumber(self.streams.insert(Stream {
                spec: spec.clone(),
                id: None,
                requested: None,
                is_waiting_for_permit: false,
                saturated_at: Timestamp::from_millis(i64::MIN),
                endpoints: BTreeMap::new(),
            }))
        });
        let number = *self.streams[stream.0].endpoints.entry(connection).or_insert(next);
        self.drr.insert(&[
            (Key::Tenant(tenant), spec.tenant_weight),
            (Key::Stream(stream), spec.destination_weight),
            (Key::Endpoint(number), 1),
            (Key::Lane(lane), 1),
        ]);
        if number == next {
            self.by_tenant.insert((tenant, number));
            self.by_destination.insert((spec.destination, number));
            self.endpoints.insert(ScheduledEndpoint {
                endpoint: Endpoint::new(policy),
                stream,
                connection,
                is_suspended: false,
                resumed_at: Timestamp::from_millis(i64::MIN),
                adopted_backoff: None,
                withheld: None,
                lanes: Vec::new(),
                unordered_lanes: [None; 2],
                recent_lanes: VecDeque::new(),
            });
        }
        let state = &mut self.endpoints[number.0];
        state.lanes.push(lane);
        if let Some(class) = class {
            state.unordered_lanes[class as usize] = Some(lane);
        }
        number
    }

    /// Removes an idle lane, and its endpoint if it was the last. Returns the stream to unregister if that has no other.
    pub(super) fn remove_lane(&mut self, number: EndpointNumber, lane: LaneNumber) -> Option<StreamSpec> {
        self.drr.remove(Key::Lane(lane));
        let ScheduledEndpoint { lanes, unordered_lanes, .. } = &mut self.endpoints[number.0];
        for unordered in unordered_lanes {
            unordered.take_if(|other| *other == lane);
        }
        lanes.swap_remove(lanes.iter().rposition(|other| *other == lane).expect("the lane belongs to the endpoint"));
        if !lanes.is_empty() {
            return None;
        }
        let ScheduledEndpoint { stream, connection, .. } = self.endpoints.remove(number.0);
        self.resume_times.retain(|(_, other)| *other != number);
        self.pending_recalls.retain(|other| *other != number);
        let Stream { spec, endpoints, .. } = &mut self.streams[stream.0];
        let tenant = self.tenants[&spec.tenant];
        self.by_tenant.remove(&(tenant, number));
        self.by_destination.remove(&(spec.destination.clone(), number));
        endpoints.remove(&connection);
        if !endpoints.is_empty() {
            return None;
        }
        let Stream { spec, requested, .. } = self.streams.remove(stream.0);
        if let Some(id) = requested {
            self.requesters.remove(&id);
            self.withdrawn.remove(&id);
        }
        self.numbers.remove(&(tenant, spec.destination.clone()));
        if !self.drr.contains(Key::Tenant(tenant)) {
            self.tenants.remove(&spec.tenant);
        }
        self.idle.remove(&stream);
        Some(spec)
    }

    pub(super) fn set_weights(&mut self, number: EndpointNumber, tenants: &TenantDirectory, destination_weight: u32) {
        let stream = self.endpoints[number.0].stream;
        let Stream { spec, id, .. } = &mut self.streams[stream.0];
        spec.tenant_weight = tenants.weight(&spec.tenant);
        spec.destination_weight = destination_weight;
        // The next request for a permit registers the stream again, with the new weights.
        *id = None;
        self.drr.set_weight(Key::Tenant(self.tenants[&spec.tenant]), spec.tenant_weight);
        self.drr.set_weight(Key::Stream(stream), destination_weight);
    }

    fn stream(&self, number: EndpointNumber) -> &Stream {
        &self.streams[self.endpoints[number.0].stream.0]
    }

    fn find_stream(&self, tenant: &TenantName, destination: DestinationName) -> Option<StreamNumber> {
        self.numbers.get(&(*self.tenants.get(tenant)?, destination)).copied()
    }

    /// Returns the number of an endpoint, if the shard has it.
    pub(super) fn find(&self, name: &EndpointName) -> Option<EndpointNumber> {
        let stream = self.find_stream(&name.tenant, name.destination.clone())?;
        self.streams[stream.0].endpoints.get(&name.connection).copied()
    }

    /// Returns an endpoint's lanes, or none if it has been removed.
    pub(super) fn lanes(&self, number: EndpointNumber) -> &[LaneNumber] {
        self.endpoints.get(number.0).map_or(&[], |state| &state.lanes)
    }

    /// Returns the unordered lane of an endpoint that is not of `class`, if it has one.
    pub(super) fn other_unordered_lane(&self, number: EndpointNumber, class: LaneClass) -> Option<LaneNumber> {
        self.endpoints[number.0].unordered_lanes[1 - class as usize]
    }

    pub(super) fn recent_lanes(&mut self, number: EndpointNumber) -> &mut VecDeque<LaneNumber> {
        &mut self.endpoints[number.0].recent_lanes
    }

    pub(super) fn all(&self) -> impl Iterator<Item = EndpointNumber> {
        self.endpoints.iter().map(|(number, _)| EndpointNumber(number))
    }

    pub(super) fn of_destination(&self, destination: &DestinationName) -> impl Iterator<Item = EndpointNumber> {
        look_up(&self.by_destination, destination.clone())
    }

    pub(super) fn of_tenant(&self, tenant: &TenantName) -> impl Iterator<Item = EndpointNumber> {
        self.tenants.get(tenant).into_iter().flat_map(|key| look_up(&self.by_tenant, *key))
    }

    pub(super) fn endpoint(&self, number: EndpointNumber) -> &Endpoint {
        &self.endpoints[number.0].endpoint
    }

    /// Mutates an endpoint and updates its suspension state.
    pub(super) fn update(&mut self, number: EndpointNumber, now: Timestamp, update: impl FnOnce(&mut Endpoint)) {
        update(&mut self.endpoints[number.0].endpoint);
        self.update_suspension(number, now);
    }

    /// Closes the circuit of an endpoint, if the shard has it.
    pub(crate) fn close_circuit(&mut self, name: &EndpointName, now: Timestamp) {
        if let Some(number) = self.find(name) {
            self.update(number, now, Endpoint::close_circuit);
        }
    }

    /// Suspends an endpoint until a stored backoff ends, unless that one has been applied before.
    pub(super) fn adopt_backoff(&mut self, number: EndpointNumber, until: Timestamp, now: Timestamp) {
        if self.endpoints[number.0].adopted_backoff != Some(until) {
            self.endpoints[number.0].adopted_backoff = Some(until);
            self.update(number, now, |endpoint| endpoint.back_off(until));
        }
    }

    /// Restrains an endpoint if another host reports an outage of it.
    pub(super) fn heed_peers(&mut self, number: EndpointNumber, peers: &Peers, now: Timestamp) {
        if let Some(outage) = peers.outage(&self.name(number)) {
            self.update(number, now, |endpoint| endpoint.heed_peer(outage, now));
        }
    }

    pub(super) fn record_withholding(&mut self, number: EndpointNumber, reason: BlockReason, until: Timestamp) {
        let withheld = &mut self.endpoints[number.0].withheld;
        *withheld = Some((withheld.map_or(until, |(earlier, _)| earlier.max(until)), reason));
    }

    pub(super) fn withholding_reason(&self, number: EndpointNumber, now: Timestamp) -> Option<BlockReason> {
        self.endpoints[number.0].withheld.filter(|(until, _)| now < *until).map(|(_, reason)| reason)
    }

    /// The caller must follow up with [`Self::update_suspension`].
    pub(super) fn endpoint_mut(&mut self, number: EndpointNumber) -> &mut Endpoint {
        &mut self.endpoints[number.0].endpoint
    }

    /// Acquires an in-flight permit, or parks the endpoint's stream until one is granted.
    ///
    /// `lane_backlog` is the number of messages that the current lane could send.
    pub(super) fn acquire_permit(
        &mut self,
        number: EndpointNumber,
        permits: &ShardPermits,
        bytes: u32,
        lane_backlog: usize,
    ) -> Option<InFlightPermit> {
        let stream = self.endpoints[number.0].stream;
        let state = &mut self.streams[stream.0];
        let id = *state.id.get_or_insert_with(|| permits.register(&state.spec));
        // If no permit is free, this many are requested. Each active lane and endpoint probably needs at least one.
        let active = self.drr.active_children(Key::Endpoint(number)).max(self.drr.active_children(Key::Stream(stream)));
        let permit = permits.try_acquire(id, bytes, lane_backlog.max(active));
        if permit.is_none() {
            state.requested = Some(id);
            state.is_waiting_for_permit = true;
            self.requesters.insert(id, stream);
            self.sync_stream(stream);
        }
        permit
    }

    /// Frees requests and streams that are no longer needed, and unparks the streams that were granted permits.
    pub(crate) fn poll_permits(&mut self, permits: &ShardPermits) {
        if self.idle.len() > IDLE_STREAMS_MAX {
            for stream in std::mem::take(&mut self.idle) {
                self.streams[stream.0].id = None;
                permits.unregister(&self.streams[stream.0].spec);
            }
        }
        if self.requesters.is_empty() {
            return;
        }
        let withdrawn = Vec::from_iter(std::mem::take(&mut self.withdrawn));
        for id in &withdrawn {
            let stream = self.requesters.remove(id).expect("only requesters withdraw");
            let state = &mut self.streams[stream.0];
            state.requested = None;
            state.is_waiting_for_permit = false;
            self.sync_stream(stream);
        }
        for id in permits.poll(&withdrawn) {
            if let Some(&stream) = self.requesters.get(&id) {
                self.streams[stream.0].is_waiting_for_permit = false;
                self.sync_stream(stream);
            }
        }
    }

    pub(super) fn destination(&self, number: EndpointNumber) -> &DestinationName {
        &self.stream(number).spec.destination
    }

    /// Returns the weight of an endpoint's destination within its tenant.
    pub(crate) fn weight(&self, number: EndpointNumber) -> u32 {
        self.stream(number).spec.destination_weight
    }

    /// Returns the end of the endpoint's last suspension, or `None` while it is suspended.
    pub(super) fn open_since(&self, number: EndpointNumber) -> Option<Timestamp> {
        let state = &self.endpoints[number.0];
        (!state.is_suspended).then_some(state.resumed_at)
    }

    /// Notes that a stream has a slow request. If it needs more permits meanwhile, it is waiting for its destination.
    pub(crate) fn record_slow_request(&mut self, tenant: &TenantName, destination: DestinationName, now: Timestamp) {
        let Some(stream) = self.find_stream(tenant, destination) else { return };
        let state = &mut self.streams[stream.0];
        if state.requested.is_some() {
            state.saturated_at = now;
        }
    }

    /// Notes which streams wait for a SQL connection. That is their destination's limit, which no share covers.
    pub(crate) fn record_connection_waits(&mut self, permits: &ShardPermits, now: Timestamp) {
        for (id, stream) in &self.requesters {
            if permits.waits_for_connection(*id) {
                self.streams[stream.0].saturated_at = now;
            }
        }
    }

    pub(super) fn saturated_at(&self, number: EndpointNumber) -> Timestamp {
        self.stream(number).saturated_at
    }

    pub(super) fn has_active_lanes(&self, number: EndpointNumber) -> bool {
        self.drr.active_children(Key::Endpoint(number)) > 0
    }

    pub(super) fn is_waiting_for_permit(&self, number: EndpointNumber) -> bool {
        self.stream(number).is_waiting_for_permit
    }

    /// Recomputes whether the endpoint is suspended, and parks or unparks it accordingly.
    pub(super) fn update_suspension(&mut self, number: EndpointNumber, now: Timestamp) {
        let state = &mut self.endpoints[number.0];
        let is_suspended = state.endpoint.available(now) == 0;
        let was_suspended = state.is_suspended;
        state.is_suspended = is_suspended;
        if is_suspended {
            if let Some(resume_at) = state.endpoint.reopens_at(now) {
                self.resume_times.insert((resume_at, number));
            }
            // An endpoint is also suspended while its circuit merely limits it to a few requests. Its claims are then
            // those very requests, and must not be recalled.
            let is_backing_off = matches!(state.endpoint.circuit(), Circuit::Open { .. })
                || state.endpoint.throttled_until(now).is_some();
            if !was_suspended && is_backing_off {
                self.pending_recalls.push(number);
            }
        } else if was_suspended {
            state.resumed_at = now;
        }
        if is_suspended != was_suspended {
            self.sync_parking(number);
        }
    }

    /// Marks the endpoint's claims for recall, after its gate was shut or its destination was removed.
    pub(super) fn request_recall(&mut self, number: EndpointNumber) {
        self.pending_recalls.push(number);
    }

    /// Returns `true` if any endpoint has requested in-flight permits.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.requesters.is_empty()
    }

    /// Returns the earliest time at which a suspended endpoint resumes.
    pub(crate) fn next_resume_at(&self) -> Option<Timestamp> {
        self.resume_times.first().map(|(resume_at, _)| *resume_at)
    }

    /// Unparks endpoints whose suspension has ended.
    pub(super) fn wake(&mut self, now: Timestamp) {
        while let Some((resume_at, number)) = self.resume_times.first().copied()
            && resume_at <= now
        {
            self.resume_times.remove(&(resume_at, number));
            self.update_suspension(number, now);
        }
    }

    /// Returns the endpoints that became blocked since the last call, whose claims should be recalled.
    pub(crate) fn take_pending_recalls(&mut self) -> BTreeSet<EndpointName> {
        std::mem::take(&mut self.pending_recalls).into_iter().map(|number| self.name(number)).collect()
    }

    pub(super) fn name(&self, number: EndpointNumber) -> EndpointName {
        let StreamSpec { tenant, destination, .. } = &self.stream(number).spec;
        let connection = self.endpoints[number.0].connection;
        EndpointName { tenant: tenant.clone(), destination: destination.clone(), connection }
    }

    pub(super) fn is_parked(&self, number: EndpointNumber) -> bool {
        self.is_waiting_for_permit(number) || self.endpoints[number.0].is_suspended
    }

    /// Parks or unparks the endpoint and its stream to match their states.
    pub(super) fn sync_parking(&mut self, number: EndpointNumber) {
        let ScheduledEndpoint { stream, is_suspended, .. } = self.endpoints[number.0];
        self.drr.set_parked(Key::Endpoint(number), is_suspended);
        self.sync_stream(stream);
    }

    /// Parks or unparks the stream to match its state, and tracks whether it still needs permits.
    fn sync_stream(&mut self, stream: StreamNumber) {
        let key = Key::Stream(stream);
        let state = &self.streams[stream.0];
        self.drr.set_parked(key, state.is_waiting_for_permit);
        let has_work = self.drr.active_children(key) > 0;
        if state.requested.is_some() || has_work {
            self.idle.remove(&stream);
        } else if state.id.is_some() {
            self.idle.insert(stream);
        }
        let Some(id) = state.requested else { return };
        if has_work {
            self.withdrawn.remove(&id);
        } else {
            self.withdrawn.insert(id);
        }
    }
}

fn look_up<K: Ord + Clone>(index: &BTreeSet<(K, EndpointNumber)>, key: K) -> impl Iterator<Item = EndpointNumber> {
    index.range((key.clone(), EndpointNumber(0))..=(key, EndpointNumber(usize::MAX))).map(|(_, number)| *number)
}
