//! The request and result types of `Leases::finish`, with which an executor reports the result of executing a claimed
//! WorkItem. The transaction is in `finalize`.
//!
//! A flow can keep state and timers for its event's source. The lanes here are [ordering
//! lanes](forebay_core::model::lane). A *suspension* is an execution that ends because the flow awaits steps.
//!
//! A request becomes a queued message or a direct attempt (see `flows::direct`). Only the host that has the lease on a
//! shard may start and record the attempts that belong to it.

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::tags::Tags;
use forebay_core::model::work_item::Conclusion;
use std::time::Duration;

use forebay_core::model::failure::Failure;
use forebay_core::model::flow::{FlowChanges, GuestUsage};
use forebay_core::model::ids::{LeaseToken, MessageId, WorkItemId};
use forebay_core::model::message::NewMessage;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::run_log::RunLog;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;

use crate::delivery::messages::OutcomeRecord;
use crate::delivery::shards::ShardLease;
use crate::flows::direct::DirectAttempt;

/// A request to finalize one execution.
#[derive(Debug, Clone)]
pub struct Finish {
    /// The executed WorkItem.
    pub work_item_id: WorkItemId,
    /// What entitles the caller to finish it.
    pub authority: FinishAuthority,
    /// Epoch from the claim. Each claim increments the item's epoch, so an old one shows that the caller has lost it.
    pub epoch: u32,
    /// Result of the execution.
    pub disposition: Disposition,
    /// Results of the [followers](crate::handles::Work::followers) that were executed after this item, in order.
    ///
    /// These are the items behind it in its lanes, which the executor has run without claims to save commits. Each is
    /// applied as if it had been claimed, provided that all before it are done and it is next in its lanes. Otherwise
    /// it and the rest are discarded, and stay queued.
    pub followers: Vec<(WorkItemId, Disposition)>,
    /// Lease for claiming the source's latest waiting item in the same transaction. It applies on a coalescing route.
    pub successor: Option<SuccessorLease>,
    /// The new steps of a suspension for which capacity to send has been reserved, with the leases of their shards. If
    /// that lease is still valid, the commit admits the step as a direct attempt. Otherwise the step becomes a message.
    pub admissions: Vec<(MessageId, ShardLease)>,
    /// For how long the commit may wait for further requests to share it.
    pub delay_max: Duration,
    /// Current time.
    pub now: Timestamp,
}

/// What entitles a caller to finish a WorkItem. In both cases, [`Finish::epoch`] must still be the item's epoch.
#[derive(Debug, Clone)]
pub enum FinishAuthority {
    /// The caller has claimed the item with this token.
    Lease(LeaseToken),
    /// The run was not claimed, but went on from memory.
    Continuation(Continuation),
}

/// The responses with which a resident run went on, and which its [`Finish`] records.
///
/// Such a run has no lease, which saves the commits that would wake and claim it. The finish applies only if the
/// WorkItem is waiting or ready, has been neither claimed nor moved to another generation since it suspended, and all
/// of the outcomes apply.
#[derive(Debug, Clone)]
pub struct Continuation {
    /// The generation of the run's instance.
    pub generation: GenerationNumber,
    /// At least one. Each has a [response](OutcomeRecord::response), or ends a sleep, which needs a waiting WorkItem.
    pub outcomes: Vec<AttemptOutcome>,
}

/// The outcome of a step's attempt.
#[derive(Debug, Clone)]
pub struct AttemptOutcome {
    /// The lease under which the attempt was admitted.
    pub lease: ShardLease,
    /// Set unless the step has a message.
    pub direct: Option<DirectAttempt>,
    /// What to record.
    pub record: OutcomeRecord,
}

/// Lease parameters for claiming the next WorkItem as part of a [`Finish`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SuccessorLease {
    /// Lease token. Must be unique per finish.
    pub lease: LeaseToken,
    /// Duration of the lease.
    pub lease_duration: Duration,
}

/// Next state of a WorkItem after an execution.
#[derive(Debug, Clone)]
pub enum Disposition {
    /// The execution succeeded.
    Done {
        /// Human-readable note from the flow, at most [`forebay_core::model::failure::FAILURE_MESSAGE_BYTES_MAX`] bytes.
        note: Option<String>,
        /// Whether the flow ignored the event.
        ignored: bool,
        /// Messages to store in the outbox.
        messages: Vec<NewMessage>,
        /// Output digest and reads, for comparison with a later run.
        record: RunRecord,
        /// Changes to state, timers and the journal, if there are any.
        changes: Option<Box<FlowChanges>>,
    },
    /// The flow awaits steps. The item releases its lease, but keeps its place in its lanes and its failure count.
    Wait {
        /// The messages of its new steps. The item is ready again when any outstanding step finishes.
        messages: Vec<NewMessage>,
        /// The results of the lookups that the host has made before the flow ran, if this is the first suspension.
        reads: RecordedReads,
        /// The steps' journal rows and, on the first suspension, the flow's input.
        changes: Box<FlowChanges>,
    },
    /// The execution failed and will be retried. Only this and [`Disposition::Dead`] count towards the limit on an
    /// item's failures.
    Retry {
        /// Cause of the failure.
        failure: Failure,
        /// Earliest time of the retry.
        run_after: Timestamp,
        /// Whether later items in the lane may overtake this one.
        leaves_lane: bool,
        /// Only the log, the tags, the progress, the emitted values and the usage.
        changes: Option<Box<FlowChanges>>,
    },
    /// The execution failed permanently.
    Dead {
        /// Cause of the failure.
        failure: Failure,
        /// Whether the lane continues without this item.
        leaves_lane: bool,
        /// Only the log, the tags, the progress, the emitted values, the usage, and the input that the flow saw, for
        /// reproducing the failure.
        changes: Option<Box<FlowChanges>>,
    },
    /// Reverts the claim, except for the epoch increment. If the item was executed, nothing of that is recorded.
    Release,
    /// Like [`Disposition::Release`], but the item waits before it is claimed again. It keeps its place in its lanes.
    Postpone {
        /// Earliest time of the next claim.
        run_after: Timestamp,
    },
}

/// Result of [`Leases::finish`](crate::handles::Leases::finish).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FinishOutcome {
    /// The result was committed.
    Applied,
    /// The result was committed, but only with this number of its followers. The others stay queued.
    Truncated(usize),
    /// Like `Truncated`, but the last item that was committed has failed as `account_changed`, whatever its result was.
    /// It would have changed state or timers, although its account is gone or a flow of its connection has
    /// changed them since it began.
    AccountChanged(usize),
    /// Like `Truncated`, but the store has postponed the last item instead of applying its result.
    ///
    /// A connect or disconnect flow has passed it, and may have changed its state or timer, so it begins again.
    Postponed(usize),
    /// The result was committed, and the source's latest waiting item was claimed for the caller.
    Continued(Box<ClaimedWorkItem>),
    /// The result was committed, and these of [`Finish::admissions`] are admitted. The other steps are messages.
    Admitted(Vec<MessageId>),
    /// The caller no longer owns the item, or its [`Continuation`] does not apply. Nothing changed.
    NotRecorded,
}

impl Disposition {
    /// Returns the item's *conclusion*, which tells operators why a done item has ended without a failure.
    ///
    /// A flow that ends because its run was cancelled also reports `Done`, and marks that with
    /// `Cancellation::Completed`.
    pub fn conclusion(&self) -> Conclusion {
        let cancellation = self.changes().and_then(|changes| changes.cancellation);
        match self {
            Self::Done { .. } if cancellation == Some(Cancellation::Completed) => Conclusion::Cancelled,
            Self::Done { ignored: true, .. } => Conclusion::Ignored,
            // Every item stores a conclusion, but it has no meaning unless the item is done. `Returned` is thus both
            // the value for an ordinary success and the filler for all other states.
            _ => Conclusion::Returned,
        }
    }

    /// Returns the changes to state, timers and the journal.
    pub fn changes(&self) -> Option<&FlowChanges> {
        match self {
            Disposition::Done { changes, .. }
            | Disposition::Retry { changes, .. }
            | Disposition::Dead { changes, .. } => changes.as_deref(),
            Disposition::Wait { changes, .. } => Some(changes),
            Disposition::Release | Disposition::Postpone { .. } => None,
        }
    }

    /// Like [`Self::changes`], for modifying them.
    pub fn changes_mut(&mut self) -> Option<&mut FlowChanges> {
        match self {
            Disposition::Done { changes, .. }
            | Disposition::Retry { changes, .. }
            | Disposition::Dead { changes, .. } => changes.as_deref_mut(),
            Disposition::Wait { changes, .. } => Some(changes),
            Disposition::Release | Disposition::Postpone { .. } => None,
        }
    }

    /// Adds when the flow began, its tags, and what it has logged and needed. A released item stores nothing.
    pub fn set_diagnostics(&mut self, began_at: Option<Timestamp>, log: RunLog, tags: Tags, usage: Option<GuestUsage>) {
        let changes = match self {
            _ if began_at.is_none() && log.is_empty() && tags.is_empty() && usage.is_none() => return,
            Disposition::Done { changes, .. }
            | Disposition::Retry { changes, .. }
            | Disposition::Dead { changes, .. } => changes.get_or_insert_default(),
            Disposition::Wait { changes, .. } => changes,
            Disposition::Release | Disposition::Postpone { .. } => return,
        };
        changes.began_at = began_at;
        changes.log = log;
        changes.tags = tags;
        changes.usage = usage;
    }

    /// Returns the emitted messages.
    pub fn messages(&self) -> &[NewMessage] {
        match self {
            Disposition::Done { messages, .. } | Disposition::Wait { messages, .. } => messages,
            Disposition::Retry { .. }
            | Disposition::Dead { .. }
            | Disposition::Release
            | Disposition::Postpone { .. } => &[],
        }
    }
}

impl Finish {
    /// Returns the messages emitted by the item and its followers.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &NewMessage> {
        let followers = self.followers.iter().flat_map(|(_, disposition)| disposition.messages());
        self.disposition.messages().iter().chain(followers)
    }

    /// Returns the changes that the item and its followers make to state, timers and journals.
    pub(crate) fn changes(&self) -> impl Iterator<Item = &FlowChanges> {
        let dispositions = self.followers.iter().map(|(_, disposition)| disposition).chain([&self.disposition]);
        dispositions.filter_map(Disposition::changes)
    }

    /// Returns those of the item and its followers that have logged something.
    pub(crate) fn logging_items(&self) -> impl Iterator<Item = WorkItemId> {
        let followers = self.followers.iter().map(|(id, disposition)| (*id, disposition));
        let has_log = |disposition: &Disposition| disposition.changes().is_some_and(|changes| !changes.log.is_empty());
        followers
            .chain([(self.work_item_id, &self.disposition)])
            .filter(move |(_, item)| has_log(item))
            .map(|(id, _)| id)
    }

    /// Returns the outcomes with which the run continued.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = &AttemptOutcome> {
        let outcomes: &[AttemptOutcome] = match &self.authority {
            FinishAuthority::Lease(_) => &[],
            FinishAuthority::Continuation(continuation) => &continuation.outcomes,
        };
        outcomes.iter()
    }

    /// Returns `true` if this records or admits attempts. The transaction must then check that this host still has the
    /// leases of their shards.
    pub(crate) fn needs_shards(&self) -> bool {
        matches!(self.authority, FinishAuthority::Continuation(_)) || !self.admissions.is_empty()
    }

    /// Returns the number of items, messages, outcomes, emitted values and effects. An *effect* is a step that the store
    /// itself carries out, such as starting a child.
    pub(crate) fn rows(&self) -> usize {
        let effects = self.changes().flat_map(|changes| &changes.journal).map(|journal| journal.effects.len());
        let emitted = self.changes().map(|changes| changes.emitted.len());
        let others: usize = effects.chain(emitted).sum();
        1 + self.followers.len() + self.messages().count() + self.outcomes().count() + others
    }

    /// Returns the total body size of the emitted messages, steps and state.
    pub(crate) fn body_bytes(&self) -> usize {
        let messages = self.messages().map(|message| message.body.len());
        messages
            .chain(self.changes().map(FlowChanges::bytes))
            .chain(self.outcomes().map(|outcome| outcome.record.journal_bytes()))
            .sum()
    }
}
