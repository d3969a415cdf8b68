//! Two hosts on one store, with a manual clock and a scripted token endpoint.

mod access;
mod format_1;
mod oauth;

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_api::{CredentialState, ScheduleUpdate};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::Destination;
use forebay_core::model::pack::{ApiAccess, GuestLimits, Manifest};
use forebay_core::model::tenant::TenantState;
use forebay_platform::env::ManualClock;
use forebay_platform::outbound::Client;
use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_platform::secrets::{ENCRYPTION_KEY_FILE, RECHECK_AFTER};
use forebay_store::testing::{Fixture, pack, tenant};
use forebay_store::{ResourceKey, ResourceOp, ScheduleId};
use http::HeaderMap;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);
const TOKEN: &str = "a-long-secret-token";

struct Cluster {
    fixture: Fixture,
    hosts: [Tenants; 2],
    destination: Destination,
}

/// An empty tenant stands for the shared credential.
fn id(tenant: &str) -> CredentialId {
    CredentialId::new(tenant.parse().ok(), "api".parse().unwrap())
}

fn bearer(token: &str) -> Value {
    json!({"type": "bearer", "token": token})
}

fn oauth(endpoint: &Sink) -> Value {
    let url = format!("http://{}/", endpoint.address);
    json!({"type": "oauth2", "token_url": url, "authorize_url": url, "client_id": "c", "refresh_token": "r0"})
}

fn http_response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} Test\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn reply(status: u16, body: &str) -> SinkResponse {
    SinkResponse::Raw(http_response(status, body))
}

async fn token_endpoint<const N: usize>(responses: [SinkResponse; N]) -> Sink {
    let responses = parking_lot::Mutex::new(responses.into_iter());
    Sink::start(move |_| responses.lock().next().unwrap()).await
}

/// Returns the refresh tokens that the endpoint has received.
fn spent_tokens(endpoint: &mut Sink) -> Vec<String> {
    let requests = std::iter::from_fn(|| endpoint.received.try_recv().ok());
    requests
        .map(|request| {
            String::from_utf8(request.body).unwrap().split_once("&refresh_token=").unwrap().1[..2].to_owned()
        })
        .collect()
}

fn open_host(fixture: &Fixture, env: Env) -> Tenants {
    let secrets = Secrets::open(fixture.directory.path(), env.clone()).unwrap();
    let clients = Client::allowing(&["127.0.0.0/8"]).into();
    Tenants::new(fixture.store.clone(), TenantDirectory::default(), secrets, clients, env)
}

async fn submit(host: &Tenants, tenant: &str, spec: Value) -> Result<(), TenantError> {
    let spec = serde_json::from_value(spec).unwrap();
    host.credentials.submit(&id(tenant), Change::Replace(&spec), Author::Operator { force: false }).await
}

impl Cluster {
    async fn new() -> Self {
        let fixture = Fixture::new().await;
        let hosts = std::array::from_fn(|_| open_host(&fixture, fixture.env.clone()));
        let mut destination = Destination::new("api".parse().unwrap(), "https://a.example/".parse().unwrap());
        destination.access.credential = Some("api".parse().unwrap());
        Self { fixture, hosts, destination }
    }

    async fn set(&self, tenant: &str, spec: Value) {
        self.fixture.store.packs().ensure_tenants(id(tenant).tenant.as_slice(), self.fixture.now()).await.unwrap();
        submit(&self.hosts[0], tenant, spec).await.unwrap();
        self.hosts[1].resources.sync().await.unwrap();
    }

    fn access(&self, host: usize) -> Result<Access, Postponement> {
        self.hosts[host].try_access(None, &tenant(), ConnectionNumber::FIRST, &self.destination, Traffic::Messages)
    }

    /// Returns the header value that the second host would send, or the reason for its hold.
    fn header(&self) -> String {
        let mut headers = HeaderMap::new();
        match self.access(1).map(|access| access.authenticate(&mut headers)) {
            Ok(()) => headers.values().next().unwrap().to_str().unwrap().to_owned(),
            Err(hold) => hold.reason.to_string(),
        }
    }

    async fn settle(&self) {
        for host in &self.hosts {
            host.credentials.drain().await;
        }
        for host in &self.hosts {
            host.resources.sync().await.unwrap();
        }
    }

    /// Advances the clock, makes many requests on both hosts, and waits for the refreshes that they start.
    async fn header_after(&self, time: Duration) -> String {
        self.fixture.clock.advance(time);
        (0..20).for_each(|index| drop(self.access(index % 2)));
        self.settle().await;
        self.header()
    }

    fn state(&self, tenant: &str) -> CredentialState {
        self.hosts[1].credentials.status(&id(tenant)).unwrap().state
    }
}

/// The credential replaces the request's own header, in any spelling.
#[tokio::test]
async fn static_credentials_are_sent_protected_and_masked() {
    let cluster = Cluster::new().await;
    cluster.set("acme", json!({"type": "basic", "username": "Aladdin", "password": "open sesame"})).await;
    assert_eq!(cluster.header(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
    cluster.set("acme", json!({"type": "api_key", "header": "X-Key", "prefix": "Key ", "key": TOKEN})).await;
    assert_eq!(cluster.header(), format!("Key {TOKEN}"));
    let access = cluster.access(1).unwrap();
    for name in ["x-key", "x_key", "authorization"] {
        let mut headers = HeaderMap::new();
        headers.insert(name, "mine".parse().unwrap());
        access.authenticate(&mut headers);
        assert!(headers.len() == 1 && headers["x-key"].as_bytes().ends_with(TOKEN.as_bytes()), "{name}");
    }
    assert_eq!(access.mask(format!("a {TOKEN} b").into()), "a ******************* b");
    for spec in [bearer(""), bearer("a\nb"), json!({"type": "api_key", "header": "host", "key": "k"})] {
        let result = submit(&cluster.hosts[0], "acme", spec).await;
        assert!(matches!(result, Err(TenantError::Invalid(_))));
    }
}

/// Masking never depends on a partial match.
#[tokio::test]
async fn guest_cannot_probe_or_evade_masking() {
    let cluster = Cluster::new().await;
    cluster.set("acme", bearer(TOKEN)).await;
    let access = cluster.access(1).unwrap();
    let guess = &TOKEN[..13];
    assert_eq!(access.mask(guess.into()), guess, "masking a prefix would confirm the guess");
    let binary = |text: &str| [b"a\xff".as_slice(), text.as_bytes(), b"\xe2\x82".as_slice(), text.as_bytes()].concat();
    assert_eq!(access.mask(binary(TOKEN).into()), binary(&"*".repeat(TOKEN.len())));
}

#[tokio::test]
async fn streamed_body_is_masked_across_chunks() {
    let cluster = Cluster::new().await;
    cluster.set("acme", bearer(TOKEN)).await;
    let text = format!("{TOKEN} and some words between {TOKEN}{TOKEN}.");
    let chunks = String::from_iter(text.chars().map(|character| format!("1\r\n{character}\r\n")));
    let response = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{chunks}0\r\n\r\n");
    let sink = token_endpoint([SinkResponse::Raw(response)]).await;
    let (client, access) = (Client::allowing(&["127.0.0.0/8"]), cluster.access(1).unwrap());
    let send = |_, _| {
        let request = http::Request::get(format!("http://{}/", sink.address)).body(Default::default()).unwrap();
        client.send(None, request, forebay_platform::env::deadline(Duration::from_secs(60)))
    };
    let (method, redirects) = (http::Method::GET, forebay_core::http::Redirects::All);
    let exchange = Exchange { method, target: "".into(), headers: HeaderMap::new(), hosts: &[], redirects };
    let mut body = exchange.run(cluster.destination.http().unwrap(), &access, send).await.unwrap().body;
    assert_eq!(body.fill(5).await, Ok(false));
    let mut streamed = Vec::new();
    while let Some(chunk) = body.chunk().await.unwrap() {
        streamed.extend(chunk);
    }
    assert_eq!(streamed, text.replace(TOKEN, &"*".repeat(TOKEN.len())).as_bytes());
}

#[tokio::test]
async fn token_in_the_path_is_masked_in_an_error() {
    const PATH: &str = "/organization_memberships/T0123/x9Kq2mVb7RtY4wLp8NcZ1aHs";
    let cluster = Cluster::new().await;
    let destination = Destination::new("hook".parse().unwrap(), format!("http://a.example{PATH}").parse().unwrap());
    let access =
        cluster.hosts[0].try_access(None, &tenant(), ConnectionNumber::FIRST, &destination, Traffic::Messages).unwrap();
    let client = Client::allowing(&["127.0.0.0/8"]);
    // A successful response keeps the segment, which may be an account's ID.
    for (status, expected) in [(404, "/organization_memberships/T0123/************************"), (200, PATH)] {
        let sink = token_endpoint([reply(status, PATH)]).await;
        let send = |_, _| {
            let request = http::Request::get(format!("http://{}/", sink.address)).body(Default::default()).unwrap();
            client.send(None, request, forebay_platform::env::deadline(Duration::from_secs(60)))
        };
        let (method, redirects) = (http::Method::GET, forebay_core::http::Redirects::All);
        let exchange = Exchange { method, target: "".into(), headers: HeaderMap::new(), hosts: &[], redirects };
        let mut body = exchange.run(destination.http().unwrap(), &access, send).await.unwrap().body;
        assert_eq!(body.fill(1_000).await, Ok(true));
        assert_eq!(body.excerpt(1_000), expected);
        assert_eq!(body.into_bytes().await, expected);
    }
}

#[tokio::test]
async fn header_with_the_credential_in_its_name_is_removed() {
    let cluster = Cluster::new().await;
    cluster.set("acme", bearer("Mixed-Case-Token")).await;
    let mut headers = HeaderMap::new();
    for name in ["x-mixed-case-token", "x-mixed-case-token", "mixed-case-token-2", "x-mixed-case"] {
        headers.append(name, "1".parse().unwrap());
    }
    cluster.access(1).unwrap().mask_headers(&mut headers);
    assert_eq!(Vec::from_iter(headers.keys()), ["x-mixed-case"]);
}

#[tokio::test]
async fn only_hops_below_the_base_url_are_signed() {
    let mut cluster = Cluster::new().await;
    cluster.set("acme", json!({"type": "aws_sigv4", "access_key_id": "ID", "secret_access_key": TOKEN})).await;
    cluster.destination.http_mut().unwrap().url = "https://s3.eu-west-1.amazonaws.com/mine".parse().unwrap();
    let (access, hosts) = (cluster.access(1).unwrap(), ["*".parse().unwrap()]);
    let redirects = forebay_core::http::Redirects::All;
    let scope = forebay_core::http::Scope {
        base: &cluster.destination.http().unwrap().url,
        hosts: &hosts,
        redirect_hosts: &[],
        redirects,
    };
    for (target, is_signed) in [
        ("https://s3.eu-west-1.amazonaws.com/mine/a", true),
        ("https://s3.eu-west-1.amazonaws.com/mine-too/a", false),
        ("https://other.s3.eu-west-1.amazonaws.com/mine/a", false),
        ("https://sts.amazonaws.com/", false),
    ] {
        let (mut hop, mut headers) = (scope.first(http::Method::GET, target).unwrap(), HeaderMap::new());
        access.sign(&mut hop, &mut headers, SignedBody::Bytes(b"")).unwrap();
        assert_eq!(!headers.is_empty(), is_signed, "{target}");
    }
}

/// Decoding takes a bounded amount of memory across the host, of which each tenant has a share.
#[tokio::test]
async fn decoder_windows_are_bounded_and_shared() {
    let cluster = Cluster::new().await;
    let destination = Destination::new("plain".parse().unwrap(), "http://plain.example/".parse().unwrap());
    let access = |tenant: &str| {
        cluster.hosts[0].try_access(
            None,
            &tenant.parse().unwrap(),
            ConnectionNumber::FIRST,
            &destination,
            Traffic::Reads,
        )
    };
    let (acme, other) = (access("acme").unwrap(), access("other").unwrap());
    // The body is an empty `br` stream with the largest window.
    let sink = Sink::start(|request| {
        let coding = request.header("accept-encoding").unwrap();
        SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-encoding: {coding}\r\ncontent-length: 1\r\n\r\n?"))
    })
    .await;
    let client = Client::allowing(&["127.0.0.0/8"]);
    let deadline = forebay_platform::env::deadline(Duration::from_secs(60));
    let request = |coding: &str| {
        let request = http::Request::get(format!("http://{}/", sink.address)).header("accept-encoding", coding);
        request.body(Default::default()).unwrap()
    };
    let body = async |access, coding| {
        let (method, redirects) = (http::Method::GET, forebay_core::http::Redirects::All);
        let exchange = Exchange { method, target: "".into(), headers: HeaderMap::new(), hosts: &[], redirects };
        exchange
            .run(destination.http().unwrap(), access, |_, _| client.send(None, request(coding), deadline))
            .await
            .unwrap()
            .body
    };
    let mut held = Vec::new();
    for _ in 0..WINDOW_BYTES_MAX >> 24 {
        held.push(body(&acme, "br").await);
    }
    assert!(held.iter_mut().all(ReplyBody::try_reserve));
    assert!(!body(&acme, "zstd").await.try_reserve());
    assert!(body(&acme, "gzip").await.try_reserve() && body(&other, "br").await.try_reserve());

    let mut waiting = body(&acme, "br").await;
    assert_eq!(futures_util::FutureExt::now_or_never(waiting.fill(1)), None);
    assert_eq!(held[0].fill(1).await, Ok(true));
    assert_eq!(waiting.fill(1).await, Ok(true));
    assert!(client.call(None, request("br"), 1, deadline).await.is_err(), "it has no permit");
}

/// A tenant uses its own credential. A shared one applies only if the destination allows it and the tenant's binding
/// does not override the URL.
#[tokio::test]
async fn shared_credential_needs_consent_and_ignores_bindings() {
    let mut cluster = Cluster::new().await;
    cluster.set("", bearer("shared")).await;
    cluster.set("umbrella", bearer("other")).await;
    assert_eq!(cluster.header(), "credential `api` is not set: run forebay credential set api --tenant acme");
    cluster.destination.access.allow_shared_credential = true;
    assert_eq!(cluster.header(), "Bearer shared");
    let binding = serde_json::from_value(json!({"url": "https://acme.example/"})).unwrap();
    cluster.hosts[1].resources.bind(&tenant(), &cluster.destination.name, &binding).await.unwrap();
    assert!(cluster.header().contains("is not set"));
    cluster.set("acme", bearer("own")).await;
    assert_eq!(cluster.header(), "Bearer own");
    assert_eq!(cluster.access(0).unwrap().base_url(cluster.destination.http().unwrap()), "https://acme.example/");
    cluster.hosts[0].credentials.remove(&id("acme"), Removal::Orderly).await.unwrap();
    cluster.settle().await;
    assert!(cluster.header().contains("is not set"));
}

/// Credentials are encrypted under a key that is kept outside the database, and that can be rotated while hosts run.
#[tokio::test]
async fn ciphertext_is_bound_to_its_owner_and_keys_rotate() {
    let cluster = Cluster::new().await;
    cluster.set("acme", bearer(TOKEN)).await;
    let stored = cluster.fixture.store.resources().since(0).await.unwrap().changed.remove(0);
    assert!(!stored.document.contains(TOKEN));
    let stolen = ResourceKey { tenant: "thief".parse().ok(), ..stored.key };
    cluster.fixture.store.packs().ensure_tenants(stolen.tenant.as_slice(), cluster.fixture.now()).await.unwrap();
    cluster.hosts[0].resources.compare_and_swap(&stolen, 0, ResourceOp::Set(stored.document)).await.unwrap();
    cluster.settle().await;
    assert_eq!(cluster.state("thief"), CredentialState::Unreadable);

    let file = cluster.fixture.directory.path().join(ENCRYPTION_KEY_FILE);
    let (old, new) = (std::fs::read_to_string(&file).unwrap(), "n".repeat(32));
    let write_keys = |keys: &str| {
        std::fs::write(&file, keys).unwrap();
        cluster.fixture.clock.advance(RECHECK_AFTER);
    };
    write_keys(&new);
    assert!(cluster.header().contains("which this host lacks"));
    write_keys(&format!("{new}\n{old}"));
    let progress = cluster.hosts[1].rekey().await.unwrap();
    assert_eq!((progress.rekeyed, progress.remaining), (1, 1));
    write_keys(&new);
    assert_eq!(cluster.header(), format!("Bearer {TOKEN}"));
}

#[tokio::test]
async fn rekey_encrypts_the_url_of_an_old_binding_and_rotates_its_key() {
    let cluster = Cluster::new().await;
    cluster.set("acme", bearer(TOKEN)).await;
    let (host, url) = (&cluster.hosts[0], format!("https://acme.example/{TOKEN}"));
    let key = ResourceKey::new(BINDING_KIND, Some(&tenant()), "api");
    let old = json!({"url": url, "credential": null, "rate_limit": null}).to_string();
    host.resources.compare_and_swap(&key, 0, ResourceOp::Set(old)).await.unwrap();
    cluster.settle().await;
    let bound_url = || host.base_url(&tenant(), ConnectionNumber::FIRST, &cluster.destination).unwrap().to_string();
    assert_eq!(bound_url(), url);
    assert_eq!(host.rekey().await.unwrap().rekeyed, 1);
    assert!(!host.resources.get(&key).unwrap().resource.document.contains(TOKEN));

    let file = cluster.fixture.directory.path().join(ENCRYPTION_KEY_FILE);
    std::fs::write(&file, format!("{}\n{}", "n".repeat(32), std::fs::read_to_string(&file).unwrap())).unwrap();
    assert_eq!(host.rekey().await.unwrap().rekeyed, 2);
    assert_eq!(bound_url(), url);
}

#[tokio::test]
async fn encryption_check_follows_keys_and_rows() {
    let cluster = Cluster::new().await;
    let host = &cluster.hosts[1];
    let mut check = EncryptionCheck::default();
    let mut report = async || Vec::from_iter(check.run(host).await.into_iter().map(|found| found.detail)).concat();
    assert_eq!(report().await, "credentials.key decrypts all 1 credentials and secrets", "that is the seed key");
    cluster.set("acme", bearer(TOKEN)).await;
    let file = cluster.fixture.directory.path().join(ENCRYPTION_KEY_FILE);
    let old = std::fs::read_to_string(&file).unwrap();
    let new = "n".repeat(32);
    let write_keys = |keys: &str| {
        std::fs::write(&file, keys).unwrap();
        cluster.fixture.clock.advance(RECHECK_AFTER);
    };
    let both = format!("{new}\n{old}");
    write_keys(&both);
    cluster.set("globex", bearer(TOKEN)).await;
    for (keys, expected) in [
        (new.as_str(), "2 of 3 credentials and secrets cannot be decrypted (credential `api` of tenant `acme`, shared"),
        (&old, "(credential `api` of tenant `globex`), because credentials.key lacks their key"),
        ("short", "each line of credentials.key must have"),
        ("", "`credentials.key`: is empty"),
        (&both, "credentials.key decrypts all 3"),
    ] {
        write_keys(keys);
        let report = report().await;
        assert!(report.contains(expected), "{report}");
    }

    let stored = cluster.fixture.store.resources().since(0).await.unwrap().changed.remove(1);
    let corrupt = ResourceOp::Set(stored.document.replace(r#""data":""#, r#""data":"AAAA"#));
    host.resources.update(&stored.key, |_| Ok(Some(corrupt.clone()))).await.unwrap();
    assert!(report().await.contains("(credential `api` of tenant `acme`), because they are damaged"));
    cluster.set("acme", bearer(TOKEN)).await;
    assert!(report().await.contains("decrypts all 3"));
}

/// An OAuth2 credential is refreshed by one host at a time. A new refresh token is durable before its access token is
/// used, and a failure never erases it.
#[tokio::test]
async fn refresh_is_single_flight_and_never_loses_the_grant() {
    let cluster = Cluster::new().await;
    let mut endpoint = token_endpoint([
        reply(200, r#"{"access_token":"a1","refresh_token":"r1","expires_in":"3600"}"#),
        reply(503, "<html>"),
        reply(200, r#"{"access_token":"a2"}"#),
        reply(200, r#"{"access_token":"a3","refresh_token":"r3"}"#),
        reply(200, r#"{"access_token":"a4","refresh_token":"r4"}"#),
        reply(400, r#"{"error":"invalid_grant"}"#),
        reply(400, r#"{"error":"invalid_grant"}"#),
    ])
    .await;
    cluster.set("acme", oauth(&endpoint)).await;
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
    assert!(
        !cluster.access(1).unwrap().report(forebay_core::http::Verdict::Unauthorized(None)),
        "a new token is not replaced"
    );
    cluster.set("acme", oauth(&endpoint)).await;
    assert_eq!(cluster.header_after(HOUR - HOUR / 20).await, "Bearer a1", "a failed early refresh blocks nothing");
    assert_eq!(cluster.state("acme"), CredentialState::Failing);
    assert_eq!(cluster.header_after(HOUR).await, "Bearer a2");
    cluster.fixture.clock.advance(HOUR / 60);
    assert!(cluster.access(1).unwrap().report(forebay_core::http::Verdict::Unauthorized(None)));
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a3");
    cluster.fixture.clock.advance(24 * HOUR);
    cluster.hosts[0].credentials.refresh_idle().await;
    cluster.settle().await;
    assert_eq!(cluster.header(), "Bearer a4");
    for _ in 0..2 {
        assert!(cluster.header_after(HOUR).await.contains("forebay credential authorize api --tenant acme"));
    }
    assert_eq!(cluster.state("acme"), CredentialState::NeedsAuthorization);
    assert_eq!(spent_tokens(&mut endpoint), ["r0", "r1", "r1", "r1", "r3", "r4", "r4"]);
}

#[tokio::test]
async fn grant_is_refreshed_for_a_disabled_tenant_but_not_during_a_hold() {
    let cluster = Cluster::new().await;
    let mut endpoint = token_endpoint([reply(200, r#"{"access_token":"a1"}"#)]).await;
    cluster.set("acme", oauth(&endpoint)).await;
    let cases = [(TenantState::Active, true, 0), (TenantState::Disabled, true, 0), (TenantState::Disabled, false, 1)];
    for (state, is_on_hold, requests) in cases {
        cluster.hosts[0].resources.tenants().set_hold(is_on_hold);
        let update = TenantUpdate { create: true, state: Some(state), ..TenantUpdate::default() };
        cluster.hosts[0].resources.update_tenant(&tenant(), &update).await.unwrap();
        cluster.hosts[0].credentials.refresh_idle().await;
        cluster.settle().await;
        assert_eq!(spent_tokens(&mut endpoint).len(), requests);
    }
}

#[tokio::test]
async fn abandoned_refresh_is_taken_over_and_its_late_result_dropped() {
    let (mut cluster, latch) = (Cluster::new().await, Arc::new(Semaphore::new(0)));
    let frozen = Arc::new(ManualClock::at(cluster.fixture.now()));
    cluster.hosts[0] = open_host(&cluster.fixture, Env { clock: frozen, ..cluster.fixture.env.clone() });
    let late = SinkResponse::Held(Arc::clone(&latch), http_response(400, r#"{"error":"invalid_grant"}"#));
    let mut endpoint = token_endpoint([late, reply(200, r#"{"access_token":"a1"}"#)]).await;
    cluster.set("acme", oauth(&endpoint)).await;
    assert!(cluster.access(0).is_err());
    endpoint.next().await;
    for (elapsed, requests) in [(0, 0), (44, 0), (1, 1)] {
        cluster.fixture.clock.advance(Duration::from_secs(elapsed));
        assert!(cluster.access(1).is_err());
        cluster.hosts[1].credentials.drain().await;
        assert_eq!(spent_tokens(&mut endpoint).len(), requests);
    }
    latch.add_permits(1);
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
}

#[tokio::test]
async fn refresh_is_not_taken_over_just_after_writes_have_failed() {
    let (mut cluster, latch) = (Cluster::new().await, Arc::new(Semaphore::new(0)));
    let frozen = Arc::new(ManualClock::at(cluster.fixture.now()));
    cluster.hosts[0] = open_host(&cluster.fixture, Env { clock: frozen, ..cluster.fixture.env.clone() });
    let slow = SinkResponse::Held(Arc::clone(&latch), http_response(200, "access_token=a1&refresh_token=r1"));
    let mut endpoint = token_endpoint([slow, reply(200, "access_token=a2")]).await;
    cluster.set("acme", oauth(&endpoint)).await;
    assert!(cluster.access(0).is_err());
    endpoint.next().await;
    cluster.hosts[1].resources.sync().await.unwrap();

    // The database has answered reads all along, so only the heartbeat notices the outage.
    let fixture = &cluster.fixture;
    fixture.clock.advance(Duration::from_secs(60));
    fixture.store.inject_fault(forebay_store::testing::CommitFault::BeforeCommit);
    fixture.store.list_host(fixture.host_id(), HOUR, fixture.now()).await.unwrap_err();
    assert!(cluster.access(1).is_err());
    cluster.hosts[1].credentials.drain().await;
    assert_eq!(spent_tokens(&mut endpoint).len(), 0);
    latch.add_permits(1);
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
}

/// Lets the first host start a refresh, whose answer rotates the token. The latch holds that back.
async fn slow_refresh() -> (Cluster, Sink, Arc<Semaphore>) {
    let cluster = Cluster::new().await;
    let latch = Arc::new(Semaphore::new(0));
    let slow = SinkResponse::Held(Arc::clone(&latch), http_response(200, "access_token=a1&refresh_token=r1"));
    let mut endpoint = token_endpoint([slow, reply(200, "access_token=a2")]).await;
    cluster.set("acme", oauth(&endpoint)).await;
    assert!(cluster.access(0).is_err());
    endpoint.next().await;
    cluster.hosts[0].resources.sync().await.unwrap();
    (cluster, endpoint, latch)
}

#[tokio::test]
async fn slow_refresh_is_not_taken_over_and_its_answer_is_kept() {
    let (cluster, mut endpoint, latch) = slow_refresh().await;
    let resources = &cluster.hosts[0].resources;
    let version = || resources.list(resources::CREDENTIAL_KIND)[0].resource.version;
    for _ in 0..3 {
        let marked = version();
        cluster.fixture.clock.advance(Duration::from_secs(30));
        while version() == marked {
            forebay_platform::env::sleep(Duration::from_millis(10)).await;
        }
        cluster.hosts[1].resources.sync().await.unwrap();
        assert!(cluster.access(0).is_err() && cluster.access(1).is_err());
        cluster.hosts[1].credentials.drain().await;
    }
    latch.add_permits(1);
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
    assert_eq!(cluster.header_after(HOUR).await, "Bearer a2");
    assert_eq!(spent_tokens(&mut endpoint), ["r1"]);
}

#[tokio::test]
async fn host_that_shuts_down_finishes_its_refresh_and_starts_no_other() {
    let (cluster, mut endpoint, latch) = slow_refresh().await;
    let credentials = &cluster.hosts[0].credentials;
    credentials.stop_refreshing();
    let mut finished = std::pin::pin!(credentials.finish_requests());
    assert!(futures_util::FutureExt::now_or_never(&mut finished).is_none());
    latch.add_permits(1);
    finished.await;
    cluster.hosts[1].resources.sync().await.unwrap();
    assert_eq!(cluster.header(), "Bearer a1");
    cluster.fixture.clock.advance(HOUR);
    drop(cluster.access(0));
    credentials.finish_requests().await;
    assert_eq!(spent_tokens(&mut endpoint).len(), 0);
}

#[tokio::test]
async fn token_requests_obey_the_address_guard() {
    let mut endpoint = token_endpoint([reply(200, r#"{"access_token":"a1"}"#)]).await;
    let mut cluster = Cluster::new().await;
    cluster.set("acme", oauth(&endpoint)).await;
    // The tenant is in the configuration file, and only the operator's networks contain the endpoint.
    let Fixture { store, env, directory, .. } = &cluster.fixture;
    for host in &mut cluster.hosts {
        let secrets = Secrets::open(directory.path(), env.clone()).unwrap();
        let clients = TokenClients { operator: Client::allowing(&["127.0.0.0/8"]), tenant: Client::allowing(&[]) };
        *host = Tenants::new(store.clone(), TenantDirectory::new([tenant()]), secrets, clients, env.clone());
        host.resources.sync().await.unwrap();
    }
    let reason = cluster.header_after(Duration::ZERO).await;
    assert!(reason.contains("allow_networks") && reason.contains("tenant_networks"), "{reason}");
    assert_eq!(spent_tokens(&mut endpoint).len(), 0);
    assert!(matches!(submit(&cluster.hosts[0], "acme", oauth(&endpoint)).await, Err(TenantError::Invalid(_))));
    submit(&cluster.hosts[0], "", oauth(&endpoint)).await.unwrap();
}

#[tokio::test]
async fn settings_are_merged_per_tenant() {
    let cluster = Cluster::new().await;
    for (host, patch) in cluster.hosts.iter().zip([json!({"a": "1", "b": "2"}), json!({"a": null, "c": ""})]) {
        host.resources
            .patch_settings(&tenant(), &pack(), &serde_json::from_value(patch).unwrap(), Author::Tenant)
            .await
            .unwrap();
    }
    let settings = |tenant: &str| cluster.hosts[1].resources.settings(&tenant.parse().unwrap(), &pack()).unwrap();
    assert_eq!(json!(*settings("acme").unwrap()), json!({"b": "2", "c": ""}));
    assert_eq!(settings("umbrella"), None);
}

/// Stores a document of the tenant and the pack that this host cannot parse.
async fn store_unreadable(cache: &ResourceCache, kind: &'static str) {
    let key = ResourceKey::new(kind, Some(&tenant()), pack().as_str());
    cache.update(&key, |_| Ok(Some(ResourceOp::Set(r#"{"format":2}"#.to_owned())))).await.unwrap();
}

#[tokio::test]
async fn only_an_operator_replaces_unreadable_settings() {
    let cluster = Cluster::new().await;
    let cache = &cluster.hosts[0].resources;
    store_unreadable(cache, "settings").await;
    let patch = BTreeMap::from([("a".to_owned(), Some("1".to_owned()))]);

    let refusal = cache.patch_settings(&tenant(), &pack(), &patch, Author::Tenant).await;
    assert!(matches!(refusal, Err(TenantError::Forbidden(_))), "{refusal:?}");
    cache.patch_settings(&tenant(), &pack(), &patch, Author::Operator { force: false }).await.unwrap();
    assert_eq!(json!(*cache.settings(&tenant(), &pack()).unwrap().unwrap()), json!({"a": "1"}));
}

#[tokio::test]
async fn only_an_operator_replaces_unreadable_schedule_overrides() {
    let cluster = Cluster::new().await;
    let cache = &cluster.hosts[0].resources;
    store_unreadable(cache, forebay_store::SCHEDULES_KIND).await;
    let id = ScheduleId { tenant: tenant(), pack: pack(), name: "sync".parse().unwrap() };
    let update = ScheduleUpdate {
        name: id.name.clone(),
        connection: None,
        paused: None,
        every_seconds: Some(60),
        cron: None,
        time_zone: None,
    };
    let manifest = Manifest {
        name: pack(),
        version: "1.0.0".to_owned(),
        imports: Vec::new(),
        limits: GuestLimits::DEFAULT,
        routes: Vec::new(),
        readers: Vec::new(),
        destinations: Vec::new(),
        settings: BTreeMap::new(),
        state: None,
        schedules: Vec::new(),
        flows: Vec::new(),
        api: ApiAccess::default(),
        connections: Vec::new(),
        forward: None,
    };

    let refusal = cache.patch_schedule(&id, None, &update, &manifest, Author::Tenant).await;
    assert!(matches!(refusal, Err(TenantError::Forbidden(_))), "{refusal:?}");
    cache.patch_schedule(&id, None, &update, &manifest, Author::Operator { force: false }).await.unwrap();
    assert_eq!(cache.schedule_override(&id, None).every_seconds, Some(60));
}

#[tokio::test]
async fn rekey_covers_secrets_and_tolerates_a_concurrent_removal() {
    let (cluster, name) = (Cluster::new().await, "signing".parse().unwrap());
    cluster.hosts[0].set_secret(&tenant(), &name, &[TOKEN.to_owned()], Author::Tenant).await.unwrap();
    cluster.set("acme", bearer(TOKEN)).await;
    // The second host still lists the credential.
    cluster.hosts[0].credentials.remove(&id("acme"), Removal::Orderly).await.unwrap();
    let (file, new) = (cluster.fixture.directory.path().join(ENCRYPTION_KEY_FILE), "n".repeat(32));
    std::fs::write(&file, format!("{new}\n{}", std::fs::read_to_string(&file).unwrap())).unwrap();
    assert_eq!(cluster.hosts[1].rekey().await.unwrap().remaining, 0);

    std::fs::write(&file, new).unwrap();
    cluster.fixture.advance(RECHECK_AFTER);
    let secrets = cluster.hosts[1].overlay(Secrets::empty(cluster.fixture.env.clone()).unwrap());
    assert_eq!(secrets.get(&tenant(), &name).unwrap()[0].expose(), TOKEN.as_bytes());
    let stored = cluster.fixture.store.resources().since(0).await.unwrap().changed;
    assert!(stored.len() == 1 && !stored[0].document.contains(TOKEN));
}

#[tokio::test]
async fn only_the_owner_gets_access_to_its_destination() {
    let mut cluster = Cluster::new().await;
    cluster.set("acme", bearer(TOKEN)).await;
    cluster.destination.name = "thief.hooks".parse().unwrap();
    assert_eq!(cluster.header(), "destination `thief.hooks` belongs to another tenant");
}

#[tokio::test]
async fn token_from_a_clock_that_was_ahead_is_replaced() {
    let token = |name| reply(200, &format!(r#"{{"access_token":"{name}","expires_in":3600}}"#));
    let endpoint = token_endpoint([token("early"), token("fresh")]).await;
    let cluster = Cluster::new().await;
    cluster.set("acme", oauth(&endpoint)).await;
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer early");
    cluster.fixture.clock.jump_to(cluster.fixture.now() - 2 * HOUR);
    assert_eq!(cluster.header_after(Duration::from_secs(10)).await, "Bearer fresh");
}
