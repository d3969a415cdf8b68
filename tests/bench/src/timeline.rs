//! `forebay-bench timeline`: performance of the timeline, with many pending messages.
//!
//! Measures bulk scheduling, memory use, publish throughput, lateness, and the time from a restart to the first
//! publish, both from the local index and from a checkpoint.

use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use clap::Args;
use forebay_core::model::message::{MessageState, NewMessage};
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_timeline::CheckpointOutcome;
use serde::Serialize;

use super::outbound::{Lateness, RunningTimeline, SinkBehavior, TimelineHarness, message, resident_mib};
use super::queue::{self, Database, StoreArguments};
use super::report::Machine;

/// Number of destinations that the messages are spread over.
const DESTINATIONS: usize = 8;
const LANE_IN_FLIGHT_MAX: u32 = 128;
/// Long enough that pending messages never become due during a run.
const PENDING_FOR: Duration = Duration::from_secs(30 * 86_400);
/// Number of messages built in memory at a time.
const CHUNK_SIZE: usize = 100_000;
/// Messages are due this far ahead, plus `LEAD_FACTOR` times the estimated scheduling time.
const LEAD_TIME_MIN: Duration = Duration::from_secs(2);
const LEAD_FACTOR: f64 = 3.0;

/// Arguments for `forebay-bench timeline`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Emits messages as flows do, 100 per work item, to in-process destinations that accept them \
                  immediately. Memory use includes both the store and the timeline.")]
pub(super) struct Arguments {
    #[command(flatten)]
    common: StoreArguments,
    /// Number of pending messages that never become due
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(0..=10_000_000))]
    messages: u64,
    /// Number of messages due at once, for the throughput measurement
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    due: u64,
    /// Messages per second, for the lateness measurement
    #[arg(long, value_name = "N", default_value_t = 3_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Duration of the lateness measurement in seconds
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Body size in bytes
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    bytes: u32,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    database: Database,
    durability: &'static str,
    pending: u64,
    body_bytes: u32,
    scheduled_per_second: f64,
    applied_per_second: f64,
    resident_before_mib: f64,
    resident_mib: f64,
    due: u64,
    published_per_second: f64,
    rate: u64,
    lateness: Lateness,
    restart_to_first_publish_ms: f64,
    /// Restart time with the index deleted and restored from checkpoints.
    checkpoint_to_first_publish_ms: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let server = queue::start_server(args.common.database)?;
    let names = (0..DESTINATIONS).map(|number| format!("sink-{number}"));
    let outbound = TimelineHarness::open(server.as_ref(), names, LANE_IN_FLIGHT_MAX, env).await?;
    let mut bench = Bench { names: outbound.names(), body: vec![b'x'; args.bytes as usize].into(), outbound };
    let report = bench.measure(&args).await?;
    if args.common.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    bench.outbound.queue.store.close().await;
    Ok(())
}

struct Bench {
    outbound: TimelineHarness,
    names: Vec<DestinationName>,
    body: Bytes,
}

impl Bench {
    async fn measure(&mut self, args: &Arguments) -> anyhow::Result<Report> {
        let clock = self.outbound.queue.env.clock.clone();
        let pending = usize::try_from(args.messages)?;
        let resident_before_mib = resident_mib();
        let schedule_time = self.schedule_pending(pending).await?;
        let start = clock.monotonic();
        let running = self.outbound.start(|_| SinkBehavior::Accept).await?;
        self.outbound.wait_until("applied", pending, async || running.pending().await.0).await?;
        self.outbound.wait_until("caught up", 1, async || usize::from(running.timeline.is_active())).await?;
        let apply_time = clock.monotonic() - start;
        let resident = resident_mib();
        let secs_per_message = schedule_time.as_secs_f64() / pending.max(1) as f64;
        let published = self.publish_due(args.due, secs_per_message).await?;
        let lateness = self.publish_steadily(args.rate, args.seconds, secs_per_message).await?;
        ensure!(lateness.early == 0, "{} messages were early", lateness.early);
        checkpoint(&running).await?;
        running.stop().await;
        let restart = self.restart().await?;
        std::fs::remove_dir_all(self.outbound.index_dir())?;
        let from_checkpoint = self.restart().await?;
        Ok(Report {
            machine: Machine::detect(),
            database: args.common.database,
            durability: args.common.database.durability(),
            pending: args.messages,
            body_bytes: args.bytes,
            scheduled_per_second: pending as f64 / schedule_time.as_secs_f64().max(f64::EPSILON),
            applied_per_second: pending as f64 / apply_time.as_secs_f64(),
            resident_before_mib,
            resident_mib: resident,
            due: args.due,
            published_per_second: args.due as f64 / published.as_secs_f64(),
            rate: args.rate,
            lateness,
            restart_to_first_publish_ms: restart.as_secs_f64() * 1e3,
            checkpoint_to_first_publish_ms: from_checkpoint.as_secs_f64() * 1e3,
        })
    }

    async fn schedule_pending(&mut self, count: usize) -> anyhow::Result<Duration> {
        let due_at = self.now() + PENDING_FOR;
        let mut elapsed = Duration::ZERO;
        let mut scheduled = 0;
        while scheduled < count {
            let chunk = CHUNK_SIZE.min(count - scheduled);
            let messages = (0..chunk).map(|number| self.message(number, due_at)).collect();
            elapsed += self.outbound.schedule("pending", messages).await?;
            scheduled += chunk;
            eprintln!("  {scheduled} of {count} messages are pending");
        }
        Ok(elapsed)
    }

    /// Schedules `count` messages for the same instant. Returns the time from then until the last outcome is recorded.
    async fn publish_due(&mut self, count: u64, secs_per_message: f64) -> anyhow::Result<Duration> {
        let due_at = self.now() + lead_time(count, secs_per_message);
        let expected = usize::try_from(count)?;
        let messages: Vec<NewMessage> = (0..expected).map(|number| self.message(number, due_at)).collect();
        let before = self.published().await?;
        self.outbound.schedule("due", messages).await?;
        ensure!(self.now() < due_at, "scheduling exceeded its lead time");
        let store = self.outbound.queue.store.clone();
        let published = async || {
            let stats = store.queries().stats().await.ok();
            stats.map_or(0, |stats| usize::try_from(stats.messages[&MessageState::Published] - before).unwrap_or(0))
        };
        self.outbound.wait_until("due and published", expected, published).await?;
        let elapsed = self.now().since(due_at);
        let deliveries = self.outbound.deliveries.take(|_| true);
        ensure!(
            deliveries.messages == expected && deliveries.early == 0,
            "missing, duplicate or early messages: {deliveries:?}"
        );
        Ok(elapsed)
    }

    async fn publish_steadily(&mut self, rate: u64, seconds: u64, secs_per_message: f64) -> anyhow::Result<Lateness> {
        let count = rate * seconds;
        let first_due = self.now() + lead_time(count, secs_per_message);
        let messages = (0..count).map(|number| {
            let due_at = first_due + Duration::from_micros(number * 1_000_000 / rate);
            self.message(usize::try_from(number).unwrap_or(0), due_at)
        });
        let messages: Vec<NewMessage> = messages.collect();
        self.outbound.schedule("steady", messages).await?;
        ensure!(self.now() < first_due, "scheduling exceeded its lead time");
        let deliveries = self.outbound.deliveries.clone();
        self.outbound.wait_until("steady", usize::try_from(count)?, async || deliveries.count(|_| true)).await?;
        Ok(self.outbound.deliveries.take(|_| true))
    }

    /// Returns the time from starting a timeline until its first publish.
    async fn restart(&mut self) -> anyhow::Result<Duration> {
        let message = self.message(0, self.now());
        self.outbound.schedule("after the restart", vec![message]).await?;
        let clock = self.outbound.queue.env.clock.clone();
        let start = clock.monotonic();
        let running = self.outbound.start(|_| SinkBehavior::Accept).await?;
        let deliveries = self.outbound.deliveries.clone();
        self.outbound.wait_until("first publish", 1, async || deliveries.count(|_| true)).await?;
        let elapsed = clock.monotonic() - start;
        self.outbound.deliveries.take(|_| true);
        running.stop().await;
        Ok(elapsed)
    }

    async fn published(&self) -> anyhow::Result<u64> {
        Ok(self.outbound.queue.store.queries().stats().await?.messages[&MessageState::Published])
    }

    fn message(&self, number: usize, due_at: Timestamp) -> NewMessage {
        message(&self.names[number % self.names.len()], due_at, &self.body, &self.outbound.queue.env)
    }

    fn now(&self) -> Timestamp {
        self.outbound.queue.env.now()
    }
}

/// Checkpoints each shard in turn.
async fn checkpoint(running: &RunningTimeline) -> anyhow::Result<()> {
    for (view, _) in running.timeline.inspect().await {
        match running.timeline.checkpoint(view.shard).await {
            CheckpointOutcome::Created(_) => {}
            other @ (CheckpointOutcome::NotOwner | CheckpointOutcome::InProgress | CheckpointOutcome::Failed(_)) => {
                bail!("failed to checkpoint shard {}: {other:?}", view.shard.0)
            }
        }
    }
    Ok(())
}

fn lead_time(count: u64, secs_per_message: f64) -> Duration {
    LEAD_TIME_MIN + Duration::from_secs_f64(count as f64 * secs_per_message * LEAD_FACTOR)
}

fn print(report: &Report) {
    println!("timeline: {} messages pending, bodies of {} bytes", report.pending, report.body_bytes);
    println!("  on         {}", report.machine.describe());
    println!("  with       {}", report.durability);
    println!("  scheduled  {:>8.0}/s   through the store, in bulk", report.scheduled_per_second);
    println!("  applied    {:>8.0}/s   from the store into the index", report.applied_per_second);
    println!(
        "  memory     {:>8.0} MiB with all messages pending ({:.0} before)",
        report.resident_mib, report.resident_before_mib
    );
    println!(
        "  due        {:>8.0}/s   {} due at once, until outcomes are recorded",
        report.published_per_second, report.due
    );
    let Lateness { p50_ms, p99_ms, max_ms, early, .. } = report.lateness;
    println!("  late       p50 {p50_ms} ms   p99 {p99_ms} ms   max {max_ms} ms   early {early}   ({}/s)", report.rate);
    println!(
        "  restarted  {:>8.0} ms to the first publish, {:.0} ms when restoring from checkpoints",
        report.restart_to_first_publish_ms, report.checkpoint_to_first_publish_ms
    );
}
