//! The background task that deletes finished rows once their retention period has passed.
//!
//! It works in *passes*. A pass goes through a list of stages, one for each kind of row (see `stage`), and each stage
//! deletes one page per call of [`RetentionTask::tick`].
//!
//! ```text
//!   waiting ──(clock stable)──> deleting ──(last stage done)─────> idle ──> deleting
//!      ^                           │                                │
//!      └───────(clock jumped)──────┴────────────────────────────────┘
//! ```
//!
//! Every host runs this task, and begins with its own share of the rows. The shares need not be agreed on, because the
//! store checks eligibility while it holds the row locks.
//!
//! Invariants:
//! - After startup or a clock jump, nothing is deleted until the wall clock has been stable for a while. A machine that
//!   boots with the wrong date must not treat current data as expired.
//! - The task yields to intake, but less so the further it is behind (see `pace`).
//! - The cursor is not persisted. After a restart, the task begins a new pass.

mod pace;
mod stage;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{DeletedRows, Retention, RetentionDays, RetentionPass, RetentionPhase};
use forebay_core::health::Finding;
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_platform::job::Job;
use forebay_store::{ClosedGenerations, RetentionCategory, Store, StoreError};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::pace::{Pace, PageReport};
use self::stage::{Stage, StagePage};

/// Interval between passes that find nothing.
const PASS_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Interval between passes that delete, unless they also spend long on rows that must stay.
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The interval between passes is at least this many times the time spent on pages that deleted nothing.
const FUTILE_TIME_FACTOR: u32 = 20;
/// Lag at which retention is reported as behind.
const LAG_REPORTED: Duration = Duration::from_secs(3_600);
/// Delay before retrying after a store error.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum interval between checks for clock jumps and requested passes, which cost no query.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum drift between the wall and monotonic clocks from one check to the next. More counts as a jump.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(5);

const REMOVED: &str = "forebay_retention_removed_total";
const FAILED: &str = "forebay_retention_failures_total";
const LAG: &str = "forebay_retention_lag_seconds";
const OLDEST: &str = "forebay_retention_oldest_seconds";

/// Registers descriptions for the retention metrics.
pub(super) fn describe() {
    describe_counter!(REMOVED, "Rows deleted by retention, by kind");
    describe_counter!(FAILED, "Retention pages that failed with a store error");
    describe_gauge!(OLDEST, "Time since the oldest retained row became terminal, by kind");
    describe_gauge!(LAG, "How far deletion is behind the retention periods");
}

fn count_removed(kind: &'static str, rows: u64) {
    counter!(REMOVED, "kind" => kind).increment(rows);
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
    /// Time from the closing of a generation to its deletion. An unused generation is first *closed* to new work. The
    /// time must outlast any transaction that may still be adding work to it.
    pub grace: Duration,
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
    /// The stages that the pass has yet to complete. Empty between passes.
    stages: VecDeque<Stage>,
    pace: Pace,
    /// The store's count of webhooks and sends after the last page. If it has changed by the next, intake is busy and
    /// retention pauses for longer.
    intake_count: u64,
    /// The closed generations that are waiting out `grace` before they are deleted.
    closed: ClosedGenerations,
    effort: Effort,
    /// Monotonic time at which the next pass starts.
    next_pass_at: Duration,
    /// Whether the next pass must not wait for that time.
    is_requested: bool,
    pass: RetentionPass,
    last_pass: Option<CompletedPass>,
    removed: DeletedRows,
}

/// What the task does next.
enum NextPage {
    /// It deletes up to `limit` rows of `stage`.
    Due { stage: Stage, limit: u32 },
    /// Nothing is due for this long.
    Wait(Duration),
}

/// What the current pass has spent and found.
#[derive(Debug, Default)]
struct Effort {
    /// A monotonic time.
    started_at: Duration,
    has_deleted: bool,
    /// Time spent on pages that deleted nothing.
    futile_time: Duration,
    /// Age of the backlog at the last page, beyond its retention period.
    overdue_by: Duration,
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

impl Job for RetentionTask {
    async fn round(&mut self) -> Duration {
        let pause = self.tick().await;
        // A long pause is cut short, so that `tick` notices a clock jump or a requested pass.
        if self.progress().phase == RetentionPhase::Deleting { pause } else { pause.min(CLOCK_CHECK_INTERVAL) }
    }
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
        gauge!(LAG).set(0.0);
        stop.run_until_cancelled(self.repeat()).await;
    }

    /// Processes one page if one is due, and returns the time to wait before the next call.
    pub async fn tick(&self) -> Duration {
        // Nothing is deleted during a hold, while an operator examines a database that has lost commits.
        if self.store.tenants().directory().is_on_hold() {
            return RETRY_DELAY;
        }
        let monotonic = self.env.clock.monotonic();
        let (stage, limit) = match self.next_page(monotonic) {
            NextPage::Due { stage, limit } => (stage, limit),
            NextPage::Wait(pause) => return pause,
        };
        let result = self.purge(stage, limit).await;
        let pause = match result {
            Ok(page) => self.record_page(&page, self.env.clock.monotonic().saturating_sub(monotonic)),
            Err(error) => {
                counter!(FAILED).increment(1);
                tracing::warn!(%error, "retention failed to delete expired rows; will retry");
                let mut state = self.state.lock();
                state.pace.restart();
                // A stage that keeps failing must not hold up the others in this pass.
                state.stages.rotate_left(1);
                RETRY_DELAY
            }
        };
        gauge!(LAG).set(self.lag().as_secs_f64());
        if !self.state.lock().stages.is_empty() {
            return pause;
        }
        let interval = self.complete_pass();
        self.record_oldest_ages().await;
        interval
    }

    /// Makes another pass start as soon as the clock has been stable for long enough.
    pub fn request_pass(&self) {
        self.state.lock().is_requested = true;
    }

    /// Returns how long the rows that are being deleted have been overdue, or else how long the pass has taken so far.
    fn lag(&self) -> Duration {
        let state = self.state.lock();
        if state.stages.is_empty() {
            return Duration::ZERO;
        }
        state.effort.overdue_by.max(self.env.clock.monotonic().saturating_sub(state.effort.started_at))
    }

    /// Returns a warning if retention is behind.
    pub fn finding(&self) -> Option<Finding> {
        let lag = self.lag();
        if lag < LAG_REPORTED {
            return None;
        }
        let detail =
            format!("retention is {} h behind, so the database holds more than it should", lag.as_secs() / 3_600);
        let remedy =
            "see `forebay status retention`; unless it is catching up, check the log and the load of the database";
        Some(Finding::warning("retention", detail).with_remedy(remedy))
    }

    /// Returns the current phase and counters.
    pub fn progress(&self) -> RetentionProgress {
        let monotonic = self.env.clock.monotonic();
        let state = self.state.lock();
        let phase = if state.clocks.is_none() || self.time_until_stable(&state, monotonic).is_some() {
            RetentionPhase::Waiting
        } else if !state.stages.is_empty() {
            RetentionPhase::Deleting
        } else {
            RetentionPhase::Idle
        };
        RetentionProgress { phase, pass: state.pass, last_pass: state.last_pass, removed: state.removed }
    }

    /// Returns the policy, the store's backlog and the task's progress.
    ///
    /// # Errors
    ///
    /// Fails if the backlog cannot be read from the store.
    pub async fn status(&self) -> Result<Retention, StoreError> {
        let retained = self.store.retention().stats(self.policy(), self.env.now()).await?;
        let RetentionPeriods { events, journals, messages, failed } = *self.policy();
        let days = |period: Duration| period.as_secs() / DAY.as_secs();
        let days = RetentionDays {
            events: days(events),
            journals: days(journals),
            messages: days(messages),
            failed: failed.map(days),
        };
        let RetentionProgress { phase, pass, last_pass, removed } = self.progress();
        let (last_pass_at, last_pass) = last_pass.map(|last| (last.at, last.pass)).unzip();
        Ok(Retention {
            days,
            retained,
            phase,
            lag_seconds: self.lag().as_secs(),
            removed,
            pass,
            last_pass_at,
            last_pass,
        })
    }

    /// Decides whether a page is due, and begins a new pass if it is time for one.
    fn next_page(&self, monotonic: Duration) -> NextPage {
        let mut state = self.state.lock();
        state.detect_clock_jump(self.env.now(), monotonic);
        if let Some(pause) = self.time_until_stable(&state, monotonic) {
            return NextPage::Wait(pause);
        }
        if state.stages.is_empty() {
            if !std::mem::take(&mut state.is_requested) && monotonic < state.next_pass_at {
                return NextPage::Wait(state.next_pass_at - monotonic);
            }
            state.pass = RetentionPass::default();
            state.effort = Effort { started_at: monotonic, ..Effort::default() };
            // The live hosts divide the rows between them, so that they do not compete for the same locks.
            state.stages = Stage::all(self.policy(), self.store.retention().host_share());
        }
        NextPage::Due { stage: state.stages[0], limit: state.pace.limit }
    }

    /// Returns how much longer the clock must stay stable, or `None` if deletion may proceed.
    fn time_until_stable(&self, state: &State, monotonic: Duration) -> Option<Duration> {
        let stable_for = monotonic.saturating_sub(state.stable_since);
        self.options.start_after.checked_sub(stable_for).filter(|remaining| !remaining.is_zero())
    }

    /// Records the result of a page, and returns the pause before the next.
    fn record_page(&self, &StagePage { next, has_deleted, rows }: &StagePage, elapsed: Duration) -> Duration {
        let DeletedRows { events, runs, journals, messages } = rows.deleted;
        for (kind, count) in [("events", events), ("runs", runs), ("journals", journals), ("messages", messages)] {
            count_removed(kind, count);
        }
        let lag = self.lag();
        let intake_count = self.store.retention().intake_count();
        let mut state = self.state.lock();
        state.removed += rows.deleted;
        state.pass.scanned += rows.scanned;
        state.pass.removed += rows.deleted;
        state.effort.has_deleted |= has_deleted;
        if !has_deleted {
            state.effort.futile_time += elapsed;
        }
        // Rows that others still need can be of any age. A page therefore counts as a backlog only if more than half of
        // it was deleted.
        let is_backlog = next.is_some() && 2 * (events + journals + messages) > rows.scanned;
        state.effort.overdue_by = if is_backlog { rows.overdue_by } else { Duration::ZERO };
        let has_intake = state.intake_count != intake_count;
        state.intake_count = intake_count;
        let pause =
            state.pace.record(PageReport { elapsed, is_remote: self.store.is_shared(), has_deleted, has_intake, lag });
        let Some(next) = next else {
            state.stages.pop_front();
            state.pace.restart();
            return Duration::ZERO;
        };
        state.stages[0] = next;
        pause
    }

    /// Returns the time until the next pass.
    fn complete_pass(&self) -> Duration {
        let mut state = self.state.lock();
        let mut interval = PASS_INTERVAL_MAX;
        // The next pass comes sooner if this one has found work, or if a closed generation still has to be deleted.
        if state.effort.has_deleted || !state.closed.is_empty() {
            interval = (state.effort.futile_time * FUTILE_TIME_FACTOR).clamp(PASS_INTERVAL_MIN, PASS_INTERVAL_MAX);
        }
        if std::mem::take(&mut state.is_requested) {
            interval = Duration::ZERO;
        }
        state.next_pass_at = self.env.clock.monotonic() + interval;
        state.last_pass = Some(CompletedPass { at: self.env.now(), pass: state.pass });
        let RetentionPass { scanned, removed: DeletedRows { events, runs, journals, messages } } = state.pass;
        if scanned > 0 {
            tracing::info!(scanned, events, runs, journals, messages, "retention pass completed");
        }
        interval
    }

    /// Updates the age gauge for the oldest retained row of each category.
    async fn record_oldest_ages(&self) {
        let kinds = [
            (RetentionCategory::Messages, "messages"),
            (RetentionCategory::DeadMessages, "failed_messages"),
            (RetentionCategory::Events, "events"),
            (RetentionCategory::Journals, "journals"),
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
        let jumped = match self.clocks {
            Some((wall_before, monotonic_before)) => {
                let expected = wall_before + monotonic.saturating_sub(monotonic_before);
                wall.since(expected).max(expected.since(wall)) > CLOCK_DRIFT_MAX
            }
            None => true,
        };
        if jumped {
            if self.clocks.is_some() {
                tracing::warn!("wall clock jumped; pausing retention until it is stable");
            }
            self.stable_since = monotonic;
            // The jump may have made rows expire, so a pass starts as soon as the clock is stable.
            self.is_requested = true;
        }
        self.clocks = Some((wall, monotonic));
    }
}
