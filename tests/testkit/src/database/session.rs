//! A connection that stays open, so that a test can hold locks and poll without logging in each time.

use forebay_platform::env;
use forebay_sql::SqlError;
use forebay_sql::server::postgres_client;
use sqlx::{AssertSqlSafe, Connection, MySqlConnection, Row};
use tokio::sync::Mutex;

use super::is_postgres;

/// A connection to a database server, closed on drop.
pub struct Session(Client);

enum Client {
    Postgres(tokio_postgres::Client),
    MySql(Mutex<MySqlConnection>),
}

impl Session {
    /// Connects to `url`.
    pub async fn open(url: &str) -> anyhow::Result<Self> {
        if !is_postgres(url) {
            return Ok(Self(Client::MySql(Mutex::new(MySqlConnection::connect(url).await?))));
        }
        let (client, connection) = postgres_client(&url.parse().map_err(anyhow::Error::msg)?).await?;
        // The task ends when the client is dropped.
        drop(env::spawn("testkit session", connection));
        Ok(Self(Client::Postgres(client)))
    }

    /// Executes `sql`, and ignores its rows.
    pub async fn execute(&self, sql: &str) -> anyhow::Result<()> {
        match &self.0 {
            Client::Postgres(client) => client.batch_execute(sql).await.map_err(SqlError::from)?,
            Client::MySql(connection) => {
                sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut *connection.lock().await).await?;
            }
        }
        Ok(())
    }

    /// Counts `rows`, which is what follows `FROM` in a query.
    pub async fn count(&self, rows: &str) -> anyhow::Result<usize> {
        let sql = format!("SELECT count(*) FROM {rows}");
        let count: i64 = match &self.0 {
            Client::Postgres(client) => {
                client.query_one(sql.as_str(), &[]).await.map_err(SqlError::from)?.try_get(0)?
            }
            Client::MySql(connection) => {
                sqlx::raw_sql(AssertSqlSafe(sql)).fetch_one(&mut *connection.lock().await).await?.try_get(0)?
            }
        };
        Ok(count.try_into()?)
    }
}
