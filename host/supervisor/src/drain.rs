//! Drains a generation: moves its unfinished runs to another generation of the pack, or fails them.
//!
//! `Rollouts::drain_generation` calls this for an operator's request. Before a run moves, the target's code is run
//! against the run's journal (see `rehearsal`) to check that it can continue the run.
//!
//! | The target generation… | The run is… |
//! |---|---|
//! | starts the same steps | moved with its journal, and goes on waiting for what it was waiting for |
//! | starts other steps after the run's last write | moved, and repeats its steps from the first difference on |
//! | could repeat a write, or decide a race with a timer differently | left where it is, unless the operator allows repeats |
//! | lacks its route or flow, or fails before the end of the journal | left where it is |
//!
//! A run moves only if it has not changed since it was checked. Otherwise it is paused, and checked again. One request
//! checks a bounded number of runs, and returns a cursor for the next. Runs keep starting others meanwhile, so the caller
//! repeats its passes until all that remain have a verdict.
//!
//! A run that is *paused* cannot store further steps. The pause ends by itself if the drain does not come back.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{self as api, DrainReport, REPORTED_CONFLICTS_MAX, StepConflict};
use forebay_core::model::generation::EntryPoints;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{DRAIN_ROWS_MAX, DrainTarget, MoveOutcome, RunMove, StoreError, UnfinishedRun};
use forebay_wasm::LoadedGeneration;
use futures_util::future::try_join_all;

use super::dry_run::{DryRunner, GenerationCache};
use super::error::RolloutError;
use super::rehearsal::DrainForecast;

/// Number of runs that one request checks.
const CHECKED_RUNS_MAX: usize = 4_096;
/// Time after which a request checks no further run.
const CHECK_TIME_MAX: Duration = Duration::from_secs(20);
/// Number of runs that are checked at once, so that their moves share commits.
const CONCURRENT_RUNS: usize = 32;

/// What has become of one run.
enum Verdict {
    Moved,
    /// It was moved and repeats some steps. Contains the write among them, if the operator has allowed one.
    Replayed(Option<Box<StepConflict>>),
    /// It stays, because the target generation could repeat a write.
    WouldRepeat(Box<StepConflict>),
    /// It stays, because the target generation cannot continue it.
    Fails(Box<StepConflict>),
    /// It has changed during the check.
    Busy,
    /// It could not be checked, or has left the generation.
    Unknown,
}

/// One request's drain to another generation.
struct Mover<'a> {
    runner: &'a DryRunner,
    request: &'a api::Drain,
    to: GenerationNumber,
    flow: Arc<LoadedGeneration>,
    /// The routes, schedules and flows that the target declares. A run or timer can move only if its own is among them.
    entry_points: EntryPoints,
}

impl DryRunner {
    /// Carries out a valid request to drain a generation.
    pub(super) async fn drain(&self, pack: &PackName, request: &api::Drain) -> Result<DrainReport, RolloutError> {
        let from = request.generation;
        let work = self.store.work();
        let mut report = DrainReport::default();
        match request.to {
            Some(to) => {
                let flow = GenerationCache::new(self).get((pack.clone(), to)).await?;
                let entry_points = EntryPoints::of(flow.manifest());
                report = Mover { runner: self, request, to, flow, entry_points }.move_page(pack).await?;
            }
            // Without a target generation, the runs are failed instead of moved.
            None if request.dry_run => report.rows = work.undrained(pack, from).await?,
            None => {
                report.rows = work.drain_generation(pack, from, DrainTarget::DeadLetter, self.env.now()).await?.rows
            }
        }
        Ok(DrainReport { remaining: work.undrained(pack, from).await?, ..report })
    }
}

impl Mover<'_> {
    /// Checks and moves one page of runs. The first page also moves the generation's pending timers.
    async fn move_page(&self, pack: &PackName) -> Result<DrainReport, StoreError> {
        let DryRunner { store, env, .. } = self.runner;
        let api::Drain { generation: from, after, dry_run, .. } = *self.request;
        let mut report = DrainReport::default();
        if after.is_none() {
            // A timer has no journal, so it only needs its entry point. A real drain moves a bounded number in each
            // pass, whereas a dry run has to count them all at once.
            let limit = if dry_run { usize::MAX } else { DRAIN_ROWS_MAX };
            let timers = store.work().check_timers(pack, from, &self.entry_points, limit).await?;
            report.failing = timers.failing;
            report.rows = if dry_run {
                timers.movable.len() as u64
            } else {
                store.work().drain_actions(&timers.movable, from, DrainTarget::Generation(self.to), env.now()).await?
            };
        }
        let deadline = env.clock.monotonic() + CHECK_TIME_MAX;
        let positions = store.work().unfinished_positions(pack, from, after, CHECKED_RUNS_MAX).await?;
        // Only a full page can be followed by more runs.
        report.next = positions.get(CHECKED_RUNS_MAX - 1).copied();
        for batch in positions.chunks(CONCURRENT_RUNS) {
            for verdict in try_join_all(batch.iter().map(|&position| self.move_run(position))).await? {
                verdict.add_to(&mut report);
            }
            if env.clock.monotonic() > deadline {
                report.next = batch.last().copied();
                break;
            }
        }
        Ok(report)
    }

    async fn read_run(&self, position: i64) -> Result<Option<UnfinishedRun>, StoreError> {
        Ok(self.runner.store.work().runs_at(&[position]).await?.pop())
    }

    /// Checks the run at `position` in the queue and moves it. A run that changes meanwhile is paused and checked
    /// again.
    async fn move_run(&self, position: i64) -> Result<Verdict, StoreError> {
        let DryRunner { store, env, .. } = self.runner;
        let from = self.request.generation;
        let Some(mut run) = self.read_run(position).await? else { return Ok(Verdict::Unknown) };
        let mut verdict = if run.is_unfinished_on(from) { self.try_move(&run).await? } else { Verdict::Busy };
        // A run that has ended during its check must not be reported as staying behind. If it has continued in a
        // successor, `pause_chain` below finds that one to check instead.
        if matches!(verdict, Verdict::WouldRepeat(_) | Verdict::Fails(_))
            && !self.read_run(position).await?.is_some_and(|run| run.is_unfinished_on(from))
        {
            verdict = Verdict::Busy;
        }
        if self.request.dry_run {
            return Ok(verdict);
        }
        if matches!(verdict, Verdict::Busy) {
            let Some(paused) = store.work().pause_chain(run.id(), from, env.now()).await? else {
                return Ok(Verdict::Unknown);
            };
            tracing::trace!("a drain has paused a busy run");
            run = paused;
            verdict = self.try_move(&run).await?;
        }
        // A run that is still busy has a request in flight. It stays paused, so that the next pass finds it at rest.
        if matches!(verdict, Verdict::WouldRepeat(_) | Verdict::Fails(_) | Verdict::Unknown) {
            store.work().end_pause(&run).await?;
        }
        Ok(verdict)
    }

    /// Checks `run` against the target generation, and moves it unless this is a dry run or it has changed since it was
    /// read.
    async fn try_move(&self, run: &UnfinishedRun) -> Result<Verdict, StoreError> {
        let api::Drain { allow_repeats, same_writes, dry_run, .. } = *self.request;
        if let Some(name) = run.entry_point().filter(|name| !self.entry_points.contains(name)) {
            let reason = format!("generation {} does not declare `{name}`", self.to);
            let conflict = StepConflict { run_id: run.id(), step: 0, reason, recorded: None, requested: None };
            return Ok(Verdict::Fails(Box::new(conflict)));
        }
        let mut forecast = DrainForecast::Continues { keep: None, repeated: None };
        if run.has_steps() {
            // With `same_writes`, the operator declares that a request to the same target counts as the recorded one,
            // even if the new code has changed its headers, query or body.
            forecast = self.runner.forecast_drain(&self.flow, run, same_writes).await?;
        }
        // `keep` is the part of the journal that the new code matches, unless that is all of it. The rest is discarded,
        // and `repeated` is a write in it that the run could then make again.
        let (keep, repeated) = match forecast {
            DrainForecast::Unknown => return Ok(Verdict::Unknown),
            DrainForecast::Fails(conflict) => return Ok(Verdict::Fails(conflict)),
            DrainForecast::Continues { repeated: Some(conflict), .. } if !allow_repeats => {
                return Ok(Verdict::WouldRepeat(conflict));
            }
            DrainForecast::Continues { keep, repeated } => (keep, repeated),
        };
        if !dry_run {
            let now = self.runner.env.now();
            let allows_repeats = repeated.is_some();
            let request = RunMove { run: run.clone(), to: self.to, keep, allows_repeats, same_writes, now };
            if self.runner.store.work().move_run(request).await? == MoveOutcome::Busy {
                return Ok(Verdict::Busy);
            }
        }
        Ok(if keep.is_some() || repeated.is_some() { Verdict::Replayed(repeated) } else { Verdict::Moved })
    }
}

impl Verdict {
    fn add_to(self, report: &mut DrainReport) {
        let (count, conflict) = match self {
            Self::Moved => (&mut report.rows, None),
            Self::Replayed(conflict) => (&mut report.replayed, conflict),
            Self::WouldRepeat(conflict) => (&mut report.would_repeat, Some(conflict)),
            Self::Fails(conflict) => (&mut report.failing, Some(conflict)),
            Self::Busy | Self::Unknown => return,
        };
        *count += 1;
        if report.conflicts.len() < REPORTED_CONFLICTS_MAX {
            report.conflicts.extend(conflict.map(|conflict| *conflict));
        }
    }
}
