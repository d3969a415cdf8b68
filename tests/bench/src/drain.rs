//! `forebay-bench drain`: how quickly a host's executors empty a queue of runs whose flow does nothing. It is unrelated
//! to draining a generation.
//!
//! Covers the scheduler, limiter, claims, event loading and finalization.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use forebay_core::model::pack::{
    AckResponse, Coalescing, FailedHeadPolicy, GuestLimits, Manifest, Ordering, QueueClassRule, ReusedKey, Route,
};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::verification::Verification;
use forebay_core::model::work_item::WorkState;
use forebay_executor::service::WorkItemService;
use forebay_executor::stubs::{DisabledTransport, NoopFlow};
use forebay_executor::{ExecuteOptions, ExecutorDeps, Generations, ResidencyOptions, Residents};
use forebay_platform::env::{self, Env};
use forebay_publisher::StepLanes;
use forebay_scheduler::ClaimOptions;
use forebay_supervisor::Pool;
use serde::Serialize;
use tokio::runtime::Handle;

use super::queue::{self, Database, Queue, StoreArguments};
use super::report::Machine;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments for `forebay-bench drain`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Enqueues all work items, then runs them on an executor pool with a native no-op flow. Measures the \
                  time until the last outcome is recorded."
)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: StoreArguments,
    /// Number of work items
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    items: u64,
    /// Number of ordered lanes; 0 disables ordering
    #[arg(long, value_name = "N", default_value_t = 0)]
    lanes: u64,
    /// Number of executors
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    workers: u32,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    database: Database,
    durability: &'static str,
    items: u64,
    lanes: u64,
    workers: u32,
    claims: u64,
    seconds: f64,
    items_per_second: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let server = queue::start_server(args.common.database)?;
    let queue = Queue::open(server.as_ref(), env).await?;
    let lanes = args.lanes;
    let source = |n: u64| n.checked_rem(lanes).map(|lane| format!("source-{lane}"));
    queue.fill("drain", args.items, QueueClass::Default, source).await?;
    let (elapsed, claims) = drain(&queue, &args).await?;
    let report = Report {
        machine: Machine::detect(),
        database: args.common.database,
        durability: args.common.database.durability(),
        items: args.items,
        lanes,
        workers: args.workers,
        claims,
        seconds: elapsed.as_secs_f64(),
        items_per_second: args.items as f64 / elapsed.as_secs_f64(),
    };
    if args.common.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    queue.store.close().await;
    Ok(())
}

/// Drains the backlog. Returns the elapsed time and the number of claims.
async fn drain(queue: &Queue, args: &Arguments) -> anyhow::Result<(Duration, u64)> {
    let generations = Generations::default();
    generations.insert(queue.pack.clone(), queue.generation, Arc::new(NoopFlow::new(Arc::new(manifest(queue)))));
    let tenants = forebay_tenants::testing::tenants(&queue.store, queue.dir(), &queue.env).await;
    let deps = ExecutorDeps {
        residents: Residents::new(ResidencyOptions::default(), queue.env.clone()),
        lanes: StepLanes::new([], queue.store.clone()),
        resources: Arc::clone(tenants.resources()),
        pack: queue.pack.clone(),
        options: ExecuteOptions { slots: args.workers, ..ExecuteOptions::default() },
        service: WorkItemService::new(queue.store.clone()),
        generations,
        env: queue.env.clone(),
        transport: Arc::new(DisabledTransport),
        runtime: Handle::current(),
    };
    let start = queue.env.clock.monotonic();
    let pool = Pool::start(ClaimOptions::default(), deps);
    let mut last_report = start;
    let elapsed = loop {
        env::sleep(POLL_INTERVAL).await;
        let done = queue.store.queries().stats().await?.work_items[&WorkState::Done];
        let now = queue.env.clock.monotonic();
        if done >= args.items {
            break now - start;
        }
        if now - last_report >= PROGRESS_INTERVAL {
            eprintln!("  {done} of {} work items are done", args.items);
            last_report = now;
        }
    };
    let claims = pool.executors().progress().claims();
    pool.drain(SHUTDOWN_TIMEOUT).await;
    Ok((elapsed, claims))
}

/// Builds a manifest with one route. Rows are enqueued directly, so only its execution policy matters.
pub(super) fn manifest(queue: &Queue) -> Manifest {
    let route = Route {
        path: queue.route.clone(),
        verification: Verification::Plain,
        event_list: None,
        dedup_key: None,
        reused_key: ReusedKey::NewEvent,
        event_type: None,
        header_aliases: Vec::new(),
        source_key: None,
        ordering: Ordering::Source,
        coalescing: Coalescing::None,
        source_rules: SourceRules::NONE,
        failed_head: FailedHeadPolicy::DEFAULT,
        queue_class: QueueClassRule::DEFAULT,
        keep_headers: Vec::new(),
        app: None,
        signal: None,
        response: AckResponse::Receipt,
        handshake: None,
    };
    Manifest {
        name: queue.pack.clone(),
        version: "1".to_owned(),
        imports: Vec::new(),
        limits: GuestLimits::DEFAULT,
        routes: vec![route],
        readers: Vec::new(),
        destinations: Vec::new(),
        settings: std::collections::BTreeMap::new(),
        state: None,
        forward: None,
        schedules: Vec::new(),
        flows: Vec::new(),
        api: Default::default(),
        connections: Vec::new(),
    }
}

fn print(report: &Report) {
    let order = if report.lanes == 0 { "unordered".to_owned() } else { format!("{} lanes", report.lanes) };
    println!("drain: {} runs, {order}, {} executors, no-op flow", report.items, report.workers);
    println!("  on       {}", report.machine.describe());
    println!("  with     {}", report.durability);
    let rows_per_claim = report.items as f64 / report.claims.max(1) as f64;
    println!(
        "  drained  {:>8.0}/s   ({:.1} s, {rows_per_claim:.0} rows/claim)",
        report.items_per_second, report.seconds
    );
}
