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
    /// The rows of blobs, whose contents are in the object store.
    blobs: Blobs,
    /// The ownership of work during a cutover from a legacy worker.
    cutover: Cutovers,
    /// Shared destinations, and the gates of lanes.
    destinations: Destinations,
    /// Checks of the database and of what it holds.
    health: HealthChecks,
    /// The traffic history that the console shows.
    history: History,
    /// The failures that operational events report.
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
    /// The records and the state of flows.
    records: Records,
    /// Runtime configuration, such as tenants and credentials.
    resources: Resources,
    /// The deletion of expired rows, and the erasure of tenants.
    retention: Retention,
    /// The detection of a database that has gone back in time, and its record.
    rewinds: RewindLog,
    /// Cancelling runs, finding their relatives and waiting for them.
    runs: Runs,
    /// The last tick of each schedule.
    schedules: Schedules,
    /// Delay Shards: their owners, checkpoints and service windows.
    shards: Shards,
    /// The signatures that have been tied to an account.
    signatures: Signatures,
    /// Where work is, across all packs.
    surveys: Surveys,
    /// The directory of tenants, and what each of them stores.
    tenants: Tenants,
    /// What the watchdog reads and repairs.
    watchdog: Watchdog,
    /// Events and their queue of WorkItems.
    work: Work,
}
