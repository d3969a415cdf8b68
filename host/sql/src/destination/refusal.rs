//! Explains why a SQL destination has refused the values of a flow's call, without quoting them.
//!
//! The flow gets a [`Refusal`] as a response with the status 409 or 422. A server's message can quote a value, which
//! must not appear in a run's recorded failure. So the reason is put together from the SQLSTATE and the names of
//! columns, tables and constraints.

use forebay_core::model::failure::truncate_message;
use serde_json::json;

use super::CallError;

/// The SQLSTATE for a call whose parameters are not those of its statement.
pub(super) const WRONG_PARAMETERS: &str = "07001";
/// The SQLSTATE for a row that had to change something, and has not.
pub(super) const NO_DATA: &str = "02000";

/// What a flow is told about values that were refused.
#[derive(Debug)]
pub struct Refusal {
    /// The SQLSTATE.
    pub code: String,
    /// What is wrong, and what to do. It quotes no value.
    pub(super) problem: String,
    /// The server's own words, which may quote a value, or else the problem.
    pub message: String,
    /// The index of the row, if one is to blame.
    pub row: Option<usize>,
}

impl Refusal {
    /// Returns the status and the body of the response that a flow gets for its call of `statement`.
    pub fn to_response(&self, statement: &str) -> (u16, String) {
        let reason = self.reason(statement);
        let body = json!({"code": self.code, "row": self.row, "reason": reason, "message": self.message});
        (if self.is_violation() { 409 } else { 422 }, body.to_string())
    }

    /// Returns `true` if the values are valid, but violate a constraint (SQLSTATE class 23), or change no row although
    /// the statement declares `must_change`.
    pub fn is_violation(&self) -> bool {
        self.code.starts_with("23") || self.code == NO_DATA
    }

    /// Returns the text for the failure of a run that has called `statement`. It quotes no value.
    pub fn reason(&self, statement: &str) -> String {
        match self.row {
            Some(row) => format!("statement `{statement}`, row {row}: {}", self.problem),
            None => format!("statement `{statement}`: {}", self.problem),
        }
    }
}

/// The problem with a row for which the application's own code has raised an error, whose message could be anything.
pub(super) const RAISED: &str = "a trigger or function has raised an error";

/// Returns the error for a server's refusal. Only `message` may quote a value. The `subjects` are those that the server
/// has named, such as "column `title`".
pub(super) fn by_server(code: &str, problem: &str, subjects: &[String], message: &str) -> CallError {
    let subjects = String::from_iter(subjects.iter().map(|subject| format!("{subject}, ")));
    CallError::Refused(Refusal {
        code: code.to_owned(),
        problem: truncate_message(format!("{problem} ({subjects}SQLSTATE {code})")),
        message: truncate_message(message.to_owned()),
        row: None,
    })
}

/// Returns the problem that a SQLSTATE stands for, with a hint where there is one. The codes are PostgreSQL's.
pub(super) fn problem(code: &str) -> &'static str {
    match code {
        "23502" => "a value is null or undefined, but its column is NOT NULL",
        "23503" => "a foreign key is violated: write the row that is referred to first, and delete it last",
        "23505" => "a unique constraint is violated: another row has this key, so update that one",
        "23514" => "a check constraint is violated",
        "23P01" => "an exclusion constraint is violated",
        "22001" => "a value is too long: shorten it, or widen its column",
        "22003" => "a number is out of range: widen its column",
        "22007" | "22008" | "22009" => "a date or time is invalid or out of range",
        "22012" => "a number is divided by zero",
        "22021" | "22P05" => "a text has a NUL or another character that the database cannot store: remove that",
        "22P02" => "a value does not have the form of its type, or is not in its enum",
        "42501" => "a policy of row-level security forbids the row",
        "42601" => "a function cannot parse a value",
        _ => match code.get(..2).unwrap_or_default() {
            "21" => "a subquery has found several rows, or a row would be changed twice",
            "23" => "a constraint is violated",
            "44" => "a view's check option is violated",
            "54" => "a value is too large or too deeply nested for the database, or for an index",
            _ => "a value is invalid",
        },
    }
}
