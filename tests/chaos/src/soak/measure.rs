//! Takes the samples of a soak, which `samples` then checks for growth.
//!
//! They come from `/proc`, the hosts' metrics, the database and *probes*, which are webhooks whose latency is timed.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env::{self, Env};
use parking_lot::Mutex;

use super::PROBE_PREFIX;
use super::samples::{Measure, Samples, WINDOWS};
use crate::check::Checker;
use crate::history::{Cause, Engine, Entry, Feature, Operation, Stage};
use crate::run::Run;
use crate::workload::Stream;
use crate::{RECOVERY_TIMEOUT, within};

/// Time between the end of one probe and the start of the next.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const MIB: f64 = 1_048_576.0;

/// Collects samples, and appends each to a file.
pub(super) struct Recorder<'a> {
    run: &'a Run,
    env: Env,
    started_at: Duration,
    duration: Duration,
    file: File,
    pub(super) samples: Mutex<Samples>,
}

/// Counters whose rates are sampled.
struct Totals {
    at: Duration,
    operations: usize,
    /// CPU time of each host, in hundredths of a second.
    ticks: Vec<f64>,
}

impl<'a> Recorder<'a> {
    pub(super) fn start(run: &'a Run, duration: Duration) -> anyhow::Result<Self> {
        let mut file = File::create(run.dir.join("samples.csv"))?;
        writeln!(file, "second,measure,subject,value")?;
        let env = Env::system();
        Ok(Self { run, started_at: env.clock.monotonic(), env, duration, file, samples: Mutex::default() })
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.env.clock.monotonic() - self.started_at
    }

    fn add(&self, measure: Measure, subject: &str, value: f64) -> anyhow::Result<()> {
        let elapsed = self.elapsed();
        let window = (elapsed.div_duration_f64(self.duration) * WINDOWS as f64) as usize;
        self.samples.lock().add(window.min(WINDOWS - 1), measure, subject, value);
        let line = format!("{:.1},{measure:?},{subject},{value:.2}\n", elapsed.as_secs_f64());
        Ok((&self.file).write_all(line.as_bytes())?)
    }

    /// Measures latency with one webhook after the other. Each has its own source, so none waits for a lane.
    pub(super) async fn probe(
        &self,
        mut stream: Stream<'_>,
        subject: &str,
        stop: &impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let history = &self.run.driver.history;
        for number in (0_u64..).take_while(|_| !stop()) {
            let operation = Operation::new(Feature::Flow, &format!("{PROBE_PREFIX}{subject}-{number}"), 0);
            let (id, position, start) = (operation.id.clone(), history.position(), self.elapsed());
            let milliseconds = || (self.elapsed() - start).as_secs_f64() * 1_000.0;
            stream.post_to_pack("ledger", Operation { stages: vec![Stage::Single], ..operation }).await?;
            self.add(Measure::AcknowledgementMs, subject, milliseconds())?;
            let report = history.wait_for(position, |entry| {
                matches!(entry, Entry::Received(receipt) if receipt.effect.id == id && receipt.effect.cause == Cause::Request)
            });
            within(RECOVERY_TIMEOUT, report).await.with_context(|| format!("waiting for {id}"))?;
            self.add(Measure::EndToEndMs, subject, milliseconds())?;
            env::sleep(PROBE_PAUSE).await;
        }
        Ok(())
    }

    /// Samples the hosts and the database once per `interval`, and prints every sixth sample.
    pub(super) async fn sample(&self, interval: Duration, stop: &impl Fn() -> bool) -> anyhow::Result<()> {
        let mut previous = self.totals().await?;
        for number in (1_u64..).take_while(|_| !stop()) {
            env::sleep(interval).await;
            let totals = self.totals().await?;
            let seconds = (totals.at - previous.at).as_secs_f64();
            let rate = (totals.operations - previous.operations) as f64 / seconds;
            self.add(Measure::OperationsPerSecond, "clients", rate)?;
            let mut progress = format!("{rate:.0} operations/s, database {:.0} MiB", self.sample_database().await?);
            for (index, (now, before)) in totals.ticks.iter().zip(&previous.ticks).enumerate() {
                progress += &self.sample_host(index, (now - before) / seconds).await?;
            }
            if number.is_multiple_of(6) {
                let minutes = [self.elapsed(), self.duration].map(|time| time.as_secs_f64() / 60.0);
                eprintln!("{:?}: minute {:.1} of {:.0}: {progress}", self.run.engine, minutes[0], minutes[1]);
            }
            previous = totals;
        }
        Ok(())
    }

    async fn totals(&self) -> anyhow::Result<Totals> {
        let mut ticks = Vec::new();
        for index in 0..self.run.cluster.hosts.len() {
            let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid(index).await?))?;
            // The name may contain spaces. The 12th and 13th fields after it are the times in user and kernel mode.
            let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
            ticks.push(fields.skip(11).take(2).map(str::parse::<f64>).sum::<Result<_, _>>()?);
        }
        Ok(Totals { at: self.elapsed(), operations: self.run.driver.check(Checker::acknowledged_operations), ticks })
    }

    /// Fails if the host has exited.
    async fn pid(&self, host: usize) -> anyhow::Result<i32> {
        let mut process = self.run.cluster.hosts[host].process.lock().await;
        process.is_running()?;
        Ok(process.child.pid()?.as_raw_nonzero().get())
    }

    /// Returns a summary for the progress line.
    async fn sample_host(&self, index: usize, cpu_percent: f64) -> anyhow::Result<String> {
        let (host, pid) = (&self.run.cluster.hosts[index], self.pid(index).await?);
        let data = host.command().data.clone();
        let mut values = env::spawn_blocking(move || inspect(pid, &data)).await??;
        values.push((Measure::MetricSeries, host.metrics().await?.series().count() as f64));
        values.push((Measure::CpuPercent, cpu_percent));
        let mut summary = format!("; host {index}: {cpu_percent:.0}% CPU");
        for (measure, value) in values {
            self.add(measure, &format!("host {index}"), value)?;
            match measure {
                Measure::MemoryMib => summary += &format!(", {value:.0} MiB"),
                Measure::Descriptors => summary += &format!(", {value} descriptors"),
                _ => {}
            }
        }
        Ok(summary)
    }

    /// Returns the size of the database in MiB.
    async fn sample_database(&self) -> anyhow::Result<f64> {
        let Run { cluster, engine, dir, .. } = self.run;
        let size = match engine {
            Engine::Sqlite => "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size",
            Engine::Postgres => "SELECT pg_database_size(current_database())",
            _ => {
                "SELECT sum(data_length + index_length) FROM information_schema.tables WHERE table_schema = DATABASE()"
            }
        };
        let size = cluster.query_number(size).await? as f64 / MIB;
        self.add(Measure::DatabaseMib, "database", size)?;
        let runs =
            cluster.query_number("SELECT coalesce(sum(count), 0) FROM work_item_counter WHERE work_type > 0").await?;
        self.add(Measure::StoredRuns, "database", runs as f64)?;
        let objects = ["blobs", "checkpoints"].map(|name| dir.join(name));
        let objects = env::spawn_blocking(move || objects.iter().map(|path| size_of_tree(path)).sum::<u64>()).await?;
        self.add(Measure::DirectoryMib, "object store", objects as f64 / MIB)?;
        Ok(size)
    }
}

/// Measures a process and its data directory.
fn inspect(pid: i32, data: &Path) -> anyhow::Result<Vec<(Measure, f64)>> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = |name: &str| {
        let value =
            status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<f64>().ok());
        value.with_context(|| format!("the status of process {pid} has no {name}"))
    };
    Ok(vec![
        (Measure::MemoryMib, (field("RssAnon:")? + field("RssShmem:")?) / 1_024.0),
        (Measure::ResidentMib, field("VmRSS:")? / 1_024.0),
        (Measure::Threads, field("Threads:")?),
        (Measure::Descriptors, fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64),
        (Measure::Mappings, fs::read_to_string(format!("/proc/{pid}/maps"))?.lines().count() as f64),
        (Measure::DirectoryMib, size_of_tree(data) as f64 / MIB),
    ])
}

/// Returns the size of the files at and below `path`. Those that disappear meanwhile count as empty.
fn size_of_tree(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of_tree(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}
