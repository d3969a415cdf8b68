//! Tests of the access of a tenant that has several connections to one app.

use forebay_core::model::account::{AccountStamp, BindError};
use forebay_core::model::connection::{AccountError, ConnectionId};

use super::*;

fn named(name: &str) -> CredentialId {
    CredentialId { connection: name.parse().unwrap(), ..id("acme") }
}

impl Cluster {
    /// Connects the account `a` as `default`, and `b` as `work`.
    async fn with_two_connections() -> Self {
        let cluster = Self::new().await;
        let url = "https://a.example/oauth";
        let app = json!({
            "type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c",
            "api_url": "{/instance}", "api_hosts": ["*.a.example"],
        });
        cluster.set("", app).await;
        assert_eq!(cluster.hosts[0].app_of(&tenant(), &cluster.destination), Some(id("").name));
        cluster.connect_as("default", "a").await;
        cluster.connect_as("work", "b").await;
        cluster
    }

    async fn connect_as(&self, name: &str, account: &str) {
        let grant = json!({
            "type": "connection", "access_token": format!("token-of-{account}"), "account": account,
            "api_url": format!("https://{account}.a.example"),
        });
        let grant = serde_json::from_value(grant).unwrap();
        let author = Author::Operator { force: false };
        self.hosts[0].credentials.submit(&named(name), Change::Replace(&grant), author).await.unwrap();
    }

    /// Returns the stamp of work that the connection `number` causes now.
    fn stamp_of(&self, number: u32) -> AccountStamp {
        let id = ConnectionId { app: id("").name, number: ConnectionNumber(number) };
        let entry = self.hosts[0].credentials.connection_entry(&tenant(), &id).unwrap();
        AccountStamp { owner: Some(entry.owner(id)), ..AccountStamp::default() }
    }

    fn access_through(&self, number: u32) -> Result<Access, Postponement> {
        self.hosts[0].try_access(None, &tenant(), ConnectionNumber(number), &self.destination, Traffic::Messages)
    }

    fn token_of(&self, number: u32) -> String {
        let mut headers = HeaderMap::new();
        self.access_through(number).unwrap().authenticate(&mut headers);
        headers["authorization"].to_str().unwrap().to_owned()
    }
}

#[tokio::test]
async fn each_connection_has_its_own_grant_url_and_fingerprint() {
    let cluster = Cluster::with_two_connections().await;
    let host = &cluster.hosts[0];
    let destination = &cluster.destination;
    assert_eq!([1, 2].map(|number| cluster.token_of(number)), ["Bearer token-of-a", "Bearer token-of-b"]);
    let url = |number| host.base_url(&tenant(), ConnectionNumber(number), destination).unwrap().to_string();
    assert_eq!([1, 2].map(url), ["https://a.a.example/", "https://b.a.example/"]);
    let fingerprint = |number| host.next_fingerprint(&tenant(), ConnectionNumber(number), destination, &[]).unwrap();
    assert_ne!(fingerprint(1), fingerprint(2));

    let second = cluster.access_through(2).unwrap();
    let checked =
        [cluster.stamp_of(2), cluster.stamp_of(1), AccountStamp::default()].map(|stamp| second.check_account(&stamp));
    assert_eq!(checked, [Ok(()), Err(AccountError::Changed), Err(AccountError::Changed)]);
    assert_eq!(host.bind(&tenant(), destination, &mut AccountStamp::default()), Err(BindError::Ambiguous(id("").name)));
    assert_eq!(host.bind(&tenant(), destination, &mut cluster.stamp_of(2)), Ok(ConnectionNumber(2)));
}

/// Work waits after a disconnect. Once the connection is replaced, it fails as `account_changed`.
#[tokio::test]
async fn work_waits_for_its_connection_until_that_is_replaced() {
    let mut cluster = Cluster::with_two_connections().await;
    let old = cluster.stamp_of(2);
    cluster.hosts[0].credentials.remove(&named("work"), Removal::Forced).await.unwrap();
    let problem = |number| cluster.hosts[0].problem(&tenant(), ConnectionNumber(number), &cluster.destination);
    assert_eq!(
        [1, 2, 3].map(|number| problem(number).is_some_and(|text| text.contains("not connected"))),
        [false, true, true]
    );

    cluster.connect_as("work", "c").await;
    assert_eq!(cluster.token_of(3), "Bearer token-of-c");
    cluster.destination.access.rate_limit = "1/d".parse().ok();
    let refusal = cluster.access_through(2).expect("it needs no capacity");
    assert_eq!((refusal.has_credential(), refusal.check_account(&old)), (false, Err(AccountError::Changed)));
}

#[tokio::test]
async fn leftover_of_a_disconnect_is_refused_ahead_of_the_rate_limit() {
    let mut cluster = Cluster::with_two_connections().await;
    cluster.destination.access.rate_limit = "1/d".parse().ok();
    let mut leftover = cluster.stamp_of(2);
    leftover.owner.as_mut().unwrap().is_disconnecting = true;
    cluster.connect_as("work", "b").await;
    let check = |number| cluster.hosts[0].early_check(&tenant(), ConnectionNumber(number), &cluster.destination);
    assert!(check(1).is_none(), "a connection with its first grant has no outdated work");
    let refusal = check(2).unwrap().refusal(&leftover).unwrap();
    assert_eq!(refusal.check_account(&leftover), Err(AccountError::Changed));
    assert!(check(2).unwrap().refusal(&cluster.stamp_of(2)).is_none());
}
