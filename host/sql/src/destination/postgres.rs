//! The [`Driver`] for a SQL destination on PostgreSQL: it executes a flow's statement, maintains the receipts, and
//! classifies the server's errors.
//!
//! It uses tokio-postgres, and logs in with the same code as the store. No setting or prepared statement outlives a
//! transaction. A transaction pooler can therefore be in between, and a parameter always has the current type of its
//! column.
//!
//! The table of receipts also has a permanent *mark* for each destination, whose absence shows that the table has been
//! emptied. The server is not trusted, so a `Meter` bounds the bytes that it may send.

mod preparation;
mod receipts;

use std::pin::pin;

use forebay_core::model::sql::ValueType;
use forebay_core::model::time::Timestamp;
use futures_util::future::{maybe_done, try_join};
use futures_util::{FutureExt as _, TryStreamExt as _};
use tokio_postgres::error::DbError;
use tokio_postgres::types::{FromSql as _, Type};
use tokio_postgres::{CancelToken, Client, RowStream, SimpleQueryMessage};

use self::preparation::TypeCache;
use super::postgres_types::{Parameter, Raw, is_array, value_type};
use super::refusal::{RAISED, by_server, problem};
use super::statement::TENANT;
use super::values::Row;
use super::{Call, CallError, Driver, Family, Mode, Output, ReceiptId, ReceiptProblem, Statement, StoredReceipt};
use crate::SqlError;
use crate::meter::Meter;
use crate::postgres::Login;
use crate::postgres::connection::PolledConnection;

/// An array has at most this many bytes for each byte of its JSON. The items of a `bigint[]` can come closest.
const ARRAY_BYTES_PER_JSON_BYTE: usize = 6;

pub(super) struct Postgres {
    client: Client,
    connection: PolledConnection,
    login: Login,
    meter: Meter,
    types: TypeCache,
}

/// Stops a session's statement with a cancel request, on a connection of its own.
pub(super) struct Interrupter {
    login: Login,
    token: CancelToken,
}

impl Interrupter {
    pub(super) async fn send(&self) -> Result<(), SqlError> {
        self.login.cancel(&self.token).await
    }
}

impl Postgres {
    pub(super) async fn connect(mut login: Login, meter: Meter) -> Result<Self, SqlError> {
        login.meter = Some(meter.clone());
        let session = login.connect().await?;
        let connection = PolledConnection::new(session.connection, session.process_id);
        Ok(Self { client: session.client, connection, login, meter, types: TypeCache::default() })
    }

    pub(super) async fn is_read_only(&mut self) -> Result<bool, SqlError> {
        let rows = self.connection.drive(self.client.query_typed("SELECT 1 WHERE pg_is_in_recovery()", &[])).await?;
        Ok(!rows.is_empty())
    }
}

impl Driver for Postgres {
    type Prepared = tokio_postgres::Statement;

    const FAMILY: Family = Family::Postgres;

    async fn script(&mut self, sql: &str) -> Result<(), CallError> {
        Ok(self.connection.run_until(self.client.batch_execute(sql)).await?)
    }

    async fn select(&mut self, sql: &str) -> Result<Vec<Vec<String>>, CallError> {
        let mut rows = Vec::new();
        for message in self.connection.run_until(self.client.simple_query(sql)).await? {
            if let SimpleQueryMessage::Row(row) = message {
                let values = (0..row.len()).map(|index| Ok(row.try_get(index)?.unwrap_or_default().to_owned()));
                rows.push(values.collect::<Result<_, CallError>>()?);
            }
        }
        Ok(rows)
    }

    async fn begin(&mut self, call: &Call<'_>) -> Result<(), CallError> {
        let access = if matches!(call.mode, Mode::Read) { "READ ONLY" } else { "" };
        let millis = call.timeout.as_millis();
        // Nobody reads notices, and those of a trigger would count against the result.
        let script = format!(
            "BEGIN {access}; SET LOCAL statement_timeout = {millis}; SET LOCAL client_min_messages = warning; \
             SET LOCAL idle_in_transaction_session_timeout = {millis}; SET LOCAL TIME ZONE 'UTC'; \
             SHOW synchronous_commit"
        );
        for message in self.connection.run_until(self.client.simple_query(&script)).await? {
            // With `off`, a crash of the server could undo a write whose step has ended. A stricter level than `on` is
            // kept. `set_config` could do that without a second request, but some databases revoke it.
            if let SimpleQueryMessage::Row(row) = message
                && row.try_get(0)? == Some("off")
            {
                self.script("SET LOCAL synchronous_commit = on").await?;
            }
        }
        Ok(())
    }

    fn receipts_table(&self) -> String {
        receipts::TABLE.to_owned()
    }

    async fn create_receipts(&mut self) -> Result<(), CallError> {
        self.script(receipts::CREATE).await
    }

    fn insert_mark(&self, hex: &str) -> String {
        receipts::insert_mark(hex)
    }

    async fn lock_receipts(
        &mut self,
        ids: &[ReceiptId],
        expire_at: Timestamp,
        marks: &[ReceiptId],
    ) -> Result<Vec<StoredReceipt>, CallError> {
        let ids = Vec::from_iter(ids.iter().map(<[u8; 32]>::as_slice));
        let expire_at = expire_at.as_millis();
        let marks = Vec::from_iter(marks.iter().map(<[u8; 32]>::as_slice));
        let values = [(&ids as _, Type::BYTEA_ARRAY), (&expire_at as _, Type::INT8), (&marks as _, Type::BYTEA_ARRAY)];
        let mut stored = Vec::new();
        for row in self.connection.run_until(self.client.query_typed(receipts::LOCK, &values)).await? {
            stored.push(StoredReceipt { id: row.try_get(0)?, key_count: row.try_get(1)?, result: row.try_get(2)? });
        }
        Ok(stored)
    }

    async fn exposure(&mut self) -> Result<Vec<ReceiptProblem>, CallError> {
        let mut roles = Vec::new();
        let mut publications = Vec::new();
        for row in self.select(&receipts::exposure()).await? {
            if let Ok([kind, name]) = <[String; 2]>::try_from(row) {
                let names = if kind == "role" { &mut roles } else { &mut publications };
                names.push(name);
            }
        }
        let mut problems = Vec::new();
        if !roles.is_empty() {
            problems.push(ReceiptProblem::Reachable(roles));
        }
        if !publications.is_empty() {
            problems.push(ReceiptProblem::Published(publications));
        }
        Ok(problems)
    }

    async fn check_transactional(&mut self, _: &Statement) -> Result<(), CallError> {
        Ok(())
    }

    async fn prepare(&mut self, statement: &Statement) -> Result<Self::Prepared, CallError> {
        let prepared = self.prepare_alone(&statement.sql).await?;
        match prepared.columns().iter().find(|column| !Raw::accepts(column.type_())) {
            Some(column) => Err(CallError::unreadable(column.name(), column.type_().name())),
            None => Ok(prepared),
        }
    }

    fn parameter_type(statement: &Statement, prepared: &Self::Prepared, name: &str) -> Option<ValueType> {
        let index = statement.parameters.iter().position(|parameter| parameter == name)?;
        value_type(prepared.params().get(index)?)
    }

    async fn run(
        &mut self,
        statement: &Statement,
        prepared: &Self::Prepared,
        rows: &[&Row],
        budget: usize,
    ) -> Result<Vec<Output>, CallError> {
        // The budget is in bytes of JSON, and an array can take far more than that on the wire.
        let has_array = prepared.columns().iter().any(|column| is_array(column.type_()));
        self.meter.allow(if has_array { budget * ARRAY_BYTES_PER_JSON_BYTE } else { budget });
        self.connection.run_until(run_pipeline(&self.client, statement, prepared, rows, budget)).await
    }

    async fn end(&mut self) -> bool {
        // If prepared statements may be left on the server, the transaction stays open. A pooler then discards the
        // server's connection when the client leaves, and those statements with it.
        let request = if self.types.has_residue { "" } else { "ROLLBACK" };
        // The server answers in order, so any answer to this means that the earlier statements have ended.
        match self.connection.run_until(self.client.batch_execute(request)).await {
            Ok(()) => true,
            Err(error) => error.as_db_error().is_some(),
        }
    }

    fn interrupter(&self) -> super::Interrupter {
        let interrupter = Interrupter { login: self.login.clone(), token: self.client.cancel_token() };
        super::Interrupter::Postgres(Box::new(interrupter))
    }

    async fn commit(&mut self, stored: &[StoredReceipt]) -> Result<(), CallError> {
        if stored.is_empty() {
            return self.script("COMMIT").await;
        }
        let ids = Vec::from_iter(stored.iter().map(|receipt| receipt.id.as_slice()));
        let counts = Vec::from_iter(stored.iter().map(|receipt| receipt.key_count));
        let results = Vec::from_iter(stored.iter().map(|receipt| receipt.result.as_deref()));
        let values =
            [(&ids as _, Type::BYTEA_ARRAY), (&counts as _, Type::INT8_ARRAY), (&results as _, Type::BYTEA_ARRAY)];
        // The two share a round trip. If the first fails, the server turns the second into a rollback.
        let both =
            try_join(self.client.query_typed(receipts::SET_RESULTS, &values), self.client.batch_execute("COMMIT"));
        self.connection.run_until(both).await?;
        Ok(())
    }

    async fn purge(&mut self, now: Timestamp) -> Result<u64, CallError> {
        let mut purged = 0;
        for message in self.connection.run_until(self.client.simple_query(&receipts::purge(now.as_millis()))).await? {
            if let SimpleQueryMessage::CommandComplete(count) = message {
                purged = count.max(purged);
            }
        }
        Ok(purged)
    }
}

/// Executes all rows in one round trip.
async fn run_pipeline(
    client: &Client,
    statement: &Statement,
    prepared: &tokio_postgres::Statement,
    rows: &[&Row],
    mut budget: usize,
) -> Result<Vec<Output>, CallError> {
    let mut requests = Vec::new();
    for row in rows {
        let mut values = Vec::new();
        for (name, kind) in statement.parameters.iter().zip(prepared.params()) {
            // The host binds the tenant's name to `:tenant`. It must be the exact spelling of its value and is never
            // coerced, because the tenants `7` and `07` would otherwise match each other's rows.
            row.check_tenant(name, value_type(kind))?;
            let convert = if name == TENANT { Parameter::tenant } else { Parameter::new };
            values.push(row.bind(name, |json| convert(json, kind))?);
        }
        requests.push(Box::pin(maybe_done(client.query_raw(prepared, values))));
    }
    // tokio-postgres queues a request when it is first polled. The replies must be read in the same order.
    for request in &mut requests {
        request.now_or_never();
    }
    let mut outputs = Vec::new();
    for (row, mut request) in rows.iter().zip(requests) {
        request.as_mut().await;
        let output = match request.as_mut().take_output().expect("the request has completed") {
            Ok(stream) => read_output(stream, &mut budget).await,
            Err(error) => Err(classify(error, Some(Bindings { statement, types: prepared.params(), row }))),
        };
        outputs.push(output.map_err(|error| error.in_row(row.index))?);
    }
    Ok(outputs)
}

async fn read_output(stream: RowStream, budget: &mut usize) -> Result<Output, CallError> {
    let mut stream = pin!(stream);
    let mut output = Output::default();
    while let Some(row) = stream.try_next().await? {
        let bytes_max = *budget;
        let columns = row.columns().iter().enumerate().map(|(index, column)| {
            let json =
                row.try_get::<_, Raw<'_>>(index).ok().and_then(|raw| raw.to_json(column.type_(), bytes_max).ok());
            Ok((column.name(), json.ok_or_else(|| CallError::unreadable_value(column.name()))?))
        });
        output.push(columns, budget)?;
    }
    output.count = stream.rows_affected().unwrap_or(0);
    Ok(output)
}

/// The parameters of an execution that has failed before it began, which is when the server converts them.
#[derive(Clone, Copy)]
struct Bindings<'a> {
    statement: &'a Statement,
    types: &'a [Type],
    row: &'a Row,
}

impl Bindings<'_> {
    /// Describes the parameter whose text the server could not parse, if that is the error.
    fn unparsed(self, reported: &DbError) -> Option<String> {
        let (_, rest) = reported.where_()?.rsplit_once("unnamed portal parameter $")?;
        let index = rest.split(' ').next()?.parse::<usize>().ok()?.checked_sub(1)?;
        Some(format!("`:{}` of the type {:.64}", self.statement.parameters.get(index)?, self.types.get(index)?.name()))
    }

    /// Describes the parameters that exceed the length in "value too long for type character varying(12)". The server
    /// names neither a parameter nor a column.
    fn too_long(self, reported: &DbError) -> Option<String> {
        let length = reported.message().strip_prefix("value too long for type ")?.strip_suffix(')')?;
        let length: usize = length.rsplit_once('(')?.1.parse().ok()?;
        let names = self.row.longer_than(length).into_iter().filter(|name| *name != TENANT);
        let names = Vec::from_iter(names.map(|name| format!("`:{name}`")));
        (!names.is_empty()).then(|| format!("{} with over {length} characters", names.join(" or ")))
    }
}

impl From<tokio_postgres::Error> for CallError {
    fn from(error: tokio_postgres::Error) -> Self {
        classify(error, None)
    }
}

/// Classifies an error by its SQLSTATE (<https://www.postgresql.org/docs/current/errcodes-appendix.html>).
///
/// `Conflict` and `Disconnected` are retried, `Misconfigured` waits for an operator, and `by_server` returns a refusal
/// of the values, which goes to the flow.
fn classify(error: tokio_postgres::Error, bindings: Option<Bindings<'_>>) -> CallError {
    let Some(reported) = error.as_db_error() else { return CallError::Disconnected(error.into()) };
    let code = reported.code().code();
    let unparsed = bindings.and_then(|bindings| bindings.unparsed(reported));
    let is_about_value = unparsed.is_some()
        // A function such as `to_tsquery` cannot parse a value, or a row violates a policy of row-level security.
        || code == "42601"
        || reported.routine() == Some("ExecWithCheckOptions");
    match code.get(..2).unwrap_or_default() {
        // The outcome of the statement is unknown.
        _ if code == "40003" => CallError::Disconnected(error.into()),
        "40" => CallError::Conflict(code.to_owned()),
        // A lock was not available, or the statement has timed out.
        _ if matches!(code, "55P03" | "57014") => CallError::Conflict(code.to_owned()),
        // A trigger can raise any code, and put a value into any field.
        _ if matches!(reported.routine(), Some("exec_stmt_raise" | "exec_stmt_assert")) => {
            by_server(code, RAISED, &[], reported.message())
        }
        // These are faults of the connection, the session's state or the server, and not of the statement.
        "08" | "25" | "26" | "53" | "57" | "58" => CallError::Disconnected(error.into()),
        // An extension's type, such as a geometry, reports a wrong value as an internal error.
        "XX" if !is_about_value => CallError::Disconnected(error.into()),
        // The statement does not fit the schema, or the role lacks a privilege.
        "0A" | "3F" | "42" | "55" if !is_about_value => {
            CallError::Misconfigured(format!("{} (error {code})", reported.message()))
        }
        _ => {
            let mut subjects = Vec::from_iter(unparsed.or_else(|| bindings?.too_long(reported)));
            for (kind, name) in
                [("constraint", reported.constraint()), ("column", reported.column()), ("table", reported.table())]
            {
                subjects.extend(name.map(|name| format!("{kind} `{name:.64}`")));
            }
            // The detail is left out, because it can quote another tenant's row.
            by_server(code, problem(code), &subjects, reported.message())
        }
    }
}
