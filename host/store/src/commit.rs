//! How a write becomes durable, and how hosts learn of it.
//!
//! A handle submits a request (`writes`), within its tenant's share of the queues (`request_shares`). The `writer`
//! applies a group of requests to one `transaction`, and replies once that is durable. The statements themselves are
//! with their subjects, which know the transaction but not the writer. A `repair` has a transaction of its own.
//!
//! After a commit, `monitor` sends `wakeups` to the other hosts on PostgreSQL, and `activity` tells services that a
//! poll is worthwhile. `rewind` deals with a database that has lost commits, and `outages` remembers when it was
//! unavailable. `clock_jumps` moves the stored delays when the wall clock has jumped.

pub(crate) mod activity;
pub(crate) mod clock_jumps;
pub(crate) mod monitor;
pub(crate) mod outages;
pub(crate) mod repair;
pub(crate) mod request_shares;
pub(crate) mod rewind;
pub(crate) mod transaction;
pub(crate) mod wakeups;
pub(crate) mod writer;
pub(crate) mod writes;
