//! The certified envelope: a load, and how long a ready, healthy lane may wait under it (DRR-3, DRR-9).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What one host had to deliver during a period, and with what.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostLoad {
    /// The most lanes that had messages due or in flight at one time.
    pub lanes: u32,
    /// The most tenants that had such lanes at one time.
    pub tenants: u32,
    /// The average number of messages and steps that were claimed per second.
    pub messages_per_second: u32,
    /// The size of the largest of them, in KiB, rounded up.
    pub message_kib: u32,
    /// The number of cores that the host may use.
    pub cores: u32,
}

/// The bounds that are registered for a host, and the load up to which they apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Envelope {
    /// The highest load, and the fewest cores.
    pub load: HostLoad,
    /// The longest time from a lane becoming ready until it joins the round robin, in milliseconds.
    pub discovery_ms: u64,
    /// The longest wait of a ready, healthy lane in the round robin, in milliseconds.
    pub service_gap_ms: u64,
}

impl Envelope {
    /// The envelope that this release is certified for. See `docs/reference/envelope.md`.
    pub const CERTIFIED: Self = Self {
        load: HostLoad { lanes: 1_000, tenants: 50, messages_per_second: 500, message_kib: 4, cores: 2 },
        discovery_ms: 500,
        service_gap_ms: 3_000,
    };

    /// Describes each respect in which `load` is beyond the envelope.
    pub fn excesses(&self, load: &HostLoad) -> Vec<String> {
        let mut excesses = Vec::new();
        for ((unit, amount), (_, limit)) in load.amounts().into_iter().zip(self.load.amounts()) {
            if amount > limit {
                excesses.push(format!("{amount} {unit} instead of {limit}"));
            }
        }
        if load.cores < self.load.cores {
            excesses.push(format!("{} of {} cores", load.cores, self.load.cores));
        }
        excesses
    }
}

impl HostLoad {
    /// Returns the unit and the amount of everything that makes service harder as it grows.
    pub fn amounts(&self) -> [(&'static str, u32); 4] {
        [
            ("lanes", self.lanes),
            ("tenants", self.tenants),
            ("messages per second", self.messages_per_second),
            ("KiB per message", self.message_kib),
        ]
    }
}
