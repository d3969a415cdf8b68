//! Tests of when ordering lanes, generations, packs and the hashes of erased Events are deleted, and of how hosts
//! divide the work of retention.

use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::pack::ReusedKey;
use forebay_core::model::retention::DAY;

use super::execution::{Execution, call, children, outcomes, send_signal, spawn, wait_for};
use super::retention::{POLICY, run_retention};
use super::*;

const GRACE: Duration = Duration::from_secs(45);

async fn count(fixture: &Fixture, table: &str) -> i64 {
    RawConnection::open(fixture).await.count(&format!("SELECT count(*) FROM {table}")).await
}

/// Lets retention do all that it can to generations, and returns those that are left, negated if they are closed.
async fn purge_generations(fixture: &Fixture, closed: &mut ClosedGenerations) -> Vec<i64> {
    let packs = fixture.store.packs();
    while packs.purge_generations(POLICY.events, GRACE, closed, fixture.now()).await.unwrap().is_some() {}
    while packs.purge_removed(POLICY.events, 8, fixture.now()).await.unwrap() {}
    let generations = packs.generations(&pack()).await.unwrap().into_iter().rev();
    generations.map(|kept| i64::from(kept.number.0) * if kept.closed_at.is_some() { -1 } else { 1 }).collect()
}

pub(super) async fn erase_source(fixture: &Fixture, source: &str) {
    fixture.store.tenants().directory().set_erasure_key(ErasureKey::derive([7; 32]));
    let filter = EventFilter { tenant: Some(tenant()), key: Some(source.to_owned()), ..EventFilter::default() };
    fixture.store.retention().begin_erasure(&ErasureSelector::Search(Box::new(filter))).await.unwrap();
    while fixture.store.retention().advance_erasures().await.unwrap() != ErasureRound::Idle {
        fixture.advance(Duration::from_secs(1));
    }
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn lane_is_deleted_only_without_work() {
    let fixture = start().await;
    fixture.deliver("a", Some("finished")).await;
    fixture.drain().await;
    fixture.deliver("b", Some("failed")).await;
    fixture.finish_next(Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    fixture.deliver("c", Some("queued")).await;
    let purge = async || fixture.store.retention().purge_lanes(0, 64, fixture.now()).await.unwrap();
    assert_eq!(purge().await, (0, None), "the lane has just been used");
    fixture.advance(DAY);
    assert_eq!((purge().await, count(&fixture, "lane").await), ((1, None), 2));
    for key in ["d", "e"] {
        fixture.deliver(key, Some("finished")).await;
    }
    assert_eq!(fixture.claim(9).await.len(), 2, "the new lane orders its runs");
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn webhook_that_races_with_the_deletion_of_its_lane_is_run() {
    let fixture = start().await;
    for round in 0..40 {
        fixture.advance(DAY);
        let key = round.to_string();
        let delivery = async {
            // Shifts the webhook's transaction against the deletion's.
            for _ in 0..round % 5 {
                fixture.queue_state(1).await;
            }
            fixture.deliver(&key, Some("source")).await
        };
        tokio::join!(fixture.store.retention().purge_lanes(0, 64, fixture.now()), delivery).0.unwrap();
        assert_eq!(fixture.drain().await.len(), 1);
    }
    fixture.assert_counters_match().await;
}

/// Any number of hosts may run retention concurrently, and they divide the work.
#[apply(all_engines)]
#[tokio::test]
async fn hosts_delete_disjoint_shares() {
    let fixture = start().await;
    fixture.enqueue((0..384).map(|n| fixture.event(&n.to_string(), None, "body")).collect()).await;
    fixture.finish_all(done(vec![])).await;
    fixture.advance(31 * DAY);
    for index in 0..3 {
        let scan = PurgeScan { from: None, limit: 128, share: HostShare { index, hosts: 3 } };
        let page =
            fixture.store.retention().purge(RetentionCategory::Events, &POLICY, scan, fixture.now()).await.unwrap();
        assert_eq!((page.deleted.events, page.overdue_by), (128, DAY));
    }
    assert_eq!(count(&fixture, "receipt").await, 0);
}

/// A generation stays while a retained execution or timer names it. Before a generation is deleted, the host closes it
/// to new work and waits for open transactions.
#[apply(all_engines)]
#[tokio::test]
async fn generation_is_closed_and_then_deleted_unless_something_names_it() {
    let fixture = start().await;
    let mut timer = fixture.action("later", START + 900 * DAY);
    timer.action.as_mut().unwrap().generation = GenerationNumber(2);
    fixture.emit(vec![timer]).await;
    for digest in 2..=6 {
        fixture.install(digest).await;
    }
    let closed = &mut ClosedGenerations::default();
    assert_eq!(purge_generations(&fixture, closed).await, [1, 2, 3, 4, 5, 6]);
    fixture.advance(31 * DAY);
    // A run names the first and a timer the second, and a rollback needs the fifth.
    assert_eq!(purge_generations(&fixture, closed).await, [1, 2, -3, -4, 5, 6]);
    let stale =
        Webhook { generation: GenerationNumber(3), ..fixture.webhook(vec![fixture.event("stale", None, "body")]) };
    assert!(matches!(fixture.store.work().enqueue(stale).await, Err(StoreError::Rejected(_))));
    fixture.store.packs().keep(&pack(), GenerationNumber(4), fixture.now()).await.unwrap();
    fixture.clock.jump_to(fixture.now() + DAY);
    assert_eq!(purge_generations(&fixture, closed).await, [1, 2, -3, 4, 5, 6], "a jump of the clock is no wait");
    fixture.advance(GRACE);
    assert_eq!(purge_generations(&fixture, closed).await, [1, 2, 4, 5, 6]);
}

#[apply(all_engines)]
#[tokio::test]
async fn generation_that_a_rollback_went_to_outlasts_the_one_that_it_left() {
    let fixture = start().await;
    fixture.install(2).await;
    let (packs, first) = (fixture.store.packs(), GenerationNumber(1));
    packs.activate(&pack(), Some(first), None, UnstartedRuns::Keep, fixture.now()).await.unwrap();
    for digest in 3..=4 {
        fixture.install(digest).await;
    }
    fixture.advance(31 * DAY);
    packs.keep(&pack(), GenerationNumber(2), fixture.now()).await.unwrap();
    // Without the first, two rollbacks would end at the second.
    assert_eq!(purge_generations(&fixture, &mut ClosedGenerations::default()).await, [1, 2, 3, 4]);
}

#[apply(all_engines)]
#[tokio::test]
async fn last_generation_with_the_former_name_of_a_sql_destination_is_kept() {
    let fixture = start().await;
    for (digest, destination) in [(2, "former"), (3, "former"), (4, "db"), (5, "db"), (6, "db")] {
        let definition = serde_json::json!({"sql": "SELECT :id", "key": ["id"], "key_scope": "payment"});
        let statement = serde_json::json!({"destination": destination, "name": "pay", "definition": definition});
        let statements = serde_json::json!({"approved": [], "unapproved": [statement]});
        let statements = serde_json::from_value(statements).unwrap();
        let manifest = crate::StoredManifest { statements, ..Default::default() };
        let packs = fixture.store.packs();
        packs.install(&pack(), [digest; 32], manifest, "wasm".into(), InstallMode::Active, START).await.unwrap();
    }
    fixture.advance(31 * DAY);
    assert_eq!(purge_generations(&fixture, &mut ClosedGenerations::default()).await, [-1, -2, 3, -4, 5, 6]);
}

/// A removed pack's generation numbers are not reused while a host may still know them.
#[apply(all_engines)]
#[tokio::test]
async fn removed_pack_outlasts_its_runs_and_never_reuses_a_number() {
    let fixture = start().await;
    let packs = fixture.store.packs();
    let closed = &mut ClosedGenerations::default();
    let remove = async || {
        assert!(!packs.remove(&pack(), fixture.now()).await.unwrap(), "the pack is active");
        packs.activate(&pack(), None, None, UnstartedRuns::Keep, fixture.now()).await.unwrap();
        assert!(packs.remove(&pack(), fixture.now()).await.unwrap());
    };
    let mut after_a_month = async || {
        purge_generations(&fixture, closed).await;
        fixture.advance(31 * DAY);
        purge_generations(&fixture, closed).await
    };
    fixture.deliver("kept", None).await;
    fixture.drain().await;
    remove().await;
    assert_eq!(after_a_month().await, [-1]);
    run_retention(&fixture, &POLICY).await;
    assert!(after_a_month().await.is_empty());
    assert_eq!(fixture.install(1).await.number, GenerationNumber(2));
    assert_eq!(after_a_month().await, [2]);
    remove().await;
    after_a_month().await;
    after_a_month().await;
    assert_eq!(count(&fixture, "pack").await, 0);
}

/// Only keyed hashes of an erased event's keys and body stay, for `retention.events_days`. Nothing is stored of a
/// duplicate.
#[apply(all_engines)]
#[tokio::test]
async fn deduplication_decides_as_before_an_erasure() {
    let fixture = start().await;
    let send = async |reused_key, source, body| {
        let webhook = Webhook { reused_key, ..fixture.webhook(vec![fixture.event("key", Some(source), body)]) };
        match fixture.store.work().enqueue(webhook).await.unwrap() {
            EnqueueOutcome::Duplicate { receipt_id, events, .. } => format!("duplicate of {receipt_id} {events:?}"),
            EnqueueOutcome::Stored { .. } => "stored".to_owned(),
            outcome => format!("{outcome:?}"),
        }
    };
    let decisions = async || {
        [
            send(ReusedKey::NewEvent, "ada", "first").await,
            send(ReusedKey::NewEvent, "ada", "under a derived key").await,
            send(ReusedKey::Variant, "ada", "variant").await,
            send(ReusedKey::Refuse, "ada", "first").await,
            send(ReusedKey::Refuse, "ada", "conflict").await,
            send(ReusedKey::Refuse, "bob", "first").await,
        ]
    };
    decisions().await;
    let before = decisions().await;
    erase_source(&fixture, "ada").await;
    assert_eq!(decisions().await, before);
    for table in ["event", "event_duplicate", "event_body", "receipt", "work_item", "lane WHERE `key` = 'ada'"] {
        assert_eq!(count(&fixture, table).await, 0, "{table}");
    }
    assert_eq!(send(ReusedKey::NewEvent, "bob", "first").await, "stored");
    fixture.advance(31 * DAY);
    assert_eq!(fixture.store.retention().purge_erased(POLICY.events, 64, fixture.now()).await.unwrap(), 2);
    assert_eq!(send(ReusedKey::NewEvent, "ada", "first").await, "stored");
}

#[apply(all_engines)]
#[tokio::test]
async fn erasure_of_a_failed_head_unblocks_its_lane_and_needs_the_key_from_then_on() {
    let fixture = start().await;
    fixture.deliver("erased", Some("shared")).await;
    let (_, behind) = fixture.deliver("behind", Some("shared")).await;
    fixture.finish_next(Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    erase_source(&fixture, "erased").await;
    assert_eq!(fixture.claim(9).await[0].id, behind);
    let fixture = fixture.into_reopened().await;
    let again = fixture.webhook(vec![fixture.event("erased", Some("shared"), "erased")]);
    assert!(matches!(fixture.store.work().enqueue(again).await, Err(StoreError::Rejected(_))));
}

/// Counts the steps that have a child's input or source key, or a signal's key.
async fn inputs(fixture: &Fixture) -> i64 {
    count(fixture, "step WHERE length(request_body) > 0 OR path <> ''").await
}

/// The input and outcome of an erased child, and the key and body of an erased signal, are also erased from the
/// journals of other runs.
#[apply(all_engines)]
#[tokio::test]
async fn erasure_reaches_the_journals_of_a_failed_parent_and_its_replay() {
    let fixture = start().await;
    let operations = [call(Some("ada")), call(Some("bob")), spawn(Some("ada")), wait_for("ada")];
    let parent = Execution::begin(&fixture, None).await.start(operations).suspend().await;
    for (child, result) in children(&fixture, parent).await.into_iter().zip(["of ada", "of bob"]) {
        Execution::claim(&fixture, child).await.complete(result).await;
    }
    send_signal(&fixture, "ada", "from ada").await;
    Execution::resume(&fixture, parent).await.fail().await;
    let replay = fixture.replay_first(parent).await;
    Execution::claim(&fixture, replay).await.fail().await;

    erase_source(&fixture, "ada").await;
    for run in [parent, replay] {
        let outcomes = outcomes(&fixture, run).await;
        assert_eq!([&outcomes[0], &outcomes[1], &outcomes[3]], ["cancelled", "of bob", "cancelled"]);
    }
    assert_eq!(inputs(&fixture).await, 2, "only those of the other child should be left");
    let error = fixture.store.queries().run(parent).await.unwrap().unwrap().listed.run.error.unwrap();
    assert!(error.message.contains("erased"), "{error:?}");
}

#[apply(all_engines)]
#[tokio::test]
async fn unfinished_parent_keeps_the_result_of_an_erased_child_until_it_ends() {
    let fixture = start().await;
    let parent = Execution::begin(&fixture, None).await.start([call(Some("ada"))]).suspend().await;
    Execution::claim(&fixture, children(&fixture, parent).await[0]).await.complete("of ada").await;
    erase_source(&fixture, "ada").await;
    let retention = fixture.store.retention();
    retention.purge_erased(POLICY.events, 64, fixture.now()).await.unwrap();
    assert_eq!((inputs(&fixture).await, outcomes(&fixture, parent).await), (0, vec!["of ada".to_owned()]));

    Execution::claim(&fixture, parent).await.fail().await;
    retention.purge_erased(POLICY.events, 64, fixture.now()).await.unwrap();
    assert_eq!(outcomes(&fixture, parent).await, ["cancelled"]);
}
