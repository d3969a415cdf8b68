//! Classifies database errors, and removes stored data from their messages.

use std::borrow::Cow;
use std::error::Error;

use sqlx::error::{DatabaseError, ErrorKind};
use sqlx::mysql::MySqlDatabaseError;

/// How the store reacts to an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// The transaction can be retried at once.
    Conflict,
    /// The data is rejected permanently.
    Unstorable,
    /// A table or column does not exist.
    MissingObject,
    /// The user lacks a privilege, or the server is read-only.
    Forbidden,
    /// The server is not the primary, or no longer is.
    NotPrimary,
    /// The connection ended. A proxy may report this after the server has executed the request.
    Disconnected,
    /// The server is short of a resource, or cancelled the statement.
    Unavailable,
    Other,
}

fn mysql_class(number: u16) -> (Class, &'static str) {
    match number {
        1020 | 8002 | 8022 | 9007 => (Class::Conflict, "write conflict"),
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
        _ => (Class::Other, "statement failed"),
    }
}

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

fn sqlite_class(code: Option<i32>, message: &str) -> Class {
    // The low byte of an extended result code is the primary code.
    match code.map(|code| code & 0xff) {
        // Too big, constraint violation, type mismatch.
        Some(18..=20) => Class::Unstorable,
        _ if ["no such table: ", "no such column: "].iter().any(|text| message.contains(text)) => Class::MissingObject,
        _ => Class::Other,
    }
}

/// Returns the class of `error` and a replacement for its message, which is empty if the message never quotes data.
fn classify(error: &dyn DatabaseError) -> (Class, &'static str) {
    if let Some(error) = error.try_downcast_ref::<Classified>() {
        (error.class, error.replacement)
    } else if let Some(error) = error.try_downcast_ref::<MySqlDatabaseError>() {
        mysql_class(error.number())
    } else {
        (sqlite_class(error.code().and_then(|code| code.parse().ok()), error.message()), "")
    }
}

pub(super) fn class(error: &sqlx::Error) -> Class {
    match error {
        sqlx::Error::Database(error) => classify(error.as_ref()).0,
        sqlx::Error::Io(_) | sqlx::Error::Tls(_) | sqlx::Error::Protocol(_) => Class::Disconnected,
        _ => Class::Other,
    }
}

/// Returns the MySQL error number, the PostgreSQL SQLSTATE or the SQLite result code.
pub(crate) fn code(error: &sqlx::Error) -> Option<String> {
    let error = error.as_database_error()?;
    match error.try_downcast_ref::<MySqlDatabaseError>() {
        Some(error) => Some(error.number().to_string()),
        None => error.code().map(Cow::into_owned),
    }
}

/// Returns `true` if the transaction conflicted with another one and can be retried.
pub(crate) fn is_conflict(error: &sqlx::Error) -> bool {
    class(error) == Class::Conflict
}

/// Returns `true` if the database permanently rejects the request's data.
pub(crate) fn is_unstorable(error: &sqlx::Error) -> bool {
    class(error) == Class::Unstorable
}

/// Returns `true` if a single request caused the error, because its data cannot be stored or it refers to a corrupt
/// row.
pub(crate) fn is_request_error(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Decode(_) | sqlx::Error::ColumnDecode { .. } | sqlx::Error::AnyDriverError(_) => true,
        _ => is_unstorable(error),
    }
}

/// Returns `true` if the statement refers to a missing table or column.
pub(crate) fn is_missing_object(error: &sqlx::Error) -> bool {
    class(error) == Class::MissingObject
}

/// Returns `true` if the user lacks a privilege or the server is read-only.
pub(crate) fn is_forbidden(error: &sqlx::Error) -> bool {
    class(error) == Class::Forbidden
}

/// Replaces a server message that may quote data, and names the `statement` that failed.
pub(super) fn redact(error: sqlx::Error, statement: &str) -> sqlx::Error {
    let (Some(original), Some(code)) = (error.as_database_error(), code(&error)) else { return error };
    let (class, replacement) = classify(original);
    let message = match replacement {
        "" => format!("{code}: {}", original.message()),
        _ => format!("{code}: {replacement} in `{statement:.120}`"),
    };
    Classified { class, code: Some(code), message, replacement: "" }.into()
}

/// Creates an error from PostgreSQL's SQLSTATE and message. It has yet to be [redacted](redact).
pub(super) fn from_postgres(state: String, message: String, ends_connection: bool) -> sqlx::Error {
    let (class, replacement) = if ends_connection { (Class::Disconnected, "") } else { postgres_class(&state) };
    Classified { class, code: Some(state), message, replacement }.into()
}

/// Creates an error from SQLite's extended result code and message, worded as sqlx words it.
pub(crate) fn from_sqlite(code: i32, message: &str) -> sqlx::Error {
    let class = sqlite_class(Some(code), message);
    let message = format!("(code: {code}) {message}");
    Classified { class, code: Some(code.to_string()), message, replacement: "" }.into()
}

/// Creates an error that the store detected itself.
pub(super) fn detected(class: Class, message: String) -> sqlx::Error {
    Classified { class, code: None, message, replacement: "" }.into()
}

/// Formats `error` without attributing to the database what the store detected itself.
pub(crate) fn describe(error: &sqlx::Error) -> String {
    match error.as_database_error().and_then(|error| error.try_downcast_ref::<Classified>()) {
        Some(Classified { code: None, message, .. }) => message.clone(),
        Some(_) | None => error.to_string(),
    }
}

/// An error whose class is known.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Classified {
    class: Class,
    code: Option<String>,
    message: String,
    /// Empty if the message is safe to log.
    replacement: &'static str,
}

impl DatabaseError for Classified {
    fn message(&self) -> &str {
        &self.message
    }

    fn code(&self) -> Option<Cow<'_, str>> {
        self.code.as_deref().map(Cow::Borrowed)
    }

    fn kind(&self) -> ErrorKind {
        ErrorKind::Other
    }

    fn as_error(&self) -> &(dyn Error + Send + Sync + 'static) {
        self
    }

    fn as_error_mut(&mut self) -> &mut (dyn Error + Send + Sync + 'static) {
        self
    }

    fn into_error(self: Box<Self>) -> Box<dyn Error + Send + Sync + 'static> {
        self
    }
}

/// A stored value that Forebay never writes, which indicates corruption or a manual edit.
#[derive(Debug, thiserror::Error)]
#[error("stored {kind} is malformed: {found}")]
struct CorruptValue {
    kind: &'static str,
    found: String,
}

pub(crate) fn corrupt(kind: &'static str, found: impl ToString) -> sqlx::Error {
    sqlx::Error::Decode(Box::new(CorruptValue { kind, found: found.to_string() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreError;

    #[test]
    fn detected_error_is_not_attributed_to_the_database() {
        let error = StoreError::from(detected(Class::Disconnected, "the primary has changed".to_owned()));
        assert_eq!(error.to_string(), "the store is not available: the primary has changed");
    }
}
