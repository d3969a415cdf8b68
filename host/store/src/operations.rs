//! What keeps a deployment observable and in good order. These modules work across the tables of all subjects.
//!
//! - Operators look at the store through `query`, `history`, `audit` and `incidents`.
//! - A running host checks it with `health` and `watchdog`, and deletes what has expired with `retention`.
//! - The commands that inspect, repair, resize or move a database are in `maintenance`.
//! - `format_0` looks up what an earlier release has stored under other keys, and `format_1` converts what a migration
//!   could not.

pub(crate) mod audit;
pub(crate) mod format_0;
pub(crate) mod format_1;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod incidents;
pub(crate) mod maintenance;
pub(crate) mod query;
pub(crate) mod retention;
pub(crate) mod watchdog;
