//! A tenant with several connections to one app.

use forebay_core::model::connection::{ConnectionId, ConnectionState};
use forebay_core::model::names::CredentialName;
use futures_util::{StreamExt, stream};

use super::*;
use crate::{Data, Listing, PhaseKind, Removal};

fn ada() -> TenantName {
    "ada".parse().unwrap()
}

fn crm() -> CredentialName {
    "crm".parse().unwrap()
}

fn named(name: &str) -> CredentialId {
    CredentialId { connection: name.parse().unwrap(), ..id("ada") }
}

impl World {
    async fn named_link(&self, name: &str) -> String {
        let request = serde_json::from_value(json!({"return_url": RETURN_URL, "origin": "*"})).unwrap();
        self.hosts[0].credentials.create_link(&named(name), &request, PUBLIC_URL).await.unwrap().url
    }

    /// Returns the outcome, the name and any ID that the return URL reports.
    async fn connect_named(&self, name: &str, account: &str) -> String {
        let tab = self.open(&self.named_link(name).await).await;
        let response = self.callback(0, &tab, &[("code", &tokens(account, account).to_string())]).await;
        let mut result = query(header(&response, "location"));
        let parts = [Some(outcome(&response)), result.remove("connection"), result.remove("connection_id")];
        Vec::from_iter(parts.into_iter().flatten()).join(" ")
    }

    async fn disconnect(&self, selector: &str, data: Data) -> Result<ConnectionStatus, TenantError> {
        let credentials = &self.hosts[0].credentials;
        Ok(credentials.remove_connection(&ada(), &crm(), selector, Removal::Orderly, data).await?.status)
    }

    /// Ends the phase of a connection, after it has begun.
    async fn end_named(&self, name: &str, results: Result<Vec<Value>, String>) {
        let credentials = &self.hosts[0].credentials;
        let mut watch = credentials.watch_phases();
        while watch.next().await != named(name) {}
        let phase = credentials.pending_phase(&named(name)).unwrap().unwrap();
        credentials.end_phase(&named(name), &phase.id, results).await.unwrap();
    }

    async fn states(&self) -> Vec<ConnectionState> {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.roster(&ada(), &crm()).0.into_values().map(|entry| entry.state).collect()
    }
}

#[tokio::test]
async fn account_keeps_its_connection_whatever_name_is_asked_for() {
    use ConnectionState::{Connected, Replaced};
    let world = World::new().await;
    assert_eq!(world.connect_named("work", "a").await, "connected work crm.1");
    assert_eq!(world.connect_named("home", "b").await, "connected home crm.2");
    assert_eq!(world.connect_named("work", "b").await, "account_mismatch work");
    assert_eq!(world.connect_named("other", "b").await, "connected home crm.2");
    assert_eq!(world.hosts[0].credentials.ids(Some(&crm()), &Listing::ALL), [id(""), named("home"), named("work")]);

    world.disconnect("work", Data::Keep).await.unwrap();
    assert_eq!(world.connect_named("work", "c").await, "connected work crm.3");
    assert_eq!(world.states().await, [Replaced, Connected, Connected]);
    // No background job has cleaned up after the replacement.
    assert_eq!(world.connect_named("old", "a").await, "connected old crm.1");

    let credentials = &world.hosts[0].credentials;
    let select = |selector| credentials.select(&ada(), &[crm()], selector).map(|owner| owner.connection.to_string());
    assert_eq!(["work", "crm.2", "old"].map(|selector| select(selector).unwrap()), ["crm.3", "crm.2", "crm.1"]);
    for selector in ["other", "crm.4", "chat.1"] {
        assert!(matches!(select(selector), Err(TenantError::NotFound(_))), "{selector}");
    }
    assert_eq!(credentials.account_owner(&crm(), "c").unwrap().1.connection.to_string(), "crm.3");
    assert_eq!(credentials.connected(&ada(), &crm()).len(), 3);
}

#[tokio::test]
async fn grant_of_an_earlier_client_gives_way_to_another_account() {
    let world = World::new().await;
    world.connect_named("work", "a").await;
    for (client_id, account, expected) in [("second", "a", "crm.1"), ("third", "b", "crm.2")] {
        world.patch("", json!({"client_id": client_id}), Author::Operator { force: true }).await.unwrap();
        assert!(world.hosts[0].credentials.connected(&ada(), &crm()).is_empty());
        assert_eq!(world.connect_named("work", account).await, format!("connected work {expected}"));
        assert_eq!(world.hosts[0].credentials.connected(&ada(), &crm()).len(), 1);
    }
    assert_eq!(world.states().await, [ConnectionState::Replaced, ConnectionState::Connected]);
}

#[tokio::test]
async fn plain_credential_under_the_name_of_an_app_is_another_account() {
    let world = World::new().await;
    world.connect_named("default", "a").await;
    world.disconnect("default", Data::Keep).await.unwrap();
    for token in ["first", "second"] {
        world.put("ada", json!({"type": "bearer", "token": token}), OPERATOR).await.unwrap();
        assert_eq!(world.states().await, [ConnectionState::Replaced, ConnectionState::Connected]);
    }
}

#[tokio::test]
async fn links_of_other_names_displace_none() {
    let world = World::new().await;
    let link = world.named_link("work").await;
    for _ in 0..LINKS_MAX {
        world.named_link("home").await;
    }
    assert_eq!(outcome(&world.send(0, Request::get(link.replace(".work.", ".home."))).await), "invalid_link");
    assert_eq!(world.consent(&world.open(&link).await, &tokens("a1", "a")).await, "connected");
}

#[tokio::test]
async fn return_url_keeps_a_parameter_of_its_own() {
    let world = World::new().await;
    let request = json!({"return_url": format!("{RETURN_URL}?connection=mine"), "origin": "*"});
    let tab = world.open(&world.link_with("ada", request).await.unwrap()).await;
    let response = world.callback(0, &tab, &[("code", &tokens("a1", "a").to_string())]).await;
    assert_eq!(query(header(&response, "location"))["connection"], "mine");
}

#[tokio::test]
async fn slow_flow_delays_no_other_connection_and_a_refused_number_is_used_again() {
    let world = World::with_flows().await;
    let connect = async |name, account, results| {
        tokio::join!(world.connect_named(name, account), world.end_named(name, results)).0
    };
    let others = async {
        world.hosts[0].credentials.watch_phases().next().await;
        assert_eq!(connect("home", "b", Err("the flow failed".to_owned())).await, "flow_failed home");
        assert_eq!(connect("club", "c", Ok(Vec::new())).await, "connected club crm.2");
        world.end_named("work", Ok(Vec::new())).await;
    };
    tokio::join!(world.connect_named("work", "a"), others);
    assert_eq!(world.states().await, [ConnectionState::Connected; 2]);

    // The name that was refused has no claim on its number.
    assert_eq!(world.disconnect("home", Data::Erase).await.unwrap(), ConnectionStatus::Removed);
    assert_eq!(world.states().await, [ConnectionState::Connected; 2]);
}

#[tokio::test]
async fn erasure_follows_the_disconnect_on_any_host() {
    use ConnectionState::{Connected, Deleted, Disconnected};
    let world = World::new().await;
    for (name, account) in [("work", "a"), ("home", "b"), ("club", "c")] {
        world.connect_named(name, account).await;
    }
    world.disconnect("home", Data::Keep).await.unwrap();
    assert!(matches!(world.disconnect("home", Data::Keep).await, Err(TenantError::NotFound(_))));
    world.hosts[0].credentials.set_flow_check(|_, kind| kind == PhaseKind::Disconnecting);
    for data in [Data::Keep, Data::Erase, Data::Keep] {
        assert_eq!(world.disconnect("crm.1", data).await.unwrap(), ConnectionStatus::Disconnecting);
    }
    assert_eq!(world.states().await, [Connected, Disconnected, Connected]);
    let other = &world.hosts[1].credentials;
    other
        .end_phase(&named("work"), &other.pending_phase(&named("work")).unwrap().unwrap().id, Ok(Vec::new()))
        .await
        .unwrap();
    assert_eq!(world.states().await, [Deleted, Disconnected, Connected]);
    let removed = other.removed_connections(None, &Listing::ALL);
    assert_eq!(Vec::from_iter(removed.iter().map(|connection| connection.name.as_str())), ["home"]);

    world.disconnect("home", Data::Erase).await.unwrap();
    assert_eq!(world.states().await, [Deleted, Deleted, Connected]);
    let unclean = other.unclean_connections().await;
    assert_eq!(unclean.len(), 2);
    for (tenant, id) in unclean {
        while other.clean_up(&tenant, &id).await.unwrap() {}
        assert!(!other.connection_entry(&tenant, &id).unwrap().needs_cleanup);
    }
    assert_eq!(world.connect_named("work", "a").await, "connected work crm.4");
}

#[tokio::test]
async fn forced_removal_reaches_an_unreadable_grant_but_no_other_credential() {
    let world = World::new().await;
    world.connect_named("work", "a").await;
    let host = &world.hosts[0];
    let grant = ResourceOp::SetUnique { document: "{}".to_owned(), unique_key: "a".to_owned() };
    host.resources.update(&named("work").key(), |_| Ok(Some(grant.clone()))).await.unwrap();
    host.resources.update(&id("ada").key(), |_| Ok(Some(ResourceOp::Set("{}".to_owned())))).await.unwrap();

    let removed = host.credentials.remove_connection(&ada(), &crm(), "work", Removal::Forced, Data::Keep).await;
    assert_eq!(removed.unwrap().status, ConnectionStatus::Removed);
    assert_eq!(world.states().await, [ConnectionState::Disconnected]);
    let refused = host.credentials.remove_connection(&ada(), &crm(), "default", Removal::Forced, Data::Keep).await;
    assert!(matches!(refused, Err(TenantError::Conflict(_))));
}

/// Connects `count` keys through two hosts, 32 at a time.
async fn connect_many(count: u32) {
    let world = World::with_form().await;
    let connect = |index: u32| {
        let credentials = &world.hosts[index as usize % 2].credentials;
        async move {
            let grant = serde_json::from_value(json!({"fields": {"key": "a-key"}})).unwrap();
            credentials.set_connection(&named(&format!("n{index}")), &grant, Author::Tenant).await.unwrap();
        }
    };
    world.hosts[1].resources.sync().await.unwrap();
    stream::iter(0..count).for_each_concurrent(32, connect).await;
    assert_eq!(world.states().await, vec![ConnectionState::Connected; count as usize]);

    let credentials = &world.hosts[1].credentials;
    assert!(credentials.is_connected(&ada(), &ConnectionId { app: crm(), number: ConnectionNumber(count) }));
    assert_eq!(credentials.roster_for(&ada(), &crm(), Some(&"n7".parse().unwrap())).0.len(), 1);
    let excerpt = credentials.roster_for(&ada(), &crm(), None);
    assert_eq!((excerpt.0.len(), excerpt.implied()), (3, credentials.roster(&ada(), &crm()).implied()));
}

#[tokio::test]
async fn connections_that_are_made_at_once_all_succeed() {
    connect_many(48).await;
}

mod extended {
    #[tokio::test]
    async fn thousand_connections_that_are_made_at_once_all_succeed() {
        super::connect_many(1_000).await;
    }
}
