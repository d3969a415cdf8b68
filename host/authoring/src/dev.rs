//! The parts of `forebay dev`: watching files, deciding what to do next, and standing in for senders and destinations.

pub mod issuer;
mod keypair;
pub mod server;
pub mod setup;
pub mod sign;
pub mod state;
pub mod watcher;
