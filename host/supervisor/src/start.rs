//! Installs the pack files that are given at startup. Each becomes a generation.
//!
//! A file that is already installed is not reactivated, so a restart does not undo a rollback. If a pack has no active
//! generation, a new file is activated immediately. Otherwise it is activated only after it has loaded successfully,
//! and the current generation keeps serving until then.
//!
//! A *forward* is a pack without code that copies each webhook to destinations. Forwards follow the configuration
//! instead: each start activates the configured ones and deactivates those that were removed. On a shared
//! store, the [`Roster`] tells which of them other hosts still have.
//!
//! A forward is activated again because reverting an edit of the configuration would otherwise have no effect: its
//! earlier generation is already installed. One that the file lacks is not simply closed, because a single host with an
//! outdated file would then make all answer `404`, and some providers never retry.

use std::collections::BTreeSet;
use std::sync::Arc;

use forebay_admission::ActiveGeneration;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{Generation, InstallMode, ServingGeneration, Store};
use forebay_wasm::{PackFile, generation_label, parse_manifest};

use super::SuperviseError;
use super::peers::{Roster, is_configured};
use super::rollout::Rollouts;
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
    roster: &Roster,
) -> Result<Vec<Staged>, SuperviseError> {
    let mut active = store.packs().serving_generations().await?;
    active.retain(|generation| generation.active);
    let removed = validate_startup_packs(store, routes, &packs, &active, roster).await?;
    for file in &packs {
        if let Some(violation) = rollouts.new_violation(file).await? {
            return Err(SuperviseError::Rejected { pack: file.manifest.name.clone(), reason: violation.0 });
        }
    }
    for pack in removed {
        rollouts.unconfigure(&pack).await?;
    }
    let mut staged = Vec::new();
    for file in packs {
        staged.extend(install_if_new(store, rollouts, file, &active, roster).await?);
    }
    Ok(staged)
}

/// Rejects duplicate packs and route conflicts before anything is stored. Returns the packs to deactivate.
async fn validate_startup_packs(
    store: &Store,
    routes: &Routes,
    packs: &[PackFile],
    active: &[ServingGeneration],
    roster: &Roster,
) -> Result<Vec<PackName>, SuperviseError> {
    let mut names = BTreeSet::new();
    if let Some(duplicate) = packs.iter().find(|file| !names.insert(&file.manifest.name)) {
        return Err(SuperviseError::DuplicatePack(duplicate.manifest.name.clone()));
    }
    let mut generations = Vec::new();
    let mut new_files = Vec::new();
    for PackFile { manifest, digest, .. } in packs {
        // The file has no number yet, and the check for conflicts needs none.
        let number = GenerationNumber(0);
        let generation = ActiveGeneration { pack: manifest.name.clone(), number, manifest: Arc::new(manifest.clone()) };
        if store.packs().generation_by_digest(&manifest.name, *digest).await?.is_none() {
            new_files.push(generation.clone());
        }
        generations.push(generation);
    }
    let mut removed = Vec::new();
    for serving in active.iter().filter(|serving| !names.contains(&serving.pack)) {
        let Some(generation) = store.packs().generation(&serving.pack, serving.number).await? else {
            continue;
        };
        // An unparsable manifest opens no routes, so it cannot conflict. Readiness reports it.
        if let Ok(manifest) = parse_manifest(&generation.manifest) {
            let is_forward = is_configured(&manifest);
            let Generation { pack, number, .. } = generation;
            let other = ActiveGeneration { pack, number, manifest: Arc::new(manifest) };
            // A new file can take over a forward's route, although hosts that have yet to restart still have its table.
            let is_replaced =
                || routes.check_conflicts(&[&new_files[..], std::slice::from_ref(&other)].concat()).is_err();
            if is_forward && (!roster.may_have_forward(&other.pack) || is_replaced()) {
                removed.push(other.pack);
            } else {
                generations.push(other);
            }
        }
    }
    routes.check_conflicts(&generations)?;
    Ok(removed)
}

/// Installs a file if it is new. Returns the new generation if it was staged to replace an active one.
async fn install_if_new(
    store: &Store,
    rollouts: &Rollouts,
    file: PackFile,
    active: &[ServingGeneration],
    roster: &Roster,
) -> Result<Option<Staged>, SuperviseError> {
    let pack = file.manifest.name.clone();
    let serving = active.iter().find(|generation| generation.pack == pack).map(|generation| generation.number);
    let is_configured = is_configured(&file.manifest);
    // A known file is left as it is. The exception is a forward, whose table may have been reverted. It is activated
    // again below, unless a host still has the table that is active, which suggests that this host's is outdated.
    let is_reverted = match serving {
        Some(number) if is_configured => {
            let generation = store.packs().generation(&pack, number).await?;
            generation.is_none_or(|generation| generation.digest != file.digest && !roster.has_table(&generation))
        }
        Some(_) | None => is_configured,
    };
    if let Some(existing) = store.packs().generation_by_digest(&pack, file.digest).await?
        && !is_reverted
    {
        // Retention may delete this generation. The record keeps a later start from taking its file for a new one,
        // which would replace every deploy since.
        store.packs().record_startup_file(&pack, file.digest, existing).await?;
        if serving != Some(existing) {
            let generation = generation_label(&pack, existing);
            let serving = serving.map(|serving| serving.0);
            tracing::warn!(generation, serving, "pack file is already installed but inactive; not activating it");
        }
        return Ok(None);
    }
    // A forward has no code that could fail to load, so it is activated at once.
    let replaces = if is_configured { None } else { serving };
    let mode = if replaces.is_some() { InstallMode::Staged } else { InstallMode::Active };
    let digest = file.digest;
    let installation = rollouts.stage(file, mode).await?;
    store.packs().record_startup_file(&pack, digest, installation.installed.number).await?;
    let number = installation.installed.number;
    // A pack's SQL statements run with the login of one of the operator's databases, so an admin must approve them.
    // Whoever has built the file need not be one, so starting a host with it approves nothing.
    if let Ok(Some(_)) = rollouts.unapproved(&pack, number).await {
        let generation = generation_label(&pack, number);
        tracing::warn!(generation, "the pack has SQL statements to approve: run `forebay pack activate {generation}`");
    }
    Ok(replaces.map(|replaces| Staged { pack, number, replaces }))
}
