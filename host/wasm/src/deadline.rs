//! The time limit on a segment.
//!
//! Unlike a fixed instant, a [`Deadline`] is paused while the host keeps the guest waiting for a core, an instance or
//! memory.
//!
//! The host can fetch the data that several flows need in one request, called a *read*. A read combines the deadlines
//! of those flows, so one value can have several countdowns.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Bounds the time that a flow spends computing and reading. Waits for a core or an instance do not count, because
/// other flows decide how long they take. Clones share state.
#[derive(Clone)]
pub struct Deadline(Arc<[Arc<Mutex<Countdown>>]>);

struct Countdown {
    limit: Duration,
    /// Excludes the current pause.
    ends_at: Instant,
    /// Number of waits in progress.
    pauses: u32,
    paused_at: Instant,
    /// The length of the earlier pauses.
    waited: Duration,
}

/// Stops the clocks of a deadline until it is dropped.
struct Pause<'a>(&'a Deadline);

impl Deadline {
    /// Creates a deadline with `limit` remaining.
    pub fn after(limit: Duration) -> Self {
        let now = env::instant();
        let countdown = Countdown { limit, ends_at: now + limit, pauses: 0, paused_at: now, waited: Duration::ZERO };
        Self(Arc::new([Arc::new(Mutex::new(countdown))]))
    }

    /// Creates the deadline of work that several flows share. It passes with the last of theirs, and its waits count
    /// against none of them.
    pub fn last_of<'a>(deadlines: impl IntoIterator<Item = &'a Self>) -> Self {
        Self(deadlines.into_iter().flat_map(|deadline| deadline.0.iter().cloned()).collect())
    }

    /// Returns the instant at which the deadline passes, unless its clock stands still before then.
    pub fn instant(&self) -> Instant {
        let now = env::instant();
        self.0.iter().map(|countdown| countdown.lock().end(now)).max().unwrap_or(now)
    }

    /// Returns the time that it allowed in all.
    pub fn limit(&self) -> Duration {
        self.0.iter().map(|countdown| countdown.lock().limit).max().unwrap_or_default()
    }

    /// Returns for how long the host has kept the guest waiting, apart from a wait that is in progress.
    pub fn waited(&self) -> Duration {
        self.0.iter().map(|countdown| countdown.lock().waited).min().unwrap_or_default()
    }

    /// Returns `true` if no time remains.
    pub fn has_passed(&self) -> bool {
        env::has_passed(self.instant())
    }

    /// Awaits `future`. Returns `None` if it is still pending `grace` after the deadline.
    pub async fn timeout<T>(&self, grace: Duration, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            if let Ok(output) = timeout_at(self.instant() + grace, &mut future).await {
                return Some(output);
            }
            // A pause may have moved the deadline while the timer ran, in which case the wait goes on.
            if env::has_passed(self.instant() + grace) {
                return None;
            }
        }
    }

    /// Awaits `wait` without counting its time.
    pub(super) async fn excluding<T>(&self, wait: impl Future<Output = T>) -> T {
        self.change_pauses(1);
        let _pause = Pause(self);
        wait.await
    }

    fn change_pauses(&self, change: i32) {
        let now = env::instant();
        for countdown in self.0.iter() {
            let mut countdown = countdown.lock();
            let pauses = countdown.pauses.saturating_add_signed(change);
            let ends_at = countdown.end(now);
            let waited = countdown.waited + (ends_at - countdown.ends_at);
            *countdown = Countdown { ends_at, pauses, paused_at: now, waited, ..*countdown };
        }
    }
}

impl Countdown {
    fn end(&self, now: Instant) -> Instant {
        if self.pauses == 0 { self.ends_at } else { self.ends_at + now.saturating_duration_since(self.paused_at) }
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.change_pauses(-1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn overlapping_waits_postpone_each_shared_deadline_once() {
        let started_at = env::instant();
        let deadlines = [60, 120].map(|seconds| Deadline::after(Duration::from_secs(seconds)));
        let before = deadlines.each_ref().map(Deadline::instant);
        let shared = Deadline::last_of(&deadlines);
        let wait = Duration::from_millis(20);
        tokio::join!(shared.excluding(env::sleep(wait)), shared.excluding(env::sleep(wait)));
        for (deadline, before) in deadlines.iter().zip(before) {
            assert!((wait..=env::instant() - started_at).contains(&(deadline.instant() - before)));
            assert_eq!(deadline.waited(), deadline.instant() - before);
        }
        assert_eq!(shared.instant(), deadlines[1].instant());
    }
}
