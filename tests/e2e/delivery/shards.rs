//! Counts the database round trips that a delivery takes on a host with default settings, and checks that delivery
//! resumes after the number of shards has changed.

use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env::Env;
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{LOOPBACK_ALLOWED, TENANT, destination};
use forebay_testkit::github::push_body;
use forebay_testkit::http::{self, Connection};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::receiver::{Receiver, Reply};
use forebay_testkit::{apply, local_servers};
use serde_json::Value;
use tokio::sync::watch;

use crate::support::harness::{deployment, signed};
use crate::support::{paths, wait};

/// Connecting and periodic tasks can only add to the count, so one request within the limit proves it.
const REQUESTS_MAX: usize = 40;

/// Long enough for concurrent queries to overlap.
const LATENCY: Duration = Duration::from_millis(30);

/// Once a message is committed, the shard's owner needs at most eight database round trips to send it.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn delivery_takes_few_round_trips_and_resumes_after_a_resize() -> anyhow::Result<()> {
    let (proxy, url) = Proxy::for_url(&Backend::current().create_database())?;
    let proxy = Arc::new(proxy);
    let (arrivals, mut arrived) = watch::channel(0);
    let counter = Arc::clone(&proxy);
    let receiver = Receiver::start(move |_| {
        arrivals.send_replace(counter.sequential_round_trips());
        Reply::OK
    })
    .await?;
    let destination = destination("notifications", receiver.address, "");
    let settings = format!("{LOOPBACK_ALLOWED}{destination}[database]\nurl = \"{url}\"\n");
    let deployment = deployment(&["github"], &settings)?;
    let (intake, admin) = (deployment.host.intake, deployment.host.admin);
    let forebay = |args: &[&str]| -> std::io::Result<Output> {
        let variables = [("FOREBAY_DATABASE_URL", url.clone()), ("FOREBAY_ADMIN_URL", format!("http://{admin}"))];
        Command::new(paths::binary()).args(args).arg("--json").envs(variables).output()
    };
    let items = |args: &[&str]| -> anyhow::Result<Vec<Value>> {
        serde_json::from_slice::<Value>(&forebay(args)?.stdout)?["items"].as_array().cloned().context("no items")
    };
    let mut deliver = async |number: usize| -> anyhow::Result<u64> {
        let delivery = signed(format!("d-{number}"), "push", push_body(0, 1_000));
        let request = delivery.request(&intake.to_string(), &format!("/in/{TENANT}/github"))?;
        let before = proxy.sequential_round_trips();
        Connection::open(intake).await?.send(request).await?;
        wait::until("the message arrives", async || Ok(arrived.has_changed()?), |changed| *changed).await?;
        let stats = async || http::get(admin, "/api/v1/stats").await?.json();
        wait::until("it is published", stats, |stats: &Value| stats["messages"]["published"] == number + 1).await?;
        Ok(*arrived.borrow_and_update() - before)
    };

    let host = deployment.host.start(&Env::system()).await?;
    assert_eq!(items(&["status", "shards"])?.len(), 16);
    let mut round_trips = vec![deliver(0).await?, deliver(1).await?];
    proxy.set_latency(LATENCY);
    while round_trips.iter().all(|count| *count > 20) {
        assert!(round_trips.len() < REQUESTS_MAX, "{round_trips:?}");
        round_trips.push(deliver(round_trips.len()).await?);
    }
    println!("round trips: {round_trips:?}");
    proxy.set_latency(Duration::ZERO);

    assert!(String::from_utf8(forebay(&["shard", "resize", "3"])?.stderr)?.contains("stop every host"));
    host.stop().await?;
    let resized = forebay(&["shard", "resize", "3"])?;
    assert!(resized.status.success(), "{resized:?}");
    let host = deployment.host.start(&Env::system()).await?;
    assert_eq!(items(&["status", "shards"])?.len(), 3);
    assert_eq!(items(&["lane", "show", "--gaps"])?[0]["destination"], "notifications");
    deliver(round_trips.len()).await?;
    host.kill().await
}
