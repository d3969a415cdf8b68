//! Who owns a credential or an account, and what others may do with it.

use forebay_platform::secrets::ENCRYPTION_KEY_FILE;

use super::*;

/// Only the provider or an admin of all tenants can name the account. By changing a credential, a tenant can redirect
/// neither a shared destination nor the secrets of an operator's credential.
#[tokio::test]
async fn tenant_cannot_claim_an_account_or_redirect_anything() {
    let mut world = World::new().await;
    let import = json!({"type": "connection", "refresh_token": "r", "account": "1"});
    for spec in [import, world.app()] {
        assert!(matches!(world.put("bob", spec, Author::Tenant).await, Err(TenantError::Forbidden(_))));
    }
    let mut own = world.app();
    own["return_urls"] = json!([]);
    world.put("bob", own, Author::Tenant).await.unwrap();
    let page = world.send(0, Request::get(world.link_with("bob", json!({"origin": "*"})).await.unwrap())).await;
    assert_eq!((page.status().as_u16(), header(&page, "location")), (200, ""));
    let body = str::from_utf8(page.body()).unwrap();
    let tab = Tab::new(&page, &body.split("href=\"").nth(1).unwrap().split('"').next().unwrap().replace("&amp;", "&"));
    assert_eq!(tab.redirect_uri, format!("{PUBLIC_URL}/connect/bob.crm/callback"));
    let at_app = Tab { redirect_uri: redirect_uri(PUBLIC_URL, "crm"), ..tab.clone() };
    assert_eq!(world.consent(&at_app, &tokens("b1", "1")).await, "invalid_state");
    assert_eq!(world.consent(&tab, &tokens("b1", "1")).await, "");
    assert_eq!((world.status("bob").await.account.as_deref(), world.owner("1").await.as_str()), (Some("1"), ""));
    assert!(world.request("bob").await.contains("only an operator"));

    assert_eq!(world.connect("ada", &tokens("a1", "1")).await, "connected");
    assert!(world.patch("ada", json!({"account": "2"}), Author::Tenant).await.is_err());
    let (ada, name) = ("ada".parse().unwrap(), world.destination.name.clone());
    for (url, credential) in [(Some("https://evil.example"), None), (None, Some("other"))] {
        let binding = serde_json::from_value(json!({"url": url, "credential": credential})).unwrap();
        world.hosts[0].resources.bind(&ada, &name, &binding).await.unwrap();
        assert!(world.request("ada").await.contains("only works with a shared destination"));
    }
    world.destination.name = "ada.own".parse().unwrap();
    assert!(world.request("ada").await.contains("only works with a shared destination"));
    world.destination.name = "bob.own".parse().unwrap();
    assert_eq!(world.request("bob").await, "https://eu.crm.example/v3 Bearer b1");

    world.destination.name = name;
    world.patch("bob", json!({"api_url": null}), Author::Tenant).await.unwrap();
    assert_eq!(world.request("bob").await, "https://crm.example/v3 Bearer b1");
    world.patch("bob", json!({"query_param": "_method"}), Author::Tenant).await.unwrap();
    assert!(world.request("bob").await.contains("only an operator"));
}

#[tokio::test]
async fn tenant_may_only_rotate_what_an_operator_has_set() {
    let world = World::new().await;
    world.put("ada", world.app(), OPERATOR).await.unwrap();
    world.patch("ada", json!({"client_secret": "second"}), Author::Tenant).await.unwrap();
    for key in ["token_url", "refresh_url", "api_url"] {
        let result = world.patch("ada", json!({key: "https://evil.example"}), Author::Tenant).await;
        assert!(matches!(result, Err(TenantError::Forbidden(_))), "{key}");
    }
}

/// If a tenant replaces an operator's credential, or an operator a tenant's, nothing of the old credential remains, and
/// its links fail.
#[tokio::test]
async fn nothing_passes_between_the_credentials_of_an_operator_and_a_tenant() {
    let mut world = World::new().await;
    world.destination.name = "ada.own".parse().unwrap();
    // An operator has named the credential, so the destination may send the operator's.
    let resources = &world.hosts[0].resources;
    let op = forebay_store::ResourceOp::Set(json!({"credential": "crm"}).to_string());
    let name = world.destination.name.clone();
    let change = forebay_store::DestinationChange { name, op, expected: None, now: resources.env.now() };
    resources.store.destinations().change(change).await.unwrap();
    let mut own = world.app();
    (own["return_urls"], own["webhook_secrets"]) = (json!([]), json!(["signing"]));
    let mut other = own.clone();
    (other["client_secret"], other["webhook_secrets"]) = (json!("second"), json!([]));
    other["refresh_url"] = "https://localhost:9/token".into();
    for (first, second) in [(OPERATOR, Author::Tenant), (Author::Tenant, OPERATOR)] {
        own["refresh_token"] = "the-refresh-token".into();
        *world.refresh.lock() = tokens("a1", "1");
        world.put("ada", own.clone(), first).await.unwrap();
        assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer a1");
        let link = world.link_with("ada", json!({"origin": "*"})).await.unwrap();

        world.put("ada", other.clone(), second).await.unwrap();
        let credentials = &world.hosts[0].credentials;
        let stored: Document = credentials.keyring.open(&credentials.entry(&id("ada")).unwrap()).unwrap();
        let stored = json!(stored).to_string();
        for remnant in ["\"a1\"", "refresh-a1", "eu.crm.example", "first", "signing"] {
            assert!(!stored.contains(remnant), "{remnant} after {second:?}");
        }
        assert_eq!(outcome(&world.send(0, Request::get(link)).await), "app_changed");
    }
}

/// An account belongs to at most one tenant per app, until its connection is removed.
#[tokio::test]
async fn account_has_one_tenant_until_it_is_released() {
    let world = World::new().await;
    let (ada, bob) = (world.open(&world.link("ada").await).await, world.open(&world.link("bob").await).await);
    let code = tokens("t1", "1").to_string();
    let parameters = [("code", code.as_str())];
    let (first, second) = tokio::join!(world.callback(0, &ada, &parameters), world.callback(1, &bob, &parameters));
    let (winner, loser, lost) =
        if outcome(&first) == "connected" { ("ada", "bob", second) } else { ("bob", "ada", first) };
    assert_eq!([outcome(&lost), world.owner("1").await], ["account_taken", winner]);
    assert!(world.request(loser).await.contains("is not connected"));

    let file = world.fixture.directory.path().join(ENCRYPTION_KEY_FILE);
    std::fs::write(&file, format!("{}\n{}", "n".repeat(32), std::fs::read_to_string(&file).unwrap())).unwrap();
    assert_eq!(world.hosts[1].rekey().await.unwrap().rekeyed, 3, "the app, the connection and its link");
    assert_eq!(world.owner("1").await, winner);
    let import = json!({"type": "connection", "refresh_token": "r", "account": "1"});
    assert!(matches!(world.put(loser, import.clone(), OPERATOR).await, Err(TenantError::Taken)));

    // The second host learns of both changes at once.
    world.hosts[0].resources.purge(&id(winner).key()).await.unwrap();
    world.put(loser, import, OPERATOR).await.unwrap();
    assert_eq!(world.owner("1").await, loser);
    *world.refresh.lock() = tokens("t2", "2");
    assert_eq!(world.request(loser).await, "https://eu.crm.example/v3 Bearer t2");
    assert_eq!([world.owner("1").await, world.owner("2").await], [loser, ""]);
}
