//! Clock, randomness, tasks, secrets, spans and outbound HTTP.

pub mod env;
pub mod outbound;
pub mod secrets;
pub mod trace;
