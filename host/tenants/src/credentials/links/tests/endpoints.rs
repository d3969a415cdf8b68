//! How token responses and variables select the URLs of a customer's provider.

use super::*;

/// An API URL that is outside the allowed hosts is never used. The host reports it, and keeps the new tokens and the
/// old URL.
#[tokio::test]
async fn refresh_moves_the_api_url_only_within_the_allowed_hosts() {
    let mut world = World::new().await;
    world.connect("ada", &tokens("a0", "1")).await;
    for (index, (url, expected, is_refused)) in [
        (json!("https://us.crm.example/org/1"), "https://us.crm.example/org/1", false),
        (json!("https://evil.example"), "https://us.crm.example/org/1", true),
        (json!("http://169.254.169.254"), "https://us.crm.example/org/1", true),
        (Value::Null, "https://us.crm.example/org/1", false),
        (json!("https://ap.crm.example/"), "https://ap.crm.example/v3", false),
    ]
    .into_iter()
    .enumerate()
    {
        let mut response = tokens(&format!("a{}", index + 1), "1");
        response["instance_url"] = url;
        *world.refresh.lock() = response;
        world.fixture.clock.advance(HOUR);
        assert_eq!(world.request("ada").await, format!("{expected} Bearer a{}", index + 1));
        assert_eq!(world.last_form()["refresh_token"], format!("refresh-a{index}"));
        let connection = world.connection("ada").await;
        assert_eq!((connection.status, connection.error.is_some()), (ConnectionStatus::Ready, is_refused));
    }
}

#[tokio::test]
async fn api_url_follows_changes_of_the_client() {
    let world = World::new().await;
    world.put("bob", world.app(), OPERATOR).await.unwrap();
    *world.refresh.lock() = tokens("t2", "1");
    for (tenant, client) in [("ada", ""), ("bob", "bob")] {
        world.connect(tenant, &tokens("t1", "1")).await;
        world.patch(client, json!({"api_hosts": ["us.crm.example"]}), OPERATOR).await.unwrap();
        assert!(world.request(tenant).await.contains("not among the `api_hosts`"));
        world.patch(client, json!({"api_url": "https://crm.example/v4"}), OPERATOR).await.unwrap();
        assert!(world.request(tenant).await.starts_with("https://crm.example/v4 "));
        world.patch(client, json!({"api_url": null, "api_hosts": null}), OPERATOR).await.unwrap();
        assert!(world.request(tenant).await.starts_with("https://crm.example/v3 "));
    }
}

#[tokio::test]
async fn client_credentials_reveal_the_api_url() {
    let world = World::new().await;
    let mut own = world.app();
    (own["authorize_url"], own["return_urls"], own["api_hosts"]) = (Value::Null, json!([]), json!(["us.crm.example"]));
    *world.refresh.lock() = tokens("a1", "1");
    world.put("ada", own, OPERATOR).await.unwrap();
    assert!(world.request("ada").await.contains("not among the `api_hosts`"));
    world.patch("ada", json!({"api_hosts": ["*.crm.example"]}), OPERATOR).await.unwrap();
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer a1");

    world.patch("", json!({"token_url": "https://localhost/token"}), OPERATOR).await.unwrap();
    let import = json!({"type": "connection", "access_token": "t", "account": "1", "api_url": "http://eu.crm.example"});
    assert!(world.put("bob", import, OPERATOR).await.unwrap_err().to_string().contains("HTTPS"));
    let api_url = "https://eu.crm.example:8443";
    let import = json!({"type": "connection", "access_token": "t", "account": "1", "api_url": api_url});
    assert!(world.put("bob", import, OPERATOR).await.unwrap_err().to_string().contains("port 443"));
}

#[tokio::test]
async fn variables_select_the_customers_endpoints() {
    let mut world = World::new().await;
    for (key, value) in [
        ("token_url", "https://{shop}/token"),
        ("token_url", "https://id.crm.example/{/org}"),
        ("refresh_url", "https://crm.{shop}/token"),
        ("api_url", "https://{shop}.example"),
        ("account", "{shop}"),
        ("account", "constant"),
    ] {
        assert!(
            matches!(world.patch("", json!({key: value}), OPERATOR).await, Err(TenantError::Invalid(_))),
            "{value}"
        );
    }
    let patch = json!({
        "authorize_url": "https://{shop}.crm.example/authorize",
        "token_url": format!("http://{}/{{shop}}/token", world.provider.address),
        "account": "{shop}.crm.example", "api_url": "https://{shop}.crm.example", "api_hosts": null,
    });
    world.patch("", patch, OPERATOR).await.unwrap();
    for variables in [json!({}), json!({"shop": "evil.example/"}), json!({"shop": "a", "other": "b"})] {
        assert!(matches!(
            world.link_with("ada", json!({"origin": "*", "variables": variables})).await,
            Err(TenantError::Invalid(_))
        ));
    }
    let link = world.link_with("ada", json!({"origin": "*", "variables": {"shop": "Acme"}})).await.unwrap();
    let opened = world.send(0, Request::get(link)).await;
    assert!(header(&opened, "location").starts_with("https://acme.crm.example/authorize?"));
    world.consent(&Tab::new(&opened, header(&opened, "location")), &tokens("a1", "1")).await;
    *world.refresh.lock() = tokens("a2", "1");
    world.fixture.clock.advance(HOUR);
    assert_eq!(world.request("ada").await, "https://acme.crm.example/v3 Bearer a2");
    for _ in 0..2 {
        assert_eq!(world.provider.next().await.request_line, "POST /acme/token HTTP/1.1");
    }
    assert_eq!(world.owner("acme.crm.example").await, "ada");
}
