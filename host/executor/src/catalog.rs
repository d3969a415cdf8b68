//! The generations whose code is loaded on this host.
//!
//! The supervisor, which keeps a host in line with the installed packs, adds and removes them. Executors look up a
//! run's code here, and schedulers take from the queue only the runs of generations that are present.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClasses;
use parking_lot::RwLock;

use super::flow::Flow;

type FlowMap = BTreeMap<(PackName, GenerationNumber), Entry>;

struct Entry {
    flow: Arc<dyn Flow>,
    /// Whether a run has needed it since [`Generations::take_used`].
    is_used: AtomicBool,
}

/// The loaded generations of all packs. Clones share state.
#[derive(Clone, Default)]
pub struct Generations {
    loaded: Arc<RwLock<FlowMap>>,
}

impl Generations {
    /// Makes a generation executable.
    pub fn insert(&self, pack: PackName, number: GenerationNumber, flow: Arc<dyn Flow>) {
        self.loaded.write().insert((pack, number), Entry { flow, is_used: AtomicBool::new(false) });
    }

    /// Unloads a generation. Running executions keep their reference until they finish.
    pub fn remove(&self, pack: &PackName, number: GenerationNumber) {
        let flow = self.loaded.write().remove(&(pack.clone(), number));
        // Freeing compiled code is slow, so it must not happen under the lock.
        drop(flow);
    }

    /// Returns all loaded generations.
    pub fn all(&self) -> Vec<(PackName, GenerationNumber)> {
        self.loaded.read().keys().cloned().collect()
    }

    /// Returns the packs with at least one loaded generation.
    pub fn packs(&self) -> BTreeSet<PackName> {
        self.loaded.read().keys().map(|(pack, _)| pack.clone()).collect()
    }

    /// Returns a generation's flow for a run, or `None` if it is not loaded.
    pub fn get(&self, pack: &PackName, number: GenerationNumber) -> Option<Arc<dyn Flow>> {
        let loaded = self.loaded.read();
        let entry = loaded.get(&(pack.clone(), number))?;
        entry.is_used.store(true, Ordering::Relaxed);
        Some(Arc::clone(&entry.flow))
    }

    /// Returns `true` if a generation is loaded. Unlike [`Self::get`], this does not count as a use.
    pub fn contains(&self, pack: &PackName, number: GenerationNumber) -> bool {
        self.loaded.read().contains_key(&(pack.clone(), number))
    }

    /// Returns the generations that runs have needed since the previous call.
    ///
    /// The supervisor keeps these loaded, and may unload others to free their memory.
    pub fn take_used(&self) -> Vec<(PackName, GenerationNumber)> {
        let loaded = self.loaded.read();
        let used = loaded.iter().filter(|(_, entry)| entry.is_used.swap(false, Ordering::Relaxed));
        used.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the loaded generations of a pack, oldest first.
    pub fn numbers(&self, pack: &PackName) -> Vec<GenerationNumber> {
        let range = (pack.clone(), GenerationNumber(0))..=(pack.clone(), GenerationNumber(u32::MAX));
        self.loaded.read().range(range).map(|((_, number), _)| *number).collect()
    }

    /// Returns the queue classes, or priorities, that the runs of any of a pack's loaded generations can have. The
    /// pack's executors are divided between these.
    pub fn queue_classes(&self, pack: &PackName) -> QueueClasses {
        let range = (pack.clone(), GenerationNumber(0))..=(pack.clone(), GenerationNumber(u32::MAX));
        let loaded = self.loaded.read();
        let classes = loaded.range(range).map(|(_, entry)| entry.flow.manifest().queue_classes());
        classes.fold(QueueClasses::NONE, QueueClasses::union)
    }
}
