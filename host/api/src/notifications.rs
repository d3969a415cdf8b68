//! The bodies of notifications, which the host sends to `notifications.destination`.
//!
//! The OpenAPI document describes [`Notification`] under `webhooks`.

use forebay_core::model::connection::ConnectionId;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{ConnectionName, CredentialName, PackName, RouteName, TenantName};
use forebay_core::model::run_status::RunStatus;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use utoipa::ToSchema;

use crate::ConnectionCause;

/// A change that the application is told about. The header `webhook-id` is the same in every attempt to deliver it.
///
/// Notifications can arrive in any order. Read the run or the connection for its present state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema, IntoStaticStr)]
#[serde(tag = "type")]
pub enum Notification {
    /// A run has failed for good. A child is reported even if its parent handles the error.
    #[serde(rename = "forebay.run.failed")]
    #[strum(serialize = "forebay.run.failed")]
    RunFailed {
        /// When it failed.
        timestamp: Timestamp,
        /// The run.
        data: RunNotice,
    },
    /// A run waits for a request that keeps failing, that cannot be sent, or that is held until somebody resolves it.
    #[serde(rename = "forebay.run.stuck")]
    #[strum(serialize = "forebay.run.stuck")]
    RunStuck {
        /// When that was noticed.
        timestamp: Timestamp,
        /// The run.
        data: RunNotice,
    },
    /// A run that was started through the API has ended, other than by failing.
    #[serde(rename = "forebay.run.ended")]
    #[strum(serialize = "forebay.run.ended")]
    RunEnded {
        /// When it ended.
        timestamp: Timestamp,
        /// The run.
        data: RunNotice,
    },
    /// A connection can be used.
    #[serde(rename = "forebay.connection.ready")]
    #[strum(serialize = "forebay.connection.ready")]
    ConnectionReady {
        /// When it changed.
        timestamp: Timestamp,
        /// The connection.
        data: ConnectionNotice,
    },
    /// The customer has to connect again.
    #[serde(rename = "forebay.connection.rejected")]
    #[strum(serialize = "forebay.connection.rejected")]
    ConnectionRejected {
        /// When it changed.
        timestamp: Timestamp,
        /// The connection.
        data: ConnectionNotice,
    },
    /// A connection no longer exists.
    #[serde(rename = "forebay.connection.removed")]
    #[strum(serialize = "forebay.connection.removed")]
    ConnectionRemoved {
        /// When it was removed.
        timestamp: Timestamp,
        /// The connection.
        data: ConnectionNotice,
    },
    /// Too many notifications about a tenant were waiting, so some were dropped. List its runs and connections again.
    #[serde(rename = "forebay.notifications.dropped")]
    #[strum(serialize = "forebay.notifications.dropped")]
    NotificationsDropped {
        /// When the first of them was dropped.
        timestamp: Timestamp,
        /// The tenant.
        data: TenantNotice,
    },
}

/// The run that a notification is about.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RunNotice {
    /// Its tenant.
    pub tenant: TenantName,
    /// The ID that its start has returned.
    pub run_id: WorkItemId,
    /// The run from which it descends through children and timers, or else `run_id`.
    pub root_run_id: WorkItemId,
    /// Its pack.
    pub pack: PackName,
    /// The flow, route or schedule with which it began.
    pub flow: RouteName,
    /// Its status after the change.
    pub status: RunStatus,
    /// The class of the error if it has failed. If it is stuck, `uncertain`, `failing`, `rate_limited`, `timing_out` or
    /// `blocked`. Otherwise null.
    #[schema(required = true)]
    pub cause: Option<String>,
    /// Only if it is stuck: the number of runs that are queued behind it, or behind the runs that wait for it. At most
    /// 10,000 are counted for each of those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs_behind: Option<u64>,
}

/// The connection that a notification is about.
#[apply(response!)]
pub struct ConnectionNotice {
    /// Its tenant.
    pub tenant: TenantName,
    /// Its app.
    pub app: CredentialName,
    /// Its ID, such as `gmail.2`. Null on the removal of a name whose only grant was not kept.
    pub id: Option<ConnectionId>,
    /// Its name, which is `default` unless the application has given one.
    pub name: ConnectionName,
    /// Why it has changed.
    pub cause: ConnectionCause,
}

/// The tenant that a notification is about.
#[apply(response!)]
pub struct TenantNotice {
    /// Its name.
    pub tenant: TenantName,
}

impl Notification {
    /// Returns the value of `type`.
    pub fn type_name(&self) -> &'static str {
        self.into()
    }

    /// Returns the time of the change.
    pub fn timestamp(&self) -> Timestamp {
        match self {
            Self::RunFailed { timestamp, .. }
            | Self::RunStuck { timestamp, .. }
            | Self::RunEnded { timestamp, .. }
            | Self::ConnectionReady { timestamp, .. }
            | Self::ConnectionRejected { timestamp, .. }
            | Self::ConnectionRemoved { timestamp, .. }
            | Self::NotificationsDropped { timestamp, .. } => *timestamp,
        }
    }

    /// Returns the tenant that it is about.
    pub fn tenant(&self) -> &TenantName {
        match self {
            Self::RunFailed { data, .. } | Self::RunStuck { data, .. } | Self::RunEnded { data, .. } => &data.tenant,
            Self::ConnectionReady { data, .. }
            | Self::ConnectionRejected { data, .. }
            | Self::ConnectionRemoved { data, .. } => &data.tenant,
            Self::NotificationsDropped { data, .. } => &data.tenant,
        }
    }
}
