//! The load balancer that tells the test's clients which hosts they may send to. It forwards no traffic itself.
//!
//! It probes each host's `/readyz`, and offers those that are ready. While none is ready, it offers all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_platform::env;
use parking_lot::Mutex;

use crate::driver::Listeners;
use crate::within;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The registered hosts, and whether each has passed its latest probe.
pub(crate) struct Balancer(Mutex<BTreeMap<usize, bool>>);

impl Balancer {
    pub(crate) fn new(hosts: usize) -> Self {
        Self(Mutex::new((0..hosts).map(|host| (host, true)).collect()))
    }

    /// Returns the hosts that may get a request.
    pub(crate) fn targets(&self) -> Vec<usize> {
        let hosts = self.0.lock();
        let is_any_ready = hosts.values().any(|is_ready| *is_ready);
        hosts.iter().filter(|(_, is_ready)| **is_ready || !is_any_ready).map(|(host, _)| *host).collect()
    }

    pub(crate) fn register(&self, host: usize) {
        self.0.lock().insert(host, false);
    }

    pub(crate) fn deregister(&self, host: usize) {
        self.0.lock().remove(&host);
    }

    pub(crate) fn is_ready(&self, host: usize) -> bool {
        self.0.lock().get(&host) == Some(&true)
    }

    /// Keeps probing the hosts. Without this, clients also try those that are down.
    pub(crate) async fn probe(&self, hosts: &[Listeners]) {
        loop {
            for (index, host) in hosts.iter().enumerate() {
                let response = within(PROBE_TIMEOUT, host.get("/readyz")).await.flatten();
                let has_passed = response.is_ok_and(|response| response.status == 200);
                self.0.lock().entry(index).and_modify(|is_ready| *is_ready = has_passed);
            }
            env::sleep(PROBE_INTERVAL).await;
        }
    }
}
