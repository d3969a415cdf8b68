//! Finds out which server a new connection has reached, and whether that server can be the primary.
//!
//! `primary` calls [`Node::inspect`] after every login. The result includes a *guard*: a statement that fails unless it
//! runs on that same server while it is writable. Sessions add the guard to their requests, so they notice a failover
//! that a proxy or a pooler hides. SQL has no assertions, so a guard provokes a division by zero or an integer
//! overflow.
//!
//! None of the statements needs a privilege.

use std::collections::HashMap;

use crate::cluster::{ClusterKind, Member};
use crate::columns;
use crate::dialect::Engine;
use crate::driver::Driver;
use crate::error::SqlError;
use crate::postgres::Route;
use crate::query;
use crate::query::Query;
use crate::row::Row;

/// A PostgreSQL server is identified by the microsecond at which it started. Its system identifier would not do,
/// because standbys share it.
const POSTGRES_NODE: &str = "
    SELECT CAST(date_part('epoch', pg_postmaster_start_time()) * 1000000 AS int8) AS started_at,
        coalesce(host(inet_server_addr()) || ':' || inet_server_port(), 'local') AS name,
        current_setting('transaction_read_only') AS read_only,
        pg_backend_pid() AS pid, CAST(date_part('epoch', clock_timestamp()) * 1000000 AS int8) AS seen_at";

/// Terminates a session whose connection this host has dropped without closing it. The server may not have noticed, and
/// would keep the session's locks. It matches nothing on another server, or if a later session has the same process ID.
/// A session that is working, or whose commit waits for a standby, is left alone.
const POSTGRES_END: &str = "
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE pid = :pid AND usename = session_user AND wait_event IN ('ClientRead', 'ClientWrite')
        AND CAST(date_part('epoch', backend_start) * 1000000 AS int8) <= :seen_at
        AND CAST(date_part('epoch', pg_postmaster_start_time()) * 1000000 AS int8) = :started_at";

/// PostgreSQL's guard. It also turns `synchronous_commit` on for the transaction, if it is off. A setting for the whole
/// session would override a stricter level that the server is given later.
///
/// `num_nulls` only serves to evaluate both expressions in one column.
const POSTGRES_GUARD: &str = "
    SELECT num_nulls(
        1 / CAST(current_setting('transaction_read_only') = 'off'
            AND CAST(date_part('epoch', pg_postmaster_start_time()) * 1000000 AS int8) = :started_at AS int4),
        CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END)";

/// Overrides the two settings that would hide rows from the inspection or leave its writes uncommitted. OceanBase
/// refuses a limit above `i64::MAX`, whereas any below `u64::MAX` turns off TiDB's fast path for lookups by key. Only
/// TiDB executes the comment.
const MYSQL_SETUP: &str = "
    SET SESSION autocommit = 1,
        sql_select_limit = 9223372036854775807 /*T! , sql_select_limit = 18446744073709551615 */";

/// OceanBase ends every statement after 10 seconds, which is too short for a migration or the wait for its lock. That is
/// also its only bound on lock waits, so these get InnoDB's default. The unit is microseconds.
const OCEANBASE_SETUP: &str = "SET SESSION ob_query_timeout = 86400000000, ob_trx_lock_timeout = 50000000";

const MYSQL_VARIABLES: &str = "
    SHOW VARIABLES WHERE Variable_name IN ('hostname', 'port', 'server_id', 'server_uid', 'server_uuid',
        'read_only', 'innodb_read_only', 'transaction_read_only', 'tx_read_only', 'tidb_super_read_only',
        'tidb_txn_mode', 'ob_query_timeout', 'wsrep_on', 'wsrep_provider', 'wsrep_cluster_address',
        'group_replication_group_name', 'group_replication_single_primary_mode')";

const GALERA_STATUS: &str = "
    SHOW STATUS WHERE Variable_name IN ('wsrep_cluster_status', 'wsrep_local_state_comment', 'wsrep_gcomm_uuid')";

/// Fails with [`NOT_ONLINE`] unless the member is online and in the majority. The tables that say so need a privilege.
const GROUP_STATUS: &str = "SELECT group_replication_get_communication_protocol()";
const NOT_ONLINE: &str = "1123";

/// The MySQL family's guard. The server lets privileged users write despite `read_only`, so the guard checks that
/// setting too. Its value is a number or a word, depending on the server.
const MYSQL_GUARD: &str = "
    SELECT 9223372036854775807 + (CONCAT(@@global.read_only) NOT IN ('0', 'OFF')
        OR CONCAT_WS('/', @@hostname, @@port, @@global.server_id) <> :expected)";

const READ_ONLY_VARIABLES: [&str; 5] =
    ["read_only", "innodb_read_only", "transaction_read_only", "tx_read_only", "tidb_super_read_only"];

/// The server that a connection has reached.
pub(crate) struct Node {
    /// Differs between any two servers that an address may lead to.
    pub(crate) id: String,
    /// What the server calls itself, for messages.
    pub(crate) name: String,
    /// A statement that fails on any other server, and on this one once it is read-only.
    pub(crate) guard: Option<Query>,
    /// A statement with which another connection can end this one's session, if it leads directly to PostgreSQL.
    pub(crate) end: Option<Query>,
    /// Whether the connection is direct or leads through a pooler. `None` on the MySQL family.
    pub(crate) route: Option<Route>,
    /// Set if the server belongs to a cluster in which other nodes may accept writes. Row locks do not span nodes, so
    /// the caller uses this to keep all hosts on one of them.
    pub(crate) member: Option<Member>,
    /// Why the server cannot be the primary.
    pub(crate) defect: Option<String>,
}

/// A server's place in a Galera or Group Replication cluster.
enum Membership {
    /// The server is not configured for a cluster.
    Standalone,
    /// The server is a working member.
    Member(Member),
    /// The server is configured for a cluster, but must not be written to, for this reason.
    Unfit(String),
}

impl Node {
    /// Inspects the server behind `driver`, which must be closed if there is a [`Node::defect`].
    pub(crate) async fn inspect(driver: &mut Driver) -> Result<Self, SqlError> {
        if driver.engine() == Engine::Postgres { Self::postgres(driver).await } else { Self::mysql(driver).await }
    }

    /// Returns `true` if a pooler may exchange the server's session between two transactions.
    pub(crate) fn is_pooled(&self) -> bool {
        self.route.is_some_and(|route| route != Route::Direct)
    }

    async fn postgres(driver: &mut Driver) -> Result<Self, SqlError> {
        let rows = driver.query(vec![query!("BEGIN"), query!(POSTGRES_NODE)]).await?;
        let (started_at, name, read_only, pid, seen_at): (i64, String, String, i64, i64) =
            rows.one(columns!(started_at, name, read_only, pid, seen_at))?;
        let defect = (read_only != "off").then(|| read_only_defect("transaction_read_only"));
        // If the server is read-only, the transaction is left open on purpose. A pooler discards the server connection
        // of a client that leaves during a transaction, and would otherwise keep offering its connections to a former
        // primary.
        if defect.is_none() {
            driver.modify(vec![query!("ROLLBACK")]).await?;
        }
        let guard = Some(query!(POSTGRES_GUARD, started_at));
        let route = driver.route();
        let end = (route == Some(Route::Direct)).then(|| query!(POSTGRES_END, pid, seen_at, started_at));
        Ok(Self { id: started_at.to_string(), name, guard, end, route, member: None, defect })
    }

    async fn mysql(driver: &mut Driver) -> Result<Self, SqlError> {
        let mut variables = Variables::default();
        variables.load(driver, vec![query!(MYSQL_SETUP), query!(MYSQL_VARIABLES)]).await?;
        // Only OceanBase has this variable, and only TiDB has `tidb_txn_mode` below.
        if !variables.get("ob_query_timeout").is_empty() {
            driver.modify(vec![query!(OCEANBASE_SETUP)]).await?;
        }
        let name = format!("{}:{}", variables.get("hostname"), variables.get("port"));
        let expected = ["hostname", "port", "server_id"].map(|name| variables.get(name)).join("/");
        let mut node = Self {
            id: [&expected, variables.get("server_uid"), variables.get("server_uuid")].join("/"),
            name,
            guard: Some(query!(MYSQL_GUARD, expected)),
            end: None,
            route: None,
            member: None,
            defect: READ_ONLY_VARIABLES.into_iter().find(|name| variables.is_on(name)).map(read_only_defect),
        };
        if !variables.get("tidb_txn_mode").is_empty() {
            // All servers of a TiDB cluster share their locks and data, so they count as one.
            return Ok(Self { id: String::new(), guard: None, ..node });
        }
        if node.defect.is_none() {
            match node.membership(driver, variables).await? {
                Membership::Standalone => {}
                Membership::Member(member) => node.member = Some(member),
                Membership::Unfit(defect) => node.defect = Some(defect),
            }
        }
        Ok(node)
    }

    async fn membership(&self, driver: &mut Driver, mut variables: Variables) -> Result<Membership, SqlError> {
        let has_galera = !["", "none"].contains(&variables.get("wsrep_provider"))
            && !variables.get("wsrep_cluster_address").is_empty();
        if has_galera && !variables.is_on("wsrep_on") {
            let defect = "wsrep_on = off: its writes would not reach the Galera cluster in wsrep_cluster_address";
            return Ok(Membership::Unfit(defect.to_owned()));
        }
        let (kind, id_variable) = if has_galera {
            variables.load(driver, vec![query!(GALERA_STATUS)]).await?;
            let is_donor = match (variables.get("wsrep_cluster_status"), variables.get("wsrep_local_state_comment")) {
                ("Primary", "Synced") => false,
                // The node is sending its state to a joining one, or is catching up. It works, but may stall or lag.
                ("Primary", "Donor/Desynced" | "Joined") => true,
                (cluster, node) => {
                    return Ok(Membership::Unfit(format!("the Galera node is not ready ({cluster}, {node})")));
                }
            };
            (ClusterKind::Galera { is_donor }, "wsrep_gcomm_uuid")
        } else if !variables.get("group_replication_group_name").is_empty() {
            match driver.query(vec![query!(GROUP_STATUS)]).await {
                Err(error) if error.code() == Some(NOT_ONLINE) => {
                    let defect = "it is not an online member of the group in group_replication_group_name";
                    return Ok(Membership::Unfit(defect.to_owned()));
                }
                result => drop(result?),
            }
            let is_single_primary = variables.is_on("group_replication_single_primary_mode");
            (ClusterKind::Group { is_single_primary }, "server_uuid")
        } else {
            return Ok(Membership::Standalone);
        };
        // Every commit on a cluster updates one row of a shared table. The ID spreads connections over those rows.
        let connection = driver.query(vec![query!("SELECT CONNECTION_ID()")]).await?.one(Row::read)?;
        Ok(Membership::Member(Member::new(kind, variables.get(id_variable), &self.name, connection)))
    }
}

fn read_only_defect(setting: &str) -> String {
    format!("{setting} = on: it is a replica or does not accept writes")
}

/// System and status variables of a MySQL-compatible server.
#[derive(Default)]
struct Variables(HashMap<String, String>);

impl Variables {
    async fn load(&mut self, driver: &mut Driver, queries: Vec<Query>) -> Result<(), SqlError> {
        let decode =
            |row: &Row| Ok((row.get("Variable_name")?, row.get::<Option<String>>("Value")?.unwrap_or_default()));
        self.0.extend(driver.query(queries).await?.all(decode)?);
        Ok(())
    }

    /// Returns the value, which is empty if the server has no such variable.
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        !["", "0", "OFF"].contains(&self.get(name))
    }
}
