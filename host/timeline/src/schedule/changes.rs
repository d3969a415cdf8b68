//! Applies changes of destinations, gates and tenants to a running schedule.
//!
//! The schedule decides which lane of a shard sends next.
//!
//! One change can affect thousands of lanes, so the affected endpoints are first collected in [`PendingChanges`]. The
//! session then calls [`Schedule::apply_changes`] with a budget, between its other work, until none is left.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::lanes::Endpoint;
use forebay_core::model::destination::{Destinations, LaneLimits, delivery_policy};
use forebay_core::model::destination_lane::{Gate, Ordering};
use forebay_core::model::time::Timestamp;

use super::{EndpointNumber, Schedule, ScheduledLane, UNKNOWN_DESTINATION_WEIGHT, circuit_policy, effective_gate};
use crate::gates::Gates;
use crate::index::{Index, IndexBatch};

/// Changes to destinations, gates and tenants not yet applied to endpoints and their lanes.
#[derive(Debug, Default)]
pub(crate) struct PendingChanges {
    /// Endpoints to update. The value is `true` if the URL changed.
    endpoints: BTreeMap<EndpointNumber, bool>,
    /// Partially updated endpoint, and the offset of its next lane.
    cursor: Option<(EndpointNumber, usize)>,
}

impl PendingChanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.endpoints.is_empty() && self.cursor.is_none()
    }

    fn extend(&mut self, endpoints: impl Iterator<Item = EndpointNumber>) {
        for endpoint in endpoints {
            self.endpoints.entry(endpoint).or_default();
        }
    }
}

/// In-flight messages keep counting against the new limits. Removing a destination stops new claims, and adding it back
/// resumes them. Messages never move between lanes here: a change that requires that triggers an index rebuild.
impl Schedule {
    /// In-memory equivalent of [`Index::has_ordering_conflict`].
    ///
    /// A destination's ordering mode decides which lanes its messages go to. If it has changed while messages are
    /// queued or in flight, they are in the wrong lanes, and the shard must rebuild its index from SQL.
    pub(crate) fn has_ordering_conflict(&self, index: &Index, destinations: &Destinations) -> bool {
        let has_messages = |number| index.lane(number).pending() > 0 || !self.is_idle_lane(number);
        index.changed_orderings(destinations).any(|(destination, previous_ordering)| {
            let mut lanes = self.endpoints.of_destination(destination).flat_map(|number| self.endpoints.lanes(number));
            lanes.any(|number| *previous_ordering == Ordering::None || has_messages(*number))
        })
    }

    /// Adds the endpoints of all destinations that differ between `previous` and `destinations` to `changes`.
    pub(crate) fn queue_changes(
        &self,
        changes: &mut PendingChanges,
        previous: &Destinations,
        destinations: &Destinations,
    ) {
        for destination in destinations.changed_since(previous) {
            let new = destinations.get(destination);
            let old = previous.get(destination);
            let url_changed = !new.zip(old).is_some_and(|(new, old)| new.target.is_same_server(&old.target));
            for endpoint in self.endpoints.of_destination(destination) {
                *changes.endpoints.entry(endpoint).or_default() |= url_changed;
            }
        }
    }

    /// Applies limits, gates, weights and policies to up to `updates_max` endpoints and lanes. Returns how many.
    pub(crate) fn apply_changes(
        &mut self,
        batch: &mut IndexBatch<'_>,
        changes: &mut PendingChanges,
        destinations: &Destinations,
        updates_max: usize,
        now: Timestamp,
    ) -> usize {
        let mut updates = 0;
        while updates < updates_max {
            // Between two calls, a new message can reuse the number of a lane that had been freed. That shrinks or
            // removes the endpoint which listed the number.
            let (endpoint, from) = match changes.cursor.take() {
                Some((endpoint, from)) if from >= self.endpoints.lanes(endpoint).len() => continue,
                Some(cursor) => cursor,
                None => {
                    let Some((endpoint, url_changed)) = changes.endpoints.pop_first() else { break };
                    if self.endpoints.lanes(endpoint).is_empty() {
                        continue;
                    }
                    self.update_endpoint(endpoint, url_changed, destinations, now);
                    updates += 1;
                    (endpoint, 0)
                }
            };
            let limits =
                delivery_policy(destinations, self.endpoints.destination(endpoint)).map(|policy| policy.limits);
            let lanes = self.endpoints.lanes(endpoint);
            let end = lanes.len().min(from + (updates_max - updates));
            let mut is_newly_gated = false;
            let mut is_new_tenant = false;
            for &number in &lanes[from..end] {
                let ScheduledLane { lane, tenant_id, .. } = &mut self.lanes[number];
                let name = &batch.lane(number).name;
                let gate = effective_gate(&self.gates, &self.tenants, name);
                let id = self.tenants.id(&name.tenant);
                is_new_tenant |= *tenant_id != id;
                *tenant_id = id;
                is_newly_gated |= lane.gate() == Gate::Open && gate != Gate::Open;
                lane.set_gate(gate);
                lane.set_limits(limits);
                batch.mark_dirty(number);
            }
            updates += end - from;
            changes.cursor = (end < lanes.len()).then_some((endpoint, end));
            let first_lane = lanes[0];
            // Messages that the publisher has been given, but has not started to send, are taken back, so that the gate
            // stops them too.
            if is_newly_gated {
                self.endpoints.request_recall(endpoint);
            }
            // A new tenant must not inherit the circuit and the backoff of a deleted one with the same name.
            if is_new_tenant {
                self.endpoints.update(endpoint, now, Endpoint::reset);
            }
            // The change may be that another shard has stored a pause for this endpoint.
            self.adopt_backoff(batch, first_lane, now);
        }
        updates
    }

    fn update_endpoint(
        &mut self,
        endpoint: EndpointNumber,
        url_changed: bool,
        destinations: &Destinations,
        now: Timestamp,
    ) {
        let policy = delivery_policy(destinations, self.endpoints.destination(endpoint));
        // The destination has been removed, so its messages that have not started are taken back from the publisher.
        if policy.is_none() {
            self.endpoints.request_recall(endpoint);
        }
        self.endpoints.update(endpoint, now, |endpoint| {
            endpoint.set_limits(policy.map_or(LaneLimits::ZERO, |policy| policy.limits));
            endpoint.set_policy(circuit_policy(policy.as_ref()));
            // The failures and pauses of the old server say nothing about the new one.
            if url_changed {
                endpoint.reset();
            }
        });
        let weight = policy.map_or(UNKNOWN_DESTINATION_WEIGHT, |policy| policy.weight);
        self.endpoints.set_weights(endpoint, &self.tenants, weight);
    }

    /// Replaces the gate snapshot, and adds the endpoints whose gates or tenants have changed to `changes`.
    pub(crate) fn set_gates(&mut self, changes: &mut PendingChanges, gates: Arc<Gates>) {
        if !Arc::ptr_eq(&gates, &self.gates) {
            changes.extend(gates.changed_since(&self.gates).flat_map(|name| self.endpoints.of_destination(name)));
            changes.extend(gates.throttled_since(&self.gates).filter_map(|name| self.endpoints.find(name)));
        }
        match self.tenants.catch_up(&mut self.revision) {
            Some(changed) => changes.extend(changed.iter().flat_map(|name| self.endpoints.of_tenant(name))),
            // The log of changed tenants does not reach back far enough, so any of them may have changed.
            None => changes.extend(self.endpoints.all()),
        }
        self.gates = gates;
    }
}
