//! The real database for the tests of the SQL adapters. Each write waits at a `Gate` until the test lets it through.
//! Here, that is a lock which the test's own session holds.

use forebay_testkit::database::{Backend, Session};
use serde_json::{Value, json};

use super::Adapter;
use super::server::{Gate, WIDTH};

pub(super) struct Database {
    /// The settings of a destination that leads here, and the pack's `statements` for it.
    pub(super) settings: Value,
    pub(super) session: Session,
    is_postgres: bool,
}

impl Database {
    /// Creates an empty database.
    pub(super) async fn create(adapter: Adapter) -> anyhow::Result<Self> {
        let backend = match (adapter, Backend::current()) {
            (Adapter::Postgres, _) => Backend::Postgres,
            (_, Backend::MySql) => Backend::MySql,
            _ => Backend::MariaDb,
        };
        let url: url::Url = backend.create_database().parse()?;
        // The session holds locks between its transactions, so it never goes through a pooler.
        let reached: url::Url = Backend::current().reach(url.as_str()).parse()?;
        let address = &reached[url::Position::BeforeHost..url::Position::AfterPath];
        let settings = json!({
            "url": format!("{}://{address}?sslmode=disable", url.scheme()),
            "account": {"type": "basic", "username": url.username(), "password": url.password().unwrap_or("")},
            "connections": WIDTH,
        });
        Ok(Self { settings, session: Session::open(url.as_str()).await?, is_postgres: adapter == Adapter::Postgres })
    }

    /// Creates a database with a statement for each gate, which waits for the gate and then inserts a row.
    pub(super) async fn with_gates(adapter: Adapter) -> anyhow::Result<Self> {
        let mut database = Self::create(adapter).await?;
        database.session.execute("CREATE TABLE applied (gate int, bytes int)").await?;
        for gate in Gate::ALL {
            let lock = database.lock(gate);
            let insert = format!("INSERT INTO applied SELECT {}, length(:padding)", gate as usize);
            let statement = if database.is_postgres {
                database.session.execute(&format!("SELECT pg_advisory_lock({lock})")).await?;
                json!({"sql": format!("{insert} FROM pg_advisory_xact_lock_shared({lock})")})
            } else {
                database.session.execute(&format!("DO GET_LOCK({lock}, 0)")).await?;
                // MySQL evaluates this condition even for the host's `EXPLAIN`, which passes null and must not wait.
                let passes = format!("GET_LOCK({lock}, 600) AND RELEASE_LOCK({lock})");
                let sql = format!("{insert} FROM DUAL WHERE :padding IS NULL OR {passes}");
                json!({"sql": sql, "types": {"padding": "text"}})
            };
            database.settings["statements"][gate.name()] = statement;
        }
        Ok(database)
    }

    /// Returns the expression that names the lock of a gate. On MySQL, all databases share these names.
    fn lock(&self, gate: Gate) -> String {
        let number = gate as usize;
        if self.is_postgres { number.to_string() } else { format!("CONCAT(DATABASE(), '.{number}')") }
    }

    pub(super) async fn held(&self, gate: Gate) -> anyhow::Result<usize> {
        let number = gate as usize;
        let waiting = if self.is_postgres {
            format!(
                "pg_locks JOIN pg_database ON pg_database.oid = database WHERE datname = current_database() \
                 AND locktype = 'advisory' AND objid = {number} AND NOT granted"
            )
        } else {
            format!(
                "information_schema.processlist WHERE db = DATABASE() AND state = 'User lock' \
                 AND info LIKE 'INSERT INTO applied SELECT {number},%'"
            )
        };
        self.session.count(&waiting).await
    }

    pub(super) async fn applied(&self, gate: Gate) -> anyhow::Result<usize> {
        self.session.count(&format!("applied WHERE gate = {}", gate as usize)).await
    }

    pub(super) async fn open(&self, gate: Gate) -> anyhow::Result<()> {
        let release = if self.is_postgres { "SELECT pg_advisory_unlock" } else { "DO RELEASE_LOCK" };
        self.session.execute(&format!("{release}({})", self.lock(gate))).await
    }

    /// Returns the number of statements that the host's connections are running.
    #[cfg(target_os = "linux")]
    pub(super) async fn running(&self) -> anyhow::Result<usize> {
        let others = if self.is_postgres {
            "pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' \
             AND state = 'active' AND pid <> pg_backend_pid()"
        } else {
            "information_schema.processlist WHERE db = DATABASE() AND command <> 'Sleep' AND id <> CONNECTION_ID()"
        };
        self.session.count(others).await
    }
}
