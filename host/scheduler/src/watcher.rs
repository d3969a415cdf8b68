//! Detects when a pack's empty queue may have claimable work again, so that its scheduler can sleep until then.
//!
//! This host's commits signal their packs directly, and other hosts may *announce* theirs through the database.
//! Everything else, such as a delay or a lease that expires, comes from a *survey*: one query that counts the work of
//! all packs, and whose result all schedulers share.

use std::pin::pin;
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_executor::Executors;
use forebay_platform::env::{self, Env};
use forebay_store::{Store, Survey};
use tokio::sync::watch;
use tokio::time::timeout;

use super::handle::SchedulerHandle;

/// Time without a local commit after which the store is asked for timers and other hosts' changes. A busy host never
/// needs that query.
const IDLE_AFTER: Duration = Duration::from_millis(10);

/// Interval between claims for work that a survey shows, but that the previous claim did not get.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Added to timers so that the delay or lease has definitely expired when they fire.
const TIMER_SLACK: Duration = Duration::from_millis(1);

/// Watches one pack's queue for local commits, other hosts' changes, and expiring delays and leases.
pub(super) struct QueueWatcher {
    executors: Executors,
    store: Store,
    env: Env,
    poll: Duration,
    commits: watch::Receiver<u64>,
    announcements: watch::Receiver<u64>,
    /// The work for which the scheduler was last woken, unless it has claimed any since.
    tried: Option<Sighting>,
}

/// Claimable work in a survey. If it looks the same after a claim that got nothing, this host probably cannot claim it,
/// and claiming again at once would be a busy loop.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sighting {
    ready: u64,
    /// The number of announcements so far. It tells new rows from old ones when `ready` happens to be the same.
    announcements: u64,
}

impl QueueWatcher {
    pub(super) fn new(executors: Executors, store: Store, env: Env, poll: Duration) -> Self {
        let commits = store.surveys().subscribe(executors.pack());
        let announcements = store.surveys().subscribe_announcements();
        Self { executors, store, env, poll, commits, announcements, tried: None }
    }

    /// Returns `true` if a commit of any host has signalled work since the previous call.
    pub(super) fn take_signal(&mut self) -> bool {
        let has_commit = self.commits.borrow_and_update().has_changed();
        self.announcements.borrow_and_update().has_changed() || has_commit
    }

    /// Waits for such a signal, without consuming it.
    pub(super) async fn signalled(&self) {
        tokio::select! {
            () = changed(self.commits.clone()) => {}
            () = changed(self.announcements.clone()) => {}
        }
    }

    /// Records that a claim has returned rows.
    pub(super) fn record_rows(&mut self) {
        self.tried = None;
    }

    /// Waits for an enqueue, a wakeup through `handle`, the next delay or lease expiry, or the poll interval.
    /// `polled_at` is the time of the last claim.
    pub(super) async fn wait_for_work(&mut self, polled_at: Timestamp, handle: &SchedulerHandle) {
        let commit = changed(self.commits.clone());
        tokio::select! {
            biased;
            () = commit => {}
            () = handle.notified() => {}
            () = self.wait_while_idle(polled_at) => {}
        }
    }

    /// Waits for the poll interval, for a timer, or for rows that another host has made ready.
    async fn wait_while_idle(&mut self, polled_at: Timestamp) {
        // On a busy host, a local commit ends the whole wait before the survey is needed. After another host's
        // announcement there is no reason to delay it.
        _ = timeout(IDLE_AFTER, changed(self.announcements.clone())).await;
        let store = self.store.clone();
        // This lasts longer than `poll` while no host changes the database.
        let mut poll = pin!(store.pause(self.poll));
        let mut survey = tokio::select! {
            () = &mut poll => return,
            survey = store.surveys().take_patiently() => survey,
        };
        loop {
            let delay = self.time_until_claim(&survey, polled_at);
            if delay == Some(Duration::ZERO) {
                return;
            }
            survey = tokio::select! {
                () = &mut poll => return,
                () = env::sleep(delay.unwrap_or_default()), if delay.is_some() => return,
                next = store.surveys().next(&survey) => next,
            };
        }
    }

    /// Returns when a claim is worthwhile, or `None` if the generations that this host can run have nothing in sight.
    fn time_until_claim(&mut self, survey: &Survey, polled_at: Timestamp) -> Option<Duration> {
        let mut ready = 0;
        let mut expiry = None;
        for generation in self.executors.generations() {
            if let Some(queue) = survey.queues.get(&(self.executors.pack().clone(), generation)) {
                ready += queue.ready;
                expiry = expiry.into_iter().chain(queue.next_expiry()).min();
            }
        }
        let now = self.env.now();
        let timer = expiry.filter(|at| *at >= polled_at).map(|at| (at + TIMER_SLACK).since(now));
        // Something had already expired before the last claim, which nevertheless did not return it.
        let is_overdue = expiry.is_some() && timer.is_none();
        // Without other hosts, every ready row has been signalled.
        if !is_overdue && (ready == 0 || !self.store.is_shared()) {
            self.tried = None;
            return timer;
        }
        let sighting = Sighting { ready, announcements: survey.announcements };
        if self.tried != Some(sighting) {
            self.tried = Some(sighting);
            return Some(Duration::ZERO);
        }
        // The last claim did not get this same work, so the next one can wait.
        timer.into_iter().chain([(polled_at + RETRY_INTERVAL).since(now)]).min()
    }
}

async fn changed(mut receiver: watch::Receiver<u64>) {
    receiver.changed().await.expect("the watcher's store has the sender");
}

#[cfg(test)]
mod tests {
    use forebay_executor::testing::Harness;
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    #[tokio::test]
    async fn announcement_wakes_a_busy_or_an_idle_scheduler() {
        let harness = Harness::new().await;
        tokio::time::pause();
        let handle = SchedulerHandle::default();
        let peer = watch::Sender::new(0);
        let mut watcher =
            QueueWatcher::new(harness.executors(1), harness.store.clone(), harness.env.clone(), RETRY_INTERVAL);
        watcher.announcements = peer.subscribe();
        let busy = Sleeper::new(watcher.signalled());
        peer.send_replace(1);
        busy.finish();
        assert!(watcher.take_signal());

        let idle = Sleeper::new(watcher.wait_for_work(harness.now(), &handle));
        peer.send_replace(2);
        assert!(idle.is_woken());
    }
}
