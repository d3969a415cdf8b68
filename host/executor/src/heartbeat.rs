//! Renews the leases of in-flight rows and cancels executions whose lease is lost.
//!
//! A host claims a run's queue row under a lease. Once that has expired, another host may claim the row and execute it.
//!
//! One renewer covers all executions of a pack with a single request, so the number of renewals does not grow with
//! them. A failed renewal is retried early. A lease that is not confirmed before it expires is lost.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_store::{Renewal, Store};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::leases::LeaseTable;
use super::metrics::ExecutorMetrics;

/// Renewals per lease duration. The rest of the lease is how long a renewal may be delayed.
const RENEWALS_PER_LEASE: u32 = 6;
/// Retries per renewal interval after a failure.
const RETRIES_PER_RENEWAL: u32 = 4;

/// Renews the leases of one pack's rows.
pub struct WorkLeaseRenewer {
    pub(super) leases: LeaseTable,
    pub(super) store: Store,
    pub(super) env: Env,
    pub(super) metrics: ExecutorMetrics,
    pub(super) lease_duration: Duration,
}

/// Result of one renewal round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkRenewalResult {
    /// There were no leases to renew.
    Idle,
    /// The store processed the renewal.
    Completed {
        /// Number of leases extended.
        renewed: usize,
        /// Number of leases that this host no longer owns.
        lost: usize,
    },
    /// The renewal failed or timed out.
    Failed,
}

impl WorkLeaseRenewer {
    /// Renews until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let interval = self.lease_duration / RENEWALS_PER_LEASE;
        let mut delay = interval;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = env::sleep(self.until_next_expiry(delay)) => {}
            }
            // Most executions end before their lease is one interval old, and never need a renewal. So nothing is sent
            // until `renew_at`, when the oldest lease reaches that age.
            let renew_at =
                self.leases.next_expiry().map(|expiry| (expiry + interval).saturating_sub(self.lease_duration));
            delay = renew_at.unwrap_or_default().saturating_sub(self.env.clock.monotonic()).min(interval);
            if !delay.is_zero() {
                continue;
            }
            delay = match self.tick(self.env.now()).await {
                WorkRenewalResult::Idle | WorkRenewalResult::Completed { .. } => interval,
                WorkRenewalResult::Failed => interval / RETRIES_PER_RENEWAL,
            };
        }
    }

    /// Renews all active leases and cancels the executions whose lease is lost.
    pub async fn tick(&self, now: Timestamp) -> WorkRenewalResult {
        self.cancel_expired();
        let rows = self.leases.keys();
        if rows.is_empty() {
            return WorkRenewalResult::Idle;
        }
        // The new expiry counts from before the request, so that this host never trusts a lease for longer than the
        // store does.
        let sent_at = self.env.clock.monotonic();
        let renewal = Renewal { rows: rows.clone(), lease_duration: self.lease_duration, now };
        let Some(confirmed) = self.renew(renewal).await else { return WorkRenewalResult::Failed };
        let lost = self.leases.apply_renewal(&rows, &confirmed, sent_at + self.lease_duration);
        self.metrics.leases_reclaimed.increment(lost as u64);
        WorkRenewalResult::Completed { renewed: confirmed.len(), lost }
    }

    /// Sends a renewal and returns the confirmed rows, or `None` on error or timeout.
    ///
    /// Leases that expire while the request is pending are cancelled immediately.
    async fn renew(&self, renewal: Renewal) -> Option<BTreeSet<WorkItemId>> {
        let rows = renewal.rows.len();
        let time_limit = self.lease_duration / 2;
        let mut response = pin!(timeout(time_limit, self.store.leases().renew(renewal)));
        let response = loop {
            tokio::select! {
                response = &mut response => break response,
                () = env::sleep(self.until_next_expiry(time_limit)) => self.cancel_expired(),
            }
        };
        self.cancel_expired();
        match response {
            Ok(Ok(confirmed)) => return Some(confirmed.into_iter().collect()),
            Ok(Err(error)) => tracing::warn!(%error, rows, "failed to renew leases"),
            Err(_) => tracing::warn!(rows, "lease renewal timed out"),
        }
        None
    }

    fn cancel_expired(&self) {
        let expired = self.leases.expire(self.env.clock.monotonic());
        self.metrics.leases_expired.increment(expired as u64);
    }

    /// Returns the time until the next lease expiry, capped at `delay`.
    fn until_next_expiry(&self, delay: Duration) -> Duration {
        let now = self.env.clock.monotonic();
        self.leases.next_expiry().map_or(delay, |expiry| delay.min(expiry.saturating_sub(now)))
    }
}
