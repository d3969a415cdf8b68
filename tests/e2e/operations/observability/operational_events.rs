//! Operational events, sent to the harness's `notifications` destination.

use forebay_testkit::apply;
use forebay_testkit::deployment::{DESTINATION_SECRET, destination};
use forebay_testkit::process::free_address;
use forebay_testkit::receiver::{Receiver, Reply};
use http::StatusCode;

use super::*;
use crate::support::wait;

const SETTINGS: &str = "[operational_events]\ndestination = 'notifications'\ninterval_seconds = 1\n";

/// Returns the distinct events of one type that the sink has received.
fn events(host: &Harness, kind: &str) -> Vec<Value> {
    let mut requests = host.sink.received();
    requests.sort_by(|a, b| a.id.cmp(&b.id));
    requests.dedup_by(|a, b| a.id == b.id);
    assert!(requests.iter().all(|request| request.is_signed_with(DESTINATION_SECRET)));
    let bodies = requests.iter().map(|request| serde_json::from_slice::<Value>(&request.body).unwrap());
    bodies.filter(|body| body["type"] == format!("forebay.{kind}")).collect()
}

/// Waits until the events of one type add up to `expected`, and returns the first item of the last one.
async fn reported(host: &Harness, kind: &str, expected: u64) -> anyhow::Result<Value> {
    let total = |events: &Vec<Value>| events.iter().filter_map(|event| event["data"]["count"].as_u64()).sum::<u64>();
    let events = wait::until(kind, async || Ok(events(host, kind)), |events| total(events) >= expected).await?;
    assert_eq!(total(&events), expected, "{events:?}");
    Ok(events[events.len() - 1]["data"]["items"][0].clone())
}

async fn send(host: &Harness, destination: &str, count: usize) -> anyhow::Result<()> {
    let messages = vec![json!({"destination": destination, "body": 1}); count];
    let response = host.admin().post("/api/v1/messages?tenant=demo", json!({"messages": messages})).await?;
    ensure!(response.status == StatusCode::ACCEPTED, "{response:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn storm_before_a_crash_is_one_event_whose_failure_causes_no_more() -> anyhow::Result<()> {
    let mut host = Harness::start(&[]).await?;
    host.sink.set_reply(Reply::Status(StatusCode::BAD_REQUEST));
    send(&host, "sink", 30).await?;
    host.settle().await?;
    host.kill().await?;
    let config = &host.deployment.host.config;
    std::fs::write(config, std::fs::read_to_string(config)? + SETTINGS)?;
    host.restart().await?;
    assert_eq!(reported(&host, "message.failed", 30).await?["count"], 30);
    host.settle().await?;

    // The first event is now dead, so this report would include it.
    send(&host, "sink", 1).await?;
    reported(&host, "message.failed", 31).await?;
    assert_eq!(host.admin().messages().await?.len(), 31 + 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_and_removed_destinations_are_reported_but_paused_ones_are_not() -> anyhow::Result<()> {
    let receiver = Receiver::start(|_| Reply::Status(StatusCode::GONE)).await?;
    let (gone, removed) = (destination("gone", receiver.address, ""), destination("removed", receiver.address, ""));
    let mut host = Harness::start_with(&[], &format!("{gone}{removed}{SETTINGS}")).await?;
    assert!(crate::support::cli::forebay(&host, &["lane", "set", "demo/sink", "paused"]).status.success());
    for destination in ["sink", "removed"] {
        let later = json!({"destination": destination, "body": 1, "delay_ms": 3_600_000});
        assert_eq!(host.admin().post("/api/v1/messages?tenant=demo", later).await?.status, 202);
    }
    send(&host, "gone", 20).await?;
    assert_eq!(reported(&host, "circuit.open", 1).await?["destination"], "gone");
    host.stop().await?;
    assert!(std::fs::read_to_string(&host.deployment.host.log)?.contains("delivery attempt failed"));

    crate::support::harness::edit_config(&host, |text| text.replace(&removed, ""))?;
    host.restart().await?;
    assert_eq!(reported(&host, "destination.blocked", 1).await?["destination"], "removed");
    Ok(())
}

mod smoke {
    use super::*;

    /// All hosts together report each problem in one operational event.
    #[apply(each_schema)]
    #[tokio::test(flavor = "multi_thread")]
    async fn hosts_report_each_problem_once() -> anyhow::Result<()> {
        let gateway = Receiver::start(|_| Reply::Status(StatusCode::BAD_GATEWAY)).await?;
        let destinations = [
            destination("down", free_address()?, "partitions = 4"),
            destination("rejects", gateway.address, "partitions = 4\npermanent_statuses = ['502']"),
            destination("holds", gateway.address, "uncertain = 'hold'"),
        ];
        let mut hosts = prepare_hosts(&(destinations.concat() + SETTINGS)).await?;
        futures_util::future::try_join_all(hosts.iter_mut().map(Harness::restart)).await?;
        let host = &hosts[0];
        for (destination, count) in [("down", 100), ("rejects", 100), ("holds", 1)] {
            send(host, destination, count).await?;
        }
        let item = reported(host, "message.failed", 100).await?;
        let example = host.admin().get(&format!("/api/v1/messages/{}", item["example"].as_str().unwrap())).await?;
        assert!(item["destination"] == "rejects" && example["state"] == "failed", "{item} {example}");
        assert_eq!(reported(host, "message.uncertain", 1).await?["destination"], "holds");
        assert_eq!(reported(host, "circuit.open", 1).await?["destination"], "down");

        // A later report repeats nothing.
        send(&hosts[hosts.len() - 1], "rejects", 1).await?;
        for (kind, total) in [("message.failed", 101), ("message.uncertain", 1), ("circuit.open", 1)] {
            reported(host, kind, total).await?;
        }
        Ok(())
    }
}
