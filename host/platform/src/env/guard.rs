//! Shares the host's detector of clock jumps, [`ClockJumps`], among threads, and logs what it finds.
//!
//! [`Env::now`](super::Env::now) passes every reading of the host's clock through here, and the store does the same for
//! the database's clock.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::clock::{ClockJumps, ClockName, JumpEvent, JumpReport, PendingJump, Reading, WallTime};
use forebay_core::model::clock_history::JumpHistory;
use parking_lot::Mutex;

/// Protects a host from jumps of its clocks. Clones share state. The default believes every reading.
#[derive(Debug, Clone, Default)]
pub struct ClockGuard(Option<Arc<Mutex<ClockJumps>>>);

impl ClockGuard {
    /// Creates a guard that accepts any jump once it has lasted for `accept_after`.
    pub fn new(accept_after: Duration) -> Self {
        Self(Some(Arc::new(Mutex::new(ClockJumps::new(accept_after)))))
    }

    /// Checks a reading of a clock for a jump, and returns both the trusted time and the one that the clock shows.
    pub fn observe(&self, clock: ClockName, reading: Reading) -> WallTime {
        self.update(|jumps| jumps.observe(clock, reading)).unwrap_or_else(|| reading.shown.into())
    }

    /// Returns the jumps that are pending.
    pub fn pending(&self) -> Vec<PendingJump> {
        let Some(jumps) = &self.0 else { return Vec::new() };
        ClockName::ALL.into_iter().filter_map(|clock| jumps.lock().pending(clock)).collect()
    }

    /// Returns the accepted jumps that the store has recorded, without those that only the database's clock has made.
    /// Callers use them to convert a time that a host measured before a jump.
    pub fn host_jumps(&self) -> JumpHistory {
        let Some(jumps) = &self.0 else { return JumpHistory::default() };
        JumpHistory(jumps.lock().history().0.iter().filter(|jump| jump.includes_host).copied().collect())
    }

    /// Applies `change` to the state. Returns `None` for the default guard, which has none.
    pub fn update<T>(&self, change: impl FnOnce(&mut ClockJumps) -> T) -> Option<T> {
        let mut jumps = self.0.as_ref()?.lock();
        let result = change(&mut jumps);
        let events = jumps.take_events();
        // Logging may block, and every reading of the time needs this lock.
        drop(jumps);
        for JumpReport { clock, jump_ms, event } in events {
            match event {
                JumpEvent::Began => tracing::warn!(
                    parent: None, %clock, jump_ms,
                    "clock has jumped; using both times until it is corrected or accepted (see `forebay clock`)"
                ),
                JumpEvent::Undone => tracing::info!(parent: None, %clock, jump_ms, "clock jump undone"),
                JumpEvent::Accepted(reason) => {
                    tracing::warn!(parent: None, %clock, jump_ms, reason, "clock jump accepted")
                }
            }
        }
        Some(result)
    }
}
