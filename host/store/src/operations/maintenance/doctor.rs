//! Inspects and repairs a database without opening a [`crate::Store`].
//!
//! `forebay doctor` calls `inspect`, and `forebay migrate` calls `repair`.
//!
//! Inspection writes nothing except the scratch rows of the *probes*, which test a server's locks (see
//! `forebay_sql::probe`). On a cluster whose nodes all accept writes, it also writes the lease that makes all hosts use
//! one of them, the *writer node*.

use std::path::Path;

use forebay_core::health::Finding;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_platform::env::Env;
use forebay_sql::horizon::{self, Holder};
use forebay_sql::migrations::{self, MIGRATIONS, MigrationReport};
use forebay_sql::replication;
use forebay_sql::schema::{self, DataDir};
use forebay_sql::server::{self, Server};
use forebay_sql::settings::Settings;
use forebay_sql::url::DatabaseUrl;
use forebay_sql::{Connection, Engine, SqlError, database_now, query};

use super::counters::{self, CounterMismatch};
use super::coverage::{self, CoverageRepair, RouteRulesParser};
use super::database::Database;
use crate::delivery::shards::destinations::{self, DestinationRow};
use crate::delivery::shards::layout;
use crate::operations::{format_1, watchdog};
use crate::{LeaseClock, StoreError, StoreOptions};

/// Name of the warning that a running host prevents the inspection of its SQLite database.
pub const DATABASE_LOCK_CHECK: &str = "database lock";

/// Clock skew between the database and the host above which the doctor warns.
const CLOCK_SKEW_MS_MAX: i64 = 1_000;

/// Result of [`inspect`].
#[derive(Debug, Default)]
pub struct Inspection {
    /// The results of the checks.
    pub findings: Vec<Finding>,
    /// The destinations that are managed at run time, which the store cannot validate itself.
    pub destinations: Vec<DestinationRow>,
    /// Whether the database has a store that a [`Reader`](crate::Reader) can read.
    pub has_store: bool,
}

/// Checks the database that a store with these `options` would open. An error ends the inspection, and is its last
/// finding.
pub async fn inspect(options: &StoreOptions, env: &Env) -> Inspection {
    let mut inspection = Inspection::default();
    let result = match &options.database_url {
        Some(url) => inspection.check_server(url, options, env).await,
        None => inspection.check_file(options, env).await,
    };
    if let Err(error) = result {
        let mut finding = Finding::critical("database", &error);
        if matches!(error, StoreError::Unavailable(_)) {
            finding = finding.with_remedy("check that the server is running, and that `database.url` is right");
        }
        inspection.findings.push(finding);
    }
    inspection
}

impl Inspection {
    async fn check_file(&mut self, options: &StoreOptions, env: &Env) -> Result<(), StoreError> {
        let missing = Finding::ok("database", "does not exist yet; will be created at startup");
        // Before the first start, the directory may not have its final owner yet, so no lock file must be left in it.
        if !options.data.join(schema::DATABASE_FILE).exists() {
            self.findings.push(missing);
            return Ok(());
        }
        let Some(dir) = DataDir::try_lock(&options.data)? else {
            let detail =
                format!("data directory {} is in use by a running host (forebay.lock)", options.data.display());
            let remedy = "pass --admin URL to check the running host, or stop it to inspect the database";
            self.findings.push(Finding::warning(DATABASE_LOCK_CHECK, detail).with_remedy(remedy));
            self.has_store = true;
            return Ok(());
        };
        let Some((mut connection, schema)) = schema::inspect(&dir).await? else {
            self.findings.push(missing);
            return Ok(());
        };
        self.findings.push(Finding::ok("database", "integrity check passed"));
        self.check_contents(&mut connection.connection(), &schema, options, env).await?;
        Ok(connection.close().await?)
    }

    async fn check_server(&mut self, url: &DatabaseUrl, options: &StoreOptions, env: &Env) -> Result<(), StoreError> {
        let server = Server::for_repair(url).await?;
        let mut session = server::session(url).await?;
        let cluster =
            session.writer_node().map(|node| Finding::ok("database cluster", format!("hosts write to {node}")));
        let mut connection = session.connection();
        let version: String = connection.query_one(query!("SELECT version()")).await?;
        self.findings.push(Finding::ok("database", format_args!("connected to {version}")));
        self.findings.extend(cluster);
        self.findings.push(check_clock(clock_ahead_ms(&mut connection, env).await?));
        let settings = Settings::load(&mut connection, url).await?;
        self.findings.extend(settings.check());
        let mut connections = crate::connections_max(options.writers, options.read_connections);
        if connection.engine() == Engine::Postgres {
            // On PostgreSQL, a host keeps one more connection, on which it watches the server.
            connections += 1;
            // An old transaction or replication slot keeps PostgreSQL from vacuuming, which slows down the queue.
            let holder: Option<Holder> = connection.query_optional(horizon::holder()).await?;
            self.findings.extend(holder.and_then(|holder| holder.finding()));
        }
        self.findings.extend(settings.check_connections(connections));
        let schema = migrations::pending(&mut connection, MIGRATIONS).await.map_err(SqlError::from)?;
        // The probes write to a table of ours.
        let can_probe = schema.from.is_some() && !self.findings.iter().any(Finding::is_critical);
        let engine = if can_probe { Some(server.probe().await?.engine()) } else { None };
        self.findings.push(check_locks(engine));
        self.check_contents(&mut connection, &schema, options, env).await?;
        // This reports what a failover could lose.
        self.findings.extend(replication::check(&mut connection).await?);
        drop(connection);
        session.close().await;
        Ok(())
    }

    async fn check_contents(
        &mut self,
        connection: &mut Connection<'_>,
        schema: &MigrationReport,
        options: &StoreOptions,
        env: &Env,
    ) -> Result<(), StoreError> {
        self.findings.push(check_schema(schema));
        // The other checks read the tables of this binary's schema.
        if !schema.applied.is_empty() {
            return Ok(());
        }
        // This fails if the database is an unfinished copy of a SQLite store, whose contents are not worth checking.
        layout::load(connection).await?;
        let unconverted = format_1::remaining(connection).await?;
        if unconverted > 0 {
            let detail = format!("the data of {unconverted} tenants has yet to be converted from format 1");
            let remedy = "run `forebay migrate` or start the host, which goes on with it";
            self.findings.push(Finding::warning("conversion", detail).with_remedy(remedy));
            return Ok(());
        }
        self.has_store = true;
        self.findings.push(match connection.query_one(query!("SELECT count(*) FROM shard")).await? {
            0 => Finding::ok("shards", "created at the first start"),
            shards => layout::check_count(shards, options.shards),
        });
        // This looks for Events that have no WorkItem, and so would never be processed.
        self.findings.push(coverage::gap(connection).await?.finding());
        self.findings.push(counters::finding(&counters::counter_mismatches(connection).await?));
        let stored: Vec<Timestamp> = connection.query_all(watchdog::newest_rows()).await?;
        self.findings.extend(check_stored_times(stored.into_iter().max(), env.now()));
        // This reports what hosts have recorded about rewinds.
        self.findings.extend(crate::commit::rewind::record::load(connection).await?.findings());
        self.destinations = destinations::load_all(connection, None).await?;
        Ok(())
    }
}

/// Reports pending migrations. They are only a warning here, because startup applies them.
pub(super) fn check_schema(MigrationReport { from, to, applied }: &MigrationReport) -> Finding {
    if applied.is_empty() {
        return Finding::ok("schema", format_args!("version {to}"));
    }
    let names: Vec<String> = applied.iter().map(|(version, name)| format!("{version} {name}")).collect();
    let from = from.unwrap_or(0);
    let detail = format!("the schema has version {from}, but this host needs {to} (pending: {})", names.join(", "));
    let remedy = "read the changelog's upgrade steps and take a backup, then run `forebay migrate` or start the host";
    Finding::warning("schema", detail).with_remedy(remedy)
}

/// Returns how far the server's clock is ahead of the local clock.
async fn clock_ahead_ms(connection: &mut Connection<'_>, env: &Env) -> Result<i64, StoreError> {
    let before = env.now();
    let database_now = database_now(connection, LeaseClock::Database).await?.unwrap_or(before);
    let after = env.now();
    // Assume that the server read its clock halfway through the round trip.
    Ok(database_now.as_millis() - (before.as_millis() + after.as_millis()) / 2)
}

fn check_clock(ahead_ms: i64) -> Finding {
    const NAME: &str = "database clock";
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let detail = format!("{} ms {direction} the local clock", ahead_ms.unsigned_abs());
    if ahead_ms.abs() <= CLOCK_SKEW_MS_MAX {
        return Finding::ok(NAME, detail);
    }
    Finding::warning(NAME, detail)
        .with_remedy("synchronize both clocks with NTP; leases and due times use the database clock")
}

/// Warns if the newest webhook or message was stored in the future.
fn check_stored_times(stored_at: Option<Timestamp>, now: Timestamp) -> Option<Finding> {
    let lead = Some(stored_at?.since(now)).filter(|lead| *lead > CLOCK_TOLERANCE)?;
    let detail = format!("a clock was ahead or this one is behind: data is dated {} s from now", lead.as_secs());
    Some(Finding::warning("clock", detail).with_remedy("check time synchronization on every host"))
}

/// Reports the result of the locking probes, if they could run.
fn check_locks(probed: Option<Engine>) -> Finding {
    const NAME: &str = "database locks";
    match probed {
        Some(Engine::MySql { shared_locks: false, .. }) => {
            Finding::ok(NAME, "verified; using exclusive locks because shared locks do not block writers")
        }
        Some(_) => Finding::ok(NAME, "verified; shared locks block writers"),
        None => Finding::warning(NAME, "not tested")
            .with_remedy("run `forebay migrate` on a writable server, then check again"),
    }
}

/// Result of [`repair`].
#[derive(Debug, Default)]
pub struct RepairReport {
    /// Missing WorkItems that were created or skipped.
    pub coverage: CoverageRepair,
    /// Counters that were corrected.
    pub corrected_counters: Vec<CounterMismatch>,
}

/// Finishes the conversion of an earlier format, creates missing WorkItems and corrects the counters. The schema must be
/// up to date.
///
/// Repairs the database at `url`, which may be in use, or the SQLite database in `data` if `url` is `None`.
///
/// # Errors
///
/// Fails if the database cannot be opened or locked, or if a statement fails or keeps conflicting. Earlier repairs stay
/// committed.
pub async fn repair(
    data: &Path,
    url: Option<&DatabaseUrl>,
    env: &Env,
    rules: RouteRulesParser<'_>,
) -> Result<RepairReport, StoreError> {
    let mut database = Database::for_repair(data, url).await?;
    // An unfinished copy of a SQLite store must not be repaired, and makes this fail.
    layout::load(&mut database.connection()).await?;
    format_1::convert(&mut database.connection(), env).await?;
    let coverage = coverage::repair(&mut database.connection(), env, rules).await?;
    let corrected_counters = counters::recount(&mut database.connection()).await?;
    database.close().await?;
    Ok(RepairReport { coverage, corrected_counters })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_above_a_second_is_a_warning() {
        assert!(!check_clock(900).is_problem());
        assert!(check_clock(-1_001).is_problem());
        assert_eq!(check_clock(-1_001).detail, "1001 ms behind the local clock");
    }
}
