//! A limit on the connections of the read pool that one kind of read may use.
//!
//! The pool has two such quotas: one for ordinary queries, and one that is reserved for the reads that delivery depends
//! on. A flood of API queries therefore cannot keep messages from being sent.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout_at;

use crate::error::SqlError;
use crate::gauges::{Level, LevelGuard};

/// Limits the connections that one kind of read can hold, and reports their use.
pub(crate) struct Quota {
    connections: u32,
    permits: Arc<Semaphore>,
    /// This and `waiting` are gauges for the metrics, which stay raised until a guard is dropped.
    in_use: Level,
    waiting: Level,
}

/// The right to hold one connection.
pub(crate) type QuotaPermit = (OwnedSemaphorePermit, LevelGuard);

impl Quota {
    pub(crate) fn new(pool: &'static str, connections: u32) -> Self {
        let connections = connections.max(1);
        let permits = Arc::new(Semaphore::new(connections as usize));
        Self { connections, permits, in_use: Level::in_use(pool, connections), waiting: Level::waiting(pool) }
    }

    pub(crate) async fn acquire(&self, timeout: Duration) -> Result<QuotaPermit, SqlError> {
        let _waiting = self.waiting.raise(1);
        let permit = timeout_at(env::deadline(timeout), Arc::clone(&self.permits).acquire_owned()).await;
        let permit = permit.map_err(|_| SqlError::busy())?.expect("the semaphore is never closed");
        Ok((permit, self.in_use.raise(1)))
    }

    /// Waits until no connection is in use, and keeps it so until the result is dropped.
    pub(crate) async fn acquire_all(&self) -> SemaphorePermit<'_> {
        self.permits.acquire_many(self.connections).await.expect("the semaphore is never closed")
    }
}
