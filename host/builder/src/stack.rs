//! Chooses the size of a Rust pack's stack in linear memory.
//!
//! The linker's default of 1 MiB would dominate the memory that is reset after each call, and that a waiting run holds.
//! But some crates, such as flate2, put large tables on the stack. So the size follows the module's largest frames. The
//! stack is placed first, so an overflow traps as an out-of-bounds access.

use std::path::Path;

use forebay_wasm::LoadError;
use wasmparser::{FunctionBody, Operator, Parser, Payload};

/// Room for ordinary frames, including those of recursive parsers.
const BASE_BYTES: u32 = 128 * 1024;
/// The size from which a frame gets room of its own.
const LARGE_FRAME_BYTES: u32 = 8 * 1024;
/// How many large frames may be on the stack at once.
const LARGE_FRAMES_MAX: usize = 16;
/// The stack size of a main thread on Linux.
const STACK_BYTES_MAX: u32 = 8 << 20;
/// The number of instructions within which a function reserves its frame, even without optimizations.
const PROLOGUE_LENGTH: usize = 8;

/// Returns the module that `link` builds with the size of stack that it needs.
///
/// The size is known only after a first build. `hint` is a file that remembers it, which saves the second build next
/// time and has no effect on the result.
pub(crate) fn link_with_enough(
    hint: &Path,
    mut link: impl FnMut(u32) -> Result<Vec<u8>, LoadError>,
) -> Result<Vec<u8>, LoadError> {
    let guess = std::fs::read_to_string(hint).ok().and_then(|text| text.parse().ok()).unwrap_or(BASE_BYTES);
    let module = link(guess)?;
    let needed = needed_bytes(&module);
    if needed == guess {
        return Ok(module);
    }
    _ = std::fs::write(hint, needed.to_string());
    link(needed)
}

fn needed_bytes(module: &[u8]) -> u32 {
    let mut frames = Vec::new();
    for payload in Parser::new(0).parse_all(module) {
        if let Ok(Payload::CodeSectionEntry(function)) = payload {
            frames.extend(frame_bytes(&function).filter(|bytes| *bytes >= LARGE_FRAME_BYTES));
        }
    }
    frames.sort_unstable();
    let total = frames.into_iter().rev().take(LARGE_FRAMES_MAX).fold(BASE_BYTES, u32::saturating_add);
    // Rounding keeps most edits from changing the size.
    total.min(STACK_BYTES_MAX).next_multiple_of(BASE_BYTES)
}

/// Returns what a function subtracts from the stack pointer, which is the first global.
fn frame_bytes(function: &FunctionBody<'_>) -> Option<u32> {
    let mut prologue = function.get_operators_reader().ok()?.into_iter().take(PROLOGUE_LENGTH).flatten();
    let Operator::GlobalGet { global_index: 0 } = prologue.next()? else { return None };
    let mut bytes = None;
    for operator in prologue {
        match operator {
            Operator::I32Const { value } => bytes = u32::try_from(value).ok(),
            Operator::I32Sub => return bytes,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_follows_the_largest_frames_whatever_was_built_before() {
        let directory = tempfile::tempdir().unwrap();
        let mut sizes_kib = Vec::new();
        for frame in [64, 200_000, 200_000, 64] {
            let text = format!("(global (mut i32) (i32.const 0)) (func global.get 0 i32.const {frame} i32.sub drop)");
            let link = |bytes| {
                sizes_kib.push(bytes / 1024);
                Ok(wat::parse_str(&text).unwrap())
            };
            link_with_enough(&directory.path().join("hint"), link).unwrap();
        }
        assert_eq!(sizes_kib, [128, 128, 384, 384, 384, 128]);
    }
}
