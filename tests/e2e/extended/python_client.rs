//! Generates a Python client from the OpenAPI document, and uses it as an application would. The calls are in
//! `python_client.py`.

use std::fs;

use forebay_testkit::deployment::{DESTINATION_SECRET, destination};
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use forebay_wasm::PackFile;
use tokio::process::Command;

use crate::support::harness::Harness;
use crate::support::paths;

const ADMIN_TOKEN: &str = "token-for-the-python-client";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs python_client"]
async fn generated_client_is_complete_and_serves_an_application() -> anyhow::Result<()> {
    let python = needs::file("python_client", "python-client/bin/python")?;
    // The script listens there, as the provider that checks keys and as the receiver of notifications.
    let address = free_address()?;
    let settings = format!("{}[notifications]\ndestination = 'app'\n", destination("app", address, ""));
    let mut harness = Harness::prepare(&[], &settings).await?;
    harness.deployment.host.env.push(("FOREBAY_ADMIN_TOKEN", ADMIN_TOKEN.to_owned()));
    harness.restart().await?;
    let directory = harness.deployment.path().to_owned();

    // The hooks would only format the code.
    fs::write(directory.join("generator.yaml"), "post_hooks: []")?;
    let generated = Command::new(&python)
        .args(["-m", "openapi_python_client", "generate", "--fail-on-warning", "--config", "generator.yaml"])
        .args(["--meta", "none", "--output-path", "forebay_client", "--path"])
        .arg(paths::root().join("docs/reference/openapi.json"))
        .current_dir(&directory)
        .kill_on_drop(true)
        .status()
        .await?;
    assert!(generated.success(), "the generator has warned or failed");

    let pack = PackFile::parse(&fs::read(paths::pack("scripted"))?)?;
    let manifest = "name = 'jobs'\nversion = '1'\nimports = ['config']\nflows = ['job']\n\
        api = { flows = ['job'], signals = ['go'] }";
    fs::write(directory.join("jobs.fpk"), PackFile::encode(manifest, &pack.component)?)?;
    let used = Command::new(&python)
        .arg(paths::root().join("tests/e2e/extended/python_client.py"))
        .args([format!("http://{}", harness.deployment.host.admin), ADMIN_TOKEN.to_owned(), address.to_string()])
        .arg(DESTINATION_SECRET)
        .env("PYTHONPATH", &directory)
        .current_dir(&directory)
        .kill_on_drop(true)
        .status()
        .await?;
    assert!(used.success(), "the script has failed");
    assert!(harness.stop().await?.success());
    Ok(())
}
