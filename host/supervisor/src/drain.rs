//! Drains a generation, and checks first whether the new code can continue each run that has steps (RPL-6).
//!
//! | The target generation… | The run is… |
//! |---|---|
//! | starts the same steps | moved with its journal, and goes on waiting for what it was waiting for |
//! | starts other steps | replayed on the target, which reuses the steps that match |
//! | could repeat a write | left where it is, or replayed if the operator allows repeats |
//! | fails before the end of the journal | left where it is |
//!
//! A run is replayed only if it has not changed since it was checked. One request checks a bounded number of runs, and
//! returns a cursor for the next.

use std::time::Duration;

use forebay_api::{self as api, DrainReport, REPORTED_CONFLICTS_MAX, StepConflict};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_store::{DrainTarget, Replay, RunVersion};

use super::dry_run::{DryRunner, GenerationCache};
use super::error::RolloutError;
use super::rehearsal::DrainForecast;

/// Number of runs that one request checks.
const CHECKED_RUNS_MAX: u32 = 1_024;
/// Time after which a request checks no further run.
const CHECK_TIME_MAX: Duration = Duration::from_secs(20);

impl DryRunner {
    /// Carries out a valid request to drain a generation.
    pub(super) async fn drain(&self, pack: &PackName, request: &api::Drain) -> Result<DrainReport, RolloutError> {
        let from = request.generation;
        let mut report = DrainReport::default();
        if request.after.is_none() {
            let target = request.to.map_or(DrainTarget::DeadLetter, DrainTarget::WithoutSteps);
            report.rows = match request.dry_run {
                true => self.store.work().count_drainable(pack, from, target).await?,
                false => self.store.work().drain_generation(pack, from, target, self.env.now()).await?.rows,
            };
        }
        if let Some(to) = request.to {
            self.drain_journals(pack, to, request, &mut report).await?;
        }
        Ok(DrainReport { remaining: self.store.work().undrained(pack, from).await?, ..report })
    }

    async fn drain_journals(
        &self,
        pack: &PackName,
        to: GenerationNumber,
        request: &api::Drain,
        report: &mut DrainReport,
    ) -> Result<(), RolloutError> {
        let from = request.generation;
        let runs = self.store.work().runs_with_steps(pack, from, request.after, CHECKED_RUNS_MAX).await?;
        report.next = runs.get(CHECKED_RUNS_MAX as usize - 1).map(|run| run.ordinal);
        if runs.is_empty() {
            return Ok(());
        }
        let flow = GenerationCache::new(self).get((pack.clone(), to)).await?;
        let deadline = self.env.clock.monotonic() + CHECK_TIME_MAX;
        let mut compatible = Vec::new();
        for run in runs {
            match self.forecast_drain(&flow, run.id).await? {
                DrainForecast::Continues => compatible.push(run),
                DrainForecast::Unknown => {}
                DrainForecast::Fails(conflict) => {
                    report.failing += 1;
                    add_conflict(report, *conflict);
                }
                DrainForecast::Diverges(Some(conflict)) if !request.allow_repeats => {
                    report.would_repeat += 1;
                    add_conflict(report, *conflict);
                }
                DrainForecast::Diverges(conflict) => {
                    let is_replayed = request.dry_run || self.replay_on(pack, to, request, run).await?;
                    report.replayed += u64::from(is_replayed);
                    conflict.into_iter().for_each(|conflict| add_conflict(report, *conflict));
                }
            }
            if self.env.clock.monotonic() > deadline {
                report.next = Some(run.ordinal);
                break;
            }
        }
        report.rows += match request.dry_run {
            true => compatible.len() as u64,
            false => self.store.work().move_runs(pack, from, to, &compatible, self.env.now()).await?,
        };
        Ok(())
    }

    async fn replay_on(
        &self,
        pack: &PackName,
        to: GenerationNumber,
        request: &api::Drain,
        run: RunVersion,
    ) -> Result<bool, RolloutError> {
        let now = self.env.now();
        let replay = Replay {
            parent: run.id,
            child: WorkItemId::new(now, self.env.id_entropy()),
            generation: Some(to),
            from_step: None,
            allows_repeats: request.allow_repeats,
            now,
        };
        Ok(self.store.work().replace_run(pack, request.generation, run, replay).await?)
    }
}

fn add_conflict(report: &mut DrainReport, conflict: StepConflict) {
    if report.conflicts.len() < REPORTED_CONFLICTS_MAX {
        report.conflicts.push(conflict);
    }
}
