//! The checks that a running host makes before it claims a pack's runs. The supervisor repeats them on every tick.
//!
//! One checks the schema and the host's privileges. The other scans for coverage gaps. Each call scans one window of
//! Event ordinals. A stored *watermark* says below which ordinal all Events have been checked, so that a restart does
//! not scan them all again.
//!
//! A check has three distinct outcomes: it passes, it confirms a problem (a critical [`Finding`]), or it fails to run. The
//! last is an error and says nothing about the state of the database.

use std::collections::BTreeMap;

use forebay_core::health::Finding;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_sql::migrations::{self, MIGRATIONS, MigrationError};
use forebay_sql::{Engine, Query, SqlError, query};

use super::coverage::{self, UncoveredEvent};
use super::doctor::check_schema;
use crate::StoreError;
use crate::handles::HealthChecks;

/// Maximum number of Event ordinals per call. Startup repeats the call until the scan is complete.
const WINDOW_ORDINALS_MAX: i64 = 20_000;

/// Lower bound on the window size when the database is slow.
const WINDOW_ORDINALS_MIN: i64 = 500;

/// Number of verified ordinals rechecked per call, so that a WorkItem lost later is eventually detected.
const RECHECKED_ORDINALS: i64 = 256;

/// Maximum number of uncovered Events tracked per pack.
const TRACKED_PER_PACK_MAX: usize = 20;

/// Minimum progress, in ordinals, before the watermark is persisted.
const MARK_ORDINALS: i64 = 10_000;

const SCHEMA_REMEDY: &str = "run `forebay migrate`, or restore a matching backup";

/// Progress and findings of the incremental scan for Events without a WorkItem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoverageScan {
    /// Number of ordinals to scan in the next call.
    window_size: i64,
    /// Exclusive upper bound of the scanned ordinals, or `None` before the first call.
    scanned_to: Option<i64>,
    complete: bool,
    /// Ordinal at which the next recheck starts.
    recheck_from: i64,
    /// The persisted watermark.
    watermark: i64,
    gaps: BTreeMap<PackName, PackGap>,
}

/// Uncovered Events of one pack.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PackGap {
    /// The first Events found, keyed by ordinal.
    events: BTreeMap<i64, EventId>,
    /// Whether more Events were found than are tracked.
    truncated: bool,
}

impl Default for CoverageScan {
    fn default() -> Self {
        Self {
            window_size: WINDOW_ORDINALS_MAX,
            scanned_to: None,
            complete: false,
            recheck_from: 0,
            watermark: 0,
            gaps: BTreeMap::new(),
        }
    }
}

impl CoverageScan {
    /// Halves the window size. Call this after a scan has timed out.
    pub fn reduce_window(&mut self) {
        self.window_size = (self.window_size / 2).max(WINDOW_ORDINALS_MIN);
    }

    /// Returns `true` once every Event has been scanned.
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns the coverage gap of `pack`, if any.
    pub fn gap(&self, pack: &PackName) -> Option<Finding> {
        let gap = self.gaps.get(pack)?;
        let count = gap.events.len();
        let first = gap.events.values().next()?;
        let suffix = if gap.truncated { " and more" } else { "" };
        Some(coverage::gap_finding(format!(
            "events of pack `{pack}` have no run ({count}{suffix}, the first is {first}); claims for this pack are \
             suspended"
        )))
    }

    /// Returns the packs that have a coverage gap.
    pub fn gaps(&self) -> impl Iterator<Item = &PackName> {
        self.gaps.keys()
    }

    fn record_uncovered(&mut self, uncovered: Vec<UncoveredEvent>) {
        for event in uncovered {
            let gap = self.gaps.entry(event.scope.pack).or_default();
            if gap.events.len() < TRACKED_PER_PACK_MAX {
                gap.events.insert(event.ordinal, event.id);
            } else {
                gap.truncated |= !gap.events.contains_key(&event.ordinal);
            }
        }
    }

    /// Drops tracked Events that have been repaired. If none of a pack's are left but it had more than were tracked,
    /// the scan moves back to find the others.
    fn retain_uncovered(&mut self, uncovered: &[UncoveredEvent]) {
        let mut rescan_from = None;
        self.gaps.retain(|_, gap| {
            let first = gap.events.keys().next().copied();
            gap.events.retain(|ordinal, _| uncovered.iter().any(|event| event.ordinal == *ordinal));
            let closed = gap.events.is_empty();
            if closed && gap.truncated {
                rescan_from = rescan_from.min(first).or(first);
            }
            !closed
        });
        if let Some(first) = rescan_from {
            self.complete = false;
            self.scanned_to = self.scanned_to.min(Some(first));
        }
    }
}

/// Empty queries over every column that is used to claim runs, to store their results (*finishes*) and to store
/// webhooks. They fail if a column is missing. The first covers the tables that a claim consults while a pack takes
/// over from an external worker.
const COLUMNS: [&str; 8] = [
    "SELECT execution_owner, status, claimed_by, claimed_at, mirror, mode, lease_ms
    FROM legacy_event, cutover WHERE 1 = 0",
    "SELECT ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, source_lane_id, route_lane_id,
        blockers, lane_ordinal, run_after, lease_token, epoch, attempt, failures, created_at, finished_at, conclusion,
        note,
        failure_class, failure_message, queue_class, replayed_at, replay_of, replay_event, coalesces, projection_key,
        projection_active_key, waiting_source, waiting_route, ready_tenant, mirror, woken
    FROM work_item WHERE ordinal IS NULL",
    "SELECT id, tenant, pack, kind, `key`, head, last_ordinal FROM lane WHERE id IS NULL",
    "SELECT pack, work_type, generation, state, conclusion, stripe, count FROM work_item_counter WHERE pack IS NULL",
    "SELECT ordinal, id, receipt, tenant, route, dedup_key, source_key, event_type, anomalies, payload_digest,
        body_bytes, replayed_at
    FROM event WHERE ordinal IS NULL",
    "SELECT id, codec, bytes FROM event_body WHERE id IS NULL",
    "SELECT ordinal, fingerprint, part, count, received_at, event_type, body_bytes, codec, bytes
    FROM event_duplicate WHERE ordinal IS NULL",
    "SELECT ordinal, id, pack, generation, received_at, content_type, headers, in_route_lane
    FROM receipt WHERE ordinal IS NULL",
];

/// No-op writes that need the same privileges as claims, finishes and webhooks.
const WRITES: [&str; 5] = [
    "UPDATE work_item SET epoch = epoch WHERE ordinal IS NULL",
    "UPDATE lane SET head = head WHERE id IS NULL",
    "UPDATE work_item_counter SET count = count WHERE pack IS NULL",
    "INSERT INTO event (ordinal, id, receipt, tenant, route, dedup_key, payload_digest, identity_hash, body_bytes)
    SELECT ordinal, id, receipt, tenant, route, dedup_key, payload_digest, identity_hash, body_bytes
    FROM event WHERE ordinal IS NULL",
    "INSERT INTO work_item_counter (pack, work_type, generation, state, conclusion, stripe, count)
    SELECT pack, work_type, generation, state, conclusion, stripe, count FROM work_item_counter WHERE pack IS NULL",
];

/// Every Event below the watermark is known to have a WorkItem. `mark` is a table of numbers that all hosts share.
const SELECT_WATERMARK: &str = "SELECT value FROM mark WHERE name = 'coverage'";
const SAVE_WATERMARK: &str = "UPDATE mark SET value = :watermark WHERE name = 'coverage'";

impl HealthChecks<'_> {
    /// Checks the schema and the privileges that claims need. Returns `None` if there is no problem.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads). A missing table, column or privilege is a finding instead.
    pub async fn check_claims(self) -> Result<Option<Finding>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        // On SQLite, write access to the file was verified when the store was opened.
        let writes = if connection.engine() == Engine::Sqlite { &WRITES[..0] } else { &WRITES[..] };
        match migrations::compare(&mut connection, MIGRATIONS).await {
            Ok(report) if report.applied.is_empty() => {}
            Ok(report) => {
                return Ok(Some(Finding::critical("schema", check_schema(&report).detail).with_remedy(SCHEMA_REMEDY)));
            }
            Err(MigrationError::Database(error)) => return classify_error(error),
            Err(error) => return Ok(Some(Finding::critical("schema", error))),
        }
        let checks = Vec::from_iter(COLUMNS.iter().chain(writes).map(|sql| Query::fragment(sql)));
        connection.query(checks).await.map_or_else(classify_error, |_| Ok(None))
    }

    /// Scans the next window for coverage gaps, and rechecks known gaps. Returns the updated scan state.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn scan_coverage(self, scan: &CoverageScan) -> Result<CoverageScan, StoreError> {
        let (scan, watermark) = self.advance_coverage_scan(scan).await?;
        if let Some(watermark) = watermark {
            self.store.write_queries("mark_covered", vec![query!(SAVE_WATERMARK, watermark)]).await?;
        }
        Ok(scan)
    }

    /// Scans the next range. Also returns the new watermark if the caller must persist one.
    async fn advance_coverage_scan(self, scan: &CoverageScan) -> Result<(CoverageScan, Option<i64>), StoreError> {
        let mut scan = scan.clone();
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let events = scan.gaps.values().flat_map(|gap| gap.events.keys().copied()).collect();
        let uncovered = coverage::load_uncovered(&mut connection, events).await?;
        scan.retain_uncovered(&uncovered);
        let Some((first, last)) = coverage::bounds(&mut connection).await? else {
            scan.complete = true;
            return Ok((scan, None));
        };
        let mut from = match scan.scanned_to {
            Some(scanned_to) => scanned_to,
            None => {
                scan.watermark = first.max(connection.query_one(query!(SELECT_WATERMARK)).await?);
                scan.watermark
            }
        };
        if from <= last {
            let until = from.saturating_add(scan.window_size).min(last + 1);
            let missing = coverage::missing(&mut connection, from, until).await?;
            scan.record_uncovered(coverage::load_uncovered(&mut connection, missing).await?);
            from = until;
        }
        scan.complete = from > last;
        scan.scanned_to = Some(from);
        // Each call also checks a few of the older Events again, and cycles through all of them.
        let recheck = scan.recheck_from.max(first);
        let until = (recheck + RECHECKED_ORDINALS).min(last + 1);
        let missing = coverage::missing(&mut connection, recheck, until).await?;
        scan.record_uncovered(coverage::load_uncovered(&mut connection, missing).await?);
        scan.recheck_from = if until > last { first } else { until };
        // Persist progress even during the scan, so that a restart resumes from here. The known gaps are only in
        // memory, so the watermark stays where it is while there are any.
        if scan.gaps.is_empty() && from - scan.watermark >= MARK_ORDINALS {
            scan.watermark = from;
            return Ok((scan, Some(from)));
        }
        Ok((scan, None))
    }
}

/// Converts a schema or privilege error into a [`Finding`]. Other errors are propagated.
fn classify_error(error: SqlError) -> Result<Option<Finding>, StoreError> {
    if error.is_missing_object() {
        let detail = format!("a required table or column is missing ({error})");
        return Ok(Some(Finding::critical("schema", detail).with_remedy(SCHEMA_REMEDY)));
    }
    if error.is_forbidden() {
        let detail = format!("database write access denied ({error})");
        let remedy =
            "grant the privileges listed in docs/reference/databases.md, or point `database.url` at a writable server";
        return Ok(Some(Finding::critical("capability", detail).with_remedy(remedy)));
    }
    Err(error.into())
}
