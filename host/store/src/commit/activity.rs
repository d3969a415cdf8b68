//! Lets the services of a host stop polling while the database does not change.
//!
//! The store is *quiet* when no host has changed the database for a few seconds. Here a *writer* is one open store,
//! usually that of one host, and a *beat* is the small commit with which it regularly records that it is alive.
//!
//! A poll finds nothing new unless a transaction has changed something, or a time has come that the service knows.
//! Services therefore wait with [`Store::pause`], which lasts longer while the store is quiet.
//!
//! Invariants:
//! - Every commit that changes more than leases and heartbeats is counted in its writer's `commit_witness` rows.
//! - Every beat reads the counts of the other writers, so a lost notification delays a host by one beat (A11).
//! - The store stays active for [`QUIET_AFTER`], so a service also sees what other services derive from a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_platform::env::{self, Env};
use forebay_sql::row::Rows;
use forebay_sql::{Query, SqlError, Sum, columns, query};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;

use crate::Store;
use crate::commit::wakeups::{Peers, Wakeup};

/// Time without a change or a failure after which the store is quiet.
const QUIET_AFTER: Duration = Duration::from_secs(5);

/// Interval at which the state is updated while the store is active, and other hosts are told of changes.
const TICK: Duration = Duration::from_secs(1);

/// A tick that seems to take this long shows that the clock has jumped, or that the process was suspended.
const TICK_MAX: Duration = Duration::from_secs(3);

/// Interval at which a quiet host asks for the changes of hosts that cannot notify it.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `commit_witness` has a row for each write connection of a writer, and `seen_at` is the time of its last beat. A
/// writer that has not beaten for a minute has stopped, and its last changes have been seen.
const CHANGE_COUNTS: &str = "
    SELECT id,
        (SELECT coalesce(sum(change_count), 0) FROM commit_witness WHERE commit_witness.writer = writer.id) AS total
    FROM writer WHERE seen_at > {now} - 60000 AND id <> :own";

/// The number of changes that each of the other writers has committed.
#[derive(Debug, Default)]
pub(crate) struct ChangeCounts(BTreeMap<i64, u64>);

impl ChangeCounts {
    pub(crate) fn query(own: i64) -> Query {
        query!(CHANGE_COUNTS, own)
    }

    pub(crate) fn decode(rows: Rows) -> Result<Self, SqlError> {
        let counts: Vec<(i64, Sum)> = rows.all(columns!(id, total))?;
        Ok(Self(counts.into_iter().map(|(writer, Sum(total))| (writer, total)).collect()))
    }
}

/// Whether anything has happened in the database lately.
#[derive(Default)]
pub(crate) struct Activity {
    is_quiet: watch::Sender<bool>,
    noticed: Notify,
    /// Whether this host has made a change that the others have not been told of.
    has_news: AtomicBool,
    counts: Mutex<ChangeCounts>,
}

impl Activity {
    /// Makes the store active.
    pub(crate) fn notice(&self) {
        self.noticed.notify_one();
    }

    /// Records that this host has committed a change.
    pub(crate) fn record_change(&self) {
        self.has_news.store(true, Ordering::Relaxed);
        self.notice();
    }

    /// Makes the store active if another writer has committed a change since the previous call.
    pub(crate) fn compare(&self, counts: ChangeCounts) {
        let mut known = self.counts.lock();
        if counts.0.iter().any(|(writer, count)| count > known.0.get(writer).unwrap_or(&0)) {
            self.notice();
        }
        *known = counts;
    }

    pub(crate) fn is_quiet(&self) -> bool {
        *self.is_quiet.borrow()
    }

    /// Keeps the state current for as long as it is polled.
    pub(crate) async fn run(self: Arc<Self>, peers: Arc<Peers>, env: Env) {
        let mut quiet_at = env::deadline(QUIET_AFTER);
        loop {
            let before = env.now();
            let tick_ends_at = env::deadline(TICK);
            let was_noticed = timeout_at(tick_ends_at, self.noticed.notified()).await.is_ok();
            let has_jumped = !(before..before + TICK_MAX).contains(&env.now());
            // A jump of the wall clock can make work due without any commit. So can the host's later decision to
            // believe the new time, which is *pending* until then. Services keep polling in both cases.
            if was_noticed || has_jumped || !env.guard.pending().is_empty() {
                quiet_at = env::deadline(QUIET_AFTER);
            }
            let is_quiet = env::has_passed(quiet_at);
            if self.is_quiet() != is_quiet {
                self.is_quiet.send_replace(is_quiet);
            }
            if self.has_news.swap(false, Ordering::Relaxed) {
                peers.wake(Wakeup::Change);
            }
            // A busy store is noticed with every commit. This limits the loop, and its wakeups, to one per tick.
            if !is_quiet && was_noticed {
                env::sleep(TICK).await;
            }
        }
    }
}

impl Store {
    /// Interval at which services poll a quiet store. Only changes that no host has made wait for that long.
    pub const QUIET_POLL_INTERVAL: Duration = Duration::from_secs(30);

    /// Returns `true` if no host has changed the database for a few seconds, and nothing has failed.
    pub fn is_quiet(&self) -> bool {
        self.writer.notifiers.activity.is_quiet()
    }

    /// Makes all services poll for a few seconds, after something other than a commit may have given them work.
    pub fn wake_pollers(&self) {
        self.writer.notifiers.activity.notice();
    }

    /// Waits until the next poll is worthwhile: for `interval`, and then for as long as the store stays quiet, up to
    /// [`Self::QUIET_POLL_INTERVAL`].
    pub async fn pause(&self, interval: Duration) {
        self.pause_between(interval, Self::QUIET_POLL_INTERVAL).await;
    }

    /// Like [`Self::pause`], for a caller that has something to do after `longest` in any case.
    pub async fn pause_between(&self, shortest: Duration, longest: Duration) {
        let mut is_quiet = self.writer.notifiers.activity.is_quiet.subscribe();
        let was_quiet = *is_quiet.borrow_and_update();
        let ends_at = env::deadline(longest.min(Self::QUIET_POLL_INTERVAL));
        env::sleep(shortest.min(longest)).await;
        // The pause is only extended if the store was quiet before it, so a poll follows every change.
        if was_quiet {
            _ = timeout_at(ends_at, is_quiet.changed()).await;
        }
    }

    /// Looks for the changes of other hosts where there are no notifications, for as long as it is polled.
    pub async fn poll_peers(&self) {
        let notifiers = &self.writer.notifiers;
        // The ID of this writer, whose own changes are known already.
        let own = self.guard.witness.get().writer;
        loop {
            env::sleep(PEER_POLL_INTERVAL).await;
            // There is no need to ask if the services are polling anyway, if there is no other host, or if the others
            // send PostgreSQL notifications.
            if !self.is_quiet() || notifiers.hosts.borrow().len() < 2 || notifiers.peers.are_present() {
                continue;
            }
            let counts = self.read_with_timeout("poll_peers", async |connection| {
                Ok(ChangeCounts::decode(connection.query(ChangeCounts::query(own)).await?)?)
            });
            match counts.await {
                Ok(counts) => notifiers.activity.compare(counts),
                Err(_) => self.wake_pollers(),
            }
        }
    }
}
