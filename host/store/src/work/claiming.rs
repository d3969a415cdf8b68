//! The claim transaction. A compare-and-swap decides which caller owns a WorkItem.
//!
//! A claim reads short ranges of the `work_item_claim` index for each generation, work type and queue class: expired
//! leases first, then ready rows, ordered by turn. The ranges only contain lane heads, so the cost is independent of
//! the number of blocked, delayed and terminal rows. `fairness` divides the ready rows between namespaces.
//!
//! The `turn` column is the claim sort key: lane ordinal if ready, due time if delayed, lease expiry if processing.

use std::collections::BTreeSet;
use std::time::Duration;

use forebay_core::model::ids::{LeaseToken, WorkItemId};
use forebay_core::model::names::Namespace;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkState};

use super::candidate::{Candidate, ClaimableRow, candidate_columns};
use super::claim::{CLAIM_ROWS_MAX, ClaimRequest, lease_expired, scopes};
use super::fairness::ReadyPages;
use super::materialize::is_replay;
use crate::engine::codes::sql;
use crate::engine::row::FromColumns;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::{Results, Scope, Transaction, check_row_count};

/// Maximum number of due rows promoted per range and claim. Exceeds the claim size, so that promotion keeps up when
/// many rows are due at once.
const DUE_ROWS_MAX: u32 = 2 * CLAIM_ROWS_MAX;

/// Promotes due rows. The redundant `state IN ({claimable})` lets the planner use the partial index `work_item_claim`.
pub(crate) const DUE_SQLITE: &str = sql!(
    "UPDATE work_item SET state = {ready}, turn = lane_ordinal WHERE ordinal IN (SELECT ordinal FROM work_item \
    WHERE pack = ? AND work_type = ? AND generation = ? AND state IN ({claimable}) AND state = {delayed} AND queue_class = ? \
    AND ready_namespace = '' AND turn <= ? ORDER BY turn, id {limit})"
);

/// MySQL cannot select from the table being updated, but supports `ORDER BY` and `LIMIT` on the update.
const DUE_MYSQL: &str = sql!(
    "UPDATE work_item SET state = {ready}, turn = lane_ordinal \
    WHERE pack = ? AND work_type = ? AND generation = ? AND state = {delayed} AND queue_class = ? \
    AND ready_namespace = '' AND turn <= ? ORDER BY turn, id {limit}"
);

/// Restricts a query to one scope, state and class of the claim index.
macro_rules! from_range {
    ($state:literal, $class:literal) => {
        concat!(
            " FROM work_item WHERE pack = ? AND work_type = ? AND generation = ? AND state IN ({claimable}) AND state = ",
            $state,
            " AND queue_class = ",
            $class
        )
    };
}

/// Selects the first rows of one state and class from the claim index. A limit of 0 disables the range.
///
/// For a ready row, `last_namespace` is the last namespace in the range, or NULL if that is the row's own.
macro_rules! range {
    ("{ready}", $class:literal) => {
        concat!(
            "SELECT * FROM (SELECT ",
            candidate_columns!(),
            ", nullif((SELECT max(ready_namespace)",
            from_range!("{ready}", $class),
            "), namespace) AS last_namespace",
            from_range!("{ready}", $class),
            " ORDER BY ready_namespace, turn, id {limit}) AS class_range"
        )
    };
    ($state:literal, $class:literal) => {
        concat!(
            "SELECT * FROM (SELECT ",
            candidate_columns!(),
            ", NULL AS last_namespace",
            from_range!($state, $class),
            " AND ready_namespace = '' AND turn <= ? ORDER BY turn, id {limit}) AS class_range"
        )
    };
}

/// Selects one range per class, in the order of [`QueueClass::ALL`].
macro_rules! class_ranges {
    ($state:tt) => {
        concat!(
            range!($state, "{interactive}"),
            " UNION ALL ",
            range!($state, "{default}"),
            " UNION ALL ",
            range!($state, "{bulk}")
        )
    };
}

/// Selects all ranges of one scope, in the order of [`TIERS`]. Uses a single statement because round trips dominate the
/// cost of a claim.
pub(crate) const CLAIMABLE: &str = sql!(concat!(
    class_ranges!("{processing}"),
    " UNION ALL ",
    class_ranges!("{delayed}"),
    " UNION ALL ",
    class_ranges!("{ready}")
));

/// Selects one row in any state, with its scope.
const BY_ID: &str =
    concat!("SELECT ", candidate_columns!(), ", pack, work_type, generation FROM work_item WHERE id = ?");

/// The states that a claim reads.
const TIERS: [WorkState; 3] = [WorkState::Processing, WorkState::Delayed, WorkState::Ready];

pub(crate) static ACQUIRE: Statement = Statement::update(
    "work_item",
    sql!(
        "state = {processing}, turn = taken.lease_until, lease_token = taken.lease_token, \
         epoch = work_item.epoch + 1, attempt = work_item.attempt + 1"
    ),
    "taken (ordinal, lease_until, lease_token, state, turn, epoch, pack, work_type, generation, queue_class)",
    "work_item.ordinal = taken.ordinal AND work_item.state = taken.state AND work_item.turn = taken.turn \
     AND work_item.epoch = taken.epoch AND work_item.pack = taken.pack AND work_item.work_type = taken.work_type \
     AND work_item.generation = taken.generation AND work_item.queue_class = taken.queue_class \
     AND (work_item.projection_key IS NULL OR work_item.projection_active_key IS NOT NULL)",
);

pub(crate) static SELECT_ACQUIRED: Statement = Statement::select(
    "(ordinal, lease_token)",
    sql!(
        "SELECT work_item.ordinal FROM requested {join} work_item ON work_item.ordinal = requested.ordinal \
     AND work_item.lease_token = requested.lease_token AND work_item.state = {processing}"
    ),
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

async fn claim(tx: &mut Transaction<'_>, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, sqlx::Error> {
    let grant = LeaseGrant { lease: request.lease, lease_duration: request.lease_duration, now: request.now };
    if let Some(id) = request.only {
        let candidate = find_by_id(tx, &request, id).await?;
        return acquire(tx, grant, candidate.into_iter().collect()).await;
    }
    let rows_max = request.rows();
    let mut tiers = find_candidates(tx, &request, rows_max).await?;
    if tiers.stale.len() < rows_max && !tiers.due.is_empty() {
        promote(tx, &tiers.due, request.now).await?;
        tiers.ready = find_candidates(tx, &request, rows_max).await?.ready;
    }
    let mut candidates = tiers.stale;
    tiers.ready.fill(tx, &request, &mut candidates).await?;
    acquire(tx, grant, candidates).await
}

/// Returns the row with this id if it satisfies all conditions of the request.
async fn find_by_id(
    tx: &mut Transaction<'_>,
    request: &ClaimRequest,
    id: WorkItemId,
) -> Result<Option<Candidate>, sqlx::Error> {
    let row: Option<(ClaimableRow, Scope)> = tx.connection.read_optional(BY_ID, values![id]).await?;
    let Some((row, scope)) = row else { return Ok(None) };
    let candidate = row.into_candidate(&scope);
    let now = tx.time(request.now).as_millis();
    let is_eligible = match candidate.state {
        WorkState::Processing => lease_expired(candidate.turn, now),
        WorkState::Delayed => candidate.turn <= now && !request.stale_only,
        WorkState::Ready => !request.stale_only,
        WorkState::Blocked | WorkState::Done | WorkState::Dead => false,
    };
    let is_requested = scopes(request).contains(&scope) && request.classes.contains(candidate.class);
    Ok((is_eligible && is_requested).then_some(candidate))
}

/// Claim candidates by state.
#[derive(Default)]
struct CandidateTiers {
    /// Sorted by lease expiry.
    stale: Vec<Candidate>,
    ready: ReadyPages,
    /// Ranges that contain due delayed rows.
    due: BTreeSet<(Scope, QueueClass)>,
}

/// Reads the first rows of every range and merges them by tier.
async fn find_candidates(
    tx: &mut Transaction<'_>,
    request: &ClaimRequest,
    rows_max: usize,
) -> Result<CandidateTiers, sqlx::Error> {
    let now = tx.time(request.now).as_millis();
    let mut tiers = CandidateTiers::default();
    for scope in scopes(request) {
        for row in tx.connection.fetch_all(CLAIMABLE, range_params(&scope, request, now, rows_max)).await? {
            let (row, last_namespace) = row.read::<(ClaimableRow, Option<Namespace>)>()?;
            let candidate = row.into_candidate(&scope);
            match candidate.state {
                WorkState::Processing => tiers.stale.push(candidate),
                WorkState::Ready => tiers.ready.push(candidate, last_namespace),
                WorkState::Delayed => {
                    tiers.due.insert((candidate.scope, candidate.class));
                }
                WorkState::Blocked | WorkState::Done | WorkState::Dead => {}
            }
        }
    }
    tiers.stale.sort_unstable_by_key(|row| (row.turn, row.id));
    tiers.stale.truncate(rows_max);
    Ok(tiers)
}

/// Builds the parameters of [`CLAIMABLE`]. Classes that were not requested get a limit of 0.
fn range_params(scope: &Scope, request: &ClaimRequest, now: i64, rows_max: usize) -> Values {
    let rows_max = i64::try_from(rows_max).unwrap_or(i64::MAX);
    let mut values = Values::default();
    for tier in TIERS {
        let (turn_max, rows_max) = match tier {
            // A lease is valid through its last millisecond.
            WorkState::Processing => (now - 1, rows_max),
            _ if request.stale_only => (now, 0),
            // One row is enough to tell that the range needs promotion.
            WorkState::Delayed => (now, 1),
            _ => (now, rows_max),
        };
        for class in QueueClass::ALL {
            scope.bind(&mut values);
            if tier == WorkState::Ready {
                // Ready rows have no time limit, but a subquery with the same scope.
                scope.bind(&mut values);
            } else {
                values.push(turn_max);
            }
            values.push(if request.classes.contains(class) { rows_max } else { 0 });
        }
    }
    values
}

/// Marks due delayed rows as ready, so that they are claimed by lane ordinal and not by due time.
async fn promote(
    tx: &mut Transaction<'_>,
    due: &BTreeSet<(Scope, QueueClass)>,
    now: Timestamp,
) -> Result<(), sqlx::Error> {
    let sql = tx.connection.engine().unless_mysql(DUE_SQLITE, DUE_MYSQL);
    for (scope, class) in due {
        let mut values = scope.values();
        values.push(*class).push(tx.time(now)).push(DUE_ROWS_MAX);
        let rows = tx.connection.execute(sql, values).await?;
        let rows = i64::try_from(rows).unwrap_or(i64::MAX);
        tx.count_work_items(scope, Some(WorkState::Delayed), WorkState::Ready, rows);
    }
    Ok(())
}

pub(crate) async fn acquire(
    tx: &mut Transaction<'_>,
    grant: LeaseGrant,
    candidates: Vec<Candidate>,
) -> Result<Vec<ClaimedWorkItem>, sqlx::Error> {
    let lease_until = tx.time(grant.now) + grant.lease_duration;
    let matched = ACQUIRE
        .execute(&mut tx.connection, candidates.iter().collect(), |values, row: &Candidate| {
            values.push(row.ordinal).push(lease_until).push(grant.lease);
            values.push(row.state).push(row.turn).push(row.epoch);
            row.scope.bind(values);
            values.push(row.class);
        })
        .await?;
    let acquired = match usize::try_from(matched) {
        Ok(0) => Vec::new(),
        Ok(count) if count == candidates.len() => candidates,
        _ => filter_acquired(tx, grant.lease, candidates).await?,
    };
    // If the token was reused, another claim's rows would read back as ours. The count check catches that.
    check_row_count(matched, acquired.len())?;
    for row in &acquired {
        tx.count_work_items(&row.scope, Some(row.state), WorkState::Processing, 1);
    }
    Ok(acquired.into_iter().map(|row| row.into_claimed(grant)).collect())
}

/// Returns the candidates that this claim won, after another host took some of them.
async fn filter_acquired(
    tx: &mut Transaction<'_>,
    lease: LeaseToken,
    candidates: Vec<Candidate>,
) -> Result<Vec<Candidate>, sqlx::Error> {
    let bind = |values: &mut Values, ordinal: i64| {
        values.push(ordinal).push(lease);
    };
    let ordinals = candidates.iter().map(|row| row.ordinal).collect();
    let acquired = SELECT_ACQUIRED.fetch(&mut tx.connection, ordinals, bind, FromColumns::read).await?;
    let acquired: BTreeSet<i64> = acquired.into_iter().collect();
    Ok(candidates.into_iter().filter(|row| acquired.contains(&row.ordinal)).collect())
}

impl Candidate {
    /// Converts to a claimed item. The lease expiry uses the caller's clock, read before the request.
    fn into_claimed(self, grant: LeaseGrant) -> ClaimedWorkItem {
        ClaimedWorkItem {
            id: self.id,
            event_id: self.event_id,
            work_type: self.scope.work_type,
            namespace: self.namespace,
            generation: self.scope.generation,
            lease: grant.lease,
            epoch: self.epoch + 1,
            lease_until: grant.now + grant.lease_duration,
            attempt: self.attempt + 1,
            failures: self.failures,
            reclaimed: self.state == WorkState::Processing,
            replay: is_replay(self.ordinal),
        }
    }
}
