//! Records how long ready, healthy lanes have waited, and compares that with the registered bounds.
//!
//! A lane is *ready* if it could send a message now, and *healthy* unless its own destination is what makes it wait.
//! Such a lane waits only for the host, whose scheduler serves the lanes round robin. A claim's wait ends with its
//! Publish Admission.
//!
//! A wait beyond the envelope's bounds is a *breach*. The shards report the waits of lanes, and the publisher those of
//! claims. A [`Period`] summarizes them in windows: rows with a shard's longest waits and the host's load over up to a
//! minute. The host stores its windows in one transaction once a minute, soon after a breach and on shutdown. A crash
//! loses those that are not stored yet. Breaches are read back from SQL, so every host reports them, also after a
//! restart.
//!
//! Windows that cannot be stored are kept in memory. That buffer is a resource like any other: claims slow down and
//! then stop as it fills.

mod period;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{ServiceGaps, ServiceWindow};
use forebay_core::health::Finding;
use forebay_core::lanes::{Envelope, PressureLevel};
use forebay_core::model::destination_lane::LaneName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_publisher::{ServedEndpoint, ServiceLog};
use forebay_store::{ShardId, Store, StoreError};
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::period::Period;
use super::reports::LaneReports;

const WINDOW: Duration = Duration::from_secs(60);
/// Interval at which the load is sampled, and the open windows are checked for a breach.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A request is slow once it has taken this multiple of the envelope's latency.
const SLOW_FACTOR: u32 = 2;
/// How long a breach is reported.
const BREACH_SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// Number of unstored windows at which claims stop: about an hour of 16 busy shards.
const UNSTORED_MAX: u64 = 1_024;

const BREACHES: &str = "forebay_timeline_breaches";

pub(super) fn describe() {
    describe_gauge!(BREACHES, "Windows of the last hour in which a lane waited beyond its bound, by the host's load");
}

/// A wait of a ready, healthy lane.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wait {
    /// From becoming ready until joining the round robin.
    Discovery(Duration),
    /// From joining the round robin until a Publish Admission. It may not have ended yet.
    ServiceGap(Duration),
}

/// The service windows of a host.
pub(super) struct ServiceEvidence {
    store: Store,
    env: Env,
    envelope: Envelope,
    tenants: TenantDirectory,
    reports: Arc<LaneReports>,
    log: Arc<ServiceLog>,
    period: Mutex<Period>,
    unstored: Mutex<Vec<ServiceWindow>>,
    findings: Mutex<Vec<Finding>>,
}

impl ServiceEvidence {
    pub(super) fn new(
        store: Store,
        env: Env,
        envelope: Envelope,
        tenants: TenantDirectory,
        reports: Arc<LaneReports>,
        log: Arc<ServiceLog>,
    ) -> Self {
        Self {
            store,
            env,
            envelope,
            tenants,
            reports,
            log,
            period: Mutex::default(),
            unstored: Mutex::default(),
            findings: Mutex::default(),
        }
    }

    /// Returns the endpoints of `shard` that have a slow request. The time of the host's own commits does not count. If
    /// a slow one waits for permits, that wait is its destination's fault, and is no breach.
    pub(super) fn slow_endpoints(&self, shard: ShardId) -> BTreeSet<ServedEndpoint> {
        self.log.slow_endpoints(shard, Duration::from_millis(self.envelope.load.latency_ms.into()) * SLOW_FACTOR)
    }

    /// Returns the longest gap among the claims of `shard` that wait for their Publish Admission.
    pub(super) fn open_gap_of_claims(&self, shard: ShardId) -> Duration {
        self.log.open_gap(shard)
    }

    /// Adds a wait that the publisher cannot report, because no claim carries it: a discovery delay, or a gap that
    /// still lasts.
    pub(super) fn record_wait(&self, shard: ShardId, lane: &LaneName, wait: Wait, now: Timestamp) {
        self.period.lock().observe(shard, (&lane.tenant, &lane.destination), wait, now);
    }

    /// Returns how full the buffer of unstored windows is. Shards claim less from half full, and nothing when it is
    /// full.
    pub(super) fn pressure(&self) -> PressureLevel {
        PressureLevel::from_usage(self.unstored.lock().len() as u64, UNSTORED_MAX / 2, UNSTORED_MAX)
    }

    /// Describes the recent breaches of all hosts.
    pub(super) fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Returns the windows with the longest waits since a time, including this host's open ones.
    pub(super) async fn longest(&self, since: Timestamp, windows_max: u32) -> Result<ServiceGaps, StoreError> {
        self.sample();
        let mut own = self.windows_of(&self.period.lock());
        own.extend(self.unstored.lock().iter().cloned());
        let mut items = self.store.shards().service_windows(since, windows_max).await?;
        for window in own {
            // It may have been stored meanwhile.
            let key = (window.shard, window.started_at, &window.tenant);
            if !items.iter().any(|item| (item.shard, item.started_at, &item.tenant) == key) {
                items.push(window);
            }
        }
        items.sort_by_key(|window| Reverse(window.longest_wait_ms()));
        items.truncate(windows_max as usize);
        Ok(ServiceGaps { envelope: self.envelope, items })
    }

    /// Closes the open windows and stores them, together with any that failed before.
    pub(super) async fn flush(&self) {
        self.sample();
        self.store_windows(self.close_period()).await;
    }

    /// Closes the open windows, and returns all that are not stored yet.
    fn close_period(&self) -> Vec<ServiceWindow> {
        let mut unstored = self.unstored.lock();
        let period = std::mem::take(&mut *self.period.lock());
        unstored.extend(self.windows_of(&period));
        unstored.clone()
    }

    fn windows_of(&self, period: &Period) -> Vec<ServiceWindow> {
        period.close(&self.envelope, self.log.limits(), &self.tenants)
    }

    async fn store_windows(&self, windows: Vec<ServiceWindow>) {
        if windows.is_empty() {
            return;
        }
        match self.store.shards().record_service_windows(windows.clone()).await {
            Ok(()) => self.unstored.lock().retain(|window| !windows.contains(window)),
            Err(error) => tracing::warn!(windows = windows.len(), %error, "failed to record service gaps"),
        }
    }

    /// Stores the windows and looks for breaches, until `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut has_breach = false;
        let mut stored = Vec::new();
        loop {
            // The range has an upper end, because a clock that was ahead may have left windows in the future, which
            // would otherwise be reported until long after their time.
            let period = self.env.now() - BREACH_SHOWN_FOR..=self.env.now() + WINDOW;
            // The store reports its own failures, and the previous breaches stay.
            if let Ok(breaches) = self.store.shards().breaches(&self.envelope, period).await {
                stored = breaches;
            }
            self.report(&stored);
            let ends_at = env::deadline(WINDOW);
            // Only a new breach ends a window early, so that a lasting overload does not multiply the rows.
            let had_breach = has_breach;
            has_breach = false;
            while !env::has_passed(ends_at) {
                if stop.run_until_cancelled(env::sleep(SAMPLE_INTERVAL)).await.is_none() {
                    return;
                }
                self.sample();
                has_breach = self.period.lock().has_breach(&self.envelope);
                if has_breach && !had_breach {
                    break;
                }
            }
            let windows = self.close_period();
            // Report before storing: a disk that hangs causes a breach, and would also keep the write from returning.
            self.report(&stored);
            self.store_windows(windows).await;
        }
    }

    fn sample(&self) {
        let services = self.log.take();
        let busy = self.reports.busy_tenants();
        let mut period = self.period.lock();
        period.add_services(&services, self.env.now());
        period.add_busy_tenants(&busy, &self.tenants);
    }

    /// Reports the `stored` breaches, and those of this host that are not stored yet.
    fn report(&self, stored: &[ServiceWindow]) {
        let mut breaches = stored.to_vec();
        for window in self.unstored.lock().iter() {
            if window.breaches(&self.envelope) && !stored.contains(window) {
                breaches.push(window.clone());
            }
        }
        // The bounds are promised only within the envelope's load. A breach under more load is reported separately,
        // because it needs more capacity, whereas one within the load points to a fault.
        let (within, beyond): (Vec<_>, Vec<_>) =
            breaches.into_iter().partition(|window| self.envelope.excesses(&window.load).is_empty());
        let mut findings = Vec::new();
        for (load, windows) in [("within", within), ("beyond", beyond)] {
            gauge!(BREACHES, "load" => load).set(windows.len() as f64);
            let worst = windows.into_iter().max_by_key(ServiceWindow::longest_wait_ms);
            findings.extend(worst.map(|window| describe_breach(&self.envelope, &window)));
        }
        *self.findings.lock() = findings;
    }
}

fn describe_breach(envelope: &Envelope, window: &ServiceWindow) -> Finding {
    let (awaited, waited_ms, bound_ms) = if window.gap_max_ms > envelope.service_gap_ms {
        ("service", window.gap_max_ms, envelope.service_gap_ms)
    } else {
        ("discovery", window.discovery_max_ms, envelope.discovery_ms)
    };
    let excesses = envelope.excesses(&window.load);
    let (load, remedy) = if excesses.is_empty() {
        ("within the envelope".to_owned(), "check the CPU, the disk and the database, and run `forebay certify`")
    } else {
        let load = format!("beyond the envelope, with {}", excesses.join(" and "));
        // If the waiting tenant's own lanes, latency and permits allow for the bound, the excess is in the host's total
        // load.
        if envelope.covers_tenant(&window.load) {
            (load, "add hosts, or register a larger `[envelope]` that passes `forebay certify`")
        } else {
            (load, "raise the tenant's weight or `publish.in_flight_max`, or register a larger `[envelope]`")
        }
    };
    let detail = format!(
        "a ready lane of shard {} waited {waited_ms} ms for {awaited} in the minute before {}, and the bound is \
         {bound_ms} ms. The load was {load}",
        window.shard.0, window.ended_at
    );
    Finding::warning("envelope", detail).with_remedy(format_args!("see `forebay lane show --gaps`; {remedy}"))
}

#[cfg(test)]
mod tests {
    use forebay_core::lanes::InFlightLimits;
    use forebay_publisher::Service;
    use forebay_store::testing::{CommitFault, Fixture, START, tenant};

    use super::*;

    impl ServiceEvidence {
        fn claim(&self, shard: u16, at: Timestamp, gap_ms: u64, destination: &str) {
            let service = Service {
                gap_max: Some(Duration::from_millis(gap_ms)),
                admissions: 1,
                admitted_between: Some((at.since(START), at.since(START))),
                ..Service::default()
            };
            let endpoint = (ShardId(shard), tenant(), destination.parse().unwrap());
            self.period.lock().add_services(&[(endpoint, service)].into(), at);
        }
    }

    #[tokio::test]
    async fn unstored_windows_are_kept_and_stop_claims() {
        let fixture = Fixture::new().await;
        let log = ServiceLog::new(Arc::clone(&fixture.env.clock), InFlightLimits { messages: 512, bytes: 1 << 20 });
        let evidence = ServiceEvidence::new(
            fixture.store.clone(),
            fixture.env.clone(),
            Envelope::DEFAULT,
            TenantDirectory::default(),
            Arc::default(),
            Arc::new(log),
        );
        (0..1_024).for_each(|shard| evidence.claim(shard, START, 1, "quick"));
        evidence.claim(0, START, 900, "starved");
        evidence.claim(0, START + WINDOW, 2, "quick");
        for fault in CommitFault::ALL {
            fixture.store.inject_fault(fault);
            evidence.flush().await;
            assert_eq!(evidence.pressure(), PressureLevel::Exhausted);
        }
        evidence.flush().await;
        assert_eq!(evidence.pressure(), PressureLevel::Normal);
        let windows = fixture.store.shards().service_windows(START, u32::MAX).await.unwrap();
        assert_eq!(windows.len(), 1_024);
        let worst = &windows[0];
        assert_eq!((worst.started_at, worst.ended_at, worst.claims), (START, START + WINDOW, 3));
        assert_eq!((worst.gap_max_ms, worst.destination.as_str()), (900, "starved"));
        assert_eq!(worst.load.messages_per_second, 1_026 / 60);
    }
}
