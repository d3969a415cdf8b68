//! QuickJS as a guest of the `connector` world.
//!
//! `forebay pack build` evaluates a pack's bundle in this module (see `snapshot`), and saves the module's memory. The
//! bundle finds the host's interfaces in the global `forebayEngine`, and assigns its exports to `forebayEngine.flow`.
//! Everything else, including the web's APIs, is JavaScript that is bundled with the pack.
//!
//! `make binaries` builds this crate into `sdk/runtime/engine.wasm`.

mod arena;
mod fields;
mod imports;
mod jobs;
mod json;
mod keys;
mod memory;
mod progress;
mod promises;
mod snapshot;
mod values;

mod bindings {
    wit_bindgen::generate!({ path: "../../wit", world: "connector" });
}

use std::cell::LazyCell;

use rquickjs::function::IntoArgs;
use rquickjs::{CatchResultExt, CaughtError, Context, Ctx, FromJs, Function, Object, Runtime};

use self::bindings::exports::forebay::connector::flow::Guest;
use self::bindings::forebay::connector::diagnostics;
use self::bindings::forebay::connector::types::{Event, Failure, HttpRequest, HttpResponse, Output, Read, Reading};
use self::values::{Lower, Wit};

// Cargo alone would compile QuickJS without the patches in `quickjs/`, and so produce a different engine.
const _: &str = env!("QUICKJS_IS_PATCHED", "build the engine with `make binaries`, which patches QuickJS");

/// Name of the global through which JavaScript and the engine reach each other.
const GLOBAL: &str = "forebayEngine";

/// The stack that JavaScript may use before a call throws a `RangeError`.
///
/// `.cargo/config.toml` reserves a little more, for the functions that do not check. The stack is at the start of the
/// memory, so an overflow would trap and corrupt nothing.
const STACK_BYTES: usize = 176 * 1024;

thread_local! {
    static CONTEXT: LazyCell<Context> = const { LazyCell::new(|| start().expect("an empty engine fits in memory")) };
}

fn start() -> rquickjs::Result<Context> {
    let runtime = Runtime::new()?;
    runtime.set_max_stack_size(STACK_BYTES);
    runtime.set_host_promise_rejection_tracker(Some(Box::new(|ctx, promise, reason, is_handled| {
        // The callback fails only if the stack is exhausted, and nothing here could handle that.
        let callback = member::<Function>(&ctx, "onRejection");
        _ = callback.and_then(|callback| callback.call::<_, ()>((promise, reason, is_handled))).catch(&ctx);
    })));
    let context = Context::full(&runtime)?;
    context.with(|ctx| ctx.globals().prop(GLOBAL, imports::create(&ctx)?))?;
    Ok(context)
}

/// Returns a member of `forebayEngine`.
fn member<'js, T: FromJs<'js>>(ctx: &Ctx<'js>, name: &str) -> rquickjs::Result<T> {
    ctx.globals().get::<_, Object>(GLOBAL)?.get(name)
}

/// Calls a function of `forebayEngine.flow`. If that throws, or returns a value of the wrong type, the guest traps.
fn export<T: Lower>(name: &str, arguments: impl for<'js> IntoArgs<'js>) -> Result<T, Failure> {
    CONTEXT.with(|context| {
        context.with(|ctx| {
            let call = || member::<Object>(&ctx, "flow")?.get::<_, Function>(name)?.call(arguments);
            let message = match call().catch(&ctx) {
                Ok(Wit(result)) => return result,
                // The runtime describes the errors of the author's code, and throws that text.
                Err(CaughtError::Value(text)) => String::lower(text).unwrap_or_default(),
                Err(error) => error.to_string(),
            };
            diagnostics::threw(message.trim_end());
            std::process::abort()
        })
    })
}

struct Flow;

impl Guest for Flow {
    fn prepare(event: Event, state: Option<Vec<u8>>) -> Result<Vec<Read>, Failure> {
        export("prepare", (Wit(event), Wit(state)))
    }

    fn encode_read(reader: String, keys: Vec<String>) -> Result<HttpRequest, Failure> {
        export("encodeRead", (Wit(reader), Wit(keys)))
    }

    fn decode_read(
        reader: String,
        keys: Vec<String>,
        response: HttpResponse,
    ) -> Result<Vec<(String, Vec<u8>)>, Failure> {
        export("decodeRead", (Wit(reader), Wit(keys), Wit(response)))
    }

    fn run(event: Event, state: Option<Vec<u8>>, readings: Vec<Reading>) -> Result<Output, Failure> {
        export("run", (Wit(event), Wit(state), Wit(readings)))
    }
}

bindings::export!(Flow with_types_in bindings);

/// The engine's own clock, which only seeds its hash tables. The runtime replaces `Date` and `Math.random`.
#[unsafe(no_mangle)]
extern "C" fn __rquickjs_host_now_us() -> f64 {
    0.0
}
