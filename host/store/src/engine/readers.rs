//! Connection pool for reads outside write transactions.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use forebay_platform::env::Env;
use parking_lot::RwLock;
use sqlx::mysql::{MySqlPool, MySqlPoolOptions};
use sqlx::pool::PoolConnection;
use sqlx::sqlite::SqlitePoolOptions;
use sqlx::{MySql, Sqlite, SqlitePool};

use super::connection::Connection;
use super::dialect::Engine;
use super::file_identity::FileIdentity;
use super::quota::{Quota, QuotaPermit};
use super::schema;
use super::server::Server;

/// Number of additional connections for the reads that delivery depends on, which queries cannot use (WRK-2).
pub(crate) const RESERVED_CONNECTIONS: u32 = 2;

/// Pool of read connections.
pub(crate) struct ReaderPool {
    connections: u32,
    timeout: Duration,
    pool: Pool,
    env: Env,
    waits: WaitCounters,
    queries: Quota,
    reserved: Quota,
}

/// Connection wait statistics since the previous sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PoolWaits {
    /// Longest completed wait.
    pub longest: Duration,
    /// Number of waits that timed out.
    pub timeouts: u64,
}

#[derive(Default)]
struct WaitCounters {
    longest_micros: AtomicU64,
    timeouts: AtomicU64,
}

enum Pool {
    /// SQLite pool, replaced whenever the writer reconnects to a different file.
    File {
        path: PathBuf,
        current: RwLock<(FileIdentity, SqlitePool)>,
    },
    Server {
        pool: MySqlPool,
        engine: Engine,
    },
}

/// A pooled connection. Returns to the pool on drop, unless [`Reader::close_on_drop`] is in effect.
pub(crate) struct Reader {
    connection: Option<PooledConnection>,
    close_on_drop: bool,
    permit: Option<QuotaPermit>,
}

enum PooledConnection {
    File(PoolConnection<Sqlite>),
    Server(PoolConnection<MySql>, Engine),
}

impl Reader {
    fn new(connection: PooledConnection) -> Self {
        Self { connection: Some(connection), close_on_drop: false, permit: None }
    }

    pub(crate) fn connection(&mut self) -> Connection<'_> {
        match self.connection.as_mut().expect("connection is only taken on drop") {
            PooledConnection::File(connection) => Connection::sqlite(connection),
            PooledConnection::Server(connection, engine) => Connection::MySql { connection, engine: *engine },
        }
    }

    /// Closes the connection on drop instead of reusing it.
    ///
    /// If a query is cancelled because the server stopped responding, the connection's next user would hang too.
    pub(crate) fn close_on_drop(mut self) -> Self {
        self.close_on_drop = true;
        self
    }

    /// Reverts [`Reader::close_on_drop`] once the query has completed.
    pub(crate) fn reuse_on_drop(&mut self) {
        self.close_on_drop = false;
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        match self.connection.take() {
            Some(PooledConnection::Server(connection, _)) if self.close_on_drop => drop(connection.detach()),
            Some(_) | None => {}
        }
    }
}

impl ReaderPool {
    pub(crate) fn for_file(path: PathBuf, connections: u32, timeout: Duration, env: Env) -> std::io::Result<Self> {
        let file = FileIdentity::from_path(&path)?;
        let current = RwLock::new((file, file_pool(&path, connections, timeout)));
        Ok(Self::new(Pool::File { path, current }, connections, timeout, env))
    }

    pub(crate) fn for_server(server: &Arc<Server>, connections: u32, timeout: Duration, env: Env) -> Self {
        let pool = MySqlPoolOptions::new()
            .max_connections(connections + RESERVED_CONNECTIONS)
            .acquire_timeout(timeout)
            .connect_lazy_with(server.options());
        let pool = Pool::Server { pool, engine: server.engine() };
        Self::new(pool, connections, timeout, env)
    }

    fn new(pool: Pool, connections: u32, timeout: Duration, env: Env) -> Self {
        let (queries, reserved) = (Quota::new("read", connections), Quota::new("read_reserved", RESERVED_CONNECTIONS));
        Self { connections, timeout, pool, env, waits: WaitCounters::default(), queries, reserved }
    }

    /// Returns the number of connections for queries.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn connections(&self) -> u32 {
        self.connections
    }

    /// Returns the timeout for acquiring a connection. Time-limited reads get the same amount again for the query.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the pool's engine.
    pub(crate) fn engine(&self) -> Engine {
        match &self.pool {
            Pool::File { .. } => Engine::Sqlite,
            Pool::Server { engine, .. } => *engine,
        }
    }

    /// Acquires a connection and records the wait time.
    pub(crate) async fn acquire(&self) -> Result<Reader, sqlx::Error> {
        let started_at = self.env.clock.monotonic();
        let reader = self.acquire_within(&self.queries).await;
        let elapsed = self.env.clock.monotonic().saturating_sub(started_at);
        let elapsed = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.waits.longest_micros.fetch_max(elapsed, Ordering::Relaxed);
        if matches!(reader, Err(sqlx::Error::PoolTimedOut)) {
            self.waits.timeouts.fetch_add(1, Ordering::Relaxed);
        }
        reader
    }

    /// Acquires one of the [`RESERVED_CONNECTIONS`].
    pub(crate) async fn acquire_reserved(&self) -> Result<Reader, sqlx::Error> {
        self.acquire_within(&self.reserved).await
    }

    async fn acquire_within(&self, quota: &Quota) -> Result<Reader, sqlx::Error> {
        let permit = quota.acquire(self.timeout).await?;
        let mut reader = self.acquire_inner().await?;
        reader.permit = Some(permit);
        Ok(reader)
    }

    /// Returns and resets the wait statistics.
    pub(crate) fn take_waits(&self) -> PoolWaits {
        PoolWaits {
            longest: Duration::from_micros(self.waits.longest_micros.swap(0, Ordering::Relaxed)),
            timeouts: self.waits.timeouts.swap(0, Ordering::Relaxed),
        }
    }

    async fn acquire_inner(&self) -> Result<Reader, sqlx::Error> {
        match &self.pool {
            Pool::File { current, .. } => {
                let pool = current.read().1.clone();
                Ok(Reader::new(PooledConnection::File(pool.acquire().await?)))
            }
            Pool::Server { pool, engine } => Ok(Reader::new(PooledConnection::Server(pool.acquire().await?, *engine))),
        }
    }

    /// Replaces the pool if the writer has reconnected to a different file.
    pub(crate) fn reopen_if_changed(&self, file: &FileIdentity) {
        let Pool::File { path, current } = &self.pool else { return };
        let mut current = current.write();
        if current.0 != *file {
            *current = (*file, file_pool(path, self.connections, self.timeout));
        }
    }

    pub(crate) async fn close(&self) {
        match &self.pool {
            Pool::File { current, .. } => {
                let pool = current.read().1.clone();
                pool.close().await;
            }
            Pool::Server { pool, .. } => pool.close().await,
        }
    }
}

fn file_pool(path: &Path, connections: u32, timeout: Duration) -> SqlitePool {
    SqlitePoolOptions::new()
        .max_connections(connections + RESERVED_CONNECTIONS)
        .acquire_timeout(timeout)
        // Connections to a local file do not go stale.
        .test_before_acquire(false)
        .idle_timeout(None)
        .max_lifetime(None)
        .connect_lazy_with(schema::reader_options(path))
}
