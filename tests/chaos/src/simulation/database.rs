//! Reads the simulated host's SQLite database, so that the checks can compare what is stored with what the host has
//! acknowledged or sent. This is the only part of the simulation that knows the schema.
//!
//! Every read blocks the simulation's thread until sqlx's has answered. No task runs and no simulated time passes
//! meanwhile, so reading does not change what a seed does.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use futures_executor::block_on;
use sqlx::sqlite::{SqliteConnectOptions, SqliteConnection};
use sqlx::{ConnectOptions as _, Connection as _, Result, query_as, query_scalar};

use super::disk::DATABASE;
use crate::driver::Row;

/// What [`Durable`] records. It is read after every sync, so it is one statement, which changes threads only once.
///
/// The state 3 of a work item is `processing`, and the other condition selects an index. The state 1 of a message is
/// `publishing`. A client knows the event of a start, whose origin is 2, by the ID of its run.
const DURABLE: &str = "
    SELECT 'event', 'evt_' || lower(hex(id)), ordinal FROM event WHERE ordinal > ?1
    UNION ALL
    SELECT 'event', 'run_' || lower(hex(id)), ordinal / 16 FROM work_item WHERE ordinal > ?1 * 16 + 15 AND origin = 2
    UNION ALL
    SELECT 'message', 'msg_' || lower(hex(id)), ordinal FROM message WHERE ordinal > ?2
    UNION ALL
    SELECT 'claim', 'evt_' || lower(hex(event_id)), epoch FROM work_item WHERE state IN (1, 2, 3) AND state = 3
    UNION ALL
    SELECT 'attempt', 'msg_' || lower(hex(id)), attempt FROM message WHERE state = 1
    UNION ALL
    SELECT 'attempt', 'msg_' || lower(hex(message_id)), 1 FROM step WHERE shard >= 0";
const MOST_PROCESSING: &str =
    "SELECT pack, count(*) FROM work_item WHERE state IN (1, 2, 3) AND state = 3 GROUP BY pack ORDER BY 2 DESC";
/// The states 4 and 5 of a message are `published` and `cancelled`.
const PUBLISHED_BEFORE: &str = "SELECT count(*) FROM message WHERE state = 4 AND finished_at < ?";
/// The kind 0 of a step is `request`, and the origin 2 of a work item is `api`.
const ROWS: &str = "
    SELECT 'msg_' || lower(hex(id)), state = 5, due_at FROM message
    UNION ALL
    SELECT idempotency_key, 0, 0 FROM message_payload WHERE idempotency_key LIKE '%:%'
    UNION ALL
    SELECT 'msg_' || lower(hex(idempotency_key)), 0, 0 FROM step WHERE kind = 0
    UNION ALL
    SELECT 'run_' || lower(hex(id)), cancellation <> 0, 0 FROM work_item WHERE origin = 2
    UNION ALL
    SELECT 'evt_' || lower(hex(id)), 0, 0 FROM event";
/// The states 4 and 5 of a work item are `done` and `dead`. An ancestry begins with the ID of the family.
const FAMILY: &str = "
    SELECT count(*) FILTER (WHERE parent_id IS NULL), count(*) FILTER (WHERE state < 4),
        count(*) FILTER (WHERE state < 4 AND parent_id IS NOT NULL),
        max(concat(failure_class, ': ', failure_message)) FILTER (WHERE state = 5)
    FROM work_item
    WHERE pack = 'chains' AND lower(hex(coalesce(substr(ancestry, 1, 16), chain_id, id))) = substr(?, -32)";
/// The state 7 of a message is `dead`.
const FAILURE: &str = "
    SELECT concat(failure_class, ': ', failure_message) FROM work_item WHERE state = 5
    UNION ALL
    SELECT concat('attempt ', attempt, ': ', error) FROM message WHERE state = 7";

/// The stored runs of a family.
#[derive(Debug)]
pub(super) struct FamilyRuns {
    /// The runs of its first chain, finished or not.
    pub(super) rounds: u32,
    pub(super) unfinished: u32,
    /// The unfinished runs that have a parent.
    pub(super) descendants: u32,
    /// Why one of the runs has failed, if any has.
    pub(super) failure: Option<String>,
}

/// A database, which is opened on its first use.
#[derive(Default)]
pub(super) struct Database {
    path: PathBuf,
    connection: Option<SqliteConnection>,
}

/// What has been in the database at some sync.
#[derive(Default)]
pub(super) struct Durable {
    /// The IDs of events and messages.
    pub(super) rows: HashSet<String>,
    /// The IDs of the events whose runs were claimed.
    pub(super) claimed_events: HashSet<String>,
    /// The ID of the message and the number of each admitted attempt.
    pub(super) attempts: HashSet<(String, i64)>,
    /// The highest ordinal of an event in `rows`.
    last_event: i64,
    /// The highest ordinal of a message in `rows`.
    last_message: i64,
}

impl Database {
    pub(super) fn at(directory: &Path) -> Self {
        Self { path: directory.join(DATABASE), connection: None }
    }

    /// Adds what the database contains now, which must all be synced.
    pub(super) fn add_to(&mut self, durable: &mut Durable) -> Result<()> {
        let query = query_as(DURABLE).bind(durable.last_event).bind(durable.last_message);
        let found: Vec<(String, String, i64)> = block_on(query.fetch_all(self.connection()?))?;
        for (kind, id, number) in found {
            match kind.as_str() {
                "event" => {
                    durable.rows.insert(id);
                    durable.last_event = durable.last_event.max(number);
                }
                "message" => {
                    durable.rows.insert(id);
                    durable.last_message = durable.last_message.max(number);
                }
                "claim" => _ = durable.claimed_events.insert(id),
                "attempt" => _ = durable.attempts.insert((id, number)),
                _ => unreachable!("the statement selects no {kind}"),
            }
        }
        Ok(())
    }

    /// Returns the pack that has the most rows in `processing`, and their number.
    pub(super) fn most_processing_rows(&mut self) -> Result<Option<(String, usize)>> {
        let most: Option<(String, u32)> = block_on(query_as(MOST_PROCESSING).fetch_optional(self.connection()?))?;
        Ok(most.map(|(pack, rows)| (pack, rows as usize)))
    }

    /// Returns the number of messages that were published before `time`.
    pub(super) fn published_before(&mut self, time: i64) -> Result<u32> {
        block_on(query_scalar(PUBLISHED_BEFORE).bind(time).fetch_one(self.connection()?))
    }

    /// Returns why a run or a message has failed for good, if any has.
    pub(super) fn failure(&mut self) -> Result<Option<String>> {
        let failures: Vec<String> = block_on(query_scalar(FAILURE).fetch_all(self.connection()?))?;
        Ok(failures.into_iter().next())
    }

    pub(super) fn family(&mut self, first_run: &str) -> Result<FamilyRuns> {
        let query = query_as(FAMILY).bind(first_run);
        let (rounds, unfinished, descendants, failure) = block_on(query.fetch_one(self.connection()?))?;
        Ok(FamilyRuns { rounds, unfinished, descendants, failure })
    }

    /// Returns all events, messages and requests, by the IDs and keys that clients and receivers know.
    pub(super) fn rows(&mut self) -> Result<HashMap<String, Row>> {
        let rows: Vec<(String, bool, i64)> = block_on(query_as(ROWS).fetch_all(self.connection()?))?;
        Ok(rows.into_iter().map(|(id, is_cancelled, due)| (id, Row { is_cancelled, due })).collect())
    }

    fn connection(&mut self) -> Result<&mut SqliteConnection> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let options =
                    SqliteConnectOptions::new().filename(&self.path).read_only(true).disable_statement_logging();
                block_on(options.connect())?
            }
        };
        Ok(self.connection.insert(connection))
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // Left to itself, sqlx's thread would release the files at any time, perhaps while the next host opens them.
        if let Some(connection) = self.connection.take() {
            let _ = block_on(connection.close());
        }
    }
}
