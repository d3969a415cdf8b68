//! Runs the adaptive limit on the requests in flight to one API against models of APIs, in simulated time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(15);
const REFUSAL_MS: i64 = 4;
const SEEDS: u64 = 8;

/// An API whose service times vary by a quarter either way.
#[derive(Clone, Copy)]
struct Api {
    service_ms: i64,
    /// The number of requests that it serves at once.
    capacity: usize,
    /// Whether it refuses further requests. Otherwise it queues them.
    refuses: bool,
    /// The share of requests that go to an endpoint that answers in 10 ms, and has no limit.
    quick_share: f64,
    /// The share of requests that it refuses at random.
    flaky_share: f64,
    /// Whether the first requests, which have to connect, arrive in a random order.
    reorders: bool,
}

fn api(service_ms: i64) -> Api {
    Api { service_ms, capacity: usize::MAX, refuses: false, quick_share: 0.0, flaky_share: 0.0, reorders: false }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ending {
    Served,
    Quick,
    Refused,
}

#[derive(Debug, Default)]
struct Report {
    seconds: i64,
    refusals: u32,
    slowest: Duration,
    highest_limit: u32,
}

/// Sends a backlog of `requests` as fast as `limit` allows. A refused one is sent again.
fn drain(limit: &mut AdaptiveLimit, api: Api, requests: u32, seed: u64) -> Report {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut report = Report::default();
    let mut tickets = Vec::new();
    let mut endings = BinaryHeap::new();
    let mut queue = VecDeque::new();
    let (mut now, mut backlog, mut in_flight, mut serving) = (0, requests, 0, 0);
    loop {
        while backlog > 0 && in_flight < limit.limit {
            backlog -= 1;
            in_flight += 1;
            let number = tickets.len();
            tickets.push(limit.begin(in_flight, Timestamp::from_millis(now)));
            if rng.random_bool(api.flaky_share) || (api.refuses && serving + queue.len() >= api.capacity) {
                endings.push(Reverse((now + REFUSAL_MS, number, Ending::Refused)));
            } else if rng.random_bool(api.quick_share) {
                endings.push(Reverse((now + 10, number, Ending::Quick)));
            } else {
                queue.push_back(number);
            }
        }
        if api.reorders && now == 0 {
            queue.make_contiguous().shuffle(&mut rng);
        }
        while serving < api.capacity
            && let Some(number) = queue.pop_front()
        {
            serving += 1;
            let service_ms = rng.random_range(api.service_ms * 3 / 4..=api.service_ms * 5 / 4);
            endings.push(Reverse((now + service_ms, number, Ending::Served)));
        }
        let Some(Reverse((at, number, ending))) = endings.pop() else { return report };
        now = at;
        in_flight -= 1;
        serving -= usize::from(ending == Ending::Served);
        let elapsed = Timestamp::from_millis(now).since(tickets[number].started_at);
        if ending == Ending::Refused {
            backlog += 1;
            report.refusals += 1;
        }
        let is_overload = ending == Ending::Refused || elapsed >= TIMEOUT;
        let load = if is_overload { Load::Overloaded } else { Load::Answered { elapsed, timeout: TIMEOUT } };
        limit.end(tickets[number], load, Timestamp::from_millis(now));
        report.seconds = now / 1_000;
        report.slowest = report.slowest.max(elapsed);
        report.highest_limit = report.highest_limit.max(limit.limit);
    }
}

/// Returns a report for each seed, with the limit at its end.
fn runs(api: Api, requests: u32) -> impl Iterator<Item = (Report, AdaptiveLimit)> {
    (0..SEEDS).map(move |seed| {
        let mut limit = AdaptiveLimit::new(64, 1_024);
        (drain(&mut limit, api, requests, seed), limit)
    })
}

/// If no limit on messages is configured, that of the unordered lanes grows, up to 1,024, as long as that raises
/// throughput.
#[test]
fn limit_grows_while_that_raises_throughput() {
    // With 64 at once, these would take 31, 78 and 96 seconds.
    let mixed = Api { quick_share: 0.9, ..api(3_000) };
    for (api, requests, seconds_max) in [(api(200), 10_000, 4), (api(5_000), 1_000, 26), (mixed, 20_000, 24)] {
        for (report, _) in runs(api, requests) {
            assert!(report.seconds <= seconds_max && (500..=1_024).contains(&report.highest_limit), "{report:?}");
        }
    }
}

#[test]
fn queue_at_the_api_does_not_reach_the_timeout() {
    let queueing = |service_ms, capacity| Api { capacity, ..api(service_ms) };
    let mixed = Api { quick_share: 0.9, ..queueing(3_000, 50) };
    for (api, requests) in
        [(queueing(500, 10), 8_000), (queueing(800, 4), 600), (queueing(5_000, 64), 2_000), (mixed, 20_000)]
    {
        let ideal_seconds =
            f64::from(requests) * (1.0 - api.quick_share) * api.service_ms as f64 / api.capacity as f64 / 1e3;
        for (report, _) in runs(api, requests) {
            assert!(report.slowest < TIMEOUT && (report.seconds as f64) < 1.15 * ideal_seconds, "{report:?}");
        }
    }
}

#[test]
fn queue_that_was_empty_at_first_does_not_reach_the_timeout() {
    for (service_ms, capacity) in [(1_000, 10), (800, 10), (1_300, 10), (100, 1), (2_000, 20), (3_000, 30)] {
        for reorders in [false, true] {
            for (report, _) in runs(Api { capacity, reorders, ..api(service_ms) }, 400) {
                assert!(report.slowest < TIMEOUT, "{capacity} at once in {service_ms} ms: {report:?}");
            }
        }
    }
}

#[test]
fn limit_settles_below_the_point_of_refusal() {
    for (report, limit) in runs(Api { capacity: 20, refuses: true, ..api(100) }, 6_000) {
        assert!(
            report.refusals < 400 && report.seconds < 36 && (15..=23).contains(&limit.limit),
            "{report:?} {limit:?}"
        );
    }
}

#[test]
fn api_that_is_flaky_or_slow_by_itself_keeps_its_limit() {
    // With 64 at once, these would take 31 and 312 seconds.
    for (api, requests, seconds_max) in [(Api { flaky_share: 0.02, ..api(200) }, 10_000, 31), (api(10_000), 2_000, 345)]
    {
        for (report, _) in runs(api, requests) {
            assert!(report.seconds <= seconds_max, "{report:?}");
        }
    }
}

#[test]
fn slow_api_does_not_stay_at_the_lowest_limit() {
    for seed in 0..SEEDS {
        let mut limit = AdaptiveLimit::new(64, 1_024);
        limit.set(LIMIT_MIN, LimitReason::Overload);
        let report = drain(&mut limit, api(9_000), 1_000, seed);
        assert!(report.highest_limit >= 2 * LIMIT_MIN, "{report:?}");
    }
}

#[test]
fn raised_limit_lapses_with_its_backlog_but_a_lowered_one_stays() {
    let (_, mut raised) = runs(api(200), 10_000).next().unwrap();
    raised.note_no_backlog(100);
    assert_eq!(raised.get(), (1_024, LimitReason::Maximum));
    raised.note_no_backlog(0);
    assert_eq!(raised.get(), (64, LimitReason::Initial));

    let (_, mut lowered) = runs(Api { capacity: 20, refuses: true, ..api(100) }, 100).next().unwrap();
    lowered.note_no_backlog(0);
    assert_eq!(lowered.get(), (16, LimitReason::Overload));
}
