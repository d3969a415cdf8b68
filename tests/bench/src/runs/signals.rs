//! The part of `forebay-bench runs` that measures the memory of runs that wait for signals, and the cost of one signal
//! while few and while many runs wait.

use std::time::Duration;

use anyhow::ensure;
use forebay_platform::env;
use serde::Serialize;
use serde_json::{Value, json};

use super::Latency;
use super::host::Host;
use crate::peers::cpu_time;
use crate::report::memory_mib;

/// The runs that are signalled wait in groups of this size.
const GROUP: u32 = 100;
/// Runs that sleep and finish fill the host's caches and buffers first, up to this many.
const WARM_UP_RUNS_MAX: u32 = 20_000;
/// Time for the host to become idle, and for its allocator to return memory.
const REST: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
pub(super) struct Report {
    runs: u32,
    /// Resident memory after the start, after the warm-up, with all runs waiting, and after a restart with them.
    new_mib: u64,
    warm_mib: u64,
    waiting_mib: u64,
    restarted_mib: u64,
    few: Cost,
    many: Cost,
}

#[derive(Debug, Serialize)]
struct Cost {
    /// From sending a signal to its `202`.
    stored: Latency,
    /// From sending it to receiving its run's result.
    finished: Latency,
    /// The host's CPU time for all of that, per signal.
    cpu_ms: f64,
}

pub(super) async fn measure(host: Host, runs: u32, samples: u32) -> anyhow::Result<Report> {
    let new_mib = memory_at_rest(&host).await?;
    let warm_up = runs.min(WARM_UP_RUNS_MAX);
    host.start_many(warm_up, |_| json!({"ops": [{"sleep": 1}]})).await?;
    host.wait_until_count("succeeded", warm_up).await?;
    let few = measure_cost(&host, 0, samples).await?;
    let warm_mib = memory_at_rest(&host).await?;

    eprintln!("starting {runs} runs");
    host.start_many(runs, |index| json!({"ops": [wait(&index.to_string())]})).await?;
    host.wait_until_count("waiting", runs).await?;
    let waiting_mib = memory_at_rest(&host).await?;
    let many = measure_cost(&host, runs, samples).await?;

    let host = host.restart().await?;
    let restarted_mib = memory_at_rest(&host).await?;
    host.connect_to_intake().await?.post("go", &json!({"key": "0"}), 202).await?;
    host.wait_until_count("waiting", runs - 1).await?;
    Ok(Report { runs, new_mib, warm_mib, waiting_mib, restarted_mib, few, many })
}

fn wait(key: &str) -> Value {
    json!({"wait": {"name": "go", "key": key, "timeout_ms": 86_400_000}})
}

async fn memory_at_rest(host: &Host) -> anyhow::Result<u64> {
    env::sleep(REST).await;
    memory_mib(&host.process, "VmRSS")
}

/// Signals runs one at a time, while `others` keep waiting.
async fn measure_cost(host: &Host, others: u32, samples: u32) -> anyhow::Result<Cost> {
    let pid = [host.process.pid()?.as_raw_nonzero().get().cast_unsigned()];
    let (mut stored, mut finished, mut cpu) = (Vec::new(), Vec::new(), Duration::ZERO);
    let mut client = host.connect().await?;
    for first in (0..samples).step_by(GROUP as usize) {
        let mut group = Vec::new();
        for index in first..first + GROUP {
            let key = format!("sample-{others}-{index}");
            group.push((client.start(json!([wait(&key), "return_results"])).await?, json!({"key": key})));
        }
        host.wait_until_count("waiting", others + GROUP).await?;
        let cpu_before = cpu_time(&pid);
        for (run, signal) in group {
            let start = host.now();
            client.intake.post("go", &signal, 202).await?;
            stored.push(host.now() - start);
            let result = client.result(&run).await?;
            finished.push(host.now() - start);
            ensure!(result == json!([format!("signal {signal}")]), "{run} received {result} instead of {signal}");
        }
        cpu += cpu_time(&pid) - cpu_before;
    }
    let cpu_ms = cpu.as_secs_f64() * 1_000.0 / stored.len() as f64;
    Ok(Cost { stored: Latency::of(stored), finished: Latency::of(finished), cpu_ms })
}

impl Report {
    pub(super) fn print(&self) {
        let Self { runs, new_mib, warm_mib, waiting_mib, restarted_mib, few, many } = self;
        let added = waiting_mib.cast_signed() - warm_mib.cast_signed();
        println!("  signals  {runs} waiting runs add {added} MiB to a warm host");
        println!(
            "           new {new_mib} MiB, warm {warm_mib}, waiting {waiting_mib}, after a restart {restarted_mib}"
        );
        for (waiting, Cost { stored, finished, cpu_ms }) in [(GROUP, few), (runs + GROUP, many)] {
            println!("           among {waiting}: stored {stored}; run finished {finished}; CPU {cpu_ms:.2} ms");
        }
        println!("           ratio {:.2} (p50 until finished)", many.finished.p50_ms / few.finished.p50_ms);
    }
}
