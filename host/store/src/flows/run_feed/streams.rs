//! Writes the text of streams while their responses arrive.
//!
//! An attempt *opens* its step's stream before it is sent, which discards the text of the previous attempt and fences
//! off its writer. New text goes to memory, from which the readers on this host take it at once. One task stores it for
//! all streams together: when a body has ended, when much has gathered, and every few milliseconds if there are other
//! hosts, whose readers have only the database.
//!
//! Invariants:
//! - A writer never waits for a reader. One that has fallen behind reads the stored text.
//! - The whole text is stored before its step's outcome, so a reader who sees that outcome can read all of it.
//! - A stream's memory is bounded. The limits on attempts in flight, which have a share for each tenant, bound the sum.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_sql::{ReadBatch, SqlError, columns, query, row_struct};
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use crate::commit::transaction::Transaction;
use crate::commit::transaction::milestone::Milestone;
use crate::handles::RunFeeds;
use crate::{Store, StoreError};

pub(crate) const STREAMED_BYTES: &str = "forebay_run_feed_streamed_bytes_total";
pub(crate) const ABANDONED: &str = "forebay_run_feed_abandoned_streams_total";

/// Maximum size of the text of a stream. A longer one ends as incomplete.
const STREAM_BYTES_MAX: u64 = 16 << 20;
/// Maximum size of a stored chunk.
pub(super) const CHUNK_BYTES_MAX: usize = 8 * 1_024;
/// The size from which text is stored although nobody else needs it yet. At twice as much, its writer waits.
const UNSTORED_BYTES: u64 = 64 * 1_024;
/// How much stored text stays in memory, so that a reader who is just behind needs no query.
const TAIL_BYTES: usize = 16 * 1_024;
/// Interval at which text is stored for other hosts, and at which failed writes are repeated.
const STORE_INTERVAL: Duration = Duration::from_millis(40);
/// Time after which a writer gives up on the store. Its stream then ends as incomplete.
const STORE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Number of streams that share a write.
const BATCH_STREAMS: usize = 64;

const LOCK_RUN: &str =
    "SELECT id, tenant FROM {batch} {join} work_item {index:work_item_id} ON id = :run FOR UPDATE OF work_item";

const RESIZE_RUN: &str =
    "UPDATE work_item {index:work_item_id} SET input_bytes = input_bytes + :bytes FROM {batch} WHERE id = :run";

/// A step has several entries if its flow has had it sent again. The last is the current one.
const ENTRIES_OF_OPEN_STEP: &str = "
    SELECT chain_id, run_feed.number, attempt, opened_at, bytes FROM run_feed
    {join} step ON step.work_item_id = run_feed.work_item_id AND step.number = step_number
    WHERE run_feed.work_item_id = :run AND step_number = :step AND step.finished_at IS NULL ORDER BY run_feed.number";

const BEGIN_ATTEMPT: &str = "
    UPDATE run_feed SET attempt = :attempt, opened_at = :opened_at, bytes = 0, is_complete = 0
    WHERE work_item_id = :run AND step_number = :step";

const DELETE_TEXT: &str = "DELETE FROM run_feed_chunk WHERE work_item_id = :run AND step_number = :step";

const ENTRY: &str = "
    SELECT chain_id, run_feed.number, attempt, opened_at, bytes
    FROM {batch} {join} run_feed ON chain_id = :chain AND run_feed.number = :number";

const EXTEND: &str = "
    UPDATE run_feed {index:PRIMARY} SET bytes = :bytes, is_complete = :is_complete
    FROM {batch} WHERE (chain_id = :chain AND number = :number)";

const INSERT_CHUNK: &str =
    "INSERT INTO run_feed_chunk (work_item_id, step_number, end_offset, opened_at, content) VALUES {batch}";

row_struct! {
    struct Entry {
        chain_id: WorkItemId,
        number: i64,
        attempt: u32,
        opened_at: i64,
        bytes: u64,
    }
}

/// Identifies one attempt at a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttemptId {
    pub(super) chain: WorkItemId,
    /// The number of its entry.
    pub(super) number: i64,
    /// In milliseconds. It increases with each attempt and, unlike their count, does not repeat after a rewind.
    pub(super) opened_at: i64,
}

impl Entry {
    fn attempt_id(&self) -> AttemptId {
        AttemptId { chain: self.chain_id, number: self.number, opened_at: self.opened_at }
    }
}

/// The streams whose attempts are in flight on this host.
#[derive(Default)]
pub(crate) struct LiveStreams {
    registry: Mutex<Registry>,
    /// Signalled when text must be stored at once.
    urgent: Notify,
}

#[derive(Default)]
struct Registry {
    streams: BTreeMap<AttemptId, LiveStream>,
    /// The task runs only while there are streams, because it keeps the store open.
    has_task: bool,
}

struct LiveStream {
    run: WorkItemId,
    step: u32,
    /// The end of the text, which begins at the offset `start`.
    text: String,
    start: u64,
    stored: u64,
    is_complete: bool,
    /// Signalled when more is stored, or the stream has been removed.
    progress: Arc<Notify>,
}

impl LiveStream {
    fn end(&self) -> u64 {
        self.start + self.text.len() as u64
    }

    fn unstored_bytes(&self) -> u64 {
        self.end() - self.stored
    }

    fn is_urgent(&self) -> bool {
        self.is_complete || self.unstored_bytes() >= UNSTORED_BYTES
    }

    /// Records that the text is stored up to `stored`, and frees what precedes the tail.
    fn confirm(&mut self, stored: u64) {
        self.stored = stored;
        let freed = self.text.floor_char_boundary(((stored - self.start) as usize).saturating_sub(TAIL_BYTES));
        self.text.drain(..freed);
        self.start += freed as u64;
    }
}

/// What memory has of a stream, from some offset on.
pub(super) enum LiveText {
    /// The next text, which is empty if the reader has caught up.
    Next(String),
    /// The offset is only in the store.
    Stored,
}

impl LiveStreams {
    /// Returns up to `bytes_max` of an attempt's text, or `None` unless it is in flight on this host.
    pub(super) fn read(&self, id: AttemptId, offset: u64, bytes_max: usize) -> Option<LiveText> {
        let registry = self.registry.lock();
        let stream = registry.streams.get(&id)?;
        let Some(skipped) = offset.checked_sub(stream.start) else { return Some(LiveText::Stored) };
        let rest = stream.text.get(skipped as usize..).unwrap_or_default();
        Some(LiveText::Next(rest[..rest.floor_char_boundary(bytes_max)].to_owned()))
    }
}

/// Adds the text of one attempt to a stream. If it is dropped before [`Self::finish`], the text stays incomplete.
pub struct StreamWriter {
    store: Store,
    id: AttemptId,
    progress: Arc<Notify>,
}

impl RunFeeds<'_> {
    /// Begins an attempt at the stream of a step. Returns `None` if the step has none, or has ended.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). Opening the stream again is safe.
    pub async fn open_stream(
        self,
        run: WorkItemId,
        step: u32,
        now: Timestamp,
    ) -> Result<Option<StreamWriter>, StoreError> {
        let store = self.store;
        let opened = store.write_for_run("open_stream", 1, move |tx| Box::pin(open(tx, run, step, now))).await?;
        let Some(id) = opened else { return Ok(None) };
        let progress = Arc::<Notify>::default();
        let stream = LiveStream {
            run,
            step,
            text: String::new(),
            start: 0,
            stored: 0,
            is_complete: false,
            progress: Arc::clone(&progress),
        };
        let mut registry = store.writer.notifiers.streams.registry.lock();
        registry.streams.insert(id, stream);
        if !std::mem::replace(&mut registry.has_task, true) {
            drop(env::spawn("stream text", store_text(store.clone())));
        }
        drop(registry);
        store.writer.notifiers.topics.announce_attempt(id.chain);
        Ok(Some(StreamWriter { store: store.clone(), id, progress }))
    }
}

impl StreamWriter {
    /// Appends `text`. Waits only while the store is far behind.
    pub async fn write(&mut self, mut text: &str) {
        while !text.is_empty() {
            let (part, rest) = text.split_at(text.floor_char_boundary(CHUNK_BYTES_MAX));
            text = rest;
            match self.update(|stream| {
                stream.text.push_str(part);
                stream.end()
            }) {
                None => return,
                Some(end) if end > STREAM_BYTES_MAX => return self.abandon("too_large"),
                Some(_) => counter!(STREAMED_BYTES).increment(part.len() as u64),
            }
            self.store.writer.notifiers.topics.announce_text(self.id.chain);
            self.wait_while(|stream| stream.unstored_bytes() >= 2 * UNSTORED_BYTES).await;
        }
    }

    /// Marks the text as whole, and waits until it is stored.
    pub async fn finish(self) {
        self.update(|stream| stream.is_complete = true);
        // The task removes a stream once all of it is stored.
        self.wait_while(|_| true).await;
    }

    /// Returns `None` if the stream takes no more text.
    fn update<T>(&self, change: impl FnOnce(&mut LiveStream) -> T) -> Option<T> {
        let live = &self.store.writer.notifiers.streams;
        let mut registry = live.registry.lock();
        let stream = registry.streams.get_mut(&self.id)?;
        let result = change(stream);
        if stream.is_urgent() {
            live.urgent.notify_one();
        }
        Some(result)
    }

    async fn wait_while(&self, condition: impl Fn(&LiveStream) -> bool) {
        let registry = &self.store.writer.notifiers.streams.registry;
        let deadline = env::deadline(STORE_WAIT_MAX);
        while registry.lock().streams.get(&self.id).is_some_and(&condition) {
            if timeout_at(deadline, pin!(self.progress.notified())).await.is_err() {
                return self.abandon("store");
            }
        }
    }

    fn abandon(&self, reason: &'static str) {
        counter!(ABANDONED, "reason" => reason).increment(1);
        self.store.writer.notifiers.streams.registry.lock().streams.remove(&self.id);
    }
}

impl Drop for StreamWriter {
    fn drop(&mut self) {
        let notifiers = &self.store.writer.notifiers;
        notifiers.streams.registry.lock().streams.remove(&self.id);
        // The attempt's outcome follows.
        notifiers.topics.poll_soon([self.id.chain].into_iter());
    }
}

async fn open(
    tx: &mut Transaction<'_>,
    run: WorkItemId,
    step: u32,
    now: Timestamp,
) -> Result<Option<AttemptId>, SqlError> {
    let mut reads = ReadBatch::default();
    let locked = reads.add(query!(LOCK_RUN, run));
    let entries = reads.add(query!(ENTRIES_OF_OPEN_STEP, run, step));
    let results = reads.fetch(&mut tx.connection).await?;
    let locked: Vec<(WorkItemId, TenantName)> = results.read_with(locked, columns!(id, tenant))?;
    let entries: Vec<Entry> = results.read(entries)?;
    let (Some((_, tenant)), Some(current)) = (locked.first(), entries.last()) else { return Ok(None) };
    let attempt = 1 + entries.iter().map(|entry| entry.attempt).max().unwrap_or(0);
    let opened_at = now.as_millis().max(current.opened_at + 1);
    tx.connection.buffer(query!(BEGIN_ATTEMPT, run, step, attempt, opened_at));
    let discarded: u64 = entries.iter().map(|entry| entry.bytes).sum();
    if discarded > 0 {
        tx.connection.buffer(query!(DELETE_TEXT, run, step));
        tx.connection.buffer(query!(RESIZE_RUN, run, bytes = -discarded.cast_signed()));
        tx.usage.add(tenant, -Usage::bytes(discarded));
    }
    Ok(Some(AttemptId { opened_at, ..current.attempt_id() }))
}

/// Text that is not known to be stored.
struct Unstored {
    id: AttemptId,
    run: WorkItemId,
    step: u32,
    start: u64,
    text: String,
    is_complete: bool,
}

/// Stores the text of this host's streams, for as long as it has any.
async fn store_text(store: Store) {
    let notifiers = &store.writer.notifiers;
    let live = &notifiers.streams;
    let mut shared_at = env::deadline(STORE_INTERVAL);
    loop {
        _ = timeout_at(shared_at, live.urgent.notified()).await;
        let mut is_for_peers = false;
        if env::has_passed(shared_at) {
            shared_at = env::deadline(STORE_INTERVAL);
            is_for_peers = notifiers.hosts.borrow().len() > 1 || notifiers.peers.are_present();
        }
        let due = {
            let mut registry = live.registry.lock();
            if registry.streams.is_empty() {
                registry.has_task = false;
                return;
            }
            let is_due = |stream: &LiveStream| stream.is_urgent() || (is_for_peers && stream.unstored_bytes() > 0);
            Vec::from_iter(registry.streams.iter().filter(|(_, stream)| is_due(stream)).map(|(id, _)| *id))
        };
        for ids in due.chunks(BATCH_STREAMS) {
            if let Err(error) = store_batch(&store, ids).await {
                tracing::debug!(%error, "failed to store the text of streams");
                env::sleep(STORE_INTERVAL).await;
            }
        }
    }
}

async fn store_batch(store: &Store, ids: &[AttemptId]) -> Result<(), StoreError> {
    let registry = &store.writer.notifiers.streams.registry;
    let mut batch = Vec::new();
    for &id in ids {
        if let Some(&LiveStream { run, step, ref text, start, stored, is_complete, .. }) =
            registry.lock().streams.get(&id)
        {
            let text = text[(stored - start) as usize..].to_owned();
            batch.push(Unstored { id, run, step, start: stored, text, is_complete });
        }
    }
    let batch = Arc::<[Unstored]>::from(batch);
    let rows = batch.iter().map(|unstored| 1 + unstored.text.len() / CHUNK_BYTES_MAX).sum();
    let written = Arc::clone(&batch);
    let accepted = store.write_for_run("store_text", rows, move |tx| Box::pin(extend(tx, written))).await?;
    let streams = &mut registry.lock().streams;
    for Unstored { id, start, text, is_complete, .. } in &*batch {
        let Some(stream) = streams.get_mut(id) else { continue };
        stream.confirm(start + text.len() as u64);
        stream.progress.notify_one();
        if *is_complete || !accepted.contains(id) {
            streams.remove(id);
        }
    }
    Ok(())
}

/// Stores text. Returns the attempts that are still the latest of their streams, and ignores the others.
async fn extend(tx: &mut Transaction<'_>, batch: Arc<[Unstored]>) -> Result<Vec<AttemptId>, SqlError> {
    let mut growth = BTreeMap::from_iter(batch.iter().map(|unstored| (unstored.run, 0_u64)));
    let mut reads = ReadBatch::default();
    let locked = reads.add(growth.keys().map(|&run| query!(LOCK_RUN, run)));
    let entries =
        reads.add(batch.iter().map(|Unstored { id, .. }| query!(ENTRY, chain = id.chain, number = id.number)));
    let results = reads.fetch(&mut tx.connection).await?;
    let tenants: Vec<(WorkItemId, TenantName)> = results.read_with(locked, columns!(id, tenant))?;
    let entries: Vec<Entry> = results.read(entries)?;

    let mut accepted = Vec::new();
    let mut chunks = Vec::new();
    let mut extensions = Vec::new();
    for &Unstored { id, run, step, start, ref text, is_complete } in &*batch {
        let Some(entry) = entries.iter().find(|entry| entry.attempt_id() == id) else { continue };
        // An earlier write may have stored a part although its commit was not confirmed.
        let Some(mut rest) = entry.bytes.checked_sub(start).and_then(|known| text.get(known as usize..)) else {
            continue;
        };
        *growth.entry(run).or_default() += rest.len() as u64;
        let mut end_offset = entry.bytes;
        while !rest.is_empty() {
            let (content, later) = rest.split_at(rest.floor_char_boundary(CHUNK_BYTES_MAX));
            rest = later;
            end_offset += content.len() as u64;
            chunks.push(query!(
                INSERT_CHUNK,
                work_item_id = run,
                step_number = step,
                end_offset,
                opened_at = id.opened_at,
                content = content.as_bytes()
            ));
        }
        extensions.push(query!(EXTEND, chain = id.chain, number = id.number, bytes = end_offset, is_complete));
        tx.milestones.push((id.chain, Milestone::Reported));
        accepted.push(id);
    }
    tx.connection.buffer(chunks);
    tx.connection.buffer(extensions);
    for (run, tenant) in &tenants {
        tx.usage.add(tenant, Usage::bytes(growth[run]));
    }
    tx.connection.buffer(growth.into_iter().map(|(run, bytes)| query!(RESIZE_RUN, run, bytes)));
    Ok(accepted)
}
