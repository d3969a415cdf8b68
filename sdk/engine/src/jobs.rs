//! Runs the callbacks of promises, and notices when an error starts to pass from one `async` function to the next.

use std::ffi::c_int;
use std::ptr;

use rquickjs::{Ctx, Error, Result, Value, qjs};

use crate::promises;

/// The command of `js_std_cmd` with which QuickJS's own shell gets the backtrace of an uncaught exception.
const TAKE_BACKTRACE: c_int = 2;

/// Runs callbacks until there are none left, or one of `queueMicrotask` throws.
///
/// Returns `true` if it has stopped early, because an error has been created or thrown, and not caught.
pub(crate) fn run(ctx: Ctx<'_>) -> Result<bool> {
    while take_backtrace(&ctx).is_undefined() {
        promises::trace_next_job(&ctx);
        // SAFETY: `ctx` keeps its runtime alive. That has no other context, so a job's exception is pending in `ctx`.
        match unsafe { qjs::JS_ExecutePendingJob(qjs::JS_GetRuntime(ctx.as_raw().as_ptr()), &mut ptr::null_mut()) } {
            ..0 => return Err(Error::Exception),
            0 => return Ok(false),
            1.. => {}
        }
    }
    Ok(true)
}

/// QuickJS keeps one backtrace until the next `catch`. Once that is taken, it builds another when an `await` throws the
/// error again, and so calls `Error.prepareStackTrace` with the frame of that `await`.
fn take_backtrace<'js>(ctx: &Ctx<'js>) -> Value<'js> {
    let mut backtrace = qjs::JS_UNDEFINED;
    // SAFETY: the command takes these two pointers, and moves a reference that it owns into the second.
    unsafe {
        qjs::js_std_cmd(TAKE_BACKTRACE, ctx.as_raw().as_ptr(), &raw mut backtrace);
        Value::from_raw(ctx.clone(), backtrace)
    }
}
