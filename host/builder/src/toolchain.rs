//! Locates a Rust toolchain that can build guests.
//!
//! Prefers an installed wasm target, then Debian's compiler with `-Z build-std`, and finally tries `rustup target add`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use forebay_wasm::LoadError;

/// Compilation target for guests. `wasi` adapts its imports.
pub(crate) const TARGET: &str = "wasm32-wasip1";

/// Debian's `rustc-web`, `rust-web-src` and `wasi-libc`.
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const DEBIAN_LIBRARY: &str = "/usr/lib/rustlib/src/rust/library";
const DEBIAN_LIBC: &str = "/usr/lib/wasm32-wasi";

/// A toolchain that can compile for [`TARGET`].
pub(crate) enum Toolchain {
    /// The default compiler has the target installed.
    WithTarget,
    /// The standard library is built from source with Debian's compiler and this linker.
    FromSource { linker: PathBuf },
}

impl Toolchain {
    /// Finds a toolchain, installing the target if necessary.
    pub(crate) fn find(progress: &mut dyn FnMut(&str)) -> Result<Self, LoadError> {
        let sysroot = PathBuf::from(rustc(&["--print", "sysroot"])?);
        if has_target(&sysroot) {
            return Ok(Self::WithTarget);
        }
        if let Some(from_source) = Self::from_source()? {
            progress("wasm target not installed; building the standard library from source");
            return Ok(from_source);
        }
        progress(&format!("rustup target add {TARGET}"));
        let result = Command::new("rustup").args(["target", "add", TARGET]).stdin(Stdio::null()).output();
        if result.is_ok_and(|output| output.status.success()) && has_target(&sysroot) {
            return Ok(Self::WithTarget);
        }
        Err(LoadError(format!(
            "the Rust target {TARGET} is missing and cannot be added: run `rustup target add {TARGET}`, or on Debian \
             `apt-get install rustc-web rust-web-src wasi-libc`"
        )))
    }

    /// Returns Debian's toolchain, if it is installed.
    pub(crate) fn from_source() -> Result<Option<Self>, LoadError> {
        if ![DEBIAN_RUSTC, DEBIAN_LIBRARY, DEBIAN_LIBC].iter().all(|path| Path::new(path).exists()) {
            return Ok(None);
        }
        let sysroot = PathBuf::from(rustc(&["--print", "sysroot"])?);
        let version = rustc(&["--version", "--verbose"])?;
        let host = version.lines().find_map(|line| line.strip_prefix("host: ")).unwrap_or_default();
        let linker = sysroot.join("lib/rustlib").join(host).join("bin/rust-lld");
        Ok(linker.exists().then_some(Self::FromSource { linker }))
    }

    /// Returns the compiler flags that this toolchain needs for every crate.
    pub(crate) fn flags(&self) -> Vec<String> {
        match self {
            Self::WithTarget => Vec::new(),
            // The `cfg` makes the SDK define the functions for threads, which this C library lacks.
            Self::FromSource { .. } => vec![
                "-Clink-self-contained=no".to_owned(),
                format!("-Lnative={DEBIAN_LIBC}"),
                "--cfg=forebay_system_libc".to_owned(),
            ],
        }
    }

    /// Returns a `cargo` command configured for this toolchain.
    pub(crate) fn cargo(&self) -> Command {
        let mut command = Command::new("cargo");
        if let Self::FromSource { linker } = self {
            command
                .args(["-Z", "build-std=std,panic_abort"])
                .env("RUSTC", DEBIAN_RUSTC)
                .env("RUSTC_BOOTSTRAP", "1")
                .env("CARGO_TARGET_WASM32_WASIP1_LINKER", linker);
        }
        command
    }
}

fn has_target(sysroot: &Path) -> bool {
    sysroot.join("lib/rustlib").join(TARGET).join("lib").exists()
}

fn rustc(arguments: &[&str]) -> Result<String, LoadError> {
    let run_error =
        |reason: String| LoadError(format!("failed to run rustc: {reason}. Install Rust from https://rustup.rs"));
    let output = Command::new("rustc").args(arguments).output().map_err(|error| run_error(error.to_string()))?;
    if !output.status.success() {
        return Err(run_error(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
