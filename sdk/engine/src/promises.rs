//! Lets the SDK follow the dependencies between promises. `quickjs/promises.c` describes these functions.

use std::ffi::c_int;

use rquickjs::qjs::{self, JSContext, JSValue};
use rquickjs::{Ctx, Error, Result, Value};

unsafe extern "C" {
    fn JS_DescribePromiseListeners(context: *mut JSContext, promise: JSValue, start: u32) -> JSValue;
    fn JS_ObservePromise(context: *mut JSContext, promise: JSValue, callback: JSValue) -> c_int;
    fn JS_TracePromises(context: *mut JSContext, tracer: JSValue);
    fn JS_TraceNextJob(context: *mut JSContext);
}

pub(crate) fn listeners<'js>(ctx: Ctx<'js>, promise: Value<'js>, start: u32) -> Result<Value<'js>> {
    // SAFETY: the function borrows `promise`, which belongs to `ctx`, and returns a new reference or an exception.
    unsafe {
        let listeners = JS_DescribePromiseListeners(ctx.as_raw().as_ptr(), promise.as_raw(), start);
        if qjs::JS_IsException(listeners) { Err(Error::Exception) } else { Ok(Value::from_raw(ctx, listeners)) }
    }
}

pub(crate) fn observe<'js>(ctx: Ctx<'js>, promise: Value<'js>, callback: Value<'js>) -> Result<bool> {
    // SAFETY: the function borrows both values, which belong to `ctx`.
    match unsafe { JS_ObservePromise(ctx.as_raw().as_ptr(), promise.as_raw(), callback.as_raw()) } {
        ..0 => Err(Error::Exception),
        status => Ok(status > 0),
    }
}

pub(crate) fn trace<'js>(ctx: Ctx<'js>, tracer: Value<'js>) {
    // SAFETY: `tracer` belongs to `ctx`, and the function takes a reference of its own.
    unsafe { JS_TracePromises(ctx.as_raw().as_ptr(), tracer.as_raw()) }
}

pub(crate) fn trace_next_job(ctx: &Ctx<'_>) {
    // SAFETY: `ctx` keeps its runtime alive, whose only promise hook is that of `trace`.
    unsafe { JS_TraceNextJob(ctx.as_raw().as_ptr()) }
}
