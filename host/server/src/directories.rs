//! Layout, creation and checks of the data directory. New directories are private to the host's user.

use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use forebay_core::health::Finding;
use forebay_core::model::ids::HostId;

use super::LaunchOptions;

const NAME: &str = "data directory";

/// Size of the temporary file that probes for free disk space, about as much as the host's files grow at once.
const PROBE_BYTES: usize = 1024 * 1024;

/// Levels below a subdirectory whose permissions are checked: the shards and their files.
const DEPTH_MAX: usize = 2;

/// Owner-only permissions.
const MODE: u32 = 0o700;

const TIMELINE: &str = "timeline";
pub(super) const CHECKPOINTS: &str = "checkpoints";

/// Subdirectories of the data directory that are valid only for the database that they were built from.
pub const DERIVED_DIRECTORIES: [&str; 2] = [TIMELINE, CHECKPOINTS];

/// Paths of the directories that a host uses.
pub(super) struct Directories {
    /// The data directory, which contains the SQLite database.
    pub(super) data: PathBuf,
    /// The indexes of the shards. Safe to delete while the host is stopped.
    pub(super) timeline: PathBuf,
    /// Default location of index checkpoints.
    pub(super) checkpoints: PathBuf,
    /// Default location of blobs. Unlike checkpoints, they cannot be rebuilt.
    pub(super) blobs: PathBuf,
    /// Compiled pack cache. Safe to delete at any time.
    pub(super) cache: PathBuf,
    /// Secret files.
    pub(super) secrets: PathBuf,
}

impl Directories {
    pub(super) fn new(launch: &LaunchOptions) -> Self {
        let data = launch.data.clone();
        Self {
            timeline: data.join(TIMELINE),
            checkpoints: data.join(CHECKPOINTS),
            blobs: data.join(forebay_store::BLOB_DIRECTORY),
            cache: data.join("cache"),
            secrets: launch.secrets.clone().unwrap_or_else(|| data.join("secrets")),
            data,
        }
    }

    /// Checks the data directory and the subdirectories that the host writes to, without creating them.
    pub(super) fn check(&self) -> Vec<Finding> {
        let mut findings = vec![check_data_directory(&self.data)];
        for path in [&self.timeline, &self.checkpoints, &self.blobs, &self.cache] {
            if path.symlink_metadata().is_ok()
                && let Err(reason) = check_writable(path)
            {
                let remedy = "make it a directory owned by the host's user (chown), or move it so that it is recreated";
                findings.push(Finding::critical(NAME, reason).with_remedy(remedy));
            }
        }
        findings.extend(self.check_contents().err());
        findings
    }

    /// Finds what another user has left among the indexes and checkpoints. A shard would only fail on it later.
    fn check_contents(&self) -> Result<(), Finding> {
        let Some(path) = [&self.timeline, &self.checkpoints].into_iter().find_map(|path| find_denied(path, DEPTH_MAX))
        else {
            return Ok(());
        };
        Err(Finding::critical(NAME, format_args!("cannot access {}: permission denied", path.display()))
            .with_remedy(format_args!("give it to the host's user: chown -R USER {}", self.data.display())))
    }
}

/// Returns a file that this user may not read, or a directory that it may not write to, at or below `path`.
fn find_denied(path: &Path, depth: usize) -> Option<PathBuf> {
    let opened = if path.is_dir() { tempfile::tempfile_in(path) } else { File::open(path) };
    if opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        return Some(path.to_owned());
    }
    let depth = depth.checked_sub(1)?;
    // The root of a mounted file system has `lost+found`, which only root may enter.
    let mut entries = std::fs::read_dir(path).ok()?.flatten().filter(|entry| entry.file_name() != "lost+found");
    entries.find_map(|entry| find_denied(&entry.path(), depth))
}

/// Creates missing directories and verifies that the data directory is writable.
pub(super) fn prepare(launch: &LaunchOptions) -> Result<Directories, Finding> {
    let directories = Directories::new(launch);
    // A secrets directory that the operator has named is not created, so that a wrong path is reported.
    let Directories { data, timeline, checkpoints, blobs, cache, secrets } = &directories;
    for path in
        [data, timeline, checkpoints, blobs, cache].into_iter().chain(launch.secrets.is_none().then_some(secrets))
    {
        DirBuilder::new().recursive(true).mode(MODE).create(path).map_err(|error| {
            Finding::critical(NAME, format_args!("{}: failed to create directory: {error}", path.display()))
                .with_remedy(
                    "create it or its parent for the host's user (chown), or pass another directory with --data",
                )
        })?;
    }
    probe_write(data, 0)?;
    directories.check_contents()?;
    Ok(directories)
}

fn check_data_directory(path: &Path) -> Finding {
    let name = path.display();
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let finding = match check_writable(path) {
                Ok(()) => Finding::warning(NAME, format_args!("{name} does not exist; will be created at startup")),
                Err(reason) => Finding::critical(NAME, format_args!("{name} cannot be created: {reason}")),
            };
            return finding.with_remedy("unless this is a new store, pass the correct directory with --data");
        }
        Err(error) => {
            return Finding::critical(NAME, format_args!("{name}: {error}"))
                .with_remedy("grant the host's user access");
        }
    };
    if let Err(finding) = probe_write(path, PROBE_BYTES) {
        return finding;
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        return Finding::warning(NAME, format_args!("{name} is accessible to other users"))
            .with_remedy(format_args!("chmod 700 {name}"));
    }
    Finding::ok(NAME, format_args!("{name} is writable"))
}

/// Writes and syncs an anonymous temporary file of the given size in the data directory.
fn probe_write(data: &Path, bytes: usize) -> Result<(), Finding> {
    let result = tempfile::tempfile_in(data).and_then(|mut file| {
        file.write_all(&vec![0; bytes])?;
        file.sync_all()
    });
    result.map_err(|error| {
        Finding::critical(NAME, format_args!("data directory {} is not writable: {error}", data.display()))
            .with_remedy("free disk space, or chown the directory to the host's user and run as that user")
    })
}

/// Reason why the host cannot write to a directory. A `path` is that of the directory or its nearest existing ancestor.
#[derive(Debug, thiserror::Error)]
pub(super) enum DirectoryError {
    #[error("path contains a NUL byte")]
    NulByte,
    #[error("{} is not a directory", .path.display())]
    NotDirectory { path: PathBuf },
    #[error("{} is not writable: {source}", .path.display())]
    NotWritable { path: PathBuf, source: std::io::Error },
}

/// Checks that `path` is a writable directory or could be created as one, without creating it.
pub(super) fn check_writable(path: &Path) -> Result<(), DirectoryError> {
    if path.as_os_str().as_bytes().contains(&0) {
        return Err(DirectoryError::NulByte);
    }
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("/"));
    let existing = if existing.as_os_str().is_empty() { Path::new(".") } else { existing };
    if !existing.is_dir() {
        return Err(DirectoryError::NotDirectory { path: existing.to_owned() });
    }
    match tempfile::tempfile_in(existing) {
        Ok(_) => Ok(()),
        Err(source) => Err(DirectoryError::NotWritable { path: existing.to_owned(), source }),
    }
}

/// Reports a data directory that has indexes or checkpoints but no database.
///
/// This suggests an unmounted disk or an incomplete restore. Creating an empty database would hide the data loss.
pub(super) fn check_leftovers(data: &Path) -> Option<Finding> {
    if !forebay_store::is_missing(data) {
        return None;
    }
    let is_non_empty =
        |name: &&str| std::fs::read_dir(data.join(name)).is_ok_and(|mut entries| entries.next().is_some());
    // `RESTORE_DIRECTORY` is where `forebay restore` prepares the new database.
    let leftovers: Vec<&str> =
        [TIMELINE, CHECKPOINTS, forebay_store::RESTORE_DIRECTORY].into_iter().filter(is_non_empty).collect();
    if leftovers.is_empty() {
        return None;
    }
    let leftovers = leftovers.join(" and ");
    let detail = format!("{}: found {leftovers} data, but forebay.sqlite is missing or empty", data.display());
    Some(Finding::critical("database", detail).with_remedy(format_args!(
        "mount the correct disk or restore the database from a backup; to start with an empty store, move {leftovers} \
         elsewhere"
    )))
}

/// Returns a number that differs between hosts, and stays the same while one keeps its data directory.
///
/// It comes from that directory's inode and creation time. Without such a time, each `start` has a key of its own.
pub(super) fn host_key(data: &Path, start: HostId) -> u64 {
    let created = std::fs::metadata(data).and_then(|metadata| Ok((metadata.created()?, metadata.ino())));
    let key = created.ok().and_then(|(time, inode)| {
        let age = time.duration_since(std::time::UNIX_EPOCH).ok()?;
        Some(((age.as_secs() << 30) | u64::from(age.subsec_nanos())) ^ inode)
    });
    key.unwrap_or_else(|| u64::from_be_bytes(std::array::from_fn(|index| start.as_bytes()[8 + index])))
}
