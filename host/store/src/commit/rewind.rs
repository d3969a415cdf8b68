//! Rewinds: what a store does about a database that has gone back in time.
//!
//! [`forebay_sql::witness`] stops the writes if the database lacks a commit that it has confirmed. The store is then of
//! no more use, and neither is anything that was derived from it, so the server drops all of that and opens a new
//! store.
//!
//! This module checks the witnesses of earlier stores, keeps the current one in a file, and commits *beats*: small
//! regular writes that advance the witness and record when the writer was last alive.
//!
//! A writer has a row in the table `writer` for its last beat, and a *slot* for each of its write connections: a row in
//! `commit_witness` with the number of that connection's last commit.
//!
//! Invariants:
//! - Whatever a host keeps of the database was committed by it or read with [`Store::read_witnessed`]. It is therefore
//!   valid for as long as the database contains the host's [`Witness`].
//! - A host acts only on its own witnesses. One that finds its old state invalid does not disturb the others.
//! - The first host to notice a rewind records it, together with the incident for its operational event and the
//!   `hold` on the work that it has brought back.

pub(crate) mod hold;
pub(crate) mod record;
pub(crate) mod restore;
mod survey;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_sql::witness::{CREATE_WRITER, LiveWitness, REWINDS, StoredCommits, Witness};
use forebay_sql::{Connection, FromRow, Query, SqlError, columns, query, server};
use futures_util::future::BoxFuture;
use metrics::{counter, describe_counter};
use tokio::sync::watch;

use self::record::{Record, RewindRecord, Tail};
use crate::commit::activity::ChangeCounts;
use crate::commit::transaction::Transaction;
use crate::handles::RewindLog;
use crate::{DatabaseUrl, Store, StoreError, StoreOptions};

const NOTICED: &str = "forebay_store_rewinds_total";

/// The file in the data directory that holds a recent witness, so that a stopped host notices a rewind too.
const WITNESS_FILE: &str = "witness";

/// Interval at which a store saves its witness.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of such intervals after which a store on a server commits a beat, unless a heartbeat has included one.
const BEAT_AFTER_SAVES: u32 = 3;

/// Interval at which a store asks whether a restore has ended, and the timeout for the answer.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(500);
const RESTORE_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of the most recently seen writers whose rows are kept. Each start of a host adds one.
pub(crate) const WRITERS_MAX: u32 = 4_096;

/// Maximum number of writers that one start deletes.
const PRUNED_MAX: u32 = 16;

/// Number of rows that a witnessed read declares to the writer, which puts about a thousand rows in one transaction.
/// These reads share their queue with the numbering of new messages, which must not wait for many of them.
const READ_ROWS: usize = 256;

const BEAT: &str = "UPDATE writer SET beat = :beat, seen_at = :seen_at WHERE id = :writer";
const LAST_BEAT: &str = "SELECT beat FROM writer WHERE id = :writer";
const WRITERS: &str = "SELECT count(*) AS writers, min(seen_at) AS oldest FROM writer";
const SURPLUS: &str = "SELECT id FROM writer ORDER BY seen_at DESC, id LIMIT :limit OFFSET :kept";
const DELETE_SLOTS: &str = "DELETE FROM commit_witness WHERE writer IN {batch}";
const DELETE_WRITERS: &str = "DELETE FROM writer WHERE id IN {batch}";

pub(crate) fn describe() {
    describe_counter!(NOTICED, "Times the database went back in time and this host was the first to notice");
    counter!(NOTICED).increment(0);
}

/// What a store needs to notice a rewind.
pub(crate) struct RewindGuard {
    pub(crate) witness: Arc<LiveWitness>,
    file: PathBuf,
    /// The latest times in a SQLite database before the store wrote to it. If a rewind is found, they tell from when on
    /// commits may be lost, which the store's own writes would hide.
    tail: Option<Tail>,
    url: Option<DatabaseUrl>,
    env: Env,
    saves_since_beat: AtomicU32,
}

/// What a beat has read.
pub(crate) struct Beat {
    /// The number of recorded rewinds.
    rewinds: u64,
    /// The database's time.
    seen_at: Timestamp,
    /// How many changes the other hosts have committed, from which an idle host learns that it must poll again.
    changes: ChangeCounts,
}

/// What became of the commits of a witness.
#[derive(Debug, Clone, PartialEq)]
enum Verdict {
    Present,
    /// The writer's rows are too old to have been kept, so their absence is no evidence of a rewind.
    Forgotten,
    /// They were lost in a rewind that is already recorded.
    Lost,
    /// They were lost, and this transaction has added the last rewind of this record.
    NewlyLost(RewindRecord),
}

/// The code of [`Store::read_witnessed`]. Each attempt of the transaction runs a clone of it.
pub(crate) trait Read<T>:
    for<'c> FnOnce(&'c mut Connection<'_>) -> BoxFuture<'c, Result<T, SqlError>> + Clone + Send + Sync + 'static
{
}

impl<T, F> Read<T> for F where
    F: for<'c> FnOnce(&'c mut Connection<'_>) -> BoxFuture<'c, Result<T, SqlError>> + Clone + Send + Sync + 'static
{
}

impl RewindGuard {
    /// Creates the witness of a store that is being opened, with `slots` write connections.
    pub(crate) async fn create(
        connection: &mut Connection<'_>,
        slots: u32,
        options: &StoreOptions,
        env: &Env,
    ) -> Result<Arc<Self>, StoreError> {
        let [writer @ .., _, _] = env.id_entropy();
        let now = env.now();
        let tail = if connection.engine().is_server() { None } else { Some(Tail::read(connection, now).await?) };
        // Without its sign, the ID can be written as a literal on every engine.
        let witness = LiveWitness::create(connection, i64::from_be_bytes(writer) & i64::MAX, slots, now).await?;
        let file = options.data.join(WITNESS_FILE);
        let url = options.database_url.clone();
        let saves_since_beat = AtomicU32::new(BEAT_AFTER_SAVES);
        Ok(Arc::new(Self { witness: Arc::new(witness), file, tail, url, env: env.clone(), saves_since_beat }))
    }

    /// Writes the witness to the data directory. It is not synced, because the file only serves to report a rewind to
    /// the operator. State on disk, such as an index of messages, stores a witness of its own.
    pub(crate) fn save(&self) {
        if let Err(error) = overwrite(&self.file, &self.witness.get().encode()) {
            tracing::debug!(%error, "failed to save the witness");
        }
    }
}

/// Replaces a small file in place, which needs no free space and never leaves it empty.
fn overwrite(path: &Path, contents: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(contents)?;
    file.set_len(contents.len() as u64)
}

impl RewindLog<'_> {
    /// Subscribes to the witness of this store. It covers every result that the store has returned from a write, or
    /// from a read that is documented as witnessed.
    pub fn subscribe_witness(self) -> watch::Receiver<Witness> {
        self.store.guard.witness.current.subscribe()
    }

    /// Returns `true` if the database contains the commits of `witness`. From then on, this store's own witness
    /// stands for them too.
    ///
    /// Otherwise whatever was derived from them must be discarded. The rewind is recorded, unless it already is.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes), or [`StoreError::Unavailable`] if this host has already noticed a rewind.
    pub async fn contains(self, witness: &Witness) -> Result<bool, StoreError> {
        let own = &self.store.guard.witness;
        if witness.writer == own.get().writer {
            return Ok(own.check().map(|()| true)?);
        }
        let witness = witness.clone();
        let guard = Arc::clone(&self.store.guard);
        let verdict = self.store.write_feed("verify_witness", 1, move |tx| Box::pin(judge(tx, witness, guard))).await?;
        if let Verdict::NewlyLost(record) = &verdict {
            self.report(record);
        }
        Ok(verdict == Verdict::Present)
    }

    /// Records that the database is a copy, whose original may have gone on with its work. That is a rewind
    /// too: the copy lacks the original's later commits. It is recorded once for each `place`, which identifies where
    /// the copy is kept.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn record_copy(self, place: String) -> Result<(), StoreError> {
        let guard = Arc::clone(&self.store.guard);
        let record = self.store.write_rows("record_copy", 1, move |tx| Box::pin(add_copy(tx, place, guard))).await?;
        record.iter().for_each(|record| self.report(record));
        Ok(())
    }

    /// Notices a backup that was put into the data directory without `forebay restore`.
    pub(crate) async fn check_for_backup(self) -> Result<(), StoreError> {
        let Some(tail) = self.store.guard.tail else { return Ok(()) };
        if record::is_backup(&mut self.store.read_connection().await?.connection()).await? {
            let now = self.store.guard.env.now();
            let record =
                self.store.write_rows("record_backup", 1, move |tx| Box::pin(add_backup(tx, tail, now))).await?;
            self.report(&record);
        }
        Ok(())
    }

    /// Applies and logs a rewind that this host has recorded.
    fn report(self, record: &RewindRecord) {
        self.remember(record);
        let Some(rewind) = record.rewinds.items.last() else { return };
        counter!(NOTICED).increment(1);
        tracing::error!(
            since = %rewind.since,
            until = %rewind.until,
            "the database has gone back in time: what was accepted in this interval may be lost, and the work from \
             before it is held; see `forebay rewind`"
        );
    }

    /// Checks the witness that the previous store left in the data directory.
    pub(crate) async fn check_saved_witness(self) -> Result<(), StoreError> {
        if let Some(saved) = record::saved_witness(&self.store.guard.file)
            && !self.contains(&saved).await?
        {
            tracing::warn!("the database lacks commits that this host has seen; rebuilding what was derived from them");
        }
        Ok(())
    }

    /// Waits until this store has noticed a rewind. From then on, all of its writes fail.
    pub async fn rewound(self) {
        let mut is_rewound = self.store.guard.witness.is_rewound.subscribe();
        is_rewound.wait_for(|is_rewound| *is_rewound).await.expect("the store holds the sender");
    }

    /// Keeps the witness fresh, and returns when the store must be replaced: the database has gone back in time, and no
    /// restore is still in progress. Cancel safe.
    pub async fn watch(self) {
        tokio::select! {
            () = self.rewound() => {}
            () = self.beat() => {}
        }
        self.save_witness().await;
        // A server may still be loading a dump, and a new store must not start on half of the tables. SQLite has no
        // URL, and is only restored while it is closed.
        let Some(url) = &self.store.guard.url else { return };
        let log = RateLimitedLog::default();
        loop {
            let witness = self.store.guard.witness.get();
            let reason = match tokio::time::timeout(RESTORE_POLL_TIMEOUT, is_restored(url, &witness)).await {
                Ok(Ok(true)) => return,
                Ok(Ok(false)) => {
                    "its tables are from different times; if no restore is running, restart this host".into()
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it does not respond".to_owned(),
            };
            if log.should_log(self.store.guard.env.clock.monotonic()) {
                tracing::warn!(reason, "waiting for the restore of the database to finish");
            }
            env::sleep(RESTORE_POLL_INTERVAL).await;
        }
    }

    /// Runs forever. Failed writes are tracked by `health`, and the next beat makes up for them.
    async fn beat(self) {
        let _ = self.prune_writers().await;
        let own = &self.store.guard.witness;
        let mut changes = self.subscribe_witness();
        changes.mark_changed();
        loop {
            if changes.borrow_and_update().has_changed() {
                self.save_witness().await;
            }
            env::sleep(SAVE_INTERVAL).await;
            // Without beats, an idle host would not notice that a server has lost commits. The heartbeat that renews
            // its leases usually includes one, and then resets the count.
            let witness = Arc::clone(own);
            if self.store.is_shared()
                && self.store.guard.saves_since_beat.fetch_add(1, Ordering::Relaxed) >= BEAT_AFTER_SAVES
                && let Ok(beat) = self.store.write_urgent("beat", move |tx| Box::pin(beat(tx, witness))).await
            {
                self.record_beat(beat);
                // The count restarts at 1 here, because a whole interval passes before the next check. A heartbeat
                // restarts it at 0, because it commits in the middle of an interval.
                self.store.guard.saves_since_beat.store(1, Ordering::Relaxed);
            }
        }
    }

    /// Applies what a committed beat has read.
    pub(crate) fn record_beat(self, Beat { rewinds, seen_at, changes }: Beat) {
        self.store.guard.saves_since_beat.store(0, Ordering::Relaxed);
        self.store.guard.witness.current.send_modify(|current| {
            current.rewinds = current.rewinds.max(rewinds);
            current.seen_at = seen_at;
        });
        self.store.writer.notifiers.activity.compare(changes);
    }

    /// Deletes the rows of the oldest writers beyond [`WRITERS_MAX`].
    pub(crate) async fn prune_writers(self) -> Result<(), StoreError> {
        self.store.write("prune_writers", |tx| Box::pin(prune(tx))).await
    }

    async fn save_witness(self) {
        let guard = Arc::clone(&self.store.guard);
        // This fails only while the runtime shuts down.
        let _ = env::spawn_blocking(move || guard.save()).await;
    }
}

impl Store {
    /// Runs a read whose result the caller keeps, so that the witness must cover it.
    ///
    /// On a server, a plain read may see another host's commit, or an unconfirmed one, whose loss this store's witness
    /// would not show. The read therefore runs in a write transaction. A rewind loses only the latest commits, so if it
    /// loses what was read, it loses that transaction too. On SQLite, it is enough to wait until what the read has seen
    /// is durable.
    pub(crate) async fn read_witnessed<T: Send + 'static>(
        &self,
        operation: &'static str,
        read: impl Read<T>,
    ) -> Result<T, StoreError> {
        if self.is_shared() {
            self.write_feed(operation, READ_ROWS, move |tx| read(&mut tx.connection)).await
        } else {
            self.read_durable(operation, async |connection| Ok(read(connection).await?)).await
        }
    }

    /// Like [`Store::read_witnessed`], but decodes all rows of `queries` as `T`.
    pub(crate) async fn query_witnessed<T: FromRow<M> + Send + 'static, M: 'static>(
        &self,
        operation: &'static str,
        queries: Vec<Query>,
    ) -> Result<Vec<T>, StoreError> {
        if queries.is_empty() {
            return Ok(Vec::new());
        }
        self.read_witnessed(operation, move |connection| connection.query_all(queries)).await
    }
}

/// Finds out whether the database has the commits of `witness`, and records the rewind if nobody has done so yet.
async fn judge(tx: &mut Transaction<'_>, witness: Witness, guard: Arc<RewindGuard>) -> Result<Verdict, SqlError> {
    let stored = StoredCommits::decode(tx.connection.query(witness.query()).await?)?;
    if witness.is_in(&stored) {
        return Ok(Verdict::Present);
    }
    let (writers, oldest): (u32, Timestamp) =
        tx.connection.query(query!(WRITERS)).await?.one(columns!(writers, oldest))?;
    // If the table is full of writers that were all seen later, pruning explains why this one is missing.
    if stored.latest().is_none() && writers >= WRITERS_MAX && oldest >= witness.seen_at {
        return Ok(Verdict::Forgotten);
    }
    let mut record = Record::lock(tx, guard.env.now()).await?;
    if record.covers(tx, &witness) {
        return Ok(Verdict::Lost);
    }
    // `complete_at` is a time up to which the database has all commits. The tail gives that time, unless a host was
    // seen later than the witness. That host has run since the rewind, so the tail is from its writes.
    let complete_at = match guard.tail.filter(|tail| tail.host_seen_at <= witness.seen_at) {
        Some(tail) => tail.complete_at,
        None => record::complete_at(&mut tx.connection, &witness, guard.witness.get().writer).await?,
    };
    record.add(tx, complete_at, Some(&witness)).await?;
    Ok(Verdict::NewlyLost(record.stored))
}

async fn add_backup(tx: &mut Transaction<'_>, tail: Tail, now: Timestamp) -> Result<RewindRecord, SqlError> {
    let mut record = Record::lock(tx, now).await?;
    record.add(tx, tail.complete_at, None).await?;
    Ok(record.stored)
}

/// Returns the record if it has gained a rewind.
async fn add_copy(
    tx: &mut Transaction<'_>,
    place: String,
    guard: Arc<RewindGuard>,
) -> Result<Option<RewindRecord>, SqlError> {
    let mut record = Record::lock(tx, guard.env.now()).await?;
    if record.stored.copied_to.as_ref() == Some(&place) {
        return Ok(None);
    }
    record.stored.copied_to = Some(place);
    // A restore onto a new disk also makes a copy, and is already waiting for the operator.
    let is_waiting = match guard.tail {
        Some(tail) => record.holds_all(tx, tail).await?,
        None => record.stored.rewinds.restored.is_some(),
    };
    if is_waiting {
        record.save(tx).await?;
        return Ok(None);
    }
    let own = guard.witness.get();
    let complete_at = match guard.tail {
        Some(tail) => tail.complete_at,
        None => record::complete_at(&mut tx.connection, &own, own.writer).await?,
    };
    record.add(tx, complete_at, None).await?;
    Ok(Some(record.stored))
}

/// Records that the store is alive.
pub(crate) async fn beat(tx: &mut Transaction<'_>, witness: Arc<LiveWitness>) -> Result<Beat, SqlError> {
    let writer = witness.get().writer;
    let (rewinds, seen_at) = tx.connection.query(query!(REWINDS)).await?.one(columns!(rewinds, seen_at))?;
    let changes = ChangeCounts::decode(tx.connection.query(ChangeCounts::query(writer)).await?)?;
    // As `upkeep`, the beat does not count as a change, which would keep idle hosts polling.
    tx.connection.buffer(query!(BEAT, beat = witness.next_number(), seen_at, writer).upkeep());
    Ok(Beat { rewinds, seen_at, changes })
}

async fn prune(tx: &mut Transaction<'_>) -> Result<(), SqlError> {
    let surplus: Vec<i64> = tx.connection.query_all(query!(SURPLUS, limit = PRUNED_MAX, kept = WRITERS_MAX)).await?;
    tx.connection.buffer(surplus.iter().map(|&writer| query!(DELETE_SLOTS, writer)));
    tx.connection.buffer(surplus.iter().map(|&id| query!(DELETE_WRITERS, id)));
    Ok(())
}

/// Returns `false`, or fails, while a dump is being loaded. Changes nothing.
///
/// Dumps list tables by name, so `commit_witness` is loaded before those that matter, and `writer` last. `mysqldump`
/// replaces one table at a time: until the end, `writer` has a beat whose commit `commit_witness` lacks. `pg_dump` adds
/// the keys after all data, and the insert fails without the last of them.
pub(crate) async fn is_restored(url: &DatabaseUrl, witness: &Witness) -> Result<bool, StoreError> {
    let mut session = server::session(url).await?;
    let mut connection = session.connection();
    let writer = witness.writer;
    connection.begin();
    connection.buffer(query!(CREATE_WRITER, writer, beat = 0_u64, seen_at = witness.seen_at));
    let beat: u64 = connection.query_one(query!(LAST_BEAT, writer)).await?;
    let stored = StoredCommits::decode(connection.query(witness.query()).await?)?;
    connection.rollback().await?;
    session.close().await;
    Ok(beat <= stored.latest().unwrap_or(0))
}
