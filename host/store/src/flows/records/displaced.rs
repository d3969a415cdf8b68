//! Undoes what a connect flow has done to existing records and to its source's state, if its grant is not kept (APP-26).
//!
//! A *connect flow* runs when a tenant has given a new *grant* (tokens or a key) for an account at a provider, and the
//! grant may still be refused afterwards. Each record has the *stamp* of its writer, which names the grants that the
//! run began under. The [`Standing`] of a stamp is `Provisional` while its grant is undecided and may be another
//! account's, `Void` once such a grant is refused, and otherwise `Firm`. To *settle* a copy is to restore or drop it
//! once the grant is decided.
//!
//! *Shared* records are a flow's key-value data. Their *owner* is their tenant and pack, whose *feed* numbers their
//! changes, and a deleted one leaves a *tombstone*. A *state* is the one record of a source, the object that an event
//! is about.
//!
//! A connect flow must be able to replace the present account's records, because only its result may tell whose grant
//! it has. So the first change of each record leaves a copy of the kind [`RecordKind::Displaced`].
//!
//! Other runs read that copy instead of the change, and cannot make a write depend on its version. If one of them
//! changes the key without a condition, the sides swap: its change becomes the record, and the grant's value becomes
//! the copy, which is restored if the grant is kept for another account. A key thus has its latest change, and at most
//! one copy with the last value of the other side.
//!
//! A copy has the stamp of its value's writer. Its fate follows from that and from the stamp of the record or tombstone
//! that has its key. The transaction that decides on the grant settles one page of copies. Retention settles the others
//! when they expire, including any whose write has raced with that.
//!
//! The copy of a state has the kind [`RecordKind::DisplacedState`]. A deleted state leaves no tombstone, so this copy
//! has the stamp of the connect flow, from which its fate follows. Its `expire_at` is the time of its next review, so
//! the state's own expiry is kept in its `version`, which a state does not use.
//!
//! The records of `staged_timers` are found and settled together with the copies.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::model::account::{AccountStamp, Accounts, AppLink, Standing};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{CALL_RECORDS_MAX, Record, RecordId, RecordKind};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};

use super::feed::Feed;
use super::{LockedRecords, Stored, Tracking, count_fitting, lock, select, staged_timers, tombstone_of};
use crate::catalog::accounts;
use crate::commit::transaction::Transaction;

/// Time after which retention looks at a copy, and at which it looks again if the grant is still undecided.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_secs(60);

/// Finds a tenant's packs through their feeds, so that it reads only the copies and not all records. Every pack that
/// has had a shared record, a copy of a state or a staged timer has a feed.
const OF_TENANT: &str = "
    SELECT pack_record.tenant AS tenant, pack_record.pack AS pack, kind, record_key
    FROM record_feed {join} pack_record
        ON pack_record.tenant = record_feed.tenant AND pack_record.pack = record_feed.pack AND kind = :kind
    WHERE record_feed.tenant = :tenant LIMIT :limit";

const POSTPONE: &str = "
    UPDATE pack_record SET expire_at = :expire_at
    WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

/// Adds the tombstones and copies to the `ids` of shared records, unless no write of the tenant can be undone.
pub(super) fn with_copies(current: &Accounts, ids: Vec<RecordId>) -> Vec<RecordId> {
    if current.may_undo_writes() { ids.iter().flat_map(rows_of).collect() } else { ids }
}

/// Returns the row that stands for the shared record `id` in a run with the stamp `reader`. That is the copy if the run
/// may see it but not the latest change. Otherwise it is the record, which may be hidden from the run too.
pub(super) fn row_for<'r>(
    rows: &'r LockedRecords,
    current: &Accounts,
    id: &RecordId,
    reader: &AccountStamp,
) -> Option<(&'r RecordId, &'r Stored)> {
    if let Some((copy_id, copy)) = rows.0.get_key_value(&copy_of(id))
        && current.shows_record(&copy.accounts, reader)
        && latest_writer(rows, id).is_some_and(|writer| !current.shows_record(writer, reader))
    {
        return Some((copy_id, copy));
    }
    rows.0.get_key_value(id)
}

/// Returns `true` if the latest change of the shared record `id` is an undecided grant's, and not that of `reader`.
pub(super) fn is_withheld(rows: &LockedRecords, current: &Accounts, id: &RecordId, reader: &AccountStamp) -> bool {
    latest_writer(rows, id).is_some_and(|writer| current.withholds(writer, reader))
}

/// Copies the shared records that `writer` is about to replace with `changes`, if the decision on a grant may bring
/// them back. `locked` must have been loaded [`with_copies`].
pub(super) async fn preserve(
    tx: &mut Transaction<'_>,
    current: &Accounts,
    locked: &LockedRecords,
    changes: &[(RecordId, Option<Record>)],
    writer: &AccountStamp,
    now: Timestamp,
) -> Result<(), SqlError> {
    // Over a change of the writer's own side, or of a refused grant, an existing copy still has the value to go back
    // to.
    let other_side = match current.standing(writer) {
        Standing::Provisional => Standing::Firm,
        Standing::Firm | Standing::Void => Standing::Provisional,
    };
    let mut originals = Vec::new();
    for (id, _) in changes {
        if standing(locked, current, id) != other_side {
            continue;
        }
        if locked.0.contains_key(id) {
            originals.push(select(id));
        } else {
            // An earlier copy must not bring back a record that has been deleted since.
            locked.remove(tx, &copy_of(id));
        }
    }
    if originals.is_empty() {
        return Ok(());
    }
    let originals: Vec<(RecordId, Record)> = tx.connection.query(originals).await?.all(columns!(id, record))?;
    let mut upserts = Vec::new();
    for (id, original) in originals {
        let row = &locked.0[&id];
        let copy = Record { updated_at: now, expire_at: Some(now + REVIEW_INTERVAL), ..original };
        let tracking = Tracking { seen_round: row.seen_round, ..Tracking::default() };
        upserts.push(locked.upsert(tx, &copy_of(&id), copy, &row.accounts, tracking));
    }
    tx.connection.buffer(upserts);
    Ok(())
}

/// Copies the state `id`, which a connect flow with the provisional stamp `writer` is about to change.
pub(crate) async fn preserve_state(
    tx: &mut Transaction<'_>,
    current: &Accounts,
    id: &RecordId,
    writer: &AccountStamp,
    now: Timestamp,
) -> Result<(), SqlError> {
    lock(tx, std::iter::once((&id.tenant, &id.pack)));
    let copy = RecordId { kind: RecordKind::DisplacedState, ..id.clone() };
    let (feed, locked) = Feed::load_with(tx, &id.tenant, &id.pack, vec![id.clone(), copy.clone()], now).await?;
    let firm_state = locked.0.get(id).filter(|state| current.standing(&state.accounts) == Standing::Firm);
    let has_original = match firm_state {
        // The state of an account that has been replaced is never shown again.
        Some(state) => current.shows_state(&state.accounts, &present_stamp(current, writer)),
        // If an undecided or refused grant has changed it, an existing copy still has the value to go back to.
        None => locked.0.get(&copy).is_some_and(|row| current.standing(&row.accounts) != Standing::Firm),
    };
    if !has_original {
        locked.remove(tx, &copy);
        return Ok(());
    }
    let mut original: Record = tx.connection.query_one(select(if firm_state.is_some() { id } else { &copy })).await?;
    if firm_state.is_some() {
        // The copy needs `expire_at` for its review, so `version` keeps the state's expiry. An existing copy has that
        // form already.
        original.version = original.expire_at.map_or(0, |expire_at| expire_at.as_millis().cast_unsigned());
    }
    let content = Record { updated_at: now, expire_at: Some(now + REVIEW_INTERVAL), ..original };
    let upsert = locked.upsert(tx, &copy, content, writer, Tracking::default());
    tx.connection.buffer(upsert);
    // The feed has not changed, but its row must exist for `OF_TENANT` to find the copy.
    feed.save(tx);
    Ok(())
}

/// Settles a page of the copies of a tenant, whose accounts this transaction changes to `current`.
pub(crate) async fn settle_for_decision(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    current: &Accounts,
    now: Timestamp,
) -> Result<(), SqlError> {
    let limit = CALL_RECORDS_MAX as u32;
    let mut copies: Vec<RecordId> = Vec::new();
    for kind in [RecordKind::Displaced, RecordKind::DisplacedState, RecordKind::StagedTimer] {
        let page: Vec<RecordId> = tx.connection.query_all(query!(OF_TENANT, tenant, kind, limit)).await?;
        copies.extend(page);
    }
    lock(tx, copies.iter().map(|id| (&id.tenant, &id.pack)));
    settle(tx, tenant, current, copies, now).await
}

/// Settles copies of one tenant that have expired.
pub(super) async fn settle_expired(
    tx: &mut Transaction<'_>,
    tenant: TenantName,
    copies: Vec<RecordId>,
    now: Timestamp,
) -> Result<(), SqlError> {
    lock(tx, copies.iter().map(|id| (&id.tenant, &id.pack)));
    let current = accounts::load(tx, &tenant).await?;
    settle(tx, &tenant, &current, copies, now).await
}

/// Restores, drops or postpones each of `copies`. Their owners must be locked.
async fn settle(
    tx: &mut Transaction<'_>,
    tenant: &TenantName,
    current: &Accounts,
    copies: Vec<RecordId>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let (timers, copies): (Vec<_>, Vec<_>) = copies.into_iter().partition(|id| id.kind == RecordKind::StagedTimer);
    for id in &timers {
        staged_timers::settle(tx, current, id, now).await?;
    }
    let (states, copies): (Vec<_>, Vec<_>) = copies.into_iter().partition(|id| id.kind == RecordKind::DisplacedState);
    for copy in &states {
        settle_state(tx, current, copy, now).await?;
    }
    let locked = LockedRecords::load(tx, copies.iter().flat_map(rows_of).collect()).await?;
    let mut to_restore = Vec::new();
    for copy in copies.iter().filter(|copy| locked.0.contains_key(*copy)) {
        let id = record_of(copy);
        let author = &locked.0[copy].accounts;
        match (standing(&locked, current, &id), current.standing(author)) {
            (Standing::Provisional, _) | (_, Standing::Provisional) => postpone(tx, copy, now),
            (Standing::Void, _) => to_restore.push(copy),
            _ if latest_writer(&locked, &id).is_some_and(|writer| has_succeeded(current, author, writer)) => {
                to_restore.push(copy);
            }
            _ => locked.remove(tx, copy),
        }
    }
    // One transaction restores a limited number of bytes. The other copies stay until retention settles them.
    let count = count_fitting(to_restore.iter().map(|copy| locked.0[*copy].bytes));
    let selects = Vec::from_iter(to_restore.into_iter().take(count).map(select));
    let copies: Vec<(RecordId, Record)> = tx.connection.query(selects).await?.all(columns!(id, record))?;
    let mut changes: BTreeMap<(PackName, AccountStamp), Vec<_>> = BTreeMap::new();
    for (copy, content) in copies {
        locked.remove(tx, &copy);
        let record = Record { updated_at: now, expire_at: None, ..content };
        // The copy has the original writer's stamp. Restoring it is an ordinary change, of which the feed's readers
        // learn.
        let writer = locked.0[&copy].accounts.clone();
        changes.entry((copy.pack.clone(), writer)).or_default().push((record_of(&copy), Some(record)));
    }
    for ((pack, writer), records) in changes {
        let (mut feed, _) = Feed::load_with(tx, tenant, &pack, Vec::new(), now).await?;
        locked.change(tx, &mut feed, records, &writer, now);
    }
    Ok(())
}

/// Restores, drops or postpones the copy of a state.
async fn settle_state(
    tx: &mut Transaction<'_>,
    current: &Accounts,
    copy: &RecordId,
    now: Timestamp,
) -> Result<(), SqlError> {
    let id = RecordId { kind: RecordKind::State, ..copy.clone() };
    let locked = LockedRecords::load(tx, vec![id.clone(), copy.clone()]).await?;
    let Some(row) = locked.0.get(copy) else { return Ok(()) };
    // Whatever the present account has written since then prevails.
    let is_rewritten = locked.0.get(&id).is_some_and(|state| current.standing(&state.accounts) == Standing::Firm);
    match current.standing(&row.accounts) {
        Standing::Provisional => postpone(tx, copy, now),
        Standing::Void if !is_rewritten => {
            let Record { value, version, .. }: Record = tx.connection.query_one(select(copy)).await?;
            let expire_at = (version > 0).then(|| Timestamp::from_millis(version.cast_signed()));
            let state = Record { value, version: 0, updated_at: now, expire_at };
            let upsert = locked.upsert(tx, &id, state, &present_stamp(current, &row.accounts), Tracking::default());
            tx.connection.buffer(upsert);
            locked.remove(tx, copy);
        }
        Standing::Void | Standing::Firm => locked.remove(tx, copy),
    }
    Ok(())
}

/// Has retention look at `copy` again later.
pub(super) fn postpone(tx: &mut Transaction<'_>, copy: &RecordId, now: Timestamp) {
    let RecordId { tenant, pack, kind, key } = copy;
    let expire_at = now + REVIEW_INTERVAL;
    tx.connection.buffer(query!(POSTPONE, tenant, pack, kind = *kind, key = key.as_str(), expire_at));
}

/// Returns the stamp that a new run of the tenant's present account would get, at the provider of `connect_flow`.
fn present_stamp(current: &Accounts, connect_flow: &AccountStamp) -> AccountStamp {
    current.stamp(connect_flow.app.clone().map(AppLink::Current).as_ref())
}

/// Returns `true` if the grant of `author` has been kept, for an account that has replaced that of `writer`.
fn has_succeeded(current: &Accounts, author: &AccountStamp, writer: &AccountStamp) -> bool {
    author.has_later_grant(writer) && !current.is_outdated(author, &[]) && !current.shows_record(writer, author)
}

/// Returns the stamp of whoever has last written or deleted the shared record `id`.
fn latest_writer<'r>(locked: &'r LockedRecords, id: &RecordId) -> Option<&'r AccountStamp> {
    let latest = locked.0.get(id).or_else(|| locked.0.get(&tombstone_of(id)));
    latest.map(|row| &row.accounts)
}

/// Returns the standing of the [`latest_writer`] of `id`.
fn standing(locked: &LockedRecords, current: &Accounts, id: &RecordId) -> Standing {
    latest_writer(locked, id).map_or(Standing::Firm, |writer| current.standing(writer))
}

/// Returns the IDs of the shared record, the tombstone and the copy that have the key of `id`.
fn rows_of(id: &RecordId) -> [RecordId; 3] {
    [record_of(id), tombstone_of(id), copy_of(id)]
}

fn record_of(id: &RecordId) -> RecordId {
    RecordId { kind: RecordKind::Shared, ..id.clone() }
}

pub(super) fn copy_of(id: &RecordId) -> RecordId {
    RecordId { kind: RecordKind::Displaced, ..id.clone() }
}
