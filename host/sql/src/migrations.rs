//! Schema migrations for all engines.
//!
//! Hosts that start together are serialized by a database lock. SQLite and PostgreSQL apply all pending migrations in
//! one transaction and keep no session state, so a transaction pooler may be in between. The MySQL family commits
//! every DDL statement, so progress is recorded after each statement and an interrupted migration resumes there.
//!
//! A binary runs on a newer schema until a migration raises `compatible_from` above the binary's own version. See
//! "Schema changes" in `docs/development/changes.md`. Checksums keep it from running on a schema that different scripts
//! built.
//!
//! sqlx's migrator holds a session lock, which does not work through a transaction pooler, and refuses a MySQL database
//! whose migration was interrupted.

mod format_0;
mod privileges;

use std::pin::pin;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_platform::env;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use crate::connection::Connection;
use crate::dialect::Engine;
use crate::error::{Class, SqlError};
use crate::heartbeats;
use crate::query;
use crate::row_struct;
use crate::session::Session;

/// One change to the schema, with a script for each engine.
#[derive(Debug, Clone, Copy)]
pub struct Migration {
    /// The schema version that it leads to.
    pub version: i64,
    /// What it changes, for `forebay migrate` to print.
    pub description: &'static str,
    /// Schema version of the oldest binary that still works once this migration has started.
    pub compatible_from: i64,
    /// The script for SQLite.
    pub sqlite: &'static str,
    /// The script for the MySQL family.
    pub mysql: &'static str,
    /// The script for PostgreSQL.
    pub postgres: &'static str,
}

/// The migrations of this binary, in order.
pub const MIGRATIONS: &[Migration] = &[
    Migration {
        version: 1,
        description: "schema",
        compatible_from: 1,
        sqlite: include_str!("../../../migrations/sqlite/0001_schema.sql"),
        mysql: include_str!("../../../migrations/mysql/0001_schema.sql"),
        postgres: include_str!("../../../migrations/postgres/0001_schema.sql"),
    },
    Migration {
        version: 2,
        description: "connections",
        compatible_from: 2,
        sqlite: include_str!("../../../migrations/sqlite/0002_connections.sql"),
        mysql: include_str!("../../../migrations/mysql/0002_connections.sql"),
        postgres: include_str!("../../../migrations/postgres/0002_connections.sql"),
    },
    Migration {
        version: 3,
        description: "continuations",
        compatible_from: 2,
        sqlite: include_str!("../../../migrations/sqlite/0003_continuations.sql"),
        mysql: include_str!("../../../migrations/mysql/0003_continuations.sql"),
        postgres: include_str!("../../../migrations/postgres/0003_continuations.sql"),
    },
    Migration {
        version: 4,
        description: "step details",
        compatible_from: 2,
        sqlite: include_str!("../../../migrations/sqlite/0004_step_details.sql"),
        mysql: include_str!("../../../migrations/mysql/0004_step_details.sql"),
        postgres: include_str!("../../../migrations/postgres/0004_step_details.sql"),
    },
    Migration {
        version: 5,
        description: "source rules",
        compatible_from: 2,
        sqlite: include_str!("../../../migrations/sqlite/0005_source_rules.sql"),
        mysql: include_str!("../../../migrations/mysql/0005_source_rules.sql"),
        postgres: include_str!("../../../migrations/postgres/0005_source_rules.sql"),
    },
    Migration {
        version: 6,
        description: "run feeds",
        compatible_from: 2,
        sqlite: include_str!("../../../migrations/sqlite/0006_run_feeds.sql"),
        mysql: include_str!("../../../migrations/mysql/0006_run_feeds.sql"),
        postgres: include_str!("../../../migrations/postgres/0006_run_feeds.sql"),
    },
];

/// One row for each migration that was started. `statements` counts the completed statements on the MySQL family.
const CREATE_HISTORY: &str = "CREATE TABLE IF NOT EXISTS schema_migration (version BIGINT NOT NULL PRIMARY KEY, \
     compatible_from BIGINT NOT NULL, statements BIGINT NOT NULL, finished BIGINT NOT NULL, checksum TEXT NOT NULL)";

/// An empty table that is created when a SQLite store is being copied into this database. It keeps hosts from using the
/// half-built database until the schema exists, and a row in it can record the move instead. It does not count
/// as another program's table.
pub const MOVE_MARKER: &str = "unfinished_move";

const HISTORY: &str = "SELECT version, compatible_from, finished, checksum FROM schema_migration ORDER BY version";

const RESUME_AT: &str = "SELECT statements FROM schema_migration WHERE version = :version AND finished = 0";

/// The row exists only for the conversion of [`format_0`].
const START: &str = "
    INSERT INTO schema_migration (version, compatible_from, statements, finished, checksum)
    VALUES (:version, :compatible_from, 0, 0, :checksum)
    ON CONFLICT (version) DO UPDATE SET statements = 0, finished = 0, checksum = excluded.checksum";

const ADVANCE: &str = "UPDATE schema_migration SET statements = :statements WHERE version = :version";

const FINISH: &str = "UPDATE schema_migration SET finished = 1, checksum = :checksum WHERE version = :version";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

row_struct! {
    /// A migration that was started.
    struct Started {
        version: i64,
        compatible_from: i64,
        finished: bool,
        checksum: String,
    }
}

/// Waits for other migrators, at the start of the transaction on PostgreSQL.
///
/// The lock key is ASCII "Fbay". The idle timeout evicts a frozen migrator. The final lock timeout bounds how long
/// running hosts queue behind DDL that is itself waiting for a table.
const POSTGRES_LOCK: &str = "SET LOCAL statement_timeout = 0; \
    SET LOCAL lock_timeout = 0; SET LOCAL idle_in_transaction_session_timeout = '60s'; \
    SELECT pg_advisory_xact_lock(1180852601); SET LOCAL lock_timeout = '10s'";

impl Migration {
    fn script(&self, engine: Engine) -> &'static str {
        engine.select(self.sqlite, self.mysql, self.postgres)
    }
}

/// Returns `true` if DDL is not transactional, so that a migration can be left half applied.
fn commits_each_statement(engine: Engine) -> bool {
    matches!(engine, Engine::MySql { .. })
}

/// Summary of a [`migrate`](crate::migrate) run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationReport {
    /// Schema version before migrating, or `None` for a new store.
    pub from: Option<i64>,
    /// Schema version after migrating.
    pub to: i64,
    /// Version and description of each applied migration, in order.
    pub applied: Vec<(i64, String)>,
}

/// Reason why a database cannot be migrated.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum MigrationError {
    #[error("the database contains tables of another program, such as `{0}`: use a dedicated database")]
    Foreign(String),
    #[error(
        "the database schema needs a binary with schema version {required} or later, but this binary supports versions \
         up to {supported}: run the newer binary, or restore a backup from before the upgrade"
    )]
    Incompatible { required: i64, supported: i64 },
    #[error(
        "migration {version} differs between the database (checksum {recorded:.12}) and this binary ({expected:.12}), so \
         one of them comes from a modified or unreleased build: run the build that migrated the database, or restore a \
         backup from before that migration"
    )]
    Different { version: i64, recorded: String, expected: String },
    #[error(
        "the table `schema_migration` does not record the migrations that have built this database: restore a backup \
         from before that table was changed"
    )]
    Unrecorded,
    #[error(
        "the database has format {0}, and a host is running on it: stop all hosts, because that release cannot work \
         beside this one"
    )]
    HostRunning(i64),
    #[error(
        "the database has format 0, and the name of the tenant `{0}` exceeds the 62 characters that this release \
         allows: with the old release, move its work to another tenant and delete it"
    )]
    TenantNameTooLong(String),
    /// The user lacks a privilege or a schema. The message names the statement that provides it.
    #[error("{0}")]
    Forbidden(String),
    #[error(transparent)]
    Database(#[from] SqlError),
}

impl From<MigrationError> for SqlError {
    fn from(error: MigrationError) -> Self {
        match error {
            MigrationError::Database(error) if error.class() == Class::Disconnected => error,
            MigrationError::Database(error) => SqlError::unusable(format!(
                "failed to migrate the database ({error}): remove the cause, then run `forebay migrate` as a user that \
                 can create tables; it resumes where it stopped"
            )),
            error => SqlError::unusable(error.to_string()),
        }
    }
}

/// Compares the recorded history with `migrations`.
///
/// # Errors
///
/// [`MigrationError::Incompatible`] if the schema needs a newer binary, [`MigrationError::Different`] if a checksum
/// differs, and [`MigrationError::Database`] if the history table is missing or cannot be read.
pub async fn compare(
    connection: &mut Connection<'_>,
    migrations: &[Migration],
) -> Result<MigrationReport, MigrationError> {
    let history: Vec<Started> = connection.query_all(query!(HISTORY)).await?;
    let required = history.iter().map(|started| started.compatible_from).max().unwrap_or(0);
    let supported = migrations.last().map_or(0, |migration| migration.version);
    if required > supported {
        return Err(MigrationError::Incompatible { required, supported });
    }
    if format_0::is_recorded(&history, connection.engine()) {
        return Ok(report(migrations, Some(0)));
    }
    verify_checksums(&history, migrations, connection.engine())?;
    Ok(report(migrations, history.iter().filter(|started| started.finished).map(|started| started.version).max()))
}

/// Fails unless `history` and `migrations` are the same scripts, up to the end of the shorter one.
fn verify_checksums(history: &[Started], migrations: &[Migration], engine: Engine) -> Result<(), MigrationError> {
    for (started, migration) in history.iter().zip(migrations) {
        let version = started.version.min(migration.version);
        // The side with the higher version lacks this migration.
        let or_missing = |own: i64, checksum: String| if own == version { checksum } else { "missing".to_owned() };
        let recorded = or_missing(started.version, started.checksum.clone());
        let expected = or_missing(migration.version, checksum(migration.script(engine)));
        if recorded != expected {
            return Err(MigrationError::Different { version, recorded, expected });
        }
    }
    Ok(())
}

/// Returns what `sha256sum` prints for `script` if it is checked out with Unix line endings.
fn checksum(script: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(script.replace("\r\n", "\n")))
}

/// Splits a script after each line that ends with a semicolon.
fn statements(script: &str) -> impl Iterator<Item = &str> {
    let mut rest = script.trim_end();
    std::iter::from_fn(move || {
        let mut length = 0;
        for line in rest.split_inclusive('\n') {
            length += line.len();
            if line.trim_end().ends_with(';') {
                break;
            }
        }
        let statement;
        (statement, rest) = rest.split_at(length);
        (length > 0).then_some(statement)
    })
}

/// Returns what has to be applied to a schema of version `from`, each with the migration that the history then records.
fn plan(migrations: &[Migration], from: Option<i64>) -> Vec<(&Migration, &Migration)> {
    let pending = migrations.iter().filter(|migration| Some(migration.version) > from);
    let mut plan = Vec::from_iter(pending.map(|migration| (migration, migration)));
    if from == Some(0) {
        plan[0].0 = &format_0::CONVERSION;
    }
    plan
}

fn report(migrations: &[Migration], from: Option<i64>) -> MigrationReport {
    let pending = plan(migrations, from).into_iter().map(|(migration, _)| migration);
    let applied = Vec::from_iter(pending.map(|migration| (migration.version, migration.description.to_owned())));
    MigrationReport { from, to: applied.last().map(|(version, _)| *version).or(from).unwrap_or(0), applied }
}

/// Returns the names of all tables in the database.
///
/// # Errors
///
/// Fails if the query does, or a statement that was buffered before it.
pub async fn tables(connection: &mut Connection<'_>) -> Result<Vec<String>, SqlError> {
    let list = connection.engine().select(
        query!("SELECT name FROM sqlite_schema WHERE type = 'table'"),
        query!("SELECT CAST(table_name AS CHAR) FROM information_schema.tables WHERE table_schema = DATABASE()"),
        query!("SELECT CAST(tablename AS TEXT) FROM pg_tables WHERE schemaname = current_schema()"),
    );
    connection.query_all(list).await
}

/// Returns the names of the history table and of the tables that `migrations` leave.
fn own_tables(migrations: &[Migration], engine: Engine) -> Vec<&'static str> {
    let mut tables = vec!["schema_migration"];
    for line in migrations.iter().flat_map(|migration| migration.script(engine).lines()) {
        match line.split_once(" TABLE ") {
            Some(("CREATE", definition)) => tables.extend(definition.split_whitespace().next()),
            Some(("DROP", dropped)) => tables.retain(|table| *table != dropped.trim_end_matches(';')),
            _ => {}
        }
    }
    tables
}

/// Reports what [`run`] would do.
///
/// # Errors
///
/// [`MigrationError::Forbidden`] if the user cannot use the tables, or cannot create any although a migration is
/// pending. [`MigrationError::Foreign`] if the tables are another program's, and [`MigrationError::Unrecorded`] if the
/// history does not account for them. Otherwise fails as [`compare`] does, except that an empty database is accepted.
pub async fn pending(
    connection: &mut Connection<'_>,
    migrations: &[Migration],
) -> Result<MigrationReport, MigrationError> {
    let own_tables = own_tables(migrations, connection.engine());
    privileges::require_access(connection, &own_tables).await?;
    let report = inspect(connection, migrations).await?;
    if !report.applied.is_empty() {
        privileges::require_create(connection).await?;
    }
    Ok(report)
}

/// Like [`compare`], but first checks that the database is empty or Forebay's.
async fn inspect(connection: &mut Connection<'_>, migrations: &[Migration]) -> Result<MigrationReport, MigrationError> {
    let mut tables = tables(connection).await?;
    tables.retain(|name| name != MOVE_MARKER);
    if tables.iter().any(|name| name == "schema_migration") {
        return match compare(connection, migrations).await {
            // Other migration tools use this name too.
            Err(MigrationError::Database(error)) if error.is_missing_object() => {
                Err(MigrationError::Foreign("schema_migration".to_owned()))
            }
            // There are other tables, although no migration has finished or been left half applied.
            Ok(report) if report.from.is_none() && tables.len() > 1 && !is_interrupted(connection).await? => {
                Err(MigrationError::Unrecorded)
            }
            result => result,
        };
    }
    match tables.pop() {
        Some(table) => Err(MigrationError::Foreign(table)),
        None => Ok(report(migrations, None)),
    }
}

/// Returns `true` if a migration has started on an engine that can leave it half applied.
async fn is_interrupted(connection: &mut Connection<'_>) -> Result<bool, SqlError> {
    Ok(commits_each_statement(connection.engine())
        && !connection.query_all::<Started, _>(query!(HISTORY)).await?.is_empty())
}

/// Applies the pending migrations. If there are none, this takes no lock and needs no DDL privilege.
///
/// # Errors
///
/// Fails as [`pending`] does, or if the lock or a statement fails. On the MySQL family, a migration may then be partly
/// applied. The caller must drop the connection, which releases the lock.
pub async fn run(connection: &mut Connection<'_>, migrations: &[Migration]) -> Result<MigrationReport, MigrationError> {
    let report = pending(connection, migrations).await?;
    if report.applied.is_empty() {
        return Ok(report);
    }
    tracing::debug!(from = report.from, to = report.to, "acquiring the migration lock");
    let engine = connection.engine();
    let mut lock_holder = None;
    match engine {
        Engine::Sqlite => connection.execute_raw("BEGIN IMMEDIATE").await?,
        Engine::MySql { .. } => lock_holder = lock_session(connection).await?,
        Engine::Postgres => {
            connection.begin();
            connection.execute_raw(POSTGRES_LOCK).await?;
        }
    }
    connection.execute_raw(CREATE_HISTORY).await?;
    // The lock does not span the nodes of a multi-primary cluster. All hosts must use one of them, the *writer node*,
    // and this fails unless the connection leads there.
    connection.claim_writer_node().await?;
    // Another host may have migrated while this one waited.
    let report = compare(connection, migrations).await?;
    if report.from == Some(0) {
        format_0::require_convertible(connection).await?;
    }
    let plan = plan(migrations, report.from);
    // A host that notices the new schema only stops claiming, and would go on writing what has been converted already.
    // On SQLite, the lock on the data directory keeps it out.
    if let Some(from) = report.from
        && plan.iter().any(|(migration, _)| migration.compatible_from > from)
        && engine.is_server()
        && heartbeats::is_host_running(connection).await?
    {
        return Err(MigrationError::HostRunning(from));
    }
    for (migration, recorded) in plan {
        let Migration { version, description, .. } = *migration;
        tracing::info!(version, description, "applying schema migration");
        // The tables of a new database are empty, so its migrations take no time.
        apply(connection, migration, report.from.map(|_| Progress::start())).await?;
        connection.modify(query!(FINISH, version, checksum = checksum(recorded.script(engine)))).await?;
    }
    match engine {
        Engine::Sqlite => connection.execute_raw("COMMIT").await?,
        Engine::MySql { .. } => connection.execute_raw("DO RELEASE_ALL_LOCKS()").await?,
        Engine::Postgres => connection.commit().await.map_err(SqlError::from)?,
    }
    if let Some(holder) = lock_holder {
        holder.close().await;
    }
    Ok(report)
}

/// Takes the MySQL migration lock. If the client dies, the server holds it until the running statement has ended.
///
/// Returns the session that holds the lock, if that is another one.
async fn lock_session(connection: &mut Connection<'_>) -> Result<Option<Session>, SqlError> {
    if connection.query_one(query!("SELECT VERSION() LIKE '%OceanBase%'")).await?
        && let Some(mut holder) = connection.open_another().await?
    {
        lock_row(&mut holder.connection()).await?;
        return Ok(Some(holder));
    }
    // The timeouts serve the same purposes as on PostgreSQL.
    connection
        .execute_raw("SET SESSION wait_timeout = 60, lock_wait_timeout = 10, autocommit = 1, sql_safe_updates = 0")
        .await?;
    // Lock names are server-wide and limited to 64 characters.
    const LOCK: &str = "SELECT CAST(GET_LOCK(CONCAT('forebay.', RIGHT(DATABASE(), 56)), 10) AS SIGNED)";
    // `GET_LOCK` waits for 10 seconds, and returns 0 if the lock is still taken.
    while connection.query_one::<i64, _>(query!(LOCK)).await? == 0 {
        tracing::info!("waiting for another host to finish migrating the schema");
    }
    Ok(None)
}

/// Takes the migration lock on OceanBase, whose `GET_LOCK` outlives its session and even a restart of the server.
///
/// The lock is a row that is never committed. It needs a session of its own, because DDL ends a transaction.
async fn lock_row(holder: &mut Connection<'_>) -> Result<(), SqlError> {
    const LOCK: &str = "START TRANSACTION; INSERT INTO schema_migration VALUES (0, 0, 0, 0, '')";
    holder.execute_raw("SET SESSION ob_trx_lock_timeout = 10000000").await?;
    loop {
        holder.execute_raw(CREATE_HISTORY).await?;
        match holder.execute_raw(LOCK).await {
            // A table that another session is creating counts as existing a moment before it can be used.
            Err(error) if error.is_conflict() || error.is_missing_object() => {
                tracing::info!("waiting for another host to finish migrating the schema");
            }
            result => return result,
        }
    }
}

/// Records the start of a migration, and applies the statements of its script that have yet to be.
async fn apply(
    connection: &mut Connection<'_>,
    migration: &Migration,
    mut progress: Option<Progress>,
) -> Result<(), SqlError> {
    let Migration { version, compatible_from, .. } = *migration;
    let script = migration.script(connection.engine());
    let completed: Option<u32> = connection.query_optional(query!(RESUME_AT, version)).await?;
    let resume_at = completed.map(|completed| completed as usize);
    if resume_at.is_none() {
        connection.modify(query!(START, version, compatible_from, checksum = checksum(script))).await?;
    }
    let total = statements(script).count();
    for (index, statement) in statements(script).enumerate().skip(resume_at.unwrap_or(0)) {
        let execution = async {
            if commits_each_statement(connection.engine()) {
                commit_statement(connection, version, index, statement, resume_at).await
            } else {
                connection.execute_raw(statement).await
            }
        };
        match &mut progress {
            Some(progress) => progress.log_during(execution, index + 1, total).await?,
            None => execution.await?,
        }
    }
    Ok(())
}

/// Applies the statement at `index` of a script for the MySQL family, and records that.
///
/// A data change commits together with that record. DDL commits before it, so the statement at which a migration resumes
/// may already have taken effect.
async fn commit_statement(
    connection: &mut Connection<'_>,
    version: i64,
    index: usize,
    statement: &'static str,
    resume_at: Option<usize>,
) -> Result<(), SqlError> {
    // On a cluster, the writer node's lease is renewed before each statement, because a migration can outlast it.
    connection.claim_writer_node().await?;
    connection.execute_raw("START TRANSACTION").await?;
    match connection.execute_raw(statement).await {
        Err(error) if Some(index) == resume_at && is_already_applied(&error) => {}
        result => result?,
    }
    connection.modify(query!(ADVANCE, version, statements = index as i64 + 1)).await?;
    connection.execute_raw("COMMIT").await
}

/// Logs how far a migration has come, every [`PROGRESS_INTERVAL`].
struct Progress {
    started_at: Instant,
    log_at: Instant,
}

impl Progress {
    fn start() -> Self {
        Self { started_at: env::instant(), log_at: env::deadline(PROGRESS_INTERVAL) }
    }

    /// Awaits the `execution` of the statement with this number, which can take minutes on a large table.
    async fn log_during<T>(&mut self, execution: impl Future<Output = T>, statement: usize, total: usize) -> T {
        let mut execution = pin!(execution);
        loop {
            if let Ok(output) = timeout_at(self.log_at, &mut execution).await {
                return output;
            }
            let seconds = (env::instant() - self.started_at).as_secs();
            tracing::info!("migrating the schema: statement {statement} of {total}, after {seconds} s");
            self.log_at = env::deadline(PROGRESS_INTERVAL);
        }
    }
}

/// Returns `true` if the table (1050), column (1060) or index (1061) to create exists, or if the table (1051), column
/// or index (1091) to drop does not.
fn is_already_applied(error: &SqlError) -> bool {
    matches!(error.code(), Some("1050" | "1051" | "1060" | "1061" | "1091"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MySQL family cannot grant a host's privileges on a table that does not exist.
    #[test]
    fn dropped_tables_need_no_privileges() {
        let tables = own_tables(MIGRATIONS, Engine::Postgres);
        assert!(tables.contains(&"schedule_cursor") && !tables.contains(&"schedule_tick"), "{tables:?}");
    }

    #[test]
    fn line_endings_change_neither_checksums_nor_statements() {
        let unix = "-- A table; with a comment.\nCREATE TABLE t (\n  a BIGINT\n);\n\nINSERT INTO t VALUES (1);\n";
        for script in [unix.replace('\n', "\r\n"), unix.replacen('\n', "\r\n", 4)] {
            assert_eq!(checksum(&script), checksum(unix));
            let split: Vec<String> = statements(&script).map(|statement| statement.replace('\r', "")).collect();
            assert_eq!(split, statements(unix).collect::<Vec<_>>());
            assert_eq!(split.len(), 2);
        }
        assert_eq!(checksum("abc"), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
