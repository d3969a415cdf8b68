//! `forebay-bench tenants`: the latency of a quiet tenant behind another tenant's backlog.
//!
//! Latency runs from the start of the enqueue until the outcome is stored. The flow is native and CPU-bound, and has
//! its own runtime, as guests do in the host.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use forebay_core::model::failure::Failure;
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::Manifest;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::reading::{Reading, RequestedRead};
use forebay_core::model::work_item::WorkState;
use forebay_executor::service::WorkItemService;
use forebay_executor::stubs::DisabledTransport;
use forebay_executor::{ExecuteOptions, ExecutorDeps, Flow, Generations, ResidencyOptions, Residents};
use forebay_platform::env::{self, Env};
use forebay_publisher::StepLanes;
use forebay_scheduler::ClaimOptions;
use forebay_supervisor::Pool;
use forebay_wasm::{Deadline, FlowOutput, Invocation, RunOutcome, Segment};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use serde::Serialize;
use tokio::runtime::{Handle, Runtime};

use super::drain::manifest;
use super::queue::{self, Database, Queue, StoreArguments};
use super::report::Machine;

/// Events that the quiet tenant sends, one at a time, for each backlog size.
const SAMPLES: usize = 21;
/// Time for the backlog to occupy all executors.
const WARM_UP: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments for `forebay-bench tenants`.
#[derive(Debug, Clone, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: StoreArguments,
    /// Backlog sizes of the busy tenant
    #[arg(long, value_name = "N,..", value_delimiter = ',', default_value = "0,5000,50000")]
    backlog: Vec<u64>,
    /// Time for which each event occupies a thread, in milliseconds
    #[arg(long, value_name = "N", default_value_t = 4)]
    event_ms: u64,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    database: Database,
    event_ms: u64,
    runs: Vec<Run>,
}

#[derive(Debug, Serialize)]
struct Run {
    backlog: u64,
    /// Events still waiting after the last sample. If there are none, some samples had no competition.
    remaining: u64,
    median_ms: f64,
    max_ms: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let server = queue::start_server(args.common.database)?;
    let mut runs = Vec::new();
    for &backlog in &args.backlog {
        let queue = Queue::open(server.as_ref(), env).await?;
        let runtime = Runtime::new()?;
        let run = measure(&queue, backlog, Duration::from_millis(args.event_ms), runtime.handle().clone()).await;
        runtime.shutdown_background();
        queue.store.close().await;
        runs.push(run?);
    }
    let report = Report { machine: Machine::detect(), database: args.common.database, event_ms: args.event_ms, runs };
    if args.common.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }
    println!("tenants: a quiet tenant behind another's backlog, {} ms per event", report.event_ms);
    println!("  on       {}", report.machine.describe());
    println!("  with     {}", report.database.durability());
    for Run { backlog, remaining, median_ms, max_ms } in report.runs {
        println!(
            "  behind {backlog:>7}   median {median_ms:>6.1} ms   max {max_ms:>6.1} ms   ({remaining} still waiting)"
        );
    }
    Ok(())
}

async fn measure(queue: &Queue, backlog: u64, duration: Duration, runtime: Handle) -> anyhow::Result<Run> {
    let (store, env) = (&queue.store, &queue.env);
    let quiet: TenantName = "quiet".parse()?;
    store.packs().ensure_tenants(std::slice::from_ref(&quiet), env.now()).await?;
    queue.fill("backlog", backlog, QueueClass::Default, |_| None).await?;
    let generations = Generations::default();
    let flow = BusyFlow { manifest: Arc::new(manifest(queue)), duration, env: env.clone() };
    generations.insert(queue.pack.clone(), queue.generation, Arc::new(flow));
    let tenants = forebay_tenants::testing::tenants(&queue.store, queue.dir(), &queue.env).await;
    let deps = ExecutorDeps {
        residents: Residents::new(ResidencyOptions::default(), queue.env.clone()),
        lanes: StepLanes::new([], queue.store.clone()),
        resources: Arc::clone(tenants.resources()),
        pack: queue.pack.clone(),
        options: ExecuteOptions::default(),
        service: WorkItemService::new(store.clone()),
        generations,
        env: env.clone(),
        transport: Arc::new(DisabledTransport),
        runtime,
    };
    let pool = Pool::start(ClaimOptions::default(), deps);
    env::sleep(WARM_UP).await;
    let mut latencies = Vec::new();
    for sample in 0..SAMPLES {
        let start = env.clock.monotonic();
        let id = queue.enqueue_for(&quiet, &format!("quiet-{sample}")).await?;
        while store.queries().work_item(id).await?.context("the work item was not stored")?.state != WorkState::Done {
            env::sleep(POLL_INTERVAL).await;
        }
        latencies.push((env.clock.monotonic() - start).as_secs_f64() * 1_000.0);
    }
    let remaining = store.queries().stats().await?.work_items[&WorkState::Ready];
    pool.drain(SHUTDOWN_TIMEOUT).await;
    latencies.sort_by(f64::total_cmp);
    Ok(Run { backlog, remaining, median_ms: latencies[SAMPLES / 2], max_ms: latencies[SAMPLES - 1] })
}

/// A flow that spins for `duration` and emits nothing.
struct BusyFlow {
    manifest: Arc<Manifest>,
    duration: Duration,
    env: Env,
}

impl Flow for BusyFlow {
    fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    fn prepare<'a>(&'a self, _: Invocation<'a>, _: Deadline) -> BoxFuture<'a, Result<Vec<RequestedRead>, Failure>> {
        ready(Ok(Vec::new())).boxed()
    }

    fn run<'a>(&'a self, _: Invocation<'a>, _: &'a [Reading], _: Deadline) -> BoxFuture<'a, Segment> {
        let end = self.env.clock.monotonic() + self.duration;
        while self.env.clock.monotonic() < end {
            std::hint::spin_loop();
        }
        ready(Ok(RunOutcome::Completed(FlowOutput::EMPTY)).into()).boxed()
    }
}
