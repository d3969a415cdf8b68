//! Converts between the types of the WIT and JavaScript's values.
//!
//! | WIT | JavaScript |
//! |---|---|
//! | `u64`, `s64` | `BigInt` |
//! | `list<u8>` | `Uint8Array` |
//! | other lists, tuples | arrays |
//! | `option` | the value or `null`. `undefined` is accepted too |
//! | record | an object, with names in camel case |
//! | variant, `result` | `{ tag, val }` |
//! | enum | a string |

use rquickjs::{Array, BigInt, Ctx, Error, FromJs, IntoJs, Object, Result, TypedArray, Value};

use crate::bindings::forebay::connector::{codecs, log, steps, types};
use crate::fields::{Field, field};
use crate::keys;

/// A type that JavaScript receives.
pub(crate) trait Lift {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>>;
}

/// A type that JavaScript provides.
pub(crate) trait Lower: Sized {
    fn lower(value: Value<'_>) -> Result<Self>;
}

/// An argument or a result that is converted as this module says. rquickjs has other conventions.
pub(crate) struct Wit<T>(pub(crate) T);

impl<'js, T: Lift> IntoJs<'js> for Wit<T> {
    fn into_js(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        self.0.lift(ctx)
    }
}

impl<'js, T: Lower> FromJs<'js> for Wit<T> {
    fn from_js(_: &Ctx<'js>, value: Value<'js>) -> Result<Self> {
        T::lower(value).map(Self)
    }
}

macro_rules! scalars {
    ($($type:ty),+) => {$(
        impl Lift for $type {
            fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
                self.into_js(ctx)
            }
        }

        impl Lower for $type {
            fn lower(value: Value<'_>) -> Result<Self> {
                value.get()
            }
        }
    )+};
}

scalars!(bool, u16, u32);

impl Lift for i64 {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        BigInt::from_i64(ctx.clone(), self).map(BigInt::into_value)
    }
}

impl Lower for i64 {
    fn lower(value: Value<'_>) -> Result<Self> {
        BigInt::from_value(value)?.to_i64()
    }
}

impl Lift for u64 {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        BigInt::from_u64(ctx.clone(), self).map(BigInt::into_value)
    }
}

impl Lower for u64 {
    fn lower(value: Value<'_>) -> Result<Self> {
        Self::try_from(i64::lower(value)?).map_err(|_| Error::new_from_js("negative or huge BigInt", "u64"))
    }
}

impl Lift for String {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        self.into_js(ctx)
    }
}

/// A lone surrogate becomes U+FFFD, as it does in Node.js.
impl Lower for String {
    fn lower(value: Value<'_>) -> Result<Self> {
        let bytes = rquickjs::String::from_value(value)?.to_cstring()?.as_bytes().to_vec();
        Self::from_utf8(bytes).or_else(|error| {
            let mut bytes = error.into_bytes();
            // The engine encodes a surrogate like any other code point, in three bytes.
            for index in 0..bytes.len() {
                if let [0xed, 0xa0..=0xbf, _, ..] = bytes[index..] {
                    bytes[index..index + 3].copy_from_slice("\u{fffd}".as_bytes());
                }
            }
            Ok(Self::from_utf8(bytes)?)
        })
    }
}

impl Lift for Vec<u8> {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        TypedArray::<u8>::new(ctx.clone(), self).map(TypedArray::into_value)
    }
}

impl Lower for Vec<u8> {
    fn lower(value: Value<'_>) -> Result<Self> {
        Ok(with_bytes(&TypedArray::from_value(value)?, <[u8]>::to_vec))
    }
}

/// Calls `read`, which must not run JavaScript, with the contents of `array`. A detached array is empty.
pub(crate) fn with_bytes<T>(array: &TypedArray<'_, u8>, read: impl FnOnce(&[u8]) -> T) -> T {
    // SAFETY: only JavaScript could change, resize or detach the buffer.
    read(unsafe { array.as_bytes() }.unwrap_or_default())
}

impl<T: Lift> Lift for Vec<T> {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        let array = Array::new(ctx.clone())?;
        for (index, item) in self.into_iter().enumerate() {
            array.set(index, Wit(item))?;
        }
        Ok(array.into_value())
    }
}

impl<T: Lower> Lower for Vec<T> {
    fn lower(value: Value<'_>) -> Result<Self> {
        Array::from_value(value)?.iter().map(|item| T::lower(item?)).collect()
    }
}

impl<T: Lift> Lift for Option<T> {
    fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
        self.map_or_else(|| Ok(Value::new_null(ctx.clone())), |value| value.lift(ctx))
    }
}

impl<T: Lower> Lower for Option<T> {
    fn lower(value: Value<'_>) -> Result<Self> {
        if value.is_null() || value.is_undefined() { Ok(None) } else { T::lower(value).map(Some) }
    }
}

impl<A: Lower, B: Lower> Lower for (A, B) {
    fn lower(value: Value<'_>) -> Result<Self> {
        let array = Array::from_value(value)?;
        Ok((A::lower(array.get(0)?)?, B::lower(array.get(1)?)?))
    }
}

impl<T: Lower, E: Lower> Lower for std::result::Result<T, E> {
    fn lower(value: Value<'_>) -> Result<Self> {
        let object = Object::from_value(value)?;
        match lower_field::<String>(&object, field!("tag"))?.as_str() {
            "ok" => lower_field(&object, field!("val")).map(Ok),
            _ => lower_field(&object, field!("val")).map(Err),
        }
    }
}

fn lift_field(object: &Object<'_>, field: Field, value: impl Lift) -> Result<()> {
    field.set(object, &value.lift(object.ctx())?)
}

fn lower_field<T: Lower>(object: &Object<'_>, field: Field) -> Result<T> {
    T::lower(field.get(object)?)
}

fn unknown_case(kind: &'static str, name: String) -> Error {
    Error::new_from_js_message("string", kind, format!("unknown case `{name}`"))
}

/// The JavaScript name of a field, which is its Rust name unless another is given.
macro_rules! name {
    ($field:ident) => {
        stringify!($field)
    };
    ($field:ident $name:literal) => {
        $name
    };
}

macro_rules! lift_records {
    ($($type:path { $($field:ident $(: $name:literal)?),+ $(,)? })+) => {$(
        impl Lift for $type {
            fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
                let Self { $($field),+ } = self;
                let object = Object::new(ctx.clone())?;
                $(lift_field(&object, field!(name!($field $($name)?)), $field)?;)+
                Ok(object.into_value())
            }
        }
    )+};
}

macro_rules! lower_records {
    ($($type:path { $($field:ident $(: $name:literal)?),+ $(,)? })+) => {$(
        impl Lower for $type {
            fn lower(value: Value<'_>) -> Result<Self> {
                let object = Object::from_value(value)?;
                Ok(Self { $($field: lower_field(&object, field!(name!($field $($name)?)))?),+ })
            }
        }
    )+};
}

macro_rules! lift_variants {
    ($($type:path { $($case:ident $(($payload:ident))?: $tag:literal),+ $(,)? })+) => {$(
        impl Lift for $type {
            fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
                let object = Object::new(ctx.clone())?;
                match self {
                    $(Self::$case $(($payload))? => {
                        field!("tag").set(&object, &$tag.into_js(ctx)?)?;
                        $(lift_field(&object, field!(stringify!($payload)), $payload)?;)?
                    })+
                }
                Ok(object.into_value())
            }
        }
    )+};
}

macro_rules! lower_variants {
    ($($type:path { $($case:ident $(($payload:ident))?: $tag:literal),+ $(,)? })+) => {$(
        impl Lower for $type {
            fn lower(value: Value<'_>) -> Result<Self> {
                let object = Object::from_value(value)?;
                let tag: String = lower_field(&object, field!("tag"))?;
                match tag.as_str() {
                    $($tag => Ok(Self::$case $((lower_field(&object, field!(stringify!($payload)))?))?),)+
                    _ => Err(unknown_case(stringify!($type), tag)),
                }
            }
        }
    )+};
}

macro_rules! enums {
    ($($type:path { $($case:ident: $name:literal),+ $(,)? })+) => {$(
        impl Lift for $type {
            fn lift<'js>(self, ctx: &Ctx<'js>) -> Result<Value<'js>> {
                match self {
                    $(Self::$case => $name.into_js(ctx),)+
                }
            }
        }

        impl Lower for $type {
            fn lower(value: Value<'_>) -> Result<Self> {
                let name = String::lower(value)?;
                match name.as_str() {
                    $($name => Ok(Self::$case),)+
                    _ => Err(unknown_case(stringify!($type), name)),
                }
            }
        }
    )+};
}

lift_records! {
    types::Header { name, value }
    types::Event {
        id, tenant, route, route_version: "routeVersion", source_key: "sourceKey", dedup_key: "dedupKey",
        received_at: "receivedAt", content_type: "contentType", headers, body, attempt, trigger,
    }
    types::Reading { reader, key, value }
    types::HttpResponse { status, headers, body }
    steps::StepError { kind, message }
    steps::Blob { id, size }
    steps::Response { status, headers, body, blob, redirected_to: "redirectedTo" }
    steps::Completion { handle, outcome, elapsed }
    codecs::DecodedText { encoding, text, is_lossy: "isLossy" }
    keys::Key { kind, public, private }
    keys::Decoded { key, format }
}

lower_records! {
    types::Header { name, value }
    types::Read { reader, keys }
    types::HttpRequest { method, path, headers, body }
    types::HttpResponse { status, headers, body }
    types::Message {
        destination, body, content_type: "contentType", headers, ordering_key: "orderingKey",
        idempotency_key: "idempotencyKey", due, expire_at: "expireAt",
    }
    types::Timer { name, body, due }
    types::Output { note, value, messages, timers, state, ignored, successor }
    types::Successor { flow, input }
    types::Retry { delay, reason }
    steps::Attachment { position, blob, offset, length }
    steps::RequestOptions {
        report_uncertain: "reportUncertain", timeout, manual_redirect: "manualRedirect", store, attachments, attempts,
        retry_time: "retryTime", allow, registers,
    }
    steps::Registration { route, pointer }
    steps::RecordRange { prefix, after, limit }
    steps::RecordWrite { key, value, version }
    steps::Request { destination, request, options }
    steps::Address { name, key }
    steps::Child { flow, input, source_key: "sourceKey" }
    keys::Key { kind, public, private }
    keys::Scheme { hash, is_pss: "isPss", salt_bytes: "saltBytes", is_der: "isDer" }
}

lift_variants! {
    types::Trigger { Webhook: "webhook", Timer(val): "timer", Schedule: "schedule", Start: "start" }
    steps::Outcome { Response(val): "response", Error(val): "error", Timer: "timer" }
}

lower_variants! {
    types::Due { Now: "now", After(val): "after", At(val): "at" }
    types::StateChange { Keep: "keep", Set(val): "set", Delete: "delete" }
    types::Failure {
        Retry(val): "retry", Reject(val): "reject", InvalidInput(val): "invalid-input", Other(val): "other",
        RetryStep(val): "retry-step", Cancelled(val): "cancelled",
    }
    steps::Scope { Tenant: "tenant", Connection(val): "connection" }
    steps::Step {
        Request(val): "request", Sleep(val): "sleep", Wait(val): "wait", CreateCallback: "create-callback",
        WaitCallback(val): "wait-callback", Start(val): "start", Call(val): "call", Signal(val): "signal",
        Respond(val): "respond", GetRecords(val): "get-records", ListRecords(val): "list-records",
        WriteRecords(val): "write-records", BeginRound: "begin-round", DeleteRecords(val): "delete-records",
    }
}

enums! {
    steps::ErrorKind {
        Uncertain: "uncertain", Failed: "failed", Expired: "expired", Cancelled: "cancelled",
        RunCancelled: "run-cancelled", TooLarge: "too-large", TimedOut: "timed-out", Refused: "refused",
    }
    log::Level { Trace: "trace", Debug: "debug", Info: "info", Warn: "warn", Error: "error" }
    codecs::Algorithm { Md5: "md5", Sha1: "sha1", Sha224: "sha224", Sha256: "sha256", Sha384: "sha384", Sha512: "sha512" }
    keys::Kind { Rsa: "RSA", P256: "P-256", P384: "P-384", P521: "P-521", Ed25519: "Ed25519" }
    keys::Format { Spki: "spki", Pkcs8: "pkcs8", Pkcs1: "pkcs1", Sec1: "sec1", Certificate: "certificate" }
}
