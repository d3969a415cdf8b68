//! Installs and activates generations, for the supervisor's rollouts.
//!
//! A generation's WebAssembly component can exceed a server's packet limit, so it is stored first, in chunks that are
//! addressed by its digest. This module also creates the rows of the configured tenants at startup.
//!
//! Invariants:
//! - A generation is only inserted once its whole component is stored, which the inserting transaction verifies.
//! - Activations of one pack are serialized by its row. Storing a webhook does not lock that row, so a webhook can
//!   still commit on the previous generation.

use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};
use sha2::{Digest, Sha256};

use super::{ActivateOutcome, InstallMode, InstallOutcome, StoredManifest};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Packs;

/// Maximum chunk size, well below the packet and row size limits of all supported servers.
const CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// How long chunks without a generation are retained. Far longer than any installation takes.
const ORPHAN_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// A request to create a generation whose chunks are already stored.
#[derive(Debug, Clone)]
struct Installation {
    pack: PackName,
    digest: [u8; 32],
    manifest: StoredManifest,
    component_digest: [u8; 32],
    component_bytes: u64,
    mode: InstallMode,
    now: Timestamp,
}

/// Value of `pack.active_generation` when no generation is active.
pub(crate) const NONE_ACTIVE: GenerationNumber = GenerationNumber(0);

const INSERT_TENANT: &str = "INSERT INTO tenant (name, created_at) VALUES {batch} ON CONFLICT (name) DO NOTHING";

/// Chunks are content-addressed, so an existing one only has its timestamp refreshed.
const STORE_CHUNK: &str = "
    INSERT INTO component_chunk (digest, position, stored_at, bytes) VALUES {batch}
    ON CONFLICT (digest, position) DO UPDATE SET stored_at = excluded.stored_at";

const STORED_BYTES: &str = "SELECT coalesce(sum(length(bytes)), 0) FROM component_chunk WHERE digest = :digest";

const ORPHAN: &str = "
    SELECT digest FROM component_chunk
    WHERE digest NOT IN (SELECT component_digest FROM generation) AND stored_at < :before LIMIT 1";

const REMOVE_ORPHAN: &str = "
    DELETE FROM component_chunk WHERE digest = :digest AND stored_at < :before
        AND NOT EXISTS (SELECT 1 FROM generation WHERE generation.component_digest = component_chunk.digest)";

const CREATE_PACK: &str = "INSERT INTO pack (name, active_generation) VALUES {batch} ON CONFLICT (name) DO NOTHING";

pub(crate) const LOCK_PACK: &str = "SELECT active_generation FROM pack WHERE name = :pack FOR UPDATE";

/// Selects the generation of a pack file, if it is installed, and the number that a new generation would get.
const NUMBERS: &str = "
    SELECT (SELECT number FROM generation WHERE pack = :pack AND digest = :digest) AS existing,
        last_generation + 1 AS unused FROM pack WHERE name = :pack";

const INSERT_GENERATION: &str = "
    INSERT INTO generation (pack, number, digest, installed_at, manifest, entry_points, statements, component_digest,
        component_bytes)
    VALUES {batch}";

/// The last number is stored with the pack, so that the number of a deleted generation is not given out again.
const SET_LAST: &str = "UPDATE pack SET last_generation = :number WHERE name = :pack";

const KEEP_PACK: &str = "UPDATE pack SET removed_at = NULL WHERE name = :pack";

const KEEP_GENERATION: &str =
    "UPDATE generation SET used_at = :now, closed_at = NULL WHERE pack = :pack AND number = :number";

/// Retention deletes an inactive generation some time after its `used_at`, so that period starts when it is replaced.
const RETIRE_ACTIVE: &str = "
    UPDATE generation SET used_at = :now WHERE pack = :pack AND number = (SELECT active_generation FROM pack WHERE name = :pack)";

const RECORD_STARTUP_FILE: &str = "
    INSERT INTO startup_file (pack, digest, number) VALUES {batch} ON CONFLICT (pack, digest) DO NOTHING";

const EXISTS: &str = "SELECT EXISTS (SELECT 1 FROM generation WHERE pack = :pack AND number = :number)";

const SET_ACTIVE: &str = "UPDATE pack SET active_generation = :number WHERE name = :pack";

/// While `moves_runs` is set, the runs and timers of other generations that have not started yet switch to the active
/// one, if that is safe. `queue::rebind` does that.
const SET_MOVES_RUNS: &str = "UPDATE pack SET moves_runs = :moves_runs WHERE name = :pack";

const SET_ACTIVATED_AT: &str = "UPDATE generation SET activated_at = :now WHERE pack = :pack AND number = :number";

const LAST_ACTIVATED_AT: &str = "
    SELECT activated_at FROM generation WHERE pack = :pack AND activated_at >= :now ORDER BY activated_at DESC LIMIT 1";

const BACKDATE: &str = "UPDATE generation SET activated_at = activated_at - :shift_ms WHERE pack = :pack";

impl Packs<'_> {
    /// Creates the tenants that do not exist yet.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn ensure_tenants(self, names: &[TenantName], now: Timestamp) -> Result<(), StoreError> {
        let inserts = names.iter().map(|name| query!(INSERT_TENANT, name, created_at = now)).collect();
        self.store.write_queries("ensure_tenants", inserts).await
    }

    /// Installs a pack by storing its component, one chunk per transaction, and then the generation. Reinstalling the
    /// same digest returns the existing generation.
    ///
    /// A crash can leave orphaned chunks. A retry reuses them, or retention deletes them.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). The chunks that were already stored remain.
    pub async fn install(
        self,
        pack: &PackName,
        digest: [u8; 32],
        manifest: StoredManifest,
        component: Bytes,
        mode: InstallMode,
        now: Timestamp,
    ) -> Result<InstallOutcome, StoreError> {
        let component_digest: [u8; 32] = Sha256::digest(&component).into();
        self.store_component(component_digest, &component, now).await?;
        let component_bytes = component.len() as u64;
        let pack = pack.clone();
        let installation = Installation { pack, digest, manifest, component_digest, component_bytes, mode, now };
        self.store.write("install", move |tx| Box::pin(install(tx, installation))).await?
    }

    /// Sets the generation that new events of `pack` use, or deactivates the pack if `number` is `None`.
    ///
    /// If `expected` is set, the change only applies while that generation is active. `runs` decides whether the runs
    /// that have not started yet switch to the new generation.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn activate(
        self,
        pack: &PackName,
        number: Option<GenerationNumber>,
        expected: Option<GenerationNumber>,
        runs: UnstartedRuns,
        now: Timestamp,
    ) -> Result<ActivateOutcome, StoreError> {
        let pack = pack.clone();
        self.store.write("activate", move |tx| Box::pin(activate(tx, pack, number, expected, runs, now))).await
    }

    /// Keeps retention from deleting a generation to which runs are about to be moved, unless it is already gone.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn keep(self, pack: &PackName, number: GenerationNumber, now: Timestamp) -> Result<(), StoreError> {
        let pack = pack.clone();
        let write = self.store.write("keep_generation", move |tx| {
            keep(tx, &pack, number, now);
            Box::pin(async { Ok(()) })
        });
        write.await
    }

    /// Records that a host has been started with a pack file. If it is started with it again after retention has deleted the
    /// generation, the file must not count as new, or it would replace every later deploy.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn record_startup_file(
        self,
        pack: &PackName,
        digest: [u8; 32],
        number: GenerationNumber,
    ) -> Result<(), StoreError> {
        self.store.write_queries("record_startup_file", vec![query!(RECORD_STARTUP_FILE, pack, digest, number)]).await
    }

    /// Deletes one component that no generation has. Returns `false` if there was none.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_component(self, now: Timestamp) -> Result<bool, StoreError> {
        // This is the earliest time that any clock shows, so a fast clock cannot delete the chunks of an installation
        // in progress.
        let before = self.store.retention_time(now).await? - ORPHAN_TTL;
        let Some(digest) = self.store.query_optional::<[u8; 32], _>(query!(ORPHAN, before)).await? else {
            return Ok(false);
        };
        self.store.write_queries("purge_component", vec![query!(REMOVE_ORPHAN, digest, before)]).await?;
        Ok(true)
    }

    /// Stores the chunks of `component`.
    pub(crate) async fn store_component(
        self,
        digest: [u8; 32],
        component: &[u8],
        now: Timestamp,
    ) -> Result<(), StoreError> {
        for (position, bytes) in component.chunks(CHUNK_BYTES_MAX).enumerate() {
            let chunk = query!(STORE_CHUNK, digest, position, stored_at = now, bytes);
            self.store.write("store_component", move |tx| tx.connection.modify(chunk)).await?;
        }
        Ok(())
    }
}

async fn install(
    tx: &mut Transaction<'_>,
    installation: Installation,
) -> Result<Result<InstallOutcome, StoreError>, SqlError> {
    let Installation { ref pack, digest, manifest, component_digest, component_bytes, mode, now } = installation;
    tx.connection.buffer(query!(CREATE_PACK, name = pack, active_generation = NONE_ACTIVE));
    tx.connection.query(query!(LOCK_PACK, pack)).await?;
    let numbers = tx.connection.query(query!(NUMBERS, pack, digest)).await?;
    let (existing, unused): (Option<GenerationNumber>, _) = numbers.one(columns!(existing, unused))?;
    let number = existing.unwrap_or(unused);
    if existing.is_none() {
        let stored_bytes: u64 = tx.connection.query_one(query!(STORED_BYTES, digest = component_digest)).await?;
        if stored_bytes != component_bytes {
            return Ok(Err(StoreError::Unavailable(format!(
                "component is incomplete ({stored_bytes} of {component_bytes} bytes stored): install the pack again"
            ))));
        }
        tx.connection.buffer(query!(
            INSERT_GENERATION,
            pack,
            number,
            digest,
            installed_at = now,
            manifest = manifest.text,
            entry_points = serde_json::json!(manifest.entry_points).to_string(),
            statements = serde_json::json!(manifest.statements).to_string(),
            component_digest,
            component_bytes
        ));
        tx.connection.buffer(query!(SET_LAST, pack, number));
    }
    keep(tx, pack, number, now);
    if mode == InstallMode::Active {
        set_active(tx, pack, Some(number), now).await?;
        tx.connection.buffer(query!(SET_MOVES_RUNS, pack, moves_runs = true));
    }
    Ok(Ok(InstallOutcome { number, is_new: existing.is_none() }))
}

async fn activate(
    tx: &mut Transaction<'_>,
    pack: PackName,
    number: Option<GenerationNumber>,
    expected: Option<GenerationNumber>,
    runs: UnstartedRuns,
    now: Timestamp,
) -> Result<ActivateOutcome, SqlError> {
    let Some(active) = tx.connection.query_optional::<GenerationNumber, _>(query!(LOCK_PACK, pack = &pack)).await?
    else {
        return Ok(ActivateOutcome::NotFound);
    };
    let active = if active == NONE_ACTIVE { None } else { Some(active) };
    if let Some(number) = number
        && !tx.connection.query_one::<bool, _>(query!(EXISTS, pack = &pack, number)).await?
    {
        return Ok(ActivateOutcome::NotFound);
    }
    if expected.is_some() && expected != active {
        return Ok(ActivateOutcome::Conflict { active });
    }
    // This comes before the check below, because activating the active generation again may change `moves_runs`.
    tx.connection.buffer(query!(
        SET_MOVES_RUNS,
        pack = &pack,
        moves_runs = number.is_some() && runs == UnstartedRuns::Move
    ));
    if active == number {
        return Ok(ActivateOutcome::AlreadyActive);
    }
    set_active(tx, &pack, number, now).await?;
    Ok(ActivateOutcome::Activated { previous: active })
}

async fn set_active(
    tx: &mut Transaction<'_>,
    pack: &PackName,
    number: Option<GenerationNumber>,
    now: Timestamp,
) -> Result<(), SqlError> {
    tx.connection.buffer(query!(RETIRE_ACTIVE, pack, now));
    tx.connection.buffer(query!(SET_ACTIVE, pack, number = number.unwrap_or(NONE_ACTIVE)));
    if let Some(number) = number {
        // A rollback follows the order of these times, which must be right even if a clock has gone back.
        if let Some(last) = tx.connection.query_optional::<Timestamp, _>(query!(LAST_ACTIVATED_AT, pack, now)).await? {
            tx.connection.buffer(query!(BACKDATE, pack, shift_ms = last.as_millis() - now.as_millis() + 1));
        }
        tx.connection.buffer(query!(SET_ACTIVATED_AT, pack, number, now));
        keep(tx, pack, number, now);
    }
    Ok(())
}

/// Protects a generation from retention: reopens it if it was closed for deletion, restarts its retention period and
/// calls off the removal of its pack. The pack's row must be locked.
///
/// Retention first *closes* a generation, which then takes no new work, and deletes it only after a grace period.
pub(crate) fn keep(tx: &mut Transaction<'_>, pack: &PackName, number: GenerationNumber, now: Timestamp) {
    tx.connection.buffer([query!(KEEP_PACK, pack), query!(KEEP_GENERATION, pack, number, now)]);
    // The writer caches which generations are open.
    tx.authority.forget_generations();
}
