//! The stored logs of runs (RUN-4): a row of `run_log` for each of a run's latest segments that has lines.
//!
//! Their size is part of `work_item.input_bytes`. A run that logs nothing causes no statement here.

use forebay_api::{LogLine, Logs};
use forebay_core::model::event::Header;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::run_log::SEGMENTS_MAX;
use forebay_core::model::time::Timestamp;

use crate::engine::{corrupt, query, row_struct};
use crate::{Store, StoreError};

const SELECT: &str = "SELECT segment, logged_at, entries FROM run_log WHERE work_item_id = :id ORDER BY segment";

row_struct! {
    struct StoredSegment {
        segment: u32,
        logged_at: Timestamp,
        /// Lines use the encoding of a header list, with the level as the name.
        entries: Vec<Header>,
    }
}

impl Store {
    /// Returns the stored log of a WorkItem.
    pub async fn logs(&self, id: WorkItemId) -> Result<Logs, StoreError> {
        let segments: Vec<StoredSegment> = self.query_all(query!(SELECT, id)).await?;
        let excess = segments.len().saturating_sub(SEGMENTS_MAX);
        let mut lines = Vec::new();
        for StoredSegment { segment, logged_at, entries } in segments.into_iter().skip(excess) {
            for Header { name, value } in entries {
                let level = name.parse().map_err(|_| corrupt("log level", &name))?;
                let message = String::from_utf8_lossy(&value).into_owned();
                lines.push(LogLine { at: logged_at, completed_steps: segment, level, message });
            }
        }
        Ok(Logs { lines, truncated: excess > 0, withheld: false })
    }
}
