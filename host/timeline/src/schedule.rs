//! Decides which of a shard's lanes is served next, by deficit round robin over tenants, destinations,
//! connections and lanes.
//!
//! A lane is *active* while it is in the round robin. The index keeps a *ready set*, which orders the lanes by the time
//! at which they may have a message to send. A lane is activated when [`Schedule::discover`] reaches it in that set, or
//! when it changes and its ready time has already passed. It is deactivated when its queue is empty, its head is not
//! due, or the lane itself is blocked.
//!
//! All lanes of one tenant, destination and connection share an *endpoint*. A blocked endpoint is *parked* as a whole:
//! the round robin skips it, and its lanes keep their positions. An endpoint is parked while it waits for one of the
//! host's in-flight permits, or is *suspended* by its circuit breaker or by a backoff that the destination requested.
//!
//! An endpoint has up to two unordered lanes, one of them for bulk runs. These *siblings* share its limits, so a change
//! in one can block or unblock the other.
//!
//! The shard claims messages in *turns* of bounded work. A claim takes two permits: one of its lane's limit on requests
//! in flight, and one of the host's. After a crash or a takeover, the index may lack the outcomes of attempts, so a
//! lane is first *reconciled* with SQL, and counts as *recovering* until then.

mod changes;
mod doubt;
mod endpoints;
mod growth;
mod health;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(super) use changes::PendingChanges;
pub(super) use doubt::Choice;
pub(super) use endpoints::EndpointNumber;
use forebay_core::lanes::{
    AttemptHealth, BlockReason, Circuit, CircuitPolicy, Demand, DestinationLane, InheritedPermit, LimitReason, Load,
    MESSAGE_COST_MAX, Offer, Permit, Pick, SharedLimits, StreamSpec, Turn, TurnLimits, message_cost,
};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::{DeliveryPolicy, Destinations, LaneLimits, delivery_policy};
use forebay_core::model::destination_lane::{Gate, LaneName, Ordering};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MESSAGE_BYTES_MAX, MessageEntry};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;

use self::endpoints::{Endpoints, Key};
use super::database::IndexError;
use super::gates::Gates;
use super::index::{Index, IndexBatch, Lane, RELEASED};
use super::keys::{LaneNumber, Position};
use super::reconcile_progress::ReconcileProgress;
use super::reports::Peers;
use super::values::{Entry, belongs_in_queue};
use forebay_publisher::{InFlightPermit, ShardPermits};
use forebay_store::Backoff;

/// Maximum messages claimed per turn. Short turns keep outcomes and the feed from falling behind.
pub(super) const TURN_MESSAGES_MAX: u32 = 256;
/// Cost budget per turn, enough for one message of maximum size.
pub(super) const TURN_BYTES_MAX: u64 = MESSAGE_COST_MAX;
/// The same budget in bytes of memory.
pub(super) const TURN_BYTES: usize = MESSAGE_BYTES_MAX as usize;
const TURN_VISITS_MAX: u32 = 4_096;
/// Time budget per turn. Outcomes and the feed are not processed during a turn.
pub(super) const TURN_TIME_MAX: Duration = Duration::from_millis(10);
/// Maximum lanes returned by one scan of the ready set.
const DISCOVERY_BATCH_MAX: usize = 256;

/// Base circuit breaker policy for all endpoints.
const CIRCUIT_POLICY: CircuitPolicy = CircuitPolicy {
    failures_to_open: 10,
    open_initial: Duration::from_secs(1),
    open_max: Duration::from_secs(60),
    probes_max: 1,
    successes_to_close: 2,
    // Overridden by the destination's in-flight limit.
    ramp_messages: u32::MAX,
};

pub(super) const TURN_LIMITS: TurnLimits =
    TurnLimits { items_max: TURN_MESSAGES_MAX, cost_max: TURN_BYTES_MAX, visits_max: TURN_VISITS_MAX };

/// Result of scanning the ready set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Discovery {
    /// The scan hit its limit and more lanes are ready.
    Partial,
    /// All ready lanes were found. `next_at` is the next ready time, if any.
    Complete { next_at: Option<Timestamp> },
}

/// Scheduling state of a lane.
struct ScheduledLane {
    lane: DestinationLane,
    endpoint: EndpointNumber,
    /// Whether this is only a placeholder for a lane number that has been freed for reuse.
    is_released: bool,
    /// Time of activation or last service. `None` while inactive.
    unserved_since: Option<Timestamp>,
    /// When the lane became ready, or will, while it is waiting to be discovered.
    ready_since: Option<Timestamp>,
    /// Set while the lane is *deferred*: its destination keeps failing, and its head, which this names, has to wait for
    /// other messages to be tried. The lane stays out of the round robin meanwhile (see `doubt`).
    deferred_head: Option<MessageId>,
    /// The tenant whose attempts shaped the circuit and backoff. A new one of the same name starts afresh.
    tenant_id: Option<u64>,
}

/// In-memory scheduling state of a shard.
pub(super) struct Schedule {
    lanes: Vec<ScheduledLane>,
    pub endpoints: Endpoints,
    pub reconciliation: ReconcileProgress,
    /// Latest gate snapshot, applied to new lanes on registration.
    gates: Arc<Gates>,
    /// What the other hosts have last reported.
    pub peers: Arc<Peers>,
    /// Backoffs that the other shards have yet to be told about.
    new_backoffs: Vec<Backoff>,
    tenants: TenantDirectory,
    /// Revision of `tenants` up to which changes have been queued.
    revision: u64,
    /// The deferred lanes of each endpoint, by the position of their heads. Some may have been resumed since.
    deferred: BTreeMap<EndpointNumber, BTreeSet<(Position, LaneNumber)>>,
    /// The lanes that wait for their limits to grow, by the time at which they do. Some may no longer need that.
    growing: BTreeSet<(Timestamp, LaneNumber)>,
    /// Position up to which the ready set has been scanned.
    cursor: (Timestamp, LaneNumber),
    /// No wait is measured from before this time.
    measured_from: Timestamp,
    /// For how long each newly activated lane had been ready before it joined the round robin, until that is reported.
    discoveries: Vec<(LaneNumber, Duration)>,
}

impl Schedule {
    /// Creates an empty schedule.
    pub(super) fn new(tenants: TenantDirectory) -> Self {
        let start = (Timestamp::from_millis(i64::MIN), LaneNumber(0));
        Self {
            lanes: Vec::new(),
            endpoints: Endpoints::new(),
            reconciliation: ReconcileProgress::default(),
            gates: Arc::default(),
            peers: Arc::default(),
            new_backoffs: Vec::new(),
            revision: tenants.revision(),
            tenants,
            deferred: BTreeMap::new(),
            growing: BTreeSet::new(),
            cursor: start,
            measured_from: start.0,
            discoveries: Vec::new(),
        }
    }

    /// Returns a lane. Panics if it is not registered.
    pub(super) fn lane(&self, number: LaneNumber) -> &DestinationLane {
        &self.lanes[number].lane
    }

    #[cfg(test)]
    pub(super) fn lane_mut(&mut self, number: LaneNumber) -> &mut DestinationLane {
        &mut self.lanes[number].lane
    }

    /// Returns the circuit state of a lane's endpoint.
    pub(super) fn circuit(&self, number: LaneNumber) -> Circuit {
        self.endpoints.endpoint(self.lane_endpoint(number)).circuit()
    }

    /// Returns the end of the backoff of a lane's endpoint, if one is in effect.
    pub(super) fn throttled_until(&self, number: LaneNumber, now: Timestamp) -> Option<Timestamp> {
        self.endpoints.endpoint(self.lane_endpoint(number)).throttled_until(now)
    }

    /// Suspends a lane's endpoint until the given time.
    pub(super) fn back_off(&mut self, number: LaneNumber, until: Timestamp, now: Timestamp) {
        let endpoint = self.lane_endpoint(number);
        self.endpoints.update(endpoint, now, |endpoint| endpoint.back_off(until));
    }

    /// Like [`Self::back_off`], for a pause that a flow has asked for. That applies to other shards too.
    pub(super) fn throttle(&mut self, number: LaneNumber, until: Timestamp, now: Timestamp) {
        self.back_off(number, until, now);
        if now < until {
            let endpoint = self.endpoints.name(self.lane_endpoint(number));
            self.new_backoffs.push(Backoff { endpoint, started_at: now, ends_at: until });
        }
    }

    /// Returns the backoffs that flows have asked for since the last call.
    pub(super) fn take_new_backoffs(&mut self) -> Vec<Backoff> {
        std::mem::take(&mut self.new_backoffs)
    }

    /// Applies the backoff that is stored in SQL for a lane's endpoint. Its requests can be spread over
    /// several shards, and all must observe a pause that one of them has been asked for.
    pub(super) fn adopt_backoff(&mut self, batch: &IndexBatch<'_>, number: LaneNumber, now: Timestamp) {
        if let Some(backoff) = self.gates.backoff(&batch.lane(number).name)
            && backoff.applies_at(now)
        {
            self.endpoints.adopt_backoff(self.lanes[number].endpoint, backoff.ends_at, now);
        }
    }

    /// Notes that the publisher has withheld one of a lane's messages until the given time.
    pub(super) fn record_withholding(&mut self, number: LaneNumber, reason: BlockReason, until: Timestamp) {
        self.endpoints.record_withholding(self.lane_endpoint(number), reason, until);
    }

    /// Returns why messages of a lane's endpoint are withheld, if any are.
    pub(super) fn withholding_reason(&self, number: LaneNumber, now: Timestamp) -> Option<BlockReason> {
        self.endpoints.withholding_reason(self.lane_endpoint(number), now)
    }

    /// Returns the highest-priority reason why a lane is blocked at `now`, if any.
    pub(super) fn block_reason(&self, number: LaneNumber, now: Timestamp) -> Option<BlockReason> {
        self.reason_if_reconciled(number, now).into_iter().chain(self.lane_block_reason(number)).min()
    }

    /// Returns the block reason that operators are shown.
    ///
    /// A restored lane is reconciled with SQL only once its head is due, so until then it is not reported as
    /// recovering.
    pub(super) fn reported_reason(&self, number: LaneNumber, lane: &Lane, now: Timestamp) -> Option<BlockReason> {
        if lane.eligible_from().is_some_and(|at| at > now) {
            return self.reason_if_reconciled(number, now).or_else(|| self.withholding_reason(number, now));
        }
        self.block_reason(number, now)
    }

    fn reason_if_reconciled(&self, number: LaneNumber, now: Timestamp) -> Option<BlockReason> {
        let endpoint = self.lane_endpoint(number);
        let destination_reason = self.endpoints.is_waiting_for_permit(endpoint).then_some(BlockReason::Capacity);
        let lane_reason = self.lanes[number].lane.block_reason(self.endpoints.endpoint(endpoint), now);
        [lane_reason, destination_reason].into_iter().flatten().min()
    }

    /// Like [`Self::block_reason`], but ignores the reasons that park a whole endpoint.
    pub(super) fn lane_block_reason(&self, number: LaneNumber) -> Option<BlockReason> {
        let reconciling = self.reconciliation.is_pending(number).then_some(BlockReason::Recovering);
        let endpoint = self.endpoints.endpoint(self.lane_endpoint(number));
        [self.lanes[number].lane.local_block_reason(endpoint), reconciling].into_iter().flatten().min()
    }

    /// Deactivates a blocked lane, requesting reconciliation if it is waiting for that.
    fn block(&mut self, number: LaneNumber, reason: BlockReason) {
        self.lanes[number].ready_since = None;
        self.deactivate(number);
        if reason == BlockReason::Recovering {
            self.reconciliation.request(number);
        }
    }

    /// Returns `true` if the lane is blocked, after deactivating it or parking its endpoint.
    pub(super) fn park_if_blocked(&mut self, number: LaneNumber, now: Timestamp) -> bool {
        if let Some(reason) = self.lane_block_reason(number) {
            self.block(number, reason);
            return true;
        }
        self.endpoints.update_suspension(self.lane_endpoint(number), now);
        self.is_parked(number)
    }

    /// Returns `true` if the lane is reconciled up to `head`. Otherwise deactivates it until it is.
    pub(super) fn check_reconciled(&mut self, number: LaneNumber, head: Position) -> bool {
        let is_reconciled = self.reconciliation.check_head(number, head);
        if !is_reconciled {
            self.block(number, BlockReason::Recovering);
        }
        is_reconciled
    }

    /// Returns the next lane to visit.
    pub(super) fn next(&mut self, turn: &mut Turn) -> Option<LaneNumber> {
        let Key::Lane(number) = self.endpoints.drr.next(turn)? else { unreachable!("only lanes are leaves") };
        Some(number)
    }

    /// Checks whether the current lane's deficit and the turn's budget cover `cost`.
    pub(super) fn offer(&mut self, turn: &mut Turn, cost: u64) -> Offer {
        self.endpoints.drr.offer(turn, cost)
    }

    /// Charges `cost` to the current lane after a successful [`Self::offer`].
    pub(super) fn charge(&mut self, turn: &mut Turn, cost: u64) {
        self.endpoints.drr.serve(turn, cost);
    }

    /// Returns `true` if the lane's endpoint is parked.
    pub(super) fn is_parked(&self, number: LaneNumber) -> bool {
        self.endpoints.is_parked(self.lane_endpoint(number))
    }

    /// Returns `true` if every lane is inactive or parked.
    pub(super) fn is_idle(&self) -> bool {
        self.endpoints.drr.is_idle()
    }

    /// Moves the round robin to a position derived from `random`. A new owner of the shard does this, so that frequent
    /// changes of ownership do not always favor the same lanes.
    pub(super) fn randomize_start(&mut self, random: u64) {
        self.endpoints.drr.randomize_cursor(random);
    }

    /// Acquires both permits for a message whose lane has `queued` of them, and charges its cost to the current lane.
    ///
    /// On failure, deactivates the lane or parks its endpoint.
    pub(super) fn claim(
        &mut self,
        head: &Entry,
        pick: Pick,
        queued: u64,
        permits: &ShardPermits,
        turn: &mut Turn,
        now: Timestamp,
    ) -> Option<(Permit, InFlightPermit)> {
        // Only steps have a rank. One that has lost it has failed so often that no fast start is under way.
        let demand = Demand { bytes: head.bytes, is_read: head.is_read, is_message: head.ranked_attempts == 0 };
        let acquired = self.acquire(head.lane, demand, pick, queued, permits, now)?;
        self.charge(turn, message_cost(head.bytes));
        self.endpoints.update_suspension(self.lane_endpoint(head.lane), now);
        Some(acquired)
    }

    /// Acquires both permits for a step that is in no queue, unless its lane is blocked.
    pub(super) fn claim_arrival(
        &mut self,
        number: LaneNumber,
        demand: Demand,
        permits: &ShardPermits,
        now: Timestamp,
    ) -> Option<(Permit, InFlightPermit)> {
        self.endpoints.heed_peers(self.lane_endpoint(number), &self.peers, now);
        if self.block_reason(number, now).is_some() {
            return None;
        }
        // After repeated failures, the endpoint limits its backlog separately from messages that have arrived since, so
        // that those do not wait behind ones that always fail. A new step is such an arrival.
        let pick = if self.is_in_doubt(number) { Pick::Arrival } else { Pick::Oldest };
        let acquired = self.acquire(number, demand, pick, 1, permits, now)?;
        self.endpoints.update_suspension(self.lane_endpoint(number), now);
        Some(acquired)
    }

    /// Returns the other unordered lane of an unordered lane's endpoint.
    fn sibling(&self, number: LaneNumber) -> Option<LaneNumber> {
        let ScheduledLane { lane, endpoint, .. } = &self.lanes[number];
        self.endpoints.other_unordered_lane(*endpoint, lane.class()?)
    }

    /// Returns the lane's sibling if that one would get the next permit of their shared limits.
    pub(super) fn preferred_sibling(&self, number: LaneNumber) -> Option<LaneNumber> {
        let next_class = self.endpoints.endpoint(self.lane_endpoint(number)).shared_limits().next_class();
        self.sibling(number).filter(|sibling| self.lanes[*sibling].lane.class() == Some(next_class))
    }

    /// Ends the visit to the current lane if its sibling is in the round robin, and should be served first.
    ///
    /// A sibling that turns out to have nothing to send leaves the round robin in its own visit.
    pub(super) fn yield_to_sibling(&mut self, current: LaneNumber) -> bool {
        let is_active = |sibling: LaneNumber| self.lanes[sibling].unserved_since.is_some();
        if !self.preferred_sibling(current).is_some_and(is_active) {
            return false;
        }
        // Leaving and rejoining ends the visit, and keeps the lane in the round robin.
        self.endpoints.drr.deactivate(Key::Lane(current));
        self.endpoints.drr.activate(Key::Lane(current));
        true
    }

    /// Returns a lane's present limit on messages in flight, and why it has that value.
    pub(super) fn limit(&self, number: LaneNumber) -> (u32, LimitReason) {
        self.lanes[number].lane.limit(self.endpoints.endpoint(self.lane_endpoint(number)))
    }

    /// Returns the limits of the unordered lanes of a lane's endpoint.
    pub(super) fn shared_limits(&self, number: LaneNumber) -> &SharedLimits {
        self.endpoints.endpoint(self.lane_endpoint(number)).shared_limits()
    }

    /// Returns `true` if the lane's endpoint has failed so often that it suspects its backlog of containing poison
    /// messages (see `doubt`).
    pub(super) fn is_in_doubt(&self, number: LaneNumber) -> bool {
        self.endpoints.endpoint(self.lane_endpoint(number)).in_doubt_since().is_some()
    }

    /// Returns `true` if the circuit limits the attempts of the lane's endpoint, and other messages wait for them.
    pub(super) fn is_circuit_contended(&self, number: LaneNumber) -> bool {
        !matches!(self.circuit(number), Circuit::Closed { .. })
            && self.endpoints.has_active_lanes(self.lane_endpoint(number))
    }

    /// Returns `true` if a claim turn could achieve something before the next message or endpoint is due.
    pub(super) fn has_work(&self) -> bool {
        !self.is_idle() || self.endpoints.has_waiters() || !self.deferred.is_empty()
    }

    fn acquire(
        &mut self,
        number: LaneNumber,
        demand: Demand,
        pick: Pick,
        queued: u64,
        permits: &ShardPermits,
        now: Timestamp,
    ) -> Option<(Permit, InFlightPermit)> {
        let ScheduledLane { ref mut lane, endpoint, .. } = self.lanes[number];
        let queued = u32::try_from(queued).unwrap_or(u32::MAX);
        // If the host has no permit free, the endpoint queues for as many as the lane could use.
        let backlog = lane.available(self.endpoints.endpoint(endpoint)).min(queued) as usize;
        let Ok(permit) = lane.claim(self.endpoints.endpoint_mut(endpoint), pick, demand, now) else {
            self.deactivate(number);
            return None;
        };
        let Some(in_flight_permit) = self.endpoints.acquire_permit(endpoint, permits, demand.bytes, backlog) else {
            // The lane's permit is of no use without the host's, so it is given back.
            self.endpoints.update(endpoint, now, |endpoint| lane.withdraw(endpoint, permit, now));
            return None;
        };
        Some((permit, in_flight_permit))
    }

    /// Releases a lane permit, and reports the attempt's result to the circuit breaker and to the limit, which adapts
    /// to the destination's load. The message remains claimed until its outcome is known, so that an ordered lane does
    /// not send the next one yet.
    pub(super) fn settle(
        &mut self,
        number: LaneNumber,
        permit: Permit,
        health: AttemptHealth,
        load: Load,
        now: Timestamp,
    ) {
        let ScheduledLane { lane, endpoint, .. } = &mut self.lanes[number];
        self.endpoints.update(*endpoint, now, |endpoint| lane.release(endpoint, permit, health, load, now));
    }

    /// Counts the claim of a previous owner against its lane's limits. A shard moves between hosts without waiting for
    /// its requests, so that one may still be in flight.
    pub(super) fn inherit(&mut self, entry: &Entry) -> InheritedPermit {
        let ScheduledLane { lane, endpoint, .. } = &mut self.lanes[entry.lane];
        lane.inherit_claim(self.endpoints.endpoint_mut(*endpoint), entry.bytes)
    }

    /// Undoes [`Self::inherit`], except that the message remains claimed.
    pub(super) fn release_inherited(&mut self, number: LaneNumber, permit: InheritedPermit) {
        let ScheduledLane { lane, endpoint, .. } = &mut self.lanes[number];
        lane.release_inherited(self.endpoints.endpoint_mut(*endpoint), permit);
    }

    /// Accounts for the end of a claim.
    pub(super) fn finish_claim(&mut self, number: LaneNumber) {
        self.lanes[number].lane.resolve_claim();
    }

    /// Returns `true` if the lane has no claims.
    pub(super) fn is_idle_lane(&self, number: LaneNumber) -> bool {
        !self.lanes[number].lane.is_busy()
    }

    /// Removes a lane from the round robin.
    pub(super) fn deactivate(&mut self, number: LaneNumber) {
        self.lanes[number].unserved_since = None;
        self.endpoints.drr.deactivate(Key::Lane(number));
        self.endpoints.sync_parking(self.lane_endpoint(number));
    }

    fn activate(&mut self, number: LaneNumber, now: Timestamp) {
        let ready_since = self.lanes[number].ready_since.take();
        if self.lanes[number].deferred_head.is_some() {
            return;
        }
        self.record_activation(number, ready_since, now);
        self.endpoints.drr.activate(Key::Lane(number));
        self.endpoints.sync_parking(self.lane_endpoint(number));
    }

    /// Unparks endpoints whose suspension has ended, and resumes lanes that were deferred or whose limits grow.
    pub(super) fn wake(&mut self, now: Timestamp) {
        self.endpoints.wake(now);
        self.resume_deferred(now);
        self.grow_limits(now);
    }

    pub(super) fn lane_endpoint(&self, number: LaneNumber) -> EndpointNumber {
        self.lanes[number].endpoint
    }

    /// Returns the lane for `row`, creating it if necessary, or `None` if the message does not belong in a queue.
    pub(super) fn assign_lane(
        &mut self,
        batch: &mut IndexBatch<'_>,
        row: &MessageEntry,
        destinations: &Destinations,
    ) -> Option<LaneNumber> {
        let mode = destinations.ordering_of(&row.destination);
        let ordering = mode.domain(row.ordering_key.as_deref()).for_class(row.queue_class);
        if !belongs_in_queue(row.state, ordering.is_ordered()) {
            return None;
        }
        let number = self.open_lane(batch, &LaneName::new(row.endpoint(), ordering), mode, destinations);
        // While a destination keeps failing, such recent lanes are searched first for a message that has not been
        // tried.
        self.mark_recent(number);
        Some(number)
    }

    /// Returns the named lane of a destination with the ordering `mode`, creating and registering it if necessary.
    pub(super) fn open_lane(
        &mut self,
        batch: &mut IndexBatch<'_>,
        name: &LaneName,
        mode: Ordering,
        destinations: &Destinations,
    ) -> LaneNumber {
        batch.set_ordering(&name.destination, mode);
        // The keys of an unknown destination must not evade the limits that it will have. An owned one has key lanes.
        let destination = destinations.get(&name.destination);
        let has_key_lanes = destination.map_or(name.destination.is_owned(), |destination| destination.has_key_lanes);
        let number = if has_key_lanes { batch.get_or_create_lane(name) } else { batch.get_or_overflow(name) };
        self.register(number, &batch.lane(number).name, destinations);
        number
    }

    /// Registers a lane with its limits, weight and gate. Idempotent.
    ///
    /// A lane with an unknown destination stays blocked until the destination is defined.
    pub(super) fn register(&mut self, number: LaneNumber, name: &LaneName, destinations: &Destinations) {
        match self.lanes.get(number.index()) {
            Some(state) if state.is_released => _ = self.remove_lane(number),
            Some(_) => return,
            None => {}
        }
        self.insert_lane(number, name, destinations);
    }

    /// Returns `true` for a lane of a tenant that was created at runtime, of a tenant's own destination or of a later
    /// connection. Their number is not bounded by the configuration, so they exist only while they are in use.
    pub(super) fn is_transient(&self, name: &LaneName) -> bool {
        name.destination.is_owned()
            || name.connection != ConnectionNumber::FIRST
            || !self.tenants.is_configured(&name.tenant)
    }

    /// Frees a lane's number for reuse, if the lane is unused and has no open circuit or backoff worth remembering. No
    /// message that has left its queue to await expiry may still refer to it.
    pub(super) fn release_if_unused(
        &mut self,
        batch: &mut IndexBatch<'_>,
        number: LaneNumber,
        destinations: &Destinations,
        permits: &ShardPermits,
        now: Timestamp,
    ) {
        let state = &self.lanes[number];
        let lane = batch.lane(number);
        // A reserved name is a pseudo-tenant that owns the notifications about a tenant. It is not in the directory,
        // but must not be taken for a deleted tenant.
        let is_served = lane.name.tenant.is_reserved() || self.tenants.serves(&lane.name.tenant);
        let is_deleted = self.is_transient(&lane.name) && !is_served;
        if is_deleted {
            // The lane will never be served, so nothing else would remove its stale entries.
            self.reconciliation.request_next(number);
        }
        if state.is_released || state.lane.is_busy() || !lane.is_empty() {
            return;
        }
        let is_healthy =
            matches!(self.circuit(number), Circuit::Closed { .. }) && self.throttled_until(number, now).is_none();
        let is_disposable = delivery_policy(destinations, &lane.name.destination).is_none()
            || is_deleted
            || (is_healthy && self.is_transient(&lane.name));
        if is_disposable {
            if let Some(stream) = self.remove_lane(number) {
                permits.unregister(&stream);
            }
            self.reconciliation.mark_complete(number);
            batch.release(number);
            // Lanes are indexed by number, so a placeholder keeps the slot until the number is reused.
            self.insert_lane(number, &RELEASED, destinations);
        }
    }

    /// See [`Endpoints::remove_lane`].
    fn remove_lane(&mut self, number: LaneNumber) -> Option<StreamSpec> {
        let endpoint = self.lane_endpoint(number);
        let stream = self.endpoints.remove_lane(endpoint, number);
        if self.endpoints.lanes(endpoint).is_empty() {
            self.deferred.remove(&endpoint);
        }
        stream
    }

    fn insert_lane(&mut self, number: LaneNumber, name: &LaneName, destinations: &Destinations) {
        let policy = delivery_policy(destinations, &name.destination);
        let class = name.ordering.class();
        // Only an unordered lane has a class, which says whether it is for bulk runs. A serial lane sends one message
        // at a time. The third kind is shared by the ordering keys that have got no lane of their own.
        let mut lane = match class {
            Some(class) => DestinationLane::unordered(class),
            None if name.ordering.is_serial() => DestinationLane::ordered(LaneLimits::ZERO),
            None => DestinationLane::new(LaneLimits::ZERO),
        };
        lane.set_limits(policy.map(|policy| policy.limits));
        // A destination that a tenant owns causes no warning, because its first messages often arrive just before this
        // host has loaded its definition.
        if policy.is_none() && !name.destination.is_owned() {
            tracing::warn!(destination = %name.destination, "messages are queued for an unknown destination");
        }
        let weight = policy.map_or(UNKNOWN_DESTINATION_WEIGHT, |policy| policy.weight);
        lane.set_gate(effective_gate(&self.gates, &self.tenants, name));
        let tenant_weight = self.tenants.weight(&name.tenant);
        let spec = StreamSpec {
            tenant: name.tenant.clone(),
            tenant_weight,
            destination: name.destination.clone(),
            destination_weight: weight,
        };
        let endpoint = self.endpoints.add_lane(number, class, spec, name.connection, circuit_policy(policy.as_ref()));
        self.endpoints.endpoint_mut(endpoint).set_limits(policy.map_or(LaneLimits::ZERO, |policy| policy.limits));
        let state = ScheduledLane {
            lane,
            endpoint,
            is_released: *name == *RELEASED,
            unserved_since: None,
            ready_since: None,
            deferred_head: None,
            tenant_id: self.tenants.id(&name.tenant),
        };
        match self.lanes.get_mut(number.index()) {
            Some(slot) => *slot = state,
            None => {
                assert_eq!(self.lanes.len(), number.index(), "lanes must be registered in order");
                self.lanes.push(state);
            }
        }
    }

    /// Recomputes the ready time and activation of every lane changed by `batch`.
    pub(super) fn refresh(&mut self, batch: &mut IndexBatch<'_>, now: Timestamp) -> Result<(), IndexError> {
        batch.update_offers()?;
        for number in batch.dirty_lanes() {
            self.refresh_shared_limits(batch, number, now);
        }
        for number in batch.dirty_lanes() {
            // A deferred lane gets another chance as soon as it has a new head.
            self.lanes[number].deferred_head.take_if(|head| batch.lane(number).head_id() != Some(*head));
            let blocked = self.lane_block_reason(number);
            let next = match blocked {
                // These reasons clear only when the lane changes, not with time.
                Some(
                    BlockReason::LaneClosed
                    | BlockReason::LanePaused
                    | BlockReason::OrderingHead
                    | BlockReason::Capability,
                ) => None,
                Some(_) | None => batch.lane(number).eligible_from(),
            };
            batch.set_ready(number, next);
            self.record_ready_time(number, next, now);
            match next {
                // Discovery has passed this position in the ready set, and would not find the lane.
                Some(at) if (at, number) <= self.cursor => match blocked {
                    Some(reason) => self.block(number, reason),
                    None => self.activate(number, now),
                },
                Some(_) | None => self.deactivate(number),
            }
        }
        Ok(())
    }

    /// Passes a change of an unordered lane on to its sibling, and to the limit that they share.
    fn refresh_shared_limits(&mut self, batch: &mut IndexBatch<'_>, number: LaneNumber, now: Timestamp) {
        if self.lanes[number].lane.class().is_none() {
            return;
        }
        let sibling = self.sibling(number);
        if let Some(sibling) = sibling {
            batch.mark_dirty(sibling);
        }
        let backlogs = [Some(number), sibling].map(|lane| lane.filter(|lane| batch.lane(*lane).has_rank_up_to(now)));
        // A limit that was raised for one burst may not suit the next, so it can fall back once nothing is due.
        if backlogs == [None; 2] {
            let endpoint = self.lane_endpoint(number);
            self.endpoints.endpoint_mut(endpoint).note_no_backlog();
        }
        for lane in backlogs.into_iter().flatten() {
            self.await_growth(lane);
        }
    }

    /// Activates lanes whose ready time is at or before `earliest`.
    pub(super) fn discover(&mut self, index: &Index, earliest: Timestamp) -> Discovery {
        // Rewind if the clock moved backwards, so that lanes are rediscovered when they become due again.
        self.cursor = self.cursor.min((earliest, LaneNumber(u32::MAX)));
        let page = index.ready(self.cursor, earliest, DISCOVERY_BATCH_MAX);
        for (_, number) in &page.items {
            // The lane may have an untried message, which the endpoint looks for while its destination keeps failing.
            if !index.lane(*number).is_head_retried() {
                self.mark_recent(*number);
            }
            match self.lane_block_reason(*number) {
                Some(reason) => self.block(*number, reason),
                None => self.activate(*number, earliest),
            }
        }
        self.cursor = match page.items.last() {
            Some(last) if page.has_more => *last,
            Some(_) | None => (earliest, LaneNumber(u32::MAX)),
        };
        if page.has_more { Discovery::Partial } else { Discovery::Complete { next_at: page.next_at } }
    }
}

/// Returns a lane's gate, which is at least paused while its tenant is not active, or while all work is held after a
/// restore of the database. A lane of timers, which are messages to the flows of a pack, is also paused while its
/// tenant no longer uses that pack.
fn effective_gate(gates: &Gates, tenants: &TenantDirectory, name: &LaneName) -> Gate {
    let is_postponed =
        tenants.postpones_messages(&name.tenant) || tenants.postpones_timers(&name.tenant, &name.destination);
    gates.for_lane(name).max(if is_postponed { Gate::Paused } else { Gate::Open })
}

/// Placeholder weight for an unknown destination, whose lanes are never served.
const UNKNOWN_DESTINATION_WEIGHT: u32 = 1;

/// Returns the circuit policy for a destination. The ramp-up ends at the destination's in-flight limit.
fn circuit_policy(policy: Option<&DeliveryPolicy>) -> CircuitPolicy {
    let ramp_messages = policy.map_or(CIRCUIT_POLICY.ramp_messages, |policy| policy.limits.messages.max(1));
    CircuitPolicy { ramp_messages, ..CIRCUIT_POLICY }
}
