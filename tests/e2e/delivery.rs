//! Messages on their way out: the send API, destinations, timers and shards.

mod actions;
mod destinations;
mod https;
pub(crate) mod send;
mod shards;
