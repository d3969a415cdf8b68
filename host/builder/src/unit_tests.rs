//! Builds the unit tests of a JavaScript pack as a pack of their own, so that they run in the same sandbox.

use std::io;
use std::path::{Path, PathBuf};

use crate::javascript::{Bundler, Job};
use crate::npm::access_error;
use crate::{PackBuildOptions, TARGET_DIRECTORY_NAME};
use forebay_wasm::{BuildRule, ManifestWithBuild, parse_with_build};
use forebay_wasm::{LoadError, PackFile};

/// The manifest of the tests' pack. Its limits only have to stop a runaway test, because the flows that a test starts
/// run in the tested pack, under that pack's limits.
const MANIFEST: &str = r#"
name = "unit-tests"
version = "0.0.0"
imports = ["config"]
flows = ["test"]
destinations = ["test-host"]
build = { kind = "javascript" }
limits = { fuel = 50_000_000_000, deadline_ms = 60_000, memory_mib = 256, output_kib = 16_384 }
"#;

const SUFFIXES: [&str; 4] = [".test.ts", ".test.js", ".test.mts", ".test.mjs"];

/// Builds the pack's `*.test.ts` and `*.test.js` files, if it has any. `sdk/runtime/testing/exports.js` describes the
/// flow `test` of the result.
///
/// # Errors
///
/// Fails if the manifest is invalid, the pack's directory cannot be read or the tests do not compile.
pub fn build_unit_tests(
    options: PackBuildOptions<'_>,
    progress: &mut dyn FnMut(&str),
) -> Result<Option<PackFile>, LoadError> {
    let ManifestWithBuild { manifest, build } = parse_with_build(&options.read_manifest()?)?;
    let BuildRule::JavaScript(module) = build else { return Ok(None) };
    let mut files = Vec::new();
    find(options.dir, Path::new(""), &mut files).map_err(access_error(options.dir))?;
    if files.is_empty() {
        return Ok(None);
    }
    files.sort();
    progress(&format!("compiling the unit tests of {}", manifest.name));
    let job = Job::new(&manifest, options.dir, &module, &files)?;
    let component = Bundler::default().compile(job, &options.tools(), progress)?;
    PackFile::parse(&PackFile::encode(MANIFEST, &component)?).map(Some)
}

/// Collects the test files in `root/directory`, relative to `root`. Dependencies and other packs are left out.
fn find(root: &Path, directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || ["node_modules", "target", TARGET_DIRECTORY_NAME].contains(&name.as_str()) {
            continue;
        }
        if entry.file_type()?.is_dir() && !entry.path().join("pack.toml").exists() {
            find(root, &directory.join(name), files)?;
        } else if SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            files.push(directory.join(name));
        }
    }
    Ok(())
}
