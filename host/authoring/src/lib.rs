//! What the authors of connectors use: running a pack's fixtures and unit tests, and the parts of `forebay dev` and
//! `forebay demo`.
//!
//! Only the CLI depends on this crate, so nothing that serves traffic can reach it. The CLI keeps the commands
//! themselves, which parse arguments, start a host and print.

pub mod database;
pub mod demo;
pub mod dev;
pub mod duration;
pub mod fixture;
pub mod held_writes;
mod memory_host;
pub mod test_host;
