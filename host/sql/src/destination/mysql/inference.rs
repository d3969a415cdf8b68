//! Asks a destination's MySQL or MariaDB server which string parameters of a statement it would convert to another
//! type, and whether it can write to a table without transactions. The first is asked once for each
//! statement and connection, and the second before every write.
//!
//! The conversion is silent, and takes `7-up`, `07` and `7e0` all for 7. The parameter `:tenant` is the tenant's name,
//! so this would let one tenant match another's rows. Such a parameter may therefore only have values of the type that
//! the server converts to, whatever type the operator has declared.
//!
//! MySQL reports the types when it prepares a statement. MariaDB does not, so we *probe* it: we replace a placeholder
//! with a geometry, which MariaDB refuses wherever it would convert a string, with an error that names the other type.

use forebay_core::model::sql::ValueType;

use super::connection::Connection;
use super::dry_run::dry_run;
use super::packets::Error;
use super::types::{self, Conversion};
use crate::destination::statement::TENANT;
use crate::destination::values::Bound;
use crate::destination::{CallError, Statement};

/// MariaDB's error for operands or assignments whose types do not fit together.
const ILLEGAL_TYPES: u16 = 4078;
/// The error for `EXPLAIN` of a view, if the account lacks `SHOW VIEW` or may not read the view's tables.
const VIEW_NOT_EXPLAINED: u16 = 1345;

/// For each placeholder that may be sent as a string, how the server would convert it, if that is known.
pub(super) type Conversions = Vec<Option<Conversion>>;

/// Returns the indexes of the placeholders that may be sent as arbitrary strings.
pub(super) fn string_placeholders(statement: &Statement) -> Vec<usize> {
    let is_string = |name: &str| name == TENANT || matches!(statement.types[name], ValueType::Text | ValueType::Uuid);
    (0..statement.parameters.len()).filter(|index| is_string(&statement.parameters[*index])).collect()
}

/// Has the server parse a statement, and returns its conversions. A transaction must be open.
pub(super) async fn infer(connection: &mut Connection, statement: &Statement) -> Result<Conversions, CallError> {
    let prepared = connection.prepare(&statement.sql).await?;
    connection.deallocate(prepared.id).await?;
    let strings = string_placeholders(statement);
    let mut conversions = vec![None; statement.parameters.len()];
    if !connection.is_mariadb {
        for index in strings {
            conversions[index] = prepared.parameters.get(index).and_then(types::conversion);
        }
    } else if !strings.is_empty() {
        // The planner calls functions that claim to be deterministic, and those could write.
        connection.query("SAVEPOINT forebay_probe").await?;
        // An error does not say which placeholder has caused it. Usually there is no error, so all are probed at once,
        // and one by one only if that fails.
        if probe(connection, statement, &strings).await?.is_some() {
            for index in strings {
                if let Some((ILLEGAL_TYPES, message)) = probe(connection, statement, &[index]).await? {
                    conversions[index] = named_type(&message);
                }
            }
        }
        connection.query("ROLLBACK TO SAVEPOINT forebay_probe").await?;
    }
    Ok(conversions)
}

/// Refuses a statement that writes to a table without transactions, which a rollback would leave changed.
///
/// To plan a statement, the server opens every table that it may write to, also through views, triggers and functions.
/// Their definitions then stay locked until the transaction ends. A rollback to a savepoint would release those locks,
/// but not once the transaction has locked a row, as a call has done with its receipt.
///
/// If the server does not plan the statement, its [dry run](dry_run) opens the same tables.
pub(super) async fn check_transactional(connection: &mut Connection, statement: &Statement) -> Result<(), CallError> {
    // The check relies on the server's report of what the transaction has opened, which not every server or proxy
    // gives.
    if !connection.tracks_transactions {
        return Ok(());
    }
    connection.query("SAVEPOINT forebay_probe").await?;
    let mut is_hidden = false;
    if let Some((number, _)) = probe(connection, statement, &[]).await? {
        let opened = connection.query(&dry_run(statement)).await.map(drop);
        // With any other objection to both forms, the statement itself fails, and says why.
        is_hidden = objection(opened)?.is_some() && number == VIEW_NOT_EXPLAINED;
    }
    connection.query("ROLLBACK TO SAVEPOINT forebay_probe").await?;
    if connection.has_unsafe_write {
        let problem = "it or a trigger writes to a table without transactions, such as a MyISAM table, so a retry would \
                       repeat the write: convert that table to InnoDB";
        return Err(CallError::Misconfigured(problem.to_owned()));
    }
    if is_hidden {
        let problem = "the host cannot check that the tables behind its views have transactions: grant SHOW VIEW on \
                       those views, and SELECT on their tables";
        return Err(CallError::Denied(problem.to_owned()));
    }
    Ok(())
}

/// Returns the number and the message of the server's objection to planning the statement, if it has one. Geometries
/// take the place of the `replaced` placeholders.
async fn probe(
    connection: &mut Connection,
    statement: &Statement,
    replaced: &[usize],
) -> Result<Option<(u16, String)>, CallError> {
    let mut sql = statement.sql.clone();
    for index in replaced.iter().rev() {
        let offset = statement.offsets[*index];
        sql.replace_range(offset..=offset, " POINT(0, 0) ");
    }
    let mut values = Vec::new();
    for (index, name) in statement.parameters.iter().enumerate() {
        if !replaced.contains(&index) {
            // `LIMIT` does not take null.
            values.push(if statement.types[name] == ValueType::Integer { Bound::Integer(1) } else { Bound::Null });
        }
    }
    objection(explain(connection, &sql, &values).await)
}

/// Returns the number and the message of the server's objection to a statement, or fails with any other error.
pub(super) fn objection(result: Result<(), Error>) -> Result<Option<(u16, String)>, CallError> {
    let (number, state, message) = match result {
        Ok(()) => return Ok(None),
        Err(Error::Server { number, state, message }) => (number, state, message),
        Err(error) => return Err(error.into()),
    };
    // After a lock timeout or in a read-only transaction, the server has not examined the statement. That must be an
    // error, or the caller would conclude, and even cache, that there is nothing to find.
    match CallError::from(Error::Server { number, state, message: message.clone() }) {
        error @ (CallError::Conflict(_) | CallError::Disconnected(_)) => Err(error),
        _ => Ok(Some((number, message))),
    }
}

async fn explain(connection: &mut Connection, sql: &str, values: &[Bound]) -> Result<(), Error> {
    // This checks comparisons, also through a view that the account may not explain.
    let id = connection.prepare(sql).await?.id;
    connection.deallocate(id).await?;
    // Assignments and subqueries are checked only when a statement is planned.
    let id = connection.prepare(&format!("EXPLAIN {sql}")).await?.id;
    let planned = match connection.execute_prepared(id, values).await {
        Ok(mut reply) => reply.collect().await.map(drop),
        Err(error) => Err(error),
    };
    if !matches!(planned, Err(Error::Connection(_))) {
        connection.deallocate(id).await?;
    }
    planned
}

/// Finds the type in a message such as "Illegal parameter data types int and point for operation '='". Its language
/// depends on the server's settings, but the names of types do not.
fn named_type(message: &str) -> Option<Conversion> {
    // What follows a backtick names a column.
    let types = message.split('`').next()?;
    types.split(|character: char| !character.is_ascii_alphanumeric()).find_map(|word| match word {
        "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "bit" => Some(Conversion::Known(ValueType::Integer)),
        "decimal" | "float" | "double" => Some(Conversion::Known(ValueType::Decimal)),
        "uuid" => Some(Conversion::Known(ValueType::Uuid)),
        "date" | "time" | "datetime" | "timestamp" | "year" => Some(Conversion::Temporal),
        _ => None,
    })
}
