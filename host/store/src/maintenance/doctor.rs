//! Inspects and repairs a database without opening a [`crate::Store`].
//!
//! Inspection writes nothing except the scratch rows of the server probes (see `engine::probe`).

use std::path::Path;

use forebay_platform::env::Env;
use sqlx::Connection as _;

use super::counters::{self, CounterMismatch};
use super::coverage::{self, CoverageGap, CoverageRepair, RouteRulesParser};
use super::settings::{SettingProblem, SettingRisk, Settings};
use crate::engine::connection::{Connection, database_now};
use crate::engine::dialect::Engine;
use crate::engine::migrations::{self, MIGRATIONS, MigrationReport};
use crate::engine::schema::{self, DataDir};
use crate::engine::server::{self, Isolation, Server};
use crate::engine::url::DatabaseUrl;
use crate::engine::values::values;
use crate::shards::destinations::{self, DestinationRow};
use crate::{LeaseClock, StoreError};

/// Result of [`inspect`].
#[derive(Debug)]
pub enum Inspection {
    /// The database does not exist yet. The host creates it on first start.
    Missing,
    /// Another process has locked the data directory.
    InUse,
    /// The database exists and is usable.
    Found(Box<DatabaseReport>),
}

/// Diagnostic report on a usable database.
#[derive(Debug)]
pub struct DatabaseReport {
    /// Pending migrations.
    pub schema: MigrationReport,
    /// Server details, or `None` on SQLite.
    pub server: Option<DatabaseServerInfo>,
    /// Summary of the stored data.
    pub contents: DatabaseContents,
}

/// Summary of the data in a database.
#[derive(Debug, Default)]
pub struct DatabaseContents {
    /// Number of Delay Shards, or 0 before the first start.
    pub shards: u64,
    /// Events without a WorkItem.
    pub coverage: CoverageGap,
    /// Counters that do not match the row counts.
    pub counter_mismatches: Vec<CounterMismatch>,
    /// Destinations managed at run time.
    pub destinations: Vec<DestinationRow>,
}

/// Summarizes the data, reading only tables that exist in the current schema version.
async fn contents(connection: &mut Connection<'_>, schema: &MigrationReport) -> Result<DatabaseContents, StoreError> {
    if schema.from == 0 {
        return Ok(DatabaseContents::default());
    }
    let shards = connection.read_one("SELECT count(*) FROM shard", values![]).await?;
    let coverage = coverage::gap(connection).await?;
    let destinations = destinations::load_all(connection, None).await?;
    Ok(DatabaseContents {
        shards,
        coverage,
        counter_mismatches: counters::counter_mismatches(connection).await?,
        destinations,
    })
}

/// Details of a database server.
#[derive(Debug)]
pub struct DatabaseServerInfo {
    /// Version string reported by the server.
    pub version: String,
    /// Size of the largest request that the server accepts.
    pub packet_bytes: u64,
    /// Offset of the server's clock from the local clock. Positive if the server is ahead.
    pub clock_ahead_ms: i64,
    /// Settings that should be changed.
    pub setting_problems: Vec<SettingProblem>,
    /// The server's connection limit, if it has one.
    pub connections_max: Option<u32>,
    /// Optional capabilities, or `None` if the probes cannot run: there is no schema, or a setting is unusable.
    pub capabilities: Option<ServerCapabilities>,
}

/// Optional server capabilities. The required ones are verified on every start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerCapabilities {
    /// Whether shared locks block writers. If not, exclusive locks are used.
    pub shared_locks: bool,
}

/// Inspects the database at `url`, or the SQLite database in `data` if `url` is `None`.
pub async fn inspect(data: &Path, url: Option<&DatabaseUrl>, env: &Env) -> Result<Inspection, StoreError> {
    if let Some(url) = url {
        return inspect_server(url, env).await.map(Box::new).map(Inspection::Found);
    }
    if !data.exists() {
        return Ok(Inspection::Missing);
    }
    let Some(dir) = DataDir::try_lock(data)? else { return Ok(Inspection::InUse) };
    let Some((mut connection, schema)) = schema::inspect(&dir).await? else { return Ok(Inspection::Missing) };
    let contents = contents(&mut Connection::sqlite(&mut connection), &schema).await?;
    connection.close().await?;
    Ok(Inspection::Found(Box::new(DatabaseReport { schema, server: None, contents })))
}

async fn inspect_server(url: &DatabaseUrl, env: &Env) -> Result<DatabaseReport, StoreError> {
    let server = Server::for_repair(url).await?;
    let mut session = server::session(url).await?;
    let schema = migrations::pending(&mut session.connection(), MIGRATIONS).await?;
    let mut info = server_info(&mut session.connection(), server.packet_bytes(), env).await?;
    if schema.from > 0 && info.setting_problems.iter().all(|problem| problem.risk != SettingRisk::Unusable) {
        let shared_locks = !matches!(server.probe().await?.engine(), Engine::MySql { shared_locks: false, .. });
        info.capabilities = Some(ServerCapabilities { shared_locks });
    }
    let contents = contents(&mut session.connection(), &schema).await?;
    session.close().await;
    Ok(DatabaseReport { schema, server: Some(info), contents })
}

async fn server_info(
    connection: &mut Connection<'_>,
    packet_bytes: u64,
    env: &Env,
) -> Result<DatabaseServerInfo, StoreError> {
    let version = connection.read_one("SELECT version()", values![]).await?;
    let before = env.now();
    let database_now = database_now(connection, LeaseClock::Database).await?.unwrap_or(before);
    let after = env.now();
    // Assume that the server read its clock halfway through the round trip.
    let local_ms = (before.as_millis() + after.as_millis()) / 2;
    let settings = Settings::load(connection).await?;
    Ok(DatabaseServerInfo {
        version,
        packet_bytes,
        clock_ahead_ms: database_now.as_millis() - local_ms,
        setting_problems: settings.problems(),
        connections_max: settings.connections_max(),
        capabilities: None,
    })
}

/// Result of [`repair`].
#[derive(Debug, Default)]
pub struct RepairReport {
    /// Missing WorkItems that were created or skipped.
    pub coverage: CoverageRepair,
    /// Counters that were corrected.
    pub corrected_counters: Vec<CounterMismatch>,
}

async fn repair_contents(
    connection: &mut Connection<'_>,
    env: &Env,
    rules: RouteRulesParser<'_>,
) -> Result<RepairReport, StoreError> {
    let coverage = coverage::repair(connection, env, rules).await?;
    Ok(RepairReport { coverage, corrected_counters: counters::recount(connection).await? })
}

/// Creates missing WorkItems and corrects the counters. The schema must be up to date.
///
/// Repairs the database at `url`, which may be in use, or the SQLite database in `data` if `url` is `None`.
pub async fn repair(
    data: &Path,
    url: Option<&DatabaseUrl>,
    env: &Env,
    rules: RouteRulesParser<'_>,
) -> Result<RepairReport, StoreError> {
    if let Some(url) = url {
        return repair_server(url, env, rules).await;
    }
    let dir = DataDir::lock(data)?;
    let mut connection = dir.connect_or_create().await?;
    let repair = repair_contents(&mut Connection::sqlite(&mut connection), env, rules).await?;
    connection.close().await?;
    Ok(repair)
}

async fn repair_server(url: &DatabaseUrl, env: &Env, rules: RouteRulesParser<'_>) -> Result<RepairReport, StoreError> {
    let server = Server::for_repair(url).await?;
    let mut session = server.connect(Isolation::ReadCommitted).await.map_err(|error| server::connect_error(&error))?;
    let repair = repair_contents(&mut session.connection(), env, rules).await?;
    session.close().await;
    Ok(repair)
}
