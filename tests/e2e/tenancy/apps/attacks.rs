//! Attacks on links and accounts, over plain HTTP. Each must fail with a clear error and change nothing.
//!
//! The provider accepts any code any number of times, so only the host can stop an attack. Expiry needs a manual clock,
//! and is covered by the unit tests of `forebay-tenants`.

use anyhow::{Context, ensure};
use forebay_platform::outbound::testing::{DeniedListener, Sink, SinkRequest, SinkResponse};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::{Connection, HttpResponse, get};
use forebay_testkit::providers::Provider;
use http::{Method, Request};
use serde_json::{Value, json};
use url::{Url, form_urlencoded};

use super::{ADMIN_TOKEN, Host};
use crate::support::user_agent::{Page, UserAgent};

const ORIGIN: &str = "https://app.example";
const RETURN_URL: &str = "https://app.example/done";
const CLIENT_SECRET: &str = "the-secret-of-the-app";
const ROUTES: &str = "
[[routes]]\npath = 'all'\nverify = 'github'\napp = 'crm'\naccount = { pointer = '/account' }
[[routes]]\npath = 'shops'\nverify = 'shopify'\napp = 'crm'
[[routes]]\npath = 'posts'\nverify = 'x'\napp = 'chat'";

/// Issues a token for any code. The code is a JSON object, whose members are added to the response.
fn token_response(request: &SinkRequest) -> SinkResponse {
    let code = form_urlencoded::parse(&request.body).find(|(name, _)| name == "code");
    let mut body: Value = code.and_then(|(_, code)| serde_json::from_str(&code).ok()).unwrap_or_default();
    body["access_token"] = "an-access-token".into();
    let body = body.to_string();
    let head = format!("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}", body.len());
    SinkResponse::Raw(format!("{head}\r\n\r\n{body}"))
}

fn code(account: impl Into<Value>) -> Value {
    json!({"account": account.into(), "instance_url": "https://eu.crm.example"})
}

/// An authorization whose user is at the provider's consent page.
#[derive(Clone)]
struct Consent {
    user: UserAgent,
    redirect_uri: String,
    state: String,
}

impl Consent {
    /// Opens a link, without following its redirect.
    async fn begin(link: &str) -> anyhow::Result<Self> {
        let mut user = UserAgent::coming_from(ORIGIN);
        let page = user.get(link).await?;
        let parameter = |name| page.redirect_parameter(name).with_context(|| format!("no {name}: {page:?}"));
        Ok(Self { redirect_uri: parameter("redirect_uri")?, state: parameter("state")?, user })
    }

    /// Comes back from the provider. The cookies are kept as they were, so this can be replayed.
    async fn finish(&self, code: &Value) -> anyhow::Result<Page> {
        self.finish_with(&[("code", &code.to_string())]).await
    }

    async fn finish_with(&self, query: &[(&str, &str)]) -> anyhow::Result<Page> {
        let mut url = Url::parse_with_params(&self.redirect_uri, query)?;
        url.query_pairs_mut().append_pair("state", &self.state);
        self.user.clone().get(url.as_str()).await
    }
}

/// Returns `connected` or the error code, from a redirect to the application or from the host's own page.
fn outcome(page: &Page) -> String {
    if let Some(location) = page.location() {
        assert!(location.as_str().starts_with(&format!("{RETURN_URL}?")), "{page:?}");
        return page.redirect_parameter("error").or(page.redirect_parameter("status")).unwrap();
    }
    let code = page.headers.get("forebay-error").unwrap_or_else(|| panic!("{page:?}")).to_str().unwrap();
    assert!(page.status.is_client_error() && page.text.contains(code), "{page:?}");
    code.to_owned()
}

/// A host with the apps `crm` and `chat`. The tenant `victim` has connected the account 42, and `mallory` none.
struct Scene {
    host: Host,
    provider: Sink,
    /// The application's token, which has the role `connect`.
    token: String,
}

impl Scene {
    async fn start() -> anyhow::Result<Self> {
        Self::on(Host::start_with_route(ROUTES).await?).await
    }

    async fn on(host: Host) -> anyhow::Result<Self> {
        let provider = Sink::start(token_response).await;
        let token = host.cli("token create application --role connect", "").await?;
        let scene = Self { host, provider, token };
        for name in ["crm", "chat"] {
            let mut app = scene.client();
            app["return_urls"] = json!([RETURN_URL]);
            app["api_url"] = "{/instance_url}".into();
            // The address guard applies even to hosts that an operator has listed.
            app["api_hosts"] = json!(["*.crm.example", "0.0.0.0", "[::ffff:0.0.0.0]"]);
            scene.host.call(&format!("PUT credentials/{name}?shared=true"), app).await?;
        }
        scene.link("crm", "mallory").await?;
        ensure!(outcome(&scene.consent("crm", "victim").await?.finish(&code("42")).await?) == "connected");
        Ok(scene)
    }

    fn client(&self) -> Value {
        json!({
            "type": "oauth2", "client_id": "app", "client_secret": CLIENT_SECRET, "account": "{/account}",
            "authorize_url": "https://crm.example/authorize", "token_url": format!("http://{}/", self.provider.address),
        })
    }

    async fn link(&self, app: &str, tenant: &str) -> anyhow::Result<String> {
        let request = json!({"origin": ORIGIN, "return_url": RETURN_URL, "create_tenant": true});
        let line = format!("POST connections/{app}/links?tenant={tenant}");
        let (_, link) = self.host.call_as(&self.token, &line, request).await?;
        Ok(link["url"].as_str().with_context(|| link.to_string())?.to_owned())
    }

    async fn consent(&self, app: &str, tenant: &str) -> anyhow::Result<Consent> {
        Consent::begin(&self.link(app, tenant).await?).await
    }

    /// Returns all credentials and connections. Each has the time at which it was last written.
    async fn credentials(&self) -> anyhow::Result<Value> {
        Ok(json!([self.host.get("credentials").await?, self.host.get("connections").await?]))
    }

    fn token_requests(&self) -> usize {
        self.provider.received.len()
    }

    /// Sends an event for the account 42, and returns the response's status.
    async fn deliver(&self, path: &str, secret: &str) -> anyhow::Result<u16> {
        let (webhook, intake) = (
            Webhook::signed(secret.as_bytes(), "1", "ping", r#"{"account":42}"#),
            self.host.harness.deployment.host.intake,
        );
        let request = webhook.request(&intake.to_string(), path)?;
        Ok(Connection::open(intake).await?.send(request).await?.status.as_u16())
    }

    /// Sends a webhook that the app has signed as GitHub does.
    async fn post(&self, path: &str, id: &str, body: String) -> anyhow::Result<HttpResponse> {
        let request = Webhook::signed(CLIENT_SECRET.as_bytes(), id, "ping", body).request("localhost", path)?;
        Connection::open(self.host.harness.deployment.host.intake).await?.send(request).await
    }

    /// Sends a webhook in the name of `shop`, with a signature that covers only the body. Returns the counts.
    async fn post_as_shop(&self, shop: &str, id: &str, body: &'static str) -> anyhow::Result<Value> {
        let mut request = Request::post("/in/shops").header("host", "localhost");
        request = request.header("x-shopify-shop-domain", shop).header("x-shopify-webhook-id", id);
        for (name, value) in Provider::Shopify.signature(CLIENT_SECRET, id, 0, body.as_bytes()) {
            request = request.header(name, value);
        }
        Connection::open(self.host.harness.deployment.host.intake).await?.send(request.body(body.into())?).await?.json()
    }

    /// Asserts that a request to the API fails with this status, and with a message that has this text.
    async fn assert_refused(&self, token: &str, line: &str, body: Value, expected: (u16, &str)) -> anyhow::Result<()> {
        let (status, response) = self.host.call_as(token, line, body.clone()).await?;
        ensure!(
            status == expected.0 && response.to_string().contains(expected.1),
            "{line} {body}: {status} {response}"
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_browser_nor_token_can_be_sent_elsewhere() -> anyhow::Result<()> {
    let scene = Scene::start().await?;
    let before = scene.credentials().await?;
    for return_url in [
        "https://evil.example/done",
        "//evil.example/done",
        "https://app.example.evil.example/done",
        "https://app.example@evil.example/done",
        "https://evil.example\\@app.example/done",
        "https://evil.example/?https://app.example/done",
        "https://app.example:8443/done",
        "http://app.example/done",
        "https://app.example/done/../redirect",
        "https://app.example/done.evil",
        "https://app.example/done?a=b\r\nlocation: https://evil.example",
        "https://app.example/done?status=connected",
        "javascript:alert(1)//https://app.example/done",
    ] {
        let (line, request) =
            ("POST connections/crm/links?tenant=new", json!({"return_url": return_url, "create_tenant": true}));
        scene.assert_refused(&scene.token, line, request, (422, "`return_url`")).await?;
    }
    assert_eq!(scene.host.call_as(ADMIN_TOKEN, "GET tenants/new", Value::Null).await?.0, 404);

    // Neither the link's query nor the callback's has a say.
    let evil = "return_url=https://evil.example&redirect_uri=https://evil.example";
    let consent = Consent::begin(&format!("{}?{evil}", scene.link("crm", "mallory").await?)).await?;
    assert_eq!(consent.redirect_uri, format!("{}/connect/crm/callback", scene.host.public_url));
    let page =
        consent.finish_with(&[("error", "<b>&status=connected"), ("return_url", "https://evil.example")]).await?;
    let expected = format!("{RETURN_URL}?status=failed&error=provider_error&tenant=mallory&app=crm&connection=default");
    assert_eq!(page.location().context("no redirect")?.as_str(), expected);

    let denied = DeniedListener::bind();
    let port = denied.address.port();
    for instance_url in [
        "https://evil.example",
        "https://crm.example.evil.example",
        "https://evilcrm.example",
        "https://eu.crm.example@evil.example",
        "https://evil.example/.crm.example",
        "https://evil.example#.crm.example",
        "https://evil.example\\.crm.example",
        &format!("http://0.0.0.0:{port}/latest"),
        &format!("http://0.0.0.0:{port}"),
        &format!("http://0x0:{port}"),
        &format!("http://[::ffff:0.0.0.0]:{port}"),
        &format!("http://{}", scene.host.harness.deployment.host.admin),
        "file:///etc/passwd",
        "",
    ] {
        // The victim reconnects, and keeps the grant and the URL that it has.
        for (tenant, account) in [("mallory", "7"), ("victim", "42")] {
            let code = json!({"account": account, "instance_url": instance_url});
            let page = scene.consent("crm", tenant).await?.finish(&code).await?;
            assert_eq!(outcome(&page), "invalid_api_url", "{instance_url}");
        }
    }
    assert_eq!(denied.take_connections(), 0);
    assert_eq!(scene.credentials().await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_cannot_claim_anothers_account() -> anyhow::Result<()> {
    let mut harness = Host::prepare_with_route(ROUTES).await?;
    harness.allow_loopback_for_tenants();
    let scene = Scene::on(Host::start_prepared(harness).await?).await?;
    let (host, before) = (&scene.host, scene.credentials().await?);
    for account in [json!("42"), json!(42)] {
        assert_eq!(outcome(&scene.consent("crm", "mallory").await?.finish(&code(account)).await?), "account_taken");
    }
    assert_eq!(outcome(&scene.consent("crm", "victim").await?.finish(&code("7")).await?), "account_mismatch");
    let unnamed = code(Value::Null).to_string();
    let page = scene.consent("crm", "mallory").await?.finish_with(&[("code", &unnamed), ("account", "42")]).await?;
    assert_eq!(outcome(&page), "invalid_account");

    let admin = host.cli("token create own --role admin --tenant mallory", "").await?;
    let import = json!({"refresh_token": "any", "account": "42"});
    let variables = json!({"variables": {"account": "42"}});
    let attempts = [
        (&*admin, "PUT connections/crm?tenant=mallory", import.clone(), (403, "for all tenants")),
        (&scene.token, "PUT connections/crm?tenant=mallory", import.clone(), (403, "role")),
        (ADMIN_TOKEN, "PUT connections/crm?tenant=mallory", import, (409, "another")),
        (&admin, "POST connections/crm/links?tenant=mallory", variables, (422, "`variables`")),
        (&admin, "POST connections/crm/links?tenant=victim", json!({}), (403, "tenant")),
        (&admin, "DELETE connections/crm?tenant=victim", Value::Null, (403, "tenant")),
        (&admin, "PATCH credentials/crm?shared=true", json!({"account": "{/other}"}), (403, "tenant")),
        (&scene.token, "DELETE credentials/crm?shared=true", Value::Null, (403, "role")),
    ];
    for (token, line, body, expected) in attempts {
        scene.assert_refused(token, line, body, expected).await?;
    }
    assert_eq!(scene.credentials().await?, before);

    // Of two tenants that consent at the same time, one gets the account.
    let (one, two, same) = (scene.consent("crm", "one").await?, scene.consent("crm", "two").await?, code("8"));
    let (one, two) = tokio::try_join!(one.finish(&same), two.finish(&same))?;
    let mut outcomes = [outcome(&one), outcome(&two)];
    outcomes.sort();
    assert_eq!(outcomes, ["account_taken", "connected"]);

    // An account with that ID in another app is another account, and a connection's account cannot be edited.
    assert_eq!(outcome(&scene.consent("chat", "mallory").await?.finish(&code("42")).await?), "connected");
    let patch = json!({"account": "9"});
    scene.assert_refused(&admin, "PATCH credentials/chat?tenant=mallory", patch, (409, "no keys of its own")).await?;

    // A tenant's own credential of the app's name claims nothing.
    let mut own = scene.client();
    own["return_urls"] = json!([RETURN_URL]);
    own["client_secret"] = "the-secret-of-a-tenant".into();
    host.call("PUT credentials/crm?tenant=demo", own).await?;
    let (line, request) = ("POST credentials/crm/links?tenant=demo", json!({"return_url": RETURN_URL}));
    scene.assert_refused(&scene.token, line, request.clone(), (403, "role")).await?;
    let as_connection = "POST connections/crm/links?tenant=demo";
    scene.assert_refused(&scene.token, as_connection, request.clone(), (409, "not a connection")).await?;
    let link = host.call(line, request).await?;
    let consent = Consent::begin(link["url"].as_str().context("no link")?).await?;
    assert_eq!(outcome(&consent.finish(&code("42")).await?), "connected");
    host.cli("secret set crm --tenant demo", "the-secret-of-a-tenant").await?;
    assert_eq!(scene.deliver("/in/all", "the-secret-of-a-tenant").await?, 401);
    assert_eq!(scene.deliver("/in/demo/all", CLIENT_SECRET).await?, 404);
    assert_eq!(scene.deliver("/in/all", CLIENT_SECRET).await?, 202);
    let events = host.get("events").await?["items"].take();
    assert_eq!((&events[0]["tenant"], &events[1]), (&json!("victim"), &Value::Null));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_cannot_make_the_host_redirect_or_leak_the_secret() -> anyhow::Result<()> {
    let scene = Scene::start().await?;
    let admin = scene.host.cli("token create own --role admin --tenant mallory", "").await?;
    let line = "PUT credentials/own?tenant=mallory";
    let mut own = scene.client();
    scene.assert_refused(&admin, line, own.clone(), (422, "`token_url`")).await?;
    own["token_url"] = "https://localhost:9/token".into();
    own["authorize_url"] = "https://evil.example/sign-in".into();
    assert_eq!(scene.host.call_as(&admin, line, own).await?.0, 200);
    let (_, link) =
        scene.host.call_as(&admin, "POST credentials/own/links?tenant=mallory", json!({"origin": "*"})).await?;
    let page = UserAgent::default().get(link["url"].as_str().context("no URL")?).await?;
    assert!(page.location().is_none() && page.text.contains("Continue to https://evil.example"), "{page:?}");
    let patch = json!({"return_urls": ["https://evil.example/"]});
    scene.assert_refused(&admin, "PATCH credentials/own?tenant=mallory", patch, (403, "`return_urls`")).await?;

    // The client secret goes to the token URL, of which the customer chooses a part.
    let patch = json!({"token_url": "https://{shop}.crm.example/token"});
    scene.host.call("PATCH credentials/chat?shared=true", patch).await?;
    for shop in ["evil.example/", "evil.example#", "evil.example?", "a@evil", "a.b", "evil%2eexample", "a:1", ""] {
        let request = json!({"variables": {"shop": shop}});
        scene.assert_refused(&admin, "POST connections/chat/links?tenant=mallory", request, (422, "`shop`")).await?;
    }
    Ok(())
}

/// Over HTTPS, no other site can plant the cookie that identifies the browser that opened a link.
#[tokio::test(flavor = "multi_thread")]
async fn planted_cookie_does_not_connect_a_victim() -> anyhow::Result<()> {
    const PUBLIC_URL: &str = "https://hooks.example";
    let mut scene = Scene::start().await?;
    scene.host.harness.stop().await?;
    scene.host.harness.deployment.host.env.push(("FOREBAY_INTAKE_PUBLIC_URL", PUBLIC_URL.to_owned()));
    scene.host.harness.restart().await?;
    let behind_proxy = |url: &str| url.replace(PUBLIC_URL, &scene.host.public_url);

    // A sibling domain can set any cookie whose name does not begin with `__Host-`.
    let mut outcomes = Vec::new();
    for planted in ["{name}", "forebay-link-other", "\u{2003}__Host-{name}", "__Secure-{name}", "__Host-{name}"] {
        let mut consent = Consent::begin(&behind_proxy(&scene.link("crm", "mallory").await?)).await?;
        consent.redirect_uri = behind_proxy(&consent.redirect_uri);
        for cookies in consent.user.cookies.values_mut() {
            let (name, value) = cookies.pop_first().context("no cookie")?;
            cookies.insert(planted.replace("{name}", name.trim_start_matches("__Host-")), value);
        }
        outcomes.push(outcome(&consent.finish(&code("7")).await?));
    }
    assert_eq!(outcomes, ["wrong_browser", "wrong_browser", "wrong_browser", "wrong_browser", "connected"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn signature_counts_for_only_one_account() -> anyhow::Result<()> {
    let scene = Scene::start().await?;
    ensure!(outcome(&scene.consent("crm", "mallory").await?.finish(&code("7")).await?) == "connected");
    // Mallory's webhooks: of her connected shop, of one that is not connected, and on a route that signs the account.
    let bodies = [r#"{"id":1}"#, r#"{"id":2}"#, r#"{"account":7}"#];
    assert_eq!(scene.post_as_shop("7", "a", bodies[0]).await?["stored"], 1);
    assert_eq!(scene.post_as_shop("8", "b", bodies[1]).await?["parked"], 1);
    assert_eq!(scene.post("/in/all", "c", bodies[2].to_owned()).await?.json()?["stored"], 1);
    let mut stored = Vec::new();
    for (id, body) in ["d", "e", "f"].into_iter().zip(bodies) {
        stored.push(scene.post_as_shop("42", id, body).await?["stored"].take());
    }
    assert_eq!(stored, [0; 3]);
    assert_eq!(scene.host.get("parked/events?app=crm").await?["items"][0]["anomalies"], json!(["signature_reused"]));

    // The same shop may get the same body under another topic.
    assert_eq!(scene.post_as_shop("7", "g", bodies[0]).await?["stored"], 1);
    assert_eq!(scene.post_as_shop("42", "h", r#"{"id":3}"#).await?["stored"], 1);
    Ok(())
}

/// A secret that a handshake uses for signing, or receives in a URL, is used for nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn handshake_signs_neither_with_the_client_secret_nor_a_jwt() -> anyhow::Result<()> {
    const JWT: &str = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0";
    let scene = Scene::start().await?;
    let intake = scene.host.harness.deployment.host.intake;
    let challenge = async |token: &str| get(intake, &format!("/in/posts?crc_token={token}")).await;
    let mut statuses = vec![challenge(JWT).await?.status, challenge("an-access-token").await?.status];
    scene.host.call("PATCH credentials/chat?shared=true", json!({"webhook_secrets": ["only-for-webhooks"]})).await?;
    statuses.push(challenge(JWT).await?.status);
    assert_eq!(statuses, [503, 503, 400]);
    let signed = challenge("token").await?;
    assert!(signed.status == 200 && signed.headers.contains_key("content-security-policy"), "{signed:?}");
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn link_and_state_cannot_be_replayed_swapped_or_passed_on() -> anyhow::Result<()> {
        let mut scene = Scene::start().await?;
        let (before, code) = (scene.credentials().await?, code("7"));
        let link = scene.link("crm", "mallory").await?;

        // Mallory sends her link to somebody else, or changes whose link it is.
        for origin in ["https://mail.example", "https://app.example.evil.example", "http://app.example"] {
            assert_eq!(outcome(&UserAgent::coming_from(origin).get(&link).await?), "wrong_origin");
        }
        let mut user = UserAgent::coming_from(ORIGIN);
        assert_eq!(outcome(&UserAgent::default().get(&link).await?), "wrong_origin");
        for (from, to) in [("mallory.", "victim."), ("mallory.", ""), ("/crm/", "/chat/"), ("/crm/", "/mallory.crm/")] {
            assert_eq!(outcome(&user.get(&link.replace(from, to)).await?), "invalid_link", "{to}");
        }
        assert!(user.send(Method::HEAD, &link, &[]).await?.location().is_none());

        // None of that has used the link up. Opening it does, even across a crash.
        let own = Consent::begin(&link).await?;
        scene.host.harness.kill().await?;
        scene.host.harness.restart().await?;
        assert_eq!(outcome(&own.user.clone().get(&link).await?), "invalid_link");

        let (victims, second) = (scene.consent("crm", "victim").await?, scene.consent("crm", "mallory").await?);
        let mut renamed = victims.user.clone();
        for cookie in renamed.cookies.values_mut().flat_map(|cookies| cookies.values_mut()) {
            cookie.clone_from(
                own.user.cookies.values().flat_map(|cookies| cookies.values()).next().context("no cookie")?,
            );
        }
        let attacks = [
            (Consent { user: UserAgent::default(), ..own.clone() }, "wrong_browser"),
            (Consent { user: victims.user.clone(), ..own.clone() }, "wrong_browser"),
            (Consent { user: second.user, ..own.clone() }, "wrong_browser"),
            (Consent { user: own.user.clone(), ..victims.clone() }, "wrong_browser"),
            (Consent { user: renamed, ..victims.clone() }, "wrong_browser"),
            (Consent { state: own.state.replace("mallory.", "victim."), ..own.clone() }, "invalid_state"),
            (
                Consent { state: link.rsplit('/').next().context("no token")?.to_owned(), ..own.clone() },
                "invalid_state",
            ),
            (Consent { state: String::new(), ..own.clone() }, "invalid_state"),
            (Consent { redirect_uri: own.redirect_uri.replace("/crm/", "/chat/"), ..own.clone() }, "invalid_state"),
            (
                Consent { redirect_uri: own.redirect_uri.replace("/crm/", "/mallory.crm/"), ..own.clone() },
                "invalid_state",
            ),
        ];
        for (index, (attack, expected)) in attacks.iter().enumerate() {
            assert_eq!(outcome(&attack.finish(&code).await?), *expected, "attack {index}");
        }
        assert_eq!(outcome(&victims.finish_with(&[("error", "access_denied")]).await?), "access_denied");
        assert_eq!(outcome(&victims.finish(&code).await?), "invalid_state");
        assert_eq!((scene.credentials().await?, scene.token_requests()), (before, 1));

        // The genuine callback still works. Its code is exchanged once, and its result is repeated.
        let (first, second) = tokio::try_join!(own.finish(&code), own.finish(&code))?;
        assert_eq!([outcome(&first), outcome(&second)], ["connected", "connected"]);
        let connected = scene.credentials().await?;
        assert_eq!(outcome(&own.finish(&code).await?), "connected");
        assert_eq!((scene.credentials().await?, scene.token_requests()), (connected, 2));
        Ok(())
    }
}
