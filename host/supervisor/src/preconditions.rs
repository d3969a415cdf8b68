//! The checks that decide whether a pack's executor pool may run. The supervisor repeats them on every tick.
//!
//! A pool starts only after the schema, this host's database privileges, its claim service and the pack's *coverage*
//! have been confirmed. Coverage means that every Event has a WorkItem, without which it would never be processed. A
//! check that confirms a problem, called a *gap*, stops the pool. An inconclusive check changes nothing.
//!
//! | check result | running pool | pack without a pool |
//! |---|---|---|
//! | passed | keeps running | pool starts |
//! | confirmed gap | stops | no pool starts |
//! | inconclusive (probe failed or scan incomplete) | keeps running | no pool starts |

use forebay_core::health::Finding;
use forebay_core::model::names::PackName;
use forebay_executor::service::WorkItemService;
use forebay_store::{CoverageScan, Store};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::probe::{PROBE_TIMEOUT, probe};

/// Maximum number of coverage scans per tick. Progress is saved after each scan, so a later failure does not lose it.
const COVERAGE_SCANS_MAX: usize = 5;

/// Latest conclusive results of the store checks.
#[derive(Debug, Default)]
pub(super) struct Preconditions {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    claims: ClaimCheck,
    coverage: CoverageScan,
    /// Whether the latest coverage scan returned an error.
    scan_failed: bool,
    /// Packs whose Events go to legacy workers, or `None` until that is known.
    legacy_packs: Option<Vec<PackName>>,
}

/// Result of checking that the schema and privileges permit claims.
#[derive(Debug, Default)]
enum ClaimCheck {
    /// No check has completed yet.
    #[default]
    Unknown,
    Passed,
    Failed(Finding),
}

/// Whether a pack's pool may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The pool may start.
    Met,
    /// The pool must stop and may not start.
    Failed(Finding),
    /// Like `Failed`, but the host stays ready, because an operator has given the pack's Events to legacy workers:
    /// other programs that poll the database for them.
    Legacy,
    /// A running pool keeps running, but no pool may start.
    Undecided,
}

impl Preconditions {
    /// Runs the store checks and records their conclusive results.
    pub(super) async fn check(&self, store: &Store, service: &WorkItemService) {
        // The service through which pools claim can be replaced by a custom one. One that ignores the requested work
        // types could hand the executors a kind of WorkItem that they cannot run.
        if !service.honors_work_types() {
            let finding = Finding::critical("capability", "the claim service does not honour work types");
            self.state.lock().claims = ClaimCheck::Failed(finding.with_remedy("use one that does"));
            return;
        }
        if let Some(gap) = probe("claim prerequisite check", store.health().check_claims()).await {
            self.state.lock().claims = gap.map_or(ClaimCheck::Passed, ClaimCheck::Failed);
        }
        let was_failing = std::mem::take(&mut self.state.lock().scan_failed);
        if let Some(packs) = probe("check for legacy packs", store.cutover().legacy_packs()).await {
            self.state.lock().legacy_packs = Some(packs);
        }
        for _ in 0..COVERAGE_SCANS_MAX {
            let scan = self.state.lock().coverage.clone();
            match timeout(PROBE_TIMEOUT, store.health().scan_coverage(&scan)).await {
                Ok(Ok(scan)) => self.state.lock().coverage = scan,
                Ok(Err(error)) => {
                    if !was_failing {
                        tracing::warn!(%error, "event coverage scan failed");
                    }
                    self.state.lock().scan_failed = true;
                    break;
                }
                Err(_) => {
                    tracing::debug!("event coverage scan timed out");
                    // The next scan covers half as many rows, so that a slow database still makes progress.
                    self.state.lock().coverage.reduce_window();
                    break;
                }
            }
            if self.state.lock().coverage.is_complete() {
                break;
            }
        }
    }

    /// Returns whether the pool of `pack` may run.
    pub(super) fn verdict(&self, pack: &PackName) -> Verdict {
        let state = self.state.lock();
        if let ClaimCheck::Failed(gap) = &state.claims {
            return Verdict::Failed(gap.clone());
        }
        let is_legacy = state.legacy_packs.as_ref().map(|packs| packs.contains(pack));
        match (state.coverage.gap(pack), &state.claims) {
            (Some(gap), _) => Verdict::Failed(gap),
            (None, _) if is_legacy == Some(true) => Verdict::Legacy,
            // No pool starts before the legacy packs are known, because this pack may be one of them.
            (None, ClaimCheck::Passed) if state.coverage.is_complete() && is_legacy.is_some() => Verdict::Met,
            (None, _) => Verdict::Undecided,
        }
    }

    /// Returns the packs whose Events went to legacy workers at the last check.
    pub(super) fn legacy_packs(&self) -> Vec<PackName> {
        self.state.lock().legacy_packs.clone().unwrap_or_default()
    }

    /// Returns all confirmed gaps, without duplicates.
    pub(super) fn gaps(&self) -> Vec<Finding> {
        let state = self.state.lock();
        let claims = match &state.claims {
            ClaimCheck::Failed(gap) => Some(gap.clone()),
            ClaimCheck::Unknown | ClaimCheck::Passed => None,
        };
        let coverage = state.coverage.gaps().filter_map(|pack| state.coverage.gap(pack));
        claims.into_iter().chain(coverage).collect()
    }

    /// Returns `true` if the supervisor may skip these checks while no host writes to the database.
    ///
    /// All checks must have passed. No pack may have legacy workers either, because the hosts would not notice their
    /// writes.
    pub(super) fn are_settled(&self) -> bool {
        let state = self.state.lock();
        matches!(state.claims, ClaimCheck::Passed)
            && state.coverage.is_complete()
            && state.coverage.gaps().next().is_none()
            && state.legacy_packs.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns `true` if the coverage scan is incomplete and can continue immediately.
    pub(super) fn has_pending_scan(&self) -> bool {
        let state = self.state.lock();
        matches!(state.claims, ClaimCheck::Passed) && !state.coverage.is_complete() && !state.scan_failed
    }
}

#[cfg(test)]
mod tests {
    use forebay_store::testing::{Fixture, RawConnection, pack};

    use super::*;

    #[tokio::test]
    async fn failed_scan_waits_for_next_tick() {
        let fixture = Fixture::new().await;
        fixture.deliver("d-1", None).await;
        RawConnection::open(&fixture).await.execute("DROP TABLE mark").await;
        let preconditions = Preconditions::default();
        preconditions.check(&fixture.store, &WorkItemService::new(fixture.store.clone())).await;
        assert_eq!((preconditions.verdict(&pack()), preconditions.has_pending_scan()), (Verdict::Undecided, false));
    }

    /// An inconclusive check changes nothing.
    #[tokio::test]
    async fn verdict_changes_only_on_confirmed_results() {
        let fixture = Fixture::new().await;
        let preconditions = Preconditions::default();
        assert_eq!(preconditions.verdict(&pack()), Verdict::Undecided);
        preconditions.state.lock().claims = ClaimCheck::Passed;
        assert_eq!(preconditions.verdict(&pack()), Verdict::Undecided, "coverage has not been scanned yet");
        assert!(preconditions.has_pending_scan());
        preconditions.check(&fixture.store, &WorkItemService::new(fixture.store.clone())).await;
        assert_eq!(preconditions.verdict(&pack()), Verdict::Met);
        assert_eq!((preconditions.has_pending_scan(), preconditions.gaps()), (false, vec![]));
        preconditions.state.lock().claims = ClaimCheck::Unknown;
        assert_eq!(preconditions.verdict(&pack()), Verdict::Undecided);
        let gap = Finding::critical("schema", "missing column");
        preconditions.state.lock().claims = ClaimCheck::Failed(gap.clone());
        assert_eq!(preconditions.verdict(&pack()), Verdict::Failed(gap.clone()));
        assert_eq!(preconditions.gaps(), [gap]);
    }
}
