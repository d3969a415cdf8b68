//! A call of the guest's export `run`, which pauses whenever the flow awaits a step.
//!
//! The call is a future that owns the wasmtime store and the guest's stack. Its *holder*, whoever has the [`Instance`],
//! polls it, so a segment needs neither a task nor another thread.
//!
//! The import `steps.next` leaves a [`Pause`] in a mailbox and returns `Pending` without a waker. The holder takes the
//! pause, and polls again only after it has left a [`Resumption`], or to unwind the guest. During a long wait, the
//! holder *parks* the instance, which keeps its memory but gives up its permits. The *permits* are its places in the
//! limits on executing instances, per pack, per tenant and per host. A guest computes only during a time slice.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::journal::Completion;
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::progress::Progress;
use forebay_core::model::reading::Reading;
use forebay_core::model::run_feed::EmitCounter;
use forebay_core::model::step::Operation;
use forebay_platform::env;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use wasmtime::component::Linker;
use wasmtime::{AsContextMut, StoreContextMut, Trap, WasmBacktrace};

use crate::blobs::{BlobAccess, blob_failure};
use crate::call::{Call, PermitSource, Permits, begin_segment, end_segment};
use crate::contract::{PACKAGE, Stop, VERSION, lower_completion, lower_event, lower_readings, steps};
use crate::deadline::Deadline;
use crate::failure::classify;
use crate::imports::CallState;
use crate::memory::Charge;
use crate::operation::take_successor;
use crate::output::{FUTURE_MAX, bad_output, validate_result};
use crate::run::{Command, Instance, Segment, SegmentEnd};
use crate::step_state::{Mailbox, Pause, Resumption, StepState};
use crate::syncs::OpenSyncs;
use crate::{EmittedMessage, Invocation, RunOutcome};

/// Fuel for one read of a blob, which bounds the requests that a segment can make to the object store.
const BLOB_FUEL_PER_READ: u64 = 50_000;
const BLOB_FUEL_PER_BYTE: u64 = 1;
/// Resident memory of an instance besides its linear memory: the used part of its stack, its tables, wasmtime's
/// metadata and the kernel's page tables.
const INSTANCE_OVERHEAD_BYTES: u64 = 80 * 1024;
/// The output of a segment that is not charged to the memory budget. The number of executors bounds its sum.
const UNCOUNTED_OUTPUT_BYTES_MAX: usize = 4 << 20;

/// The holder's side of a call of `run`.
struct Guest {
    /// Resolves to the last segment. It is declared before `permits`, so that a drop frees its pool slot first.
    call: BoxFuture<'static, Segment>,
    mailbox: Arc<Mutex<Mailbox>>,
    /// Whether the guest is in `steps.next`.
    is_paused: bool,
    /// `None` while the instance is parked.
    permits: Option<Permits>,
    /// The instance's part of the host's memory budget. Empty while the instance is parked, because its holder accounts
    /// for it then.
    charge: Arc<Charge>,
    source: PermitSource,
    limits: GuestLimits,
    /// Size of the host's copy of the arguments, which lives as long as the call.
    argument_bytes: u64,
    linear_memory_bytes: u64,
}

/// Calls `run` and executes its first segment. Must be polled only during a time slice (see `cores`).
///
/// `readings` are the records that the host has fetched for the event in advance, at the request of the export
/// `prepare`.
pub(super) async fn run(call: Call, source: PermitSource, invocation: Invocation<'_>, readings: &[Reading]) -> Segment {
    let Call { mut store, connector, permits } = call;
    let manifest = Arc::clone(&store.data().manifest);
    let limits = manifest.limits;
    // A trial is the instantiation that checks a new pack, and it never calls `run`.
    let charge = store.data().memory.charge.clone().expect("only a trial has no charge");
    let mailbox = Arc::<Mutex<Mailbox>>::default();
    let started_at = invocation.began_at;
    store.data_mut().steps = Some(StepState {
        mailbox: Arc::clone(&mailbox),
        count: 0,
        commands: Vec::new(),
        command_bytes: 0,
        started_at,
        syncs: OpenSyncs::new(invocation, &manifest),
        emits: EmitCounter::default(),
        empty_backtrace: Some(WasmBacktrace::capture(&*store)),
    });
    let access = |blobs| BlobAccess::new(Arc::clone(blobs), invocation.event.tenant.clone());
    store.data_mut().blobs = source.pool.blobs.get().map(access);
    let event = lower_event(invocation, &manifest);
    let state = invocation.state.map(<[u8]>::to_vec);
    let readings = lower_readings(readings);
    let values = readings.iter().map(|reading| &reading.value).chain([&state]).flatten();
    let argument_bytes =
        (event.body.len().max(invocation.event.body_bytes()) + values.map(Vec::len).sum::<usize>()) as u64;
    let call = async move {
        let result =
            connector.forebay_connector_flow().call_run(&mut *store, &event, state.as_deref(), &readings).await;
        let fuel = end_segment(store.as_context_mut());
        let StepState { count, mut commands, .. } = store.data_mut().steps.take().expect("set before the call");
        let outcome = match result {
            Ok(mut result) => take_successor(&mut result, &event, &manifest).and_then(|successor| {
                if let Some(successor) = successor {
                    // A successor continues the run as a new execution with an empty journal. A shielded step is
                    // carried out even if the run is cancelled, so that a flow can clean up. The guest may have left
                    // the shield on, but a cancelled run must not continue.
                    commands.extend([Command::Shield(false), Command::Start(successor)]);
                }
                validate_result(result, count, &manifest, started_at)
            }),
            Err(error) => Err(classify(&error, store.data())),
        };
        Segment { commands, end: SegmentEnd::Ended(outcome), fuel, memory_bytes: store.data().memory.bytes() }
    };
    let guest = Guest {
        call: call.boxed(),
        mailbox,
        is_paused: false,
        permits: Some(permits),
        charge,
        source,
        limits,
        argument_bytes,
        linear_memory_bytes: 0,
    };
    Box::new(guest).execute().await
}

impl Guest {
    /// Polls the call until the guest awaits a step or ends.
    async fn execute(mut self: Box<Self>) -> Segment {
        let Self { call, mailbox, .. } = &mut *self;
        let last_segment = poll_fn(|context| match call.poll_unpin(context) {
            Poll::Ready(last) => Poll::Ready(Some(last)),
            Poll::Pending if mailbox.lock().pause.is_some() => Poll::Ready(None),
            // Without a pause, the guest has been preempted, reads a blob or waits for memory, and will wake the task.
            Poll::Pending => Poll::Pending,
        });
        if let Some(mut last) = last_segment.await {
            let messages = match &mut last.end {
                SegmentEnd::Ended(Ok(RunOutcome::Completed(output))) => output.messages.as_mut_slice(),
                _ => &mut [],
            };
            self.count_output(&mut last.commands, messages);
            return last;
        }
        let Pause { mut commands, fuel, linear_memory_bytes } =
            self.mailbox.lock().pause.take().expect("the guest paused");
        self.is_paused = true;
        self.linear_memory_bytes = linear_memory_bytes;
        self.count_output(&mut commands, &mut []);
        Segment { commands, end: SegmentEnd::Awaits(self), fuel, memory_bytes: linear_memory_bytes }
    }

    /// Charges the bodies of a segment's requests and messages to the memory budget, if they are large.
    fn count_output(&self, commands: &mut [Command], messages: &mut [EmittedMessage]) {
        if bodies(commands, messages).map(|body| body.len()).sum::<usize>() > UNCOUNTED_OUTPUT_BYTES_MAX {
            self.charge.count_output(bodies(commands, messages));
        }
    }
}

fn bodies<'a>(commands: &'a mut [Command], messages: &'a mut [EmittedMessage]) -> impl Iterator<Item = &'a mut Bytes> {
    let requests = commands.iter_mut().filter_map(|command| match command {
        Command::Start(Operation::Request(request)) => Some(&mut request.body),
        _ => None,
    });
    requests.chain(messages.iter_mut().map(|message| &mut message.body))
}

impl Instance for Guest {
    fn resume(
        mut self: Box<Self>,
        completion: Completion,
        is_replaying_journal: bool,
        deadline: Deadline,
    ) -> BoxFuture<'static, Segment> {
        Box::pin(async move {
            // A parked instance first needs its permits and its memory charge back. These waits are the host's doing,
            // so they do not use up the guest's deadline.
            if self.permits.is_none() {
                match self.source.acquire(&deadline).await {
                    Ok(permits) => self.permits = Some(permits),
                    Err(failure) => return Err(failure).into(),
                }
                if let Err(failure) = deadline.excluding(self.charge.resume(self.linear_memory_bytes)).await {
                    return Err(failure).into();
                }
            }
            self.mailbox.lock().resumption =
                Some(Resumption { completion, is_replaying_journal, deadline: deadline.clone() });
            // From here on, dropping the guest must not poll it, which would continue it outside a time slice.
            self.is_paused = false;
            let source = self.source.clone();
            let limits = self.limits;
            let charge = Arc::clone(&self.charge);
            let segment = source.compute(&charge, &deadline, &limits, pin!(self.execute())).await;
            segment.unwrap_or_else(|failure| Err(failure).into())
        })
    }

    fn park(&mut self) {
        self.permits = None;
        self.charge.release();
    }

    fn memory_bytes(&self) -> u64 {
        self.charge.private_bytes(self.linear_memory_bytes) + self.argument_bytes + INSTANCE_OVERHEAD_BYTES
    }
}

impl Drop for Guest {
    /// Lets `steps.next` fail, which is cheaper than wasmtime's own cancellation. No guest code runs.
    fn drop(&mut self) {
        if self.is_paused {
            drop(self.call.poll_unpin(&mut Context::from_waker(Waker::noop())));
        }
    }
}

/// Defines the `steps` interface. The generated bindings would not give `next` the store, whose fuel it renews.
pub(super) fn add_steps_to_linker(linker: &mut Linker<CallState>) -> wasmtime::Result<()> {
    let mut interface = linker.instance(&format!("{PACKAGE}/steps@{VERSION}"))?;
    interface.func_wrap("start", |mut store, (step,): (steps::Step,)| {
        let CallState { steps, manifest, .. } = store.data_mut();
        Ok((steps.as_mut().ok_or_else(outside_run)?.start(step, None, manifest)?,))
    })?;
    interface.func_wrap("start-in", |mut store, (step, scope): (steps::Step, steps::Scope)| {
        let CallState { steps, manifest, .. } = store.data_mut();
        Ok((steps.as_mut().ok_or_else(outside_run)?.start(step, Some(scope), manifest)?,))
    })?;
    interface
        .func_wrap("connection", |store, (): ()| Ok((store.data().connection.as_ref().map(ToString::to_string),)))?;
    interface.func_wrap("withdraw", |mut store, (handle,): (steps::Handle,)| {
        let CallState { steps, manifest, .. } = store.data_mut();
        Ok(steps.as_mut().ok_or_else(outside_run)?.withdraw(handle, manifest).map_err(Stop)?)
    })?;
    interface.func_wrap("shield", |mut store, (is_shielded,): (bool,)| {
        let CallState { steps, manifest, .. } = store.data_mut();
        Ok(steps.as_mut().ok_or_else(outside_run)?.push(Command::Shield(is_shielded), 0, manifest).map_err(Stop)?)
    })?;
    interface.func_wrap("state-limit", |store, (): ()| {
        Ok((store.data().manifest.state.map(|policy| u32::try_from(policy.bytes_max).unwrap_or(u32::MAX)),))
    })?;
    interface.func_wrap("tag", |store, (tag,): (String,)| {
        let CallState { steps, log_buffer, .. } = store.data();
        steps.as_ref().ok_or_else(outside_run)?;
        Ok(log_buffer.add_tag(tag).map_err(|error| Stop(bad_output(error.to_string())))?)
    })?;
    interface.func_wrap("progress", |store, (value,): (Vec<u8>,)| {
        let CallState { steps, log_buffer, .. } = store.data();
        steps.as_ref().ok_or_else(outside_run)?;
        log_buffer.set_progress(Progress::new(value).map_err(|error| Stop(bad_output(error.to_string())))?);
        Ok(())
    })?;
    interface.func_wrap("emit", |mut store, (name, value): (String, Vec<u8>)| {
        let CallState { steps, log_buffer, is_replaying_journal, .. } = store.data_mut();
        let StepState { emits, count, .. } = steps.as_mut().ok_or_else(outside_run)?;
        let emitted = emits.accept(&name, value, *count).map_err(|error| Stop(bad_output(error.to_string())))?;
        if !*is_replaying_journal {
            log_buffer.emit(emitted);
        }
        Ok(())
    })?;
    interface.func_wrap_async("read-blob", |store, arguments| Box::new(read_blob(store, arguments)))?;
    interface.func_wrap_async("next", |store, (timer,): (Option<u64>,)| Box::new(next(store, timer)))
}

/// Ends the segment, and begins the next one when the holder polls again.
///
/// `timer` is a timeout for this wait, in milliseconds. The guest gets one completion.
async fn next(mut store: StoreContextMut<'_, CallState>, timer: Option<u64>) -> wasmtime::Result<(steps::Completion,)> {
    let mut steps = store.data_mut().steps.take().ok_or_else(outside_run)?;
    let fuel = end_segment(store.as_context_mut());
    let linear_memory_bytes = store.data().memory.bytes();
    steps.command_bytes = 0;
    steps.commands.extend(timer.map(|millis| Command::SetTimer(Duration::from_millis(millis).min(FUTURE_MAX))));
    steps.mailbox.lock().pause =
        Some(Pause { commands: std::mem::take(&mut steps.commands), fuel, linear_memory_bytes });

    // This returns `Pending` once and registers no waker, because the holder decides when to poll again.
    let mut is_first_poll = true;
    let pause = poll_fn(|_| if std::mem::take(&mut is_first_poll) { Poll::Pending } else { Poll::Ready(()) });
    let steps = store.data_mut().steps.insert(steps);
    pause.await;

    // A poll without a resumption comes from `Guest::drop`.
    let Some(Resumption { completion, is_replaying_journal, deadline }) = steps.mailbox.lock().resumption.take() else {
        let error = wasmtime::Error::new(Stop(Failure::new(FailureClass::Host, "the instance was dropped")));
        return Err(error.context(steps.empty_backtrace.take().expect("an instance is dropped once")));
    };
    // A completion without an outcome is a timer that has fired, which takes a step's number.
    if completion.outcome.is_none() {
        steps.count += 1;
    }
    store.data_mut().resume(completion.at, is_replaying_journal);
    begin_segment(store, deadline)?;
    Ok((lower_completion(completion),))
}

/// Implements `steps.read-blob`, which reads a range of a blob.
async fn read_blob(
    mut store: StoreContextMut<'_, CallState>,
    (id, offset, length): (String, u64, u32),
) -> wasmtime::Result<(Vec<u8>,)> {
    let CallState { blobs, deadline, manifest, .. } = store.data_mut();
    let (Some(blobs), Some(deadline)) = (blobs, deadline.clone()) else {
        return Err(Stop(bad_output("blobs are available only in `run`")).into());
    };
    // The read gets its own task, because the guest is polled only during its time slices. A read that waited for those
    // could keep a database connection meanwhile.
    let mut access = blobs.clone();
    let manifest = Arc::clone(manifest);
    let read = env::spawn("blob read", async move {
        let bytes = deadline.timeout(Duration::ZERO, access.read(&id, offset, length, &manifest)).await;
        (access, bytes)
    });
    let (access, bytes) = read.await.map_err(|error| Stop(blob_failure(error)))?;
    *blobs = access;
    let Some(bytes) = bytes else {
        let advice = "if the flow reads much between two awaits, raise `limits.deadline_ms`";
        let reason = format!("the object store did not answer before the flow's deadline; {advice}");
        return Err(Stop(blob_failure(reason)).into());
    };
    let bytes = bytes.map_err(Stop)?;
    let fuel = store.get_fuel()?.checked_sub(BLOB_FUEL_PER_READ + bytes.len() as u64 * BLOB_FUEL_PER_BYTE);
    store.set_fuel(fuel.ok_or(Trap::OutOfFuel)?)?;
    // Raise wasmtime's limit on the arguments of a host call, so that the guest can pass what it has read to `codecs`.
    let memory_bytes = usize::try_from(store.data().manifest.limits.memory_bytes).unwrap_or(usize::MAX);
    let lifted_bytes_max = store.hostcall_fuel();
    store.set_hostcall_fuel((lifted_bytes_max + bytes.len()).min(memory_bytes).max(lifted_bytes_max));
    Ok((bytes.into(),))
}

fn outside_run() -> Stop {
    Stop(bad_output("steps are available only in `run`"))
}
