//! Tracks the tasks and the lease of a shard actor for cleanup after a panic.
//!
//! A shard's *actor* is the task that serves it while this host has its lease. A panic loses the actor's state, so the
//! code that restarts the actor keeps these outside it. That code needs the lease to take back the actor's claims and
//! to release the shard. It waits for the tasks because they may keep the shard's local database open.

use forebay_store::ShardLease;
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

/// Resources that outlive a panicked actor and must be drained before it restarts.
#[derive(Default)]
pub(super) struct ActorResources {
    /// Tasks spawned by the actor.
    pub tasks: TaskTracker,
    /// Most recently acquired lease.
    lease: Mutex<Option<ShardLease>>,
}

impl ActorResources {
    pub(super) fn track_lease(&self, lease: ShardLease) {
        *self.lease.lock() = Some(lease);
    }

    pub(super) fn lease(&self) -> Option<ShardLease> {
        *self.lease.lock()
    }

    /// Waits for the actor's tasks to exit.
    pub(super) async fn drain(&self) {
        self.tasks.close();
        self.tasks.wait().await;
        self.tasks.reopen();
    }
}
