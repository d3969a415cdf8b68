use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::lanes::drr::oracle::for_random_configurations;

const MIB: u32 = 1 << 20;

struct Host {
    allocator: PermitAllocator<usize>,
    now: Duration,
}

impl Host {
    fn new(messages: usize, bytes: u64) -> Self {
        Self { allocator: PermitAllocator::new(InFlightLimits { messages, bytes }), now: Duration::ZERO }
    }

    fn weighted(&mut self, shard: (usize, u32), tenant: (&str, u32), destination: &str) -> StreamId {
        let spec = StreamSpec {
            tenant: tenant.0.parse().unwrap(),
            tenant_weight: tenant.1,
            destination: destination.parse().unwrap(),
            destination_weight: 1,
            destination_max: usize::MAX,
        };
        self.allocator.register(shard.0, shard.1, &spec)
    }

    fn stream(&mut self, shard: usize, destination: &str) -> StreamId {
        self.weighted((shard, 1), ("acme", 1), destination)
    }

    /// Acquires a permit as a shard does: tries, polls and tries again.
    fn acquire(&mut self, id: StreamId, bytes: u32, backlog: usize) -> bool {
        self.allocator.try_acquire(id, bytes, backlog) || {
            self.allocator.poll(self.allocator.streams[id.0].shard, self.now);
            self.allocator.try_acquire(id, bytes, backlog)
        }
    }

    fn fill(&mut self, id: StreamId, bytes: u32) -> usize {
        std::iter::from_fn(|| self.acquire(id, bytes, usize::MAX).then_some(())).count()
    }

    /// Keeps the streams backlogged while permits are released in random batches. Returns the bytes sent by each after
    /// all have started waiting. `size` maps a stream's position and its message count to the size of its next message.
    fn run(&mut self, streams: &[StreamId], rounds: usize, size: impl Fn(usize, usize) -> u32) -> Vec<u64> {
        const WARMUP: usize = 2;
        let mut rng = StdRng::seed_from_u64(7);
        let (mut sent, mut counts, mut in_flight) = (vec![0; streams.len()], vec![0; streams.len()], Vec::new());
        for round in 0..rounds {
            for (index, id) in streams.iter().enumerate() {
                while self.acquire(*id, size(index, counts[index]), usize::MAX) {
                    let bytes = size(index, counts[index]);
                    counts[index] += 1;
                    in_flight.push((*id, bytes));
                    sent[index] += if round < WARMUP { 0 } else { u64::from(bytes) };
                }
            }
            for _ in 0..rng.random_range(1..=8) {
                let (id, bytes) = in_flight.swap_remove(rng.random_range(0..in_flight.len()));
                self.allocator.release(id, bytes);
            }
        }
        sent
    }
}

#[track_caller]
fn assert_ratio(heavy: u64, light: u64, ratio: u64) {
    assert!(light > 0 && heavy.abs_diff(ratio * light) <= heavy / 20, "{heavy} to {light}, expected {ratio} to 1");
}

// DRR-1: with one destination its share is the bottleneck, and with eight the host is.
#[test]
fn shards_share_by_weight() {
    for destinations in [1, 8] {
        let mut host = Host::new(64, 1 << 40);
        let stream = |n: usize| host.weighted((n, [3, 1][n / 4]), ("acme", 1), &format!("sink-{}", n % destinations));
        let streams: Vec<_> = (0..8).map(stream).collect();
        let sent = host.run(&streams, 1_000, |_, _| 1_024);
        assert_ratio(sent[..4].iter().sum(), sent[4..].iter().sum(), 3);
    }
}

// DRR-1: the light tenant gains nothing from having four shards against one.
#[test]
fn tenant_weights_hold_across_shards() {
    for destinations in [1, 4] {
        let mut host = Host::new(64, 1 << 40);
        let name = |n: usize| format!("sink-{}", if destinations == 1 { 0 } else { n });
        let mut streams: Vec<_> = (0..4).map(|n| host.weighted((n, 1), ("light", 1), &name(n))).collect();
        streams.extend((0..destinations).map(|n| host.weighted((0, 1), ("heavy", 3), &name(4 + n))));
        let sent = host.run(&streams, 1_000, |_, _| 1_024);
        assert_ratio(sent[4..].iter().sum(), sent[..4].iter().sum(), 3);
    }
}

// DRR-2
#[test]
fn mixed_sizes_are_charged_at_their_real_cost() {
    let mut host = Host::new(64, 1 << 40);
    let streams = [host.stream(0, "sink"), host.stream(1, "sink")];
    let sent =
        host.run(&streams, 4_000, |stream, count| if stream == 0 { 1_024 } else { [256, 256, 16 << 10][count % 3] });
    assert_ratio(sent[0], sent[1], 1);
}

// DRR-1, DRR-4
#[test]
fn shard_service_stays_within_drr_bound() {
    for_random_configurations(|rng| {
        let mut host = Host::new(rng.random_range(16..=64), 1 << 40);
        let shards: [(u32, u32); 3] = [(); 3].map(|()| (rng.random_range(1..=8), rng.random_range(256..=4_096)));
        let streams = [0, 1, 2].map(|n| host.weighted((n, shards[n].0), ("acme", 1), "sink"));
        let sent = host.run(&streams, 30, |stream, _| shards[stream].1);
        let quanta =
            |n: usize, bytes: u64| bytes as f64 / (u64::from(shards[n].0) * MESSAGE_DRR_OPTIONS.quantum) as f64;
        for (a, b) in [(0, 1), (1, 2), (0, 2)] {
            let bound = 1.0 + quanta(a, shards[a].1.into()) + quanta(b, shards[b].1.into());
            assert!((quanta(a, sent[a]) - quanta(b, sent[b])).abs() <= bound, "{sent:?} of {shards:?}");
        }
    });
}

// LAN-2, WRK-3: an oversized message is sent alone.
#[test]
fn destination_is_limited_to_half() {
    for (bytes, expected) in [(100, 32), (2 * MIB, 8), (20 * MIB, 1), (40 * MIB, 1)] {
        let mut host = Host::new(64, 32 << 20);
        let [first, second] = [0, 1].map(|shard| host.stream(shard, "tarpit"));
        assert_eq!((host.fill(first, bytes), host.fill(second, 1)), (expected, 0));
    }
}

// LAN-2, WRK-3
#[test]
fn reserve_serves_idle_destinations() {
    for (tarpits, bytes) in [2, 8].into_iter().flat_map(|tarpits| [100, MIB, 20 * MIB].map(|bytes| (tarpits, bytes))) {
        let mut host = Host::new(512, 256 << 20);
        let tarpits: Vec<_> = (0..tarpits).map(|n| host.stream(0, &format!("tarpit-{n}"))).collect();
        while tarpits.iter().filter(|id| host.acquire(**id, bytes, 1)).count() > 0 {}
        host.now += STALL_TIMEOUT;
        let sink = host.stream(1, "sink");
        for _ in 0..100 {
            assert_eq!(host.fill(sink, bytes), 1, "{bytes}");
            host.allocator.release(sink, bytes);
        }
    }
}

// LAN-2
#[test]
fn small_messages_do_not_starve_a_large_one() {
    let mut host = Host::new(64, 64 << 20);
    let [a, b, large, small] = ["a", "b", "large", "small"].map(|name| host.stream(0, name));
    assert!(host.acquire(a, 30 * MIB, 1) && host.acquire(b, 25 * MIB, 1) && host.acquire(large, 100, 1));
    assert!(!host.acquire(large, 8 * MIB, 1));
    host.now += STALL_TIMEOUT;
    let same_destination = host.stream(1, "large");
    assert!(!host.acquire(same_destination, 100, 1), "the stalled destination must drain");
    assert!(host.acquire(small, 2 * MIB, 1), "other destinations may overtake");
    host.allocator.release(large, 100);
    let other = host.stream(1, "other");
    assert!(!host.acquire(other, 2 * MIB, 1), "the reserve is now earmarked");
    host.allocator.release(small, 2 * MIB);
    assert!(host.acquire(large, 8 * MIB, 1));
}

// LAN-2: the tarpits release permits just often enough that the pool never stalls.
#[test]
fn slow_queue_does_not_withhold_the_reserve() {
    let mut host = Host::new(64, 1 << 40);
    let tarpits = ["a", "b", "c"].map(|name| host.stream(0, name));
    let mut in_flight = VecDeque::new();
    let sink = host.stream(1, "sink");
    let releases = (0..1_000).position(|_| {
        while let Some(id) = tarpits.into_iter().find(|id| host.acquire(*id, 100, usize::MAX)) {
            in_flight.push_back(id);
        }
        let is_acquired = host.acquire(sink, 64 << 10, 1);
        host.now += STALL_TIMEOUT / 5;
        host.allocator.release(in_flight.pop_front().unwrap(), 100);
        is_acquired
    });
    assert!(matches!(releases, Some(..=10)), "waited for {releases:?} releases");
}

// LAN-2
#[test]
fn message_larger_than_the_reserve_is_not_starved() {
    let mut host = Host::new(512, 64 << 20);
    let [a, b, large] = ["a", "b", "large"].map(|name| host.stream(0, name));
    assert!((0..28).all(|_| host.acquire(a, MIB, 1) && host.acquire(b, MIB, 1)));
    assert!(!host.acquire(large, 16 * MIB, 1));
    host.now += STALL_TIMEOUT;
    for id in [a, b].repeat(4) {
        host.allocator.release(id, MIB);
        host.fill(id, MIB);
    }
    assert!(host.acquire(large, 16 * MIB, 1));
}

// DRR-3, LAN-2
#[test]
fn stopped_shard_does_not_block_others() {
    for is_cancelled in [false, true] {
        let mut host = Host::new(2, 1 << 20);
        let [running, stopped] = [0, 1].map(|shard| host.stream(shard, "sink"));
        assert!(host.acquire(running, 100, 1) && !host.acquire(stopped, 100, 10));
        assert!(host.allocator.release(running, 100), "a request is waiting");
        assert!(!host.acquire(running, 100, 1));
        assert_eq!(host.allocator.ready_shards().collect::<Vec<_>>(), [1]);
        if is_cancelled {
            host.allocator.cancel_shard(1);
        } else {
            host.now += GRANT_TTL;
        }
        assert!(host.acquire(running, 100, 1));
        assert_eq!(host.allocator.poll(1, host.now).contains(&stopped), !is_cancelled);
    }
}

// WRK-3
#[test]
fn random_operations_neither_exceed_limits_nor_leak() {
    for_random_configurations(|rng| {
        let mut host = Host::new(8, 8_000);
        host.allocator.set_shard_limit(0, 5);
        let streams: Vec<_> = (0..6).map(|n| host.stream(n % 2, &format!("sink-{}", n % 3))).collect();
        let mut in_flight = VecDeque::new();
        for _ in 0..100 {
            let (id, bytes) = (streams[rng.random_range(0..streams.len())], rng.random_range(1..=2_500));
            match rng.random_range(0..10) {
                0 => host.allocator.cancel(id),
                1 => host.now += 2 * STALL_TIMEOUT,
                2..5 => _ = in_flight.pop_front().map(|(id, bytes)| host.allocator.release(id, bytes)),
                _ => in_flight.extend(host.acquire(id, bytes, 3).then_some((id, bytes))),
            }
            for (_, pool) in &host.allocator.pools {
                assert!(pool.messages <= pool.limits.messages && pool.bytes <= pool.limits.bytes);
            }
        }
        (0..2).for_each(|shard| host.allocator.cancel_shard(shard));
        assert!(in_flight.into_iter().all(|(id, bytes)| !host.allocator.release(id, bytes)));
        assert!(
            host.allocator.pools.iter().all(|(_, pool)| (pool.messages, pool.bytes) == (0, 0) && pool.drr.is_idle())
        );
    });
}

// TEN-7
#[test]
fn unregistered_streams_free_their_pools() {
    let mut allocator = PermitAllocator::new(InFlightLimits { messages: 2, bytes: 1 << 20 });
    for number in 0..100 {
        let tenant = format!("t{number}").parse().unwrap();
        let destination = format!("{tenant}.hooks").parse().unwrap();
        let spec = StreamSpec { tenant, tenant_weight: 1, destination, destination_weight: 1, destination_max: 1 };
        let [holder, waiter] = [0, 1].map(|shard| allocator.register(shard, 1, &spec));
        assert!(allocator.try_acquire(holder, 1, 1) && !allocator.try_acquire(waiter, 1, 1));
        allocator.unregister(0, &spec);
        assert_eq!(allocator.poll(1, Duration::ZERO), [], "the outstanding permit still counts");
        allocator.release(holder, 1);
        assert_eq!(allocator.poll(1, Duration::ZERO), [waiter]);
        allocator.unregister_shard(1);
    }
    assert!(allocator.streams.is_empty() && allocator.stream_ids.is_empty() && allocator.tenants.is_empty());
    assert_eq!((allocator.pools.len(), allocator.pool_ids.len(), allocator.in_flight()), (3, 3, 0));
    assert!(allocator.pools.iter().all(|(_, pool)| pool.drr.is_empty() && pool.messages_by_destination.is_empty()));
}
