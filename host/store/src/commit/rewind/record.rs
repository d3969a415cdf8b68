//! The record of rewinds and of the hold, and the interval that a rewind may have lost.
//!
//! A host notices a [rewind](super) by its witness. The record tells operators in which interval events may have been
//! lost, so that they can have them resent. It also says which work is on hold until an operator releases it, and which
//! tokens and links are refused.
//!
//! The record is one row of `resource`, the table of runtime configuration that every host already follows, so it needs
//! no poll of its own.
//!
//! The start of an interval comes from the table `writer`, which has a row for each time that a host has opened the
//! store. Its `seen_at` is the time of that opening. On a server, the host then advances it every few seconds with a
//! small commit, called a *beat*. If a beat has survived, so have all commits before it. `CLOCK_TOLERANCE` is the
//! difference between clocks that the intervals allow for.
//!
//! The loss of commits that no returning host has seen goes unrecorded, but then there is no stale state either.
//!
//! Invariants:
//! - An interval starts before a commit that is known to have survived. A row that was written after the rewind proves
//!   nothing, and hosts that saw none of the lost commits may have written for days.
//! - A witness carries what the record said, so a rewind that loses the record takes over its start and its hold.

use std::path::Path;
use std::time::Duration;

use forebay_api::{Rewind, Rewinds, RewindsUpdate};
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::tenant::RestoredHold;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_sql::backup::BACKUP_WRITER;
use forebay_sql::witness::{ANNOUNCE, ANNOUNCEMENT_SLOT, BACKUP_MARK, REWINDS, Witness};
use forebay_sql::{Connection, SqlError, columns, corrupt, query};
use serde::{Deserialize, Serialize};

use super::survey;
use crate::StoreError;
use crate::catalog::resource_changes;
use crate::catalog::resources::{self, REWINDS_KIND, Resource, ResourceChange, ResourceKey, ResourceOp, TOKEN_KIND};
use crate::commit::transaction::Transaction;
use crate::commit::transaction::incidents::{IncidentKey, IncidentKind};
use crate::handles::RewindLog;
use crate::operations::watchdog;

/// Number of rewinds that the record lists.
const LISTED_MAX: usize = 16;

const DOCUMENT: &str = "SELECT document FROM resource WHERE kind = :kind AND tenant = '' AND name = :name";
const ANY_OF_KIND: &str = "SELECT id FROM resource WHERE kind = :kind LIMIT 1";
const LAST_OF_KIND: &str = "SELECT id FROM resource WHERE kind = :kind ORDER BY id DESC LIMIT 1";
const SET_COUNT: &str = "UPDATE mark SET value = :number WHERE name = 'rewinds'";
const IDENTITY: &str = "SELECT id FROM store_identity";
/// The longest time that any host lets a webhook take from its start until it is stored.
const REQUEST_MS: &str = "SELECT value FROM mark WHERE name = 'request_ms'";
const RAISE_REQUEST_MS: &str = "UPDATE mark SET value = greatest(value, :millis) WHERE name = 'request_ms'";

const WRITER: &str = "SELECT id FROM writer WHERE id = :id";
const WRITERS: &str = "SELECT id FROM writer ORDER BY id";
const DELETE_WRITER: &str = "DELETE FROM writer WHERE id = :id";
const OTHER_WRITERS: &str = "SELECT id, seen_at FROM writer WHERE id <> :writer";
const LAST_WRITER: &str = "SELECT id, seen_at FROM writer WHERE seen_at <= :latest ORDER BY seen_at DESC LIMIT 1";

/// Selects the counters of the runs that events have started, and that have neither succeeded nor failed for good.
const UNFINISHED_RUNS: &str = "
    SELECT count FROM work_item_counter WHERE work_type = {connector_event} AND state NOT IN ({done}, {dead})";

/// Leaves out two kinds of rows. One that an operator has replayed is not the end of its run, which went on in the
/// replay. A signal is stored with a finished row too, although it is not a run.
const FINISHED_RUNS: &str = "
    SELECT count(*) FROM (
        SELECT ordinal FROM work_item {index:work_item_retention}
        WHERE retention_key > :low AND retention_key < :high AND replayed_at IS NULL
            AND (SELECT is_consumed FROM signal_event WHERE signal_event.event_id = work_item.event_id) IS NULL
        LIMIT :limit
    ) AS finished";

/// The end of a database to which nothing has been written since it went back in time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tail {
    /// A time up to which it has all commits.
    pub(super) complete_at: Timestamp,
    /// When it last saw a host.
    pub(super) host_seen_at: Timestamp,
}

impl Tail {
    /// Ignores times after `now`, which a wrong clock has written.
    pub(super) async fn read(connection: &mut Connection<'_>, now: Timestamp) -> Result<Self, SqlError> {
        let latest = now + CLOCK_TOLERANCE;
        let last = connection.query(query!(LAST_WRITER, latest)).await?.optional(columns!(id, seen_at))?;
        let (writer, seen_at): (i64, Timestamp) = last.unwrap_or_default();
        // A backup of a running SQLite host contains a row with this ID, which is no host's. It has the time at which
        // the backup was taken.
        if writer == BACKUP_WRITER {
            return Ok(Self { complete_at: seen_at, ..Self::default() });
        }
        let mut stored_at: Vec<Timestamp> = Vec::new();
        // SQLite has no beats, but all of its rows are dated by one clock.
        if !connection.engine().is_server() {
            stored_at = connection.query_all(watchdog::newest_rows()).await?;
        }
        let complete_at = stored_at.into_iter().filter(|at| *at <= latest).fold(seen_at, Ord::max);
        Ok(Self { complete_at, host_seen_at: seen_at })
    }
}

/// The stored record of rewinds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RewindRecord {
    /// What operators see of it.
    #[serde(flatten)]
    pub rewinds: Rewinds,
    /// The work that the latest rewind has brought back. It is held while `rewinds.restored` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restored_work: Option<RestoredWork>,
    /// The latest version of any resource when that rewind was recorded. An earlier release did not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_version: Option<u64>,
    /// The place of the latest copy that was noticed. See [`RewindLog::record_copy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copied_to: Option<String>,
}

impl RewindRecord {
    /// Returns `true` if `token` must be refused, because a rewind may have undone its revocation.
    pub fn suspends(&self, token: &Resource) -> bool {
        self.rewinds.tokens_suspended && self.last_version.is_none_or(|version| token.id <= version)
    }

    /// Returns `true` if the contents of `resource` are from before a rewind, which may have lost later changes.
    pub fn has_restored(&self, resource: &Resource) -> bool {
        self.last_version.is_some_and(|version| resource.version <= version)
    }

    pub(super) fn restored_hold(&self) -> RestoredHold {
        match self.restored_work {
            Some(restored) if self.rewinds.restored.is_some() => RestoredHold::Active(restored),
            Some(_) => RestoredHold::Released,
            None => RestoredHold::Never,
        }
    }
}

/// The record, locked by a transaction.
pub(super) struct Record {
    pub(super) stored: RewindRecord,
    /// The number of the latest rewind.
    count: u64,
    /// The latest version of any resource.
    version: u64,
    host_now: Timestamp,
    /// The time on the clock that dates the rows of `writer`.
    pub(super) database_now: Timestamp,
}

impl Record {
    pub(super) async fn lock(tx: &mut Transaction<'_>, host_now: Timestamp) -> Result<Self, SqlError> {
        let version = resources::lock_all(tx).await?;
        let stored = load_record(&mut tx.connection).await?;
        let (count, server_now) = tx.connection.query(query!(REWINDS)).await?.one(columns!(rewinds, seen_at))?;
        let database_now = if tx.connection.engine().is_server() { server_now } else { host_now };
        Ok(Self { stored, count, version, host_now, database_now })
    }

    /// Returns `true` if the rewind that lost the commits of `witness` has been recorded.
    pub(super) fn covers(&self, tx: &Transaction<'_>, witness: &Witness) -> bool {
        // `witness.rewinds` is the number of the last rewind that its host knew of, so only a later one can be meant.
        let mut later = self.stored.rewinds.items.iter().filter(|rewind| rewind.number > witness.rewinds);
        if !tx.connection.engine().is_server() {
            return later.next().is_some();
        }
        // With several hosts, the next number may have gone to a rewind that lost other commits. The witness's last
        // beat must therefore lie in the interval. It may be a little after `noticed_at`, since clocks differ. The
        // interval ends a whole tolerance after that, so half of one leaves room for the commits that followed the
        // beat.
        later.any(|rewind| (rewind.since..=rewind.noticed_at + CLOCK_TOLERANCE / 2).contains(&witness.seen_at))
    }

    /// Returns `true` if the latest rewind is still reported, and holds all work and tokens of a database that ends with
    /// `tail`.
    pub(super) async fn holds_all(&self, tx: &mut Transaction<'_>, tail: Tail) -> Result<bool, SqlError> {
        let RewindRecord { rewinds, restored_work, last_version, .. } = &self.stored;
        let is_current = |rewind: &Rewind| !rewind.acknowledged && rewind.noticed_at >= tail.complete_at;
        let holds_work = restored_work.is_none() || rewinds.restored.is_some();
        let token: Option<u64> = tx.connection.query_optional(query!(LAST_OF_KIND, kind = TOKEN_KIND)).await?;
        let holds_tokens = token.is_none() || (rewinds.tokens_suspended && token <= *last_version);
        Ok(rewinds.items.last().is_some_and(is_current) && holds_work && holds_tokens)
    }

    /// Records a rewind that has kept all commits up to `complete_at`, and holds what it has brought back. `witness` is
    /// from before the rewind.
    pub(super) async fn add(
        &mut self,
        tx: &mut Transaction<'_>,
        complete_at: Timestamp,
        witness: Option<&Witness>,
    ) -> Result<(), SqlError> {
        let request_ms: u64 = tx.connection.query_one(query!(REQUEST_MS)).await?;
        // The interval is in the senders' time. A lost request may have been sent `request_ms` before its commit, by a
        // clock that differs from ours. If the database's clock is ahead of the host's, the start moves back by that
        // too, because either may be the one that agrees with the senders'.
        let margin = Duration::from_millis(request_ms) + CLOCK_TOLERANCE + self.database_now.since(self.host_now);
        let mut since = (complete_at.min(self.database_now) - margin).max(Timestamp::default());
        let mut noticed_at = self.host_now.max(self.database_now);
        let rewinds = &mut self.stored.rewinds;
        if let Some(witness) = witness {
            // This rewind may have lost the record of earlier ones. The witness remembers where their intervals began,
            // so the new interval can cover them too.
            let is_known = |rewind: &Rewind| rewind.since == witness.lost_since;
            let has_lost_record = witness.rewinds > self.count || !rewinds.items.iter().any(is_known);
            if has_lost_record {
                since = since.min(witness.lost_since);
            }
            noticed_at = noticed_at.max(witness.seen_at);
            self.count = self.count.max(witness.rewinds);
            rewinds.held |= witness.is_held;
        }
        if rewinds.items.len() >= LISTED_MAX {
            let oldest = rewinds.items.remove(0);
            if !oldest.acknowledged {
                // The new interval absorbs the one that is dropped, which the operator has yet to deal with.
                since = since.min(oldest.since);
            }
        }
        self.count += 1;
        let number = self.count;
        let until = noticed_at + CLOCK_TOLERANCE;
        let runs = count_runs(&mut tx.connection, since).await?;
        rewinds.items.push(Rewind { number, since, until, noticed_at, runs, acknowledged: false });

        // The lost commits may have revoked any token, and carried out or cancelled any unfinished work.
        let token: Option<u64> = tx.connection.query_optional(query!(ANY_OF_KIND, kind = TOKEN_KIND)).await?;
        rewinds.tokens_suspended = token.is_some();
        let (restored_work, amount) = survey::unfinished_work(&mut tx.connection, noticed_at).await?.unzip();
        rewinds.restored = amount;
        self.stored.restored_work = restored_work;
        self.stored.last_version = Some(self.version);
        tx.connection.buffer(query!(DELETE_WRITER, id = BACKUP_MARK));
        announce(&mut tx.connection, number).await?;

        // The incident is later reported to the operator, in a message that names this store.
        let identity: [u8; 16] = tx.connection.query_one(query!(IDENTITY)).await?;
        let key = IncidentKey::new(IncidentKind::Rewind, "", data_encoding::HEXLOWER.encode(&identity));
        tx.incidents.count_without_example(key, tx.time(self.host_now).now);
        tx.connection.buffer(query!(SET_COUNT, number));
        self.save(tx).await
    }

    pub(super) async fn save(&self, tx: &mut Transaction<'_>) -> Result<(), SqlError> {
        let key = ResourceKey::new(REWINDS_KIND, None, REWINDS_KIND);
        let op = ResourceOp::Set(serde_json::json!(self.stored).to_string());
        resource_changes::apply(tx, ResourceChange { key, op, expected: None, count_max: None, now: self.host_now })
            .await?;
        Ok(())
    }
}

impl RewindLog<'_> {
    /// Returns the latest rewinds, and whether work is held.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn list(self) -> Result<Rewinds, StoreError> {
        Ok(load(&mut self.store.read_connection().await?.connection()).await?)
    }

    /// Acknowledges a rewind, or changes the hold. Returns `None` and changes nothing if the rewind is not listed.
    ///
    /// A host applies the hold when it next calls [`Resources::since`](crate::handles::Resources::since).
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn update(self, update: RewindsUpdate, now: Timestamp) -> Result<Option<Rewinds>, StoreError> {
        self.store.write_rows("update_rewinds", 1, move |tx| Box::pin(apply(tx, update, now))).await
    }

    /// Makes the intervals of later rewinds allow for requests that take up to `time` to be stored.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn allow_for_requests(self, time: Duration) -> Result<(), StoreError> {
        let millis = time.as_millis() as u64;
        let stored: u64 = self.store.query_one(query!(REQUEST_MS)).await?;
        let raise = (stored < millis).then(|| query!(RAISE_REQUEST_MS, millis));
        self.store.write_queries("allow_for_requests", Vec::from_iter(raise)).await
    }

    /// Applies the record, if it is among the resources that have `changed`.
    pub(crate) fn follow_rewinds(self, changed: &[Resource]) -> Result<(), StoreError> {
        if let Some(resource) = changed.iter().rfind(|resource| resource.key.kind == REWINDS_KIND) {
            self.remember(&parse(&resource.document)?);
        }
        Ok(())
    }

    /// Copies the hold to the directory of tenants, which runs and deliveries already consult before they start, and to
    /// the witness what must outlast the loss of the record.
    pub(super) fn remember(self, record: &RewindRecord) {
        let rewinds = &record.rewinds;
        let number = rewinds.items.last().map_or(0, |rewind| rewind.number);
        let tenants = self.store.tenants().directory();
        tenants.set_restored_hold(number, record.restored_hold());
        tenants.set_hold(rewinds.held);
        // The latest one counts even if it is acknowledged, because what was resent for it can be lost again.
        let span = Rewind::span(rewinds.open().chain(rewinds.items.last()));
        self.store.guard.witness.current.send_modify(|witness| {
            witness.rewinds = witness.rewinds.max(number);
            witness.lost_since = span.map_or(Timestamp::MAX, |(since, _)| since);
            witness.is_held = rewinds.held;
        });
    }
}

pub(crate) async fn load(connection: &mut Connection<'_>) -> Result<Rewinds, SqlError> {
    Ok(load_record(connection).await?.rewinds)
}

pub(super) async fn load_record(connection: &mut Connection<'_>) -> Result<RewindRecord, SqlError> {
    let document: Option<String> =
        connection.query_optional(query!(DOCUMENT, kind = REWINDS_KIND, name = REWINDS_KIND)).await?;
    document.as_deref().map_or_else(|| Ok(RewindRecord::default()), parse)
}

fn parse(document: &str) -> Result<RewindRecord, SqlError> {
    serde_json::from_str(document).map_err(|error| corrupt("record of rewinds", error))
}

async fn apply(tx: &mut Transaction<'_>, update: RewindsUpdate, now: Timestamp) -> Result<Option<Rewinds>, SqlError> {
    let mut record = Record::lock(tx, now).await?;
    let rewinds = &mut record.stored.rewinds;
    if let Some(number) = update.acknowledge {
        let Some(rewind) = rewinds.items.iter_mut().find(|rewind| rewind.number == number) else {
            return Ok(None);
        };
        rewind.acknowledged = true;
    }
    rewinds.held = update.held.unwrap_or(rewinds.held);
    if update.held == Some(false) {
        rewinds.restored = None;
    }
    if update.resume_tokens {
        rewinds.tokens_suspended = false;
    }
    record.save(tx).await?;
    Ok(Some(record.stored.rewinds))
}

/// Returns a time up to which the database has all commits, although it lacks some of `lost`. `own` is the writer that
/// asks.
pub(super) async fn complete_at(
    connection: &mut Connection<'_>,
    lost: &Witness,
    own: i64,
) -> Result<Timestamp, SqlError> {
    let writers: Vec<(i64, Timestamp)> =
        connection.query(query!(OTHER_WRITERS, writer = own)).await?.all(columns!(id, seen_at))?;
    // A writer that has lost a commit makes no further one, so its last beat in the table is from before the loss.
    if let Some((_, seen_at)) = writers.iter().find(|(id, _)| *id == lost.writer) {
        return Ok(*seen_at);
    }
    // The writer of `lost` has no row, so it started after the last commit that survived. A row from just before its
    // time could be from after the rewind, on a server with another clock. Such a row is used only if there is no older
    // one.
    let earlier = || writers.iter().map(|(_, seen_at)| *seen_at).filter(|seen_at| *seen_at <= lost.seen_at);
    let certain = earlier().filter(|seen_at| *seen_at < lost.seen_at - CLOCK_TOLERANCE).max();
    Ok(certain.or_else(|| earlier().min()).unwrap_or_default())
}

/// Returns `true` if the database is a backup in which no rewind has been recorded yet.
pub(super) async fn is_backup(connection: &mut Connection<'_>) -> Result<bool, SqlError> {
    Ok(connection.query_optional::<i64, _>(query!(WRITER, id = BACKUP_MARK)).await?.is_some())
}

/// Counts the runs that had not ended by `since`.
async fn count_runs(connection: &mut Connection<'_>, since: Timestamp) -> Result<u64, SqlError> {
    let since = since.as_millis();
    let mut counts: Vec<i64> = connection.query_all(query!(UNFINISHED_RUNS)).await?;
    // `retention_key` is the time at which a run ended, negated if it has failed, so there are two ranges to count.
    for (low, high) in [(since - 1, i64::MAX), (-i64::MAX, (1 - since).min(0))] {
        counts.push(connection.query_one(query!(FINISHED_RUNS, low, high, limit = Rewind::RUNS_MAX)).await?);
    }
    Ok(u64::try_from(counts.into_iter().sum::<i64>()).unwrap_or(0).min(Rewind::RUNS_MAX))
}

/// Returns the witness that a store has left in `file`.
pub(super) fn saved_witness(file: &Path) -> Option<Witness> {
    std::fs::read(file).ok().and_then(|bytes| Witness::decode(&bytes))
}

/// Tells all hosts on a server that the rewind `number` has been recorded. One that has lost no commit keeps running,
/// and would otherwise go on with the restored work until its next poll.
async fn announce(connection: &mut Connection<'_>, number: u64) -> Result<(), SqlError> {
    if connection.engine().is_server() {
        let writers: Vec<i64> = connection.query_all(query!(WRITERS)).await?;
        connection.buffer(
            writers.into_iter().map(|writer| query!(ANNOUNCE, writer, slot = ANNOUNCEMENT_SLOT, latest = number)),
        );
    }
    Ok(())
}
