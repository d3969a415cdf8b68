//! Catalog of the generations loaded on this host.
//!
//! The map is copy-on-write: readers take a snapshot and never wait for a generation to load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClasses;
use parking_lot::RwLock;

use super::flow::Flow;

type FlowMap = BTreeMap<(PackName, GenerationNumber), Arc<dyn Flow>>;

/// The loaded generations of all packs. Clones share state.
#[derive(Clone, Default)]
pub struct Generations {
    loaded: Arc<RwLock<Arc<FlowMap>>>,
}

impl Generations {
    /// Makes a generation executable.
    pub fn insert(&self, pack: PackName, number: GenerationNumber, flow: Arc<dyn Flow>) {
        let mut current = self.loaded.write();
        let mut next = FlowMap::clone(&current);
        next.insert((pack, number), flow);
        *current = Arc::new(next);
    }

    /// Unloads a generation. Running executions keep their reference until they finish.
    pub fn remove(&self, pack: &PackName, number: GenerationNumber) {
        let mut current = self.loaded.write();
        let mut next = FlowMap::clone(&current);
        next.remove(&(pack.clone(), number));
        *current = Arc::new(next);
    }

    /// Returns all loaded generations.
    pub fn all(&self) -> Vec<(PackName, GenerationNumber)> {
        self.snapshot().keys().cloned().collect()
    }

    /// Returns the packs with at least one loaded generation.
    pub fn packs(&self) -> BTreeSet<PackName> {
        self.snapshot().keys().map(|(pack, _)| pack.clone()).collect()
    }

    /// Returns a generation's flow, or `None` if it is not loaded.
    pub fn get(&self, pack: &PackName, number: GenerationNumber) -> Option<Arc<dyn Flow>> {
        self.snapshot().get(&(pack.clone(), number)).cloned()
    }

    /// Returns the loaded generations of a pack, oldest first.
    pub fn numbers(&self, pack: &PackName) -> Vec<GenerationNumber> {
        let range = (pack.clone(), GenerationNumber(0))..=(pack.clone(), GenerationNumber(u32::MAX));
        self.snapshot().range(range).map(|((_, number), _)| *number).collect()
    }

    /// Returns the union of the queue classes that a pack's loaded generations admit.
    pub fn queue_classes(&self, pack: &PackName) -> QueueClasses {
        let range = (pack.clone(), GenerationNumber(0))..=(pack.clone(), GenerationNumber(u32::MAX));
        let loaded = self.snapshot();
        let classes = loaded.range(range).map(|(_, flow)| flow.manifest().queue_classes());
        classes.fold(QueueClasses::NONE, QueueClasses::union)
    }

    fn snapshot(&self) -> Arc<FlowMap> {
        Arc::clone(&self.loaded.read())
    }
}
