//! The feed of changes to the records of a tenant and pack, which together are their *owner* (REC-2). An application
//! follows it through the admin API, with a [`FeedCursor`], to keep its own copy of the records.
//!
//! There is no log. Each record has the number of its last change, and a deleted one leaves a tombstone that has one. A
//! reader therefore gets each key's latest value, and can start from nothing at any time.
//!
//! Tombstones are *pruned* after a while. A rewind (`docs/design/rewinds.md`) can bring back an earlier value at a
//! number that a reader has already passed.
//!
//! Invariants:
//! - Numbers are given out under the owner's lock, so they become visible in their order.
//! - A cursor is refused if its reader could hold a record whose tombstone is gone, or a value that a rewind has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use forebay_api::{RawJson, RecordChange, RecordChangeKind, RecordChanges};
use forebay_core::model::hash::fnv1a;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{RecordId, RecordKind};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Lock, ReadBatch, SqlError, columns, query, row_struct};

use super::{LockedRecords, count_fitting};
use crate::StoreError;
use crate::commit::rewind::record as rewinds;
use crate::commit::transaction::Transaction;
use crate::handles::Records;

/// Time for which a deletion stays in the feed. A reader that pauses for longer may have to start again.
pub(super) const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

const SELECT: &str = "
    SELECT tenant, pack, created_at, last_number, pruned_number, last_round FROM record_feed
    WHERE tenant = :tenant AND pack = :pack FOR UPDATE";

const SAVE: &str = "
    INSERT INTO record_feed (tenant, pack, created_at, last_number, pruned_number, last_round) VALUES {batch}
    ON CONFLICT (tenant, pack) DO UPDATE SET last_number = excluded.last_number, last_round = excluded.last_round";

const PRUNE: &str =
    "UPDATE record_feed SET pruned_number = greatest(pruned_number, :number) WHERE tenant = :tenant AND pack = :pack";

/// `created_at` is hashed into the `history` of every cursor, so any change of it makes them all invalid.
const INVALIDATE: &str = "UPDATE record_feed SET created_at = created_at - 1 WHERE tenant = :tenant AND pack = :pack";

const SIZES: &str = "
    SELECT change_number, length(document) AS bytes FROM pack_record {indexed_by:pack_record_feed}
    WHERE tenant = :tenant AND pack = :pack AND change_number > :after AND change_number <= :last
    ORDER BY change_number LIMIT :limit";

const CHANGES: &str = "
    SELECT kind, record_key, first_number, updated_at, document FROM pack_record {indexed_by:pack_record_feed}
    WHERE tenant = :tenant AND pack = :pack AND change_number > :after AND change_number <= :last
    ORDER BY change_number LIMIT :limit";

row_struct! {
    /// The counters of one tenant's and pack's records.
    pub(super) struct Feed {
        tenant: TenantName,
        pack: PackName,
        created_at: Timestamp,
        pub(super) last_number: u64,
        /// The highest number of a tombstone that has been pruned.
        pruned_number: u64,
        /// The latest round, a pass after which a flow deletes the records that it has not written again. It is kept
        /// here only because it changes under the same lock.
        pub(super) last_round: u64,
    }
}

row_struct! {
    struct Change {
        kind: RecordKind,
        record_key: String,
        /// The number of the change that created the record.
        first_number: u64,
        updated_at: Timestamp,
        document: Bytes,
    }
}

impl Feed {
    /// Loads the feed of an owner whose lock is held, and locks the records `ids` in the same round trip.
    pub(super) async fn load_with(
        tx: &mut Transaction<'_>,
        tenant: &TenantName,
        pack: &PackName,
        ids: Vec<RecordId>,
        now: Timestamp,
    ) -> Result<(Self, LockedRecords), SqlError> {
        let mut reads = ReadBatch::default();
        let records = LockedRecords::lock(&mut reads, ids.iter());
        let feed = reads.add(query!(SELECT, tenant, pack));
        let results = reads.fetch(&mut tx.connection).await?;
        let tenant = tenant.clone();
        let pack = pack.clone();
        let new = Self { tenant, pack, created_at: now, last_number: 0, pruned_number: 0, last_round: 0 };
        Ok((results.read::<Self, _>(feed)?.pop().unwrap_or(new), LockedRecords::receive(&results, records)?))
    }

    pub(super) fn save(&self, tx: &mut Transaction<'_>) {
        let Self { ref tenant, ref pack, created_at, last_number, pruned_number, last_round } = *self;
        tx.connection.buffer(query!(SAVE, tenant, pack, created_at, last_number, pruned_number, last_round));
    }
}

/// Records the highest number among the tombstones that each owner has just lost.
pub(super) fn record_pruning(tx: &mut Transaction<'_>, numbers: BTreeMap<(&TenantName, &PackName), u64>) {
    tx.connection.buffer(numbers.into_iter().map(|((tenant, pack), number)| query!(PRUNE, tenant, pack, number)));
}

/// Makes the readers of these owners start again.
pub(super) fn invalidate(tx: &mut Transaction<'_>, owners: BTreeSet<(&TenantName, &PackName)>) {
    tx.connection.buffer(owners.into_iter().map(|(tenant, pack)| query!(INVALIDATE, tenant, pack)));
}

/// A reader's place in a feed. The default is that of a reader who has nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedCursor {
    /// Identifies the feed, the reader's prefix and the latest rewind.
    history: u64,
    /// The last number that has been read.
    position: u64,
    /// Where the feed ended when the reader last reached its end. It has had every record that existed then.
    complete: u64,
    /// Where it ended when the reader began. Earlier deletions are of records that the reader has never had.
    start: u64,
}

/// A text is not a [`FeedCursor`].
#[derive(Debug, thiserror::Error)]
#[error("`cursor` must be that of an earlier response, unchanged")]
pub struct InvalidFeedCursor;

impl fmt::Display for FeedCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}-{:x}", self.position, self.complete, self.start, self.history)
    }
}

impl FromStr for FeedCursor {
    type Err = InvalidFeedCursor;

    fn from_str(text: &str) -> Result<Self, InvalidFeedCursor> {
        let numbers: Result<Vec<u64>, _> = text.split('-').map(|part| u64::from_str_radix(part, 16)).collect();
        let Ok(&[position, complete, start, history]) = numbers.as_deref() else { return Err(InvalidFeedCursor) };
        Ok(Self { history, position, complete, start })
    }
}

/// A feed, as a reader sees it at one moment.
#[derive(Default)]
struct Extent {
    history: u64,
    last_number: u64,
    pruned_number: u64,
}

impl Extent {
    async fn read(
        connection: &mut Connection<'_>,
        RecordId { tenant, pack, key, .. }: &RecordId,
    ) -> Result<Self, SqlError> {
        let feed: Option<Feed> = connection.query_optional(query!(SELECT, tenant, pack).with_lock(Lock::None)).await?;
        let Some(Feed { created_at, last_number, pruned_number, .. }) = feed else { return Ok(Self::default()) };
        // A rewind is identified by its time. Its number would not do, because two restores of one backup give their
        // rewinds the same number.
        let rewound_at =
            rewinds::load(connection).await?.items.last().map_or(0, |rewind| rewind.noticed_at.as_millis());
        let history = fnv1a(format!("{tenant}/{pack}/{}/{rewound_at}/{key}", created_at.as_millis()).bytes());
        Ok(Self { history, last_number, pruned_number })
    }

    /// Returns `true` if a reader at `cursor` has missed nothing that it needs. It needs no tombstone that it has
    /// already read, and none from before its start, because it has never had that record.
    fn continues(&self, cursor: FeedCursor) -> bool {
        let known = cursor.position.max(cursor.start);
        self.history == cursor.history && (self.pruned_number..=self.last_number).contains(&known)
    }
}

impl Records<'_> {
    /// Returns those of the next `limit` changes whose keys start with that of `prefix`, or `None` if the reader has to
    /// start again.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn changes(
        self,
        prefix: &RecordId,
        mut cursor: FeedCursor,
        limit: u32,
    ) -> Result<Option<RecordChanges>, StoreError> {
        let RecordId { tenant, pack, .. } = prefix;
        let mut pooled = self.store.read_connection().await?;
        let connection = &mut pooled.connection();
        let extent = Extent::read(connection, prefix).await?;
        if cursor.position == 0 {
            cursor = FeedCursor { history: extent.history, start: extent.last_number, ..FeedCursor::default() };
        }
        if !extent.continues(cursor) {
            return Ok(None);
        }
        let after = cursor.position;
        let mut last = extent.last_number;
        if after == last {
            return Ok(Some(RecordChanges { items: Vec::new(), cursor: cursor.to_string(), has_more: false }));
        }
        let sizes = connection.query(query!(SIZES, tenant, pack, after, last, limit)).await?;
        let sizes: Vec<(u64, u64)> = sizes.all(columns!(change_number, bytes))?;
        let count = count_fitting(sizes.iter().map(|(_, bytes)| *bytes));
        if count < sizes.len() || count == limit as usize {
            last = sizes[..count].last().map_or(after, |(number, _)| *number);
        }
        // A row that changes meanwhile leaves the range for a later one, and none enters it.
        let rows: Vec<Change> = connection.query_all(query!(CHANGES, tenant, pack, after, last, limit)).await?;
        // A tombstone may have been pruned meanwhile, though, so the cursor is checked again.
        let extent = Extent::read(connection, prefix).await?;
        if !extent.continues(cursor) {
            return Ok(None);
        }
        let mut items = Vec::new();
        for row in rows.into_iter().filter(|row| row.record_key.starts_with(&prefix.key)) {
            let change = match row.kind {
                RecordKind::Deleted => RecordChangeKind::Deleted,
                // The reader is sure to have only the records that existed when it last reached the end. It may have
                // skipped the creation of a later one that has changed again since.
                _ if row.first_number > cursor.complete => RecordChangeKind::Added,
                _ => RecordChangeKind::Changed,
            };
            items.push(RecordChange {
                key: row.record_key,
                change,
                value: RawJson::exact(&row.document),
                at: row.updated_at,
            });
        }
        let has_more = last < extent.last_number;
        let next = FeedCursor { position: last, complete: if has_more { cursor.complete } else { last }, ..cursor };
        Ok(Some(RecordChanges { items, cursor: next.to_string(), has_more }))
    }
}
