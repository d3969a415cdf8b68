//! Records how long ready lanes waited for service, so that fairness can be audited after metrics are gone (DRR-3).
//!
//! Each shard's claims are summarized in a window. Once a minute, and on shutdown, the host stores all windows in one
//! transaction. A crash loses those that are not stored yet.
//!
//! Windows that cannot be stored are kept. That buffer is a resource like any other: claims slow down and then stop as
//! it fills (WRK-3).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::ServiceWindow;
use forebay_core::lanes::PressureLevel;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::{ShardId, Store};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::claims::PendingClaim;

const WINDOW: Duration = Duration::from_secs(60);

/// Number of unstored windows at which claims stop: about an hour of 16 busy shards.
const UNSTORED_MAX: u64 = 1_024;

/// The service windows of a host.
pub(super) struct ServiceEvidence {
    store: Store,
    open: Mutex<BTreeMap<ShardId, ServiceWindow>>,
    unstored: Mutex<Vec<ServiceWindow>>,
}

impl ServiceEvidence {
    pub(super) fn new(store: Store) -> Self {
        Self { store, open: Mutex::default(), unstored: Mutex::default() }
    }

    /// Adds the claims of one turn to the shard's window.
    pub(super) fn record(&self, shard: ShardId, claims: &[PendingClaim], now: Timestamp) {
        let Some(longest) = claims.iter().max_by_key(|claim| claim.service_gap) else { return };
        self.merge(ServiceWindow {
            shard,
            started_at: now,
            ended_at: now,
            claims: claims.len() as u64,
            gap_max_ms: longest.service_gap.as_millis() as u64,
            tenant: longest.message.tenant.clone(),
            destination: longest.message.destination.clone(),
        });
    }

    fn merge(&self, mut turn: ServiceWindow) {
        let mut open = self.open.lock();
        if let Some(earlier) = open.remove(&turn.shard) {
            let started_at = earlier.started_at;
            let ended_at = turn.ended_at;
            let claims = earlier.claims + turn.claims;
            let longest = if turn.gap_max_ms > earlier.gap_max_ms { turn } else { earlier };
            turn = ServiceWindow { started_at, ended_at, claims, ..longest };
        }
        open.insert(turn.shard, turn);
    }

    pub(super) fn pressure(&self) -> PressureLevel {
        PressureLevel::from_usage(self.unstored.lock().len() as u64, UNSTORED_MAX / 2, UNSTORED_MAX)
    }

    /// Closes the open windows and stores them, together with any that failed before.
    pub(super) async fn flush(&self) {
        let windows = {
            let mut unstored = self.unstored.lock();
            unstored.extend(std::mem::take(&mut *self.open.lock()).into_values());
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

    /// Flushes periodically until `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(env::sleep(WINDOW)).await.is_some() {
            self.flush().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_store::testing::{CommitFault, Fixture, START, tenant};

    use super::*;

    fn turn(shard: u16, at: Timestamp, gap_max_ms: u64, destination: &str) -> ServiceWindow {
        let (shard, tenant, destination) = (ShardId(shard), tenant(), destination.parse().unwrap());
        ServiceWindow { shard, started_at: at, ended_at: at, claims: 1, gap_max_ms, tenant, destination }
    }

    // WRK-3, DRR-5
    #[tokio::test]
    async fn unstored_windows_are_kept_and_stop_claims() {
        let fixture = Fixture::new().await;
        let evidence = ServiceEvidence::new(fixture.store.clone());
        (0..1_024).for_each(|shard| evidence.merge(turn(shard, START, 1, "quick")));
        evidence.merge(turn(0, START, 900, "starved"));
        evidence.merge(turn(0, START + WINDOW, 2, "quick"));
        for fault in CommitFault::ALL {
            fixture.store.inject_fault(fault);
            evidence.flush().await;
            assert_eq!(evidence.pressure(), PressureLevel::Exhausted);
        }
        evidence.flush().await;
        assert_eq!(evidence.pressure(), PressureLevel::Normal);
        let windows = fixture.store.shards().service_windows(START, u32::MAX).await.unwrap();
        assert_eq!(windows.len(), 1_024);
        assert_eq!(windows[0], ServiceWindow { ended_at: START + WINDOW, claims: 3, ..turn(0, START, 900, "starved") });
    }
}
