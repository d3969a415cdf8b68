//! Forebay's benchmarks. They report results along with the machine, and only `envelope` asserts on timings.
//!
//! Those that take packs run the host as a separate process, except for `guest`. The load generator and the receiver
//! share its machine, so their cost is included in the results.

mod baseline;
mod breadth;
mod claim;
mod cluster;
mod direct;
mod disk_probe;
mod drain;
mod drr;
mod edit_loop;
mod envelope;
mod flow;
mod guest;
mod hostile;
mod intake;
mod live;
mod load;
mod neighbours;
mod outbound;
mod peers;
mod queue;
mod report;
mod runs;
mod scale_out;
mod slow_clients;
mod sync;
mod tenant_scale;
mod tenants;
mod timeline;
mod waiting;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use clap::{Args, Subcommand};
use forebay_features as _;
use forebay_platform::env::Env;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
Examples:
  forebay-bench intake --pack github.fpk --seconds 30
  forebay-bench flow --pack github.fpk
  forebay-bench peers --rows five-steps --systems rust,restate --rounds 1
  forebay-bench breadth --packs target/packs --cases sleeps,steps/ts
  forebay-bench scale-out --pack ts-steps.fpk --cases records
  forebay-bench waiting --pack steps.fpk
  forebay-bench runs --pack scripted.fpk --parts signals,answers
  forebay-bench direct
  forebay-bench live --pack scripted.fpk
  forebay-bench edit-loop
  forebay-bench drain --items 100000
  forebay-bench claim --json
  forebay-bench tenants
  forebay-bench tenant-scale
  forebay-bench hostile --pack github.fpk --scripted scripted.fpk
  forebay-bench guest --pack github.fpk
  forebay-bench drr --check
  forebay-bench timeline
  forebay-bench neighbours";

/// Benchmarks for Forebay
#[derive(Debug, Parser)]
#[command(after_help = HELP)]
struct BenchArguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Measure durable intake of signed webhooks over keep-alive connections
    Intake(intake::Arguments),
    /// Measure intake latency and memory while thousands of hostile connections stall
    SlowClients(slow_clients::Arguments),
    /// Measure end-to-end throughput: intake, guest execution and, optionally, delivery
    Flow(flow::Arguments),
    /// Compare Forebay with Restate and DBOS on flows with and without steps
    Peers(peers::Arguments),
    /// Measure each feature through each interface, at a usual size and at ten times that
    Breadth(breadth::Arguments),
    /// Measure how throughput grows with the number of hosts, each of which has a CPU quota
    ScaleOut(scale_out::Arguments),
    /// Measure what runs that await a slow API cost the host and another tenant
    Waiting(waiting::Arguments),
    /// Measure waits for signals, a fan-out to children, and routes that answer
    Runs(runs::Arguments),
    /// Measure the time that a direct call adds to a request
    Direct(direct::Arguments),
    /// Measure how soon a streamed response reaches the readers of its run's feed, and their memory
    Live(live::Arguments),
    /// Compare the CPU time of a paged sync into PostgreSQL with that of a plain Node.js script
    Sync(sync::Arguments),
    /// Measure the time in `forebay dev` from saving a TypeScript file until the new code answers a webhook
    EditLoop(edit_loop::Arguments),
    /// Measure queue throughput with a native no-op flow
    Drain(drain::Arguments),
    /// Measure claim, renewal, finish and promotion latency under a large backlog
    Claim(claim::Arguments),
    /// Measure the latency of a quiet tenant behind another tenant's backlog
    Tenants(tenants::Arguments),
    /// Measure the memory, idle CPU and metric series of 10,000 tenants, and what remains after their deletion
    TenantScale(tenant_scale::Arguments),
    /// Compare what a quiet tenant gets beside five busy tenants, and beside five that apply every attack
    Hostile(hostile::Arguments),
    /// Measure guest calls, cached startup time and isolation from spinning guests
    Guest(guest::Arguments),
    /// Measure the cost of DRR scheduling decisions, or fuzz the fairness bounds
    Drr(drr::Arguments),
    /// Measure the timeline's scheduling rate, memory, throughput, lateness and restart time
    Timeline(timeline::Arguments),
    /// Measure how a tarpit, a failure storm and a flood delay quiet lanes
    Neighbours(neighbours::Arguments),
    /// Certify the bounds on the waits of lanes, on SQLite and on PostgreSQL
    Envelope(envelope::Arguments),
    /// Run the minimal server used by `intake --baseline`
    #[command(hide = true)]
    ServeBaseline {
        /// Database directory
        data: PathBuf,
    },
}

/// Arguments shared by the benchmarks that use the load generator.
#[derive(Debug, Clone, Args)]
struct LoadArguments {
    /// Path of the github example pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// Number of keep-alive connections, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    connections: u16,
    /// Load duration in seconds
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl LoadArguments {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = BenchArguments::parse();
    let env = &Env::system();
    match args.benchmark {
        Benchmark::Intake(args) => intake::run(args, env).await,
        Benchmark::SlowClients(args) => slow_clients::run(args, env).await,
        Benchmark::Flow(args) => flow::run(args, env).await,
        Benchmark::Peers(args) => peers::run(args, env).await,
        Benchmark::Breadth(args) => breadth::run(args, env).await,
        Benchmark::ScaleOut(args) => scale_out::run(args, env).await,
        Benchmark::Waiting(args) => waiting::run(args, env).await,
        Benchmark::Runs(args) => runs::run(args, env).await,
        Benchmark::Direct(args) => direct::run(args, env).await,
        Benchmark::Live(args) => live::run(args, env).await,
        Benchmark::Sync(args) => sync::run(args, env).await,
        Benchmark::EditLoop(args) => edit_loop::run(args, env).await,
        Benchmark::Drain(args) => drain::run(args, env).await,
        Benchmark::Claim(args) => claim::run(args, env).await,
        Benchmark::Tenants(args) => tenants::run(args, env).await,
        Benchmark::TenantScale(args) => tenant_scale::run(args, env).await,
        Benchmark::Hostile(args) => hostile::run(args, env).await,
        Benchmark::Guest(args) => guest::run(args, env).await,
        Benchmark::Drr(args) => drr::run(&args, env),
        Benchmark::Timeline(args) => timeline::run(args, env).await,
        Benchmark::Neighbours(args) => neighbours::run(args, env).await,
        Benchmark::Envelope(args) => envelope::run(args).await,
        Benchmark::ServeBaseline { data } => {
            baseline::serve(&data, forebay_testkit::deployment::GITHUB_SECRET.as_bytes()).await
        }
    }
}
