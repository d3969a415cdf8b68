//! The steps of a run in a [`TestHost`], on a virtual clock.
//!
//! Everything that will happen is on a timeline, and the clock jumps to its next entry whenever the flow waits. The order of
//! completions, withdrawal and cancellation follow the rules of the real host.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::{HOST, Queued, SentRequest, SentSignal, StartedChild, Target, TestHost, blob, due_time, response};
use crate::export::bindings::forebay::connector::steps::{self, Address, Child, Response};
use crate::export::bindings::forebay::connector::types::Due;
use crate::step::{Step, StepHost, StepResult};
use crate::{Blob, Body, Header, HttpResponse, StepErrorKind, Timestamp};

/// The default of `limits.flow_age_seconds`, at which a wait without a timeout ends.
const FLOW_AGE: Duration = Duration::from_secs(90 * 86_400);

/// The default of `limits.response_kib`, in bytes. A larger body becomes a blob.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// A signal's name and key. The request to a callback URL is a signal named `callback`, with the URL as its key.
pub(super) type SignalAddress = (String, String);

/// A time, and a sequence number that orders what happens at the same time.
type Moment = (Timestamp, u64);

#[derive(Debug, Clone)]
pub(super) enum Occurrence {
    Signal(SignalAddress, Response),
    Cancellation,
    /// Ends a step, unless something else has ended it.
    End(u32, StepResult),
}

/// What will happen, and the signals that have arrived. Signals outlast a run.
#[derive(Debug, Clone, Default)]
pub(super) struct Timeline {
    entries: BTreeMap<Moment, Occurrence>,
    sequence: u64,
    signals: BTreeMap<SignalAddress, BTreeMap<Moment, Response>>,
}

impl Timeline {
    pub(super) fn add(&mut self, at: Timestamp, occurrence: Occurrence) {
        self.entries.insert((at, self.sequence), occurrence);
        self.sequence += 1;
    }

    /// Counts the signals that have arrived or will arrive, and that no run has consumed.
    pub(super) fn unconsumed_signals(&self) -> usize {
        let future = self.entries.values().filter(|occurrence| matches!(occurrence, Occurrence::Signal(..)));
        future.count() + self.signals.values().map(BTreeMap::len).sum::<usize>()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cancellation {
    None,
    /// The flow does not know yet, and the steps that it starts end without an effect.
    Requested,
    Delivered,
}

struct Entry {
    step: Step,
    end: Option<(Timestamp, StepResult)>,
    /// The arrival of the signal that a wait has consumed.
    signal: Option<Moment>,
}

/// The steps of one run, which is replayed whenever it retries one.
pub(super) struct Journal<'a> {
    host: &'a mut TestHost,
    now: Timestamp,
    expire_at: Timestamp,
    cancellation: Cancellation,
    /// By handle.
    entries: Vec<Entry>,
    /// Steps that have not ended.
    pending: BTreeSet<u32>,
    /// The waits at each address, in the order of their start. Some may have ended.
    waits: BTreeMap<SignalAddress, VecDeque<u32>>,
    /// Steps that have ended, in the order in which the flow will receive them: by time, but cancellations last.
    available: BTreeSet<(bool, Timestamp, u32)>,
    /// The order in which the flow has received steps.
    history: Vec<u32>,
    /// The number of steps that the current execution has started.
    started: u32,
    /// The number of completions that it has received.
    received: usize,
}

impl<'a> Journal<'a> {
    pub(super) fn new(host: &'a mut TestHost, now: Timestamp) -> Self {
        host.answer = None;
        for (delay, occurrence) in std::mem::take(&mut host.scheduled) {
            host.timeline.add(now + delay, occurrence);
        }
        Self {
            host,
            now,
            expire_at: now + FLOW_AGE,
            cancellation: Cancellation::None,
            entries: Vec::new(),
            pending: BTreeSet::new(),
            waits: BTreeMap::new(),
            available: BTreeSet::new(),
            history: Vec::new(),
            started: 0,
            received: 0,
        }
    }

    /// Sends a request again, and prepares a replay.
    pub(super) fn retry(&mut self, handle: u32) {
        let position = self.history.iter().position(|&other| other == handle).expect("the flow has received the step");
        for later in self.history.split_off(position).into_iter().skip(1) {
            self.available.extend(self.completion_order(later));
        }
        self.started = 0;
        self.received = 0;
        self.carry_out(handle);
    }

    /// Ends the run, which withdraws the steps that it has not received.
    pub(super) fn close(mut self) {
        (0..self.entries.len() as u32).for_each(|handle| self.withdraw(handle));
        self.host.timeline.entries.retain(|_, occurrence| matches!(occurrence, Occurrence::Signal(..)));
    }

    fn carry_out(&mut self, handle: u32) {
        self.pending.insert(handle);
        if self.cancellation == Cancellation::Requested {
            return self.end(handle, cancelled());
        }
        let (at, result) = match self.entries[handle as usize].step.clone() {
            Step::Request(step) => self.send(step),
            Step::Sleep(due) => (due_time(due.into(), self.now), Ok(ok(""))),
            Step::Wait((Address { name, key }, timeout)) => return self.wait(handle, (name, key), timeout),
            Step::WaitCallback((url, timeout)) => return self.wait(handle, callback_address(url), timeout),
            Step::CreateCallback => {
                self.host.callbacks += 1;
                let url = format!("https://forebay.test/callbacks/{}", self.host.callbacks);
                if let Some(Queued { result: Ok(request), latency, .. }) =
                    self.host.take(|target| *target == Target::Callback)
                {
                    self.host
                        .timeline
                        .add(self.now + latency, Occurrence::Signal(callback_address(url.clone()), request));
                }
                (self.now, Ok(ok(url)))
            }
            Step::Start(child) => {
                self.record_child(child);
                (self.now, Ok(ok(format!("run_{:032x}", self.host.children.len()))))
            }
            Step::Call(child) => {
                let flow = Target::Flow(child.flow.clone());
                let Some(Queued { result, latency, .. }) = self.host.take(|target| *target == flow) else {
                    panic!("no result is queued for the child `{}`", child.flow)
                };
                self.record_child(child);
                (self.now + latency, result)
            }
            Step::Signal((Address { name, key }, body)) => {
                let signal = response(HttpResponse::new(200, "application/json", &*body));
                self.host.timeline.add(self.now, Occurrence::Signal((name.clone(), key.clone()), signal));
                self.host.signals.push(SentSignal { name, key, body });
                (self.now, Ok(ok("")))
            }
            Step::Respond(response) => {
                assert!(self.host.answer.replace(response.into()).is_none(), "the flow has already responded");
                (self.now, Ok(ok("")))
            }
        };
        self.host.timeline.add(at, Occurrence::End(handle, result));
    }

    /// Records a request, and returns the time and result of its end.
    fn send(&mut self, steps::Request { destination, request, options }: steps::Request) -> (Timestamp, StepResult) {
        let is_wanted = |target: &Target| match target {
            Target::Destination(prefix) if prefix.contains("://") => request.path.starts_with(prefix),
            Target::Destination(name) => destination.as_ref() == Some(name),
            Target::Flow(_) | Target::Callback => false,
        };
        let Some(Queued { mut result, latency, .. }) = self.host.take(is_wanted) else {
            let to = destination.map(|name| format!(" to `{name}`")).unwrap_or_default();
            panic!("no response is queued for {} {}{to}", request.method, request.path)
        };
        if let Ok(response) = &mut result {
            let is_stored = options.as_ref().is_some_and(|options| options.store) && response.status / 100 == 2;
            if is_stored || response.body.len() > RESPONSE_BYTES_MAX {
                let Blob { id, size, .. } = blob(std::mem::take(&mut response.body));
                response.blob = Some(steps::Blob { id, size });
            }
        }
        let timeout = options.as_ref().and_then(|options| options.timeout).map(Duration::from_millis);
        let attachments = options.into_iter().flat_map(|options| options.attachments);
        let blobs = attachments.map(|steps::Attachment { position, blob, offset, length }| {
            (position as usize, Blob { id: blob, offset, size: length })
        });
        self.host.requests.push(SentRequest {
            destination,
            method: request.method,
            path: request.path,
            headers: request.headers.into_iter().map(Header::from).collect(),
            body: Body { bytes: request.body, blobs: blobs.collect() }.into(),
            timeout,
        });
        (self.now + latency, result)
    }

    fn record_child(&mut self, Child { flow, input, source_key }: Child) {
        self.host.children.push(StartedChild { flow, input, source_key });
    }

    fn wait(&mut self, handle: u32, address: SignalAddress, timeout: Option<Due>) {
        let deadline = timeout.map_or(self.expire_at.max(self.now), |due| due_time(due.into(), self.now));
        let timed_out = Err((StepErrorKind::TimedOut, "no signal arrived in time".to_owned()));
        self.host.timeline.add(deadline, Occurrence::End(handle, timed_out));
        self.waits.entry(address.clone()).or_default().push_back(handle);
        self.pair(&address);
    }

    /// Gives the first signal at `address` to its first wait, if there are both.
    fn pair(&mut self, address: &SignalAddress) {
        let (Some(signals), Some(waits)) = (self.host.timeline.signals.get_mut(address), self.waits.get_mut(address))
        else {
            return;
        };
        while waits.pop_front_if(|handle| !self.pending.contains(handle)).is_some() {}
        if let Some(&handle) = waits.front()
            && let Some((arrival, signal)) = signals.pop_first()
        {
            self.entries[handle as usize].signal = Some(arrival);
            self.end(handle, Ok(signal));
        }
    }

    fn end(&mut self, handle: u32, result: StepResult) {
        if self.pending.remove(&handle) {
            self.entries[handle as usize].end = Some((self.now, result));
            self.available.extend(self.completion_order(handle));
        }
    }

    fn completion_order(&self, handle: u32) -> Option<(bool, Timestamp, u32)> {
        let (at, result) = self.entries[handle as usize].end.as_ref()?;
        Some((matches!(result, Err((StepErrorKind::Cancelled, _))), *at, handle))
    }

    /// Advances the clock to the next entry of the timeline.
    fn advance(&mut self) {
        let (moment, occurrence) = self.host.timeline.entries.pop_first().expect("a pending step is on the timeline");
        self.now = self.now.max(moment.0);
        match occurrence {
            Occurrence::End(handle, result) => self.end(handle, result),
            Occurrence::Signal(address, signal) => {
                self.host.timeline.signals.entry(address.clone()).or_default().insert(moment, signal);
                self.pair(&address);
            }
            Occurrence::Cancellation if self.cancellation == Cancellation::None => {
                self.cancellation = Cancellation::Requested;
                for handle in self.pending.clone() {
                    if self.entries[handle as usize].step.can_withdraw() {
                        self.end(handle, cancelled());
                    }
                }
            }
            Occurrence::Cancellation => {}
        }
    }

    /// Takes the step that the flow receives next. It learns of its cancellation only after all real outcomes.
    fn take_available(&mut self) -> Option<u32> {
        let &(is_cancelled, _, handle) = self.available.first()?;
        if is_cancelled && self.cancellation == Cancellation::Requested {
            if !self.pending.is_empty() {
                return None;
            }
            self.cancellation = Cancellation::Delivered;
        }
        self.available.pop_first();
        Some(handle)
    }
}

impl StepHost for Journal<'_> {
    fn start(&mut self, step: Step) -> u32 {
        let handle = self.started;
        self.started += 1;
        if handle as usize == self.entries.len() {
            self.entries.push(Entry { step, end: None, signal: None });
            self.carry_out(handle);
        }
        handle
    }

    fn withdraw(&mut self, handle: u32) {
        self.pending.remove(&handle);
        if !self.completion_order(handle).is_some_and(|order| self.available.remove(&order)) {
            return;
        }
        let Entry { step, end: Some((_, Ok(signal))), signal: Some(arrival) } = &self.entries[handle as usize] else {
            return;
        };
        let address = match step.clone() {
            Step::Wait((Address { name, key }, _)) => (name, key),
            Step::WaitCallback((url, _)) => callback_address(url),
            _ => unreachable!("only waits consume signals"),
        };
        self.host.timeline.signals.entry(address.clone()).or_default().insert(*arrival, signal.clone());
        self.pair(&address);
    }

    fn next(&mut self) -> (u32, StepResult) {
        while self.received == self.history.len() {
            match self.take_available() {
                Some(handle) => self.history.push(handle),
                None => self.advance(),
            }
        }
        let handle = self.history[self.received];
        self.received += 1;
        let (at, result) = self.entries[handle as usize].end.clone().expect("a received step has ended");
        HOST.with_borrow_mut(|host| host.now = host.now.max(Some(at)));
        (handle, result)
    }
}

fn callback_address(url: String) -> SignalAddress {
    ("callback".to_owned(), url)
}

fn ok(body: impl Into<Vec<u8>>) -> Response {
    response(HttpResponse { body: body.into(), ..HttpResponse::empty(200) })
}

fn cancelled() -> StepResult {
    Err((StepErrorKind::Cancelled, "the run was cancelled".to_owned()))
}
