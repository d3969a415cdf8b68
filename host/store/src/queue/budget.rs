//! Limits how many WorkItems of a pack are processing at once across all hosts. This limit is the pack's *drain
//! budget*, and `claiming` applies it to the claims that have one.
//!
//! A lock on the pack's row of `claim_budget` serializes its claims. They also advance the row's version with a
//! compare-and-swap, so the budget stays exact on an engine that loses a lock, or that shows the waiter an old
//! snapshot.

use forebay_core::model::names::PackName;
use forebay_sql::{ReadBatch, ReadHandle, ReadResults, SqlError, columns, query};

use crate::commit::transaction::Transaction;

/// Locks the pack's row, and creates it if necessary. The update adds 0, and is there only for its lock.
const LOCK: &str = "
    INSERT INTO claim_budget (pack, claims) VALUES (:pack, 0)
    ON CONFLICT (pack) DO UPDATE SET claims = claim_budget.claims + excluded.claims";

/// Reads the version and the count in one statement, so that both are from the same snapshot. `work_item_counter` has
/// the numbers of WorkItems by state, spread over several rows.
const READ: &str = "
    SELECT coalesce((SELECT claims FROM claim_budget WHERE pack = :pack), -1) AS version,
        coalesce(sum(count), 0) AS processing
    FROM work_item_counter WHERE pack = :pack AND state = {processing}";

const ADVANCE: &str = "UPDATE claim_budget SET claims = claims + 1 WHERE pack = :pack AND claims = :version";

/// The count of a pack's processing rows, as part of a batch of reads.
pub(super) struct BudgetRead<'a> {
    pack: &'a PackName,
    rows_max: u32,
    handle: ReadHandle,
}

impl<'a> BudgetRead<'a> {
    pub(super) fn request(reads: &mut ReadBatch, pack: &'a PackName, rows_max: u32) -> Self {
        reads.add(query!(LOCK, pack));
        Self { pack, rows_max, handle: reads.add(query!(READ, pack)) }
    }

    /// Returns how many more rows the transaction may lease. Unless that is zero, the transaction will fail if another
    /// claim has committed since the count was read.
    pub(super) fn reserve(self, tx: &mut Transaction<'_>, results: &ReadResults) -> Result<usize, SqlError> {
        let Self { pack, rows_max, handle } = self;
        let (version, processing): (i64, i64) =
            results.read_with(handle, columns!(version, processing))?.pop().unwrap_or_default();
        // The counters are written only at the commit, so they lack what earlier requests of this transaction have
        // done.
        let free = usize::try_from(i64::from(rows_max) - processing - tx.uncounted_processing_rows(pack)).unwrap_or(0);
        if free > 0 {
            // A claim that finds nothing makes this write too. As upkeep, it does not keep idle hosts polling quickly.
            tx.connection.buffer_exact(query!(ADVANCE, pack, version).upkeep());
        }
        Ok(free)
    }
}

#[cfg(test)]
mod tests {
    use forebay_testkit::{all_engines, apply};

    use super::*;
    use crate::testing::pack;
    use crate::tests::start;

    /// The drain budget is exact even if the database loses a lock.
    #[apply(all_engines)]
    #[tokio::test]
    async fn claim_fails_if_another_gets_past_the_lock() {
        let fixture = start().await;
        for is_overtaken in [false, true] {
            let claim = fixture.store.write("claim", move |tx| {
                Box::pin(async move {
                    let (pack, mut reads) = (pack(), ReadBatch::default());
                    let budget = BudgetRead::request(&mut reads, &pack, 2);
                    let results = reads.fetch(&mut tx.connection).await?;
                    tx.connection.buffer(is_overtaken.then(|| query!("UPDATE claim_budget SET claims = claims + 1")));
                    budget.reserve(tx, &results)
                })
            });
            assert_eq!(claim.await.ok(), (!is_overtaken).then_some(2));
        }
    }
}
