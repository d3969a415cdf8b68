//! The health checks of a running host, which `/readyz` serves to load balancers, `forebay doctor` and the console.
//!
//! Each component describes its own problems as [`Finding`]s, and a critical finding makes the host unready. To add a
//! check, return its finding from a component that [`Checks::run`] already asks, or add one line there.

use std::time::Duration;

use forebay_api as api;
use forebay_core::clock::PendingJump;
use forebay_core::health::{Finding, SECRETS_CHECK, Severity};
use forebay_timeline::Timeline;
use tokio::sync::Mutex;

use crate::deps::{AdminDeps, Services, Stage};

/// How long the result of a store probe is reused.
const PROBE_CACHE_TTL: Duration = Duration::from_secs(1);
/// Timeout for reading the stored destinations and the recorded [`Rewinds`](forebay_api::Rewinds).
const DESTINATIONS_TIMEOUT: Duration = Duration::from_secs(3);

/// How much of the result a caller may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disclosure {
    /// Only whether the host is ready, because findings reveal pack names, hostnames and errors.
    Verdict,
    /// Every problem.
    Findings,
}

/// Runs the checks. Concurrent requests share a single store probe.
#[derive(Default)]
pub(crate) struct Checks {
    last_probe: Mutex<Option<StoreProbe>>,
}

/// The result of checking that the store is reachable.
struct StoreProbe {
    /// Monotonic time at which the probe ended.
    ended_at: Duration,
    /// `None` if the store has answered.
    problem: Option<Finding>,
}

impl Checks {
    /// Returns whether the host is ready, and its problems, the most severe first.
    pub(crate) async fn readiness(&self, deps: &AdminDeps, disclosure: Disclosure) -> api::Readiness {
        let mut findings = self.run(deps, disclosure).await;
        // The check of secrets warns about one that only some tenants have. That may be intended, so only its failures
        // are reported here.
        findings.retain(|finding| match finding.name.as_str() {
            SECRETS_CHECK => finding.severity >= Severity::Failure,
            _ => finding.is_problem(),
        });
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        let ready = !findings.iter().any(Finding::is_critical);
        if disclosure == Disclosure::Verdict {
            let redacted = Finding::critical("readiness", "the host is not ready")
                .with_remedy("send the admin token to see the reasons");
            findings = if ready { Vec::new() } else { vec![redacted] };
        }
        api::Readiness { ready, findings }
    }

    async fn run(&self, deps: &AdminDeps, disclosure: Disclosure) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.probe_store(deps).await);
        findings.extend(deps.store.health().failing_operations());
        // An old snapshot keeps the database from reclaiming space.
        findings.extend(deps.store.health().check_snapshots());
        // These are sudden jumps of a wall clock that the host does not believe yet.
        findings.extend(deps.env.guard.pending().iter().map(PendingJump::finding));
        findings.extend(deps.retention.finding());
        let stage = deps.stage.borrow().clone();
        match stage {
            Stage::Starting => findings.push(Finding::critical("lifecycle", "the host is starting")),
            // A host that waits for its last writes still serves. It stays ready only while no other can replace it.
            Stage::Serving(services) if services.timeline.is_relieved() => findings.push(shutting_down()),
            Stage::Stopping => findings.push(shutting_down()),
            Stage::Serving(services) => {
                let Services { supervisor, timeline, destinations, intake, .. } = &*services;
                findings.extend(supervisor.findings());
                findings.extend(check_timeline(timeline));
                findings.extend(services.blobs.check());
                findings.extend(services.repeated_checks.borrow().values().flatten().cloned());
                findings.extend(destinations.check_polling());
                findings.extend(services.publisher.check_receipts());
                findings.extend(services.resources().check_quotas());
                // These concern the webhooks that are stored until a tenant can take them, at the routes that all
                // tenants share.
                findings.extend(intake.apps.findings());
                // These read the store and the secrets but are never critical, so a load balancer's probe skips them.
                if disclosure == Disclosure::Findings {
                    findings.extend(intake.table.check_secrets(&intake.secrets, intake.public_url.as_deref()));
                    findings.extend(intake.apps.check_secrets(&intake.secrets, intake.public_url.as_deref()));
                    if let Ok(Ok(rewinds)) =
                        tokio::time::timeout(DESTINATIONS_TIMEOUT, deps.store.rewinds().list()).await
                    {
                        findings.extend(rewinds.findings());
                    }
                    let check = destinations.findings(supervisor.declared_destinations());
                    // An error is ignored here, because `probe_store` has already reported a failure of the store.
                    if let Ok(Ok(results)) = tokio::time::timeout(DESTINATIONS_TIMEOUT, check).await {
                        findings.extend(results);
                    }
                }
            }
        }
        findings
    }

    async fn probe_store(&self, deps: &AdminDeps) -> Option<Finding> {
        let mut last_probe = self.last_probe.lock().await;
        let clock = &deps.env.clock;
        if let Some(probe) = &*last_probe
            && clock.monotonic() < probe.ended_at + PROBE_CACHE_TTL
        {
            return probe.problem.clone();
        }
        let problem = deps.store.health().check_reachable().await.err();
        *last_probe = Some(StoreProbe { ended_at: clock.monotonic(), problem: problem.clone() });
        problem
    }
}

fn shutting_down() -> Finding {
    Finding::critical("lifecycle", "the host is shutting down")
}

/// Checks the timeline.
fn check_timeline(timeline: &Timeline) -> Vec<Finding> {
    const NAME: &str = "timeline";
    let mut findings = Vec::new();
    for fault in timeline.active_faults() {
        let detail = fault.to_string();
        findings.push(Finding::critical(NAME, detail).with_remedy("report this bug with the log"));
    }
    findings.extend(timeline.service_findings());
    // The timeline cannot tell what is due while it does not trust the clock. A shard is catching up while its new
    // owner rebuilds its local index from the database.
    if timeline.is_stalled() {
        let (cause, remedy) = match timeline.is_clock_untrusted() {
            true => ("the clock is not trusted", "check time synchronization, and the latency of the database"),
            false => ("a shard has no owner, or is catching up", "see `forebay status shards`"),
        };
        findings.push(Finding::critical(NAME, format!("the timeline is not publishing: {cause}")).with_remedy(remedy));
    } else if !timeline.all_shards_owned() {
        // This is only a warning. When a host fails, all the others take over its shards at the same time, and they
        // must not all become unready.
        findings.push(Finding::warning(NAME, "some shards are moving or recovering"));
    }
    findings
}
