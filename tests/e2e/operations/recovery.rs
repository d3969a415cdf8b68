//! Recovering from failures in bulk: replaying failed runs, and cancelling or redriving the messages that match a
//! filter.

use anyhow::{Context, ensure};
use forebay_wasm::PackFile;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::admin::count;
use crate::support::browser::Browser;
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{paths, wait};

/// Runs a command that must succeed. Returns its JSON output and its standard error.
async fn forebay(harness: &Harness, line: &str) -> anyhow::Result<(Value, String)> {
    let mut command = Command::new(paths::binary());
    command.args(line.split(' ')).arg("--json").current_dir(harness.deployment.path());
    let output = command.env("FOREBAY_ADMIN_URL", format!("http://{}", harness.deployment.host.admin)).output().await?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok((serde_json::from_slice(&output.stdout)?, String::from_utf8(output.stderr)?))
}

/// Delivers `events` copies of `behavior` to a strictly ordered route, and waits until they have run.
async fn deliver(harness: &Harness, events: u64, behavior: Value) -> anyhow::Result<Vec<String>> {
    let event = |n: u64| {
        let mut event = behavior.clone();
        event["id"] = n.to_string().into();
        event["source"] = format!("a&b#{}", n % 2).into();
        if event["do"] == "act" {
            // Timers of one source would replace each other if they had the same name.
            event["key"] = format!("timer-{n}").into();
        }
        event
    };
    let mut ids = Vec::new();
    for batch in (0..events).map(event).collect::<Vec<_>>().chunks(50) {
        let delivery = signed("ignored", "batch", json!({ "events": batch }).to_string());
        ids.extend(event_ids(&harness.deliver_to("batch", &delivery).await?)?);
        harness.settle().await?;
    }
    Ok(ids)
}

/// A bulk replay applies to the matches of a search, in source order, and offers a dry-run count.
/// `make campaign NAME=recovery` runs this with 10,000 events.
#[tokio::test(flavor = "multi_thread")]
async fn events_dead_from_pack_bug_recover_with_two_commands() -> anyhow::Result<()> {
    let total = std::env::var("FOREBAY_RECOVERY_EVENTS").map_or(Ok(300), |events| events.parse())?;
    let harness = Harness::start(&["hostile"]).await?;
    // The bug: the pack emits to a destination that it does not declare.
    let events = deliver(&harness, total, json!({"do": "emit", "count": 1, "destination": "notifications"})).await?;
    let (report, _) = forebay(&harness, "run replay --failure bad_output --since 1h --dry-run").await?;
    assert_eq!(report, json!({"dry_run": true, "matched": total, "applied": 0, "skipped": {}}));
    let pack = PackFile::parse(&std::fs::read(paths::pack("hostile"))?)?;
    let manifest = pack.manifest_text.replace(r#"["sink"]"#, r#"["notifications"]"#);
    std::fs::write(harness.deployment.path().join("fixed.fpk"), PackFile::encode(&manifest, &pack.component)?)?;

    forebay(&harness, "pack install fixed.fpk --activate").await?;
    let (report, progress) = forebay(&harness, "run replay --status failed").await?;

    assert_eq!(report["applied"], total);
    assert!(progress.contains(&format!("256 of {total} replayed")), "{progress}");
    // Wait in steps, so that a large run does not time out while it makes progress.
    for done in (0..total).step_by(500) {
        let stats = async || harness.admin().stats().await;
        wait::until("replays finish", stats, |stats| count(stats, "runs", "succeeded") >= done).await?;
    }
    harness.settle().await?;
    assert_eq!(count(&harness.admin().stats().await?, "messages", "published"), total);
    assert!(harness.admin().events().await?.iter().all(|event| event["status"] == "succeeded"));
    let mut messages = harness.admin().messages().await?;
    messages.sort_by_key(|message| message["position"].as_u64());
    assert!(messages.iter().map(|message| &message["event_id"]).eq(&events), "replays must run in source order");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_replay_skips_events_that_were_replayed() -> anyhow::Result<()> {
    let harness = Harness::start(&["hostile"]).await?;
    deliver(&harness, 4, json!({"do": "note", "text": ""})).await?;
    let (report, notes) = forebay(&harness, "run replay --status succeeded").await?;
    assert_eq!(report["applied"], 4);
    let token = notes.split_whitespace().find(|word| word.starts_with("run_")).context("no resume token")?;
    harness.settle().await?;
    assert_eq!(forebay(&harness, &format!("run replay --status succeeded --resume {token}")).await?.0["matched"], 0);

    // Simulate a second run that stops halfway.
    let events = harness.admin().events().await?;
    let token = events.iter().filter_map(|event| event["run_ids"][0].as_str()).max().context("no events")?;
    let by_key = "run replay --status succeeded --key a&b#0 --key-kind source --flow batch";
    assert_eq!(forebay(&harness, by_key).await?.0["applied"], 2);
    harness.settle().await?;
    assert_eq!(forebay(&harness, &format!("run replay --status succeeded --resume {token}")).await?.0["applied"], 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn console_counts_matches_before_replaying() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let harness = Harness::start(&["hostile"]).await?;
    deliver(&harness, 4, json!({"do": "reject", "reason": "bug"})).await?;
    browser.open(&format!("http://{}/console/#/runs?status=failed", harness.deployment.host.admin)).await?;
    browser.click("//summary[.='More filters']").await?;
    browser.fill("source_key", "a&b#1").await?;
    browser.click_button("Filter").await?;
    browser.wait_until("filtered", "return document.querySelectorAll('tbody tr').length === 2").await?;
    browser.click_button("Replay all…").await?;
    browser.wait_for_text("2 runs will be replayed").await?;
    browser.wait_for_text("--key 'a&b#1' --key-kind source").await?;
    browser.click_dialog_button("Replay all").await?;
    browser.wait_for_text("2 runs replayed").await?;
    browser.click_dialog_button("Close").await?;
    // The replays die too, and take the place of their originals.
    harness.settle().await?;
    browser.click("//nav[@aria-label='Views']//a[@href='#/']").await?;
    browser.wait_for_text("4 runs have failed").await?;
    assert_eq!(browser.take_errors().await?, [""; 0]);
    browser.close().await
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_are_cancelled_and_redriven_by_filter() -> anyhow::Result<()> {
        let harness = Harness::start(&["hostile"]).await?;
        let events = deliver(&harness, 3, json!({"do": "act", "after_ms": 3_600_000})).await?;
        assert_eq!(forebay(&harness, "message cancel --since 1h --dry-run").await?.0["matched"], 3);
        assert_eq!(forebay(&harness, &format!("message cancel --event {}", events[0])).await?.0["applied"], 1);
        for line in ["pack activate hostile@none", "pack drain hostile@1 --fail", "pack activate hostile@1"] {
            forebay(&harness, line).await?;
        }
        assert_eq!(forebay(&harness, "message redrive --until 1h").await?.0["matched"], 0);
        assert_eq!(forebay(&harness, "message redrive --destination timer:hostile").await?.0["applied"], 2);
        harness.settle().await?;
        let stats = harness.admin().stats().await?;
        assert_eq!(
            (count(&stats, "messages", "cancelled"), count(&stats, "messages", "scheduled")),
            (1, 2),
            "not yet due"
        );
        Ok(())
    }
}
