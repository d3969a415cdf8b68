//! Usage counters, refusals over the quota, and held runs.

use forebay_api::AuditEntry;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::StorageScope;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::ids::AuditId;
use forebay_core::model::journal::{JournalUpdate, RecordedInput};
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::ReusedKey;
use forebay_core::model::reading::{Reading, RecordedReads, RunRecord};
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_core::model::storage::{QuotaLevel, StorageQuota, Usage};
use forebay_core::model::tenant::{Tenant, TenantDirectory, TenantState};
use futures_util::future::join_all;

use super::flows::{next_step, respond};
use super::publishing::{acquire, admit, outcome, record};
use super::retention::run_retention;
use super::*;

/// Size of the header of a test webhook.
const HEADER_BYTES: i64 = 18;
/// Size of a test message.
const MESSAGE_BYTES: i64 = 16;

/// Makes the store see `acme` as a tenant that was created at runtime.
pub(super) fn set_tenant(fixture: &Fixture, state: TenantState, quota: StorageQuota) -> TenantDirectory {
    let tenants = TenantDirectory::new([]);
    tenants.set(&tenant(), Some(Tenant { id: 1, state, weight: 1, packs: None, quota }));
    fixture.store.tenants().set_directory(tenants.clone());
    tenants
}

fn set_row_quota(fixture: &Fixture, rows: u64) -> TenantDirectory {
    set_tenant(fixture, TenantState::Active, StorageQuota { rows: Some(rows), bytes: None })
}

/// Returns the usage of `acme`, after checking it against a recount.
pub(super) async fn usage(fixture: &Fixture) -> Usage {
    fixture.assert_counters_match().await;
    fixture.store.tenants().usage(&[tenant()]).await.unwrap().get(&tenant())
}

async fn enqueue(fixture: &Fixture, key: &str, body: &str, reused_key: ReusedKey) -> EnqueueOutcome {
    let webhook = Webhook { reused_key, ..fixture.webhook(vec![fixture.event(key, Some("s"), body)]) };
    fixture.store.work().enqueue(webhook).await.unwrap()
}

async fn send(fixture: &Fixture, key: &str) -> Option<MessageId> {
    let (tenant, now) = (tenant(), fixture.now());
    let key = Some(SendKey::new(&tenant, key, [0; 32]));
    let items = vec![SendItem { key, messages: vec![fixture.message("sink", now)], accounts: AccountStamp::default() }];
    match fixture.store.messages().send(SendRequest { tenant, items, now }).await.unwrap() {
        SendOutcome::Accepted(items) => Some(items[0].messages[0].id),
        outcome => {
            assert_eq!(outcome, SendOutcome::OverQuota);
            None
        }
    }
}

fn audit_entry(fixture: &Fixture) -> AuditEntry {
    AuditEntry {
        id: AuditId::new(fixture.now(), fixture.entropy()),
        at: fixture.now(),
        actor: "acme/token".to_owned(),
        address: String::new(),
        operation: String::new(),
        path: "/".to_owned(),
        tenant: Some(tenant()),
        details: serde_json::Map::new(),
        status: None,
    }
}

fn source() -> RecordId {
    RecordId {
        tenant: tenant(),
        pack: pack(),
        kind: RecordKind::State,
        key: "s".to_owned(),
        scope: StorageScope::Tenant,
    }
}

fn set_state(value: &'static str) -> FlowChanges {
    let state = Record { value: value.into(), version: 0, updated_at: START, expire_at: Some(START + DAY) };
    FlowChanges { state: Some((source(), Some(state))), ..FlowChanges::default() }
}

fn done_with(changes: FlowChanges, reads: Vec<Reading>) -> Disposition {
    let record = RunRecord { output_digest: [1; 32], reads: RecordedReads::Retained(reads) };
    Disposition::Done { note: None, ignored: false, messages: Vec::new(), record, changes: changes.boxed() }
}

/// Each tenant's stored rows and bytes are counted in every state, by the transaction that adds, changes or deletes
/// them. A recount repairs wrong counts.
#[apply(all_engines)]
#[tokio::test]
async fn usage_follows_every_kind_of_write() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let (store, lease) = (&fixture.store, acquire(&fixture, 0).await);
    let mut expected = Usage::default();
    let mut assert_change = async |what: &str, rows, bytes, backlog| {
        expected += Usage { rows, bytes, backlog, blob_bytes: 0 };
        assert_eq!(usage(&fixture).await, expected, "after {what}");
    };

    enqueue(&fixture, "a", "body", ReusedKey::Variant).await;
    assert_change("an event, its run and its lane", 3, 4 + HEADER_BYTES, 0).await;
    enqueue(&fixture, "a", "body", ReusedKey::Variant).await;
    assert_change("a duplicate", 0, 0, 0).await;
    join_all([0; 4].map(|_| enqueue(&fixture, "a", "variant", ReusedKey::Variant))).await;
    enqueue(&fixture, "a", "variant", ReusedKey::Variant).await;
    assert_change("a variant, received five times", 1, 7, 0).await;

    let item = fixture.claim(1).await.remove(0);
    let (wait, step) = next_step(&fixture, &item).await;
    fixture.finish(&item, wait).await;
    assert_change("a step", 1, ("PUT/a?brequest".len() + "request".len()) as i64, 0).await;
    respond(&fixture, lease, step).await;
    assert_change("its response", 0, "response".len() as i64, 0).await;
    fixture.finish_next(Disposition::Dead { failure: failure(), leaves_lane: true, changes: None }).await;
    fixture.replay_first(item.id).await;
    assert_change("a replay that inherits the journal", 1, "PUT/a?brequestresponse".len() as i64, 0).await;

    let settings = Some(Arc::new([("a".to_owned(), "b".to_owned())].into()));
    let input = Some(RecordedInput { started_at: START, state: Some("old".into()), settings });
    let read = Reading { reader: "r".parse().unwrap(), key: "k".to_owned(), value: Some("record".into()) };
    let replay = fixture.finish_next(done_with(FlowChanges { input, ..set_state("state") }, vec![read])).await;
    assert_change("state, an input and a read", 1, 5 + 5 + 7, 0).await;
    fixture
        .store
        .work()
        .replay(vec![Replay { allows_repeats: true, ..fixture.replay_request(replay.id) }])
        .await
        .unwrap();
    let replay = fixture.finish_next(done_with(set_state("1"), Vec::new())).await;
    assert_change("a replay that shrinks the state", 1, -4, 0).await;
    store.records().delete(source(), START).await.unwrap();
    assert_change("deleting the state", -1, -1, 0).await;
    fixture
        .store
        .work()
        .replay(vec![Replay { allows_repeats: true, ..fixture.replay_request(replay.id) }])
        .await
        .unwrap();
    fixture.finish_next(done_with(set_state("22"), Vec::new())).await;
    assert_change("a replay that sets it again", 2, 2, 0).await;

    let id = send(&fixture, "key").await.unwrap();
    assert_change("a send", 1, MESSAGE_BYTES, 1).await;
    admit(&fixture, lease, id, 1).await;
    record(&fixture, lease, id, 1, AfterAttempt::Dead).await;
    assert_change("its death, with a logged attempt", 1, 0, -1).await;
    store.messages().redrive(vec![id], START).await.unwrap();
    assert_change("a redrive", 0, 0, 1).await;
    store.messages().cancel(id, START).await.unwrap();
    assert_change("a cancellation", 0, 0, -1).await;

    let entry = audit_entry(&fixture);
    store.audit().save(entry.clone(), Some(tenant())).await.unwrap();
    store.audit().save(AuditEntry { path: "/path".to_owned(), ..entry }, Some(tenant())).await.unwrap();
    store.audit().save(audit_entry(&fixture), None).await.unwrap();
    assert_change("its own audited request, and an operator's", 1, "/path{}".len() as i64, 0).await;

    // Retention keeps the newest event, message and replay.
    let other = fixture.enqueue_for("other", QueueClass::Default, 1).await[0];
    fixture.finish_next(done(vec![fixture.message("sink", START)])).await;
    fixture.replay_first(other).await;
    store.sequence_all().await;
    fixture.advance(100 * DAY);
    run_retention(&fixture, &RetentionPeriods::from_days(7, 7, Some(7))).await;
    store.records().purge_states(64, fixture.now()).await.unwrap();
    store.audit().purge(DAY, 64, fixture.now()).await.unwrap();
    assert_eq!(usage(&fixture).await, Usage::rows(1), "only the lane remains");

    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM usage_counter").await;
    assert_eq!(counters::recount(&mut raw.connection()).await.unwrap().len(), 3);
    assert_eq!(usage(&fixture.into_reopened().await).await, Usage::rows(1));
}

#[apply(all_engines)]
#[tokio::test]
async fn new_tenant_does_not_pay_for_the_audit_entries_of_an_erased_one() {
    let fixture = start().await;
    fixture.store.audit().save(audit_entry(&fixture), Some(tenant())).await.unwrap();
    for op in [ResourceOp::Set("{}".to_owned()), ResourceOp::Remove] {
        fixture.change_tenant(op).await;
    }
    assert_eq!(fixture.store.retention().erase(&[tenant()], &fixture.env).await.unwrap(), [tenant()]);
    fixture.advance(2 * DAY);
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    assert_eq!(usage(&fixture).await, Usage::default());
    assert_eq!(fixture.store.audit().purge(DAY, 64, fixture.now()).await.unwrap(), 1);
    assert_eq!(usage(&fixture).await, Usage::default());
}

/// Has a new run of `tenant` end with a journal of 1,000 bytes, and lets a minute pass.
async fn store_journal(fixture: &Fixture, tenant: &str, end: fn(FlowChanges) -> Disposition) -> WorkItemId {
    fixture.enqueue_for(tenant, QueueClass::Default, 1).await;
    let journal = Some(JournalUpdate { bytes: 1_000, ..JournalUpdate::default() });
    let run = fixture.finish_next(end(FlowChanges { journal, ..FlowChanges::default() })).await;
    fixture.advance(Duration::from_secs(60));
    run.id
}

/// The journals that retention would delete give way, oldest first, before a quota refuses a webhook, a send, a start
/// or a blob. No other journal does, and none does during a hold.
#[apply(all_engines)]
#[tokio::test]
async fn oldest_journals_give_way_to_webhooks_and_sends() {
    let fixture = start().await;
    let succeed = |changes| done_with(changes, Vec::new());
    let fail = |changes| Disposition::Dead { failure: failure(), leaves_lane: true, changes: Some(Box::new(changes)) };
    store_journal(&fixture, "other", succeed).await;
    store_journal(&fixture, "acme", fail).await;
    for _ in 0..7 {
        store_journal(&fixture, "acme", succeed).await;
    }
    let set_quota = |bytes| set_tenant(&fixture, TenantState::Active, StorageQuota { rows: None, bytes: Some(bytes) });
    let assert_pruned = async |count: i64| {
        let mut raw = RawConnection::open(&fixture).await;
        assert_eq!(raw.count("SELECT count(*) FROM work_item WHERE journal_pruned = 1").await, count);
        let older = "SELECT count(*) FROM work_item WHERE journal_pruned = 0
            AND finished_at < (SELECT max(finished_at) FROM work_item WHERE journal_pruned = 1)";
        assert_eq!(raw.count(older).await, 2, "only the other tenant's run and the failed one are passed over");
        fixture.assert_counters_match().await;
    };

    set_quota(8_000);
    assert!(matches!(enqueue(&fixture, "a", "body", ReusedKey::NewEvent).await, EnqueueOutcome::Stored { .. }));
    assert_pruned(3).await;
    set_quota(5_000);
    assert!(send(&fixture, "a").await.is_some());
    assert_pruned(5).await;
    set_quota(1_000).set_hold(true);
    assert_eq!(send(&fixture, "b").await, None);
    assert_pruned(5).await;
    set_quota(1_000);
    // A search that has not made room is not repeated at once.
    fixture.advance(Duration::from_secs(60));
    assert_eq!(enqueue(&fixture, "b", "body", ReusedKey::NewEvent).await, EnqueueOutcome::OverQuota);
    assert_pruned(7).await;
}

/// A duplicate of something stored is still acknowledged, and input is accepted again as soon as the usage is below the
/// quota.
#[apply(all_engines)]
#[tokio::test]
async fn quota_refuses_only_what_is_new() {
    let fixture = start().await;
    let stored = [("body", ReusedKey::NewEvent), ("derived", ReusedKey::NewEvent), ("variant", ReusedKey::Variant)];
    for (body, reused_key) in stored {
        enqueue(&fixture, "a", body, reused_key).await;
    }
    let (sent, finished) = (send(&fixture, "old").await, fixture.finish_next(done(vec![])).await);
    let before = usage(&fixture).await;
    let by_bytes = StorageQuota { rows: None, bytes: Some(before.bytes.cast_unsigned()) };
    for quota in [by_bytes, StorageQuota { rows: Some(before.rows.cast_unsigned()), bytes: None }] {
        set_tenant(&fixture, TenantState::Active, quota);
        for (key, reused_key) in [("b", ReusedKey::NewEvent), ("a", ReusedKey::NewEvent), ("a", ReusedKey::Variant)] {
            assert_eq!(enqueue(&fixture, key, "new", reused_key).await, EnqueueOutcome::OverQuota);
        }
        for (body, reused_key) in stored {
            assert!(matches!(enqueue(&fixture, "a", body, reused_key).await, EnqueueOutcome::Duplicate { .. }));
        }
        assert_eq!([send(&fixture, "old").await, send(&fixture, "new").await], [sent, None]);
        assert_eq!(fixture.replay(finished.id).await, ReplayOutcome::OverQuota);
        assert_eq!(usage(&fixture).await, before);
    }
    fixture.finish_next(done(vec![fixture.message("sink", START)])).await;
    assert_eq!(usage(&fixture).await.rows, before.rows + 1, "accepted work still stores its messages");
    fixture.enqueue_for("other", QueueClass::Default, 1).await;
    assert_eq!(fixture.claim(9).await.len(), 1);

    set_row_quota(&fixture, before.rows.cast_unsigned() + 6);
    let keys: Vec<String> = (0..50).map(|key| key.to_string()).collect();
    let accepted = join_all(keys.iter().map(|key| send(&fixture, key))).await;
    assert_eq!(accepted.iter().flatten().count(), 5, "requests in one transaction count against each other");
    set_row_quota(&fixture, before.rows.cast_unsigned() + 16);
    let outcomes = join_all(keys.iter().map(|key| enqueue(&fixture, key, "", ReusedKey::NewEvent))).await;
    assert_eq!(outcomes.iter().filter(|outcome| **outcome != EnqueueOutcome::OverQuota).count(), 5);
}

#[apply(all_engines)]
#[tokio::test]
async fn runs_of_a_disabled_tenant_leave_the_queue_until_they_are_released() {
    let fixture = start().await;
    let (_, abandoned) = fixture.deliver("head", Some("s")).await;
    let (_, successor) = fixture.deliver("successor", Some("s")).await;
    let lost = fixture.claim(1).await.remove(0);
    fixture.advance(2 * LEASE);
    let backlog = fixture.enqueue_for("acme", QueueClass::Default, 300).await;
    let other = fixture.enqueue_for("other", QueueClass::Default, 1).await;
    set_tenant(&fixture, TenantState::Disabled, StorageQuota::NONE);
    let mut claimed = Vec::new();
    for _ in 0..3 {
        claimed.extend(ids(&fixture.claim(1).await));
    }
    assert_eq!(claimed, other);
    assert_eq!(fixture.finish(&lost, done(vec![])).await, FinishOutcome::NotRecorded);
    let queue = fixture.store.queries().peek(&PeekRequest { rows_max: 999, ..fixture.peek_request() }).await.unwrap();
    assert_eq!(queue.items.iter().filter(|item| item.status == RunStatus::Queued && !item.is_claimable).count(), 301);
    let hold = || crate::PostponedRuns { tenant: tenant(), pack: crate::testing::pack(), origin: RunOrigin::Route };
    assert_eq!(fixture.store.work().postponed_runs().await.unwrap(), [hold()]);

    set_tenant(&fixture, TenantState::Active, StorageQuota::NONE);
    let release = async || fixture.store.work().resume_postponed(hold()).await.unwrap();
    assert_eq!([release().await, release().await, release().await], [true, false, false]);
    assert_eq!(fixture.store.work().postponed_runs().await.unwrap(), []);
    assert_eq!(fixture.finish_next(done(vec![])).await.id, abandoned);
    let claimed = [fixture.claim(128).await, fixture.claim(128).await, fixture.claim(128).await].concat();
    assert_eq!(ids(&claimed), [vec![successor], backlog].concat());
    assert!(claimed.iter().all(|item| (item.attempt, item.failures) == (1, 0)));
    fixture.assert_counters_match().await;
}

/// At twice its quota, a tenant's timers are postponed, and only the first failed attempt of each message is logged. At
/// twenty times, all of its runs are postponed.
#[apply(all_engines)]
#[tokio::test]
async fn timers_and_attempt_logs_stop_growing_before_runs_do() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let lease = acquire(&fixture, 0).await;
    let ids = fixture.emit(vec![fixture.action("timer", START), fixture.message("sink", START)]).await;
    admit(&fixture, lease, ids[0], 1).await;
    record(&fixture, lease, ids[0], 1, AfterAttempt::HandedOff).await;
    fixture.enqueue_for("acme", QueueClass::Default, 2).await;
    let tenants = set_row_quota(&fixture, 1);
    let claim = async |rows| {
        let request = ClaimRequest { work_types: WorkType::ALL.to_vec(), ..fixture.claim_request(rows) };
        fixture.store.leases().claim(request).await.unwrap().into_iter().map(|item| item.work_type).collect::<Vec<_>>()
    };
    tenants.set_level(&tenant(), QuotaLevel::Overrun);
    assert_eq!(claim(2).await, [WorkType::ConnectorEvent]);
    let before = usage(&fixture).await;
    for generation in 1..=3 {
        admit(&fixture, lease, ids[1], generation).await;
        let dead = vec![outcome(ids[1], generation, 1, AfterAttempt::Dead)];
        assert_eq!(fixture.store.messages().record_outcomes(lease, dead, START).await.unwrap(), [true]);
        fixture.store.messages().redrive(vec![ids[1]], START).await.unwrap();
    }
    assert_eq!(usage(&fixture).await, before + Usage::rows(1), "only the first attempt is logged");
    tenants.set_level(&tenant(), QuotaLevel::Runaway);
    assert_eq!(claim(9).await, []);
    assert_eq!(fixture.store.work().postponed_runs().await.unwrap().len(), 2);
}
