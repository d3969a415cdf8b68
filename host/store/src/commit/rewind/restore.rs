//! Records that a database has been restored from a backup. The CLI calls this before any host opens the database.
//!
//! A restore is a [rewind](super): the commits after the backup are lost. Recording it here means that no host has to
//! notice it, and that the restored work is held before any host can repeat it.

use std::path::Path;

use forebay_api::Rewinds;
use forebay_platform::env::Env;
use forebay_sql::backup::{self, CopyProgress, Restored};
use forebay_sql::migrations::{self, MIGRATIONS};
use forebay_sql::sequences::Sequences;
use forebay_sql::{Class, Connection, SqlError, heartbeats, schema};

use super::WITNESS_FILE;
use super::record::{self, Record, Tail};
use crate::commit::repair::in_transaction;
use crate::delivery::shards::layout;
use crate::operations::maintenance::database::Database;
use crate::{DatabaseUrl, StoreError};

/// What hosts do with new work after a restore. The restored work is held in either case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterRestore {
    /// They carry it out, unless all work was held already.
    Continue,
    /// They hold it too, until an operator releases it.
    Hold,
}

/// Replaces the store in `data` with the backup `source`, as [`backup::restore`] does, and records the rewind in it.
///
/// `derived` names the subdirectories whose contents were built from the old database, and are set aside with it.
///
/// # Errors
///
/// Fails as [`backup::restore`] does, or with [`Class::Unusable`] if the rewind cannot be recorded.
pub async fn restore(
    source: &Path,
    data: &Path,
    derived: &[&str],
    after: AfterRestore,
    env: &Env,
    progress: fn(CopyProgress),
) -> Result<(Restored, Rewinds), SqlError> {
    let prepare = async |connection: &mut Connection<'_>| {
        let result = add_rewind(connection, data, after, env).await;
        result.map_err(|error| SqlError::new(Class::Unusable, format!("{}: {error}", source.display())))
    };
    backup::restore(source, data, derived, prepare, progress).await
}

/// Records the rewind of a database that other tools have restored: the one at `url`, or else the one in `data`.
///
/// # Errors
///
/// Fails if a host is running, because its commits hide where the backup ended.
pub async fn record_restore(
    data: &Path,
    url: Option<&DatabaseUrl>,
    after: AfterRestore,
    env: &Env,
) -> Result<Rewinds, StoreError> {
    let empty = || StoreError::Rejected("the database is empty: restore it first".to_owned());
    if url.is_none() && schema::is_missing(data) {
        return Err(empty());
    }
    let mut database = Database::for_repair(data, url).await?;
    if url.is_some() {
        let mut connection = database.connection();
        if migrations::pending(&mut connection, MIGRATIONS).await.map_err(SqlError::from)?.from.is_none() {
            return Err(empty());
        }
        // This is only a check. It fails if a move from SQLite into this database has not finished.
        layout::load(&mut connection).await?;
        if heartbeats::is_host_running(&mut connection).await? {
            let reason = "a host is running on this database, so the end of the backup is no longer known: hold its \
                          work with `forebay rewind --hold`, or stop all hosts and restore the database again";
            return Err(StoreError::Rejected(reason.to_owned()));
        }
    }
    let rewinds = add_rewind(&mut database.connection(), data, after, env).await?;
    database.close().await?;
    Ok(rewinds)
}

async fn add_rewind(
    connection: &mut Connection<'_>,
    data: &Path,
    after: AfterRestore,
    env: &Env,
) -> Result<Rewinds, StoreError> {
    // A host that has used this data directory has left its *witness* there. That remembers earlier rewinds and a hold,
    // which the backup may be too old to contain.
    let witness = record::saved_witness(&data.join(WITNESS_FILE));
    in_transaction(connection, &mut Sequences::default(), async |tx| {
        let mut record = Record::lock(tx, env.now()).await?;
        // Nothing has been written since the restore, so the newest times in the database show where the backup ended.
        let tail = Tail::read(&mut tx.connection, record.database_now).await?;
        record.stored.rewinds.held |= after == AfterRestore::Hold;
        record.add(tx, tail.complete_at, witness.as_ref()).await?;
        // This also writes the incident by which the operator is told of the rewind.
        tx.write_counters();
        Ok(record.stored.rewinds)
    })
    .await
}
