//! What a tenant's token must not repeat, skip or reach through an operation that it may call.

use super::leaks::{id, script, send, wait_for};
use super::roles::{activate_with, admitted, waiting_run};
use super::*;

// ACC-16
#[tokio::test(flavor = "multi_thread")]
async fn tenant_repeats_no_write_by_replaying() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let ops = json!([{"call": {"to": "sink", "method": "POST"}}, {"reject_unless": "fixed"}]);
    let parent = script(&harness, &root, json!([{"child": {"ops": ops}}])).await?;
    let emitted = script(&harness, &root, json!([{"emit": "sink"}])).await?;
    let failed = script(&harness, &root, ops).await?;
    let child = &parent["runs"][0]["steps"][0]["child"];
    let requests = [
        ("from_start=true&allow_repeats=true", child),
        ("", child),
        ("dry_run=true", child),
        ("", &emitted["runs"][0]),
        ("from_step=0", &failed["runs"][0]),
        ("allow_r%65peats=true", &failed["runs"][0]),
        ("allow_repeats=false", &failed["runs"][0]),
    ];
    let requests = requests.map(|(query, run)| (format!("POST runs/replay?{query}"), json!({"ids": [id(run)]})));
    assert_eq!(admitted(&tenant, &requests).await, ["POST runs/replay?allow_repeats=false"]);
    Ok(())
}

// ACC-16
#[tokio::test(flavor = "multi_thread")]
async fn tenant_neither_repeats_nor_skips_a_shared_delivery() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    // Nothing answers here, so the outcome of the attempt is unknown.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/", silent.local_addr()?);
    root.expect(200, "PUT destinations/bank", json!({"url": url, "deadline_ms": 200, "uncertain": "hold"})).await;
    let path = send(&root, "demo", "bank").await;
    let uncertain = wait_for(&root, &path, |message| message["state"] == "uncertain").await?;
    root.expect(200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await;
    let run = waiting_run(&harness, &root, json!([{"compensate": [{"call": {"to": "sink"}}]}]), "request").await?;
    let steps = wait_for(&root, "messages?destination=sink", |list| list["items"][0].is_object()).await?;
    let step = id(&steps["items"][0]);
    let requests = [
        (format!("POST {path}/resolve"), json!({"as": "retry"})),
        ("POST messages/redrive".to_owned(), json!({"ids": [id(&uncertain)]})),
        (format!("POST messages/{step}/reschedule"), json!({"delay_ms": 3_600_000})),
        (format!("POST messages/{step}/cancel"), Value::Null),
        ("POST messages/cancel".to_owned(), json!({"ids": [step]})),
        (format!("POST runs/{}/cancel?force=true", id(&run)), Value::Null),
    ];
    assert_eq!(admitted(&tenant, &requests).await, [""; 0]);
    assert_eq!(admitted(&root.create_token("operator --role operate"), &requests).await.len(), requests.len());
    Ok(())
}

// ACC-15
#[tokio::test(flavor = "multi_thread")]
async fn manifest_says_whether_callers_may_name_a_source() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let app = root.create_token("app --role send --tenant demo");
    let request = json!({"pack": "scripted", "flow": "child", "source_key": "k", "input": {"ops": []}});
    activate_with(&harness, &root, "api.flows = ['child']")?;
    app.expect(403, "POST runs", request.clone()).await;
    activate_with(&harness, &root, "api = { flows = ['child'], with_source_key = ['child'] }")?;
    app.expect(202, "POST runs", request).await;
    Ok(())
}
