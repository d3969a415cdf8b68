//! The single access point for time, randomness, task spawning and OS resource usage.
//!
//! Decision logic takes `now` as a parameter, and the surrounding loops read it from a [`Clock`]. Tests use
//! `ManualClock` and `SeededEntropy` to drive services deterministically.

#![allow(clippy::disallowed_methods, reason = "this module wraps the disallowed methods")]

mod resources;
mod restart;
#[cfg(any(test, feature = "test-util"))]
mod testing;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use forebay_core::model::time::Timestamp;
use rand::TryRng;
use rand::rngs::SysRng;
pub use resources::{descriptors, disk, memory};
pub use restart::PANICS_MAX;
pub use restart::{RESTART_DELAY, TaskDisabled, restart_on_panic};
#[cfg(any(test, feature = "test-util"))]
pub use testing::{ManualClock, SeededEntropy};
use tokio::task::JoinHandle;

/// An injectable clock and source of randomness.
#[derive(Clone)]
pub struct Env {
    /// Source of time.
    pub clock: Arc<dyn Clock>,
    /// Source of random bytes.
    pub entropy: Arc<dyn Entropy>,
}

impl Env {
    /// Returns an environment backed by the system clock and RNG.
    pub fn system() -> Self {
        Self { clock: Arc::new(SystemClock::new()), entropy: Arc::new(SystemEntropy) }
    }

    /// Returns the current wall-clock time.
    pub fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the random bytes for a new identifier.
    pub fn id_entropy(&self) -> [u8; 10] {
        let mut bytes = [0; 10];
        self.entropy.fill(&mut bytes);
        bytes
    }
}

/// A source of time.
pub trait Clock: Send + Sync {
    /// Returns the wall-clock time, which may jump in either direction.
    fn now(&self) -> Timestamp;

    /// Returns the monotonic time since an arbitrary origin.
    ///
    /// Includes time spent suspended, because leases keep expiring during a suspend.
    fn monotonic(&self) -> Duration;
}

/// A source of randomness.
pub trait Entropy: Send + Sync {
    /// Fills `bytes` with random data.
    fn fill(&self, bytes: &mut [u8]);
}

/// The operating system's clock.
pub struct SystemClock {
    origin: Duration,
}

impl SystemClock {
    /// Creates a clock whose monotonic time starts at zero.
    pub fn new() -> Self {
        Self { origin: since_boot() }
    }
}

/// Returns the time since boot. Unlike [`std::time::Instant`], this includes time spent suspended.
fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    // On macOS, this is the clock that keeps running during sleep.
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic;
    let time = rustix::time::clock_gettime(clock);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Timestamp::from_millis(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
    }

    fn monotonic(&self) -> Duration {
        since_boot().saturating_sub(self.origin)
    }
}

/// The operating system's random number generator.
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        SysRng.try_fill_bytes(bytes).expect("failed to read from the system RNG");
    }
}

/// Spawns a task on the current runtime. A panic is logged with `name` and also returned through the handle.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_on(&tokio::runtime::Handle::current(), name, future)
}

/// Like [`spawn`], but on the given runtime.
pub fn spawn_on<F>(runtime: &tokio::runtime::Handle, name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Unboxed, a future of many kilobytes would be stored twice in its wrapper, and copied at each layer of the spawn.
    runtime.spawn(log_panics(name, Box::pin(future)))
}

/// Runs `future` on a dedicated thread and runtime, so that latency-sensitive work does not queue behind other tasks.
///
/// The thread exits when the future completes. A panic is logged with `name`.
pub fn spawn_thread<F>(name: &'static str, future: F) -> std::io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(move || runtime.block_on(log_panics(name, future)))?;
    Ok(())
}

async fn log_panics<F: Future>(name: &'static str, future: F) -> F::Output {
    struct PanicGuard(&'static str);
    impl Drop for PanicGuard {
        fn drop(&mut self) {
            if std::thread::panicking() {
                tracing::error!(task = self.0, "task panicked");
            }
        }
    }
    let _guard = PanicGuard(name);
    future.await
}

/// Returns the number of cores that the process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Sleeps for `duration` in real time, regardless of any [`Clock`].
pub async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Returns the current real-time instant.
pub fn instant() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

/// Returns the real-time instant `after` from now, for use with `tokio::time::timeout_at`.
pub fn deadline(after: Duration) -> tokio::time::Instant {
    tokio::time::Instant::now() + after
}

/// Returns the instant at which `numerator / denominator` of the time until `deadline` has elapsed.
pub fn partial_deadline(deadline: tokio::time::Instant, numerator: u32, denominator: u32) -> tokio::time::Instant {
    let now = tokio::time::Instant::now();
    now + deadline.saturating_duration_since(now) * numerator / denominator.max(1)
}

/// Returns `true` if `deadline` has been reached in real time.
pub fn has_passed(deadline: tokio::time::Instant) -> bool {
    tokio::time::Instant::now() >= deadline
}
