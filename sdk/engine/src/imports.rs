//! The members of `forebayEngine`: an object for each interface of the host, and the engine's own functions.

use rquickjs::{Ctx, Function, IntoJs, Object, Result, TypedArray, Value};

use crate::bindings::forebay::connector::codecs::{self, Algorithm};
use crate::bindings::forebay::connector::{clock, config, log, random, steps};
use crate::jobs;
use crate::json;
use crate::keys;
use crate::progress;
use crate::promises;
use crate::values::{Wit, with_bytes};

/// Bytes that are passed on without a copy.
type Bytes<'js> = TypedArray<'js, u8>;

/// Creates an object with these functions.
macro_rules! object {
    ($ctx:ident, $($name:literal: $function:expr),+ $(,)?) => {{
        let object = Object::new($ctx.clone())?;
        $(object.set($name, Function::new($ctx.clone(), $function)?)?;)+
        object
    }};
}

pub(crate) fn create<'js>(ctx: &Ctx<'js>) -> Result<Object<'js>> {
    let engine = object!(ctx,
        "runJobs": jobs::run,
        "describeListeners": promises::listeners,
        "observePromise": promises::observe,
        "tracePromises": promises::trace,
        "encodeUtf8": |Wit::<String>(text)| Wit(text.into_bytes()),
        "decodeUtf8": decode_utf8,
        "encodePlainJson": json::encode_plain,
        "decodePlainJson": json::decode_plain,
    );
    let steps = object!(ctx,
        "start": |Wit(step)| steps::start(progress::report_if_large(&step)),
        "startIn": |Wit(step), Wit(scope)| steps::start_in(progress::report_if_large(&step), &scope),
        "connection": || Wit(steps::connection()),
        "withdraw": steps::withdraw,
        "shield": steps::shield,
        "tag": |Wit::<String>(tag)| steps::tag(&tag),
        "progress": |Wit::<Vec<u8>>(value)| steps::progress(&value),
        "emit": |Wit::<String>(name), Wit::<Vec<u8>>(value)| steps::emit(&name, &value),
        "stateLimit": || Wit(steps::state_limit()),
        "next": |Wit(timer)| {
            progress::begin_segment();
            Wit(steps::next(timer))
        },
        "readBlob": |Wit::<String>(id), Wit(offset), length| Wit(steps::read_blob(&id, offset, length)),
    );
    let codecs = object!(ctx,
        "decodeText": |Wit::<String>(label), bytes: Bytes| {
            Wit(with_bytes(&bytes, |bytes| codecs::decode_text(&label, bytes)))
        },
        "digest": |Wit::<Algorithm>(algorithm), Wit::<Option<Vec<u8>>>(key), bytes: Bytes| {
            Wit(with_bytes(&bytes, |bytes| codecs::digest(algorithm, key.as_deref(), bytes)))
        },
        "startDigest": |Wit(algorithm), Wit::<Option<Vec<u8>>>(key)| codecs::start_digest(algorithm, key.as_deref()),
        "updateDigest": |handle, bytes: Bytes| with_bytes(&bytes, |bytes| codecs::update_digest(handle, bytes)),
        "copyDigest": codecs::copy_digest,
        "finishDigest": |handle| Wit(codecs::finish_digest(handle)),
    );
    let random =
        object!(ctx, "next": || Wit(random::next()), "secureBytes": |length| Wit(random::secure_bytes(length)));
    let keys = object!(ctx,
        "generate": |Wit(kind), Wit::<Vec<u8>>(seed)| Wit(keys::generate(kind, &seed)),
        "decode": |Wit::<Vec<u8>>(der)| Wit(keys::decode(&der)),
        "encode": |Wit(key), Wit(format)| Wit(keys::encode(&key, format)),
        "sign": |Wit(key), Wit(scheme), input: Bytes| Wit(with_bytes(&input, |input| keys::sign(&key, scheme, input))),
        "verify": |Wit(key), Wit(scheme), input: Bytes, Wit::<Vec<u8>>(signature)| {
            with_bytes(&input, |input| keys::verify(&key, scheme, input, &signature))
        },
    );
    engine.set("keys", keys)?;
    engine.set("steps", steps)?;
    engine.set("codecs", codecs)?;
    engine.set("random", random)?;
    engine.set("clock", object!(ctx, "now": || Wit(clock::now())))?;
    engine.set("config", object!(ctx, "get": |Wit::<String>(name)| Wit(config::get(&name))))?;
    engine.set("log", object!(ctx, "write": |Wit(level), Wit::<String>(message)| log::write(level, &message)))?;
    Ok(engine)
}

/// Replaces invalid sequences as the Encoding Standard does, and keeps a byte order mark.
fn decode_utf8<'js>(ctx: Ctx<'js>, bytes: Bytes<'js>) -> Result<Value<'js>> {
    with_bytes(&bytes, |bytes| match str::from_utf8(bytes) {
        // This check is several times faster than that of the lossy conversion.
        Ok(text) => text.into_js(&ctx),
        Err(_) => String::from_utf8_lossy(bytes).into_js(&ctx),
    })
}
