//! Reads a run's feed from a cursor, a page at a time.
//!
//! A reader goes through the entries in order. That of a stream *opens* it for the reader, who then takes its text as
//! it comes, until the step has ended. Streams can overlap, so the cursor has a place in each open one.
//!
//! Invariants:
//! - Entries are read before the streams, and returned after them. What a flow emits once it has a response thus
//!   follows the end of that stream.
//! - A reader has no queue. Between pages it has only its cursor, so one that is slow costs nobody anything.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use forebay_api::{RawJson, RunEmit, StreamChunk, StreamEnd, StreamReset};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::FeedName;
use forebay_core::model::run_feed::ENTRY_OVERHEAD_BYTES;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{columns, query, row_struct};

use super::streams::{AttemptId, CHUNK_BYTES_MAX, LiveText};
use super::topics::{Marks, Subscription};
use crate::handles::RunFeeds;
use crate::{Store, StoreError};

/// Size at which a page is full. Its last event can take it to twice as much.
const PAGE_BYTES: usize = 2 * CHUNK_BYTES_MAX;
/// Number of entries that one query reads.
const PAGE_ENTRIES: usize = 32;
/// Maximum number of open streams, which bounds the cursor. Later entries wait until one has ended.
const OPEN_STREAMS_MAX: usize = 32;

const HAS_ENTRY: &str = "SELECT EXISTS (SELECT 1 FROM run_feed WHERE chain_id = :chain AND number = :number)";

const ENTRIES: &str = "SELECT number, name, document FROM run_feed WHERE chain_id = :chain AND number > :after ORDER BY number LIMIT :limit";

/// One statement, so that a step that has ended comes with the final size of its text.
const STREAM: &str = "
    SELECT run_feed.name, run_feed.work_item_id AS run, step_number, run_feed.attempt, opened_at, run_feed.bytes,
        is_complete, work_item.state, step.number IS NULL OR step.finished_at IS NOT NULL AS has_ended, step.status
    FROM run_feed {join} work_item {index:work_item_id} ON work_item.id = run_feed.work_item_id
    LEFT JOIN step ON step.work_item_id = run_feed.work_item_id AND step.number = step_number
    WHERE run_feed.chain_id = :chain AND run_feed.number = :number AND run_feed.name IS NOT NULL
        AND step_number IS NOT NULL";

const TEXT: &str = "
    SELECT end_offset, content FROM run_feed_chunk
    WHERE work_item_id = :run AND step_number = :step AND end_offset > :after AND end_offset <= :last
        AND opened_at = :opened_at
    ORDER BY end_offset";

row_struct! {
    struct Entry {
        number: i64,
        name: Option<FeedName>,
        document: Option<Bytes>,
    }
}

row_struct! {
    struct Stream {
        name: FeedName,
        run: WorkItemId,
        step_number: u32,
        attempt: u32,
        opened_at: i64,
        bytes: u64,
        is_complete: bool,
        state: WorkState,
        has_ended: bool,
        status: Option<u16>,
    }
}

impl Stream {
    fn chunk(&self, text: String) -> FeedItem {
        let Self { run: execution_id, step_number: step, attempt, .. } = *self;
        FeedItem::Chunk(StreamChunk { stream: self.name.clone(), execution_id, step, attempt, text })
    }

    fn reset(&self) -> FeedItem {
        let Self { run: execution_id, step_number: step, attempt, .. } = *self;
        FeedItem::Reset(StreamReset { stream: self.name.clone(), execution_id, step, attempt })
    }

    /// Returns the end for a reader who has had `offset` bytes.
    fn end(&self, offset: u64) -> FeedItem {
        let Self { run: execution_id, step_number: step, attempt, .. } = *self;
        let is_success = self.status.is_some_and(|status| (200..300).contains(&status));
        let complete = self.is_complete && is_success && offset == self.bytes;
        FeedItem::End(StreamEnd { stream: self.name.clone(), execution_id, step, attempt, complete })
    }
}

/// What a reader has had of a run's feed. The default is the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunFeedCursor {
    /// The number of the last entry.
    last: i64,
    /// The open streams, by the numbers of their entries.
    places: BTreeMap<i64, Place>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Place {
    /// See [`AttemptId::opened_at`].
    opened_at: i64,
    offset: u64,
}

impl fmt::Display for RunFeedCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.last)?;
        for (number, Place { opened_at, offset }) in &self.places {
            write!(f, "-{:x}-{opened_at:x}-{offset:x}", self.last - number)?;
        }
        Ok(())
    }
}

/// A text is not a [`RunFeedCursor`].
#[derive(Debug, thiserror::Error)]
#[error("the cursor must be the `id` of an earlier event, unchanged")]
pub struct InvalidRunFeedCursor;

impl FromStr for RunFeedCursor {
    type Err = InvalidRunFeedCursor;

    fn from_str(text: &str) -> Result<Self, InvalidRunFeedCursor> {
        let numbers: Result<Vec<i64>, _> = text.split('-').map(|part| i64::from_str_radix(part, 16)).collect();
        let numbers = numbers.map_err(|_| InvalidRunFeedCursor)?;
        let (&last, rest) = numbers.split_first().ok_or(InvalidRunFeedCursor)?;
        let (places, []) = rest.as_chunks::<3>() else { return Err(InvalidRunFeedCursor) };
        if places.len() > OPEN_STREAMS_MAX {
            return Err(InvalidRunFeedCursor);
        }
        let places = places
            .iter()
            .map(|&[before, opened_at, offset]| (last - before, Place { opened_at, offset: offset.cast_unsigned() }));
        Ok(Self { last, places: places.collect() })
    }
}

/// An event of a feed, other than a change of the run itself.
#[derive(Debug, Clone, PartialEq)]
pub enum FeedItem {
    /// The flow has emitted a value.
    Emit(RunEmit),
    /// A stream has more text.
    Chunk(StreamChunk),
    /// A stream has another attempt.
    Reset(StreamReset),
    /// A stream has ended.
    End(StreamEnd),
}

/// The next events of a feed.
#[derive(Debug, Default)]
pub struct RunFeedPage {
    /// Each with the cursor from which to go on after it.
    pub items: Vec<(FeedItem, RunFeedCursor)>,
    /// Whether [`RunFeedReader::read`] may find more at once.
    pub has_more: bool,
    bytes: usize,
}

/// What has changed since a reader last asked.
#[derive(Debug, Clone, Copy, Default)]
pub struct FeedChanges {
    /// The status, waiting or progress of the run.
    pub run: bool,
    /// Something that only [`RunFeedReader::read`] finds.
    pub stored: bool,
}

/// Why a feed cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// The run has [`READERS_PER_RUN_MAX`](super::topics::READERS_PER_RUN_MAX) readers on this host.
    #[error("the run has too many readers")]
    Crowded,
    /// The cursor's entry has been deleted, or is not one of this run.
    #[error("the cursor is stale")]
    StaleCursor,
    /// The database has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Follows the feed of one run.
pub struct RunFeedReader {
    store: Store,
    subscription: Subscription,
    seen: Marks,
    cursor: RunFeedCursor,
    /// What the last read has found of the open streams.
    streams: BTreeMap<i64, Stream>,
    /// If set, the reader skips all values and other streams.
    only: Option<FeedName>,
}

impl RunFeeds<'_> {
    /// Begins to follow the run `chain`, or `only` one of its streams.
    ///
    /// # Errors
    ///
    /// See [`FollowError`].
    pub async fn follow(
        self,
        chain: WorkItemId,
        cursor: RunFeedCursor,
        only: Option<FeedName>,
    ) -> Result<RunFeedReader, FollowError> {
        let subscription = Subscription::new(self.store, chain).ok_or(FollowError::Crowded)?;
        if cursor != RunFeedCursor::default() {
            // Retention deletes the oldest entries first, and a rewind the newest.
            let first = cursor.places.keys().next().copied();
            for number in first.into_iter().chain([cursor.last]) {
                let exists: bool = self.store.query_one(query!(HAS_ENTRY, chain, number)).await?;
                if !exists {
                    return Err(FollowError::StaleCursor);
                }
            }
        }
        let seen = *subscription.marks.borrow();
        Ok(RunFeedReader { store: self.store.clone(), subscription, seen, cursor, streams: BTreeMap::new(), only })
    }
}

impl RunFeedReader {
    /// Returns the cursor that follows the last page.
    pub fn cursor(&self) -> &RunFeedCursor {
        &self.cursor
    }

    /// Returns what has changed since the previous call.
    pub fn take_changes(&mut self) -> FeedChanges {
        let marks = *self.subscription.marks.borrow_and_update();
        let seen = std::mem::replace(&mut self.seen, marks);
        FeedChanges {
            run: seen.run != marks.run,
            stored: seen.stored != marks.stored || seen.attempts != marks.attempts,
        }
    }

    /// Waits until there may be something new since the last [`Self::take_changes`].
    pub async fn changed(&mut self) {
        self.subscription.marks.changed().await.expect("a topic lives as long as its subscriptions");
    }

    /// Returns the new text of the open streams that this host is receiving. It makes no query.
    pub fn read_memory(&mut self) -> RunFeedPage {
        let mut page = RunFeedPage::default();
        for number in Vec::from_iter(self.streams.keys().copied()) {
            self.take_live_text(number, &mut page);
        }
        page
    }

    /// Returns the next events.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads). The reader must then be replaced, as it must if the future is dropped.
    pub async fn read(&mut self) -> Result<RunFeedPage, StoreError> {
        let chain = self.subscription.chain;
        let entries: Vec<Entry> =
            self.store.query_all(query!(ENTRIES, chain, after = self.cursor.last, limit = PAGE_ENTRIES)).await?;
        let has_later_entries = entries.len() == PAGE_ENTRIES;
        let mut is_provisional = entries.is_empty();
        let mut page = RunFeedPage::default();
        for number in Vec::from_iter(self.cursor.places.keys().copied()) {
            if !page.has_more {
                self.read_stream(number, &mut page).await?;
            }
        }
        for Entry { number, name, document } in entries {
            if page.has_more || self.cursor.places.len() == OPEN_STREAMS_MAX {
                break;
            }
            self.cursor.last = number;
            match (name, document) {
                (Some(name), Some(json)) if self.only.is_none() => {
                    self.push(&mut page, FeedItem::Emit(RunEmit { name, value: RawJson::new(&json) }), json.len());
                }
                (Some(name), None) if self.only.as_ref().is_none_or(|only| *only == name) => {
                    self.cursor.places.insert(number, Place::default());
                    self.read_stream(number, &mut page).await?;
                }
                _ => {}
            }
        }
        page.has_more |= has_later_entries && self.cursor.places.len() < OPEN_STREAMS_MAX;
        is_provisional &= !page.items.iter().any(|(item, _)| matches!(item, FeedItem::End(_)));
        if !is_provisional {
            self.store.runs().wait_durable().await?;
        }
        Ok(page)
    }

    /// Adds what an open stream has gained, and closes it if it has ended.
    async fn read_stream(&mut self, number: i64, page: &mut RunFeedPage) -> Result<(), StoreError> {
        let chain = self.subscription.chain;
        let Some::<Stream>(stream) = self.store.query_optional(query!(STREAM, chain, number)).await? else {
            // A later entry has taken its place, or it has been deleted.
            self.close(number);
            return Ok(());
        };
        let mut place = self.cursor.places[&number];
        if place.opened_at != stream.opened_at {
            // After a rewind, even a first attempt can follow the text of another.
            let is_repeated = stream.attempt > 1 || place.offset > 0;
            place = Place { opened_at: stream.opened_at, offset: 0 };
            self.cursor.places.insert(number, place);
            if is_repeated {
                self.push(page, stream.reset(), 0);
            }
        }
        if place.offset < stream.bytes {
            let text = self.read_text(&stream, place.offset).await?;
            // There is none if another attempt has begun meanwhile, which the next read will show.
            if !text.is_empty() {
                let bytes = text.len();
                place.offset += bytes as u64;
                self.cursor.places.insert(number, place);
                self.push(page, stream.chunk(text), bytes);
                if place.offset < stream.bytes {
                    page.has_more = true;
                    return Ok(());
                }
            }
        }
        if stream.has_ended || stream.state.is_terminal() {
            self.close(number);
            self.push(page, stream.end(place.offset), 0);
        } else {
            self.streams.insert(number, stream);
            self.take_live_text(number, page);
        }
        Ok(())
    }

    /// Returns up to a page of stored text.
    async fn read_text(&self, stream: &Stream, after: u64) -> Result<String, StoreError> {
        let Stream { run, step_number: step, opened_at, .. } = *stream;
        let last = after + PAGE_BYTES as u64;
        let rows = self.store.query(query!(TEXT, run, step, after, last, opened_at)).await?;
        let chunks: Vec<(u64, Bytes)> = rows.all(columns!(end_offset, content))?;
        let mut text = Vec::new();
        for (end_offset, content) in chunks {
            // The reader may have had the start of the first chunk from memory.
            text.extend_from_slice(&content[content.len().saturating_sub((end_offset - after) as usize)..]);
        }
        // Only a cursor that has been altered can point into a character.
        Ok(String::from_utf8(text).unwrap_or_default())
    }

    fn take_live_text(&mut self, number: i64, page: &mut RunFeedPage) {
        let (Some(stream), Some(place)) = (self.streams.get(&number), self.cursor.places.get_mut(&number)) else {
            return;
        };
        if page.has_more {
            return;
        }
        let id = AttemptId { chain: self.subscription.chain, number, opened_at: place.opened_at };
        match self.store.writer.notifiers.streams.read(id, place.offset, PAGE_BYTES) {
            Some(LiveText::Next(text)) if !text.is_empty() => {
                let bytes = text.len();
                place.offset += bytes as u64;
                let chunk = stream.chunk(text);
                self.push(page, chunk, bytes);
            }
            Some(LiveText::Stored) => page.has_more = true,
            Some(LiveText::Next(_)) | None => {}
        }
    }

    fn close(&mut self, number: i64) {
        self.cursor.places.remove(&number);
        self.streams.remove(&number);
    }

    fn push(&self, page: &mut RunFeedPage, item: FeedItem, bytes: usize) {
        page.items.push((item, self.cursor.clone()));
        page.bytes += bytes + ENTRY_OVERHEAD_BYTES as usize;
        page.has_more |= page.bytes >= PAGE_BYTES;
    }
}
