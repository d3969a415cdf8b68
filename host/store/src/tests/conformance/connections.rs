//! The notifications that are stored with the changes of connections.

use forebay_api::ConnectionCause;
use forebay_core::model::account::{Account, Succession};

use super::*;
use crate::{CREDENTIAL_KIND, ConnectionChange, ResourceChange, ResourceKey, ResourceOp, ResourceOutcome};

fn connection(change: ConnectionChange) -> ResourceOp {
    let mut account = Account::default();
    account.begin_grant(None, Succession::Fresh);
    account.is_connection = true;
    let document = "{}".to_owned();
    ResourceOp::SetConnection { document, unique_key: None, account: Box::new(account), change: Some(change) }
}

async fn change(fixture: &Fixture, app: &str, op: ResourceOp, expected: Option<u64>) -> ResourceOutcome {
    let key = ResourceKey::new(CREDENTIAL_KIND, Some(&tenant()), app);
    let change = ResourceChange { key, op, expected, count_max: None, now: fixture.now() };
    fixture.store.resources().change(change).await.unwrap()
}

// APP-29
#[apply(all_engines)]
#[tokio::test]
async fn only_an_applied_change_of_a_connection_is_reported() {
    let fixture = start().await;
    fixture.store.messages().set_notification_destination(Some("app".parse().unwrap()));
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let ready = connection(ConnectionChange::Ready(ConnectionCause::Connected));
    let rejected = connection(ConnectionChange::Rejected(ConnectionCause::Revoked));
    for app in ["a", "b", "c"] {
        change(&fixture, app, ready.clone(), Some(0)).await;
    }
    assert!(matches!(change(&fixture, "a", rejected.clone(), Some(0)).await, ResourceOutcome::Stale(_)));
    change(&fixture, "b", rejected.clone(), None).await;
    change(&fixture, "a", ResourceOp::Purge, None).await;
    assert_eq!(change(&fixture, "a", ResourceOp::Purge, None).await, ResourceOutcome::NotFound);
    change(&fixture, "plain", ResourceOp::Set("{}".to_owned()), None).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    change(&fixture, "c", rejected, None).await;
    change(&fixture, "b", ResourceOp::Purge, None).await;

    let mut told = Vec::new();
    for (_, notification) in fixture.notifications().await {
        let data = serde_json::json!(notification)["data"].take();
        told.push(format!("{} {}", data["app"].as_str().unwrap(), data["cause"].as_str().unwrap()));
    }
    told.sort();
    let expected =
        "a connected, a disconnected, b connected, b revoked, b tenant_deleted, c connected, c tenant_deleted";
    assert_eq!(told.join(", "), expected);
}
