//! Links the C++ standard library, which RocksDB needs, statically on Linux.
//!
//! `librocksdb-sys` passes `-lstdc++` itself, so `-static-libstdc++` has no effect. But the linker takes a library from
//! the first directory that has it in either form, and this script offers it a directory with only the static one.
//! Without a static library the binary links the shared one, and `make dist` refuses it.

use std::error::Error;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

const LIBRARY: &str = "libstdc++.a";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed=CXX");
    if env::var("CARGO_CFG_TARGET_OS")? != "linux" || env::var("TARGET")? != env::var("HOST")? {
        return Ok(());
    }
    // The variable may name a wrapper, as in `ccache c++`.
    let query = format!("${{CXX:-c++}} -print-file-name={LIBRARY}");
    let output = Command::new("sh").args(["-c", &query]).output()?;
    // The compiler prints the bare name if it has no such file.
    let library = PathBuf::from(String::from_utf8(output.stdout)?.trim_end());
    if library.is_absolute() {
        let directory = PathBuf::from(env::var("OUT_DIR")?);
        fs::write(directory.join(LIBRARY), fs::read(&library)?)?;
        println!("cargo::rerun-if-changed={}", library.display());
        println!("cargo::rustc-link-search=native={}", directory.display());
    }
    Ok(())
}
