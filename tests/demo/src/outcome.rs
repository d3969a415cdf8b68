//! Step 3: prints when each Event completed each stage of the pipeline.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use forebay_api::{EventDetail, MessageSummary, Run};
use forebay_core::model::message::MessageState;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;
use forebay_platform::env;
use forebay_testkit::deployment::DESTINATION_SECRET;

use super::{AdmittedWebhook, Demo, print};

/// Time allowed for an event to finish and for its due messages to arrive.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until each event is done, and shows its stages.
pub(super) async fn run(demo: &Demo, admitted: &[AdmittedWebhook]) -> anyhow::Result<()> {
    for (index, entry) in admitted.iter().enumerate() {
        let event = wait_until_settled(demo, &entry.event).await?;
        let admitted_at = event.received_at;
        let run = event.runs.first().context("event has no run")?;
        show_run(index + 1, entry, run, admitted_at)?;
        for message in &event.messages {
            show_message(demo, message, admitted_at).await?;
        }
    }
    Ok(())
}

/// Waits until the event is done and all of its due messages have finished.
pub(super) async fn wait_until_settled(demo: &Demo, id: &str) -> anyhow::Result<EventDetail> {
    let deadline = demo.env.clock.monotonic() + SETTLE_TIMEOUT;
    loop {
        let event = demo.event(id).await?;
        let now = demo.env.now();
        let due = |message: &MessageSummary| message.due_at <= now;
        let done = event.runs.iter().all(|item| item.finished_at.is_some());
        if done && event.messages.iter().all(|message| message.finished_at.is_some() || !due(message)) {
            return Ok(event);
        }
        if demo.env.clock.monotonic() > deadline {
            bail!(
                "{id} is not done after {} s: {event:?}\n{}",
                SETTLE_TIMEOUT.as_secs(),
                demo.deployment.host.log_tail()
            );
        }
        env::sleep(POLL_INTERVAL).await;
    }
}

fn show_run(number: usize, entry: &AdmittedWebhook, item: &Run, admitted_at: Timestamp) -> anyhow::Result<()> {
    ensure!(item.state == WorkState::Done, "{}: {item:?}", entry.scripted.description);
    let finished_at = item.finished_at.context("finished run has no `finished_at`")?;
    let status = if item.ignored { "ignored" } else { "done" };
    print::line(format_args!(
        "{number:>3}  {:<13} {:<22} admitted {}  claimed {}x  {status} {:>8}   {}",
        entry.scripted.delivery.event,
        entry.scripted.description,
        time_of_day(admitted_at)?,
        item.attempt,
        print::offset(finished_at.since(admitted_at)),
        item.note.as_deref().unwrap_or_default(),
    ));
    Ok(())
}

async fn show_message(demo: &Demo, message: &MessageSummary, admitted_at: Timestamp) -> anyhow::Result<()> {
    let since = |time: Timestamp| print::offset(time.since(admitted_at));
    let Some(finished_at) = message.finished_at else {
        print::line(format_args!("       to {}, scheduled, due {}", message.destination, since(message.due_at)));
        return Ok(());
    };
    ensure!(message.state == MessageState::Published, "{message:?}");
    let detail = demo.message(message.id).await?;
    let attempts = demo.sink.attempts(&detail.idempotency_key);
    let received = attempts.first().with_context(|| format!("{} never arrived", message.id))?;
    ensure!(received.is_signed_with(DESTINATION_SECRET), "{} has an invalid signature", message.id);
    print::line(format_args!(
        "       to {}: admitted {}, received {}, published {}, signature valid",
        message.destination,
        since(detail.admitted_at.context("published message has no `admitted_at`")?),
        print::offset(received.received_at.since(admitted_at)),
        since(finished_at),
    ));
    Ok(())
}

/// Formats the time of day in UTC.
fn time_of_day(time: Timestamp) -> anyhow::Result<String> {
    let text = time.to_string();
    let (_, clock) = text.split_once('T').context("timestamp has no `T` separator")?;
    Ok(clock.trim_end_matches('Z').to_owned())
}
