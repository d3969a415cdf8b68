//! Tests of `collect` and `when_running`.

use std::collections::BTreeSet;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::connection::{Owner, Transition};
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::retention::DAY;
use forebay_core::model::source_rules::{BATCH_BYTES_MAX, Collect, SourceRules, WhenRunning};
use forebay_core::model::step::{ChildRun, Operation};
use forebay_core::model::storage::StorageQuota;
use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::CLOCK_TOLERANCE;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::execution::{Execution, SLEEP, cancel, children, outcomes, spawn, start_with_shard, steps};
use super::flows::request;
use super::publishing::admit;
use super::quotas::{set_tenant, usage};
use super::retention::{POLICY, run_retention};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(5);
const COLLECT: Collect = Collect { quiet_ms: Some(2_000), max_wait_ms: 5_000, max_events: Some(4) };
const COLLECTING: SourceRules = SourceRules { collect: Some(COLLECT), when_running: WhenRunning::Wait };
const SKIPPING: SourceRules = SourceRules { collect: None, when_running: WhenRunning::Skip };
const REPLACING: SourceRules = SourceRules { collect: None, when_running: WhenRunning::Replace };

/// Delivers an event for the source `thread`, with `key` as its body.
async fn deliver(fixture: &Fixture, key: &str, rules: SourceRules) -> WorkItemId {
    deliver_with(fixture, fixture.event(key, Some("thread"), key), rules).await
}

async fn deliver_with(fixture: &Fixture, event: NewEvent, source_rules: SourceRules) -> WorkItemId {
    let id = event.work_item_id;
    fixture.store.work().enqueue(Webhook { source_rules, ..fixture.webhook(vec![event]) }).await.unwrap();
    id
}

/// Wakes and claims what is due, as a host would.
async fn claim_due(fixture: &Fixture) -> Vec<ClaimedWorkItem> {
    fixture.store.journals().wake_runs(fixture.now()).await.unwrap();
    let request = ClaimRequest { lease_duration: DAY, ..fixture.claim_request(32) };
    fixture.store.leases().claim(request).await.unwrap()
}

/// Returns the dedup keys of the events that a run gets.
async fn batch(fixture: &Fixture, item: &ClaimedWorkItem) -> Vec<String> {
    let event = fixture.store.work().load_events(&[item.event_id]).await.unwrap().remove(0);
    std::iter::once(&event).chain(&event.collected).map(|event| event.dedup_key.clone()).collect()
}

async fn show(fixture: &Fixture, id: WorkItemId) -> forebay_api::Run {
    fixture.store.queries().run(id).await.unwrap().unwrap().listed.run
}

async fn exists(fixture: &Fixture, id: WorkItemId) -> bool {
    fixture.store.queries().work_item(id).await.unwrap().is_some()
}

/// Returns a run that has started with the events `a` and `b`, and the run of `b`.
async fn started_batch(fixture: &Fixture) -> (ClaimedWorkItem, WorkItemId) {
    deliver(fixture, "a", COLLECTING).await;
    let second = deliver(fixture, "b", COLLECTING).await;
    fixture.advance(MAX_WAIT);
    (claim_due(fixture).await.remove(0), second)
}

#[apply(all_engines)]
#[tokio::test]
async fn collected_event_is_replayed_alone_only_if_repeats_are_allowed() {
    let fixture = start().await;
    let (item, taken) = started_batch(&fixture).await;
    let collector = Execution::load(&fixture, item).await.start([spawn(None)]).complete("1").await;
    let replay = async |request| fixture.store.work().replay(vec![request]).await.unwrap()[0];
    for from_step in [None, Some(0)] {
        let request = Replay { from_step, ..fixture.replay_request(taken) };
        assert_eq!(replay(request).await, ReplayOutcome::Collected(collector));
    }
    let allowed = Replay { allows_repeats: true, ..fixture.replay_request(taken) };
    assert!(matches!(replay(allowed).await, ReplayOutcome::Replayed(_)));
}

#[apply(all_engines)]
#[tokio::test]
async fn batch_waits_for_quiet_and_is_fixed_when_its_run_starts() {
    let fixture = start().await;
    let first = deliver(&fixture, "a", COLLECTING).await;
    assert_eq!(claim_due(&fixture).await, []);
    let waiting = show(&fixture, first).await.waiting.unwrap();
    assert_eq!((waiting.reason, waiting.until), (forebay_api::WaitReason::Collecting, Some(START + 2 * SECOND)));
    assert_eq!(fixture.store.watchdog().queue_progress(&mut WaitingCursor::default()).await.unwrap().stuck, []);

    fixture.advance(SECOND);
    let second = deliver(&fixture, "b", COLLECTING).await;
    fixture.advance(SECOND);
    // A duplicate neither joins the batch nor prolongs the wait.
    deliver(&fixture, "a", COLLECTING).await;
    assert_eq!(claim_due(&fixture).await, []);
    fixture.advance(SECOND);
    let item = claim_due(&fixture).await.remove(0);
    assert_eq!((item.id, item.attempt), (first, 1));
    let taken = show(&fixture, second).await;
    assert_eq!((taken.status, taken.collected_by), (RunStatus::Ignored, Some(first)));

    // Neither a retry nor an operator's replay takes a later event.
    let late = deliver(&fixture, "c", COLLECTING).await;
    fixture.finish(&item, Disposition::Release).await;
    let item = claim_due(&fixture).await.remove(0);
    assert_eq!(batch(&fixture, &item).await, ["a", "b"]);
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    let replay = fixture.replay_first(first).await;
    let item = claim_due(&fixture).await.remove(0);
    assert_eq!(item.id, replay);
    assert_eq!(batch(&fixture, &item).await, ["a", "b"]);
    assert_eq!(fixture.state(late).await, WorkState::Blocked);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn events_beyond_the_limits_go_to_the_next_run() {
    let fixture = start().await;
    deliver(&fixture, "0", COLLECTING).await;
    assert_eq!(claim_due(&fixture).await, []);
    for key in ["1", "2", "3", "4"] {
        deliver(&fixture, key, COLLECTING).await;
    }
    let half = vec![b'x'; BATCH_BYTES_MAX as usize / 2];
    for key in ["5", "6"] {
        deliver_with(&fixture, fixture.event(key, Some("thread"), &half), COLLECTING).await;
    }
    // The first batch is full, and needs no time to pass.
    for expected in [&["0", "1", "2", "3"][..], &["4", "5"], &["6"]] {
        let item = claim_due(&fixture).await.remove(0);
        assert_eq!(batch(&fixture, &item).await, expected);
        // An executor reserves memory for the whole batch before it loads a large one.
        let size = fixture.store.work().event_sizes(&[item.event_id]).await.unwrap()[&item.event_id];
        let small = fixture.store.work().load_small_events(&[item.event_id], 1_024).await.unwrap();
        assert_eq!((size > 1_024, small.is_empty()), (expected.len() < 4, expected.len() < 4));
        fixture.finish(&item, done(vec![])).await;
        fixture.advance(MAX_WAIT);
    }
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn batch_overtakes_nothing_and_survives_the_cancellation_of_its_first_run() {
    let fixture = start().await;
    let cancelled = deliver(&fixture, "a", COLLECTING).await;
    assert_eq!(claim_due(&fixture).await, []);
    deliver(&fixture, "b", COLLECTING).await;
    let webhook = fixture.webhook(vec![fixture.event("other", Some("thread"), "")]);
    let other = Webhook { route: "other".parse().unwrap(), source_rules: REPLACING, ..webhook };
    fixture.store.work().enqueue(other).await.unwrap();
    deliver(&fixture, "c", COLLECTING).await;
    cancel(&fixture, cancelled, CancelMode::Compensate).await;
    fixture.advance(MAX_WAIT);
    for expected in ["b", "other", "c"] {
        let item = claim_due(&fixture).await.remove(0);
        assert_eq!(batch(&fixture, &item).await, [expected]);
        assert!(fixture.store.work().followers(&[&item], 8).await.unwrap()[0].is_empty());
        fixture.finish(&item, done(vec![])).await;
    }
    fixture.assert_counters_match().await;
}

#[tokio::test]
async fn hold_postpones_a_batch_without_fixing_it() {
    let fixture = start().await;
    deliver(&fixture, "a", COLLECTING).await;
    fixture.advance(MAX_WAIT);
    fixture.store.tenants().directory().set_hold(true);
    assert_eq!(claim_due(&fixture).await, []);
    deliver(&fixture, "b", COLLECTING).await;
    fixture.store.tenants().directory().set_hold(false);
    for runs in fixture.store.work().postponed_runs().await.unwrap() {
        fixture.store.work().resume_postponed(runs).await.unwrap();
    }
    assert_eq!(batch(&fixture, &claim_due(&fixture).await[0]).await, ["a", "b"]);
}

#[apply(all_engines)]
#[tokio::test]
async fn event_over_the_quota_neither_joins_a_batch_nor_replaces_its_run() {
    let fixture = start().await;
    let source_rules = SourceRules { collect: Some(COLLECT), ..REPLACING };
    let first = deliver(&fixture, "a", source_rules).await;
    assert_eq!(claim_due(&fixture).await, []);
    deliver(&fixture, "b", source_rules).await;
    let accepted = usage(&fixture).await;
    assert_eq!(accepted.rows, 5, "each event with its run, and their lane");
    set_tenant(&fixture, TenantState::Active, StorageQuota { rows: Some(5), bytes: None });
    let assert_refused = async || {
        let webhook = Webhook { source_rules, ..fixture.webhook(vec![fixture.event("c", Some("thread"), "c")]) };
        assert_eq!(fixture.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::OverQuota);
    };
    assert_refused().await;

    fixture.advance(MAX_WAIT);
    let item = claim_due(&fixture).await.remove(0);
    assert_eq!(batch(&fixture, &item).await, ["a", "b"]);
    assert_refused().await;
    assert_eq!(usage(&fixture).await, accepted, "a collected event still counts, and only once");
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(show(&fixture, first).await.status, RunStatus::Succeeded);
}

#[tokio::test]
async fn batch_has_the_events_of_one_account() {
    let fixture = start().await;
    deliver(&fixture, "a", COLLECTING).await;
    let connection = "slack.1".parse().unwrap();
    let owner = Owner { connection, grant: 1, is_default: true, is_disconnecting: false };
    let webhook = fixture.webhook(vec![fixture.event("b", Some("thread"), "")]);
    fixture.store.work().enqueue(Webhook { owner: Some(owner), source_rules: COLLECTING, ..webhook }).await.unwrap();
    fixture.advance(MAX_WAIT);
    assert_eq!(batch(&fixture, &claim_due(&fixture).await[0]).await, ["a"]);
}

/// Both accounts have the name `default`, and so the same lanes, while the new one is on trial.
#[tokio::test]
async fn new_account_neither_gives_way_to_the_old_one_nor_replaces_its_run() {
    for when_running in [WhenRunning::Skip, WhenRunning::Replace] {
        let fixture = start().await;
        let source_rules = SourceRules { collect: None, when_running };
        let deliver_for = async |owner: &Owner, key: &str| {
            let event = fixture.event(key, Some("thread"), key);
            let id = event.work_item_id;
            let webhook = Webhook { owner: Some(owner.clone()), source_rules, ..fixture.webhook(vec![event]) };
            fixture.store.work().enqueue(webhook).await.unwrap();
            id
        };
        let old = fixture.connect("slack", "default", "old").await;
        let earlier = deliver_for(&old, "a").await;
        fixture.transition(&old.connection, Transition::Disconnect).await;
        let new = fixture.begin_grant("slack", "default", "new").await;
        let first = deliver_for(&new, "b").await;
        assert_eq!(fixture.state(earlier).await, WorkState::Ready, "{when_running:?}");
        assert_eq!(fixture.state(first).await, WorkState::Blocked, "{when_running:?}");

        // The rule still applies within the new account.
        let second = deliver_for(&new, "c").await;
        let survivor = if when_running == WhenRunning::Skip { first } else { second };
        fixture.transition(&new.connection, Transition::Keep).await;
        fixture.store.runs().end_owned(&tenant(), &old.connection, old.grant + 1, 8, fixture.now()).await.unwrap();
        assert_eq!(ids(&claim_due(&fixture).await), [survivor], "{when_running:?}");
        let displaced = if survivor == first { second } else { first };
        assert_eq!(show(&fixture, displaced).await.displaced_by, Some(survivor));
        fixture.assert_counters_match().await;
    }
}

/// The tenant's own run outlasts the account that it is bound to, but cannot do the work of the next one.
#[tokio::test]
async fn new_account_is_not_skipped_for_a_tenants_run_of_the_old_one() {
    let fixture = start().await;
    let source_rules = SourceRules { collect: None, when_running: WhenRunning::Skip };
    let old = fixture.connect("slack", "default", "old").await;
    let earlier = deliver(&fixture, "a", source_rules).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    let new = fixture.connect("slack", "default", "new").await;
    let first = deliver(&fixture, "b", source_rules).await;
    assert_eq!(fixture.state(first).await, WorkState::Blocked);

    // The connection's own event gives way only to the run that is bound to its account.
    let event = fixture.event("c", Some("thread"), "c");
    let second = event.work_item_id;
    let webhook = Webhook { owner: Some(new), source_rules, ..fixture.webhook(vec![event]) };
    fixture.store.work().enqueue(webhook).await.unwrap();
    assert_eq!(show(&fixture, second).await.displaced_by, Some(first));

    // No cleanup ends the tenant's run, so `replace` must not wait for it.
    let newest = deliver(&fixture, "d", REPLACING).await;
    assert_eq!(show(&fixture, earlier).await.displaced_by, Some(newest));
    fixture.assert_counters_match().await;
}

/// Delivers an event with `skip`, for `owner` or the tenant.
async fn deliver_skipping(fixture: &Fixture, owner: Option<&Owner>) -> WorkItemId {
    let event = fixture.event(&format!("{:?}", fixture.entropy()), Some("thread"), "");
    let id = event.work_item_id;
    let webhook = Webhook { owner: owner.cloned(), source_rules: SKIPPING, ..fixture.webhook(vec![event]) };
    fixture.store.work().enqueue(webhook).await.unwrap();
    id
}

/// Returns a run of the tenant that waits for a request, which has selected `named` by the name or ID `given`.
async fn run_naming(fixture: &Fixture, given: &str, named: &Owner) -> WorkItemId {
    let run =
        Execution::claim(fixture, deliver_skipping(fixture, None).await).await.start([Operation::from(request())]);
    let mut accounts = run.item.accounts.clone();
    accounts.named.entry(named.connection.app.clone()).or_default().insert(given.to_owned(), named.connection.number);
    let mut finish = run.suspension();
    finish.disposition.changes_mut().unwrap().accounts = Some(accounts);
    assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::Applied);
    run.item.id
}

async fn assert_next_is_skipped_for(fixture: &Fixture, owner: Option<&Owner>, earlier: WorkItemId) {
    let run = deliver_skipping(fixture, owner).await;
    assert_eq!(show(fixture, run).await.displaced_by, Some(earlier));
}

/// Asserts that the next run waits, and that the one after it is skipped for that one.
async fn assert_only_next_waits(fixture: &Fixture, owner: Option<&Owner>) {
    let run = deliver_skipping(fixture, owner).await;
    assert_eq!(fixture.state(run).await, WorkState::Blocked);
    assert_next_is_skipped_for(fixture, owner, run).await;
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn skip_gives_way_to_a_run_until_the_connection_that_it_named_is_replaced() {
    let fixture = start().await;
    fixture.connect("slack", "default", "home").await;
    let old = fixture.connect("slack", "work", "old").await;
    let earlier = run_naming(&fixture, "work", &old).await;
    assert_next_is_skipped_for(&fixture, None, earlier).await;
    fixture.connect("slack", "further", "further").await;
    assert_next_is_skipped_for(&fixture, None, earlier).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    assert_next_is_skipped_for(&fixture, None, earlier).await;
    fixture.connect("slack", "work", "new").await;
    assert_only_next_waits(&fixture, None).await;
}

/// The execution may have bound the connection, which the store learns only from its commit.
#[apply(all_engines)]
#[tokio::test]
async fn skip_waits_for_an_executing_run_once_a_connection_is_replaced() {
    let fixture = start().await;
    fixture.connect("slack", "default", "home").await;
    let old = fixture.connect("slack", "work", "old").await;
    let earlier = deliver_skipping(&fixture, None).await;
    Execution::claim(&fixture, earlier).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    assert_next_is_skipped_for(&fixture, None, earlier).await;
    fixture.connect("slack", "work", "new").await;
    assert_only_next_waits(&fixture, None).await;
}

/// A parent's stamp never has the connection that it names for a child, and a resident run executes while it waits.
#[tokio::test]
async fn skip_waits_for_a_suspended_run_once_a_connection_outside_its_stamp_is_erased() {
    let fixture = start().await;
    fixture.connect("slack", "default", "home").await;
    let old = fixture.connect("slack", "work", "old").await;
    let earlier = deliver_skipping(&fixture, None).await;
    Execution::claim(&fixture, earlier).await.start([Operation::from(request())]).suspend().await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    fixture.transition(&old.connection, Transition::Delete).await;
    assert_only_next_waits(&fixture, None).await;
}

/// Until then, the run's host may still have the old connection in its cache.
#[tokio::test]
async fn skip_applies_again_to_runs_that_arrive_well_after_a_replacement() {
    for (delay, is_skipped) in [(SECOND, false), (CLOCK_TOLERANCE + SECOND, true)] {
        let fixture = start().await;
        fixture.connect("slack", "default", "home").await;
        let old = fixture.connect("slack", "work", "old").await;
        fixture.transition(&old.connection, Transition::Disconnect).await;
        fixture.connect("slack", "work", "new").await;
        fixture.advance(delay);
        let earlier = deliver_skipping(&fixture, None).await;
        Execution::claim(&fixture, earlier).await;
        let next = deliver_skipping(&fixture, None).await;
        assert_eq!(show(&fixture, next).await.displaced_by, is_skipped.then_some(earlier));
    }
}

#[tokio::test]
async fn skip_waits_for_a_run_whose_only_connection_is_replaced_by_one_of_several() {
    let fixture = start().await;
    let old = fixture.connect("slack", "work", "old").await;
    let earlier = deliver_skipping(&fixture, None).await;
    fixture.connect("slack", "further", "further").await;
    assert_next_is_skipped_for(&fixture, None, earlier).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    fixture.connect("slack", "work", "new").await;
    assert_only_next_waits(&fixture, None).await;
}

#[tokio::test]
async fn skip_waits_for_a_run_that_named_a_deleted_connection() {
    for (given, is_owned) in [("work", false), ("work", true), ("slack.1", false)] {
        let fixture = start().await;
        let old = fixture.connect("slack", "work", "old").await;
        fixture.connect("slack", "home", "home").await;
        let earlier = run_naming(&fixture, given, &old).await;
        assert_next_is_skipped_for(&fixture, None, earlier).await;
        fixture.transition(&old.connection, Transition::Disconnect).await;
        fixture.transition(&old.connection, Transition::Delete).await;
        let owner = if is_owned { Some(fixture.connect("slack", "default", "new").await) } else { None };
        assert_only_next_waits(&fixture, owner.as_ref()).await;
    }
}

/// The connection has not ended, but the name now stands for another account.
#[tokio::test]
async fn skip_waits_for_a_run_whose_named_connection_has_returned_under_another_name() {
    let fixture = start().await;
    fixture.connect("slack", "default", "home").await;
    let old = fixture.connect("slack", "work", "old").await;
    run_naming(&fixture, "work", &old).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    fixture.connect("slack", "archive", "old").await;
    fixture.connect("slack", "work", "new").await;
    assert_only_next_waits(&fixture, None).await;
}

/// The work of a disconnect flow may use no later grant, even of the same account.
#[tokio::test]
async fn skip_waits_for_a_run_that_was_meant_to_disconnect_an_earlier_grant() {
    let fixture = start().await;
    let old = fixture.connect("slack", "default", "same").await;
    deliver_skipping(&fixture, Some(&Owner { is_disconnecting: true, ..old.clone() })).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    let new = fixture.connect("slack", "default", "same").await;
    assert_only_next_waits(&fixture, Some(&new)).await;
}

#[tokio::test]
async fn skip_applies_between_runs_that_inherit_the_same_replaced_connection() {
    let fixture = start().await;
    let old = fixture.connect("slack", "work", "old").await;
    let parent = Execution::begin(&fixture, None).await;
    fixture.transition(&old.connection, Transition::Disconnect).await;
    fixture.connect("slack", "work", "new").await;
    let Operation::Child(child) = spawn(Some("thread")) else { unreachable!() };
    let child = Operation::Child(ChildRun { rules: SKIPPING, ..child });
    let runs = children(&fixture, parent.start([child.clone(), child]).complete("1").await).await;
    assert_eq!(show(&fixture, runs[1]).await.displaced_by, Some(runs[0]));
}

#[apply(all_engines)]
#[tokio::test]
async fn replaced_run_compensates_before_the_newest_starts() {
    let (fixture, lease) = start_with_shard().await;
    let first = deliver(&fixture, "a", REPLACING).await;
    let run = Execution::claim(&fixture, first).await.start([request().into(), SLEEP]);
    run.start_shielded([request().into()]).suspend().await;
    let stored = steps(&fixture, first).await;
    for step in [0, 2] {
        admit(&fixture, lease, stored[step].message, 1).await;
    }
    assert_eq!(fixture.store.runs().replaced_requests().await.unwrap(), []);

    let superseded = deliver(&fixture, "b", REPLACING).await;
    let newest = deliver(&fixture, "c", REPLACING).await;
    assert_eq!(fixture.store.runs().replaced_requests().await.unwrap(), [stored[0].message]);
    assert_eq!(outcomes(&fixture, first).await[1], "run_cancelled");
    assert_eq!(show(&fixture, superseded).await.status, RunStatus::Ignored);
    for run in [first, superseded] {
        assert_eq!(show(&fixture, run).await.displaced_by, Some(newest));
    }
    let compensating = claim_due(&fixture).await;
    assert_eq!((ids(&compensating), compensating[0].cancellation), (vec![first], Cancellation::Requested));
    fixture.finish(&compensating[0], done(vec![])).await;
    assert_eq!(ids(&claim_due(&fixture).await), [newest]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn children_are_collected_and_replace_each_other() {
    let fixture = start().await;
    let Operation::Child(child) = spawn(Some("thread")) else { unreachable!() };
    let child = Operation::Child(ChildRun { rules: SourceRules { collect: Some(COLLECT), ..REPLACING }, ..child });
    let parent = Execution::begin(&fixture, None).await.start([child.clone(), child.clone()]).complete("1").await;
    let earlier = children(&fixture, parent).await;
    fixture.advance(MAX_WAIT);
    let item = claim_due(&fixture).await.remove(0);
    assert_eq!((item.id, show(&fixture, earlier[1]).await.collected_by), (earlier[0], Some(earlier[0])));

    Execution::begin(&fixture, None).await.start([child]).complete("1").await;
    assert_eq!(show(&fixture, earlier[0]).await.status, RunStatus::Cancelled);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn collected_event_is_kept_as_long_as_the_run_that_took_it() {
    let fixture = start().await;
    let (item, taken) = started_batch(&fixture).await;
    for is_finished in [false, true] {
        if is_finished {
            fixture.finish(&item, done(vec![])).await;
        }
        // The newest rows are never deleted.
        Execution::begin(&fixture, None).await.complete("1").await;
        fixture.advance(100 * DAY);
        for _ in 0..2 {
            run_retention(&fixture, &POLICY).await;
        }
        assert_eq!(exists(&fixture, taken).await, !is_finished);
    }
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn erasure_of_any_run_of_a_batch_covers_the_batch() {
    let fixture = start().await;
    fixture.store.tenants().directory().set_erasure_key(ErasureKey::derive([7; 32]));
    for erased in 0..3 {
        let mut runs = Vec::new();
        for event in 0..3 {
            runs.push(deliver(&fixture, &format!("{erased}-{event}"), COLLECTING).await);
        }
        fixture.advance(MAX_WAIT);
        fixture.finish(&claim_due(&fixture).await[0], done(vec![])).await;
        fixture.store.retention().begin_erasure(&ErasureSelector::Run(None, runs[erased])).await.unwrap();
        while fixture.store.retention().advance_erasures().await.unwrap() != ErasureRound::Idle {}
        for run in runs {
            assert!(!exists(&fixture, run).await, "{erased}");
        }
    }
    fixture.assert_counters_match().await;
}

/// What the property test knows about one source, which has fixed rules.
struct Source {
    rules: SourceRules,
    /// Its events in the order of their arrival, by dedup key.
    events: Vec<(String, WorkItemId, Timestamp)>,
    /// The events that have neither started nor ended.
    pending: BTreeSet<usize>,
    running: Option<ClaimedWorkItem>,
    /// The run that has taken each event.
    takers: BTreeMap<usize, WorkItemId>,
}

impl Source {
    async fn deliver(&mut self, fixture: &Fixture, name: usize, count: usize) {
        let first = self.events.len();
        let keys = Vec::from_iter((first..first + count).map(|event| format!("{name}-{event}")));
        // The last event is a duplicate.
        let events = keys.iter().chain([&keys[0]]).map(|key| fixture.event(key, Some(&name.to_string()), key));
        let webhook = Webhook { source_rules: self.rules, ..fixture.webhook(events.collect()) };
        let ids = Vec::from_iter(webhook.events.iter().map(|event| event.work_item_id));
        fixture.store.work().enqueue(webhook).await.unwrap();
        for (key, id) in keys.into_iter().zip(ids) {
            let is_busy = self.running.is_some() || (self.rules.collect.is_none() && !self.pending.is_empty());
            if self.rules == REPLACING {
                self.pending.clear();
            }
            if !(is_busy && self.rules.when_running == WhenRunning::Skip) {
                self.pending.insert(self.events.len());
            }
            self.events.push((key, id, fixture.now()));
        }
        if self.rules.when_running == WhenRunning::Replace
            && let Some(item) = self.running.take()
        {
            assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::NotRecorded);
        }
    }

    async fn start(&mut self, fixture: &Fixture, item: ClaimedWorkItem) {
        let keys = batch(fixture, &item).await;
        let limit = self.rules.collect.map_or(1, Collect::events_max);
        assert_eq!(keys.len(), self.pending.len().min(limit));
        let mut arrivals = Vec::new();
        for key in keys {
            let event = self.pending.pop_first().unwrap();
            assert_eq!(self.events[event].0, key);
            assert_eq!(self.takers.insert(event, item.id), None);
            arrivals.push(self.events[event].2);
        }
        let is_due =
            arrivals[0] + MAX_WAIT <= fixture.now() || arrivals[arrivals.len() - 1] + 2 * SECOND <= fixture.now();
        assert!(is_due || arrivals.len() == limit, "{:?} has started early", self.rules);
        assert_eq!(self.running.replace(item), None);
    }
}

/// Every event is in exactly one batch or is recorded as skipped, none waits beyond `max_wait` unless an earlier run
/// holds it up, and with `replace` the newest always runs. On a server, two hosts take turns at random.
#[apply(all_engines)]
#[tokio::test]
async fn every_event_is_taken_once_and_in_time_or_skipped() {
    const SEED: u64 = 109;
    const ROUNDS: usize = 60;
    let fixture = start().await;
    let peer = if fixture.store.is_shared() { Some(fixture.peer(0).await) } else { None };
    let hosts = Vec::from_iter([&fixture].into_iter().chain(&peer));
    let mut rng = StdRng::seed_from_u64(SEED);
    let mut sources = Vec::new();
    for when_running in WhenRunning::ALL {
        for collect in [None, Some(COLLECT)] {
            let rules = SourceRules { collect, when_running };
            let takers = BTreeMap::new();
            sources.push(Source { rules, events: Vec::new(), pending: BTreeSet::new(), running: None, takers });
        }
    }
    for round in 0.. {
        let is_draining = round >= ROUNDS;
        if is_draining && sources.iter().all(|source| source.pending.is_empty() && source.running.is_none()) {
            break;
        }
        for (name, source) in sources.iter_mut().enumerate() {
            let host = hosts[rng.random_range(0..hosts.len())];
            if !is_draining && rng.random_bool(0.4) {
                source.deliver(host, name, [1, 1, 1, 2, 5][rng.random_range(0..5)]).await;
            }
            if let Some(item) = source.running.take_if(|_| is_draining || rng.random_bool(0.6)) {
                assert_eq!(host.finish(&item, done(vec![])).await, FinishOutcome::Applied);
            }
        }
        let host = hosts[rng.random_range(0..hosts.len())];
        for item in claim_due(host).await {
            let source = sources.iter_mut().find(|source| source.events.iter().any(|(_, id, _)| *id == item.id));
            source.unwrap().start(host, item).await;
        }
        for Source { rules, events, pending, .. } in sources.iter().filter(|source| source.running.is_none()) {
            assert!(pending.len() < rules.collect.map_or(1, Collect::events_max), "{rules:?} is full");
            assert!(pending.iter().all(|event| host.now() < events[*event].2 + MAX_WAIT), "{rules:?} is late");
            assert!(pending.last().is_none_or(|event| host.now() < events[*event].2 + 2 * SECOND), "{rules:?}");
        }
        let pause = Duration::from_millis(rng.random_range(0..2_000));
        hosts.iter().for_each(|host| host.advance(pause));
    }

    for Source { rules, events, takers, .. } in &sources {
        for (event, (_, id, _)) in events.iter().enumerate() {
            let run = show(&fixture, *id).await;
            assert_eq!(run.collected_by, takers.get(&event).copied().filter(|taker| taker != id), "{rules:?}");
            assert_eq!(run.status == RunStatus::Ignored, takers.get(&event) != Some(id), "{rules:?}");
            let is_displaced = run.status == RunStatus::Cancelled || !takers.contains_key(&event);
            assert_eq!(run.displaced_by.is_some(), is_displaced, "{rules:?}");
        }
        let may_skip = rules.when_running == WhenRunning::Skip || *rules == REPLACING;
        assert_eq!(takers.len() < events.len(), may_skip, "{rules:?}");
        if rules.when_running == WhenRunning::Replace {
            assert_eq!(show(&fixture, takers[&(events.len() - 1)]).await.status, RunStatus::Succeeded);
        }
    }
    fixture.assert_counters_match().await;
}

/// Arrivals, claims and finishes of two hosts race for one lane.
#[apply(server_engines)]
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_hosts_lose_and_double_no_event() {
    const EVENTS: usize = 30;
    let fixture = start().await;
    let peer = fixture.peer(0).await;
    for when_running in [WhenRunning::Wait, WhenRunning::Replace] {
        let rules = SourceRules { collect: Some(Collect { quiet_ms: Some(0), ..COLLECT }), when_running };
        let send = async |host: &Fixture, name: &str| {
            for event in 0..EVENTS {
                deliver(host, &format!("{when_running}-{name}-{event}"), rules).await;
            }
        };
        let taken = parking_lot::Mutex::new(Vec::new());
        let work = async |host: &Fixture| {
            while taken.lock().len() < 2 * EVENTS {
                for item in claim_due(host).await {
                    let keys = batch(host, &item).await;
                    taken.lock().extend(keys);
                    host.finish(&item, done(vec![])).await;
                }
            }
        };
        tokio::join!(send(&fixture, "a"), send(&peer, "b"), work(&fixture), work(&peer));
        let taken = taken.into_inner();
        assert_eq!((taken.len(), BTreeSet::from_iter(&taken).len()), (2 * EVENTS, 2 * EVENTS));
    }
    fixture.assert_counters_match().await;
}
