//! State machine of a single message.
//!
//! A host first *claims* a due message, which only reserves capacity in memory. Publish Admission then starts the
//! attempt. An attempt is *uncertain* if the receiver may or may not have processed it.
//!
//! A message's *generation* counts its reschedules and *redrives*, in which an operator sends a dead (failed) message
//! again. A claim or an outcome from an earlier generation has no effect.
//!
//! The store locks the message's row, applies a transition to its [`Lifecycle`] and writes the result back. The tests
//! run the same transitions through every interleaving of claims, admissions, outcomes, commands and crashes.

use macro_rules_attribute::apply;

use super::{AfterAttempt, MessageState};
use crate::model::time::Timestamp;
use crate::named_enum;

/// The mutable lifecycle fields of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lifecycle {
    /// Current state.
    pub state: MessageState,
    /// Starts at 1 and increases with every reschedule or redrive.
    pub generation: u32,
    /// Number of attempts admitted in this generation.
    pub attempt: u32,
    /// Number of attempts with an unknown outcome, across all generations.
    pub uncertain_attempts: u32,
    /// Scheduled delivery time.
    pub due_at: Timestamp,
    /// Earliest time of the next attempt.
    pub eligible_at: Timestamp,
    /// Expiry time, if any.
    pub expire_at: Option<Timestamp>,
    /// Admission time of the latest attempt.
    pub admitted_at: Option<Timestamp>,
    /// Time at which the message reached a terminal state.
    pub finished_at: Option<Timestamp>,
}

/// A completed attempt, as reported by the publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AttemptCompletion {
    /// The generation that was admitted.
    pub generation: u32,
    /// Attempt number within that generation.
    pub attempt: u32,
    /// Transition to apply to the message.
    pub after: AfterAttempt,
    /// Whether the attempt's effect on the destination is unknown.
    pub uncertain: bool,
    /// Whether the attempt is refunded: it does not count against the limit, and its number is reused. This is for
    /// failures that are not the message's fault, such as throttling or a missing secret.
    pub refunded: bool,
}

/// An operator's decision about a message with an uncertain attempt.
#[apply(named_enum!)]
pub enum Resolution {
    /// The outcome is still unknown; retry with the same idempotency key.
    Retry,
    /// The destination accepted the message.
    Published,
    /// The destination did not accept the message; do not retry.
    #[serde(rename = "failed")]
    #[strum(serialize = "failed")]
    Dead,
}

/// Reason why a message can no longer be cancelled or rescheduled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TooLate {
    /// The message is being published, awaits resolution, or is terminal.
    NotPending(MessageState),
    /// The message is pending, but an earlier attempt may have been delivered. Accepting the command would falsely
    /// imply that it was not.
    MayHaveArrived(MessageState),
}

impl TooLate {
    /// Returns the message's current state.
    pub const fn state(self) -> MessageState {
        match self {
            TooLate::NotPending(state) | TooLate::MayHaveArrived(state) => state,
        }
    }
}

/// Reason why a message cannot be redriven.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedriveRejection {
    /// The message is not dead. Contains its state.
    NotDead(MessageState),
    /// The message expired at the given time.
    Expired(Timestamp),
}

/// Checks that a message can still be cancelled or rescheduled.
///
/// # Errors
///
/// [`TooLate::NotPending`] unless it is pending, and [`TooLate::MayHaveArrived`] if it has an uncertain attempt.
pub const fn check_cancellable(state: MessageState, uncertain_attempts: u32) -> Result<(), TooLate> {
    match (state.is_pending(), uncertain_attempts) {
        (true, 0) => Ok(()),
        (true, _) => Err(TooLate::MayHaveArrived(state)),
        (false, _) => Err(TooLate::NotPending(state)),
    }
}

/// Returns `true` if an operator can resolve the message: it is `uncertain`, or pending after an uncertain attempt.
pub const fn is_resolvable(state: MessageState, uncertain_attempts: u32) -> bool {
    matches!(state, MessageState::Uncertain) || state.is_pending() && uncertain_attempts > 0
}

impl Lifecycle {
    /// Applies Publish Admission to a claim of `generation`.
    ///
    /// Returns the attempt number, or `None` if the claim is stale.
    pub fn admit(&mut self, generation: u32, now: Timestamp) -> Option<u32> {
        if !self.state.is_pending() || self.generation != generation {
            return None;
        }
        self.state = MessageState::Publishing;
        self.attempt += 1;
        self.admitted_at = Some(now);
        Some(self.attempt)
    }

    /// Records a completed attempt. Returns `false` and changes nothing if it is not the attempt in progress.
    pub fn complete_attempt(&mut self, completion: AttemptCompletion, now: Timestamp) -> bool {
        let is_current = (self.generation, self.attempt) == (completion.generation, completion.attempt);
        if self.state != MessageState::Publishing || !is_current {
            return false;
        }
        self.state = completion.after.state();
        self.uncertain_attempts += u32::from(completion.uncertain);
        self.attempt -= u32::from(completion.refunded);
        match completion.after {
            AfterAttempt::RetryAt(at) => self.eligible_at = at,
            AfterAttempt::Uncertain => {}
            AfterAttempt::Published | AfterAttempt::HandedOff | AfterAttempt::Dead | AfterAttempt::Expired => {
                self.finished_at = Some(now);
            }
        }
        true
    }

    /// Expires the message. Returns `false` if it is not pending, has not reached its expiry time, or is no longer in
    /// `generation`.
    pub fn expire(&mut self, generation: u32, now: Timestamp) -> bool {
        let is_expired = self.expire_at.is_some_and(|expire_at| expire_at <= now);
        if !self.state.is_pending() || self.generation != generation || !is_expired {
            return false;
        }
        self.finish(MessageState::Expired, now);
        true
    }

    /// Cancels the message.
    ///
    /// # Errors
    ///
    /// [`TooLate`] if the message is not pending, or an attempt may have arrived. It is then unchanged.
    pub fn cancel(&mut self, now: Timestamp) -> Result<(), TooLate> {
        check_cancellable(self.state, self.uncertain_attempts)?;
        self.finish(MessageState::Cancelled, now);
        Ok(())
    }

    /// Reschedules the message and returns its new generation.
    ///
    /// # Errors
    ///
    /// [`TooLate`] if the message is not pending, or an attempt may have arrived. It is then unchanged.
    pub fn reschedule(&mut self, due_at: Timestamp) -> Result<u32, TooLate> {
        check_cancellable(self.state, self.uncertain_attempts)?;
        Ok(self.start_generation(due_at))
    }

    /// Makes a dead message due again and returns its new generation.
    ///
    /// A message can be dead before it was ever due, for example if an operator has ended the remaining work of an old
    /// version of its pack. It then keeps its due time, because nothing may be sent early.
    ///
    /// # Errors
    ///
    /// [`RedriveRejection::NotDead`] in any other state, and [`RedriveRejection::Expired`] if it has expired by `now`.
    pub fn redrive(&mut self, now: Timestamp) -> Result<u32, RedriveRejection> {
        match (self.state, self.expire_at) {
            (MessageState::Dead, Some(expire_at)) if expire_at <= now => Err(RedriveRejection::Expired(expire_at)),
            (MessageState::Dead, _) => Ok(self.start_generation(now.max(self.due_at))),
            (state, _) => Err(RedriveRejection::NotDead(state)),
        }
    }

    /// Applies an operator's resolution.
    ///
    /// # Errors
    ///
    /// Returns the current state if the message is not [resolvable](is_resolvable).
    pub fn resolve(&mut self, resolution: Resolution, now: Timestamp) -> Result<(), MessageState> {
        if !is_resolvable(self.state, self.uncertain_attempts) {
            return Err(self.state);
        }
        match resolution {
            Resolution::Retry => {
                if self.state.is_pending() {
                    // Invalidate any claim that has not been admitted yet.
                    self.generation += 1;
                    self.attempt = 0;
                }
                self.state = MessageState::RetryWait;
            }
            Resolution::Published => self.finish(MessageState::Published, now),
            Resolution::Dead => {
                // The operator has confirmed that no attempt was delivered.
                self.uncertain_attempts = 0;
                self.finish(MessageState::Dead, now);
            }
        }
        self.eligible_at = now;
        Ok(())
    }

    /// Moves the message to the terminal `state`.
    pub fn finish(&mut self, state: MessageState, now: Timestamp) {
        debug_assert!(state.is_terminal());
        self.state = state;
        self.finished_at = Some(now);
    }

    /// Starts a new generation and resets the attempt counter.
    fn start_generation(&mut self, due_at: Timestamp) -> u32 {
        self.state = MessageState::Scheduled;
        self.generation += 1;
        self.attempt = 0;
        self.due_at = due_at;
        self.eligible_at = due_at;
        self.finished_at = None;
        self.generation
    }
}

#[cfg(test)]
mod tests;
