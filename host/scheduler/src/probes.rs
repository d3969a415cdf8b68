//! Measures host pressure from the operating system and the store's connection pool.
//!
//! A resource that cannot be measured, such as memory on a system without `/proc`, is reported as normal.
//!
//! The supervisor passes each sample to the schedulers of all packs, which claim less work while a resource is scarce.

use std::path::PathBuf;

use forebay_platform::env;
use forebay_store::Store;
use metrics::{Gauge, Unit, describe_gauge, gauge};

use super::pressure::{HostPressure, PressureLevel, ProbeStatus};
use super::pressure::{disk_level, memory_level, pool_level};

const POOL_WAIT: &str = "forebay_store_pool_wait_seconds";
const MEMORY_FREE: &str = "forebay_memory_free_bytes";
const DISK_FREE: &str = "forebay_disk_free_bytes";
const PRESSURE: &str = "forebay_pressure";

/// Registers the descriptions of the pressure metrics.
pub(super) fn describe() {
    describe_gauge!(PRESSURE, "Resource pressure on claims: 0 normal, 1 tight, 2 exhausted");
    describe_gauge!(POOL_WAIT, Unit::Seconds, "Longest wait for a store read connection since the last sample");
    describe_gauge!(MEMORY_FREE, Unit::Bytes, "Memory available to this process");
    describe_gauge!(DISK_FREE, Unit::Bytes, "Free space on the data directory's disk");
}

/// Samples resource pressure. There is one instance per host.
pub struct PressureProbes {
    store: Store,
    directory: PathBuf,
    levels: [Gauge; 3],
    pool_wait_seconds: Gauge,
    memory_free_bytes: Gauge,
    disk_free_bytes: Gauge,
}

impl PressureProbes {
    /// Creates probes for `store` and the data directory. Metric handles bind to the currently installed recorder.
    pub fn new(store: Store, directory: PathBuf) -> Self {
        Self {
            store,
            directory,
            levels: ["pool", "memory", "disk"].map(|resource| gauge!(PRESSURE, "resource" => resource)),
            pool_wait_seconds: gauge!(POOL_WAIT),
            memory_free_bytes: gauge!(MEMORY_FREE),
            disk_free_bytes: gauge!(DISK_FREE),
        }
    }

    /// Samples pool waits since the previous call, and free memory and disk space.
    ///
    /// `probe` is the result of the store's readiness probe and is passed through.
    pub fn measure(&self, probe: ProbeStatus) -> HostPressure {
        let waits = self.store.take_pool_waits();
        let memory = env::memory();
        let disk = env::disk(&self.directory);
        let pressure = HostPressure {
            probe,
            pool: pool_level(waits.longest, waits.timeouts),
            memory: memory.map_or(PressureLevel::Normal, memory_level),
            disk: disk.map_or(PressureLevel::Normal, disk_level),
        };
        for (gauge, level) in self.levels.iter().zip([pressure.pool, pressure.memory, pressure.disk]) {
            gauge.set(level.code());
        }
        self.pool_wait_seconds.set(waits.longest);
        for (gauge, capacity) in [(&self.memory_free_bytes, memory), (&self.disk_free_bytes, disk)] {
            if let Some(capacity) = capacity {
                gauge.set(capacity.free as f64);
            }
        }
        pressure
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_store::testing::Fixture;

    use super::*;

    #[tokio::test]
    async fn measures_host_memory_and_pool_waits() {
        let fixture = Fixture::with(|options| options.read_timeout = Duration::from_secs(2)).await;
        if cfg!(target_os = "linux") {
            let capacity = env::memory().unwrap();
            assert!(capacity.free > 0 && capacity.free <= capacity.total, "{capacity:?}");
        }
        let probes = PressureProbes::new(fixture.store.clone(), fixture.directory.path().to_owned());
        assert_eq!(probes.measure(ProbeStatus::Failed).probe, ProbeStatus::Failed);
        // Occupy every read connection so that the next read times out.
        let connections = fixture.store.hold_read_pool().await;
        assert!(fixture.store.surveys().take().await.is_err());
        assert_eq!(probes.measure(ProbeStatus::Succeeded).pool, PressureLevel::Exhausted);
        drop(connections);
        assert!(fixture.store.surveys().take().await.is_ok());
        assert_eq!(
            probes.measure(ProbeStatus::Succeeded).pool,
            PressureLevel::Normal,
            "each measurement resets the waits"
        );
    }
}
