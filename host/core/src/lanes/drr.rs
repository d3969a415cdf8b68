//! Hierarchical deficit round robin (DRR): shares service in proportion to weights, regardless of item sizes.
//!
//! Keys form a tree of any depth, whose leaves have the work. The active children of each node form a ring. A *visit*
//! adds `weight * quantum` to a key's deficit and lasts while the deficit covers the cost of the next item. An item is
//! served once every key on its path can afford it, so a group's share does not depend on its number of children.
//!
//! ```
//! use forebay_core::lanes::{Drr, DrrOptions, DrrStart};
//!
//! let mut drr = Drr::new(DrrOptions { quantum: 1, cost_max: 1 }, DrrStart::Fresh);
//! drr.insert(&[("acme", 2), ("orders", 1)]);
//! drr.insert(&[("globex", 1), ("invoices", 1)]);
//! drr.activate("orders");
//! drr.activate("invoices");
//! for expected in ["orders", "orders", "invoices"] {
//!     assert_eq!(drr.select(|_| 1), Some(expected));
//!     drr.debit(expected, 1);
//! }
//! ```
//!
//! A caller that learns costs only afterwards selects with a cost of 1 and debits the real cost. A caller that must
//! bound its work serves one item at a time under a [`Turn`], with [`Drr::next`], [`Drr::offer`] and [`Drr::serve`].
//!
//! Invariants:
//! - A key that leaves its ring forfeits its credit but keeps its debt. The ring of its children is unaffected.
//! - Between visits, a deficit is less than `cost_max`. A large item is simply served after enough visits.
//! - A key with quantum `Q` and maximum cost `L` that stays active for `m` visits receives `m Q ± (L - 1)` of service,
//!   excluding the first pass.
//! - Serving an item is amortized O(depth). Rings are doubly linked lists over a slab.

use std::collections::HashMap;
use std::hash::Hash;

use super::turn::{MESSAGE_COST_MAX, MESSAGE_COST_MIN, Offer, Turn, TurnLimits};

/// Maximum weight of a key.
pub const WEIGHT_MAX: u32 = 1_000;

/// DRR parameters for messages.
///
/// The quantum equals the minimum cost. This keeps visits smaller than a lane's in-flight limit, so weights take effect
/// even at low concurrency.
pub const MESSAGE_DRR_OPTIONS: DrrOptions = DrrOptions { quantum: MESSAGE_COST_MIN, cost_max: MESSAGE_COST_MAX };

/// Slot of the parent of all top-level keys.
const ROOT: usize = 0;

/// Parameters of a [`Drr`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrrOptions {
    /// Credit per visit for a key of weight 1.
    pub quantum: u64,
    /// The largest cost that may be offered.
    pub cost_max: u64,
}

/// Start mode of a [`Drr`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrrStart {
    /// Start regular scheduling immediately.
    Fresh,
    /// Each ring first serves one item per key, whatever its cost. A restart loses the deficits, so a key that had been
    /// saving credit for a large item would otherwise have to save it again.
    FirstPass,
}

/// A deficit round robin scheduler over a tree of keys. Methods panic if given a key that is not registered.
#[derive(Debug)]
pub struct Drr<K> {
    options: DrrOptions,
    start: DrrStart,
    slots: HashMap<K, usize>,
    /// The key of slot `n` is at index `n - 1`, because the root has none.
    keys: Vec<K>,
    nodes: Vec<Node>,
    /// Slots of removed keys.
    free: Vec<usize>,
    /// Slot of the leaf last returned by `next`.
    current: usize,
    #[cfg(test)]
    skipped_rounds: i64,
}

#[derive(Debug, Default)]
struct Node {
    parent: usize,
    weight: u32,
    /// Credit added by the last visit. Zero until the first regular visit.
    last_grant: i64,
    /// Unspent credit. Negative values are debt.
    deficit: i64,
    /// Credit that was missing at the end of the last visit.
    shortfall: u64,
    has_work: bool,
    /// See [`Drr::set_parked`].
    is_parked: bool,
    /// Whether the key has ever been served, which ends its part in the [first pass](DrrStart::FirstPass).
    was_served: bool,
    /// Neighbours in the parent's ring, or `None` while inactive. A sole member links to itself.
    links: Option<Links>,
    children: Ring,
    /// Number of children, active or not.
    child_count: usize,
}

#[derive(Debug, Clone, Copy)]
struct Links {
    previous: usize,
    next: usize,
}

/// The active children of a node, as a circular list.
#[derive(Debug, Default)]
struct Ring {
    len: usize,
    /// Slot of the member that is being visited, or is next.
    cursor: usize,
    /// Whether the visit has started and its credit has been granted.
    is_visiting: bool,
    is_first_pass: bool,
    /// Visits that ended since the last service or membership change.
    empty_visits: usize,
}

impl<K: Copy + Eq + Hash> Drr<K> {
    /// Creates an empty scheduler. Panics if `quantum` or `cost_max` is zero.
    pub fn new(options: DrrOptions, start: DrrStart) -> Self {
        assert!(options.quantum > 0 && options.cost_max > 0, "quantum and cost_max must be positive");
        Self {
            options,
            start,
            slots: HashMap::new(),
            keys: Vec::new(),
            nodes: vec![Node::new(ROOT, start)],
            free: Vec::new(),
            current: ROOT,
            #[cfg(test)]
            skipped_rounds: 0,
        }
    }

    /// Registers a path of `(key, weight)` pairs, top level first. Known keys only have their weights updated.
    ///
    /// # Panics
    ///
    /// Panics if a key already has a different parent.
    pub fn insert(&mut self, path: &[(K, u32)]) {
        let mut parent = ROOT;
        for &(key, weight) in path {
            let slot = self.slots.get(&key).copied().unwrap_or_else(|| self.allocate(key, parent));
            assert_eq!(self.nodes[slot].parent, parent, "key belongs to another group");
            self.set_weight(key, weight);
            parent = slot;
        }
    }

    fn allocate(&mut self, key: K, parent: usize) -> usize {
        let slot = self.free.pop().unwrap_or(self.nodes.len());
        let node = Node::new(parent, self.start);
        if slot == self.nodes.len() {
            self.keys.push(key);
            self.nodes.push(node);
        } else {
            self.keys[slot - 1] = key;
            self.nodes[slot] = node;
        }
        self.nodes[parent].child_count += 1;
        self.slots.insert(key, slot);
        slot
    }

    /// Removes a leaf, and each ancestor that has no children left.
    pub fn remove(&mut self, leaf: K) {
        self.deactivate(leaf);
        let mut slot = self.slots[&leaf];
        while slot != ROOT && self.nodes[slot].child_count == 0 {
            self.slots.remove(&self.keys[slot - 1]);
            self.free.push(slot);
            slot = self.nodes[slot].parent;
            self.nodes[slot].child_count -= 1;
        }
    }

    /// Returns `true` if the key is registered.
    pub fn contains(&self, key: K) -> bool {
        self.slots.contains_key(&key)
    }

    /// Returns `true` if no key is registered.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Sets a key's weight from its next visit on. A weight of 0 pauses the key. Panics above [`WEIGHT_MAX`].
    pub fn set_weight(&mut self, key: K, weight: u32) {
        assert!(weight <= WEIGHT_MAX, "weight must not exceed {WEIGHT_MAX}");
        self.update(key, |node| node.weight = weight);
    }

    /// Marks a leaf as having work, which adds it to the back of its ring. Idempotent.
    pub fn activate(&mut self, leaf: K) {
        self.update(leaf, |node| node.has_work = true);
    }

    /// Marks a leaf as empty or blocked. Idempotent.
    pub fn deactivate(&mut self, leaf: K) {
        self.update(leaf, |node| node.has_work = false);
    }

    /// Stops or resumes service of a whole subtree, which later continues where it stopped.
    pub fn set_parked(&mut self, key: K, is_parked: bool) {
        self.update(key, |node| node.is_parked = is_parked);
    }

    /// Returns `true` if no leaf can be served.
    pub fn is_idle(&self) -> bool {
        self.nodes[ROOT].children.len == 0
    }

    /// Returns the number of active children of a key, even if it is parked.
    pub fn active_children(&self, key: K) -> usize {
        self.nodes[self.slots[&key]].children.len
    }

    /// Returns a key's unspent credit, which is negative if the key is in debt.
    pub fn deficit(&self, key: K) -> i64 {
        self.nodes[self.slots[&key]].deficit
    }

    /// Rotates every ring by `random`, so that restarts do not always favour the same key. O(keys).
    pub fn randomize_cursor(&mut self, random: u64) {
        for parent in 0..self.nodes.len() {
            for _ in 0..random.checked_rem(self.nodes[parent].children.len as u64).unwrap_or(0) {
                self.advance(parent);
            }
        }
    }

    /// Returns the next leaf that can afford its `cost`. The result stays the same until [`Drr::debit`] is called.
    pub fn select(&mut self, cost: impl Fn(K) -> u64) -> Option<K> {
        loop {
            let mut turn = TurnLimits { items_max: 1, cost_max: u64::MAX, visits_max: u32::MAX }.begin();
            let leaf = self.next(&mut turn)?;
            if self.offer(&mut turn, cost(leaf)) == Offer::Accepted {
                return Some(leaf);
            }
        }
    }

    /// Charges a key and its ancestors, which may put them in debt. A negative `cost` is a refund.
    pub fn debit(&mut self, key: K, cost: i64) {
        self.debit_slot(self.slots[&key], cost);
    }

    /// Returns the leaf that is being visited, or `None` if the scheduler is idle or the turn is over.
    pub fn next(&mut self, turn: &mut Turn) -> Option<K> {
        if self.is_idle() || turn.is_over() {
            return None;
        }
        let mut slot = ROOT;
        // Descend along the cursors of the rings to a leaf, and begin a visit at each level that has none.
        while let Ring { len: 1.., cursor, is_visiting, .. } = self.nodes[slot].children {
            if !is_visiting {
                if !turn.begin_visit() {
                    return None;
                }
                let was_served = self.nodes[cursor].was_served;
                let ring = &mut self.nodes[slot].children;
                ring.is_visiting = true;
                // The first pass ends when the ring comes to a key that has been served. Until then items are free, so
                // no credit is granted.
                ring.is_first_pass &= !was_served;
                if !ring.is_first_pass {
                    self.nodes[cursor].grant(self.options);
                }
            }
            slot = cursor;
        }
        self.current = slot;
        Some(self.keys[slot - 1])
    }

    /// Checks whether the leaf returned by [`Drr::next`] may be served at `cost`, and ends a visit or the turn if not.
    ///
    /// An accepted offer costs nothing until [`Drr::serve`] is called.
    ///
    /// # Panics
    ///
    /// Panics if the leaf's visit has ended, or if `cost` is 0 or exceeds the scheduler's or the turn's `cost_max`.
    pub fn offer(&mut self, turn: &mut Turn, cost: u64) -> Offer {
        assert!(cost > 0 && cost <= self.options.cost_max, "cost must be in 1..={}", self.options.cost_max);
        let mut slot = self.current;
        while slot != ROOT {
            let Node { parent, deficit, .. } = self.nodes[slot];
            assert!(self.nodes[parent].children.is_visiting, "a visit should be in progress");
            if deficit < cost.cast_signed() && !self.is_in_first_pass(slot) {
                self.nodes[slot].shortfall = deficit.abs_diff(cost.cast_signed());
                self.end_visit(parent);
                return Offer::VisitOver;
            }
            slot = parent;
        }
        if turn.check_budget(cost) { Offer::Accepted } else { Offer::TurnOver }
    }

    /// Charges an accepted offer to the turn and to every level.
    pub fn serve(&mut self, turn: &mut Turn, cost: u64) {
        turn.spend(cost);
        self.debit_slot(self.current, cost.cast_signed());
    }

    fn debit_slot(&mut self, mut slot: usize, cost: i64) {
        while slot != ROOT {
            let cost = if self.is_in_first_pass(slot) { 0 } else { cost };
            let node = &mut self.nodes[slot];
            node.deficit = node.deficit.saturating_sub(cost);
            node.was_served = true;
            slot = node.parent;
            self.nodes[slot].children.empty_visits = 0;
        }
    }

    fn is_in_first_pass(&self, slot: usize) -> bool {
        let node = &self.nodes[slot];
        !node.was_served && self.nodes[node.parent].children.is_first_pass
    }

    fn end_visit(&mut self, parent: usize) {
        self.advance(parent);
        let ring = &mut self.nodes[parent].children;
        ring.empty_visits += 1;
        if ring.empty_visits >= ring.len && !ring.is_first_pass {
            ring.empty_visits = 0;
            self.skip_rounds(parent);
        }
    }

    /// After an empty round, grants the credit of all following rounds that would also serve nothing.
    ///
    /// This avoids spinning when costs are much larger than the quantum, and does not change the service order.
    fn skip_rounds(&mut self, parent: usize) {
        let Ring { len, cursor: mut slot, .. } = self.nodes[parent].children;
        let mut rounds = i64::MAX;
        for _ in 0..len {
            let node = &self.nodes[slot];
            if node.last_grant != node.quantum(self.options) {
                // A weight change must be applied by a regular visit.
                return;
            }
            // This is the number of further grants after which the key still cannot afford its item.
            rounds = rounds.min(i64::try_from(node.shortfall - 1).unwrap_or(i64::MAX) / node.last_grant);
            slot = self.links(slot).next;
        }
        for _ in 0..len {
            let node = &mut self.nodes[slot];
            node.deficit += node.last_grant * rounds;
            slot = self.links(slot).next;
        }
        #[cfg(test)]
        {
            self.skipped_rounds += rounds;
        }
    }

    fn advance(&mut self, parent: usize) {
        let next = self.links(self.nodes[parent].children.cursor).next;
        let ring = &mut self.nodes[parent].children;
        (ring.cursor, ring.is_visiting) = (next, false);
    }

    /// Changes a node, then links or unlinks it and its ancestors to match.
    fn update(&mut self, key: K, change: impl FnOnce(&mut Node)) {
        let mut slot = self.slots[&key];
        change(&mut self.nodes[slot]);
        while slot != ROOT {
            let node = &self.nodes[slot];
            let parent = node.parent;
            let is_active = (node.has_work || node.children.len > 0) && !node.is_parked && node.weight > 0;
            match (is_active, node.links) {
                (true, None) => self.link(parent, slot),
                (false, Some(links)) => self.unlink(parent, slot, links),
                (true, Some(_)) | (false, None) => return,
            }
            self.nodes[parent].children.empty_visits = 0;
            slot = parent;
        }
    }

    /// Adds a node to the back of its ring, just before the cursor.
    fn link(&mut self, parent: usize, slot: usize) {
        let ring = &mut self.nodes[parent].children;
        ring.len += 1;
        if ring.len == 1 {
            ring.cursor = slot;
        }
        let next = ring.cursor;
        let previous = self.nodes[next].links.map_or(slot, |links| links.previous);
        self.nodes[slot].links = Some(Links { previous, next });
        self.links(previous).next = slot;
        self.links(next).previous = slot;
    }

    fn unlink(&mut self, parent: usize, slot: usize, Links { previous, next }: Links) {
        if self.nodes[parent].children.cursor == slot {
            self.advance(parent);
        }
        self.nodes[parent].children.len -= 1;
        self.links(previous).next = next;
        self.links(next).previous = previous;
        let node = &mut self.nodes[slot];
        node.links = None;
        node.deficit = node.deficit.min(0);
    }

    fn links(&mut self, slot: usize) -> &mut Links {
        self.nodes[slot].links.as_mut().expect("rings link active nodes only")
    }
}

impl Node {
    fn new(parent: usize, start: DrrStart) -> Self {
        let children = Ring { is_first_pass: start == DrrStart::FirstPass, ..Ring::default() };
        Self { parent, children, ..Self::default() }
    }

    fn quantum(&self, options: DrrOptions) -> i64 {
        i64::from(self.weight) * options.quantum.cast_signed()
    }

    /// Adds the credit for one visit.
    fn grant(&mut self, options: DrrOptions) {
        let grant = self.quantum(options);
        if self.last_grant != grant {
            self.last_grant = grant;
            // After a weight change, cap the carried-over credit at one visit under the new weight.
            self.deficit = self.deficit.min(grant);
        }
        // Refunds can leave more credit than any item costs. Carrying that over would allow a burst.
        self.deficit = self.deficit.min(options.cost_max.cast_signed() - 1) + grant;
    }
}

#[cfg(test)]
pub(super) mod oracle;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod three_level_tests;
#[cfg(test)]
mod two_level_tests;
