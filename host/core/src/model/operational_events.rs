//! The settings of operational events, which the configuration defines and the supervisor follows.

use std::time::Duration;

use super::names::{DestinationName, TenantName};

/// Where operational events go, and how often.
#[derive(Debug, Clone)]
pub struct OperationalEventOptions {
    /// Tenant that owns the messages.
    pub tenant: TenantName,
    /// Destination of the messages.
    pub destination: DestinationName,
    /// Minimum time between two reports.
    pub interval: Duration,
}
