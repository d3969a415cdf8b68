//! Runs a host's load-time checks on a pack without a host, for `forebay pack check` and `forebay pack build`.

use std::path::Path;
use std::sync::Arc;

use forebay_core::model::pack::Manifest;

use super::check::{self, ComponentInterfaces};
use super::compile::{self, Code, CompileLimits};
use super::engine::{self, Threads};
use super::generation::link_and_validate;
use super::outline::Outline;
use super::package::read_pack_file;
use super::{GenerationError, LoadError, PackFile};

/// Summary of a pack's contents and capabilities.
#[derive(Debug)]
pub struct PackReport {
    /// Parsed manifest.
    pub manifest: Arc<Manifest>,
    /// The component's imports and exports.
    pub interfaces: ComponentInterfaces,
    /// The component's size, in bytes.
    pub component_bytes: usize,
    /// The pack file's size, in bytes.
    pub file_bytes: usize,
    /// SHA-256 of the pack file.
    pub digest: [u8; 32],
}

/// Runs the load-time checks of a host with default limits on a pack file. Oversized files are not read.
pub async fn check_pack_file(file: &Path) -> Result<PackReport, GenerationError> {
    check_pack(&read_pack_file(file)?).await
}

/// Runs the host's load-time checks on the contents of a pack file.
pub(super) async fn check_pack(bytes: &[u8]) -> Result<PackReport, GenerationError> {
    let pack = PackFile::parse(bytes)?;
    let manifest = Arc::new(pack.manifest);
    if manifest.forward.is_none() {
        // This comes first, because the file may be anybody's. What has passed it is safe to parse in this process.
        let engine = engine::without_pool(Threads::One, None)?;
        instantiate(
            &manifest,
            &compile::compile(&engine, pack.component.clone(), CompileLimits::DEFAULT, None).await?,
        )?;
    }
    Ok(PackReport {
        interfaces: check_interfaces(&manifest, &pack.component)?,
        component_bytes: pack.component.len(),
        file_bytes: bytes.len(),
        digest: pack.digest,
        manifest,
    })
}

/// Checks the imports and exports of `component` against the WIT and `manifest`, and returns them.
pub fn check_interfaces(manifest: &Manifest, component: &[u8]) -> Result<ComponentInterfaces, LoadError> {
    if manifest.forward.is_some() {
        Ok(ComponentInterfaces::default())
    } else {
        check::check(component, &manifest.imports)
    }
}

/// Checks that an author's own component can be compiled and instantiated. It is compiled in this process, without limits.
pub fn check_own_component(
    manifest: &Arc<Manifest>,
    component: &[u8],
    cache_dir: Option<&Path>,
) -> Result<(), LoadError> {
    instantiate(manifest, &compile::compile_here(component, cache_dir, Threads::PerCore)?)
}

fn instantiate(manifest: &Arc<Manifest>, code: &Code) -> Result<(), LoadError> {
    let engine = engine::without_pool(Threads::One, None)?;
    link_and_validate(&engine, manifest, &code.load(&engine)?).map(drop)
}

/// Wraps a core module that has embedded WIT metadata in a component. An error has advice for the module's toolchain.
pub fn componentize(core: &[u8]) -> Result<Vec<u8>, LoadError> {
    let encoded =
        wit_component::ComponentEncoder::default().module(core).and_then(|encoder| encoder.validate(true).encode());
    encoded.map_err(|error| {
        let error = format!("{error:#}");
        let origin = Outline::read(core).origin;
        LoadError(if error.contains("`wasi") {
            format!("the module imports WASI, which guests do not have: {error}. {}", origin.wasi_advice())
        } else {
            format!("failed to componentize the module: {error}. {}", origin.export_advice())
        })
    })
}
