//! The steps of a cutover, and its status.

use std::time::Duration;

use forebay_api as api;
use forebay_core::compat::{CutoverStep, ExecutionMode, ExecutionOwner, LegacyStatus};
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env::Env;
use forebay_sql::{Connection, Engine, Query, SqlError, Sum, columns, database_now, query};

use super::backfill::{self, BATCH_EVENTS, BATCHES_MAX};
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Default duration of a legacy worker's lease.
const LEGACY_LEASE_DEFAULT: Duration = Duration::from_secs(300);

const SETTINGS: &str = "SELECT mode, lease_ms FROM cutover WHERE pack = :pack";

const LOCK_MODE: &str = "SELECT mode FROM cutover WHERE pack = :pack FOR UPDATE";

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

const OTHER_WORK: &str = "
    SELECT
        (SELECT coalesce(sum(count), 0) FROM work_item_counter WHERE pack = :pack AND state NOT IN ({done}, {dead}))
            AS unfinished,
        (SELECT count(*) FROM scheduler_lease WHERE pack = :pack AND lease_until >= :now) AS leases";

/// A pack's mode, and who owns the retained Events that were offered to legacy workers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CutoverStatus {
    /// The pack's execution mode.
    pub mode: ExecutionMode,
    /// Duration of a legacy worker's lease.
    pub lease: Duration,
    /// Pending or failed Events, which neither side holds.
    pub waiting: u64,
    /// Events that a legacy worker is processing.
    pub legacy_processing: u64,
    /// Events that a legacy worker has finished.
    pub legacy_finished: u64,
    /// Events that were transferred to the pack.
    pub transferred: u64,
    /// Events that have no WorkItem yet.
    pub uncovered: u64,
    /// Events whose legacy outcome has not been copied to their WorkItem yet.
    pub unconverged: u64,
    /// Events that were reset to an unfinished status after they had been transferred or converged.
    pub reopened: u64,
    /// Unfinished WorkItems of the pack.
    pub unfinished_work_items: u64,
    /// Live scheduler leases of the pack: 0 or 1.
    pub scheduler_leases: u64,
}

impl CutoverStatus {
    /// Returns what prevents the next step, with remedies. Empty if it can be taken.
    pub fn blockers(&self) -> Vec<String> {
        let blockers: &[(u64, &str)] = match self.mode {
            ExecutionMode::Native => &[(
                self.unfinished_work_items,
                "unfinished runs would stop running: send the pack no events until they have finished",
            )],
            ExecutionMode::Legacy | ExecutionMode::Mixed => &[],
            ExecutionMode::Draining => &[
                (self.waiting, "events are still offered to legacy workers: wait until either side claims them"),
                (self.legacy_processing, "events are held by legacy workers: wait until they finish or time out"),
                (self.unconverged, "legacy outcomes are not recorded yet: wait, or see `forebay run show --pack NAME`"),
                (self.reopened, "events were reset by hand: see \"Reopened events\" in docs/how-to/cut-over.md"),
                (self.scheduler_leases, "scheduler lease is live: stop the claim service that renews it"),
            ],
        };
        blockers.iter().filter(|(count, _)| *count > 0).map(|(count, text)| format!("{count} {text}")).collect()
    }

    /// Reads the status, counting the Events that the given query selects.
    async fn read(
        connection: &mut Connection<'_>,
        pack: &PackName,
        events: Query,
        now: Timestamp,
    ) -> Result<Self, SqlError> {
        let (mode, lease) = settings(connection, pack).await?;
        let (Sum(unfinished_work_items), scheduler_leases) =
            connection.query(query!(OTHER_WORK, pack, now)).await?.one(columns!(unfinished, leases))?;
        let mut total = Self { mode, lease, unfinished_work_items, scheduler_leases, ..Self::default() };
        let groups: Vec<(ExecutionOwner, LegacyStatus, String, u64)> =
            connection.query(events).await?.all(columns!(execution_owner, status, mirror, total))?;
        for (owner, status, mirror, count) in groups {
            match (owner, status.work_state()) {
                (ExecutionOwner::WorkItem, _) => total.transferred += count,
                (_, WorkState::Processing) => total.legacy_processing += count,
                (_, WorkState::Done | WorkState::Dead) => total.legacy_finished += count,
                _ => total.waiting += count,
            }
            match (mirror.as_str(), status.work_state().is_terminal()) {
                ("none", _) => total.uncovered += count,
                ("open", true) => total.unconverged += count,
                ("closed", false) => total.reopened += count,
                _ => {}
            }
        }
        Ok(total)
    }
}

/// Returns the pack's mode and legacy lease duration.
async fn settings(connection: &mut Connection<'_>, pack: &PackName) -> Result<(ExecutionMode, Duration), SqlError> {
    let row: Option<(ExecutionMode, u64)> =
        connection.query(query!(SETTINGS, pack)).await?.optional(columns!(mode, lease_ms))?;
    Ok(row.map_or((ExecutionMode::Native, LEGACY_LEASE_DEFAULT), |(mode, ms)| (mode, Duration::from_millis(ms))))
}

impl Store {
    /// Returns the status of a pack's cutover. Reads every retained Event that was offered to legacy workers.
    pub async fn cutover_status(&self, pack: &PackName, now: Timestamp) -> Result<CutoverStatus, StoreError> {
        let mut pooled = self.read_connection().await?;
        let mut connection = pooled.connection();
        let now = database_now(&mut connection, self.lease_clock).await?.unwrap_or(now);
        Ok(CutoverStatus::read(&mut connection, pack, query!(EVENTS, pack), now).await?)
    }

    /// Returns the packs in `legacy` mode, whose executor pools must not run.
    pub async fn legacy_packs(&self) -> Result<Vec<PackName>, StoreError> {
        let packs = query!("SELECT pack FROM cutover WHERE mode = 'legacy'");
        self.query_all(packs).await
    }

    /// Takes a step of a cutover and returns the resulting mode. `lease` changes the duration of legacy leases.
    ///
    /// A backfill covers a few thousand Events per call. Repeat it while the mode remains `legacy`.
    ///
    /// # Errors
    ///
    /// [`StoreError::Rejected`] if the mode does not allow the step, or the step is [blocked](CutoverStatus::blockers).
    pub async fn cut_over(
        &self,
        pack: &PackName,
        step: CutoverStep,
        lease: Option<Duration>,
        env: &Env,
    ) -> Result<ExecutionMode, StoreError> {
        let request = Request { pack: pack.clone(), step, lease, env: env.clone() };
        for _ in 0..BATCHES_MAX {
            let request = request.clone();
            match self.write("cutover", move |tx| Box::pin(apply(tx, request))).await? {
                Progress::Complete => return Ok(step.target()),
                Progress::Partial => {}
                Progress::Refused(reason) => {
                    return Err(StoreError::Rejected(format!("cannot run `{step}` for pack `{pack}`: {reason}")));
                }
            }
        }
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
    let (mode, current_lease) = settings(&mut tx.connection, &pack).await?;
    if !mode.allows(step) {
        return Ok(Progress::Refused(format!("it is in `{mode}` mode, where the next step is `{}`", mode.next_step())));
    }
    match step {
        CutoverStep::Start | CutoverStep::Finish => {
            let events = query!(OPEN_EVENTS, pack = &pack);
            let now = tx.time(env.now());
            let blockers = CutoverStatus::read(&mut tx.connection, &pack, events, now).await?.blockers();
            if !blockers.is_empty() {
                return Ok(Progress::Refused(blockers.join("; ")));
            }
        }
        CutoverStep::Backfill => {
            let mut batch = backfill::oldest(tx, &pack).await?;
            if batch.len() < BATCH_EVENTS as usize {
                // Hold up intake for the last batch, so that no new WorkItem gets ahead of an older Event's.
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
    let lease_ms = u64::try_from(lease.unwrap_or(current_lease).as_millis()).unwrap_or(u64::MAX);
    lock_mode(&mut tx.connection, &pack).await?;
    let mode = mode.to_string();
    tx.connection.buffer(query!(CREATE, pack = &pack, mode = mode.as_str(), lease_ms));
    tx.connection.buffer_exact(query!(SET_MODE, pack = &pack, mode, target = step.target().to_string(), lease_ms));
    Ok(Progress::Complete)
}

/// Waits for the enqueues that act on the current mode, and holds up new ones.
async fn lock_mode(connection: &mut Connection<'_>, pack: &PackName) -> Result<(), SqlError> {
    if connection.engine() == Engine::Postgres {
        // Overlapping share locks can starve a row lock there, whereas table locks are granted in order.
        connection.buffer(query!("LOCK TABLE cutover IN EXCLUSIVE MODE"));
    }
    connection.query(query!(LOCK_MODE, pack)).await.map(drop)
}

impl From<CutoverStatus> for api::Cutover {
    fn from(status: CutoverStatus) -> Self {
        Self {
            mode: status.mode,
            lease_ms: u64::try_from(status.lease.as_millis()).unwrap_or(u64::MAX),
            waiting: status.waiting,
            legacy_processing: status.legacy_processing,
            legacy_finished: status.legacy_finished,
            transferred: status.transferred,
            uncovered: status.uncovered,
            next_step: status.mode.next_step(),
            blockers: status.blockers(),
        }
    }
}
