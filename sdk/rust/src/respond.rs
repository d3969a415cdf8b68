//! [`Context::respond`], with which a flow answers the HTTP request that caused its run.
//!
//! The response is a *step*, an operation that the host carries out and records. It is *detached*: it is queued at
//! once, and carried out even if its future is dropped.

use std::pin::Pin;
use std::task::{self, Poll};

use futures_util::future::FusedFuture;

use crate::step::{Step, StepFuture};
use crate::{Context, Failure, HttpResponse};

impl Context {
    /// Answers the request that caused this run, if its route waits for the flow's response. A run can answer once.
    ///
    /// The response is sent as soon as the flow awaits a step, returns or fails, whether or not this future is awaited.
    ///
    /// ```
    /// # use forebay_sdk::{Context, Failure, HttpResponse};
    /// # async fn flow(ctx: &Context) -> Result<(), Failure> {
    /// ctx.respond(HttpResponse::new(200, "text/xml", "<Response><Say>Hello</Say></Response>"));
    /// ctx.destination("crm").post("/calls").json(&ctx.event().form()?).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn respond(&self, response: HttpResponse) -> Respond<'_> {
        let mut step = StepFuture::new(&self.steps, response);
        step.detach(build).expect("a response has no part that can fail");
        Respond(step)
    }
}

/// The future of [`Context::respond`]. It completes once the response is stored, and need not be awaited.
pub struct Respond<'a>(StepFuture<'a, HttpResponse>);

impl Future for Respond<'_> {
    type Output = Result<(), Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        self.0.poll(cx, build).map_ok(drop)
    }
}

impl FusedFuture for Respond<'_> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

fn build(response: HttpResponse) -> (Step, String) {
    (Step::Respond(response.into()), "respond".to_owned())
}
