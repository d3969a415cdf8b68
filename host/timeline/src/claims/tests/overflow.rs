//! Tests for tenants with more ordering keys than lanes.
//!
//! Each ordering key gets its own lane (queue of messages) up to a limit. Further keys share an *overflow* lane, in
//! which each must still be independent and in order.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

fn harness() -> Harness {
    let limits = LaneLimits::exact(1_000, 1 << 20);
    Harness::with_destinations([Destination { ordering: Ordering::Exact, limits, ..destination("sink") }], 1_024)
}

fn keyed(tenant: &str, key: u64, number: u64, eligible_at: Timestamp) -> MessageEntry {
    MessageEntry {
        id: MessageId::from_bytes(u128::from(number).to_be_bytes()),
        tenant: tenant.parse().unwrap(),
        ordering_key: Some(format!("key-{key}")),
        eligible_at,
        ..row(0, number, 1, MessageState::Scheduled)
    }
}

#[test]
fn keys_that_are_not_due_delay_no_others_and_take_bounded_memory() {
    let mut harness = harness();
    for (tenant, keys) in [("hostile", 0..17_000), ("neighbour", 17_000..22_000)] {
        harness.apply(&Vec::from_iter(keys.map(|key| keyed(tenant, key, 1 + key, NOW + DAY))));
    }
    for (tenant, keys) in [("hostile", 30_000..30_100), ("neighbour", 31_000..31_100), ("third", 32_000..32_100)] {
        harness.apply(&Vec::from_iter(keys.map(|key| keyed(tenant, key, key, NOW))));
        assert_eq!(harness.claim().len(), 100, "{tenant}");
    }
    let lanes = |tenant| harness.index.lanes().iter().filter(|lane| lane.name.tenant.as_str() == tenant).count();
    assert_eq!(["hostile", "neighbour", "third"].map(lanes), [12_288 + 1, 4_096 + 1, 100]);
    assert_eq!(harness.index.lanes().iter().map(|lane| lane.pending()).sum::<u64>(), 22_000);
}

impl Harness {
    /// Reopens the index as a new owner, who finds that none of the outstanding claims was admitted.
    fn restart(self, epoch: u64, rows: &[MessageEntry]) -> Self {
        let Harness { _dir: dir, index, .. } = self;
        drop(index);
        let (owner, feed) = (Owner { shard: ShardId(0), epoch }, FeedBounds { trimmed: 0, end: 0 });
        let index = Index::open(&dir.path().join("shard"), &MemoryBudget::new(1 << 20), owner, feed).unwrap();
        let mut next = Harness { index, schedule: Schedule::new(TenantDirectory::default()), ..harness() };
        next._dir = dir;
        let numbers = next.index.lane_numbers();
        numbers.iter().for_each(|lane| next.schedule.register(*lane, &next.index.lane(*lane).name, &next.destinations));
        next.claims.inherit(&mut next.index, &mut next.schedule).unwrap();
        let (keys, mut batch) = (next.claims.next_unresolved(usize::MAX), next.index.begin());
        next.claims.resolve(&mut batch, &mut next.schedule, &keys, rows);
        numbers.into_iter().for_each(|lane| batch.mark_dirty(lane));
        next.schedule.refresh(&mut batch, NOW).unwrap();
        batch.commit().unwrap();
        next
    }
}

/// However many keys there are, the messages of each `exact` key are sent in order.
#[test]
fn each_key_is_independent_and_in_order_across_restarts() {
    check_random_histories(2);
}

/// After any history, exactly the due first messages of the keys without a claim are claimed.
fn check_random_histories(seeds: u64) {
    for seed in 0..seeds {
        let (mut harness, mut rng) = (harness(), SmallRng::seed_from_u64(seed));
        let (mut live, mut claimed) = (BTreeMap::<MessageId, MessageEntry>::new(), Vec::<MessageEntry>::new());
        let (mut seq, mut epoch, mut now) = (0, 1, NOW);
        for step in 0..400 {
            harness.index.set_key_lanes_max(4);
            now = now + Duration::from_millis(10);
            let soon = now + Duration::from_millis(rng.random_range(0..3) * 100);
            match rng.random_range(0..40) {
                0..8 if step < 300 => {
                    // A rebuild can deliver the rows of a key in any order.
                    let rows = Vec::from_iter((0..rng.random_range(1..6)).map(|_| {
                        seq += 1;
                        let position = seq * 10 - rng.random_range(0..10) * (seq - 1).min(5);
                        MessageEntry { position, ..keyed("acme", rng.random_range(0..10), seq, soon) }
                    }));
                    harness.apply(&rows);
                    live.extend(rows.into_iter().map(|row| (row.id, row)));
                }
                8..12 => {
                    let rows = live.values_mut().filter(|_| rng.random_bool(0.2)).enumerate().map(|(index, row)| {
                        seq += 1;
                        let state = [MessageState::Cancelled, MessageState::Scheduled][index % 2];
                        (row.seq, row.position, row.generation, row.state) = (seq, seq * 10, row.generation + 1, state);
                        row.clone()
                    });
                    harness.apply(&Vec::from_iter(rows));
                    live.retain(|_, row| row.state != MessageState::Cancelled);
                }
                12 => {
                    epoch += 1;
                    harness = harness.restart(epoch, &Vec::from_iter(live.values().cloned()));
                    claimed.clear();
                }
                13 => _ = harness.index.vacate(LaneNumber(0), 100, |lane| harness.schedule.is_idle_lane(lane)).unwrap(),
                _ if !claimed.is_empty() => {
                    let MessageEntry { id, generation, .. } = claimed.swap_remove(rng.random_range(0..claimed.len()));
                    let is_published = rng.random_bool(0.7);
                    harness.settle_id(id, generation, if is_published { PUBLISHED } else { retry_at(soon) });
                    match live.get_mut(&id).filter(|row| row.generation == generation) {
                        Some(_) if is_published => _ = live.remove(&id),
                        Some(row) => row.eligible_at = soon,
                        None => {}
                    }
                }
                _ => {}
            }
            let mut rows = Vec::from_iter(live.values());
            rows.sort_by_key(|row| (&row.ordering_key, row.position, row.id));
            rows.dedup_by_key(|row| row.ordering_key.clone());
            rows.retain(|row| {
                row.eligible_at <= now && claimed.iter().all(|other| other.ordering_key != row.ordering_key)
            });
            rows.sort_by_key(|row| row.id);
            let mut actual = harness.claim_at(now);
            actual.sort();
            assert_eq!(actual, Vec::from_iter(rows.iter().map(|row| (row.id, row.generation))), "{seed} at {step}");
            claimed.extend(rows.into_iter().cloned());
            let in_flight = claimed.iter().filter(|row| live.get(&row.id).is_some_and(|live| live.seq == row.seq));
            let pending = harness.index.lanes().iter().map(|lane| lane.pending()).sum::<u64>();
            assert_eq!(pending, (live.len() - in_flight.count()) as u64);
        }
        assert!(harness.index.lanes().iter().any(|lane| lane.name.to_string() == "acme/sink#*"));
    }
}

mod extended {
    use super::*;

    #[test]
    fn each_key_is_independent_and_in_order_with_more_seeds() {
        check_random_histories(6);
    }
}
