//! Connects the standard library and `log` to the host, at the start of each call.
//!
//! `export.rs` wraps each of the component's exports in [`enter`]. A pack is a Wasm component without files, sockets or
//! threads, so this file also adds advice to the errors of libraries that expect those.
#![allow(unexpected_cfgs, reason = "`forebay pack build` sets `forebay_system_libc`")]

use std::cell::Cell;
use std::io::Write;

use crate::Timestamp;
use crate::bindings::forebay::connector::diagnostics;
#[cfg(target_os = "wasi")]
use crate::bindings::forebay::connector::types as wire;

const NO_FILES: &str = "a pack has no files: use `include_bytes!`, a setting or `ctx.records()`";
const HAS_LOGGER: &str = "`log` and `tracing` already write to the run's log: do not install a logger";

/// How libraries report what a pack cannot do, and what to use instead. The first match applies.
const ADVICE: [(&str, &str); 10] = [
    ("failed to spawn thread", "a pack has no threads: use `forebay_sdk::spawn` or `join`"),
    ("Tokio 1.x runtime", "a pack has no tokio runtime: use `forebay_sdk::spawn`, `ctx.sleep` and `ctx.timeout`"),
    ("(os error 44)", NO_FILES),
    ("no filesystem on wasm", NO_FILES),
    ("Capabilities insufficient", NO_FILES),
    ("pre-opened file descriptor", NO_FILES),
    (
        "not supported on this platform",
        "a pack has no sockets, threads or processes: use `ctx.destination`, `ctx.client` or `forebay_sdk::spawn`",
    ),
    ("environment variable not found", "a pack has no environment: use `config::get`"),
    ("SetLoggerError", HAS_LOGGER),
    ("attempted to set a logger", HAS_LOGGER),
];

/// Appends what to do instead, if `message` is about something that a pack cannot do.
pub(crate) fn with_advice(message: String) -> String {
    match ADVICE.iter().find(|(symptom, _)| message.contains(symptom)) {
        Some((_, advice)) => format!("{message}; {advice}"),
        None => message,
    }
}

/// Runs one of the component's exports.
pub(crate) fn enter<T>(export: impl FnOnce() -> T) -> T {
    // The trap that follows a panic carries no message.
    std::panic::set_hook(Box::new(|panic| {
        diagnostics::panicked(&with_advice(panic.to_string()));
        _ = std::io::stdout().flush();
    }));
    // Below this level, clients log their payloads.
    log::set_max_level(log::LevelFilter::Info);
    _ = log::set_logger(&Logger);
    #[cfg(target_os = "wasi")]
    seed_hash_maps();
    let result = export();
    // The standard library keeps a line back until it is complete.
    _ = std::io::stdout().flush();
    result
}

/// Makes the standard library take its one seed for all maps now, without drawing from the run's random values.
///
/// The host gives a run the same sequence of random values each time that it executes the flow. If the seed came from
/// that sequence, adding a `HashMap` to a flow would shift it, and change the IDs and keys of the runs that are
/// waiting. A batch read has no such sequence, and so could not use a `HashMap` at all.
///
/// A fixed seed lets an attacker choose keys that collide, but the limit on fuel (computation) bounds the cost.
#[cfg(target_os = "wasi")]
fn seed_hash_maps() {
    #[link(wasm_import_module = "wasi_snapshot_preview1")]
    unsafe extern "C" {
        safe fn forebay_fix_random(is_fixed: bool);
    }
    // The WASI adapter that `forebay pack build` links in defines this. While it is set, random bytes are zeros.
    forebay_fix_random(true);
    _ = std::hash::RandomState::new();
    forebay_fix_random(false);
}

/// Gives the monotonic clock an origin of the run's own, because crates such as `fastrand` seed themselves from it.
///
/// Otherwise two runs of the same millisecond would get the same values. The origin derives from the event, so that
/// it is the same in a replay and draws none of the run's random values.
#[cfg(target_os = "wasi")]
pub(crate) fn offset_monotonic_clock(event: &wire::Event) {
    const FNV_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x100_0000_01b3;

    #[link(wasm_import_module = "wasi_snapshot_preview1")]
    unsafe extern "C" {
        safe fn forebay_offset_monotonic_clock(nanos: u64);
    }
    // The timers that a run sets have its event.
    let timer = if let wire::Trigger::Timer(name) = &event.trigger { name.as_str() } else { "" };
    // The standard library's hashes may change with its version.
    let bytes = event.id.bytes().chain(timer.bytes());
    let hash = bytes.fold(FNV_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME));
    // The pack's WASI adapter defines this function. The offset leaves room for the time in 63 bits.
    forebay_offset_monotonic_clock(hash % (1 << 61));
}

thread_local! {
    /// The time to which `step/linger.rs` has moved the flow's clocks, to see whether a task that is still sleeping
    /// after the flow has returned would do anything. No clock shows an earlier time.
    pub(crate) static SKIPPED_TO: Cell<Timestamp> = const { Cell::new(Timestamp::from_millis(i64::MIN)) };
}

/// Moves the clocks of the SDK and of the standard library ahead of the host's.
pub(crate) fn skip_to(time: Timestamp) {
    SKIPPED_TO.set(time);
    #[cfg(target_os = "wasi")]
    {
        #[link(wasm_import_module = "wasi_snapshot_preview1")]
        unsafe extern "C" {
            safe fn forebay_skip_to(millis: i64);
        }
        // The standard library reads its clocks from the pack's WASI adapter, which defines this function.
        forebay_skip_to(time.as_millis());
    }
}

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &log::Record<'_>) {
        crate::log::write(record.level(), &record.args().to_string());
    }

    fn flush(&self) {}
}

/// What the standard library links to for threads, and Debian's `wasi-libc` lacks. No thread can be created.
#[cfg(forebay_system_libc)]
mod threads {
    const ENOTSUP: i32 = 58;

    macro_rules! stubs {
        ($($name:ident($($parameter:ty),*) -> $result:expr;)*) => {
            $(#[unsafe(no_mangle)]
            extern "C" fn $name($(_: $parameter),*) -> i32 {
                $result
            })*
        };
    }

    stubs! {
        pthread_attr_init(usize) -> 0;
        pthread_attr_setstacksize(usize, usize) -> 0;
        pthread_attr_destroy(usize) -> 0;
        pthread_create(usize, usize, usize, usize) -> ENOTSUP;
        pthread_detach(usize) -> ENOTSUP;
        pthread_join(usize, usize) -> ENOTSUP;
    }
}
