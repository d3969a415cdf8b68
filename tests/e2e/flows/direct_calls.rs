//! Direct calls: an application calls a tenant's API through the host, under the rules of steps.

use std::io::Write;

use base64::Engine;
use bytes::Bytes;
use forebay_testkit::needs;
use http::Request;
use http_body_util::Full;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const KEY: &str = "the-key-of-the-customer";

/// A host whose destination `crm` allows direct calls, and for which the tenants `acme` and `demo` have a key.
struct Host {
    env: TestEnv,
    /// An application's.
    token: String,
}

fn custom(status: u16, headers: &[(&'static str, &str)], body: impl Into<Bytes>) -> Reply {
    let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
    Reply::Custom { status: status.try_into().unwrap(), headers, body: body.into() }
}

/// Returns the status, and either the code of the host's error or the provider's body.
fn summary(response: &HttpResponse) -> String {
    let error = response.headers.get("forebay-error").map(|code| code.to_str().unwrap());
    assert_eq!(error.is_none(), response.headers.contains_key("forebay-relayed"), "{response:?}");
    if let Some(code) = error {
        assert_eq!(response.json().unwrap()["error"]["code"], code);
    }
    format!("{} {}", response.status.as_u16(), error.map_or(String::from_utf8_lossy(&response.body), Into::into))
}

async fn send(host: &Harness, request: http::request::Builder, body: Bytes) -> anyhow::Result<HttpResponse> {
    let address = host.admin().address;
    Connection::open(address).await?.send(request.header("host", address.to_string()).body(Full::new(body))?).await
}

impl Host {
    async fn start(settings: Value) -> anyhow::Result<Self> {
        let mut env = TestEnv::prepare("", "").await?;
        env.edit_manifest("\"sink\"", "'crm'")?;
        env.harness.allow_loopback_for_tenants();
        env.start_hosts().await?;
        env.api("PATCH", "tenants/acme", json!({})).await?;
        let token = env.forebay("token create app --role application,send,connect").await?.trim().to_owned();
        let host = Self { env, token };
        let url = format!("http://{}/crm", host.env.api.address);
        let crm = json!({"url": url, "credential": "crm", "direct_calls": true});
        host.env.api("PUT", "destinations/crm", crm).await?;
        host.configure(settings).await?;
        for tenant in ["acme", TENANT] {
            let key = json!({"type": "bearer", "token": KEY});
            host.env.api("PUT", &format!("credentials/crm?tenant={tenant}"), key).await?;
        }
        Ok(host)
    }

    async fn configure(&self, settings: Value) -> anyhow::Result<()> {
        self.env.api("PATCH", "destinations/crm", settings).await.map(drop)
    }

    /// Starts a request for `METHOD TENANT/DESTINATION/PATH`.
    fn request(&self, line: &str) -> http::request::Builder {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(format!("/direct/{path}"));
        request.header("authorization", format!("Bearer {}", self.token))
    }

    async fn send(&self, request: http::request::Builder, body: impl Into<Bytes>) -> anyhow::Result<HttpResponse> {
        send(&self.env.harness, request, body.into()).await
    }

    async fn call(&self, line: &str) -> anyhow::Result<String> {
        Ok(summary(&self.send(self.request(line), "").await?))
    }

    async fn await_call(&self, line: &str, expected: &str) -> anyhow::Result<()> {
        wait::until(expected, async || self.call(line).await, |summary| summary == expected).await.map(drop)
    }

    fn last(&self) -> ReceivedRequest {
        self.env.requests.lock().last().unwrap().clone()
    }

    fn count(&self, path: &str) -> usize {
        self.env.requests.lock().iter().filter(|request| request.path == path).count()
    }

    /// Makes the key of `acme` for the destination `chat` a connection to an app.
    async fn define_app(&self) -> anyhow::Result<()> {
        let api = self.env.api.address;
        let form = json!({
            "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
            "check": format!("http://{api}/me"), "account": "{/id}",
        });
        self.env.api("PUT", "credentials/chat?shared=true", form).await?;
        let chat = json!({"url": format!("http://{api}/chat"), "credential": "chat", "direct_calls": true});
        self.env.api("PUT", "destinations/chat", chat).await.map(drop)
    }

    async fn connect(&self, name: &str) -> anyhow::Result<()> {
        self.env.answer("/me", custom(200, &[], json!({"id": name}).to_string()));
        let fields = json!({"fields": {"key": format!("key-of-account-{name}")}});
        self.env.api("PUT", &format!("connections/chat?tenant=acme&connection={name}"), fields).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_pass_unparsed_and_each_side_has_its_own_framing() -> anyhow::Result<()> {
    let host = Host::start(json!({})).await?;
    let text = format!(r#"{{"id":  9007199254740993, "key": "{KEY}"}}"#);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(text.as_bytes())?;
    let headers = [("content-encoding", "gzip"), ("x-tag", "1"), ("x-tag", KEY)];
    host.env.answer("/crm/a", custom(201, &headers, gzip.finish()?));
    let upload = Bytes::from_iter((0..3_000_000_u32).map(|index| (index % 251) as u8));
    let mut request = host.request("POST acme/crm/a%2Fb/%E2%82%AC?x=1&x=%2B+&y[]=");
    for (name, value) in [
        ("content-type", "multipart/form-data; boundary=x"),
        ("content-encoding", "gzip"),
        ("transfer-encoding", "chunked"),
        ("x-tag", "a"),
        ("x-tag", "b"),
        ("connection", "x-hop"),
        ("x-hop", "1"),
        ("x-http-method-override", "PATCH"),
        ("cookie", "console=1"),
        ("x-original-url", "/admin"),
    ] {
        request = request.header(name, value);
    }
    let response = host.send(request, upload.clone()).await?;
    let mask = "*".repeat(KEY.len());
    assert_eq!(summary(&response), format!("201 {}", text.replace(KEY, &mask)));
    assert_eq!(Vec::from_iter(response.headers.get_all("x-tag")), ["1", mask.as_str()]);
    assert!(!response.headers.contains_key("content-encoding"));

    let sent = host.last();
    assert_eq!((&*sent.path, sent.query.as_deref()), ("/crm/a%2Fb/%E2%82%AC", Some("x=1&x=%2B+&y[]=")));
    assert!(sent.body == upload);
    assert_eq!(Vec::from_iter(sent.headers.get_all("x-tag")), ["a", "b"]);
    assert_eq!(sent.headers["content-length"], "3000000");
    assert_eq!(sent.headers["content-type"], "multipart/form-data; boundary=x");
    assert_eq!(sent.headers["content-encoding"], "gzip");
    assert_eq!(sent.headers["x-http-method-override"], "PATCH");
    for name in ["transfer-encoding", "x-hop", "cookie", "x-original-url"] {
        assert!(!sent.headers.contains_key(name), "{name}");
    }

    host.env.answer("/crm/long", custom(200, &[], format!("{KEY} ").repeat(50_000)));
    assert!(host.call("GET acme/crm/long").await? == format!("200 {}", format!("{mask} ").repeat(50_000)));
    let head = host.send(host.request("HEAD acme/crm/long"), "").await?;
    assert_eq!(head.headers["content-length"], (50_000 * (KEY.len() + 1)).to_string().as_str());
    assert_eq!(host.env.api("GET", "runs", Value::Null).await?["items"], json!([]));
    assert_eq!(host.env.api("GET", "messages", Value::Null).await?["items"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_taken_in_each_scheme_and_never_reaches_the_provider() -> anyhow::Result<()> {
    let host = Host::start(json!({})).await?;
    let token = &host.token;
    let basic = |pair: String| format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair));
    for (path, authorization) in [
        ("/direct/acme/crm/ok", format!("token {token}")),
        ("/direct/acme/crm/ok", basic(format!("{token}:"))),
        ("/direct/acme/crm/ok", basic(format!("{token}:X"))),
        ("/direct/acme/crm/ok", basic(format!("user:{token}"))),
        ("/ok", format!("Bearer direct/acme/crm/{token}")),
        ("/api/v1/tenants/ok", basic(format!("direct/acme/crm/{token}:"))),
    ] {
        let request = Request::get(path).header("authorization", authorization).header("x-api-key", token);
        assert_eq!(summary(&host.send(request, "").await?), "200 ok", "{path}");
        let sent = host.last().headers;
        assert_eq!(Vec::from_iter(sent.get_all("authorization")), [format!("Bearer {KEY}").as_str()]);
        assert!(!format!("{sent:?}").contains(token.as_str()));
    }
    assert_eq!(host.call(&format!("GET acme/crm/leak?key={}", token.replace('.', "%2E"))).await?, "400 invalid");
    assert_eq!(summary(&host.send(host.request("POST acme/crm/leak"), format!("token={token}")).await?), "400 invalid");
    assert_eq!(host.count("/crm/leak"), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_application_calls_and_only_where_an_operator_allows_it() -> anyhow::Result<()> {
    let mut host = Host::start(json!({})).await?;
    for (line, expected) in [
        ("GET acme/api/ok", "403 forbidden"),
        ("GET acme/nothing/ok", "424 unknown_destination"),
        ("GET nobody/crm/ok", "424 unknown_tenant"),
        ("GET other/crm/ok", "424 connection_missing"),
        ("GET acme/crm@work/ok", "424 connection_missing"),
        ("GET acme", "400 invalid"),
        ("TRACE acme/crm/ok", "405 method_not_allowed"),
        ("GET acme/crm/../api/ok", "400 invalid"),
        ("GET acme/crm/%2e%2e%2fapi/ok", "400 invalid"),
        ("GET acme/crm//api/ok", "400 invalid"),
        (&format!("GET acme/crm/http://{}/api/ok", host.env.api.address), "400 invalid"),
    ] {
        assert_eq!(host.call(line).await?, expected, "{line}");
    }
    let own = json!({"url": format!("http://{}/own", host.env.api.address), "direct_calls": true});
    host.env.api("PUT", "destinations/other.own", own).await?;
    assert_eq!(host.call("GET acme/other.own/ok").await?, "424 unknown_destination");
    assert_eq!(summary(&host.send(Request::get("/direct/acme/crm/ok"), "").await?), "401 unauthorized");
    let too_large =
        host.request("POST acme/crm/ok").header("content-length", 33 << 20).header("expect", "100-continue");
    assert_eq!(summary(&host.send(too_large, "").await?), "413 too_large");

    for (state, expected) in [("suspended", "503 paused"), ("disabled", "503 tenant_disabled")] {
        host.env.api("PATCH", "tenants/acme", json!({"state": state})).await?;
        assert_eq!(host.call("GET acme/crm/ok").await?, expected);
    }
    host.env.api("PATCH", "tenants/acme", json!({"state": "active"})).await?;
    for (index, (options, tenant)) in [
        ("--role operate", "acme"),
        ("--role send,connect", "acme"),
        ("--role admin --tenant acme", "acme"),
        ("--role application", TENANT),
    ]
    .into_iter()
    .enumerate()
    {
        host.token = host.env.forebay(&format!("token create t{index} {options}")).await?.trim().to_owned();
        assert_eq!(host.call(&format!("GET {tenant}/crm/ok")).await?, "403 forbidden", "{options}");
    }
    assert!(host.env.requests.lock().is_empty());
    host.await_call("GET acme/crm/ok", "200 ok").await?;
    host.configure(json!({"direct_calls": false})).await?;
    host.await_call("GET acme/crm/ok", "403 forbidden").await
}

#[tokio::test(flavor = "multi_thread")]
async fn call_names_one_of_several_connections_and_reports_their_state() -> anyhow::Result<()> {
    let host = Host::start(json!({})).await?;
    host.define_app().await?;
    assert_eq!(host.call("GET acme/chat/ok").await?, "424 connection_missing");
    host.connect("home").await?;
    assert_eq!(host.call("GET acme/chat/ok").await?, "200 ok");
    host.connect("work").await?;
    assert_eq!(host.call("GET acme/chat/ok").await?, "424 connection_ambiguous");
    for (selector, name) in [("home", "home"), ("work", "work"), ("chat.2", "work")] {
        assert_eq!(host.call(&format!("GET acme/chat@{selector}/ok")).await?, "200 ok");
        assert_eq!(host.last().headers["authorization"], format!("Bearer key-of-account-{name}").as_str());
    }
    for selector in ["typo", "chat.9", "crm.1"] {
        assert_eq!(host.call(&format!("GET acme/chat@{selector}/ok")).await?, "424 connection_missing");
    }
    for expected in ["401 401", "401 401", "424 connection_rejected"] {
        assert_eq!(host.call("GET acme/chat@work/401").await?, expected);
    }
    assert_eq!(host.call("GET acme/chat@work/ok").await?, "200 ok");
    host.env.api("DELETE", "connections/chat?tenant=acme&connection=work", Value::Null).await?;
    host.await_call("GET acme/chat@chat.2/ok", "424 connection_missing").await
}

#[tokio::test(flavor = "multi_thread")]
async fn access_token_is_refreshed_until_the_grant_is_revoked() -> anyhow::Result<()> {
    let host = Host::start(json!({})).await?;
    let grant = |refresh_token: &str| {
        let token_url = format!("http://{}/token", host.env.api.address);
        json!({
            "type": "oauth2", "token_url": token_url, "client_id": "id", "client_secret": "the-client-secret",
            "refresh_token": refresh_token,
        })
    };
    let token = json!({"access_token": "a-fresh-access-token", "token_type": "bearer", "expires_in": 3_600});
    host.env.answer("/token", custom(200, &[("content-type", "application/json")], token.to_string()));
    host.env.api("PUT", "credentials/crm?tenant=other", grant("a-good-refresh-token")).await?;
    assert_eq!(host.call("GET other/crm/ok").await?, "200 ok");
    assert_eq!(host.last().headers["authorization"], "Bearer a-fresh-access-token");

    host.env.answer("/token", custom(400, &[("content-type", "application/json")], r#"{"error":"invalid_grant"}"#));
    host.env.api("PATCH", "tenants/revoked", json!({})).await?;
    host.env.api("PUT", "credentials/crm?tenant=revoked", grant("a-revoked-refresh-token")).await?;
    host.await_call("GET revoked/crm/never", "424 connection_rejected").await?;
    assert_eq!(host.count("/crm/never"), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_never_repeated() -> anyhow::Result<()> {
    let host = Host::start(json!({"idempotent": true, "uncertain": "retry", "deadline_ms": 1_000})).await?;
    for (line, expected) in [
        ("POST hangup,ok", "424 outcome_unknown"),
        ("PUT hang,ok", "424 outcome_unknown"),
        ("GET read/hangup,ok", "502 request_failed"),
        ("POST 503,ok", "503 503"),
        ("POST 401,ok", "401 401"),
    ] {
        let (method, path) = line.split_once(' ').unwrap();
        assert_eq!(host.call(&format!("{method} acme/crm/{path}")).await?, expected, "{line}");
    }
    assert_eq!(host.env.requests.lock().len(), 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn redirect_takes_no_credential_to_another_origin_or_past_the_guard() -> anyhow::Result<()> {
    let mut host = Host::start(json!({})).await?;
    let seen = Arc::<Mutex<Vec<HeaderMap>>>::default();
    let log = Arc::clone(&seen);
    let store = Receiver::start(move |request| {
        log.lock().push(request.headers);
        custom(200, &[], "file")
    })
    .await?;
    let file = format!("http://{}/file", store.address);
    host.env.answer("/crm/moved", custom(307, &[("location", "/crm/ok")], ""));
    host.env.answer("/crm/away", custom(302, &[("location", &file)], ""));
    host.env.answer("/crm/telling", custom(302, &[("location", &format!("{file}?key={KEY}"))], ""));
    assert_eq!(summary(&host.send(host.request("POST acme/crm/moved"), "body").await?), "200 ok");
    assert!(host.last().body == "body" && host.last().headers.contains_key("authorization"));
    assert_eq!(host.call("GET acme/crm/away").await?, "200 file");
    assert_eq!(host.call("GET acme/crm/telling").await?, "502 request_failed");
    let manual = host.send(host.request("GET acme/crm/away").header("forebay-redirect", "manual"), "").await?;
    assert_eq!((summary(&manual).as_str(), manual.headers["location"].to_str()?), ("302 ", file.as_str()));

    // A wildcard lets the API redirect with the credential, but lets no caller choose where that goes.
    let sibling = format!("GET acme/crm/http://localhost:{}/ok", host.env.api.address.port());
    assert_eq!(host.call(&sibling).await?, "400 invalid");
    host.configure(json!({"redirect_hosts": ["localhost"]})).await?;
    host.await_call(&sibling, "200 ok").await?;
    assert_eq!(host.call(&format!("GET acme/crm/http://localhost:{}/", store.address.port())).await?, "400 invalid");

    host.env.harness.deployment.host.env.retain(|(name, _)| *name != "FOREBAY_PUBLISH_TENANT_NETWORKS");
    host.env.crash().await?;
    host.await_call("GET acme/crm/ok", "200 ok").await?;
    assert_eq!(host.call("GET acme/crm/away").await?, "502 request_failed");
    let seen = seen.lock();
    assert!(seen.len() == 1 && !seen[0].contains_key("authorization") && !seen[0].contains_key("forebay-tenant"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn response_has_no_say_over_the_admin_origin() -> anyhow::Result<()> {
    let host = Host::start(json!({})).await?;
    let dropped = [
        ("set-cookie", "session=1"),
        ("forebay-error", "connection_missing"),
        ("access-control-allow-origin", "*"),
        ("clear-site-data", "\"*\""),
        ("service-worker-allowed", "/"),
        ("x-accel-redirect", "/private"),
    ];
    let replaced = [("content-security-policy", "script-src *"), ("cache-control", "public, max-age=60")];
    let kept = [("content-type", "text/html"), ("location", "/crm/items/1")];
    host.env.answer("/crm/page", custom(201, &[&dropped[..], &replaced, &kept].concat(), "<script></script>"));
    let request = host.request("GET acme/crm/page").header("x-forwarded-proto", "https");
    let HttpResponse { headers, .. } = host.send(request.header("x-forwarded-host", "admin.example"), "").await?;
    assert!(dropped.iter().all(|(name, _)| !headers.contains_key(*name)), "{headers:?}");
    let policies = Vec::from_iter(headers.get_all("content-security-policy"));
    assert_eq!(policies, ["sandbox; default-src 'none'; frame-ancestors 'none'"]);
    assert_eq!(headers["x-content-type-options"], "nosniff");
    assert_eq!(headers["cache-control"], "no-store");
    let location = format!("https://admin.example/direct/acme/crm/http://{}/crm/items/1", host.env.api.address);
    assert_eq!(headers["location"], location.as_str());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_and_steps_share_their_permits_and_pauses() -> anyhow::Result<()> {
    let host = Host::start(json!({"in_flight_messages": 1})).await?;
    let step = |path: &str| json!([{"call": {"to": "crm", "path": path}}]);
    let latch = host.env.hold("/crm/step");
    let run = host.env.send("k", step("/step")).await?;
    host.env.await_requests("/crm/step", 1).await?;
    assert_eq!(host.call("GET demo/crm/ok").await?, "429 rate_limited");
    assert_eq!(host.call("GET acme/crm/ok").await?, "200 ok");
    latch.open();
    host.env.results(&run).await?;
    host.await_call("GET demo/crm/ok", "200 ok").await?;
    for _ in 0..20 {
        assert_eq!(host.call("GET demo/crm/ok").await?, "200 ok");
    }

    host.env.answer("/crm/busy", custom(429, &[("retry-after", "600")], "slow down"));
    assert_eq!(host.call("GET demo/crm/busy").await?, "429 slow down");
    assert_eq!(host.call("GET demo/crm/never").await?, "429 rate_limited");
    let delay = async || {
        let response = host.send(host.request("GET demo/crm/never"), "").await?;
        Ok(response.headers["retry-after"].to_str()?.parse::<u32>()?)
    };
    wait::until("the error has the API's delay", delay, |seconds| *seconds > 500).await?;
    host.env.waiting_at(&host.env.send("k", step("/never")).await?, 0).await?;
    assert_eq!(host.call("GET acme/crm/ok").await?, "200 ok");
    assert_eq!(host.count("/crm/never"), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_with_a_slow_api_gets_only_its_share_of_the_calls() -> anyhow::Result<()> {
    const CALLS: usize = 32;
    let mut host = Host::start(json!({})).await?;
    // This leaves applications at most 64 connections, of which direct calls get half.
    host.env.harness.deployment.host.limits = Some("ulimit -n 1024".to_owned());
    host.env.crash().await?;
    host.await_call("GET acme/crm/ok", "200 ok").await?;
    let latch = host.env.hold("/crm/slow");
    let mut calls = tokio::task::JoinSet::new();
    for sent in 1..=CALLS {
        let request = host.request("GET acme/crm/slow").header("host", "localhost").body(Full::default())?;
        let mut connection = Connection::open(host.env.harness.admin().address).await?;
        calls.spawn(async move { connection.send(request).await });
        tokio::select! {
            arrived = host.env.await_requests("/crm/slow", sent) => arrived?,
            Some(refused) = calls.join_next() => {
                let refused = refused??;
                assert_eq!(summary(&refused), "429 rate_limited");
                assert!(refused.json()?.to_string().contains("its share"), "{refused:?}");
                break;
            }
        }
    }
    assert!((1..CALLS).contains(&calls.len()), "{} calls are in progress", calls.len());
    assert_eq!(host.call("GET demo/crm/ok").await?, "200 ok");
    latch.open();
    for response in calls.join_all().await {
        assert_eq!(summary(&response?), "200 slow");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_with_a_scope_stops_only_its_own_paths() -> anyhow::Result<()> {
    let rule = json!({"statuses": [403], "means": "throttled", "wait_ms": 600_000, "scopes": ["/search"]});
    let host = Host::start(json!({"response_rules": [rule]})).await?;
    assert_eq!(host.call("GET acme/crm/search/403").await?, "403 403");
    assert_eq!(host.call("GET acme/crm/search/ok").await?, "429 rate_limited");
    assert_eq!(host.call("GET acme/crm/ok").await?, "200 ok");
    Ok(())
}

/// With two hosts, one of them does not own the lane's shard, and has yet to load what the other has stored.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn rate_limits_and_gates_hold_on_every_host() -> anyhow::Result<()> {
    let host = Host::start(json!({"in_flight_messages": 4, "rate_limit": "2/h burst 2"})).await?;
    let call =
        async |harness: &Harness, line: &str| Ok(summary(&send(harness, host.request(line), Bytes::new()).await?));
    let mut answers = Vec::new();
    for harness in host.env.hosts().collect::<Vec<_>>().into_iter().cycle().take(6) {
        answers.push(call(harness, "GET acme/crm/ok").await?);
    }
    let passed = answers.iter().filter(|answer| *answer == "200 ok").count();
    assert!(
        (1..=2).contains(&passed) && answers[passed..].iter().all(|each| each == "429 rate_limited"),
        "{answers:?}"
    );
    assert_eq!(host.count("/crm/ok"), passed);

    host.configure(json!({"rate_limit": null})).await?;
    for (gate, expected) in [("paused", "503 paused"), ("open", "200 ok")] {
        host.env.api("POST", "lanes/gate", json!({"destination": "crm", "gate": gate})).await?;
        for harness in host.env.hosts() {
            wait::until(expected, async || call(harness, "GET demo/crm/ok").await, |answer| answer == expected).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_audited_and_counted_without_provider_data() -> anyhow::Result<()> {
    let mut host = Host::start(json!({})).await?;
    host.send(host.request("POST acme/crm/private/404?q=private").header("x-note", "private"), "private").await?;
    assert_eq!(host.call("GET acme/crm@work/private").await?, "424 connection_missing");
    assert_eq!(host.env.sum("forebay_direct_calls_total", "outcome=\"relayed\"").await?, 1.0);
    assert_eq!(host.env.sum("forebay_direct_calls_total", "outcome=\"connection_missing\"").await?, 1.0);
    // A shutdown stores the statuses that are still queued.
    host.env.harness.stop().await?;
    host.env.harness.restart().await?;
    let audit = host.env.api("GET", "audit?operation=direct_call&tenant=acme", Value::Null).await?;
    let describe =
        |entry: &Value| json!([entry["actor"], entry["path"], entry["status"], entry["details"]]).to_string();
    let entries = BTreeSet::from_iter(audit["items"].as_array().context("no items")?.iter().map(describe));
    let refused = json!({"method": "GET", "connection": "work", "error": "connection_missing"});
    let expected =
        [json!(["app", "/direct/acme/crm", 404, {"method": "POST"}]), json!(["app", "/direct/acme/crm", 424, refused])];
    assert_eq!(entries, BTreeSet::from(expected.map(|entry| entry.to_string())));
    assert!(!std::fs::read_to_string(&host.env.harness.deployment.host.log)?.contains("private"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn call_keeps_its_audit_entry_through_a_kill() -> anyhow::Result<()> {
    let mut host = Host::start(json!({})).await?;
    for line in ["POST acme/crm/ok", "GET acme/crm/ok"] {
        assert_eq!(host.call(line).await?, "200 ok");
    }
    host.env.harness.kill().await?;
    host.env.harness.restart().await?;
    let audit = host.env.api("GET", "audit?operation=direct_call", Value::Null).await?;
    assert_eq!(audit["items"].as_array().context("no items")?.len(), 2);
    Ok(())
}

/// Reads from `socket` until the text so far contains `end`, or the connection closes.
async fn read_until(socket: &mut TcpStream, end: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    while !String::from_utf8_lossy(&bytes).contains(end) {
        if tokio::time::timeout(Duration::from_secs(30), socket.read_buf(&mut bytes)).await?.unwrap_or(0) == 0 {
            break;
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn events_arrive_as_they_are_sent_and_a_cut_response_stays_incomplete() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let host = Host::start(json!({"url": format!("http://{}", listener.local_addr()?)})).await?;
    let mut caller = TcpStream::connect(host.env.harness.admin().address).await?;
    let request = format!("GET /direct/acme/crm/ HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {}\r\n\r\n", host.token);
    caller.write_all(request.as_bytes()).await?;
    let (mut provider, _) = listener.accept().await?;
    read_until(&mut provider, "\r\n\r\n").await?;
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ncontent-length: 1000\r\n\r\n";
    let (start, rest) = KEY.split_at(9);
    provider.write_all(format!("{head}data: first\n\ndata: {start}").as_bytes()).await?;
    let first = read_until(&mut caller, "first\n\n").await?;
    assert!(first.contains("data: first\n\n") && !first.contains(start), "{first}");
    provider.write_all(format!("{rest}\n\ndata: second\n\n").as_bytes()).await?;
    let second = read_until(&mut caller, "second\n\n").await?;
    assert!(second.contains(&"*".repeat(KEY.len())), "{second}");
    drop(provider);
    assert!(!read_until(&mut caller, "0\r\n\r\n").await?.contains("0\r\n\r\n"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node tutorial"]
async fn stripe_and_octokit_work_unchanged() -> anyhow::Result<()> {
    let directory = paths::root().join("tests/docs");
    needs::file("tutorial", directory.join("node_modules"))?;
    let host = Host::start(json!({})).await?;
    let mut node = Command::new(needs::program("node", "node")?);
    node.arg(directory.join("direct-calls.js")).kill_on_drop(true);
    node.env("FOREBAY_URL", format!("http://{}", host.env.harness.admin().address));
    node.env("FOREBAY_ADMIN_TOKEN", host.env.forebay("token create operator --role admin").await?.trim());
    let output = node.env("FOREBAY_TOKEN", &host.token).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
