//! Decides whether a Destination Lane may start an attempt.
//!
//! The timeline [claims](DestinationLane::claim) a [`Permit`] before it sends a message, and releases the permit when
//! the attempt ends.
//!
//! A lane shares the circuit breaker and backoff of its [`Endpoint`] with the other lanes of the same tenant and
//! destination. An *ordered* lane sends the messages of an ordering key one after another, and has its own in-flight
//! limits. The other messages use two *unordered* lanes, one for bulk runs and one for the rest, which take turns under
//! the endpoint's limits. The messages themselves are queued in the timeline's index.
//!
//! Invariants:
//! - No permit is issued beyond the message or byte limit.
//! - Every permit is returned exactly once, through [`DestinationLane::release`].
//! - An ordered lane has at most one unresolved claim. The successor waits for the outcome, even if the permit is
//!   released earlier.
//! - Closing or pausing a lane only stops new permits; queued messages stay queued.

use super::adaptive::{LimitReason, Load};
use super::block_reason::BlockReason;
use super::circuit::AttemptHealth;
use super::endpoint::{AttemptTicket, Endpoint, Pick};
use super::shared_limits::{Demand, SharedPermit};
use crate::model::destination::LaneLimits;
use crate::model::destination_lane::{Gate, LaneClass};
use crate::model::time::Timestamp;

/// A lane's permit for one attempt.
#[derive(Debug)]
#[must_use = "dropping a permit without releasing it leaks lane capacity"]
pub struct Permit {
    bytes: u64,
    ticket: AttemptTicket,
    shared: Option<SharedPermit>,
}

/// The part of a lane's limits that is taken by an attempt which another host may still be sending.
///
/// A lane belongs to a shard, which can move between hosts. It moves without waiting for its requests, so the new owner
/// *inherits* the attempts that have no outcome yet.
#[derive(Debug)]
#[must_use = "dropping a permit without releasing it leaks lane capacity"]
pub struct InheritedPermit {
    bytes: u64,
}

/// Gate, limits and in-flight counters of one lane.
#[derive(Debug)]
pub struct DestinationLane {
    gate: Gate,
    /// Whether this host can call the destination. It cannot if the destination is unknown or invalid here.
    capable: bool,
    ordered: bool,
    /// Set for an unordered lane, to which the limits of its endpoint apply instead of its own.
    class: Option<LaneClass>,
    /// Number of claimed messages whose outcome is not known yet.
    unresolved: u32,
    limits: LaneLimits,
    in_flight_messages: u32,
    in_flight_bytes: u64,
    /// Set when a message exceeds the remaining bytes. Blocks the lane until a permit is released.
    waiting_for_bytes: bool,
}

impl DestinationLane {
    /// Creates an open lane that has its own limits. That suits the overflow lane, which serves the ordering keys for
    /// which there is no room for a lane of their own. Its caller keeps each key in order, so it may send several
    /// messages at once.
    pub fn new(limits: LaneLimits) -> Self {
        Self {
            gate: Gate::Open,
            capable: true,
            ordered: false,
            class: None,
            unresolved: 0,
            limits,
            in_flight_messages: 0,
            in_flight_bytes: 0,
            waiting_for_bytes: false,
        }
    }

    /// Creates an open lane that sends one message at a time.
    pub fn ordered(limits: LaneLimits) -> Self {
        Self { ordered: true, ..Self::new(LaneLimits { messages: limits.messages.min(1), ..limits }) }
    }

    /// Creates an open lane that uses the [shared limits](Endpoint::shared_limits) of its endpoint.
    pub fn unordered(class: LaneClass) -> Self {
        Self { class: Some(class), ..Self::new(LaneLimits::ZERO) }
    }

    /// Returns the class of an unordered lane.
    pub fn class(&self) -> Option<LaneClass> {
        self.class
    }

    /// Replaces the in-flight limits. `None` means that this host cannot call the destination.
    ///
    /// Outstanding permits stay valid and count against the new limits.
    pub fn set_limits(&mut self, limits: Option<LaneLimits>) {
        self.capable = limits.is_some();
        self.limits = limits.unwrap_or(LaneLimits::ZERO);
        if self.ordered {
            self.limits.messages = self.limits.messages.min(1);
        }
        self.waiting_for_bytes = false;
    }

    /// Opens, pauses or closes the lane.
    pub fn set_gate(&mut self, gate: Gate) {
        self.gate = gate;
    }

    /// Returns the gate.
    pub fn gate(&self) -> Gate {
        self.gate
    }

    /// Returns the number of messages in flight.
    pub fn in_flight_messages(&self) -> u32 {
        self.in_flight_messages
    }

    /// Returns how many more messages the lane's limit allows in flight.
    pub fn available(&self, endpoint: &Endpoint) -> u32 {
        match self.class {
            Some(_) => endpoint.shared.available(),
            None if self.waiting_for_bytes => 0,
            None => self.limits.messages.saturating_sub(self.in_flight_messages),
        }
    }

    /// Returns the present limit on messages in flight, and why it has that value.
    pub fn limit(&self, endpoint: &Endpoint) -> (u32, LimitReason) {
        let reason = match self.class {
            Some(_) => return endpoint.shared.binding_limit(),
            None if self.ordered => LimitReason::Ordered,
            // Only the limit of the unordered lanes adapts to the API. An overflow lane stays at the initial value.
            None if self.limits.adaptive_max.is_some() => LimitReason::Initial,
            None => LimitReason::Configured,
        };
        (self.limits.messages, reason)
    }

    /// Returns the number of bytes in flight.
    pub fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Acquires a permit for a message.
    ///
    /// # Errors
    ///
    /// The reason why the lane or its endpoint is blocked. A message that does not fit the limit on bytes or writes
    /// gets [`BlockReason::LaneFull`], and leaves the lane waiting for room.
    pub fn claim(
        &mut self,
        endpoint: &mut Endpoint,
        pick: Pick,
        demand: Demand,
        now: Timestamp,
    ) -> Result<Permit, BlockReason> {
        if self.local_block_reason(endpoint).is_some() || endpoint.room(pick, now) == 0 {
            return Err(self.block_reason(endpoint, now).unwrap_or(BlockReason::LaneFull));
        }
        let accounted_bytes = self.accounted_bytes(demand.bytes);
        let fits = match self.class {
            Some(_) => endpoint.shared.make_room(demand),
            None => {
                self.waiting_for_bytes = self.in_flight_bytes + accounted_bytes > self.limits.bytes;
                !self.waiting_for_bytes
            }
        };
        if !fits {
            return Err(BlockReason::LaneFull);
        }
        let ticket = endpoint.begin(pick, now)?;
        let shared = self.class.map(|class| endpoint.shared.take(class, demand, now));
        // The endpoint's circuit, or its cap on a backlog that keeps failing, stops attempts before the shared limit is
        // reached. An adaptive limit judges itself only while it is in full use, so it has to be told.
        if shared.is_some() && endpoint.room(pick, now) == 0 {
            endpoint.shared.note_saturated(now);
        }
        // If this attempt has filled a limit that may grow already, the next message need not be queued for that.
        if shared.is_some() {
            endpoint.grow(now);
        }
        self.in_flight_messages += 1;
        self.unresolved += 1;
        self.in_flight_bytes += accounted_bytes;
        Ok(Permit { bytes: accounted_bytes, ticket, shared })
    }

    /// Releases a permit, and reports the attempt's result to the endpoint's circuit and limit.
    pub fn release(
        &mut self,
        endpoint: &mut Endpoint,
        permit: Permit,
        health: AttemptHealth,
        load: Load,
        now: Timestamp,
    ) {
        assert!(
            self.in_flight_messages > 0 && self.in_flight_bytes >= permit.bytes,
            "permit was not issued by this lane"
        );
        self.in_flight_messages -= 1;
        self.in_flight_bytes -= permit.bytes;
        self.waiting_for_bytes = false;
        if let Some(shared) = permit.shared {
            endpoint.release_shared(shared, &permit.ticket, load, now);
        }
        endpoint.end(&permit.ticket, health, now);
    }

    /// Undoes the claim that was just made, because the host has no capacity for it.
    ///
    /// The lane stays first in the alternation of the two unordered lanes. Otherwise the other lane would get every
    /// permit of an endpoint that can hold only one.
    pub fn withdraw(&mut self, endpoint: &mut Endpoint, permit: Permit, now: Timestamp) {
        if let Some(shared) = &permit.shared {
            endpoint.shared.restore_order(shared);
        }
        self.release(endpoint, permit, AttemptHealth::NotCalled, Load::Unknown, now);
        self.resolve_claim();
    }

    /// Registers an attempt that the shard's previous owner has started, and may still be sending. An ordered lane must
    /// not send the next message until that one is resolved.
    ///
    /// It counts against the limits even if it exceeds them. It tells the circuit nothing, because the other host sees
    /// its result.
    pub fn inherit_claim(&mut self, endpoint: &mut Endpoint, bytes: u32) -> InheritedPermit {
        let bytes = u64::from(bytes);
        self.unresolved += 1;
        self.in_flight_messages += 1;
        self.in_flight_bytes += bytes;
        if self.class.is_some() {
            endpoint.shared.inherit(bytes);
        }
        InheritedPermit { bytes }
    }

    /// Releases the permit of an inherited attempt that has ended.
    pub fn release_inherited(&mut self, endpoint: &mut Endpoint, permit: InheritedPermit) {
        self.in_flight_messages -= 1;
        self.in_flight_bytes -= permit.bytes;
        self.waiting_for_bytes = false;
        if self.class.is_some() {
            endpoint.shared.release_inherited(permit.bytes);
        }
    }

    /// Records that the outcome of a claimed or inherited message is known.
    pub fn resolve_claim(&mut self) {
        self.unresolved = self.unresolved.checked_sub(1).expect("lane should have an unresolved claim");
    }

    /// Returns `true` if the lane has unresolved claims.
    pub fn is_busy(&self) -> bool {
        self.unresolved > 0
    }

    /// Returns the reason that blocks the whole lane at `now`. Even with `None`, a large message may not fit.
    pub fn block_reason(&self, endpoint: &Endpoint, now: Timestamp) -> Option<BlockReason> {
        [self.local_block_reason(endpoint), endpoint.block_reason(now)].into_iter().flatten().min()
    }

    /// Like [`Self::block_reason`], but ignores the circuit and the backoff.
    pub fn local_block_reason(&self, endpoint: &Endpoint) -> Option<BlockReason> {
        match self.gate {
            Gate::Closed => return Some(BlockReason::LaneClosed),
            Gate::Paused => return Some(BlockReason::LanePaused),
            Gate::Open => {}
        }
        if self.ordered && self.unresolved > 0 {
            return Some(BlockReason::OrderingHead);
        }
        if !self.capable {
            return Some(BlockReason::Capability);
        }
        (self.available(endpoint) == 0).then_some(BlockReason::LaneFull)
    }

    /// Caps a message's size at the lane limit, so that an oversized message can still be sent on its own.
    fn accounted_bytes(&self, bytes: u32) -> u64 {
        u64::from(bytes).min(self.limits.bytes)
    }
}

#[cfg(test)]
mod tests;
