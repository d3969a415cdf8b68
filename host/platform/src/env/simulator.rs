//! The seam through which a deterministic simulation takes the place of the machine.
//!
//! A simulation runs a whole host on one thread, under tokio's paused clock. That works only if the host starts every
//! task and thread, waits for other threads, and opens sockets through [`env`](super) and [`net`](crate::net).

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::OnceLock;

use forebay_core::model::headroom::Headroom;
use futures_util::future::BoxFuture;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::Env;

static INSTALLED: OnceLock<&'static dyn Simulator> = OnceLock::new();

/// A simulated machine and network.
pub trait Simulator: Sync {
    /// Returns the clock and the source of randomness of the calling task.
    fn env(&self) -> Env;

    /// Returns the number of cores.
    fn cores(&self) -> usize;

    /// Returns how much of the memory and of the disk is free.
    fn headroom(&self) -> Headroom;

    /// Returns a future that decides when `task` is polled. It completes early if the task's process is killed.
    fn schedule(&self, name: &str, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;

    /// Takes as long as `work` would, which by itself takes no simulated time.
    fn delay(&self, work: Work) -> BoxFuture<'static, ()>;

    /// Completes a future that waits for other threads, and runs nothing else meanwhile.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);

    /// Connects to a listener.
    ///
    /// # Errors
    ///
    /// Fails if nothing listens at `address`, or if the simulation refuses the connection.
    fn connect(&self, address: SocketAddr) -> io::Result<DuplexStream>;

    /// Returns the actual address of a new listener, and the connections that it receives.
    fn listen(&self, address: SocketAddr) -> (SocketAddr, mpsc::UnboundedReceiver<DuplexStream>);
}

/// Work that a [`Simulator`] gives a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// One period for which the sandboxed code of a pack computes before it has to give up its core.
    Guest,
    /// Handing work to another thread, or its result back.
    Handoff,
}

/// Puts this process on a simulated machine, for good.
#[cfg(feature = "test-util")]
pub fn simulate(simulator: &'static dyn Simulator) {
    assert!(INSTALLED.set(simulator).is_ok(), "a process can run only one simulation");
}

pub(crate) fn installed() -> Option<&'static dyn Simulator> {
    INSTALLED.get().copied()
}

/// Marks the place where `work` takes its time. On a real machine, this returns at once.
pub async fn spend(work: Work) {
    if let Some(simulator) = installed() {
        simulator.delay(work).await;
    }
}

/// Awaits a future that waits for the threads of a library, such as sqlx's SQLite driver or `tokio::fs`.
///
/// A simulation blocks on the future and runs nothing else meanwhile, so it must never have to wait for a timer, a
/// socket or another task. A timeout is harmless, and so is a permit that is only ever held inside such a future.
pub async fn threaded<T>(future: impl Future<Output = T>) -> T {
    let Some(simulator) = installed() else { return future.await };
    let mut output = None;
    simulator.delay(Work::Handoff).await;
    simulator.block_on(pin!(async { output = Some(future.await) }));
    simulator.delay(Work::Handoff).await;
    output.expect("the future has completed")
}

/// Spawns `future` on the simulation's runtime.
pub(super) fn spawn<T: Send + 'static>(
    simulator: &dyn Simulator,
    name: &str,
    future: BoxFuture<'static, T>,
) -> JoinHandle<T> {
    let (sender, receiver) = oneshot::channel();
    let task = simulator.schedule(name, Box::pin(async { _ = sender.send(future.await) }));
    tokio::spawn(async {
        task.await;
        // There is no output if the simulation has killed the task's process. Whoever waits for it then hangs, as in a
        // crash.
        let Ok(output) = receiver.await else { return std::future::pending().await };
        output
    })
}
