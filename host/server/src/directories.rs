//! Layout and creation of the data directory. New directories are private to the host's user.

use std::fs::DirBuilder;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{LaunchOptions, StartError};

/// Owner-only permissions.
const MODE: u32 = 0o700;

const TIMELINE: &str = "timeline";
const CHECKPOINTS: &str = "checkpoints";

/// Subdirectories of the data directory that are valid only for the database that they were built from.
pub const DERIVED_DIRECTORIES: [&str; 2] = [TIMELINE, CHECKPOINTS];

/// Paths of the directories that a host uses.
pub(super) struct Directories {
    /// The data directory, which contains the SQLite database.
    pub(super) data: PathBuf,
    /// Delay Shard indexes. Safe to delete while the host is stopped.
    pub(super) timeline: PathBuf,
    /// Default location of index checkpoints.
    pub(super) checkpoints: PathBuf,
    /// Compiled pack cache. Safe to delete at any time.
    pub(super) cache: PathBuf,
    /// Secret files.
    pub(super) secrets: PathBuf,
}

/// Creates missing directories and verifies that the data directory is writable.
pub(super) fn prepare(launch: &LaunchOptions) -> Result<Directories, StartError> {
    let data = launch.data.clone();
    let directories = Directories {
        timeline: data.join(TIMELINE),
        checkpoints: data.join(CHECKPOINTS),
        cache: data.join("cache"),
        secrets: secrets(launch),
        data,
    };
    create_private_dir(&directories.data)?;
    create_private_dir(&directories.timeline)?;
    create_private_dir(&directories.checkpoints)?;
    create_private_dir(&directories.cache)?;
    if launch.secrets.is_none() {
        create_private_dir(&directories.secrets)?;
    }
    tempfile::tempfile_in(&directories.data)
        .map_err(|error| directory_error(&directories.data, format!("data directory is not writable: {error}")))?;
    Ok(directories)
}

/// Checks that `path` is a writable directory or could be created as one, without creating it.
pub(super) fn check_writable(path: &Path) -> Result<(), String> {
    if path.as_os_str().as_bytes().contains(&0) {
        return Err("path contains a NUL byte".to_owned());
    }
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("/"));
    let existing = if existing.as_os_str().is_empty() { Path::new(".") } else { existing };
    if !existing.is_dir() {
        return Err(format!("{} is not a directory", existing.display()));
    }
    tempfile::tempfile_in(existing)
        .map(drop)
        .map_err(|error| format!("{} is not writable: {error}", existing.display()))
}

/// Rejects a data directory that has indexes or checkpoints but no database.
///
/// This suggests an unmounted disk or an incomplete restore. Creating an empty database would hide the data loss.
pub(super) fn check_store(data: &Path) -> Result<(), StartError> {
    if !forebay_store::is_missing(data) {
        return Ok(());
    }
    let is_non_empty =
        |name: &&str| std::fs::read_dir(data.join(name)).is_ok_and(|mut entries| entries.next().is_some());
    let leftovers: Vec<&str> =
        [TIMELINE, CHECKPOINTS, forebay_store::RESTORE_DIRECTORY].into_iter().filter(is_non_empty).collect();
    if leftovers.is_empty() {
        return Ok(());
    }
    let leftovers = leftovers.join(" and ");
    Err(directory_error(
        data,
        format!(
            "found {leftovers} data, but forebay.sqlite is missing or empty: mount the correct disk or restore the database \
             from a backup; to start with an empty store, move {leftovers} elsewhere"
        ),
    ))
}

/// Returns the path of the secrets directory.
pub(super) fn secrets(launch: &LaunchOptions) -> PathBuf {
    launch.secrets.clone().unwrap_or_else(|| launch.data.join("secrets"))
}

fn create_private_dir(path: &Path) -> Result<(), StartError> {
    DirBuilder::new()
        .recursive(true)
        .mode(MODE)
        .create(path)
        .map_err(|error| directory_error(path, format!("failed to create directory: {error}")))
}

fn directory_error(path: &Path, reason: String) -> StartError {
    StartError::Directory { path: path.to_owned(), reason }
}
