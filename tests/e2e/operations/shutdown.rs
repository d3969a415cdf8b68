//! Graceful shutdown on SIGTERM and forced exit on a second signal. Neither may lose data.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::github::push_body;
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::Reply;
use http::StatusCode;
use rustix::process::Signal;

use crate::support::admin::count;
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::partial_request::{PartialRequest, UPLOAD_BYTES};
use crate::support::{received, wait};

/// Webhooks sent before the signal.
const DELIVERIES: usize = 60;

/// Sends [`DELIVERIES`] webhooks on one connection and returns their event IDs.
async fn deliver(harness: &Harness) -> anyhow::Result<Vec<String>> {
    let intake = harness.deployment.host.intake;
    let mut connection = Connection::open(intake).await?;
    let mut acknowledged = Vec::new();
    for number in 0..DELIVERIES {
        let delivery = signed(format!("delivery-{number}"), "push", push_body(number % 7, 2_000));
        let request = delivery.request(&intake.to_string(), &format!("/in/{TENANT}/github"))?;
        let response = connection.send(request).await?;
        assert_eq!(response.status, StatusCode::ACCEPTED);
        acknowledged.extend(event_ids(&response)?);
    }
    Ok(acknowledged)
}

async fn restart_and_assert_done(harness: &mut Harness, acknowledged: &[String]) -> anyhow::Result<()> {
    harness.restart().await?;
    harness.settle().await?;
    for event in acknowledged {
        let detail = harness.admin().event(event).await?;
        assert_eq!(detail["runs"][0]["status"], "succeeded", "{detail}");
        assert_eq!(detail["messages"].as_array().map(Vec::len), Some(1), "{detail}");
        assert_eq!(detail["messages"][0]["state"], "published", "{detail}");
    }
    assert_eq!(received::messages(&harness.sink).len(), acknowledged.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_host_rejects_new_requests() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["github"]).await?;
    harness.sink.set_reply(Reply::Delayed(Duration::from_secs(3)));
    let acknowledged = deliver(&harness).await?;
    let is_publishing = |stats: &serde_json::Value| count(stats, "messages", "publishing") > 0;
    wait::until("a message is in flight", async || harness.admin().stats().await, is_publishing).await?;
    let host = harness.take_host()?;
    host.signal(Signal::TERM)?;
    let late = signed("too-late", "push", push_body(1, 2_000));
    let try_deliver = async || {
        let response = harness.deliver(&late).await;
        Ok(response.map(|response| response.status))
    };
    // Requests succeed until the signal is handled, then get 503, and finally fail to connect.
    let is_rejected = |response: &Result<StatusCode, anyhow::Error>| !matches!(response, Ok(StatusCode::ACCEPTED));
    let response = wait::until("the host rejects requests", try_deliver, is_rejected).await?;
    assert!(response.map_or(true, |status| status == StatusCode::SERVICE_UNAVAILABLE));
    assert_eq!(host.wait().await?.code(), Some(0), "{}", harness.deployment.host.log_tail());
    harness.sink.set_reply(Reply::OK);
    harness.restart().await?;
    for event in &acknowledged {
        harness.admin().event(event).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_request_body_does_not_delay_shutdown() -> anyhow::Result<()> {
    // The request deadline exceeds the shutdown timeout, so waiting for the client would fail the shutdown.
    let settings = "[intake]\ndeadline_ms = 60_000\n[shutdown]\ntimeout_seconds = 20\n";
    let mut harness = Harness::start_with(&["github"], settings).await?;
    let mut slow = PartialRequest::start(&harness, "slow", &String::from_utf8(push_body(1, 2_000))?).await?;
    harness.admin().wait_for_metric(UPLOAD_BYTES, 1.0).await?;
    let host = harness.take_host()?;
    host.signal(Signal::TERM)?;
    let response = slow.read_response().await?.to_ascii_lowercase();
    assert!(response.starts_with("http/1.1 503"), "{response}");
    assert!(response.contains("\r\nretry-after: ") && response.contains("\r\nconnection: close\r\n"), "{response}");
    assert_eq!(host.wait().await?.code(), Some(0), "{}", harness.deployment.host.log_tail());
    harness.restart().await?;
    assert!(harness.admin().events().await?.is_empty());
    Ok(())
}

/// Starts publish attempts that outlast the shutdown timeout. Returns the acknowledged event IDs.
async fn start_hanging_attempts(harness: &Harness) -> anyhow::Result<Vec<String>> {
    harness.sink.set_reply(Reply::Delayed(Duration::from_secs(600)));
    let acknowledged = deliver(harness).await?;
    let is_publishing = |stats: &serde_json::Value| count(stats, "messages", "publishing") > 0;
    wait::until("a message is in flight", async || harness.admin().stats().await, is_publishing).await?;
    Ok(acknowledged)
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_timeout_exits_nonzero_without_data_loss() -> anyhow::Result<()> {
    let mut harness = Harness::start_with(&["github"], "[shutdown]\ntimeout_seconds = 1\n").await?;
    let acknowledged = start_hanging_attempts(&harness).await?;
    let status = harness.stop().await?;
    let log = harness.deployment.host.log_tail();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("shutdown timed out after 1 s while ") && !log.contains("panicked"), "{log}");
    harness.sink.set_reply(Reply::OK);
    restart_and_assert_done(&mut harness, &acknowledged).await
}

#[tokio::test(flavor = "multi_thread")]
async fn second_signal_forces_exit_without_data_loss() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["github"]).await?;
    let acknowledged = start_hanging_attempts(&harness).await?;
    let host = harness.take_host()?;
    host.signal(Signal::TERM)?;
    let draining = async || {
        let response = forebay_testkit::http::get(harness.deployment.host.admin, "/readyz").await;
        Ok(response.map(|response| response.status).ok())
    };
    wait::until("the host is draining", draining, |status| *status != Some(StatusCode::OK)).await?;
    host.signal(Signal::TERM)?;
    let exit = tokio::time::timeout_at(env::deadline(Duration::from_secs(20)), host.wait()).await;
    let log = harness.deployment.host.log_tail();
    let status = exit.map_err(|_| anyhow::anyhow!("the host did not exit: {log}"))??;
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("forced shutdown"), "{log}");
    harness.sink.set_reply(Reply::OK);
    restart_and_assert_done(&mut harness, &acknowledged).await
}

#[tokio::test(flavor = "multi_thread")]
async fn service_reports_its_state_and_survives_sighup() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "").await?;
    let socket = harness.deployment.path().join("notify");
    let manager = tokio::net::UnixDatagram::bind(&socket)?;
    let next_state = async || {
        let mut state = Vec::with_capacity(64);
        manager.recv_buf(&mut state).await?;
        anyhow::Ok(String::from_utf8(state)?)
    };
    let command = &mut harness.deployment.host;
    let journal = std::fs::File::create(&command.log)?.metadata()?;
    command.env.push(("NOTIFY_SOCKET", socket.display().to_string()));
    command.env.push(("JOURNAL_STREAM", format!("{}:{}", journal.dev(), journal.ino())));
    let host = command.spawn()?;
    assert_eq!(next_state().await?.trim(), "READY=1");
    harness.admin().stats().await?;

    host.signal(Signal::HUP)?;
    let log = async || Ok(harness.deployment.host.log_tail());
    let has_warning = |log: &String| log.lines().any(|line| line.starts_with("<4>") && line.contains("SIGHUP"));
    wait::until("the signal is logged as a warning", log, has_warning).await?;
    assert!(host.stop().await?.success());
    assert_eq!(next_state().await?.trim(), "STOPPING=1");
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn sigterm_drains_and_loses_nothing() -> anyhow::Result<()> {
        let mut harness = Harness::start(&["github"]).await?;
        let acknowledged = deliver(&harness).await?;
        let status = harness.stop().await?;
        assert_eq!(status.code(), Some(0), "{}", harness.deployment.host.log_tail());
        restart_and_assert_done(&mut harness, &acknowledged).await
    }
}
