//! The numbers of WorkItems and messages in each state, for metrics and the admin API. They come from counters that
//! every transaction updates, so their cost is independent of the backlog.
//!
//! Like claims, they ignore the work types that this version does not know. `ready` includes only the WorkItems that no
//! earlier run blocks in an ordering lane. See `live` for statistics that also account for due times, lease expiry and
//! legacy workers.

use std::collections::BTreeMap;

use forebay_api::{self as api, ClaimableCounts, RunStatus};
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState, WorkType};
use forebay_sql::{Row, SqlError, Sum, corrupt, query};

use crate::StoreError;
use crate::handles::Queries;

/// Row counts by state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stats {
    /// Number of WorkItems in each state, including zero counts.
    pub work_items: BTreeMap<WorkState, u64>,
    /// Number of messages in each state, including zero counts.
    pub messages: BTreeMap<MessageState, u64>,
    /// The done WorkItems whose flows have not returned, without zero counts. Their *conclusion* says why they are done
    /// instead: they were ignored or cancelled, or are only the placeholder of a signal, which is no run.
    conclusions: BTreeMap<Conclusion, u64>,
    /// The WorkItems that a successor or a replay has replaced in their run, without zero counts.
    replaced: BTreeMap<WorkState, u64>,
    /// The messages that carry steps, without zero counts. They are the requests that flows wait for and the timers of
    /// their sleeps and waits, which `messages` includes but users do not see as messages.
    steps: BTreeMap<(MessageKind, MessageState), u64>,
}

/// Whether statistics come from the counters or from the rows.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Precision {
    Cheap,
    Exact,
}

/// Row counts and counter values from a single snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExactStats {
    /// Actual row counts by state.
    pub rows: Stats,
    /// Counter values. Any difference from `rows` indicates a bug or a manual edit.
    pub counters: Stats,
    /// WorkItems that are claimable now.
    pub claimable: ClaimableCounts,
    /// Number of delayed WorkItems that are *held*: the host makes them wait, for example because their tenant is
    /// disabled.
    pub held: u64,
    /// Number of blocked WorkItems queued behind the active item of their projection.
    pub queued: u64,
    /// Number of Events without a WorkItem, except those that are left to a legacy worker and counted by its status.
    pub uncovered: u64,
    /// What the counts of WorkItems need to equal the lists of runs.
    pub(crate) corrections: RunCorrections,
}

/// Accounts for the runs whose status does not follow from the state of their WorkItem, or that are not listed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RunCorrections {
    /// What to add to the number of runs with each status.
    runs: BTreeMap<RunStatus, i64>,
    /// The runs of timers that are not listed.
    timer_runs: BTreeMap<RunStatus, i64>,
}

/// Reads both tables in one statement. Separate reads could show a finished item without its messages.
const COUNTERS: &str = "
    SELECT 0 AS part, state, conclusion AS variant, sum(count) AS total FROM work_item_counter
    WHERE work_type IN ({any_work_type}) GROUP BY state, conclusion
    UNION ALL
    SELECT 1, state, kind, sum(count) FROM message_counter GROUP BY state, kind
    UNION ALL
    SELECT 2, state, 0, sum(count) FROM work_item_counter WHERE work_type = {replaced_items} GROUP BY state";

const OLDEST_UNCERTAIN: &str = "SELECT (SELECT {min}(uncertain_since) FROM message WHERE uncertain_since IS NOT NULL)";
const OLDEST_FAILING: &str = "SELECT (SELECT {min}(failing_since) FROM message WHERE failing_since < {held_from})";

impl Default for Stats {
    /// Returns statistics with a zero count for every state.
    fn default() -> Self {
        Self {
            work_items: WorkState::ALL.into_iter().map(|state| (state, 0)).collect(),
            messages: MessageState::ALL.into_iter().map(|state| (state, 0)).collect(),
            conclusions: BTreeMap::new(),
            replaced: BTreeMap::new(),
            steps: BTreeMap::new(),
        }
    }
}

impl Stats {
    /// Adds `delta` to the number of WorkItems in `state` with this conclusion.
    pub(crate) fn add_work_items(&mut self, state: WorkState, conclusion: Conclusion, delta: i64) {
        let add = |count: &mut u64| *count = count.saturating_add_signed(delta);
        add(self.work_items.entry(state).or_default());
        if conclusion != Conclusion::Returned && delta != 0 {
            add(self.conclusions.entry(conclusion).or_default());
        }
    }

    /// Adds the WorkItems that a row counts.
    fn add_work_item_row(&mut self, row: &Row) -> Result<(), SqlError> {
        let Sum(count) = row.get("total")?;
        self.add_work_items(row.get("state")?, row.get("variant")?, count.cast_signed());
        Ok(())
    }

    /// Adds the replaced WorkItems that a row counts.
    fn add_replaced_row(&mut self, row: &Row) -> Result<(), SqlError> {
        let Sum(count) = row.get("total")?;
        if count > 0 {
            self.replaced.insert(row.get("state")?, count);
        }
        Ok(())
    }

    /// Adds the messages that a row counts.
    fn add_message_row(&mut self, row: &Row) -> Result<(), SqlError> {
        let Sum(count) = row.get("total")?;
        let state = row.get("state")?;
        let kind = row.get("variant")?;
        *self.messages.entry(state).or_default() += count;
        if kind != MessageKind::Message && count > 0 {
            self.steps.insert((kind, state), count);
        }
        Ok(())
    }

    /// Regroups the counts as users see them. `held` of the delayed WorkItems are not retrying, but queued.
    pub(super) fn report(&self, held: u64, claimable: ClaimableCounts, corrections: &RunCorrections) -> api::Stats {
        let held = held.min(self.work_items[&WorkState::Delayed]);
        let mut runs = BTreeMap::from_iter(RunStatus::ALL.map(|status| (status, 0_u64)));
        for (&state, count) in &self.work_items {
            add_runs(&mut runs, RunStatus::counted(state, Conclusion::Returned), count.cast_signed());
        }
        // The loop above has counted every done WorkItem as succeeded. Those that ended otherwise move to their status.
        for (&conclusion, count) in &self.conclusions {
            add_runs(&mut runs, Some(RunStatus::Succeeded), -count.cast_signed());
            add_runs(&mut runs, RunStatus::counted(WorkState::Done, conclusion), count.cast_signed());
        }
        add_runs(&mut runs, Some(RunStatus::Retrying), -held.cast_signed());
        add_runs(&mut runs, Some(RunStatus::Queued), held.cast_signed());
        for (&state, count) in &self.replaced {
            add_runs(&mut runs, RunStatus::counted(state, Conclusion::Returned), -count.cast_signed());
        }
        for (&status, &delta) in &corrections.runs {
            add_runs(&mut runs, Some(status), delta);
        }
        let mut timer_runs = BTreeMap::from_iter(RunStatus::OF_UNLISTED_TIMERS.map(|status| (status, 0_u64)));
        for (&status, &count) in &corrections.timer_runs {
            add_runs(&mut timer_runs, Some(status), count);
        }

        let steps = |kind, state| self.steps.get(&(kind, state)).copied().unwrap_or(0);
        let messages = self.messages.iter().map(|(&state, count)| {
            (state, count - steps(MessageKind::Request, state) - steps(MessageKind::Timer, state))
        });
        let unfinished = MessageState::ALL.into_iter().filter(|state| !state.is_terminal());
        api::Stats {
            runs,
            timer_runs,
            blocked: self.work_items[&WorkState::Blocked],
            held,
            messages: messages.collect(),
            requests: unfinished.map(|state| (state, steps(MessageKind::Request, state))).collect(),
            claimable,
            exact: None,
        }
    }
}

/// Adds `delta` to the number of runs with `status`, if that is one of the reported ones.
fn add_runs(runs: &mut BTreeMap<RunStatus, u64>, status: Option<RunStatus>, delta: i64) {
    if let Some(count) = status.and_then(|status| runs.get_mut(&status)) {
        *count = count.saturating_add_signed(delta);
    }
}

impl Queries<'_> {
    /// Returns the current counter values.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn stats(self) -> Result<Stats, StoreError> {
        let mut stats = Stats::default();
        self.store.query(query!(COUNTERS)).await?.all(|row| match row.get::<i64>("part")? {
            0 => stats.add_work_item_row(row),
            1 => stats.add_message_row(row),
            _ => stats.add_replaced_row(row),
        })?;
        Ok(stats)
    }

    /// Returns the start of the oldest attempt with an unknown outcome whose message is still being retried, or is held
    /// until an operator decides.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn oldest_uncertain(self) -> Result<Option<Timestamp>, StoreError> {
        self.store.query_one(query!(OLDEST_UNCERTAIN)).await
    }

    /// Returns the start of the oldest failed attempt whose message has not ended.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn oldest_failing(self) -> Result<Option<Timestamp>, StoreError> {
        self.store.query_one(query!(OLDEST_FAILING)).await
    }
}

impl RunCorrections {
    /// Takes the runs of timers that a row counts out of the listed runs.
    fn add_timers(&mut self, row: &Row, count: i64) -> Result<(), SqlError> {
        if let Some(status) = RunStatus::counted(row.get("state")?, row.get("variant")?) {
            *self.runs.entry(status).or_default() -= count;
            *self.timer_runs.entry(status).or_default() += count;
        }
        Ok(())
    }

    /// Moves the runs that a row counts from the status of their state to `to`. Its `variant` is their work type.
    fn add_moved(&mut self, row: &Row, to: RunStatus, count: i64) -> Result<(), SqlError> {
        let counts = match row.get("variant")? {
            WorkType::ConnectorEvent => &mut self.runs,
            WorkType::WorkflowActionApply => &mut self.timer_runs,
        };
        if let Some(from) = RunStatus::counted(row.get("state")?, Conclusion::Returned) {
            *counts.entry(from).or_default() -= count;
        }
        *self.runs.entry(to).or_default() += count;
        Ok(())
    }
}

impl ExactStats {
    fn add_claimable(&mut self, state: WorkState, count: u64) {
        if let Some(total) = self.claimable.get_mut(state) {
            *total += count;
        }
    }

    /// Accumulates a row of a statement of `live`.
    pub(crate) fn add(&mut self, row: &Row) -> Result<(), SqlError> {
        let Sum(count) = row.get("total")?;
        match row.get::<String>("kind")?.as_str() {
            "work_items" => {
                self.rows.add_work_item_row(row)?;
                if row.get("claimable")? {
                    self.add_claimable(row.get("state")?, count);
                }
            }
            "messages" => self.rows.add_message_row(row)?,
            "work_item_counters" => self.counters.add_work_item_row(row)?,
            "message_counters" => self.counters.add_message_row(row)?,
            "replaced" => self.rows.add_replaced_row(row)?,
            "replaced_counters" => self.counters.add_replaced_row(row)?,
            "timers" => self.corrections.add_timers(row, count.cast_signed())?,
            "cancelling" => self.corrections.add_moved(row, RunStatus::Cancelling, count.cast_signed())?,
            "failing_requests" => self.corrections.add_moved(row, RunStatus::Retrying, count.cast_signed())?,
            "held" => self.held = count,
            "claimable" => self.add_claimable(row.get("state")?, count),
            "queued" => self.queued = count,
            "uncovered" => self.uncovered = count,
            kind => return Err(corrupt("kind of count", kind)),
        }
        Ok(())
    }
}
