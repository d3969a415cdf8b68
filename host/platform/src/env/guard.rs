//! Passes every reading of a wall clock through the host's [`ClockSteps`], and logs what that finds.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::clock::{ClockName, ClockSteps, PendingStep, Reading, StepEvent, StepHistory, WallTime};
use parking_lot::Mutex;

/// Protects a host from steps of its clocks (TL-14). Clones share state. The default believes every reading.
#[derive(Debug, Clone, Default)]
pub struct ClockGuard(Option<Arc<Mutex<ClockSteps>>>);

impl ClockGuard {
    /// Creates a guard that accepts any step once it has lasted for `accept_after`.
    pub fn new(accept_after: Duration) -> Self {
        Self(Some(Arc::new(Mutex::new(ClockSteps::new(accept_after)))))
    }

    /// Judges a reading of a clock.
    pub fn observe(&self, clock: ClockName, reading: Reading) -> WallTime {
        self.update(|steps| steps.observe(clock, reading)).unwrap_or_else(|| reading.shown.into())
    }

    /// Returns the steps that are pending.
    pub fn pending(&self) -> Vec<PendingStep> {
        let Some(steps) = &self.0 else { return Vec::new() };
        ClockName::ALL.into_iter().filter_map(|clock| steps.lock().pending(clock)).collect()
    }

    /// Returns the steps of the hosts' clocks that the store has accepted.
    pub fn host_steps(&self) -> StepHistory {
        let Some(steps) = &self.0 else { return StepHistory::default() };
        StepHistory(steps.lock().history().0.iter().filter(|step| step.includes_host).copied().collect())
    }

    /// Applies `change` to the state. Returns `None` for the default guard, which has none.
    pub fn update<T>(&self, change: impl FnOnce(&mut ClockSteps) -> T) -> Option<T> {
        let mut steps = self.0.as_ref()?.lock();
        let result = change(&mut steps);
        let events = steps.take_events();
        // Logging may block, and every reading of the time needs this lock.
        drop(steps);
        for (clock, step_ms, event) in events {
            match event {
                StepEvent::Began => tracing::warn!(
                    parent: None, %clock, step_ms,
                    "clock has stepped; using both times until it is corrected or accepted (see `forebay clock`)"
                ),
                StepEvent::Undone => tracing::info!(parent: None, %clock, step_ms, "clock step undone"),
                StepEvent::Accepted(reason) => {
                    tracing::warn!(parent: None, %clock, step_ms, reason, "clock step accepted")
                }
            }
        }
        Some(result)
    }
}
