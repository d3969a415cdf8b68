//! The records of packs: key-value data that flows keep per tenant and pack (REC-1).
//!
//! *Shared* records are read and written by a flow's steps. The *state* of a source (the object that an event is about)
//! is a record that is loaded before its flow and stored with the result. Changes to shared records are numbered in a
//! *feed* that applications can follow, in which a deleted record leaves a *tombstone*. A *round* is a pass over a
//! provider's data, after which a flow can delete the records that it has not written again.
//!
//! A tenant connects its *account* at a provider by giving a *grant* (tokens or a key) through an *app*, the operator's
//! definition of that provider. It can later connect another account, whose data must not mix with the first one's
//! (APP-26). Each record therefore has the *stamp* of its writer, which says under which grants that run began, and is
//! hidden from the runs of other accounts. A new grant is tried out by flows before it is kept or refused. What they
//! overwrite meanwhile is copied to a *displaced* record, which other runs read instead and a refusal restores.
//!
//! A step's call runs in the transaction that stores the step, under a lock for the records' *owner*, which is their
//! tenant and pack. That also covers records which do not exist yet. A state needs no such lock, because the runs of a
//! source execute one after another.

pub(crate) mod displaced;
pub(crate) mod feed;
pub(crate) mod staged_timers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use forebay_api::{RawJson, RecordSummary};
use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{CredentialName, PackName, TenantName};
use forebay_core::model::record::{
    Record, RecordCall, RecordId, RecordKind, RecordRange, SPARED, decide_writes, read_response, round_response,
};
use forebay_core::model::step::{StepError, StepErrorKind};
use forebay_core::model::storage::Usage;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, ReadBatch, ReadHandle, ReadResults, SqlError, columns, corrupt, from_row, query, row_struct};
use sha2::{Digest, Sha256};

use self::displaced::{copy_of, is_withheld, row_for, with_copies};
use self::feed::{Feed, TOMBSTONE_LIFETIME};
use crate::catalog::accounts;
use crate::commit::transaction::Transaction;
use crate::flows::runs::signals;
use crate::handles::Records;
use crate::{Page, PageRequest, StoreError};

/// Size of the values at which a page for the API ends.
const PAGE_BYTES_MAX: u64 = 4 << 20;

const UNDECIDED_CHANGE: &str = "the write requires the version of a record that a new grant has changed, and that grant \
    may still be refused. Try again, or replay the run, once the connection is no longer `connecting`";

const SELECT: &str = "
    SELECT tenant, pack, kind, record_key, version, document, updated_at, expire_at
    FROM {batch} {join} pack_record ON tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

const SELECT_STATE: &str = "
    SELECT tenant, pack, kind, record_key, document, expire_at, accounts,
        (SELECT current_accounts FROM tenant WHERE tenant.name = pack_record.tenant) AS current_accounts
    FROM {batch} {join} pack_record ON tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

/// `first_number` is left alone on an update. It remains the number of the change that created the record, by which the
/// feed tells an added record from a changed one.
const SET: &str = "
    INSERT INTO pack_record
        (tenant, pack, kind, record_key, version, updated_at, expire_at, change_number, first_number, seen_round, digest,
        document, accounts)
    VALUES {batch}
    ON CONFLICT (tenant, pack, kind, record_key) DO UPDATE
    SET version = excluded.version, updated_at = excluded.updated_at, expire_at = excluded.expire_at,
        change_number = excluded.change_number, seen_round = excluded.seen_round, digest = excluded.digest,
        document = excluded.document, accounts = excluded.accounts";

/// Updates a record that was written with the value that it already has. The row exists and is locked, so nothing is
/// inserted. This is an upsert only because a batched `UPDATE` cannot have a key of four columns.
const MARK_SEEN: &str = "
    INSERT INTO pack_record (tenant, pack, kind, record_key, version, seen_round, updated_at, document, accounts)
    VALUES {batch}
    ON CONFLICT (tenant, pack, kind, record_key) DO UPDATE
    SET version = excluded.version, seen_round = excluded.seen_round, accounts = excluded.accounts";

/// The caller stops at the first key that lacks the prefix.
const LIST: &str = "
    SELECT record_key, version, length(document) AS bytes, expire_at, change_number, seen_round, digest, accounts
    FROM pack_record
    WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key >= :start AND record_key <> :after
    ORDER BY record_key LIMIT :limit";

const EXPIRED: &str = "
    SELECT tenant, pack, kind, record_key FROM pack_record WHERE expire_at <= :now ORDER BY expire_at LIMIT :limit";

const DELETE: &str =
    "DELETE FROM pack_record WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

const LOCK: &str = "
    SELECT tenant, pack, kind, record_key, version, length(document) AS bytes, expire_at, change_number, seen_round, digest,
        accounts
    FROM {batch} {join} pack_record {index:PRIMARY}
        ON tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key
    FOR UPDATE OF pack_record";

from_row!(|row| RecordId { tenant, pack, kind, key: row.get("record_key")? });
from_row!(|row| Record { value: row.get("document")?, version, updated_at, expire_at });

row_struct! {
    /// A record without its value.
    struct Stored {
        record_key: String,
        version: u64,
        bytes: u64,
        expire_at: Option<Timestamp>,
        /// The number of its last change in the feed.
        change_number: Option<u64>,
        /// The latest round that had begun when it was last written.
        seen_round: Option<u64>,
        /// The hash of its value, which reveals an unchanged write without reading the value.
        digest: Option<Bytes>,
        /// The stamp of the run that has last written it.
        accounts: AccountStamp,
    }
}

row_struct! {
    /// The state of a source, which not every run of that source may see.
    #[derive(Debug)]
    pub struct LoadedState {
        document: Bytes,
        expire_at: Option<Timestamp>,
        accounts: AccountStamp,
        current_accounts: Accounts,
    }
}

impl LoadedState {
    pub(crate) fn has_expired(&self, now: Timestamp) -> bool {
        self.expire_at.is_some_and(|expire_at| expire_at <= now)
    }

    /// Returns the state for a run with this stamp, unless it is another account's (APP-26).
    pub fn value_for(&self, run: &AccountStamp) -> Option<Bytes> {
        self.current_accounts.shows_state(&self.accounts, run).then(|| self.document.clone())
    }
}

/// What a shared record or its tombstone has beyond a state.
#[derive(Default)]
struct Tracking {
    change_number: Option<u64>,
    seen_round: Option<u64>,
    digest: Option<Bytes>,
}

impl Records<'_> {
    /// Returns a record, unless it has expired at `now`.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn get(self, id: &RecordId, now: Timestamp) -> Result<Option<Record>, StoreError> {
        let record: Option<Record> = self.store.query_optional(select(id)).await?;
        let now = self.store.expiry_time(now);
        Ok(record.filter(|record| record.expire_at.is_none_or(|expire_at| now < expire_at)))
    }

    /// Lists the records whose keys start with that of `prefix`, ordered by key. Large and expired ones shorten a page.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(
        self,
        prefix: &RecordId,
        page: PageRequest<String>,
        now: Timestamp,
    ) -> Result<Page<RecordSummary, String>, StoreError> {
        let mut found: Vec<Stored> = self.store.query_all(list(prefix, page.after.as_deref(), page.limit)).await?;
        found.retain(|record| record.record_key.starts_with(&prefix.key));
        let count = count_fitting(found.iter().map(|record| record.bytes));
        let has_more = count < found.len() || count == page.limit as usize;
        found.truncate(count);
        let next = if has_more { found.last().map(|last| last.record_key.clone()) } else { None };
        let selects = found.into_iter().map(|record| select(&RecordId { key: record.record_key, ..prefix.clone() }));
        let records: Vec<(String, Record)> =
            self.store.query(Vec::from_iter(selects)).await?.all(columns!(record_key, record))?;
        let now = self.store.expiry_time(now);
        let mut items = Vec::new();
        for (key, Record { value, version, updated_at, expire_at }) in BTreeMap::from_iter(records) {
            if expire_at.is_none_or(|expire_at| now < expire_at) {
                let bytes = value.len() as u64;
                let value = RawJson::exact(&value);
                items.push(RecordSummary { key, version, bytes, updated_at, expire_at, value });
            }
        }
        Ok(Page { items, next })
    }

    /// Deletes a record. A flow that has already read it may still write it again.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn delete(self, id: RecordId, now: Timestamp) -> Result<(), StoreError> {
        self.store.write_rows("delete_record", 1, move |tx| Box::pin(delete(tx, vec![id], now, |_| true))).await
    }

    /// Deletes up to `limit` of the records whose keys start with that of `prefix`, and returns how many it found.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn delete_prefix(self, prefix: &RecordId, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        let mut found: Vec<Stored> = self.store.query_all(list(prefix, None, limit)).await?;
        found.retain(|record| record.record_key.starts_with(&prefix.key));
        let ids = Vec::from_iter(found.into_iter().map(|record| RecordId { key: record.record_key, ..prefix.clone() }));
        let count = ids.len();
        if count > 0 {
            self.store.write_rows("delete_record", count, move |tx| Box::pin(delete(tx, ids, now, |_| true))).await?;
        }
        Ok(count)
    }

    /// Deletes up to `limit` expired states and tombstones, or settles displaced records. Returns how many it found.
    ///
    /// A displaced record expires when it is due for a review. To *settle* it is to restore it if the grant that has
    /// overwritten it was refused, to review it again later if that grant is undecided, and otherwise to drop it.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn purge_states(self, limit: u32, now: Timestamp) -> Result<usize, StoreError> {
        let now = self.store.retention_time(now).await?;
        let due: Vec<RecordId> = self.store.query_all(query!(EXPIRED, now, limit)).await?;
        let found = due.len();
        let mut expired = Vec::new();
        let mut copies: BTreeMap<TenantName, Vec<RecordId>> = BTreeMap::new();
        for id in due {
            if matches!(id.kind, RecordKind::Displaced | RecordKind::DisplacedState | RecordKind::StagedTimer) {
                copies.entry(id.tenant.clone()).or_default().push(id);
            } else {
                expired.push(id);
            }
        }
        for (tenant, ids) in copies {
            let rows = ids.len();
            self.store
                .write_rows("purge_states", rows, move |tx| Box::pin(displaced::settle_expired(tx, tenant, ids, now)))
                .await?;
        }
        if !expired.is_empty() {
            let is_expired = move |state: &Stored| state.expire_at.is_some_and(|expire_at| expire_at <= now);
            self.store
                .write_rows("purge_states", found, move |tx| Box::pin(delete(tx, expired, now, is_expired)))
                .await?;
        }
        Ok(found)
    }
}

/// Returns how many of the values with these sizes begin within [`PAGE_BYTES_MAX`].
fn count_fitting(sizes: impl Iterator<Item = u64>) -> usize {
    let mut count = 0;
    let mut total = 0;
    for bytes in sizes {
        if total >= PAGE_BYTES_MAX {
            break;
        }
        count += 1;
        total += bytes;
    }
    count
}

/// Takes the locks under which the shared records and the feeds of these owners change. `signal_lock` is a table of
/// rows to lock by hash. It was made for signals, but serves any key.
pub(crate) fn lock<'a>(tx: &mut Transaction<'_>, owners: impl Iterator<Item = (&'a TenantName, &'a PackName)>) {
    signals::lock(tx, owners.map(|(tenant, pack)| digest_parts([tenant.as_str(), pack.as_str()].map(str::as_bytes))));
}

fn select(RecordId { tenant, pack, kind, key }: &RecordId) -> Query {
    query!(SELECT, tenant, pack, kind = *kind, key = key.as_str())
}

fn select_for_update(RecordId { tenant, pack, kind, key }: &RecordId) -> Query {
    query!(LOCK, tenant, pack, kind = *kind, key = key.as_str())
}

pub(crate) fn select_state(RecordId { tenant, pack, kind, key }: &RecordId) -> Query {
    query!(SELECT_STATE, tenant, pack, kind = *kind, key = key.as_str())
}

fn list(RecordId { tenant, pack, kind, key: prefix }: &RecordId, after: Option<&str>, limit: u32) -> Query {
    let after = after.unwrap_or_default();
    query!(LIST, tenant, pack, kind = *kind, start = after.max(prefix), after, limit)
}

/// The records that exist among those that a transaction may change. Their sizes are needed to count the change.
pub(crate) struct LockedRecords(BTreeMap<RecordId, Stored>);

impl LockedRecords {
    /// Adds the query that locks `ids` to `reads`. Pass its results to [`Self::receive`].
    pub(crate) fn lock<'a>(reads: &mut ReadBatch, ids: impl Iterator<Item = &'a RecordId>) -> ReadHandle {
        reads.add(BTreeSet::from_iter(ids).into_iter().map(select_for_update))
    }

    pub(crate) fn receive(results: &ReadResults, handle: ReadHandle) -> Result<Self, SqlError> {
        Ok(Self(results.read_with(handle, columns!(id, summary))?.into_iter().collect()))
    }

    /// Returns the stamp of the run that has last written `id`, unless there is no such record at `now`.
    pub(crate) fn writer_of(&self, id: &RecordId, now: Timestamp) -> Option<&AccountStamp> {
        let row = self.0.get(id)?;
        row.expire_at.is_none_or(|expire_at| now < expire_at).then_some(&row.accounts)
    }

    async fn load(tx: &mut Transaction<'_>, ids: Vec<RecordId>) -> Result<Self, SqlError> {
        let mut reads = ReadBatch::default();
        let handle = Self::lock(&mut reads, ids.iter());
        Self::receive(&reads.fetch(&mut tx.connection).await?, handle)
    }

    /// Stores or deletes each row, which is given with its writer's stamp, without telling any feed.
    pub(super) fn write(&self, tx: &mut Transaction<'_>, records: BTreeMap<RecordId, (Option<Record>, AccountStamp)>) {
        let mut upserts = Vec::new();
        for (id, (record, writer)) in records {
            match record {
                Some(record) => upserts.push(self.upsert(tx, &id, record, &writer, Tracking::default())),
                None => self.remove(tx, &id),
            }
        }
        tx.connection.buffer(upserts);
    }

    /// Stores or deletes shared records, and numbers the changes in their `feed`. Their tombstones must be locked too.
    fn change(
        &self,
        tx: &mut Transaction<'_>,
        feed: &mut Feed,
        records: Vec<(RecordId, Option<Record>)>,
        writer: &AccountStamp,
        now: Timestamp,
    ) {
        let mut upserts = Vec::new();
        let mut marks = Vec::new();
        for (id, record) in records {
            let digest = record.as_ref().map(|record| Bytes::copy_from_slice(&Sha256::digest(&record.value)));
            let copy = self.0.get(&copy_of(&id));
            // A record that is restored from its copy has not been written again, so it keeps its round.
            let original = copy.filter(|copy| record.as_ref().is_some_and(|record| record.version == copy.version));
            let seen_round = original.and_then(|copy| copy.seen_round).or(Some(feed.last_round));
            // A key has either a record or a tombstone, so storing one of them removes the other (`replaced`).
            let (replaced, id, record) = match (self.0.get(&id), record) {
                // If there is a copy, the tombstone needs this writer's stamp, which decides whether that comes back.
                (None, None) if copy.is_none() => continue,
                (Some(old), Some(Record { version, .. })) if old.digest == digest => {
                    // The value is the same, so the feed gets no change. The record is only marked as seen in this
                    // round.
                    let RecordId { ref tenant, ref pack, kind, key: record_key } = id;
                    let updated_at = now;
                    let document = Bytes::new();
                    let accounts = writer.unless_default();
                    marks.push(query!(
                        MARK_SEEN, tenant, pack, kind, record_key, version, seen_round, updated_at, document, accounts
                    ));
                    continue;
                }
                (_, Some(record)) => (tombstone_of(&id), id, record),
                (_, None) => {
                    let expire_at = Some(now + TOMBSTONE_LIFETIME);
                    let tombstone = Record { value: Bytes::new(), version: 0, updated_at: now, expire_at };
                    (id.clone(), tombstone_of(&id), tombstone)
                }
            };
            feed.last_number += 1;
            self.remove(tx, &replaced);
            let tracking = Tracking { change_number: Some(feed.last_number), seen_round, digest };
            upserts.push(self.upsert(tx, &id, record, writer, tracking));
        }
        if !upserts.is_empty() {
            feed.save(tx);
        }
        tx.connection.buffer(upserts.into_iter().chain(marks));
    }

    /// Counts a row's new content, and returns the query that stores it.
    fn upsert(
        &self,
        tx: &mut Transaction<'_>,
        id: &RecordId,
        record: Record,
        writer: &AccountStamp,
        tracking: Tracking,
    ) -> Query {
        if let Some(old) = self.0.get(id) {
            tx.usage.add(&id.tenant, -Usage::row(old.bytes));
        }
        let RecordId { ref tenant, ref pack, kind, key: record_key } = id.clone();
        let Record { value: document, version, updated_at, expire_at } = record;
        // When the store adopts a jump of the clock, it shifts the stored expiries by as much. One that was computed
        // just before that must be shifted here. Records expire by the hosts' clocks, so a jump of the database's alone
        // does not count (TL-15).
        let has_host_jumped = tx.latest_jump.is_some_and(|latest| latest.jump.includes_host);
        let correction = if has_host_jumped { tx.correction(updated_at) } else { 0 };
        let expire_at = expire_at.map(|at| at.shifted(correction));
        let Tracking { change_number, seen_round, digest } = tracking;
        tx.usage.add(tenant, Usage::row(document.len() as u64));
        query!(
            SET,
            tenant,
            pack,
            kind,
            record_key,
            version,
            updated_at,
            expire_at,
            change_number,
            first_number = change_number,
            seen_round,
            digest,
            document,
            accounts = writer.unless_default()
        )
    }

    fn remove(&self, tx: &mut Transaction<'_>, id: &RecordId) {
        if let Some(old) = self.0.get(id) {
            let RecordId { tenant, pack, kind, key } = id;
            tx.usage.add(tenant, -Usage::row(old.bytes));
            tx.connection.buffer(query!(DELETE, tenant, pack, kind = *kind, key = key.as_str()));
        }
    }
}

fn tombstone_of(id: &RecordId) -> RecordId {
    RecordId { kind: RecordKind::Deleted, ..id.clone() }
}

/// Deletes the rows of a tenant or pack that is going away together with its feed.
pub(crate) async fn erase(tx: &mut Transaction<'_>, ids: Vec<RecordId>) -> Result<(), SqlError> {
    let locked = LockedRecords::load(tx, ids).await?;
    // A pack can be installed again before all of its rows are gone. These deletions leave no tombstones, so the
    // readers of its feed would never learn of them, and must start again.
    let changes = locked.0.iter().filter(|(_, record)| record.change_number.is_some());
    feed::invalidate(tx, changes.map(|(id, _)| (&id.tenant, &id.pack)).collect());
    locked.0.keys().for_each(|id| locked.remove(tx, id));
    Ok(())
}

/// Locks the records `ids`, and deletes those that satisfy `condition`.
async fn delete(
    tx: &mut Transaction<'_>,
    ids: Vec<RecordId>,
    now: Timestamp,
    condition: impl Fn(&Stored) -> bool,
) -> Result<(), SqlError> {
    lock(tx, ids.iter().filter(|id| id.kind != RecordKind::State).map(|id| (&id.tenant, &id.pack)));
    let locked = LockedRecords::load(tx, ids).await?;
    let mut shared: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut pruned = BTreeMap::new();
    for (id, record) in &locked.0 {
        let owner = (&id.tenant, &id.pack);
        match id.kind {
            _ if !condition(record) => {}
            RecordKind::Shared => shared.entry(owner).or_default().push((id.clone(), None)),
            RecordKind::State | RecordKind::Displaced | RecordKind::DisplacedState | RecordKind::StagedTimer => {
                locked.remove(tx, id);
            }
            RecordKind::Deleted => {
                // A reader of the feed that has not got this far would miss the deletion. The feed remembers the
                // number, so that it can refuse such a reader.
                let highest = pruned.entry(owner).or_insert(0);
                *highest = record.change_number.unwrap_or(0).max(*highest);
                locked.remove(tx, id);
            }
        }
    }
    feed::record_pruning(tx, pruned);
    for ((tenant, pack), records) in shared {
        let (mut feed, _) = Feed::load_with(tx, tenant, pack, Vec::new(), now).await?;
        locked.change(tx, &mut feed, records, &AccountStamp::default(), now);
    }
    Ok(())
}

/// What a step asks of the records of its tenant and pack.
pub(crate) struct StepOnRecords<'a> {
    pub(crate) tenant: &'a TenantName,
    pub(crate) pack: &'a PackName,
    pub(crate) accounts: &'a AccountStamp,
    /// The apps that the pack uses. A run that no app has caused may be handling the data of any of them.
    pub(crate) pack_apps: &'a [CredentialName],
    /// The step's ID, from which the version of a record that it writes derives. A counter would repeat after a
    /// deletion.
    pub(crate) message: MessageId,
    /// A [`RecordCall`], as JSON.
    pub(crate) call: Bytes,
    pub(crate) bytes_max: u64,
}

impl StepOnRecords<'_> {
    /// Carries out the call, and returns the step's outcome.
    pub(crate) async fn carry_out(&self, tx: &mut Transaction<'_>, now: Timestamp) -> Result<StepOutcome, SqlError> {
        let call = serde_json::from_slice(&self.call).map_err(|error| corrupt("call on records", error))?;
        // A run is *outdated*, and may no longer use records, if the tenant has replaced the account that it began
        // under, if its grant was refused, or if it belongs to the disconnection of an earlier grant. The accounts are
        // read under the owner's lock, so no such run can write after a run of the new grant has.
        let uses_apps = self.accounts.app.is_some() || !self.pack_apps.is_empty();
        let current = if uses_apps { accounts::load(tx, self.tenant).await? } else { Accounts::default() };
        if current.is_outdated(self.accounts, self.pack_apps) {
            return Ok(Err(StepError::account_changed()));
        }
        match &call {
            RecordCall::Get(keys) => {
                let ids = Vec::from_iter(BTreeSet::from_iter(keys).into_iter().map(|key| self.id(key)));
                let rows = LockedRecords::load(tx, with_copies(&current, ids.clone())).await?;
                self.read(tx, &call, self.shown(&current, &rows, &ids), None).await
            }
            RecordCall::List(range) => {
                let (mut ids, rows) = self.page(tx, &current, range).await?;
                let mut page_end = None;
                if ids.len() > range.limit as usize {
                    ids.pop();
                    page_end = ids.last().map(|last| last.key.as_str());
                }
                self.read(tx, &call, self.shown(&current, &rows, &ids), page_end).await
            }
            RecordCall::Write(writes) => {
                let ids =
                    writes.iter().map(|write| self.id(&write.key)).flat_map(|id| [tombstone_of(&id), id]).collect();
                let ids = with_copies(&current, ids);
                let (mut feed, locked) = Feed::load_with(tx, self.tenant, self.pack, ids, now).await?;
                // A write can require a version. If an undecided grant has changed the record, either answer could turn
                // out wrong: success would lose the grant's update if it is kept, and a conflict would report a change
                // that its refusal undoes.
                let mut conditional = writes.iter().filter(|write| write.version.is_some());
                if conditional.any(|write| is_withheld(&locked, &current, &self.id(&write.key), self.accounts)) {
                    return Ok(Err(StepError { kind: StepErrorKind::Refused, message: UNDECIDED_CHANGE.to_owned() }));
                }
                // For the check of a version, another account's record does not exist.
                let version_of = |key: &str| Some(self.shown_row(&current, &locked, &self.id(key))?.1.version);
                let (response, changes) = decide_writes(writes.clone(), version_of, self.message, now);
                let changes = Vec::from_iter(changes.into_iter().map(|(key, record)| (self.id(&key), record)));
                displaced::preserve(tx, &current, &locked, &changes, self.accounts, now).await?;
                locked.change(tx, &mut feed, changes, self.accounts, now);
                Ok(Ok(response))
            }
            RecordCall::BeginRound => {
                let (mut feed, _) = Feed::load_with(tx, self.tenant, self.pack, Vec::new(), now).await?;
                feed.last_round += 1;
                feed.save(tx);
                Ok(Ok(round_response(feed.last_round)))
            }
            RecordCall::Count { range, round } => {
                let found = self.find_for_deletion(tx, &current, range, Some(*round)).await?;
                let (feed, _) = Feed::load_with(tx, self.tenant, self.pack, Vec::new(), now).await?;
                Ok(call.decide_deletion(&found, feed.last_round, self.bytes_max).map(|(response, _)| response))
            }
            RecordCall::Delete { range, round } => {
                let found = self.find_for_deletion(tx, &current, range, *round).await?;
                let unseen = found.iter().filter(|(_, seen)| *seen < round.unwrap_or(SPARED));
                let ids = with_copies(&current, unseen.map(|(key, _)| self.id(key)).collect());
                let (mut feed, locked) = Feed::load_with(tx, self.tenant, self.pack, ids, now).await?;
                let (response, keys) = match call.decide_deletion(&found, feed.last_round, self.bytes_max) {
                    Ok(decided) => decided,
                    Err(error) => return Ok(Err(error)),
                };
                let changes = Vec::from_iter(keys.iter().map(|key| (self.id(key), None)));
                displaced::preserve(tx, &current, &locked, &changes, self.accounts, now).await?;
                locked.change(tx, &mut feed, changes, self.accounts, now);
                Ok(Ok(response))
            }
        }
    }

    /// Returns the row that this run reads as the shared record `id`, if any.
    fn shown_row<'r>(
        &self,
        current: &Accounts,
        rows: &'r LockedRecords,
        id: &RecordId,
    ) -> Option<(&'r RecordId, &'r Stored)> {
        row_for(rows, current, id, self.accounts).filter(|(_, row)| current.shows_record(&row.accounts, self.accounts))
    }

    /// Returns the ID and size of each row that this run reads as one of the shared records `ids`.
    fn shown(&self, current: &Accounts, rows: &LockedRecords, ids: &[RecordId]) -> Vec<(RecordId, u64)> {
        let shown = ids.iter().filter_map(|id| self.shown_row(current, rows, id));
        shown.map(|(id, row)| (id.clone(), row.bytes)).collect()
    }

    /// Answers a read with as many of the rows `found` as fit. `page_end` is the last key, if more follow.
    async fn read(
        &self,
        tx: &mut Transaction<'_>,
        call: &RecordCall,
        found: Vec<(RecordId, u64)>,
        page_end: Option<&str>,
    ) -> Result<StepOutcome, SqlError> {
        let sizes = Vec::from_iter(found.iter().map(|(id, bytes)| (id.key.clone(), *bytes)));
        let count = match call.count_returned(&sizes, self.bytes_max) {
            Ok(count) => count,
            Err(error) => return Ok(Err(error)),
        };
        let selects = Vec::from_iter(found[..count].iter().map(|(id, _)| select(id)));
        let mut records: Vec<(String, Record)> =
            tx.connection.query(selects).await?.all(columns!(record_key, record))?;
        records.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        let next = if count < sizes.len() { Some(sizes[count - 1].0.as_str()) } else { page_end };
        Ok(Ok(read_response(&records, next)))
    }

    /// Returns the keys of a page, each with the round of its last write, or with [`SPARED`] if this run may not delete
    /// it.
    async fn find_for_deletion(
        &self,
        tx: &mut Transaction<'_>,
        current: &Accounts,
        range: &RecordRange,
        round: Option<u64>,
    ) -> Result<Vec<(String, u64)>, SqlError> {
        let (ids, rows) = self.page(tx, current, range).await?;
        let mut found = Vec::new();
        for id in ids {
            let seen = match row_for(&rows, current, &id, self.accounts) {
                // Deleting a prefix also removes a replaced account's records, but a sweep covers only its own.
                Some((_, row)) if round.is_none() && !current.withholds(&row.accounts, self.accounts) => 0,
                Some((_, row)) if current.sweeps(&row.accounts, self.accounts, self.pack_apps) => {
                    row.seen_round.unwrap_or(0)
                }
                _ => SPARED,
            };
            found.push((id.key, seen));
        }
        Ok(found)
    }

    /// Returns the IDs of the shared records of `range` in order, with one more if there is any, and their rows. A key
    /// that has only a copy is among them.
    async fn page(
        &self,
        tx: &mut Transaction<'_>,
        current: &Accounts,
        range: &RecordRange,
    ) -> Result<(Vec<RecordId>, LockedRecords), SqlError> {
        let records = self.list_kind(tx, RecordKind::Shared, range).await?;
        let copies = if current.may_undo_writes() {
            self.list_kind(tx, RecordKind::Displaced, range).await?
        } else {
            Vec::new()
        };
        let keys = BTreeSet::from_iter(records.iter().chain(&copies).map(|row| row.record_key.as_str()));
        let ids = Vec::from_iter(keys.into_iter().take(range.limit as usize + 1).map(|key| self.id(key)));
        let rows = if copies.is_empty() {
            LockedRecords(records.into_iter().map(|row| (self.id(&row.record_key), row)).collect())
        } else {
            LockedRecords::load(tx, with_copies(current, ids.clone())).await?
        };
        Ok((ids, rows))
    }

    /// Returns the rows of one kind in `range`, and one more if there is any.
    async fn list_kind(
        &self,
        tx: &mut Transaction<'_>,
        kind: RecordKind,
        range: &RecordRange,
    ) -> Result<Vec<Stored>, SqlError> {
        let RecordRange { prefix, after, limit } = range;
        let start = RecordId { kind, ..self.id(prefix) };
        let mut page: Vec<Stored> = tx.connection.query_all(list(&start, after.as_deref(), limit + 1)).await?;
        page.retain(|record| record.record_key.starts_with(prefix));
        Ok(page)
    }

    fn id(&self, key: &str) -> RecordId {
        RecordId { tenant: self.tenant.clone(), pack: self.pack.clone(), kind: RecordKind::Shared, key: key.to_owned() }
    }
}
