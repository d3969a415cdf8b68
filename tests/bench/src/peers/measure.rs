//! Measures one row of `forebay-bench peers` on one running system: Forebay, Restate or DBOS. Every system goes through
//! the same code.
//!
//! It warms the system up, sends the *pushes* that each start a flow, and verifies that all flows made their steps.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env::{self, Env};
use forebay_testkit::database::DatabaseServer;
use serde::Serialize;

use super::rows::{Flow, Metric, Row, Traffic};
use super::systems::Running;
use super::usage::{self, DatabaseWork, Sleeps};
use super::workload::{Api, POLL_INTERVAL, Progress, Pushes, now};
use crate::report::median;

/// Size of the first batch of the warm-up.
const FIRST_BATCH_FLOWS: u64 = 64;
/// Limits the steps of the warm-up's flows, so that it takes no longer for rows with long flows.
const WARM_UP_STEPS_MAX: u32 = 5;
/// For each sample, the kernel walks the page tables of the system's processes, which takes CPU time from them.
const MEMORY_INTERVAL: Duration = Duration::from_millis(500);

/// The result of one measurement.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Sample {
    /// In the unit of the row's [`Metric`].
    pub(super) value: f64,
    pub(super) flows: u64,
    pub(super) cpu_ms_per_flow: f64,
    /// Voluntary context switches of all threads.
    pub(super) sleeps_per_flow: f64,
    pub(super) page_faults_per_flow: f64,
    /// Proportional memory, which counts a shared page once.
    pub(super) peak_memory_mib: u64,
    /// Steps that reached the API more than once.
    pub(super) repeated_steps: u64,
    /// Requests that the API refused.
    pub(super) refusals: u64,
    /// Number of Forebay's journal replays. `None` for a peer.
    pub(super) replays: Option<u64>,
    /// `None` unless the row has a fixed number of flows.
    pub(super) flow_times: Option<FlowTimes>,
    /// `None` unless the row is on PostgreSQL.
    pub(super) database_work_per_flow: Option<DatabaseWork>,
}

/// The times from sending a push until the API has answered its last step.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct FlowTimes {
    pub(super) median_ms: f64,
    pub(super) p99_ms: f64,
}

/// What the flows after the warm-up have achieved.
struct Measured {
    flows: u64,
    /// In the unit of the row's [`Metric`].
    value: f64,
    flow_times: Option<FlowTimes>,
}

pub(super) struct Measurement<'a> {
    pub(super) row: &'a Row,
    pub(super) system: &'a Running,
    /// Whether the flows of a key must not overlap.
    pub(super) is_ordered: bool,
    /// The roots of the system's process trees.
    pub(super) pids: Vec<u32>,
    pub(super) api: &'a Api,
    pub(super) postgres: Option<&'a DatabaseServer>,
    /// The approximate duration, without the warm-up.
    pub(super) duration: Duration,
    pub(super) env: &'a Env,
}

impl Measurement<'_> {
    /// Warms the system up, measures it and verifies its work. Never returns if the system stalls.
    pub(super) async fn run(&self) -> anyhow::Result<Sample> {
        let mut measurement = pin!(self.measure());
        let mut peak_memory_mib = 0;
        loop {
            let result = tokio::time::timeout(MEMORY_INTERVAL, &mut measurement).await;
            peak_memory_mib = peak_memory_mib.max(usage::memory_mib(&self.pids)?);
            if let Ok(sample) = result {
                return Ok(Sample { peak_memory_mib, ..sample? });
            }
        }
    }

    /// Returns a sample without its memory.
    async fn measure(&self) -> anyhow::Result<Sample> {
        let (warm_up_flows, rate) = self.warm_up().await?;
        let replays_before = self.system.replays().await?;
        let work_before = self.postgres.map(DatabaseWork::so_far).transpose()?;
        let sleeps_before = Sleeps::so_far(&self.pids);
        let faults_before = usage::page_faults(&self.pids);
        let cpu_before = usage::cpu_time(&self.pids);
        let Measured { flows, value, flow_times } = match (self.row.traffic, self.row.metric) {
            (Some(traffic), _) => self.measure_traffic(&traffic).await?,
            (None, Metric::Throughput) => self.measure_throughput(warm_up_flows, rate).await?,
            (None, _) => self.measure_latency(warm_up_flows).await?,
        };
        let cpu = usage::cpu_time(&self.pids).saturating_sub(cpu_before);
        let faults = usage::page_faults(&self.pids).saturating_sub(faults_before);
        let sleeps = Sleeps::so_far(&self.pids).since(&sleeps_before);
        let work_after = self.postgres.map(DatabaseWork::so_far).transpose()?;
        let replays_after = self.system.replays().await?;
        let progress = self.verify(warm_up_flows + flows).await?;
        Ok(Sample {
            value,
            flows,
            cpu_ms_per_flow: cpu.as_secs_f64() * 1_000.0 / flows as f64,
            sleeps_per_flow: sleeps as f64 / flows as f64,
            page_faults_per_flow: faults as f64 / flows as f64,
            peak_memory_mib: 0,
            repeated_steps: progress.repeated,
            refusals: progress.refused,
            replays: replays_after.zip(replays_before).map(|(after, before)| after - before),
            flow_times,
            database_work_per_flow: work_after.zip(work_before).map(|(after, before)| after.per_flow(before, flows)),
        })
    }

    fn pushes(&self, name: &'static str, steps: u32) -> Pushes {
        let mut pushes = Pushes::new(name, steps, self.row.keys);
        pushes.is_parallel = self.row.flow == Flow::Parallel;
        pushes
    }

    /// Runs the row's warm-up flows, or else growing batches for at least half of the duration. Returns the number of
    /// flows, and the rate of the last batch.
    async fn warm_up(&self) -> anyhow::Result<(u64, f64)> {
        let pushes = self.pushes("warm-up", self.row.steps.min(WARM_UP_STEPS_MAX));
        if let Some(Traffic { warm_up_flows, .. }) = self.row.traffic {
            return Ok((warm_up_flows, self.run_batch(&pushes, 0, warm_up_flows).await?));
        }
        // The first flows open connections and may wait for a leader, so they do not count towards the time.
        let mut rate = self.run_batch(&pushes, 0, FIRST_BATCH_FLOWS).await?;
        let mut total = FIRST_BATCH_FLOWS;
        let end = now() + self.duration / 2;
        while let Some(remaining) = end.checked_sub(now()) {
            // The last batch is not much longer than necessary, but long enough to give a useful rate.
            let fitting = (rate * remaining.max(self.duration / 4).as_secs_f64()) as u64;
            let flows = total.min(fitting).max(FIRST_BATCH_FLOWS);
            rate = self.run_batch(&pushes, total, flows).await?;
            total += flows;
        }
        Ok((total, rate))
    }

    /// Runs a fixed number of flows against an API that takes time.
    async fn measure_traffic(&self, traffic: &Traffic) -> anyhow::Result<Measured> {
        self.api.set_behavior(&traffic.api).await?;
        let mut pushes = self.pushes("flow", self.row.steps);
        pushes.interval = traffic.flows_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate);
        let start = now();
        let sent = pushes.send(traffic.flows, &self.system.intakes).await?;
        self.wait_until_finished(traffic.warm_up_flows + traffic.flows).await?;
        let seconds = (now() - start).as_secs_f64();

        let answered = self.api.answer_times().await?;
        let mut times_ms = Vec::new();
        for (id, sent_at) in sent {
            let answered_at = answered.get(&id).with_context(|| format!("the API has not answered all of {id}"))?;
            times_ms.push(answered_at.saturating_sub(sent_at).as_secs_f64() * 1_000.0);
        }
        times_ms.sort_by(f64::total_cmp);
        let p99_ms = times_ms[(times_ms.len() * 99).div_ceil(100) - 1];
        let median_ms = median(times_ms);
        let value = if self.row.metric == Metric::FlowTime { median_ms } else { seconds };
        Ok(Measured { flows: traffic.flows, value, flow_times: Some(FlowTimes { median_ms, p99_ms }) })
    }

    /// Measures the rate of one batch.
    ///
    /// Its size is fixed in advance, because a system may accept pushes many times faster than it runs their flows.
    async fn measure_throughput(&self, earlier_flows: u64, expected_rate: f64) -> anyhow::Result<Measured> {
        let flows = ((expected_rate * self.duration.as_secs_f64()) as u64).max(FIRST_BATCH_FLOWS);
        let pushes = self.pushes("flow", self.row.steps);
        Ok(Measured { flows, value: self.run_batch(&pushes, earlier_flows, flows).await?, flow_times: None })
    }

    /// Runs one flow at a time, and measures the median time to the last step.
    async fn measure_latency(&self, earlier_flows: u64) -> anyhow::Result<Measured> {
        let pushes = self.pushes("flow", self.row.steps);
        let end = now() + self.duration;
        let mut times_ms = Vec::new();
        for intake in self.system.intakes.iter().cycle() {
            times_ms.push(self.api.time_flow(&pushes, intake, self.env).await?.as_secs_f64() * 1_000.0);
            self.wait_until_finished(earlier_flows + times_ms.len() as u64).await?;
            if now() >= end && times_ms.len().is_multiple_of(self.system.intakes.len()) {
                break;
            }
        }
        Ok(Measured { flows: times_ms.len() as u64, value: median(times_ms), flow_times: None })
    }

    /// Returns the flows per second, from the first push until the last flow has finished.
    async fn run_batch(&self, pushes: &Pushes, earlier_flows: u64, flows: u64) -> anyhow::Result<f64> {
        let start = now();
        pushes.send(flows, &self.system.intakes).await?;
        self.wait_until_finished(earlier_flows + flows).await?;
        Ok(flows as f64 / (now() - start).as_secs_f64())
    }

    async fn wait_until_finished(&self, total: u64) -> anyhow::Result<()> {
        while self.system.finished().await? < total {
            // Fails at once if the flows are sending wrong data.
            self.api.progress().await?;
            env::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Checks that `total` flows succeeded and made all of their steps. Returns what the API has seen.
    async fn verify(&self, total: u64) -> anyhow::Result<Progress> {
        while self.system.succeeded().await? < total {
            env::sleep(10 * POLL_INTERVAL).await;
        }
        let progress = self.api.progress().await?;
        let expected = if self.row.steps == 0 { 0 } else { total };
        ensure!(progress.completed == expected, "{} of {expected} flows made all steps", progress.completed);
        ensure!(!self.is_ordered || progress.overlapping == 0, "flows with the same key overlapped");
        Ok(progress)
    }
}
