//! The memory limit of a call, summed over all memories in the store, and the fuel that its imports cost.
//!
//! Denied growth does not trap, so the guest may recover. If it traps later, the denial is reported as the cause.
//! Growth within the limit is never denied. It waits for the host's budget (see `memory`), so a guest cannot observe that.

use std::sync::Arc;

use async_trait::async_trait;
use forebay_core::model::failure::{Failure, FailureClass};
use wasmtime::{ResourceLimiterAsync, StoreContextMut, Trap};

use super::contract::Stop;
use super::deadline::Deadline;
use super::engine::{CORE_INSTANCES_PER_CALL, MEMORIES_PER_CALL, TABLE_ELEMENTS_MAX, TABLES_PER_CALL};
use super::memory::Charge;

/// A resource limiter that remembers the last denied request.
pub(super) struct MemoryLimiter {
    bytes_max: usize,
    bytes: usize,
    /// The part of `bytes` beyond the initial sizes of the memories.
    grown_bytes: u64,
    /// Whether a memory starts empty. Its first growth then looks like the creation of another.
    has_empty_memory: bool,
    last_denial: Option<GrowthDenial>,
    /// Whether the latest request for memory was within all limits. If such a request still fails, the operating system
    /// has refused it.
    is_growing: bool,
    /// The instance's part of the host's memory budget. Absent in the trial instantiation that checks a new pack.
    pub(super) charge: Option<Arc<Charge>>,
    /// The guest's current deadline, which is paused during a wait for memory.
    pub(super) deadline: Option<Deadline>,
}

/// A growth request that exceeded a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GrowthDenial {
    /// Linear memory growth.
    Memory {
        /// Requested total across all memories, in bytes.
        requested: usize,
    },
    /// Table growth.
    Table {
        /// Requested table size, in elements.
        requested: usize,
    },
}

impl MemoryLimiter {
    /// Creates a limiter that allows `bytes_max` bytes in total.
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max: usize::try_from(bytes_max).unwrap_or(usize::MAX),
            bytes: 0,
            grown_bytes: 0,
            has_empty_memory: false,
            last_denial: None,
            is_growing: false,
            charge: None,
            deadline: None,
        }
    }

    /// Returns the total size of the memories, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Returns by how many bytes the memories have grown since they were created.
    pub(super) fn grown_bytes(&self) -> u64 {
        self.grown_bytes
    }

    /// Returns the most recently denied request.
    pub(super) fn last_denial(&self) -> Option<GrowthDenial> {
        self.last_denial
    }
}

#[async_trait]
impl ResourceLimiterAsync for MemoryLimiter {
    async fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.is_growing = false;
        let requested = self.bytes.saturating_add(desired.saturating_sub(current));
        if requested > self.bytes_max {
            self.last_denial = Some(GrowthDenial::Memory { requested });
            return Ok(false);
        }
        // This is the maximum that the module itself declares. It is not noted as a denial, because it is no limit of
        // the host.
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        let growth = (requested - self.bytes) as u64;
        if let (Some(charge), Some(deadline)) = (&self.charge, &self.deadline)
            && !charge.try_grow(growth)
        {
            deadline.excluding(charge.grow(growth)).await.map_err(Stop)?;
        }
        self.bytes = requested;
        if current > 0 || self.has_empty_memory {
            self.grown_bytes += growth;
        }
        self.has_empty_memory |= desired == 0;
        self.is_growing = true;
        Ok(true)
    }

    /// Ends the call if the operating system has refused the memory. That says nothing about the guest, so it is retried.
    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        if !self.is_growing {
            return Ok(());
        }
        Err(Stop(Failure::new(FailureClass::Host, format!("the host is out of memory: {error:#}"))).into())
    }

    async fn table_growing(&mut self, _: usize, desired: usize, _: Option<usize>) -> wasmtime::Result<bool> {
        if desired > TABLE_ELEMENTS_MAX {
            self.last_denial = Some(GrowthDenial::Table { requested: desired });
            return Ok(false);
        }
        Ok(true)
    }

    fn instances(&self) -> usize {
        CORE_INSTANCES_PER_CALL as usize
    }

    fn memories(&self) -> usize {
        MEMORIES_PER_CALL as usize
    }

    fn tables(&self) -> usize {
        TABLES_PER_CALL as usize
    }
}

/// Takes fuel for the work that a host function is about to do. Traps like the guest if not enough is left.
pub(super) fn charge_fuel<State>(store: &mut StoreContextMut<'_, State>, fuel: u64) -> wasmtime::Result<()> {
    let Some(left) = store.get_fuel()?.checked_sub(fuel) else {
        store.set_fuel(0)?;
        return Err(Trap::OutOfFuel.into());
    };
    store.set_fuel(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn limit_applies_to_sum_of_memories() {
        let mut limiter = MemoryLimiter::new(100);
        assert!(limiter.memory_growing(0, 60, None).await.unwrap());
        assert!(limiter.memory_growing(0, 40, None).await.unwrap());
        assert_eq!(limiter.last_denial(), None);
        assert!(!limiter.memory_growing(40, 41, None).await.unwrap());
        assert_eq!(limiter.last_denial(), Some(GrowthDenial::Memory { requested: 101 }));
        assert!(limiter.memory_growing(40, 40, None).await.unwrap());
    }
}
