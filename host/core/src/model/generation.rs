//! Lifecycle of a *generation*, which is an installed, immutable version of a pack.
//!
//! A run that has started stays on its generation unless an operator moves it, because other code might not repeat the
//! steps that it has recorded. When a generation is activated, runs that have not started move to it if their
//! [`EntryPoints`] agree.
//!
//! ```text
//!  staged ──activate──> active ──another is activated──> draining ───no unfinished work───> retired
//!                         ▲                                  │                                 │
//!                         └────────────rollback──────────────┴─────────────────────────────────┘
//! ```
//!
//! The stage is derived, not stored, so it cannot become inconsistent. It depends on whether the generation is active,
//! whether it ever was, and whether unfinished work references it. A staged or retired generation is *closed* before it
//! is deleted, so that no new work can come to depend on it. That is done by retention, which deletes old data, and by
//! the removal of its pack.

use std::collections::BTreeMap;

use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::names::{PackName, RouteName};
use super::pack::{GenerationNumber, KeyRule, Manifest, Route};
use crate::named_enum;

/// What a generation lets applications start, and so follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// Its pack.
    pub pack: PackName,
    /// The generation to whose runs it applies. `None` for the active one, whose offer applies to all runs of the pack.
    pub generation: Option<GenerationNumber>,
    /// The flows in `api.flows`.
    pub flows: Vec<RouteName>,
    /// The [offered schedules](Manifest::offers_schedule).
    pub schedules: Vec<RouteName>,
    /// All flows, which a connection or another run may start.
    pub inner_flows: Vec<RouteName>,
}

impl Offer {
    /// Returns what a manifest offers.
    pub fn new(manifest: &Manifest, generation: Option<GenerationNumber>) -> Self {
        let schedules = manifest.schedules.iter().filter(|schedule| manifest.offers_schedule(schedule));
        Self {
            pack: manifest.name.clone(),
            generation,
            flows: manifest.api.flows.clone(),
            schedules: schedules.map(|schedule| schedule.name.clone()).collect(),
            inner_flows: manifest.all_flows().cloned().collect(),
        }
    }
}

/// Lifecycle stage of a generation.
#[apply(named_enum!)]
pub enum GenerationStage {
    /// Installed but never activated.
    Staged,
    /// Receives new events.
    Active,
    /// No longer active; unfinished work still runs on it.
    Draining,
    /// Inactive, unreferenced and unloaded. Can be reactivated.
    Retired,
    /// Takes no new work, and is deleted once no kept run or timer names it. Can be reactivated until then.
    Closed,
}

impl GenerationStage {
    /// Derives the stage from the activation history and the amount of unfinished work.
    pub fn new(active: bool, was_active: bool, unfinished: u64) -> Self {
        match (active, unfinished, was_active) {
            (true, _, _) => GenerationStage::Active,
            (false, 1.., _) => GenerationStage::Draining,
            (false, 0, true) => GenerationStage::Retired,
            (false, 0, false) => GenerationStage::Staged,
        }
    }
}

/// What an activation does with the runs and timers that have not started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnstartedRuns {
    /// They take the active generation, if that is safe.
    Move,
    /// They stay where they are until the next activation. So do their successors.
    Keep,
}

/// Why a run or timer does not move to the active generation by itself.
#[apply(named_enum!)]
pub enum StayReason {
    /// It has stored a step, or is executing.
    Started,
    /// It is a replay, whose generation has been chosen.
    Replay,
    /// It is a child or a child's successor, and its parent's code relies on its input and result.
    Child,
    /// It is from before a rewind that nobody has acknowledged, and so may have written already.
    // The run may have started in the commits that a rewind has lost, so that it only looks as if it had not.
    Rewind,
    /// The active generation lacks its flow or route, or has other keys, ordering or use of state for that route.
    Incompatible,
    /// The activation was asked to move nothing.
    Kept,
}

/// The routes, schedules and flows of a generation, each with a description of what its queued runs rely on.
///
/// An event's keys, its split from a batch and its place in a queue were decided when it was stored, by the rules of
/// the generation that was active then. Code that expects other rules must not get that event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryPoints(BTreeMap<RouteName, Value>);

impl EntryPoints {
    /// Describes the entry points of a manifest.
    pub fn of(manifest: &Manifest) -> Self {
        let has_state = manifest.state.is_some();
        let mut entries = BTreeMap::new();
        // The events of such a route are signals, which end the wait of an existing run and start none.
        for route in manifest.routes.iter().filter(|route| route.signal.is_none()) {
            let Route { dedup_key, source_key, event_list, ordering, coalescing, .. } = route;
            let mut description = json!({
                "dedup_key": dedup_key.as_ref().map(describe_key),
                "source_key": source_key.as_ref().map(describe_key),
                "is_split": event_list.is_some(),
                "ordering": ordering,
                "coalescing": coalescing,
                "has_state": has_state,
            });
            if route.source_rules.collect.is_some() {
                description["collects"] = true.into();
            }
            entries.insert(route.path.clone(), json!({"route": description}));
        }
        for schedule in &manifest.schedules {
            entries.insert(schedule.name.clone(), json!({"schedule": {"has_state": has_state}}));
        }
        for flow in manifest.all_flows() {
            entries.insert(flow.clone(), json!("flow"));
        }
        Self(entries)
    }

    /// Returns `true` if there is an entry point with this name.
    pub fn contains(&self, name: &RouteName) -> bool {
        self.0.contains_key(name)
    }

    /// Returns `true` if both generations have the entry point `name`, and treat its events alike.
    pub fn agrees_with(&self, other: &Self, name: &RouteName) -> bool {
        self.contains(name) && self.0.get(name) == other.0.get(name)
    }
}

fn describe_key(rule: &KeyRule) -> Value {
    match rule {
        KeyRule::Header(name) => json!({"header": name.as_str()}),
        KeyRule::Pointer(pointer) => json!({"pointer": pointer}),
        KeyRule::Pointers(pointers) => json!({"pointers": pointers}),
        KeyRule::Body => json!("body"),
        KeyRule::BodyExcept(fields) => json!({"body_except": fields}),
        KeyRule::Field(name) => json!({"field": name}),
        KeyRule::Base64 { at, pointer } => json!({"base64": [at, pointer]}),
        KeyRule::First(rules) => json!({"first": Vec::from_iter(rules.iter().map(describe_key))}),
        KeyRule::When { flag, then } => json!({"when": {"flag": describe_key(flag), "then": describe_key(then)}}),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inactive_generation_retires_once_drained() {
        let stage = |active, was_active, unfinished| GenerationStage::new(active, was_active, unfinished).as_str();
        assert_eq!(stage(false, false, 0), "staged");
        assert_eq!(stage(true, true, 0), "active");
        assert_eq!(stage(true, true, 9), "active");
        assert_eq!(stage(false, true, 1), "draining");
        assert_eq!(stage(false, true, 0), "retired");
        // Work was moved to a generation that was never active.
        assert_eq!(stage(false, false, 1), "draining");
    }
}
