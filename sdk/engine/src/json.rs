//! Converts between bytes and plain JSON data without a string in between, through the fast paths in `quickjs/`.
//!
//! Both functions run no JavaScript. They return `undefined` for anything unusual, which the SDK then converts itself.

use rquickjs::qjs::{JSContext, JSValue};
use rquickjs::{Ctx, TypedArray, Value};

use crate::values::with_bytes;

unsafe extern "C" {
    fn JS_DecodePlainJSON(context: *mut JSContext, bytes: *const u8, length: usize) -> JSValue;
    fn JS_EncodePlainJSON(context: *mut JSContext, value: JSValue) -> JSValue;
}

/// Parses UTF-8. An integer that a number cannot hold exactly becomes a `BigInt`.
pub(crate) fn decode_plain<'js>(ctx: Ctx<'js>, bytes: TypedArray<'js, u8>) -> Value<'js> {
    let context = ctx.as_raw().as_ptr();
    // SAFETY: the function only reads the bytes. It returns a new reference, and never an exception.
    with_bytes(&bytes, |bytes| unsafe {
        Value::from_raw(ctx, JS_DecodePlainJSON(context, bytes.as_ptr(), bytes.len()))
    })
}

/// Returns the JSON of `value` as a `Uint8Array`, if that loses nothing but `undefined`.
pub(crate) fn encode_plain<'js>(ctx: Ctx<'js>, value: Value<'js>) -> Value<'js> {
    let context = ctx.as_raw().as_ptr();
    // SAFETY: the function only borrows the value. It returns a new reference, and never an exception.
    unsafe { Value::from_raw(ctx, JS_EncodePlainJSON(context, value.as_raw())) }
}
