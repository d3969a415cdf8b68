//! Admits an application's relayed call to its Destination Lane, or says why the lane cannot send it now.
//!
//! A lane only grants or refuses a permit. The lasting reasons for a refusal, a gate or a backoff, are in the host's
//! snapshot of the gates, which is therefore checked first. It also covers a host that owns no shard.

use std::time::Duration;

use forebay_core::model::destination_lane::{Gate, LaneName, Ordering};
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_publisher::relay::{Relay, RelayError, RelayPermit, RelayRequest};

use super::Timeline;

/// Time for which a call asks again, because a lane also refuses while it is being reconfigured or reconciled.
const WAIT_MAX: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

impl Timeline {
    /// Returns the permits for a call. `now` is the present time.
    ///
    /// # Errors
    ///
    /// [`RelayError::Paused`] for a gate, and [`RelayError::RateLimited`] if the lane backs off or has no room.
    pub async fn admit_relayed(
        &self,
        call: &Relay,
        request: &RelayRequest,
        now: impl Fn() -> Timestamp,
    ) -> Result<RelayPermit, RelayError> {
        let lanes = self.step_lanes();
        let lane = LaneName::new(call.endpoint().clone(), Ordering::None.domain(None));
        let give_up_at = env::deadline(WAIT_MAX);
        let mut refusal = RelayError::NotServing;
        while !env::has_passed(give_up_at) {
            if self.check_gates(&lane, now())? {
                if let Some(permit) = lanes.acquire_relayed(call, request).await {
                    return Ok(permit);
                }
                let reason =
                    "the tenant has as many requests in flight as the destination allows, or they keep failing";
                refusal = RelayError::RateLimited { reason, retry_in: Duration::ZERO };
            }
            env::sleep(RETRY_INTERVAL).await;
        }
        Err(refusal)
    }

    /// Fails if a gate or a backoff stops `lane`. Returns `false` if the gates have not been loaded yet.
    fn check_gates(&self, lane: &LaneName, now: Timestamp) -> Result<bool, RelayError> {
        let Some(gates) = self.gates.borrow().clone() else { return Ok(false) };
        if gates.for_lane(lane) != Gate::Open {
            return Err(RelayError::Paused(format!("the tenant's lane to `{}` is paused or closed", lane.destination)));
        }
        match gates.backoff(lane).filter(|backoff| backoff.applies_at(now)) {
            Some(backoff) => Err(RelayError::paused_by_api(backoff.ends_at.since(now))),
            None => Ok(true),
        }
    }
}
