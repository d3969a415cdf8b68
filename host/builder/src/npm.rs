//! Installs build tools from npm, once per directory, at locked versions and with install scripts disabled.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

use crate::run_command;
use forebay_wasm::LoadError;

/// Marker file containing the digest of the installed lock file.
const INSTALL_MARKER: &str = ".installed";

const WORK_DIR_PREFIX: &str = ".tmp";

/// Age at which a work directory is removed. If `forebay dev` still uses it, its next build creates another.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);

/// The oldest major version of Node.js that the tools run on.
const NODE_VERSION_MIN: u32 = 26;

/// A set of npm packages.
pub(crate) struct Tools {
    /// Where they are installed, relative to the target directory.
    pub(crate) directory: &'static str,
    /// Their names and size, for the user.
    pub(crate) description: &'static str,
    /// Contents of `package.json`.
    pub(crate) package: &'static str,
    /// Contents of `package-lock.json`.
    pub(crate) lock: &'static str,
}

impl Tools {
    /// Installs the tools if necessary, and returns a new directory next to their `node_modules`.
    pub(crate) fn work_dir(
        &self,
        target_directory: &Path,
        progress: &mut dyn FnMut(&str),
    ) -> Result<TempDir, LoadError> {
        let tools_dir = target_directory.join(self.directory);
        let io_error = access_error(&tools_dir);
        std::fs::create_dir_all(&tools_dir).map_err(io_error)?;
        let tools_dir = tools_dir.canonicalize().map_err(io_error)?;
        // Concurrent builds share one installation.
        let lock = File::create(tools_dir.join(".lock")).map_err(io_error)?;
        lock.lock().map_err(io_error)?;
        self.install(&tools_dir, progress)?;
        let work_dir = tempfile::Builder::new().prefix(WORK_DIR_PREFIX).tempdir_in(&tools_dir).map_err(io_error)?;
        // A failure to clean up must not fail the build.
        let _ = remove_abandoned(&tools_dir, work_dir.path());
        Ok(work_dir)
    }

    /// Installs the tools unless the locked versions are already installed.
    fn install(&self, tools_dir: &Path, progress: &mut dyn FnMut(&str)) -> Result<(), LoadError> {
        check_node_version(&version_of("node")?)?;
        let digest = HEXLOWER.encode(&Sha256::digest(self.lock));
        let marker = tools_dir.join(INSTALL_MARKER);
        if std::fs::read_to_string(&marker).is_ok_and(|installed| installed == digest) {
            return Ok(());
        }
        version_of("npm")?;
        let files = [("package.json", self.package), ("package-lock.json", self.lock)];
        write_files(tools_dir, &files).map_err(access_error(tools_dir))?;
        progress(&format!("installing {} with `npm ci` (first build only)", self.description));
        let mut command = Command::new("npm");
        command.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]).current_dir(tools_dir);
        run_command(command, "install the build tools", progress)
            .map_err(|error| LoadError(format!("{error}. The first build needs the npm registry")))?;
        std::fs::write(&marker, digest).map_err(access_error(tools_dir))
    }
}

/// Removes the work directories of builds that were killed long before `newest` was created.
fn remove_abandoned(tools_dir: &Path, newest: &Path) -> io::Result<()> {
    let now = newest.metadata()?.modified()?;
    for entry in std::fs::read_dir(tools_dir)? {
        let entry = entry?;
        let is_work_dir = entry.file_name().to_string_lossy().starts_with(WORK_DIR_PREFIX);
        if is_work_dir && entry.metadata()?.modified()? + ABANDONED_AFTER < now {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Returns what `program --version` prints.
fn version_of(program: &str) -> Result<String, LoadError> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output();
    let output = output.map_err(|_| unsuitable_node(&format!("`{program}` is not installed")))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Refuses a version such as `v24.11.0`, which is older than [`NODE_VERSION_MIN`].
fn check_node_version(version: &str) -> Result<(), LoadError> {
    match version.trim_start_matches('v').split('.').next().and_then(|major| major.parse::<u32>().ok()) {
        Some(major) if major < NODE_VERSION_MIN => Err(unsuitable_node(&format!("`node` is {version}"))),
        _ => Ok(()),
    }
}

fn unsuitable_node(problem: &str) -> LoadError {
    LoadError(format!(
        "{problem}, but TypeScript packs need Node.js {NODE_VERSION_MIN} or newer, with npm: see \
         https://nodejs.org/en/download"
    ))
}

/// Writes files, given by their paths relative to `directory`.
pub(crate) fn write_files(directory: &Path, files: &[(&str, impl AsRef<[u8]>)]) -> io::Result<()> {
    files.iter().try_for_each(|(name, text)| {
        let file = directory.join(name);
        std::fs::create_dir_all(file.parent().unwrap_or(directory))?;
        std::fs::write(file, text)
    })
}

/// Returns a function that describes a failure to access `directory`.
pub(crate) fn access_error(directory: &Path) -> impl Fn(io::Error) -> LoadError + Copy {
    move |error| LoadError(format!("failed to access {}: {error}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_work_directories_are_removed() {
        let tools = tempfile::tempdir().unwrap();
        let path = |name| tools.path().join(name);
        for name in [".tmpOld", "node_modules", ".tmpRunning", ".tmpNew"] {
            std::fs::create_dir(path(name)).unwrap();
        }
        for name in [".tmpOld", "node_modules"] {
            File::open(path(name)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        remove_abandoned(tools.path(), &path(".tmpNew")).unwrap();
        assert!(!path(".tmpOld").exists());
        assert_eq!(tools.path().read_dir().unwrap().count(), 3);
    }

    #[test]
    fn old_node_is_named_with_the_version_to_install() {
        let error = check_node_version("v24.11.0").unwrap_err();
        assert!(error.0.starts_with("`node` is v24.11.0, but TypeScript packs need Node.js 26 or newer"), "{error}");
        for version in ["v26.0.0", "v100.1.0", "the output of a wrapper"] {
            assert!(check_node_version(version).is_ok(), "{version}");
        }
    }
}
