//! Installs the pack files that are given at startup.
//!
//! A file that is already installed is not reactivated, so a restart does not undo a rollback. If a pack has no active
//! generation, a new file is activated immediately. Otherwise it is activated only after it has loaded successfully,
//! and the current generation keeps serving until then.

use std::collections::BTreeSet;
use std::sync::Arc;

use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_inbound::intake::ActiveGeneration;
use forebay_store::{InstallMode, ServingGeneration, Store};
use forebay_wasm::{PackFile, generation_label, parse_manifest};

use super::SuperviseError;
use super::rollout::{RolloutError, Rollouts};
use super::routes::Routes;

/// A generation that was installed at startup to replace the active one.
pub(super) struct Staged {
    pub(super) pack: PackName,
    pub(super) number: GenerationNumber,
    pub(super) replaces: GenerationNumber,
}

/// Installs the new files in `packs`. Returns the generations that were staged and still need to be activated.
pub(super) async fn install_packs(
    store: &Store,
    routes: &Routes,
    rollouts: &Rollouts,
    packs: Vec<PackFile>,
) -> Result<Vec<Staged>, SuperviseError> {
    let mut active = store.serving_generations().await?;
    active.retain(|generation| generation.active);
    validate_startup_packs(store, routes, &packs, &active).await?;
    let mut staged = Vec::new();
    for file in packs {
        staged.extend(install_if_new(store, rollouts, file, &active).await?);
    }
    Ok(staged)
}

/// Rejects duplicate packs and route conflicts before anything is stored.
async fn validate_startup_packs(
    store: &Store,
    routes: &Routes,
    packs: &[PackFile],
    active: &[ServingGeneration],
) -> Result<(), SuperviseError> {
    let mut names = BTreeSet::new();
    if let Some(duplicate) = packs.iter().find(|file| !names.insert(&file.manifest.name)) {
        return Err(SuperviseError::DuplicatePack(duplicate.manifest.name.clone()));
    }
    let mut generations: Vec<ActiveGeneration> = packs
        .iter()
        .map(|file| ActiveGeneration {
            pack: file.manifest.name.clone(),
            number: GenerationNumber(0),
            manifest: Arc::new(file.manifest.clone()),
        })
        .collect();
    for serving in active.iter().filter(|serving| !names.contains(&serving.pack)) {
        let Some(generation) = store.generation(&serving.pack, serving.number).await? else {
            continue;
        };
        // An unparsable manifest opens no routes, so it cannot conflict. Readiness reports it.
        if let Ok(manifest) = parse_manifest(&generation.manifest) {
            let (pack, number) = (generation.pack, generation.number);
            generations.push(ActiveGeneration { pack, number, manifest: Arc::new(manifest) });
        }
    }
    Ok(routes.check_conflicts(&generations)?)
}

/// Installs a file if it is new. Returns the new generation if it was staged to replace an active one.
async fn install_if_new(
    store: &Store,
    rollouts: &Rollouts,
    file: PackFile,
    active: &[ServingGeneration],
) -> Result<Option<Staged>, SuperviseError> {
    let pack = file.manifest.name.clone();
    let serving = active.iter().find(|generation| generation.pack == pack).map(|generation| generation.number);
    if let Some(existing) = store.generation_by_digest(&pack, file.digest).await? {
        if serving != Some(existing) {
            let (generation, serving) = (generation_label(&pack, existing), serving.map(|serving| serving.0));
            tracing::warn!(generation, serving, "pack file is already installed but inactive; not activating it");
        }
        return Ok(None);
    }
    let mode = if serving.is_some() { InstallMode::Staged } else { InstallMode::Active };
    let installation = rollouts.stage(file, mode).await.map_err(|error| match error {
        RolloutError::Store(error) => SuperviseError::Store(error),
        other => SuperviseError::Load(forebay_wasm::LoadError(other.to_string())),
    })?;
    Ok(serving.map(|replaces| Staged { pack, number: installation.installed.number, replaces }))
}
