//! The full pipeline from webhook to published message, with well-behaved and hostile guests.

use http::StatusCode;
use serde_json::{Value, json};

use crate::support::harness::{Harness, edit_config, event_ids, signed};
use crate::support::{cases, received, wait};

/// Expected handling of an event by the `github` pack.
enum Expected {
    /// Emits this many immediate and delayed messages.
    Sends { now: usize, later: usize },
    /// Records a note without emitting messages.
    Notes,
    /// Marks the event as ignored.
    Ignores,
}

fn expected(event: &str, body: &Value) -> Expected {
    match event {
        "push" | "issues" => Expected::Sends { now: 1, later: 0 },
        "pull_request" if body["action"] == "opened" => Expected::Sends { now: 1, later: 1 },
        "pull_request" => Expected::Sends { now: 1, later: 0 },
        "ping" => Expected::Notes,
        _ => Expected::Ignores,
    }
}

/// Returns commands for the hostile guest, each with the expected failure class and message fragment.
fn hostile_commands() -> Vec<(Value, &'static str, &'static str)> {
    vec![
        (json!({ "do": "loop" }), "out_of_fuel", "`limits.fuel = "),
        (json!({ "do": "allocate" }), "memory", "`limits.memory_mib = "),
        (json!({ "do": "panic", "message": "custom panic message" }), "panic", "custom panic message"),
        (json!({ "do": "return", "bytes": 1_000_000 }), "bad_output", "`limits.output_kib`"),
        (json!({ "do": "return", "bytes": 100_000_000 }), "memory", "`limits.memory_mib = "),
        (json!({ "do": "recurse" }), "trap", "stack"),
        (json!({ "do": "reject", "reason": "not for me" }), "rejected", "not for me"),
        (json!({ "do": "emit", "count": 9, "destination": "sink" }), "bad_output", "`limits.messages` is 8"),
        (json!({ "do": "emit", "count": 1, "destination": "elsewhere" }), "bad_output", "elsewhere"),
    ]
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn github_samples_are_processed_end_to_end() -> anyhow::Result<()> {
        let mut harness = Harness::start(&["github"]).await?;
        let mut delivered = Vec::new();
        for case in cases::github() {
            let response =
                harness.deliver(&signed(format!("case-{}", case.event), &case.event, case.body.clone())).await?;
            assert_eq!(response.status, StatusCode::ACCEPTED, "{}: {:?}", case.event, response.body);
            let ids = event_ids(&response)?;
            assert_eq!(ids.len(), 1, "{}", case.event);
            delivered.push((case, ids[0].clone()));
        }
        harness.settle().await?;
        let arrived = received::messages(&harness.sink);
        let mut sent_now = 0;
        for (case, id) in &delivered {
            let detail = harness.admin().event(id).await?;
            let body: Value = serde_json::from_slice(&case.body)?;
            let (now, later, status) = match expected(&case.event, &body) {
                Expected::Sends { now, later } => (now, later, "succeeded"),
                Expected::Notes => (0, 0, "succeeded"),
                Expected::Ignores => (0, 0, "ignored"),
            };
            let item = &detail["runs"][0];
            assert_eq!((item["status"].as_str(), item["attempt"].as_u64()), (Some(status), Some(1)), "{detail}");
            assert!(item["note"].as_str().is_some_and(|note| !note.is_empty()), "{detail}");
            let messages = detail["messages"].as_array().map(Vec::as_slice).unwrap_or_default();
            let in_state = |state: &str| messages.iter().filter(|message| message["state"] == state).count();
            assert_eq!((in_state("published"), in_state("scheduled")), (now, later), "{detail}");
            sent_now += now;
        }
        assert_eq!(arrived.len(), sent_now, "received and published counts differ");
        assert!(harness.stop().await?.success());
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_duplicates_publish_one_message() -> anyhow::Result<()> {
        let harness = Harness::start(&["github"]).await?;
        let delivery = signed("the-same", "push", cases::github_body("push"));
        let responses = futures_util::future::join_all((0..50).map(|_| harness.deliver(&delivery))).await;
        let mut fresh = 0;
        for response in responses {
            let response = response?;
            assert_eq!(response.status, StatusCode::ACCEPTED, "{:?}", response.body);
            fresh += usize::from(response.json()?["duplicate"] == false);
        }
        assert_eq!(fresh, 1);
        harness.settle().await?;
        assert_eq!(harness.admin().events().await?.len(), 1);
        assert_eq!(received::messages(&harness.sink).len(), 1);

        let first = event_ids(&harness.deliver(&signed("the-same", "ping", delivery.body.clone())).await?)?;
        let first = harness.admin().event(&first[0]).await?;
        assert_eq!(
            json!([first["type"], first["duplicates"], first["variants"][0]["type"]]),
            json!(["push", 50, "ping"])
        );
        let other = event_ids(&harness.deliver(&signed("the-same", "issues", cases::github_body("issues"))).await?)?;
        assert_eq!(harness.admin().event(&other[0]).await?["anomalies"], json!(["dedup_key_reused"]));
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn invalid_requests_are_rejected_and_not_stored() -> anyhow::Result<()> {
        let harness = Harness::start(&["github"]).await?;
        let valid = signed("right", "ping", r#"{"zen":"Design for failure."}"#);
        let mut forged = valid.clone();
        forged.signature.replace_range(7..9, if forged.signature[7..9] == *"00" { "11" } else { "00" });
        let mut altered = valid.clone();
        altered.body = "{}".into();
        for invalid in [&forged, &altered] {
            assert_eq!(harness.deliver(invalid).await?.status, StatusCode::UNAUTHORIZED);
        }
        assert_eq!(harness.deliver_to("nowhere", &valid).await?.status, StatusCode::NOT_FOUND);
        let large = signed("large", "push", "x".repeat(26 * 1024 * 1024));
        // The host may respond and close the connection before the whole body is sent.
        if let Ok(response) = harness.deliver(&large).await {
            assert_eq!(response.status, StatusCode::PAYLOAD_TOO_LARGE);
        }
        assert!(harness.admin().events().await?.is_empty());
        assert_eq!(harness.deliver(&valid).await?.status, StatusCode::ACCEPTED);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn guest_failures_are_isolated_and_reported() -> anyhow::Result<()> {
        let mut harness = Harness::prepare(&["github", "hostile"], "[log]\nlevel = 'info,guest=info'\n").await?;
        // Each guest must reach its own limit first, even on a loaded machine.
        edit_config(&harness, |text| text.replace("deadline_ms = 2_000", "deadline_ms = 30_000"))?;
        harness.restart().await?;
        let mut bad = Vec::new();
        for (command, class, fragment) in hostile_commands() {
            let response = harness.deliver_to("hostile", &signed("", "behavior", command.to_string())).await?;
            assert_eq!(response.status, StatusCode::ACCEPTED, "{command}: {:?}", response.body);
            bad.push((command, class, fragment, event_ids(&response)?.remove(0)));
        }
        // Log 1 GiB. Output over the limit is truncated without failing the event.
        let flood = json!({ "do": "log", "lines": 16_384, "bytes": 65_536 });
        let flood =
            event_ids(&harness.deliver_to("hostile", &signed("", "behavior", flood.to_string())).await?)?.remove(0);

        let good = harness.deliver(&signed("good", "push", cases::github_body("push"))).await?;
        let good = event_ids(&good)?.remove(0);
        let published = |detail: &Value| detail["messages"][0]["state"] == "published";
        wait::until("the healthy pack publishes", async || harness.admin().event(&good).await, published).await?;
        harness.settle().await?;
        for (command, class, fragment, event) in &bad {
            let item = harness.admin().event(event).await?["runs"][0].clone();
            assert_eq!(item["status"], "failed", "{command}: {item}");
            assert_eq!(item["failure"]["class"], *class, "{command}: {item}");
            assert_eq!(item["attempt"], 1, "{command}: {item}");
            assert!(item["usage"]["fuel"].as_u64() > Some(0), "{command}: {item}");
            assert_eq!(
                item["usage"]["fuel"] == item["usage"]["fuel_limit"],
                *class == "out_of_fuel",
                "{command}: {item}"
            );
            let message = item["failure"]["message"].as_str().unwrap_or_default();
            assert!(message.contains(fragment), "{command}: {item}");
        }
        let item = harness.admin().event(&flood).await?["runs"][0].clone();
        assert!(item["status"] == "succeeded" || item["failure"]["class"] == "deadline", "{item}");
        let log = std::fs::metadata(&harness.deployment.host.log)?.len();
        assert!(log < 1_000_000, "the guest's flood reached the host's log: {log} bytes");
        Ok(())
    }
}
