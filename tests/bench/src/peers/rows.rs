//! The rows of the table that `forebay-bench peers` prints. Each is a variant of the workload, with the systems that
//! run it: Forebay, and usually a *peer* (Restate or DBOS). A *push* is a request that starts one flow.

use clap::ValueEnum;
use serde::Serialize;

use super::workload::{Behavior, Body, Capacity};
use crate::queue::Database;

/// Number of ordering keys.
pub(crate) const KEYS: u64 = 512;

pub(super) const ROWS: [Row; 23] = [
    // An API that answers at once.
    Row::throughput("no-steps", 0),
    Row { keys: 1, ..Row::throughput("one-key", 0) },
    Row::throughput("five-steps", 5),
    Row::latency("idle", 5),
    Row::latency("400-steps", 400),
    Row::latency("25-steps", 25).without_peer(),
    Row::latency("50-steps", 50).without_peer(),
    Row::latency("100-steps", 100).without_peer(),
    Row::throughput("pg-no-steps", 0).on_postgres(1),
    Row::throughput("pg-five-steps", 5).on_postgres(1),
    Row::latency("pg-idle", 5).on_postgres(1),
    Row::latency("pg-idle-three-hosts", 5).on_postgres(3),
    // APIs that take time.
    Row::fixed("api", 5, Traffic::burst(2_000, 200)),
    Row::fixed("steady", 5, Traffic { flows_per_second: Some(40), ..Traffic::burst(800, 500) }),
    Row::fixed("llm", 2, Traffic::burst(500, 5_000)),
    Row::fixed("llm-limit", 2, Traffic { initial_limit: Some(512), ..Traffic::burst(500, 5_000) }),
    Row { flow: Flow::Clients, ..Row::fixed("clients", 2, Traffic::burst(1_500, 100)) },
    Row { flow: Flow::Clients, ..Row::fixed("clients-49k", 2, Traffic::burst(1_500, 100).with_body(Body::Events)) },
    Row::fixed("pages", 20, Traffic::burst(200, 100).with_body(Body::List(500))),
    Row { flow: Flow::Parallel, ..Row::fixed("fanout", 1_000, Traffic::burst(4, 100)) },
    Row::fixed("calm", 5, Traffic { flows_per_second: Some(20), ..Traffic::burst(200, 20) }),
    Row::fixed("narrow", 2, Traffic::burst(1_000, 100).with_capacity(Capacity::RefusesBeyond(20))).without_peer(),
    Row::fixed("small", 2, Traffic::burst(400, 500).with_capacity(Capacity::QueuesBeyond(10))).without_peer(),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum System {
    Restate,
    Dbos,
    /// Forebay with the Rust pack
    Rust,
    /// Forebay with the TypeScript pack
    Typescript,
    BaselineRust,
    BaselineTypescript,
}

impl System {
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    pub(super) fn is_peer(self) -> bool {
        matches!(self, Self::Restate | Self::Dbos)
    }

    pub(super) fn is_baseline(self) -> bool {
        matches!(self, Self::BaselineRust | Self::BaselineTypescript)
    }

    fn is_rust_pack(self) -> bool {
        matches!(self, Self::Rust | Self::BaselineRust)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Metric {
    /// Flows per second under load.
    #[serde(rename = "flows_per_second")]
    Throughput,
    /// Milliseconds from sending a push to an idle system until its last step reaches the API.
    #[serde(rename = "milliseconds_to_last_step")]
    Latency,
    /// Seconds from the first push of a burst until its last flow has finished.
    #[serde(rename = "seconds")]
    Duration,
    /// Median milliseconds from sending a push until its last step is answered, while others arrive at a fixed rate.
    #[serde(rename = "milliseconds_per_flow")]
    FlowTime,
}

/// How a flow makes its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Flow {
    /// Each request uses the response to the previous one.
    Sequential,
    /// All requests start at once.
    Parallel,
    /// One request goes through Stripe's client, and the next through Octokit.
    Clients,
}

/// A variant of the workload.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) metric: Metric,
    pub(super) flow: Flow,
    pub(super) steps: u32,
    pub(super) keys: u64,
    pub(super) database: Database,
    pub(super) hosts: usize,
    /// `None` if the number of flows follows the system's speed, and the API answers at once.
    pub(super) traffic: Option<Traffic>,
    /// Whether the peer runs the row by default.
    #[serde(skip)]
    has_peer: bool,
}

/// A fixed number of flows, and the API that they meet.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Traffic {
    pub(super) flows: u64,
    /// `None` for a burst.
    pub(super) flows_per_second: Option<u32>,
    /// Number of flows that precede them, with an API that answers at once.
    pub(super) warm_up_flows: u64,
    pub(super) api: Behavior,
    /// The destination's `in_flight_initial`. All other rows have default settings.
    pub(super) initial_limit: Option<u32>,
}

impl Traffic {
    pub(super) const fn burst(flows: u64, delay_ms: u32) -> Self {
        let api = Behavior::with_delay(delay_ms);
        Self { flows, flows_per_second: None, warm_up_flows: 400, api, initial_limit: None }
    }

    const fn with_body(self, body: Body) -> Self {
        Self { api: Behavior { body, ..self.api }, ..self }
    }

    pub(super) const fn with_capacity(self, capacity: Capacity) -> Self {
        Self { api: Behavior { capacity: Some(capacity), ..self.api }, ..self }
    }
}

impl Row {
    const fn throughput(name: &'static str, steps: u32) -> Self {
        Self {
            name,
            metric: Metric::Throughput,
            flow: Flow::Sequential,
            steps,
            keys: KEYS,
            database: Database::Sqlite,
            hosts: 1,
            traffic: None,
            has_peer: true,
        }
    }

    const fn latency(name: &'static str, steps: u32) -> Self {
        Self { metric: Metric::Latency, ..Self::throughput(name, steps) }
    }

    /// Each flow has its own ordering key, so that only the system and the API limit how many run at once.
    pub(super) const fn fixed(name: &'static str, steps: u32, traffic: Traffic) -> Self {
        let metric = if traffic.flows_per_second.is_some() { Metric::FlowTime } else { Metric::Duration };
        Self { metric, keys: traffic.flows, traffic: Some(traffic), ..Self::throughput(name, steps) }
    }

    const fn on_postgres(self, hosts: usize) -> Self {
        Self { database: Database::Postgres, hosts, ..self }
    }

    const fn without_peer(self) -> Self {
        Self { has_peer: false, ..self }
    }

    /// Divides a figure of one flow among its steps. Returns `None` if it has none.
    pub(super) fn per_step(&self, per_flow: f64) -> Option<f64> {
        (self.steps > 0).then(|| per_flow / f64::from(self.steps))
    }

    /// Returns `true` if `system` can run the row.
    pub(super) fn supports(&self, system: System) -> bool {
        match system {
            System::Restate => self.database == Database::Sqlite,
            System::Dbos => self.database == Database::Postgres && self.hosts == 1 && self.traffic.is_none(),
            System::Rust | System::BaselineRust => self.flow != Flow::Clients,
            System::Typescript | System::BaselineTypescript => true,
        }
    }

    /// Returns `true` if `system` runs the row unless others are selected.
    pub(super) fn is_default(&self, system: System) -> bool {
        if system.is_rust_pack() {
            // With an API that takes time, the language makes little difference.
            return self.has_peer && self.traffic.is_none();
        }
        self.has_peer || !system.is_peer()
    }

    /// Returns the name of the pack with which a build of Forebay runs the row.
    pub(super) fn pack(&self, system: System) -> &'static str {
        match self.flow {
            Flow::Clients => "ts-steps-clients",
            Flow::Sequential | Flow::Parallel if system.is_rust_pack() => "steps",
            Flow::Sequential | Flow::Parallel => "ts-steps",
        }
    }
}
