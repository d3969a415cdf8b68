//! Keeps a run at one position while a caller pages through a list, although it may continue meanwhile (RUN-7).
//!
//! A run that has continued since the first page keeps the position of its last WorkItem whose Event existed then. The
//! cursor describes those Events by their highest time and ordinal, and whatever exceeds either was stored later.
//!
//! On SQLite the converse holds too. On a server, transactions commit in another order than they are dated and numbered,
//! so the first page may have missed an Event just below the horizon. Such an Event is *doubtful*. A run that has
//! continued in one is therefore also found at its previous Event, and is listed there unless it has been listed before.

use std::time::Duration;

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, ReadBatch, SqlError, query};

use crate::operations::query::events::all_events;

/// How much earlier than a [`Horizon`] a row may be dated that was committed after it.
const COMMIT_DELAY_MAX: Duration = Duration::from_secs(5);
/// Size of [`Horizon::listed`].
const LISTED_BYTES: usize = 32;
/// Size of an encoded [`Horizon`].
pub(super) const ENCODED_BYTES: usize = 16 + LISTED_BYTES;

const LAST_ORDINAL: &str = "SELECT ordinal FROM event ORDER BY ordinal DESC LIMIT 1";

/// What the first page of a list could see.
#[derive(Clone, Copy)]
pub(super) struct Horizon {
    pub(super) time: Timestamp,
    pub(super) ordinal: i64,
    /// A Bloom filter of the runs that have been listed at a doubtful Event. It never lets a run be listed twice.
    listed: [u8; LISTED_BYTES],
}

impl Horizon {
    pub(super) async fn read(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        let engine = connection.engine();
        let mut reads = ReadBatch::default();
        let ordinal = reads.add(query!(LAST_ORDINAL));
        let id = reads.add(all_events(engine).ids_below(engine, EventId::from_bytes([u8::MAX; 16]), 1));
        let results = reads.fetch(connection).await?;
        let time = results.read::<EventId, _>(id)?.pop().map_or(Timestamp::from_millis(0), |id| id.time());
        Ok(Self { time, ordinal: results.read::<i64, _>(ordinal)?.pop().unwrap_or(0), listed: [0; LISTED_BYTES] })
    }

    pub(super) fn includes(&self, event: EventId, ordinal: i64) -> bool {
        event.time() <= self.time && ordinal <= self.ordinal
    }

    /// Returns the earliest date of a row that may have been committed after the first page.
    pub(super) fn doubtful_since(&self) -> Timestamp {
        self.time.max(Timestamp::from_millis(0)) - COMMIT_DELAY_MAX
    }

    /// Notes that a later execution of `run` has been listed at `event`.
    pub(super) fn note_listed(&mut self, run: WorkItemId, event: EventId) {
        if event.time() >= self.doubtful_since() {
            for (index, mask) in bits(run) {
                self.listed[index] |= mask;
            }
        }
    }

    /// Returns `false` if no earlier page has listed `run` at a doubtful Event.
    pub(super) fn may_have_listed(&self, run: WorkItemId) -> bool {
        bits(run).into_iter().all(|(index, mask)| self.listed[index] & mask != 0)
    }

    pub(super) fn encode(&self) -> [u8; ENCODED_BYTES] {
        let mut bytes = [0; ENCODED_BYTES];
        bytes[..8].copy_from_slice(&self.time.as_millis().to_be_bytes());
        bytes[8..16].copy_from_slice(&self.ordinal.to_be_bytes());
        bytes[16..].copy_from_slice(&self.listed);
        bytes
    }

    pub(super) fn decode(bytes: [u8; ENCODED_BYTES]) -> Self {
        Self {
            time: Timestamp::from_millis(i64::from_be_bytes(std::array::from_fn(|index| bytes[index]))),
            ordinal: i64::from_be_bytes(std::array::from_fn(|index| bytes[8 + index])),
            listed: std::array::from_fn(|index| bytes[16 + index]),
        }
    }
}

/// Returns the bits of a run in the filter, each as a byte's index and a mask. The end of an ID is random.
fn bits(run: WorkItemId) -> [(usize, u8); 3] {
    let [.., first, second, third] = *run.as_bytes();
    [first, second, third].map(|bit| (usize::from(bit / 8), 1 << (bit % 8)))
}
