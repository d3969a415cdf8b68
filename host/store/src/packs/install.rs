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

use super::{ActivateOutcome, InstallMode, InstallOutcome, NUMBERS};
use crate::engine::dialect::{Conflict, Lock};
use crate::engine::row::FromColumns;
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};
use crate::error::StoreError;
use crate::transaction::{Results, Transaction};

/// Maximum chunk size, well below the packet and row size limits of all supported servers.
pub(crate) const CHUNK_BYTES_MAX: usize = 1024 * 1024;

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
pub(crate) struct Installation {
    pub(crate) pack: PackName,
    pub(crate) digest: [u8; 32],
    pub(crate) manifest: String,
    pub(crate) component_digest: [u8; 32],
    pub(crate) component_bytes: u64,
    pub(crate) mode: InstallMode,
    pub(crate) now: Timestamp,
}

/// A request to change a pack's active generation.
#[derive(Debug, Clone)]
pub(crate) struct Activation {
    pub(crate) pack: PackName,
    /// Generation to activate, or `None` to deactivate the pack.
    pub(crate) number: Option<GenerationNumber>,
    /// If set, the request only applies while this generation is active.
    pub(crate) expected: Option<GenerationNumber>,
    pub(crate) now: Timestamp,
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

/// Inserts the tenants that do not exist yet.
pub(crate) async fn ensure_tenants(
    tx: &mut Transaction<'_>,
    requests: Vec<(Vec<TenantName>, Timestamp)>,
) -> Result<Results<()>, sqlx::Error> {
    let results = requests.iter().map(|_| Ok(())).collect();
    let names = requests.into_iter().flat_map(|(names, now)| names.into_iter().map(move |name| (name, now))).collect();
    INSERT_TENANTS
        .execute(&mut tx.connection, names, |values, (name, now)| {
            values.push(&name).push(now);
        })
        .await?;
    Ok(results)
}

/// Stores component chunks. The first chunk of a component also triggers deletion of expired orphans.
pub(crate) async fn store_chunks(tx: &mut Transaction<'_>, chunks: Vec<Chunk>) -> Result<Results<()>, sqlx::Error> {
    let results = chunks.iter().map(|_| Ok(())).collect();
    if let Some(first) = chunks.iter().find(|chunk| chunk.position == 0) {
        let cutoff = first.now.as_millis().saturating_sub(i64::try_from(ORPHAN_TTL.as_millis()).unwrap_or(i64::MAX));
        tx.connection.execute(REMOVE_ORPHANS, values![cutoff]).await?;
    }
    STORE_CHUNK
        .execute(&mut tx.connection, chunks, |values, chunk| {
            values.push(chunk.digest).push(chunk.position).push(chunk.now).push(chunk.bytes);
        })
        .await?;
    Ok(results)
}

/// Installs packs, in order.
pub(crate) async fn install(
    tx: &mut Transaction<'_>,
    installations: Vec<Installation>,
) -> Result<Results<InstallOutcome>, sqlx::Error> {
    let mut results = Vec::with_capacity(installations.len());
    for installation in installations {
        results.push(install_one(tx, installation).await?);
    }
    Ok(results)
}

async fn install_one(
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

/// Applies activations, in order.
pub(crate) async fn activate(
    tx: &mut Transaction<'_>,
    activations: Vec<Activation>,
) -> Result<Results<ActivateOutcome>, sqlx::Error> {
    let mut results = Vec::with_capacity(activations.len());
    for activation in activations {
        results.push(Ok(activate_one(tx, activation).await?));
    }
    Ok(results)
}

async fn activate_one(tx: &mut Transaction<'_>, activation: Activation) -> Result<ActivateOutcome, sqlx::Error> {
    let Activation { pack, number, expected, now } = activation;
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
