//! The rows that a claim reads before it leases them, and the statements that read them.
//!
//! `claiming` and `fairness` choose among these *candidates*. They read the index by [`Range`], which is one pack, work
//! type, generation and queue class. `sort_key` is the queue position of a ready row, the due time of a delayed one,
//! and the lease expiry of a processing one. `ready_tenant` is the tenant of a ready row, and otherwise empty.
//!
//! The statements repeat `state IN ({claimable})`, which lets the planner use the partial index `work_item_claim`.
//! Their subquery reads the item's ordering lane without locking it. `lane_ordinal` is the item's position there.
//!
//! The items of a projection have a `projection_key`, and only the active one has a `projection_active_key`. The
//! statements check those columns, so that the queued item is never claimed.

use forebay_core::model::account::AccountStamp;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lane::LaneIds;
use forebay_core::model::names::TenantName;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Engine, Query, query, row_struct};

use crate::commit::transaction::{Scope, Transaction};

/// Defines a statement that every claim executes for each of its ranges, and a second form for all ranges at once.
///
/// That form is for PostgreSQL, where starting a statement costs more than these seeks. SQLite would need another call of
/// its thread for it, and not every server of the MySQL family locks the rows of a derived table.
macro_rules! for_each_range {
    ($(#[$documentation:meta])* $one:ident, $all:ident = $text:literal) => {
        $(#[$documentation])*
        pub(crate) const $one: &str = $text;
        const $all: &str = concat!($text, " {union_all}");
    };
}

/// Makes a delayed item a candidate among the ready ones.
const MAKE_READY: &str = "
    UPDATE work_item {index:PRIMARY} SET state = {ready}, sort_key = lane_ordinal
    FROM {batch} WHERE ordinal = :ordinal AND state = {delayed} AND generation = :generation AND epoch = :epoch";

for_each_range! {
    /// Selects a range's earliest lease expiry, its earliest due time, and its last tenant with ready rows.
    BOUNDS, BOUNDS_OF_ALL = "
    SELECT :position AS range_position,
        (SELECT {min}(sort_key) FROM work_item {index:work_item_claim}
        WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
            AND state IN ({claimable}) AND state = {processing} AND ready_tenant = '') AS expires_at,
        (SELECT {min}(sort_key) FROM work_item {index:work_item_claim}
        WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
            AND state IN ({claimable}) AND state = {delayed} AND ready_tenant = '') AS due_at,
        (SELECT {max}(ready_tenant) FROM work_item {index:work_item_claim}
        WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
            AND state IN ({claimable}) AND state = {ready}) AS last_tenant"
}

for_each_range! {
    /// Locks the first ready rows of a range.
    READY, READY_OF_ALL = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, queue_class AS class, state, sort_key, run_after,
        created_at, epoch, attempt, failures, journal_bytes, cancellation, mirror AS is_mirror, route_lane_id,
        source_lane_id, origin, seed_key, accounts, crashes, {is_outdated} AS is_outdated,
    source_rules IS NOT NULL AS has_rules,
        (SELECT lane.last_ordinal - lane_ordinal FROM lane WHERE lane.id = coalesce(route_lane_id, source_lane_id)
            AND lane.kind <> {projection_lane} AND coalesces IS NULL AND mirror = 0) AS distance_to_tail
    FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state IN ({claimable}) AND state = {ready}
        AND (projection_key IS NULL OR projection_active_key IS NOT NULL)
    ORDER BY ready_tenant, sort_key, run_after, created_at, id LIMIT :limit FOR UPDATE SKIP LOCKED"
}

/// Locks the first ready rows of one tenant. If the order named `ready_tenant`, MariaDB would sort, and so lock, all of
/// the tenant's rows.
pub(crate) const READY_OF_TENANT: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, queue_class AS class, state, sort_key, run_after,
        created_at, epoch, attempt, failures, journal_bytes, cancellation, mirror AS is_mirror, route_lane_id,
        source_lane_id, origin, seed_key, accounts, crashes, {is_outdated} AS is_outdated,
    source_rules IS NOT NULL AS has_rules,
        (SELECT lane.last_ordinal - lane_ordinal FROM lane WHERE lane.id = coalesce(route_lane_id, source_lane_id)
            AND lane.kind <> {projection_lane} AND coalesces IS NULL AND mirror = 0) AS distance_to_tail
    FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state IN ({claimable}) AND state = {ready} AND ready_tenant = :tenant
        AND (projection_key IS NULL OR projection_active_key IS NOT NULL)
    ORDER BY sort_key, run_after, created_at, id LIMIT :limit FOR UPDATE SKIP LOCKED";

/// Locks the first delayed or processing rows whose delay or lease ends no later than `until`.
pub(crate) const EXPIRED: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, queue_class AS class, state, sort_key, run_after,
        created_at, epoch, attempt, failures, journal_bytes, cancellation, mirror AS is_mirror, route_lane_id,
        source_lane_id, origin, seed_key, accounts, crashes, {is_outdated} AS is_outdated,
    source_rules IS NOT NULL AS has_rules,
        (SELECT lane.last_ordinal - lane_ordinal FROM lane WHERE lane.id = coalesce(route_lane_id, source_lane_id)
            AND lane.kind <> {projection_lane} AND coalesces IS NULL AND mirror = 0) AS distance_to_tail
    FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state IN ({claimable}) AND state = :state AND ready_tenant = '' AND sort_key <= :until
        AND (projection_key IS NULL OR projection_active_key IS NOT NULL)
    ORDER BY sort_key, run_after, created_at, id LIMIT :limit FOR UPDATE SKIP LOCKED";

/// Locks one row in any state.
pub(crate) const BY_ID: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, queue_class AS class, state, sort_key, run_after,
        created_at, epoch, attempt, failures, journal_bytes, cancellation, mirror AS is_mirror, route_lane_id,
        source_lane_id, origin, seed_key, accounts, crashes, {is_outdated} AS is_outdated,
    source_rules IS NOT NULL AS has_rules,
        (SELECT lane.last_ordinal - lane_ordinal FROM lane WHERE lane.id = coalesce(route_lane_id, source_lane_id)
            AND lane.kind <> {projection_lane} AND coalesces IS NULL AND mirror = 0) AS distance_to_tail
    FROM work_item
    WHERE id = :id AND work_type IN ({any_work_type}) AND (projection_key IS NULL OR projection_active_key IS NOT NULL)
    FOR UPDATE";

/// Selects the tenant of each ready row that sorts after a given tenant.
pub(crate) const TENANTS_AFTER: &str = "
    SELECT ready_tenant FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state IN ({claimable}) AND state = {ready} AND ready_tenant > :tenant
    ORDER BY ready_tenant LIMIT :limit";

/// A part of the claim index that is sorted in claim order for each state.
#[derive(Debug, Clone)]
pub(super) struct Range {
    pub(super) scope: Scope,
    pub(super) class: QueueClass,
}

impl Range {
    /// The row of the result repeats `position`.
    pub(super) fn bounds(&self, engine: Engine, position: usize) -> Query {
        let Self { scope: Scope { ref pack, work_type, generation }, class } = *self;
        if engine == Engine::Postgres {
            return query!(BOUNDS_OF_ALL, pack, work_type, generation, class, position);
        }
        query!(BOUNDS, pack, work_type, generation, class, position)
    }

    pub(super) fn lock_ready(&self, engine: Engine, limit: usize) -> Query {
        let Self { scope: Scope { ref pack, work_type, generation }, class } = *self;
        if engine == Engine::Postgres {
            return query!(READY_OF_ALL, pack, work_type, generation, class, limit);
        }
        query!(READY, pack, work_type, generation, class, limit)
    }

    pub(super) fn contains(&self, row: &Candidate) -> bool {
        self.class == row.class && self.scope == row.scope
    }

    pub(super) fn lock_ready_of(&self, tenant: &TenantName, limit: usize) -> Query {
        let Scope { ref pack, work_type, generation } = self.scope;
        query!(READY_OF_TENANT, pack, work_type, generation, class = self.class, tenant, limit)
    }

    pub(super) fn lock_expired(&self, state: WorkState, until: i64, limit: usize) -> Query {
        let Scope { ref pack, work_type, generation } = self.scope;
        query!(EXPIRED, pack, work_type, generation, class = self.class, state, until, limit)
    }

    pub(super) fn tenants_after(&self, tenant: &TenantName, limit: usize) -> Query {
        let Scope { ref pack, work_type, generation } = self.scope;
        query!(TENANTS_AFTER, pack, work_type, generation, class = self.class, tenant, limit)
    }
}

row_struct! {
    /// A delayed WorkItem that is to become ready.
    pub(super) struct DelayedRow {
        ordinal: i64,
        epoch: u32,
        scope: Scope,
    }
}

/// Makes delayed rows ready. They are then claimed by lane ordinal, which approximates their order of arrival, and not
/// by due time.
pub(super) fn make_ready(tx: &mut Transaction<'_>, rows: Vec<DelayedRow>) {
    for row in &rows {
        tx.count_work_item(&row.scope, Some(WorkState::Delayed), WorkState::Ready);
    }
    tx.connection.buffer_exact(
        rows.into_iter().map(|DelayedRow { ordinal, epoch, scope }| {
            query!(MAKE_READY, ordinal, generation = scope.generation, epoch)
        }),
    );
}

row_struct! {
    /// A row that may be claimable.
    #[derive(Clone)]
    pub(crate) struct Candidate {
        pub(crate) ordinal: i64,
        pub(crate) id: WorkItemId,
        pub(crate) event_id: EventId,
        pub(crate) tenant: TenantName,
        pub(crate) scope: Scope,
        pub(crate) class: QueueClass,
        pub(crate) state: WorkState,
        pub(crate) sort_key: i64,
        run_after: Timestamp,
        pub(super) created_at: Timestamp,
        pub(crate) epoch: u32,
        pub(crate) attempt: u32,
        pub(crate) failures: u32,
        /// Number of consecutive executions that have ended with an expired lease, as when the host has died.
        pub(crate) crashes: u32,
        pub(crate) origin: RunOrigin,
        /// Number of the secret key from which the run's random values derive.
        pub(crate) seed_key: u32,
        /// The tenant's accounts at providers under which the run began.
        pub(crate) accounts: AccountStamp,
        /// Whether its generation is no longer the active one, and the pack moves unstarted runs to that.
        pub(crate) is_outdated: bool,
        /// Whether it has a `collect` or `when_running`, and has not started (see `collecting`).
        pub(super) has_rules: bool,
        pub(crate) journal_bytes: u64,
        pub(crate) cancellation: Cancellation,
        /// Whether it is a mirror. The claim must then win the Event first (see `compat`).
        pub(crate) is_mirror: bool,
        pub(crate) lanes: LaneIds,
        /// Positive if a later item was appended to its ordering lane. The executor may then run a *streak*: several
        /// items of the lane that finish in one commit, of which only the first is claimed.
        ///
        /// `None` if the item cannot be part of one. It has no lane, or is a mirror, whose Event only a claim can win.
        /// Or it coalesces or belongs to a projection, where all but the latest waiting item are to be skipped.
        pub(super) distance_to_tail: Option<i64>,
    }
}

impl Candidate {
    /// Returns the key of the claim order.
    pub(super) fn order(&self) -> (i64, Timestamp, Timestamp, WorkItemId) {
        (self.sort_key, self.run_after, self.created_at, self.id)
    }
}
