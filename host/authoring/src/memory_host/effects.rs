//! Carries out the steps that a run of the `MemoryHost` has committed: timers, signals, children and
//! cancellation. It imitates in memory what `forebay_store::flows::runs` does in SQL, and must behave the same.
//!
//! A step that has a stub has no effect and just ends as the stub says. Whatever is to happen later goes on the host's
//! *agenda*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::connection::Owner;
use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::journal::{Effect, JournalUpdate, Step, timer_outcome};
use forebay_core::model::lineage::FamilyLimits;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::SignalName;
use forebay_core::model::pack::Manifest;
use forebay_core::model::retention::SIGNAL_LIFETIME;
use forebay_core::model::signal::{CallbackToken, SignalAddress};
use forebay_core::model::step::{ChildRun, Operation, Relation, StepError, StepErrorKind, StepKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_store::CancelMode;
use forebay_wasm::{Outcome, RunOutcome};
use sha2::{Digest, Sha256};

use super::stubs::{Stubs, with_content_type};
use super::{AgendaKey, Answer, MemoryHost, OrderingLane, RunIndex, Scheduled, StepKey, Stub, TIMER, UNPLACED};
use forebay_executor::{Ending, RunInput};

/// The signals and waits of a host.
#[derive(Default)]
pub(super) struct Signals {
    /// In the order of their arrival.
    all: Vec<Signal>,
    queues: BTreeMap<(SignalName, String), Queue>,
    /// The signal that each step has consumed.
    consumed: BTreeMap<StepKey, usize>,
    /// The callback URLs with their addresses, in the order of their creation.
    callbacks: Vec<(String, SignalAddress)>,
}

struct Signal {
    address: SignalAddress,
    content: StepResponse,
    arrived_at: Timestamp,
    is_consumed: bool,
}

/// The signals and the waits with one name and key.
#[derive(Default)]
struct Queue {
    /// The signals that no wait has consumed, as indexes into `Signals::all`.
    available: BTreeSet<usize>,
    /// The steps that wait, oldest first. One that has ended, as by a timeout, stays until it reaches the front.
    waits: VecDeque<StepKey>,
}

impl Signals {
    fn queue(&mut self, address: &SignalAddress) -> &mut Queue {
        self.queues.entry((address.name.clone(), address.key.clone())).or_default()
    }
}

impl MemoryHost {
    /// Adds a signal. An empty `content_type` is omitted.
    pub(crate) fn signal(&mut self, address: &SignalAddress, headers: Vec<Header>, content_type: &str, body: Bytes) {
        let headers = with_content_type(headers, content_type);
        let index = self.signals.all.len();
        let content = StepResponse { headers, ..StepResponse::ok(body) };
        self.signals.all.push(Signal { address: address.clone(), content, arrived_at: self.now, is_consumed: false });
        self.signals.queue(address).available.insert(index);
        self.pair(address);
    }

    /// Returns each signal so far, and whether a run has consumed it.
    pub(crate) fn signals(&self) -> impl ExactSizeIterator<Item = (&SignalAddress, bool)> {
        self.signals.all.iter().map(|signal| (&signal.address, signal.is_consumed))
    }

    /// Returns the callback URLs that runs have created so far, with their addresses.
    pub(crate) fn callbacks(&self) -> &[(String, SignalAddress)] {
        &self.signals.callbacks
    }

    /// Cancels the chain that begins with a run, its descendants and their timers. Returns `false`, and changes nothing,
    /// if all of these runs have ended.
    pub(crate) fn cancel(&mut self, first: RunIndex, mode: CancelMode) -> bool {
        let mut has_cancelled = false;
        let mut setters = BTreeSet::new();
        let mut chains = VecDeque::from([first]);
        while let Some(first) = chains.pop_front() {
            let chain = Vec::from_iter(std::iter::successors(Some(first), |run| self.runs[*run].family.successor));
            has_cancelled |= self.cancel_run(chain[chain.len() - 1], mode);
            for index in chain {
                let run = &self.runs[index];
                for (&number, &child) in &run.family.children {
                    if mode == CancelMode::Force || !run.journal[number as usize].is_shielded {
                        chains.push_back(child);
                    }
                }
                // The timers of a run that has ended as cancelled are part of its compensation.
                if mode == CancelMode::Force || run.rerun.cancellation != Cancellation::Completed {
                    setters.insert(index);
                    chains.extend(&run.family.timer_runs);
                }
            }
        }
        if has_cancelled {
            self.timers.retain(|timer| !setters.contains(&self.setters[&timer.key]));
        }
        has_cancelled
    }

    /// Cancels one run. It is woken to compensate if it has any steps and `mode` allows that, and otherwise ends at
    /// once. Returns `false` if the run has already ended.
    fn cancel_run(&mut self, index: RunIndex, mode: CancelMode) -> bool {
        let run = &mut self.runs[index];
        if run.has_ended() {
            return false;
        }
        let can_compensate = mode == CancelMode::Compensate && !run.journal.is_empty();
        // The run is already compensating, which a second request must not interrupt.
        if can_compensate && run.rerun.cancellation != Cancellation::None {
            return true;
        }
        // A guest in memory would not notice the cancellation, so it is evicted and later rebuilt from its journal.
        run.rerun.cancellation = Cancellation::Requested;
        self.evict(index);
        // A request is in flight if the end of its attempt is on the agenda. Any other is unsent or awaits a retry.
        let mut in_flight = BTreeSet::new();
        for (key, scheduled) in &self.agenda {
            let (owner, number) = key.step;
            if owner == index && !matches!(scheduled, Scheduled::Send(_)) {
                in_flight.insert(number);
            }
        }
        let run = &self.runs[index];
        let mut failing = Vec::new();
        for step in &run.journal {
            // The flow must learn what has taken effect, so that it knows what to undo. A request in flight and a
            // child, which is cancelled separately, therefore end with their real outcomes. If the run does not
            // compensate, `end` withdraws its waits below.
            let is_spared = step.is_shielded && mode == CancelMode::Compensate;
            let fails = match step.operation.kind() {
                StepKind::Request => !in_flight.contains(&step.number),
                _ => can_compensate && !run.family.children.contains_key(&step.number),
            };
            if fails && !is_spared {
                failing.push(step.number);
            }
        }
        for number in failing {
            self.end_step((index, number), Err(StepError::run_cancelled()));
        }
        if can_compensate {
            self.woken.insert(index);
        } else {
            self.end(index, Ok(RunOutcome::Unanswered), Ending::Cancelled);
        }
        true
    }

    /// Stores an update, and carries out its steps unless they have stubs.
    pub(super) fn commit_steps(
        &mut self,
        run: RunIndex,
        update: JournalUpdate,
        stubs: BTreeMap<u32, Stub>,
        messages: &[NewMessage],
    ) {
        self.runs[run].apply(&update);
        // When a flow asks for a request to be sent again, later steps may be deleted from the journal, and their
        // numbers are used again. The new steps must not get the outcomes of the old ones.
        if let Some(first) = update.truncate {
            self.agenda.retain(|key, _| key.position != UNPLACED || key.step.0 != run || key.step.1 < first);
        }
        let messages = BTreeMap::from_iter(messages.iter().map(|message| (message.id, message)));
        let mut stubbed_signals = BTreeSet::new();
        for step in &update.steps {
            let key = (run, step.number);
            let kind = step.operation.kind();
            let due_at = messages.get(&step.message).map(|message| message.due_at);
            match (stubs.get(&step.number), due_at) {
                (Some(stub), _) if kind == StepKind::Request => self.schedule(key, stub.clone(), due_at),
                (Some(stub), _) => self.schedule(key, stub.clone(), None),
                (None, Some(_)) if kind == StepKind::Request => self.submit_request(key, messages[&step.message]),
                // The message of a sleep, a wait or a call to a child is a timer that ends the step. If the flow has
                // named no time, it is due when the flow reaches its maximum age.
                (None, Some(at)) => {
                    let outcome = timer_outcome(kind);
                    let scheduled = match step.operation.due() {
                        Some(_) => Scheduled::End { outcome, sent_at: None, reception: None },
                        None => Scheduled::Expiry(outcome),
                    };
                    self.agenda.insert(AgendaKey::unplaced(at.max(self.now), key), scheduled);
                }
                (None, None) => {}
            }
            if stubs.contains_key(&step.number) {
                stubbed_signals.insert(step.idempotency_key);
            }
            self.signals.callbacks.extend(callback_of(step));
        }
        self.set_run_timer(run, update.wake_after);
        // A flow withdraws a wait whose result it no longer wants, as after losing a race. Such waits return their
        // signals first, so the waits of this commit get those before newer ones.
        let withdrawn = update.effects.iter().filter_map(|effect| match effect {
            Effect::Withdraw(number) => Some(*number),
            _ => None,
        });
        self.withdraw(run, &Vec::from_iter(withdrawn));
        for effect in update.effects {
            match effect {
                Effect::Child { number, .. } | Effect::Records { number, .. } | Effect::Wait { number, .. }
                    if stubs.contains_key(&number) => {}
                Effect::Child { id, child, .. } if child.relation == Relation::Successor => {
                    self.start_successor(run, id, child);
                }
                Effect::Records { number, id, call, bytes_max, .. } => {
                    let outcome =
                        self.records.call(&self.runs[run].rerun.input.accounts, id, &call, bytes_max, self.now);
                    self.end_step((run, number), outcome);
                }
                Effect::Abort(number) => {
                    self.stubs.abort((run, number));
                    // The argument is the number of attempts whose outcome is unknown.
                    self.end_step((run, number), Err(StepError::aborted(1)));
                }
                Effect::Wait { number, address, .. } => {
                    self.signals.queue(&address).waits.push_back((run, number));
                    self.pair(&address);
                }
                Effect::Child { number, id, child, owner, limits, .. } => {
                    self.start_child((run, number), id, child, owner, limits);
                }
                Effect::Signal { id, address, body, .. } if !stubbed_signals.contains(&id) => {
                    self.signal(&address, Vec::new(), "application/json", body);
                }
                _ => {}
            }
        }
    }

    /// Makes a run wake after `delay`, which is the timeout with which its flow awaits its steps, or not at all.
    fn set_run_timer(&mut self, index: RunIndex, delay: Option<Duration>) {
        // The timeout measures the API and not the host, so it is paused while a request waits to be sent. In a
        // playback, it fires only as it was recorded.
        let run = &mut self.runs[index];
        let has_timer = run.postponed.is_empty() && run.rerun.input.began_at.is_none();
        run.wake_at = if has_timer { delay.map(|delay| self.now + delay) } else { None };
        if let Some(at) = run.wake_at {
            self.agenda.insert(AgendaKey::unplaced(at, (index, TIMER)), Scheduled::Wake);
        }
    }

    /// Puts the end of a stubbed step on the agenda. A request counts as sent at `due_at`, unless its stub says when.
    fn schedule(&mut self, key @ (run, number): StepKey, Stub { sent_at, answer }: Stub, due_at: Option<Timestamp>) {
        let sent_at = sent_at.or(due_at);
        self.runs[run].journal[number as usize].sent_at = sent_at;
        if let Some(Answer { outcome, at, reception }) = answer {
            let position = reception.map_or(UNPLACED, |reception| reception.position);
            self.agenda.insert(AgendaKey { position, at, step: key }, Scheduled::End { outcome, sent_at, reception });
        }
    }

    /// Ends a run, withdraws the steps that it still waits for, and tells its parent.
    pub(super) fn end(&mut self, index: RunIndex, outcome: Outcome, ending: Ending) {
        self.evict(index);
        self.leave_lanes(index);
        let run = &mut self.runs[index];
        run.outcome = Some(outcome);
        // A failed run keeps the signals that it has consumed, because an operator may replay it.
        let keeps_signals = matches!(ending, Ending::Dead(_));
        let mut withdrawn = Vec::new();
        for step in &run.journal {
            // The steps with a timer are sleeps, waits and calls to children. A step has a `reception` once its flow
            // has received the outcome.
            let is_open = step.finished.is_none() && step.operation.kind().has_timer();
            let has_unread_signal =
                self.signals.consumed.contains_key(&(index, step.number)) && step.reception.is_none();
            if is_open || (has_unread_signal && !keeps_signals) {
                withdrawn.push(step.number);
            }
        }
        let id = run.rerun.input.id;
        let error = |kind, message| Err(StepError { kind, message });
        let reported = match ending {
            Ending::Done(result) => Ok(StepResponse::ok(result.unwrap_or_default())),
            Ending::Cancelled => {
                run.rerun.cancellation = Cancellation::Completed;
                error(StepErrorKind::Cancelled, format!("the child {id} was cancelled"))
            }
            Ending::Dead(Failure { class, message }) => {
                error(StepErrorKind::Failed, format!("the child {id} failed ({class}): {message}"))
            }
        };
        if let Some(caller) = run.family.caller {
            self.end_step(caller, reported);
        }
        self.withdraw(index, &withdrawn);
    }

    /// Ends steps that their flow will never receive, and makes their signals available again.
    fn withdraw(&mut self, run: RunIndex, numbers: &[u32]) {
        let mut addresses = Vec::new();
        for &number in numbers {
            self.runs[run].journal[number as usize].finished = Some((Err(StepError::withdrawn()), self.now));
            if let Some(index) = self.signals.consumed.remove(&(run, number)) {
                self.signals.all[index].is_consumed = false;
                let address = self.signals.all[index].address.clone();
                self.signals.queue(&address).available.insert(index);
                addresses.push(address);
            }
        }
        // This comes last, so that none of these waits receives a signal that another one gives back.
        for address in addresses {
            self.pair(&address);
        }
    }

    /// Gives the first signals of an address to its first waits.
    fn pair(&mut self, address: &SignalAddress) {
        let mut queue = std::mem::take(self.signals.queue(address));
        while let (Some(&index), Some(&(run, number))) = (queue.available.first(), queue.waits.front()) {
            let signal = &mut self.signals.all[index];
            if self.runs[run].journal[number as usize].finished.is_some() {
                queue.waits.pop_front();
                continue;
            }
            queue.available.pop_first();
            if signal.arrived_at + SIGNAL_LIFETIME <= self.now {
                continue;
            }
            signal.is_consumed = true;
            // When the guest is rebuilt from its journal, it must receive its signals in this order of arrival.
            self.runs[run].arrivals.insert(number, (signal.arrived_at, index as i64));
            let bytes_max = self.flow.manifest().limits.response_bytes;
            let outcome = if signal.content.body.len() as u64 <= bytes_max {
                Ok(signal.content.clone())
            } else {
                let message = format!("the signal exceeds `limits.response_kib` ({bytes_max} bytes)");
                Err(StepError { kind: StepErrorKind::TooLarge, message })
            };
            self.signals.consumed.insert((run, number), index);
            self.end_step((run, number), outcome);
        }
        *self.signals.queue(address) = queue;
    }

    /// Creates the child that `step` asks for, or fails the step if that would exceed the family's `limits`.
    fn start_child(
        &mut self,
        step: StepKey,
        id: WorkItemId,
        child: ChildRun,
        owner: Option<Owner>,
        limits: FamilyLimits,
    ) {
        // The lineage limits the depth and size of a family. It also refuses a child with the source key of an ancestor
        // that waits for it, because the child would queue behind that ancestor forever.
        let parent = &self.runs[step.0];
        let inherited = &parent.rerun.input.accounts;
        let accounts = if owner.is_some() { inherited.handed_to(owner) } else { inherited.clone() };
        let source_key = parent.lanes.iter().find_map(|lane| match lane {
            OrderingLane::Source(scope, key) if *scope == accounts.lane_scope() => Some(key.as_str()),
            OrderingLane::Source(..) | OrderingLane::Route(..) => None,
        });
        let root = parent.family.root;
        let first = parent.family.first;
        let descendants = self.runs.iter().filter(|run| run.family.first == first && run.family.is_descendant);
        let live = descendants.filter(|run| !run.has_ended()).count() as u32;
        let lineage = parent.family.lineage.child(source_key, &child, self.runs[root].family.size, limits);
        let lineage = match lineage.and_then(|lineage| limits.check_live(live).map(|()| lineage)) {
            Ok(lineage) => lineage,
            Err(refusal) => return self.end_step(step, Err(refusal)),
        };
        let is_awaited = child.relation == Relation::Awaited;
        let rules = child.rules;
        let ancestors = [&parent.family.ancestors[..], &[parent.family.chain]].concat();
        let event = self.child_event(step.0, id, child);
        let index = self.create(RunInput { accounts, ..RunInput::new(event, None) });
        self.runs[root].family.size += 1;
        self.runs[step.0].family.children.insert(step.1, index);
        let family = &mut self.runs[index].family;
        family.lineage = lineage;
        family.root = root;
        family.caller = is_awaited.then_some(step);
        family.first = first;
        family.is_descendant = true;
        family.ancestors = ancestors;
        self.arrive(index, rules);
        if !is_awaited {
            self.end_step(step, Ok(StepResponse::ok(id.to_string())));
        }
    }

    /// Starts a run in the place of one that is ending.
    fn start_successor(&mut self, run: RunIndex, id: WorkItemId, child: ChildRun) {
        self.continuations += 1;
        if self.is_endless() {
            return;
        }
        // The successor takes over the head of each ordering lane, so that no queued run gets in between.
        let lanes = std::mem::take(&mut self.runs[run].lanes);
        for lane in &lanes {
            self.lanes.entry(lane.clone()).or_default()[0] = self.runs.len();
        }
        let accounts = self.runs[run].rerun.input.accounts.clone();
        let index = self.add_run(RunInput { accounts, ..RunInput::new(self.child_event(run, id, child), None) }, lanes);
        let predecessor = &mut self.runs[run].family;
        predecessor.successor = Some(index);
        let lineage = predecessor.lineage.successor(id);
        self.runs[index].family.caller = predecessor.caller.take();
        self.runs[index].family.lineage = lineage;
        self.runs[index].family.first = self.runs[run].family.first;
        self.runs[index].family.is_descendant = self.runs[run].family.is_descendant;
        self.runs[index].family.chain = self.runs[run].family.chain;
        self.runs[index].family.flow = self.runs[run].family.flow.clone();
        self.runs[index].family.ancestors = self.runs[run].family.ancestors.clone();
        self.runs[index].progress = self.runs[run].progress.clone();
    }

    fn child_event(&self, parent: RunIndex, id: WorkItemId, child: ChildRun) -> Event {
        Event {
            id: EventId::from_bytes(*id.as_bytes()),
            receipt_id: ReceiptId::from_bytes(*id.as_bytes()),
            route: child.flow,
            source_key: child.source_key,
            dedup_key: id.to_string(),
            event_type: None,
            payload_digest: Sha256::digest(&child.input).into(),
            content_type: "application/json".to_owned(),
            headers: Vec::new(),
            body: child.input,
            received_at: self.now,
            collected: Vec::new(),
            ..self.runs[parent].rerun.input.event.clone()
        }
    }
}

/// Returns the stub for a new step, whose message is among `messages`.
pub(super) fn find_stub(
    stubs: &Stubs,
    manifest: &Manifest,
    is_playback: bool,
    step: &Step,
    messages: &[NewMessage],
    now: Timestamp,
) -> Option<Stub> {
    // A step that has already failed has no effect, and needs no stub. A playback of an exported run has one all the
    // same, which carries the recorded times.
    if let Some((Err(error), _)) = &step.finished {
        if !is_playback {
            return None;
        }
        let stub = stubs.for_step(&step.operation, now, manifest)?;
        let is_same = stub.answer.as_ref()?.outcome.as_ref().is_err_and(|recorded| recorded.kind == error.kind);
        return is_same.then_some(stub);
    }
    // Only a request that is sent again has a delay.
    let retry = if step.retries > 0 { messages.iter().find(|message| message.id == step.message) } else { None };
    let mut stub = stubs.for_step(&step.operation, retry.map_or(now, |message| message.due_at), manifest)?;
    // Starting a child returns its ID, so a stub without a body gets that ID.
    if let (Some(Answer { outcome: Ok(response), .. }), Some(child)) = (&mut stub.answer, step.child())
        && step.operation.kind() == StepKind::Start
        && response.body.is_empty()
    {
        response.body = child.to_string().into();
    }
    Some(stub)
}

/// Returns the callback URL that a step has created and its address, if it has.
fn callback_of(step: &Step) -> Option<(String, SignalAddress)> {
    if step.operation != Operation::Callback {
        return None;
    }
    let url = std::str::from_utf8(&step.response()?.body).ok()?;
    Some((url.to_owned(), SignalAddress::for_callback(&CallbackToken::from_url(url).ok()?)))
}
