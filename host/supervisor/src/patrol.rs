//! The loop that is shared by the two *patrols*: the tasks that periodically check the store and repair what they find.
//!
//! One is the supervisor's tick, which restarts pools and repairs ordering lanes. The other is the watchdog. Each
//! implements [`Patrol`] and is driven by [`run`]. A patrol is *settled* while nothing changes in the database, and
//! then skips its queries, so that an idle host causes almost no load.
//!
//! Invariants:
//! - The rounds of a patrol never overlap, and each is followed by a pause, however long it took.
//! - A settled patrol leaves the database alone until the time that its last round has named.
//! - A failure never ends a patrol. The next round tries again.

use std::time::Duration;

use forebay_platform::env;
use forebay_store::StoreError;
use tokio::time::{Instant, timeout};

/// Timeout for each [`probe`].
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A task that checks the store in rounds.
pub(super) trait Patrol {
    /// Waits between two rounds.
    async fn pause(&self) -> Wakeup;

    /// Returns `true` if only the passing of time can give a round something new to find.
    fn is_settled(&self) -> bool;

    /// Checks, repairs and reports. Returns when the next round is due even if the patrol is settled.
    async fn round(&mut self) -> Instant;

    /// Does the part of a round that needs no database.
    fn idle_round(&mut self);
}

/// Why a pause has ended.
pub(super) enum Wakeup {
    /// Its time is up.
    Elapsed,
    /// A round was requested, and takes place even if the patrol is settled.
    Requested,
    /// The host is stopping.
    Stopped,
}

/// Alternates pauses and rounds until the patrol is stopped. If it is settled, its first round waits for `due_at`.
pub(super) async fn run(mut patrol: impl Patrol, mut due_at: Instant) {
    loop {
        let is_due = match patrol.pause().await {
            Wakeup::Elapsed => env::has_passed(due_at) || !patrol.is_settled(),
            Wakeup::Requested => true,
            Wakeup::Stopped => return,
        };
        if is_due {
            due_at = patrol.round().await;
        } else {
            patrol.idle_round();
        }
    }
}

/// Awaits a request to the store that the next round repeats. Returns `None` if it fails or times out.
pub(super) async fn probe<T>(what: &str, request: impl Future<Output = Result<T, StoreError>>) -> Option<T> {
    match timeout(PROBE_TIMEOUT, request).await {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => tracing::debug!(%error, "{what} failed"),
        Err(_) => tracing::debug!("{what} timed out"),
    }
    None
}
