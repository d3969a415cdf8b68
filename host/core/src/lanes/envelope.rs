//! The *envelope*: a load, and how long a ready, healthy Destination Lane may wait under it.
//!
//! A lane's *service gap* is the time for which it waits to start its next attempt. The timeline measures the host's
//! load, and compares it with the envelope to tell whether the bounds applied.
//!
//! A permit allows one attempt in flight. Whatever other tenants hold, a tenant keeps the permits that the [share
//! rule](crate::share) guarantees, and its lanes take turns with those. The bound on the service gap follows from that.
//! The limits on the host's load keep the host's own part of each attempt within [`OVERHEAD_MS`].

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The time for which an attempt may hold its permit beyond its destination's latency, in milliseconds. It covers the
/// commits of the Publish Admission and of the outcome, and the scheduling between them.
const OVERHEAD_MS: u64 = 350;

/// What one host had to deliver during a period, and with what. The last three figures are those of one tenant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostLoad {
    /// The most lanes that had messages due or in flight at one time.
    pub lanes: u32,
    /// The most tenants that had such lanes at one time.
    pub tenants: u32,
    /// The average number of messages and steps that were admitted per second.
    pub messages_per_second: u32,
    /// How many of those were steps of flows.
    pub steps_per_second: u32,
    /// The size of those messages and steps, in KiB per second.
    pub kib_per_second: u32,
    /// The number of cores that the host may use.
    pub cores: u32,
    /// The most lanes that took turns with the tenant's permits. A lane that gets several turns for one of another
    /// counts that many times.
    pub lanes_per_tenant: u32,
    /// The mean time that the tenant's destinations took to answer, in the slowest second, in milliseconds.
    pub latency_ms: u32,
    /// The fewest messages in flight that the tenant was guaranteed.
    pub permits_per_tenant: u32,
}

/// The bounds that are registered for a host, and the load up to which they apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Envelope {
    /// The highest load, and the fewest cores and permits.
    pub load: HostLoad,
    /// The longest time from a lane becoming ready until it joins the round robin, in milliseconds.
    pub discovery_ms: u64,
    /// The longest time that a ready, healthy lane waits for a Publish Admission, in milliseconds.
    pub service_gap_ms: u64,
}

impl Envelope {
    /// The default envelope. `docs/reference/envelope.md` says where `forebay certify` has passed with it.
    pub const DEFAULT: Self = {
        let load = HostLoad {
            lanes: 1_000,
            tenants: 50,
            messages_per_second: 500,
            steps_per_second: 100,
            kib_per_second: 2_000,
            cores: 2,
            lanes_per_tenant: 25,
            latency_ms: 250,
            // A tenant is guaranteed half of an equal share, and 512 / 50 / 2 rounds down to 5.
            // 512 is the lowest default of `publish.in_flight_max`, the number of a host's permits.
            permits_per_tenant: 5,
        };
        Self { load, discovery_ms: 500, service_gap_ms: load.service_gap_ms() }
    };

    /// Returns `true` if the bound on the service gap follows from the figures of the tenant in `load`.
    ///
    /// They can make up for each other. A tenant with twice the permits may have twice the lanes, for example.
    pub fn covers_tenant(&self, load: &HostLoad) -> bool {
        load.service_gap_ms() <= self.service_gap_ms
    }

    /// Describes each respect in which `load` is beyond the envelope.
    pub fn excesses(&self, load: &HostLoad) -> Vec<String> {
        let limits = &self.load;
        let mut amounts = vec![
            ("lanes", load.lanes, limits.lanes),
            ("tenants", load.tenants, limits.tenants),
            ("messages per second", load.messages_per_second, limits.messages_per_second),
            ("steps per second", load.steps_per_second, limits.steps_per_second),
            ("KiB per second", load.kib_per_second, limits.kib_per_second),
        ];
        let mut resources = vec![("cores", load.cores, limits.cores)];
        if !self.covers_tenant(load) {
            amounts.push(("lanes per tenant", load.lanes_per_tenant, limits.lanes_per_tenant));
            amounts.push(("ms of latency", load.latency_ms, limits.latency_ms));
            resources.push(("permits per tenant", load.permits_per_tenant, limits.permits_per_tenant));
        }
        let mut excesses = Vec::new();
        for (unit, amount, max) in amounts {
            if amount > max {
                excesses.push(format!("{amount} {unit} instead of {max}"));
            }
        }
        for (unit, amount, min) in resources {
            if amount < min {
                excesses.push(format!("{amount} of {min} {unit}"));
            }
        }
        excesses
    }
}

impl HostLoad {
    /// Returns the time in which each of the tenant's lanes has a turn with its permits, in milliseconds.
    pub const fn service_gap_ms(&self) -> u64 {
        let permits = if self.permits_per_tenant == 0 { 1 } else { self.permits_per_tenant };
        // In each round, every permit serves one lane for one attempt. A lane waits longest if it is served last.
        let rounds = self.lanes_per_tenant.div_ceil(permits) as u64;
        rounds.saturating_mul(self.latency_ms as u64 + OVERHEAD_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_is_within_the_envelope_only_if_the_bound_follows_from_its_figures() {
        let envelope = Envelope::DEFAULT;
        assert_eq!(envelope.service_gap_ms, 3_000);
        let cases: [(u32, u32, u32, &[&str]); 6] = [
            (25, 250, 5, &[]),
            (100, 250, 20, &[]),
            (1, 2_000, 5, &[]),
            (900, 200, 20, &["900 lanes per tenant instead of 25"]),
            (25, 400, 5, &["400 ms of latency instead of 250"]),
            (25, 250, 4, &["4 of 5 permits per tenant"]),
        ];
        for (lanes_per_tenant, latency_ms, permits_per_tenant, expected) in cases {
            let load = HostLoad { lanes_per_tenant, latency_ms, permits_per_tenant, ..envelope.load };
            assert_eq!(envelope.excesses(&load), expected);
        }
    }
}
