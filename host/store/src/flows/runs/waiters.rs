//! Lets callers wait for the response or the end of a run.
//!
//! Intake waits here if a route answers with its flow's response, and the admin API if a client asks for a run's
//! result. What a waiter waits for is its [`Milestone`].
//!
//! One task reads for all waiters, in batches and on one connection. A waiter is read when it arrives, when a commit of this
//! host concerns its run, and on a schedule that finds the commits of other hosts.
//!
//! Other hosts' commits are polled for, because notifications would have to carry the ID of every run that ends: a host
//! does not know which have waiters elsewhere.
//!
//! Invariants:
//! - A waiter is registered before its first read, so a commit is either visible to that read or causes another.
//! - What a waiter returns is durable. Commits wake it only once they are. On SQLite, a read can see a commit before
//!   the WAL has been synced, and the waiter then waits for the sync.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Once};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::header::Header;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::step::StepResponse;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::{self, Clock};
use forebay_sql::read_pool::ReadPool;
use forebay_sql::{SqlError, columns, query, row_struct};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout_at;

use crate::StoreError;
use crate::commit::transaction::milestone::Milestone;
use crate::handles::Runs;

/// Number of waiters that share a read.
const BATCH_WAITERS: usize = 256;
/// Larger responses are left to their callers, so that they do not delay the batch.
const INLINE_BODY_BYTES_MAX: u64 = 16 * 1_024;
/// The range of the time between two polls for a waiter. Both are powers of two.
const POLL_MS_MIN: u64 = 4;
const POLL_MS_MAX: u64 = 1_024;
/// Within that range, the time between polls is about a waiter's age divided by this.
const POLLS_PER_AGE: u64 = 16;

/// A flow gives its response in a step, whose number is `response_step`. The response is what that step sends, and so
/// is stored in the step's `request_*` columns.
const PROGRESS: &str = "
    SELECT work_item.id, state, response_step, answer_status AS status, request_headers AS headers,
        length(request_body) AS body_bytes, CASE WHEN length(request_body) <= :bytes_max THEN request_body END AS body
    FROM {batch} {join} work_item {index:work_item_id} ON work_item.id = :id
    LEFT JOIN step ON step.work_item_id = work_item.id AND step.number = work_item.response_step";

/// The response that a run has given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunResponse {
    /// The whole response.
    Loaded(StepResponse),
    /// A response that the caller must load with [`Journals::steps`](crate::handles::Journals::steps), once it has found the memory.
    Large {
        /// The number of the step that gave it.
        step: u32,
        /// The size of its body.
        bytes: u64,
    },
}

row_struct! {
    struct Progress {
        state: WorkState,
        response_step: Option<u32>,
        status: Option<u16>,
        headers: Option<Vec<Header>>,
        body_bytes: Option<u64>,
        body: Option<Bytes>,
    }
}

/// The callers on this host that wait for runs.
pub(crate) struct Waiters {
    registry: Mutex<Registry>,
    /// Signalled when a waiter must be read at once.
    urgent: Notify,
    /// The task is started by the first waiter.
    task: Once,
    clock: Arc<dyn Clock>,
}

/// A run, and a number that distinguishes its waiters.
type Key = (WorkItemId, u64);

#[derive(Default)]
struct Registry {
    waiters: BTreeMap<Key, Waiter>,
    /// The waiters by [`Waiter::read_at`].
    schedule: BTreeSet<(Duration, Key)>,
    registrations: u64,
}

struct Waiter {
    milestone: Milestone,
    since: Duration,
    /// The monotonic time of its next read. `None` during a read, and after the last.
    read_at: Option<Duration>,
    /// Taken when a read finds the milestone.
    found: Option<oneshot::Sender<Option<RunResponse>>>,
    /// Taken when a durable commit reports the milestone.
    committed: Option<oneshot::Sender<()>>,
}

/// Removes a waiter when its caller returns or gives up.
struct Registration<'a> {
    waiters: &'a Waiters,
    key: Key,
}

impl Runs<'_> {
    /// Waits until a run has responded. Returns `None` if it has ended without doing so, or does not exist.
    ///
    /// The caller must limit the time and the number of waiters. Failed reads are retried.
    ///
    /// # Errors
    ///
    /// Fails if the response could not be made durable.
    pub async fn wait_for_response(self, run: WorkItemId) -> Result<Option<RunResponse>, StoreError> {
        self.wait_for(run, Milestone::Responded).await
    }

    /// Like [`Runs::wait_for_response`](crate::handles::Runs::wait_for_response), but waits until the run is done or dead, unless it does not exist. If it has
    /// continued, or has failed and been replayed, this waits for the latest WorkItem of its chain.
    ///
    /// # Errors
    ///
    /// Fails as [`Self::wait_for_response`] does, or with a [read error](StoreError#reads) while looking for a
    /// successor.
    pub async fn wait_for_end(self, mut run: WorkItemId) -> Result<(), StoreError> {
        loop {
            self.wait_for(run, Milestone::Ended).await?;
            let last = self.latest_execution(run).await?;
            if last == run {
                return Ok(());
            }
            run = last;
        }
    }

    /// Waits until every commit that an earlier read may have seen is durable.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the WAL cannot be synced.
    pub async fn wait_durable(self) -> Result<(), StoreError> {
        self.store.writer.wait_durable().await
    }

    async fn wait_for(self, run: WorkItemId, milestone: Milestone) -> Result<Option<RunResponse>, StoreError> {
        let waiters = &self.store.writer.notifiers.runs;
        waiters.task.call_once(|| {
            self.store.writer.spawn("run waiters", Arc::clone(waiters).run(Arc::clone(&self.store.read_pool)))
        });
        let (found_tx, found) = oneshot::channel();
        let (committed_tx, committed) = oneshot::channel();
        let since = waiters.clock.monotonic();
        let waiter = Waiter { milestone, since, read_at: None, found: Some(found_tx), committed: Some(committed_tx) };
        let _registration = waiters.register(run, waiter);
        let response = found.await.expect("the sender lives as long as the registration");
        // Either shows that the result is durable. The first is usually sooner, because `wait_durable` also waits for
        // transactions that began after the one that matters.
        tokio::select! {
            biased;
            Ok(()) = committed => {}
            result = self.wait_durable() => result?,
        }
        Ok(response)
    }
}

impl Waiters {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { registry: Mutex::default(), urgent: Notify::new(), task: Once::new(), clock }
    }

    /// Wakes those who wait for these milestones, which must be durable.
    pub(crate) fn wake(&self, milestones: &[(WorkItemId, Milestone)]) {
        if milestones.is_empty() {
            return;
        }
        let Registry { waiters, schedule, .. } = &mut *self.registry.lock();
        for &(run, reached) in milestones {
            let of_run = waiters.range_mut((run, 0)..=(run, u64::MAX));
            // `Responded` sorts before `Ended`. An end thus also wakes those who wait for a response, as none will
            // follow.
            for (&key, waiter) in of_run.filter(|(_, waiter)| waiter.milestone <= reached) {
                if let Some(committed) = waiter.committed.take() {
                    // The caller may be giving up.
                    let _ = committed.send(());
                }
                if waiter.found.is_some() {
                    waiter.reschedule(key, schedule, Some(Duration::ZERO));
                    self.urgent.notify_one();
                }
            }
        }
    }

    /// Returns the number of waiters that have been read, and wait for a commit or a poll.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn idle(&self) -> usize {
        self.registry.lock().schedule.iter().filter(|(read_at, _)| !read_at.is_zero()).count()
    }

    fn register(&self, run: WorkItemId, mut waiter: Waiter) -> Registration<'_> {
        let Registry { waiters, schedule, registrations } = &mut *self.registry.lock();
        *registrations += 1;
        let key = (run, *registrations);
        waiter.reschedule(key, schedule, Some(Duration::ZERO));
        waiters.insert(key, waiter);
        self.urgent.notify_one();
        Registration { waiters: self, key }
    }

    async fn run(self: Arc<Self>, pool: Arc<ReadPool>) {
        // No other host writes to an SQLite database, so polling it is only a precaution against a lost wakeup (A11).
        let poll_ms_min = if pool.engine().is_server() { POLL_MS_MIN } else { POLL_MS_MAX };
        loop {
            let keys = self.next_batch().await;
            let runs = read(&pool, &keys).await;
            let runs =
                runs.inspect_err(|error| tracing::debug!(%error, "failed to read the runs that callers wait for"));
            self.registry.lock().settle(keys, runs.ok().as_ref(), self.clock.monotonic(), poll_ms_min);
        }
    }

    /// Waits until some waiters are due, and takes them off the schedule.
    async fn next_batch(&self) -> Vec<Key> {
        loop {
            let now = self.clock.monotonic();
            let (keys, next) = self.registry.lock().take_due(now);
            match next {
                _ if !keys.is_empty() => return keys,
                Some(next) => _ = timeout_at(env::deadline(next - now), self.urgent.notified()).await,
                None => self.urgent.notified().await,
            }
        }
    }
}

async fn read(pool: &ReadPool, keys: &[Key]) -> Result<HashMap<WorkItemId, Progress>, SqlError> {
    let runs = BTreeSet::from_iter(keys.iter().map(|(run, _)| *run));
    let queries = Vec::from_iter(runs.into_iter().map(|id| query!(PROGRESS, id, bytes_max = INLINE_BODY_BYTES_MAX)));
    let mut pooled = pool.acquire().await?;
    let deadline = env::deadline(pool.timeout());
    let rows = timeout_at(deadline, pooled.connection().query(queries)).await.map_err(std::io::Error::from)??;
    Ok(HashMap::from_iter(rows.all(columns!(id, progress))?))
}

impl Registry {
    /// Takes a batch of the waiters that are due. Also returns the time at which the next one is.
    fn take_due(&mut self, now: Duration) -> (Vec<Key>, Option<Duration>) {
        let due = self.schedule.iter().take_while(|(read_at, _)| *read_at <= now);
        let keys = Vec::from_iter(due.take(BATCH_WAITERS).map(|(_, key)| *key));
        for &key in &keys {
            self.waiters.entry(key).and_modify(|waiter| waiter.reschedule(key, &mut self.schedule, None));
        }
        (keys, self.schedule.first().map(|(read_at, _)| *read_at))
    }

    /// Answers the waiters of a batch or schedules their next polls. `runs` is `None` if the read has failed.
    fn settle(
        &mut self,
        keys: Vec<Key>,
        runs: Option<&HashMap<WorkItemId, Progress>>,
        now: Duration,
        poll_ms_min: u64,
    ) {
        for key in keys {
            let Some(waiter) = self.waiters.get_mut(&key) else { continue };
            match runs.map(|runs| runs.get(&key.0)) {
                Some(run) if run.is_none_or(|run| run.has_reached(waiter.milestone)) => {
                    waiter.reschedule(key, &mut self.schedule, None);
                    if let Some(found) = waiter.found.take() {
                        let _ = found.send(run.and_then(Progress::response));
                    }
                }
                // A commit has woken it during the read.
                _ if waiter.read_at.is_some() => {}
                _ => waiter.reschedule(key, &mut self.schedule, Some(next_poll(waiter.since, now, poll_ms_min))),
            }
        }
    }
}

/// Returns the time of a waiter's next poll. It is a multiple of a power of two, so that waiters share their polls.
pub(crate) fn next_poll(since: Duration, now: Duration, poll_ms_min: u64) -> Duration {
    let age_ms = now.saturating_sub(since).as_millis() as u64;
    let now_ms = now.as_millis() as u64;
    let interval_ms = (age_ms / POLLS_PER_AGE).next_power_of_two().clamp(poll_ms_min, POLL_MS_MAX);
    Duration::from_millis((now_ms + 1).next_multiple_of(interval_ms))
}

impl Waiter {
    fn reschedule(&mut self, key: Key, schedule: &mut BTreeSet<(Duration, Key)>, read_at: Option<Duration>) {
        if let Some(earlier) = self.read_at {
            schedule.remove(&(earlier, key));
        }
        self.read_at = read_at;
        schedule.extend(read_at.map(|read_at| (read_at, key)));
    }
}

impl Progress {
    fn has_reached(&self, milestone: Milestone) -> bool {
        self.state.is_terminal() || (milestone == Milestone::Responded && self.response_step.is_some())
    }

    fn response(&self) -> Option<RunResponse> {
        Some(match self.body.clone() {
            Some(body) => RunResponse::Loaded(StepResponse::new(self.status?, self.headers.clone()?, body)),
            None => RunResponse::Large { step: self.response_step?, bytes: self.body_bytes? },
        })
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Registry { waiters, schedule, .. } = &mut *self.waiters.registry.lock();
        if let Some(mut waiter) = waiters.remove(&self.key) {
            waiter.reschedule(self.key, schedule, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::ManualClock;
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;
    use crate::testing::START;

    fn register(waiters: &Waiters, run: u16, since: Duration) -> Registration<'_> {
        let (milestone, found) = (Milestone::Ended, Some(oneshot::channel().0));
        let run = WorkItemId::from_bytes(u128::from(run).to_be_bytes());
        waiters.register(run, Waiter { milestone, since, read_at: None, found, committed: None })
    }

    /// Returns the number of reads at `now`, none of which finds anything.
    fn read_due(waiters: &Waiters, now: Duration) -> usize {
        let mut registry = waiters.registry.lock();
        let read = || {
            let keys = Some(registry.take_due(now).0).filter(|keys| !keys.is_empty())?;
            registry.settle(keys, None, now, POLL_MS_MIN);
            Some(())
        };
        std::iter::from_fn(read).count()
    }

    #[test]
    fn waiters_share_their_polls_and_slow_down_with_age() {
        let waiters = Waiters::new(Arc::new(ManualClock::at(START)));
        let registrations =
            Vec::from_iter((0..2_000).map(|run| register(&waiters, run, Duration::from_millis(run.into()))));
        read_due(&waiters, Duration::from_secs(20));
        let reads: usize = (20_001..=30_240).map(|millis| read_due(&waiters, Duration::from_millis(millis))).sum();
        assert_eq!(reads, 10 * 2_000_usize.div_ceil(BATCH_WAITERS));
        drop(registrations);
        assert_eq!(waiters.registry.lock().take_due(Duration::MAX), (Vec::new(), None));

        let now = Duration::from_secs(40);
        assert_eq!(next_poll(now, now, POLL_MS_MIN), now + Duration::from_millis(POLL_MS_MIN));
    }

    #[test]
    fn commit_during_a_read_causes_another() {
        let (waiters, now) = (Waiters::new(Arc::new(ManualClock::at(START))), Duration::from_secs(1));
        let (woken, other) = (register(&waiters, 1, now), register(&waiters, 2, now));
        let (keys, _) = waiters.registry.lock().take_due(now);
        waiters.wake(&[(woken.key.0, Milestone::Ended), (other.key.0, Milestone::Responded)]);
        waiters.registry.lock().settle(keys, None, now, POLL_MS_MIN);
        assert_eq!(waiters.registry.lock().take_due(now).0, [woken.key]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_waiter_or_its_commit_wakes_the_reader() {
        let waiters = Waiters::new(Arc::new(ManualClock::at(START)));
        let reader = Sleeper::new(waiters.next_batch());
        let waiter = register(&waiters, 1, Duration::ZERO);
        let keys = reader.finish();
        waiters.registry.lock().settle(keys, None, Duration::ZERO, POLL_MS_MAX);

        let reader = Sleeper::new(waiters.next_batch());
        waiters.wake(&[(waiter.key.0, Milestone::Ended)]);
        assert_eq!(reader.finish(), [waiter.key]);
    }
}
