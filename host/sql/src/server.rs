//! Opens a PostgreSQL or MySQL-compatible server for the store, and chooses the settings of its sessions.
//!
//! At startup, [`Server::open`] migrates the schema and probes the server. The writer and the read pool then get their
//! sessions from the [`Server`]. Behaviour is probed on every start and not inferred from the version, because some
//! servers accept statements without honouring them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::dialect::Engine;
use crate::error::{Class, SqlError};
use crate::migrations::{self, MIGRATIONS, MigrationReport};
use crate::postgres;
use crate::primary::{MYSQL_IDLE_MAX, Primary};
use crate::probe;
use crate::query;
use crate::row::Row;
use crate::session::{Session, SessionOptions};
use crate::timeouts::TransactionTimeouts;
use crate::url::{DatabaseUrl, Options};

/// Settings for every PostgreSQL session. Queue tables change size faster than their statistics, and every
/// statement is written for index lookups in a fixed join order, so the planner is given no alternatives. Its plans
/// then do not depend on the values, and can be kept.
const POSTGRES_SETTINGS: [(&str, &str); 8] = [
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("enable_material", "off"),
    ("join_collapse_limit", "1"),
    ("jit", "off"),
];

/// Session variables for the MySQL family. Each is set if the server has it.
const MYSQL_SETTINGS: [(&str, &str); 12] = [
    // With other values, a commit starts a transaction, duplicates pass, or `IS NULL` matches the last inserted row.
    ("completion_type", "0"),
    ("unique_checks", "1"),
    ("sql_auto_is_null", "0"),
    // Galera would repeat statements of a request that have already taken effect.
    ("wsrep_retry_autocommit", "0"),
    ("sql_mode", "'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'"),
    ("sql_safe_updates", "0"),
    // Without these, a join scans and locks a whole table if it is small or if the indexed column is mostly NULL.
    ("max_seeks_for_key", "1"),
    ("join_cache_level", "0"),
    // On by default since MariaDB 11.6.2. It fails a locking read of any row that is newer than the snapshot.
    ("innodb_snapshot_isolation", "OFF"),
    ("tidb_txn_mode", "'pessimistic'"),
    ("tidb_opt_enable_hash_join", "OFF"),
    // OceanBase would weigh rewrites of each part of a batch's `UNION ALL`, which can outlast the request's timeout.
    ("_optimizer_cost_based_transformation", "0"),
];

/// Flags of `optimizer_switch` that let the server scan a table instead of looking up each key of a *batch*, a
/// statement that handles many rows. They are turned off, because a scan would lock rows that other hosts need.
const MYSQL_SCAN_STRATEGIES: [&str; 3] = ["block_nested_loop", "semijoin", "materialization"];

/// Idle transaction timeouts (in seconds) of MariaDB and TiDB, respectively.
const IDLE_TIMEOUTS: [&str; 2] = ["idle_transaction_timeout", "tidb_idle_transaction_timeout"];

/// OceanBase's lock wait timeout, in microseconds. It accepts `innodb_lock_wait_timeout`, but ignores it.
const OCEANBASE_LOCK_TIMEOUT: &str = "ob_trx_lock_timeout";

/// Bounds queries whose callers set no timeout. A connection that stops responding would otherwise never leave the
/// pool.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Seconds that the server waits for a host to take a response. No idle timeout runs while the server is sending.
const SEND_TIMEOUT_MIN_SECONDS: u64 = 5;

/// Timeouts for an operator's maintenance commands, which have no lease to meet but may contend with running hosts.
const REPAIR_TIMEOUTS: TransactionTimeouts = TransactionTimeouts {
    lock_wait: Duration::from_secs(5),
    attempt: Duration::from_secs(60),
    total: Duration::from_secs(60),
    idle: None,
};

/// Transaction isolation level on the MySQL family. PostgreSQL and OceanBase always use `READ COMMITTED`, because their
/// locking reads cannot see past a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// `READ COMMITTED`. Used for state transitions, which either lock their rows or compare-and-swap them.
    ReadCommitted,
    /// `REPEATABLE READ`. Used for storing incoming webhooks, which resolves conflicts with locking reads.
    Snapshot,
}

/// What a session is used for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Reads,
    Writes(Isolation),
}

/// Connection settings and capabilities of a database server.
pub struct Server {
    primary: Arc<Primary>,
    engine: Engine,
    /// System variables of a MySQL-compatible server.
    variables: HashMap<String, Option<String>>,
    timeouts: TransactionTimeouts,
}

impl Server {
    /// Connects, applies pending migrations and probes the server.
    ///
    /// # Errors
    ///
    /// Fails as [`migrate`] or [`Server::probe`] does. Migrations may have been applied anyway.
    pub async fn open(url: &DatabaseUrl, timeouts: TransactionTimeouts) -> Result<Self, SqlError> {
        migrate(url).await?;
        Ok(Self { timeouts, ..Self::for_repair(url).await?.probe().await? })
    }

    /// Creates a handle that uses no optional features, and so needs neither probes nor a schema.
    ///
    /// # Errors
    ///
    /// Fails if a server of the MySQL family cannot be reached or queried. PostgreSQL is not contacted.
    pub async fn for_repair(url: &DatabaseUrl) -> Result<Self, SqlError> {
        let mut variables = HashMap::new();
        if url.engine() != Engine::Postgres {
            let mut session = session(url).await?;
            let names = MYSQL_SETTINGS.map(|(name, _)| name);
            let names =
                [&names[..], &IDLE_TIMEOUTS, &[OCEANBASE_LOCK_TIMEOUT, "max_allowed_packet", "optimizer_switch"]]
                    .concat();
            let queries = names.into_iter().map(|name| query!("SHOW VARIABLES WHERE Variable_name = :name", name));
            let decode = |row: &Row| Ok((row.get::<String>("Variable_name")?, row.get::<Option<String>>("Value")?));
            variables.extend(session.connection().query(queries).await?.all(decode)?);
            session.close().await;
        }
        Ok(Self { primary: Primary::new(url), engine: url.engine(), variables, timeouts: REPAIR_TIMEOUTS })
    }

    /// Verifies the server's transaction semantics and enables the optional features that work.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be reached or queried, or lacks a guarantee that the store's transactions rely on.
    pub async fn probe(mut self) -> Result<Self, SqlError> {
        // The probes can only turn features off, so they start with all of them. TiDB always uses the basic dialect.
        if self.engine != Engine::Postgres && !self.is_tidb() && !self.primary.url().has_tidb_dialect() {
            self.engine = Engine::MySql { shared_locks: true, skip_locked: true, caches_time: self.is_oceanbase() };
        }
        let connect = || self.connect(Isolation::ReadCommitted);
        let (mut first, mut second) = tokio::try_join!(connect(), connect()).map_err(|error| connect_error(&error))?;
        self.engine = probe::probe(first.connection(), second.connection()).await?;
        first.close().await;
        second.close().await;
        Ok(self)
    }

    /// Returns the server's engine, with the features that probing has found.
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// Returns what keeps track of the primary.
    pub fn primary(&self) -> &Arc<Primary> {
        &self.primary
    }

    fn is_tidb(&self) -> bool {
        self.variables.contains_key("tidb_txn_mode")
    }

    fn is_oceanbase(&self) -> bool {
        self.variables.contains_key(OCEANBASE_LOCK_TIMEOUT)
    }

    /// Returns the [`MYSQL_SCAN_STRATEGIES`] that the server uses. TiDB reports MySQL's defaults, but ignores them, and
    /// refuses to change them.
    fn scan_strategies(&self) -> impl Iterator<Item = &'static str> {
        let switches = if self.is_tidb() { None } else { self.variables.get("optimizer_switch") };
        let switches = switches.and_then(Option::as_deref).unwrap_or_default();
        MYSQL_SCAN_STRATEGIES.into_iter().filter(move |flag| switches.contains(&format!(",{flag}=on")))
    }

    fn number(&self, variable: &str) -> Option<u64> {
        self.variables.get(variable)?.as_ref()?.parse().ok()
    }

    /// Returns the size of the largest request that the server accepts.
    fn packet_bytes(&self) -> u64 {
        self.number("max_allowed_packet").unwrap_or(u64::MAX)
    }

    /// Opens a write connection with the given isolation level.
    ///
    /// # Errors
    ///
    /// Fails if no primary accepts the connection, or if it rejects the session's settings.
    pub async fn connect(&self, isolation: Isolation) -> Result<Session, SqlError> {
        Session::connect(Arc::new(self.session_options(Purpose::Writes(isolation)))).await
    }

    pub(crate) fn read_options(&self) -> SessionOptions {
        // Here, `repeatable` is not an isolation level: a read has no effects, and can be sent again on a new
        // connection.
        SessionOptions { repeatable: true, request_timeout: QUERY_TIMEOUT, ..self.session_options(Purpose::Reads) }
    }

    /// Returns the settings for a session. They include an idle timeout, which makes the server release the locks of a
    /// host that stops in the middle of a transaction.
    fn session_options(&self, purpose: Purpose) -> SessionOptions {
        let mut options = SessionOptions {
            engine: self.engine,
            packet_bytes: self.packet_bytes(),
            ..SessionOptions::new(Arc::clone(&self.primary))
        };
        let lock_wait = self.timeouts.lock_wait.as_secs();
        let idle = self.timeouts.idle.map(|idle| idle.as_secs());
        let send = idle.map(|idle| idle.max(SEND_TIMEOUT_MIN_SECONDS));
        if self.engine == Engine::Postgres {
            let mut settings = Vec::from(POSTGRES_SETTINGS.map(|(name, value)| (name, value.to_owned())));
            // Read sessions need this too. A single request may be wrapped in a transaction, and its host may be cut
            // off between two statements.
            settings.extend(idle.map(|seconds| ("idle_in_transaction_session_timeout", format!("{seconds}s"))));
            settings.extend(send.map(|seconds| ("tcp_user_timeout", format!("{seconds}s"))));
            // A read waits only for the lock on a whole table, and has its own timeout.
            if purpose != Purpose::Reads {
                settings.push(("lock_timeout", format!("{lock_wait}s")));
            }
            options.on_connect.push(postgres_setup(&settings, "false"));
            // A pooler such as PgBouncer may give each transaction another backend, so the settings are then made
            // locally, in every transaction.
            options.behind_pooler = Some(postgres_setup(&settings, "true"));
            return options;
        }
        let has_snapshot = purpose == Purpose::Writes(Isolation::Snapshot) && !self.is_oceanbase();
        let level = if has_snapshot { "REPEATABLE READ" } else { "READ COMMITTED" };
        let settings = MYSQL_SETTINGS.iter().filter(|(name, _)| self.variables.contains_key(*name));
        options.on_connect.extend(settings.map(|(name, value)| format!("SET SESSION {name} = {value}")));
        options
            .on_connect
            .extend(self.scan_strategies().map(|flag| format!("SET SESSION optimizer_switch = '{flag}=off'")));
        options.on_connect.push(format!("SET SESSION TRANSACTION ISOLATION LEVEL {level}"));
        options.on_connect.push(format!("SET SESSION innodb_lock_wait_timeout = {lock_wait}"));
        if self.is_oceanbase() {
            let micros = self.timeouts.lock_wait.as_micros();
            options.on_connect.push(format!("SET SESSION {OCEANBASE_LOCK_TIMEOUT} = {micros}"));
        }
        options.on_connect.extend(send.map(|send| format!("SET SESSION net_write_timeout = {send}")));
        let wait_timeout = format!("SET SESSION wait_timeout = {}", MYSQL_IDLE_MAX.as_secs());
        options.on_connect.push(wait_timeout.clone());
        match (idle, IDLE_TIMEOUTS.iter().find(|name| self.variables.contains_key(**name))) {
            (Some(idle), Some(name)) => options.on_connect.push(format!("SET SESSION {name} = {idle}")),
            // MySQL only has a timeout for idle connections, so that one is shortened during transactions.
            (Some(idle), None) => {
                options.on_begin.push(format!("SET SESSION wait_timeout = {idle}"));
                options.on_end.push(wait_timeout);
            }
            (None, _) => {}
        }
        options
    }
}

/// Returns one statement that does the work of many `SET`s. `num_nulls` keeps the values out of the response.
fn postgres_setup(settings: &[(&str, String)], is_local: &str) -> String {
    let set = |(name, value): &(&str, String)| format!("set_config('{name}', '{value}', {is_local})");
    format!("SELECT num_nulls({})", Vec::from_iter(settings.iter().map(set)).join(", "))
}

/// Applies pending migrations to the database at `url`.
///
/// # Errors
///
/// Fails if no primary accepts the connection, or as [`migrations::run`] does.
pub async fn migrate(url: &DatabaseUrl) -> Result<MigrationReport, SqlError> {
    let mut session = session(url).await?;
    let report = migrations::run(&mut session.connection(), MIGRATIONS).await?;
    session.close().await;
    Ok(report)
}

/// Returns `true` if the database at `url` has no tables.
///
/// # Errors
///
/// Fails if the server cannot be reached.
pub async fn is_empty_database(url: &DatabaseUrl) -> Result<bool, SqlError> {
    let mut session = session(url).await?;
    let tables = migrations::tables(&mut session.connection()).await?;
    session.close().await;
    Ok(tables.is_empty())
}

/// Opens a connection with the server's default session settings.
///
/// # Errors
///
/// [`Class::Unusable`] if the server is not a primary, and [`Class::Unavailable`] for any other failure to connect.
pub async fn session(url: &DatabaseUrl) -> Result<Session, SqlError> {
    Session::connect(Arc::new(SessionOptions::new(Primary::new(url)))).await.map_err(|error| connect_error(&error))
}

/// Logs in to the first address of `url`, whether or not it is a primary, for tools that run their own SQL.
///
/// # Errors
///
/// Fails if `url` is not PostgreSQL's, or if the server cannot be reached or refuses the login.
pub async fn postgres_client(url: &DatabaseUrl) -> Result<(tokio_postgres::Client, postgres::Connection), SqlError> {
    let addresses = url.resolve(url.hosts()[0]).await?;
    // A name such as `localhost` may have an IPv6 address on which the server does not listen.
    let address = addresses.iter().min().ok_or_else(|| SqlError::unusable("the database host has no address"))?;
    let Options::Postgres(login) = url.options(*address) else {
        return Err(SqlError::unusable("expected a postgres:// URL"));
    };
    let logged_in = login.connect().await?;
    Ok((logged_in.client, logged_in.connection))
}

/// Converts the error of a failed connection attempt, which already says what to do.
pub fn connect_error(error: &SqlError) -> SqlError {
    let class = if error.class() == Class::NotPrimary { Class::Unusable } else { Class::Unavailable };
    SqlError::new(class, error.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the statements that set up a session on a server with these variables.
    fn setup(variables: &[(&str, &str)]) -> String {
        let url: DatabaseUrl = "mysql://forebay@localhost/forebay".parse().unwrap();
        let variables = variables.iter().map(|&(name, value)| (name.to_owned(), Some(value.to_owned()))).collect();
        let server = Server { engine: url.engine(), primary: Primary::new(&url), variables, timeouts: REPAIR_TIMEOUTS };
        server.session_options(Purpose::Writes(Isolation::Snapshot)).on_connect.join(";")
    }

    #[test]
    fn mariadb_snapshot_isolation_is_turned_off() {
        assert!(setup(&[("innodb_snapshot_isolation", "ON")]).contains("SET SESSION innodb_snapshot_isolation = OFF"));
    }

    #[test]
    fn read_only_optimizer_switch_of_tidb_is_not_set() {
        let switches = ("optimizer_switch", "index_merge=on,semijoin=on");
        assert!(setup(&[switches]).contains("optimizer_switch = 'semijoin=off'"));
        assert!(!setup(&[switches, ("tidb_txn_mode", "pessimistic")]).contains("optimizer_switch"));
    }
}
