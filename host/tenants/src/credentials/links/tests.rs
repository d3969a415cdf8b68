//! Two hosts on one store, a browser, and a provider whose token response is the code that it is sent.

use std::sync::Arc;

mod accounts;
mod changes;
mod phases;
mod several;

use bytes::Bytes;
use forebay_api::{Connection, ConnectionStatus, Credential};
use forebay_core::http::Verdict;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::Destination;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::outbound::Client;
use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_platform::secrets::{ENCRYPTION_KEY_FILE, Secrets};
use forebay_store::testing::Fixture;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;
use crate::{Author, Change, Tenants, Traffic};

const PUBLIC_URL: &str = "https://hooks.example/prefix";
const RETURN_URL: &str = "https://app.example/done";
const OPERATOR: Author = Author::Operator { force: false };
const HOUR: Duration = Duration::from_secs(3_600);

struct World {
    fixture: Fixture,
    hosts: [Tenants; 2],
    provider: Sink,
    /// The response to a refresh.
    refresh: Arc<Mutex<Value>>,
    destination: Destination,
}

/// A browser that has opened a link.
#[derive(Clone)]
struct Tab {
    redirect_uri: String,
    state: String,
    cookie: String,
}

/// An empty tenant stands for the shared credential.
fn id(tenant: &str) -> CredentialId {
    CredentialId::new(tenant.parse().ok(), "crm".parse().unwrap())
}

fn tokens(name: &str, account: &str) -> Value {
    json!({
        "access_token": name, "refresh_token": format!("refresh-{name}"), "expires_in": 3_600,
        "org": account, "instance_url": "https://eu.crm.example",
    })
}

fn parameters(query: &[u8]) -> BTreeMap<String, String> {
    form_urlencoded::parse(query).into_owned().collect()
}

fn query(url: &str) -> BTreeMap<String, String> {
    parameters(url.split_once('?').unwrap().1.as_bytes())
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    response.headers().get(name).map_or("", |value| value.to_str().unwrap())
}

/// Returns the error code or the status that the page or the return URL reports.
fn outcome(response: &Response<Bytes>) -> String {
    if !header(response, "location").starts_with(RETURN_URL) {
        return header(response, "forebay-error").to_owned();
    }
    let query = query(header(response, "location"));
    query.get("error").unwrap_or(&query["status"]).clone()
}

impl Tab {
    fn new(response: &Response<Bytes>, authorize_url: &str) -> Self {
        let (query, cookie) = (query(authorize_url), header(response, "set-cookie").split(';').next().unwrap());
        Self { redirect_uri: query["redirect_uri"].clone(), state: query["state"].clone(), cookie: cookie.to_owned() }
    }
}

impl World {
    async fn new() -> Self {
        let fixture = Fixture::new().await;
        let hosts = std::array::from_fn(|_| {
            let secrets = Secrets::open(fixture.directory.path(), fixture.env.clone()).unwrap();
            let clients = Client::allowing(&["127.0.0.0/8"]).into();
            Tenants::new(fixture.store.clone(), TenantDirectory::new([]), secrets, clients, fixture.env.clone())
        });
        let refresh = Arc::new(Mutex::new(Value::Null));
        let next = Arc::clone(&refresh);
        let provider = Sink::start(move |request| {
            let body = parameters(&request.body).remove("code").unwrap_or_else(|| next.lock().to_string());
            SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
        })
        .await;
        let mut destination = Destination::new("crm".parse().unwrap(), "https://crm.example/v3".parse().unwrap());
        destination.access.credential = Some(id("").name);
        let world = Self { fixture, hosts, provider, refresh, destination };
        world.put("", world.app(), OPERATOR).await.unwrap();
        for tenant in ["ada", "bob"] {
            world.set_state(tenant, TenantState::Active).await;
        }
        world
    }

    fn app(&self) -> Value {
        json!({
            "type": "oauth2", "client_id": "app", "client_secret": "first", "client_auth": "body",
            "authorize_url": "https://id.crm.example/authorize",
            "token_url": format!("http://{}/token", self.provider.address),
            "return_urls": [RETURN_URL], "account": "{/org}", "api_url": "{/instance_url}",
            "api_hosts": ["*.crm.example", "169.254.169.254"],
        })
    }

    async fn set_state(&self, tenant: &str, state: TenantState) {
        let update = TenantUpdate { create: true, state: Some(state), ..TenantUpdate::default() };
        self.hosts[0].resources.update_tenant(&tenant.parse().unwrap(), &update).await.unwrap();
    }

    async fn put(&self, tenant: &str, spec: Value, author: Author) -> Result<(), TenantError> {
        let spec = serde_json::from_value(spec).unwrap();
        self.hosts[0].credentials.submit(&id(tenant), Change::Replace(&spec), author).await
    }

    async fn patch(&self, tenant: &str, patch: Value, author: Author) -> Result<(), TenantError> {
        self.hosts[0].credentials.submit(&id(tenant), Change::Patch(patch.as_object().unwrap()), author).await
    }

    async fn link_with(&self, tenant: &str, request: Value) -> Result<String, TenantError> {
        let request = serde_json::from_value(request).unwrap();
        Ok(self.hosts[0].credentials.create_link(&id(tenant), &request, PUBLIC_URL).await?.url)
    }

    async fn link(&self, tenant: &str) -> String {
        self.link_with(tenant, json!({"return_url": RETURN_URL, "origin": "*"})).await.unwrap()
    }

    async fn send(&self, host: usize, request: http::request::Builder) -> Response<Bytes> {
        let (parts, ()) = request.body(()).unwrap().into_parts();
        self.hosts[host].credentials.serve_link(LinkPage::parse(&parts).unwrap()).await
    }

    async fn open(&self, link: &str) -> Tab {
        let response = self.send(1, Request::get(link)).await;
        assert_eq!(response.status(), 303, "{}", outcome(&response));
        Tab::new(&response, header(&response, "location"))
    }

    async fn callback(&self, host: usize, tab: &Tab, parameters: &[(&str, &str)]) -> Response<Bytes> {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
        let url = format!("{}?state={}&{query}", tab.redirect_uri, tab.state);
        self.send(host, Request::get(url).header("cookie", format!("other=é; {}", tab.cookie).into_bytes())).await
    }

    async fn consent(&self, tab: &Tab, tokens: &Value) -> String {
        outcome(&self.callback(0, tab, &[("code", &tokens.to_string())]).await)
    }

    async fn connect(&self, tenant: &str, tokens: &Value) -> String {
        self.consent(&self.open(&self.link(tenant).await).await, tokens).await
    }

    /// Returns the base URL and the token of a request, or the reason for its hold. Waits for any refresh first.
    async fn request(&self, tenant: &str) -> String {
        let (host, tenant) = (&self.hosts[1], tenant.parse().unwrap());
        host.resources.sync().await.unwrap();
        drop(host.try_access(None, &tenant, ConnectionNumber::FIRST, &self.destination, Traffic::Messages));
        host.credentials.drain().await;
        let access = match host.try_access(None, &tenant, ConnectionNumber::FIRST, &self.destination, Traffic::Messages)
        {
            Ok(access) => access,
            Err(hold) => return hold.reason.to_string(),
        };
        let (mut headers, url) = (HeaderMap::new(), access.base_url(self.destination.http().unwrap()));
        access.authenticate(&mut headers);
        assert_eq!(host.base_url(&tenant, ConnectionNumber::FIRST, &self.destination).as_ref(), Some(url));
        format!("{url} {}", headers["authorization"].to_str().unwrap())
    }

    async fn status(&self, tenant: &str) -> Credential {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.status(&id(tenant)).unwrap()
    }

    async fn connection(&self, tenant: &str) -> Connection {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1].credentials.connection(&id(tenant)).unwrap()
    }

    async fn owner(&self, account: &str) -> String {
        self.hosts[1].resources.sync().await.unwrap();
        self.hosts[1]
            .credentials
            .account_owner(&id("").name, account)
            .map(|(name, _)| name.to_string())
            .unwrap_or_default()
    }

    /// Returns a number that every write to a resource increases.
    async fn version(&self) -> u64 {
        self.fixture.store.resources().since(0).await.unwrap().version
    }

    /// Returns the form of the latest token request.
    fn last_form(&mut self) -> BTreeMap<String, String> {
        parameters(&std::iter::from_fn(|| self.provider.received.try_recv().ok()).last().unwrap().body)
    }
}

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

/// A failed or refused callback leaves the credential as it was.
#[tokio::test]
async fn failed_reconnection_leaves_the_old_grant() {
    let world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    let with = |key: &str, value: Value| {
        let mut tokens = tokens("a-long-access-token", "1");
        tokens[key] = value;
        tokens
    };
    let mut cases = vec![
        (json!({"error": "invalid_grant"}), "token_request_failed"),
        (with("org", json!("2")), "account_mismatch"),
        (with("org", Value::Null), "invalid_account"),
        (with("org", json!("1\n")), "invalid_account"),
        (with("org", json!("a-long-access-token")), "invalid_account"),
    ];
    for url in [
        "https://evil.example",
        "https://evilcrm.example",
        "https://eu.crm.example.evil.example",
        "https://eu.crm.example@evil.example",
        "https://evil.example\\.crm.example",
        "https://evil.example#.crm.example",
        "https://eu.crm.example/a/../b",
        "https://eu.crm.example/?a=b",
        "http://169.254.169.254",
        "eu.crm.example",
        "",
    ] {
        cases.push((with("instance_url", json!(url)), "invalid_api_url"));
    }
    let before = world.connection("ada").await;
    for (response, error) in cases {
        assert_eq!(world.connect("ada", &response).await, error, "{response}");
    }
    world.patch("", json!({"issuer": "https://id.crm.example"}), OPERATOR).await.unwrap();
    let (exchanges, issuer) = (world.provider.received.len(), ("iss", "https://id.crm.example"));
    for (parameters, error) in [
        (&[issuer, ("error", "access_denied"), ("code", "c")][..], "access_denied"),
        (&[issuer, ("error", "<script>")], "provider_error"),
        (&[issuer], "provider_error"),
        (&[("iss", "https://evil.example"), ("code", "c")], "wrong_issuer"),
        (&[("code", "c")], "wrong_issuer"),
    ] {
        let tab = world.open(&world.link("ada").await).await;
        assert_eq!(outcome(&world.callback(0, &tab, parameters).await), error);
    }
    assert_eq!((world.connection("ada").await, world.provider.received.len()), (before, exchanges));
    assert_eq!(world.request("ada").await, "https://eu.crm.example/v3 Bearer a1");
}

#[tokio::test]
async fn reconnecting_ends_a_revocation_and_keeps_a_working_refresh_token() {
    let mut world = World::new().await;
    world.connect("ada", &tokens("a1", "1")).await;
    *world.refresh.lock() = json!({"error": "invalid_grant"});
    world.fixture.clock.advance(HOUR);
    assert!(world.request("ada").await.contains("is rejected"));
    assert_eq!(world.connect("ada", &tokens("a2", "1")).await, "connected");
    assert!(world.request("ada").await.ends_with("a2"));
    assert_eq!(world.connection("ada").await.status, ConnectionStatus::Ready);

    let mut again = tokens("a3", "1");
    again["refresh_token"].take();
    world.connect("ada", &again).await;
    world.fixture.clock.advance(HOUR);
    world.request("ada").await;
    assert_eq!(world.last_form()["refresh_token"], "refresh-a2");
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

/// An OAuth2 token that cannot be refreshed also needs authorization once a host has seen it rejected several times
/// with no success in between. That lasts until a request succeeds or the grant is replaced. Its requests are not
/// postponed meanwhile.
#[tokio::test]
async fn rejected_token_that_cannot_be_refreshed_is_reported_but_still_sent() {
    use ConnectionStatus::{Ready, Rejected};
    const REJECTED: Verdict = Verdict::Unauthorized(None);
    let world = World::new().await;
    let permanent = |token: &str| json!({"access_token": token, "org": "1", "instance_url": "https://eu.crm.example"});
    world.connect("ada", &permanent("a1")).await;
    world.connect("bob", &tokens("b1", "2")).await;
    let host = &world.hosts[0];
    let access = |tenant: &str| {
        host.try_access(None, &tenant.parse().unwrap(), ConnectionNumber::FIRST, &world.destination, Traffic::Reads)
            .unwrap()
    };
    let state_after = async |tenant: &str, verdicts: &[Verdict]| {
        verdicts.iter().for_each(|verdict| assert!(!access(tenant).report(*verdict)));
        host.credentials.drain().await;
        world.connection(tenant).await.status
    };
    let version = world.version().await;
    assert_eq!(state_after("ada", &[REJECTED, REJECTED, Verdict::Success, REJECTED, REJECTED]).await, Ready);
    assert_eq!(state_after("bob", &[REJECTED; 3]).await, Ready, "a refresh decides about this grant");
    assert_eq!(world.version().await, version);
    assert_eq!(state_after("ada", &[Verdict::Transient(None), REJECTED]).await, Rejected);
    assert_eq!(state_after("ada", &[REJECTED; 5]).await, Rejected);
    assert_eq!(world.version().await, version + 1);
    assert!(world.connection("ada").await.error.unwrap().contains("connect again"));
    assert!(world.request("ada").await.ends_with("Bearer a1"));
    assert_eq!(state_after("ada", &[Verdict::Success]).await, Ready);

    let late = access("ada");
    assert_eq!(state_after("ada", &[REJECTED; 3]).await, Rejected);
    world.connect("ada", &permanent("a2")).await;
    late.report(REJECTED);
    assert_eq!((state_after("ada", &[]).await, world.connection("ada").await.error), (Ready, None));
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
