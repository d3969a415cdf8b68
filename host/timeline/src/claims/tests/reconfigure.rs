//! Tests for incremental destination updates and ordering conflicts.

use forebay_core::model::message::MessageState::Scheduled;

use super::*;
use crate::schedule::PendingChanges;

const KEYS: u64 = 2_500;
const UPDATES_MAX: usize = 1_000;

fn keyed(destination: &str, number: u64) -> MessageEntry {
    let mut id = [0; 16];
    id[8..].copy_from_slice(&number.to_be_bytes());
    let (id, destination) = (MessageId::from_bytes(id), destination.parse().unwrap());
    MessageEntry { id, destination, ordering_key: Some(format!("key-{number}")), ..row(0, number, 1, Scheduled) }
}

fn ordered(name: &str, ordering: Ordering) -> Destination {
    Destination { ordering, ..destination(name) }
}

impl Harness {
    /// Applies `updated` in batches and returns the number of updates in each.
    fn reconfigure(&mut self, updated: Destinations) -> Vec<usize> {
        let mut changes = PendingChanges::default();
        self.queue_changes(&mut changes, updated);
        let mut turns = Vec::new();
        while !changes.is_empty() {
            turns.push(self.apply_changes(&mut changes));
        }
        turns
    }

    fn queue_changes(&mut self, changes: &mut PendingChanges, updated: Destinations) {
        self.schedule.queue_changes(changes, &self.destinations, &updated);
        self.destinations = updated;
    }

    fn apply_changes(&mut self, changes: &mut PendingChanges) -> usize {
        let mut batch = self.index.begin();
        let updates = self.schedule.apply_changes(&mut batch, changes, &self.destinations, UPDATES_MAX, NOW);
        self.schedule.refresh(&mut batch, NOW).unwrap();
        batch.commit().unwrap();
        updates
    }

    fn with_orderings<const COUNT: usize>(&self, orderings: [(&str, Ordering); COUNT]) -> Destinations {
        let mut updated = self.destinations.clone();
        orderings.into_iter().for_each(|(name, ordering)| updated.insert(ordered(name, ordering)));
        updated
    }

    fn has_ordering_conflict(&self, updated: &Destinations) -> bool {
        let has_ordering_conflict = self.schedule.has_ordering_conflict(&self.index, updated);
        assert_eq!(
            has_ordering_conflict,
            self.index.has_ordering_conflict(updated).unwrap(),
            "schedule and index should agree"
        );
        has_ordering_conflict
    }
}

#[test]
fn changes_reach_affected_lanes_in_batches() {
    let mut harness = Harness::with_destinations([ordered("ordered", Ordering::Exact), destination("plain")], 16);
    let rows: Vec<MessageEntry> = (0..KEYS).map(|number| keyed("ordered", 1 + number)).collect();
    harness.apply(&rows);
    harness.apply(&[MessageEntry { destination: "plain".parse().unwrap(), ..keyed("plain", 9_000) }]);
    let mut updated = harness.destinations.clone();
    updated.get_mut(&"plain".parse().unwrap()).unwrap().weight = 7;
    assert_eq!(harness.reconfigure(updated), [2], "one endpoint and one lane");
    let mut updated = harness.destinations.clone();
    updated.get_mut(&"ordered".parse().unwrap()).unwrap().limits.messages = 0;
    let updates = harness.reconfigure(updated.clone());
    assert!(updates.iter().all(|updates| *updates <= UPDATES_MAX), "{updates:?}");
    assert_eq!(updates.iter().sum::<usize>() as u64, 1 + KEYS);
    let plain = keyed("plain", 9_000).id;
    // Discovery is batched too.
    let claimed: Vec<_> = (0..=KEYS / 256).flat_map(|_| harness.claim()).collect();
    assert_eq!(claimed, [(plain, 1)], "the other destination has a limit of zero");
    harness.settle_id(plain, 1, PUBLISHED);
    // A change that arrives while another is being applied must not be lost.
    let mut changes = PendingChanges::default();
    harness.queue_changes(&mut changes, Destinations::default());
    assert_eq!(harness.apply_changes(&mut changes), UPDATES_MAX);
    updated.get_mut(&"ordered".parse().unwrap()).unwrap().limits.messages = 1;
    harness.queue_changes(&mut changes, updated);
    while !changes.is_empty() {
        harness.apply_changes(&mut changes);
    }
    assert_eq!(harness.claim().len(), 12, "one claim per key, up to the tenant's share of the claim limit");
}

#[test]
fn ordering_change_conflicts_only_with_indexed_messages() {
    let mut harness = Harness::with_destinations([ordered("ordered", Ordering::Exact), destination("plain")], 16);
    harness.apply(&[keyed("ordered", 1)]);
    // Destinations without lanes never conflict.
    assert!(
        !harness.has_ordering_conflict(&harness.with_orderings([("new", Ordering::Exact), ("plain", Ordering::Exact)]))
    );
    // Queued and in-flight messages conflict.
    let hashed = harness.with_orderings([("ordered", Ordering::Hashed { domains: 8 })]);
    assert!(harness.has_ordering_conflict(&hashed));
    assert_eq!(harness.claim().len(), 1);
    assert!(harness.has_ordering_conflict(&hashed), "an in-flight message may be requeued");
    harness.settle_id(keyed("ordered", 1).id, 1, PUBLISHED);
    assert!(!harness.has_ordering_conflict(&hashed));
    // The next enqueue records the new ordering mode.
    harness.reconfigure(hashed);
    harness.apply(&[keyed("ordered", 2)]);
    assert!(!harness.has_ordering_conflict(&harness.destinations));
    assert!(
        harness.has_ordering_conflict(&harness.with_orderings([("ordered", Ordering::Hashed { domains: 9 })])),
        "the domain count is part of the mode"
    );
    assert!(harness.has_ordering_conflict(&harness.with_orderings([("ordered", Ordering::Exact)])));
    // An unordered destination conflicts even when empty, because lanes do not track expiring entries.
    harness.apply(&[keyed("plain", 3)]);
    assert_eq!(harness.claim().len(), 2);
    for number in [2, 3] {
        harness.settle_id(keyed("ordered", number).id, 1, PUBLISHED);
    }
    assert!(harness.has_ordering_conflict(&harness.with_orderings([("plain", Ordering::Exact)])));
    let Harness { _dir: dir, index, destinations, .. } = harness;
    drop(index);
    let owner = Owner { shard: ShardId(0), epoch: 2 };
    let feed = FeedBounds { trimmed: 0, end: 100 };
    let index = Index::open(&dir.path().join("shard"), &MemoryBudget::new(1 << 20), owner, feed).unwrap();
    assert!(!index.has_ordering_conflict(&destinations).unwrap(), "ordering modes should be persisted");
    let mut updated = destinations.clone();
    updated.insert(ordered("plain", Ordering::Exact));
    assert!(index.has_ordering_conflict(&updated).unwrap());
}
