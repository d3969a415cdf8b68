//! Response types for events.

use forebay_core::model::anomaly::Anomalies;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Body, HeaderValue, MessageSummary, WorkItem, rfc3339, work_state};

/// Summary of an event in a list response.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct EventSummary {
    /// Event ID (`evt_…`).
    pub id: String,
    /// Tenant name.
    pub tenant: String,
    /// Pack name.
    pub pack: String,
    /// Route on which the webhook arrived.
    pub route: String,
    /// Deduplication key. Deliveries with the same key are the same event.
    pub dedup_key: String,
    /// Source key, or null if the route does not define one.
    #[schema(required = true)]
    pub source_key: Option<String>,
    /// The provider's name for this kind of event, or null if the route's rule found none.
    #[serde(rename = "type")]
    #[schema(required = true)]
    pub event_type: Option<String>,
    /// Anomalies of the delivery, such as `dedup_key_missing`.
    pub anomalies: Vec<String>,
    /// When the event was admitted.
    pub received_at: String,
    /// Body size in bytes.
    pub body_bytes: u64,
    /// State of the event's latest work item.
    #[schema(schema_with = work_state)]
    pub state: String,
    /// Number of times that work item has been claimed.
    pub attempt: u32,
    /// When the event was first replayed, if it was.
    #[schema(required = true)]
    pub replayed_at: Option<String>,
    /// Class of the work item's most recent failure.
    #[schema(required = true)]
    pub failure_class: Option<String>,
    /// The latest work item or, with `state=dead`, all matching dead work items, including those of actions.
    pub work_item_ids: Vec<String>,
    /// Sort key that gives the order in which the events of a source were first queued.
    pub position: u64,
}

/// An event, with its work items and messages.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct EventDetail {
    /// Event ID (`evt_…`).
    pub id: String,
    /// ID of the delivery's receipt.
    pub receipt_id: String,
    /// Tenant name.
    pub tenant: String,
    /// Pack name.
    pub pack: String,
    /// Pack generation that admitted the event. Unrelated to the `generation` field in `messages`.
    pub generation: u32,
    /// Route on which the webhook arrived.
    pub route: String,
    /// Deduplication key. Deliveries with the same key are the same event.
    pub dedup_key: String,
    /// Source key, or null if the route does not define one.
    #[schema(required = true)]
    pub source_key: Option<String>,
    /// The provider's name for this kind of event, or null if the route's rule found none.
    #[serde(rename = "type")]
    #[schema(required = true)]
    pub event_type: Option<String>,
    /// Anomalies of the delivery, such as `dedup_key_missing`.
    pub anomalies: Vec<String>,
    /// When the event was admitted.
    pub received_at: String,
    /// SHA-256 of the body, in hexadecimal.
    pub payload_sha256: String,
    /// Content type of the body; empty if the request had none.
    pub content_type: String,
    /// Request headers that the route is configured to store.
    pub headers: Vec<HeaderValue>,
    /// Request body.
    pub body: Body,
    /// Number of times that the event was delivered again, including variants.
    pub duplicates: u64,
    /// Up to 16 redeliveries that differ from the event, oldest first. They are not processed.
    pub variants: Vec<EventVariant>,
    /// The original work item and the newest 1,000 others, oldest first.
    pub work_items: Vec<WorkItem>,
    /// Up to 1,000 messages emitted for the event, oldest first.
    pub messages: Vec<MessageSummary>,
}

/// A redelivery that differs from its event in body or type.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct EventVariant {
    /// When the variant first arrived.
    pub received_at: String,
    /// Number of times it arrived.
    pub count: u64,
    /// The provider's name for this kind of event, or null if the route's rule found none.
    #[serde(rename = "type")]
    #[schema(required = true)]
    pub event_type: Option<String>,
    /// The variant's body.
    pub body: Body,
}

impl From<forebay_store::EventVariant> for EventVariant {
    fn from(variant: forebay_store::EventVariant) -> Self {
        Self {
            received_at: rfc3339(variant.received_at),
            count: variant.count,
            event_type: variant.event_type,
            body: Body { bytes: variant.body_bytes, ..Body::from_bytes(&variant.body) },
        }
    }
}

fn anomaly_names(anomalies: Anomalies) -> Vec<String> {
    anomalies.iter().map(|anomaly| anomaly.as_str().to_owned()).collect()
}

impl From<forebay_store::EventSummary> for EventSummary {
    fn from(event: forebay_store::EventSummary) -> Self {
        Self {
            id: event.id.to_string(),
            tenant: event.tenant.to_string(),
            pack: event.pack.to_string(),
            route: event.route.to_string(),
            dedup_key: event.dedup_key,
            source_key: event.source_key,
            received_at: rfc3339(event.received_at),
            event_type: event.event_type,
            anomalies: anomaly_names(event.anomalies),
            body_bytes: event.body_bytes,
            state: event.state.as_str().to_owned(),
            attempt: event.attempt,
            replayed_at: event.replayed_at.map(rfc3339),
            failure_class: event.failure_class.map(|class| class.as_str().to_owned()),
            work_item_ids: event.work_item_ids.iter().map(ToString::to_string).collect(),
            position: event.position,
        }
    }
}

impl From<forebay_store::EventDetail> for EventDetail {
    fn from(detail: forebay_store::EventDetail) -> Self {
        let event = detail.event;
        Self {
            id: event.id.to_string(),
            receipt_id: event.receipt_id.to_string(),
            tenant: event.tenant.to_string(),
            pack: event.pack.to_string(),
            generation: event.generation.0,
            route: event.route.to_string(),
            dedup_key: event.dedup_key,
            source_key: event.source_key,
            received_at: rfc3339(event.received_at),
            payload_sha256: data_encoding::HEXLOWER.encode(&event.payload_digest),
            content_type: event.content_type,
            headers: event.headers.into_iter().map(HeaderValue::from).collect(),
            body: Body::from_bytes(&event.body),
            event_type: event.event_type,
            anomalies: anomaly_names(detail.anomalies),
            duplicates: detail.duplicates,
            variants: detail.variants.into_iter().map(EventVariant::from).collect(),
            work_items: detail.work_items.into_iter().map(WorkItem::from).collect(),
            messages: detail.messages.into_iter().map(MessageSummary::from).collect(),
        }
    }
}
