//! The idle connections of the read pool to one SQLite file.
//!
//! We do not use sqlx's pool, because it spawns its own tasks, which the deterministic simulation cannot schedule, and
//! because it pings each connection after each use. This pool has no limit of its own: the caller passes a permit of
//! the read pool, which bounds the number of connections.
//!
//! Each connection runs on a thread of sqlx's. `env::threaded` marks the futures that wait for such a thread, so that
//! the simulation can block on them. In production it does nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_platform::env;
use parking_lot::Mutex;
use sqlx::sqlite::SqliteConnection;
use sqlx::{ConnectOptions as _, Connection as _};
use tokio::sync::OwnedSemaphorePermit;

use crate::connection::Connection;
use crate::error::SqlError;
use crate::file_identity::FileIdentity;
use crate::schema::{self, FileConnection, Switch};

pub(crate) struct FilePool {
    pub(crate) path: PathBuf,
    /// The file's device and inode when it was opened, by which a file that has been moved or replaced is noticed.
    pub(crate) identity: FileIdentity,
    /// `None` once the pool is closed.
    idle: Mutex<Option<Vec<SqliteConnection>>>,
}

/// A connection with its permit. Both are returned on drop, or once a cancelled query has ended.
pub(crate) struct PooledFile {
    /// Only taken on drop.
    checked_out: Option<(SqliteConnection, OwnedSemaphorePermit)>,
    /// Set during a query. If it is still set on drop, the query was cancelled and the driver's thread is still running
    /// it.
    is_busy: bool,
    pool: Arc<FilePool>,
}

impl FilePool {
    pub(crate) fn new(path: PathBuf, identity: FileIdentity) -> Arc<Self> {
        Arc::new(Self { path, identity, idle: Mutex::new(Some(Vec::new())) })
    }

    pub(crate) async fn acquire(self: Arc<Self>, permit: OwnedSemaphorePermit) -> Result<PooledFile, SqlError> {
        let idle = self.idle.lock().as_mut().ok_or(SqlError::closed())?.pop();
        let connection = match idle {
            Some(connection) => connection,
            None => env::threaded(Box::pin(connect(&self.path))).await?,
        };
        Ok(PooledFile { checked_out: Some((connection, permit)), is_busy: false, pool: self })
    }

    /// Closes the connections, of which none may be in use.
    pub(crate) async fn close(&self) {
        let idle = self.idle.lock().take();
        for connection in idle.into_iter().flatten() {
            // It has written nothing, so nothing can be lost.
            let _ = env::threaded(connection.close()).await;
        }
    }

    fn release(&self, connection: SqliteConnection) {
        if let Some(idle) = &mut *self.idle.lock() {
            idle.push(connection);
        }
    }
}

async fn connect(path: &Path) -> Result<SqliteConnection, SqlError> {
    let mut connection = FileConnection(schema::read_options(path).connect().await?);
    connection.enable(Switch::StableQueryPlans).await?;
    Ok(connection.0)
}

impl PooledFile {
    pub(crate) fn connection(&mut self) -> Connection<'_> {
        let (connection, _permit) = self.checked_out.as_mut().expect("only taken on drop");
        Connection::pooled(connection, &mut self.is_busy)
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        let Some((mut connection, permit)) = self.checked_out.take() else { return };
        if !self.is_busy {
            return self.pool.release(connection);
        }
        // The cancelled query still occupies the connection, so neither it nor its permit may be reused until that
        // ends.
        let pool = Arc::clone(&self.pool);
        env::spawn("store-release", async move {
            // The driver's thread responds only after it has finished what it was asked before.
            if env::threaded(connection.ping()).await.is_ok() {
                pool.release(connection);
            }
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::ptr::null_mut;

    use libsqlite3_sys as ffi;

    use super::*;

    #[tokio::test]
    async fn read_with_a_bound_limit_is_planned_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("test.sqlite");
        let mut writer = schema::writer_options(&path).create_if_missing(true).connect().await.unwrap();
        sqlx::raw_sql("CREATE TABLE t (id INTEGER PRIMARY KEY)").execute(&mut writer).await.unwrap();
        let mut reader = connect(&path).await.unwrap();
        for limit in 1..=3 {
            sqlx::query("SELECT id FROM t LIMIT ?").bind(limit).fetch_all(&mut reader).await.unwrap();
        }
        let mut handle = reader.lock_handle().await.unwrap();
        // SAFETY: the handle is open and locked. SQLite lists the newest statement first, which sqlx keeps in its cache.
        #[expect(unsafe_code, reason = "sqlx does not expose the counters of a statement")]
        let counts = [ffi::SQLITE_STMTSTATUS_RUN, ffi::SQLITE_STMTSTATUS_REPREPARE].map(|counter| unsafe {
            ffi::sqlite3_stmt_status(ffi::sqlite3_next_stmt(handle.as_raw_handle().as_ptr(), null_mut()), counter, 0)
        });
        assert_eq!(counts, [3, 0]);
    }
}
