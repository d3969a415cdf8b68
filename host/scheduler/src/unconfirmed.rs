//! Recovery of claims whose commit is unconfirmed.
//!
//! A claim that timed out or lost its response may still have committed. Its rows would then be leased to a token that
//! no executor uses, and would stall until the lease expires. The scheduler looks them up by that token and releases
//! them without consuming an attempt.

use std::collections::VecDeque;
use std::time::Duration;

use forebay_platform::env::Env;
use forebay_store::{ClaimRequest, Disposition, Finish, FinishAuthority, Store};

/// Maximum number of tracked claims. On overflow the oldest is dropped and left to lease expiry.
const UNCONFIRMED_CLAIMS_MAX: usize = 8;

/// Claims with an unknown commit status, oldest first.
#[derive(Default)]
pub(super) struct UnconfirmedClaims(VecDeque<UnconfirmedClaim>);

struct UnconfirmedClaim {
    request: ClaimRequest,
    /// Lease expiry on the monotonic clock. Any host can reclaim the rows after that.
    expires_at: Duration,
}

impl UnconfirmedClaims {
    pub(super) fn push(&mut self, request: ClaimRequest, sent_at: Duration) {
        if self.0.len() == UNCONFIRMED_CLAIMS_MAX {
            self.0.pop_front();
        }
        let expires_at = sent_at + request.lease_duration;
        self.0.push_back(UnconfirmedClaim { request, expires_at });
    }

    /// Releases the rows leased by unconfirmed claims.
    ///
    /// A claim with no rows may still commit later, so it is checked again on the next tick. So is one whose lookup
    /// fails.
    pub(super) async fn release(&mut self, store: &Store, env: &Env) {
        let now = env.clock.monotonic();
        self.0.retain(|claim| now < claim.expires_at);
        for _ in 0..self.0.len() {
            let Some(claim) = self.0.pop_front() else { return };
            let rows = store.leases().find_claimed(&claim.request).await.unwrap_or_default();
            for &(work_item_id, epoch) in &rows {
                // The token and the row's epoch, which counts its claims, make this apply only if nobody has claimed
                // the row since. The row has not executed, so there is nothing else to commit with it.
                let finish = Finish {
                    work_item_id,
                    authority: FinishAuthority::Lease(claim.request.lease),
                    epoch,
                    disposition: Disposition::Release,
                    followers: Vec::new(),
                    admissions: Vec::new(),
                    delay_max: Duration::ZERO,
                    successor: None,
                    now: env.now(),
                };
                // Best effort: if this fails, the row is reclaimed when its lease expires.
                let _ = store.leases().finish(finish).await;
            }
            if rows.is_empty() {
                self.0.push_back(claim);
            }
        }
    }
}
