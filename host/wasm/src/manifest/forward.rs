//! Validates the manifest's `[forward]` table, with which a pack has no code and sends its events to its destinations.
//!
//! Most checks here reject the other keys of the manifest that only make sense for a pack with code.

use forebay_core::model::names::TypePattern;
use forebay_core::model::pack::{AckResponse, DeclaredDestination, Forward, Manifest, Route};
use http::header::CONTENT_ENCODING;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, Parsed, forbid, invalid};
use super::{RawLimits, RawManifest};

/// One transaction stores a copy of the body for each destination.
const DESTINATIONS_MAX: usize = 16;

/// Number of messages that one run commits, which is also the highest `limits.messages` of a pack with code.
const MESSAGES_MAX: usize = 1_024;

/// Number of events in a batch.
///
/// It does not depend on the pack's own destinations, because a run keeps the `collect` with which it arrived when a
/// deploy, a drain or a replay gives it a generation that has more.
const BATCH_EVENTS_MAX: usize = MESSAGES_MAX / DESTINATIONS_MAX;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawForward {
    /// Event types to forward. A trailing `*` matches any suffix. If empty, all events are forwarded.
    #[schemars(length(max = 256))]
    #[serde(default)]
    types: Vec<Parsed<TypePattern>>,
}

impl RawForward {
    /// Checks the other keys of a forwarding manifest.
    pub(super) fn check_manifest(manifest: &RawManifest) -> Result<(), Invalid> {
        let code_keys = [
            ("api", manifest.api.is_some()),
            ("build", manifest.build.is_some()),
            ("connections", !manifest.connections.is_empty()),
            ("flows", !manifest.flows.is_empty()),
            ("imports", !manifest.imports.is_empty()),
            ("limits", manifest.limits != RawLimits::default()),
            ("readers", !manifest.readers.is_empty()),
            ("schedules", !manifest.schedules.is_empty()),
            ("state", manifest.state.is_some()),
            ("statements", !manifest.statements.is_empty()),
        ];
        forbid(&code_keys, "has no effect with `[forward]`, which runs no code: remove it")?;
        if !(1..=DESTINATIONS_MAX).contains(&manifest.destinations.len()) {
            return invalid("destinations", format!("must have 1 to {DESTINATIONS_MAX} entries to forward to"));
        }
        Ok(())
    }
}

/// Checks that the events of every route can be filtered by type, if `types` asks for that.
pub(super) fn check_types(manifest: &Manifest) -> Result<(), Invalid> {
    let is_filtered = manifest.forward.as_ref().is_some_and(|forward| !forward.types.is_empty());
    match manifest.routes.iter().find(|route| is_filtered && route.event_type.is_none()) {
        Some(Route { path, .. }) => {
            invalid("forward.types", format!("cannot match, because events of `{path}` have no type: remove `types`"))
        }
        None => Ok(()),
    }
}

/// Checks that a route needs no code, makes it keep what a receiver needs to decode its events, and bounds its batches.
pub(super) fn check_route(mut route: Route) -> Result<Route, Invalid> {
    if route.signal.is_some() {
        return invalid("signal", "has no effect with `[forward]`, which never waits for a signal: remove it");
    }
    if matches!(route.response, AckResponse::Flow { .. }) {
        return invalid("response", "cannot come from the flow with `[forward]`, which runs no code: use a constant");
    }
    // The body is forwarded as it arrived, so the receiver has to know whether it is compressed.
    if !route.keep_headers.contains(&CONTENT_ENCODING) {
        route.keep_headers.push(CONTENT_ENCODING);
    }
    if let Some(collect) = &mut route.source_rules.collect {
        collect.max_events = Some(collect.events_max().min(BATCH_EVENTS_MAX) as u32);
    }
    Ok(route)
}

/// Checks that a destination has no keys that apply only to steps.
pub(super) fn check_destination(destination: DeclaredDestination) -> Result<DeclaredDestination, Invalid> {
    let step_keys = [
        ("hosts", !destination.hosts.is_empty()),
        ("timeout_ms", destination.timeout.is_some()),
        ("attempts", destination.retries.attempts.is_some()),
        ("retry_time_ms", destination.retries.time.is_some()),
        ("allow", !destination.retries.allow.is_empty()),
    ];
    forbid(&step_keys, "has no effect with `[forward]`, which takes no steps: remove it")?;
    Ok(destination)
}

impl From<RawForward> for Forward {
    fn from(raw: RawForward) -> Self {
        Self { types: raw.types.into_iter().map(|pattern| pattern.0).collect() }
    }
}
