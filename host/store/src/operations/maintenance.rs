//! Backups, and the checks and repairs behind `forebay doctor` and `forebay migrate`.
//!
//! Running hosts use the `readiness` module, which checks the schema and looks for Events that have no row in the
//! queue, before they claim a pack's runs.

pub(crate) mod counters;
pub(crate) mod coverage;
pub(crate) mod database;
pub(crate) mod doctor;
pub(crate) mod reader;
pub(crate) mod readiness;
pub(crate) mod replaced;
pub(crate) mod resize;
pub(crate) mod transfer;
