//! Helpers that check schedulers against the bounds in `lanes/testing.rs` over random configurations.
//!
//! Each run prints its seed; set `FOREBAY_TEST_SEED` to reproduce it.

use std::collections::HashMap;

use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng, TryRng};

use super::{Drr, DrrOptions};
pub(in crate::lanes) use crate::lanes::testing::{Share, work_until};
use crate::lanes::turn::{Offer, Turn, TurnLimits};

/// Number of configurations per test.
const CONFIGURATIONS: u64 = 200;
/// How often the extended tier repeats such a test, each time with new configurations.
pub(in crate::lanes) const EXTENDED_REPEATS: usize = 5;

/// Offsets that keep the keys of groups and subgroups apart from those of leaves.
pub(super) const GROUP: usize = 1_000;
pub(super) const SUBGROUP: usize = 2_000;

impl Drr<usize> {
    /// Offers `cost` and serves it if the offer is accepted.
    pub(super) fn charge(&mut self, turn: &mut Turn, cost: u64) -> Offer {
        let offer = self.offer(turn, cost);
        if offer == Offer::Accepted {
            self.serve(turn, cost);
        }
        offer
    }
}

/// Serves `services` items and returns the `(key, cost)` pairs in order. `head` generates the cost of a key's next
/// item.
pub(in crate::lanes) fn serve(
    scheduler: &mut Drr<usize>,
    limits: TurnLimits,
    services: usize,
    head: impl FnMut(usize) -> u64,
) -> Vec<(usize, u64)> {
    let mut remaining = services;
    serve_while(scheduler, limits, head, |_, _| {
        remaining = remaining.saturating_sub(1);
        remaining > 0
    })
}

/// Serves items until `should_continue` returns `false`. The callback runs after each item and may activate or
/// deactivate keys.
pub(in crate::lanes) fn serve_while(
    scheduler: &mut Drr<usize>,
    limits: TurnLimits,
    mut head: impl FnMut(usize) -> u64,
    mut should_continue: impl FnMut(&mut Drr<usize>, usize) -> bool,
) -> Vec<(usize, u64)> {
    let mut heads: HashMap<usize, u64> = HashMap::new();
    let mut served = Vec::new();
    let mut turn = limits.begin();
    loop {
        let Some(key) = scheduler.next(&mut turn) else {
            assert!(!scheduler.is_idle(), "scheduler is idle despite a backlog");
            turn = limits.begin();
            continue;
        };
        let cost = *heads.entry(key).or_insert_with(|| head(key));
        match scheduler.charge(&mut turn, cost) {
            Offer::Accepted => {
                served.push((key, cost));
                heads.remove(&key);
                if !should_continue(scheduler, key) {
                    return served;
                }
            }
            Offer::VisitOver => {}
            Offer::TurnOver => turn = limits.begin(),
        }
    }
}

/// Runs `check` once per configuration, each with its own seeded RNG.
pub(in crate::lanes) fn for_random_configurations(mut check: impl FnMut(&mut StdRng)) {
    let given = std::env::var("FOREBAY_TEST_SEED").ok().and_then(|text| text.parse::<u64>().ok());
    let seed = given.unwrap_or_else(|| SysRng.try_next_u64().unwrap());
    println!("FOREBAY_TEST_SEED={seed}");
    for round in 0..CONFIGURATIONS {
        check(&mut StdRng::seed_from_u64(seed.wrapping_add(round)));
    }
}

/// Generates scheduler options and turn limits.
pub(in crate::lanes) fn random_options(rng: &mut StdRng) -> (DrrOptions, TurnLimits) {
    let cost_max = rng.random_range(1..=2_000);
    let options = DrrOptions { quantum: rng.random_range(1..=500), cost_max };
    let limits = TurnLimits {
        items_max: rng.random_range(1..=20),
        cost_max: cost_max + rng.random_range(0..=2_000),
        visits_max: rng.random_range(1..=20),
    };
    (options, limits)
}

/// Generates shares for `keys` keys.
pub(in crate::lanes) fn random_shares(rng: &mut StdRng, options: DrrOptions, keys: usize) -> Vec<Share> {
    (0..keys)
        .map(|_| {
            let weight = rng.random_range(1..=8);
            let cost_max = rng.random_range(1..=options.cost_max);
            Share { weight, quantum: u64::from(weight) * options.quantum, cost_max }
        })
        .collect()
}

/// Generates an item cost. One in ten is the maximum, which is the worst case for the other keys.
pub(in crate::lanes) fn random_cost(rng: &mut StdRng, cost_max: u64) -> u64 {
    if rng.random_range(0..10) == 0 { cost_max } else { rng.random_range(1..=cost_max) }
}

/// Service history with prefix sums for interval queries.
pub(in crate::lanes) struct Ledger {
    served: Vec<(usize, u64)>,
    /// Prefix sums of cost over all keys. `received` holds them per key.
    work: Vec<u64>,
    received: Vec<Vec<u64>>,
}

/// An interval of the history that ends with a service of the key under test.
#[derive(Debug, Clone, Copy)]
pub(in crate::lanes) struct Interval {
    /// Total cost served to all keys.
    pub work: u64,
    /// Cost served to the key.
    pub received: u64,
    /// The same totals, excluding the final service.
    pub work_before_last: u64,
    pub received_before_last: u64,
}

impl Ledger {
    pub(in crate::lanes) fn new(served: Vec<(usize, u64)>, keys: usize) -> Self {
        let mut work = vec![0];
        let mut received = vec![vec![0]; keys];
        for (key, cost) in &served {
            work.push(work[work.len() - 1] + cost);
            for (other, received) in received.iter_mut().enumerate() {
                received.push(received[received.len() - 1] + if other == *key { *cost } else { 0 });
            }
        }
        Self { served, work, received }
    }

    pub(in crate::lanes) fn total(&self, key: usize) -> u64 {
        *self.received[key].last().unwrap()
    }

    /// Samples intervals that start at or after index `after` and end with a service of `key`.
    pub(in crate::lanes) fn intervals(&self, key: usize, after: usize, rng: &mut StdRng) -> Vec<Interval> {
        const INTERVALS: usize = 20;
        let mut intervals = Vec::new();
        for _ in 0..INTERVALS {
            let from = rng.random_range(after..self.served.len());
            let until = rng.random_range(from..self.served.len());
            let Some(last) = (until..self.served.len()).find(|index| self.served[*index].0 == key) else { continue };
            let received = &self.received[key];
            intervals.push(Interval {
                work: self.work[last + 1] - self.work[from],
                received: received[last + 1] - received[from],
                work_before_last: self.work[last] - self.work[from],
                received_before_last: received[last] - received[from],
            });
        }
        intervals
    }

    /// Returns the cost served to each key in a random interval that starts at or after index `after`.
    pub(in crate::lanes) fn received_in(&self, after: usize, rng: &mut StdRng) -> Vec<u64> {
        let from = rng.random_range(after..self.served.len());
        let until = rng.random_range(from..=self.served.len());
        self.received.iter().map(|received| received[until] - received[from]).collect()
    }

    /// Returns the longest sequence of services without `key`.
    pub(in crate::lanes) fn longest_gap(&self, key: usize) -> usize {
        let mut gap = 0;
        let mut longest = 0;
        for (served, _) in &self.served {
            gap = if *served == key { 0 } else { gap + 1 };
            longest = longest.max(gap);
        }
        longest
    }
}

/// Checks that `key` has `received` its share of the total `work`, apart from a bounded delay.
///
/// The bound is `received >= Q / F * (work - T)`, where `Q` is the key's quantum and `F` the sum of all quanta. The
/// latency `T` is `(F - Q)(1 + d / Q)` plus the `d` of the other keys, where `d` is the most credit that a key can
/// carry over between visits. Both sides are multiplied by `F` to stay in integers, so `latency` below is `Q * T`.
pub(in crate::lanes) fn meets_rate_latency_bound(shares: &[Share], key: usize, work: u64, received: u64) -> bool {
    let quantum_sum: u64 = shares.iter().map(|share| share.quantum).sum();
    let Share { quantum, .. } = shares[key];
    let others_carry: u64 = shares.iter().map(Share::carry_max).sum::<u64>() - shares[key].carry_max();
    let latency = (quantum_sum - quantum) * (quantum + shares[key].carry_max()) + quantum * others_carry;
    i128::from(quantum_sum * received) >= i128::from(quantum * work) - i128::from(latency)
}
