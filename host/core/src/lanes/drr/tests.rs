//! Tests of the fairness bounds and behaviour of deficit round robin (DRR) with a single level of keys.

use rand::RngExt;
use rand::rngs::StdRng;

use super::oracle::{
    Ledger, Share, for_random_configurations, meets_rate_latency_bound, random_cost, random_options, random_shares,
    serve, work_until,
};
use super::*;
use crate::lanes::turn::TurnLimits;

const QUANTUM: u64 = 64 << 10;
const OPTIONS: DrrOptions = DrrOptions { quantum: QUANTUM, cost_max: 1 << 20 };
const UNLIMITED: TurnLimits = TurnLimits { items_max: u32::MAX, cost_max: u64::MAX, visits_max: u32::MAX };

fn backlogged(options: DrrOptions, start: DrrStart, weights: impl IntoIterator<Item = u32>) -> Drr<usize> {
    let mut drr = Drr::new(options, start);
    for (key, weight) in weights.into_iter().enumerate() {
        drr.insert(&[(key, weight)]);
        drr.activate(key);
    }
    drr
}

fn total(served: &[(usize, u64)], key: usize) -> u64 {
    served.iter().filter(|(served, _)| *served == key).map(|(_, cost)| cost).sum()
}

#[test]
fn weight_ratio_holds_for_any_item_size() {
    for size in [256, 1 << 10, 64 << 10] {
        let per_round = usize::try_from(9 * QUANTUM / size).unwrap();
        let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [8, 1]);
        let served = serve(&mut drr, UNLIMITED, 20 * per_round, |_| size);
        assert_eq!(total(&served, 0), 8 * total(&served, 1), "{size}");
    }
}

/// Generates a backlogged ring with its turn limits and shares.
fn random_ring(rng: &mut StdRng) -> (Drr<usize>, TurnLimits, Vec<Share>) {
    let (options, limits) = random_options(rng);
    let keys = rng.random_range(2..=12);
    let shares = random_shares(rng, options, keys);
    (backlogged(options, DrrStart::Fresh, shares.iter().map(|share| share.weight)), limits, shares)
}

/// The service bound is the oracle, across random weights, sizes and arrivals.
#[test]
fn latency_stays_within_bound() {
    const SERVICES: usize = 500;
    for_random_configurations(|rng| {
        let (mut drr, limits, shares) = random_ring(rng);
        let served = serve(&mut drr, limits, SERVICES, |key| random_cost(rng, shares[key].cost_max));
        let ledger = Ledger::new(served, shares.len());
        for key in 0..shares.len() {
            for interval in ledger.intervals(key, 0, rng) {
                let bound = work_until(&shares, key, interval.received);
                assert!(interval.work <= bound, "key {key} of {shares:?}: {interval:?} exceeds {bound}");
                let (work, received) = (interval.work_before_last, interval.received_before_last);
                assert!(
                    meets_rate_latency_bound(&shares, key, work, received),
                    "key {key} of {shares:?}: {interval:?}"
                );
            }
        }
    });
}

/// The normalized service of two backlogged keys differs by at most one visit plus their carry-over, which also gives a
/// lower bound on Jain's fairness index.
#[test]
fn fairness_bound_holds_over_any_interval() {
    for_random_configurations(|rng| {
        let (mut drr, limits, shares) = random_ring(rng);
        let served = serve(&mut drr, limits, 500, |key| random_cost(rng, shares[key].cost_max));
        let ledger = Ledger::new(served, shares.len());
        let carry = |share: &Share| (share.cost_max - 1) as f64 / share.quantum as f64;
        for _ in 0..20 {
            let received = ledger.received_in(0, rng);
            let quanta: Vec<f64> =
                received.iter().zip(&shares).map(|(received, share)| *received as f64 / share.quantum as f64).collect();
            let mut spread_max: f64 = 0.0;
            for (a, share_a) in quanta.iter().zip(&shares) {
                for (b, share_b) in quanta.iter().zip(&shares) {
                    let bound = 1.0 + carry(share_a) + carry(share_b);
                    assert!(a - b <= bound + 1e-9, "{a} and {b} differ by over {bound}: {shares:?}");
                    spread_max = spread_max.max(bound);
                }
            }
            let count = quanta.len() as f64;
            let mean = quanta.iter().sum::<f64>() / count;
            if mean > 0.0 {
                let jain = (mean * count).powi(2) / (count * quanta.iter().map(|quanta| quanta * quanta).sum::<f64>());
                // Variance is highest when half of the keys are at each extreme.
                let jain_min = 1.0 / (1.0 + (spread_max / (2.0 * mean)).powi(2));
                assert!(jain >= jain_min - 1e-9, "Jain's index {jain} is below {jain_min}: {shares:?}");
            }
        }
    });
}

/// Each visit to a lane adds weight × quantum to the lane's deficit, once. The lane is served while the deficit covers
/// the cost of its head, which is its size in bytes and at least one unit.
#[test]
fn service_per_visit_stays_within_bound() {
    for_random_configurations(|rng| {
        let (mut drr, limits, shares) = random_ring(rng);
        let mut received = vec![0i128; shares.len()];
        let mut visits = vec![0i128; shares.len()];
        // The range of `service - visits * quantum` at the ends of visits covers all intervals at once.
        let (mut low, mut high) = (vec![0i128; shares.len()], vec![0i128; shares.len()]);
        let mut heads: Vec<u64> = shares.iter().map(|share| share.cost_max).collect();
        let mut turn = limits.begin();
        for _ in 0..1_000 {
            let Some(key) = drr.next(&mut turn) else {
                turn = limits.begin();
                continue;
            };
            match drr.charge(&mut turn, heads[key]) {
                Offer::Accepted => {
                    received[key] += i128::from(heads[key]);
                    heads[key] = random_cost(rng, shares[key].cost_max);
                }
                Offer::VisitOver => {
                    visits[key] += 1;
                    let skipped = i128::from(std::mem::take(&mut drr.skipped_rounds));
                    visits.iter_mut().for_each(|visits| *visits += skipped);
                    let lead = received[key] - visits[key] * i128::from(shares[key].quantum);
                    low[key] = low[key].min(lead);
                    high[key] = high[key].max(lead);
                }
                Offer::TurnOver => turn = limits.begin(),
            }
        }
        for (key, share) in shares.iter().enumerate() {
            let spread = high[key] - low[key];
            assert!(spread < i128::from(share.cost_max), "key {key} of {shares:?}: {spread}");
        }
    });
}

/// Caps on the messages, bytes and time of a turn preserve the deficit, and never grant a second quantum.
#[test]
fn turn_limits_do_not_change_service_order() {
    for_random_configurations(|rng| {
        let (options, limits) = random_options(rng);
        let shares = random_shares(rng, options, 5);
        let costs: Vec<u64> = (0..200).map(|_| rng.random_range(1..=options.cost_max)).collect();
        let run = |limits| {
            let mut next = costs.iter().cycle();
            let mut drr = backlogged(options, DrrStart::Fresh, shares.iter().map(|share| share.weight));
            serve(&mut drr, limits, costs.len(), |_| *next.next().unwrap())
        };
        assert_eq!(run(limits), run(UNLIMITED));
    });
}

#[test]
fn large_items_gain_no_extra_share() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [1; 5]);
    let served = serve(&mut drr, UNLIMITED, 200_000, |key| if key == 0 { OPTIONS.cost_max } else { 256 });
    let ledger = Ledger::new(served, 5);
    for key in 1..5 {
        assert!(ledger.total(0) <= ledger.total(key) + OPTIONS.cost_max, "{} {}", ledger.total(0), ledger.total(key));
    }
}

#[test]
fn key_churn_does_not_starve_steady_key() {
    let options = DrrOptions { quantum: 100, cost_max: 100 };
    let limits = TurnLimits { items_max: 7, cost_max: 300, visits_max: 5 };
    let keys = 50;
    for_random_configurations(|rng| {
        let mut drr = backlogged(options, DrrStart::Fresh, vec![1; keys]);
        let mut waited = 0;
        let mut active = vec![true; keys];
        let mut turn = limits.begin();
        for _ in 0..500 {
            let other = rng.random_range(1..keys);
            if active[other] {
                drr.deactivate(other)
            } else {
                drr.activate(other)
            }
            active[other] = !active[other];
            let Some(key) = drr.next(&mut turn) else {
                assert!(!drr.is_idle(), "key 0 is never idle");
                turn = limits.begin();
                continue;
            };
            assert!(active[key], "an inactive key was visited");
            match drr.charge(&mut turn, 100) {
                Offer::Accepted => {
                    waited = if key == 0 { 0 } else { waited + 1 };
                    // One quantum is one item here. While key 0 waits, each other key is served at most twice, since it
                    // may leave after being served and rejoin.
                    assert!(waited <= 2 * keys, "key 0 waited for {waited} services");
                }
                Offer::VisitOver => {}
                Offer::TurnOver => turn = limits.begin(),
            }
        }
    });
}

#[test]
fn activate_is_idempotent_and_deactivate_resets_deficit() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [1, 1]);
    for _ in 0..10 {
        drr.activate(0);
    }
    let served = serve(&mut drr, UNLIMITED, 200, |_| 1 << 10);
    assert!(total(&served, 0).abs_diff(total(&served, 1)) <= QUANTUM);

    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [1]);
    let mut turn = UNLIMITED.begin();
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, QUANTUM + 1), Offer::VisitOver);
    drr.deactivate(0);
    drr.activate(0);
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, QUANTUM + 1), Offer::VisitOver, "the first grant was forfeited");
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, QUANTUM + 1), Offer::Accepted, "two grants cover the cost");
}

#[test]
fn zero_weight_pauses_key() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [1, 1]);
    drr.set_weight(0, 0);
    drr.activate(0);
    assert!(serve(&mut drr, UNLIMITED, 100, |_| 1 << 10).iter().all(|(key, _)| *key == 1));
    drr.set_weight(0, 3);
    let served = serve(&mut drr, UNLIMITED, 4 * 64 * 10, |_| 1 << 10);
    assert!(total(&served, 0).abs_diff(3 * total(&served, 1)) <= 3 * QUANTUM);
    drr.set_weight(1, 0);
    drr.deactivate(1);
    drr.set_weight(1, 1);
    let served = serve(&mut drr, UNLIMITED, 100, |_| 1 << 10);
    assert!(served.iter().all(|(key, _)| *key == 0), "setting a weight must not activate an idle key");
}

#[test]
fn weight_change_clamps_deficit_on_next_visit() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [8]);
    let mut turn = UNLIMITED.begin();
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, 1 << 20), Offer::VisitOver);
    drr.set_weight(0, 1);
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, 3 * QUANTUM), Offer::VisitOver, "the deficit is at most two quanta");
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, 3 * QUANTUM), Offer::Accepted);
}

#[test]
fn shares_follow_alternating_weights() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [8, 1]);
    for flip in 0..20 {
        let (heavy, light) = (flip % 2, 1 - flip % 2);
        drr.set_weight(heavy, 8);
        drr.set_weight(light, 1);
        // Let the visit granted under the old weight finish.
        serve(&mut drr, UNLIMITED, 2 * 9 * 64, |_| 1 << 10);
        let served = serve(&mut drr, UNLIMITED, 10 * 9 * 64, |_| 1 << 10);
        let difference = total(&served, heavy).abs_diff(8 * total(&served, light));
        assert!(difference <= 9 * 8 * QUANTUM, "{difference}");
    }
}

#[test]
fn first_pass_serves_each_key_once() {
    for_random_configurations(|rng| {
        let (options, limits) = random_options(rng);
        let keys = rng.random_range(2..=12);
        let shares = random_shares(rng, options, keys);
        let mut drr = backlogged(options, DrrStart::FirstPass, shares.iter().map(|share| share.weight));
        drr.randomize_cursor(rng.random());
        let served = serve(&mut drr, limits, 300, |key| random_cost(rng, shares[key].cost_max));
        let mut first: Vec<usize> = served[..keys].iter().map(|(key, _)| *key).collect();
        first.sort_unstable();
        assert_eq!(first, (0..keys).collect::<Vec<_>>(), "{shares:?}");
        let ledger = Ledger::new(served, keys);
        for key in 0..keys {
            for interval in ledger.intervals(key, keys, rng) {
                let bound = work_until(&shares, key, interval.received);
                assert!(interval.work <= bound, "key {key} of {shares:?}: {interval:?} exceeds {bound}");
            }
        }
    });
}

#[test]
fn visit_resumes_in_next_turn() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [1]);
    let mut turn = UNLIMITED.begin();
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, QUANTUM - 1), Offer::Accepted);
    turn.end();
    assert_eq!(drr.next(&mut turn), None);
    let mut turn = UNLIMITED.begin();
    drr.next(&mut turn);
    assert_eq!(drr.charge(&mut turn, 2), Offer::VisitOver, "resuming must not grant credit");
}

#[test]
fn deactivation_keeps_ring_linked() {
    let mut drr = backlogged(OPTIONS, DrrStart::Fresh, [1, 1, 1]);
    drr.deactivate(1);
    drr.deactivate(1);
    let served = serve(&mut drr, UNLIMITED, 300, |_| 1 << 10);
    assert_eq!((total(&served, 1), total(&served, 0) > 0, total(&served, 2) > 0), (0, true, true));
    drr.deactivate(0);
    drr.deactivate(2);
    assert!(drr.is_idle());
    drr.activate(1);
    assert_eq!(drr.next(&mut UNLIMITED.begin()), Some(1));
}

mod extended {
    use super::*;
    use crate::lanes::drr::oracle::EXTENDED_REPEATS;

    #[test]
    fn properties_hold_in_more_configurations() {
        for _ in 0..EXTENDED_REPEATS {
            latency_stays_within_bound();
            fairness_bound_holds_over_any_interval();
            service_per_visit_stays_within_bound();
            turn_limits_do_not_change_service_order();
            key_churn_does_not_starve_steady_key();
            first_pass_serves_each_key_once();
        }
    }
}
