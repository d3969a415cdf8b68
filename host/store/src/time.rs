//! The store's time: that of the database server, which all its hosts share, or else the host's own.
//!
//! While a [jump of the clock](forebay_core::clock) is pending, there is a trusted and a shown time. A [`StoreTime`]
//! offers the right one for each kind of decision.
//!
//! Invariants:
//! - Every reading of the database's clock that decides about work passes the host's clock guard.
//! - Leases and heartbeats use that clock as it is. Hosts accept a jump at different moments, and would meanwhile take
//!   each other's leases for expired.

use std::time::Duration;

use forebay_core::clock::{ClockName, Reading, WallTime};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_sql::{Connection, SqlError, database_now};

use crate::{LeaseClock, Store, StoreError};

/// One moment, as each kind of decision sees it. The values differ only while a jump of the clock is pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreTime {
    /// The trusted time, from which delays are computed.
    pub now: Timestamp,
    /// The time that has certainly been reached, which is the earlier of the trusted and the shown time.
    pub earliest: Timestamp,
    /// The time of leases, and of the heartbeats by which hosts show each other that they are alive.
    pub lease: Timestamp,
}

/// A reading of the database's clock, bracketed by two local monotonic times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseTime {
    /// The database's time, in whole milliseconds, rounded down.
    pub now: WallTime,
    /// Monotonic time at which the query was sent.
    pub sent_at: Duration,
    /// Monotonic time at which the response arrived.
    pub received_at: Duration,
}

impl StoreTime {
    pub(crate) fn of_database(time: WallTime) -> Self {
        Self { now: time.trusted, earliest: time.earliest(), lease: time.shown }
    }

    /// No other host sees the leases of a host that uses its own clock, so they can ignore a jump.
    pub(crate) fn of_host(time: WallTime) -> Self {
        Self { now: time.trusted, earliest: time.earliest(), lease: time.trusted }
    }

    /// Returns the latest time that any host may trust. Another one may have accepted a jump already.
    pub fn latest(self) -> Timestamp {
        self.now.max(self.lease)
    }
}

impl From<Timestamp> for StoreTime {
    fn from(now: Timestamp) -> Self {
        Self::of_host(now.into())
    }
}

impl DatabaseTime {
    /// Passes the time that the database has `shown` to the clock guard. The query was sent at the monotonic time
    /// `sent_at`.
    pub(crate) fn observe(env: &Env, shown: Timestamp, sent_at: Duration) -> Self {
        let received_at = env.clock.monotonic();
        let now = env.guard.observe(ClockName::Database, Reading { shown, before: sent_at, after: received_at });
        Self { now, sent_at, received_at }
    }
}

impl Store {
    /// Returns `true` if the database is shared and leases use its clock.
    pub fn uses_database_clock(&self) -> bool {
        self.is_shared() && self.lease_clock == LeaseClock::Database
    }

    /// Reads the database's clock.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] unless [`Store::uses_database_clock`] is `true`.
    pub async fn database_time(&self) -> Result<DatabaseTime, StoreError> {
        let read = async |connection: &mut Connection<'_>| Ok(self.read_database_time(connection).await?);
        let time = self.read_with_timeout("database_time", read).await?;
        time.ok_or_else(|| StoreError::Rejected("the store does not use the database clock".to_owned()))
    }

    /// Returns the store's time, which is the caller's `now` unless it uses the database's clock.
    pub(crate) async fn time(&self, connection: &mut Connection<'_>, now: Timestamp) -> Result<StoreTime, SqlError> {
        Ok(match self.read_database_time(connection).await? {
            Some(time) => StoreTime::of_database(time.now),
            None => StoreTime::of_host(self.host_time(now)),
        })
    }

    /// Adds the pending jump of the host's clock to its trusted time `now`.
    pub(crate) fn host_time(&self, now: Timestamp) -> WallTime {
        WallTime::jumped(now, self.env.time().jump_ms())
    }

    /// Returns the time to compare with the expiry of a record that has just been read.
    ///
    /// Accepting a jump back moves the stored expiries back too. If the caller's `now` is from before that, it would
    /// make the record expire early. It is therefore capped by the present time if a jump back is pending, or if any
    /// jump has been accepted.
    pub(crate) fn expiry_time(&self, now: Timestamp) -> Timestamp {
        let time = self.env.time();
        let has_jumped = time.jump_ms() < 0 || self.env.guard.host_jumps().last_number() > 0;
        if has_jumped { now.min(time.earliest()) } else { now }
    }

    /// Returns the earliest time of all clocks, so that a fast one cannot delete anything early.
    pub(crate) async fn retention_time(&self, now: Timestamp) -> Result<Timestamp, StoreError> {
        let time = self.time(&mut self.read_connection().await?.connection(), now).await?;
        Ok(time.earliest.min(self.host_time(now).earliest()))
    }

    pub(crate) async fn read_database_time(
        &self,
        connection: &mut Connection<'_>,
    ) -> Result<Option<DatabaseTime>, SqlError> {
        let sent_at = self.env.clock.monotonic();
        let shown = database_now(connection, self.lease_clock).await?;
        Ok(shown.map(|shown| DatabaseTime::observe(&self.env, shown, sent_at)))
    }
}
