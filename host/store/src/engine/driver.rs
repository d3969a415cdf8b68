//! A connection of either driver for database servers, which speaks only the text protocol.

use sqlx::mysql::{MySqlConnection, MySqlQueryResult};
use sqlx::postgres::{PgConnection, PgQueryResult};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Executor as _};

use super::dialect::Engine;
use super::request::{Command, Output, Response};
use super::row::{Row, Rows};
use super::sql::Query;
use super::url::Options;

pub(super) enum Driver {
    MySql(MySqlConnection),
    Postgres(PgConnection),
}

impl Driver {
    pub(super) async fn connect(options: &Options) -> Result<Self, sqlx::Error> {
        Ok(match options {
            Options::MySql(options) => Self::MySql(options.connect().await?),
            Options::Postgres(options) => Self::Postgres(options.connect().await?),
        })
    }

    pub(super) fn engine(&self) -> Engine {
        match self {
            Self::MySql(_) => Engine::MYSQL_BASIC,
            Self::Postgres(_) => Engine::Postgres,
        }
    }

    /// Sends one request, which may contain several statements.
    pub(super) async fn send(&mut self, sql: String) -> Response {
        let sql = sqlx::raw_sql(AssertSqlSafe(sql));
        match self {
            Self::MySql(connection) => {
                Response::read(connection.fetch_many(sql), MySqlQueryResult::rows_affected, Row::MySql).await
            }
            Self::Postgres(connection) => {
                Response::read(connection.fetch_many(sql), PgQueryResult::rows_affected, Row::Postgres).await
            }
        }
    }

    /// Returns the rows of `queries`, which are sent as one request.
    pub(super) async fn query(&mut self, queries: Vec<Query>) -> Result<Rows, sqlx::Error> {
        Ok(Rows(self.run(queries).await?.into_iter().flat_map(|output| output.rows).collect()))
    }

    /// Executes `queries` as one request, and returns the number of matched rows.
    pub(super) async fn modify(&mut self, queries: Vec<Query>) -> Result<u64, sqlx::Error> {
        Ok(self.run(queries).await?.iter().map(|output| output.affected).sum())
    }

    async fn run(&mut self, queries: Vec<Query>) -> Result<Vec<Output>, sqlx::Error> {
        let (commands, engine) = (Command::from_queries(queries), self.engine());
        let mut sql = String::new();
        commands.iter().for_each(|command| command.render(&mut sql, engine));
        Ok(self.send(sql).await.into_outputs(engine, &commands)?)
    }

    pub(super) async fn close(self) {
        let result = match self {
            Self::MySql(connection) => connection.close().await,
            Self::Postgres(connection) => connection.close().await,
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to close database connection");
        }
    }
}
