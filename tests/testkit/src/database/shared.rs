//! A server that all tests of a process share, with a separate database for each.
//!
//! Creating the schema takes longer than most tests. PostgreSQL therefore copies a template database. The MySQL family
//! cannot do that, so its databases are reset to the template's contents and reused.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, Connection, MySqlConnection};

use super::server::{DatabaseServer, Product, ServerOptions, USER};
use super::{block_on, execute, is_postgres, parse};

/// A database with more rows is not reused, because its statistics would affect the next test's query plans.
const REUSED_ROWS_MAX: u64 = 500;

/// How often, 5 ms apart, to check whether a test's connections have ended.
const CLOSE_POLLS_MAX: u32 = 20;

pub(super) struct SharedServer {
    /// `None` for an external server, where databases are never reused and no template is left behind.
    pub(super) server: Option<DatabaseServer>,
    /// URL of a user that can create databases.
    url: String,
    template: OnceLock<Template>,
    reusable: Mutex<Vec<String>>,
}

struct Template {
    name: String,
    /// MySQL family: the result of [`objects`].
    objects: Vec<String>,
    /// MySQL family: statements that restore the template's rows.
    reset: String,
}

impl SharedServer {
    pub(super) fn start(product: Product) -> anyhow::Result<Self> {
        let (arguments, database, grant) = match product {
            Product::Postgres => ("--max-wal-size=128MB", "postgres", format!("ALTER USER {USER} SUPERUSER")),
            _ => ("--skip-log-bin", "mysql", format!("GRANT ALL ON *.* TO {USER} WITH GRANT OPTION")),
        };
        let options = ServerOptions { arguments: vec![arguments.to_owned()], ..ServerOptions::default() };
        let server = DatabaseServer::start_with(product, options)?;
        server.execute(&grant)?;
        let url = server.url(database);
        Ok(Self { server: Some(server), ..Self::external(url) })
    }

    pub(super) fn external(url: String) -> Self {
        Self { server: None, url, template: OnceLock::new(), reusable: Mutex::default() }
    }

    pub(super) fn url(&self, database: &str) -> String {
        let mut url = parse(&self.url);
        url.set_path(database);
        url.into()
    }

    /// Creates a database with the given `CREATE DATABASE` options. Returns its name.
    pub(super) fn create(&self, options: &str) -> anyhow::Result<String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("forebay_test_{}_{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        execute(&self.url, &format!("CREATE DATABASE {name} {options}"))?;
        Ok(name)
    }

    /// Returns the name of a database in the state that `migrate` produces.
    pub(super) fn create_migrated(&self, migrate: &dyn Fn(&str) -> anyhow::Result<()>) -> anyhow::Result<String> {
        let create = || self.create("").and_then(|name| migrate(&self.url(&name)).map(|()| name));
        if self.server.is_none() {
            return create();
        }
        let template = self.template.get_or_init(|| {
            create().and_then(|name| self.describe(name)).expect("failed to create the template database")
        });
        if is_postgres(&self.url) {
            return self.create(&format!("TEMPLATE {}", template.name));
        }
        let reused = self.reusable.lock().pop();
        reused.map_or_else(create, Ok)
    }

    pub(super) fn drop_database(&self, name: &str) -> anyhow::Result<()> {
        let force = if is_postgres(&self.url) { "WITH (FORCE)" } else { "" };
        execute(&self.url, &format!("DROP DATABASE {name} {force}"))
    }

    /// Offers the database of a finished test for reuse, or drops it.
    pub(super) fn release(&self, name: String) -> anyhow::Result<()> {
        match self.template.get() {
            Some(template) if !is_postgres(&self.url) && self.reset(&name, template)? => {
                self.reusable.lock().push(name);
                Ok(())
            }
            _ => self.drop_database(&name),
        }
    }

    /// Restores the template's rows. Returns `false` if the database is not fit for reuse.
    fn reset(&self, name: &str, template: &Template) -> anyhow::Result<bool> {
        block_on(async || {
            let mut connection = MySqlConnection::connect(&self.url(name)).await?;
            let reset = sqlx::raw_sql(AssertSqlSafe(template.reset.as_str()));
            Ok(objects(&mut connection).await? == template.objects
                && becomes_unused(&mut connection).await?
                && reset.execute(&mut connection).await?.rows_affected() <= REUSED_ROWS_MAX)
        })
    }

    fn describe(&self, name: String) -> anyhow::Result<Template> {
        let mut reset = String::new();
        if is_postgres(&self.url) {
            return Ok(Template { name, objects: Vec::new(), reset });
        }
        block_on(async move || {
            let mut connection = MySqlConnection::connect(&self.url(&name)).await?;
            let tables = "SELECT CAST(table_name AS CHAR) FROM information_schema.tables \
                 WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE'";
            for table in sqlx::query_scalar::<_, String>(tables).fetch_all(&mut connection).await? {
                reset += &format!("DELETE FROM `{table}`;");
                let select = format!("SELECT * FROM {name}.`{table}`");
                if sqlx::query(AssertSqlSafe(select.as_str())).fetch_optional(&mut connection).await?.is_some() {
                    reset += &format!("INSERT INTO `{table}` {select};");
                }
            }
            Ok(Template { name, objects: objects(&mut connection).await?, reset })
        })
    }
}

/// Lists the columns and triggers of the current database.
async fn objects(connection: &mut MySqlConnection) -> sqlx::Result<Vec<String>> {
    let sql = "SELECT CAST(CONCAT(table_name, '.', column_name) AS CHAR) FROM information_schema.columns \
         WHERE table_schema = DATABASE() UNION ALL SELECT CAST(trigger_name AS CHAR) FROM information_schema.triggers \
         WHERE event_object_schema = DATABASE() ORDER BY 1";
    sqlx::query_scalar(sql).fetch_all(connection).await
}

/// Waits briefly for the other sessions on the current database to end. They may still be executing a request.
async fn becomes_unused(connection: &mut MySqlConnection) -> sqlx::Result<bool> {
    let sessions = "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE()";
    for _ in 0..CLOSE_POLLS_MAX {
        if sqlx::query_scalar::<_, i64>(sessions).fetch_one(&mut *connection).await? == 1 {
            return Ok(true);
        }
        forebay_platform::env::sleep(std::time::Duration::from_millis(5)).await;
    }
    Ok(false)
}
