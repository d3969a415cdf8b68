//! Child runs, and the flows that they run.
//!
//! A *run* is one job, and a *flow* is the function of the pack that carries it out. A flow can start another run as
//! its *child*, or hand its own run over to another flow with [`Context::continue_as`].
//!
//! A *source* is the object that a run is about, such as an order. The runs of one source execute one after another,
//! and share its stored state. Starting a child is a *step*, which the host records, so that it happens only once even
//! if the host runs the flow again from the start.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{self, Poll, ready};

use futures_util::future::FusedFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bindings::forebay::connector::steps::Child;
use crate::collect::SourceRules;
use crate::decode::{read_json, read_text};
use crate::encode::write_json;
use crate::step::{Scope, Step, StepFuture};
use crate::{Collect, Context, Failure, Successor, Trigger, WhenRunning};

impl Context {
    /// Starts one of the `flows` in `pack.toml` as a child, and returns its run ID without waiting for its end.
    pub fn start(&self, flow: &str, input: &impl Serialize) -> Start<'_> {
        Start(self.child(flow, input), SourceRules::default())
    }

    /// Starts one of the `flows` in `pack.toml` as a child, and returns its [result](Self::set_result).
    ///
    /// A child without a result gives `null`, which matches `()` and `Option`. If the child fails or the host refuses to
    /// start it, the error is a [`Failure::Step`], which is not retried.
    ///
    /// ```
    /// # use forebay_sdk::stream::{self, StreamExt, TryStreamExt};
    /// # use forebay_sdk::{Context, Failure};
    /// # async fn flow(ctx: &Context, images: Vec<String>) -> Result<(), Failure> {
    /// let calls = stream::iter(&images).map(|image| ctx.call::<u64>("resize", image));
    /// let sizes: Vec<u64> = calls.buffer_unordered(100).try_collect().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn call<T: DeserializeOwned>(&self, flow: &str, input: &impl Serialize) -> Call<'_, T> {
        Call(self.child(flow, input), PhantomData)
    }

    /// Has one of the `flows` in `pack.toml` take over when this flow returns: `return ctx.continue_as("sync", &page)`.
    ///
    /// The run goes on in a new execution, which starts without recorded steps. It keeps its ID, its source and its
    /// place in the queue of that source's runs. Its result is that of the last execution, so this one must set none. A
    /// cancelled run does not continue.
    pub fn continue_as(&self, flow: &str, input: &impl Serialize) -> Result<(), Failure> {
        self.output_mut().successor = Some(Successor { flow: flow.to_owned(), input: write_json(input)?.into() });
        Ok(())
    }

    fn child(&self, flow: &str, input: &impl Serialize) -> StepFuture<'_, Child> {
        let child = Child { flow: flow.to_owned(), input: Vec::new(), source_key: None };
        let mut step = StepFuture::new(&self.steps, child);
        step.draft().input = step.serialize(input);
        step
    }

    /// Returns the name of the flow, if the API or another run has started this one. Its input is the event's body.
    pub fn flow(&self) -> Option<&str> {
        let event = self.event();
        matches!(event.trigger, Trigger::Start).then_some(&event.route)
    }

    /// Calls `flow` with the event's body as JSON, and makes the value that it returns the run's result, unless it has
    /// chosen to [continue](Self::continue_as).
    ///
    /// ```
    /// # use forebay_sdk::{Connector, Context, Failure};
    /// # struct Images;
    /// impl Connector for Images {
    ///     async fn run(ctx: &Context) -> Result<(), Failure> {
    ///         match ctx.flow() {
    ///             Some("resize") => ctx.handle(resize).await,
    ///             _ => ctx.handle(upload).await,
    ///         }
    ///     }
    /// }
    ///
    /// async fn upload(ctx: &Context, image: String) -> Result<u64, Failure> {
    ///     ctx.call("resize", &image).await
    /// }
    ///
    /// async fn resize(ctx: &Context, image: String) -> Result<u64, Failure> {
    ///     ctx.destination("images").post("/resize").json(&image).await?.json()
    /// }
    /// ```
    pub async fn handle<I: DeserializeOwned, O: Serialize>(
        &self,
        flow: impl AsyncFnOnce(&Self, I) -> Result<O, Failure>,
    ) -> Result<(), Failure> {
        let result = flow(self, self.event().json()?).await?;
        if self.output.borrow().successor.is_some() {
            return Ok(());
        }
        self.set_result(&result)
    }
}

/// The future of [`Context::start`].
#[must_use = "a child is not started unless it is awaited"]
pub struct Start<'a>(StepFuture<'a, Child>, SourceRules);

impl Start<'_> {
    /// Orders the child with the other runs of this source, whose state it shares.
    pub fn source_key(mut self, key: impl Into<String>) -> Self {
        self.0.draft().source_key = Some(key.into());
        self
    }

    /// Gives one run the inputs of all children that gather for the flow and the [source key](Self::source_key).
    pub fn collect(mut self, collect: Collect) -> Self {
        self.1.collect = Some(collect);
        self
    }

    /// Decides what happens while the [source key](Self::source_key) has an unfinished run of the flow.
    pub fn when_running(mut self, rule: WhenRunning) -> Self {
        self.1.when_running = Some(rule);
        self
    }

    /// Starts the child for the tenant's connection of this name or ID, instead of the run's own.
    pub fn connection(mut self, connection: impl Into<String>) -> Self {
        self.0.scope = Some(Scope::Connection(connection.into()));
        self
    }
}

impl Future for Start<'_> {
    type Output = Result<String, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let rules = self.1;
        let start = |child: Child| Step::Start(Child { flow: rules.attach_to(child.flow), ..child });
        let (_, response) = ready!(self.0.poll(cx, |child| labelled(start, child)))?;
        Poll::Ready(read_text("the run ID", None, &response.body).map(String::from))
    }
}

impl FusedFuture for Start<'_> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

/// The future of [`Context::call`]. Dropping it stops the waiting, but a child that has started goes on.
#[must_use = "a child is not started unless it is awaited"]
pub struct Call<'a, T>(StepFuture<'a, Child>, PhantomData<fn() -> T>);

impl<T> Call<'_, T> {
    /// Orders the child with the other runs of this source, whose state it shares.
    ///
    /// The host refuses the source of a run that waits for the child, because the child would be queued behind that run
    /// and could never start.
    pub fn source_key(mut self, key: impl Into<String>) -> Self {
        self.0.draft().source_key = Some(key.into());
        self
    }

    /// Starts the child for the tenant's connection of this name or ID, instead of the run's own.
    pub fn connection(mut self, connection: impl Into<String>) -> Self {
        self.0.scope = Some(Scope::Connection(connection.into()));
        self
    }
}

impl<T: DeserializeOwned> Future for Call<'_, T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        let (handle, response) = ready!(self.0.poll(cx, |child| labelled(Step::Call, child)))?;
        let json = if response.body.is_empty() { b"null".as_slice() } else { &response.body };
        Poll::Ready(read_json(&format!("the result of step {handle}"), json))
    }
}

impl<T: DeserializeOwned> FusedFuture for Call<'_, T> {
    fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }
}

/// Returns the step for a child, and the label by which a failure names that step.
fn labelled(step: impl FnOnce(Child) -> Step, child: Child) -> (Step, String) {
    let label = format!("child `{}`", child.flow);
    (step(child), label)
}
