//! Claim scheduler metrics.

use forebay_core::lanes::Shape;
use forebay_core::model::names::PackName;
use metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};

use super::limiter::{Admission, Reason};

/// Registers the descriptions of the claim metrics.
pub(super) fn describe() {
    describe_counter!("forebay_claims_total", "Claim requests sent to the store");
    describe_counter!("forebay_claimed_rows_total", "Runs claimed");
    describe_counter!("forebay_reclaimed_rows_total", "Runs reclaimed after their lease expired");
    describe_counter!("forebay_claim_failures_total", "Claim requests that failed or timed out");
    describe_counter!("forebay_claim_decisions_total", "Claim limiter decisions, by shape, decision and reason");
    describe_histogram!("forebay_claim_seconds", Unit::Seconds, "Claim request duration");
}

/// Cached metric handles for one pack.
pub(super) struct ClaimMetrics {
    pack: PackName,
    pub(super) claims: Counter,
    pub(super) rows: Counter,
    pub(super) reclaimed: Counter,
    pub(super) failures: Counter,
    pub(super) duration: Histogram,
    last_decision: (&'static str, &'static str),
}

impl ClaimMetrics {
    pub(super) fn new(pack: &PackName) -> Self {
        let name = || pack.to_string();
        Self {
            claims: counter!("forebay_claims_total", "pack" => name()),
            rows: counter!("forebay_claimed_rows_total", "pack" => name()),
            reclaimed: counter!("forebay_reclaimed_rows_total", "pack" => name()),
            failures: counter!("forebay_claim_failures_total", "pack" => name()),
            duration: histogram!("forebay_claim_seconds", "pack" => name()),
            last_decision: ("", ""),
            pack: pack.clone(),
        }
    }

    /// Returns the counter of runs that have to wait because their pack is at `inbound.max_processing_rows`.
    ///
    /// The executors increment it, because runs that continue in memory without a claim count towards that limit too,
    /// and the scheduler does not see them.
    pub(super) fn budget_denials(&self) -> Counter {
        self.decisions(None, Admission::Deny(Reason::BudgetExhausted))
    }

    fn decisions(&self, shape: Option<Shape>, admission: Admission) -> Counter {
        let labels = [
            ("pack", self.pack.to_string()),
            ("shape", shape.map_or("none", Shape::as_str).to_owned()),
            ("decision", admission.as_str().to_owned()),
            ("reason", admission.reason().to_owned()),
        ];
        counter!("forebay_claim_decisions_total", &labels)
    }

    /// Counts a decision of the limiter, which sizes each claim. Only changes are logged, since a busy pack makes
    /// thousands of decisions per second.
    ///
    /// `shape` says which priorities the slots to be filled serve. It is `None` if no regular slot can be used.
    pub(super) fn record_admission(&mut self, shape: Option<Shape>, admission: Admission) {
        self.decisions(shape, admission).increment(1);
        let decision = admission.as_str();
        let reason = admission.reason();
        if (decision, reason) != self.last_decision {
            tracing::debug!(pack = %self.pack, decision, reason, "claim limiter decision changed");
            self.last_decision = (decision, reason);
        }
    }
}
