//! Deletes the generations that nothing needs any more, and the packs that have been removed. The supervisor's
//! retention task calls this once per pass.
//!
//! ```text
//!   staged or retired ──(unused for the period, or its pack is removed)──> closed ──(wait)──> deleted
//! ```
//!
//! Intake does not lock a generation (see `commit::transaction::authority`), so a transaction may be adding work to one
//! at any time. A generation is therefore *closed* first, after which it takes no new work. It is deleted only if
//! nothing refers to it after a grace period that outlasts every transaction. Every change here locks the pack's row,
//! as do installations and activations, which reopen a generation.
//!
//! A *staged* generation has been installed but not activated, and a *retired* one is no longer active.
//!
//! Only a pack's generations show that it has moved a scope of business keys to a SQL destination of another name, and
//! other packs may still spend those keys under the former one. One generation with each name therefore stays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::model::generation::EntryPoints;
use forebay_core::model::names::{DestinationName, PackName, RouteName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::record::RecordId;
use forebay_core::model::statements::GenerationStatements;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, corrupt, query, row_struct};

use crate::StoreError;
use crate::catalog::packs::install::{self, LOCK_PACK, NONE_ACTIVE};
use crate::commit::transaction::Transaction;
use crate::flows::records;
use crate::handles::Packs;

/// Selects the generations that are closed, or have expired. The target of a rollback never expires, and neither does
/// anything of an inactive pack. It is one statement, so a timer that becomes a run meanwhile is seen as one or the other.
///
/// An inactive pack has 0 as its `active_generation`. The target of a rollback is the generation below the active one
/// that was active most recently. Once `later` has been rolled back, the generation that replaced it stays for as long
/// as `later` does, or a further rollback could choose `later`.
///
/// `is_named` is true if the counters show any run of the generation, if it has a claimable run (the counters can be
/// wrong), or if a timer's message names it. It is also true while the pack is in a cutover from a legacy worker. Such
/// an Event may have no run that the counters would show.
const CANDIDATES: &str = "
    SELECT generation.pack, generation.number, closed_at, removed_at IS NOT NULL AS is_removed,
        (SELECT coalesce(sum(count), 0) FROM work_item_counter AS counter
            WHERE counter.pack = generation.pack AND counter.generation = generation.number) <> 0
        OR {has_claimable}
        OR (SELECT ordinal FROM message {indexed_by:message_timers}
            WHERE action_pack = generation.pack AND action_generation = generation.number LIMIT 1) IS NOT NULL
        OR EXISTS (SELECT 1 FROM cutover WHERE cutover.pack = generation.pack AND mode <> 'native') AS is_named
    FROM generation JOIN pack ON pack.name = generation.pack
    WHERE (:pack IS NULL OR generation.pack = :pack) AND generation.number <> active_generation
        AND (closed_at IS NOT NULL OR used_at < :before AND active_generation <> 0 AND generation.number <> coalesce((
                SELECT earlier.number FROM generation AS earlier
                WHERE earlier.pack = pack.name AND earlier.number < active_generation AND earlier.activated_at IS NOT NULL
                ORDER BY earlier.activated_at DESC, earlier.number DESC LIMIT 1), 0)
            AND (SELECT later.number FROM generation AS later WHERE later.pack = pack.name
                AND later.number > generation.number AND later.number < active_generation
                AND later.activated_at < generation.activated_at LIMIT 1) IS NULL)";

const STATEMENTS: &str = "
    SELECT generation.pack, generation.number, statements FROM generation
    WHERE (:pack IS NULL OR generation.pack = :pack) ORDER BY generation.pack, generation.number";

const CLOSE: &str = "UPDATE generation SET closed_at = :now WHERE pack = :pack AND number = :number";
const DELETE: &str = "DELETE FROM generation WHERE pack = :pack AND number = :number";

const CLOSE_ALL: &str = "UPDATE generation SET closed_at = :now WHERE pack = :pack AND closed_at IS NULL";
const MARK_REMOVED: &str = "UPDATE pack SET removed_at = :now WHERE name = :pack";

const ENTRY_POINTS: &str = "SELECT number, entry_points FROM generation WHERE pack = :pack";
/// `schedule_cursor` records the time at which each schedule last fired for each tenant.
const SCHEDULES: &str = "SELECT DISTINCT name FROM schedule_cursor WHERE pack = :pack";
const DELETE_TICKS: &str = "DELETE FROM schedule_cursor WHERE pack = :pack AND name = :name";

const EMPTY_PACKS: &str = "
    SELECT name, removed_at FROM pack
    WHERE removed_at IS NOT NULL AND NOT EXISTS (SELECT 1 FROM generation WHERE generation.pack = pack.name)";

const RECORDS: &str = "
    SELECT scoped_record.tenant, pack, scope, kind, record_key
    FROM tenant {join} scoped_record ON scoped_record.tenant = tenant.name AND pack = :pack LIMIT :limit";

row_struct! {
    /// A generation, with the time of its closing if it is closed. If it is reopened and closed again, the value
    /// differs, so its grace period starts again.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct Closing {
        pack: PackName,
        number: GenerationNumber,
        closed_at: Option<Timestamp>,
    }
}

row_struct! {
    struct Candidate {
        closing: Closing,
        is_removed: bool,
        /// Whether a kept run or timer names it, or an Event of a legacy worker may. [`keep_moved_scopes`] sets it too.
        is_named: bool,
    }
}

row_struct! {
    struct StoredStatements {
        pack: PackName,
        number: GenerationNumber,
        statements: String,
    }
}

/// Keeps the newest generation for each set of destinations on which a pack has used a scope of business keys, if
/// there are several such sets. `stored` is in ascending order.
fn keep_moved_scopes(candidates: &mut [Candidate], stored: Vec<StoredStatements>) -> Result<(), SqlError> {
    type NewestByDestinations = BTreeMap<BTreeSet<DestinationName>, GenerationNumber>;

    let mut scopes = BTreeMap::<(PackName, String), NewestByDestinations>::new();
    for StoredStatements { pack, number, statements } in stored {
        let statements: GenerationStatements =
            serde_json::from_str(&statements).map_err(|error| corrupt("statements", error))?;
        for (scope, destinations) in statements.key_scopes() {
            scopes.entry((pack.clone(), scope)).or_default().insert(destinations, number);
        }
    }
    let mut kept = BTreeSet::new();
    for ((pack, _), newest) in scopes.iter().filter(|(_, newest)| newest.len() > 1) {
        kept.extend(newest.values().map(|number| (pack.clone(), *number)));
    }
    for candidate in candidates.iter_mut().filter(|candidate| !candidate.is_removed) {
        candidate.is_named |= kept.contains(&(candidate.closing.pack.clone(), candidate.closing.number));
    }
    Ok(())
}

#[derive(PartialEq, Eq)]
enum Action {
    Close,
    /// Work has arrived just before the closing.
    Reopen,
    Delete,
}

impl Candidate {
    /// Decides what to do with the generation. `settled` has those whose grace period is over.
    fn action(&self, settled: &BTreeSet<Closing>) -> Option<Action> {
        match (self.closing.closed_at, self.is_named) {
            (None, false) => Some(Action::Close),
            // Reopening would call off the removal of a pack, so its generation stays closed until the work is gone.
            (Some(_), true) if !self.is_removed => Some(Action::Reopen),
            (Some(_), false) if settled.contains(&self.closing) => Some(Action::Delete),
            _ => None,
        }
    }
}

/// When a host first saw each closed generation that nothing names. The wait is measured on its monotonic clock, which
/// no clock jump shortens.
#[derive(Debug, Clone, Default)]
pub struct ClosedGenerations(BTreeMap<Closing, Duration>);

impl ClosedGenerations {
    /// Returns `true` if no generation is waiting for its deletion.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Packs<'_> {
    /// Closes all generations of a pack, after which retention deletes them, and then the pack with its records. Returns
    /// `false` and changes nothing unless the pack exists and is inactive.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn remove(self, pack: &PackName, now: Timestamp) -> Result<bool, StoreError> {
        let pack = pack.clone();
        self.store.write("remove_pack", move |tx| Box::pin(remove(tx, pack, now))).await
    }

    /// Closes the generations that have been unused for `period`, and deletes those that have been in `closed` for `grace`.
    /// Returns the number of deletions, or `None` if there was nothing to do.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_generations(
        self,
        period: Duration,
        grace: Duration,
        closed: &mut ClosedGenerations,
        now: Timestamp,
    ) -> Result<Option<usize>, StoreError> {
        let before = self.store.retention_time(now).await? - period;
        let mut candidates: Vec<Candidate> =
            self.store.query_all(query!(CANDIDATES, pack = None::<&PackName>, before)).await?;
        if !candidates.is_empty() {
            let stored: Vec<StoredStatements> =
                self.store.query_all(query!(STATEMENTS, pack = None::<&PackName>)).await?;
            keep_moved_scopes(&mut candidates, stored)?;
        }
        let monotonic = self.store.env.clock.monotonic();
        let known = std::mem::take(&mut closed.0);
        let mut settled = BTreeSet::new();
        for Candidate { closing, is_named, .. } in &candidates {
            if closing.closed_at.is_some() && !is_named {
                let seen_at = known.get(closing).copied().unwrap_or(monotonic);
                closed.0.insert(closing.clone(), seen_at);
                if monotonic >= seen_at + grace {
                    settled.insert(closing.clone());
                }
            }
        }
        let due = candidates.into_iter().filter(|candidate| candidate.action(&settled).is_some());
        let mut deleted = None;
        for pack in BTreeSet::from_iter(due.map(|candidate| candidate.closing.pack)) {
            let settled = settled.clone();
            let write =
                self.store.write("purge_generations", move |tx| Box::pin(purge(tx, pack, before, settled, now)));
            *deleted.get_or_insert(0) += write.await?;
        }
        Ok(deleted)
    }

    /// Deletes up to `limit` records of a removed pack that has no generation left, and finally the pack. Returns `true` if
    /// more may remain.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_removed(self, period: Duration, limit: u32, now: Timestamp) -> Result<bool, StoreError> {
        let before = self.store.retention_time(now).await? - period;
        let packs: Vec<PackName> = self.store.query(query!(EMPTY_PACKS)).await?.all(|row| row.get("name"))?;
        for pack in packs {
            if self.store.write("purge_pack", move |tx| Box::pin(purge_pack(tx, pack, before, limit))).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

async fn remove(tx: &mut Transaction<'_>, pack: PackName, now: Timestamp) -> Result<bool, SqlError> {
    let pack = &pack;
    // The locking read returns the number of the pack's active generation.
    if tx.connection.query_optional(query!(LOCK_PACK, pack)).await? != Some(NONE_ACTIVE) {
        return Ok(false);
    }
    tx.connection.buffer([query!(MARK_REMOVED, pack, now), query!(CLOSE_ALL, pack, now)]);
    // Other requests share this transaction, which caches for them whether a generation takes new work.
    tx.authority.forget_generations();
    Ok(true)
}

async fn purge(
    tx: &mut Transaction<'_>,
    pack: PackName,
    before: Timestamp,
    settled: BTreeSet<Closing>,
    now: Timestamp,
) -> Result<usize, SqlError> {
    let pack = &pack;
    tx.connection.query(query!(LOCK_PACK, pack)).await?;
    tx.authority.forget_generations();
    let mut candidates: Vec<Candidate> = tx.connection.query_all(query!(CANDIDATES, pack, before)).await?;
    let stored: Vec<StoredStatements> = tx.connection.query_all(query!(STATEMENTS, pack)).await?;
    keep_moved_scopes(&mut candidates, stored)?;
    let mut deleted = 0;
    for candidate in candidates {
        let number = candidate.closing.number;
        match candidate.action(&settled) {
            Some(Action::Close) => tx.connection.buffer(query!(CLOSE, pack, number, now)),
            Some(Action::Reopen) => install::keep(tx, pack, number, now),
            Some(Action::Delete) => {
                tx.connection.buffer(query!(DELETE, pack, number));
                deleted += 1;
                if candidate.is_removed {
                    // A removed pack's row is kept for one more retention period (see `purge_pack`). Renewing
                    // `removed_at` makes that period begin with the deletion of its last generation.
                    tx.connection.buffer(query!(MARK_REMOVED, pack, now));
                }
            }
            None => {}
        }
    }
    if deleted > 0 {
        delete_unused_ticks(tx, pack).await?;
    }
    Ok(deleted)
}

/// Forgets the last ticks of the schedules that no generation has any longer.
async fn delete_unused_ticks(tx: &mut Transaction<'_>, pack: &PackName) -> Result<(), SqlError> {
    let mut unused: Vec<RouteName> = tx.connection.query_all(query!(SCHEDULES, pack)).await?;
    for json in tx.connection.query(query!(ENTRY_POINTS, pack)).await?.all(|row| row.get::<String>("entry_points"))? {
        let entry_points: EntryPoints = serde_json::from_str(&json).map_err(|error| corrupt("entry points", error))?;
        unused.retain(|name| !entry_points.contains(name));
    }
    tx.connection.buffer(unused.iter().map(|name| query!(DELETE_TICKS, pack, name)));
    Ok(())
}

/// Deletes a page of the records of a removed pack that has no generation left. Once there are none, deletes its other
/// rows. Returns `true` if it has deleted records.
async fn purge_pack(tx: &mut Transaction<'_>, pack: PackName, before: Timestamp, limit: u32) -> Result<bool, SqlError> {
    let pack = &pack;
    tx.connection.query(query!(LOCK_PACK, pack)).await?;
    let empty: Vec<(PackName, Timestamp)> =
        tx.connection.query(query!(EMPTY_PACKS)).await?.all(columns!(name, removed_at))?;
    let Some(&(_, removed_at)) = empty.iter().find(|(name, _)| name == pack) else { return Ok(false) };
    let ids: Vec<RecordId> = tx.connection.query_all(query!(RECORDS, pack, limit)).await?;
    if !ids.is_empty() {
        records::erase(tx, ids).await?;
        return Ok(true);
    }
    tx.connection.buffer([
        query!("DELETE FROM claim_budget WHERE pack = :pack", pack),
        query!("DELETE FROM cutover WHERE pack = :pack", pack),
        query!("DELETE FROM scoped_feed WHERE pack = :pack", pack),
        query!("DELETE FROM scheduler_lease WHERE pack = :pack", pack),
        query!("DELETE FROM startup_file WHERE pack = :pack", pack),
        query!("DELETE FROM work_hold WHERE pack = :pack", pack),
    ]);
    // The pack's row stays for the retention period. It keeps a new pack of this name from reusing a generation number
    // whose old code a host may still have loaded.
    if removed_at < before {
        tx.connection.buffer(query!("DELETE FROM pack WHERE name = :pack", pack));
    }
    Ok(false)
}
