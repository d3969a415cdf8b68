//! Validates and runs packs as WebAssembly components. No other crate uses wasmtime.
//!
//! A *guest* is a pack's code as it runs in the sandbox. A *flow* is a function of the pack that handles an event.
//! [`GuestHost`] loads [generations](forebay_core::model::generation), and the executor calls them through
//! [`LoadedGeneration`]. A [`Run`] resumes a guest from its journal. *Fuel* is wasmtime's measure of computation,
//! roughly in instructions.
//!
//! A flow can keep one *state* document for each source, and can set named timers for it, which run the flow again when
//! they are due.
//!
//! Invariants:
//! - Every call runs in a fresh instance with size limits, and with a fuel limit and a deadline between
//!   two awaits. A failed call affects only its own wasmtime `Store`.
//! - A guest can access only what its manifest declares.
//! - The same [`Invocation`], journal and generation always produce the same output.

mod blobs;
mod call;
mod check;
mod codecs;
mod compile;
mod contract;
mod cores;
mod deadline;
mod digest;
mod engine;
mod failure;
mod forward;
mod generation;
mod imports;
mod instance;
mod limits;
mod log_buffer;
mod log_rate;
mod manifest;
mod memory;
mod operation;
mod origin;
mod outline;
mod output;
mod package;
mod preemption;
mod random;
mod reads;
mod report;
mod response;
mod run;
mod slots;
mod step_state;
mod syncs;
#[cfg(test)]
mod tests;
mod waiting;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::event::Event;
use forebay_core::model::header::Header;
use forebay_core::model::message::DueAction;
use forebay_core::model::names::{DestinationName, PackName};
use forebay_core::model::pack::{GenerationNumber, Manifest};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::{Due, Timestamp};

pub use self::blobs::{BlobSource, BlobSourceError};
pub use self::check::{ComponentInterfaces, short_name};
#[doc(hidden)]
pub use self::codecs::decode_text;
pub use self::compile::{CompileLimits, compiler_entry_point};
pub use self::contract::ReadResponse;
pub use self::cores::{CROWDED_OUT_AFTER, time_slices_max};
pub use self::deadline::Deadline;
pub use self::digest::ignored_digest;
pub use self::forward::FORWARD_BYTES_MAX;
pub use self::generation::{GuestHost, GuestUsage, LoadedGeneration};
pub use self::log_buffer::LogBuffer;
pub use self::manifest::{
    BuildRule, CadenceError, MANIFEST_SCHEMA, ManifestWithBuild, Module, PRESETS, check_cron, check_new_manifest,
    check_time_zone, latest_tick, next_tick, parse_manifest, parse_with_build, shortest_period, spread_of,
    verify_names,
};
pub use self::memory::MemoryBudget;
pub use self::operation::describe_operation;
pub use self::package::{PACK_BYTES_MAX, read_pack_file};
pub use self::random::RandomSeed;
pub use self::reads::{DecodedRecords, ReadContext, ReadRequest, replay_reads};
pub use self::report::{PackReport, check_interfaces, check_own_component, check_pack_file, componentize};
pub use self::run::{Command, Instance, JournalSource, Outcome, Run, Segment, SegmentEnd};
pub use self::waiting::{WaitingCalls, WaitingGuard};

/// Configuration of a [`GuestHost`].
#[derive(Debug, Clone)]
pub struct GuestOptions {
    /// Directory of the compilation cache. Must be owned by the host's user.
    pub cache_dir: PathBuf,
    /// Maximum number of instances that are executing. Further calls wait.
    pub instances_max: u32,
    /// Maximum number of instances that wait for a step, in addition.
    pub parked_max: u32,
    /// Maximum number of executing instances that compute at once. The others wait for a time slice. Should be less
    /// than the number of threads that run guests.
    pub time_slices_max: usize,
    /// Largest memory limit that a manifest may request, in bytes.
    pub memory_bytes_max: u64,
    /// Memory for all instances together, in bytes. See [`MemoryBudget`].
    pub budget_bytes: u64,
    /// Limits on each compilation. A pack that exceeds them is rejected.
    pub compile_limits: CompileLimits,
}

/// Error building or loading a pack. The message describes the problem and, where possible, the fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LoadError(pub String);

/// Error loading a generation into the engine.
#[derive(Debug, thiserror::Error)]
pub enum GenerationError {
    /// The pack is invalid or exceeds a limit. Another attempt would fail too.
    #[error(transparent)]
    Rejected(#[from] LoadError),
    /// Something other than the pack has ended its compilation. Another attempt may succeed.
    #[error("the compilation was interrupted: {0}")]
    Interrupted(String),
}

/// The inputs of one execution of a flow, apart from the outcomes of its steps, which come from the journal.
#[derive(Debug, Clone, Copy)]
pub struct Invocation<'a> {
    /// The event, or the originating event of a timer.
    pub event: &'a Event,
    /// Attempt number, starting at 1.
    pub attempt: u32,
    /// The connection that the run belongs to, if any.
    pub connection: Option<&'a ConnectionId>,
    /// The guest's clock. The default is the time at which the event was admitted.
    pub began_at: Timestamp,
    /// The run's priority. A tenant's time on the cores rotates among its packs and classes, so that computation in one
    /// class does not hold up another.
    pub class: QueueClass,
    /// The timer that triggered the flow, if any.
    pub timer: Option<&'a DueAction>,
    /// The source of the guest's random values. The default is [`RandomSeed::public`].
    pub seed: Option<&'a RandomSeed>,
    /// State of the event's source.
    pub state: Option<&'a [u8]>,
    /// The tenant's overrides of the manifest's settings.
    pub settings: Option<&'a Arc<BTreeMap<String, String>>>,
    /// Whether an earlier execution has passed the first await, and so has written the log lines before it.
    pub is_replaying_journal: bool,
    /// Receives the guest's log lines, in addition to the host's log.
    pub log: Option<&'a LogBuffer>,
}

impl<'a> Invocation<'a> {
    /// Creates an invocation of a new run with no timer, state or overrides, and with a seed that is no secret.
    pub fn new(event: &'a Event, attempt: u32) -> Self {
        Self {
            event,
            attempt,
            connection: None,
            began_at: event.received_at,
            class: QueueClass::Default,
            timer: None,
            seed: None,
            state: None,
            settings: None,
            is_replaying_journal: false,
            log: None,
        }
    }
}

/// How a flow has ended: the validated result of the guest's `run` export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RunOutcome {
    /// The event is of no interest.
    Ignored {
        /// Human-readable reason.
        reason: String,
    },
    /// The flow finished.
    Completed(FlowOutput),
    /// The flow gave up after a step had ended as cancelled. Unless the run itself was cancelled, this counts as the
    /// flow rejecting its event, which is a permanent failure.
    Cancelled {
        /// Human-readable reason.
        reason: String,
    },
    /// The flow awaits steps for which there is no response, in an execution that sends nothing: a dry run, or a test
    /// with a fixture's stubbed responses. A guest never returns this.
    Unanswered,
    /// The flow declared one of the responses that it received last to be retryable.
    RetryStep {
        /// Index of the step in the journal.
        index: u32,
        /// Minimum delay, for which the destination should be throttled.
        delay: Option<Duration>,
        /// Human-readable reason.
        reason: String,
    },
}

/// The effects of a finished flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowOutput {
    /// Short note for operators.
    pub note: Option<String>,
    /// The run's result, as JSON.
    pub result: Option<Bytes>,
    /// Messages to deliver. Every destination is declared in the manifest.
    pub messages: Vec<EmittedMessage>,
    /// Timer changes, at most one per name.
    pub timers: Vec<TimerChange>,
    /// Change to the source's state.
    pub state: StateChange,
    /// Number of steps that the flow started.
    pub steps: u32,
}

impl FlowOutput {
    /// An output with no effects.
    pub const EMPTY: FlowOutput = FlowOutput {
        note: None,
        result: None,
        messages: Vec::new(),
        timers: Vec::new(),
        state: StateChange::Keep,
        steps: 0,
    };
}

/// A change to one of a source's timers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TimerChange {
    /// Creates or replaces a timer.
    Set {
        /// Timer name.
        name: String,
        /// Payload for the flow that the timer triggers.
        body: Bytes,
        /// Due time.
        due: Due,
    },
    /// Cancels a timer if it exists.
    Cancel {
        /// Timer name.
        name: String,
    },
}

/// A change to a source's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateChange {
    /// Leaves the state as it is.
    Keep,
    /// Replaces the state.
    Set(Bytes),
    /// Deletes the state.
    Delete,
}

/// A message emitted by a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EmittedMessage {
    /// Destination to deliver to.
    pub destination: DestinationName,
    /// Request body.
    pub body: Bytes,
    /// Value of the `content-type` header.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<Header>,
    /// Messages with the same destination and ordering key are delivered in order.
    pub ordering_key: Option<String>,
    /// Key that the receiver uses to detect duplicates.
    pub idempotency_key: Option<String>,
    /// Due time.
    pub due: Due,
    /// Time from which the message is no longer sent.
    pub expire_at: Option<Timestamp>,
}

/// A parsed `.fpk` file, as written by `forebay pack build` and installed by `forebay serve --pack`.
#[derive(Debug, Clone)]
pub struct PackFile {
    /// Parsed manifest.
    pub manifest: Manifest,
    /// Original contents of `pack.toml`.
    pub manifest_text: String,
    /// WebAssembly component binary. Empty if the manifest has `[forward]`, with which the host forwards events by
    /// itself.
    pub component: Bytes,
    /// SHA-256 of the file.
    pub digest: [u8; 32],
}

/// Formats a generation as `pack@number`, for logs.
pub fn generation_label(pack: &PackName, number: GenerationNumber) -> String {
    format!("{pack}@{number}")
}
