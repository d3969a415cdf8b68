//! Undoes what a connect flow has done to existing records, if its grant is not kept (APP-26).
//!
//! A *connect flow* runs when a tenant has given a new *grant* (tokens or a key) for a provider, and the grant may
//! still be refused afterwards. Each record has the *stamp* of its writer, which names the grants that the run began
//! under. The [`Standing`] of a stamp says whether they are kept, undecided or refused. To *settle* a copy is to
//! restore or drop it accordingly.
//!
//! A connect flow must be able to replace the present account's records, because only its result may tell whose grant
//! it has. So the first change of each record leaves a copy of the kind [`RecordKind::Displaced`].
//!
//! A copy does not name the grant. Its fate follows from the stamp of the record or tombstone that has its key, so
//! whatever the present account has written since then prevails. The transaction that decides on the grant settles one
//! page of copies. Retention settles the others when they expire, including any whose write has raced with that.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::model::account::{AccountStamp, Accounts, Standing};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{CALL_RECORDS_MAX, Record, RecordId, RecordKind};
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};

use super::feed::Feed;
use super::{LockedRecords, Tracking, count_fitting, lock, select, tombstone_of};
use crate::catalog::accounts;
use crate::commit::transaction::Transaction;

/// Time after which retention looks at a copy, and at which it looks again if the grant is still undecided.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);

/// Every pack that has had a shared record has a feed.
const OF_TENANT: &str = "
    SELECT pack_record.tenant AS tenant, pack_record.pack AS pack, kind, record_key
    FROM record_feed {join} pack_record
        ON pack_record.tenant = record_feed.tenant AND pack_record.pack = record_feed.pack AND kind = {record_displaced}
    WHERE record_feed.tenant = :tenant LIMIT :limit";

const POSTPONE: &str = "
    UPDATE pack_record SET expire_at = :expire_at
    WHERE tenant = :tenant AND pack = :pack AND kind = :kind AND record_key = :key";

/// Copies the shared records `ids`, which a provisional writer is about to change under their owner's lock.
pub(super) async fn preserve(
    tx: &mut Transaction<'_>,
    current: &Accounts,
    ids: Vec<RecordId>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let locked = LockedRecords::load(tx, ids.iter().flat_map(rows_of).collect()).await?;
    let mut originals = Vec::new();
    for id in &ids {
        // If an undecided or refused grant has written it, an existing copy still has the value to go back to.
        if standing(&locked, current, id) != Standing::Firm {
            continue;
        }
        if locked.0.contains_key(id) {
            originals.push(select(id));
        } else {
            // An earlier grant's copy must not bring back a record that has been deleted since.
            locked.remove(tx, &copy_of(id));
        }
    }
    let originals: Vec<(RecordId, Record)> = tx.connection.query(originals).await?.all(columns!(id, record))?;
    let mut upserts = Vec::new();
    for (id, original) in originals {
        let copy = Record { updated_at: now, expire_at: Some(now + REVIEW_INTERVAL), ..original };
        upserts.push(locked.upsert(tx, &copy_of(&id), copy, &locked.0[&id].accounts, Tracking::default()));
    }
    tx.connection.buffer(upserts);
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
    let copies: Vec<RecordId> = tx.connection.query_all(query!(OF_TENANT, tenant, limit)).await?;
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
    let locked = LockedRecords::load(tx, copies.iter().flat_map(rows_of).collect()).await?;
    let mut to_restore = Vec::new();
    for copy in copies.iter().filter(|copy| locked.0.contains_key(*copy)) {
        match standing(&locked, current, &record_of(copy)) {
            Standing::Firm => locked.remove(tx, copy),
            Standing::Void => to_restore.push(copy),
            Standing::Provisional => {
                let RecordId { tenant, pack, kind, key } = copy;
                let expire_at = now + REVIEW_INTERVAL;
                tx.connection.buffer(query!(POSTPONE, tenant, pack, kind = *kind, key = key.as_str(), expire_at));
            }
        }
    }
    // Those that do not fit stay for retention.
    let count = count_fitting(to_restore.iter().map(|copy| locked.0[*copy].bytes));
    let selects = Vec::from_iter(to_restore.into_iter().take(count).map(select));
    let copies: Vec<(RecordId, Record)> = tx.connection.query(selects).await?.all(columns!(id, record))?;
    let mut changes: BTreeMap<(PackName, AccountStamp), Vec<_>> = BTreeMap::new();
    for (copy, content) in copies {
        locked.remove(tx, &copy);
        let record = Record { updated_at: now, expire_at: None, ..content };
        let writer = locked.0[&copy].accounts.clone();
        changes.entry((copy.pack.clone(), writer)).or_default().push((record_of(&copy), Some(record)));
    }
    for ((pack, writer), records) in changes {
        let (mut feed, _) = Feed::load_with(tx, tenant, &pack, Vec::new(), now).await?;
        locked.change(tx, &mut feed, records, &writer, now);
    }
    Ok(())
}

/// Returns the standing of whoever has last written or deleted the shared record `id`.
fn standing(locked: &LockedRecords, current: &Accounts, id: &RecordId) -> Standing {
    let latest = locked.0.get(id).or_else(|| locked.0.get(&tombstone_of(id)));
    latest.map_or(Standing::Firm, |row| current.standing(&row.accounts))
}

/// Returns the IDs of the shared record, the tombstone and the copy that have the key of `id`.
fn rows_of(id: &RecordId) -> [RecordId; 3] {
    [record_of(id), tombstone_of(id), copy_of(id)]
}

fn record_of(id: &RecordId) -> RecordId {
    RecordId { kind: RecordKind::Shared, ..id.clone() }
}

fn copy_of(id: &RecordId) -> RecordId {
    RecordId { kind: RecordKind::Displaced, ..id.clone() }
}
