//! Parked events, which arrive at an app's route before a tenant can take them. The tests list and discard them through
//! the API and the CLI, and check that a tenant gets each once, even across a crash.

use anyhow::{Context, ensure};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::Connection;
use serde_json::{Value, json};

use super::{ADMIN_TOKEN, Host};
use crate::support::harness::edit_config;
use crate::support::wait;

const SECRET: &str = "the-secret-of-the-app";
const ROUTE: &str = "[[routes]]\npath = 'all'\nverify = 'github'\napp = 'crm'\n\
                     event_list = { pointer = '', max = 5000 }\naccount = { pointer = '/account' }";
/// Enough events for eight transactions of the hand-over.
const BACKLOG: usize = 2_000;

/// Sends a batch with an event for each of `accounts`, and returns the counts of the response.
async fn send(host: &Host, id: &str, accounts: &[Value]) -> anyhow::Result<Value> {
    let events: Value = accounts.iter().map(|account| json!({ "account": account })).collect();
    let intake = host.harness.deployment.host.intake;
    let webhook = Webhook::signed(SECRET.as_bytes(), id, "ping", events.to_string());
    let response = Connection::open(intake).await?.send(webhook.request(&intake.to_string(), "/in/all")?).await?;
    ensure!(response.status == 202, "{response:?}");
    response.json()
}

/// Returns the dedup keys of all pages of a list.
async fn dedup_keys(host: &Host, path: &str) -> anyhow::Result<Vec<String>> {
    let (mut keys, mut after) = (Vec::new(), String::new());
    loop {
        let page = host.get(&format!("{path}&limit=1000{after}")).await?;
        let items = page["items"].as_array().context("no items")?;
        keys.extend(items.iter().filter_map(|item| item["dedup_key"].as_str().map(str::to_owned)));
        let Some(next) = page["next"].as_str() else { return Ok(keys) };
        after = format!("&after={next}");
    }
}

/// Returns the account, the number of events and the reason of each line of `forebay event parked`.
async fn summary(host: &Host, arguments: &str) -> anyhow::Result<Vec<String>> {
    let table = host.cli(&format!("event parked {arguments}"), "").await?;
    let describe = |line: &str| {
        let cells = Vec::from_iter(line.split_whitespace());
        format!("{} {} {}", cells[1], cells[3], cells[7])
    };
    Ok(table.lines().skip(1).map(describe).collect())
}

async fn check_roles(host: &Host) -> anyhow::Result<()> {
    let roles = ["read", "operate", "connect", "admin --tenant acme"];
    for (index, role) in roles.into_iter().enumerate() {
        let token = host.cli(&format!("token create t{index} --role {role}"), "").await?;
        for line in ["GET parked", "GET parked/events?app=crm&account=1", "DELETE parked/events?app=crm&account=1"] {
            assert_eq!(host.call_as(&token, line, Value::Null).await?.0, 403, "{role}: {line}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_are_shown_discarded_and_handed_over_once_across_a_crash() -> anyhow::Result<()> {
    let mut host = Host::start_with_route(ROUTE).await?;
    let url = "https://localhost:9/oauth";
    host.cli(&format!("app set crm oauth2 client_id=c authorize_url={url} token_url={url}"), SECRET).await?;
    // A suspended tenant takes events without running them, which keeps this test cheap.
    host.cli("tenant create acme", "").await?;
    host.cli("tenant set acme --state suspended", "").await?;
    let backlog = vec![json!(1); BACKLOG];
    assert_eq!(send(&host, "a", &backlog).await?["parked"], BACKLOG);
    assert_eq!(send(&host, "b", &[json!(2), json!(2), json!(3), Value::Null]).await?["parked"], 4);
    check_roles(&host).await?;

    let first = format!("1 {BACKLOG} not_connected");
    let mut accounts = summary(&host, "").await?;
    accounts.sort();
    assert_eq!(accounts, [&first, "2 2 not_connected", "3 1 not_connected", "– 1 account_missing"]);
    assert_eq!(summary(&host, "--min-events 3").await?, [first]);
    let shown = host.cli("event parked crm 2", "").await?;
    assert!(shown.contains("b#1") && shown.matches("\"account\"").count() == 2, "{shown}");
    assert!(host.cli("event parked crm", "").await?.contains("account_missing"));
    let mut expected = Vec::from_iter((0..BACKLOG).map(|position| format!("a#{position}")));
    assert_eq!(dedup_keys(&host, "parked/events?app=crm&account=1").await?, expected);
    let ambiguous = "DELETE parked/events?app=crm&account=2&all_unknown=true";
    assert_eq!(host.call_as(ADMIN_TOKEN, ambiguous, Value::Null).await?.0, 422);
    assert_eq!(host.cli("event parked crm 2 --discard", "").await?, "discarded 2 events");

    // The host dies as soon as the first events have been handed over. A new event then races the rest.
    let grant = json!({"access_token": "token", "account": "1"});
    host.call("PUT connections/crm?tenant=acme", grant).await?;
    let untouched = async || host.get(&format!("parked?min_events={BACKLOG}")).await;
    wait::until("the hand-over begins", untouched, |page| page["items"] == json!([])).await?;
    host.harness.kill().await?;
    host.harness.restart().await?;
    send(&host, "c", &[json!(1)]).await?;
    expected.push("c#0".to_owned());
    // A single page would not tell, because it is empty if its events are handed over while it is read.
    let remaining = async || dedup_keys(&host, "parked/events?app=crm&account=1").await;
    wait::until("the hand-over ends", remaining, Vec::is_empty).await?;
    assert_eq!(send(&host, "a", &backlog[..3]).await?["duplicates"], 3);
    expected.reverse();
    assert_eq!(dedup_keys(&host, "events?tenant=acme&route=all").await?, expected);

    assert_eq!(host.cli("event parked crm --all-unknown --discard", "").await?, "discarded 2 events");
    assert_eq!(host.get("parked").await?["items"], json!([]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_events_are_reported_to_the_operator() -> anyhow::Result<()> {
    let harness = Host::prepare_with_route(ROUTE).await?;
    edit_config(&harness, |text| text + "[operational_events]\ndestination = 'notifications'\ninterval_seconds = 1\n")?;
    let host = Host::start_prepared(harness).await?;
    let url = "https://localhost:9/oauth";
    host.cli(&format!("app set crm oauth2 client_id=c authorize_url={url} token_url={url}"), SECRET).await?;
    for id in ["a", "b"] {
        send(&host, id, &vec![json!(1); 5_000]).await?;
    }
    assert_eq!(send(&host, "c", &[json!(1), json!(1), json!(2)]).await?["dropped"], 2);
    let reports = async || {
        let bodies = host.harness.sink.received().into_iter().map(|request| serde_json::from_slice(&request.body));
        Ok(bodies.collect::<Result<Vec<Value>, _>>()?)
    };
    let report = wait::until("the drop is reported", reports, |reports| !reports.is_empty()).await?.remove(0);
    assert_eq!(report["type"], "forebay.event.dropped");
    assert_eq!(report["data"]["items"][0]["app"], "crm");
    assert_eq!(report["data"]["count"], 2);
    Ok(())
}
