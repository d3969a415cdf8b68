//! Reports, in metrics and health findings, when attempts wait for the host's own resources.
//!
//! Such an attempt is admitted, and has left its lane. It counts as in flight, so the lane's status would only show
//! that it is full. The object store reports its own waits and failures.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use forebay_core::health::Finding;
use forebay_core::model::names::DestinationName;
use forebay_platform::env;
use futures_util::future::poll_immediate;
use metrics::counter;
use parking_lot::Mutex;
use strum::IntoStaticStr;
use tokio::time::{Instant, timeout_at};

use super::metrics::{POSTPONED, WAITS};

/// A wait of this length is reported as a health finding.
const LASTING: Duration = Duration::from_secs(10);
/// A request that is postponed after this many attempts is reported too, because its delays add up to over [`LASTING`].
const LASTING_ATTEMPTS: u32 = 4;
/// How long a finding is shown. This exceeds the longest delay of a postponed request, so that it does not flicker.
const SHOWN_FOR: Duration = Duration::from_secs(70);

/// What an admitted attempt waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum WaitReason {
    /// Its turn at a server outside the destination's base URL. Each such server may have only a share of the lane's
    /// requests in flight, so that one that hangs cannot block the others.
    Origin,
    /// Memory to decode or buffer a response.
    Memory,
}

impl WaitReason {
    fn as_str(self) -> &'static str {
        self.into()
    }

    fn finding(self, destination: &DestinationName) -> Finding {
        let (awaited, remedy) = match self {
            Self::Origin => ("a slow host outside its URL", "check the pack's `hosts`, or raise `in_flight_messages`"),
            Self::Memory => ("memory for their responses", "raise `memory.buffers_mib`"),
        };
        let detail = format!("requests to `{destination}` have had to wait for {awaited} ({})", self.as_str());
        Finding::warning("waiting requests", detail).with_remedy(remedy)
    }
}

/// The latest lasting wait for each reason, and the time until which it is reported.
#[derive(Default)]
pub struct Waits(Mutex<BTreeMap<WaitReason, (DestinationName, Instant)>>);

impl Waits {
    /// Awaits `resource`, and reports that unless it is ready at once.
    pub(super) async fn observe<T>(
        &self,
        reason: WaitReason,
        destination: &DestinationName,
        resource: impl Future<Output = T>,
    ) -> T {
        let mut resource = pin!(resource);
        if let Some(output) = poll_immediate(&mut resource).await {
            return output;
        }
        counter!(WAITS, "reason" => reason.as_str()).increment(1);
        loop {
            match timeout_at(env::deadline(LASTING), &mut resource).await {
                Ok(output) => return output,
                Err(_elapsed) => self.record_lasting(reason, destination),
            }
        }
    }

    /// Records that a request has stopped waiting, and returns to its lane.
    pub(super) fn record_postponed(&self, reason: WaitReason, destination: &DestinationName, failed_attempts: u32) {
        counter!(POSTPONED, "reason" => reason.as_str()).increment(1);
        if failed_attempts >= LASTING_ATTEMPTS {
            self.record_lasting(reason, destination);
        }
    }

    fn record_lasting(&self, reason: WaitReason, destination: &DestinationName) {
        self.0.lock().insert(reason, (destination.clone(), env::deadline(SHOWN_FOR)));
    }

    /// Describes the recent waits that have lasted.
    pub fn findings(&self) -> Vec<Finding> {
        let mut waits = self.0.lock();
        waits.retain(|_, (_, until)| !env::has_passed(*until));
        waits.iter().map(|(reason, (destination, _))| reason.finding(destination)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_wait_is_a_finding() {
        let waits = Waits::default();
        let name: DestinationName = "crm".parse().unwrap();
        waits.observe(WaitReason::Memory, &name, env::sleep(LASTING / 2)).await;
        waits.record_postponed(WaitReason::Origin, &name, 0);
        assert!(waits.findings().is_empty());
        waits.observe(WaitReason::Memory, &name, env::sleep(2 * LASTING)).await;
        waits.record_postponed(WaitReason::Origin, &name, LASTING_ATTEMPTS);
        assert_eq!(waits.findings(), [WaitReason::Origin.finding(&name), WaitReason::Memory.finding(&name)]);
        tokio::time::advance(SHOWN_FOR).await;
        assert!(waits.findings().is_empty());
    }
}
