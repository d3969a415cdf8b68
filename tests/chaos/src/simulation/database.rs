//! Reads the host's database. This is the only part of the simulation that knows the schema.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags, OptionalExtension, Params, Result};

use super::disk::DATABASE;
use crate::driver::Row;

const NEW_EVENTS: &str = "SELECT 'evt_' || lower(hex(id)), ordinal FROM event WHERE ordinal > ?";
const NEW_MESSAGES: &str = "SELECT 'msg_' || lower(hex(id)), ordinal FROM message WHERE ordinal > ?";
/// The state 3 of a work item is `processing`. The other condition selects an index.
const CLAIMS: &str =
    "SELECT 'evt_' || lower(hex(event_id)), epoch FROM work_item WHERE state IN (1, 2, 3) AND state = 3";
const MOST_PROCESSING: &str =
    "SELECT pack, count(*) FROM work_item WHERE state IN (1, 2, 3) AND state = 3 GROUP BY pack ORDER BY 2 DESC";
/// The states 1, 4 and 5 of a message are `publishing`, `published` and `cancelled`.
const ATTEMPTS: &str = "
    SELECT 'msg_' || lower(hex(id)), attempt FROM message WHERE state = 1
    UNION ALL
    SELECT 'msg_' || lower(hex(message_id)), 1 FROM step WHERE shard >= 0";
const PUBLISHED_BEFORE: &str = "SELECT count(*) FROM message WHERE state = 4 AND finished_at < ?";
/// The kind 0 of a step is `request`.
const ROWS: &str = "
    SELECT 'msg_' || lower(hex(id)), state = 5, due_at FROM message
    UNION ALL
    SELECT idempotency_key, 0, 0 FROM message_payload WHERE idempotency_key LIKE '%:%'
    UNION ALL
    SELECT 'msg_' || lower(hex(idempotency_key)), 0, 0 FROM step WHERE kind = 0
    UNION ALL
    SELECT 'evt_' || lower(hex(id)), id IN (SELECT event_id FROM work_item WHERE cancellation <> 0), 0 FROM event";
/// The states 4 and 5 of a work item are `done` and `dead`. An ancestry begins with the ID of the family.
const FAMILY: &str = "
    SELECT count(*) FILTER (WHERE parent_id IS NULL), count(*) FILTER (WHERE state < 4),
        count(*) FILTER (WHERE state < 4 AND parent_id IS NOT NULL),
        max(concat(failure_class, ': ', failure_message)) FILTER (WHERE state = 5)
    FROM work_item
    WHERE pack = 'chains' AND lower(hex(coalesce(substr(ancestry, 1, 16), chain_id, id))) = substr(?, -32)";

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
    connection: Option<Connection>,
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
    /// The highest ordinal of an event, and of a message, in `rows`.
    ordinals: [i64; 2],
}

impl Database {
    pub(super) fn at(directory: &Path) -> Self {
        Self { path: directory.join(DATABASE), connection: None }
    }

    /// Adds what the database contains now, which must all be synced.
    pub(super) fn add_to(&mut self, durable: &mut Durable) -> Result<()> {
        for (sql, highest) in [NEW_EVENTS, NEW_MESSAGES].into_iter().zip(&mut durable.ordinals) {
            for (id, ordinal) in self.pairs(sql, [*highest])? {
                durable.rows.insert(id);
                *highest = ordinal.max(*highest);
            }
        }
        durable.claimed_events.extend(self.pairs(CLAIMS, [])?.into_iter().map(|(event, _)| event));
        durable.attempts.extend(self.pairs(ATTEMPTS, [])?);
        Ok(())
    }

    /// Returns the pack that has the most rows in `processing`, and their number.
    pub(super) fn most_processing_rows(&mut self) -> Result<Option<(String, usize)>> {
        let mut statement = self.connection()?.prepare_cached(MOST_PROCESSING)?;
        statement.query_row([], |row| Ok((row.get(0)?, row.get::<_, u32>(1)? as usize))).optional()
    }

    /// Returns the number of messages that were published before `time`.
    pub(super) fn published_before(&mut self, time: i64) -> Result<u32> {
        self.connection()?.query_row(PUBLISHED_BEFORE, [time], |row| row.get(0))
    }

    pub(super) fn family(&mut self, first_run: &str) -> Result<FamilyRuns> {
        self.connection()?.prepare_cached(FAMILY)?.query_row([first_run], |row| {
            Ok(FamilyRuns {
                rounds: row.get(0)?,
                unfinished: row.get(1)?,
                descendants: row.get(2)?,
                failure: row.get(3)?,
            })
        })
    }

    /// Returns all events, messages and requests, by the IDs and keys that clients and receivers know.
    pub(super) fn rows(&mut self) -> Result<HashMap<String, Row>> {
        let mut statement = self.connection()?.prepare(ROWS)?;
        let rows =
            statement.query_map([], |row| Ok((row.get(0)?, Row { is_cancelled: row.get(1)?, due: row.get(2)? })));
        rows?.collect()
    }

    fn pairs(&mut self, sql: &str, parameters: impl Params) -> Result<Vec<(String, i64)>> {
        self.connection()?.prepare_cached(sql)?.query_map(parameters, |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    }

    fn connection(&mut self) -> Result<&Connection> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open_with_flags(&self.path, OpenFlags::SQLITE_OPEN_READ_ONLY)?,
        };
        Ok(self.connection.insert(connection))
    }
}
