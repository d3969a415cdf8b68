//! Finds the runs that are *stuck*, because a request of theirs has long been failing or blocked, and notifies the
//! application of each. `holds` does the same for the requests that are held.
//!
//! A run becomes stuck by the passing of time, so no transaction could report it. The supervisor's `stuck_runs` task
//! cycles through the requests in pages instead.
//!
//! A request is a step of its run, and is queued as a message.
//!
//! A notification about a child also names the root of its family, which is the run that the application knows.
//! Reporting the root itself would need a lock on it, and a walk through the parents to learn whether it waits at all.
//!
//! Invariant: the transaction that stores the notification also sets `work_item.stuck_steps`, under the lock on that row.
//! Only a step that the run starts afterwards can cause another, however many requests are stuck and hosts see them.
//! The exception is a step that becomes held, which lowers that number.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_api::{Notification, RunNotice};
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::lane::LaneIds;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::step::StepTag;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Engine, ReadBatch, SqlError, columns, query, row_struct};
use strum::IntoStaticStr;

use super::messages::{OPEN, OPEN_MYSQL};
use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::LAST_STEPS;
use crate::commit::transaction::notifications::message_id;
use crate::delivery::messages::notifications::{STATES, Subject};
use crate::flows::resume::OUTSTANDING;
use crate::handles::Watchdog;
use crate::operations::query::runs::{STUCK_AFTER, STUCK_AFTER_TIMEOUTS};
use crate::{ShardId, StoreError};

/// Number of messages that one call reads, which also bounds the runs that its transaction locks.
const PAGE_ROWS: usize = 256;

/// Number of blocked runs that are counted in one ordering lane.
const RUNS_BEHIND_MAX: usize = 10_000;

const TOO_MANY_REQUESTS: u16 = 429;

/// `failing_event` is a generated column, which has the run's Event while a request of that run is being retried,
/// held or blocked.
/// `unfinished_writes` counts the attempts of a writing request that have timed out or whose response was cut off.
const FAILING: &str = "
    SELECT failing_event AS event_id, id, work_item_id, step, status, {retried_since} AS failing_since,
        unfinished_writes
    FROM message {indexed_by:message_failing_event}
    WHERE failing_event IS NOT NULL AND failing_event > :after ORDER BY failing_event LIMIT :limit";

const BEHIND_IN_ROUTE: &str = "
    SELECT count(*) FROM (SELECT ordinal FROM work_item WHERE waiting_route = :lane LIMIT :limit) AS behind";

const BEHIND_IN_SOURCE: &str = "
    SELECT count(*) FROM (SELECT ordinal FROM work_item WHERE waiting_source = :lane LIMIT :limit) AS behind";

const REPORTED: &str = "
    SELECT id, stuck_steps FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND state < {done}";

const LOCK: &str = "
    SELECT id, stuck_steps FROM {batch} {join} work_item {index:work_item_id} ON id = :id AND state < {done}
    FOR UPDATE OF work_item";

const SET_REPORTED: &str = "
    UPDATE work_item {index:work_item_id} SET stuck_steps = :steps FROM {batch} WHERE id = :id";

row_struct! {
    struct FailingRequest {
        event_id: EventId,
        id: MessageId,
        work_item_id: WorkItemId,
        step: StepTag,
        status: Option<u16>,
        /// `None` if it is held or blocked.
        failing_since: Option<Timestamp>,
        unfinished_writes: u32,
    }
}

row_struct! {
    struct OpenMessage {
        entry: MessageEntry,
        seq: i64,
        /// Whether it is in the index of stuck requests.
        is_listed: bool,
    }
}

/// Why a run is stuck. Converts to the `cause` of its notification.
#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Cause {
    Uncertain { attempt: u32 },
    Failing,
    RateLimited,
    TimingOut,
    Blocked,
}

#[derive(Clone, Copy)]
pub(super) struct StuckRequest {
    pub(super) message: MessageId,
    pub(super) run: WorkItemId,
    pub(super) number: u32,
    pub(super) cause: Cause,
}

impl StuckRequest {
    /// Returns `true` if the run is unfinished, and has started this request since its last notification. `stuck_steps`
    /// has the number of steps that each unfinished run had at that notification.
    fn is_unreported(&self, stuck_steps: &HashMap<WorkItemId, u32>) -> bool {
        stuck_steps.get(&self.run).is_some_and(|steps| self.number >= *steps)
    }

    /// Derives the ID of its notification, which is therefore the same whichever host reports it.
    fn notification_id(&self) -> MessageId {
        let Self { message, run, cause, .. } = self;
        let change = match cause {
            Cause::Uncertain { attempt } => format!("{run} held {message} {attempt}"),
            _ => format!("{run} stuck {message}"),
        };
        message_id(run.time(), &change)
    }
}

impl Watchdog<'_> {
    /// Reads a page of the failing requests, and notifies the application of the runs that are newly stuck on one.
    ///
    /// Returns the `after` of the next page, or `None` if this was the last.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn notify_of_failing_requests(
        self,
        after: Option<EventId>,
        now: Timestamp,
    ) -> Result<Option<EventId>, StoreError> {
        let after = after.as_ref().map_or(&[][..], |id| id.as_bytes());
        let page: Vec<FailingRequest> = self.store.query_all(query!(FAILING, after, limit = PAGE_ROWS)).await?;
        let mut stuck = Vec::new();
        for request in &page {
            let Some(failing_since) = request.failing_since else { continue };
            let cause = if request.unfinished_writes >= STUCK_AFTER_TIMEOUTS {
                Cause::TimingOut
            } else if now.since(failing_since) < STUCK_AFTER {
                continue;
            } else if request.status == Some(TOO_MANY_REQUESTS) {
                Cause::RateLimited
            } else {
                Cause::Failing
            };
            stuck.push(StuckRequest {
                message: request.id,
                run: request.work_item_id,
                number: request.step.number,
                cause,
            });
        }
        self.notify(stuck, now).await?;
        let Some(last) = page.get(PAGE_ROWS - 1) else { return Ok(None) };
        // The last Event may have further requests, so the next page begins with it, unless it has filled this one.
        let previous = page.iter().rfind(|request| request.event_id != last.event_id);
        Ok(Some(previous.unwrap_or(last).event_id))
    }

    /// Like [`Self::notify_of_failing_requests`], for a page of the unfinished messages of `shard`. It finds the
    /// requests that have had no attempt, and so no failure, because nothing can be sent for their tenant and
    /// destination. The caller lists those pairs in `blocked`, each with the gate of its lane.
    ///
    /// The requests are listed as stuck until they are sent. The application is not notified of those whose gate is not
    /// open, because an operator has stopped them on purpose.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn notify_of_blocked_requests(
        self,
        shard: ShardId,
        blocked: &BTreeMap<EndpointName, Gate>,
        after: Option<i64>,
        now: Timestamp,
    ) -> Result<Option<i64>, StoreError> {
        // A message has a negative cursor until it has been given its sequence number.
        let after = after.unwrap_or(-i64::MAX);
        let select = match self.store.read_pool.engine() {
            Engine::MySql { .. } => query!(OPEN_MYSQL, shard, after, limit = PAGE_ROWS),
            _ => query!(OPEN, shard, after, limit = PAGE_ROWS),
        };
        let page: Vec<OpenMessage> = self.store.query_all(select).await?;
        let next = page.get(PAGE_ROWS - 1).map(|last| last.seq);
        let mut unlisted = Vec::new();
        let mut stuck = Vec::new();
        for OpenMessage { entry, is_listed, .. } in page {
            // Only the requests of runs count. A step's timer, such as that of a sleep, is a message too.
            if let (Some(step), Some(run)) = (entry.step, entry.work_item_id)
                && !step.is_timer
                && entry.state != MessageState::Uncertain
                && now.since(entry.due_at) >= STUCK_AFTER
                && let Some(&gate) = blocked.get(&entry.endpoint())
            {
                if !is_listed && entry.state.is_pending() {
                    unlisted.push(entry.id);
                }
                if gate == Gate::Open {
                    stuck.push(StuckRequest { message: entry.id, run, number: step.number, cause: Cause::Blocked });
                }
            }
        }
        if !unlisted.is_empty() {
            let marking = self.store.command("mark_blocked", unlisted.clone(), move |messages| {
                for &id in &unlisted {
                    messages.mark_blocked(id);
                }
            });
            marking.await?;
        }
        self.notify(stuck, now).await?;
        Ok(next)
    }

    /// Notifies the application of those runs of `requests` that it has not been told about.
    pub(super) async fn notify(self, mut requests: Vec<StuckRequest>, now: Timestamp) -> Result<(), StoreError> {
        if requests.is_empty() || self.store.messages().notification_destination().is_none() {
            return Ok(());
        }
        // Most of these were reported in an earlier cycle, and need no transaction.
        let runs = BTreeSet::from_iter(requests.iter().map(|request| request.run));
        let rows = self.store.query(runs.into_iter().map(|id| query!(REPORTED, id))).await?;
        let stuck_steps: HashMap<WorkItemId, u32> = HashMap::from_iter(rows.all(columns!(id, stuck_steps))?);
        requests.retain(|request| request.is_unreported(&stuck_steps));
        if requests.is_empty() {
            return Ok(());
        }
        let behind = self.runs_behind(requests.iter().map(|request| request.run).collect()).await?;
        self.store
            .write_rows("notify_stuck", requests.len(), move |tx| Box::pin(report(tx, requests, behind, now)))
            .await
    }

    /// Counts the runs that are blocked behind each of `runs`, or behind an ancestor that waits for it.
    async fn runs_behind(self, runs: BTreeSet<WorkItemId>) -> Result<HashMap<WorkItemId, u64>, StoreError> {
        let waiters = self.waiters(runs.clone()).await?;
        let mut own = HashMap::new();
        for (id, waiter) in &waiters {
            own.insert(*id, self.blocked_in(waiter.lanes).await?);
        }
        let mut totals = HashMap::new();
        for run in runs {
            let chain = std::iter::successors(Some(run), |id| waiters.get(id)?.awaited_by).take(waiters.len());
            totals.insert(run, chain.filter_map(|id| own.get(&id)).sum());
        }
        Ok(totals)
    }

    /// A run can be blocked in both lanes, so only the longer queue counts.
    async fn blocked_in(self, lanes: LaneIds) -> Result<u64, StoreError> {
        let by_route = lanes.route.map(|lane| query!(BEHIND_IN_ROUTE, lane, limit = RUNS_BEHIND_MAX));
        let by_source = lanes.source.map(|lane| query!(BEHIND_IN_SOURCE, lane, limit = RUNS_BEHIND_MAX));
        let mut longest = 0;
        for count in by_route.into_iter().chain(by_source) {
            let blocked: u64 = self.store.query_one(count).await?;
            longest = blocked.max(longest);
        }
        Ok(longest)
    }
}

async fn report(
    tx: &mut Transaction<'_>,
    requests: Vec<StuckRequest>,
    runs_behind: HashMap<WorkItemId, u64>,
    now: Timestamp,
) -> Result<(), SqlError> {
    if !tx.notifications.is_enabled() {
        return Ok(());
    }
    let runs = BTreeSet::from_iter(requests.iter().map(|request| request.run));
    let mut reads = ReadBatch::default();
    let locked = reads.add(runs.iter().map(|&id| query!(LOCK, id)));
    // The lock on a WorkItem protects the rows of its steps, so they are read after it is taken.
    let open = reads.add(requests.iter().map(|&StuckRequest { run, number, .. }| query!(OUTSTANDING, run, number)));
    let last_steps = reads.add(runs.iter().map(|&id| query!(LAST_STEPS, id)));
    let sent = reads.add(requests.iter().map(|request| query!(STATES, id = request.notification_id())));
    let results = reads.fetch(&mut tx.connection).await?;
    let sent: BTreeSet<MessageId> = BTreeSet::from_iter(results.read_with(sent, |row| row.get("id"))?);
    let stuck_steps: HashMap<WorkItemId, u32> =
        HashMap::from_iter(results.read_with(locked, columns!(id, stuck_steps))?);
    let open: BTreeSet<MessageId> = BTreeSet::from_iter(results.read_with(open, |row| row.get("message_id"))?);
    let last_steps: HashMap<Option<WorkItemId>, Option<u32>> =
        HashMap::from_iter(results.read_with(last_steps, columns!(id, last_step))?);

    let mut by_run = BTreeMap::new();
    for request in requests {
        // The step may have ended since the page was read. One request is enough for a run's notification.
        if request.is_unreported(&stuck_steps) && open.contains(&request.message) {
            by_run.entry(request.run).or_insert(request);
        }
    }
    let mut updates = Vec::new();
    for subject in Subject::load(tx, by_run.keys().copied().collect()).await? {
        let request = by_run[&subject.id];
        let StuckRequest { run, number, cause, .. } = request;
        let last_step = last_steps.get(&Some(run)).copied().flatten().unwrap_or(number);
        updates.push(query!(SET_REPORTED, id = run, steps = last_step + 1));
        // A held step has lowered `stuck_steps` since this request was reported.
        let id = request.notification_id();
        if sent.contains(&id) {
            continue;
        }
        let data = RunNotice { runs_behind: runs_behind.get(&run).copied(), ..subject.into_notice(Some(cause.into())) };
        tx.notifications.complete.push((id, Notification::RunStuck { timestamp: now, data }));
    }
    tx.connection.buffer(updates);
    Ok(())
}
