//! Children, results, and starting a flow through the API and the CLI.

use anyhow::Context;
use forebay_testkit::deployment::TENANT;
use serde_json::{Value, json};

use super::signals::received;
use super::{Host, assert_refused, call, child, id, wait};

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn flows_are_started_and_return_results() -> anyhow::Result<()> {
        let host = &Host::start().await?;
        tokio::try_join!(
            parent_collects_results(host),
            detached_child_outlives_its_parent(host),
            failure_of_a_child_reaches_its_parent(host),
            families_are_bounded(host),
            child_cannot_wait_in_the_lane_of_its_parent(host),
            oversized_result_fails_the_run(host),
            api_starts_a_run_once_and_waits_for_it(host),
            cli_prints_the_result(host),
        )?;
        Ok(())
    }
}

/// Makes the flow fail if `op` does.
fn unguarded(op: &Value) -> Value {
    json!({"try": {"ops": [op]}})
}

pub(super) async fn parent_collects_results(host: &Host) -> anyhow::Result<()> {
    let last = child(&json!([wait("fan-in"), {"result": "last"}]));
    let others = (1..=5).map(|n| child(&json!([call(&format!("/fan-out/{n}")), {"result": n}])));
    let parent = host.begin(json!([{"join": Vec::from_iter([last].into_iter().chain(others))}])).await?;
    let has_one_left = |run: &Value| run["step_count"] == 6 && run["pending_step_count"] == 1;
    let children = host.until(&parent, "five children have ended", has_one_left).await?["children"].take();
    assert!((1..=5).all(|n| children[n]["status"] == "succeeded"), "{children}");
    assert_eq!(host.waiting(&id(&children[0]["id"])?, "wait").await?["parent_id"], parent);

    host.signal("fan-in", 1).await?;
    let expected = [r#"result "last""#, "result 1", "result 2", "result 3", "result 4", "result 5"];
    assert_eq!(host.results(&parent).await?, expected);
    assert_eq!(host.env.count("/fan-out/"), (5, 5));
    Ok(())
}

async fn detached_child_outlives_its_parent(host: &Host) -> anyhow::Result<()> {
    let results = host.run(json!([{"start": {"ops": [wait("detached")]}}])).await?;
    let started = results[0].strip_prefix("started ").context("no child")?;
    host.waiting(started, "wait").await?;
    host.signal("detached", 1).await?;
    assert_eq!(host.results(started).await?, [received("detached", 1)]);
    Ok(())
}

async fn failure_of_a_child_reaches_its_parent(host: &Host) -> anyhow::Result<()> {
    let failing = child(&json!([{"reject_unless": "never"}]));
    assert_eq!(host.run(json!([failing, child(&json!([]))])).await?, ["error failed", "result null"]);
    assert!(host.failure(json!([unguarded(&failing)])).await?.contains("scripted rejection"));
    assert!(host.failure(json!([{"child": {"flow": "undeclared"}}])).await?.contains("manifest's `flows`"));
    Ok(())
}

async fn families_are_bounded(host: &Host) -> anyhow::Result<()> {
    // A child without operations has its parent's script.
    let failure = host.failure(json!([call("/recursion"), unguarded(&json!({"child": {}}))])).await?;
    assert!(failure.contains("`limits.child_depth`"), "{failure}");
    assert_eq!(host.env.count("/recursion"), (4, 4));

    let many = json!({"repeat": {"times": 15, "width": 15, "op": child(&json!([call("/many")]))}});
    let run = host.begin(json!([many])).await?;
    assert_eq!(host.results(&run).await?, ["12"]);
    assert!(host.show(&run).await?["steps"][14]["error"].to_string().contains("`limits.children`"));
    assert_eq!(host.env.count("/many"), (12, 12));
    Ok(())
}

async fn child_cannot_wait_in_the_lane_of_its_parent(host: &Host) -> anyhow::Result<()> {
    let in_lane = json!({"ops": ["increment"], "source_key": "family"});
    let through_grandchild = child(&json!([{"child": in_lane}, "return_results"]));
    let ops = json!([{"child": in_lane}, through_grandchild, {"start": in_lane}, "increment"]);
    let parent = host.begin_ordered("family", ops).await?;
    let results = host.results(&parent).await?;
    assert_eq!([&results[0], &results[1], &results[3]], ["error refused", r#"result ["error refused"]"#, "1"]);
    assert!(host.show(&parent).await?["steps"][0]["error"].to_string().contains("could never start"));
    assert_eq!(host.results(results[2].trim_start_matches("started ")).await?, ["2"]);
    Ok(())
}

async fn oversized_result_fails_the_run(host: &Host) -> anyhow::Result<()> {
    let run = host.begin(json!([call("/oversized/ok"), {"result": "x".repeat(64 * 1_024)}])).await?;
    let failed = host.ended(&run, "failed").await?;
    assert!(failed["failure"].to_string().contains("`limits.response_kib`"), "{}", failed["failure"]);
    assert!(failed["result"].is_null() && failed["steps"][0]["status"] == 200);
    Ok(())
}

async fn api_starts_a_run_once_and_waits_for_it(host: &Host) -> anyhow::Result<()> {
    let start = async |flow: &str, result: u32, wait_ms: u32| {
        let input = json!({"ops": [call("/started"), wait("started"), {"result": {"total": result}}]});
        let request = json!({"pack": host.pack, "flow": flow, "input": input, "idempotency_key": "started"});
        host.api(&format!("runs?tenant={TENANT}&wait_ms={wait_ms}"), request).await
    };
    let first = start("child", 1, 1).await?;
    assert!(first.status == 202 && first.json()?["duplicate"] == false, "{first:?}");
    let (second, _) = tokio::try_join!(start("child", 1, 60_000), host.signal("started", 1))?;
    let (status, second) = (second.status, second.json()?);
    assert!(status == 200 && second["duplicate"] == true && second["id"] == first.json()?["id"], "{second}");
    assert_eq!(second["result"], json!({"total": 1}));
    assert_refused(&start("child", 2, 1).await?, 409, "idempotency_conflict");
    assert_refused(&start("ordered", 1, 1).await?, 404, "has no flow");
    assert_eq!(host.env.count("/started"), (1, 1));
    Ok(())
}

async fn cli_prints_the_result(host: &Host) -> anyhow::Result<()> {
    let start = async |ops: Value, options: &str| {
        let input = json!({"ops": ops});
        let command = format!("run start {} child --tenant {TENANT} --input {input} --wait{options}", host.pack);
        let output = host.env.try_forebay(&command).await?;
        anyhow::Ok((output.status.code(), String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
    };
    let (code, stdout, _) = start(json!([{"result": 42}]), "").await?;
    assert_eq!((code, stdout.as_str()), (Some(0), "42\n"));
    let (code, _, stderr) = start(json!([{"reject_unless": "never"}]), "").await?;
    assert!(code == Some(1) && stderr.contains("scripted rejection"), "{code:?}: {stderr}");
    let (code, _, stderr) = start(json!([wait("cli")]), " --timeout 1s").await?;
    assert!(code == Some(7) && stderr.contains("goes on"), "{code:?}: {stderr}");
    Ok(())
}
