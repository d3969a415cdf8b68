//! Reads the database's clock, the common time source of all hosts that share it.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env::Clock;
use forebay_sql::{Connection, database_now};

use crate::{LeaseClock, Store, StoreError};

/// A reading of the database's clock, bracketed by two local monotonic times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseTime {
    /// The database's time, in whole milliseconds, rounded down.
    pub now: Timestamp,
    /// Monotonic time at which the query was sent.
    pub sent_at: Duration,
    /// Monotonic time at which the response arrived.
    pub received_at: Duration,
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
    pub async fn database_time(&self, clock: &dyn Clock) -> Result<DatabaseTime, StoreError> {
        let read = async |connection: &mut Connection<'_>| {
            let sent_at = clock.monotonic();
            let now = database_now(connection, self.lease_clock).await?;
            Ok((sent_at, now, clock.monotonic()))
        };
        let (sent_at, now, received_at) = self.read_with_timeout("database_time", read).await?;
        let now = now.ok_or_else(|| StoreError::Rejected("the store does not use the database clock".to_owned()))?;
        Ok(DatabaseTime { now, sent_at, received_at })
    }

    /// Returns the earlier of `now` and the database's time, so that a fast clock cannot delete anything early.
    pub(crate) async fn retention_time(&self, now: Timestamp) -> Result<Timestamp, StoreError> {
        let database = database_now(&mut self.read_connection().await?.connection(), self.lease_clock).await?;
        Ok(database.map_or(now, |database| database.min(now)))
    }
}
