//! The store's pool of connections for reads outside write transactions.
//!
//! A read first takes a permit from one of two quotas, so that a flood of API queries cannot take the connections that
//! delivery depends on. It then gets an idle connection to the SQLite file or the database server, or opens a new one.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_platform::env::{self, Env};
use forebay_platform::semaphore::FairPermit;
use parking_lot::{Mutex, RwLock};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};

use crate::connection::Connection;
use crate::dialect::Engine;
use crate::error::{Class, SqlError};
use crate::file_identity::FileIdentity;
use crate::file_pool::{FilePool, PooledFile};
use crate::gauges::LevelGuard;
use crate::primary::Primary;
use crate::quota::Quota;
use crate::server::Server;
use crate::session::{Session, SessionOptions};

/// Age at which a server connection is replaced, so that the pool spreads over the servers of a TiDB cluster.
const SESSION_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// Number of additional connections for the reads that delivery depends on, which queries cannot use.
pub const RESERVED_CONNECTIONS: u32 = 2;

/// Pool of read connections.
pub struct ReadPool {
    connections: u32,
    timeout: Duration,
    pool: Pool,
    env: Env,
    waits: Mutex<PoolWaits>,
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

enum Pool {
    /// SQLite pool, replaced whenever the writer reconnects to a different file.
    File(RwLock<Arc<FilePool>>),
    Server(Arc<SessionPool>),
}

/// Pool of server connections. Unlike the driver's pool, it spends no round trips on pings: a session reconnects by
/// itself if the server has closed it.
struct SessionPool {
    options: Arc<SessionOptions>,
    closed: AtomicBool,
    /// Each idle session, with the time at which it is due to be replaced.
    idle: Mutex<Vec<(Session, Instant)>>,
}

impl SessionPool {
    async fn acquire(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> Result<PooledSession, SqlError> {
        if self.closed.load(Ordering::Relaxed) {
            return Err(SqlError::closed());
        }
        let idle = {
            let mut idle = self.idle.lock();
            idle.retain(|(session, expires_at)| session.is_open() && !env::has_passed(*expires_at));
            idle.pop()
        };
        let (session, expires_at) = match idle {
            Some(idle) => idle,
            None => (Session::connect(Arc::clone(&self.options)).await?, env::deadline(SESSION_LIFETIME)),
        };
        Ok(PooledSession { session: Some(session), expires_at, pool: Arc::clone(self), _permit: permit })
    }

    async fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        let idle = std::mem::take(&mut *self.idle.lock());
        for (session, _) in idle {
            session.close().await;
        }
    }
}

struct PooledSession {
    session: Option<Session>,
    expires_at: Instant,
    pool: Arc<SessionPool>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for PooledSession {
    fn drop(&mut self) {
        let mut idle = self.pool.idle.lock();
        match self.session.take() {
            Some(session) if session.is_reusable() && !self.pool.closed.load(Ordering::Relaxed) => {
                idle.push((session, self.expires_at));
            }
            // Whatever broke this connection, such as a firewall that forgot it, may have broken the others.
            _ => idle.clear(),
        }
    }
}

/// A pooled connection. Returns to the pool on drop, unless a request to a server was cancelled.
pub struct ReadConnection {
    connection: PooledConnection,
    _in_use: LevelGuard,
    _slot: Option<FairPermit>,
}

enum PooledConnection {
    File(PooledFile),
    Server(PooledSession),
}

impl ReadConnection {
    /// Attaches the slot that counts this connection against a tenant's share of the pool, which keeps one tenant's
    /// queries from taking all connections. Both are released together.
    pub fn with_slot(self, slot: Option<FairPermit>) -> Self {
        Self { _slot: slot, ..self }
    }

    /// Borrows the connection to send statements.
    pub fn connection(&mut self) -> Connection<'_> {
        match &mut self.connection {
            PooledConnection::File(pooled) => pooled.connection(),
            PooledConnection::Server(pooled) => pooled.session.as_mut().expect("only taken on drop").connection(),
        }
    }
}

impl ReadPool {
    /// Creates a pool for the SQLite database at `path`. A caller waits at most `timeout` for a connection.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or its metadata cannot be read.
    pub fn for_file(path: PathBuf, connections: u32, timeout: Duration, env: Env) -> std::io::Result<Self> {
        let file = FileIdentity::from_path(&path)?;
        Ok(Self::new(Pool::File(RwLock::new(FilePool::new(path, file))), connections, timeout, env))
    }

    /// Creates a pool for a database server. A caller waits at most `timeout` for a connection.
    pub fn for_server(server: &Arc<Server>, connections: u32, timeout: Duration, env: Env) -> Self {
        let pool = Pool::Server(Arc::new(SessionPool {
            options: Arc::new(server.read_options()),
            closed: AtomicBool::new(false),
            idle: Mutex::default(),
        }));
        Self::new(pool, connections, timeout, env)
    }

    fn new(pool: Pool, connections: u32, timeout: Duration, env: Env) -> Self {
        let queries = Quota::new("read", connections);
        let reserved = Quota::new("read_reserved", RESERVED_CONNECTIONS);
        Self { connections, timeout, pool, env, waits: Mutex::default(), queries, reserved }
    }

    /// Returns the number of connections for queries.
    pub fn connections(&self) -> u32 {
        self.connections
    }

    /// Returns the timeout for acquiring a connection. Time-limited reads get the same amount again for the query.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the pool's engine.
    pub fn engine(&self) -> Engine {
        match &self.pool {
            Pool::File(_) => Engine::Sqlite,
            Pool::Server(pool) => pool.options.engine,
        }
    }

    /// Acquires a connection and records the wait time.
    ///
    /// # Errors
    ///
    /// [`Class::Busy`] if no connection becomes free in time, and [`Class::Unavailable`] if no server answers. Also
    /// fails if the pool is closed or a new connection cannot be opened.
    pub async fn acquire(&self) -> Result<ReadConnection, SqlError> {
        let started_at = self.env.clock.monotonic();
        let pooled = self.acquire_within(&self.queries).await;
        let elapsed = self.env.clock.monotonic().saturating_sub(started_at);
        let mut waits = self.waits.lock();
        waits.longest = waits.longest.max(elapsed);
        waits.timeouts += u64::from(pooled.as_ref().is_err_and(|error| error.class() == Class::Busy));
        pooled
    }

    /// Acquires one of the [`RESERVED_CONNECTIONS`].
    ///
    /// # Errors
    ///
    /// Fails as [`ReadPool::acquire`] does.
    pub async fn acquire_reserved(&self) -> Result<ReadConnection, SqlError> {
        self.acquire_within(&self.reserved).await
    }

    async fn acquire_within(&self, quota: &Quota) -> Result<ReadConnection, SqlError> {
        // If no server answers, all permits are taken by reads that are trying to connect. That problem is then a
        // better explanation than the timeout.
        let cause = |full| self.connection_problem().unwrap_or(full);
        let (permit, in_use) = quota.acquire(self.timeout).await.map_err(cause)?;
        Ok(ReadConnection { connection: self.acquire_inner(permit).await?, _in_use: in_use, _slot: None })
    }

    fn connection_problem(&self) -> Option<SqlError> {
        Some(SqlError::new(Class::Unavailable, self.primary()?.problem()?))
    }

    /// Returns and resets the wait statistics.
    pub fn take_waits(&self) -> PoolWaits {
        std::mem::take(&mut *self.waits.lock())
    }

    async fn acquire_inner(&self, permit: OwnedSemaphorePermit) -> Result<PooledConnection, SqlError> {
        match &self.pool {
            Pool::File(current) => {
                let pool = Arc::clone(&current.read());
                let pooled = timeout(self.timeout, pool.acquire(permit)).await;
                Ok(PooledConnection::File(pooled.map_err(|_| SqlError::busy())??))
            }
            Pool::Server(pool) => {
                let timed_out = || SqlError::new(Class::Unavailable, "connecting to the database timed out");
                let session = timeout(self.timeout, pool.acquire(permit)).await;
                let session = session.map_err(|_| self.connection_problem().unwrap_or_else(timed_out))??;
                Ok(PooledConnection::Server(session))
            }
        }
    }

    /// Returns what keeps track of which of the URL's servers is the writable primary, unless the engine is SQLite.
    pub fn primary(&self) -> Option<&Primary> {
        let Pool::Server(pool) = &self.pool else { return None };
        Some(&pool.options.primary)
    }

    /// Replaces the pool if the writer has reconnected to a different file.
    ///
    /// If the SQLite file has been replaced, open connections would go on reading the old one.
    pub fn reopen_if_changed(&self, file: &FileIdentity) {
        let Pool::File(current) = &self.pool else { return };
        let mut current = current.write();
        if current.identity != *file {
            *current = FilePool::new(current.path.clone(), *file);
        }
    }

    /// Closes the connections. Later requests fail.
    pub async fn close(&self) {
        match &self.pool {
            Pool::File(current) => {
                // The store's writer closes after the pool, and SQLite copies the WAL into the database and deletes it
                // only if no other connection is open. So this waits for all reads to end.
                let _permits = (self.queries.acquire_all().await, self.reserved.acquire_all().await);
                let pool = Arc::clone(&current.read());
                pool.close().await;
            }
            Pool::Server(pool) => pool.close().await,
        }
    }
}
