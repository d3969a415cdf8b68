//! Tests of how a shard shares its time between work classes.

use rand::rngs::{StdRng, SysRng};
use rand::{RngExt, SeedableRng, TryRng};

use super::*;

const KIB: usize = 1_024;

const fn share(weight: u32, turn_max: usize) -> WorkShare {
    WorkShare {
        weight,
        queue: Amount::from_records(1_000, KIB),
        turn: Amount::from_records(turn_max, KIB),
        turn_time: Duration::from_secs(1),
        reserve: Amount::from_records(100, KIB),
    }
}

fn plan(shares: [WorkShare; WORK_CLASS_COUNT]) -> WorkPlan {
    WorkPlan::new(shares, Amount::from_records(8_000, KIB)).unwrap()
}

fn plan_error(adjust: impl FnOnce(&mut [WorkShare; WORK_CLASS_COUNT])) -> String {
    let mut shares = [share(1, 64); WORK_CLASS_COUNT];
    adjust(&mut shares);
    WorkPlan::new(shares, Amount::from_records(800, KIB)).unwrap_err().to_string()
}

/// If a work class has no turn or no reserve, or the reserves exceed the total, startup fails with an error that names
/// the class.
#[test]
fn invalid_plans_are_rejected() {
    let index = |class: WorkClass| class as usize;
    let error_for =
        |class: WorkClass, adjust: fn(&mut WorkShare)| plan_error(|shares| adjust(&mut shares[index(class)]));
    assert_eq!(
        error_for(WorkClass::OutcomeAndControl, |share| share.weight = 0),
        "work class outcome_and_control: weight must be greater than 0"
    );
    assert_eq!(
        error_for(WorkClass::SourceApply, |share| share.turn.records = 0),
        "work class source_apply: turn must be greater than 0"
    );
    assert_eq!(
        error_for(WorkClass::SourceApply, |share| share.turn.bytes = 0),
        "work class source_apply: turn must be greater than 0"
    );
    assert_eq!(
        error_for(WorkClass::Gc, |share| share.turn_time = Duration::ZERO),
        "work class gc: turn must be greater than 0"
    );
    assert_eq!(
        error_for(WorkClass::Expiry, |share| share.queue.bytes = 0),
        "work class expiry: queue must be greater than 0"
    );
    assert_eq!(
        error_for(WorkClass::LeaseFence, |share| share.reserve.records = 0),
        "work class lease_fence: reserve must be greater than 0"
    );
    assert_eq!(
        error_for(WorkClass::OutcomeAndControl, |share| share.queue.records = 99),
        "work class outcome_and_control: reserve of 100 records exceeds the queue capacity of 99"
    );
    assert_eq!(
        error_for(WorkClass::DueScheduler, |share| share.reserve.records += 1),
        "work class reserves total 801 records, exceeding the shard capacity of 800"
    );
    assert_eq!(
        error_for(WorkClass::DueScheduler, |share| share.reserve.bytes += 1),
        "work class reserves total 819201 bytes, exceeding the shard capacity of 819200",
        "bytes are checked independently of records"
    );
    let mut shares = [share(1, 64); WORK_CLASS_COUNT];
    for class in [WorkClass::Query, WorkClass::Checkpoint] {
        shares[index(class)].reserve = Amount::default();
    }
    assert!(WorkPlan::new(shares, Amount::from_records(600, KIB)).is_ok(), "queries and checkpoints need no reserve");
}

#[test]
fn reserves_are_never_lent() {
    // The seven other classes reserve 100 of 1,000 records each. The queue is not the limit.
    let mut shares = [share(1, 64); WORK_CLASS_COUNT];
    let due = WorkClass::DueScheduler;
    shares[due as usize].queue = Amount::from_records(1_000, KIB);
    let capacity = Amount { records: 1_000, bytes: 900 * KIB };
    let plan = WorkPlan::new(shares, capacity).unwrap();
    let available = |used| plan.available(due, used);
    assert_eq!(available(Amount::default()), Amount { records: 300, bytes: 200 * KIB });
    assert_eq!(available(Amount { records: 299, bytes: 0 }), Amount { records: 1, bytes: 200 * KIB });
    assert_eq!(available(Amount { records: 0, bytes: 200 * KIB }), Amount { records: 300, bytes: 0 });
    assert_eq!(available(Amount { records: 400, bytes: 400 * KIB }), Amount::default());
    // A smaller queue becomes the limit.
    shares[due as usize].queue = Amount::from_records(150, KIB);
    let plan = WorkPlan::new(shares, capacity).unwrap();
    assert_eq!(plan.available(due, Amount::from_records(50, KIB)), Amount::from_records(100, KIB));
    // The other classes can always use their reserves.
    for class in WorkClass::ALL.into_iter().filter(|class| *class != due) {
        assert!(plan.available(class, Amount::default()).records >= plan.share(class).reserve.records, "{class:?}");
    }
}

#[test]
fn lease_fence_has_priority_but_is_charged() {
    let mut scheduler = WorkScheduler::new(plan([share(1, 64); WORK_CLASS_COUNT]));
    let always = |_: WorkClass| true;
    assert_eq!(scheduler.next(always), Some(WorkClass::LeaseFence));
    scheduler.record_turn(WorkClass::LeaseFence, Amount::from_records(64, KIB));
    assert_ne!(scheduler.next(always), Some(WorkClass::LeaseFence), "no priority while in debt");
    scheduler.record_turn(WorkClass::OutcomeAndControl, Amount::from_records(64, KIB));
    let mut done = [0; WORK_CLASS_COUNT];
    for _ in 0..100 * WORK_CLASS_COUNT {
        let class = scheduler.next(always).unwrap();
        scheduler.record_turn(class, Amount::from_records(64, KIB));
        done[class as usize] += 1;
    }
    assert!(done.iter().all(|turns| (99..=101).contains(turns)), "priority must not add turns: {done:?}");
}

#[test]
fn oversized_turn_is_reported_and_charged() {
    let mut scheduler = WorkScheduler::new(plan([share(1, 64); WORK_CLASS_COUNT]));
    let (due, outcomes) = (WorkClass::DueScheduler, WorkClass::OutcomeAndControl);
    let ready = |class: WorkClass| class == due || class == outcomes;
    let mut done = [0_usize; WORK_CLASS_COUNT];
    let mut due_turns = 0;
    for _ in 0..1_000 {
        let class = scheduler.next(ready).unwrap();
        due_turns += usize::from(class == due);
        let records = if class == due && due_turns % 10 == 0 { 1_000 } else { 64 };
        assert_eq!(scheduler.record_turn(class, Amount::from_records(records, KIB)), records <= 64);
        done[class as usize] += records;
    }
    assert!(done[due as usize].abs_diff(done[outcomes as usize]) <= 1_000 + 64, "shares should stay equal: {done:?}");
    assert!(scheduler.longest_wait(outcomes) > scheduler.plan().wait_bound(outcomes), "the overrun should be recorded");
    assert!(!scheduler.record_turn(due, Amount::from_records(usize::MAX, KIB)), "a huge turn must not overflow");
    assert!(scheduler.record_turn(outcomes, Amount { records: 1, bytes: 64 * KIB }));
    assert!(
        !scheduler.record_turn(outcomes, Amount { records: 1, bytes: 64 * KIB + 1 }),
        "the byte limit applies on its own"
    );
}

/// The work classes of a shard's writer have weights, caps per turn and reserves.
#[test]
fn backlogged_classes_share_by_weight() {
    let weights = [2, 4, 2, 1, 2, 1, 1, 1];
    let plan = plan(weights.map(|weight| share(weight, 100)));
    let mut scheduler = WorkScheduler::new(plan);
    let mut done = [0_usize; WORK_CLASS_COUNT];
    for turn in 0..200_000 {
        let class = scheduler.next(|_| true).unwrap();
        let records = 1 + turn * 7 % 100;
        scheduler.record_turn(class, Amount::from_records(records, KIB));
        done[class as usize] += records;
    }
    for (records, weight) in done.into_iter().zip(weights) {
        let share = records as f64 / f64::from(weight);
        let first = done[1] as f64 / f64::from(weights[1]);
        assert!((share / first - 1.0).abs() < 0.01, "{done:?}");
    }
}

#[test]
fn idle_class_accumulates_no_credit() {
    let mut scheduler = WorkScheduler::new(plan([share(1, 64); WORK_CLASS_COUNT]));
    for _ in 0..1_000 {
        assert_eq!(scheduler.next(|class| class == WorkClass::DueScheduler), Some(WorkClass::DueScheduler));
        scheduler.record_turn(WorkClass::DueScheduler, Amount::from_records(64, KIB));
    }
    assert_eq!(scheduler.drr.deficit(WorkClass::SourceApply as usize), 0);
    assert_eq!(scheduler.next(|_| false), None);
}

fn check_wait_bounds(plans: usize) {
    let seed = SysRng.try_next_u64().unwrap();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..plans {
        let plan = plan(std::array::from_fn(|_| share(rng.random_range(1..8), rng.random_range(1..600))));
        let mut scheduler = WorkScheduler::new(plan);
        let mut work = [false; WORK_CLASS_COUNT];
        let mut waited: [Option<u64>; WORK_CLASS_COUNT] = [None; WORK_CLASS_COUNT];
        for _ in 0..400 {
            for class in WorkClass::ALL {
                // The due scheduler is always backlogged.
                let has_work = class == WorkClass::DueScheduler || rng.random_bool(0.6);
                if has_work && !work[class as usize] && scheduler.drr.deficit(class as usize) >= 0 {
                    waited[class as usize] = Some(0);
                }
                work[class as usize] |= has_work;
            }
            let class = scheduler.next(|class| work[class as usize]).unwrap();
            let done = rng.random_range(1..=plan.share(class).turn.records);
            scheduler.record_turn(class, Amount::from_records(done, KIB));
            for other in WorkClass::ALL.into_iter().filter(|other| *other != class) {
                let Some(records) = &mut waited[other as usize] else { continue };
                *records += done as u64;
                assert!(
                    *records <= plan.wait_bound(other),
                    "{other:?} waited {records}, bound is {}",
                    plan.wait_bound(other)
                );
                assert!(scheduler.longest_wait(other) >= *records, "the wait should be recorded");
            }
            waited[class as usize] = None;
            work[class as usize] = class == WorkClass::DueScheduler || rng.random_bool(0.5);
        }
        for class in WorkClass::ALL {
            assert!(scheduler.longest_wait(class) <= plan.wait_bound(class), "{class:?}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn ready_class_gets_turn_within_bound() {
        check_wait_bounds(200);
    }
}

mod extended {
    use super::*;

    #[test]
    fn ready_class_gets_turn_within_bound_in_more_plans() {
        check_wait_bounds(1_000);
    }
}
