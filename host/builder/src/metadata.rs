//! The part of `cargo metadata` that a build needs.

use std::path::{Path, PathBuf};

use forebay_wasm::LoadError;
use serde::Deserialize;

/// A crate's workspace, with all its dependencies.
#[derive(Deserialize)]
pub(crate) struct Metadata {
    pub(crate) workspace_root: PathBuf,
    pub(crate) packages: Vec<Package>,
}

#[derive(Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    /// The registry or repository. A local crate has none.
    pub(crate) source: Option<String>,
    pub(crate) manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    pub(crate) path: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

impl Metadata {
    pub(crate) fn parse(json: &[u8]) -> Result<Self, LoadError> {
        serde_json::from_slice(json)
            .map_err(|error| LoadError(format!("failed to parse the output of `cargo metadata`: {error}")))
    }

    /// Returns the name of the WebAssembly module that a crate compiles to, if it has one.
    pub(crate) fn module_name(&self, crate_manifest: &Path) -> Option<&str> {
        let package = self.packages.iter().find(|package| package.manifest_path == crate_manifest)?;
        let library = package.targets.iter().find(|target| target.kind.iter().any(|kind| kind == "cdylib"))?;
        Some(&library.name)
    }
}
