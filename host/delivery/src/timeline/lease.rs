//! Acquires and renews shard leases.
//!
//! Invariant: the local deadline of a lease is earlier than its expiry in the store. It is measured on the monotonic
//! clock from before the request was sent. An owner that fails to renew therefore stops before the next owner can
//! start.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use forebay_store::{ShardId, ShardLease, StoreError};
use tokio::sync::watch;

use super::context::ShardContext;
use super::status::ShardStatus;

/// Fraction of the lease duration after which the lease is renewed. The rest is how long a renewal may be delayed.
const RENEW_FRACTION: f64 = 1.0 / 6.0;
/// Fraction of the lease duration for which the lease is treated as valid locally.
const VALID_FRACTION: f64 = 0.75;
/// Delay between acquire or renew attempts, as a fraction of the lease duration.
const RETRY_FRACTION: f64 = 1.0 / 20.0;

/// Ownership state of a shard.
#[derive(Debug, Clone, Copy)]
pub(super) enum LeaseState {
    /// This host owns the shard.
    Held(HeldLease),
    /// Another host may own the shard.
    Lost,
}

/// A lease held by this host.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldLease {
    pub lease: ShardLease,
    /// Monotonic time after which the lease must not be used.
    pub deadline: Duration,
}

/// Acquires and renews the leases of one shard.
pub(super) struct LeaseManager {
    pub ctx: Arc<ShardContext>,
    /// Notified when the clock may have advanced.
    pub wake: watch::Receiver<u64>,
}

impl LeaseManager {
    /// Waits until the shard is assigned to this host and its lease is acquired. Returns `None` on shutdown.
    ///
    /// While waiting, records in `status` whether another host owns the shard.
    pub(super) async fn acquire(mut self, shard: ShardId, status: &ShardStatus) -> Option<HeldLease> {
        let ctx = &*self.ctx;
        let mut placement = ctx.placement.clone();
        let mut is_failing = false;
        loop {
            if !ctx.placement.is_local(shard) {
                status.set_remote(ctx.placement.is_known());
                tokio::select! {
                    () = placement.changed() => continue,
                    () = ctx.stop.cancelled() => return None,
                }
            }
            let requested_at = ctx.env.clock.monotonic();
            match ctx.store.acquire_shard(shard, ctx.host_id, ctx.options.lease, ctx.env.now()).await {
                Ok(Some(lease)) => {
                    status.set_remote(false);
                    return Some(self.with_deadline(lease, requested_at));
                }
                Ok(None) => {
                    status.set_remote(true);
                    is_failing = false;
                }
                Err(error) => {
                    status.set_remote(false);
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(shard = shard.0, %error, "failed to acquire shard lease; retrying");
                    }
                }
            }
            tokio::select! {
                () = env::sleep(self.fraction(RETRY_FRACTION)) => {}
                Ok(()) = self.wake.changed() => {}
                () = placement.changed() => {}
                () = ctx.stop.cancelled() => return None,
            }
        }
    }

    /// Renews the lease until it is lost or all receivers are dropped.
    pub(super) async fn renew_loop(mut self, lease_state: watch::Sender<LeaseState>) {
        let mut is_failing = false;
        loop {
            let LeaseState::Held(HeldLease { lease, deadline }) = *lease_state.borrow() else { return };
            let now = self.ctx.env.clock.monotonic();
            let renew_at = deadline.saturating_sub(self.fraction(VALID_FRACTION - RENEW_FRACTION));
            // Round down to a common grid, so that the renewals of all shards share transactions.
            let period = self.fraction(RENEW_FRACTION).as_millis().max(1);
            let renew_at = Duration::from_millis((renew_at.as_millis() / period * period) as u64);
            let delay = renew_at.saturating_sub(now).max(self.fraction(RETRY_FRACTION));
            tokio::select! {
                () = env::sleep(delay) => {}
                Ok(()) = self.wake.changed() => {}
                () = lease_state.closed() => return,
            }
            let requested_at = self.ctx.env.clock.monotonic();
            if requested_at < renew_at {
                continue;
            }
            let result = self.renew(lease, requested_at).await;
            let was_failing = std::mem::replace(&mut is_failing, result.is_err());
            match result {
                Ok(renewed) => lease_state.send_modify(|lease_state| *lease_state = renewed),
                Err(_) if was_failing => {}
                Err(error) => tracing::warn!(shard = lease.shard.0, %error, "failed to renew shard lease; retrying"),
            }
        }
    }

    async fn renew(&self, lease: ShardLease, requested_at: Duration) -> Result<LeaseState, StoreError> {
        let ShardContext { store, env, options, .. } = &*self.ctx;
        let renewed = store.renew_shard(lease, options.lease, env.now()).await?;
        Ok(renewed.map_or(LeaseState::Lost, |lease| LeaseState::Held(self.with_deadline(lease, requested_at))))
    }

    fn with_deadline(&self, lease: ShardLease, requested_at: Duration) -> HeldLease {
        HeldLease { lease, deadline: requested_at + self.fraction(VALID_FRACTION) }
    }

    /// Returns the given fraction of the lease duration.
    fn fraction(&self, fraction: f64) -> Duration {
        self.ctx.options.lease.mul_f64(fraction)
    }
}

/// Returns a function that yields the current monotonic deadline of `lease`, or zero once the lease is lost.
///
/// The function holds a weak reference, so attempts do not keep the lease alive. When the session ends, renewal stops
/// and attempts that have not been sent yet are abandoned.
pub(super) fn deadline_fn(
    lease_state: &Arc<watch::Receiver<LeaseState>>,
    lease: ShardLease,
) -> impl Fn() -> Duration + Send + Sync + use<> {
    let lease_state = Arc::downgrade(lease_state);
    move || {
        let Some(lease_state) = lease_state.upgrade() else { return Duration::ZERO };
        match *lease_state.borrow() {
            LeaseState::Held(held) if held.lease.epoch == lease.epoch => held.deadline,
            LeaseState::Held(_) | LeaseState::Lost => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // TL-7
    #[test]
    fn attempt_deadline_does_not_keep_lease_alive() {
        let lease = ShardLease { shard: ShardId(0), epoch: 3, until: forebay_core::model::time::Timestamp::MAX };
        let deadline = Duration::from_secs(7);
        let (state_tx, lease_state) = watch::channel(LeaseState::Held(HeldLease { lease, deadline }));
        let lease_state = Arc::new(lease_state);
        let current_epoch = deadline_fn(&lease_state, lease);
        let stale_epoch = deadline_fn(&lease_state, ShardLease { epoch: 2, ..lease });
        assert_eq!((current_epoch(), stale_epoch()), (deadline, Duration::ZERO));
        state_tx.send_replace(LeaseState::Held(HeldLease { lease, deadline: 2 * deadline }));
        assert_eq!(current_epoch(), 2 * deadline);
        drop(lease_state);
        assert!(state_tx.is_closed(), "renewal should stop");
        assert_eq!(current_epoch(), Duration::ZERO);
    }
}
