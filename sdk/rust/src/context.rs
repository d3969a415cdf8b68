//! [`Context`], through which a flow reads its event and produces its output.
//!
//! A *flow* is the pack's function that handles an event. The event's *source* is the object that it is about, such as
//! an order, and state and timers belong to that source. `export.rs` creates one context for each call by the host. The
//! methods that start steps, such as requests and sleeps, are in the files of those steps.
//!
//! A *step* is carried out and recorded by the host at once, whereas the *output* is stored only when the flow returns.
//! A change of messages, timers or state calls `add_output`, which makes the run end as cancelled if the change comes
//! after a cancellation and outside `compensate`. A *successor* is the flow that takes over after `continue_as`.

use std::cell::{Cell, RefCell, RefMut};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::collect::into_batch;
use crate::decode::read_json;
use crate::encode::write_json;
use crate::host::{self, state_limit};
use crate::step::StepQueue;
use crate::task::Tasks;
use crate::wait::UnreadSignals;
use crate::{Destination, Due, Event, Failure, Message, Output, Reading, StateChange, Timer, Trigger};

/// The inputs and effects of a flow. Messages, timers and state take effect together, when the flow returns `Ok`.
pub struct Context {
    /// Never empty.
    events: Vec<Event>,
    state: Option<Vec<u8>>,
    readings: Vec<Reading>,
    pub(crate) output: RefCell<Output>,
    pub(crate) steps: StepQueue,
    pub(crate) tasks: Tasks,
    pub(crate) unread_signals: UnreadSignals,
}

thread_local! {
    static CURRENT: Cell<Option<&'static Context>> = const { Cell::new(None) };
}

impl Context {
    pub(crate) fn new(event: Event, state: Option<Vec<u8>>, readings: Vec<Reading>) -> Self {
        Self {
            events: into_batch(event),
            state,
            readings,
            output: RefCell::default(),
            steps: StepQueue::default(),
            tasks: Tasks::default(),
            unread_signals: UnreadSignals::default(),
        }
    }

    /// Makes this the [current](Self::current) context. Leaking it costs nothing, because a Wasm instance runs one flow
    /// and is then discarded.
    pub(crate) fn make_current(self) -> &'static Self {
        let ctx = &*Box::leak(Box::new(self));
        CURRENT.set(Some(ctx));
        ctx
    }

    /// Returns the context of the running flow, for code that cannot borrow it, such as a [task](crate::spawn).
    ///
    /// # Panics
    ///
    /// Panics outside [`Connector::run`](crate::Connector::run).
    #[track_caller]
    pub fn current() -> &'static Self {
        CURRENT.get().expect("steps and tasks are available only within `Connector::run`")
    }

    /// Borrows the output, and notes the change. After the flow has returned, `step/linger.rs` ends a spawned task's
    /// sleep early, and keeps the run open for the real delay only if the task then has an effect, such as this one.
    pub(crate) fn output_mut(&self) -> RefMut<'_, Output> {
        self.steps.has_new_output.set(true);
        self.output.borrow_mut()
    }

    /// Returns the event, or the newest of the [`events`](Self::events).
    pub fn event(&self) -> &Event {
        &self.events[self.events.len() - 1]
    }

    /// Returns all events that the run has [collected](crate::Collect), oldest first. Other runs have one.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the name of the timer that triggered this flow, if one did. Its payload is the event's body.
    pub fn timer(&self) -> Option<&str> {
        match &self.event().trigger {
            Trigger::Timer(name) => Some(name),
            Trigger::Webhook | Trigger::Schedule | Trigger::Start => None,
        }
    }

    /// Returns the ID of the connection that the run belongs to, such as `gmail.2`, or `None` for a run of the tenant.
    pub fn connection(&self) -> Option<String> {
        host::connection()
    }

    /// Returns a client for one of the `destinations` in `pack.toml`.
    pub fn destination<'a>(&'a self, name: &'a str) -> Destination<'a> {
        Destination { queue: &self.steps, name, connection: None }
    }

    /// Sends a message after the flow has finished.
    pub fn send(&self, message: Message) {
        self.steps.add_output();
        self.output_mut().messages.push(message);
    }

    /// Returns the state of the event's source, including this flow's changes.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::InvalidInput`] if the stored JSON does not match `T`.
    pub fn state<T: DeserializeOwned>(&self) -> Result<Option<T>, Failure> {
        let output = self.output.borrow();
        let state = match &output.state {
            StateChange::Keep => self.state.as_ref(),
            StateChange::Set(state) => Some(state),
            StateChange::Delete => None,
        };
        state.map(|state| read_json("state", state)).transpose()
    }

    /// Adds a tag by which this run can be found and erased, such as `order:9007`. Successors and replays inherit it.
    ///
    /// A flow may add 16 tags, each of 1 to 128 bytes without control characters. Any other fails the run.
    pub fn tag(&self, tag: impl AsRef<str>) {
        self.steps.has_new_output.set(true);
        host::tag(tag.as_ref());
    }

    /// Replaces the run's progress, which the application can read.
    ///
    /// It is stored when the flow next waits, returns or fails, and a successor begins with it. A value whose JSON exceeds
    /// 1,024 bytes fails the run.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::Reject`] if the value cannot be written as JSON.
    pub fn progress(&self, value: &impl Serialize) -> Result<(), Failure> {
        host::progress(write_json(value)?.as_bytes());
        Ok(())
    }

    /// Adds a value to the run's feed, which applications and browsers follow.
    ///
    /// It is stored when the flow next waits, returns or fails. A retry or a replay that emits the same again adds
    /// nothing. A `name` other than 1 to 63 of `a-z`, `0-9`, `-` and `_` fails the run, as does JSON of more than 16 KiB.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::Reject`] if the value cannot be written as JSON.
    pub fn emit(&self, name: &str, value: &impl Serialize) -> Result<(), Failure> {
        host::emit(name, write_json(value)?.as_bytes());
        Ok(())
    }

    /// Replaces the state of the event's source.
    ///
    /// # Errors
    ///
    /// Returns [`Failure::Reject`] if `pack.toml` has no `[state]`, or the JSON exceeds its `max_kib`.
    pub fn set_state(&self, state: &impl Serialize) -> Result<(), Failure> {
        let limit = state_limit().ok_or_else(|| Failure::reject("`set_state` needs `[state]` in pack.toml"))?;
        let state = write_json(state)?;
        if state.len() > limit as usize {
            return Err(Failure::Reject(format!(
                "the state is {} bytes, which exceeds {limit}: raise `state.max_kib`, or use `ctx.records()`",
                state.len()
            )));
        }
        self.steps.add_output();
        self.output_mut().state = StateChange::Set(state.into());
        Ok(())
    }

    /// Deletes the state of the event's source.
    pub fn delete_state(&self) {
        self.steps.add_output();
        self.output_mut().state = StateChange::Delete;
    }

    /// Runs a flow for this source after a delay or at a time, replacing its pending timer of the same name.
    pub fn set_timer(&self, name: &str, due: impl Into<Due>, payload: &impl Serialize) -> Result<(), Failure> {
        let timer = Timer { due: due.into(), body: write_json(payload)?.into() };
        self.steps.add_output();
        self.output_mut().timers.insert(name.to_owned(), Some(timer));
        Ok(())
    }

    /// Cancels a timer of this source, if it is pending.
    pub fn cancel_timer(&self, name: &str) {
        self.steps.add_output();
        self.output_mut().timers.insert(name.to_owned(), None);
    }

    /// Returns the results of the reads that [`prepare`](crate::Connector::prepare) requested.
    ///
    /// The host fetches them before the flow runs, in one request for many events. A *reader* in `pack.toml` names the
    /// API to ask.
    pub fn readings(&self) -> &[Reading] {
        &self.readings
    }

    /// Deserializes one of the [`readings`](Self::readings) as JSON. Returns `None` if the key was not found.
    pub fn reading<T: DeserializeOwned>(&self, reader: &str, key: &str) -> Result<Option<T>, Failure> {
        let found = self.readings.iter().find(|reading| reading.reader == reader && reading.key == key);
        found.and_then(|reading| reading.value.as_ref()).map(|value| read_json("the reading", value)).transpose()
    }

    /// Sets the run's result, which the API and a [calling](Self::call) parent receive: `return ctx.set_result(&total)`.
    ///
    /// Its JSON must fit in `limits.response_kib`.
    pub fn set_result(&self, result: &impl Serialize) -> Result<(), Failure> {
        self.output_mut().value = Some(write_json(result)?.into());
        Ok(())
    }

    /// Sets a short note for operators.
    pub fn note(&self, note: impl Into<String>) {
        self.output_mut().note = Some(note.into());
    }

    /// Marks the event as being of no interest: `return ctx.ignore("..")`.
    ///
    /// The flow must not also set a result, send messages or change timers or state.
    pub fn ignore(&self, reason: impl Into<String>) -> Result<(), Failure> {
        self.note(reason);
        self.output_mut().ignored = true;
        Ok(())
    }
}
