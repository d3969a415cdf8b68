//! Gauges of the database's connection pools, and of the queues of the store's writer.

use metrics::{Gauge, Unit, describe_gauge, gauge};

const CONNECTIONS: &str = "forebay_store_pool_connections";
const IN_USE: &str = "forebay_store_pool_in_use";
const WAITING: &str = "forebay_store_pool_waiting";
const QUEUE_BYTES: &str = "forebay_store_queue_bytes";

/// Registers the descriptions of the gauges.
pub fn describe() {
    describe_gauge!(CONNECTIONS, "Connection limit of a pool");
    describe_gauge!(IN_USE, "Connections that are running a transaction or query");
    describe_gauge!(WAITING, "Requests waiting for a connection");
    describe_gauge!(QUEUE_BYTES, Unit::Bytes, "Size of the webhooks that await their commit");
}

/// A gauge that counts what is currently held.
#[derive(Clone)]
pub struct Level(Gauge);

/// Lowers its [`Level`] on drop.
pub struct LevelGuard(Gauge, u32);

impl Level {
    /// Publishes a pool's connection limit and returns the level of its busy connections.
    pub fn in_use(pool: &'static str, connections: u32) -> Self {
        // Operators are promised the size of each pool in the startup log.
        tracing::info!(pool, connections, "database pool opened");
        gauge!(CONNECTIONS, "pool" => pool).set(connections);
        Self(gauge!(IN_USE, "pool" => pool))
    }

    /// Returns the level of the requests that wait for a connection of `pool`.
    pub fn waiting(pool: &'static str) -> Self {
        Self(gauge!(WAITING, "pool" => pool))
    }

    /// Returns the level of the bytes that wait for the writer.
    pub fn queue_bytes() -> Self {
        Self(gauge!(QUEUE_BYTES))
    }

    /// Adds `amount` until the guard is dropped.
    pub fn raise(&self, amount: u32) -> LevelGuard {
        self.0.increment(amount);
        LevelGuard(self.0.clone(), amount)
    }
}

impl Drop for LevelGuard {
    fn drop(&mut self) {
        self.0.decrement(self.1);
    }
}
