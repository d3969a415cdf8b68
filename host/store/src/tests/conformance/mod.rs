//! Conformance suite for all storage engines.
//!
//! Every test here has the attribute `#[apply(all_engines)]` and gets its store from `start` or `start_with`.

use super::*;

mod access;
mod actions;
mod blobs;
mod bodies;
mod cancelling;
mod checkpoints;
mod claiming;
mod classes;
mod coalescing;
mod compat;
mod costs;
mod coverage_repair;
mod destination_lanes;
mod destinations;
mod direct;
mod erasure;
mod execution;
mod fairness;
mod families;
mod finishing;
mod flows;
mod generations;
mod history;
mod hosts;
mod incidents;
mod keys;
mod lanes;
mod listing;
mod long_runs;
mod materializing;
mod parking;
mod peeking;
mod projections;
mod publishing;
mod quotas;
mod readiness;
mod replaying;
mod resizing;
mod retention;
mod run_orders;
mod sending;
mod sequencing;
mod stats;
mod streaks;
mod sweeping;
mod unstorable;
mod waiters;
mod waiting;
mod watchdog;
mod write_classes;
