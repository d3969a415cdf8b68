//! Behavior on a full disk, and recovery once space is available.
//!
//! A full disk is simulated by setting the running host's `RLIMIT_FSIZE` to zero, which makes every file write fail.
//! A [`Disk`] fills only one directory.

use std::time::Duration;

use forebay_testkit::disk::Disk;
use forebay_testkit::github::push_body;
use forebay_testkit::receiver::Reply;
use http::StatusCode;
use http::header::RETRY_AFTER;
use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

use crate::support::admin::count;
use crate::support::harness::{Harness, signed};
use crate::support::{received, wait};

/// Makes writes over the limit return an error instead of killing the process.
const IGNORE_SIGXFSZ: &str = "trap '' XFSZ";
/// Webhooks sent while the disk is full.
const REJECTED_DELIVERIES: usize = 3;
/// Long enough that the in-flight attempt completes after the disk has filled up.
const RESPONSE_DELAY: Duration = Duration::from_secs(1);

/// Counter of successful publish attempts.
const PUBLISHED: &str = r#"forebay_publish_attempts_total{destination="notifications",outcome="published"}"#;

fn set_disk_writable(harness: &Harness, writable: bool) -> anyhow::Result<()> {
    let maximum = getrlimit(Resource::Fsize).maximum;
    let current = if writable { maximum } else { Some(0) };
    prlimit(Some(harness.host()?.pid()?), Resource::Fsize, Rlimit { current, maximum })?;
    Ok(())
}

async fn deliver(harness: &Harness, id: &str) -> anyhow::Result<StatusCode> {
    let response = harness.deliver(&signed(id, "push", push_body(1, 2_000))).await?;
    if response.status != StatusCode::ACCEPTED {
        assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE, "{:?}", response.body);
        let seconds: u64 = response.headers.get(RETRY_AFTER).expect("missing Retry-After header").to_str()?.parse()?;
        assert!((1..=30).contains(&seconds), "{seconds}");
    }
    Ok(response.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_deliveries_and_recovers() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    harness.deployment.host.limits = Some(IGNORE_SIGXFSZ.to_owned());
    harness.restart().await?;
    harness.sink.set_reply(Reply::Delayed(RESPONSE_DELAY));
    assert_eq!(deliver(&harness, "before").await?, StatusCode::ACCEPTED);
    let is_publishing = |stats: &serde_json::Value| count(stats, "messages", "publishing") > 0;
    wait::until("a message is in flight", async || harness.admin().stats().await, is_publishing).await?;

    set_disk_writable(&harness, false)?;
    for number in 0..REJECTED_DELIVERIES {
        assert_eq!(deliver(&harness, &format!("full-{number}")).await?, StatusCode::SERVICE_UNAVAILABLE);
    }
    assert_eq!(harness.admin().events().await?.len(), 1, "rejected deliveries must not be stored");
    harness.admin().wait_for_metric(PUBLISHED, 1.0).await?;
    let stats = harness.admin().stats().await?;
    assert_eq!(count(&stats, "messages", "published"), 0, "the outcome cannot be recorded on a full disk");

    harness.sink.set_reply(Reply::OK);
    set_disk_writable(&harness, true)?;
    for number in 0..REJECTED_DELIVERIES {
        let retry = async || deliver(&harness, &format!("full-{number}")).await;
        wait::until("the delivery is accepted", retry, |status| *status == StatusCode::ACCEPTED).await?;
    }
    harness.settle().await?;
    assert_eq!(harness.admin().events().await?.len(), 1 + REJECTED_DELIVERIES);
    assert_eq!(received::messages(&harness.sink).len(), 1 + REJECTED_DELIVERIES);
    assert!(harness.stop().await?.success(), "{}", harness.deployment.host.log_tail());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_that_does_not_fit_is_not_reported_as_corrupt() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["github"]).await?;
    deliver(&harness, "first").await?;
    harness.settle().await?;
    assert!(crate::support::cli::forebay(&harness, &["shard", "checkpoint", "0"]).status.success());
    harness.stop().await?;
    let timeline = harness.deployment.host.data.join("timeline");
    let disk = Disk::new(timeline.join("shard-00000.download"))?;
    disk.fill()?;
    std::fs::remove_dir_all(timeline)?;
    harness.deployment.host.env.extend(disk.env());
    harness.restart().await?;
    let rejected = r#"forebay_timeline_checkpoints_rejected_total{shard="0",reason="unreachable"}"#;
    assert_eq!(harness.admin().metric(rejected).await?, Some(1.0));
    assert_eq!(disk.free()?, 1, "the download should end at the first failed write");
    Ok(())
}
