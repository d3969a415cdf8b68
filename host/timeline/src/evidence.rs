//! Records how long ready, healthy lanes have waited, and compares that with the registered bounds (DRR-5, DRR-9).
//!
//! Each shard's waits are summarized in a window. Once a minute, soon after a breach and on shutdown, the host adds its
//! load to the windows and stores them in one transaction. A crash loses those that are not stored yet. Breaches are
//! read back from SQL, so every host reports them, also after a restart.
//!
//! Windows that cannot be stored are kept. That buffer is a resource like any other: claims slow down and then stop as
//! it fills (WRK-3).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{ServiceGaps, ServiceWindow};
use forebay_core::health::Finding;
use forebay_core::lanes::{Envelope, HostLoad, PressureLevel};
use forebay_core::model::destination_lane::LaneName;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_store::{ShardId, Store, StoreError};
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::claims::PendingClaim;
use super::reports::LaneReports;

const WINDOW: Duration = Duration::from_secs(60);
/// Interval at which the load is sampled, and the open windows are checked for a breach.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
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
    /// In the round robin. It may not have ended yet.
    ServiceGap(Duration),
}

/// The service windows of a host.
pub(super) struct ServiceEvidence {
    store: Store,
    envelope: Envelope,
    reports: Arc<LaneReports>,
    period: Mutex<Period>,
    unstored: Mutex<Vec<ServiceWindow>>,
    findings: Mutex<Vec<Finding>>,
}

/// What has been observed since the windows were last closed.
#[derive(Clone, Default)]
struct Period {
    windows: BTreeMap<ShardId, ServiceWindow>,
    /// The highest values so far. The rate and the cores are added at the end.
    load: HostLoad,
}

impl Period {
    /// Adds a wait to the shard's window, and returns that.
    fn observe(
        &mut self,
        shard: ShardId,
        (tenant, destination): (&TenantName, &DestinationName),
        wait: Wait,
        now: Timestamp,
    ) -> &mut ServiceWindow {
        let window = self.windows.entry(shard).or_insert_with(|| ServiceWindow {
            shard,
            started_at: now,
            ended_at: now,
            claims: 0,
            gap_max_ms: 0,
            discovery_max_ms: 0,
            tenant: tenant.clone(),
            destination: destination.clone(),
            load: HostLoad::default(),
        });
        let longest_before = window.longest_wait_ms();
        match wait {
            Wait::Discovery(delay) => window.discovery_max_ms = window.discovery_max_ms.max(delay.as_millis() as u64),
            Wait::ServiceGap(gap) => window.gap_max_ms = window.gap_max_ms.max(gap.as_millis() as u64),
        }
        if window.longest_wait_ms() > longest_before {
            window.tenant = tenant.clone();
            window.destination = destination.clone();
        }
        window.ended_at = now;
        window
    }

    fn close(self) -> Vec<ServiceWindow> {
        let claims: u64 = self.windows.values().map(|window| window.claims).sum();
        // The idle part of a minute must not hide a burst.
        let lengths = self.windows.values().map(|window| window.ended_at.since(window.started_at));
        let length = lengths.fold(SAMPLE_INTERVAL, Duration::max);
        let load = HostLoad {
            messages_per_second: u32::try_from(u128::from(claims) * 1_000 / length.as_millis()).unwrap_or(u32::MAX),
            cores: u32::try_from(env::cores()).unwrap_or(u32::MAX),
            ..self.load
        };
        self.windows.into_values().map(|window| ServiceWindow { load, ..window }).collect()
    }
}

impl ServiceEvidence {
    pub(super) fn new(store: Store, envelope: Envelope, reports: Arc<LaneReports>) -> Self {
        Self {
            store,
            envelope,
            reports,
            period: Mutex::default(),
            unstored: Mutex::default(),
            findings: Mutex::default(),
        }
    }

    /// Adds the claims of one turn to the shard's window.
    pub(super) fn record_claims(&self, shard: ShardId, claims: &[PendingClaim], now: Timestamp) {
        let mut period = self.period.lock();
        for PendingClaim { message, service_gap, .. } in claims {
            let wait = Wait::ServiceGap(service_gap.while_healthy);
            period.observe(shard, (&message.tenant, &message.destination), wait, now).claims += 1;
            period.load.message_kib = period.load.message_kib.max(message.bytes.div_ceil(1_024));
        }
    }

    /// Adds a wait that no claim has ended.
    pub(super) fn record_wait(&self, shard: ShardId, lane: &LaneName, wait: Wait, now: Timestamp) {
        self.period.lock().observe(shard, (&lane.tenant, &lane.destination), wait, now);
    }

    pub(super) fn pressure(&self) -> PressureLevel {
        PressureLevel::from_usage(self.unstored.lock().len() as u64, UNSTORED_MAX / 2, UNSTORED_MAX)
    }

    /// Describes the recent breaches of all hosts.
    pub(super) fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Returns the windows with the longest waits since a time, including this host's open ones.
    pub(super) async fn longest(&self, since: Timestamp, windows_max: u32) -> Result<ServiceGaps, StoreError> {
        let mut own = self.period.lock().clone().close();
        own.extend(self.unstored.lock().iter().cloned());
        let mut items = self.store.shards().service_windows(since, windows_max).await?;
        for window in own {
            // It may have been stored meanwhile.
            if !items.iter().any(|item| (item.shard, item.started_at) == (window.shard, window.started_at)) {
                items.push(window);
            }
        }
        items.sort_by_key(|window| Reverse(window.longest_wait_ms()));
        items.truncate(windows_max as usize);
        Ok(ServiceGaps { envelope: self.envelope, items })
    }

    /// Closes the open windows and stores them, together with any that failed before.
    pub(super) async fn flush(&self) {
        let windows = {
            let mut unstored = self.unstored.lock();
            unstored.extend(std::mem::take(&mut *self.period.lock()).close());
            unstored.clone()
        };
        if windows.is_empty() {
            return;
        }
        match self.store.shards().record_service_windows(windows.clone()).await {
            Ok(()) => self.unstored.lock().retain(|window| !windows.contains(window)),
            Err(error) => tracing::warn!(windows = windows.len(), %error, "failed to record service gaps"),
        }
    }

    /// Stores the windows and looks for breaches, until `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, env: Env, stop: CancellationToken) {
        let mut has_breach = false;
        loop {
            // A clock that was ahead has left windows in the future.
            let period = env.now() - BREACH_SHOWN_FOR..=env.now() + WINDOW;
            // The store reports its own failures, and the previous findings stay.
            if let Ok(breaches) = self.store.shards().breaches(&self.envelope, period).await {
                self.report(breaches);
            }
            let ends_at = env::deadline(WINDOW);
            // Only a new breach ends a window early, so that a lasting overload does not multiply the rows.
            let had_breach = std::mem::take(&mut has_breach);
            while !env::has_passed(ends_at) && (had_breach || !has_breach) {
                if stop.run_until_cancelled(env::sleep(SAMPLE_INTERVAL)).await.is_none() {
                    return;
                }
                self.sample_load();
                has_breach = self.period.lock().windows.values().any(|window| window.breaches(&self.envelope));
            }
            self.flush().await;
        }
    }

    fn sample_load(&self) {
        let (lanes, tenants) = self.reports.busy_lanes_and_tenants();
        let load = &mut self.period.lock().load;
        load.lanes = load.lanes.max(lanes);
        load.tenants = load.tenants.max(tenants);
    }

    fn report(&self, breaches: Vec<ServiceWindow>) {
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
        (load, "add hosts, or register a larger `[envelope]` that passes `forebay certify`")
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
    use forebay_store::testing::{CommitFault, Fixture, START, tenant};

    use super::*;

    impl ServiceEvidence {
        fn claim(&self, shard: u16, at: Timestamp, gap_ms: u64, destination: &str) {
            let wait = Wait::ServiceGap(Duration::from_millis(gap_ms));
            self.period.lock().observe(ShardId(shard), (&tenant(), &destination.parse().unwrap()), wait, at).claims +=
                1;
        }
    }

    // WRK-3, DRR-5
    #[tokio::test]
    async fn unstored_windows_are_kept_and_stop_claims() {
        let fixture = Fixture::new().await;
        let evidence = ServiceEvidence::new(fixture.store.clone(), Envelope::CERTIFIED, Arc::default());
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
