//! The example and test packs, built once for each content of their sources.
//!
//! `make test` builds them before it starts the tests, with the example `test-packs`. Otherwise the first test that needs
//! a pack builds it. The results are in a cache that all checkouts share.

use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use forebay_core::model::pack::GenerationNumber;
use forebay_platform::env::Env;
use forebay_testkit::needs;
use forebay_testkit::paths::{cache_directory, root};
use forebay_wasm::{CompileLimits, GuestHost, GuestOptions, PackFile};
use sha2::{Digest, Sha256};

use crate::toolchain::Toolchain;
use crate::{BuildChecks, CACHE_DIRECTORY_NAME, PackBuildOptions, build_pack};

/// The directories that contain packs. Like the sources below, they are relative to the repository root.
const PARENTS: [&str; 2] = ["tests/packs", "guest-examples"];
/// What every pack is built from, besides its own directory.
const SOURCES: [&str; 4] = ["wit", "host/builder/src", "host/wasm/src/check.rs", "host/wasm/src/package.rs"];
const RUST_SOURCES: [&str; 3] = ["sdk/rust", "guest-examples/Cargo.toml", "guest-examples/Cargo.lock"];
const TYPESCRIPT_SOURCES: [&str; 3] = ["sdk/typescript/src", "sdk/runtime", "guest-examples/tsconfig.json"];

/// Link-time optimization would compile the SDK and the standard library again for each pack.
const WITHOUT_LTO: [&str; 2] = ["--config", "profile.release.lto = 'off'"];

/// What a pack is written in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Language {
    /// Rust.
    Rust,
    /// TypeScript, which needs Node.js.
    TypeScript,
}

impl Language {
    fn of(dir: &Path) -> Self {
        if dir.join("Cargo.toml").exists() { Self::Rust } else { Self::TypeScript }
    }
}

/// Returns the names of the packs in a language.
///
/// This leaves out the packs that lock dependencies of their own. They take long to build, and few tests use them.
pub fn common_packs(language: Language) -> Vec<String> {
    let mut names = Vec::new();
    for dir in PARENTS.iter().flat_map(|parent| sorted_entries(&root().join(parent))) {
        let has_own_dependencies = dir.join("Cargo.lock").exists() || dir.join("package-lock.json").exists();
        if dir.join("pack.toml").exists() && Language::of(&dir) == language && !has_own_dependencies {
            names.extend(dir.file_name().map(|name| name.to_string_lossy().into_owned()));
        }
    }
    names
}

/// Returns the file of a pack in `guest-examples` or `tests/packs`, after building it if it is not in the cache.
///
/// # Panics
///
/// Panics if the build fails. A test that uses a TypeScript pack [`needs`] `node`.
pub fn pack(name: &str) -> PathBuf {
    let dir = source_directory(name);
    if Language::of(&dir) == Language::TypeScript {
        needs::declared("node");
    }
    let file = pack_path(name);
    // Tests in other threads and processes wait here while one of them builds.
    let _lock = lock(name);
    if !file.exists() {
        let mut output = String::new();
        if let Err(error) = build(&dir, &file, &mut |line| output.extend([line, "\n"])) {
            panic!("failed to build the pack `{name}`: {error}\n{output}");
        }
    }
    compile(&file);
    file
}

fn build(dir: &Path, file: &Path, progress: &mut dyn FnMut(&str)) -> anyhow::Result<()> {
    fs::create_dir_all(file.with_file_name(""))?;
    let tools = tools_directory();
    let options =
        PackBuildOptions { dir, output: Some(file), target_directory: Some(&tools), checks: BuildChecks::Types };
    match Language::of(dir) {
        Language::Rust => {
            let module = crate::compile(&Toolchain::find(progress)?, dir, &tools, &WITHOUT_LTO, progress)?;
            let component = crate::componentize(&module, progress)?;
            crate::write_atomically(file, &PackFile::encode(&options.read_manifest()?, &component)?)?;
        }
        Language::TypeScript => {
            install_packages(dir);
            build_pack(options, progress)?;
        }
    }
    Ok(())
}

/// Makes sure that the [`shared_cache`] has the machine code of a pack file. Otherwise each host that starts at about
/// the same time would compile it, and at a low priority, which can take minutes on a busy machine.
pub fn compile(file: &Path) {
    let pack = read(file);
    // A pack that only forwards webhooks has no code of its own.
    if pack.manifest.forward.is_some() || !machine_code(&pack.component).is_empty() {
        return;
    }
    // Packs compile one at a time, so that only the first one in JavaScript compiles their common engine.
    let _lock = lock("compiler");
    // The calling test may already be on a runtime.
    let compiler = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(load(pack))
    });
    compiler.join().expect("the compiler panicked").expect("failed to compile the pack");
}

async fn load(pack: PackFile) -> anyhow::Result<()> {
    // The pack is loaded only to fill the compilation cache, and never runs, so the limits on running it are minimal.
    let options = GuestOptions {
        cache_dir: shared_cache(),
        instances_max: 1,
        parked_max: 1,
        time_slices_max: 2,
        memory_bytes_max: pack.manifest.limits.memory_bytes,
        budget_bytes: u64::MAX / 2,
        compile_limits: CompileLimits { memory_bytes: 4 << 30, cpu_time: Duration::from_secs(600), threads: 4 },
    };
    let guests = GuestHost::start(options, Env::system())?;
    guests.load(GenerationNumber(1), Arc::new(pack.manifest), pack.component).await?;
    Ok(())
}

/// Returns the files that the [`shared_cache`] has for a component, one for each version of the compiler.
pub fn machine_code(component: &[u8]) -> Vec<fs::DirEntry> {
    let digest = HEXLOWER.encode(&Sha256::digest(component));
    let entries = fs::read_dir(shared_cache()).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&digest)).collect()
}

/// Waits for a lock that all test processes share. Dropping the file releases it.
fn lock(name: &str) -> File {
    let path = cache_directory().join("locks").join(name);
    fs::create_dir_all(path.with_file_name("")).expect("failed to create the directory of the locks");
    let file = File::create(path).expect("failed to create a lock file");
    file.lock().expect("failed to lock a file");
    file
}

/// Returns where [`pack`] puts a pack, without building it.
pub fn pack_path(name: &str) -> PathBuf {
    let dir = source_directory(name);
    let language_sources = match Language::of(&dir) {
        Language::Rust => RUST_SOURCES,
        Language::TypeScript => TYPESCRIPT_SOURCES,
    };
    let mut digest = Sha256::new();
    add_sources(&mut digest, &dir);
    for source in SOURCES.iter().chain(&language_sources) {
        add_sources(&mut digest, &root().join(source));
    }
    let key = HEXLOWER.encode(&digest.finalize()[..12]);
    cache_directory().join("packs").join(key).join(name).with_extension("fpk")
}

/// Like [`pack`], but returns the contents.
pub fn example(name: &str) -> PackFile {
    read(&pack(name))
}

/// Like [`example`], but compiles a Rust pack with Debian's toolchain even if rustup has the target.
pub fn example_from_debians_toolchain(name: &str) -> PackFile {
    needs::declared("debian_rust");
    let toolchain = Toolchain::from_source().expect("failed to run rustc").expect("Debian's toolchain is missing");
    let target = tools_directory().join("debian");
    let progress = &mut |line: &str| eprintln!("{line}");
    let module =
        crate::compile(&toolchain, &source_directory(name), &target, &[], progress).expect("failed to compile");
    let component = crate::componentize(&module, progress).expect("the module is invalid").into();
    PackFile { component, ..example(name) }
}

fn read(file: &Path) -> PackFile {
    PackFile::parse(&fs::read(file).expect("failed to read the pack")).expect("the pack is invalid")
}

/// Returns the target directory that all builds of packs share, so that their macros are compiled only once.
pub fn tools_directory() -> PathBuf {
    cache_directory().join("guests")
}

/// Returns a compilation cache for tests to share, because compiling a pack takes seconds in a debug build.
pub fn shared_cache() -> PathBuf {
    tools_directory().join(CACHE_DIRECTORY_NAME)
}

/// Installs the npm packages that the lock file in `dir` lists, unless there is none or they are up to date.
pub fn install_packages(dir: &Path) {
    let _lock = lock("npm");
    if modified(&dir.join("node_modules/.package-lock.json")) >= modified(&dir.join("package-lock.json")) {
        return;
    }
    let mut npm = Command::new("npm");
    npm.args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]).current_dir(dir);
    let output = npm.output().expect("failed to run npm");
    assert!(output.status.success(), "{npm:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn source_directory(name: &str) -> PathBuf {
    let candidates = PARENTS.map(|parent| root().join(parent).join(name));
    let found = candidates.into_iter().find(|dir| dir.join("pack.toml").exists());
    found.unwrap_or_else(|| panic!("there is no pack `{name}`"))
}

/// Returns `None`, which is earlier than any time, if the file does not exist.
fn modified(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).and_then(|metadata| metadata.modified()).ok()
}

/// Adds the names and contents of a file or a directory tree to `digest`, without what builds put there.
fn add_sources(digest: &mut Sha256, path: &Path) {
    let name = path.file_name().unwrap_or_default().as_bytes();
    if matches!(name, b"target" | b"target-guests" | b"node_modules") || name.ends_with(b".fpk") {
        return;
    }
    // Each part has a fixed size, so that no two trees give the same bytes.
    let mut contents = Sha256::new();
    if path.is_dir() {
        for entry in sorted_entries(path) {
            add_sources(&mut contents, &entry);
        }
    } else {
        contents.update(fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display())));
    }
    digest.update(Sha256::digest(name));
    digest.update(contents.finalize());
}

fn sorted_entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("failed to list a directory");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("failed to list a directory").path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the digest of a new directory with these files.
    fn digest_of(files: &[(&str, &str)]) -> Vec<u8> {
        let checkout = tempfile::tempdir().unwrap();
        let dir = checkout.path().join("pack");
        for (path, contents) in files {
            fs::create_dir_all(dir.join(path).with_file_name("")).unwrap();
            fs::write(dir.join(path), contents).unwrap();
        }
        let mut digest = Sha256::new();
        add_sources(&mut digest, &dir);
        digest.finalize().to_vec()
    }

    #[test]
    fn key_depends_on_the_names_and_contents_of_sources_only() {
        let source = ("src/a.ts", "1");
        let original = digest_of(&[source]);
        assert_eq!(digest_of(&[source, ("node_modules/b.js", "2"), ("target/c", "3"), ("d.fpk", "4")]), original);
        assert_ne!(digest_of(&[source, ("src/targets.ts", "")]), original);
        for changed in [("src/a.ts", "2"), ("src/b.ts", "1"), ("a.ts", "1"), ("src/a.ts1", "")] {
            assert_ne!(digest_of(&[changed]), original, "{changed:?}");
        }
    }
}
