//! Collects a guest's log lines, tags, progress and emitted values until they are stored with its run.
//!
//! *Tags* are labels that a flow puts on its run, and its *progress* is a value with which it reports how far it has
//! come. The guest's imports write all of them here, and the executor includes them in the run's next commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::pack::{ImportName, Manifest};
use forebay_core::model::progress::Progress;
use forebay_core::model::run_feed::Emitted;
use forebay_core::model::run_log::{LogLevel, RunLog};
use forebay_core::model::tags::{TagError, Tags};
use forebay_core::model::time::Timestamp;
use parking_lot::Mutex;

/// The lines of one execution that are not known to be stored, its tags and its progress. Clones share them.
///
/// The executor has a handle of its own, so the lines outlive a guest that traps or is dropped at its deadline.
#[derive(Debug, Clone, Default)]
pub struct LogBuffer {
    lines: Option<Arc<Mutex<RunLog>>>,
    tags: Arc<Mutex<Tags>>,
    reports: Arc<Mutex<Reports>>,
    /// Whether the lines are also kept out of the host's log.
    pub(super) is_muted: bool,
}

/// What a flow tells those who follow its run.
#[derive(Debug, Default)]
struct Reports {
    progress: Option<Progress>,
    /// The values that are not known to be stored, by index.
    emitted: BTreeMap<u32, Emitted>,
}

impl LogBuffer {
    /// Creates a buffer for a guest of this pack. It discards all lines if the pack cannot log, as the default does.
    pub fn new(manifest: &Manifest) -> Self {
        Self { lines: manifest.imports.contains(&ImportName::Log).then(Arc::default), ..Self::default() }
    }

    /// Creates a buffer for a dry run, which executes a flow without storing or sending anything. Its lines do not
    /// reach the host's log either.
    pub fn muted() -> Self {
        Self { is_muted: true, ..Self::default() }
    }

    /// Adds a line that the guest has written after `segment` awaits.
    pub fn push(&self, segment: u32, at: Timestamp, level: LogLevel, line: &str) {
        if let Some(log) = &self.lines {
            log.lock().push(segment, at, level, line);
        }
    }

    /// Returns a copy of the lines. They stay here, because the commit that includes them may not apply.
    pub fn lines(&self) -> RunLog {
        self.lines.as_ref().map(|log| log.lock().clone()).unwrap_or_default()
    }

    pub(super) fn add_tag(&self, tag: String) -> Result<(), TagError> {
        self.tags.lock().add(tag)
    }

    /// Returns all tags of the execution.
    ///
    /// Stored tags stay here. A journal replay adds all of a guest's tags again. The flow must reach the limit on tags
    /// at the same point with and without that.
    pub fn tags(&self) -> Tags {
        self.tags.lock().clone()
    }

    pub(super) fn set_progress(&self, progress: Progress) {
        self.reports.lock().progress = Some(progress);
    }

    /// Returns the progress that the execution has set last, whether or not that is stored.
    pub fn progress(&self) -> Option<Progress> {
        self.reports.lock().progress.clone()
    }

    pub(super) fn emit(&self, emitted: Emitted) {
        self.reports.lock().emitted.insert(emitted.index, emitted);
    }

    /// Returns a copy of the emitted values, in order. Like the lines, they stay here.
    pub fn emitted(&self) -> Vec<Emitted> {
        self.reports.lock().emitted.values().cloned().collect()
    }

    /// Drops the lines and the emitted values, once they have been stored.
    pub fn clear(&self) {
        self.reports.lock().emitted.clear();
        if let Some(log) = &self.lines {
            *log.lock() = RunLog::default();
        }
    }
}
