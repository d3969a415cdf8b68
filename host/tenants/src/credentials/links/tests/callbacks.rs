//! The callback, which exchanges a provider's code for a grant.

use super::*;

/// The account and the API URL in a token response are kept, and that URL becomes the tenant's base URL.
#[tokio::test]
async fn link_connects_a_tenant_across_hosts() {
    let mut world = World::new().await;
    assert!(world.request("ada").await.contains("is not connected"));
    assert!(matches!(world.link_with("new", json!({"origin": "*"})).await, Err(TenantError::NotFound(_))));
    let request = json!({"return_url": format!("{RETURN_URL}?next=%2Fa"), "create_tenant": true});
    let link = world.link_with("new", request).await.unwrap();
    let opened = world.send(1, Request::get(link.replace("/prefix", "")).header("referer", RETURN_URL)).await;
    let attributes = "; Path=/; Max-Age=3600; HttpOnly; SameSite=Lax; Secure";
    assert!(header(&opened, "set-cookie").ends_with(attributes));
    assert_eq!((header(&opened, "cache-control"), header(&opened, "referrer-policy")), ("no-store", "no-referrer"));
    assert!(world.hosts[1].credentials.connection(&id("new")).is_err(), "a link alone is no connection");

    let tab = Tab::new(&opened, header(&opened, "location"));
    let done = world.callback(0, &tab, &[("code", &tokens("a1", "7").to_string()), ("org", "8")]).await;
    let result = "status=connected&tenant=new&app=crm&connection=default&connection_id=crm.1";
    assert_eq!(header(&done, "location"), format!("{RETURN_URL}?next=%2Fa&{result}"));
    assert_eq!(world.last_form()["redirect_uri"], format!("{PUBLIC_URL}/connect/crm/callback"));
    assert_eq!(world.request("new").await, "https://eu.crm.example/v3 Bearer a1");
    assert_eq!([world.owner("7").await, world.owner("8").await], ["new", ""]);
    // The link stays for a while, to repeat its result.
    world.fixture.clock.advance(CONSENT_TIMEOUT);
    world.hosts[1].credentials.remove_expired_links().await;
    assert!(world.hosts[1].resources.list(LINK_KIND).is_empty());
}

/// An OAuth2 callback works once, for the credential and tenant of its link, and only in the browser that opened the
/// link.
#[tokio::test]
async fn callback_needs_its_state_and_browser_and_exchanges_a_code_once() {
    let world = World::new().await;
    let (link, unopened) = (world.link("ada").await, world.link("ada").await);
    let (tab, other) = (world.open(&link).await, world.open(&world.link("bob").await).await);
    let (version, tokens) = (world.version().await, tokens("a1", "1"));
    let token = |link: &str| link.rsplit('/').next().unwrap().to_owned();
    let with_state = |state: String| Tab { state, ..tab.clone() };
    let at = |path: &str| Tab { redirect_uri: tab.redirect_uri.replace("/crm/", path), ..tab.clone() };
    for (forged, error) in [
        (Tab { cookie: String::new(), ..tab.clone() }, "wrong_browser"),
        (Tab { cookie: other.cookie.clone(), ..tab.clone() }, "wrong_browser"),
        (with_state(other.state.clone()), "wrong_browser"),
        (with_state(tab.state.replace("ada.", "bob.")), "invalid_state"),
        (with_state(String::new()), "invalid_state"),
        (with_state(token(&link)), "invalid_state"),
        (with_state(token(&unopened)), "invalid_state"),
        (at("/erp/"), "invalid_state"),
        (at("/ada.crm/"), "invalid_state"),
    ] {
        assert_eq!(world.consent(&forged, &tokens).await, error);
    }
    assert_eq!((world.version().await, world.provider.received.len()), (version, 0));

    let code = tokens.to_string();
    let parameters = [("code", code.as_str())];
    let (first, second) = tokio::join!(world.callback(0, &tab, &parameters), world.callback(1, &tab, &parameters));
    assert_eq!(outcome(&first), "connected");
    assert_eq!(header(&first, "location"), header(&second, "location"));
    assert_eq!(world.consent(&tab, &tokens).await, "connected", "a reload");
    assert_eq!(world.consent(&Tab { cookie: String::new(), ..tab.clone() }, &tokens).await, "wrong_browser");
    world.fixture.clock.advance(CONSENT_TIMEOUT);
    assert_eq!(world.consent(&tab, &tokens).await, "invalid_state");
    assert_eq!(world.consent(&other, &tokens).await, "invalid_state");
    assert_eq!(world.provider.received.len(), 1);
}

#[tokio::test]
async fn shared_credential_gets_a_grant_whose_token_never_expires() {
    let mut world = World::new().await;
    world.destination.access.allow_shared_credential = true;
    let tokens = json!({"access_token": "s1", "org": 1, "instance_url": "https://eu.crm.example"});
    assert_eq!(world.connect("", &tokens).await, "connected");
    world.fixture.clock.advance(48 * HOUR);
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer s1");
    assert_eq!((world.provider.received.len(), world.owner("1").await.as_str()), (1, ""));
}

#[tokio::test]
async fn two_tabs_finish_in_any_order() {
    let world = World::new().await;
    let (first, second) = (world.open(&world.link("ada").await).await, world.open(&world.link("ada").await).await);
    assert_ne!(first.cookie.split('=').next(), second.cookie.split('=').next());
    let cookie = format!("{}; {}", first.cookie, second.cookie);
    for (tab, token) in [(second, "a1"), (first, "a2")] {
        assert_eq!(world.consent(&Tab { cookie: cookie.clone(), ..tab }, &tokens(token, "1")).await, "connected");
        assert!(world.request("ada").await.ends_with(token));
    }
}
