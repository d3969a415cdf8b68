//! Limits how many runs of a pack execute at once. Every call of a guest needs an [`OccupiedSlot`] from here.
//!
//! An occupied slot counts against the run's queue class, against its tenant's share, and against the drain
//! budget (`inbound.max_processing_rows`).
//!
//! The scheduler only *reserves* slots for the rows that it claims (`slots`). This second count exists because runs
//! also execute without a claim, as when a run that is still in memory continues with the response to a step. Such a
//! run may use a slot that is reserved but idle. Both kinds wait in the same queue. Within a tenant's share, a run that
//! has its response goes first, because finishing it frees more than starting another would.
//!
//! A run that has its response keeps its slot until its commit has ended, so that new runs stay queued while the store
//! is the bottleneck. Otherwise they would all start at once and fill their lanes, and their first steps would become
//! messages and need journal replays.

use std::num::NonZeroU32;
use std::sync::Arc;

use forebay_core::lanes::{Layout, Shape};
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use metrics::Counter;
use parking_lot::RwLock;

use super::ExecuteOptions;

/// Counts the runs of one pack that are executing.
pub(super) struct Occupancy {
    all: Arc<FairSemaphore>,
    /// The slots that serve bulk work, and those that serve the other classes, if the pack has both kinds.
    bulk: Arc<FairSemaphore>,
    latency: Arc<FairSemaphore>,
    budget: RwLock<Option<Budget>>,
}

/// The drain budget, and the number of runs that have had to wait for it.
#[derive(Clone)]
struct Budget {
    rows: Arc<FairSemaphore>,
    denials: Counter,
}

/// Why a run wants a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It has been claimed.
    Claim,
    /// It goes on with a response that has not been recorded.
    Answer,
}

/// What a run needs in order to execute. Released on drop.
pub(super) struct OccupiedSlot {
    _budget: Option<FairPermit>,
    _slot: FairPermit,
    _class: Option<FairPermit>,
}

impl Occupancy {
    pub(super) fn new(options: &ExecuteOptions) -> Self {
        let slots = options.slots.max(1);
        let layout = Layout::new(options.profile, slots, QueueClasses::ALL);
        // A number of slots that an operator has set is a hard limit. Otherwise a tenant that has less than its
        // guaranteed share may exceed it, so that the slow flows of other tenants cannot lock it out.
        let create = if options.are_slots_exact { FairSemaphore::strict_by_weight } else { FairSemaphore::new };
        let semaphore = |count: u32| create(count as usize, options.tenants.clone());
        Self {
            all: semaphore(slots),
            // The layout reserves some slots for bulk work and some for the other classes, so that neither kind can
            // starve the other. Each kind may use all slots but those that are reserved for the other.
            bulk: semaphore(slots - layout.count(Shape::Latency)),
            latency: semaphore(slots - layout.count(Shape::Bulk)),
            budget: RwLock::default(),
        }
    }

    /// Sets the drain budget. It is a hard limit, even for a tenant that has less than its share.
    pub(super) fn set_budget(&self, rows: Option<NonZeroU32>, denials: Counter) {
        *self.budget.write() = rows.map(|rows| Budget { rows: FairSemaphore::strict(rows.get() as usize), denials });
    }

    pub(super) fn has_budget(&self) -> bool {
        self.budget.read().is_some()
    }

    /// Waits for a slot for `item`. `admitted` are the queue classes that the runs of its pack can have, which are
    /// limited separately only if the pack mixes bulk with other work. Cancel safe.
    pub(super) async fn occupy(
        &self,
        item: &ClaimedWorkItem,
        admitted: QueueClasses,
        purpose: Purpose,
    ) -> OccupiedSlot {
        let class = match item.class {
            _ if !Layout::is_divided(admitted) => None,
            QueueClass::Bulk => Some(acquire(&self.bulk, item, purpose).await),
            QueueClass::Interactive | QueueClass::Default => Some(acquire(&self.latency, item, purpose).await),
        };
        // All classes share the remaining semaphores. A bulk run with a response would go ahead of claimed runs of a
        // higher priority there, so it waits like a claimed run instead.
        let is_bulk_among_others = item.class == QueueClass::Bulk && class.is_some();
        let purpose = if is_bulk_among_others { Purpose::Claim } else { purpose };
        let slot = acquire(&self.all, item, purpose).await;
        let budget = self.budget.read().clone();
        let budget = match budget {
            Some(budget) => Some(budget.acquire(item, purpose).await),
            None => None,
        };
        OccupiedSlot { _budget: budget, _slot: slot, _class: class }
    }
}

impl Budget {
    async fn acquire(&self, item: &ClaimedWorkItem, purpose: Purpose) -> FairPermit {
        if let Some(permit) = self.rows.try_acquire(Some(&item.tenant), 1) {
            return permit;
        }
        // The scheduler counts the claims that the budget denies, but knows nothing of runs that continue without a
        // claim. This wait is therefore added to its metric here.
        self.denials.increment(1);
        acquire(&self.rows, item, purpose).await
    }
}

async fn acquire(semaphore: &Arc<FairSemaphore>, item: &ClaimedWorkItem, purpose: Purpose) -> FairPermit {
    match purpose {
        Purpose::Claim => semaphore.acquire(Some(&item.tenant), 1).await,
        Purpose::Answer => semaphore.acquire_urgently(Some(&item.tenant), 1).await,
    }
}
