//! Domain types and scheduling decisions, free of I/O.

pub mod compat;
pub mod lanes;
pub mod model;
mod text;
