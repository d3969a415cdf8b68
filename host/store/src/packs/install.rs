//! Write path for tenants, component chunks, generations and activation.
//!
//! Invariants:
//! - A generation is only inserted once its whole component is stored, which the inserting transaction verifies.
//! - Activation and materialization both lock the pack row, so they are serialized (MAT-2).

use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use sha2::{Digest, Sha256};

use super::{ActivateOutcome, InstallMode, InstallOutcome, NUMBERS};
use crate::engine::dialect::{Conflict, Lock};
use crate::engine::row::FromColumns;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Maximum chunk size, well below the packet and row size limits of all supported servers.
const CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// How long chunks without a generation are retained. Far longer than any installation takes.
const ORPHAN_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// A chunk of a component binary.
#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    /// SHA-256 of the whole component.
    pub(crate) digest: [u8; 32],
    /// Zero-based chunk index.
    pub(crate) position: u32,
    pub(crate) bytes: Bytes,
    pub(crate) now: Timestamp,
}

/// A request to create a generation whose chunks are already stored.
#[derive(Debug, Clone)]
struct Installation {
    pack: PackName,
    digest: [u8; 32],
    manifest: String,
    component_digest: [u8; 32],
    component_bytes: u64,
    mode: InstallMode,
    now: Timestamp,
}

/// Value of `pack.active_generation` when no generation is active.
const NONE_ACTIVE: u32 = 0;

const INSERT_GENERATION: &str = "\
    INSERT INTO generation (pack, number, digest, installed_at, manifest, component_digest, component_bytes) \
    VALUES (?, ?, ?, ?, ?, ?, ?)";

const STORED_BYTES: &str = "SELECT coalesce(sum(length(bytes)), 0) FROM component_chunk WHERE digest = ?";

const REMOVE_ORPHANS: &str = "\
    DELETE FROM component_chunk WHERE stored_at < ? AND NOT EXISTS \
    (SELECT 1 FROM generation WHERE generation.component_digest = component_chunk.digest)";

const SET_ACTIVE: &str = "UPDATE pack SET active_generation = ? WHERE name = ?";

const SET_ACTIVATED_AT: &str = "UPDATE generation SET activated_at = ? WHERE pack = ? AND number = ?";

const EXISTS: &str = "SELECT 1 FROM generation WHERE pack = ? AND number = ?";

static INSERT_TENANTS: Statement = Statement::insert("tenant (name, created_at)", Conflict::Ignore("name"));

/// Chunks are content-addressed, so an existing one only has its timestamp refreshed.
static STORE_CHUNK: Statement = Statement::insert(
    "component_chunk (digest, position, stored_at, bytes)",
    Conflict::Set("digest, position", "stored_at"),
);

static LOCK_PACK: Statement = Statement::lock(
    "(name)",
    "SELECT pack.active_generation FROM requested {join} pack ON pack.name = requested.name",
    Lock::Update,
);

static CREATE_PACK: Statement = Statement::insert("pack (name, active_generation)", Conflict::Ignore("name"));

impl Store {
    /// Creates the tenants that do not exist yet.
    pub async fn ensure_tenants(&self, names: &[TenantName], now: Timestamp) -> Result<(), StoreError> {
        let names = names.to_vec();
        self.write("ensure_tenants", move |tx| Box::pin(insert_tenants(tx, names, now))).await
    }

    /// Installs a pack by storing its component, one chunk per transaction, and then the generation. Reinstalling the
    /// same digest returns the existing generation.
    ///
    /// A crash can leave orphaned chunks. A retry reuses them, or a later installation of any pack deletes them.
    pub async fn install_pack(
        &self,
        pack: &PackName,
        digest: [u8; 32],
        manifest: String,
        component: Bytes,
        mode: InstallMode,
        now: Timestamp,
    ) -> Result<InstallOutcome, StoreError> {
        let component_digest: [u8; 32] = Sha256::digest(&component).into();
        for (position, offset) in (0..).zip((0..component.len()).step_by(CHUNK_BYTES_MAX)) {
            let bytes = component.slice(offset..component.len().min(offset + CHUNK_BYTES_MAX));
            let chunk = Chunk { digest: component_digest, position, bytes, now };
            self.write("store_chunk", move |tx| Box::pin(store_chunk(tx, chunk))).await?;
        }
        let component_bytes = component.len() as u64;
        let pack = pack.clone();
        let installation = Installation { pack, digest, manifest, component_digest, component_bytes, mode, now };
        self.write("install", move |tx| Box::pin(install(tx, installation))).await?
    }

    /// Sets the generation that new events of `pack` use, or deactivates the pack if `number` is `None`.
    ///
    /// If `expected` is set, the change only applies while that generation is active.
    pub async fn activate(
        &self,
        pack: &PackName,
        number: Option<GenerationNumber>,
        expected: Option<GenerationNumber>,
        now: Timestamp,
    ) -> Result<ActivateOutcome, StoreError> {
        let pack = pack.clone();
        self.write("activate", move |tx| Box::pin(activate(tx, pack, number, expected, now))).await
    }
}

async fn insert_tenants(tx: &mut Transaction<'_>, names: Vec<TenantName>, now: Timestamp) -> Result<(), sqlx::Error> {
    INSERT_TENANTS.write(&mut tx.connection, names, |values, name| _ = values.push(&name).push(now)).await
}

/// Stores a chunk. The first chunk of a component also triggers deletion of expired orphans.
pub(crate) async fn store_chunk(tx: &mut Transaction<'_>, chunk: Chunk) -> Result<(), sqlx::Error> {
    if chunk.position == 0 {
        tx.connection.write(REMOVE_ORPHANS, values![chunk.now - ORPHAN_TTL]).await?;
    }
    STORE_CHUNK
        .execute(&mut tx.connection, vec![chunk], |values, chunk| {
            values.push(chunk.digest).push(chunk.position).push(chunk.now).push(chunk.bytes);
        })
        .await
        .map(drop)
}

async fn install(
    tx: &mut Transaction<'_>,
    installation: Installation,
) -> Result<Result<InstallOutcome, StoreError>, sqlx::Error> {
    let Installation { pack, digest, manifest, component_digest, component_bytes, mode, now } = installation;
    CREATE_PACK
        .execute(&mut tx.connection, vec![pack.clone()], |values, pack| {
            values.push(&pack).push(NONE_ACTIVE);
        })
        .await?;
    lock_pack(tx, &pack).await?;
    let (existing, last): (Option<u32>, Option<u32>) =
        tx.connection.read_one(NUMBERS, values![&pack, digest, &pack]).await?;
    let number = existing.unwrap_or_else(|| last.unwrap_or(0) + 1);
    if existing.is_none() {
        let stored_bytes: u64 = tx.connection.read_one(STORED_BYTES, values![component_digest]).await?;
        if stored_bytes != component_bytes {
            return Ok(Err(StoreError::Unavailable(format!(
                "component is incomplete ({stored_bytes} of {component_bytes} bytes stored): install the pack again"
            ))));
        }
        let generation = values![&pack, number, digest, now, manifest, component_digest, component_bytes];
        tx.connection.execute(INSERT_GENERATION, generation).await?;
    }
    let number = GenerationNumber(number);
    match mode {
        InstallMode::Staged => {}
        InstallMode::Active => set_active(tx, &pack, Some(number), now).await?,
    }
    Ok(Ok(InstallOutcome { number, is_new: existing.is_none() }))
}

async fn activate(
    tx: &mut Transaction<'_>,
    pack: PackName,
    number: Option<GenerationNumber>,
    expected: Option<GenerationNumber>,
    now: Timestamp,
) -> Result<ActivateOutcome, sqlx::Error> {
    let Some(active) = lock_pack(tx, &pack).await? else { return Ok(ActivateOutcome::NotFound) };
    let active = Some(GenerationNumber(active)).filter(|active| active.0 != NONE_ACTIVE);
    if let Some(number) = number
        && tx.connection.fetch_optional(EXISTS, values![&pack, number]).await?.is_none()
    {
        return Ok(ActivateOutcome::NotFound);
    }
    if expected.is_some() && expected != active {
        return Ok(ActivateOutcome::Conflict { active });
    }
    if active == number {
        return Ok(ActivateOutcome::AlreadyActive);
    }
    set_active(tx, &pack, number, now).await?;
    Ok(ActivateOutcome::Activated { previous: active })
}

/// Locks the pack row and returns its `active_generation`, or `None` if the pack does not exist.
async fn lock_pack(tx: &mut Transaction<'_>, pack: &PackName) -> Result<Option<u32>, sqlx::Error> {
    let bind = |values: &mut Values, pack: PackName| {
        values.push(&pack);
    };
    let rows = LOCK_PACK.fetch(&mut tx.connection, vec![pack.clone()], bind, FromColumns::read).await?;
    Ok(rows.into_iter().next())
}

async fn set_active(
    tx: &mut Transaction<'_>,
    pack: &PackName,
    number: Option<GenerationNumber>,
    now: Timestamp,
) -> Result<(), sqlx::Error> {
    let code = number.map_or(NONE_ACTIVE, |number| number.0);
    tx.connection.execute(SET_ACTIVE, values![code, pack]).await?;
    if let Some(number) = number {
        tx.connection.execute(SET_ACTIVATED_AT, values![now, pack, number]).await?;
    }
    Ok(())
}
