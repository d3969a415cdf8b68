//! Draining: moves a generation's unfinished WorkItems and pending actions to another generation, or marks them dead.
//!
//! Invariants:
//! - Rows with a valid lease are skipped and finish on their current generation. Rows with an expired lease are
//!   drained. The previous owner then loses its lease immediately if the row is dead, or at the next claim if it moved.
//! - A moved row keeps its lane position, attempt count and failure count. The Event is not modified.
//! - A waiting row moves with its journal. If it is marked dead, its outstanding steps are ended (`runs::wind_down`).
//! - A run that the caller has checked against the new code is replaced only if it is still the same [`RunVersion`].
//! - Each transaction and each call processes a bounded number of rows.
//!
//! Lock order: WorkItem, lane, shard, message.

use forebay_api::DrainOutcome;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{SqlError, Sum, columns, from_row, query, row_struct};

use super::claim::lease_expired;
use super::lane::LaneIds;
use super::promotion;
use super::replay::{self, Replay, ReplayOutcome};
use crate::StoreError;
use crate::compat::ownership;
use crate::handles::Work;
use crate::runs::children;
use crate::transaction::effects::Ending;
use crate::transaction::milestone::Milestone;
use crate::transaction::usage::UsageByTenant;
use crate::transaction::{Scope, Transaction};

/// Maximum number of rows drained per call, which takes a few seconds. The result reports how many remain.
pub const DRAIN_ROWS_MAX: u64 = 20_000;

/// Maximum number of rows per transaction.
const BATCH_ROWS: u32 = 256;

/// The target of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainTarget {
    /// Moves the work to this generation of the same pack.
    Generation(GenerationNumber),
    /// Like `Generation`, but leaves the runs that have steps, so that the caller can check them first.
    WithoutSteps(GenerationNumber),
    /// Marks the work dead. It can still be replayed on the drained generation.
    DeadLetter,
}

impl DrainTarget {
    fn generation(self) -> Option<GenerationNumber> {
        match self {
            Self::Generation(to) | Self::WithoutSteps(to) => Some(to),
            Self::DeadLetter => None,
        }
    }
}

/// An unfinished run, as it was at one time. It changes whenever the run is claimed, starts a step or gets a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunVersion {
    /// The run.
    pub id: WorkItemId,
    /// Its position in the table.
    pub ordinal: i64,
    epoch: u32,
    journal_bytes: u64,
}

from_row!(|row| RunVersion { id, ordinal, epoch, journal_bytes });

/// A batch of WorkItems to drain in one transaction.
#[derive(Debug, Clone)]
struct Drain {
    pack: PackName,
    from: GenerationNumber,
    target: DrainTarget,
    /// Ordinals of the candidates, which are checked again once locked.
    rows: Vec<i64>,
    /// If set, the only candidate must not differ from this.
    version: Option<RunVersion>,
    now: Timestamp,
}

impl Drain {
    fn includes(&self, row: &DrainedItem) -> bool {
        let DrainedItem { id, ordinal, epoch, journal_bytes, .. } = *row;
        (&row.scope.pack, row.scope.generation) == (&self.pack, self.from)
            && self.version.is_none_or(|version| version == RunVersion { id, ordinal, epoch, journal_bytes })
            && (journal_bytes == 0 || !matches!(self.target, DrainTarget::WithoutSteps(_)))
    }
}

impl Work<'_> {
    /// Drains the pending work of generation `from` to `target`.
    pub async fn drain_generation(
        self,
        pack: &PackName,
        from: GenerationNumber,
        target: DrainTarget,
        now: Timestamp,
    ) -> Result<DrainOutcome, StoreError> {
        let mut progress = DrainOutcome::default();
        let mut after = i64::MIN;
        while progress.rows < DRAIN_ROWS_MAX {
            let rows = self.pending_after(pack, from, after).await?;
            let Some(last) = rows.last() else { break };
            after = *last;
            let drain = Drain { pack: pack.clone(), from, target, rows, version: None, now };
            progress.rows += self.store.write("drain", move |tx| Box::pin(apply(tx, drain))).await?;
        }
        self.drain_actions(pack, from, target, now, &mut progress).await?;
        Ok(DrainOutcome { remaining: self.undrained(pack, from).await?, ..progress })
    }

    /// Returns the number of a generation's unfinished WorkItems and pending actions.
    pub async fn undrained(self, pack: &PackName, generation: GenerationNumber) -> Result<u64, StoreError> {
        let Sum(unfinished) = self.store.query_one(query!(UNFINISHED, pack, generation)).await?;
        Ok(unfinished + self.store.query_one::<u64, _>(query!(ACTIONS, pack, generation)).await?)
    }

    /// Returns the number of rows that [`Self::drain_generation`] would drain if none of them were executing.
    pub async fn count_drainable(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        target: DrainTarget,
    ) -> Result<u64, StoreError> {
        let left: u64 = match target {
            DrainTarget::WithoutSteps(_) => self.store.query_one(query!(COUNT_WITH_STEPS, pack, generation)).await?,
            DrainTarget::Generation(_) | DrainTarget::DeadLetter => 0,
        };
        Ok(self.undrained(pack, generation).await?.saturating_sub(left))
    }

    /// Returns up to `limit` unfinished runs of a generation that have steps, by ordinal.
    pub async fn runs_with_steps(
        self,
        pack: &PackName,
        generation: GenerationNumber,
        after: Option<i64>,
        limit: u32,
    ) -> Result<Vec<RunVersion>, StoreError> {
        self.store.query_all(query!(WITH_STEPS, pack, generation, after = after.unwrap_or(i64::MIN), limit)).await
    }

    /// Moves those of `runs` that are not executing, and returns their number.
    ///
    /// They may have made further steps since they were checked. That repeats nothing, because a run that differs from
    /// its own journal fails.
    pub async fn move_runs(
        self,
        pack: &PackName,
        from: GenerationNumber,
        to: GenerationNumber,
        runs: &[RunVersion],
        now: Timestamp,
    ) -> Result<u64, StoreError> {
        let mut moved = 0;
        for batch in runs.chunks(BATCH_ROWS as usize) {
            let rows = batch.iter().map(|run| run.ordinal).collect();
            let drain =
                Drain { pack: pack.clone(), from, target: DrainTarget::Generation(to), rows, version: None, now };
            moved += self.store.write("drain", move |tx| Box::pin(apply(tx, drain))).await?;
        }
        Ok(moved)
    }

    /// Marks a run dead and replays it, in one transaction. A parent that waits for the run then waits for the replay.
    ///
    /// Returns `false` if there is no replay: the run has changed or is executing, or its tenant has reached its quota.
    pub async fn replace_run(
        self,
        pack: &PackName,
        from: GenerationNumber,
        run: RunVersion,
        replay: Replay,
    ) -> Result<bool, StoreError> {
        let target = DrainTarget::DeadLetter;
        let rows = vec![run.ordinal];
        let drain = Drain { pack: pack.clone(), from, target, rows, version: Some(run), now: replay.now };
        self.store.write("replace_run", move |tx| Box::pin(replace(tx, drain, replay))).await
    }

    async fn drain_actions(
        self,
        pack: &PackName,
        from: GenerationNumber,
        target: DrainTarget,
        now: Timestamp,
        progress: &mut DrainOutcome,
    ) -> Result<(), StoreError> {
        let mut after = i64::MIN;
        while progress.rows < DRAIN_ROWS_MAX {
            let page = query!(PENDING_ACTIONS, pack, generation = from, after, limit = BATCH_ROWS);
            let actions: Vec<(i64, MessageId)> = self.store.query(page).await?.all(columns!(ordinal, id))?;
            let Some((last, _)) = actions.last() else { break };
            after = *last;
            let ids: Vec<_> = actions.into_iter().map(|(_, id)| id).collect();
            progress.rows += self
                .store
                .command("drain_actions", ids.clone(), move |messages| {
                    messages.drain(&ids, from, target.generation(), now)
                })
                .await?;
        }
        Ok(())
    }

    /// Returns the next batch of a generation's non-terminal rows. Paging by ordinal makes the drain a single table
    /// scan.
    async fn pending_after(self, pack: &PackName, from: GenerationNumber, after: i64) -> Result<Vec<i64>, StoreError> {
        let Sum(unfinished) = self.store.query_one(query!(UNFINISHED, pack, generation = from)).await?;
        // Check the claim index too, in case the counters are wrong.
        if unfinished == 0 && !self.store.query_one::<bool, _>(query!(HAS_CLAIMABLE, pack, generation = from)).await? {
            return Ok(Vec::new());
        }
        self.store.query_all(query!(PENDING, pack, generation = from, after, limit = BATCH_ROWS)).await
    }
}

/// Counts a generation's non-terminal WorkItems.
const UNFINISHED: &str = "
    SELECT coalesce(sum(count), 0) FROM work_item_counter
    WHERE pack = :pack AND generation = :generation AND state < {done}";

const HAS_CLAIMABLE: &str = "
    SELECT EXISTS (
        SELECT 1 FROM work_item
        WHERE pack = :pack AND work_type IN ({any_work_type}) AND generation = :generation AND state IN ({claimable}))";

const PENDING: &str = "
    SELECT ordinal FROM work_item
    WHERE ordinal > :after AND pack = :pack AND generation = :generation AND state < {done}
    ORDER BY ordinal LIMIT :limit";

const WITH_STEPS: &str = "
    SELECT id, ordinal, epoch, journal_bytes FROM work_item
    WHERE ordinal > :after AND pack = :pack AND generation = :generation AND state < {done} AND journal_bytes > 0
    ORDER BY ordinal LIMIT :limit";

const COUNT_WITH_STEPS: &str = "
    SELECT count(*) FROM work_item
    WHERE pack = :pack AND generation = :generation AND state < {done} AND journal_bytes > 0";

/// `open_action` is the generation of a non-terminal action, and NULL for all other messages.
const ACTIONS: &str = "SELECT count(*) FROM message WHERE action_pack = :pack AND open_action = :generation";

const PENDING_ACTIONS: &str = "
    SELECT ordinal, id FROM message WHERE action_pack = :pack AND open_action = :generation AND ordinal > :after
    ORDER BY ordinal LIMIT :limit";

pub(crate) const LOAD: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, sort_key, route_lane_id, source_lane_id, epoch,
        mirror AS is_mirror, tenant, journal_bytes
    FROM {batch} {join} work_item ON ordinal = :ordinal FOR UPDATE OF work_item";

pub(crate) const MOVE: &str = "
    UPDATE work_item {index:PRIMARY} SET generation = :to
    FROM {batch} WHERE ordinal = :ordinal AND generation = :generation AND state = :state AND epoch = :epoch";

pub(crate) const MARK_DEAD: &str = "
    UPDATE work_item {index:PRIMARY}
    SET state = {dead}, sort_key = lane_ordinal, blockers = 0, route_lane_id = NULL,
        source_lane_id = NULL, lease_token = NULL, projection_active_key = NULL, finished_at = :now,
        failure_class = :class, failure_message = :message
    FROM {batch} WHERE ordinal = :ordinal AND generation = :generation AND state = :state AND epoch = :epoch";

row_struct! {
    /// A locked row to be drained.
    struct DrainedItem {
        ordinal: i64,
        id: WorkItemId,
        scope: Scope,
        state: WorkState,
        sort_key: i64,
        lanes: LaneIds,
        epoch: u32,
        is_mirror: bool,
        tenant: TenantName,
        journal_bytes: u64,
    }
}

/// Drains a batch and returns the number of rows that were still drainable.
async fn apply(tx: &mut Transaction<'_>, drain: Drain) -> Result<u64, SqlError> {
    let rows = load(tx, &drain).await?;
    let count = rows.len() as u64;
    match drain.target {
        DrainTarget::Generation(to) | DrainTarget::WithoutSteps(to) => move_to(tx, rows, to),
        DrainTarget::DeadLetter => mark_dead(tx, rows, "ended as failed", drain.now).await?,
    }
    Ok(count)
}

async fn replace(tx: &mut Transaction<'_>, drain: Drain, request: Replay) -> Result<bool, SqlError> {
    let rows = load(tx, &drain).await?;
    let Some(tenant) = rows.first().map(|row| row.tenant.clone()) else { return Ok(false) };
    let usage = UsageByTenant::load(&mut tx.connection, [&tenant].into_iter()).await?;
    if !tx.tenants.quota(&tenant).admits(usage.get(&tenant)) {
        return Ok(false);
    }
    mark_dead(tx, rows, &format!("replaced by {}", request.child), drain.now).await?;
    let run = request.parent;
    let [ReplayOutcome::Replayed(replay)] = replay::apply(tx, vec![request]).await?[..] else { return Ok(false) };
    children::hand_over(tx, run, replay).await?;
    Ok(true)
}

/// Locks the batch and returns the rows that are still drainable.
async fn load(tx: &mut Transaction<'_>, drain: &Drain) -> Result<Vec<DrainedItem>, SqlError> {
    let lock = drain.rows.iter().map(|&ordinal| query!(LOAD, ordinal));
    let mut rows: Vec<DrainedItem> = tx.connection.query_all(lock).await?;
    let now = tx.time(drain.now).as_millis();
    rows.retain(|row| drain.includes(row) && is_drainable(row.state, row.sort_key, now));
    if drain.target == DrainTarget::DeadLetter {
        let mirrors = rows.iter().filter(|row| row.is_mirror).map(|row| (row.ordinal, row.epoch)).collect();
        let verdicts = ownership::take(tx, mirrors, drain.now).await?;
        rows.retain(|row| verdicts.grants(row.ordinal));
    }
    rows.sort_unstable_by_key(|row| row.ordinal);
    Ok(rows)
}

/// Returns `true` if the row is neither terminal nor under a valid lease at `now`.
fn is_drainable(state: WorkState, sort_key: i64, now: i64) -> bool {
    match state {
        WorkState::Blocked | WorkState::Ready | WorkState::Delayed | WorkState::Waiting => true,
        WorkState::Processing => lease_expired(sort_key, now),
        WorkState::Done | WorkState::Dead => false,
    }
}

fn move_to(tx: &mut Transaction<'_>, rows: Vec<DrainedItem>, to: GenerationNumber) {
    for row in &rows {
        tx.uncount_work_item(&row.scope, row.state, Conclusion::Returned);
        tx.count_work_item(&Scope { generation: to, ..row.scope.clone() }, None, row.state);
    }
    tx.work_changed |= !rows.is_empty();
    tx.connection.buffer_exact(rows.into_iter().map(|DrainedItem { ordinal, scope, state, epoch, .. }| {
        query!(MOVE, ordinal, generation = scope.generation, state, epoch, to)
    }));
}

/// `fate` begins the failure message.
async fn mark_dead(
    tx: &mut Transaction<'_>,
    rows: Vec<DrainedItem>,
    fate: &str,
    now: Timestamp,
) -> Result<(), SqlError> {
    for row in &rows {
        tx.count_work_item(&row.scope, Some(row.state), WorkState::Dead);
        tx.effects.end(row.id, Ending::DeadLettered, now);
        tx.milestones.push((row.id, Milestone::Ended));
    }
    let removed = rows.iter().map(|row| (row.ordinal, row.lanes)).collect();
    tx.connection.buffer_exact(rows.into_iter().map(|DrainedItem { ordinal, scope, state, epoch, .. }| {
        let message = format!("{fate} when an operator drained generation {}", scope.generation);
        query!(
            MARK_DEAD,
            ordinal,
            generation = scope.generation,
            state,
            epoch,
            now,
            class = FailureClass::Host,
            message
        )
    }));
    promotion::leave(tx, removed).await
}
