//! Tracks the tasks, claims and lease of a shard actor for cleanup after a panic.

use std::time::Duration;

use forebay_platform::env;
use forebay_store::ShardLease;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::session::DRAIN_TIMEOUT;
use forebay_publisher::Settlement;

/// Poll interval while waiting for outstanding claims to settle.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Resources that outlive a panicked actor and must be drained before it restarts.
#[derive(Default)]
pub(super) struct ActorResources {
    /// Tasks spawned by the actor.
    pub tasks: TaskTracker,
    /// Settlement channel. Each outstanding claim holds a strong sender.
    settlement_tx: Mutex<Option<mpsc::WeakSender<Settlement>>>,
    /// Most recently acquired lease.
    lease: Mutex<Option<ShardLease>>,
}

impl ActorResources {
    pub(super) fn track_settlements(&self, settlement_tx: &mpsc::Sender<Settlement>) {
        *self.settlement_tx.lock() = Some(settlement_tx.downgrade());
    }

    pub(super) fn track_lease(&self, lease: ShardLease) {
        *self.lease.lock() = Some(lease);
    }

    pub(super) fn lease(&self) -> Option<ShardLease> {
        *self.lease.lock()
    }

    /// Waits for the actor's tasks to exit and its claims to settle.
    ///
    /// Attempts still running after [`DRAIN_TIMEOUT`] are left for the next owner to recover.
    pub(super) async fn drain(&self) {
        self.tasks.close();
        self.tasks.wait().await;
        self.tasks.reopen();
        let settlement_tx = self.settlement_tx.lock().take();
        let deadline = env::deadline(DRAIN_TIMEOUT);
        while settlement_tx.as_ref().is_some_and(|settlement_tx| settlement_tx.strong_count() > 0)
            && !env::has_passed(deadline)
        {
            env::sleep(SETTLE_POLL_INTERVAL).await;
        }
    }
}
