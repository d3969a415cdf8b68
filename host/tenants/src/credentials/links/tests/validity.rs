//! When a link is valid: how often, for how long, from which origin and with which return URL.

use super::*;

/// A link can be opened once, within ten minutes, on any host. A prefetch does not open it. A request without a link's
/// secrets writes nothing.
#[tokio::test]
async fn link_is_opened_once_in_time_and_only_by_a_navigation() {
    let world = World::new().await;
    let (link, late) = (world.link("ada").await, world.link("ada").await);
    world.link("bob").await;
    let version = world.version().await;
    assert_eq!(world.send(0, Request::head(&link)).await.status(), 200);
    for (name, value) in [("sec-purpose", "prefetch;prerender"), ("x-moz", "prefetch"), ("sec-fetch-dest", "iframe")] {
        assert_eq!(outcome(&world.send(0, Request::get(&link).header(name, value)).await), "not_navigation");
    }
    let swaps = [("/ada.", "/bob."), ("/ada.", "/"), ("/ada.", "/ada.x"), ("/crm/", "/erp/"), ("/crm/", "/ada.crm/")];
    for (from, to) in swaps {
        assert_eq!(outcome(&world.send(0, Request::get(link.replace(from, to))).await), "invalid_link", "{to}");
    }
    assert_eq!(world.version().await, version);

    let (first, second) = tokio::join!(world.send(0, Request::get(&link)), world.send(1, Request::get(&link)));
    assert_eq!(outcome(&first) + &outcome(&second), "invalid_link");
    world.fixture.clock.advance(LINK_LIFETIME);
    assert_eq!(outcome(&world.send(0, Request::get(late)).await), "invalid_link");
    world.fixture.clock.advance(CONSENT_TIMEOUT);
    world.hosts[0].credentials.remove_expired_links().await;
    assert!(world.hosts[0].resources.list(LINK_KIND).is_empty());
}

#[tokio::test]
async fn origin_defaults_to_that_of_the_return_url() {
    let world = World::new().await;
    let return_url = format!("{RETURN_URL}?next=https://mail.example/");
    for (request, referer, expected) in [
        (json!({"return_url": return_url}), "https://mail.example/", "wrong_origin"),
        (json!({"return_url": return_url}), "", "wrong_origin"),
        (json!({"return_url": return_url}), "https://app.example/settings", ""),
        (json!({"return_url": return_url, "origin": "https://www.example"}), "https://app.example/", "wrong_origin"),
        (json!({"return_url": return_url, "origin": "https://www.example"}), "https://www.example/", ""),
        (json!({"return_url": return_url, "origin": "*"}), "", ""),
    ] {
        let link = world.link_with("ada", request.clone()).await.unwrap();
        let response = world.send(0, Request::get(link).header("referer", referer)).await;
        assert_eq!(outcome(&response), expected, "{request}, {referer}");
    }
    assert!(matches!(world.link_with("ada", json!({})).await, Err(TenantError::Invalid(_))));
}

/// Unless a link's origin is `*`, a browser that comes from elsewhere does not open it.
#[tokio::test]
async fn link_with_an_origin_cannot_be_passed_on() {
    let world = World::new().await;
    let link = world.link_with("ada", json!({"origin": "https://app.example"})).await.unwrap();
    assert_eq!(outcome(&world.send(0, Request::get(&link)).await), "wrong_origin");
    for referer in [
        "https://app.example.evil.example/",
        "https://app.example@evil.example/",
        "https://app.example:8443/",
        "http://app.example/",
        "https://evil.example/https://app.example/",
    ] {
        assert_eq!(outcome(&world.send(0, Request::get(&link).header("referer", referer)).await), "wrong_origin");
    }
    assert_eq!(world.send(0, Request::get(&link).header("referer", "https://app.example/a?b")).await.status(), 303);
}

#[tokio::test]
async fn new_links_displace_unopened_ones_first() {
    let world = World::new().await;
    let (tab, oldest) = (world.open(&world.link("ada").await).await, world.link("ada").await);
    for _ in 1..LINKS_MAX {
        world.link("ada").await;
    }
    assert_eq!(outcome(&world.send(0, Request::get(oldest)).await), "invalid_link");
    assert_eq!(world.consent(&tab, &tokens("a1", "1")).await, "connected");
}

#[tokio::test]
async fn link_does_not_outlive_its_tenant() {
    let world = World::new().await;
    let (resources, ada) = (&world.hosts[0].resources, "ada".parse::<TenantName>().unwrap());
    world.connect("ada", &tokens("a1", "1")).await;
    let (disabled, deleted) = (world.open(&world.link("bob").await).await, world.open(&world.link("ada").await).await);
    let unopened = world.link("ada").await;
    world.set_state("bob", TenantState::Disabled).await;
    assert_eq!(world.consent(&disabled, &tokens("b1", "2")).await, "tenant_unavailable");

    // This link has passed its callback's first step when the tenant is replaced.
    let tab = world.open(&world.link("ada").await).await;
    let id = super::identify("crm", &tab.state).unwrap();
    let visit = super::visits::Visit {
        id: id.clone(),
        segment: "crm".to_owned(),
        state: tab.state.clone(),
        cookies: vec![tab.cookie.clone()],
        method: http::Method::GET,
        query: BTreeMap::new(),
        body: Bytes::new(),
    };
    let (link, pending) = world.hosts[0].credentials.take_link(&visit).await.unwrap();
    resources.delete_tenant(&ada, crate::Author::Tenant).await.unwrap();
    assert_eq!(outcome(&world.send(0, Request::get(&unopened)).await), "tenant_unavailable");
    while world
        .fixture
        .store
        .retention()
        .erase(std::slice::from_ref(&ada), &world.fixture.env)
        .await
        .unwrap()
        .is_empty()
    {}
    world.set_state("ada", TenantState::Active).await;
    assert_eq!(world.consent(&deleted, &tokens("a2", "1")).await, "invalid_state");
    let query = BTreeMap::from([("code".to_owned(), tokens("a2", "1").to_string())]);
    let result = world.hosts[0].credentials.finish_link(&id, &link, &pending, &query).await;
    assert!(matches!(result, Err(LinkError::TenantUnavailable)));
    assert_eq!(world.owner("1").await, "");
}

/// The host redirects a browser only to a URL that an operator has set. A return URL must equal one that the app lists,
/// apart from its query.
#[tokio::test]
async fn return_url_must_be_listed() {
    let world = World::new().await;
    let version = world.version().await;
    for url in [
        "https://evil.example/done",
        "https://app.example.evil.example/done",
        "https://app.example@evil.example/done",
        "https://app.example\\@evil.example/done",
        "https://evil.example?https://app.example/done",
        "//app.example/done",
        "http://app.example/done",
        "https://app.example/done/../redirect",
        "https://app.example/done/%2e%2e/redirect",
        "https://app.example/done-not",
        "https://app.example/done#a",
        "https://app.example/done?a#b",
        "https://app.example/done?a\r\nset-cookie:b",
        "https://app.example/done?st%61tus=connected",
    ] {
        let result = world.link_with("new", json!({"return_url": url, "create_tenant": true})).await;
        assert!(matches!(result, Err(TenantError::Invalid(_))), "{url}");
    }
    assert_eq!(world.version().await, version);
}

#[tokio::test]
async fn rewind_ends_the_links_from_before_it() {
    let world = World::new().await;
    let issued = world.link("ada").await;
    let opened = world.open(&world.link("ada").await).await;
    world.fixture.store.rewinds().record_copy("elsewhere".to_owned()).await.unwrap();
    world.hosts[0].resources.sync().await.unwrap();
    assert_eq!(world.consent(&opened, &tokens("old", "org")).await, "invalid_state");
    assert_eq!(world.connect("ada", &tokens("new", "org")).await, "connected");
    assert_eq!(outcome(&world.send(0, Request::get(issued)).await), "invalid_link");
}
