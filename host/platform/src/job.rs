//! The loop of the periodic background jobs.
//!
//! The rounds of a job never overlap, and each is followed by a pause, however long it took. A failure never ends a
//! job: the round reports it, and the next tries again.

use std::time::Duration;

use crate::env;

/// Background work that is done in rounds. It can be cancelled at any point.
#[expect(async_fn_in_trait, reason = "a job is spawned by its own type, whose futures are known to be `Send`")]
pub trait Job: Sized {
    /// Does the work that is due, and returns the length of the next pause.
    async fn round(&mut self) -> Duration;

    /// Waits between two rounds. A job can override this to be woken early, or to poll less while the store is quiet.
    async fn pause(&mut self, duration: Duration) {
        env::sleep(duration).await;
    }

    /// Alternates rounds and pauses until it is cancelled.
    async fn repeat(mut self) {
        loop {
            let duration = self.round().await;
            self.pause(duration).await;
        }
    }

    /// Like [`Self::repeat`], but begins with a pause.
    async fn repeat_after(mut self, duration: Duration) {
        self.pause(duration).await;
        self.repeat().await;
    }
}
