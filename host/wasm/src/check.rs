//! Validates a component's imports and exports against the *contract*, which is the WIT world in `wit/`.
//!
//! Imports must be provided by the host and declared in the manifest. All required exports must be present. The engine
//! compares function types later (`generation::link_and_validate`); this pass runs first because its errors can name
//! the interface, the versions involved and a fix.
//!
//! A hostile component can make validation arbitrarily expensive, so a host calls only [`check_declared`] itself, and
//! leaves the rest to the child process that compiles the component.

use forebay_core::model::pack::ImportName;
use wasmparser::{Parser, Validator, WasmFeatures};
use wit_parser::decoding::{DecodedWasm, decode};
use wit_parser::{InterfaceId, PackageName, Resolve, World, WorldId, WorldItem, WorldKey};

use super::LoadError;
use super::contract::{PACKAGE, VERSION, WIT, WORLD};
use super::origin::Origin;
use super::outline::Outline;

/// Maximum size of a component.
pub(super) const COMPONENT_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Imports that need no manifest entry of their own. `steps` can send requests, but only to the `destinations` that the
/// manifest lists.
const IMPLICIT_IMPORTS: [&str; 4] = ["types", "steps", "codecs", "diagnostics"];

/// A component's imports and exports. The imports determine its capabilities.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComponentInterfaces {
    /// Imported interfaces, with versions.
    pub imports: Vec<String>,
    /// Exported interfaces, with versions.
    pub exports: Vec<String>,
}

/// Validates a component against the contract and the imports declared in its manifest.
pub(super) fn check(component: &[u8], declared: &[ImportName]) -> Result<ComponentInterfaces, LoadError> {
    let (interfaces, _) = check_contract(component)?;
    check_declared(interfaces.imports.iter().map(String::as_str), declared)?;
    Ok(interfaces)
}

/// Validates a component against the contract.
pub(super) fn check_contract(component: &[u8]) -> Result<(ComponentInterfaces, Outline<'_>), LoadError> {
    check_file_type(component)?;
    // The outline is a cheap scan of the binary's sections. It enforces the size limits before the costly validation,
    // and recognizes the toolchain (`origin`), so that an error can say how to fix the build.
    let outline = Outline::read(component);
    outline.check_limits()?;
    let (resolve, world) = decode_world(component)?;
    let world = &resolve.worlds[world];
    let host_contract = Contract::parse()?;
    check_versions(&host_contract, &resolve, world)?;
    for (key, item) in &world.imports {
        check_import(&host_contract, &resolve, key, item, outline.origin)?;
    }
    check_exports(&host_contract, &resolve, world, outline.origin)?;
    let name = |key| resolve.name_world_key(key);
    let interfaces = ComponentInterfaces {
        imports: world.imports.keys().map(name).collect(),
        exports: world.exports.keys().map(name).collect(),
    };
    Ok((interfaces, outline))
}

/// Fails if the manifest does not declare all `imports`, which are the full names of interfaces of the contract.
pub(super) fn check_declared<'a>(
    imports: impl Iterator<Item = &'a str>,
    declared: &[ImportName],
) -> Result<(), LoadError> {
    let mut full_names = Vec::new();
    let mut names = Vec::new();
    for full_name in imports {
        let name = short_name(full_name);
        if !IMPLICIT_IMPORTS.contains(&name) && !declared.iter().any(|import| import.as_str() == name) {
            full_names.push(format!("`{full_name}`"));
            names.push(format!("\"{name}\""));
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let full_names = full_names.join(", ");
    let names = names.join(", ");
    reject(format!("imports {full_names}, which pack.toml does not declare: add {names} to `imports`"))
}

/// Returns `log` for `forebay:connector/log@0.1.0`.
pub fn short_name(interface: &str) -> &str {
    interface.split(['/', '@']).nth(1).unwrap_or(interface)
}

/// Fails if the component uses an interface of the contract in a version that this host does not support.
fn check_versions(host_contract: &Contract, resolve: &Resolve, world: &World) -> Result<(), LoadError> {
    for (direction, items) in [("exports", &world.exports), ("imports", &world.imports)] {
        for interface in items.values().filter_map(|item| Interface::from_item(resolve, item)) {
            if interface.is_in_contract() && !versions_compatible(interface.package, host_contract.package()) {
                return reject(format!(
                    "{direction} `{}`: unsupported version {}, expected {VERSION}. Build it with an SDK for \
                     {PACKAGE}@{VERSION}",
                    interface.full_name(),
                    interface.version(),
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether two package versions are semver-compatible. Before 1.0, a different minor version is not.
fn versions_compatible(left: &PackageName, right: &PackageName) -> bool {
    let Some(left) = &left.version else { return false };
    let Some(right) = &right.version else { return false };
    left.major == right.major && (left.major > 0 || left.minor == right.minor) && left.pre == right.pre
}

fn check_file_type(component: &[u8]) -> Result<(), LoadError> {
    if component.len() > COMPONENT_BYTES_MAX {
        return reject(format!("component is too large: {} bytes (maximum {COMPONENT_BYTES_MAX})", component.len()));
    }
    if Parser::is_core_wasm(component) {
        return reject("this is a core WebAssembly module, not a component: build it with `forebay pack build`");
    }
    if !Parser::is_component(component) {
        return reject("not a WebAssembly component: expected the header 00 61 73 6d 0d 00 01 00");
    }
    Ok(())
}

/// Validates the binary and decodes its WIT world.
fn decode_world(component: &[u8]) -> Result<(Resolve, WorldId), LoadError> {
    // The engine has to allow multiple memories for wasmtime's own adapters, so a guest's use of them is refused here.
    let features = WasmFeatures::default() - WasmFeatures::MULTI_MEMORY;
    if let Err(error) = Validator::new_with_features(features).validate_all(component) {
        let message = error.message();
        let offset = error.offset();
        return reject(if message.starts_with("unexpected end") {
            format!("the component is truncated: unexpected end at byte {}. Copy or rebuild it", component.len())
        } else {
            format!("invalid component: {message} (at byte {offset})")
        });
    }
    match decode(component) {
        Ok(DecodedWasm::Component(resolve, world)) => Ok((resolve, world)),
        Ok(DecodedWasm::WitPackage(..)) => reject("expected a component, found a WIT package"),
        Err(error) => reject(format!("failed to decode the component's WIT: {error:#}")),
    }
}

/// The parsed WIT of the contract.
struct Contract {
    resolve: Resolve,
    world: WorldId,
}

/// An interface that a world imports or exports.
struct Interface<'r> {
    id: InterfaceId,
    package: &'r PackageName,
    name: &'r str,
}

impl<'r> Interface<'r> {
    fn from_item(resolve: &'r Resolve, item: &WorldItem) -> Option<Self> {
        let id = match item {
            WorldItem::Interface { id, .. } => *id,
            WorldItem::Function(_) | WorldItem::Type { .. } => return None,
        };
        let interface = &resolve.interfaces[id];
        Some(Self { id, package: &resolve.packages[interface.package?].name, name: interface.name.as_deref()? })
    }

    fn is_in_contract(&self) -> bool {
        PACKAGE.split_once(':') == Some((&self.package.namespace, &self.package.name))
    }

    fn full_name(&self) -> String {
        self.package.interface_id(self.name)
    }

    fn version(&self) -> String {
        self.package.version.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string)
    }
}

impl Contract {
    fn parse() -> Result<Self, LoadError> {
        let mut resolve = Resolve::default();
        let world = resolve
            .push_source("forebay-connector.wit", WIT)
            .and_then(|package| resolve.select_world(&[package], Some(WORLD)))
            .map_err(|error| LoadError(format!("failed to parse the built-in WIT contract: {error:#}")))?;
        Ok(Self { resolve, world })
    }

    fn package(&self) -> &PackageName {
        let package = self.resolve.worlds[self.world].package.expect("the world was selected from a package");
        &self.resolve.packages[package].name
    }

    fn imports(&self) -> impl Iterator<Item = Interface<'_>> {
        self.resolve.worlds[self.world].imports.values().filter_map(|item| Interface::from_item(&self.resolve, item))
    }

    fn exports(&self) -> impl Iterator<Item = Interface<'_>> {
        self.resolve.worlds[self.world].exports.values().filter_map(|item| Interface::from_item(&self.resolve, item))
    }
}

fn check_import(
    host_contract: &Contract,
    resolve: &Resolve,
    key: &WorldKey,
    item: &WorldItem,
    origin: Origin,
) -> Result<(), LoadError> {
    let full_name = resolve.name_world_key(key);
    let unavailable = |problem: &str| Err(unavailable_import(&full_name, problem));
    let Some(imported) = Interface::from_item(resolve, item) else {
        return unavailable(", which is not a package interface");
    };
    if imported.package.namespace == "wasi" {
        let advice = origin.wasi_advice();
        return unavailable(&format!(": guests have no WASI (no files, network, environment, clock). {advice}"));
    }
    let is_imported =
        |host_interface: &Interface<'_>| imported.is_in_contract() && host_interface.name == imported.name;
    let Some(host_interface) = host_contract.imports().find(is_imported) else {
        return unavailable(", which this host does not provide");
    };
    let host_functions = &host_contract.resolve.interfaces[host_interface.id].functions;
    match resolve.interfaces[imported.id].functions.keys().find(|function| !host_functions.contains_key(*function)) {
        None => Ok(()),
        Some(function) => {
            let available: Vec<&str> = host_functions.keys().map(String::as_str).collect();
            reject(format!(
                "imports `{function}` of `{full_name}`, which this host does not provide. Available functions: {}",
                available.join(", ")
            ))
        }
    }
}

/// Returns the error for an import that the host lacks. `problem` continues the sentence after the import's name.
fn unavailable_import(full_name: &str, problem: &str) -> LoadError {
    let available = ImportName::ALL.map(|name| format!("`{PACKAGE}/{name}@{VERSION}`")).join(", ");
    LoadError(format!("imports `{full_name}`{problem}. Available imports: {available}"))
}

fn check_exports(host_contract: &Contract, resolve: &Resolve, world: &World, origin: Origin) -> Result<(), LoadError> {
    for host_interface in host_contract.exports() {
        let required_name = host_interface.full_name();
        let mut exports = world.exports.values().filter_map(|item| Interface::from_item(resolve, item));
        let Some(exported) = exports.find(|exported| exported.is_in_contract() && exported.name == host_interface.name)
        else {
            let found: Vec<String> =
                world.exports.keys().map(|key| format!("`{}`", resolve.name_world_key(key))).collect();
            let found = if found.is_empty() { "nothing".to_owned() } else { found.join(", ") };
            return reject(format!(
                "does not export `{required_name}`, which is required; it exports {found}. {}",
                origin.export_advice()
            ));
        };
        let functions = &resolve.interfaces[exported.id].functions;
        let mut expected = host_contract.resolve.interfaces[host_interface.id].functions.keys();
        if let Some(missing) = expected.find(|function| !functions.contains_key(*function)) {
            return reject(format!("exports `{required_name}` without its function `{missing}`"));
        }
    }
    Ok(())
}

fn reject<T>(reason: impl Into<String>) -> Result<T, LoadError> {
    Err(LoadError(reason.into()))
}
