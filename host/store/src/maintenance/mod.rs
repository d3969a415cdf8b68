//! Checks and repairs behind `forebay doctor` and `forebay migrate`: the schema, the counters and coverage gaps.
//!
//! Running hosts use the `readiness` module for their online checks.

pub(super) mod counters;
pub(super) mod coverage;
pub(super) mod doctor;
pub(super) mod readiness;
pub(super) mod resize;
pub(super) mod settings;
pub(super) mod transaction;
