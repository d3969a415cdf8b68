//! Backups, and the checks and repairs behind `forebay doctor` and `forebay migrate`.
//!
//! Running hosts use the `readiness` module for their online checks.

pub(crate) mod counters;
pub(crate) mod coverage;
pub(crate) mod database;
pub(crate) mod doctor;
pub(crate) mod reader;
pub(crate) mod readiness;
pub(crate) mod resize;
pub(crate) mod transaction;
pub(crate) mod transfer;
