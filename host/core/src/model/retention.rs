//! Retention rules for terminal WorkItems and messages.
//!
//! Unfinished rows are never deleted. An operator can still execute a *dead* (failed) WorkItem again or resend a dead
//! message, so these are deleted only if the operator has configured a retention period for failures.

use std::time::Duration;

use super::message::MessageState;
use super::time::Timestamp;
use super::work_item::WorkState;

/// One day.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Minimum Event retention in days. Stored Events are needed to detect duplicates.
pub const EVENTS_DAYS_MIN: u32 = 7;

/// How long after a signal's arrival a run may begin and still receive it. A signal is stored as an Event, so
/// this must not exceed the shortest retention of Events.
pub const SIGNAL_LIFETIME: Duration = DAY.saturating_mul(EVENTS_DAYS_MIN);

/// Retention periods for terminal rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionPeriods {
    /// Period for Events, measured from when their last WorkItem finished.
    pub events: Duration,
    /// Period for messages, measured from when they finished.
    pub messages: Duration,
    /// Period for the journals of successful runs.
    pub journals: Duration,
    /// Period for dead WorkItems and messages. `None` retains them until an operator acts.
    pub failed: Option<Duration>,
}

/// Cutoff times. A row that finished before its cutoff may be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionCutoffs {
    /// Cutoff for WorkItems.
    pub events: Timestamp,
    /// Cutoff for messages.
    pub messages: Timestamp,
    /// Cutoff for the journals of successful runs.
    pub journals: Timestamp,
    /// Cutoff for dead rows. `None` retains them.
    pub failed: Option<Timestamp>,
}

/// The fields of a WorkItem that retention depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkItemRetentionInfo {
    /// Current state.
    pub state: WorkState,
    /// Time at which the item reached a terminal state.
    pub finished_at: Option<Timestamp>,
    /// Whether an operator has replayed the item, which creates a new execution for its Event.
    pub is_replayed: bool,
    /// Whether the item still belongs to an ordering lane.
    pub is_in_lane: bool,
}

/// The fields of a message that retention depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageRetentionInfo {
    /// Current state.
    pub state: MessageState,
    /// Time at which the message reached a terminal state.
    pub finished_at: Option<Timestamp>,
}

impl RetentionPeriods {
    /// Creates retention periods from numbers of days. Journals are kept as long as Events.
    pub const fn from_days(events: u32, messages: u32, failed: Option<u32>) -> Self {
        let failed = match failed {
            Some(failed) => Some(DAY.saturating_mul(failed)),
            None => None,
        };
        let events = DAY.saturating_mul(events);
        Self { events, journals: events, messages: DAY.saturating_mul(messages), failed }
    }

    /// Returns the cutoffs as of `now`.
    pub fn cutoffs(&self, now: Timestamp) -> RetentionCutoffs {
        RetentionCutoffs {
            events: now - self.events,
            messages: now - self.messages,
            journals: now - self.journals,
            failed: self.failed.map(|failed| now - failed),
        }
    }
}

impl RetentionCutoffs {
    /// Returns `true` if the item's state and age allow deletion. References to it are not considered.
    pub fn can_delete_work_item(&self, item: WorkItemRetentionInfo) -> bool {
        let cutoff = match item.state {
            WorkState::Done => Some(self.events),
            // The item blocks its lane until an operator intervenes.
            WorkState::Dead if item.is_in_lane => None,
            // An operator has acted on this failure, so it is kept no longer than a success.
            WorkState::Dead if item.is_replayed => Some(self.events),
            WorkState::Dead => self.failed,
            WorkState::Blocked | WorkState::Ready | WorkState::Delayed | WorkState::Processing | WorkState::Waiting => {
                None
            }
        };
        finished_before(item.finished_at, cutoff)
    }

    /// Returns `true` if the message's state and age allow deletion. References to it are not considered.
    pub fn can_delete_message(&self, message: MessageRetentionInfo) -> bool {
        let cutoff = match message.state {
            MessageState::Published | MessageState::HandedOff | MessageState::Cancelled | MessageState::Expired => {
                Some(self.messages)
            }
            MessageState::Dead => self.failed,
            MessageState::Scheduled | MessageState::Publishing | MessageState::RetryWait | MessageState::Uncertain => {
                None
            }
        };
        finished_before(message.finished_at, cutoff)
    }
}

/// Returns `false` if either time is missing.
fn finished_before(finished_at: Option<Timestamp>, cutoff: Option<Timestamp>) -> bool {
    finished_at.zip(cutoff).is_some_and(|(finished_at, cutoff)| finished_at < cutoff)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

    fn cutoffs(failed_days: Option<u32>) -> RetentionCutoffs {
        RetentionPeriods::from_days(30, 20, failed_days).cutoffs(NOW)
    }

    /// An Event and its WorkItems are deleted once they have all been finished for longer than `retention.events_days`.
    #[test]
    fn work_item_retention_depends_on_state_and_age() {
        let item = |state, days: u32, is_replayed, is_in_lane| WorkItemRetentionInfo {
            state,
            finished_at: Some(NOW - DAY * days),
            is_replayed,
            is_in_lane,
        };
        let (retain_dead, expire_dead) = (cutoffs(None), cutoffs(Some(60)));
        assert!(
            retain_dead.can_delete_work_item(item(WorkState::Done, 31, false, true)),
            "a done item does not block its lane"
        );
        assert!(!retain_dead.can_delete_work_item(item(WorkState::Done, 30, false, false)), "the cutoff is exclusive");
        for state in WorkState::ALL.into_iter().filter(|state| !state.is_terminal()) {
            assert!(!expire_dead.can_delete_work_item(item(state, 400, false, false)), "{state:?}");
        }
        assert!(!retain_dead.can_delete_work_item(item(WorkState::Dead, 400, false, false)));
        assert!(
            retain_dead.can_delete_work_item(item(WorkState::Dead, 31, true, false)),
            "a replayed item counts as done"
        );
        assert!(!expire_dead.can_delete_work_item(item(WorkState::Dead, 60, false, false)));
        assert!(expire_dead.can_delete_work_item(item(WorkState::Dead, 61, false, false)));
        assert!(
            !expire_dead.can_delete_work_item(item(WorkState::Dead, 400, false, true)),
            "the item still blocks its lane"
        );
        let unknown = WorkItemRetentionInfo { finished_at: None, ..item(WorkState::Done, 0, false, false) };
        assert!(!expire_dead.can_delete_work_item(unknown));
    }

    /// A message is deleted once it has been published, cancelled, handed off or expired for longer than
    /// `retention.messages_days`.
    #[test]
    fn messages_have_their_own_retention_period() {
        let message = |state, days: u32| MessageRetentionInfo { state, finished_at: Some(NOW - DAY * days) };
        let (retain_dead, expire_dead) = (cutoffs(None), cutoffs(Some(60)));
        for state in MessageState::ALL {
            let is_deletable = state.is_terminal() && state != MessageState::Dead;
            assert_eq!(retain_dead.can_delete_message(message(state, 21)), is_deletable, "{state:?}");
            assert!(!retain_dead.can_delete_message(message(state, 20)), "{state:?}");
            assert_eq!(expire_dead.can_delete_message(message(state, 61)), state.is_terminal(), "{state:?}");
        }
        assert!(!expire_dead.can_delete_message(message(MessageState::Dead, 59)));
    }
}
