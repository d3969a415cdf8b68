//! A host's connections to one SQL destination, and the streams that wait for them.
//!
//! The permit allocator takes a connection here before it gives a stream to the destination a permit to send.
//!
//! Unlike permits, connections cannot be handed out beyond their limit to give a newcomer its share. A quarter of them
//! is instead reserved for the tenants that hold none. If even those are in use, a tenant that holds none has one
//! *recalled* from the tenant that holds most, whose statement is rolled back and tried again later.
//!
//! Invariant: the allocator calls [`Connections::grant_next`] after each release, so no waiting tenant is admissible,
//! and a request that is admissible overtakes nobody.

use std::collections::VecDeque;

use super::StreamId;
use crate::lanes::drr::WEIGHT_MAX;
use crate::model::names::TenantName;
use crate::share::Ledger;

/// The capacity divided by this is reserved for the tenants that hold no connection.
const RESERVE_DIVISOR: u64 = 4;

/// A tenant, or `None` for the host itself, which needs a connection for its upkeep of the database.
pub(super) type Holder = Option<TenantName>;

#[derive(Debug)]
pub(super) struct Connections {
    pub(super) ledger: Ledger<Holder>,
    /// The waiting tenants, in round robin order.
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    tenant: Holder,
    weight: u32,
    /// One for each shard that waits. Never empty.
    streams: VecDeque<StreamId>,
    /// Whether a connection has been recalled for it.
    has_recalled: bool,
}

impl Connections {
    pub(super) fn new() -> Self {
        Self { ledger: Ledger::new(0), waiters: VecDeque::new() }
    }

    /// Takes a connection if the tenant's share admits it, and returns whether it did.
    pub(super) fn try_take(&mut self, tenant: &Holder, weight: u32) -> bool {
        let is_admitted = self.admits(tenant);
        if is_admitted {
            self.ledger.take(tenant, weight, 1);
        }
        is_admitted
    }

    /// Queues a stream that is not waiting yet.
    pub(super) fn enqueue(&mut self, tenant: Holder, weight: u32, stream: StreamId) {
        match self.waiters.iter_mut().find(|waiter| waiter.tenant == tenant) {
            Some(waiter) => {
                waiter.weight = weight;
                waiter.streams.push_back(stream);
            }
            None => self.waiters.push_back(Waiter {
                tenant,
                weight,
                streams: VecDeque::from([stream]),
                has_recalled: false,
            }),
        }
    }

    pub(super) fn dequeue(&mut self, stream: StreamId) {
        self.waiters.retain_mut(|waiter| {
            waiter.streams.retain(|other| *other != stream);
            !waiter.streams.is_empty()
        });
    }

    /// Takes a connection for the waiting tenant that holds least for its weight. Ties go in round robin order.
    pub(super) fn grant_next(&mut self) -> Option<StreamId> {
        // Only `total` connections are held, so one of the first `total + 1` waiters holds none. No later waiter can
        // rank before that one.
        let candidates = self.waiters.iter().enumerate().take(self.ledger.total() as usize + 1);
        let admitted = candidates.filter(|(_, waiter)| self.admits(&waiter.tenant));
        let (index, _) = admitted.min_by_key(|(_, waiter)| {
            self.ledger.held(&waiter.tenant) * u64::from(WEIGHT_MAX) / u64::from(waiter.weight.max(1))
        })?;
        let mut waiter = self.waiters.remove(index)?;
        self.ledger.take(&waiter.tenant, waiter.weight, 1);
        let stream = waiter.streams.pop_front();
        if !waiter.streams.is_empty() {
            self.waiters.push_back(Waiter { has_recalled: false, ..waiter });
        }
        stream
    }

    /// Returns `true` if `holder` must give a connection back, for a tenant that has none. It always keeps one.
    pub(super) fn try_recall(&mut self, holder: &Holder) -> bool {
        let recalled = self.waiters.iter().filter(|waiter| waiter.has_recalled).count() as u64;
        if self.ledger.held(holder) <= recalled + 1 || !self.ledger.holds_most(holder) {
            return false;
        }
        let ledger = &self.ledger;
        let needy = self.waiters.iter_mut().find(|waiter| !waiter.has_recalled && ledger.held(&waiter.tenant) == 0);
        let Some(waiter) = needy else { return false };
        waiter.has_recalled = true;
        true
    }

    fn admits(&self, tenant: &Holder) -> bool {
        let capacity = self.ledger.capacity();
        let Some(free) = capacity.checked_sub(self.ledger.total() + 1) else { return false };
        self.ledger.held(tenant) == 0 || free >= capacity.div_ceil(RESERVE_DIVISOR)
    }
}
