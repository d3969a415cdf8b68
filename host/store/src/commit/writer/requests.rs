//! The writer's request types, the group of requests that share one commit, and the order in which it applies them.
//!
//! The `requests!` table below lists each type with its response. A [`Group`] keeps the requests of each type in a
//! batch, and [`Group::apply`] passes each batch to the module that has its SQL, so that many requests share a few
//! statements.
//!
//! Many requests concern outgoing messages. Those are partitioned into shards, each leased by one host, its *owner*. A
//! new message is *sequenced*, or numbered, in its shard's *feed* of changes, from which the owner learns of it. The
//! owner records an *admission* before each attempt to send it, and an *outcome* afterwards. A *finish* is the result
//! of executing a run, and can emit messages.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::rate_limit::BlockReply;
use forebay_core::model::source_rules::WhenRunning;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_sql::SqlError;
use forebay_sql::witness::LiveWitness;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::class::WriteClass;
use super::operation::{self, Command, Operation, Output};
use crate::commit::rewind::Beat;
use crate::commit::transaction::Transaction;
use crate::commit::transaction::feeds::FeedSegment;
use crate::delivery::messages::send::{self, SendOutcome, SendRequest, Sender};
use crate::delivery::messages::sequencer::{self, Sequence};
use crate::delivery::messages::transitions::{MessageSet, OwnerRequest};
use crate::delivery::messages::{Admission, AdmissionRequest, OutcomeRecord};
use crate::delivery::messages::{notifications, outbox};
use crate::delivery::rate_limits::{self, RateReservation};
use crate::delivery::shards::checkpoints::{self, CheckpointRequest, CheckpointRow};
use crate::delivery::shards::hosts::{self, Heartbeat, Membership};
use crate::delivery::shards::{ShardLease, ShardRequest, ShardSet, layout};
use crate::error::StoreError;
use crate::flows::direct::{self, DirectOutcome};
use crate::flows::runs;
use crate::queue::claim::{ClaimRequest, Renewal};
use crate::queue::contention::{Attempt, Attempted};
use crate::queue::enqueue::{EncodedWebhook, EnqueueOutcome, WebhookKind};
use crate::queue::finish::{Finish, FinishOutcome};
use crate::queue::{claiming, finalize, materialize};

/// Row count at which a group is full. The commit cost per row stops falling at about a thousand rows.
const ROWS_MAX: usize = 1_024;

/// Total body size at which a group is full.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// The channel for the result of a request.
pub(crate) struct Reply<A> {
    sender: oneshot::Sender<Result<A, StoreError>>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl<A> Reply<A> {
    /// Creates a channel that holds `permit` until the result is sent, even if the caller stops waiting.
    pub(crate) fn channel(permit: Option<OwnedSemaphorePermit>) -> (Self, oneshot::Receiver<Result<A, StoreError>>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, _permit: permit }, receiver)
    }

    fn send(self, result: Result<A, StoreError>) {
        // The caller may have gone away.
        let _ = self.sender.send(result);
    }
}

/// Whether a transaction keeps its requests so that it can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// Consumes the requests, which avoids cloning when there are no concurrent writers.
    Once,
    /// Clones the requests, so that the group can be retried or split.
    Retryable,
}

/// Requests of one type, with their callers and results.
struct Batch<Q, A> {
    requests: Vec<Q>,
    callers: Vec<Reply<A>>,
    results: Vec<Result<A, StoreError>>,
}

impl<Q, A> Default for Batch<Q, A> {
    fn default() -> Self {
        Self { requests: Vec::new(), callers: Vec::new(), results: Vec::new() }
    }
}

impl<Q, A> Batch<Q, A> {
    fn push(&mut self, request: Q, reply: Reply<A>) {
        self.requests.push(request);
        self.callers.push(reply);
    }

    /// Keeps up to `remaining` requests, subtracts their count from `remaining` and returns the rest.
    fn split_off(&mut self, remaining: &mut usize) -> Self {
        assert_eq!(self.requests.len(), self.callers.len(), "cannot split a batch whose requests were consumed");
        let split_at = self.requests.len().min(*remaining);
        *remaining -= split_at;
        self.results.clear();
        Self {
            requests: self.requests.split_off(split_at),
            callers: self.callers.split_off(split_at),
            results: Vec::new(),
        }
    }

    fn reply(self, outcome: &Result<(), StoreError>) {
        match outcome {
            Ok(()) => {
                assert_eq!(self.results.len(), self.callers.len(), "every request must have a result");
                for (caller, result) in self.callers.into_iter().zip(self.results) {
                    caller.send(result);
                }
            }
            Err(error) => {
                for caller in self.callers {
                    caller.send(Err(error.clone()));
                }
            }
        }
    }
}

impl<Q: Clone, A> Batch<Q, A> {
    /// Takes the requests, or clones them if the transaction may be retried.
    fn requests(&mut self, retry: RetryMode) -> Vec<Q> {
        match retry {
            RetryMode::Once => std::mem::take(&mut self.requests),
            RetryMode::Retryable => self.requests.clone(),
        }
    }

    /// Computes the result of each request, in order.
    fn decide(&mut self, retry: RetryMode, decide: impl FnMut(Q) -> Result<A, StoreError>) {
        self.results = self.requests(retry).into_iter().map(decide).collect();
    }
}

/// Generates the [`Request`] variant and the [`Group`] field for each request type.
macro_rules! requests {
    ($($kind:ident: $variant:ident($request:ty) => $response:ty;)*) => {
        /// A write, with the channel for its result.
        #[derive(strum::IntoStaticStr)]
        #[strum(serialize_all = "snake_case")]
        #[expect(clippy::large_enum_variant, reason = "the large variants are the frequent ones")]
        pub(crate) enum Request {
            $($variant($request, Reply<$response>),)*
        }

        /// The requests of one transaction, in a batch for each type.
        #[derive(Default)]
        pub(crate) struct Group {
            pub(super) rows: usize,
            pub(super) body_bytes: usize,
            $($kind: Batch<$request, $response>,)*
        }

        impl Group {
            /// Adds a request to its batch.
            pub(crate) fn push(&mut self, request: Request) {
                self.rows += request.rows();
                self.body_bytes += request.body_bytes();
                match request {
                    $(Request::$variant(request, reply) => self.$kind.push(request, reply),)*
                }
            }

            /// Returns the total number of requests.
            pub(crate) fn len(&self) -> usize {
                0 $(+ self.$kind.callers.len())*
            }

            /// Keeps the first `remaining` requests and returns the rest. Both keep the size as an upper bound.
            fn split_off(&mut self, mut remaining: usize) -> Self {
                Self { $($kind: self.$kind.split_off(&mut remaining),)* ..*self }
            }

            /// Sends each caller its result, or the error if the transaction failed.
            pub(crate) fn reply(self, outcome: &Result<(), StoreError>) {
                $(self.$kind.reply(outcome);)*
            }
        }
    };
}

requests! {
    shards: Shard(ShardRequest) => Option<ShardLease>;
    heartbeats: Heartbeat((Heartbeat, Arc<LiveWitness>)) => (Membership, Option<Beat>);
    checkpoints: Checkpoint(Box<CheckpointRequest>) => Option<Vec<CheckpointRow>>;
    finishes: Finish(Attempt<Finish>) => Attempted<Finish, FinishOutcome>;
    sends: Send(SendRequest) => SendOutcome;
    renewals: Renew(Renewal) => Vec<WorkItemId>;
    outcomes: Record(OwnerRequest<OutcomeRecord>) => Vec<bool>;
    direct_outcomes: RecordDirect(OwnerRequest<DirectOutcome>) => ();
    sequencings: Sequence(Sequence) => Option<FeedSegment>;
    commands: Command(Command) => Output;
    rates: ReserveRates(Vec<RateReservation>) => Vec<BlockReply>;
    expiries: Expire(OwnerRequest<AdmissionRequest>) => Vec<bool>;
    admissions: Admit(OwnerRequest<AdmissionRequest>) => Vec<Admission>;
    claims: Claim(ClaimRequest) => Vec<ClaimedWorkItem>;
    operations: Operation(Operation) => Output;
    webhooks: Enqueue(Attempt<EncodedWebhook>) => Attempted<EncodedWebhook, EnqueueOutcome>;
}

impl Request {
    /// Returns the name under which failures are tracked.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Command(command, _) => command.name,
            Self::Operation(operation, _) => operation.name,
            _ => self.into(),
        }
    }

    pub(super) fn class(&self) -> WriteClass {
        match self {
            Self::Shard(..) | Self::Heartbeat(..) | Self::Renew(..) => WriteClass::Lease,
            Self::Record(..) | Self::RecordDirect(..) | Self::Expire(..) => WriteClass::Outcome,
            Self::Sequence(..) => WriteClass::Feed,
            Self::Admit(..) | Self::ReserveRates(..) => WriteClass::Admission,
            Self::Finish(..) => WriteClass::Finish,
            Self::Claim(..) => WriteClass::Claim,
            Self::Checkpoint(..) | Self::Command(..) => WriteClass::Maintenance,
            // A signal is a webhook that ends a run's wait, so it continues existing work. It must also see the latest
            // waits, which the snapshot of an intake transaction may not have.
            Self::Enqueue(attempt, _) if matches!(attempt.request.webhook.kind, WebhookKind::Signal(..)) => {
                WriteClass::Finish
            }
            // So must a webhook that is skipped for an earlier run, or cancels it.
            Self::Enqueue(attempt, _) if attempt.request.webhook.source_rules.when_running != WhenRunning::Wait => {
                WriteClass::Finish
            }
            Self::Enqueue(..) | Self::Send(..) => WriteClass::Intake,
            Self::Operation(operation, _) => operation.class,
        }
    }

    /// Returns the approximate number of rows affected. It also bounds how many ordinals the request may allocate,
    /// because the writer reserves those before the transaction.
    pub(super) fn rows(&self) -> usize {
        match self {
            Self::Shard(..) | Self::Heartbeat(..) | Self::Checkpoint(..) => 1,
            Self::Finish(finish, _) => finish.request.rows(),
            Self::Send(request, _) => request.rows(),
            Self::Renew(renewal, _) => renewal.rows.len(),
            Self::Record(request, _) => request.items.len(),
            Self::RecordDirect(request, _) => request.items.len(),
            // A page is rarely full, and all shards should fit in one group.
            Self::Sequence(request, _) => request.rows_max as usize / 8,
            Self::Command(command, _) => command.ids.len(),
            Self::ReserveRates(reservations, _) => reservations.len(),
            Self::Expire(request, _) | Self::Admit(request, _) => request.items.len(),
            Self::Claim(request, _) => request.rows(),
            Self::Operation(operation, _) => operation.rows,
            Self::Enqueue(attempt, _) => attempt.request.webhook.events.len(),
        }
    }

    /// Returns for how long the request may wait for others to share its commit.
    pub(super) fn delay_max(&self) -> Duration {
        match self {
            Self::Finish(finish, _) => finish.request.delay_max,
            _ => Duration::ZERO,
        }
    }

    /// Returns the total size of the bodies to be written.
    pub(super) fn body_bytes(&self) -> usize {
        match self {
            Self::Finish(finish, _) => finish.request.body_bytes(),
            Self::Send(request, _) => request.bytes(),
            Self::Record(request, _) => request.items.iter().map(OutcomeRecord::journal_bytes).sum(),
            Self::RecordDirect(request, _) => {
                request.items.iter().flat_map(|(_, record)| record).map(OutcomeRecord::journal_bytes).sum()
            }
            Self::Enqueue(attempt, _) => attempt.request.webhook.bytes(),
            _ => 0,
        }
    }
}

impl Group {
    pub(super) fn is_full(&self) -> bool {
        self.rows >= ROWS_MAX || self.body_bytes >= BYTES_MAX
    }

    /// Splits the requests, in order, into at most `parts` groups.
    pub(super) fn split(mut self, parts: usize) -> Vec<Self> {
        let size = self.len().div_ceil(parts);
        let mut groups = Vec::with_capacity(parts);
        while self.len() > 0 {
            let rest = self.split_off(size);
            groups.push(std::mem::replace(&mut self, rest));
        }
        groups
    }

    /// Applies all requests. Claims run last, so that they see the work finished or made claimable by the same
    /// transaction.
    pub(crate) async fn apply(&mut self, tx: &mut Transaction<'_>, retry: RetryMode) -> Result<(), SqlError> {
        let mut shards = ShardSet::default();
        let (finish_results, emitted) = finalize::finish(tx, &mut shards, self.finishes.requests(retry)).await?;
        self.finishes.results = finish_results;
        self.renewals.results = finalize::renewal::renew(tx, self.renewals.requests(retry)).await?;
        outbox::emit(tx, &mut shards, emitted).await?;
        // The next three can add to `tx.obsolete_messages` or `tx.abandoned_steps`, as when a run is cancelled. They
        // must therefore precede `apply_to_messages`, which cancels those messages.
        self.operations.results = operation::apply(tx, self.operations.requests(retry)).await?;
        self.webhooks.results = materialize::enqueue(tx, self.webhooks.requests(retry)).await?;
        // This carries out what the requests so far have noted for other runs, such as signals and new children.
        runs::apply(tx).await?;
        self.apply_to_shards(tx, &mut shards, retry).await?;
        self.apply_to_messages(tx, &mut shards, retry).await?;
        self.rates.results = rate_limits::apply(tx, self.rates.requests(retry)).await?;
        self.sends.results = send::apply(tx, self.sends.requests(retry), Sender::Tenant).await?;
        let sent = std::mem::take(&mut tx.sent_messages);
        outbox::emit(tx, &mut shards, sent).await?;
        self.claims.results = claiming::apply(tx, self.claims.requests(retry)).await?;
        // The host keeps nothing from a claim that found no work. A group of only those need not number its commit,
        // which other groups do so that the host notices if the database loses it.
        tx.inspections +=
            self.claims.results.iter().filter(|claimed| claimed.as_ref().is_ok_and(Vec::is_empty)).count();
        // The application is notified of runs that end, so this follows the claims. Even a claim can end a run, by
        // finding that a legacy worker has given it up.
        notifications::store(tx, &mut shards).await?;
        tx.uses_shards = shards.is_loaded();
        // No query may follow. These writes are buffered until the commit, and a query would send them earlier. A host
        // that stalled after that would keep the rows of the shards and counters locked.
        shards.save(tx);
        tx.write_counters();
        Ok(())
    }

    /// Sends the claims their results, and removes them from the group. The transaction must have committed.
    ///
    /// On SQLite, claims are answered before the commit is synced, so that their runs can start meanwhile.
    pub(super) fn reply_to_claims(&mut self) {
        std::mem::take(&mut self.claims).reply(&Ok(()));
    }

    async fn apply_to_shards(
        &mut self,
        tx: &mut Transaction<'_>,
        shards: &mut ShardSet,
        retry: RetryMode,
    ) -> Result<(), SqlError> {
        self.sequencings.results = sequencer::apply(tx, shards, self.sequencings.requests(retry)).await?;
        if !self.shards.requests.is_empty() || !self.checkpoints.requests.is_empty() {
            shards.load_with(tx, |_| ()).await?;
            // This fails the transaction if the number of shards was changed while this host was frozen or cut off.
            layout::verify(tx).await?;
        }
        self.shards.decide(retry, |request| shards.apply(tx, request));
        self.heartbeats.results = hosts::apply(tx, shards, self.heartbeats.requests(retry)).await?;
        let checkpoint_requests = self.checkpoints.requests(retry).into_iter().map(|request| *request);
        self.checkpoints.results = checkpoints::apply(tx, shards, checkpoint_requests).await?;
        Ok(())
    }

    async fn apply_to_messages(
        &mut self,
        tx: &mut Transaction<'_>,
        shards: &mut ShardSet,
        retry: RetryMode,
    ) -> Result<(), SqlError> {
        // A direct attempt that has ended without a response becomes a message here, and `direct` has the outcomes to
        // record for such messages.
        let direct = direct::end(tx, shards, self.direct_outcomes.requests(retry)).await?;
        self.direct_outcomes.results = vec![Ok(()); self.direct_outcomes.callers.len()];
        let mut ids = self.message_ids();
        ids.extend(direct.iter().flat_map(|request| &request.items).map(|record| record.id));
        ids.extend(tx.obsolete_messages.iter().chain(&tx.abandoned_steps).map(|(id, _)| *id));
        let mut messages = MessageSet::load(tx, shards, ids).await?;
        // Outcomes run first, because a message in flight can be neither cancelled nor rescheduled until its attempt
        // has one. Commands run before admissions, so that a cancel wins over an admission in the same group.
        direct.into_iter().for_each(|request| messages.record_direct(request));
        self.outcomes.decide(retry, |request| Ok(messages.record(request)));
        for (id, now) in tx.obsolete_messages.drain(..) {
            messages.cancel(id, now);
        }
        for (id, now) in tx.abandoned_steps.drain(..) {
            messages.abandon(id, now);
        }
        self.commands.decide(retry, |command| Ok((command.apply)(&mut messages)));
        self.expiries.decide(retry, |request| Ok(messages.expire(request)));
        self.admissions.decide(retry, |request| Ok(messages.admit(request)));
        messages.save(tx).await
    }

    fn message_ids(&self) -> Vec<MessageId> {
        let outcomes = self.outcomes.requests.iter().flat_map(|request| request.items.iter().map(|item| item.id));
        let commands = self.commands.requests.iter().flat_map(|command| command.ids.iter().copied());
        let owner_requests = self.expiries.requests.iter().chain(&self.admissions.requests);
        let owned = owner_requests.flat_map(|request| request.items.iter().map(|item| item.id));
        outcomes.chain(commands).chain(owned).collect()
    }
}
