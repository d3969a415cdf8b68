//! A session's input channels: feed pages, operator requests, claim settlements and new steps.

use tokio::sync::mpsc;

use crate::publish::Settlement;
use crate::timeline::claims::OVERDRAFT_MAX;
use crate::timeline::feed::{PAGES_MAX, Page};
use crate::timeline::request::{REQUESTS_MAX, ShardRequest};
use crate::timeline::step_request::StepRequest;

/// Maximum number of settlements applied per turn.
pub(super) const SETTLEMENTS_MAX: usize = 256;
/// Number of runs that can wait for their steps to be claimed. The steps of further ones queue.
const STEP_REQUESTS_MAX: usize = 1_024;

/// Input channels of a session. Items received while waiting are buffered until a turn takes them.
pub(in crate::timeline) struct Inbox {
    page_rx: mpsc::Receiver<Page>,
    buffered_page: Option<Page>,
    request_rx: mpsc::Receiver<ShardRequest>,
    buffered_request: Option<ShardRequest>,
    settlement_rx: mpsc::Receiver<Settlement>,
    /// Cloned for each claim. Also keeps the channel open.
    settlement_tx: mpsc::Sender<Settlement>,
    settlements: Vec<Settlement>,
    step_rx: mpsc::Receiver<StepRequest>,
    step_tx: mpsc::Sender<StepRequest>,
    buffered_steps: Option<StepRequest>,
}

impl Inbox {
    /// Creates an inbox and the senders for its pages and requests.
    ///
    /// The settlement channel has a slot for every possible claim, so the publisher never blocks on it.
    pub(in crate::timeline) fn new(claimed_max: usize) -> (Self, mpsc::Sender<Page>, mpsc::Sender<ShardRequest>) {
        let (page_tx, page_rx) = mpsc::channel(PAGES_MAX);
        let (request_tx, request_rx) = mpsc::channel(REQUESTS_MAX);
        let (settlement_tx, settlement_rx) = mpsc::channel(claimed_max * OVERDRAFT_MAX);
        let (step_tx, step_rx) = mpsc::channel(STEP_REQUESTS_MAX);
        let inbox = Self {
            page_rx,
            buffered_page: None,
            request_rx,
            buffered_request: None,
            settlement_rx,
            settlement_tx,
            settlements: Vec::new(),
            step_rx,
            step_tx,
            buffered_steps: None,
        };
        (inbox, page_tx, request_tx)
    }

    pub(in crate::timeline) fn settlement_tx(&self) -> &mpsc::Sender<Settlement> {
        &self.settlement_tx
    }

    pub(in crate::timeline) fn step_sender(&self) -> mpsc::Sender<StepRequest> {
        self.step_tx.clone()
    }

    pub(super) fn has_steps(&self) -> bool {
        self.buffered_steps.is_some() || !self.step_rx.is_empty()
    }

    /// Returns the number of runs that wait for their steps to be claimed.
    pub(super) fn waiting_runs(&self) -> usize {
        usize::from(self.buffered_steps.is_some()) + self.step_rx.len()
    }

    /// Returns the next run's steps without waiting.
    pub(super) fn take_steps(&mut self) -> Option<StepRequest> {
        self.buffered_steps.take().or_else(|| self.step_rx.try_recv().ok())
    }

    /// Refuses the steps that are waiting, and all later ones.
    pub(super) fn close_steps(&mut self) {
        self.step_rx.close();
        while self.take_steps().is_some() {}
    }

    /// Returns `true` while the feed reader is running.
    pub(super) fn is_feed_open(&self) -> bool {
        !self.page_rx.is_closed()
    }

    pub(super) fn has_page(&self) -> bool {
        self.buffered_page.is_some() || !self.page_rx.is_empty()
    }

    pub(super) fn has_request(&self) -> bool {
        self.buffered_request.is_some() || !self.request_rx.is_empty()
    }

    pub(super) fn has_settlements(&self) -> bool {
        !self.settlements.is_empty() || !self.settlement_rx.is_empty()
    }

    /// Returns the next page without waiting.
    pub(super) fn take_page(&mut self) -> Option<Page> {
        self.buffered_page.take().or_else(|| self.page_rx.try_recv().ok())
    }

    /// Returns the next request without waiting.
    pub(super) fn take_request(&mut self) -> Option<ShardRequest> {
        self.buffered_request.take().or_else(|| self.request_rx.try_recv().ok())
    }

    /// Returns a request to the front of the queue.
    pub(super) fn requeue_request(&mut self, request: ShardRequest) {
        self.buffered_request = Some(request);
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
            Some(steps) = self.step_rx.recv(), if self.buffered_steps.is_none() => self.buffered_steps = Some(steps),
            Some(page) = self.page_rx.recv(), if self.buffered_page.is_none() => self.buffered_page = Some(page),
            Some(request) = self.request_rx.recv(), if self.buffered_request.is_none() => {
                self.buffered_request = Some(request);
            }
        }
    }

    /// Waits until settlements are buffered, and returns their number. [`Self::recv_any`] may have buffered the last one.
    pub(super) async fn recv_settlements(&mut self) -> usize {
        if self.settlements.is_empty() {
            self.settlement_rx.recv_many(&mut self.settlements, SETTLEMENTS_MAX).await;
        }
        self.settlements.len()
    }

    /// Discards the buffered settlements. Used after the index has failed.
    pub(super) fn drop_settlements(&mut self) {
        self.settlements.clear();
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::ids::MessageId;
    use futures_util::FutureExt;

    use super::*;
    use crate::publish::{ClaimKind, ClaimResult};

    #[tokio::test]
    async fn drain_sees_a_settlement_that_is_already_buffered() {
        let (mut inbox, _pages, _requests) = Inbox::new(1);
        let (id, result) = (MessageId::from_bytes([0; 16]), ClaimResult::Recalled);
        assert!(
            inbox
                .settlement_tx()
                .try_send(Settlement { id, kind: ClaimKind::Queued { generation: 1, seq: 1 }, result, permit: None })
                .is_ok()
        );
        inbox.recv_any().await;
        assert_eq!(inbox.recv_settlements().now_or_never(), Some(1));
    }
}
