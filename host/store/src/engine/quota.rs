//! A share of the read pool.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout_at;

use crate::gauges::{Level, LevelGuard};

/// Limits the connections that one kind of read can hold, and reports their use.
pub(super) struct Quota {
    permits: Arc<Semaphore>,
    in_use: Level,
    waiting: Level,
}

/// The right to hold one connection.
pub(super) type QuotaPermit = (OwnedSemaphorePermit, LevelGuard);

impl Quota {
    pub(super) fn new(pool: &'static str, connections: u32) -> Self {
        let permits = Arc::new(Semaphore::new(connections.max(1) as usize));
        Self { permits, in_use: Level::in_use(pool, connections), waiting: Level::waiting(pool) }
    }

    pub(super) async fn acquire(&self, timeout: Duration) -> Result<QuotaPermit, sqlx::Error> {
        let _waiting = self.waiting.raise(1);
        let permit = timeout_at(env::deadline(timeout), Arc::clone(&self.permits).acquire_owned()).await;
        let permit = permit.map_err(|_| sqlx::Error::PoolTimedOut)?.expect("the semaphore is never closed");
        Ok((permit, self.in_use.raise(1)))
    }
}
