//! The limits on a run's steps: their number, their size and their age.

use super::{Cursor, Origin};
use crate::model::failure::{Failure, FailureClass};
use crate::model::journal::{StepContext, fits_row};
use crate::model::message::BODY_BYTES_MAX;
use crate::model::pack::GuestLimits;
use crate::model::step::{Operation, StepKind};

/// Number of segments (the code between two completions) in which a cancelled flow may start steps that are refused. A
/// flow that catches every error in a loop would otherwise never end.
const REFUSED_SEGMENTS_MAX: u32 = 100;

impl Cursor {
    /// Returns `true` if the guest has been ended because it went on starting steps after its cancellation.
    pub fn ignores_cancellation(&self) -> bool {
        self.refused_segments.len() > REFUSED_SEGMENTS_MAX as usize
    }

    /// Checks the step that the guest is starting.
    pub(super) fn check_step(&self, operation: &Operation, limits: &GuestLimits) -> Result<(), Failure> {
        let number = self.started;
        if self.ignores_cancellation() {
            return Err(limit(format!(
                "the flow was ended, because it started steps {REFUSED_SEGMENTS_MAX} more times after its cancellation: let \
                 that error end its loop"
            )));
        }
        if number >= limits.steps {
            return Err(limit(format!("the flow started more than {} steps: raise `limits.steps`", limits.steps)));
        }
        if self.has_responded && operation.kind() == StepKind::Respond {
            return Err(Failure::new(FailureClass::BadOutput, "the flow has already responded"));
        }
        let body = operation.body();
        if body.len() > BODY_BYTES_MAX {
            return Err(limit(format!("the body of step {number} exceeds {BODY_BYTES_MAX} bytes: send it as a blob")));
        }
        if operation.kind() != StepKind::Request && !fits_row(body, limits.response_bytes) {
            return Err(limit(format!("the body of step {number} exceeds 5 MiB less `limits.response_kib`")));
        }
        check_size(self.total_bytes, limits)
    }

    /// Checks the size of the stored journal, which includes the outcomes that the guest has yet to receive.
    ///
    /// # Errors
    ///
    /// [`FailureClass::FlowLimit`] if `stored_bytes` exceed the limit. An inherited journal is not checked, because it
    /// still contains the steps that will be discarded.
    pub fn check_stored_size(&self, stored_bytes: u64, limits: &GuestLimits) -> Result<(), Failure> {
        if self.origin == Origin::Own {
            check_size(stored_bytes, limits)?;
        }
        Ok(())
    }

    /// Checks the new steps against the flow's maximum age.
    ///
    /// # Errors
    ///
    /// [`FailureClass::FlowLimit`] if one of them would begin or end after it.
    pub fn check_age(&self, context: StepContext<'_>) -> Result<(), Failure> {
        for unsent in &self.unsent {
            if unsent.error.is_some() || unsent.is_closed() {
                continue;
            }
            let end = unsent.operation.due().map(|due| due.at(unsent.first_started_at.unwrap_or(context.now)));
            if context.now >= context.expire_at || end.is_some_and(|end| end > context.expire_at) {
                let number = unsent.number;
                let seconds = context.limits.flow_age.as_secs();
                return Err(limit(format!(
                    "step {number} would end after the flow's maximum age of {seconds} s: raise `limits.flow_age_seconds`"
                )));
            }
        }
        Ok(())
    }
}

pub(super) fn check_size(bytes: u64, limits: &GuestLimits) -> Result<(), Failure> {
    let bytes_max = limits.journal_bytes;
    if bytes <= bytes_max {
        return Ok(());
    }
    Err(limit(format!("the steps total {bytes} bytes, which exceeds {bytes_max}: raise `limits.journal_kib`")))
}

fn limit(message: String) -> Failure {
    Failure::new(FailureClass::FlowLimit, message)
}
