//! Reads and writes what is recorded of each release in `tests/data/releases`, such as its interface descriptions and
//! its databases. Compatibility tests compare the current code with those recordings.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::paths;

/// The directory of all recordings, relative to the root of the repository.
pub const RECORDINGS: &str = "tests/data/releases";

/// Name of the archive that holds a release's copy of the [`INTERFACES`].
pub const INTERFACE_ARCHIVE: &str = "interfaces.tar.zst";

/// The guest interface.
pub const WIT: &str = "wit/forebay-connector.wit";
/// The description of the admin API.
pub const API: &str = "docs/reference/openapi.json";
/// The JSON Schema of the configuration.
pub const CONFIGURATION: &str = "docs/reference/forebay.schema.json";
/// The JSON Schema of manifests.
pub const MANIFEST: &str = "docs/reference/pack.schema.json";
/// The list of metrics.
pub const METRICS: &str = "docs/reference/metrics.md";
/// The files that describe interfaces, relative to the root of the repository.
pub const INTERFACES: [&str; 5] = [WIT, API, CONFIGURATION, MANIFEST, METRICS];

/// A window of 32 MiB spans an archive and its prefix.
const WINDOW_LOG: u32 = 25;

/// The contents of an archive, by relative path.
pub type Files = BTreeMap<String, Vec<u8>>;

/// Returns the directory of the recording with this name.
pub fn directory(name: &str) -> PathBuf {
    paths::root().join(RECORDINGS).join(name)
}

/// Returns the directory of each recording that has interfaces. One that has only databases is left out, because it
/// needs a test that knows its contents.
///
/// Panics if there is none, so that a check cannot pass vacuously.
pub fn directories() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(paths::root().join(RECORDINGS)).expect("failed to list the releases");
    let mut directories = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
    directories.retain(|directory| directory.join(INTERFACE_ARCHIVE).is_file());
    assert!(!directories.is_empty(), "{RECORDINGS} has no release");
    directories.sort();
    directories
}

/// Reads the regular files at or below `path`, which is relative to `root`. Links are left out.
pub fn read_directory(root: &Path, path: &str) -> anyhow::Result<Files> {
    let (mut files, mut pending) = (Files::new(), vec![path.to_owned()]);
    while let Some(path) = pending.pop() {
        let absolute = root.join(&path);
        let metadata = absolute.symlink_metadata().with_context(|| absolute.display().to_string())?;
        if metadata.is_file() {
            files.insert(path, std::fs::read(absolute)?);
        } else if metadata.is_dir() {
            for entry in std::fs::read_dir(absolute)? {
                pending.push(format!("{path}/{}", entry?.file_name().display()));
            }
        }
    }
    Ok(files)
}

/// Writes a compressed tar file. Whatever also occurs in `prefix` takes no space, and needs that prefix to be read.
pub fn write_archive(path: &Path, files: &Files, prefix: &[u8]) -> anyhow::Result<()> {
    let mut encoder = zstd::Encoder::with_ref_prefix(std::fs::File::create(path)?, 15, prefix)?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.long_distance_matching(true)?;
    encoder.include_checksum(true)?;
    let mut archive = tar::Builder::new(encoder);
    for (name, contents) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(contents.len() as u64);
        archive.append_data(&mut header, name, contents.as_slice())?;
    }
    archive.into_inner()?.finish()?;
    Ok(())
}

/// Reads what [`write_archive`] has written with the same `prefix`.
pub fn read_archive(path: &Path, prefix: &[u8]) -> anyhow::Result<Files> {
    let compressed = std::fs::read(path).with_context(|| path.display().to_string())?;
    let mut files = Files::new();
    for entry in tar::Archive::new(zstd::Decoder::with_ref_prefix(compressed.as_slice(), prefix)?).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.display().to_string();
        entry.read_to_end(files.entry(name).or_default())?;
    }
    Ok(files)
}
