//! One interface to the two drivers for database servers: sqlx for the MySQL family, and tokio-postgres for PostgreSQL.
//!
//! A [`Driver`] is a bare connection. It knows nothing about transactions or failover, which `session` and `primary`
//! add.
//!
//! sqlx mistakes a MySQL text row for the end of the results if its first value has 16 MiB or more. Never select an
//! unbounded value first.

use sqlx::mysql::{MySqlConnection, MySqlQueryResult};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Executor as _};

use crate::dialect::Engine;
use crate::error::SqlError;
use crate::postgres::{Client, Route};
use crate::query::Query;
use crate::request::{Command, Output, Response};
use crate::row::{Row, Rows};
use crate::url::Options;

pub(crate) enum Driver {
    MySql(MySqlConnection),
    Postgres(Box<Client>),
}

/// What a server receives in one round trip.
pub(crate) enum Request<'a> {
    /// Statements as one text. This is the only form for the MySQL family.
    Script(String),
    /// Prepared statements for PostgreSQL.
    Pipeline(&'a [Command<'a>]),
}

impl<'a> Request<'a> {
    pub(crate) fn new(engine: Engine, commands: &'a [Command<'a>]) -> Self {
        if engine == Engine::Postgres {
            return Self::Pipeline(commands);
        }
        let mut sql = String::new();
        commands.iter().for_each(|command| command.render(&mut sql, engine));
        Self::Script(sql)
    }
}

impl Driver {
    pub(crate) async fn connect(options: &Options) -> Result<Self, SqlError> {
        Ok(match options {
            Options::MySql(options) => Self::MySql(options.connect().await?),
            Options::Postgres(login) => Self::Postgres(Box::new(Client::connect(login).await?)),
        })
    }

    /// Returns the dialect for this connection's own statements. On the MySQL family that is the basic one, because a
    /// bare connection does not know which optional locking features its server has.
    pub(crate) fn engine(&self) -> Engine {
        match self {
            Self::MySql(_) => Engine::MYSQL_BASIC,
            Self::Postgres(_) => Engine::Postgres,
        }
    }

    /// Returns whether a connection to PostgreSQL is direct or leads through a pooler. `None` on the MySQL family.
    pub(crate) fn route(&self) -> Option<Route> {
        let Self::Postgres(client) = self else { return None };
        Some(client.route())
    }

    pub(crate) async fn send(&mut self, request: Request<'_>) -> Response {
        match (self, request) {
            (Self::MySql(connection), Request::Script(sql)) => {
                let stream = connection.fetch_many(sqlx::raw_sql(AssertSqlSafe(sql)));
                Response::read(stream, MySqlQueryResult::rows_affected, Row::MySql).await
            }
            (Self::MySql(_), Request::Pipeline(_)) => unreachable!("pipelines are built for PostgreSQL"),
            (Self::Postgres(client), Request::Script(sql)) => client.run_script(&sql).await,
            (Self::Postgres(client), Request::Pipeline(commands)) => client.run(commands).await,
        }
    }

    /// Waits for another host's `NOTIFY`, and returns its payload. The MySQL family never sends one. Can be cancelled.
    pub(crate) async fn notification(&mut self) -> Result<String, SqlError> {
        match self {
            Self::MySql(_) => std::future::pending().await,
            Self::Postgres(client) => client.notification().await,
        }
    }

    /// Returns the rows of `queries`, which are sent as one request.
    pub(crate) async fn query(&mut self, queries: Vec<Query>) -> Result<Rows, SqlError> {
        Ok(Output::rows(self.run(queries).await?))
    }

    /// Executes `queries` as one request, and returns the number of matched rows.
    pub(crate) async fn modify(&mut self, queries: Vec<Query>) -> Result<u64, SqlError> {
        Ok(self.run(queries).await?.iter().map(|output| output.affected).sum())
    }

    /// Executes `queries` as one request. Errors are not redacted, because only statements that inspect or set up a
    /// connection take this path, and those contain no tenant data.
    async fn run(&mut self, queries: Vec<Query>) -> Result<Vec<Output>, SqlError> {
        let commands = Command::from_queries(queries);
        let engine = self.engine();
        let mut response = self.send(Request::new(engine, &commands)).await;
        // Outputs end at the first error, so the failed command is the first one without an output.
        if let Some(failed) = commands.get(response.outputs.len()) {
            response.error = response.error.map(|error| error.in_statement(failed.text()));
        }
        Ok(response.into_outputs(engine, &commands)?)
    }

    pub(crate) async fn close(self) {
        let result = match self {
            Self::MySql(connection) => connection.close().await.map_err(SqlError::from),
            Self::Postgres(client) => client.close().await,
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to close database connection");
        }
    }
}
