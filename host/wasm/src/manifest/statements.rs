//! Validates the manifest's `[statements.DESTINATION.NAME]` tables, which declare the SQL that a pack's flows may run.
//!
//! A manifest does not know its database's dialect, so apart from a search for the host's parameters, the SQL is
//! parsed only when this version of the pack is activated.

use std::collections::BTreeMap;

use forebay_core::model::escape::is_control;
use forebay_core::model::pack::DeclaredDestination;
use forebay_core::model::sql::{StatementSpec, ValueType};
use forebay_toml_schema::Report;
use schemars::JsonSchema;
use serde::Deserialize;

/// Maximum number of statements for one destination.
const STATEMENTS_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 63;
const SQL_BYTES_MAX: usize = 16_384;

/// The statements by destination, and then by name.
pub(super) type RawStatements = BTreeMap<String, BTreeMap<String, RawStatement>>;

/// A statement that flows can call.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawStatement {
    /// One statement, with parameters such as `:id`. The host binds `:tenant` to the name of the run's tenant, and
    /// `:connection` to the ID of its connection.
    #[schemars(length(min = 1, max = 16_384), example = &"DELETE FROM issue WHERE tenant = :tenant AND id = :id")]
    sql: String,
    /// Allows the statement to lack `:tenant`. Every tenant's runs then reach the same rows.
    #[serde(default)]
    all_tenants: bool,
    /// The parameters whose values, in this order, form a business key. A row with a spent key is never applied again.
    #[serde(default)]
    key: Vec<String>,
    /// What the business key identifies. Statements with the same scope share their keys, so it must never change.
    #[schemars(example = &"stripe-payment")]
    key_scope: Option<String>,
    /// Whether a call is rolled back and fails if one of its rows changes nothing. Its keys are then not spent. By
    /// default, this is true exactly if there is a `key`.
    must_change: Option<bool>,
    /// For the MySQL family: the type of each parameter, and of the result columns that are `json` or `boolean`.
    #[serde(default)]
    types: BTreeMap<String, ValueType>,
}

impl From<RawStatement> for StatementSpec {
    fn from(RawStatement { sql, all_tenants, key, key_scope, must_change, types }: RawStatement) -> Self {
        // Normalize line endings, so that a pack has the same statements if it is checked out on Windows.
        let sql = sql.replace("\r\n", "\n");
        let must_change = must_change.unwrap_or(!key.is_empty());
        let statement = Self { sql, all_tenants, binds_connection: false, must_change, key, key_scope, types };
        Self { binds_connection: statement.has_parameter(":connection"), ..statement }
    }
}

/// Gives each of `destinations` its statements, and reports those that are invalid.
pub(super) fn attach(raw: RawStatements, destinations: &mut [DeclaredDestination], report: &mut Report) {
    for (destination, statements) in raw {
        let path = format!("statements.{destination}");
        let Some(declared) = destinations.iter_mut().find(|declared| declared.name.as_str() == destination) else {
            report.reject(&path, "must be named after one of `destinations`: add the database there");
            continue;
        };
        if statements.len() > STATEMENTS_MAX {
            report.reject(&path, format_args!("must have at most {STATEMENTS_MAX} statements"));
        }
        for (name, statement) in statements {
            let statement = StatementSpec::from(statement);
            if let Err(reason) = check(&name, &statement) {
                report.reject(&format!("{path}.{name}"), reason);
            }
            declared.statements.insert(name, statement);
        }
    }
}

/// Reports the statements that would reach the rows of all tenants without saying so.
pub(super) fn check_scopes(destinations: &[DeclaredDestination], report: &mut Report) {
    for DeclaredDestination { name: destination, statements, .. } in destinations {
        for (name, statement) in statements {
            if !statement.all_tenants && !statement.has_parameter(":tenant") {
                report.reject(
                    &format!("statements.{destination}.{name}"),
                    "has no `:tenant`, so it reaches the rows of all tenants: limit it, as with `WHERE tenant = \
                     :tenant`, or add the line `all_tenants = true`",
                );
            }
        }
    }
}

/// Why a statement is invalid. Each message continues a sentence that begins with the statement's path.
#[derive(Debug, thiserror::Error)]
enum InvalidStatement {
    #[error("must have a name of 1 to {NAME_BYTES_MAX} letters, digits, `_` and `-`")]
    Name,
    #[error("is too long: {bytes} bytes (maximum {SQL_BYTES_MAX})")]
    TooLong { bytes: usize },
    #[error(
        "needs both `key` and `key_scope`, or neither: the scope says what the key identifies, as in \
         `key_scope = \"stripe-payment\"`"
    )]
    IncompleteKey,
    #[error("must not contain the control character U+{code_point:04X}")]
    ControlCharacter { code_point: u32 },
}

fn check(name: &str, statement: &StatementSpec) -> Result<(), InvalidStatement> {
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_name) {
        return Err(InvalidStatement::Name);
    }
    if statement.sql.len() > SQL_BYTES_MAX {
        return Err(InvalidStatement::TooLong { bytes: statement.sql.len() });
    }
    // `key` lists the parameters that form a business key, such as a payment's ID. A row with the same key is applied
    // only once among all statements with the same `key_scope`.
    if statement.key.is_empty() != statement.key_scope.is_none() {
        return Err(InvalidStatement::IncompleteKey);
    }
    // An admin approves the statements before they run. Control characters could make the text that the admin reads
    // differ from the text that runs.
    let is_hidden = |character: &char| is_control(*character) && !matches!(character, '\n' | '\t');
    match statement.sql.chars().find(is_hidden) {
        Some(character) => Err(InvalidStatement::ControlCharacter { code_point: u32::from(character) }),
        None => Ok(()),
    }
}
