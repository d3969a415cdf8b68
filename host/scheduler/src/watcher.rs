//! Detects when an empty queue may have claimable work again.

use super::handle::SchedulerHandle;
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_store::{QueueMark, Store, StoreError};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which an idle scheduler reads the queue counters to detect changes by other hosts.
const SHARED_QUEUE_POLL: Duration = Duration::from_secs(1);

/// Time without a local commit after which the store is asked for timers and other hosts' changes. A busy host never
/// needs those queries.
const IDLE_AFTER: Duration = Duration::from_millis(10);

/// Added to timers so that the delay or lease has definitely expired when they fire.
const TIMER_SLACK: Duration = Duration::from_millis(1);

/// Watches one pack's queue for local commits, other hosts' changes, and expiring delays and leases.
pub(super) struct QueueWatcher {
    pack: PackName,
    store: Store,
    env: Env,
    poll: Duration,
    work_rx: watch::Receiver<u64>,
    /// Queue counters observed before the last poll. Used only if the store is shared with other hosts.
    mark: Option<QueueMark>,
}

impl QueueWatcher {
    pub(super) fn new(pack: PackName, store: Store, env: Env, poll: Duration) -> Self {
        Self { work_rx: store.subscribe_work(), pack, store, env, poll, mark: None }
    }

    /// Returns `true` if a commit has signalled work since the previous call.
    pub(super) fn take_signal(&mut self) -> bool {
        let signalled = self.work_rx.has_changed().unwrap_or(false);
        if signalled {
            self.work_rx.mark_unchanged();
        }
        signalled
    }

    /// Waits for a commit to signal work, without consuming the signal. Fails if the store is closed.
    pub(super) async fn signalled(&self) -> Result<(), watch::error::RecvError> {
        self.work_rx.clone().changed().await
    }

    /// Waits for an enqueue, a reconcile, the next delay or lease expiry, or the poll interval.
    ///
    /// Rows that were already claimable at `polled_at` do not arm the timer. This host has claimed all it can, so they
    /// belong to generations or work types that it does not serve.
    pub(super) async fn wait_for_work(&mut self, polled_at: Timestamp, handle: &SchedulerHandle) {
        if self.work_rx.has_changed().unwrap_or(false) {
            return;
        }
        tokio::select! {
            changed = self.signalled() => {
                if changed.is_err() {
                    // The store is closing. Avoid spinning until the stop signal arrives.
                    env::sleep(self.poll).await;
                }
            }
            () = handle.notified() => {}
            mark = self.wait_while_idle(polled_at) => self.mark = mark,
        }
    }

    /// Waits for the poll interval, for a timer, or for rows that another host has made ready. Returns the latest mark.
    async fn wait_while_idle(&self, polled_at: Timestamp) -> Option<QueueMark> {
        env::sleep(IDLE_AFTER).await;
        let mut poll = pin!(self.store.pause(self.poll));
        let mut mark = self.read_mark().await.or(self.mark);
        let mut has_changed = mark != self.mark;
        loop {
            if has_changed && mark.is_some_and(|mark| mark.has_ready_rows()) {
                return mark;
            }
            // Any other change is not worth a claim, but may have moved the next expiry.
            tokio::select! {
                () = &mut poll => return mark,
                () = self.wait_for_expiry(polled_at), if mark.is_none_or(|mark| mark.has_timed_rows()) => return mark,
                changed = self.wait_for_mark_change(mark) => (mark, has_changed) = (Some(changed), true),
            }
        }
    }

    /// Waits until the first delay or lease that had not expired at `polled_at` does.
    async fn wait_for_expiry(&self, polled_at: Timestamp) {
        let next = self.query(|store, pack| async move { store.leases().next_claimable_at(&pack, polled_at).await });
        match next.await.flatten() {
            Some(next) => env::sleep((next + TIMER_SLACK).since(self.env.now())).await,
            None => std::future::pending().await,
        }
    }

    /// Runs a query in its own task, because cancelling it would cost the pool a connection. Errors are left for the next
    /// tick to handle.
    async fn query<T: Send + 'static, F>(&self, query: impl FnOnce(Store, PackName) -> F) -> Option<T>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        env::spawn("queue watcher", query(self.store.clone(), self.pack.clone())).await.ok()?.ok()
    }

    /// Reads the queue counters, unless no other host can change them.
    async fn read_mark(&self) -> Option<QueueMark> {
        if !self.store.is_shared() {
            return None;
        }
        self.query(|store, pack| async move { store.queries().queue_mark(&pack).await }).await
    }

    /// Polls the queue counters until they differ from `known`.
    async fn wait_for_mark_change(&self, known: Option<QueueMark>) -> QueueMark {
        if !self.store.is_shared() {
            return std::future::pending().await;
        }
        loop {
            self.store.pause(SHARED_QUEUE_POLL).await;
            if let Some(mark) = self.read_mark().await
                && Some(mark) != known
            {
                return mark;
            }
        }
    }
}
