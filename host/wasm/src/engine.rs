//! Configuration of the process-wide wasmtime engine and its instance pool.
//!
//! Each slot reserves 12 GiB of address space and needs about six mappings, so the largest pool stays within Linux's
//! default limits.
//!
//! Invariants:
//! - Execution is deterministic, because the host rebuilds a flow's state by executing its code again: threads and
//!   relaxed SIMD are disabled, and NaNs are canonicalized.
//! - Features that connectors do not need are disabled: memory64, GC and component concurrency.
//! - A reused pool slot contains no data from its previous instance.
//! - A slot keeps a bounded amount of memory (see also [`slots`](super::slots)).
//! - The pool cannot be exhausted. It has a slot for every executing call, every *parked* instance (which waits for a
//!   step's outcome) and every *trial* (which instantiates a pack once while it is loaded).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroUsize;
use std::sync::Arc;

use wasmtime::{
    CacheStore, Config, Enabled, Engine, InstanceAllocationStrategy, Memory, MemoryType, PoolingAllocationConfig, Store,
};

use super::{GuestOptions, LoadError};

/// Maximum number of concurrent compilations. With two, a slow component does not hold up the others.
pub(super) const COMPILATIONS_MAX: u32 = 2;
/// Maximum number of concurrent trial instantiations.
pub(super) const TRIALS_MAX: u32 = 2;
const BACKTRACE_FRAMES_MAX: usize = 32;
/// Maximum native stack that wasm code may use. JavaScript must reach its engine's own limit first, which it can catch.
const WASM_STACK_BYTES: usize = 1024 * 1024;
/// Fiber stack size: the wasm stack plus space for host functions.
const CALL_STACK_BYTES: usize = WASM_STACK_BYTES + 512 * 1024;

/// Per-component limits. A Rust or TypeScript pack has a few core modules, one memory and two tables. `jco` needs three
/// memories and three tables, and Python about 40 modules.
pub(super) const CORE_INSTANCES_PER_CALL: u32 = 64;
pub(super) const MEMORIES_PER_CALL: u32 = 3;
pub(super) const TABLES_PER_CALL: u32 = 4;
/// A table needs one element per indirectly called function.
pub(super) const TABLE_ELEMENTS_MAX: usize = 20_000;
/// The most memory that a pool slot keeps resident and resets in place between instances.
///
/// Copying is cheaper than a page fault, but every slot has its own copy. From Linux 6.7 on, this is a budget for the
/// pages that the instance has written. Elsewhere it is the start of the memory, which holds a Rust pack, or the
/// JavaScript engine's stack, static data and arena.
pub(super) const KEPT_BYTES_MAX: u64 = 512 * 1024;
/// See [`growth_bytes_max`]. An instance that grows by more pays more for its own page faults than for an empty slot.
const GROWTH_BYTES_MAX: u64 = 1024 * 1024;
const WASM_PAGE_BYTES: u64 = 64 * 1024;
const TABLE_RESIDENT_BYTES: usize = 64 * 1024;
/// Once this many slots are idle, a generation takes over one of them, instead of a slot that has never been used.
///
/// The slots of an unloaded generation stay resident. With wasmtime's default of 100, rollouts add up to 50 MiB.
const IDLE_SLOTS_MAX: u32 = 32;
/// Maximum size of wasmtime's per-instance metadata.
const INSTANCE_BYTES_MAX: usize = 1024 * 1024;

/// Creates an engine with an instance pool, or with on-demand allocation if there is not enough address space.
pub(super) fn start(options: &GuestOptions) -> Result<Engine, LoadError> {
    let pool = pool(options)?;
    let mut config = config();
    config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool));
    Engine::new(&config).or_else(|error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to reserve the guest instance pool; falling back to on-demand allocation"
        );
        let engine = Engine::new(&self::config()).map_err(engine_error)?;
        check_address_space(&engine)?;
        Ok(engine)
    })
}

/// Fails unless the memories of one call fit in the address space. The host would otherwise start, and run nothing.
fn check_address_space(engine: &Engine) -> Result<(), LoadError> {
    let mut store = Store::new(engine, ());
    let one_page = MemoryType::new(1, None).map_err(engine_error)?;
    for _ in 0..MEMORIES_PER_CALL {
        Memory::new(&mut store, one_page.clone()).map_err(|error| {
            LoadError(format!(
                "the address space is too small to run a pack ({error:#}): remove the limit on virtual memory, which \
                 `ulimit -v` or systemd's `LimitAS` sets"
            ))
        })?;
    }
    Ok(())
}

/// The number of threads that compile a component.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Threads {
    One,
    /// One per core, unless `RAYON_NUM_THREADS` says otherwise.
    PerCore,
}

/// Creates an engine for compiling and validating packs. Its code is compatible with that of [`start`].
pub(super) fn without_pool(threads: Threads, functions: Option<Arc<dyn CacheStore>>) -> Result<Engine, LoadError> {
    let mut config = config();
    config.parallel_compilation(threads == Threads::PerCore);
    if let Some(functions) = functions {
        config.enable_incremental_compilation(functions).map_err(engine_error)?;
    }
    Engine::new(&config).map_err(engine_error)
}

/// Returns a hash that is equal for engines that can load each other's code.
pub(super) fn compatibility_hash(engine: &Engine) -> u64 {
    // `DefaultHasher::new` uses fixed keys, so the hash is stable across restarts.
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    hasher.finish()
}

fn engine_error(error: wasmtime::Error) -> LoadError {
    LoadError(format!("failed to create the WebAssembly engine: {error:#}"))
}

fn config() -> Config {
    let mut config = Config::new();
    config
        .consume_fuel(true)
        .concurrency_support(false)
        .cranelift_nan_canonicalization(true)
        .wasm_relaxed_simd(false)
        .wasm_memory64(false)
        // For wasmtime's own adapters between nested components. `check` rejects it in a guest's modules.
        .wasm_multi_memory(true)
        .memory_init_cow(true)
        .max_wasm_stack(WASM_STACK_BYTES)
        .async_stack_size(CALL_STACK_BYTES)
        .wasm_backtrace_max_frames(NonZeroUsize::new(BACKTRACE_FRAMES_MAX))
        .parallel_compilation(false);
    config
}

fn slots(options: &GuestOptions) -> u32 {
    options.instances_max.saturating_add(options.parked_max).saturating_add(TRIALS_MAX)
}

/// Returns how much of its memory a pool slot keeps after an instance has ended.
///
/// Nothing can free that memory, and small runs that grow just before they end leave it in every slot. All slots
/// together therefore keep no more than the host's budget for the memory of all guests.
fn kept_bytes(options: &GuestOptions) -> u64 {
    let pages = options.budget_bytes / u64::from(slots(options)) / WASM_PAGE_BYTES;
    KEPT_BYTES_MAX.min(pages * WASM_PAGE_BYTES)
}

/// Returns by how much an instance may grow and still leave its pages in its slot (see [`slots`](super::slots)).
///
/// Those pages come on top of [`kept_bytes`], so they get what that leaves of the slot's part of the budget.
pub(super) fn growth_bytes_max(options: &GuestOptions) -> u64 {
    if !PoolingAllocationConfig::is_pagemap_scan_available() {
        // A slot then keeps only the start of its memory.
        return u64::MAX;
    }
    GROWTH_BYTES_MAX.min(options.budget_bytes / u64::from(slots(options)) - kept_bytes(options))
}

fn pool(options: &GuestOptions) -> Result<PoolingAllocationConfig, LoadError> {
    let instances = slots(options);
    let memory_bytes = usize::try_from(options.memory_bytes_max).map_err(|_| {
        LoadError(format!("guest memory limit of {} bytes exceeds the address space", options.memory_bytes_max))
    })?;
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(instances)
        .total_core_instances(instances.saturating_mul(CORE_INSTANCES_PER_CALL))
        .total_memories(instances.saturating_mul(MEMORIES_PER_CALL))
        .total_tables(instances.saturating_mul(TABLES_PER_CALL))
        .total_stacks(instances)
        .max_core_instances_per_component(CORE_INSTANCES_PER_CALL)
        .max_memories_per_component(MEMORIES_PER_CALL)
        .max_tables_per_component(TABLES_PER_CALL)
        .max_component_instance_size(INSTANCE_BYTES_MAX)
        .max_core_instance_size(INSTANCE_BYTES_MAX)
        .table_elements(TABLE_ELEMENTS_MAX)
        .max_memory_size(memory_bytes)
        .max_unused_warm_slots(IDLE_SLOTS_MAX)
        .linear_memory_keep_resident(usize::try_from(kept_bytes(options)).expect("it is at most `KEPT_BYTES_MAX`"))
        .table_keep_resident(TABLE_RESIDENT_BYTES)
        .pagemap_scan(Enabled::Auto);
    Ok(pool)
}

#[cfg(test)]
mod tests;
