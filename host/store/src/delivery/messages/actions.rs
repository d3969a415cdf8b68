//! Actions: the messages that carry a flow's timers. They are addressed to the pack itself instead of a destination.
//!
//! An action waits in a shard like any other message. When it is due, it is *handed off*: `transitions` marks it as
//! terminal and calls [`hand_off`], which creates the WorkItem that runs the timer's flow. The executor then loads the
//! action as that run's input. The run belongs to the same Event as the run that has set the timer.
//!
//! Invariants:
//! - The message becomes terminal in the same transaction that creates its WorkItem. A handoff is therefore never
//!   uncertain and can always be retried.
//! - An action is handed off as exactly one WorkItem. The compare-and-swap on the message ensures this, backed by a
//!   unique index.
//! - An action has the generation that emitted it, until an activation or a drain moves it.
//! - Its WorkItem joins the ordering lane of its Event's source, where no later event can supersede it.

use std::collections::{BTreeMap, HashMap};

use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::Owner;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::lineage::Ancestry;
use forebay_core::model::message::DueAction;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkType;
use forebay_sql::{SqlError, columns, from_row, query, row_struct};
use sha2::{Digest, Sha256};

use super::bodies;
use crate::StoreError;
use crate::catalog::connections;
use crate::commit::transaction::{Scope, Transaction};
use crate::flows::timers;
use crate::handles::Messages;
use crate::queue::create::{EventOrdering, NewRun, Origin, create_runs};
use crate::queue::lane::Lanes;

row_struct! {
    /// The action columns needed to create its WorkItem.
    struct ActionRow {
        ordinal: i64,
        id: MessageId,
        /// The message's own generation, which increases whenever it is scheduled anew. It is unrelated to the pack's.
        generation: u32,
        event_id: EventId,
        tenant: TenantName,
        pack: PackName,
        pack_generation: GenerationNumber,
        event_ordinal: i64,
        queue_class: QueueClass,
        ordering: EventOrdering,
        /// The stamp of the emitting run.
        accounts: AccountStamp,
        current_accounts: Accounts,
        due_at: Timestamp,
        /// The runs from which the timer descends, from the root down. Cancelling one of them also cancels the new run.
        /// `None` if its timer has been replaced or cancelled.
        ancestry: Option<Ancestry>,
        /// For this many of the first ancestors, the timer helps to undo their work, so only a forced cancellation of
        /// them stops it.
        shielded_depth: Option<u32>,
        /// The number of ancestors that the new run keeps. Timers can set each other without end, so the list is cut.
        run_depth: Option<u32>,
    }
}

/// The WorkItem inherits the queue class of the emitting WorkItem.
///
/// `receipt` (the stored webhook) and `original` (the Event's first WorkItem) supply the columns of `{event_ordering}`,
/// which decide the ordering lane.
const LOAD: &str = "
    SELECT message.ordinal, message.id, message.generation, message.event_id, message.tenant,
        message.action_pack AS pack, message.action_generation AS pack_generation, message.queue_class, message.due_at,
        event.ordinal AS event_ordinal, timer.ancestry, timer.shielded_depth, timer.run_depth, payload.accounts,
        (SELECT current_accounts FROM tenant WHERE tenant.name = message.tenant) AS current_accounts, {event_ordering}
    FROM {batch} {join} message ON message.ordinal = :ordinal
    {join} message_payload AS payload ON payload.ordinal = message.ordinal
    {join} event ON event.id = message.event_id
    LEFT JOIN timer {index:timer_message} ON timer.message_id = message.id
    LEFT JOIN receipt ON receipt.ordinal = event.receipt
    LEFT JOIN work_item AS original ON original.ordinal = {original_item}";

const INPUTS: &str = "
    SELECT work_item.id AS work_item_id, message.id, message.action AS name, message.due_at, payload.codec, payload.body
    FROM {batch} {join} work_item ON work_item.id = :id
    {join} message ON message.ordinal = work_item.action
    {join} message_payload AS payload ON payload.ordinal = message.ordinal";

const SIZES: &str = "
    SELECT work_item.id, message.bytes
    FROM {batch} {join} work_item ON work_item.id = :id {join} message ON message.ordinal = work_item.action";

from_row!(|row| DueAction { id, name, body: bodies::first_part(row)?, due_at });

impl Messages<'_> {
    /// Loads the action that each WorkItem applies. Missing actions are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn load_actions(self, ids: &[WorkItemId]) -> Result<HashMap<WorkItemId, DueAction>, StoreError> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }
        let mut pooled = self.store.read_connection().await?;
        let rows = pooled.connection().query(ids.iter().map(|&id| query!(INPUTS, id))).await?;
        let mut actions: Vec<(WorkItemId, DueAction)> = rows.all(columns!(work_item_id, action))?;
        for (_, action) in &mut actions {
            bodies::complete(&mut pooled.connection(), action.id, &mut action.body).await?;
        }
        Ok(actions.into_iter().collect())
    }

    /// Returns the size in bytes of each WorkItem's action without reading its body. Missing actions are omitted.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn action_sizes(self, ids: &[WorkItemId]) -> Result<HashMap<WorkItemId, u64>, StoreError> {
        let rows = self.store.query(ids.iter().map(|&id| query!(SIZES, id))).await?;
        Ok(rows.all(columns!(id, bytes))?.into_iter().collect())
    }
}

/// Creates the WorkItems for actions that have just been handed off, given the time of each handoff by ordinal. They
/// join their ordering lanes in due order.
pub(crate) async fn hand_off(
    tx: &mut Transaction<'_>,
    handoff_times: BTreeMap<i64, Timestamp>,
) -> Result<(), SqlError> {
    if handoff_times.is_empty() {
        return Ok(());
    }
    // Only its tenant's erasure deletes the Event of a pending action, which then gets no run.
    let mut actions: Vec<ActionRow> =
        tx.connection.query_all(handoff_times.keys().map(|&ordinal| query!(LOAD, ordinal))).await?;
    actions.sort_unstable_by_key(|action| (action.due_at, action.ordinal));
    let ended = connections::find_ended(tx, actions.iter().filter_map(ActionRow::owner).collect()).await?;
    let mut fired = Vec::new();
    let mut cancelled = Vec::new();
    for action in &actions {
        if action.owner().is_some_and(|owner| ended.contains(&owner)) {
            // The run of a cancelled timer ends as ignored.
            cancelled.push(query!(timers::DELETE_BY_MESSAGE, message_id = action.id));
        } else {
            // This clears the timer's ancestry, because a cancellation must from now on find its run instead.
            fired.push(query!(timers::MARK_FIRED, message_id = action.id));
        }
    }
    let mut runs = Vec::with_capacity(actions.len());
    for action in actions {
        let at = handoff_times[&action.ordinal];
        runs.push(action.into_run(at));
    }
    create_runs(tx, Lanes::default(), runs).await?;
    // The timers are written after the ordering lanes are locked, which is the lock order of a run that replaces a
    // timer.
    tx.connection.buffer(fired);
    tx.connection.buffer(cancelled);
    Ok(())
}

impl ActionRow {
    fn owner(&self) -> Option<(TenantName, Owner)> {
        self.accounts.owner.clone().map(|owner| (self.tenant.clone(), owner))
    }

    fn into_run(self, at: Timestamp) -> NewRun {
        let depth = self.run_depth.unwrap_or(0);
        NewRun {
            id: self.work_item_id(at),
            event_id: self.event_id,
            event_ordinal: self.event_ordinal,
            tenant: self.tenant,
            scope: Scope {
                pack: self.pack,
                work_type: WorkType::WorkflowActionApply,
                generation: self.pack_generation,
            },
            queue_class: self.queue_class,
            ordering: self.ordering,
            origin: Origin::Timer {
                action: self.ordinal,
                ancestry: self.ancestry.and_then(|ancestry| ancestry.truncated(depth)),
                shielded_depth: self.shielded_depth.unwrap_or(0).min(depth),
            },
            accounts: self.accounts.completed(&self.current_accounts),
            created_at: at,
        }
    }

    /// Derives the id deterministically, so that it is stable across transaction retries.
    fn work_item_id(&self, at: Timestamp) -> WorkItemId {
        let digest =
            Sha256::new().chain_update(self.id.as_bytes()).chain_update(self.generation.to_be_bytes()).finalize();
        let mut entropy = [0; 10];
        entropy.copy_from_slice(&digest[..10]);
        WorkItemId::new(at, entropy)
    }
}
