//! Fairness bounds and behaviour of three-level DRR.

use rand::RngExt;

use super::*;
use crate::lanes::drr::oracle::{
    GROUP, Ledger, SUBGROUP, Share, for_random_configurations, random_cost, random_options, random_shares, serve,
    work_until,
};
use crate::lanes::turn::TurnLimits;

const OPTIONS: DrrOptions = DrrOptions { quantum: 256, cost_max: 1 << 20 };
const UNLIMITED: TurnLimits = TurnLimits { items_max: u32::MAX, cost_max: u64::MAX, visits_max: u32::MAX };

#[test]
fn latency_stays_within_nested_bounds() {
    const SERVICES: usize = 400;
    for_random_configurations(|rng| {
        let (options, limits) = random_options(rng);
        let counts: Vec<Vec<usize>> = (0..rng.random_range(1..=3))
            .map(|_| (0..rng.random_range(1..=3)).map(|_| rng.random_range(1..=3)).collect())
            .collect();
        let mut groups = random_shares(rng, options, counts.len());
        let mut subgroups: Vec<Vec<Share>> =
            counts.iter().map(|subgroups| random_shares(rng, options, subgroups.len())).collect();
        let mut paths = Vec::new();
        let mut cost_max = Vec::new();
        for (group, counts) in counts.iter().enumerate() {
            for (subgroup, keys) in counts.iter().enumerate() {
                for _ in 0..*keys {
                    paths.push((group, subgroup));
                    cost_max.push(random_shares(rng, options, 1)[0].cost_max);
                }
            }
        }
        let max_cost_where = |predicate: &dyn Fn(&(usize, usize)) -> bool| {
            let matching = paths.iter().zip(&cost_max).filter(|(path, _)| predicate(path));
            matching.map(|(_, cost_max)| *cost_max).max().unwrap()
        };
        for (group, shares) in subgroups.iter_mut().enumerate() {
            groups[group].cost_max = max_cost_where(&|path| path.0 == group);
            for (subgroup, share) in shares.iter_mut().enumerate() {
                share.cost_max = max_cost_where(&|path| *path == (group, subgroup));
            }
        }
        let mut drr = Drr::new(options, DrrStart::Fresh);
        for (key, (group, subgroup)) in paths.iter().enumerate() {
            let id = group * 10 + subgroup;
            drr.insert(&[
                (GROUP + group, groups[*group].weight),
                (SUBGROUP + id, subgroups[*group][*subgroup].weight),
                (key, 1),
            ]);
            drr.activate(key);
        }
        drr.randomize_cursor(rng.random());
        let served = serve(&mut drr, limits, SERVICES, |key| random_cost(rng, cost_max[key]));
        let ledger = Ledger::new(served, paths.len());
        for (key, (group, subgroup)) in paths.iter().enumerate() {
            let siblings: Vec<usize> = (0..paths.len()).filter(|other| paths[*other] == (*group, *subgroup)).collect();
            let share = |key: &usize| Share { weight: 1, quantum: options.quantum, cost_max: cost_max[*key] };
            let keys: Vec<Share> = siblings.iter().map(share).collect();
            let index = siblings.iter().position(|other| *other == key).unwrap();
            for interval in ledger.intervals(key, 0, rng) {
                let work = work_until(&keys, index, interval.received);
                let work = work_until(&subgroups[*group], *subgroup, work);
                let bound = work_until(&groups, *group, work);
                assert!(interval.work <= bound, "key {key}: {interval:?} exceeds {bound}");
            }
        }
    });
}

/// Builds one group with two equally weighted subgroups of the given sizes.
fn equal_weights(keys: [usize; 2]) -> Drr<usize> {
    let mut drr = Drr::new(OPTIONS, DrrStart::Fresh);
    let mut id = 0;
    for (subgroup, keys) in keys.into_iter().enumerate() {
        for _ in 0..keys {
            drr.insert(&[(GROUP, 1), (SUBGROUP + subgroup, 1), (id, 1)]);
            drr.activate(id);
            id += 1;
        }
    }
    drr
}

#[test]
fn more_keys_gain_no_extra_share() {
    for size in [256, 1 << 10, 64 << 10] {
        let ledger = Ledger::new(serve(&mut equal_weights([100, 1]), UNLIMITED, 4_000, |_| size), 101);
        let subgroup_total = (0..100).map(|key| ledger.total(key)).sum::<u64>();
        assert!(
            subgroup_total.abs_diff(ledger.total(100)) <= size,
            "{size}: {subgroup_total} and {}",
            ledger.total(100)
        );
    }
}

// Repeated parking must not starve any key.
#[test]
fn parked_subgroup_resumes_at_same_key() {
    let mut drr = equal_weights([7, 1]);
    let mut served = Vec::new();
    for _ in 0..700 {
        drr.set_parked(SUBGROUP, false);
        served.extend(serve(&mut drr, UNLIMITED, 2, |_| 256).into_iter().map(|(key, _)| key).filter(|key| *key < 7));
        drr.set_parked(SUBGROUP, true);
        assert!(serve(&mut drr, UNLIMITED, 3, |_| 256).iter().all(|(key, _)| *key == 7));
    }
    let first = served[0];
    assert!(served.len() >= 700);
    assert!(served.iter().enumerate().all(|(index, key)| *key == (first + index) % 7), "{:?}", &served[..20]);
}

#[test]
fn unserved_offer_is_not_charged() {
    let mut drr = equal_weights([2, 1]);
    let mut turn = UNLIMITED.begin();
    for _ in 0..3 {
        assert_eq!(drr.next(&mut turn), Some(0));
        assert_eq!(drr.offer(&mut turn, 256), Offer::Accepted);
    }
    drr.serve(&mut turn, 256);
    assert_eq!((drr.next(&mut turn), drr.offer(&mut turn, 256)), (Some(0), Offer::VisitOver));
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
