//! Moves a pack through the modes of a cutover, and reports its status. The admin API calls this for `forebay cutover`.
//!
//! A cutover begins and ends in `native` mode, in which only the pack runs. In between come `legacy` (only the legacy
//! workers run), `mixed` (either side may claim an Event) and `draining` (new Events are no longer offered to the
//! workers). A rollback returns from `mixed` or `draining` to `legacy`.
//!
//! The column `mirror` is `none` until an offered Event has a WorkItem, `open` while either side may run the Event, and
//! then `closed`.
//!
//! In `legacy` mode, new Events get no WorkItem. The *backfill* is the step that creates the missing ones and then
//! changes to `mixed`. A mirror is closed when its Event is *transferred* (the pack has taken it), or when it has
//! *converged* (it has been given the outcome that a legacy worker has recorded).
//!
//! `legacy` creates no WorkItems because a worker's guard hides every Event that has one. That deliberate coverage gap
//! stops the pack's pool, but must not make the host unready, which would cut off intake. `draining` exists because
//! under traffic, the workers would never run out of Events in `mixed`.

use std::time::Duration;

use forebay_api::Cutover;
use forebay_core::compat::{CutoverStep, ExecutionMode, ExecutionOwner, LegacyStatus};
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::Env;
use forebay_sql::{Connection, Engine, Query, SqlError, Sum, columns, query, row_struct};

use super::backfill::{self, BATCH_EVENTS, BATCHES_MAX};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Cutovers;

/// Default duration of a legacy worker's lease.
const LEGACY_LEASE_MS_DEFAULT: u64 = 300_000;

const SETTINGS: &str = "SELECT mode, lease_ms FROM cutover WHERE pack = :pack";

const LOCK_MODE: &str = "SELECT mode FROM cutover WHERE pack = :pack FOR UPDATE";

/// A pack without a row is in `native` mode, so its first step must create one.
const CREATE: &str =
    "INSERT INTO cutover (pack, mode, lease_ms) VALUES (:pack, :mode, :lease_ms) ON CONFLICT (pack) DO NOTHING";

const SET_MODE: &str = "UPDATE cutover SET mode = :target, lease_ms = :lease_ms WHERE pack = :pack AND mode = :mode";

const EVENTS: &str = "
    SELECT execution_owner, status, mirror, count(*) AS total FROM legacy_event WHERE pack = :pack
    GROUP BY execution_owner, status, mirror";

/// Like [`EVENTS`], but omits finished Events whose mirror is closed, since they cannot block a step.
const OPEN_EVENTS: &str = "
    SELECT execution_owner, status, mirror, count(*) AS total FROM legacy_event
    WHERE pack = :pack AND status IN ('pending', 'processing', 'failed')
    GROUP BY execution_owner, status, mirror
    UNION ALL
    SELECT execution_owner, status, mirror, count(*) FROM legacy_event
    WHERE mirror IN ('none', 'open') AND pack = :pack AND status NOT IN ('pending', 'processing', 'failed')
    GROUP BY execution_owner, status, mirror";

/// Counts the pack's unfinished runs, and its live scheduler leases. A program that embeds Forebay takes such a lease
/// if its own scheduler must be the only one that claims the pack's work (see `scheduler_lease`).
const OTHER_WORK: &str = "
    SELECT
        (SELECT coalesce(sum(count), 0) FROM work_item_counter WHERE pack = :pack AND state NOT IN ({done}, {dead}))
            AS unfinished,
        (SELECT count(*) FROM scheduler_lease WHERE pack = :pack AND lease_until >= :now) AS leases";

row_struct! {
    /// Events that are in the same state.
    struct EventGroup {
        execution_owner: ExecutionOwner,
        status: LegacyStatus,
        mirror: String,
        total: u64,
    }
}

/// Reads the status of a cutover, counting the Events that the given query selects.
async fn status(
    connection: &mut Connection<'_>,
    pack: &PackName,
    events: Query,
    now: Timestamp,
) -> Result<Cutover, SqlError> {
    let (mode, lease_ms) = settings(connection, pack).await?;
    let (Sum(unfinished), scheduler_leases) =
        connection.query(query!(OTHER_WORK, pack, now)).await?.one(columns!(unfinished, leases))?;
    let mut cutover = Cutover {
        mode,
        lease_ms,
        waiting: 0,
        legacy_processing: 0,
        legacy_finished: 0,
        transferred: 0,
        uncovered: 0,
        next_step: mode.next_step(),
        blockers: Vec::new(),
    };
    // Events whose legacy outcome has not been copied to their WorkItem yet.
    let mut unconverged = 0;
    // Events that were reset to an unfinished status after they had been transferred or converged.
    let mut reopened = 0;
    let groups: Vec<EventGroup> = connection.query_all(events).await?;
    for EventGroup { execution_owner, status, mirror, total } in groups {
        match (execution_owner, status.work_state()) {
            // The pack has taken these Events, so their legacy status does not count.
            (ExecutionOwner::WorkItem, _) => cutover.transferred += total,
            (_, WorkState::Processing) => cutover.legacy_processing += total,
            (_, WorkState::Done | WorkState::Dead) => cutover.legacy_finished += total,
            _ => cutover.waiting += total,
        }
        match (mirror.as_str(), status.work_state().is_terminal()) {
            ("none", _) => cutover.uncovered += total,
            ("open", true) => unconverged += total,
            ("closed", false) => reopened += total,
            _ => {}
        }
    }
    // Only two steps can be blocked. Starting a cutover stops the pack's executors, and would strand its runs.
    // Finishing one declares that nothing depends on legacy workers any longer.
    let blockers: &[(u64, &str)] = match mode {
        ExecutionMode::Native => {
            &[(unfinished, "unfinished runs would stop running: send the pack no events until they have finished")]
        }
        ExecutionMode::Legacy | ExecutionMode::Mixed => &[],
        ExecutionMode::Draining => &[
            (cutover.waiting, "events are still offered to legacy workers: wait until either side claims them"),
            (cutover.legacy_processing, "events are held by legacy workers: wait until they finish or time out"),
            (unconverged, "legacy outcomes are not recorded yet: wait, or see `forebay run show --pack NAME`"),
            (reopened, "events were reset by hand: see \"Reopened events\" in docs/how-to/cut-over.md"),
            (scheduler_leases, "scheduler lease is live: stop the claim service that renews it"),
        ],
    };
    let blockers = blockers.iter().filter(|(count, _)| *count > 0).map(|(count, text)| format!("{count} {text}"));
    Ok(Cutover { blockers: blockers.collect(), ..cutover })
}

/// Returns the pack's mode, and its legacy lease duration in milliseconds.
async fn settings(connection: &mut Connection<'_>, pack: &PackName) -> Result<(ExecutionMode, u64), SqlError> {
    let row = connection.query(query!(SETTINGS, pack)).await?.optional(columns!(mode, lease_ms))?;
    Ok(row.unwrap_or((ExecutionMode::Native, LEGACY_LEASE_MS_DEFAULT)))
}

impl Cutovers<'_> {
    /// Returns the status of a pack's cutover. Reads every retained Event that was offered to legacy workers.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn status(self, pack: &PackName, now: Timestamp) -> Result<Cutover, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        // Scheduler leases are compared with the clock that sets their expiry.
        let now = self.store.time(&mut connection, now).await?.lease;
        Ok(status(&mut connection, pack, query!(EVENTS, pack), now).await?)
    }

    /// Returns the packs in `legacy` mode, whose executor pools must not run.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn legacy_packs(self) -> Result<Vec<PackName>, StoreError> {
        let packs = query!("SELECT pack FROM cutover WHERE mode = 'legacy'");
        self.store.query_all(packs).await
    }

    /// Takes a step of a cutover and returns the resulting mode. `lease` changes the duration of legacy leases.
    ///
    /// A backfill covers a few thousand Events per call. Repeat it while the mode remains `legacy`.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the mode does not allow the step, or the step is [blocked](Cutover::blockers).
    pub async fn cut_over(
        self,
        pack: &PackName,
        step: CutoverStep,
        lease: Option<Duration>,
        env: &Env,
    ) -> Result<ExecutionMode, StoreError> {
        let request = Request { pack: pack.clone(), step, lease, env: env.clone() };
        for _ in 0..BATCHES_MAX {
            let request = request.clone();
            match self.store.write("cutover", move |tx| Box::pin(apply(tx, request))).await? {
                Progress::Complete => return Ok(step.target()),
                Progress::Partial => {}
                Progress::Refused(reason) => {
                    return Err(StoreError::Rejected(format!("cannot run `{step}` for pack `{pack}`: {reason}")));
                }
            }
        }
        // Only a backfill can be partial. It has more batches to go, so the mode has not changed.
        Ok(ExecutionMode::Legacy)
    }
}

#[derive(Clone)]
struct Request {
    pack: PackName,
    step: CutoverStep,
    lease: Option<Duration>,
    env: Env,
}

enum Progress {
    Complete,
    Partial,
    Refused(String),
}

async fn apply(tx: &mut Transaction<'_>, Request { pack, step, lease, env }: Request) -> Result<Progress, SqlError> {
    let (mode, current_lease_ms) = settings(&mut tx.connection, &pack).await?;
    if !mode.allows(step) {
        return Ok(Progress::Refused(format!("it is in `{mode}` mode, where the next step is `{}`", mode.next_step())));
    }
    match step {
        CutoverStep::Start | CutoverStep::Finish => {
            // Locking the mode first would not keep new blockers away. Before `Finish`, intake already offers no Events
            // to legacy workers. Before `Start`, it takes no lock on a `native` pack's row, so the operator must hold
            // events back. A run that is created anyway waits until the backfill.
            let events = query!(OPEN_EVENTS, pack = &pack);
            let now = tx.time(env.now()).lease;
            let blockers = status(&mut tx.connection, &pack, events, now).await?.blockers;
            if !blockers.is_empty() {
                return Ok(Progress::Refused(blockers.join("; ")));
            }
        }
        CutoverStep::Backfill => {
            let mut batch = backfill::oldest(tx, &pack).await?;
            if batch.len() < BATCH_EVENTS as usize {
                // Hold up intake for the last batch. After the change of mode, new Events get WorkItems at once, and
                // those must not be queued ahead of an older Event's. The second read finds what has arrived until the
                // lock.
                lock_mode(&mut tx.connection, &pack).await?;
                batch = backfill::oldest(tx, &pack).await?;
            }
            let is_last = batch.len() < BATCH_EVENTS as usize;
            backfill::create(tx, pack.clone(), batch, env).await?;
            if !is_last {
                return Ok(Progress::Partial);
            }
        }
        CutoverStep::Drain | CutoverStep::Rollback => {}
    }
    let lease_ms = lease.map_or(current_lease_ms, |lease| u64::try_from(lease.as_millis()).unwrap_or(u64::MAX));
    lock_mode(&mut tx.connection, &pack).await?;
    let mode = mode.to_string();
    tx.connection.buffer(query!(CREATE, pack = &pack, mode = mode.as_str(), lease_ms));
    tx.connection.buffer_exact(query!(SET_MODE, pack = &pack, mode, target = step.target().to_string(), lease_ms));
    Ok(Progress::Complete)
}

/// Waits for the enqueues that act on the current mode, and holds up new ones. During a cutover, each of them takes a
/// share lock on the pack's row.
async fn lock_mode(connection: &mut Connection<'_>, pack: &PackName) -> Result<(), SqlError> {
    if connection.engine() == Engine::Postgres {
        // Overlapping share locks can starve a row lock there, whereas table locks are granted in order.
        connection.buffer(query!("LOCK TABLE cutover IN EXCLUSIVE MODE"));
    }
    connection.query(query!(LOCK_MODE, pack)).await.map(drop)
}
