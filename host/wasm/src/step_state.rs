//! Collects the steps that a flow starts, such as requests and sleeps, until it next awaits one.
//!
//! The `steps` imports (see `instance`) add [`Command`]s to the [`StepState`], without any I/O. An await ends the
//! current *segment* of execution. The commands then pass through the [`Mailbox`] to the *holder*, who polls the
//! guest's call, and the outcome that resumes the guest comes back the same way.

use std::sync::Arc;

use forebay_core::model::failure::Failure;
use forebay_core::model::journal::{Completion, operation_bytes};
use forebay_core::model::pack::Manifest;
use forebay_core::model::run_feed::EmitCounter;
use forebay_core::model::step::Operation;
use forebay_core::model::time::Timestamp;
use parking_lot::Mutex;
use wasmtime::{Trap, WasmBacktrace};

use crate::contract::{Stop, steps};
use crate::deadline::Deadline;
use crate::operation::{apply_scope, validate_step};
use crate::output::bad_output;
use crate::run::Command;
use crate::syncs::OpenSyncs;

/// What a command and each header of a step count against `limits.output_kib` besides their contents, so that the limit
/// also bounds the host's memory for many empty ones.
const COMMAND_OVERHEAD_BYTES: u64 = 64;
const HEADER_OVERHEAD_BYTES: u64 = 32;

/// The steps of a call of `run`, as its wasmtime store holds them.
pub(super) struct StepState {
    pub(super) mailbox: Arc<Mutex<Mailbox>>,
    /// Number of steps that the guest has started, and of timers that have fired. A timer is a timeout on an await. It
    /// is recorded like a step if it fires, and so takes a step's number.
    pub(super) count: u32,
    /// The commands of the current segment.
    pub(super) commands: Vec<Command>,
    /// The size of `commands`, which `limits.output_kib` bounds.
    pub(super) command_bytes: u64,
    /// The time on the guest's clock when the flow began.
    pub(super) started_at: Timestamp,
    pub(super) syncs: OpenSyncs,
    pub(super) emits: EmitCounter,
    /// Attached to the error that unwinds a dropped instance. Wasmtime walks and symbolicates the stack for any error
    /// that has no backtrace.
    pub(super) empty_backtrace: Option<WasmBacktrace>,
}

/// Shared by `steps.next` and the holder of the instance, who cannot reach the wasmtime store while the call owns it.
#[derive(Default)]
pub(super) struct Mailbox {
    pub(super) pause: Option<Pause>,
    pub(super) resumption: Option<Resumption>,
}

/// The end of a segment in `steps.next`.
pub(super) struct Pause {
    pub(super) commands: Vec<Command>,
    pub(super) fuel: u64,
    pub(super) linear_memory_bytes: u64,
}

/// The arguments of [`Instance::resume`](crate::Instance::resume).
pub(super) struct Resumption {
    pub(super) completion: Completion,
    pub(super) is_replaying_journal: bool,
    pub(super) deadline: Deadline,
}

impl StepState {
    /// Adds a step to the segment's commands, without any I/O. The handle is the step's number.
    pub(super) fn start(
        &mut self,
        step: steps::Step,
        scope: Option<steps::Scope>,
        manifest: &Manifest,
    ) -> wasmtime::Result<steps::Handle> {
        self.syncs.observe(&step);
        let uses_sync_records = self.syncs.uses_records(&step);
        let mut operation = validate_step(step, manifest, self.started_at).map_err(Stop)?;
        match &mut operation {
            Operation::Request(request) => request.options.sync = self.syncs.purpose_of(request, manifest),
            Operation::Records { is_sync, .. } => *is_sync = uses_sync_records,
            _ => {}
        }
        if let Some(scope) = scope {
            apply_scope(&mut operation, scope).map_err(Stop)?;
        }
        let content_type = operation.request().map_or(0, |request| request.content_type.len() as u64);
        let overhead = HEADER_OVERHEAD_BYTES * operation.headers().len() as u64;
        let bytes = operation_bytes(&operation) + content_type + overhead;
        if bytes > manifest.limits.output_bytes {
            // Wasmtime reports a still larger step in the same way, before it gets here.
            return Err(Trap::HostcallFuelExhausted.into());
        }
        self.push(Command::Start(operation), bytes, manifest).map_err(Stop)?;
        self.count += 1;
        Ok(self.count - 1)
    }

    /// Adds the command with which a flow gives up a step that it no longer waits for, as after a timeout.
    pub(super) fn withdraw(&mut self, handle: steps::Handle, manifest: &Manifest) -> Result<(), Failure> {
        if handle >= self.count {
            return Err(bad_output(format!("cannot withdraw step {handle}: pass a handle that `start` has returned")));
        }
        self.push(Command::Withdraw(handle), 0, manifest)
    }

    pub(super) fn push(&mut self, command: Command, content_bytes: u64, manifest: &Manifest) -> Result<(), Failure> {
        self.command_bytes += content_bytes + COMMAND_OVERHEAD_BYTES;
        let bytes = self.command_bytes;
        let bytes_max = manifest.limits.output_bytes;
        if bytes > bytes_max {
            return Err(bad_output(format!(
                "the {} steps started or withdrawn since the last await total {bytes} bytes, which exceeds {bytes_max}: \
                 start fewer at once, or raise `limits.output_kib`",
                self.commands.len() + 1
            )));
        }
        self.commands.push(command);
        Ok(())
    }
}
