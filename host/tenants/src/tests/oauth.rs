//! OAuth2 credentials over time: expiry, failures, recovery, and the ways in which a token is sent.

use forebay_core::http::Redirects;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn with(mut spec: Value, options: Value) -> Value {
    spec.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    spec
}

fn client_credentials(endpoint: &Sink) -> Value {
    with(oauth(endpoint), json!({"authorize_url": null, "refresh_token": null, "client_secret": "s"}))
}

#[tokio::test]
async fn repeated_token_is_never_sent_dead_nor_fetched_in_a_loop() {
    const TICK: Duration = Duration::from_millis(250);
    const LIFETIME_MS: i64 = 10_000;
    let reports: [fn(i64, i64) -> Value; 3] = [
        |now, end| json!({"expires_in": (end - now) / 1_000}),
        |now, end| json!({"expires_in": ((end - now + 999) / 1_000).to_string()}),
        |_, end| json!({"expires_at": end}),
    ];
    for report in reports {
        let cluster = Cluster::new().await;
        let env = cluster.fixture.env.clone();
        // The token is the number of its period, and the next one is issued only when it has expired.
        let endpoint = Sink::start(move |_| {
            let now = env.now().as_millis();
            let period = now / LIFETIME_MS;
            reply(
                200,
                &with(report(now, (period + 1) * LIFETIME_MS), json!({"access_token": period.to_string()})).to_string(),
            )
        })
        .await;
        cluster.set("acme", client_credentials(&endpoint)).await;
        let mut sent = 0;
        for tick in 0..100 {
            // The first request finds the token that the last refresh left, and the second follows any new refresh.
            cluster.fixture.clock.advance(if tick == 0 { Duration::ZERO } else { TICK });
            let live = format!("Bearer {}", cluster.fixture.now().as_millis() / LIFETIME_MS);
            for header in [cluster.header(), cluster.header_after(Duration::ZERO).await] {
                assert!(header == live || header == "waiting for a new access token", "{header} at tick {tick}");
                sent += u32::from(header == live);
            }
            assert_eq!(cluster.state("acme"), CredentialState::Ready);
        }
        assert!(sent >= 150 && endpoint.received.len() <= 12, "{sent} calls, {} tokens", endpoint.received.len());
    }
}

#[tokio::test]
async fn expired_tokens_back_off_and_keep_their_refresh_tokens() {
    let cluster = Cluster::new().await;
    let expired = |number| reply(200, &format!("access_token=a{number}&refresh_token=r{number}&expires_in=0"));
    let mut endpoint = token_endpoint([expired(1), expired(2), expired(3), reply(200, "access_token=a4")]).await;
    cluster.set("acme", oauth(&endpoint)).await;
    for _ in 0..10 {
        assert!(!cluster.header_after(SECOND).await.contains("Bearer"));
    }
    assert!(cluster.header().contains("`expiry_pointer`"));
    assert_eq!(cluster.header_after(8 * SECOND).await, "Bearer a4");
    assert_eq!(spent_tokens(&mut endpoint), ["r0", "r1", "r2", "r3"]);
}

#[tokio::test]
async fn refresh_token_is_kept_without_a_usable_access_token() {
    let oversized = format!("access_token={}&refresh_token=r1", "a".repeat(20_000));
    for (status, body, next) in [
        (200, r#"{"access_token":null,"refresh_token":"r1"}"#, "r1"),
        (200, r#"{"x":1e999,"refresh_token":"r1"}"#, "r1"),
        (200, oversized.as_str(), "r1"),
        (200, r#"{"refresh_token":"is required"}"#, "r0"),
        (500, r#"{"refresh_token":"r1"}"#, "r0"),
    ] {
        let cluster = Cluster::new().await;
        let mut endpoint = token_endpoint([reply(status, body), reply(200, "access_token=a1")]).await;
        cluster.set("acme", oauth(&endpoint)).await;
        cluster.header_after(Duration::ZERO).await;
        assert_eq!(cluster.state("acme"), CredentialState::Failing);
        assert_eq!(cluster.header_after(30 * SECOND).await, "Bearer a1");
        assert_eq!(spent_tokens(&mut endpoint), ["r0", next]);
    }
}

#[tokio::test]
async fn no_passing_failure_ends_a_grant() {
    for (failure, state) in [
        (SinkResponse::Close, CredentialState::Failing),
        (reply(502, "<html>"), CredentialState::Failing),
        (reply(200, "<html>"), CredentialState::Failing),
        (reply(429, r#"{"error":"invalid_grant"}"#), CredentialState::Failing),
        (reply(401, r#"{"error":"invalid_client"}"#), CredentialState::Failing),
        (reply(400, r#"{"error":"invalid_grant"}"#), CredentialState::NeedsAuthorization),
    ] {
        let cluster = Cluster::new().await;
        let mut endpoint = token_endpoint([failure, reply(200, "access_token=a1")]).await;
        cluster.set("acme", oauth(&endpoint)).await;
        cluster.header_after(Duration::ZERO).await;
        assert_eq!(cluster.state("acme"), state);
        assert_eq!(cluster.header_after(30 * SECOND).await, "Bearer a1");
        assert_eq!(cluster.state("acme"), CredentialState::Ready);
        assert_eq!(spent_tokens(&mut endpoint), ["r0", "r0"]);
    }
}

/// If the provider calls a grant revoked, the grant needs authorization. The host still probes it, at growing
/// intervals.
#[tokio::test]
async fn revoked_grant_is_probed_rarely_and_stays_reported() {
    let cluster = Cluster::new().await;
    let first = parking_lot::Mutex::new(Some(reply(400, r#"{"error":"invalid_grant"}"#)));
    let endpoint = Sink::start(move |_| first.lock().take().unwrap_or(reply(503, ""))).await;
    cluster.set("acme", oauth(&endpoint)).await;
    for _ in 0..60 {
        assert!(cluster.header_after(60 * SECOND).await.contains("needs authorization"));
    }
    assert_eq!(endpoint.received.len(), 7);
    // Without requests, the scan for idle grants probes it.
    cluster.fixture.clock.advance(HOUR);
    cluster.hosts[0].credentials.refresh_idle().await;
    cluster.settle().await;
    assert_eq!((endpoint.received.len(), cluster.state("acme")), (8, CredentialState::NeedsAuthorization));
}

#[tokio::test]
async fn grant_that_is_always_refused_needs_authorization_but_a_client_does_not() {
    let endpoint = Sink::start(|_| reply(400, r#"{"error":400}"#)).await;
    for (spec, state) in [
        (oauth(&endpoint), CredentialState::NeedsAuthorization),
        (client_credentials(&endpoint), CredentialState::Failing),
    ] {
        let cluster = Cluster::new().await;
        cluster.set("acme", spec).await;
        for _ in 0..7 {
            cluster.header_after(HOUR).await;
            assert_eq!(cluster.state("acme"), CredentialState::Failing);
        }
        cluster.header_after(HOUR).await;
        assert_eq!(cluster.state("acme"), state);
    }
}

#[tokio::test]
async fn token_endpoint_is_left_alone_for_as_long_as_it_asks() {
    let cluster = Cluster::new().await;
    let busy = SinkResponse::Raw("HTTP/1.1 429 Test\r\nretry-after: 600\r\ncontent-length: 0\r\n\r\n".to_owned());
    let endpoint = token_endpoint([busy, reply(200, "access_token=a1")]).await;
    cluster.set("acme", oauth(&endpoint)).await;
    for seconds in [0, 599] {
        assert!(cluster.header_after(seconds * SECOND).await.contains("HTTP 429"));
    }
    assert_eq!(cluster.header_after(SECOND).await, "Bearer a1");
}

#[tokio::test]
async fn token_is_sent_in_any_header() {
    let (cluster, endpoint) = (Cluster::new().await, Sink::start(|_| reply(200, "access_token=a1")).await);
    for (options, name, value) in [
        (json!({"header": "X-Access-Token"}), "x-access-token", "a1"),
        (json!({"prefix": "Own-token "}), "authorization", "Own-token a1"),
        (json!({"prefix": ""}), "authorization", "a1"),
    ] {
        cluster.set("acme", with(client_credentials(&endpoint), options)).await;
        assert_eq!(cluster.header_after(Duration::ZERO).await, value);
        assert!(cluster.access(1).unwrap().is_credential_header(&name.parse().unwrap()));
    }
}

/// An access token in the query is protected like a parameter of the base URL.
#[tokio::test]
async fn token_in_the_query_is_masked_and_stays_below_the_base_url() {
    const ENCODED: &str = "a-long%7Csecret-token";
    let mut cluster = Cluster::new().await;
    let endpoint = Sink::start(|_| reply(200, &format!("access_token={ENCODED}"))).await;
    let mut api = Sink::start(|request| {
        let redirect = |target: &str| {
            SinkResponse::Raw(format!("HTTP/1.1 307 Test\r\nlocation: {target}\r\ncontent-length: 0\r\n\r\n"))
        };
        match request.request_line.split(['?', ' ']).nth(1).unwrap() {
            "/v1/away" => redirect(&format!("/files?token={ENCODED}&a=1")),
            "/v1/leak" => redirect(&format!("/files?other={ENCODED}")),
            _ => reply(
                200,
                &format!("http://{}/v1/list?token=a-long|secret-token&page=2", request.header("host").unwrap()),
            ),
        }
    })
    .await;
    cluster.destination.http_mut().unwrap().url = format!("http://{}/v1", api.address).parse().unwrap();
    cluster.set("acme", with(client_credentials(&endpoint), json!({"query_param": "token"}))).await;
    drop(cluster.access(1));
    cluster.settle().await;
    let (client, access) = (Client::allowing(&["127.0.0.0/8"]), cluster.access(1).unwrap());
    let hosts = ["*".parse().unwrap()];
    let get = async |target: &str| {
        let send = |hop: forebay_core::http::Hop, headers| {
            client.send(None, hop.into_request(headers, Default::default()), forebay_platform::env::deadline(HOUR))
        };
        let (method, headers, target) = (http::Method::GET, HeaderMap::new(), target.to_owned().into());
        let exchange = Exchange { method, target, headers, hosts: &hosts, redirects: Redirects::All };
        let mut reply = exchange.run(cluster.destination.http().unwrap(), &access, send).await.ok()?;
        reply.body.fill(1_024).await.unwrap();
        let body = reply.body.into_bytes().await;
        assert!(!format!("{body:?} {:?} {:?}", reply.headers, reply.redirected_to).contains("secret"));
        String::from_utf8(body.into()).ok()
    };
    let next_page = get("/list").await.unwrap();
    for target in [next_page.as_str(), "/away", "/leak"] {
        get(target).await.unwrap();
    }
    assert_eq!(get("/list?token=mine").await, None);
    let targets = std::iter::from_fn(|| api.received.try_recv().ok())
        .inspect(|request| assert_eq!(request.header("authorization"), None))
        .map(|request| request.request_line.split(' ').nth(1).unwrap().replace(ENCODED, "T"));
    assert_eq!(
        Vec::from_iter(targets),
        ["/v1/list?token=T", "/v1/list?token=T&page=2", "/v1/away?token=T", "/files?a=1", "/v1/leak?token=T"]
    );
}

/// Returns `true` if `host` masks all of `secret` in a response.
fn is_masked(host: &Tenants, destination: &Destination, secret: &str) -> bool {
    let access = host.try_access(None, &tenant(), ConnectionNumber::FIRST, destination, Traffic::Messages).unwrap();
    access.mask(secret.to_owned().into()) == "*".repeat(secret.len())
}

#[tokio::test]
async fn secrets_that_only_the_token_endpoint_gets_are_masked() {
    let cluster = Cluster::new().await;
    let endpoint = token_endpoint([reply(200, "access_token=a1&refresh_token=rotated-refresh-token")]).await;
    let secrets = json!({
        "client_secret": "the-client-secret", "secret_params": {"password": "the-users-password"},
        "webhook_secrets": ["the-webhook-secret"],
    });
    cluster.set("", with(with(oauth(&endpoint), json!({"refresh_token": null})), secrets)).await;
    cluster.set("acme", json!({"type": "connection", "refresh_token": "r0"})).await;
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
    for secret in ["rotated-refresh-token", "the-client-secret", "the-users-password", "the-webhook-secret"] {
        assert!(is_masked(&cluster.hosts[1], &cluster.destination, secret), "{secret}");
    }
}

#[tokio::test]
async fn forced_refreshes_leave_no_valid_token_unmasked_on_any_host() {
    let cluster = Cluster::new().await;
    let token = |number: usize| format!("access-token-{number:02}");
    let responses: [_; 42] = std::array::from_fn(|number| {
        reply(200, &format!("access_token={}&refresh_token=refresh-token-{number:02}&expires_in=3600", token(number)))
    });
    let endpoint = token_endpoint(responses).await;
    cluster.set("acme", oauth(&endpoint)).await;
    let masked = |host: &Tenants| {
        Vec::from_iter((0..42).filter(|number| is_masked(host, &cluster.destination, &token(*number))))
    };
    cluster.header_after(Duration::ZERO).await;
    let mut latest = 0;
    for _ in 0..40 {
        cluster.fixture.clock.advance(60 * SECOND);
        latest += usize::from(cluster.access(1).unwrap().report(forebay_core::http::Verdict::Unauthorized(None)));
        assert_eq!(cluster.header_after(Duration::ZERO).await, format!("Bearer {}", token(latest)));
        for host in &cluster.hosts {
            assert_eq!(masked(host), Vec::from_iter(0..=latest));
        }
    }
    assert!((10..20).contains(&latest), "rejected tokens are replaced ever more rarely: {latest}");
    let restarted = open_host(&cluster.fixture, cluster.fixture.env.clone());
    restarted.resources.sync().await.unwrap();
    assert_eq!(masked(&restarted), Vec::from_iter(0..=latest));
    assert!(is_masked(&restarted, &cluster.destination, "refresh-token-00"));

    cluster.header_after(2 * HOUR).await;
    assert_eq!(masked(&cluster.hosts[1]), [latest + 1]);
}

#[tokio::test]
async fn replaced_keys_are_masked_for_a_day() {
    let cluster = Cluster::new().await;
    let aws = json!({"type": "aws_sigv4", "access_key_id": "ID", "secret_access_key": "the-first-secret-key"});
    for spec in [aws, bearer("the-second-secret-key"), bearer(TOKEN)] {
        cluster.set("acme", spec).await;
    }
    let masked = || {
        ["the-first-secret-key", "the-second-secret-key", TOKEN]
            .map(|secret| is_masked(&cluster.hosts[1], &cluster.destination, secret))
    };
    assert_eq!(masked(), [true; 3]);
    cluster.fixture.clock.advance(25 * HOUR);
    assert_eq!(masked(), [false, false, true]);
}

#[tokio::test]
async fn earlier_grant_and_client_secret_of_a_connection_are_masked() {
    let cluster = Cluster::new().await;
    let endpoint = token_endpoint([]).await;
    let app = |secret: &str| with(oauth(&endpoint), json!({"refresh_token": null, "client_secret": secret}));
    cluster.set("", app("the-old-client-secret")).await;
    for age in ["old", "new"] {
        let (access, refresh) = (format!("the-{age}-access-token"), format!("the-{age}-refresh-token"));
        cluster
            .set(
                "acme",
                json!({"type": "connection", "access_token": access, "refresh_token": refresh, "same_account": true}),
            )
            .await;
    }
    cluster.set("", app("the-new-client-secret")).await;
    for secret in ["the-old-access-token", "the-old-refresh-token", "the-old-client-secret"] {
        assert!(is_masked(&cluster.hosts[1], &cluster.destination, secret), "{secret}");
    }
}

/// A change that moves an OAuth2 client to another server cannot leave behind an endpoint that would get its tokens.
#[tokio::test]
async fn patch_cannot_move_only_some_endpoints_of_a_server() {
    let cluster = Cluster::new().await;
    let spec = json!({
        "type": "oauth2", "client_id": "c", "client_secret": "s",
        "token_url": "https://old.example/token", "revoke_url": "https://old.example/revoke",
    });
    cluster.set("acme", spec).await;
    let patch = async |keys: Value| {
        let change = Change::Patch(keys.as_object().unwrap());
        cluster.hosts[0].credentials.submit(&id("acme"), change, Author::Operator { force: false }).await
    };
    for (moved, left) in [("token_url", "revoke_url"), ("revoke_url", "token_url")] {
        let error = patch(json!({moved: "https://new.example/a"})).await.unwrap_err().to_string();
        assert!(error.contains(&format!("also set `{left}`")), "{error}");
    }
    // The whole float is read first, and is no mistake.
    let error = patch(json!({"jwt_lifetime_s": 50.0, "scopes": 5})).await.unwrap_err().to_string();
    assert!(error.contains("scopes: invalid type"), "{error}");
    let error = patch(json!({"client_id": 5})).await.unwrap_err().to_string();
    assert!(error.contains("client_id: invalid type"), "{error}");
    patch(json!({"token_url": "https://old.example/v2/token"})).await.unwrap();
    patch(json!({"token_url": "https://new.example/token", "revoke_url": "https://new.example/revoke"})).await.unwrap();
    patch(json!({"token_url": "https://third.example/token", "revoke_url": null})).await.unwrap();
}

#[tokio::test]
async fn form_accepts_a_whole_float_in_its_credential() {
    let cluster = Cluster::new().await;
    let client = json!({
        "type": "oauth2", "client_id": "c", "client_secret": "{key}", "token_url": "https://crm.example/token",
        "token_lifetime_s": 5000.0,
    });
    cluster.set("", json!({"type": "form", "fields": [{"name": "key"}], "credential": client})).await;
}

#[tokio::test]
async fn form_reports_a_wrong_type_before_an_unused_field() {
    let cluster = Cluster::new().await;
    let form = json!({"type": "form", "fields": [{"name": "token"}], "credential": {"type": "bearer", "token": 5}});
    let error = submit(&cluster.hosts[0], "", form).await.unwrap_err();
    assert!(matches!(&error, TenantError::Invalid(reason) if reason.contains("token: invalid type")), "{error}");
}

#[tokio::test]
async fn patch_cannot_remove_a_misspelled_key() {
    let cluster = Cluster::new().await;
    let client = json!({
        "type": "oauth2", "client_id": "c", "client_secret": "s", "token_url": "https://crm.example/token",
        "secret_params": {"api_key": "0123456789abcdef"},
    });
    cluster.set("acme", client).await;
    let patch = async |tenant: &str, keys: Value| {
        let change = Change::Patch(keys.as_object().unwrap());
        cluster.hosts[0].credentials.submit(&id(tenant), change, Author::Operator { force: false }).await
    };
    // A removal can be repeated.
    for _ in 0..2 {
        patch("acme", json!({"label": null, "revoke_url": null, "secret_params": {"api_key": null}})).await.unwrap();
    }
    let form = json!({"type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"}});
    cluster.set("", form).await;
    for (tenant, keys, expected) in [
        ("acme", json!({"client_secrte": null}), "unknown field `client_secrte`"),
        ("acme", json!({"whsec_hunter2": null}), "unknown field `<redacted>`"),
        ("", json!({"credential": {"tokne": null}}), "in `credential`, unknown field `tokne`"),
    ] {
        let error = patch(tenant, keys).await.unwrap_err();
        assert!(matches!(&error, TenantError::Invalid(reason) if reason.contains(expected)), "{error}");
    }
}

#[tokio::test]
async fn fingerprint_changes_with_a_new_grant_but_not_with_a_refresh() {
    let cluster = Cluster::new().await;
    let endpoint = token_endpoint([reply(200, "access_token=a1"), reply(200, "access_token=a2")]).await;
    cluster.set("", with(oauth(&endpoint), json!({"refresh_token": null}))).await;
    cluster.set("acme", json!({"type": "connection", "refresh_token": "r0"})).await;
    cluster.header_after(Duration::ZERO).await;
    let sent = cluster.hosts[0]
        .fingerprint(&tenant(), ConnectionNumber::FIRST, &cluster.destination, &cluster.access(0).unwrap(), &[])
        .unwrap();
    let next =
        || cluster.hosts[1].next_fingerprint(&tenant(), ConnectionNumber::FIRST, &cluster.destination, &[]).unwrap();
    assert_eq!(cluster.header_after(HOUR).await, "Bearer a2");
    assert_eq!(next(), sent);
    cluster.set("acme", json!({"type": "connection", "refresh_token": "r1", "same_account": true})).await;
    assert_ne!(next(), sent);
}

#[tokio::test]
async fn failing_token_endpoint_is_tried_within_a_tenth_of_its_outage() {
    let cluster = Cluster::new().await;
    let endpoint = Sink::start(|_| reply(503, "")).await;
    cluster.set("acme", oauth(&endpoint)).await;
    let mut outage = Duration::ZERO;
    let mut requests = 0;
    while outage < HOUR {
        // A held lane takes up to 2 s to ask for a token, and as long to notice that there is one.
        let wait = (outage / 10).max(10 * SECOND) - 4 * SECOND;
        cluster.header_after(wait).await;
        outage += wait;
        requests += 1;
        assert_eq!(endpoint.received.len(), requests, "after {outage:?}");
        assert_eq!(cluster.state("acme"), CredentialState::Failing);
    }
}

#[tokio::test]
async fn hanging_token_request_is_repeated_unless_its_grant_may_rotate() {
    for (first, is_repeated) in [
        ("access_token=a1", true),
        ("access_token=a1&refresh_token=r0", false),
        ("access_token=a1&refresh_token=r1", false),
    ] {
        let cluster = Cluster::new().await;
        let latch = Arc::new(Semaphore::new(0));
        let slow = SinkResponse::Held(Arc::clone(&latch), http_response(200, "access_token=slow"));
        let mut endpoint = token_endpoint([reply(200, first), slow, reply(200, "access_token=quick")]).await;
        cluster.set("acme", oauth(&endpoint)).await;
        assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
        endpoint.next().await;
        cluster.fixture.clock.advance(HOUR);
        drop(cluster.access(0));
        endpoint.next().await;
        tokio::time::pause();
        tokio::time::advance(6 * SECOND).await;
        tokio::time::resume();
        latch.add_permits(usize::from(!is_repeated));
        tokio::time::timeout(30 * SECOND, cluster.settle()).await.expect("the refresh should end");
        assert_eq!(cluster.header(), if is_repeated { "Bearer quick" } else { "Bearer slow" });
        assert_eq!(endpoint.received.len(), usize::from(is_repeated));
    }
}

#[tokio::test]
async fn new_secret_of_an_app_ends_the_backoff_of_its_connections() {
    let cluster = Cluster::new().await;
    let refusal = reply(400, r#"{"error":"invalid_grant"}"#);
    let endpoint = token_endpoint([refusal, reply(200, "access_token=a1")]).await;
    let app = |secret: &str| with(oauth(&endpoint), json!({"refresh_token": null, "client_secret": secret}));
    cluster.set("", app("wrong")).await;
    cluster.set("acme", json!({"type": "connection", "refresh_token": "r0"})).await;
    for _ in 0..2 {
        assert!(cluster.header_after(Duration::ZERO).await.contains("is rejected"));
    }
    cluster.set("", app("right")).await;
    assert_eq!(cluster.header_after(Duration::ZERO).await, "Bearer a1");
}

#[tokio::test]
async fn rotated_token_outlasts_a_failing_database_during_a_shutdown() {
    let (cluster, mut endpoint, latch) = slow_refresh().await;
    let host = &cluster.hosts[0];
    let mut raw = forebay_store::testing::RawConnection::open(&cluster.fixture).await;
    raw.execute("CREATE TRIGGER outage BEFORE UPDATE ON resource BEGIN SELECT RAISE(ABORT, 'outage'); END").await;
    cluster.fixture.clock.advance(SECOND);
    host.credentials.stop_refreshing();
    latch.add_permits(1);
    while host.resources.failed_at().is_zero() {
        forebay_platform::env::sleep(Duration::from_millis(2)).await;
    }
    assert!(cluster.access(0).is_err(), "the new token is not durable yet");
    raw.execute("DROP TRIGGER outage").await;
    host.credentials.finish_requests().await;
    cluster.hosts[1].resources.sync().await.unwrap();
    assert_eq!(cluster.header(), "Bearer a1");
    assert_eq!(cluster.header_after(HOUR).await, "Bearer a2");
    assert_eq!(spent_tokens(&mut endpoint), ["r1"]);
}

/// A grant that no request uses is refreshed before the expiry that the provider has stated for its refresh token.
#[tokio::test]
async fn unused_grant_is_refreshed_halfway_through_its_stated_lifetime() {
    for (stated, due_s) in [
        ("refresh_expires_in=1800", 900),
        ("refresh_token_expires_in=7200", 3_600),
        ("x_refresh_token_expires_in=600", 300),
        ("refresh_token_expires_in=8640000", 86_400),
        // This means that the token never expires.
        ("refresh_expires_in=0", 86_400),
    ] {
        let cluster = Cluster::new().await;
        let first = reply(200, &format!("access_token=a1&refresh_token=r1&expires_in=300&{stated}"));
        let mut endpoint = token_endpoint([first, reply(200, "access_token=a2&refresh_token=r2")]).await;
        cluster.set("acme", oauth(&endpoint)).await;
        cluster.header_after(Duration::ZERO).await;
        assert_eq!(spent_tokens(&mut endpoint), ["r0"]);
        for (elapsed, requests) in [((due_s - 1) * SECOND, 0), (SECOND, 1)] {
            cluster.fixture.clock.advance(elapsed);
            cluster.hosts[0].credentials.refresh_idle().await;
            cluster.settle().await;
            assert_eq!(spent_tokens(&mut endpoint).len(), requests, "{stated}");
        }
    }
}

#[tokio::test]
async fn grant_that_expires_between_two_scans_is_refreshed() {
    let cluster = Cluster::new().await;
    let mut endpoint = Sink::start(|_| reply(200, "access_token=a1&refresh_token=r1&refresh_expires_in=4")).await;
    let stop = tokio_util::sync::CancellationToken::new();
    let requests = async {
        // The first scan has passed by the time that the credential exists.
        cluster.set("acme", oauth(&endpoint)).await;
        assert!(cluster.access(1).is_err());
        endpoint.next().await;
        cluster.hosts[1].credentials.drain().await;
        cluster.hosts[0].resources.sync().await.unwrap();
        // The first host sees the grant before it is due, and has to wake up for it.
        forebay_platform::env::sleep(SECOND / 10).await;
        cluster.fixture.clock.advance(2 * SECOND);
        let refresh = tokio::time::timeout(20 * SECOND, endpoint.next()).await;
        stop.cancel();
        refresh
    };
    let ((), refresh) = tokio::join!(Arc::clone(&cluster.hosts[0].credentials).run(stop.clone()), requests);
    let form = String::from_utf8(refresh.unwrap().body).unwrap();
    assert!(form.contains("refresh_token=r1"), "{form}");
}
