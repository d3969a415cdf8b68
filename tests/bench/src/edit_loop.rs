//! `forebay-bench edit-loop`: the time from saving a TypeScript file until `forebay dev` answers a webhook with the new
//! code.
//!
//! Each project is what `forebay pack new` creates, with a route that answers. The first one also pays for installing
//! the build tools, since they start in an empty directory.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum, value_parser};
use forebay_platform::env::{self, Env};
use forebay_testkit::http::post;
use forebay_testkit::process::free_address;
use serde::Serialize;
use serde_json::json;
use tokio::process::Command;

use crate::peers::host_binary;
use crate::report::{Machine, median};

const PROBE_INTERVAL: Duration = Duration::from_millis(25);
/// The time between two edits, in which the previous one's types are checked.
const PAUSE: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(300);

const ROUTE: &str =
    "\n[[routes]]\npath = 'probe'\nverify = 'plain'\ndedup_key = 'none'\nresponse.flow.deadline_ms = 5_000\n";
const LIBRARIES_PACKAGE: &str = include_str!("../../../guest-examples/refund-bot/package.json");
const LIBRARIES_LOCK: &str = include_str!("../../../guest-examples/refund-bot/package-lock.json");

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The host to measure [default: the one next to this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// What the pack uses
    #[arg(long, value_name = "PROJECTS", value_delimiter = ',', default_value = "template,libraries,intl")]
    projects: Vec<Project>,
    /// Number of edits of each project
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=1_000))]
    edits: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
enum Project {
    /// Only the SDK
    Template,
    /// Octokit and Stripe's client, as in the refund-bot example
    Libraries,
    /// `Intl`, with a currency and a time zone
    Intl,
}

impl Project {
    /// Returns the module after this many edits.
    fn source(self, edit: u32) -> String {
        let (top_level, note) = match self {
            Self::Template => ("", "'hello'"),
            Self::Libraries => (
                "import { Octokit } from '@octokit/rest';\nimport Stripe from 'stripe';\n\
                 const clients = [new Octokit(), new Stripe('placeholder')];",
                "`${clients.length} clients`",
            ),
            Self::Intl => (
                "const euros = new Intl.NumberFormat('de-DE', { style: 'currency', currency: 'EUR' });",
                "euros.format(1) + new Date(0).toLocaleString('de-DE', { timeZone: 'Europe/Berlin' })",
            ),
        };
        format!(
            "import {{ connector }} from 'forebay-sdk';\n{top_level}\nexport default connector({{\n  \
             async run(ctx) {{\n    ctx.respond({{ json: {edit} }});\n    ctx.note({note});\n  }},\n}});\n"
        )
    }
}

#[derive(Serialize)]
struct Report {
    machine: Machine,
    projects: Vec<Measurement>,
}

#[derive(Serialize)]
struct Measurement {
    project: Project,
    /// From the start of `forebay dev` in the new project until its first answer.
    first_seconds: f64,
    median_seconds: f64,
    max_seconds: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let (binary, root) = (host_binary(args.binary.as_deref())?.canonicalize()?, tempfile::tempdir()?);
    let mut report = Report { machine: Machine::detect(), projects: Vec::new() };
    for (index, &project) in args.projects.iter().enumerate() {
        eprintln!("measuring {project:?}");
        let (dir, log) = (root.path().join(index.to_string()), root.path().join("dev.log"));
        create(project, &binary, &dir).await?;
        let (intake, output) = (free_address()?, File::create(&log)?);
        let mut command = Command::new(&binary);
        command.args(["dev", "--intake", &intake.to_string(), "--admin", &free_address()?.to_string()]);
        command.current_dir(&dir).env("FOREBAY_GUEST_TARGET_DIR", root.path().join("tools"));
        let mut dev =
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).kill_on_drop(true).spawn()?;
        let measurement = measure(project, &dir, intake, args.edits, env).await;
        dev.kill().await?;
        report.projects.push(measurement.with_context(|| fs::read_to_string(&log).unwrap_or_default())?);
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }
    println!("{}", report.machine.describe());
    for Measurement { project, first_seconds, median_seconds, max_seconds } in &report.projects {
        println!(
            "{:<10} first start {first_seconds:.1} s   from save to answer: median {median_seconds:.2} s, max \
             {max_seconds:.2} s",
            format!("{project:?}").to_lowercase()
        );
    }
    Ok(())
}

async fn create(project: Project, binary: &Path, dir: &Path) -> anyhow::Result<()> {
    let output =
        Command::new(binary).args(["pack", "new", "edited", "--lang", "ts", "--dir"]).arg(dir).output().await?;
    ensure!(output.status.success(), "{output:?}");
    fs::write(dir.join("pack.toml"), fs::read_to_string(dir.join("pack.toml"))? + ROUTE)?;
    fs::write(dir.join("src/pack.ts"), project.source(0))?;
    if project == Project::Libraries {
        fs::write(dir.join("package.json"), LIBRARIES_PACKAGE)?;
        fs::write(dir.join("package-lock.json"), LIBRARIES_LOCK)?;
        let output =
            Command::new("npm").args(["ci", "--ignore-scripts", "--no-audit"]).current_dir(dir).output().await?;
        ensure!(output.status.success(), "{output:?}");
    }
    Ok(())
}

async fn measure(
    project: Project,
    dir: &Path,
    intake: SocketAddr,
    edits: u32,
    env: &Env,
) -> anyhow::Result<Measurement> {
    let first_seconds = seconds_until_live(intake, 0, env).await?;
    let mut times = Vec::new();
    for edit in 1..=edits {
        env::sleep(PAUSE).await;
        fs::write(dir.join("src/pack.ts"), project.source(edit))?;
        times.push(seconds_until_live(intake, edit, env).await?);
    }
    let max_seconds = times.iter().copied().fold(0.0, f64::max);
    Ok(Measurement { project, first_seconds, median_seconds: median(times), max_seconds })
}

/// Sends webhooks until one is answered with the number of this edit.
async fn seconds_until_live(intake: SocketAddr, edit: u32, env: &Env) -> anyhow::Result<f64> {
    let start = env.clock.monotonic();
    let mut probe = 0;
    loop {
        // Equal bodies would be duplicates.
        probe += 1;
        let response = post(intake, "/in/default/probe", &json!([edit, probe])).await;
        let elapsed = env.clock.monotonic() - start;
        if response.as_ref().is_ok_and(|response| response.body == edit.to_string()) {
            return Ok(elapsed.as_secs_f64());
        }
        ensure!(elapsed < TIMEOUT, "edit {edit} has not gone live: {response:?}");
        env::sleep(PROBE_INTERVAL).await;
    }
}
