//! Lets a run claim its new steps in the lanes of this host's shards, before they are stored (STP-10).
//!
//! This is the caller's side. The sessions decide, in `claims::direct`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_store::{LocalLanes, Payload, ShardId, StepClaims, Store, UNSEQUENCED};
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use super::ShardHandle;
use super::claims::NewStep;
use crate::publish::{ClaimedMessage, ClaimedSteps, DirectSteps};

/// Longest wait for a session, which may be busy with its index or the store. The steps then queue.
pub(super) const REPLY_WAIT_MAX: Duration = Duration::from_millis(100);
/// Number of steps that a run can claim at once. Further ones queue.
pub(super) const STEPS_MAX: usize = 256;

/// A request to claim those of a run's new steps that belong to one shard.
pub(super) struct StepRequest {
    pub steps: Vec<NewStep>,
    /// The run's steps whose responses are on offer, in any shard.
    pub answered: Vec<MessageId>,
    /// Dropped if nothing is claimed.
    pub reply: oneshot::Sender<ClaimedSteps>,
}

/// The sending end of a session's channel for step requests.
pub(super) struct StepSender {
    requests: mpsc::Sender<StepRequest>,
    /// Set when a request times out, so that later ones do not wait as well.
    is_stalled: AtomicBool,
}

impl StepSender {
    pub(super) fn new(requests: mpsc::Sender<StepRequest>) -> Self {
        Self { requests, is_stalled: AtomicBool::new(false) }
    }

    /// Sends a request, unless the session has ended, has too many, or has not yet taken one that timed out.
    fn try_send(&self, steps: Vec<NewStep>, answered: &[MessageId]) -> Option<oneshot::Receiver<ClaimedSteps>> {
        if self.is_stalled.load(Ordering::Relaxed) {
            if self.requests.capacity() < self.requests.max_capacity() {
                return None;
            }
            self.is_stalled.store(false, Ordering::Relaxed);
        }
        let (reply, response) = oneshot::channel();
        self.requests.try_send(StepRequest { steps, answered: answered.to_vec(), reply }).ok()?;
        Some(response)
    }
}

/// The lanes of all shards that are active on this host.
pub(super) struct HostLanes {
    pub shards: Arc<[ShardHandle]>,
    pub store: Store,
    pub reply_wait: Duration,
}

impl HostLanes {
    /// Groups the requests that could be sent at once by shard. A timer always goes through the timeline.
    fn candidates(&self, tenant: &TenantName, steps: &[NewMessage]) -> Vec<(ShardId, Vec<NewStep>)> {
        let throttling =
            steps.iter().filter(|message| message.step.as_ref().is_some_and(|step| step.tag.throttles_lane));
        // The lane will back off once the feed delivers such a step, and the steps next to it must not be faster.
        let throttled: Vec<_> = throttling.map(|message| &message.destination).collect();
        let is_candidate = |message: &&NewMessage| {
            message.step.as_ref().is_some_and(|step| !step.tag.is_timer)
                && message.due_after == Some(Duration::ZERO)
                && !throttled.contains(&&message.destination)
        };
        let mut shards: Vec<(ShardId, Vec<NewStep>)> = Vec::new();
        for message in steps.iter().filter(is_candidate).take(STEPS_MAX) {
            let shard = self.store.shard_of_new(tenant, message);
            let step = NewStep {
                ordering_key: message.ordering_key.clone(),
                message: ClaimedMessage {
                    id: message.id,
                    generation: 1,
                    seq: UNSEQUENCED,
                    tenant: tenant.clone(),
                    destination: message.destination.clone(),
                    bytes: u32::try_from(message.bytes()).unwrap_or(u32::MAX),
                    expire_at: message.expire_at,
                },
            };
            match shards.iter_mut().find(|(other, _)| *other == shard) {
                Some((_, steps)) => steps.push(step),
                None => shards.push((shard, vec![step])),
            }
        }
        shards
    }
}

impl LocalLanes for HostLanes {
    fn claim<'a>(
        &'a self,
        tenant: &'a TenantName,
        work_item: WorkItemId,
        steps: &'a [NewMessage],
        answered: &'a [MessageId],
    ) -> BoxFuture<'a, Option<Box<dyn StepClaims>>> {
        Box::pin(async move {
            let ask = |(shard, steps): (ShardId, Vec<NewStep>)| {
                let session = self.shards.get(usize::from(shard.0))?.status.step_sender()?;
                let response = session.try_send(steps, answered)?;
                Some((session, response))
            };
            let asked: Vec<_> = self.candidates(tenant, steps).into_iter().filter_map(ask).collect();
            let deadline = env::deadline(self.reply_wait);
            let mut claimed = Vec::new();
            for (session, response) in asked {
                match timeout_at(deadline, response).await {
                    Ok(response) => claimed.extend(response),
                    Err(_elapsed) => {
                        tracing::trace!("a shard is too slow to claim a new step");
                        session.is_stalled.store(true, Ordering::Relaxed);
                    }
                }
            }
            let payload_of = |id| {
                let message = steps.iter().find(|message| message.id == id).expect("only these steps were asked for");
                Payload::of_new(tenant, work_item, message)
            };
            Some(Box::new(DirectSteps::prepare(claimed, payload_of)?) as Box<dyn StepClaims>)
        })
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::step::{StepCall, StepTag};
    use forebay_store::testing::{Fixture, START, tenant};
    use futures_util::FutureExt;
    use tokio::sync::watch;

    use super::*;
    use crate::timeline::status::ShardStatus;

    // SLP-1
    #[tokio::test]
    async fn timers_are_not_admitted_directly() {
        let fixture = Fixture::starting_at(START).await;
        let lanes = HostLanes { shards: Arc::new([]), store: fixture.store.clone(), reply_wait: REPLY_WAIT_MAX };
        for (is_timer, shards) in [(false, 1), (true, 0)] {
            let tag = StepTag { is_timer, ..StepTag::default() };
            let step = Some(StepCall { tag, ..StepCall::default() });
            let steps = [NewMessage { due_after: Some(Duration::ZERO), step, ..fixture.message("ok", START) }];
            assert_eq!(lanes.candidates(&tenant(), &steps).len(), shards);
        }
    }

    // STP-10
    #[tokio::test]
    async fn stalled_session_is_waited_for_only_once() {
        let fixture = Fixture::starting_at(START).await;
        let (status, (requests, mut session)) = (Arc::new(ShardStatus::default()), mpsc::channel(8));
        status.set_active(true);
        status.set_step_sender(StepSender::new(requests));
        let shards = Arc::new([ShardHandle { status, done: watch::channel(()).1 }]);
        let lanes = HostLanes { shards, store: fixture.store.clone(), reply_wait: REPLY_WAIT_MAX };
        let tag = StepTag::default();
        let step = Some(StepCall { tag, response_bytes_max: 1, ..StepCall::default() });
        let steps = [NewMessage { due_after: Some(Duration::ZERO), step, ..fixture.message("ok", START) }];
        let tenant = tenant();
        let claim = || lanes.claim(&tenant, WorkItemId::from_bytes([0; 16]), &steps, &[]);

        assert!(claim().await.is_none());
        assert!(matches!(claim().now_or_never(), Some(None)));
        assert!(session.try_recv().unwrap().reply.is_closed() && session.is_empty());
        _ = claim().now_or_never();
        assert_eq!(session.len(), 1, "a session that has caught up is asked again");
    }
}
