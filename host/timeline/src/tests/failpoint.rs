//! Test failpoints that panic before or after an index write, to simulate a host crash or an actor panic.

use std::collections::BTreeMap;
use std::panic::panic_any;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// Timing of a failpoint relative to the write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WritePhase {
    Before,
    After,
}

/// Panic payload that simulates a host crash. The actor exits without cleanup or restart.
pub(crate) struct Crash;

#[derive(Debug, Clone, Copy)]
struct Failpoint {
    /// Writes to allow before triggering.
    batches: usize,
    phase: WritePhase,
    /// Remaining panics, or `None` to simulate a crash.
    panics: Option<u32>,
}

/// Armed failpoints, keyed by index directory.
static FAILPOINTS: Mutex<BTreeMap<PathBuf, Failpoint>> = Mutex::new(BTreeMap::new());

/// Simulates a crash of the index at `path` after `batches` successful writes.
pub(crate) fn arm_crash(path: &Path, batches: usize, phase: WritePhase) {
    insert(path, Failpoint { batches, phase, panics: None });
}

/// Makes each of the next `panics` writes to the index at `path` panic, across actor restarts.
pub(crate) fn arm_panics(path: &Path, phase: WritePhase, panics: u32) {
    insert(path, Failpoint { batches: 0, phase, panics: Some(panics) });
}

fn insert(path: &Path, failpoint: Failpoint) {
    FAILPOINTS.lock().insert(path.to_owned(), failpoint);
}

/// Removes a failpoint. Returns `true` if it was still armed.
pub(crate) fn disarm(path: &Path) -> bool {
    FAILPOINTS.lock().remove(path).is_some()
}

/// Evaluates the failpoint for `path`. Called before and after every write.
pub(crate) fn evaluate(path: &Path, phase: WritePhase) {
    let mut failpoints = FAILPOINTS.lock();
    let Some(failpoint) = failpoints.get_mut(path) else { return };
    if failpoint.batches == 0 && failpoint.phase == phase {
        let panics = failpoint.panics;
        match &mut failpoint.panics {
            Some(panics) if *panics > 1 => *panics -= 1,
            Some(_) | None => drop(failpoints.remove(path)),
        }
        drop(failpoints);
        if panics.is_none() {
            panic_any(Crash);
        }
        panic!("injected actor panic");
    }
    if phase == WritePhase::After {
        failpoint.batches = failpoint.batches.saturating_sub(1);
    }
}
