//! Runs a host's load-time checks on a pack without a host, for `forebay pack check` and `forebay pack build`.

use std::path::Path;
use std::sync::Arc;

use forebay_core::model::pack::Manifest;
use wit_component::StringEncoding;
use wit_parser::Resolve;

use super::check::{self, ComponentInterfaces};
use super::compile::{self, Code, CompileLimits};
use super::contract::WIT;
use super::engine::{self, Threads};
use super::generation::link_and_validate;
use super::outline::Outline;
use super::package::read_pack_file;
use super::slots::Slots;
use super::{GenerationError, LoadError, PackFile};

/// What the adapters of [`componentize`] may import. An *adapter* is a small core module that implements another
/// interface, such as WASI, on top of the host's imports.
const ADAPTER_WORLD: &str = "world adapter { import log; import clock; import random; import diagnostics; }";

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
///
/// # Errors
///
/// [`GenerationError::Rejected`] if the file cannot be read or fails a check, and [`GenerationError::Interrupted`] if
/// something other than the pack ends its compilation.
pub async fn check_pack_file(file: &Path) -> Result<PackReport, GenerationError> {
    check_pack(&read_pack_file(file)?).await
}

/// Runs the host's load-time checks on the contents of a pack file.
pub(super) async fn check_pack(bytes: &[u8]) -> Result<PackReport, GenerationError> {
    let pack = PackFile::parse(bytes)?;
    let manifest = Arc::new(pack.manifest);
    // A pack with `[forward]` has no component, because the host forwards its events by itself.
    if manifest.forward.is_none() {
        // The file is untrusted, so it is first compiled in a child process with limits. A component that has passed
        // that is safe to parse in this process.
        let engine = engine::without_pool(Threads::One, None)?;
        let code = compile::compile(&engine, pack.component.clone(), CompileLimits::DEFAULT, None).await?;
        instantiate(&manifest, &code)?;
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
///
/// # Errors
///
/// Fails if the component is invalid, does not match the WIT, or has an import that `manifest` does not allow.
pub fn check_interfaces(manifest: &Manifest, component: &[u8]) -> Result<ComponentInterfaces, LoadError> {
    if manifest.forward.is_some() {
        Ok(ComponentInterfaces::default())
    } else {
        check::check(component, &manifest.imports)
    }
}

/// Checks that an author's own component can be compiled and instantiated. It is compiled in this process, without limits.
///
/// # Errors
///
/// Fails if the component cannot be compiled, linked, or instantiated within the limits of `manifest`.
pub fn check_own_component(
    manifest: &Arc<Manifest>,
    component: &[u8],
    cache_dir: Option<&Path>,
) -> Result<(), LoadError> {
    instantiate(manifest, &compile::compile_here(component, cache_dir, Threads::PerCore)?)
}

fn instantiate(manifest: &Arc<Manifest>, code: &Code) -> Result<(), LoadError> {
    let engine = engine::without_pool(Threads::One, None)?;
    let component = code.load(&engine)?;
    link_and_validate(&Slots::new(engine), manifest, &component).map(drop)
}

/// Wraps a core module that has embedded WIT metadata in a component. Each of the `adapters` is the name of an imported
/// module, and a core module that implements it with the contract's imports.
///
/// # Errors
///
/// Fails if the module has other imports or lacks an export. The error has advice for its toolchain.
pub fn componentize(core: &[u8], adapters: Vec<(&str, Vec<u8>)>) -> Result<Vec<u8>, LoadError> {
    let encoded = wit_component::ComponentEncoder::default().module(core).and_then(|encoder| {
        for (name, mut adapter) in adapters {
            let mut resolve = Resolve::default();
            let package = resolve.push_source("forebay-connector.wit", &format!("{WIT}{ADAPTER_WORLD}"))?;
            let world = resolve.select_world(&[package], Some("adapter"))?;
            wit_component::embed_component_metadata(&mut adapter, &resolve, world, StringEncoding::UTF8, false)?;
            encoder.adapter(name, &adapter)?;
        }
        encoder.validate(true).encode()
    });
    encoded.map_err(|error| {
        let error = format!("{error:#}");
        let origin = Outline::read(core).origin;
        LoadError(if error.contains("`wasi") {
            format!("the module imports a version of WASI other than preview 1: {error}. {}", origin.wasi_advice())
        } else if error.contains("__wbindgen") {
            format!("a dependency needs a browser: turn off its `js` or `wasm-bindgen` feature ({error})")
        } else {
            format!("failed to componentize the module: {error}. {}", origin.export_advice())
        })
    })
}
