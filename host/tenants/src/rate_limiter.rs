//! Enforces the rate limits of destinations across all hosts, without a database write for every request.
//!
//! [`Tenants::try_access`](crate::Tenants::try_access) calls this before each request. A destination can have a limit
//! per tenant and a total one, and the store keeps a bucket for each.
//!
//! Each *consumer* (the messages or the reads of one tenant and destination on this host) reserves a block of
//! requests in the store and spends it from memory. Blocks double while they are used up, and shrink when they expire.
//! The reservations of all consumers share one store request, sent at most once per [`FLUSH_INTERVAL`].
//!
//! A consumer has one block at a time and buckets serve reservations in order, so busy consumers alternate. A block
//! waits for the tenant's limit before it queues for the total one, so a throttled tenant takes nothing from the
//! others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::rate_limit::RateLimit;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::{self, Env};
use forebay_store::{RateReservation, Store};
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Minimum time between store requests.
const FLUSH_INTERVAL: Duration = Duration::from_millis(20);
/// Shortest wait for the reply to a reservation.
const REPLY_WAIT_MIN: Duration = Duration::from_millis(5);
const FAILURE_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum reservations per store request.
const FLUSH_RESERVATIONS_MAX: usize = 1_024;
/// Time for which a block stays usable, so that unused requests cannot be saved up for a larger burst.
const BLOCK_TTL: Duration = Duration::from_secs(1);
/// Time after which a consumer that has not come back for its block is forgotten. It outlasts the longest delay before
/// a read is retried, so that the retry still finds the block that was reserved for it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2 * 3_600);

/// Kind of request. Each kind reserves its own blocks, so that a backlog of messages cannot starve reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Traffic {
    /// Queued messages, including the requests that flows make as recorded steps.
    Messages,
    /// The read-only requests that an executor sends directly for a pack, without queueing them.
    Reads,
}

/// The limits that apply to a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) tenant: Option<RateLimit>,
    pub(crate) total: Option<RateLimit>,
}

/// The messages or the reads of one tenant and destination on this host.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Consumer {
    tenant: TenantName,
    /// Keeps a new tenant from waiting for the reservation of an erased one with the same name (TEN-6).
    tenant_id: Option<u64>,
    destination: DestinationName,
    traffic: Traffic,
}

/// A number of requests that a consumer has reserved, or is reserving.
struct Block {
    limits: Limits,
    /// The limits under which the block has yet to be reserved.
    unreserved: Limits,
    size: u32,
    used: u32,
    phase: Phase,
}

/// Progress of a block's latest reservation, in monotonic time.
#[derive(Clone, Copy)]
enum Phase {
    /// The store has not replied yet.
    RequestedAt(Duration),
    /// The store has granted the reservation from this time on.
    UsableAt(Duration),
}

impl Block {
    fn new(limits: Limits, mut size: u32, now: Duration) -> Self {
        for limit in limits.tenant.iter().chain(&limits.total) {
            size = size.min(limit.block_max());
        }
        Self { limits, unreserved: limits, size, used: 0, phase: Phase::UsableAt(now) }
    }
}

#[derive(Default)]
struct State {
    blocks: HashMap<Consumer, Block>,
    /// At most one per consumer.
    queued: Vec<(Consumer, RateReservation)>,
    is_flushing: bool,
    swept_at: Duration,
}

pub(crate) struct RateLimiter {
    store: Store,
    tenants: TenantDirectory,
    env: Env,
    runtime: Handle,
    state: Mutex<State>,
}

impl RateLimiter {
    pub(crate) fn new(store: Store, tenants: TenantDirectory, env: Env) -> Self {
        Self { store, tenants, env, runtime: Handle::current(), state: Mutex::default() }
    }

    /// Takes one request from the consumer's block, or returns the time after which to try again.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        tenant: &TenantName,
        destination: &DestinationName,
        traffic: Traffic,
        limits: Limits,
    ) -> Result<(), Duration> {
        if limits == Limits::default() {
            return Ok(());
        }
        let tenant_id = self.tenants.id(tenant);
        let consumer = Consumer { tenant: tenant.clone(), tenant_id, destination: destination.clone(), traffic };
        let State { blocks, queued, is_flushing, .. } = &mut *self.state.lock();
        let now = self.env.clock.monotonic();
        let block = blocks.entry(consumer.clone()).or_insert_with(|| Block::new(limits, 1, now));
        match block.phase {
            // Back off exponentially while the store is slow.
            Phase::RequestedAt(at) => return Err(now.saturating_sub(at).clamp(REPLY_WAIT_MIN, FAILURE_BACKOFF)),
            Phase::UsableAt(_) if block.limits != limits => *block = Block::new(limits, 1, now),
            Phase::UsableAt(at) if now < at => return Err(at - now),
            // The block has expired unused. A consumer that always comes back late would never get to send, so it keeps
            // one request of the block.
            Phase::UsableAt(at) if now > at + BLOCK_TTL && block.used == 0 => block.size = 1,
            // The next block is only as large as the part of the expired one that was used.
            Phase::UsableAt(at) if now > at + BLOCK_TTL => *block = Block::new(limits, block.used, now),
            Phase::UsableAt(_) if block.used == block.size => *block = Block::new(limits, block.size * 2, now),
            Phase::UsableAt(_) => {}
        }
        // The block is reserved under one limit at a time, and can be used once none is left.
        let (tenant, limit) = if let Some(limit) = block.unreserved.tenant.take() {
            (Some(tenant.clone()), limit)
        } else if let Some(limit) = block.unreserved.total.take() {
            (None, limit)
        } else {
            block.used += 1;
            return Ok(());
        };
        block.phase = Phase::RequestedAt(now);
        let destination = destination.clone();
        let requests = block.size;
        queued.push((consumer, RateReservation { destination, tenant, limit, requests, now: self.env.now() }));
        if !*is_flushing {
            *is_flushing = true;
            env::spawn_on(&self.runtime, "rate limiter", Arc::clone(self).flush());
        }
        Err(REPLY_WAIT_MIN)
    }

    /// Sends the queued reservations until there are none.
    async fn flush(self: Arc<Self>) {
        while let Some((consumers, reservations)) = self.next_batch() {
            let waits = self.store.rate_limits().reserve(reservations).await;
            if let Err(error) = &waits {
                tracing::warn!(%error, "failed to reserve rate limit capacity; holding the requests");
                env::sleep(FAILURE_BACKOFF).await;
            }
            self.complete(&consumers, &waits.unwrap_or_default());
            env::sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Takes the next reservations to send. If there are none, it records that the flushing task ends.
    fn next_batch(&self) -> Option<(Vec<Consumer>, Vec<RateReservation>)> {
        let mut state = self.state.lock();
        let count = state.queued.len().min(FLUSH_RESERVATIONS_MAX);
        state.is_flushing = count > 0;
        if count == 0 {
            return None;
        }
        Some(state.queued.drain(..count).unzip())
    }

    /// Applies the store's reply. `waits` is empty if the request failed.
    fn complete(&self, consumers: &[Consumer], waits: &[Duration]) {
        let State { blocks, swept_at, .. } = &mut *self.state.lock();
        let now = self.env.clock.monotonic();
        for (index, consumer) in consumers.iter().enumerate() {
            match blocks.get_mut(consumer).zip(waits.get(index)) {
                Some((block, wait)) => block.phase = Phase::UsableAt(now + *wait),
                None => _ = blocks.remove(consumer),
            }
        }
        if now > *swept_at + IDLE_TIMEOUT {
            *swept_at = now;
            blocks.retain(|_, block| !matches!(block.phase, Phase::UsableAt(at) if now > at + IDLE_TIMEOUT));
        }
    }
}
