//! Notifications: which changes cause one, and how the rules for messages apply to them.

use forebay_api::{ConnectionCause, ConnectionNotice, Notification};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::{Coalescing, ReusedKey};
use forebay_core::model::retention::DAY;
use forebay_core::model::storage::{NOTIFICATION_BACKLOG_MAX, StorageQuota, Usage};
use forebay_core::model::tenant::{Tenant, TenantDirectory, TenantState};
use futures_util::future::join_all;
use serde_json::json;

use super::coalescing::finish_with_successor;
use super::execution::{
    Execution, SLEEP, call, cancel, children, commit_group, fire, run_with, spawn, start_with_shard, steps, successor,
};
use super::flows::{answer, next_step, purge_everything, request};
use super::publishing::{admit, outcome, record};
use super::*;
use crate::testing::GENERATION;

const MINUTE: Duration = Duration::from_secs(60);

fn enable(fixture: &Fixture) {
    fixture.store.messages().set_notification_destination(Some("app".parse().unwrap()));
}

/// Creates a fixture that stores notifications, and acquires its only shard.
async fn start_notifying() -> (Fixture, ShardLease) {
    let (fixture, lease) = start_with_shard().await;
    enable(&fixture);
    (fixture, lease)
}

/// Stores a run as the API does, and returns it.
async fn start_through_api(fixture: &Fixture) -> WorkItemId {
    let event = fixture.event(&format!("{:?}", fixture.entropy()), None, "{}");
    let id = event.work_item_id;
    let webhook = Webhook { kind: WebhookKind::Start, ordering: Ordering::None, ..fixture.webhook(vec![event]) };
    fixture.store.work().enqueue(webhook).await.unwrap();
    id
}

/// Returns each notification about a run as its ID and `TYPE FLOW STATUS CAUSE`.
async fn about_runs(fixture: &Fixture) -> Vec<(WorkItemId, String)> {
    let mut found = Vec::new();
    for (_, notification) in fixture.notifications().await {
        let kind = notification.type_name().trim_start_matches("forebay.run.");
        if let Notification::RunFailed { data, .. }
        | Notification::RunStuck { data, .. }
        | Notification::RunEnded { data, .. } = notification
        {
            let cause = data.cause.as_deref().unwrap_or("-");
            found.push((data.run_id, format!("{kind} {} {} {cause}", data.flow, data.status)));
        }
    }
    found
}

fn notice(run: WorkItemId, text: &str) -> (WorkItemId, String) {
    (run, text.to_owned())
}

/// Notifies of a change to a connection of `tenant`.
async fn remove_connection(fixture: &Fixture, tenant: &TenantName, version: u64) {
    let app = "crm".parse().unwrap();
    let data = ConnectionNotice {
        tenant: tenant.clone(),
        app,
        id: None,
        name: "default".parse().unwrap(),
        cause: ConnectionCause::Disconnected,
    };
    let notification = Notification::ConnectionRemoved { timestamp: fixture.now(), data };
    let write = fixture.store.write("notify", move |tx| {
        tx.notifications.add(notification, version);
        Box::pin(async { Ok(()) })
    });
    write.await.unwrap();
}

async fn usage_of(fixture: &Fixture, tenant: &TenantName) -> Usage {
    fixture.store.tenants().usage(std::slice::from_ref(tenant)).await.unwrap().get(tenant)
}

/// A notification is stored by the transaction that commits its change, and has exactly one message ID, despite
/// unconfirmed commits.
#[apply(all_engines)]
#[tokio::test]
async fn failure_and_its_notification_are_committed_together() {
    let (fixture, _) = start_notifying().await;
    let item = Execution::begin(&fixture, None).await.item;
    let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
    let finish = fixture.finish_request(&item, dead);
    for (fault, stored) in [(CommitFault::BeforeCommit, 0), (CommitFault::AfterCommit, 1)] {
        fixture.store.inject_fault(fault);
        fixture.store.leases().finish(finish.clone()).await.unwrap_err();
        assert_eq!(fixture.notifications().await.len(), stored, "{fault:?}");
    }
    assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::NotRecorded);
    let notifications = fixture.notifications().await;
    let data = json!({
        "tenant": "acme", "run_id": item.id, "root_run_id": item.id, "pack": "github", "flow": "push",
        "status": "failed", "cause": "trap",
    });
    let bodies = Vec::from_iter(notifications.iter().map(|(_, body)| json!(body)));
    assert_eq!(bodies, [json!({"type": "forebay.run.failed", "timestamp": START, "data": data})]);
    let payload = fixture.store.messages().payloads(&[notifications[0].0]).await.unwrap().remove(0);
    assert_eq!(payload.idempotency_key, payload.id.to_string());
    fixture.assert_counters_match().await;
}

/// The second store stands for the first after it has lost the commit.
#[tokio::test]
async fn run_that_fails_again_after_a_rewind_gets_the_same_id() {
    let mut ids = Vec::new();
    for delay in [Duration::ZERO, MINUTE] {
        let (fixture, _) = start_notifying().await;
        let (_, run) = fixture.deliver("a", None).await;
        fixture.advance(delay);
        Execution::claim(&fixture, run).await.fail().await;
        ids.push(fixture.notifications().await[0].0);
    }
    assert_eq!(ids[0], ids[1]);
}

/// Every end of a run that was started through the API causes a notification. An execution that continues as a
/// successor does not end its run.
#[apply(all_engines)]
#[tokio::test]
async fn run_from_the_api_is_reported_when_its_chain_ends_and_again_after_a_replay() {
    let (fixture, _) = start_notifying().await;
    let run = start_through_api(&fixture).await;
    Execution::claim(&fixture, run).await.start([successor(None)]).complete("null").await;
    assert_eq!(about_runs(&fixture).await, []);
    let failed = Execution::claim(&fixture, children(&fixture, run).await[0]).await.fail().await;
    let replay = fixture.replay_first(failed).await;
    Execution::claim(&fixture, replay).await.start([successor(None)]).complete("null").await;
    Execution::claim(&fixture, children(&fixture, replay).await[0]).await.complete("1").await;
    assert_eq!(
        about_runs(&fixture).await,
        [notice(run, "failed push failed trap"), notice(run, "ended push succeeded -")]
    );

    // The replay of a run that has succeeded is a new run.
    let run = Execution::claim(&fixture, start_through_api(&fixture).await).await.complete("1").await;
    let again = Execution::claim(&fixture, fixture.replay_first(run).await).await.complete("2").await;
    assert_eq!(
        about_runs(&fixture).await[2..],
        [notice(run, "ended push succeeded -"), notice(again, "ended push succeeded -")]
    );
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn tick_from_the_api_is_reported_even_if_it_is_superseded() {
    let (fixture, _) = start_notifying().await;
    let tick = async |key: &str, reused_key: ReusedKey| {
        let event = fixture.event(key, Some("sync"), "{}");
        let id = event.work_item_id;
        let coalescing = Coalescing::LatestBySource;
        let webhook = Webhook { kind: WebhookKind::Tick, coalescing, reused_key, ..fixture.webhook(vec![event]) };
        fixture.store.work().enqueue(webhook).await.unwrap();
        id
    };
    let scheduled = Execution::claim(&fixture, tick("a", ReusedKey::NewEvent).await).await.item;
    tick("b", ReusedKey::NewEvent).await;
    let superseded = tick("c", ReusedKey::Refuse).await;
    let requested = tick("d", ReusedKey::Refuse).await;
    let FinishOutcome::Continued(next) = finish_with_successor(&fixture, &scheduled).await else {
        panic!("expected a successor")
    };
    assert_eq!(finish_with_successor(&fixture, &next).await, FinishOutcome::Applied);
    assert_eq!(
        about_runs(&fixture).await,
        [notice(superseded, "ended push ignored -"), notice(requested, "ended push succeeded -")]
    );
}

#[apply(all_engines)]
#[tokio::test]
async fn cancellations_and_drains_are_reported_like_other_endings() {
    let (fixture, _) = start_notifying().await;
    let unstarted = start_through_api(&fixture).await;
    cancel(&fixture, unstarted, CancelMode::Compensate).await;
    let mut expected = vec![notice(unstarted, "ended push cancelled -")];
    for mode in [CancelMode::Force, CancelMode::Compensate] {
        let run = Execution::claim(&fixture, start_through_api(&fixture).await).await.start([SLEEP]).suspend().await;
        cancel(&fixture, run, mode).await;
        if mode == CancelMode::Compensate {
            assert_eq!(about_runs(&fixture).await, expected, "it has yet to compensate");
            let mut execution = Execution::resume(&fixture, run).await;
            execution.receive();
            execution.complete("undone").await;
        }
        cancel(&fixture, run, mode).await;
        expected.push(notice(run, "ended push cancelled -"));
    }

    // Of a webhook's run, only the failure concerns the application.
    Execution::begin(&fixture, None).await.complete("1").await;
    cancel(&fixture, fixture.deliver("cancelled", None).await.1, CancelMode::Force).await;
    let (_, drained) = fixture.deliver("drained", None).await;
    fixture.store.work().drain_generation(&pack(), GENERATION, DrainTarget::DeadLetter, START).await.unwrap();
    expected.push(notice(drained, "failed push failed host"));
    assert_eq!(about_runs(&fixture).await, expected);
}

#[apply(all_engines)]
#[tokio::test]
async fn failure_of_a_child_is_reported_whether_or_not_its_parent_waits() {
    let (fixture, lease) = start_notifying().await;
    let parent = run_with(&fixture, [call(None), call(None), call(None), spawn(None), spawn(None)]).await;
    let [awaited, timed_out, orphan, detached, successful] = children(&fixture, parent).await[..] else {
        panic!("expected five children")
    };
    fire(&fixture, lease, parent, 1).await;
    Execution::claim(&fixture, successful).await.complete("1").await;
    for child in [awaited, timed_out, detached] {
        Execution::claim(&fixture, child).await.fail().await;
    }
    Execution::claim(&fixture, parent).await.fail().await;
    Execution::claim(&fixture, orphan).await.fail().await;
    let expected = [(awaited, "job"), (timed_out, "job"), (detached, "job"), (parent, "push"), (orphan, "job")];
    let expected = expected.map(|(run, flow)| (run, format!("failed {flow} failed trap")));
    assert_eq!(about_runs(&fixture).await, expected);
}

#[apply(all_engines)]
#[tokio::test]
async fn child_that_fails_after_it_has_lost_a_race_is_reported() {
    let (fixture, lease) = start_notifying().await;
    let parent = run_with(&fixture, [call(None), SLEEP]).await;
    fire(&fixture, lease, parent, 1).await;
    let mut execution = Execution::resume(&fixture, parent).await;
    assert_eq!(execution.receive().map(|(number, _)| number), Some(1));
    execution.start([SLEEP]).suspend().await;

    let child = Execution::claim(&fixture, children(&fixture, parent).await[0]).await.fail().await;
    assert_eq!(about_runs(&fixture).await, [notice(child, "failed job failed trap")]);
    let notifications = fixture.notifications().await;
    assert_eq!(json!(notifications[0].1)["data"]["root_run_id"], json!(parent));
    fixture.assert_counters_match().await;
}

async fn start_request(fixture: &Fixture, item: &ClaimedWorkItem) -> MessageId {
    let (disposition, message) = next_step(fixture, item).await;
    assert_eq!(fixture.finish(item, disposition).await, FinishOutcome::Applied);
    message
}

/// Lets the first attempt of each request fail.
async fn fail_attempts(fixture: &Fixture, lease: ShardLease, ids: &[MessageId]) {
    let messages = fixture.store.messages();
    let requests = ids.iter().map(|&id| AdmissionRequest { id, generation: 1 }).collect();
    messages.admit(lease, requests, fixture.now()).await.unwrap();
    let outcomes = ids.iter().map(|&id| outcome(id, 1, 1, AfterAttempt::RetryAt(START))).collect();
    assert!(!messages.record_outcomes(lease, outcomes, fixture.now()).await.unwrap().contains(&false));
}

/// Cycles once through the failing requests, and returns the number of pages.
async fn search_failing(fixture: &Fixture) -> usize {
    let mut after = None;
    let mut pages = 0;
    loop {
        after = fixture.store.watchdog().notify_of_failing_requests(after, fixture.now()).await.unwrap();
        pages += 1;
        if after.is_none() {
            return pages;
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn every_stuck_run_is_reported_once_however_many_hosts_see_it() {
    let (fixture, lease) = start_notifying().await;
    let runs = fixture.enqueue_for("acme", QueueClass::Default, 260).await;
    let mut requests = Vec::new();
    while requests.len() < runs.len() {
        let items = fixture.claim(CLAIM_ROWS_MAX).await;
        requests.extend(join_all(items.iter().map(|item| start_request(&fixture, item))).await);
    }
    fail_attempts(&fixture, lease, &requests).await;
    search_failing(&fixture).await;
    assert_eq!(about_runs(&fixture).await, [], "they have only just failed");

    fixture.advance(MINUTE);
    let peer = if fixture.store.is_shared() { Some(fixture.peer(0).await) } else { None };
    let other = peer.as_ref().unwrap_or(&fixture);
    enable(other);
    assert_eq!(tokio::join!(search_failing(&fixture), search_failing(other)), (2, 2));
    search_failing(&fixture).await;
    let mut reported = about_runs(&fixture).await;
    reported.sort();
    assert_eq!(reported, Vec::from_iter(runs.into_iter().map(|run| notice(run, "stuck push retrying failing"))));
    fixture.assert_counters_match().await;
}

/// A stuck run causes another notification only if it gets stuck on a request that it starts later, or a request
/// becomes held.
#[apply(all_engines)]
#[tokio::test]
async fn run_is_reported_again_only_for_a_request_that_it_starts_later() {
    let (fixture, lease) = start_notifying().await;
    let run = run_with(&fixture, [request().into(), request().into()]).await;
    let requests = Vec::from_iter(steps(&fixture, run).await.iter().map(|step| step.message));
    fail_attempts(&fixture, lease, &requests).await;
    fixture.advance(MINUTE);
    search_failing(&fixture).await;
    let lease = fixture.store.renew_shard(lease, DAY, fixture.now()).await.unwrap().unwrap();
    admit(&fixture, lease, requests[0], 1).await;
    assert!(record(&fixture, lease, requests[0], 2, AfterAttempt::Dead).await);
    search_failing(&fixture).await;
    assert_eq!(about_runs(&fixture).await, [notice(run, "stuck push retrying failing")]);

    let mut execution = Execution::resume(&fixture, run).await;
    execution.receive();
    execution.start([request().into()]).suspend().await;
    let id = steps(&fixture, run).await[2].message;
    for attempt in 1..=2 {
        admit(&fixture, lease, id, 1).await;
        let trace = Some(AttemptTrace { duration_ms: 1, response: Default::default(), is_unfinished_write: true });
        let timeout = OutcomeRecord { trace, ..outcome(id, 1, attempt, AfterAttempt::RetryAt(START)) };
        fixture.store.messages().record_outcomes(lease, vec![timeout], fixture.now()).await.unwrap();
    }
    search_failing(&fixture).await;
    assert_eq!(about_runs(&fixture).await[1..], [notice(run, "stuck push retrying timing_out")]);
}

/// A notification names the run and the root of its family.
#[apply(all_engines)]
#[tokio::test]
async fn stuck_descendant_names_the_run_that_the_application_has_started() {
    let (fixture, lease) = start_notifying().await;
    let job = start_through_api(&fixture).await;
    Execution::claim(&fixture, job).await.start([successor(None)]).complete("null").await;
    let mut run = children(&fixture, job).await[0];
    for _ in 0..2 {
        Execution::claim(&fixture, run).await.start([call(None)]).suspend().await;
        run = children(&fixture, run).await[0];
    }
    Execution::claim(&fixture, run).await.start([request().into()]).suspend().await;
    let id = steps(&fixture, run).await[0].message;
    fail_attempts(&fixture, lease, &[id]).await;
    fixture.advance(MINUTE);
    search_failing(&fixture).await;
    let notifications = fixture.notifications().await;
    let [(_, Notification::RunStuck { data, .. })] = &notifications[..] else { panic!("{notifications:?}") };
    assert_eq!((data.run_id, data.root_run_id), (run, job));
}

#[apply(all_engines)]
#[tokio::test]
async fn rate_limit_that_lasts_has_its_own_cause() {
    let (fixture, lease) = start_notifying().await;
    let run = run_with(&fixture, [request().into()]).await;
    let id = steps(&fixture, run).await[0].message;
    admit(&fixture, lease, id, 1).await;
    let throttled = OutcomeRecord { status: Some(429), ..outcome(id, 1, 1, AfterAttempt::RetryAt(START)) };
    fixture.store.messages().record_outcomes(lease, vec![throttled], fixture.now()).await.unwrap();
    search_failing(&fixture).await;
    assert_eq!(about_runs(&fixture).await, []);
    fixture.advance(MINUTE);
    search_failing(&fixture).await;
    assert_eq!(about_runs(&fixture).await, [notice(run, "stuck push retrying rate_limited")]);
}

async fn listed_as_stuck(fixture: &Fixture) -> Vec<WorkItemId> {
    let filter = RunFilter { stuck_at: Some(fixture.now()), ..RunFilter::default() };
    let page = fixture.store.queries().list_runs(&filter, PageRequest { after: None, limit: 10 }).await.unwrap();
    page.items.iter().map(|stored| stored.listed.run.id).collect()
}

#[apply(all_engines)]
#[tokio::test]
async fn request_that_cannot_be_sent_makes_its_run_stuck() {
    let (fixture, lease) = start_notifying().await;
    let run = run_with(&fixture, [request().into(), request().into()]).await;
    run_with(&fixture, [SLEEP]).await;
    fixture.emit(vec![fixture.message("api", START)]).await;
    let search = async |destination: &str, gate: Gate| {
        let blocked = BTreeMap::from([(EndpointName::first(tenant(), destination.parse().unwrap()), gate)]);
        let next = fixture.store.watchdog().notify_of_blocked_requests(ShardId(0), &blocked, None, fixture.now());
        assert_eq!(next.await.unwrap(), None);
        (about_runs(&fixture).await, listed_as_stuck(&fixture).await)
    };
    assert_eq!(search("api", Gate::Open).await, (vec![], vec![]));
    fixture.advance(MINUTE);
    for destination in ["other", "timer:github"] {
        assert_eq!(search(destination, Gate::Open).await, (vec![], vec![]));
    }
    assert_eq!(search("api", Gate::Paused).await, (vec![], vec![run]));
    for _ in 0..2 {
        assert_eq!(search("api", Gate::Open).await, (vec![notice(run, "stuck push waiting blocked")], vec![run]));
    }
    assert_eq!(fixture.store.watchdog().stuck_runs(fixture.now()).await.unwrap().len(), 1);
    assert_eq!(fixture.store.queries().oldest_failing().await.unwrap(), None);

    let lease = fixture.store.renew_shard(lease, DAY, fixture.now()).await.unwrap().unwrap();
    for step in steps(&fixture, run).await {
        admit(&fixture, lease, step.message, 1).await;
    }
    assert_eq!(listed_as_stuck(&fixture).await, []);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn failed_run_is_stuck_while_it_blocks_another() {
    let fixture = start().await;
    let item = Execution::begin(&fixture, Some("a")).await.item;
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    assert_eq!(listed_as_stuck(&fixture).await, []);
    fixture.deliver("second", Some("a")).await;
    assert_eq!(listed_as_stuck(&fixture).await, [item.id]);
    assert_eq!(fixture.store.watchdog().failed_heads().await.unwrap(), 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn each_hold_is_reported_until_the_step_expires() {
    let (fixture, lease) = start_notifying().await;
    let parent = Execution::begin(&fixture, Some("a")).await.start([call(None)]).suspend().await;
    fixture.deliver("second", Some("a")).await;
    let run = children(&fixture, parent).await[0];
    Execution::claim(&fixture, run).await.start([request().into()]).suspend().await;
    let id = steps(&fixture, run).await[0].message;
    let review = async || assert_eq!(fixture.store.watchdog().review_holds(None, fixture.now()).await.unwrap(), None);
    for attempt in 1..=2 {
        fixture.store.messages().resolve(id, Resolution::Retry, fixture.now()).await.unwrap();
        admit(&fixture, lease, id, 1).await;
        assert!(record(&fixture, lease, id, attempt, AfterAttempt::Uncertain).await);
        assert_eq!(listed_as_stuck(&fixture).await, [run]);
        review().await;
        review().await;
        assert_eq!(about_runs(&fixture).await, vec![notice(run, "stuck job waiting uncertain"); attempt as usize]);
    }
    assert_eq!(json!(fixture.notifications().await[0].1)["data"]["runs_behind"], 1);

    fixture.advance(DAY);
    review().await;
    assert!(steps(&fixture, run).await[0].entry().has_written());
    assert_eq!(listed_as_stuck(&fixture).await, []);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn late_response_ends_a_hold() {
    let (fixture, lease) = start_with_shard().await;
    let run = run_with(&fixture, [request().into()]).await;
    let id = steps(&fixture, run).await[0].message;
    admit(&fixture, lease, id, 1).await;
    assert!(record(&fixture, lease, id, 1, AfterAttempt::Uncertain).await);
    let recorded = fixture.store.messages().record_outcomes(lease, vec![answer(id)], fixture.now()).await;
    assert_eq!(recorded.unwrap(), [true]);
    assert!(steps(&fixture, run).await[0].response().is_some());
    fixture.assert_counters_match().await;
}

/// If runs wait for each other through ordering lanes, the host fails one of the children that have not started.
#[apply(all_engines)]
#[tokio::test]
async fn deadlock_fails_one_child_and_a_mere_queue_none() {
    let fixture = start().await;
    let mut runs = Vec::new();
    for source in ["a", "b", "c"] {
        runs.push(Execution::begin(&fixture, Some(source)).await);
    }
    let mut parents = Vec::new();
    for (run, other) in runs.into_iter().zip(["b", "c", "a"]) {
        parents.push(run.start([call(Some(other))]).suspend().await);
        for _ in 0..2 {
            assert_eq!(fixture.store.work().end_deadlocks(0, fixture.now()).await.unwrap(), 0);
        }
        let mut failed = 0;
        for parent in &parents {
            failed += usize::from(steps(&fixture, *parent).await[0].finished.is_some());
        }
        assert_eq!(failed, usize::from(parents.len() == 3));
    }
    fixture.assert_counters_match().await;
}

/// If no destination is configured for them, notifications cost no database statement.
#[apply(all_engines)]
#[tokio::test]
async fn only_a_change_that_may_need_a_notification_costs_a_statement() {
    let fixture = start().await;
    let statements = async |id: WorkItemId, disposition: Disposition| {
        let item = Execution::claim(&fixture, id).await.item;
        commit_group(&fixture, vec![fixture.finish_request(&item, disposition)], vec![]).await.len()
    };
    let plain = statements(fixture.deliver("a", None).await.1, done(vec![])).await;
    assert_eq!(statements(start_through_api(&fixture).await, done(vec![])).await, plain);
    let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
    assert_eq!(statements(fixture.deliver("b", None).await.1, dead).await, plain);
    remove_connection(&fixture, &tenant(), 1).await;
    enable(&fixture);
    assert_eq!(statements(fixture.deliver("c", None).await.1, done(vec![])).await, plain);
    assert_eq!(fixture.notifications().await, []);
}

#[apply(server_engines)]
#[tokio::test]
async fn each_host_notifies_of_its_own_commits_by_its_own_configuration() {
    let (fixture, _) = start_notifying().await;
    let peer = fixture.peer(0).await;
    Execution::begin(&peer, None).await.fail().await;
    Execution::begin(&fixture, None).await.fail().await;
    peer.store.messages().set_notification_destination(Some("next".parse().unwrap()));
    Execution::begin(&peer, None).await.fail().await;
    let ids = Vec::from_iter(fixture.notifications().await.into_iter().map(|(id, _)| id));
    let entries = fixture.store.messages().entries(&ids).await.unwrap();
    let mut destinations = Vec::from_iter(entries.iter().map(|entry| entry.destination.as_str()));
    destinations.sort_unstable();
    assert_eq!(destinations, ["app", "next"]);
}

/// Notifications count against no quota, and are delivered whatever the state of the tenant that they are about.
#[apply(all_engines)]
#[tokio::test]
async fn state_and_quota_of_the_tenant_do_not_apply_but_the_hold_of_all_does() {
    let (fixture, _) = start_notifying().await;
    let execution = Execution::begin(&fixture, None).await;
    let quota = StorageQuota { rows: Some(1), bytes: Some(1) };
    let tenants = TenantDirectory::new([]).with_default_quota(quota);
    tenants.set(&tenant(), Some(Tenant { id: 1, state: TenantState::Disabled, weight: 1, packs: None, quota }));
    fixture.store.tenants().set_directory(tenants.clone());
    let before = usage_of(&fixture, &tenant()).await;
    execution.fail().await;
    remove_connection(&fixture, &tenant(), 1).await;
    assert_eq!(usage_of(&fixture, &tenant()).await, before);
    assert_eq!(usage_of(&fixture, &tenant().notifier()).await.backlog, 2);
    assert!(tenants.postpones_messages(&tenant()) && !tenants.postpones_messages(&tenant().notifier()));
    tenants.set_hold(true);
    assert!(tenants.postpones_messages(&tenant().notifier()));

    let items =
        vec![SendItem { key: None, messages: vec![fixture.message("app", START)], accounts: AccountStamp::default() }];
    let forged = fixture.store.messages().send(SendRequest { tenant: tenant().notifier(), items, now: START }).await;
    assert!(matches!(forged, Err(StoreError::Rejected(_))), "{forged:?}");
}

#[apply(all_engines)]
#[tokio::test]
async fn notification_outlives_erasures_and_then_leaves_nothing_behind() {
    let (fixture, lease) = start_notifying().await;
    let retention = fixture.store.retention();
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let run = Execution::begin(&fixture, None).await.fail().await;
    fixture.store.tenants().directory().set_erasure_key(ErasureKey::derive([7; 32]));
    retention.begin_erasure(&ErasureSelector::Run(None, run)).await.unwrap();
    while retention.advance_erasures().await.unwrap() != ErasureRound::Idle {
        fixture.advance(Duration::from_secs(1));
    }
    fixture.change_tenant(ResourceOp::Remove).await;
    remove_connection(&fixture, &tenant(), 1).await;
    assert_eq!(retention.erase(&[tenant()], &fixture.env).await.unwrap(), [tenant()]);
    let notifications = fixture.notifications().await;
    assert_eq!(notifications.len(), 2);

    // Retention deletes only what has been delivered.
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let mut raw = RawConnection::open(&fixture).await;
    for (index, (id, _)) in notifications.into_iter().enumerate() {
        let lease = fixture.store.renew_shard(lease, LEASE, fixture.now()).await.unwrap().unwrap();
        admit(&fixture, lease, id, 1).await;
        assert!(record(&fixture, lease, id, 1, AfterAttempt::Published).await);
        purge_everything(&fixture).await;
        assert_eq!(fixture.notifications().await.len(), 1 - index);
    }
    assert_eq!(raw.count("SELECT count(*) FROM usage_counter WHERE tenant = '_acme'").await, 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn failed_notification_is_logged_and_left_to_the_operator_and_causes_no_other() {
    let (fixture, lease) = start_notifying().await;
    for name in ["acme", "other"] {
        remove_connection(&fixture, &name.parse().unwrap(), 1).await;
    }
    let notifications = fixture.notifications().await;
    for &(id, _) in &notifications {
        admit(&fixture, lease, id, 1).await;
        assert!(record(&fixture, lease, id, 1, AfterAttempt::Dead).await);
    }
    assert_eq!(fixture.notifications().await, notifications);
    let incidents = fixture.store.incidents().pending().await.unwrap().incidents;
    let counts = Vec::from_iter(incidents.into_iter().map(|(key, occurrences)| (key, occurrences.count)));
    assert_eq!(counts, [(IncidentKey::new(IncidentKind::DeadMessage, "", "app"), 2)]);
    let id = notifications[0].0;
    assert_eq!(fixture.store.queries().message(id).await.unwrap().unwrap().detail.attempts.len(), 1);
    let redriven = fixture.store.messages().redrive(vec![id], START).await.unwrap();
    assert_eq!(redriven, [RedriveOutcome::Redriven { generation: 2 }]);
    fixture.assert_counters_match().await;
}

/// Changes the number of unfinished notifications about `acme` without storing any.
async fn pretend_backlog(fixture: &Fixture, change: i64) {
    let write = fixture.store.write("pretend", move |tx| {
        tx.usage.add(&tenant().notifier(), Usage::backlog(change));
        Box::pin(async { Ok(()) })
    });
    write.await.unwrap();
}

/// The number of undelivered notifications is bounded. Beyond that bound, a change is committed without its
/// notification. After that commit, the host sends a notification which says that some were dropped.
#[apply(all_engines)]
#[tokio::test]
async fn full_share_refuses_no_change_and_every_drop_is_followed_by_a_report() {
    let (fixture, _) = start_notifying().await;
    fixture.store.tenants().set_directory(TenantDirectory::new([]));
    let pretended = NOTIFICATION_BACKLOG_MAX.cast_signed() - 1;
    pretend_backlog(&fixture, pretended).await;
    let types = async || {
        let notifications = fixture.notifications().await;
        Vec::from_iter(notifications.iter().map(|(_, body)| format!("{} {}", body.tenant(), body.type_name())))
    };
    let dropped = "acme forebay.notifications.dropped";
    for _ in 0..4 {
        Execution::begin(&fixture, None).await.fail().await;
    }
    remove_connection(&fixture, &"other".parse().unwrap(), 1).await;
    assert_eq!(types().await, ["acme forebay.run.failed", dropped, "other forebay.connection.removed"]);
    let report = fixture.notifications().await[1].0;
    assert_eq!(fixture.store.messages().entries(&[report]).await.unwrap()[0].due_at, START + 2 * MINUTE);

    // A report that no longer waits cannot stand for a later drop, and neither can that of an earlier minute.
    fixture.store.messages().cancel(report, START).await.unwrap();
    remove_connection(&fixture, &tenant(), 2).await;
    fixture.advance(MINUTE);
    remove_connection(&fixture, &tenant(), 3).await;
    assert_eq!(types().await[3..], [dropped, dropped]);

    pretend_backlog(&fixture, -pretended).await;
    remove_connection(&fixture, &tenant(), 4).await;
    assert_eq!(types().await[5..], ["acme forebay.connection.removed"]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn each_tenant_has_its_own_lane_which_follows_a_resize() {
    let (mut fixture, _) = start_notifying().await;
    for name in ["a", "b", "c"] {
        remove_connection(&fixture, &name.parse().unwrap(), 1).await;
    }
    fixture.store.close().await;
    resize_shards(&fixture.options.data, fixture.options.database_url.as_ref(), 4, &mut |_| {}).await.unwrap();
    fixture.options.shards = None;
    fixture.reopen().await;
    fixture.store.sequence_all().await;
    let mut owners = Vec::new();
    for shard in (0..4).map(ShardId) {
        for entry in fixture.store.messages().feed(shard, 0, true, 10).await.unwrap().entries {
            assert_eq!(fixture.store.shard_of(&entry.tenant, &entry.destination), shard);
            owners.push(entry.tenant.to_string());
        }
    }
    owners.sort();
    assert_eq!(owners, ["_a", "_b", "_c"]);
}

#[apply(server_engines)]
#[tokio::test]
async fn notifications_move_with_their_database() {
    let url: DatabaseUrl = Backend::current().create_database().parse().unwrap();
    let mut fixture = Fixture::new().await;
    enable(&fixture);
    Execution::begin(&fixture, None).await.fail().await;
    let notifications = fixture.notifications().await;
    fixture.store.close().await;
    move_store(
        &fixture.options.data,
        &url,
        &Env::system(),
        async |_| Ok::<_, std::convert::Infallible>(0),
        &|_, _, _| {},
    )
    .await
    .unwrap();
    fixture.options.database_url = Some(url);
    fixture.reopen().await;
    assert_eq!((notifications.len(), fixture.notifications().await), (1, notifications));
    fixture.assert_counters_match().await;
}
