//! Tenants that try to hold all of a host's memory, permits, threads or connections.

use std::net::SocketAddr;

use forebay_testkit::hostile::unanswered_resolver;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Receiver, Reply};
use forebay_testkit::tenant::{Target, Tenant};
use futures_util::future::try_join_all;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::harness::{Harness, edit_config, event_ids};
use crate::support::wait;

const ADMIN_TOKEN: &str = "a-token-of-20-letters";
/// The number of destinations that a tenant may have.
const DESTINATIONS: usize = 16;

pub(crate) async fn prepare(packs: &[&str], settings: &str) -> anyhow::Result<Harness> {
    let harness = Harness::prepare(packs, &format!("[admin]\ntoken = '{ADMIN_TOKEN}'\n{settings}")).await?;
    edit_config(&harness, |text| text.replace("[publish]", "[publish]\ntenant_networks = ['127.0.0.0/8', '::1/128']"))?;
    Ok(harness)
}

pub(crate) async fn create_tenant(harness: &Harness, name: &str) -> anyhow::Result<Tenant> {
    let host = &harness.deployment.host;
    let (admin_token, route) = (ADMIN_TOKEN.to_owned(), "github".to_owned());
    Tenant::create(&Target { intake: host.intake, admin: host.admin, admin_token, route }, name).await
}

/// Sends only the head of a request, and reads only the status of the first response.
async fn stall(tenant: &Tenant, method: &str, path: &str, headers: &str) -> anyhow::Result<(TcpStream, u16)> {
    let request = tenant.request(method, path, Default::default())?;
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4_096)?;
    let mut stream = socket.connect(tenant.target.admin).await?;
    let (uri, token) = (request.uri(), request.headers()["authorization"].to_str()?);
    let head = format!("{method} {uri} HTTP/1.1\r\nhost: localhost\r\nauthorization: {token}\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start).await?;
    Ok((stream, std::str::from_utf8(&start[9..])?.parse()?))
}

async fn wait_for_gauge(admin: SocketAddr, name: &str, condition: impl Fn(f64) -> bool) -> anyhow::Result<()> {
    let read = async || {
        let request = http::Request::get("/metrics").header("authorization", format!("Bearer {ADMIN_TOKEN}"));
        let metrics = Connection::open(admin).await?.send(request.body(Default::default())?).await?;
        Ok(String::from_utf8_lossy(&metrics.body).lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()))
    };
    wait::until(name, read, |value| value.is_some_and(&condition)).await.map(drop)
}

/// Creates a destination for each of `settings`, and waits until a message to each has had an attempt. Returns the
/// states of the messages.
pub(crate) async fn send_to_each(tenant: &Tenant, settings: Vec<Value>) -> anyhow::Result<Vec<Value>> {
    let mut messages = Vec::new();
    for (number, settings) in settings.iter().enumerate() {
        tenant.set_destination(&format!("d{number}"), settings).await?;
        messages.push(json!({"destination": tenant.destination(&format!("d{number}")), "body": 1}));
    }
    tenant.call("POST", "messages", &json!({"messages": messages})).await?;
    let states = async || {
        let page = tenant.call("GET", "messages", &Value::Null).await?.json()?;
        Ok(page["items"].as_array().into_iter().flatten().map(|message| message["state"].clone()).collect())
    };
    let is_attempted = |state: &Value| state != "scheduled" && state != "publishing";
    wait::until("every message has had an attempt", states, |states: &Vec<Value>| states.iter().all(is_attempted)).await
}

/// A response counts against its tenant's share of memory until it is written.
#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_hold_only_their_tenants_share_of_memory() -> anyhow::Result<()> {
    // Responses get 8 MiB.
    let mut harness = prepare(&["github"], "[memory]\nbuffers_mib = 128").await?;
    harness.restart().await?;
    let mut fixtures = Vec::new();
    for name in ["hostile", "quiet"] {
        let tenant = create_tenant(&harness, name).await?;
        let webhook = tenant.webhook_request("large", "x".repeat(1 << 20).into())?;
        let receipt = Connection::open(tenant.target.intake).await?.send(webhook).await?;
        fixtures.push((tenant, format!("events/{}/fixture", event_ids(&receipt)?[0])));
    }
    let [(hostile, unread_path), (quiet, path)] = &fixtures[..] else { unreachable!() };
    let mut unread = Vec::new();
    while let (socket, 200) = stall(hostile, "GET", unread_path, "").await? {
        unread.push(socket);
        assert!(unread.len() < 24, "responses are not limited");
    }
    assert!(quiet.call("GET", path, &Value::Null).await?.body.len() > 1 << 20);
    drop(unread);
    let unsent = r#"forebay_admin_response_bytes{callers="tenants"}"#;
    wait_for_gauge(hostile.target.admin, unsent, |bytes| bytes == 0.0).await?;
    hostile.call("GET", unread_path, &Value::Null).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn withheld_bodies_hold_no_request_permits() -> anyhow::Result<()> {
    let mut harness = prepare(&[], "[intake]\nrequests_max = 16").await?;
    harness.restart().await?;
    let mut withheld = Vec::new();
    for (name, count) in [("a", 32), ("b", 8), ("c", 4), ("quiet", 0)] {
        let tenant = create_tenant(&harness, name).await?;
        for path in ["messages", "tokens"].into_iter().flat_map(|path| [path].repeat(count)) {
            let (socket, status) =
                stall(&tenant, "POST", path, "content-length: 9\r\nexpect: 100-continue\r\n").await?;
            assert_eq!(status, 100, "{name}: {path}");
            withheld.push(socket);
        }
        let settings = json!({"url": format!("http://{}/", harness.sink.address())});
        assert_eq!(send_to_each(&tenant, vec![settings]).await?, ["published"]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_to_many_hosts_are_kept_alive() -> anyhow::Result<()> {
    let mut harness = prepare(&[], "").await?;
    harness.restart().await?;
    let receivers =
        try_join_all((0..5 * DESTINATIONS).map(|_| Receiver::start(|_| Reply::Status(StatusCode::OK)))).await?;
    let send = async |(number, receivers): (usize, &[Receiver])| {
        let settings = receivers.iter().map(|receiver| json!({"url": format!("http://{}/", receiver.address)}));
        send_to_each(&create_tenant(&harness, &format!("t{number}")).await?, settings.collect()).await
    };
    try_join_all(receivers.chunks(DESTINATIONS).enumerate().map(send)).await?;
    let admin = harness.deployment.host.admin;
    wait_for_gauge(admin, "forebay_publish_channels", |channels| channels >= receivers.len() as f64).await
}

/// A unit test of `forebay-platform` counts the threads that such lookups hold.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn unanswered_names_do_not_fail_other_deliveries() -> anyhow::Result<()> {
        let mut harness = prepare(&[], "").await?;
        let resolver = unanswered_resolver(harness.deployment.path())?;
        harness.deployment.host.env.push(("LD_PRELOAD", resolver.display().to_string()));
        harness.restart().await?;
        let attack = async |number| {
            let tenant = create_tenant(&harness, &format!("t{number}")).await?;
            let settings =
                |name| json!({"url": format!("http://n{name}.t{number}.unanswered.test/"), "deadline_ms": 100});
            send_to_each(&tenant, (0..DESTINATIONS).map(settings).collect()).await
        };
        try_join_all((0..16).map(attack)).await?;
        let settings = json!({"url": format!("http://localhost:{}/", harness.sink.address().port())});
        assert_eq!(send_to_each(&create_tenant(&harness, "quiet").await?, vec![settings]).await?, ["published"]);
        Ok(())
    }
}
