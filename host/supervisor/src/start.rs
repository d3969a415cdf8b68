//! Installs the pack files that are given at startup.
//! Each becomes a *generation*, an installed version of its pack, of which the *active* one receives new events.
//!
//! A file that is already installed is not reactivated, so a restart does not undo a rollback. If a pack has no active
//! generation, a new file is activated immediately. Otherwise it is activated only after it has loaded successfully,
//! and the current generation keeps serving until then.
//!
//! A *forward* is a pack without code that copies each webhook to destinations. Forwards follow the configuration
//! instead: each start activates the configured ones and deactivates those that were removed (FWD-2). On a shared
//! store, an active forward that this host's configuration lacks may be one that another host has added. Each host
//! therefore records its own forwards in its data directory, and deactivates only those.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use forebay_admission::ActiveGeneration;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::CONFIGURED_VERSION;
use forebay_core::model::pack::{GenerationNumber, Manifest};
use forebay_store::{InstallMode, ServingGeneration, Store};
use forebay_wasm::{PackFile, generation_label, parse_manifest};

use super::SuperviseError;
use super::rollout::Rollouts;
use super::routes::Routes;

/// File in the data directory that lists the forwards of the previous start, one per line.
const FORWARDS_FILE: &str = "forwards";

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
    directory: &Path,
) -> Result<Vec<Staged>, SuperviseError> {
    let mut active = store.packs().serving_generations().await?;
    active.retain(|generation| generation.active);
    let record = directory.join(FORWARDS_FILE);
    let record_error = |error| SuperviseError::File { path: record.clone(), error };
    let previous = match fs::read_to_string(&record) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        result => result.map_err(record_error)?,
    };
    let removed = validate_startup_packs(store, routes, &packs, &active, &previous).await?;
    for file in &packs {
        if let Some(violation) = rollouts.new_violation(file).await? {
            return Err(SuperviseError::Rejected { pack: file.manifest.name.clone(), reason: violation.0 });
        }
    }
    for pack in removed {
        tracing::warn!(%pack, "forward is no longer configured; closing its route");
        rollouts.unconfigure(&pack).await?;
    }
    let forwards = packs.iter().filter(|file| is_configured(&file.manifest));
    let current = forwards.map(|file| file.manifest.name.as_str()).collect::<Vec<_>>().join("\n");
    if store.is_shared() && current != previous {
        fs::write(&record, current).map_err(record_error)?;
    }
    let mut staged = Vec::new();
    for file in packs {
        staged.extend(install_if_new(store, rollouts, file, &active).await?);
    }
    Ok(staged)
}

/// Rejects duplicate packs and route conflicts before anything is stored. Returns the packs to deactivate.
async fn validate_startup_packs(
    store: &Store,
    routes: &Routes,
    packs: &[PackFile],
    active: &[ServingGeneration],
    previous_forwards: &str,
) -> Result<Vec<PackName>, SuperviseError> {
    let mut names = BTreeSet::new();
    if let Some(duplicate) = packs.iter().find(|file| !names.insert(&file.manifest.name)) {
        return Err(SuperviseError::DuplicatePack(duplicate.manifest.name.clone()));
    }
    let mut generations: Vec<ActiveGeneration> = packs
        .iter()
        .map(|file| ActiveGeneration {
            pack: file.manifest.name.clone(),
            // The file has no number yet, and the check for conflicts needs none.
            number: GenerationNumber(0),
            manifest: Arc::new(file.manifest.clone()),
        })
        .collect();
    let mut removed = Vec::new();
    for serving in active.iter().filter(|serving| !names.contains(&serving.pack)) {
        let Some(generation) = store.packs().generation(&serving.pack, serving.number).await? else {
            continue;
        };
        // An unparsable manifest opens no routes, so it cannot conflict. Readiness reports it.
        if let Ok(manifest) = parse_manifest(&generation.manifest) {
            let pack = generation.pack;
            let number = generation.number;
            if is_configured(&manifest) {
                if !store.is_shared() || previous_forwards.lines().any(|name| name == pack.as_str()) {
                    removed.push(pack);
                    continue;
                }
                tracing::warn!(%pack, "serving another host's forward: add its table, or run `forebay pack activate {pack}@none`");
            }
            generations.push(ActiveGeneration { pack, number, manifest: Arc::new(manifest) });
        }
    }
    routes.check_conflicts(&generations)?;
    Ok(removed)
}

/// Returns `true` for a forward that was generated from the configuration.
fn is_configured(manifest: &Manifest) -> bool {
    manifest.forward.is_some() && manifest.version == CONFIGURED_VERSION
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
    let is_configured = is_configured(&file.manifest);
    // A known file is left as it is. The exception is a forward that is configured but not active, which is activated
    // again below.
    if let Some(existing) = store.packs().generation_by_digest(&pack, file.digest).await?
        && (!is_configured || serving == Some(existing))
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
