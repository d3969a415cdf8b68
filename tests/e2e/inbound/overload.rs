//! Slow clients and bursts, tested over real sockets.

use http::StatusCode;

use crate::support::harness::{Harness, signed};
use crate::support::partial_request::{PartialRequest, UPLOAD_BYTES};

#[tokio::test(flavor = "multi_thread")]
async fn byte_limit_evicts_the_oldest_stalled_upload() -> anyhow::Result<()> {
    let settings = "[intake]\ndeadline_ms = 300_000\n[memory]\nbuffers_mib = 128\n";
    let harness = Harness::start_with(&["github"], settings).await?;
    let large_body = format!(r#"{{"ref":"{}"}}"#, "x".repeat(1_000_000));
    // These leave less than one body's room in the 32 MiB for uploads.
    let mut stalled = Vec::new();
    for number in 1..=33 {
        stalled.push(PartialRequest::start(&harness, &format!("stalled-{number}"), &large_body).await?);
        harness.admin().wait_for_metric(UPLOAD_BYTES, f64::from(number * 1_000_000)).await?;
    }
    assert_eq!(harness.deliver(&signed("prompt", "push", large_body)).await?.status, StatusCode::ACCEPTED);
    let response = stalled[0].read_response().await?;
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("retry-after"), "{response}");
    Ok(())
}

#[cfg(target_os = "linux")]
mod slow_disk {
    use std::collections::BTreeSet;

    use forebay_testkit::disk::Disk;
    use futures_util::StreamExt;
    use futures_util::stream::FuturesUnordered;

    use super::*;
    use crate::support::wait;

    /// The default of `intake.requests_max`.
    const REQUESTS_MAX: usize = 256;
    const BURST: usize = 300;

    /// Sends more webhooks than may wait for a sync that hangs. Returns the bodies of those that are acknowledged.
    async fn send_burst(harness: &Harness, disk: &Disk) -> anyhow::Result<BTreeSet<Vec<u8>>> {
        disk.hang_syncs()?;
        let mut burst = FuturesUnordered::from_iter((0..BURST).map(|number| async move {
            let webhook = signed(number.to_string(), "push", format!(r#"{{"number":{number}}}"#));
            (harness.deliver(&webhook).await, webhook.body.to_vec())
        }));
        let mut acknowledged = BTreeSet::new();
        let mut refused = 0;
        while let Some((response, body)) = burst.next().await {
            let response = response?;
            if response.status == StatusCode::ACCEPTED {
                assert!(refused >= BURST - REQUESTS_MAX, "a webhook was acknowledged before it was on disk");
                acknowledged.insert(body);
                continue;
            }
            assert!(response.status == 503 && response.headers.contains_key("retry-after"), "{response:?}");
            refused += 1;
            if refused == BURST - REQUESTS_MAX {
                disk.resume_syncs()?;
            }
        }
        Ok(acknowledged)
    }

    /// Overload is detected before any durable work. No request waits indefinitely, and no socket is dropped instead of
    /// receiving a response.
    #[tokio::test(flavor = "multi_thread")]
    async fn burst_gets_503_and_loses_nothing_that_was_acknowledged() -> anyhow::Result<()> {
        let settings = "[intake]\ndeadline_ms = 300_000\n[forward.github]\nverify = 'github'\nto = ['sink']\n";
        let mut harness = Harness::prepare(&[], settings).await?;
        let disk = Disk::new(&harness.deployment.host.data)?;
        harness.deployment.host.env.extend(disk.env());
        harness.restart().await?;
        let acknowledged = send_burst(&harness, &disk).await?;
        assert!(!acknowledged.is_empty());

        harness.kill().await?;
        harness.restart().await?;
        let missing = async || {
            let arrived = BTreeSet::from_iter(harness.sink.received().iter().map(|request| request.body.to_vec()));
            Ok(acknowledged.difference(&arrived).count())
        };
        wait::until("every acknowledged webhook is forwarded", missing, |count| *count == 0).await.map(drop)
    }
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn stalled_uploads_do_not_block_deliveries() -> anyhow::Result<()> {
        let harness = Harness::start_with(&["github"], "[intake]\ndeadline_ms = 300_000\n").await?;
        let mut stalled = Vec::new();
        for number in 0..300 {
            stalled.push(PartialRequest::start(&harness, &format!("stalled-{number}"), "{}").await?);
        }
        harness.admin().wait_for_metric(UPLOAD_BYTES, 600.0).await?;
        assert_eq!(harness.deliver(&signed("prompt", "ping", "{}")).await?.status, StatusCode::ACCEPTED);
        assert!(stalled.remove(0).finish().await?.contains("202"), "a slow sender succeeds while there is room");
        Ok(())
    }
}
