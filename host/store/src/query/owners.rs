//! Looks up the tenants of rows, for authorization.

use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::names::TenantName;

use crate::engine::{ReadBatch, query};
use crate::{Store, StoreError};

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

impl Store {
    /// Returns the tenant of each row, or `None` if the row does not exist.
    pub async fn owners(&self, rows: &[RowId]) -> Result<Vec<Option<TenantName>>, StoreError> {
        let mut pooled = self.read_connection().await?;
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
}
