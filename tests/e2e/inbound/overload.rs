//! Slow clients, tested over real sockets.

use http::StatusCode;

use crate::support::harness::{Harness, signed};
use crate::support::partial_request::{PartialRequest, UPLOAD_BYTES};

// ADM-1, ADM-2, ADM-8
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

mod smoke {
    use super::*;

    // ADM-8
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
