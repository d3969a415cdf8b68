//! Lists the files that the crate embeds for building JavaScript packs.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

fn main() -> io::Result<()> {
    embed("../../sdk/runtime", "scripts.rs", "include_bytes")?;
    embed("../../sdk/typescript/src", "sdk.rs", "include_str")
}

/// Writes an expression with the relative path and the contents of every file below `directory`.
fn embed(directory: &str, output: &str, include: &str) -> io::Result<()> {
    println!("cargo::rerun-if-changed={directory}");
    let mut files = Vec::new();
    list(Path::new(directory), &mut files)?;
    files.sort();
    let mut entries = String::new();
    for file in &files {
        let name = file.strip_prefix(directory).map_err(io::Error::other)?.display();
        let contents = format!("{include}!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/{directory}/{name}\"))");
        writeln!(entries, "(\"{name}\", {contents}),").map_err(io::Error::other)?;
    }
    let out_dir = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&out_dir).join(output), format!("&[\n{entries}]"))
}

fn list(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() && !path.ends_with("node_modules") {
            list(&path, files)?;
        } else if path
            .extension()
            .is_some_and(|extension| ["js", "cjs", "ts", "json", "wasm"].iter().any(|e| extension == *e))
        {
            files.push(path);
        }
    }
    Ok(())
}
