//! The filters with which the admin API searches for Events, runs and messages. A row must match every field that is
//! set.
//!
//! A run consists of one or more WorkItems, since its flow can continue in a new one, and an operator can replay it. A
//! timer that a flow sets starts another run of the same Event. An Event can have any number of those, so they are
//! found only by the statuses that need attention.

use std::str::FromStr;
use std::sync::Arc;

use forebay_api::{RunStatus, SignalState};
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::event::KeyKind;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::generation::Offer;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::message::{MessageKind, MessageState};
use forebay_core::model::names::{DestinationName, PackName, RouteName, TenantName};
use forebay_core::model::time::Timestamp;

/// Filter for [`Queries::list_events`](crate::handles::Queries::list_events).
#[derive(Debug, Clone, Default)]
pub struct EventFilter {
    /// Matches events in this tenant.
    pub tenant: Option<TenantName>,
    /// Matches events of this pack.
    pub pack: Option<PackName>,
    /// Matches events received on this route.
    pub route: Option<RouteName>,
    /// Matches events received at or after this time.
    pub since: Option<Timestamp>,
    /// Matches events received before this time.
    pub until: Option<Timestamp>,
    /// Matches events of this type.
    pub event_type: Option<String>,
    /// Matches the dedup key, the source key, or the idempotency key of an event that came from the API.
    pub key: Option<String>,
    /// Lets `key` match only keys of this kind.
    pub key_kind: Option<KeyKind>,
    /// Matches the events of this webhook request.
    pub receipt: Option<ReceiptId>,
    /// Matches events of which any run has this tag.
    pub tag: Option<String>,
    /// Matches the status of the event's latest run, and no signals. `Failed` and `Retrying` also match the runs of its
    /// timers that have not been replayed. The event's own latest WorkItem must have that status too.
    pub status: Option<RunStatus>,
    /// Matches the most recent failure of the run that `status` applies to.
    pub failure: Option<FailureClass>,
    /// Matches signals that are in this state at this time.
    pub signal: Option<(SignalState, Timestamp)>,
}

/// Filter for [`Queries::list_runs`](crate::handles::Queries::list_runs).
#[derive(Debug, Clone, Default)]
pub struct RunFilter {
    /// Matches runs in this tenant.
    pub tenant: Option<TenantName>,
    /// Matches the runs that this connection owns. Only with a `tenant` does that use an index.
    pub connection: Option<ConnectionId>,
    /// Matches runs of this pack.
    pub pack: Option<PackName>,
    /// Matches runs that began with this flow, schedule or route.
    pub flow: Option<RouteName>,
    /// Matches the status of the latest WorkItem. Only `Failed` and `Retrying` also match the runs of timers.
    pub status: Option<RunStatus>,
    /// Matches the runs that are stuck on a request at this time, including those of timers. A run is stuck if
    /// the request has been failing for a minute, or is a write that has timed out twice.
    pub stuck_at: Option<Timestamp>,
    /// Matches the most recent failure of the latest WorkItem.
    pub failure: Option<FailureClass>,
    /// Matches runs that have this tag.
    pub tag: Option<String>,
    /// Matches runs of this source.
    pub source_key: Option<String>,
    /// Matches runs that wait for a signal with this key.
    pub waiting_for: Option<String>,
    /// Matches the children of this WorkItem.
    pub parent: Option<WorkItemId>,
    /// Matches runs that had not ended before this time.
    pub active_since: Option<Timestamp>,
    /// Matches the runs that this token may follow.
    pub followed_by: Option<RunFollower>,
    /// Matches if the Event of the latest WorkItem was received at or after this time.
    pub since: Option<Timestamp>,
    /// Matches if that Event was received before this time.
    pub until: Option<Timestamp>,
}

/// Filter for [`Queries::list_messages`](crate::handles::Queries::list_messages).
#[derive(Debug, Clone, Default)]
pub struct MessageFilter {
    /// Matches messages in this tenant.
    pub tenant: Option<TenantName>,
    /// Matches messages to this destination.
    pub destination: Option<DestinationName>,
    /// Matches messages emitted for this event.
    pub event_id: Option<EventId>,
    /// Matches messages emitted at or after this time.
    pub since: Option<Timestamp>,
    /// Matches messages emitted before this time.
    pub until: Option<Timestamp>,
    /// Matches messages emitted for a retained event of this type.
    pub event_type: Option<String>,
    /// Matches the ordering key or the idempotency key, with or without its tenant prefix.
    pub key: Option<String>,
    /// Lets `key` match only keys of this kind.
    pub key_kind: Option<KeyKind>,
    /// Matches messages of this kind.
    pub kind: Option<MessageKind>,
    /// Matches messages in this state.
    pub state: Option<MessageState>,
    /// Matches the result of the last attempt.
    pub failure: Option<AttemptFailure>,
}

/// How a webhook attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The destination returned a status in this inclusive range. Parsed from `404` or `4xx`.
    Status(u16, u16),
    /// No response arrived, for example after a timeout or a connection error.
    NoResponse,
}

impl FromStr for AttemptFailure {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.parse()) {
            ("no_response", _) => Ok(Self::NoResponse),
            ("3xx", _) => Ok(Self::Status(300, 399)),
            ("4xx", _) => Ok(Self::Status(400, 499)),
            ("5xx", _) => Ok(Self::Status(500, 599)),
            (_, Ok(status @ 300..=599)) => Ok(Self::Status(status, status)),
            _ => Err("must be no_response, 3xx, 4xx, 5xx or an HTTP status from 300 to 599"),
        }
    }
}

/// The runs that a token may follow.
#[derive(Debug, Clone)]
pub struct RunFollower {
    /// What the generations of the packs offer to applications.
    pub offers: Vec<Arc<Offer>>,
    /// How far beyond that it sees.
    pub reach: Reach,
}

/// A set of runs. Each includes the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Those that an application could have started.
    Offered,
    /// The connect and disconnect flows too, and the descendants of both kinds for as long as their root is kept.
    Families,
    /// Any run that causes a notification too, even after it has recovered, because that may arrive late.
    Notified,
}
