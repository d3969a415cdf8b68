//! Builds the example and test packs when a test first needs them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use forebay_core::model::pack::GenerationNumber;
use forebay_platform::env::Env;
use forebay_testkit::needs;
use forebay_testkit::paths::{root, target_directory};
use forebay_wasm::{CompileLimits, GuestHost, GuestOptions, PackFile};
use sha2::{Digest, Sha256};

use crate::toolchain::Toolchain;
use crate::{BuildChecks, CACHE_DIRECTORY_NAME, PackBuildOptions, build_pack};

/// What every pack is built from besides its own directory, relative to the repository root.
const SOURCES: [&str; 2] = ["wit", "host/builder"];
const RUST_SOURCES: [&str; 3] = ["sdk/rust", "guest-examples/Cargo.toml", "guest-examples/Cargo.lock"];
const TYPESCRIPT_SOURCES: [&str; 2] = ["sdk/typescript/src", "sdk/runtime"];

/// Returns the file of a pack in `guest-examples` or `tests/packs`, after building it if it is older than its sources.
///
/// # Panics
///
/// Panics if the build fails. A test that uses a TypeScript pack [`needs`] `node`.
pub fn pack(name: &str) -> PathBuf {
    let dir = source_directory(name);
    let file = pack_path(name);
    // Tests in other threads and processes wait here while one of them builds.
    let _lock = lock(name);

    let language_sources = if dir.join("Cargo.toml").exists() {
        &RUST_SOURCES[..]
    } else {
        needs::declared("node");
        install_packages(&dir);
        &TYPESCRIPT_SOURCES[..]
    };
    let sources = SOURCES.iter().chain(language_sources).map(|source| root().join(source)).chain([dir.clone()]);
    let changed_at = sources.map(|source| last_modified(&source)).max();
    if modified(&file) < changed_at {
        let options = PackBuildOptions {
            dir: &dir,
            output: Some(&file),
            target_directory: Some(&tools_directory()),
            checks: BuildChecks::Types,
        };
        let mut output = String::new();
        if let Err(error) = build_pack(options, &mut |line| output.extend([line, "\n"])) {
            panic!("failed to build the pack `{name}`: {error}\n{output}");
        }
    }
    compile(&file);
    file
}

/// Makes sure that the [`shared_cache`] has the machine code of a pack file. Otherwise each host that starts at about
/// the same time would compile it, and at a low priority, which can take minutes on a busy machine.
pub fn compile(file: &Path) {
    let pack = read(file);
    if pack.manifest.forward.is_some() || !machine_code(&pack.component).is_empty() {
        return;
    }
    // Packs take turns, so that only the first one in JavaScript compiles their common engine.
    let _lock = lock("compiler");
    // The calling test may already be on a runtime.
    let compiler = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(load(pack))
    });
    compiler.join().expect("the compiler panicked").expect("failed to compile the pack");
}

async fn load(pack: PackFile) -> anyhow::Result<()> {
    let options = GuestOptions {
        cache_dir: shared_cache(),
        instances_max: 1,
        parked_max: 1,
        turns_max: 2,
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
    let path = pack_path(name).with_extension("lock");
    fs::create_dir_all(path.with_file_name("")).expect("failed to create the directory of the packs");
    let file = File::create(path).expect("failed to create a lock file");
    file.lock().expect("failed to lock a file");
    file
}

/// Returns where [`pack`] puts a pack, without building it.
pub fn pack_path(name: &str) -> PathBuf {
    target_directory().join("test-packs").join(name).with_extension("fpk")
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
    let module = crate::compile(&toolchain, &source_directory(name), &target, progress).expect("failed to compile");
    let component = crate::componentize(&module, progress).expect("the module is invalid").into();
    PackFile { component, ..example(name) }
}

fn read(file: &Path) -> PackFile {
    PackFile::parse(&fs::read(file).expect("failed to read the pack")).expect("the pack is invalid")
}

/// Returns the target directory that all builds of packs share.
pub fn tools_directory() -> PathBuf {
    target_directory().join("guests")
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
    let candidates = ["tests/packs", "guest-examples"].map(|parent| root().join(parent).join(name));
    let found = candidates.into_iter().find(|dir| dir.join("pack.toml").exists());
    found.unwrap_or_else(|| panic!("there is no pack `{name}`"))
}

/// Returns `None`, which is earlier than any time, if the file does not exist.
fn modified(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).and_then(|metadata| metadata.modified()).ok()
}

/// Returns the latest modification time of a file or in a directory tree, ignoring what builds put there.
fn last_modified(path: &Path) -> SystemTime {
    if !path.is_dir() {
        return modified(path).unwrap_or(SystemTime::UNIX_EPOCH);
    }
    let mut latest = SystemTime::UNIX_EPOCH;
    for entry in fs::read_dir(path).expect("failed to list a pack's sources") {
        let entry = entry.expect("failed to list a pack's sources");
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_output = name.starts_with("target") || name == "node_modules" || name.ends_with(".fpk");
        if !is_output {
            latest = latest.max(last_modified(&entry.path()));
        }
    }
    latest
}
