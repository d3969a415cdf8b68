//! The timeout of an attempt, which bounds a lack of progress rather than the time that a large body takes.
//!
//! An attempt starts with its timeout as credit, and ends when that is used up. A step can earn more. Each byte that it
//! transfers earns the time that it would take at [`BYTES_PER_SECOND_MIN`], but the credit never exceeds the timeout.
//! So a stall ends the attempt after one timeout, and a trickle ends it a little later.
//!
//! A response that streams events can be much slower than that. For the first [`TIMEOUT_MAX`] of an attempt, which is
//! the longest timeout that a pack can declare, any part of a step's response therefore restores all of the credit.

use std::pin::pin;
use std::time::Duration;

use forebay_core::model::step::TIMEOUT_MAX;
use forebay_platform::env;
use parking_lot::Mutex;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// A transfer that is slower than this on average runs out of time.
const BYTES_PER_SECOND_MIN: u64 = 32 * 1024;
/// Interval at which a paused timer checks whether it runs again.
const PAUSE_RECHECK: Duration = Duration::from_millis(100);
/// A timeout that is noticed this late shows that the host itself has stood still.
const FROZEN_AFTER: Duration = Duration::from_millis(250);
/// Time that the connection's task then gets to deliver a response that has been waiting in its socket.
const THAW: Duration = Duration::from_secs(1);

pub(super) struct Timer {
    pub(super) timeout: Duration,
    /// Time until which a response may arrive at any rate.
    pub(super) patient_until: Instant,
    /// `None` while the timer is paused.
    deadline: Mutex<Option<Instant>>,
}

/// Keeps a [`Timer`] from running until it is dropped.
pub(super) struct Pause<'a> {
    timer: &'a Timer,
    credit: Duration,
}

impl Timer {
    pub(super) fn start(timeout: Duration) -> Self {
        Self { timeout, patient_until: env::deadline(TIMEOUT_MAX), deadline: Mutex::new(Some(env::deadline(timeout))) }
    }

    /// Credits the arrival of `bytes` of a step's response.
    pub(super) fn receive(&self, bytes: u64) {
        self.advance(if env::has_passed(self.patient_until) { bytes } else { u64::MAX });
    }

    /// Credits the transfer of `bytes`.
    pub(super) fn advance(&self, bytes: u64) {
        if let Some(deadline) = &mut *self.deadline.lock() {
            let earned = Duration::from_micros(bytes.saturating_mul(1_000_000) / BYTES_PER_SECOND_MIN);
            *deadline = env::deadline(self.timeout).min(*deadline + earned);
        }
    }

    /// Stops the timer while the host waits for its own storage, which has its own timeouts. Pauses must not overlap.
    pub(super) fn pause(&self) -> Pause<'_> {
        let now = env::deadline(Duration::ZERO);
        Pause { timer: self, credit: self.deadline.lock().take().unwrap_or(now).saturating_duration_since(now) }
    }

    /// Runs `future` until the credit is used up.
    pub(super) async fn limit<T>(&self, future: impl Future<Output = T>) -> Result<T, Elapsed> {
        let mut future = pin!(future);
        loop {
            let deadline = self.deadline.lock().unwrap_or_else(|| env::deadline(PAUSE_RECHECK));
            let was_running = !env::has_passed(deadline);
            let mut result = timeout_at(deadline, &mut future).await;
            if result.is_err() && was_running && env::has_passed(deadline + FROZEN_AFTER) {
                result = timeout_at(env::deadline(THAW), &mut future).await;
            }
            // Progress or a pause may have moved the deadline during the wait, in which case the wait goes on.
            if result.is_ok() || self.deadline.lock().is_some_and(env::has_passed) {
                return result;
            }
        }
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        *self.timer.deadline.lock() = Some(env::deadline(self.credit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// A transfer that stays below a minimum rate times out too. For a response, that rule applies only after 15
    /// minutes.
    #[test]
    fn progress_earns_credit_up_to_the_timeout() {
        let timer = Timer { timeout: 10 * HOUR, ..Timer::start(HOUR) };
        let hours_after = |bytes| {
            timer.advance(bytes);
            timer.pause().credit.div_duration_f64(HOUR).round()
        };
        assert_eq!([1_000, 2 * HOUR.as_secs() * BYTES_PER_SECOND_MIN, 1 << 36].map(hours_after), [1.0, 3.0, 10.0]);
    }

    #[tokio::test(start_paused = true)]
    async fn answer_that_has_waited_through_a_freeze_beats_the_timeout() {
        let timer = Timer::start(HOUR);
        let (sender, answer) = tokio::sync::oneshot::channel();
        let connection = async {
            tokio::time::advance(2 * HOUR).await;
            env::sleep(Duration::from_millis(10)).await;
            sender.send(())
        };
        let (result, _) = tokio::join!(timer.limit(answer), connection);
        assert_eq!(result, Ok(Ok(())));
    }

    #[tokio::test]
    async fn waiting_for_storage_does_not_count() {
        let timer = Timer::start(Duration::ZERO);
        let pause = timer.pause();
        assert!(timer.limit(env::sleep(2 * PAUSE_RECHECK)).await.is_ok());
        drop(pause);
        assert!(timer.limit(std::future::pending::<()>()).await.is_err());
    }
}
