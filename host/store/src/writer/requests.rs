//! The writer's request types, and the order in which a transaction applies them.

use std::time::Duration;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use tokio::sync::OwnedSemaphorePermit;

use super::operation::{self, Operation};
use crate::audit::{self, AuditEntry};
use crate::error::StoreError;
use crate::maintenance::readiness;
use crate::messages::feed::FeedSegment;
use crate::messages::outbox;
use crate::messages::send::{self, SendOutcome, SendRequest};
use crate::messages::sequencer::{self, Sequence};
use crate::messages::transitions::{Cancel, Discard, MessageSet, OwnerRequest, Redrive, Reschedule, Resolve};
use crate::messages::{
    Admission, AdmissionRequest, CancelOutcome, OutcomeRecord, RedriveOutcome, RescheduleOutcome, ResolveOutcome,
};
use crate::packs::install::{self, Activation, Chunk, Installation};
use crate::packs::{ActivateOutcome, InstallOutcome};
use crate::rate_limits::{self, RateReservation};
use crate::resources::{self, ResourceChange, ResourceOutcome};
use crate::retention::{self, DeletedRows, PurgeRequest};
use crate::shards::checkpoints::{self, CheckpointRequest, CheckpointRow};
use crate::shards::gates::{self, GateChange};
use crate::shards::hosts::{self, Heartbeat, Membership};
use crate::shards::{ShardLease, ShardRequest, ShardSet, layout};
use crate::transaction::Transaction;
use crate::work::claim::{ClaimRequest, Renewal};
use crate::work::contention::{Attempt, Attempted};
use crate::work::drain::{self, ActionDrain, Drain, DrainedRows};
use crate::work::enqueue::{EncodedWebhook, EnqueueOutcome};
use crate::work::finalize::EmittedMessage;
use crate::work::finish::{Finish, FinishOutcome};
use crate::work::replay::{self, Replay, ReplayOutcome};
use crate::work::sweep::{self, Suspect};
use crate::work::{claiming, finalize, materialize};
use tokio::sync::oneshot;

/// Channel for the result of a request.
pub(crate) type Reply<A> = oneshot::Sender<Result<A, StoreError>>;

/// Whether a transaction keeps its requests so that it can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryMode {
    /// Consumes the requests, which avoids cloning when there are no concurrent writers.
    Once,
    /// Clones the requests, so that the group can be retried or split.
    Retryable,
}

/// Requests of one type, with their callers and results.
pub(crate) struct Batch<Q, A> {
    requests: Vec<Q>,
    callers: Vec<Caller<A>>,
    results: Vec<Result<A, StoreError>>,
}

/// A caller's reply channel, and the permit to release after replying.
struct Caller<A> {
    reply: Reply<A>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl<Q, A> Default for Batch<Q, A> {
    fn default() -> Self {
        Self { requests: Vec::new(), callers: Vec::new(), results: Vec::new() }
    }
}

impl<Q, A> Batch<Q, A> {
    pub(crate) fn push(&mut self, request: Q, reply: Reply<A>) {
        self.requests.push(request);
        self.callers.push(Caller { reply, _permit: None });
    }

    /// Like [`Batch::push`], but holds `permit` until the reply is sent.
    pub(crate) fn push_with_permit(&mut self, request: Q, reply: Reply<A>, permit: OwnedSemaphorePermit) {
        self.requests.push(request);
        self.callers.push(Caller { reply, _permit: Some(permit) });
    }

    /// Keeps up to `remaining` requests, subtracts their count from `remaining` and returns the rest.
    fn split_off(&mut self, remaining: &mut usize) -> Self {
        assert_eq!(self.requests.len(), self.callers.len(), "cannot split a batch whose requests were consumed");
        let split_at = self.requests.len().min(*remaining);
        *remaining -= split_at;
        self.results.clear();
        let (requests, callers) = (self.requests.split_off(split_at), self.callers.split_off(split_at));
        Self { requests, callers, results: Vec::new() }
    }

    fn reply(self, outcome: &Result<(), StoreError>) {
        match outcome {
            Ok(()) => {
                assert_eq!(self.results.len(), self.callers.len(), "every request must have a result");
                for (caller, result) in self.callers.into_iter().zip(self.results) {
                    // The caller may have gone away.
                    let _ = caller.reply.send(result);
                }
            }
            Err(error) => {
                for caller in self.callers {
                    let _ = caller.reply.send(Err(error.clone()));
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

/// Generates the [`Control`] variant and the [`Batches`] field for each request type. The optional `rows` and `bytes`
/// closures give a request's size, which defaults to one row and no bytes.
macro_rules! requests {
    (@or $default:expr) => { $default };
    (@or $default:expr, $value:expr) => { $value };
    ($(
        $kind:ident: $variant:ident($request:ty) => $response:ty
        $(, rows |$rows_arg:ident| $rows:expr)? $(, bytes |$bytes_arg:ident| $bytes:expr)?;
    )*) => {
        /// Any write other than a webhook. All but sends reduce the backlog, so they never queue behind webhooks.
        #[derive(strum::IntoStaticStr)]
        #[strum(serialize_all = "snake_case")]
        pub(crate) enum Control {
            $($variant($request, Reply<$response>),)*
        }

        impl Control {
            /// Returns the approximate number of rows affected.
            pub(crate) fn rows(&self) -> usize {
                match self {
                    $(Control::$variant(request, _) => {
                        let _ = request;
                        requests!(@or 1 $(, { let $rows_arg = request; $rows })?)
                    })*
                }
            }

            /// Returns the total size of the bodies to be written.
            pub(crate) fn body_bytes(&self) -> usize {
                match self {
                    $(Control::$variant(request, _) => {
                        let _ = request;
                        requests!(@or 0 $(, { let $bytes_arg = request; $bytes })?)
                    })*
                }
            }
        }

        /// Pending requests, grouped by type.
        #[derive(Default)]
        pub(crate) struct Batches {
            $($kind: Batch<$request, $response>,)*
            pub(crate) webhooks: Batch<Attempt<EncodedWebhook>, Attempted<EncodedWebhook, EnqueueOutcome>>,
        }

        impl Batches {
            /// Adds a request to its batch.
            pub(crate) fn push(&mut self, control: Control) {
                match control {
                    $(Control::$variant(request, reply) => self.$kind.push(request, reply),)*
                }
            }

            /// Returns the total number of requests.
            pub(crate) fn len(&self) -> usize {
                0 $(+ self.$kind.callers.len())* + self.webhooks.callers.len()
            }

            /// Keeps the first `remaining` requests and returns the rest.
            pub(crate) fn split_off(&mut self, mut remaining: usize) -> Self {
                Self {
                    $($kind: self.$kind.split_off(&mut remaining),)*
                    webhooks: self.webhooks.split_off(&mut remaining),
                }
            }

            /// Sends each caller its result, or the error if the transaction failed.
            pub(crate) fn reply(self, outcome: &Result<(), StoreError>) {
                $(self.$kind.reply(outcome);)*
                self.webhooks.reply(outcome);
            }
        }
    };
}

requests! {
    shards: Shard(ShardRequest) => Option<ShardLease>;
    heartbeats: Heartbeat(Heartbeat) => Membership;
    checkpoints: Checkpoint(Box<CheckpointRequest>) => Option<Vec<CheckpointRow>>;
    tenants: EnsureTenants((Vec<TenantName>, Timestamp)) => (), rows |request| request.0.len();
    chunks: StoreChunk(Chunk) => (), bytes |chunk| chunk.bytes.len();
    installations: Install(Installation) => InstallOutcome;
    activations: Activate(Activation) => ActivateOutcome;
    drains: Drain(Drain) => DrainedRows, rows |drain| drain.rows.len();
    // Records that every Event below this ordinal has a WorkItem.
    coverage_marks: MarkCovered(i64) => ();
    action_drains: DrainActions(ActionDrain) => DrainedRows, rows |drain| drain.ids.len();
    finishes: Finish(Attempt<Finish>) => Attempted<Finish, FinishOutcome>,
        rows |finish| finish.request.rows(), bytes |finish| finish.request.body_bytes();
    sends: Send(SendRequest) => SendOutcome, rows |request| request.rows(), bytes |request| request.bytes();
    renewals: Renew(Renewal) => Vec<WorkItemId>, rows |renewal| renewal.rows.len();
    skips: SkipDead(WorkItemId) => bool;
    replays: Replay(Vec<Replay>) => Vec<ReplayOutcome>, rows |batch| batch.len();
    sweeps: Sweep(Vec<Suspect>) => u64, rows |suspects| suspects.len();
    outcomes: Record(OwnerRequest<OutcomeRecord>) => Vec<bool>, rows |request| request.items.len(),
        bytes |request| request.items.iter().map(OutcomeRecord::journal_bytes).sum();
    // A page is rarely full, and all shards should fit in one group.
    sequencings: Sequence(Sequence) => Option<FeedSegment>, rows |request| request.rows_max as usize / 8;
    cancels: Cancel(Cancel) => CancelOutcome;
    discards: Discard(Discard) => (), rows |request| request.messages.len();
    reschedules: Reschedule(Reschedule) => RescheduleOutcome;
    redrives: Redrive(Redrive) => Vec<RedriveOutcome>, rows |request| request.ids.len();
    resolutions: Resolve(Resolve) => ResolveOutcome;
    gates: SetGate(GateChange) => ();
    resources: ChangeResource(ResourceChange) => ResourceOutcome;
    audits: SaveAudit(AuditEntry) => ();
    rates: ReserveRates(Vec<RateReservation>) => Vec<Duration>, rows |batch| batch.len();
    purges: Purge(PurgeRequest) => DeletedRows, rows |request| request.rows();
    expiries: Expire(OwnerRequest<AdmissionRequest>) => Vec<bool>, rows |request| request.items.len();
    admissions: Admit(OwnerRequest<AdmissionRequest>) => Vec<Admission>, rows |request| request.items.len();
    claims: Claim(ClaimRequest) => Vec<ClaimedWorkItem>, rows |request| request.rows();
    operations: Operation(Operation) => operation::Output, rows |_operation| operation::ROWS_MAX;
    // Runs an empty transaction as a health check.
    probes: Probe(()) => ();
}

impl Batches {
    /// Applies all requests. Claims run last, so that they see the work finished or made claimable by the same
    /// transaction.
    pub(crate) async fn apply(&mut self, tx: &mut Transaction<'_>, retry: RetryMode) -> Result<(), sqlx::Error> {
        self.tenants.results = install::ensure_tenants(tx, self.tenants.requests(retry)).await?;
        self.chunks.results = install::store_chunks(tx, self.chunks.requests(retry)).await?;
        self.installations.results = install::install(tx, self.installations.requests(retry)).await?;
        self.activations.results = install::activate(tx, self.activations.requests(retry)).await?;
        let (finish_results, emitted) = finalize::finish(tx, self.finishes.requests(retry)).await?;
        self.finishes.results = finish_results;
        self.renewals.results = finalize::renew(tx, self.renewals.requests(retry)).await?;
        self.skips.results = finalize::skip_dead(tx, self.skips.requests(retry)).await?;
        self.drains.results = drain::apply(tx, self.drains.requests(retry)).await?;
        self.coverage_marks.results = readiness::apply(tx, self.coverage_marks.requests(retry)).await?;
        self.replays.results = replay::apply(tx, self.replays.requests(retry)).await?;
        self.sweeps.results = sweep::apply(tx, self.sweeps.requests(retry)).await?;
        let mut shards = self.apply_to_shards(tx, emitted, retry).await?;
        self.purges.results = retention::apply(tx, self.purges.requests(retry)).await?;
        self.heartbeats.results = hosts::apply(tx, self.heartbeats.requests(retry)).await?;
        self.gates.results = gates::apply(tx, self.gates.requests(retry)).await?;
        self.resources.results = resources::apply(tx, self.resources.requests(retry)).await?;
        self.audits.results = audit::apply(tx, self.audits.requests(retry)).await?;
        self.rates.results = rate_limits::apply(tx, self.rates.requests(retry)).await?;
        self.operations.results = operation::apply(tx, self.operations.requests(retry)).await?;
        self.sends.results = send::apply(tx, self.sends.requests(retry)).await?;
        let sent = std::mem::take(&mut tx.sent_messages);
        outbox::emit(tx, &mut shards, sent).await?;
        self.webhooks.results = materialize::enqueue(tx, self.webhooks.requests(retry)).await?;
        self.claims.results = claiming::apply(tx, self.claims.requests(retry)).await?;
        self.probes.decide(retry, |()| Ok(()));
        // No query may follow. It would send these writes ahead of the commit, and a stalled host would hold the rows.
        shards.save(tx).await?;
        tx.write_counters().await
    }

    /// Applies the shard and message requests. The caller must save the returned shards.
    async fn apply_to_shards(
        &mut self,
        tx: &mut Transaction<'_>,
        emitted: Vec<EmittedMessage>,
        retry: RetryMode,
    ) -> Result<ShardSet, sqlx::Error> {
        let mut shards = ShardSet::default();
        outbox::emit(tx, &mut shards, emitted).await?;
        self.sequencings.results = sequencer::apply(tx, &mut shards, self.sequencings.requests(retry)).await?;
        if !self.shards.requests.is_empty() || !self.checkpoints.requests.is_empty() {
            shards.load_with(tx, |_| ()).await?;
            layout::verify(tx).await?;
        }
        self.shards.decide(retry, |request| shards.apply(tx, request));
        let checkpoint_requests = self.checkpoints.requests(retry).into_iter().map(|request| *request);
        self.checkpoints.results = checkpoints::apply(tx, &mut shards, checkpoint_requests).await?;
        let mut ids = self.message_ids();
        ids.extend(tx.obsolete_messages.iter().map(|(id, _)| *id));
        let mut messages = MessageSet::load(tx, &mut shards, ids).await?;
        // Outcomes run first because they can make a message reschedulable. Commands run before admissions, so that a
        // cancel wins over an admission in the same group.
        self.outcomes.decide(retry, |request| messages.record(request));
        self.cancels.decide(retry, |request| messages.cancel(request));
        tx.obsolete_messages.drain(..).for_each(|(id, now)| _ = messages.cancel(Cancel { id, now }));
        self.discards.decide(retry, |request| messages.discard(request));
        self.reschedules.decide(retry, |request| messages.reschedule(request));
        self.redrives.decide(retry, |request| messages.redrive(request));
        self.resolutions.decide(retry, |request| messages.resolve(request));
        self.action_drains.decide(retry, |request| messages.drain(request));
        self.expiries.decide(retry, |request| messages.expire(request));
        self.admissions.decide(retry, |request| messages.admit(request));
        messages.save(tx).await?;
        Ok(shards)
    }

    fn message_ids(&self) -> Vec<MessageId> {
        let outcomes = self.outcomes.requests.iter().flat_map(|request| request.items.iter().map(|item| item.id));
        let owner_items = self.expiries.requests.iter().chain(&self.admissions.requests);
        let owner_items = owner_items.flat_map(|request| request.items.iter().map(|item| item.id));
        outcomes.chain(self.command_message_ids()).chain(owner_items).collect()
    }

    fn command_message_ids(&self) -> impl Iterator<Item = MessageId> {
        let cancels = self.cancels.requests.iter().map(|cancel| cancel.id);
        let reschedules = self.reschedules.requests.iter().map(|reschedule| reschedule.id);
        let redrives = self.redrives.requests.iter().flat_map(|redrive| redrive.ids.iter().copied());
        let resolutions = self.resolutions.requests.iter().map(|resolve| resolve.id);
        let action_ids = self.action_drains.requests.iter().flat_map(|drain| drain.ids.iter().copied());
        let discards = self.discards.requests.iter().flat_map(|discard| discard.messages.iter().map(|(_, id)| *id));
        cancels.chain(discards).chain(reschedules).chain(redrives).chain(resolutions).chain(action_ids)
    }
}
