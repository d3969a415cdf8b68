//! Stores and reads the lines that flows log. `run_log` has a row for each of a run's latest segments that has
//! lines. `queue::finalize` writes them, and the admin API reads them.
//!
//! A segment is numbered by how many steps had completed before it. It can execute more than once, as after a retry, so
//! its row is replaced rather than appended to.
//!
//! The size of the lines is part of `work_item.input_bytes`, and counts against the tenant's storage quota. A
//! transaction therefore reads the sizes of the rows that it may replace or drop. A run that logs nothing causes no
//! statement here.

use std::collections::{BTreeMap, HashMap};

use forebay_api::{LogLine, Logs};
use forebay_core::model::header::Header;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::run_log::{RunLog, SEGMENTS_MAX};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, corrupt, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Journals;

const SELECT: &str = "SELECT segment, logged_at, entries FROM run_log WHERE work_item_id = :id ORDER BY segment";

const SIZES: &str = "SELECT work_item_id, segment, bytes FROM {batch} {join} run_log ON work_item_id = :id";

const UPSERT: &str = "
    INSERT INTO run_log (work_item_id, segment, logged_at, bytes, entries) VALUES {batch}
    ON CONFLICT (work_item_id, segment) DO UPDATE
    SET logged_at = excluded.logged_at, bytes = excluded.bytes, entries = excluded.entries";

const TRIM: &str = "DELETE FROM run_log WHERE work_item_id = :id AND segment <= :last";

/// The logs of locked runs, and the changes to them that a transaction has yet to write.
#[derive(Default)]
pub(crate) struct StoredLogs {
    /// The size of each run's segments, by number.
    sizes: HashMap<WorkItemId, BTreeMap<u32, i64>>,
    upserts: Vec<Query>,
    trims: Vec<Query>,
}

row_struct! {
    struct StoredSegment {
        segment: u32,
        logged_at: Timestamp,
        /// Lines use the encoding of a header list, with the level as the name.
        entries: Vec<Header>,
    }
}

impl Journals<'_> {
    /// Returns the stored log of a WorkItem.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn logs(self, id: WorkItemId) -> Result<Logs, StoreError> {
        let segments: Vec<StoredSegment> = self.store.query_all(query!(SELECT, id)).await?;
        let excess = segments.len().saturating_sub(SEGMENTS_MAX);
        let mut lines = Vec::new();
        for StoredSegment { segment, logged_at, entries } in segments.into_iter().skip(excess) {
            for Header { name, value } in entries {
                let level = name.parse().map_err(|_| corrupt("log level", &name))?;
                let message = String::from_utf8_lossy(&value).into_owned();
                lines.push(LogLine { at: logged_at, completed_steps: segment, level, message });
            }
        }
        // `withheld` is for the admin API to set, if its caller may not see the lines.
        Ok(Logs { lines, truncated: excess > 0, withheld: false })
    }
}

impl StoredLogs {
    /// Adds the read of the logs of `runs`, which an earlier statement must lock.
    pub(crate) fn read(reads: &mut ReadBatch, runs: Vec<WorkItemId>) -> ReadHandle {
        reads.add(runs.into_iter().map(|id| query!(SIZES, id)))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        let mut logs = Self::default();
        for (id, segment, bytes) in results.read_with(handle, columns!(work_item_id, segment, bytes))? {
            logs.sizes.entry(id).or_default().insert(segment, bytes);
        }
        Ok(logs)
    }

    /// Adds or replaces segments of a run, and drops its oldest ones. Returns the change of its size.
    pub(crate) fn add(&mut self, id: WorkItemId, log: RunLog) -> i64 {
        if log.is_empty() {
            return 0;
        }
        let sizes = self.sizes.entry(id).or_default();
        let mut change = 0;
        for segment in log.into_segments() {
            let number = segment.number;
            let logged_at = segment.at;
            let bytes = (segment.bytes() as u64).cast_signed();
            change += bytes - sizes.insert(number, bytes).unwrap_or(0);
            let lines =
                segment.into_lines().map(|(level, line)| Header { name: level.to_string(), value: line.into() });
            let entries = Vec::from_iter(lines);
            self.upserts.push(query!(
                UPSERT,
                work_item_id = id,
                segment = number,
                logged_at,
                bytes,
                entries = &entries[..]
            ));
        }
        // One more segment is kept than is shown, which reveals that earlier ones are missing.
        let mut last_dropped = None;
        while sizes.len() > SEGMENTS_MAX + 1
            && let Some((number, bytes)) = sizes.pop_first()
        {
            change -= bytes;
            last_dropped = Some(number);
        }
        self.trims.extend(last_dropped.map(|last| query!(TRIM, id, last)));
        change
    }

    pub(crate) fn write(self, tx: &mut Transaction<'_>) {
        tx.connection.buffer(self.upserts);
        tx.connection.buffer(self.trims);
    }
}
