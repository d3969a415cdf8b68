//! What a change of an app does to its connections and its webhook secrets.

use super::*;

/// An app's client is stored once, and a connection stores only its grant. One change of the app reaches all its
/// connections.
#[tokio::test]
async fn rotation_reaches_connections_and_webhooks() {
    let mut world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    world.request("ada").await;
    world.patch("", json!({"client_secret": "second", "prefix": "Token "}), OPERATOR).await.unwrap();
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Token a1");
    let secrets = |world: &World| {
        let secrets = world.hosts[0].credentials.webhook_secrets(&id("").name).unwrap();
        Vec::from_iter(secrets.iter().map(|secret| String::from_utf8(secret.expose().to_vec()).unwrap()))
    };
    assert_eq!(secrets(&world), ["second", "first"]);
    *world.refresh.lock() = json!({"access_token": "a2"});
    world.fixture.clock.advance(HOUR);
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Token a2");
    assert_eq!(world.last_form()["client_secret"], "second");
    assert_eq!(secrets(&world), ["second"]);
    world.patch("", json!({"webhook_secrets": ["signing"]}), OPERATOR).await.unwrap();
    assert_eq!(secrets(&world), ["signing"]);
    let status = json!(world.status("").await).to_string();
    assert!(status.contains(RETURN_URL) && !status.contains("second") && !status.contains("signing"), "{status}");
}

/// A change of an app that would end its connections is refused unless it is forced, and a forced one shows in their
/// status.
#[tokio::test]
async fn app_with_connections_keeps_its_client() {
    let world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    let tab = world.open(&world.link("bob").await).await;
    assert!(matches!(world.patch("", json!({"client_id": "new"}), OPERATOR).await, Err(TenantError::Conflict(_))));
    for tenant in ["", "ada"] {
        let result = world.put(tenant, json!({"type": "bearer", "token": "t"}), OPERATOR).await;
        assert!(matches!(result, Err(TenantError::Conflict(_))));
    }
    let force = Author::Operator { force: true };
    world.patch("", json!({"client_id": "new"}), force).await.unwrap();
    assert_eq!(world.connection("ada").await.status, ConnectionStatus::Rejected);
    assert!(world.request("ada").await.contains("connect again"));
    assert_eq!(world.consent(&tab, &tokens("b1", "2")).await, "app_changed");
    world.patch("", json!({"client_id": "app"}), force).await.unwrap();
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer a1");
}

#[tokio::test]
async fn replacing_an_app_keeps_the_webhook_secrets_of_its_client() {
    let world = World::new().await;
    let verifier = async || {
        let secrets = world.hosts[0].credentials.webhook_secrets(&id("").name).unwrap();
        let source = world.status("").await.app.unwrap().webhooks_verified_with.unwrap();
        format!("{source} {}", str::from_utf8(secrets[0].expose()).unwrap())
    };
    for (key, value, expected) in [
        ("scopes", json!(["a"]), "client_secret first"),
        ("webhook_secrets", json!(["one"]), "webhook_secrets one"),
        ("scopes", json!(["b"]), "webhook_secrets one"),
        ("webhook_secrets", json!(["two"]), "webhook_secrets two"),
        ("client_id", json!("other"), "client_secret first"),
        ("webhook_secrets", json!(["three"]), "webhook_secrets three"),
    ] {
        let mut app = world.app();
        app[key] = value;
        world.put("", app, OPERATOR).await.unwrap();
        assert_eq!(verifier().await, expected);
    }
    world.patch("", json!({"webhook_secrets": null}), OPERATOR).await.unwrap();
    assert_eq!(verifier().await, "client_secret first");
}
