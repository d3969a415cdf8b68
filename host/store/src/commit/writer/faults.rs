//! Fault injection for tests: simulates failures around a commit.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::{Store, StoreError};

/// A fault to inject into a transaction. The caller sees an unknown outcome in every case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitFault {
    /// Fails without committing.
    BeforeCommit,
    /// Commits, then reports a failure.
    AfterCommit,
    /// Panics inside the transaction.
    Panic,
}

impl CommitFault {
    /// All faults that can occur without a bug, which excludes [`CommitFault::Panic`].
    pub const ALL: [CommitFault; 2] = [CommitFault::BeforeCommit, CommitFault::AfterCommit];

    /// Fails if the planned fault applies at `point`.
    pub(crate) fn trigger(planned: Option<CommitFault>, point: CommitFault) -> Result<(), StoreError> {
        assert!(planned != Some(CommitFault::Panic), "injected panic");
        if planned == Some(point) { Err(StoreError::Unknown("injected commit fault".to_owned())) } else { Ok(()) }
    }
}

/// Cloneable handle to the faults planned for upcoming transactions.
#[derive(Clone, Default)]
pub(crate) struct FaultInjector(Arc<FaultPlan>);

#[derive(Default)]
struct FaultPlan {
    next: Mutex<Vec<CommitFault>>,
    /// Held by a test to block WAL syncs.
    sync_lock: tokio::sync::Mutex<()>,
    fail_next_sync: AtomicBool,
    /// Number of transaction attempts started.
    attempts: AtomicU64,
    conflicts: AtomicU64,
    /// Number of statements in the transactions that have committed.
    statements: AtomicU64,
    /// Set once a test has asked for that number. Recording statements would distort the counts of allocations.
    counts_statements: AtomicBool,
}

impl FaultInjector {
    /// Counts an attempt and takes the fault planned for it.
    pub(crate) fn take_fault(&self) -> Option<CommitFault> {
        self.0.attempts.fetch_add(1, Ordering::Relaxed);
        self.0.next.lock().pop()
    }

    /// Counts a transaction conflict.
    pub(crate) fn record_conflict(&self) {
        self.0.conflicts.fetch_add(1, Ordering::Relaxed);
    }

    /// Has a connection record what it sends, if a test counts statements.
    pub(crate) fn watch_statements(&self, sent: &mut Option<Vec<String>>) {
        *sent = self.0.counts_statements.load(Ordering::Relaxed).then(Vec::new);
    }

    /// Counts the statements of a committed transaction.
    pub(crate) fn record_statements(&self, sent: &[String]) {
        self.0.statements.fetch_add(sent.len() as u64, Ordering::Relaxed);
    }

    /// Waits while a test has paused syncing.
    pub(crate) async fn wait_if_paused(&self) {
        drop(self.0.sync_lock.lock().await);
    }

    /// Takes the planned sync error, if any.
    pub(crate) fn take_sync_error(&self) -> Option<io::Error> {
        self.0.fail_next_sync.swap(false, Ordering::Relaxed).then(|| io::Error::other("injected sync failure"))
    }
}

impl Store {
    /// Injects `fault` into the next transaction.
    pub fn inject_fault(&self, fault: CommitFault) {
        self.inject_faults(fault, 1);
    }

    /// Injects `fault` into each of the next `count` transactions.
    pub fn inject_faults(&self, fault: CommitFault, count: usize) {
        *self.fault_plan().next.lock() = vec![fault; count];
    }

    /// Returns the number of transaction attempts and how many of them conflicted.
    pub fn attempts_and_conflicts(&self) -> (u64, u64) {
        let plan = self.fault_plan();
        (plan.attempts.load(Ordering::Relaxed), plan.conflicts.load(Ordering::Relaxed))
    }

    /// Returns the number of statements in the transactions that have committed since the first call.
    pub fn committed_statements(&self) -> u64 {
        self.fault_plan().counts_statements.store(true, Ordering::Relaxed);
        self.fault_plan().statements.load(Ordering::Relaxed)
    }

    /// Blocks WAL syncs until the returned guard is dropped.
    pub async fn pause_sync(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.fault_plan().sync_lock.lock().await
    }

    /// Makes the next WAL sync fail.
    pub fn fail_sync(&self) {
        self.fault_plan().fail_next_sync.store(true, Ordering::Relaxed);
    }

    fn fault_plan(&self) -> &FaultPlan {
        &self.writer.faults.0
    }
}
