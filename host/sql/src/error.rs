//! [`SqlError`], the one error type for all database drivers.
//!
//! Each engine's error codes are mapped to a [`Class`], from which the store decides whether to retry, to reconnect or
//! to fail a request. A server's message may quote stored data, such as a duplicate key, which must not reach the logs.
//! Such an error carries a fixed replacement text, which is substituted once the failed statement is known.

use std::fmt;
use std::io;

use sqlx::mysql::MySqlDatabaseError;
use tokio_postgres::error::Severity;

/// Stands for a server's error that sqlx has discarded, together with its number.
const UNREADABLE: &str = "the server's error message is not UTF-8";

/// The kind of a failure, which decides how the store reacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// The transaction can be retried at once.
    Conflict,
    /// The data is rejected permanently.
    Unstorable,
    /// A stored value is one that Forebay never writes, which indicates corruption or a manual edit.
    Corrupt,
    /// A statement matched the wrong number of rows, and would do so again.
    RowCount,
    /// A table or column does not exist.
    MissingObject,
    /// A file does not exist.
    MissingFile,
    /// The user lacks a privilege, or the server is read-only.
    Forbidden,
    /// The server is not the primary, or no longer is.
    NotPrimary,
    /// The connection ended. A proxy may report this after the server has executed the request.
    Disconnected,
    /// The server is short of a resource, or cancelled the statement.
    Unavailable,
    /// No connection of the read pool became free in time.
    Busy,
    /// The database is corrupt, incompatible or misconfigured. The message tells the operator how to fix it.
    Unusable,
    /// Any other failure.
    Other,
}

/// A failure that a database has reported, or that Forebay has detected itself.
#[derive(Debug, Clone)]
pub struct SqlError(Box<Details>);

#[derive(Debug, Clone)]
struct Details {
    class: Class,
    code: Option<String>,
    message: String,
    /// What [`SqlError::redact`] says instead of the message. Empty if the message never quotes data.
    replacement: &'static str,
}

impl SqlError {
    /// Creates an error that Forebay has detected itself.
    pub fn new(class: Class, message: impl Into<String>) -> Self {
        Self(Box::new(Details { class, code: None, message: message.into(), replacement: "" }))
    }

    /// Creates an error of the class [`Class::Unusable`].
    pub(crate) fn unusable(message: impl Into<String>) -> Self {
        Self::new(Class::Unusable, message)
    }

    /// Creates an error that a database has reported. `replacement` is empty if `message` never quotes data.
    fn reported((class, replacement): (Class, &'static str), code: impl ToString, message: impl Into<String>) -> Self {
        Self(Box::new(Details { class, code: Some(code.to_string()), message: message.into(), replacement }))
    }

    /// Reclassifies an error that has ended its connection.
    pub(crate) fn into_disconnected(mut self) -> Self {
        self.0.class = Class::Disconnected;
        self
    }

    /// Creates an error from SQLite's extended result code and message.
    pub fn from_sqlite(code: i32, message: &str) -> Self {
        Self::reported((sqlite_class(code, message), ""), code, message)
    }

    /// Creates an error from the number and the message that a server of the MySQL family has sent.
    pub(crate) fn from_mysql(number: u16, message: &str) -> Self {
        Self::reported(mysql_class(number), number, message)
    }

    /// Returns the error of a query that should have returned a row.
    pub fn no_row() -> Self {
        Self::new(Class::Other, "a query that must return a row has returned none")
    }

    pub(crate) fn no_column(name: impl fmt::Display) -> Self {
        Self::new(Class::Other, format!("the result has no column `{name}`"))
    }

    pub(crate) fn busy() -> Self {
        Self::new(Class::Busy, "timed out while waiting for a connection")
    }

    pub(crate) fn closed() -> Self {
        Self::new(Class::Other, "the connection pool is closed")
    }

    /// Returns the kind of the failure.
    pub fn class(&self) -> Class {
        self.0.class
    }

    /// Returns the MySQL error number, the PostgreSQL SQLSTATE or the SQLite result code, if the database gave one.
    pub fn code(&self) -> Option<&str> {
        self.0.code.as_deref()
    }

    /// Returns the message without the code.
    pub(crate) fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns `true` if the transaction conflicted with another one and can be retried.
    pub fn is_conflict(&self) -> bool {
        self.class() == Class::Conflict
    }

    /// Returns `true` if a single request caused the error, because its data cannot be stored or it refers to a corrupt
    /// row. The store commits many requests together, and such an error need not fail the others.
    pub fn is_request_error(&self) -> bool {
        matches!(self.class(), Class::Unstorable | Class::Corrupt | Class::RowCount)
    }

    /// Returns `true` if the statement refers to a missing table or column.
    pub fn is_missing_object(&self) -> bool {
        self.class() == Class::MissingObject
    }

    /// Returns `true` if the user lacks a privilege or the server is read-only.
    pub fn is_forbidden(&self) -> bool {
        self.class() == Class::Forbidden
    }

    /// Returns `true` if the server has reported an error that could not be decoded. That happens when OceanBase quotes
    /// a duplicate binary key as raw bytes.
    pub(crate) fn is_unreadable(&self) -> bool {
        self.message() == UNREADABLE
    }

    /// Names the `statement` that failed, and keeps the server's message. The request must have contained no data.
    pub(crate) fn in_statement(mut self, statement: &str) -> Self {
        if !std::mem::take(&mut self.0.replacement).is_empty() {
            self.0.message = format!("{} in `{:.120}`", self.0.message, statement.trim());
        }
        self
    }

    /// Replaces a server's message that may quote data, and names the `statement` that failed.
    pub(crate) fn redact(mut self, statement: &str) -> Self {
        let replacement = std::mem::take(&mut self.0.replacement);
        if !replacement.is_empty() {
            self.0.message = format!("{replacement} in `{statement:.120}`");
        }
        self
    }
}

/// Returns the error for a stored value of this `kind` that cannot be decoded.
pub fn corrupt(kind: &'static str, found: impl fmt::Display) -> SqlError {
    SqlError::new(Class::Corrupt, format!("stored {kind} is malformed: {found}"))
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code() {
            Some(code) => write!(f, "error returned from database: {code}: {}", self.message()),
            None => f.write_str(self.message()),
        }
    }
}

impl std::error::Error for SqlError {}

impl From<io::Error> for SqlError {
    fn from(error: io::Error) -> Self {
        let class = if error.kind() == io::ErrorKind::NotFound { Class::MissingFile } else { Class::Disconnected };
        Self::new(class, format!("error communicating with database: {error}"))
    }
}

impl From<sqlx::Error> for SqlError {
    fn from(error: sqlx::Error) -> Self {
        match error {
            sqlx::Error::Database(error) => match error.try_downcast_ref::<MySqlDatabaseError>() {
                Some(error) => Self::from_mysql(error.number(), error.message()),
                None => {
                    let code = error.code().and_then(|code| code.parse().ok());
                    Self::from_sqlite(code.unwrap_or(libsqlite3_sys::SQLITE_ERROR), error.message())
                }
            },
            sqlx::Error::Io(error) => error.into(),
            // After the login, this module of sqlx decodes no other text. The connection stays usable.
            sqlx::Error::Protocol(reason) if reason.contains("utf-8") && reason.contains("sqlx_core::io::buf") => {
                Self::new(Class::Other, UNREADABLE)
            }
            sqlx::Error::Tls(_) | sqlx::Error::Protocol(_) => Self::new(Class::Disconnected, error.to_string()),
            sqlx::Error::Decode(_) | sqlx::Error::ColumnDecode { .. } => Self::new(Class::Corrupt, error.to_string()),
            sqlx::Error::ColumnNotFound(name) => Self::no_column(name),
            _ => Self::new(Class::Other, error.to_string()),
        }
    }
}

/// Drops the server's detail and context, which quote rows. The caller still has to redact the message.
impl From<tokio_postgres::Error> for SqlError {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(reported) = error.as_db_error() else {
            let message = match std::error::Error::source(&error) {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            };
            return Self::new(Class::Disconnected, message);
        };
        // Only the parsed severity is never translated, but a pooler may omit it.
        let is_fatal = match reported.parsed_severity() {
            Some(severity) => severity != Severity::Error,
            None => reported.severity() != "ERROR",
        };
        // A migration has changed the type of a statement's result. A new connection prepares it again.
        let is_outdated = reported.routine() == Some("RevalidateCachedQuery");
        let state = reported.code().code();
        let class = if is_fatal || is_outdated { (Class::Disconnected, "") } else { postgres_class(state) };
        Self::reported(class, state, reported.message())
    }
}

/// Returns the class of a MySQL error, and a replacement for its message.
fn mysql_class(number: u16) -> (Class, &'static str) {
    match number {
        1020 | 6235 | 8002 | 8005 | 8022 | 9007 => (Class::Conflict, "write conflict"),
        // A duplicate key means that a concurrent transaction has inserted the row first. A retry finds that row.
        1062 => (Class::Conflict, "duplicate key"),
        1205 | 3572 => (Class::Conflict, "lock wait timeout"),
        1213 => (Class::Conflict, "deadlock"),
        3101 => (Class::Conflict, "conflict with another node"),
        8027 | 8028 => (Class::Conflict, "concurrent schema change"),
        9001..=9005 => (Class::Conflict, "TiKV or PD is busy or electing a leader"),
        1048 | 1264 | 1366 | 1690 => (Class::Unstorable, "invalid value"),
        1118 | 1153 | 1301 | 1406 | 8004 | 8025 => (Class::Unstorable, "value, row or transaction too large"),
        1054 | 1146 => (Class::MissingObject, ""),
        1044 | 1142 | 1143 | 1290 | 1792 | 1836 | 8121 => (Class::Forbidden, ""),
        1053 | 1152 | 1158..=1161 | 1927 | 2000..=2999 | 4031 => (Class::Disconnected, ""),
        1021 | 1030 | 1037 | 1041 | 1047 | 1114 | 1197 | 1317 | 1665 | 1969 | 3024 => (Class::Unavailable, ""),
        // OceanBase has timed out, run out of memory or ended the transaction. None is a conflict, because a commit that
        // reports one of them may have happened.
        4012 | 4013 | 6002 => (Class::Unavailable, "timeout, lack of memory or aborted transaction"),
        // TiDB. Unlike after a conflict, an immediate retry would only add load, or could repeat a commit.
        8175 | 8176 => (Class::Unavailable, "lack of memory"),
        8251..=8254 => (Class::Unavailable, "refused by the resource group"),
        8229 | 9006 => (Class::Unavailable, "the transaction has been open for too long"),
        8120 | 9008 | 9010..=9013 => (Class::Unavailable, "TiKV, TiFlash or PD is overloaded or not ready"),
        // These name only a system variable and its value.
        1193 | 1229 | 1231 | 1232 | 1238 | 1621 => (Class::Other, ""),
        _ => (Class::Other, "statement failed"),
    }
}

/// Returns the class of a SQLSTATE, and a replacement for its message.
fn postgres_class(state: &str) -> (Class, &'static str) {
    match (state, state.get(..2).unwrap_or_default()) {
        ("40001", _) => (Class::Conflict, "write conflict"),
        ("23505", _) => (Class::Conflict, "duplicate key"),
        ("55P03", _) => (Class::Conflict, "lock wait timeout"),
        ("40P01", _) => (Class::Conflict, "deadlock"),
        (_, "22" | "23") => (Class::Unstorable, "invalid value"),
        (_, "54") => (Class::Unstorable, "value or row too large"),
        ("42703" | "42P01", _) => (Class::MissingObject, ""),
        ("42501" | "25006", _) => (Class::Forbidden, ""),
        // A pooler has stopped tracking prepared statements. A new connection finds that out.
        ("26000" | "42P05", _) => (Class::Disconnected, ""),
        (_, "08") => (Class::Disconnected, ""),
        (_, "53" | "57" | "58") => (Class::Unavailable, ""),
        // These name only columns, types and functions.
        ("42702" | "42803" | "42804" | "42883" | "0A000", _) => (Class::Other, ""),
        _ => (Class::Other, "statement failed"),
    }
}

fn sqlite_class(code: i32, message: &str) -> Class {
    // The low byte of an extended result code is the primary code.
    match code & 0xff {
        // Too big, constraint violation, type mismatch.
        18..=20 => Class::Unstorable,
        _ if ["no such table: ", "no such column: "].iter().any(|text| message.contains(text)) => Class::MissingObject,
        _ => Class::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oceanbase_timeout_is_not_retried_as_a_conflict() {
        assert_eq!(mysql_class(6235).0, Class::Conflict);
        for number in [4012, 4013, 6002] {
            assert_eq!(mysql_class(number).0, Class::Unavailable, "{number}");
        }
    }

    #[test]
    fn detected_error_is_not_attributed_to_the_database() {
        assert_eq!(
            SqlError::new(Class::Disconnected, "the primary has changed").to_string(),
            "the primary has changed"
        );
    }
}
