//! A flow reports its progress, and the application reads it under the ID of the run.

use forebay_testkit::apply;
use serde_json::{Value, json};

use super::{Host, continue_with, wait};
use crate::flows::{call, one_and_two_hosts};
use crate::support::wait::until;

fn progress(value: u32) -> Value {
    json!({"progress": {"done": value}})
}

impl Host {
    /// Waits until the run, as the application sees it, satisfies `condition`. Returns it.
    async fn watch(&self, run: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        let show = async || self.env.api("GET", &format!("runs/{run}"), Value::Null).await;
        until("the run changes", show, condition).await
    }
}

#[apply(one_and_two_hosts)]
#[tokio::test(flavor = "multi_thread")]
async fn progress_follows_steps_waits_successors_and_a_failure() -> anyhow::Result<()> {
    let host = Host::start_hosts().await?;
    let latch = host.env.hold("/api/held");
    let successor = continue_with(&json!([wait("second"), progress(5), {"reject_unless": "fixed"}]));
    let requests = json!([progress(1), call("/first"), progress(2), call("/held")]);
    let run = host.begin(json!([{"seq": requests}, progress(3), wait("first"), progress(4), successor])).await?;
    host.env.await_requests("/api/held", 1).await?;
    assert_eq!(host.watch(&run, |_| true).await?["progress"], json!({"done": 2}));

    latch.open();
    assert_eq!(host.watch(&run, |shown| shown["waiting"]["reason"] == "signal").await?["progress"]["done"], 3);
    host.signal("first", 1).await?;
    assert_eq!(host.watch(&run, |shown| shown["execution_id"] != run.as_str()).await?["progress"]["done"], 4);
    host.signal("second", 2).await?;
    assert_eq!(host.watch(&run, |shown| shown["status"] == "failed").await?["progress"]["done"], 5);
    Ok(())
}

/// A journal replay never replaces the stored progress with an earlier value.
#[tokio::test(flavor = "multi_thread")]
async fn neither_an_early_end_of_a_replay_nor_an_invalid_value_replaces_the_progress() -> anyhow::Result<()> {
    let host = Host::start().await?;
    // The second attempt sets the first value again, and then diverges from its journal.
    let diverging = host.begin(json!([progress(1), call("/{attempt}"), progress(2), {"retry_until": 2}])).await?;
    let oversized = host.begin(json!([progress(2), {"progress": "x".repeat(1_023)}])).await?;
    for (run, class, text) in [(diverging, "non_deterministic", "step 0"), (oversized, "bad_output", "1025 bytes")] {
        let shown = host.watch(&run, |shown| shown["status"] == "failed").await?;
        assert!(shown["error"]["class"] == class && shown["error"].to_string().contains(text), "{shown}");
        assert_eq!(shown["progress"]["done"], 2, "{shown}");
    }
    Ok(())
}
