//! What a [`Cursor`] has to store when its run suspends or ends.
//!
//! An update contains the unsent steps, which the guest has started since the last commit, and the receptions of the
//! outcomes that it has received. With those, a journal replay can rebuild the guest by executing it again. A reception
//! is stored only once it is *settled*, which means that something stored may depend on it. A *withdrawal* says that
//! the guest no longer waits for a step.
//!
//! The first commit of an operator's replay also discards the inherited steps that it has not reused.
//!
//! Building an update does not change the cursor. [`Cursor::confirm`] does, once the update is stored. New steps that
//! do not fit in one transaction follow in later ones.

use std::collections::VecDeque;

use super::{COMMIT_BYTES_MAX, COMMIT_RECORD_CALLS_MAX, COMMIT_STEPS_MAX, Cursor, Origin, Reversal, Withdrawal};
use crate::model::journal::unsent::Unsent;
use crate::model::journal::{Effect, JournalUpdate, Step, StepContext, operation_bytes};
use crate::model::message::NewMessage;
use crate::model::step::{Relation, StepKind};

impl Cursor {
    /// Returns what to store when the run suspends, and the messages to send. Call [`Self::confirm`] once it is stored.
    pub fn suspension(&self, context: StepContext<'_>) -> (JournalUpdate, Vec<NewMessage>) {
        // A successor is stored only when this execution ends.
        let has_successor = self.unsent.back().is_some_and(|last| last.operation.kind() == StepKind::Continue);
        let storable = self.unsent.len() - usize::from(has_successor);
        let count = self.commit_len().min(storable);
        let is_partial = count < storable;
        let ends_inheritance = self.origin != Origin::Own;
        let settled = if is_partial && ends_inheritance {
            // Reused steps are stored already, and can have higher numbers than the new ones that do not fit. Every
            // reception that they may depend on must therefore be stored now.
            self.settled
        } else if is_partial {
            // The stored steps can depend only on what the guest had received when it started the last of them.
            self.unsent[count - 1].started_after
        } else {
            // Like a step, a withdrawal depends on what the guest had received before it.
            self.withdrawn.values().map(|withdrawal| withdrawal.received).fold(self.settled, u32::max)
        };
        let (mut update, messages) = self.update(context, count, settled);
        if ends_inheritance {
            // The rows of these inherited steps stay until a later commit replaces them.
            let deferred = self.unsent.range(count..).take_while(|unsent| unsent.replaces_row);
            update.deferred.0.extend(deferred.map(|unsent| (unsent.number, unsent.key.choice())));
        }
        // Withdrawals wait for the last part, because they may concern or follow steps that are not stored yet.
        if !is_partial {
            update.effects.extend(self.withdrawn.values().map(|withdrawal| withdrawal.effect.clone()));
        }
        // The run need not wait if steps remain to be stored, or if a new step has ended at once and the guest has yet
        // to receive it.
        let is_available = |(step, unsent): (&Step, &Unsent)| step.finished.is_some() && !unsent.is_closed();
        update.can_continue = is_partial || update.steps.iter().zip(&self.unsent).any(is_available);
        // Signals (events that end waits) are received in the order of their arrival, so the cursor holds one back
        // while a wait that is not stored could find an earlier one. It can follow once those waits are stored.
        update.can_continue |= count > 0 && self.open.first_available().is_some_and(|first| first.signal.is_some());
        // A guest that asks for a response to be retried ends in doing so, and only a running guest can set a timeout.
        // One that uses timeouts therefore needs a journal replay at once, so that its timer sees the new attempt.
        update.can_continue |= self.reversal.is_some() && self.has_timers;
        // A timer that outlasts the flow's maximum age needs no wakeup.
        let wake_after = self.timer.map(|timer| timer.wake_after(context.now));
        update.wake_after = wake_after.filter(|delay| *delay < context.expire_at.since(context.now));
        (update, messages)
    }

    /// Returns what to store when the run completes, or `None` if it must first suspend: to store some of its steps, or
    /// until its requests have ended. The next run about the same object starts when this one completes, and must not
    /// overtake those requests.
    ///
    /// The end of the run withdraws the other steps that it has not received.
    pub fn completion(&self, context: StepContext<'_>) -> Option<(JournalUpdate, Vec<NewMessage>)> {
        let has_requests =
            self.unsent.iter().any(Unsent::will_be_sent) || self.outstanding().any(|kind| kind == StepKind::Request);
        if has_requests || self.commit_len() < self.unsent.len() {
            return None;
        }
        Some(self.update(context, self.unsent.len(), self.received))
    }

    /// Returns what to store when a cancelled run ends with an error. Its unsent steps are dropped.
    pub fn abandonment(&self) -> JournalUpdate {
        // A timeout that has fired is an unsent step that already has a position among the receptions. The stored
        // positions must have no gaps, so only those before it are stored.
        let dropped_timer = self.unsent.iter().find_map(|unsent| unsent.reception);
        self.placement(dropped_timer.map_or(self.received, |reception| reception.position))
    }

    /// Builds the update that stores the receptions of the first `settled` completions.
    fn placement(&self, settled: u32) -> JournalUpdate {
        let mut update = JournalUpdate { bytes: self.size_change, ..JournalUpdate::default() };
        for received in &self.recent {
            let is_settled = received.reception.position < settled;
            // Only inherited steps can have a stored reception that is not settled, which must then be cleared. A guest
            // that awaits many steps together has many unsettled completions, so they are not visited otherwise.
            if !is_settled && self.origin == Origin::Own {
                break;
            }
            let reception = is_settled.then_some(received.reception);
            if reception != received.stored {
                update.receptions.push((received.number, reception));
            }
        }
        if self.origin != Origin::Own {
            update.truncate = Some(self.started);
            // These receptions are the original run's. This guest has not received the steps, and may do so in another
            // order.
            let stale = self.open.entries().values().filter(|entry| entry.reception.is_some());
            update.receptions.extend(stale.map(|entry| (entry.number, None)));
        }
        // The flow has asked for a response to be retried, which takes back whatever followed that response.
        if let Some(Reversal { steps_kept, unreceived }) = &self.reversal {
            if *steps_kept < self.started {
                update.truncate = Some(*steps_kept);
            }
            update.receptions.extend(unreceived.iter().map(|number| (*number, None)));
        }
        update
    }

    /// Builds the update for the first `count` unsent steps and the first `settled` completions.
    fn update(&self, context: StepContext<'_>, count: usize, settled: u32) -> (JournalUpdate, Vec<NewMessage>) {
        let mut update = self.placement(settled);
        if count > 0 {
            update.response_bytes_max = context.limits.response_bytes;
        }
        let mut messages = Vec::with_capacity(count);
        for unsent in self.unsent.iter().take(count) {
            messages.extend(unsent.add_to(&mut update, context));
            if unsent.replaces_row {
                // This deletes nothing further, but tells the store that rows are replaced.
                update.truncate.get_or_insert(self.started);
            }
        }
        for effect in &mut update.effects {
            if let Effect::Child { child, headers, .. } = effect
                && child.relation == Relation::Successor
            {
                *headers = self.repeats.to_headers();
            }
        }
        (update, messages)
    }

    /// Records that the result of [`Self::suspension`] has been stored.
    pub fn confirm(&mut self, update: &JournalUpdate) {
        for step in &update.steps {
            let is_closed = self.unsent.pop_front().is_some_and(|unsent| unsent.is_closed());
            self.forget_reversible(step.number, step.operation.kind());
            if !is_closed && !self.withdrawn.contains_key(&step.number) {
                self.insert(step.entry());
            }
        }
        for effect in &update.effects {
            if let Effect::Withdraw(number) | Effect::Abort(number) = effect
                && let Some(Withdrawal { received, .. }) = self.withdrawn.remove(number)
            {
                self.settled = self.settled.max(received);
                self.reversible.retain(|completion| completion.position >= received);
            }
        }
        // The receptions are in the order of `recent`.
        let mut recent = self.recent.iter_mut();
        for &(number, reception) in &update.receptions {
            if let Some(received) = recent.find(|received| received.number == number) {
                received.stored = reception;
            }
        }
        self.forget_settled();
        // A commit discards the inherited steps that were not reused, so the rest are now the run's own.
        self.origin = Origin::Own;
        self.size_change = 0;
        self.has_more = false;
        self.ahead = VecDeque::new();
    }

    /// Returns the number of unsent steps that fit in one transaction.
    pub(super) fn commit_len(&self) -> usize {
        let mut bytes = 0;
        let mut record_calls = 0;
        for (count, unsent) in self.unsent.iter().enumerate() {
            // The limits are checked before a step is added, so the first one always fits.
            if count >= COMMIT_STEPS_MAX || bytes >= COMMIT_BYTES_MAX || record_calls >= COMMIT_RECORD_CALLS_MAX {
                return count;
            }
            bytes += operation_bytes(&unsent.operation) + unsent.read_bytes_max;
            record_calls += usize::from(unsent.operation.kind() == StepKind::Records);
        }
        self.unsent.len()
    }
}
