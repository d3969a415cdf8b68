//! Tells the host where a long computation is, because nothing can ask a guest that has exceeded a limit.
//!
//! QuickJS polls after every 10,000 jumps and calls, which is deterministic. A short segment reports nothing.

use std::cell::Cell;
use std::ptr::NonNull;

use rquickjs::qjs::JSContext;
use rquickjs::{CatchResultExt, Context, Ctx, Function};

use crate::bindings::forebay::connector::diagnostics;
use crate::bindings::forebay::connector::steps::Step;
use crate::member;

/// The poll at which a segment first reports, after roughly ten million units of fuel.
const FIRST_POLL: u32 = 8;
/// Polls between later reports, which keeps their cost below one percent.
const POLL_INTERVAL: u32 = 128;
/// A request with a body of this size reports its line, because the host may refuse it.
const LARGE_BODY_BYTES: usize = 256 * 1024;

thread_local! {
    /// The polls of the current segment.
    static POLLS: Cell<u32> = const { Cell::new(0) };
    /// The context, once the bundle has loaded.
    static LOADED: Cell<Option<NonNull<JSContext>>> = const { Cell::new(None) };
}

pub(crate) fn start_reporting(context: &Context) {
    LOADED.set(Some(context.as_raw()));
    context.runtime().set_interrupt_handler(Some(Box::new(|| {
        if POLLS.replace(POLLS.get().wrapping_add(1)) % POLL_INTERVAL == FIRST_POLL {
            report();
        }
        false
    })));
}

/// Passes the lines that are executing to the host.
pub(crate) fn report() {
    let Some(context) = LOADED.get() else { return };
    // SAFETY: the context lives as long as the instance, which has one thread.
    let ctx = unsafe { Ctx::from_raw(context) };
    let frames = member::<Function>(&ctx, "locate").and_then(|locate| locate.call::<_, String>(()));
    // That fails if the stack is exhausted, which the author's code will notice by itself.
    if let Ok(frames) = frames.catch(&ctx) {
        diagnostics::reached(&frames);
    }
}

/// Reports the lines that are starting `step`, if it has a large body.
pub(crate) fn report_if_large(step: &Step) -> &Step {
    if matches!(step, Step::Request(step) if step.request.body.len() >= LARGE_BODY_BYTES) {
        report();
    }
    step
}

pub(crate) fn begin_segment() {
    POLLS.set(0);
}
