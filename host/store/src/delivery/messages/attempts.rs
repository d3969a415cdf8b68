//! The attempt log of a message, written in the transaction that records each outcome.
//!
//! Unsuccessful attempts are rows of `message_attempt`. A message succeeds at most once, so that attempt is stored in
//! the message's own row and costs no extra statement.

use bytes::Bytes;
use forebay_api::Attempt;
use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, SqlError, from_row, query};

/// Number of earliest failures that are kept. They show how an outage began.
const FIRST_KEPT: u32 = 10;
/// Number of most recent failures that are kept in addition.
const LATEST_KEPT: u32 = 90;

/// An unsuccessful attempt that is to be logged.
pub(super) struct FailedAttempt {
    /// Ordinal of the message.
    pub(super) ordinal: i64,
    /// Number of the message's attempts that were logged before it. That can be fewer than have failed, because a
    /// tenant that is far over its storage quota gets only the first one logged.
    pub(super) index: u32,
    /// Starts at 1. Unlike the message's own attempt number, it also counts refunded attempts, and does not start again
    /// when an operator resends the message.
    pub(super) number: u32,
    /// Time of the Publish Admission.
    pub(super) started_at: Timestamp,
    pub(super) status: Option<u16>,
    pub(super) error: Option<String>,
    /// `None` if the host stopped during the attempt.
    pub(super) trace: Option<AttemptTrace>,
}

/// Details that only the host that made an attempt can know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptTrace {
    /// Duration of the attempt, in milliseconds.
    pub duration_ms: u64,
    /// Start of the response body, at most [`Self::RESPONSE_BYTES_MAX`] bytes.
    pub response: Bytes,
    /// Whether it was a flow's write request that timed out, or whose response was cut off. Such a write has probably
    /// been carried out, so a run that repeats it is soon reported as stuck.
    pub is_unfinished_write: bool,
}

impl AttemptTrace {
    /// Number of response bytes that are logged. The MySQL schema has a column of this length.
    pub const RESPONSE_BYTES_MAX: usize = 1_024;
}

const INSERT: &str = "
    INSERT INTO message_attempt (ordinal, slot, number, started_at, status, error, duration_ms, response) VALUES {batch}
    ON CONFLICT (ordinal, slot) DO UPDATE
    SET number = excluded.number, started_at = excluded.started_at, status = excluded.status, error = excluded.error,
        duration_ms = excluded.duration_ms, response = excluded.response";

const SELECT: &str = "
    SELECT logged.number, logged.started_at, logged.status, logged.error, logged.duration_ms, logged.response
    FROM message {join} message_attempt AS logged ON logged.ordinal = message.ordinal WHERE message.id = :id
    UNION ALL
    SELECT failed_attempts + 1, admitted_at, status, error, success_duration_ms, success_response
    FROM message WHERE id = :id AND success_duration_ms IS NOT NULL";

/// Returns the number of rows in the log of a message that has had `logged` attempts written to it.
pub(crate) fn rows(logged: u32) -> u64 {
    logged.min(FIRST_KEPT + LATEST_KEPT).into()
}

/// Logs unsuccessful attempts.
pub(super) fn append(connection: &mut Connection<'_>, mut attempts: Vec<FailedAttempt>) {
    attempts.sort_unstable_by_key(|attempt| (attempt.ordinal, attempt.index));
    connection.buffer(attempts.into_iter().map(|attempt| {
        let FailedAttempt { ordinal, index, number, started_at, status, error, trace } = attempt;
        // The first failures keep their slots. Later ones overwrite each other in a ring.
        let slot = index.checked_sub(FIRST_KEPT).map_or(index, |later| FIRST_KEPT + later % LATEST_KEPT);
        let (duration_ms, response) = trace.map(|trace| (trace.duration_ms, trace.response)).unzip();
        query!(INSERT, ordinal, slot, number, started_at, status, error, duration_ms, response)
    }));
}

/// Returns a message's log, oldest first.
pub(crate) async fn load(connection: &mut Connection<'_>, id: MessageId) -> Result<Vec<Attempt>, SqlError> {
    let mut attempts: Vec<Attempt> = connection.query_all(query!(SELECT, id)).await?;
    attempts.sort_unstable_by_key(|attempt| attempt.number);
    Ok(attempts)
}

from_row!(|row| Attempt {
    number,
    started_at,
    duration_ms,
    status,
    error,
    response: String::from_utf8_lossy(&row.get::<Option<Bytes>>("response")?.unwrap_or_default()).into_owned(),
});
