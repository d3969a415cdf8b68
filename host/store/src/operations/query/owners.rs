//! Looks up the tenant and the pack that an Event, WorkItem or message belongs to, so that the admin API can decide
//! whether a caller may access it.

use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_sql::{ReadBatch, columns, query};

use crate::StoreError;
use crate::handles::Queries;

/// An Event's pack is in its webhook's receipt.
const EVENT_PACK: &str =
    "SELECT pack FROM event {join} receipt ON receipt.ordinal = event.receipt WHERE event.id = :id";

const MESSAGE_PACK: &str = "
    SELECT receipt.pack FROM message
    {join} event ON event.id = message.event_id
    {join} receipt ON receipt.ordinal = event.receipt
    WHERE message.id = :id";

const GIVEN_UP: &str = "SELECT id FROM work_item WHERE id = :id AND (is_skipped = 1 OR cancellation <> 0)";

const LANE_HEADS: &str = "
    SELECT source_head.id AS source_head, route_head.id AS route_head FROM work_item AS own
    LEFT JOIN lane AS source_lane ON source_lane.id = own.source_lane_id
    LEFT JOIN work_item AS source_head ON source_head.ordinal = source_lane.head
    LEFT JOIN lane AS route_lane ON route_lane.id = own.route_lane_id
    LEFT JOIN work_item AS route_head ON route_head.ordinal = route_lane.head
    WHERE own.id = :id";

/// Identifies a row that belongs to a tenant.
#[derive(Debug, Clone, Copy)]
pub enum RowId {
    /// An Event.
    Event(EventId),
    /// A WorkItem.
    WorkItem(WorkItemId),
    /// A message.
    Message(MessageId),
}

impl Queries<'_> {
    /// Returns `true` if an operator has skipped a failed run, or if the run has been cancelled, even if it has then
    /// failed while undoing its work. A tenant's token may not replay such a run.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn is_given_up(self, id: WorkItemId) -> Result<bool, StoreError> {
        let found: Option<WorkItemId> = self.store.query_optional(query!(GIVEN_UP, id)).await?;
        Ok(found.is_some())
    }

    /// Returns the first execution in each ordering lane that the execution `id` is in, which may be itself.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn lane_heads(self, id: WorkItemId) -> Result<Vec<WorkItemId>, StoreError> {
        let rows = self.store.query(query!(LANE_HEADS, id)).await?;
        let heads: Vec<(Option<WorkItemId>, Option<WorkItemId>)> = rows.all(columns!(source_head, route_head))?;
        Ok(heads.into_iter().flat_map(|(source, route)| [source, route]).flatten().collect())
    }

    /// Returns the tenant of each row, or `None` if the row does not exist.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn owners(self, rows: &[RowId]) -> Result<Vec<Option<TenantName>>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let mut reads = ReadBatch::default();
        let handles = Vec::from_iter(rows.iter().map(|row| match *row {
            RowId::Event(id) => reads.add(query!("SELECT tenant FROM event WHERE id = :id", id)),
            RowId::WorkItem(id) => reads.add(query!("SELECT tenant FROM work_item WHERE id = :id", id)),
            RowId::Message(id) => reads.add(query!("SELECT tenant FROM message WHERE id = :id", id)),
        }));
        let results = reads.fetch(&mut connection).await?;
        handles.into_iter().map(|handle| Ok(results.read(handle)?.pop())).collect()
    }

    /// Returns the pack of each row: that of an Event or a WorkItem, or the one that emitted a message, if any did.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn packs_of(self, rows: &[RowId]) -> Result<Vec<Option<PackName>>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut reads = ReadBatch::default();
        let handles = Vec::from_iter(rows.iter().map(|row| match *row {
            RowId::Event(id) => reads.add(query!(EVENT_PACK, id)),
            RowId::WorkItem(id) => reads.add(query!("SELECT pack FROM work_item WHERE id = :id", id)),
            RowId::Message(id) => reads.add(query!(MESSAGE_PACK, id)),
        }));
        let results = reads.fetch(&mut pooled.connection()).await?;
        handles.into_iter().map(|handle| Ok(results.read(handle)?.pop())).collect()
    }
}
