//! The metrics of the shards.
//!
//! Label values are limited to shard ids and enums, because the recorder never forgets a series. `reports` has the
//! series that name tenants.

mod totals;

use std::sync::Arc;
use std::time::Duration;

use forebay_api::RestoredFrom;
use forebay_core::lanes::{RESOURCE_COUNT, Resource, ResourcePressure, WorkClass};
use forebay_store::ShardId;
use metrics::{
    Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};
use parking_lot::Mutex;
pub(super) use totals::LaneTotals;

use super::index::RebuildReason;
use super::index_stats::IndexStats;
use super::reports::LaneReports;

const APPLIED_LAG: &str = "forebay_timeline_applied_lag";
const DUE_NOT_ADMITTED: &str = "forebay_timeline_due_not_admitted";
const DISCOVERY: &str = "forebay_timeline_discovery_seconds";
const CIRCUITS: &str = "forebay_timeline_circuits";
const OPEN_GAP: &str = "forebay_timeline_open_gap_seconds";
const OLDEST_UNRESOLVED: &str = "forebay_timeline_oldest_unresolved_seconds";
const CLOCK_UNTRUSTED: &str = "forebay_timeline_clock_untrusted";
const AT_CAPACITY: &str = "forebay_timeline_at_capacity";
const UNRESOLVED: &str = "forebay_timeline_unresolved";
const INHERITED: &str = "forebay_timeline_inherited";
const REBUILDS: &str = "forebay_timeline_rebuilds_total";
const RESTORES: &str = "forebay_timeline_restores_total";
const CHECKPOINTS: &str = "forebay_timeline_checkpoints_total";
const CHECKPOINT_AGE: &str = "forebay_timeline_checkpoint_age_seconds";
const CHECKPOINT_BYTES: &str = "forebay_timeline_checkpoint_bytes";
const CHECKPOINT_UPLOADED: &str = "forebay_timeline_checkpoint_uploaded_bytes_total";
const CHECKPOINTS_REJECTED: &str = "forebay_timeline_checkpoints_rejected_total";
const QUARANTINED: &str = "forebay_timeline_quarantined_total";
const WITHDRAWALS: &str = "forebay_timeline_withdrawals_total";
const OVERRUNS: &str = "forebay_timeline_turn_overruns_total";
const PRESSURE: &str = "forebay_timeline_pressure";
const LEVEL0_FILES: &str = "forebay_timeline_index_level0_files";
const MEMTABLES: &str = "forebay_timeline_index_memtables";
const PENDING_COMPACTION: &str = "forebay_timeline_index_pending_compaction_bytes";
const WRITES_STALLED: &str = "forebay_timeline_index_writes_stalled";
const ACTOR_EXITS: &str = "forebay_timeline_actor_exits_total";
const EXPIRED: &str = "forebay_timeline_expired_total";

/// Registers the descriptions of the timeline metrics.
pub fn describe() {
    super::capacity::describe();
    super::checkpoint::describe();
    super::evidence::describe();
    describe_gauge!(APPLIED_LAG, "Feed changes that the shard has not applied yet");
    describe_gauge!(DUE_NOT_ADMITTED, "Messages that are due and have not been claimed, by primary reason");
    describe_histogram!(DISCOVERY, Unit::Seconds, "Time from a lane becoming ready to being activated");
    describe_gauge!(CIRCUITS, "Lanes by circuit state");
    describe_gauge!(OLDEST_UNRESOLVED, Unit::Seconds, "Age of the oldest admitted attempt without a recorded outcome");
    describe_gauge!(OPEN_GAP, Unit::Seconds, "Longest service gap that has not ended yet");
    describe_gauge!(CLOCK_UNTRUSTED, "1 while publishing is suspended because the clock is not trusted");
    describe_gauge!(AT_CAPACITY, "1 while the shard is at its claim limit or admissions are failing");
    describe_gauge!(UNRESOLVED, "Admitted messages whose outcome could not be recorded yet");
    describe_gauge!(INHERITED, "Attempts of previous owners that have no outcome yet");
    describe_counter!(REBUILDS, "Local indexes that could not be reused, by reason");
    describe_counter!(RESTORES, "Indexes restored from a checkpoint or rebuilt from the store");
    describe_counter!(CHECKPOINTS, "Checkpoint attempts, by result");
    describe_gauge!(CHECKPOINT_AGE, Unit::Seconds, "Age of the shard's newest checkpoint, or -1 if there is none");
    describe_gauge!(CHECKPOINT_BYTES, Unit::Bytes, "Size of the shard's newest checkpoint");
    describe_counter!(CHECKPOINT_UPLOADED, Unit::Bytes, "Bytes uploaded for checkpoints");
    describe_counter!(CHECKPOINTS_REJECTED, "Checkpoints rejected during restore, by reason");
    describe_counter!(QUARANTINED, "Corrupt indexes moved to quarantine");
    describe_counter!(WITHDRAWALS, "Times that this host withdrew from a shard it could not run");
    describe_counter!(OVERRUNS, "Turns that exceeded their time or work budget, by work class");
    describe_gauge!(PRESSURE, "Backpressure level per resource: 0 normal, 1 tight, 2 exhausted");
    describe_gauge!(LEVEL0_FILES, "Level 0 files in the index (maximum over column families)");
    describe_gauge!(MEMTABLES, "Memtables awaiting a flush (maximum over column families)");
    describe_gauge!(PENDING_COMPACTION, Unit::Bytes, "Bytes awaiting compaction (maximum over column families)");
    describe_gauge!(WRITES_STALLED, "RocksDB write stall state: 0 none, 1 slowed, 2 stopped");
    describe_counter!(ACTOR_EXITS, "Shard sessions that ended, by reason");
    describe_counter!(EXPIRED, "Messages that expired before delivery");
}

/// Cached metric handles of one shard.
pub(super) struct ShardMetrics {
    shard: String,
    id: ShardId,
    reports: Arc<LaneReports>,
    applied_lag: Gauge,
    discovery: Histogram,
    open_gap: Gauge,
    oldest_unresolved: Gauge,
    clock_untrusted: Gauge,
    checkpoint_age: Gauge,
    checkpoint_bytes: Gauge,
    at_capacity: Gauge,
    unresolved: Gauge,
    inherited: Gauge,
    pressure: [Gauge; RESOURCE_COUNT],
    level0_files: Gauge,
    memtables: Gauge,
    pending_compaction: Gauge,
    writes_stalled: Gauge,
    expired: Counter,
    /// Reason to report for the next rebuild.
    last_failure: Mutex<Option<RebuildReason>>,
}

impl ShardMetrics {
    pub(super) fn new(shard: ShardId, reports: Arc<LaneReports>) -> Self {
        let name = || shard.0.to_string();
        Self {
            shard: name(),
            id: shard,
            reports,
            applied_lag: gauge!(APPLIED_LAG, "shard" => name()),
            discovery: histogram!(DISCOVERY),
            open_gap: gauge!(OPEN_GAP, "shard" => name()),
            oldest_unresolved: gauge!(OLDEST_UNRESOLVED, "shard" => name()),
            clock_untrusted: gauge!(CLOCK_UNTRUSTED, "shard" => name()),
            checkpoint_age: gauge!(CHECKPOINT_AGE, "shard" => name()),
            checkpoint_bytes: gauge!(CHECKPOINT_BYTES, "shard" => name()),
            at_capacity: gauge!(AT_CAPACITY, "shard" => name()),
            unresolved: gauge!(UNRESOLVED, "shard" => name()),
            inherited: gauge!(INHERITED, "shard" => name()),
            pressure: Resource::ALL
                .map(|resource| gauge!(PRESSURE, "shard" => name(), "resource" => resource.as_str())),
            level0_files: gauge!(LEVEL0_FILES, "shard" => name()),
            memtables: gauge!(MEMTABLES, "shard" => name()),
            pending_compaction: gauge!(PENDING_COMPACTION, "shard" => name()),
            writes_stalled: gauge!(WRITES_STALLED, "shard" => name()),
            expired: counter!(EXPIRED),
            last_failure: Mutex::default(),
        }
    }

    pub(super) fn set_applied_lag(&self, changes: u64) {
        self.applied_lag.set(changes as f64);
    }

    /// Records the delay between a lane having a message to send and the scheduler noticing that.
    pub(super) fn record_discovery(&self, delay: Duration) {
        self.discovery.record(delay.as_secs_f64());
    }

    pub(super) fn record_expired(&self, messages: u64) {
        self.expired.increment(messages);
    }

    /// Counts a turn that exceeded its time or work budget. A shard's one thread serves its kinds of work in bounded
    /// turns, so an overrun delays all the others.
    pub(super) fn record_overrun(&self, class: WorkClass) {
        counter!(OVERRUNS, "shard" => self.shard.clone(), "class" => class.as_str()).increment(1);
    }

    pub(super) fn set_clock_untrusted(&self, untrusted: bool) {
        self.clock_untrusted.set(f64::from(u8::from(untrusted)));
    }

    /// Counts a rebuild. If the index is missing because it was discarded, reports the original failure instead.
    pub(super) fn record_rebuild(&self, reason: RebuildReason) {
        let last_failure = self.last_failure.lock().take();
        let reason = if reason == RebuildReason::Missing { last_failure.unwrap_or(reason) } else { reason };
        counter!(REBUILDS, "shard" => self.shard.clone(), "reason" => reason.as_str()).increment(1);
    }

    /// Remembers why the index failed, for the next [`Self::record_rebuild`].
    pub(super) fn record_index_failure(&self, reason: RebuildReason) {
        *self.last_failure.lock() = Some(reason);
    }

    /// Counts the end of a session, including by panic.
    pub(super) fn record_exit(&self, reason: &'static str) {
        counter!(ACTOR_EXITS, "shard" => self.shard.clone(), "reason" => reason).increment(1);
    }

    pub(super) fn record_restore(&self, from: RestoredFrom) {
        counter!(RESTORES, "shard" => self.shard.clone(), "from" => from.as_str()).increment(1);
    }

    pub(super) fn record_checkpoint(&self, uploaded_bytes: u64) {
        counter!(CHECKPOINTS, "shard" => self.shard.clone(), "result" => "created").increment(1);
        counter!(CHECKPOINT_UPLOADED).increment(uploaded_bytes);
    }

    pub(super) fn record_checkpoint_failure(&self) {
        counter!(CHECKPOINTS, "shard" => self.shard.clone(), "result" => "failed").increment(1);
    }

    /// Sets the age and size in bytes of the newest checkpoint.
    pub(super) fn set_newest_checkpoint(&self, newest: Option<(Duration, u64)>) {
        self.checkpoint_age.set(newest.map_or(-1.0, |(age, _)| age.as_secs_f64()));
        self.checkpoint_bytes.set(newest.map_or(0.0, |(_, bytes)| bytes as f64));
    }

    /// Sets the pressure levels and RocksDB backlog gauges.
    pub(super) fn set_pressure(&self, pressure: &ResourcePressure, stats: &IndexStats) {
        for (gauge, resource) in self.pressure.iter().zip(Resource::ALL) {
            gauge.set(pressure.level(resource).code());
        }
        self.level0_files.set(stats.level0_files as f64);
        self.memtables.set(stats.memtables as f64);
        self.pending_compaction.set(stats.pending_bytes as f64);
        let stalled = if stats.is_stopped { 2 } else { u32::from(stats.is_delayed) };
        self.writes_stalled.set(stalled);
    }

    pub(super) fn record_checkpoint_rejection(&self, reason: &'static str) {
        counter!(CHECKPOINTS_REJECTED, "shard" => self.shard.clone(), "reason" => reason).increment(1);
    }

    pub(super) fn record_quarantine(&self) {
        counter!(QUARANTINED, "shard" => self.shard.clone()).increment(1);
    }

    /// Counts a time that this host has asked for the shard to be assigned elsewhere, because it keeps failing here.
    pub(super) fn record_withdrawal(&self) {
        counter!(WITHDRAWALS, "shard" => self.shard.clone()).increment(1);
    }

    /// Sets all gauges that are aggregated over lanes.
    pub(super) fn set_lane_totals(&self, totals: LaneTotals) {
        self.open_gap.set(totals.open_gap);
        self.set_state_counts(&totals);
        self.reports.set(self.id, totals.endpoints.into_values().collect());
    }

    /// Resets all gauges when this host stops owning the shard.
    pub(super) fn reset(&self) {
        self.applied_lag.set(0.0);
        self.set_clock_untrusted(false);
        self.set_capacity(false, 0, 0, Duration::ZERO);
        self.set_newest_checkpoint(None);
        self.set_pressure(&ResourcePressure::default(), &IndexStats::default());
        self.set_lane_totals(LaneTotals::default());
    }

    fn set_state_counts(&self, totals: &LaneTotals) {
        for (reason, messages) in &totals.reasons {
            let labels = [("shard", self.shard.clone()), ("reason", reason.as_str().to_owned())];
            gauge!(DUE_NOT_ADMITTED, &labels).set(*messages as f64);
        }
        for (circuit, count) in &totals.circuits {
            let labels = [("shard", self.shard.clone()), ("state", (*circuit).to_owned())];
            gauge!(CIRCUITS, &labels).set(f64::from(*count));
        }
    }

    /// Sets the gauges of the shard's claims. `unresolved` counts its own attempts whose outcomes could not be
    /// recorded, and `oldest` is the age of the first of them. `inherited` counts the attempts that earlier owners of
    /// the shard have started, and which have no outcome yet.
    pub(super) fn set_capacity(&self, at_capacity: bool, unresolved: usize, inherited: usize, oldest: Duration) {
        self.inherited.set(inherited as f64);
        self.oldest_unresolved.set(oldest.as_secs_f64());
        self.at_capacity.set(f64::from(u8::from(at_capacity)));
        self.unresolved.set(unresolved as f64);
    }
}
