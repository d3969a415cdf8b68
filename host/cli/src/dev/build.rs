//! Builds a pack and activates it on the in-process host of `forebay dev`, each time that one of its files is saved.
//!
//! Types are checked after the activation, because they do not affect the code and can take longer than the rest.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_api as api;
use forebay_builder::{BuildChecks, BuiltPack, Bundler, PackBuildOptions, check_types, rebuild_pack};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{GenerationNumber, Manifest};
use forebay_platform::env::{self, Env};
use forebay_wasm::LoadError;
use tokio::sync::Mutex;
use tokio::task::JoinError;

use super::print_line;
use crate::client::Client;
use crate::exit::CliError;

/// Maximum lines of compiler output to print after a failed build.
const OUTPUT_LINES_MAX: usize = 200;
/// How the announcements of slow work end. They are printed at once.
const FIRST_BUILD_SUFFIX: &str = "(first build only)";

/// The host accepts one upload at a time.
static UPLOAD: Mutex<()> = Mutex::const_new(());

/// The pack that a build has activated, or why there is none.
pub(super) type BuildOutcome = Result<ActivePack, BuildError>;

/// Why a pack was not built and activated.
#[derive(Debug, thiserror::Error)]
pub(super) enum BuildError {
    /// The pack is invalid or does not compile. `output` has the lines that the tools have printed.
    #[error("{}", format_build_error(.output, .source))]
    Compile { output: Vec<String>, source: LoadError },
    /// The blocking task has panicked or was cancelled.
    #[error("build task failed: {0}")]
    Task(#[from] JoinError),
    /// The pack file cannot be read back.
    #[error("{}: {source}", .file.display())]
    Read { file: PathBuf, source: io::Error },
    /// A request to the host has failed.
    #[error("{}", .error.message())]
    Host { error: CliError },
}

/// How the lines start in which the build says that the pack may be slow or wrong.
const NOTICE_PREFIXES: [&str; 2] = ["note: top-level code", "warning: the pack "];

/// Builds one pack and installs it on the host.
pub(super) struct Builder {
    dir: PathBuf,
    /// The pack file.
    pub(super) output: PathBuf,
    target_directory: Option<PathBuf>,
    client: Arc<Client>,
    /// Keeps the JavaScript build script running between builds, and remembers which source files they have read.
    bundler: Mutex<Bundler>,
    /// The name under which the pack was last activated.
    name: Mutex<Option<PackName>>,
    /// Number of builds that have started.
    builds: AtomicU64,
    /// Whether type errors were the last thing that a check printed. A check holds the lock while it runs.
    has_type_errors: Mutex<bool>,
}

/// A successfully built and activated pack.
#[derive(Debug)]
pub(super) struct ActivePack {
    pub(super) manifest: Arc<Manifest>,
    pub(super) generation: GenerationNumber,
    /// Status line to print.
    pub(super) summary: String,
}

/// Deactivates all packs except `names`. An earlier session may have left them active, with the same routes.
pub(super) async fn deactivate_all_but(client: &Client, names: &[&PackName]) -> Result<(), CliError> {
    let packs: api::Packs = client.get("/api/v1/packs").await?.json()?;
    for pack in BTreeSet::from_iter(packs.items.iter().map(|item| &item.pack)) {
        if !names.contains(&pack) {
            deactivate(client, pack).await?;
        }
    }
    Ok(())
}

async fn deactivate(client: &Client, pack: &PackName) -> Result<(), CliError> {
    let generation = api::ActivationTarget::Keyword(api::ActivationKeyword::None);
    let request = api::Activate { generation, keep_runs: false, approve: None, expected_active: None };
    client.post_json(&format!("/api/v1/packs/{pack}/activate"), &request).await.map(drop)
}

/// Installs and activates a pack file.
///
/// A pack with new SQL statements can be activated only once an admin has approved their digest. The author is the
/// admin of a dev host, so saving a statement approves it.
async fn install(client: &Client, file: Vec<u8>) -> Result<api::InstallResponse, CliError> {
    let _guard = UPLOAD.lock().await;
    let installed: api::InstallResponse = client.post_file("/api/v1/packs", file).await?.json()?;
    let approve = installed.unapproved.as_ref().map(|pending| pending.digest.clone());
    let generation = api::ActivationTarget::Number(installed.generation);
    let request = api::Activate { generation, keep_runs: false, approve, expected_active: None };
    client.post_json(&format!("/api/v1/packs/{}/activate", installed.pack), &request).await?;
    Ok(installed)
}

impl Builder {
    pub(super) fn new(dir: PathBuf, output: PathBuf, target_directory: Option<PathBuf>, client: Arc<Client>) -> Self {
        Self {
            dir,
            output,
            target_directory,
            client,
            bundler: Mutex::default(),
            name: Mutex::default(),
            builds: AtomicU64::new(0),
            has_type_errors: Mutex::default(),
        }
    }

    /// Builds, installs and activates the pack.
    pub(super) async fn build(self: &Arc<Self>) -> BuildOutcome {
        let clock = Env::system().clock;
        let builder = Arc::clone(self);
        let start = clock.monotonic();
        self.builds.fetch_add(1, Ordering::Relaxed);
        let task = env::spawn_blocking(move || builder.write_file());
        let manifest = task.await??.report.manifest;
        let file =
            std::fs::read(&self.output).map_err(|source| BuildError::Read { file: self.output.clone(), source })?;
        let api_error = |error: CliError| BuildError::Host { error };
        let mut name = self.name.lock().await;
        if let Some(previous) = name.take_if(|name| *name != manifest.name) {
            // The author has renamed the pack. Under its old name, it would still own the routes.
            deactivate(&self.client, &previous).await.map_err(api_error)?;
        }
        let api::InstallResponse { pack, generation, .. } = install(&self.client, file).await.map_err(api_error)?;
        let elapsed = (clock.monotonic() - start).as_secs_f64();
        let summary = format!("{pack}@{generation} is active (built in {elapsed:.1} s)");
        *name = Some(pack);
        Ok(ActivePack { manifest, generation, summary })
    }

    /// Returns the source files that the builds have read, as far as they are known.
    pub(super) async fn inputs(&self) -> Vec<PathBuf> {
        self.bundler.lock().await.inputs.iter().cloned().collect()
    }

    /// Prints the type errors of the latest build, unless another one starts meanwhile.
    pub(super) async fn report_types(self: Arc<Self>) {
        let build = self.builds.load(Ordering::Relaxed);
        let is_outdated = || self.builds.load(Ordering::Relaxed) != build;
        // The lock makes checks run one at a time. A newer build may start during that wait, or during the check.
        let mut has_errors = self.has_type_errors.lock().await;
        if is_outdated() {
            return;
        }
        let builder = Arc::clone(&self);
        let task = env::spawn_blocking(move || builder.describe_type_errors());
        let Ok(errors) = task.await else { return };
        if is_outdated() {
            return;
        }
        match &errors {
            Some(text) => print_line(text.trim()),
            None if *has_errors => print_line("the types are correct again"),
            None => {}
        }
        *has_errors = errors.is_some();
    }

    /// Runs the type checker, which blocks. Returns the text to print, or `None` if the types are correct.
    fn describe_type_errors(&self) -> Option<String> {
        let mut lines = Vec::new();
        let checked = check_types(self.options(), &mut |line| collect(&mut lines, line));
        match checked {
            Ok(true) => None,
            Ok(false) => Some(format_build_error(&lines, "the pack runs, but `forebay pack build` rejects its types")),
            Err(error) => Some(format_build_error(&lines, format!("failed to check the types: {error}"))),
        }
    }

    /// Compiles the pack and writes its file, which blocks.
    fn write_file(&self) -> Result<BuiltPack, BuildError> {
        let mut lines = Vec::new();
        let built =
            rebuild_pack(self.options(), &mut self.bundler.blocking_lock(), &mut |line| collect(&mut lines, line));
        built.map_err(|source| BuildError::Compile { output: lines, source })
    }

    fn options(&self) -> PackBuildOptions<'_> {
        PackBuildOptions {
            dir: &self.dir,
            output: Some(&self.output),
            target_directory: self.target_directory.as_deref(),
            checks: BuildChecks::None,
        }
    }
}

/// Prints a line of a tool's output if it always matters, and otherwise keeps it in case the tool fails.
fn collect(lines: &mut Vec<String>, line: &str) {
    if line.ends_with(FIRST_BUILD_SUFFIX) || NOTICE_PREFIXES.iter().any(|prefix| line.starts_with(prefix)) {
        print_line(line)
    } else {
        lines.push(line.to_owned())
    }
}

/// Formats the compiler output, without progress lines, followed by `reason`.
fn format_build_error(lines: &[String], reason: impl Display) -> String {
    let is_diagnostic = |line: &&String| !line.trim_start().starts_with("Compiling ");
    let mut diagnostics: Vec<&str> = lines.iter().filter(is_diagnostic).map(String::as_str).collect();
    let omitted = diagnostics.len().saturating_sub(OUTPUT_LINES_MAX);
    diagnostics.truncate(OUTPUT_LINES_MAX);
    let mut text = diagnostics.join("\n");
    if omitted > 0 {
        text.push_str(&format!("\n… {omitted} more lines"));
    }
    format!("{text}\n{reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compiler_output_is_filtered_and_truncated() {
        let mut lines = vec!["   Compiling orders v0.1.0".to_owned()];
        lines.extend((0..=OUTPUT_LINES_MAX).map(|number| format!("error {number}")));
        let text = format_build_error(&lines, "the crate does not compile");
        assert!(text.starts_with("error 0\n") && !text.contains("Compiling"), "{text}");
        assert!(text.ends_with("… 1 more lines\nthe crate does not compile"), "{text}");
    }
}
