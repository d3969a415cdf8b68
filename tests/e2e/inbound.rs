//! Webhooks on their way in: listeners, routes, the queue and batch reads.

mod batch_reads;
mod batches;
mod coalescing;
mod cutover;
mod forward;
mod hosts;
mod overload;
mod pipeline;
mod queue;
mod tls;
