//! The HTTP rules of steps and messages: absolute URLs, redirects, content codings, rate limits and timeouts.

use std::net::SocketAddr;

use forebay_testkit::http::Connection;
use http::HeaderName;
use url::form_urlencoded;

use super::*;
use crate::support::harness::edit_config;

const TOKEN: &str = "the-secret-token";
const BASE_QUERY: &str = "account=the-secret-account";
const DESTINATIONS: &str = r#"destinations = [{ name = "api", hosts = ["127.0.0.1:*", "localhost:*"] }, "sink"]"#;

/// A host whose destination `api` has a credential, and another server that it reaches through `hosts`.
struct HttpEnv {
    env: TestEnv,
    other: Receiver,
}

/// Responds as the query says: with `status` (`A,B` as in [`reply`]), and with each `header=NAME:VALUE`.
fn respond(request: &ReceivedRequest, log: &[ReceivedRequest]) -> Reply {
    let (mut script, mut headers) = ("200".to_owned(), HeaderMap::new());
    for (name, value) in form_urlencoded::parse(request.query.as_deref().unwrap_or_default().as_bytes()) {
        match (&*name, value.split_once(':')) {
            ("status", _) => script = value.into_owned(),
            ("header", Some((name, value))) => {
                headers.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
            }
            _ => {}
        }
    }
    let earlier = log.iter().filter(|earlier| earlier.path == request.path).count();
    let status = match script.split(',').take(earlier + 1).last().unwrap_or_default() {
        "hang" => return Reply::Delayed(Duration::from_secs(600)),
        "hangup" => return Reply::Hangup,
        status => status.parse().unwrap(),
    };
    let body = if request.path.ends_with("deflated") {
        // Two stored blocks, so that the token is whole only after decoding.
        let (start, end) = TOKEN.as_bytes().split_at(8);
        [&[0, 8, 0, !8, !0], start, &[1, 8, 0, !8, !0], end].concat()
    } else {
        [request.method.as_str().as_bytes(), &request.body].concat()
    };
    Reply::Custom { status, headers, body: body.into() }
}

/// Returns `path` with the query that makes [`respond`] answer in this way.
fn answering(path: &str, status: &str, headers: &[&str]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("status", status).extend_pairs(headers.iter().map(|header| ("header", header)));
    format!("{path}?{}", query.finish())
}

fn redirecting(path: &str, status: u16, location: &str) -> String {
    answering(path, &status.to_string(), &[&format!("location:{location}")])
}

fn post(path: &str) -> Value {
    json!({"call": {"method": "POST", "path": path, "body": "-body"}})
}

fn with(mut op: Value, option: &str, value: impl Into<Value>) -> Value {
    op["call"][option] = value.into();
    op
}

impl HttpEnv {
    async fn start(tenant_networks: &str) -> anyhow::Result<Self> {
        let mut env =
            TestEnv::prepare("", "credential = 'api'\npermanent_statuses = ['418']\nidempotent = true\n").await?;
        let server = || {
            let log = Arc::clone(&env.requests);
            Receiver::start(move |request| {
                let mut log = log.lock();
                let reply = respond(&request, &log);
                log.push(request);
                reply
            })
        };
        let (api, other) = (server().await?, server().await?);
        edit_config(&env.harness, |text| {
            text.replace(&format!("{}/api", env.api.address), &format!("{}/api?{BASE_QUERY}", api.address))
                .replace("[publish]", &format!("[publish]\ntenant_networks = [{tenant_networks}]"))
        })?;
        env.api = api;
        let path = &env.harness.deployment.host.packs[0];
        let pack = PackFile::parse(&std::fs::read(path)?)?;
        let lines =
            pack.manifest_text.lines().map(|line| if line.starts_with("destinations") { DESTINATIONS } else { line });
        std::fs::write(path, PackFile::encode(&Vec::from_iter(lines).join("\n"), &pack.component)?)?;
        env.harness.restart().await?;
        let mut admin = Connection::open(env.harness.deployment.host.admin).await?;
        let (path, credential) =
            (format!("/api/v1/credentials/api?tenant={TENANT}"), json!({"type": "bearer", "token": TOKEN}));
        ensure!(admin.call("PUT", &path, &credential).await?.status.is_success());
        Ok(Self { env, other })
    }

    /// Runs each step in a flow of its own, and checks its result.
    async fn expect(&self, cases: &[(Value, &str)]) -> anyhow::Result<()> {
        for (op, expected) in cases {
            assert_eq!(self.env.run("k", json!([op])).await?, [*expected], "{op}");
        }
        Ok(())
    }

    fn received(&self, suffix: &str) -> Vec<ReceivedRequest> {
        self.env.requests.lock().iter().filter(|request| request.path.ends_with(suffix)).cloned().collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_have_the_defaults_of_node() -> anyhow::Result<()> {
    let env = TestEnv::start("").await?;
    let own = json!({"accept": "text/csv", "accept-encoding": "br"});
    let ops = json!([
        call("/Zoë a/ok?q=\"b c\""),
        with(call("/ok"), "method", "HEAD"),
        with(call("/ok"), "headers", json!({"range": "bytes=0-1"})),
        with(call("/ok"), "headers", own),
    ]);
    env.run("k", ops).await?;
    let requests = env.requests.lock();
    let sent = Vec::from_iter(
        requests.iter().map(|sent| ["accept", "accept-encoding"].map(|name| sent.headers[name].to_str().unwrap())),
    );
    assert_eq!(sent, [["*/*", "gzip, deflate"], ["*/*", "identity"], ["*/*", "identity"], ["text/csv", "br"]]);
    assert_eq!((&*requests[0].path, requests[0].query.as_deref()), ("/api/Zo%C3%AB%20a/ok", Some("q=%22b%20c%22")));
    Ok(())
}

/// No absolute URL or redirect carries the credential outside the base URL. A request outside the base URL carries no
/// credential, signature or other identifier that Forebay adds.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_of_the_host_leaves_the_base_url() -> anyhow::Result<()> {
    let host = HttpEnv::start("'127.0.0.0/8'").await?;
    let (api, other) = (host.env.api.address, host.other.address);
    let secrets = json!({"authorization": "Bearer placeholder", "cookie": "a=1", "user-agent": "client/1"});
    let redirected = |location: &str| with(call(&redirecting("/r", 307, location)), "headers", secrets.clone());
    let outside = [
        format!("http://{other}/api/outside"),
        format!("http://{api}/api-admin/outside"),
        format!("http://{api}/api/%2e%2e/outside"),
        format!("http://localhost:{}/api/outside", api.port()),
    ];
    for url in &outside {
        host.expect(&[(call(url), "200 GET"), (redirected(&format!("{url}?{BASE_QUERY}")), "200 GET")]).await?;
    }
    let back = redirecting(&format!("http://{other}/outside"), 302, &format!("http://{api}/api/outside"));
    host.expect(&[(redirected(&back), "200 GET")]).await?;
    let requests = host.received("/outside");
    assert_eq!(requests.len(), 2 * outside.len() + 2);
    for request in requests {
        let names = BTreeSet::from_iter(request.headers.keys().map(HeaderName::as_str));
        assert_eq!(names, BTreeSet::from(["accept", "accept-encoding", "host", "user-agent"]), "{}", request.path);
        assert!(!request.query.unwrap_or_default().contains("account"));
    }

    let admin = host.env.harness.deployment.host.admin;
    host.expect(&[
        (redirected(&format!("http://127.0.0.2:{}/never", other.port())), "error failed"),
        (redirected(&format!("http://{api}@{other}/never")), "error failed"),
        (redirected(&format!("http://{other}/never?token={TOKEN}")), "error failed"),
        (redirected(&format!("http://{admin}/api/v1/packs")), "error failed"),
        (call(&format!("http://{admin}/api/v1/packs")), "error failed"),
        (with(call(&format!("http://{api}/api/inside")), "headers", secrets.clone()), "200 GET"),
        (redirected("inside"), "200 GET"),
        (with(call(&format!("http://{other}/own")), "headers", secrets.clone()), "200 GET"),
    ])
    .await?;
    assert!(host.received("/never").is_empty());
    let inside = host.received("/inside");
    assert_eq!(inside.len(), 2);
    for request in inside {
        assert_eq!(Vec::from_iter(request.headers.get_all("authorization")), [&format!("Bearer {TOKEN}")]);
        assert!(request.headers["user-agent"] == "client/1" && request.query.as_deref() == Some(BASE_QUERY));
    }
    assert_eq!(host.received("/own")[0].headers["authorization"], "Bearer placeholder");
    Ok(())
}

/// A step can reach a URL outside its base URL only on a host that the manifest declares, and only through the address
/// guard that applies to tenants' URLs.
#[tokio::test(flavor = "multi_thread")]
async fn declared_hosts_cannot_reach_the_operators_networks() -> anyhow::Result<()> {
    let host = HttpEnv::start("").await?;
    let urls =
        |address: SocketAddr| ["127.0.0.1", "localhost"].map(|name| format!("http://{name}:{}/never", address.port()));
    for url in [host.env.api.address, host.other.address].into_iter().flat_map(urls) {
        host.expect(&[(call(&url), "error failed"), (call(&redirecting("/r", 302, &url)), "error failed")]).await?;
    }
    assert!(host.received("/never").is_empty());
    Ok(())
}

/// If the result of a write cannot be retrieved after a `302` or `303`, the step is uncertain and is not repeated. A
/// compressed response is decoded before it is masked, measured or shown.
#[tokio::test(flavor = "multi_thread")]
async fn responses_are_followed_decoded_and_retried() -> anyhow::Result<()> {
    let host = HttpEnv::start("'127.0.0.0/8'").await?;
    let outside = |path: &str| format!("http://{}{path}", host.other.address);
    let spent = ["x-ratelimit-remaining:0", "x-ratelimit-reset:0.01"];
    host.expect(&[
        (post(&redirecting("/r", 301, "moved")), "200 POST-body"),
        (post(&redirecting("/r", 308, &outside("/moved"))), "200 POST-body"),
        (post(&redirecting("/r", 303, "result")), "200 GET"),
        (with(call(&redirecting("/r", 302, "a/b?c=1")), "show", "redirected_to"), "200 /a/b?c=1"),
        (with(call(&redirecting("/r", 302, "never")), "manual_redirect", true), "302 GET"),
        (call(&redirecting("/loop", 302, "")), "error failed"),
        (post(&redirecting("/1/once", 303, &answering("lost", "hangup", &[]))), "error uncertain"),
        (post(&redirecting("/2/once", 303, &answering("broken", "500", &[]))), "error uncertain"),
        (post(&redirecting("/3/once", 303, "http://127.0.0.2/never")), "error uncertain"),
        (call(&answering("/deflated", "200", &["content-encoding:deflate"])), "200 ****************"),
        (call(&answering("/4/once", "200", &["content-encoding:gzip"])), "error failed"),
        (call(&answering("/empty", "204", &["content-encoding:gzip"])), "204 "),
        (call(&answering("/a", "403,403,403,403,403,200", &["retry-after:0.01"])), "200 GET"),
        (call(&answering("/b", "400,409,200", &spent)), "200 GET"),
        (call(&answering("/c", "408,425,200", &[])), "200 GET"),
        (call(&answering("/5/once", "404", &spent)), "404 GET"),
        (post(&answering("/6/once", "202", &["retry-after:1"])), "202 POST-body"),
        (call(&answering("/7/once", "500", &["x-should-retry:false"])), "500 GET"),
        (call(&answering("/8/once", "418", &["retry-after:1"])), "418 GET"),
        (call(&answering(&outside("/9/once"), "401", &[])), "401 GET"),
        (call(&answering("/d", "401", &[])), "401 GET"),
        (call(&answering("/e", "502", &[])), "502 GET"),
        (with(post(&answering("/slow", "hang", &[])), "timeout_ms", 500), "error uncertain"),
        (json!({"call": {"method": "PUT", "path": "/bare", "headers": {"x-key": "mine"}}}), "200 PUT"),
    ])
    .await?;
    assert_eq!(["/once", "/loop", "/never", "/e", "/slow"].map(|path| host.received(path).len()), [9, 11, 0, 4, 4]);
    let bare = &host.received("/bare")[0].headers;
    assert!(bare["content-length"] == "0" && bare["x-key"] == "mine");
    assert!(!host.received("/result")[0].headers.contains_key("content-type"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn lists_get_brackets_only_for_an_api_that_expects_them() -> anyhow::Result<()> {
    let form = json!({"events": ["a", "b"], "expand": ["c"], "ids": "d", "own[]": ["e"]});
    let request = json!({"call": {"method": "POST", "path": "/ok", "form": form, "query": {"ids": [1], "own": 2}}});
    for (settings, expected) in [
        ("list_brackets = true", "ids[]=1&own=2 events[]=a&events[]=b&expand[]=c&ids=d&own[]=e"),
        ("", "ids=1&own=2 events=a&events=b&expand=c&ids=d&own[]=e"),
    ] {
        let mut env = TestEnv::prepare("", settings).await?;
        env.harness.deployment.host.packs.push(paths::pack("ts-scripted"));
        env.harness.restart().await?;
        let (intake, path) = (env.harness.deployment.host.intake, format!("/in/{TENANT}/ts-ordered"));
        let response = forebay_testkit::http::post(intake, &path, &json!({"key": "k", "ops": [request]})).await?;
        assert_eq!(env.results(&event_ids(&response)?[0]).await?, ["200 ok"]);
        let sent = env.requests.lock().remove(0);
        let text = format!("{} {}", sent.query.unwrap_or_default(), str::from_utf8(&sent.body)?);
        assert_eq!(text.replace("%5B%5D", "[]"), expected);
        assert!(!sent.headers.contains_key("forebay-lists"));
    }
    Ok(())
}
