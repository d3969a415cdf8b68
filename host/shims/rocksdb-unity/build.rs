//! Provides the RocksDB library in less time than `librocksdb-sys` takes to compile it.
//!
//! `librocksdb-sys` skips its own build when `ROCKSDB_LIB_DIR` is set, so `.cargo/config.toml` defaults that variable
//! to a placeholder, and this script supplies the library in one of three ways:
//!
//! - A debug build uses the shared library that `.ci/setup` installs in the user's cache, if that has the same version
//!   as the sources.
//! - Otherwise the sources are compiled as a few large translation units, because most of the time for their 350 files
//!   goes into the same headers and templates. A release build is therefore always self-contained.
//! - Both of those need Linux. Elsewhere this script runs the build of `librocksdb-sys` after all, because Cargo cannot
//!   set a variable for only some platforms.
//!
//! Set `ROCKSDB_LIB_DIR` to a real directory to link your own RocksDB, or `ROCKSDB_COMPILE=1` to use the build of
//! `librocksdb-sys`. This script then does nothing.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Default value of `ROCKSDB_LIB_DIR`; see `.cargo/config.toml`.
const PLACEHOLDER: &str = "unity-build";

/// Larger units take less CPU time in total, but need more memory and leave less to run in parallel.
const FILES_PER_UNIT: usize = 30;

/// The definitions that `librocksdb-sys` uses on Linux, with its `lz4` feature.
const DEFINES: [&str; 11] = [
    "HAVE_ALIGNED_NEW",
    "HAVE_UINT128_EXTENSION",
    "LZ4",
    "NDEBUG",
    "OS_LINUX",
    "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "ROCKSDB_FALLOCATE_PRESENT",
    "ROCKSDB_LIB_IO_POSIX",
    "ROCKSDB_PLATFORM_POSIX",
    "ROCKSDB_RANGESYNC_PRESENT",
    "ROCKSDB_SCHED_GETCPU_PRESENT",
];

fn main() -> Result<()> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_COMPILE");
    let upstream_build = matches!(env::var("ROCKSDB_COMPILE").as_deref(), Ok("1" | "true"));
    if upstream_build || env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(PLACEHOLDER) {
        return Ok(());
    }

    let sys_dir = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    // The linker would prefer the import library of an earlier run to a new archive.
    fs::remove_dir_all(&out_dir)?;
    fs::create_dir(&out_dir)?;
    if env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return run_stock_build(&sys_dir);
    }
    match find_prebuilt(&sys_dir)? {
        Some(library) => link_prebuilt(&library, &sys_dir, &out_dir),
        None => compile(&sys_dir, &out_dir),
    }
}

/// Runs the build script of `librocksdb-sys` again, this time to compile the library, and passes on how to link that.
fn run_stock_build(sys_dir: &Path) -> Result<()> {
    let mut command = Command::new(find_stock_script(sys_dir)?);
    command.current_dir(sys_dir).env("CARGO_MANIFEST_DIR", sys_dir).env("ROCKSDB_COMPILE", "1");
    let output = command.stderr(Stdio::inherit()).output()?;
    let directives = String::from_utf8(output.stdout)?;
    if !output.status.success() {
        // The compiler's messages are among them, as warnings.
        eprint!("{directives}");
        return Err(format!("the build of librocksdb-sys failed ({})", output.status).into());
    }
    // Its `rerun-if-changed` paths do not exist in this package, and would repeat the build every time.
    for directive in directives.lines().filter(|line| line.starts_with("cargo:rustc-link-")) {
        println!("{directive}");
    }
    Ok(())
}

/// Cargo has compiled that script before this one runs. Each is in a directory `build/PACKAGE/HASH/out`.
fn find_stock_script(sys_dir: &Path) -> Result<PathBuf> {
    let own_script = env::current_exe()?;
    let build = own_script.ancestors().nth(4).ok_or("the build script is not in a build directory")?;
    let scripts = build.join("librocksdb-sys");
    let source = sys_dir.join("build.rs").display().to_string().replace(' ', "\\ ");
    for entry in fs::read_dir(&scripts)? {
        let script = entry?.path().join("out/build_script_build");
        // The list of its inputs tells it from the scripts of other versions.
        if fs::read_to_string(script.with_extension("d")).is_ok_and(|inputs| inputs.contains(&source)) {
            return Ok(script);
        }
    }
    Err(format!("the build script of librocksdb-sys is not in {}; set ROCKSDB_COMPILE=1", scripts.display()).into())
}

/// Returns the shared library to use instead of the sources, if there is one.
fn find_prebuilt(sys_dir: &Path) -> Result<Option<PathBuf>> {
    println!("cargo::rerun-if-env-changed=PREBUILT_ROCKSDB");
    let is_declined = env::var("PREBUILT_ROCKSDB").as_deref() == Ok("0");
    if is_declined || env::var("PROFILE")? != "debug" || env::var("HOST")? != env::var("TARGET")? {
        return Ok(None);
    }
    let header = fs::read_to_string(sys_dir.join("rocksdb/include/rocksdb/version.h"))?;
    let number = |part: &str| {
        let prefix = format!("#define ROCKSDB_{part} ");
        header.lines().find_map(|line| line.strip_prefix(&prefix)).ok_or(format!("version.h has no ROCKSDB_{part}"))
    };
    let name = format!("librocksdb.so.{}.{}.{}", number("MAJOR")?, number("MINOR")?, number("PATCH")?);
    let caches = match env::var_os("XDG_CACHE_HOME") {
        Some(configured) if !configured.is_empty() => Some(PathBuf::from(configured)),
        _ => env::home_dir().map(|home| home.join(".cache")),
    };
    let library = caches.map(|caches| caches.join("forebay-dev/programs/rocksdb/lib").join(name));
    Ok(library.filter(|library| library.is_file()))
}

/// Links `library` by its absolute path, so that binaries run without `LD_LIBRARY_PATH`.
///
/// A build script cannot add a run-time search path to the binaries that depend on its crate. They link an import
/// library instead, which defines the functions of the C API and has the real library's path as its `SONAME`.
fn link_prebuilt(library: &Path, sys_dir: &Path, out_dir: &Path) -> Result<()> {
    println!("cargo::rerun-if-changed={}", library.display());
    let header = fs::read_to_string(sys_dir.join("rocksdb/include/rocksdb/c.h"))?;
    let words = header.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    // This includes the names of types, which nothing refers to.
    let names: BTreeSet<&str> = words.filter(|word| word.starts_with("rocksdb_")).collect();
    let source = out_dir.join("import.c");
    fs::write(&source, names.iter().map(|name| format!("void {name}(void) {{}}\n")).collect::<String>())?;

    let mut command = cc::Build::new().get_compiler().to_command();
    command.args(["-shared", "-Xlinker", "-soname", "-Xlinker"]).arg(library);
    let status = command.arg(&source).arg("-o").arg(out_dir.join("librocksdb.so")).status()?;
    if !status.success() {
        return Err(format!("failed to create the import library for {}: {status}", library.display()).into());
    }
    println!("cargo::rustc-link-search=native={}", out_dir.display());
    Ok(())
}

/// Compiles the sources into a static library.
fn compile(sys_dir: &Path, out_dir: &Path) -> Result<()> {
    let mut build = cc::Build::new();
    build
        .cpp(true)
        .std("c++20")
        .warnings(false)
        .flags(["-w", "-include", "cstdint"])
        .includes(["rocksdb", "rocksdb/include"].map(|dir| sys_dir.join(dir)))
        .include(sys_dir.join("rocksdb/third-party/gtest-1.8.1/fused-src"))
        .include(env::var("DEP_LZ4_INCLUDE")?)
        .file(sys_dir.join("build_version.cc"))
        // The `rocksdb` crate does not depend on this one, so their order on the linker's command line is unspecified.
        .link_lib_modifier("+whole-archive");
    for name in DEFINES {
        build.define(name, None);
    }

    let list = fs::read_to_string(sys_dir.join("rocksdb_lib_sources.txt"))?;
    let sources: Vec<&str> = list.split_whitespace().filter(|file| *file != "util/build_version.cc").collect();
    for (index, files) in sources.chunks(FILES_PER_UNIT).enumerate() {
        let unit = out_dir.join(format!("unit{index}.cc"));
        fs::write(&unit, files.iter().map(|file| format!("#include \"{file}\"\n")).collect::<String>())?;
        build.file(unit);
    }
    build.compile("rocksdb");
    prefer_static_cpp_library(&build, out_dir)
}

/// Makes the linker find the C++ library's archive before its shared form, so that the binary does not need that.
fn prefer_static_cpp_library(build: &cc::Build, out_dir: &Path) -> Result<()> {
    const ARCHIVE: &str = "libstdc++.a";
    let output = build.get_compiler().to_command().arg(format!("-print-file-name={ARCHIVE}")).output()?;
    let archive = PathBuf::from(String::from_utf8(output.stdout)?.trim_end());
    // Some distributions package the archive separately.
    if archive.is_file() {
        fs::copy(archive, out_dir.join(ARCHIVE))?;
    }
    Ok(())
}
