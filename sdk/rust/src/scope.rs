//! Timeouts and compensation, which apply to all steps within a future.
//!
//! A *step* is an operation that the host carries out for the flow, such as a request. Once a run is cancelled, its
//! steps fail unless they are *shielded*. A *compensation* is the clean-up that a flow does with shielded steps.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use crate::step::Deadline;
use crate::{Context, Failure, StepErrorKind};

/// The error of [`Context::timeout`]. `?` turns it into a [`Failure::Step`] of the kind [`StepErrorKind::TimedOut`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Elapsed;

impl From<Elapsed> for Failure {
    fn from(_: Elapsed) -> Self {
        Self::Step { kind: StepErrorKind::TimedOut, reason: "a timeout has elapsed".to_owned(), response: None }
    }
}

impl Context {
    /// Awaits `future`, and drops it if it has not finished after `duration`, which aborts its requests.
    ///
    /// The timer counts only one attempt of a request, and not those that the host retries. It stands still while the
    /// host postpones any of the run's requests, as for a rate limit. So it ends a slow call, but not an outage. It
    /// becomes a step only if it fires. For a deadline that never stands still, [`race`](crate::race) a
    /// [sleep](Self::sleep).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use forebay_sdk::{Context, Elapsed, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let rates = match ctx.timeout(Duration::from_millis(500), ctx.destination("primary").get("/rates")).await {
    ///     Ok(response) => response?,
    ///     Err(Elapsed) => ctx.destination("mirror").get("/rates").await?,
    /// };
    /// # Ok(())
    /// # }
    /// ```
    pub fn timeout<F: Future>(
        &self,
        duration: Duration,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> {
        let deadline = Deadline::new(&self.steps, duration);
        async move {
            let mut future = pin!(future);
            poll_fn(move |cx| match future.as_mut().poll(cx) {
                Poll::Ready(output) => Poll::Ready(Ok(output)),
                Poll::Pending => deadline.poll(cx).map(|()| Err(Elapsed)),
            })
            .await
        }
    }

    /// Awaits `future`, and has the steps that start within it carried out even if the run is cancelled.
    ///
    /// All other steps of a cancelled run fail. So does a flow that has seen such a failure, then changes its
    /// messages, timers or state outside this scope, and returns `Ok`. Scopes can nest.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// let hotel = ctx.destination("hotel");
    /// hotel.put("/holds/7").await?;
    /// let payment = ctx.wait_for("payment", "7").await;
    /// if payment.is_err() {
    ///     ctx.compensate(hotel.delete("/holds/7")).await?;
    /// }
    /// payment?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn compensate<F: Future>(&self, future: F) -> F::Output {
        let _open = OpenCompensation::new(&self.steps.compensations);
        self.shield(future).await
    }

    /// Awaits `future`, and shields its steps from a cancellation.
    pub(crate) async fn shield<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|cx| {
            // The flag is set only during this poll, so that the flow's other futures are not shielded.
            let outer = self.steps.is_shielded.replace(true);
            let poll = future.as_mut().poll(cx);
            self.steps.is_shielded.set(outer);
            poll
        })
        .await
    }
}

/// Counts a compensation until it ends or is dropped. While the count is above 0, the run stays open for a spawned
/// task's sleeps and waits, even after the flow has returned.
struct OpenCompensation<'a>(&'a Cell<usize>);

impl<'a> OpenCompensation<'a> {
    fn new(count: &'a Cell<usize>) -> Self {
        count.update(|count| count + 1);
        Self(count)
    }
}

impl Drop for OpenCompensation<'_> {
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
}
