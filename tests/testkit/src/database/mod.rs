//! Throwaway database servers, and tests that run once for each engine.
//!
//! All functions block, and may be called from inside an async runtime.

mod backend;
mod daemon;
mod pgbouncer;
mod server;
mod shared;

use std::net::SocketAddr;

use anyhow::Context;
use sqlx::{AssertSqlSafe, Connection, MySqlConnection, PgConnection};
use url::Url;

pub use self::backend::Backend;
pub use self::pgbouncer::PgBouncer;
pub use self::server::{DatabaseServer, Product, ServerOptions};

/// Executes `sql`, which may consist of several statements, on a new connection to `url`.
pub fn execute(url: &str, sql: &str) -> anyhow::Result<()> {
    block_on(async || {
        let sql = sqlx::raw_sql(AssertSqlSafe(sql));
        if is_postgres(url) {
            let mut connection = PgConnection::connect(url).await?;
            sql.execute(&mut connection).await?;
            Ok(connection.close().await?)
        } else {
            let mut connection = MySqlConnection::connect(url).await?;
            sql.execute(&mut connection).await?;
            Ok(connection.close().await?)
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
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(task());
    std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
