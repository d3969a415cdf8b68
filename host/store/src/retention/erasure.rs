//! Erases the data of deleted namespaces, one page per transaction (TEN-6).
//!
//! A deleted namespace accepts no new input (see `transaction::authority`). Each stage then removes the only source of
//! new rows for the later ones:
//!
//! 1. Events and their WorkItems. A running flow loses its lease, and so emits nothing.
//! 2. Messages. Live ones are first cancelled, so that the feed removes them from the shard indexes.
//! 3. Lanes and source state.
//! 4. The small tables, the resources and the namespace itself, atomically.
//!
//! Invariants:
//! - The remaining rows are the only state, so any host can resume an erasure at any point.
//! - Every page locks the namespace's row and checks that it is still the same deletion. A host that was frozen
//!   therefore cannot touch a new tenant of the same name.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::model::flow::SourceId;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::Namespace;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};

use super::{DeletedRows, events, messages};
use crate::engine::connection::database_now;
use crate::engine::dialect::Lock;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::flows::state;
use crate::messages::transitions::Discard;
use crate::transaction::Transaction;
use crate::{Store, StoreError, resources};

/// Maximum number of Events, messages, lanes, states or namespaces per transaction.
const PAGE_ROWS: usize = 128;
/// Messages per page of the scan. An index by namespace would slow down every message for the sake of a rare operation.
const SCAN_ROWS: u32 = 4_096;
/// Time that shard owners get to read a message's last change. One that takes longer has to rebuild its index.
const FEED_DELAY: Duration = Duration::from_secs(3);

const DELETIONS: &str = "SELECT namespace.name, deleted_at, erased_events, erased_messages FROM requested \
    {join} namespace ON namespace.name = requested.name AND deleted_at IS NOT NULL";
static SELECT_DELETIONS: Statement = Statement::select("(name)", DELETIONS);
static LOCK_DELETIONS: Statement = Statement::lock("(name)", DELETIONS, Lock::Update);
const RECORD_PROGRESS: &str = "UPDATE namespace SET erased_events = erased_events + ?, \
    erased_messages = erased_messages + ? WHERE name = ? AND deleted_at = ?";

const EVENTS_SQLITE: &str = "SELECT ordinal FROM event WHERE namespace = ? ORDER BY ordinal DESC {limit}";
const EVENTS_SERVER: &str = "SELECT ordinal FROM event WHERE namespace = ? ORDER BY route, delivery_key {limit}";
const MESSAGES: &str =
    "SELECT ordinal, id, namespace, state, finished_at FROM message WHERE ordinal < ? ORDER BY ordinal DESC {limit}";
const LANES: &str = "SELECT id FROM lane WHERE namespace = ? {limit}";
const STATES: &str = "SELECT namespace, pack, source_key FROM source_state WHERE namespace = ? {limit}";
static DELETE_LANES: Statement = Statement::delete("lane", "id");

/// Tables with few rows per namespace.
static SMALL_TABLES: [Statement; 5] = [
    Statement::delete("destination_gate", "namespace"),
    Statement::delete("incident", "namespace"),
    Statement::delete("schedule_tick", "namespace"),
    Statement::delete("send_counter", "namespace"),
    Statement::delete("service_window", "namespace"),
];
/// Tables with keys of the form `NAMESPACE.…` or `NAMESPACE/…`. Both sort between `NAMESPACE.` and `NAMESPACE0`.
const PREFIXED_TABLES: [&str; 2] = [
    "DELETE FROM destination_gate WHERE destination > ? AND destination < ?",
    "DELETE FROM rate_bucket WHERE id > ? AND id < ?",
];
static DELETE_NAMESPACES: Statement = Statement::delete("namespace", "name");

/// Progress of a namespace's erasure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErasureProgress {
    /// Time at which the namespace was deleted.
    pub started_at: Timestamp,
    /// Number of Events erased so far.
    pub events: u64,
    /// Number of messages erased so far.
    pub messages: u64,
}

/// A namespace and the time of its deletion.
type Deletion = (Namespace, Timestamp);

#[derive(Clone)]
enum Page {
    Events,
    Messages(Vec<i64>),
    Sources,
}

struct MessageRow {
    ordinal: i64,
    id: MessageId,
    namespace: Namespace,
    state: MessageState,
    finished_at: Option<Timestamp>,
}

impl Store {
    /// Returns the progress of those `namespaces` that are being erased.
    pub async fn erasures(&self, namespaces: &[Namespace]) -> Result<BTreeMap<Namespace, ErasureProgress>, StoreError> {
        let (mut reader, names) = (self.reader().await?, Vec::from_iter(namespaces));
        let rows: Vec<(Namespace, ErasureProgress)> =
            SELECT_DELETIONS.fetch(&mut reader.connection(), names, Values::bind_one, FromColumns::read).await?;
        Ok(rows.into_iter().collect())
    }

    /// Makes one pass over those `namespaces` that are deleted, and returns the ones that are now gone. The others need
    /// another pass in a few seconds. Cancel safe.
    ///
    /// On a server, the caller must first let all transactions end that began before the deletion.
    pub async fn erase(&self, namespaces: &[Namespace], env: &Env) -> Result<Vec<Namespace>, StoreError> {
        let erasures = self.erasures(namespaces).await?;
        let mut deletions: Vec<Deletion> =
            erasures.into_iter().map(|(name, erasure)| (name, erasure.started_at)).collect();
        for deletion in &deletions {
            while self.erase_page(deletion, Page::Events, env).await? >= PAGE_ROWS {}
        }
        self.erase_messages(&mut deletions, env).await?;
        let mut erased = Vec::new();
        for batch in deletions.chunks(PAGE_ROWS) {
            for deletion in batch {
                while self.erase_page(deletion, Page::Sources, env).await? >= PAGE_ROWS {}
            }
            erased.extend(self.write(batch.to_vec(), |tx, batch| Box::pin(finish(tx, batch))).await?);
        }
        Ok(erased)
    }

    /// Scans all messages once, and drops the `deletions` that still have some.
    async fn erase_messages(&self, deletions: &mut Vec<Deletion>, env: &Env) -> Result<(), StoreError> {
        let all = BTreeMap::from_iter(deletions.clone());
        let mut cursor = (!all.is_empty()).then_some(i64::MAX);
        while let Some(before) = cursor {
            let (mut rows, now) = paced(env, self.scan_messages(before, env.now())).await?;
            cursor = rows.get(SCAN_ROWS as usize - 1).map(|row| row.ordinal);
            rows.retain(|row| all.contains_key(&row.namespace));
            rows.sort_unstable_by(|a, b| (&a.namespace, a.ordinal).cmp(&(&b.namespace, b.ordinal)));
            let groups: Vec<&[MessageRow]> =
                rows.chunk_by(|a, b| a.namespace == b.namespace).flat_map(|rows| rows.chunks(PAGE_ROWS)).collect();
            for rows in groups {
                let deletion = (rows[0].namespace.clone(), all[&rows[0].namespace]);
                if self.erase_or_discard(&deletion, rows, now, env).await? < rows.len() {
                    deletions.retain(|other| *other != deletion);
                }
            }
        }
        Ok(())
    }

    /// Returns a page of all namespaces' messages, and the time on the store's clock.
    async fn scan_messages(&self, before: i64, now: Timestamp) -> Result<(Vec<MessageRow>, Timestamp), StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let rows = connection.read_all(MESSAGES, values![before, SCAN_ROWS]).await?;
        Ok((rows, database_now(&mut connection, self.lease_clock).await?.unwrap_or(now)))
    }

    /// Cancels the live messages among `rows`, and deletes those whose end the feed has delivered. Returns how many.
    async fn erase_or_discard(
        &self,
        deletion: &Deletion,
        rows: &[MessageRow],
        now: Timestamp,
        env: &Env,
    ) -> Result<usize, StoreError> {
        let (mut live, mut settled) = (Vec::new(), Vec::new());
        for row in rows {
            if !row.state.is_terminal() {
                live.push((row.ordinal, row.id));
            } else if row.finished_at.is_none_or(|at| now.since(at).max(at.since(now)) >= FEED_DELAY) {
                settled.push(row.ordinal);
            }
        }
        if !live.is_empty() {
            // If the deletion is still in progress after the scan, the rows cannot be those of a new tenant.
            let current = self.erasures(std::slice::from_ref(&deletion.0)).await?.remove(&deletion.0);
            if current.is_some_and(|erasure| erasure.started_at == deletion.1) {
                paced(env, self.discard(Discard { messages: live, now: env.now() })).await?;
            }
        }
        if settled.is_empty() { Ok(0) } else { self.erase_page(deletion, Page::Messages(settled), env).await }
    }

    async fn erase_page(&self, deletion: &Deletion, page: Page, env: &Env) -> Result<usize, StoreError> {
        paced(env, self.write((deletion.clone(), page), |tx, (deletion, page)| Box::pin(delete(tx, deletion, page))))
            .await
    }
}

/// Pauses for as long as `work` took, so that erasure slows down when the store is busy.
async fn paced<T>(env: &Env, work: impl Future<Output = T>) -> T {
    let started_at = env.clock.monotonic();
    let output = work.await;
    env::sleep(env.clock.monotonic().saturating_sub(started_at)).await;
    output
}

/// Locks and returns the namespaces whose deletion is still in progress.
async fn lock(tx: &mut Transaction<'_>, deletions: &[Deletion]) -> Result<Vec<Namespace>, sqlx::Error> {
    let names = deletions.iter().map(|(name, _)| name).collect();
    let mut rows: Vec<(Namespace, ErasureProgress)> =
        LOCK_DELETIONS.fetch(&mut tx.connection, names, Values::bind_one, FromColumns::read).await?;
    rows.retain(|(name, erasure)| deletions.contains(&(name.clone(), erasure.started_at)));
    Ok(rows.into_iter().map(|(name, _)| name).collect())
}

/// Deletes a page and returns its size.
async fn delete(tx: &mut Transaction<'_>, deletion: Deletion, page: Page) -> Result<usize, sqlx::Error> {
    let Some(namespace) = lock(tx, std::slice::from_ref(&deletion)).await?.pop() else { return Ok(0) };
    let first_page = || values![&namespace, PAGE_ROWS as u64];
    let (rows, deleted) = match page {
        Page::Events => {
            let sql = tx.connection.engine().pick(EVENTS_SQLITE, EVENTS_SERVER);
            let ordinals: Vec<i64> = tx.connection.read_all(sql, first_page()).await?;
            (ordinals.len(), events::erase(tx, ordinals).await?)
        }
        Page::Messages(ordinals) => {
            let deleted = messages::erase(tx, ordinals).await?;
            (usize::try_from(deleted.messages).unwrap_or(PAGE_ROWS), deleted)
        }
        Page::Sources => {
            let lanes: Vec<i64> = tx.connection.read_all(LANES, first_page()).await?;
            let states: Vec<SourceId> = tx.connection.read_all(STATES, first_page()).await?;
            let (rows, states) = (lanes.len().max(states.len()), states.into_iter().map(|id| (id, None)).collect());
            DELETE_LANES.write(&mut tx.connection, lanes, Values::bind_one).await?;
            state::write(tx, states).await?;
            (rows, DeletedRows::default())
        }
    };
    if rows > 0 {
        tx.sequences.persist(&mut tx.connection).await?;
        let progress = values![deleted.events, deleted.messages, &namespace, deletion.1];
        tx.connection.write_expecting(RECORD_PROGRESS, progress, 1).await?;
    }
    Ok(rows)
}

async fn finish(tx: &mut Transaction<'_>, deletions: Vec<Deletion>) -> Result<Vec<Namespace>, sqlx::Error> {
    let namespaces = lock(tx, &deletions).await?;
    if namespaces.is_empty() {
        return Ok(namespaces);
    }
    resources::purge_namespaces(tx, &namespaces).await?;
    for table in &SMALL_TABLES {
        table.write(&mut tx.connection, Vec::from_iter(&namespaces), Values::bind_one).await?;
    }
    for sql in PREFIXED_TABLES {
        for namespace in &namespaces {
            tx.connection.write(sql, values![format!("{namespace}."), format!("{namespace}0")]).await?;
        }
    }
    DELETE_NAMESPACES.write_exact(&mut tx.connection, Vec::from_iter(&namespaces), Values::bind_one).await?;
    tx.gates_changed = true;
    Ok(namespaces)
}

impl FromColumns for ErasureProgress {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        columns.next().map(|(started_at, events, messages)| Self { started_at, events, messages })
    }
}

impl FromColumns for MessageRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (ordinal, id, namespace, state) = columns.next()?;
        Ok(Self { ordinal, id, namespace, state, finished_at: columns.next()? })
    }
}
