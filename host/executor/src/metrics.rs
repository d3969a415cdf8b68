//! Executor metrics, the timings of an execution's stages, and the progress by which a stalled pack is detected.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::work_item::Conclusion;
use forebay_platform::traffic::{Count, Latency};
use forebay_store::Disposition;
use metrics::{
    Counter, Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};
use parking_lot::Mutex;

/// Registers the descriptions of the execution metrics.
pub(super) fn describe() {
    describe_counter!("forebay_executions_total", "Executions of runs, by outcome");
    describe_counter!("forebay_leases_lost_total", "Leases lost during execution, by reason");
    describe_counter!("forebay_finish_retries_total", "Retries of writing an execution's outcome to the store");
    describe_counter!("forebay_finishes_abandoned_total", "Outcomes that could not be recorded; the run is repeated");
    describe_counter!("forebay_executor_restarts_total", "Executors restarted after a panic");
    describe_counter!("forebay_body_budget_waits_total", "Executions that waited for the body memory budget");
    describe_counter!("forebay_resumptions_total", "Runs resumed after a step: by its response, a claim or a replay");
    describe_counter!("forebay_messages_emitted_total", "Messages and actions emitted by flows");
    describe_gauge!("forebay_processing_rows", "Runs that this host is executing or has claimed, by pack");
    describe_histogram!("forebay_stage_seconds", Unit::Seconds, "Execution duration, by stage");
}

/// Cached metric handles for one pack. Clones share state.
#[derive(Clone)]
pub(super) struct ExecutorMetrics {
    pub(super) progress: Arc<DrainProgress>,
    pub(super) leases_reclaimed: Counter,
    pub(super) leases_expired: Counter,
    pub(super) leases_lost_at_finish: Counter,
    pub(super) finish_retries: Counter,
    pub(super) finishes_abandoned: Counter,
    pub(super) slot_restarts: Counter,
    pub(super) body_budget_waits: Counter,
    pub(super) resumed_by_response: Counter,
    pub(super) resumed_by_claim: Counter,
    pub(super) resumed_by_replay: Counter,
    succeeded: Counter,
    cancelled: Counter,
    ignored: Counter,
    suspended: Counter,
    pub(super) released: Counter,
    messages: Counter,
    processing: Arc<ProcessingRuns>,
    /// In the order of [`StageTimes::by_name`].
    stages: [Histogram; 7],
    pack: PackName,
}

/// The runs that are being processed, with the number of guards of each.
///
/// A waiting run that is still in memory can continue with the response to a step, without a claim. If it is also
/// claimed meanwhile, it has two guards, but must count only once.
struct ProcessingRuns {
    gauge: Gauge,
    guards: Mutex<HashMap<WorkItemId, u32>>,
}

/// Counts a run as being processed, until it is dropped.
pub(super) struct Processing {
    runs: Arc<ProcessingRuns>,
    run: WorkItemId,
}

impl Drop for Processing {
    fn drop(&mut self) {
        let mut guards = self.runs.guards.lock();
        let Some(count) = guards.get_mut(&self.run) else { return };
        *count -= 1;
        if *count == 0 {
            guards.remove(&self.run);
            self.runs.gauge.decrement(1);
        }
    }
}

/// Time an event spent in each processing stage.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StageTimes {
    /// Wall-clock time from admission to claim. Only a run's first execution has it: a later one would add the time
    /// that the run has spent on its steps, its backoff or before its replay.
    pub(super) queued: Option<Duration>,
    /// Duration of the claim request, or `None` if the run went on with a response.
    pub(super) claim: Option<Duration>,
    /// Time from the claim or response until the guest could go on, including waits for memory and for a slot.
    pub(super) load: Duration,
    /// Duration of the guest's `prepare`, which names the data to look up. It is called only before the flow starts.
    pub(super) prepare: Option<Duration>,
    /// Duration of the batch reads, or `None` if there were none.
    pub(super) read: Option<Duration>,
    /// Duration of `run` or `apply`. Zero if the event was ignored.
    pub(super) run: Duration,
    /// Time taken to make the outcome durable.
    pub(super) finish: Duration,
}

impl StageTimes {
    /// Returns the label and the duration of each stage, in order.
    fn by_name(&self) -> [(&'static str, Option<Duration>); 7] {
        [
            ("queued", self.queued),
            ("claim", self.claim),
            ("load", Some(self.load)),
            ("prepare", self.prepare),
            ("read", self.read),
            ("run", Some(self.run)),
            ("finish", Some(self.finish)),
        ]
    }
}

/// What the metrics count of a [`Disposition`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tally {
    outcome: Outcome,
    messages: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done(Conclusion),
    Suspended,
    Failed(FailureClass),
    Released,
}

impl Tally {
    /// That of a run whose result the store has refused. The run would have changed stored state or timers, but its
    /// tenant has connected another account at the provider since it began.
    pub(super) const ACCOUNT_CHANGED: Self =
        Self { outcome: Outcome::Failed(FailureClass::AccountChanged), messages: 0 };
    /// That of a run whose result the store has discarded, because the connection under which it began is not confirmed
    /// yet. The run executes again later.
    pub(super) const POSTPONED: Self = Self { outcome: Outcome::Released, messages: 0 };
}

impl From<&Disposition> for Tally {
    fn from(disposition: &Disposition) -> Self {
        let outcome = match disposition {
            Disposition::Done { .. } => Outcome::Done(disposition.conclusion()),
            Disposition::Wait { .. } => Outcome::Suspended,
            Disposition::Retry { failure, .. } | Disposition::Dead { failure, .. } => Outcome::Failed(failure.class),
            Disposition::Release | Disposition::Postpone { .. } => Outcome::Released,
        };
        // Steps are stored as messages too, but only the flow's output counts as emitted.
        Self { outcome, messages: disposition.messages().iter().filter(|message| message.step.is_none()).count() }
    }
}

impl ExecutorMetrics {
    pub(super) fn new(pack: &PackName) -> Self {
        let name = || pack.to_string();
        let leases_lost =
            |reason: &'static str| counter!("forebay_leases_lost_total", "pack" => name(), "reason" => reason);
        let executions =
            |outcome: &'static str| counter!("forebay_executions_total", "pack" => name(), "outcome" => outcome);
        let resumptions = |via: &'static str| counter!("forebay_resumptions_total", "pack" => name(), "via" => via);
        let stage = |stage: &'static str| histogram!("forebay_stage_seconds", "pack" => name(), "stage" => stage);
        Self {
            progress: Arc::default(),
            leases_reclaimed: leases_lost("reclaimed"),
            leases_expired: leases_lost("expired"),
            leases_lost_at_finish: leases_lost("finish"),
            finish_retries: counter!("forebay_finish_retries_total", "pack" => name()),
            finishes_abandoned: counter!("forebay_finishes_abandoned_total", "pack" => name()),
            slot_restarts: counter!("forebay_executor_restarts_total", "pack" => name()),
            body_budget_waits: counter!("forebay_body_budget_waits_total", "pack" => name()),
            resumed_by_response: resumptions("response"),
            resumed_by_claim: resumptions("claim"),
            resumed_by_replay: resumptions("replay"),
            succeeded: executions("succeeded"),
            cancelled: executions("cancelled"),
            ignored: executions("ignored"),
            suspended: executions("suspended"),
            released: executions("released"),
            messages: counter!("forebay_messages_emitted_total", "pack" => name()),
            processing: Arc::new(ProcessingRuns {
                gauge: gauge!("forebay_processing_rows", "pack" => name()),
                guards: Mutex::default(),
            }),
            stages: StageTimes::default().by_name().map(|(name, _)| stage(name)),
            pack: pack.clone(),
        }
    }

    pub(super) fn begin_processing(&self, run: WorkItemId) -> Processing {
        let mut guards = self.processing.guards.lock();
        let count = guards.entry(run).or_default();
        *count += 1;
        if *count == 1 {
            self.processing.gauge.increment(1);
        }
        Processing { runs: Arc::clone(&self.processing), run }
    }

    /// Counts an execution and its messages.
    pub(super) fn record_outcome(&self, tally: impl Into<Tally>) {
        let Tally { outcome, messages } = tally.into();
        match outcome {
            Outcome::Done(Conclusion::Ignored) => self.ignored.increment(1),
            Outcome::Done(Conclusion::Cancelled) => self.cancelled.increment(1),
            Outcome::Done(_) => {
                self.succeeded.increment(1);
                Count::Succeeded.increment();
            }
            Outcome::Suspended => self.suspended.increment(1),
            Outcome::Failed(class) => self.record_failure(class),
            Outcome::Released => self.released.increment(1),
        }
        self.messages.increment(messages as u64);
    }

    /// Counts a failed execution. The handle is not cached because failures are rare.
    pub(super) fn record_failure(&self, class: FailureClass) {
        let labels = [("pack", self.pack.to_string()), ("outcome", class.as_str().to_owned())];
        counter!("forebay_executions_total", &labels).increment(1);
        // `NotRun` means that the host had no capacity, which is no failure of the flow.
        if class != FailureClass::NotRun {
            Count::FailedExecutions.increment();
        }
    }

    /// Records one event's stage durations, and logs them if `log` is set.
    pub(super) fn record_stages(&self, event: EventId, times: &StageTimes, log: bool) {
        if let Some(queued) = times.queued {
            Latency::Queue.record(queued);
        }
        for (histogram, (_, duration)) in self.stages.iter().zip(times.by_name()) {
            if let Some(duration) = duration {
                histogram.record(duration);
            }
        }
        if log {
            tracing::info!(
                %event,
                queued = ?times.queued.unwrap_or_default(),
                claim = ?times.claim.unwrap_or_default(),
                load = ?times.load,
                prepare = ?times.prepare.unwrap_or_default(),
                read = ?times.read.unwrap_or_default(),
                run = ?times.run,
                finish = ?times.finish,
                "stage times"
            );
        }
    }
}

/// Counters that show whether a pack's queue is being worked off. The supervisor reports the pack as stalled if there
/// has been no progress for too long. Times are monotonic, with millisecond resolution.
#[derive(Debug, Default)]
pub struct DrainProgress {
    last_progress_millis: AtomicU64,
    claims: AtomicU64,
    finishes: AtomicU64,
    unfinished: parking_lot::Mutex<UnfinishedClaims>,
}

/// Claims since the last recorded outcome.
#[derive(Debug, Default)]
struct UnfinishedClaims {
    /// Whether rows were claimed since the pack's executors were last idle.
    busy: bool,
    /// How often the pack's executors have claimed rows and become idle again.
    rounds: u32,
    last_round_at: Duration,
}

impl DrainProgress {
    /// Records progress: an outcome was stored, or the queue is empty with no rows in flight.
    pub fn record_progress(&self, now: Duration) {
        let millis = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        self.last_progress_millis.fetch_max(millis, Ordering::Relaxed);
    }

    /// Records that a claim returned rows.
    pub fn record_busy(&self) {
        self.unfinished.lock().busy = true;
    }

    /// Records that the queue is empty and no rows are in flight.
    ///
    /// The queue also looks empty while abandoned rows wait for their `lease` to expire. If claims have repeatedly ended
    /// without an outcome, this is therefore only progress once those rows have failed to come back.
    pub fn record_idle(&self, now: Duration, lease: Duration) {
        let mut unfinished = self.unfinished.lock();
        if std::mem::take(&mut unfinished.busy) {
            (unfinished.rounds, unfinished.last_round_at) = (unfinished.rounds + 1, now);
        } else if now > unfinished.last_round_at + 2 * lease {
            unfinished.rounds = 0;
        }
        if unfinished.rounds < 2 {
            self.record_progress(now);
        }
    }

    /// Returns the time of the most recent progress.
    pub fn last_progress_at(&self) -> Duration {
        Duration::from_millis(self.last_progress_millis.load(Ordering::Relaxed))
    }

    /// Counts a claim sent to the store.
    pub fn record_claim(&self) {
        self.claims.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of claims sent to the store.
    pub fn claims(&self) -> u64 {
        self.claims.load(Ordering::Relaxed)
    }

    /// Counts a recorded outcome. Must not be called for released rows.
    pub(super) fn record_finish(&self, now: Duration) {
        *self.unfinished.lock() = UnfinishedClaims::default();
        self.finishes.fetch_add(1, Ordering::Relaxed);
        self.record_progress(now);
    }

    /// Returns the number of recorded outcomes.
    pub fn finishes(&self) -> u64 {
        self.finishes.load(Ordering::Relaxed)
    }
}
