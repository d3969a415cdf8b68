//! The buckets of rate limits, shared by all hosts. A transaction updates each bucket once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::rate_limit::{Bucket, RateLimit};
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::{Conflict, Lock};
use crate::engine::row::Columns;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::{Results, Transaction};
use crate::{PURGE_PAGE_MAX, Store, StoreError};

/// A request to reserve capacity under a rate limit.
#[derive(Debug, Clone)]
pub struct RateReservation {
    /// Destination that is limited.
    pub destination: DestinationName,
    /// Tenant that is limited, or `None` for all of them together.
    pub tenant: Option<TenantName>,
    /// Current limit.
    pub limit: RateLimit,
    /// Number of requests to reserve.
    pub requests: u32,
    /// Current time.
    pub now: Timestamp,
}

impl RateReservation {
    fn bucket_id(&self) -> String {
        match &self.tenant {
            Some(tenant) => format!("{tenant}/{}", self.destination),
            None => self.destination.to_string(),
        }
    }
}

/// Creates missing buckets. Adding zero locks the existing ones in the same pass, and thus in a consistent order.
static ENSURE: Statement = Statement::insert("rate_bucket (id, debt, updated_at)", Conflict::Add("id", "debt"));

static LOCK: Statement = Statement::lock(
    "(id)",
    "SELECT rate_bucket.id, debt, updated_at FROM requested {join} rate_bucket ON rate_bucket.id = requested.id",
    Lock::Update,
);

static SAVE: Statement =
    Statement::insert("rate_bucket (id, debt, updated_at)", Conflict::Set("id", "debt, updated_at"));

/// Time after which an unused bucket is deleted: seven times the longest period of a limit.
const UNUSED_MAX: Duration = Duration::from_secs(7 * 86_400);
const UNUSED: &str = "SELECT id FROM rate_bucket WHERE updated_at < ? ORDER BY id {limit}";
static DELETE: Statement = Statement::delete("rate_bucket", "id");

impl Store {
    /// Deletes up to [`PURGE_PAGE_MAX`] buckets that have not been used for a week, and returns their number.
    pub async fn purge_rate_buckets(&self, now: Timestamp) -> Result<usize, StoreError> {
        let ids: Vec<String> =
            self.reader().await?.connection().read_all(UNUSED, values![now - UNUSED_MAX, PURGE_PAGE_MAX]).await?;
        let count = ids.len();
        if count > 0 {
            self.write("purge_rate_buckets", move |tx| {
                Box::pin(DELETE.write(&mut tx.connection, ids, Values::bind_one))
            })
            .await?;
        }
        Ok(count)
    }
}

/// Applies batches of reservations in order, and returns the wait of each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    batches: Vec<Vec<RateReservation>>,
) -> Result<Results<Vec<Duration>>, sqlx::Error> {
    let ids: BTreeSet<String> = batches.iter().flatten().map(RateReservation::bucket_id).collect();
    let empty: Vec<_> = ids.iter().map(|id| (id.clone(), Bucket::default())).collect();
    ENSURE.write(&mut tx.connection, empty, bind).await?;
    let rows = LOCK.fetch(&mut tx.connection, Vec::from_iter(ids), Values::bind_one, decode).await?;
    let mut buckets = BTreeMap::from_iter(rows);
    let mut reserve = |reservation: RateReservation| {
        let bucket = buckets.entry(reservation.bucket_id()).or_default();
        bucket.reserve(reservation.limit, reservation.requests, tx.time(reservation.now))
    };
    let waits = batches.into_iter().map(|batch| Ok(batch.into_iter().map(&mut reserve).collect())).collect();
    SAVE.write(&mut tx.connection, Vec::from_iter(buckets), bind).await?;
    Ok(waits)
}

fn bind(values: &mut Values, (id, bucket): (String, Bucket)) {
    values.push(id).push(bucket.debt).push(bucket.updated_at);
}

fn decode(columns: &mut Columns<'_>) -> Result<(String, Bucket), sqlx::Error> {
    Ok((columns.next()?, Bucket { debt: columns.next()?, updated_at: columns.next()? }))
}
