//! In-memory state of the lanes in an index.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::LazyLock;

use forebay_core::model::destination_lane::{LaneName, Ordering, OrderingDomain};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;

use super::queue::LaneQueue;
use crate::timeline::index_vec::IndexVec;
use crate::timeline::keys::LaneNumber;
use crate::timeline::values::{Backlog, Entry};

/// Lane count at which new ordering keys are hashed into [`OVERFLOW_DOMAINS`] shared lanes.
const EXACT_LANES_MAX: usize = 16_384;

pub(super) const OVERFLOW_DOMAINS: u16 = 64;

/// Name of every released lane. It is vacant, and its number can be reused by any endpoint. No real lane has this name,
/// because actions have no ordering key.
pub(in crate::timeline) static RELEASED: LazyLock<LaneName> = LazyLock::new(|| LaneName {
    tenant: "released".parse().expect("a valid name"),
    destination: "timer:released".parse().expect("a valid name"),
    ordering: OrderingDomain::Key(String::new()),
});

/// In-memory index state of a lane.
#[derive(Debug)]
pub(in crate::timeline) struct Lane {
    pub name: LaneName,
    pub(super) queue: LaneQueue,
    /// The lane's key in the ready set.
    pub(super) ready_at: Option<Timestamp>,
    /// Backlog stored in the LANE key. `None` if that key is missing or still has a previous name.
    pub(super) persisted: Option<Backlog>,
    pub(super) is_dirty: bool,
    /// Whether the lane number can be reused for another ordering key.
    pub is_vacant: bool,
}

impl Lane {
    pub(super) fn new(name: LaneName) -> Self {
        Self { name, queue: LaneQueue::default(), ready_at: None, persisted: None, is_dirty: false, is_vacant: false }
    }

    /// Returns the number of queued messages.
    pub(in crate::timeline) fn pending(&self) -> u64 {
        self.queue.backlog().messages
    }

    /// Returns the total size of the queued messages.
    pub(in crate::timeline) fn pending_bytes(&self) -> u64 {
        self.queue.backlog().bytes
    }

    /// Returns `true` if the head's outcome is unknown, which blocks the rest of the queue.
    pub(in crate::timeline) fn is_head_unresolved(&self) -> bool {
        self.eligible_from() == Some(Timestamp::MAX)
    }

    /// Returns `true` if the head is cached and is waiting for a retry.
    pub(in crate::timeline) fn is_head_in_backoff(&self, now: Timestamp) -> bool {
        let is_in_backoff = |head: &Entry| head.retried && now < head.eligible_at && head.eligible_at < Timestamp::MAX;
        self.queue.head().is_some_and(is_in_backoff)
    }

    /// Returns a lower bound on the next eligibility time, or `None` if the queue is empty.
    pub(in crate::timeline) fn eligible_from(&self) -> Option<Timestamp> {
        self.queue.eligible_from()
    }

    /// Returns `true` for an empty per-key lane with no pending changes.
    pub(super) fn can_vacate(&self) -> bool {
        let is_per_key = matches!(self.name.ordering, OrderingDomain::Key(_));
        is_per_key && !self.is_vacant && self.is_empty()
    }

    /// Returns `true` if the lane has neither queued messages nor pending changes.
    pub(in crate::timeline) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.ready_at.is_none() && !self.is_dirty
    }
}

/// All lanes of a shard, one per tenant, destination and ordering domain.
///
/// At most [`EXACT_LANES_MAX`] lanes are dedicated to a single ordering key.
#[derive(Debug)]
pub(super) struct Lanes {
    /// Lane count at which new ordering keys share overflow lanes.
    pub(super) exact_max: usize,
    pub(super) lanes: IndexVec<LaneNumber, Lane>,
    pub(super) numbers: HashMap<LaneName, LaneNumber>,
    /// The ready set: lanes ordered by the time of their next visit.
    pub(super) ready: BTreeSet<(Timestamp, LaneNumber)>,
    /// Ordering mode of each destination when a message was last enqueued for it.
    pub(super) orderings: BTreeMap<DestinationName, Ordering>,
    /// Reusable lane numbers. Unless it is [`RELEASED`], a number is reused only within its tenant and destination.
    pub(super) vacant: HashMap<(TenantName, DestinationName), Vec<LaneNumber>>,
}

impl Lanes {
    pub(super) fn new() -> Self {
        Self {
            exact_max: EXACT_LANES_MAX,
            lanes: IndexVec::new(),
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
