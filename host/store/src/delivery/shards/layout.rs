//! The single row of `shard_layout`, which has the number of shards that all hosts must agree on. A message's shard is
//! a hash modulo that number, so a host with another number would store messages in the wrong shards.
//!
//! A store reads it when it opens, and its transactions [`verify`] that it has not changed. Two offline commands use
//! the row to keep hosts out. `operations::maintenance::resize` sets `resizing` while it changes the number. A *move*,
//! in which `operations::maintenance::transfer` copies a SQLite store to this database, sets `mover`. A finished copy
//! may be overwritten by another move until the first host *adopts* it, which clears `mover`.

use forebay_core::health::Finding;
use forebay_sql::migrations::{self, MOVE_MARKER};
use forebay_sql::{Class, Connection, SqlError, query, row_struct};

use crate::StoreError;
use crate::commit::transaction::Transaction;

/// Maximum number of shards.
pub const SHARDS_MAX: u16 = 64;

/// Default number of shards on a server, which also limits the number of hosts that send messages. SQLite has one.
pub const SERVER_SHARDS_DEFAULT: u16 = 16;

/// The value of `mover` from the end of a move until a host first uses the database.
pub(crate) const MOVE_FINISHED: i64 = 0;

const SELECT: &str = "SELECT shards, resizing, mover FROM shard_layout";

/// Marks a finished copy as used by a host. From then on, no move may overwrite the database.
const ADOPT: &str = "UPDATE shard_layout SET mover = NULL WHERE mover = :mover";

/// Matches no row, and so locks none, while the layout is the expected one. The transaction fails if it does match.
const ASSERT: &str = "UPDATE shard_layout SET shards = shards WHERE shards <> :shards OR resizing = 1";

const CREATE: &str =
    "INSERT INTO shard_layout (id, shards, resizing) VALUES (1, :shards, 0) ON CONFLICT (id) DO NOTHING";

const CREATE_SHARDS: &str = "
    INSERT INTO shard (id, last_seq, epoch, lease_until) VALUES {batch} ON CONFLICT (id) DO NOTHING";

row_struct! {
    pub(crate) struct Layout {
        pub(crate) shards: u16,
        pub(crate) resizing: bool,
        mover: Option<i64>,
    }
}

impl Layout {
    /// Returns `true` from the end of a move until a host first uses the database.
    pub(crate) fn is_unused_copy(&self) -> bool {
        self.mover == Some(MOVE_FINISHED)
    }

    /// Returns the number of shards. Fails while it is being changed.
    pub(crate) fn settled_count(&self) -> Result<u16, StoreError> {
        let shards = self.shards;
        if self.resizing {
            return Err(StoreError::InvalidState(format!(
                "a change to {shards} shards has not finished: wait for it, or run `forebay shard resize {shards}` \
                 again"
            )));
        }
        Ok(shards)
    }
}

/// Returns the number of shards, creating them in a new database. Fails if it differs from `configured`.
pub(crate) async fn open(connection: &mut Connection<'_>, configured: Option<u16>) -> Result<u16, StoreError> {
    let initial = check_range(configured.unwrap_or(connection.engine().pick(1, SERVER_SHARDS_DEFAULT)))?;
    let mut layout = load_or_create(connection, initial).await?;
    // Another move may take the copy before this host has adopted it. Only one of them wins, and reading the row again
    // shows which.
    while layout.is_unused_copy() {
        connection.modify(query!(ADOPT, mover = MOVE_FINISHED)).await?;
        layout = load(connection).await?.ok_or_else(SqlError::no_row)?;
    }
    let shards = layout.settled_count()?;
    let finding = check_count(shards, configured);
    if finding.is_critical() {
        return Err(StoreError::InvalidState(finding.to_string()));
    }
    // The rows of the shards are created separately from the layout, by whichever host finds them missing.
    if connection.query_one::<u16, _>(query!("SELECT count(*) FROM shard")).await? < shards {
        create_shards(connection, shards).await?;
    }
    Ok(shards)
}

/// Compares the number of shards in the store with the configured one, if any.
pub(crate) fn check_count(shards: u16, configured: Option<u16>) -> Finding {
    let Some(configured) = configured.filter(|configured| *configured != shards) else {
        return Finding::ok("shards", shards);
    };
    Finding::critical("shards", format_args!("the store has {shards} shards, but store.shards is {configured}"))
        .with_remedy(format_args!("remove the setting, or run `forebay shard resize {configured}`"))
}

pub(crate) fn check_range(shards: u16) -> Result<u16, StoreError> {
    if (1..=SHARDS_MAX).contains(&shards) {
        return Ok(shards);
    }
    Err(StoreError::InvalidState(format!("a store needs at least one shard and at most {SHARDS_MAX}")))
}

/// Returns the layout, creating it in a new database. If hosts or moves race for that, one wins.
pub(crate) async fn load_or_create(connection: &mut Connection<'_>, initial: u16) -> Result<Layout, SqlError> {
    if let Some(layout) = load(connection).await? {
        return Ok(layout);
    }
    connection.modify(query!(CREATE, shards = initial)).await?;
    load(connection).await?.ok_or_else(SqlError::no_row)
}

/// Returns the layout, if there is one. Fails if the database is the target of an unfinished move.
pub(crate) async fn load(connection: &mut Connection<'_>) -> Result<Option<Layout>, SqlError> {
    let layout: Option<Layout> = connection.query_optional(query!(SELECT)).await?;
    let is_moving = match &layout {
        Some(layout) => layout.mover.is_some_and(|mover| mover != MOVE_FINISHED),
        // Before a move has stored the layout, only its marker table shows that it is under way.
        None if connection.engine().is_server() => {
            migrations::tables(connection).await?.iter().any(|name| name == MOVE_MARKER)
        }
        None => false,
    };
    if is_moving {
        let message = "a move from SQLite to this database has not finished: wait for it, or run `forebay migrate \
                       --to` again on the old data directory";
        return Err(SqlError::new(Class::Unusable, message));
    }
    Ok(layout)
}

/// Creates the missing rows of shards `0..shards`.
pub(crate) async fn create_shards(connection: &mut Connection<'_>, shards: u16) -> Result<(), SqlError> {
    let create = |id: u16| query!(CREATE_SHARDS, id, last_seq = 0_i64, epoch = 0_i64, lease_until = 0_i64);
    connection.modify((0..shards).map(create)).await.map(drop)
}

/// Fails the transaction if the shards were resized while this host was frozen or cut off.
pub(crate) async fn verify(tx: &mut Transaction<'_>) -> Result<(), SqlError> {
    let shards = tx.context.shard_count;
    // The assertion below costs no round trip, but fails as an ordinary conflict. The retry finds out why.
    if tx.attempt > 0 && !load(&mut tx.connection).await?.is_some_and(|now| now.shards == shards && !now.resizing) {
        return Err(SqlError::new(Class::Other, "the number of shards has changed: restart this host"));
    }
    // `upkeep` keeps this write from counting as new work, which would make idle hosts resume their polls.
    tx.connection.buffer_expecting(query!(ASSERT, shards).upkeep(), 0);
    Ok(())
}
