//! Enforces the rate limits of destinations across all hosts, without a database write for every request.
//!
//! [`Tenants::try_access`](crate::Tenants::try_access) calls this before each request. A destination can have a limit
//! per tenant, which applies to each of its connections, and a total one. The store keeps a bucket for each.
//!
//! Each *consumer* (the messages or the reads of one endpoint on this host) reserves a block of
//! requests in the store and spends it from memory. Blocks double while they are used up, and shrink when they expire.
//! The reservations of all consumers share one store request, sent at most once per [`FLUSH_INTERVAL`].
//!
//! A consumer has one block at a time and buckets serve reservations in order, so busy consumers alternate. The
//! connections of a tenant wait for the total limit one after another, and so get one consumer's share of it.
//!
//! A shard cannot pace a limit by itself, because reads run on every host and a total limit spans shards. Dividing the
//! rate by the number of hosts would waste most of it whenever one host has the traffic.
//!
//! Invariant: a block is used only within the time that the store has granted it for. `forebay_core::model::rate_limit`
//! explains why no period then has more requests than the limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::rate_limit::{BlockReply, BlockRequest, RateLimit, Stage};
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
/// The most by which the grant of a slow consumer is extended, unless a single request takes the limit longer.
const GRACE_MAX: Duration = Duration::from_secs(2);
/// Time after which a consumer that has not come back for its block is forgotten. It outlasts the longest delay before
/// a read is retried, so that the retry still finds the turn that was reserved for it.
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

/// The messages or the reads of one endpoint on this host.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Consumer {
    endpoint: EndpointName,
    /// Keeps a new tenant from waiting for the reservation of an erased one with the same name.
    tenant_id: Option<u64>,
    traffic: Traffic,
}

impl Consumer {
    /// Returns the consumer that stands for all connections of its tenant.
    fn for_tenant(&self) -> Self {
        Self { endpoint: EndpointName { connection: ConnectionNumber::FIRST, ..self.endpoint.clone() }, ..*self }
    }
}

/// A number of requests that a consumer has reserved, or is reserving.
struct Block {
    limits: Limits,
    size: u32,
    used: u32,
    /// Set if the consumer came too late for its previous block. It extends this one's grant.
    grace: Option<Duration>,
    phase: Phase,
}

/// Progress of a block's reservation, in monotonic time.
#[derive(Clone, Copy)]
enum Phase {
    /// The store is to be asked for this stage, from this time on.
    Due(Stage, Duration),
    /// The store has not replied yet.
    RequestedAt(Duration),
    /// The store has granted the block from this time on.
    UsableAt(Duration),
}

impl Limits {
    fn iter(self) -> impl Iterator<Item = RateLimit> {
        self.tenant.into_iter().chain(self.total)
    }
}

impl Block {
    fn new(limits: Limits, size: u32, now: Duration) -> Self {
        let size = limits.iter().map(RateLimit::block_max).fold(size, u32::min);
        Self { limits, size, used: 0, grace: None, phase: Phase::Due(Stage::TenantTurn, now) }
    }

    /// Returns the block that follows this one, if its grant has been used up or has expired.
    fn successor(&self, now: Duration) -> Option<Self> {
        let Phase::UsableAt(at) = self.phase else { return None };
        let ttl = self.limits.iter().map(RateLimit::grant_ttl).min()? + self.grace.unwrap_or_default();
        if now < at + ttl {
            return (self.used == self.size).then(|| Self::new(self.limits, self.size * 2, now));
        }
        if self.used > 0 {
            return Some(Self::new(self.limits, self.used, now));
        }
        // A consumer that is always late would never get to send. A longer grant delays all others, so it is given only
        // after the second miss in a row.
        let grace_max = self.limits.iter().map(RateLimit::spacing).min()?.max(GRACE_MAX);
        let lateness = now.saturating_sub(at);
        let grace = if self.grace.is_some() { (lateness * 3 / 2).min(grace_max) } else { Duration::ZERO };
        Some(Self { grace: Some(grace), ..Self::new(self.limits, self.size, now) })
    }
}

#[derive(Default)]
struct State {
    blocks: HashMap<Consumer, Block>,
    /// At most one per consumer.
    queued: Vec<(Consumer, RateReservation)>,
    /// When the turn comes that a [tenant](Consumer::for_tenant) has last reserved under a total limit.
    total_turns: HashMap<Consumer, Duration>,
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
        endpoint: EndpointName,
        traffic: Traffic,
        limits: Limits,
    ) -> Result<(), Duration> {
        if limits == Limits::default() {
            return Ok(());
        }
        let consumer = Consumer { tenant_id: self.tenants.id(&endpoint.tenant), endpoint, traffic };
        let State { blocks, queued, total_turns, is_flushing, .. } = &mut *self.state.lock();
        let now = self.env.clock.monotonic();
        let block = blocks.entry(consumer.clone()).or_insert_with(|| Block::new(limits, 1, now));
        if block.limits != limits {
            total_turns.remove(&consumer.for_tenant());
        }
        if block.limits != limits && !matches!(block.phase, Phase::RequestedAt(_)) {
            *block = Block::new(limits, 1, now);
        } else if let Some(successor) = block.successor(now) {
            *block = successor;
        }
        let stage = match block.phase {
            // Back off exponentially while the store is slow, but not so far as to miss the grant.
            Phase::RequestedAt(at) => return Err((now.saturating_sub(at) / 4).clamp(REPLY_WAIT_MIN, FAILURE_BACKOFF)),
            Phase::Due(_, at) | Phase::UsableAt(at) if now < at => return Err(at - now),
            Phase::UsableAt(_) => {
                block.used += 1;
                return Ok(());
            }
            Phase::Due(stage, _) => stage,
        };
        block.phase = Phase::RequestedAt(now);
        let reservation = RateReservation {
            endpoint: consumer.endpoint.clone(),
            tenant_limit: limits.tenant,
            total_limit: limits.total,
            block: BlockRequest {
                stage,
                requests: block.size,
                grace: block.grace.unwrap_or_default(),
                defers_grant: false,
            },
            now: self.env.now(),
        };
        queued.push((consumer, reservation));
        if !*is_flushing {
            *is_flushing = true;
            env::spawn_on(&self.runtime, "rate limiter", Arc::clone(self).flush());
        }
        Err(REPLY_WAIT_MIN)
    }

    /// Sends the queued reservations until there are none.
    async fn flush(self: Arc<Self>) {
        while let Some(batch) = self.next_batch() {
            if !batch.is_empty() {
                self.reserve(batch).await;
            }
            env::sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Takes the next reservations to send, which are none if all have to wait. If none is queued, it records that the
    /// flushing task ends.
    fn next_batch(&self) -> Option<Vec<(Consumer, RateReservation)>> {
        let State { queued, total_turns, is_flushing, .. } = &mut *self.state.lock();
        *is_flushing = !queued.is_empty();
        let now = self.env.clock.monotonic();
        total_turns.retain(|_, at| now < *at);
        let mut requested = HashMap::<Consumer, u32>::new();
        let sendable = queued.extract_if(.., |(consumer, RateReservation { total_limit, block, .. })| {
            if block.stage >= Stage::Grant {
                return true;
            }
            let Some(total) = *total_limit else { return true };
            let tenant = consumer.for_tenant();
            let has_turn = total_turns.contains_key(&tenant);
            let requests = requested.entry(tenant).or_default();
            *requests += block.requests;
            // Together, the connections reserve no more at once than one could.
            let must_wait = has_turn || *requests > total.block_max();
            block.defers_grant |= must_wait;
            !must_wait
        });
        let batch = sendable.take(FLUSH_RESERVATIONS_MAX).collect();
        is_flushing.then_some(batch)
    }

    async fn reserve(&self, batch: Vec<(Consumer, RateReservation)>) {
        let (consumers, mut reservations): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        for reservation in reservations.iter_mut().filter(|reservation| reservation.block.defers_grant) {
            reservation.now = self.env.now();
        }
        let stages = Vec::from_iter(reservations.iter().map(|reservation| reservation.block.stage));
        let replies = self.store.rate_limits().reserve(reservations).await;
        if let Err(error) = &replies {
            tracing::warn!(%error, "failed to reserve rate limit capacity; holding the requests");
            env::sleep(FAILURE_BACKOFF).await;
        }
        self.complete(&consumers, &stages, &replies.unwrap_or_default());
    }

    /// Applies the store's reply to requests for `stages`. `replies` is empty if the request failed.
    fn complete(&self, consumers: &[Consumer], stages: &[Stage], replies: &[BlockReply]) {
        let State { blocks, total_turns, swept_at, .. } = &mut *self.state.lock();
        let now = self.env.clock.monotonic();
        for (index, consumer) in consumers.iter().enumerate() {
            match blocks.get_mut(consumer).zip(replies.get(index)) {
                Some((block, BlockReply { wait, next })) => {
                    let at = now + *wait;
                    block.phase = next.map_or(Phase::UsableAt(at), |stage| Phase::Due(stage, at));
                    if block.limits.total.is_some() && stages[index] < Stage::Grant && *next == Some(Stage::Grant) {
                        total_turns.insert(consumer.for_tenant(), at);
                    }
                }
                None => _ = blocks.remove(consumer),
            }
        }
        if now > *swept_at + IDLE_TIMEOUT {
            *swept_at = now;
            blocks.retain(
                |_, block| !matches!(block.phase, Phase::Due(_, at) | Phase::UsableAt(at) if now > at + IDLE_TIMEOUT),
            );
        }
    }
}

#[cfg(test)]
mod tests;
