//! End-to-end invariants, checked after fault injection.
//!
//! - Every acknowledged delivery is exactly one Event, and that Event is done.
//! - Events of one source finished in order.
//! - Every message arrived unless it was cancelled, and none arrived early.
//! - Every duplicate is explained by an uncertain attempt.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use forebay_core::model::time::Timestamp;

use crate::support::harness::Harness;
use crate::support::provider::AckedWebhook;
use crate::support::received;

/// Asserts all invariants for the `acknowledged` webhooks.
///
/// `cancelled` maps message IDs to the time their cancellation was acknowledged.
pub(crate) async fn assert_invariants(
    harness: &Harness,
    acknowledged: &[AckedWebhook],
    cancelled: &BTreeMap<String, Timestamp>,
) -> anyhow::Result<()> {
    assert_one_event_per_delivery(harness, acknowledged).await?;
    assert_source_order(harness, acknowledged).await?;
    assert_messages_delivered(harness, acknowledged, cancelled).await?;
    assert_no_lane_repairs(harness).await
}

/// A repair by the lane sweep would indicate a bug in head promotion.
async fn assert_no_lane_repairs(harness: &Harness) -> anyhow::Result<()> {
    let repairs = harness.admin().metric("forebay_lane_repairs_total").await?;
    assert_eq!(repairs, Some(0.0), "the sweep had to repair stuck lanes");
    Ok(())
}

async fn assert_one_event_per_delivery(harness: &Harness, acknowledged: &[AckedWebhook]) -> anyhow::Result<()> {
    let events = harness.admin().events().await?;
    let stored: BTreeSet<&str> = events.iter().filter_map(|event| event["id"].as_str()).collect();
    let expected: BTreeSet<&str> = acknowledged.iter().map(|delivery| delivery.event.as_str()).collect();
    assert_eq!(expected.len(), acknowledged.len(), "two deliveries became one Event");
    assert_eq!(stored, expected, "stored and acknowledged events differ");
    for event in &events {
        assert_eq!(event["status"], "succeeded", "{event}");
    }
    Ok(())
}

async fn assert_source_order(harness: &Harness, acknowledged: &[AckedWebhook]) -> anyhow::Result<()> {
    let mut lanes: BTreeMap<usize, Vec<(usize, String)>> = BTreeMap::new();
    for delivery in acknowledged {
        let detail = harness.admin().event(&delivery.event).await?;
        let items = detail["runs"].as_array().context("event has no `runs`")?;
        assert_eq!(items.len(), 1, "{detail}");
        let finished_at = items[0]["finished_at"].as_str().context("work item is not finished")?.to_owned();
        lanes.entry(delivery.source.0).or_default().push((delivery.source.1, finished_at));
    }
    for (lane, mut items) in lanes {
        items.sort();
        // RFC 3339 timestamps in UTC sort lexicographically.
        assert!(items.is_sorted_by(|a, b| a.1 <= b.1), "lane {lane} was processed out of order: {items:?}");
    }
    Ok(())
}

async fn assert_messages_delivered(
    harness: &Harness,
    acknowledged: &[AckedWebhook],
    cancelled: &BTreeMap<String, Timestamp>,
) -> anyhow::Result<()> {
    let arrived = received::messages(&harness.sink);
    let mut stored = Vec::new();
    for message in harness.admin().messages().await? {
        let id = message["id"].as_str().context("message has no `id`")?;
        stored.push(harness.admin().get(&format!("/api/v1/messages/{id}")).await?);
    }
    let keys: BTreeSet<&str> = stored.iter().filter_map(|message| message["idempotency_key"].as_str()).collect();
    assert_eq!(keys.len(), stored.len(), "duplicate idempotency key");
    assert!(arrived.keys().all(|key| keys.contains(key.as_str())), "received a message that was never emitted");
    let (mut cancelled_ids, mut duplicates) = (BTreeSet::new(), 0);
    let mut due: BTreeMap<&str, Vec<Timestamp>> = BTreeMap::new();
    for message in &stored {
        let due_at = parse_time(message["due_at"].as_str().context("message has no `due_at`")?)?;
        let arrivals = arrived.get(message["idempotency_key"].as_str().context("message has no key")?);
        let arrivals = arrivals.map(Vec::as_slice).unwrap_or_default();
        assert!(arrivals.iter().all(|arrival| arrival.received_at >= due_at), "{message} arrived early");
        let uncertain = message["uncertain_attempts"].as_u64().context("message has no `uncertain_attempts`")?;
        let arrived = arrivals.len() as u64;
        let id = message["id"].as_str().context("message has no `id`")?;
        if message["state"] == "cancelled" {
            // The sink and the canceller share a clock, so their timestamps are comparable.
            if let Some(cancelled_at) = cancelled.get(id) {
                let is_in_time = arrivals.iter().all(|arrival| arrival.received_at <= *cancelled_at);
                assert!(is_in_time, "{message} arrived after it was cancelled");
            }
            assert_eq!((arrived, uncertain), (0, 0), "{message} was cancelled but may have been delivered");
            cancelled_ids.insert(id);
        } else {
            assert_eq!(message["state"], "published", "{message}");
            assert!(arrived > 0, "{message} never arrived");
            assert!(arrived - 1 <= uncertain, "{message} arrived {arrived} times");
            duplicates += arrived - 1;
        }
        due.entry(message["event_id"].as_str().context("message has no `event_id`")?).or_default().push(due_at);
    }
    println!("{} messages, {} cancelled, {duplicates} duplicates", stored.len(), cancelled_ids.len());
    assert!(cancelled.keys().all(|id| cancelled_ids.contains(id.as_str())), "an acknowledged cancellation was lost");
    for delivery in acknowledged {
        let due = due.get(delivery.event.as_str()).with_context(|| format!("{} emitted nothing", delivery.event))?;
        let Some(until) = delivery.delayed_until else {
            assert_eq!(due.len(), 1, "{delivery:?}");
            continue;
        };
        // Two of the three messages are delayed. The third is due as soon as it is stored.
        assert_eq!(due.len(), 3, "{delivery:?}");
        assert!(due.iter().filter(|due| **due >= until).count() >= 2, "{delivery:?}: {due:?}");
    }
    Ok(())
}

fn parse_time(text: &str) -> anyhow::Result<Timestamp> {
    let time: jiff::Timestamp = text.parse().with_context(|| format!("invalid timestamp `{text}`"))?;
    Ok(Timestamp::from_millis(time.as_millisecond()))
}
