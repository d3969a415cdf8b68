//! [`CallState`], the data in a guest call's wasmtime store, and the imports that need nothing else: `log`, `config`,
//! `clock` and `diagnostics`.
//!
//! In a journal replay, the log lines of earlier segments are dropped. A *trial* instantiates a pack once while it is
//! loaded.
//!
//! Invariants:
//! - Imports return the same values in every journal replay. Only `steps.read-blob` performs I/O.
//! - A log line contains only the guest's message and its origin. The host adds no event content.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::connection::ConnectionId;
use forebay_core::model::failure::{FAILURE_MESSAGE_BYTES_MAX, Failure, FailureClass};
use forebay_core::model::pack::{GenerationNumber, Manifest, Reader};
use forebay_core::model::run_log::LogLevel;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use sha2::{Digest, Sha256};
use strum::IntoStaticStr;
use tokio::time::Instant;

use super::blobs::BlobAccess;
use super::codecs::OpenDigests;
use super::contract::{ConnectorPre, clock, config, diagnostics, log, types};
use super::deadline::Deadline;
use super::limits::MemoryLimiter;
use super::log_rate::LogShare;
use super::random::{RandomSeed, Sequences};
use super::step_state::StepState;
use super::{Invocation, LogBuffer};

/// The clock of a trial instantiation, 2020-01-01. It is fixed, so that all hosts come to the same verdict on a pack.
/// It is not 0, which Go's runtime takes for a broken clock.
const TRIAL_TIME: Timestamp = Timestamp::from_millis(1_577_836_800_000);

/// The export being called. Each export has its own random sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum EntryPoint {
    /// `flow.prepare`.
    Prepare,
    /// `flow.encode-read`.
    EncodeRead,
    /// `flow.decode-read`.
    DecodeRead,
    /// `flow.run`.
    Run,
}

/// Per-call state, owned by the call's store.
pub(super) struct CallState {
    pub(super) memory: MemoryLimiter,
    /// What the guest has reported before it traps.
    pub(super) crash: Option<Failure>,
    /// The source lines that an interpreter has last reported in this segment.
    pub(super) frames: String,
    pub(super) digests: OpenDigests,
    /// Present only in `run`.
    pub(super) steps: Option<StepState>,
    /// Present only in `run`.
    pub(super) blobs: Option<BlobAccess>,
    /// The deadline of the current segment. Absent in a trial instantiation.
    pub(super) deadline: Option<Deadline>,
    /// When the segment began, or `preemption` last looked at its deadline.
    pub(super) checked_at: Instant,
    pub(super) manifest: Arc<Manifest>,
    /// See [`Invocation::connection`].
    pub(super) connection: Option<ConnectionId>,
    /// Whether an earlier execution has written the log lines and the emitted values of this segment.
    pub(super) is_replaying_journal: bool,
    pub(super) log_buffer: LogBuffer,
    setting_overrides: Option<Arc<BTreeMap<String, String>>>,
    origin: LogOrigin,
    now: Timestamp,
    pub(super) random: Sequences,
    log: LogBudget,
    /// What `log.print` has received since the last line feed, for each level that it has been called with.
    open_lines: Vec<(log::Level, Vec<u8>)>,
    /// Absent in a trial instantiation, which has no tenant.
    log_share: Option<LogShare>,
}

/// Fields attached to every guest log line.
struct LogOrigin {
    generation: String,
    event: String,
    call: &'static str,
}

impl CallState {
    /// Creates the state for a call that handles one event.
    pub(super) fn for_call(
        manifest: &Arc<Manifest>,
        invocation: Invocation<'_>,
        entry: EntryPoint,
        log_share: LogShare,
    ) -> Self {
        let event = invocation.event;
        let origin = LogOrigin {
            generation: super::generation_label(&event.pack, event.generation),
            event: event.id.to_string(),
            call: entry.into(),
        };
        let mut seed = invocation.seed.cloned().unwrap_or_else(|| RandomSeed::public(event, invocation.timer));
        // A flow's random values derive from its seed, so they are the same in every execution. When an operator
        // replays a run, a *redraw* replaces the values of a request that an API has rejected, such as its idempotency
        // key. Only `run` makes such requests.
        if entry != EntryPoint::Run {
            seed.redraws.clear();
        }
        let random = Sequences::new(entry.into(), seed);
        Self {
            is_replaying_journal: entry == EntryPoint::Run && invocation.is_replaying_journal,
            connection: invocation.connection.cloned(),
            log_buffer: invocation.log.cloned().unwrap_or_default(),
            setting_overrides: invocation.settings.cloned(),
            log_share: Some(log_share),
            ..Self::new(manifest, origin, invocation.began_at, random)
        }
    }

    /// Creates the state for `encode-read` or `decode-read`, which convert one request that fetches data for many
    /// events.
    ///
    /// The RNG is seeded from the reader and keys, and log lines name the reader instead of an event.
    pub(super) fn for_read(
        manifest: &Arc<Manifest>,
        number: GenerationNumber,
        reader: &Reader,
        keys: &[String],
        context: &crate::ReadContext,
        entry: EntryPoint,
        log_share: LogShare,
    ) -> Self {
        let origin = LogOrigin {
            generation: super::generation_label(&manifest.name, number),
            event: format!("reader {}", reader.name),
            call: entry.into(),
        };
        let mut digest = Sha256::new().chain_update(reader.name.as_str());
        for key in keys {
            digest.update([0]);
            digest.update(key);
        }
        let random = Sequences::without_secret(entry.into(), digest.finalize().into());
        Self {
            setting_overrides: context.settings.clone(),
            log_share: Some(log_share),
            ..Self::new(manifest, origin, context.now, random)
        }
    }

    /// Creates the state for a trial instantiation, in which no export is called.
    pub(super) fn for_trial(manifest: &Arc<Manifest>) -> Self {
        let origin = LogOrigin { generation: manifest.name.to_string(), event: String::new(), call: "load" };
        let random = Sequences::new(origin.call, RandomSeed::new([0; 32]));
        Self { log_buffer: LogBuffer::new(manifest), ..Self::new(manifest, origin, TRIAL_TIME, random) }
    }

    fn new(manifest: &Arc<Manifest>, origin: LogOrigin, now: Timestamp, random: Sequences) -> Self {
        Self {
            memory: MemoryLimiter::new(manifest.limits.memory_bytes),
            crash: None,
            frames: String::new(),
            digests: OpenDigests::default(),
            steps: None,
            blobs: None,
            deadline: None,
            checked_at: env::instant(),
            connection: None,
            is_replaying_journal: false,
            log_buffer: LogBuffer::default(),
            setting_overrides: None,
            origin,
            now,
            random,
            log: LogBudget::new(manifest.limits.log_bytes),
            open_lines: Vec::new(),
            log_share: None,
            manifest: Arc::clone(manifest),
        }
    }

    /// Prepares the next segment, after a step has ended or a timer has fired.
    ///
    /// `at` is when that segment first ran. The guest's clock shows it throughout, so a journal replay sees the same
    /// time.
    pub(super) fn resume(&mut self, at: Timestamp, is_replaying_journal: bool) {
        self.now = self.now.max(at);
        self.is_replaying_journal = is_replaying_journal;
        self.random.segment += 1;
    }

    /// Charges `line` to the tenant's rate limit for the host's log, and returns whether it fits. The budget of a
    /// segment is not enough, because every await renews it.
    fn may_log(&self, line: &str) -> bool {
        self.log_share.as_ref().is_none_or(|share| share.admit(line))
    }

    fn write_bytes(&mut self, level: log::Level, line: &[u8]) {
        log::Host::write(self, level, String::from_utf8_lossy(line).into_owned());
    }

    /// Ends the open lines and renews the log budget, with a single warning if the guest exceeded it.
    pub(super) fn renew_log_budget(&mut self) {
        for (level, line) in std::mem::take(&mut self.open_lines) {
            self.write_bytes(level, &line);
        }
        let spent = std::mem::replace(&mut self.log, LogBudget::new(self.manifest.limits.log_bytes));
        if spent.lines_truncated > 0 && self.may_log("") {
            let LogOrigin { generation, event, call } = &self.origin;
            let lines = spent.lines_truncated;
            let bytes = spent.bytes_truncated;
            tracing::warn!(target: "guest", generation, event, call, lines, bytes, "guest log output truncated");
        }
    }
}

/// A component with resolved imports, ready to be instantiated.
pub(super) type LinkedComponent = ConnectorPre<CallState>;

impl types::Host for CallState {}

impl log::Host for CallState {
    /// Collects raw output into lines. It is dropped if the log is muted, as it is in a dry run such as a preview.
    fn print(&mut self, level: log::Level, bytes: Vec<u8>) {
        if self.log_buffer.is_muted || self.is_replaying_journal {
            return;
        }
        let open = self.open_lines.iter().position(|(other, _)| *other == level);
        let mut line = match open {
            Some(index) => self.open_lines.remove(index).1,
            None => Vec::new(),
        };
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            // A line that exceeds the budget would be cut anyway, so the buffer need not grow further.
            if line.pop_if(|last| *last == b'\n').is_some() || line.len() as u64 > self.log.bytes_left {
                self.write_bytes(level, &std::mem::take(&mut line));
            }
            // This bounds the work for a call with nothing but line feeds.
            if self.log.lines_truncated > 0 {
                break;
            }
        }
        if !line.is_empty() {
            self.open_lines.push((level, line));
        }
    }

    /// Writes a line to the host's log and to that of the run, truncated to the remaining budget.
    fn write(&mut self, level: log::Level, message: String) {
        if self.log_buffer.is_muted || self.is_replaying_journal {
            return;
        }
        let Some(line) = self.log.admit(&message) else { return };
        self.log_buffer.push(self.random.segment, self.now, level.into(), line);
        // Lines that the host's filter discards must not use up the tenant's rate.
        let is_enabled = match level {
            log::Level::Trace => tracing::event_enabled!(target: "guest", tracing::Level::TRACE),
            log::Level::Debug => tracing::event_enabled!(target: "guest", tracing::Level::DEBUG),
            log::Level::Info => tracing::event_enabled!(target: "guest", tracing::Level::INFO),
            log::Level::Warn => tracing::event_enabled!(target: "guest", tracing::Level::WARN),
            log::Level::Error => tracing::event_enabled!(target: "guest", tracing::Level::ERROR),
        };
        if !is_enabled || !self.may_log(line) {
            return;
        }
        let LogOrigin { generation, event, call } = &self.origin;
        match level {
            log::Level::Trace => tracing::trace!(target: "guest", generation, event, call, "{line}"),
            log::Level::Debug => tracing::debug!(target: "guest", generation, event, call, "{line}"),
            log::Level::Info => tracing::info!(target: "guest", generation, event, call, "{line}"),
            log::Level::Warn => tracing::warn!(target: "guest", generation, event, call, "{line}"),
            log::Level::Error => tracing::error!(target: "guest", generation, event, call, "{line}"),
        }
    }
}

impl From<log::Level> for LogLevel {
    fn from(level: log::Level) -> Self {
        match level {
            log::Level::Trace => Self::Trace,
            log::Level::Debug => Self::Debug,
            log::Level::Info => Self::Info,
            log::Level::Warn => Self::Warn,
            log::Level::Error => Self::Error,
        }
    }
}

impl config::Host for CallState {
    fn get(&mut self, name: String) -> Option<String> {
        let overridden = self.setting_overrides.as_ref().and_then(|settings| settings.get(&name));
        overridden.or_else(|| self.manifest.settings.get(&name)).cloned()
    }
}

impl clock::Host for CallState {
    fn now(&mut self) -> i64 {
        self.now.as_millis()
    }
}

impl diagnostics::Host for CallState {
    fn panicked(&mut self, message: String) {
        self.crash = Some(Failure::new(FailureClass::Panic, message));
    }

    fn threw(&mut self, error: String) {
        self.crash = Some(Failure::new(FailureClass::Exception, error));
    }

    fn reached(&mut self, frames: String) {
        // The rest of the failure message must fit too.
        frames[..frames.floor_char_boundary(FAILURE_MESSAGE_BYTES_MAX / 2)].clone_into(&mut self.frames);
    }
}

/// Remaining log budget of a segment, with counters for truncated output.
struct LogBudget {
    bytes_left: u64,
    lines_left: u64,
    lines_truncated: u64,
    bytes_truncated: u64,
}

impl LogBudget {
    /// Maximum number of lines. The host adds far more to a short line than the line takes from the budget.
    const LINES_MAX: u64 = 4_096;

    fn new(bytes: u64) -> Self {
        Self { bytes_left: bytes, lines_left: Self::LINES_MAX, lines_truncated: 0, bytes_truncated: 0 }
    }

    /// Charges `line` to the budget and returns the prefix that fits, or `None` if nothing does.
    fn admit<'line>(&mut self, line: &'line str) -> Option<&'line str> {
        let remaining = usize::try_from(self.bytes_left).unwrap_or(usize::MAX);
        if remaining == 0 || self.lines_left == 0 {
            self.lines_truncated += 1;
            self.bytes_truncated += line.len() as u64;
            return None;
        }
        self.lines_left -= 1;
        let prefix_len = line.floor_char_boundary(remaining.min(line.len()));
        let excess = line.len() - prefix_len;
        // Charge one byte for an empty line, or a guest could flood the log for free.
        self.bytes_left -= prefix_len.max(usize::from(line.is_empty())) as u64;
        if excess == 0 {
            return Some(line);
        }
        self.lines_truncated += 1;
        self.bytes_truncated += excess as u64;
        (prefix_len > 0).then_some(&line[..prefix_len])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_budget_truncates_at_char_boundary() {
        let mut budget = LogBudget::new(8);
        assert_eq!(budget.admit("abcde"), Some("abcde"));
        assert_eq!(budget.admit("xyä"), Some("xy"));
        assert_eq!(budget.admit("ü"), None);
        assert_eq!(budget.admit("z"), Some("z"));
        assert_eq!(budget.admit("more"), None);
        assert_eq!(budget.admit(""), None);
        assert_eq!((budget.lines_truncated, budget.bytes_truncated), (4, 2 + 2 + 4));
    }

    #[test]
    fn empty_lines_consume_log_budget() {
        let mut budget = LogBudget::new(2);
        let written = (0..10).filter(|_| budget.admit("").is_some()).count();
        assert_eq!((written, budget.lines_truncated), (2, 8));
        let mut budget = LogBudget::new(1 << 20);
        assert_eq!((0..10_000).filter(|_| budget.admit("").is_some()).count() as u64, LogBudget::LINES_MAX);
    }
}
