//! Starts the process that compiles a component (see `child`), and interprets how it ends.
//!
//! A component is rejected only for what it has caused itself. If something else ends the process, the load may be
//! repeated.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::Duration;

use forebay_platform::env;
use rustix::process::Signal;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::child::{Exit, Job, SUBCOMMAND};
use super::{CODE_BYTES_MAX, Code};
use crate::{GenerationError, LoadError};

/// Number of times that a process is started if signals from outside keep ending it.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A process that has been stopped or starved is given up after this multiple of its CPU time, plus the slack.
const WALL_TIME_FACTOR: u32 = 5;
const WALL_TIME_SLACK: Duration = Duration::from_secs(60);
/// Maximum length of an error message, which may quote the component.
const MESSAGE_BYTES_MAX: usize = 4_096;
/// The only variables that the child inherits. It needs them if the binary is linked dynamically.
const INHERITED_VARIABLES: [&str; 2] = ["LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH"];
const PANIC_EXIT_CODE: i32 = 101;
/// The signals that a process causes itself, by a stack overflow for example.
const CRASH_SIGNALS: [Signal; 6] = [Signal::ABORT, Signal::BUS, Signal::FPE, Signal::ILL, Signal::SEGV, Signal::TRAP];

/// Compiles `component` in a child process, which is killed if the future is dropped.
pub(super) async fn compile(job: &Job, component: &[u8], cache_dir: Option<&Path>) -> Result<Code, GenerationError> {
    let timeout = job.limits.cpu_time * WALL_TIME_FACTOR + WALL_TIME_SLACK;
    let mut attempt = 1;
    loop {
        let output = tokio::time::timeout(timeout, run(job, component, cache_dir))
            .await
            .map_err(|_| interrupted(format!("it got too little CPU time to finish in {} s", timeout.as_secs())))?
            .map_err(|error| interrupted(format!("failed to run the compiler process: {error}")))?;
        if !was_killed(output.status) || attempt == ATTEMPTS_MAX {
            return interpret(job, output);
        }
        tracing::warn!(status = %output.status, attempt, "the compiler process was killed; starting it again");
        env::sleep(RETRY_DELAY).await;
        attempt += 1;
    }
}

async fn run(job: &Job, component: &[u8], cache_dir: Option<&Path>) -> io::Result<Output> {
    let inherited = INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    // Without a `pre_exec` hook this uses `posix_spawn`, which does not copy the page tables of the instance pool.
    let mut child = Command::new(own_program()?)
        .arg0("forebay")
        .arg(SUBCOMMAND)
        .arg(serde_json::to_string(job)?)
        .args(cache_dir)
        .env_clear()
        .envs(inherited)
        // The size of Wasmtime's thread pool.
        .env("RAYON_NUM_THREADS", job.limits.threads.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let stdout = read(child.stdout.take().expect("stdout is piped"), CODE_BYTES_MAX);
    let stderr = read(child.stderr.take().expect("stderr is piped"), MESSAGE_BYTES_MAX);
    // The write fails only if the child has ended, and then its status says why.
    let (_, stdout, stderr) = tokio::join!(async move { stdin.write_all(component).await }, stdout, stderr);
    Ok(Output { stdout: stdout?, stderr: stderr?, status: child.wait().await? })
}

/// Reads a pipe to its end, and returns at most its first `bytes_max` bytes.
async fn read(mut pipe: impl AsyncRead + Unpin, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    (&mut pipe).take(bytes_max as u64).read_to_end(&mut bytes).await?;
    tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok(bytes)
}

/// Returns the path of the running program. On Linux it stays valid after an upgrade has replaced the file.
fn own_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

/// Returns whether a signal from outside has ended the process.
fn was_killed(status: ExitStatus) -> bool {
    status.signal().is_some_and(|signal| CRASH_SIGNALS.iter().all(|crash| crash.as_raw() != signal))
}

/// Returns the compiled code, or decides from how the process ended whether the component is to blame.
fn interpret(job: &Job, Output { status, stdout, stderr }: Output) -> Result<Code, GenerationError> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(MESSAGE_BYTES_MAX)]).trim().to_owned();
    let memory_exceeded = || exceeded(format!("{} MiB of memory", job.limits.memory_bytes >> 20), "memory_mib");
    let stderr = text(&stderr);
    Err(match status.code().and_then(|code| Exit::from_repr(u8::try_from(code).ok()?)) {
        Some(Exit::Compiled) => return Ok(Code(stdout)),
        Some(Exit::Rejected) => LoadError(text(&stdout)).into(),
        Some(Exit::MemoryLimit) => memory_exceeded(),
        Some(Exit::CpuLimit) => exceeded(format!("{} s of CPU time", job.limits.cpu_time.as_secs()), "cpu_seconds"),
        Some(Exit::MemoryShortage) => interrupted("the host's machine or container ran short of memory"),
        Some(Exit::WrongVersion) => {
            interrupted("the `forebay` binary has been replaced, so the host must be restarted")
        }
        // Rust aborts with this message if an allocation fails, which can happen before the child checks its limit.
        None if stderr.starts_with("memory allocation of") => memory_exceeded(),
        None if status.code() == Some(PANIC_EXIT_CODE) || (status.signal().is_some() && !was_killed(status)) => {
            LoadError(format!(
                "the component crashed the compiler ({status}): simplify or rebuild it, and report this if a common \
                 toolchain has built it. {stderr}"
            ))
            .into()
        }
        Some(Exit::Aborted) | None => interrupted(format!("the compiler process ended ({status}) {stderr}").trim_end()),
    })
}

/// Returns the error for a compilation that has exceeded `limit`, which the host's `compiler.{key}` sets.
fn exceeded(limit: String, key: &str) -> GenerationError {
    GenerationError::from(LoadError(format!(
        "compiling the component needs more than {limit}: make it smaller, above all its largest functions, or \
         raise the host's `compiler.{key}`"
    )))
}

fn interrupted(reason: impl Into<String>) -> GenerationError {
    GenerationError::Interrupted(reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CompileLimits;

    #[test]
    fn component_is_blamed_only_for_what_it_causes() {
        let job = Job { parent: 1, engine: 0, limits: CompileLimits::DEFAULT };
        let exit = |code: i32| ExitStatus::from_raw(code << 8);
        let signal = |signal: Signal| ExitStatus::from_raw(signal.as_raw());
        for (status, stderr, is_rejected, expected) in [
            (exit(Exit::MemoryLimit as i32), "", true, "more than 768 MiB of memory"),
            (exit(Exit::CpuLimit as i32), "", true, "`compiler.cpu_seconds`"),
            (signal(Signal::ABORT), "memory allocation of 9 bytes failed", true, "`compiler.memory_mib`"),
            (signal(Signal::ABORT), "stack overflow", true, "crashed the compiler"),
            (exit(PANIC_EXIT_CODE), "panicked", true, "crashed the compiler"),
            (signal(Signal::KILL), "", false, "SIGKILL"),
            (signal(Signal::TERM), "", false, "SIGTERM"),
            (exit(Exit::MemoryShortage as i32), "", false, "short of memory"),
            (exit(Exit::WrongVersion as i32), "", false, "must be restarted"),
            (exit(127), "error while loading shared libraries", false, "shared libraries"),
        ] {
            let error = interpret(&job, Output { status, stdout: Vec::new(), stderr: stderr.into() }).err().unwrap();
            assert_eq!(matches!(error, GenerationError::Rejected(_)), is_rejected, "{error}");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
