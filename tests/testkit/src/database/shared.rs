//! A server that tests share one after another, with a separate database for each.
//!
//! nextest gives every test a process of its own, and starting a server takes longer than most tests. The tests of each
//! of nextest's slots therefore use one server, which lives until nextest ends. What they know of it is in files in its
//! directory. Under `cargo test`, the threads of a process share a server in the same way.
//!
//! Creating the schema takes longer than most tests. PostgreSQL therefore copies a template database. The MySQL family
//! cannot do that, so its databases are reset to the template's contents and reused.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context;
use forebay_platform::env::Env;
use parking_lot::Mutex;
use rustix::process::{Pid, getpid, getppid};
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, Connection, MySqlConnection};

use super::server::{DatabaseServer, Product, ServerOptions, USER};
use super::{block_on, execute, is_postgres, parse};
use crate::paths::target_directory;

/// A database with more rows is not reused, because its statistics would affect the next test's query plans.
const REUSED_ROWS_MAX: u64 = 500;

/// How often, 5 ms apart, to check whether a test's connections have ended.
const CLOSE_POLLS_MAX: u32 = 20;

/// The file in a server's directory that describes its [`Template`].
const TEMPLATE_FILE: &str = "template.json";
/// The directory beside it that has an empty file for each database that can be reused.
const REUSABLE_DIRECTORY: &str = "reusable";

pub(super) struct SharedServer {
    /// `None` for an external server, where databases are never reused and no template is left behind.
    directory: Option<PathBuf>,
    /// URL of a user that can create databases.
    url: String,
}

#[derive(Serialize, Deserialize)]
struct Template {
    name: String,
    /// MySQL family: the result of [`objects`].
    objects: Vec<String>,
    /// MySQL family: statements that restore the template's rows.
    reset: String,
}

impl SharedServer {
    /// Returns the server that an earlier test of this slot has started, or else starts one.
    pub(super) fn start(product: Product) -> anyhow::Result<Self> {
        product.binary()?;
        let (Ok(run), Ok(slot)) = (std::env::var("NEXTEST_RUN_ID"), std::env::var("NEXTEST_TEST_GLOBAL_SLOT")) else {
            return Self::start_for(product, getpid());
        };
        let links = target_directory().join("test-servers");
        let link = links.join(format!("{product:?}-{slot}-{run}"));
        if let Ok(url) = fs::read_to_string(link.join("url")) {
            return Ok(Self { directory: Some(link), url });
        }
        let server = Self::start_for(product, getppid().context("the test has no parent process")?)?;
        let directory = server.directory.as_ref().expect("the server is local");
        fs::write(directory.join("url"), &server.url)?;
        fs::create_dir_all(&links)?;
        for entry in fs::read_dir(&links)? {
            let earlier = entry?.path();
            // Its server has ended. Another slot may be removing it too.
            if !earlier.exists() {
                let _ = fs::remove_file(earlier);
            }
        }
        symlink(directory, link)?;
        Ok(server)
    }

    /// Starts a server that lives as long as the process `owner`.
    fn start_for(product: Product, owner: Pid) -> anyhow::Result<Self> {
        let (arguments, database, grant) = match product {
            Product::Postgres => ("--max-wal-size=128MB", "postgres", format!("ALTER USER {USER} SUPERUSER")),
            Product::OceanBase => ("", "mysql", format!("GRANT ALL ON *.* TO {USER} WITH GRANT OPTION")),
            _ => ("--skip-log-bin", "mysql", format!("GRANT ALL ON *.* TO {USER} WITH GRANT OPTION")),
        };
        let arguments = arguments.split_whitespace().map(str::to_owned).collect();
        let options = ServerOptions { arguments, ..ServerOptions::default() };
        let server = DatabaseServer::start_with(product, options)?;
        server.execute(&grant)?;
        let url = server.url(database);
        let directory = server.home.path.clone();
        fs::create_dir(directory.join(REUSABLE_DIRECTORY))?;
        server.hand_over(owner)?;
        Ok(Self { directory: Some(directory), url })
    }

    pub(super) fn external(url: String) -> Self {
        Self { directory: None, url }
    }

    pub(super) fn url(&self, database: &str) -> String {
        let mut url = parse(&self.url);
        url.set_path(database);
        url.into()
    }

    /// Creates a database with the given `CREATE DATABASE` options. Returns its name.
    pub(super) fn create(&self, options: &str) -> anyhow::Result<String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // A later test of the same run may get the ID of this process, but not at the same time.
        let now = Env::system().now().as_millis();
        let name = format!("forebay_test_{now:x}_{}_{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        execute(&self.url, &format!("CREATE DATABASE {name} {options}"))?;
        Ok(name)
    }

    /// Returns the name of a database in the state that `migrate` produces.
    pub(super) fn create_migrated(&self, migrate: &dyn Fn(&str) -> anyhow::Result<()>) -> anyhow::Result<String> {
        let create = || self.create("").and_then(|name| migrate(&self.url(&name)).map(|()| name));
        let Some(directory) = &self.directory else { return create() };
        let template = {
            static CREATION: Mutex<()> = Mutex::new(());
            let _creation = CREATION.lock();
            match self.template() {
                Some(template) => template,
                None => {
                    let template = self.describe(create()?)?;
                    fs::write(directory.join(TEMPLATE_FILE), serde_json::to_vec(&template)?)?;
                    template
                }
            }
        };
        if is_postgres(&self.url) {
            return self.create(&format!("TEMPLATE {}", template.name));
        }
        for entry in fs::read_dir(directory.join(REUSABLE_DIRECTORY))? {
            let entry = entry?;
            // Of several threads, only one can remove the file.
            if fs::remove_file(entry.path()).is_ok() {
                return Ok(entry.file_name().to_string_lossy().into_owned());
            }
        }
        create()
    }

    fn template(&self) -> Option<Template> {
        serde_json::from_slice(&fs::read(self.directory.as_ref()?.join(TEMPLATE_FILE)).ok()?).ok()
    }

    pub(super) fn drop_database(&self, name: &str) -> anyhow::Result<()> {
        // On the MySQL family, the receipts of a SQL destination have a database of their own.
        let rest = if is_postgres(&self.url) {
            "WITH (FORCE)".to_owned()
        } else {
            format!("; DROP DATABASE IF EXISTS {name}_forebay")
        };
        execute(&self.url, &format!("DROP DATABASE {name} {rest}"))
    }

    /// Offers the database of a finished test for reuse, or drops it.
    pub(super) fn release(&self, name: String) -> anyhow::Result<()> {
        if let (Some(directory), Some(template)) = (&self.directory, self.template())
            && !is_postgres(&self.url)
            && self.reset(&name, &template)?
        {
            return Ok(fs::write(directory.join(REUSABLE_DIRECTORY).join(name), "")?);
        }
        self.drop_database(&name)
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
                // Not prepared, because OceanBase allows a session only 50 prepared statements.
                if !sqlx::raw_sql(AssertSqlSafe(select.as_str())).fetch_all(&mut connection).await?.is_empty() {
                    reset += &format!("INSERT INTO `{table}` {select};");
                }
            }
            Ok(Template { name, objects: objects(&mut connection).await?, reset })
        })
    }
}

/// Lists what a test may have altered in the current database: its columns, the engines of its tables, and its triggers.
async fn objects(connection: &mut MySqlConnection) -> sqlx::Result<Vec<String>> {
    let sql = "SELECT CAST(CONCAT(table_name, '.', column_name) AS CHAR) FROM information_schema.columns \
         WHERE table_schema = DATABASE() \
         UNION ALL SELECT CAST(CONCAT_WS(' ', table_name, engine) AS CHAR) FROM information_schema.tables \
         WHERE table_schema = DATABASE() \
         UNION ALL SELECT CAST(trigger_name AS CHAR) FROM information_schema.triggers \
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
