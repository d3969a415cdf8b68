//! Approves and prepares the SQL statements that a pack declares for its database destinations.
//!
//! The statements run with the destination's login, so an admin must approve their text, unless the destination lists
//! the pack in `trusted_packs`. `rollout` refuses to activate a generation until that has happened, and then has each
//! database prepare the statements, which finds errors before any run does.
//!
//! The publisher checks the approval of each call by itself. The refusals here are therefore not what protects the
//! database. They only keep runs from waiting for an approval.

use std::sync::Arc;

use forebay_core::model::destination::Destinations;
use forebay_core::model::pack::Manifest;
use forebay_core::model::statements::{GenerationStatements, PendingApproval};
use forebay_publisher::{Databases, Preparation};
use forebay_store::{Generation, Store, StoreError};
use forebay_wasm::{generation_label, parse_manifest};

use super::error::RolloutError;

/// Approves and prepares the statements of generations.
#[derive(Clone)]
pub(super) struct StatementReview {
    pub(super) store: Store,
    pub(super) databases: Option<Databases>,
}

impl StatementReview {
    /// Returns the statements of a new generation. Those that are approved in another generation of its pack stay so.
    pub(super) async fn inherit(&self, manifest: &Manifest) -> Result<GenerationStatements, StoreError> {
        let mut statements = GenerationStatements::of(manifest);
        if statements.is_empty() {
            return Ok(statements);
        }
        for other in self.store.packs().generations(&manifest.name).await? {
            // Removing a pack closes its generations. Their approvals are not inherited, because the name may now
            // belong to an unrelated pack.
            if other.closed_at.is_none()
                && let Ok(theirs) = other.statements()
            {
                statements.approve(theirs.approved());
            }
        }
        Ok(statements)
    }

    /// Returns the statements of `generation` that need an approval.
    pub(super) async fn pending(&self, generation: &Generation) -> Result<Option<PendingApproval>, StoreError> {
        let statements = generation.statements()?;
        if statements.is_empty() {
            return Ok(None);
        }
        let destinations = self.destinations().await?;
        Ok(statements.pending(&generation.pack, &destinations))
    }

    /// Approves the pending statements of `generation`, if they are the ones that `digest` stands for. The admin was
    /// shown the digest together with the statements, so nothing unseen is approved.
    pub(super) async fn approve(&self, generation: &Generation, digest: &str) -> Result<(), RolloutError> {
        // A request that is repeated finds nothing left to do.
        let Some(pending) = self.pending(generation).await? else { return Ok(()) };
        if pending.digest != digest {
            return Err(unapproved(generation, &pending, "other SQL statements than those of that digest"));
        }
        let mut statements = generation.statements()?;
        statements.approve(&pending.statements);
        self.store.packs().set_approvals(&generation.pack, generation.digest, &statements).await?;
        tracing::info!(generation = %generation_label(&generation.pack, generation.number), digest, "statements approved");
        Ok(())
    }

    /// Fails if `generation` has statements that may not run.
    pub(super) async fn require_approval(&self, generation: &Generation) -> Result<(), RolloutError> {
        match self.pending(generation).await? {
            Some(pending) => Err(unapproved(generation, &pending, "SQL statements that no admin has approved")),
            None => Ok(()),
        }
    }

    /// Fails if a database rejects a statement of `generation`. Returns a note for each that could not be asked.
    pub(super) async fn prepare(&self, generation: &Generation) -> Result<Vec<String>, RolloutError> {
        let Some(databases) = &self.databases else { return Ok(Vec::new()) };
        if generation.statements()?.is_empty() {
            return Ok(Vec::new());
        }
        let manifest = parse_manifest(&generation.manifest)?;
        let destinations = databases.destinations().await?;
        let Preparation { rejections, notes } = databases.prepare(&manifest, &destinations).await;
        let label = generation_label(&generation.pack, generation.number);
        if !rejections.is_empty() {
            return Err(RolloutError::Rejected(format!(
                "{label} was not activated, because it has statements that cannot run. Correct them, or first migrate \
                 the database:\n  {}",
                rejections.join("\n  ")
            )));
        }
        for note in &notes {
            tracing::warn!(generation = %label, note, "activating a generation with untried statements");
        }
        Ok(notes)
    }

    async fn destinations(&self) -> Result<Arc<Destinations>, StoreError> {
        match &self.databases {
            Some(databases) => databases.destinations().await,
            None => Ok(Arc::default()),
        }
    }
}

fn unapproved(generation: &Generation, pending: &PendingApproval, what: &str) -> RolloutError {
    RolloutError::Unapproved(format!(
        "{} has {what}:\n{pending}They would run with the login of their destination. To approve them, repeat `forebay \
         pack install` or `forebay pack activate` with --approve {}",
        generation_label(&generation.pack, generation.number),
        pending.digest
    ))
}
