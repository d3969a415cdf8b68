//! Tasks that run beside a flow, on its one thread.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{self, Poll, Waker};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::Context;

/// Runs `future` concurrently with the flow, whether or not the handle is awaited.
///
/// After the flow has returned, tasks go on for as long as any waits for a request or for records. Then they are dropped,
/// with a warning if one sleeps or waits for a signal or a child. A task that is spawned within
/// [`Context::compensate`] is part of the compensation.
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
pub fn spawn<F: Future + 'static>(future: F) -> JoinHandle<F::Output> {
    let ctx = Context::current();
    let is_shielded = ctx.steps.is_shielded.get();
    let shared = Rc::new(Shared { output: Cell::new(None), waker: Cell::new(None) });
    let handle = JoinHandle(Rc::clone(&shared));
    ctx.tasks.spawned.borrow_mut().push(Box::pin(async move {
        shared.output.set(Some(if is_shielded { ctx.compensate(future).await } else { future.await }));
        if let Some(waker) = shared.waker.take() {
            waker.wake();
        }
    }));
    handle
}

/// The output of a [task](spawn). Dropping it does not stop the task: for that, spawn a
/// [`future::abortable`](crate::future::abortable).
pub struct JoinHandle<T>(Rc<Shared<T>>);

struct Shared<T> {
    output: Cell<Option<T>>,
    waker: Cell<Option<Waker>>,
}

impl<T> Future for JoinHandle<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<T> {
        self.0.waker.set(Some(cx.waker().clone()));
        self.0.output.take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// The tasks of a flow.
#[derive(Default)]
pub(crate) struct Tasks {
    /// Those that have not been polled yet. They are separate because a running task may add to them.
    spawned: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
    /// `None` if there are none, so that most flows allocate nothing for them.
    running: Cell<Option<FuturesUnordered<LocalBoxFuture<'static, ()>>>>,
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
