//! Finds out why runs wait, beyond what their rows say. `runs` calls [`explain`] before it returns any.
//!
//! A run's row says, for example, only that it waits for a request. That request is a message in a lane, and may be
//! delayed by a paused destination, a rate limit or a missing connection. This module looks for such a cause as
//! `diagnosis` does, but reduces it to a [`WaitReason`] that an application can show to its users.
//!
//! Only the host that owns the lane's shard knows why the lane is blocked, and other hosts read that from its
//! heartbeat.
//!
//! All runs of a page share the reads, so the number of queries depends only on the number of hosts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use forebay_api::{ConnectionStatus, GateStatus, WaitReason, Waiting};
use forebay_core::lanes::BlockReason;
use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::HostId;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_publisher::CAPABILITY_LOST;
use forebay_store::{BlockedLane, PendingRequest, ShardRow, StoredRun};
use http::StatusCode;

use super::diagnosis::{gate_applies, reported_reason};
use crate::deps::{AdminDeps, Services};
use crate::error::ApiError;

/// What is known about the lanes that the runs of one response wait in. Everything is read when it is first needed.
struct Lanes<'a> {
    deps: &'a AdminDeps,
    services: &'a Services,
    now: Timestamp,
    gates: Option<Vec<GateStatus>>,
    shards: Option<Vec<ShardRow>>,
    /// What other hosts say in their heartbeats.
    reports: HashMap<HostId, Vec<BlockedLane>>,
    /// The answers of this host's shards.
    answers: HashMap<AnswerKey, Option<BlockReason>>,
}

/// The requests that share one answer of a shard: those in the same lane that are all due, or all not due.
#[derive(PartialEq, Eq, Hash)]
struct AnswerKey {
    endpoint: EndpointName,
    is_due: bool,
}

/// Makes the reasons for which `runs` wait more specific.
pub(super) async fn explain(deps: &AdminDeps, runs: &mut [StoredRun]) -> Result<(), ApiError> {
    // A host that is stopping still answers the requests that were waiting.
    let Ok(services) = deps.services() else { return Ok(()) };
    let mut lanes = Lanes {
        deps,
        services: &services,
        now: deps.env.now(),
        gates: None,
        shards: None,
        reports: HashMap::new(),
        answers: HashMap::new(),
    };
    let restored = deps.store.tenants().directory().restored_work();
    for stored in runs {
        // A step that is held for its own reason can be resolved meanwhile, so that says more.
        let is_uncertain =
            stored.request.as_ref().is_some_and(|request| request.entry.state == MessageState::Uncertain);
        let waiting = match &stored.request {
            _ if !is_uncertain && restored.is_some_and(|restored| stored.is_among(restored)) => {
                Some(Waiting::new(WaitReason::Hold, None, None))
            }
            Some(request) => Some(lanes.waiting_for_request(stored, request).await?),
            None => lanes.waiting_without_request(stored),
        };
        stored.listed.run.waiting = waiting;
    }
    Ok(())
}

impl Lanes<'_> {
    fn waiting_without_request(&self, stored: &StoredRun) -> Option<Waiting> {
        let run = &stored.listed.run;
        let waiting = run.waiting.clone()?;
        let tenants = self.deps.store.tenants().directory();
        let holds_run = tenants.postpones_runs(&run.tenant, &run.pack, stored.origin);
        let is_overdue = waiting.until.is_some_and(|until| until <= self.now);
        // The host holds runs back while an operator has stopped all work, or while their tenant is disabled, is far
        // over its quota or has lost the pack. A run's row records that only once a claim has come across it, so the
        // tenant is checked here.
        let is_held = match waiting.reason {
            WaitReason::Queued => holds_run,
            WaitReason::Collecting => is_overdue && holds_run,
            WaitReason::Sleep | WaitReason::Signal | WaitReason::Child => {
                is_overdue && (holds_run || tenants.postpones_messages(&run.tenant))
            }
            _ => false,
        };
        if is_held {
            return Some(Waiting::new(WaitReason::Hold, None, None));
        }
        // A *reader* fetches data from a provider before the flow begins. If the run is retrying because that has
        // failed, a missing connection may be the cause.
        if waiting.reason == WaitReason::Retry
            && run.error.as_ref().is_some_and(|error| matches!(error.class, FailureClass::ReadFailed { .. }))
            && let Some(manifest) = self.services.supervisor.active_manifest(&run.pack)
            && let Some(unconnected) =
                manifest.readers.iter().find_map(|reader| self.waiting_for_reader(stored, &reader.destination))
        {
            return Some(unconnected);
        }
        Some(waiting)
    }

    async fn waiting_for_request(&mut self, stored: &StoredRun, request: &PendingRequest) -> Result<Waiting, ApiError> {
        let MessageEntry { tenant, destination, connection, state, eligible_at, .. } = &request.entry;
        let waiting = |reason, until| Waiting::new(reason, Some(destination.to_string()), until);
        // It is unknown whether the receiver has processed the last attempt, and somebody has to decide.
        if *state == MessageState::Uncertain {
            let held = stored.listed.run.waiting.as_ref().map(|waiting| waiting.held.clone()).unwrap_or_default();
            return Ok(Waiting { held, ..waiting(WaitReason::Uncertain, None) });
        }
        let tenants = self.deps.store.tenants().directory();
        if state.is_pending()
            && (tenants.postpones_messages(tenant) || tenants.quota_postpones_runs(tenant, stored.origin))
        {
            return Ok(Waiting::new(WaitReason::Hold, None, None));
        }
        // The host keeps retrying with a rejected key. An attempt in flight is checked too, so that the reason does not
        // change for the duration of each retry.
        if (state.is_pending() || request.failing_since.is_some())
            && let Some(unconnected) = self.waiting_for_connection(tenant, *connection, destination)
        {
            return Ok(unconnected);
        }
        if !state.is_pending() {
            return Ok(waiting(WaitReason::Request, None));
        }
        if self.is_gated(&request.entry).await? {
            return Ok(waiting(WaitReason::DestinationPaused, None));
        }
        let next_attempt = (*eligible_at > self.now).then_some(*eligible_at);
        // `CAPABILITY_LOST` marks a SQL write that must apply exactly once, which its destination can no longer ensure.
        let is_misconfigured = request.error.as_deref() == Some(CAPABILITY_LOST)
            || self.services.publisher.config_error(&request.entry.endpoint()).is_some();
        if is_misconfigured {
            return Ok(waiting(WaitReason::DestinationFailing, next_attempt));
        }
        let blocked = self.block_reason(request).await?;
        Ok(waiting(classify(blocked, request.status, next_attempt), next_attempt))
    }

    fn waiting_for_reader(&self, stored: &StoredRun, destination: &DestinationName) -> Option<Waiting> {
        let tenant = &stored.listed.run.tenant;
        let destinations = self.services.destinations.subscribe().borrow().clone();
        let tenants = self.services.tenants();
        let number = tenants.connection_of(tenant, destinations.get(destination)?, &stored.accounts, None)?;
        self.waiting_for_connection(tenant, number, destination)
    }

    /// Returns the wait of a request that needs a connection, unless that works.
    fn waiting_for_connection(
        &self,
        tenant: &TenantName,
        number: ConnectionNumber,
        destination: &DestinationName,
    ) -> Option<Waiting> {
        let destinations = self.services.destinations.subscribe().borrow().clone();
        let tenants = self.services.tenants();
        let id = ConnectionId { app: tenants.app_of(tenant, destinations.get(destination)?)?, number };
        let reason = match tenants.credentials().grant_id(tenant, &id) {
            Some(grant) => match tenants.credentials().connection(&grant).ok()?.status {
                ConnectionStatus::Rejected => WaitReason::ConnectionRejected,
                // Until the connect flows have ended, only they may use the grant.
                ConnectionStatus::Connecting => WaitReason::Queued,
                _ => return None,
            },
            None => WaitReason::ConnectionMissing,
        };
        let name = tenants.credentials().connection_entry(tenant, &id).map(|entry| entry.trial.unwrap_or(entry.name));
        let connection = name.filter(|name| !name.is_default());
        Some(Waiting { connection, ..Waiting::new(reason, Some(id.app.to_string()), None) })
    }

    /// Returns `true` if the destination is paused or closed, for this tenant or for all.
    async fn is_gated(&mut self, entry: &MessageEntry) -> Result<bool, ApiError> {
        if self.gates.is_none() {
            self.gates = Some(self.deps.store.destinations().gates().await?);
        }
        Ok(self.gates.iter().flatten().any(|gate| gate.gate != Gate::Open && gate_applies(gate, entry)))
    }

    /// Asks the request's shard, or reads what the host that owns it has reported.
    async fn block_reason(&mut self, request: &PendingRequest) -> Result<Option<BlockReason>, ApiError> {
        let &PendingRequest { ref entry, shard, .. } = request;
        let key = AnswerKey { endpoint: entry.endpoint(), is_due: entry.eligible_at <= self.now };
        let answer = match self.answers.entry(key) {
            Entry::Occupied(answer) => *answer.get(),
            Entry::Vacant(slot) => *slot.insert(self.services.timeline.block_reason(shard, entry.clone()).await),
        };
        if answer.is_some() {
            return Ok(answer);
        }
        if self.shards.is_none() {
            self.shards = Some(self.deps.store.shards().list().await?);
        }
        let row = self.shards.iter().flatten().find(|row| row.shard == shard);
        let Some(owner) = row.and_then(|row| row.owner) else { return Ok(Some(BlockReason::Recovering)) };
        let report = match self.reports.entry(owner) {
            Entry::Occupied(report) => report.into_mut(),
            Entry::Vacant(slot) => slot.insert(self.deps.store.shards().blocked_lanes(owner).await?),
        };
        Ok(reported_reason(report, shard, entry, self.now))
    }
}

/// Translates the reason of a pending request's lane. `status` is that of its last attempt.
fn classify(blocked: Option<BlockReason>, status: Option<u16>, next_attempt: Option<Timestamp>) -> WaitReason {
    let is_backing_off = next_attempt.is_some();
    match blocked {
        Some(BlockReason::LaneClosed | BlockReason::LanePaused) => WaitReason::DestinationPaused,
        Some(BlockReason::Capability | BlockReason::CircuitOpen) => WaitReason::DestinationFailing,
        _ if is_backing_off && status == Some(StatusCode::TOO_MANY_REQUESTS.as_u16()) => WaitReason::RateLimit,
        _ if is_backing_off => WaitReason::Retry,
        Some(BlockReason::Throttled) => WaitReason::RateLimit,
        Some(BlockReason::RetryBackoff) => WaitReason::Retry,
        Some(
            BlockReason::OrderingHead
            | BlockReason::ClockUntrusted
            | BlockReason::Recovering
            | BlockReason::LaneFull
            | BlockReason::Capacity
            | BlockReason::Fairness,
        )
        | None => WaitReason::Queued,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_of_a_lane_becomes_one_that_an_application_can_show() {
        let later = Some(Timestamp::MAX);
        let cases = [
            (Some(BlockReason::LanePaused), Some(500), later, WaitReason::DestinationPaused),
            (Some(BlockReason::CircuitOpen), Some(500), later, WaitReason::DestinationFailing),
            (Some(BlockReason::Capability), None, None, WaitReason::DestinationFailing),
            (Some(BlockReason::RetryBackoff), Some(500), later, WaitReason::Retry),
            (Some(BlockReason::RetryBackoff), Some(429), later, WaitReason::RateLimit),
            (Some(BlockReason::Recovering), None, later, WaitReason::Retry),
            (Some(BlockReason::Throttled), None, None, WaitReason::RateLimit),
            (Some(BlockReason::LaneFull), Some(429), None, WaitReason::Queued),
            (None, None, None, WaitReason::Queued),
        ];
        for (blocked, status, next_attempt, expected) in cases {
            assert_eq!(classify(blocked, status, next_attempt), expected, "{blocked:?} {status:?}");
        }
    }
}
