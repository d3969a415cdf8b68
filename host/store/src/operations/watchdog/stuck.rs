//! Finds the runs that are *stuck*, because a request of theirs has long been failing or blocked, and notifies the
//! application of each (NTF-2).
//!
//! A run becomes stuck by the passing of time, so no transaction could report it. The supervisor's `stuck_runs` task
//! cycles through the requests in pages instead.
//!
//! A request is a *step* of its run, and is queued as a message. The *application* is the user's own program, which
//! gets notifications as webhooks.
//!
//! Invariant: the transaction that stores the notification also sets `work_item.stuck_steps`, under the lock on that row.
//! Only a step that the run starts afterwards can cause another, however many requests are stuck and hosts see them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forebay_api::Notification;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::step::StepTag;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Engine, ReadBatch, SqlError, columns, query, row_struct};
use strum::IntoStaticStr;

use super::messages::{OPEN, OPEN_MYSQL, WatchedMessage};
use super::runs::{STUCK_AFTER, STUCK_AFTER_TIMEOUTS};
use crate::commit::transaction::Transaction;
use crate::commit::transaction::effects::LAST_STEPS;
use crate::commit::transaction::notifications::message_id;
use crate::delivery::messages::notifications::Subject;
use crate::flows::resume::OUTSTANDING;
use crate::handles::Watchdog;
use crate::{ShardId, StoreError};

/// Number of messages that one call reads, which also bounds the runs that its transaction locks.
const PAGE_ROWS: usize = 256;

const TOO_MANY_REQUESTS: u16 = 429;

/// `failing_event` is a generated column, which has the run's Event while a request of that run is being retried.
/// `unfinished_writes` counts the attempts of a writing request that have timed out or whose response was cut off.
const FAILING: &str = "
    SELECT failing_event AS event_id, id, work_item_id, step, status, failing_since, unfinished_writes
    FROM message {indexed_by:message_failing_event}
    WHERE failing_event IS NOT NULL AND failing_event > :after ORDER BY failing_event LIMIT :limit";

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
        failing_since: Timestamp,
        unfinished_writes: u32,
    }
}

/// Why a run is stuck. Converts to the `cause` of its notification.
#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Cause {
    Failing,
    RateLimited,
    TimingOut,
    Blocked,
}

#[derive(Clone, Copy)]
struct StuckRequest {
    message: MessageId,
    run: WorkItemId,
    number: u32,
    cause: Cause,
}

impl StuckRequest {
    /// Returns `true` if the run is unfinished, and has started this request since its last notification. `stuck_steps`
    /// has the number of steps that each unfinished run had at that notification.
    fn is_unreported(&self, stuck_steps: &HashMap<WorkItemId, u32>) -> bool {
        stuck_steps.get(&self.run).is_some_and(|steps| self.number >= *steps)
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
            let cause = if request.unfinished_writes >= STUCK_AFTER_TIMEOUTS {
                Cause::TimingOut
            } else if now.since(request.failing_since) < STUCK_AFTER {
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

    /// Like [`Self::notify_of_failing_requests`], for a page of the unfinished messages of `shard`, one partition of
    /// the messages. It finds the requests that have had no attempt, and so no failure, because nothing can be sent for
    /// their tenant and destination. The caller lists those pairs in `blocked`.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn notify_of_blocked_requests(
        self,
        shard: ShardId,
        blocked: &BTreeSet<(TenantName, DestinationName)>,
        after: Option<i64>,
        now: Timestamp,
    ) -> Result<Option<i64>, StoreError> {
        // A message has a negative cursor until it has been given its sequence number.
        let after = after.unwrap_or(-i64::MAX);
        let select = match self.store.read_pool.engine() {
            Engine::MySql { .. } => query!(OPEN_MYSQL, shard, after, limit = PAGE_ROWS),
            _ => query!(OPEN, shard, after, limit = PAGE_ROWS),
        };
        let page: Vec<WatchedMessage> = self.store.query_all(select).await?;
        let next = page.get(PAGE_ROWS - 1).map(|last| last.cursor);
        let mut stuck = Vec::new();
        for WatchedMessage { entry, .. } in page {
            // Only the requests of runs count. A step's timer, such as that of a sleep, is a message too.
            if let (Some(step), Some(run)) = (entry.step, entry.work_item_id)
                && !step.is_timer
                && now.since(entry.due_at) >= STUCK_AFTER
                && blocked.contains(&(entry.tenant, entry.destination))
            {
                stuck.push(StuckRequest { message: entry.id, run, number: step.number, cause: Cause::Blocked });
            }
        }
        self.notify(stuck, now).await?;
        Ok(next)
    }

    async fn notify(self, mut requests: Vec<StuckRequest>, now: Timestamp) -> Result<(), StoreError> {
        // Most of these were reported in an earlier cycle, and need no transaction.
        let runs = BTreeSet::from_iter(requests.iter().map(|request| request.run));
        let rows = self.store.query(runs.into_iter().map(|id| query!(REPORTED, id))).await?;
        let stuck_steps: HashMap<WorkItemId, u32> = HashMap::from_iter(rows.all(columns!(id, stuck_steps))?);
        requests.retain(|request| request.is_unreported(&stuck_steps));
        if requests.is_empty() {
            return Ok(());
        }
        self.store.write_rows("notify_stuck", requests.len(), move |tx| Box::pin(report(tx, requests, now))).await
    }
}

async fn report(tx: &mut Transaction<'_>, requests: Vec<StuckRequest>, now: Timestamp) -> Result<(), SqlError> {
    if !tx.notifications.is_enabled() {
        return Ok(());
    }
    let runs = BTreeSet::from_iter(requests.iter().map(|request| request.run));
    let mut reads = ReadBatch::default();
    let locked = reads.add(runs.iter().map(|&id| query!(LOCK, id)));
    // The lock on a WorkItem protects the rows of its steps, so they are read after it is taken.
    let open = reads.add(requests.iter().map(|&StuckRequest { run, number, .. }| query!(OUTSTANDING, run, number)));
    let last_steps = reads.add(runs.iter().map(|&id| query!(LAST_STEPS, id)));
    let results = reads.fetch(&mut tx.connection).await?;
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
        let StuckRequest { message, run, number, cause } = by_run[&subject.id];
        let last_step = last_steps.get(&Some(run)).copied().flatten().unwrap_or(number);
        updates.push(query!(SET_REPORTED, id = run, steps = last_step + 1));
        // The notification's ID is derived from the run and the request, so it is the same whichever host reports them.
        let id = message_id(run.time(), &format!("{run} stuck {message}"));
        let data = subject.into_notice(Some(cause.into()));
        tx.notifications.complete.push((id, Notification::RunStuck { timestamp: now, data }));
    }
    tx.connection.buffer(updates);
    Ok(())
}
