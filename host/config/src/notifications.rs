//! The `[notifications]` section.
//!
//! Each host follows its own file. If the setting were in the database, a host that starts with an old file would
//! disable notifications for all, which is worse than a gap during one rollout.

use forebay_core::model::names::DestinationName;
use forebay_core::model::operational_events::OperationalEventOptions;
use forebay_toml_schema::{Report, section};

section! {
    /// Messages that tell your application about each change to its runs and connections.
    pub(super) struct RawNotifications {
        /// Name of the shared destination that receives them, and nothing else. If unset, this host sends none.
        #[schemars(length(min = 1))]
        destination: Option<String> = None,
    }
}

impl RawNotifications {
    /// Returns the destination, or `None` if it is unset or invalid. `events` configures the operational events, which
    /// are digests of problems for the operator. They cannot share the destination, which receives only notifications.
    pub(super) fn check(
        self,
        events: Option<&OperationalEventOptions>,
        report: &mut Report,
    ) -> Option<DestinationName> {
        let destination = DestinationName::parse_configured(&self.destination?).ok();
        if destination.is_none() {
            report.reject("notifications.destination", "must be the name of a shared destination, such as `app`");
        }
        if events.is_some_and(|events| destination.as_ref() == Some(&events.destination)) {
            report.reject("notifications.destination", "must differ from `operational_events.destination`");
        }
        destination
    }

    /// Returns a warning if there are operational events but no notifications. An operator who has asked to be told of
    /// problems would otherwise take silence to mean that no run has failed.
    pub(super) fn warning(&self, events: Option<&OperationalEventOptions>) -> Option<String> {
        if self.destination.is_some() {
            return None;
        }
        let taken = &events?.destination;
        Some(format!(
            "operational events do not report failed or stuck runs, or rejected connections: add `[notifications]` \
             with `destination = \"NAME\"`, naming a destination other than `{taken}`"
        ))
    }
}
