//! Throwaway database servers, and tests that run once for each engine.
//!
//! Functions that are not `async` block, and may be called from inside an async runtime.

mod backend;
pub mod cluster;
mod daemon;
mod pgbouncer;
mod server;
mod session;
mod shared;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use forebay_sql::SqlError;
use forebay_sql::server::postgres_client;
use sqlx::mysql::MySqlRow;
use sqlx::sqlite::SqliteRow;
use sqlx::{AssertSqlSafe, ColumnIndex, Connection, MySqlConnection, Row, SqliteConnection};
use tokio_postgres::SimpleQueryMessage;
use url::Url;

pub use self::backend::Backend;
pub use self::pgbouncer::PgBouncer;
pub use self::server::{DatabaseServer, Product, ServerOptions, Snapshot};
pub use self::session::Session;

/// Keeps a statement that hangs from blocking a test forever.
const TASK_TIMEOUT: Duration = Duration::from_secs(300);

/// Executes `sql`, which may consist of several statements, on a new connection to `url`.
///
/// The URL of a SQLite file is `sqlite://PATH`.
pub fn execute(url: &str, sql: &str) -> anyhow::Result<()> {
    query(url, sql).map(drop)
}

/// Like [`execute`], and returns the first column of each row as text. `NULL` is returned as an empty string.
pub fn query(url: &str, sql: &str) -> anyhow::Result<Vec<String>> {
    if !is_postgres(url) {
        return query_column(url, sql, 0);
    }
    let mut values = Vec::new();
    for message in block_on(async || with_postgres_session(url, sql, async { Ok(()) }).await)?.0 {
        if let SimpleQueryMessage::Row(row) = message {
            values.push(row.try_get(0)?.unwrap_or_default().to_owned());
        }
    }
    Ok(values)
}

/// Executes `sql` on a new connection to PostgreSQL, which stays open until `task` is done. Returns the results of both.
pub async fn with_postgres_session<T>(
    url: &str,
    sql: &str,
    task: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(Vec<SimpleQueryMessage>, T)> {
    let (client, connection) = postgres_client(&url.parse().map_err(anyhow::Error::msg)?).await?;
    // The connection ends when this drops the client.
    let session = async move {
        let messages = client.simple_query(sql).await.map_err(SqlError::from)?;
        anyhow::Ok((messages, task.await?))
    };
    tokio::join!(session, connection).0
}

fn query_column<I>(url: &str, sql: &str, column: I) -> anyhow::Result<Vec<String>>
where
    I: ColumnIndex<MySqlRow> + ColumnIndex<SqliteRow> + Copy + Sync,
{
    let text = |bytes: Option<Vec<u8>>| String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned();
    block_on(async || {
        // Statements that are not prepared return all values as text, whatever their type.
        let sql = sqlx::raw_sql(AssertSqlSafe(sql));
        if url.starts_with("sqlite:") {
            let mut connection = SqliteConnection::connect(url).await?;
            let rows = sql.fetch_all(&mut connection).await?;
            connection.close().await?;
            rows.iter().map(|row| Ok(text(row.try_get_unchecked(column)?))).collect()
        } else {
            let mut connection = MySqlConnection::connect(url).await?;
            let rows = sql.fetch_all(&mut connection).await?;
            connection.close().await?;
            rows.iter().map(|row| Ok(text(row.try_get_unchecked(column)?))).collect()
        }
    })
}

/// Returns `url` with a different server.
pub fn with_address(url: &str, address: SocketAddr) -> String {
    let mut url = parse(url);
    url.set_ip_host(address.ip()).and_then(|()| url.set_port(Some(address.port()))).expect("the URL has no host");
    url.into()
}

/// Returns `url` with different credentials.
pub fn with_user(url: &str, user: &str, password: &str) -> String {
    let mut url = parse(url);
    url.set_username(user).and_then(|()| url.set_password(Some(password))).expect("the URL has no host");
    url.into()
}

/// Returns the database name in `url`.
pub fn name(url: &str) -> String {
    parse(url).path().trim_start_matches('/').to_owned()
}

pub(crate) fn address(url: &str) -> anyhow::Result<SocketAddr> {
    let default_port = || Some(if is_postgres(url) { 5432 } else { 3306 });
    parse(url).socket_addrs(default_port)?.into_iter().min().context("the database host has no address")
}

fn parse(url: &str) -> Url {
    url.parse().expect("invalid database URL")
}

fn is_postgres(url: &str) -> bool {
    url.starts_with("postgres")
}

/// Runs `task` on a new thread, because the caller's thread may already be driving a runtime.
fn block_on<T: Send>(task: impl AsyncFnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    let bounded = async || tokio::time::timeout(TASK_TIMEOUT, task()).await.context("the server does not answer")?;
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(bounded());
    std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
