//! The input channels of a session.
//!
//! They carry pages of the feed, requests from operators and the watchdog, the publisher's settlements, and runs'
//! requests for permits to send their new steps. An idle session waits in [`Inbox::recv_any`], which only buffers the
//! input, so that the session's scheduler still decides what is handled first.

use tokio::sync::mpsc;

use crate::claims::OVERDRAFT_MAX;
use crate::feed::{PAGES_MAX, Page};
use crate::request::{REQUESTS_MAX, ShardRequest};
use forebay_publisher::{PermitRequest, Settlement};

/// Maximum number of settlements applied per turn.
pub(super) const SETTLEMENTS_MAX: usize = 256;
/// Number of runs that can wait for permits to send their new steps at once. The steps of further runs take the slower
/// path, and are queued as messages.
const STEP_REQUESTS_MAX: usize = 1_024;

/// A channel whose next item can be awaited without being taken.
pub(super) struct Peekable<T> {
    receiver: mpsc::Receiver<T>,
    front: Option<T>,
}

impl<T> Peekable<T> {
    fn new(receiver: mpsc::Receiver<T>) -> Self {
        Self { receiver, front: None }
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.front.is_some()) + self.receiver.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.front.is_none() && self.receiver.is_empty()
    }

    /// Returns `true` once all senders are gone.
    pub(super) fn is_closed(&self) -> bool {
        self.receiver.is_closed()
    }

    /// Returns the next item without waiting.
    pub(super) fn take(&mut self) -> Option<T> {
        self.front.take().or_else(|| self.receiver.try_recv().ok())
    }

    /// Puts the item that was just taken back at the front of the queue, for a later turn.
    pub(super) fn put_back(&mut self, item: T) {
        self.front = Some(item);
    }

    /// Drops the items that are waiting, and refuses all later ones.
    pub(super) fn close(&mut self) {
        self.receiver.close();
        while self.take().is_some() {}
    }

    /// Waits for an item and buffers it. Returns `None` at once if one is buffered already, or if none can arrive.
    async fn fill(&mut self) -> Option<()> {
        if self.front.is_some() {
            return None;
        }
        self.front = Some(self.receiver.recv().await?);
        Some(())
    }
}

/// Input channels of a session. Items received while waiting are buffered until a turn takes them.
pub(crate) struct Inbox {
    pub(super) pages: Peekable<Page>,
    pub(super) requests: Peekable<ShardRequest>,
    /// One item per run that waits for its steps to be claimed.
    pub(super) steps: Peekable<PermitRequest>,
    pub step_tx: mpsc::Sender<PermitRequest>,
    settlement_rx: mpsc::Receiver<Settlement>,
    /// Cloned for each claim. Also keeps the channel open.
    pub settlement_tx: mpsc::Sender<Settlement>,
    settlements: Vec<Settlement>,
}

impl Inbox {
    /// Creates an inbox and the senders for its pages and requests.
    ///
    /// The settlement channel has a slot for every possible claim, so the publisher never finds it full. A tenant may
    /// take its guaranteed share even when the shard already has `claimed_max` claims, which can raise their number to
    /// `OVERDRAFT_MAX` times that.
    pub(crate) fn new(claimed_max: usize) -> (Self, mpsc::Sender<Page>, mpsc::Sender<ShardRequest>) {
        let (page_tx, page_rx) = mpsc::channel(PAGES_MAX);
        let (request_tx, request_rx) = mpsc::channel(REQUESTS_MAX);
        let (settlement_tx, settlement_rx) = mpsc::channel(claimed_max * OVERDRAFT_MAX);
        let (step_tx, step_rx) = mpsc::channel(STEP_REQUESTS_MAX);
        let inbox = Self {
            pages: Peekable::new(page_rx),
            requests: Peekable::new(request_rx),
            steps: Peekable::new(step_rx),
            step_tx,
            settlement_rx,
            settlement_tx,
            settlements: Vec::new(),
        };
        (inbox, page_tx, request_tx)
    }

    pub(super) fn has_settlements(&self) -> bool {
        !self.settlements.is_empty() || !self.settlement_rx.is_empty()
    }

    /// Returns the available settlements, up to the per-turn limit.
    pub(super) fn take_settlements(&mut self) -> Vec<Settlement> {
        while self.settlements.len() < SETTLEMENTS_MAX {
            let Ok(settlement) = self.settlement_rx.try_recv() else { break };
            self.settlements.push(settlement);
        }
        std::mem::take(&mut self.settlements)
    }

    /// Waits for any input and buffers it. Except for settlements, at most one of each kind is buffered.
    pub(super) async fn recv_any(&mut self) {
        tokio::select! {
            biased;
            _ = self.settlement_rx.recv_many(&mut self.settlements, SETTLEMENTS_MAX) => {}
            Some(()) = self.steps.fill() => {}
            Some(()) = self.pages.fill() => {}
            Some(()) = self.requests.fill() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    #[test]
    fn each_channel_wakes_the_session() {
        // Closing a channel wakes its receiver just as an item does.
        for channel in ["pages", "requests", "steps", "settlements"] {
            let (mut inbox, pages, requests) = Inbox::new(1);
            let steps = std::mem::replace(&mut inbox.step_tx, mpsc::channel(1).0);
            let settlements = std::mem::replace(&mut inbox.settlement_tx, mpsc::channel(1).0);
            let session = Sleeper::new(inbox.recv_any());
            match channel {
                "pages" => drop(pages),
                "requests" => drop(requests),
                "steps" => drop(steps),
                _ => drop(settlements),
            }
            assert!(session.is_woken(), "{channel}");
        }
    }
}
