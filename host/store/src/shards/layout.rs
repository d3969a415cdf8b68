//! The number of shards, which all hosts must agree on. `maintenance::resize` changes it.

use forebay_core::health::Finding;

use crate::StoreError;
use crate::engine::connection::Connection;
use crate::engine::dialect::Conflict;
use crate::engine::statement::Statement;
use crate::engine::values::values;
use crate::transaction::Transaction;

/// Maximum number of shards.
pub const SHARDS_MAX: u16 = 64;

/// Default number of shards on a server, and so of hosts that can send messages. SQLite has one host and one shard.
pub const SERVER_SHARDS_DEFAULT: u16 = 16;

const SELECT: &str = "SELECT shards, resizing FROM shard_layout";

/// Matches no row, and so locks none, while the layout is the expected one.
const ASSERT: &str = "UPDATE shard_layout SET shards = shards WHERE shards <> ? OR resizing = 1";

static CREATE: Statement = Statement::insert("shard_layout (id, shards, resizing)", Conflict::Ignore("id"));

static CREATE_SHARDS: Statement = Statement::insert("shard (id, last_seq, epoch, lease_until)", Conflict::Ignore("id"));

/// Returns the number of shards, creating them in a new database. Fails if it differs from `configured`.
pub(crate) async fn open(connection: &mut Connection<'_>, configured: Option<u16>) -> Result<u16, StoreError> {
    let initial = check_range(configured.unwrap_or(connection.engine().pick(1, SERVER_SHARDS_DEFAULT)))?;
    let (shards, resizing) = load_or_create(connection, initial).await?;
    if resizing {
        return Err(StoreError::InvalidState(format!(
            "a change to {shards} shards has not finished: wait for it, or run `forebay shard resize {shards}` again"
        )));
    }
    let finding = check_count(shards, configured);
    if finding.is_critical() {
        return Err(StoreError::InvalidState(finding.to_string()));
    }
    if connection.read_one::<u16>("SELECT count(*) FROM shard", values![]).await? < shards {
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

/// Returns the number of shards and whether a change to it is unfinished. Of several first callers, one wins.
pub(crate) async fn load_or_create(connection: &mut Connection<'_>, initial: u16) -> Result<(u16, bool), sqlx::Error> {
    if let Some(layout) = connection.read_optional(SELECT, values![]).await? {
        return Ok(layout);
    }
    CREATE
        .execute(connection, vec![initial], |values, shards| {
            values.push(1_u32).push(shards).push(false);
        })
        .await?;
    connection.read_one(SELECT, values![]).await
}

/// Creates the missing rows of shards `0..shards`.
pub(crate) async fn create_shards(connection: &mut Connection<'_>, shards: u16) -> Result<(), sqlx::Error> {
    CREATE_SHARDS
        .execute(connection, (0..shards).collect(), |values, id| {
            values.push(id).push(0_u32).push(0_u32).push(0_u32);
        })
        .await
        .map(drop)
}

/// Fails the transaction if the shards were resized while this host was frozen or cut off.
pub(crate) async fn verify(tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
    let shards = tx.context.shard_count;
    // The assertion costs no round trip, but cannot say what is wrong.
    if tx.attempt > 0 && tx.connection.read_one::<(u16, bool)>(SELECT, values![]).await? != (shards, false) {
        return Err(sqlx::Error::Configuration("the number of shards has changed: restart this host".into()));
    }
    tx.connection.write_expecting(ASSERT, values![shards], 0).await
}
