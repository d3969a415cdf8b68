//! Clock, randomness, tasks, secrets, spans, traffic counts, sockets, listeners, shares of resources and outbound HTTP.

pub mod env;
pub mod eviction;
pub mod listener;
pub mod net;
pub mod offload;
pub mod outbound;
pub mod quota;
pub mod rate_limited_log;
pub mod recorder;
pub mod secrets;
pub mod semaphore;
pub mod trace;
pub mod traffic;
