//! The `[notifications]` section.

use forebay_core::model::names::DestinationName;
use forebay_toml_schema::{Report, section};

section! {
    /// Messages that tell your application about each change to its runs and connections.
    pub(super) struct RawNotifications {
        /// Name of the shared destination that receives them. If unset, this host sends none.
        #[schemars(length(min = 1))]
        destination: Option<String> = None,
    }
}

impl RawNotifications {
    /// Returns the destination, or `None` if it is unset or invalid.
    pub(super) fn check(self, report: &mut Report) -> Option<DestinationName> {
        let destination = DestinationName::parse_configured(&self.destination?).ok();
        if destination.is_none() {
            report.reject("notifications.destination", "must be the name of a shared destination, such as `app`");
        }
        destination
    }
}
