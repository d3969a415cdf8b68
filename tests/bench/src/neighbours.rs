//! `forebay-bench neighbours`: how long after their due time the messages of quiet lanes are sent, alone and beside
//! three noisy lanes.
//!
//! The noisy ones are a *tarpit* that responds very slowly, a *storm* in which every attempt fails, and a *flood* of
//! messages that are all due at once.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use clap::Args;
use forebay_core::model::message::NewMessage;
use forebay_platform::env::{self, Env};
use forebay_testkit::database::DatabaseServer;
use serde::Serialize;

use super::disk_probe::DiskProbe;
use super::outbound::{Lateness, SinkBehavior, TimelineHarness, message};
use super::queue::{self, Database, StoreArguments};
use super::report::Machine;

/// Number of quiet lanes. The noisy ones bring the total to 100.
const QUIET_LANES: usize = 97;
const NOISY_LANES: [&str; 3] = ["tarpit", "storm", "flood"];
const QUIET_PREFIX: &str = "quiet-";
/// The `in_flight_messages` of every destination.
const LANE_IN_FLIGHT_MAX: u32 = 32;
/// Response delay of the tarpit destination.
const TARPIT_DELAY: Duration = Duration::from_secs(30);
/// Number of messages due at once on each of the tarpit and storm lanes.
const NOISY_MESSAGES: usize = 2_000;
/// Minimum time from the start of scheduling until the first message is due.
const LEAD_TIME_MIN: Duration = Duration::from_secs(2);
/// Generous allowance for scheduling one message on SQLite, and the factor for a database server.
const LEAD_TIME_PER_MESSAGE: Duration = Duration::from_micros(if cfg!(debug_assertions) { 1_500 } else { 60 });
const SERVER_LEAD_FACTOR: u32 = 4;
const BODY: Bytes = Bytes::from_static(&[b'x'; 256]);

/// Arguments for `forebay-bench neighbours`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Runs 97 quiet lanes alone, then with three noisy ones: a tarpit that takes 30 s per message, a \
                  storm in which every attempt fails, and a flood of messages that are all due at once."
)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: StoreArguments,
    /// Number of messages in the flood
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    flood: u64,
    /// Messages per second on each quiet lane
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    rate: u64,
    /// Duration of the quiet traffic in seconds
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    database: Database,
    durability: &'static str,
    quiet_lanes: usize,
    quiet_messages_per_second: u64,
    flood: u64,
    alone: Lateness,
    shared: Lateness,
    /// Slowest sync of an unrelated file during each run.
    alone_disk_max_ms: u128,
    shared_disk_max_ms: u128,
    /// Contended p99 divided by uncontended p99, each clamped to at least 1 ms.
    ratio: f64,
    flood_published: usize,
    tarpit_attempts: usize,
    storm_attempts: usize,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let server = queue::start_server(args.common.database)?;
    let alone = measure(server.as_ref(), &args, Neighbours::None, env).await?;
    let shared = measure(server.as_ref(), &args, Neighbours::Noisy, env).await?;
    let report = Report {
        machine: Machine::detect(),
        database: args.common.database,
        durability: args.common.database.durability(),
        quiet_lanes: QUIET_LANES,
        quiet_messages_per_second: args.rate,
        flood: args.flood,
        alone: alone.quiet,
        shared: shared.quiet,
        alone_disk_max_ms: alone.disk_max.as_millis(),
        shared_disk_max_ms: shared.disk_max.as_millis(),
        ratio: shared.quiet.p99_ms.max(1) as f64 / alone.quiet.p99_ms.max(1) as f64,
        flood_published: shared.attempts[2],
        tarpit_attempts: shared.attempts[0],
        storm_attempts: shared.attempts[1],
    };
    if args.common.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

/// Whether a run includes the noisy lanes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Neighbours {
    None,
    Noisy,
}

struct Measurement {
    quiet: Lateness,
    disk_max: Duration,
    /// Delivery attempts per noisy lane.
    attempts: [usize; NOISY_LANES.len()],
}

async fn measure(
    server: Option<&DatabaseServer>,
    args: &Arguments,
    neighbours: Neighbours,
    env: &Env,
) -> anyhow::Result<Measurement> {
    let quiet = (0..QUIET_LANES).map(|number| format!("{QUIET_PREFIX}{number}"));
    let names = quiet.chain(NOISY_LANES.map(str::to_owned));
    let mut outbound = TimelineHarness::open(server, names, LANE_IN_FLIGHT_MAX, env).await?;
    let quiet = usize::try_from(args.rate * args.seconds)? * QUIET_LANES;
    let noisy = match neighbours {
        Neighbours::None => [0; NOISY_LANES.len()],
        Neighbours::Noisy => [NOISY_MESSAGES, NOISY_MESSAGES, usize::try_from(args.flood)?],
    };
    let total = quiet + noisy.iter().sum::<usize>();
    let lead_per_message = LEAD_TIME_PER_MESSAGE * if server.is_some() { SERVER_LEAD_FACTOR } else { 1 };
    let first_due = env.now() + LEAD_TIME_MIN + lead_per_message * u32::try_from(total)?;
    let mut messages: Vec<NewMessage> = Vec::with_capacity(total);
    for name in outbound.names() {
        if let Some(index) = NOISY_LANES.iter().position(|noisy| *noisy == name.as_str()) {
            messages.extend((0..noisy[index]).map(|_| message(&name, first_due, &BODY, env)));
            continue;
        }
        // Stagger the quiet lanes.
        let step = Duration::from_secs(1) / u32::try_from(args.rate)?;
        let offset = step.mul_f64(messages.len() as f64 * 0.618 % 1.0);
        let due_at = |number: u64| first_due + offset + step * u32::try_from(number).unwrap_or(u32::MAX);
        let count = args.rate * args.seconds;
        messages.extend((0..count).map(|number| message(&name, due_at(number), &BODY, env)));
    }
    let running = outbound.start(sink_behavior).await?;
    outbound.schedule(if neighbours == Neighbours::None { "alone" } else { "shared" }, messages).await?;
    ensure!(env.now() < first_due, "scheduling exceeded its lead time; the machine may be overloaded");
    env::sleep(first_due.since(env.now())).await;
    let probe = DiskProbe::start(outbound.queue.dir(), env)?;
    let deliveries = outbound.deliveries.clone();
    let is_quiet = |name: &str| name.starts_with(QUIET_PREFIX);
    outbound.wait_until("quiet messages", quiet, async || deliveries.count(is_quiet)).await?;
    let disk_max = probe.stop().await?;
    let attempts = NOISY_LANES.map(|noisy| deliveries.count(|name| name == noisy));
    let quiet = deliveries.take(is_quiet);
    ensure!(quiet.early == 0, "{} messages were early", quiet.early);
    outbound.release.cancel();
    running.stop().await;
    outbound.queue.store.close().await;
    Ok(Measurement { quiet, disk_max, attempts })
}

fn sink_behavior(destination: &str) -> SinkBehavior {
    match destination {
        "tarpit" => SinkBehavior::AcceptAfter(TARPIT_DELAY),
        "storm" => SinkBehavior::Fail,
        _ => SinkBehavior::Accept,
    }
}

fn print(report: &Report) {
    println!(
        "neighbours: {QUIET_LANES} quiet lanes of {}/s each, and three noisy ones",
        report.quiet_messages_per_second
    );
    println!("  on      {}", report.machine.describe());
    println!("  with    {}", report.durability);
    for (label, Lateness { p50_ms, p99_ms, max_ms, messages, .. }) in
        [("alone", report.alone), ("shared", report.shared)]
    {
        println!("  {label:<6}  p50 {p50_ms} ms   p99 {p99_ms} ms   max {max_ms} ms   ({messages} messages)");
    }
    println!("  disk    slowest sync {} ms alone, {} ms shared", report.alone_disk_max_ms, report.shared_disk_max_ms);
    println!("  ratio   {:.2} (p99)", report.ratio);
    println!(
        "  noisy   flood {} of {} published, tarpit {} attempts, storm {} attempts",
        report.flood_published, report.flood, report.tarpit_attempts, report.storm_attempts
    );
}
