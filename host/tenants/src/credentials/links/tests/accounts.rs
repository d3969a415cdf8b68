//! How the host learns the account of a grant, and what it does if it cannot.

use forebay_platform::outbound::testing::SinkRequest;

use super::*;
use crate::Removal;
use crate::credentials::upgrade_app;

/// Starts an API at which the access token `ACCOUNT-…` belongs to that account, unless that is a status to answer with.
async fn api() -> Sink {
    Sink::start(|request| {
        let account = bearer(request).split('-').next().unwrap();
        let status = account.parse().unwrap_or(200);
        let body = json!({"id": account, "email": format!("{account}@example.com")}).to_string();
        SinkResponse::Raw(format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
    })
    .await
}

fn bearer(request: &SinkRequest) -> &str {
    request.header("authorization").unwrap().trim_start_matches("Bearer ")
}

fn requests(sink: &mut Sink) -> Vec<SinkRequest> {
    std::iter::from_fn(|| sink.received.try_recv().ok()).collect()
}

impl World {
    /// Returns a world whose app names no accounts.
    async fn without_accounts() -> Self {
        let world = Self::new().await;
        world.change_app(json!({"account": null})).await;
        world
    }

    async fn change_app(&self, patch: Value) {
        self.patch("", patch, OPERATOR).await.unwrap();
    }

    async fn add_check(&self, api: &Sink) {
        self.change_app(
            json!({"check": format!("http://{}/me", api.address), "account": "{/id}", "label": "{/email}"}),
        )
        .await;
    }

    /// Connects `ada` with these further keys of a link. Returns the connection's ID, or the error.
    async fn connect_ada(&self, mut request: Value, tokens: &Value) -> String {
        request["return_url"] = RETURN_URL.into();
        request["origin"] = "*".into();
        let outcome = match self.link_with("ada", request).await {
            Ok(link) => self.consent(&self.open(&link).await, tokens).await,
            Err(error) => error.to_string(),
        };
        if outcome == "connected" { self.connection("ada").await.id.unwrap().to_string() } else { outcome }
    }

    async fn disconnect_tenant(&self, tenant: &str) {
        self.hosts[0].credentials.remove(&id(tenant), Removal::Orderly).await.unwrap();
    }

    async fn revealed(&self, tenant: &str) -> Value {
        let credentials = &self.hosts[1].credentials;
        credentials.resources.sync().await.unwrap();
        let revealed = credentials.open(&credentials.entry(&id(tenant)).unwrap()).unwrap().revealed;
        json!([revealed.account, revealed.label])
    }

    async fn learn(&self) {
        for host in &self.hosts {
            host.resources.sync().await.unwrap();
            host.credentials.learn_accounts().await;
        }
    }
}

#[tokio::test]
async fn check_names_the_account_before_anything_is_stored() {
    let world = World::new().await;
    let mut api = api().await;
    world.add_check(&api).await;
    for token in ["403-1", "503-1"] {
        assert_eq!(world.connect("ada", &tokens(token, "x")).await, "check_failed");
    }
    assert!(world.hosts[0].credentials.connection(&id("ada")).is_err());
    assert_eq!(world.connect("ada", &tokens("a-1", "x")).await, "connected");
    assert_eq!(world.revealed("ada").await, json!(["a", "a@example.com"]));
    assert_eq!(world.connect("ada", &tokens("b-1", "x")).await, "account_mismatch");
    assert_eq!(world.connect("bob", &tokens("a-2", "x")).await, "account_taken");
    // The API URL is still that of the token response.
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer a-1");
    assert!(requests(&mut api).iter().all(|request| request.request_line.starts_with("GET /me ")));

    world.change_app(json!({"check_body": {"query": "{ me }"}, "label": "{/missing}"})).await;
    assert_eq!(world.connect("bob", &tokens("b-2", "x")).await, "connected");
    assert_eq!(world.revealed("bob").await, json!(["b", null]));
    let request = requests(&mut api).remove(0);
    assert!(
        request.request_line.starts_with("POST /me ") && request.header("content-type") == Some("application/json")
    );
    assert_eq!(&request.body[..], br#"{"query":"{ me }"}"#);
}

#[tokio::test]
async fn check_below_the_api_url_goes_only_to_a_listed_host() {
    let world = World::new().await;
    let mut api = api().await;
    world.change_app(json!({"check": "/me", "account": "{/id}"})).await;
    let mut grant = tokens("a-1", "x");
    grant["instance_url"] = format!("http://{}/v3", api.address).into();
    assert_eq!(world.connect("ada", &grant).await, "check_failed");
    assert!(requests(&mut api).is_empty());
    world.change_app(json!({"api_hosts": ["127.0.0.1"]})).await;
    assert_eq!(world.connect("ada", &grant).await, "connected");
    assert!(requests(&mut api)[0].request_line.starts_with("GET /v3/me "));
}

#[tokio::test]
async fn only_a_connection_asks_for_the_scopes_of_its_account() {
    let world = World::new().await;
    world.change_app(json!({"scopes": ["mail", "openid"], "account_scopes": ["openid", "email"]})).await;
    for (tenant, expected) in [("ada", "mail openid email"), ("", "mail openid")] {
        let opened = world.send(0, Request::get(world.link(tenant).await)).await;
        assert_eq!(query(header(&opened, "location"))["scope"], expected);
    }
}

#[tokio::test]
async fn import_without_an_account_is_checked() {
    let mut world = World::new().await;
    let mut api = api().await;
    world.add_check(&api).await;
    *world.refresh.lock() = tokens("a-1", "x");
    world.put("ada", json!({"type": "connection", "refresh_token": "first"}), OPERATOR).await.unwrap();
    assert_eq!(world.revealed("ada").await, json!(["a", "a@example.com"]));
    world.fixture.clock.advance(HOUR);
    world.request("ada").await;
    assert_eq!(world.last_form()["refresh_token"], "refresh-a-1");

    let mut grant = json!({"type": "connection", "access_token": "a-2", "api_url": "https://eu.crm.example"});
    assert!(matches!(world.put("bob", grant.clone(), OPERATOR).await, Err(TenantError::Taken)));
    grant["account"] = "b".into();
    world.put("bob", grant, OPERATOR).await.unwrap();
    assert_eq!(Vec::from_iter(requests(&mut api).iter().map(bearer)), ["a-1", "a-2"]);
}

/// If an app names none, the application states whether a grant renews a connection.
#[tokio::test]
async fn application_says_whether_an_unnamed_account_is_the_same() {
    let world = World::without_accounts().await;
    let grant = tokens("a", "x");
    let same = |is_same: bool| json!({"same_account": is_same});
    let early = world.open(&world.link("ada").await).await;
    assert_eq!(world.connect_ada(json!({}), &grant).await, "crm.1");
    assert_eq!(world.consent(&early, &grant).await, "same_account_needed");
    let import = world.put("ada", json!({"type": "connection", "refresh_token": "r"}), OPERATOR).await;
    for error in [world.connect_ada(json!({}), &grant).await, import.unwrap_err().to_string()] {
        assert!(error.contains("`same_account: true`") && error.contains("`connection` name"), "{error}");
    }
    assert!(world.connect_ada(same(false), &grant).await.contains("disconnect first"));
    assert_eq!(world.connect_ada(same(true), &grant).await, "crm.1");
    for (default, request, expected) in [
        (Value::Null, same(true), "crm.1"),
        (Value::Null, json!({}), "crm.2"),
        (json!(true), json!({}), "crm.2"),
        (json!(true), same(false), "crm.3"),
    ] {
        world.change_app(json!({"same_account": default})).await;
        world.disconnect_tenant("ada").await;
        assert_eq!(world.connect_ada(request, &grant).await, expected);
    }
}

#[tokio::test]
async fn another_value_of_a_variable_is_never_the_same_account() {
    let world = World::without_accounts().await;
    world.change_app(json!({"api_url": "https://{shop}.crm.example", "same_account": true})).await;
    let connect = async |shop: &str| world.connect_ada(json!({"variables": {"shop": shop}}), &tokens("a", "x")).await;
    assert_eq!(connect("one").await, "crm.1");
    assert!(connect("two").await.contains("disconnect first"));
    for (shop, expected) in [("one", "crm.1"), ("two", "crm.2")] {
        world.disconnect_tenant("ada").await;
        assert_eq!(connect(shop).await, expected);
    }
}

#[tokio::test]
async fn upgraded_app_renews_only_an_occupied_name() {
    let world = World::without_accounts().await;
    let credentials = &world.hosts[0].credentials;
    let upgrade = |document: &mut Document| {
        let mut stored = json!(document);
        assert!(upgrade_app(&mut stored));
        *document = serde_json::from_value(stored).unwrap();
        Ok(())
    };
    credentials.modify(&id("").key(), upgrade).await.unwrap();
    let mut app = world.app();
    app["account"].take();
    world.put("", app, OPERATOR).await.unwrap();
    for _ in 0..2 {
        assert_eq!(world.connect_ada(json!({}), &tokens("a", "x")).await, "crm.1");
    }
    world.disconnect_tenant("ada").await;
    assert_eq!(world.connect_ada(json!({}), &tokens("a", "x")).await, "crm.2");
}

#[tokio::test]
async fn connection_learns_its_account_from_one_check() {
    let world = World::without_accounts().await;
    let mut api = api().await;
    for (tenant, token) in [("ada", "a-1"), ("bob", "a-2"), ("cy", "403-1"), ("dee", "503-1")] {
        world.set_state(tenant, TenantState::Active).await;
        world.connect(tenant, &tokens(token, "x")).await;
    }
    world.add_check(&api).await;
    assert!(world.connect_ada(json!({}), &tokens("a-3", "x")).await.contains("same_account"));
    world.learn().await;
    assert_eq!(Vec::from_iter(requests(&mut api).iter().map(bearer)), ["a-1", "a-2", "403-1", "503-1"]);
    assert_eq!(world.revealed("ada").await, json!(["a", "a@example.com"]));
    assert_eq!(world.owner("a").await, "ada");
    assert_eq!(world.request("bob").await, "https://eu.crm.example/v3 Bearer a-2");
    assert_eq!(world.request("cy").await, "https://eu.crm.example/v3 Bearer 403-1");

    world.fixture.clock.advance(HOUR / 2);
    world.learn().await;
    assert_eq!(Vec::from_iter(requests(&mut api).iter().map(bearer)), ["503-1"]);
    assert_eq!(world.connect_ada(json!({}), &tokens("b-1", "x")).await, "account_mismatch");
    assert_eq!(world.connect_ada(json!({}), &tokens("a-3", "x")).await, "crm.1");
}

#[tokio::test]
async fn refresh_names_the_account_and_keeps_its_token_despite_a_conflict() {
    let mut world = World::without_accounts().await;
    for tenant in ["ada", "bob"] {
        world.connect(tenant, &tokens("first", "x")).await;
    }
    world.change_app(json!({"account": "{/org}"})).await;
    *world.refresh.lock() = tokens("second", "7");
    world.fixture.clock.advance(HOUR);
    for tenant in ["ada", "bob"] {
        assert_eq!(world.request(tenant).await, "https://eu.crm.example/v3 Bearer second");
    }
    assert_eq!([world.revealed("ada").await, world.revealed("bob").await], [json!(["7", null]), json!([null, null])]);
    world.fixture.clock.advance(HOUR);
    world.request("bob").await;
    assert_eq!(world.last_form()["refresh_token"], "refresh-second");
}

#[tokio::test]
async fn grant_is_not_revoked_while_another_connection_may_have_its_account() {
    // The other app's keys, the account that a tenant has there, and whether the account `7` is then revoked.
    for (keys, account, is_revoked) in [
        (json!({}), "7", false),
        (json!({}), "8", true),
        (json!({"account": null}), "8", false),
        (json!({"account": "user-{/org}"}), "8", false),
        (json!({"authorize_url": "https://other.example/", "token_url": "https://other.example/"}), "7", true),
    ] {
        let mut world = World::new().await;
        let revoke_url = format!("http://{}/revoke", world.provider.address);
        world.change_app(json!({"revoke_url": revoke_url, "revoke_ends_account": true})).await;
        let mut app = world.app();
        app.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        let account = app["account"].is_string().then_some(account);
        let grant = json!({"type": "connection", "refresh_token": "r", "account": account});
        for (tenant, spec) in [("", app), ("bob", grant)] {
            let other = CredentialId { name: "mail".parse().unwrap(), ..id(tenant) };
            let spec = serde_json::from_value(spec).unwrap();
            world.hosts[0].credentials.submit(&other, Change::Replace(&spec), OPERATOR).await.unwrap();
        }
        world.connect("ada", &tokens("a", "7")).await;
        world.disconnect_tenant("ada").await;
        assert_eq!(world.last_form().contains_key("token"), is_revoked, "{keys} {account:?}");
    }
}

#[tokio::test]
async fn last_of_the_unnamed_connections_revokes() {
    let mut world = World::without_accounts().await;
    let revoke_url = format!("http://{}/revoke", world.provider.address);
    world.change_app(json!({"revoke_url": revoke_url, "revoke_ends_account": true})).await;
    for tenant in ["ada", "bob"] {
        world.connect(tenant, &tokens(tenant, "x")).await;
    }
    for (tenant, expected) in [("ada", None), ("bob", Some("refresh-bob"))] {
        world.disconnect_tenant(tenant).await;
        assert_eq!(world.last_form().get("token").map(String::as_str), expected);
    }
}
