//! Measures one row on one running system. Every system goes through the same code.

use std::cell::Cell;
use std::time::Duration;

use anyhow::ensure;
use forebay_platform::env::{self, Env};
use serde::Serialize;

use super::systems::Running;
use super::usage;
use super::workload::{Api, POLL_INTERVAL, Pushes, now};
use super::{Metric, Row};
use crate::report::median;

/// Size of the first batch of the warm-up.
const FIRST_BATCH_FLOWS: u64 = 64;
/// Limits the steps of the warm-up's flows, so that it takes no longer for rows with long flows.
const WARM_UP_STEPS_MAX: u32 = 5;
const MEMORY_INTERVAL: Duration = Duration::from_millis(200);

/// The result of one measurement.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Sample {
    /// In the unit of the row's [`Metric`].
    pub(super) value: f64,
    pub(super) flows: u64,
    pub(super) cpu_ms_per_flow: f64,
    pub(super) peak_memory_mib: u64,
    /// Steps that reached the API more than once.
    pub(super) repeated_steps: u64,
}

pub(super) struct Measurement<'a> {
    pub(super) row: &'a Row,
    pub(super) system: &'a Running,
    /// Whether the flows of a key must not overlap.
    pub(super) is_ordered: bool,
    /// The roots of the system's process trees.
    pub(super) pids: Vec<u32>,
    pub(super) api: &'a Api,
    /// The approximate duration, without the warm-up.
    pub(super) duration: Duration,
    pub(super) env: &'a Env,
}

impl Measurement<'_> {
    /// Warms the system up, measures it and verifies its work. Never returns if the system stalls.
    pub(super) async fn run(&self) -> anyhow::Result<Sample> {
        let peak_memory_mib = Cell::new(0);
        let sample_memory = || peak_memory_mib.set(peak_memory_mib.get().max(usage::memory_mib(&self.pids)));
        let watch_memory = async {
            loop {
                env::sleep(MEMORY_INTERVAL).await;
                sample_memory();
            }
        };
        let work = async {
            let (warm_up_flows, rate) = self.warm_up().await?;
            let cpu_before = usage::cpu_time(&self.pids);
            let (flows, value) = match self.row.metric {
                Metric::Throughput => self.measure_throughput(warm_up_flows, rate).await?,
                Metric::Latency => self.measure_latency(warm_up_flows).await?,
            };
            let cpu = usage::cpu_time(&self.pids).saturating_sub(cpu_before);
            anyhow::Ok((warm_up_flows + flows, flows, value, cpu))
        };
        let (total, flows, value, cpu) = tokio::select! {
            result = work => result?,
            never = watch_memory => never,
        };
        sample_memory();
        Ok(Sample {
            value,
            flows,
            cpu_ms_per_flow: cpu.as_secs_f64() * 1_000.0 / flows as f64,
            peak_memory_mib: peak_memory_mib.get(),
            repeated_steps: self.verify(total).await?,
        })
    }

    /// Runs growing batches for at least half of the duration. Returns their flows, and the rate of the last batch.
    async fn warm_up(&self) -> anyhow::Result<(u64, f64)> {
        let pushes = Pushes::new("warm-up", self.row.steps.min(WARM_UP_STEPS_MAX), self.row.keys);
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

    /// Returns the number of flows and their rate.
    ///
    /// The number is fixed in advance, because a system may accept pushes many times faster than it runs their flows.
    async fn measure_throughput(&self, earlier_flows: u64, expected_rate: f64) -> anyhow::Result<(u64, f64)> {
        let flows = ((expected_rate * self.duration.as_secs_f64()) as u64).max(FIRST_BATCH_FLOWS);
        let pushes = Pushes::new("flow", self.row.steps, self.row.keys);
        Ok((flows, self.run_batch(&pushes, earlier_flows, flows).await?))
    }

    /// Runs one flow at a time. Returns their number, and the median time to the last step in milliseconds.
    async fn measure_latency(&self, earlier_flows: u64) -> anyhow::Result<(u64, f64)> {
        let pushes = Pushes::new("flow", self.row.steps, self.row.keys);
        let end = now() + self.duration;
        let mut times_ms = Vec::new();
        for intake in self.system.intakes.iter().cycle() {
            times_ms.push(self.api.time_flow(&pushes, intake, self.env).await?.as_secs_f64() * 1_000.0);
            self.wait_until_finished(earlier_flows + times_ms.len() as u64).await?;
            if now() >= end && times_ms.len().is_multiple_of(self.system.intakes.len()) {
                break;
            }
        }
        Ok((times_ms.len() as u64, median(times_ms)))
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

    /// Checks that `total` flows succeeded and made all of their steps. Returns the number of repeated steps.
    async fn verify(&self, total: u64) -> anyhow::Result<u64> {
        while self.system.succeeded().await? < total {
            env::sleep(10 * POLL_INTERVAL).await;
        }
        let progress = self.api.progress().await?;
        let expected = if self.row.steps == 0 { 0 } else { total };
        ensure!(progress.completed == expected, "{} of {expected} flows made all steps", progress.completed);
        ensure!(!self.is_ordered || progress.overlapping == 0, "flows with the same key overlapped");
        Ok(progress.repeated)
    }
}
