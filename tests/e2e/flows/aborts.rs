//! A request in flight must be aborted when its run is cancelled by force or erased, or its tenant is deleted.

use forebay_platform::outbound::testing::{Sink, SinkResponse};

use super::*;

/// Starts the hosts, whose destination `slow` never finishes a response. Only an abort ends its requests in time.
async fn start() -> anyhow::Result<(TestEnv, Sink)> {
    let sink = Sink::start(|request| {
        let head = |bytes: u32| format!("HTTP/1.1 200 OK\r\ncontent-length: {bytes}\r\n\r\n");
        match request.request_line.split(' ').nth(1).unwrap() {
            "/stream" => SinkResponse::Drip(head(60_000)),
            "/download" => SinkResponse::Drip(head(3_000_000)),
            _ => SinkResponse::Hang,
        }
    })
    .await;
    let settings = format!(
        "[objects]\nreserve_mib = 0\n[destinations.slow]\nurl = 'http://{}'\ndeadline_ms = 300000",
        sink.address
    );
    let mut env = TestEnv::prepare("", &settings).await?;
    env.edit_manifest("\"sink\"", "\"slow\"")?;
    env.start_hosts().await?;
    Ok((env, sink))
}

/// Starts a run whose last step is a request to `slow`, and returns its ID.
async fn begin(env: &TestEnv, tenant: &str, request: &Value) -> anyhow::Result<String> {
    let mut request = request.clone();
    request["to"] = "slow".into();
    let ops =
        if request["blob"].is_null() { json!([{"call": request}]) } else { json!([call("/huge"), {"call": request}]) };
    let event = env.send_to(tenant, json!({"key": "k", "ops": ops})).await?;
    let item = env.item(&event, 0, |item| item["steps"][0].is_object()).await?;
    Ok(item["id"].as_str().context("no run")?.to_owned())
}

async fn await_disconnect(sink: &Sink) -> anyhow::Result<()> {
    wait::until("the request is aborted", async || Ok(*sink.open.borrow()), |open| *open == 0).await.map(drop)
}

/// A forced cancellation aborts the run's requests in flight, on every host.
#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn forced_cancellation_aborts_the_request_in_flight() -> anyhow::Result<()> {
    let (env, mut sink) = start().await?;
    let stream = json!({"method": "POST", "path": "/stream"});
    let upload = json!({"method": "PUT", "path": "/upload", "blob": {}});
    let requests = [(&stream, false), (&stream, true), (&json!({"path": "/download"}), false), (&upload, false)];
    for ((request, is_queued), host) in requests.into_iter().zip(Vec::from_iter(env.hosts()).into_iter().cycle()) {
        if is_queued {
            env.forebay("lane set slow paused").await?;
        }
        let run = begin(&env, TENANT, request).await?;
        env.forebay("lane set slow open").await?;
        sink.next().await;
        let response = host.admin().post(&format!("/api/v1/runs/{run}/cancel?force=true"), json!({})).await?;
        ensure!(response.status == 200, "{response:?}");
        await_disconnect(&sink).await?;
    }
    env.harness.settle_all().await?;
    assert!(sink.received.is_empty(), "an aborted request was repeated");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_of_a_run_aborts_its_request() -> anyhow::Result<()> {
    let (env, mut sink) = start().await?;
    let run = begin(&env, TENANT, &json!({"path": "/stream"})).await?;
    sink.next().await;
    let command = format!("run erase {run} --yes");
    tokio::try_join!(env.forebay(&command), await_disconnect(&sink)).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_of_a_tenant_aborts_its_requests() -> anyhow::Result<()> {
    let (env, mut sink) = start().await?;
    env.forebay("tenant create acme").await?;
    begin(&env, "acme", &json!({"path": "/stream"})).await?;
    sink.next().await;
    tokio::try_join!(env.forebay("tenant delete acme --yes"), await_disconnect(&sink)).map(drop)
}
