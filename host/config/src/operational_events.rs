//! The `[operational_events]` section.

use std::time::Duration;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::operational_events::OperationalEventOptions;
use forebay_toml_schema::units::Seconds;
use forebay_toml_schema::{Report, section};

section! {
    /// Digests for the operator about failed messages, open circuits and unusable credentials.
    pub(super) struct RawOperationalEvents {
        /// Name of the shared destination that receives them. If `tenants` lists several, add the one that sends them,
        /// as in `ops@acme`. If unset, this host sends none.
        #[schemars(length(min = 1))]
        destination: Option<String> = None,
        /// Minimum time between two events of one type, across all hosts. Each sums up the problems since the last.
        #[serde(rename = "interval_seconds", with = "Seconds")]
        #[schemars(range(min = 1, max = 3_600))]
        interval: Duration = Duration::from_secs(60),
    }
}

impl RawOperationalEvents {
    /// Returns the options, or `None` if they are unset or invalid.
    pub(super) fn check(self, tenants: &[TenantName], report: &mut Report) -> Option<OperationalEventOptions> {
        const KEY: &str = "operational_events.destination";
        let text = self.destination?;
        // The events are queued like any other message, and every message belongs to a tenant, so one must send them.
        let (name, tenant) = match text.split_once('@') {
            Some((name, sender)) => (name, tenants.iter().find(|tenant| tenant.as_str() == sender)),
            None if tenants.len() == 1 => (text.as_str(), tenants.first()),
            None => (text.as_str(), None),
        };
        // The syntax of names also covers a pack's timers (`timer:PACK`) and a tenant's own destinations
        // (`TENANT.NAME`).
        let destination = name.parse::<DestinationName>().ok().filter(|name| !name.is_timer() && !name.is_owned());
        if destination.is_none() {
            report.reject(KEY, "must be the name of a shared destination, such as `ops`");
        }
        if tenant.is_none() {
            report.reject(KEY, "must say which of `tenants` sends the events, as in `ops@TENANT`");
        }
        Some(OperationalEventOptions { tenant: tenant?.clone(), destination: destination?, interval: self.interval })
    }
}
