//! The single access point for time, randomness, task spawning and OS resource usage.
//!
//! Decision logic takes `now` as a parameter, and the surrounding loops read it from a [`Clock`]. Tests use
//! `ManualClock` and `SeededEntropy` to drive services deterministically, and a [`Simulator`] does so for a whole host.
//!
//! A simulator is installed only in tests. It runs everything on one thread in a reproducible order, so every function
//! that would start a task or a thread hands the work to it instead.

#![allow(clippy::disallowed_methods, reason = "this module wraps the disallowed methods")]

mod guard;
mod resources;
mod restart;
pub(crate) mod simulator;
#[cfg(any(test, feature = "test-util"))]
mod testing;
#[cfg(any(test, feature = "test-util"))]
pub mod wakeups;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use forebay_core::clock::{ClockName, Reading, WallTime};
use forebay_core::model::time::Timestamp;
pub use guard::ClockGuard;
use rand::TryRng;
use rand::rngs::SysRng;
pub use resources::{descriptors, disk, memory, memory_limit, thread_cpu_time, thread_faulted_bytes};
pub use restart::{PANICS_MAX, RESTART_DELAY, TaskDisabled, restart_on_panic};
#[cfg(feature = "test-util")]
pub use simulator::simulate;
pub use simulator::{Simulator, Work, spend, threaded};
#[cfg(any(test, feature = "test-util"))]
pub use testing::{ManualClock, SeededEntropy};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::either::Either;

/// An injectable clock and source of randomness.
#[derive(Clone)]
pub struct Env {
    /// Source of time. Read its wall clock through [`Env::now`].
    pub clock: Arc<dyn Clock>,
    /// Source of random bytes.
    pub entropy: Arc<dyn Entropy>,
    /// Detects sudden jumps of this wall clock and of the database's, and hides them until they are accepted.
    pub guard: ClockGuard,
}

impl Env {
    /// Creates an environment that follows every jump of its clock.
    pub fn new(clock: Arc<dyn Clock>, entropy: Arc<dyn Entropy>) -> Self {
        Self { clock, entropy, guard: ClockGuard::default() }
    }

    /// Returns an environment backed by the system clock and RNG.
    pub fn system() -> Self {
        let real = || Self::new(Arc::new(SystemClock { origin: since_boot() }), Arc::new(SystemEntropy));
        simulator::installed().map_or_else(real, Simulator::env)
    }

    /// Returns the trusted wall-clock time, which ignores a jump of the clock until the jump is accepted.
    ///
    /// A sudden jump may be an error, which would make leases expire and scheduled work start early. The trusted time
    /// therefore continues from before the jump, until that has lasted for a while, a second clock agrees, or an
    /// operator accepts it.
    pub fn now(&self) -> Timestamp {
        self.time().trusted
    }

    /// Returns the trusted time together with the one that the clock shows.
    pub fn time(&self) -> WallTime {
        // A jump shows as a change of the offset between the two clocks. Reading the monotonic one on both sides keeps
        // a pause of this thread from looking like one.
        let before = self.clock.monotonic();
        let shown = self.clock.now();
        self.guard.observe(ClockName::Host, Reading { shown, before, after: self.clock.monotonic() })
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

/// The operating system's clock, whose monotonic time starts at `origin`.
struct SystemClock {
    origin: Duration,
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
    spawn_on(&Handle::current(), name, future)
}

/// Like [`spawn`], but on the given runtime.
pub fn spawn_on<F>(runtime: &Handle, name: &'static str, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    // Unboxed, a future of many kilobytes would be stored twice in its wrapper, and copied at each layer of the spawn.
    let future = Box::pin(future);
    match simulator::installed() {
        None => runtime.spawn(log_panics(name, future)),
        Some(simulator) => simulator::spawn(simulator, name, future),
    }
}

/// Runs `work` on the blocking thread pool. A panic is returned through the handle.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match simulator::installed() {
        None => tokio::task::spawn_blocking(work),
        Some(simulator) => simulator::spawn(simulator, "blocking", Box::pin(async { work() })),
    }
}

/// Like [`spawn_blocking`], for a future that computes for long between its waits.
pub fn spawn_blocking_future<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    match simulator::installed() {
        None => tokio::task::spawn_blocking(|| Handle::current().block_on(future)),
        Some(simulator) => simulator::spawn(simulator, "blocking", Box::pin(future)),
    }
}

/// What wakes the future of a [dedicated thread](spawn_thread).
pub enum Driver {
    /// A runtime of its own, so that latency-sensitive work does not queue behind other tasks.
    Own,
    /// A runtime of its own that has only timers. It cannot use sockets, but takes no file descriptors.
    OwnTimers,
    /// The current runtime, which also runs the tasks that the future spawns.
    Shared,
}

/// Polls `future` on a dedicated thread, which it may block, and which exits when it completes.
///
/// A panic is logged with `name`.
///
/// # Errors
///
/// Fails if the thread or its runtime cannot be created. `future` is then dropped without being polled.
pub fn spawn_thread<F>(name: &str, driver: Driver, future: F) -> std::io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    if let Some(simulator) = simulator::installed() {
        simulator::spawn(simulator, name, Box::pin(future));
        return Ok(());
    }
    // The thread starts before its runtime is built. Otherwise a failure to start it would drop the runtime here, and
    // dropping a runtime in async code panics.
    let (sender, receiver) = std::sync::mpsc::channel::<Box<dyn FnOnce() + Send>>();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || receiver.into_iter().for_each(|main| main()))?;
    let future = log_panics(name.to_owned(), future);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = match driver {
        Driver::Own => Either::Left(builder.enable_all().build()?),
        Driver::OwnTimers => Either::Left(builder.enable_time().build()?),
        Driver::Shared => Either::Right(Handle::current()),
    };
    let main = move || match runtime {
        Either::Left(own) => own.block_on(future),
        Either::Right(shared) => shared.block_on(future),
    };
    sender.send(Box::new(main)).expect("the thread waits for this");
    Ok(())
}

async fn log_panics<F: Future>(name: impl AsRef<str>, future: F) -> F::Output {
    struct PanicGuard<N: AsRef<str>>(N);
    impl<N: AsRef<str>> Drop for PanicGuard<N> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                tracing::error!(task = self.0.as_ref(), "task panicked");
            }
        }
    }
    let _guard = PanicGuard(name);
    future.await
}

/// Returns the number of cores that the process may use.
pub fn cores() -> usize {
    let real = || std::thread::available_parallelism().map_or(1, usize::from);
    simulator::installed().map_or_else(real, Simulator::cores)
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
