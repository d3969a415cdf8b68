//! Tasks that run beside a flow, on its one thread.
//!
//! [`spawn`] adds a task to the context's [`Tasks`], which `drive` in `step.rs` polls after each poll of the flow.
//! `step/linger.rs` decides how long tasks may go on after the flow has returned.
//!
//! A *step* is an operation that the host carries out, such as a request. Once a run is cancelled, its steps fail
//! unless they are *shielded*, as those of a *compensation* (the clean-up within `Context::compensate`) are.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{self, Poll, Waker};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::{Context, Failure};

/// Runs `future` concurrently with the flow, whether or not the handle is awaited.
///
/// If the task fails and nobody awaits it, the run fails when the flow ends. After the flow has returned or failed, the
/// run waits for its tasks' requests, calls and compensations, and for a sleep or timeout that is due within five minutes
/// and leads to another step or changes the output. Tasks that wait for anything else are dropped, with a warning.
///
/// A task is part of a compensation if it is spawned while that runs, as in `ctx.compensate(async { spawn(undo).await })`.
///
/// ```
/// # use forebay_sdk::{Context, Failure, spawn};
/// # async fn flow(ctx: &Context) -> Result<(), Failure> {
/// let audit = spawn(Context::current().destination("audit").post("/entries"));
/// ctx.destination("billing").post("/charges").await?;
/// audit.await?;
/// # Ok(())
/// # }
/// ```
///
/// # Panics
///
/// Panics outside [`Connector::run`](crate::Connector::run).
#[track_caller]
pub fn spawn<F: Future<Output: TaskOutput> + 'static>(future: F) -> JoinHandle<F::Output> {
    let ctx = Context::current();
    // A task that is spawned within `Context::compensate` goes on after a cancellation too, although it is polled
    // outside of that scope.
    let is_shielded = ctx.steps.is_shielded.get();
    let shared = Rc::new(Shared { output: Cell::new(None), waker: Cell::new(None) });
    let handle = JoinHandle(Rc::clone(&shared));
    let future = Box::pin(async move {
        shared.output.set(Some(if is_shielded { ctx.shield(future).await } else { future.await }));
        if let Some(waker) = shared.waker.take() {
            waker.wake();
        }
    });
    ctx.tasks.spawned.borrow_mut().push(future);
    handle
}

/// What a [task](spawn) can return, so that no error goes unnoticed: `()` or a `Result`.
pub trait TaskOutput {
    /// Returns the error, if this is one.
    fn into_failure(self) -> Option<Failure>;
}

impl TaskOutput for () {
    fn into_failure(self) -> Option<Failure> {
        None
    }
}

impl<T, E: Into<Failure>> TaskOutput for Result<T, E> {
    fn into_failure(self) -> Option<Failure> {
        self.err().map(E::into)
    }
}

/// The output of a [task](spawn). Dropping it does not stop the task.
pub struct JoinHandle<T: TaskOutput>(Rc<Shared<T>>);

struct Shared<T: TaskOutput> {
    output: Cell<Option<T>>,
    waker: Cell<Option<Waker>>,
}

impl<T: TaskOutput> Drop for Shared<T> {
    fn drop(&mut self) {
        // An output that is still here was never awaited, so its error must fail the run.
        if let Some(failure) = self.output.take().and_then(T::into_failure) {
            Context::current().tasks.failure.borrow_mut().get_or_insert(failure);
        }
    }
}

impl<T: TaskOutput> Future for JoinHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<T> {
        self.0.waker.set(Some(cx.waker().clone()));
        self.0.output.take().map_or(Poll::Pending, Poll::Ready)
    }
}

type Task = LocalBoxFuture<'static, ()>;

/// The tasks of a flow.
#[derive(Default)]
pub(crate) struct Tasks {
    /// The first error of a task that nobody has awaited.
    pub(crate) failure: RefCell<Option<Failure>>,
    /// Those that have not been polled yet. They are separate because a running task may add to them.
    spawned: RefCell<Vec<Task>>,
    /// `None` if there are none, so that most flows allocate nothing for them.
    running: Cell<Option<FuturesUnordered<Task>>>,
}

impl Tasks {
    /// Polls the tasks that are new or have been woken, and returns whether any is left.
    pub(crate) fn poll(&self, cx: &mut task::Context<'_>) -> bool {
        let running = self.running.take();
        if running.is_none() && self.spawned.borrow().is_empty() {
            return false;
        }
        let mut running = running.unwrap_or_default();
        loop {
            running.extend(self.spawned.take());
            match running.poll_next_unpin(cx) {
                Poll::Ready(None) => return false,
                Poll::Pending if self.spawned.borrow().is_empty() => break,
                Poll::Ready(Some(())) | Poll::Pending => {}
            }
        }
        self.running.set(Some(running));
        true
    }

    /// Drops the tasks, which gives up their steps.
    pub(crate) fn clear(&self) {
        self.running.take();
    }
}
