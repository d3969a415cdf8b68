//! The attempt log of a message, written in the transaction that records each outcome.
//!
//! Unsuccessful attempts are rows of `message_attempt`. A message succeeds at most once, so that attempt is stored in
//! the message's own row and costs no extra statement.

use bytes::Bytes;
use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;

use crate::engine::connection::Connection;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::{Values, values};

/// Number of earliest failures that are kept. They show how an outage began.
const FIRST_KEPT: u32 = 10;
/// Number of most recent failures that are kept in addition.
const LATEST_KEPT: u32 = 90;

/// An entry of a message's attempt log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedAttempt {
    /// Position in the log, starting at 1. Counts refunded attempts and continues across generations.
    pub number: u32,
    /// Time of the Publish Admission.
    pub started_at: Timestamp,
    /// HTTP status, if the destination responded.
    pub status: Option<u16>,
    /// Error message, unless the attempt succeeded.
    pub error: Option<String>,
    /// `None` if the host stopped during the attempt.
    pub trace: Option<AttemptTrace>,
}

/// Details that only the host that made an attempt can know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptTrace {
    /// Duration of the attempt, in milliseconds.
    pub duration_ms: u64,
    /// Start of the response body, at most [`Self::RESPONSE_BYTES_MAX`] bytes.
    pub response: Bytes,
}

impl AttemptTrace {
    /// Number of response bytes that are logged. The MySQL schema has a column of this length.
    pub const RESPONSE_BYTES_MAX: usize = 1_024;
}

static INSERT: Statement = Statement::insert(
    "message_attempt (ordinal, slot, number, started_at, status, error, duration_ms, response)",
    Conflict::Set("ordinal, slot", "number, started_at, status, error, duration_ms, response"),
);

const SELECT: &str = "SELECT logged.number, logged.started_at, logged.status, logged.error, logged.duration_ms, logged.response \
     FROM message {join} message_attempt AS logged ON logged.ordinal = message.ordinal WHERE message.id = ? \
     UNION ALL SELECT failed_attempts + 1, admitted_at, status, error, success_duration_ms, success_response \
     FROM message WHERE id = ? AND success_duration_ms IS NOT NULL";

/// Logs unsuccessful attempts, each given with its message's ordinal.
pub(super) async fn append(
    connection: &mut Connection<'_>,
    mut attempts: Vec<(i64, LoggedAttempt)>,
) -> Result<(), sqlx::Error> {
    attempts.sort_unstable_by_key(|(ordinal, attempt)| (*ordinal, attempt.number));
    INSERT
        .write(connection, attempts, |values, (ordinal, attempt)| {
            let index = attempt.number - 1;
            let slot = index.checked_sub(FIRST_KEPT).map_or(index, |later| FIRST_KEPT + later % LATEST_KEPT);
            values.push(ordinal).push(slot).push(attempt.number).push(attempt.started_at);
            bind_trace(values.push(attempt.status).push(attempt.error), attempt.trace);
        })
        .await
}

/// Binds the duration and the response.
pub(super) fn bind_trace(values: &mut Values, trace: Option<AttemptTrace>) {
    let (duration_ms, response) = trace.map(|trace| (trace.duration_ms, trace.response)).unzip();
    values.push(duration_ms).push(response);
}

/// Returns a message's log, oldest first.
pub(crate) async fn load(connection: &mut Connection<'_>, id: MessageId) -> Result<Vec<LoggedAttempt>, sqlx::Error> {
    let mut attempts: Vec<LoggedAttempt> = connection.read_all(SELECT, values![id, id]).await?;
    attempts.sort_unstable_by_key(|attempt| attempt.number);
    Ok(attempts)
}

impl FromColumns for LoggedAttempt {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (number, started_at, status, error) = columns.next()?;
        let (duration_ms, response): (Option<u64>, Option<Bytes>) = columns.next()?;
        let trace = duration_ms.map(|duration_ms| AttemptTrace { duration_ms, response: response.unwrap_or_default() });
        Ok(Self { number, started_at, status, error, trace })
    }
}
