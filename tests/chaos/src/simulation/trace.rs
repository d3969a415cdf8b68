//! The trace of a simulation: every poll of a task, every line of the host's log and every record of the history.
//!
//! Its digest shows whether a seed did exactly the same twice, and its last events help to explain a failure.

use std::collections::VecDeque;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufWriter, Write};
use std::time::Duration;

use parking_lot::Mutex;

use super::hash_keys;

/// Number of events that the report of a failure shows.
const RECENT_MAX: usize = 30;

pub(super) struct Trace(Mutex<State>);

struct State {
    digest: DefaultHasher,
    recent: VecDeque<String>,
    file: Option<BufWriter<File>>,
}

impl Trace {
    /// Without a file, only the digest and the last events are kept.
    pub(super) fn new(file: Option<File>) -> Self {
        Self(Mutex::new(State {
            digest: DefaultHasher::new(),
            recent: VecDeque::new(),
            file: file.map(BufWriter::new),
        }))
    }

    pub(super) fn record_poll(&self, at: Duration, task: &str) {
        let mut state = self.0.lock();
        // The trace includes the position of the hash maps' keys. A change of it rarely affects the host, so that
        // source of nondeterminism would otherwise go unnoticed for long.
        let keys = hash_keys::position();
        (at, task, keys).hash(&mut state.digest);
        if let Some(file) = &mut state.file {
            writeln!(file, "{:10.3} poll {task} {keys:x}", at.as_secs_f64()).expect("failed to write the trace");
        }
    }

    /// Records an event. Its `details` may contain paths and sizes of files, so they are not part of the digest.
    pub(super) fn record(&self, at: Duration, event: &str, details: &str) {
        let mut state = self.0.lock();
        (at, event).hash(&mut state.digest);
        let line = format!("{:10.3} {event}{details}", at.as_secs_f64());
        if let Some(file) = &mut state.file {
            writeln!(file, "{line}").expect("failed to write the trace");
        }
        if state.recent.len() == RECENT_MAX {
            state.recent.pop_front();
        }
        state.recent.push_back(line);
    }

    /// Returns the digest and the last events.
    pub(super) fn finish(&self) -> (u64, Vec<String>) {
        // After a panic, this thread may hold the lock.
        let Some(mut state) = self.0.try_lock() else { return Default::default() };
        // This flushes the file.
        state.file = None;
        (state.digest.finish(), state.recent.iter().cloned().collect())
    }
}
