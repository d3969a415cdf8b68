//! The process that compiles one component. `process` starts it.
//!
//! It gets a [`Job`] as an argument and the component on standard input. It writes the code, or the reason for
//! rejecting the component, to standard output. Its exit code is an [`Exit`].
//!
//! A thread watches the process's resources, and ends it when it exceeds a limit or its parent is gone. `setrlimit`
//! cannot limit memory here: it counts address space, which the allocator reserves by the gigabyte, and macOS does not
//! enforce it.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_platform::env;
use rustix::process::{Resource, Rlimit};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::{CompileLimits, compile_here};
use crate::engine::{self, Threads};

/// The first argument of the child.
pub(super) const SUBCOMMAND: &str = "compile-component";

/// Interval between two checks of the limits. A thread can touch about 20 MiB of new memory in 10 ms. Without `/proc`,
/// each check starts a program.
const WATCH_INTERVAL: Duration = Duration::from_millis(if cfg!(target_os = "linux") { 10 } else { 100 });
/// Memory that a compilation leaves free on the machine and in its container. Kubernetes ends every process of a
/// container that runs out, whatever their `oom_score_adj`.
const MEMORY_RESERVE_BYTES: u64 = 64 * 1024 * 1024;
/// Gives the compiler a third of the weight of the host's threads. With less, a busy host could not load its packs.
const NICENESS: i32 = 5;

static IS_AVAILABLE: AtomicBool = AtomicBool::new(false);

/// The parameters of a compilation.
#[derive(Serialize, Deserialize)]
pub(super) struct Job {
    /// Process ID of the host.
    pub(super) parent: u32,
    /// Compatibility hash of the engine that will load the code.
    pub(super) engine: u64,
    pub(super) limits: CompileLimits,
}

/// The exit codes of the child. They avoid those of a usage error and of a panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(super) enum Exit {
    Compiled = 0,
    Rejected = 10,
    MemoryLimit,
    CpuLimit,
    /// The machine is running out of memory, although the compilation is within its limit.
    MemoryShortage,
    /// The child is another version of the program than its parent.
    WrongVersion,
    /// The parent is gone, or the child could not set itself up.
    Aborted,
}

/// Lets this program compile components in child processes of itself. Call it first in `main`.
///
/// Returns the exit code if this process is such a child, and has done its work.
pub fn compiler_entry_point() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_none_or(|first| first != SUBCOMMAND) {
        IS_AVAILABLE.store(true, Ordering::Relaxed);
        return None;
    }
    let exit = match arguments.next().and_then(|job| serde_json::from_str(job.to_str()?).ok()) {
        Some(job) => run(job, arguments.next().map(PathBuf::from)).unwrap_or_else(|error| {
            eprintln!("{error}");
            Exit::Aborted
        }),
        // The parent is this same program, so a job that cannot be parsed means that the binary has been replaced.
        None => Exit::WrongVersion,
    };
    Some(ExitCode::from(exit as u8))
}

/// Returns whether this program has called [`compiler_entry_point`].
pub(super) fn is_available() -> bool {
    IS_AVAILABLE.load(Ordering::Relaxed)
}

fn run(job: Job, cache_dir: Option<PathBuf>) -> io::Result<Exit> {
    lower_priority();
    let engine = engine::without_pool(Threads::One, None).map_err(io::Error::other)?;
    if engine::compatibility_hash(&engine) != job.engine {
        return Ok(Exit::WrongVersion);
    }
    let threads = if job.limits.threads > 1 { Threads::PerCore } else { Threads::One };
    std::thread::Builder::new().name("limits".to_owned()).spawn(move || std::process::exit(watch(&job) as i32))?;
    let mut component = Vec::new();
    io::stdin().read_to_end(&mut component)?;
    let (exit, output) = match compile_here(&component, cache_dir.as_deref(), threads) {
        Ok(code) => (Exit::Compiled, code.0),
        Err(error) => (Exit::Rejected, error.0.into_bytes()),
    };
    io::stdout().write_all(&output)?;
    io::stdout().flush()?;
    Ok(exit)
}

/// Makes this process yield to the host, for CPU time and when the kernel runs out of memory. A system may lack or
/// forbid each of these settings, and the limits hold without them.
fn lower_priority() {
    let _ = rustix::process::nice(NICENESS);
    let _ = rustix::process::setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // The process would otherwise be listed as `exe`.
    let _ = std::fs::write("/proc/self/comm", "forebay-compile");
}

/// Returns when the process must end.
fn watch(job: &Job) -> Exit {
    loop {
        let memory_bytes = memory_bytes().unwrap_or(0);
        if memory_bytes > job.limits.memory_bytes {
            return Exit::MemoryLimit;
        }
        // A process that is itself smaller than the reserve goes on, since ending it would free little.
        if memory_bytes > MEMORY_RESERVE_BYTES && env::memory().is_some_and(|memory| memory.free < MEMORY_RESERVE_BYTES)
        {
            return Exit::MemoryShortage;
        }
        if Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).is_ok_and(|used| used > job.limits.cpu_time) {
            return Exit::CpuLimit;
        }
        if std::os::unix::process::parent_id() != job.parent {
            return Exit::Aborted;
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

/// Returns the resident memory of this process. On Linux, that includes what has been swapped out.
fn memory_bytes() -> Option<u64> {
    let kib: u64 = if cfg!(target_os = "linux") {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let fields = status.lines().filter_map(|line| line.strip_prefix("VmRSS:").or(line.strip_prefix("VmSwap:")));
        fields.filter_map(|field| field.split_whitespace().next()?.parse::<u64>().ok()).sum()
    } else {
        let output = Command::new("/bin/ps").args(["-o", "rss=", "-p", &std::process::id().to_string()]).output();
        String::from_utf8(output.ok()?.stdout).ok()?.trim().parse().ok()?
    };
    Some(kib * 1024)
}
