//! Lets the SDK follow the dependencies between promises. `quickjs/promises.c` describes these functions.

use std::ffi::c_int;

use rquickjs::qjs::{self, JSContext, JSValue};
use rquickjs::{Ctx, Error, Result, Value};

unsafe extern "C" {
    fn JS_DescribePromiseListeners(context: *mut JSContext, promise: JSValue, start: u32) -> JSValue;
    fn JS_ObservePromise(context: *mut JSContext, promise: JSValue, callback: JSValue) -> c_int;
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
