//! The functions that `engine.js` calls while it builds a pack. They are not part of the component.
//!
//! One instance compiles the bundle and another loads the result, so that the snapshot lacks the parser's garbage. Both
//! functions take their input from a buffer, and replace it with their result or with the text of their error.

use std::cell::RefCell;
use std::ffi::c_int;

use rquickjs::qjs::JSContext;
use rquickjs::{CatchResultExt, CaughtError, Coerced, Ctx, Module, Result};

use crate::bindings::forebay::connector::clock;
use crate::memory::ARENA;
use crate::{CONTEXT, progress};

/// The part of the arena that QuickJS divides into small blocks by itself.
const REGION_BYTES: usize = 95 * 1024;

// See `quickjs/freeze.h`.
unsafe extern "C" {
    fn JS_PrepareFreeze(context: *mut JSContext) -> c_int;
    fn JS_Freeze(context: *mut JSContext, region_size: usize) -> c_int;
}

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Makes room for an input of `length` bytes.
#[unsafe(no_mangle)]
extern "C" fn quickjs_reserve(length: usize) {
    BUFFER.set(vec![0; length]);
}

#[unsafe(no_mangle)]
extern "C" fn quickjs_buffer_address() -> *mut u8 {
    BUFFER.with_borrow_mut(|buffer| buffer.as_mut_ptr())
}

#[unsafe(no_mangle)]
extern "C" fn quickjs_buffer_length() -> usize {
    BUFFER.with_borrow(Vec::len)
}

/// Compiles a module to bytecode, and returns whether that has succeeded.
#[unsafe(no_mangle)]
extern "C" fn quickjs_compile() -> bool {
    transform(|ctx, source| Module::declare(ctx.clone(), "bundle.js", source)?.write(Default::default()))
}

/// Evaluates the bytecode of a module and freezes the result. Returns whether that has succeeded.
///
/// It fails once the clock passes `deadline`.
#[unsafe(no_mangle)]
extern "C" fn quickjs_load(deadline: i64) -> bool {
    let runtime = CONTEXT.with(|context| context.runtime().clone());
    runtime.set_interrupt_handler(Some(Box::new(move || clock::now() > deadline)));
    let has_succeeded = transform(|ctx, bytecode| {
        // SAFETY: the bytecode is from `quickjs_compile`.
        let module = unsafe { Module::load(ctx.clone(), &bytecode) }?;
        drop(bytecode);
        module.eval()?.1.finish().map(|()| Vec::new())
    });
    CONTEXT.with(|context| progress::start_reporting(context));
    if has_succeeded {
        // SAFETY: an instance loads one module, which has returned.
        unsafe { freeze() };
    }
    has_succeeded
}

/// Separates what exists now, which all runs share, from what each of them allocates.
///
/// # Safety
///
/// This must be called only once, and not from JavaScript.
unsafe fn freeze() {
    let context = CONTEXT.with(|context| context.as_raw().as_ptr());
    // Neither function can fail, because our allocator never returns null.
    unsafe {
        assert_eq!(JS_PrepareFreeze(context), 0);
        ARENA.open();
        assert_eq!(JS_Freeze(context, REGION_BYTES), 0);
    }
}

fn transform(apply: impl FnOnce(&Ctx<'_>, Vec<u8>) -> Result<Vec<u8>>) -> bool {
    let result = CONTEXT.with(|context| context.with(|ctx| apply(&ctx, BUFFER.take()).catch(&ctx).map_err(describe)));
    let has_succeeded = result.is_ok();
    BUFFER.set(result.unwrap_or_else(String::into_bytes));
    has_succeeded
}

/// Returns what was thrown as a string, followed by the frames of its stack.
fn describe(error: CaughtError<'_>) -> String {
    let (value, stack) = match error {
        CaughtError::Error(error) => return error.to_string(),
        CaughtError::Value(value) => (value, None),
        CaughtError::Exception(exception) => (exception.as_value().clone(), exception.stack()),
    };
    let text = value.get::<Coerced<rquickjs::String>>().and_then(|text| text.to_string_lossy()).unwrap_or_default();
    let frames = stack.iter().flat_map(|stack| stack.lines()).filter(|line| line.starts_with("    at "));
    frames.fold(text, |text, frame| text + "\n" + frame)
}
