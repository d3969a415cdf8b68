//! Finds the privileges that the user of a database server lacks, and the `GRANT` that provides them.
//!
//! Servers hide what a user may not use. PostgreSQL skips such a schema in the `search_path`, and the MySQL family omits
//! such a table from `information_schema`. The database then looks empty or like another program's, so these checks
//! come before any conclusion from its tables. They change nothing.
//!
//! PostgreSQL has functions that report privileges. The MySQL family's catalog omits those that come from a role, so
//! the server is sent *probes* instead: statements without an effect, which it refuses if the privilege is missing.

use super::MigrationError;
use crate::connection::Connection;
use crate::dialect::Engine;
use crate::error::{Class, SqlError};
use crate::primary::MYSQL_PRIVILEGES;
use crate::query;
use crate::row_struct;

/// What a host needs on each table, with the probe for it. `$table` stands for the table. The server checks the
/// privilege before it looks for the column, so a permitted probe fails with another error or matches no row.
const TABLE_PRIVILEGES: [(&str, &str); 4] = [
    ("SELECT", "SELECT 1 FROM `$table` WHERE 1 = 0"),
    ("INSERT", "INSERT INTO `$table` (no_such_column) VALUES (0)"),
    ("UPDATE", "UPDATE `$table` SET no_such_column = 0 WHERE 1 = 0"),
    ("DELETE", "DELETE FROM `$table` WHERE 1 = 0"),
];

/// Preparing a statement checks its privileges, but does not execute it.
const CREATE_PROBE: &str = "PREPARE probe FROM 'CREATE TABLE no_such_table (id BIGINT PRIMARY KEY)'";

const ROW_PRIVILEGES: &str = "SELECT, INSERT, UPDATE, DELETE";

/// `first_schema` is the first schema in the `search_path` that exists, whether or not the role may use it.
const POSTGRES_ROLE: &str = r#"
    SELECT quote_ident(current_user) AS name, quote_ident(current_schema()) AS used_schema,
        coalesce(has_schema_privilege(current_schema(), 'CREATE'), false) AS can_create,
        EXISTS (SELECT 1 FROM pg_attribute
            WHERE attrelid = to_regclass('schema_migration') AND attname = 'compatible_from') AS has_history,
        (SELECT quote_ident(nspname)
            FROM unnest(string_to_array(current_setting('search_path'), ',')) WITH ORDINALITY AS path (entry, place)
            JOIN pg_namespace ON nspname = CASE
                WHEN btrim(entry, ' "') = '$user' THEN CAST(current_user AS TEXT)
                WHEN entry LIKE '%"%' THEN btrim(entry, ' "')
                ELSE lower(btrim(entry)) END
            WHERE NOT has_schema_privilege(pg_namespace.oid, 'USAGE') OR nspname = current_schema()
            ORDER BY place LIMIT 1) AS first_schema"#;

const POSTGRES_DENIED: &str = "
    SELECT CAST(relname AS TEXT) AS name, privilege
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace,
        unnest(string_to_array(:privileges, ', ')) WITH ORDINALITY AS needed (privilege, place)
    WHERE nspname = current_schema() AND relkind = 'r' AND NOT has_table_privilege(pg_class.oid, privilege)
    ORDER BY place";

const MYSQL_USER: &str = "SELECT CAST(CURRENT_USER() AS CHAR) AS account, CAST(DATABASE() AS CHAR) AS name";

row_struct! {
    /// The current role on PostgreSQL. Names are quoted for use in a statement.
    struct Role {
        name: String,
        used_schema: Option<String>,
        first_schema: Option<String>,
        can_create: bool,
        /// Whether Forebay's table `schema_migration`, the history of its migrations, is visible to the role.
        has_history: bool,
    }
}

row_struct! {
    /// A privilege that the user lacks on the table `name`.
    struct Denied {
        name: String,
        privilege: String,
    }
}

/// Fails with [`MigrationError::Forbidden`] unless the user can read and write `tables`, which need not exist yet.
pub(super) async fn require_access(connection: &mut Connection<'_>, tables: &[&str]) -> Result<(), MigrationError> {
    match connection.engine() {
        Engine::Sqlite => Ok(()),
        Engine::MySql { .. } => require_mysql_access(connection, tables).await,
        Engine::Postgres => require_postgres_access(connection, tables).await,
    }
}

/// Fails with [`MigrationError::Forbidden`] unless the user can create tables.
pub(super) async fn require_create(connection: &mut Connection<'_>) -> Result<(), MigrationError> {
    const REASON: &str = "which a pending migration needs unless another user runs `forebay migrate`";
    match connection.engine() {
        Engine::Sqlite => Ok(()),
        Engine::MySql { .. } => {
            if !is_denied(connection, CREATE_PROBE.to_owned()).await? {
                return Ok(());
            }
            let (user, database) = mysql_names(connection).await?;
            let lacking = format!("CREATE on the database {database}, {REASON}");
            Err(forbidden(&user, &lacking, &format!("{MYSQL_PRIVILEGES} ON {database}.*")))
        }
        Engine::Postgres => {
            let role: Role = connection.query_one(query!(POSTGRES_ROLE)).await?;
            if role.can_create {
                return Ok(());
            }
            let schema = role.schema()?;
            let lacking = format!("CREATE on the schema `{schema}`, {REASON}");
            Err(forbidden(&role.name, &lacking, &format!("CREATE ON SCHEMA {schema}")))
        }
    }
}

impl Role {
    /// Returns the schema for Forebay's tables. Fails if there is none, or if the role may not use it.
    fn schema(&self) -> Result<&str, MigrationError> {
        // A skipped schema does not matter if the tables are in a later one.
        if let Some(first) = &self.first_schema
            && self.first_schema != self.used_schema
            && !self.has_history
        {
            let lacking = format!("USAGE on the schema `{first}`, which comes first in its `search_path`");
            return Err(forbidden(&self.name, &lacking, &format!("USAGE ON SCHEMA {first}")));
        }
        self.used_schema.as_deref().ok_or_else(|| {
            MigrationError::Forbidden(format!(
                "no schema in the `search_path` of the database user {name} exists: correct the `search_path`, or \
                 create the schema with CREATE SCHEMA .. AUTHORIZATION {name}",
                name = self.name
            ))
        })
    }
}

async fn require_postgres_access(connection: &mut Connection<'_>, tables: &[&str]) -> Result<(), MigrationError> {
    let role: Role = connection.query_one(query!(POSTGRES_ROLE)).await?;
    let schema = role.schema()?;
    // Without a history, a table with one of our names is another program's, and must not be granted.
    if !role.has_history {
        return Ok(());
    }
    let denied: Vec<Denied> = connection.query_all(query!(POSTGRES_DENIED, privileges = ROW_PRIVILEGES)).await?;
    let Some(lacking) = describe_first(tables, &denied) else { return Ok(()) };
    Err(forbidden(&role.name, &lacking, &format!("{ROW_PRIVILEGES} ON ALL TABLES IN SCHEMA {schema}")))
}

async fn require_mysql_access(connection: &mut Connection<'_>, tables: &[&str]) -> Result<(), MigrationError> {
    let mut denied = Vec::new();
    for (privilege, probe) in TABLE_PRIVILEGES {
        // Only a privilege on the whole database covers a table that does not exist. Most users have that.
        if !is_denied(connection, probe.replace("$table", "no_such_table")).await? {
            continue;
        }
        for &table in tables {
            if is_denied(connection, probe.replace("$table", table)).await? {
                denied.push(Denied { name: table.to_owned(), privilege: privilege.to_owned() });
                break;
            }
        }
    }
    let Some(lacking) = describe_first(tables, &denied) else { return Ok(()) };
    let (user, database) = mysql_names(connection).await?;
    Err(forbidden(&user, &lacking, &format!("{ROW_PRIVILEGES} ON {database}.*")))
}

/// Returns `true` if a server of the MySQL family refuses `probe` for lack of a privilege on its table.
async fn is_denied(connection: &mut Connection<'_>, probe: String) -> Result<bool, SqlError> {
    match connection.execute_on_server(probe).await {
        Ok(()) => Ok(false),
        Err(error) if matches!(error.class(), Class::Disconnected | Class::Unavailable) => Err(error),
        // 1142 is the error for a denied command. A probe that is permitted may still fail, because its table or column
        // does not exist.
        Err(error) => Ok(error.code() == Some("1142")),
    }
}

/// Returns the current account and database, quoted for use in a statement.
async fn mysql_names(connection: &mut Connection<'_>) -> Result<(String, String), SqlError> {
    let rows = connection.query(query!(MYSQL_USER)).await?;
    let (account, database) = rows.one(|row| Ok((row.get::<String>("account")?, row.get::<String>("name")?)))?;
    let (user, host) = account.rsplit_once('@').unwrap_or((account.as_str(), "%"));
    let quote = |name: &str| format!("`{}`", name.replace('`', "``"));
    Ok((format!("{}@{}", quote(user), quote(host)), quote(&database)))
}

/// Describes what is denied on the first of `tables` on which anything is.
fn describe_first(tables: &[&str], denied: &[Denied]) -> Option<String> {
    for &table in tables {
        let on_table = denied.iter().filter(|entry| entry.name == table);
        let privileges: Vec<&str> = on_table.map(|entry| entry.privilege.as_str()).collect();
        if !privileges.is_empty() {
            return Some(format!("{} on the table `{table}`", privileges.join(", ")));
        }
    }
    None
}

/// The statement ends the message, so that it can be copied.
fn forbidden(user: &str, lacking: &str, grant: &str) -> MigrationError {
    MigrationError::Forbidden(format!(
        "the database user {user} lacks {lacking}: as an administrator, run GRANT {grant} TO {user}"
    ))
}
