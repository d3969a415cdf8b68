//! Finds the test binaries that Cargo has built, and the tests in them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde::Deserialize;

/// An executable with the standard test harness.
pub(crate) struct Binary {
    /// Name of the Cargo target, such as `forebay-store` or `it`.
    pub(crate) name: String,
    pub(crate) executable: PathBuf,
    /// The directory of its package, in which Cargo would run it.
    pub(crate) package_dir: PathBuf,
    /// The names of its tests, in the order in which the harness runs them.
    pub(crate) tests: Vec<String>,
}

/// The fields that we need of a line from `cargo build --message-format json`.
#[derive(Deserialize)]
struct Artifact {
    manifest_path: PathBuf,
    executable: PathBuf,
    target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Binary {
    /// Returns the name by which the plan and the report know one of this binary's tests.
    pub(crate) fn id(&self, test: &str) -> String {
        format!("{}::{test}", self.name)
    }

    /// Returns a command that starts the binary as `cargo test` does.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.package_dir).env("CARGO_MANIFEST_DIR", &self.package_dir);
        command
    }

    fn list(artifact: Artifact) -> anyhow::Result<Self> {
        let mut binary = Self {
            name: artifact.target.name.replace('_', "-"),
            executable: artifact.executable,
            package_dir: artifact.manifest_path.with_file_name(""),
            tests: Vec::new(),
        };
        let output = binary.command().arg("--list").output().with_context(|| format!("starting {}", binary.name))?;
        ensure!(output.status.success(), "failed to list the tests of {}: {output:?}", binary.name);
        let list = String::from_utf8(output.stdout)?;
        binary.tests = list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect();
        Ok(binary)
    }
}

/// Returns the test binaries that a file of Cargo's JSON messages names.
pub(crate) fn load(messages: &Path) -> anyhow::Result<Vec<Binary>> {
    let text = std::fs::read_to_string(messages).with_context(|| format!("reading {}", messages.display()))?;
    let artifacts = text.lines().filter_map(|line| serde_json::from_str::<Artifact>(line).ok());
    let mut binaries: Vec<Binary> =
        artifacts.filter(|artifact| artifact.profile.test).map(Binary::list).collect::<anyhow::Result<_>>()?;
    binaries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(binaries)
}
