//! Actions: messages addressed to a pack's own flow. A due action is handed off and becomes a WorkItem.
//!
//! Invariants:
//! - The message becomes terminal in the same transaction that creates its WorkItem. A handoff is therefore never
//!   uncertain and can always be retried.
//! - An action is handed off as exactly one WorkItem. The compare-and-swap on the message ensures this, backed by a
//!   unique index.
//! - An action runs on the generation that emitted it, unless an operator has drained that generation.
//! - Its WorkItem joins the lane of its Event's source, where no later event can supersede it.

use std::collections::HashMap;

use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::message::DueAction;
use forebay_core::model::names::{RouteName, TenantName};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkType;
use sha2::{Digest, Sha256};

use super::bodies;
use crate::body::Part;
use crate::engine::codes::sql;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::transaction::{Scope, Transaction, check_row_count};
use crate::work::lane::Lanes;
use crate::work::materialize::{ActionRef, PlannedWorkItem, store_work_items};
use crate::work::projection::{Projection, ProjectionRole};
use crate::work::replay;
use crate::{Store, StoreError};

/// An action message that has just been handed off.
pub(crate) struct ActionHandoff {
    /// The ordinal of the message.
    pub(crate) message: i64,
    /// The time of the handoff.
    pub(crate) at: Timestamp,
}

/// The action columns needed to create its WorkItem.
struct ActionRow {
    ordinal: i64,
    id: MessageId,
    generation: u32,
    event_id: EventId,
    tenant: TenantName,
    scope: Scope,
    event: Option<i64>,
    queue_class: QueueClass,
    source_key: Option<String>,
    /// The route, if the source has a projection lane instead of a source lane.
    projected_route: Option<RouteName>,
    due_at: Timestamp,
}

/// The WorkItem inherits the queue class of the emitting WorkItem.
static LOAD: Statement = Statement::select(
    "(ordinal)",
    sql!(
        "SELECT message.ordinal, message.id, message.generation, message.event_id, message.tenant, message.action_pack, \
     message.action_generation, event.ordinal, message.queue_class, event.source_key, \
     CASE WHEN origin.projection_key IS NOT NULL THEN event.route END, message.due_at FROM requested \
     {join} message ON message.ordinal = requested.ordinal LEFT JOIN event ON event.id = message.event_id \
     LEFT JOIN work_item AS origin ON origin.ordinal = {original_item}"
    ),
);

static INPUTS: Statement = Statement::select(
    "(id)",
    "SELECT work_item.id, message.id, message.action, payload.codec, payload.body, message.due_at FROM requested \
     {join} work_item ON work_item.id = requested.id {join} message ON message.ordinal = work_item.action \
     {join} message_payload AS payload ON payload.ordinal = message.ordinal",
);

static SIZES: Statement = Statement::select(
    "(id)",
    "SELECT work_item.id, message.bytes FROM requested {join} work_item ON work_item.id = requested.id \
     {join} message ON message.ordinal = work_item.action",
);

impl Store {
    /// Loads the action that each WorkItem applies. Missing actions are omitted.
    pub async fn load_actions(&self, ids: &[WorkItemId]) -> Result<HashMap<WorkItemId, DueAction>, StoreError> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }
        let mut reader = self.reader().await?;
        let mut actions =
            INPUTS.fetch(&mut reader.connection(), ids.to_vec(), Values::bind_one, decode_due_action).await?;
        for (_, action) in &mut actions {
            bodies::complete(&mut reader.connection(), action.id, &mut action.body).await?;
        }
        Ok(actions.into_iter().collect())
    }

    /// Returns the size in bytes of each WorkItem's action without reading its body. Missing actions are omitted.
    pub async fn action_sizes(&self, ids: &[WorkItemId]) -> Result<HashMap<WorkItemId, u64>, StoreError> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }
        let mut reader = self.reader().await?;
        let sizes = SIZES.fetch(&mut reader.connection(), ids.to_vec(), Values::bind_one, FromColumns::read).await?;
        Ok(sizes.into_iter().collect())
    }
}

/// Creates the WorkItems for actions that have just been handed off. They join their lanes in due order.
pub(crate) async fn hand_off(tx: &mut Transaction<'_>, messages: Vec<ActionHandoff>) -> Result<(), sqlx::Error> {
    if messages.is_empty() {
        return Ok(());
    }
    let handoff_times: HashMap<i64, Timestamp> =
        messages.into_iter().map(|handoff| (handoff.message, handoff.at)).collect();
    let mut ordinals: Vec<i64> = handoff_times.keys().copied().collect();
    ordinals.sort_unstable();
    let expected = ordinals.len();
    let mut actions = LOAD.fetch(&mut tx.connection, ordinals, Values::bind_one, ActionRow::read).await?;
    check_row_count(actions.len() as u64, expected)?;
    actions.sort_unstable_by_key(|action| (action.due_at, action.ordinal));
    let to_work_item = |action: ActionRow| {
        let at = handoff_times[&action.ordinal];
        action.into_work_item(tx.sequences.replay(), at)
    };
    let items = actions.into_iter().map(to_work_item).collect();
    store_work_items(tx, Lanes::default(), items).await
}

impl ActionRow {
    fn into_work_item(self, number: i64, at: Timestamp) -> PlannedWorkItem {
        PlannedWorkItem {
            ordinal: replay::ordinal(number, WorkType::WorkflowActionApply),
            id: self.work_item_id(at),
            event_id: self.event_id,
            tenant: self.tenant,
            scope: self.scope,
            source_key: self.source_key,
            route_lane: None,
            queue_class: self.queue_class,
            coalesces: None,
            projection: self.projected_route.map(|route| Projection { route, role: ProjectionRole::Replay }),
            created_at: at,
            replay_of: None,
            is_mirror: false,
            action: Some(ActionRef { message: self.ordinal, event: self.event }),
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

impl FromColumns for ActionRow {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self {
            ordinal: columns.next()?,
            id: columns.next()?,
            generation: columns.next()?,
            event_id: columns.next()?,
            tenant: columns.next()?,
            scope: Scope {
                pack: columns.next()?,
                work_type: WorkType::WorkflowActionApply,
                generation: columns.next()?,
            },
            event: columns.next()?,
            queue_class: columns.next()?,
            source_key: columns.next()?,
            projected_route: columns.next()?,
            due_at: columns.next()?,
        })
    }
}

fn decode_due_action(columns: &mut Columns<'_>) -> Result<(WorkItemId, DueAction), sqlx::Error> {
    let work_item_id = columns.next()?;
    let (id, name, body, due_at) = columns.next()?;
    Ok((work_item_id, DueAction { id, name, body: Part::decode(body)?, due_at }))
}
