//! Collects a guest's log lines until they are stored with its run (RUN-4).

use std::sync::Arc;

use forebay_core::model::pack::{ImportName, Manifest};
use forebay_core::model::run_log::{LogLevel, RunLog};
use forebay_core::model::time::Timestamp;
use parking_lot::Mutex;

/// The lines of one execution that are not known to be stored. Clones share them.
///
/// The executor has a handle of its own, so the lines outlive a guest that traps or is dropped at its deadline.
#[derive(Debug, Clone, Default)]
pub struct LogBuffer {
    lines: Option<Arc<Mutex<RunLog>>>,
    pub(super) is_muted: bool,
}

impl LogBuffer {
    /// Creates a buffer for a guest of this pack. It allocates nothing if the pack cannot log, and neither does the
    /// default, which discards all lines.
    pub fn new(manifest: &Manifest) -> Self {
        Self { lines: manifest.imports.contains(&ImportName::Log).then(Arc::default), is_muted: false }
    }

    /// Creates a buffer for a dry run, whose lines do not reach the host's log either.
    pub fn muted() -> Self {
        Self { lines: None, is_muted: true }
    }

    /// Adds a line that the guest has written after `segment` completions.
    pub fn push(&self, segment: u32, at: Timestamp, level: LogLevel, line: &str) {
        if let Some(log) = &self.lines {
            log.lock().push(segment, at, level, line);
        }
    }

    /// Returns a copy of the lines. They stay here, because the commit that includes them may not apply.
    pub fn lines(&self) -> RunLog {
        self.lines.as_ref().map(|log| log.lock().clone()).unwrap_or_default()
    }

    /// Drops the lines, once they have been stored.
    pub fn clear(&self) {
        if let Some(log) = &self.lines {
            *log.lock() = RunLog::default();
        }
    }
}
