//! Tests for previewing generations on past events.

use futures_util::FutureExt as _;

use super::rollout::{TestHost, hostile, version, with_manifest};
use super::*;
use crate::{PreviewBaseline, RolloutError};

async fn host_with_events() -> TestHost {
    let host = TestHost::start(forebay_store::testing::Fixture::new().await).await;
    host.roll_out(version(1)).await;
    for number in 0..5 {
        host.deliver_until_done(1, &format!("d-{number}")).await;
    }
    host
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_generation_has_no_differences_or_side_effects() {
    let host = host_with_events().await;
    let before = host.fixture.store.queries().stats().await.unwrap();
    let permit = host.supervisor.rollouts().acquire_upload().await.unwrap();
    for against in
        [PreviewBaseline::Active, PreviewBaseline::Recorded, PreviewBaseline::Generation(GenerationNumber(1))]
    {
        let preview = host.supervisor.dry_runner().preview_file(version(2), against, 100, &permit).await.unwrap();
        assert_eq!((preview.events, preview.changed, preview.timed_out), (5, 0, false));
        assert!(preview.before.fuel > 0 && preview.before.fuel == preview.after.fuel, "{preview:?}");
    }
    let limited =
        host.supervisor.dry_runner().preview_file(version(2), PreviewBaseline::Active, 3, &permit).await.unwrap();
    assert_eq!(limited.events, 3);
    assert_eq!(host.fixture.store.queries().stats().await.unwrap(), before);
    assert_eq!(host.fixture.store.packs().list_generations(Some(&hostile())).await.unwrap().len(), 1);
    assert!(host.supervisor.rollouts().acquire_upload().now_or_never().is_none(), "only one upload permit exists");
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_include_both_outcomes() {
    let host = host_with_events().await;
    let low_fuel = with_manifest(|text| text.replace("fuel = 200_000_000", "fuel = 1_000"));
    let permit = host.supervisor.rollouts().acquire_upload().await.unwrap();
    let renamed = with_manifest(|text| text.replace("path = \"hostile\"", "path = \"renamed\""));
    for (file, reason) in [(low_fuel, "out_of_fuel"), (renamed, "does not declare the route")] {
        let preview =
            host.supervisor.dry_runner().preview_file(file, PreviewBaseline::Active, 100, &permit).await.unwrap();
        assert_eq!((preview.events, preview.changed), (5, 5));
        assert_eq!((preview.before.failures, preview.after.failures), (0, 5));
        let difference = &preview.differences[0];
        assert!(difference.before.failure.is_none(), "{difference:?}");
        assert!(difference.after.failure.as_ref().is_some_and(|failure| failure.contains(reason)));
    }
    host.supervisor.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_recording_fails_the_preview() {
    let host = host_with_events().await;
    let mut database = forebay_store::testing::RawConnection::open(&host.fixture).await;
    database.execute("ALTER TABLE step RENAME TO unreadable").await;
    let permit = host.supervisor.rollouts().acquire_upload().await.unwrap();
    let result = host.supervisor.dry_runner().preview_file(version(2), PreviewBaseline::Active, 5, &permit).await;
    assert!(matches!(result, Err(RolloutError::Store(_))), "{result:?}");
    host.supervisor.drain().await;
}
