//! Test helpers that prove that a future is woken directly.
//!
//! Every service also polls, in case a wakeup is lost (A11), so an ordinary test would pass even without the wakeup. A
//! [`Sleeper`] observes a future's waker, and [`without_timers`] keeps polls and timeouts from firing.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::task::coop::unconstrained;

/// Real time after which [`without_timers`] gives up. Only a test that fails waits for it.
const STALL_MAX: Duration = Duration::from_secs(20);

/// A future that has begun to wait, with a waker of its own.
pub struct Sleeper<'a, T> {
    future: Pin<Box<dyn Future<Output = T> + 'a>>,
    woken: Arc<Woken>,
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

impl<'a, T> Sleeper<'a, T> {
    /// Polls `future` once. Panics unless it then waits.
    #[track_caller]
    pub fn new(future: impl Future<Output = T> + 'a) -> Self {
        // Tokio's budget could otherwise make the future yield, which looks like a wakeup.
        let mut sleeper = Self { future: Box::pin(unconstrained(future)), woken: Arc::default() };
        assert!(sleeper.poll().is_pending() && !sleeper.is_woken(), "the future does not wait");
        sleeper
    }

    /// Returns `true` if the future has been woken.
    pub fn is_woken(&self) -> bool {
        self.woken.0.load(Ordering::SeqCst)
    }

    /// Returns the output. Panics unless the future has been woken, and then completes without another wait.
    #[track_caller]
    pub fn finish(mut self) -> T {
        assert!(self.is_woken(), "the wakeup was lost");
        let Poll::Ready(output) = self.poll() else { panic!("the future was woken, but still waits") };
        output
    }

    fn poll(&mut self) -> Poll<T> {
        let waker = Waker::from(Arc::clone(&self.woken));
        self.future.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

/// Awaits `future` while no timer fires, and panics if it stalls. The caller must have paused Tokio's clock.
///
/// A paused clock alone would jump to the next timer whenever the test waits for another thread, such as the store's.
pub async fn without_timers<T>(future: impl Future<Output = T>) -> T {
    // Tokio does not advance a paused clock while a blocking task runs.
    // The task below blocks until this function returns and drops the sender, or until `STALL_MAX` has passed.
    let (_running, ended) = mpsc::channel::<()>();
    let stalled = tokio::task::spawn_blocking(move || ended.recv_timeout(STALL_MAX));
    tokio::select! {
        biased;
        output = future => output,
        _ = stalled => panic!("the wakeup was lost"),
    }
}
