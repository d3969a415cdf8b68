//! Durable evidence of how long ready lanes waited for service (DRR-3).

use std::time::Duration;

use forebay_api::ServiceWindow;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, from_row, query};

use crate::StoreError;
use crate::handles::Shards;
use crate::transaction::Transaction;
use crate::transaction::authority::retain_existing;

/// Age, relative to a shard's newest window, at which a window is deleted.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Ignores duplicates, so that a request can be retried after an unknown commit outcome.
const INSERT: &str = "
    INSERT INTO service_window (shard, started_at, ended_at, claims, gap_max_ms, tenant, destination) VALUES {batch}
    ON CONFLICT (shard, started_at) DO NOTHING";

const PRUNE: &str = "DELETE FROM service_window WHERE shard = :shard AND started_at < :before";

const WORST: &str = "
    SELECT shard, started_at, ended_at, claims, gap_max_ms, tenant, destination FROM service_window
    WHERE ended_at >= :since ORDER BY gap_max_ms DESC, started_at DESC, shard LIMIT :limit";

from_row!(ServiceWindow { shard, started_at, ended_at, claims, gap_max_ms, tenant, destination });

impl Shards<'_> {
    /// Returns the windows that ended at or after `since`, longest service gap first.
    pub async fn service_windows(self, since: Timestamp, rows_max: u32) -> Result<Vec<ServiceWindow>, StoreError> {
        self.store.query_all(query!(WORST, since, limit = rows_max)).await
    }

    /// Stores service windows, and deletes those of the same shards that are a week older.
    pub async fn record_service_windows(self, windows: Vec<ServiceWindow>) -> Result<(), StoreError> {
        self.store.write("record_service_windows", move |tx| Box::pin(record(tx, windows))).await
    }
}

async fn record(tx: &mut Transaction<'_>, mut windows: Vec<ServiceWindow>) -> Result<(), SqlError> {
    retain_existing(&mut tx.connection, &mut windows, |window| &window.tenant).await?;
    for window in &windows {
        tx.connection.buffer(query!(PRUNE, shard = window.shard, before = window.started_at - RETENTION));
    }
    tx.connection.buffer(windows.into_iter().map(|window| {
        let ServiceWindow { shard, started_at, ended_at, claims, gap_max_ms, ref tenant, ref destination } = window;
        query!(INSERT, shard, started_at, ended_at, claims, gap_max_ms, tenant, destination)
    }));
    Ok(())
}
