//! Restarts a long-lived background task after a panic, so that one bug does not stop a service for good.
//!
//! A task that keeps panicking is given up, and its caller decides what follows.

use std::future::Future;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::{deadline, has_passed, sleep, spawn};

/// Default delay before restarting a task that panicked.
pub const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Number of consecutive panics after which a task is disabled.
pub const PANICS_MAX: u32 = 8;
/// A task that runs for this long before it panics resets the panic count.
const PANIC_RESET_AFTER: Duration = Duration::from_secs(60);

/// Error returned when a task reaches [`PANICS_MAX`] consecutive panics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("task disabled after {panics} consecutive panics")]
pub struct TaskDisabled {
    /// Number of consecutive panics.
    pub panics: u32,
}

/// Spawns `task()` and restarts it `restart_delay` after each panic. Panics are logged where they occur.
///
/// Returns when the task completes, or when `stop` is cancelled during a restart delay.
///
/// # Errors
///
/// Returns [`TaskDisabled`] after [`PANICS_MAX`] consecutive panics.
pub async fn restart_on_panic<F>(
    name: &'static str,
    restart_delay: Duration,
    stop: &CancellationToken,
    task: impl Fn() -> F,
) -> Result<(), TaskDisabled>
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut panics = 0;
    while panics < PANICS_MAX {
        let reset_at = deadline(PANIC_RESET_AFTER);
        if spawn(name, task()).await.is_ok() {
            return Ok(());
        }
        panics = if has_passed(reset_at) { 1 } else { panics + 1 };
        tokio::select! {
            () = sleep(restart_delay) => {}
            () = stop.cancelled() => return Ok(()),
        }
    }
    Err(TaskDisabled { panics })
}
