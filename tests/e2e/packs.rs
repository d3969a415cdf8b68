//! Writing, testing, compiling and deploying packs, and the examples.

mod compilation;
mod dev;
mod differential;
mod examples;
mod pack_new;
mod rollout;
mod tooling;

use std::path::{Path, PathBuf};

use crate::support::paths;

/// Copies an example or a test pack into `parent`, with the component that was built before the tests in place of its
/// source. Returns its directory.
fn prebuilt_example(name: &str, parent: &Path) -> anyhow::Result<PathBuf> {
    let pack = forebay_builder::testing::example(name);
    let dir = parent.join(name);
    std::fs::create_dir(&dir)?;
    let mut manifest = pack.manifest_text;
    for rule in ["[build]\nkind = \"rust\"", "[build]\nkind = \"typescript\"", "build = { kind = \"typescript\" }"] {
        manifest = manifest.replace(rule, "");
    }
    std::fs::write(dir.join("pack.toml"), format!("{manifest}\n[build]\nkind = 'component'\n"))?;
    std::fs::write(dir.join("component.wasm"), pack.component)?;
    std::fs::create_dir(dir.join("fixtures"))?;
    for entry in std::fs::read_dir(paths::fixtures(name))? {
        let entry = entry?;
        std::fs::copy(entry.path(), dir.join("fixtures").join(entry.file_name()))?;
    }
    Ok(dir)
}
