//! Locates a Rust toolchain that can build guests.
//!
//! Prefers an installed wasm target, then Debian's compiler with `-Z build-std`, and finally tries `rustup target add`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use forebay_wasm::LoadError;

/// Compilation target for guests. It has no WASI.
pub(super) const TARGET: &str = "wasm32-unknown-unknown";

/// Debian's `rustc-web` and `rust-web-src`.
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const DEBIAN_LIBRARY: &str = "/usr/lib/rustlib/src/rust/library";

/// A toolchain that can compile for [`TARGET`].
pub(super) enum Toolchain {
    /// The default compiler has the target installed.
    WithTarget,
    /// The standard library is built from source with Debian's compiler and this linker.
    FromSource { linker: PathBuf },
}

impl Toolchain {
    /// Finds a toolchain, installing the target if necessary.
    pub(super) fn find(progress: &mut dyn FnMut(&str)) -> Result<Self, LoadError> {
        let sysroot = PathBuf::from(rustc(&["--print", "sysroot"])?);
        if has_target(&sysroot) {
            return Ok(Self::WithTarget);
        }
        if let Some(from_source) = Self::from_source(&sysroot)? {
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
             `apt-get install rustc-web rust-web-src`"
        )))
    }

    fn from_source(sysroot: &Path) -> Result<Option<Self>, LoadError> {
        if !Path::new(DEBIAN_RUSTC).exists() || !Path::new(DEBIAN_LIBRARY).exists() {
            return Ok(None);
        }
        let version = rustc(&["--version", "--verbose"])?;
        let host = version.lines().find_map(|line| line.strip_prefix("host: ")).unwrap_or_default();
        let linker = sysroot.join("lib/rustlib").join(host).join("bin/rust-lld");
        Ok(linker.exists().then_some(Self::FromSource { linker }))
    }

    /// Returns a `cargo` command configured for this toolchain.
    pub(super) fn cargo(&self) -> Command {
        let mut command = Command::new("cargo");
        if let Self::FromSource { linker } = self {
            command
                .args(["-Z", "build-std=std,panic_abort"])
                .env("RUSTC", DEBIAN_RUSTC)
                .env("RUSTC_BOOTSTRAP", "1")
                .env("CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER", linker);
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
