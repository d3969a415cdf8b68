//! `[statements.DESTINATION.NAME]`: the SQL that a pack's flows run.
//!
//! A manifest does not know its database's dialect, so the text is parsed only when a generation is activated.

use std::collections::BTreeMap;

use forebay_core::model::escape::is_control;
use forebay_core::model::pack::DeclaredDestination;
use forebay_core::model::sql::StatementSpec;
use forebay_toml_schema::Report;

/// Maximum number of statements for one destination.
const STATEMENTS_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 63;
const SQL_BYTES_MAX: usize = 16_384;

/// The statements by destination, and then by name.
pub(super) type RawStatements = BTreeMap<String, BTreeMap<String, StatementSpec>>;

/// Gives each of `destinations` its statements, and reports those that are invalid.
pub(super) fn attach(raw: RawStatements, destinations: &mut [DeclaredDestination], report: &mut Report) {
    for (destination, mut statements) in raw {
        let path = format!("statements.{destination}");
        let Some(declared) = destinations.iter_mut().find(|declared| declared.name.as_str() == destination) else {
            report.reject(&path, "must be named after one of `destinations`: add the database there");
            continue;
        };
        if statements.len() > STATEMENTS_MAX {
            report.reject(&path, format_args!("must have at most {STATEMENTS_MAX} statements"));
        }
        for (name, statement) in &mut statements {
            // A checkout on Windows has the same statements as any other.
            statement.sql = statement.sql.replace("\r\n", "\n");
            if let Err(reason) = check(name, statement) {
                report.reject(&format!("{path}.{name}"), reason);
            }
        }
        declared.statements = statements;
    }
}

fn check(name: &str, statement: &StatementSpec) -> Result<(), String> {
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_name) {
        return Err(format!("must have a name of 1 to {NAME_BYTES_MAX} letters, digits, `_` and `-`"));
    }
    if statement.sql.len() > SQL_BYTES_MAX {
        return Err(format!("is too long: {} bytes (maximum {SQL_BYTES_MAX})", statement.sql.len()));
    }
    if statement.key.is_empty() != statement.key_scope.is_none() {
        return Err("needs both `key` and `key_scope`, or neither: the scope says what the key identifies, as in \
                    `key_scope = \"stripe-payment\"`"
            .to_owned());
    }
    // With these, the text that an admin reads could differ from the text that runs.
    let is_hidden = |character: &char| is_control(*character) && !matches!(character, '\n' | '\t');
    match statement.sql.chars().find(is_hidden) {
        Some(character) => Err(format!("must not contain the control character U+{:04X}", u32::from(character))),
        None => Ok(()),
    }
}
