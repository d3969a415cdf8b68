//! Acquires shard leases, and has the host's heartbeat renew them.
//!
//! All hosts compute the same *assignment* of shards (`placement`), and each asks only for the leases of its own. The
//! shard's thread calls [`acquire`], and then runs [`keep`] for as long as it serves the shard. `keep` writes nothing
//! itself. It repeatedly *offers* the lease to the host's heartbeat, which renews all offered leases in one
//! transaction.

use std::sync::Arc;

use forebay_platform::env;
use forebay_store::{ShardId, ShardLease};
use tokio::sync::watch;

use super::context::ShardContext;
use super::renewals::{HeldLease, LeaseState};
use super::status::ShardStatus;

/// A lease is renewed only if its shard's thread has run within this fraction of the lease duration. A shard that hangs
/// thereby loses it.
const OFFER_FRACTION: f64 = 1.0 / 2.0;
/// Delay between attempts to acquire a lease, as a fraction of the lease duration. Each handover can take that much longer.
const RETRY_FRACTION: f64 = 1.0 / 40.0;

/// Waits until the shard is assigned to this host and its lease is acquired. Returns `None` on shutdown.
///
/// While waiting, records in `status` whether another host owns the shard. `wake` is notified when the clock may have
/// advanced. The status matters for health checks, to which a shard that is neither served here nor known to be
/// elsewhere looks stalled.
pub(super) async fn acquire(
    ctx: &ShardContext,
    mut wake: watch::Receiver<u64>,
    shard: ShardId,
    status: &ShardStatus,
) -> Option<ShardLease> {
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
        match ctx.store.shards().acquire(shard, ctx.host_id, ctx.options.lease, ctx.env.now()).await {
            Ok(Some(lease)) => {
                status.set_remote(false);
                return Some(lease);
            }
            Ok(None) => {
                // The previous owner has not released the lease yet, or has died and left it to expire.
                status.set_remote(true);
                is_failing = false;
            }
            Err(error) => {
                status.set_remote(false);
                if !is_failing {
                    is_failing = true;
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
        // A lease that was not on offer may have missed a heartbeat, and could run out before the next regular one.
        if is_new && deadline < ctx.env.clock.monotonic() + lapse {
            ctx.renewals.heartbeat_now.notify_one();
        }
        tokio::select! {
            // The offer is repeated well before it lapses, so that a short delay of this thread does not cost a
            // renewal.
            () = env::sleep(lapse / 3) => {}
            () = lease_state.closed() => return,
        }
    }
}
