//! Support code for tests and benchmarks: host processes, webhook senders, receivers and database servers.
//!
//! The host is treated as a black box and driven through its CLI and HTTP interfaces. Signatures are deliberately
//! reimplemented here, so that a bug in the host cannot cancel itself out in a test.

#![allow(clippy::missing_errors_doc, reason = "any error fails the test")]

pub mod cgroup;
pub mod clock;
pub mod database;
pub mod deployment;
pub mod disk;
pub mod feed;
pub mod github;
pub mod hostile;
pub mod http;
pub mod moto;
pub mod needs;
pub mod pack_file;
pub mod paths;
pub mod process;
pub mod providers;
pub mod proxy;
pub mod receiver;
pub mod release;
pub mod residency;
pub mod sink;
pub mod tenant;

pub use macro_rules_attribute::apply;
