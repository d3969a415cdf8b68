//! Finds database server settings that endanger acknowledged events or keep hosts from working.
//!
//! The rules of all engines share one list. A rule is skipped if the server has no such setting.

use std::collections::BTreeMap;

use forebay_core::health::Finding;
use forebay_core::health::Severity::{self, Critical, Failure, Warning};

use crate::engine::{Connection, Row, query, server};
use crate::{DatabaseUrl, StoreError};

const NAME: &str = "database settings";

/// Minimum `max_allowed_packet`. Bodies are stored in parts, so it does not limit their size.
const PACKET_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Settings by name. Values are in lower case.
pub(crate) struct Settings(BTreeMap<String, String>);

struct Rule {
    names: &'static [&'static str],
    is_violated: fn(&str, &Settings) -> bool,
    severity: Severity,
    consequence: &'static str,
    remedy: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        names: &["read_only", "innodb_read_only", "tidb_super_read_only", "transaction_read_only", "tx_read_only"],
        is_violated: |value, _| !is_off(value),
        severity: Critical,
        consequence: "the server is a replica or does not accept writes",
        remedy: "point `database.url` at the primary, or turn the setting off",
    },
    Rule {
        names: &["innodb_force_recovery"],
        is_violated: |value, _| !is_off(value),
        severity: Critical,
        consequence: "the server is in emergency recovery mode",
        remedy: "finish the recovery, then set it to 0",
    },
    Rule {
        names: &["binlog_format"],
        is_violated: |value, settings| value == "statement" && settings.is_on("log_bin"),
        severity: Critical,
        consequence: "InnoDB rejects writes under READ COMMITTED",
        remedy: "set it to ROW",
    },
    Rule {
        names: &["server_encoding"],
        is_violated: |value, _| !["utf8", "sql_ascii"].contains(&value),
        severity: Critical,
        consequence: "keys with characters outside this encoding are altered or rejected",
        remedy: "create the database with ENCODING 'UTF8'",
    },
    Rule {
        names: &["innodb_page_size"],
        is_violated: |value, _| value.parse().is_ok_and(|bytes: u64| bytes < 16_384),
        severity: Critical,
        consequence: "dedup keys do not fit in an index",
        remedy: "use a server with the default page size of 16 KiB",
    },
    Rule {
        names: &["innodb_default_row_format"],
        is_violated: |value, _| ["compact", "redundant"].contains(&value),
        severity: Critical,
        consequence: "dedup keys do not fit in an index",
        remedy: "set it to DYNAMIC",
    },
    Rule {
        names: &["max_allowed_packet"],
        is_violated: |value, _| value.parse().is_ok_and(|bytes: u64| bytes < PACKET_BYTES_MIN),
        severity: Critical,
        consequence: "the server rejects large requests",
        remedy: "set it to at least 16 MiB",
    },
    Rule {
        names: &["innodb_flush_log_at_trx_commit"],
        is_violated: |value, _| ["0", "2"].contains(&value),
        severity: Failure,
        consequence: "a power failure loses acknowledged events",
        remedy: "set it to 1",
    },
    Rule {
        names: &["sync_binlog"],
        is_violated: |value, settings| value != "1" && settings.is_on("log_bin"),
        severity: Failure,
        consequence: "a power failure can roll back acknowledged events, or hide them from replicas",
        remedy: "set it to 1",
    },
    Rule {
        names: &["fsync", "synchronous_commit"],
        is_violated: |value, _| is_off(value),
        severity: Failure,
        consequence: "a power failure loses acknowledged events",
        remedy: "turn it on",
    },
    Rule {
        names: &["full_page_writes", "innodb_doublewrite"],
        is_violated: |value, _| is_off(value),
        severity: Warning,
        consequence: "a power failure can corrupt pages, unless the storage writes them atomically",
        remedy: "turn it on, except on storage such as ZFS or Aurora",
    },
    Rule {
        names: &["wsrep_on", "group_replication_enforce_update_everywhere_checks"],
        is_violated: |value, _| !is_off(value),
        severity: Warning,
        consequence: "row locks do not reach the cluster's other primaries",
        remedy: "make sure that all hosts connect to the same server",
    },
    Rule {
        names: &["autovacuum", "track_counts"],
        is_violated: |value, _| is_off(value),
        severity: Warning,
        consequence: "dead rows accumulate, and claims get steadily slower",
        remedy: "turn it on",
    },
];

const CONNECTION_LIMITS: [&str; 2] = ["max_connections", "max_user_connections"];

/// Fails if a setting of the server at `url` keeps hosts from working, and logs the others that should be changed.
pub(crate) async fn require_usable(url: &DatabaseUrl) -> Result<(), StoreError> {
    let mut session = server::session(url).await?;
    let settings = Settings::load(&mut session.connection()).await?;
    session.close().await;
    for finding in settings.check().into_iter().filter(Finding::is_problem) {
        if finding.is_critical() {
            return Err(StoreError::InvalidState(format!("the database server has {finding}")));
        }
        tracing::warn!(check = NAME, "the database server has {finding}");
    }
    Ok(())
}

fn is_off(value: &str) -> bool {
    ["off", "0"].contains(&value)
}

impl Settings {
    /// Reads the settings of a server. This needs no privilege.
    pub(crate) async fn load(connection: &mut Connection<'_>) -> Result<Self, sqlx::Error> {
        let (query, name, value) = connection.engine().unless_mysql(
            (query!("SELECT name, setting FROM pg_settings"), "name", "setting"),
            (query!("SHOW GLOBAL VARIABLES"), "Variable_name", "Value"),
        );
        // No rule looks at a value that is NULL or not text.
        let decode = |row: &Row| Ok((row.get(name)?, row.get::<String>(value).unwrap_or_default().to_lowercase()));
        let settings: Vec<(String, String)> = connection.query(query).await?.all(decode)?;
        Ok(Self(settings.into_iter().filter(|(_, value)| !value.is_empty()).collect()))
    }

    /// Returns a finding for each setting that should be changed, the most severe first, or one that all is well.
    pub(crate) fn check(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for &Rule { names, is_violated, severity, consequence, remedy } in RULES {
            for &name in names {
                if let Some(value) = self.0.get(name).filter(|value| is_violated(value, self)) {
                    let detail = format!("{name} = {value}: {consequence}");
                    findings.push(Finding::new(NAME, severity, detail).with_remedy(remedy));
                }
            }
        }
        if findings.is_empty() { vec![Finding::ok(NAME, "none is unsafe")] } else { findings }
    }

    /// Checks that the server's connection limit, if it has one, admits two hosts that use `per_host` each.
    pub(crate) fn check_connections(&self, per_host: u32) -> Option<Finding> {
        const NAME: &str = "database connections";
        let limit = |name: &str| self.0.get(name)?.parse::<u32>().ok().filter(|limit| *limit > 0);
        let limit = CONNECTION_LIMITS.into_iter().filter_map(limit).min()?;
        let hosts = limit / per_host;
        let detail =
            format!("the server allows {limit} and a host uses up to {per_host}, which is enough for {hosts} hosts");
        Some(match hosts {
            0 | 1 => {
                Finding::warning(NAME, detail).with_remedy("raise max_connections, or lower store.connections_max")
            }
            _ => Finding::ok(NAME, detail),
        })
    }

    fn is_on(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|value| !is_off(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(settings: &[(&str, &str)]) -> Vec<String> {
        let settings = Settings(settings.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect());
        let problems = settings.check().into_iter().filter(Finding::is_problem);
        problems.map(|finding| finding.detail.split(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn binary_log_settings_only_matter_if_it_is_enabled() {
        let with_log = |state| problems(&[("log_bin", state), ("sync_binlog", "0"), ("binlog_format", "statement")]);
        assert_eq!(with_log("on"), ["binlog_format", "sync_binlog"]);
        assert!(with_log("off").is_empty());
    }

    #[test]
    fn packets_must_hold_sixteen_mebibytes() {
        assert_eq!(problems(&[("max_allowed_packet", "16777215")]), ["max_allowed_packet"]);
        assert!(problems(&[("max_allowed_packet", "16777216")]).is_empty());
    }

    #[test]
    fn stricter_durability_is_accepted() {
        assert!(
            problems(&[("synchronous_commit", "remote_apply"), ("innodb_flush_log_at_trx_commit", "3")]).is_empty()
        );
    }
}
