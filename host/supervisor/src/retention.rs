//! Background task that deletes terminal rows past their retention period, one page at a time.
//!
//! ```text
//!   waiting ──(clock stable)──> deleting ──(last category done)──> idle ──> deleting
//!      ^                           │                                │
//!      └───────(clock jumped)──────┴────────────────────────────────┘
//! ```
//!
//! Every host runs this task. Hosts that share a database need no coordination, because the store checks eligibility
//! while it holds the row locks.
//!
//! Invariants:
//! - After startup or a clock jump, nothing is deleted until the wall clock has been stable for a while. A machine that
//!   boots with the wrong date must not treat current data as expired.
//! - The task yields to other work. After each page it pauses for a multiple of the time that the page took, so it
//!   slows down when the store is busy.
//! - The cursor is not persisted. After a restart, the task begins a new pass.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{DeletedRows, Retention, RetentionDays, RetentionPass, RetentionPhase};
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_store::{PURGE_PAGE_MAX, PurgePage, RetentionCategory, RetentionCursor, Store, StoreError};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Bounds on the pause after a page.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Length of the pause after a page, as a multiple of the time that the page took.
const PAUSE_FACTOR: u32 = 3;
const PASS_INTERVAL: Duration = Duration::from_secs(600);
/// Delay before retrying after a store error.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum interval between checks for clock jumps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum drift between the wall and monotonic clocks from one check to the next. More counts as a jump.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(5);

const REMOVED: &str = "forebay_retention_removed_total";
const FAILED: &str = "forebay_retention_failures_total";
const OLDEST: &str = "forebay_retention_oldest_seconds";

/// Registers descriptions for the retention metrics.
pub(super) fn describe() {
    describe_counter!(REMOVED, "Rows deleted by retention, by kind");
    describe_counter!(FAILED, "Retention pages that failed with a store error");
    describe_gauge!(OLDEST, "Time since the oldest retained row became terminal, by kind");
}

/// Configuration for the [`RetentionTask`].
#[derive(Debug, Clone, Copy)]
pub struct RetentionOptions {
    /// Retention periods.
    pub policy: RetentionPeriods,
    /// Retention period of the audit log.
    pub audit: Duration,
    /// How long the wall clock must be stable before deletion starts.
    pub start_after: Duration,
}

/// Deletes terminal rows past their retention period. Clones share the same state.
#[derive(Clone)]
pub struct RetentionTask {
    options: RetentionOptions,
    store: Store,
    env: Env,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Last readings of the wall clock and the monotonic clock.
    clocks: Option<(Timestamp, Duration)>,
    /// Monotonic time since which the wall clock has not jumped.
    stable_since: Duration,
    /// Index of the current retention category and the cursor within it. `None` between passes.
    position: Option<(usize, Option<RetentionCursor>)>,
    /// Monotonic time at which the next pass starts.
    next_pass_at: Duration,
    pass: RetentionPass,
    last_pass: Option<CompletedPass>,
    removed: DeletedRows,
}

/// A pass that has covered every retention category.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompletedPass {
    /// Completion time.
    pub at: Timestamp,
    /// Final counters.
    pub pass: RetentionPass,
}

/// Snapshot of the [`RetentionTask`]'s progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionProgress {
    /// Current phase.
    pub phase: RetentionPhase,
    /// Counters for the pass in progress, or for the last one when idle.
    pub pass: RetentionPass,
    /// The last completed pass.
    pub last_pass: Option<CompletedPass>,
    /// Rows deleted since this host started.
    pub removed: DeletedRows,
}

impl RetentionTask {
    /// Creates the task. Call [`run`](Self::run) to start it.
    pub fn new(options: RetentionOptions, store: Store, env: Env) -> Self {
        Self { options, store, env, state: Arc::default() }
    }

    /// Returns the configured retention periods.
    pub fn policy(&self) -> &RetentionPeriods {
        &self.options.policy
    }

    /// Runs until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        loop {
            let pause = tokio::select! {
                () = stop.cancelled() => return,
                pause = self.tick() => pause,
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = env::sleep(pause.min(CLOCK_CHECK_INTERVAL)) => {}
            }
        }
    }

    /// Processes one page if one is due, and returns the time to wait before the next call.
    pub async fn tick(&self) -> Duration {
        if self.store.tenants().directory().is_on_hold() {
            return RETRY_DELAY;
        }
        let monotonic = self.env.clock.monotonic();
        let (category, cursor) = match self.next_page(monotonic) {
            Ok(position) => position,
            Err(pause) => return pause,
        };
        match self.purge(category, cursor).await {
            Ok(page) => {
                let elapsed = self.env.clock.monotonic().saturating_sub(monotonic);
                if page.is_some_and(|page| self.record_page(category, &page)) {
                    self.record_oldest_ages().await;
                    if let Err(error) = self.discard_unused_blobs().await {
                        counter!(FAILED).increment(1);
                        tracing::warn!(%error, "retention failed to discard unused blobs; the next pass will retry");
                    }
                    return PASS_INTERVAL;
                }
                (elapsed * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
            }
            Err(error) => {
                counter!(FAILED).increment(1);
                tracing::warn!(%error, "retention failed to delete expired rows; will retry");
                RETRY_DELAY
            }
        }
    }

    /// Deletes one page. A pass begins with source state, the audit log, parked events, rate buckets, used
    /// signatures, the steps of deleted runs and the counters of old generations, for which this returns `None`.
    async fn purge(&self, category: usize, cursor: Option<RetentionCursor>) -> Result<Option<PurgePage>, StoreError> {
        let store = &self.store;
        let now = self.env.now();
        if (category, cursor) == (0, None) {
            let states = store.records().purge_states(now).await?;
            counter!(REMOVED, "kind" => "states").increment(states as u64);
            let entries = store.audit().purge(self.options.audit, now).await?;
            counter!(REMOVED, "kind" => "audit_entries").increment(entries as u64);
            let parked = store.parked().purge(self.policy().events, now).await?;
            counter!(REMOVED, "kind" => "parked_events").increment(parked as u64);
            let buckets = store.rate_limits().purge(now).await?;
            let signatures = store.signatures().purge(now).await?;
            let is_full = [states, entries, parked, buckets, signatures].contains(&(PURGE_PAGE_MAX as usize));
            if is_full || store.journals().purge().await? || store.health().fold_old_counters().await? {
                return Ok(None);
            }
        }
        store.retention().purge(RetentionCategory::ALL[category], self.policy(), cursor, now).await.map(Some)
    }

    /// Ends a pass by discarding the blobs of the runs that are gone, and those that attempts have left behind.
    async fn discard_unused_blobs(&self) -> Result<(), StoreError> {
        let clock = &self.env.clock;
        let mut cursor = None;
        loop {
            let started_at = clock.monotonic();
            cursor = self.store.blobs().discard_unused(cursor).await?;
            if cursor.is_none() {
                return Ok(());
            }
            env::sleep((clock.monotonic().saturating_sub(started_at) * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }

    /// Returns the current phase and counters.
    pub fn progress(&self) -> RetentionProgress {
        let monotonic = self.env.clock.monotonic();
        let state = self.state.lock();
        let phase = if state.clocks.is_none() || self.time_until_stable(&state, monotonic).is_some() {
            RetentionPhase::Waiting
        } else if state.position.is_some() {
            RetentionPhase::Deleting
        } else {
            RetentionPhase::Idle
        };
        RetentionProgress { phase, pass: state.pass, last_pass: state.last_pass, removed: state.removed }
    }

    /// Returns the policy, the store's backlog and the task's progress.
    pub async fn status(&self) -> Result<Retention, StoreError> {
        let retained = self.store.retention().stats(self.policy(), self.env.now()).await?;
        let RetentionPeriods { events, messages, failed } = *self.policy();
        let days = |period: Duration| period.as_secs() / DAY.as_secs();
        let days = RetentionDays { events: days(events), messages: days(messages), failed: failed.map(days) };
        let RetentionProgress { phase, pass, last_pass, removed } = self.progress();
        let (last_pass_at, last_pass) = last_pass.map(|last| (last.at, last.pass)).unzip();
        Ok(Retention { days, retained, phase, removed, pass, last_pass_at, last_pass })
    }

    /// Returns the category index and cursor of the next page, or `Err` with the time to wait.
    fn next_page(&self, monotonic: Duration) -> Result<(usize, Option<RetentionCursor>), Duration> {
        let mut state = self.state.lock();
        state.detect_clock_jump(self.env.now(), monotonic);
        if let Some(pause) = self.time_until_stable(&state, monotonic) {
            return Err(pause);
        }
        if state.position.is_none() && monotonic < state.next_pass_at {
            return Err(state.next_pass_at - monotonic);
        }
        if state.position.is_none() {
            state.pass = RetentionPass::default();
        }
        Ok(*state.position.get_or_insert((0, None)))
    }

    /// Returns how much longer the clock must stay stable, or `None` if deletion may proceed.
    fn time_until_stable(&self, state: &State, monotonic: Duration) -> Option<Duration> {
        let stable_for = monotonic.saturating_sub(state.stable_since);
        self.options.start_after.checked_sub(stable_for).filter(|remaining| !remaining.is_zero())
    }

    /// Records the result of a page and advances the cursor. Returns `true` if the pass is complete.
    fn record_page(&self, category: usize, page: &PurgePage) -> bool {
        let DeletedRows { events, runs, messages } = page.deleted;
        for (kind, rows) in [("events", events), ("runs", runs), ("messages", messages)] {
            counter!(REMOVED, "kind" => kind).increment(rows);
        }
        let mut state = self.state.lock();
        state.removed += page.deleted;
        state.pass.scanned += page.scanned;
        state.pass.removed += page.deleted;
        let next = if page.next.is_some() { category } else { category + 1 };
        state.position = (next < RetentionCategory::ALL.len()).then_some((next, page.next));
        if state.position.is_some() {
            return false;
        }
        state.next_pass_at = self.env.clock.monotonic() + PASS_INTERVAL;
        state.last_pass = Some(CompletedPass { at: self.env.now(), pass: state.pass });
        let RetentionPass { scanned, removed: DeletedRows { events, runs, messages } } = state.pass;
        if scanned > 0 {
            tracing::info!(scanned, events, runs, messages, "retention pass completed");
        }
        true
    }

    /// Updates the age gauge for the oldest retained row of each category.
    async fn record_oldest_ages(&self) {
        let kinds = [
            (RetentionCategory::Messages, "messages"),
            (RetentionCategory::DeadMessages, "failed_messages"),
            (RetentionCategory::Events, "events"),
            (RetentionCategory::DeadEvents, "failed_events"),
        ];
        for (category, kind) in kinds {
            // On error, leave the gauge for the next pass to update.
            let Ok(oldest) = self.store.retention().oldest_finished_at(category).await else { continue };
            let age = oldest.map_or(Duration::ZERO, |oldest| self.env.now().since(oldest));
            gauge!(OLDEST, "kind" => kind).set(age.as_secs_f64());
        }
    }
}

impl State {
    /// Restarts the stability period on the first call and whenever the wall clock has jumped.
    fn detect_clock_jump(&mut self, wall: Timestamp, monotonic: Duration) {
        let jumped = self.clocks.is_none_or(|(wall_before, monotonic_before)| {
            let elapsed = monotonic.saturating_sub(monotonic_before);
            let expected = wall_before + elapsed;
            wall.since(expected).max(expected.since(wall)) > CLOCK_DRIFT_MAX
        });
        if jumped {
            if self.clocks.is_some() {
                tracing::warn!("wall clock jumped; pausing retention until it is stable");
            }
            self.stable_since = monotonic;
        }
        self.clocks = Some((wall, monotonic));
    }
}
