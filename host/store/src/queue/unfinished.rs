//! Lists the unfinished runs and the pending timers of a generation.
//!
//! `rebind` and `drain` use these lists to move a generation's work to another. Every activation of a generation does
//! that, so this reads only indexes of unfinished rows, and never the table's history.
//!
//! No one index has all unfinished runs, so a list is merged from up to four. A run is *blocked* behind an earlier run
//! of its source or route, *claimable* (ready, delayed or leased), or *waiting* for a step. A run's ordinal is negative
//! for replays and the runs of timers.

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Lock, SqlError, Sum, query, row_struct};

use super::claim::lease_expired;
use super::kinship::Relative;
use crate::StoreError;
use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Work;

/// Number of runs or timers that one transaction changes.
pub(super) const BATCH_ROWS: usize = 256;

// Without `+ 0`, a planner could prefer the order of the primary key, and scan the table.
const CLAIMABLE: &str = "
    SELECT ordinal FROM work_item {indexed_by:work_item_claim}
    WHERE pack = :pack AND work_type IN ({any_work_type}) AND generation = :generation AND state IN ({claimable})
        AND ordinal + 0 > :after
    ORDER BY ordinal + 0 LIMIT :limit";

/// MySQL's claim index covers all states. The other engines have the partial index `work_item_suspended`.
const WAITING: &str = "
    SELECT ordinal FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type IN ({any_work_type}) AND generation = :generation AND state = {waiting}
        AND ordinal + 0 > :after
    ORDER BY ordinal + 0 LIMIT :limit";

/// `waiting_source` and `waiting_route` are generated columns, which are set only while a run is blocked.
const BLOCKED_BY_SOURCE: &str = "
    SELECT ordinal FROM work_item {indexed_by:work_item_waiting_source}
    WHERE waiting_source IS NOT NULL AND pack = :pack AND work_type IN ({any_work_type}) AND generation = :generation
        AND ordinal + 0 > :after
    ORDER BY ordinal + 0 LIMIT :limit";

const BLOCKED_BY_ROUTE: &str = "
    SELECT ordinal FROM work_item {indexed_by:work_item_waiting_route}
    WHERE waiting_route IS NOT NULL AND pack = :pack AND work_type IN ({any_work_type}) AND generation = :generation
        AND ordinal + 0 > :after
    ORDER BY ordinal + 0 LIMIT :limit";

pub(crate) const LOAD: &str = "
    SELECT ordinal, id, event_id, tenant, pack, work_type, generation, state, sort_key, run_after, route_lane_id,
        source_lane_id, epoch, mirror AS is_mirror, journal_bytes, cancellation, origin, seed_key, accounts, tags,
        progress, {kinship}, (SELECT route FROM event WHERE event.id = work_item.event_id) AS route
    FROM {batch} {join} work_item ON ordinal = :ordinal FOR UPDATE OF work_item";

/// Reads the table of counts by state. The codes of all unfinished states are below that of `done`.
const COUNT_RUNS: &str = "
    SELECT coalesce(sum(count), 0) FROM work_item_counter
    WHERE pack = :pack AND generation = :generation AND state < {done}";

/// `open_action` is the generation of an action that is still pending, and NULL for all other messages.
const COUNT_TIMERS: &str = "SELECT count(*) FROM message WHERE action_pack = :pack AND open_action = :generation";

const TIMERS: &str = "
    SELECT ordinal, id, event_id, (SELECT route FROM event WHERE event.id = message.event_id) AS route
    FROM message {indexed_by:message_actions} WHERE action_pack = :pack AND open_action = :generation AND ordinal + 0 > :after
    ORDER BY ordinal + 0 LIMIT :limit";

row_struct! {
    /// A run as it was at one time.
    #[derive(Debug, Clone)]
    pub struct UnfinishedRun {
        pub(super) run: Relative,
        pub(super) tenant: TenantName,
        pub(super) scope: Scope,
        pub(super) origin: RunOrigin,
        /// The due time of a delayed run, or the end of the lease of a processing one.
        pub(super) sort_key: i64,
        pub(super) run_after: Timestamp,
        pub(super) epoch: u32,
        /// Whether an external legacy worker can claim its Event too. It must then be taken from that worker before the
        /// run is ended.
        pub(super) is_mirror: bool,
        pub(super) journal_bytes: u64,
        pub(super) cancellation: Cancellation,
        /// `None` if its Event is missing.
        pub(super) route: Option<RouteName>,
    }
}

row_struct! {
    /// A named timer that has not become a run yet.
    pub(super) struct PendingTimer {
        pub(super) ordinal: i64,
        pub(super) id: MessageId,
        pub(super) event_id: EventId,
        pub(super) route: Option<RouteName>,
    }
}

/// Which runs to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    All,
    /// Leaves out the waiting runs. Those that wait for steps have all started, and no index tells them from those that
    /// gather events, which move when they are claimed.
    Queued,
}

impl UnfinishedRun {
    /// Returns its ID.
    pub fn id(&self) -> WorkItemId {
        self.run.id
    }

    /// Returns `true` if it had neither ended nor left `generation` when it was read.
    pub fn is_unfinished_on(&self, generation: GenerationNumber) -> bool {
        !self.run.state.is_terminal() && self.scope.generation == generation
    }

    /// Returns `true` if it has stored or inherited a step.
    pub fn has_steps(&self) -> bool {
        self.journal_bytes > 0
    }

    /// Returns how far its cancellation has come.
    pub fn cancellation(&self) -> Cancellation {
        self.cancellation
    }

    /// Returns the route, schedule or flow that a generation must have to execute it.
    pub fn entry_point(&self) -> Option<&RouteName> {
        self.route.as_ref()
    }

    /// Returns `true` if it has a valid lease at `now`.
    pub(super) fn is_executing(&self, now: Timestamp) -> bool {
        self.run.state == WorkState::Processing && !lease_expired(self.sort_key, now.as_millis())
    }

    /// Locks the runs with these ordinals, and returns those that have not ended, in order.
    pub(super) async fn lock(tx: &mut Transaction<'_>, ordinals: Vec<i64>) -> Result<Vec<Self>, SqlError> {
        let mut rows: Vec<Self> =
            tx.connection.query_all(ordinals.into_iter().map(|ordinal| query!(LOAD, ordinal))).await?;
        rows.retain(|row| !row.run.state.is_terminal());
        rows.sort_unstable_by_key(|row| row.run.ordinal);
        Ok(rows)
    }
}

impl Work<'_> {
    /// Returns the number of a generation's unfinished runs and pending timers.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn undrained(self, pack: &PackName, generation: GenerationNumber) -> Result<u64, StoreError> {
        // Between two reads, a timer can become a run, and the last run can set a timer and end. Counting the runs both
        // before and after the timers misses neither.
        let Sum(before) = self.store.query_one(query!(COUNT_RUNS, pack, generation)).await?;
        let timers: u64 = self.store.query_one(query!(COUNT_TIMERS, pack, generation)).await?;
        let Sum(after) = self.store.query_one(query!(COUNT_RUNS, pack, generation)).await?;
        Ok(before.max(after) + timers)
    }

    /// Returns the positions of up to `limit` unfinished runs of a generation that follow `after`, in order.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn unfinished_positions(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        after: Option<i64>,
        limit: usize,
    ) -> Result<Vec<i64>, StoreError> {
        self.ordinals(pack, generation, Selection::All, after.unwrap_or(i64::MIN), limit).await
    }

    /// Reads the runs at these positions. Some may have ended since they were listed.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn runs_at(self, positions: &[i64]) -> Result<Vec<UnfinishedRun>, StoreError> {
        let lookups = Vec::from_iter(positions.iter().map(|&ordinal| query!(LOAD, ordinal).with_lock(Lock::None)));
        self.store.query_all(lookups).await
    }

    pub(super) async fn ordinals(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        selection: Selection,
        after: i64,
        limit: usize,
    ) -> Result<Vec<i64>, StoreError> {
        // In the order of a run's life, so that one that advances meanwhile is still found.
        let mut queries = vec![
            query!(BLOCKED_BY_SOURCE, pack, generation, after, limit),
            query!(BLOCKED_BY_ROUTE, pack, generation, after, limit),
            query!(CLAIMABLE, pack, generation, after, limit),
        ];
        if selection == Selection::All {
            queries.push(query!(WAITING, pack, generation, after, limit));
        }
        let mut ordinals: Vec<i64> = self.store.query_all(queries).await?;
        ordinals.sort_unstable();
        ordinals.dedup();
        ordinals.truncate(limit);
        Ok(ordinals)
    }

    pub(super) async fn pending_timers(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        after: i64,
        limit: usize,
    ) -> Result<Vec<PendingTimer>, StoreError> {
        self.store.query_all(query!(TIMERS, pack, generation, after, limit)).await
    }
}
