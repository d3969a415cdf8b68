//! Hosts whose process, disk or database fails.

mod crash;
mod full_disk;
mod handover;
pub(crate) mod outages;
mod power_loss;
mod rewind;
mod watchdog;
mod writes;
