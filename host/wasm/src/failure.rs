//! Converts wasmtime errors into a [`Failure`] that a pack author can act on.
//!
//! A bare `unreachable` trap is never reported without further explanation.

use std::time::Duration;

use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::pack::GuestLimits;
use wasmtime::{PoolConcurrencyLimitError, Trap, WasmBacktrace};

use super::contract::Stop;
use super::deadline::Deadline;
use super::imports::CallState;
use super::limits::GrowthDenial;

/// Maximum number of backtrace frames in a failure message.
const FRAMES_SHOWN_MAX: usize = 6;
/// Longer function names are truncated.
const FRAME_BYTES_MAX: usize = 120;
/// The highest `limits.memory_mib` that a manifest may have.
const MEMORY_MIB_MAX: usize = 1_024;

/// Classifies the error that ended a call.
pub(super) fn classify(error: &wasmtime::Error, state: &CallState) -> Failure {
    let limits = &state.manifest.limits;
    // A host function has ended the call, and has already said why.
    if let Some(Stop(failure)) = error.downcast_ref() {
        return failure.clone();
    }
    let locate = |message: &dyn Fn(&str) -> String| with_location(error, state, message);
    match error.downcast_ref::<Trap>() {
        Some(Trap::Interrupt) => {
            let limit = state.deadline.as_ref().map_or(limits.deadline, Deadline::limit);
            Failure::new(FailureClass::Deadline, locate(&|stack| deadline(limit, limits, stack).message))
        }
        Some(Trap::OutOfFuel) => Failure::new(FailureClass::OutOfFuel, locate(&|stack| out_of_fuel(limits, stack))),
        Some(Trap::HostcallFuelExhausted) => {
            // Without a backtrace, the value is a result, and no line is executing.
            let frames = if error.is::<WasmBacktrace>() { callers(error, state) } else { String::new() };
            Failure::new(FailureClass::BadOutput, describe_oversized(limits) + &frames)
        }
        // A guest that was denied memory usually traps soon afterwards, so the denial is reported as the cause.
        // `crash` is the panic or exception that the guest's SDK has reported just before the trap.
        Some(trap) => match (state.memory.last_denial(), &state.crash) {
            (Some(denial), Some(crash)) => {
                Failure::new(FailureClass::Memory, format!("{}: {}", describe_denial(denial, limits), crash.message))
            }
            (Some(denial), None) => {
                // The top of the backtrace is always the allocator.
                Failure::new(FailureClass::Memory, describe_denial(denial, limits) + &callers(error, state))
            }
            // A location in a library does not tell the author which of their own code has led there.
            (None, Some(crash)) if is_in_library(crash) => {
                Failure::new(crash.class, format!("{}{}", crash.message, format_callers(error)))
            }
            (None, Some(crash)) => crash.clone(),
            (None, None) => {
                Failure::new(FailureClass::Trap, format!("{}{}", describe_trap(*trap), format_backtrace(error)))
            }
        },
        None if error.is::<PoolConcurrencyLimitError>() => {
            Failure::new(FailureClass::Host, format!("guest instance pool exhausted: {error}"))
        }
        // What remains is wasmtime failing to copy a value out of the guest.
        None => Failure::new(FailureClass::BadOutput, describe_unreadable(error, limits)),
    }
}

/// Describes a failure to copy a value out of the guest.
fn describe_unreadable(error: &wasmtime::Error, limits: &GuestLimits) -> String {
    // If the value is an argument of a host function, the outer error is the guest's whole backtrace.
    let cause = error.root_cause();
    format!("failed to read a value from the guest: {cause}; `limits.output_kib` is {}", limits.output_bytes / 1024)
}

fn describe_oversized(limits: &GuestLimits) -> String {
    format!(
        "the size of a step, a result or another value exceeds {} bytes: make it smaller, or raise `limits.output_kib`",
        limits.output_bytes
    )
}

/// Builds a message that says where the guest was. `message` takes the backtrace to include in its text.
///
/// If an interpreter has reported source lines, they follow the text instead, because the backtrace would show only the
/// interpreter's own functions.
fn with_location(error: &wasmtime::Error, state: &CallState, message: &dyn Fn(&str) -> String) -> String {
    if state.frames.is_empty() {
        return message(&format_backtrace(error));
    }
    message("") + state.frames.as_str()
}

/// Lists the author's code that has led to a trap: the lines that an interpreter has reported, or else the functions.
fn callers(error: &wasmtime::Error, state: &CallState) -> String {
    if state.frames.is_empty() { format_callers(error) } else { state.frames.clone() }
}

/// Classifies the error of an instantiation. Unless the guest has caused it, the host lacks a resource.
pub(super) fn classify_instantiation(error: &wasmtime::Error, state: &CallState) -> Failure {
    if error.is::<Trap>() || error.is::<Stop>() || error.is::<PoolConcurrencyLimitError>() {
        return classify(error, state);
    }
    match state.memory.last_denial() {
        Some(denial) => Failure::new(FailureClass::Memory, describe_denial(denial, &state.manifest.limits)),
        None => Failure::new(FailureClass::Host, format!("failed to instantiate the guest: {error:#}")),
    }
}

fn out_of_fuel(limits: &GuestLimits, stack: &str) -> String {
    let suggestion = limits.fuel.saturating_mul(4);
    format!("out of fuel after {} units{stack}: reduce the work, or try `limits.fuel = {suggestion}`", limits.fuel)
}

/// Returns the failure of a guest that has exceeded `limit`. `stack` is its backtrace, or empty if it was not running.
pub(super) fn deadline(limit: Duration, declared: &GuestLimits, stack: &str) -> Failure {
    let millis = limit.as_millis();
    let remedy = if limit < declared.deadline {
        "raise the host's `flow.deadline_ms`, which is below the pack's `limits.deadline_ms`".to_owned()
    } else {
        format!("try `limits.deadline_ms = {}`, which the host's `flow.deadline_ms` must allow", 3 * millis)
    };
    Failure::new(
        FailureClass::Deadline,
        format!("flow timed out after {millis} ms{stack}: reduce the work, or {remedy}"),
    )
}

/// Describes a denied memory or table growth.
pub(super) fn describe_denial(denial: GrowthDenial, limits: &GuestLimits) -> String {
    match denial {
        GrowthDenial::Memory { requested } => {
            let allowed = limits.memory_bytes >> 20;
            let suggestion = requested.div_ceil(1 << 20).next_power_of_two().min(MEMORY_MIB_MAX);
            // The default of `memory.guest_max_mib` is the same as that of a pack.
            let is_above_default = (suggestion as u64) << 20 > GuestLimits::DEFAULT.memory_bytes;
            let condition = if is_above_default { ", which the host's `memory.guest_max_mib` must allow" } else { "" };
            format!("needs more than {allowed} MiB of memory (try `limits.memory_mib = {suggestion}`{condition})")
        }
        GrowthDenial::Table { requested } => {
            format!("requested a table of {requested} entries, which exceeds the host's limit")
        }
    }
}

fn describe_trap(trap: Trap) -> String {
    match trap {
        Trap::UnreachableCodeReached => {
            "aborted without a message (a panic that the SDK does not report, or an abort)".to_owned()
        }
        Trap::StackOverflow => "stack overflow (possibly infinite recursion)".to_owned(),
        Trap::MemoryOutOfBounds => "out-of-bounds memory access (possibly a stack overflow)".to_owned(),
        // `Trap` is non-exhaustive.
        other => format!("trapped: {other}"),
    }
}

/// Formats the guest's backtrace as ` in a, called from b, ..`. Returns an empty string if there is none.
fn format_backtrace(error: &wasmtime::Error) -> String {
    let Some(backtrace) = error.downcast_ref::<WasmBacktrace>() else { return String::new() };
    let names = backtrace.frames().iter().filter_map(|frame| frame.func_name().map(demangle));
    let names = Vec::from_iter(names.take(FRAMES_SHOWN_MAX + 1));
    let mut stack = String::new();
    for (index, name) in names.iter().take(FRAMES_SHOWN_MAX).enumerate() {
        stack.push_str(if index == 0 { " in " } else { ", called from " });
        stack.push_str(name);
    }
    if names.len() > FRAMES_SHOWN_MAX {
        stack.push_str(", ..");
    }
    stack
}

/// Returns `true` for a panic whose location is missing, or is in a versioned crate or the standard library.
///
/// The first directory of the path tells: it is empty for an absolute path, `library` for the standard library, and has
/// a dot if it includes a crate's version.
fn is_in_library(crash: &Failure) -> bool {
    let location = crash.message.strip_prefix("panicked at ").and_then(|location| location.split_once('/'));
    crash.class == FailureClass::Panic
        && location.is_none_or(|(root, _)| root.is_empty() || root == "library" || root.contains('.'))
}

/// Lists the functions that have led to a trap, without those of the standard library, the SDK and the JavaScript engine.
fn format_callers(error: &wasmtime::Error) -> String {
    const HIDDEN: [&str; 8] =
        ["std::", "core::", "alloc::", "dlmalloc::", "__rustc::", "forebay_sdk::", "forebay_engine::", "rquickjs"];
    let frames = error.downcast_ref::<WasmBacktrace>().map_or(&[][..], WasmBacktrace::frames);
    let names = frames.iter().filter_map(|frame| frame.func_name().map(demangle));
    let shown = names.filter(|name| {
        name.contains("::") && !HIDDEN.iter().any(|hidden| name.trim_start_matches('<').starts_with(hidden))
    });
    shown.take(FRAMES_SHOWN_MAX).map(|name| format!("\n  at {name}")).collect()
}

/// Demangles and truncates a symbol. The `{:#}` format omits the trailing hash.
fn demangle(name: &str) -> String {
    let mut name = format!("{:#}", rustc_demangle::demangle(name));
    name.truncate(name.floor_char_boundary(FRAME_BYTES_MAX));
    name
}
