//! The watchdog: a safety net that finds work which is due in SQL and has no recorded reason to wait.
//!
//! Every host runs one, in periodic rounds. A round checks each [`Stage`] of the pipeline, such as claiming runs or
//! enqueueing the ticks (due times) of schedules. A [`Stopwatch`] per stage measures for how long the same piece of
//! work has been found overdue. It is given the stage's *position* in each round, and restarts whenever that changes.
//!
//! The timeline checks its own stages in [`ShardWatchdog`].
//!
//! The watchdog does not diagnose causes. When work has been overdue for [`STALL_AFTER`], it reports a stall,
//! reconnects to the database and makes every component read its state again.
//!
//! The same reads reveal times that were stored while a clock was ahead, and the watchdog shortens those waits.
//!
//! A false alarm rebuilds an index, so a tenant must not be able to cause one. Each stage therefore checks whether its
//! work advances, and not how late it is.
//!
//! [`STALL_AFTER`]: forebay_core::watchdog::STALL_AFTER

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use forebay_admission::ActiveGeneration;
use forebay_api::ScheduleState;
use forebay_core::health::Finding;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_core::model::work_item::WorkState;
use forebay_core::watchdog::{Overdue, ROUND_INTERVAL, RepairBackoff, Stage, Stopwatch};
use forebay_platform::env;
use forebay_platform::job::Job;
use forebay_store::{
    CursorId, LastTick, Overview, QueueEnd, QueueProgress, RunCount, Store, StoreError, StoreTime, StuckRuns,
    WaitingCursor,
};
use forebay_timeline::{ShardWatchdog, Timeline};
use forebay_wasm::latest_tick;
use metrics::{Counter, Unit, counter, describe_counter, describe_gauge, gauge};
use tokio::time::{Instant, timeout};

use super::preconditions::Verdict;
use super::probe::probe;
use super::{SchedulePlanner, Supervisor};

const OVERDUE: &str = "forebay_overdue_seconds";
const STUCK: &str = "forebay_stuck_runs";
const REPAIRS: &str = "forebay_watchdog_repairs_total";

/// Time after which a round is abandoned.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);

/// How long readiness reports a wrong clock after the last evidence of it.
const CLOCK_REPORT_TIME: Duration = Duration::from_secs(600);

pub(super) fn describe() {
    describe_gauge!(OVERDUE, Unit::Seconds, "Age of the oldest work that is due and has no reason to wait, by stage");
    describe_gauge!(STUCK, "Runs that wait for a held, blocked or failing request, or have failed and block others");
    describe_counter!(REPAIRS, "Repairs that the watchdog has started, by stage");
}

/// Returns the counter of a stage's repairs.
fn repairs(stage: Stage) -> Counter {
    counter!(REPAIRS, "stage" => stage.as_str())
}

/// A pack's first claimable run, and the outcomes of its runs so far. A change in either counts as progress.
type QueuePosition = (QueueEnd, Vec<RunCount>);

/// Watches one host.
pub struct Watchdog {
    supervisor: Supervisor,
    store: Store,
    timeline: Timeline,
    shards: ShardWatchdog,
    /// Until then, a round makes no queries while the store is quiet.
    due_at: Instant,
    queues: BTreeMap<PackName, Stopwatch<QueuePosition>>,
    /// Where the scan of the waiting runs continues in the next round.
    waiting: WaitingCursor,
    /// Waiting runs whose steps have finished, until they are resumed.
    stuck: Vec<WorkItemId>,
    steps: Stopwatch<WorkItemId>,
    /// The cursor after which the cycle through the schedules continues.
    ticks_after: Option<CursorId>,
    /// The first overdue tick, and the progress of this host's schedules.
    ticks: Stopwatch<(LastTick, u64)>,
    /// The version of the configuration that read connections see, while it is older than the primary's.
    reads: Stopwatch<u64>,
    backoff: RepairBackoff,
    /// The store's time and the monotonic time in the previous round.
    previous_time: Option<(Timestamp, Duration)>,
    /// The latest evidence of a wrong clock, and the monotonic time at which it was found.
    clock_fault: Option<(Finding, Duration)>,
    /// The stalls of the latest complete round.
    stalls: Vec<Finding>,
    /// Set if that round has found runs whose requests keep failing.
    failing_requests: Option<Finding>,
}

impl Job for Watchdog {
    async fn round(&mut self) -> Duration {
        if env::has_passed(self.due_at) || !self.store.is_quiet() {
            // An incomplete round is repeated even if the store is quiet.
            self.due_at = env::instant();
            // The store reports its own failures. Ages stand still in the meantime.
            match timeout(ROUND_TIMEOUT, self.check_stages()).await {
                Ok(Ok(next)) => self.due_at = next,
                Ok(Err(error)) => tracing::debug!(%error, "watchdog round failed"),
                Err(_) => tracing::warn!("watchdog round timed out"),
            }
        }
        self.publish_findings();
        ROUND_INTERVAL
    }
}

impl Watchdog {
    /// Creates a watchdog, which reports through the findings of `supervisor`.
    pub fn new(supervisor: Supervisor, timeline: Timeline) -> Self {
        let store = supervisor.shared.deps.store.clone();
        for stage in Stage::ALL {
            gauge!(OVERDUE, "stage" => stage.as_str()).set(0.0);
            repairs(stage).increment(0);
        }
        gauge!(STUCK).set(0.0);
        Self {
            shards: ShardWatchdog::new(timeline.clone(), store.clone()),
            supervisor,
            store,
            timeline,
            due_at: env::instant(),
            queues: BTreeMap::new(),
            waiting: WaitingCursor::default(),
            stuck: Vec::new(),
            steps: Stopwatch::default(),
            ticks_after: None,
            ticks: Stopwatch::default(),
            reads: Stopwatch::default(),
            backoff: RepairBackoff::default(),
            previous_time: None,
            clock_fault: None,
            stalls: Vec::new(),
            failing_requests: None,
        }
    }

    /// Runs rounds until the task is aborted.
    pub async fn run(self) {
        self.repeat().await;
    }

    /// Hands the current findings to readiness.
    fn publish_findings(&mut self) {
        let now = self.supervisor.shared.deps.env.clock.monotonic();
        self.clock_fault.take_if(|(_, at)| now > *at + CLOCK_REPORT_TIME);
        let mut findings = [self.stalls.clone(), self.timeline.backpressure()].concat();
        findings.extend(self.clock_fault.iter().map(|(finding, _)| finding.clone()));
        findings.extend(self.failing_requests.clone());
        self.supervisor.shared.state.lock().watchdog = findings;
    }

    /// Checks every stage, and responds to the overdue work. Returns when to check again if the store stays quiet.
    async fn check_stages(&mut self) -> Result<Instant, StoreError> {
        let local_time = self.supervisor.shared.deps.env.now();
        let overview = self.store.watchdog().overview(local_time).await?;
        self.check_clock(&overview, local_time).await?;
        let time = overview.time;

        let shards = self.shards.round(time).await?;
        for &stage in &shards.repairs {
            repairs(stage).increment(1);
        }
        if shards.corrected > 0 {
            self.report_clock(format!(
                "a clock was ahead: {} messages that waited for it are due now",
                shards.corrected
            ));
        }
        let mut overdue = shards.overdue;

        let mut queues = self.store.watchdog().queue_progress(&mut self.waiting).await?;
        self.shorten_run_waits(&queues, time).await?;
        overdue.extend(self.check_queues(&queues, time));
        self.check_requests(&queues, time.now).await?;
        let steps = self.check_steps(std::mem::take(&mut queues.stuck)).await;
        // The clocks may disagree, or one may have jumped. A tick counts as due only if it is so by all of them.
        let ticks = self.check_schedules(time.earliest.min(local_time)).await?;
        let reads = self.check_reads(&overview).await;
        for (stage, age) in [(Stage::Steps, steps), (Stage::Schedules, ticks), (Stage::Reads, reads)] {
            overdue.push(Overdue { stage, subject: "this host".to_owned(), age });
        }
        let due_at = env::deadline(self.next_due(&queues, shards.next_due, time.now).since(time.now));
        self.respond(&overdue);
        Ok(due_at)
    }

    /// Returns the earliest time at which work that this round has seen can be overdue without a further commit.
    fn next_due(&self, queues: &QueueProgress, shards: Option<Timestamp>, now: Timestamp) -> Timestamp {
        // Ages are counted in rounds, so no round may be skipped while something is overdue.
        if !self.queues.is_empty() || self.steps.is_running() || self.ticks.is_running() || self.reads.is_running() {
            return now;
        }
        let latest = now + Store::QUIET_POLL_INTERVAL;
        let active = self.supervisor.shared.routes.scheduled();
        let schedules = active.iter().flat_map(|generation| &generation.manifest.schedules);
        let ticks = schedules.filter_map(|schedule| latest_tick(&schedule.cadence, latest));
        let times = queues.ends.iter().filter_map(QueueEnd::waits_until).chain(ticks).filter(|at| *at > now);
        times.chain(shards).fold(latest, Timestamp::min)
    }

    /// Publishes the ages, and repairs if a stall calls for it.
    fn respond(&mut self, overdue: &[Overdue]) {
        let mut stalls = Vec::new();
        for stage in Stage::ALL {
            let oldest = overdue.iter().filter(|overdue| overdue.stage == stage).max_by_key(|overdue| overdue.age);
            gauge!(OVERDUE, "stage" => stage.as_str()).set(oldest.map_or(Duration::ZERO, |oldest| oldest.age));
            stalls.extend(oldest.and_then(Overdue::finding).map(|finding| (stage, finding)));
        }
        if self.backoff.should_repair(!stalls.is_empty()) {
            for (stage, stall) in &stalls {
                tracing::error!(%stage, "{}; reconnecting and reconciling", stall.detail);
                repairs(*stage).increment(1);
            }
            self.store.reconnect();
            self.shards.wake();
            self.supervisor.reconcile_everything();
        }
        self.stalls = stalls.into_iter().map(|(_, finding)| finding).collect();
    }

    /// Measures the packs that have claimable runs while no host executes any of theirs.
    fn check_queues(&mut self, queues: &QueueProgress, time: StoreTime) -> Vec<Overdue> {
        // An *end* is the first or last run of one part of a pack's queue. `remaining` is what is left of its lease or
        // delay.
        let is_leased = |end: &QueueEnd| end.state == WorkState::Processing && end.remaining(time).is_some();
        let mut previous = std::mem::take(&mut self.queues);
        let mut overdue = Vec::new();
        for first in &queues.ends {
            if !self.is_claimable(first, time) {
                continue;
            }
            let pack = &first.pack;
            if self.queues.contains_key(pack) || queues.ends.iter().any(|end| end.pack == *pack && is_leased(end)) {
                continue;
            }
            let mut stopwatch = previous.remove(pack).unwrap_or_default();
            let age = stopwatch.observe(Some((first.clone(), queues.outcomes(pack))));
            self.queues.insert(pack.clone(), stopwatch);
            let stage = if first.state == WorkState::Processing { Stage::Leases } else { Stage::Runs };
            overdue.push(Overdue { stage, subject: format!("pack `{pack}`"), age });
        }
        overdue
    }

    /// Returns `true` if nothing should keep this host from claiming the run at `end`.
    fn is_claimable(&self, end: &QueueEnd, time: StoreTime) -> bool {
        let shared = &self.supervisor.shared;
        // A mirror may rightly wait for its legacy worker. The work of a tenant that is inactive or on hold waits on
        // purpose too. A pack whose pool may not run, and a generation whose code is not loaded, have findings of their
        // own.
        end.remaining(time).is_none()
            && !end.is_mirror
            && !shared.options.tenants.postpones_messages(&end.tenant)
            && shared.generations.contains(&end.pack, end.generation)
            && shared.pools.preconditions().verdict(&end.pack) == Verdict::Met
    }

    /// Reports the runs whose requests keep failing. That is no fault of the host's, so nothing is repaired.
    async fn check_requests(&mut self, queues: &QueueProgress, now: Timestamp) -> Result<(), StoreError> {
        let groups = if queues.has_waiting_runs() { self.store.watchdog().stuck_runs(now).await? } else { Vec::new() };
        let count = BTreeSet::from_iter(groups.iter().flat_map(|group| &group.runs)).len();
        let failed_heads = if queues.may_have_failed_heads() { self.store.watchdog().failed_heads().await? } else { 0 };
        gauge!(STUCK).set((count as u64 + failed_heads) as f64);
        let largest = groups.iter().max_by_key(|group| group.runs.len());
        let finding = largest.map(|StuckRuns { tenant, destination, last_error, .. }| {
            let detail = format!(
                "runs whose requests are stuck: {count}, mostly to `{destination}` in tenant `{tenant}` ({last_error})"
            );
            Finding::warning("stuck runs", detail).with_remedy("see `forebay run list --stuck`")
        });
        if let Some(finding) = &finding
            && self.failing_requests.is_none()
        {
            tracing::warn!("{finding}");
        }
        self.failing_requests = finding;
        Ok(())
    }

    /// Resumes the runs that are waiting although all of their steps have finished. One statement has read both facts,
    /// so the repair need not wait for a stall. Returns for how long a run could not be resumed.
    async fn check_steps(&mut self, found: Vec<WorkItemId>) -> Duration {
        if self.stuck.is_empty() {
            self.stuck = found;
        }
        while let Some(&id) = self.stuck.last()
            && let Ok(is_resumed) = self.store.watchdog().resume_run(id).await
        {
            self.stuck.pop();
            if is_resumed {
                let span = forebay_platform::trace::run_span(id, None);
                tracing::error!(parent: &span, "resumed a run that was waiting for steps that had finished");
                repairs(Stage::Steps).increment(1);
            }
        }
        self.steps.observe(self.stuck.last().copied())
    }

    /// Measures how long a tick has been due while this host has handled none.
    async fn check_schedules(&mut self, now: Timestamp) -> Result<Duration, StoreError> {
        let active = self.supervisor.shared.routes.scheduled();
        let page = if active.is_empty() {
            Vec::new()
        } else {
            self.store.watchdog().last_ticks(self.ticks_after.as_ref()).await?
        };
        let shared = &self.supervisor.shared;
        let planner = self.supervisor.schedule_planner();
        let first = page.iter().find(|last| is_tick_overdue(last, &active, &planner, now)).cloned();
        // The scan stays on a page with an overdue tick, so that the next round can see whether it has moved.
        if first.is_none() {
            self.ticks_after = page.last().map(|last| last.cursor.clone());
        }
        Ok(self.ticks.observe(first.map(|first| (first, shared.tick_batches.load(Ordering::Relaxed)))))
    }

    /// Measures how long read connections have missed a change of the stored configuration, such as a paused
    /// destination.
    ///
    /// If they stay behind the primary, they lead to a server that no longer gets its changes.
    async fn check_reads(&mut self, overview: &Overview) -> Duration {
        // A busy read pool proves nothing.
        let version = probe("check of the read connections", self.store.watchdog().version_for_reads()).await;
        self.reads.observe(version.filter(|version| *version < overview.version))
    }

    /// Looks for evidence of a wrong clock. `local_time` was read before `overview`.
    async fn check_clock(&mut self, overview: &Overview, local_time: Timestamp) -> Result<(), StoreError> {
        let now = overview.time.now;
        // The store's time was read between `local_time` and now, so only what lies outside that interval is skew.
        let skew = local_time.since(now).max(now.since(self.supervisor.shared.deps.env.now()));
        // `stored_at` is the time of the newest webhook or message, which cannot be in the future if the clocks are
        // right.
        let lead = overview.stored_at.map_or(Duration::ZERO, |at| at.since(now));
        let monotonic = self.supervisor.shared.deps.env.clock.monotonic();
        let set_back = match self.previous_time {
            Some((time, at)) => (time + monotonic.saturating_sub(at)).since(now),
            None => Duration::ZERO,
        };
        self.previous_time = Some((now, monotonic));
        if set_back > CLOCK_TOLERANCE {
            self.report_clock(format!("the clock was set back by {} s", set_back.as_secs()));
        } else if skew > CLOCK_TOLERANCE {
            self.report_clock(format!("the clocks of this host and the database differ by {} s", skew.as_secs()));
        } else if lead > CLOCK_TOLERANCE {
            let detail =
                format!("a clock was ahead or this one is behind: data is dated {} s from now", lead.as_secs());
            self.report_clock(detail);
        }
        if self.shards.shorten_leases(overview).await? {
            self.report_clock(
                "shard leases were too long: a clock was ahead, or hosts differ in their lease".to_owned(),
            );
        }
        Ok(())
    }

    /// Shortens the retry delays and leases of runs that exceed their maximum. Such a time was computed while a clock
    /// was ahead, and the run would otherwise wait until the corrected clock reaches it.
    async fn shorten_run_waits(&mut self, queues: &QueueProgress, time: StoreTime) -> Result<(), StoreError> {
        let options = &self.supervisor.shared.options.execute;
        let retry_max = options.retry.max;
        let lease = options.lease;
        let is_too_long = |end: &QueueEnd| {
            let longest = if end.state == WorkState::Processing { lease } else { retry_max };
            end.remaining(time) > Some(longest + CLOCK_TOLERANCE)
        };
        if queues.ends.iter().any(is_too_long)
            && let runs @ 1.. = self.store.watchdog().shorten_run_waits(retry_max, lease, time.now).await?
        {
            self.report_clock(format!(
                "a clock was ahead, or a limit was lowered: shortened {runs} retry delays or leases of runs"
            ));
        }
        Ok(())
    }

    /// Names the clock in readiness, and in the log unless it is already being reported.
    fn report_clock(&mut self, detail: String) {
        let remedy = "check time synchronization on every host and the database server; delays that senders chose keep \
                      their due times";
        let finding = Finding::warning("clock", detail).with_remedy(remedy);
        if self.clock_fault.is_none() {
            tracing::warn!("{finding}");
        }
        self.clock_fault = Some((finding, self.supervisor.shared.deps.env.clock.monotonic()));
    }
}

/// Returns `true` if a later tick than `last` is due for its schedule, according to the `active` generations.
fn is_tick_overdue(last: &LastTick, active: &[ActiveGeneration], planner: &SchedulePlanner, now: Timestamp) -> bool {
    let LastTick { cursor, tick } = last;
    let schedule = &cursor.schedule;
    let Some(generation) = active.iter().find(|generation| generation.pack == schedule.pack) else { return false };
    let Some(declared) = generation.manifest.schedule(&schedule.name) else { return false };
    let plan = planner.plan(cursor, declared);
    plan.state == ScheduleState::Active
        && plan.latest_tick(now).is_some_and(|at| at > *tick && !planner.holds(&plan, at))
}
