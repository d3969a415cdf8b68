//! Keeps the messages of each ordering key in order within an overflow lane, at no cost in memory.
//!
//! Messages with the same ordering key must be sent one at a time, in order. Each lane takes memory, so a shard gives
//! each key its own lane only up to a limit. The further keys of a tenant and destination share one *overflow* lane.
//!
//! Each key has a queue of *members* on disk. Only its first member is *offered*: it is in the lane's queue, which is
//! sorted by eligibility like that of an unordered lane. A head that is not due therefore blocks only its own key.
//! Nothing is offered while the key has a claim. The key's KEY record in RocksDB names its first member, and counts
//! them all.
//!
//! A destination without `ordering` keeps all of its keys this way, so that their number does not decide how many
//! requests its receiver gets at once.
//!
//! Invariants, which hold whenever a batch has committed:
//! - A key has a KEY record if and only if it has members.
//! - A key's first member is offered if and only if the key has no claim.
//!
//! Reads do not see a batch's writes, so a batch notes what it changes and updates the offers once, at its end.

use super::batch::{IndexBatch, KeyChanges};
use crate::database::{Database, IndexError};
use crate::keys::{self, ColumnFamily, OverflowKey};
use crate::values::{Entry, KeyRecord};

/// Reads the committed record of a key.
pub(super) fn read_record(database: &Database, key: OverflowKey) -> Result<Option<KeyRecord>, IndexError> {
    database.get(ColumnFamily::Id, &keys::key_record(key), |value| KeyRecord::decode(key.lane, value))
}

impl IndexBatch<'_> {
    /// Returns `true` if a key may have members or claims. It must then stay in its lane, to keep its order.
    pub(super) fn is_in_use(&self, key: OverflowKey) -> bool {
        self.lanes.key_claims.contains(key)
            || self.changed_keys.contains_key(&key)
            // Staying is always safe. A read error is reported when the key's offer is updated.
            || (self.lane(key.lane).pending() > 0 && !matches!(read_record(self.database, key), Ok(None)))
    }

    pub(super) fn add_member(&mut self, key: OverflowKey, entry: &Entry) {
        let position = entry.member_position();
        let member = keys::member(key.lane, position);
        self.database.put(&mut self.writes, ColumnFamily::Timeline, &member, &entry.encode_due());
        self.changed_keys.entry(key).or_default().added.insert(position, *entry);
        self.lanes.get_mut(key.lane).members.add(entry);
    }

    pub(super) fn remove_member(&mut self, key: OverflowKey, entry: &Entry) -> Result<(), IndexError> {
        let position = entry.member_position();
        self.database.delete(&mut self.writes, ColumnFamily::Timeline, &keys::member(key.lane, position));
        let members = &mut self.lanes.get_mut(key.lane).members;
        *members = members.without(entry).ok_or(CORRUPT)?;
        let changes = self.changed_keys.entry(key).or_default();
        // A member that this same batch has added is neither in the record nor offered yet.
        if changes.added.remove(&position).is_some() {
            return Ok(());
        }
        changes.removed.insert(entry.id);
        let record = read_record(self.database, key)?.ok_or(CORRUPT)?;
        if record.is_offered && record.first.id == entry.id { self.remove_due(&record.first) } else { Ok(()) }
    }

    /// Restores the invariants for every key that the batch has changed. No other change may follow.
    pub(crate) fn update_offers(&mut self) -> Result<(), IndexError> {
        for (key, changes) in std::mem::take(&mut self.changed_keys) {
            self.update_offer(key, &changes)?;
        }
        Ok(())
    }

    /// Finds the key's first member after the batch, offers it unless the key has a claim, and rewrites the key's
    /// record.
    fn update_offer(&mut self, key: OverflowKey, changes: &KeyChanges) -> Result<(), IndexError> {
        let stored = read_record(self.database, key)?;
        let kept =
            stored.map_or(0, |record| record.members).checked_sub(changes.removed.len() as u64).ok_or(CORRUPT)?;
        // `first_kept` is the first committed member that remains, and `offered` the member that is still in the queue.
        let (first_kept, offered) = match stored {
            Some(KeyRecord { first, is_offered, .. }) if !changes.removed.contains(&first.id) => {
                (Some(first), is_offered.then_some(first))
            }
            Some(KeyRecord { first, .. }) if kept > 0 => (Some(self.next_member(&first, changes)?), None),
            Some(_) | None => (None, None),
        };
        let first = first_kept.into_iter().chain(changes.added.values().next().copied());
        let first = first.min_by_key(Entry::member_position);
        let offer = if self.lanes.key_claims.contains(key) { None } else { first };
        if offer != offered {
            if let Some(entry) = &offered {
                self.remove_due(entry)?;
            }
            if let Some(entry) = &offer {
                self.insert_due(entry);
            }
        }
        match first {
            Some(first) => {
                let members = kept + changes.added.len() as u64;
                let record = KeyRecord { first, members, is_offered: offer.is_some() }.encode();
                self.database.put(&mut self.writes, ColumnFamily::Id, &keys::key_record(key), &record);
            }
            None => self.database.delete(&mut self.writes, ColumnFamily::Id, &keys::key_record(key)),
        }
        self.mark_dirty(key.lane);
        Ok(())
    }

    /// Returns the first committed member after `removed` that the batch has not removed as well. One must exist.
    fn next_member(&self, removed: &Entry, changes: &KeyChanges) -> Result<Entry, IndexError> {
        let from = keys::member(removed.lane, removed.member_position());
        let mut scan = self.database.scan(ColumnFamily::Timeline, &from, keys::member_end(removed.lane));
        while let Some(entry) = scan.peek(|key, value| Entry::decode_member(removed.lane, key, value))?
            && entry.fingerprint == removed.fingerprint
        {
            if !changes.removed.contains(&entry.id) {
                return Ok(entry);
            }
            scan.advance();
        }
        Err(CORRUPT)
    }
}

const CORRUPT: IndexError = IndexError::Corrupt { family: ColumnFamily::Timeline };
