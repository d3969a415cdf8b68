//! Installs, activates, rolls back, deactivates and drains generations while the host keeps serving. The admin API
//! calls [`Rollouts`] for the `forebay pack` commands.
//!
//! A *staged* generation is installed but has never been active. A *drain* moves the unfinished runs off a generation.
//!
//! Invariants:
//! - A pack is validated, compiled and test-loaded before it is stored, and a generation is loaded before it is
//!   activated. A rejected rollout changes nothing, so the current generation keeps serving.
//! - A pack can declare SQL statements, which run with the login of one of the operator's databases. Runs are moved
//!   only to a generation whose statements an admin has approved. An activation also has the databases prepare them,
//!   which finds errors early.
//! - Pack files are read, validated and compiled off the serving path, with bounded concurrency.
//! - Operations are idempotent: reinstalling a file returns its existing number. Activating the active generation again
//!   only repeats the last stage of an activation, which moves the runs that have not started to it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_admission::ActiveGeneration;
use forebay_api::{Activation, Drain, DrainReport, MovedRuns};
use forebay_core::model::generation::{EntryPoints, GenerationStage, UnstartedRuns};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{GenerationNumber, Manifest};
use forebay_core::model::statements::PendingApproval;
use forebay_platform::env::{self, Env};
use forebay_publisher::Databases;
use forebay_store::{ActivateOutcome, Generation, InstallMode, InstallOutcome, Store, StoreError, StoredManifest};
use forebay_wasm::{LoadError, PackFile, check_new_manifest, generation_label, parse_manifest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::dry_run::DryRunner;
use super::error::RolloutError;
use super::loader::Loader;
use super::reconciler::Reconciler;
use super::routes::Routes;
use super::statements::StatementReview;

/// Maximum number of pack files that are read, validated and compiled concurrently.
const UPLOADS_MAX: usize = 1;

/// Maximum wait for an upload permit. It is longer than a preview can keep one.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(300);

/// Time that an activation spends on moving the runs that exist.
const MOVE_TIME_MAX: Duration = Duration::from_secs(60);

/// Permit that limits concurrent pack uploads, previews and bulk verifications.
pub struct UploadPermit(#[allow(dead_code, reason = "held only to be released on drop")] OwnedSemaphorePermit);

/// Result of installing a pack file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstalledPack {
    /// Pack name.
    pub pack: PackName,
    /// The generation number and whether it was newly created.
    pub installed: InstallOutcome,
    /// Its manifest.
    pub manifest: Manifest,
}

/// Installs packs and changes their active generations. Clones share the upload limit.
#[derive(Clone)]
pub struct Rollouts {
    store: Store,
    env: Env,
    loader: Loader,
    dry_runner: DryRunner,
    routes: Arc<Routes>,
    reconciler: Arc<Reconciler>,
    statements: StatementReview,
    uploads: Arc<Semaphore>,
}

impl Rollouts {
    pub(super) fn new(
        dry_runner: DryRunner,
        routes: Arc<Routes>,
        reconciler: Arc<Reconciler>,
        databases: Option<Databases>,
    ) -> Self {
        let DryRunner { store, env, loader, .. } = dry_runner.clone();
        let statements = StatementReview { store: store.clone(), databases };
        let uploads = Arc::new(Semaphore::new(UPLOADS_MAX));
        Self { store, env, loader, dry_runner, routes, reconciler, statements, uploads }
    }

    /// Waits for an upload permit, in the order of the calls. Call this before buffering the pack file.
    ///
    /// # Errors
    ///
    /// [`RolloutError::Busy`] if no permit becomes free within five minutes.
    pub async fn acquire_upload(&self) -> Result<UploadPermit, RolloutError> {
        let permit = tokio::time::timeout(UPLOAD_WAIT_MAX, Arc::clone(&self.uploads).acquire_owned()).await;
        permit.ok().and_then(Result::ok).map(UploadPermit).ok_or(RolloutError::Busy)
    }

    /// Validates, compiles and test-loads a pack file, then installs it as a staged generation.
    ///
    /// # Errors
    ///
    /// [`RolloutError::Rejected`] if the file is not a valid pack, and [`RolloutError::Interrupted`] if its compilation
    /// is interrupted. After [`RolloutError::Store`], the change may have been stored anyway.
    pub async fn install(&self, bytes: Bytes, _permit: &UploadPermit) -> Result<InstalledPack, RolloutError> {
        let file = parse_pack_file(bytes).await?;
        if let Some(violation) = self.new_violation(&file).await? {
            return Err(violation.into());
        }
        self.loader.load_file(&file).await?;
        Ok(self.stage(file, InstallMode::Staged).await?)
    }

    /// Returns how `file` breaks the rules for new installs, unless it has been installed before.
    pub(super) async fn new_violation(&self, file: &PackFile) -> Result<Option<LoadError>, StoreError> {
        let Err(violation) = check_new_manifest(&file.manifest_text) else { return Ok(None) };
        let existing = self.store.packs().generation_by_digest(&file.manifest.name, file.digest).await?;
        Ok(existing.is_none().then_some(violation))
    }

    /// Stores a pack file as a generation.
    pub(super) async fn stage(&self, file: PackFile, mode: InstallMode) -> Result<InstalledPack, StoreError> {
        let PackFile { manifest, manifest_text, component, digest } = file;
        let pack = manifest.name.clone();
        let now = self.env.now();
        // Statements that are approved in another generation of the pack need no second approval.
        let statements = self.statements.inherit(&manifest).await?;
        // The entry points describe the rules by which the pack's events are keyed and ordered. The store later
        // compares them to decide whether a queued run can safely move to another generation.
        let stored = StoredManifest { text: manifest_text, entry_points: EntryPoints::of(&manifest), statements };
        let installed = self.store.packs().install(&pack, digest, stored, component, mode, now).await?;
        tracing::info!(generation = %generation_label(&pack, installed.number), new = installed.is_new, "generation installed");
        Ok(InstalledPack { pack, installed, manifest })
    }

    /// Returns the SQL statements of a generation that may not run until an admin approves them.
    ///
    /// # Errors
    ///
    /// [`RolloutError::NotFound`] for an unknown generation.
    pub async fn unapproved(
        &self,
        pack: &PackName,
        number: GenerationNumber,
    ) -> Result<Option<PendingApproval>, RolloutError> {
        let generation = require_generation(&self.store, pack, number).await?;
        Ok(self.statements.pending(&generation).await?)
    }

    /// Approves the statements that [`Self::unapproved`] returns.
    ///
    /// # Errors
    ///
    /// [`RolloutError::NotFound`] for an unknown generation, and [`RolloutError::Unapproved`] if `digest` is not theirs.
    pub async fn approve(&self, pack: &PackName, number: GenerationNumber, digest: &str) -> Result<(), RolloutError> {
        let generation = require_generation(&self.store, pack, number).await?;
        self.statements.approve(&generation, digest).await
    }

    /// Loads a generation on this host and activates it. If `expected` is set, that generation must currently be
    /// active.
    ///
    /// The activation runs in its own task, so it completes even if the returned future is dropped.
    ///
    /// # Errors
    ///
    /// [`RolloutError::NotFound`] for an unknown generation, [`RolloutError::Rejected`] if it cannot be loaded, its
    /// routes conflict or a database rejects a statement, [`RolloutError::Unapproved`] if its statements need an approval,
    /// and [`RolloutError::Conflict`] if `expected` is not active. After [`RolloutError::Store`], the change may have been stored anyway.
    pub async fn activate(
        &self,
        pack: &PackName,
        number: GenerationNumber,
        expected: Option<GenerationNumber>,
        runs: UnstartedRuns,
    ) -> Result<Activation, RolloutError> {
        let rollouts = self.clone();
        let pack = pack.clone();
        let task = env::spawn("activation", async move { rollouts.switch_to(pack, number, expected, runs).await });
        task.await.map_err(|_| StoreError::Unknown("the activation task panicked or was cancelled".to_owned()))?
    }

    async fn switch_to(
        &self,
        pack: PackName,
        number: GenerationNumber,
        expected: Option<GenerationNumber>,
        runs: UnstartedRuns,
    ) -> Result<Activation, RolloutError> {
        let generation = require_generation(&self.store, &pack, number).await?;
        self.check_route_conflicts(&generation).await?;
        // This comes first, so that no database sees text that nobody has approved.
        self.statements.require_approval(&generation).await?;
        let notes = self.statements.prepare(&generation).await?;
        self.reconciler.ensure_loaded(&pack, number).await.map_err(|error| match error {
            RolloutError::Rejected(reason) => RolloutError::Rejected(format!(
                "failed to load generation {number} of pack `{pack}`; the active generation is unchanged: {reason}"
            )),
            error => error,
        })?;
        let now = self.env.now();
        let result = self.store.packs().activate(&pack, Some(number), expected, runs, now).await?;
        Ok(Activation { notes, ..self.finish_switch(pack, Some(number), result).await? })
    }

    /// Activates the earlier generation that was active most recently, and so never one that has been rolled back.
    /// `expected` is as for [`Self::activate`], and `approve` as for [`Self::approve`].
    ///
    /// # Errors
    ///
    /// [`RolloutError::Conflict`] if no generation is active, or no earlier one ever was. Otherwise like
    /// [`Self::activate`].
    pub async fn rollback(
        &self,
        pack: &PackName,
        expected: Option<GenerationNumber>,
        runs: UnstartedRuns,
        approve: Option<&str>,
    ) -> Result<Activation, RolloutError> {
        let generations = self.store.packs().generations(pack).await?;
        if generations.is_empty() {
            return Err(RolloutError::NotFound(format!("pack `{pack}`")));
        }
        let active = generations.iter().find(|generation| generation.active);
        let Some(active) = active.map(|generation| generation.number) else {
            return Err(RolloutError::Conflict(format!(
                "pack `{pack}` has no active generation: activate one with `forebay pack activate {pack}@N`"
            )));
        };
        if expected.is_some_and(|expected| expected != active) {
            return Err(unexpected_active(pack, Some(active)));
        }
        let older = generations.iter();
        let older = older.filter(|generation| generation.number < active && generation.activated_at.is_some());
        let latest = older.max_by_key(|generation| (generation.activated_at, generation.number));
        let target = latest.map(|generation| generation.number).ok_or_else(|| {
            RolloutError::Conflict(format!(
                "cannot roll back pack `{pack}` from generation {active}: no earlier generation was ever active"
            ))
        })?;
        if let Some(digest) = approve {
            self.approve(pack, target, digest).await?;
        }
        self.activate(pack, target, Some(active), runs).await
    }

    /// Closes a pack's routes. Events that were already admitted are still processed.
    ///
    /// # Errors
    ///
    /// [`RolloutError::NotFound`] for an unknown pack. After [`RolloutError::Store`], the change may have been stored
    /// anyway.
    pub async fn deactivate(&self, pack: &PackName) -> Result<Activation, RolloutError> {
        let now = self.env.now();
        let result = self.store.packs().activate(pack, None, None, UnstartedRuns::Keep, now).await?;
        self.finish_switch(pack.clone(), None, result).await
    }

    /// Closes all generations of a pack, so that they take no new work. Retention deletes them with their last runs,
    /// and then the data that the pack has stored.
    ///
    /// # Errors
    ///
    /// [`RolloutError::Conflict`] if the pack is active, or has unfinished runs or timers.
    pub async fn remove(&self, pack: &PackName) -> Result<(), RolloutError> {
        let generations = self.store.packs().list_generations(Some(pack)).await?;
        if generations.is_empty() {
            return Err(RolloutError::NotFound(format!("pack `{pack}`")));
        }
        if let Some(draining) = generations.iter().find(|status| status.stage() == GenerationStage::Draining) {
            let generation = generation_label(pack, draining.generation.number);
            return Err(RolloutError::Conflict(format!(
                "{generation} has unfinished runs or timers: let them end, or see `forebay pack drain {generation} --fail`"
            )));
        }
        if !self.store.packs().remove(pack, self.env.now()).await? {
            return Err(RolloutError::Conflict(format!(
                "pack `{pack}` is active: first run `forebay pack activate {pack}@none`"
            )));
        }
        tracing::info!(%pack, "pack removed");
        Ok(())
    }

    /// Deactivates a forward whose table has been removed. Each host closes its route when it next reconciles.
    pub(super) async fn unconfigure(&self, pack: &PackName) -> Result<(), StoreError> {
        tracing::warn!(%pack, "forward is no longer configured; closing its route");
        self.store.packs().activate(pack, None, None, UnstartedRuns::Keep, self.env.now()).await.map(drop)
    }

    /// Moves a generation's pending work to another generation of the pack or, if the request names none, fails it.
    ///
    /// # Errors
    ///
    /// [`RolloutError::NotFound`] for an unknown generation, [`RolloutError::Conflict`] if the source is active or is
    /// the target, and [`RolloutError::Rejected`] if the target cannot be run. After [`RolloutError::Store`], some work
    /// may have been drained anyway.
    pub async fn drain_generation(&self, pack: &PackName, request: &Drain) -> Result<DrainReport, RolloutError> {
        let from = request.generation;
        let source = require_generation(&self.store, pack, from).await?;
        if source.active {
            return Err(RolloutError::Conflict(format!(
                "cannot drain generation {from} of pack `{pack}` while it is active: activate another generation first"
            )));
        }
        if let Some(to) = request.to {
            if from == to {
                return Err(RolloutError::Conflict("a generation cannot be drained to itself".to_owned()));
            }
            if !request.dry_run {
                // Retention deletes unused generations, and the target may be one until the first run has moved to it.
                self.store.packs().keep(pack, to, self.env.now()).await?;
            }
            let target = require_generation(&self.store, pack, to).await?;
            self.statements.require_approval(&target).await?;
        }
        let drained = self.dry_runner.drain(pack, request).await?;
        if !request.dry_run {
            let DrainReport { rows, replayed, remaining, .. } = &drained;
            let to = request.to.map(|to| to.0);
            tracing::info!(generation = %generation_label(pack, from), to, rows, replayed, remaining, "generation drained");
            self.reconcile_now().await;
        }
        Ok(drained)
    }

    /// Handles the store's answer to an activation or deactivation: applies it to this host, and moves the unstarted
    /// runs.
    async fn finish_switch(
        &self,
        pack: PackName,
        number: Option<GenerationNumber>,
        result: ActivateOutcome,
    ) -> Result<Activation, RolloutError> {
        let previous = match result {
            ActivateOutcome::Activated { previous } => previous,
            ActivateOutcome::AlreadyActive => number,
            ActivateOutcome::NotFound => return Err(RolloutError::NotFound(format!("pack `{pack}`"))),
            ActivateOutcome::Conflict { active } => return Err(unexpected_active(&pack, active)),
        };
        let current = number.map(|number| number.0);
        let before = previous.map(|number| number.0);
        tracing::info!(%pack, generation = current, previous = before, "active generation changed");
        self.reconcile_now().await;
        let runs = if number.is_some() { self.move_unstarted(&pack).await } else { None };
        Ok(Activation { pack, active: number, previous, runs, notes: Vec::new() })
    }

    /// Moves what has not started to the active generation. Returns `None` if that fails or takes too long, which does not
    /// undo the activation: the remaining runs move when they are claimed.
    async fn move_unstarted(&self, pack: &PackName) -> Option<MovedRuns> {
        match tokio::time::timeout(MOVE_TIME_MAX, self.store.work().rebind(pack, self.env.now())).await {
            Ok(Ok(runs)) => {
                let staying: u64 = runs.staying.iter().map(|runs| runs.count).sum();
                tracing::info!(%pack, moved = runs.moved, staying, "unstarted runs moved to the active generation");
                return Some(runs);
            }
            Ok(Err(error)) => {
                tracing::warn!(%pack, %error, "failed to move unstarted runs; they move when they are claimed")
            }
            Err(_) => tracing::warn!(%pack, "timed out moving unstarted runs; the rest move when they are claimed"),
        }
        None
    }

    /// Applies a change to this host before the caller responds. If the store is unavailable, the next tick applies it.
    async fn reconcile_now(&self) {
        if let Err(error) = self.reconciler.reconcile().await {
            tracing::warn!(%error, "failed to reconcile generations; will retry");
        }
    }

    /// Rejects a generation whose routes conflict with those of another active pack.
    async fn check_route_conflicts(&self, generation: &Generation) -> Result<(), RolloutError> {
        let mut generations = vec![to_active_generation(generation)?];
        let mut others = self.store.packs().serving_generations().await?;
        others.retain(|other| other.active && other.pack != generation.pack);
        let keys = Vec::from_iter(others.into_iter().map(|other| (other.pack, other.number)));
        // A pack whose manifest is invalid has no routes to conflict with.
        let (others, _) = self.routes.load_manifests(&keys).await?;
        generations.extend(others);
        Ok(self.routes.check_conflicts(&generations)?)
    }
}

/// Fetches a generation, or returns [`RolloutError::NotFound`].
pub(super) async fn require_generation(
    store: &Store,
    pack: &PackName,
    number: GenerationNumber,
) -> Result<Generation, RolloutError> {
    let generation = store.packs().generation(pack, number).await?;
    generation.ok_or_else(|| RolloutError::NotFound(format!("generation {number} of pack `{pack}`")))
}

fn to_active_generation(generation: &Generation) -> Result<ActiveGeneration, LoadError> {
    let manifest = Arc::new(parse_manifest(&generation.manifest)?);
    Ok(ActiveGeneration { pack: generation.pack.clone(), number: generation.number, manifest })
}

/// Parses a pack file on the blocking thread pool.
pub(super) async fn parse_pack_file(bytes: Bytes) -> Result<PackFile, LoadError> {
    let task = env::spawn_blocking(move || PackFile::parse(&bytes));
    task.await.unwrap_or_else(|error| Err(LoadError(format!("failed to read the pack file: {error}"))))
}

/// Returns the error for an activation that expected another generation than `active`.
fn unexpected_active(pack: &PackName, active: Option<GenerationNumber>) -> RolloutError {
    let active = active.map_or("none".to_owned(), |active| active.to_string());
    RolloutError::Conflict(format!(
        "the active generation of pack `{pack}` is now {active}, so nothing was activated: check whether the change is \
         still needed"
    ))
}
