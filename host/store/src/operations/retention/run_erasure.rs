//! Erases chosen runs with everything that derives from them, when a caller asks for their data to be deleted.
//!
//! The unit is a chain with its descendants. A request only cancels the selected chains and lists them in the table
//! `erasure`. A background task on every host then repeatedly visits a page of their Events, and takes each Event
//! through as many of these stages as it can:
//!
//! 1. Its unfinished runs are cancelled by force, and whatever else derives from it is listed too.
//! 2. Its pending messages are cancelled. An attempt that is in flight is waited for.
//! 3. Its blobs are discarded, and its messages deleted once their shards have dropped them.
//! 4. It is replaced with a tombstone (see `queue::erased`), its `copies` in the journals of other runs are erased,
//!    and its empty ordering lanes are deleted.
//! 5. On SQLite, the WAL is emptied, which is the last place where its rows are.
//!
//! What *derives* from a run are its later executions, its children, the signals that it has sent or received, and the
//! runs that were skipped in its favour. A shard's owner must have read that a message has ended before the row goes. A
//! *tombstone* has keyed hashes of an Event, so that a provider's retry is still recognized as a duplicate.
//!
//! Invariants:
//! - The remaining rows are the only state, so an erasure can be interrupted at any point.
//! - A run is deleted only by a transaction that lists what derives from it, so nothing becomes unreachable.
//! - A row of `erasure` holds only IDs, and is deleted after the last row and object of its chain.

mod copies;
mod family;
mod report;

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::EventSummary;
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_sql::{Lock, SqlError, columns, query};

use self::family::{Chain, Member, Members};
use super::erasure::{MessageRow, paced};
use super::{events, lanes, messages, split};
use crate::catalog::blobs;
use crate::commit::transaction::Transaction;
use crate::flows::cancelled_chains::CancelMode;
use crate::flows::runs;
use crate::handles::Retention;
use crate::queue::dead_heads;
use crate::{EventFilter, Page, PageRequest, StoreError};

/// Maximum number of chains, Events or cancellations per transaction.
const PAGE_ROWS: usize = 128;
/// Maximum number of messages or blobs per transaction.
const DEPENDENT_ROWS: usize = 1_024;

const LISTED: &str =
    "SELECT chain_id, tenant, ancestry FROM erasure WHERE chain_id > :after ORDER BY chain_id LIMIT :limit";

const UNLIST: &str = "DELETE FROM erasure WHERE chain_id IN {batch}";

const IS_ERASING: &str = "SELECT EXISTS (SELECT 1 FROM erasure WHERE :tenant IS NULL OR tenant = :tenant)";

/// A discarded blob keeps its row until its object has been deleted. Any such blob of a tenant delays the end of its
/// erasures.
const HAS_DISCARDED_BLOB: &str = "
    SELECT tenant FROM stored_blob WHERE tenant = :tenant AND state = {blob_discarded} LIMIT 1 {union_all}";

const EVENT_OF_RUN: &str = "SELECT event_id FROM work_item WHERE id = :id AND (:tenant IS NULL OR tenant = :tenant)";

/// Selects an Event's unfinished messages, except those that are being sent (`publishing`). Cancelling one of those
/// would let the next message of an ordered queue start while its request is still in flight.
const PENDING_MESSAGES: &str = "
    SELECT ordinal, id FROM message {indexed_by:message_by_event}
    WHERE event_id = :id AND state < {message_published} AND state <> {message_publishing} LIMIT :limit {union_all}";

const MESSAGES: &str = "
    SELECT event_id, ordinal, id, tenant, state, created_at, finished_at, bytes FROM message {indexed_by:message_by_event}
    WHERE event_id = :id LIMIT :limit {union_all}";

/// Selects the runs to erase.
#[derive(Debug, Clone)]
pub enum ErasureSelector {
    /// A run, provided that it belongs to the tenant, if one is given.
    Run(Option<TenantName>, WorkItemId),
    /// The runs and signals that a search by key or tag finds. It names their tenant.
    Search(Box<EventFilter>),
}

/// Result of [`Retention::advance_erasures`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErasureRound {
    /// Nothing is being erased.
    Idle,
    /// All that is left waits for attempts, shard owners, the object store or a long read of SQLite.
    Waiting,
    /// Another round may do more at once.
    Progressed,
}

impl Retention<'_> {
    /// Cancels the selected runs, and lists them for [`Self::advance_erasures`].
    ///
    /// # Errors
    ///
    /// Fails if the database does, or this host lacks the key for the tombstones. Calling it again is safe.
    pub async fn begin_erasure(self, selector: &ErasureSelector) -> Result<(), StoreError> {
        self.erasure_key()?;
        let mut after = None;
        loop {
            let (page, _) = self.select(selector, after).await?;
            let members =
                Members::load(&mut self.store.read_connection().await?.connection(), page.items, Lock::None).await?;
            let chains = members.own_chains().into_iter().chain(members.derived_chains());
            self.list_and_stop(&members, chains.collect()).await?;
            self.store.erasures.notify_one();
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Waits until this host has begun an erasure.
    pub async fn erasure_begun(self) {
        self.store.erasures.notified().await;
    }

    /// Returns `true` if runs of `tenant`, or of any tenant, are being erased.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn is_erasing(self, tenant: Option<&TenantName>) -> Result<bool, StoreError> {
        let is_erasing = self.store.query_one(query!(IS_ERASING, tenant)).await?;
        // A power failure must not bring back what a caller has been told is gone.
        self.store.writer.wait_durable().await?;
        Ok(is_erasing)
    }

    /// Visits a page of the Events of every listed chain. Cancel safe.
    ///
    /// # Errors
    ///
    /// As for [`Self::begin_erasure`].
    pub async fn advance_erasures(self) -> Result<ErasureRound, StoreError> {
        let mut round = ErasureRound::Idle;
        let mut after = WorkItemId::from_bytes([0; 16]);
        loop {
            let chains: Vec<Chain> = self.store.query_all(query!(LISTED, after, limit = PAGE_ROWS)).await?;
            let Some(last) = chains.last() else { return Ok(round) };
            after = last.chain_id;
            let has_progressed = paced(&self.store.env, self.visit(chains)).await?;
            round = round.max(if has_progressed { ErasureRound::Progressed } else { ErasureRound::Waiting });
        }
    }

    fn erasure_key(self) -> Result<ErasureKey, StoreError> {
        let key = self.store.tenants().directory().erasure_key();
        key.ok_or_else(|| {
            StoreError::Rejected(
                "this host cannot erase runs without its encryption key: see `forebay doctor`".to_owned(),
            )
        })
    }

    /// Returns a page of the selected Events, with their summaries if a search has found them.
    ///
    /// The newest come first. Runs can be queued behind each other in an ordering lane, and cancelling an older one
    /// would let the next start before it is cancelled too.
    async fn select(
        self,
        selector: &ErasureSelector,
        after: Option<EventId>,
    ) -> Result<(Page<EventId, EventId>, Vec<EventSummary>), StoreError> {
        match selector {
            ErasureSelector::Run(tenant, id) => {
                let items = self.store.query_all(query!(EVENT_OF_RUN, id = *id, tenant = tenant.as_ref())).await?;
                Ok((Page { items, next: None }, Vec::new()))
            }
            ErasureSelector::Search(filter) => {
                let request = PageRequest { after, limit: PAGE_ROWS as u32 };
                let Page { items, next } = self.store.queries().list_events(filter, request).await?;
                Ok((Page { items: items.iter().map(|event| event.id).collect(), next }, items))
            }
        }
    }

    /// Advances the erasure of `chains` by one page of their Events. Returns `true` if anything has changed.
    async fn visit(self, mut chains: Vec<Chain>) -> Result<bool, StoreError> {
        let secret = self.erasure_key()?;
        let mut pooled = self.store.read_connection().await?;
        let found = family::events_of(&mut pooled.connection(), &chains, PAGE_ROWS / chains.len()).await?;
        let members =
            Members::load(&mut pooled.connection(), found.values().flatten().copied().collect(), Lock::None).await?;
        drop(pooled);
        let mut has_progressed = self.list_and_stop(&members, members.derived_chains()).await?;
        let sizes = members.events.iter().map(|event| (event.identity.id, event.weight())).collect();
        for ids in split(sizes, std::convert::identity) {
            let now = self.store.env.now();
            has_progressed |= self.store.write("erase_runs", move |tx| Box::pin(delete(tx, ids, secret, now))).await?;
        }
        // A chain for which this visit found Events is looked at again. Only the others can be complete.
        chains.retain(|chain| !found.contains_key(&chain.chain_id));
        Ok(self.finish(chains).await? || has_progressed)
    }

    /// Lists `chains`, and cancels them and the runs and messages of `members`. Returns `true` if there were messages.
    async fn list_and_stop(self, members: &Members, chains: BTreeSet<Chain>) -> Result<bool, StoreError> {
        let now = self.store.env.now();
        for page in Vec::from_iter(&chains).chunks(DEPENDENT_ROWS) {
            self.store.write_queries("list_erasures", page.iter().copied().map(Chain::list).collect()).await?;
        }
        // A finished run is cancelled too if it has a family, because that reaches the executions in which its flow has
        // continued, and its descendants.
        let mut ids =
            Vec::from_iter(members.runs().filter(|run| run.has_family || !run.state.is_terminal()).map(|run| run.id));
        ids.sort_unstable();
        // IDs sort by creation time, so this too cancels the newest first.
        for page in ids.rchunks(PAGE_ROWS) {
            self.store.runs().cancel(page.to_vec(), CancelMode::Force, now).await?;
        }
        let limit = DEPENDENT_ROWS / members.events.len().max(1);
        let lookups =
            Vec::from_iter(members.events.iter().map(|event| query!(PENDING_MESSAGES, id = event.identity.id, limit)));
        let pending: Vec<(i64, MessageId)> = self.store.query(lookups).await?.all(columns!(ordinal, id))?;
        for page in pending.chunks(PAGE_ROWS).map(Vec::from) {
            let ids = page.iter().map(|(_, id)| *id).collect();
            self.store.command("discard", ids, move |set| set.discard(&page, now)).await?;
        }
        Ok(!pending.is_empty())
    }

    /// Unlists chains that have no Event left, once their long journals, objects and copies in files are gone too.
    async fn finish(self, mut chains: Vec<Chain>) -> Result<bool, StoreError> {
        if chains.is_empty() {
            return Ok(false);
        }
        // Deleting a run with a long journal only lists its steps for deletion in pages. That list must be empty.
        if self.store.journals().purge(1).await? {
            return Ok(true);
        }
        let tenants = BTreeSet::from_iter(chains.iter().map(|chain| &chain.tenant));
        let lookups = Vec::from_iter(tenants.into_iter().map(|tenant| query!(HAS_DISCARDED_BLOB, tenant)));
        let with_objects: Vec<TenantName> = self.store.query_all(lookups).await?;
        chains.retain(|chain| !with_objects.contains(&chain.tenant));
        if chains.is_empty() || !self.store.writer.overwrite_deleted().await? {
            return Ok(false);
        }
        let deletes = chains.iter().map(|chain| query!(UNLIST, chain_id = chain.chain_id)).collect();
        self.store.write_queries("unlist_erasures", deletes).await?;
        Ok(true)
    }
}

/// Deletes what can be deleted of these Events. Returns `true` if that was anything.
async fn delete(
    tx: &mut Transaction<'_>,
    ids: Vec<EventId>,
    secret: ErasureKey,
    now: Timestamp,
) -> Result<bool, SqlError> {
    // Other requests share this transaction. A run that one of them has ended has yet to start its next execution and
    // to report to its parent. That is done now, so that the reads below see everything that derives from it.
    runs::apply(tx).await?;
    // Messages are read before runs, so that the run of every timer that is seen to have fired is seen too.
    let mut settled = settled_messages(tx, &ids, now).await?;
    // An operator's replay adds a run to an Event. It needs this lock, so none can appear before the deletion.
    let mut members = Members::load(&mut tx.connection, ids, Lock::Update).await?;
    // Each of the following checks drops the Events that cannot be deleted yet. First, those with an unfinished run, or
    // with a direct attempt, whose outcome needs the run's step.
    let in_flight =
        BTreeSet::<WorkItemId>::from_iter(tx.connection.query_all(query!(events::WITH_DIRECT_ATTEMPTS)).await?);
    members.events.retain(|event| event.runs.iter().all(|run| run.state.is_terminal() && !in_flight.contains(&run.id)));
    let with_steps = Vec::from_iter(members.runs().filter(|run| run.has_steps).map(|run| run.id));
    let limit = DEPENDENT_ROWS.div_ceil(with_steps.len().max(1));
    // A run that had blobs may have more, so its Event stays until a later visit.
    let had_blobs = BTreeSet::from_iter(blobs::erase_of_runs(tx, with_steps, limit).await?);
    members.events.retain(|event| !event.runs.iter().any(|run| had_blobs.contains(&run.id)));
    tx.connection.buffer(members.derived_chains().iter().map(Chain::list));
    // A failed run may still block its ordering lanes, and must release them before it is deleted.
    let dead_heads = members.runs().filter(|run| run.state == WorkState::Dead && !run.lanes.is_empty());
    dead_heads::leave_lanes(tx, dead_heads.map(|run| (run.ordinal, run.lanes)).collect()).await?;

    // Only as many messages as fit into one transaction are deleted. An Event that has any left stays.
    let sizes = members.events.iter().flat_map(|event| settled.remove(&event.identity.id)).flatten().collect();
    let ordinals = split(sizes, std::convert::identity).into_iter().next().unwrap_or_default();
    let deleted = messages::erase(tx, ordinals).await?;
    let lookups =
        Vec::from_iter(members.events.iter().map(|event| query!(events::HAVE_MESSAGES, id = event.identity.id)));
    let with_messages = BTreeSet::<EventId>::from_iter(tx.connection.query_all(lookups).await?);
    members.events.retain(|event| !with_messages.contains(&event.identity.id));
    bury(tx, &members.events, &secret, now).await?;
    Ok(!had_blobs.is_empty() || deleted.messages > 0 || !members.events.is_empty())
}

/// Returns the ordinals and sizes of some of each Event's *settled* messages: those that ended long enough ago for the
/// owner of their shard to have dropped them from its index.
async fn settled_messages(
    tx: &mut Transaction<'_>,
    ids: &[EventId],
    now: Timestamp,
) -> Result<BTreeMap<EventId, Vec<(i64, u64)>>, SqlError> {
    let limit = DEPENDENT_ROWS / ids.len();
    let rows = tx.connection.query(ids.iter().map(|&id| query!(MESSAGES, id, limit))).await?;
    let mut settled = BTreeMap::<_, Vec<_>>::new();
    for (event, message, bytes) in rows.all::<(EventId, MessageRow, u64)>(columns!(event_id, message, bytes))? {
        if message.is_settled(tx.time(now).now) {
            settled.entry(event).or_default().push((message.ordinal, bytes));
        }
    }
    Ok(settled)
}

/// Replaces locked Events, which have no messages, with their tombstones.
async fn bury(
    tx: &mut Transaction<'_>,
    members: &[Member],
    secret: &ErasureKey,
    now: Timestamp,
) -> Result<(), SqlError> {
    // On SQLite, this keeps the ordinals of the deleted rows from being allocated again.
    tx.sequences.persist(&mut tx.connection);
    tx.connection.buffer(members.iter().map(|event| event.identity.bury(secret, now)));
    copies::erase_of(tx, members).await?;
    events::erase(tx, members.iter().map(|event| event.ordinal).collect()).await?;
    // The row of an ordering lane has the source's key, which may identify the subject, so it must not stay behind.
    let keys = members.iter().flat_map(|Member { ordering, identity, accounts, .. }| {
        ordering.lanes(&identity.tenant, &identity.pack, &accounts.lane_scope())
    });
    let lookups = Vec::from_iter(BTreeSet::from_iter(keys).iter().map(|key| key.select(Lock::None)));
    let ids = tx.connection.query(lookups).await?.all(|row| row.get("id"))?;
    lanes::delete_empty(tx, ids).await.map(drop)
}
