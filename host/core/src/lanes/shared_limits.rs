//! The in-flight limits that the two unordered Destination Lanes of one tenant and destination share.
//!
//! An unordered lane may send many messages at once. The limits are part of an [`Endpoint`](super::Endpoint). A lane
//! takes a permit from them for each attempt. The limit on messages is either configured, or *adaptive*, which means
//! that it follows the API's latency and errors.
//!
//! The messages of bulk runs have a lane of their own, so that their backlog delays no other message. That must not
//! double the load on the destination, so both lanes count against one limit. If both have messages, the next permit
//! goes to the one that holds fewer, and they alternate if they hold equally many.
//!
//! An adaptive limit has a second one within it, which counts and learns from writes alone. An API often takes far more
//! reads than writes, and a write that times out in its queue may take effect twice.
//!
//! The round robin cannot divide the permits between the two lanes, because most steps are direct and never pass
//! through it. A write that waits for its limit blocks the reads behind it, so that limit falls below the initial one
//! only together with the overall limit. Otherwise a few writes that hang would stop all reads.

use std::time::Duration;

use super::adaptive::{AdaptiveLimit, LimitReason, LimitTicket, Load};
use super::circuit::AttemptKind;
use crate::model::destination::LaneLimits;
use crate::model::destination_lane::LaneClass;
use crate::model::time::Timestamp;

/// The limits grow by the clock only while writes have at least this timeout. With a shorter one, hundreds of them would
/// time out at an API that has merely slowed down.
const FAST_WRITE_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// What one attempt needs of a lane's limits.
#[derive(Debug, Clone, Copy)]
pub struct Demand {
    /// Size of the body and the headers.
    pub bytes: u32,
    /// Whether it changes nothing at the destination.
    pub is_read: bool,
    /// Whether it is a message and not a step. A message is repeated after its timeout, so it ends a fast start.
    pub is_message: bool,
}

/// The limits of an endpoint's unordered lanes, and what is in flight in each.
#[derive(Debug)]
pub struct SharedLimits {
    limits: LaneLimits,
    /// The adaptive limits on all messages and on writes. They apply only if `limits.adaptive_max` is set.
    adaptive: AdaptiveLimit,
    adaptive_writes: AdaptiveLimit,
    /// The messages in flight, indexed by [`LaneClass`].
    messages: [u32; 2],
    /// The attempts that other hosts may still be sending. See `inherit`.
    inherited: u32,
    writes: u32,
    bytes: u64,
    /// Set when a message exceeds the remaining bytes or writes. Blocks both lanes until a permit is released.
    is_waiting_for_room: bool,
    /// The lane that got the latest permit.
    served_last: LaneClass,
}

/// One attempt's part of the limits.
#[derive(Debug)]
pub(super) struct SharedPermit {
    class: LaneClass,
    bytes: u64,
    is_write: bool,
    ticket: Option<LimitTicket>,
    write_ticket: Option<LimitTicket>,
    /// The lane that got the previous permit, for [`SharedLimits::restore_order`].
    served_before: LaneClass,
}

impl SharedLimits {
    /// Creates limits that admit nothing.
    pub(super) fn new() -> Self {
        Self {
            limits: LaneLimits::ZERO,
            adaptive: AdaptiveLimit::new(0, 0),
            adaptive_writes: AdaptiveLimit::new(0, 0),
            messages: [0; 2],
            inherited: 0,
            writes: 0,
            bytes: 0,
            is_waiting_for_room: false,
            served_last: LaneClass::Bulk,
        }
    }

    /// Replaces the limits. What is in flight counts against the new ones.
    pub(super) fn set(&mut self, limits: LaneLimits) {
        if self.limits != limits {
            self.limits = limits;
            self.is_waiting_for_room = false;
            self.forget_api();
        }
    }

    /// Returns an adaptive limit to its initial value, because the limits or the server behind the destination have
    /// changed.
    pub(super) fn forget_api(&mut self) {
        let LaneLimits { messages, adaptive_max, .. } = self.limits;
        self.adaptive.restart(messages, adaptive_max.unwrap_or(messages));
        self.adaptive_writes.restart(messages, adaptive_max.unwrap_or(messages));
    }

    /// Returns the present limit on messages, and why it has that value.
    pub fn limit(&self) -> (u32, LimitReason) {
        if self.is_adaptive() { self.adaptive.get() } else { (self.limits.messages, LimitReason::Configured) }
    }

    /// Returns how many of those messages may be writes, and why.
    pub fn write_limit(&self) -> (u32, LimitReason) {
        let (limit, reason) = self.limit();
        let (adapted, write_reason) = self.adaptive_writes.get();
        // A write that has no room blocks the reads behind it. The write limit therefore falls below the initial limit
        // only together with the overall one, or a few writes that hang would stop all reads.
        let write_limit = adapted.max(self.limits.messages);
        if self.is_adaptive() && write_limit < limit { (write_limit, write_reason) } else { (limit, reason) }
    }

    /// Returns the limit on writes while that has been reached, and otherwise the limit on all messages.
    pub(super) fn binding_limit(&self) -> (u32, LimitReason) {
        if self.has_room_for_write() { self.limit() } else { self.write_limit() }
    }

    fn has_room_for_write(&self) -> bool {
        let (limit, _reason) = self.write_limit();
        self.writes < limit
    }

    pub(super) fn is_adaptive(&self) -> bool {
        self.limits.adaptive_max.is_some()
    }

    /// Returns how many more messages may be in flight.
    pub fn available(&self) -> u32 {
        if self.is_waiting_for_room {
            return 0;
        }
        let (limit, _reason) = self.limit();
        // Inherited attempts count only against a configured limit. Each host finds its own adaptive limit, and the
        // previous owner's may have been many times the initial one, so its attempts would block a healthy lane for as
        // long as they take.
        let inherited = if self.is_adaptive() { 0 } else { self.inherited };
        limit.saturating_sub(self.in_flight() + inherited)
    }

    /// Returns the lane that gets the next permit if both have a message.
    pub fn next_class(&self) -> LaneClass {
        let [regular, bulk] = self.messages;
        let is_regular_next = regular < bulk || (regular == bulk && self.served_last == LaneClass::Bulk);
        if is_regular_next { LaneClass::Regular } else { LaneClass::Bulk }
    }

    /// Returns `true` if a message fits. If it does not, no other is admitted until a permit is released, so that small
    /// messages or reads in the other lane cannot keep taking the room that it needs.
    pub(super) fn make_room(&mut self, demand: Demand) -> bool {
        self.is_waiting_for_room |= self.bytes + self.accounted_bytes(demand.bytes) > self.limits.bytes;
        self.is_waiting_for_room |= !demand.is_read && !self.has_room_for_write();
        self.available() > 0
    }

    /// Takes a permit, for which the caller has [made room](Self::make_room).
    pub(super) fn take(&mut self, class: LaneClass, demand: Demand, now: Timestamp) -> SharedPermit {
        let bytes = self.accounted_bytes(demand.bytes);
        let is_write = !demand.is_read;
        self.messages[class as usize] += 1;
        self.writes += u32::from(is_write);
        self.bytes += bytes;
        let served_before = std::mem::replace(&mut self.served_last, class);
        if demand.is_message {
            self.forfeit_record();
        }
        let in_flight = self.in_flight();
        let ticket = self.is_adaptive().then(|| self.adaptive.begin(in_flight, now));
        let write_ticket = (self.is_adaptive() && is_write).then(|| self.adaptive_writes.begin(self.writes, now));
        SharedPermit { class, bytes, is_write, ticket, write_ticket, served_before }
    }

    /// Undoes the effect of the latest permit on the alternation of the two lanes.
    ///
    /// A lane takes this permit before it asks for the host's capacity, and gives it back if there is none. That must
    /// not use up its turn, or the other lane would get every permit of an endpoint that can hold only one.
    pub(super) fn restore_order(&mut self, permit: &SharedPermit) {
        self.served_last = permit.served_before;
    }

    /// Gives back a permit, and tells the adaptive limits what the attempt has shown about the API's `load`.
    pub(super) fn release(&mut self, permit: SharedPermit, attempt: AttemptKind, load: Load, now: Timestamp) {
        self.messages[permit.class as usize] -= 1;
        self.writes -= u32::from(permit.is_write);
        self.bytes -= permit.bytes;
        self.is_waiting_for_room = false;
        for (limit, ticket) in [(&mut self.adaptive, permit.ticket), (&mut self.adaptive_writes, permit.write_ticket)] {
            let Some(ticket) = ticket else { continue };
            match attempt {
                AttemptKind::Ordinary => limit.end(ticket, load, now),
                // The few probes cannot overload a destination, so a failed probe indicates an outage and is no reason
                // for a lower limit.
                AttemptKind::Probe => limit.end_probe(ticket, load, now),
            }
        }
        if permit.is_write && matches!(load, Load::Answered { timeout, .. } if timeout < FAST_WRITE_TIMEOUT_MIN) {
            self.forfeit_record();
        }
    }

    /// Notes that the endpoint allows no more attempts of some kind although this limit may have room, as when it
    /// restricts a backlog that keeps failing.
    ///
    /// An adaptive limit that has been lowered is judged only once it is in full use. This counts as full use, because
    /// the limit might otherwise never be reached.
    pub(super) fn note_saturated(&mut self, now: Timestamp) {
        self.adaptive.note_saturated(now);
        self.adaptive_writes.note_saturated(now);
    }

    /// Returns when the clock will next raise an adaptive limit.
    pub fn grows_at(&self) -> Option<Timestamp> {
        self.adaptive.grows_at().into_iter().chain(self.adaptive_writes.grows_at()).min()
    }

    /// Raises the adaptive limits for which that is due.
    pub(super) fn grow(&mut self, now: Timestamp) {
        for limit in [&mut self.adaptive, &mut self.adaptive_writes] {
            self.is_waiting_for_room &= !limit.grow(now);
        }
    }

    /// Keeps the adaptive limits from growing by the clock until the API has earned that again.
    pub(super) fn forfeit_record(&mut self) {
        self.adaptive.forfeit_record();
        self.adaptive_writes.forfeit_record();
    }

    /// Notes that no message waits. A raised limit that is hardly in use then returns to its initial value.
    pub(super) fn note_no_backlog(&mut self) {
        self.adaptive.note_no_backlog(self.in_flight());
        self.adaptive_writes.note_no_backlog(self.writes);
    }

    /// Counts an attempt that another host has started, until `release_inherited` reports its end.
    ///
    /// The lanes belong to a shard. A shard moves without waiting for its requests, so the new owner finds attempts in
    /// the database that its previous owners may still be sending. They load the destination like any others.
    pub(super) fn inherit(&mut self, bytes: u64) {
        self.inherited += 1;
        self.bytes += bytes;
    }

    pub(super) fn release_inherited(&mut self, bytes: u64) {
        self.inherited -= 1;
        self.bytes -= bytes;
        self.is_waiting_for_room = false;
    }

    fn in_flight(&self) -> u32 {
        self.messages.iter().sum()
    }

    /// Caps a message's size at the limit, so that an oversized message can still be sent on its own.
    fn accounted_bytes(&self, bytes: u32) -> u64 {
        u64::from(bytes).min(self.limits.bytes)
    }
}
