//! Builds TypeScript and JavaScript packs. esbuild bundles the module with the SDK, and `componentize-qjs` evaluates
//! the bundle in QuickJS and snapshots the result as a component.
//!
//! The tools are installed from npm once per target directory, at locked versions and with install scripts disabled.
//! The resulting component is untrusted and validated like any other.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use data_encoding::HEXLOWER;
use forebay_core::model::pack::Manifest;
use sha2::{Digest, Sha256};

use super::run_command;
use crate::LoadError;
use crate::contract;

const PACKAGE: &str = include_str!("javascript/package.json");
const LOCK: &str = include_str!("javascript/package-lock.json");

/// The build script and the runtime that it bundles.
const SCRIPTS: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/scripts.rs"));

/// Names and contents of the TypeScript SDK's source files.
pub const TYPESCRIPT_SDK: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sdk.rs"));

/// Relative to the target directory.
const TOOLS_DIR: &str = "javascript";
/// Marker file containing the digest of the installed lock file.
const INSTALL_MARKER: &str = ".installed";

/// Compiles the module `entry` to a component.
pub(super) fn compile(
    manifest: &Manifest,
    pack_dir: &Path,
    entry: &Path,
    locales: &[String],
    target_directory: &Path,
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<u8>, LoadError> {
    let pack_dir = canonicalize(pack_dir)?;
    let entry = canonicalize(&pack_dir.join(entry))?;
    let tools_dir = target_directory.join(TOOLS_DIR);
    let io_error = |error: io::Error| LoadError(format!("failed to access {}: {error}", tools_dir.display()));
    std::fs::create_dir_all(&tools_dir).map_err(io_error)?;
    let tools_dir = tools_dir.canonicalize().map_err(io_error)?;
    // Concurrent builds share one installation.
    let lock = File::create(tools_dir.join(".lock")).map_err(io_error)?;
    lock.lock().map_err(io_error)?;
    install(&tools_dir, progress)?;
    let work_dir = tempfile::tempdir_in(&tools_dir).map_err(io_error)?;
    drop(lock);
    let declared = manifest.imports.iter().map(|import| import.as_str());
    let imports: Vec<&str> = declared.chain(["steps", "codecs", "diagnostics"]).collect();
    let world = generate_world(&imports);
    let wit = [("forebay-connector.wit", contract::WIT), ("pack.wit", world.as_str())];
    for (directory, files) in [("", SCRIPTS), ("sdk", TYPESCRIPT_SDK), ("wit", &wit[..])] {
        write_files(&work_dir.path().join(directory), files).map_err(io_error)?;
    }
    let mut settings = describe_manifest(manifest);
    settings["locales"] = locales.into();
    std::fs::write(work_dir.path().join("manifest.json"), settings.to_string()).map_err(io_error)?;
    progress("bundling the module and creating the engine snapshot");
    let mut command = Command::new("node");
    command.arg(work_dir.path().join("build.js")).arg(&entry).arg(contract::VERSION).args(imports);
    // Paths in stack traces are relative to the working directory.
    command.current_dir(pack_dir);
    let (status, _) = run_command(command, "node", progress)?;
    if !status.success() {
        return Err(LoadError(format!("failed to build {}; see the output above", entry.display())));
    }
    std::fs::read(work_dir.path().join("component.wasm")).map_err(io_error)
}

/// Describes the flows that the module must export, which `exports.js` checks, and the URLs that `fetch` may reach.
fn describe_manifest(manifest: &Manifest) -> serde_json::Value {
    let needs_run = !manifest.schedules.is_empty() || manifest.routes.iter().any(|route| route.signal.is_none());
    let flows = Vec::from_iter(manifest.flows.iter().map(|flow| flow.as_str()));
    let urls = manifest.destinations.iter().filter_map(|destination| destination.url.as_ref());
    let base_urls = Vec::from_iter(urls.map(|url| url.to_string().trim_end_matches('/').to_owned()));
    serde_json::json!({ "needsRun": needs_run, "flows": flows, "baseUrls": base_urls })
}

fn write_files(directory: &Path, files: &[(&str, &str)]) -> io::Result<()> {
    files.iter().try_for_each(|(name, text)| {
        let file = directory.join(name);
        std::fs::create_dir_all(file.parent().unwrap_or(directory))?;
        std::fs::write(file, text)
    })
}

/// Installs the tools unless the locked versions are already installed.
fn install(tools_dir: &Path, progress: &mut dyn FnMut(&str)) -> Result<(), LoadError> {
    for program in ["node", "npm"] {
        if Command::new(program).arg("--version").stdin(Stdio::null()).output().is_err() {
            return Err(LoadError(format!(
                "`{program}` is not installed: TypeScript packs need Node.js 20 or newer, with npm (on Debian: apt-get \
                 install nodejs npm)"
            )));
        }
    }
    let io_error = |error: io::Error| LoadError(format!("failed to access {}: {error}", tools_dir.display()));
    let digest = HEXLOWER.encode(&Sha256::digest(LOCK));
    let marker = tools_dir.join(INSTALL_MARKER);
    if std::fs::read_to_string(&marker).is_ok_and(|installed| installed == digest) {
        return Ok(());
    }
    write_files(tools_dir, &[("package.json", PACKAGE), ("package-lock.json", LOCK)]).map_err(io_error)?;
    progress("installing esbuild and componentize-qjs with `npm ci` (first build only, 50 MB)");
    let mut command = Command::new("npm");
    command.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]).current_dir(tools_dir);
    let (status, _) = run_command(command, "npm", progress)?;
    if !status.success() {
        return Err(LoadError(format!(
            "failed to install the build tools ({status}); see the output above. The first build needs the npm registry"
        )));
    }
    std::fs::write(&marker, digest).map_err(io_error)
}

/// Generates a world with only the declared imports, because the engine imports everything in its world.
fn generate_world(imports: &[&str]) -> String {
    let declared: String = imports.iter().map(|import| format!("    import {import};\n")).collect();
    format!("package {}@{};\n\nworld pack {{\n{declared}    export flow;\n}}\n", contract::PACKAGE, contract::VERSION)
}

fn canonicalize(path: &Path) -> Result<PathBuf, LoadError> {
    path.canonicalize().map_err(|error| {
        LoadError(format!("{}: {error}. Check that `build.path` in pack.toml points to the module", path.display()))
    })
}
