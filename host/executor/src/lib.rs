//! Executes claimed rows and records their outcomes.
//!
//! Each pack has a fixed number of *slots*, and each slot executes one event at a time. Dispatch assigns a row its slot
//! and registers its lease for renewal in one step. The row then runs as a task on the guest runtime, where CPU-bound
//! guests cannot starve intake or the timeline.
//!
//! A guest's `prepare` function names the data to look up in advance, and `run` is the flow itself.
//!
//! ```text
//!  claimed rows ──dispatch──> body permit ──> load Events ──> prepare ──> run ──> free slot ──> durable finish
//!                     │      (by tenant)       (batched)      └─one deadline─┘
//!                     └──> lease table <──renew── renewer ──lease lost──> execution dropped, nothing recorded
//! ```
//!
//! A run that awaits a step gives up its slot and its lease. Its guest may stay in memory (`residents`), and goes on
//! when the response arrives (`continuation`) or when the run is claimed again. Otherwise it needs a [journal
//! replay](forebay_core::model::journal). An operator's replay, in contrast, creates a new execution
//! (`store::queue::replay`).
//!
//! `publisher::step_path` has the states of a step, from its request to its recorded response. In this crate, `durable`
//! turns a guest's new steps into a suspension, `finish` asks for their permits and commits them, and `continuation`
//! gives the run their responses.
//!
//! Invariants:
//! - This crate never polls the queue. Rows arrive through [`Executors::dispatch`]. A slot may go on to later items of
//!   the same ordering lane, which saves them a claim of their own (see `executors`). It does so only while the host's
//!   load would allow the scheduler to claim.
//! - Every call of a guest needs an `OccupiedSlot`, however its run came to execute (`occupancy`).
//! - A row is finished exactly once, or not at all if its lease is lost. Its slot is always released, even on panic.
//! - An Event is loaded only after memory is reserved for its body. The lease is renewed while the row waits.
//!   The memory stays reserved until the outcome is recorded, because a flow's output is about as large as its input.
//! - Rerunning an event on the same generation produces the same message ids.
//! - Payloads, headers and keys never appear in logs, metrics or failure messages.

mod binding;
mod catalog;
pub mod compat;
mod continuation;
mod durable;
mod executors;
mod finish;
mod flow;
mod heartbeat;
mod input;
mod journal;
mod leases;
mod live_run;
mod loader;
mod metrics;
mod occupancy;
mod outcome;
mod overlap;
mod reads;
mod report;
mod rerun;
mod residents;
mod row;
mod runner;
pub mod service;
mod slots;
mod span;
mod streak;
#[cfg(any(test, feature = "stubs"))]
pub mod stubs;
#[cfg(any(test, feature = "test-util"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use catalog::Generations;
pub use executors::{ExecutorDeps, Executors};
pub use flow::Flow;
use forebay_core::lanes::Profile;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::work_item::WorkType;
pub use heartbeat::{WorkLeaseRenewer, WorkRenewalResult};
pub use journal::StoredJournal;
pub use live_run::Residents;
pub use metrics::DrainProgress;
pub use reads::{
    CallOutcome, DestinationTransport, ReadCallError, ReadTransport, ReaderCall, SuspectedCause, read_all,
};
pub use report::{FlowTrace, StepResult, TracedStep, result_to_json};
pub use rerun::{Commit, Ending, PUBLIC_URL, Rerun, RunInput};
pub use residents::ResidencyOptions;
pub use row::ClaimTimes;
pub use slots::{Reservation, Slots, rows_in_flight_max};
pub use streak::STREAK_ITEMS_MAX;

/// Registers this crate's metric descriptions.
pub fn describe() {
    reads::describe();
    metrics::describe();
    residents::describe();
}

/// The work types that executors handle: the run of an event, and that of a timer which has fired. Other types are left
/// to hosts that support them.
pub const SERVED_WORK_TYPES: [WorkType; 2] = [WorkType::ConnectorEvent, WorkType::WorkflowActionApply];

/// The default number of slots per pack, and the highest known to be safe.
///
/// It matches the writer's group commit size and is well below the guest engine's instance limit. Higher values are
/// accepted with a warning.
pub const SLOTS_SAFE_MAX: u32 = 64;

/// Configuration of a pack's executors.
#[derive(Debug, Clone)]
pub struct ExecuteOptions {
    /// Slots per pack (`inbound.workers_per_pack`). Zero disables execution.
    pub slots: u32,
    /// Whether `slots` is a hard limit, because an operator has set it. Otherwise a tenant that has less than its fair
    /// share may use extra slots while other tenants occupy all regular ones.
    pub are_slots_exact: bool,
    /// Division of the slots among queue classes, which are the priorities of runs (`inbound.queue_profile`).
    pub profile: Profile,
    /// Source of the weights by which tenants share the slots, the memory for bodies and reader calls.
    pub tenants: TenantDirectory,
    /// Per-pack memory budget for bodies, in bytes. A larger body runs alone among its tenant's.
    pub bodies_bytes_max: usize,
    /// Upper limit on any manifest's deadline (`flow.deadline_ms`).
    pub deadline_max: Duration,
    /// Lease duration. The renewal interval is a sixth of it.
    pub lease: Duration,
    /// Backoff and failure limit for failed executions.
    pub retry: RetryPolicy,
    /// Base of callback URLs (`intake.public_url`). Without it, a flow cannot create one.
    pub public_url: Option<String>,
    /// Whether to log each event's stage durations (`inbound.stage_timing`).
    pub stage_timing: bool,
}

impl Default for ExecuteOptions {
    fn default() -> Self {
        Self {
            slots: SLOTS_SAFE_MAX,
            are_slots_exact: false,
            profile: Profile::default(),
            tenants: TenantDirectory::default(),
            bodies_bytes_max: 64 * 1_024 * 1_024,
            deadline_max: Duration::from_secs(10),
            lease: Duration::from_secs(30),
            retry: RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(600), failures_max: 8 },
            public_url: None,
            stage_timing: false,
        }
    }
}
