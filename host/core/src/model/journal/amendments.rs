//! Exceptions to the rule that a guest must repeat the steps in its journal exactly when it is executed again. They are
//! stored with the run, and the cursor, which matches the guest's steps against the journal, applies them in every
//! execution.
//!
//! Two operations cause them. A drain may truncate the journal where the new code differs. An operator's replay
//! inherits the steps of an ended run, reuses some of them and replaces the others.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::keys::Occurrence;
use crate::model::time::Timestamp;

/// Corrections that every execution of a run applies to its journal. Most runs have none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Amendments {
    /// Below this number, a request matches the stored one if it has the same target, even if its headers, query or
    /// body differ. An operator sets this to declare that the new code's writes are those already made.
    pub same_writes_below: u32,
    /// The inherited steps that a replay has decided to replace.
    pub deferred: DeferredSteps,
    /// Set once a drain has truncated the journal.
    pub start_times: Option<StartTimes>,
}

/// The inherited steps whose replacements did not fit into a replay's first commit, by number.
///
/// A transaction stores only so many steps. The old rows cannot be removed by truncating the journal, because steps
/// that the replay has reused follow them. They stay until later commits replace them, and this list tells a guest that
/// is rebuilt meanwhile not to take them for its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredSteps(pub BTreeMap<u32, KeyChoice>);

/// The idempotency key of a step that replaces an inherited one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyChoice {
    /// That of the inherited step. It may have taken effect, so the provider must be able to recognize the repetition.
    Kept,
    /// A new one, because the request differs, or the provider would answer the old key with the same rejection.
    New,
}

/// When the sleeps and waits that a drain has removed were first started. If the new code starts them again, they keep
/// their due times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartTimes(BTreeMap<String, Timestamp>);

impl StartTimes {
    /// Records the start of a step.
    pub fn insert(&mut self, step: Occurrence, started_at: Timestamp) {
        self.0.insert(Self::key(step), started_at);
    }

    /// Returns the recorded start of a step.
    pub fn get(&self, step: Occurrence) -> Option<Timestamp> {
        self.0.get(&Self::key(step)).copied()
    }

    /// Identifies a step by its content and the number of identical steps before it. Unlike a step's number, that stays
    /// valid if the new code inserts or removes other steps.
    fn key(Occurrence { digest, earlier }: Occurrence) -> String {
        format!("{:x}.{earlier}", u64::from_be_bytes(digest.as_chunks().0[0]))
    }
}
