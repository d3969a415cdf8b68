//! The change feed of a pack's shared records. An application follows it through the admin API, with a
//! [`ChangeCursor`], to keep its own copy of them.
//!
//! There is no log. Each record has the number of its last change, and a deleted one leaves a tombstone that has one. A
//! reader therefore gets each key's latest value, and can start from nothing at any time.
//!
//! A reader of several scopes has a place in each, and a change in any of them tells it what that key now has in all of
//! them together. A scope that joins them is simply read from its start.
//!
//! A cursor is refused if its reader could hold a record that it would never learn to drop: because the tombstone has
//! been *pruned*, because the scope is no longer among them, or because a rewind of the database has lost the value.
//!
//! A log would store every value twice, and a new reader would need a snapshot as well.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{RawJson, RecordChange, RecordChangeKind, RecordChanges};
use forebay_core::model::connection::StorageScope;
use forebay_core::model::hash::fnv1a;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{RecordId, RecordKind};
use forebay_sql::{Connection, Lock, SqlError, columns, query};

use super::counters::{self, ChangeFeed};
use super::{LockedRecords, Stored, count_fitting, select, select_for_update};
use crate::StoreError;
use crate::commit::rewind::record as rewinds;
use crate::commit::transaction::Transaction;
use crate::handles::Records;

/// Time for which a deletion stays in the feed. A reader that pauses for longer may have to start again.
pub(super) const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

const PRUNE: &str = "
    UPDATE scoped_feed SET pruned_number = greatest(pruned_number, :number)
    WHERE tenant = :tenant AND scope = :scope AND pack = :pack";

/// `created_at` is hashed into the `history` of every cursor, so any change of it makes them all invalid.
const INVALIDATE: &str =
    "UPDATE scoped_feed SET created_at = created_at - 1 WHERE tenant = :tenant AND scope = :scope AND pack = :pack";

const CHANGES: &str = "
    SELECT tenant, pack, scope, kind, record_key, version, length(document) AS bytes, updated_at, expire_at, state_number,
        change_number, first_number, repeats, seen_round, digest
    FROM scoped_record {indexed_by:scoped_record_feed}
    WHERE tenant = :tenant AND pack = :pack AND scope = :scope AND change_number > :after AND change_number <= :last
    ORDER BY change_number LIMIT :limit {union_all}";

type ChangeFeedId<'a> = (&'a TenantName, &'a StorageScope, &'a PackName);

/// Records the highest number among the tombstones that each feed has just lost.
pub(super) fn record_pruning(tx: &mut Transaction<'_>, numbers: BTreeMap<ChangeFeedId<'_>, u64>) {
    let numbers = numbers.into_iter();
    tx.connection.buffer(numbers.map(|((tenant, scope, pack), number)| query!(PRUNE, tenant, scope, pack, number)));
}

/// Makes the readers of these feeds start again.
pub(super) fn invalidate(tx: &mut Transaction<'_>, feeds: BTreeSet<ChangeFeedId<'_>>) {
    tx.connection.buffer(feeds.into_iter().map(|(tenant, scope, pack)| query!(INVALIDATE, tenant, scope, pack)));
}

/// A reader's place in each scope that has had records. The default is that of a reader who has nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangeCursor(Vec<Place>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Place {
    /// Identifies the scope's feed, the reader's prefix and the latest rewind.
    history: u64,
    /// The last number that has been read.
    position: u64,
    /// Where the feed ended when the reader last reached its end. It has had every record that existed then.
    complete: u64,
    /// Where it ended when the reader began. Earlier deletions are of records that the reader has never had.
    start: u64,
}

/// A text is not a [`ChangeCursor`].
#[derive(Debug, thiserror::Error)]
#[error("`cursor` must be that of an earlier response, unchanged")]
pub struct InvalidChangeCursor;

impl fmt::Display for ChangeCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text =
            |place: &Place| format!("{:x}-{:x}-{:x}-{:x}", place.position, place.complete, place.start, place.history);
        let places = Vec::from_iter(self.0.iter().map(text));
        f.write_str(&if places.is_empty() { text(&Place::default()) } else { places.join("-") })
    }
}

impl FromStr for ChangeCursor {
    type Err = InvalidChangeCursor;

    fn from_str(text: &str) -> Result<Self, InvalidChangeCursor> {
        let numbers: Result<Vec<u64>, _> = text.split('-').map(|part| u64::from_str_radix(part, 16)).collect();
        let numbers = numbers.map_err(|_| InvalidChangeCursor)?;
        let (places, []) = numbers.as_chunks::<4>() else { return Err(InvalidChangeCursor) };
        let places =
            places.iter().map(|&[position, complete, start, history]| Place { history, position, complete, start });
        Ok(Self(places.collect()))
    }
}

/// A reader of one scope.
struct Reader {
    place: Place,
    last_number: u64,
}

/// Returns a reader for each of `scopes` that has had records, or `None` if `cursor` has expired.
async fn resume(
    connection: &mut Connection<'_>,
    RecordId { tenant, pack, key, .. }: &RecordId,
    scopes: &[StorageScope],
    cursor: &ChangeCursor,
) -> Result<Option<BTreeMap<StorageScope, Reader>>, SqlError> {
    let selects =
        Vec::from_iter(counters::select(tenant, pack, scopes).into_iter().map(|query| query.with_lock(Lock::None)));
    let feeds: Vec<ChangeFeed> = connection.query_all(selects).await?;
    // A rewind is identified by its time. Its number would not do, because two restores of one backup give their
    // rewinds the same number.
    let rewound_at = rewinds::load(connection).await?.items.last().map_or(0, |rewind| rewind.noticed_at.as_millis());
    let mut readers = BTreeMap::new();
    let mut expected = cursor.0.len();
    let mut found = 0;
    for ChangeFeed { scope, created_at, last_number, pruned_number, split_into, .. } in feeds {
        let unscoped = format!("{tenant}/{pack}/{}/{rewound_at}/{key}", created_at.as_millis());
        let history = fnv1a(format!("{scope}:{unscoped}").bytes());
        let old = match cursor.0[..] {
            // The one place of a cursor from before there were scopes holds in each part of its feed.
            [place] if split_into > 0 && place.history == fnv1a(unscoped.bytes()) => {
                expected = split_into as usize;
                Some(place)
            }
            _ => cursor.0.iter().copied().find(|place| place.history == history),
        };
        found += usize::from(old.is_some());
        let place = Place { history, ..old.unwrap_or(Place { start: last_number, ..Place::default() }) };
        // A reader needs no tombstone that it has read, and none from before its start.
        if !(pruned_number..=last_number).contains(&place.position.max(place.start)) {
            return Ok(None);
        }
        if last_number > 0 {
            readers.insert(scope, Reader { place, last_number });
        }
    }
    Ok((found == expected).then_some(readers))
}

fn cursor_of(readers: &BTreeMap<StorageScope, Reader>) -> ChangeCursor {
    ChangeCursor(readers.values().map(|reader| reader.place).collect())
}

/// Returns the row that tells a reader of the `change`, or `None` if that has no effect on it. `rows` are the records
/// with its key, the latest first.
fn resolve<'r>(
    change: (&'r RecordId, &'r Stored),
    rows: &[(&'r RecordId, &'r Stored)],
) -> Option<(&'r RecordId, &'r Stored)> {
    let repeats = rows.windows(2).take_while(|pair| {
        pair[0].1.tracking.repeats == Some(pair[1].1.rank()) && pair[0].1.tracking.digest == pair[1].1.tracking.digest
    });
    let current = rows.get(repeats.count()).copied();
    if change.0.kind == RecordKind::Deleted {
        // A deletion from one scope can uncover the record of another.
        current.or(Some(change))
    } else {
        current.filter(|(id, row)| *id == change.0 && row.rank() == change.1.rank())
    }
}

/// Returns the next changes that `readers` have to learn of, and moves them on.
async fn read_page(
    connection: &mut Connection<'_>,
    prefix: &RecordId,
    readers: &mut BTreeMap<StorageScope, Reader>,
    limit: u32,
) -> Result<Vec<RecordChange>, SqlError> {
    let RecordId { tenant, pack, .. } = prefix;
    let behind = readers.iter().filter(|(_, reader)| reader.place.position < reader.last_number);
    let lists = Vec::from_iter(behind.map(|(scope, reader)| {
        query!(CHANGES, tenant, pack, scope, after = reader.place.position, last = reader.last_number, limit)
    }));
    let mut changes: Vec<(RecordId, Stored)> = connection.query(lists).await?.all(columns!(id, summary))?;
    changes.sort_by_key(|(_, row)| row.rank());
    let page = &changes[..changes.len().min(limit as usize)];
    let is_selected = |id: &RecordId| id.key.starts_with(&prefix.key);
    let record_of = |id: &RecordId| RecordId { kind: RecordKind::Shared, ..id.clone() };

    let scopes = Vec::from_iter(readers.keys().cloned());
    let keys = page.iter().filter(|(id, _)| scopes.len() > 1 && is_selected(id));
    let ids = BTreeSet::from_iter(keys.flat_map(|(id, _)| record_of(id).in_scopes(&scopes)));
    let selects = Vec::from_iter(ids.iter().map(|id| select_for_update(id).with_lock(Lock::None)));
    let others = LockedRecords::with_prefix(connection.query(selects).await?.all(columns!(id, summary))?, "");
    let mut told = Vec::new();
    for (id, row) in page {
        let rows = if scopes.len() > 1 { others.with_key(&record_of(id)) } else { vec![(id, row)] };
        // The reader is sure to have only the records that existed when it last reached the end. It may have skipped
        // the creation of a later one that has changed again since.
        let is_known = rows.iter().any(|(id, row)| row.first_number <= Some(readers[&id.scope].place.complete));
        told.push(resolve((id, row), &rows).filter(|_| is_selected(id)).map(|(id, row)| (id, row, is_known)));
    }
    told.truncate(count_fitting(told.iter().map(|told| told.map_or(0, |(_, row, _)| row.bytes))));

    let selects = Vec::from_iter(told.iter().flatten().map(|(id, ..)| select(id)));
    let values: Vec<(RecordId, u64, Bytes)> =
        connection.query(selects).await?.all(columns!(id, change_number, document))?;
    let values = BTreeMap::from_iter(values.iter().map(|(id, number, value)| ((id, *number), value)));
    // The page ends before a row that has changed meanwhile, because other changes may have been skipped for its sake.
    let count =
        told.iter().take_while(|told| told.is_none_or(|(id, row, _)| values.contains_key(&(id, row.rank())))).count();
    let mut items = Vec::new();
    let mut keys = BTreeSet::new();
    for &(id, row, is_known) in told[..count].iter().flatten().rev().filter(|(id, ..)| keys.insert(id.key.as_str())) {
        let change = match id.kind {
            RecordKind::Deleted => RecordChangeKind::Deleted,
            _ if is_known => RecordChangeKind::Changed,
            _ => RecordChangeKind::Added,
        };
        let value = RawJson::exact(values[&(id, row.rank())]);
        items.push(RecordChange { key: id.key.clone(), change, value, at: row.updated_at });
    }
    items.reverse();

    for (scope, reader) in readers {
        let own = Vec::from_iter(changes.iter().enumerate().filter(|(_, (id, _))| id.scope == *scope));
        let read = own.partition_point(|(index, _)| *index < count);
        if read == own.len() && read < limit as usize {
            reader.place.position = reader.last_number;
        } else if let Some((_, (_, row))) = own[..read].last() {
            reader.place.position = row.rank();
        }
    }
    Ok(items)
}

impl Records<'_> {
    /// Returns those of the next `limit` changes whose keys start with that of `prefix`, or `None` if the reader has to
    /// start again. The scope of `prefix` has the same meaning as in [`Self::list`].
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn changes(
        self,
        prefix: &RecordId,
        mut cursor: ChangeCursor,
        limit: u32,
    ) -> Result<Option<RecordChanges>, StoreError> {
        let scopes = self.scopes(prefix).await?;
        let mut pooled = self.store.read_connection().await?;
        let connection = &mut pooled.connection();
        if cursor.0.iter().all(|place| place.position == 0) {
            cursor = ChangeCursor::default();
        }
        let Some(mut readers) = resume(connection, prefix, &scopes, &cursor).await? else { return Ok(None) };
        let is_behind = |reader: &Reader| reader.place.position < reader.last_number;
        let mut items = Vec::new();
        let mut has_more = readers.values().any(is_behind);
        if has_more {
            let began = cursor_of(&readers);
            items = read_page(connection, prefix, &mut readers, limit).await?;
            // A tombstone may have been pruned meanwhile, so the cursor is checked again.
            let Some(latest) = resume(connection, prefix, &scopes, &began).await? else { return Ok(None) };
            has_more = latest.iter().any(|(scope, latest)| {
                readers.get(scope).is_none_or(|reader| reader.place.position < latest.last_number)
            });
        }
        if !has_more {
            readers.values_mut().for_each(|reader| reader.place.complete = reader.place.position);
        }
        Ok(Some(RecordChanges { items, cursor: cursor_of(&readers).to_string(), has_more }))
    }
}
