//! Tests of messages that are bound to one of several connections.

use forebay_core::model::account::AccountStamp;
use forebay_core::model::connection::ConnectionNumber;
use forebay_store::{SendItem, SendRequest};
use forebay_tenants::{Author, Change, CredentialId};
use serde_json::{Value, json};

use super::*;

impl Fixture {
    /// Starts with a `destination` that uses the app `crm`, to which the tenant has the connections `a` and `b`.
    async fn with_connections(mut destination: Destination) -> Self {
        destination.access.credential = "crm".parse().ok();
        let fixture = Self::with_destination(destination, options(64)).await;
        let url = "https://crm.example/oauth";
        let app = json!({"type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c"});
        fixture.submit(CredentialId::new(None, "crm".parse().unwrap()), app).await;
        fixture.connect("a").await;
        fixture.connect("b").await;
        fixture
    }

    async fn submit(&self, id: CredentialId, spec: Value) {
        let spec = serde_json::from_value(spec).unwrap();
        self.tenants
            .credentials()
            .submit(&id, Change::Replace(&spec), Author::Operator { force: false })
            .await
            .unwrap();
    }

    async fn connect(&self, name: &str) {
        let id =
            CredentialId { tenant: Some(tenant()), name: "crm".parse().unwrap(), connection: name.parse().unwrap() };
        self.submit(id, json!({"type": "connection", "access_token": format!("token-{name}"), "account": name})).await;
    }

    /// Stores a message that the connection `name` has caused, or its disconnect flow.
    async fn send_through(&self, name: &str, is_disconnecting: bool) -> ClaimedMessage {
        let mut owner = self.tenants.credentials().select(&tenant(), &["crm".parse().unwrap()], name).unwrap();
        owner.is_disconnecting = is_disconnecting;
        let message = NewMessage { connection: owner.connection.number, ..self.shared.message("sink", START) };
        let claim = to_claim(&message);
        let accounts = AccountStamp { owner: Some(owner), ..AccountStamp::default() };
        let items = vec![SendItem { key: None, messages: vec![message], accounts }];
        self.store.messages().send(SendRequest { tenant: tenant(), items, now: START }).await.unwrap();
        claim
    }
}

#[tokio::test]
async fn backoff_is_stored_for_the_connection_that_was_throttled() {
    let response = "HTTP/1.1 429 Wait\r\nretry-after: 30\r\ncontent-length: 0\r\n\r\n";
    let sink = Sink::start(move |_| SinkResponse::Raw(response.to_owned())).await;
    let fixture = Fixture::with_connections(destination(&sink)).await;
    let message = fixture.send_through("b", false).await;
    fixture.publish_one(&message).await;
    assert_eq!(fixture.stored(message.id).await.entry.connection, ConnectionNumber(2));
    let backoffs = fixture.store.destinations().backoffs().await.unwrap();
    assert_eq!(Vec::from_iter(backoffs.into_iter().map(|backoff| backoff.endpoint)), [message.endpoint()]);
}

#[tokio::test]
async fn outdated_message_fails_without_the_rate_limit_or_the_circuit() {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let mut limited = destination(&sink);
    limited.access.rate_limit = "1/d".parse().ok();
    let fixture = Fixture::with_connections(limited).await;
    let leftover = fixture.send_through("b", true).await;
    fixture.connect("b").await;
    // A claim that needs the limit is postponed at first, while its block is reserved.
    let result = fixture.publish_one(&leftover).await;
    assert!(
        matches!(result, ClaimResult::Outcome { after: AfterAttempt::Dead, health: AttemptHealth::NotCalled, .. }),
        "{result:?}"
    );
    assert!(sink.received.try_recv().is_err());
}
