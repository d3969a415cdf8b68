//! Reads the queue of runs and the ticks of schedules for the watchdog, and makes its repairs to runs.
//!
//! The queue has one index range for each *scope* (pack, work type and generation), queue class and state. The watchdog
//! reads only the *ends* of each range. The first run shows whether the queue is moving, and the last shows a delay or
//! lease that was written while a clock was ahead. For those two states, `sort_key` is the time at which the wait ends.
//! The watchdog also cycles through the waiting runs, to find any whose steps have all finished.
//!
//! A *waiting* run awaits one of its steps, such as a request, and a *blocked* one is queued behind another run.
//! `ready_tenant` is the tenant of a ready run and empty otherwise. The statements name it, and repeat
//! `state IN ({claimable})`, to match the index.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_api::RunStatus;
use forebay_core::model::destination::STEP_TIMEOUT_SETTINGS;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_core::model::work_item::WorkState;
use forebay_sql::codes::HELD_FROM;
use forebay_sql::{Query, SqlError, columns, query, row_struct};

use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Watchdog;
use crate::operations::query::events::status_key;
use crate::operations::query::runs::{STUCK_AFTER, STUCK_AFTER_TIMEOUTS};
use crate::{CursorId, StoreError, StoreTime};

/// Number of waiting runs that one call checks per generation and queue class.
const WAITING_ROWS_MAX: usize = 32;
/// Number of generations with nothing but waiting and blocked runs that one call checks. Each deploy can leave one.
const DORMANT_SCOPES_MAX: usize = 1;
/// Number of failing requests, and of failed runs, that are read to find the stuck runs.
const FAILING_REQUESTS_MAX: usize = 1_000;
/// Number of delays or leases that one call shortens per generation and queue class.
const SHORTENED_ROWS_MAX: usize = 1_024;
/// Number of recorded ticks per page.
const TICKS_MAX: usize = 256;

const COUNTS: &str = "
    SELECT pack, work_type, generation, state, sum(count) AS total FROM work_item_counter
    WHERE work_type IN ({any_work_type})
    GROUP BY pack, work_type, generation, state HAVING sum(count) > 0 ORDER BY pack, work_type, generation, state";

pub(crate) const FIRST: &str = "
    SELECT id, epoch, tenant, pack, generation, state, sort_key, mirror AS is_mirror
    FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state IN ({claimable}) AND state = :state
    ORDER BY ready_tenant, sort_key, run_after, created_at, id LIMIT 1";

/// Selects the delays or leases that end last.
///
/// A run that is held, for example because its tenant is disabled, is stored as delayed until `:never` or later. No
/// clock has computed that time, so it is left out.
pub(crate) const LAST: &str = "
    SELECT id, epoch, tenant, pack, generation, state, sort_key, mirror AS is_mirror
    FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state IN ({claimable}) AND state = :state AND ready_tenant = '' AND sort_key > :after
        AND sort_key < :never
    ORDER BY sort_key DESC LIMIT :limit";

const SHORTEN: &str = "
    UPDATE work_item {index:work_item_id}
    SET sort_key = :until, run_after = CASE WHEN :state = {delayed} THEN :until ELSE run_after END
    FROM {batch} WHERE id = :id AND state = :state AND epoch = :epoch AND sort_key = :sort_key";

/// MySQL's claim index covers all states. The other engines have the partial index `work_item_suspended`. The search
/// for an outstanding step begins at the end of the journal, where it usually is. A run that gathers events has none.
pub(crate) const WAITING: &str = "
    SELECT id, sort_key,
        (SELECT number FROM step WHERE work_item_id = work_item.id AND step.finished_at IS NULL
            ORDER BY number DESC LIMIT 1) IS NULL AND (source_rules IS NULL OR wake_at IS NULL) AS is_stuck
    FROM work_item {index:work_item_claim}
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND queue_class = :class
        AND state = {waiting} AND ready_tenant = '' AND sort_key > :after
    ORDER BY sort_key LIMIT :limit";

const LOCK_ITEM: &str = "
    SELECT pack, work_type, generation, state FROM work_item {index:work_item_id} WHERE id = :id FOR UPDATE";

pub(crate) const OPEN_STEP: &str =
    "SELECT number FROM step WHERE work_item_id = :id AND finished_at IS NULL ORDER BY number DESC LIMIT 1";

/// Every claim counts an attempt, but resuming after a wait is not a new one. Like the outcome of a step, this
/// therefore subtracts one in advance.
const RESUME: &str = "
    UPDATE work_item {index:work_item_id}
    SET state = {ready}, attempt = greatest(attempt - 1, 0) WHERE id = :id";

/// `failing_event` is a generated column, which has the run's Event while a request of that run is being retried,
/// held or blocked.
const FAILING_REQUESTS: &str = "
    SELECT work_item_id, tenant, destination, state, status, {retried_since} AS failing_since, unfinished_writes
    FROM message {indexed_by:message_failing_event}
    WHERE failing_event IS NOT NULL ORDER BY failing_event LIMIT :limit";

const FAILED_HEADS: &str = "
    SELECT count(*) FROM (
        SELECT source_lane_id, route_lane_id FROM work_item {indexed_by:work_item_status}
        WHERE status_key = :status_key ORDER BY event_id DESC LIMIT :limit
    ) AS work_item WHERE {has_followers}";

const TICKS: &str = "
    SELECT tenant, key_scope, pack, name, tick FROM schedule_cursor
    WHERE tenant >= :tenant AND (tenant > :tenant OR key_scope > :scope
        OR (key_scope = :scope AND (pack > :pack OR (pack = :pack AND name > :name))))
    ORDER BY tenant, key_scope, pack, name LIMIT :limit";

row_struct! {
    /// The number of runs of one generation in one state.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct RunCount {
        scope: Scope,
        state: WorkState,
        total: u64,
    }
}

row_struct! {
    /// A run at one end of a part of the queue.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct QueueEnd {
        /// The run.
        pub id: WorkItemId,
        /// Changes with every claim.
        pub epoch: u32,
        /// Its tenant.
        pub tenant: TenantName,
        /// Its pack.
        pub pack: PackName,
        /// Its generation.
        pub generation: GenerationNumber,
        /// Ready, delayed or processing.
        pub state: WorkState,
        sort_key: i64,
        /// Whether a legacy worker can also claim its Event. Such a run may have to wait for that worker, so its
        /// standing still is not a stall.
        pub is_mirror: bool,
    }
}

row_struct! {
    struct WaitingRun {
        id: WorkItemId,
        sort_key: i64,
        is_stuck: bool,
    }
}

row_struct! {
    /// The last tick that was handled for a schedule.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct LastTick {
        /// Whose tick it is.
        pub cursor: CursorId,
        /// Time of the tick.
        pub tick: Timestamp,
    }
}

/// The runs of a tenant whose requests to one destination are held or blocked, or keep failing or timing out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StuckRuns {
    /// Their tenant.
    pub tenant: TenantName,
    /// The destination.
    pub destination: DestinationName,
    /// At least one.
    pub runs: BTreeSet<WorkItemId>,
    /// The result of the last attempt of one of their requests. It quotes nothing from the response (A13).
    pub last_error: String,
}

row_struct! {
    struct FailingRequest {
        work_item_id: WorkItemId,
        tenant: TenantName,
        destination: DestinationName,
        state: MessageState,
        status: Option<u16>,
        /// `None` if it is held or blocked.
        failing_since: Option<Timestamp>,
        unfinished_writes: u32,
    }
}

impl FailingRequest {
    fn keeps_timing_out(&self) -> bool {
        self.unfinished_writes >= STUCK_AFTER_TIMEOUTS
    }

    fn describe(&self) -> String {
        if self.state == MessageState::Uncertain {
            return "held, because it may have been carried out: see `forebay run resolve`".to_owned();
        }
        if self.failing_since.is_none() {
            return "it cannot be sent: see `forebay lane show`".to_owned();
        }
        let last = self.status.map_or("no response".to_owned(), |status| format!("status {status}"));
        if !self.keeps_timing_out() {
            return last;
        }
        format!("{last}; a write keeps timing out or being cut off: if the call is slow, raise {STEP_TIMEOUT_SETTINGS}")
    }
}

/// The state of all packs' queues.
#[derive(Debug, Default)]
pub struct QueueProgress {
    counts: Vec<RunCount>,
    /// The first and last runs of each generation, queue class and claimable state.
    pub ends: Vec<QueueEnd>,
    /// Runs that are waiting, although all their steps have finished.
    pub stuck: Vec<WorkItemId>,
}

/// Where [`Watchdog::queue_progress`] continues its cycle through the waiting runs.
#[derive(Debug, Default)]
pub struct WaitingCursor {
    positions: BTreeMap<(Scope, QueueClass), i64>,
    /// Counts the calls, and selects the dormant generations to check next.
    round: usize,
}

impl WaitingCursor {
    /// Returns the counts of the generations to check in this round: those with claimable runs, and a few of the others.
    fn next_round(&mut self, counts: &[RunCount]) -> Vec<RunCount> {
        let mut chosen = BTreeSet::new();
        let mut dormant = BTreeSet::new();
        for RunCount { scope, state, .. } in counts {
            match state {
                WorkState::Ready | WorkState::Delayed | WorkState::Processing => _ = chosen.insert(scope),
                WorkState::Waiting | WorkState::Blocked => _ = dormant.insert(scope),
                WorkState::Done | WorkState::Dead => {}
            }
        }
        self.positions.retain(|(scope, _), _| dormant.contains(scope));
        self.round += 1;
        let first = self.round * DORMANT_SCOPES_MAX % dormant.len().max(1);
        chosen.extend(dormant.iter().cycle().skip(first).take(DORMANT_SCOPES_MAX));
        counts.iter().filter(|count| chosen.contains(&count.scope)).cloned().collect()
    }
}

impl QueueEnd {
    /// Returns the end of the run's delay or lease, or `None` if it is ready.
    pub fn waits_until(&self) -> Option<Timestamp> {
        (self.state != WorkState::Ready).then_some(Timestamp::from_millis(self.sort_key))
    }

    /// Returns the time until the run can be claimed, or `None` if it can be now.
    pub fn remaining(&self, time: StoreTime) -> Option<Duration> {
        // The two times differ only just after the clock has jumped, until the host accepts the jump. Leases follow the
        // database's clock at once, so that all hosts agree on them, whereas delays still use the time without it.
        let now = if self.state == WorkState::Processing { time.lease } else { time.now };
        let until = self.waits_until()?;
        (until >= now).then(|| until.since(now))
    }
}

impl QueueProgress {
    /// Returns `true` if any run waits for a step.
    pub fn has_waiting_runs(&self) -> bool {
        self.counts.iter().any(|count| count.state == WorkState::Waiting)
    }

    /// Returns `true` if there are both failed and blocked runs.
    pub fn may_have_failed_heads(&self) -> bool {
        [WorkState::Dead, WorkState::Blocked].iter().all(|state| self.counts.iter().any(|count| count.state == *state))
    }

    /// Returns a value that changes when a run of `pack` is executed, but not when one is added.
    pub fn outcomes(&self, pack: &PackName) -> Vec<RunCount> {
        let is_outcome = |count: &&RunCount| !matches!(count.state, WorkState::Ready | WorkState::Blocked);
        self.counts.iter().filter(|count| count.scope.pack == *pack).filter(is_outcome).cloned().collect()
    }
}

/// Returns the parts of the queue that have unfinished runs. Their counters are not trusted to say in which state.
fn ranges(counts: &[RunCount]) -> Vec<(Scope, QueueClass)> {
    let mut scopes = Vec::from_iter(counts.iter().filter(|count| !count.state.is_terminal()).map(|count| &count.scope));
    scopes.dedup();
    scopes.into_iter().flat_map(|scope| QueueClass::ALL.map(|class| (scope.clone(), class))).collect()
}

/// Returns the queries for the last `limit` rows of each range that wait beyond `after`.
fn last_rows(counts: &[RunCount], state: WorkState, after: Timestamp, limit: usize) -> Vec<Query> {
    let select = |(Scope { pack, work_type, generation }, class): (Scope, QueueClass)| {
        query!(LAST, pack = &pack, work_type, generation, class, state, after, never = HELD_FROM, limit)
    };
    ranges(counts).into_iter().map(select).collect()
}

impl Watchdog<'_> {
    /// Reads the ends of all queues from the primary, and checks the next few waiting runs.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn queue_progress(self, cursor: &mut WaitingCursor) -> Result<QueueProgress, StoreError> {
        let counts: Vec<RunCount> = self.read_primary(vec![vec![query!(COUNTS)]]).await?.take()?;
        let chosen = cursor.next_round(&counts);
        let mut ends = Vec::new();
        for state in [WorkState::Ready, WorkState::Delayed, WorkState::Processing] {
            for (Scope { pack, work_type, generation }, class) in ranges(&chosen) {
                ends.push(query!(FIRST, pack = &pack, work_type, generation, class, state));
            }
            if state != WorkState::Ready {
                ends.extend(last_rows(&chosen, state, Timestamp::default(), 1));
            }
        }
        let waiting = ranges(&chosen);
        if waiting.is_empty() {
            return Ok(QueueProgress::default());
        }
        let mut groups = vec![ends];
        for range in &waiting {
            let (Scope { pack, work_type, generation }, class) = range.clone();
            let after = cursor.positions.get(range).copied().unwrap_or(-1);
            let limit = WAITING_ROWS_MAX;
            groups.push(vec![query!(WAITING, pack = &pack, work_type, generation, class, after, limit)]);
        }
        let mut reads = self.read_primary(groups).await?;
        let mut progress = QueueProgress { counts, ends: reads.take()?, stuck: Vec::new() };
        // A held run is stored as a delay that never ends, and is not evidence of a wrong clock.
        progress.ends.retain(|end| end.state != WorkState::Delayed || end.sort_key < HELD_FROM);
        for range in waiting {
            let page: Vec<WaitingRun> = reads.take()?;
            cursor.positions.remove(&range);
            // After a page that is not full, the next call starts at the beginning of the range.
            if let Some(last) = page.get(WAITING_ROWS_MAX - 1) {
                // Runs that different hosts have stored can share a key, so the next page begins with the last one,
                // unless that has filled this page.
                let previous = page.iter().rfind(|run| run.sort_key != last.sort_key);
                cursor.positions.insert(range, previous.unwrap_or(last).sort_key);
            }
            progress.stuck.extend(page.iter().filter(|run| run.is_stuck).map(|run| run.id));
        }
        Ok(progress)
    }

    /// Returns the runs that are stuck on a request, as far as the oldest 1,000 failing requests show.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn stuck_runs(self, now: Timestamp) -> Result<Vec<StuckRuns>, StoreError> {
        let mut requests: Vec<FailingRequest> =
            self.store.query_all(query!(FAILING_REQUESTS, limit = FAILING_REQUESTS_MAX)).await?;
        requests.retain(|request| {
            request.failing_since.is_none_or(|since| now.since(since) >= STUCK_AFTER) || request.keeps_timing_out()
        });
        // The first request describes its group. Those that keep timing out go first, because their description has a
        // remedy.
        requests.sort_by_key(|request| !request.keeps_timing_out());
        let mut groups = BTreeMap::new();
        for request in requests {
            let last_error = request.describe();
            let FailingRequest { work_item_id, tenant, destination, .. } = request;
            let group = groups.entry((tenant.clone(), destination.clone()));
            group
                .or_insert(StuckRuns { tenant, destination, runs: BTreeSet::new(), last_error })
                .runs
                .insert(work_item_id);
        }
        Ok(groups.into_values().collect())
    }

    /// Returns the number of failed runs that block others in an ordering lane, among the newest 1,000 failed runs.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn failed_heads(self) -> Result<u64, StoreError> {
        let status_key = status_key(RunStatus::Failed);
        self.store.query_one(query!(FAILED_HEADS, status_key, limit = FAILING_REQUESTS_MAX)).await
    }

    /// Makes a waiting run ready if all its steps have finished. Returns whether it did.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn resume_run(self, id: WorkItemId) -> Result<bool, StoreError> {
        self.store.write("resume_run", move |tx| Box::pin(resume(tx, id))).await
    }

    /// Makes retries due that wait for longer than `retry_max`, and renews leases that last longer than `lease`. Both
    /// were written while the clock was ahead. Returns their number, which is limited per call.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn shorten_run_waits(
        self,
        retry_max: Duration,
        lease: Duration,
        now: Timestamp,
    ) -> Result<u64, StoreError> {
        self.store
            .write("shorten_run_waits", move |tx| {
                Box::pin(async move {
                    let time = tx.time(now);
                    // Another host may already have accepted a forward jump of the clock that this one has not, so the
                    // limit starts from the later of the two times. The tolerance allows for small errors.
                    let latest_retry = time.latest() + retry_max + CLOCK_TOLERANCE;
                    let retries = shorten(tx, WorkState::Delayed, latest_retry, time.now).await?;
                    let until = time.lease + lease;
                    Ok(retries + shorten(tx, WorkState::Processing, until + CLOCK_TOLERANCE, until).await?)
                })
            })
            .await
    }

    /// Lets all leases of runs expire.
    pub(super) async fn expire_run_leases(self, now: Timestamp) -> Result<(), StoreError> {
        let past = now - Duration::from_millis(1);
        loop {
            let expired =
                self.store.write("expire_leases", move |tx| Box::pin(shorten(tx, WorkState::Processing, past, past)));
            if expired.await? == 0 {
                return Ok(());
            }
        }
    }

    /// Reads a page of recorded ticks from the primary, for the cursors that sort after `after`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads), or a [write error](StoreError#writes) on a server, where the writer performs
    /// the read.
    pub async fn last_ticks(self, after: Option<&CursorId>) -> Result<Vec<LastTick>, StoreError> {
        let scope = after.map(|id| id.scope.to_string()).unwrap_or_default();
        let schedule = after.map(|id| &id.schedule);
        let (tenant, pack, name) =
            schedule.map_or(("", "", ""), |id| (id.tenant.as_str(), id.pack.as_str(), id.name.as_str()));
        let page = query!(TICKS, tenant, scope = scope.as_str(), pack, name, limit = TICKS_MAX);
        Ok(self.read_primary(vec![vec![page]]).await?.take()?)
    }
}

async fn resume(tx: &mut Transaction<'_>, id: WorkItemId) -> Result<bool, SqlError> {
    let item = tx.connection.query(query!(LOCK_ITEM, id)).await?;
    let item: Option<(Scope, WorkState)> = item.optional(columns!(scope, state))?;
    let Some((scope, WorkState::Waiting)) = item else { return Ok(false) };
    if tx.connection.query_optional::<u32, _>(query!(OPEN_STEP, id)).await?.is_some() {
        return Ok(false);
    }
    tx.connection.buffer(query!(RESUME, id));
    tx.count_work_item(&scope, Some(WorkState::Waiting), WorkState::Ready);
    tx.work_changed = true;
    Ok(true)
}

/// Moves the delays or leases that end after `latest` to `until`, and returns their number.
async fn shorten(
    tx: &mut Transaction<'_>,
    state: WorkState,
    latest: Timestamp,
    until: Timestamp,
) -> Result<u64, SqlError> {
    let counts: Vec<RunCount> = tx.connection.query_all(query!(COUNTS)).await?;
    let mut rows: Vec<QueueEnd> =
        tx.connection.query_all(last_rows(&counts, state, latest, SHORTENED_ROWS_MAX)).await?;
    // The legacy worker decides how long a mirror is delayed.
    rows.retain(|row| !(row.is_mirror && state == WorkState::Delayed));
    // The rows keep their state, so no counter shows which packs are affected. This wakes the schedulers of all.
    tx.uncounted_work_changed |= !rows.is_empty();
    let update = |QueueEnd { id, epoch, sort_key, .. }| query!(SHORTEN, id, state, epoch, sort_key, until);
    tx.connection.modify(rows.into_iter().map(update)).await
}
