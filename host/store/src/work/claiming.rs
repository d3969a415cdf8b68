//! The claim transaction. A compare-and-swap decides which caller owns a WorkItem.
//!
//! A claim reads short ranges of the `work_item_claim` index for each generation, work type and queue class: expired
//! leases first, then ready rows, ordered by sort_key. The ranges only contain lane heads, so the cost is independent of
//! the number of blocked, delayed and terminal rows. `fairness` divides the ready rows between tenants.
//!
//! The first round trip locks the candidates, skipping rows that other claims have locked, so that concurrent hosts take
//! consecutive parts of the queue. The second leases them and commits. Expired leases, due retries and competing
//! tenants add round trips only when there are some.

use std::time::Duration;

use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Backlog, ClaimedWorkItem, WorkState};

use super::candidate::{Candidate, Range, candidate_columns, fetch_each, from_range, lock_candidates};
use super::claim::{CLAIM_ROWS_MAX, ClaimRequest, lease_expired, scopes};
use super::fairness::ReadyPages;
use super::materialize::is_replay;
use crate::compat::ownership;
use crate::engine::codes::sql;
use crate::engine::dialect::Conflict;
use crate::engine::row::FromColumns;
use crate::engine::statement::{ReadBatch, Statement};
use crate::engine::values::{Values, values};
use crate::transaction::{Results, Transaction};

/// Maximum number of due rows promoted per range and claim. Exceeds the claim size, so that promotion keeps up when
/// many rows are due at once.
const DUE_ROWS_MAX: u32 = 2 * CLAIM_ROWS_MAX;

/// Selects a range's earliest lease expiry, its earliest due time, and its last tenant with ready rows.
pub(crate) const BOUNDS: &str = sql!(concat!(
    "SELECT (SELECT {min}(sort_key)",
    from_range!("{processing}"),
    " AND ready_tenant = '' {min_end}), (SELECT {min}(sort_key)",
    from_range!("{delayed}"),
    " AND ready_tenant = '' {min_end}), (SELECT {max}(ready_tenant)",
    from_range!("{ready}"),
    " {max_end})"
));

pub(crate) const READY: &str = lock_candidates!("{ready}", first by "ready_tenant");
/// A lease is valid through its last millisecond.
pub(crate) const STALE: &str = lock_candidates!("{processing}", where "ready_tenant = '' AND sort_key < ?");
pub(crate) const DUE: &str = lock_candidates!("{delayed}", where "ready_tenant = '' AND sort_key <= ?");

/// Locks one row in any state.
const BY_ID: &str = sql!(concat!(
    "SELECT ",
    candidate_columns!(),
    " FROM work_item WHERE id = ? AND work_type IN ({any_work_type}) \
     AND (projection_key IS NULL OR projection_active_key IS NOT NULL) {for_update}"
));

/// Serializes the claims of a pack that has a budget. No compare-and-swap backs this lock.
static LOCK_BUDGET: Statement = Statement::insert("claim_budget (pack, claims)", Conflict::Add("pack", "claims"));

const PROCESSING_ROWS: &str =
    sql!("SELECT coalesce(sum(count), 0) FROM work_item_counter WHERE pack = ? AND state = {processing}");

static MAKE_READY: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    sql!("state = {ready}, sort_key = lane_ordinal"),
    "due (ordinal, generation, epoch)",
    sql!(
        "work_item.ordinal = due.ordinal AND work_item.state = {delayed} AND work_item.generation = due.generation \
         AND work_item.epoch = due.epoch"
    ),
);

pub(crate) static ACQUIRE: Statement = Statement::update(
    "work_item {index:PRIMARY}",
    sql!(
        "state = {processing}, sort_key = taken.lease_until, lease_token = taken.lease_token, \
         epoch = work_item.epoch + 1, attempt = work_item.attempt + 1"
    ),
    "taken (ordinal, lease_until, lease_token, state, sort_key, epoch, pack, work_type, generation, queue_class)",
    "work_item.ordinal = taken.ordinal AND work_item.state = taken.state AND work_item.sort_key = taken.sort_key \
     AND work_item.epoch = taken.epoch AND work_item.pack = taken.pack AND work_item.work_type = taken.work_type \
     AND work_item.generation = taken.generation AND work_item.queue_class = taken.queue_class \
     AND (work_item.projection_key IS NULL OR work_item.projection_active_key IS NOT NULL)",
);

/// Parameters of the lease to grant on claimed rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseGrant {
    pub(crate) lease: LeaseToken,
    pub(crate) lease_duration: Duration,
    pub(crate) now: Timestamp,
}

/// Applies claims in order.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    requests: Vec<ClaimRequest>,
) -> Result<Results<Vec<ClaimedWorkItem>>, sqlx::Error> {
    let mut results = Vec::with_capacity(requests.len());
    for request in requests {
        results.push(Ok(claim(tx, request).await?));
    }
    Ok(results)
}

pub(crate) async fn claim(
    tx: &mut Transaction<'_>,
    request: ClaimRequest,
) -> Result<Vec<ClaimedWorkItem>, sqlx::Error> {
    let grant = LeaseGrant { lease: request.lease, lease_duration: request.lease_duration, now: request.now };
    let candidates = match request.only {
        Some(id) => Vec::from_iter(find_by_id(tx, &request, id).await?),
        None => find_next(tx, &request).await?,
    };
    acquire(tx, grant, candidates).await
}

/// Locks the row with this id, and returns it if it satisfies all conditions of the request.
async fn find_by_id(
    tx: &mut Transaction<'_>,
    request: &ClaimRequest,
    id: WorkItemId,
) -> Result<Option<Candidate>, sqlx::Error> {
    let fresh_max = Survey::read(tx, request, Vec::new()).await?.fresh_max;
    let Some(mut candidate) = tx.connection.read_optional::<Candidate>(BY_ID, values![id]).await? else {
        return Ok(None);
    };
    // The operator asked for this item alone.
    candidate.is_followed = false;
    let now = tx.time(request.now).as_millis();
    let is_eligible = match candidate.state {
        WorkState::Processing => lease_expired(candidate.sort_key, now),
        WorkState::Delayed => candidate.sort_key <= now && fresh_max > 0,
        WorkState::Ready => fresh_max > 0,
        WorkState::Blocked | WorkState::Waiting | WorkState::Done | WorkState::Dead => false,
    };
    let is_requested = scopes(request).contains(&candidate.scope) && request.classes.contains(candidate.class);
    Ok((is_eligible && is_requested).then_some(candidate))
}

/// Locks and returns the next rows in claim order.
async fn find_next(tx: &mut Transaction<'_>, request: &ClaimRequest) -> Result<Vec<Candidate>, sqlx::Error> {
    let mut ranges = Vec::new();
    for scope in scopes(request) {
        let classes = QueueClass::ALL.into_iter().filter(|class| request.classes.contains(*class));
        ranges.extend(classes.map(|class| Range { scope: scope.clone(), class }));
    }
    let mut survey = Survey::read(tx, request, ranges.clone()).await?;
    let mut candidates = lock_expired(tx, STALE, &survey.stale, request.now, request.rows() as u64).await?;
    let mut outrun = candidates.is_empty() && !survey.stale.is_empty();
    candidates.sort_unstable_by_key(Candidate::order);
    candidates.truncate(request.rows());
    let spare = request.rows() - candidates.len();
    if spare.min(survey.fresh_max) > 0 && !survey.due.is_empty() {
        let due = lock_expired(tx, DUE, &survey.due, request.now, DUE_ROWS_MAX.into()).await?;
        outrun |= due.is_empty();
        make_ready(tx, due).await?;
        survey = Survey::read(tx, request, ranges).await?;
    }
    let ready = survey.ready.select(tx, request, spare.min(survey.fresh_max)).await?;
    request.shares.set_outrun(outrun || survey.has_locked_rows || ready.len() == survey.fresh_max);
    candidates.extend(ready);
    Ok(candidates)
}

/// The result of a claim's first round trip.
#[derive(Default)]
struct Survey {
    /// Number of rows that the claim may add to those being processed.
    fresh_max: usize,
    ready: ReadyPages,
    /// Ranges that contain expired leases.
    stale: Vec<Range>,
    /// Ranges that contain due delayed rows.
    due: Vec<Range>,
    /// Whether a range has ready rows, but other transactions have locked them all.
    has_locked_rows: bool,
}

impl Survey {
    async fn read(tx: &mut Transaction<'_>, request: &ClaimRequest, ranges: Vec<Range>) -> Result<Self, sqlx::Error> {
        let mut survey = Self { fresh_max: if request.stale_only { 0 } else { request.rows() }, ..Self::default() };
        let mut reads = ReadBatch::new(tx.connection.engine());
        let budget = request.budget.filter(|_| !request.stale_only).map(|budget| {
            reads.push(&LOCK_BUDGET, vec![values![&request.pack, 1_u32]], Values::append);
            (budget, reads.push_sql(PROCESSING_ROWS, values![&request.pack]))
        });
        let mut handles = Vec::new();
        for range in &ranges {
            let (mut page, mut bounds) = (range.values(), Values::default());
            page.push(survey.fresh_max as u64);
            (0..3).for_each(|_| bounds.append(range.values()));
            handles.push((reads.push_sql(READY, page), reads.push_sql(BOUNDS, bounds)));
        }
        let results = reads.fetch(&mut tx.connection).await?;
        if let Some((budget, counted)) = budget {
            let processing =
                results.decode(counted, i64::read)?.iter().sum::<i64>() + tx.uncounted_processing_rows(&request.pack);
            survey.fresh_max = survey.fresh_max.min(usize::try_from(i64::from(budget) - processing).unwrap_or(0));
        }
        for (range, (page, bounds)) in ranges.into_iter().zip(handles) {
            let now = tx.time(request.now).as_millis();
            let (expiry, due_at, last_tenant): (Option<i64>, Option<i64>, Option<TenantName>) =
                results.decode(bounds, FromColumns::read)?.pop().unwrap_or_default();
            survey.stale.extend(expiry.is_some_and(|until| lease_expired(until, now)).then(|| range.clone()));
            survey.due.extend(due_at.is_some_and(|at| at <= now).then(|| range.clone()));
            let rows = results.decode(page, Candidate::read)?;
            survey.has_locked_rows |= rows.is_empty() && last_tenant.is_some();
            survey.ready.push(range, rows, last_tenant);
        }
        Ok(survey)
    }
}

/// Runs [`STALE`] or [`DUE`] on each of `ranges`.
async fn lock_expired(
    tx: &mut Transaction<'_>,
    sql: &'static str,
    ranges: &[Range],
    now: Timestamp,
    limit: u64,
) -> Result<Vec<Candidate>, sqlx::Error> {
    let mut seeks: Vec<Values> = ranges.iter().map(Range::values).collect();
    for values in &mut seeks {
        values.push(tx.time(now)).push(limit);
    }
    fetch_each(&mut tx.connection, sql, seeks).await
}

/// Marks due delayed rows as ready, so that they are claimed by lane ordinal and not by due time.
async fn make_ready(tx: &mut Transaction<'_>, due: Vec<Candidate>) -> Result<(), sqlx::Error> {
    for row in &due {
        tx.count_work_items(&row.scope, Some(WorkState::Delayed), WorkState::Ready, 1);
    }
    MAKE_READY
        .write_exact(&mut tx.connection, due, |values, row| {
            values.push(row.ordinal).push(row.scope.generation).push(row.epoch);
        })
        .await
}

/// Leases locked candidates. If the compare-and-swap misses one of them, the transaction fails.
pub(crate) async fn acquire(
    tx: &mut Transaction<'_>,
    grant: LeaseGrant,
    candidates: Vec<Candidate>,
) -> Result<Vec<ClaimedWorkItem>, sqlx::Error> {
    let candidates = ownership::arbitrate(tx, candidates, grant.now).await?;
    if candidates.is_empty() {
        return Ok(Vec::new());
    }
    let lease_until = tx.time(grant.now) + grant.lease_duration;
    ACQUIRE
        .write_exact(&mut tx.connection, candidates.iter().collect(), |values, row: &Candidate| {
            values.push(row.ordinal).push(lease_until).push(grant.lease);
            values.push(row.state).push(row.sort_key).push(row.epoch);
            row.scope.bind(values);
            values.push(row.class);
        })
        .await?;
    for row in &candidates {
        tx.count_work_items(&row.scope, Some(row.state), WorkState::Processing, 1);
    }
    Ok(candidates.into_iter().map(|row| row.into_claimed(grant)).collect())
}

impl Candidate {
    /// Converts to a claimed item. The lease expiry uses the caller's clock, read before the request.
    fn into_claimed(self, grant: LeaseGrant) -> ClaimedWorkItem {
        // A follower may be what killed the previous owner, so a reclaimed head runs alone.
        let run_lanes = self.run_lanes.filter(|_| self.is_followed && self.state != WorkState::Processing);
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
            reclaimed: self.state == WorkState::Processing,
            replay: is_replay(self.ordinal),
            backlog: run_lanes.map(|lanes| Backlog { lanes, class: self.class }),
            journal_bytes: self.journal_bytes,
        }
    }
}
