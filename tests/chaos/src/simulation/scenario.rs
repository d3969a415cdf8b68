//! The scenario of a simulation, which is drawn from its random seed before it begins: the host's settings, the
//! machine's speed, the clients and the kinds of faults. `script` then carries it out.

use std::net::SocketAddr;
use std::path::Path;

use forebay_testkit::deployment::{TENANT, destination};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::faults::KINDS;
use super::outage::{self, Outage};
use crate::canaries::ORDERED;
use crate::client::ADMIN_TOKEN;
use crate::cluster::{HONOURS_KEYS, RETRIES, SETTINGS};
use crate::history::{FaultKind, Feature, Language};
use crate::mailer;
use crate::receiver::{APPLICATION, OPERATIONS};
use crate::workload::{BACKLOG_MAX, FEATURES, Workload};

/// The number of executors of a pack, unless `inbound.workers_per_pack` is set.
pub(super) const SLOTS_DEFAULT: usize = 64;
/// The destinations of the workload, with their ordering.
pub(super) const DESTINATIONS: [(&str, &str); 3] = [("api", "none"), ("delayed", "none"), ("ordered", "exact")];
/// A destination with the default retries.
pub(super) const PATIENT: &str = "patient";

const ROUNDS_MAX: usize = 6;
/// Maximum number of faults that overlap.
const ROUND_SIZE_MAX: usize = 5;

/// The timeout of most steps. It is longer than an attempt, and shorter than many outages and backoffs.
const TIMEOUT_MS: i64 = 400;
/// The longest sync, and the longest call of a guest, on a slow machine.
const SLOW_MS: u64 = 20;

/// The clients that only a simulation has.
const FURTHER_FEATURES: [Feature; 7] = {
    use Feature::*;
    [Bulk, Bulk, Bulk, Plain, Coalesced, Replayed, Read]
};

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) limits: Limits,
    pub(super) timing: Timing,
    pub(super) cores: usize,
    /// The chance that the network loses a write.
    pub(super) network_loss: f64,
    /// The kinds of the faults that overlap in each round.
    pub(super) rounds: Vec<Vec<FaultKind>>,
    /// Whether the rounds of faults are followed by days of simulated time.
    pub(super) lasts_days: bool,
    /// Whether families of the pack `chains` run, and are deployed to, during the faults.
    pub(super) has_families: bool,
    /// Takes the place of the faults, the clients and the settings.
    pub(super) outage: Option<Outage>,
    pub(super) tenants: &'static [&'static str],
    clients: Vec<Feature>,
    pause_ms_max: u64,
    /// Keys of the configuration that no check depends on.
    settings: Vec<String>,
}

/// The limits in the host's configuration.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) requests: usize,
    pub(super) slots: usize,
    /// Whether bulk work has slots of its own, as in the profile `reserved`.
    pub(super) reserves_bulk: bool,
    pub(super) drain_budget: Option<usize>,
    pub(super) in_flight: usize,
    /// Without one, a lane's limit follows its API.
    pub(super) in_flight_per_lane: Option<usize>,
}

/// The longest time that each kind of work takes. Each duration is drawn anew.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Timing {
    pub(super) commit_ms_max: u64,
    pub(super) sync_ms_max: u64,
    pub(super) guest_ms_max: u64,
    pub(super) handoff_ms_max: u64,
    pub(super) network_ms_max: u64,
    /// The chance that a task which is ready lets the others go first.
    pub(super) reordering: f64,
    /// The chance that it loses its core for some milliseconds, and that a guest computes for long.
    pub(super) preemption: f64,
}

fn one_of<T: Copy>(rng: &mut StdRng, values: &[T]) -> T {
    *values.choose(rng).expect("there are values")
}

/// Returns the default of a limit, or just as often one of its `tiny` values.
fn limit<T: Copy>(rng: &mut StdRng, default: T, tiny: &[T]) -> T {
    if rng.random() { default } else { one_of(rng, tiny) }
}

/// Chooses the kinds of faults for each round. A seed leaves half of the kinds out, because one kind can keep the host
/// from reaching the state that another needs.
fn choose_rounds(rng: &mut StdRng) -> Vec<Vec<FaultKind>> {
    let kinds: Vec<_> = KINDS.into_iter().filter(|_| rng.random()).collect();
    let rounds = 0..rng.random_range(1..=ROUNDS_MAX);
    let round = |_| {
        let size = rng.random_range(1..=ROUND_SIZE_MAX);
        kinds.sample(rng, size).copied().collect()
    };
    rounds.map(round).collect()
}

impl Scenario {
    pub(super) fn choose(rng: &mut StdRng) -> Self {
        let in_flight = limit(rng, 512, &[2, 4, 8]);
        let limits = Limits {
            requests: limit(rng, 256, &[1, 2, 4]),
            slots: limit(rng, SLOTS_DEFAULT, &[1, 2, 4]),
            reserves_bulk: rng.random(),
            drain_budget: limit(rng, None, &[Some(1), Some(2), Some(4)]),
            in_flight,
            in_flight_per_lane: limit(rng, None, &[Some(1), Some(2)]).map(|limit: usize| limit.min(in_flight / 2)),
        };
        let timing = Timing {
            commit_ms_max: one_of(rng, &[0, 1, 3]),
            sync_ms_max: one_of(rng, &[1, 4, SLOW_MS]),
            guest_ms_max: one_of(rng, &[0, 2, SLOW_MS]),
            handoff_ms_max: one_of(rng, &[0, 0, 2]),
            network_ms_max: one_of(rng, &[0, 1, 10]),
            reordering: one_of(rng, &[0.0, 0.1, 0.5]),
            preemption: one_of(rng, &[0.0, 0.002, 0.02]),
        };
        let settings = vec![
            format!("memory.resident_mib = {}", limit(rng, 160, &[0, 4, 8])),
            format!("inbound.replay_percent = {}", one_of(rng, &[0, 0, 30])),
            format!("store.shards = {}", one_of(rng, &[1, 1, 2])),
            format!("timeline.lease_seconds = {}", limit(rng, 6, &[2])),
            format!("flow.deadline_ms = {}", limit(rng, 10_000, &[1_000])),
            format!("checkpoints.interval_seconds = {}", limit(rng, 600, &[5])),
            format!("shutdown.timeout_seconds = {}", limit(rng, 25, &[1])),
        ];
        // The mailer's client takes the place of the first, a `Flow`, which every scenario gets below.
        let clients = [Feature::Mail].into_iter().chain(FEATURES.into_iter().skip(1)).chain(FURTHER_FEATURES);
        Self {
            limits,
            timing,
            cores: one_of(rng, &[2, 8]),
            network_loss: one_of(rng, &[0.0, 0.01, 0.05]),
            rounds: choose_rounds(rng),
            lasts_days: rng.random_ratio(1, 20),
            tenants: limit(rng, &[TENANT][..], &[&[TENANT, "second"], &[TENANT, "second", "third"]]),
            clients: clients.filter(|_| rng.random()).chain([Feature::Flow]).collect(),
            pause_ms_max: one_of(rng, &[400, 1_500, 1_500, 3_000]),
            settings,
            has_families: rng.random_ratio(2, 3),
            outage: None,
        }
    }

    /// Returns the scenario of an outage: the default limits, on a sound machine and network.
    pub(super) fn of_outage(outage: Outage) -> Self {
        let timing = Timing {
            commit_ms_max: 1,
            sync_ms_max: 4,
            guest_ms_max: 2,
            network_ms_max: 1,
            reordering: 0.1,
            ..Timing::default()
        };
        Self { timing, outage: Some(outage), ..Self::instant() }
    }

    /// Returns the default limits, without faults or clients, on a machine and a network that take no time.
    pub(super) fn instant() -> Self {
        Self {
            limits: Limits {
                requests: 256,
                slots: SLOTS_DEFAULT,
                reserves_bulk: true,
                drain_budget: None,
                in_flight: 512,
                in_flight_per_lane: None,
            },
            timing: Timing::default(),
            cores: 2,
            network_loss: 0.0,
            rounds: Vec::new(),
            lasts_days: false,
            has_families: false,
            outage: None,
            tenants: &[],
            clients: Vec::new(),
            pause_ms_max: 0,
            settings: Vec::new(),
        }
    }

    pub(super) fn has(&self, kind: FaultKind) -> bool {
        self.rounds.iter().any(|round| round.contains(&kind))
    }

    pub(super) fn has_client(&self, feature: Feature) -> bool {
        self.clients.contains(&feature)
    }

    /// The default interval is longer than a short scenario.
    pub(super) fn makes_checkpoints(&self) -> bool {
        self.settings.iter().any(|setting| setting == "checkpoints.interval_seconds = 5")
    }

    pub(super) fn is_short(&self) -> bool {
        self.rounds.len() <= 2 && !self.lasts_days
    }

    pub(super) fn workload(&self) -> Workload {
        let clients = self.clients.iter().map(|feature| (*feature, Language::Rust)).collect();
        let Self { tenants, pause_ms_max, .. } = *self;
        let backlog_max = self.backlog_max();
        Workload { clients, tenants, pause_ms_max, backlog_max, timeout_ms: TIMEOUT_MS, ..Workload::default() }
    }

    /// A slow machine that executes one run at a time needs over a minute for the usual backlog, even without a stall.
    /// The checker would report that, so the clients of such machines wait sooner.
    fn backlog_max(&self) -> usize {
        let Limits { slots, drain_budget, .. } = self.limits;
        let runs_at_once = drain_budget.map_or(slots, |budget| budget.min(slots));
        let is_slow = self.timing.guest_ms_max.max(self.timing.sync_ms_max) >= SLOW_MS;
        if is_slow { BACKLOG_MAX.min(2 * (runs_at_once + 1)) } else { BACKLOG_MAX }
    }

    /// Returns the host's configuration file.
    pub(super) fn configuration(&self, receiver: SocketAddr, objects: &Path) -> String {
        if self.outage.is_some() {
            return outage::configuration(receiver, objects);
        }
        let Limits { requests, slots, reserves_bulk, drain_budget, in_flight, in_flight_per_lane } = self.limits;
        let profile = if reserves_bulk { "reserved" } else { "default-heavy" };
        let mut lines = vec![
            SETTINGS.to_owned(),
            format!("tenants = {:?}", self.tenants),
            format!("admin.token = '{ADMIN_TOKEN}'"),
            format!("objects.location = {objects:?}"),
            format!("operational_events = {{ destination = '{OPERATIONS}@{TENANT}', interval_seconds = 1 }}"),
            format!("notifications.destination = '{APPLICATION}'"),
            format!("intake.requests_max = {requests}"),
            format!("inbound.queue_profile = '{profile}'"),
            format!("publish.in_flight_max = {in_flight}"),
            // A flow that has outlasted its deadline because of a fault must not die of it.
            "inbound.failures_max = 1000\ninbound.retry_initial_ms = 50\ninbound.retry_max_ms = 200".to_owned(),
            "retention = { events_days = 7, messages_days = 1 }".to_owned(),
        ];
        // Only the default can be overdrawn, so it is left unset.
        lines.extend((slots != SLOTS_DEFAULT).then(|| format!("inbound.workers_per_pack = {slots}")));
        lines.extend(drain_budget.map(|rows| format!("inbound.max_processing_rows = {rows}")));
        lines.extend(self.settings.iter().cloned());
        let lane = in_flight_per_lane.map(|limit| format!("in_flight_messages = {limit}")).unwrap_or_default();
        let further = [(ORDERED, "exact"), (OPERATIONS, "none"), (APPLICATION, "none")];
        for (name, ordering) in DESTINATIONS.into_iter().chain(further) {
            // Steps time out only in outages.
            let deadline_ms = if name == "api" { 300_000 } else { 2_000 };
            let extra =
                format!("ordering = '{ordering}'\ndeadline_ms = {deadline_ms}\n{lane}\n{HONOURS_KEYS}\n{RETRIES}");
            lines.push(destination(name, receiver, &extra));
        }
        lines.push(destination(PATIENT, receiver, &lane));
        lines.push(mailer::configuration(receiver, &lane));
        lines.join("\n")
    }
}
