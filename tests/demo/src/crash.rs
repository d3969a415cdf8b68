//! Step 5: kills the host with SIGKILL under load, restarts it, and accounts for every event.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_api::Stats;
use forebay_core::model::message::MessageState;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;
use forebay_testkit::deployment::{GITHUB_SECRET, TENANT};
use forebay_testkit::github::{Webhook, push_body};
use forebay_testkit::http::Connection;
use forebay_testkit::process::HostProcess;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Demo, event_id, print};

const DELIVERY_COUNT: usize = 400;
/// The host is killed once this many webhooks have been acknowledged.
const KILL_AFTER: usize = 150;
const CONNECTIONS: usize = 8;
/// Each repository has its own lane.
const REPOSITORIES: usize = 20;
const BODY_BYTES: usize = 3_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for recovery. Work that was claimed before the crash must first wait for its lease to expire.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Kills and restarts the host, and checks that nothing was lost.
pub(super) async fn run(demo: &Demo, host: HostProcess) -> anyhow::Result<HostProcess> {
    let deliveries: Vec<Webhook> = (0..DELIVERY_COUNT).map(delivery).collect();
    let before = demo.get_json::<Stats>("/api/v1/stats").await?;
    let received_before = demo.sink.received().len();

    let pid = host.pid()?;
    let (accepted, in_flight) = deliver_until_killed(demo, host, &deliveries).await?;
    let unsent = DELIVERY_COUNT - accepted.len() - in_flight;
    print::line(format_args!(
        "killed process {pid} with SIGKILL during {DELIVERY_COUNT} webhooks for {REPOSITORIES} repositories:"
    ));
    print::line(format_args!("  {} acknowledged, {in_flight} in flight, {unsent} not sent", accepted.len()));
    print::line(format_args!("  {} messages received so far", demo.sink.received().len() - received_before));

    let host = demo.start().await?;
    for event in &accepted {
        demo.event(event).await.with_context(|| format!("acknowledged event {event} was lost"))?;
    }
    print::line(format_args!("all {} acknowledged events survived", accepted.len()));
    resend(demo, &deliveries, &accepted).await?;

    let emitted = wait_for_recovery(demo, &before).await?;
    show_totals(demo, emitted, received_before)?;
    Ok(host)
}

fn delivery(number: usize) -> Webhook {
    let body = push_body(number % REPOSITORIES, BODY_BYTES);
    Webhook::signed(GITHUB_SECRET.as_bytes(), format!("c0ffee00-cc78-11e3-81ab-{number:012x}"), "push", body)
}

/// Sends webhooks concurrently and kills the host partway through.
///
/// Returns the IDs of the acknowledged Events and the number of requests that got no response.
async fn deliver_until_killed(
    demo: &Demo,
    host: HostProcess,
    deliveries: &[Webhook],
) -> anyhow::Result<(BTreeSet<String>, usize)> {
    let load = Arc::new(Load {
        deliveries: deliveries.to_vec(),
        next: AtomicUsize::new(0),
        accepted: Mutex::default(),
        accepted_count: watch::channel(0).0,
    });
    let intake = demo.deployment.host.intake;
    let workers: Vec<_> = (0..CONNECTIONS).map(|_| env::spawn("demo sender", deliver(load.clone(), intake))).collect();
    load.accepted_count.subscribe().wait_for(|accepted| *accepted >= KILL_AFTER).await?;
    host.kill().await?;
    let mut in_flight = 0;
    for worker in workers {
        in_flight += worker.await?;
    }
    let accepted = load.accepted.lock().clone();
    Ok((accepted, in_flight))
}

struct Load {
    deliveries: Vec<Webhook>,
    next: AtomicUsize,
    accepted: Mutex<BTreeSet<String>>,
    accepted_count: watch::Sender<usize>,
}

/// Sends webhooks until none are left or the host dies. Returns the number of requests without a response (0 or 1).
async fn deliver(load: Arc<Load>, intake: std::net::SocketAddr) -> usize {
    let Ok(mut connection) = Connection::open(intake).await else { return 0 };
    let path = format!("/in/{TENANT}/github");
    while let Some(delivery) = load.deliveries.get(load.next.fetch_add(1, Ordering::Relaxed)) {
        let Ok(request) = delivery.request(&intake.to_string(), &path) else { return 1 };
        let Ok(response) = connection.send(request).await else { return 1 };
        if response.status == StatusCode::ACCEPTED
            && let Ok(event) = event_id(&response)
        {
            let mut accepted = load.accepted.lock();
            accepted.insert(event);
            load.accepted_count.send_replace(accepted.len());
        }
    }
    0
}

/// Resends every delivery, as a retrying provider would, and checks deduplication.
async fn resend(demo: &Demo, deliveries: &[Webhook], accepted: &BTreeSet<String>) -> anyhow::Result<()> {
    let mut duplicates = 0;
    let mut unacknowledged = 0;
    for delivery in deliveries {
        let response = demo.deliver(delivery).await?;
        ensure!(response.status == StatusCode::ACCEPTED, "a resent webhook was refused: {response:?}");
        let event = event_id(&response)?;
        match (response.json()?["duplicate"] == true, accepted.contains(&event)) {
            (true, true) => duplicates += 1,
            (true, false) => unacknowledged += 1,
            (false, true) => anyhow::bail!("acknowledged event {event} was admitted twice"),
            (false, false) => {}
        }
    }
    ensure!(duplicates == accepted.len(), "only {duplicates} of {} duplicates were detected", accepted.len());
    print::line(format_args!(
        "resent all {DELIVERY_COUNT}: {duplicates} acknowledged duplicates, {unacknowledged} stored but never acknowledged, {} new",
        DELIVERY_COUNT - duplicates - unacknowledged
    ));
    Ok(())
}

/// Waits until all events are done and their messages are published. Returns the number of messages.
async fn wait_for_recovery(demo: &Demo, before: &Stats) -> anyhow::Result<usize> {
    let started_at = demo.env.clock.monotonic();
    loop {
        let stats = demo.get_json::<Stats>("/api/v1/stats").await?;
        let elapsed = demo.env.clock.monotonic() - started_at;
        ensure!(
            stats.runs[&WorkState::Dead] == 0 && stats.messages[&MessageState::Dead] == 0,
            "unexpected dead runs or messages: {stats:?}"
        );
        let done = stats.runs[&WorkState::Done] - before.runs[&WorkState::Done] == DELIVERY_COUNT as u64;
        let pending = stats.messages[&MessageState::Publishing]
            + stats.messages[&MessageState::RetryWait]
            + stats.messages[&MessageState::Uncertain];
        if done && pending == 0 && stats.messages[&MessageState::Scheduled] <= before.messages[&MessageState::Scheduled]
        {
            print::line(format_args!(
                "{DELIVERY_COUNT} Events, {DELIVERY_COUNT} done, 0 dead, {} s after the restart",
                elapsed.as_secs()
            ));
            return Ok(usize::try_from(
                stats.messages[&MessageState::Published] - before.messages[&MessageState::Published],
            )?);
        }
        ensure!(
            elapsed < SETTLE_TIMEOUT,
            "timed out waiting for recovery: {stats:?}\n{}",
            demo.deployment.host.log_tail()
        );
        env::sleep(POLL_INTERVAL).await;
    }
}

fn show_totals(demo: &Demo, emitted: usize, received_before: usize) -> anyhow::Result<()> {
    let received = demo.sink.received();
    let new_messages = &received[received_before..];
    let distinct: BTreeSet<&str> = new_messages.iter().map(|received| received.id.as_str()).collect();
    ensure!(emitted == DELIVERY_COUNT, "{emitted} messages were published for {DELIVERY_COUNT} events");
    ensure!(distinct.len() == emitted, "{} of {emitted} messages arrived", distinct.len());
    print::line(format_args!(
        "{emitted} messages published, {} received, {} repeated with the same webhook-id",
        distinct.len(),
        new_messages.len() - distinct.len()
    ));
    Ok(())
}
