//! The transitions that need no lease: the commands of operators and runs, and the repairs of the watchdog.

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageState, RedriveRejection, Resolution};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::StepResponse;
use forebay_core::model::time::Timestamp;

use super::MessageSet;
use super::entry::{Change, Entry, StepEnd};
use crate::delivery::messages::{CancelOutcome, RedriveOutcome, RescheduleOutcome, ResolveOutcome, sequencer};

impl MessageSet<'_> {
    /// Returns `true` for the timer of a sleep, a wait or a call. No operator may make it end early.
    pub(in crate::delivery::messages) fn is_step_timer(&self, id: MessageId) -> bool {
        self.entries.get(&id).and_then(|entry| entry.step).is_some_and(|(tag, _)| tag.is_timer)
    }

    pub(crate) fn cancel(&mut self, id: MessageId, now: Timestamp) -> CancelOutcome {
        let Some(entry) = self.entries.get_mut(&id) else { return CancelOutcome::NotFound };
        if entry.lifecycle.state == MessageState::Cancelled {
            return CancelOutcome::AlreadyCancelled;
        }
        if let Err(too_late) = entry.lifecycle.cancel(now) {
            return CancelOutcome::TooLate(too_late);
        }
        entry.change = Change::Resequenced;
        CancelOutcome::Cancelled
    }

    /// Cancels a step even after an uncertain attempt, which its flow is then told about. One in flight is left alone.
    pub(crate) fn abandon(&mut self, id: MessageId, now: Timestamp) {
        if let Some(entry) = self.entries.get_mut(&id)
            && (entry.lifecycle.state.is_pending() || entry.lifecycle.state == MessageState::Uncertain)
        {
            entry.give_up(MessageState::Cancelled, now);
        }
    }

    /// Ends a held step that has expired, and otherwise makes sure that it is listed as stuck.
    pub(crate) fn review_hold(&mut self, id: MessageId, now: Timestamp) {
        let reached = self.database_time.map_or(self.corrected(now), |time| time.earliest);
        let Some(entry) = self.entries.get_mut(&id).filter(|entry| entry.is_held_step()) else { return };
        if entry.lifecycle.expire_at.is_none_or(|expire_at| expire_at > reached) {
            entry.mark_updated();
        } else if !self.restored.is_some_and(|restored| entry.is_among(restored)) {
            entry.give_up(MessageState::Expired, reached);
        }
    }

    /// Makes a pending message await the release, if it is held as restored work. Returns `true` if it now does.
    pub(crate) fn hold_if_restored(&mut self, id: MessageId) -> bool {
        let Some(entry) = self.entries.get_mut(&id).filter(|entry| entry.lifecycle.state.is_pending()) else {
            return false;
        };
        if !entry.awaits_release && self.restored.is_some_and(|restored| entry.is_among(restored)) {
            entry.awaits_release = true;
            entry.mark_resequenced();
        }
        entry.awaits_release
    }

    /// Returns a message that awaits the release to its queue, at its old place.
    pub(crate) fn release(&mut self, id: MessageId) {
        if let Some(entry) = self.entries.get_mut(&id).filter(|entry| entry.awaits_release) {
            entry.awaits_release = false;
            // The lifetime of an idempotency key still counts from the attempt that may have used it.
            entry.failing_since = entry.uncertain_since;
            entry.mark_resequenced();
        }
    }

    /// Lists a pending request as stuck until its next transition, unless it is failing anyway.
    pub(crate) fn mark_blocked(&mut self, id: MessageId) {
        if let Some(entry) = self.entries.get_mut(&id)
            && entry.lifecycle.state.is_pending()
            && entry.failing_since.is_none()
        {
            entry.is_blocked = true;
            entry.mark_updated();
        }
    }

    /// Cancels the messages of a tenant or run that is being erased, given by ordinal and id, even if they have been
    /// admitted.
    pub(crate) fn discard(&mut self, messages: &[(i64, MessageId)], now: Timestamp) {
        let now = self.time(now);
        for &(ordinal, id) in messages {
            if let Some(entry) = self.entries.get_mut(&id)
                && entry.ordinal == ordinal
                && !entry.lifecycle.state.is_terminal()
            {
                entry.give_up(MessageState::Cancelled, now);
            }
        }
    }

    pub(crate) fn reschedule(
        &mut self,
        id: MessageId,
        due_at: Timestamp,
        delayed_at: Option<Timestamp>,
    ) -> RescheduleOutcome {
        if self.is_step_timer(id) {
            return RescheduleOutcome::StepTimer;
        }
        let Some(entry) = self.entries.get_mut(&id) else { return RescheduleOutcome::NotFound };
        match entry.lifecycle.reschedule(due_at) {
            Ok(generation) => {
                entry.delayed_at = delayed_at;
                RescheduleOutcome::Rescheduled { generation: entry.mark_new_generation(generation, None) }
            }
            Err(too_late) => RescheduleOutcome::TooLate(too_late),
        }
    }

    /// Makes a pending message due and feeds it again, unless it has changed since `seen` was read. The watchdog uses
    /// this to repair a message that is stuck.
    pub(crate) fn requeue(&mut self, seen: &MessageEntry, now: Timestamp) -> bool {
        let now = self.time(now);
        let Some(Entry { lifecycle, change, .. }) = self.entries.get_mut(&seen.id) else { return false };
        let is_unchanged = (lifecycle.generation, lifecycle.eligible_at) == (seen.generation, seen.eligible_at);
        if !lifecycle.state.is_pending() || !is_unchanged {
            return false;
        }
        lifecycle.due_at = lifecycle.due_at.min(now);
        lifecycle.eligible_at = lifecycle.eligible_at.min(now);
        *change = Change::Resequenced;
        true
    }

    /// Like [`Self::requeue`], for a message that its shard may be claiming at this moment.
    pub(in crate::delivery::messages) fn retry_now(&mut self, seen: &MessageEntry, now: Timestamp) -> bool {
        // The sequencer, which numbers the feed on a server, skips the pending entry of an outdated generation. A
        // message that has no position yet would therefore lose its place in the lane, and is left alone.
        if seen.position == sequencer::UNSEQUENCED || !self.requeue(seen, now) {
            return false;
        }
        // The feed will queue the message again, so a claim that has not been admitted yet must become stale.
        self.entries.get_mut(&seen.id).expect("it has been requeued").lifecycle.generation += 1;
        true
    }

    pub(crate) fn redrive(&mut self, ids: &[MessageId], now: Timestamp) -> Vec<RedriveOutcome> {
        let now = self.time(now);
        ids.iter().map(|&id| self.redrive_one(id, now)).collect()
    }

    fn redrive_one(&mut self, id: MessageId, now: Timestamp) -> RedriveOutcome {
        let Some(entry) = self.entries.get_mut(&id) else { return RedriveOutcome::NotFound };
        if entry.step.is_some() && entry.lifecycle.state == MessageState::Dead {
            // The step failed earlier in this transaction, and will be stored as handed off.
            return RedriveOutcome::NotDead(MessageState::HandedOff);
        }
        match entry.lifecycle.redrive(now) {
            Ok(generation) => {
                // The host has now chosen the due time, so it counts as a delay of zero. A message that had failed
                // before it was due keeps its due time.
                if entry.lifecycle.due_at == now {
                    entry.delayed_at = Some(now);
                }
                RedriveOutcome::Redriven { generation: entry.mark_new_generation(generation, Some(now)) }
            }
            Err(RedriveRejection::Expired(expire_at)) => RedriveOutcome::Expired(expire_at),
            Err(RedriveRejection::NotDead(state)) => RedriveOutcome::NotDead(state),
        }
    }

    /// See [`Messages::resolve_attempts`](crate::handles::Messages::resolve_attempts).
    pub(crate) fn resolve(
        &mut self,
        (id, attempt): (MessageId, Option<u32>),
        resolution: Resolution,
        response: Option<&StepResponse>,
        now: Timestamp,
    ) -> ResolveOutcome {
        let now = self.time(now);
        let Some(entry) = self.entries.get_mut(&id) else { return ResolveOutcome::NotFound };
        let is_held = entry.lifecycle.state == MessageState::Uncertain;
        if attempt.is_some_and(|attempt| !is_held || attempt != entry.failed_attempts) {
            return ResolveOutcome::NotUncertain(entry.lifecycle.state);
        }
        match entry.lifecycle.resolve(resolution, now) {
            Ok(()) => {
                entry.change = Change::Resequenced;
                entry.queued_at = Some(now);
                if let (Resolution::Published, Some(response)) = (resolution, response) {
                    // The time of the hold must not count towards the flow's timeouts.
                    entry.step_outcome = Some(StepEnd { outcome: Ok(response.clone()), sent_at: now, at: now });
                }
                ResolveOutcome::Resolved
            }
            Err(state) => ResolveOutcome::NotUncertain(state),
        }
    }

    /// Carries out a drain of the generation `from`. Moves its pending actions to the generation `to`, or without one
    /// marks them dead. Returns their number.
    pub(crate) fn drain(
        &mut self,
        ids: &[MessageId],
        from: GenerationNumber,
        to: Option<GenerationNumber>,
        now: Timestamp,
    ) -> u64 {
        let mut rows = 0;
        for id in ids {
            let Some(entry) = self.entries.get_mut(id) else { continue };
            if !entry.lifecycle.state.is_pending() || entry.effective_generation() != Some(from) {
                continue;
            }
            rows += 1;
            match to {
                Some(to) => entry.drained_to = Some(to),
                None => {
                    entry.lifecycle.finish(MessageState::Dead, now);
                    entry.error = Some(format!("ended as failed when an operator drained generation {from}"));
                    entry.change = Change::Resequenced;
                }
            }
        }
        rows
    }
}
