//! `forebay-bench guest`: guest execution costs.
//!
//! Measures the time of a call, startup time from the compilation cache, and the effect of spinning guests on other
//! packs. Runs in-process, without a store or HTTP.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use forebay_core::model::event::Event;
use forebay_core::model::header::Header;
use forebay_core::model::ids::{EventId, ReceiptId};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_testkit::github::push_body;
use forebay_wasm::{
    CompileLimits, Deadline, GuestHost, GuestOptions, Invocation, LoadedGeneration, PackFile, SegmentEnd,
    time_slices_max,
};
use serde::Serialize;
use tokio::runtime::{Builder, Handle};

use super::report::Machine;

/// Body sizes to measure, in bytes.
const BODY_SIZES: [usize; 2] = [1_000, 6_900];
/// Number of unmeasured warm-up flows.
const WARM_UP: usize = 200;
/// Number of packs in the cached startup measurement.
const PACKS: u32 = 20;
/// Flow deadline. Only the spinning guests reach it.
const DEADLINE: Duration = Duration::from_secs(2);
/// Number of concurrent spinning guests.
const ATTACKERS: usize = 8;
/// Pause between the measured pack's flows.
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the github example pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// Path of the hostile test pack; enables the isolation measurement
    #[arg(long, value_name = "FILE")]
    hostile: Option<PathBuf>,
    /// Path of the ts-hello example pack, for comparison
    #[arg(long, value_name = "FILE")]
    js: Option<PathBuf>,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    flows: Vec<FlowReport>,
    start: StartupReport,
    attack: Option<AttackReport>,
}

/// Cost of one flow: `run` on a fresh instance.
#[derive(Debug, Serialize)]
struct FlowReport {
    pack: String,
    body_bytes: usize,
    component_bytes: usize,
    compile_ms: f64,
    fuel: u64,
    host_us: f64,
}

/// Startup time with all packs in the compilation cache.
#[derive(Debug, Serialize)]
struct StartupReport {
    packs: u32,
    compiled: u64,
    ms: f64,
}

/// Flow latency of a well-behaved pack, with and without spinning guests.
#[derive(Debug, Serialize)]
struct AttackReport {
    attackers: usize,
    alone_p50_us: f64,
    alone_p99_us: f64,
    attacked_p50_us: f64,
    attacked_p99_us: f64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let duration = Duration::from_secs(args.seconds);
    let cache = tempfile::tempdir()?;
    let options = options(cache.path().to_owned());
    let github = read_pack(&args.pack)?;
    let mut flows = Vec::new();
    for bytes in BODY_SIZES {
        let event = event(&github, &[("x-github-event", "push")], push_body(1, bytes));
        flows.push(measure_flow(&github, &event, &options, duration, env).await?);
    }
    if let Some(file) = &args.js {
        let js = read_pack(file)?;
        let event = event(&js, &[], br#"{"kind":"greeting","subject":"world"}"#.to_vec());
        flows.push(measure_flow(&js, &event, &options, duration, env).await?);
    }
    let start = measure_startup(&github, &options, env).await?;
    let attack = match &args.hostile {
        Some(file) => Some(measure_attack(&github, &read_pack(file)?, &options, duration, env).await?),
        None => None,
    };
    let report = Report { machine: Machine::detect(), flows, start, attack };
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

fn options(cache: PathBuf) -> GuestOptions {
    GuestOptions {
        cache_dir: cache,
        instances_max: 64,
        parked_max: 0,
        time_slices_max: time_slices_max(),
        memory_bytes_max: 64 * 1024 * 1024,
        budget_bytes: 4 << 30,
        compile_limits: CompileLimits::DEFAULT,
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn read_pack(file: &std::path::Path) -> anyhow::Result<PackFile> {
    let bytes = std::fs::read(file).with_context(|| file.display().to_string())?;
    Ok(PackFile::parse(&bytes)?)
}

fn event(pack: &PackFile, headers: &[(&str, &str)], body: Vec<u8>) -> Event {
    let header = |(name, value): &(&str, &str)| Header {
        name: (*name).to_owned(),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    Event {
        id: EventId::from_bytes([1; 16]),
        receipt_id: ReceiptId::from_bytes([2; 16]),
        tenant: "bench".parse().expect("valid tenant"),
        pack: pack.manifest.name.clone(),
        generation: GenerationNumber(1),
        route: pack.manifest.routes[0].path.clone(),
        source_key: Some("octo-org/repository-1".to_owned()),
        dedup_key: "delivery-1".to_owned(),
        event_type: None,
        payload_digest: [0; 32],
        identity: [0; 32],
        chain_route: None,
        collected: Vec::new(),
        content_type: "application/json".to_owned(),
        headers: headers.iter().map(header).collect(),
        body: body.into(),
        received_at: Timestamp::from_millis(1_700_000_000_000),
        trace: None,
    }
}

async fn host_flow(generation: &LoadedGeneration, event: &Event) -> anyhow::Result<()> {
    let deadline = Deadline::after(DEADLINE);
    let to_anyhow = |failure: forebay_core::model::failure::Failure| anyhow::anyhow!("{failure}");
    let invocation = Invocation::new(event, 1);
    generation.prepare(invocation, deadline.clone()).await.map_err(to_anyhow)?;
    match generation.run(invocation, &[], deadline).await.end {
        SegmentEnd::Ended(outcome) => outcome.map(drop).map_err(to_anyhow),
        SegmentEnd::Awaits(_) => Ok(()),
    }
}

/// Measures the mean time of a flow.
async fn measure_flow(
    pack: &PackFile,
    event: &Event,
    options: &GuestOptions,
    duration: Duration,
    env: &Env,
) -> anyhow::Result<FlowReport> {
    let guests = GuestHost::start(options.clone(), env.clone())?;
    let start = env.clock.monotonic();
    let manifest = Arc::new(pack.manifest.clone());
    let generation = guests.load(GenerationNumber(1), manifest, pack.component.clone()).await?;
    let compile_ms = (env.clock.monotonic() - start).as_secs_f64() * 1_000.0;
    for _ in 0..WARM_UP {
        host_flow(&generation, event).await?;
    }
    let start = env.clock.monotonic();
    let mut calls = 0_u32;
    while env.clock.monotonic() - start < duration {
        host_flow(&generation, event).await?;
        calls += 1;
    }
    let host_us = (env.clock.monotonic() - start).as_secs_f64() * 1e6 / f64::from(calls);
    let (_, prepare_fuel) = generation.metered_prepare(Invocation::new(event, 1), Deadline::after(DEADLINE)).await;
    let run_fuel = generation.run(Invocation::new(event, 1), &[], Deadline::after(DEADLINE)).await.fuel;
    Ok(FlowReport {
        pack: pack.manifest.name.to_string(),
        body_bytes: event.body.len(),
        component_bytes: pack.component.len(),
        compile_ms,
        fuel: prepare_fuel + run_fuel,
        host_us,
    })
}

/// Measures loading many distinct packs from a warm compilation cache.
async fn measure_startup(pack: &PackFile, options: &GuestOptions, env: &Env) -> anyhow::Result<StartupReport> {
    let components: Vec<Bytes> = (0..PACKS).map(|number| distinct_component(&pack.component, number)).collect();
    let load_all = async |guests: &GuestHost| -> anyhow::Result<Vec<Arc<LoadedGeneration>>> {
        let mut loaded = Vec::new();
        for (number, component) in (1..).zip(&components) {
            let manifest = Arc::new(pack.manifest.clone());
            loaded.push(guests.load(GenerationNumber(number), manifest, component.clone()).await?);
        }
        Ok(loaded)
    };
    load_all(&GuestHost::start(options.clone(), env.clone())?).await?;
    let start = env.clock.monotonic();
    let guests = GuestHost::start(options.clone(), env.clone())?;
    let loaded = load_all(&guests).await?;
    let ms = (env.clock.monotonic() - start).as_secs_f64() * 1_000.0;
    Ok(StartupReport { packs: u32::try_from(loaded.len())?, compiled: guests.compilation_count(), ms })
}

/// Appends a custom section, which changes the component's digest but not its behaviour.
fn distinct_component(component: &[u8], number: u32) -> Bytes {
    let mut bytes = component.to_vec();
    // Section ID 0, size 10: name length (1 byte), name (5) and payload (4).
    bytes.extend_from_slice(&[0, 10, 5]);
    bytes.extend_from_slice(b"bench");
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.into()
}

/// Runs the isolation measurement on a runtime sized like the host's guest runtime.
async fn measure_attack(
    neighbour: &PackFile,
    hostile: &PackFile,
    options: &GuestOptions,
    duration: Duration,
    env: &Env,
) -> anyhow::Result<AttackReport> {
    let runtime = Builder::new_multi_thread().worker_threads(cores() + 1).thread_name("guest").enable_all().build()?;
    let attack = run_attack(runtime.handle(), neighbour, hostile, options, duration, env).await;
    // Dropping a runtime blocks, which panics in async code.
    runtime.shutdown_background();
    attack
}

/// Measures the latency of `neighbour` with and without spinning guests.
async fn run_attack(
    runtime: &Handle,
    neighbour: &PackFile,
    hostile: &PackFile,
    options: &GuestOptions,
    duration: Duration,
    env: &Env,
) -> anyhow::Result<AttackReport> {
    let guests = GuestHost::start(options.clone(), env.clone())?;
    let load = async |pack: &PackFile, fuel: Option<u64>| {
        let mut manifest = pack.manifest.clone();
        manifest.limits.fuel = fuel.unwrap_or(manifest.limits.fuel);
        guests.load(GenerationNumber(1), Arc::new(manifest), pack.component.clone()).await
    };
    let (victim, spinner) = (load(neighbour, None).await?, load(hostile, Some(u64::MAX / 2)).await?);
    let push = Arc::new(event(neighbour, &[("x-github-event", "push")], push_body(1, BODY_SIZES[1])));
    let alone = latencies(runtime, &victim, &push, duration, env).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let loop_event = Arc::new(event(hostile, &[], br#"{"do":"loop"}"#.to_vec()));
    let attackers: Vec<_> = (0..ATTACKERS)
        .map(|_| {
            let (stop, spinner, loop_event) = (stop.clone(), spinner.clone(), loop_event.clone());
            env::spawn_on(runtime, "attacker", async move {
                while !stop.load(Ordering::Relaxed) {
                    // The flow is expected to hit its deadline.
                    let _ = host_flow(&spinner, &loop_event).await;
                }
            })
        })
        .collect();
    let attacked = latencies(runtime, &victim, &push, duration, env).await?;
    stop.store(true, Ordering::Relaxed);
    for attacker in attackers {
        attacker.await?;
    }
    Ok(AttackReport {
        attackers: ATTACKERS,
        alone_p50_us: quantile(&alone, 0.5),
        alone_p99_us: quantile(&alone, 0.99),
        attacked_p50_us: quantile(&attacked, 0.5),
        attacked_p99_us: quantile(&attacked, 0.99),
    })
}

/// Runs flows sequentially, each on its own task as an executor would. Returns the sorted latencies in microseconds.
async fn latencies(
    runtime: &Handle,
    generation: &Arc<LoadedGeneration>,
    event: &Arc<Event>,
    duration: Duration,
    env: &Env,
) -> anyhow::Result<Vec<f64>> {
    let start = env.clock.monotonic();
    let mut latencies = Vec::new();
    while env.clock.monotonic() - start < duration {
        let (generation, event) = (generation.clone(), event.clone());
        let spawned_at = env.clock.monotonic();
        env::spawn_on(runtime, "neighbour", async move { host_flow(&generation, &event).await }).await??;
        latencies.push((env.clock.monotonic() - spawned_at).as_secs_f64() * 1e6);
        env::sleep(PAUSE).await;
    }
    latencies.sort_by(f64::total_cmp);
    Ok(latencies)
}

/// Returns a quantile of the sorted samples, or 0 if there are none.
fn quantile(sorted: &[f64], quantile: f64) -> f64 {
    let Some(last) = sorted.len().checked_sub(1) else { return 0.0 };
    sorted[(last as f64 * quantile).round() as usize]
}

fn print(report: &Report) {
    println!("guest: `run` on a fresh instance");
    println!("  on       {}", report.machine.describe());
    for flow in &report.flows {
        println!("  {:<8} {:>6} B body: {:>8.1} us   fuel {}", flow.pack, flow.body_bytes, flow.host_us, flow.fuel);
        println!(
            "           component {} bytes, compiled and loaded in {:.0} ms",
            flow.component_bytes, flow.compile_ms
        );
    }
    let StartupReport { packs, compiled, ms } = report.start;
    println!("  start    {packs} packs from the cache in {ms:.0} ms, {compiled} of them compiled");
    if let Some(attack) = &report.attack {
        println!(
            "  attack   flow latency alone: p50 {:.0} us, p99 {:.0} us; with {} spinning guests: p50 {:.0} us, \
             p99 {:.0} us",
            attack.alone_p50_us, attack.alone_p99_us, attack.attackers, attack.attacked_p50_us, attack.attacked_p99_us
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_components_are_valid() {
        let component = wat::parse_str("(component)").unwrap();
        let (first, second) = (distinct_component(&component, 1), distinct_component(&component, 2));
        assert_ne!(first, second);
        wasmparser::Validator::new().validate_all(&first).unwrap();
    }
}
