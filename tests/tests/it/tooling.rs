//! Verifying, previewing and exporting a flow with steps, state, settings and a timer.

use std::fs;

use anyhow::{Context, ensure};
use forebay_testkit::http::post;
use forebay_tests::harness::{Harness, event_ids};
use forebay_tests::{paths, wait};
use forebay_wasm::PackFile;
use serde_json::{Value, json};
use tokio::process::Command;

async fn cli(host: &Harness, line: &str) -> anyhow::Result<String> {
    let mut command = Command::new(paths::binary());
    command.args(line.split(' ')).env("FOREBAY_ADMIN_URL", format!("http://{}", host.deployment.host.admin));
    let output = command.current_dir(host.deployment.path()).output().await?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a flow, and returns its event once that has `runs` finished work items.
async fn run(host: &Harness, ops: Value, runs: usize) -> anyhow::Result<Value> {
    let response = post(host.deployment.host.intake, "/in/demo/ordered", &json!({"key": "k", "ops": ops})).await?;
    let id = event_ids(&response)?.remove(0);
    let is_done = |event: &Value| (0..runs).all(|run| event["runs"][run]["state"] == "done");
    wait::until("the flow ends", async || host.admin().event(&id).await, is_done).await
}

fn call(path: &str) -> Value {
    json!({"call": {"to": "sink", "path": path}})
}

// GST-5
#[tokio::test]
async fn preview_diffs_requests_without_sending() -> anyhow::Result<()> {
    let host = Harness::start(&["scripted"]).await?;
    run(&host, json!(["increment", call("/same")]), 1).await?;
    run(&host, json!([call("/{state}?v={setting}"), call("/same"), call("/x{setting}"), "increment"]), 1).await?;
    run(&host, json!([{"set_timer": {"name": "t", "ms": 0, "ops": [call("/t{setting}")]}}]), 2).await?;
    let pack = PackFile::parse(&fs::read(paths::pack("scripted"))?)?;
    let manifest = pack.manifest_text.replace(r#"value = """#, r#"value = "2""#);
    fs::write(host.deployment.path().join("new.fpk"), PackFile::encode(&manifest, &pack.component)?)?;

    let preview: Value = serde_json::from_str(&cli(&host, "pack preview new.fpk --json").await?)?;
    assert!(
        preview["events"] == 3 && preview["changed"] == 2 && preview["differences"][0]["timer"] == "t",
        "{preview}"
    );
    let Value::Object(difference) = &preview["differences"][1] else { panic!("{preview}") };
    let requests = |side: &str| [0, 1, 2].map(|step| difference[side]["steps"][step]["request"].clone());
    assert_eq!(requests("before"), ["GET /1?v=", "GET /same", "GET /x"]);
    assert_eq!(requests("after"), ["GET /1?v=2", "GET /same", "GET /x2"]);
    assert!(difference["before"]["note"].is_string() && difference["after"]["waiting"].is_string());
    assert_eq!(host.sink.received().len(), 5);
    Ok(())
}

// GST-5, CRD-7
#[tokio::test]
async fn verify_and_exported_fixtures_reproduce_a_run() -> anyhow::Result<()> {
    let host = Harness::start(&["scripted"]).await?;
    cli(&host, "pack settings scripted --tenant demo value=old").await?;
    run(&host, json!(["increment"]), 1).await?;
    let step = call("/{state}/{setting}/{random}/{now}");
    let timer = json!({"set_timer": {"name": "t", "ms": 0, "ops": [step, step, "increment"]}});
    let event = run(&host, json!([step, step, "increment", timer]), 2).await?;
    let id = event["id"].as_str().context("no ID")?;
    cli(&host, "pack settings scripted --tenant demo value=new").await?;
    let verification: Value = serde_json::from_str(&cli(&host, &format!("event verify {id} --json")).await?)?;
    assert_eq!(verification["same"], 2, "{verification}");

    let (pack, dir) = (PackFile::parse(&fs::read(paths::pack("scripted"))?)?, host.deployment.path().join("pack"));
    fs::create_dir_all(dir.join("fixtures"))?;
    fs::write(dir.join("pack.toml"), pack.manifest_text + "[build]\nkind = 'component'\n")?;
    fs::write(dir.join("component.wasm"), pack.component)?;
    let timer_run = format!(" --run {}", event["runs"][1]["id"].as_str().context("no ID")?);
    for (run, flags) in ["", &timer_run].into_iter().enumerate() {
        let fixture = cli(&host, &format!("event fixture {id}{flags}")).await?;
        fs::write(dir.join(format!("fixtures/{run}.request.json")), fixture)?;
    }
    cli(&host, "pack test pack --bless").await?;
    for run in 0..2 {
        let expected: Value = serde_json::from_slice(&fs::read(dir.join(format!("fixtures/{run}.expected.json")))?)?;
        let (simulated, real) = (&expected[0]["events"][0], &event["runs"][run]);
        assert_eq!(simulated["note"], real["note"]);
        assert_eq!(
            simulated["steps"][1]["request"],
            format!("GET {}", real["steps"][1]["path"].as_str().context("no step")?)
        );
    }
    assert_eq!(host.sink.received().len(), 4);
    Ok(())
}
