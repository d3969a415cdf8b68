//! Request and response types for the schedules of one tenant.
//!
//! A pack's manifest declares its schedules, each of which starts a run at every *tick*. It can be paused, or given other
//! times, for a tenant or for one of its connections.

use forebay_core::model::connection::ConnectionId;
use forebay_core::model::names::{CredentialName, RouteName};
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The schedules of a pack in one tenant.
#[apply(response!)]
pub struct Schedules {
    /// In the order of the manifest.
    pub items: Vec<TenantSchedule>,
}

/// A schedule in one tenant.
#[apply(response!)]
pub struct TenantSchedule {
    /// Its name. Starting the flow of this name runs it now.
    pub name: RouteName,
    /// The app to which the tenant must be connected, if any.
    pub app: Option<CredentialName>,
    /// The connection that the request has named. If null, `state` and `next_at` are those of the one that is due first.
    pub connection: Option<ConnectionId>,
    /// Whether it ticks.
    pub state: ScheduleState,
    /// When it ticks, such as `every 3600 s`.
    pub cadence: String,
    /// The period of the tenant or connection, if it has its own.
    pub every_seconds: Option<u32>,
    /// Its own cron expression.
    pub cron: Option<String>,
    /// Its own time zone.
    pub time_zone: Option<String>,
    /// Whether the application and the tenant may control it, because it has an `app` or is in `api.schedules`.
    #[serde(default)]
    pub offered: bool,
    /// The keys of a change that an operator has fixed. Only an operator can change them, or run the schedule while
    /// `paused` is among them.
    #[serde(default)]
    pub operator_keys: Vec<String>,
    /// When its next run starts, or null unless it is active.
    pub next_at: Option<Timestamp>,
}

/// Whether a schedule ticks for a tenant.
#[apply(forebay_core::named_enum!)]
pub enum ScheduleState {
    /// It does.
    Active,
    /// An operator or the application has paused it.
    Paused,
    /// The tenant is not connected to its app.
    NotConnected,
    /// The tenant is not active, is far over its quota or lacks the pack, or all work is on hold.
    // A hold stops all hosts until an operator releases it, as after a restore of the database.
    Held,
}

/// A change to a schedule in one tenant. Omitted keys are unchanged.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleUpdate {
    /// Name of the schedule.
    pub name: RouteName,
    /// The name or ID of the only connection to change it for. That stays paused while its tenant is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// Whether it is paused. If it has missed any ticks when it is resumed, it runs once.
    pub paused: Option<bool>,
    /// The period in seconds, which replaces any `cron`. 0 removes it, so that the manifest's cadence applies again, or
    /// for a connection that of its tenant.
    #[schema(maximum = 31_536_000)]
    pub every_seconds: Option<u32>,
    /// A cron expression, as five fields or as in `@daily`, which replaces any period. An empty one removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(examples("30 8 * * MON-FRI", "@daily"))]
    pub cron: Option<String>,
    /// The IANA time zone of the cron expression, which may be the manifest's. An empty one removes it, and so does a
    /// change that leaves the schedule with a period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(examples("Asia/Tokyo"))]
    pub time_zone: Option<String>,
}

impl ScheduleUpdate {
    /// The keys that decide when a schedule ticks. An operator who sets one fixes them all.
    pub const TIMING_KEYS: [&str; 3] = ["every_seconds", "cron", "time_zone"];

    /// Returns `true` if it has one of [`Self::TIMING_KEYS`].
    pub fn changes_timing(&self) -> bool {
        self.every_seconds.is_some() || self.cron.is_some() || self.time_zone.is_some()
    }
}
