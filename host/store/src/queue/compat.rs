//! Compatibility with legacy workers, which claim Events instead of WorkItems.
//!
//! During a cutover, a pack takes its work over gradually, and each Event must run on only one of the two sides. To
//! *fence* an Event is to mark it as the pack's, so that legacy workers leave it alone.
//!
//! The status and lease that legacy workers use for an Event are in a row of `legacy_event`, which exists only if the
//! Event was offered to them. The WorkItem of such an Event is its *mirror*. Other WorkItems never reach this module.
//!
//! A cutover begins in `legacy` mode, in which only legacy workers run and new Events get no WorkItem. The *backfill*
//! creates the missing ones before the pack starts to claim. A mirror can also end without a claim: it is *superseded*
//! if it is skipped for a later event of its source, and *dead-lettered* if an operator ends it as failed.
//!
//! The table is separate so that Events stay immutable and compressed, and a worker needs rights on only one table and
//! sees nothing from before the cutover. The price is a copy of each body during a cutover. A claim has locked its
//! WorkItems before it knows their Events, so it skips locked Events and treats them as leased, which prevents
//! deadlocks as locking the Event first would.
//!
//! To remove the feature, delete each crate's `compat` module, `queue::mirrors`, the `cutover` command and the calls
//! that the compiler then reports. Drop `cutover`, `legacy_event`, `scheduler_lease` and `work_item.mirror` in a later
//! release.
//!
//! Invariants:
//! - A mirror is claimed, superseded or dead-lettered only while its Event is locked, and is fenced by the same commit.
//! - Only the backfill waits for an Event's lock, so a frozen legacy worker cannot stall claims or intake.
//! - Events without a WorkItem are created only in `legacy` mode, and the pack leaves that mode only if it has none.

mod backfill;
mod cutover;
pub(crate) mod guard;
pub(crate) mod intake;
mod scheduler_lease;
pub(crate) mod stats;
pub(crate) mod worker;

use forebay_core::compat::LegacyExecution;
use forebay_sql::from_row;
pub use scheduler_lease::SchedulerLease;
pub use worker::LegacyScan;

use crate::Store;

impl Store {
    /// Returns `true` if both handles refer to the same open store.
    ///
    /// A program that embeds Forebay can supply its own service for claiming runs. `executor::compat` checks with this
    /// that such a service uses the store in which the results are recorded.
    pub fn is_clone_of(&self, other: &Self) -> bool {
        std::sync::Arc::ptr_eq(&self.writer, &other.writer)
    }
}

from_row!(|row| LegacyExecution { owner: row.get("execution_owner")?, status, claimed_at });
