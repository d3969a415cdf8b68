//! Webhook intake, the claim scheduler and executors.

pub mod claim;
pub mod compat;
pub mod execute;
pub mod intake;
pub mod service;
