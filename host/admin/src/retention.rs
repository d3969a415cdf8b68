//! The retention status handler, and not-found errors for resources that retention may have deleted.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_core::model::ids::{EventId, MessageId, WorkItemId};
use forebay_core::model::retention::DAY;
use forebay_store::RowId;

use super::error::ApiError;
use super::parameters::Parameters;
use super::{AdminDeps, wire};

/// Returns the retention periods, the deletion backlog and the progress of the retention task.
pub(super) async fn show(
    State(deps): State<AdminDeps>,
    parameters: Parameters,
) -> Result<Json<wire::Retention>, ApiError> {
    parameters.finish()?;
    let status = deps.retention.status().await?;
    Ok(Json(wire::Retention::new(deps.retention.policy(), &status, &deps.retention.progress())))
}

impl AdminDeps {
    pub(super) fn row_not_found(&self, row: RowId) -> ApiError {
        match row {
            RowId::Event(id) => self.event_not_found(id),
            RowId::WorkItem(id) => self.work_item_not_found(id),
            RowId::Message(id) => self.message_not_found(id),
        }
    }

    pub(super) fn event_not_found(&self, id: EventId) -> ApiError {
        self.event_data_not_found(format!("event {id}"))
    }

    pub(super) fn work_item_not_found(&self, id: WorkItemId) -> ApiError {
        self.event_data_not_found(format!("work item {id}"))
    }

    pub(super) fn message_not_found(&self, id: MessageId) -> ApiError {
        let days = whole_days(self.retention.policy().messages);
        ApiError::NotFoundOrDeleted { resource: format!("message {id}"), days, key: "retention.messages_days" }
    }

    fn event_data_not_found(&self, resource: String) -> ApiError {
        ApiError::NotFoundOrDeleted {
            resource,
            days: whole_days(self.retention.policy().events),
            key: "retention.events_days",
        }
    }
}

fn whole_days(duration: Duration) -> u64 {
    duration.as_secs() / DAY.as_secs()
}
