//! The steps that a guest starts. Each is matched with a stored step, or else collected for the next commit.

use std::collections::BTreeSet;

use super::inherit::Match;
use super::{Cursor, Origin};
use crate::model::cancellation::Cancellation;
use crate::model::failure::Failure;
use crate::model::journal::repeats::{Precedent, WriteIdentity};
use crate::model::journal::unsent::{Key, Pacing, Unsent};
use crate::model::journal::{KeyChoice, StepEntry, operation_bytes};
use crate::model::keys::Occurrence;
use crate::model::pack::GuestLimits;
use crate::model::record::read_bytes_max;
use crate::model::step::{Operation, StepError, StepErrorKind, StepKind, StepRequest};

/// The reason why a flow cannot start a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartError {
    /// The journal has another request under this number.
    Diverged(u32),
    /// The step exceeds a limit, or is a second response.
    Limit(Failure),
}

impl Cursor {
    /// Records that the guest has started a step.
    ///
    /// # Errors
    ///
    /// [`StartError::Diverged`] if the step differs from the run's own stored step, and [`StartError::Limit`] if it
    /// exceeds a limit or is a second response. The guest must then be ended.
    pub fn start(&mut self, operation: &Operation, limits: &GuestLimits) -> Result<(), StartError> {
        self.start_as(operation, None, limits)
    }

    /// Like [`Self::start`], given the `stored` operation that [`Self::step_to_compare`] has asked for.
    ///
    /// # Errors
    ///
    /// As for [`Self::start`].
    pub fn start_as(
        &mut self,
        operation: &Operation,
        stored: Option<&Operation>,
        limits: &GuestLimits,
    ) -> Result<(), StartError> {
        let number = self.started;
        let digest = operation.digest();
        let precedent = self.repeats.start(number, operation);
        let mut replaced = None;
        let mut is_unanswered = false;
        let mut repeats_inherited = false;
        if let Some(entry) = self.ahead.pop_front() {
            let is_same = entry.digest == digest || stored.is_some_and(|stored| self.is_equivalent(stored, operation));
            match self.match_stored(&entry, is_same)? {
                // The stored operation is counted, because sizes and later keys must not depend on which version of the
                // pack executes the run.
                Match::Reuse => return self.reuse(entry, stored.unwrap_or(operation), limits),
                Match::Replace(choice) => {
                    is_unanswered =
                        choice == KeyChoice::Kept && entry.finished.as_ref().is_none_or(|end| end.status.is_none());
                    // Most APIs ignore the key, so the publisher must check that the write is safe to repeat. There is
                    // no `last_write` if the operator allows repeats.
                    repeats_inherited = choice == KeyChoice::Kept
                        && entry.has_written()
                        && !matches!(self.origin, Origin::Inherited { last_write: None, .. });
                    replaced = Some((choice, entry.idempotency_key));
                }
            }
        }
        let occurrence = self.count_step(operation, digest, limits)?;
        let is_refused = self.refuses(operation);
        // `Continue` starts the run's successor, and ends the guest. The guest never receives that refusal, so it is
        // noted here that the cancellation has affected the run.
        self.knows_cancellation |= is_refused && operation.kind() == StepKind::Continue;
        let mut marked = operation.clone();
        if let Operation::Request(request) = &mut marked {
            request.options.is_repeat = precedent.is_some() || repeats_inherited;
        }
        self.unsent.push_back(Unsent {
            number,
            started_after: self.received,
            operation: marked,
            key: if let Some((KeyChoice::Kept, key)) = replaced { Key::Kept(key) } else { Key::New(occurrence) },
            retries: 0,
            pacing: Pacing::BySeniority { began_at: self.seniority.began_at },
            is_shielded: self.is_shielded,
            error: is_refused.then(StepError::after_cancellation).or_else(|| precedent.and_then(Precedent::refusal)),
            reception: None,
            read_bytes_max: match operation {
                Operation::Records { body, .. } if !operation.is_write() => read_bytes_max(body, limits.response_bytes),
                _ => 0,
            },
            replaces_row: replaced.is_some(),
            is_unanswered,
            first_started_at: self.amendments.start_times.as_ref().and_then(|times| times.get(occurrence)),
        });
        Ok(())
    }

    /// Makes the stored `entry` the step that the guest has just started.
    fn reuse(&mut self, entry: StepEntry, operation: &Operation, limits: &GuestLimits) -> Result<(), StartError> {
        if let Err(error) = self.count_step(operation, entry.digest, limits) {
            // The guest has not got past this step.
            self.ahead.push_front(entry);
            return Err(error);
        }
        if let (Origin::Inherited { .. }, Some(end)) = (self.origin, &entry.finished) {
            self.size_change += (operation_bytes(operation) + end.bytes).cast_signed();
        }
        self.forget_reversible(entry.number, entry.kind);
        self.insert(entry);
        Ok(())
    }

    /// Counts a step against the limits, and advances to the next number.
    fn count_step(
        &mut self,
        operation: &Operation,
        digest: [u8; 32],
        limits: &GuestLimits,
    ) -> Result<Occurrence, StartError> {
        let bytes = operation_bytes(operation);
        self.total_bytes += bytes;
        self.started_bytes += bytes;
        if self.knows_cancellation && self.refuses(operation) {
            self.refused_segments.insert(self.received);
        }
        self.check_step(operation, limits).map_err(StartError::Limit)?;
        self.has_responded |= operation.kind() == StepKind::Respond;
        self.seniority = self.seniority.of_step(self.started, self.clock.time());
        self.started += 1;
        self.settle();
        // The successor's ID, and so its idempotency keys, derive from this identity. They must stay the same if the
        // database loses its latest commits and the run passes another input the second time. A run has only
        // one successor, so no digest is needed to tell it from others.
        let identity = if operation.kind() == StepKind::Continue { [0; 32] } else { digest };
        Ok(self.occurrences.add(identity))
    }

    /// Returns `true` if the run's cancellation prevents a new step with this operation. A timer has no effect, and
    /// only records that a timeout has fired.
    fn refuses(&self, operation: &Operation) -> bool {
        self.cancellation == Cancellation::Requested && operation.kind() != StepKind::Timer && !self.is_shielded
    }

    /// Returns the new steps that will be carried out, each with the number of completions that preceded it.
    pub fn pending(&self) -> impl Iterator<Item = (u32, &Operation)> {
        let pending = self.unsent.iter().filter(|unsent| unsent.error.is_none());
        pending.map(|unsent| (unsent.started_after, &unsent.operation))
    }

    /// Keeps the new steps from repeating the `writes` of another run. A request is marked, so that the
    /// publisher sends it only if that is safe. Any other step is refused, and so is a request that is known to be unsafe.
    pub fn withhold(&mut self, writes: &BTreeSet<WriteIdentity>, is_unsafe: impl Fn(&StepRequest) -> bool) {
        for unsent in &mut self.unsent {
            if WriteIdentity::of(&unsent.operation).is_none_or(|identity| !writes.contains(&identity)) {
                continue;
            }
            if let Operation::Request(request) = &mut unsent.operation
                && !is_unsafe(request)
            {
                request.options.is_repeat = true;
            } else {
                let message = "an overlapping tick of the schedule has taken the same step".to_owned();
                unsent.error.get_or_insert(StepError { kind: StepErrorKind::Refused, message });
            }
        }
    }
}
