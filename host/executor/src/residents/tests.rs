//! Tests of which resident runs stay in the cache and which are evicted.
//!
//! A resident run is a waiting run whose guest is still in memory, so that it needs no journal replay.

use forebay_core::model::time::Timestamp;
use forebay_platform::env::ManualClock;

use super::*;

const UNIT: u64 = RUN_BYTES_MIN;

fn cache(runs: u64) -> Arc<Cache<()>> {
    cache_with_clock(runs).0
}

fn cache_with_clock(runs: u64) -> (Arc<Cache<()>>, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::at(Timestamp::from_millis(0)));
    let env = Env { clock: Arc::<ManualClock>::clone(&clock), ..Env::system() };
    (Cache::new(ResidencyOptions { bytes_max: runs * UNIT, replay_percent: 0 }, env), clock)
}

fn id(run: u8) -> WorkItemId {
    WorkItemId::from_bytes([run; 16])
}

fn tenant(name: &str) -> TenantName {
    name.parse().unwrap()
}

/// Suspends a run that has `steps` steps, and returns whether it stays resident.
async fn suspend(cache: &Arc<Cache<()>>, name: &str, run: u8, steps: u32) -> bool {
    let mut guard = match cache.get(id(run)) {
        Some(resident) => resident.lock().await,
        None => cache.new_entry(id(run), tenant(name), Arc::new(drop)),
    };
    *guard.run = cache.keep(&guard, RunSize { bytes: 1, cost: steps }).then_some(());
    guard.run.is_some()
}

fn residents(cache: &Cache<()>) -> Vec<u8> {
    let state = cache.state.lock();
    assert_eq!(state.bytes, state.holdings.values().map(|holding| holding.bytes).sum::<u64>());
    let mut runs: Vec<u8> = state.entries.keys().map(|id| id.as_bytes()[0]).collect();
    runs.sort_unstable();
    runs
}

#[tokio::test]
async fn residents_stay_when_more_runs_take_turns_than_fit() {
    let cache = cache(3);
    for steps in 1..50 {
        for run in (0..5).rev() {
            assert_eq!(suspend(&cache, "acme", run, steps).await, run >= 2);
        }
    }
}

#[tokio::test]
async fn shortage_evicts_the_cheapest_runs_of_the_largest_tenant_unless_they_execute() {
    let cache = cache(8);
    for (name, run, steps) in [("acme", 0, 2), ("acme", 1, 3), ("acme", 2, 9), ("acme", 3, 4), ("globex", 4, 1)] {
        assert!(suspend(&cache, name, run, steps).await);
    }
    let _executing = cache.get(id(0)).unwrap().lock().await;
    assert_eq!(cache.shrink_to(3 * UNIT).len(), 2);
    assert_eq!(residents(&cache), [0, 2, 4]);
    cache.shrink_to(0);
    assert_eq!(residents(&cache), [0]);
}

#[tokio::test]
async fn backlog_of_new_runs_takes_a_small_part_of_the_memory() {
    let cache = cache(200);
    for run in 0..100 {
        assert_eq!(suspend(&cache, "acme", run, 0).await, u64::from(run) < BACKLOG_BYTES_MIN / UNIT);
    }
    assert!(suspend(&cache, "acme", 100, 1).await);
}

#[tokio::test]
async fn long_run_displaces_the_shortest() {
    let cache = cache(2);
    suspend(&cache, "acme", 0, 5).await;
    suspend(&cache, "acme", 1, 3).await;
    assert!(!suspend(&cache, "acme", 2, 7).await);
    assert!(suspend(&cache, "acme", 2, 8).await);
    assert_eq!(residents(&cache), [0, 2]);
}

#[tokio::test]
async fn newest_run_that_waits_for_its_first_step_gives_way_to_any_other() {
    let cache = cache(2);
    for (run, cost, is_kept) in [(0, 0, true), (1, 0, true), (2, 0, false), (3, 1, true)] {
        assert_eq!(suspend(&cache, "acme", run, cost).await, is_kept);
    }
    assert_eq!(residents(&cache), [0, 3]);
}

#[tokio::test]
async fn tenant_with_the_most_gives_way() {
    let cache = cache(4);
    for run in 0..4 {
        suspend(&cache, "busy", run, 1_000).await;
    }
    for (run, is_kept) in [(10, true), (11, true), (12, false)] {
        assert_eq!(suspend(&cache, "quiet", run, 1).await, is_kept);
    }
    assert_eq!(residents(&cache), [0, 1, 10, 11]);
}

#[tokio::test]
async fn long_run_takes_no_more_than_its_tenants_share() {
    let cache = cache(2);
    suspend(&cache, "quiet", 0, 1).await;
    let guard = cache.new_entry(id(1), tenant("busy"), Arc::new(drop));
    assert!(!cache.keep(&guard, RunSize { bytes: 2 * UNIT, cost: 1_000 }));
    assert_eq!(residents(&cache), [0]);
}

#[tokio::test]
async fn executing_run_is_not_evicted() {
    let cache = cache(1);
    suspend(&cache, "acme", 0, 1).await;
    let executing = cache.get(id(0)).unwrap().lock().await;
    assert!(!suspend(&cache, "acme", 1, 100).await);
    drop(executing);
    assert!(suspend(&cache, "acme", 1, 100).await);
}

#[tokio::test]
async fn run_that_waits_long_is_evicted() {
    let (cache, clock) = cache_with_clock(2);
    for run in [0, 1] {
        suspend(&cache, "acme", run, 1).await;
        clock.advance(IDLE_MAX / 2);
    }
    cache.evict_idle();
    assert_eq!(residents(&cache), [1]);
}

#[test]
fn replay_checks_get_rarer_in_a_long_run() {
    let cache = Cache::<()>::new(ResidencyOptions { bytes_max: UNIT, replay_percent: 100 }, Env::system());
    assert!((1..=CHECKED_STEPS).all(|steps| cache.checks_replay(steps)));
    let replayed: u32 = (1..30_000).filter(|steps| cache.checks_replay(*steps)).sum();
    assert!(replayed < 30_000 * CHECKED_STEPS * 3, "{replayed} steps were replayed");
}
