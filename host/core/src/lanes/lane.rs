//! Admission state of a Destination Lane.
//!
//! A lane has its own gate and in-flight limits, and shares the circuit and backoff of its [`Endpoint`]. Unlike a shard
//! it has no owner. Its messages are queued in the timeline's index, not here.
//!
//! Invariants:
//! - No permit is issued beyond the message or byte limit.
//! - Every permit is returned exactly once, through [`DestinationLane::release`].
//! - An ordered lane has at most one unresolved claim. The successor waits for the outcome, even if the permit is
//!   released earlier.
//! - Closing or pausing a lane only stops new permits; queued messages stay queued.

use super::block_reason::BlockReason;
use super::circuit::AttemptHealth;
use super::endpoint::{AttemptTicket, Endpoint, Pick};
use crate::model::destination::LaneLimits;
use crate::model::destination_lane::Gate;
use crate::model::time::Timestamp;

/// A lane's permit for one attempt.
#[derive(Debug)]
#[must_use = "dropping a permit without releasing it leaks lane capacity"]
pub struct Permit {
    bytes: u64,
    ticket: AttemptTicket,
}

/// Gate, limits and in-flight counters of one lane.
#[derive(Debug)]
pub struct DestinationLane {
    gate: Gate,
    /// Whether this host can call the destination.
    capable: bool,
    ordered: bool,
    /// Number of claimed messages whose outcome is not known yet.
    unresolved: u32,
    limits: LaneLimits,
    in_flight_messages: u32,
    in_flight_bytes: u64,
    /// Set when a message exceeds the remaining bytes. Blocks the lane until a permit is released.
    waiting_for_bytes: bool,
}

impl DestinationLane {
    /// Creates an open, unordered lane.
    pub fn new(limits: LaneLimits) -> Self {
        Self {
            gate: Gate::Open,
            capable: true,
            ordered: false,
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

    /// Replaces the in-flight limits. `None` means that this host cannot call the destination.
    ///
    /// Outstanding permits stay valid and count against the new limits.
    pub fn set_limits(&mut self, limits: Option<LaneLimits>) {
        let LaneLimits { messages, bytes } = limits.unwrap_or(LaneLimits { messages: 0, bytes: 0 });
        self.capable = limits.is_some();
        self.limits = LaneLimits { messages: if self.ordered { messages.min(1) } else { messages }, bytes };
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
    pub fn available(&self) -> u32 {
        self.limits.messages.saturating_sub(self.in_flight_messages)
    }

    /// Returns the number of bytes in flight.
    pub fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Acquires a permit for a message of size `bytes`, or returns the reason why it is blocked.
    pub fn claim(
        &mut self,
        endpoint: &mut Endpoint,
        pick: Pick,
        bytes: u32,
        now: Timestamp,
    ) -> Result<Permit, BlockReason> {
        let bytes = self.accounted_bytes(bytes);
        if self.local_block_reason().is_some() || endpoint.room(pick, now) == 0 {
            return Err(self.block_reason(endpoint, now).unwrap_or(BlockReason::LaneFull));
        }
        if self.in_flight_bytes + bytes > self.limits.bytes {
            self.waiting_for_bytes = true;
            return Err(BlockReason::LaneFull);
        }
        let ticket = endpoint.begin(pick, now)?;
        self.in_flight_messages += 1;
        self.unresolved += 1;
        self.in_flight_bytes += bytes;
        Ok(Permit { bytes, ticket })
    }

    /// Releases a permit and reports the attempt's result to the endpoint's circuit.
    pub fn release(&mut self, endpoint: &mut Endpoint, permit: Permit, health: AttemptHealth, now: Timestamp) {
        assert!(
            self.in_flight_messages > 0 && self.in_flight_bytes >= permit.bytes,
            "permit was not issued by this lane"
        );
        self.in_flight_messages -= 1;
        self.in_flight_bytes -= permit.bytes;
        self.waiting_for_bytes = false;
        endpoint.end(&permit.ticket, health, now);
    }

    /// Registers an unresolved claim left by the shard's previous owner.
    pub fn inherit_claim(&mut self) {
        self.unresolved += 1;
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
        [self.local_block_reason(), endpoint.block_reason(now)].into_iter().flatten().min()
    }

    /// Like [`Self::block_reason`], but ignores the endpoint.
    pub fn local_block_reason(&self) -> Option<BlockReason> {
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
        (self.waiting_for_bytes || self.in_flight_messages >= self.limits.messages).then_some(BlockReason::LaneFull)
    }

    /// Caps a message's size at the lane limit, so that an oversized message can still be sent on its own.
    fn accounted_bytes(&self, bytes: u32) -> u64 {
        u64::from(bytes).min(self.limits.bytes)
    }
}

#[cfg(test)]
mod tests;
