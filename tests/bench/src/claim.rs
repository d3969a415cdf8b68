//! `forebay-bench claim`: how long the store takes to claim, renew and finish queued runs, beside a large backlog.
//!
//! The backlog has one of four shapes, such as a single long ordering lane. *Promotion* is finishing the first run of
//! an ordering lane, which makes the next one claimable. No host or guest is involved.

use std::time::Duration;

use clap::{Args, ValueEnum};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::Env;
use forebay_store::{CLAIM_ROWS_MAX, Disposition, Renewal};
use serde::Serialize;

use super::queue::{self, Database, Queue, StoreArguments, done};
use super::report::Machine;

/// Batch size for claims, renewals and finishes.
const BATCH_ROWS: u32 = 32;
/// Long enough that delayed rows never become due during a run.
const DELAY: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Duration of a renewed lease.
const LEASE: Duration = Duration::from_secs(900);
/// Rows between progress reports.
const PROGRESS_ROWS: u64 = 100_000;

/// Arguments for `forebay-bench claim`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Measures claiming 32 rows, renewing 32 leases, finishing 32 rows concurrently, and finishing a \
                  lane head, which promotes its successor. All latencies include the commit."
)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: StoreArguments,
    /// Backlog sizes, such as 200000,1000000
    #[arg(long, value_name = "N,..", value_delimiter = ',', default_values_t = [1_000, 200_000], value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rows: Vec<u64>,
    /// Backlog shapes; defaults to all
    #[arg(long, value_enum, value_delimiter = ',')]
    shapes: Vec<Shape>,
    /// Samples per operation
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
}

/// The shape of a backlog.
#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Shape {
    /// All rows are in one lane
    DeepLane,
    /// All rows are delayed
    ManyDelayed,
    /// Each row is the head of its own lane
    ManyLanes,
    /// All rows are done
    ManyFinished,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    database: Database,
    durability: &'static str,
    rounds: u32,
    measurements: Vec<Measurement>,
}

/// Results for one backlog shape and size.
#[derive(Debug, Serialize)]
struct Measurement {
    shape: Shape,
    rows: u64,
    claim: Latency,
    renew: Latency,
    finish: Latency,
    promotion: Latency,
}

/// Latency of one operation across all rounds.
#[derive(Debug, Serialize)]
struct Latency {
    p50_ms: f64,
    max_ms: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let server = queue::start_server(args.common.database)?;
    let shapes = if args.shapes.is_empty() { Shape::value_variants() } else { &args.shapes };
    let mut measurements = Vec::new();
    for shape in shapes {
        for rows in &args.rows {
            let queue = Queue::open(server.as_ref(), env).await?;
            shape.fill(&queue, *rows).await?;
            measurements.push(measure(*shape, *rows, &queue, args.rounds).await?);
            queue.store.close().await;
        }
    }
    let database = args.common.database;
    let (machine, rounds) = (Machine::detect(), args.rounds);
    let report = Report { machine, database, durability: database.durability(), rounds, measurements };
    if args.common.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

impl Shape {
    /// Fills an empty queue with a backlog of this shape.
    async fn fill(self, queue: &Queue, rows: u64) -> anyhow::Result<()> {
        let name = self.name();
        match self {
            Self::DeepLane => queue.fill(&name, rows, QueueClass::Default, |_| Some("deep".to_owned())).await,
            Self::ManyLanes => queue.fill(&name, rows, QueueClass::Default, |n| Some(format!("lane-{n}"))).await,
            Self::ManyFinished => {
                queue.fill(&name, rows, QueueClass::Default, |_| None).await?;
                finish_all(queue, rows, done()).await
            }
            Self::ManyDelayed => {
                queue.fill(&name, rows, QueueClass::Default, |_| None).await?;
                let failure = Failure::new(FailureClass::Deadline, "delayed by the benchmark");
                let run_after = queue.env.now() + DELAY;
                finish_all(queue, rows, Disposition::Retry { failure, run_after, leaves_lane: false, changes: None })
                    .await
            }
        }
    }

    fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Claims every row and finishes it with `disposition`.
async fn finish_all(queue: &Queue, rows: u64, disposition: Disposition) -> anyhow::Result<()> {
    let (mut finished, mut last_report) = (0, 0);
    while let items = queue.claim(CLAIM_ROWS_MAX, QueueClasses::ALL).await?
        && !items.is_empty()
    {
        queue.finish(&items, &disposition).await?;
        finished += items.len() as u64;
        if finished - last_report >= PROGRESS_ROWS {
            eprintln!("  processed {finished} of {rows} rows");
            last_report = finished;
        }
    }
    Ok(())
}

/// Measures each operation on top of the backlog. Promotion uses a dedicated lane in a separate queue class.
async fn measure(shape: Shape, rows: u64, queue: &Queue, rounds: u32) -> anyhow::Result<Measurement> {
    let heads = u64::from(rounds) * u64::from(BATCH_ROWS);
    queue.fill("heads", heads, QueueClass::Default, |n| Some(format!("head-{n}"))).await?;
    queue.fill("lane", u64::from(rounds) + 1, QueueClass::Interactive, |_| Some("lane".to_owned())).await?;
    let (backlog, promotion_class) =
        (QueueClasses::from_slice(&[QueueClass::Default]), QueueClasses::from_slice(&[QueueClass::Interactive]));
    let clock = &queue.env.clock;
    let [mut claims, mut renewals, mut finishes, mut promotions] = [const { Vec::new() }; 4];
    for _ in 0..rounds {
        let start = clock.monotonic();
        let items = queue.claim(BATCH_ROWS, backlog).await?;
        let claimed = clock.monotonic();
        renew(queue, &items).await?;
        let renewed = clock.monotonic();
        queue.finish(&items, &done()).await?;
        let finished = clock.monotonic();
        claims.push(claimed - start);
        renewals.push(renewed - claimed);
        finishes.push(finished - renewed);

        let head = queue.claim(1, promotion_class).await?;
        let start = clock.monotonic();
        queue.finish(&head, &done()).await?;
        promotions.push(clock.monotonic() - start);
    }
    eprintln!("  {}, {rows} rows: measured", shape.name());
    let [claim, renew, finish, promotion] = [claims, renewals, finishes, promotions].map(Latency::from_samples);
    Ok(Measurement { shape, rows, claim, renew, finish, promotion })
}

async fn renew(queue: &Queue, items: &[ClaimedWorkItem]) -> anyhow::Result<()> {
    let rows = items.iter().map(|item| (item.id, item.lease, item.epoch)).collect();
    let renewed = queue.store.leases().renew(Renewal { rows, lease_duration: LEASE, now: queue.env.now() }).await?;
    anyhow::ensure!(renewed.len() == items.len(), "{} of {} leases were renewed", renewed.len(), items.len());
    Ok(())
}

impl Latency {
    /// Summarizes `samples`, which must not be empty.
    fn from_samples(mut samples: Vec<Duration>) -> Self {
        samples.sort_unstable();
        let ms = |sample: Duration| sample.as_secs_f64() * 1e3;
        Self { p50_ms: ms(samples[samples.len() / 2]), max_ms: ms(samples[samples.len() - 1]) }
    }
}

fn print(report: &Report) {
    println!("batches of {BATCH_ROWS} rows under backlog, {} rounds; p50 / max in ms", report.rounds);
    println!("  on    {}", report.machine.describe());
    println!("  with  {}", report.durability);
    println!("  {:<14}{:>10}{:>16}{:>16}{:>16}{:>16}", "backlog", "rows", "claim", "renew", "finish", "promotion");
    for measurement in &report.measurements {
        print!("  {:<14}{:>10}", measurement.shape.name(), measurement.rows);
        for latency in [&measurement.claim, &measurement.renew, &measurement.finish, &measurement.promotion] {
            print!("{:>16}", format!("{:.1} / {:.1}", latency.p50_ms, latency.max_ms));
        }
        println!();
    }
}
