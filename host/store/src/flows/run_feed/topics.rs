//! Tells the readers of feeds when to look again.
//!
//! A *topic* is a run that has readers on this host. One task polls the rows of all topics, in batches and on one
//! connection, so an idle reader makes no query of its own. As for `runs::waiters`, polls slow down while nothing
//! changes, and the commits of this host cause one at once. Whatever is added to a feed changes the size that its
//! WorkItem records, so that row is all that a poll reads.
//!
//! Invariant: a reader subscribes before its first read, so a change is either visible to that read or causes another.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Once};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::hash::fnv1a;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::{self, Clock};
use forebay_sql::read_pool::ReadPool;
use forebay_sql::{SqlError, query, row_struct};
use metrics::gauge;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;

use crate::Store;
use crate::flows::runs::waiters::next_poll;

pub(crate) const READERS: &str = "forebay_run_feed_readers";

/// Maximum number of readers of one run on a host, so that one token cannot use up its tenant's share.
pub const READERS_PER_RUN_MAX: usize = 64;
/// Number of topics that share a read.
const BATCH_TOPICS: usize = 256;
/// The shortest time between two polls for a topic. It is a power of two.
const POLL_MS_MIN: u64 = 32;

const FIRST_EXECUTION: &str = "
    SELECT id AS chain_id, id, state, epoch, journal_bytes, input_bytes, progress
    FROM {batch} {join} work_item {index:work_item_id} ON id = :chain";

const LATER_EXECUTION: &str = "
    SELECT chain_id, id, state, epoch, journal_bytes, input_bytes, progress
    FROM {batch} {join} work_item {index:work_item_chain} ON chain_id = :chain AND is_continued = 0";

row_struct! {
    struct Execution {
        chain_id: WorkItemId,
        id: WorkItemId,
        state: WorkState,
        epoch: u64,
        journal_bytes: i64,
        input_bytes: i64,
        progress: Option<Bytes>,
    }
}

/// Fingerprints of what a reader may have to read again. They differ after it has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Marks {
    /// The status, waiting and progress.
    pub(super) run: u64,
    /// The entries and the stored text.
    pub(super) stored: u64,
    /// Counts the attempts at streams that have begun on this host, which a poll would not show.
    pub(super) attempts: u64,
}

/// The runs that have readers on this host.
pub(crate) struct Topics {
    topics: Mutex<BTreeMap<WorkItemId, Topic>>,
    /// Signalled when a topic must be polled at once.
    urgent: Notify,
    /// The task is started by the first reader.
    task: Once,
    clock: Arc<dyn Clock>,
}

struct Topic {
    /// Also signalled, without a change, when a stream on this host has more text in memory.
    marks: watch::Sender<Marks>,
    readers: usize,
    changed_at: Duration,
    poll_at: Duration,
}

/// A reader's interest in a topic.
pub(super) struct Subscription {
    topics: Arc<Topics>,
    pub(super) chain: WorkItemId,
    pub(super) marks: watch::Receiver<Marks>,
}

impl Subscription {
    /// Returns `None` if the run has too many readers.
    pub(super) fn new(store: &Store, chain: WorkItemId) -> Option<Self> {
        let topics = &store.writer.notifiers.topics;
        topics.task.call_once(|| store.writer.spawn("run feeds", Arc::clone(topics).run(Arc::clone(&store.read_pool))));
        let mut all = topics.topics.lock();
        let topic = all.entry(chain).or_insert_with(|| {
            topics.urgent.notify_one();
            let changed_at = topics.clock.monotonic();
            Topic { marks: watch::Sender::default(), readers: 0, changed_at, poll_at: Duration::ZERO }
        });
        if topic.readers == READERS_PER_RUN_MAX {
            return None;
        }
        topic.readers += 1;
        gauge!(READERS).increment(1.0);
        Some(Self { topics: Arc::clone(topics), chain, marks: topic.marks.subscribe() })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        gauge!(READERS).decrement(1.0);
        let mut all = self.topics.topics.lock();
        let topic = all.get_mut(&self.chain).expect("a topic lives as long as its subscriptions");
        topic.readers -= 1;
        if topic.readers == 0 {
            all.remove(&self.chain);
        }
    }
}

impl Topics {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { topics: Mutex::default(), urgent: Notify::new(), task: Once::new(), clock }
    }

    /// Polls for these runs at once, and often for a while.
    pub(crate) fn poll_soon(&self, chains: impl Iterator<Item = WorkItemId>) {
        for chain in chains {
            if let Some(topic) = self.topics.lock().get_mut(&chain) {
                topic.changed_at = self.clock.monotonic();
                topic.poll_at = Duration::ZERO;
                self.urgent.notify_one();
            }
        }
    }

    /// Tells the readers of a run that one of its streams has more text in memory.
    pub(super) fn announce_text(&self, chain: WorkItemId) {
        if let Some(topic) = self.topics.lock().get(&chain) {
            topic.marks.send_modify(|_| {});
        }
    }

    /// Tells the readers of a run that one of its streams has a new attempt.
    pub(super) fn announce_attempt(&self, chain: WorkItemId) {
        if let Some(topic) = self.topics.lock().get(&chain) {
            topic.marks.send_modify(|marks| marks.attempts += 1);
        }
    }

    async fn run(self: Arc<Self>, pool: Arc<ReadPool>) {
        loop {
            let now = self.clock.monotonic();
            let mut due = Vec::new();
            let mut next = None::<Duration>;
            for (chain, topic) in self.topics.lock().iter_mut() {
                if topic.poll_at <= now {
                    topic.poll_at = next_poll(topic.changed_at, now, POLL_MS_MIN);
                    due.push(*chain);
                }
                next = Some(next.map_or(topic.poll_at, |next| next.min(topic.poll_at)));
            }
            for chains in due.chunks(BATCH_TOPICS) {
                match read(&pool, chains).await {
                    Ok(marks) => self.publish(chains, &marks),
                    Err(error) => tracing::debug!(%error, "failed to read the runs whose feeds have readers"),
                }
            }
            match next {
                _ if !due.is_empty() => {}
                Some(next) => _ = timeout_at(env::deadline(next - now), self.urgent.notified()).await,
                None => self.urgent.notified().await,
            }
        }
    }

    fn publish(&self, chains: &[WorkItemId], marks: &HashMap<WorkItemId, Marks>) {
        let now = self.clock.monotonic();
        let mut topics = self.topics.lock();
        for chain in chains {
            let Some(topic) = topics.get_mut(chain) else { continue };
            // A run that has been deleted has the default.
            let found =
                Marks { attempts: topic.marks.borrow().attempts, ..marks.get(chain).copied().unwrap_or_default() };
            if topic.marks.send_if_modified(|known| std::mem::replace(known, found) != found) {
                topic.changed_at = now;
                topic.poll_at = topic.poll_at.min(next_poll(now, now, POLL_MS_MIN));
            }
        }
    }
}

async fn read(pool: &ReadPool, chains: &[WorkItemId]) -> Result<HashMap<WorkItemId, Marks>, SqlError> {
    let first = chains.iter().map(|&chain| query!(FIRST_EXECUTION, chain));
    let queries = Vec::from_iter(first.chain(chains.iter().map(|&chain| query!(LATER_EXECUTION, chain))));
    let mut pooled = pool.acquire().await?;
    let deadline = env::deadline(pool.timeout());
    let executions: Vec<Execution> =
        timeout_at(deadline, pooled.connection().query_all(queries)).await.map_err(std::io::Error::from)??;
    let mut all = HashMap::<WorkItemId, Marks>::new();
    for Execution { chain_id, id, state, epoch, journal_bytes, input_bytes, progress } in executions {
        let common = || id.as_bytes().iter().copied().chain([state as u8]).chain(journal_bytes.to_be_bytes());
        let marks = all.entry(chain_id).or_default();
        marks.run ^= fnv1a(common().chain(epoch.to_be_bytes()).chain(progress.unwrap_or_default()));
        marks.stored ^= fnv1a(common().chain(input_bytes.to_be_bytes()));
    }
    Ok(all)
}
