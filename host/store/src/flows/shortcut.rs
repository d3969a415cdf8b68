//! The short cut between a step's response and the next step's request, which takes one commit (STP-10).
//!
//! ```text
//!  publisher ──HeldOutcome──▶ resident run ──claim──▶ local lane
//!      ▲                           │
//!      └──────send◀── one Finish: outcome, next step, its Publish Admission
//! ```
//!
//! Either half can be used without the other, and either can be declined at any point. The outcome is then recorded on
//! its own, and the step queues on the timeline. Executors and the publisher do not depend on each other, so the
//! interface between them is defined here, next to the transaction that they share.

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::GenerationNumber;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use crate::messages::OutcomeRecord;
use crate::shards::ShardLease;

/// What a [`Finish`](crate::Finish) commits on behalf of the publisher.
#[derive(Debug, Clone, Default)]
pub struct Shortcut {
    /// Set if the run was not claimed, but continued from memory.
    pub continuation: Option<Continuation>,
    /// New steps that a local lane has claimed. Each is stored as `publishing` if its shard's lease allows admission.
    pub admissions: Vec<(MessageId, ShardLease)>,
}

/// The outcomes with which a resident run continued.
///
/// Such a run has no lease. The finish applies only if the WorkItem is waiting or ready, has not been claimed or drained
/// since it suspended, and all of the outcomes apply.
#[derive(Debug, Clone)]
pub struct Continuation {
    /// The generation of the run's instance.
    pub generation: GenerationNumber,
    /// Each outcome, with the lease under which its attempt was admitted.
    pub outcomes: Vec<(ShardLease, OutcomeRecord)>,
}

/// The response to a step, which the publisher has not recorded yet.
///
/// If this is dropped, the publisher records the outcome itself.
#[derive(Debug)]
pub struct HeldOutcome {
    /// The run that started the step.
    pub work_item: WorkItemId,
    /// The step's number.
    pub number: u32,
    /// The lease under which the attempt was admitted.
    pub lease: ShardLease,
    /// The outcome. Its `step_outcome` is set.
    pub record: OutcomeRecord,
    /// Tells the publisher that the outcome is durable.
    pub recorded: oneshot::Sender<()>,
}

/// The runs that this host keeps in memory.
pub trait ResidentRuns: Send + Sync {
    /// Lets a run continue with `outcome` in the background, or drops it. Does not block.
    fn offer(&self, outcome: HeldOutcome);
}

/// The Destination Lanes of the shards that this host owns.
pub trait LocalLanes: Send + Sync {
    /// Claims those of a run's new `steps` that their lanes would admit at once. Returns `None` if there are none.
    ///
    /// `answered` are the messages of the run's [`HeldOutcome`]s, whose places in their lanes the new steps may take.
    fn claim<'a>(
        &'a self,
        tenant: &'a TenantName,
        work_item: WorkItemId,
        steps: &'a [NewMessage],
        answered: &'a [MessageId],
    ) -> BoxFuture<'a, Option<Box<dyn StepClaims>>>;
}

/// Claims of steps that are not stored yet. They hold permits.
///
/// Drop them if the outcome of the commit is unknown. Their shards then find out from the store, and send the steps that
/// were admitted through the queue. If the commit has definitely failed, [send](Self::send) none of them instead.
pub trait StepClaims: Send {
    /// Returns the value for [`Shortcut::admissions`].
    fn admissions(&self) -> Vec<(MessageId, ShardLease)>;

    /// Sends the steps that are now durably `admitted`, and releases the other claims.
    fn send(self: Box<Self>, admitted: &[MessageId]);
}
