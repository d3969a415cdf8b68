//! Counts the guest calls that are waiting for an instance from the pool.
//!
//! The count is a signal of overload: while calls wait, claiming more runs would only make them wait too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Shared counter of waiting calls.
#[derive(Debug, Clone, Default)]
pub struct WaitingCalls(Arc<AtomicU32>);

/// Decrements the counter on drop.
pub struct WaitingGuard(Arc<AtomicU32>);

impl WaitingCalls {
    /// Returns the number of waiting calls.
    pub fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a call as waiting until the returned guard is dropped.
    pub fn enter(&self) -> WaitingGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        WaitingGuard(Arc::clone(&self.0))
    }
}

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
