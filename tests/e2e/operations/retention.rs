//! Background retention in a running host, and its CLI reporting.

use serde_json::Value;
use sqlx::{ConnectOptions, Connection as _};

use crate::support::cli::forebay;
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{cases, wait};

/// Exceeds the default retention period of 30 days.
const PAST_MS: i64 = 31 * 24 * 60 * 60 * 1_000;

fn json(harness: &Harness, args: &[&str]) -> Value {
    serde_json::from_slice(&forebay(harness, args).stdout).unwrap_or(Value::Null)
}

async fn deliver(harness: &Harness, id: &str, event: &str) -> anyhow::Result<(String, bool)> {
    let mut body: Value = serde_json::from_slice(&cases::github_body(event))?;
    body["action"] = "opened".into();
    let response = harness.deliver(&signed(id, event, body.to_string())).await?;
    let is_duplicate = response.json()?["status"] == "duplicate" || response.json()?["duplicate"] == true;
    Ok((event_ids(&response)?.remove(0), is_duplicate))
}

/// Moves all finish times back by [`PAST_MS`].
async fn backdate(harness: &Harness) -> anyhow::Result<()> {
    let file = harness.deployment.host.data.join("forebay.sqlite");
    let mut connection = sqlx::sqlite::SqliteConnectOptions::new().filename(file).connect().await?;
    for table in ["work_item", "message"] {
        let statement = format!("UPDATE {table} SET finished_at = finished_at - {PAST_MS}");
        sqlx::query(sqlx::AssertSqlSafe(statement)).execute(&mut connection).await?;
    }
    Ok(connection.close().await?)
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn retention_deletes_expired_rows_and_keeps_live_ones() -> anyhow::Result<()> {
        let mut harness = Harness::start_with(&["github"], "[retention]\nstart_after_seconds = 0\n").await?;
        let (expired, _) = deliver(&harness, "gone", "star").await?;
        // Each `pull_request` event emits one message due now and one due tomorrow.
        let (live, _) = deliver(&harness, "live", "pull_request").await?;
        harness.settle().await?;
        let (newest, _) = deliver(&harness, "newest", "pull_request").await?;
        harness.settle().await?;
        assert_eq!(harness.sink.received().len(), 2);
        assert!(harness.stop().await?.success());
        backdate(&harness).await?;

        harness.restart().await?;
        let retention = async || Ok(json(&harness, &["status", "retention", "--json"]));
        let has_run = |status: &Value| status["removed"]["events"] == 1 && !status["last_pass"].is_null();
        let status = wait::until("the expired event is deleted", retention, has_run).await?;
        assert_eq!(status["phase"], "idle", "{status}");
        let output = forebay(&harness, &["status", "retention"]);
        assert!(String::from_utf8_lossy(&output.stdout).contains("until resolved"), "{output:?}");
        let missing = forebay(&harness, &["event", "show", &expired]);
        let stderr = String::from_utf8_lossy(&missing.stderr);
        assert!(
            missing.status.code() == Some(3) && stderr.contains("was deleted after the retention period"),
            "{stderr}"
        );
        for event in [&live, &newest] {
            let messages = harness.admin().event(event).await?["messages"].clone();
            let states: Vec<&Value> =
                messages.as_array().into_iter().flatten().map(|message| &message["state"]).collect();
            assert!(states.contains(&&"scheduled".into()), "{states:?}");
        }
        let messages = harness.admin().event(&live).await?["messages"].clone();
        assert_eq!(messages.as_array().map(Vec::len), Some(1), "the published message should be deleted: {messages}");
        let exact = json(&harness, &["status", "--exact", "--json"]);
        assert_eq!((&exact["exact"]["counters_agree"], &exact["exact"]["uncovered_events"]), (&true.into(), &0.into()));

        assert_eq!(
            deliver(&harness, "live", "pull_request").await?,
            (live, true),
            "a retained event still deduplicates"
        );
        let (resent, is_duplicate) = deliver(&harness, "gone", "star").await?;
        assert!(resent != expired && !is_duplicate, "a deleted event no longer deduplicates");
        harness.settle().await?;
        Ok(())
    }
}
