//! Tests of how permits are shared between shards, tenants and destinations.
//!
//! `Host` wraps a `PermitAllocator`. A *stream* is registered for one shard, tenant and destination.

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
    /// a warm-up. `size` maps a stream's position and its message count to the size of its next message.
    fn run(&mut self, streams: &[StreamId], rounds: usize, size: impl Fn(usize, usize) -> u32) -> Vec<u64> {
        let mut rng = StdRng::seed_from_u64(7);
        let (mut sent, mut counts, mut in_flight) = (vec![0; streams.len()], vec![0; streams.len()], Vec::new());
        for round in 0..rounds {
            for (index, id) in streams.iter().enumerate() {
                while self.acquire(*id, size(index, counts[index]), usize::MAX) {
                    let bytes = size(index, counts[index]);
                    counts[index] += 1;
                    in_flight.push((*id, bytes));
                    sent[index] += if round < rounds / 5 { 0 } else { u64::from(bytes) };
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

#[test]
fn shards_share_by_weight() {
    for destinations in [1, 8] {
        let mut host = Host::new(256, 1 << 40);
        let stream = |n: usize| host.weighted((n, [3, 1][n / 4]), ("acme", 1), &format!("sink-{}", n % destinations));
        let streams: Vec<_> = (0..8).map(stream).collect();
        let sent = host.run(&streams, 1_000, |_, _| 1_024);
        assert_ratio(sent[..4].iter().sum(), sent[4..].iter().sum(), 3);
    }
}

/// A tenant gains no share by splitting its work across lanes or shards: the light one has four shards against one.
#[test]
fn tenant_weights_hold_across_shards() {
    for destinations in [1, 4] {
        let mut host = Host::new(256, 1 << 40);
        let name = |n: usize| format!("sink-{}", if destinations == 1 { 0 } else { n });
        let mut streams: Vec<_> = (0..4).map(|n| host.weighted((n, 1), ("light", 1), &name(n))).collect();
        streams.extend((0..destinations).map(|n| host.weighted((0, 1), ("heavy", 3), &name(4 + n))));
        host.run(&streams, 400, |_, _| 1_024);
        streams.iter().for_each(|id| _ = host.fill(*id, 1_024));
        let held = |id: StreamId| host.allocator.messages.holders().held(&host.allocator.streams[id.0].part.holder);
        let (light, heavy) = (held(streams[0]), held(streams[4]));
        assert!(heavy.abs_diff(3 * light) <= heavy / 10, "{heavy} to {light}");
    }
}

#[test]
fn mixed_sizes_are_charged_at_their_real_cost() {
    let mut host = Host::new(64, 1 << 40);
    let streams = [host.stream(0, "sink"), host.stream(1, "sink")];
    let sent =
        host.run(&streams, 4_000, |stream, count| if stream == 0 { 1_024 } else { [256, 256, 16 << 10][count % 3] });
    assert_ratio(sent[0], sent[1], 1);
}

/// Fills the destinations of hostile tenants one after another, and releases nothing.
fn attack(host: &mut Host, tenants: usize, destinations: usize, bytes: u32) {
    for (tenant, destination) in (0..tenants).flat_map(|tenant| (0..destinations).map(move |n| (tenant, n))) {
        let id = host.weighted((0, 1), (&format!("t{tenant}"), 1), &format!("t{tenant}.slow-{destination}"));
        while host.acquire(id, bytes, 1) {}
    }
}

#[test]
fn one_tenant_cannot_fill_a_shared_destination_or_a_throttled_shard() {
    for (shard_limit, expected) in [(1_024, [384, 128]), (256, [192, 64]), (0, [0, 0])] {
        let mut host = Host::new(512, 256 << 20);
        host.allocator.set_shard_limit(0, shard_limit);
        let streams = ["hostile", "quiet"].map(|tenant| host.weighted((0, 1), (tenant, 1), "shared"));
        assert_eq!(streams.map(|id| host.fill(id, 100)), expected);
    }
}

#[test]
fn throttled_shard_does_not_hold_up_its_tenant_elsewhere() {
    let mut host = Host::new(512, 256 << 20);
    host.allocator.set_shard_limit(0, 8);
    let streams = [0, 1].map(|shard| host.stream(shard, "partitioned"));
    assert_eq!(streams.map(|id| host.fill(id, 100)), [6, 378]);
}

/// Within a tenant, each destination has a guaranteed share too.
#[test]
fn hanging_destinations_leave_a_share_to_the_others_of_their_tenant() {
    for (tarpits, bytes, expected) in [(1, 100, 64), (8, 100, 14), (8, MIB, 14), (16, 16 * MIB, 9)] {
        let mut host = Host::new(512, 256 << 20);
        attack(&mut host, 1, tarpits, bytes);
        let sink = host.weighted((1, 1), ("t0", 1), "sink");
        let permits = host.fill(sink, 100);
        assert!(permits >= expected, "{permits} beside {tarpits} of {bytes} bytes");
        (0..permits).for_each(|_| _ = host.allocator.release(sink, 100));
        assert_eq!(host.allocator.poll(1, host.now), [sink]);
    }
}

#[test]
fn small_messages_do_not_starve_a_large_one() {
    for bytes in [16 * MIB, 60 * MIB, 100 * MIB] {
        let mut host = Host::new(512, 64 << 20);
        let [small, large] = ["small", "large"].map(|name| host.stream(0, name));
        assert!(host.acquire(large, 100, 1) && host.fill(small, MIB) > 40 && !host.acquire(large, bytes, 1));
        host.allocator.release(large, 100);
        assert!(host.acquire(large, bytes, 1), "{bytes}");
    }
}

#[test]
fn stopped_shard_does_not_block_others() {
    for is_cancelled in [false, true] {
        let mut host = Host::new(4, 1 << 20);
        let [running, stopped] = [0, 1].map(|shard| host.stream(shard, "sink"));
        assert!((0..3).all(|_| host.acquire(running, 100, 1)) && !host.acquire(stopped, 100, 10));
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

#[test]
fn random_operations_neither_exceed_the_bound_nor_leak() {
    for_random_configurations(|rng| {
        let mut host = Host::new(8, 8_000);
        host.allocator.set_shard_limit(0, 5);
        let streams: Vec<_> = (0..6).map(|n| host.stream(n % 2, &format!("sink-{}", n % 3))).collect();
        let mut in_flight = VecDeque::new();
        for _ in 0..100 {
            let (id, bytes) = (streams[rng.random_range(0..streams.len())], rng.random_range(1..=2_500));
            match rng.random_range(0..10) {
                0 => host.allocator.cancel(id),
                1 => host.now += 2 * POLL_INTERVAL,
                2..5 => _ = in_flight.pop_front().map(|(id, bytes)| host.allocator.release(id, bytes)),
                _ => in_flight.extend(host.acquire(id, bytes, 3).then_some((id, bytes))),
            }
            assert!(host.allocator.in_flight() <= 16 && host.allocator.bytes.holders().total() <= 16_000);
        }
        (0..2).for_each(|shard| host.allocator.cancel_shard(shard));
        assert!(in_flight.into_iter().all(|(id, bytes)| !host.allocator.release(id, bytes)));
        assert_eq!((host.allocator.in_flight(), host.allocator.bytes.holders().total()), (0, 0));
        assert!(host.allocator.queues.iter().all(|(_, queue)| queue.is_idle()));
    });
}

#[test]
fn unregistered_streams_free_their_queues() {
    let mut allocator = PermitAllocator::new(InFlightLimits { messages: 2, bytes: 1 << 20 });
    for number in 0..100 {
        let tenant = format!("t{number}").parse().unwrap();
        let destination = format!("{tenant}.hooks").parse().unwrap();
        let spec = StreamSpec { tenant, tenant_weight: 1, destination, destination_weight: 1 };
        let [holder, waiter] = [0, 1].map(|shard| allocator.register(shard, 1, &spec));
        assert!(allocator.try_acquire(holder, 1, 1) && !allocator.try_acquire(waiter, 1, 1));
        allocator.unregister(0, &spec);
        assert_eq!(allocator.poll(1, Duration::ZERO), [], "the outstanding permit still counts");
        allocator.release(holder, 1);
        assert_eq!(allocator.poll(1, Duration::ZERO), [waiter]);
        allocator.unregister_shard(1);
    }
    assert!(allocator.streams.is_empty() && allocator.stream_ids.is_empty() && allocator.tenants.is_empty());
    assert_eq!((allocator.queues.len(), allocator.in_flight()), (0, 0));
}

mod slow {
    use super::*;

    #[test]
    pub(super) fn shard_service_stays_within_drr_bound() {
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

    /// The in-flight messages and bytes of a host, and the claims of a shard, are shared by tenant. No number of slow
    /// destinations, ordering keys or partitions, and no shared destination, lets a tenant take another's guaranteed
    /// share.
    #[test]
    fn slow_destinations_leave_another_tenant_half_of_its_fair_share() {
        for (tenants, destinations, bytes) in [1, 5, 50].into_iter().flat_map(|tenants| {
            [(8, 100), (16, MIB), (16, 16 * MIB)].map(|(destinations, bytes)| (tenants, destinations, bytes))
        }) {
            let mut host = Host::new(512, 256 << 20);
            host.allocator.set_shard_limit(0, 1_024);
            attack(&mut host, tenants, destinations, bytes);
            let quiet = host.weighted((0, 1), ("quiet", 1), "quiet.hooks");
            let permits = (0..).take_while(|_| host.acquire(quiet, 32 << 10, 1)).count();
            assert!(permits >= 256 / (tenants + 1), "{permits} beside {tenants} tenants that send {bytes} bytes");
            // The bound for 51 holders is 4.26 times the capacity.
            assert!(host.allocator.in_flight() <= 2_181 && host.allocator.bytes.holders().total() <= 1_090 << 20);
        }
    }
}

mod extended {
    use super::*;
    use crate::lanes::drr::oracle::EXTENDED_REPEATS;

    #[test]
    fn properties_hold_in_more_configurations() {
        for _ in 0..EXTENDED_REPEATS {
            random_operations_neither_exceed_the_bound_nor_leak();
            slow::shard_service_stays_within_drr_bound();
        }
    }
}

/// Returns a host whose destination `db` has this many connections, and a stream to it for each of `tenants`.
fn database<const N: usize>(connections: u16, tenants: [&str; N]) -> (Host, [StreamId; N]) {
    let mut host = Host::new(512, 1 << 40);
    host.allocator.set_connections([("db".parse().unwrap(), connections)]);
    let streams = std::array::from_fn(|shard| host.weighted((shard, 1), (tenants[shard], 1), "db"));
    (host, streams)
}

fn finish_call(host: &mut Host, id: StreamId) {
    let (destination, tenant) = host.allocator.connection_of(id).unwrap();
    host.allocator.release_connection(&destination, Some(tenant));
    host.allocator.release(id, 1);
}

#[test]
fn connections_are_shared_and_never_overdrawn() {
    for (connections, expected) in [(16, [12, 1, 1, 1, 1, 0]), (4, [3, 1, 0, 0, 0, 0])] {
        let (mut host, streams) = database(connections, ["a", "b", "c", "d", "e", "f"]);
        assert_eq!(streams.map(|id| host.fill(id, 1)), expected);
        // Their waits do not even make another destination of the same tenant queue.
        let api = host.weighted((0, 1), ("a", 1), "api");
        assert!((0..300).all(|_| host.allocator.try_acquire(api, 1, 1)));
        finish_call(&mut host, streams[0]);
        let first_without = expected.iter().position(|held| *held == 0).unwrap();
        assert_eq!(Vec::from_iter(host.allocator.ready_shards()), [first_without]);
    }
}

#[test]
fn tenant_without_a_connection_has_one_recalled_from_the_tenant_with_most() {
    let (mut host, [a, b, c, d, e]) = database(8, ["a", "b", "c", "d", "e"]);
    let recalled = |host: &mut Host| {
        let mut recall = |name: &str| host.allocator.try_recall_connection(&"db".parse().unwrap(), name.parse().ok());
        Vec::from_iter(["b", "c", "d", "a", "a"].into_iter().filter(|name| recall(name)))
    };
    assert!(host.acquire(b, 1, 1) && host.acquire(b, 1, 1));
    assert_eq!([a, c, d].map(|id| host.fill(id, 1)), [4, 1, 1]);
    assert_eq!(recalled(&mut host), [""; 0], "every tenant that waits has a connection");
    assert_eq!(host.fill(e, 1), 0);
    assert_eq!(recalled(&mut host), ["a"]);
    finish_call(&mut host, a);
    assert_eq!(host.fill(e, 1), 1);
    assert_eq!(recalled(&mut host), [""; 0]);
}

#[test]
fn tenants_take_turns_at_a_connection_however_many_shards_they_use() {
    let (mut host, streams) = database(1, ["a", "a", "a", "b"]);
    assert_eq!(streams.map(|id| host.fill(id, 1)), [1, 0, 0, 0]);
    let mut order = vec![0];
    for _ in 0..6 {
        finish_call(&mut host, streams[order[order.len() - 1]]);
        order.push(streams.map(|id| host.fill(id, 1)).iter().position(|taken| *taken == 1).unwrap());
    }
    assert_eq!(order, [0, 0, 3, 1, 3, 2, 3]);
}

#[test]
fn connection_that_a_stream_does_not_use_goes_to_the_next() {
    let (mut host, [holder, paused, stalled, refused, last]) = database(1, ["a", "b", "c", "d", "e"]);
    assert!(host.acquire(holder, 1, 1));
    assert!([paused, stalled, refused, last].iter().all(|id| !host.acquire(*id, 1, 1)));
    finish_call(&mut host, holder);
    host.allocator.cancel(paused);
    host.allocator.set_shard_limit(3, 0);
    assert_eq!(host.allocator.poll(3, GRANT_TTL), [refused]);
    assert!(!host.allocator.try_acquire(refused, 1, 1));
    assert_eq!(host.allocator.poll(4, GRANT_TTL), [last]);
}

#[test]
fn connections_in_use_count_against_a_new_limit_and_the_hosts_own() {
    let (mut host, [id]) = database(4, ["a"]);
    let name: DestinationName = "db".parse().unwrap();
    assert_eq!(host.fill(id, 1), 3);
    host.allocator.set_connections([(name.clone(), 1)]);
    assert!(host.allocator.reserve_connection(&name) && !host.allocator.reserve_connection(&name));
    for _ in 0..3 {
        assert!(host.allocator.is_overdrawn(&name));
        finish_call(&mut host, id);
        assert_eq!(host.fill(id, 1), 0);
    }
    assert!(!host.allocator.is_overdrawn(&name));
    host.allocator.set_connections([]);
    assert_eq!(host.allocator.poll(0, Duration::ZERO), [id]);
}
