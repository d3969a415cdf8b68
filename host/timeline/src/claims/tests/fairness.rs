//! Fairness under contention for one destination and for in-flight permits.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Simulates competing backlogs and records how each owner is served.
struct Simulation {
    harness: Harness,
    rng: StdRng,
    /// Whether all attempts take equally long, so that they settle in order.
    is_in_order: bool,
    /// Owner of each message, indexed by the number in its id.
    owners: Vec<usize>,
    in_flight: Vec<(MessageId, usize)>,
    served: Vec<usize>,
    /// Per owner, the number of other messages served since it last was, counted while it had demand.
    skips: Vec<usize>,
    skips_max: Vec<usize>,
}

impl Simulation {
    fn new(harness: Harness, owners: usize) -> Self {
        Self {
            harness,
            rng: StdRng::seed_from_u64(7),
            is_in_order: false,
            owners: Vec::new(),
            in_flight: Vec::new(),
            served: vec![0; owners],
            skips: vec![0; owners],
            skips_max: vec![0; owners],
        }
    }

    fn emit(&mut self, owner: usize, tenant: &str, destination: &str, key: Option<&str>, count: usize, bytes: u32) {
        let mut rows = Vec::with_capacity(count);
        for _ in 0..count {
            let number = self.owners.len() as u64;
            self.owners.push(owner);
            let mut id = [0; 16];
            id[8..].copy_from_slice(&number.to_be_bytes());
            rows.push(MessageEntry {
                id: MessageId::from_bytes(id),
                tenant: tenant.parse().unwrap(),
                destination: destination.parse().unwrap(),
                ordering_key: key.map(str::to_owned),
                bytes,
                ..row(0, number + 1, 1, MessageState::Scheduled)
            });
        }
        self.harness.apply(&rows);
    }

    fn owner(&self, id: MessageId) -> usize {
        let number = u64::from_be_bytes(id.as_bytes()[8..].try_into().unwrap());
        self.owners[usize::try_from(number).unwrap()]
    }

    fn in_flight_count(&self, owner: usize) -> usize {
        self.in_flight.iter().filter(|(_, candidate)| *candidate == owner).count()
    }

    /// Runs one claim turn. An owner has demand while it has fewer than `limit` messages in flight.
    fn turn(&mut self, limit: usize) -> usize {
        let claimed = self.harness.claim();
        for (id, _) in &claimed {
            let owner = self.owner(*id);
            for other in 0..self.served.len() {
                if other != owner && self.in_flight_count(other) < limit {
                    self.skips[other] += 1;
                    self.skips_max[other] = self.skips_max[other].max(self.skips[other]);
                }
            }
            self.served[owner] += 1;
            self.skips[owner] = 0;
            self.in_flight.push((*id, owner));
        }
        claimed.len()
    }

    /// Settles up to `count` in-flight messages.
    fn settle_some(&mut self, count: usize) {
        for _ in 0..count.min(self.in_flight.len()) {
            let index = if self.is_in_order { 0 } else { self.rng.random_range(0..self.in_flight.len()) };
            let (id, _) = self.in_flight.remove(index);
            self.harness.settle_id(id, 1, PUBLISHED);
        }
    }

    fn run(&mut self, messages: usize, limit: usize, settled_max: usize) {
        let mut total = 0;
        while total < messages {
            total += self.turn(limit);
            let count = self.rng.random_range(1..=settled_max);
            self.settle_some(count);
        }
    }
}

/// Creates a harness with one destination and `permits` in-flight permits.
fn capped(destination: Destination, permits: usize, weights: &[(&str, u32)]) -> Harness {
    let mut harness = Harness::with_destinations([destination], 4 * permits);
    harness.set_limits(InFlightLimits { messages: permits, bytes: 1 << 30 });
    let weights = weights.iter().map(|(name, weight)| (name.parse().unwrap(), *weight)).collect();
    harness.schedule = Schedule::new(weights);
    harness
}

#[test]
fn saturated_destination_serves_every_tenant() {
    check_saturated_destination(&[3]);
}

fn check_saturated_destination(batch_sizes: &[usize]) {
    const TENANTS: usize = 20;
    const LIMIT: usize = 4;
    for &settled_max in batch_sizes {
        // The host has capacity for 16 of the 20 tenants.
        let sink = Destination { limits: LaneLimits::exact(4, 1 << 20), ..destination("sink") };
        let mut sim = Simulation { is_in_order: true, ..Simulation::new(capped(sink, 16 * LIMIT, &[]), TENANTS) };
        for tenant in 0..TENANTS {
            sim.emit(tenant, &format!("tenant-{tenant}"), "sink", None, 200, 100);
        }
        sim.run(2_000, LIMIT, settled_max);
        let skips_max = sim.skips_max.iter().max().unwrap();
        // A tenant that holds its share waits for its own attempts to settle, and then for one round.
        assert!(
            *skips_max <= 16 * LIMIT + 3 * TENANTS,
            "{settled_max}: skipped {skips_max} times; {:?}",
            sim.skips_max
        );
        let (min, max) = (sim.served.iter().min().unwrap(), sim.served.iter().max().unwrap());
        assert!(*max <= *min + *min / 2, "{settled_max}: {:?}", sim.served);
    }
}

#[test]
fn single_key_tenant_is_not_starved_by_many_keys() {
    const KEYS: usize = 100;
    for settled_max in [1, 3, 40] {
        let sink = Destination { ordering: Ordering::Exact, ..destination("sink") };
        let mut sim = Simulation::new(capped(sink, 32, &[]), KEYS + 1);
        for key in 0..KEYS {
            sim.emit(key, "many", "sink", Some(&format!("key-{key}")), 40, 100);
        }
        sim.emit(KEYS, "one", "sink", Some("key"), 1_000, 100);
        sim.run(1_500, 1, settled_max);
        assert!(sim.skips_max[KEYS] <= 4, "{settled_max}: single key skipped {} times", sim.skips_max[KEYS]);
        let skips_max = sim.skips_max.iter().max().unwrap();
        assert!(*skips_max <= 2 * KEYS + 2, "{settled_max}: skipped {skips_max} times");
    }
}

#[test]
fn tenant_weights_apply_at_saturated_destination() {
    for bytes in [256, 1 << 10, 64 << 10] {
        let sink = Destination { limits: LaneLimits::exact(32, 16 << 20), ..destination("sink") };
        let mut sim = Simulation::new(capped(sink, 32, &[("heavy", 3)]), 3);
        for (owner, (tenant, count)) in [("heavy", 700), ("light", 250), ("other", 250)].into_iter().enumerate() {
            sim.emit(owner, tenant, "sink", None, count, bytes);
        }
        sim.run(1_000, 32, 2);
        let (heavy, light) = (sim.served[0], sim.served[1] + sim.served[2]);
        assert!(heavy.abs_diff(3 * light / 2) <= 60, "{bytes}: {:?}", sim.served);
    }
}

#[test]
fn hanging_destinations_do_not_starve_healthy_ones() {
    let permits = |messages| InFlightLimits { messages, bytes: 64 << 20 };
    // Make first the permits and then the claim limit the bottleneck.
    for (claims_max, permits) in [(1_024, permits(64)), (64, InFlightLimits { bytes: 1 << 40, ..permits(1_024) })] {
        for (tarpits, bytes) in [1, 2, 8].into_iter().flat_map(|tarpits| [(tarpits, 100), (tarpits, 1 << 20)]) {
            let limits = LaneLimits::exact(64, 64 << 20);
            let names = (0..tarpits).map(|number| format!("tarpit-{number}")).chain(["sink".to_owned()]);
            let destinations = names.map(|name| Destination { limits, ..destination(&name) });
            let mut harness = Harness::with_destinations(destinations, claims_max);
            harness.set_limits(permits);
            let mut sim = Simulation::new(harness, 2);
            for number in 0..tarpits {
                sim.emit(0, "acme", &format!("tarpit-{number}"), None, 100, bytes);
            }
            while sim.turn(usize::MAX) > 0 {}
            let hanging = sim.in_flight.len();
            assert!(hanging <= 2 * 64, "{tarpits} of {bytes}: {hanging}");
            // The tarpits' attempts never finish.
            sim.emit(1, "acme", "sink", None, 50, bytes);
            for _ in 0..50 {
                sim.turn(usize::MAX);
                let index = sim
                    .in_flight
                    .iter()
                    .position(|(_, owner)| *owner == 1)
                    .expect("healthy destination has a message in flight");
                let (id, _) = sim.in_flight.swap_remove(index);
                sim.harness.settle_id(id, 1, PUBLISHED);
            }
            assert_eq!((sim.served[1], sim.in_flight.len()), (50, hanging), "{tarpits} of {bytes}");
        }
    }
}

fn check_weights_with_scarce_permits(sizes: &[u32]) {
    const DESTINATIONS_PER_GROUP: usize = 10;
    for by_tenant in [false, true] {
        for &bytes in sizes {
            let make_destination = |number: usize| {
                let weight = if number < DESTINATIONS_PER_GROUP && !by_tenant { 8 } else { 1 };
                let limits = LaneLimits::exact(64, 64 << 20);
                Destination { limits, weight, ..destination(&format!("sink-{number}")) }
            };
            let mut harness = Harness::with_destinations((0..2 * DESTINATIONS_PER_GROUP).map(make_destination), 1_024);
            let weights = if by_tenant { vec![("heavy".parse().unwrap(), 8)] } else { Vec::new() };
            harness.schedule = Schedule::new(weights.into_iter().collect());
            // The lane limits add up to five times the available permits.
            harness.set_limits(InFlightLimits { messages: 256, bytes: 64 << 20 });
            let mut sim = Simulation::new(harness, 2);
            for number in 0..2 * DESTINATIONS_PER_GROUP {
                let (owner, tenant) = if number < DESTINATIONS_PER_GROUP { (0, "heavy") } else { (1, "light") };
                let tenant = if by_tenant { tenant } else { "acme" };
                sim.emit(owner, tenant, &format!("sink-{number}"), None, if owner == 0 { 400 } else { 80 }, bytes);
            }
            // The first permits go to whoever asks while there is no contention.
            sim.run(1_000, usize::MAX, 8);
            sim.served.fill(0);
            sim.run(2_000, usize::MAX, 8);
            let (heavy, light) = (sim.served[0], sim.served[1]);
            assert!(heavy.abs_diff(8 * light) <= heavy / 8, "{bytes}, by tenant {by_tenant}: {heavy} to {light}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn weights_apply_when_permits_are_scarce() {
        check_weights_with_scarce_permits(&[1 << 10]);
    }
}

mod extended {
    use super::*;

    #[test]
    fn weights_apply_to_small_and_large_messages_when_permits_are_scarce() {
        check_weights_with_scarce_permits(&[256, 64 << 10]);
    }

    #[test]
    fn saturated_destination_serves_every_tenant_however_attempts_settle() {
        check_saturated_destination(&[1, 64]);
    }
}
