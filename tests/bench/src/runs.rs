//! `forebay-bench runs`: what it costs to wait for signals, to start children and to answer a caller.
//!
//! Each part has a new host on SQLite with default settings, and fails unless all of its runs end with the right result.

mod answers;
mod host;
mod signals;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, ValueEnum, value_parser};
use forebay_platform::env::Env;
use serde::Serialize;
use serde_json::json;

use self::host::Host;
use super::peers::host_binary;
use super::report::{Machine, median, peak_memory_mib};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the `scripted` or `ts-scripted` test pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// What to measure
    #[arg(long, value_name = "PARTS", value_delimiter = ',', default_value = "signals,fan-out,answers,callers")]
    parts: Vec<Part>,
    /// Number of runs that wait for signals
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// Number of children
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=100_000))]
    children: u32,
    /// Number of children that their parent awaits at a time [default: all]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    width: Option<u32>,
    /// Number of callers that wait for answers
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = value_parser!(u32).range(1..))]
    callers: u32,
    /// Number of requests behind each latency
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = value_parser!(u32).range(1..=1_000))]
    samples: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// The memory of waiting runs, and a signal's cost among few and many of them
    Signals,
    /// A run that awaits many children
    FanOut,
    /// A route that answers with its flow's response, against one that sends a receipt
    Answers,
    /// The latency of webhooks while many callers wait for answers
    Callers,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    signals: Option<signals::Report>,
    fan_out: Option<FanOut>,
    answers: Option<answers::Idle>,
    callers: Option<answers::Crowded>,
}

#[derive(Debug, Serialize)]
struct FanOut {
    children: u32,
    seconds: f64,
    peak_memory_mib: u64,
}

#[derive(Debug, Serialize)]
struct Latency {
    p50_ms: f64,
    p99_ms: f64,
}

impl Latency {
    fn of(mut samples: Vec<Duration>) -> Self {
        let ms = |time: &Duration| time.as_secs_f64() * 1_000.0;
        samples.sort_unstable();
        Self { p50_ms: median(samples.iter().map(ms)), p99_ms: ms(&samples[(samples.len() - 1) * 99 / 100]) }
    }
}

impl std::fmt::Display for Latency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "p50 {:.2} ms, p99 {:.2} ms", self.p50_ms, self.p99_ms)
    }
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let mut report = Report { machine: Machine::detect(), signals: None, fan_out: None, answers: None, callers: None };
    for part in &args.parts {
        eprintln!("measuring {part:?}");
        let host = Host::start(host_binary(args.binary.as_deref())?, &args.pack, env).await?;
        match part {
            Part::Signals => report.signals = Some(signals::measure(host, args.runs, args.samples).await?),
            Part::FanOut => report.fan_out = Some(fan_out(&host, args.children, args.width).await?),
            Part::Answers => report.answers = Some(answers::measure_idle(&host, args.samples).await?),
            Part::Callers => report.callers = Some(answers::measure_crowded(&host, args.callers, args.samples).await?),
        }
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print(&report);
    }
    Ok(())
}

async fn fan_out(host: &Host, children: u32, width: Option<u32>) -> anyhow::Result<FanOut> {
    let child = json!({"child": {"ops": [{"result": "{index}"}]}});
    let ops =
        json!([{"repeat": {"times": children, "width": width.unwrap_or(children), "op": child}}, "return_results"]);
    let mut client = host.connect().await?;
    let start = host.now();
    let parent = client.start(ops).await?;
    let result = client.result(&parent).await?;
    let seconds = (host.now() - start).as_secs_f64();
    ensure!(result == json!([children.to_string()]), "of {children} children, {result} succeeded");
    host.wait_until_count("succeeded", children + 1).await?;
    Ok(FanOut { children, seconds, peak_memory_mib: peak_memory_mib(&host.process)? })
}

fn print(Report { machine, signals, fan_out, answers, callers }: &Report) {
    println!("runs: signals, children and answers");
    println!("  on       {}", machine.describe());
    if let Some(signals) = signals {
        signals.print();
    }
    if let Some(FanOut { children, seconds, peak_memory_mib }) = fan_out {
        println!("  fan-out  {children} children in {seconds:.1} s, peak memory {peak_memory_mib} MiB");
    }
    if let Some(answers) = answers {
        answers.print();
    }
    if let Some(callers) = callers {
        callers.print();
    }
}
