//! Looks after the *held* steps, whose messages are `uncertain` until somebody resolves them.
//!
//! A held step is in no shard's queue, unless its lane is ordered, so no shard's owner acts on it. Every host cycles
//! through the held messages instead. It ends the steps that have expired, reports the runs of the others, and lets the
//! next tick of a schedule pass a run that waits for one.
//!
//! A run that a tick has passed is *overtaken*. It has left its ordering lane, so `finalize` keeps its change to the
//! source's state only if that undoes none of a later tick. `flows::passed_runs` keeps them from repeating each other's
//! writes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_core::model::connection::StorageScope;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::lane::LaneIds;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::step::StepTag;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{SqlError, query, row_struct};

use super::stuck::{Cause, StuckRequest};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::flows::passed_runs;
use crate::handles::Watchdog;
use crate::queue::promotion;

/// Number of messages that one call reads.
const PAGE_ROWS: usize = 256;

const HELD: &str = "
    SELECT id, ordinal, created_at, work_item_id, step, failed_attempts, expire_at, failing_since IS NOT NULL AS is_listed
    FROM message {indexed_by:message_by_state}
    WHERE state = {message_uncertain} AND created_at >= :created_at AND (created_at > :created_at OR ordinal > :ordinal)
    ORDER BY created_at, ordinal LIMIT :limit";

const WAITERS: &str = "
    SELECT id, route_lane_id, source_lane_id, CASE WHEN {is_awaited} THEN parent_id END AS awaited_by
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND state < {done}";

/// Selects the runs of schedules behind which a tick waits. The name of a schedule is both the route and the source key
/// of its runs, and `coalesces` has it for a tick.
const AHEAD_OF_TICKS: &str = "
    SELECT work_item.id, lane.tenant, lane.pack, lane.lane_scope, lane.`key` AS schedule_name
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id AND work_item.route_lane_id IS NULL
        AND work_item.origin NOT IN ({origin_route}, {origin_app}, {origin_child}, {origin_connection})
    {join} event {index:event_id} ON event.id = work_item.event_id
    {join} lane {index:PRIMARY} ON lane.id = work_item.source_lane_id
    WHERE lane.`key` = coalesce(event.chain_route, event.route)
        AND (SELECT blocked.ordinal FROM work_item AS blocked {index:work_item_waiting_source}
            WHERE blocked.waiting_source = lane.id AND blocked.coalesces = lane.`key` LIMIT 1) IS NOT NULL";

const LOCK: &str = "
    SELECT id, ordinal, state, route_lane_id, source_lane_id
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item";

const OVERTAKE: &str = "
    UPDATE work_item {index:PRIMARY} SET source_lane_id = NULL, is_skipped = 1, superseded_by = :marker
    FROM {batch} WHERE ordinal = :ordinal AND state = {waiting}";

row_struct! {
    struct HeldMessage {
        id: MessageId,
        ordinal: i64,
        created_at: Timestamp,
        work_item_id: Option<WorkItemId>,
        step: Option<StepTag>,
        failed_attempts: u32,
        expire_at: Option<Timestamp>,
        /// Whether it is in the index of stuck requests. An earlier release did not put it there.
        is_listed: bool,
    }
}

row_struct! {
    /// An unfinished run that waits for a request, either its own or that of a descendant.
    pub(super) struct Waiter {
        id: WorkItemId,
        pub(super) lanes: LaneIds,
        /// Its parent, if that waits for it.
        pub(super) awaited_by: Option<WorkItemId>,
    }
}

row_struct! {
    struct RunAheadOfTick {
        id: WorkItemId,
        tenant: TenantName,
        pack: PackName,
        lane_scope: StorageScope,
        schedule_name: String,
    }
}

row_struct! {
    struct LockedRun {
        id: WorkItemId,
        ordinal: i64,
        state: WorkState,
        lanes: LaneIds,
    }
}

impl Watchdog<'_> {
    /// Looks after a page of the held steps. `now` must certainly have been reached.
    ///
    /// Returns the `after` of the next page, or `None` if this was the last.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn review_holds(
        self,
        after: Option<(Timestamp, i64)>,
        now: Timestamp,
    ) -> Result<Option<(Timestamp, i64)>, StoreError> {
        let (created_at, ordinal) = after.unwrap_or((Timestamp::default(), -1));
        let page: Vec<HeldMessage> = self.store.query_all(query!(HELD, created_at, ordinal, limit = PAGE_ROWS)).await?;
        let mut changing = Vec::new();
        let mut stuck = Vec::new();
        for message in &page {
            let (Some(step), Some(run)) = (message.step, message.work_item_id) else { continue };
            let has_expired = message.expire_at.is_some_and(|expire_at| expire_at <= now);
            if has_expired || !message.is_listed {
                changing.push(message.id);
            }
            if !has_expired {
                let cause = Cause::Uncertain { attempt: message.failed_attempts };
                stuck.push(StuckRequest { message: message.id, run, number: step.number, cause });
            }
        }
        // While all work is on hold, as after a restore, nothing expires or starts.
        if !self.store.tenants().directory().is_on_hold() {
            self.update_holds(changing, now).await?;
            self.let_ticks_pass(stuck.iter().map(|request| request.run).collect()).await?;
        }
        self.notify(stuck, now).await?;
        Ok(page.get(PAGE_ROWS - 1).map(|last| (last.created_at, last.ordinal)))
    }

    async fn update_holds(self, ids: Vec<MessageId>, now: Timestamp) -> Result<(), StoreError> {
        if ids.is_empty() {
            return Ok(());
        }
        self.store
            .command("review_holds", ids.clone(), move |messages| {
                for &id in &ids {
                    messages.review_hold(id, now);
                }
            })
            .await
    }

    async fn let_ticks_pass(self, held: BTreeSet<WorkItemId>) -> Result<(), StoreError> {
        let mut waiters = self.waiters(held).await?;
        waiters.retain(|_, waiter| waiter.lanes.source.is_some());
        if waiters.is_empty() {
            return Ok(());
        }
        let lookups = Vec::from_iter(waiters.keys().map(|&id| query!(AHEAD_OF_TICKS, id)));
        let runs: Vec<RunAheadOfTick> = self.store.query_all(lookups).await?;
        if runs.is_empty() {
            return Ok(());
        }
        let markers = BTreeMap::from_iter(
            runs.into_iter()
                .map(|run| (run.id, passed_runs::marker(&run.tenant, &run.pack, &run.lane_scope, &run.schedule_name))),
        );
        self.store.write("let_ticks_pass", move |tx| Box::pin(overtake(tx, markers))).await
    }

    /// Returns `runs`, and the ancestors that wait for them.
    pub(super) async fn waiters(
        self,
        mut runs: BTreeSet<WorkItemId>,
    ) -> Result<HashMap<WorkItemId, Waiter>, StoreError> {
        let mut waiters = HashMap::new();
        while !runs.is_empty() {
            let lookups = Vec::from_iter(runs.iter().map(|&id| query!(WAITERS, id)));
            let found: Vec<Waiter> = self.store.query_all(lookups).await?;
            runs = found.iter().filter_map(|waiter| waiter.awaited_by).collect();
            waiters.extend(found.into_iter().map(|waiter| (waiter.id, waiter)));
            runs.retain(|id| !waiters.contains_key(id));
        }
        Ok(waiters)
    }
}

/// Takes runs out of their ordering lanes if they are still waiting. `markers` has the marker of each one's schedule.
async fn overtake(tx: &mut Transaction<'_>, markers: BTreeMap<WorkItemId, WorkItemId>) -> Result<(), SqlError> {
    let lookups = Vec::from_iter(markers.keys().map(|&id| query!(LOCK, id)));
    let mut runs: Vec<LockedRun> = tx.connection.query_all(lookups).await?;
    runs.retain(|run| run.state == WorkState::Waiting && !run.lanes.is_empty());
    tx.connection
        .buffer_exact(runs.iter().map(|run| query!(OVERTAKE, ordinal = run.ordinal, marker = markers[&run.id])));
    promotion::leave(tx, runs.into_iter().map(|run| (run.ordinal, run.lanes)).collect()).await
}
