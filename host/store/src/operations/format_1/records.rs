//! Moves a tenant's records and states to the scopes of their writers, and gives each scope a copy of their feed.
//!
//! While a grant was on trial, format 1 kept *copies* of what its flows had changed, in order to undo that. A copy is
//! restored if the two values that its key has now belong to different scopes, and is otherwise dropped.

use bytes::Bytes;
use forebay_core::model::connection::{ConnectionId, ConnectionNumber, StorageScope};
use forebay_core::model::flow::TimerKey;
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, corrupt, query, row_struct};
use sha2::{Digest, Sha256};

use super::accounts::{Fate, OldAccounts, OldStamp};
use super::{Converted, PAGE_ROWS, Stage, fit};
use crate::commit::transaction::Transaction;
use crate::flows::timers;

/// The kinds of `pack_record`. The first three are also those of `scoped_record`.
const SHARED: i64 = 0;
const STATE: i64 = 1;
const TOMBSTONE: i64 = 2;
/// It has the stamp of the run that had written its value.
const SHARED_COPY: i64 = 3;
/// It has the stamp of the connect flow, and the state's expiry as its version.
const STATE_COPY: i64 = 4;

/// Every pack that has a copy or a staged timer has a feed.
const COPIES: &str = "
    SELECT pack_record.pack AS pack, kind, record_key, accounts, length(document) AS bytes
    FROM record_feed {join} pack_record ON pack_record.tenant = record_feed.tenant AND pack_record.pack = record_feed.pack
    WHERE record_feed.tenant = :tenant AND kind > {record_deleted} LIMIT :limit";

const RECORDS: &str = "
    SELECT pack, kind, record_key, accounts, length(document) AS bytes FROM pack_record WHERE tenant = :tenant
    ORDER BY pack, kind, record_key LIMIT :limit";

const CONTENT: &str = "
    SELECT version, seen_round, document FROM pack_record
    WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

const LATEST_WRITER: &str = "
    SELECT accounts FROM pack_record
    WHERE tenant = :tenant AND pack = :pack AND kind IN (:kind, :other_kind) AND record_key = :key";

const RESTORE: &str = "
    INSERT INTO scoped_record (tenant, pack, scope, kind, record_key, version, updated_at, expire_at, change_number,
        first_number, seen_round, digest, document)
    VALUES (:tenant, :pack, :scope, :kind, :key, :version, :now, :expire_at, :number, :number, :seen_round, :digest,
        :document)";

const LAST_NUMBER: &str = "SELECT last_number FROM record_feed WHERE tenant = :tenant AND pack = :pack";

/// Another `created_at` makes the feed's readers start again.
const RESTART_FEED: &str = "
    UPDATE record_feed SET last_number = :number, created_at = created_at - 1 WHERE tenant = :tenant AND pack = :pack";

const RENUMBER: &str = "
    UPDATE pack_record SET change_number = :number
    WHERE tenant = :tenant AND pack = :pack AND kind IN ({record_shared}, {record_deleted}) AND record_key = :key";

const RENAME_TIMER: &str = "UPDATE timer SET id = :new_id WHERE id = :id";

const MOVE: &str = "
    INSERT INTO scoped_record (tenant, pack, scope, kind, record_key, version, updated_at, expire_at, change_number,
        first_number, seen_round, digest, document)
    SELECT tenant, pack, :scope, kind, record_key, version, updated_at, expire_at, change_number, first_number,
        seen_round, digest, document
    FROM pack_record WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key BETWEEN :first AND :last";

const DELETE: &str = "
    DELETE FROM pack_record
    WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key BETWEEN :first AND :last";

const FEEDS: &str = "SELECT pack FROM record_feed WHERE tenant = :tenant LIMIT :limit";

const SCOPE_IF_USED: &str = "
    SELECT scope FROM scoped_record {indexed_by:scoped_record_feed}
    WHERE tenant = :tenant AND pack = :pack AND scope = :scope AND change_number > 0 LIMIT 1";

const COPY_FEED: &str = "
    INSERT INTO scoped_feed (tenant, scope, pack, created_at, last_number, pruned_number, last_round, split_into)
    SELECT tenant, :scope, pack, created_at, last_number, pruned_number, last_round, :split_into
    FROM record_feed WHERE tenant = :tenant AND pack = :pack";

const DELETE_FEED: &str = "DELETE FROM record_feed WHERE tenant = :tenant AND pack = :pack";

row_struct! {
    struct OldRecord {
        pack: PackName,
        kind: i64,
        record_key: String,
        accounts: Option<String>,
        bytes: u64,
    }
}

row_struct! {
    struct Content {
        version: i64,
        seen_round: Option<u64>,
        document: Bytes,
    }
}

/// A copy or a staged timer.
struct Leftover<'a> {
    tenant: &'a TenantName,
    old: &'a OldAccounts,
    row: &'a OldRecord,
    stamp: OldStamp,
}

/// Settles a page of copies and staged timers.
pub(super) async fn settle_copies(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    old: &OldAccounts,
    now: Timestamp,
) -> Result<Converted, SqlError> {
    let mut page: Vec<OldRecord> = tx.connection.query_all(query!(COPIES, tenant, limit = PAGE_ROWS)).await?;
    let rows = fit(&mut page, |row| row.bytes);
    for row in &page {
        let leftover = Leftover { tenant, old, row, stamp: stamp_of(row.accounts.as_deref())? };
        match row.kind {
            SHARED_COPY => leftover.settle_shared(tx, now).await?,
            STATE_COPY => leftover.settle_state(tx, now).await?,
            _ => leftover.settle_timer(tx, now).await?,
        }
        let key = row.record_key.as_str();
        tx.connection.buffer(query!(DELETE, tenant, pack = &row.pack, kind = row.kind, first = key, last = key));
        tx.usage.add(tenant, -Usage::row(row.bytes));
    }
    Ok(Converted::then(rows, if rows == PAGE_ROWS { Stage::Copies } else { Stage::Records }))
}

impl Leftover<'_> {
    async fn settle_shared(&self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
        let Some(latest) = self.latest_writer(tx, SHARED, TOMBSTONE).await? else { return Ok(()) };
        let scope = self.old.stamp(&self.stamp).scope();
        let latest_fate = self.old.fate(&latest);
        let is_apart = match self.old.fate(&self.stamp) {
            Fate::Refused | Fate::Replaced => false,
            Fate::Newcomer => true,
            _ => matches!(latest_fate, Fate::Refused | Fate::Replaced | Fate::Newcomer),
        };
        if !is_apart || scope == self.old.stamp(&latest).scope() {
            return Ok(());
        }
        let tenant = self.tenant;
        let pack = &self.row.pack;
        let last: u64 = tx.connection.query_one(query!(LAST_NUMBER, tenant, pack)).await?;
        // Whoever can read both values takes the later change, which must be the newcomer's.
        if latest_fate == Fate::Newcomer {
            tx.connection.buffer(query!(RENUMBER, tenant, pack, key = self.row.record_key.as_str(), number = last + 2));
        }
        tx.connection.buffer(query!(RESTART_FEED, tenant, pack, number = last + 2));
        let content = self.content(tx).await?;
        self.restore(tx, &scope, content, Some(last + 1), None, now);
        Ok(())
    }

    async fn settle_state(&self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
        let is_apart = |stamp: &OldStamp| matches!(self.old.fate(stamp), Fate::Refused | Fate::Newcomer);
        let Some(app) = self.stamp.app().filter(|_| is_apart(&self.stamp)) else { return Ok(()) };
        // Whatever the present account has written since then prevails.
        if self.latest_writer(tx, STATE, STATE).await?.is_some_and(|latest| !is_apart(&latest)) {
            return Ok(());
        }
        let scope = StorageScope::Connection(ConnectionId { app: app.clone(), number: ConnectionNumber::FIRST });
        let content = self.content(tx).await?;
        let expire_at = (content.version > 0).then(|| Timestamp::from_millis(content.version));
        self.restore(tx, &scope, Content { version: 0, ..content }, None, expire_at, now);
        Ok(())
    }

    /// A connect flow's timer had a key of its own, and the row has the key that it was meant for.
    async fn settle_timer(&self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<(), SqlError> {
        let Some(app) = self.stamp.app() else { return Ok(()) };
        let document = self.content(tx).await?.document;
        let key: [u8; 32] = serde_json::from_slice(&document).map_err(|error| corrupt("staged timer", error))?;
        let grant = self.stamp.grant(app).to_be_bytes();
        let staged = digest_parts([key.as_slice(), app.as_str().as_bytes(), grant.as_slice()]);
        if matches!(self.old.fate(&self.stamp), Fate::Present | Fate::Newcomer) {
            timers::cancel(tx, TimerKey(key), now).await?;
            tx.connection.buffer(query!(RENAME_TIMER, new_id = key, id = staged));
        } else {
            timers::cancel(tx, TimerKey(staged), now).await?;
        }
        Ok(())
    }

    /// Returns the stamp of the row of either kind that has the same key.
    async fn latest_writer(
        &self,
        tx: &mut Transaction<'_>,
        kind: i64,
        other_kind: i64,
    ) -> Result<Option<OldStamp>, SqlError> {
        let key = self.row.record_key.as_str();
        let latest = query!(LATEST_WRITER, tenant = self.tenant, pack = &self.row.pack, kind, other_kind, key);
        let accounts = tx.connection.query_optional::<Option<String>, _>(latest).await?;
        accounts.map(|accounts| stamp_of(accounts.as_deref())).transpose()
    }

    async fn content(&self, tx: &mut Transaction<'_>) -> Result<Content, SqlError> {
        let OldRecord { pack, kind, record_key, .. } = self.row;
        let content = query!(CONTENT, tenant = self.tenant, pack, kind = *kind, key = record_key.as_str());
        tx.connection.query_one(content).await
    }

    /// Stores a shared record with this `number` in its feed, or a state without one.
    fn restore(
        &self,
        tx: &mut Transaction<'_>,
        scope: &StorageScope,
        Content { version, seen_round, document }: Content,
        number: Option<u64>,
        expire_at: Option<Timestamp>,
        now: Timestamp,
    ) {
        tx.usage.add(self.tenant, Usage::row(self.row.bytes));
        let digest = number.map(|_| Sha256::digest(&document).to_vec());
        tx.connection.buffer(query!(
            RESTORE,
            tenant = self.tenant,
            pack = &self.row.pack,
            scope,
            kind = if number.is_some() { SHARED } else { STATE },
            key = self.row.record_key.as_str(),
            version,
            now,
            expire_at,
            number,
            seen_round,
            digest,
            document
        ));
    }
}

/// Moves a page of records, states and tombstones. Their values do not leave the database.
pub(super) async fn move_records(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    old: &OldAccounts,
) -> Result<Converted, SqlError> {
    let mut page: Vec<OldRecord> = tx.connection.query_all(query!(RECORDS, tenant, limit = PAGE_ROWS)).await?;
    let rows = fit(&mut page, |row| row.bytes);
    for range in page.chunk_by(|a, b| a.pack == b.pack && a.kind == b.kind && a.accounts == b.accounts) {
        let OldRecord { pack, kind, record_key, accounts, .. } = &range[0];
        let kind = *kind;
        let first = record_key.as_str();
        let last = range[range.len() - 1].record_key.as_str();
        let scope = old.stamp(&stamp_of(accounts.as_deref())?).scope();
        tx.connection.buffer(query!(MOVE, tenant, pack, kind, first, last, scope = &scope));
        tx.connection.buffer(query!(DELETE, tenant, pack, kind, first, last));
    }
    Ok(Converted::then(rows, if rows == PAGE_ROWS { Stage::Records } else { Stage::Feeds }))
}

/// Copies a page of feeds to the scopes that have their records, so that their cursors and rounds stay valid.
pub(super) async fn split_feeds(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    old: &OldAccounts,
) -> Result<Converted, SqlError> {
    let packs: Vec<PackName> = tx.connection.query_all(query!(FEEDS, tenant, limit = PAGE_ROWS)).await?;
    let candidates = old.scopes();
    for pack in &packs {
        let probes = Vec::from_iter(candidates.iter().map(|scope| query!(SCOPE_IF_USED, tenant, pack, scope)));
        let mut scopes: Vec<StorageScope> = tx.connection.query_all(probes).await?;
        if scopes.is_empty() {
            scopes.push(StorageScope::Tenant);
        }
        let split_into = scopes.len();
        tx.connection.buffer(scopes.iter().map(|scope| query!(COPY_FEED, tenant, pack, scope, split_into)));
        tx.connection.buffer(query!(DELETE_FEED, tenant, pack));
    }
    Ok(Converted { rows: packs.len(), next: (packs.len() == PAGE_ROWS).then_some(Stage::Feeds) })
}

fn stamp_of(column: Option<&str>) -> Result<OldStamp, SqlError> {
    OldStamp::parse(column).ok_or_else(|| corrupt("account stamp", column.unwrap_or_default()))
}
