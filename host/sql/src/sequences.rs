//! Allocates *ordinals*: the increasing integer keys of receipts, Events, ordering lanes, messages and operators'
//! replays.
//!
//! The host assigns them itself, so a transaction can insert related rows without waiting for generated keys. It first
//! calls [`Sequences::reserve`], and can then take ordinals without any I/O.
//!
//! On SQLite, the single writer continues from the largest stored value. On a shared database, each host reserves
//! blocks of ordinals in the table `sequence`. These are unique and increase within a host, but may have gaps.

use std::sync::Arc;

use forebay_core::model::time::Timestamp;
use parking_lot::Mutex;

use crate::connection::Connection;
use crate::dialect::Engine;
use crate::error::SqlError;
use crate::query;
use crate::read_batch::ReadBatch;
use crate::witness::WitnessSlot;

/// Minimum number of ordinals to reserve at once. Each block costs a transaction.
const BLOCK_SIZE: i64 = 16_384;

/// A row can create up to two ordering lanes: one for the object that its event is about, and one for its webhook
/// route. No sequence needs more ordinals per row, so this many are reserved from each.
const LANES_PER_ROW: i64 = 2;

/// Row names in the `sequence` table.
const NAMES: [&str; 5] = ["receipt", "event", "lane", "message", "replay"];

const LAST: &str = "SELECT last FROM sequence WHERE name = :name";

/// Selects the largest stored value of each sequence, in a column of the same name.
///
/// Replay numbers have no column. The WorkItem with the number `n` has the ordinal `-16 * n` plus a code below 16 for
/// its type, so the last expression recovers the largest `n` from the lowest ordinal.
const STORED: &str = "
    SELECT (SELECT max(ordinal) FROM receipt) AS receipt, (SELECT max(ordinal) FROM event) AS event,
        (SELECT max(id) FROM lane) AS lane, (SELECT max(ordinal) FROM message) AS message,
        (SELECT max(0, (15 - min(ordinal)) / 16) FROM work_item) AS replay";

/// The ordinal allocators of a host. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Sequences(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Held while fetching blocks, so that they are used in increasing order.
    refill: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// In the order of [`NAMES`].
    ranges: [Range; NAMES.len()],
    /// Number of ordinals of each kind that open transactions may take.
    reserved: i64,
    /// The latest result of [`Sequences::lane_ordinal`].
    lane_ordinal: i64,
}

/// Keeps ordinals available for one transaction until it is dropped.
#[derive(Debug)]
pub struct Reservation {
    sequences: Sequences,
    ordinals: i64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.sequences.0.state.lock().reserved -= self.ordinals;
    }
}

impl State {
    /// Returns the indexes of the ranges that need a new block.
    fn exhausted(&self) -> Vec<usize> {
        let is_exhausted = |range: Range| range.end - range.last < self.reserved;
        (0..NAMES.len()).filter(|index| is_exhausted(self.ranges[*index])).collect()
    }
}

/// The available ordinals `last + 1..=end`.
#[derive(Debug, Clone, Copy, Default)]
struct Range {
    last: i64,
    end: i64,
}

impl Range {
    fn next(&mut self) -> i64 {
        assert!(self.last < self.end, "transaction ran out of reserved ordinals");
        self.last += 1;
        self.last
    }
}

impl Sequences {
    /// Initializes the allocators for a new connection.
    ///
    /// # Errors
    ///
    /// Fails only on SQLite, if the highest ordinals cannot be read.
    pub async fn load(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        match connection.engine() {
            Engine::Sqlite => Self::from_max_ordinals(connection).await,
            Engine::MySql { .. } | Engine::Postgres => Ok(Self::default()),
        }
    }

    async fn from_max_ordinals(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        let stored = connection.query(query!(STORED)).await?;
        let stored =
            stored.one(|row| NAMES.iter().map(|name| row.get(name)).collect::<Result<Vec<Option<i64>>, _>>())?;
        let mut ranges = [Range { last: 0, end: i64::MAX }; NAMES.len()];
        for (index, name) in NAMES.into_iter().enumerate() {
            // The table `sequence` is ahead of the stored rows if the newest of them were deleted after `persist`.
            ranges[index].last = stored[index].unwrap_or(0).max(connection.query_one(query!(LAST, name)).await?);
        }
        let sequences = Self::default();
        sequences.0.state.lock().ranges = ranges;
        Ok(sequences)
    }

    /// Keeps the ordinals allocated so far from being reused, even if the newest rows are deleted.
    ///
    /// Only SQLite needs this, because a server's table `sequence` is already past every block that is in use.
    pub fn persist(&self, connection: &mut Connection<'_>) {
        if !connection.engine().is_server() {
            self.save(connection);
        }
    }

    /// Makes the database behind `connection` continue after the ordinals that a SQLite store has allocated.
    pub fn save(&self, connection: &mut Connection<'_>) {
        let ranges = self.0.state.lock().ranges;
        for (name, range) in NAMES.into_iter().zip(ranges) {
            connection.buffer(query!("UPDATE sequence SET last = :last WHERE name = :name", name, last = range.last));
        }
    }

    /// Reserves enough ordinals for a transaction of `rows` rows. New blocks are fetched in a separate transaction.
    ///
    /// A host passes the connection's `witness`, which detects lost commits. Otherwise a failover could lose the
    /// reservation of a block, and another host would get the same ordinals.
    ///
    /// # Errors
    ///
    /// Fails if new blocks are needed and their transaction fails. Nothing stays reserved.
    pub async fn reserve(
        &self,
        connection: &mut Connection<'_>,
        rows: usize,
        witness: Option<&WitnessSlot>,
    ) -> Result<Reservation, SqlError> {
        let ordinals = i64::from(u32::try_from(rows).unwrap_or(u32::MAX)) * LANES_PER_ROW;
        self.0.state.lock().reserved += ordinals;
        let reservation = Reservation { sequences: self.clone(), ordinals };
        if !self.0.state.lock().exhausted().is_empty() {
            self.refill(connection, witness).await?;
        }
        Ok(reservation)
    }

    async fn refill(&self, connection: &mut Connection<'_>, witness: Option<&WitnessSlot>) -> Result<(), SqlError> {
        let _refill = self.0.refill.lock().await;
        let (exhausted, block) = {
            let state = self.0.state.lock();
            (state.exhausted(), BLOCK_SIZE.max(state.reserved * 2))
        };
        if exhausted.is_empty() {
            return Ok(());
        }
        let ends = fetch_blocks(connection, &exhausted, block, witness).await;
        if ends.is_err() {
            connection.rollback().await?;
        }
        let mut state = self.0.state.lock();
        for (index, end) in exhausted.iter().zip(ends?) {
            // What was left of the previous block is dropped, which is where the gaps come from.
            state.ranges[*index] = Range { last: end - block, end };
        }
        Ok(())
    }

    fn next(&self, name: &str) -> i64 {
        let index = NAMES.iter().position(|known| *known == name).expect("the sequence is listed in `NAMES`");
        self.0.state.lock().ranges[index].next()
    }

    /// Takes the next ordinal of a receipt.
    pub fn receipt(&self) -> i64 {
        self.next("receipt")
    }

    /// Takes the next ordinal of an Event.
    pub fn event(&self) -> i64 {
        self.next("event")
    }

    /// Takes the next ID of an ordering lane.
    pub fn lane(&self) -> i64 {
        self.next("lane")
    }

    /// Takes the next ordinal of a message.
    pub fn message(&self) -> i64 {
        self.next("message")
    }

    /// Allocates the number of a WorkItem that is not the first of its Event, such as an operator's replay. It cannot
    /// derive its ordinal from the Event's, and gets a negative one that is derived from this number.
    pub fn replay(&self) -> i64 {
        self.next("replay")
    }

    /// Allocates a position in the order in which runs are claimed: the time in microseconds, but always greater than
    /// `last`, the latest position in the run's ordering lanes, and than any position this host has returned.
    ///
    /// Ordering lanes are therefore served in arrival order, and the order within each survives a clock that jumps
    /// backwards.
    pub fn lane_ordinal(&self, last: i64, now: Timestamp) -> i64 {
        let mut state = self.0.state.lock();
        state.lane_ordinal =
            now.as_millis().saturating_mul(1_000).max(state.lane_ordinal + 1).max(last.saturating_add(1));
        state.lane_ordinal
    }
}

/// Advances the sequences at `indexes` by `block` and returns their new values.
async fn fetch_blocks(
    connection: &mut Connection<'_>,
    indexes: &[usize],
    block: i64,
    witness: Option<&WitnessSlot>,
) -> Result<Vec<i64>, SqlError> {
    connection.begin();
    // This writes a commit number that the host also remembers, so that it notices if the database loses the commit.
    let commit = match witness {
        Some(witness) => Some(witness.begin(connection).seal(connection).await?),
        None => None,
    };
    let mut reads = ReadBatch::default();
    let mut ends = Vec::new();
    for name in indexes.iter().map(|index| NAMES[*index]) {
        // The update locks the row, so the read below returns the value just written.
        reads.add(query!("UPDATE sequence SET last = last + :block WHERE name = :name", name, block));
        ends.push(reads.add(query!(LAST, name)));
    }
    let results = reads.commit(connection).await?;
    if let Some(commit) = commit {
        commit.confirm();
    }
    ends.into_iter().map(|end| results.read(end)?.pop().ok_or_else(SqlError::no_row)).collect()
}
