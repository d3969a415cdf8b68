//! Runs that belong to connections: their stamps, keys, ordering lanes, timers and signals, and their end.

use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::{AppAccounts, Choice, ConnectionNumber, Owner, Transition};
use forebay_core::model::flow::{FlowChanges, TimerKey};
use forebay_core::model::journal::Effect;
use forebay_core::model::message::{AfterAttempt, NewMessage};
use forebay_core::model::pack::Coalescing;
use forebay_core::model::step::Operation;
use forebay_sql::sequences::Sequences;
use futures_util::future::join_all;

use super::ageing::erase_source;
use super::coverage_repair::repair;
use super::execution::*;
use super::flows::{done_with, request};
use super::measure::start_measured;
use super::publishing::{admit, record};
use super::*;
use crate::queue::contention::Attempt;
use crate::queue::enqueue::EncodedWebhook;
use crate::queue::materialize;

const PAGE: PageRequest<RunCursor> = PageRequest { after: None, limit: 10 };

fn owned(owner: &Owner, webhook: Webhook) -> Webhook {
    Webhook { owner: Some(owner.clone()), ..webhook }
}

/// Stores a new run of `owner`.
async fn deliver(fixture: &Fixture, owner: &Owner, source: Option<&str>) -> WorkItemId {
    let event = fixture.event(&format!("{:?}", fixture.entropy()), source, "{}");
    let id = event.work_item_id;
    fixture.store.work().enqueue(owned(owner, fixture.webhook(vec![event]))).await.unwrap();
    id
}

async fn begin<'f>(fixture: &'f Fixture, owner: &Owner, source: Option<&str>) -> Execution<'f> {
    Execution::claim(fixture, deliver(fixture, owner, source).await).await
}

async fn waiter(fixture: &Fixture, owner: &Owner) -> WorkItemId {
    let id = begin(fixture, owner, None).await.start([wait_for("k")]).suspend().await;
    fixture.advance(Duration::from_millis(1));
    id
}

async fn signal_from(fixture: &Fixture, owner: &Owner, body: &str) {
    fixture.store.work().enqueue(owned(owner, signal(fixture, "k", body))).await.unwrap();
}

/// Returns what each run's first step has received.
async fn received(fixture: &Fixture, runs: &[WorkItemId]) -> Vec<String> {
    join_all(runs.iter().map(async |id| outcomes(fixture, *id).await.remove(0))).await
}

async fn stamp(fixture: &Fixture, id: WorkItemId) -> AccountStamp {
    fixture.store.query_one(query!("SELECT accounts FROM work_item WHERE id = :id", id)).await.unwrap()
}

fn bound(stamp: &AccountStamp, app: &str) -> Option<Choice> {
    stamp.bound(&app.parse().unwrap(), None)
}

fn only(number: u32) -> Choice {
    Choice::Only(ConnectionNumber(number))
}

async fn connect_two(fixture: &Fixture) -> [Owner; 2] {
    [fixture.connect("crm", "default", "a").await, fixture.connect("crm", "work", "b").await]
}

/// Gives the name of the connection `old`, which is `default`, to another account.
async fn replace(fixture: &Fixture, old: &Owner) -> Owner {
    fixture.transition(&old.connection, Transition::Disconnect).await;
    fixture.connect("crm", "default", "another").await
}

/// Lets `run` set a timer, and returns its action.
async fn set_timer(fixture: &Fixture, run: Execution<'_>, key: u8) -> MessageId {
    let action = fixture.action("nudge", START);
    let id = action.id;
    let changes = FlowChanges { timers: vec![(TimerKey([key; 32]), Some(id))], ..FlowChanges::default() };
    assert_eq!(fixture.finish(&run.item, done_with(vec![action], changes)).await, FinishOutcome::Applied);
    id
}

/// Hands an action off, and returns its run.
async fn fire_timer(fixture: &Fixture, lease: ShardLease, action: MessageId) -> WorkItemId {
    admit(fixture, lease, action, 1).await;
    assert!(record(fixture, lease, action, 1, AfterAttempt::HandedOff).await);
    fixture.store.queries().message(action).await.unwrap().unwrap().detail.action.unwrap().run.unwrap()
}

#[apply(all_engines)]
#[tokio::test]
async fn equal_keys_of_two_accounts_share_no_event_and_no_lane() {
    for coalescing in [Coalescing::None, Coalescing::LatestBySource, Coalescing::SourceProjection] {
        let fixture = start().await;
        let owners = connect_two(&fixture).await;
        let send = async |owner, key| {
            let webhook = fixture.webhook(vec![fixture.event(key, Some("s"), "{}")]);
            let webhook = Webhook { ordering: Ordering::Route, coalescing, ..owned(owner, webhook) };
            matches!(fixture.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::Stored { .. })
        };
        for (key, is_new) in [("1", true), ("1", false), ("2", true)] {
            assert_eq!([send(&owners[0], key).await, send(&owners[1], key).await], [is_new; 2]);
        }
        let heads = fixture.claim(10).await;
        let mut claimed = Vec::from_iter(heads.iter().filter_map(|item| item.accounts.owner.clone()));
        claimed.sort_unstable();
        assert_eq!(claimed, owners);
        let events = fixture.store.work().load_events(&[heads[0].event_id, heads[1].event_id]).await.unwrap();
        assert_ne!(events[0].identity, events[1].identity);
        assert_eq!([&events[0].dedup_key, &events[1].dedup_key], ["1", "1"]);
        let by_key = EventFilter { key: Some("1".to_owned()), ..EventFilter::default() };
        let found = fixture.store.queries().list_events(&by_key, PageRequest { after: None, limit: 10 }).await;
        assert_eq!(found.unwrap().items.len(), 2);
        for item in &heads {
            fixture.finish(item, done(vec![])).await;
        }
        assert_eq!(fixture.drain().await.len(), 2, "{coalescing:?}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn tenant_and_its_default_connections_share_lanes() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    let chat = fixture.connect("chat", "default", "a").await;
    let (_, first) = fixture.deliver("first", Some("s")).await;
    let later = [deliver(&fixture, &crm, Some("s")).await, deliver(&fixture, &chat, Some("s")).await];
    assert_eq!([fixture.state(later[0]).await, fixture.state(later[1]).await], [WorkState::Blocked; 2]);
    assert_eq!(fixture.drain().await, [first, later[0], later[1]]);
}

#[apply(all_engines)]
#[tokio::test]
async fn erased_event_is_a_duplicate_only_for_its_own_account() {
    let fixture = start().await;
    let [first, second] = connect_two(&fixture).await;
    let send = async |owner| {
        let webhook = owned(owner, fixture.webhook(vec![fixture.event("key", Some("ada"), "{}")]));
        matches!(fixture.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::Stored { .. })
    };
    assert!(send(&second).await);
    erase_source(&fixture, "ada").await;
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM lane").await, 0);
    assert_eq!([send(&second).await, send(&first).await], [false, true]);
}

#[apply(all_engines)]
#[tokio::test]
async fn repaired_run_has_the_owner_of_its_event() {
    let fixture = start().await;
    let [_, owner] = connect_two(&fixture).await;
    deliver(&fixture, &owner, Some("s")).await;
    RawConnection::open(&fixture).await.delete_work_items().await;
    repair(&fixture).await;
    assert_eq!(fixture.claim(1).await[0].accounts.owner, Some(owner));
}

#[apply(all_engines)]
#[tokio::test]
async fn every_new_run_is_bound_to_an_app_that_has_been_connected_since_its_cause_began() {
    let (fixture, lease) = start_with_shard().await;
    let owner = fixture.connect("crm", "work", "a").await;
    let parent = begin(&fixture, &owner, None).await;
    let predecessor = begin(&fixture, &owner, None).await;
    let failed = begin(&fixture, &owner, None).await.fail().await;
    let action = set_timer(&fixture, begin(&fixture, &owner, None).await, 1).await;
    fixture.connect("chat", "default", "a").await;
    let parent = parent.start([call(None)]).suspend().await;
    let predecessor = predecessor.start([successor(None)]).complete("").await;
    let runs = [
        deliver(&fixture, &owner, None).await,
        children(&fixture, parent).await[0],
        fixture.store.runs().latest_execution(predecessor).await.unwrap(),
        fixture.replay_first(failed).await,
        fire_timer(&fixture, lease, action).await,
    ];
    for run in runs {
        let stamp = stamp(&fixture, run).await;
        assert_eq!((stamp.owner.as_ref(), bound(&stamp, "chat")), (Some(&owner), Some(only(1))));
    }
    assert_eq!(bound(&stamp(&fixture, parent).await, "chat"), None);
}

#[apply(all_engines)]
#[tokio::test]
async fn new_binding_is_stored_with_the_steps_and_reaches_their_messages_and_children() {
    let fixture = start().await;
    let run = Execution::begin(&fixture, None).await.start([Operation::from(request()), call(None)]);
    let mut accounts = AccountStamp::default();
    accounts.apps.insert("chat".parse().unwrap(), AppAccounts { connection: Some(only(3)), default: None });
    let mut finish = run.suspension();
    finish.disposition.changes_mut().unwrap().accounts = Some(accounts.clone());
    fixture.store.leases().finish(finish).await.unwrap();
    let id = run.item.id;
    let message = steps(&fixture, id).await[0].message;
    assert_eq!(stamp(&fixture, id).await, accounts);
    assert_eq!(stamp(&fixture, children(&fixture, id).await[0]).await, accounts);
    assert_eq!(fixture.store.messages().payloads(&[message]).await.unwrap()[0].accounts, accounts);
}

#[apply(all_engines)]
#[tokio::test]
async fn child_for_another_connection_has_its_lanes_and_is_listed_under_it() {
    let fixture = start().await;
    let [first, second] = connect_two(&fixture).await;
    let chat = fixture.connect("chat", "work", "a").await;
    let run = begin(&fixture, &first, Some("s")).await.start([call(Some("s")), call(Some("s")), call(Some("s"))]);
    let mut finish = run.suspension();
    let effects = &mut finish.disposition.changes_mut().unwrap().journal.as_mut().unwrap().effects;
    for (effect, named) in effects.iter_mut().zip([&second, &chat, &first]) {
        let Effect::Child { owner, .. } = effect else { panic!("{effect:?}") };
        *owner = Some(named.clone());
    }
    fixture.store.leases().finish(finish).await.unwrap();
    assert_eq!(
        outcomes(&fixture, run.item.id).await,
        [OPEN, OPEN, "refused"],
        "the third would queue behind its parent"
    );
    let children = children(&fixture, run.item.id).await;
    for (child, owner, crm) in [(children[0], second, 2), (children[1], chat, 1)] {
        assert_eq!(fixture.state(child).await, WorkState::Ready);
        assert_eq!(bound(&stamp(&fixture, child).await, "crm"), Some(only(crm)));
        let connection = Some(owner.connection);
        let filter = RunFilter { tenant: Some(tenant()), connection: connection.clone(), ..RunFilter::default() };
        let listed = fixture.store.queries().list_runs(&filter, PAGE).await.unwrap().items;
        let listed = Vec::from_iter(listed.into_iter().map(|run| (run.listed.run.id, run.listed.run.connection)));
        assert_eq!(listed, [(child, connection)]);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn replay_is_overtaken_only_by_a_run_of_its_own_account() {
    let fixture = start().await;
    let owners = connect_two(&fixture).await;
    let mut failed = Vec::new();
    for owner in &owners {
        failed.push(begin(&fixture, owner, Some("s")).await.fail().await);
    }
    fixture.advance(Duration::from_secs(1));
    let later = begin(&fixture, &owners[1], Some("s")).await.complete("").await;
    assert_eq!(fixture.replay(failed[1]).await, ReplayOutcome::Overtaken(Some(later)));
    fixture.replay_first(failed[0]).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn idempotency_key_of_a_message_is_scoped_to_a_later_connection() {
    let fixture = start().await;
    let [first, second] = connect_two(&fixture).await;
    let mut keys = Vec::new();
    for owner in [Some(first), None, Some(second.clone()), Some(second)] {
        let message = NewMessage { idempotency_key: Some("a/b".to_owned()), ..fixture.message("sink", START) };
        let id = message.id;
        let key = Some(SendKey::new(&tenant(), "a/b", [0; 32]));
        let item = SendItem { key, messages: vec![message], accounts: AccountStamp { owner, ..Default::default() } };
        fixture.store.messages().send(SendRequest { tenant: tenant(), items: vec![item], now: START }).await.unwrap();
        keys.push(fixture.store.messages().payloads(&[id]).await.unwrap().pop().map(|sent| sent.idempotency_key));
    }
    assert_eq!(keys, [Some(format!("{}:a/b", tenant())), None, Some(format!("{}:a/b crm.2", tenant())), None]);
    for (tenant, key, count) in [(Some(tenant()), "a/b", 2), (None, "a/b", 2), (None, "a", 0)] {
        let filter = MessageFilter { tenant, key: Some(key.to_owned()), ..MessageFilter::default() };
        let found = fixture.store.queries().list_messages(&filter, PageRequest { after: None, limit: 10 }).await;
        assert_eq!(found.unwrap().items.len(), count, "{filter:?}");
    }
}

/// The runs of a replaced connection block no ordering lane, and commit no state, timers or records.
#[apply(all_engines)]
#[tokio::test]
async fn ended_work_fails_and_leaves_its_lanes_to_the_next_account() {
    let fixture = start().await;
    let [old, other] = connect_two(&fixture).await;
    let sleeping = begin(&fixture, &old, Some("sleeping")).await.start([SLEEP, wait_for("k")]).suspend().await;
    let queued = deliver(&fixture, &old, Some("sleeping")).await;
    let executing = begin(&fixture, &old, Some("executing")).await;
    let retrying = begin(&fixture, &old, Some("retrying")).await.item;
    let retry = Disposition::Retry { failure: failure(), run_after: START + LEASE, leaves_lane: false, changes: None };
    fixture.finish(&retrying, retry).await;
    let dead = begin(&fixture, &old, Some("dead")).await.item;
    fixture.finish(&dead, Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
    let parent = Execution::begin(&fixture, None).await.start([call(None)]);
    let mut finish = parent.suspension();
    let effects = &mut finish.disposition.changes_mut().unwrap().journal.as_mut().unwrap().effects;
    let Effect::Child { owner, .. } = &mut effects[0] else { panic!("expected a child") };
    *owner = Some(old.clone());
    fixture.store.leases().finish(finish).await.unwrap();
    let new = replace(&fixture, &old).await;
    let mut spared = vec![parent.item.id, deliver(&fixture, &other, Some("sleeping")).await];
    spared.push(deliver(&fixture, &Owner { grant: 2, is_default: false, ..old.clone() }, None).await);
    for source in ["sleeping", "executing", "retrying", "dead"] {
        spared.push(deliver(&fixture, &new, Some(source)).await);
    }

    let end = async || fixture.store.runs().end_owned(&tenant(), &old.connection, 2, 4, fixture.now()).await.unwrap();
    assert_eq!([end().await, end().await, end().await], [4, 2, 0]);
    for id in [sleeping, queued, executing.item.id, retrying.id] {
        let error = fixture.store.queries().run(id).await.unwrap().unwrap().listed.run.error.unwrap();
        assert!(error.class == FailureClass::AccountChanged && error.message.starts_with("account_changed"), "{error}");
        assert_eq!(fixture.replay(id).await, ReplayOutcome::AccountChanged);
    }
    assert_eq!(fixture.finish(&executing.item, done(vec![])).await, FinishOutcome::NotRecorded);
    assert_eq!(outcomes(&fixture, parent.item.id).await, ["failed"]);
    for id in spared {
        assert_eq!(fixture.state(id).await, WorkState::Ready);
    }
    wind_down_later(&fixture).await;
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn timer_of_ended_work_counts_as_cancelled_when_it_fires() {
    let (fixture, lease) = start_with_shard().await;
    let [old, other] = connect_two(&fixture).await;
    let ended = set_timer(&fixture, begin(&fixture, &old, None).await, 1).await;
    let kept = set_timer(&fixture, begin(&fixture, &other, None).await, 2).await;
    replace(&fixture, &old).await;
    fixture.transition(&other.connection, Transition::Disconnect).await;
    for action in [ended, kept] {
        fire_timer(&fixture, lease, action).await;
    }
    let query = FlowQuery { timers: vec![ended, kept], ..FlowQuery::default() };
    let current = fixture.store.journals().load_flows(query, START).await.unwrap().current_timers;
    assert_eq!(Vec::from_iter(current), [kept]);
}

#[apply(all_engines)]
#[tokio::test]
async fn signal_passes_the_waits_of_another_account() {
    let fixture = start().await;
    let [first, second] = connect_two(&fixture).await;
    let chat = fixture.connect("chat", "default", "a").await;
    let mut runs = Vec::new();
    for owner in [&first, &first, &second, &second, &first] {
        runs.push(waiter(&fixture, owner).await);
    }
    signal_from(&fixture, &second, "own").await;
    assert_eq!(received(&fixture, &runs).await, [OPEN, OPEN, "own", OPEN, OPEN]);
    signal_from(&fixture, &chat, "other app").await;
    send_signal(&fixture, "k", "tenant").await;
    signal_from(&fixture, &first, "own").await;
    signal_from(&fixture, &first, "kept").await;
    assert_eq!(received(&fixture, &runs).await, ["other app", "tenant", "own", OPEN, "own"]);
    let unbound = run_with(&fixture, [wait_for("k")]).await;
    assert_eq!(received(&fixture, &[unbound]).await, ["kept"]);
}

#[apply(all_engines)]
#[tokio::test]
async fn wait_passes_the_signals_of_another_account() {
    let fixture = start().await;
    let [first, second] = connect_two(&fixture).await;
    // Its app is in no stamp, since it has no connection yet.
    let on_trial = fixture.begin_grant("chat", "work", "a").await;
    for (owner, body) in [(&first, "a"), (&second, "b"), (&on_trial, "c"), (&second, "d")] {
        signal_from(&fixture, owner, body).await;
        fixture.advance(Duration::from_millis(1));
    }
    let mut runs = Vec::new();
    for owner in [&second, &second, &second, &second, &first] {
        runs.push(waiter(&fixture, owner).await);
    }
    assert_eq!(received(&fixture, &runs).await, ["b", "c", "d", OPEN, "a"]);
}

#[apply(all_engines)]
#[tokio::test]
async fn signal_passes_the_runs_that_are_bound_to_a_replaced_account() {
    let fixture = start().await;
    let old = fixture.connect("crm", "default", "a").await;
    let chat = fixture.connect("chat", "default", "a").await;
    let mut runs = vec![run_with(&fixture, [wait_for("k")]).await, run_with(&fixture, [wait_for("k")]).await];
    runs.push(waiter(&fixture, &chat).await);
    let new = replace(&fixture, &old).await;
    runs.push(waiter(&fixture, &chat).await);
    runs.push(run_with(&fixture, [wait_for("k")]).await);
    for body in ["1", "2", "3"] {
        signal_from(&fixture, &new, body).await;
    }
    assert_eq!(received(&fixture, &runs).await, [OPEN, OPEN, OPEN, "1", "2"]);
}

#[apply(all_engines)]
#[tokio::test]
async fn signal_of_a_refused_account_does_not_pass_to_the_next_with_its_number() {
    let fixture = start().await;
    let refused = fixture.begin_grant("crm", "default", "a").await;
    let id = &refused.connection;
    signal_from(&fixture, &refused, "stale").await;
    fixture.transition(id, Transition::Refuse).await;
    for expected in [1, 0] {
        assert_eq!(fixture.store.records().erase_scope(&tenant(), id, 1).await.unwrap(), expected);
    }
    let first_grant = fixture.roster(&id.app).await.0[&id.number].first_grant;
    fixture.transition(id, Transition::Cleaned(first_grant)).await;
    let next = fixture.connect("crm", "default", "b").await;
    assert_eq!(next.connection, *id);
    let run = waiter(&fixture, &next).await;
    assert_eq!(received(&fixture, &[run]).await, [OPEN]);
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn cost_of_a_signal_does_not_depend_on_the_connections_that_use_its_address() {
    let mut costs = Vec::new();
    for count in [1, 300] {
        let fixture = start_measured().await;
        let first = fixture.connect("crm", "work", "a").await;
        let numbered = |number: u32| Owner { connection: format!("crm.{number}").parse().unwrap(), ..first.clone() };
        let others = Vec::from_iter((2..=count).map(numbered));
        join_all(others.iter().map(|owner| waiter(&fixture, owner))).await;
        let unheard = (count + 1..2 * count).map(|number| owned(&numbered(number), signal(&fixture, "k", "1")));
        commit_group(&fixture, vec![], unheard.collect()).await;
        let own_signal = || owned(&first, signal(&fixture, "k", "1"));
        let run = begin(&fixture, &first, None).await.start([wait_for("k")]);
        let mut statements = commit_group(&fixture, vec![run.suspension()], vec![]).await.len();
        statements += commit_group(&fixture, vec![], vec![own_signal()]).await.len();
        waiter(&fixture, &first).await;

        let mut raw = RawConnection::open(&fixture).await;
        let sequences = Sequences::load(&mut raw.connection()).await.unwrap();
        sequences.reserve(&mut raw.connection(), 100, None).await.unwrap();
        let reads = fixture.min_cost(async |tx| {
            tx.sequences = sequences.clone();
            materialize::enqueue(tx, vec![Attempt::first(EncodedWebhook::new(own_signal()))]).await.unwrap();
            crate::flows::runs::apply(tx).await.unwrap();
            assert!(tx.work_changed);
        });
        costs.push((statements, reads.await));
    }
    let [(few_statements, few), (many_statements, many)] = costs[..] else { unreachable!() };
    assert!(many_statements == few_statements && many <= few + few / 20 + 8, "{costs:?}");
}
