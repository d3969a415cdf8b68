//! The steps of a run in a [`TestHost`], on a virtual clock.
//!
//! Everything that will happen is on a timeline, and the clock jumps to its next entry whenever the flow waits. The order of
//! completions, timers, withdrawal and cancellation follow the rules of the real host.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::{HOST, Queued, SentRequest, SentSignal, StartedChild, Target, TestHost, blob, due_time, response};
use crate::export::bindings::forebay::connector::steps::{self, Address, Child, Response};
use crate::export::bindings::forebay::connector::types::Due;
use crate::step::{Class, Completion, Step, StepHost, StepResult};
use crate::{Blob, Body, Failure, Header, HttpResponse, Output, StepErrorKind, Timestamp};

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
    /// Begins another attempt of a request.
    Retry(u32, Queued),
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

    pub(super) fn forget_cancellations(&mut self) {
        self.entries.retain(|_, occurrence| !matches!(occurrence, Occurrence::Cancellation));
    }

    /// Forgets what would happen to the steps from this handle on.
    fn forget_steps(&mut self, first: u32) {
        self.entries
            .retain(|_, it| !matches!(it, Occurrence::End(step, _) | Occurrence::Retry(step, _) if *step >= first));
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
    /// The flow does not know yet.
    Requested,
    Delivered,
}

struct Entry {
    step: Step,
    is_shielded: bool,
    started_at: Timestamp,
    /// The attempts of a request, as indices into the host's `requests`.
    attempts: Vec<usize>,
    end: Option<(Timestamp, StepResult)>,
    /// The arrival of the signal that a wait has consumed.
    signal: Option<Moment>,
    /// Whether the run's cancellation has ended the step.
    is_cancelled: bool,
}

/// A completion that the flow has received.
#[derive(Clone, Copy)]
struct Reception {
    handle: u32,
    at: Timestamp,
    /// How long the timer has run.
    elapsed: u64,
    /// The number of steps that the flow had started.
    started: u32,
}

/// Orders completions by time, but cancellations last. The time of a wait is the arrival of its signal.
type CompletionOrder = (bool, Moment, u32);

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
    /// Those among them that are requests between two attempts.
    held: BTreeSet<u32>,
    /// The start of the latest attempt of any request.
    attempted_at: Timestamp,
    /// The waits at each address, in the order of their start. Some may have ended.
    waits: BTreeMap<SignalAddress, VecDeque<u32>>,
    /// Steps that have ended, in the order in which the flow will receive them.
    available: BTreeSet<CompletionOrder>,
    /// The order in which the flow has received steps.
    history: Vec<Reception>,
    /// The number of steps that the current execution has started.
    started: u32,
    /// The number of completions that it has received.
    received: usize,
    is_shielded: bool,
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
            held: BTreeSet::new(),
            attempted_at: now,
            waits: BTreeMap::new(),
            available: BTreeSet::new(),
            history: Vec::new(),
            started: 0,
            received: 0,
            is_shielded: false,
        }
    }

    /// Sends a request again, undoes the sleeps that have followed its response, and prepares a replay.
    pub(super) fn retry(&mut self, handle: u32) {
        let position = self.history.iter().position(|it| it.handle == handle).expect("the flow has received the step");
        let undone = self.history.split_off(position);
        let started = undone[0].started;
        let are_sleeps = self.entries.drain(started as usize..).all(|entry| matches!(entry.step, Step::Sleep(_)));
        assert!(are_sleeps, "only sleeps may come between a response and its `retry_after`");
        self.host.timeline.forget_steps(started);
        self.pending.retain(|other| *other < started);
        self.available.retain(|(.., other)| *other < started);
        for later in undone[1..].iter().filter(|later| later.handle < started) {
            self.available.extend(self.completion_order(later.handle));
        }
        self.started = 0;
        self.received = 0;
        self.is_shielded = false;
        self.carry_out(handle);
    }

    /// Ends the run once its requests have ended. That withdraws the steps that it has not received.
    pub(super) fn close(mut self, result: Result<Output, Failure>) -> Result<Output, Failure> {
        // A flow that fails has waited for them.
        while result.is_ok() && self.pending.iter().any(|&handle| self.entry(handle).step.class() == Class::Request) {
            self.advance();
        }
        HOST.with_borrow_mut(|host| host.now = host.now.max(Some(self.now)));
        (0..self.entries.len() as u32).for_each(|handle| self.withdraw(handle));
        self.host.timeline.forget_steps(0);
        let may_continue = self.cancellation == Cancellation::None;
        result.map(|output| Output { successor: output.successor.filter(|_| may_continue), ..output })
    }

    fn entry(&self, handle: u32) -> &Entry {
        &self.entries[handle as usize]
    }

    fn add_entry(&mut self, step: Step) {
        let Self { is_shielded, now: started_at, .. } = *self;
        let attempts = Vec::new();
        self.entries.push(Entry {
            step,
            is_shielded,
            started_at,
            attempts,
            end: None,
            signal: None,
            is_cancelled: false,
        });
    }

    fn is_refused(&self, handle: u32) -> bool {
        self.cancellation != Cancellation::None && !self.entry(handle).is_shielded
    }

    fn carry_out(&mut self, handle: u32) {
        self.pending.insert(handle);
        if self.is_refused(handle) {
            return self.cancel(handle);
        }
        let (at, result) = match self.entry(handle).step.clone() {
            Step::Request(step) => {
                let Some(queued) = self.take_response(&step) else {
                    let to = step.destination.map(|name| format!(" to `{name}`")).unwrap_or_default();
                    panic!("no response is queued for {} {}{to}", step.request.method, step.request.path)
                };
                return self.send(handle, queued);
            }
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
            Step::GetRecords(keys) => (self.now, Ok(response(self.host.records.get(keys)))),
            Step::ListRecords(range) => (self.now, Ok(response(self.host.records.list(range)))),
            Step::WriteRecords(writes) => (self.now, Ok(response(self.host.records.write(writes)))),
        };
        self.host.timeline.add(at, Occurrence::End(handle, result));
    }

    fn take_response(&mut self, step: &steps::Request) -> Option<Queued> {
        self.host.take(|target| match target {
            Target::Destination(prefix) if prefix.contains("://") => step.request.path.starts_with(prefix),
            Target::Destination(name) => step.destination.as_ref() == Some(name),
            Target::Flow(_) | Target::Callback => false,
        })
    }

    /// Begins an attempt of a request.
    fn send(&mut self, handle: u32, Queued { mut result, latency, .. }: Queued) {
        let Step::Request(steps::Request { destination, request, options }) = self.entry(handle).step.clone() else {
            unreachable!("only requests have attempts")
        };
        self.entries[handle as usize].attempts.push(self.host.requests.len());
        self.attempted_at = self.now;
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
            is_aborted: false,
        });
        self.host.timeline.add(self.now + latency, Occurrence::End(handle, result));
    }

    /// Returns the next attempt of a request that has got this result, if the host retries it.
    fn plan_retry(&mut self, handle: u32, result: &StepResult) -> Option<(Timestamp, Queued)> {
        let Entry { step: Step::Request(step), started_at, attempts, .. } = self.entry(handle) else { return None };
        let status = result.as_ref().ok()?.status;
        let at = self.now + Duration::from_secs(1 << (attempts.len() - 1).min(12));
        let is_final = step.options.as_ref().is_some_and(|options| {
            options.allow.contains(&status)
                || options.attempts.is_some_and(|max| attempts.len() >= max as usize)
                || options.retry_time.is_some_and(|time| at > *started_at + Duration::from_millis(time))
        });
        if is_final || !matches!(status, 408 | 425 | 429 | 500..) {
            return None;
        }
        Some((at, self.take_response(&step.clone())?))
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
        self.held.remove(&handle);
        if self.pending.remove(&handle) {
            self.entries[handle as usize].end = Some((self.now, result));
            self.available.extend(self.completion_order(handle));
        }
    }

    fn cancel(&mut self, handle: u32) {
        self.entries[handle as usize].is_cancelled = true;
        self.end(handle, Err((StepErrorKind::Cancelled, "the run was cancelled".to_owned())));
    }

    fn completion_order(&self, handle: u32) -> Option<CompletionOrder> {
        let Entry { end: Some((at, _)), signal, is_cancelled, .. } = self.entry(handle) else { return None };
        Some((*is_cancelled, signal.unwrap_or((*at, 0)), handle))
    }

    /// Advances the clock to the next entry of the timeline.
    fn advance(&mut self) {
        let (moment, occurrence) = self.host.timeline.entries.pop_first().expect("a pending step is on the timeline");
        self.now = self.now.max(moment.0);
        match occurrence {
            Occurrence::End(handle, _) | Occurrence::Retry(handle, _) if !self.pending.contains(&handle) => {}
            Occurrence::End(handle, result) => match self.plan_retry(handle, &result) {
                Some(_) if self.is_refused(handle) => self.cancel(handle),
                Some((at, queued)) => {
                    self.held.insert(handle);
                    self.host.timeline.add(at, Occurrence::Retry(handle, queued));
                }
                None => self.end(handle, result),
            },
            Occurrence::Retry(handle, queued) => {
                self.held.remove(&handle);
                self.send(handle, queued);
            }
            Occurrence::Signal(address, signal) => {
                self.host.timeline.signals.entry(address.clone()).or_default().insert(moment, signal);
                self.pair(&address);
            }
            Occurrence::Cancellation if self.cancellation == Cancellation::None => {
                self.cancellation = Cancellation::Requested;
                for handle in self.pending.clone() {
                    let only_waits = matches!(self.entry(handle).step.class(), Class::Wait | Class::Pause);
                    if self.is_refused(handle) && (only_waits || self.held.contains(&handle)) {
                        self.cancel(handle);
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
            if self.pending.iter().any(|&handle| !self.entry(handle).is_shielded) {
                return None;
            }
            self.cancellation = Cancellation::Delivered;
        }
        self.available.pop_first();
        Some(handle)
    }

    /// Advances the clock until a step has ended or the timer has run out.
    fn receive(&mut self, timer: Option<u64>) -> Reception {
        let set_at = super::now();
        let started = self.started;
        loop {
            let running_since = self.held.is_empty().then_some(set_at.max(self.attempted_at));
            if let Some(handle) = self.take_available() {
                let elapsed = running_since.map_or(0, |since| self.now.as_millis().abs_diff(since.as_millis()));
                return Reception { handle, at: self.now, elapsed: elapsed.min(timer.unwrap_or(0)), started };
            }
            if let Some((since, delay)) = running_since.zip(timer)
                && let at = since + Duration::from_millis(delay)
                && self.host.timeline.entries.first_key_value().is_none_or(|((next, _), _)| at <= *next)
            {
                self.now = self.now.max(at);
                // A timer is a step without a result.
                self.add_entry(Step::Sleep(Due::Now));
                return Reception { handle: started, at: self.now, elapsed: delay, started };
            }
            self.advance();
        }
    }
}

impl StepHost for Journal<'_> {
    fn start(&mut self, step: Step) -> u32 {
        let handle = self.started;
        self.started += 1;
        if handle as usize == self.entries.len() {
            self.add_entry(step);
            self.carry_out(handle);
        }
        handle
    }

    fn shield(&mut self, is_shielded: bool) {
        self.is_shielded = is_shielded;
    }

    fn withdraw(&mut self, handle: u32) {
        self.held.remove(&handle);
        if self.pending.remove(&handle)
            && let Some(&attempt) = self.entry(handle).attempts.last()
        {
            self.host.requests[attempt].is_aborted = true;
        }
        if !self.completion_order(handle).is_some_and(|order| self.available.remove(&order)) {
            return;
        }
        let Entry { step, end: Some((_, Ok(signal))), signal: Some(arrival), .. } = &self.entries[handle as usize]
        else {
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

    fn next(&mut self, timer: Option<u64>) -> Completion {
        if self.received == self.history.len() {
            let reception = self.receive(timer);
            self.history.push(reception);
        }
        let Reception { handle, at, elapsed, .. } = self.history[self.received];
        self.received += 1;
        // A timer that fires takes the next handle.
        self.started = self.started.max(handle + 1);
        HOST.with_borrow_mut(|host| host.now = host.now.max(Some(at)));
        let Entry { end, is_cancelled, .. } = self.entry(handle);
        Completion { handle, result: end.clone().map(|(_, result)| result), elapsed, is_run_cancelled: *is_cancelled }
    }
}

fn callback_address(url: String) -> SignalAddress {
    ("callback".to_owned(), url)
}

fn ok(body: impl Into<Vec<u8>>) -> Response {
    response(HttpResponse { body: body.into(), ..HttpResponse::empty(200) })
}
