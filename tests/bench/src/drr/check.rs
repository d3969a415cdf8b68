//! `forebay-bench drr --check`: fuzzes the fairness bounds of the deficit round robin (DRR) scheduler, which chooses
//! the next message to send on three levels: tenant, destination and lane.
//!
//! Each configuration is derived from a seed, so `--seed` reproduces a violation. Some lanes go idle and become active
//! at random. Bounds are only checked for lanes that are continuously backlogged.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::ensure;
use forebay_core::lanes::{Drr, DrrOptions, DrrStart, Offer, Share, TurnLimits, work_until};
use forebay_platform::env::Env;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

/// Number of dispatches checked per configuration.
const DISPATCHES: usize = 4_000;
/// For each dispatch of a lane, the number of its subsequent dispatches to check the bound against.
const INTERVALS: usize = 8;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Tenant(usize),
    Destination(usize, usize),
    Lane(usize),
}

/// Totals for a fuzzing run.
#[derive(Debug, Default, Serialize)]
struct Report {
    seed: u64,
    configurations: u64,
    dispatches: u64,
    intervals: u64,
    /// Seeds of the configurations that violated a bound.
    violations: Vec<u64>,
    /// Highest observed ratio of work to its bound.
    tightest: f64,
    seconds: f64,
}

pub(super) fn run(seed: u64, duration: Duration, json: bool, env: &Env) -> anyhow::Result<()> {
    let start = env.clock.monotonic();
    let mut report = Report { seed, ..Report::default() };
    let mut last_report = start;
    while env.clock.monotonic() - start < duration {
        let seed = report.seed.wrapping_add(report.configurations);
        if !Configuration::from_seed(seed).check(&mut report) {
            report.violations.push(seed);
        }
        report.configurations += 1;
        if env.clock.monotonic() - last_report >= PROGRESS_INTERVAL {
            eprintln!("  {} configurations, {} violations", report.configurations, report.violations.len());
            last_report = env.clock.monotonic();
        }
    }
    report.seconds = (env.clock.monotonic() - start).as_secs_f64();
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!(
            "three-level DRR: {} random configurations of {DISPATCHES} dispatches, seed {seed}",
            report.configurations
        );
        println!("  {} intervals, the tightest at {:.4} of its bound", report.intervals, report.tightest);
        println!("  {} violations", report.violations.len());
    }
    let violations = &report.violations;
    ensure!(
        violations.is_empty(),
        "bounds violated in {} configurations; reproduce with --seed {}",
        violations.len(),
        violations[0]
    );
    Ok(())
}

/// A random hierarchy of weighted tenants, destinations and lanes.
struct Configuration {
    rng: StdRng,
    options: DrrOptions,
    limits: TurnLimits,
    tenants: Vec<Share>,
    /// Destination shares, indexed by tenant.
    destinations: Vec<Vec<Share>>,
    /// Maximum message size, indexed by tenant, destination and lane.
    largest: Vec<Vec<Vec<u64>>>,
    /// The `(tenant, destination, lane)` indexes of each lane.
    paths: Vec<(usize, usize, usize)>,
    /// Whether each lane goes idle at random.
    intermittent: Vec<bool>,
}

impl Configuration {
    fn from_seed(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let cost_max = rng.random_range(1..=4_000);
        let options = DrrOptions { quantum: rng.random_range(1..=1_000), cost_max };
        let limits = TurnLimits {
            items_max: rng.random_range(1..=64),
            cost_max: cost_max + rng.random_range(0..=8_000),
            visits_max: rng.random_range(1..=64),
        };
        let mut tenants: Vec<Share> = Vec::new();
        let mut destinations: Vec<Vec<Share>> = Vec::new();
        let mut largest: Vec<Vec<Vec<u64>>> = Vec::new();
        for _ in 0..rng.random_range(1..=4) {
            let lanes: Vec<Vec<u64>> = (0..rng.random_range(1..=4))
                .map(|_| (0..rng.random_range(1..=4)).map(|_| rng.random_range(1..=cost_max)).collect())
                .collect();
            let shares: Vec<Share> =
                lanes.iter().map(|lanes| random_share(&mut rng, options, max_size(lanes))).collect();
            tenants.push(random_share(&mut rng, options, max_size(lanes.iter().flatten())));
            destinations.push(shares);
            largest.push(lanes);
        }
        let mut paths = Vec::new();
        for (tenant, destinations) in largest.iter().enumerate() {
            for (destination, lanes) in destinations.iter().enumerate() {
                paths.extend((0..lanes.len()).map(|lane| (tenant, destination, lane)));
            }
        }
        // Half of the configurations have no intermittent lanes. Only those can test the first pass, which might never
        // finish otherwise.
        let probability = if rng.random() { 0.3 } else { 0.0 };
        let intermittent = paths.iter().map(|_| rng.random_bool(probability)).collect();
        Self { rng, options, limits, tenants, destinations, largest, paths, intermittent }
    }

    /// Runs the scheduler and returns `true` if all bounds hold.
    fn check(mut self, report: &mut Report) -> bool {
        let served = self.serve();
        report.dispatches += served.len() as u64;
        let mut work = vec![0_u64];
        served.iter().for_each(|(_, cost)| work.push(work[work.len() - 1] + cost));
        let mut within_bounds = true;
        for lane in (0..self.paths.len()).filter(|lane| !self.intermittent[*lane]) {
            let positions: Vec<usize> = (0..served.len()).filter(|position| served[*position].0 == lane).collect();
            for (nth, from) in positions.iter().enumerate() {
                let mut received = 0;
                for until in positions[nth + 1..].iter().take(INTERVALS) {
                    received += served[*until].1;
                    let bound = self.bound(lane, received);
                    let observed = work[until + 1] - work[from + 1];
                    report.intervals += 1;
                    report.tightest = report.tightest.max(observed as f64 / bound as f64);
                    within_bounds &= observed <= bound;
                }
            }
        }
        within_bounds
    }

    fn bound(&self, lane: usize, received: u64) -> u64 {
        let (tenant, destination, index) = self.paths[lane];
        // Lanes within a destination have equal weight.
        let equal_share = |largest: &u64| Share { weight: 1, quantum: self.options.quantum, cost_max: *largest };
        let lanes: Vec<Share> = self.largest[tenant][destination].iter().map(equal_share).collect();
        let work = work_until(&lanes, index, received);
        work_until(&self.tenants, tenant, work_until(&self.destinations[tenant], destination, work))
    }

    /// Runs the scheduler and returns `(lane, cost)` for each dispatch.
    ///
    /// If there is a first pass, recording starts after it, once every lane has been served twice.
    fn serve(&mut self) -> Vec<(usize, u64)> {
        let start_mode = if self.intermittent.contains(&true) { DrrStart::Fresh } else { DrrStart::FirstPass };
        let mut drr = Drr::new(self.options, start_mode);
        for (lane, (tenant, destination, _)) in self.paths.iter().enumerate() {
            drr.insert(&[
                (Key::Tenant(*tenant), self.tenants[*tenant].weight),
                (Key::Destination(*tenant, *destination), self.destinations[*tenant][*destination].weight),
                (Key::Lane(lane), 1),
            ]);
            drr.activate(Key::Lane(lane));
        }
        drr.randomize_cursor(self.rng.random());
        let mut heads: HashMap<usize, u64> = HashMap::new();
        let mut served = Vec::with_capacity(DISPATCHES);
        let mut dispatch_counts = vec![0_u8; self.paths.len()];
        let mut warming_up = if start_mode == DrrStart::Fresh { 0 } else { self.paths.len() };
        let mut turn = self.limits.begin();
        while served.len() < DISPATCHES {
            self.toggle_random_lane(&mut drr);
            let Some(Key::Lane(lane)) = drr.next(&mut turn) else {
                // All lanes may be idle. One will eventually become active again.
                turn = self.limits.begin();
                continue;
            };
            let (tenant, destination, index) = self.paths[lane];
            let largest = self.largest[tenant][destination][index];
            // A tenth of the messages have the maximum size, which is the worst case for other lanes.
            let rng = &mut self.rng;
            let draw = || if rng.random_bool(0.1) { largest } else { rng.random_range(1..=largest) };
            let cost = *heads.entry(lane).or_insert_with(draw);
            match drr.offer(&mut turn, cost) {
                Offer::Accepted => {
                    drr.serve(&mut turn, cost);
                    heads.remove(&lane);
                    if warming_up == 0 {
                        served.push((lane, cost));
                        continue;
                    }
                    dispatch_counts[lane] = dispatch_counts[lane].saturating_add(1);
                    warming_up -= usize::from(dispatch_counts[lane] == 2);
                }
                Offer::VisitOver => {}
                Offer::TurnOver => turn = self.limits.begin(),
            }
        }
        served
    }

    /// Picks a random lane and, if it is intermittent, activates or deactivates it.
    fn toggle_random_lane(&mut self, drr: &mut Drr<Key>) {
        let lane = self.rng.random_range(0..self.paths.len());
        if self.intermittent[lane] {
            if self.rng.random_bool(0.5) { drr.activate(Key::Lane(lane)) } else { drr.deactivate(Key::Lane(lane)) }
        }
    }
}

/// Returns a randomly weighted share with the given maximum message size.
fn random_share(rng: &mut StdRng, options: DrrOptions, largest: u64) -> Share {
    let weight = rng.random_range(1..=16);
    Share { weight, quantum: u64::from(weight) * options.quantum, cost_max: largest }
}

fn max_size<'l>(largest: impl IntoIterator<Item = &'l u64>) -> u64 {
    largest.into_iter().copied().max().unwrap_or(1)
}
