//! Keeps the requests of a development host from the servers that a pack lists in `hosts`.
//!
//! Pointing a destination at a mock moves only its base URL. A flow's absolute URLs would still reach the network.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forebay_core::http::Hop;
use forebay_core::model::names::DestinationName;

/// A local receiver that gets the requests which flows send outside a destination's base URL.
#[derive(Debug, Clone)]
pub struct StandIn {
    /// Where it listens. The path of a request begins with the host that it was meant for.
    pub address: SocketAddr,
    /// The names of the destinations whose requests are sent as they are.
    pub exempt: BTreeSet<String>,
}

impl StandIn {
    /// Points `hop` at the receiver, if a flow has chosen its URL. Only a real server redirects, so that is followed.
    pub(crate) fn divert(&self, destination: &DestinationName, hop: &mut Hop) {
        if !hop.is_outside || hop.redirects > 0 || self.exempt.contains(destination.as_str()) {
            return;
        }
        let host = hop.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let target = hop.url.path_and_query().map_or("", |target| target.as_str());
        // A URL that has become too long is replaced by one that cannot be sent.
        hop.url = format!("http://{}/{host}{target}", self.address).parse().unwrap_or_default();
    }
}
