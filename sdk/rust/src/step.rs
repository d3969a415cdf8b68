//! Steps, and the executor that drives a flow through them.
//!
//! A *flow* is the connector's `async fn`, which `export.rs` passes to [`drive`]. A *step* is an operation that the
//! host carries out and records for it, such as a request or a sleep. Every step's future wraps a [`StepFuture`]. In a
//! *replay*, the host runs the flow again from the start, and answers its steps from the record.
//!
//! The flow is polled until it is idle. The steps that it is then waiting for are started, those that it has dropped are
//! withdrawn, and it is polled again after each completion. The host repeats the completions in the same order on a replay,
//! so the flow takes the same path. A completion wakes only its own future, so its cost does not depend on the others.
//!
//! A flow can keep a future without polling it, and such a wait must not consume a signal. So before the executor
//! waits, it *probes* the waits: it wakes them, and withdraws those that are then not polled.
//!
//! All timeouts share the host's one timer. The executor adds up how long that has run, and sets it to the next
//! deadline.
//!
//! The host identifies a step by its *handle*, a number. To *withdraw* a step is to give it up before it completes. A
//! *shielded* step is carried out even if the run is cancelled. A *compensation* is the clean-up that a flow does with
//! shielded steps. The *output* is what the host stores when the flow returns, such as messages, timers and state.

mod linger;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{self, Poll, Wake, Waker};
use std::time::Duration;

use self::linger::Skips;
use crate::bindings::forebay::connector::steps::{self, ErrorKind, Outcome, Response};
pub(crate) use crate::bindings::forebay::connector::steps::{Scope, Step};
use crate::bindings::forebay::connector::types::Due;
use crate::encode::write_json;
use crate::time::millis;
use crate::{Connector, Context, Failure, Output, Timestamp, clock};

/// Bounds how many waits are probed each time that the flow is idle. If it has more, they take turns.
const PROBED_WAITS_MAX: usize = 64;

/// Roughly what a step adds to the journal, apart from its bodies.
const STEP_BYTES: usize = 1_024;

/// The reason why a step did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepErrorKind {
    /// The response has this status, which is neither 2xx nor [allowed](crate::Request::allow).
    Status(u16),
    /// The request may or may not have taken effect.
    Uncertain,
    /// No attempt got a response, the request cannot be sent, or the child has failed.
    Failed,
    /// The flow is older than `limits.flow_age_seconds`, or a request has got no response within its retry time.
    Expired,
    /// An operator cancelled the run, the step or the child.
    Cancelled,
    /// The response exceeds `limits.blob_mib` or the tenant's quota, or a signal or records `limits.response_kib`.
    TooLarge,
    /// A wait without a timeout has reached `limits.flow_age_seconds`, or a [timeout](Context::timeout) has elapsed.
    TimedOut,
    /// The host does not allow the step, which had no effect. An example is a URL that belongs to no destination.
    Refused,
    /// A record has another version than the write [requires](crate::WriteRecords::if_version), so nothing has changed.
    Conflict,
}

pub(crate) type StepResult = Result<Response, (StepErrorKind, String)>;

/// What the executor must know about a step after it has passed it to the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Request,
    /// A wait for a signal or a callback.
    Wait,
    Sleep {
        ends_at: Timestamp,
    },
    /// The wait for a child.
    Call,
    /// A step that ends when it is stored, and so cannot be withdrawn.
    Immediate,
}

impl Step {
    pub(crate) fn class(&self) -> Class {
        match self {
            Self::Request(_) => Class::Request,
            Self::Wait(_) | Self::WaitCallback(_) => Class::Wait,
            Self::Sleep(Due::Now) => Class::Sleep { ends_at: clock::now() },
            Self::Sleep(Due::After(delay)) => Class::Sleep { ends_at: clock::now() + Duration::from_millis(*delay) },
            Self::Sleep(Due::At(time)) => Class::Sleep { ends_at: Timestamp::from_millis(*time) },
            Self::Call(_) => Class::Call,
            Self::CreateCallback | Self::Start(_) | Self::Signal(_) | Self::Respond(_) => Class::Immediate,
            Self::GetRecords(_) | Self::ListRecords(_) | Self::WriteRecords(_) => Class::Immediate,
            Self::BeginRound | Self::DeleteRecords(_) => Class::Immediate,
        }
    }
}

/// The state that the futures of a flow share with the executor.
#[derive(Default)]
pub(crate) struct StepQueue {
    /// The steps that were first polled since the flow last waited. Those that it has dropped again are not started.
    starts: RefCell<Vec<(Step, Rc<Slot>)>>,
    /// The handle and class of each step whose future was dropped after the host had started it.
    withdrawals: RefCell<Vec<(u32, Class)>>,
    /// The waits that may be pending, in the order in which they are to be probed.
    waits: RefCell<VecDeque<Rc<Slot>>>,
    /// Set while a [compensation](Context::compensate) is polled.
    pub(crate) is_shielded: Cell<bool>,
    /// The compensations that have begun and not ended.
    pub(crate) compensations: Cell<usize>,
    /// Whether the flow has changed any of its output since [`linger`] last moved its clocks ahead. That module does so
    /// after the flow has returned, to see whether a sleeping task is worth waiting for.
    pub(crate) has_new_output: Cell<bool>,
    /// An estimate of the journal's size, from the responses so far.
    pub(crate) journal_bytes: Cell<usize>,
    /// Whether the flow has learned that its run has been cancelled.
    is_cancelled: Cell<bool>,
    /// Whether the flow has changed its messages, timers or state after it learned of the cancellation, outside a
    /// compensation. It has then ignored the cancellation, so the run ends as cancelled and that output is not stored.
    has_late_output: Cell<bool>,
    /// The handles of the waits that have received a signal and not returned it, in the order of their completion. A
    /// signal is a message from outside the run. `wait.rs` uses this order to let the earliest one win a race.
    unread: RefCell<Vec<u32>>,
    /// The milliseconds for which the host's timer has run in total.
    timer_clock: Cell<u64>,
    /// The timeouts that have not elapsed, earliest first.
    deadlines: RefCell<BTreeMap<DeadlineKey, Waker>>,
    deadline_count: Cell<u64>,
}

impl StepQueue {
    /// Gives up a step, unless it has ended or cannot be withdrawn.
    fn discard(&self, slot: &Slot) {
        match slot.state.get() {
            State::Queued => slot.state.set(State::Discarded),
            State::Started(handle) if slot.class != Class::Immediate => {
                slot.state.set(State::Discarded);
                self.withdrawals.borrow_mut().push((handle, slot.class));
            }
            State::Started(_) | State::Completed(_) | State::Discarded => {}
        }
    }

    /// Notes a change of the flow's messages, timers or state. After a cancellation, only a compensation may make one.
    pub(crate) fn add_output(&self) {
        if self.is_cancelled.get() && !self.is_shielded.get() {
            self.has_late_output.set(true);
        }
    }
}

/// Orders the timeouts by when they elapse, and then by when they were created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeadlineKey {
    /// The value of [`StepQueue::timer_clock`] at which the timeout elapses.
    due_ms: u64,
    number: u64,
}

/// The end of a timeout.
pub(crate) struct Deadline<'a> {
    queue: &'a StepQueue,
    key: DeadlineKey,
}

impl<'a> Deadline<'a> {
    pub(crate) fn new(queue: &'a StepQueue, delay: Duration) -> Self {
        let number = queue.deadline_count.replace(queue.deadline_count.get() + 1);
        let due_ms = queue.timer_clock.get().saturating_add(millis(delay));
        Self { queue, key: DeadlineKey { due_ms, number } }
    }

    pub(crate) fn poll(&self, cx: &task::Context<'_>) -> Poll<()> {
        if self.key.due_ms <= self.queue.timer_clock.get() {
            return Poll::Ready(());
        }
        self.queue.deadlines.borrow_mut().insert(self.key, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Deadline<'_> {
    fn drop(&mut self) {
        self.queue.deadlines.borrow_mut().remove(&self.key);
    }
}

/// The state of one step, which its future shares with the executor.
struct Slot {
    class: Class,
    is_shielded: bool,
    scope: Option<Scope>,
    state: Cell<State>,
    result: Cell<Option<StepResult>>,
    waker: Cell<Option<Waker>>,
}

impl Slot {
    fn new(class: Class, is_shielded: bool, scope: Option<Scope>) -> Rc<Self> {
        let state = Cell::new(State::Queued);
        Rc::new(Self { class, is_shielded, scope, state, result: Cell::new(None), waker: Cell::new(None) })
    }

    fn is_pending(&self) -> bool {
        matches!(self.state.get(), State::Queued | State::Started(_))
    }

    fn complete(&self, handle: u32, result: StepResult) {
        self.state.set(State::Completed(handle));
        self.result.set(Some(result));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns `true` if the step has an effect, as opposed to only waiting.
    fn is_work(&self) -> bool {
        matches!(self.class, Class::Request | Class::Immediate)
    }
}

/// How far a step has come. The numbers are its handle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Queued,
    /// Its future was dropped, or is a wait that is no longer polled. So it is not started, or is withdrawn.
    Discarded,
    Started(u32),
    Completed(u32),
}

/// The common part of the futures of all steps.
///
/// `D` is the step's *draft*: its parameters, which builder methods can change until the first poll.
pub(crate) struct StepFuture<'a, D> {
    queue: &'a StepQueue,
    draft: Option<D>,
    /// Set if the step is not for the run's own connection.
    pub(crate) scope: Option<Scope>,
    /// An error in the draft, which is returned instead of starting the step.
    error: Option<Failure>,
    /// Set from the first poll until the result is taken.
    slot: Option<Rc<Slot>>,
    /// Whether the step goes on if this future is dropped.
    is_detached: bool,
    /// Describes the step in failure reasons.
    label: String,
}

/// A wait that has received a signal, and whose future was dropped before it returned that.
pub(crate) struct UnreadWait {
    pub(crate) handle: u32,
    slot: Rc<Slot>,
}

impl<'a, D> StepFuture<'a, D> {
    pub(crate) fn new(queue: &'a StepQueue, draft: D) -> Self {
        Self {
            queue,
            draft: Some(draft),
            scope: None,
            error: None,
            slot: None,
            is_detached: false,
            label: String::new(),
        }
    }

    pub(crate) fn draft(&mut self) -> &mut D {
        self.draft.as_mut().expect("a step cannot be changed after it has been polled")
    }

    pub(crate) fn is_draft(&self) -> bool {
        self.draft.is_some()
    }

    /// Ends the future without starting the step.
    pub(crate) fn take_draft(&mut self) -> Result<D, Failure> {
        let draft = self.draft.take().expect("a step cannot be changed after it has been polled");
        self.error.take().map_or(Ok(draft), Err)
    }

    /// Returns `true` for a wait that was withdrawn because it was not being polled.
    pub(crate) fn is_discarded(&self) -> bool {
        self.slot.as_ref().is_some_and(|slot| slot.state.get() == State::Discarded)
    }

    /// Makes the next poll start another step.
    pub(crate) fn restart(&mut self, draft: D) {
        self.draft = Some(draft);
        self.slot = None;
    }

    pub(crate) fn is_terminated(&self) -> bool {
        self.draft.is_none() && self.slot.is_none()
    }

    /// Serializes a part of the draft. If that fails, so does the future.
    pub(crate) fn serialize(&mut self, value: &impl serde::Serialize) -> Vec<u8> {
        self.or_fail(write_json(value).map(String::into_bytes))
    }

    /// Returns a part of the draft, or a placeholder if it is an error, with which the future then fails.
    pub(crate) fn or_fail<T: Default>(&mut self, part: Result<T, Failure>) -> T {
        part.unwrap_or_else(|failure| {
            self.error = Some(failure);
            T::default()
        })
    }

    /// Queues the step at once, and has it carried out even if this future is dropped.
    pub(crate) fn detach(&mut self, build: impl FnOnce(D) -> (Step, String)) -> Result<(), Failure> {
        self.is_detached = true;
        self.enqueue(build)
    }

    /// Queues the step unless that has happened. `build` turns the draft into a step and its label.
    fn enqueue(&mut self, build: impl FnOnce(D) -> (Step, String)) -> Result<(), Failure> {
        if self.is_draft() {
            let (step, label) = build(self.take_draft()?);
            let slot = Slot::new(step.class(), self.queue.is_shielded.get(), self.scope.take());
            self.label = label;
            self.slot = Some(Rc::clone(&slot));
            if slot.class == Class::Wait {
                self.queue.waits.borrow_mut().push_back(Rc::clone(&slot));
            }
            self.queue.starts.borrow_mut().push((step, slot));
        }
        Ok(())
    }

    /// Returns the step's handle and response. The first poll queues it.
    pub(crate) fn poll(
        &mut self,
        cx: &task::Context<'_>,
        build: impl FnOnce(D) -> (Step, String),
    ) -> Poll<Result<(u32, Response), Failure>> {
        self.enqueue(build)?;
        let slot = self.slot.as_ref().expect("a step cannot be polled after it has completed");
        let (State::Completed(handle), Some(result)) = (slot.state.get(), slot.result.take()) else {
            slot.waker.set(Some(cx.waker().clone()));
            return Poll::Pending;
        };
        if let Some((_, rank)) = self.unread_rank() {
            self.queue.unread.borrow_mut().remove(rank);
        }
        self.slot = None;
        Poll::Ready(match result {
            Ok(response) => Ok((handle, response)),
            Err((kind, message)) => Err(Failure::Step { kind, reason: self.reason(handle, &message), response: None }),
        })
    }

    /// If this is a wait that has received a signal, returns its handle and the number of earlier unread signals.
    pub(crate) fn unread_rank(&self) -> Option<(u32, usize)> {
        let slot = self.slot.as_ref().filter(|slot| slot.class == Class::Wait)?;
        let State::Completed(handle) = slot.state.get() else { return None };
        Some((handle, self.queue.unread.borrow().iter().position(|other| *other == handle)?))
    }

    /// Ends the future if it is a wait that has received a signal.
    pub(crate) fn take_unread(&mut self) -> Option<UnreadWait> {
        let (handle, _) = self.unread_rank()?;
        Some(UnreadWait { handle, slot: self.slot.take()? })
    }

    /// Returns the signal of another wait instead of starting a step. The host delivers a signal only once, so it would
    /// be lost with the dropped wait that received it.
    pub(crate) fn adopt(&mut self, wait: UnreadWait) {
        self.draft = None;
        self.slot = Some(wait.slot);
    }

    pub(crate) fn reason(&self, handle: u32, message: &str) -> String {
        format!("step {handle} ({}) failed: {message}", self.label)
    }
}

impl<D> Drop for StepFuture<'_, D> {
    fn drop(&mut self) {
        if !self.is_detached
            && let Some(slot) = &self.slot
        {
            self.queue.discard(slot);
        }
    }
}

/// The flow's waker. It only sets a flag, which tells [`drive`] to poll again before it waits for the host.
#[derive(Default)]
struct Woken(AtomicBool);

impl Woken {
    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Passes a flow's steps to the host, and their completions back to their futures.
struct Executor<'a> {
    queue: &'a StepQueue,
    /// The steps that the host will complete, by handle.
    outstanding: BTreeMap<u32, Rc<Slot>>,
    /// The value that was last passed to `steps::shield`.
    is_shielded: bool,
    /// How far `linger.rs` has moved the clocks ahead.
    skips: Skips,
    /// The waits that have been woken to see whether they are polled.
    probed: Vec<Rc<Slot>>,
}

impl Executor<'_> {
    /// Begins a probe and returns `true`, after which the flow must be polled. The next call ends it.
    fn probe_waits(&mut self) -> bool {
        let mut waits = self.queue.waits.borrow_mut();
        if self.probed.is_empty() {
            let pending = std::iter::from_fn(|| waits.pop_front()).filter(|slot| slot.is_pending());
            self.probed.extend(pending.take(PROBED_WAITS_MAX));
            self.probed.iter().filter_map(|slot| slot.waker.take()).for_each(Waker::wake);
            return !self.probed.is_empty();
        }
        for slot in self.probed.drain(..) {
            // A poll has stored a waker again.
            if let Some(waker) = slot.waker.take() {
                slot.waker.set(Some(waker));
                waits.push_back(slot);
            } else {
                self.queue.discard(&slot);
            }
        }
        false
    }

    /// Tells the host whether the next steps are shielded, if that has changed.
    fn shield(&mut self, is_shielded: bool) {
        if self.is_shielded != is_shielded {
            self.is_shielded = is_shielded;
            steps::shield(is_shielded);
        }
    }

    fn flush_withdrawals(&mut self) {
        for (handle, _) in self.queue.withdrawals.take() {
            self.outstanding.remove(&handle);
            steps::withdraw(handle);
        }
    }

    /// Passes the queue to the host.
    fn flush(&mut self) {
        // Withdrawals come first, so that a signal which they release can go to a new wait.
        self.flush_withdrawals();
        for (step, slot) in self.queue.starts.take() {
            if slot.state.get() == State::Queued {
                self.shield(slot.is_shielded);
                let handle = match &slot.scope {
                    Some(scope) => steps::start_in(&step, scope),
                    None => steps::start(&step),
                };
                slot.state.set(State::Started(handle));
                self.outstanding.insert(handle, slot);
            }
        }
        // Otherwise the host would also shield the execution that takes over after `continue_as`.
        self.shield(false);
    }

    /// Waits for one completion or for the next deadline, and wakes the futures that it concerns.
    fn wait(&mut self) -> Result<(), Failure> {
        let timer = self.next_timeout();
        let elapsed = match timer {
            _ if !self.outstanding.is_empty() => self.receive(timer),
            // The host's timer needs a step to wait for. Like that timer, this sleep is not affected by a cancellation.
            Some(delay) => {
                self.shield(true);
                steps::start(&Step::Sleep(Due::After(delay)));
                steps::next(None);
                delay
            }
            None => {
                return Err(Failure::reject("the flow awaits something other than a step; use `ctx.sleep` to wait"));
            }
        };
        self.advance(elapsed);
        Ok(())
    }

    /// Returns the milliseconds until the next deadline.
    fn next_timeout(&self) -> Option<u64> {
        self.queue.deadlines.borrow().first_key_value().map(|(key, _)| key.due_ms - self.queue.timer_clock.get())
    }

    /// Advances the clock of the timeouts, and wakes those that have elapsed.
    fn advance(&self, elapsed: u64) {
        let queue = self.queue;
        queue.timer_clock.set(queue.timer_clock.get().saturating_add(elapsed));
        let mut deadlines = queue.deadlines.borrow_mut();
        while let Some(due) = deadlines.first_entry().filter(|first| first.key().due_ms <= queue.timer_clock.get()) {
            due.remove().wake();
        }
    }

    /// Delivers one completion, and returns how long the timer has run.
    fn receive(&mut self, timer: Option<u64>) -> u64 {
        let steps::Completion { handle, outcome, elapsed } = steps::next(timer);
        let result = match outcome {
            Outcome::Response(response) => {
                self.queue.journal_bytes.update(|bytes| bytes.saturating_add(STEP_BYTES + response.body.len()));
                Ok(response)
            }
            Outcome::Error(error) => {
                self.queue.is_cancelled.update(|is_cancelled| is_cancelled || error.kind == ErrorKind::RunCancelled);
                Err((error.kind.into(), error.message))
            }
            Outcome::Timer => return elapsed,
        };
        if let Some(slot) = self.outstanding.remove(&handle) {
            if result.is_ok() && slot.class == Class::Wait {
                self.queue.unread.borrow_mut().push(handle);
            }
            slot.complete(handle, result);
        }
        elapsed
    }

    fn has_work(&self) -> bool {
        self.outstanding.values().any(|slot| slot.is_work())
    }

    /// Passes the last starts and withdrawals to the host, once the flow has ended.
    fn finish(&mut self, result: &Result<(), Failure>) {
        // Only requests need to be withdrawn. The host withdraws the other steps when the run ends, and a run that is
        // retried may still want them.
        self.queue.withdrawals.borrow_mut().retain(|(_, class)| *class == Class::Request);
        self.flush();
        // The host stores new steps only when the flow waits or succeeds. So a flow that has failed must wait for those
        // with an effect, such as a detached request, or they would be lost.
        if result.is_err() && self.has_work() {
            for (handle, _) in self.outstanding.extract_if(.., |_, slot| !slot.is_work()) {
                steps::withdraw(handle);
            }
            while !self.outstanding.is_empty() {
                self.receive(None);
            }
        }
    }
}

/// Runs a flow to its end.
pub(crate) fn drive<C: Connector>(ctx: &Context) -> Result<Output, Failure> {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let cx = &mut task::Context::from_waker(&waker);
    let mut flow = pin!(C::run(ctx));
    let mut executor = Executor {
        queue: &ctx.steps,
        outstanding: BTreeMap::new(),
        is_shielded: false,
        skips: Skips::default(),
        probed: Vec::new(),
    };
    // The loop goes on after the flow has returned, for as long as its spawned tasks have work to do.
    let mut returned = None;
    let mut result = loop {
        if returned.is_none()
            && let Poll::Ready(result) = flow.as_mut().poll(cx)
        {
            // The flow asks the host to send a request again. Return without withdrawing anything, because the flow
            // will be replayed, and then needs the steps that it has dropped while it returned this failure.
            if let Err(failure @ Failure::RetryStep { .. }) = result {
                return Err(failure);
            }
            returned = Some(result);
        }
        let has_tasks = ctx.tasks.poll(cx);
        // A task's request for a retry cannot wait for the flow's end, because the host can send a request again only
        // if no step has followed its response.
        if let Some(failure @ Failure::RetryStep { .. }) = &*ctx.tasks.failure.borrow() {
            return Err(failure.clone());
        }
        if !has_tasks && let Some(result) = returned {
            break result.and(ctx.tasks.failure.take().map_or(Ok(()), Err));
        }
        if woken.take() || executor.probe_waits() {
            continue;
        }
        if returned.is_none() {
            executor.flush();
            executor.wait()?;
        } else if !executor.linger()? {
            ctx.tasks.clear();
        }
    };
    // The last task may have changed the output, or detached a request, just after `linger` ended its sleep early. That
    // must not take effect before the sleep is really over.
    executor.catch_up()?;
    if result.is_ok() && ctx.steps.has_late_output.get() {
        let reason = "the run was cancelled, and the flow then changed its output outside `ctx.compensate`";
        result = Err(Failure::Step { kind: StepErrorKind::Cancelled, reason: reason.to_owned(), response: None });
    }
    executor.finish(&result);
    result.map(|()| ctx.output.take())
}
