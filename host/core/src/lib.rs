//! Domain types and scheduling decisions, free of I/O.

pub mod clock;
pub mod compat;
pub mod encoding;
pub mod health;
pub mod http;
pub mod json;
pub mod lanes;
pub mod model;
pub mod pointer;
pub mod share;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
mod text;
pub mod watchdog;
