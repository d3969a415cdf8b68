//! End-to-end tests with the real binary, guests and databases, over loopback HTTP.

mod actions;
mod batch_reads;
mod batches;
mod cli;
mod cluster;
mod coalescing;
mod console;
mod crash;
mod cutover;
mod destinations;
mod dev;
mod examples;
mod flows;
mod full_disk;
mod gitea;
mod https;
mod outages;
mod overload;
mod pipeline;
mod queue;
mod quick_start;
mod recovery;
mod retention;
mod rollout;
mod shutdown;
mod startup;
