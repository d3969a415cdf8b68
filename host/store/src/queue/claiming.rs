//! The claim transaction. A compare-and-swap decides which caller owns a WorkItem.
//!
//! A claim reads short ranges of the `work_item_claim` index for each generation, work type and queue class: expired
//! leases first, then ready rows, in `sort_key` order. The ranges only contain the heads of ordering lanes, so the cost
//! is independent of the number of blocked, delayed and terminal rows. `fairness` divides the ready rows between
//! tenants.
//!
//! The first round trip locks the candidates, skipping rows that other claims have locked, so that concurrent hosts take
//! consecutive parts of the queue. The second leases them and commits. Expired leases, due retries and competing
//! tenants add round trips only when there are some.
//!
//! `sort_key` is a ready row's position in its lane, which approximates its time of arrival. It is the due time of a
//! delayed row, and the lease expiry of a processing one. A run that waits for a step becomes claimable when
//! `flows::resume` makes it ready.
//!
//! TiDB cannot skip locks, so claims there wait for each other for one round trip.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};
use forebay_sql::{ReadBatch, SqlError, query, row_struct};

use super::budget::BudgetRead;
use super::candidate::{BY_ID, Candidate, DelayedRow, Range, make_ready};
use super::claim::{CLAIM_ROWS_MAX, ClaimRequest, LeaseGrant, lease_expired, scopes};
use super::fairness::ReadyPages;
use super::mirrors;
use super::ordinal::is_replay;
use super::{collecting, crashes, postponements, rebind};
use crate::commit::transaction::{Results, Scope, Transaction};

/// Maximum number of due rows made ready per range and claim. Exceeds the claim size, so that this keeps up when
/// many rows are due at once.
const DUE_ROWS_MAX: usize = 2 * CLAIM_ROWS_MAX as usize;

/// Leases a row if it is as it was read. The new `epoch` fences the writes of a previous owner.
///
/// The last condition concerns projections. Only the active item, which has a `projection_active_key`, may be leased.
pub(crate) const ACQUIRE: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {processing}, sort_key = :until, lease_token = :lease, epoch = epoch + 1, attempt = attempt + 1,
        crashes = :crashes
    FROM {batch} WHERE ordinal = :ordinal AND state = :state AND sort_key = :sort_key AND epoch = :epoch
        AND pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND (projection_key IS NULL OR projection_active_key IS NOT NULL)";

/// Applies claims in order.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    requests: Vec<ClaimRequest>,
) -> Result<Results<Vec<ClaimedWorkItem>>, SqlError> {
    let mut results = Vec::with_capacity(requests.len());
    for request in requests {
        results.push(Ok(claim(tx, request).await?));
    }
    Ok(results)
}

pub(crate) async fn claim(tx: &mut Transaction<'_>, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, SqlError> {
    let grant = LeaseGrant { lease: request.lease, lease_duration: request.lease_duration, now: request.now };
    let candidates = match request.only {
        Some(id) => Vec::from_iter(find_by_id(tx, &request, id).await?),
        None => find_next(tx, &request).await?,
    };
    // Each stage removes the candidates that must not run now. First, those whose tenant has to wait, for example
    // because it is disabled or far over its quota. Then unstarted runs of an old generation, which are moved to the
    // active one instead. Last, all but one of those that are suspected of crashing hosts, so that the next crash shows
    // which is the cause.
    let candidates = postponements::apply(tx, candidates).await?;
    let candidates = rebind::before_claim(tx, candidates, request.now).await?;
    let candidates = crashes::isolate(tx, candidates, grant).await?;
    // A run that collects events gets its batch now, or waits for more.
    let candidates = collecting::before_claim(tx, candidates, request.now).await?;
    acquire(tx, grant, candidates).await
}

/// Locks the row with this id, and returns it if it satisfies all conditions of the request.
async fn find_by_id(
    tx: &mut Transaction<'_>,
    request: &ClaimRequest,
    id: WorkItemId,
) -> Result<Option<Candidate>, SqlError> {
    // Without ranges, this only applies the request's limits, such as the pack's budget of processing rows.
    let new_claims_max = ClaimCandidates::read(tx, request, Vec::new()).await?.new_claims_max;
    let Some(mut candidate) = tx.connection.query_optional::<Candidate, _>(query!(BY_ID, id)).await? else {
        return Ok(None);
    };
    // The operator asked for this item alone, so its executor must not go on with the next items of its lane.
    candidate.distance_to_tail = None;
    let time = tx.time(request.now);
    let is_eligible = match candidate.state {
        WorkState::Processing => lease_expired(candidate.sort_key, time.lease.as_millis()),
        WorkState::Delayed => candidate.sort_key <= time.now.as_millis() && new_claims_max > 0,
        WorkState::Ready => new_claims_max > 0,
        WorkState::Blocked | WorkState::Waiting | WorkState::Done | WorkState::Dead => false,
    };
    let is_requested = scopes(request).contains(&candidate.scope) && request.classes.contains(candidate.class);
    Ok((is_eligible && is_requested).then_some(candidate))
}

/// Locks and returns the next rows in claim order: expired leases, then ready rows, including retries that are due.
///
/// Also tells `request.shares` whether the claim was *contended*: locks or its limit may have kept it from eligible
/// rows, so a short result does not show that the queue is empty.
async fn find_next(tx: &mut Transaction<'_>, request: &ClaimRequest) -> Result<Vec<Candidate>, SqlError> {
    let mut ranges = Vec::new();
    for scope in scopes(request) {
        let classes = QueueClass::ALL.into_iter().filter(|class| request.classes.contains(*class));
        ranges.extend(classes.map(|class| Range { scope: scope.clone(), class }));
    }
    if ranges.is_empty() {
        // The database's time arrives with the transaction's first query. There would be none, and `tx.time` below
        // would panic.
        request.shares.set_contended(false);
        return Ok(Vec::new());
    }
    let mut found = ClaimCandidates::read(tx, request, ranges.clone()).await?;
    let time = tx.time(request.now);
    // A lease is valid through its last millisecond. `time.lease` is the clock as all hosts see it. `time.now`, which
    // is for delays, differs from it only while this host has not yet accepted a jump of that clock.
    let expired_by = time.lease.as_millis() - 1;
    let stale = found.stale.iter().map(|range| range.lock_expired(WorkState::Processing, expired_by, request.rows()));
    let mut candidates: Vec<Candidate> = tx.connection.query_all(stale).await?;
    // Locking reads skip locked rows. If one finds none of those that were just seen, another transaction has them.
    let missed_stale_rows = candidates.is_empty() && !found.stale.is_empty();
    candidates.sort_unstable_by_key(Candidate::order);
    candidates.truncate(request.rows());
    let spare = request.rows() - candidates.len();
    let mut missed_due_rows = false;
    if spare.min(found.new_claims_max) > 0 && !found.due.is_empty() {
        let due =
            found.due.iter().map(|range| range.lock_expired(WorkState::Delayed, time.now.as_millis(), DUE_ROWS_MAX));
        let due: Vec<DelayedRow> = tx.connection.query_all(due).await?;
        missed_due_rows = due.is_empty();
        make_ready(tx, due);
        // The due rows may precede the ready ones that were read before.
        found = ClaimCandidates::read(tx, request, ranges).await?;
    }
    let ready = found.ready.select(tx, request, spare.min(found.new_claims_max)).await?;
    let missed_rows = missed_stale_rows || missed_due_rows || found.has_locked_rows;
    let is_at_limit = ready.len() == found.new_claims_max;
    request.shares.set_contended(missed_rows || is_at_limit);
    candidates.extend(ready);
    Ok(candidates)
}

row_struct! {
    /// The row of [`Range::bounds`].
    struct Bounds {
        range_position: u32,
        expires_at: Option<i64>,
        due_at: Option<i64>,
        last_tenant: Option<TenantName>,
    }
}

/// The result of a claim's first round trip.
#[derive(Default)]
struct ClaimCandidates {
    /// Number of rows that the claim may add to those being processed. Reclaiming an expired lease adds none.
    new_claims_max: usize,
    ready: ReadyPages,
    /// Ranges that contain expired leases.
    stale: Vec<Range>,
    /// Ranges that contain due delayed rows.
    due: Vec<Range>,
    /// Whether a range has ready rows, but other transactions have locked them all.
    has_locked_rows: bool,
}

impl ClaimCandidates {
    async fn read(tx: &mut Transaction<'_>, request: &ClaimRequest, ranges: Vec<Range>) -> Result<Self, SqlError> {
        let mut found = Self { new_claims_max: if request.stale_only { 0 } else { request.rows() }, ..Self::default() };
        let mut reads = ReadBatch::default();
        // The budget limits the pack's processing rows across all hosts. Taking over expired leases adds none.
        let budget = match request.budget {
            Some(rows_max) if !request.stale_only => Some(BudgetRead::request(&mut reads, &request.pack, rows_max)),
            Some(_) | None => None,
        };
        let engine = tx.connection.engine();
        let pages = reads.add(ranges.iter().map(|range| range.lock_ready(engine, found.new_claims_max)));
        let bounds = reads.add(ranges.iter().enumerate().map(|(position, range)| range.bounds(engine, position)));
        let results = reads.fetch(&mut tx.connection).await?;
        if let Some(budget) = budget {
            found.new_claims_max = found.new_claims_max.min(budget.reserve(tx, &results)?);
        }
        let mut ready: Vec<Candidate> = results.read(pages)?;
        let mut bounds: Vec<Bounds> = results.read(bounds)?;
        bounds.sort_unstable_by_key(|bounds| bounds.range_position);
        for (range, Bounds { expires_at, due_at, last_tenant, .. }) in ranges.into_iter().zip(bounds) {
            let time = tx.time(request.now);
            if expires_at.is_some_and(|until| lease_expired(until, time.lease.as_millis())) {
                found.stale.push(range.clone());
            }
            if due_at.is_some_and(|at| at <= time.now.as_millis()) {
                found.due.push(range.clone());
            }
            let rows = Vec::from_iter(ready.extract_if(.., |row| range.contains(row)));
            found.has_locked_rows |= rows.is_empty() && last_tenant.is_some();
            found.ready.push(range, rows, last_tenant);
        }
        Ok(found)
    }
}

/// Leases locked candidates. If the compare-and-swap misses one of them, the transaction fails.
pub(crate) async fn acquire(
    tx: &mut Transaction<'_>,
    grant: LeaseGrant,
    candidates: Vec<Candidate>,
) -> Result<Vec<ClaimedWorkItem>, SqlError> {
    // While a pack is replacing an external legacy worker, both can claim the same Events. This takes such Events for
    // the pack, and drops the candidates whose Events the worker holds or has finished.
    let candidates = mirrors::arbitrate(tx, candidates, grant.now).await?;
    if candidates.is_empty() {
        return Ok(Vec::new());
    }
    let lease = grant.lease;
    let until = tx.time(grant.now).lease + grant.lease_duration;
    tx.connection.buffer_exact(candidates.iter().map(|row| {
        let Candidate { ordinal, state, sort_key, epoch, class, crashes, .. } = *row;
        let Scope { ref pack, work_type, generation } = row.scope;
        query!(ACQUIRE, ordinal, state, sort_key, epoch, pack, work_type, generation, class, lease, until, crashes)
    }));
    for row in &candidates {
        tx.count_work_item(&row.scope, Some(row.state), WorkState::Processing);
    }
    Ok(candidates.into_iter().map(|row| row.into_claimed(grant)).collect())
}

impl Candidate {
    /// Converts to a claimed item. The lease expiry uses the caller's clock, read before the request.
    fn into_claimed(self, grant: LeaseGrant) -> ClaimedWorkItem {
        // An executor may run followers under this item's lease. One of them may be what killed the previous owner, so
        // a reclaimed item runs alone. The followers of an item on an outdated generation need claims of their own,
        // which may move them.
        let reclaimed = self.state == WorkState::Processing;
        let starts_streak = self.distance_to_tail > Some(0) && !reclaimed && self.crashes == 0 && !self.is_outdated;
        ClaimedWorkItem {
            id: self.id,
            event_id: self.event_id,
            work_type: self.scope.work_type,
            tenant: self.tenant,
            generation: self.scope.generation,
            lease: grant.lease,
            epoch: self.epoch + 1,
            lease_until: grant.now + grant.lease_duration,
            attempt: self.attempt + 1,
            failures: self.failures,
            crashes: self.crashes,
            seed_key: self.seed_key,
            accounts: self.accounts,
            reclaimed,
            origin: self.origin,
            replay: is_replay(self.ordinal),
            class: self.class,
            backlog: starts_streak.then_some(self.lanes),
            journal_bytes: self.journal_bytes,
            cancellation: self.cancellation,
        }
    }
}
