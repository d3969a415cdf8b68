//! A PostgreSQL client that pipelines prepared statements, which sqlx cannot do.
//!
//! A request is a `Bind` and an `Execute` for each statement, followed by one `Sync`. The server skips everything
//! between an error and that `Sync`, and answers with one write. A statement is parsed in the request that first uses
//! it, so preparing costs no round trip. `postgres-protocol` supplies the messages and SCRAM, and rustls TLS.
//!
//! A client must be dropped after a cancelled request, or an error of the class [`Class::Disconnected`].

mod login;
pub(crate) mod parameters;
mod stream;
pub(crate) mod tls;
pub(crate) mod types;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;

pub(crate) use self::login::Login;
use self::stream::{Stream, unexpected_message};
use self::types::{Column, Parameters, PostgresRow};
use crate::columns;
use crate::error::{Class, SqlError};
use crate::request::{Command, Output, Response};
use crate::row::Row;

/// Number of prepared statements at which a connection closes them all. Only searches, whose text depends on their
/// filters, can get there.
pub const STATEMENTS_MAX: usize = 256;

/// Marks a `Describe` or a `Close` as referring to a statement, and not to a portal.
const STATEMENT: u8 = b'S';

/// A pooler invents the process ID that it reports at login, and one that tracks prepared statements renames them.
/// Without a pooler, the server is also told to send TCP keepalives, so that it ends the session of a lost host.
const PROBE: &str = "
    SELECT count(*) AS named, CASE WHEN pg_backend_pid() = $1::int8 THEN num_nulls(
        set_config('tcp_keepalives_idle', '5', false),
        set_config('tcp_keepalives_interval', '5', false),
        set_config('tcp_keepalives_count', '3', false)) END IS NOT NULL AS is_direct
    FROM pg_prepared_statements WHERE name = 'probe'";

/// What is between a client and its server.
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
    stream: Stream,
    route: Route,
    /// The prepared statements, by their SQL.
    statements: HashMap<String, Arc<Statement>>,
    /// Names are never reused, because a pooler remembers even those whose `Parse` the server has skipped.
    names_used: u64,
    /// The statements to close with the next request.
    obsolete: Vec<Arc<Statement>>,
}

#[derive(Default)]
struct Statement {
    /// Empty if the statement is parsed for each execution.
    name: String,
    /// Set once the server has described the statement.
    columns: OnceLock<Arc<[Column]>>,
}

impl Client {
    pub(crate) async fn connect(login: &Login) -> Result<Self, SqlError> {
        let stream = login.connect().await?;
        let mut client =
            Self { stream, route: Route::Direct, statements: HashMap::new(), names_used: 0, obsolete: Vec::new() };
        client.route = client.find_route().await?;
        Ok(client)
    }

    async fn find_route(&mut self) -> Result<Route, SqlError> {
        let probe = Arc::new(Statement { name: "probe".to_owned(), ..Statement::default() });
        let mut parameters = Parameters::default();
        parameters.push(&mut String::new(), Cow::Owned(i64::from(self.stream.process_id).into()));
        let output = &mut self.stream.output;
        // A basic pooler may lend a session in which an earlier probe was interrupted.
        frontend::close(STATEMENT, &probe.name, output)?;
        probe.parse(PROBE, output)?;
        parameters.execute(&probe.name, output)?;
        frontend::close(STATEMENT, &probe.name, output)?;
        frontend::sync(output);
        let rows = self.response(&[probe]).await.into_rows()?;
        let (is_direct, named): (bool, i64) = rows.one(columns!(is_direct, named))?;
        Ok(match (is_direct, named) {
            (_, 0) => Route::TrackingPooler,
            (true, _) => Route::Direct,
            (false, _) => Route::BasicPooler,
        })
    }

    pub(crate) fn route(&self) -> Route {
        self.route
    }

    /// Executes a script that has no parameters, and discards its rows.
    pub(crate) async fn run_script(&mut self, sql: &str) -> Response {
        match frontend::query(sql, &mut self.stream.output) {
            Ok(()) => self.response(&[]).await,
            Err(error) => Response::failed(error.into()),
        }
    }

    /// Executes `commands` in one round trip. Outside a transaction, they form one.
    pub(crate) async fn run(&mut self, commands: &[Command<'_>]) -> Response {
        let statements = match self.encode(commands) {
            Ok(statements) => statements,
            Err(error) => return Response::failed(error.into()),
        };
        let response = self.response(&statements).await;
        if response.error.is_some() {
            let skipped = self.statements.extract_if(|_, statement| statement.columns.get().is_none());
            self.obsolete.extend(skipped.map(|(_, statement)| statement));
        }
        response
    }

    /// Queues the messages of a request, and returns the statement of each command.
    fn encode(&mut self, commands: &[Command<'_>]) -> std::io::Result<Vec<Arc<Statement>>> {
        let output = &mut self.stream.output;
        output.reserve(commands.iter().map(Command::encoded_size).sum());
        if self.statements.len() >= STATEMENTS_MAX {
            self.obsolete.extend(self.statements.drain().map(|(_, statement)| statement));
        }
        for statement in self.obsolete.drain(..) {
            frontend::close(STATEMENT, &statement.name, output)?;
        }
        let mut statements = Vec::with_capacity(commands.len());
        let mut sql = String::new();
        for command in commands {
            sql.clear();
            let parameters = command.bind(&mut sql);
            let statement = if let Some(prepared) = self.statements.get(&sql) {
                Arc::clone(prepared)
            } else if self.route == Route::BasicPooler || matches!(command, Command::Commit) {
                // `COMMIT` has no plan to keep, and as text it shows a proxy or a packet trace where transactions end.
                let unnamed = Statement::default();
                unnamed.parse(&sql, output)?;
                Arc::new(unnamed)
            } else {
                self.names_used += 1;
                let named = Arc::new(Statement { name: format!("s{}", self.names_used), ..Statement::default() });
                named.parse(&sql, output)?;
                self.statements.insert(sql.clone(), Arc::clone(&named));
                named
            };
            parameters.execute(&statement.name, output)?;
            statements.push(statement);
        }
        frontend::sync(output);
        Ok(statements)
    }

    /// Sends the queued messages, and reads the results of `statements` until the server is ready for more.
    async fn response(&mut self, statements: &[Arc<Statement>]) -> Response {
        let mut response = Response { outputs: Vec::with_capacity(statements.len()), error: None };
        if let Err(error) = self.read_results(statements, &mut response).await {
            response.error = Some(error);
        }
        self.stream.release_buffers();
        response
    }

    /// An `Err` means that the connection is unusable.
    async fn read_results(&mut self, statements: &[Arc<Statement>], response: &mut Response) -> Result<(), SqlError> {
        let mut rows = Vec::new();
        loop {
            match (self.stream.receive().await?, statements.get(response.outputs.len())) {
                (Message::RowDescription(body), Some(statement)) => _ = statement.columns.set(Column::list(&body)?),
                (Message::NoData, Some(statement)) => _ = statement.columns.set(Arc::default()),
                (Message::DataRow(body), Some(statement)) => {
                    let columns = statement.columns.get().ok_or_else(unexpected_message)?;
                    rows.push(Row::Postgres(PostgresRow::new(Arc::clone(columns), body)?));
                }
                (Message::CommandComplete(body), _) => {
                    let affected = body.tag()?.rsplit(' ').next().and_then(|count| count.parse().ok()).unwrap_or(0);
                    response.outputs.push(Output { rows: std::mem::take(&mut rows), affected });
                }
                (Message::ErrorResponse(body), _) => match stream::server_error(&body) {
                    error if error.class() == Class::Disconnected => return Err(error),
                    error => response.error = Some(error),
                },
                (Message::ReadyForQuery(_), _) => return Ok(()),
                (Message::RowDescription(_) | Message::DataRow(_), None)
                | (Message::ParseComplete | Message::ParameterDescription(_) | Message::BindComplete, _)
                | (Message::CloseComplete | Message::EmptyQueryResponse, _) => {}
                _ => return Err(unexpected_message()),
            }
        }
    }

    /// Waits for a notification of another session, and returns its payload. Can be cancelled.
    pub(crate) async fn notification(&mut self) -> Result<String, SqlError> {
        self.stream.notification().await
    }

    pub(crate) async fn close(mut self) -> Result<(), SqlError> {
        frontend::terminate(&mut self.stream.output);
        Ok(self.stream.shut_down().await?)
    }
}

impl Statement {
    /// The SQL casts each parameter, so no types are declared.
    fn parse(&self, sql: &str, output: &mut BytesMut) -> std::io::Result<()> {
        frontend::parse(&self.name, sql, [], output)?;
        frontend::describe(STATEMENT, &self.name, output)
    }
}
