//! Background thread that advances the engine's epoch to interrupt running wasm.
//!
//! The thread sleeps while no call is running, so an idle host uses no CPU.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forebay_platform::env;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};
use wasmtime::Engine;

use super::LoadError;

/// Epoch interval. It is both a guest's time slice and the precision of deadlines.
pub(super) const TICK: Duration = Duration::from_millis(5);

/// Handle to the ticker thread, which stops on drop.
pub(super) struct Ticker {
    shared: Arc<Shared>,
    _stop: DropGuard,
}

#[derive(Default)]
struct Shared {
    running: AtomicUsize,
    started: Notify,
}

/// Keeps the epoch advancing until dropped.
pub(super) struct TickerGuard(Arc<Shared>);

impl Ticker {
    /// Starts the thread.
    pub(super) fn start(engine: &Engine) -> Result<Self, LoadError> {
        let shared = Arc::new(Shared::default());
        let stop = CancellationToken::new();
        let ticks = stop.clone().run_until_cancelled_owned(tick(engine.clone(), Arc::clone(&shared)));
        env::spawn_thread("guest-epochs", env::Driver::OwnTimers, async { _ = ticks.await })
            .map_err(|error| LoadError(format!("failed to spawn the epoch ticker thread: {error}")))?;
        Ok(Self { shared, _stop: stop.drop_guard() })
    }

    /// Registers a running call and wakes the thread if it was idle.
    pub(super) fn enter(&self) -> TickerGuard {
        if self.shared.running.fetch_add(1, Ordering::SeqCst) == 0 {
            self.shared.started.notify_one();
        }
        TickerGuard(Arc::clone(&self.shared))
    }
}

impl Drop for TickerGuard {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
    }
}

async fn tick(engine: Engine, shared: Arc<Shared>) {
    loop {
        // No lost wakeup: a notification that finds no waiter is kept for the next one.
        shared.started.notified().await;
        // Unlike repeated sleeps, an interval does not accumulate the rounding of tokio's timer.
        let mut ticks = tokio::time::interval_at(env::deadline(TICK), TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while shared.running.load(Ordering::SeqCst) > 0 {
            ticks.tick().await;
            engine.increment_epoch();
        }
    }
}
