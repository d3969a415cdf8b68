//! Checks against Git's history that no committed migration or recording has been changed or removed.
//!
//! Each such file must have the content that it had at [`BASE`], or else in the commit that first added it. A list of
//! checksums would not do, because one commit can change both a file and the list. What happened to a file in between
//! does not matter, so a revert makes the check pass again.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use forebay_testkit::paths::scratch_directory;
use forebay_testkit::release::RECORDINGS;

use super::assert_found;
use crate::source::{assert_no_findings, root};

/// The first commit whose formats are permanent. Earlier ones were edited in place.
const BASE: &str = "86dc283e0e76babe8a63a505be3722a466737535";

const MIGRATIONS: &str = "migrations";

/// The first committed version of a file.
struct Original {
    commit: String,
    blob: String,
}

/// Runs Git in `repository` and returns its output, or its error message if it fails.
fn git(repository: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("git");
    // In a hook, these name the caller's repository.
    for variable in ["GIT_DIR", "GIT_COMMON_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY"] {
        command.env_remove(variable);
    }
    let output = command.current_dir(repository).args(arguments).output().expect("failed to run `git`");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Returns the permanent files of `base` and of every later commit, by path.
fn originals(repository: &Path, base: &str) -> BTreeMap<String, Original> {
    let list = |arguments: &[&str]| git(repository, &[arguments, &["--", MIGRATIONS, RECORDINGS]].concat()).unwrap();
    // Without `--full-history`, a merge that drops a file would hide the commit that added it.
    let later = list(&["rev-list", "--reverse", "--topo-order", "--full-history", &format!("{base}..HEAD")]);
    let mut originals = BTreeMap::new();
    for commit in [base].into_iter().chain(later.lines()) {
        for entry in list(&["ls-tree", "-r", "-z", commit]).split_terminator('\0') {
            let (mode_type_and_blob, path) = entry.split_once('\t').expect("an entry of a tree has no path");
            let blob = mode_type_and_blob.rsplit(' ').next().unwrap_or_default().to_owned();
            originals.entry(path.to_owned()).or_insert(Original { commit: commit.to_owned(), blob });
        }
    }
    // The files beside the recordings describe them, and may change.
    originals.retain(|path, _| Path::new(path).parent() != Some(Path::new(RECORDINGS)));
    originals
}

/// Describes each permanent file that the working tree lacks, or has with another content.
fn compare(repository: &Path, base: &str) -> Vec<String> {
    if let Err(error) = git(repository, &["merge-base", "--is-ancestor", base, "HEAD"]) {
        return vec![format!(
            "the history of HEAD lacks {base}: in a shallow clone, run `git fetch --unshallow`. {error}"
        )];
    }
    let mut findings = Vec::new();
    for (path, Original { commit, blob }) in originals(repository, base) {
        // This converts line endings as a commit would.
        let fault = match git(repository, &["hash-object", "--", &path]) {
            Ok(current) if current == blob => continue,
            Ok(_) => "changed",
            Err(_) => "removed",
        };
        findings.push(format!("{path} was {fault}: run `git restore --source={commit:.12} {path}`"));
    }
    findings
}

#[test]
fn committed_migrations_and_recordings_are_unchanged() {
    if root().join(".git").exists() {
        let remedy = "committed migrations and recordings are permanent, so add new ones instead:";
        assert_no_findings(compare(&root(), BASE), remedy);
    } else {
        // A source archive has no history, and nothing is committed from it. CI must not pass that way.
        assert!(std::env::var_os("TESTS").is_none_or(|tests| tests != "all"), "TESTS=all needs a clone with `.git`");
        eprintln!("*** SKIPPED: without `.git`, migrations and recordings cannot be compared with their history");
    }
}

const FIRST: &str = "migrations/sqlite/0001_first.sql";
const SECOND: &str = "migrations/sqlite/0002_second.sql";
const ARCHIVE: &str = "tests/data/releases/1.0/sqlite.tar.zst";

/// A repository for planted changes.
struct Planted<'a>(&'a Path);

impl Planted<'_> {
    fn git(&self, arguments: &str) -> String {
        let settings = "-c user.name=Test -c user.email=test@localhost -c commit.gpgsign=false -c core.hooksPath=none";
        git(self.0, &Vec::from_iter(settings.split(' ').chain(arguments.split(' ')))).unwrap()
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Commits the working tree with this file, and returns the commit.
    fn commit(&self, path: &str, text: &str) -> String {
        self.write(path, text);
        self.git("add --all --force");
        self.git("commit --message=change");
        self.git("rev-parse HEAD")
    }

    /// Creates the repository, with a migration that was edited before the base. Returns the base.
    fn create(&self) -> String {
        self.git("init --initial-branch=main");
        self.commit(FIRST, "draft");
        self.commit(FIRST, "final");
        self.commit("tests/data/releases/README.md", "text")
    }
}

#[test]
fn planted_changes_are_found_until_they_are_reverted() {
    let directory = scratch_directory();
    let repository = Planted(directory.path());
    let base = repository.create();
    let findings = || compare(repository.0, &base);
    repository.write(SECOND, "draft");
    assert_found(&findings(), "");
    let second = repository.commit(SECOND, "final");
    let archive = repository.commit(ARCHIVE, "final");
    repository.commit("tests/data/releases/README.md", "other text");
    assert_found(&findings(), "");

    for (path, commit) in [(FIRST, &base), (SECOND, &second), (ARCHIVE, &archive)] {
        let finding = |fault: &str| [format!("{path} was {fault}: run `git restore --source={commit:.12} {path}`")];
        repository.write(path, "edited");
        assert_eq!(findings(), finding("changed"));
        repository.commit(path, "edited");
        assert_eq!(findings(), finding("changed"));
        repository.git(&format!("mv {path} moved"));
        repository.git("commit --message=move");
        assert_eq!(findings(), finding("removed"));
        repository.git("rm moved");
        repository.commit(path, "added again");
        assert_eq!(findings(), finding("changed"));
        repository.commit(path, "final");
        assert_found(&findings(), "");
    }
}

#[test]
fn merge_that_drops_a_migration_is_found() {
    let directory = scratch_directory();
    let repository = Planted(directory.path());
    let base = repository.create();
    repository.commit(SECOND, "final");
    repository.git(&format!("switch --create other {base}"));
    repository.commit("unrelated", "text");
    repository.git("merge --strategy=ours --message=merge main");
    assert_found(&compare(repository.0, &base), "0002_second.sql was removed");
}

#[test]
fn shallow_clone_without_the_base_is_refused() {
    let directory = scratch_directory();
    let repository = Planted(directory.path());
    let base = repository.create();
    repository.commit(SECOND, "final");
    repository.git("clone --no-local --depth=1 . shallow");
    let shallow = Planted(&repository.0.join("shallow"));
    assert_found(&compare(shallow.0, &base), "git fetch --unshallow");
    shallow.git("fetch --unshallow");
    assert_found(&compare(shallow.0, &base), "");
}
