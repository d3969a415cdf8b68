//! Keeps what the other hosts' heartbeats say about their circuits.
//!
//! A tenant's requests to one destination can be spread over the shards of several hosts, and each shard has its own
//! circuit. A shard that learns of another host's open circuit does not open its own, because the fault may be that
//! host's alone. It ramps up from one request instead (`Endpoint::heed_peer`).

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::destination_lane::EndpointName;
use forebay_store::Membership;
use parking_lot::Mutex;

/// The latest [`Peers`].
#[derive(Default)]
pub(crate) struct PeerReports(Mutex<Arc<Peers>>);

/// The other hosts, as of one heartbeat.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// The number of this heartbeat.
    round: u64,
    /// The heartbeat since which each circuit has been open on some other host.
    open_circuits: BTreeMap<EndpointName, u64>,
}

impl Peers {
    /// Identifies the outage that another host reports for an endpoint, if any does.
    pub(crate) fn outage(&self, endpoint: &EndpointName) -> Option<u64> {
        self.open_circuits.get(endpoint).copied()
    }
}

impl PeerReports {
    pub(crate) fn latest(&self) -> Arc<Peers> {
        Arc::clone(&self.0.lock())
    }

    pub(crate) fn update(&self, membership: &Membership) {
        let previous = self.latest();
        let mut peers = Peers { round: previous.round + 1, open_circuits: BTreeMap::new() };
        for endpoint in &membership.open_circuits {
            let since = previous.outage(endpoint).unwrap_or(peers.round);
            peers.open_circuits.insert(endpoint.clone(), since);
        }
        *self.0.lock() = Arc::new(peers);
    }
}
