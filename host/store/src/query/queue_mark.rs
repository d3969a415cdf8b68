//! Constant-time detection of queue changes made by other hosts.

use forebay_core::model::names::PackName;
use forebay_sql::{Sum, columns, query};

use crate::StoreError;
use crate::handles::Queries;

/// Fingerprint of a pack's queue. The total row count changes on enqueue and retention, and the ready count changes
/// when a lane advances or a row is claimed. The count of delays and leases tells an idle host to set its timer, so that
/// it takes over on time if their host dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueMark {
    total: u64,
    ready: u64,
    timed: u64,
}

impl QueueMark {
    /// Returns `true` if some row is ready.
    pub fn has_ready_rows(&self) -> bool {
        self.ready > 0
    }

    /// Returns `true` if some row has a delay or a lease, and so can become claimable without a commit.
    pub fn has_timed_rows(&self) -> bool {
        self.timed > 0
    }
}

const MARK: &str = "
    SELECT coalesce(sum(count), 0) AS total, coalesce(sum(CASE WHEN state = {ready} THEN count ELSE 0 END), 0) AS ready,
        coalesce(sum(CASE WHEN state IN ({delayed}, {processing}) THEN count ELSE 0 END), 0) AS timed
    FROM work_item_counter WHERE pack = :pack";

impl Queries<'_> {
    /// Returns the fingerprint of a pack's queue. A change means that there may be new work.
    pub async fn queue_mark(self, pack: &PackName) -> Result<QueueMark, StoreError> {
        let (Sum(total), Sum(ready), Sum(timed)) =
            self.store.query(query!(MARK, pack)).await?.one(columns!(total, ready, timed))?;
        Ok(QueueMark { total, ready, timed })
    }
}
