//! Steps, and the executor that drives a flow through them.
//!
//! The flow is polled until it is idle. The steps that it is then waiting for are started, those that it has dropped are
//! withdrawn, and it is polled again after each completion. The host repeats the completions in the same order on a replay,
//! so the flow takes the same path. A completion wakes only its own future, so its cost does not depend on the others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{self, Poll, Wake, Waker};

use crate::export::bindings::forebay::connector::steps::Response;
pub(crate) use crate::export::bindings::forebay::connector::steps::Step;
use crate::{Connector, Context, Failure, Output};

/// The reason why a step did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepErrorKind {
    /// The response has this status, which is neither 2xx nor [allowed](crate::Request::allow).
    Status(u16),
    /// The request may or may not have taken effect.
    Uncertain,
    /// No attempt got a response, the request cannot be sent, or the child has failed.
    Failed,
    /// The flow is older than `limits.flow_age_seconds`.
    Expired,
    /// An operator cancelled the run, the step or the child.
    Cancelled,
    /// The response exceeds `limits.blob_mib` or the tenant's quota, or the signal exceeds `limits.response_kib`.
    TooLarge,
    /// A wait without a timeout has reached `limits.flow_age_seconds`.
    TimedOut,
    /// The host does not allow the step, which had no effect. An example is a URL that belongs to no destination.
    Refused,
}

pub(crate) type StepResult = Result<Response, (StepErrorKind, String)>;

impl Step {
    /// Returns `true` if the step only waits, so that the flow can give it up.
    pub(crate) fn can_withdraw(&self) -> bool {
        matches!(self, Self::Sleep(_) | Self::Wait(_) | Self::WaitCallback(_) | Self::Call(_))
    }
}

/// The host's side of steps.
pub(crate) trait StepHost {
    /// Starts a step and returns its handle.
    fn start(&mut self, step: Step) -> u32;

    /// Gives up a sleep, wait or call that has not completed.
    fn withdraw(&mut self, handle: u32);

    /// Waits until a step has ended, and returns its handle and result.
    fn next(&mut self) -> (u32, StepResult);
}

/// What the flow has done since it last waited.
#[derive(Default)]
pub(crate) struct StepQueue {
    /// A step whose future was dropped in the meantime is not started.
    starts: RefCell<Vec<(Step, Weak<Slot>)>>,
    withdrawals: RefCell<Vec<u32>>,
    /// Steps that take effect even if their futures are dropped.
    detached: RefCell<Vec<Rc<Slot>>>,
}

/// The state that a step's future shares with the executor.
#[derive(Default)]
struct Slot {
    /// Set once the host has started the step.
    handle: Cell<Option<u32>>,
    has_completed: Cell<bool>,
    result: Cell<Option<StepResult>>,
    waker: Cell<Option<Waker>>,
}

/// The common part of the futures of all steps. `D` is the step's draft, which can change until the first poll.
pub(crate) struct StepFuture<'a, D> {
    queue: &'a StepQueue,
    draft: Option<D>,
    /// An error in the draft, which is returned instead of starting the step.
    error: Option<Failure>,
    /// Set from the first poll until the result is taken.
    slot: Option<Rc<Slot>>,
    can_withdraw: bool,
    /// Describes the step in failure reasons.
    label: String,
}

impl<'a, D> StepFuture<'a, D> {
    pub(crate) fn new(queue: &'a StepQueue, draft: D) -> Self {
        Self { queue, draft: Some(draft), error: None, slot: None, can_withdraw: false, label: String::new() }
    }

    pub(crate) fn draft(&mut self) -> &mut D {
        self.draft.as_mut().expect("a step cannot be changed after it has been polled")
    }

    pub(crate) fn is_draft(&self) -> bool {
        self.draft.is_some()
    }

    /// Ends the future without starting the step.
    pub(crate) fn discard(&mut self) {
        self.draft = None;
    }

    pub(crate) fn is_terminated(&self) -> bool {
        self.draft.is_none() && self.slot.is_none()
    }

    /// Serializes a part of the draft. If that fails, so does the future.
    pub(crate) fn serialize(&mut self, value: &impl serde::Serialize) -> Vec<u8> {
        self.or_fail(serde_json::to_vec(value).map_err(Failure::from))
    }

    /// Returns a part of the draft, or a placeholder if it is an error, with which the future then fails.
    pub(crate) fn or_fail<T: Default>(&mut self, part: Result<T, Failure>) -> T {
        part.unwrap_or_else(|failure| {
            self.error = Some(failure);
            T::default()
        })
    }

    /// Queues the step at once, and has it carried out even if this future is dropped.
    pub(crate) fn detach(&mut self, build: impl FnOnce(D) -> (Step, String)) {
        if let Some(draft) = self.draft.take() {
            self.enqueue(build(draft));
            self.queue.detached.borrow_mut().extend(self.slot.clone());
        }
    }

    fn enqueue(&mut self, (step, label): (Step, String)) {
        self.can_withdraw = step.can_withdraw();
        self.label = label;
        let slot = self.slot.insert(Rc::default());
        self.queue.starts.borrow_mut().push((step, Rc::downgrade(slot)));
    }

    /// Returns the step's handle and response. On the first poll, `build` turns the draft into a step and its label.
    pub(crate) fn poll(
        &mut self,
        cx: &task::Context<'_>,
        build: impl FnOnce(D) -> (Step, String),
    ) -> Poll<Result<(u32, Response), Failure>> {
        if let Some(draft) = self.draft.take() {
            if let Some(error) = self.error.take() {
                return Poll::Ready(Err(error));
            }
            self.enqueue(build(draft));
        }
        let slot = self.slot.as_ref().expect("a step cannot be polled after it has completed");
        slot.waker.set(Some(cx.waker().clone()));
        self.take_result().map_or(Poll::Pending, Poll::Ready)
    }

    /// Takes the result if the executor has received it.
    pub(crate) fn take_result(&mut self) -> Option<Result<(u32, Response), Failure>> {
        let slot = self.slot.as_ref()?;
        let handle = slot.handle.get()?;
        let result = slot.result.take()?;
        self.slot = None;
        Some(match result {
            Ok(response) => Ok((handle, response)),
            Err((kind, message)) => Err(Failure::Step { kind, reason: self.reason(handle, &message), response: None }),
        })
    }

    pub(crate) fn reason(&self, handle: u32, message: &str) -> String {
        format!("step {handle} ({}) failed: {message}", self.label)
    }
}

impl<D> Drop for StepFuture<'_, D> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.as_ref().filter(|slot| self.can_withdraw && !slot.has_completed.get()) {
            self.queue.withdrawals.borrow_mut().extend(slot.handle.get());
        }
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

struct Executor<'a, H> {
    queue: &'a StepQueue,
    host: &'a mut H,
    /// The steps that the host will complete, by handle.
    outstanding: BTreeMap<u32, Weak<Slot>>,
}

impl<H: StepHost> Executor<'_, H> {
    fn start_steps(&mut self) {
        for (step, weak) in self.queue.starts.borrow_mut().drain(..) {
            let Some(slot) = weak.upgrade() else { continue };
            let handle = self.host.start(step);
            slot.handle.set(Some(handle));
            self.outstanding.insert(handle, weak);
        }
    }

    /// Passes the queue to the host, and delivers one completion.
    fn wait(&mut self) -> Result<(), Failure> {
        // Withdrawals come first, so that a signal which they release can go to a new wait.
        for handle in self.queue.withdrawals.take() {
            self.outstanding.remove(&handle);
            self.host.withdraw(handle);
        }
        self.start_steps();
        if self.outstanding.is_empty() {
            return Err(Failure::reject("the flow awaits something other than a step; use `ctx.sleep` to wait"));
        }
        let (handle, result) = self.host.next();
        if let Some(slot) = self.outstanding.remove(&handle).and_then(|slot| slot.upgrade()) {
            slot.has_completed.set(true);
            slot.result.set(Some(result));
            if let Some(waker) = slot.waker.take() {
                waker.wake();
            }
        }
        Ok(())
    }
}

/// Runs a flow to its end.
pub(crate) fn drive<C: Connector>(ctx: &Context, host: &mut impl StepHost) -> Result<Output, Failure> {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut flow = pin!(C::run(ctx));
    let mut executor = Executor { queue: &ctx.steps, host, outstanding: BTreeMap::new() };
    let result = loop {
        if let Poll::Ready(result) = flow.as_mut().poll(&mut task::Context::from_waker(&waker)) {
            break result;
        }
        if !woken.0.swap(false, Ordering::Relaxed) {
            executor.wait()?;
        }
    };
    match result {
        // The host stores the detached steps with the output, and withdraws whatever is left.
        Ok(()) => executor.start_steps(),
        // Another step would forbid the retry. The flow comes to its detached steps again afterwards.
        Err(Failure::RetryStep { .. }) => {}
        // The host does not store the new steps of a flow that fails.
        Err(_) => {
            while ctx.steps.detached.borrow().iter().any(|slot| !slot.has_completed.get()) {
                executor.wait()?;
            }
        }
    }
    result.map(|()| ctx.output.take())
}
