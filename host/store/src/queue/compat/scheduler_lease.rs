//! One lease per pack, for older schedulers that expect to be the only one claiming its work. Such a scheduler
//! is a custom claim service of a program that embeds Forebay. Its claims are called *unmarked*, because it has not
//! declared them safe beside other claimers, and succeed only while the lease is live. `executor::compat` makes them.
//!
//! An ordinary [`Leases::claim`](crate::handles::Leases::claim) is *distributed*: the row's compare-and-swap decides,
//! and this lease is never read.

use std::time::Duration;

use forebay_core::model::ids::HostId;
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_sql::{SqlError, query};

use crate::commit::transaction::Transaction;
use crate::handles::Cutovers;
use crate::queue::claiming;
use crate::{ClaimRequest, StoreError};

/// Creates an expired lease, so that the first acquisition has a row to lock.
const CREATE: &str = "
    INSERT INTO scheduler_lease (pack, owner, fence, lease_until) VALUES (:pack, :owner, 0, 0)
    ON CONFLICT (pack) DO NOTHING";

const LOCK: &str = "SELECT fence FROM scheduler_lease WHERE pack = :pack FOR UPDATE";

const ACQUIRE: &str = "
    UPDATE scheduler_lease SET owner = :owner, fence = fence + 1, lease_until = :until
    WHERE pack = :pack AND (lease_until < :now OR owner = :owner)";

/// Matches a live lease, and sets its expiry unless the new value is NULL.
const TOUCH: &str = "
    UPDATE scheduler_lease SET lease_until = coalesce(:until, lease_until)
    WHERE pack = :pack AND owner = :owner AND fence = :fence AND lease_until >= :now";

/// The right to make unmarked claims on a pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchedulerLease {
    /// The leased pack.
    pub pack: PackName,
    /// The holder.
    pub owner: HostId,
    /// Incremented by every acquisition. Renewals and claims must name it, so an earlier lease stays lost even if the
    /// same owner has acquired a new one.
    pub fence: u64,
}

impl Cutovers<'_> {
    /// Acquires the pack's lease with a new fence. Returns `None` if another owner's lease is live.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn acquire_scheduler_lease(
        self,
        pack: &PackName,
        owner: HostId,
        duration: Duration,
        now: Timestamp,
    ) -> Result<Option<SchedulerLease>, StoreError> {
        let pack = pack.clone();
        self.store.write("scheduler_lease", move |tx| Box::pin(acquire(tx, pack, owner, duration, now))).await
    }

    /// Makes the lease expire after `duration`, so zero releases it. Returns `false` if it has been lost.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn renew_scheduler_lease(
        self,
        lease: SchedulerLease,
        duration: Duration,
        now: Timestamp,
    ) -> Result<bool, StoreError> {
        self.store.write("scheduler_lease", move |tx| Box::pin(touch(tx, lease, Some(duration), now))).await
    }

    /// Like [`Leases::claim`](crate::handles::Leases::claim), but claims nothing unless `lease` is live. The lease
    /// stays locked until the claim commits.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn claim_unmarked(
        self,
        request: ClaimRequest,
        lease: SchedulerLease,
    ) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        self.store.write("scheduler_claim", move |tx| Box::pin(claim(tx, request, lease))).await
    }
}

async fn acquire(
    tx: &mut Transaction<'_>,
    pack: PackName,
    owner: HostId,
    duration: Duration,
    now: Timestamp,
) -> Result<Option<SchedulerLease>, SqlError> {
    tx.connection.buffer(query!(CREATE, pack = &pack, owner));
    let fence: u64 = tx.connection.query_one(query!(LOCK, pack = &pack)).await?;
    let now = tx.time(now).lease;
    if tx.connection.modify(query!(ACQUIRE, pack = &pack, owner, now, until = now + duration)).await? == 0 {
        return Ok(None);
    }
    Ok(Some(SchedulerLease { pack, owner, fence: fence + 1 }))
}

async fn touch(
    tx: &mut Transaction<'_>,
    SchedulerLease { pack, owner, fence }: SchedulerLease,
    duration: Option<Duration>,
    now: Timestamp,
) -> Result<bool, SqlError> {
    tx.connection.query(query!(LOCK, pack = &pack)).await?;
    let now = tx.time(now).lease;
    let until = duration.map(|duration| now + duration);
    Ok(tx.connection.modify(query!(TOUCH, pack = &pack, owner, fence, now, until)).await? == 1)
}

async fn claim(
    tx: &mut Transaction<'_>,
    request: ClaimRequest,
    lease: SchedulerLease,
) -> Result<Vec<ClaimedWorkItem>, SqlError> {
    // Without a duration, `touch` only locks the lease and checks that it is live.
    if lease.pack != request.pack || !touch(tx, lease, None, request.now).await? {
        return Ok(Vec::new());
    }
    claiming::claim(tx, request).await
}
