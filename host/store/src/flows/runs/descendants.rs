//! Counts and cancels the unfinished descendants of a chain. A run's `shielded_depth` is the number of
//! its ancestors for which it is part of a compensation, and which can therefore cancel it only by force.
//!
//! An ordinary cancellation is only requested of a run that has something to undo, which then goes on in order to
//! compensate. A forced one ends it at once.
//!
//! The descendants are one range of the index `work_item_descendants`, which is sorted by ancestry, so that a parent
//! precedes its children. Nothing here depends on the finished runs in between, which retention may have deleted.
//!
//! A cancellation works in pages. Until the range has nothing left for it, it is a *wind-down*: a row of the table
//! `wind_down`, from which any host continues. Meanwhile the range cannot grow: a descendant that starts another is
//! cancelled, together with that one, in the same transaction. It also cancels the pending [`timers`] of the chain and
//! its descendants, each of which would start a run that joins the range.

use std::collections::BTreeSet;
use std::ops::Range;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadBatch, SqlError, columns, query, row_struct};

use super::cancel;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::{Ending, WindDown};
use crate::flows::cancelled_chains::CancelMode;
use crate::flows::timers;
use crate::queue::kinship::{Kinship, Relative};

const COUNT: &str = "
    SELECT count(*) FROM work_item {indexed_by:work_item_descendants} WHERE live_ancestry >= :start AND live_ancestry < :end";

/// Selects a page of the descendants in a `Reach`. A run that has been cancelled no longer matches, so each page can
/// start at the beginning of the range. `live_ancestry` is the ancestry of an unfinished run, and otherwise NULL.
const AFFECTED: &str = "
    SELECT id, parent_id FROM work_item {indexed_by:work_item_descendants}
    WHERE live_ancestry >= :start AND live_ancestry < :end AND cancellation <= :cancellation AND shielded_depth < :depth
    ORDER BY live_ancestry LIMIT :limit";

/// This is one statement. Between two statements, a timer could become a run, or a run could set a timer and end, and
/// both would miss it.
const REMAINING: &str = "
    SELECT EXISTS (SELECT 1 FROM work_item {indexed_by:work_item_descendants}
            WHERE live_ancestry >= :start AND live_ancestry < :end AND cancellation <= :cancellation
                AND shielded_depth < :depth) AS has_runs,
        EXISTS (SELECT 1 FROM timer {indexed_by:timer_ancestry}
            WHERE ancestry >= :start AND ancestry < :end AND shielded_depth < :depth) AS has_timers";

const TRY_LOCK: &str = "
    SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR UPDATE OF work_item SKIP LOCKED";

const WIND_DOWNS: &str = "SELECT work_item_id, cause FROM {batch} {join} wind_down ON work_item_id = :chain";

row_struct! {
    /// What a cancellation has yet to reach.
    struct Remaining {
        has_runs: bool,
        has_timers: bool,
    }
}

/// The descendants of a chain that a cancellation would change.
struct Reach {
    /// What their ancestries begin with.
    ancestry: Ancestry,
    /// The furthest that their own cancellations have come.
    cancellation: Cancellation,
    /// What their `shielded_depth` is less than.
    depth: u32,
}

impl Reach {
    fn new(run: &Relative, mode: CancelMode) -> Self {
        let ancestry = run.child_ancestry();
        let (cancellation, depth) = match mode {
            // This leaves out the runs that are cancelling already, and the compensations of this chain or of its
            // descendants.
            CancelMode::Compensate => (Cancellation::None, ancestry.chains().len() as u32),
            // Force reaches both of those too.
            CancelMode::Force => (Cancellation::Requested, u32::MAX),
        };
        Self { ancestry, cancellation, depth }
    }

    fn runs(&self, limit: usize) -> Query {
        let Range { start, end } = self.ancestry.key_range();
        query!(AFFECTED, start, end, cancellation = self.cancellation, depth = self.depth, limit)
    }

    fn remaining(&self) -> Query {
        let Range { start, end } = self.ancestry.key_range();
        query!(REMAINING, start, end, cancellation = self.cancellation, depth = self.depth)
    }
}

/// Returns the number of unfinished descendants in a family. That number is limited, and is checked when a child is
/// started.
pub(super) async fn count(tx: &mut Transaction<'_>, family: WorkItemId) -> Result<u32, SqlError> {
    let Range { start, end } = Ancestry::default().below(family).key_range();
    tx.connection.query_one(query!(COUNT, start, end)).await
}

/// Begins to cancel the descendants of the chains of these locked runs. Returns those of the runs that have any.
///
/// `cancelled` has the chains whose own run has been cancelled, as opposed to having ended before. A chain whose only
/// descendants are pending timers counts only if it is among them. Otherwise, an operator who cancels all results of a
/// search would remove the timers of runs that have succeeded.
pub(super) async fn begin(
    tx: &mut Transaction<'_>,
    runs: Vec<&Relative>,
    cancelled: &BTreeSet<WorkItemId>,
    mode: CancelMode,
    now: Timestamp,
) -> Result<BTreeSet<WorkItemId>, SqlError> {
    let mut reads = ReadBatch::default();
    let probes = Vec::from_iter(runs.iter().map(|run| reads.add(Reach::new(run, mode).remaining())));
    let results = reads.fetch(&mut tx.connection).await?;
    let mut ancestors = BTreeSet::new();
    for (run, probe) in runs.into_iter().zip(probes) {
        let found: Vec<Remaining> = results.read(probe)?;
        if found.iter().any(|found| found.has_runs || found.has_timers && cancelled.contains(&run.chain())) {
            // The transaction carries out its `effects` after all its requests, if `touch` has marked that there are
            // any.
            ancestors.insert(run.id);
            tx.effects.wind_downs.push(pending(run.chain(), mode));
            tx.effects.touch(now);
        }
    }
    Ok(ancestors)
}

/// Takes the cancellations of descendants out of the transaction's wind-downs, and returns their chains and modes.
///
/// The other wind-downs end the outstanding steps of one run, and are left to the module `wind_down`.
pub(super) fn take_cancellations(tx: &mut Transaction<'_>) -> Vec<(WorkItemId, CancelMode)> {
    let taken = tx.effects.wind_downs.extract_if(.., |wind_down| mode_of(wind_down.cause).is_some());
    taken.filter_map(|wind_down| Some((wind_down.run, mode_of(wind_down.cause)?))).collect()
}

/// Cancels a page of descendants. The cancellations that have more to do return to the transaction's wind-downs.
pub(super) async fn advance(
    tx: &mut Transaction<'_>,
    cancellations: Vec<(WorkItemId, CancelMode)>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let chains = Relative::load(&mut tx.connection, cancellations.iter().map(|(chain, _)| *chain).collect()).await?;
    let limit = WindDown::PAGE_STEPS.div_ceil(cancellations.len().max(1));
    for (chain, mode) in cancellations {
        // A chain's first run is retained while it has unfinished descendants.
        let Some(first) = chains.get(&chain) else { continue };
        let reach = Reach::new(first, mode);
        let page: Vec<(WorkItemId, Option<WorkItemId>)> =
            tx.connection.query(reach.runs(limit)).await?.all(columns!(id, parent_id))?;
        // Locked children are skipped, and left for a later page. The holder of a child's lock may be waiting for its
        // parent, which this transaction holds, so waiting for it could deadlock.
        let locks = Vec::from_iter(page.iter().map(|&(id, _)| query!(TRY_LOCK, id)));
        let locked = BTreeSet::from_iter(tx.connection.query_all::<WorkItemId, _>(locks).await?);
        let mut ready = Vec::new();
        let mut postponed = BTreeSet::new();
        for (id, parent) in page {
            // A parent must know of its own cancellation when it learns of its child's. A child is therefore skipped if
            // its parent was.
            if locked.contains(&id) && parent.is_none_or(|parent| !postponed.contains(&parent)) {
                ready.push(id);
            } else {
                postponed.insert(id);
            }
        }
        let mut has_progressed = !ready.is_empty();
        cancel::apply(tx, ready, mode, now).await?;
        has_progressed |= timers::cancel_below(tx, &reach.ancestry, reach.depth, limit, now).await?;
        // Even a short page need not be the last, because one of its runs may have started a child before it was
        // locked.
        let rest: Remaining = tx.connection.query_one(reach.remaining()).await?;
        if rest.has_runs || rest.has_timers {
            // Without progress, `next_step` is set to the end. Such a wind-down is visited again after a pause, instead
            // of at once.
            tx.effects.wind_downs.push(WindDown { next_step: u32::from(!has_progressed), ..pending(chain, mode) });
        }
    }
    Ok(())
}

/// Cancels those of some locked runs that a cancellation under way has yet to reach.
///
/// This is called when runs have just started children, and is what keeps the range from growing. A cancellation is
/// under way if an ancestor has a wind-down for it, either in the table or in this transaction.
pub(super) async fn cancel_growth(
    tx: &mut Transaction<'_>,
    runs: Vec<(WorkItemId, Kinship)>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let chains = BTreeSet::from_iter(runs.iter().flat_map(|(_, kinship)| kinship.ancestors().iter().copied()));
    let rows = tx.connection.query(chains.into_iter().map(|chain| query!(WIND_DOWNS, chain))).await?;
    let mut under_way = BTreeSet::<(WorkItemId, Ending)>::from_iter(rows.all(columns!(work_item_id, cause))?);
    under_way.extend(tx.effects.wind_downs.iter().map(|wind_down| (wind_down.run, wind_down.cause)));
    for mode in [CancelMode::Force, CancelMode::Compensate] {
        let mut cancelled = Vec::new();
        for (id, kinship) in &runs {
            // The first `shielded_depth` ancestors can cancel the run only by force.
            let spared = if mode == CancelMode::Compensate { kinship.shielded_depth as usize } else { 0 };
            if kinship.ancestors().iter().skip(spared).any(|chain| under_way.contains(&(*chain, cause_of(mode)))) {
                cancelled.push(*id);
            }
        }
        if !cancelled.is_empty() {
            cancel::apply(tx, cancelled, mode, now).await?;
        }
    }
    Ok(())
}

/// Returns the wind-down that stands for the cancellation of a chain's descendants. Other wind-downs visit a range of
/// steps. This one has no steps, so `0..1` merely says that there is more to do.
fn pending(chain: WorkItemId, mode: CancelMode) -> WindDown {
    WindDown { run: chain, cause: cause_of(mode), next_step: 0, end_step: 1, has_skipped: false }
}

fn cause_of(mode: CancelMode) -> Ending {
    match mode {
        CancelMode::Compensate => Ending::DescendantsCancelled,
        CancelMode::Force => Ending::DescendantsForced,
    }
}

fn mode_of(cause: Ending) -> Option<CancelMode> {
    [CancelMode::Compensate, CancelMode::Force].into_iter().find(|mode| cause_of(*mode) == cause)
}
