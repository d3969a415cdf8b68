//! A health check that tells the operator what a failover of the database server could lose.
//!
//! It inspects the replication settings and the connected replicas, and returns one [`Finding`] for the host's health
//! report and `forebay doctor`. It sees only what the primary reports, so it cannot detect the replication of disks
//! that some managed services use.

use std::collections::HashMap;

use forebay_core::health::Finding;

use crate::{Class, Connection, Engine, Query, Row, SqlError, query, row_struct};

const NAME: &str = "database replication";

/// A *semi-synchronous* MySQL primary makes each commit wait for a replica, but stops doing so after a timeout. With a
/// shorter one than this, an ordinary restart of the replica is enough for that.
const SEMI_SYNC_TIMEOUT_MS_MIN: u64 = 3_600_000;

const LOSS: &str = "acknowledged webhooks and signals disappear, and finished steps and deliveries are repeated";

/// Every role sees that a standby is connected, but its state and position need `pg_monitor`. The last line leaves out
/// the two kinds of clients that cannot be promoted: logical subscribers, which unlike standbys are connected to a
/// database (`datid`), and base backups.
const POSTGRES: &str = "
    SELECT count(*) AS connected, count(standby.state) AS visible,
        count(CASE WHEN sync_state IN ('sync', 'quorum') THEN 1 END) AS synchronous,
        CAST(max(pg_current_wal_flush_lsn() - flush_lsn) AS int8) AS lag_bytes,
        CAST(max(date_part('epoch', flush_lag)) * 1000 AS int8) AS lag_ms,
        (SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT active) AS idle_slots,
        current_setting('synchronous_standby_names') AS standby_names,
        current_setting('synchronous_commit') AS commit_level
    FROM pg_stat_replication AS standby JOIN pg_stat_activity AS sender ON sender.pid = standby.pid
    WHERE sender.datid IS NULL AND coalesce(standby.state, '') <> 'backup'";

/// Neither statement needs a privilege.
const MYSQL_VARIABLES: [&str; 2] = [
    "SHOW GLOBAL VARIABLES WHERE Variable_name LIKE 'rpl_semi_sync%'
        OR Variable_name IN ('log_bin', 'wsrep_on', 'group_replication_group_name', 'tidb_txn_mode', 'ob_query_timeout')",
    "SHOW GLOBAL STATUS WHERE Variable_name LIKE 'Rpl_semi_sync%'
        OR Variable_name IN ('Slaves_connected', 'wsrep_cluster_size')",
];

/// MySQL has no counter of replicas, so this counts their sessions. Without the privilege `PROCESS`, it silently leaves
/// those out, so `HAVING` returns no row rather than a zero that may be wrong. `CHAR(39)` is the quote in `grantee`.
const MYSQL_REPLICAS: &str = "
    SELECT count(*) FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%'
    HAVING count(*) > 0 OR EXISTS (
        SELECT 1 FROM information_schema.user_privileges
        WHERE privilege_type = 'PROCESS' AND REPLACE(grantee, CHAR(39), '') = CURRENT_USER())";

/// Describes the replication of the server behind `connection`. Returns `None` on SQLite.
///
/// # Errors
///
/// Fails only if the server is unavailable. One that rejects the statements gets a warning.
pub async fn check(connection: &mut Connection<'_>) -> Result<Option<Finding>, SqlError> {
    let result = match connection.engine() {
        Engine::Sqlite => return Ok(None),
        Engine::Postgres => connection.query_one(query!(POSTGRES)).await.map(|found: Standbys| found.finding()),
        Engine::MySql { .. } => Binlog::load(connection).await.map(|binlog| binlog.finding()),
    };
    match result {
        Err(error) if matches!(error.class(), Class::Forbidden | Class::MissingObject | Class::Other) => {
            Ok(Some(Finding::warning(NAME, format_args!("the server does not show what a failover can lose: {error}"))))
        }
        result => result.map(Some),
    }
}

fn ok(detail: impl std::fmt::Display) -> Finding {
    Finding::ok(NAME, detail)
}

fn unreplicated() -> Finding {
    ok("no replica is connected: unless its disks are replicated, losing the server loses everything since the last \
        backup")
}

/// Returns the warning that a failover can lose commits because of `cause`.
fn lossy(cause: impl std::fmt::Display, remedy: &str) -> Finding {
    let detail = format!("{cause}, so a failover can lose the latest commits: {LOSS}");
    Finding::warning(NAME, detail).with_remedy(remedy)
}

row_struct! {
    /// The standbys of a PostgreSQL server. The lag is that of the slowest.
    struct Standbys {
        connected: u64,
        /// Those whose state the user may see.
        visible: u64,
        synchronous: u64,
        lag_bytes: Option<i64>,
        lag_ms: Option<i64>,
        /// Replication slots without a connected standby, each of which suggests a replica that is falling behind.
        idle_slots: u64,
        standby_names: String,
        commit_level: String,
    }
}

impl Standbys {
    fn finding(&self) -> Finding {
        const REMEDY: &str = "set synchronous_standby_names, unless that loss is acceptable";
        let Self { connected, synchronous, standby_names, .. } = self;
        let is_visible = self.visible == *connected;
        if standby_names.is_empty() {
            return match (connected, self.idle_slots) {
                (0, 0) => unreplicated(),
                (0, _) => lossy(
                    "a replica has a slot but is not connected",
                    "reconnect it before you promote it, or drop its replication slot",
                ),
                _ => {
                    lossy(format_args!("all replicas are asynchronous ({connected} connected, {})", self.lag()), REMEDY)
                }
            };
        }
        // The store's transactions turn `synchronous_commit` on if it is `off`, but leave `local` as it is.
        if self.commit_level == "local" {
            let cause = "synchronous_commit = local makes all replicas asynchronous";
            return lossy(cause, "set synchronous_commit to on");
        }
        if is_visible && *synchronous == 0 {
            let detail = format!("commits wait for a synchronous replica ({standby_names}), but none is connected");
            return Finding::failure(NAME, detail)
                .with_remedy("start the replica, or correct synchronous_standby_names");
        }
        let which = match is_visible {
            true => format!("{synchronous} of {connected} connected"),
            false => format!("{connected} connected; seeing which of them needs the role pg_monitor"),
        };
        let condition = if self.commit_level == "remote_write" { ", unless its machine has crashed too" } else { "" };
        ok(format_args!(
            "commits wait for synchronous replicas ({which}): a failover to the one that is furthest ahead loses \
             nothing{condition}"
        ))
    }

    fn lag(&self) -> String {
        match (self.lag_bytes, self.lag_ms) {
            _ if self.visible < self.connected => "seeing their lag needs the role pg_monitor".to_owned(),
            (None, _) => "lag not reported yet".to_owned(),
            (Some(bytes), None) => format!("lag of up to {} bytes", bytes.max(0)),
            (Some(bytes), Some(ms)) => format!("lag of up to {} bytes, last measured as {ms} ms", bytes.max(0)),
        }
    }
}

/// The replication of a server of the MySQL family.
struct Binlog {
    /// System and status variables, in lower case and with MySQL's `source` for MariaDB's `master`.
    variables: HashMap<String, String>,
    /// Number of connected replicas, if the user may know it.
    replicas: Option<u64>,
}

/// Returns the normalized name and value in a row of `SHOW VARIABLES` or `SHOW STATUS`.
fn decode_variable(row: &Row) -> Result<(String, String), SqlError> {
    let name = row.get::<String>("Variable_name")?.to_lowercase().replace("_master_", "_source_");
    Ok((name, row.get::<Option<String>>("Value")?.unwrap_or_default().to_lowercase()))
}

impl Binlog {
    async fn load(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        let variables = connection.query(MYSQL_VARIABLES.map(Query::fragment)).await?.all(decode_variable)?;
        let mut binlog = Self { variables: variables.into_iter().collect(), replicas: None };
        binlog.replicas = match binlog.number("slaves_connected") {
            Some(replicas) => Some(replicas),
            None if binlog.get("log_bin") == "on" => connection.query_optional(query!(MYSQL_REPLICAS)).await?,
            None => Some(0),
        };
        Ok(binlog)
    }

    fn get(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.get(name).parse().ok()
    }

    fn finding(&self) -> Finding {
        const REMEDY: &str = "turn on semi-synchronous replication, unless that loss is acceptable";
        if !self.get("tidb_txn_mode").is_empty() {
            return ok("TiDB commits on a majority of its replicas: a failover within the cluster loses nothing");
        }
        // Only OceanBase has this variable. It reports a binary log, but does not replicate through one.
        if !self.get("ob_query_timeout").is_empty() {
            return Finding::warning(
                NAME,
                "OceanBase's replicas are not inspected, so what a failover can lose is unknown",
            );
        }
        if self.get("wsrep_on") == "on"
            && let Some(nodes @ 2..) = self.number("wsrep_cluster_size")
        {
            return ok(format_args!(
                "Galera sends each commit to all {nodes} nodes: a failover among them loses nothing"
            ));
        }
        if !self.get("group_replication_group_name").is_empty() {
            return ok("Group Replication sends each commit to a majority of the members: a failover loses nothing \
                       while a majority survives");
        }
        if self.get("rpl_semi_sync_source_enabled") == "on" {
            return self.semi_synchronous();
        }
        match self.replicas {
            Some(0) => unreplicated(),
            Some(replicas) => lossy(
                format_args!("all replicas are asynchronous ({replicas} connected, only they know their lag)"),
                REMEDY,
            ),
            None => lossy(
                "the user's privileges do not show whether there are replicas, but any would be asynchronous",
                &format!("grant PROCESS to find out; if there are replicas, {REMEDY}"),
            ),
        }
    }

    fn semi_synchronous(&self) -> Finding {
        let replicas = self.number("rpl_semi_sync_source_clients").unwrap_or(0);
        let timeout_ms = self.number("rpl_semi_sync_source_timeout").unwrap_or(0);
        if replicas == 0 || self.get("rpl_semi_sync_source_status") != "on" {
            let cause = "semi-synchronous replication is enabled, but no replica acknowledges commits";
            return lossy(cause, "start a replica with semi-synchronous replication, and let it catch up");
        }
        if self.get("rpl_semi_sync_source_wait_point") == "after_commit" {
            let cause = "replication is semi-synchronous, but hosts act on commits that no replica has received yet";
            return lossy(cause, "set the semi-synchronous wait point to AFTER_SYNC");
        }
        if timeout_ms < SEMI_SYNC_TIMEOUT_MS_MIN {
            let cause = format!("semi-synchronous replication turns asynchronous after {timeout_ms} ms of silence");
            return lossy(
                cause,
                "raise the semi-synchronous timeout to an hour or more, unless that loss is acceptable",
            );
        }
        ok(format_args!(
            "commits wait for semi-synchronous replicas ({replicas} connected): a failover to the one that is furthest \
             ahead loses nothing"
        ))
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::health::Severity::{self, Failure, Warning};

    use super::*;

    #[track_caller]
    fn assert_finding(finding: &Finding, severity: Severity, text: &str) {
        assert!(finding.severity == severity && finding.detail.contains(text), "{finding:?}");
    }

    #[test]
    fn named_standbys_count_only_if_commits_wait_for_a_connected_one() {
        for (names, level, [connected, synchronous, idle_slots], severity, text) in [
            ("", "on", [0, 0, 1], Warning, "is not connected"),
            ("*", "local", [1, 1, 0], Warning, "synchronous_commit = local"),
            ("*", "off", [2, 1, 0], Severity::Ok, "1 of 2"),
            ("*", "remote_write", [1, 1, 0], Severity::Ok, "unless its machine"),
            ("misspelled", "on", [1, 0, 0], Failure, "none is connected"),
        ] {
            let standbys = Standbys {
                connected,
                visible: connected,
                synchronous,
                lag_bytes: None,
                lag_ms: None,
                idle_slots,
                standby_names: names.to_owned(),
                commit_level: level.to_owned(),
            };
            assert_finding(&standbys.finding(), severity, text);
        }
    }

    #[test]
    fn semi_synchronous_replication_is_lossless_only_if_it_is_strict() {
        let strict = [("enabled", "on"), ("status", "on"), ("clients", "1"), ("timeout", "86400000")];
        for (change, severity, text) in [
            (("wait_point", "after_sync"), Severity::Ok, "loses nothing"),
            (("wait_point", "after_commit"), Warning, "no replica has received"),
            (("status", "off"), Warning, "no replica acknowledges"),
            (("timeout", "10000"), Warning, "after 10000 ms"),
            (("enabled", "off"), Warning, "privileges"),
        ] {
            let variables = strict.into_iter().chain([change]);
            let variables = variables.map(|(name, value)| (format!("rpl_semi_sync_source_{name}"), value.to_owned()));
            assert_finding(&Binlog { variables: variables.collect(), replicas: None }.finding(), severity, text);
        }
    }
}
