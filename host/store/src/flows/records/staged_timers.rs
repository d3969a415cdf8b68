//! Keeps a connect flow's timers apart from the present account's until its grant is kept or refused (APP-26).
//!
//! A *connect flow* runs when a tenant has given a new *grant* (tokens or a key) for an account at a provider, and the
//! grant may still be refused afterwards. Replacing a timer cancels its message, which cannot be undone. The flow's
//! changes are therefore *staged*: they apply to a key that is derived from the timer's own key and the grant. A staged
//! timer is otherwise an ordinary one, which can fire, or be cancelled with the run that has set it.
//!
//! A record of the kind [`RecordKind::StagedTimer`] lets the decision find each staged key. Its value is the timer's
//! own key, and it has the *stamp* of the connect flow, which names the grant. `displaced` settles it along with its
//! copies. If the grant is kept, whatever has the staged key replaces the timer, so a staged key without a timer
//! cancels it.

use std::collections::BTreeMap;

use forebay_core::model::account::{AccountStamp, Accounts, Standing};
use forebay_core::model::flow::TimerKey;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::keys::digest_parts;
use forebay_core::model::names::{CredentialName, PackName, TenantName};
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Class, SqlError, corrupt, query, row_struct};

use super::displaced::{REVIEW_INTERVAL, postpone};
use super::feed::Feed;
use super::{LockedRecords, Tracking, lock, select};
use crate::catalog::accounts;
use crate::commit::transaction::Transaction;
use crate::flows::timers;

/// Finds nothing for a run without a source key, which shares its timers with no other Event.
const OWNER: &str = "
    SELECT work_item.tenant AS tenant, work_item.pack AS pack
    FROM work_item {join} event ON event.id = work_item.event_id
    WHERE work_item.id = :id AND event.source_key IS NOT NULL";

row_struct! {
    /// The tenant and pack of a run.
    struct Owner {
        tenant: TenantName,
        pack: PackName,
    }
}

/// Replaces the keys in `changes` with staged ones. `writer` is the provisional stamp of `run`.
///
/// Only a connect flow gets here with a source key, because `finalize` postpones or fails any other such run.
pub(crate) async fn stage(
    tx: &mut Transaction<'_>,
    run: WorkItemId,
    writer: &AccountStamp,
    changes: &mut [(TimerKey, Option<MessageId>)],
    now: Timestamp,
) -> Result<(), SqlError> {
    let owner: Option<Owner> = tx.connection.query_optional(query!(OWNER, id = run)).await?;
    let Some(Owner { tenant, pack }) = owner else { return Ok(()) };
    let mut records = BTreeMap::new();
    for (key, _) in changes {
        let value = serde_json::json!(key.0).to_string().into();
        let record = Record { value, version: 0, updated_at: now, expire_at: Some(now + REVIEW_INTERVAL) };
        *key = staged_key(*key, writer);
        let name = format!("{:032x}", u128::from_be_bytes(key.0.as_chunks::<16>().0[0]));
        let id = RecordId { tenant: tenant.clone(), pack: pack.clone(), kind: RecordKind::StagedTimer, key: name };
        records.insert(id, record);
    }
    lock(tx, std::iter::once((&tenant, &pack)));
    let (feed, locked) = Feed::load_with(tx, &tenant, &pack, records.keys().cloned().collect(), now).await?;
    for (id, record) in records {
        let upsert = locked.upsert(tx, &id, record, writer, Tracking::default());
        tx.connection.buffer(upsert);
    }
    // The feed has not changed, but the decision finds the records through its row.
    feed.save(tx);
    Ok(())
}

/// Makes sure that `run`, which changes timers under their own keys, commits before the decision on a grant.
///
/// `seen` are the accounts by which `finalize` has allowed that. If the grant has been kept since, the run may be an old
/// account's, and would replace the timers of the new one. The transaction is then retried, and sees the decision.
pub(crate) async fn precede_decision(
    tx: &mut Transaction<'_>,
    run: WorkItemId,
    seen: &Accounts,
) -> Result<(), SqlError> {
    let owner: Option<Owner> = tx.connection.query_optional(query!(OWNER, id = run)).await?;
    let Some(Owner { tenant, pack }) = owner else { return Ok(()) };
    // A decision that moves any of this pack's timers takes the same lock.
    lock(tx, std::iter::once((&tenant, &pack)));
    if accounts::load(tx, &tenant).await? != *seen {
        return Err(SqlError::new(Class::Conflict, "the tenant's accounts have changed meanwhile"));
    }
    Ok(())
}

/// Applies or discards the staged change that the record `id` stands for, unless its grant is still undecided.
pub(super) async fn settle(
    tx: &mut Transaction<'_>,
    current: &Accounts,
    id: &RecordId,
    now: Timestamp,
) -> Result<(), SqlError> {
    let locked = LockedRecords::load(tx, vec![id.clone()]).await?;
    let Some(row) = locked.0.get(id) else { return Ok(()) };
    if current.standing(&row.accounts) == Standing::Provisional {
        postpone(tx, id, now);
        return Ok(());
    }
    let record: Record = tx.connection.query_one(select(id)).await?;
    let key = TimerKey(serde_json::from_slice(&record.value).map_err(|error| corrupt("staged timer", error))?);
    let staged = staged_key(key, &row.accounts);
    locked.remove(tx, id);
    // `Standing::Void` would not do, because a change of account forgets which of the earlier grants were refused.
    if current.is_outdated(&row.accounts, &[]) {
        timers::cancel(tx, staged, now).await
    } else {
        timers::rename(tx, staged, key, now).await
    }
}

/// Returns the key that the timer `key` has for the grant of `writer`, until that is kept.
fn staged_key(key: TimerKey, writer: &AccountStamp) -> TimerKey {
    let app = writer.app.as_ref().map_or("", CredentialName::as_str);
    let grant: u32 = writer.app.as_ref().map_or(0, |app| writer.grant(app));
    TimerKey(digest_parts([key.0.as_slice(), app.as_bytes(), grant.to_be_bytes().as_slice()]))
}
