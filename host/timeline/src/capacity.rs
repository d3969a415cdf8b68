//! Monitors host-wide resources: disk space, file descriptors, outbound connections ("channels"), and the buffer of
//! `ServiceEvidence`. That buffer holds measurements of how long messages have waited for their turn, and fills up
//! while they cannot be written to the database.
//!
//! One task samples them every second, and publishes a pressure level for each. The levels limit how many due messages
//! the shards may claim for sending. Each shard adds two levels of its own, for the write backlog of its RocksDB index
//! and for its attempts without an outcome.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::{DESCRIPTORS_FLOOR, DISK_FLOOR, PressureLevel, Resource, ResourcePressure};
use forebay_platform::env;
use metrics::{Gauge, Unit, describe_gauge, gauge};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::database::MemoryBudget;
use super::evidence::ServiceEvidence;
use super::watchers::spawn_watcher;
use forebay_publisher::{PublishLoad, Publisher};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pressure thresholds for open connections, as multiples of `channels_max`, which is the limit on requests in flight
/// plus that on idle connections.
///
/// A request may start connecting and then reuse an idle connection, leaving the new one to the pool. Two connections
/// per request are therefore normal for short periods.
const CHANNELS_TIGHT_FACTOR: usize = 2;
const CHANNELS_EXHAUSTED_FACTOR: usize = 4;

const DESCRIPTORS_FREE: &str = "forebay_descriptors_free";
const CHANNELS: &str = "forebay_publish_channels";
const CHANNELS_MAX: &str = "forebay_publish_channels_max";
const OUTCOMES_WAITING: &str = "forebay_publish_outcomes_waiting";
const CACHE_BYTES: &str = "forebay_timeline_memory_bytes";

/// Registers the descriptions of this module's metrics.
pub(super) fn describe() {
    describe_gauge!(DESCRIPTORS_FREE, "File descriptors still available to the process");
    describe_gauge!(CHANNELS_MAX, "Open connections to destinations at which claims stop");
    describe_gauge!(CHANNELS, "Open connections to destinations, active or idle");
    describe_gauge!(OUTCOMES_WAITING, "Finished attempts waiting for their outcome to be recorded");
    describe_gauge!(CACHE_BYTES, Unit::Bytes, "Memory used by the block cache and write buffers of all shards");
}

/// Minimum free resources, below which delivery is throttled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceFloors {
    /// Free bytes on the disk that holds the indexes.
    pub disk_bytes: u64,
    /// Free file descriptors.
    pub descriptors: u64,
}

impl Default for ResourceFloors {
    fn default() -> Self {
        Self { disk_bytes: DISK_FLOOR, descriptors: DESCRIPTORS_FLOOR }
    }
}

/// Samples host-wide resource usage.
#[derive(Clone)]
pub(super) struct ResourceMonitor {
    pub dir: PathBuf,
    pub floors: ResourceFloors,
    pub publisher: Publisher,
    pub memory: Arc<MemoryBudget>,
    pub evidence: Arc<ServiceEvidence>,
}

impl ResourceMonitor {
    /// Spawns the monitor, taking the first sample synchronously.
    pub(super) fn spawn(self, stop: &CancellationToken) -> watch::Receiver<ResourcePressure> {
        spawn_watcher("timeline capacity", self.measure(), stop, move |pressure, stop| {
            self.clone().watch(pressure, stop)
        })
    }

    /// Returns the current pressure and updates the gauges. A resource that cannot be measured counts as normal.
    pub(super) fn measure(&self) -> ResourcePressure {
        let PublishLoad { channels, channels_max, outcomes_waiting } = self.publisher.load();
        let descriptors = env::descriptors();
        let disk = env::disk(&self.dir).map(|capacity| PressureLevel::from_headroom(capacity, self.floors.disk_bytes));
        let descriptor_level =
            descriptors.map(|capacity| PressureLevel::from_free(capacity.free, self.floors.descriptors));
        if let Some(capacity) = descriptors {
            gauge!(DESCRIPTORS_FREE).set(capacity.free as f64);
        }
        gauge!(CHANNELS).set(channels as f64);
        gauge!(OUTCOMES_WAITING).set(outcomes_waiting as f64);
        let memory: Gauge = gauge!(CACHE_BYTES);
        memory.set(self.memory.used_bytes() as f64);
        let threshold = |factor: usize| channels_max.saturating_mul(factor) as u64;
        gauge!(CHANNELS_MAX).set(threshold(CHANNELS_EXHAUSTED_FACTOR) as f64);
        let channels = PressureLevel::from_usage(
            channels as u64,
            threshold(CHANNELS_TIGHT_FACTOR),
            threshold(CHANNELS_EXHAUSTED_FACTOR),
        );
        ResourcePressure::default()
            .with(Resource::Disk, disk.unwrap_or_default())
            .with(Resource::Descriptors, descriptor_level.unwrap_or_default())
            .with(Resource::Channels, channels)
            .with(Resource::ServiceEvidence, self.evidence.pressure())
    }

    /// Publishes a sample every [`SAMPLE_INTERVAL`] until `stop` is cancelled.
    async fn watch(self, pressure: watch::Sender<ResourcePressure>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let current = self.measure();
            let previous = pressure.send_replace(current);
            if previous != current {
                log_level_changes(&previous, &current);
            }
            tokio::select! {
                () = stop.cancelled() => {}
                () = env::sleep(SAMPLE_INTERVAL) => {}
            }
        }
    }
}

fn log_level_changes(previous: &ResourcePressure, current: &ResourcePressure) {
    for resource in Resource::ALL {
        let previous = previous.level(resource);
        let current = current.level(resource);
        let resource = resource.as_str();
        match current {
            _ if previous == current => {}
            PressureLevel::Normal => tracing::info!(resource, "resource recovered; delivery no longer throttled"),
            PressureLevel::Tight => tracing::warn!(resource, "resource low; reducing delivery concurrency"),
            PressureLevel::Exhausted => tracing::error!(resource, "resource exhausted; delivery suspended"),
        }
    }
}
