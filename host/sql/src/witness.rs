//! Detects a *rewind*, in which the database loses commits, as when a lagging replica is promoted or a backup is
//! restored. After one, a database hands out the same lease epochs, sequence numbers and versions a second time, so
//! whatever a host has cached about them is wrong.
//!
//! Only a value that nobody else advances can reveal a rewind. Each open store is therefore a *writer* with a random
//! ID, and each of its write connections has a *slot*: a row in `commit_witness`, to which every commit writes its
//! number. A [`Witness`] is the host's own copy of those numbers. If a row is behind the witness, the database has lost
//! commits.
//!
//! A write transaction calls [`WitnessSlot::begin`], then [`WitnessCheck::seal`] before its commit, and
//! [`PendingCommit::confirm`] after it. The store's `rewind` module acts on what is found here.
//!
//! Comparing positions cannot reveal a rewind, because new writes soon pass the old ones. Nor can asking the server:
//! loading a dump changes neither its identity nor its timeline, and a pooler hides reconnections.
//!
//! We assume only that a rewind keeps a *prefix* of the commits. Two rules then make the witness sufficient:
//! 1. A transaction commits only if the database contains the witness. After losing one commit, a host stores nothing
//!    more, and never advances its rows again, so the loss stays visible.
//! 2. A host keeps only what it has committed itself, or has read in such a transaction (`Store::read_witnessed`). A
//!    plain read could see another host's commit, which may be lost while all of the reader's own survive.
//!
//! The rows are compared one by one, because in their sum an unconfirmed commit could hide a lost one. With one row per
//! host, its connections would wait for each other's commits.
//!
//! Invariants:
//! - On a server, a transaction commits only if the database has every commit that was confirmed to this store before
//!   the transaction began. On SQLite, each new connection is checked.
//! - The [`Witness`] covers a commit before anyone is told of that commit, but not before it is durable. It never
//!   covers an unconfirmed commit, so an ordinary crash of the database does not look like a rewind.
//! - Once a commit is known to be missing, the store never writes again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::model::time::Timestamp;
use tokio::sync::watch;

use crate::columns;
use crate::connection::Connection;
use crate::error::{Class, SqlError};
use crate::query;
use crate::query::Query;
use crate::row::Rows;

const COMMITS: &str = "SELECT slot, latest FROM commit_witness WHERE writer = :writer";

/// Like [`COMMITS`], but also reads the database's clock for the transaction. The outer join yields a row with that
/// time even if the writer's rows are lost.
const OPENING: &str = "
    SELECT {now} AS database_now, coalesce(slot, 0) AS slot, coalesce(latest, 0) AS latest
    FROM (SELECT 1 AS present) AS single_row LEFT JOIN commit_witness ON writer = :writer";

/// Records a commit in its slot. `greatest` is needed because an abandoned attempt may commit after its successor, and
/// must not move the row back. The row does not match if it lacks the slot's last confirmed commit.
///
/// `change_count` has nothing to do with rewinds. Idle hosts poll it to learn that another host may have created work.
const ADVANCE: &str = "
    UPDATE commit_witness SET latest = greatest(latest, :number), change_count = change_count + :changes
    WHERE writer = :writer AND slot = :slot AND latest >= :confirmed";

const CREATE_SLOTS: &str = "
    INSERT INTO commit_witness (writer, slot, latest) VALUES {batch} ON CONFLICT (writer, slot) DO NOTHING";

/// The ID of a row in `writer` that marks a database as a backup, until a rewind is recorded in it. A host that finds it
/// has been started on the backup without `forebay restore`.
pub const BACKUP_MARK: i64 = -2;

/// A slot that no connection has. Whoever records a rewind writes its number there for every writer, whose transactions
/// then read it together with their other rows, at no cost until there is a rewind.
pub const ANNOUNCEMENT_SLOT: u32 = 1 << 30;

/// Writes the row of an [`ANNOUNCEMENT_SLOT`].
pub const ANNOUNCE: &str = "
    INSERT INTO commit_witness (writer, slot, latest) VALUES {batch}
    ON CONFLICT (writer, slot) DO UPDATE SET latest = excluded.latest";

/// Creates the row in which an open store records that it is alive. Each heartbeat updates it with a number from the
/// sequence of commits (`beat`) and the time. After a rewind, the last surviving heartbeat shows when the loss began.
pub const CREATE_WRITER: &str =
    "INSERT INTO writer (id, beat, seen_at) VALUES (:writer, :beat, :seen_at) ON CONFLICT (id) DO NOTHING";

/// Selects the number of recorded rewinds, and the database's time.
pub const REWINDS: &str = "SELECT value AS rewinds, {now} AS seen_at FROM mark WHERE name = 'rewinds'";

/// The number of the commit that creates a store's rows.
const FIRST_COMMIT: u64 = 1;

/// Stands for everything that a store had committed, or read in a write transaction, at some moment.
///
/// Keep it with state that was derived from the database, and pass it to `Rewinds::contains`
/// before using that state again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Witness {
    /// Random ID of the open store.
    pub writer: i64,
    /// Number of rewinds that the database had recorded. With `seen_at`, it shows whether another host has already
    /// recorded the rewind that this witness reveals.
    pub rewinds: u64,
    /// The database's time at the store's latest heartbeat.
    pub seen_at: Timestamp,
    /// Start of what the recorded rewinds have lost, or [`Timestamp::MAX`] if there are none. This and `is_held` are
    /// copies of the database's record of rewinds, because a second rewind can lose that record.
    pub lost_since: Timestamp,
    /// Whether an operator held all delivery and flows.
    pub is_held: bool,
    /// Number of the latest confirmed commit of each write connection.
    commits: Vec<u64>,
}

impl Witness {
    /// Returns the form that [`Witness::decode`] reads.
    pub fn encode(&self) -> Vec<u8> {
        let [seen_at, lost_since] = [self.seen_at, self.lost_since].map(|time| time.as_millis().to_be_bytes());
        let is_held = u64::from(self.is_held).to_be_bytes();
        let head = [self.writer.to_be_bytes(), self.rewinds.to_be_bytes(), seen_at, lost_since, is_held];
        head.into_iter().chain(self.commits.iter().map(|number| number.to_be_bytes())).flatten().collect()
    }

    /// Returns `None` if `bytes` is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let ([writer, rewinds, seen_at, lost_since, is_held, commits @ ..], []) = bytes.as_chunks() else {
            return None;
        };
        Some(Self {
            writer: i64::from_be_bytes(*writer),
            rewinds: u64::from_be_bytes(*rewinds),
            seen_at: Timestamp::from_millis(i64::from_be_bytes(*seen_at)),
            lost_since: Timestamp::from_millis(i64::from_be_bytes(*lost_since)),
            is_held: u64::from_be_bytes(*is_held) != 0,
            commits: commits.iter().copied().map(u64::from_be_bytes).collect(),
        })
    }

    /// Returns the query for the writer's rows.
    pub fn query(&self) -> Query {
        query!(COMMITS, writer = self.writer)
    }

    /// Returns `true` if the rows of [`Witness::query`] include all of the commits.
    pub fn is_in(&self, stored: &StoredCommits) -> bool {
        (0_u32..).zip(&self.commits).all(|(slot, confirmed)| stored.latest_in(slot) >= *confirmed)
    }
}

/// A writer's rows in the database: the latest commit of each slot.
pub struct StoredCommits(Vec<(u32, u64)>);

impl StoredCommits {
    /// Decodes the rows of [`Witness::query`].
    ///
    /// # Errors
    ///
    /// Fails if a column is missing or its value is malformed.
    pub fn decode(rows: Rows) -> Result<Self, SqlError> {
        rows.all(columns!(slot, latest)).map(Self)
    }

    /// Returns the number of the latest commit in `slot`, or 0 if its row is missing.
    fn latest_in(&self, slot: u32) -> u64 {
        self.0.iter().find(|(other, _)| *other == slot).map_or(0, |(_, latest)| *latest)
    }

    /// Returns the number of the writer's latest commit, or `None` if the database does not know the writer.
    pub fn latest(&self) -> Option<u64> {
        self.0.iter().filter(|(slot, _)| *slot != ANNOUNCEMENT_SLOT).map(|(_, latest)| *latest).max()
    }
}

/// The witness of an open store, which its write connections advance.
#[derive(Debug)]
pub struct LiveWitness {
    /// What the database must contain.
    pub current: watch::Sender<Witness>,
    /// Set once the database is known to have lost some of it.
    pub is_rewound: watch::Sender<bool>,
    last_number: AtomicU64,
}

impl LiveWitness {
    /// Creates the rows of a store with the ID `writer` and `slots` write connections. Only SQLite uses `now`.
    ///
    /// # Errors
    ///
    /// Fails if the transaction does. If its commit is unconfirmed, the rows may exist anyway.
    pub async fn create(
        connection: &mut Connection<'_>,
        writer: i64,
        slots: u32,
        now: Timestamp,
    ) -> Result<Self, SqlError> {
        connection.begin();
        let (rewinds, seen_at) = connection.query(query!(REWINDS)).await?.one(columns!(rewinds, seen_at))?;
        let seen_at = if connection.engine().is_server() { seen_at } else { now };
        connection.buffer((0..slots).map(|slot| query!(CREATE_SLOTS, writer, slot, latest = FIRST_COMMIT)));
        connection.buffer(query!(CREATE_WRITER, writer, beat = FIRST_COMMIT, seen_at));
        connection.commit().await?;
        let commits = vec![FIRST_COMMIT; slots as usize];
        let witness = Witness { writer, rewinds, seen_at, lost_since: Timestamp::MAX, is_held: false, commits };
        Ok(Self {
            current: watch::Sender::new(witness),
            is_rewound: watch::Sender::new(false),
            last_number: AtomicU64::new(FIRST_COMMIT),
        })
    }

    /// Returns a copy of the current value.
    pub fn get(&self) -> Witness {
        self.current.borrow().clone()
    }

    /// Returns a number that is above those of all earlier attempts to commit, and below those of all later ones.
    pub fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Checks that the database is not known to have lost a commit.
    ///
    /// # Errors
    ///
    /// [`Class::Unavailable`] once a loss has been detected.
    pub fn check(&self) -> Result<(), SqlError> {
        if *self.is_rewound.borrow() { Err(missing_commits()) } else { Ok(()) }
    }
}

fn missing_commits() -> SqlError {
    let message = "the database has gone back in time, and this host is rebuilding its state";
    SqlError::new(Class::Unavailable, message.to_owned())
}

/// The part of a [`LiveWitness`] that one write connection advances.
#[derive(Debug, Clone)]
pub struct WitnessSlot {
    /// The witness of the whole store.
    pub witness: Arc<LiveWitness>,
    /// The number of the connection among the writers of this host.
    pub slot: u32,
}

/// The check of the witness that an open transaction has to pass before it commits.
pub struct WitnessCheck {
    slot: WitnessSlot,
    /// The commits that the database must have. `None` on SQLite, whose file can only be rewound while it is closed, so
    /// that one check for each connection is enough.
    expected: Option<Witness>,
}

/// A commit that has been numbered, but is not known to be durable yet.
#[derive(Debug)]
pub struct PendingCommit {
    slot: WitnessSlot,
    number: u64,
    /// The number of the latest rewind that was announced to this writer when the transaction began, or 0.
    pub announced_rewind: u64,
}

impl WitnessSlot {
    /// Joins the transaction that `connection` has just begun. A server reads the rows with its first request, and
    /// with them [its clock](Connection::time).
    pub fn begin(&self, connection: &mut Connection<'_>) -> WitnessCheck {
        let expected = connection.engine().is_server().then(|| self.witness.get());
        if let Some(expected) = &expected {
            connection.open_with(query!(OPENING, writer = expected.writer));
        }
        WitnessCheck { slot: self.clone(), expected }
    }

    /// Looks for the confirmed commits in a transaction of its own, and stops the store's writes if one is missing.
    ///
    /// # Errors
    ///
    /// [`Class::Unavailable`] if a commit is missing. Also fails if the transaction does, as it will on a former
    /// primary.
    pub async fn verify(&self, connection: &mut Connection<'_>) -> Result<(), SqlError> {
        let expected = self.witness.get();
        connection.begin();
        // A former primary lacks the latest commits too, although nothing is lost. It refuses this write, which changes
        // nothing, so the function fails there before it can report a rewind.
        connection.buffer(self.advance(0, 0));
        let stored = connection.query(expected.query()).await;
        connection.rollback().await?;
        if !expected.is_in(&StoredCommits::decode(stored?)?) {
            let was_known = self.witness.is_rewound.send_replace(true);
            if !was_known {
                tracing::error!(
                    "the database has gone back in time and lost commits; this host stops writing and rebuilds"
                );
            }
        }
        self.witness.check()
    }

    /// Returns the update of this slot's row. `changes` is 1 if the transaction has written more than routine upkeep.
    fn advance(&self, number: u64, changes: u64) -> Query {
        let current = self.witness.current.borrow();
        let slot = self.slot;
        query!(ADVANCE, number, changes, writer = current.writer, slot, confirmed = current.commits[slot as usize])
    }
}

impl WitnessCheck {
    /// Checks that the database has all confirmed commits, and buffers the write that records this commit's number.
    ///
    /// # Errors
    ///
    /// [`Class::Unavailable`], after rolling back, if the database lacks a confirmed commit. Also fails if the witness
    /// cannot be read or verified.
    pub async fn seal(self, connection: &mut Connection<'_>) -> Result<PendingCommit, SqlError> {
        let Self { slot, expected } = self;
        let mut announced_rewind = 0;
        if let Some(expected) = expected {
            let stored = StoredCommits::decode(connection.opening_rows().await?)?;
            if !expected.is_in(&stored) {
                connection.rollback().await?;
                // A second look decides whether commits are really lost. If they are not, this transaction merely fails.
                slot.verify(connection).await?;
                return Err(SqlError::new(Class::Unavailable, "the server answered with outdated data"));
            }
            announced_rewind = stored.latest_in(ANNOUNCEMENT_SLOT);
        }
        let number = slot.witness.next_number();
        let advance = slot.advance(number, connection.has_changes().into());
        if connection.engine().is_server() {
            // The commit fails unless the update matches its row, which it does only if the slot has lost nothing.
            connection.buffer_exact(advance);
        } else {
            connection.buffer(advance);
        }
        Ok(PendingCommit { slot, number, announced_rewind })
    }
}

impl PendingCommit {
    /// Adds the commit to the witness. Call this once it is durable, and before anyone learns of it.
    pub fn confirm(&self) {
        let WitnessSlot { witness, slot } = &self.slot;
        witness.current.send_modify(|current| current.commits[*slot as usize] = self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn witness(commits: Vec<u64>) -> Witness {
        let [seen_at, lost_since] = [5, 4].map(Timestamp::from_millis);
        Witness { writer: -7, rewinds: 2, seen_at, lost_since, is_held: true, commits }
    }

    #[test]
    fn encoding_round_trips() {
        let encoded = witness(vec![3, 9]).encode();
        assert_eq!(Witness::decode(&encoded), Some(witness(vec![3, 9])));
        assert_eq!([Witness::decode(&encoded[..16]), Witness::decode(&encoded[1..])], [None, None]);
    }

    #[test]
    fn unconfirmed_commit_of_one_connection_does_not_hide_a_lost_one_of_another() {
        let witness = witness(vec![3, 9]);
        assert!(witness.is_in(&StoredCommits(vec![(1, 9), (0, 4)])));
        assert!(!witness.is_in(&StoredCommits(vec![(0, 10), (1, 8)])));
        assert!(!witness.is_in(&StoredCommits(Vec::new())));
    }
}
