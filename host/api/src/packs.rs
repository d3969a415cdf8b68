//! Request and response types for packs and generations.
//!
//! *Activating* a generation makes it receive the new events. *Draining* one moves its unfinished runs to another
//! generation, or fails them.

use std::collections::BTreeMap;

use forebay_core::model::generation::{GenerationStage, StayReason};
use forebay_core::model::names::{DestinationName, PackName, RouteName};
use forebay_core::model::pack::{self, GenerationNumber};
use forebay_core::model::sql::StatementSpec;
use forebay_core::model::statements::PendingApproval;
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Response to `GET /api/v1/packs`.
#[apply(response!)]
pub struct Packs {
    /// Generations grouped by pack, newest first.
    pub items: Vec<Generation>,
}

/// A generation of a pack.
#[apply(response!)]
pub struct Generation {
    /// Pack name.
    pub pack: PackName,
    /// Generation number.
    pub generation: GenerationNumber,
    /// Lifecycle stage.
    pub stage: GenerationStage,
    /// Version from the manifest, or null if this host cannot parse the manifest.
    pub version: Option<String>,
    /// SHA-256 of the pack file, in hexadecimal.
    pub sha256: String,
    /// Size of the WebAssembly component, in bytes.
    pub component_bytes: u64,
    /// When the generation was installed.
    pub installed_at: Timestamp,
    /// When the generation was last activated.
    pub activated_at: Option<Timestamp>,
    /// Number of its runs that have not ended.
    pub unfinished_runs: u64,
    /// Number of its timers that have not become runs yet.
    pub pending_timers: u64,
    /// The flows and schedules that `POST /api/v1/runs` can start while the generation is active.
    pub flows: Vec<DeclaredFlow>,
    /// The destinations that the manifest declares.
    pub destinations: Vec<DeclaredDestination>,
    /// Its SQL statements that may not run until an admin approves them, if there are any.
    pub unapproved: Option<PendingApproval>,
}

/// A flow or a schedule that a pack declares.
#[apply(response!)]
pub struct DeclaredFlow {
    /// The name with which it is started.
    pub name: RouteName,
    /// Whether it is a schedule, which takes no input.
    pub scheduled: bool,
    /// Whether applications and tenants may start it. Otherwise, only an operator of all tenants can.
    pub offered: bool,
    /// Whether they may also give it a source key.
    #[serde(default)]
    pub with_source_key: bool,
}

/// A destination that a pack declares.
#[apply(response!)]
pub struct DeclaredDestination {
    /// Destination name.
    pub name: DestinationName,
    /// The API's public base URL. Requests for URLs below it go to the base URL that the operator has set.
    pub url: Option<String>,
    /// Patterns of other hosts that the pack may call, without the credential.
    pub hosts: Vec<String>,
    /// Time that one attempt of a step may take, instead of the destination's deadline.
    pub timeout_ms: Option<u64>,
    /// The SQL statements that the pack runs there, by name.
    pub statements: BTreeMap<String, StatementSpec>,
    /// If the host has no such destination, the command that creates it.
    pub create_with: Option<String>,
}

impl From<&pack::DeclaredDestination> for DeclaredDestination {
    fn from(declared: &pack::DeclaredDestination) -> Self {
        Self {
            name: declared.name.clone(),
            url: declared.url.as_ref().map(ToString::to_string),
            hosts: declared.hosts.iter().map(ToString::to_string).collect(),
            timeout_ms: declared.timeout.map(|timeout| timeout.as_millis() as u64),
            statements: declared.statements.clone(),
            create_with: None,
        }
    }
}

/// Response to `POST /api/v1/packs`.
#[apply(response!)]
pub struct InstallResponse {
    /// Pack name.
    pub pack: PackName,
    /// Generation number of the installed file.
    pub generation: GenerationNumber,
    /// False if the same file was already installed.
    pub new: bool,
    /// Result of the activation, if one was requested.
    pub activation: Option<Activation>,
    /// The destinations that the manifest declares.
    pub destinations: Vec<DeclaredDestination>,
    /// The SQL statements that an admin must approve before it can be activated, if there are any.
    pub unapproved: Option<PendingApproval>,
}

/// Result of changing a pack's active generation.
#[apply(response!)]
#[derive(Eq)]
pub struct Activation {
    /// Pack name.
    pub pack: PackName,
    /// The active generation, or null if the pack is deactivated.
    pub active: Option<GenerationNumber>,
    /// The previously active generation. Equal to `active` if nothing changed.
    pub previous: Option<GenerationNumber>,
    /// What has become of the work of other generations. Null if the pack is deactivated, or if it could not all be
    /// looked at in time. Runs then still move just before they start.
    pub runs: Option<MovedRuns>,
    /// Warnings, such as that a database could not be asked about the generation's statements.
    pub notes: Vec<String>,
}

/// What an activation has done with the unfinished runs and timers of other generations.
#[apply(response!)]
#[derive(Default, Eq)]
pub struct MovedRuns {
    /// Number of those that had not started, and are now on the active generation.
    pub moved: u64,
    /// The others. They finish where they are, unless their generation is drained.
    pub staying: Vec<StayingRuns>,
}

/// Runs and timers that stay on a generation for the same reason.
#[apply(response!)]
#[derive(Eq)]
pub struct StayingRuns {
    /// Their generation.
    pub generation: GenerationNumber,
    /// Why they stay.
    pub reason: StayReason,
    /// Their number.
    pub count: u64,
}

/// Request body of `POST /api/v1/packs/{pack}/activate`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Activate {
    /// The generation to activate.
    pub generation: ActivationTarget,
    /// Whether runs and timers that have not started, and later successors, stay on their generations too.
    #[serde(default)]
    // A successor starts with an empty journal, so it could change its code.
    pub keep_runs: bool,
    /// The `digest` of the generation's `unapproved` SQL statements, to approve them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approve: Option<String>,
    /// Fail with `conflict` unless this generation is active, so that a repeated rollback goes back no further.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_active: Option<GenerationNumber>,
}

/// The generation that becomes active.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a generation number, `previous` or `none`")]
pub enum ActivationTarget {
    /// A generation by number.
    Number(GenerationNumber),
    /// A generation by keyword.
    Keyword(ActivationKeyword),
}

/// Selects a generation without its number.
#[apply(named_enum!)]
pub enum ActivationKeyword {
    /// The newest generation before the active one that has ever been active.
    Previous,
    /// No generation, which closes the pack's routes.
    None,
}

// To move a run that has started, the host executes the target's code against the run's journal. From the first step
// that differs, the steps are carried out again. If that includes a *write*, a request that has changed something, its
// effect could happen twice, so the run stays. `same_writes` is safe only if the changed requests mean the same, as
// after an update of a client library.
/// Request body of `POST /api/v1/packs/{pack}/drain`. Exactly one of `to` and `fail` must be set.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The generation to drain.
    pub generation: GenerationNumber,
    /// Generation to move the work to.
    #[serde(default)]
    pub to: Option<GenerationNumber>,
    /// Whether to end the runs as failed instead of moving them.
    #[serde(default)]
    pub fail: bool,
    /// Whether to move runs even if they could then repeat writes that have succeeded.
    #[serde(default)]
    pub allow_repeats: bool,
    /// Whether a request counts as the recorded one if only its headers, query, body or API version differ. It then keeps its
    /// recorded result, and is not sent again.
    #[serde(default)]
    pub same_writes: bool,
    /// Whether to only report what would happen.
    #[serde(default)]
    pub dry_run: bool,
    /// The `next` of the previous response, to continue that drain.
    #[serde(default)]
    pub after: Option<i64>,
}

/// Response to `POST /api/v1/packs/{pack}/drain`. In a dry run, the numbers say what would happen.
#[apply(response!)]
#[derive(Default)]
pub struct DrainReport {
    /// Number of runs and timers that were moved as they are, or ended as failed.
    pub rows: u64,
    /// Number of runs that were moved and repeat their latest steps, because the target starts other ones.
    pub replayed: u64,
    /// Number of runs that stay, because they could repeat a write, or a race with a timer, on the target.
    // A run that has won a race against a sleep could lose it the second time.
    pub would_repeat: u64,
    /// Number of runs and timers that stay, because the target lacks their route or flow, or cannot continue their journals.
    pub failing: u64,
    /// Number of runs and timers that are on the generation now. If these are more than stay, make another pass.
    pub remaining: u64,
    /// The first 10 steps that could be repeated, or that the target does not reach.
    pub conflicts: Vec<crate::StepConflict>,
    /// Cursor to pass as `after` to check the remaining runs, or null if all have been checked.
    pub next: Option<i64>,
}

/// Result of draining runs without checking their steps.
#[apply(response!)]
#[derive(Copy, Default, Eq)]
pub struct DrainOutcome {
    /// Number of runs that were moved or ended as failed.
    pub rows: u64,
    /// Number of runs still on the generation, because they are running or exceeded the per-request limit.
    pub remaining: u64,
}
