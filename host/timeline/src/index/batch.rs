//! Every change to a shard's index, as part of an [`IndexBatch`] that RocksDB writes atomically.
//!
//! The index follows SQL through the feed. A message has an *entry*, and also a claim while the publisher has it. One
//! that is too close to its expiry to be sent is *expiring*: it is in no queue, and keeps its entry only so that it can
//! be recorded as expired.
//!
//! A batch also updates the in-memory state of the lanes, and remembers which are *dirty*, so that the caller can
//! reschedule them before it commits.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_core::model::destination_lane::{LaneKey, LaneName, Ordering, OrderingDomain};
use forebay_core::model::ids::MessageId;
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;
use forebay_store::Witness;
use rocksdb::WriteBatch;
use tokio::sync::watch;

use super::lanes::{Eligibility, Lane, Lanes, RELEASED};
use super::queue::CACHED_MAX;
use crate::database::{Database, IndexError, Scan};
use crate::keys::{self, ClaimKey, ColumnFamily, LaneNumber, OverflowKey, Position};
use crate::values::{Entry, EntryState, ShardState, encode_lane, encode_order, encode_vacant_lane};

/// A set of index changes that commit atomically.
///
/// Database reads do not see uncommitted changes, but in-memory queue state is updated immediately. Dropping a batch
/// with uncommitted changes leaves the two inconsistent, and the index must not be used afterwards.
pub(crate) struct IndexBatch<'a> {
    pub(super) database: &'a Database,
    pub(super) state: &'a mut ShardState,
    pub(super) lanes: &'a mut Lanes,
    pub(super) expiry_start: &'a mut Timestamp,
    pub(super) witness: Option<&'a mut watch::Receiver<Witness>>,
    pub(super) dirty_lanes: Vec<LaneNumber>,
    /// Whether this batch has enqueued a message.
    pub(super) has_enqueued: bool,
    /// Messages that this batch took from behind the head of a queue. Scans still see them.
    pub(super) dequeued_early: HashSet<MessageId>,
    pub(super) changed_keys: HashMap<OverflowKey, KeyChanges>,
    pub(super) writes: WriteBatch,
}

/// What a batch has changed in the members of one key of an overflow lane.
#[derive(Debug, Default)]
pub(super) struct KeyChanges {
    pub(super) added: BTreeMap<Position, Entry>,
    /// Members that were committed before the batch.
    pub(super) removed: HashSet<MessageId>,
}

impl<'a> IndexBatch<'a> {
    /// Returns the number of the named lane, creating and persisting the lane if necessary.
    ///
    /// Beyond its tenant's share of lanes, a new ordering key maps to its endpoint's overflow lane. It stays there
    /// while it has messages or claims, because splitting a key across two lanes would break its order.
    pub(crate) fn get_or_create_lane(&mut self, name: &LaneName) -> LaneNumber {
        if let Some(&number) = self.lanes.numbers.get(name) {
            // The index stores only the fingerprint of an ordering key, so a lane that was loaded learns its text here.
            if let OrderingDomain::Key(LaneKey { text: None, .. }) = self.lane(number).name.ordering {
                self.lanes.get_mut(number).name = name.clone();
            }
            return number;
        }
        if let OrderingDomain::Key(key) = &name.ordering {
            let overflow = LaneName::new(name.endpoint(), OrderingDomain::Overflow);
            if let Some(&lane) = self.lanes.numbers.get(&overflow)
                && self.is_in_use(OverflowKey { lane, fingerprint: key.fingerprint })
            {
                return lane;
            }
            // A vacant lane is one whose ordering key has gone idle. It still counts against its tenant's share, so
            // reusing it takes no more of that.
            if let Some(number) = self.reuse_vacant(name, name) {
                return number;
            }
            if !self.lanes.key_lanes.try_take(&name.tenant, 1, 1) {
                return self.get_or_create_lane(&overflow);
            }
        }
        // The numbers that `release` has freed for all endpoints are listed under the placeholder name `RELEASED`.
        if let Some(number) = self.reuse_vacant(name, &RELEASED) {
            return number;
        }
        let number = LaneNumber::from_index(self.lanes.lanes.len());
        self.lanes.lanes.push(Lane::new(name.clone()));
        self.lanes.numbers.insert(name.clone(), number);
        self.mark_dirty(number);
        number
    }

    /// Like [`Self::get_or_create_lane`], but maps every ordering key that has no lane yet to the overflow lane.
    pub(crate) fn get_or_overflow(&mut self, name: &LaneName) -> LaneNumber {
        if matches!(name.ordering, OrderingDomain::Key(_)) && !self.lanes.numbers.contains_key(name) {
            return self.get_or_create_lane(&LaneName::new(name.endpoint(), OrderingDomain::Overflow));
        }
        self.get_or_create_lane(name)
    }

    /// Assigns a vacant lane number of `donor`'s endpoint to `name`, if one is available.
    fn reuse_vacant(&mut self, name: &LaneName, donor: &LaneName) -> Option<LaneNumber> {
        let number = self.lanes.vacant.get_mut(&donor.endpoint())?.pop()?;
        self.lanes.numbers.insert(name.clone(), number);
        *self.lanes.get_mut(number) = Lane::new(name.clone());
        self.mark_dirty(number);
        Some(number)
    }

    /// Erases an empty lane's name, and makes its number available to all endpoints.
    pub(crate) fn release(&mut self, number: LaneNumber) {
        let name = std::mem::replace(&mut self.lanes.get_mut(number).name, RELEASED.clone());
        if !self.lane(number).is_vacant {
            self.lanes.numbers.remove(&name);
        }
        if matches!(name.ordering, OrderingDomain::Key(_)) {
            self.lanes.key_lanes.release(&name.tenant, 1);
        }
        let endpoint = name.endpoint();
        if let Some(vacant) = self.lanes.vacant.get_mut(&endpoint) {
            vacant.retain(|other| *other != number);
            if vacant.is_empty() {
                self.lanes.vacant.remove(&endpoint);
            }
        }
        self.vacate(number);
    }

    /// Unmaps a lane's name and makes its number available for reuse within its endpoint.
    pub(super) fn vacate(&mut self, number: LaneNumber) {
        let name = self.lanes.get_mut(number).name.clone();
        *self.lanes.get_mut(number) =
            Lane { persisted: Some(Default::default()), is_vacant: true, ..Lane::new(name.clone()) };
        self.lanes.numbers.remove(&name);
        self.lanes.vacant.entry(name.endpoint()).or_default().push(number);
        self.database.put(&mut self.writes, ColumnFamily::Meta, &keys::lane(number), &encode_vacant_lane(&name));
    }

    pub(crate) fn lane(&self, number: LaneNumber) -> &Lane {
        &self.lanes.lanes[number]
    }

    /// Looks up a message, ignoring uncommitted changes.
    pub(crate) fn entry(&self, id: MessageId) -> Result<Option<Entry>, IndexError> {
        self.database.get(ColumnFamily::Id, &keys::entry(id), |value| Entry::decode(id, value))
    }

    /// Returns a cursor over a lane's queue.
    pub(crate) fn cursor(&self, number: LaneNumber) -> QueueCursor<'a> {
        QueueCursor { database: self.database, number, scan: None }
    }

    /// Adds a message to its lane's queue.
    pub(crate) fn schedule(&mut self, entry: &Entry) {
        self.put_entry(entry);
        self.enqueue(entry);
    }

    /// Removes a message that is not in flight.
    pub(crate) fn remove(&mut self, entry: &Entry) -> Result<(), IndexError> {
        match entry.state {
            EntryState::Queued => self.dequeue(entry)?,
            EntryState::Expiring => {}
        }
        self.delete_expiry(entry);
        self.delete(ColumnFamily::Id, &keys::entry(entry.id));
        Ok(())
    }

    /// Dequeues a message and marks it as in flight.
    pub(crate) fn claim(&mut self, entry: &Entry) -> Result<(), IndexError> {
        self.dequeue(entry)?;
        self.delete_expiry(entry);
        self.put_claim(entry);
        Ok(())
    }

    /// Marks a queued or expiring message as in flight. This is for a message whose attempt turns out to have been
    /// started in SQL, although the confirmation of that commit was lost.
    pub(crate) fn adopt_admitted(&mut self, entry: &Entry) -> Result<(), IndexError> {
        self.remove(entry)?;
        self.insert_claimed(&Entry { state: EntryState::Queued, ..*entry });
        Ok(())
    }

    /// Adds a message that is in flight.
    pub(crate) fn insert_claimed(&mut self, entry: &Entry) {
        self.put_entry(entry);
        self.put_claim(entry);
        self.mark_dirty(entry.lane);
    }

    /// Dequeues a message permanently, keeping its entry until it expires.
    pub(crate) fn mark_expiring(&mut self, entry: &Entry) -> Result<(), IndexError> {
        self.dequeue(entry)?;
        self.put_entry(&Entry { state: EntryState::Expiring, ..*entry });
        Ok(())
    }

    /// Deletes a claim without touching the message's entry. That suits a *superseded* claim: the feed has delivered a
    /// newer row of the message, for example after a reschedule, and any entry now belongs to that row.
    pub(crate) fn delete_claim(&mut self, epoch: u64, claim: ClaimKey) {
        self.delete(ColumnFamily::InFlight, &keys::in_flight(epoch, claim));
        if let Some(key) = self.lanes.key_claims.remove(claim) {
            // Listing the key as changed makes `update_offers` queue its next member.
            self.changed_keys.entry(key).or_default();
        }
    }

    /// Deletes a message's entry without touching its claim.
    pub(crate) fn delete_entry(&mut self, id: MessageId) {
        self.delete(ColumnFamily::Id, &keys::entry(id));
    }

    /// Deletes a claim and its entry. The message is either terminal or will be added again by the feed.
    pub(crate) fn finish(&mut self, epoch: u64, entry: &Entry) {
        self.delete_claim(epoch, entry.claim_key());
        self.delete_entry(entry.id);
    }

    /// Deletes a claim and requeues its message with the given eligibility time.
    pub(crate) fn requeue(&mut self, epoch: u64, entry: &Entry, eligible_at: Timestamp) {
        self.delete_claim(epoch, entry.claim_key());
        self.schedule(&entry.postponed_to(eligible_at));
    }

    /// Deletes a claim, keeping its entry until the message expires.
    pub(crate) fn finish_as_expiring(&mut self, epoch: u64, entry: &Entry) {
        self.delete_claim(epoch, entry.claim_key());
        self.put_entry(&Entry { state: EntryState::Expiring, ..*entry });
        self.put_expiry(entry);
        self.mark_dirty(entry.lane);
    }

    /// Advances the applied feed position to `seq`. Never moves it backwards.
    pub(crate) fn set_applied(&mut self, seq: u64) {
        if seq > self.state.applied {
            self.state.applied = seq;
            self.put_state();
        }
    }

    /// Records the ordering mode used to assign a destination's messages to lanes, so that a change of the mode, which
    /// requires a rebuild of the index, can be detected. A destination that a tenant owns has a fixed mode, and needs
    /// no record.
    ///
    /// The mode must be consistent with the lanes of all messages already in the index.
    pub(crate) fn set_ordering(&mut self, destination: &DestinationName, ordering: Ordering) {
        if !destination.is_owned() && self.lanes.orderings.get(destination) != Some(&ordering) {
            self.lanes.orderings.insert(destination.clone(), ordering);
            self.database.put(&mut self.writes, ColumnFamily::Meta, &keys::order(destination), &encode_order(ordering));
        }
    }

    pub(super) fn put_state(&mut self) {
        let value = self.state.encode();
        self.database.put(&mut self.writes, ColumnFamily::Meta, &keys::state(), &value);
    }

    /// Returns the index's owner epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.state.epoch
    }

    /// Marks a lane as changed, so that its ready time is recomputed.
    pub(crate) fn mark_dirty(&mut self, number: LaneNumber) {
        let lane = self.lanes.get_mut(number);
        if !lane.is_dirty {
            lane.is_dirty = true;
            self.dirty_lanes.push(number);
        }
    }

    /// Returns the lanes changed by this batch.
    pub(crate) fn dirty_lanes(&self) -> Vec<LaneNumber> {
        self.dirty_lanes.clone()
    }

    /// Sets the time at which a lane may next have a message to send. The scheduler finds lanes in the ready set, which
    /// is sorted by that time. `None` removes the lane from the set.
    pub(crate) fn set_ready(&mut self, number: LaneNumber, at: Option<Timestamp>) {
        let previous = std::mem::replace(&mut self.lanes.get_mut(number).ready_at, at);
        if previous == at {
            return;
        }
        if let Some(previous) = previous {
            self.lanes.ready.remove(&(previous, number));
        }
        if let Some(at) = at {
            self.lanes.ready.insert((at, number));
        }
    }

    /// Returns the number of key writes in the batch.
    #[cfg(test)]
    pub(super) fn write_count(&self) -> usize {
        self.writes.len()
    }

    /// Writes the batch, with changed queue lengths and the witness. Does nothing if the batch is empty.
    pub(crate) fn commit(mut self) -> Result<(), IndexError> {
        // Of each key in an overflow lane, only the first member is queued. The batch may have changed which that is.
        self.update_offers()?;
        for number in std::mem::take(&mut self.dirty_lanes) {
            let lane = self.lanes.get_mut(number);
            lane.is_dirty = false;
            if lane.persisted != Some(lane.backlogs()) {
                lane.persisted = Some(lane.backlogs());
                let value = encode_lane(&lane.name, lane.backlogs());
                self.database.put(&mut self.writes, ColumnFamily::Meta, &keys::lane(number), &value);
            }
        }
        if self.writes.is_empty() {
            return Ok(());
        }
        // The witness identifies the latest SQL commits that this host has seen. Storing it in the same batch lets a
        // later owner discard the index if the database has lost those commits, as in a failover or a restore.
        if let Some(witness) = self.witness.map(|witness| witness.borrow_and_update())
            && witness.has_changed()
        {
            self.database.put(&mut self.writes, ColumnFamily::Meta, &keys::witness(), &witness.encode());
        }
        self.database.write(self.writes)
    }

    fn enqueue(&mut self, entry: &Entry) {
        let lane = self.lanes.get_mut(entry.lane);
        // The bounds on the lane's eligibility times never narrow on removal, so they start afresh when it is empty.
        if lane.pending() == 0 {
            lane.eligibility = Eligibility::NONE;
        }
        lane.eligibility.include(entry.eligible_at);
        match entry.overflow_key() {
            Some(key) => self.add_member(key, entry),
            None => self.insert_due(entry),
        }
        self.put_expiry(entry);
        self.mark_dirty(entry.lane);
    }

    fn dequeue(&mut self, entry: &Entry) -> Result<(), IndexError> {
        self.mark_dirty(entry.lane);
        match entry.overflow_key() {
            Some(key) => self.remove_member(key, entry),
            None => self.remove_due(entry),
        }
    }

    pub(super) fn insert_due(&mut self, entry: &Entry) {
        let key = keys::due(entry.lane, entry.position());
        self.database.put(&mut self.writes, ColumnFamily::Timeline, &key, &entry.encode_due());
        self.lanes.get_mut(entry.lane).queue.insert(entry);
        self.has_enqueued = true;
    }

    pub(super) fn remove_due(&mut self, entry: &Entry) -> Result<(), IndexError> {
        self.delete(ColumnFamily::Timeline, &keys::due(entry.lane, entry.position()));
        let lane = self.lanes.get_mut(entry.lane);
        if lane.head_id() != Some(entry.id) {
            self.dequeued_early.insert(entry.id);
        }
        if lane.queue.remove(entry) { Ok(()) } else { Err(IndexError::Corrupt { family: ColumnFamily::Timeline }) }
    }

    fn put_claim(&mut self, entry: &Entry) {
        // A member's claim names its ordering key, so that the key still waits for the claim after the index is
        // reopened.
        let value = entry.overflow_key().map(OverflowKey::encode).unwrap_or_default();
        let key = keys::in_flight(self.state.epoch, entry.claim_key());
        self.database.put(&mut self.writes, ColumnFamily::InFlight, &key, &value);
        if let Some(key) = entry.overflow_key() {
            self.lanes.key_claims.insert(entry.claim_key(), key);
            self.changed_keys.entry(key).or_default();
        }
    }

    fn put_entry(&mut self, entry: &Entry) {
        self.database.put(&mut self.writes, ColumnFamily::Id, &keys::entry(entry.id), &entry.encode());
    }

    fn put_expiry(&mut self, entry: &Entry) {
        if let Some(expire_at) = entry.expire_at {
            *self.expiry_start = expire_at.min(*self.expiry_start);
            self.database.put(&mut self.writes, ColumnFamily::Timeline, &keys::expiry(expire_at, entry.id), &[]);
        }
    }

    fn delete_expiry(&mut self, entry: &Entry) {
        if let Some(expire_at) = entry.expire_at {
            self.delete(ColumnFamily::Timeline, &keys::expiry(expire_at, entry.id));
        }
    }

    fn delete(&mut self, family: ColumnFamily, key: &[u8]) {
        self.database.delete(&mut self.writes, family, key);
    }
}

/// A read-only cursor over a lane's queue. It advances only when the batch dequeues the head.
pub(crate) struct QueueCursor<'a> {
    database: &'a Database,
    number: LaneNumber,
    /// Opened lazily, once the cached entries run out.
    scan: Option<Scan<'a>>,
}

impl<'a> QueueCursor<'a> {
    /// Returns the current head. The batch must not have enqueued anything, because scans see only committed keys.
    pub(crate) fn head(&mut self, batch: &mut IndexBatch<'a>) -> Result<Option<Entry>, IndexError> {
        debug_assert!(!batch.has_enqueued, "cursor cannot see messages enqueued in the same batch");
        let queue = &mut batch.lanes.get_mut(self.number).queue;
        if queue.head().is_none() && !queue.is_empty() {
            let scan = self.scan.get_or_insert_with(|| {
                let from =
                    queue.start.map_or_else(|| keys::due(self.number, Position::FIRST), |start| start.key(self.number));
                self.database.scan(ColumnFamily::Timeline, &from, keys::due_end(self.number))
            });
            let mut entries = Vec::with_capacity(CACHED_MAX);
            while entries.len() < CACHED_MAX
                && let Some(entry) =
                    scan.peek(|key, value| Entry::decode_due(self.number, keys::decode_due(key)?.id, value))?
            {
                if !batch.dequeued_early.contains(&entry.id) {
                    entries.push(entry);
                }
                scan.advance();
            }
            if entries.is_empty() {
                // The queue is shorter than its recorded length.
                return Err(IndexError::Corrupt { family: ColumnFamily::Timeline });
            }
            queue.fill_cache(entries);
        }
        Ok(batch.lanes.get_mut(self.number).queue.head().copied())
    }
}
