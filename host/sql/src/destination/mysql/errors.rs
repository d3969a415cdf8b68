//! Converts the errors and warnings of a SQL destination on the MySQL family to a [`CallError`], which decides whether
//! the call is retried, fails in the flow, or waits for an operator.
//! `Conflict` and `Disconnected` are retried, a *refusal* blames the flow's values, and `Misconfigured` and `Denied`
//! wait.
//!
//! A refusal is described with the texts that `refusal` has for PostgreSQL's SQLSTATEs, and never with the server's own
//! message, which can quote a value. The error numbers are listed at
//! <https://dev.mysql.com/doc/mysql-errors/8.4/en/server-error-reference.html>.

use super::packets::Error;
use crate::SqlError;
use crate::destination::CallError;
use crate::destination::refusal::{RAISED, by_server, problem};

/// The number of the warning, or in a write the error, for a value that the server has cut in order to convert it.
const TRUNCATED: u16 = 1292;

/// The error for a request that exceeds `max_allowed_packet`.
pub(super) const PACKET_TOO_LARGE: u16 = 1153;

/// No server has an error from this number on, so it is that of a trigger's `SIGNAL`.
const FIRST_USER_ERROR: u16 = 30_000;

/// Length of a name together with that of its table.
const NAME_BYTES_MAX: usize = 129;

/// Returns `true` if a message for [`TRUNCATED`] is about a number. The names of types are the same in every language.
fn names_number(message: &str) -> bool {
    ["DOUBLE", "DECIMAL", "INTEGER"].iter().any(|kind| message.contains(kind))
}

/// The server's own message is left out, because it can quote another tenant's row.
fn not_a_number() -> CallError {
    CallError::refused("22007", "the server has taken a text for a number: check the statement's `types`")
}

/// Fails if a warning says that the server has changed a value, where the strict mode would have returned an error.
///
/// The server's own message is left out, because it can quote another tenant's row.
pub(super) fn check_warning(level: &str, number: u16, message: &str) -> Result<(), CallError> {
    let code = match number {
        TRUNCATED if names_number(message) => return Err(not_a_number()),
        // A column has rounded to its scale, or dropped trailing spaces.
        _ if level == "Note" => return Ok(()),
        // These are a null in a NOT NULL column, a number out of range, a cut or invalid value, and a cut result.
        1048 | 1263 => "23502",
        1264 => "22003",
        1265 | 1366 | 1406 => "22000",
        1260 | 1301 => "54000",
        _ => return Ok(()),
    };
    let problem = problem_of(number, code);
    Err(by_server(code, problem, subject(number, message).as_slice(), problem))
}

/// Classifies an error by its SQLSTATE, and by its number where that is the general `HY000` or `42000`.
impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        let Error::Server { number, state, message } = error else { return Self::Disconnected(error.into()) };
        let refused =
            |code: &str| by_server(code, problem_of(number, code), subject(number, &message).as_slice(), &message);
        match (number, state.get(..2).unwrap_or_default()) {
            // A lock's timeout, a changed snapshot, and a statement's timeout on MariaDB and on MySQL.
            (1205 | 1020 | 1969 | 3024, _) | (_, "40") => Self::Conflict(number.to_string()),
            // A trigger's SIGNAL has one of the first two numbers, unless it sets its own.
            (1643 | 1644 | FIRST_USER_ERROR.., _) | (_, "45") => by_server(&state, RAISED, &[], &message),
            (TRUNCATED, _) if names_number(&message) => not_a_number(),
            // MySQL's CHECK, and a view's check option.
            (3819, _) => refused("23000"),
            (1369, _) => refused("44000"),
            // A value that would be cut, that is not of the column's type or character set, or that no partition takes.
            (1210 | 1265 | 1267 | 1298 | 1300 | 1366 | 1411 | 1525 | 1526 | 1748 | 1977 | 3854 | 3988, _) => {
                refused("22000")
            }
            // A row, a result or an indexed value that is too large.
            (1118 | PACKET_TOO_LARGE | 1260 | 1301 | 3751 | 3905 | 3906, _) => refused("54000"),
            // A value that is not a valid full-text search, regular expression or JSON path. A syntax error in the
            // statement itself is found when it is prepared.
            (1064 | 1139 | 3143 | 3685..=3700 | 4007, _) => refused("42601"),
            // MariaDB's errors for a JSON text or path.
            (4035..=4046, "HY") if message.contains("JSON") => refused("42601"),
            // A function's `SELECT INTO` has found several rows.
            (1172, _) => refused("21000"),
            (_, "02" | "20" | "21" | "22" | "23" | "44") => refused(&state),
            (1044 | 1142 | 1143 | 1370, _) => {
                let privilege = missing_privilege(&message).unwrap_or_else(|| "a privilege".to_owned());
                Self::Denied(format!("the account lacks {privilege} (error {number})"))
            }
            // A column without a default has the number 1364.
            (1364, _) | (_, "0A" | "42") => Self::Misconfigured(format!("{message} (error {number})")),
            // MariaDB lets such an account log in.
            (1820, _) => Self::Misconfigured("the account's password has expired: change it".to_owned()),
            // The first two numbers are those of a server that has become read-only. With the others, MySQL closes a
            // connection that was killed or idle.
            (1290 | 1836 | 3169 | 4031, _) | (_, "08" | "25" | "28" | "70") => {
                Self::Disconnected(SqlError::from_mysql(number, &message).redact("the statement"))
            }
            _ => Self::Other(number),
        }
    }
}

/// Returns the privilege and the table, column or routine that a denial names, if its message is in English.
///
/// The account between them includes the host's address, which tenants must not learn, so it is left out.
fn missing_privilege(message: &str) -> Option<String> {
    let (privilege, rest) = message.split_once(" command denied to user ")?;
    let (_account, object) = rest.rsplit_once("' for ")?;
    Some(format!("the privilege {privilege:.64} for {object:.160}"))
}

/// Describes an error. Its `number` is tried first, because MySQL's SQLSTATE `code` tells fewer cases apart.
fn problem_of(number: u16, code: &str) -> &'static str {
    match number {
        1048 => problem("23502"),
        1451 | 1452 => problem("23503"),
        1062 | 1586 => problem("23505"),
        3819 | 4025 => problem("23514"),
        PACKET_TOO_LARGE => "the values or their result exceed the server's `max_allowed_packet`",
        1260 => "a result exceeds the server's `group_concat_max_len`",
        1265 => "a value is too long for its column, or does not have the form of its type or enum",
        TRUNCATED => problem("22P02"),
        1366 => "a value is not of its column's type, or has a character that the column's character set lacks",
        1267 | 3854 | 3988 => "a text has a character that its column's character set lacks, or its collation differs",
        _ => problem(code),
    }
}

/// Returns the column or constraint that an error's message names, if that is in English.
///
/// A value in a message can imitate any text. So where a message has one, only what follows it is looked at.
fn subject(number: u16, message: &str) -> Option<String> {
    let (kind, name) = match number {
        1048 => ("column", message.strip_prefix("Column '")?.split_once('\'')?.0),
        1062 => ("constraint", message.strip_suffix('\'')?.rsplit_once("' for key '")?.1),
        1451 | 1452 | 4025 => ("constraint", message.split_once("CONSTRAINT `")?.1.split_once('`')?.0),
        3819 => ("constraint", message.strip_prefix("Check constraint '")?.split_once('\'')?.0),
        1264 | 1265 | TRUNCATED | 1366 | 1406 => {
            let head =
                message.trim_end_matches(|character: char| character.is_ascii_digit()).strip_suffix(" at row ")?;
            // MariaDB puts the database and the table before it.
            ("column", head.strip_suffix(['\'', '`'])?.rsplit_once(['\'', '`'])?.1)
        }
        _ => return None,
    };
    (name.len() <= NAME_BYTES_MAX).then(|| format!("{kind} `{name}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next call finds this error on a pooled connection, and must reconnect instead of losing an attempt.
    #[test]
    fn end_of_an_idle_connection_is_a_disconnection() {
        let error = Error::Server { number: 4031, state: "HY000".to_owned(), message: String::new() };
        assert!(matches!(error.into(), CallError::Disconnected(_)));
    }

    #[test]
    fn missing_privilege_is_named_without_the_address_of_the_host() {
        for (number, message, expected) in [
            (
                1142,
                "INSERT command denied to user 'u'@'10.1.2.3' for table `d`.`t`",
                "the privilege INSERT for table `d`.`t`",
            ),
            (
                1143,
                "SELECT command denied to user 'u'@'10.1.2.3' for column 'c' in table 't'",
                "the privilege SELECT for column 'c' in table 't'",
            ),
            (
                1370,
                "execute command denied to user 'u'@'10.1.2.3' for routine 'd.f'",
                "the privilege execute for routine 'd.f'",
            ),
            (1044, "Access denied for user 'u'@'10.1.2.3' to database 'd'", "a privilege"),
            (1142, "INSERT Befehl nicht erlaubt für Benutzer 'u'@'10.1.2.3' auf Tabelle 't'", "a privilege"),
        ] {
            let error = Error::Server { number, state: "42000".to_owned(), message: message.to_owned() };
            assert_eq!(CallError::from(error).to_string(), format!("the account lacks {expected} (error {number})"));
        }
    }

    #[test]
    fn value_is_never_taken_for_a_name() {
        for (number, message, expected) in [
            (1062, "Duplicate entry 'a' for key 'secret' for key 't.PRIMARY'", Some("constraint `t.PRIMARY`")),
            (1366, "Incorrect integer value: 'secret' for column `d`.`t`.`n` at row 12", Some("column `n`")),
            (1292, "Truncated incorrect time value: 'a for column 'secret' at row 1'", None),
            (1062, "Doppelter Eintrag 'secret' für Schlüssel 'PRIMARY'", None),
        ] {
            assert_eq!(subject(number, message).as_deref(), expected);
        }
    }
}
