//! Backups, and the checks and repairs behind `forebay doctor` and `forebay migrate`.
//!
//! Running hosts use the `readiness` module for their online checks.

pub(super) mod counters;
pub(super) mod coverage;
pub(super) mod database;
pub(super) mod doctor;
pub(super) mod reader;
pub(super) mod readiness;
pub(super) mod resize;
pub(super) mod transaction;
pub(super) mod transfer;
