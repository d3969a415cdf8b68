//! Stores the token buckets of destinations' rate limits, so that all hosts share each limit.
//!
//! A host reserves capacity before it sends, and is told how long to wait. `forebay_core::model::rate_limit` has the
//! arithmetic, in which a bucket's *debt* is the capacity that has been reserved and not yet refilled. The writer calls
//! [`apply`] with all reservations of a group commit, and updates each bucket once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::rate_limit::{BlockReply, BlockRequest, Bucket, Buckets, RateLimit};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, from_row, query};

use crate::StoreError;
use crate::commit::transaction::{Results, Transaction};
use crate::handles::RateLimits;

/// A request to reserve capacity under a rate limit.
#[derive(Debug, Clone)]
pub struct RateReservation {
    /// The endpoint that sends.
    pub endpoint: EndpointName,
    /// The tenant's current limit, which applies to each of its connections.
    pub tenant_limit: Option<RateLimit>,
    /// The current limit for all tenants together.
    pub total_limit: Option<RateLimit>,
    /// What to reserve.
    pub block: BlockRequest,
    /// Current time.
    pub now: Timestamp,
}

/// A limit, and the IDs of the rows of its [`Buckets`].
struct BucketIds {
    limit: RateLimit,
    turns: String,
    grants: String,
}

impl RateReservation {
    /// Returns the buckets of the tenant's limit and of the total one.
    fn bucket_ids(&self) -> [Option<BucketIds>; 2] {
        let ids = |limit, turns: String| BucketIds { limit, grants: format!("{turns}#grants"), turns };
        [
            self.tenant_limit.map(|limit| ids(limit, self.endpoint.to_string())),
            self.total_limit.map(|limit| ids(limit, self.endpoint.destination.to_string())),
        ]
    }
}

/// Creates missing buckets. Adding zero locks the existing ones in the same pass, and thus in a consistent order.
const ENSURE: &str = "
    INSERT INTO rate_bucket (id, debt, updated_at) VALUES {batch}
    ON CONFLICT (id) DO UPDATE SET debt = rate_bucket.debt + excluded.debt";

const LOCK: &str = "SELECT id, debt, updated_at FROM {batch} {join} rate_bucket ON id = :id FOR UPDATE OF rate_bucket";

/// The rows are locked, but this is still a compare-and-swap. If the engine has lost a lock, the transaction then fails
/// instead of overwriting another host's reservation.
const SAVE: &str = "
    UPDATE rate_bucket SET debt = :debt, updated_at = :updated_at
    FROM {batch} WHERE id = :id AND debt = :old_debt AND updated_at = :old_updated_at";

const UNUSED: &str = "SELECT id FROM rate_bucket WHERE updated_at < :before ORDER BY id LIMIT :limit";

/// Repeats the condition, because a bucket that has been used since it was selected must keep its debt.
const DELETE: &str = "DELETE FROM rate_bucket WHERE id = :id AND updated_at < :before";

from_row!(Bucket { debt, updated_at });

/// Time after which an unused bucket is deleted: seven times the longest period of a limit.
const UNUSED_MAX: Duration = Duration::from_secs(7 * 86_400);

impl RateLimits<'_> {
    /// Deletes up to `limit` buckets that have not been used for a week, and returns how many it has found.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn purge(self, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        let before = now - UNUSED_MAX;
        let ids: Vec<String> = self.store.query_all(query!(UNUSED, before, limit)).await?;
        let deletes = ids.iter().map(|id| query!(DELETE, id = id.as_str(), before)).collect();
        self.store.write_queries("purge_rate_buckets", deletes).await?;
        Ok(ids.len())
    }
}

/// Applies batches of reservations in order, and returns the reply to each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    batches: Vec<Vec<RateReservation>>,
) -> Result<Results<Vec<BlockReply>>, SqlError> {
    let limits = batches.iter().flatten().flat_map(RateReservation::bucket_ids).flatten();
    let ids: BTreeSet<String> = limits.flat_map(|ids| [ids.turns, ids.grants]).collect();
    let loaded = lock(tx, ids).await?;
    let mut rows = loaded.clone();
    // `tx.time` prefers the database's clock, so a host whose own is ahead cannot refill a bucket early.
    let mut reply = |reservation: &RateReservation| reserve(&mut rows, reservation, tx.time(reservation.now).now);
    let replies = batches.iter().map(|batch| Ok(batch.iter().map(&mut reply).collect())).collect();
    save(tx, &loaded, rows);
    Ok(replies)
}

fn reserve(rows: &mut BTreeMap<String, Bucket>, reservation: &RateReservation, now: Timestamp) -> BlockReply {
    let ids = reservation.bucket_ids();
    let row = |id: &String| rows.get(id).copied().unwrap_or_default();
    let load = |ids: &BucketIds| Buckets { limit: ids.limit, turns: row(&ids.turns), grants: row(&ids.grants) };
    let [mut tenant, mut total] = ids.each_ref().map(|ids| ids.as_ref().map(load));
    let reply = reservation.block.apply(tenant.as_mut(), total.as_mut(), now);
    for (ids, buckets) in ids.into_iter().flatten().zip(tenant.into_iter().chain(total)) {
        rows.extend([(ids.turns, buckets.turns), (ids.grants, buckets.grants)]);
    }
    reply
}

async fn lock(tx: &mut Transaction<'_>, ids: BTreeSet<String>) -> Result<BTreeMap<String, Bucket>, SqlError> {
    let Bucket { debt, updated_at } = Bucket::default();
    tx.connection.buffer(ids.iter().map(|id| query!(ENSURE, id = id.as_str(), debt, updated_at)));
    let rows = tx.connection.query(ids.into_iter().map(|id| query!(LOCK, id))).await?;
    Ok(rows.all(columns!(id, bucket))?.into_iter().collect())
}

/// Writes `buckets`. The transaction fails unless they are still as they were `loaded`.
fn save(tx: &mut Transaction<'_>, loaded: &BTreeMap<String, Bucket>, buckets: BTreeMap<String, Bucket>) {
    tx.connection.buffer_exact(buckets.into_iter().map(|(id, Bucket { debt, updated_at })| {
        let old = loaded.get(&id).copied().unwrap_or_default();
        query!(SAVE, id, debt, updated_at, old_debt = old.debt, old_updated_at = old.updated_at)
    }));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_core::model::rate_limit::{BlockRequest, Stage};
    use forebay_core::testing::assert_parts_matter;
    use forebay_testkit::{all_engines, apply};

    use super::{RateReservation, lock, query, save};
    use crate::testing::START;
    use crate::tests::start;

    #[apply(all_engines)]
    #[tokio::test]
    async fn reservation_fails_if_another_gets_past_the_lock() {
        let fixture = start().await;
        for is_overtaken in [false, true] {
            let reservation = fixture.store.write("reserve", move |tx| {
                Box::pin(async move {
                    let loaded = lock(tx, ["a".to_owned(), "b".to_owned()].into()).await?;
                    tx.connection
                        .buffer(is_overtaken.then(|| query!("UPDATE rate_bucket SET debt = 1 WHERE id = 'b'")));
                    save(tx, &loaded, loaded.clone());
                    Ok(())
                })
            });
            assert_eq!(reservation.await.is_err(), is_overtaken);
        }
    }

    #[test]
    fn bucket_depends_on_the_tenant_and_the_destination() {
        assert_parts_matter(|[tenant, destination]| {
            let [ids, _] = RateReservation::of_one(tenant, destination, "1/s", START).bucket_ids();
            ids.unwrap().grants
        });
    }

    impl RateReservation {
        /// Returns the reservation of one request under a tenant's limit.
        pub(crate) fn of_one(tenant: &str, destination: &str, limit: &str, now: super::Timestamp) -> Self {
            Self {
                endpoint: super::EndpointName::first(tenant.parse().unwrap(), destination.parse().unwrap()),
                tenant_limit: Some(limit.parse().unwrap()),
                total_limit: None,
                block: BlockRequest {
                    stage: Stage::TenantTurn,
                    requests: 1,
                    grace: Duration::ZERO,
                    defers_grant: false,
                },
                now,
            }
        }
    }
}
