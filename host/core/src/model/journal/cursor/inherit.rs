//! Decides whether a step that the guest starts is the stored one with its number.
//!
//! A run's own steps must match. An operator's replay may replace the steps that it has inherited, but stops where the
//! journal would then no longer describe what has happened outside: at a write that it would forget, or at a
//! compensation that has undone a write which it reuses.
//!
//! Reusing only the steps before the first failure would be too little. A flow may get a 404, create the resource and
//! fail later, and repeating the lookup would take another branch. Checking each new request against the discarded
//! writes would be too little as well, because the flow could repeat one after any later suspension.

use super::{Cursor, Origin, StartError};
use crate::model::journal::{KeyChoice, StepEntry};
use crate::model::keys::spends_key;
use crate::model::same_request::{has_same_target, is_same_request};
use crate::model::step::{Operation, StepError, StepKind};

/// What becomes of a stored step when the guest starts one with its number.
pub(super) enum Match {
    Reuse,
    Replace(KeyChoice),
}

/// What an operator's replay has made of the inherited writes so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Reuse {
    /// The first write in whose place the guest has started something else.
    replaced_write: Option<u32>,
    /// The first write of a compensation in whose place the guest has started an ordinary step.
    replaced_compensation: Option<u32>,
    /// Whether the guest has come to a write outside a compensation.
    has_met_write: bool,
    /// Whether the last step that it has matched or replaced is part of a compensation.
    is_compensating: bool,
}

impl Cursor {
    /// Returns the number of the stored step that [`Self::start_as`] needs, if `operation` may match it although their
    /// digests differ. The cursor has only the digest, so the caller must load the stored operation.
    pub fn step_to_compare(&self, operation: &Operation) -> Option<u32> {
        let entry = self.ahead.front()?;
        let may_match = entry.kind == StepKind::Request || entry.number < self.amendments.same_writes_below;
        (may_match && entry.kind == operation.kind() && entry.digest != operation.digest()).then_some(entry.number)
    }

    /// Returns `true` if `new` counts as the `stored` operation although their digests differ.
    ///
    /// Headers that only describe the client or the attempt may always differ. Below `same_writes_below`, an operator
    /// has also allowed other headers, the query and the body to differ.
    pub(super) fn is_equivalent(&self, stored: &Operation, new: &Operation) -> bool {
        is_same_request(stored, new) || self.started < self.amendments.same_writes_below && has_same_target(stored, new)
    }

    /// Decides whether the guest's step is the stored `entry`, or takes its place.
    pub(super) fn match_stored(&mut self, entry: &StepEntry, is_same: bool) -> Result<Match, StartError> {
        let Origin::Inherited { handled, last_write, .. } = self.origin else {
            // The run's own steps must match. The exception is inherited steps that an operator's replay has decided to
            // replace, but whose replacements did not fit in its first commit.
            return match self.amendments.deferred.0.get(&entry.number) {
                Some(&choice) if entry.inherited => Ok(Match::Replace(if is_same { choice } else { KeyChoice::New })),
                _ if is_same => Ok(Match::Reuse),
                _ => Err(StartError::Diverged(entry.number)),
            };
        };
        self.reuse.is_compensating = self.is_shielded;
        self.reuse.has_met_write |= is_same && !entry.is_shielded && entry.has_written();
        if !is_same {
            if is_undo(entry) && !self.is_shielded {
                self.reuse.replaced_compensation.get_or_insert(entry.number);
            }
            if entry.has_written() {
                self.reuse.replaced_write.get_or_insert(entry.number);
            }
            return Ok(Match::Replace(KeyChoice::New));
        }
        Ok(match &entry.finished {
            Some(end) if end.succeeded() || entry.position().is_some_and(|position| position < handled) => Match::Reuse,
            Some(_) if entry.error().is_some_and(StepError::is_confirmed) => Match::Reuse,
            // The request was held because its key does not make it safe to repeat, so the operator has to allow that.
            Some(_) if entry.is_write && entry.error().is_some_and(StepError::is_unresolved) => {
                self.reuse.replaced_write.get_or_insert(entry.number);
                Match::Replace(KeyChoice::Kept)
            }
            // This includes a server's error. Its key is spent, but only the operator may decide to use another.
            Some(_) if entry.has_written() && last_write.is_some() => Match::Replace(KeyChoice::Kept),
            // A provider answers a known key with the same rejection again.
            Some(end) if end.counted_status().is_some_and(spends_key) => Match::Replace(KeyChoice::New),
            // The original run's request may have taken effect, so the provider must see the same key.
            Some(_) | None => Match::Replace(KeyChoice::Kept),
        })
    }

    /// Returns an inherited write that the flow has changed or not come to, and that suspending would therefore forget.
    /// Whatever the flow does later could repeat it.
    pub fn forgotten_write(&self) -> Option<u32> {
        let Origin::Inherited { last_write: Some(last), .. } = self.origin else { return None };
        let unreached = self.ahead.iter().find(|entry| entry.has_written()).map(|entry| entry.number);
        // The last write may be on a page that has not been read.
        let unreached_last = (last >= self.started).then_some(last);
        self.reuse.replaced_write.or(unreached).or(unreached_last)
    }

    /// Returns an inherited step of a compensation that the flow has left out, although it relies on an earlier write
    /// which that step may have undone. No permission to repeat writes makes this safe.
    pub fn skipped_compensation(&self) -> Option<u32> {
        if self.origin == Origin::Own || !self.reuse.has_met_write || self.reuse.is_compensating {
            return None;
        }
        let unreached = self.ahead.iter().find(|entry| is_undo(entry)).map(|entry| entry.number);
        self.reuse.replaced_compensation.or(unreached)
    }
}

fn is_undo(entry: &StepEntry) -> bool {
    entry.is_shielded && entry.has_written()
}
