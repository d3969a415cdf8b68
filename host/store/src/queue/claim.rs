//! API for schedulers and executors: claiming WorkItems and renewing leases. The claim transaction is in `claiming`.
//!
//! A claim leases WorkItems to one host for a limited time. It also increments each item's *epoch*, which later writes
//! must name, so that a previous owner can no longer change the item.
//!
//! A leased item is *processing*, and its `sort_key` is the expiry of its lease. A *scope* is a pack, a work type and a
//! generation.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClasses;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkType;
use forebay_sql::{Sum, columns, query};

use super::shares::TenantShares;
use crate::StoreError;
use crate::commit::transaction::Scope;
use crate::handles::Leases;

/// Maximum number of rows per claim.
pub const CLAIM_ROWS_MAX: u32 = 128;

/// Parameters of [`Leases::claim`](crate::handles::Leases::claim).
#[derive(Debug, Clone)]
pub struct ClaimRequest {
    /// Pack to claim work for.
    pub pack: PackName,
    /// Generations that this host can run. Others are skipped.
    pub generations: Vec<GenerationNumber>,
    /// Work types to claim.
    pub work_types: Vec<WorkType>,
    /// Queue classes to claim.
    pub classes: QueueClasses,
    /// Classes whose ready rows are claimed first. Does not apply to expired leases, and lets no item overtake an
    /// earlier one of its ordering lane.
    pub preference: QueueClasses,
    /// Divides ready rows between tenants. Pass the same one to all claims for the same executors.
    pub shares: TenantShares,
    /// Restricts the claim to this item. All other conditions still apply.
    pub only: Option<WorkItemId>,
    /// Maximum number of rows, capped at [`CLAIM_ROWS_MAX`].
    pub rows_max: u32,
    /// Maximum number of the pack's processing rows across all hosts. Claims with a budget run one at a time.
    pub budget: Option<u32>,
    /// Whether to claim only rows with an expired lease. A scheduler that must not take on new work sets this, because
    /// taking over a lease adds no processing row.
    pub stale_only: bool,
    /// Lease token for the claimed rows. Must be unique per claim; reusing one never yields the earlier claim's rows.
    pub lease: LeaseToken,
    /// The duration of the lease.
    pub lease_duration: Duration,
    /// Current time.
    pub now: Timestamp,
}

/// Parameters of the lease to grant on claimed rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseGrant {
    pub(crate) lease: LeaseToken,
    pub(crate) lease_duration: Duration,
    pub(crate) now: Timestamp,
}

impl ClaimRequest {
    /// Returns the effective row limit.
    pub(crate) fn rows(&self) -> usize {
        usize::try_from(self.rows_max.min(CLAIM_ROWS_MAX)).unwrap_or(usize::MAX)
    }
}

/// Counts of a pack's processing rows across all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessingRows {
    /// Total number of processing rows.
    pub rows: u64,
    /// Number of rows whose lease has expired and that have not been reclaimed.
    pub stale: u64,
}

/// A request to extend leases.
#[derive(Debug, Clone)]
pub struct Renewal {
    /// Id, lease token and epoch of each item.
    pub rows: Vec<(WorkItemId, LeaseToken, u32)>,
    /// New lease duration, measured from `now`.
    pub lease_duration: Duration,
    /// Current time.
    pub now: Timestamp,
}

/// Returns `true` if a lease has expired. Times are in milliseconds, and a lease is valid through its last one. Must
/// agree with `sort_key < now` in SQL.
pub(crate) const fn lease_expired(until: i64, now: i64) -> bool {
    until < now
}

impl Leases<'_> {
    /// Returns the id and epoch of the rows leased with the request's token. If the commit of a claim was not
    /// confirmed, this tells the caller which rows it holds.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn find_claimed(self, request: &ClaimRequest) -> Result<Vec<(WorkItemId, u32)>, StoreError> {
        let queries = scopes(request).into_iter().map(|Scope { pack, work_type, generation }| {
            query!(BY_LEASE_TOKEN, pack = &pack, work_type, generation, lease = request.lease)
        });
        Ok(self.store.query(queries).await?.all(columns!(id, epoch))?)
    }

    /// Counts the processing rows of `pack` across all hosts, and those whose lease has expired at `now`. The cost is
    /// constant, plus one row read per expired lease.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn processing_rows(self, pack: &PackName, now: Timestamp) -> Result<ProcessingRows, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        // Leases are compared with the clock that all hosts share, which can be the database's and not the caller's.
        let now = self.store.time(&mut connection, now).await?.lease;
        let (Sum(rows), stale) =
            connection.query(query!(PROCESSING_ROWS, pack, now)).await?.one(columns!(total, stale))?;
        Ok(ProcessingRows { rows, stale })
    }
}

/// Finds one scope's processing rows by lease token, using the claim index.
const BY_LEASE_TOKEN: &str = "
    SELECT id, epoch FROM work_item
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND state IN ({claimable})
        AND state = {processing} AND queue_class IN ({any_class}) AND lease_token = :lease";

/// Sums the counters of processing rows, which are spread over several rows so that writers do not contend. Counts
/// expired leases with one short range of the claim index per scope and queue class. A lease is valid through its last
/// millisecond.
///
/// The counters also supply the scopes. `state IN ({claimable})` and `ready_tenant = ''` are true of every processing
/// row, and are only there to match that partial index.
const PROCESSING_ROWS: &str = "
    SELECT coalesce(sum(count), 0) AS total, (
        SELECT coalesce(sum((
            SELECT count(*) FROM work_item
            WHERE pack = scope.pack AND work_type = scope.work_type AND generation = scope.generation
                AND state IN ({claimable}) AND state = {processing} AND queue_class = class.code
                AND ready_tenant = '' AND sort_key < :now)), 0)
        FROM (
            SELECT pack, work_type, generation FROM work_item_counter WHERE pack = :pack AND state = {processing}
            GROUP BY pack, work_type, generation) AS scope
        CROSS JOIN (SELECT {interactive} AS code UNION ALL SELECT {default} UNION ALL SELECT {bulk}) AS class) AS stale
    FROM work_item_counter WHERE pack = :pack AND state = {processing}";

/// Returns the distinct scopes that a request covers.
pub(crate) fn scopes(request: &ClaimRequest) -> BTreeSet<Scope> {
    let mut scopes = BTreeSet::new();
    for &work_type in &request.work_types {
        let scope = |&generation| Scope { pack: request.pack.clone(), work_type, generation };
        scopes.extend(request.generations.iter().map(scope));
    }
    scopes
}
