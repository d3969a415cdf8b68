//! The entries and the notifications that are stored with the changes of connections.

use forebay_api::ConnectionCause;
use forebay_core::model::account::Accounts;
use forebay_core::model::connection::{Choice, ConnectionNumber, ConnectionState, Identity, Transition};

use super::*;
use crate::catalog::accounts;
use crate::{
    CONNECTION_KIND, CREDENTIAL_KIND, ConnectionChange, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome,
    SECRET_KIND,
};

/// Returns a write of the grant of `account`, which the connection `number` has.
fn grant(account: &str, number: u32, transitions: Vec<Transition>, change: Option<ConnectionChange>) -> ResourceOp {
    let number = ConnectionNumber(number);
    let transitions = transitions.into_iter().map(|transition| (number, transition)).collect();
    let unique_key = Some(account.to_owned());
    ResourceOp::SetConnection { document: "{}".to_owned(), unique_key, number, transitions, change }
}

fn connect(name: &str, account: &str, number: u32) -> ResourceOp {
    let begin = Transition::Begin { name: name.parse().unwrap(), identity: Identity::Named(account.to_owned()) };
    grant(account, number, vec![begin, Transition::Keep], Some(ConnectionChange::Ready(ConnectionCause::Connected)))
}

async fn change(fixture: &Fixture, name: &str, op: ResourceOp, expected: Option<u64>) -> ResourceOutcome {
    let key = ResourceKey::new(CREDENTIAL_KIND, Some(&tenant()), name);
    let change = ResourceChange { key, op, expected, count_max: Some(4), now: fixture.now() };
    fixture.store.resources().change(change).await.unwrap()
}

/// Returns the names of the resources of `kind` that have changed after `version`, and exist.
async fn changed(fixture: &Fixture, kind: &str, version: u64) -> Vec<String> {
    let keys = fixture.store.resources().since(version).await.unwrap().changed.into_iter().map(|changed| changed.key);
    keys.filter(|key| key.kind == kind).map(|key| key.name).collect()
}

async fn version(fixture: &Fixture) -> u64 {
    fixture.store.resources().since(0).await.unwrap().version
}

async fn implied(fixture: &Fixture) -> Option<Choice> {
    let read = fixture.store.write("test", move |tx| Box::pin(async move { accounts::load(tx, &tenant()).await }));
    let accounts: Accounts = read.await.unwrap();
    accounts.0.into_values().next().unwrap().connection
}

#[apply(all_engines)]
#[tokio::test]
async fn grant_and_entry_change_together_or_not_at_all() {
    let fixture = start().await;
    change(&fixture, "crm", connect("default", "a", 1), Some(0)).await;
    assert_eq!(implied(&fixture).await, Some(Choice::Only(ConnectionNumber(1))));

    let before = version(&fixture).await;
    // Both were placed before the first connection existed.
    for account in ["a", "b"] {
        let outcome = change(&fixture, "crm.work", connect("work", account, 1), Some(0)).await;
        assert_eq!(outcome, ResourceOutcome::Stale(0));
    }
    assert_eq!(change(&fixture, "chat", connect("default", "a", 1), Some(0)).await, ResourceOutcome::Taken);
    assert_eq!(version(&fixture).await, before);

    let longest = "n".repeat(63);
    change(&fixture, &format!("crm.{longest}"), connect(&longest, "b", 2), Some(0)).await;
    change(&fixture, "crm", grant("a", 1, Vec::new(), None), None).await;
    assert_eq!(changed(&fixture, CONNECTION_KIND, before).await, ["crm.2"]);
    assert_eq!(implied(&fixture).await, Some(Choice::Several));

    change(&fixture, "crm", ResourceOp::Purge, None).await;
    assert_eq!(implied(&fixture).await, Some(Choice::Only(ConnectionNumber(2))));
    change(&fixture, &format!("crm.{longest}"), ResourceOp::Erase, None).await;
    let entries = fixture.roster(&"crm".parse().unwrap()).await.0.into_values();
    let states = Vec::from_iter(entries.map(|entry| (entry.state, entry.needs_cleanup)));
    assert_eq!(states, [(ConnectionState::Disconnected, false), (ConnectionState::Deleted, true)]);
    assert_eq!(implied(&fixture).await, None);
}

#[apply(all_engines)]
#[tokio::test]
async fn named_connections_leave_room_for_other_credentials() {
    let fixture = start().await;
    for number in 1..=5 {
        let name = format!("n{number}");
        let named = change(&fixture, &format!("crm.{name}"), connect(&name, &name, number), Some(0)).await;
        let plain = change(&fixture, &name, ResourceOp::Set("{}".to_owned()), Some(0)).await;
        assert_eq!([named, plain].map(|outcome| outcome == ResourceOutcome::TooMany), [number == 5; 2]);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn route_secret_ends_with_the_last_connection_that_has_it() {
    let fixture = start().await;
    let key = ResourceKey::new(SECRET_KIND, Some(&tenant()), "registered-hook");
    let op = ResourceOp::Set("{}".to_owned());
    let secret = ResourceChange { key, op, expected: None, count_max: None, now: fixture.now() };
    fixture.store.resources().change(secret).await.unwrap();
    let kept = fixture.connect("crm", "default", "a").await.connection;
    let tried = fixture.begin_grant("chat", "default", "a").await.connection;
    for id in [&kept, &tried] {
        fixture.transition(id, Transition::Register("registered-hook".parse().unwrap())).await;
    }
    change(&fixture, "crm", ResourceOp::Purge, None).await;
    assert_eq!(changed(&fixture, SECRET_KIND, 0).await, ["registered-hook"]);
    fixture.transition(&tried, Transition::Refuse).await;
    assert_eq!(changed(&fixture, SECRET_KIND, 0).await.len(), 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn only_an_applied_change_of_a_connection_is_reported() {
    let fixture = start().await;
    fixture.store.messages().set_notification_destination(Some("app".parse().unwrap()));
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let rejected = |account: &str, number| {
        grant(account, number, Vec::new(), Some(ConnectionChange::Rejected(ConnectionCause::Revoked)))
    };
    for (number, name) in [(1, "a"), (2, "b"), (3, "c")] {
        change(&fixture, &format!("crm.{name}"), connect(name, name, number), Some(0)).await;
    }
    assert!(matches!(change(&fixture, "crm.a", rejected("a", 1), Some(0)).await, ResourceOutcome::Stale(_)));
    change(&fixture, "crm.b", rejected("b", 2), None).await;
    change(&fixture, "crm.a", ResourceOp::Purge, None).await;
    assert_eq!(change(&fixture, "crm.a", ResourceOp::Purge, None).await, ResourceOutcome::NotFound);
    change(&fixture, "plain", ResourceOp::Set("{}".to_owned()), None).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    change(&fixture, "crm.c", rejected("c", 3), None).await;
    change(&fixture, "crm.b", ResourceOp::Purge, None).await;

    let mut told = Vec::new();
    for (_, notification) in fixture.notifications().await {
        let data = serde_json::json!(notification)["data"].take();
        told.push(["id", "name", "cause"].map(|key| data[key].as_str().unwrap()).join(" "));
    }
    told.sort();
    let expected = "crm.1 a connected, crm.1 a disconnected, crm.2 b connected, crm.2 b revoked, crm.2 b tenant_deleted, \
                    crm.3 c connected, crm.3 c tenant_deleted";
    assert_eq!(told.join(", "), expected);
}
