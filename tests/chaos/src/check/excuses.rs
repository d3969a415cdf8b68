//! Tells the checker which delays and repeated requests an injected fault *excuses*, so that they are no violations.
//!
//! For example, work may have to wait when its host is killed, but not when another tenant's API is down. The rules in
//! `liveness` subtract the excused time from each wait before they compare it with its bound.

use crate::history::{Entry, Fault, FaultKind, Terms};

/// Time that the death of a host, or the absence of the database, may cost after its end.
const TAKEOVER_MS: i64 = 10_000;
/// Part of the shutdown timeout that a host may need for other things than waiting for responses.
const SHUTDOWN_MARGIN_MS: i64 = 2_000;

/// Whose waits a fault excuses.
#[derive(Clone, Copy)]
enum Waits {
    Nobody,
    /// Everybody's, if there is no other host.
    OnOnlyHost,
    Everybody,
}

/// Which of the requests that the receiver has accepted may be sent again.
#[derive(Clone, Copy)]
enum Repeats {
    None,
    /// Those of the ordinary workload, whose responses the fault holds back.
    Disturbed,
    /// Those whose responses a stopping host could not record within its timeout.
    Unfinished,
    All,
}

/// Returns what a fault excuses while it lasts, and for how many milliseconds after its end.
fn excuse(kind: FaultKind) -> (Waits, Repeats, i64) {
    use FaultKind::*;
    match kind {
        // Planned changes.
        Rollout | Drain | HostJoins => (Waits::Nobody, Repeats::None, 0),
        RollingRestart | HostLeaves => (Waits::Nobody, Repeats::Unfinished, 0),
        Restart => (Waits::OnOnlyHost, Repeats::Unfinished, TAKEOVER_MS),
        // The trouble of other tenants and other APIs.
        HostileTenant | PausedLanes | ReceiverOutage | RefusingReceiver => (Waits::Nobody, Repeats::None, 0),
        SlowReceiver | SilentReceiver | QueueingReceiver => (Waits::Nobody, Repeats::Disturbed, 0),
        // A host dies, or the others cannot tell that it has not.
        Kill | IndexLoss | PowerLoss | FailedSync | FullDisk | Pause | Stall | Partition => {
            (Waits::Everybody, Repeats::All, TAKEOVER_MS)
        }
        // Nothing can be recorded for a while, but the hosts live and keep their responses.
        DatabaseCrash | DatabaseOutage | DatabaseFullDisk | FailedCommit | UnconfirmedCommit | Pressure => {
            (Waits::Everybody, Repeats::None, TAKEOVER_MS)
        }
        // Responses or commits are lost.
        BrokenConnections | Rewind => (Waits::Everybody, Repeats::All, TAKEOVER_MS),
        // Each host must first find the new primary, and one can do so a lease later than another.
        Switchover | SynchronousFailover | AsynchronousFailover | WriterLoss | NodeLoss => {
            (Waits::Everybody, Repeats::All, 2 * TAKEOVER_MS)
        }
        // Leases expire early. The fault ends with a second clock jump, which the hosts must first accept.
        ClockJump | DatabaseClockJump => (Waits::Everybody, Repeats::All, 2 * TAKEOVER_MS),
    }
}

/// A request that was accepted, and has arrived again.
pub(super) struct Repeat {
    pub(super) accepted_at: i64,
    pub(super) repeated_at: i64,
    /// The longest time that the receiver can have taken to respond.
    pub(super) call_ms: i64,
    /// Whether the faults of the receiver apply to its destination.
    pub(super) is_ordinary: bool,
}

/// The faults so far, in the order of their starts.
#[derive(Default)]
pub(super) struct Excuses(Vec<Span>);

struct Span {
    fault: Fault,
    start: i64,
    end: Option<i64>,
}

impl Span {
    fn excuses_until(&self, terms: Terms) -> i64 {
        let (_, _, after_ms) = excuse(self.fault.kind);
        self.end.map_or(i64::MAX, |end| end + after_ms * terms.slowdown)
    }

    fn overlaps(&self, from: i64, to: i64) -> bool {
        self.start <= to && self.end.is_none_or(|end| end >= from)
    }
}

impl Excuses {
    pub(super) fn observe(&mut self, entry: &Entry, at: i64) {
        match entry {
            Entry::FaultStarted(fault) => self.0.push(Span { fault: *fault, start: at, end: None }),
            Entry::FaultEnded { fault, .. } => {
                if let Some(span) = self.0.iter_mut().rfind(|span| span.fault == *fault && span.end.is_none()) {
                    span.end = Some(at);
                }
            }
            _ => {}
        }
    }

    /// Returns the kinds of the faults that were active at some time between `from` and `to`.
    pub(super) fn kinds_during(&self, from: i64, to: i64) -> Vec<FaultKind> {
        self.0.iter().filter(|span| span.overlaps(from, to)).map(|span| span.fault.kind).collect()
    }

    /// Returns how much of a wait no fault excuses.
    pub(super) fn unexcused_ms(&self, mut from: i64, to: i64, terms: Terms) -> i64 {
        let mut unexcused = 0;
        for span in &self.0 {
            let applies = match excuse(span.fault.kind) {
                (Waits::Nobody, ..) => false,
                (Waits::OnOnlyHost, ..) => terms.hosts == 1,
                (Waits::Everybody, ..) => true,
            };
            if applies {
                unexcused += span.start.clamp(from, to) - from;
                from = span.excuses_until(terms).clamp(from, to);
            }
        }
        unexcused + to - from
    }

    pub(super) fn explains(&self, repeat: &Repeat, terms: Terms) -> bool {
        let Repeat { accepted_at, repeated_at, call_ms, is_ordinary } = *repeat;
        let mut spans = self.0.iter().filter(|span| span.excuses_until(terms) >= accepted_at);
        let could_not_record = spans.clone().any(|span| matches!(excuse(span.fault.kind), (Waits::Everybody, ..)));
        spans.any(|span| match excuse(span.fault.kind) {
            (_, Repeats::None, _) => false,
            (_, Repeats::Disturbed, _) => is_ordinary,
            (_, Repeats::Unfinished, _) => {
                let remaining_ms = call_ms - (span.start - accepted_at).max(0);
                let is_too_long = remaining_ms + SHUTDOWN_MARGIN_MS * terms.slowdown > terms.shutdown_timeout_ms;
                span.overlaps(accepted_at, repeated_at) && (is_too_long || could_not_record)
            }
            (_, Repeats::All, _) => true,
        })
    }
}
