//! Runs CPU work that a tenant or its servers can make expensive, such as decompression or TLS handshakes, without
//! stalling the shared tokio runtime.
//!
//! The work stays in its own task, but is polled only while it has a *slot* of a process-wide [`FairSemaphore`].
//!
//! Invariants:
//! - At most half of the cores do such work. Tenants get slots in rotation, so more requests gain a tenant no CPU time.
//! - A slot lasts for one poll. It is released when the work yields or waits, so a slow server cannot hold on to it.
//! - During that poll, the runtime's other tasks move to another thread.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::Poll;

use forebay_core::model::names::TenantName;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::env;
use crate::semaphore::FairSemaphore;

/// Number of bytes that can be hashed, searched or parsed in about a millisecond, and so need no slot.
pub const INLINE_BYTES_MAX: usize = 256 * 1024;

/// Static, because the cores belong to the process.
static SLOTS: LazyLock<Arc<FairSemaphore>> = LazyLock::new(|| FairSemaphore::strict(env::cores().div_ceil(2)));

tokio::task_local! {
    /// Set during a poll that has a slot. Nested work shares that slot, because waiting for a second one could
    /// deadlock.
    static HAS_SLOT: ();
}

/// Polls `work` only while `tenant` has a slot. `work` should yield every few milliseconds. As cancel safe as `work`.
///
/// `work` must not wait for a lock that other tenants need, because it may get the lock long before its next slot.
pub async fn run<T>(tenant: Option<&TenantName>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let slot = if HAS_SLOT.try_with(|()| ()).is_ok() { None } else { Some(SLOTS.acquire(tenant, 1).await) };
        let poll =
            poll_fn(|context| Poll::Ready(HAS_SLOT.sync_scope((), || leave_runtime(|| work.as_mut().poll(context)))));
        if let Poll::Ready(output) = poll.await {
            return output;
        }
        drop(slot);
        // `work` has registered this task's waker. The next slot is requested only once it has been woken.
        suspend_once().await;
    }
}

/// Returns `Pending` on the first poll and completes on the second. Unlike `yield_now`, it does not wake the task.
async fn suspend_once() {
    let mut has_suspended = false;
    poll_fn(|_| {
        if has_suspended {
            return Poll::Ready(());
        }
        has_suspended = true;
        Poll::Pending
    })
    .await;
}

/// Calls `work`, which is part of a job that processes `job_bytes`. Unless the job is small, this takes a slot.
pub async fn compute<T>(tenant: Option<&TenantName>, job_bytes: usize, work: impl FnOnce() -> T) -> T {
    if job_bytes <= INLINE_BYTES_MAX {
        return work();
    }
    // A job may call this in a loop. If a slot is always free, its task would otherwise never yield.
    tokio::task::yield_now().await;
    run(tenant, async { work() }).await
}

/// Calls `work` after handing this thread's other tasks to another worker. A single-threaded runtime has none.
fn leave_runtime<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    /// Long computations run outside the shared async runtime.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_offloaded_work() {
        let work = || {
            let (sender, receiver) = std::sync::mpsc::channel();
            drop(env::spawn("other", async move { sender.send(()) }));
            receiver.recv()
        };
        env::spawn("work", compute(None, usize::MAX, work)).await.unwrap().unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn waiting_and_nested_work_hold_no_slot_of_their_own() {
        static RUNNING: AtomicUsize = AtomicUsize::new(0);
        let count = 4 * env::cores();
        let barrier = Arc::new(tokio::sync::Barrier::new(count));
        let start = |_| {
            let barrier = Arc::clone(&barrier);
            let work = async move {
                barrier.wait().await;
                let others = RUNNING.fetch_add(1, Ordering::SeqCst);
                std::thread::yield_now();
                RUNNING.fetch_sub(1, Ordering::SeqCst);
                others
            };
            env::spawn("work", run(None, run(None, work)))
        };
        for others in join_all((0..count).map(start)).await {
            assert!(others.unwrap() < env::cores().div_ceil(2));
        }
    }
}
