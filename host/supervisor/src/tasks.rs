//! Background tasks that are aborted at shutdown.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::task::JoinHandle;

/// A set of spawned tasks. Clones share the same set.
#[derive(Clone, Default)]
pub(super) struct TaskSet {
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl TaskSet {
    /// Registers a task to be aborted at shutdown, and prunes finished tasks.
    pub(super) fn track(&self, task: JoinHandle<()>) {
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Aborts all tasks and waits for them to exit.
    pub(super) async fn abort_all(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.abort();
            let _ = task.await;
        }
    }
}
