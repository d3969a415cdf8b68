//! The executor pool of one pack: the scheduler that claims its runs, the executors that run them, and the task that
//! renews their leases.
//!
//! `pools` starts a [`Pool`] for each pack that this host serves. On every supervisor tick it calls `ensure_running`,
//! which restarts a task that has died.

#[cfg(test)]
mod tests;

use std::time::Duration;

use forebay_core::health::Finding;
use forebay_core::model::names::PackName;
use forebay_executor::{ExecutorDeps, Executors};
use forebay_platform::env::{self, Env};
use forebay_scheduler::{CentralClaimScheduler, ClaimOptions, SchedulerHandle};
use metrics::counter;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Counter of scheduler rebuilds, labelled by pack and reason.
pub(super) const REBUILDS: &str = "forebay_scheduler_rebuilds_total";

/// Processes one pack's queue on this host.
pub struct Pool {
    claim: ClaimOptions,
    env: Env,
    executors: Executors,
    /// Reaches the current scheduler, and any that replaces it.
    pub(super) handle: SchedulerHandle,
    scheduler: JoinHandle<()>,
    renewer: JoinHandle<()>,
    /// Stops the current scheduler without stopping the pool.
    stop_scheduler: CancellationToken,
    stop_claiming: CancellationToken,
    stop_renewing: CancellationToken,
}

impl Pool {
    /// Starts a pool on the current Tokio runtime. Executions run on the runtime in `deps`.
    pub fn start(claim: ClaimOptions, deps: ExecutorDeps) -> Self {
        let env = deps.env.clone();
        let executors = Executors::new(deps);
        let handle = SchedulerHandle::default();
        let stop_claiming = CancellationToken::new();
        let stop_renewing = CancellationToken::new();
        tracing::info!(
            pack = %executors.pack(),
            executors = executors.slots().total(),
            max_processing_rows = claim.max_processing_rows.map_or(executors.slots().in_use_max(), |rows| rows.get()),
            "executor pool started"
        );
        // Register the counters so that they are exported while still zero.
        for reason in ["dead", "configuration"] {
            counter!(REBUILDS, "pack" => executors.pack().to_string(), "reason" => reason).increment(0);
        }
        let scheduler = CentralClaimScheduler::new(claim.clone(), executors.clone(), env.clone(), handle.clone());
        let stop_scheduler = stop_claiming.child_token();
        let scheduler = env::spawn("claim scheduler", scheduler.run(stop_scheduler.clone()));
        let renewer = env::spawn("lease renewer", executors.lease_renewer().run(stop_renewing.clone()));
        Self { claim, env, executors, handle, scheduler, renewer, stop_scheduler, stop_claiming, stop_renewing }
    }

    /// Returns the pool's executors.
    pub fn executors(&self) -> &Executors {
        &self.executors
    }

    /// Restarts the scheduler or the lease renewer if its task has exited.
    ///
    /// If `claim` differs from the current options, the scheduler is stopped. It is rebuilt only after it has completed
    /// its outstanding claim and exited, so a pack never has two schedulers.
    pub(super) fn ensure_running(&mut self, claim: &ClaimOptions) {
        let pack = self.executors.pack();
        let config_unchanged = self.claim.has_same_settings(claim);
        if !config_unchanged {
            self.stop_scheduler.cancel();
        }
        if self.scheduler.is_finished() {
            let reason = if config_unchanged {
                tracing::error!(%pack, "claim scheduler exited unexpectedly; rebuilding");
                "dead"
            } else {
                tracing::info!(%pack, "claim scheduler configuration changed; rebuilding");
                "configuration"
            };
            counter!(REBUILDS, "pack" => pack.to_string(), "reason" => reason).increment(1);
            self.claim = claim.clone();
            self.stop_scheduler = self.stop_claiming.child_token();
            let scheduler = CentralClaimScheduler::new(
                self.claim.clone(),
                self.executors.clone(),
                self.env.clone(),
                self.handle.clone(),
            );
            self.scheduler = env::spawn("claim scheduler", scheduler.run(self.stop_scheduler.clone()));
        }
        if self.renewer.is_finished() {
            tracing::error!(pack = %self.executors.pack(), "lease renewer exited unexpectedly; restarting");
            let renewer = self.executors.lease_renewer();
            self.renewer = env::spawn("lease renewer", renewer.run(self.stop_renewing.clone()));
        }
    }

    /// Returns a critical finding, which makes the host unready, if a task of the pool has died or if the pool has made
    /// no progress for `stall_timeout`.
    ///
    /// An idle pool records progress whenever it finds the queue empty, which happens at least once per poll interval.
    /// A stall therefore means that work is not being processed or that the queue cannot be polled.
    pub(super) fn check(&self, pack: &PackName, now: Duration, stall_timeout: Duration) -> Option<Finding> {
        for (task, handle) in [("claim scheduler", &self.scheduler), ("lease renewer", &self.renewer)] {
            if handle.is_finished() {
                let finding = Finding::critical("pool", format_args!("{task} for pack `{pack}` is not running"));
                return Some(finding.with_remedy("it restarts within seconds; report a bug if this recurs"));
            }
        }
        let stalled_for = now.saturating_sub(self.executors.progress().last_progress_at());
        if stalled_for <= stall_timeout {
            return None;
        }
        let seconds = stalled_for.as_secs();
        let finding = Finding::critical("pool", format_args!("pack `{pack}` has made no progress for {seconds} s"));
        Some(
            finding
                .with_remedy("check the log for flows that overrun their deadline, CPU starvation or released claims"),
        )
    }

    /// Stops claiming, waits up to `timeout` for running executions, and releases the rest.
    pub async fn drain(self, timeout: Duration) {
        self.stop_claiming.cancel();
        // Let an outstanding claim complete first, so that its rows are released too instead of waiting for lease
        // expiry.
        let _ = self.scheduler.await;
        self.executors.drain(timeout).await;
        // Leases are renewed until here, or another host could claim a run that is still executing.
        self.stop_renewing.cancel();
        let _ = self.renewer.await;
    }
}
