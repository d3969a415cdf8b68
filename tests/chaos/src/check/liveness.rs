//! The checker's two rules of progress, which limit how long work may wait. They apply from [`Entry::Watching`] on.
//!
//! A *canary* is a test client whose tenant and APIs no fault is aimed at. The *registered bounds* are the longest
//! waits that `docs/reference/envelope.md` allows.
//!
//! - **Bystanders go on.** A canary never stands still for longer than the registered bounds, apart from the
//!   time that a fault [excuses](super::excuses).
//! - **Trouble ends when its cause does.** An outage of up to an hour fails no run, and the work that has
//!   waited for its end is soon tried again. A request that was accepted is repeated only if a fault explains it.

use std::collections::BTreeMap;
use std::fmt;

use super::excuses::{Excuses, Repeat};
use super::{Checker, Violation};
use crate::history::{
    Cause, Effect, Entry, FaultKind, Feature, HANG_MS, Operation, OperationId, Outage, Receipt, Terms, Trouble,
};

/// The sum of the bounds on discovery and on the service gap. See `docs/reference/envelope.md`.
pub(super) const BOUND_MS: i64 = 500 + 3_000;
/// The longest outage that must fail no run.
const OUTAGE_MS_MAX: i64 = 3_600_000;
/// Work is tried again within a tenth of an outage, or within this time if that is more.
const RETRY_MS_MIN: i64 = 10_000;
/// The longest default timeout of an attempt, which is that of a step's write.
const ATTEMPT_MS: i64 = 300_000;

#[derive(Default)]
pub(super) struct Liveness {
    terms: Option<Terms>,
    excuses: Excuses,
    waiting: BTreeMap<OperationId, Waiting>,
    /// The latest outage of each destination.
    outages: BTreeMap<String, Downtime>,
    /// The longest waits of canaries during each kind of fault, and during none.
    longest: BTreeMap<Option<FaultKind>, Longest>,
}

/// An operation with a target, which has not ended.
struct Waiting {
    feature: Feature,
    destination: String,
    /// The time from which its next request is expected.
    since: i64,
}

struct Downtime {
    start: i64,
    end: Option<i64>,
    trouble: Trouble,
}

impl Downtime {
    /// Returns the time at which all work for the destination must be due again.
    fn retried_by(&self) -> i64 {
        let Some(end) = self.end else { return i64::MAX };
        let wait_ms = RETRY_MS_MIN.max((end - self.start) / 10);
        match self.trouble {
            // The host knows when a key is replaced.
            Trouble::BadKey => end + RETRY_MS_MIN,
            // An attempt or a probe may just have begun to hang.
            Trouble::Hang | Trouble::Mixture => end + ATTEMPT_MS + wait_ms,
            _ => end + wait_ms,
        }
    }
}

#[derive(Default)]
struct Longest {
    total_ms: i64,
    unexcused_ms: i64,
}

impl Liveness {
    fn watch(&mut self, Operation { id, feature, due, target, .. }: &Operation, at: i64) {
        // A lane whose own slow calls hold its permits is not healthy, and a held write waits for the operator.
        let is_watched = !matches!(feature, Feature::LongCall | Feature::Mail);
        let Some(target) = target.as_ref().filter(|_| is_watched) else { return };
        let since = due.unwrap_or(at).max(at);
        self.waiting.insert(id.clone(), Waiting { feature: *feature, destination: target.destination.clone(), since });
    }

    fn begin_outage(&mut self, Outage { trouble, destination }: &Outage, at: i64) {
        // Work that has not been tried since the previous outage cannot tell the two apart.
        let previous = self.outages.get(destination).filter(|previous| previous.retried_by() >= at - BOUND_MS);
        let start = previous.map_or(at, |previous| previous.start);
        self.outages.insert(destination.clone(), Downtime { start, end: None, trouble: *trouble });
    }

    /// Expects nothing of an operation, or of those behind it in its stream, before `time`.
    fn postpone(&mut self, id: &OperationId, time: i64) {
        for (_, waiting) in self.waiting.range_mut(id.clone()..).take_while(|(other, _)| other.stream == id.stream) {
            waiting.since = waiting.since.max(time);
        }
    }

    /// Measures for how long an operation has stood still, and describes the violation if that is too long.
    fn measure(&mut self, id: &OperationId, at: i64) -> Option<(Violation, String)> {
        let terms = self.terms?;
        let Waiting { feature, destination, since } = self.waiting.get(id)?;
        let outage = self.outages.get(destination).filter(|_| !feature.is_canary());
        let since = outage.map_or(*since, |outage| outage.retried_by().max(*since));
        let previous = self.waiting.range(..id.clone()).next_back();
        if since >= at || (feature.is_ordered() && previous.is_some_and(|(other, _)| other.stream == id.stream)) {
            return None;
        }
        let total_ms = at - since;
        let unexcused_ms = self.excuses.unexcused_ms(since, at, terms);
        let kinds = self.excuses.kinds_during(since, at);
        if feature.is_canary() {
            for kind in kinds.iter().copied().map(Some).chain(kinds.is_empty().then_some(None)) {
                let longest = self.longest.entry(kind).or_default();
                longest.total_ms = longest.total_ms.max(total_ms);
                longest.unexcused_ms = longest.unexcused_ms.max(unexcused_ms);
            }
        }
        // The receiver does not see a SQL write, but only the report that follows it in a second lane.
        let lanes = if *feature == Feature::SqlCanary { 2 } else { 1 };
        if unexcused_ms <= lanes * BOUND_MS * terms.slowdown {
            return None;
        }
        let violation = if feature.is_canary() { Violation::Stalled } else { Violation::LateRetry };
        Some((violation, format!("{id} was due for {total_ms} ms, {unexcused_ms} of them unexcused, during {kinds:?}")))
    }
}

impl Checker {
    /// Checks an entry that the other rules have not seen yet.
    pub(super) fn check_liveness(&mut self, entry: &Entry, at: i64) {
        self.liveness.excuses.observe(entry, at);
        if let Entry::Watching(terms) = entry {
            self.liveness.terms = Some(*terms);
        }
        let Some(terms) = self.liveness.terms else { return };
        match entry {
            Entry::Submitted(operation) => self.liveness.watch(operation, at),
            Entry::Acknowledged(id) => {
                self.check_wait(id, at);
                self.liveness.postpone(id, at);
            }
            Entry::Received(receipt) => {
                self.check_repeat(receipt, at, terms);
                self.advance(receipt, at);
            }
            Entry::OutageBegan(outage) => {
                self.check_open_waits(at);
                self.liveness.begin_outage(outage, at);
            }
            Entry::OutageEnded(Outage { destination, .. }) => {
                self.liveness.outages.entry(destination.clone()).and_modify(|downtime| downtime.end = Some(at));
            }
            Entry::RunsFailed(description) => {
                let mut outages = self.liveness.outages.values();
                if outages.all(|outage| outage.end.unwrap_or(at) - outage.start <= OUTAGE_MS_MAX) {
                    self.report(Violation::FailedRun, description.clone());
                }
            }
            Entry::TurnedAway(description) if self.liveness.excuses.unexcused_ms(at, at + 1, terms) > 0 => {
                self.report(Violation::TurnedAway, description.clone());
            }
            Entry::RolledBack(loss) => self.liveness.waiting.retain(|id, _| !loss.operations.contains(id)),
            Entry::Waited {} | Entry::Settled { .. } | Entry::Finished {} => self.check_open_waits(at),
            _ => {}
        }
    }

    /// Ends the wait for a request once it is accepted, and begins that for the operation's next one.
    fn advance(&mut self, Receipt { effect, response, .. }: &Receipt, at: i64) {
        let Effect { id, cause, .. } = effect;
        if !self.liveness.waiting.contains_key(id) {
            return;
        }
        self.check_wait(id, at);
        if response.is_accepted() {
            self.liveness.postpone(id, at);
        }
        if *cause == Cause::Request && response.is_accepted() {
            self.liveness.waiting.remove(id);
        }
    }

    fn check_wait(&mut self, id: &OperationId, at: i64) {
        if let Some((violation, description)) = self.liveness.measure(id, at) {
            self.report(violation, description);
        }
    }

    fn check_open_waits(&mut self, at: i64) {
        let ids: Vec<_> = self.liveness.waiting.keys().cloned().collect();
        for id in &ids {
            self.check_wait(id, at);
        }
    }

    fn check_repeat(&mut self, receipt: &Receipt, at: i64, terms: Terms) {
        let Effect { id, cause, .. } = self.recognize_replay(receipt).effect;
        let Some(attempts) = self.progress.effects.get(&(id.clone(), cause)) else { return };
        if !attempts.responses.last().is_some_and(|response| response.is_accepted()) {
            return;
        }
        let target = self.progress.operations.get(&id).and_then(|operation| operation.target.as_ref());
        let call_ms = if cause.is_step() { target.map_or(HANG_MS, |target| target.call_ms) } else { 0 };
        let repeat = Repeat { accepted_at: attempts.latest, repeated_at: at, call_ms, is_ordinary: target.is_none() };
        if !self.liveness.excuses.explains(&repeat, terms) {
            let kinds = self.liveness.excuses.kinds_during(repeat.accepted_at, at);
            let gap_ms = at - repeat.accepted_at;
            let description =
                format!("{id} ({cause:?}) was accepted, and repeated {gap_ms} ms later, during {kinds:?}");
            self.report(Violation::Repeated, description);
        }
    }
}

impl fmt::Display for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.longest.is_empty() {
            writeln!(f, "longest wait of a canary, in ms:\n   total unexcused during")?;
        }
        for (kind, Longest { total_ms, unexcused_ms }) in &self.longest {
            let during = kind.map_or_else(|| "no change".to_owned(), |kind| format!("{kind:?}"));
            writeln!(f, "{total_ms:8} {unexcused_ms:9} {during}")?;
        }
        Ok(())
    }
}
