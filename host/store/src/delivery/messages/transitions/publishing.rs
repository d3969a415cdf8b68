//! The transitions that a shard's host makes under its lease: Publish Admission, an attempt's outcome, and expiry.

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::{AfterAttempt, AttemptCompletion, Lifecycle, MessageState};
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;

use super::entry::{Change, Entry, StepEnd};
use super::{MessageSet, OwnerRequest};
use crate::commit::transaction::LatestJump;
use crate::delivery::messages::attempts::FailedAttempt;
use crate::delivery::messages::{Admission, AdmissionRequest, OutcomeRecord};
use crate::delivery::sharding::Partitions;
use crate::delivery::shards::ShardLease;
use crate::flows::journal::FinishedStep;

/// The times by which a batch of admissions is decided.
#[derive(Clone, Copy)]
struct AdmissionTimes {
    /// The caller's time, which is recorded as the start of the attempts.
    now: Timestamp,
    /// The time that has certainly been reached, which is the earlier of the trusted time and the clock's. `None` if
    /// the host's own check of the due time can be relied on.
    reached: Option<Timestamp>,
    /// The store's time without any pending clock jump.
    trusted: Timestamp,
}

impl MessageSet<'_> {
    /// Returns the message if it belongs to the lease's shard and the lease has not been lost.
    fn get_owned(&mut self, id: MessageId, lease: &ShardLease) -> Option<&mut Entry> {
        self.shards.fence(lease)?;
        self.entries.get_mut(&id).filter(|entry| entry.shard == lease.shard)
    }

    /// Returns the message if its latest attempt was admitted under `lease`, whoever owns the shard now.
    ///
    /// An attempt stays with its host when the shard moves, so a former owner may still record it. The number of the
    /// attempt would not identify it. A *refunded* attempt does not count towards the retry limit, so the next owner
    /// uses its number again.
    fn get_admitted(&mut self, id: MessageId, lease: &ShardLease) -> Option<&mut Entry> {
        self.entries.get_mut(&id).filter(|entry| entry.shard == lease.shard && entry.admitted_epoch == lease.epoch)
    }

    /// Returns `true` if `lease` allows Publish Admission. The transaction then commits only if it is still current.
    pub(crate) fn fence_admission(&mut self, lease: &ShardLease, now: Timestamp) -> bool {
        // A lease can expire only if another host could take over. It goes by what the database's clock shows, because
        // hosts accept a jump at different moments.
        let shared_now = self.is_shared.then(|| self.database_time.map_or(now, |time| time.lease));
        self.shards.fence_admission(lease, shared_now)
    }

    /// Returns `true` if [`Self::record`] would end a step of `work_item` with a response, or as a sleep that is over.
    pub(crate) fn accepts_outcome(
        &mut self,
        work_item: WorkItemId,
        lease: &ShardLease,
        outcome: &OutcomeRecord,
    ) -> bool {
        self.get_admitted(outcome.id, lease).is_some_and(|entry| {
            let Lifecycle { state, generation, attempt, .. } = entry.lifecycle;
            let success = if entry.is_sleep { AfterAttempt::HandedOff } else { AfterAttempt::Published };
            (state, generation, attempt) == (MessageState::Publishing, outcome.generation, outcome.attempt)
                && outcome.after == success
                && outcome.step_outcome.is_some()
                && entry.step.is_some_and(|(_, owner)| owner == work_item)
        })
    }

    /// Takes the outcome of a step that has become terminal. The caller must record it and need not wake its run.
    pub(crate) fn take_finished_step(&mut self, id: MessageId) -> Option<FinishedStep> {
        self.entries.get_mut(&id)?.finish_step(id)
    }

    /// Decides Publish Admission for each item, in order.
    pub(crate) fn admit(&mut self, request: OwnerRequest<AdmissionRequest>) -> Vec<Admission> {
        let OwnerRequest { lease, items, now } = request;
        let can_admit = self.fence_admission(&lease, now);
        // A lease that has only expired can still be renewed, whereas `Fenced` says that the shard is lost.
        let refusal = if self.shards.fence(&lease).is_some() { Admission::LeaseExpired } else { Admission::Fenced };
        if !can_admit {
            return vec![refusal; items.len()];
        }
        let database_now = self.database_time.map(|time| time.earliest);
        let partitions = self.partitions.clone();
        let now = self.corrected(now);
        // The host has checked the due time when it claimed the message. Its own clock can only contradict that if it
        // has jumped since.
        let has_jumped = self.host_jump_ms < 0 || self.latest_jump.is_some();
        let reached = match database_now {
            Some(time) => Some(time),
            None if has_jumped => Some(now.shifted(self.host_jump_ms.min(0))),
            None => None,
        };
        let times = AdmissionTimes { now, reached, trusted: self.time(now) };
        items.into_iter().map(|item| self.admit_one(item, &lease, &partitions, times)).collect()
    }

    /// Decides one admission under a `lease` that allows it.
    fn admit_one(
        &mut self,
        item: AdmissionRequest,
        lease: &ShardLease,
        partitions: &Partitions,
        times: AdmissionTimes,
    ) -> Admission {
        let AdmissionTimes { now, reached, trusted } = times;
        let shard_count = self.shard_count;
        if self.stays_held(item.id, lease) {
            return Admission::Stale;
        }
        let Some(entry) = self.get_owned(item.id, lease) else { return Admission::Stale };
        // The flow no longer wants this request. The transaction that aborted it could not cancel a message that was
        // locked or in flight, so that is done here.
        if entry.is_aborted {
            self.abandon(item.id, now);
            return Admission::Stale;
        }
        let is_current = entry.lifecycle.state.is_pending() && entry.lifecycle.generation == item.generation;
        if is_current && reached.is_some_and(|reached| entry.is_early(reached, trusted)) {
            return Admission::NotDue;
        }
        // Steps are normally queued in a shard of their run's host, but a configured limit is enforced by each shard
        // alone. If the destination has been given one since the step was queued, each shard would use all of it. So
        // the step moves to its lane's *home* shard, the one that enforces the limit.
        if is_current
            && entry.step.is_some()
            && let Some(home) =
                partitions.home_if_misplaced(&entry.tenant, &entry.destination, entry.shard, shard_count)
        {
            entry.move_to(home);
            return Admission::Stale;
        }
        let Some(attempt) = entry.lifecycle.admit(item.generation, now) else { return Admission::Stale };
        entry.admitted_epoch = lease.epoch;
        entry.mark_updated();
        match entry.step {
            Some((tag, run)) if entry.is_sleep => Admission::Sleep { attempt, run, number: tag.number },
            _ => Admission::Admitted { attempt },
        }
    }

    /// Records the outcomes of attempts. Returns for each whether it was applied.
    pub(crate) fn record(&mut self, request: OwnerRequest<OutcomeRecord>) -> Vec<bool> {
        let OwnerRequest { lease, items, now } = request;
        let tenants = self.tenants.clone();
        items.into_iter().map(|outcome| self.record_one(outcome, &lease, &tenants, now)).collect()
    }

    /// Records the outcomes of direct attempts whose steps have become messages.
    pub(crate) fn record_direct(&mut self, mut request: OwnerRequest<OutcomeRecord>) {
        // A direct attempt is its step's first. If the message already has a failure, this outcome has been recorded
        // before, and the caller is repeating a write whose commit was not confirmed.
        request.items.retain(|outcome| {
            self.entries
                .get(&outcome.id)
                .is_some_and(|entry| entry.failed_attempts == 0 || entry.is_answered_late(outcome))
        });
        self.record(request);
    }

    /// Returns `false` if the attempt is not the one that the message has in flight.
    fn record_one(
        &mut self,
        outcome: OutcomeRecord,
        lease: &ShardLease,
        tenants: &TenantDirectory,
        now: Timestamp,
    ) -> bool {
        let latest_jump = self.latest_jump;
        let outcome = in_present_time(outcome, latest_jump);
        let now = self.corrected(now);
        let Some(entry) = self.get_admitted(outcome.id, lease) else { return false };
        let sent_at = outcome.sent_at();
        if entry.is_answered_late(&outcome) {
            // The shard's owner has seen the step as held, and learns of its end from the feed.
            entry.lifecycle.state = MessageState::Publishing;
            entry.change = Change::Resequenced;
        }
        let OutcomeRecord { generation, attempt, after, uncertain, refunded, status, error, trace, .. } = outcome;
        if !entry.lifecycle.complete_attempt(AttemptCompletion { generation, attempt, after, uncertain, refunded }, now)
        {
            return false;
        }
        entry.mark_updated();
        entry.status = status;
        entry.rejected_with = outcome.rejected_with;
        entry.queued_at = Some(outcome.ended_at);
        entry.error = error.clone();
        if matches!(entry.lifecycle.state, MessageState::Published | MessageState::HandedOff) {
            entry.success = trace;
            entry.step_outcome =
                outcome.step_outcome.map(|step| StepEnd { outcome: step, sent_at, at: outcome.ended_at });
        } else {
            entry.failed_attempts += 1;
            entry.unfinished_writes += u32::from(trace.as_ref().is_some_and(|trace| trace.is_unfinished_write));
            let started_at = entry.lifecycle.admitted_at.unwrap_or(now);
            let started_at = started_at.shifted(LatestJump::correction(latest_jump, started_at));
            entry.failing_since.get_or_insert(started_at);
            if uncertain || entry.lifecycle.state == MessageState::Uncertain {
                entry.uncertain_since.get_or_insert(started_at);
            }
            // The log can be a hundred times as large as its message, so a tenant that is far over its quota gets only
            // its first entry.
            if entry.logged_attempts > 0 && tenants.level(&entry.tenant) >= QuotaLevel::Overrun {
                return true;
            }
            let ordinal = entry.ordinal;
            let index = entry.logged_attempts;
            let number = entry.failed_attempts;
            entry.logged_attempts += 1;
            self.failures.push(FailedAttempt { ordinal, index, number, started_at, status, error, trace });
        }
        true
    }

    /// Ends pending messages as expired. Returns for each item whether it was applied.
    pub(crate) fn expire(&mut self, request: OwnerRequest<AdmissionRequest>) -> Vec<bool> {
        let OwnerRequest { lease, items, now } = request;
        let now = self.corrected(now);
        items.into_iter().map(|item| self.expire_one(item, &lease, now)).collect()
    }

    /// Returns `true` if a message of the lease's shard must be neither sent nor expired, because it is restored work.
    fn stays_held(&mut self, id: MessageId, lease: &ShardLease) -> bool {
        self.get_owned(id, lease).is_some() && self.hold_if_restored(id)
    }

    fn expire_one(&mut self, item: AdmissionRequest, lease: &ShardLease, now: Timestamp) -> bool {
        if self.stays_held(item.id, lease) {
            return false;
        }
        let Some(entry) = self.get_owned(item.id, lease) else { return false };
        if !entry.lifecycle.expire(item.generation, now) {
            return false;
        }
        entry.mark_updated();
        true
    }
}

/// Converts the times of an attempt that began before a clock jump was accepted.
fn in_present_time(mut outcome: OutcomeRecord, latest_jump: Option<LatestJump>) -> OutcomeRecord {
    let correction = LatestJump::correction(latest_jump, outcome.ended_at);
    outcome.ended_at = outcome.ended_at.shifted(correction);
    if let AfterAttempt::RetryAt(at) = &mut outcome.after {
        *at = at.shifted(correction);
    }
    outcome
}
