//! The IDs that log lines get from their spans.

use forebay_testkit::receiver::Reply;
use http::StatusCode;

use super::*;
use crate::support::wait;

#[tokio::test(flavor = "multi_thread")]
async fn lines_about_runs_and_messages_carry_their_ids_at_any_level() -> anyhow::Result<()> {
    // The spans have the level `info`, which this turns off for the host's own modules.
    let mut host = Harness::start_with(&["scripted"], "[log]\nformat = 'json'\nlevel = 'warn,guest=info'\n").await?;
    host.sink.set_reply(Reply::Status(StatusCode::BAD_REQUEST));
    let step = json!({"call": {"to": "sink", "path": "/"}});
    start_flow(&host, "a", json!([{"log": "first segment"}, step, {"log": "second segment"}])).await?;
    wait::until("the request is sent", async || Ok(host.sink.received().len()), |count| *count > 0).await?;
    host.settle_all().await?;
    start_flow(&host, "b", json!([{"emit": "sink"}])).await?;
    host.settle_all().await?;
    host.stop().await?;

    let log = std::fs::read_to_string(&host.deployment.host.log)?;
    let lines: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    let span_of = |message: &str| {
        let line = lines.iter().find(|line| line["message"] == message);
        line.map(|line| &line["span"]).with_context(|| format!("no line says `{message}`:\n{log}"))
    };
    let run = span_of("first segment")?;
    assert!(run["run"].as_str().is_some_and(|id| id.starts_with("run_")), "{run}");
    assert_eq!((&run["tenant"], &run["pack"]), (&json!("demo"), &json!("scripted")));
    assert_eq!(span_of("second segment")?, run);
    let message = span_of("delivery attempt failed")?;
    assert!(message["message_id"].as_str().is_some_and(|id| id.starts_with("msg_")), "{message}");
    assert!(message["run"].as_str().is_some_and(|id| id.starts_with("run_")), "{message}");
    assert_eq!((&message["tenant"], &message["destination"]), (&json!("demo"), &json!("sink")));
    Ok(())
}

/// What a flow logs reaches the host's log only if the operator asks for it.
#[tokio::test(flavor = "multi_thread")]
async fn log_of_a_flow_stays_with_its_run() -> anyhow::Result<()> {
    const LINE: &str = "the order of a customer";
    let mut host = Harness::start_with(&["scripted"], "[log]\nlevel = 'debug'\n").await?;
    start_flow(&host, "a", json!([{"log": LINE}])).await?;
    host.settle_all().await?;
    let runs = host.admin().get("/api/v1/runs").await?;
    let id = runs["items"][0]["id"].as_str().context("no run")?;
    assert!(host.admin().get(&format!("/api/v1/executions/{id}")).await?.to_string().contains(LINE));
    host.stop().await?;
    assert!(!std::fs::read_to_string(&host.deployment.host.log)?.contains(LINE));
    Ok(())
}
