//! The settings of *operational events*: messages in which Forebay alerts its operator to problems, such as failed
//! messages, stopped deliveries, lost authorizations and storage quotas.
//!
//! Problems are collected rather than sent one by one. Once per interval, the supervisor makes a *report* of all
//! pending ones, which consists of one operational event for each kind of problem. These are queued and delivered like
//! any other outgoing message. The configuration supplies the settings.

use std::time::Duration;

use super::names::{DestinationName, TenantName};

/// Where operational events go, and how often.
#[derive(Debug, Clone)]
pub struct OperationalEventOptions {
    /// Tenant that owns the messages, since every message must belong to one.
    pub tenant: TenantName,
    /// The configured receiver to which the messages are sent.
    pub destination: DestinationName,
    /// Minimum time between two reports, across all hosts that share the database.
    pub interval: Duration,
}
