//! Reads what a replay must know about the writes in a journal: those that it could repeat, and whether the run
//! has undone them.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::ids::WorkItemId;
use forebay_sql::{Connection, ReadBatch, SqlError, columns, query, row_struct};

use super::ReplayOutcome;

/// `{has_written}` matches the writes that have succeeded or may have, and the starts of child runs.
const FIRST_WRITES: &str = "
    SELECT work_item_id, number FROM step WHERE work_item_id = :id AND number >= :start AND {has_written}
    ORDER BY number LIMIT 1 {union_all}";

const PREDECESSORS: &str = "
    SELECT id, replay_of FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND replay_of IS NOT NULL";

const PRUNED: &str = "SELECT id FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND journal_pruned = 1";

/// The steps of a compensation are *shielded*.
const COMPENSATION: &str = "
    SELECT work_item_id,
        min(CASE WHEN is_shielded = 0 AND {has_written} THEN number END) AS first_write,
        max(CASE WHEN is_shielded = 0 AND kind <> {step_timer} THEN number END) AS last_ordinary,
        max(CASE WHEN is_shielded = 1 AND is_write = 1 AND {step_status} < 400 THEN number END) AS last_undo,
        max(CASE WHEN is_shielded = 1 AND is_write = 1 AND coalesce({step_status}, 400) >= 400 THEN number END)
            AS last_failed_undo
    FROM step WHERE work_item_id = :id GROUP BY work_item_id {union_all}";

row_struct! {
    /// The numbers of the steps that show how a journal ends.
    struct Ending {
        work_item_id: WorkItemId,
        first_write: Option<u32>,
        last_ordinary: Option<u32>,
        last_undo: Option<u32>,
        last_failed_undo: Option<u32>,
    }
}

impl Ending {
    /// Returns `true` if the run has written, and has ended with a compensation that has succeeded. A replay should go
    /// on with one that has failed.
    fn is_compensated(&self) -> bool {
        self.first_write.is_some() && self.last_undo > self.last_ordinary && self.last_failed_undo < self.last_ordinary
    }
}

/// Returns those of `runs` that have ended by undoing their writes.
pub(super) async fn compensated(
    connection: &mut Connection<'_>,
    runs: Vec<WorkItemId>,
) -> Result<Vec<WorkItemId>, SqlError> {
    let endings: Vec<Ending> = connection.query_all(runs.into_iter().map(|id| query!(COMPENSATION, id))).await?;
    Ok(endings.into_iter().filter(Ending::is_compensated).map(|ending| ending.work_item_id).collect())
}

/// Returns the refusal for each of `runs` that has written from the given step on, or may have because its journal is
/// pruned. A run may itself be a replay that has ended before it came to such a step, and then lacks that step. The
/// search therefore goes on through its *predecessors*: the run that it replays, the run that this one replays, and so
/// on.
pub(super) async fn first_writes(
    connection: &mut Connection<'_>,
    runs: BTreeMap<WorkItemId, u32>,
) -> Result<HashMap<WorkItemId, ReplayOutcome>, SqlError> {
    let mut found = HashMap::new();
    // Pairs of a run, and the one of its predecessors that is looked at next.
    let mut pending = Vec::from_iter(runs.keys().map(|&run| (run, run)));
    while !pending.is_empty() {
        let mut reads = ReadBatch::default();
        let writes = reads.add(pending.iter().map(|&(run, id)| query!(FIRST_WRITES, id, start = runs[&run])));
        let pruned = reads.add(pending.iter().map(|&(_, id)| query!(PRUNED, id)));
        let predecessors = reads.add(pending.iter().map(|&(_, id)| query!(PREDECESSORS, id)));
        let results = reads.fetch(connection).await?;
        let writes = HashMap::<WorkItemId, u32>::from_iter(results.read_with(writes, columns!(work_item_id, number))?);
        let predecessors =
            HashMap::<WorkItemId, WorkItemId>::from_iter(results.read_with(predecessors, columns!(id, replay_of))?);
        let pruned = HashSet::<WorkItemId>::from_iter(results.read(pruned)?);
        for (run, id) in &pending {
            if pruned.contains(id) {
                found.insert(*run, ReplayOutcome::JournalPruned);
            } else if let Some(&step) = writes.get(id) {
                found.insert(*run, ReplayOutcome::WouldRepeat(step));
            }
        }
        pending.retain(|(run, _)| !found.contains_key(run));
        pending = pending.into_iter().filter_map(|(run, id)| Some((run, *predecessors.get(&id)?))).collect();
    }
    Ok(found)
}
