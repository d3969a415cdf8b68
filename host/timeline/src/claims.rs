//! Claims due messages for the publisher, and tracks each claim until its outcome is known.
//!
//! The `Schedule` serves the lanes round robin, and the publisher sends what has been claimed.
//!
//! The session calls [`Claims::pick`] to claim, [`Claims::settle`] with the publisher's reports, and [`Claims::apply`]
//! with each row of the feed. A claim takes a permit of its lane's limit and one of the host's in-flight limit, and
//! moves the message from its queue to the in-flight set. It is reversible. Only Publish Admission counts as an
//! attempt. If no permit is available, the message stays queued and its lane keeps its turn.
//!
//! - A claim is *active* until the publisher settles it, regardless of feed updates.
//! - It is *unresolved* if it settled without a known outcome. Its row then has to be read from the store.
//! - It is *inherited* if it is unresolved and this session has not made it. Its request may still be in flight, on
//!   this host or another, so it counts against its lane's limits, but not against the shard's, which other lanes
//!   share.
//! - It is *superseded* once the feed delivers a newer row for the message. Its settlement then no longer affects the
//!   message's index entry.
//! - A [`direct`] claim is for a flow's step that bypasses the queue, and has no index entry at all.

mod direct;
mod retries;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use forebay_core::lanes::{AttemptHealth, InheritedPermit, Load, Offer, Permit, Turn, message_cost};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{AfterAttempt, MessageEntry, MessageState};
use forebay_core::model::time::Timestamp;
use forebay_store::Backoff;
use forebay_tenants::Postponement;

use self::retries::RetryRanks;
use super::clock::{EXPIRY_RECHECK, Interval};
use super::database::IndexError;
use super::index::{Index, IndexBatch};
use super::keys::{ClaimKey, LaneNumber};
use super::schedule::{self, Choice, Schedule};
use super::values::{self, Entry};
use forebay_publisher::{ClaimKind, ClaimResult, ClaimedMessage, InFlightPermit, ServiceGap, Settlement, ShardPermits};

/// A tenant may take its guaranteed share even when a shard is at its claim limit. The shard's claims never exceed this
/// multiple of the limit.
pub(super) const OVERDRAFT_MAX: usize = 4;
/// The longest time for which a message is [postponed](ClaimResult::Postponed).
const POSTPONEMENT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Claim {
    entry: Entry,
    /// Epoch of the owner that made the claim.
    epoch: u64,
    superseded: bool,
    /// Claim time. Inherited claims use the message's eligibility time instead.
    claimed_at: Timestamp,
    /// For how long its lane had waited to be served by then. The host measures these waits to check its fairness.
    lane_wait: Duration,
    state: ClaimState,
}

#[derive(Debug)]
enum ClaimState {
    /// The publisher has not settled the claim. If the message is a step of a run, the run can receive the response
    /// before that, and its next step can take over the lane permit, which is then `None`.
    Active(Option<Permit>),
    /// The claim settled without a known outcome.
    Unresolved,
    /// The attempt was found in the store or in the index.
    Inherited(InheritedPermit),
}

/// The claim of a step that has no message. It is active for as long as it exists.
#[derive(Debug)]
struct DirectClaim {
    lane: LaneNumber,
    /// `None` once the run's next step has taken it over.
    permit: Option<Permit>,
}

/// What a settlement gives back to the lane of its claim.
struct Settled {
    lane: LaneNumber,
    /// `None` if the run's next step has taken it over.
    permit: Option<Permit>,
}

#[derive(Debug)]
enum NewClaim {
    Queued(Claim),
    Direct(DirectClaim),
}

impl Claim {
    fn new(entry: Entry, epoch: u64, claimed_at: Timestamp, state: ClaimState) -> Self {
        Self { entry, epoch, superseded: false, claimed_at, lane_wait: Duration::ZERO, state }
    }

    fn is_active(&self) -> bool {
        matches!(self.state, ClaimState::Active(_))
    }
}

/// The bounded set of a shard's outstanding claims.
pub(super) struct Claims {
    claims: HashMap<ClaimKey, Claim>,
    direct: HashMap<MessageId, DirectClaim>,
    /// Number of unresolved claims.
    unresolved: usize,
    /// How many of those are inherited.
    inherited: usize,
    /// Last key returned by `next_unresolved`.
    resolve_cursor: Option<ClaimKey>,
    /// Bound on the claims that are not inherited. It exceeds `limit` by the overdraft that `OVERDRAFT_MAX` allows.
    max: usize,
    /// Number of active claims that the tenants currently share.
    limit: usize,
    /// The places in their queues that retried steps get back once their backoff has ended.
    retry_ranks: RetryRanks,
}

/// A claim that has not been committed to the index yet.
///
/// It already holds its permits. If the commit fails, they are released when the session ends.
#[derive(Debug)]
pub(super) struct PendingClaim {
    pub message: ClaimedMessage,
    in_flight_permit: InFlightPermit,
    claim: NewClaim,
}

/// Action to take on a message's index entry when its claim finishes.
#[derive(Debug, Clone, Copy)]
enum Disposition {
    /// Remove the entry. If the message is still live, the feed adds it again.
    Remove,
    /// Requeue the message, which was not attempted.
    RequeueAt(Timestamp),
    /// Requeue the message after a failed attempt.
    RetryAt(Timestamp),
    /// Keep the entry only until the message expires.
    AwaitExpiry,
    /// The outcome is uncertain and an operator must resolve it.
    Uncertain,
}

impl From<AfterAttempt> for Disposition {
    fn from(after: AfterAttempt) -> Self {
        match after {
            AfterAttempt::RetryAt(at) => Disposition::RetryAt(at),
            AfterAttempt::Uncertain => Disposition::Uncertain,
            AfterAttempt::Published | AfterAttempt::HandedOff | AfterAttempt::Dead | AfterAttempt::Expired => {
                Disposition::Remove
            }
        }
    }
}

/// Shard-level effects of a batch of settlements.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct SettlementSummary {
    /// Another host owns the shard.
    pub fenced: bool,
    /// The store failed to admit a message.
    pub admission_failed: bool,
    /// A message changed after it was claimed, so its row must be reread.
    pub has_stale: bool,
    /// A direct attempt may have been left without an outcome, so the session has to search the store for it.
    pub has_orphan: bool,
}

impl Claims {
    pub(super) fn new(max: usize) -> Self {
        Self {
            claims: HashMap::new(),
            direct: HashMap::new(),
            unresolved: 0,
            inherited: 0,
            resolve_cursor: None,
            max: max * OVERDRAFT_MAX,
            limit: max,
            retry_ranks: RetryRanks::new(),
        }
    }

    /// Returns the number of claims that the publisher has not settled yet.
    #[cfg(test)]
    pub(super) fn active_count(&self) -> usize {
        self.len() - self.unresolved
    }

    /// Returns the number of claims whose outcome has to be looked up in the store.
    pub(super) fn unresolved(&self) -> usize {
        self.unresolved
    }

    /// Returns the number of inherited claims.
    pub(super) fn inherited(&self) -> usize {
        self.inherited
    }

    /// Returns the number of this session's own claims that settled without a known outcome.
    pub(super) fn unrecorded(&self) -> usize {
        self.unresolved - self.inherited
    }

    /// Returns the claim time of the oldest claim that [`Self::unrecorded`] counts.
    pub(super) fn oldest_unrecorded(&self) -> Option<Timestamp> {
        if self.unrecorded() == 0 {
            return None;
        }
        let unrecorded = self.claims.values().filter(|claim| matches!(claim.state, ClaimState::Unresolved));
        unrecorded.map(|claim| claim.claimed_at).min()
    }

    /// Returns the messages that have an active claim.
    pub(super) fn active(&self) -> HashSet<MessageId> {
        self.claims.values().filter(|claim| claim.is_active()).map(|claim| claim.entry.id).collect()
    }

    /// Returns `true` if the step with this ID has a direct claim.
    pub(super) fn has_direct(&self, id: MessageId) -> bool {
        self.direct.contains_key(&id)
    }

    /// Returns `true` if the claim is active or unresolved.
    pub(super) fn contains(&self, key: &ClaimKey) -> bool {
        self.claims.contains_key(key)
    }

    /// Returns the number of active and unresolved claims.
    pub(super) fn len(&self) -> usize {
        self.claims.len() + self.direct.len()
    }

    /// Sets the number of active claims that the tenants share. The permit allocator enforces it.
    pub(super) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Returns `true` if another claim fits on top of `pending` uncommitted ones.
    pub(super) fn has_capacity(&self, pending: usize) -> bool {
        self.limit > 0 && self.len() - self.inherited + pending < self.max
    }

    /// Loads the claims that previous owners left in the index. Their lanes must be registered.
    pub(super) fn inherit(&mut self, index: &mut Index, schedule: &mut Schedule) -> Result<(), IndexError> {
        let in_flight = index.in_flight()?;
        let mut batch = index.begin();
        for (epoch, key) in in_flight {
            match batch.entry(key.id)? {
                Some(entry) if entry.claim_key() == key => {
                    batch.mark_dirty(entry.lane);
                    self.insert_inherited(schedule, entry, epoch);
                }
                // The entry is gone or newer, so the claim was superseded. It was then never admitted, and there is
                // nothing to resolve.
                Some(_) | None => batch.delete_claim(epoch, key),
            }
        }
        batch.commit()
    }

    /// Creates an unresolved claim for a queued or expiring message that turned out to be admitted.
    ///
    /// This happens when an admission commits but its response is lost.
    pub(super) fn adopt_admitted(
        &mut self,
        batch: &mut IndexBatch<'_>,
        schedule: &mut Schedule,
        entry: &Entry,
    ) -> Result<(), IndexError> {
        batch.adopt_admitted(entry)?;
        self.insert_inherited(schedule, Entry { state: values::EntryState::Queued, ..*entry }, batch.epoch());
        Ok(())
    }

    fn insert_inherited(&mut self, schedule: &mut Schedule, entry: Entry, epoch: u64) {
        let claim = Claim::new(entry, epoch, entry.eligible_at, ClaimState::Inherited(schedule.inherit(&entry)));
        self.claims.insert(entry.claim_key(), claim);
        self.inherited += 1;
        self.unresolved += 1;
    }

    /// Applies a feed row idempotently. `lane` is `None` if the message does not belong in a queue.
    ///
    /// A row that is `publishing` without a claim is inherited, because the feed will not deliver the attempt's outcome.
    /// The attempt may even be that of a later owner, if this host has not noticed the loss of its lease.
    pub(super) fn apply(
        &mut self,
        batch: &mut IndexBatch<'_>,
        schedule: &mut Schedule,
        row: &MessageEntry,
        lane: Option<LaneNumber>,
    ) -> Result<(), IndexError> {
        if let Some(existing) = batch.entry(row.id)? {
            let key = existing.claim_key();
            let claim = self.claims.get_mut(&key);
            // An operator's command may commit before this claim's admission and yet reach the feed after it. The feed
            // then shows the row as `publishing`, which is this claim's own attempt. That must not supersede the claim,
            // whose outcome will be newer.
            let is_own_attempt = row.state == MessageState::Publishing && row.generation == existing.generation;
            if existing.seq > row.seq || (claim.is_some() && (existing.seq == row.seq || is_own_attempt)) {
                return Ok(());
            }
            match claim {
                Some(claim) if claim.is_active() => {
                    claim.superseded = true;
                    batch.delete_entry(row.id);
                }
                // The newer row resolves the unresolved claim.
                Some(_) => self.finish(batch, schedule, key, Disposition::Remove),
                None => batch.remove(&existing)?,
            }
        }
        if let Some(lane) = lane
            && let Some(entry) = Entry::from_row(row, lane, &batch.lane(lane).name)
        {
            if row.state != MessageState::Publishing {
                batch.schedule(&entry);
                self.retry_ranks.remember(batch, &entry, row.due_at - row.head_start);
            } else if !self.contains(&entry.claim_key()) {
                batch.insert_claimed(&entry);
                self.insert_inherited(schedule, entry, batch.epoch());
            }
        }
        Ok(())
    }

    /// Activates claims that have been committed to the index, and returns their messages for publishing.
    pub(super) fn activate(&mut self, pending: Vec<PendingClaim>) -> Vec<(ClaimedMessage, InFlightPermit)> {
        let mut messages = Vec::with_capacity(pending.len());
        for PendingClaim { message, in_flight_permit, claim } in pending {
            let is_new = match claim {
                NewClaim::Queued(claim) => self.claims.insert(claim.entry.claim_key(), claim).is_none(),
                NewClaim::Direct(claim) => self.direct.insert(message.id, claim).is_none(),
            };
            assert!(is_new, "duplicate claim for the same message version");
            messages.push((message, in_flight_permit));
        }
        messages
    }

    /// Applies settlements from the publisher and releases their lane permits.
    pub(super) fn settle(
        &mut self,
        batch: &mut IndexBatch<'_>,
        schedule: &mut Schedule,
        settlements: &[Settlement],
        now: Timestamp,
    ) -> SettlementSummary {
        let mut summary = SettlementSummary::default();
        for &Settlement { id, kind, result, ref error, .. } in settlements {
            let settled = match kind {
                ClaimKind::Queued { generation, seq } => {
                    self.settle_queued(batch, schedule, ClaimKey { id, generation, seq }, result, now, &mut summary)
                }
                ClaimKind::Direct { .. } | ClaimKind::Relayed => self.settle_direct(schedule, id, result, &mut summary),
            };
            let Some(Settled { lane, permit }) = settled else {
                let span = forebay_platform::trace::message_span(id, None, None);
                tracing::error!(parent: &span, "claim settled twice");
                continue;
            };
            if let Some(permit) = permit {
                let (health, load) = attempt_signals(&result);
                schedule.settle(lane, permit, health, load, now);
            }
            if let Some(error) = error {
                schedule.note_error(lane, error.clone());
            }
            pace_lane(schedule, lane, result, now);
            batch.mark_dirty(lane);
        }
        summary
    }

    /// Ends a direct claim. Returns `None` if the claim does not exist.
    fn settle_direct(
        &mut self,
        schedule: &mut Schedule,
        id: MessageId,
        result: ClaimResult,
        summary: &mut SettlementSummary,
    ) -> Option<Settled> {
        let claim = self.direct.remove(&id)?;
        // A direct claim has no index entry that could stay unresolved, so its attempt has to be found in the store.
        summary.has_orphan |= result == ClaimResult::Unrecorded;
        schedule.finish_claim(claim.lane);
        Some(Settled { lane: claim.lane, permit: claim.permit })
    }

    /// Ends the claim of a message, or leaves it unresolved. Returns `None` if there is no such active claim.
    fn settle_queued(
        &mut self,
        batch: &mut IndexBatch<'_>,
        schedule: &mut Schedule,
        key: ClaimKey,
        result: ClaimResult,
        now: Timestamp,
        summary: &mut SettlementSummary,
    ) -> Option<Settled> {
        let claim = self.claims.get_mut(&key).filter(|claim| claim.is_active())?;
        let Claim { entry, superseded, claimed_at, lane_wait, .. } = *claim;
        let ClaimState::Active(permit) = std::mem::replace(&mut claim.state, ClaimState::Unresolved) else {
            return None;
        };
        // Even a claim with a known outcome counts as unresolved for now, because `finish` subtracts it again.
        self.unresolved += 1;
        let disposition = match result {
            // A newer row has been applied, so there is nothing to resolve.
            ClaimResult::Unrecorded | ClaimResult::Stale if superseded => Disposition::Remove,
            // Usually the feed will deliver the new state. But the row may also be `publishing`, if an admission
            // committed and its response was lost, so the claim has to be resolved against the store.
            ClaimResult::Unrecorded | ClaimResult::Stale => {
                summary.has_stale |= result == ClaimResult::Stale;
                return Some(Settled { lane: entry.lane, permit });
            }
            ClaimResult::Outcome { after, .. } => Disposition::from(after),
            ClaimResult::NotAdmitted | ClaimResult::Recalled | ClaimResult::Fenced | ClaimResult::LanePostponed(_) => {
                summary.admission_failed |= result == ClaimResult::NotAdmitted;
                summary.fenced |= result == ClaimResult::Fenced;
                Disposition::RequeueAt(entry.eligible_at)
            }
            ClaimResult::Postponed => {
                // The host makes this message wait, for example because its tenant is connecting an account or is over
                // its quota. A whole backlog may be postponed again and again, so each queued message adds a
                // millisecond to the delay, which limits the rate of futile claims.
                let delay = Duration::from_millis(batch.lane(entry.lane).pending());
                Disposition::RequeueAt(now + delay.clamp(Postponement::CONNECTING_WAIT, POSTPONEMENT_MAX))
            }
            ClaimResult::Withheld(withholding) => {
                let until = now + withholding.delay(entry.id, batch.lane(entry.lane).pending());
                schedule.record_withholding(entry.lane, withholding.reason, until);
                Disposition::RequeueAt(until)
            }
            ClaimResult::MaybeExpired => Disposition::AwaitExpiry,
        };
        if matches!(result, ClaimResult::NotAdmitted | ClaimResult::Recalled) && !superseded {
            // Nothing was sent, so the lane's wait for service has not ended after all.
            schedule.reopen_gap(entry.lane, claimed_at - lane_wait);
        }
        self.finish(batch, schedule, key, disposition);
        Some(Settled { lane: entry.lane, permit })
    }

    /// Returns up to `rows_max` unresolved claims, round-robin so that stuck claims cannot starve the others.
    pub(super) fn next_unresolved(&mut self, rows_max: usize) -> Vec<ClaimKey> {
        let unresolved = self.claims.iter().filter(|(_, claim)| !claim.is_active());
        let mut keys: Vec<ClaimKey> = unresolved.map(|(key, _)| *key).collect();
        keys.sort_unstable();
        let start = keys.partition_point(|key| Some(*key) <= self.resolve_cursor);
        keys.rotate_left(start);
        keys.truncate(rows_max);
        self.resolve_cursor = keys.last().copied();
        keys
    }

    /// Finishes unresolved claims according to the current rows of their messages.
    pub(super) fn resolve(
        &mut self,
        batch: &mut IndexBatch<'_>,
        schedule: &mut Schedule,
        keys: &[ClaimKey],
        rows: &[MessageEntry],
    ) {
        let rows: HashMap<_, _> = rows.iter().map(|row| (row.id, row)).collect();
        for key in keys {
            let Some(claim) = self.claims.get(key) else { continue };
            let disposition = match rows.get(&key.id) {
                Some(row) if row.generation == key.generation => match row.state {
                    // The outcome is still unrecorded. Try again later.
                    MessageState::Publishing => continue,
                    MessageState::Scheduled => Disposition::RequeueAt(row.eligible_at),
                    MessageState::RetryWait => Disposition::RetryAt(row.eligible_at),
                    MessageState::Uncertain => Disposition::Uncertain,
                    MessageState::Published
                    | MessageState::Cancelled
                    | MessageState::Expired
                    | MessageState::Dead
                    | MessageState::HandedOff => Disposition::Remove,
                },
                // An operator has retried the message, which starts a new generation of it at the same position in its
                // ordered lane. The claim stays, so that nothing overtakes it until the feed delivers the new row.
                Some(row) if !claim.superseded && claim.entry.order == Some(row.position) => continue,
                // Rescheduled, moved or deleted. The feed delivers any new generation.
                Some(_) | None => Disposition::Remove,
            };
            self.finish(batch, schedule, *key, disposition);
        }
    }

    /// Removes a claim that is no longer active and, unless it is superseded, applies `disposition` to its message.
    fn finish(&mut self, batch: &mut IndexBatch<'_>, schedule: &mut Schedule, key: ClaimKey, disposition: Disposition) {
        let Claim { entry, epoch, superseded, state, .. } =
            self.claims.remove(&key).expect("the caller has found the claim");
        if let ClaimState::Inherited(permit) = state {
            self.inherited -= 1;
            schedule.release_inherited(entry.lane, permit);
        }
        self.unresolved -= 1;
        schedule.finish_claim(entry.lane);
        batch.mark_dirty(entry.lane);
        match disposition {
            _ if superseded => batch.delete_claim(epoch, key),
            // The receiver may or may not have processed the message. In an ordered lane it stays at the front without
            // ever becoming due, and so blocks those behind it until an operator resolves it.
            Disposition::Uncertain if entry.order.is_some() => {
                batch.requeue(epoch, &entry.as_unresolved(), Timestamp::MAX);
            }
            Disposition::Remove | Disposition::Uncertain => batch.finish(epoch, &entry),
            Disposition::RequeueAt(at) => batch.requeue(epoch, &entry, at),
            Disposition::RetryAt(at) => {
                let retry = entry.retried_at(at);
                batch.requeue(epoch, &retry, at);
                self.retry_ranks.remember(batch, &retry, entry.position().at);
            }
            Disposition::AwaitExpiry => batch.finish_as_expiring(epoch, &entry),
        }
    }
}

/// Makes a lane back off if the result of its claim asks for that, or notes that it may have another message to send.
fn pace_lane(schedule: &mut Schedule, lane: LaneNumber, result: ClaimResult, now: Timestamp) {
    if let ClaimResult::LanePostponed(delay) = result {
        schedule.back_off(lane, now + delay, now);
    }
    if let ClaimResult::Outcome { after, backoff_until, .. } = result {
        if let Some(until) = backoff_until {
            schedule.back_off(lane, until.min(now + Backoff::REQUESTED_MAX), now);
        }
        if !matches!(after, AfterAttempt::RetryAt(_) | AfterAttempt::Dead) {
            // A lane that sends one message at a time can send its next one now. While a destination keeps failing, the
            // schedule searches such recent lanes first for a message that has not been tried.
            schedule.mark_recent(lane);
        }
    }
}

/// Returns the inputs that the result of a claim gives to its lane's circuit breaker and adaptive concurrency limit.
fn attempt_signals(result: &ClaimResult) -> (AttemptHealth, Load) {
    match result {
        ClaimResult::Outcome { health, load, .. } => (*health, *load),
        ClaimResult::Stale
        | ClaimResult::Fenced
        | ClaimResult::MaybeExpired
        | ClaimResult::NotAdmitted
        | ClaimResult::Recalled
        | ClaimResult::LanePostponed(_)
        | ClaimResult::Postponed
        | ClaimResult::Withheld(_)
        | ClaimResult::Unrecorded => (AttemptHealth::NotCalled, Load::Unknown),
    }
}

/// Reason why a claim turn ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TurnEnd {
    /// No lane is serviceable, or the shard has reached its claim limit.
    Complete,
    /// The turn's budget ran out with lanes left to serve.
    Preempted,
}

/// State of one *turn*, which is a bounded amount of claiming, after which the session attends to its other work.
pub(super) struct ClaimTurn<'a, 'b> {
    batch: &'a mut IndexBatch<'b>,
    schedule: &'a mut Schedule,
    permits: &'a ShardPermits,
    /// Bounds on the current time. Due times are compared with the earlier bound, so that nothing is sent early.
    now: Interval,
    turn: Turn,
    /// Claims to activate once the batch commits.
    pub pending: Vec<PendingClaim>,
}

impl<'a, 'b> ClaimTurn<'a, 'b> {
    /// Starts a turn that acquires in-flight permits from `permits`.
    pub(super) fn new(
        batch: &'a mut IndexBatch<'b>,
        schedule: &'a mut Schedule,
        permits: &'a ShardPermits,
        now: Interval,
    ) -> Self {
        Self { batch, schedule, permits, now, turn: schedule::TURN_LIMITS.begin(), pending: Vec::new() }
    }
}

impl Claims {
    /// Claims due messages until permits or the turn's budget run out, or `is_timed_out` returns `true`.
    pub(super) fn pick(
        &self,
        claim_turn: &mut ClaimTurn<'_, '_>,
        is_timed_out: impl Fn() -> bool,
    ) -> Result<TurnEnd, IndexError> {
        claim_turn.permits.set_limit(self.limit);
        while self.has_capacity(claim_turn.pending.len()) {
            if let Some(number) = claim_turn.schedule.next(&mut claim_turn.turn) {
                self.visit(claim_turn, number)?;
                if is_timed_out() {
                    claim_turn.turn.end();
                }
                continue;
            }
            // Poll last, so that lanes that just became ready compete for the permits that were just released.
            claim_turn.schedule.endpoints.poll_permits(claim_turn.permits);
            if claim_turn.schedule.is_idle() {
                break;
            }
            if claim_turn.turn.is_over() {
                return Ok(TurnEnd::Preempted);
            }
        }
        Ok(TurnEnd::Complete)
    }

    /// Claims messages of one lane until it has none that is due, is blocked, or has used its share of the round.
    fn visit(&self, claim_turn: &mut ClaimTurn<'_, '_>, current: LaneNumber) -> Result<(), IndexError> {
        let ClaimTurn { batch, schedule, permits, now, turn, pending } = claim_turn;
        let mut cursor = batch.cursor(current);
        batch.mark_dirty(current);
        while self.has_capacity(pending.len()) {
            let Some(head) = cursor.head(batch)?.filter(|head| head.eligible_at <= now.earliest) else {
                schedule.deactivate(current);
                break;
            };
            // A tenant can have two unordered lanes to one destination, one of them for bulk runs. These siblings share
            // their limits, and the other one may be entitled to the next permit.
            if schedule.yield_to_sibling(current) {
                break;
            }
            // This normally chooses the head. After repeated failures it may choose a message that has not been tried,
            // so that messages which always fail do not delay good ones.
            let (head, pick) = match schedule.choose(batch, head, now.earliest)? {
                Choice::Send(entry, pick) => (entry, pick),
                Choice::Searching => {
                    // The search for such a message has hit its limit, and resumes in a later visit. It is charged to
                    // the turn, so that the turn bounds this work too.
                    if schedule.offer(turn, message_cost(0)) == Offer::Accepted {
                        schedule.charge(turn, message_cost(0));
                    }
                    break;
                }
                Choice::Wait => break,
            };
            // The chosen message may be in another lane of the same endpoint.
            let number = head.lane;
            // An index that was not closed cleanly may lack the outcomes of attempts. The lane then waits until this
            // part of its queue has been compared with the rows in SQL.
            if !schedule.check_reconciled(number, head.position()) {
                break;
            }
            let may_have_expired = now.may_have_expired(head.expire_at);
            // A lane that cannot send now, because of its limits, a backoff or its circuit breaker, is set aside.
            // Skipping an expiring message sends nothing, so it needs no such check.
            if !may_have_expired && schedule.park_if_blocked(number, now.earliest) {
                break;
            }
            // Charge the minimum cost for skipping an expiring message, so that the turn bounds this work too.
            let cost = message_cost(if may_have_expired { 0 } else { head.bytes });
            if schedule.offer(turn, cost) != Offer::Accepted {
                break;
            }
            if may_have_expired {
                schedule.charge(turn, cost);
                // It may be too late to send the message, but it has not certainly expired. It leaves the queue, and
                // its entry waits for the expiry.
                if now.jump_ms == 0 {
                    batch.mark_expiring(&head)?;
                    continue;
                }
                // The wall clock has jumped, and the host has not yet accepted the new time, so either time may turn
                // out to be right. The message therefore stays queued for a later check, and keeps its place if it is
                // ordered.
                batch.remove(&head)?;
                batch.schedule(&head.postponed_to(now.earliest + EXPIRY_RECHECK));
                // Cursors do not see what their own batch has enqueued, so the turn must end to let the batch commit.
                turn.end();
                break;
            }
            let queued = batch.lane(number).pending();
            let Some((permit, in_flight_permit)) = schedule.claim(&head, pick, queued, permits, turn, now.earliest)
            else {
                break;
            };
            batch.claim(&head)?;
            let service_gap = schedule.record_service(number, now.earliest);
            let claim = Claim::new(head, batch.epoch(), now.earliest, ClaimState::Active(Some(permit)));
            let claim = NewClaim::Queued(Claim { lane_wait: service_gap.total, ..claim });
            let message = claimed_message(batch, &head, service_gap, now.earliest);
            pending.push(PendingClaim { message, in_flight_permit, claim });
            if schedule.is_parked(number) {
                break;
            }
        }
        Ok(())
    }
}

fn claimed_message(batch: &IndexBatch<'_>, entry: &Entry, service_gap: ServiceGap, now: Timestamp) -> ClaimedMessage {
    let name = &batch.lane(entry.lane).name;
    ClaimedMessage {
        id: entry.id,
        kind: ClaimKind::Queued { generation: entry.generation, seq: entry.seq },
        tenant: name.tenant.clone(),
        destination: name.destination.clone(),
        connection: name.connection,
        bytes: entry.bytes,
        expire_at: entry.expire_at,
        lateness: now.since(entry.eligible_at),
        service_gap,
    }
}

#[cfg(test)]
mod tests;
