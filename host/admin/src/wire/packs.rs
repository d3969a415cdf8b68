//! Request and response types for packs and generations.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{self as store, DrainProgress};
use forebay_wasm::parse_manifest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;
use forebay_supervisor::{GenerationSwitch, InstalledPack};

/// Response to `GET /api/v1/packs`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Packs {
    /// Generations grouped by pack, newest first.
    pub items: Vec<Generation>,
}

/// A generation of a pack.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Generation {
    /// Pack name.
    pub pack: String,
    /// Generation number.
    pub generation: u32,
    /// Lifecycle stage: `staged`, `active`, `draining` or `retired`.
    pub stage: String,
    /// Version from the manifest, or null if this host cannot parse the manifest.
    #[schema(required = true)]
    pub version: Option<String>,
    /// SHA-256 of the pack file, in hexadecimal.
    pub sha256: String,
    /// Size of the WebAssembly component, in bytes.
    pub component_bytes: u64,
    /// When the generation was installed.
    pub installed_at: String,
    /// When the generation was last activated.
    #[schema(required = true)]
    pub activated_at: Option<String>,
    /// Counts of the generation's unfinished work items by state, plus actions that are not yet due under the key
    /// `action`. Zero counts are omitted.
    pub unfinished: BTreeMap<String, u64>,
}

/// Response to `POST /api/v1/packs`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct InstallResponse {
    /// Pack name.
    pub pack: String,
    /// Generation number of the installed file.
    pub generation: u32,
    /// False if the same file was already installed.
    pub new: bool,
    /// Result of the activation, if one was requested.
    #[schema(required = true)]
    pub activation: Option<Activation>,
}

/// Result of changing a pack's active generation.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Activation {
    /// Pack name.
    pub pack: String,
    /// The active generation, or null if the pack is deactivated.
    #[schema(required = true)]
    pub active: Option<u32>,
    /// The previously active generation. Equal to `active` if nothing changed.
    #[schema(required = true)]
    pub previous: Option<u32>,
}

/// Request body of `POST /api/v1/packs/{pack}/activate`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Activate {
    /// The generation to activate.
    pub generation: u32,
}

/// Optional request body of `POST /api/v1/packs/{pack}/rollback`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Rollback {
    /// Generation to roll back to. Defaults to the newest earlier generation that has been active.
    #[serde(default)]
    pub to: Option<u32>,
}

/// Request body of `POST /api/v1/packs/{pack}/drain`. Exactly one of `to` and `dead_letter` must be set.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// The generation to drain.
    pub generation: u32,
    /// Generation to move the work to.
    #[serde(default)]
    pub to: Option<u32>,
    /// Whether to mark the work as dead instead of moving it.
    #[serde(default)]
    pub dead_letter: bool,
}

/// Result of a drain.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DrainOutcome {
    /// Number of work items moved or dead-lettered.
    pub rows: u64,
    /// Number of work items still on the generation, because they are running or exceeded the per-request limit.
    pub remaining: u64,
}

impl From<store::GenerationStatus> for Generation {
    fn from(status: store::GenerationStatus) -> Self {
        let stage = status.stage().as_str().to_owned();
        let generation = status.generation;
        let unfinished = status.unfinished.into_iter();
        let actions = (status.actions > 0).then(|| ("action".to_owned(), status.actions));
        Self {
            pack: generation.pack.to_string(),
            generation: generation.number.0,
            stage,
            version: parse_manifest(&generation.manifest).ok().map(|manifest| manifest.version),
            sha256: HEXLOWER.encode(&generation.digest),
            component_bytes: generation.component_bytes,
            installed_at: rfc3339(generation.installed_at),
            activated_at: generation.activated_at.map(rfc3339),
            unfinished: unfinished.map(|(state, count)| (state.as_str().to_owned(), count)).chain(actions).collect(),
        }
    }
}

impl InstallResponse {
    /// Builds the response for an install and its optional activation.
    pub fn new(installation: InstalledPack, switch: Option<GenerationSwitch>) -> Self {
        Self {
            pack: installation.pack.to_string(),
            generation: installation.installed.number.0,
            new: installation.installed.is_new,
            activation: switch.map(Activation::from),
        }
    }
}

impl From<GenerationSwitch> for Activation {
    fn from(switch: GenerationSwitch) -> Self {
        let number = |number: Option<GenerationNumber>| number.map(|number| number.0);
        Self { pack: switch.pack.to_string(), active: number(switch.active), previous: number(switch.previous) }
    }
}

impl From<DrainProgress> for DrainOutcome {
    fn from(drained: DrainProgress) -> Self {
        Self { rows: drained.rows, remaining: drained.remaining }
    }
}
