//! Setup for MySQL-compatible servers: URL parsing, connections and migrations.
//!
//! The server's behaviour is probed on every start and not inferred from its version, because some servers accept
//! statements without honouring them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use sqlx::mysql::{MySqlConnectOptions, MySqlConnection};
use sqlx::{ConnectOptions, Connection as _};
use tokio::time::timeout;

use super::connection::Connection;
use super::dialect::{Conflict, Engine};
use super::migrations::{self, MIGRATIONS, MigrationReport};
use super::probe::{self, Capabilities, UNPROBED};
use super::statement::Statement;
use super::timeouts::TransactionTimeouts;
use super::values::values;
use crate::StoreError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Statement cache capacity per connection. Exceeds the number of distinct statements.
const STATEMENTS_MAX: usize = 512;

/// Timeouts for repairs, which may contend with running hosts.
const REPAIR_TIMEOUTS: TransactionTimeouts = TransactionTimeouts {
    lock_wait: Duration::from_secs(5),
    attempt: Duration::from_secs(60),
    total: Duration::from_secs(60),
    idle: None,
};

static CREATE_SHARDS: Statement = Statement::insert("shard (id, last_seq, epoch, lease_until)", Conflict::Ignore("id"));

/// A database URL of the form `mysql://user:password@host:port/database`. The `Debug` output omits credentials.
#[derive(Clone)]
pub struct DatabaseUrl(MySqlConnectOptions);

/// Transaction isolation level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Isolation {
    /// `READ COMMITTED`. Used for state transitions, which either lock their rows or compare-and-swap them.
    ReadCommitted,
    /// `REPEATABLE READ`. Used for materialization, which resolves conflicts with locking reads.
    Snapshot,
}

/// Connection settings and capabilities of a database server.
pub(crate) struct Server {
    options: MySqlConnectOptions,
    capabilities: Capabilities,
    timeouts: TransactionTimeouts,
}

impl Server {
    /// Connects, applies pending migrations and probes the server.
    pub(crate) async fn open(
        url: &DatabaseUrl,
        shards: u16,
        packet_bytes_min: u64,
        timeouts: TransactionTimeouts,
    ) -> Result<Self, StoreError> {
        let options = url.0.clone();
        let mut connection = connect(&options).await.map_err(|error| connect_error(&error))?;
        run_migrations(&mut connection).await?;
        let mut second = connect(&options).await.map_err(|error| connect_error(&error))?;
        let mut idle = match timeouts.idle {
            Some(_) => Some(connect(&options).await.map_err(|error| connect_error(&error))?),
            None => None,
        };
        let capabilities = probe::probe(&mut connection, &mut second, idle.as_mut(), packet_bytes_min).await?;
        let engine = capabilities.engine;
        init_shards(&mut Connection::MySql { connection: &mut connection, engine }, shards).await?;
        close(connection).await;
        close(second).await;
        Ok(Self { options, capabilities, timeouts })
    }

    /// Creates a handle for repairs. Skips probing, because repairs only take exclusive locks.
    pub(crate) fn for_repair(url: &DatabaseUrl) -> Self {
        let capabilities = Capabilities { engine: UNPROBED, packet_bytes: 0, idle_timeout: None };
        Self { options: url.0.clone(), capabilities, timeouts: REPAIR_TIMEOUTS }
    }

    pub(crate) fn engine(&self) -> Engine {
        self.capabilities.engine
    }

    /// Returns the server's `max_allowed_packet`.
    pub(crate) fn packet_bytes(&self) -> u64 {
        self.capabilities.packet_bytes
    }

    pub(crate) fn options(&self) -> MySqlConnectOptions {
        self.options.clone()
    }

    /// Opens a write connection with the given isolation level.
    pub(crate) async fn connect(&self, isolation: Isolation) -> Result<MySqlConnection, sqlx::Error> {
        let mut connection = connect(&self.options).await?;
        let level = match isolation {
            Isolation::ReadCommitted => "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
            Isolation::Snapshot => "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        };
        let mut writer = Connection::MySql { connection: &mut connection, engine: self.capabilities.engine };
        writer.execute_raw(level).await?;
        let lock_wait = format!("SET SESSION innodb_lock_wait_timeout = {}", self.timeouts.lock_wait.as_secs());
        writer.execute(&lock_wait, values![]).await?;
        // Have the server release our locks if this host disappears in the middle of a transaction.
        if let (Some(variable), Some(idle)) = (self.capabilities.idle_timeout, self.timeouts.idle) {
            writer.execute(&format!("SET SESSION {variable} = {}", idle.as_secs()), values![]).await?;
        }
        Ok(connection)
    }
}

/// Applies pending migrations to the database at `url`.
pub(crate) async fn migrate(url: &DatabaseUrl) -> Result<MigrationReport, StoreError> {
    let mut connection = session(url).await?;
    let report = run_migrations(&mut connection).await?;
    close(connection).await;
    Ok(report)
}

impl FromStr for DatabaseUrl {
    type Err = String;

    fn from_str(url: &str) -> Result<Self, String> {
        // The URL may contain a password, so errors must not quote it.
        let invalid = |reason: &str| format!("{reason}: expected mysql://user:password@host:port/database");
        if !url.starts_with("mysql://") && !url.starts_with("mariadb://") {
            return Err(invalid("unsupported URL scheme"));
        }
        let malformed = || {
            invalid("invalid database URL")
                + "; percent-encode special characters in the password (@ as %40, # as %23, / as %2F, ? as %3F, % as %25)"
        };
        // An unescaped delimiter ends the authority early. Parts of the password would then be taken for the host or
        // the database name, and appear in DNS queries and errors.
        let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
        if after_scheme.split_once(['/', '?', '#']).is_some_and(|(_, rest)| rest.contains('@')) {
            return Err(malformed());
        }
        let options = MySqlConnectOptions::from_str(url).map_err(|_| malformed())?;
        if options.get_database().is_none_or(str::is_empty) {
            return Err(invalid("missing database name"));
        }
        let options = options.charset("utf8mb4").collation("utf8mb4_bin").statement_cache_capacity(STATEMENTS_MAX);
        Ok(Self(options.disable_statement_logging()))
    }
}

#[cfg(test)]
impl DatabaseUrl {
    /// Returns this URL with a different, passwordless user.
    pub(crate) fn with_user(&self, user: &str) -> Self {
        Self(self.0.clone().username(user))
    }

    /// Returns this URL with a different Unix socket.
    pub(crate) fn with_socket(&self, socket: &std::path::Path) -> Self {
        Self(self.0.clone().socket(socket))
    }

    /// Returns the Unix socket path.
    pub(crate) fn socket(&self) -> std::path::PathBuf {
        self.0.get_socket().expect("the test server listens on a Unix socket").clone()
    }

    /// Returns the database name.
    pub(crate) fn database(&self) -> &str {
        self.0.get_database().unwrap_or_default()
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let database = self.0.get_database().unwrap_or_default();
        write!(formatter, "DatabaseUrl({}:{}/{database})", self.0.get_host(), self.0.get_port())
    }
}

/// Opens a connection with the server's default session settings.
pub(crate) async fn session(url: &DatabaseUrl) -> Result<MySqlConnection, StoreError> {
    connect(&url.0).await.map_err(|error| connect_error(&error))
}

async fn connect(options: &MySqlConnectOptions) -> Result<MySqlConnection, sqlx::Error> {
    match timeout(CONNECT_TIMEOUT, options.connect()).await {
        Ok(result) => result,
        Err(_) => Err(sqlx::Error::Io(std::io::Error::new(std::io::ErrorKind::TimedOut, "connection timed out"))),
    }
}

pub(crate) async fn close(connection: MySqlConnection) {
    if let Err(error) = connection.close().await {
        tracing::debug!(%error, "failed to close database connection");
    }
}

pub(crate) fn connect_error(error: &sqlx::Error) -> StoreError {
    StoreError::Unavailable(format!("the database server cannot be reached: {error}"))
}

async fn run_migrations(connection: &mut MySqlConnection) -> Result<MigrationReport, StoreError> {
    Ok(migrations::run(&mut Connection::MySql { connection, engine: UNPROBED }, MIGRATIONS).await?)
}

/// Returns the pending migrations. Fails if the database belongs to another application or a newer binary.
pub(crate) async fn pending_migrations(connection: &mut MySqlConnection) -> Result<MigrationReport, StoreError> {
    Ok(migrations::pending(&mut Connection::MySql { connection, engine: UNPROBED }, MIGRATIONS).await?)
}

async fn init_shards(connection: &mut Connection<'_>, shards: u16) -> Result<(), StoreError> {
    let existing = count_shards(connection).await?;
    if existing == 0 {
        // Nodes may start concurrently, so rows that already exist are ignored.
        let ids: Vec<u16> = (0..shards).collect();
        let bind = |values: &mut super::values::Values, id: u16| {
            values.push(id).push(0_u32).push(0_u32).push(0_u32);
        };
        CREATE_SHARDS.execute(connection, ids, bind).await?;
    }
    super::schema::check_shards(count_shards(connection).await?, shards)
}

async fn count_shards(connection: &mut Connection<'_>) -> Result<i64, sqlx::Error> {
    connection.read_one("SELECT count(*) FROM shard", values![]).await
}
