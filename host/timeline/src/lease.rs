//! Acquires shard leases, and has the host's heartbeat renew them.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use forebay_store::{ShardId, ShardLease};
use tokio::sync::watch;

use super::context::ShardContext;
use super::renewals::{HeldLease, LeaseState};
use super::status::ShardStatus;

/// A lease is renewed only if its shard's thread has run within this fraction of the lease duration. A shard that hangs
/// thereby loses it.
const OFFER_FRACTION: f64 = 1.0 / 2.0;
/// Delay between attempts to acquire a lease, as a fraction of the lease duration.
const RETRY_FRACTION: f64 = 1.0 / 20.0;

/// Waits until the shard is assigned to this host and its lease is acquired. Returns `None` on shutdown.
///
/// While waiting, records in `status` whether another host owns the shard. `wake` is notified when the clock may have
/// advanced.
pub(super) async fn acquire(
    ctx: &ShardContext,
    mut wake: watch::Receiver<u64>,
    shard: ShardId,
    status: &ShardStatus,
) -> Option<HeldLease> {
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
        match ctx.store.shards().acquire(shard, ctx.host_id, ctx.options.lease, ctx.env.now()).await {
            Ok(Some(lease)) => {
                status.set_remote(false);
                return Some(HeldLease::new(lease, ctx.options.lease, requested_at));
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
            () = env::sleep(ctx.options.lease.mul_f64(RETRY_FRACTION)) => {}
            Ok(()) = wake.changed() => {}
            () = placement.changed() => {}
            () = ctx.stop.cancelled() => return None,
        }
    }
}

/// Has the lease renewed until it is lost or all receivers are dropped.
pub(super) async fn keep(ctx: Arc<ShardContext>, lease_state: watch::Sender<LeaseState>) {
    let lapse = ctx.options.lease.mul_f64(OFFER_FRACTION);
    loop {
        let LeaseState::Held(HeldLease { lease, deadline }) = *lease_state.borrow() else { return };
        let is_new = ctx.renewals.offer(lease.shard, &lease_state, lapse);
        if is_new && deadline < ctx.env.clock.monotonic() + lapse {
            ctx.renewals.heartbeat_now.notify_one();
        }
        tokio::select! {
            () = env::sleep(lapse / 3) => {}
            () = lease_state.closed() => return,
        }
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
