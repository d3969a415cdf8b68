//! Runs one loaded item through its flow, and decides what to record.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::pack::Coalescing;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env;
use forebay_platform::trace::Span;
use forebay_store::Disposition;
use forebay_tenants::Settings;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::durable::Execution;
use super::flow::Flow;
use super::input::Input;
use super::leases::LeaseGuard;
use super::metrics::{ExecutorMetrics, StageTimes};
use super::outcome::{self, ExecutionOutcome, RouteLanePolicy};
use super::reads::{BatchTicket, EventReads};
use super::row::ClaimedRow;
use super::{ExecutorDeps, span};

type LoadedFlow = (Arc<dyn Flow>, RouteLanePolicy);

/// Extra time for a flow to report its own timeout, which is more informative than the executor's.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// Runs the flows of one pack. It writes nothing to the store.
pub(super) struct FlowRunner {
    pub(super) deps: Arc<ExecutorDeps>,
    pub(super) metrics: ExecutorMetrics,
    /// Aborts all executions, which then release their rows.
    pub(super) release: CancellationToken,
}

impl FlowRunner {
    /// Executes `item`, which is the claimed row or one of its followers. Returns `None` if the row's lease was lost.
    pub(super) async fn execute(
        &self,
        row: &ClaimedRow,
        item: &ClaimedWorkItem,
        input: &Input,
        ticket: BatchTicket,
    ) -> Option<(Disposition, RouteLanePolicy, StageTimes, Span)> {
        let event = &input.event;
        let queued_at = input.action.as_ref().map_or(event.received_at, |action| action.due_at);
        let mut times = StageTimes {
            queued: row.claim.sent_at.since(queued_at),
            claim: row.claim.completed.saturating_sub(row.claim.sent),
            load: self.monotonic().saturating_sub(row.claim.completed),
            ..StageTimes::default()
        };
        let mut span = span::start(item, event, &times);
        let (outcome, policy) = match self.flow_for(item, event) {
            Err(failure) => (ExecutionOutcome::Failed(failure), RouteLanePolicy::DEFAULT),
            Ok(None) => (ExecutionOutcome::Released, RouteLanePolicy::DEFAULT),
            Ok(Some((flow, policy))) => {
                (self.run_isolated(&flow, item, &row.lease, input, ticket, &mut times).await, policy)
            }
        };
        let (retry, now) = (&self.deps.options.retry, self.deps.env.now());
        let mut disposition = outcome::disposition(outcome, item, event, policy.failed_head, retry, now)?;
        if let (Disposition::Done { messages, .. }, Some(resources)) = (&mut disposition, &self.deps.resources)
            && messages.iter().any(|message| message.destination.message_type().is_some())
        {
            // A host that is behind would silently skip a new subscriber.
            match Box::pin(resources.sync()).await {
                Ok(()) => outcome::fan_out(messages, |message_type| resources.subscribers(&event.tenant, message_type)),
                Err(_) => disposition = Disposition::Release,
            }
        }
        if let Disposition::Dead { changes, .. } = &mut disposition {
            *changes = self.unrecorded_input(item, input, now);
        }
        span::conclude(&mut span, &mut disposition);
        Some((disposition, policy, times, span))
    }

    /// Returns the state and settings that a failed flow saw, unless they are already recorded.
    fn unrecorded_input(&self, item: &ClaimedWorkItem, input: &Input, now: Timestamp) -> Option<Box<FlowChanges>> {
        let flow = self.deps.generations.get(&self.deps.pack, item.generation)?;
        let settings = self.settings(&input.event).ok()?;
        Execution::new(item, input, flow.manifest(), settings, now).ok()?.final_changes().boxed()
    }

    /// Returns the row's flow and lane policy, or `None` if its generation is not loaded.
    fn flow_for(&self, item: &ClaimedWorkItem, event: &Event) -> Result<Option<LoadedFlow>, Failure> {
        let host_failure = |reason: String| Err(Failure::new(FailureClass::Host, reason));
        // Only the pack must match. The generations can differ, because work can be drained to another one.
        if event.pack != self.deps.pack {
            return host_failure("work item and Event belong to different packs".to_owned());
        }
        let Some(flow) = self.deps.generations.get(&self.deps.pack, item.generation) else {
            return Ok(None);
        };
        if item.work_type == WorkType::WorkflowActionApply {
            // A timer outlives its route, and never coalesces.
            let policy = RouteLanePolicy::for_event(flow.manifest(), event).unwrap_or(RouteLanePolicy::DEFAULT);
            return Ok(Some((flow, RouteLanePolicy { coalescing: Coalescing::None, ..policy })));
        }
        match RouteLanePolicy::for_event(flow.manifest(), event) {
            Some(policy) => Ok(Some((flow, policy))),
            None => {
                host_failure(format!("generation {} does not declare the route `{}`", item.generation, event.route))
            }
        }
    }

    /// Runs the flow, aborting on lease loss or shutdown. A panic fails only this row.
    async fn run_isolated(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        lease: &LeaseGuard,
        input: &Input,
        ticket: BatchTicket,
        times: &mut StageTimes,
    ) -> ExecutionOutcome {
        let flow_run = AssertUnwindSafe(self.run_flow(flow, item, input, ticket, times)).catch_unwind();
        let outcome = tokio::select! {
            biased;
            () = lease.lost() => return ExecutionOutcome::LeaseLost,
            () = self.release.cancelled() => return ExecutionOutcome::Released,
            outcome = flow_run => outcome,
        };
        outcome.unwrap_or_else(|_| {
            // The panic message may contain payload data, so it is left to the panic hook and not stored.
            tracing::error!(pack = %self.deps.pack, run = %item.id, "host panicked during execution");
            self.metrics.slot_restarts.increment(1);
            ExecutionOutcome::Failed(Failure::new(FailureClass::Host, "host panicked while executing this event"))
        })
    }

    /// Runs `prepare`, its reads and `run` under a single deadline.
    async fn run_flow(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        input: &Input,
        ticket: BatchTicket,
        times: &mut StageTimes,
    ) -> ExecutionOutcome {
        if input.is_obsolete {
            return ExecutionOutcome::ObsoleteTimer;
        }
        let event = &input.event;
        let limit = flow.manifest().limits.deadline.min(self.deps.options.deadline_max);
        let deadline = env::deadline(limit);
        let execution = async {
            let prepare_start = self.monotonic();
            let execution = Execution::new(item, input, flow.manifest(), self.settings(event)?, self.deps.env.now())?;
            let readings = if execution.is_resumed() {
                drop(ticket);
                input.journal.readings.clone()
            } else {
                let reads = flow.prepare(execution.invocation(), deadline).await;
                let prepared_at = self.monotonic();
                times.prepare = prepared_at.saturating_sub(prepare_start);
                let readings = self.read(flow, item, event, ticket, reads?, deadline).await;
                times.read =
                    (!readings.as_ref().is_ok_and(Vec::is_empty)).then(|| self.monotonic().saturating_sub(prepared_at));
                readings?
            };
            let run_start = self.monotonic();
            let output = flow.run(execution.invocation(), &readings, deadline).await;
            times.run = self.monotonic().saturating_sub(run_start);
            execution.conclude(output?, readings, self.deps.env.now())
        };
        match timeout_at(deadline + DEADLINE_GRACE, execution).await {
            // Host overload is not the event's fault, so it does not consume an attempt.
            Ok(Err(failure)) if failure.class == FailureClass::NotRun => ExecutionOutcome::Released,
            Ok(outcome) => outcome.unwrap_or_else(ExecutionOutcome::Failed),
            Err(_) => {
                let message = format!("flow exceeded its deadline of {} ms", limit.as_millis());
                ExecutionOutcome::Failed(Failure::new(FailureClass::Deadline, message))
            }
        }
    }

    fn settings(&self, event: &Event) -> Result<Option<Arc<Settings>>, Failure> {
        let Some(resources) = &self.deps.resources else { return Ok(None) };
        resources
            .settings(&event.tenant, &event.pack)
            .map_err(|error| Failure::new(FailureClass::Host, error.to_string()))
    }

    /// Performs the event's reads together with those of the rest of its batch.
    async fn read(
        &self,
        flow: &Arc<dyn Flow>,
        item: &ClaimedWorkItem,
        event: &Event,
        ticket: BatchTicket,
        reads: Vec<RequestedRead>,
        deadline: Instant,
    ) -> Result<Vec<Reading>, Failure> {
        if reads.is_empty() {
            return Ok(Vec::new());
        }
        let request = EventReads {
            flow: Arc::clone(flow),
            generation: item.generation,
            tenant: event.tenant.clone(),
            received_at: event.received_at,
            settings: self.settings(event)?,
            reads,
            deadline,
        };
        ticket.read(request).await
    }

    fn monotonic(&self) -> Duration {
        self.deps.env.clock.monotonic()
    }
}
