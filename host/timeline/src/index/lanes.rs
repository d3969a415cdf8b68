//! In-memory state of the lanes in a shard's index.
//!
//! A lane belongs to an [endpoint](EndpointName). Each ordering key gets its own lane up to a limit. Further keys share
//! their endpoint's overflow lane (see `overflow`).
//!
//! Lanes are identified by dense numbers, which are recycled. An unused lane is *vacant* if its number can be reused
//! within its endpoint, and *released* if any endpoint may reuse it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::LazyLock;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::{EndpointName, LaneKey, LaneName, Ordering, OrderingDomain};
use forebay_core::model::ids::MessageId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_core::share::Ledger;

use super::queue::LaneQueue;
use crate::keys::{ClaimKey, LaneNumber, OverflowKey};
use crate::values::Backlog;

/// Number of per-key lanes that the tenants of a shard share. Further keys go to their endpoint's overflow lane.
const KEY_LANES_MAX: u64 = 16_384;

/// Name of every released lane. It is vacant, and its number can be reused by any endpoint. No real lane has this name,
/// because the messages to a `timer:` destination have no ordering key.
pub(crate) static RELEASED: LazyLock<LaneName> = LazyLock::new(|| LaneName {
    tenant: "released".parse().expect("a valid name"),
    destination: "timer:released".parse().expect("a valid name"),
    connection: ConnectionNumber::FIRST,
    ordering: OrderingDomain::Key(LaneKey::default()),
});

/// In-memory index state of a lane.
#[derive(Debug)]
pub(crate) struct Lane {
    pub name: LaneName,
    pub(super) queue: LaneQueue,
    /// All messages of an overflow lane. Its queue has only the first of each ordering key.
    pub(super) members: Backlog,
    pub(super) eligibility: Eligibility,
    /// The time at which the lane may next have a message to send, under which it is in `Lanes::ready`.
    pub(super) ready_at: Option<Timestamp>,
    /// The backlogs as last written to the lane's record in RocksDB, so that a batch writes it only after a change.
    /// `None` if the record is missing or still has a previous name.
    pub(super) persisted: Option<[Backlog; 2]>,
    /// Whether the current batch has changed the lane.
    pub(super) is_dirty: bool,
    /// Whether the lane number can be reused for another ordering key.
    pub is_vacant: bool,
}

/// Bounds on the times at which a lane's messages are eligible. Removing a message does not narrow them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Eligibility {
    pub(super) first: Timestamp,
    pub(super) last: Timestamp,
}

impl Eligibility {
    const UNKNOWN: Self = Self { first: Timestamp::from_millis(i64::MIN), last: Timestamp::MAX };
    /// The bounds of a lane without messages.
    pub(super) const NONE: Self = Self { first: Self::UNKNOWN.last, last: Self::UNKNOWN.first };

    pub(super) fn include(&mut self, at: Timestamp) {
        self.first = self.first.min(at);
        self.last = self.last.max(at);
    }
}

impl Lane {
    pub(super) fn new(name: LaneName) -> Self {
        Self {
            name,
            queue: LaneQueue::default(),
            members: Backlog::default(),
            eligibility: Eligibility::UNKNOWN,
            ready_at: None,
            persisted: None,
            is_dirty: false,
            is_vacant: false,
        }
    }

    /// Returns the backlogs of the queue and of the members.
    pub(super) fn backlogs(&self) -> [Backlog; 2] {
        [self.queue.backlog, self.members]
    }

    /// Returns the first message of the queue, if it is cached.
    pub(crate) fn head_id(&self) -> Option<MessageId> {
        self.queue.head().map(|head| head.id)
    }

    /// Returns `true` if the head is cached and has been attempted before.
    pub(crate) fn is_head_retried(&self) -> bool {
        self.queue.head().is_some_and(|head| head.retried)
    }

    /// Returns the number of queued messages.
    pub(crate) fn pending(&self) -> u64 {
        // In an overflow lane, the members include the queue. Any other lane has no members.
        self.queue.backlog.messages.max(self.members.messages)
    }

    /// Returns the total size of the queued messages.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.queue.backlog.bytes.max(self.members.bytes)
    }

    /// Returns `true` if the head's outcome is unknown, which blocks the rest of the queue. In an ordered lane, a
    /// message that the receiver may or may not have processed stays at the front until an operator resolves it. It is
    /// marked by never being eligible.
    pub(crate) fn is_head_unresolved(&self) -> bool {
        self.eligible_from() == Some(Timestamp::MAX)
    }

    /// Returns the number of queued messages that have been attempted before.
    pub(crate) fn retries(&self) -> u64 {
        self.queue.backlog.retries.max(self.members.retries)
    }

    /// Returns an upper bound on the number of eligible messages that wait for no earlier one.
    pub(crate) fn eligible_heads_max(&self, now: Timestamp) -> u64 {
        // A serial lane may send only its head.
        if self.name.ordering.is_serial() {
            u64::from(self.eligible_from().is_some_and(|from| from <= now))
        } else {
            self.queue.backlog.messages
        }
    }

    /// Returns a lower bound on the next eligibility time, or `None` if the queue is empty.
    pub(crate) fn eligible_from(&self) -> Option<Timestamp> {
        self.queue.eligible_from()
    }

    /// Returns `true` if a queued message may have this [rank](crate::keys::Position::at), or an earlier one. The queue
    /// is sorted by rank, which is the eligibility time less a head start for the requests of older runs.
    pub(crate) fn has_rank_up_to(&self, rank: Timestamp) -> bool {
        self.queue.rank_from().is_some_and(|first| first <= rank)
    }

    /// Returns `true` for an empty per-key lane with no pending changes.
    pub(super) fn can_vacate(&self) -> bool {
        let is_per_key = matches!(self.name.ordering, OrderingDomain::Key(_));
        is_per_key && !self.is_vacant && self.is_empty()
    }

    /// Returns `true` if the lane has neither queued messages nor pending changes.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending() == 0 && self.ready_at.is_none() && !self.is_dirty
    }
}

/// All lanes of a shard, one per endpoint and ordering domain.
#[derive(Debug)]
pub(super) struct Lanes {
    /// Per-key lanes by tenant, including vacant ones that have not been released.
    pub(super) key_lanes: Ledger<TenantName>,
    pub(super) key_claims: KeyClaims,
    pub(super) lanes: Vec<Lane>,
    pub(super) numbers: HashMap<LaneName, LaneNumber>,
    /// The ready set: lanes ordered by the time of their next visit.
    pub(super) ready: BTreeSet<(Timestamp, LaneNumber)>,
    /// Ordering mode of each destination when a message was last enqueued for it. The mode decides which lane a message
    /// belongs in, so a change of it can require a rebuild of the index.
    pub(super) orderings: BTreeMap<DestinationName, Ordering>,
    /// Reusable lane numbers. Unless it is [`RELEASED`], a number is reused only within its endpoint.
    pub(super) vacant: HashMap<EndpointName, Vec<LaneNumber>>,
}

impl Lanes {
    pub(super) fn new() -> Self {
        Self {
            key_lanes: Ledger::new(KEY_LANES_MAX),
            key_claims: KeyClaims::default(),
            lanes: Vec::new(),
            numbers: HashMap::new(),
            ready: BTreeSet::new(),
            orderings: BTreeMap::new(),
            vacant: HashMap::new(),
        }
    }

    pub(super) fn get_mut(&mut self, number: LaneNumber) -> &mut Lane {
        &mut self.lanes[number]
    }
}

/// The members of overflow lanes that have been handed to the publisher (*claimed*). To keep its order, an ordering key
/// sends nothing else until all its claims have ended.
///
/// That includes a claim whose message has been changed since, for example by a reschedule, because its request may
/// still be in flight.
#[derive(Debug, Default)]
pub(super) struct KeyClaims {
    keys: HashMap<ClaimKey, OverflowKey>,
    counts: HashMap<OverflowKey, usize>,
}

impl KeyClaims {
    pub(super) fn insert(&mut self, claim: ClaimKey, key: OverflowKey) {
        if self.keys.insert(claim, key).is_none() {
            *self.counts.entry(key).or_default() += 1;
        }
    }

    /// Forgets a claim, and returns its key if it had one.
    pub(super) fn remove(&mut self, claim: ClaimKey) -> Option<OverflowKey> {
        let key = self.keys.remove(&claim)?;
        match self.counts.get_mut(&key) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => _ = self.counts.remove(&key),
        }
        Some(key)
    }

    pub(super) fn contains(&self, key: OverflowKey) -> bool {
        self.counts.contains_key(&key)
    }
}
