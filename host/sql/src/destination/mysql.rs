//! A destination on the MySQL family. The protocol has no pipelining, so each row of a call takes a round trip.

mod connection;
mod errors;
mod inference;
mod login;
mod packets;
mod types;

use std::collections::HashMap;

use forebay_core::model::sql::ValueType;
use forebay_core::model::time::Timestamp;

use self::connection::{Connection, Values};
use self::errors::{TRUNCATED, names_number, not_a_number};
use self::inference::{Conversion, Conversions};
pub(super) use self::login::Login;
use self::packets::Error;
use self::types::check_range;
use super::coercion::{coerce, has_long_number};
use super::statement::TENANT;
use super::values::{Bound, Row, convert};
use super::{Call, CallError, Driver, Family, Mode, Output, PURGED_RECEIPTS_MAX, ReceiptId, Receipts, Statement};
use crate::SqlError;
use crate::meter::Meter;

/// Without the strict mode, the server would cut a value that does not fit. With the default isolation, two calls that
/// insert their receipts can deadlock on the gaps between them.
const SET_UP: &str = "
    SET NAMES utf8mb4 COLLATE utf8mb4_bin, time_zone = '+00:00',
        sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'NO_ENGINE_SUBSTITUTION', 'STRICT_ALL_TABLES');
    SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// An account needs no privilege to see or kill its own sessions.
const SESSION: &str = "SELECT id, host FROM information_schema.processlist WHERE id =";

const PURGE: &str =
    "DELETE FROM forebay_receipt WHERE expire_at < LEAST(?, UNIX_TIMESTAMP() * 1000) ORDER BY expire_at LIMIT ?";

const WITHOUT_LONG_NUMBERS: &str = "JSON without a number that MySQL would round: pass that number as a string";

pub(super) struct MySql {
    connection: Connection,
    interrupter: Interrupter,
    /// By the text of a statement and its string placeholders. They last as long as the connection.
    conversions: HashMap<(String, Vec<usize>), Conversions>,
}

#[derive(Clone)]
pub(super) struct Interrupter {
    login: Login,
    /// The session's ID and its client's address, as [`SESSION`] has them. A proxy may not reveal them.
    session: Option<Values>,
}

impl Interrupter {
    pub(super) async fn send(&self) -> Result<(), SqlError> {
        let Some(session) = &self.session else { return Ok(()) };
        let Ok(id) = text(session, 0).parse::<u64>() else { return Ok(()) };
        let mut connection = self.login.connect(Meter::new()).await?;
        // Behind a load balancer this can be another server, where the same ID belongs to somebody else.
        if connection.query(&format!("{SESSION} {id}")).await?.contains(session) {
            connection.query(&format!("KILL QUERY {id}")).await?;
        }
        Ok(connection.close().await?)
    }
}

impl MySql {
    pub(super) async fn connect(login: Login, meter: Meter) -> Result<Self, SqlError> {
        let mut connection = login.connect(meter).await?;
        connection.query(SET_UP).await?;
        let session = match connection.query(&format!("{SESSION} CONNECTION_ID()")).await {
            Ok(mut rows) => rows.pop(),
            Err(Error::Server { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        Ok(Self { connection, interrupter: Interrupter { login, session }, conversions: HashMap::new() })
    }

    pub(super) async fn is_read_only(&mut self) -> Result<bool, SqlError> {
        let sql = "SELECT 1 FROM DUAL WHERE CAST(@@read_only AS CHAR) NOT IN ('0', 'OFF')";
        Ok(!self.connection.query(sql).await?.is_empty())
    }

    async fn run_row(
        &mut self,
        statement: &Statement,
        values: &[Bound],
        budget: &mut usize,
    ) -> Result<Output, CallError> {
        // Every execution describes the columns again, so each has an allowance of its own.
        self.connection.allow(*budget);
        let mut reply = self.connection.execute(&statement.sql, values).await?;
        let mut output = Output::default();
        while let Some(row) = reply.next().await? {
            let columns = reply.columns.iter().zip(&row).map(|(column, raw)| {
                let declared = statement.types.get(&column.name).copied();
                Ok((column.name.as_str(), column.to_json(raw.as_deref(), declared)?))
            });
            output.push(columns, budget)?;
            output.count += 1;
        }
        output.count = output.count.max(reply.affected_rows);
        // The strict mode does not apply to reads, or to a statement with `IGNORE`.
        if reply.warnings > 0 {
            let warnings = self.connection.query("SHOW WARNINGS").await?;
            if warnings.iter().any(|row| text(row, 1).parse() == Ok(TRUNCATED) && names_number(text(row, 2))) {
                return Err(not_a_number());
            }
        }
        Ok(output)
    }

    /// Executes one of the host's own statements.
    async fn execute(&mut self, sql: &str, values: &[Bound]) -> Result<Vec<Values>, Error> {
        self.connection.execute(sql, values).await?.collect().await
    }
}

impl Driver for MySql {
    type Prepared = Conversions;

    const CREATE_RECEIPTS: &str = "
        CREATE TABLE forebay_receipt (
            id BINARY(32) PRIMARY KEY, expire_at BIGINT NOT NULL, result LONGBLOB, KEY forebay_receipt_expiry (expire_at)
        ) ENGINE = InnoDB";

    async fn script(&mut self, sql: &str) -> Result<(), CallError> {
        self.connection.query(sql).await?;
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
        let insert = format!(
            "INSERT INTO forebay_receipt (id, expire_at) VALUES {} \
             ON DUPLICATE KEY UPDATE expire_at = GREATEST(expire_at, VALUES(expire_at))",
            vec!["(?, ?)"; ids.len()].join(", ")
        );
        let mut values = Vec::new();
        for id in ids {
            values.extend([Bound::Bytes(id.to_vec()), Bound::Integer(expire_at.as_millis().into())]);
        }
        self.execute(&insert, &values).await?;

        let select = format!(
            "SELECT id, result FROM forebay_receipt WHERE result IS NOT NULL AND id IN ({})",
            vec!["?"; ids.len()].join(", ")
        );
        let values = Vec::from_iter(ids.iter().map(|id| Bound::Bytes(id.to_vec())));
        let mut receipts = Receipts::new();
        for row in self.execute(&select, &values).await? {
            let [Some(id), Some(result)] = &row[..] else { return Err(Error::malformed().into()) };
            receipts.insert(id.to_vec(), String::from_utf8(result.to_vec()).map_err(|_| Error::malformed())?);
        }
        Ok(receipts)
    }

    async fn prepare(&mut self, statement: &Statement) -> Result<Conversions, CallError> {
        let key = (statement.sql.clone(), inference::string_placeholders(statement));
        if let Some(conversions) = self.conversions.get(&key) {
            return Ok(conversions.clone());
        }
        let conversions = inference::infer(&mut self.connection, statement).await?;
        self.conversions.insert(key, conversions.clone());
        Ok(conversions)
    }

    fn parameter_type(statement: &Statement, _: &Conversions, name: &str) -> Option<ValueType> {
        statement.types.get(name).copied()
    }

    async fn run(
        &mut self,
        statement: &Statement,
        conversions: &Conversions,
        rows: &[&Row],
        mut budget: usize,
    ) -> Result<Vec<Output>, CallError> {
        let mut outputs = Vec::new();
        for row in rows {
            let mut values = Vec::new();
            for (name, conversion) in statement.parameters.iter().zip(conversions) {
                let declared = statement.types[name];
                // MariaDB keeps JSON as text, but MySQL would round such a number to a double.
                if declared == ValueType::Json && !self.connection.is_mariadb {
                    row.bind(name, |json| if has_long_number(json) { Err(WITHOUT_LONG_NUMBERS) } else { Ok(()) })?;
                }
                values.push(bind(row, name, declared, *conversion)?);
            }
            outputs.push(self.run_row(statement, &values, &mut budget).await.map_err(|error| error.in_row(row.index))?);
        }
        Ok(outputs)
    }

    async fn end(&mut self) -> bool {
        self.connection.close().await.is_ok()
    }

    fn interrupter(&self) -> super::Interrupter {
        super::Interrupter::MySql(Box::new(self.interrupter.clone()))
    }

    async fn commit(&mut self, receipts: &[(ReceiptId, String)]) -> Result<(), CallError> {
        if !receipts.is_empty() {
            let update = format!(
                "INSERT INTO forebay_receipt (id, expire_at, result) VALUES {} \
                 ON DUPLICATE KEY UPDATE result = VALUES(result)",
                vec!["(?, 0, ?)"; receipts.len()].join(", ")
            );
            let mut values = Vec::new();
            for (id, result) in receipts {
                values.extend([Bound::Bytes(id.to_vec()), Bound::Bytes(result.as_bytes().to_vec())]);
            }
            self.execute(&update, &values).await?;
        }
        self.script("COMMIT").await
    }

    async fn purge(&mut self, now: Timestamp) -> Result<u64, CallError> {
        let values = [Bound::Integer(now.as_millis().into()), Bound::Integer(PURGED_RECEIPTS_MAX.into())];
        let mut reply = self.connection.execute(PURGE, &values).await?;
        reply.collect().await?;
        Ok(reply.affected_rows)
    }
}

/// Returns the value of a placeholder. It must fit the `declared` type, and any to which the server would convert it.
fn bind(row: &Row, name: &str, declared: ValueType, conversion: Option<Conversion>) -> Result<Bound, CallError> {
    row.check_tenant(name, Some(declared))?;
    let value = row.bind(name, |json| {
        let value = if name == TENANT { convert(json, declared) } else { coerce(json, declared, Family::MySql) };
        check_range(value?, declared)
    })?;
    match (conversion, value) {
        (Some(Conversion::Temporal), value) => {
            row.check_tenant(name, None)?;
            Ok(value)
        }
        (Some(Conversion::Known(kind)), _) => {
            row.check_tenant(name, Some(kind))?;
            row.bind(name, |json| check_range(convert(json, kind)?, kind))
        }
        // The number 7 would equal the texts `7-up` and `07` in a column, whereas the text `7` equals only the number.
        (None, Bound::Integer(number)) if name == TENANT => Ok(Bound::Text(number.to_string())),
        (None, value) => Ok(value),
    }
}

/// Returns a value in a row of text, which is empty if it is missing.
fn text(row: &Values, index: usize) -> &str {
    row.get(index).and_then(|value| str::from_utf8(value.as_ref()?).ok()).unwrap_or_default()
}
