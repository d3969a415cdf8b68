//! Builds a pack file from a connector's manifest and sources, for `forebay pack` and `forebay dev` and for the tests.
//!
//! Cargo compiles a Rust pack to a wasm32-wasip1 core module, which `wasi` turns into a component.
//! TypeScript packs are built with Node.js. The host's load-time checks run before the pack file is written.

mod javascript;
mod metadata;
mod module_lock;
mod npm;
mod source_paths;
mod stack;
#[cfg(feature = "test-util")]
pub mod testing;
mod toolchain;
mod typescript;
mod unit_tests;
mod wasi;

use std::fs::DirBuilder;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use forebay_core::encoding;
use forebay_core::model::hash::fnv1a;
use forebay_wasm::{
    BuildRule, LoadError, ManifestWithBuild, PackFile, PackReport, check_interfaces, check_new_manifest,
    check_own_component, parse_with_build,
};
use sha2::{Digest, Sha256};

use self::javascript::Job;
pub use self::javascript::{Bundler, TYPESCRIPT_SDK};
use self::metadata::Metadata;
use self::module_lock::ModuleLock;
use self::toolchain::{TARGET, Toolchain};
use self::typescript::TypeCheck;
pub use self::unit_tests::build_unit_tests;
use self::wasi::componentize;

/// Limit on the captured output of a build tool.
const STDOUT_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Default target directory, relative to the pack directory.
const TARGET_DIRECTORY_NAME: &str = "target-guests";

/// Compilation cache of JavaScript packs, relative to the directory of their tools.
const CACHE_DIRECTORY_NAME: &str = "compiled";

/// Options for [`build_pack`].
#[derive(Debug, Clone, Copy)]
pub struct PackBuildOptions<'p> {
    /// Directory containing `pack.toml`.
    pub dir: &'p Path,
    /// Output file. Defaults to `NAME-VERSION.fpk` in the pack directory.
    pub output: Option<&'p Path>,
    /// Directory for build artifacts. Packs that share it also share compiled dependencies and tools. Defaults to
    /// `target-guests` in the pack directory for Rust, and to the user's cache directory for JavaScript.
    pub target_directory: Option<&'p Path>,
    /// Which of the slow checks the build makes.
    pub checks: BuildChecks,
}

impl PackBuildOptions<'_> {
    /// Returns the directory in which the compiled code of JavaScript packs is cached.
    pub fn cache_dir(&self) -> PathBuf {
        self.tools().join(CACHE_DIRECTORY_NAME)
    }

    /// Returns the directory of the JavaScript tools and their caches. Nothing in it is specific to one pack.
    fn tools(&self) -> PathBuf {
        self.target_directory.map(Path::to_owned).or_else(user_cache_dir).unwrap_or_else(|| self.target())
    }

    fn target(&self) -> PathBuf {
        self.target_directory.map_or_else(|| self.dir.join(TARGET_DIRECTORY_NAME), Path::to_owned)
    }

    fn read_manifest(&self) -> Result<String, LoadError> {
        let file = self.dir.join("pack.toml");
        std::fs::read(&file)
            .and_then(|bytes| Ok(encoding::decode(&bytes)?.into_owned()))
            .map_err(|error| LoadError(format!("failed to read the pack manifest {}: {error}", file.display())))
    }
}

/// Returns this version's private directory in the user's cache, unless it cannot be created.
fn user_cache_dir() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let base = configured.or_else(|| Some(std::env::home_dir()?.join(".cache")))?;
    let directory = base.join("forebay").join(env!("CARGO_PKG_VERSION"));
    DirBuilder::new().recursive(true).mode(0o700).create(&directory).ok()?;
    // This doubles as an ownership check: `chmod` fails on another user's directory, whose programs we must not run.
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o700)).ok()?;
    Some(directory)
}

/// The slow checks that a build makes before it writes the file, which is the same in each case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BuildChecks {
    /// The types of TypeScript, and that the component can be compiled and instantiated. The latter takes about a
    /// second for Rust packs and a few seconds for TypeScript packs.
    All,
    /// Only the types. For callers that load the pack immediately after the build.
    Types,
    /// Neither. For callers that also call [`check_types`] themselves.
    None,
}

/// A pack that was built and checked.
#[derive(Debug)]
pub struct BuiltPack {
    /// Path of the pack file.
    pub file: PathBuf,
    /// A compilation cache that makes loading the pack faster, if it is a JavaScript pack.
    pub cache_dir: Option<PathBuf>,
    /// Summary of the pack.
    pub report: PackReport,
}

/// Builds a pack and writes its file. `progress` receives status messages and compiler output, line by line.
///
/// # Errors
///
/// Fails if the manifest is invalid, the code does not compile or pass its checks, or the file cannot be written.
pub fn build_pack(options: PackBuildOptions<'_>, progress: &mut dyn FnMut(&str)) -> Result<BuiltPack, LoadError> {
    rebuild_pack(options, &mut Bundler::default(), progress)
}

/// Checks the types of a pack at a low priority, if [`build_pack`] would check them. `progress` receives the errors.
///
/// Returns whether the types are correct.
///
/// # Errors
///
/// Fails if the manifest is invalid or the type checker cannot be run.
pub fn check_types(options: PackBuildOptions<'_>, progress: &mut dyn FnMut(&str)) -> Result<bool, LoadError> {
    let ManifestWithBuild { manifest, build: rule } = parse_with_build(&options.read_manifest()?)?;
    match rule {
        BuildRule::JavaScript(module) if module.check_types => {
            let job = Job::new(&manifest, options.dir, &module, &[])?;
            let check = TypeCheck::start(&job.pack_dir, &job.entry, &options.tools(), progress)?;
            check.lower_priority();
            check.wait(progress)
        }
        _ => Ok(true),
    }
}

/// Like [`build_pack`], for repeated builds of one pack. `bundler` keeps the tools for JavaScript running in between.
///
/// # Errors
///
/// Fails like [`build_pack`].
pub fn rebuild_pack(
    options: PackBuildOptions<'_>,
    bundler: &mut Bundler,
    progress: &mut dyn FnMut(&str),
) -> Result<BuiltPack, LoadError> {
    let manifest_text = options.read_manifest()?;
    check_new_manifest(&manifest_text)?;
    let ManifestWithBuild { manifest, build: rule } = parse_with_build(&manifest_text)?;
    progress(&format!("compiling {} {}", manifest.name, manifest.version));
    let cache_dir = matches!(rule, BuildRule::JavaScript(_)).then(|| options.cache_dir());
    let component = match rule {
        // A pack that only forwards webhooks has no code of its own, because the host has that flow built in.
        BuildRule::BuiltIn => Vec::new(),
        BuildRule::Rust { path } => {
            let toolchain = Toolchain::find(progress)?;
            let module = compile(&toolchain, &options.dir.join(path), &options.target(), &[], progress)?;
            componentize(&module, progress)?
        }
        BuildRule::Prebuilt { path } => read_prebuilt(&options.dir.join(path), progress)?,
        BuildRule::JavaScript(module) => {
            let job = Job::new(&manifest, options.dir, &module, &[])?;
            let tools = options.tools();
            // The type checker is a separate process, which runs while the bundler does.
            let type_check = if module.check_types && options.checks != BuildChecks::None {
                Some(TypeCheck::start(&job.pack_dir, &job.entry, &tools, progress)?)
            } else {
                None
            };
            let component = bundler.compile(job, &tools, progress)?;
            if let Some(check) = type_check {
                check.finish(progress)?;
            }
            component
        }
    };
    progress("checking the component");
    let manifest = Arc::new(manifest);
    let interfaces = check_interfaces(&manifest, &component)?;
    // A forwarding pack has no component to compile.
    if options.checks == BuildChecks::All && manifest.forward.is_none() {
        check_own_component(&manifest, &component, cache_dir.as_deref())?;
    }
    let bytes = PackFile::encode(&manifest_text, &component)?;
    let file = match options.output {
        Some(output) => output.to_owned(),
        None => options.dir.join(format!("{}-{}.fpk", manifest.name, manifest.version)),
    };
    write_atomically(&file, &bytes)
        .map_err(|error| LoadError(format!("failed to write {}: {error}", file.display())))?;
    progress(&format!("wrote {} ({} bytes)", file.display(), bytes.len()));
    let report = PackReport {
        manifest,
        interfaces,
        component_bytes: component.len(),
        file_bytes: bytes.len(),
        digest: Sha256::digest(&bytes).into(),
    };
    Ok(BuiltPack { file, cache_dir, report })
}

/// Reads a component, or a core module with embedded WIT metadata as `wit-bindgen` produces for other languages.
fn read_prebuilt(file: &Path, progress: &mut dyn FnMut(&str)) -> Result<Vec<u8>, LoadError> {
    let bytes = std::fs::read(file).map_err(|error| {
        LoadError(format!(
            "{}: {error}. Build the component first, or correct `build.path` in pack.toml",
            file.display()
        ))
    })?;
    if wasmparser::Parser::is_core_wasm(&bytes) { componentize(&bytes, progress) } else { Ok(bytes) }
}

/// Replaces `file` atomically, so that concurrent readers never see a partial write.
fn write_atomically(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let dir = match file.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        Some(_) | None => Path::new("."),
    };
    let mut temp_file = tempfile::NamedTempFile::new_in(dir)?;
    temp_file.write_all(bytes)?;
    temp_file.as_file().set_permissions(std::fs::Permissions::from_mode(0o644))?;
    temp_file.persist(file)?;
    Ok(())
}

/// What the compiler prints about crates that need sockets or threads.
const NATIVE_ONLY_ERRORS: [&str; 5] = [
    "are supported on wasm",
    "could not compile `reqwest`",
    "could not compile `socket2`",
    "could not compile `mio`",
    "for `openssl-sys",
];

/// Compiles the crate and returns its core module.
fn compile(
    toolchain: &Toolchain,
    crate_dir: &Path,
    target_directory: &Path,
    cargo_options: &[&str],
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<u8>, LoadError> {
    let crate_manifest = canonicalize(&crate_dir.join("Cargo.toml"), "crate")?;
    let mut command = toolchain.cargo();
    command.args(["metadata", "--format-version", "1", "--filter-platform", TARGET, "--manifest-path"]);
    command.arg(&crate_manifest);
    let json = run_command(command, "resolve the dependencies", progress)?;
    let metadata = Metadata::parse(&json)?;

    let name = metadata.module_name(&crate_manifest).ok_or_else(|| no_module(&crate_manifest))?;
    // Cargo writes all modules of one name to the same file, so packs that share a target directory take turns.
    // The hash of the metadata identifies the crate, since it covers its path, version and dependencies.
    let lock = ModuleLock::acquire(target_directory, name, fnv1a(json))
        .map_err(|error| LoadError(format!("failed to lock a file in {}: {error}", target_directory.display())))?;

    let mut flags = source_paths::dependency_flags(metadata, target_directory);
    flags.extend(toolchain.flags());
    // A JSON array of strings is also valid TOML.
    let flags = format!("target.{TARGET}.rustflags = {}", serde_json::Value::from(flags));
    let options = [&["--config", &flags], cargo_options].concat();
    let path_hash = fnv1a(crate_manifest.as_os_str().as_bytes().iter().copied());
    // The stack's size follows from the compiled module, so Cargo may run twice. The file remembers the size.
    stack::link_with_enough(&target_directory.join(format!("stack-{path_hash:016x}")), |stack_bytes| {
        let own_flags = [format!("-Clink-arg=-zstack-size={stack_bytes}"), lock.flag()];
        run_cargo(toolchain, &crate_manifest, target_directory, &options, &own_flags, progress)
    })
}

/// Builds a core module. `own_flags` apply only to the final crate.
fn run_cargo(
    toolchain: &Toolchain,
    crate_manifest: &Path,
    target_directory: &Path,
    cargo_options: &[&str],
    own_flags: &[String],
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<u8>, LoadError> {
    let mut command = toolchain.cargo();
    command
        .args(["rustc", "--release", "--lib", "--target", TARGET, "--message-format", "json-render-diagnostics"])
        .args(cargo_options)
        .arg("--manifest-path")
        .arg(crate_manifest)
        .arg("--")
        .args(own_flags)
        .args(crate_manifest.parent().map(|directory| source_paths::flag(directory, "")))
        .env("CARGO_TARGET_DIR", target_directory)
        // These flags are meant for native builds.
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_ENCODED_RUSTFLAGS");
    let mut advice = "";
    let result = run_command(command, "compile the crate", &mut |line| {
        if NATIVE_ONLY_ERRORS.iter().any(|error| line.contains(error)) {
            advice = ". A dependency needs sockets or threads, which a pack does not have: turn off the client's default \
                      features, and give it `ctx.client()` as its transport";
        }
        progress(line);
    });
    let stdout = result.map_err(|error| LoadError(format!("{error}{advice}")))?;
    let module = find_module(&stdout, crate_manifest)?;
    std::fs::read(&module).map_err(|error| LoadError(format!("failed to read {}: {error}", module.display())))
}

/// Resolves the path of a pack's crate or module, which `kind` names.
fn canonicalize(path: &Path, kind: &str) -> Result<PathBuf, LoadError> {
    path.canonicalize().map_err(|error| {
        LoadError(format!("{}: {error}. Check that `build.path` in pack.toml points to the {kind}", path.display()))
    })
}

/// Runs a command to completion, forwarding stderr to `progress`. Returns stdout, or fails if the command does.
fn run_command(mut command: Command, purpose: &str, progress: &mut dyn FnMut(&str)) -> Result<Vec<u8>, LoadError> {
    let name = command.get_program().display().to_string();
    let io_error = |error: std::io::Error| LoadError(format!("failed to run {name}: {error}"));
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(io_error)?;
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let output = std::thread::scope(|scope| {
        // Drain both pipes concurrently, or the child could block on a full one.
        let output = scope.spawn(move || {
            let mut output = Vec::new();
            stdout.map(|stdout| stdout.take(STDOUT_BYTES_MAX).read_to_end(&mut output)).transpose()?;
            Ok(output)
        });
        for line in stderr.into_iter().flat_map(|stderr| BufReader::new(stderr).split(b'\n')) {
            progress(&String::from_utf8_lossy(&line?));
        }
        output.join().unwrap_or_else(|_| Err(std::io::Error::other("stdout reader panicked")))
    });
    let status = child.wait().map_err(io_error)?;
    if !status.success() {
        return Err(LoadError(format!("failed to {purpose} ({status}); see the {name} output above")));
    }
    output.map_err(io_error)
}

/// Finds the crate's `.wasm` artifact in cargo's JSON output.
fn find_module(cargo_output: &[u8], crate_manifest: &Path) -> Result<PathBuf, LoadError> {
    #[derive(serde::Deserialize)]
    struct Message {
        reason: String,
        manifest_path: Option<PathBuf>,
        #[serde(default)]
        filenames: Vec<PathBuf>,
    }
    let messages = serde_json::Deserializer::from_slice(cargo_output).into_iter::<Message>();
    let mut artifacts = messages.filter_map(Result::ok).filter(|message| {
        message.reason == "compiler-artifact" && message.manifest_path.as_deref() == Some(crate_manifest)
    });
    let module = artifacts.find_map(|artifact| {
        artifact.filenames.into_iter().find(|file| file.extension().is_some_and(|extension| extension == "wasm"))
    });
    module.ok_or_else(|| no_module(crate_manifest))
}

fn no_module(crate_manifest: &Path) -> LoadError {
    LoadError(format!(
        "cargo produces no WebAssembly module for {}: add `crate-type = [\"cdylib\"]` to its `[lib]`",
        crate_manifest.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prebuilt_component_is_checked_and_packed() {
        let directory = tempfile::TempDir::new().unwrap();
        let (dir, hello) = (directory.path(), crate::testing::example("hello"));
        std::fs::write(dir.join("pack.toml"), hello.manifest_text.replace("\"rust\"", "\"component\"")).unwrap();
        let options = PackBuildOptions { dir, output: None, target_directory: None, checks: BuildChecks::Types };
        let build = || build_pack(options, &mut |_| {});
        assert!(build().unwrap_err().0.contains("Build the component first"));
        std::fs::write(dir.join("component.wasm"), wat::parse_str("(component)").unwrap()).unwrap();
        assert!(build().unwrap_err().0.contains("does not export"));
        std::fs::write(dir.join("component.wasm"), &hello.component).unwrap();
        let packed = PackFile::parse(&std::fs::read(build().unwrap().file).unwrap()).unwrap();
        assert_eq!(packed.component, hello.component);
    }

    #[test]
    fn manifest_may_have_a_byte_order_mark() {
        let directory = tempfile::TempDir::new().unwrap();
        let dir = directory.path();
        let options = PackBuildOptions { dir, output: None, target_directory: None, checks: BuildChecks::Types };
        let text = "\u{feff}# Zoë\n";
        for bytes in [Vec::from(text), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(dir.join("pack.toml"), bytes).unwrap();
            assert_eq!(options.read_manifest().unwrap(), "# Zoë\n");
        }
    }

    #[test]
    fn packs_name_no_directory_of_the_build_machine() {
        let home = std::env::home_dir().unwrap();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
        // The first is inside the directory of its workspace, and the second is outside.
        for name in ["hello", "hostile"] {
            let component = crate::testing::example(name).component;
            let text = String::from_utf8_lossy(&component);
            assert!(text.contains("forebay-sdk/src/"), "{name}");
            for path in [home.join(".cargo"), repository.join("sdk"), repository.join("tests"), "registry/src".into()] {
                assert!(!text.contains(path.to_str().unwrap()), "{name} contains {}", path.display());
            }
        }
    }

    #[test]
    fn same_named_crates_can_share_target_directory() {
        let directory = tempfile::TempDir::new().unwrap();
        let target = directory.path().join("target");
        // Cargo keeps one fingerprint for the first two, and one for each of the others.
        let packages = [("same", "1.0.0"), ("same", "1.0.0"), ("same", "2.0.0"), ("renamed", "1.0.0")];
        let mut crates = Vec::new();
        // Create all crates before building any, so that mtimes alone do not trigger a rebuild.
        for (index, (name, version)) in packages.iter().enumerate() {
            let dir = directory.path().join(index.to_string());
            std::fs::create_dir_all(dir.join("src")).unwrap();
            let manifest = format!(
                "[package]\nname = '{name}'\nversion = '{version}'\nedition = '2021'\n\
                 [lib]\nname = 'same'\ncrate-type = ['cdylib']\n"
            );
            std::fs::write(dir.join("Cargo.toml"), manifest).unwrap();
            let export = format!("export_of_crate_{index}");
            std::fs::write(dir.join("src/lib.rs"), format!("#[no_mangle] extern \"C\" fn {export}() {{}}")).unwrap();
            crates.push((dir, export));
        }
        let toolchain = Toolchain::find(&mut |_| {}).unwrap();
        let is_compiled_again = |index: usize| {
            let (dir, export) = &crates[index];
            let mut output = String::new();
            let module = compile(&toolchain, dir, &target, &[], &mut |line| output += line).unwrap();
            assert!(String::from_utf8_lossy(&module).contains(export), "crate {index} got the module of another");
            output.contains("Compiling")
        };
        for index in [0, 1, 0, 2, 0, 3, 0] {
            assert!(is_compiled_again(index));
        }
        assert!(!is_compiled_again(0));
    }
}
