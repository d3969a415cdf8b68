//! Fairness bounds and behaviour of two-level DRR.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::lanes::drr::oracle::{
    GROUP, Ledger, Share, for_random_configurations, random_cost, random_options, random_shares, serve, serve_while,
    work_until,
};
use crate::lanes::turn::TurnLimits;

const OPTIONS: DrrOptions = DrrOptions { quantum: 64 << 10, cost_max: 1 << 20 };
const UNLIMITED: TurnLimits = TurnLimits { items_max: u32::MAX, cost_max: u64::MAX, visits_max: u32::MAX };

/// Shares of groups and their keys. Key IDs are consecutive across groups.
struct Hierarchy {
    groups: Vec<Share>,
    keys: Vec<Vec<Share>>,
}

impl Hierarchy {
    fn random(rng: &mut StdRng, options: DrrOptions) -> Self {
        let groups = rng.random_range(2..=5);
        let mut groups = random_shares(rng, options, groups);
        let keys: Vec<Vec<Share>> = (0..groups.len())
            .map(|_| {
                let keys = rng.random_range(1..=5);
                random_shares(rng, options, keys)
            })
            .collect();
        for (group, keys) in groups.iter_mut().zip(&keys) {
            group.cost_max = keys.iter().map(|key| key.cost_max).max().unwrap();
        }
        Self { groups, keys }
    }

    /// Returns `(group, index within group)` for each key ID.
    fn paths(&self) -> Vec<(usize, usize)> {
        (0..self.keys.len()).flat_map(|group| (0..self.keys[group].len()).map(move |key| (group, key))).collect()
    }

    fn backlogged(&self, options: DrrOptions, start: DrrStart) -> Drr<usize> {
        let mut drr = Drr::new(options, start);
        for (id, (group, key)) in self.paths().into_iter().enumerate() {
            drr.insert(&[(GROUP + group, self.groups[group].weight), (id, self.keys[group][key].weight)]);
            drr.activate(id);
        }
        drr
    }
}

/// Builds equally weighted groups of the given sizes. Also returns each key's group.
fn equal_weights(keys: &[usize]) -> (Drr<usize>, Vec<usize>) {
    let mut drr = Drr::new(OPTIONS, DrrStart::Fresh);
    let mut groups = Vec::new();
    for (group, keys) in keys.iter().enumerate() {
        for _ in 0..*keys {
            drr.insert(&[(GROUP + group, 1), (groups.len(), 1)]);
            drr.activate(groups.len());
            groups.push(group);
        }
    }
    (drr, groups)
}

/// Upper bound on the services needed to serve every key twice.
const WARMUP_MAX: usize = 2_000_000;
/// Number of services checked against the bounds.
const SERVICES: usize = 600;

/// Warms up until `keys` keys have been served twice, which ends any first pass. Returns the next [`SERVICES`]
/// services.
fn serve_after_warmup(
    drr: &mut Drr<usize>,
    limits: TurnLimits,
    keys: usize,
    head: impl FnMut(usize) -> u64,
    mut churn: impl FnMut(&mut Drr<usize>),
) -> Vec<(usize, u64)> {
    let mut counts = vec![0_u8; keys];
    let mut cold_keys = keys;
    let mut warmup = 0;
    let mut remaining = SERVICES;
    let mut served = serve_while(drr, limits, head, |drr, key| {
        churn(drr);
        if cold_keys == 0 {
            remaining -= 1;
            return remaining > 0;
        }
        warmup += 1;
        assert!(warmup < WARMUP_MAX, "a key starved during warm-up");
        counts[key] = counts[key].saturating_add(1);
        cold_keys -= usize::from(counts[key] == 2);
        true
    });
    served.split_off(served.len() - SERVICES)
}

// The bounds also hold while other keys join and leave at random.
#[test]
fn latency_stays_within_nested_bounds() {
    for_random_configurations(|rng| {
        let (options, limits) = random_options(rng);
        let hierarchy = Hierarchy::random(rng, options);
        let start = if rng.random() { DrrStart::Fresh } else { DrrStart::FirstPass };
        let mut drr = hierarchy.backlogged(options, start);
        drr.randomize_cursor(rng.random());
        let paths = hierarchy.paths();
        // At least one key stays backlogged. With a first pass all must, or the warm-up would not end.
        let steady = rng.random_range(0..paths.len());
        let keys = paths.len();
        let churn_probability = if start == DrrStart::Fresh { 0.3 } else { 0.0 };
        let is_churning: Vec<bool> = (0..keys).map(|id| id != steady && rng.random_bool(churn_probability)).collect();
        let cost_max = |id: usize| hierarchy.keys[paths[id].0][paths[id].1].cost_max;
        let mut arrivals = StdRng::seed_from_u64(rng.random());
        let churn = |drr: &mut Drr<usize>| {
            let id = arrivals.random_range(0..is_churning.len());
            if is_churning[id] {
                if arrivals.random() { drr.activate(id) } else { drr.deactivate(id) }
            }
        };
        let warmup = if start == DrrStart::Fresh { 0 } else { keys };
        let served = serve_after_warmup(&mut drr, limits, warmup, |id| random_cost(rng, cost_max(id)), churn);
        let ledger = Ledger::new(served, paths.len());
        for (id, (group, key)) in paths.into_iter().enumerate().filter(|(id, _)| !is_churning[*id]) {
            for interval in ledger.intervals(id, 0, rng) {
                let inner = work_until(&hierarchy.keys[group], key, interval.received);
                let bound = work_until(&hierarchy.groups, group, inner);
                assert!(interval.work <= bound, "key {key} of group {group}: {interval:?} exceeds {bound}");
            }
        }
    });
}

#[test]
fn more_keys_gain_no_extra_share() {
    for size in [256, 1 << 10, 64 << 10] {
        let (mut drr, groups) = equal_weights(&[100, 1]);
        let per_visit = usize::try_from(OPTIONS.quantum / size).unwrap();
        let ledger = Ledger::new(serve(&mut drr, UNLIMITED, 400 * per_visit, |_| size), groups.len());
        let group_total =
            |group| (0..groups.len()).filter(|key| groups[*key] == group).map(|key| ledger.total(key)).sum::<u64>();
        assert_eq!(group_total(0), group_total(1), "{size}");
    }
}

// Resetting the inner ring on each visit would starve two of the four keys.
#[test]
fn inner_ring_persists_across_outer_visits() {
    let (mut drr, groups) = equal_weights(&[4, 4]);
    let limits = TurnLimits { items_max: 1, cost_max: 1 << 20, visits_max: 64 };
    let ledger = Ledger::new(serve(&mut drr, limits, 4_000, |_| 40_000), groups.len());
    let totals: Vec<u64> = (0..groups.len()).map(|key| ledger.total(key)).collect();
    let min = totals.iter().min().unwrap();
    let max = totals.iter().max().unwrap();
    assert!(max - min <= 2 * OPTIONS.quantum + 40_000, "{totals:?}");
}

// A backlogged key is served within the bound regardless of other traffic.
#[test]
fn busy_group_does_not_starve_single_key() {
    const SIZE: u64 = 1 << 10;
    let (mut drr, groups) = equal_weights(&[20, 1]);
    let single_key = groups.len() - 1;
    let ledger = Ledger::new(serve(&mut drr, UNLIMITED, 20_000, |_| SIZE), groups.len());
    let share = Share { weight: 1, quantum: OPTIONS.quantum, cost_max: SIZE };
    let bound = work_until(&[share, share], 1, SIZE) / SIZE;
    assert!(
        ledger.longest_gap(single_key) as u64 <= bound,
        "gap of {} exceeds {bound}",
        ledger.longest_gap(single_key)
    );
}

#[test]
fn group_is_active_while_any_key_is() {
    let (mut drr, _) = equal_weights(&[2, 1]);
    drr.deactivate(0);
    drr.deactivate(1);
    assert!(serve(&mut drr, UNLIMITED, 100, |_| 256).iter().all(|(key, _)| *key == 2));
    drr.activate(1);
    let ledger = Ledger::new(serve(&mut drr, UNLIMITED, 256 * 10, |_| 256), 3);
    assert_eq!((ledger.total(0), ledger.total(1)), (0, ledger.total(2)));
    drr.deactivate(1);
    drr.deactivate(2);
    assert!(drr.is_idle());
    drr.set_weight(GROUP + 1, 0);
    drr.activate(2);
    assert!(drr.is_idle(), "a group of weight 0 is paused");
}

#[test]
fn groups_share_by_weight() {
    for size in [256, 1 << 10, 64 << 10] {
        let (mut drr, groups) = equal_weights(&[3, 5]);
        drr.set_weight(GROUP, 8);
        let per_round = usize::try_from(9 * OPTIONS.quantum / size).unwrap();
        // No visit has started yet, so the new weight applies from the first round.
        let ledger = Ledger::new(serve(&mut drr, UNLIMITED, 40 * per_round, |_| size), groups.len());
        let group_total =
            |group| (0..groups.len()).filter(|key| groups[*key] == group).map(|key| ledger.total(key)).sum::<u64>();
        assert_eq!(group_total(0), 8 * group_total(1), "{size}");
    }
}

mod extended {
    use super::*;
    use crate::lanes::drr::oracle::EXTENDED_REPEATS;

    #[test]
    fn properties_hold_in_more_configurations() {
        for _ in 0..EXTENDED_REPEATS {
            latency_stays_within_nested_bounds();
        }
    }
}
