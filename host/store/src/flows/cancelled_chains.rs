//! Remembers that a chain was cancelled, so that replaying a failed run or resending a failed message does not bring
//! its work back by accident.
//!
//! A cancellation changes only unfinished runs, so a run that had failed before shows no trace of it. The mark is
//! therefore on the chain's first run, which is kept as long as any later run or failed descendant.
//!
//! The mark also concerns the chain's descendants, the runs that it has started directly or through others. An ordinary
//! cancellation lets a flow compensate, and spares the children that it starts for that. A *forced* one stops those
//! too.

use std::collections::{BTreeSet, HashMap};

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_sql::{Connection, Lock, SqlError, columns, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Runs;

/// How to cancel a run that has started steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CancelMode {
    /// Its pending steps fail, and it runs again so that it can compensate.
    Compensate,
    /// It ends without running again.
    Force,
}

/// The values of `work_item.chain_cancellation`. A forced cancellation covers more, so it has the greater value and is
/// never replaced by an ordinary one.
const CANCELLED: u32 = 1;
const FORCED: u32 = 2;

const MARK: &str = "
    UPDATE work_item {index:work_item_id} SET chain_cancellation = greatest(chain_cancellation, :strength)
    FROM {batch} WHERE id = :id";

const PLACES: &str = "
    SELECT id AS run, coalesce(chain_id, id) AS chain, ancestry, shielded_depth, cancellation
    FROM {batch} {join} work_item {index:work_item_id} ON id = :id";

const MARKS: &str = "
    SELECT id, chain_cancellation FROM {batch} {join} work_item {index:work_item_id} ON id = :id FOR SHARE OF work_item";

const EMITTERS: &str = "
    SELECT id, work_item_id FROM {batch} {join} message ON id = :id AND state = {message_dead} AND work_item_id IS NOT NULL";

row_struct! {
    /// A run's place in a family.
    struct Place {
        run: WorkItemId,
        chain: WorkItemId,
        /// The chains from which it descends, from the root down.
        ancestry: Option<Ancestry>,
        shielded_depth: u32,
        cancellation: Cancellation,
    }
}

impl Place {
    /// Returns the chains whose cancellation concerns the run, from the root down. Each comes with the lowest mark that
    /// is strong enough to stop it.
    fn chains(&self) -> Vec<(WorkItemId, u32)> {
        let mut chains = Vec::new();
        for (depth, &ancestor) in self.ancestry.iter().flat_map(Ancestry::chains).enumerate() {
            // For its first `shielded_depth` ancestors, the run is part of a compensation, which only a forced
            // cancellation stops.
            chains.push((ancestor, if depth < self.shielded_depth as usize { FORCED } else { CANCELLED }));
        }
        // A run that itself shows as cancelled is exempt from its own chain's mark, because an operator who selects it
        // knows that.
        if self.cancellation != Cancellation::Completed {
            chains.push((self.chain, CANCELLED));
        }
        chains
    }
}

impl Runs<'_> {
    /// Returns the cancelled chain that each of the failed `messages` belongs to, if there is one.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn cancelled_chains_of(
        self,
        messages: &[MessageId],
    ) -> Result<HashMap<MessageId, WorkItemId>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let rows = connection.query(messages.iter().map(|&id| query!(EMITTERS, id))).await?;
        let emitters: Vec<(MessageId, WorkItemId)> = rows.all(columns!(id, work_item_id))?;
        let runs = BTreeSet::from_iter(emitters.iter().map(|(_, run)| *run));
        let chains = find(&mut connection, &runs, Lock::None).await?;
        Ok(emitters.into_iter().filter_map(|(message, run)| Some((message, *chains.get(&run)?))).collect())
    }
}

/// Records the cancellation of `chains`.
pub(super) fn mark(tx: &mut Transaction<'_>, chains: BTreeSet<WorkItemId>, mode: CancelMode) {
    let strength = if mode == CancelMode::Force { FORCED } else { CANCELLED };
    tx.connection.buffer(chains.into_iter().map(|id| query!(MARK, id, strength)));
}

/// Returns the topmost cancelled chain that each of `runs` belongs to, if there is one. `lock` applies to the marks. A
/// replay takes a shared lock, so that a concurrent cancellation waits for it and then finds its new run.
pub(crate) async fn find(
    connection: &mut Connection<'_>,
    runs: &BTreeSet<WorkItemId>,
    lock: Lock,
) -> Result<HashMap<WorkItemId, WorkItemId>, SqlError> {
    let lookups = Vec::from_iter(runs.iter().map(|&id| query!(PLACES, id)));
    let places: Vec<Place> = connection.query_all(lookups).await?;
    let chains = BTreeSet::from_iter(places.iter().flat_map(Place::chains).map(|(chain, _)| chain));
    let lookups = Vec::from_iter(chains.into_iter().map(|id| query!(MARKS, id).with_lock(lock)));
    let marks: Vec<(WorkItemId, u32)> = connection.query(lookups).await?.all(columns!(id, chain_cancellation))?;
    let marks = HashMap::<WorkItemId, u32>::from_iter(marks);
    let mut found = HashMap::new();
    for place in places {
        for (chain, least) in place.chains() {
            if marks.get(&chain).is_some_and(|mark| *mark >= least) {
                found.entry(place.run).or_insert(chain);
            }
        }
    }
    Ok(found)
}
