//! Tests of what happens to records, states and timers while a new *grant* is undecided, and once it is kept or refused.
//!
//! A grant is the tokens or the key with which a tenant connects its *account* at a provider. It may be another
//! account's than the present one, which sometimes only its *connect flow* can tell. A *state* is the one record of a
//! source, the object that an event is about.
//!
//! `start` returns a `Fixture`: a store on the test's database engine, with one tenant and one installed pack.

use bytes::Bytes;
use forebay_core::model::account::{Account, Accounts, AppLink, Succession};
use forebay_core::model::flow::{FlowChanges, TimerKey};
use forebay_core::model::journal::RecordedInput;
use forebay_core::model::message::NewMessage;
use forebay_core::model::record::{Record, RecordCall, RecordId, RecordKind, RecordRange};
use forebay_core::model::step::Operation;
use serde_json::{Value, json};

use super::execution::*;
use super::flows::done_with;
use super::records::{get, keys, list, operation, record_id, set, write};
use super::*;
use crate::tests::interleavings::{overtake, two_hosts};

fn state_id() -> RecordId {
    RecordId { kind: RecordKind::State, ..record_id("s") }
}

fn set_state(value: &'static str) -> FlowChanges {
    let state = Record { value: value.into(), version: 0, updated_at: START, expire_at: None };
    FlowChanges { state: Some((state_id(), Some(state))), ..FlowChanges::default() }
}

fn set_timer(action: Option<MessageId>) -> FlowChanges {
    FlowChanges { timers: vec![(TimerKey([1; 32]), action)], ..FlowChanges::default() }
}

/// A tenant that has the account `a` at the app `crm`.
struct Connected<'f> {
    fixture: &'f Fixture,
    account: Account,
}

impl<'f> Connected<'f> {
    async fn new(fixture: &'f Fixture) -> Self {
        let mut connected = Self { fixture, account: Account::default() };
        connected.account.begin_grant(Some("a"), Succession::Fresh);
        connected.account.keep_grant(Some("a".to_owned()));
        connected.save().await;
        connected
    }

    async fn save(&self) {
        let key = ResourceKey::new(CREDENTIAL_KIND, Some(&tenant()), "crm");
        let account = Box::new(self.account.clone());
        let op = ResourceOp::SetConnection { document: "{}".to_owned(), unique_key: None, account, change: None };
        let change = ResourceChange { key, op, expected: None, count_max: None, now: self.fixture.now() };
        let outcome = self.fixture.store.resources().change(change).await.unwrap();
        assert!(matches!(outcome, ResourceOutcome::Applied(_)), "{outcome:?}");
    }

    /// Begins a grant whose account only its connect flow can tell.
    async fn begin_grant(&mut self, succession: Succession) {
        self.account.begin_grant(None, succession);
        self.save().await;
    }

    async fn perform_as(&self, link: AppLink, operation: Operation) -> Value {
        let fixture = self.fixture;
        let event = fixture.event(&format!("{:?}", fixture.entropy()), None, "{}");
        let id = event.work_item_id;
        fixture.store.work().enqueue(Webhook { app: Some(link), ..fixture.webhook(vec![event]) }).await.unwrap();
        Execution::claim(fixture, id).await.start([operation]).suspend().await;
        let outcome = outcomes(fixture, id).await.remove(0);
        // An error is described by its kind, which is not JSON.
        serde_json::from_str(&outcome).unwrap_or(Value::String(outcome))
    }

    async fn as_account(&self, operation: Operation) -> Value {
        self.perform_as(AppLink::Current("crm".parse().unwrap()), operation).await
    }

    async fn as_connect_flow(&self, operation: Operation) -> Value {
        self.perform_as(AppLink::Grant("crm".parse().unwrap(), self.account.last_grant()), operation).await
    }

    /// Stores a run of the latest grant, as its connect flows and their routes cause them.
    async fn enqueue_for_grant(&self, kind: WebhookKind, source: Option<&str>) -> WorkItemId {
        let event = self.fixture.event(&format!("{:?}", self.fixture.entropy()), source, "{}");
        let id = event.work_item_id;
        let app = Some(AppLink::Grant("crm".parse().unwrap(), self.account.last_grant()));
        self.fixture.store.work().enqueue(Webhook { kind, app, ..self.fixture.webhook(vec![event]) }).await.unwrap();
        id
    }

    /// Claims a run once any postponement has passed, and ends it with `changes`.
    async fn end(&self, id: WorkItemId, messages: Vec<NewMessage>, changes: FlowChanges) -> FinishOutcome {
        self.fixture.advance(Duration::from_secs(1));
        let item = Execution::claim(self.fixture, id).await.item;
        self.fixture.finish(&item, done_with(messages, changes)).await
    }

    async fn state(&self) -> Option<Bytes> {
        self.fixture.store.records().get(&state_id(), START).await.unwrap().map(|state| state.value)
    }

    /// Returns the state that a new run of the present account finds.
    async fn visible_state(&self) -> Option<Bytes> {
        let accounts = Accounts([("crm".parse().unwrap(), self.account.clone())].into());
        let stamp = accounts.stamp(Some(&AppLink::Current("crm".parse().unwrap())));
        let query = FlowQuery { sources: vec![state_id()], ..FlowQuery::default() };
        let flows = self.fixture.store.journals().load_flows(query, START).await.unwrap();
        flows.states.get(&state_id())?.value_for(&stamp)
    }

    /// Ends a connect flow of the latest grant, which stores `state`.
    async fn connect_with_state(&self, state: Option<Record>) {
        let flow = self.enqueue_for_grant(WebhookKind::Connection, Some("s")).await;
        let changes = FlowChanges { state: Some((state_id(), state)), ..FlowChanges::default() };
        assert_eq!(self.end(flow, vec![], changes).await, FinishOutcome::Applied);
    }

    /// Ends `run`, which sets the timer of `set_timer`, and returns that timer's action.
    async fn end_with_timer(&self, run: WorkItemId) -> MessageId {
        let action = self.fixture.action("renew", START + Duration::from_secs(86_400));
        let id = action.id;
        assert_eq!(self.end(run, vec![action], set_timer(Some(id))).await, FinishOutcome::Applied);
        id
    }

    /// Stores a run of the present account, for the source that the connect flows use too.
    async fn enqueue_for_account(&self) -> WorkItemId {
        let fixture = self.fixture;
        let event = fixture.event(&format!("{:?}", fixture.entropy()), Some("s"), "{}");
        let id = event.work_item_id;
        let app = Some(AppLink::Current("crm".parse().unwrap()));
        fixture.store.work().enqueue(Webhook { app, ..fixture.webhook(vec![event]) }).await.unwrap();
        id
    }

    async fn set_timer_as_account(&self) -> MessageId {
        self.end_with_timer(self.enqueue_for_account().await).await
    }

    async fn set_timer_as_connect_flow(&self) -> MessageId {
        self.end_with_timer(self.enqueue_for_grant(WebhookKind::Connection, Some("s")).await).await
    }

    async fn cancel_timer_as_connect_flow(&self) {
        let flow = self.enqueue_for_grant(WebhookKind::Connection, Some("s")).await;
        assert_eq!(self.end(flow, vec![], set_timer(None)).await, FinishOutcome::Applied);
    }

    /// Asserts that `expected` is the only timer, that all other actions are cancelled, and that no record is left.
    async fn assert_only_timer(&self, expected: Option<MessageId>) {
        let query = FlowQuery { timers: Vec::from_iter(expected), ..FlowQuery::default() };
        let flows = self.fixture.store.journals().load_flows(query, START).await.unwrap();
        assert_eq!(flows.current_timers.into_iter().next(), expected);
        self.fixture.assert_counters_match().await;
        let count = i64::from(expected.is_some());
        let mut connection = RawConnection::open(self.fixture).await;
        assert_eq!(connection.count("SELECT count(*) FROM timer").await, count);
        assert_eq!(connection.count("SELECT count(*) FROM message WHERE state <> {message_cancelled}").await, count);
        assert_eq!(connection.count("SELECT count(*) FROM pack_record").await, 0);
    }

    async fn copies(&self) -> i64 {
        self.fixture.assert_counters_match().await;
        let mut connection = RawConnection::open(self.fixture).await;
        connection.count("SELECT count(*) FROM pack_record WHERE kind = {record_displaced}").await
    }
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn refused_grant_leaves_the_records_of_the_present_account() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    for succession in [Succession::Renewal, Succession::Fresh] {
        let names = ["changed", "deleted", "rewritten", "same", "swept"];
        crm.as_account(write(names.map(|key| (key, Some("1"), None)))).await;
        let mut expected = crm.as_account(list("", None, 9)).await;
        crm.begin_grant(succession).await;
        for value in ["22", "333"] {
            crm.as_connect_flow(write(["changed", "new", "rewritten"].map(|key| (key, Some(value), None)))).await;
        }
        crm.as_connect_flow(write([("deleted", None, None), ("same", Some("1"), None)])).await;
        let range = RecordRange { prefix: "swept".to_owned(), after: None, limit: 9 };
        crm.as_connect_flow(operation(&RecordCall::Delete { range, round: None })).await;
        let version = crm.as_account(set("rewritten", "4")).await["version"].take();
        expected["records"][2] = json!({"key": "rewritten", "version": version, "value": 4});

        crm.account.refuse_grant();
        crm.save().await;
        assert_eq!(crm.as_account(list("", None, 9)).await, expected, "{succession:?}");
        assert_eq!(crm.copies().await, 0);
        let feed = fixture.store.records().changes(&record_id("changed"), FeedCursor::default(), 99).await.unwrap();
        assert_eq!(feed.unwrap().items[0].value.as_ref().unwrap().to_string(), "1");
    }
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn state_and_timers_change_only_once_the_grant_is_kept() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let action = fixture.action("nudge", START + Duration::from_secs(3_600));
    let timer = action.id;
    let run = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
    let changes = FlowChanges { timers: set_timer(Some(timer)).timers, ..set_state("old") };
    assert_eq!(crm.end(run, vec![action], changes).await, FinishOutcome::Applied);

    for is_kept in [false, true] {
        crm.begin_grant(Succession::Fresh).await;
        let early = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
        for changes in [set_state("new"), set_timer(None)] {
            assert_eq!(crm.end(early, vec![], changes).await, FinishOutcome::Postponed(0));
        }
        if is_kept {
            crm.account.keep_grant(Some("b".to_owned()));
        } else {
            crm.account.refuse_grant();
        }
        crm.save().await;
        let outcome = crm.end(early, vec![], FlowChanges { timers: set_timer(None).timers, ..set_state("new") }).await;
        assert_eq!(outcome, if is_kept { FinishOutcome::Applied } else { FinishOutcome::AccountChanged(0) });
        assert_eq!(crm.state().await.unwrap(), if is_kept { "new" } else { "old" });
        let query = FlowQuery { timers: vec![timer], ..FlowQuery::default() };
        let flows = fixture.store.journals().load_flows(query, START).await.unwrap();
        assert_eq!(flows.current_timers.is_empty(), is_kept);
    }
    fixture.assert_counters_match().await;
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn removal_of_a_connection_refuses_its_undecided_grant() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    crm.as_account(set("hook", "1")).await;
    crm.begin_grant(Succession::Fresh).await;
    crm.as_connect_flow(set("hook", "2")).await;
    let early = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
    assert_eq!(crm.end(early, vec![], set_state("new")).await, FinishOutcome::Postponed(0));

    let key = ResourceKey::new(CREDENTIAL_KIND, Some(&tenant()), "crm");
    let change = ResourceChange { key, op: ResourceOp::Purge, expected: None, count_max: None, now: fixture.now() };
    let outcome = fixture.store.resources().change(change).await.unwrap();
    assert!(matches!(outcome, ResourceOutcome::Applied(_)), "{outcome:?}");

    assert_eq!(crm.end(early, vec![], set_state("new")).await, FinishOutcome::AccountChanged(0));
    assert_eq!(crm.state().await, None);
    assert_eq!(crm.copies().await, 0);
    assert_eq!(crm.as_account(get(&["hook"])).await["records"][0]["value"], 1);
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn connect_flow_never_waits_for_the_decision_on_its_grant() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    crm.begin_grant(Succession::Fresh).await;
    let start_child = async |parent: WorkItemId, operation: Operation| {
        Execution::claim(&fixture, parent).await.start([operation]).suspend().await;
        children(&fixture, parent).await[0]
    };
    for (kind, operation, source, expected) in [
        (WebhookKind::Connection, call(None), "s", FinishOutcome::AccountChanged(0)),
        (WebhookKind::Connection, spawn(None), "t", FinishOutcome::Postponed(0)),
        (WebhookKind::Provider, call(None), "u", FinishOutcome::Postponed(0)),
    ] {
        let child = start_child(crm.enqueue_for_grant(kind, None).await, operation).await;
        let grandchild = start_child(child, call(Some(source))).await;
        assert_eq!(crm.end(grandchild, vec![], set_state("new")).await, expected);
        if expected == FinishOutcome::AccountChanged(0) {
            assert!(error_message(&fixture, child, 0).await.contains("a connect flow waits for"));
        }
    }
    assert_eq!(crm.state().await, None);

    // The decision waits for the connect flow itself.
    let flow = crm.enqueue_for_grant(WebhookKind::Connection, Some("connection:crm")).await;
    assert_eq!(crm.end(flow, vec![], set_timer(None)).await, FinishOutcome::Applied);
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn refused_grant_leaves_the_timers_of_the_present_account() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let present = crm.set_timer_as_account().await;
    for ends_with_cancellation in [false, true] {
        crm.begin_grant(Succession::Renewal).await;
        crm.set_timer_as_connect_flow().await;
        if ends_with_cancellation {
            crm.cancel_timer_as_connect_flow().await;
        }
        crm.account.refuse_grant();
        crm.save().await;
        crm.assert_only_timer(Some(present)).await;
    }

    // A further grant refuses the undecided one. Keeping it for another account also forgets that refusal.
    crm.begin_grant(Succession::Fresh).await;
    crm.set_timer_as_connect_flow().await;
    crm.account.begin_grant(Some("b"), Succession::Fresh);
    crm.account.keep_grant(Some("b".to_owned()));
    crm.save().await;
    crm.assert_only_timer(Some(present)).await;
}

// APP-26, TMR-1
#[apply(all_engines)]
#[tokio::test]
async fn kept_grant_has_the_timers_that_its_connect_flow_has_left() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    for identity in ["a", "b"] {
        crm.begin_grant(Succession::Fresh).await;
        crm.set_timer_as_connect_flow().await;
        let latest = crm.set_timer_as_connect_flow().await;
        crm.set_timer_as_account().await;
        fixture.store.records().purge_states(9, START + Duration::from_secs(3_600)).await.unwrap();
        crm.account.keep_grant(Some(identity.to_owned()));
        crm.save().await;
        crm.assert_only_timer(Some(latest)).await;
    }

    let replacement = crm.set_timer_as_account().await;
    crm.assert_only_timer(Some(replacement)).await;

    crm.begin_grant(Succession::Renewal).await;
    crm.cancel_timer_as_connect_flow().await;
    crm.account.keep_grant(Some("b".to_owned()));
    crm.save().await;
    crm.assert_only_timer(None).await;
}

// APP-26, TMR-1
#[apply(local_servers)]
#[tokio::test]
async fn run_that_ends_during_the_decision_leaves_the_timer_of_the_new_account() {
    for is_replacing in [true, false] {
        let (deciding, finishing) = two_hosts().await;
        let mut crm = Connected::new(&deciding).await;
        crm.begin_grant(Succession::Fresh).await;
        let staged = crm.set_timer_as_connect_flow().await;
        let old_run = Execution::claim(&deciding, crm.enqueue_for_account().await).await.item;
        let action = is_replacing.then(|| finishing.action("renew", START + Duration::from_secs(86_400)));
        let changes = set_timer(action.as_ref().map(|action| action.id));

        // The finish has read the tenant's accounts by the time that it waits for its ordering lane.
        let finish = finishing.finish(&old_run, done_with(Vec::from_iter(action), changes));
        crm.account.keep_grant(Some("b".to_owned()));
        let outcome = overtake(&deciding, "SELECT id FROM lane", finish, crm.save()).await.0;
        assert_eq!(outcome, FinishOutcome::AccountChanged(0));
        crm.assert_only_timer(Some(staged)).await;
    }
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn state_that_a_connect_flow_changes_comes_back_unless_its_grant_is_kept() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let day = Duration::from_secs(86_400);
    let expire_at = Some(START + day * 9);
    let state = |value: &'static str| Some(Record { value: value.into(), version: 0, updated_at: START, expire_at });
    crm.connect_with_state(state("old")).await;

    for (succession, writes) in [
        (Succession::Fresh, vec![state("refused")]),
        (Succession::Renewal, vec![state("refused"), state("refused again")]),
        (Succession::Renewal, vec![None]),
        (Succession::Fresh, vec![None, state("refused")]),
    ] {
        crm.begin_grant(succession).await;
        for written in writes {
            crm.connect_with_state(written).await;
        }
        fixture.store.records().purge_states(9, START + day).await.unwrap();
        crm.account.refuse_grant();
        crm.save().await;
        assert_eq!(crm.visible_state().await, Some("old".into()), "{succession:?}");
        let restored = fixture.store.records().get(&state_id(), START).await.unwrap().unwrap();
        assert_eq!((restored.version, restored.expire_at), (0, expire_at));
        fixture.assert_counters_match().await;
    }

    for (identity, written) in [("a", state("same account")), ("b", state("other account")), ("b", None)] {
        crm.begin_grant(Succession::Fresh).await;
        crm.connect_with_state(written.clone()).await;
        crm.account.keep_grant(Some(identity.to_owned()));
        crm.save().await;
        let rows = RawConnection::open(&fixture).await.count("SELECT count(*) FROM pack_record").await;
        assert_eq!(rows, i64::from(written.is_some()), "no copy is left");
        assert_eq!(crm.visible_state().await, written.map(|state| state.value));
    }
    fixture.assert_counters_match().await;
}

fn put_all(keys: &[&str], value: Option<&str>) -> Operation {
    write(keys.iter().map(|key| (*key, value, None)))
}

fn delete_range(prefix: &str, round: Option<u64>) -> Operation {
    let range = RecordRange { prefix: prefix.to_owned(), after: None, limit: 9 };
    operation(&RecordCall::Delete { range, round })
}

/// Returns the records of a response as an object of their values.
fn values_by_key(page: &Value) -> Value {
    let records = page["records"].as_array().unwrap().iter();
    Value::Object(records.map(|record| (record["key"].as_str().unwrap().to_owned(), record["value"].clone())).collect())
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn present_account_reads_no_change_of_an_undecided_grant() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    crm.as_account(put_all(&["a", "c", "d", "e"], Some("1"))).await;
    let before = crm.as_account(list("", None, 9)).await;
    for succession in [Succession::Renewal, Succession::Fresh] {
        crm.begin_grant(succession).await;
        crm.as_connect_flow(write([("a", None, None), ("b", Some("2"), None), ("d", Some("2"), None)])).await;
        assert_eq!(crm.as_account(get(&["a", "b", "c", "d", "e"])).await, before, "{succession:?}");
        assert_eq!(crm.as_account(list("", None, 9)).await, before, "{succession:?}");

        let mut pages = vec![crm.as_account(list("", None, 1)).await];
        while let Some(next) = pages.last().unwrap()["next"].as_str() {
            pages.push(crm.as_account(list("", Some(next), 1)).await);
        }
        assert_eq!(Vec::from_iter(pages.iter().flat_map(keys)), ["a", "c", "d", "e"]);
        assert_eq!(values_by_key(&crm.as_connect_flow(get(&["a", "b", "d"])).await), json!({"b": 2, "d": 2}));
        crm.account.refuse_grant();
        crm.save().await;
    }
}

// APP-26, REC-1
#[apply(all_engines)]
#[tokio::test]
async fn conditional_write_is_refused_while_an_undecided_grant_has_changed_its_record() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    for succession in [Succession::Renewal, Succession::Fresh] {
        for is_kept in [false, true] {
            crm.as_account(put_all(&["new"], None)).await;
            let names = ["changed", "deleted", "untouched"];
            let version = crm.as_account(put_all(&names, Some("10"))).await["version"].as_u64();
            crm.begin_grant(succession).await;
            crm.as_connect_flow(put_all(&["changed", "new"], Some("20"))).await;
            crm.as_connect_flow(put_all(&["deleted"], None)).await;

            for (key, version) in [("changed", version), ("deleted", version), ("new", Some(0))] {
                let changes = [("untouched", Some("99"), None), (key, Some("11"), version)];
                assert_eq!(crm.as_account(write(changes)).await, "refused", "{key}");
            }
            assert!(crm.as_account(write([("untouched", Some("11"), version)])).await["version"].is_u64());

            let expected = if is_kept {
                crm.account.keep_grant(Some("a".to_owned()));
                json!({"changed": 20, "new": 20, "untouched": 11})
            } else {
                crm.account.refuse_grant();
                json!({"changed": 10, "deleted": 10, "untouched": 11})
            };
            crm.save().await;
            assert_eq!(values_by_key(&crm.as_account(list("", None, 9)).await), expected);
            assert_eq!(crm.copies().await, 0);

            // A replay repeats the write, whose condition now has an answer.
            let repeated = crm.as_account(write([("changed", Some("11"), version)])).await;
            assert_eq!(repeated["conflicts"].is_array(), is_kept, "{repeated}");
        }
    }
}

// APP-26, REC-3
#[apply(all_engines)]
#[tokio::test]
async fn refusal_brings_back_nothing_that_the_present_account_has_deleted() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let changed = ["key/changed", "late/changed", "prefix/changed", "sweep/changed", "sweep/seen"];
    let deleted = ["key/deleted", "prefix/deleted", "sweep/deleted"];
    for succession in [Succession::Renewal, Succession::Fresh] {
        crm.as_account(put_all(&[&changed[..], &deleted[..]].concat(), Some("1"))).await;
        let round = crm.as_account(operation(&RecordCall::BeginRound)).await["round"].as_u64();
        crm.as_account(set("sweep/seen", "1")).await;
        crm.begin_grant(succession).await;
        crm.as_connect_flow(put_all(&changed, Some("2"))).await;
        crm.as_connect_flow(put_all(&deleted, None)).await;
        crm.as_connect_flow(set("prefix/new", "2")).await;

        crm.as_account(put_all(&["key/changed", "key/deleted"], None)).await;
        let by_prefix = crm.as_account(delete_range("prefix/", None)).await;
        assert_eq!(by_prefix, json!({"deleted": ["prefix/changed", "prefix/deleted"]}));
        let swept = crm.as_account(delete_range("sweep/", round)).await;
        assert_eq!(swept, json!({"deleted": ["sweep/changed", "sweep/deleted"]}));
        crm.account.refuse_grant();
        crm.save().await;

        // Neither the refused write nor the restoration counts as a write in the round.
        assert_eq!(crm.as_account(delete_range("late/", round)).await, json!({"deleted": ["late/changed"]}));
        assert_eq!(values_by_key(&crm.as_account(list("", None, 9)).await), json!({"sweep/seen": 1}));
        assert_eq!(crm.copies().await, 0);
    }
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn later_write_of_the_present_account_prevails_unless_the_kept_grant_is_of_another() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let names = ["changed", "deleted"];
    for (identity, expected) in [("a", json!({"changed": 3})), ("b", json!({"changed": 2, "deleted": 2}))] {
        crm.as_account(put_all(&names, Some("1"))).await;
        crm.begin_grant(Succession::Fresh).await;
        crm.as_connect_flow(put_all(&names, Some("2"))).await;
        crm.as_account(write([("changed", Some("3"), None), ("deleted", None, None)])).await;
        assert_eq!(values_by_key(&crm.as_connect_flow(get(&names)).await), json!({"changed": 2, "deleted": 2}));
        fixture.store.records().purge_states(9, START + Duration::from_secs(3_600)).await.unwrap();

        crm.account.keep_grant(Some(identity.to_owned()));
        crm.save().await;
        assert_eq!(values_by_key(&crm.as_account(list("", None, 9)).await), expected);
        assert_eq!(crm.copies().await, 0);
    }
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn present_account_uses_a_record_that_retention_has_yet_to_restore() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let names = Vec::from_iter((0..1_001).map(|number| number.to_string()));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    for page in names.chunks(1_000) {
        crm.as_account(put_all(page, Some("1"))).await;
    }
    crm.begin_grant(Succession::Fresh).await;
    for page in names.chunks(1_000) {
        crm.as_connect_flow(put_all(page, None)).await;
    }
    crm.account.refuse_grant();
    crm.save().await;
    assert_eq!(crm.copies().await, 1);

    for page in names.chunks(1_000) {
        assert_eq!(keys(&crm.as_account(get(page)).await).len(), page.len());
        crm.as_account(put_all(page, None)).await;
    }
    fixture.store.records().purge_states(9, START + Duration::from_secs(3_600)).await.unwrap();
    assert_eq!(crm.as_account(list("", None, 9)).await, json!({"records": []}));
    assert_eq!(crm.copies().await, 0);
}

// APP-25, APP-26
#[apply(all_engines)]
#[tokio::test]
async fn early_run_changes_a_state_only_if_it_began_with_that_of_its_account() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let first = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
    assert_eq!(crm.end(first, vec![], set_state("1")).await, FinishOutcome::Applied);

    // Until the decision, a renewal sees the present account's state, and a fresh grant sees none.
    for (succession, seen, identity, written, outcome, expected) in [
        (Succession::Fresh, None, "a", "blind", FinishOutcome::AccountChanged(0), Some("1")),
        (Succession::Renewal, Some("1"), "a", "2", FinishOutcome::Applied, Some("2")),
        (Succession::Renewal, Some("2"), "b", "3", FinishOutcome::AccountChanged(0), None),
        (Succession::Fresh, None, "c", "1", FinishOutcome::Applied, Some("1")),
    ] {
        crm.begin_grant(succession).await;
        let early = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
        let mut suspension = Execution::claim(&fixture, early).await.start([get(&["k"])]).suspension();
        let recorded = RecordedInput { started_at: START, state: seen.map(Bytes::from), settings: None };
        suspension.disposition.changes_mut().unwrap().input = Some(recorded);
        assert_eq!(fixture.store.leases().finish(suspension).await.unwrap(), FinishOutcome::Applied);
        crm.account.keep_grant(Some(identity.to_owned()));
        crm.save().await;
        assert_eq!(crm.end(early, vec![], set_state(written)).await, outcome, "{succession:?} as {identity}");
        assert_eq!(crm.visible_state().await, expected.map(Bytes::from));
    }
    fixture.assert_counters_match().await;
}

// APP-11, STT-1
#[apply(all_engines)]
#[tokio::test]
async fn connect_flow_overtakes_a_run_of_its_source_which_then_cannot_undo_its_change() {
    let source = "connection:crm";
    let id = RecordId { kind: RecordKind::State, ..record_id(source) };
    let set = |value: Option<&'static str>| {
        let state = value.map(|value| Record { value: value.into(), version: 0, updated_at: START, expire_at: None });
        FlowChanges { state: Some((id.clone(), state)), ..FlowChanges::default() }
    };

    // Each case has the state that the connect flow leaves, and whether its grant is kept.
    for (left, is_kept, outcome, expected) in [
        (Some("new"), false, FinishOutcome::Applied, Some("renewed")),
        (None, false, FinishOutcome::Applied, Some("renewed")),
        (Some("old"), true, FinishOutcome::Applied, Some("renewed")),
        (Some("new"), true, FinishOutcome::AccountChanged(0), Some("new")),
        (None, true, FinishOutcome::AccountChanged(0), None),
    ] {
        let fixture = start().await;
        let mut crm = Connected::new(&fixture).await;
        let first = crm.enqueue_for_grant(WebhookKind::Connection, Some(source)).await;
        assert_eq!(crm.end(first, vec![], set(Some("old"))).await, FinishOutcome::Applied);
        let renewal = crm.enqueue_for_grant(WebhookKind::Provider, Some(source)).await;
        let mut suspension = Execution::claim(&fixture, renewal).await.start([get(&["k"])]).suspension();
        let recorded = RecordedInput { started_at: START, state: Some("old".into()), settings: None };
        suspension.disposition.changes_mut().unwrap().input = Some(recorded);
        assert_eq!(fixture.store.leases().finish(suspension).await.unwrap(), FinishOutcome::Applied);

        crm.begin_grant(Succession::Renewal).await;
        let flow = crm.enqueue_for_grant(WebhookKind::Connection, Some(source)).await;
        assert_eq!(fixture.state(flow).await, WorkState::Ready);
        assert_eq!(crm.end(flow, vec![], set(left)).await, FinishOutcome::Applied);
        assert_eq!(crm.end(renewal, vec![], set(Some("renewed"))).await, FinishOutcome::Postponed(0));
        if is_kept {
            crm.account.keep_grant(Some("a".to_owned()));
        } else {
            crm.account.refuse_grant();
        }
        crm.save().await;
        assert_eq!(crm.end(renewal, vec![], set(Some("renewed"))).await, outcome, "{left:?}, kept: {is_kept}");
        let stored = fixture.store.records().get(&id, START).await.unwrap();
        assert_eq!(stored.map(|state| state.value), expected.map(Bytes::from));
        fixture.assert_counters_match().await;
    }
}

// APP-25
#[apply(all_engines)]
#[tokio::test]
async fn early_run_without_steps_is_executed_again_if_the_decision_reveals_a_state() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let first = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
    assert_eq!(crm.end(first, vec![], set_state("1")).await, FinishOutcome::Applied);

    crm.begin_grant(Succession::Fresh).await;
    let early = crm.enqueue_for_grant(WebhookKind::Provider, Some("s")).await;
    let item = Execution::claim(&fixture, early).await.item;
    crm.account.keep_grant(Some("a".to_owned()));
    crm.save().await;
    assert_eq!(fixture.finish(&item, done_with(vec![], set_state("blind"))).await, FinishOutcome::Postponed(0));
    assert_eq!(crm.state().await.unwrap(), "1");

    let seen = RecordedInput { started_at: START, state: Some("1".into()), settings: None };
    let changes = FlowChanges { input: Some(seen), ..set_state("2") };
    assert_eq!(crm.end(early, vec![], changes).await, FinishOutcome::Applied);
    assert_eq!(crm.visible_state().await.unwrap(), "2");
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn kept_grant_keeps_what_its_connect_flow_has_written() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    for (identity, value) in [("a", 2), ("b", 3)] {
        crm.as_account(set("hook", "1")).await;
        crm.begin_grant(Succession::Fresh).await;
        crm.as_connect_flow(set("hook", &value.to_string())).await;
        assert_eq!(crm.copies().await, 1);
        crm.account.keep_grant(Some(identity.to_owned()));
        crm.save().await;
        assert_eq!(crm.as_account(get(&["hook"])).await["records"][0]["value"], value);
        assert_eq!(crm.copies().await, 0);
    }
}

// APP-26
#[apply(all_engines)]
#[tokio::test]
async fn retention_restores_what_does_not_fit_in_the_refusal() {
    let fixture = start().await;
    let mut crm = Connected::new(&fixture).await;
    let names = Vec::from_iter((0..1_001).map(|number| number.to_string()));
    let fill = |value| names.chunks(1_000).map(move |keys| write(keys.iter().map(|key| (&**key, Some(value), None))));
    for operation in fill("1") {
        crm.as_account(operation).await;
    }
    crm.begin_grant(Succession::Fresh).await;
    for operation in fill("2") {
        crm.as_connect_flow(operation).await;
    }
    let purge =
        async |days: i64| fixture.store.records().purge_states(9, START.shifted(days * 86_400_000)).await.unwrap();
    assert_eq!((purge(1).await, crm.copies().await), (9, 1_001), "the grant is undecided");

    crm.account.refuse_grant();
    crm.save().await;
    assert_eq!(crm.copies().await, 1);
    assert_eq!((purge(2).await, crm.copies().await), (1, 0));
    let page = crm.as_account(list("", None, 1_000)).await;
    assert_eq!(keys(&page).len(), 1_000);
    assert_eq!(crm.as_account(get(&["999"])).await["records"][0]["value"], 1);
}
