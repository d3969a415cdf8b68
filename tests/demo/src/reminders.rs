//! Step 4: cancels one scheduled reminder and reschedules the other to fire early.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_platform::env;
use forebay_testkit::http::{self as testkit_http, HttpResponse};
use http::StatusCode;
use serde_json::json;

use super::{AdmittedWebhook, Demo, print};

/// New delay of the first reminder.
const DELAY: Duration = Duration::from_millis(1_500);
/// How long to wait for the reminder after its due time.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Cancels and reschedules the reminders, and checks that only the rescheduled one is delivered.
pub(super) async fn run(demo: &Demo, admitted: &[AdmittedWebhook]) -> anyhow::Result<()> {
    let mut reminders = Vec::new();
    for entry in admitted.iter().filter(|entry| entry.scripted.delivery.event == "pull_request") {
        let event = demo.event(&entry.event).await?;
        let scheduled = event.messages.into_iter().find(|message| message.state == MessageState::Scheduled);
        reminders
            .push(scheduled.with_context(|| format!("{}: no reminder was scheduled", entry.scripted.description))?.id);
    }
    let [first, second] = reminders[..] else { bail!("expected two reminders: {reminders:?}") };

    let cancelled = post(demo, second, "cancel", json!({})).await?;
    ensure!(cancelled.status == StatusCode::OK, "cancel: {cancelled:?}");
    print::line(format_args!("{second}  cancelled"));

    let rescheduled = post(demo, first, "reschedule", json!({ "delay_ms": DELAY.as_millis() as u64 })).await?;
    ensure!(rescheduled.status == StatusCode::OK, "reschedule: {rescheduled:?}");
    print::line(format_args!("{first}  rescheduled to {} ms from now", DELAY.as_millis()));
    wait_for_delivery(demo, first).await?;

    let late = post(demo, first, "cancel", json!({})).await?;
    ensure!(late.status == StatusCode::CONFLICT && late.json()?["error"]["code"] == "too_late", "cancel: {late:?}");
    print::line(format_args!("{first}  cancelling after delivery fails with too_late"));
    let key = demo.message(second).await?.idempotency_key;
    ensure!(demo.sink.attempts(&key).is_empty(), "a cancelled reminder was sent");
    Ok(())
}

async fn wait_for_delivery(demo: &Demo, id: MessageId) -> anyhow::Result<()> {
    let message = demo.message(id).await?;
    let due_at = message.summary.due_at;
    let deadline = demo.env.clock.monotonic() + DELAY + DELIVERY_TIMEOUT;
    let received = loop {
        if let Some(received) = demo.sink.attempts(&message.idempotency_key).pop() {
            break received;
        }
        ensure!(demo.env.clock.monotonic() < deadline, "{id} did not fire:\n{}", demo.deployment.host.log_tail());
        env::sleep(POLL_INTERVAL).await;
    };
    ensure!(received.received_at >= due_at, "{id} was delivered early");
    print::line(format_args!(
        "{id}  received {} after its due time",
        print::offset(received.received_at.since(due_at))
    ));
    Ok(())
}

async fn post(demo: &Demo, id: MessageId, command: &str, body: serde_json::Value) -> anyhow::Result<HttpResponse> {
    testkit_http::post(demo.deployment.host.admin, &format!("/api/v1/messages/{id}/{command}"), &body).await
}
