//! A shard's index of queued messages, by lane, eligibility time and expiry time.
//!
//! The index is a RocksDB database that is derived from the shard's feed. Only the shard's owner writes it. Ordering
//! keys get a lane each up to a limit, beyond which they share an overflow lane. `keys` lists the kinds of keys that
//! are named below.
//!
//! A message is *expiring* if it is too close to its expiry to be sent, and is kept only to be recorded as expired. The
//! starts and outcomes of attempts are not in the feed, so only the owner that made them writes them to its index. An
//! index is *clean* if it is known to have them all.
//!
//! ```text
//!   schedule ──> queued ──claim──> in flight ──finish──> removed
//!
//!   in flight ──requeue──────────────> queued
//!   queued ─────mark_expiring────────> expiring
//!   in flight ──finish_as_expiring───> expiring
//!   queued or expiring ──remove──────> removed
//! ```
//!
//! Invariants:
//! - An [`IndexBatch`] is atomic: after a crash, either all or none of it is visible.
//! - A batch includes the store's witness. The index is valid for any database that still contains those commits.
//! - A mutation touches a constant number of keys, regardless of queue length.
//! - A message is either queued (a DUE key, plus an EXPIRY key if it expires), in flight (an IN_FLIGHT key) or expiring
//!   (an EXPIRY key). Its ENTRY key identifies the lane. In an overflow lane, a queued message has a MEMBER key, and a
//!   DUE key only while it is next for its ordering key.
//! - The *ready set* orders lanes by the time at which they may have a message to send. A lane is in it exactly once if
//!   it is serviceable and not empty, and absent otherwise. That time is only a lower bound, which a visit that comes
//!   too early corrects. Removing a head therefore never has to look up the next one.
//! - Memory per lane and the number of lanes are bounded. Memory does not grow with the number of messages.
//!
//! The ready set is not persisted. It is derived from the queue heads when the index is opened.

mod batch;
mod due_count;
mod lanes;
mod overflow;
mod queue;
mod untried;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::convert::Infallible;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

pub(super) use batch::IndexBatch;
pub(super) use due_count::DueCount;
use forebay_core::model::destination::Destinations;
use forebay_core::model::destination_lane::{Ordering, OrderingDomain};
use forebay_core::model::ids::MessageId;
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;
use forebay_store::{ShardId, Witness};
pub(super) use lanes::{Lane, RELEASED};
use rocksdb::WriteBatch;
use strum::IntoStaticStr;
use tokio::sync::watch;
pub(super) use untried::Search;

use self::lanes::Lanes;
use self::queue::LaneQueue;
use super::database::{Database, IndexError, MemoryBudget};
use super::keys::{self, ClaimKey, ColumnFamily, LaneNumber, OverflowKey, Position};
use super::values::{Backlog, Entry, ShardState, StoredLane, decode_lane, decode_order};

/// An open index.
pub(super) struct Index {
    /// Shared with the checkpoint task.
    database: Arc<Database>,
    state: ShardState,
    /// Whether the immediately preceding owner closed the index cleanly.
    is_clean: bool,
    lanes: Lanes,
    /// Lower bound on the earliest expiry time.
    expiry_start: Timestamp,
    /// The witness of the store that changes come from.
    witness: Option<watch::Receiver<Witness>>,
}

/// Result of a bounded scan.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScanPage<T> {
    pub items: Vec<T>,
    /// Whether the scan hit its limit before returning all matching items.
    pub has_more: bool,
    /// Time of the first item beyond the scanned range.
    pub next_at: Option<Timestamp>,
}

/// Reason why an existing index cannot be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum RebuildReason {
    /// The index does not exist.
    Missing,
    /// An I/O error occurred.
    #[strum(serialize = "io_error")]
    Io,
    /// The index is corrupt.
    Corrupt,
    /// The index has a different format version or belongs to another shard.
    VersionMismatch,
    /// A destination's ordering mode changed, so indexed messages belong in different lanes.
    OrderingChanged,
    /// The index's epoch is not older than the current one, or an intervening owner left a newer checkpoint.
    EpochMismatch,
    /// The applied sequence number is past the end of the feed, which means that the database was replaced.
    AheadOfStore,
    /// The database does not contain the commits that the index was derived from. It has lost them in a failover or a
    /// restore.
    Rewound,
    /// Retention deleted feed rows that the index has not applied, so it would never learn their terminal state.
    Trimmed,
}

impl RebuildReason {
    /// Returns the metric label value.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The shard and lease epoch under which an index is opened.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    pub shard: ShardId,
    pub epoch: u64,
}

/// Available range of a shard's feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FeedBounds {
    /// Terminal messages up to this sequence number may have been deleted.
    pub trimmed: u64,
    /// Highest sequence number assigned for the shard.
    pub end: u64,
}

impl Index {
    /// Opens and validates the index that a previous owner left at `path`.
    ///
    /// Unless it [is clean](Index::is_clean), the index may be missing attempt outcomes. It keeps the previous epoch
    /// until [`Index::set_epoch`] is called. The caller must also check [`Index::witness`] and
    /// [`Index::has_ordering_conflict`].
    pub(super) fn open(
        path: &Path,
        memory: &MemoryBudget,
        owner: Owner,
        feed: FeedBounds,
    ) -> Result<Self, RebuildReason> {
        if !Database::exists(path) {
            return Err(RebuildReason::Missing);
        }
        let database = Database::open(path, memory).map_err(rebuild_reason)?;
        let stored_state = database.get(ColumnFamily::Meta, &keys::state(), |value| Some(ShardState::decode(value)));
        let state = match stored_state.map_err(rebuild_reason)? {
            None => return Err(RebuildReason::Missing),
            Some(None) => return Err(RebuildReason::VersionMismatch),
            Some(Some(state)) if state.shard != owner.shard => return Err(RebuildReason::VersionMismatch),
            Some(Some(state)) => state,
        };
        if state.applied > feed.end {
            return Err(RebuildReason::AheadOfStore);
        }
        if state.applied < feed.trimmed {
            return Err(RebuildReason::Trimmed);
        }
        // Each acquisition of the shard raises the epoch, so no earlier owner can have written this index unless the
        // database has gone back in time.
        if state.epoch >= owner.epoch {
            return Err(RebuildReason::EpochMismatch);
        }
        let clean_epoch =
            database.get(ColumnFamily::Meta, &keys::clean_marker(), decode_epoch).map_err(rebuild_reason)?;
        let mut index = Self::load(database, state).map_err(rebuild_reason)?;
        // The marker is never deleted, so it counts only if it is from the index's last epoch. Even then, the index
        // would lack the outcomes of any other owner in between.
        index.is_clean = clean_epoch == Some(state.epoch) && index.is_from_previous_epoch(owner.epoch);
        Ok(index)
    }

    /// Creates an empty index at `path`, deleting any existing one.
    pub(super) fn create(path: &Path, memory: &MemoryBudget, owner: Owner) -> Result<Self, IndexError> {
        Database::destroy(path)?;
        std::fs::create_dir_all(path)?;
        let database = Database::open(path, memory)?;
        let Owner { shard, epoch } = owner;
        let mut index = Self::load(database, ShardState { shard, epoch, applied: 0 })?;
        index.set_epoch(epoch)?;
        Ok(index)
    }

    fn load(database: Database, state: ShardState) -> Result<Self, IndexError> {
        let database = Arc::new(database);
        let expiry_start = Timestamp::from_millis(i64::MIN);
        let mut index = Self { database, state, is_clean: false, lanes: Lanes::new(), expiry_start, witness: None };
        let lanes = index.database.scan_all(ColumnFamily::Meta, keys::LANE);
        for lane in lanes.items(|key, value| Some((keys::decode_lane(key)?, decode_lane(value)?))) {
            let (number, StoredLane { name, pending, members, is_vacant }) = lane?;
            if number.index() != index.lanes.lanes.len() {
                return Err(IndexError::Corrupt { family: ColumnFamily::Meta });
            }
            // Lane numbers are dense, so an unused lane stays in the index as *vacant*, until its number is reused.
            if is_vacant {
                index.lanes.vacant.entry(name.endpoint()).or_default().push(number);
            } else {
                index.lanes.numbers.insert(name.clone(), number);
            }
            // A per-key lane counts against its tenant's share of such lanes even while it is vacant. Only a *released*
            // one, which has been given back for any tenant to use, does not.
            if matches!(name.ordering, OrderingDomain::Key(_)) && name != *RELEASED {
                index.lanes.key_lanes.take(&name.tenant, 1, 1);
            }
            let queue = index.load_queue(number, pending)?;
            let persisted = Some([pending, members]);
            index.lanes.lanes.push(Lane { queue, members, persisted, is_vacant, ..Lane::new(name) });
        }
        let orderings = index.database.scan_all(ColumnFamily::Meta, keys::ORDER);
        let orderings = orderings.items(|key, value| Some((keys::decode_order(key)?, decode_order(value)?)));
        index.lanes.orderings = orderings.collect::<Result<_, _>>()?;
        // An ordering key in an overflow lane must not send its next message while it has a claim, even one of a
        // previous owner.
        let claims = index.database.scan_all(ColumnFamily::InFlight, keys::IN_FLIGHT);
        for claim in claims.items(|key, value| Some((keys::decode_in_flight(key)?.1, OverflowKey::decode(value)))) {
            if let (claim, Some(key)) = claim? {
                index.lanes.key_claims.insert(claim, key);
            }
        }
        Ok(index)
    }

    /// Loads the head of a queue that is expected to hold `pending` messages.
    fn load_queue(&self, number: LaneNumber, pending: Backlog) -> Result<LaneQueue, IndexError> {
        let mut first = self.entries_after(number, None, 1)?;
        match (first.pop(), pending.messages) {
            (None, 1..) => Err(IndexError::Corrupt { family: ColumnFamily::Timeline }),
            (first, _) => Ok(LaneQueue::new(pending, first)),
        }
    }

    /// Returns the witness of the latest change, or `None` if nothing was derived from a store yet.
    pub(super) fn witness(&self) -> Result<Option<Witness>, IndexError> {
        self.database.get(ColumnFamily::Meta, &keys::witness(), Witness::decode)
    }

    /// Like [`Index::witness`], for an index that exists but has failed validation. It may be the only evidence that
    /// the database has lost commits, which the host must report.
    pub(super) fn witness_at(path: &Path, memory: &MemoryBudget) -> Result<Option<Witness>, IndexError> {
        Database::open(path, memory)?.get(ColumnFamily::Meta, &keys::witness(), Witness::decode)
    }

    /// Writes the current value of `witness` with every later change.
    pub(super) fn follow(&mut self, mut witness: watch::Receiver<Witness>) {
        witness.mark_changed();
        self.witness = Some(witness);
    }

    /// Returns `true` if the index was last written in the epoch immediately before `epoch`.
    pub(super) fn is_from_previous_epoch(&self, epoch: u64) -> bool {
        self.state.epoch + 1 == epoch
    }

    /// Returns `true` if the index was closed cleanly, so that applying the feed is enough to match the store.
    pub(super) fn is_clean(&self) -> bool {
        self.is_clean
    }

    /// Returns `true` if `destinations` would assign indexed messages to different lanes.
    ///
    /// A destination's ordering mode decides whether its messages share a lane or are divided by ordering key. Messages
    /// never move between lanes, so a conflict requires a rebuild.
    ///
    /// That is the case if a destination with queued or in-flight messages has changed its ordering mode. For a
    /// previously unordered destination any existing lane counts, because lanes do not track expiring messages.
    pub(super) fn has_ordering_conflict(&self, destinations: &Destinations) -> Result<bool, RebuildReason> {
        let changed_orderings: BTreeMap<_, _> = self.changed_orderings(destinations).collect();
        if changed_orderings.is_empty() {
            return Ok(false);
        }
        let mut busy = HashSet::new();
        for (_, claim) in self.in_flight().map_err(rebuild_reason)? {
            busy.extend(self.entry(claim.id).map_err(rebuild_reason)?.map(|entry| entry.lane));
        }
        for (number, lane) in (0..).map(LaneNumber).zip(self.lanes()) {
            let Some(previous_ordering) = changed_orderings.get(&lane.name.destination) else { continue };
            let has_messages = lane.pending() > 0 || busy.contains(&number) || **previous_ordering == Ordering::None;
            if has_messages && !lane.is_vacant {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the destinations whose ordering mode has changed since their last enqueue, with the previous mode.
    pub(super) fn changed_orderings<'a>(
        &'a self,
        destinations: &'a Destinations,
    ) -> impl Iterator<Item = (&'a DestinationName, &'a Ordering)> {
        self.lanes
            .orderings
            .iter()
            .filter(|(destination, previous_ordering)| destinations.ordering_of(destination) != **previous_ordering)
    }

    /// Persists `epoch` as the index's owner epoch.
    pub(super) fn set_epoch(&mut self, epoch: u64) -> Result<(), IndexError> {
        self.state.epoch = epoch;
        let mut batch = self.begin();
        batch.put_state();
        batch.commit()
    }

    /// Returns the sequence number up to which the feed has been applied.
    pub(super) fn applied(&self) -> u64 {
        self.state.applied
    }

    /// Returns all lanes, ordered by number.
    pub(super) fn lanes(&self) -> &[Lane] {
        &self.lanes.lanes
    }

    pub(super) fn lane(&self, number: LaneNumber) -> &Lane {
        &self.lanes.lanes[number]
    }

    pub(super) fn lane_numbers(&self) -> Vec<LaneNumber> {
        self.lane_numbers_from(LaneNumber(0)).collect()
    }

    pub(super) fn lane_numbers_from(&self, from: LaneNumber) -> impl Iterator<Item = LaneNumber> + use<> {
        (from.index()..self.lanes.lanes.len()).map(LaneNumber::from_index)
    }

    /// Starts an atomic batch of changes.
    pub(super) fn begin(&mut self) -> IndexBatch<'_> {
        IndexBatch {
            database: &self.database,
            state: &mut self.state,
            lanes: &mut self.lanes,
            expiry_start: &mut self.expiry_start,
            witness: self.witness.as_mut(),
            dirty_lanes: Vec::new(),
            has_enqueued: false,
            dequeued_early: HashSet::new(),
            changed_keys: HashMap::new(),
            writes: WriteBatch::new(),
        }
    }

    /// Returns up to `items_max` lanes after `cursor` that are ready at or before `until`.
    pub(super) fn ready(
        &self,
        cursor: (Timestamp, LaneNumber),
        until: Timestamp,
        items_max: usize,
    ) -> ScanPage<(Timestamp, LaneNumber)> {
        let candidates = self.lanes.ready.range((Bound::Excluded(cursor), Bound::Unbounded)).copied();
        let Ok(page) = collect_page(candidates.map(Ok::<_, Infallible>), until, items_max);
        page
    }

    /// Returns up to `items_max` messages that expire at or before `until`, excluding those in flight.
    pub(super) fn expiring(
        &mut self,
        until: Timestamp,
        items_max: usize,
    ) -> Result<ScanPage<(Timestamp, MessageId)>, IndexError> {
        if until < self.expiry_start {
            let next_at = Some(self.expiry_start).filter(|start| *start < Timestamp::MAX);
            return Ok(ScanPage { items: Vec::new(), has_more: false, next_at });
        }
        let from = keys::expiry_start(self.expiry_start);
        let scan = self.database.scan(ColumnFamily::Timeline, &from, keys::expiry_end());
        let page = collect_page(scan.items(|key, _| keys::decode_expiry(key)), until, items_max)?;
        self.expiry_start = match page.items.first() {
            Some((first, _)) => *first,
            None => page.next_at.unwrap_or(Timestamp::MAX),
        };
        Ok(page)
    }

    /// Returns the first entry of a lane's queue.
    pub(super) fn head(&mut self, number: LaneNumber) -> Result<Option<Entry>, IndexError> {
        let mut batch = self.begin();
        batch.cursor(number).head(&mut batch)
    }

    /// Returns up to `items_max` entries of a lane's queue in order, starting after position `after`.
    pub(super) fn entries_after(
        &self,
        number: LaneNumber,
        after: Option<Position>,
        items_max: usize,
    ) -> Result<Vec<Entry>, IndexError> {
        // A lane that is being loaded has no start yet.
        let start = self.lanes.lanes.get(number.index()).and_then(|lane| lane.queue.start);
        let from = match (after, start) {
            (Some(position), _) => keys::successor(keys::due(number, position)),
            (None, Some(start)) => start.key(number),
            (None, None) => keys::due(number, Position::FIRST),
        };
        let scan = self.database.scan(ColumnFamily::Timeline, &from, keys::due_end(number));
        scan.items(|key, value| Entry::decode_due(number, keys::decode_due(key)?.id, value)).take(items_max).collect()
    }

    /// Returns up to `items_max` of the messages of an overflow lane, which are called its members, starting after the
    /// [member position] `after`. The lane's queue has only the first message of each ordering key.
    ///
    /// [member position]: Entry::member_position
    pub(super) fn members_after(
        &self,
        number: LaneNumber,
        after: Option<Position>,
        items_max: usize,
    ) -> Result<Vec<Entry>, IndexError> {
        let from = keys::successor(keys::member(number, after.unwrap_or(Position::FIRST)));
        let scan = self.database.scan(ColumnFamily::Timeline, &from, keys::member_end(number));
        scan.items(|key, value| Entry::decode_member(number, key, value)).take(items_max).collect()
    }

    /// Returns the first of the queued messages that `entry` is ordered with, which may be `entry` itself.
    ///
    /// In an overflow lane, there is none while the key has a claim.
    pub(super) fn head_id(&mut self, entry: &Entry) -> Result<Option<MessageId>, IndexError> {
        match entry.overflow_key() {
            Some(key) => {
                let record = overflow::read_record(&self.database, key)?;
                Ok(record.filter(|record| record.is_offered).map(|record| record.first.id))
            }
            // A serial lane sends one message at a time, strictly in order.
            None if entry.is_serial() => Ok(self.head(entry.lane)?.map(|head| head.id)),
            None => Ok(Some(entry.id)),
        }
    }

    /// Returns all persisted claims with their epochs, including those left by previous owners.
    pub(super) fn in_flight(&self) -> Result<Vec<(u64, ClaimKey)>, IndexError> {
        let scan = self.database.scan_all(ColumnFamily::InFlight, keys::IN_FLIGHT);
        scan.items(|key, _| keys::decode_in_flight(key)).collect()
    }

    /// Looks up a message by id.
    pub(super) fn entry(&self, id: MessageId) -> Result<Option<Entry>, IndexError> {
        self.database.get(ColumnFamily::Id, &keys::entry(id), |value| Entry::decode(id, value))
    }

    #[cfg(test)]
    pub(super) fn set_key_lanes_max(&mut self, lanes: u64) {
        self.lanes.key_lanes.set_capacity(lanes);
    }

    /// Returns a shared handle to the underlying database.
    pub(super) fn database(&self) -> Arc<Database> {
        Arc::clone(&self.database)
    }

    /// Syncs the index and writes the clean shutdown marker.
    ///
    /// The index must contain every outcome that this owner recorded, and must not be modified afterwards.
    pub(super) fn mark_clean(&self) -> Result<(), IndexError> {
        let mut batch = WriteBatch::default();
        self.database.put(&mut batch, ColumnFamily::Meta, &keys::clean_marker(), &self.state.epoch.to_be_bytes());
        self.database.write_sync(batch)
    }

    /// Visits up to `lanes_max` lanes starting at `from`, and vacates empty per-key lanes that satisfy `is_idle`, so
    /// that other ordering keys can reuse their numbers.
    ///
    /// Returns the number of lanes visited and the lane to resume from, which wraps to 0.
    ///
    /// Without recycling, the first ordering keys would keep their dedicated lanes forever and all later keys would
    /// use the overflow lanes, which are slower. A number is reused only within its tenant and destination, so the new
    /// key has the same limits, weight, gate and circuit.
    pub(super) fn vacate(
        &mut self,
        from: LaneNumber,
        lanes_max: usize,
        is_idle: impl Fn(LaneNumber) -> bool,
    ) -> Result<(usize, LaneNumber), IndexError> {
        let mut numbers = self.lane_numbers_from(from);
        let visited: Vec<LaneNumber> = numbers.by_ref().take(lanes_max).collect();
        let mut batch = self.begin();
        for number in &visited {
            if batch.lane(*number).can_vacate() && is_idle(*number) {
                batch.vacate(*number);
            }
        }
        batch.commit()?;
        Ok((visited.len(), numbers.next().unwrap_or(LaneNumber(0))))
    }
}

/// Collects up to `items_max` of `items`, which are sorted by time, that are at or before `until`.
fn collect_page<T, E>(
    items: impl Iterator<Item = Result<(Timestamp, T), E>>,
    until: Timestamp,
    items_max: usize,
) -> Result<ScanPage<(Timestamp, T)>, E> {
    let mut page = ScanPage { items: Vec::new(), has_more: false, next_at: None };
    for item in items {
        let (at, value) = item?;
        if at > until {
            page.next_at = Some(at);
            break;
        }
        if page.items.len() == items_max {
            page.has_more = true;
            break;
        }
        page.items.push((at, value));
    }
    Ok(page)
}

fn decode_epoch(value: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(value.try_into().ok()?))
}

fn rebuild_reason(error: IndexError) -> RebuildReason {
    tracing::error!(%error, "failed to read shard index");
    if error.is_corruption() { RebuildReason::Corrupt } else { RebuildReason::Io }
}

#[cfg(test)]
mod tests;
