//! `[forward]`: selects the built-in forwarding flow.

use forebay_core::model::pack::{Forward, Route};
use forebay_settings::section;
use http::header::CONTENT_ENCODING;

use super::values::{Invalid, invalid};
use super::{RawLimits, RawManifest};

/// One transaction stores a copy of the body for each destination.
const DESTINATIONS_MAX: usize = 16;

section! {
    pub(super) struct RawForward {
        /// Event types to forward. A trailing `*` matches any suffix. If empty, all events are forwarded.
        #[schemars(length(max = 256))]
        types: Vec<String> = Vec::new(),
    }
}

impl RawForward {
    pub(super) fn check(&self, manifest: &RawManifest) -> Result<(), Invalid> {
        let code_keys = [
            ("build", manifest.build.is_some()),
            ("imports", !manifest.imports.is_empty()),
            ("limits", manifest.limits != RawLimits::default()),
            ("readers", !manifest.readers.is_empty()),
            ("schedules", !manifest.schedules.is_empty()),
            ("state", manifest.state.is_some()),
        ];
        if let Some((key, _)) = code_keys.into_iter().find(|(_, is_set)| *is_set) {
            return invalid(key, "has no effect with `[forward]`, which runs no code: remove it");
        }
        if !(1..=DESTINATIONS_MAX).contains(&manifest.destinations.len()) {
            return invalid("destinations", format!("must have 1 to {DESTINATIONS_MAX} entries to forward to"));
        }
        if self
            .types
            .iter()
            .any(|pattern| pattern.is_empty() || pattern.strip_suffix('*').unwrap_or(pattern).contains('*'))
        {
            return invalid(
                "forward.types",
                "must contain types such as `invoice.paid`, or prefixes such as `invoice.*`",
            );
        }
        Ok(())
    }

    /// Checks that the route's events can be filtered, and makes it keep what a receiver needs to decode them.
    pub(super) fn check_route(&self, mut route: Route) -> Result<Route, Invalid> {
        if !self.types.is_empty() && route.event_type.is_none() {
            return invalid("event_type", "is not defined for this provider, so no event would match: remove `types`");
        }
        if !route.keep_headers.contains(&CONTENT_ENCODING) {
            route.keep_headers.push(CONTENT_ENCODING);
        }
        Ok(route)
    }
}

impl From<RawForward> for Forward {
    fn from(raw: RawForward) -> Self {
        Self { types: raw.types }
    }
}
