//! Detects file changes in a pack directory, for `forebay dev`.
//!
//! Polling works on every file system, and coalesces an editor's multi-step save into one change.
//!
//! A saved fixture only has to be sent again. Any other change calls for a new build.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use forebay_core::model::time::Timestamp;

use crate::fixture::{DIR, EXPECTED_SUFFIX, REQUEST_SUFFIX};

/// Maximum number of files to watch. Real packs have far fewer.
const FILES_MAX: usize = 10_000;
/// Build output directories, which are not watched.
const GENERATED_DIRS: [&str; 3] = ["target", "target-guests", "node_modules"];
/// Files that a build writes.
const GENERATED_FILES: [&str; 1] = ["Cargo.lock"];
/// Pack files, expected results, and logs. The loop's own output in a file would otherwise cause endless builds.
const GENERATED_SUFFIXES: [&str; 4] = [".fpk", EXPECTED_SUFFIX, ".log", ".out"];
/// Files that npm, pnpm and Yarn write after installing packages, even if the lock file stays the same. `node_modules`
/// is not scanned, so these are watched to rebuild after an installation.
const INSTALLATION_MARKERS: [&str; 3] =
    ["node_modules/.package-lock.json", "node_modules/.modules.yaml", "node_modules/.yarn-integrity"];

/// The metadata by which a change to a file is detected.
///
/// It has the `ctime` and not the modification time, because tools can preserve the latter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    bytes: u64,
    ctime_seconds: i64,
    ctime_nanos: i64,
}

impl FileStamp {
    fn has_changed_since(self, time: Timestamp) -> bool {
        self.ctime_seconds * 1_000 + self.ctime_nanos / 1_000_000 >= time.as_millis()
    }
}

/// The state of a directory tree at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Snapshot(BTreeMap<PathBuf, FileStamp>);

/// Changes between two snapshots.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether a source file of the pack was saved.
    pub source: bool,
    /// Names of saved fixtures.
    pub fixtures: Vec<String>,
}

/// Polls one pack directory for changes.
#[derive(Debug)]
pub struct Watcher {
    dir: PathBuf,
    /// Further files to watch, wherever they are. Paths within the directory are relative to it.
    extra_files: BTreeSet<PathBuf>,
    /// A directory whose changes are not reported.
    ignored: Option<PathBuf>,
    /// The state up to which changes have been reported.
    reported: Snapshot,
    /// The result of the latest scan.
    last: Snapshot,
}

impl Watcher {
    /// Starts watching `dir`. Existing files are not reported as changes.
    ///
    /// # Errors
    ///
    /// Fails if a directory cannot be read, or there are too many files to watch.
    pub fn new(dir: &Path) -> io::Result<Self> {
        let extra_files = INSTALLATION_MARKERS.map(PathBuf::from).into();
        let empty = Snapshot::default();
        let mut watcher =
            Self { dir: dir.to_owned(), extra_files, ignored: None, reported: empty.clone(), last: empty };
        watcher.last = watcher.scan()?;
        watcher.reported = watcher.last.clone();
        Ok(watcher)
    }

    /// Stops watching the directory with this canonical path.
    pub fn ignore(&mut self, dir: &Path) {
        self.ignored = Some(dir.to_owned());
        for snapshot in [&mut self.reported, &mut self.last] {
            snapshot.0.retain(|path, _| !self.dir.join(path).starts_with(dir));
        }
    }

    /// Also watches these absolute paths from now on, such as imported files outside the directory.
    ///
    /// One that has changed since `read_at` is reported, because the build may have read its earlier contents.
    pub fn add(&mut self, files: Vec<PathBuf>, read_at: Timestamp) {
        for file in files {
            let path = file.strip_prefix(&self.dir).unwrap_or(&file);
            let is_scanned = file.starts_with(&self.dir) && path.iter().all(|part| is_watched(&part.to_string_lossy()));
            if is_scanned || !self.extra_files.insert(path.to_owned()) {
                continue;
            }
            // A file that is left out of the snapshots appears as new in the next scan, and so is reported.
            if let Some(stamp) = stamp(&file)
                && !stamp.has_changed_since(read_at)
            {
                self.reported.0.insert(path.to_owned(), stamp);
                self.last.0.insert(path.to_owned(), stamp);
            }
        }
    }

    /// Rescans the directory. Changes are only reported once two consecutive scans agree.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::new`]. A later call still reports the changes.
    pub fn poll(&mut self) -> io::Result<Changes> {
        let snapshot = self.scan()?;
        let settled = snapshot == self.last;
        self.last = snapshot;
        if !settled {
            return Ok(Changes::default());
        }
        let changes = self.reported.diff(&self.last);
        self.reported = self.last.clone();
        Ok(changes)
    }

    fn scan(&self) -> io::Result<Snapshot> {
        let dir = &self.dir;
        let extra = self.extra_files.iter().filter_map(|path| Some((path.clone(), stamp(&dir.join(path))?)));
        let mut files = BTreeMap::from_iter(extra);
        let mut dirs = vec![PathBuf::new()];
        while let Some(relative) = dirs.pop() {
            let entries = match fs::read_dir(dir.join(&relative)) {
                // The directory was removed after its parent was read.
                Err(error) if error.kind() == io::ErrorKind::NotFound && relative != Path::new("") => continue,
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let name = entry.file_name();
                let name = name.to_string_lossy();
                if !is_watched(&name) {
                    continue;
                }
                if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    files.extend(stamp(&entry.path()).map(|stamp| (relative.join(&*name), stamp)));
                } else if self.ignored != Some(entry.path()) {
                    dirs.push(relative.join(&*name));
                }
                if files.len() > FILES_MAX {
                    let text = format!("more than {FILES_MAX} files: is this a pack directory?");
                    return Err(io::Error::other(text));
                }
            }
        }
        Ok(Snapshot(files))
    }
}

/// Returns the stamp of a file, or of the file that it links to, if there is one.
fn stamp(file: &Path) -> Option<FileStamp> {
    let metadata = fs::metadata(file).ok().filter(fs::Metadata::is_file)?;
    Some(FileStamp {
        inode: metadata.ino(),
        bytes: metadata.len(),
        ctime_seconds: metadata.ctime(),
        ctime_nanos: metadata.ctime_nsec(),
    })
}

impl Snapshot {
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

/// Returns `true` unless the file or directory is generated or temporary.
fn is_watched(name: &str) -> bool {
    let generated = GENERATED_DIRS.contains(&name)
        || GENERATED_FILES.contains(&name)
        || GENERATED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    // Editor swap and backup files.
    let temporary = name.starts_with('.') || name.ends_with('~') || name.ends_with(".swp") || name.starts_with('#');
    !generated && !temporary
}

fn fixture_name(path: &Path) -> Option<&str> {
    if path.parent()? != Path::new(DIR) {
        return None;
    }
    path.file_name()?.to_str()?.strip_suffix(REQUEST_SUFFIX)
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
        watcher.ignore(&dir.path().join("data"));
        for generated in [
            "target/debug/x",
            "orders-0.1.0.fpk",
            "Cargo.lock",
            ".git/index",
            "src/.lib.rs.swp",
            "src/lib.rs~",
            "node_modules/a/b.js",
            "dev.log",
            "data/forebay.db",
        ] {
            write(dir.path(), generated, "generated");
        }
        write(dir.path(), "fixtures/one.expected.json", "{}");
        assert_eq!(settle(&mut watcher), Changes::default());
    }

    #[test]
    fn notices_a_new_import_that_was_saved_during_the_build() {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), "pack/src/pack.ts", "old");
        let mut watcher = Watcher::new(&root.path().join("pack")).unwrap();
        write(root.path(), "shared/money.ts", "new");
        watcher.add(vec![root.path().join("shared/money.ts")], Timestamp::from_millis(0));
        assert!(settle(&mut watcher).source);
        assert_eq!(settle(&mut watcher), Changes::default());
    }

    #[test]
    fn notices_renames_links_installations_and_imports_from_elsewhere() {
        let root = tempfile::tempdir().unwrap();
        let (root, dir) = (root.path(), &root.path().join("pack"));
        for file in ["pack/src/pack.ts", "pack/.generated/client.ts", "shared/money.ts", "shared/linked.ts"] {
            write(root, file, "old");
        }
        std::os::unix::fs::symlink(root.join("shared/linked.ts"), dir.join("src/linked.ts")).unwrap();
        let mut watcher = Watcher::new(dir).unwrap();
        watcher.add(
            ["pack/src/pack.ts", "pack/.generated/client.ts", "shared/money.ts"].map(|file| root.join(file)).into(),
            Timestamp::from_millis(i64::MAX),
        );
        assert_eq!(settle(&mut watcher), Changes::default());

        // The replacement has the same size and modification time.
        let (source, replacement) = (dir.join("src/pack.ts"), root.join("replacement"));
        write(root, "replacement", "new");
        let modified = fs::metadata(&source).unwrap().modified().unwrap();
        fs::File::options().write(true).open(&replacement).unwrap().set_modified(modified).unwrap();
        fs::rename(replacement, source).unwrap();
        assert!(settle(&mut watcher).source);
        for file in
            ["shared/money.ts", "shared/linked.ts", "pack/.generated/client.ts", "pack/node_modules/.package-lock.json"]
        {
            write(root, file, "a longer one");
            assert!(settle(&mut watcher).source, "{file}");
        }
    }

    #[test]
    fn missing_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut watcher = Watcher::new(dir.path()).unwrap();
        fs::remove_dir_all(dir.path()).unwrap();
        assert!(watcher.poll().is_err());
    }
}
