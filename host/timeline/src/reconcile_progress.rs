//! Tracks how far each lane's queue in a restored index has been *reconciled*: compared with the messages' rows in SQL,
//! and corrected. The schedule asks before it serves a lane, and `session::reconcile` does the work.
//!
//! ```text
//!   pending ──(lane becomes serviceable)──> requested ──(page reconciled)──> complete, or up to a position
//!                                               ^                                               │
//!                                               └─────────(head moves past that position)───────┘
//! ```
//!
//! The index follows SQL through the feed, but the outcomes of attempts are not in the feed. Unless the previous owner
//! closed it cleanly, an index may therefore list a message as due that has finished, or is waiting for a retry.
//!
//! Reconciling it up front would delay all delivery in proportion to the due backlog. Instead each queue is reconciled
//! lazily, one page at a time, and served up to the reconciled position. Lanes that an operator has paused or closed
//! are skipped, so their stats may be stale until they are opened.

use std::collections::VecDeque;

use forebay_core::model::time::Timestamp;

use super::keys::{LaneNumber, Position};

/// Reconciliation state of one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    /// Every entry that could be stale has been reconciled.
    Complete,
    /// Reconciled up to and including this position, which also covers later insertions before it.
    Through(Position),
    /// Blocked until the entries after `position` (or from the start, if `None`) are reconciled.
    Pending { position: Option<Position>, requested: bool },
}

/// Reconciliation state of a shard's queues. Lanes created later are filled from the feed and count as complete.
#[derive(Debug)]
pub(super) struct ReconcileProgress {
    queues: Vec<QueueState>,
    /// Lanes awaiting reconciliation, in request order.
    requested: VecDeque<LaneNumber>,
    /// The time of the restore, plus a margin for clock skew. In unordered lanes, messages eligible after this time
    /// cannot have been attempted by an earlier owner, and need no reconciliation.
    pub horizon: Timestamp,
}

impl Default for ReconcileProgress {
    fn default() -> Self {
        Self { queues: Vec::new(), requested: VecDeque::new(), horizon: Timestamp::MAX }
    }
}

impl ReconcileProgress {
    /// Creates a tracker from one staleness flag per lane, in lane order.
    pub(super) fn new(stale_flags: impl Iterator<Item = bool>, horizon: Timestamp) -> Self {
        let pending = QueueState::Pending { position: None, requested: false };
        let queues = stale_flags.map(|is_stale| if is_stale { pending } else { QueueState::Complete }).collect();
        Self { queues, requested: VecDeque::new(), horizon }
    }

    /// Returns `true` if every queue is fully reconciled.
    pub(super) fn is_complete(&self) -> bool {
        self.queues.iter().all(|queue| *queue == QueueState::Complete)
    }

    /// Returns `true` if the lane's next message must be reconciled before it can be served.
    pub(super) fn is_pending(&self, number: LaneNumber) -> bool {
        matches!(self.queues.get(number.index()), Some(QueueState::Pending { .. }))
    }

    /// Returns `true` if the queue is reconciled up to `head`. Otherwise marks it as pending.
    pub(super) fn check_head(&mut self, number: LaneNumber, head: Position) -> bool {
        let Some(state) = self.queues.get_mut(number.index()) else { return true };
        match *state {
            QueueState::Complete => true,
            QueueState::Through(position) if head <= position => true,
            QueueState::Through(position) => {
                *state = QueueState::Pending { position: Some(position), requested: false };
                false
            }
            QueueState::Pending { .. } => false,
        }
    }

    /// Requests reconciliation of a pending lane. Idempotent.
    pub(super) fn request(&mut self, number: LaneNumber) {
        if let Some(QueueState::Pending { requested: requested @ false, .. }) = self.queues.get_mut(number.index()) {
            *requested = true;
            self.requested.push_back(number);
        }
    }

    /// Requests the next page of a lane, if it has one, even though the lane is not about to be served. This is for the
    /// lanes of a deleted tenant, whose stale entries nothing else would remove.
    pub(super) fn request_next(&mut self, number: LaneNumber) {
        match self.queues.get(number.index()) {
            Some(&QueueState::Through(position)) => self.resume_after(number, position),
            Some(_) | None => self.request(number),
        }
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Pops the next requested lane, along with the position to resume after.
    pub(super) fn pop_request(&mut self) -> Option<(LaneNumber, Option<Position>)> {
        while let Some(number) = self.requested.pop_front() {
            if let QueueState::Pending { position, requested } = &mut self.queues[number] {
                *requested = false;
                return Some((number, *position));
            }
        }
        None
    }

    /// Records that a queue may be served up to `position`.
    pub(super) fn mark_through(&mut self, number: LaneNumber, position: Position) {
        self.queues[number] = QueueState::Through(position);
    }

    /// Records that nothing up to `position` can be served, and requests the next page.
    pub(super) fn resume_after(&mut self, number: LaneNumber, position: Position) {
        self.queues[number] = QueueState::Pending { position: Some(position), requested: false };
        self.request(number);
    }

    pub(super) fn mark_complete(&mut self, number: LaneNumber) {
        if let Some(state) = self.queues.get_mut(number.index()) {
            *state = QueueState::Complete;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::ids::MessageId;

    use super::*;

    fn at(order: u64) -> Position {
        Position { at: Timestamp::from_millis(1), order, id: MessageId::from_bytes([0; 16]) }
    }

    #[test]
    fn queue_is_served_up_to_reconciled_position() {
        let (fresh, stale) = (LaneNumber(0), LaneNumber(1));
        let mut progress = ReconcileProgress::new([false, true].into_iter(), Timestamp::MAX);
        assert!(
            progress.check_head(fresh, at(9)) && progress.check_head(LaneNumber(7), at(9)),
            "complete and new lanes need no reconciliation"
        );
        assert!(progress.is_pending(stale) && !progress.check_head(stale, at(1)));
        assert_eq!(progress.pop_request(), None, "nothing was requested");
        progress.request(stale);
        progress.request(stale);
        assert_eq!(
            (progress.pop_request(), progress.pop_request()),
            (Some((stale, None)), None),
            "requests are deduplicated"
        );
        progress.mark_through(stale, at(5));
        assert!(!progress.is_pending(stale) && progress.check_head(stale, at(5)) && progress.check_head(stale, at(2)));
        assert!(!progress.check_head(stale, at(6)) && progress.is_pending(stale) && !progress.is_complete());
        progress.request(stale);
        assert_eq!(progress.pop_request(), Some((stale, Some(at(5)))));
        progress.mark_complete(stale);
        progress.mark_complete(stale);
        assert!(progress.check_head(stale, at(99)) && progress.is_complete());
    }
}
