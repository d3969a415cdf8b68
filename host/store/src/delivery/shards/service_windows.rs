//! Stores service windows: measurements of how long Destination Lanes with due messages had to wait to be served.
//!
//! The owner of a shard records, for each period, the longest waits and the host's load. Operators read the worst
//! windows.
//!
//! There are two kinds of wait. *Discovery* lasts from when a message is due until its lane joins the rotation of lanes
//! that the shard serves. A *service gap* lasts from then, or from the lane's previous turn, until the start of its
//! next attempt is durable.

use std::ops::RangeInclusive;
use std::time::Duration;

use forebay_api::ServiceWindow;
use forebay_core::lanes::{Envelope, HostLoad};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, from_row, query};

use crate::commit::transaction::Transaction;
use crate::commit::transaction::authority::retain_existing;
use crate::handles::Shards;
use crate::{ShardId, StoreError};

/// Age, relative to a shard's newest window, at which a window is deleted.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Ignores duplicates, so that a request can be retried after an unknown commit outcome.
const INSERT: &str = "
    INSERT INTO service_window (
        shard, started_at, ended_at, claims, gap_max_ms, discovery_max_ms, tenant, destination,
        lanes, tenants, messages_per_second, steps_per_second, kib_per_second, cores,
        lanes_per_tenant, latency_ms, permits_per_tenant)
    VALUES {batch} ON CONFLICT (shard, started_at, tenant) DO NOTHING";

const PRUNE: &str = "DELETE FROM service_window WHERE shard = :shard AND started_at < :before";

const WORST: &str = "
    SELECT shard, started_at, ended_at, claims, gap_max_ms, discovery_max_ms, tenant, destination,
        lanes, tenants, messages_per_second, steps_per_second, kib_per_second, cores,
        lanes_per_tenant, latency_ms, permits_per_tenant
    FROM service_window WHERE ended_at >= :since
    ORDER BY greatest(gap_max_ms, discovery_max_ms) DESC, started_at DESC, shard, tenant LIMIT :limit";

/// Reads a short range of the primary key for each shard.
const BREACHES: &str = "
    SELECT shard, started_at, ended_at, claims, gap_max_ms, discovery_max_ms, tenant, destination,
        lanes, tenants, messages_per_second, steps_per_second, kib_per_second, cores,
        lanes_per_tenant, latency_ms, permits_per_tenant
    FROM service_window
    WHERE shard = :shard AND started_at >= :since AND started_at <= :until
        AND (gap_max_ms > :gap_ms OR discovery_max_ms > :discovery_ms)
    {union_all}";

from_row!(HostLoad {
    lanes,
    tenants,
    messages_per_second,
    steps_per_second,
    kib_per_second,
    cores,
    lanes_per_tenant,
    latency_ms,
    permits_per_tenant
});
from_row!(ServiceWindow {
    shard,
    started_at,
    ended_at,
    claims,
    gap_max_ms,
    discovery_max_ms,
    tenant,
    destination,
    load
});

impl Shards<'_> {
    /// Returns the windows that ended at or after `since`, longest wait first.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn service_windows(self, since: Timestamp, rows_max: u32) -> Result<Vec<ServiceWindow>, StoreError> {
        self.store.query_all(query!(WORST, since, limit = rows_max)).await
    }

    /// Returns the windows that began during `period`, and in which a wait exceeded its bound in `envelope`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn breaches(
        self,
        envelope: &Envelope,
        period: RangeInclusive<Timestamp>,
    ) -> Result<Vec<ServiceWindow>, StoreError> {
        let (since, until) = period.into_inner();
        let Envelope { service_gap_ms: gap_ms, discovery_ms, .. } = *envelope;
        let shards = (0..self.store.shard_count()).map(ShardId);
        self.store.query_all(shards.map(|shard| query!(BREACHES, shard, since, until, gap_ms, discovery_ms))).await
    }

    /// Stores service windows, and deletes those of the same shards that are a week older.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_service_windows(self, windows: Vec<ServiceWindow>) -> Result<(), StoreError> {
        self.store.write("record_service_windows", move |tx| Box::pin(record(tx, windows))).await
    }
}

async fn record(tx: &mut Transaction<'_>, mut windows: Vec<ServiceWindow>) -> Result<(), SqlError> {
    // A window names the tenant that waited longest, which may have been deleted since, and must not leave a row behind
    // then.
    retain_existing(&mut tx.connection, &mut windows, |window| &window.tenant).await?;
    for window in &windows {
        tx.connection.buffer(query!(PRUNE, shard = window.shard, before = window.started_at - RETENTION));
    }
    tx.connection.buffer(windows.into_iter().map(|window| {
        let ServiceWindow { shard, started_at, ended_at, claims, gap_max_ms, discovery_max_ms, .. } = window;
        let HostLoad { lanes, tenants, messages_per_second, steps_per_second, kib_per_second, cores, .. } = window.load;
        let HostLoad { lanes_per_tenant, latency_ms, permits_per_tenant, .. } = window.load;
        query!(
            INSERT,
            shard,
            started_at,
            ended_at,
            claims,
            gap_max_ms,
            discovery_max_ms,
            tenant = &window.tenant,
            destination = &window.destination,
            lanes,
            tenants,
            messages_per_second,
            steps_per_second,
            kib_per_second,
            cores,
            lanes_per_tenant,
            latency_ms,
            permits_per_tenant
        )
    }));
    Ok(())
}
