//! A cache of the inputs of recently suspended flows, so that resuming one reads only the outcomes of its last round.
//!
//! An entry holds the journal as it will be once the suspension has committed. It is never invalidated. Instead, it is
//! used only if both of these hold:
//! - The claim has the next epoch, so nobody has executed the item in between.
//! - The store has an outcome for each of the suspension's messages, which proves that it committed.

use std::collections::HashMap;

use forebay_core::model::event::Header;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::Step;
use forebay_core::model::names::TenantName;
use forebay_core::model::reading::{Reading, RecordedReads};
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::eviction::{EvictionQueue, Ticket};
use forebay_store::Disposition;
use parking_lot::Mutex;

use super::input::Input;

/// Allowance for the names, keys and allocations of an Event or a step.
const OVERHEAD_BYTES: usize = 512;

/// The cache of one pack. The tenant that uses the most of it loses the flow that has waited longest (SHR-5).
pub(super) struct SuspendedFlows {
    bytes_max: u64,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    entries: HashMap<WorkItemId, Entry>,
    queue: EvictionQueue<TenantName, WorkItemId>,
}

impl Cache {
    fn remove(&mut self, id: WorkItemId) -> Option<Entry> {
        self.entries.remove(&id).inspect(|entry| _ = self.queue.remove(entry.ticket))
    }
}

struct Entry {
    epoch: u32,
    ticket: Ticket,
    input: Input,
}

impl SuspendedFlows {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, cache: Mutex::default() }
    }

    /// Keeps the input of a claimed item if `disposition` makes it wait for steps.
    pub(super) fn insert(&self, item: &ClaimedWorkItem, mut input: Input, disposition: &Disposition) {
        let Disposition::Wait { messages, reads, changes } = disposition else { return };
        let Some(update) = changes.journal.as_ref().filter(|_| !messages.is_empty()) else { return };
        if let (Some(recorded), RecordedReads::Retained(readings)) = (&changes.input, reads) {
            (input.journal.input, input.journal.readings) = (Some(recorded.clone()), readings.clone());
        }
        input.journal.apply(update.clone());
        // A resumed flow sees the recorded state.
        input.state = None;
        let bytes = input.body_bytes() + update.bytes + metadata_bytes(&input);
        if bytes > self.bytes_max {
            return;
        }
        let mut cache = self.cache.lock();
        cache.remove(item.id);
        let ticket = cache.queue.insert(item.tenant.clone(), bytes, item.id);
        cache.entries.insert(item.id, Entry { epoch: item.epoch, ticket, input });
        while cache.queue.total() > self.bytes_max
            && let Some(evicted) = cache.queue.evict()
        {
            cache.entries.remove(&evicted);
        }
    }

    /// Returns the size of the item's bodies if it has an entry.
    pub(super) fn body_bytes(&self, item: &ClaimedWorkItem) -> Option<u64> {
        if item.journal_bytes == 0 {
            return None;
        }
        self.cache.lock().entries.get(&item.id).map(|entry| entry.input.body_bytes())
    }

    /// Removes the item's entry, and returns it if it is from the previous claim. The caller must add the outcomes.
    pub(super) fn take(&self, item: &ClaimedWorkItem) -> Option<Input> {
        let entry = self.cache.lock().remove(item.id)?;
        (entry.epoch + 1 == item.epoch).then_some(entry.input)
    }
}

/// Estimates the memory that the sizes of the bodies and the journal leave out.
fn metadata_bytes(Input { event, journal, .. }: &Input) -> u64 {
    let header = |header: &Header| size_of::<Header>() + header.name.len() + header.value.len();
    let step = |step: &Step| {
        let headers = step.request.headers.len() + step.response().map_or(0, |response| response.headers.len());
        size_of::<Step>() + OVERHEAD_BYTES + headers * size_of::<Header>()
    };
    let readings = journal.readings.iter().map(|reading| size_of::<Reading>() + reading.key.len());
    let state = journal.input.iter().flat_map(|input| &input.state).map(|state| state.len());
    let settings = journal.input.iter().filter_map(|input| input.settings.as_deref()).flatten();
    let recorded = settings.map(|(name, value)| name.len() + value.len()).chain(state).chain(readings);
    let parts: usize = event.headers.iter().map(header).chain(journal.steps.iter().map(step)).chain(recorded).sum();
    (size_of::<Entry>() + OVERHEAD_BYTES + parts) as u64
}
