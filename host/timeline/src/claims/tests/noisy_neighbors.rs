//! Fairness for low-traffic lanes next to a hanging, a failing and a flooded destination.

use forebay_core::lanes::{MESSAGE_DRR_OPTIONS, Share, message_cost, work_until};

use super::*;
use crate::schedule;

const QUIET_LANES: usize = 97;
const BYTES: u32 = 1 << 10;

/// Returns the DRR bound on messages that an equally weighted lane is served before a waiting lane.
fn service_gap_max() -> u64 {
    let cost = message_cost(BYTES);
    let equal = Share { weight: 1, quantum: MESSAGE_DRR_OPTIONS.quantum, cost_max: cost };
    (work_until(&[equal, equal], 0, cost) - cost) / cost
}

/// Returns the tolerated deviation from fair shares, in messages, for two tenants with the given total weight. Each may
/// be off by one visit plus one message.
fn unfairness_max(total_weight: u64) -> u64 {
    (total_weight * MESSAGE_DRR_OPTIONS.quantum + 2 * message_cost(BYTES)).div_ceil(message_cost(BYTES))
}

/// Runs claim turns and records the order in which destinations are served.
struct Simulation {
    harness: Harness,
    messages: HashMap<MessageId, String>,
    last_seq: u64,
    served: Vec<String>,
}

impl Simulation {
    fn new() -> Self {
        let quiet = (0..QUIET_LANES).map(|number| format!("quiet-{number}"));
        let noisy = ["tarpit", "storm", "flood"].map(str::to_owned);
        let destinations = quiet.chain(noisy).map(|name| destination(&name));
        Self {
            harness: Harness::with_destinations(destinations, 512),
            messages: HashMap::new(),
            last_seq: 0,
            served: Vec::new(),
        }
    }

    fn emit(&mut self, destination: &str, count: usize) {
        let mut rows = Vec::new();
        for _ in 0..count {
            self.last_seq += 1;
            let mut id = [0; 16];
            id[8..].copy_from_slice(&self.last_seq.to_be_bytes());
            let id = MessageId::from_bytes(id);
            self.messages.insert(id, destination.to_owned());
            let destination = destination.parse().unwrap();
            let row = row(0, self.last_seq, 1, MessageState::Scheduled);
            rows.push(MessageEntry { id, destination, bytes: BYTES, ..row });
        }
        self.harness.apply(&rows);
    }

    /// Emits messages for another tenant, recorded under `label`.
    fn emit_for(&mut self, tenant: &str, destination: &str, label: &str, count: u64) {
        let mut rows = Vec::new();
        for seq in 10_000..10_000 + count {
            let mut id = [1; 16];
            id[8..].copy_from_slice(&seq.to_be_bytes());
            let id = MessageId::from_bytes(id);
            self.messages.insert(id, label.to_owned());
            let (tenant, destination) = (tenant.parse().unwrap(), destination.parse().unwrap());
            let row = row(0, seq, 1, MessageState::Scheduled);
            rows.push(MessageEntry { id, tenant, destination, bytes: BYTES, ..row });
        }
        self.harness.apply(&rows);
    }

    /// Runs one claim turn and settles every claim except the tarpit's.
    fn turn(&mut self) {
        let claimed = self.harness.claim();
        assert!(claimed.len() <= schedule::TURN_MESSAGES_MAX as usize);
        for (id, generation) in claimed {
            let destination = self.messages[&id].clone();
            self.served.push(destination.clone());
            let result = match destination.as_str() {
                "tarpit" => continue,
                "storm" => {
                    let (after, lane_until) = (AfterAttempt::RetryAt(NOW), None);
                    ClaimResult::Outcome {
                        after,
                        backoff_until: lane_until,
                        health: AttemptHealth::Failed,
                        load: Load::Unknown,
                    }
                }
                _ => PUBLISHED,
            };
            self.harness.settle_id(id, generation, result);
        }
    }

    fn served(&self, destination: &str, from: usize) -> usize {
        self.served[from..].iter().filter(|served| *served == destination).count()
    }
}

/// A continuously ready, healthy lane is served within a bound, whatever the load of the others.
#[test]
fn quiet_lane_is_served_within_drr_bound() {
    let mut sim = Simulation::new();
    for noisy in ["tarpit", "storm", "flood"] {
        sim.emit(noisy, 3_000);
    }
    sim.turn();
    for round in 0..200 {
        let quiet = format!("quiet-{}", round * 7 % QUIET_LANES);
        let from = sim.served.len();
        sim.emit(&quiet, 1);
        while sim.served(&quiet, from) == 0 {
            sim.turn();
            for noisy in ["tarpit", "storm", "flood"] {
                let before = sim.served[from..].iter().take_while(|served| **served != quiet);
                let others = before.filter(|served| *served == noisy).count();
                assert!(others as u64 <= service_gap_max(), "{others} of {noisy} before {quiet}");
            }
        }
    }
    assert!(sim.served("tarpit", 0) <= 100, "tarpit should stay within its lane limit");
    assert!(sim.served("storm", 0) <= 100 + 10, "storm's circuit should open");
    assert!(sim.served("flood", 0) > 2_000, "flood should use the spare capacity");
    assert_eq!(sim.harness.claims.active_count(), sim.served("tarpit", 0));
}

#[test]
fn lane_count_does_not_increase_tenant_share() {
    let mut sim = Simulation::new();
    for number in 0..QUIET_LANES {
        sim.emit(&format!("quiet-{number}"), 20);
    }
    sim.harness.destinations.get_mut(&"flood".parse().unwrap()).unwrap().limits.messages = 10_000;
    sim.emit_for("umbrella", "flood", "other", 2_000);
    let from = sim.served.len();
    let slack = unfairness_max(2) as usize;
    while sim.served.len() - from < 2 * 900 {
        sim.turn();
        let served = sim.served.len() - from;
        let other = sim.served("other", from);
        assert!((2 * other).abs_diff(served) <= slack, "{other} of {served}");
    }
    let (served, other) = (sim.served.len() - from, sim.served("other", from));
    assert!(other * 10 >= served * 4, "expected about half: {other} of {served}");
}

#[test]
fn tenant_weight_is_independent_of_lane_count() {
    let mut sim = Simulation::new();
    let weights = HashMap::from([("umbrella".parse().unwrap(), 3)]).into_iter().collect();
    sim.harness.schedule = Schedule::new(weights);
    // Raise the lane limit so that only the weight constrains the tenant.
    sim.harness.destinations.get_mut(&"flood".parse().unwrap()).unwrap().limits.messages = 10_000;
    for number in 0..QUIET_LANES {
        sim.emit(&format!("quiet-{number}"), 20);
    }
    sim.emit_for("umbrella", "flood", "other", 1_200);
    let from = sim.served.len();
    while sim.served("other", from) < 1_000 {
        sim.turn();
    }
    let (served, other) = (sim.served.len() - from, sim.served("other", from));
    let fair = 3 * served / 4;
    assert!(other.abs_diff(fair) as u64 <= unfairness_max(1 + 3), "{other} of {served}, expected {fair}");
}
