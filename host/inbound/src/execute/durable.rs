//! Connects one execution to its journal and its source's state. Performs no I/O.
//!
//! The first suspension records the state, settings and batch reads that the flow saw. Every later execution gets the
//! recorded values, so that only a guest's own fault can make it diverge from its journal.

use std::sync::Arc;

use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::flow::{FlowChanges, SourceId, SourceState};
use forebay_core::model::journal::{Journal, JournalUpdate, RecordedInput, StepContext};
use forebay_core::model::message::NewMessage;
use forebay_core::model::pack::Manifest;
use forebay_core::model::reading::{Reading, RecordedReads, RunRecord};
use forebay_core::model::step::JournalEntry;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_tenants::Settings;
use forebay_wasm::{Invocation, RunOutcome, StateChange};

use super::input::{Input, check_journal_size};
use super::outcome::ExecutionOutcome;

/// Maximum size of a step's request and response bodies together. They share a row, which TiDB limits to 6 MiB.
const STEP_BYTES_MAX: u64 = 5 << 20;

/// One execution of a flow, from its beginning to its end or its next suspension.
pub(super) struct Execution<'a> {
    item: &'a ClaimedWorkItem,
    input: &'a Input,
    manifest: &'a Manifest,
    seen: RecordedInput,
    entries: Vec<JournalEntry>,
}

impl<'a> Execution<'a> {
    /// Prepares an execution. Fails if the journal is too large or incomplete.
    pub(super) fn new(
        item: &'a ClaimedWorkItem,
        input: &'a Input,
        manifest: &'a Manifest,
        settings: Option<Arc<Settings>>,
        now: Timestamp,
    ) -> Result<Self, Failure> {
        check_journal_size(item.journal_bytes, manifest)?;
        let journal = &input.journal;
        let entries = journal.entries_to_resume();
        // Running without a recorded step would send it again.
        if (item.journal_bytes > 0 && journal.steps.is_empty())
            || (journal.input.is_some() && entries.len() < journal.steps.len())
        {
            return Err(Failure::new(FailureClass::Host, "the journal is incomplete"));
        }
        let fresh = || RecordedInput {
            started_at: now,
            state: input.state.clone().filter(|_| manifest.state.is_some()),
            settings,
        };
        Ok(Self { item, input, manifest, seen: journal.input.clone().unwrap_or_else(fresh), entries })
    }

    /// Returns the arguments for the guest.
    pub(super) fn invocation(&self) -> Invocation<'_> {
        Invocation {
            timer: self.input.action.as_ref(),
            state: self.seen.state.as_deref(),
            settings: self.seen.settings.as_ref(),
            journal: &self.entries,
            ..Invocation::new(&self.input.event, self.item.attempt)
        }
    }

    /// Returns `true` if the flow has suspended before, in which case its input and reads are already recorded.
    pub(super) fn is_resumed(&self) -> bool {
        self.input.journal.input.is_some()
    }

    /// Determines what to commit, given the guest's result and the readings that it received.
    pub(super) fn conclude(
        &self,
        outcome: RunOutcome,
        readings: Vec<Reading>,
        now: Timestamp,
    ) -> Result<ExecutionOutcome, Failure> {
        match outcome {
            RunOutcome::Ignored { reason } => Ok(ExecutionOutcome::Ignored {
                reason,
                reads: self.final_reads(readings),
                changes: self.final_changes(),
            }),
            RunOutcome::Completed(output) => {
                let record = Box::new(RunRecord { output_digest: output.digest(), reads: self.final_reads(readings) });
                let changes = FlowChanges {
                    journal: self.input.journal.complete(output.steps),
                    state: state_change(output.state, &self.input.event, self.manifest, now)?,
                    ..self.final_changes()
                };
                let (note, messages, timers) = (output.note, output.messages, output.timers);
                Ok(ExecutionOutcome::Completed { note, messages, timers, record, changes })
            }
            RunOutcome::Suspended { first, steps } => {
                self.suspend(readings, now, |journal, context| Ok(journal.start_round(context, first, steps)))
            }
            RunOutcome::RetryStep { index, delay, reason } => self.suspend(readings, now, |journal, context| {
                journal.retry_step(context, index, delay, &reason).ok_or_else(|| {
                    Failure::new(FailureClass::BadOutput, format!("cannot retry step {index}: it has no response"))
                })
            }),
        }
    }

    fn final_reads(&self, readings: Vec<Reading>) -> RecordedReads {
        if self.is_resumed() { RecordedReads::NONE } else { RecordedReads::new(readings) }
    }

    /// Records the input of a flow that ends without ever suspending, if a preview would need it.
    pub(super) fn final_changes(&self) -> FlowChanges {
        let is_needed = !self.is_resumed() && (self.seen.state.is_some() || self.seen.settings.is_some());
        FlowChanges { input: is_needed.then(|| self.seen.clone()), ..FlowChanges::default() }
    }

    fn suspend(
        &self,
        readings: Vec<Reading>,
        now: Timestamp,
        plan: impl FnOnce(&Journal, StepContext) -> Result<(JournalUpdate, Vec<NewMessage>), Failure>,
    ) -> Result<ExecutionOutcome, Failure> {
        let limits = &self.manifest.limits;
        let expire_at = self.seen.started_at + limits.flow_age;
        if expire_at <= now {
            let seconds = limits.flow_age.as_secs();
            let message = format!("the flow requested a step after reaching its maximum age of {seconds} s");
            return Err(Failure::new(FailureClass::FlowLimit, message));
        }
        let context =
            StepContext { work_item: self.item.id, expire_at, response_bytes_max: limits.response_bytes, now };
        let ((update, messages), input, reads) = if self.is_resumed() {
            (plan(&self.input.journal, context)?, None, RecordedReads::NONE)
        } else {
            let journal = Journal { readings, ..self.input.journal.clone() };
            (plan(&journal, context)?, Some(self.seen.clone()), RecordedReads::Retained(journal.readings))
        };
        check_journal_size(update.bytes, self.manifest)?;
        let body_max = STEP_BYTES_MAX.saturating_sub(limits.response_bytes);
        if let Some(step) = update.steps.iter().find(|step| step.request.body.len() as u64 > body_max) {
            let message =
                format!("the body of step {} exceeds {body_max} bytes: 5 MiB less `limits.response_kib`", step.number);
            return Err(Failure::new(FailureClass::FlowLimit, message));
        }
        let changes = FlowChanges { input, journal: Some(update), ..FlowChanges::default() };
        Ok(ExecutionOutcome::Suspended { messages, reads, changes })
    }
}

fn state_change(
    change: StateChange,
    event: &Event,
    manifest: &Manifest,
    now: Timestamp,
) -> Result<Option<(SourceId, Option<SourceState>)>, Failure> {
    match change {
        StateChange::Keep => Ok(None),
        StateChange::Delete => Ok(SourceId::of(event).map(|source| (source, None))),
        StateChange::Set(value) => {
            let source = SourceId::of(event).ok_or_else(|| {
                Failure::new(FailureClass::InvalidInput, "cannot store state: the event has no source key")
            })?;
            let expire_at = manifest.state.as_ref().and_then(|policy| policy.ttl).map(|ttl| now + ttl);
            Ok(Some((source, Some(SourceState { value, updated_at: now, expire_at }))))
        }
    }
}
