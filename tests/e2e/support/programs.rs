//! Finds and runs external programs.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use forebay_testkit::needs;
use tokio::process::Command;

use crate::support::paths;

/// Finds a program of the group `deployment`, which `.ci/setup` may have installed outside the `PATH`.
pub(crate) fn deployment_tool(name: &str) -> anyhow::Result<PathBuf> {
    needs::program("deployment", name).or_else(|_| needs::file("deployment", Path::new("deploy-tools/bin").join(name)))
}

/// Returns a command that runs `forebay` in `dir`, to work on a new pack or on an example in TypeScript.
///
/// All builds share a target directory. Rust packs are barely optimized, which builds faster.
pub(crate) fn forebay(dir: &Path, args: &[&str]) -> std::process::Command {
    let mut command = std::process::Command::new(paths::binary());
    command.args(args).current_dir(dir).env("FOREBAY_GUEST_TARGET_DIR", paths::tools_directory());
    command.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1").env("CARGO_PROFILE_RELEASE_LTO", "off");
    command
}

/// Runs `command` and returns its standard output. If it fails, the error contains both output streams.
pub(crate) async fn run(command: &mut Command) -> anyhow::Result<String> {
    let output = command.kill_on_drop(true).output().await.with_context(|| format!("{:?}", command.as_std()))?;
    let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "{:?}: {}\n{stdout}{stderr}", command.as_std(), output.status);
    Ok(stdout)
}

/// Runs the story of an example application, given its path in `tests/e2e`.
///
/// Stories are in JavaScript, so that they can be run with any `forebay` on the `PATH`.
pub(crate) async fn run_story(story: &str) -> anyhow::Result<()> {
    let mut path = vec![paths::binary().with_file_name(""), paths::programs_directory().join("gitea/bin")];
    path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    let mut command = Command::new(needs::program("example", "node")?);
    command.arg(paths::root().join("tests/e2e").join(story));
    command.env("PATH", std::env::join_paths(path)?).env("FOREBAY_GUEST_TARGET_DIR", paths::tools_directory());
    println!("{}", run(&mut command).await?);
    Ok(())
}
