//! Decides whether finished WorkItems may be deleted, and deletes them. `events` and `messages` call this for the
//! WorkItems that go with an Event or a fired timer.
//!
//! A WorkItem can be past its retention period and still be needed. It may be part of a chain, whose first WorkItem has
//! the run's ID and whose latest has its status. Or it may be part of a family, in which a parent and its children
//! refer to each other. A run's descendants are one range of an index, because each WorkItem stores its ancestry.
//! [`needed`] builds the queries for these cases.
//!
//! A chain grows in two ways. A flow can continue in a successor, which has a new Event, and an operator can replay a
//! failed (`dead`) WorkItem, which reuses the Event. The comments below call each of these WorkItems a run.
//!
//! An ended chain is deleted in up to three passes: the runs in between, the latest, and then the first. The API does
//! not find a chain without its latest run, because the first alone would suggest that it has succeeded.

use std::ops::Range;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::names::TenantName;
use forebay_core::model::retention::{RetentionCutoffs, WorkItemRetentionInfo};
use forebay_core::model::storage::Usage;
use forebay_core::model::tags::Tags;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState, WorkType};
use forebay_sql::{Query, Row, SqlError, from_row, query};

use crate::commit::transaction::{Scope, Transaction};
use crate::flows::disposal::{self, Disposal};
use crate::queue::tags;

pub(super) const BY_ORDINAL: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, ancestry, chain_id, is_continued, tags, journal_pruned,
        journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON ordinal = :ordinal FOR UPDATE OF work_item";

/// Selects an Event's replays, and the WorkItems of its fired timers. A timer's WorkItem *applies* its action.
pub(super) const BY_EVENT: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, ancestry, chain_id, is_continued, tags, journal_pruned,
        journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON replay_event = :event FOR UPDATE OF work_item";

/// Selects the WorkItem that a timer's message has started, without its replays.
pub(super) const BY_ACTION: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, ancestry, chain_id, is_continued, tags, journal_pruned,
        journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON handoff_action = :message FOR UPDATE OF work_item";

/// Selects the replays of a WorkItem. The "parent" here is the replayed item, and not the parent of a child run.
pub(super) const BY_PARENT: &str = "
    SELECT ordinal, id, pack, work_type, generation, state, finished_at, replayed_at, source_lane_id, route_lane_id,
        conclusion, replay_event, action, tenant, ancestry, chain_id, is_continued, tags, journal_pruned,
        journal_bytes + input_bytes AS bytes
    FROM {batch} {join} work_item ON replay_of = :parent FOR UPDATE OF work_item";

/// Selects the finished runs that others still need:
///
/// 1. The first run of a chain that has later runs. It has the chain's ID and start key.
/// 2. The first and last runs of a child. Without them, a replay of its parent would start the child again. A
///    topmost parent that has succeeded and expired is the exception: it stays only for some other descendant, which must
///    not keep all its siblings, and its replay needs `allow_repeats`.
/// 3. A signal whose receiver is not done. It shows that a callback URL has been used.
/// 4. The latest run of a chain, which has its status, while an earlier one stays. The runs in between therefore go first,
///    then the latest, and then the first. The message of a timer stays for its run, and so must not keep that run's chain.
/// 5. A run whose Event is in the batch of another, whose replay would need it.
///
/// A *start key* is the idempotency key with which a run was started, and `allow_repeats` is an operator's consent that
/// a replay may repeat writes. A callback URL sends a signal, and must work only once.
///
/// The conditions follow this order. Runs with the same `event_id` do not keep each other, because they are
/// deleted together. Only the journals of successful runs are pruned, so `journal_pruned` stands for success. The work
/// type `connector_event` excludes the runs of timers.
const NEEDED: &str = "
    SELECT run.id FROM {batch} {join} work_item AS run {index:work_item_id} ON run.id = :id
    WHERE (SELECT later.ordinal FROM work_item AS later {index:work_item_chain}
            WHERE later.chain_id = run.id AND later.event_id <> run.event_id
            ORDER BY later.chain_id, later.is_continued LIMIT 1) IS NOT NULL
        OR ((run.chain_id IS NULL OR run.is_continued = 0)
            AND (SELECT parent.ordinal FROM work_item AS parent WHERE parent.id = run.parent_id
                AND NOT (parent.journal_pruned = 1 AND parent.finished_at < :cutoff AND parent.parent_id IS NULL
                    AND parent.chain_id IS NULL AND parent.is_continued = 0 AND parent.replayed_at IS NULL)) IS NOT NULL)
        OR (SELECT receiver.state FROM signal_event {join} work_item AS receiver ON receiver.id = signal_event.consumed_by
            WHERE signal_event.event_id = run.event_id) <> {done}
        OR (run.is_continued = 0 AND (run.state <> {dead} OR run.replayed_at IS NULL)
            AND (SELECT first_run.ordinal FROM work_item AS first_run
                WHERE first_run.id = run.chain_id AND first_run.event_id <> run.event_id
                    AND ((SELECT earlier.ordinal FROM work_item AS earlier {index:work_item_chain}
                            WHERE earlier.chain_id = first_run.id AND earlier.is_continued = 1
                                AND earlier.event_id <> first_run.event_id
                            ORDER BY earlier.chain_id, earlier.is_continued LIMIT 1) IS NOT NULL
                        OR (first_run.work_type = {connector_event}
                            AND (SELECT message.ordinal FROM message {indexed_by:message_by_event}
                                WHERE message.event_id = first_run.event_id LIMIT 1) IS NOT NULL))) IS NOT NULL)
    OR (run.is_collected = 1 AND
    (SELECT collector.ordinal FROM work_item AS collector WHERE collector.id = run.superseded_by) IS NOT NULL)";

/// Selects a run whose chain has a descendant that is unfinished, or within its own period or that of a message. An erasure
/// finds such a descendant only by the chain's keys and tags. MySQL uses a range of an index only if its bounds are constants.
///
/// A failed descendant that still has a lane ID blocks an ordering lane, and so is kept whatever its age.
const HAS_KEPT_DESCENDANT: &str = "
    SELECT :id AS id FROM work_item {indexed_by:work_item_ancestry} WHERE ancestry >= :start AND ancestry < :end
        AND (state < {done}
            OR finished_at >= CASE WHEN state = {dead} AND replayed_at IS NULL THEN :failed ELSE :events END
            OR (state = {dead} AND coalesce(source_lane_id, route_lane_id) IS NOT NULL)
            OR (SELECT message.ordinal FROM message {indexed_by:message_by_event} WHERE message.event_id = work_item.event_id
                AND (message.finished_at IS NULL OR message.state = {message_dead} OR message.finished_at >= :messages)
                LIMIT 1) IS NOT NULL)
    ORDER BY ancestry LIMIT 1 {union_all}";

/// The WorkItem columns that retention needs.
pub(super) struct Item {
    pub(super) ordinal: i64,
    pub(super) id: WorkItemId,
    /// Counter scope and final state, or `None` if the row has an unknown type or state.
    details: Option<(Scope, WorkItemRetentionInfo)>,
    conclusion: Conclusion,
    /// The Event's ordinal, if this item is a replay or applies an action.
    pub(super) replay_event: Option<i64>,
    /// Ordinal of the action message that this item applies.
    pub(super) action: Option<i64>,
    tenant: TenantName,
    /// Size of its journal, input and reads.
    bytes: u64,
    ancestry: Option<Ancestry>,
    /// The first run of its chain, unless it is that itself.
    chain_id: Option<WorkItemId>,
    is_continued: bool,
    tags: Option<Tags>,
    journal_pruned: bool,
}

impl Item {
    /// Returns `true` if the item's retention period has passed.
    pub(super) fn is_deletable(&self, cutoffs: &RetentionCutoffs) -> bool {
        self.details.as_ref().is_some_and(|(_, status)| cutoffs.can_delete_work_item(*status))
    }

    /// Returns `true` if it is the placeholder of a signal.
    pub(super) fn is_signal(&self) -> bool {
        self.conclusion == Conclusion::Signal
    }

    /// Returns `true` if no successor or replay follows it in its chain.
    fn is_latest(&self) -> bool {
        let is_replaced = |status: &WorkItemRetentionInfo| status.state == WorkState::Dead && status.is_replayed;
        !self.is_continued && !self.details.as_ref().is_some_and(|(_, status)| is_replaced(status))
    }
}

/// Returns the size that the deletion of `items` adds to a transaction.
pub(super) fn weight(items: &[Item]) -> u64 {
    items.iter().map(|item| disposal::weight(item.bytes)).sum()
}

from_row!(|row| Item {
    ordinal,
    id,
    details: decode_details(row)?,
    conclusion,
    replay_event,
    action,
    tenant,
    bytes,
    ancestry,
    chain_id,
    is_continued,
    tags,
    journal_pruned
});

fn decode_details(row: &Row) -> Result<Option<(Scope, WorkItemRetentionInfo)>, SqlError> {
    // Never delete a WorkItem written by another program.
    let (Ok(scope), Ok(state)) = (row.read(), row.get("state")) else { return Ok(None) };
    let is_set = |column| row.get::<Option<i64>>(column).map(|value| value.is_some());
    let status = WorkItemRetentionInfo {
        state,
        finished_at: row.get("finished_at")?,
        is_replayed: is_set("replayed_at")?,
        is_in_lane: is_set("source_lane_id")? || is_set("route_lane_id")?,
    };
    Ok(Some((scope, status)))
}

/// Selects the IDs of those `items` that other runs still need.
pub(super) fn needed(items: Vec<&Item>, cutoffs: &RetentionCutoffs) -> Vec<Query> {
    let RetentionCutoffs { events, messages, failed, .. } = *cutoffs;
    // Without a period, failed runs are kept forever, which a cutoff at time 0 expresses.
    let failed = failed.unwrap_or(Timestamp::from_millis(0));
    let mut lookups = Vec::from_iter(items.iter().map(|item| query!(NEEDED, id = item.id, cutoff = events)));
    for item in items {
        // A chain's first and latest runs stay for its descendants. The lookup is saved for a first run that never had
        // steps: only steps start children, so it has none unless its replay has started them.
        let is_replayed = item.details.as_ref().is_some_and(|(_, status)| status.is_replayed);
        let chain = match item.chain_id {
            None if item.bytes > 0 || item.journal_pruned || is_replayed => item.id,
            // The latest run has the status and all the tags of its chain.
            Some(chain) if item.is_latest() => chain,
            _ => continue,
        };
        let Range { start, end } = item.ancestry.clone().unwrap_or_default().below(chain).key_range();
        lookups.push(query!(HAS_KEPT_DESCENDANT, id = item.id, start, end, events, messages, failed));
    }
    lookups
}

/// Deletes locked WorkItems with their journals and reads. Returns the number of WorkItems deleted.
pub(super) async fn remove(tx: &mut Transaction<'_>, mut items: Vec<Item>) -> Result<u64, SqlError> {
    items.sort_unstable_by_key(|item| item.ordinal);
    for item in &items {
        let Some((scope, status)) = &item.details else { continue };
        // The counters of runs by state, and the usage that the tenant's quota limits, must match the stored rows.
        tx.uncount_work_item(scope, status.state, item.conclusion);
        if item.is_continued && scope.work_type == WorkType::ConnectorEvent {
            tx.count_replaced(&scope.pack, WorkState::Done, -1);
        }
        if status.state == WorkState::Dead && status.is_replayed {
            tx.count_replaced(&scope.pack, WorkState::Dead, -1);
        }
        tx.usage.add(&item.tenant, -Usage::row(item.bytes));
        if let Some(stored) = &item.tags {
            tx.usage.add(&item.tenant, -tags::usage(stored));
            tx.connection.buffer(query!(tags::DELETE, work_item_id = item.id));
        }
    }
    let journals = items.iter().map(|item| Disposal { id: item.id, bytes: item.bytes, kept_step: None });
    disposal::delete(tx, journals.collect()).await?;
    let ordinals = || items.iter().map(|item| item.ordinal);
    let connection = &mut tx.connection;
    connection.buffer(ordinals().map(|ordinal| query!("DELETE FROM work_item_read WHERE ordinal IN {batch}", ordinal)));
    let continued = items.iter().filter(|item| item.is_continued).map(|item| item.ordinal);
    connection.buffer(continued.map(|ordinal| query!("DELETE FROM continuation WHERE ordinal IN {batch}", ordinal)));
    let deletes = ordinals().map(|ordinal| query!("DELETE FROM work_item WHERE ordinal IN {batch}", ordinal));
    connection.buffer_exact(deletes);
    Ok(items.len() as u64)
}
