//! A cheap first pass over a component, which measures it and finds out what built it.
//!
//! The pass takes linear time and little memory, whatever the input. Its limits only give common mistakes a fast and
//! precise error. What protects the host is the process in which components are compiled (see `compile`).

use wasmparser::{Data, DataKind, ElementItems, KnownCustom, Operator, Parser, Payload};

use super::LoadError;
use super::engine::KEPT_BYTES_MAX;
use super::origin::Origin;

/// Cranelift needs about 300 bytes of memory per byte of a function. CPython's largest has 0.4 MB.
const FUNCTION_BYTES_MAX: usize = 2 * 1024 * 1024;
/// CPython and SpiderMonkey have about 13,000 functions each.
const FUNCTIONS_MAX: usize = 100_000;
/// Maximum number of core modules and nested components, at any depth. CPython has 40.
const PARTS_MAX: usize = 256;
/// Maximum number of entries in all element segments, which is many times what the tables of a call can hold.
const ELEMENTS_MAX: usize = 1_000_000;

/// The sizes of a component or core module, and its origin.
#[derive(Default)]
pub(super) struct Outline<'a> {
    pub(super) origin: Origin,
    /// The largest code section. Its digest identifies a build of the JavaScript engine, whose machine code packs can
    /// reuse.
    pub(super) main_code: &'a [u8],
    /// The initial data that instances can share, for the core module that has most. It is mapped copy-on-write, so the
    /// host's memory budget does not count it for a waiting instance that has not written to it.
    pub(super) image_bytes: u64,
    largest_function_bytes: usize,
    functions: usize,
    parts: usize,
    elements: usize,
}

impl<'a> Outline<'a> {
    /// Reads `wasm` up to its first syntax error, which is left for the validator to report.
    pub(super) fn read(wasm: &'a [u8]) -> Self {
        let mut outline = Self::default();
        // Whether the current core module has the largest code section so far, or `None` outside of core modules.
        let mut is_main_module = None;
        for payload in Parser::new(0).parse_all(wasm).map_while(Result::ok) {
            match payload {
                Payload::ModuleSection { .. } => {
                    outline.parts += 1;
                    is_main_module = Some(false);
                }
                Payload::ComponentSection { .. } => outline.parts += 1,
                Payload::End(_) => is_main_module = None,
                Payload::CodeSectionStart { count, unchecked_range, .. } => {
                    let range = unchecked_range.start as usize..unchecked_range.end as usize;
                    outline.functions += count as usize;
                    if let Some(code) = wasm.get(range).filter(|code| code.len() > outline.main_code.len()) {
                        outline.main_code = code;
                        is_main_module = Some(true);
                    }
                }
                Payload::CodeSectionEntry(body) => {
                    outline.largest_function_bytes = outline.largest_function_bytes.max(body.as_bytes().len());
                }
                Payload::ElementSection(segments) => {
                    for segment in segments.into_iter().map_while(Result::ok) {
                        outline.elements += match segment.items {
                            ElementItems::Functions(items) => items.count() as usize,
                            ElementItems::Expressions(_, items) => items.count() as usize,
                        };
                    }
                }
                Payload::DataSection(segments) => {
                    let bytes = segments.into_iter().map_while(Result::ok).map(|data| shared_bytes(&data)).sum();
                    outline.image_bytes = outline.image_bytes.max(bytes);
                }
                Payload::ExportSection(exports) => {
                    for export in exports.into_iter().map_while(Result::ok) {
                        outline.origin = outline.origin.max(Origin::from_export(export.name));
                    }
                }
                // Other modules say nothing about the language: the WASI adapter, for one, is written in Rust.
                Payload::CustomSection(section) if is_main_module != Some(false) => {
                    let KnownCustom::Producers(fields) = section.as_known() else { continue };
                    for field in fields.into_iter().map_while(Result::ok) {
                        for producer in field.values.into_iter().map_while(Result::ok) {
                            outline.origin = outline.origin.max(Origin::from_producer(producer.name));
                        }
                    }
                }
                _ => {}
            }
            if outline.parts > PARTS_MAX {
                break;
            }
        }
        outline
    }

    /// Fails if the component is too large to be worth compiling.
    pub(super) fn check_limits(&self) -> Result<(), LoadError> {
        let Self { largest_function_bytes, functions, parts, elements, .. } = *self;
        let problem = if largest_function_bytes > FUNCTION_BYTES_MAX {
            format!(
                "the component has a function of {largest_function_bytes} bytes (maximum {FUNCTION_BYTES_MAX}): split \
                 it up, or keep generated tables as data instead of code"
            )
        } else if functions > FUNCTIONS_MAX {
            format!(
                "the component has {functions} functions (maximum {FUNCTIONS_MAX}): build it with optimizations, and \
                 remove unused dependencies"
            )
        } else if parts > PARTS_MAX {
            format!("the component has more than {PARTS_MAX} modules and nested components: link them into fewer")
        } else if elements > ELEMENTS_MAX {
            format!("the component has {elements} table elements (maximum {ELEMENTS_MAX}): remove unused segments")
        } else {
            return Ok(());
        };
        Err(LoadError(problem))
    }
}

/// Returns how much of a data segment instances can share. That excludes the first [`KEPT_BYTES_MAX`] of the memory, of
/// which each slot of the instance pool keeps its own copy.
fn shared_bytes(segment: &Data<'_>) -> u64 {
    let DataKind::Active { offset_expr, .. } = &segment.kind else { return 0 };
    let Ok(Operator::I32Const { value }) = offset_expr.get_operators_reader().read() else { return 0 };
    let start = u64::from(value.cast_unsigned());
    let end = start + segment.data.len() as u64;
    end.saturating_sub(start.max(KEPT_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Memory that a resident guest shares with others is not counted against it.
    #[test]
    fn image_is_shared_only_above_what_a_slot_keeps() {
        let (across, above) = (KEPT_BYTES_MAX - 1, KEPT_BYTES_MAX + 100);
        let module = format!(
            r#"(module (memory 16) (data "passive") (data (i32.const 0) "below")
                (data (i32.const {across}) "across") (data (i32.const {above}) "above"))"#
        );
        let shared = "cross".len() + "above".len();
        assert_eq!(Outline::read(&wat::parse_str(module).unwrap()).image_bytes, shared as u64);
    }
}
