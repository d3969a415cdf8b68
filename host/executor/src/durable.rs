//! Connects one execution of a flow to its journal and its source's state, and decides what it commits.
//!
//! Methods that execute the guest take an `OccupiedSlot`, as proof that the caller has one of the pack's executors.
//!
//! `runner` and `rerun` create a [`Start`], which runs the guest up to its first await and becomes an [`Execution`].
//! When the guest can go no further, [`Execution::conclude`] returns either a *suspension*, which stores the new steps,
//! or the flow's result.
//!
//! The first suspension also records the state, settings and batch reads that the flow saw, so that only a guest's own
//! fault can make a journal replay diverge. An operator's replay is different: it is a new execution, which inherits
//! steps from an earlier one.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::account::AccountStamp;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::clock_history::JumpHistory;
use forebay_core::model::destination::StepTerms;
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass, truncate_message};
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::journal::{
    Cursor, Effect, JournalHead, JournalUpdate, Origin, PAGE_STEPS, RecordedInput, ReplayTerms, StepContext,
};
use forebay_core::model::keys::RunKeys;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::DestinationName;
use forebay_core::model::pack::{GuestLimits, Manifest};
use forebay_core::model::progress::Progress;
use forebay_core::model::reading::{Reading, RecordedReads, RequestedRead, RunRecord};
use forebay_core::model::record::{Record, RecordId};
use forebay_core::model::step::{Operation, StepKind};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url_mapping;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::Entropy;
use forebay_store::{Disposition, Store};
use forebay_tenants::Settings;
use forebay_wasm::{
    Deadline, Invocation, JournalSource, LogBuffer, RandomSeed, Run, RunOutcome, StateChange, describe_operation,
    ignored_digest,
};
use http::Uri;

use super::flow::Flow;
use super::input::Input;
use super::occupancy::OccupiedSlot;
use super::outcome::{Emitter, OutputKeys, without_output};
use super::overlap::{Overlap, Turn};
use super::reads::ReadTransport;

/// A run stays in memory for a sleep or timeout of at most this length.
const BRIEF_WAIT_MAX: Duration = Duration::from_secs(2);
/// From this cost on, in steps, a journal replay at each wake-up is worse than keeping the run in memory.
const COSTLY_REPLAY: u32 = 32;
/// The fuel, which measures a guest's computation, that costs as much to replay as one step. That is about three
/// milliseconds.
const FUEL_PER_STEP: u64 = 12_500_000;

/// What an execution starts from, before its guest has run.
pub(super) struct Start {
    pub(super) flow: Arc<dyn Flow>,
    /// The source of the flow's random values and idempotency keys, so that a journal replay gets the same ones.
    seed: RandomSeed,
    replay: ReplayTerms,
    seen: RecordedInput,
    began_at: Timestamp,
    /// Whether the flow has suspended before, in which case its input and reads are already recorded.
    pub(super) is_resumed: bool,
    /// The guest's position in the journal.
    cursor: Cursor,
    log: LogBuffer,
}

/// A guest, from its first segment to its end. It can outlive several suspensions.
pub(super) struct Execution {
    /// Private, so that nothing advances it without a slot.
    run: Run,
    pub(super) log: LogBuffer,
    manifest: Arc<Manifest>,
    keys: RunKeys,
    /// The source of its messages' keys. It differs from `keys` in the replay of a success.
    message_keys: RunKeys,
    replay: ReplayTerms,
    /// Set for the tick of a schedule.
    overlap: Option<Box<Overlap>>,
    seen: RecordedInput,
    /// The guest's clock in its first segment.
    pub(super) began_at: Timestamp,
    /// The results of the batch reads, until a suspension has recorded them along with `seen`.
    unrecorded: Option<Vec<Reading>>,
    /// The run's stamp, if those reads have added a binding that is not stored yet.
    pub(super) accounts: Option<Box<AccountStamp>>,
    /// Set once the flow has asked for a step to be sent again. Only a journal replay can give it the response.
    needs_replay: bool,
    /// The failure that it has concluded with, even if that still waits for outstanding requests.
    pub(super) failure: Option<Failure>,
}

/// What the host contributes to the steps that an execution stores.
#[derive(Clone, Copy)]
pub(super) struct HostContext<'a> {
    pub(super) now: Timestamp,
    /// Base of callback URLs.
    pub(super) public_url: Option<&'a str>,
    /// Source of their secrets.
    pub(super) entropy: &'a dyn Entropy,
    /// Source of the tenant's base URLs.
    pub(super) transport: &'a (dyn ReadTransport + 'static),
}

/// Returns the state and settings that the flow of `input` sees.
pub(super) fn seen_input(
    input: &Input,
    manifest: &Manifest,
    settings: Option<Arc<Settings>>,
    now: Timestamp,
) -> RecordedInput {
    input.journal.input.clone().unwrap_or_else(|| RecordedInput {
        started_at: now,
        state: if manifest.state.is_some() { input.state.clone() } else { None },
        settings,
    })
}

/// Records the input of a flow that ends without ever suspending, if a preview would need it.
///
/// A *preview* runs other code on past events, and needs the state and settings that the original saw.
pub(super) fn final_input(seen: &RecordedInput) -> Option<RecordedInput> {
    (seen.state.is_some() || seen.settings.is_some()).then(|| seen.clone())
}

impl Start {
    /// Prepares an execution that collects its log lines in `log`, and takes the first page of the journal out of `input`.
    pub(super) fn new(
        item: &ClaimedWorkItem,
        input: &mut Input,
        flow: Arc<dyn Flow>,
        seed: RandomSeed,
        settings: Option<Arc<Settings>>,
        log: LogBuffer,
        now: Timestamp,
    ) -> Result<Self, Failure> {
        let page = std::mem::take(&mut input.journal.steps);
        let is_resumed = input.journal.input.is_some();
        let amendments = std::mem::take(&mut input.journal.amendments);
        // The row says that there is a journal, but no step was loaded. Running without a recorded step would send it
        // again. Only a drain can remove all steps, and it leaves `start_times` behind.
        if item.journal_bytes > 0 && page.is_empty() && amendments.start_times.is_none() {
            return Err(Failure::new(FailureClass::Host, "the journal is incomplete"));
        }
        // A run stores its input together with its first steps. Steps without an input are therefore copies that an
        // operator's replay has inherited. The flow may reuse or replace them until it first suspends.
        let origin = if is_resumed || page.is_empty() {
            Origin::Own
        } else {
            let JournalHead { handled, last_write, .. } = input.journal;
            Origin::Inherited { handled, last_write, bytes: item.journal_bytes }
        };
        let seen = seen_input(input, flow.manifest(), settings, now);
        let began_at = input.journal.began_at.unwrap_or(now);
        let cursor =
            Cursor::new(origin, page, began_at).with_cancellation(item.cancellation).with_amendments(amendments);
        // Only the host writes the headers of a successor's Event.
        let cursor =
            if input.event.chain_route.is_some() { cursor.with_predecessor(&input.event.headers) } else { cursor };
        Ok(Self { flow, seed, replay: ReplayTerms::First, seen, began_at, is_resumed, cursor, log })
    }

    /// Sets what the execution may repeat, if it is an operator's replay.
    pub(super) fn with_replay_terms(self, replay: ReplayTerms) -> Self {
        let cursor = if replay == ReplayTerms::AllowsRepeats { self.cursor.with_predecessor(&[]) } else { self.cursor };
        Self { replay, cursor, ..self }
    }

    /// Returns the arguments for the guest.
    pub(super) fn invocation<'a>(&'a self, item: &'a ClaimedWorkItem, input: &'a Input) -> Invocation<'a> {
        Invocation {
            began_at: self.began_at,
            connection: item.accounts.owner.as_ref().map(|owner| &owner.connection),
            class: item.class,
            seed: Some(&self.seed),
            timer: input.action.as_ref(),
            state: self.seen.state.as_deref(),
            settings: self.seen.settings.as_ref(),
            is_replaying_journal: self.cursor.replaying().is_some(),
            log: Some(&self.log),
            ..Invocation::new(&input.event, item.attempt)
        }
    }

    /// Calls `prepare`, and returns the keys to read.
    pub(super) async fn prepare(
        &self,
        _: &OccupiedSlot,
        item: &ClaimedWorkItem,
        input: &Input,
        deadline: Deadline,
    ) -> Result<Vec<RequestedRead>, Failure> {
        self.flow.prepare(self.invocation(item, input), deadline).await
    }

    /// Executes the guest's first segment. `limits` apply to the later ones.
    pub(super) async fn run(
        self,
        _: &OccupiedSlot,
        item: &ClaimedWorkItem,
        input: &Input,
        readings: Vec<Reading>,
        deadline: Deadline,
        limits: GuestLimits,
    ) -> Execution {
        let first = self.flow.run(self.invocation(item, input), &readings, deadline.clone()).await;
        let mut run = Run::new(self.cursor, first, limits);
        run.waited = deadline.waited();
        let keys = self.seed.keys();
        let message_keys = match self.replay {
            ReplayTerms::Follows(success) => self.seed.keys_after(success.key_replays),
            ReplayTerms::First | ReplayTerms::AllowsRepeats => keys,
        };
        let overlap = match self.replay {
            ReplayTerms::AllowsRepeats => None,
            ReplayTerms::First | ReplayTerms::Follows(_) => Overlap::of(&input.event, self.flow.manifest()),
        };
        Execution {
            run,
            log: self.log,
            manifest: Arc::clone(self.flow.manifest()),
            keys,
            message_keys,
            replay: self.replay,
            overlap,
            seen: self.seen,
            began_at: self.began_at,
            unrecorded: (!self.is_resumed).then_some(readings),
            accounts: None,
            needs_replay: false,
            failure: None,
        }
    }
}

impl Execution {
    pub(super) fn run(&self) -> &Run {
        &self.run
    }

    pub(super) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub(super) fn cursor_mut(&mut self) -> &mut Cursor {
        &mut self.run.cursor
    }

    /// See [`Run::advance`].
    pub(super) async fn advance(
        &mut self,
        _: &OccupiedSlot,
        journal: &dyn JournalSource,
        now: &(dyn Fn() -> Timestamp + Sync),
    ) {
        self.run.advance(journal, now).await;
    }

    /// Tells the run which sudden changes of the wall clock must not count towards its timers and its age.
    pub(super) fn set_clock_jumps(&mut self, jumps: JumpHistory) {
        self.run.cursor.set_clock_jumps(jumps);
    }

    /// See [`Run::fire_timer`].
    pub(super) async fn fire_timer(&mut self, _: &OccupiedSlot, at: Timestamp) {
        self.run.fire_timer(at).await;
    }

    /// Releases what the guest needs only while it executes, so that it can wait in memory. See [`Run::park`].
    pub(super) fn park(&mut self) {
        self.run.park();
    }

    /// Keeps the new steps of a tick from repeating the writes of the ticks that it overlaps.
    pub(super) async fn guard_overlap(&mut self, store: &Store, item: &ClaimedWorkItem) -> Result<Turn, Failure> {
        let Some(overlap) = &mut self.overlap else { return Ok(Turn::Granted) };
        Ok(Box::pin(overlap.guard(store, item, &self.manifest, &mut self.run.cursor)).await?)
    }

    /// Determines what to commit once the run has advanced as far as it can: a suspension, or that it is done.
    pub(super) async fn conclude(
        &mut self,
        item: &ClaimedWorkItem,
        event: &Event,
        journal: &dyn JournalSource,
        host: HostContext<'_>,
    ) -> Result<Disposition, Failure> {
        let manifest = Arc::clone(&self.manifest);
        let limits = manifest.limits;
        // A step with an absolute URL is matched to a destination by the tenant's base URLs when it is stored. A retry
        // that the flow requests is stored like a new step, so it may need them too.
        let may_retry = matches!(self.run.outcome(), Some(Ok(RunOutcome::RetryStep { .. })));
        let base_urls =
            if may_retry || self.run.cursor.needs_base_urls() { self.base_urls(item, host) } else { Vec::new() };
        // Some settings of a destination are copied into each new step, which keeps them even if they change later.
        let mut terms = Vec::new();
        for name in manifest.destination_names() {
            let own = host.transport.step_terms(name);
            if own != StepTerms::DEFAULT {
                terms.push((name.clone(), own));
            }
        }
        let mut context = StepContext {
            work_item: item.id,
            keys: self.keys,
            pack: &event.pack,
            limits: &limits,
            destinations: &manifest.destinations,
            base_urls: &base_urls,
            terms: &terms,
            // The start time is corrected for jumps of the clock, so that they do not age the run.
            expire_at: self.run.cursor.convert(self.seen.started_at, host.now) + limits.flow_age,
            public_url: host.public_url,
            entropy: [0; 32],
            now: host.now,
        };
        // Only a step that creates a callback URL needs this, for the secret in that URL.
        if self.run.cursor.needs_entropy() {
            host.entropy.fill(&mut context.entropy);
        }
        // `NotRun` means that the host lacked capacity or could not read the journal. That is not the flow's failure,
        // so it is passed on as it is.
        let failure = match self.progress(item, event, journal, context).await {
            Err(failure) if failure.class != FailureClass::NotRun => failure,
            result => return result,
        };
        self.failure = Some(failure.clone());
        // A failure is recorded only once the run's outstanding requests have ended. Otherwise the next event of its
        // source could overtake them, and an operator's replay would repeat them. If the failure has cut a journal
        // replay short, the cursor has not seen all requests, so the stored journal is searched too.
        let cursor = &self.run.cursor;
        let is_full = cursor.check_stored_size(item.journal_bytes, &limits).is_err();
        // The store must first learn of the requests that the guest has aborted, or the run would wait for them. That
        // takes a suspension, which the limits on the journal's size and the flow's age must allow.
        if !is_full && cursor.has_new_aborts() && cursor.check_age(context).is_ok() {
            return Ok(self.suspend(context));
        }
        let is_recorded = self.unrecorded.is_none();
        let has_outstanding = cursor.outstanding().any(|kind| kind == StepKind::Request);
        let unseen = cursor.started();
        if has_outstanding || (is_recorded && has_unfinished_request(journal, unseen).await?) {
            // Every further outcome would be stored too, so a run with a full journal abandons its unsent requests, and
            // waits only for those in flight.
            let journal = is_full.then(|| JournalUpdate { effects: vec![Effect::Abandon], ..JournalUpdate::default() });
            let changes = Box::new(FlowChanges { journal, ..FlowChanges::default() });
            return Ok(Disposition::Wait { messages: Vec::new(), reads: RecordedReads::NONE, changes });
        }
        // A flow knows of its cancellation once that has ended or refused one of its steps. It then counts as cancelled
        // if it says so itself, or if the host has ended it for starting ever more steps. Any other failure comes from
        // its cleanup code, and must be reported as a failure. A flow that has failed without knowing counts as
        // cancelled if that was requested.
        let is_cancelled = if cursor.knows_cancellation() {
            cursor.ignores_cancellation() || matches!(self.run.outcome(), Some(Ok(RunOutcome::Cancelled { .. })))
        } else {
            cursor.cancellation() == Cancellation::Requested
        };
        if !is_cancelled {
            return Err(failure);
        }
        let journal = Some(cursor.abandonment());
        let changes = FlowChanges { journal, cancellation: Some(Cancellation::Completed), ..FlowChanges::default() };
        Ok(without_output(failure.message, false, changes))
    }

    /// Returns the progress that the flow has set last, unless the stored one may be newer.
    ///
    /// A journal replay sets all earlier values again. It is deterministic, so it has passed the stored value once it
    /// waits or ends by itself.
    pub(super) fn latest_progress(&self) -> Option<Progress> {
        let was_interrupted = matches!(self.run.outcome(), Some(Err(failure)) if failure.class.is_interruption());
        if was_interrupted || self.run.cursor.replaying().is_some() { None } else { self.log.progress() }
    }

    /// Returns the source of the idempotency keys of the run's output.
    ///
    /// The keys derive from each message's content. A pack that only forwards webhooks leaves the headers out of that,
    /// because they can differ when the provider sends the same webhook again.
    pub(super) fn output_keys(&self) -> OutputKeys {
        OutputKeys { run: self.message_keys, is_forward: self.manifest.forward.is_some() }
    }

    /// Returns `true` if a new step has an absolute URL that the tenant's current base URLs leave without a destination.
    ///
    /// Such a step would be refused for good, so the caller first reloads the tenant's settings.
    pub(super) fn has_unresolved_url(&self, item: &ClaimedWorkItem, host: HostContext<'_>) -> bool {
        let cursor = &self.run.cursor;
        let manifest = &self.manifest;
        if !cursor.needs_base_urls() {
            return false;
        }
        let base_urls = self.base_urls(item, host);
        let mut requests =
            cursor.unsent().filter_map(|(_, operation)| operation.request().zip(operation.absolute_url()));
        requests.any(|(request, url)| {
            url_mapping::resolve(&manifest.destinations, &base_urls, request.destination.as_ref(), url).is_err()
        })
    }

    /// Returns the base URLs of the connections that new steps name, or that a step which is sent again may have named.
    fn base_urls(&self, item: &ClaimedWorkItem, host: HostContext<'_>) -> Vec<(DestinationName, Uri)> {
        let unsent = self.run.cursor.unsent().filter_map(|(_, operation)| operation.connection());
        let stored = item.accounts.named.values().flat_map(|named| named.keys().map(String::as_str));
        host.transport.base_urls(&item.tenant, &self.manifest, &item.accounts, unsent.chain(stored))
    }

    /// Returns `true` if the guest can go on from where it is.
    pub(super) fn is_resumable(&self) -> bool {
        !self.needs_replay
    }

    /// Returns what a journal replay would cost, in steps, or `None` if the run is not worth its memory.
    ///
    /// A run is not worth it if it is cheap to replay and may wait for days. It would only take the place of a run that
    /// awaits a request. But one with parallel steps is woken again at once if two of them have ended together. Such a
    /// run costs nothing, so it stays only while no other needs its place.
    pub(super) fn replay_cost(&self, now: Timestamp) -> Option<u32> {
        let cursor = &self.run.cursor;
        let cost = u32::try_from(u64::from(cursor.started()) + self.run.fuel / FUEL_PER_STEP).unwrap_or(u32::MAX);
        let is_worth_keeping = cost >= COSTLY_REPLAY
            || self.run.outcome().is_some()
            || cursor.unsent().any(|(_, operation)| is_brief(operation, now))
            || cursor.outstanding().any(|kind| !kind.has_timer());
        if is_worth_keeping { Some(cost) } else { cursor.has_parallel_steps().then_some(0) }
    }

    /// Records that a suspension has been committed with `update`.
    pub(super) fn confirm(&mut self, update: Option<&JournalUpdate>) {
        self.log.clear();
        if let Some(update) = update {
            self.run.cursor.confirm(update);
            self.unrecorded = None;
            self.accounts = None;
        }
    }

    /// Returns the state and settings that the flow sees.
    pub(super) fn seen(&self) -> &RecordedInput {
        &self.seen
    }

    /// Returns the suspension or completion that the guest asks for.
    async fn progress(
        &mut self,
        item: &ClaimedWorkItem,
        event: &Event,
        journal: &dyn JournalSource,
        context: StepContext<'_>,
    ) -> Result<Disposition, Failure> {
        let outcome = self.run.outcome().cloned().transpose();
        // The steps of a full journal are abandoned, so what the guest has made of their errors must not count.
        if !outcome.as_ref().is_err_and(|failure| failure.class == FailureClass::NotRun) {
            self.run.cursor.check_stored_size(item.journal_bytes, context.limits)?;
        }
        let output = match outcome? {
            // The guest awaits a step. `Unanswered` is the same in a dry run or a fixture that has no response for it.
            None | Some(RunOutcome::Unanswered) => None,
            // `conclude` turns this failure into a cancellation if the run has really been cancelled.
            Some(RunOutcome::Cancelled { reason }) => return Err(Failure::new(FailureClass::Rejected, reason)),
            Some(RunOutcome::RetryStep { index, delay, reason }) => {
                self.needs_replay = true;
                self.run.retry_step(journal, index, delay, &reason).await?;
                None
            }
            Some(output @ (RunOutcome::Ignored { .. } | RunOutcome::Completed(_))) => Some(output),
        };
        let cursor = &self.run.cursor;
        cursor.check_age(context)?;
        if let Some(number) = cursor.skipped_compensation() {
            return Err(undone_write(number));
        }
        // An operator's replay discards the inherited steps that it has not reused. If one of those was a write, the
        // run would forget it and could make it again, so it fails instead.
        if let Some(number) = self.run.endangered_write() {
            let instead = replacement(cursor, number);
            return Err(repeated_write(journal, number, &instead).await);
        }
        let Some(output) = output else { return Ok(self.suspend(context)) };
        // A flow that has returned still suspends until its steps are stored and its requests have ended.
        let Some((update, steps)) = cursor.completion(context) else { return Ok(self.suspend(context)) };
        self.complete(output, update, steps, item, event, context.now)
    }

    /// Builds the disposition of a flow that has returned. `steps` are the timers of steps that it did not wait for.
    fn complete(
        &self,
        outcome: RunOutcome,
        update: JournalUpdate,
        steps: Vec<NewMessage>,
        item: &ClaimedWorkItem,
        event: &Event,
        now: Timestamp,
    ) -> Result<Disposition, Failure> {
        // A flow that has finished without learning of its cancellation has succeeded.
        let is_cancelled = self.run.cursor.knows_cancellation();
        let mut changes = FlowChanges {
            input: if self.unrecorded.is_some() { final_input(&self.seen) } else { None },
            journal: (update != JournalUpdate::default()).then_some(update),
            cancellation: is_cancelled.then_some(Cancellation::Completed),
            ..FlowChanges::default()
        };
        let reads = self.unrecorded.clone().map_or(RecordedReads::NONE, RecordedReads::new);
        match outcome {
            RunOutcome::Ignored { reason } => {
                // The digest and the reads let `forebay event verify` repeat the run and compare its output.
                let record = RunRecord { output_digest: ignored_digest(&reason), reads };
                let note = Some(truncate_message(reason));
                Ok(Disposition::Done { note, ignored: true, messages: steps, record, changes: changes.boxed() })
            }
            RunOutcome::Completed(output) => {
                let record = RunRecord { output_digest: output.digest(), reads };
                if let ReplayTerms::Follows(success) = self.replay {
                    let is_varied = success.is_varied_by(item.generation, record.output_digest);
                    if self.would_change(&output.state) {
                        return Err(repeated_output("changes the state of its source again"));
                    } else if !output.timers.is_empty() {
                        return Err(repeated_output("sets or cancels a timer again"));
                    } else if is_varied && !output.messages.is_empty() {
                        return Err(repeated_output("has another output, whose messages could get new keys"));
                    }
                }
                changes.state =
                    state_change(output.state, RecordId::state_of(event, &item.accounts), &self.manifest, now)?;
                changes.result = output.result;
                let emitter = Emitter::new(item, event, record.output_digest);
                let mut messages = emitter.messages(output.messages, now);
                messages.extend(emitter.timers(output.timers, self.keys, &mut changes, now));
                messages.extend(steps);
                let note = output.note.map(truncate_message);
                Ok(Disposition::Done { note, ignored: false, messages, record, changes: changes.boxed() })
            }
            RunOutcome::Cancelled { .. } | RunOutcome::Unanswered | RunOutcome::RetryStep { .. } => {
                unreachable!("the flow has an output")
            }
        }
    }

    /// Returns `true` if `change` makes the state differ from the one that the flow has seen.
    fn would_change(&self, change: &StateChange) -> bool {
        match change {
            StateChange::Keep => false,
            StateChange::Delete => self.seen.state.is_some(),
            StateChange::Set(value) => self.seen.state.as_ref() != Some(value),
        }
    }

    fn suspend(&self, context: StepContext<'_>) -> Disposition {
        let (mut update, messages) = self.run.cursor.suspension(context);
        // The first suspension also stores the results of the batch reads, which count towards the journal's size.
        let records = self.unrecorded.iter().flatten().flat_map(|reading| &reading.value);
        update.bytes += records.map(|value| value.len() as u64).sum::<u64>().cast_signed();
        let input = if self.unrecorded.is_some() { Some(self.seen.clone()) } else { None };
        let reads = self.unrecorded.clone().map_or(RecordedReads::NONE, RecordedReads::Retained);
        let changes = FlowChanges { input, journal: Some(update), ..FlowChanges::default() };
        Disposition::Wait { messages, reads, changes: Box::new(changes) }
    }
}

/// Returns `true` if a step has no timer, or one that fires within [`BRIEF_WAIT_MAX`].
fn is_brief(operation: &Operation, now: Timestamp) -> bool {
    !operation.kind().has_timer() || operation.due().is_some_and(|due| due.at(now) <= now + BRIEF_WAIT_MAX)
}

/// Describes what an operator's replay does in place of the inherited step `number`.
fn replacement(cursor: &Cursor, number: u32) -> String {
    match (cursor.unsent().find(|(unsent, _)| *unsent == number), cursor.unsent().next()) {
        (Some((_, operation)), _) => format!("changes it to {}", describe_operation(operation)),
        (None, Some((first, operation))) => format!("first makes step {first} {}", describe_operation(operation)),
        (None, None) => "waits before it comes to that step".to_owned(),
    }
}

/// Returns the failure of an operator's replay that could repeat the inherited step `number`.
async fn repeated_write(journal: &dyn JournalSource, number: u32, instead: &str) -> Failure {
    let recorded = match journal.step(number).await {
        Ok(Some(step)) => describe_operation(&step.operation),
        Ok(None) => return Failure::new(FailureClass::Host, "the journal is incomplete"),
        Err(failure) => return failure,
    };
    let message = format!(
        "step {number} was {recorded}, and may have taken effect. The replay {instead}, so it could repeat that write. If \
         that is safe, replay with `--allow-repeats`. If the changed request means the same, use `--same-writes`"
    );
    Failure::new(FailureClass::RepeatedWrite, message)
}

/// Returns the failure of an operator's replay that leaves out the compensation in the step `number`.
fn undone_write(number: u32) -> Failure {
    let message = format!(
        "step {number} was part of a compensation, which the replay leaves out, so it would reuse a write that has been \
         undone. If it is safe to start over, replay with `--from-start --allow-repeats`"
    );
    Failure::new(FailureClass::RepeatedWrite, message)
}

/// Returns the failure of an operator's replay that would repeat an effect of a success.
fn repeated_output(effect: &str) -> Failure {
    let message = format!(
        "the run has already succeeded, and its replay {effect}. If that is safe, replay with `--allow-repeats`"
    );
    Failure::new(FailureClass::RepeatedWrite, message)
}

/// Returns `true` if a stored request from number `start` on has no outcome. An inherited one does not count, because
/// it is only a copy that this execution has not sent.
async fn has_unfinished_request(journal: &dyn JournalSource, mut start: u32) -> Result<bool, Failure> {
    loop {
        let page = journal.page(start).await?;
        let has_unfinished =
            page.iter().any(|entry| entry.kind == StepKind::Request && entry.finished.is_none() && !entry.inherited);
        if has_unfinished || page.len() < PAGE_STEPS as usize {
            return Ok(has_unfinished);
        }
        start += PAGE_STEPS;
    }
}

fn state_change(
    change: StateChange,
    source: Option<RecordId>,
    manifest: &Manifest,
    now: Timestamp,
) -> Result<Option<(RecordId, Option<Record>)>, Failure> {
    match change {
        StateChange::Keep => Ok(None),
        StateChange::Delete => Ok(source.map(|source| (source, None))),
        StateChange::Set(value) => {
            let source = source.ok_or_else(|| {
                Failure::new(FailureClass::InvalidInput, "cannot store state: the event has no source key")
            })?;
            let expire_at = manifest.state.as_ref().and_then(|policy| policy.ttl).map(|ttl| now + ttl);
            Ok(Some((source, Some(Record { value, version: 0, updated_at: now, expire_at }))))
        }
    }
}
