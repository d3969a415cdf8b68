//! Turns a core module for WASI preview 1 into a component that imports no WASI.
//!
//! An adapter forwards time, randomness and output to the connector's own imports. Everything else fails.

use std::collections::BTreeMap;

use forebay_wasm::LoadError;
use wasmparser::{FuncType, Import, Parser, Payload, TypeRef};

const MODULE: &str = "wasi_snapshot_preview1";
/// The WASI functions that are implemented, in WebAssembly text. `componentize` appends a failing stub for each other
/// one.
const ADAPTER: &str = include_str!("wasi.wat");

/// The C library looks for preopened directories until it gets this error, and so finds none.
const EBADF: u32 = 8;
const ENOTSUP: u32 = 58;

const NO_SLEEP: &str = "a pack cannot block, as `std::thread::sleep` and tokio's timers do: await `ctx.sleep` instead";
const NO_EXIT: &str = "a pack cannot exit its process: return from the flow instead";
const NO_FILES: &str = "a pack has no files: use `include_bytes!`, a setting or `ctx.records()` instead";
const NO_SOCKETS: &str = "a pack has no sockets: use `ctx.destination` or `ctx.client` instead";

/// Wraps a core module in a component, and warns if it imports functions for sleeping, files or sockets.
///
/// Such imports are not errors, because libraries often link that code without using it, or have a fallback.
pub(crate) fn componentize(module: &[u8], progress: &mut dyn FnMut(&str)) -> Result<Vec<u8>, LoadError> {
    let mut imports = imported_functions(module).map_err(|error| LoadError(format!("invalid module: {error}")))?;
    let Some(functions) = imports.remove(MODULE) else { return forebay_wasm::componentize(module, Vec::new()) };
    for (prefix, advice) in [("poll_oneoff", NO_SLEEP), ("path_", NO_FILES), ("sock_", NO_SOCKETS)] {
        if functions.keys().any(|name| name.starts_with(prefix)) {
            progress(&format!("warning: the pack or a dependency has code that fails if it runs, because {advice}"));
        }
    }
    let mut text = ADAPTER.to_owned();
    for (name, signature) in functions {
        let export = format!("(export {name:?})");
        if ADAPTER.contains(&export) {
            continue;
        }
        let body = match name {
            // If this returned at once, an async runtime would call it until the fuel is spent.
            "poll_oneoff" => trap_with(NO_SLEEP),
            "proc_exit" => trap_with(NO_EXIT),
            _ if name.starts_with("fd_") => format!("(i32.const {EBADF})"),
            _ => format!("(i32.const {ENOTSUP})"),
        };
        let parameters = signature.params().iter().map(|kind| format!("(param {kind})"));
        let results = signature.results().iter().map(|kind| format!("(result {kind})"));
        text += &format!("(func {export} {} {body})", String::from_iter(parameters.chain(results)));
    }
    let adapter = wat::parse_str(text).map_err(|error| LoadError(format!("invalid import of WASI: {error}")))?;
    forebay_wasm::componentize(module, vec![(MODULE, adapter)])
}

/// Returns instructions that fail the call with `message`. They overwrite memory, which nothing reads afterwards.
fn trap_with(message: &str) -> String {
    let stores = message
        .bytes()
        .enumerate()
        .map(|(address, byte)| format!("(i32.store8 (i32.const {address}) (i32.const {byte}))"));
    format!("{} (call $panicked (i32.const 0) (i32.const {})) unreachable", String::from_iter(stores), message.len())
}

/// Returns the signatures of the functions that a module imports, by their module and name.
pub(crate) fn imported_functions(module: &[u8]) -> wasmparser::Result<BTreeMap<&str, BTreeMap<&str, FuncType>>> {
    let mut types = Vec::new();
    let mut functions = BTreeMap::<_, BTreeMap<_, _>>::new();
    for payload in Parser::new(0).parse_all(module) {
        match payload? {
            Payload::TypeSection(section) => types = section.into_iter_err_on_gc_types().collect::<Result<_, _>>()?,
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    if let Import { module, name, ty: TypeRef::Func(index) } = import?
                        && let Some(signature) = types.get(index as usize)
                    {
                        functions.entry(module).or_default().insert(name, signature.clone());
                    }
                }
            }
            _ => {}
        }
    }
    Ok(functions)
}
