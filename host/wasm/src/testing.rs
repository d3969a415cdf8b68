//! Packs for tests.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::{BuildChecks, PackBuildOptions, PackFile, build_pack};

/// Returns an example or test pack as built by `make packs`, rebuilding it if its sources are newer.
pub fn example(name: &str) -> PackFile {
    static BUILD_LOCK: Mutex<()> = Mutex::new(());
    let _guard = BUILD_LOCK.lock();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let file = target_directory().join("packs").join(name).with_extension("fpk");
    let candidates = ["tests/packs", "guest-examples"].map(|parent| root.join(parent).join(name));
    let dir = candidates.iter().find(|dir| dir.join("pack.toml").exists()).expect("no such pack");
    let sources = [&root.join("wit"), &root.join("sdk/rust/src"), dir].map(|dir| latest_mtime(dir));
    let built_at = std::fs::metadata(&file).and_then(|metadata| metadata.modified());
    if built_at.is_ok_and(|built_at| sources.iter().all(|source| *source < built_at)) {
        return PackFile::parse(&std::fs::read(&file).unwrap()).unwrap();
    }
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    let mut lines = Vec::new();
    let build = PackBuildOptions {
        dir,
        output: Some(&file),
        target_directory: Some(&target_directory().join("guests")),
        checks: BuildChecks::Types,
    };
    if let Err(error) = build_pack(build, &mut |line| lines.push(line.to_owned())) {
        panic!("{error}\n{}", lines.join("\n"));
    }
    PackFile::parse(&std::fs::read(&file).unwrap()).unwrap()
}

/// Returns a compilation cache for tests to share, because compiling a pack takes seconds in a debug build.
pub fn shared_cache() -> PathBuf {
    target_directory().join("compiled-packs")
}

/// Returns cargo's target directory. Test executables are in `TARGET/PROFILE/deps`.
pub(crate) fn target_directory() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(3).unwrap().to_owned()
}

/// Returns the latest modification time in a directory tree, ignoring build output.
fn latest_mtime(dir: &Path) -> SystemTime {
    let mut latest_mtime = SystemTime::UNIX_EPOCH;
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name();
        if name.to_string_lossy().starts_with("target") {
            continue;
        }
        let metadata = entry.metadata().unwrap();
        let mtime = if metadata.is_dir() { self::latest_mtime(&entry.path()) } else { metadata.modified().unwrap() };
        latest_mtime = latest_mtime.max(mtime);
    }
    latest_mtime
}
