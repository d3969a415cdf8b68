//! Callers that wait for runs. The clock stands still unless a test advances it, so only commits wake them.

use forebay_core::model::header::Header;
use forebay_core::model::pack::{Coalescing, ReusedKey};
use forebay_core::model::signal::CallbackToken;
use forebay_core::model::step::StepResponse;
use futures_util::poll;

use super::*;

fn response(body: impl Into<bytes::Bytes>) -> StepResponse {
    StepResponse::new(201, vec![Header { name: "x-id".to_owned(), value: "7".into() }], body)
}

async fn claimed(fixture: &Fixture, key: &str) -> ClaimedWorkItem {
    fixture.deliver(key, None).await;
    fixture.claim(1).await.pop().unwrap()
}

/// Runs `action` once a caller waits for the response of `run`, and returns what the caller gets.
async fn wait_during(fixture: &Fixture, run: WorkItemId, action: impl Future) -> Option<RunResponse> {
    let act = async {
        fixture.store.wait_for_idle_waiters(1).await;
        action.await;
    };
    tokio::join!(fixture.store.runs().wait_for_response(run), act).0.unwrap()
}

#[apply(all_engines)]
#[tokio::test]
async fn response_wakes_only_those_who_wait_for_it() {
    let fixture = start().await;
    let (store, item) = (&fixture.store, claimed(&fixture, "a").await);
    let expected = Some(RunResponse::Loaded(response("hello")));
    assert_eq!(wait_during(&fixture, item.id, fixture.suspend_with_response(&item, response("hello"))).await, expected);
    assert_eq!(store.runs().wait_for_response(item.id).await.unwrap(), expected);

    let mut end = std::pin::pin!(store.runs().wait_for_end(item.id));
    assert!(poll!(&mut end).is_pending());
    store.wait_for_idle_waiters(1).await;
    store.runs().cancel(vec![item.id], CancelMode::Force, fixture.now()).await.unwrap();
    end.await.unwrap();

    let large = claimed(&fixture, "b").await;
    fixture.suspend_with_response(&large, response(vec![0; 20_000])).await;
    assert_eq!(
        store.runs().wait_for_response(large.id).await.unwrap(),
        Some(RunResponse::Large { step: 0, bytes: 20_000 })
    );
    assert_eq!(store.runs().wait_for_response(WorkItemId::from_bytes([9; 16])).await.unwrap(), None);
}

#[apply(all_engines)]
#[tokio::test]
async fn every_end_wakes_the_waiters() {
    let fixture = start().await;
    let (store, now) = (&fixture.store, fixture.now());
    let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
    for (key, disposition) in [("done", done(vec![])), ("dead", dead)] {
        let item = claimed(&fixture, key).await;
        assert_eq!(wait_during(&fixture, item.id, fixture.finish(&item, disposition)).await, None);
    }

    let project = async |key: &str| {
        let webhook = fixture.webhook(vec![fixture.event(key, Some("repo"), key)]);
        let id = webhook.events[0].work_item_id;
        store.work().enqueue(Webhook { coalescing: Coalescing::SourceProjection, ..webhook }).await.unwrap();
        id
    };
    let (active, queued) = (project("active").await, project("queued").await);
    assert_eq!(wait_during(&fixture, queued, project("later")).await, None);
    let pack = pack();
    let drain = store.work().drain_generation(&pack, GenerationNumber(1), DrainTarget::DeadLetter, now);
    assert_eq!(wait_during(&fixture, active, drain).await, None);
}

#[apply(server_engines)]
#[tokio::test]
async fn commit_of_another_host_is_found_by_polling() {
    let fixture = start().await;
    let other = fixture.peer(0).await;
    let item = claimed(&other, "a").await;
    let respond = async {
        other.suspend_with_response(&item, response("hello")).await;
        fixture.advance(Duration::from_millis(4));
    };
    assert_eq!(wait_during(&fixture, item.id, respond).await, Some(RunResponse::Loaded(response("hello"))));
}

#[tokio::test]
async fn response_that_was_not_synced_is_not_returned() {
    let fixture = Fixture::new().await;
    let (store, item) = (&fixture.store, claimed(&fixture, "a").await);
    let disk = store.pause_sync().await;
    let mut respond = Box::pin(fixture.suspend_with_response(&item, response("hello")));
    assert!(poll!(&mut respond).is_pending());
    while fixture.state(item.id).await != WorkState::Waiting {
        tokio::task::yield_now().await;
    }
    let mut wait = std::pin::pin!(store.runs().wait_for_response(item.id));
    assert!(poll!(&mut wait).is_pending());
    // Reads are in order, so the first waiter has found the response by the time this one is idle.
    let mut later = std::pin::pin!(store.runs().wait_for_end(item.id));
    assert!(poll!(&mut later).is_pending());
    store.wait_for_idle_waiters(1).await;
    assert!(poll!(&mut wait).is_pending());
    store.fail_sync();
    drop(disk);
    assert!(wait.await.is_err());
}

#[apply(all_engines)]
#[tokio::test]
async fn reused_key_can_be_refused() {
    let fixture = start().await;
    let enqueue = async |source, body: &str| {
        let webhook = fixture.webhook(vec![fixture.event("key", source, body)]);
        fixture.store.work().enqueue(Webhook { reused_key: ReusedKey::Refuse, ..webhook }).await.unwrap()
    };
    let EnqueueOutcome::Stored { events, .. } = enqueue(Some("a"), "1").await else { panic!("the key is new") };
    assert!(matches!(enqueue(Some("a"), "1").await, EnqueueOutcome::Duplicate { .. }));
    for (source, body) in [(Some("a"), "2"), (Some("b"), "1"), (None, "1")] {
        assert_eq!(enqueue(source, body).await, EnqueueOutcome::Conflict);
    }
    let run = fixture.store.runs().original_run(events[0]).await.unwrap().unwrap();
    assert!(!fixture.store.queries().run_start(run).await.unwrap().unwrap().is_from_api());
    assert_eq!(fixture.drain().await, [run]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn callback_is_verified_and_follows_replays() {
    let fixture = start().await;
    let (store, now, item) = (&fixture.store, fixture.now(), claimed(&fixture, "a").await);
    let token = fixture.suspend_with_callback(&item).await;
    for step in [0, 1, u32::MAX] {
        assert_eq!(store.runs().callback(&CallbackToken::new(item.id, step, b"guess")).await.unwrap(), None);
    }
    let state = async || store.runs().callback(&token).await.unwrap().unwrap().state;
    assert_eq!(state().await, WorkState::Waiting);
    store.work().drain_generation(&pack(), GenerationNumber(1), DrainTarget::DeadLetter, now).await.unwrap();
    assert_eq!(state().await, WorkState::Dead);
    let replay = fixture.replay_first(item.id).await;
    assert_eq!(state().await, WorkState::Ready);
    store.runs().cancel(vec![replay], CancelMode::Force, now).await.unwrap();
    assert_eq!(state().await, WorkState::Done);
}

#[apply(all_engines)]
#[tokio::test]
async fn callback_is_gone_once_a_replay_starts_over() {
    let fixture = start().await;
    let (store, item) = (&fixture.store, claimed(&fixture, "a").await);
    let token = fixture.suspend_with_callback(&item).await;
    store.work().drain_generation(&pack(), GenerationNumber(1), DrainTarget::DeadLetter, fixture.now()).await.unwrap();
    let replay = Replay { from_step: Some(0), allows_repeats: true, ..fixture.replay_request(item.id) };
    store.work().replay(vec![replay]).await.unwrap();
    assert_eq!(store.runs().callback(&token).await.unwrap().unwrap().state, WorkState::Done);
}
