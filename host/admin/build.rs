//! Lists the console's assets, which the crate embeds.

use std::path::Path;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=console");
    let mut entries = Vec::new();
    list(Path::new("console"), &mut entries)?;
    entries.sort();
    let out_dir = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&out_dir).join("assets.rs"), format!("&[\n{}]", entries.concat()))
}

/// Adds an expression with the name and the contents of every asset below `directory`.
fn list(directory: &Path, entries: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            list(&path, entries)?;
        } else if path.extension().is_some_and(|kind| ["css", "js", "svg"].iter().any(|own| kind == *own)) {
            let name = path.strip_prefix("console").map_err(io::Error::other)?.display();
            let bytes = format!("include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/console/{name}\"))");
            entries.push(format!("File {{ name: \"{name}\", bytes: {bytes} }},\n"));
        }
    }
    Ok(())
}
