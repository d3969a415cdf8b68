//! Finds database server settings that endanger acknowledged events or keep hosts from working.
//!
//! The store runs these checks when it opens a server, when the primary changes, and for `forebay doctor`. The rules of
//! all engines share one list, and a rule is skipped if the server has no such setting.
//!
//! A setting that can lose or alter data stops the start. Settings that every session overrides (see `server`) need no
//! rule. Whether a server accepts writes at all is checked for each connection (see `node`).

use std::collections::BTreeMap;

use forebay_core::health::Finding;
use forebay_core::health::Severity::{self, Critical, Warning};

use crate::DatabaseUrl;
use crate::error::SqlError;
use crate::migrations::MIGRATIONS;
use crate::{Connection, Query, Row, columns, query, server};

const NAME: &str = "database settings";

/// Minimum `max_allowed_packet`. Bodies are stored in parts, so it does not limit their size.
const PACKET_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// The settings that give up durability in a crash. Storage or replication can make up for them, which only the
/// operator knows, so the URL parameter `allow_unsafe` turns each into a warning.
const WAIVABLE: [&str; 6] = [
    "fsync",
    "full_page_writes",
    "innodb_doublewrite",
    "innodb_flush_log_at_trx_commit",
    "innodb_flush_method",
    "sync_binlog",
];

/// Tables that are not crash-safe or not replicated.
const POSTGRES_TABLES: &str = "
    SELECT CAST(relname AS TEXT) AS name, 'is unlogged' AS defect FROM pg_class
    WHERE relkind = 'r' AND relpersistence = 'u' AND pg_table_is_visible(oid)";

/// Tables that have no transactions, lack the primary key by which a Galera cluster detects conflicting writes, or have
/// a collation that alters or confuses keys.
const MYSQL_TABLES: [&str; 3] = [
    "SELECT table_name AS name, CONCAT('uses the engine ', engine, ' instead of InnoDB') AS defect
    FROM information_schema.tables WHERE table_schema = DATABASE() AND engine <> 'InnoDB'",
    "SELECT table_name AS name, 'has no primary key' AS defect FROM information_schema.columns
    WHERE table_schema = DATABASE() GROUP BY table_name HAVING sum(column_key = 'PRI') = 0",
    "SELECT DISTINCT table_name AS name, CONCAT('uses ', collation_name, ' instead of utf8mb4_bin') AS defect
    FROM information_schema.columns WHERE table_schema = DATABASE() AND collation_name <> 'utf8mb4_bin'",
];

/// The settings of a server, and those of Forebay's tables on it.
#[derive(Default)]
pub struct Settings {
    /// The value of each setting, converted to lower case.
    values: BTreeMap<String, String>,
    /// Each table that differs from its definition in a dangerous way, and how.
    altered_tables: Vec<(String, String)>,
    /// The settings that the URL lists in `allow_unsafe`.
    waived: Vec<String>,
}

struct Rule {
    /// The settings to which the rule applies, each by itself. They may be those of different engines.
    names: &'static [&'static str],
    is_violated: fn(&str, &Settings) -> bool,
    severity: Severity,
    consequence: &'static str,
    remedy: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        names: &["innodb_force_recovery", "zero_damaged_pages", "ignore_checksum_failure"],
        is_violated: |value, _| !is_off(value),
        severity: Critical,
        consequence: "the server is in emergency recovery mode",
        remedy: "finish the recovery, then turn it off",
    },
    Rule {
        names: &["binlog_format"],
        is_violated: |value, settings| {
            value == "statement" && (settings.is_on("log_bin") || settings.is_on("wsrep_on"))
        },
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
        names: &["wsrep_provider_options"],
        is_violated: |value, _| ignores_quorum(value),
        severity: Critical,
        consequence: "both sides of a network partition accept writes",
        remedy: "turn off pc.ignore_sb and pc.ignore_quorum",
    },
    Rule {
        names: &["wsrep_osu_method"],
        is_violated: |value, settings| value == "rsu" && settings.is_on("wsrep_on"),
        severity: Critical,
        consequence: "migrations do not reach the other nodes",
        remedy: "set it to TOI",
    },
    Rule {
        names: &["innodb_flush_log_at_trx_commit"],
        is_violated: |value, _| ["0", "2"].contains(&value),
        severity: Critical,
        consequence: "a power failure loses acknowledged events",
        remedy: "set it to 1",
    },
    Rule {
        names: &["innodb_flush_method"],
        is_violated: |value, _| ["nosync", "littlesync"].contains(&value),
        severity: Critical,
        consequence: "a power failure loses acknowledged events",
        remedy: "use the default",
    },
    Rule {
        names: &["fsync"],
        is_violated: |value, _| is_off(value),
        severity: Critical,
        consequence: "a power failure loses acknowledged events, unless the storage syncs them itself, as on Neon",
        remedy: "turn it on",
    },
    Rule {
        names: &["full_page_writes"],
        is_violated: |value, _| is_off(value),
        severity: Critical,
        consequence: "a power failure can corrupt pages, unless the storage writes them atomically",
        remedy: "turn it on",
    },
    Rule {
        names: &["innodb_doublewrite"],
        is_violated: |value, _| is_off(value) || value == "detect_only",
        severity: Critical,
        consequence: "a power failure can corrupt pages, unless the storage writes them atomically, as on RDS with \
            Optimized Writes",
        remedy: "turn it on",
    },
    Rule {
        names: &["sync_binlog"],
        is_violated: |value, settings| value != "1" && settings.is_on("log_bin"),
        severity: Critical,
        consequence: "a power failure can roll back acknowledged events, or hide them from replicas",
        remedy: "set it to 1",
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

/// Checks the settings of the server at `url`, and logs those that work but should be changed.
///
/// # Errors
///
/// Fails if a setting keeps hosts from working, or if the settings cannot be read.
pub async fn require_usable(url: &DatabaseUrl) -> Result<(), SqlError> {
    let mut session = server::session(url).await?;
    let settings = Settings::load(&mut session.connection(), url).await?;
    session.close().await;
    for finding in settings.check().into_iter().filter(Finding::is_problem) {
        if finding.is_critical() {
            return Err(SqlError::unusable(format!("the database server has {finding}")));
        }
        tracing::warn!(check = NAME, "the database server has {finding}");
    }
    Ok(())
}

/// Returns `true` if Galera's provider `options`, such as `a = 1; b = 2`, let a node accept writes without a quorum.
fn ignores_quorum(options: &str) -> bool {
    options.split(';').filter_map(|option| option.split_once('=')).any(|(name, value)| {
        ["pc.ignore_sb", "pc.ignore_quorum"].contains(&name.trim())
            && ["true", "yes", "on", "1"].contains(&value.trim())
    })
}

fn is_off(value: &str) -> bool {
    ["off", "0"].contains(&value)
}

impl Settings {
    /// Reads the settings of a server. This needs no privilege.
    ///
    /// # Errors
    ///
    /// Fails if the server's settings or its catalog of tables cannot be read.
    pub async fn load(connection: &mut Connection<'_>, url: &DatabaseUrl) -> Result<Self, SqlError> {
        let (query, name, value) = connection.engine().unless_mysql(
            (query!("SELECT name, setting FROM pg_settings"), "name", "setting"),
            (query!("SHOW GLOBAL VARIABLES"), "Variable_name", "Value"),
        );
        // No rule looks at a value that is NULL or not text.
        let decode = |row: &Row| Ok((row.get(name)?, row.get::<String>(value).unwrap_or_default().to_lowercase()));
        let settings: Vec<(String, String)> = connection.query(query).await?.all(decode)?;
        let values = settings.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        let tables = connection.engine().unless_mysql(&[POSTGRES_TABLES][..], &MYSQL_TABLES);
        let tables: Vec<_> = tables.iter().copied().map(Query::fragment).collect();
        let mut altered_tables: Vec<(String, String)> = connection.query(tables).await?.all(columns!(name, defect))?;
        // The operator's own tables are not our concern. All engines have the same tables, so MySQL's migrations serve
        // to recognize ours.
        altered_tables.retain(|(name, _)| {
            MIGRATIONS.iter().any(|migration| migration.mysql.contains(&format!("CREATE TABLE {name} (")))
        });
        Ok(Self { values, altered_tables, waived: url.allowed_unsafe().to_vec() })
    }

    /// Returns a finding for each setting that should be changed, the most severe first, or one that all is well.
    pub fn check(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (name, defect) in &self.altered_tables {
            let detail = format!("a table `{name}` that {defect}, which loses or alters data");
            let remedy = "restore the table's definition with ALTER TABLE";
            findings.push(Finding::critical(NAME, detail).with_remedy(remedy));
        }
        for &Rule { names, is_violated, severity, consequence, remedy } in RULES {
            for &name in names {
                let Some(value) = self.values.get(name).filter(|value| is_violated(value, self)) else { continue };
                let detail = format!("{name} = {value:.40}: {consequence}");
                findings.push(match (WAIVABLE.contains(&name), self.waived.iter().any(|waived| waived == name)) {
                    (true, true) => Finding::warning(NAME, format_args!("{detail} (accepted by allow_unsafe)")),
                    (true, false) => Finding::new(NAME, severity, detail)
                        .with_remedy(format_args!("{remedy}, or accept the risk with allow_unsafe={name} in the URL")),
                    (false, _) => Finding::new(NAME, severity, detail).with_remedy(remedy),
                });
            }
        }
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        if findings.is_empty() { vec![Finding::ok(NAME, "none is unsafe")] } else { findings }
    }

    /// Checks that the server's connection limit, if it has one, admits two hosts that use `per_host` each.
    pub fn check_connections(&self, per_host: u32) -> Option<Finding> {
        const NAME: &str = "database connections";
        let limit = |name: &str| self.values.get(name)?.parse::<u32>().ok().filter(|limit| *limit > 0);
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
        self.values.get(name).is_some_and(|value| !is_off(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(values: &[(&str, &str)]) -> Settings {
        let values = values.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Settings { values, ..Settings::default() }
    }

    fn problems(values: &[(&str, &str)]) -> Vec<String> {
        let settings = settings(values);
        let problems = settings.check().into_iter().filter(Finding::is_problem);
        problems.map(|finding| finding.detail.split(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn binary_log_settings_only_matter_if_it_is_enabled() {
        let with_log = |state| problems(&[("log_bin", state), ("sync_binlog", "0"), ("binlog_format", "statement")]);
        assert_eq!(with_log("on"), ["binlog_format", "sync_binlog"]);
        assert!(with_log("off").is_empty());
    }

    /// A setting that can lose or alter data is critical, unless it only risks durability and the URL accepts that.
    #[test]
    fn only_durability_can_be_waived() {
        for (name, value, waived_severity) in [
            ("fsync", "off", Warning),
            ("full_page_writes", "off", Warning),
            ("innodb_doublewrite", "detect_only", Warning),
            ("innodb_flush_log_at_trx_commit", "2", Warning),
            ("sync_binlog", "0", Warning),
            ("server_encoding", "latin1", Critical),
            ("wsrep_provider_options", "pc.ignore_quorum = false; pc.ignore_sb = true", Critical),
        ] {
            let mut settings = settings(&[(name, value), ("log_bin", "on")]);
            assert_eq!(settings.check()[0].severity, Critical, "{name}");
            settings.waived.push(name.to_owned());
            assert_eq!(settings.check()[0].severity, waived_severity, "{name}");
        }
        let mariadb = settings(&[("version", "10.11.19-mariadb"), ("log_bin", "on"), ("sync_binlog", "0")]);
        assert_eq!(mariadb.check()[0].severity, Critical);
    }

    #[test]
    fn refusal_names_the_storage_that_makes_a_setting_unnecessary() {
        for (name, storage) in [("fsync", "Neon"), ("innodb_doublewrite", "RDS with Optimized Writes")] {
            let finding = settings(&[(name, "off")]).check().remove(0);
            assert_eq!(finding.severity, Critical, "{name}");
            assert!(finding.detail.contains(storage), "{}", finding.detail);
        }
    }

    #[test]
    fn packets_must_hold_sixteen_mebibytes() {
        assert_eq!(problems(&[("max_allowed_packet", "16777215")]), ["max_allowed_packet"]);
        assert!(problems(&[("max_allowed_packet", "16777216")]).is_empty());
    }

    #[test]
    fn stricter_durability_is_accepted() {
        assert!(problems(&[("innodb_flush_log_at_trx_commit", "3")]).is_empty());
    }
}
