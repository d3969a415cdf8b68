//! The idle connections of the read pool to one SQLite file.
//!
//! We do not use sqlx's pool, because it spawns its own tasks, which the deterministic simulation cannot schedule, and
//! because it pings each connection after each use. This pool has no limit of its own: the caller passes a permit of
//! the read pool, which bounds the number of connections.
//!
//! Each connection runs on a thread of sqlx's. `env::threaded` marks the futures that wait for such a thread, so that
//! the simulation can block on them. In production it does nothing.

use std::path::PathBuf;
use std::sync::Arc;

use forebay_platform::env;
use parking_lot::Mutex;
use sqlx::sqlite::SqliteConnection;
use sqlx::{ConnectOptions as _, Connection as _};
use tokio::sync::OwnedSemaphorePermit;

use crate::connection::Connection;
use crate::error::SqlError;
use crate::file_identity::FileIdentity;
use crate::schema;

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
            None => env::threaded(Box::pin(schema::read_options(&self.path).connect())).await?,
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
