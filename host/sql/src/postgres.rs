//! The store's PostgreSQL client, which sends all statements of a request in one round trip, as a pipeline of prepared
//! statements. It is built on tokio-postgres, because sqlx waits for each result before it sends the next statement.
//!
//! tokio-postgres ends every statement with a `Sync`, so the server treats each as a request of its own. Inside a
//! transaction, those after a failed one fail too, and `COMMIT` rolls back. Outside one, each commits by itself, which
//! [`Session`](crate::session::Session) has to prevent.
//!
//! A client must be dropped after a cancelled request, or an error of the class [`Class::Disconnected`].
//!
//! One text with literal values would also take a single round trip, but several times as much of the server's CPU
//! time. A client of our own could end a whole request with one `Sync` and be somewhat faster, but we would have to
//! maintain the protocol, the login and the rules for certificates, where a mistake is a vulnerability.
//!
//! The server's log must get no values. A unique violation logs its key, so an insert whose key comes from a webhook or
//! a flow uses `ON CONFLICT`.

pub(crate) mod connection;
mod frames;
mod login;
pub(crate) mod parameters;
mod startup;
pub(crate) mod tls;

use std::collections::{HashMap, HashSet};
use std::pin::pin;

use futures_util::future::{self, BoxFuture};
use futures_util::{FutureExt as _, TryStreamExt as _};
use tokio_postgres::types::Type;
use tokio_postgres::{RowStream, Statement};

use self::connection::PolledConnection;
pub use self::login::Connection;
pub(crate) use self::login::Login;
pub(crate) use self::startup::Socket;
use crate::error::{Class, SqlError};
use crate::postgres_types::{Parameters, PostgresRow};
use crate::request::{Command, Output, Response};
use crate::row::Row;

/// Number of prepared statements at which a connection closes them all. Only the API's searches, whose text is composed
/// from their filters, can get there.
pub const STATEMENTS_MAX: usize = 256;

/// Returns whether there is no pooler. A pooler invents the process ID that it reports at login (`$1`), so that differs
/// from the server's. Without a pooler, the server is also told to send TCP keepalives, so that it ends the session of
/// a lost host. `num_nulls` only serves to evaluate those settings.
const IS_DIRECT: &str = "
    SELECT CASE WHEN pg_backend_pid() = $1 THEN num_nulls(
        set_config('tcp_keepalives_idle', '5', false),
        set_config('tcp_keepalives_interval', '5', false),
        set_config('tcp_keepalives_count', '3', false)) END IS NOT NULL";

/// Looks for itself under the name that tokio-postgres gives it. A pooler that tracks prepared statements renames them.
const IS_RENAMED: &str = "SELECT count(*) = 0 FROM pg_prepared_statements WHERE name ~ '^s[0-9]+$'";

/// Whether a client reaches its server directly or through a connection pooler such as PgBouncer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Nothing that could exchange the server's session.
    Direct,
    /// A pooler that prepares each statement in whichever session it lends to the client.
    TrackingPooler,
    /// Any other pooler. Values are still bound, but each statement is parsed and planned every time.
    BasicPooler,
}

pub(crate) struct Client {
    client: tokio_postgres::Client,
    connection: PolledConnection,
    route: Route,
    /// The prepared statements, by their SQL.
    statements: HashMap<String, Statement>,
}

/// One request of a pipeline. tokio-postgres queues it when it is first polled.
type Request<'a> = BoxFuture<'a, Result<Reply, tokio_postgres::Error>>;

enum Reply {
    Prepared { sql: String, statement: Statement },
    Executed(Output),
}

impl Client {
    pub(crate) async fn connect(login: &Login) -> Result<Self, SqlError> {
        let logged_in = login.connect().await?;
        let mut connection = PolledConnection::new(logged_in.connection, logged_in.process_id);
        let route = connection.drive(find_route(&logged_in.client, logged_in.process_id)).await?;
        Ok(Self { client: logged_in.client, connection, route, statements: HashMap::new() })
    }

    pub(crate) fn route(&self) -> Route {
        self.route
    }

    /// Executes a script that has no parameters, and discards its rows.
    pub(crate) async fn run_script(&mut self, sql: &str) -> Response {
        let result = self.connection.drive(self.client.batch_execute(sql)).await;
        Response { outputs: Vec::new(), error: result.err() }
    }

    /// Executes `commands` in one round trip, and returns their outputs up to the first error.
    pub(crate) async fn run(&mut self, commands: &[Command<'_>]) -> Response {
        if self.statements.len() >= STATEMENTS_MAX {
            self.statements.clear();
        }
        let pipeline = enqueue(requests(&self.client, &self.statements, self.route, commands));
        let mut response = Response { outputs: Vec::with_capacity(commands.len()), error: None };
        for request in pipeline {
            match self.connection.drive(request).await {
                Ok(Reply::Prepared { sql, statement }) => {
                    self.statements.insert(sql, statement);
                }
                Ok(Reply::Executed(output)) if response.error.is_none() => response.outputs.push(output),
                Err(error) if error.class() == Class::Disconnected => {
                    response.error = Some(error);
                    break;
                }
                Err(error) if response.error.is_none() => response.error = Some(error),
                // Later errors only say that the transaction has failed. They are awaited so that the connection is idle.
                Ok(Reply::Executed(_)) | Err(_) => {}
            }
        }
        response
    }

    /// Waits for a notification of another session, and returns its payload. Can be cancelled.
    pub(crate) async fn notification(&mut self) -> Result<String, SqlError> {
        self.connection.notification().await
    }

    pub(crate) async fn close(self) -> Result<(), SqlError> {
        drop(self.client);
        self.connection.close().await
    }
}

/// Finds out whether there is a pooler, and of which kind. `process_id` is the one that was reported at login.
async fn find_route(client: &tokio_postgres::Client, process_id: i32) -> Result<Route, tokio_postgres::Error> {
    if client.query_typed_one(IS_DIRECT, &[(&process_id, Type::INT4)]).await?.try_get(0)? {
        return Ok(Route::Direct);
    }
    // The transaction keeps the same session from the statement's preparation until it is closed.
    client.batch_execute("BEGIN").await?;
    let is_renamed = client.query_one(IS_RENAMED, &[]).await?.try_get(0)?;
    client.batch_execute("ROLLBACK").await?;
    Ok(if is_renamed { Route::TrackingPooler } else { Route::BasicPooler })
}

/// Returns the requests that execute `commands`, and that prepare the statements which are not yet `prepared`.
fn requests<'a>(
    client: &'a tokio_postgres::Client,
    prepared: &HashMap<String, Statement>,
    route: Route,
    commands: &'a [Command<'_>],
) -> Vec<Request<'a>> {
    let mut requests = Vec::with_capacity(commands.len());
    let mut preparing = HashSet::new();
    for command in commands {
        let mut sql = String::new();
        let parameters = command.bind(&mut sql);
        if command.is_utility() {
            // There is no plan to keep, and the text shows a proxy or a packet trace where transactions begin and end.
            requests.push(execute_text(client, sql).boxed());
        } else if let Some(statement) = prepared.get(&sql) {
            requests.push(execute_prepared(client, statement.clone(), parameters).boxed());
        } else {
            // Waiting for the prepared statement would cost a round trip, so this execution does without it.
            // Behind a basic pooler nothing is prepared, because the next transaction may get another session.
            if route != Route::BasicPooler && preparing.insert(sql.clone()) {
                requests.push(prepare(client, sql.clone(), parameters.types()).boxed());
            }
            requests.push(execute_unnamed(client, sql, parameters).boxed());
        }
    }
    requests
}

/// Queues `requests` on their connection, in order, and returns those whose replies are to be awaited.
fn enqueue(requests: Vec<Request<'_>>) -> Vec<Request<'_>> {
    let mut queued = Vec::with_capacity(requests.len());
    for mut request in requests {
        // The first poll queues the request. No reply can have arrived yet, so a result means that encoding has failed.
        if let Some(failure) = request.as_mut().now_or_never() {
            // The server never sees a statement that cannot be encoded. The rest, which may include `COMMIT`, must not
            // be sent, or the transaction would commit without it.
            queued.push(future::ready(failure).boxed());
            break;
        }
        queued.push(request);
    }
    queued
}

async fn prepare(
    client: &tokio_postgres::Client,
    sql: String,
    types: Vec<Type>,
) -> Result<Reply, tokio_postgres::Error> {
    let statement = client.prepare_typed(&sql, &types).await?;
    Ok(Reply::Prepared { sql, statement })
}

async fn execute_text(client: &tokio_postgres::Client, sql: String) -> Result<Reply, tokio_postgres::Error> {
    client.batch_execute(&sql).await?;
    Ok(Reply::Executed(Output::default()))
}

async fn execute_prepared(
    client: &tokio_postgres::Client,
    statement: Statement,
    parameters: Parameters<'_>,
) -> Result<Reply, tokio_postgres::Error> {
    read_output(client.query_raw(&statement, parameters.into_values()).await?).await
}

async fn execute_unnamed(
    client: &tokio_postgres::Client,
    sql: String,
    parameters: Parameters<'_>,
) -> Result<Reply, tokio_postgres::Error> {
    let types = parameters.types();
    let typed: Vec<_> = parameters.into_values().into_iter().zip(types).collect();
    read_output(client.query_typed_raw(&sql, typed).await?).await
}

async fn read_output(stream: RowStream) -> Result<Reply, tokio_postgres::Error> {
    let mut stream = pin!(stream);
    let mut rows = Vec::new();
    while let Some(row) = stream.try_next().await? {
        rows.push(Row::Postgres(PostgresRow(row)));
    }
    Ok(Reply::Executed(Output { rows, affected: stream.rows_affected().unwrap_or(0) }))
}
