//! Requests to real servers that need more than HTTP/1.1 and a public certificate: HTTP/2, client certificates or a
//! proxy. The tests use nginx, tinyproxy, and certificates from OpenSSL.

use std::path::Path;

use forebay_platform::outbound::testing::DeniedListener;
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use tempfile::TempDir;
use tokio::net::TcpStream;

use super::*;
use crate::support::harness::{NO_EGRESS, edit_config};
use crate::support::nginx::Nginx;

/// Writes `NAME.crt` and `NAME.key`, and returns the text of both.
async fn self_signed(dir: &Path, name: &str) -> anyhow::Result<String> {
    let arguments = format!(
        "req -x509 -nodes -newkey rsa:2048 -subj /CN={name} -addext subjectAltName=IP:127.0.0.1 -out {name}.crt -keyout {name}.key"
    );
    let output = Command::new(needs::program("programs", "openssl")?)
        .args(arguments.split(' '))
        .current_dir(dir)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    let read = |extension: &str| std::fs::read_to_string(dir.join(name).with_extension(extension));
    Ok(read("crt")? + &read("key")?)
}

fn call_server(path: &str) -> Value {
    json!({"call": {"to": "server", "path": path}})
}

/// Prepares a host whose destination `server` may also call any other host.
async fn prepare(url: &str, settings: &str) -> anyhow::Result<TestEnv> {
    let mut env =
        TestEnv::prepare("", &format!("[destinations.server]\nurl = '{url}'\nretry_initial_ms = 20\n{settings}"))
            .await?;
    env.edit_manifest("\"sink\"", "{ name = 'server', hosts = ['*'] }")?;
    env.edit_manifest("steps = 20", "steps = 1000")?;
    env.harness.allow_loopback_for_tenants();
    Ok(env)
}

/// A client certificate is presented only below the base URL, and never on a connection that is also used by a request
/// without that certificate. A rotation applies to the next attempt. A self-signed certificate in `publish.ca_file` is
/// trusted for the names that it contains.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser programs"]
async fn nginx_gets_http2_and_each_tenants_own_certificate() -> anyhow::Result<()> {
    let (dir, address) = (tempfile::tempdir()?, free_address()?);
    let mut pems = Vec::new();
    for name in ["server", "ada", "bob", "new"] {
        pems.push(self_signed(dir.path(), name).await?);
    }
    std::fs::write(dir.path().join("clients"), pems[1..].concat())?;
    let mut env = prepare(
        &format!("https://{address}/v1"),
        "http2 = true\ncredential = 'client'\nin_flight_messages = 200\ndeadline_ms = 200000",
    )
    .await?;
    let server = format!(
        "listen {address} ssl http2; ssl_certificate {0}/server.crt; ssl_certificate_key {0}/server.key; \
         ssl_client_certificate {0}/clients; ssl_verify_client optional; keepalive_requests 2; \
         location / {{ return 200 $server_protocol,$ssl_client_s_dn; }} \
         location /v1/slow {{ if ($server_protocol != HTTP/2.0) {{ return 505; }} proxy_pass http://{1}/slow; }}",
        dir.path().display(),
        env.api.address
    );
    let nginx = Nginx::serve(address, &server, format!("https://{address}/")).await?;
    env.harness.restart().await?;
    for (tenant, pem) in [(TENANT, &pems[1]), ("other", &pems[2])] {
        env.api("PUT", &format!("credentials/client?tenant={tenant}"), json!({"type": "template", "certificate": pem}))
            .await?;
    }
    let untrusted = env.send("k", json!([call_server("/"), call_server(&nginx.url)])).await?;
    env.waits_because(&untrusted, "self-signed (add that very certificate").await?;
    env.set_env(&[("FOREBAY_PUBLISH_CA_FILE", dir.path().join("server.crt").to_str().unwrap())]);
    env.crash().await?;
    assert_eq!(env.results(&untrusted).await?, ["200 HTTP/2.0,CN=ada", "200 HTTP/1.1,"]);
    assert_eq!(
        env.results(&env.send_to("other", json!({"key": "k", "ops": [call_server("/")]})).await?).await?,
        ["200 HTTP/2.0,CN=bob"]
    );

    let path = format!("credentials/client?tenant={TENANT}");
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name));
    assert_eq!(
        env.try_api("PATCH", &path, json!({"certificate": read("bob.crt")? + &read("ada.key")?})).await?.status,
        422
    );
    env.api("PATCH", &path, json!({"certificate": pems[3]})).await?;
    assert_eq!(env.run("k", json!([call_server("/")])).await?, ["200 HTTP/2.0,CN=new"]);

    // nginx here ends a connection after its second request.
    let latch = env.hold("/slow");
    let write = json!({"to": "server", "method": "POST", "path": "/slow/{index}"});
    let many = env.send("k", json!([{"repeat": {"times": 600, "width": 300, "op": write}}])).await?;
    env.await_requests("/slow", 200).await?;
    assert_eq!(env.requests.lock().len(), 200, "each request needs a permit");
    latch.open();
    assert_eq!(env.results(&many).await?, ["600"]);
    assert_eq!(env.requests.lock().len(), 600);
    Ok(())
}

/// Starts a host whose destination `server` is an nginx that offers HTTP/2, and passes requests on to the API.
async fn start_behind_nginx(settings: &str, directives: &str) -> anyhow::Result<(TestEnv, Nginx, TempDir)> {
    let (dir, address) = (tempfile::tempdir()?, free_address()?);
    self_signed(dir.path(), "server").await?;
    let url = format!("https://{address}");
    let mut env = prepare(&url, &format!("deadline_ms = 200000\n{settings}")).await?;
    let server = format!(
        "listen {address} ssl http2; ssl_certificate {0}/server.crt; ssl_certificate_key {0}/server.key; {directives} \
         location / {{ proxy_pass http://{1}; }}",
        dir.path().display(),
        env.api.address
    );
    let nginx = Nginx::serve(address, &server, url).await?;
    env.set_env(&[("FOREBAY_PUBLISH_CA_FILE", dir.path().join("server.crt").to_str().unwrap())]);
    env.harness.restart().await?;
    Ok((env, nginx, dir))
}

/// Starts a run of `count` parallel writes, and waits until the API has them all.
async fn start_slow_writes(env: &TestEnv, count: usize) -> anyhow::Result<String> {
    // With an idle connection at hand, writes that could share it would.
    assert_eq!(env.run("k", json!([call_server("/ok")])).await?, ["200 ok"]);
    let write = json!({"to": "server", "method": "POST", "path": "/slow/{index}"});
    let event = env.send("k", json!([{"repeat": {"times": count, "width": count, "op": write}}])).await?;
    env.await_requests("/slow", count).await?;
    Ok(event)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser programs"]
async fn query_that_nginx_refuses_repeats_no_write_of_another_tenant() -> anyhow::Result<()> {
    for settings in ["", "http2 = true"] {
        let (env, _nginx, _dir) = start_behind_nginx(settings, "").await?;
        let latch = env.hold("/slow");
        let writes = start_slow_writes(&env, 10).await?;
        // HTTP/2 compresses headers, and this character does not get shorter.
        let long = json!({"to": "server", "path": format!("/search?q={}", "X".repeat(9_000)), "attempts": 1});
        let query = env.send_to("other", json!({"key": "k", "ops": [{"call": long}]})).await?;
        assert_ne!(env.results(&query).await?, ["200 search"]);
        latch.open();
        assert_eq!(env.results(&writes).await?, ["10"]);
        assert_eq!(env.requests.lock().iter().filter(|sent| sent.path.starts_with("/slow")).count(), 10, "{settings}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser programs"]
async fn no_request_waits_for_the_streams_that_nginx_allows() -> anyhow::Result<()> {
    for settings in ["", "http2 = true"] {
        let (env, _nginx, _dir) = start_behind_nginx(settings, "http2_max_concurrent_streams 2;").await?;
        let _latch = env.hold("/slow");
        start_slow_writes(&env, 4).await?;
        for tenant in [TENANT, "other"] {
            let event = env.send_to(tenant, json!({"key": "next", "ops": [call_server("/ok")]})).await?;
            assert_eq!(env.results(&event).await?, ["200 ok"]);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser programs"]
async fn error_of_a_server_that_needs_http2_names_the_setting() -> anyhow::Result<()> {
    let (env, _nginx, _dir) = start_behind_nginx("", "if ($server_protocol != HTTP/2.0) { return 505; }").await?;
    let event = env.send("k", json!([call_server("/ok")])).await?;
    env.waits_because(&event, "`http2 = true`").await.map(drop)
}

/// An operator can leave the resolution of names, and thus the check of their addresses, to a proxy.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs"]
async fn proxy_that_allows_names_gets_them() -> anyhow::Result<()> {
    let (dir, address) = (tempfile::tempdir()?, free_address()?);
    std::fs::write(dir.path().join("allowed"), "^localhost$\n")?;
    let config = format!(
        "Listen {}\nPort {}\nFilter \"allowed\"\nFilterDefaultDeny Yes\nLogLevel Critical\n",
        address.ip(),
        address.port()
    );
    std::fs::write(dir.path().join("config"), config)?;
    let mut command = Command::new(needs::program("programs", "tinyproxy")?);
    let _proxy = command.args(["-d", "-c", "config"]).current_dir(&dir).kill_on_drop(true).spawn()?;
    wait::until("the proxy listens", async || Ok(TcpStream::connect(address).await?), |_| true).await?;
    let server = Receiver::start(|request| reply(&request.path, &[])).await?;
    let mut env =
        prepare(&format!("http://localhost:{}", server.address.port()), &format!("[proxy]\nurl = 'http://{address}'"))
            .await?;
    edit_config(&env.harness, |text| text.replace(NO_EGRESS, ""))?;
    env.set_env(&[("FOREBAY_PUBLISH_ALLOW_NETWORKS", "127.0.0.0/8,::1/128")]);
    env.harness.restart().await?;
    let denied = DeniedListener::bind();
    let event = env.send("k", json!([call_server("/ok"), call_server(&format!("http://{}/", denied.address))])).await?;
    env.waits_because(&event, "proxy.resolves_names").await?;
    env.set_env(&[("FOREBAY_PROXY_RESOLVES_NAMES", "true")]);
    env.crash().await?;
    assert_eq!(env.results(&event).await?, ["200 ok", "error failed"]);
    assert_eq!(denied.take_connections(), 0);
    Ok(())
}

/// An operator can list hosts that count as the base URL when the API redirects to them with the same scheme and port.
#[tokio::test(flavor = "multi_thread")]
async fn redirect_keeps_the_credential_only_if_the_operator_allows_it() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    env.edit_manifest("\"sink\"", "{ name = 'server', hosts = ['*'] }")?;
    env.harness.allow_loopback_for_tenants();
    env.harness.restart().await?;
    let other_port = Receiver::start(|request| {
        reply(if request.headers.contains_key("authorization") { "authorized" } else { "anonymous" }, &[])
    })
    .await?;
    let target = format!("http://{}/region", env.api.address);
    for (path, location) in [("/v1/same", target.clone()), ("/v1/other", format!("http://{}/ok", other_port.address))] {
        let headers = HeaderMap::from_iter([(http::header::LOCATION, location.parse()?)]);
        env.answer(path, Reply::Custom { status: StatusCode::FOUND, headers, body: "".into() });
    }
    env.api("PUT", &format!("credentials/key?tenant={TENANT}"), json!({"type": "bearer", "token": "t"})).await?;
    for hosts in ["", "127.0.0.1"] {
        env.forebay(&format!(
            "destination set server url=http://{}/v1 credential=key redirect_hosts={hosts}",
            env.api.address
        ))
        .await?;
        env.run("k", json!([call_server("/same"), call_server(&target)])).await?;
    }
    let mut redirected = env.requests.lock().clone();
    redirected.retain(|request| request.path == "/region");
    let has_token = Vec::from_iter(redirected.iter().map(|request| request.headers.contains_key("authorization")));
    assert_eq!(has_token, [false, false, true, false]);
    assert_eq!(env.run("k", json!([call_server("/other")])).await?, ["200 anonymous"]);
    assert!(!env.try_forebay("destination set server redirect_hosts=*").await?.status.success());
    Ok(())
}

async fn fill_lane_with_one_origin(limit: usize, settings: &str) -> anyhow::Result<()> {
    let server = Receiver::start(|request| reply(&request.path, &[])).await?;
    let mut env = prepare(&format!("http://{}", server.address), &format!("deadline_ms = 300000\n{settings}")).await?;
    env.harness.restart().await?;
    let latch = env.hold("/callback");
    let post =
        json!([{"call": {"to": "server", "method": "POST", "path": format!("http://{}/callback", env.api.address)}}]);
    let runs = 2 * limit + 2;
    for key in 0..runs {
        env.send(&key.to_string(), post.clone()).await?;
    }
    env.await_requests("/callback", limit / 2).await?;
    assert_eq!(env.run("k", json!(vec![call_server("/ok"); 5])).await?, ["200 ok"; 5]);
    assert_eq!(env.requests.lock().len(), limit / 2);
    latch.open();
    env.harness.settle_all().await?;
    assert_eq!(env.requests.lock().len(), runs);
    Ok(())
}

/// Requests to one origin outside the base URL never occupy all of a lane's configured or initial in-flight limit.
#[tokio::test(flavor = "multi_thread")]
async fn origin_that_hangs_leaves_half_of_the_lane() -> anyhow::Result<()> {
    fill_lane_with_one_origin(8, "in_flight_messages = 8").await
}

/// In the other tests, the lane has a small configured limit.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn origin_that_hangs_leaves_half_of_the_initial_limit() -> anyhow::Result<()> {
        fill_lane_with_one_origin(64, "").await
    }
}
