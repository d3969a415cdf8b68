//! Checks the API against its OpenAPI document with Schemathesis. `make campaign NAME=schemathesis` runs the long form.

use forebay_testkit::needs;
use serde_json::json;
use tokio::process::Command;

use crate::support::harness::{Harness, NO_EGRESS, edit_config, signed};
use crate::support::{cases, paths};

const TOKEN: &str = "token-for-schemathesis";
/// The boundary values of every parameter and field, and a few random requests.
const SHORT_FORM: &str = "--phases coverage,fuzzing --max-examples 5 --no-shrink --seed 1";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs schemathesis"]
async fn api_conforms_to_its_openapi_document() -> anyhow::Result<()> {
    let program = needs::configurable_program("schemathesis", "SCHEMATHESIS", "schemathesis/bin/schemathesis")?;
    // Schemathesis takes IDs from the lists, and so gets to check real responses.
    let mut harness = Harness::start(&["github", "hostile"]).await?;
    for case in cases::github() {
        harness.deliver(&signed(case.event.clone(), case.event, case.body)).await?;
    }
    harness.deliver_to("in-order", &signed("dead", "behavior", r#"{"source":"a"}"#)).await?;
    let scheduled = json!({"destination": "sink", "body": 1, "delay_ms": 86_400_000});
    assert_eq!(harness.admin().post("/api/v1/messages?tenant=demo", scheduled).await?.status, 202);
    harness.settle().await?;
    harness.stop().await?;
    // Schemathesis makes up URLs. The host leaves their names to a proxy that does not exist, and so looks up none.
    let proxy = "[proxy]\nurl = 'http://127.0.0.1:9'\nresolves_names = true\n";
    edit_config(&harness, |text| text.replace(NO_EGRESS, proxy))?;
    harness.deployment.host.env.push(("FOREBAY_ADMIN_TOKEN", TOKEN.to_owned()));
    harness.restart().await?;

    let flags = std::env::var("SCHEMATHESIS_FLAGS").unwrap_or_else(|_| SHORT_FORM.to_owned());
    let output = Command::new(program)
        .arg("--config-file")
        .arg(paths::root().join("tests/fuzz/schemathesis.toml"))
        .args(["run", &format!("http://{}/api/v1/openapi.json", harness.deployment.host.admin)])
        .args(flags.split_whitespace())
        .env("TOKEN", TOKEN)
        .current_dir(harness.deployment.path())
        .kill_on_drop(true)
        .output()
        .await?;
    println!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "Schemathesis found failures");
    assert!(harness.stop().await?.success());
    Ok(())
}
