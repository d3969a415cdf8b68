//! Installing, activating and draining pack generations.

use forebay_core::model::generation::GenerationStage;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::names::PackName;
use forebay_core::model::statements::GenerationStatements;
use forebay_sql::query;

use super::rollout::patterned_bytes;
use super::*;

const FIRST: GenerationNumber = GenerationNumber(1);
const SECOND: GenerationNumber = GenerationNumber(2);

#[apply(all_engines)]
#[tokio::test]
async fn statements_and_approvals_belong_to_one_generation() {
    let fixture = start().await;
    let packs = || fixture.store.packs();
    let (_, run) = fixture.deliver("d-1", None).await;
    fixture.install(2).await;
    let statement = serde_json::json!({"destination": "db", "name": "get", "definition": {"sql": "SELECT '😀'"}});
    let approved: GenerationStatements =
        serde_json::from_value(serde_json::json!({"approved": [statement], "unapproved": []})).unwrap();
    packs().set_approvals(&pack(), [2; 32], &approved).await.unwrap();

    let generation = packs().generation_of_run(run).await.unwrap().unwrap();
    assert_eq!((generation.number, generation.digest), (FIRST, [1; 32]));
    assert!(packs().statements(&pack(), [1; 32]).await.unwrap().is_empty());
    assert_eq!(packs().statements(&pack(), [2; 32]).await.unwrap(), approved);
    assert_eq!(packs().active_statements().await.unwrap(), [(pack(), approved)]);
}

#[apply(all_engines)]
#[tokio::test]
async fn chunked_component_round_trips() {
    let fixture = start().await;
    for (digest, bytes) in [(2, 0), (3, 1), (4, 1024 * 1024), (5, 5 * 1024 * 1024 + 17)] {
        let component = patterned_bytes(bytes);
        let installed = fixture.stage(digest, component.clone()).await;
        let stored = fixture.store.packs().generation(&pack(), installed.number).await.unwrap().unwrap();
        assert_eq!(stored.component_bytes, u64::from(bytes));
        assert!(fixture.store.packs().component(&stored).await.unwrap() == component, "{bytes}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn installed_generation_is_staged_until_activated() {
    let fixture = start().await;
    assert_eq!(fixture.stage(2, patterned_bytes(10)).await, InstallOutcome { number: SECOND, is_new: true });
    assert_eq!(fixture.stages().await, [(2, "staged", 0), (1, "active", 0)]);
    assert_eq!(fixture.stage(2, patterned_bytes(10)).await, InstallOutcome { number: SECOND, is_new: false });
    fixture.deliver("d-1", None).await;
    assert_eq!(fixture.activate(SECOND).await, ActivateOutcome::Activated { previous: Some(FIRST) });
    assert_eq!(fixture.activate(SECOND).await, ActivateOutcome::AlreadyActive);
    assert_eq!(fixture.stages().await, [(2, "active", 0), (1, "draining", 1)]);
    // Events finish on the generation that admitted them.
    let item = fixture.claim_on(FIRST).await.pop().unwrap();
    fixture.finish(&item, done(vec![])).await;
    assert_eq!(fixture.stages().await, [(2, "active", 0), (1, "retired", 0)]);
}

#[apply(all_engines)]
#[tokio::test]
async fn activation_checks_target_and_expected_generation() {
    let fixture = start().await;
    fixture.stage(2, patterned_bytes(10)).await;
    assert_eq!(fixture.activate(GenerationNumber(9)).await, ActivateOutcome::NotFound);
    let now = fixture.now();
    let unknown: PackName = "unknown".parse().unwrap();
    assert_eq!(
        fixture.store.packs().activate(&unknown, None, None, UnstartedRuns::Move, now).await.unwrap(),
        ActivateOutcome::NotFound
    );
    let conflict =
        fixture.store.packs().activate(&pack(), Some(SECOND), Some(SECOND), UnstartedRuns::Move, now).await.unwrap();
    assert_eq!(conflict, ActivateOutcome::Conflict { active: Some(FIRST) });
    let deactivated = fixture.store.packs().activate(&pack(), None, None, UnstartedRuns::Move, now).await.unwrap();
    assert_eq!(deactivated, ActivateOutcome::Activated { previous: Some(FIRST) });
    assert!(fixture.store.packs().serving_generations().await.unwrap().is_empty());
    assert_eq!(fixture.activate(FIRST).await, ActivateOutcome::Activated { previous: None });
}

/// A webhook that races with an activation belongs to exactly one generation, although it locks neither the tenant nor
/// the pack.
#[apply(all_engines)]
#[tokio::test]
async fn concurrent_activations_lose_no_webhooks() {
    let fixture = start().await;
    fixture.stage(2, patterned_bytes(10)).await;
    let webhooks = (0..40).map(|number| {
        let event = fixture.event(&format!("d-{number}"), Some("s"), "body");
        let generation = GenerationNumber(1 + number % 2);
        let webhook = Webhook { generation, ..fixture.webhook(vec![event]) };
        fixture.store.work().enqueue(webhook)
    });
    let activations = (0..20).map(|number| fixture.activate(GenerationNumber(1 + number % 2)));
    let (stored, activated) =
        tokio::join!(futures_util::future::join_all(webhooks), futures_util::future::join_all(activations));
    assert!(stored.into_iter().all(|result| matches!(result, Ok(EnqueueOutcome::Stored { .. }))));
    assert!(activated.iter().all(|result| *result != ActivateOutcome::NotFound));
    assert_eq!(fixture.stages().await.iter().map(|(_, _, unfinished)| unfinished).sum::<u64>(), 40);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn drain_moves_waiting_work_in_order() {
    let fixture = start().await;
    let (_, head) = fixture.deliver("a-1", Some("a")).await;
    let (_, next) = fixture.deliver("a-2", Some("a")).await;
    let (_, running) = fixture.deliver("b-1", None).await;
    let claimed = fixture.claim(10).await;
    let released = claimed.iter().find(|item| item.id == head).unwrap();
    fixture.finish(released, Disposition::Release).await;
    fixture.stage(2, patterned_bytes(10)).await;
    fixture.activate(SECOND).await;

    assert_eq!(
        fixture.drain_generation(FIRST, DrainTarget::Generation(SECOND)).await,
        (2, 1),
        "leased work must not be moved"
    );
    fixture.assert_counters_match().await;
    assert_eq!(ids(&fixture.claim_on(FIRST).await), []);
    let moved = fixture.claim_on(SECOND).await;
    assert_eq!(ids(&moved), [head]);
    fixture.finish(&moved[0], done(vec![])).await;
    assert_eq!(ids(&fixture.claim_on(SECOND).await), [next]);
    let running = claimed.into_iter().find(|item| item.id == running).unwrap();
    assert_eq!(fixture.finish(&running, done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(fixture.stages().await, [(2, "active", 1), (1, "retired", 0)]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn drain_moves_and_fences_expired_leases() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    let lost = fixture.claim(1).await.pop().unwrap();
    fixture.stage(2, patterned_bytes(10)).await;
    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::Generation(SECOND)).await, (0, 1));
    fixture.advance(LEASE * 2);
    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::Generation(SECOND)).await, (1, 0));
    let reclaimed = fixture.claim_on(SECOND).await.pop().unwrap();
    assert!(reclaimed.id == lost.id && reclaimed.epoch > lost.epoch && reclaimed.reclaimed);
    assert_eq!(fixture.finish(&lost, done(vec![])).await, FinishOutcome::NotRecorded);
    assert_eq!(fixture.finish(&reclaimed, done(vec![])).await, FinishOutcome::Applied);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn dead_letter_drain_unblocks_both_lanes() {
    let fixture = start().await;
    fixture.stage(2, patterned_bytes(10)).await;
    fixture.deliver_strict("strict", "s-1", Some("a")).await;
    // Head of its source lane, but second in the route lane.
    fixture.deliver_strict("strict", "s-2", Some("b")).await;
    let (fresh, webhook) = fixture.strict_webhook("strict", "s-3", Some("b"));
    fixture.store.work().enqueue(Webhook { generation: SECOND, ..webhook }).await.unwrap();

    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::DeadLetter).await, (2, 0));
    assert_eq!(ids(&fixture.claim_on(SECOND).await), [fresh]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn dead_letter_drain_unblocks_lane_and_allows_replay() {
    let fixture = start().await;
    fixture.stage(2, patterned_bytes(10)).await;
    let mut old = Vec::new();
    for key in ["a-1", "a-2", "a-3"] {
        old.push(fixture.deliver(key, Some("a")).await.1);
    }
    let event = fixture.event("a-4", Some("a"), "body");
    let fresh = event.work_item_id;
    let webhook = Webhook { generation: SECOND, ..fixture.webhook(vec![event]) };
    fixture.store.work().enqueue(webhook).await.unwrap();

    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::DeadLetter).await, (3, 0));
    fixture.assert_counters_match().await;
    for id in &old {
        let detail = fixture.store.queries().work_item(*id).await.unwrap().unwrap();
        assert_eq!((detail.state, detail.failures), (WorkState::Dead, 0));
        assert!(detail.failure.unwrap().message.contains("drained generation 1"));
    }
    assert_eq!(ids(&fixture.claim_on(SECOND).await), [fresh]);
    assert_eq!(fixture.replay(old[1]).await, ReplayOutcome::Overtaken(Some(fresh)));
    let request = Replay { from_step: Some(0), ..fixture.replay_request(old[1]) };
    assert_eq!(
        fixture.store.work().replay(vec![request.clone()]).await.unwrap(),
        [ReplayOutcome::Replayed(request.child)]
    );
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn orphaned_chunks_are_removed_after_grace_period() {
    let fixture = start().await;
    fixture.store.packs().store_component([9; 32], &patterned_bytes(10), fixture.now()).await.unwrap();
    let orphans = async || {
        let count = query!("SELECT count(*) FROM component_chunk WHERE digest = :digest", digest = [9_u8; 32]);
        fixture.store.query_optional::<i64, _>(count).await.unwrap().unwrap()
    };
    assert!(!fixture.store.packs().purge_component(fixture.now()).await.unwrap());
    assert_eq!(orphans().await, 1, "an installation may still be in progress");
    fixture.advance(Duration::from_secs(2 * 24 * 60 * 60));
    while fixture.store.packs().purge_component(fixture.now()).await.unwrap() {}
    assert_eq!(orphans().await, 0);
    let first = fixture.store.packs().generation(&pack(), FIRST).await.unwrap().unwrap();
    fixture.store.packs().component(&first).await.unwrap();
    assert_eq!(GenerationStage::new(first.active, true, 0), GenerationStage::Active);
}

#[apply(all_engines)]
#[tokio::test]
async fn drain_treats_lease_deadline_as_inclusive() {
    let fixture = start().await;
    fixture.stage(2, patterned_bytes(10)).await;
    fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.advance(LEASE);
    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::DeadLetter).await.0, 0);
    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::DeadLetter).await, (1, 0));
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::NotRecorded);
}

/// Serving, draining and recounting rely on the rows, not the counters.
#[apply(all_engines)]
#[tokio::test]
async fn counter_drift_does_not_block_work() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    fixture.stage(2, patterned_bytes(10)).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE pack SET active_generation = 2").await;
    raw.execute("UPDATE work_item_counter SET count = count - 1").await;
    raw.execute("INSERT INTO message_counter (state, stripe, count) VALUES (7, 3, 5)").await;
    let serving = fixture.store.packs().serving_generations().await.unwrap();
    assert_eq!(serving.iter().map(|serving| serving.number.0).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(fixture.store.health().counter_mismatches().await.unwrap().len(), 2);

    let drift = counters::counter_mismatches(&mut raw.connection()).await.unwrap();
    let recounted = counters::recount(&mut raw.connection()).await.unwrap();
    assert_eq!((drift.len(), recounted), (2, drift));
    fixture.assert_counters_match().await;
    assert_eq!(counters::recount(&mut raw.connection()).await.unwrap(), []);

    raw.execute("UPDATE work_item_counter SET count = count - 1").await;
    assert_eq!(fixture.drain_generation(FIRST, DrainTarget::Generation(SECOND)).await.0, 1);
    assert_eq!(fixture.claim_on(SECOND).await.len(), 1);
    raw.close().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn counters_of_inactive_generations_are_folded() {
    const ROWS: &str = "SELECT count(*) FROM work_item_counter WHERE generation = 1";
    let fixture = start().await;
    for key in ["finished", "pending"] {
        fixture.deliver(key, None).await;
    }
    fixture.finish_next(done(vec![])).await;
    let mut raw = RawConnection::open(&fixture).await;
    let while_active = raw.count(ROWS).await;
    assert!(!fixture.store.health().fold_old_counters().await.unwrap());
    assert_eq!(raw.count(ROWS).await, while_active);

    fixture.stage(2, patterned_bytes(10)).await;
    fixture.activate(SECOND).await;
    assert!(!fixture.store.health().fold_old_counters().await.unwrap());
    assert_eq!(raw.count(ROWS).await, 2, "only `ready` and `done` are not zero");

    let item = fixture.claim_on(FIRST).await.pop().unwrap();
    fixture.finish(&item, done(vec![])).await;
    assert!(!fixture.store.health().fold_old_counters().await.unwrap());
    assert_eq!(raw.count(ROWS).await, 1);
    fixture.assert_counters_match().await;
}
