//! `forebay-bench drr`: cost of a deficit round robin (DRR) scheduling decision, by lane count.
//!
//! Every lane is backlogged with equal-sized messages. A decision selects the next lane and charges it. No host or
//! store is involved. With `--check`, the fairness bounds are fuzzed instead.

mod check;

use std::time::Duration;

use clap::Args;
use forebay_core::lanes::{Drr, DrrStart, MESSAGE_DRR_OPTIONS, Offer, TurnLimits};
use forebay_platform::env::Env;
use serde::Serialize;

/// Lane counts to measure.
const LANES: [u32; 3] = [10, 1_000, 100_000];
/// Number of tenants that the lanes are spread over.
const TENANTS: u32 = 10;
/// Maximum destinations across all tenants. Beyond this, destinations have several lanes.
const DESTINATIONS_MAX: u32 = 1_000;
/// Decisions between clock reads.
const BATCH: u64 = 10_000;

/// Arguments for `forebay-bench drr`.
#[derive(Debug, Clone, Args)]
pub(super) struct Arguments {
    /// Message size in bytes
    #[arg(long, value_name = "N", default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..=4_194_304))]
    bytes: u64,
    /// Duration per lane count, in seconds
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Fuzz the fairness bounds for --seconds, with random tenants, lanes, weights, sizes and arrivals
    #[arg(long)]
    check: bool,
    /// Initial seed for --check; random by default
    #[arg(long, value_name = "N", requires = "check")]
    seed: Option<u64>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Results for one lane count.
#[derive(Debug, Serialize)]
struct Measurement {
    lanes: u32,
    decisions: u64,
    ns_per_decision: f64,
}

pub(super) fn run(args: &Arguments, env: &Env) -> anyhow::Result<()> {
    if args.check {
        let entropy = env.id_entropy();
        let random_seed = u64::from_be_bytes(*entropy.first_chunk().expect("entropy has at least 8 bytes"));
        let duration = Duration::from_secs(args.seconds);
        return check::run(args.seed.unwrap_or(random_seed), duration, args.json, env);
    }
    let measurements = LANES.map(|lanes| measure(lanes, args, env));
    if args.json {
        println!("{}", serde_json::to_string(&measurements)?);
        return Ok(());
    }
    println!(
        "messages of {} bytes; {TENANTS} tenants, up to {DESTINATIONS_MAX} destinations; every lane backlogged",
        args.bytes
    );
    for Measurement { lanes, decisions, ns_per_decision } in measurements {
        println!("{lanes:>7} lanes  {ns_per_decision:>8.1} ns/decision  ({decisions} decisions)");
    }
    Ok(())
}

fn measure(lanes: u32, args: &Arguments, env: &Env) -> Measurement {
    let limits = TurnLimits { items_max: 256, cost_max: 16 << 20, visits_max: 1_024 };
    let mut drr = Drr::new(MESSAGE_DRR_OPTIONS, DrrStart::FirstPass);
    for lane in 0..lanes {
        let destination = lane % DESTINATIONS_MAX;
        let tenant = destination % TENANTS;
        drr.insert(&[
            (("tenant", tenant), 1),
            (("destination", destination), 1 + destination % 8),
            (("lane", lane), 1),
        ]);
        drr.activate(("lane", lane));
    }
    let mut turn = limits.begin();
    let mut decisions = 0;
    let start = env.clock.monotonic();
    let mut elapsed = Duration::ZERO;
    while elapsed < Duration::from_secs(args.seconds) {
        for _ in 0..BATCH {
            let charge = drr.next(&mut turn).map(|_| drr.offer(&mut turn, args.bytes));
            if charge == Some(Offer::Accepted) {
                drr.serve(&mut turn, args.bytes);
            }
            if !matches!(charge, Some(Offer::Accepted | Offer::VisitOver)) {
                turn = limits.begin();
            }
        }
        decisions += BATCH;
        elapsed = env.clock.monotonic() - start;
    }
    Measurement { lanes, decisions, ns_per_decision: elapsed.as_secs_f64() * 1e9 / decisions as f64 }
}
