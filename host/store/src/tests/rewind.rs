//! Tests of rewinds (see `commit::rewind`).
//!
//! A host notices a rewind by its witness. The tests simulate the loss by moving a witness back, which is all that a
//! store can see of it.

use forebay_api::RewindsUpdate;
use forebay_core::model::message::NewMessage;
use forebay_core::model::origin::RunOrigin;
use futures_util::FutureExt as _;

use super::*;
use crate::commit::rewind::WRITERS_MAX;

const HOUR: Duration = Duration::from_secs(3_600);
/// What an interval allows for requests in flight and for clocks.
const MARGIN: Duration = Duration::from_secs(60);

fn witness(fixture: &Fixture) -> Witness {
    fixture.store.rewinds().subscribe_witness().borrow().clone()
}

/// Loses the latest commit of each of the store's connections that matches `condition`.
async fn lose_commits(fixture: &Fixture, condition: &str) {
    let writer = witness(fixture).writer;
    let statement = format!("UPDATE commit_witness SET latest = latest - 1 WHERE writer = {writer} AND {condition}");
    RawConnection::open(fixture).await.execute(&statement).await;
}

async fn recorded_rewinds(fixture: &Fixture) -> i64 {
    let pending = fixture.store.incidents().pending().await.unwrap().incidents;
    pending.iter().filter(|(key, _)| key.kind == IncidentKind::Rewind).map(|(_, occurrences)| occurrences.count).sum()
}

fn is_rewound(fixture: &Fixture) -> bool {
    fixture.store.rewinds().rewound().now_or_never().is_some()
}

async fn assert_refuses_webhooks(fixture: &Fixture) {
    let result = fixture.store.work().enqueue(fixture.webhook(vec![fixture.event("refused", None, "{}")])).await;
    assert!(matches!(&result, Err(StoreError::Unavailable(reason)) if reason.contains("back in time")), "{result:?}");
    assert!(is_rewound(fixture));
}

#[apply(server_dialects)]
#[tokio::test]
async fn one_lost_commit_of_another_connection_stops_all_writes() {
    let fixture = start().await;
    fixture.deliver("kept", None).await;
    fixture.store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, fixture.now()).await.unwrap().unwrap();
    lose_commits(&fixture, "slot = 0").await;
    assert_refuses_webhooks(&fixture).await;
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM event").await, 1);
}

/// The block of ordinals is the only commit.
#[apply(server_engines)]
#[tokio::test]
async fn lost_block_of_ordinals_is_not_used() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let sequences = forebay_sql::sequences::Sequences::default();
    let slot = forebay_sql::witness::WitnessSlot { witness: Arc::clone(&fixture.store.guard.witness), slot: 1 };
    let before = witness(&fixture);
    sequences.reserve(&mut raw.connection(), 1, Some(&slot)).await.unwrap();
    assert_ne!(witness(&fixture), before);
    lose_commits(&fixture, "slot = 1").await;
    assert_refuses_webhooks(&fixture).await;
}

#[apply(server_engines)]
#[tokio::test]
async fn what_is_cached_of_another_host_is_witnessed() {
    let fixture = start().await;
    let reader = fixture.peer(0).await;
    let ids = fixture.emit(vec![fixture.message("sink", START)]).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    let (store, mut changes) = (&reader.store, reader.store.rewinds().subscribe_witness());
    let mut has_advanced = || changes.borrow_and_update().has_changed();
    let version = store.resources().since(u64::MAX).await.unwrap().version;
    assert!(has_advanced());
    store.resources().since(version).await.unwrap();
    assert!(!has_advanced(), "a poll that finds nothing should not write");
    store.destinations().witnessed_gates().await.unwrap();
    assert!(has_advanced());
    store.packs().generation(&pack(), GenerationNumber(1)).await.unwrap().unwrap();
    assert!(has_advanced());
    store.messages().witnessed_entries(ShardId(0), &ids).await.unwrap();
    assert!(has_advanced());
}

#[apply(all_engines)]
#[tokio::test]
async fn unconfirmed_commit_is_not_a_rewind() {
    let mut fixture = start().await;
    let host = fixture.host_id();
    for fault in CommitFault::ALL {
        fixture.store.inject_fault(fault);
        fixture.store.shards().acquire(ShardId(0), host, LEASE, fixture.now()).await.unwrap_err();
        fixture.store.shards().acquire(ShardId(0), host, LEASE, fixture.now()).await.unwrap().unwrap();
    }
    let previous = witness(&fixture);
    fixture.store.close().await;
    fixture.reopen().await;
    assert!(fixture.store.rewinds().contains(&previous).await.unwrap());
    assert_eq!(recorded_rewinds(&fixture).await, 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn each_rewind_is_recorded_once() {
    let mut fixture = start().await;
    for rewinds in 1..=2 {
        fixture.emit(vec![fixture.message("sink", START)]).await;
        let previous = witness(&fixture);
        fixture.store.close().await;
        lose_commits(&fixture, "slot >= 0").await;
        fixture.reopen().await;
        assert_eq!(recorded_rewinds(&fixture).await, rewinds, "the saved witness should reveal it");
        assert!(!fixture.store.rewinds().contains(&previous).await.unwrap());
        assert_eq!(recorded_rewinds(&fixture).await, rewinds);
        assert!(!is_rewound(&fixture));
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn state_of_a_forgotten_writer_is_discarded_without_an_event() {
    let mut fixture = start().await;
    let previous = witness(&fixture);
    fixture.store.close().await;
    let mut raw = RawConnection::open(&fixture).await;
    let later = previous.seen_at.as_millis() + 1;
    let rows: Vec<_> = (1..=WRITERS_MAX).map(|id| format!("({id}, 0, {later})")).collect();
    raw.execute(&format!("INSERT INTO writer (id, beat, seen_at) VALUES {}", rows.join(","))).await;
    fixture.advance(HOUR);
    fixture.reopen().await;
    fixture.store.rewinds().prune_writers().await.unwrap();
    assert_eq!(raw.count("SELECT count(*) FROM writer").await, i64::from(WRITERS_MAX));
    assert!(!fixture.store.rewinds().contains(&previous).await.unwrap());
    assert_eq!(recorded_rewinds(&fixture).await, 0);
}

#[apply(server_engines)]
#[tokio::test]
async fn restore_is_in_progress_until_the_last_table_is_replaced() {
    let fixture = start().await;
    let (url, witness) = (fixture.options.database_url.as_ref().unwrap(), witness(&fixture));
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM commit_witness").await;
    assert!(!crate::commit::rewind::is_restored(url, &witness).await.unwrap());
    raw.execute("DELETE FROM writer").await;
    assert!(crate::commit::rewind::is_restored(url, &witness).await.unwrap());
    assert_eq!(raw.count("SELECT count(*) FROM writer").await, 0);
}

/// Starts a store whose clock is `age` behind that of a server.
async fn start_ago(age: Duration) -> Fixture {
    let fixture = start().await;
    fixture.advance((Env::system().now() - age).since(START));
    fixture
}

/// Restarts the store on a database that has lost its commits after `survived_at`.
async fn rewind_to(fixture: &mut Fixture, survived_at: Timestamp) {
    fixture.store.close().await;
    lose_commits(fixture, "slot >= 0").await;
    if fixture.store.is_shared() {
        let beat = format!("UPDATE writer SET seen_at = {}", survived_at.as_millis());
        RawConnection::open(fixture).await.execute(&beat).await;
    }
    fixture.reopen().await;
}

/// Asserts that `since` is `margin` before `survived_at`. A server's clock has run on meanwhile, which adds to that.
#[track_caller]
fn assert_starts(since: Timestamp, margin: Duration, survived_at: Timestamp) {
    assert!((margin..margin + 5 * MARGIN).contains(&survived_at.since(since)), "{since} for {survived_at}");
}

#[apply(all_engines)]
#[tokio::test]
async fn interval_starts_before_the_last_surviving_commit_and_counts_its_runs() {
    let mut fixture = start_ago(2 * HOUR).await;
    fixture.store.rewinds().allow_for_requests(10 * MARGIN).await.unwrap();
    fixture.deliver("ended before", None).await;
    fixture.finish_next(done(vec![])).await;
    let (unfinished, _) = fixture.deliver("unfinished", None).await;
    fixture.claim(1).await;
    fixture.advance(HOUR);
    let survived_at = fixture.now();
    let (ended, id) = fixture.deliver("ended within", None).await;
    let item = fixture.claim(2).await.into_iter().find(|item| item.id == id).unwrap();
    fixture.finish(&item, done(vec![])).await;
    fixture.advance(HOUR);
    rewind_to(&mut fixture, survived_at).await;

    let [rewind] = &fixture.store.rewinds().list().await.unwrap().items[..] else { panic!("expected one rewind") };
    assert_starts(rewind.since, 10 * MARGIN + MARGIN / 2, survived_at);
    assert!(rewind.until > fixture.now() && rewind.runs == 2, "{rewind:?}");
    let filter = RunFilter { active_since: Some(rewind.since), until: Some(rewind.noticed_at), ..Default::default() };
    let active =
        fixture.store.queries().list_runs(&filter, PageRequest { after: None, limit: 10 }).await.unwrap().items;
    assert_eq!(Vec::from_iter(active.iter().map(|run| run.listed.event_id)), [ended, unfinished]);
}

/// If a rewind loses the record of an earlier one, its record covers both intervals, provided that a host which knew
/// the earlier record returns with its data directory.
#[apply(all_engines)]
#[tokio::test]
async fn rewind_that_loses_the_record_of_another_takes_over_its_start_and_its_hold() {
    let mut fixture = start_ago(HOUR).await;
    let first = fixture.now();
    fixture.deliver("survivor", None).await;
    fixture.advance(HOUR);
    rewind_to(&mut fixture, first).await;
    let hold = RewindsUpdate { held: Some(true), acknowledge: None, resume_tokens: false };
    fixture.store.rewinds().update(hold, fixture.now()).await.unwrap().unwrap();
    fixture.store.resources().since(0).await.unwrap();
    assert!(fixture.store.tenants().directory().postpones_runs(
        &"new".parse().unwrap(),
        &crate::testing::pack(),
        RunOrigin::Route
    ));

    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM resource WHERE kind = 'rewinds'").await;
    raw.execute("UPDATE mark SET value = 0 WHERE name = 'rewinds'").await;
    let second = fixture.now();
    rewind_to(&mut fixture, second).await;
    let rewinds = fixture.store.rewinds().list().await.unwrap();
    assert!(rewinds.held && rewinds.items.len() == 1 && rewinds.items[0].number == 2, "{rewinds:?}");
    assert_starts(rewinds.items[0].since, MARGIN, first);

    // One that keeps the record has an interval, and needs an acknowledgement, of its own.
    rewind_to(&mut fixture, second).await;
    let acknowledge = RewindsUpdate { held: None, acknowledge: Some(2), resume_tokens: false };
    let rewinds = fixture.store.rewinds().update(acknowledge, fixture.now()).await.unwrap().unwrap();
    let [open] = Vec::from_iter(rewinds.open())[..] else { panic!("{rewinds:?}") };
    assert_starts(open.since, MARGIN, second);
}

/// The host started after the backup, and returns when another has long been writing to the restored database.
#[apply(server_engines)]
#[tokio::test]
async fn commits_after_the_rewind_do_not_move_the_start() {
    let mut fixture = start_ago(Duration::ZERO).await;
    let lost = witness(&fixture);
    let survived_at = lost.seen_at - HOUR;
    fixture.store.close().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM commit_witness").await;
    raw.execute("DELETE FROM writer").await;
    // The clock of the new server is behind.
    for (id, seen_at) in [(1, survived_at - HOUR), (2, survived_at), (3, lost.seen_at - MARGIN / 6)] {
        raw.execute(&format!("INSERT INTO writer (id, beat, seen_at) VALUES ({id}, 0, {})", seen_at.as_millis())).await;
    }
    fixture.reopen().await;
    assert_starts(fixture.store.rewinds().list().await.unwrap().items[0].since, MARGIN, survived_at);
}

async fn release(fixture: &Fixture) {
    let update = RewindsUpdate { held: Some(false), ..RewindsUpdate::default() };
    fixture.store.rewinds().update(update, fixture.now()).await.unwrap().unwrap();
    fixture.store.resources().since(0).await.unwrap();
    review_hold(fixture).await;
}

async fn review_hold(fixture: &Fixture) {
    let mut cursor = HoldCursor::default();
    while fixture.store.rewinds().review_hold(&mut cursor, fixture.now()).await.unwrap() {}
}

async fn acquire_sink(fixture: &Fixture) -> ShardLease {
    let shard = crate::delivery::sharding::shard_of(&tenant(), &"sink".parse().unwrap(), fixture.store.shard_count());
    fixture.store.shards().acquire(shard, fixture.host_id(), LEASE, fixture.now()).await.unwrap().unwrap()
}

async fn is_admitted(fixture: &Fixture, lease: ShardLease, id: MessageId) -> bool {
    let request = AdmissionRequest { id, generation: 1 };
    let admissions = fixture.store.messages().admit(lease, vec![request], fixture.now()).await.unwrap();
    matches!(admissions[0], Admission::Admitted { .. })
}

async fn claim_ids(fixture: &Fixture) -> Vec<WorkItemId> {
    fixture.claim(10).await.iter().map(|item| item.id).collect()
}

/// The work that is unfinished when a rewind is recorded is held until an operator releases it.
#[apply(all_engines)]
#[tokio::test]
async fn restored_work_is_neither_started_nor_expired_until_its_release() {
    let mut fixture = start_ago(Duration::ZERO).await;
    let now = fixture.now();
    let expiring = NewMessage { expire_at: Some(now + LEASE / 10), ..fixture.message("sink", now) };
    let old = fixture.emit(vec![fixture.message("sink", now), fixture.message("sink", now), expiring]).await;
    let [sent, swept, expiring] = old[..] else { panic!("expected three messages") };
    let (_, old_run) = fixture.deliver("old", None).await;
    rewind_to(&mut fixture, now).await;
    let rewinds = fixture.store.rewinds().list().await.unwrap();
    assert_eq!(rewinds.restored, Some(forebay_api::HeldWork { runs: 1, messages: 3 }));

    // The clock stands still, so only the ordinals tell the new work from the old.
    assert!(claim_ids(&fixture).await.is_empty());
    let new = fixture.emit(vec![fixture.message("sink", now)]).await[0];
    let lease = acquire_sink(&fixture).await;
    assert_eq!([is_admitted(&fixture, lease, sent).await, is_admitted(&fixture, lease, new).await], [false, true]);
    fixture.advance(LEASE / 5);
    let expire = async || {
        let request = AdmissionRequest { id: expiring, generation: 1 };
        fixture.store.messages().expire(lease, vec![request], fixture.now()).await.unwrap()[0]
    };
    assert!(!expire().await);
    review_hold(&fixture).await;
    let entries = fixture.store.messages().witnessed_entries(lease.shard, &old).await.unwrap();
    let queued = Vec::from_iter(entries.iter().map(|entry| (entry.state, entry.eligible_at, entry.expire_at)));
    assert_eq!(queued, [(MessageState::Scheduled, AFTER_RELEASE, None); 3]);
    let stuck = RunFilter { stuck_at: Some(fixture.now()), ..Default::default() };
    let stuck = fixture.store.queries().list_runs(&stuck, PageRequest { after: None, limit: 10 }).await.unwrap().items;
    assert_eq!(Vec::from_iter(stuck.iter().map(|run| run.listed.run.id)), [old_run]);

    release(&fixture).await;
    assert_eq!(claim_ids(&fixture).await, [old_run]);
    assert!(is_admitted(&fixture, lease, sent).await && is_admitted(&fixture, lease, swept).await && expire().await);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn rewind_that_brings_no_work_back_holds_nothing() {
    let mut fixture = start_ago(Duration::ZERO).await;
    fixture.emit(Vec::new()).await;
    let now = fixture.now();
    rewind_to(&mut fixture, now).await;
    let rewinds = fixture.store.rewinds().list().await.unwrap();
    assert!(rewinds.items.len() == 1 && !rewinds.holds_work() && !rewinds.tokens_suspended, "{rewinds:?}");
}

/// The other host has lost no commit, and does not poll.
#[apply(server_engines)]
#[tokio::test]
async fn other_host_holds_the_restored_work_from_its_next_transaction_on() {
    let mut fixture = start_ago(Duration::ZERO).await;
    let other = fixture.peer(0).await;
    let now = fixture.now();
    let message = fixture.emit(vec![fixture.message("sink", now)]).await[0];
    fixture.deliver("old", None).await;
    let lease = acquire_sink(&other).await;
    rewind_to(&mut fixture, now).await;
    assert!(!is_admitted(&other, lease, message).await);
    assert!(claim_ids(&other).await.is_empty() && !is_rewound(&other));
}

#[tokio::test]
async fn backup_that_is_opened_without_a_restore_counts_as_one_rewind() {
    let mut fixture = start().await;
    fixture.deliver("old", None).await;
    let directory = TempDir::new().unwrap();
    let data = directory.path().join("copy");
    std::fs::create_dir(&data).unwrap();
    backup(&fixture.options.data, &data.join("forebay.sqlite"), fixture.now() + HOUR, |_| {}).await.unwrap();
    fixture.advance(2 * HOUR);
    fixture.options.data = data;
    for _ in 0..2 {
        fixture.store.close().await;
        fixture.reopen().await;
        fixture.store.resources().since(0).await.unwrap();
        assert_eq!((recorded_rewinds(&fixture).await, claim_ids(&fixture).await), (1, Vec::new()));
    }
}

#[tokio::test]
async fn restore_reports_from_the_time_of_the_backup_if_a_host_was_running() {
    let fixture = start().await;
    let directory = TempDir::new().unwrap();
    fixture.deliver("last", None).await;
    fixture.advance(HOUR);
    for (name, complete_at) in [("running", START + HOUR), ("stopped", START)] {
        let file = directory.path().join(name);
        backup(&fixture.options.data, &file, fixture.now(), |_| {}).await.unwrap();
        fixture.store.close().await;
        fixture.advance(HOUR);
        let data = directory.path().join("new machine");
        let (_, rewinds) = restore(&file, &data, &[], AfterRestore::Continue, &fixture.env, |_| {}).await.unwrap();
        let expected = (complete_at - MARGIN, fixture.now() + MARGIN / 2);
        assert_eq!((forebay_api::Rewind::span(rewinds.open()), rewinds.held), (Some(expected), false));
    }
}
