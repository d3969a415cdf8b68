//! The subjects of the store. Each has a handle, such as `store.leases()`, with its reads and writes.
//!
//! A handle is only a reference to the [`Store`], so all subjects share its writer, its commits and its read pool.

use crate::Store;

macro_rules! handles {
    ($($(#[$doc:meta])* $method:ident: $name:ident,)*) => {
        $(
            $(#[$doc])*
            #[derive(Clone, Copy)]
            pub struct $name<'s> {
                pub(crate) store: &'s Store,
            }
        )*

        impl Store {
            $(
                $(#[$doc])*
                pub fn $method(&self) -> $name<'_> {
                    $name { store: self }
                }
            )*
        }
    };
}

handles! {
    /// The audit log.
    audit: Audit,
    /// The rows of blobs, which are large response bodies whose contents are in the object store.
    blobs: Blobs,
    /// The ownership of work during a cutover, in which a pack takes over from an external worker that polls a table.
    cutover: Cutovers,
    /// The destinations that tenants share, and the gates that pause or close the queues of messages to them.
    destinations: Destinations,
    /// What remains of format 0 in a database that has been converted from it.
    format_0: Format0,
    /// The part of the conversion of format 1 that its migration has left.
    format_1: Format1,
    /// Checks of the database and of what it holds.
    health: HealthChecks,
    /// The traffic history that the console shows.
    history: History,
    /// The failures that have yet to be reported to the operator.
    incidents: Incidents,
    /// The journals of runs: their steps, outcomes and logs.
    journals: Journals,
    /// The leases of WorkItems, from the claim to the finish.
    leases: Leases,
    /// Messages, their attempts, and the feeds that bring them to the shards.
    messages: Messages,
    /// Packs and their generations.
    packs: Packs,
    /// Events that wait for a tenant to connect their account.
    parked: ParkedEvents,
    /// What operators ask for: lists, details and statistics.
    queries: Queries,
    /// The buckets of the rate limits that hosts share.
    rate_limits: RateLimits,
    /// The key-value data of flows: their records, and the state that they keep for each source of events.
    records: Records,
    /// Runtime configuration, such as tenants and credentials.
    resources: Resources,
    /// The deletion of expired rows, and the erasure of tenants.
    retention: Retention,
    /// The detection of a database that has gone back in time, and its record.
    rewinds: RewindLog,
    /// What flows emit and stream to those who follow their runs.
    run_feeds: RunFeeds,
    /// Cancelling runs, finding their relatives and waiting for them.
    runs: Runs,
    /// The last tick of each schedule.
    schedules: Schedules,
    /// Delay Shards: their owners, the checkpoints of their indexes, and measurements of how long messages have waited.
    shards: Shards,
    /// The signatures of webhooks that have been tied to one account, so that they cannot be reused for another.
    signatures: Signatures,
    /// Which packs and generations have work to claim, in one read for all of them.
    surveys: Surveys,
    /// The directory of tenants, and what each of them stores.
    tenants: Tenants,
    /// What the watchdog reads and repairs.
    watchdog: Watchdog,
    /// Events and their queue of WorkItems.
    work: Work,
}
