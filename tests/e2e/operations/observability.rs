//! Shared setup for the tests of logs, traces, operational events, alert rules and the dashboard.

/// Runs a test on one engine per schema.
macro_rules! each_schema {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! { [on_sqlite Sqlite, on_mariadb MariaDb, on_postgres Postgres] $($test)* }
    };
}

mod logs;
mod operational_events;
mod prometheus;
mod traces;

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, ensure};
use forebay_testkit::database::Backend;
use forebay_testkit::http::post;
use forebay_testkit::needs;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::support::harness::{Harness, event_ids};
use crate::support::paths;

const ROUTE: &str = "/in/demo/ordered";

/// Returns a program that `.ci/setup monitoring` installs.
fn tool(name: &str) -> anyhow::Result<PathBuf> {
    needs::file("monitoring", format!("monitoring/{name}"))
}

/// Runs a program that must succeed, and returns its output.
async fn run(command: &mut Command, input: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("no stdin")?.write_all(input).await?;
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(output.stdout)
}

/// Prepares two hosts that share the test's database server and a sink, or one host on SQLite.
async fn prepare_hosts(settings: &str) -> anyhow::Result<Vec<Harness>> {
    if Backend::current() == Backend::Sqlite {
        return Ok(vec![Harness::prepare(&["scripted"], settings).await?]);
    }
    let url = Backend::current().create_database();
    let settings = format!("{settings}\n[database]\nurl = '{url}'\n[store]\nshards = 4\n");
    let first = Harness::prepare(&["scripted"], &settings).await?;
    let second = Harness::prepare_with_sink(Arc::clone(&first.sink), &["scripted"], &settings)?;
    Ok(vec![first, second])
}

/// Starts a flow of the `scripted` pack.
async fn start_flow(host: &Harness, key: &str, ops: Value) -> anyhow::Result<()> {
    event_ids(&post(host.deployment.host.intake, ROUTE, &json!({"key": key, "ops": ops})).await?).map(drop)
}
