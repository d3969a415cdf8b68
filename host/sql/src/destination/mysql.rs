//! The [`Driver`] for a SQL destination on the MySQL family: it executes a flow's statement, and maintains the
//! receipts.
//!
//! It has its own client, built on the packets of `mysql_common`, so that it can bound what the server sends.
//! The protocol has no pipelining, so each row of parameters takes a round trip.
//!
//! The table of receipts also has a permanent mark for each destination, whose absence shows that it has been emptied.
//! The parameter `:tenant` is the tenant's name, which the host binds so that a flow cannot act as another tenant.

mod connection;
mod derived;
mod dry_run;
mod errors;
mod inference;
mod login;
mod members;
mod packets;
mod syntax;
mod types;

use std::collections::HashMap;

use forebay_core::model::sql::ValueType;
use forebay_core::model::time::Timestamp;
use mysql_common::Value;
use mysql_common::value::convert::from_value_opt;

use self::connection::{Connection, Values};
use self::errors::check_warning;
use self::inference::Conversions;
pub(super) use self::login::Login;
use self::members::MemberCheck;
use self::packets::Error;
use self::types::{Conversion, check_range, column_name, to_json};
use super::coercion::{coerce, has_long_number};
use super::receipts::NAMES_LISTED_MAX;
use super::statement::TENANT;
use super::values::{Bound, Row, convert};
use super::{
    Call, CallError, Driver, Family, Mode, Output, PURGED_RECEIPTS_MAX, ReceiptId, ReceiptProblem, Statement,
    StoredReceipt,
};
use crate::SqlError;
use crate::meter::Meter;

/// Without the strict mode, the server would cut a value that does not fit. With the default isolation, two calls that
/// insert their receipts can deadlock on the gaps between them. A server's `sql_select_limit` would silently
/// leave out receipts and rows of results, and another `completion_type` would begin a transaction or disconnect at
/// each commit. TiDB, which alone executes the comment, plans lookups by key quickly only with the largest limit.
const SET_UP: &str = "
    SET NAMES utf8mb4 COLLATE utf8mb4_bin, time_zone = '+00:00',
        sql_select_limit = 9223372036854775807 /*T! , sql_select_limit = 18446744073709551615 */, completion_type = 0,
        sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'NO_ENGINE_SUBSTITUTION', 'STRICT_ALL_TABLES');
    SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED";

/// Selects a session by the ID that is appended. An account needs no privilege to see or kill its own sessions.
const SESSION: &str = "SELECT id, host FROM information_schema.processlist WHERE id =";

/// The receipts are in a database of their own, because privileges and schema tools usually cover a whole one. Its name
/// is that of the application's, cut to this many characters, with a suffix that fills the servers' limit of 64.
const DATABASE_NAME_CHARS_MAX: usize = 56;

const WITHOUT_LONG_NUMBERS: &str = "JSON without a number that MySQL would round: pass that number as a string";

pub(super) struct MySql {
    connection: Connection,
    interrupter: Interrupter,
    /// The name of the database that has the receipts.
    receipts_database: String,
    /// How the server converts each statement's string parameters, by the statement's text and the indexes of those
    /// parameters.
    conversions: HashMap<(String, Vec<usize>), Conversions>,
}

/// Stops a session's statement with `KILL QUERY`, on a connection of its own.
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
        connection.identify_server().await?;
        let session = match connection.query(&format!("{SESSION} CONNECTION_ID()")).await {
            Ok(mut rows) => rows.pop(),
            Err(Error::Server { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        connection.track_transactions().await?;
        let receipts_database = format!("{:.DATABASE_NAME_CHARS_MAX$}_forebay", login.database);
        let interrupter = Interrupter { login, session };
        Ok(Self { connection, interrupter, receipts_database, conversions: HashMap::new() })
    }

    fn quoted_receipts_database(&self) -> String {
        format!("`{}`", self.receipts_database.replace('`', "``"))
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
        // The connection may receive only a limited number of bytes. Every execution describes the columns again, which
        // takes some of those, so the allowance is renewed for each.
        self.connection.allow(*budget);
        let mut reply = self.connection.execute(&statement.sql, values).await?;
        let mut output = Output::default();
        while let Some(row) = reply.next().await? {
            let columns = reply.columns.iter().zip(&row).map(|(column, value)| {
                let name = column_name(column);
                Ok((name, to_json(column, value, statement.types.get(name).copied())?))
            });
            output.push(columns, budget)?;
            output.count += 1;
        }
        output.count = output.count.max(reply.affected_rows);
        let warnings = reply.warnings;
        // The strict mode does not apply to reads, or to a statement with `IGNORE`.
        if warnings > 0 {
            for warning in self.connection.query("SHOW WARNINGS").await? {
                check_warning(text(&warning, 0), text(&warning, 1).parse().unwrap_or(0), text(&warning, 2))?;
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

    const FAMILY: Family = Family::MySql;

    async fn script(&mut self, sql: &str) -> Result<(), CallError> {
        self.connection.query(sql).await?;
        Ok(())
    }

    async fn select(&mut self, sql: &str) -> Result<Vec<Vec<String>>, CallError> {
        let rows = self.connection.query(sql).await?;
        Ok(rows.iter().map(|row| (0..row.len()).map(|index| text(row, index).to_owned()).collect()).collect())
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

    fn receipts_table(&self) -> String {
        format!("{}.receipt", self.quoted_receipts_database())
    }

    async fn create_receipts(&mut self) -> Result<(), CallError> {
        let script = format!(
            "CREATE DATABASE IF NOT EXISTS {}; CREATE TABLE {} (
                 id BINARY(32) PRIMARY KEY, expire_at BIGINT, key_count BIGINT, result LONGBLOB, KEY receipt_expiry (expire_at)
             ) ENGINE = InnoDB",
            self.quoted_receipts_database(),
            self.receipts_table()
        );
        self.script(&script).await
    }

    fn insert_mark(&self, hex: &str) -> String {
        format!("INSERT INTO {} (id) VALUES (x'{hex}') ON DUPLICATE KEY UPDATE id = id", self.receipts_table())
    }

    async fn lock_receipts(
        &mut self,
        ids: &[ReceiptId],
        expire_at: Timestamp,
        marks: &[ReceiptId],
    ) -> Result<Vec<StoredReceipt>, CallError> {
        let table = self.receipts_table();
        if !ids.is_empty() {
            let insert = format!(
                "INSERT INTO {table} (id, expire_at) VALUES {} ON DUPLICATE KEY UPDATE id = id",
                vec!["(?, ?)"; ids.len()].join(", ")
            );
            let mut values = Vec::new();
            for id in ids {
                values.extend([Bound::Bytes(id.to_vec()), Bound::Integer(expire_at.as_millis().into())]);
            }
            // Inserting a receipt locks it. If it exists, the update changes nothing, but still takes the lock.
            self.execute(&insert, &values).await?;
            // A rollback would not remove a receipt from such a table, for example a MyISAM table.
            if self.connection.has_unsafe_write {
                return Err(CallError::Misconfigured(format!(
                    "the table {table} has no transactions: convert it to InnoDB"
                )));
            }
        }

        let select = format!(
            "SELECT id, key_count, result FROM {table} WHERE id IN ({})",
            vec!["?"; ids.len() + marks.len()].join(", ")
        );
        let values = Vec::from_iter(ids.iter().chain(marks).map(|id| Bound::Bytes(id.to_vec())));
        let mut stored = Vec::new();
        for row in self.execute(&select, &values).await? {
            let [Value::Bytes(id), key_count, result] = &row[..] else { return Err(Error::malformed().into()) };
            let key_count = from_value_opt(key_count.clone()).map_err(|_| Error::malformed())?;
            let result = from_value_opt(result.clone()).map_err(|_| Error::malformed())?;
            stored.push(StoredReceipt { id: id.clone(), key_count, result });
        }
        Ok(stored)
    }

    async fn exposure(&mut self) -> Result<Vec<ReceiptProblem>, CallError> {
        // These tables have the grants of other accounts only if the login may read the database `mysql`. An account
        // with global privileges is an administrator.
        let select = format!(
            "SELECT DISTINCT CAST(grantee AS CHAR) AS account FROM (
                 SELECT grantee FROM information_schema.schema_privileges WHERE CAST(? AS BINARY) LIKE CAST(table_schema AS BINARY)
                 UNION ALL SELECT grantee FROM information_schema.table_privileges WHERE CAST(table_schema AS BINARY) = ?
             ) AS granted
             WHERE REPLACE(CAST(grantee AS BINARY), CHAR(39), '') <> CAST(CURRENT_USER() AS BINARY)
             ORDER BY account LIMIT {NAMES_LISTED_MAX}"
        );
        let values = [(); 2].map(|()| Bound::Bytes(self.receipts_database.as_bytes().to_vec()));
        let accounts = Vec::from_iter(self.execute(&select, &values).await?.iter().map(|row| text(row, 0).to_owned()));
        Ok(if accounts.is_empty() { Vec::new() } else { vec![ReceiptProblem::Reachable(accounts)] })
    }

    async fn prepare(&mut self, statement: &Statement) -> Result<Conversions, CallError> {
        let key = (statement.sql.clone(), inference::string_placeholders(statement));
        if let Some(conversions) = self.conversions.get(&key) {
            return Ok(conversions.clone());
        }
        // MySQL silently converts a string where it expects a number or a time, and takes `7-up` for 7. This finds the
        // parameters to which that would happen, so that `bind` can refuse such values.
        let conversions = inference::infer(&mut self.connection, statement).await?;
        self.conversions.insert(key, conversions.clone());
        Ok(conversions)
    }

    async fn check_transactional(&mut self, statement: &Statement) -> Result<(), CallError> {
        inference::check_transactional(&mut self.connection, statement).await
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
        let mut members = MemberCheck::new(statement);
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
            members.check(&mut self.connection, row, &values).await?;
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

    async fn commit(&mut self, receipts: &[StoredReceipt]) -> Result<(), CallError> {
        if !receipts.is_empty() {
            let update = format!(
                "INSERT INTO {} (id, key_count, result) VALUES {} \
                 ON DUPLICATE KEY UPDATE key_count = VALUES(key_count), result = VALUES(result)",
                self.receipts_table(),
                vec!["(?, ?, ?)"; receipts.len()].join(", ")
            );
            let mut values = Vec::new();
            for StoredReceipt { id, key_count, result } in receipts {
                values.push(Bound::Bytes(id.clone()));
                values.push(key_count.map_or(Bound::Null, |count| Bound::Integer(count.into())));
                values.push(result.clone().map_or(Bound::Null, Bound::Bytes));
            }
            self.execute(&update, &values).await?;
        }
        self.script("COMMIT").await
    }

    async fn purge(&mut self, now: Timestamp) -> Result<u64, CallError> {
        let table = self.receipts_table();
        let values = [Bound::Integer(now.as_millis().into()), Bound::Integer(PURGED_RECEIPTS_MAX.into())];
        let mut purged = 0;
        // The expired receipt of a call is deleted. That of a business key, which has a `key_count`, only loses its
        // result, because the key must never be applied again.
        for change in [
            format!("DELETE FROM {table} WHERE key_count IS NULL"),
            format!("UPDATE {table} SET expire_at = NULL, result = NULL WHERE key_count IS NOT NULL"),
        ] {
            let sql = format!("{change} AND expire_at < LEAST(?, UNIX_TIMESTAMP() * 1000) ORDER BY expire_at LIMIT ?");
            let mut reply = self.connection.execute(&sql, &values).await?;
            reply.collect().await?;
            purged = reply.affected_rows.max(purged);
        }
        Ok(purged)
    }
}

/// Returns the value of a placeholder. It must fit the `declared` type, and any to which the server would convert it.
///
/// `check_tenant` affects only `:tenant`. It refuses a name that is not the canonical spelling of its value, because
/// the tenants `7` and `07` would otherwise match each other's rows.
fn bind(row: &Row, name: &str, declared: ValueType, conversion: Option<Conversion>) -> Result<Bound, CallError> {
    row.check_tenant(name, Some(declared))?;
    let value = row.bind(name, |json| {
        let value = if name == TENANT { convert(json, declared) } else { coerce(json, declared, Family::MySql) };
        check_range(value?, declared)
    })?;
    match (conversion, value) {
        // Only the server knows which spellings of a time are equal, so `:tenant` is checked as a value of an unknown
        // type, which refuses it.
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
    let Some(Value::Bytes(bytes)) = row.get(index) else { return "" };
    str::from_utf8(bytes).unwrap_or_default()
}
