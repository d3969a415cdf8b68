//! Erases the data of deleted tenants, one page per transaction (TEN-6). Small tenants share pages.
//!
//! A deleted tenant accepts no new input (see `transaction::authority`). Each stage then removes the only source of
//! new rows for the later ones:
//!
//! 1. Events and their WorkItems. A running flow loses its lease, and so emits nothing.
//! 2. Messages. Live ones are first cancelled, so that the feed removes them from the shard indexes.
//! 3. Lanes and source state.
//! 4. The small tables, the resources and the tenant itself, atomically.
//!
//! Invariants:
//! - The remaining rows are the only state, so any host can resume an erasure at any point.
//! - Every page locks its tenants' rows and checks that these are the same deletions. A host that was frozen
//!   therefore cannot touch a new tenant of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_api::Erasure;
use forebay_core::model::flow::SourceId;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};

use super::{events, messages, sorted_unique};
use crate::engine::connection::database_now;
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::flows::state;
use crate::shards::gates;
use crate::transaction::Transaction;
use crate::{Store, StoreError, resources};

/// Maximum number of Events, messages, lanes, states or tenants per transaction.
const PAGE_ROWS: usize = 128;
/// Messages per page of the scan. An index by tenant would slow down every message for the sake of a rare operation.
const SCAN_ROWS: u32 = 4_096;
/// Time that shard owners get to read a message's last change. One that takes longer has to rebuild its index.
const FEED_DELAY: Duration = Duration::from_secs(3);

const DELETIONS: &str = "SELECT tenant.name, deleted_at, erased_events, erased_messages FROM requested \
    {join} tenant ON tenant.name = requested.name AND deleted_at IS NOT NULL";
static SELECT_DELETIONS: Statement = Statement::select("(name)", DELETIONS);
static LOCK_DELETIONS: Statement = Statement::lock("(name)", DELETIONS, Lock::Update);
static RECORD_PROGRESS: Statement = Statement::update(
    "tenant",
    "erased_events = erased_events + progress.event_rows, erased_messages = erased_messages + progress.message_rows",
    "progress (name, seen_deleted_at, event_rows, message_rows)",
    "tenant.name = progress.name AND tenant.deleted_at = progress.seen_deleted_at",
);

static EVENTS_SQLITE: Statement =
    Statement::union("SELECT tenant, ordinal FROM event WHERE tenant = ? ORDER BY ordinal DESC {limit}");
static EVENTS_SERVER: Statement =
    Statement::union("SELECT tenant, ordinal FROM event WHERE tenant = ? ORDER BY route, dedup_key {limit}");
const MESSAGES: &str =
    "SELECT ordinal, id, tenant, state, finished_at FROM message WHERE ordinal < ? ORDER BY ordinal DESC {limit}";
static MESSAGE_OWNERS: Statement = Statement::select(
    "(ordinal)",
    "SELECT message.tenant, message.ordinal FROM requested {join} message ON message.ordinal = requested.ordinal",
);
static LANES: Statement = Statement::union("SELECT tenant, id FROM lane WHERE tenant = ? {limit}");
static STATES: Statement =
    Statement::union("SELECT tenant, pack, source_key FROM source_state WHERE tenant = ? {limit}");
static DELETE_LANES: Statement = Statement::delete("lane", "id");

/// Tables with few rows per tenant.
static SMALL_TABLES: [Statement; 5] = [
    Statement::delete("destination_gate", "tenant"),
    Statement::delete("incident", "tenant"),
    Statement::delete("schedule_tick", "tenant"),
    Statement::delete("send_counter", "tenant"),
    Statement::delete("service_window", "tenant"),
];
/// Tables with keys of the form `TENANT.…` or `TENANT/…`. Both sort between `TENANT.` and `TENANT0`.
const PREFIXED_TABLES: [&str; 2] = [
    "DELETE FROM destination_gate WHERE destination > ? AND destination < ?",
    "DELETE FROM rate_bucket WHERE id > ? AND id < ?",
];
static DELETE_TENANTS: Statement = Statement::delete("tenant", "name");

/// Tenants and the times of their deletion.
type Deletions = BTreeMap<TenantName, Timestamp>;

/// Rows that have an index by tenant.
#[derive(Clone, Copy)]
enum Stage {
    Events,
    Sources,
}

struct MessageRow {
    ordinal: i64,
    id: MessageId,
    tenant: TenantName,
    state: MessageState,
    finished_at: Option<Timestamp>,
}

impl Store {
    /// Returns the progress of those `tenants` that are being erased.
    pub async fn erasures(&self, tenants: &[TenantName]) -> Result<BTreeMap<TenantName, Erasure>, StoreError> {
        let (mut reader, names) = (self.reader().await?, Vec::from_iter(tenants));
        let rows: Vec<(TenantName, Erasure)> =
            SELECT_DELETIONS.fetch(&mut reader.connection(), names, Values::bind_one, FromColumns::read).await?;
        Ok(rows.into_iter().collect())
    }

    /// Makes one pass over those `tenants` that are deleted, and returns the ones that are now gone. The others need
    /// another pass in a few seconds. Cancel safe.
    ///
    /// On a server, the caller must first let all transactions end that began before the deletion.
    pub async fn erase(&self, tenants: &[TenantName], env: &Env) -> Result<Vec<TenantName>, StoreError> {
        let mut deletions = self.deletions(tenants).await?;
        for batch in batches(&deletions) {
            self.erase_stage(batch, Stage::Events, env).await?;
        }
        let unfinished = self.erase_messages(&deletions, env).await?;
        deletions.retain(|name, _| !unfinished.contains(name));
        let mut erased = Vec::new();
        for batch in batches(&deletions) {
            self.erase_stage(batch.clone(), Stage::Sources, env).await?;
            erased.extend(paced(env, self.write("erase_tenants", move |tx| Box::pin(finish(tx, batch)))).await?);
        }
        Ok(erased)
    }

    async fn deletions(&self, tenants: &[TenantName]) -> Result<Deletions, StoreError> {
        Ok(self.erasures(tenants).await?.into_iter().map(|(name, erasure)| (name, erasure.started_at)).collect())
    }

    async fn erase_stage(&self, mut batch: Deletions, stage: Stage, env: &Env) -> Result<(), StoreError> {
        while !batch.is_empty() {
            let page = self.write("erase_page", move |tx| Box::pin(delete_page(tx, batch, stage)));
            batch = paced(env, page).await?;
        }
        Ok(())
    }

    /// Scans all messages once, and returns the tenants that may still have some.
    async fn erase_messages(&self, deletions: &Deletions, env: &Env) -> Result<BTreeSet<TenantName>, StoreError> {
        let (mut cursor, mut unfinished) = ((!deletions.is_empty()).then_some(i64::MAX), BTreeSet::new());
        while let Some(before) = cursor {
            let (mut rows, now) = paced(env, self.scan_messages(before, env.now())).await?;
            cursor = rows.get(SCAN_ROWS as usize - 1).map(|row| row.ordinal);
            rows.retain(|row| deletions.contains_key(&row.tenant));
            rows.reverse();
            let (settled, mut live): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.is_settled(now));
            unfinished.extend(live.iter().map(|row| row.tenant.clone()));
            live.retain(|row| !row.state.is_terminal());
            for rows in live.chunks(PAGE_ROWS) {
                paced(env, self.discard_live(deletions, rows, env.now())).await?;
            }
            for rows in settled.chunks(PAGE_ROWS) {
                let batch = rows.iter().map(|row| (row.tenant.clone(), deletions[&row.tenant])).collect();
                let ordinals = rows.iter().map(|row| row.ordinal).collect();
                let page = self.write("erase_messages", move |tx| Box::pin(delete_messages(tx, batch, ordinals)));
                if !paced(env, page).await? {
                    unfinished.extend(rows.iter().map(|row| row.tenant.clone()));
                }
            }
        }
        Ok(unfinished)
    }

    /// Returns a page of all tenants' messages, and the time on the store's clock.
    async fn scan_messages(&self, before: i64, now: Timestamp) -> Result<(Vec<MessageRow>, Timestamp), StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let rows = connection.read_all(MESSAGES, values![before, SCAN_ROWS]).await?;
        Ok((rows, database_now(&mut connection, self.lease_clock).await?.unwrap_or(now)))
    }

    /// Cancels the messages whose deletion is still in progress after the scan. Those cannot belong to a new tenant.
    async fn discard_live(&self, deletions: &Deletions, rows: &[MessageRow], now: Timestamp) -> Result<(), StoreError> {
        let names: Vec<_> = rows.iter().map(|row| row.tenant.clone()).collect();
        let current = self.deletions(&names).await?;
        let is_current = |row: &&MessageRow| current.get(&row.tenant) == deletions.get(&row.tenant);
        let messages: Vec<_> = rows.iter().filter(is_current).map(|row| (row.ordinal, row.id)).collect();
        if messages.is_empty() {
            return Ok(());
        }
        let ids = messages.iter().map(|(_, id)| *id).collect();
        self.command("discard", ids, move |set| set.discard(&messages, now)).await
    }
}

impl MessageRow {
    /// Returns `true` if the message has ended, and the feed has had time to deliver that.
    fn is_settled(&self, now: Timestamp) -> bool {
        self.state.is_terminal() && self.finished_at.is_none_or(|at| now.since(at).max(at.since(now)) >= FEED_DELAY)
    }
}

fn batches(deletions: &Deletions) -> Vec<Deletions> {
    Vec::from_iter(deletions.clone()).chunks(PAGE_ROWS).map(|batch| batch.iter().cloned().collect()).collect()
}

/// Pauses for as long as `work` took, so that erasure slows down when the store is busy.
async fn paced<T>(env: &Env, work: impl Future<Output = T>) -> T {
    let started_at = env.clock.monotonic();
    let output = work.await;
    env::sleep(env.clock.monotonic().saturating_sub(started_at)).await;
    output
}

/// Locks and returns the deletions that are still in progress.
async fn lock(tx: &mut Transaction<'_>, deletions: &Deletions) -> Result<Deletions, sqlx::Error> {
    let rows: Vec<(TenantName, Erasure)> = LOCK_DELETIONS
        .fetch(&mut tx.connection, deletions.keys().collect(), Values::bind_one, FromColumns::read)
        .await?;
    let current = rows.into_iter().map(|(name, erasure)| (name, erasure.started_at));
    Ok(current.filter(|(name, started_at)| deletions.get(name) == Some(started_at)).collect())
}

/// Deletes a page, which `deletions` share equally. Returns those that had rows, and so may have more.
async fn delete_page(tx: &mut Transaction<'_>, deletions: Deletions, stage: Stage) -> Result<Deletions, sqlx::Error> {
    let mut deletions = lock(tx, &deletions).await?;
    let owners = match stage {
        Stage::Events => {
            let select = tx.connection.engine().pick(&EVENTS_SQLITE, &EVENTS_SERVER);
            let rows: Vec<(TenantName, i64)> = first_rows(tx, select, &deletions).await?;
            let (owners, ordinals): (Vec<_>, _) = rows.into_iter().unzip();
            events::erase(tx, ordinals).await?;
            record_progress(tx, &deletions, &owners, &[]).await?;
            owners
        }
        Stage::Sources => {
            let rows: Vec<(TenantName, i64)> = first_rows(tx, &LANES, &deletions).await?;
            let states: Vec<SourceId> = first_rows(tx, &STATES, &deletions).await?;
            let (mut owners, lanes): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
            owners.extend(states.iter().map(|id| id.tenant.clone()));
            DELETE_LANES.write(&mut tx.connection, lanes, Values::bind_one).await?;
            let states = states.into_iter().map(|id| (id, None)).collect();
            state::write(tx, states);
            record_progress(tx, &deletions, &[], &[]).await?;
            owners
        }
    };
    deletions.retain(|name, _| owners.contains(name));
    Ok(deletions)
}

async fn first_rows<T: FromColumns>(
    tx: &mut Transaction<'_>,
    select: &'static Statement,
    deletions: &Deletions,
) -> Result<Vec<T>, sqlx::Error> {
    let (names, limit) = (deletions.keys().cloned().collect(), (PAGE_ROWS / deletions.len().max(1)) as u64);
    select
        .fetch(&mut tx.connection, names, |values, name: TenantName| _ = values.push(&name).push(limit), T::read)
        .await
}

/// Deletes finished messages. Returns `false` if some may remain.
async fn delete_messages(
    tx: &mut Transaction<'_>,
    deletions: Deletions,
    ordinals: Vec<i64>,
) -> Result<bool, sqlx::Error> {
    let deletions = lock(tx, &deletions).await?;
    // Another host may have erased some since the scan.
    let mut rows: Vec<(TenantName, i64)> =
        MESSAGE_OWNERS.fetch(&mut tx.connection, ordinals, Values::bind_one, FromColumns::read).await?;
    rows.retain(|(name, _)| deletions.contains_key(name));
    let (owners, ordinals): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    let deleted = messages::erase(tx, sorted_unique(ordinals)).await?;
    record_progress(tx, &deletions, &[], &owners).await?;
    Ok(deleted.messages == owners.len() as u64)
}

/// Ends a page, given the tenant of each Event and message that it erased. Fails unless the deletions are unchanged.
async fn record_progress(
    tx: &mut Transaction<'_>,
    deletions: &Deletions,
    events: &[TenantName],
    messages: &[TenantName],
) -> Result<(), sqlx::Error> {
    tx.sequences.persist(&mut tx.connection);
    let bind = |values: &mut Values, (name, deleted_at): (TenantName, Timestamp)| {
        let count = |owners: &[TenantName]| owners.iter().filter(|owner| **owner == name).count() as u64;
        values.push(&name).push(deleted_at).push(count(events)).push(count(messages));
    };
    RECORD_PROGRESS.write_exact(&mut tx.connection, Vec::from_iter(deletions.clone()), bind).await
}

async fn finish(tx: &mut Transaction<'_>, deletions: Deletions) -> Result<Vec<TenantName>, sqlx::Error> {
    let tenants = Vec::from_iter(lock(tx, &deletions).await?.into_keys());
    if tenants.is_empty() {
        return Ok(tenants);
    }
    resources::purge_tenants(tx, &tenants).await?;
    gates::begin_change(tx);
    for table in &SMALL_TABLES {
        table.write(&mut tx.connection, Vec::from_iter(&tenants), Values::bind_one).await?;
    }
    for sql in PREFIXED_TABLES {
        for tenant in &tenants {
            tx.connection.write(sql, values![format!("{tenant}."), format!("{tenant}0")]).await?;
        }
    }
    DELETE_TENANTS.write_exact(&mut tx.connection, Vec::from_iter(&tenants), Values::bind_one).await?;
    Ok(tenants)
}

impl FromColumns for Erasure {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(started_at, events, messages)| Self { started_at, events, messages })
    }
}

impl FromColumns for MessageRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (ordinal, id, tenant, state) = columns.next()?;
        Ok(Self { ordinal, id, tenant, state, finished_at: columns.next()? })
    }
}
