//! Tests of what the pool's slots keep between instances, with core modules whose memory the tests write directly.

use std::collections::HashMap;
use std::path::PathBuf;

use rustix::param::page_size;
use wasmparser::{Parser, Payload};
use wasmtime::{Instance, Module, Ref};

use super::*;
use crate::tests::options;

const PAGE_BYTES: usize = WASM_PAGE_BYTES as usize;
/// The number of WebAssembly pages that a slot keeps.
const KEPT_PAGES: usize = KEPT_BYTES_MAX as usize / PAGE_BYTES;
const GROWN_PAGES: usize = 4 * KEPT_PAGES;

/// Returns the options of the smallest pool.
fn few_slots() -> GuestOptions {
    GuestOptions { instances_max: 1, parked_max: 0, ..options(PathBuf::new()) }
}

fn start_with(scan: Enabled) -> Engine {
    let mut pool = pool(&few_slots()).unwrap();
    pool.pagemap_scan(scan);
    Engine::new(config().allocation_strategy(InstanceAllocationStrategy::Pooling(pool))).unwrap()
}

fn instantiate(module: &Module) -> (Store<()>, Instance, Memory) {
    let mut store = Store::new(module.engine(), ());
    store.set_fuel(1_000_000).unwrap();
    let instance = Instance::new(&mut store, module, &[]).unwrap();
    let memory = instance.get_memory(&mut store, "memory").unwrap();
    (store, instance, memory)
}

/// The linear memory that the instance pool keeps for reuse is at most as large as the budget.
#[test]
fn all_slots_together_keep_no_more_than_the_budget() {
    // There are also four slots for calls, and two for trials.
    for (budget_mib, parked_max, kept_kib) in
        [(1_024, 4, 512), (128, 250, 512), (128, 251, 448), (128, 1_018, 128), (16, 1_018, 0)]
    {
        let options = GuestOptions {
            instances_max: 4,
            parked_max,
            budget_bytes: budget_mib * 1_024 * 1_024,
            ..options(PathBuf::new())
        };
        assert_eq!(kept_bytes(&options), kept_kib * 1_024, "{budget_mib} MiB, {parked_max} parked");
        if PoolingAllocationConfig::is_pagemap_scan_available() {
            let slot_bytes = kept_bytes(&options) + growth_bytes_max(&options);
            assert!(slot_bytes * u64::from(slots(&options)) <= options.budget_bytes);
        }
    }
}

#[test]
fn slot_keeps_the_arena_of_the_javascript_engine() {
    // Before it has loaded a pack, the engine's memory holds just its stack, its static data and the arena.
    let engine = include_bytes!("../../../../sdk/runtime/engine.wasm");
    let memory = Parser::new(0).parse_all(engine).find_map(|payload| match payload.unwrap() {
        Payload::MemorySection(memories) => memories.into_iter().next(),
        _ => None,
    });
    let bytes = memory.unwrap().unwrap().initial * WASM_PAGE_BYTES;
    assert!(bytes <= KEPT_BYTES_MAX, "the arena ends near {bytes}: see sdk/engine/src/arena.rs");
}

#[test]
fn rollouts_reuse_the_slots_of_earlier_generations() {
    let engine = start(&GuestOptions { instances_max: 100, ..options(PathBuf::new()) }).unwrap();
    let generation = wat::parse_str(r#"(module (memory 1) (data (i32.const 0) "data"))"#).unwrap();
    for _ in 0..100 {
        let module = Module::new(&engine, &generation).unwrap();
        Instance::new(&mut Store::new(&engine, ()), &module, &[]).unwrap();
    }
    let slots = engine.pooling_allocator_metrics().unwrap().unused_warm_memories();
    assert!(slots <= 32, "{slots} idle slots keep memory resident");
}

/// Each call runs in a fresh instance.
#[test]
fn no_instance_sees_an_earlier_one_after_a_reset_by_copying() {
    assert_slots_are_reset(Enabled::No);
}

/// Before Linux 6.7, and on other systems, this resets by copying too.
#[test]
fn no_instance_sees_an_earlier_one_after_a_reset_by_scanning() {
    assert_slots_are_reset(Enabled::Auto);
}

fn assert_slots_are_reset(scan: Enabled) {
    // With pages of 4 KiB, these give one range, 256, exactly as many as a slot keeps, 103, and the 64 that fill the
    // buffer of one scan. Each needs a new pool, because a page that a slot has kept still counts as written.
    for stride in [1, 2, 4, 5, 8] {
        let engine = start_with(scan);
        if scan == Enabled::Auto && PoolingAllocationConfig::is_pagemap_scan_available() {
            let module = pack(&engine, KEPT_PAGES, &[], "");
            let (mut store, _, memory) = instantiate(&module);
            memory.data_mut(&mut store)[0] = 1;
            drop(store);
            let kept = engine.pooling_allocator_metrics().unwrap().unused_memory_bytes_resident();
            assert_eq!(kept, page_size(), "the pool does not scan");
        }
        run_packs_in_turn(&engine, stride);
    }
}

/// Returns a module with `pages` of memory, of which `data_pages` begin with `text`.
fn pack(engine: &Engine, pages: usize, data_pages: &[usize], text: &str) -> Module {
    let data = data_pages.iter().map(|page| format!(r#"(data (i32.const {}) "{text}")"#, page * PAGE_BYTES));
    let source = format!(
        r#"(module (memory (export "memory") {pages}) {} (table (export "table") {TABLE_ELEMENTS_MAX} funcref)
            (func (export "function")))"#,
        String::from_iter(data)
    );
    Module::new(engine, wat::parse_str(source).unwrap()).unwrap()
}

/// Runs more packs than there are slots, so that they take over each other's. Each instance checks its memory and its
/// table, and then writes to one in `stride` of the kernel's pages: in the image, around it, and in grown memory.
fn run_packs_in_turn(engine: &Engine, stride: usize) {
    // The size of a pack's memory, and the pages that have data.
    let layouts = [
        (2, vec![0]),
        (KEPT_PAGES, vec![KEPT_PAGES - 1]),
        (KEPT_PAGES + 8, vec![0, KEPT_PAGES - 1, KEPT_PAGES, KEPT_PAGES + 7]),
        (KEPT_PAGES + 8, vec![KEPT_PAGES + 2]),
        (KEPT_PAGES + 16, vec![]),
    ];
    let mut last_users = HashMap::new();
    let mut reuses = 0;
    let mut takeovers = 0;
    for (number, (pages, data_pages)) in layouts.iter().cycle().take(30).enumerate() {
        let text = format!("pack {number}, stride {stride}");
        let mut expected = vec![0; GROWN_PAGES * PAGE_BYTES];
        for page in data_pages {
            expected[page * PAGE_BYTES..][..text.len()].copy_from_slice(text.as_bytes());
        }
        let module = pack(engine, *pages, data_pages, &text);
        for _ in 0..2 {
            let (mut store, instance, memory) = instantiate(&module);
            assert_eq!(memory.data_size(&store), pages * PAGE_BYTES, "{text}");
            memory.grow(&mut store, (GROWN_PAGES - pages) as u64).unwrap();
            let is_clean = memory.data(&store) == expected;
            assert!(is_clean, "{text}");
            for page in memory.data_mut(&mut store).chunks_mut(page_size()).step_by(stride) {
                page.fill(0xA5);
            }
            #[cfg(target_os = "linux")]
            if number % 2 == 1 {
                linux::page_out(memory.data_mut(&mut store));
            }

            let table = instance.get_table(&mut store, "table").unwrap();
            let function = instance.get_func(&mut store, "function");
            for index in (0..TABLE_ELEMENTS_MAX as u64).step_by(stride * page_size() / size_of::<usize>()) {
                assert!(table.get(&mut store, index).unwrap().is_null(), "{text}");
                table.set(&mut store, index, Ref::Func(function)).unwrap();
            }

            match last_users.insert(memory.data_ptr(&store), number) {
                Some(last_user) if last_user == number => reuses += 1,
                Some(_) => takeovers += 1,
                None => {}
            }
        }
    }
    assert!(reuses >= 20 && takeovers >= 20, "{reuses} reuses, {takeovers} takeovers");
}

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use futures_util::FutureExt as _;
    use rustix::mm::{Advice, madvise};

    use super::*;
    use crate::imports::CallState;
    use crate::limits::MemoryLimiter;
    use crate::slots::{Occupant, Slots};
    use crate::tests::example;

    const PAGES_MAX: usize = 1_024;

    /// Moves `memory` to swap. On a machine without swap, the written pages stay where they are.
    #[expect(unsafe_code, reason = "only `madvise` pages memory out")]
    pub(super) fn page_out(memory: &mut [u8]) {
        // SAFETY: the range is borrowed, and this advice does not change its contents.
        unsafe { madvise(memory.as_mut_ptr().cast(), memory.len(), Advice::LinuxPageOut) }.unwrap();
    }

    /// Returns how much of a range of addresses is in RAM or in swap, whether or not it is accessible.
    fn backed_bytes(start: usize, bytes: usize) -> usize {
        const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;
        let mut entries = vec![0; bytes / page_size() * size_of::<u64>()];
        let offset = start / page_size() * size_of::<u64>();
        File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entries, offset as u64).unwrap();
        let entries = entries.as_chunks().0.iter().map(|entry| u64::from_ne_bytes(*entry));
        entries.filter(|entry| entry & PRESENT_OR_SWAPPED != 0).count() * page_size()
    }

    #[tokio::test]
    async fn slot_keeps_no_more_than_its_share_after_ever_smaller_instances() {
        let kept = kept_after_ever_smaller_instances(drop).await;
        assert!(kept as u64 <= KEPT_BYTES_MAX + GROWTH_BYTES_MAX, "the slot keeps {} KiB", kept / 1_024);
    }

    #[tokio::test]
    async fn scanning_alone_leaves_the_pages_of_larger_instances() {
        if PoolingAllocationConfig::is_pagemap_scan_available() {
            let forget_growth = |mut store: Occupant| store.data_mut().memory = MemoryLimiter::new(0);
            let kept = kept_after_ever_smaller_instances(forget_growth).await;
            assert_eq!(kept, PAGES_MAX * PAGE_BYTES, "if wasmtime now frees them, delete `slots`");
        }
    }

    /// Two threads need two slots, however often one empties the idle slots while the other instantiates.
    #[test]
    fn emptying_idle_slots_does_not_use_up_the_pool() {
        let slots = Slots::new(start(&GuestOptions { instances_max: 8, ..few_slots() }).unwrap());
        let module = pack(&slots.engine, 0, &[], "");
        let manifest = Arc::new(example("hello").manifest);
        let occupy = || {
            let mut store = Occupant::new(&slots, CallState::for_trial(&manifest), 0);
            store.set_fuel(1_000_000).unwrap();
            let instance = slots.fill(Instance::new_async(&mut *store, &module, &[])).now_or_never().unwrap().unwrap();
            let memory = instance.get_memory(&mut *store, "memory").unwrap();
            memory.grow_async(&mut *store, 1).now_or_never().unwrap().unwrap();
            memory.data_mut(&mut *store).fill(1);
            memory.data_ptr(&*store).addr()
        };
        let used = std::thread::scope(|scope| {
            let threads = [(); 2].map(|()| scope.spawn(|| Vec::from_iter((0..500).map(|_| occupy()))));
            std::collections::BTreeSet::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()))
        });
        assert!(used.len() <= 2, "{} slots were used", used.len());
    }

    /// Returns the bytes in a slot whose instances have each written as much as it keeps, at the top of their memory.
    async fn kept_after_ever_smaller_instances(end: fn(Occupant)) -> usize {
        let engine = start(&few_slots()).unwrap();
        let module = pack(&engine, 0, &[], "");
        let manifest = Arc::new(example("hello").manifest);
        let pool = Slots::new(engine);
        let mut slots = Vec::new();
        for pages in (KEPT_PAGES..=PAGES_MAX).rev().step_by(KEPT_PAGES) {
            let mut store = Occupant::new(&pool, CallState::for_trial(&manifest), growth_bytes_max(&few_slots()));
            store.set_fuel(1_000_000).unwrap();
            let instance = Instance::new_async(&mut *store, &module, &[]).await.unwrap();
            let memory = instance.get_memory(&mut *store, "memory").unwrap();
            memory.grow_async(&mut *store, pages as u64).await.unwrap();
            memory.data_mut(&mut *store)[(pages - KEPT_PAGES) * PAGE_BYTES..].fill(0xA5);
            slots.push(memory.data_ptr(&*store).addr());
            end(store);
        }
        slots.dedup();
        assert_eq!(slots.len(), 1);
        backed_bytes(slots[0], PAGES_MAX * PAGE_BYTES)
    }
}
