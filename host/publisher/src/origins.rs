//! Limits how much of a Destination Lane the requests to one outside origin may occupy.
//!
//! A Destination Lane allows a limited number of requests in flight. An *origin* is the scheme, host and port of a URL.
//!
//! A pack may call the `hosts` that it declares, which are outside its destination's base URL. Such requests use the
//! destination's lane, but their failures do not open its circuit breaker, because they say nothing about the
//! destination. An origin that hangs could therefore fill the lane with its retries.
//!
//! To prevent that, an origin may start a request only while it has fewer in flight than all origins together leave
//! free. That gives half of the lane to the first one, and a quarter to a second.
//!
//! A pack's `hosts` belong to a destination because every request needs a lane. To make one independent of the API, a
//! pack gives it a destination of its own.

use std::collections::HashMap;
use std::time::Duration;

use forebay_core::model::destination_lane::EndpointName;
use forebay_platform::env;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A request waits for its share for up to this long after the origin's last response. It occupies a place in its lane
/// meanwhile, which is cheaper than a retry as long as the origin answers.
const PATIENCE: Duration = Duration::from_secs(1);

/// The requests in flight outside their base URLs, by lane and origin.
#[derive(Default)]
pub(crate) struct OriginShares {
    lanes: Mutex<HashMap<EndpointName, HashMap<String, Origin>>>,
    released: Notify,
}

struct Origin {
    requests: u32,
    /// The time from which the origin counts as unresponsive, and requests no longer wait for its share.
    silent_at: Instant,
}

/// One request's part of an origin's share. Released on drop.
pub(crate) struct OriginPermit<'a> {
    shares: &'a OriginShares,
    lane: EndpointName,
    origin: String,
}

impl OriginShares {
    /// Returns `None` if `origin` has its share of a lane of `limit` requests, and does not give any back soon.
    pub(super) async fn acquire(&self, lane: EndpointName, limit: u32, origin: String) -> Option<OriginPermit<'_>> {
        let deadline = env::deadline(PATIENCE);
        loop {
            let released = self.released.notified();
            let silent_at = {
                let mut lanes = self.lanes.lock();
                let origins = lanes.entry(lane.clone()).or_default();
                let free = limit.saturating_sub(origins.values().map(|origin| origin.requests).sum());
                let own = origins.entry(origin.clone()).or_insert(Origin { requests: 0, silent_at: deadline });
                // An origin with nothing in flight may always start one request.
                if own.requests < free.max(1) {
                    own.requests += 1;
                    return Some(OriginPermit { shares: self, lane, origin });
                }
                own.silent_at
            };
            let gives_up_at = deadline.min(silent_at);
            if env::has_passed(gives_up_at) {
                return None;
            }
            // A response may postpone `silent_at` meanwhile, so a timeout also leads to another look.
            _ = timeout_at(gives_up_at, released).await;
        }
    }
}

impl OriginPermit<'_> {
    /// Records that the origin has responded.
    pub(super) fn record_response(&self) {
        let mut lanes = self.shares.lanes.lock();
        if let Some(origin) = lanes.get_mut(&self.lane).and_then(|origins| origins.get_mut(&self.origin)) {
            origin.silent_at = env::deadline(PATIENCE);
        }
    }
}

impl Drop for OriginPermit<'_> {
    fn drop(&mut self) {
        let mut lanes = self.shares.lanes.lock();
        let origins = lanes.get_mut(&self.lane).expect("a permit keeps its lane");
        let origin = origins.get_mut(&self.origin).expect("a permit keeps its origin");
        origin.requests -= 1;
        if origin.requests == 0 {
            origins.remove(&self.origin);
        }
        if origins.is_empty() {
            lanes.remove(&self.lane);
        }
        self.shares.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    /// The lane's limit gives its first origin two requests, and a second origin one.
    async fn acquire<'a>(shares: &'a OriginShares, origin: &str) -> Option<OriginPermit<'a>> {
        shares.acquire(EndpointName::parse("acme/api").unwrap(), 4, origin.to_owned()).await
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_permit_wakes_every_waiter() {
        let shares = OriginShares::default();
        let first = acquire(&shares, "a").await.unwrap();
        let _others = [acquire(&shares, "a").await.unwrap(), acquire(&shares, "b").await.unwrap()];
        let other_origin = Sleeper::new(acquire(&shares, "b"));
        let same_origin = Sleeper::new(acquire(&shares, "a"));
        drop(first);
        assert!(same_origin.finish().is_some());
        assert!(other_origin.is_woken());
    }

    #[tokio::test(start_paused = true)]
    async fn response_extends_a_wait_that_has_begun() {
        let shares = OriginShares::default();
        let first = acquire(&shares, "a").await.unwrap();
        let _second = acquire(&shares, "a").await.unwrap();
        env::sleep(PATIENCE * 3 / 4).await;
        let download = async move {
            env::sleep(PATIENCE / 8).await;
            first.record_response();
            env::sleep(PATIENCE / 2).await;
            drop(first);
        };
        let (third, ()) = tokio::join!(acquire(&shares, "a"), download);
        assert!(third.is_some());
        assert!(acquire(&shares, "a").await.is_none(), "the origin has fallen silent");
    }
}
