//! Detects file changes in a pack directory.
//!
//! Polling works on every file system, and coalesces an editor's multi-step save into one change.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::fixture::{DIR, EXPECTED_SUFFIX, REQUEST_SUFFIX};

/// Maximum number of files to watch. Real packs have far fewer.
const FILES_MAX: usize = 10_000;
/// Build output directories, which are not watched.
const GENERATED_DIRS: [&str; 3] = ["target", "target-guests", "node_modules"];
/// Files that a build writes.
const GENERATED_FILES: [&str; 1] = ["Cargo.lock"];
const PACK_SUFFIX: &str = ".fpk";

/// Modification time and size of a file.
type FileStamp = (SystemTime, u64);

/// The state of a directory tree at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Snapshot(BTreeMap<PathBuf, FileStamp>);

/// Changes between two snapshots.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// Whether a source file of the pack was saved.
    pub(super) source: bool,
    /// Names of saved fixtures.
    pub(super) fixtures: Vec<String>,
}

/// Polls one pack directory for changes.
#[derive(Debug)]
pub(super) struct Watcher {
    dir: PathBuf,
    reported: Snapshot,
    last: Snapshot,
}

impl Watcher {
    /// Starts watching `dir`. Existing files are not reported as changes.
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        let snapshot = Snapshot::scan(dir)?;
        Ok(Self { dir: dir.to_owned(), reported: snapshot.clone(), last: snapshot })
    }

    /// Rescans the directory. Changes are only reported once two consecutive scans agree.
    pub(super) fn poll(&mut self) -> io::Result<Changes> {
        let snapshot = Snapshot::scan(&self.dir)?;
        let settled = snapshot == self.last;
        self.last = snapshot;
        if !settled {
            return Ok(Changes::default());
        }
        let changes = self.reported.diff(&self.last);
        self.reported = self.last.clone();
        Ok(changes)
    }
}

impl Snapshot {
    fn scan(dir: &Path) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        let mut dirs = vec![PathBuf::new()];
        while let Some(relative) = dirs.pop() {
            let entries = match fs::read_dir(dir.join(&relative)) {
                // Removed after its parent was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound && relative != Path::new("") => continue,
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let name = entry.file_name();
                let name = name.to_string_lossy();
                let Ok(metadata) = entry.metadata() else { continue };
                if metadata.is_dir() {
                    if !GENERATED_DIRS.contains(&&*name) && !name.starts_with('.') {
                        dirs.push(relative.join(&*name));
                    }
                } else if is_watched(&name) {
                    files.insert(relative.join(&*name), (metadata.modified()?, metadata.len()));
                }
                if files.len() > FILES_MAX {
                    let text = format!("more than {FILES_MAX} files: is this a pack directory?");
                    return Err(io::Error::other(text));
                }
            }
        }
        Ok(Self(files))
    }

    fn diff(&self, later: &Self) -> Changes {
        let mut changes = Changes::default();
        let changed = later.0.iter().filter(|(path, stamp)| self.0.get(*path) != Some(stamp)).map(|(path, _)| path);
        let mut removed = self.0.keys().filter(|path| !later.0.contains_key(*path));
        for path in changed {
            match fixture_name(path) {
                Some(name) => changes.fixtures.push(name.to_owned()),
                None => changes.source = true,
            }
        }
        changes.source |= removed.any(|path| fixture_name(path).is_none());
        changes
    }
}

/// Returns `true` unless the file is generated or temporary.
fn is_watched(name: &str) -> bool {
    let generated = GENERATED_FILES.contains(&name) || name.ends_with(PACK_SUFFIX) || name.ends_with(EXPECTED_SUFFIX);
    // Editor swap and backup files.
    let temporary = name.starts_with('.') || name.ends_with('~') || name.ends_with(".swp") || name.starts_with('#');
    !generated && !temporary
}

fn fixture_name(path: &Path) -> Option<&str> {
    let in_fixtures_dir = path.parent()? == Path::new(DIR);
    path.file_name()?.to_str()?.strip_suffix(REQUEST_SUFFIX).filter(|_| in_fixtures_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, file: &str, text: &str) {
        let file = dir.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    /// Polls twice, so that pending changes are reported.
    fn settle(watcher: &mut Watcher) -> Changes {
        watcher.poll().unwrap();
        watcher.poll().unwrap()
    }

    #[test]
    fn classifies_changes_and_reports_them_once() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "src/lib.rs", "a");
        write(dir.path(), "fixtures/one.request.json", "{}");
        let mut watcher = Watcher::new(dir.path()).unwrap();
        assert_eq!(settle(&mut watcher), Changes::default());
        write(dir.path(), "src/lib.rs", "a longer one");
        assert_eq!(watcher.poll().unwrap(), Changes::default(), "changes should be debounced");
        assert_eq!(watcher.poll().unwrap(), Changes { source: true, fixtures: vec![] });
        assert_eq!(settle(&mut watcher), Changes::default());
        write(dir.path(), "fixtures/one.request.json", "{\"body\":1}");
        assert_eq!(settle(&mut watcher), Changes { source: false, fixtures: vec!["one".to_owned()] });
        fs::remove_file(dir.path().join("src/lib.rs")).unwrap();
        assert!(settle(&mut watcher).source);
    }

    #[test]
    fn ignores_generated_and_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "pack.toml", "");
        let mut watcher = Watcher::new(dir.path()).unwrap();
        for generated in [
            "target/debug/x",
            "orders-0.1.0.fpk",
            "Cargo.lock",
            ".git/index",
            "src/.lib.rs.swp",
            "src/lib.rs~",
            "node_modules/a/b.js",
        ] {
            write(dir.path(), generated, "generated");
        }
        write(dir.path(), "fixtures/one.expected.json", "{}");
        assert_eq!(settle(&mut watcher), Changes::default());
    }

    #[test]
    fn missing_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = Watcher::new(dir.path()).unwrap();
        fs::remove_dir_all(dir.path()).unwrap();
        assert!(watcher.poll().is_err());
    }
}
