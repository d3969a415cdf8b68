//! Claim scheduling. One scheduler per pack decides when to poll the queue and how many rows to claim.
//!
//! To *claim* a row is to lease it for execution on this host. Each claimed row needs an executor slot. `scheduler` has
//! the loop, `limiter` sizes each claim, and `watcher` wakes an idle scheduler.
//!
//! Invariants:
//! - [`CentralClaimScheduler`] is the only caller of `Leases::claim` for its pack on this host, and has at most one
//!   claim outstanding. Adding executors never adds queue scans.
//! - Every claim follows a limiter grant and a slot reservation, so every claimed row has a slot to run in.
//! - A claim reserves slots of one shape only. Capacity that is reserved but unused, however briefly, is unavailable to
//!   other shapes and, if all hosts share the limit `max_processing_rows`, to other hosts.
//! - Queue contents never create, stop or rebuild a scheduler. An idle scheduler sleeps until it is woken.

mod empty;
mod handle;
mod limiter;
mod manual;
mod metrics;
mod overdraft;
mod pressure;
mod probes;
mod scheduler;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod watcher;

use std::num::NonZeroU32;
use std::time::Duration;

use forebay_wasm::WaitingCalls;
pub use handle::{MANUAL_CLAIMS_MAX, SchedulerHandle};
pub use limiter::Reason;
pub use manual::ManualClaimResult;
pub use pressure::{HostPressure, PressureLevel, ProbeStatus};
pub use probes::PressureProbes;
pub use scheduler::{CentralClaimScheduler, Tick};

/// Registers this crate's metric descriptions.
pub fn describe() {
    metrics::describe();
    probes::describe();
}

/// Configuration of a pack's claim scheduler.
#[derive(Debug, Clone)]
pub struct ClaimOptions {
    /// Maximum interval between queue polls when there are no notifications. Polls are rarer while no host changes the
    /// database.
    pub poll: Duration,
    /// Maximum in-flight rows per pack across all hosts (`inbound.max_processing_rows`).
    ///
    /// A row is in flight while it executes and until its outcome is recorded. If `None`, each host is limited only by
    /// the capacity of its executors.
    ///
    /// The limit is exact. To enforce it, the claims of all hosts for the pack run one at a time.
    pub max_processing_rows: Option<NonZeroU32>,
    /// Timeout for one claim. Rows leased by a timed-out claim are recovered by lease expiry at the latest.
    pub timeout: Duration,
    /// Counter of the calls of packs' code on this host that are waiting for a WebAssembly instance. Claims shrink by
    /// this number, because further rows would only wait too.
    pub calls_waiting: WaitingCalls,
}

impl ClaimOptions {
    /// Returns `true` unless the configuration differs, in which case the supervisor replaces the scheduler.
    /// `calls_waiting` is a live counter and not a setting, so it is ignored.
    pub fn has_same_settings(&self, other: &Self) -> bool {
        let Self { poll, max_processing_rows, timeout, calls_waiting: _ } = *self;
        (poll, max_processing_rows, timeout) == (other.poll, other.max_processing_rows, other.timeout)
    }
}

impl Default for ClaimOptions {
    fn default() -> Self {
        Self {
            poll: Duration::from_secs(10),
            max_processing_rows: None,
            timeout: Duration::from_secs(10),
            calls_waiting: WaitingCalls::default(),
        }
    }
}
