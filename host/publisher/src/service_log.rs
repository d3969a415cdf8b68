//! Measures how long Destination Lanes wait to be served, and how long destinations take to respond.
//!
//! The shard measures the part of a service gap up to the claim, and the publisher adds the rest here. The timeline
//! reads the totals for each endpoint, to check that lanes are served within their bounds.
//!
//! ```text
//!   in the round robin ──▶ claim ──▶ Publish Admission      request ──▶ response
//!   └──────────────── service gap ───────────────────┘      └───── latency ─────┘
//! ```
//!
//! Both count while they are still open, because a commit or a request that hangs would otherwise not show at all. The
//! log has one entry for each outstanding claim, and one for each endpoint that was served since it was last read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::{InFlightLimits, message_cost};
use forebay_core::model::message::MessageKind;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_platform::env::Clock;
use forebay_store::ShardId;
use parking_lot::Mutex;

use super::message::{ClaimedMessage, ServiceGap};

/// Age from which a request that has no response yet counts towards the latency. Younger ones would lower the mean.
const OPEN_REQUEST_AGE_MIN: Duration = Duration::from_secs(1);

/// The lanes of one tenant and destination on one shard.
pub type ServedEndpoint = (ShardId, TenantName, DestinationName);

/// The measurements of all endpoints of a host.
pub struct ServiceLog {
    clock: Arc<dyn Clock>,
    limits: InFlightLimits,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_number: u64,
    open: BTreeMap<u64, Measurement>,
    ended: BTreeMap<ServedEndpoint, Service>,
}

struct Measurement {
    endpoint: ServedEndpoint,
    /// Monotonic time.
    began_at: Duration,
    awaited: Awaited,
}

#[derive(Clone, Copy)]
enum Awaited {
    /// The Publish Admission of a claim, whose lane had already waited for `gap`.
    Admission { gap: ServiceGap, bytes: u32 },
    /// The end of a request.
    Response(MessageKind),
}

/// The service that one endpoint has received since the log was last read.
#[derive(Debug, Clone, Copy, Default)]
pub struct Service {
    /// The longest gap, or `None` if it has had no claim. The gap may still be open. It excludes the time for which the
    /// lane waited because of its own destination, since the host promises no bound on that.
    pub gap_max: Option<Duration>,
    /// Number of Publish Admissions.
    pub admissions: u64,
    /// The monotonic times of the first and the last of them.
    pub admitted_between: Option<(Duration, Duration)>,
    /// The total cost of the admitted messages in the round robin, which is their size with a small minimum.
    pub cost: u64,
    /// The cost of the largest.
    pub cost_max: u64,
    /// Number of requests that have ended, or have been open for long.
    pub requests: u32,
    /// Their total duration.
    pub request_time: Duration,
    /// Number of the ended requests that were steps of flows, as opposed to ordinary messages.
    pub steps: u64,
}

/// An open measurement, which ends when this is dropped.
pub(super) struct Stopwatch {
    log: Arc<ServiceLog>,
    number: u64,
}

impl ServiceLog {
    /// Creates an empty log for a host whose tenants share `limits`.
    pub fn new(clock: Arc<dyn Clock>, limits: InFlightLimits) -> Self {
        Self { clock, limits, state: Mutex::default() }
    }

    /// Returns the limits that the tenants share.
    pub fn limits(&self) -> InFlightLimits {
        self.limits
    }

    /// Continues the gap of a claim's lane until the claim is admitted or dropped.
    pub(super) fn await_admission(self: &Arc<Self>, shard: ShardId, message: &ClaimedMessage) -> Stopwatch {
        self.begin(shard, message, Awaited::Admission { gap: message.service_gap, bytes: message.bytes })
    }

    /// Times a request.
    pub(super) fn await_response(
        self: &Arc<Self>,
        shard: ShardId,
        message: &ClaimedMessage,
        kind: MessageKind,
    ) -> Stopwatch {
        self.begin(shard, message, Awaited::Response(kind))
    }

    fn begin(self: &Arc<Self>, shard: ShardId, message: &ClaimedMessage, awaited: Awaited) -> Stopwatch {
        let endpoint = (shard, message.tenant.clone(), message.destination.clone());
        let began_at = self.clock.monotonic();
        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.open.insert(number, Measurement { endpoint, began_at, awaited });
        Stopwatch { log: Arc::clone(self), number }
    }

    /// Returns what has ended since the previous call, together with what is still open.
    pub fn take(&self) -> BTreeMap<ServedEndpoint, Service> {
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        let mut services = std::mem::take(&mut state.ended);
        for open in state.open.values() {
            if matches!(open.awaited, Awaited::Admission { .. }) || open.age(now) >= OPEN_REQUEST_AGE_MIN {
                services.entry(open.endpoint.clone()).or_default().add_time(open.awaited, open.age(now));
            }
        }
        services
    }

    /// Returns the longest gap of a lane of `shard` whose claim is waiting for its Publish Admission.
    pub fn open_gap(&self, shard: ShardId) -> Duration {
        let now = self.clock.monotonic();
        let mut longest = Duration::ZERO;
        for open in self.state.lock().open.values() {
            if let Awaited::Admission { gap, .. } = open.awaited
                && open.endpoint.0 == shard
            {
                longest = longest.max(gap.total + open.age(now));
            }
        }
        longest
    }

    /// Returns the endpoints of `shard` with a request that has been waiting for its response for longer than `age`.
    pub fn slow_endpoints(&self, shard: ShardId, age: Duration) -> BTreeSet<ServedEndpoint> {
        let now = self.clock.monotonic();
        let mut endpoints = BTreeSet::new();
        for open in self.state.lock().open.values() {
            let is_slow = matches!(open.awaited, Awaited::Response(_)) && open.age(now) > age;
            if is_slow && open.endpoint.0 == shard && !endpoints.contains(&open.endpoint) {
                endpoints.insert(open.endpoint.clone());
            }
        }
        endpoints
    }
}

impl Measurement {
    fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.began_at)
    }
}

impl Service {
    fn add_time(&mut self, awaited: Awaited, elapsed: Duration) {
        match awaited {
            Awaited::Admission { gap, .. } => self.gap_max = self.gap_max.max(Some(gap.while_healthy + elapsed)),
            Awaited::Response(_) => {
                self.requests += 1;
                self.request_time += elapsed;
            }
        }
    }
}

impl Stopwatch {
    /// Ends the measurement because what it awaits has happened, and counts that.
    pub(super) fn complete(&self) {
        let now = self.log.clock.monotonic();
        let mut state = self.log.state.lock();
        let Some(Measurement { endpoint, began_at, awaited }) = state.open.remove(&self.number) else { return };
        let service = state.ended.entry(endpoint).or_default();
        service.add_time(awaited, now.saturating_sub(began_at));
        match awaited {
            Awaited::Admission { bytes, .. } => {
                service.admissions += 1;
                service.admitted_between = Some((service.admitted_between.map_or(now, |(first, _)| first), now));
                service.cost += message_cost(bytes);
                service.cost_max = service.cost_max.max(message_cost(bytes));
            }
            Awaited::Response(kind) => service.steps += u64::from(kind == MessageKind::Request),
        }
    }

    /// Ends the measurement, although what it awaits has not happened.
    pub(super) fn stop(&self) {
        let now = self.log.clock.monotonic();
        let mut state = self.log.state.lock();
        // A claim that was not admitted does not count as an admission, but its lane's wait still counts.
        if let Some(Measurement { endpoint, began_at, awaited }) = state.open.remove(&self.number) {
            state.ended.entry(endpoint).or_default().add_time(awaited, now.saturating_sub(began_at));
        }
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        self.stop();
    }
}
