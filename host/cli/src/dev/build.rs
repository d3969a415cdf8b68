//! Builds a pack and activates it on the dev host.

use std::path::PathBuf;
use std::sync::Arc;

use forebay_api as api;
use forebay_core::model::pack::Manifest;
use forebay_platform::env::Env;
use forebay_wasm::{InstantiationCheck, PackBuildOptions, build_pack};

use crate::client::Client;

/// Maximum lines of compiler output to print after a failed build.
const OUTPUT_LINES_MAX: usize = 200;

/// Builds packs and installs them on the host.
#[derive(Clone)]
pub(super) struct Builder {
    pub(super) client: Arc<Client>,
    pub(super) target_directory: Option<PathBuf>,
    pub(super) env: Env,
}

/// A successfully built and activated pack.
#[derive(Debug)]
pub(super) struct ActivePack {
    pub(super) manifest: Arc<Manifest>,
    /// Status line to print.
    pub(super) summary: String,
}

impl Builder {
    /// Builds, installs and activates the pack in `dir`. On failure, returns a message for the user.
    pub(super) async fn build(&self, dir: PathBuf, output: PathBuf) -> Result<ActivePack, String> {
        let start = self.env.clock.monotonic();
        let target_directory = self.target_directory.clone();
        let (source_dir, output_path) = (dir.clone(), output.clone());
        let task = tokio::task::spawn_blocking(move || {
            let mut lines = Vec::new();
            let options = PackBuildOptions {
                dir: &source_dir,
                output: Some(&output_path),
                target_directory: target_directory.as_deref(),
                instantiation_check: InstantiationCheck::AtLoad,
            };
            build_pack(options, &mut |line| lines.push(line.to_owned()))
                .map_err(|error| format_build_error(&lines, &error.to_string()))
        });
        let built = task.await.map_err(|error| format!("build task failed: {error}"))??;
        let file = std::fs::read(&output).map_err(|error| format!("{}: {error}", output.display()))?;
        let installed = self.client.post_file("/api/v1/packs?activate=true", file).await;
        let installed: api::InstallResponse =
            installed.and_then(|response| response.json()).map_err(|error| error.message().to_owned())?;
        let elapsed = (self.env.clock.monotonic() - start).as_secs_f64();
        let summary = format!("{}@{} is active (built in {elapsed:.1} s)", installed.pack, installed.generation);
        Ok(ActivePack { manifest: built.report.manifest, summary })
    }
}

/// Formats the compiler output, without progress lines, followed by `reason`.
fn format_build_error(lines: &[String], reason: &str) -> String {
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
