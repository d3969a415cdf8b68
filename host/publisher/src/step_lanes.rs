//! Lets a run ask Destination Lanes for permits to send its new steps, before it stores them.
//!
//! A step with a permit is sent as soon as the run's commit is durable. A step without one becomes a message, and waits
//! in its lane's queue. `executor::finish` asks through [`StepLanes`], and `step_path` has the states that follow.
//!
//! The shard's session decides in `timeline::claims::direct`, and claims a step if it grants the permit. It replies at
//! once, so no run waits for a busy lane.
//!
//! A run that waited for a permit would keep its slot from the runs for other APIs, and its backlog would show in no
//! lane. The decision can be slightly out of date: a step can pass a message that is still in the feed, and pausing a
//! lane does not recall one whose commit has begun.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::fits_row;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::TenantName;
use forebay_core::model::queue::QueueClass;
use forebay_platform::env;
use forebay_store::{Payload, ShardId, Store};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use super::answer::{Answer, ReusablePermit};
use super::message::{ClaimKind, ClaimedMessage, ServiceGap};
use super::relay::{Relay, RelayPermit, RelayRequest};
use super::step_path::{ClaimedSteps, StepPermit};

/// The longest wait for a session's reply. A request to the store can delay a session.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A relayed call cannot be queued, so it ranks ahead of the messages that are.
const RELAY_HEAD_START: Duration = Duration::from_hours(24 * 365);
/// Number of steps that a run can claim at once. Further ones become messages.
pub const DIRECT_STEPS_MAX: usize = 256;

/// A request to claim those of a run's new steps that belong to one shard.
pub struct PermitRequest {
    /// The run's priority.
    pub class: QueueClass,
    /// At least one.
    pub steps: Vec<NewStep>,
    /// The permits of the run's previous steps, in any shard, whose responses have arrived but are not recorded yet.
    /// The new steps may take them over. There are none if the run was claimed from the queue, instead of going on with
    /// such responses.
    pub reusable: Vec<ReusablePermit>,
    /// Dropped if nothing is claimed.
    pub reply: oneshot::Sender<ClaimedSteps>,
}

/// A step that its run is about to store.
pub struct NewStep {
    /// The claim that it asks for.
    pub message: ClaimedMessage,
    /// For how long the step's run has been at work. A lane ranks the step as if it had been due for that long, so that
    /// older runs finish first.
    pub head_start: Duration,
    /// Whether its method is safe.
    pub is_read: bool,
}

/// The channel from runs to the session of one shard. It outlives the sessions, and is closed at first.
#[derive(Default)]
pub struct PermitChannel {
    is_open: AtomicBool,
    sender: Mutex<Option<mpsc::Sender<PermitRequest>>>,
}

impl PermitChannel {
    /// Directs requests to a new session, which closes its receiver when it stops claiming.
    pub fn connect(&self, session: mpsc::Sender<PermitRequest>) {
        *self.sender.lock() = Some(session);
    }

    /// Says whether runs may ask the shard, which they may while it is active on this host.
    pub fn set_open(&self, is_open: bool) {
        self.is_open.store(is_open, Ordering::Release);
    }

    fn sender(&self) -> Option<mpsc::Sender<PermitRequest>> {
        if self.is_open.load(Ordering::Acquire) { self.sender.lock().clone() } else { None }
    }
}

/// The Destination Lanes of the shards that are active on this host. Clones share state.
#[derive(Clone)]
pub struct StepLanes {
    shards: Arc<[Arc<PermitChannel>]>,
    store: Store,
    wait_max: Duration,
}

impl StepLanes {
    /// Creates the lanes of `shards`, which are in the order of their IDs. The steps of any other shard get no permits.
    pub fn new(shards: impl IntoIterator<Item = Arc<PermitChannel>>, store: Store) -> Self {
        Self { shards: shards.into_iter().collect(), store, wait_max: WAIT_MAX }
    }

    /// Replaces the longest wait for a session's reply.
    #[cfg(feature = "test-util")]
    #[must_use]
    pub fn with_wait_max(self, wait_max: Duration) -> Self {
        Self { wait_max, ..self }
    }

    /// Returns permits for those of a run's new `steps` that their lanes admit at once. The others become messages.
    ///
    /// The steps may take over the permits of `answers`, the unrecorded responses to the run's previous steps. This
    /// returns by the time that the first of those expires.
    pub async fn acquire(
        &self,
        tenant: &TenantName,
        run: WorkItemId,
        accounts: &AccountStamp,
        class: QueueClass,
        steps: &[NewMessage],
        answers: &[Answer],
    ) -> Vec<StepPermit> {
        // All shards are asked before any reply is awaited, so that they work in parallel within one deadline.
        let mut responses = Vec::new();
        for (shard, steps) in self.candidates(tenant, run, steps) {
            let Some(channel) = self.shards.get(usize::from(shard.0)) else { continue };
            let Some(session) = channel.sender() else { continue };
            let reusable = answers.iter().filter_map(|answer| answer.permit.clone()).collect();
            let (reply, response) = oneshot::channel();
            if session.try_send(PermitRequest { class, steps, reusable, reply }).is_ok() {
                responses.push(response);
            }
        }
        let payload_of = |id| {
            let message = steps.iter().find(|message| message.id == id).expect("only these steps were asked for");
            Payload::of_new(tenant, run, accounts, message)
        };
        // The run has taken charge of recording the answers, so the publisher no longer does that when they expire. If
        // this waited longer, a timeout in the flow could fire although the response had arrived in time.
        let deadline = answers.iter().map(Answer::expires_at).fold(env::deadline(self.wait_max), Ord::min);
        let mut permits = Vec::new();
        for response in responses {
            match timeout_at(deadline, response).await {
                Ok(Ok(claimed)) => permits.extend(claimed.into_permits(payload_of)),
                // A session that claims none of the steps drops the channel instead of replying.
                Ok(Err(_closed)) => {}
                Err(_) => tracing::trace!("lane permit timed out; step queued"),
            }
        }
        permits
    }

    /// Asks for the permits of a relayed call, in the lane that this host's steps to its endpoint would take. If that is
    /// on another host, a local shard stands in. Returns `None` if the lane cannot send it now.
    pub async fn acquire_relayed(&self, call: &Relay, request: &RelayRequest) -> Option<RelayPermit> {
        let EndpointName { tenant, destination, connection } = call.endpoint().clone();
        let home = usize::from(self.store.shard_of(&tenant, &destination).0);
        let substitute = || {
            let local = Vec::from_iter(self.shards.iter().filter_map(|channel| channel.sender()));
            local.get(home.checked_rem(local.len())?).cloned()
        };
        let Some(session) = self.shards.get(home).and_then(|channel| channel.sender()).or_else(substitute) else {
            // A host without a shard has no lanes. Its calls are still bounded by the limits of the admin API.
            return Some(RelayPermit(None));
        };
        let message = ClaimedMessage {
            id: call.new_id(),
            kind: ClaimKind::Relayed,
            tenant,
            destination,
            connection,
            bytes: u32::try_from(request.body.len()).unwrap_or(u32::MAX),
            expire_at: None,
            lateness: Duration::ZERO,
            service_gap: ServiceGap::default(),
        };
        let steps = vec![NewStep { message, head_start: RELAY_HEAD_START, is_read: request.method.is_safe() }];
        let (reply, response) = oneshot::channel();
        session.try_send(PermitRequest { class: QueueClass::Interactive, steps, reusable: Vec::new(), reply }).ok()?;
        let claim = timeout_at(env::deadline(self.wait_max), response).await.ok()?.ok()?.claims.pop()?;
        claim.gap.stop();
        Some(RelayPermit(Some(claim)))
    }

    /// Groups the requests that are due at once by shard. A timer, such as that of a sleep, is always stored as a
    /// message.
    fn candidates(
        &self,
        tenant: &TenantName,
        run: WorkItemId,
        steps: &[NewMessage],
    ) -> BTreeMap<ShardId, Vec<NewStep>> {
        let steps = steps.iter().filter_map(|message| Some((message, message.step.as_ref()?.tag)));
        // A step has `throttles_lane` if the flow retries it after seeing a rate limit. It makes its lane back off, but
        // only once the shard has read it from the store. The run's other steps to that endpoint are queued too, so
        // that they cannot get ahead of the backoff.
        let throttling = steps.clone().filter(|(_, tag)| tag.throttles_lane);
        let throttled: Vec<_> = throttling.map(|(message, _)| (&message.destination, message.connection)).collect();
        let due = steps.filter(|(message, tag)| {
            !tag.is_timer
                && message.due_after == Some(Duration::ZERO)
                && message.step.as_ref().is_some_and(|call| fits_row(&message.body, call.response_bytes_max))
                && !throttled.contains(&(&message.destination, message.connection))
        });
        let mut shards = BTreeMap::<_, Vec<_>>::new();
        for (message, tag) in due.take(DIRECT_STEPS_MAX) {
            let claim = ClaimedMessage {
                id: message.id,
                kind: ClaimKind::Direct { run, number: tag.number },
                tenant: tenant.clone(),
                destination: message.destination.clone(),
                connection: message.connection,
                bytes: u32::try_from(message.bytes()).unwrap_or(u32::MAX),
                expire_at: message.expire_at,
                lateness: Duration::ZERO,
                service_gap: ServiceGap::default(),
            };
            let step = NewStep { message: claim, head_start: message.head_start, is_read: message.is_read() };
            shards.entry(self.store.shard_of_new(tenant, message)).or_default().push(step);
        }
        shards
    }
}
