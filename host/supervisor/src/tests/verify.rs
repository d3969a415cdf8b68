//! Tests that completed runs give the same result when they are verified against the generation that ran them.

use forebay_api::{RunComparison, Verification};
use forebay_core::model::ids::EventId;

use super::rollout::{TestHost, hostile, version};
use super::*;

async fn start_host() -> TestHost {
    let host = TestHost::start(forebay_store::testing::Fixture::new().await).await;
    host.roll_out(version(1)).await;
    host
}

async fn newest_event(host: &TestHost) -> EventId {
    let page = forebay_store::PageRequest { after: None, limit: 1 };
    host.fixture.store.queries().list_events(&Default::default(), page).await.unwrap().items[0].id
}

fn counts(verification: &Verification) -> [u64; 3] {
    [verification.same, verification.differing, verification.unknown]
}

#[tokio::test(flavor = "multi_thread")]
async fn completed_runs_reproduce_on_original_generation() {
    let host = start_host().await;
    for number in 0..3 {
        host.deliver_until_done(1, &format!("d-{number}")).await;
    }
    // Each run is verified on the generation that executed it, even after that generation has been replaced.
    host.roll_out(version(2)).await;
    host.deliver_until_done(2, "later").await;
    let before = host.fixture.store.queries().stats().await.unwrap();
    let permit = host.supervisor.rollouts().acquire_upload().await.unwrap();
    let all = host.supervisor.dry_runner().verify_last(Some(hostile()), 100, &permit).await.unwrap();
    assert_eq!((counts(&all), all.runs.len(), all.timed_out), ([4, 0, 0], 0, false));
    let limited = host.supervisor.dry_runner().verify_last(None, 2, &permit).await.unwrap();
    assert_eq!(counts(&limited), [2, 0, 0]);
    let single = host.supervisor.dry_runner().verify_event(newest_event(&host).await).await.unwrap().unwrap();
    assert_eq!((counts(&single), single.runs[0].generation), ([1, 0, 0], GenerationNumber(2)));
    assert!(matches!(single.runs[0].result, RunComparison::Same));
    assert_eq!(host.fixture.store.queries().stats().await.unwrap(), before, "verification has no side effects");
    assert!(host.supervisor.dry_runner().verify_event(EventId::from_bytes([9; 16])).await.unwrap().is_none());
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_work_item_is_not_comparable() {
    let host = start_host().await;
    host.deliver_until_dead(1, "rejected", r#"{"do":"reject","reason":"no"}"#).await;
    let verification = host.supervisor.dry_runner().verify_event(newest_event(&host).await).await.unwrap().unwrap();
    assert_eq!(counts(&verification), [0, 0, 1]);
    let RunComparison::Unknown { reason } = &verification.runs[0].result else { panic!("{verification:?}") };
    assert_eq!(reason, "the run's status is `failed`: only successful runs have an output");
    host.supervisor.drain().await;
}
