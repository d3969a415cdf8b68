//! Claims messages, which takes them from their queues with the permits to send them, and hands them to the publisher.
//!
//! The session calls [`Claimer::turn`] when queued messages may be due, and [`Claimer::claim_steps`] when runs ask to
//! send new steps without queueing them. Claiming backs off while Publish Admission fails.
//!
//! A lane is *active* while it is in the round robin that chooses the next lane. `now` is an interval that contains the
//! true time. Due times are compared with its earlier bound, so that nothing is sent early, and the publisher gets the
//! later one, so that nothing is sent after its expiry.

use std::time::Duration;

use forebay_core::lanes::{Amount, POLL_INTERVAL, ResourcePressure, WorkClass};
use forebay_core::model::destination::Destinations;
use forebay_core::model::retry::Backoff;
use forebay_store::{ShardId, ShardLease};
use tokio::sync::mpsc;

use super::queues::Queues;
use super::time::WorkTimer;
use crate::claims::{ClaimTurn, Claims, SettlementSummary, TurnEnd};
use crate::clock::Interval;
use crate::context::ShardContext;
use crate::database::IndexError;
use crate::schedule::Discovery;
use forebay_publisher::{PermitRequest, SendDeadline, Settlement, ShardPermits, TimeUpperBound};

/// Estimated memory per claim, including publisher state but not the message body.
pub(super) const CLAIM_BYTES: usize = 1_024;

/// Bounds of the claim backoff after the store fails to admit a message.
const ADMISSION_BACKOFF: Duration = Duration::from_millis(50);
const ADMISSION_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Decides when and how much to claim.
pub(super) struct Claimer<'s> {
    ctx: &'s ShardContext,
    settlement_tx: mpsc::Sender<Settlement>,
    /// This shard's access to the host's limit on messages in flight, which all shards share.
    pub(super) permits: ShardPermits,
    /// Whether the last turn left an endpoint waiting for one of those permits.
    has_waiters: bool,
    /// Schedules the next turn. Deferred while admissions fail.
    pub(super) timer: WorkTimer,
    admission_backoff: Backoff,
    /// Whether a turn has run with active lanes.
    has_claimed: bool,
}

impl<'s> Claimer<'s> {
    pub(super) fn new(shard: ShardId, ctx: &'s ShardContext, settlement_tx: mpsc::Sender<Settlement>) -> Self {
        Self {
            ctx,
            settlement_tx,
            permits: ctx.publisher.shard_permits(shard, ctx.options.shard_weights.get(&shard).copied().unwrap_or(1)),
            has_waiters: false,
            timer: WorkTimer::new(),
            admission_backoff: Backoff::new(ADMISSION_BACKOFF, ADMISSION_BACKOFF_MAX),
            has_claimed: false,
        }
    }

    /// Claims due messages and returns their count and total size.
    pub(super) fn turn(
        &mut self,
        queues: &mut Queues,
        pressure: &ResourcePressure,
        lease: ShardLease,
        send_deadline: SendDeadline,
        now: Interval,
    ) -> Result<Amount, IndexError> {
        // A step's retry gives up its place in the queue during its backoff. It gets the place back here, before
        // anything is claimed, so that the steps of younger runs do not overtake it.
        queues.restore_ranks(now)?;
        self.activate_due_lanes(queues, now);
        self.follow_peers(queues);
        queues.claims.set_limit(self.limit(&queues.claims, pressure));
        if queues.schedule.is_idle() && !queues.schedule.endpoints.has_waiters() {
            return Ok(Amount::default());
        }
        let ctx = self.ctx;
        if !self.has_claimed {
            self.has_claimed = true;
            // Start at a random lane, so that frequent ownership changes do not favor the same lanes.
            queues.schedule.randomize_start(u64::from(ctx.env.id_entropy()[0]));
        }
        let clock = &*ctx.env.clock;
        let deadline = clock.monotonic() + ctx.work.share(WorkClass::DueScheduler).turn_time;
        let is_timed_out = || clock.monotonic() >= deadline;
        let (end, pending) = queues.update(now.earliest, |batch, schedule, claims| {
            let mut turn = ClaimTurn::new(batch, schedule, &self.permits, now);
            let end = claims.pick(&mut turn, is_timed_out)?;
            Ok((end, turn.pending))
        })?;
        // The turn's budget ran out with lanes left to serve. They continue after the session's other work.
        if end == TurnEnd::Preempted {
            self.timer.wake_now();
        }
        self.has_waiters = queues.schedule.endpoints.has_waiters();
        if self.has_waiters {
            // The shard is notified when a permit is released. A permit also becomes available if another shard cancels
            // its request, or leaves a granted permit unused for too long, and only polling detects that.
            self.timer.wake_by(now.earliest + POLL_INTERVAL);
        }
        let bytes = pending.iter().map(|pending| pending.message.bytes as usize).sum();
        let claimed = Amount { records: pending.len(), bytes };
        if claimed.records > 0 {
            let messages = queues.claims.activate(pending);
            let latest = TimeUpperBound::new(now.latest, now.at);
            ctx.publisher.publish(lease, send_deadline, messages, latest, self.settlement_tx.clone());
        }
        Ok(claimed)
    }

    /// Replies to the runs that have `arrived` with new steps. Returns the number of claims.
    ///
    /// A step is claimed only if its lane could send it right now. A run that gets no reply stores its steps as
    /// ordinary messages. `reusable` names the permits of the run's previous steps, which have been answered, so that
    /// the new steps can take them over.
    pub(super) fn claim_steps(
        &mut self,
        queues: &mut Queues,
        arrived: Vec<PermitRequest>,
        destinations: &Destinations,
        pressure: &ResourcePressure,
        (lease, send_deadline): (ShardLease, &SendDeadline),
        now: Interval,
    ) -> Result<usize, IndexError> {
        let publisher = &self.ctx.publisher;
        self.follow_peers(queues);
        if queues.restore_ranks(now)? {
            // A retry that has got its place back may now be first in its lane, so the next turn must look at that lane
            // again.
            self.timer.wake_now();
        }
        queues.claims.set_limit(self.limit(&queues.claims, pressure));
        let (replies, mut pending) = queues.update(now.earliest, |batch, schedule, claims| {
            let mut turn = ClaimTurn::new(batch, schedule, &self.permits, now);
            // The channel of each run that has got something, and how many of the pending claims are its own.
            let mut replies = Vec::new();
            for PermitRequest { class, steps, reusable, reply } in arrived {
                if reply.is_closed() {
                    continue;
                }
                let before = turn.pending.len();
                claims.claim_direct(&mut turn, destinations, class, steps, &reusable);
                if turn.pending.len() > before {
                    replies.push((reply, turn.pending.len() - before));
                }
            }
            Ok((replies, turn.pending))
        })?;
        let claimed = pending.len();
        let latest = TimeUpperBound::new(now.latest, now.at);
        for (reply, count) in replies {
            let steps = queues.claims.activate(pending.drain(..count).collect());
            // If the run has stopped waiting, the claims are dropped, which releases them.
            _ = reply.send(publisher.claim_steps(lease, send_deadline, steps, latest, &self.settlement_tx));
        }
        Ok(claimed)
    }

    /// Passes on what the last heartbeat has learned about the other hosts.
    fn follow_peers(&self, queues: &mut Queues) {
        queues.schedule.peers = self.ctx.reports.peers.latest();
    }

    /// Activates the lanes that are due at `now` and schedules the next claim turn.
    fn activate_due_lanes(&mut self, queues: &mut Queues, now: Interval) {
        let discovery = queues.schedule.discover(&queues.index, now.earliest);
        queues.schedule.wake(now.earliest);
        match discovery {
            Discovery::Partial => self.timer.wake_now(),
            Discovery::Complete { next_at } => {
                self.timer.wake_at([next_at, queues.schedule.endpoints.next_resume_at()].into_iter().flatten().min());
            }
        }
    }

    /// Backs off while the store fails to admit messages.
    ///
    /// `summary` covers a batch of settlements.
    pub(super) fn record_settlements(&mut self, summary: &SettlementSummary, monotonic: Duration) {
        if summary.admission_failed {
            self.timer.defer(monotonic + self.admission_backoff.next_delay());
        } else {
            self.admission_backoff.reset();
        }
    }

    /// Waits until a permit may be available. Never completes if no message needs one.
    pub(super) async fn permit_released(&self) {
        if self.has_waiters { self.permits.notified().await } else { std::future::pending().await }
    }

    /// Leaves the permit wait queues, so that other shards do not wait for this one.
    pub(super) fn cancel_waits(&mut self) {
        self.permits.cancel_waits();
    }

    /// Returns `true` if the shard, the host or the store cannot accept another claim.
    pub(super) fn is_at_capacity(&self, claims: &Claims, pressure: &ResourcePressure, monotonic: Duration) -> bool {
        let can_claim = claims.has_capacity(0) && self.limit(claims, pressure) > 0;
        !can_claim || (self.has_waiters && self.permits.is_saturated()) || self.timer.is_deferred(monotonic)
    }

    /// Returns the number of active claims that the work plan and backpressure allow.
    ///
    /// The work plan gives claiming a fixed part of the shard's memory. Claims that ended without a known outcome stay
    /// in memory until their rows have been read, so they are subtracted from it.
    fn limit(&self, claims: &Claims, pressure: &ResourcePressure) -> usize {
        let unresolved = Amount::from_records(claims.unrecorded(), CLAIM_BYTES);
        let available = self.ctx.work.available(WorkClass::DueScheduler, unresolved);
        available.records.min(available.bytes / CLAIM_BYTES).min(pressure.claims_max(self.ctx.options.claimed_max))
    }
}
