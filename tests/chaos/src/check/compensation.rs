//! The checker's rules for compensation: a cancelled run must undo the steps that it has already made.
//!
//! The test's cancellable run makes step 0 and awaits a child, whose successor makes step 1 and sleeps for longer than
//! any test. When they are cancelled, each undoes its own step with a further request. A step that has reached the
//! test's receiver was durable, so its run cannot end without compensating. A step that has not arrived
//! may be undone too, because its run cannot know whether it did.

use super::{Checker, Violation};
use crate::history::{Cause, Effect, OperationId};

/// The steps of the parent and of the child.
const STEPS: [usize; 2] = [0, 1];
/// The step that both keep trying once they know of the cancellation, outside their scope for compensation.
const REFUSED_STEP: usize = 2;

impl Checker {
    pub(super) fn receive_from_cancellable(&mut self, Effect { id, cause, .. }: &Effect, takes_place: bool, at: i64) {
        match *cause {
            Cause::Step(step) if STEPS.contains(&step) => self.require_compensation(id, at),
            Cause::Step(REFUSED_STEP) => {
                self.report(Violation::SentAfterCancel, format!("{id} made a request after its cancellation"));
            }
            Cause::Undo(step) if STEPS.contains(&step) && self.progress.cancelling_runs.contains(id) => {
                if takes_place {
                    self.count("compensations");
                    self.progress.outstanding.remove(&(id.clone(), *cause));
                }
            }
            _ => self.report(Violation::Phantom, format!("{id} had no reason to send {cause:?}")),
        }
    }

    /// If the run has been cancelled, requires it to undo the steps that have arrived.
    pub(super) fn require_compensation(&mut self, id: &OperationId, since: i64) {
        for step in STEPS {
            if self.progress.cancelled_runs.contains(id) && !self.responses(id, Cause::Step(step)).is_empty() {
                self.require(id, Cause::Undo(step), since);
            }
        }
    }
}
