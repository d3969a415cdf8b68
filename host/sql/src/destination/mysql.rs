//! A destination on the MySQL family. The protocol has no pipelining, so each row of a call takes a round trip.

use data_encoding::BASE64;
use forebay_core::model::sql::ValueType;
use forebay_core::model::time::Timestamp;
use futures_util::TryStreamExt as _;
use serde_json::value::RawValue;
use sqlx::mysql::{MySqlArguments, MySqlColumn, MySqlConnectOptions, MySqlConnection, MySqlDatabaseError, MySqlRow};
use sqlx::{
    AssertSqlSafe, Column as _, ConnectOptions as _, Connection as _, Either, Executor as _, QueryBuilder, Row as _,
    SqlSafeStr as _, Type, TypeInfo as _,
};

use super::values::{Bound, Row, convert, decimal_digits, float_json, quote};
use super::{Call, CallError, Driver, Mode, Output, PURGED_RECEIPTS_MAX, ReceiptId, Receipts, Statement};
use crate::SqlError;

/// Without the strict mode, the server would cut a value that does not fit. With the default isolation, two calls that
/// insert their receipts can deadlock on the gaps between them.
const SET_UP: &str = "
    SET SESSION sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'STRICT_ALL_TABLES');
    SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// An account needs no privilege to see or kill its own sessions.
const SESSIONS: &str = "SELECT id AS session_id, CONCAT(id, ' ', host) AS identity FROM information_schema.processlist";

const PURGE: &str =
    "DELETE FROM forebay_receipt WHERE expire_at < LEAST(?, UNIX_TIMESTAMP() * 1000) ORDER BY expire_at LIMIT ?";

type Query<'a> = sqlx::query::Query<'a, sqlx::MySql, MySqlArguments>;

pub(super) struct MySql {
    connection: MySqlConnection,
    interrupter: Interrupter,
}

#[derive(Clone)]
pub(super) struct Interrupter {
    options: MySqlConnectOptions,
    /// The session's ID and its client's address, as [`SESSIONS`] has them. A proxy may not reveal them.
    session: Option<String>,
}

impl Interrupter {
    pub(super) async fn send(&self) -> Result<(), SqlError> {
        let Some(session) = &self.session else { return Ok(()) };
        let mut connection = self.options.connect().await?;
        // Behind a load balancer this can be another server, where the same ID belongs to somebody else.
        for row in connection.fetch_all(SESSIONS).await? {
            if row.try_get_unchecked::<Option<&str>, _>("identity")? == Some(session) {
                let id: u64 = row.try_get_unchecked("session_id")?;
                connection.execute(AssertSqlSafe(format!("KILL QUERY {id}"))).await?;
            }
        }
        Ok(connection.close().await?)
    }
}

impl MySql {
    pub(super) async fn connect(options: MySqlConnectOptions) -> Result<Self, SqlError> {
        // sqlx would change the meaning of `||` from what the operator has tried the statement with.
        let options = options.pipes_as_concat(false);
        let mut connection = options.connect().await?;
        connection.execute(SET_UP).await?;
        let session = match connection.fetch_one(AssertSqlSafe(format!("{SESSIONS} WHERE id = CONNECTION_ID()"))).await
        {
            Ok(row) => row.try_get_unchecked("identity")?,
            Err(sqlx::Error::Database(_) | sqlx::Error::RowNotFound) => None,
            Err(error) => return Err(error.into()),
        };
        Ok(Self { connection, interrupter: Interrupter { options, session } })
    }

    pub(super) async fn is_read_only(&mut self) -> Result<bool, SqlError> {
        Ok(!self
            .connection
            .fetch_all("SELECT 1 FROM DUAL WHERE CAST(@@read_only AS CHAR) NOT IN ('0', 'OFF')")
            .await?
            .is_empty())
    }

    async fn run_row(&mut self, statement: &Statement, row: &Row, budget: &mut usize) -> Result<Output, CallError> {
        let mut query = sqlx::query(AssertSqlSafe(statement.sql.as_str()));
        for name in &statement.parameters {
            query = row.bind(name, |json| bind(query, json, statement.types[name]))?;
        }
        let mut output = Output::default();
        let mut results = self.connection.fetch_many(query);
        while let Some(result) = results.try_next().await? {
            match result {
                Either::Left(done) => output.count = done.rows_affected().max(output.rows.len() as u64),
                Either::Right(found) => {
                    let mut columns = Vec::new();
                    for column in found.columns() {
                        let Some(raw) = found.try_get_unchecked::<Option<&[u8]>, _>(column.ordinal())? else {
                            columns.push((column.name(), "null".to_owned()));
                            continue;
                        };
                        if raw.len() > *budget {
                            return Err(CallError::TooLarge);
                        }
                        let json = to_json(&found, column, raw, statement.types.get(column.name()).copied());
                        let unreadable = || CallError::unreadable(column.name(), column.type_info().name());
                        columns.push((column.name(), json.ok_or_else(unreadable)?));
                    }
                    output.push(columns, budget)?;
                }
            }
        }
        Ok(output)
    }
}

impl Driver for MySql {
    /// sqlx keeps the statement with the connection, and the operator declares the types.
    type Prepared = ();

    const CREATE_RECEIPTS: &str = "
        CREATE TABLE forebay_receipt (
            id BINARY(32) PRIMARY KEY, expire_at BIGINT NOT NULL, result LONGBLOB, KEY forebay_receipt_expiry (expire_at)
        ) ENGINE = InnoDB";

    async fn script(&mut self, sql: &str) -> Result<(), CallError> {
        self.connection.execute(AssertSqlSafe(sql)).await?;
        Ok(())
    }

    async fn begin(&mut self, call: &Call<'_>) -> Result<(), CallError> {
        let access = if matches!(call.mode, Mode::Read) { "READ ONLY" } else { "" };
        let millis = call.timeout.as_millis();
        let seconds = millis.div_ceil(1_000);
        // `wait_timeout` frees the locks of a host that has vanished. MariaDB reads only the first comment, and MySQL
        // only the second.
        self.script(&format!(
            "SET SESSION innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds}, wait_timeout = {seconds} + 30 \
             /*M!100102 , max_statement_time = {millis} / 1000 */ /*!50708 , max_execution_time = {millis} */; \
             START TRANSACTION {access}"
        ))
        .await
    }

    async fn lock_receipts(&mut self, ids: &[ReceiptId], expire_at: Timestamp) -> Result<Receipts, CallError> {
        let mut insert = QueryBuilder::new("INSERT INTO forebay_receipt (id, expire_at) ");
        insert.push_values(ids, |mut row, id| {
            row.push_bind(&id[..]).push_bind(expire_at.as_millis());
        });
        insert.push(" ON DUPLICATE KEY UPDATE expire_at = GREATEST(expire_at, VALUES(expire_at))");
        self.connection.execute(insert.build()).await?;

        let mut select =
            QueryBuilder::new("SELECT id, result FROM forebay_receipt WHERE result IS NOT NULL AND id IN ");
        select.push_tuples(ids, |mut row, id| {
            row.push_bind(&id[..]);
        });
        let mut receipts = Receipts::new();
        for row in self.connection.fetch_all(select.build()).await? {
            receipts.insert(row.try_get("id")?, row.try_get_unchecked("result")?);
        }
        Ok(receipts)
    }

    async fn prepare(&mut self, statement: &Statement) -> Result<(), CallError> {
        self.connection.prepare(AssertSqlSafe(statement.sql.as_str()).into_sql_str()).await?;
        Ok(())
    }

    fn parameter_type(statement: &Statement, (): &(), name: &str) -> Option<ValueType> {
        statement.types.get(name).copied()
    }

    async fn run(
        &mut self,
        statement: &Statement,
        (): &(),
        rows: &[&Row],
        mut budget: usize,
    ) -> Result<Vec<Output>, CallError> {
        let mut outputs = Vec::new();
        for row in rows {
            outputs.push(self.run_row(statement, row, &mut budget).await.map_err(|error| error.in_row(row.index))?);
        }
        Ok(outputs)
    }

    fn interrupter(&self) -> super::Interrupter {
        super::Interrupter::MySql(Box::new(self.interrupter.clone()))
    }

    async fn commit(&mut self, receipts: &[(ReceiptId, String)]) -> Result<(), CallError> {
        if !receipts.is_empty() {
            let mut update = QueryBuilder::new("INSERT INTO forebay_receipt (id, expire_at, result) ");
            update.push_values(receipts, |mut row, (id, result)| {
                row.push_bind(&id[..]).push("0").push_bind(result.as_bytes());
            });
            update.push(" ON DUPLICATE KEY UPDATE result = VALUES(result)");
            self.connection.execute(update.build()).await?;
        }
        self.script("COMMIT").await
    }

    async fn purge(&mut self, now: Timestamp) -> Result<u64, CallError> {
        Ok(self
            .connection
            .execute(sqlx::query(PURGE).bind(now.as_millis()).bind(PURGED_RECEIPTS_MAX))
            .await?
            .rows_affected())
    }
}

/// Adds a parameter to `query`, or returns what was expected instead of `json`.
fn bind<'a>(query: Query<'a>, json: &str, kind: ValueType) -> Result<Query<'a>, &'static str> {
    Ok(match convert(json, kind)? {
        Bound::Null => query.bind(None::<&str>),
        Bound::Text(text) if kind == ValueType::Decimal && !matches!(decimal_digits(&text), Some((..=35, ..=30))) => {
            return Err("a decimal with at most 35 digits before the point, and 30 after it");
        }
        // sqlx sets the session's time zone to UTC.
        Bound::Text(text) | Bound::Timestamp(text) => query.bind(text),
        Bound::Integer(number) => match i64::try_from(number) {
            Ok(signed) => query.bind(signed),
            Err(_) => query.bind(u64::try_from(number).map_err(|_| "an integer of at most 64 bits")?),
        },
        Bound::Float(number) => query.bind(number),
        Bound::Boolean(value) => query.bind(value),
        Bound::Bytes(bytes) => query.bind(bytes),
    })
}

/// Returns the JSON for a value of `row` whose bytes are `raw`. The protocol tells neither a boolean from a small
/// integer, nor MariaDB's JSON from text, so those have to be `declared`.
fn to_json(row: &MySqlRow, column: &MySqlColumn, raw: &[u8], declared: Option<ValueType>) -> Option<String> {
    let index = column.ordinal();
    let kind = column.type_info();
    let integer = if <u64 as Type<sqlx::MySql>>::compatible(kind) || kind.name() == "BIT" {
        Some(i128::from(row.try_get_unchecked::<u64, _>(index).ok()?))
    } else {
        row.try_get::<i64, _>(index).ok().map(i128::from)
    };
    Some(match (kind.name(), integer) {
        (_, Some(number @ 0..=1)) if declared == Some(ValueType::Boolean) => (number == 1).to_string(),
        (_, Some(number)) => number.to_string(),
        ("FLOAT", _) => float_json(row.try_get::<f32, _>(index).ok()?),
        ("DOUBLE", _) => float_json(row.try_get::<f64, _>(index).ok()?),
        ("DECIMAL", _) => quote(str::from_utf8(raw).ok()?),
        ("DATE", _) => quote(&date_time(raw)?.date().to_string()),
        ("DATETIME" | "TIMESTAMP", _) => quote(&format!("{}Z", date_time(raw)?)),
        (name, _) if name == "JSON" || declared == Some(ValueType::Json) => {
            serde_json::from_slice::<&RawValue>(raw).ok()?.to_string()
        }
        _ if <str as Type<sqlx::MySql>>::compatible(kind) => quote(str::from_utf8(raw).ok()?),
        _ if <[u8] as Type<sqlx::MySql>>::compatible(kind) => quote(&BASE64.encode(raw)),
        _ => return None,
    })
}

/// Decodes the binary form of a date or time, which starts with its length and omits the trailing parts that are zero.
fn date_time(raw: &[u8]) -> Option<jiff::civil::DateTime> {
    let mut padded = [0; 12];
    padded.get_mut(..raw.len())?.copy_from_slice(raw);
    let [_, year_low, year_high, month, day, hour, minute, second, micros @ ..] = padded;
    let [month, day, hour, minute, second] = [month, day, hour, minute, second].map(u8::cast_signed);
    let nanos = i32::from_le_bytes(micros).checked_mul(1_000)?;
    jiff::civil::DateTime::new(i16::from_le_bytes([year_low, year_high]), month, day, hour, minute, second, nanos).ok()
}

/// Classifies an error by its SQLSTATE, and by its number where that is the general `HY000`
/// (<https://dev.mysql.com/doc/mysql-errors/8.4/en/server-error-reference.html>).
impl From<sqlx::Error> for CallError {
    fn from(error: sqlx::Error) -> Self {
        let reported = error.as_database_error().and_then(|error| error.try_downcast_ref::<MySqlDatabaseError>());
        let Some(reported) = reported else { return Self::Disconnected(error.into()) };
        let number = reported.number();
        let state = reported.code().unwrap_or_default();
        match (number, state.get(..2).unwrap_or_default()) {
            // A lock's timeout, a changed snapshot, and a statement's timeout on MariaDB and on MySQL.
            (1205 | 1020 | 1969 | 3024, _) | (_, "40") => Self::Conflict(number.to_string()),
            // MySQL's CHECK.
            (3819, _) => Self::refused("23000", reported.message()),
            // A value that would be cut, or that is not of the column's type or character set, a wrong regular
            // expression, or a value that no partition takes.
            (1139 | 1210 | 1265 | 1267 | 1300 | 1366 | 1411 | 1525 | 1526 | 3685..=3697 | 3854 | 3988, _) => {
                Self::refused("22000", reported.message())
            }
            // A trigger's SIGNAL has the number 1644.
            (1644, _) | (_, "21" | "22" | "23" | "44" | "45") => Self::refused(state, reported.message()),
            // The message names the host's address (ACC-11).
            (1142 | 1143, _) => Self::Misconfigured(format!("the account lacks a privilege (error {number})")),
            // A column without a default has the number 1364.
            (1364, _) | (_, "0A" | "42") => Self::Misconfigured(format!("{} (error {number})", reported.message())),
            // The numbers are those of a server that has become read-only.
            (1290 | 1836, _) | (_, "08" | "25" | "28" | "70") => {
                Self::Disconnected(SqlError::from(error).redact("the statement"))
            }
            _ => Self::Other(number),
        }
    }
}
