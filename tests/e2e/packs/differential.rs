//! Generated programs do the same in a pack as in Node.js. The scripts in `tests/packs/ts-programs/compare` generate,
//! run and compare them.
//!
//! The seeds are fixed. `FOREBAY_SEED` selects another first one, and `FOREBAY_PROGRAMS` the number of programs.

use std::process::Stdio;

use anyhow::{Context, ensure};
use forebay_platform::local_hosts;
use forebay_testkit::deployment::destination;
use forebay_testkit::process::free_address;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::support::harness::{DESTINATION_SETTINGS, Harness};
use crate::support::paths;

const PACK: &str = "ts-programs";
/// The server holds many requests at once, and neither a full lane nor a deadline may interfere with that.
const API_SETTINGS: &str = "in_flight_messages = 256\ndeadline_ms = 300_000";

/// Returns the command for a script.
fn script(name: &str) -> Command {
    paths::pack(PACK);
    let mut command = Command::new("node");
    command.arg(paths::root().join("tests/packs").join(PACK).join("compare").join(name)).kill_on_drop(true);
    command
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn host_agrees_with_node_despite_faults() -> anyhow::Result<()> {
    compare_on_host("faults", 100, 25).await
}

async fn compare_on_host(mode: &str, replay_percent: u8, programs: u32) -> anyhow::Result<()> {
    let mut script = script("host.js");
    if std::env::var_os("FOREBAY_PROGRAMS").is_none() {
        script.env("FOREBAY_PROGRAMS", programs.to_string());
    }
    let server = free_address()?;
    let settings = destination("api", server, &format!("{DESTINATION_SETTINGS}\n{API_SETTINGS}"));
    let mut harness = Harness::prepare(&[PACK], &settings).await?;
    harness.deployment.host.env.push(("FOREBAY_INBOUND_REPLAY_PERCENT", replay_percent.to_string()));
    harness.restart().await?;

    script.env("FOREBAY_ADMIN_TOKEN", local_hosts::token(harness.admin().address).context("no token")?);
    script.arg(harness.admin().address.to_string()).arg(server.to_string()).arg(mode);
    let mut child = script.stdout(Stdio::piped()).spawn()?;
    let mut kills = BufReader::new(child.stdout.take().context("no output")?).lines();
    while kills.next_line().await?.is_some() {
        harness.kill().await?;
        harness.restart().await?;
    }
    ensure!(child.wait().await?.success(), "programs differ:\n{}", harness.deployment.host.log_tail());

    // The watchdog would hide a run that has missed the end of its last step.
    let log = std::fs::read_to_string(&harness.deployment.host.log)?;
    let repairs = Vec::from_iter(log.lines().filter(|line| line.contains("resumed a run")));
    ensure!(repairs.is_empty(), "{repairs:#?}");
    Ok(())
}

/// CI makes the same comparison under faults, and `flows::runs::scenarios` compares fixtures with a host.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn host_agrees_with_node() -> anyhow::Result<()> {
        compare_on_host("calm", 0, 50).await
    }

    #[tokio::test]
    #[ignore = "needs node"]
    async fn fixtures_agree_with_node() -> anyhow::Result<()> {
        let mut script = script("fixtures.js");
        let dir = tempfile::tempdir()?;
        script.arg(paths::binary()).arg(dir.path()).env("FOREBAY_GUEST_TARGET_DIR", paths::tools_directory());
        ensure!(script.status().await?.success(), "programs differ");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn fifty_programs_agree_with_node_despite_faults() -> anyhow::Result<()> {
        compare_on_host("faults", 100, 50).await
    }
}
