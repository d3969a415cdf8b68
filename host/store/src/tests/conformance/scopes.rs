//! Tests of the records, states and feeds of a tenant that has connections.

use std::collections::BTreeMap;

use bytes::Bytes;
use forebay_api::RecordChangeKind;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::{Owner, StorageScope, Transition};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::hash::fnv1a;
use forebay_core::model::journal::RecordedInput;
use forebay_core::model::keys::digest_parts;
use forebay_core::model::record::{Reach, Record, RecordCall, RecordId, RecordKind, RecordRange};
use forebay_core::model::step::Operation;
use serde_json::{Value, json};

use super::execution::*;
use super::flows::done_with;
use super::records::{get, list, operation, record_id, set, write};
use super::*;
use crate::StateQuery;
use crate::tests::interleavings::{overtake, two_hosts};

const SOURCE: &str = "connection:crm";

async fn enqueue(fixture: &Fixture, owner: Option<&Owner>, kind: WebhookKind, source: Option<&str>) -> WorkItemId {
    let event = fixture.event(&format!("{:?}", fixture.entropy()), source, "{}");
    let id = event.work_item_id;
    fixture
        .store
        .work()
        .enqueue(Webhook { kind, owner: owner.cloned(), ..fixture.webhook(vec![event]) })
        .await
        .unwrap();
    id
}

async fn begin<'f>(fixture: &'f Fixture, owner: Option<&Owner>) -> Execution<'f> {
    Execution::claim(fixture, enqueue(fixture, owner, WebhookKind::Provider, None).await).await
}

/// Returns the body of the response that a new run gets, or the kind of its error.
async fn perform(fixture: &Fixture, owner: Option<&Owner>, operation: Operation) -> Value {
    let outcome = outcomes(fixture, begin(fixture, owner).await.start([operation]).suspend().await).await.remove(0);
    serde_json::from_str(&outcome).unwrap_or(Value::String(outcome))
}

/// Returns the records that a new run lists in pages of two, as in `a=1 b=2`.
async fn contents(fixture: &Fixture, owner: Option<&Owner>) -> String {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = perform(fixture, owner, list("", after.as_deref(), 2)).await;
        for record in page["records"].as_array().unwrap() {
            found.push(format!("{}={}", record["key"].as_str().unwrap(), record["value"]));
        }
        after = page["next"].as_str().map(str::to_owned);
        if after.is_none() {
            return found.join(" ");
        }
    }
}

fn in_tenant_scope(step: &Operation) -> Operation {
    redirect(step, &Reach::Tenant)
}

fn redirect(step: &Operation, reach: &Reach) -> Operation {
    let (call, _) = RecordCall::decode(step.body()).unwrap();
    Operation::Records { verb: call.verb(), body: call.encode(reach), is_sync: false }
}

fn scope_of(owner: Option<&Owner>) -> StorageScope {
    AccountStamp { owner: owner.cloned(), ..AccountStamp::default() }.scope()
}

fn state_change(owner: Option<&Owner>, value: Option<&'static str>) -> FlowChanges {
    let id = RecordId { kind: RecordKind::State, scope: scope_of(owner), ..record_id(SOURCE) };
    let state = value.map(|value| Record { value: value.into(), version: 0, updated_at: START, expire_at: None });
    FlowChanges { state: Some((id, state)), pack_apps: vec!["crm".parse().unwrap()], ..FlowChanges::default() }
}

/// Changes the state in a run that passes the others of its source.
async fn set_state(fixture: &Fixture, owner: Option<&Owner>, value: Option<&'static str>) -> FinishOutcome {
    let run = Execution::claim(fixture, enqueue(fixture, owner, WebhookKind::Connection, None).await).await;
    fixture.finish(&run.item, done_with(Vec::new(), state_change(owner, value))).await
}

/// Returns the state for a run that has begun before the tenant had any other connection.
async fn state(fixture: &Fixture, owner: Option<&Owner>) -> Option<Bytes> {
    let run = WorkItemId::from_bytes([1; 16]);
    let source = RecordId { kind: RecordKind::State, ..record_id(SOURCE) };
    let accounts = AccountStamp { owner: owner.cloned(), ..AccountStamp::default() };
    let query = FlowQuery { states: vec![StateQuery { run, source, accounts }], ..FlowQuery::default() };
    fixture.store.journals().load_flows(query, START).await.unwrap().states.remove(&run)
}

/// An application's copy of the records.
#[derive(Default)]
struct Replica {
    scope: StorageScope,
    cursor: String,
    records: BTreeMap<String, String>,
}

impl Replica {
    /// Reads the feed to its end, and returns its changes, or `None` if the cursor has expired.
    async fn follow(&mut self, fixture: &Fixture) -> Option<String> {
        let prefix = RecordId { scope: self.scope.clone(), ..record_id("") };
        let mut changes = Vec::new();
        loop {
            let cursor = self.cursor.parse().unwrap_or_default();
            let page = fixture.store.records().changes(&prefix, cursor, 2).await.unwrap()?;
            for item in page.items {
                changes.push(format!("{} {}", item.change, item.key));
                if item.change == RecordChangeKind::Deleted {
                    self.records.remove(&item.key);
                } else {
                    self.records.insert(item.key, item.value.unwrap().to_string());
                }
            }
            self.cursor = page.cursor;
            if !page.has_more {
                return Some(changes.join(", "));
            }
        }
    }

    fn contents(&self) -> String {
        Vec::from_iter(self.records.iter().map(|(key, value)| format!("{key}={value}"))).join(" ")
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn tenant_and_its_default_connections_share_records_and_any_other_is_on_its_own() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    let chat = fixture.connect("chat", "default", "a").await;
    let work = fixture.connect("crm", "work", "b").await;
    let owners = [None, Some(&crm), Some(&chat), Some(&work)];
    for (owner, key) in owners.into_iter().zip(["1", "2", "3", "4"]) {
        perform(&fixture, owner, write([(key, Some(key), None), ("all", Some(key), None)])).await;
    }
    for owner in &owners[..3] {
        assert_eq!(contents(&fixture, *owner).await, "1=1 2=2 3=3 all=3");
    }
    assert_eq!(contents(&fixture, Some(&work)).await, "4=4 all=4");

    // This scope's row already has the value, but is not the latest.
    let version = perform(&fixture, None, get(&["all"])).await["records"][0]["version"].as_u64();
    assert!(perform(&fixture, Some(&crm), write([("all", Some("2"), version)])).await["version"].is_u64());
    assert_eq!(perform(&fixture, Some(&chat), write([("all", None, version)])).await, json!({"conflicts": ["all"]}));
    assert_eq!(contents(&fixture, None).await, "1=1 2=2 3=3 all=2");
    perform(&fixture, Some(&crm), write([("all", None, None), ("4", None, None)])).await;
    assert_eq!(contents(&fixture, None).await, "1=1 2=2 3=3");

    perform(&fixture, Some(&work), in_tenant_scope(&set("3", "4"))).await;
    let shared = perform(&fixture, Some(&work), in_tenant_scope(&get(&["1", "2", "4"]))).await;
    assert_eq!(super::records::keys(&shared), ["1"]);
    assert_eq!(contents(&fixture, Some(&chat)).await, "1=1 2=2 3=4");
    assert_eq!(contents(&fixture, Some(&work)).await, "4=4 all=4");
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn step_for_a_connection_uses_the_records_of_its_runs() {
    let fixture = start().await;
    perform(&fixture, None, set("old", "0")).await;
    for (name, expected) in [("work", &["new"][..]), ("default", &["new", "old"])] {
        let owner = fixture.connect("crm", name, name).await;
        let reach = Reach::Connection(owner.connection.clone());
        perform(&fixture, None, redirect(&set("new", "1"), &reach)).await;
        assert_eq!(
            super::records::keys(&perform(&fixture, None, redirect(&list("", None, 9), &reach)).await),
            expected
        );
        fixture.transition(&owner.connection, Transition::Disconnect).await;
        fixture.transition(&owner.connection, Transition::Delete).await;
        assert_eq!(perform(&fixture, None, redirect(&set("new", "2"), &reach)).await, "account_changed");
        assert_eq!(contents(&fixture, None).await, "old=0");
    }
}

/// Nothing that a sync saves can follow the `clear` of a disconnect flow, or that of a replaced account.
#[apply(all_engines)]
#[tokio::test]
async fn sync_stores_entries_only_while_its_connection_stays() {
    let fixture = start().await;
    let is_stored = async |owner: &Owner, key: &str| perform(&fixture, Some(owner), set(key, "1")).await.is_object();
    let entry = "sync:item/seen/1";
    let owner = fixture.connect("crm", "default", "a").await;
    assert!(is_stored(&owner, entry).await);

    fixture.transition(&owner.connection, Transition::Leave).await;
    let disconnect_flow = Owner { is_disconnecting: true, ..owner.clone() };
    assert_eq!(perform(&fixture, Some(&owner), set(entry, "2")).await, "account_changed");
    let of_tenant = redirect(&set(entry, "2"), &Reach::Connection(owner.connection.clone()));
    assert_eq!(perform(&fixture, None, of_tenant).await, "account_changed");
    assert!(is_stored(&disconnect_flow, entry).await);
    assert!(is_stored(&owner, "sync:item/gone/1").await && is_stored(&owner, "item/seen/1").await);
    assert!(is_stored(&owner, "sync:item/seen/").await, "a deletion also writes the revision");

    fixture.transition(&owner.connection, Transition::Disconnect).await;
    assert_eq!(perform(&fixture, Some(&disconnect_flow), set(entry, "2")).await, "account_changed");
    fixture.connect("crm", "default", "a").await;
    assert!(is_stored(&owner, entry).await);

    fixture.transition(&owner.connection, Transition::Disconnect).await;
    fixture.connect("crm", "default", "b").await;
    let late = fixture.roster(&owner.connection.app).await.0[&owner.connection.number].owner(owner.connection.clone());
    assert_eq!(perform(&fixture, Some(&late), set(entry, "2")).await, "account_changed");
    assert!(is_stored(&late, "sync:item/gone/1").await);
}

#[apply(all_engines)]
#[tokio::test]
async fn round_that_the_tenant_begins_for_a_connection_is_one_of_both() {
    let fixture = start().await;
    let work = fixture.connect("crm", "work", "b").await;
    perform(&fixture, Some(&work), operation(&RecordCall::BeginRound)).await;
    for owner in [None, Some(&work)] {
        perform(&fixture, owner, set("old", "1")).await;
    }
    let begin = redirect(&operation(&RecordCall::BeginRound), &Reach::Connection(work.connection.clone()));
    let round = perform(&fixture, None, begin).await["round"].as_u64();
    let sweep =
        operation(&RecordCall::Delete { range: RecordRange { prefix: String::new(), after: None, limit: 9 }, round });
    for owner in [None, Some(&work)] {
        perform(&fixture, owner, set("new", "1")).await;
        assert_eq!(perform(&fixture, owner, sweep.clone()).await, json!({"deleted": ["old"]}));
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn sweep_counts_each_visible_key_once_and_spares_what_any_of_its_scopes_has_written() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    let work = fixture.connect("crm", "work", "b").await;
    for owner in [None, Some(&crm), Some(&work)] {
        perform(&fixture, owner, write(["a", "b", "c"].map(|key| (key, Some("1"), None)))).await;
    }
    let round = perform(&fixture, Some(&crm), operation(&RecordCall::BeginRound)).await["round"].as_u64().unwrap();
    perform(&fixture, None, set("a", "1")).await;
    perform(&fixture, Some(&work), in_tenant_scope(&set("b", "2"))).await;
    let range = RecordRange { prefix: String::new(), after: None, limit: 3 };
    let count = operation(&RecordCall::Count { range: range.clone(), round });
    assert_eq!(perform(&fixture, Some(&crm), count).await, json!({"found": 2, "missing": 1}));
    let sweep = operation(&RecordCall::Delete { range, round: Some(round) });
    assert_eq!(perform(&fixture, Some(&crm), sweep).await, json!({"deleted": ["c"]}));
    assert_eq!(contents(&fixture, None).await, "a=1 b=2");
    assert_eq!(contents(&fixture, Some(&work)).await, "a=1 b=1 c=1");
}

/// A refused new connection loses what it has stored.
#[apply(all_engines)]
#[tokio::test]
async fn refused_or_replaced_account_takes_only_its_own_data_with_it() {
    let fixture = start().await;
    let store_all = async |owner: Option<&Owner>, value: &'static str| {
        perform(&fixture, owner, set("k", value)).await;
        assert_eq!(set_state(&fixture, owner, Some(value)).await, FinishOutcome::Applied);
    };
    let assert_visible = async |owner: Option<&Owner>, value: &str| {
        assert_eq!(contents(&fixture, owner).await, format!("k={value}"));
        assert_eq!(state(&fixture, owner).await.unwrap(), value);
    };
    store_all(None, "0").await;
    let first = fixture.connect("crm", "default", "a").await;
    store_all(Some(&first), "1").await;
    fixture.transition(&first.connection, Transition::Disconnect).await;

    let refused = fixture.begin_grant("crm", "default", "b").await;
    assert_visible(Some(&refused), "0").await;
    store_all(Some(&refused), "2").await;
    assert_visible(None, "1").await;
    let erase =
        async |owner: &Owner| fixture.store.records().erase_scope(&tenant(), &owner.connection, 1).await.unwrap();
    assert_eq!(erase(&refused).await, 0);
    fixture.transition(&refused.connection, Transition::Refuse).await;
    assert_eq!([erase(&refused).await, erase(&refused).await, erase(&refused).await], [1, 1, 0]);
    assert_eq!(perform(&fixture, Some(&refused), set("k", "2")).await, "account_changed");
    assert_eq!(set_state(&fixture, Some(&refused), Some("2")).await, FinishOutcome::AccountChanged(0));
    let left = "SELECT count(*) FROM scoped_feed WHERE scope = 'crm.2'";
    assert_eq!(RawConnection::open(&fixture).await.count(left).await, 0);
    let first_grant = fixture.roster(&first.connection.app).await.0[&refused.connection.number].first_grant;
    fixture.transition(&refused.connection, Transition::Cleaned(first_grant)).await;

    let outdated = begin(&fixture, None).await;
    let next = fixture.connect("crm", "default", "c").await;
    let late = done_with(Vec::new(), state_change(None, Some("1")));
    assert_eq!(fixture.finish(&outdated.item, late).await, FinishOutcome::AccountChanged(0));
    assert_eq!(perform(&fixture, Some(&first), get(&["k"])).await, "account_changed");
    assert_eq!(erase(&first).await, 0);
    assert_visible(Some(&next), "0").await;
    let kept = RecordId { scope: scope_of(Some(&first)), ..record_id("k") };
    assert_eq!(fixture.store.records().get(&kept, START).await.unwrap().unwrap().value, "1");
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn what_the_tenant_writes_over_the_data_of_an_account_stays_with_that_account() {
    let fixture = start().await;
    let first = fixture.connect("crm", "default", "a").await;
    for (owner, value) in [(Some(&first), "1"), (None, "2")] {
        perform(&fixture, owner, set("cursor", value)).await;
        set_state(&fixture, owner, Some(value)).await;
    }
    assert_eq!(contents(&fixture, Some(&first)).await, "cursor=2");
    assert_eq!(state(&fixture, Some(&first)).await.unwrap(), "2");

    let writer = begin(&fixture, None).await;
    let counter = begin(&fixture, None).await;
    fixture.transition(&first.connection, Transition::Disconnect).await;
    let next = fixture.connect("crm", "default", "b").await;
    // Neither run says that its pack uses the app.
    assert_eq!(outcomes(&fixture, writer.start([set("cursor", "3")]).suspend().await).await, ["account_changed"]);
    let late = done_with(Vec::new(), FlowChanges { pack_apps: Vec::new(), ..state_change(None, Some("3")) });
    assert_eq!(fixture.finish(&counter.item, late).await, FinishOutcome::AccountChanged(0));
    assert_eq!(contents(&fixture, Some(&next)).await, "");
    assert_eq!(state(&fixture, Some(&next)).await, None);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn latest_state_counts_and_its_deletion_uncovers_none() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    let work = fixture.connect("crm", "work", "b").await;
    set_state(&fixture, Some(&work), Some("own")).await;
    for (owner, value) in [(None, Some("1")), (Some(&crm), Some("2")), (None, Some("3")), (Some(&crm), None)] {
        assert_eq!(set_state(&fixture, owner, value).await, FinishOutcome::Applied);
        for reader in [None, Some(&crm)] {
            assert_eq!(state(&fixture, reader).await, value.map(Bytes::from));
        }
    }
    assert_eq!(state(&fixture, Some(&work)).await.unwrap(), "own");
    fixture.assert_counters_match().await;
}

/// Only a connect or disconnect flow passes the earlier runs of its source. A run that was passed changes the state
/// only if that is still what it began with.
#[apply(all_engines)]
#[tokio::test]
async fn run_that_a_connect_flow_has_passed_cannot_undo_its_change() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    let work = fixture.connect("crm", "work", "b").await;
    for (passer, left, outcome, expected) in [
        (&work, "new", FinishOutcome::Applied, "renewed"),
        (&crm, "old", FinishOutcome::Applied, "renewed"),
        (&crm, "new", FinishOutcome::AccountChanged(0), "new"),
    ] {
        set_state(&fixture, Some(&crm), Some("old")).await;
        let run = enqueue(&fixture, Some(&crm), WebhookKind::Provider, Some(SOURCE)).await;
        let mut suspension = Execution::claim(&fixture, run).await.start([get(&["k"])]).suspension();
        let recorded = RecordedInput { started_at: START, state: Some("old".into()), settings: None };
        suspension.disposition.changes_mut().unwrap().input = Some(recorded);
        assert_eq!(fixture.store.leases().finish(suspension).await.unwrap(), FinishOutcome::Applied);

        let flow = enqueue(&fixture, Some(passer), WebhookKind::Connection, Some(SOURCE)).await;
        for (id, owner, value, outcome) in
            [(flow, passer, left, FinishOutcome::Applied), (run, &crm, "renewed", outcome)]
        {
            let done = done_with(Vec::new(), state_change(Some(owner), Some(value)));
            assert_eq!(fixture.finish(&Execution::claim(&fixture, id).await.item, done).await, outcome);
        }
        assert_eq!(state(&fixture, Some(&crm)).await.unwrap(), expected);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn feed_of_the_tenant_lasts_until_a_scope_with_records_leaves_it() {
    let fixture = start().await;
    let mut replica = Replica::default();
    let crm = fixture.begin_grant("crm", "default", "a").await;
    perform(&fixture, Some(&crm), set("early", "1")).await;
    perform(&fixture, None, write(["a", "b"].map(|key| (key, Some("1"), None)))).await;
    assert_eq!(replica.follow(&fixture).await.unwrap(), "added a, added b");
    fixture.transition(&crm.connection, Transition::Keep).await;
    assert_eq!(replica.follow(&fixture).await.unwrap(), "added early");
    perform(&fixture, Some(&crm), write([("a", Some("1"), None), ("b", Some("2"), None)])).await;
    perform(&fixture, None, set("a", "1")).await;
    assert_eq!(replica.follow(&fixture).await.unwrap(), "changed b");
    assert_eq!(Replica::default().follow(&fixture).await.unwrap(), "added a, added early, added b");
    let mut own = Replica { scope: scope_of(Some(&crm)), ..Replica::default() };
    assert_eq!(own.follow(&fixture).await.unwrap(), "added early, added a, added b");
    perform(&fixture, None, write([("a", None, None)])).await;
    assert_eq!(replica.follow(&fixture).await.unwrap(), "deleted a");

    for (app, expected) in [("chat", Some("")), ("crm", None)] {
        let old = if app == "crm" { crm.clone() } else { fixture.connect(app, "default", "a").await };
        fixture.transition(&old.connection, Transition::Disconnect).await;
        assert_eq!(replica.follow(&fixture).await.unwrap(), "");
        fixture.connect(app, "default", "b").await;
        assert_eq!(replica.follow(&fixture).await.as_deref(), expected);
    }
    assert_eq!(own.follow(&fixture).await.unwrap(), "deleted a");
}

#[tokio::test]
async fn replica_is_exact_after_any_changes_in_its_scopes() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    let chat = fixture.connect("chat", "default", "a").await;
    let mut replica = Replica::default();
    for turn in 0..150_u8 {
        let [writer, key, value, action, ..] = digest_parts([&[turn][..]]);
        let owner = [None, Some(&crm), Some(&chat)][usize::from(writer % 3)];
        let key = ["a", "b"][usize::from(key % 2)];
        let step = write([(key, [Some("1"), Some("1"), Some("2"), None][usize::from(value % 4)], None)]);
        match action % 6 {
            0 => fixture
                .store
                .records()
                .delete(RecordId { scope: scope_of(owner), ..record_id(key) }, START)
                .await
                .unwrap(),
            1 => drop(perform(&fixture, owner, in_tenant_scope(&step)).await),
            _ => drop(perform(&fixture, owner, step).await),
        }
        if action < 100 {
            let mut fresh = Replica::default();
            for reader in [&mut replica, &mut fresh] {
                reader.follow(&fixture).await.unwrap();
            }
            let expected = contents(&fixture, None).await;
            assert_eq!([&replica.contents(), &fresh.contents()], [&expected; 2], "turn {turn}");
        }
    }
    fixture.assert_counters_match().await;
}

#[tokio::test]
async fn cursor_from_before_there_were_scopes_lasts_while_all_parts_of_its_feed_are_visible() {
    let fixture = start().await;
    let crm = fixture.connect("crm", "default", "a").await;
    for (owner, key) in [(None, "a"), (Some(&crm), "b"), (None, "c"), (Some(&crm), "d")] {
        perform(&fixture, owner, set(key, "1")).await;
    }
    let split = "UPDATE scoped_feed SET created_at = 7, last_number = 4, split_into = 2";
    RawConnection::open(&fixture).await.execute(split).await;
    let history = fnv1a(format!("{}/{}/7/0/", tenant(), pack()).bytes());
    let old = || Replica { cursor: format!("2-2-2-{history:x}"), ..Replica::default() };
    assert_eq!(old().follow(&fixture).await.unwrap(), "added c, added d");
    fixture.transition(&crm.connection, Transition::Disconnect).await;
    fixture.connect("crm", "default", "b").await;
    assert_eq!(old().follow(&fixture).await, None);
}

#[apply(local_servers)]
#[tokio::test]
async fn write_under_way_holds_up_no_other_connection() {
    let (first, second) = two_hosts().await;
    let crm = first.connect("crm", "default", "a").await;
    let work = first.connect("crm", "work", "b").await;
    perform(&first, Some(&crm), set("k", "1")).await;
    let blocked = begin(&first, Some(&crm)).await.start([set("k", "2")]);
    let other = begin(&second, Some(&work)).await.start([set("k", "3")]);
    // Without the whole key, MariaDB would also lock the gaps between the rows.
    let row = "SELECT version FROM scoped_record
        WHERE tenant = 'acme' AND pack = 'github' AND scope = 'crm.1' AND kind = 0 AND record_key = 'k'";
    overtake(&first, row, blocked.suspend(), async {
        other.suspend().await;
    })
    .await;
    assert_eq!([contents(&first, None).await, contents(&first, Some(&work)).await], ["k=2", "k=3"]);
}
