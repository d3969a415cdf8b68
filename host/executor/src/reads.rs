//! Batch reads: combines the lookups of several events into shared calls to an API.
//!
//! Before a flow runs, its `prepare` function names the keys that it wants to look up. A *reader*, which the pack
//! declares, says how to fetch many keys in one call, and the guest encodes that call and decodes its response.
//! `runner` submits each event's keys here, and passes the resulting *readings* to the flow.
//!
//! ```text
//!  events ──requests──> batcher ──by reader and tenant──> group ──max_keys each──> encode ─> call ─> decode
//!    ^                                                                                                    │
//!    └──────────────────────────────── readings or a failure, per event ──────────────────────────────────┘
//! ```
//!
//! Invariants:
//! - Keys are deduplicated within a batch. Tenants never share a call, because their credentials differ.
//! - A bad key fails only the events that requested it. If one key may have failed a whole call, the call is split and
//!   retried a bounded number of times (see `bisect`).
//! - An event waits only for its own readers, and never past its own deadline.
//! - Keys, records, paths and credentials never appear in logs, metrics or failure messages.

mod batcher;
mod bisect;
mod destination;
mod group;
#[cfg(test)]
mod tests;
mod transport;

use metrics::{describe_counter, describe_histogram};

pub use self::batcher::read_all;
pub(super) use self::batcher::{BatchTicket, EventReads, ReadBatcher};
pub use self::bisect::SuspectedCause;
pub use self::destination::DestinationTransport;
pub(super) use self::group::BatchReader;
pub use self::transport::{CallOutcome, ReadCallError, ReadTransport, ReaderCall};

/// Registers the descriptions of the batch read metrics.
pub(super) fn describe() {
    describe_counter!("forebay_read_calls_total", "Reader calls, by pack, reader and outcome");
    describe_counter!("forebay_read_keys_total", "Keys requested in reader calls");
    describe_counter!("forebay_read_keys_merged_total", "Duplicate keys merged within a batch");
    describe_counter!("forebay_read_records_unrequested_total", "Records dropped because they match no requested key");
    describe_histogram!(
        "forebay_read_seconds",
        metrics::Unit::Seconds,
        "Reader call duration, including guest encoding and decoding"
    );
}
