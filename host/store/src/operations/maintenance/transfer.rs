//! Moves a stopped deployment from SQLite to a database server, for `forebay migrate --to`.
//!
//! The row in `shard_layout` decides who may use the target. It is the first row that a host creates, so either a host
//! or a move gets an empty database. A move puts its own number there, which keeps hosts out and fences earlier moves,
//! and then copies everything afresh. It marks the source as moved before its last transaction lets hosts in, and the
//! first of them shuts moves out.
//! While that table is still being created, [`migrations::MOVE_MARKER`] keeps hosts out instead.
//!
//! A store's *origin* is the ID that it was created with. The target records it in `moved_from`, which tells a copy of
//! this deployment from any other database.
//!
//! The witnesses, by which hosts notice lost commits, are copied like any other rows. A host that keeps its data
//! directory therefore does not mistake the copy for a database that has gone back in time.

use std::path::Path;

use forebay_platform::env::Env;
use forebay_sql::backup::StoredBlobs;
use forebay_sql::migrations::{self, MIGRATIONS};
use forebay_sql::sequences::Sequences;
use forebay_sql::server::{self, Isolation, Server};
use forebay_sql::transfer::{MoveProgress, Source, read_untouched, require_version};
use forebay_sql::{Class, Connection, Query, SqlError, query, schema, settings};

use crate::catalog::blobs::ORIGINAL_IDENTITY;
use crate::delivery::shards::layout;
use crate::{DatabaseUrl, StoreError};

const CREATE_MARKER: &str = "CREATE TABLE IF NOT EXISTS unfinished_move (id BIGINT NOT NULL PRIMARY KEY)";
const DROP_MARKER: &str = "DROP TABLE IF EXISTS unfinished_move";

const CREATE: &str = "
    INSERT INTO shard_layout (id, shards, resizing, moved_from, mover) VALUES (1, :shards, 0, :origin, :mover)
    ON CONFLICT (id) DO NOTHING";

/// `mover` is NULL once a host has used the database, which must then never be overwritten.
const TAKE_OVER: &str = "
    UPDATE shard_layout SET shards = :shards, resizing = 0, mover = :mover
    WHERE moved_from = :origin AND mover IS NOT NULL";

/// Matches no row if another move has taken over. Every transaction of the copy includes it, and so fails in that case.
const SET_MOVER: &str = "UPDATE shard_layout SET mover = :next WHERE mover = :mover";

/// Gives the copy an ID of its own. The ID prefixes the paths of the shards' checkpoints in the object store, and the
/// copy must not share those with its source, which may be started again. Blobs (stored response bodies) are prefixed
/// with the origin, and so keep their paths.
const FORK: &str = "UPDATE store_identity SET original_id = :origin, id = :id";

const IS_COPY: &str = "SELECT count(*) FROM shard_layout WHERE moved_from = :origin";

/// Each start of a host adds a row. If the source and its copy have the same rows, neither has been used since the
/// move.
const WRITERS: &str = "SELECT id FROM writer ORDER BY id";

const LAST_START: &str = "SELECT coalesce(max(seen_at), 0) FROM writer";

/// Counts the starts of hosts that a finished copy has, and its supposed source lacks.
const LATER_STARTS: &str = "
    SELECT count(*) FROM writer WHERE seen_at > :last_start
        AND EXISTS (SELECT 1 FROM shard_layout WHERE moved_from = :origin AND mover = :finished)";

/// The result of [`move_store`].
#[derive(Debug)]
pub struct Moved {
    /// Number of rows that were copied and verified.
    pub rows: u64,
    /// Number of shards, which is that of the source.
    pub shards: u16,
    /// Number of blobs that the store names.
    pub blobs: usize,
    /// Number of those that `copy_blobs` did not find.
    pub missing_blobs: usize,
    /// The tables that another program has created in the source, which were not copied.
    pub skipped_tables: Vec<String>,
}

/// Copies the SQLite store in `data` to the database at `url`, and verifies the copy.
///
/// `copy_blobs` runs while hosts are kept out, and returns the number of blobs that it has not found.
///
/// # Errors
///
/// Fails if the source is in use, or if the target holds anything but an unused copy of the same deployment that is no
/// newer than the source. After any other error, call it again.
pub async fn move_store<E: std::fmt::Display>(
    data: &Path,
    url: &DatabaseUrl,
    env: &Env,
    copy_blobs: impl AsyncFnOnce(&StoredBlobs) -> Result<usize, E>,
    progress: MoveProgress<'_>,
) -> Result<Moved, StoreError> {
    let mut source = Source::open(data, url).await?;
    let shards = layout::load(&mut source.connection()).await?.ok_or_else(never_served)?.settled_count()?;
    let origin: [u8; 16] = source.connection().query_one(query!(ORIGINAL_IDENTITY)).await?;
    let sequences = Sequences::load(&mut source.connection()).await?;
    let last_start = source.connection().query_one(query!(LAST_START)).await?;
    let blobs = StoredBlobs::load(&mut source.connection()).await?;

    settings::require_usable(url).await?;
    reserve(url).await?;
    require_version(server::migrate(url).await?.to, "the target")?;
    let mut session = Server::for_repair(url).await?.connect(Isolation::ReadCommitted).await?;
    let mut target = session.connection();
    // A random positive number. It is odd, so that it cannot be `MOVE_FINISHED`.
    let [mover @ .., _, _] = env.id_entropy();
    let mover = i64::from_be_bytes(mover) & i64::MAX | 1;
    check_not_newer(&mut target, &origin, last_start).await?;
    claim(&mut target, &origin, mover, shards).await?;
    target.execute_raw(DROP_MARKER).await?;

    let missing_blobs = copy_blobs(&blobs).await.map_err(unfinished)?;
    let rows =
        source.copy_to(&mut target, &query!(SET_MOVER, mover, next = mover), progress).await.map_err(unfinished)?;

    schema::mark_moved(data, Some(url)).map_err(unfinished)?;
    let mut id = [0; 16];
    env.entropy.fill(&mut id);
    target.begin();
    target.buffer_exact(query!(SET_MOVER, mover, next = layout::MOVE_FINISHED));
    target.buffer_exact(query!(FORK, origin = &origin[..], id = &id[..]));
    // The checkpoints belong to the old ID, and the heartbeats and leases to a host that has stopped.
    target.buffer(["DELETE FROM shard_checkpoint", "DELETE FROM host"].map(Query::fragment));
    schema::release_leases(&mut target);
    // SQLite continues from the largest stored keys, whereas a server allocates keys from a table that must be set.
    sequences.save(&mut target);
    target.commit().await.map_err(|error| unfinished(SqlError::from(error)))?;
    drop(target);
    session.close().await;
    Ok(Moved { rows, shards, blobs: blobs.blobs.len(), missing_blobs, skipped_tables: source.foreign_tables })
}

/// Keeps hosts out of a target that has no schema yet, by creating the marker table. A single statement does so, which
/// is atomic on every engine.
async fn reserve(url: &DatabaseUrl) -> Result<(), SqlError> {
    let mut session = server::session(url).await?;
    // This fails for the database of another program, which must stay untouched.
    let schema = migrations::pending(&mut session.connection(), MIGRATIONS).await?;
    if schema.from.is_none() {
        session.connection().execute_raw(CREATE_MARKER).await?;
    }
    session.close().await;
    Ok(())
}

/// Fails if the target is a finished copy of a later state of the source, which may no longer exist anywhere else.
async fn check_not_newer(target: &mut Connection<'_>, origin: &[u8], last_start: i64) -> Result<(), SqlError> {
    let later_starts = query!(LATER_STARTS, last_start, origin, finished = layout::MOVE_FINISHED);
    if target.query_one::<u64, _>(later_starts).await? == 0 {
        return Ok(());
    }
    let message = "refusing to overwrite the target, because it holds a later state of this deployment: pass the \
                   host's own directory with --data, or use an empty database";
    Err(SqlError::new(Class::Unusable, message.to_owned()))
}

/// Makes `mover` the only one that may write to the target.
async fn claim(target: &mut Connection<'_>, origin: &[u8], mover: i64, shards: u16) -> Result<(), SqlError> {
    target.begin();
    target.buffer(query!(CREATE, shards, origin, mover));
    let is_claimed = target.modify(query!(TAKE_OVER, shards, origin, mover)).await? == 1;
    let is_copy: bool = target.query_one(query!(IS_COPY, origin)).await?;
    target.commit().await?;
    let reason = match (is_claimed, is_copy) {
        (true, _) => return Ok(()),
        (false, true) => "this deployment has been moved there already, and has been used since",
        (false, false) => "it holds another deployment",
    };
    Err(SqlError::new(
        Class::Unusable,
        format!("refusing to overwrite the target, because {reason}: use an empty database"),
    ))
}

/// Opens the layout of a server for a host whose directory `data` may hold a SQLite store, and returns the number of
/// shards. If the server has replaced that store, the move cannot be repeated any more.
pub(crate) async fn open_layout(
    server: &mut Connection<'_>,
    data: &Path,
    configured: Option<u16>,
) -> Result<u16, StoreError> {
    let is_copy = check_source(server, data).await?;
    let shards = layout::open(server, configured).await?;
    if is_copy {
        schema::mark_moved(data, None)?;
    }
    Ok(shards)
}

/// Returns `true` if the server has a copy of the SQLite store in `data`.
///
/// # Errors
///
/// Fails if no host has used the server, and the first to do so would leave work behind in the SQLite store.
pub(super) async fn check_source(server: &mut Connection<'_>, data: &Path) -> Result<bool, StoreError> {
    // A store that cannot be read cannot be moved either.
    let Ok((origin, writers)) = identify(data).await else { return Ok(false) };
    // Read before the layout, so that a host which has meanwhile used the server is not taken for a difference.
    let is_current = server.query_all::<i64, _>(query!(WRITERS)).await? == writers;
    let is_copy: bool = server.query_one(query!(IS_COPY, origin = &origin[..])).await?;
    let problem = match layout::load(server).await? {
        None if !writers.is_empty() => "the database is empty, but the data directory has a SQLite store",
        Some(layout) if is_copy && layout.is_unused_copy() && !is_current => {
            "the SQLite store in the data directory has been used since it was copied to the database"
        }
        _ => return Ok(is_copy),
    };
    Err(StoreError::InvalidState(format!(
        "{problem}: run `forebay migrate --to`, or use a new data directory to leave that store's work behind"
    )))
}

/// Returns the origin and the writers of the SQLite store in `data`.
async fn identify(data: &Path) -> Result<([u8; 16], Vec<i64>), SqlError> {
    let mut sqlite = read_untouched(data).await?;
    let mut connection = sqlite.connection();
    Ok((connection.query_one(query!(ORIGINAL_IDENTITY)).await?, connection.query_all(query!(WRITERS)).await?))
}

fn never_served() -> StoreError {
    StoreError::InvalidState("no host has used the source, so there is nothing to move".to_owned())
}

fn unfinished(error: impl std::fmt::Display) -> StoreError {
    StoreError::InvalidState(format!("{error}. The move has not finished: remove the cause, and run it again"))
}
