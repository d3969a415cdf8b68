//! Runs a whole lane, with its circuit and its retries, against models of APIs in simulated time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::lanes::{AttemptHealth, CircuitPolicy, Demand, DestinationLane, Endpoint, Permit, Pick};
use crate::model::destination::LaneLimits;
use crate::model::destination_lane::LaneClass;

const TIMEOUT_MS: i64 = 15_000;
const SLOW_MS: i64 = 12_000;
const TICK_MS: i64 = 10;
const DURATION_MS_MAX: i64 = 900_000;
const SEEDS: u64 = 4;
const POLICY: CircuitPolicy = CircuitPolicy {
    failures_to_open: 10,
    open_initial: Duration::from_secs(1),
    open_max: Duration::from_secs(60),
    probes_max: 1,
    successes_to_close: 2,
    ramp_messages: 64,
};

#[derive(Clone, Copy)]
enum Reply {
    After(i64),
    Unavailable,
    /// A `429`, which pauses the lane for a second.
    Throttled,
}

#[derive(Clone, Default)]
struct Scenario {
    messages: u32,
    /// The time between two messages.
    interval_ms: i64,
    service_ms: i64,
    /// The number of writes that the API serves at once. It queues the others, unless it has a `refusal`.
    capacity: Option<usize>,
    refusal: Option<Reply>,
    /// The first messages are reads, of which the API serves any number.
    reads: u32,
    /// The share of messages that always get `503`.
    poison_share: f64,
    outage: Option<(Range<i64>, Reply)>,
    /// A period in which the API takes [`SLOW_MS`].
    slow: Range<i64>,
}

#[derive(Clone, Copy)]
struct Message {
    number: u32,
    failures: u32,
    is_poison: bool,
}

#[derive(Debug, Default)]
struct Report {
    /// When the last good message was delivered.
    end_ms: i64,
    longest_wait_ms: i64,
    refusals: u32,
    timeouts: u32,
    /// The last time at which the limit was below its initial value.
    lowered_until_ms: i64,
}

struct Model {
    scenario: Scenario,
    rng: StdRng,
    lane: DestinationLane,
    endpoint: Endpoint,
    /// Messages by their due time, and attempts by their end.
    untried: BTreeMap<(i64, u32), Message>,
    retries: BTreeMap<(i64, u32), Message>,
    attempts: BTreeMap<(i64, u32), (Message, Permit, Reply)>,
    /// When each of the API's workers is free, the earliest first.
    workers: VecDeque<i64>,
    undelivered: usize,
    report: Report,
}

impl Model {
    fn new(scenario: Scenario, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut endpoint = Endpoint::new(POLICY);
        endpoint.set_limits(LaneLimits { messages: 64, adaptive_max: Some(1_024), bytes: 1 << 20 });
        let mut untried = BTreeMap::new();
        for number in 0..scenario.messages {
            let message = Message { number, failures: 0, is_poison: rng.random_bool(scenario.poison_share) };
            untried.insert((i64::from(number) * scenario.interval_ms, number), message);
        }
        Self {
            workers: vec![0; scenario.capacity.unwrap_or(0)].into(),
            undelivered: untried.values().filter(|message| !message.is_poison).count(),
            scenario,
            rng,
            lane: DestinationLane::unordered(LaneClass::Regular),
            endpoint,
            untried,
            retries: BTreeMap::new(),
            attempts: BTreeMap::new(),
            report: Report::default(),
        }
    }

    fn run(mut self) -> Report {
        let mut now = 0;
        while self.undelivered > 0 && now < DURATION_MS_MAX {
            while let Some(attempt) = self.attempts.first_entry().filter(|attempt| attempt.key().0 <= now) {
                let (message, permit, reply) = attempt.remove();
                self.finish(message, permit, reply, now);
            }
            while self.send(now).is_some() {}
            if self.lane.limit(&self.endpoint).0 < 64 {
                self.report.lowered_until_ms = now;
            }
            now += TICK_MS;
        }
        Report { end_ms: now, ..self.report }
    }

    /// Chooses the next message as the timeline does.
    fn choose(&mut self, now: i64) -> Option<((i64, u32), Pick)> {
        let heads = self.untried.keys().next().into_iter().chain(self.retries.keys().next());
        let Some(&oldest) = heads.min().filter(|(due, _)| *due <= now) else {
            self.endpoint.note_no_backlog();
            return None;
        };
        let Some(since) = self.endpoint.in_doubt_since() else { return Some((oldest, Pick::Oldest)) };
        let classify = |key: (i64, u32), otherwise| {
            let is_arrival = self.untried.contains_key(&key) && Timestamp::from_millis(key.0) >= since;
            (key, if is_arrival { Pick::Arrival } else { otherwise })
        };
        let newest = self.untried.range(..(now + 1, 0)).next_back().map(|(key, _)| classify(*key, Pick::Newest));
        let mut choices = [Some(classify(oldest, Pick::Oldest)), newest];
        if self.endpoint.prefers_newest() && !matches!(choices[0], Some((_, Pick::Arrival))) {
            choices.reverse();
        }
        choices.into_iter().flatten().find(|(_, pick)| self.endpoint.room(*pick, Timestamp::from_millis(now)) > 0)
    }

    fn send(&mut self, now: i64) -> Option<()> {
        let (key, pick) = self.choose(now)?;
        let demand = Demand { bytes: 1, is_read: key.1 < self.scenario.reads };
        let permit = self.lane.claim(&mut self.endpoint, pick, demand, Timestamp::from_millis(now)).ok()?;
        let message = self.untried.remove(&key).or_else(|| self.retries.remove(&key)).unwrap();
        if !message.is_poison {
            self.report.longest_wait_ms = self.report.longest_wait_ms.max(now - key.0);
        }
        let reply = self.reply(message, now);
        let elapsed_ms = if let Reply::After(ms) = reply { ms.min(TIMEOUT_MS) } else { TICK_MS };
        self.attempts.insert((now + elapsed_ms, message.number), (message, permit, reply));
        Some(())
    }

    fn reply(&mut self, message: Message, now: i64) -> Reply {
        let Scenario { service_ms, refusal, reads, ref outage, .. } = self.scenario;
        let service_ms = if self.scenario.slow.contains(&now) { SLOW_MS } else { service_ms };
        let service_ms = self.rng.random_range(service_ms * 9 / 10..=service_ms * 11 / 10);
        match (outage, self.workers.front().filter(|_| message.number >= reads), refusal) {
            (Some((period, reply)), ..) if period.contains(&now) => *reply,
            _ if message.is_poison => Reply::Unavailable,
            (_, None, _) => Reply::After(service_ms),
            (_, Some(&free_at), Some(refusal)) if free_at > now => refusal,
            (_, Some(&free_at), _) => {
                let end = free_at.max(now) + service_ms;
                self.workers.pop_front();
                self.workers.insert(self.workers.partition_point(|at| *at < end), end);
                Reply::After(end - now)
            }
        }
    }

    /// Ends an attempt with the signals that the publisher would give.
    fn finish(&mut self, message: Message, permit: Permit, reply: Reply, now: i64) {
        let duration = |ms: i64| Duration::from_millis(ms.unsigned_abs());
        let (health, load) = match reply {
            Reply::After(ms) if ms < TIMEOUT_MS => {
                (AttemptHealth::Healthy, Load::Answered { elapsed: duration(ms), timeout: duration(TIMEOUT_MS) })
            }
            Reply::Throttled => {
                self.endpoint.back_off(Timestamp::from_millis(now + 1_000));
                (AttemptHealth::Inconclusive, Load::Overloaded)
            }
            _ if message.failures == 0 => (AttemptHealth::Rejected, Load::Overloaded),
            _ => (AttemptHealth::Repeated, Load::Unknown),
        };
        self.lane.release(&mut self.endpoint, permit, health, load, Timestamp::from_millis(now));
        self.lane.resolve_claim();
        if health == AttemptHealth::Healthy {
            self.undelivered -= 1;
            return;
        }
        match reply {
            Reply::After(_) => self.report.timeouts += 1,
            Reply::Unavailable | Reply::Throttled => self.report.refusals += 1,
        }
        let backoff_ms = 500 << message.failures.min(5);
        let due = now + self.rng.random_range(backoff_ms..=2 * backoff_ms);
        self.retries.insert((due, message.number), Message { failures: message.failures + 1, ..message });
    }
}

fn burst(messages: u32, service_ms: i64) -> Scenario {
    Scenario { messages, service_ms, ..Scenario::default() }
}

/// Twenty messages a second for two minutes, to an API of one second.
fn steady() -> Scenario {
    Scenario { interval_ms: 50, ..burst(2_400, 1_000) }
}

fn runs(scenario: Scenario) -> impl Iterator<Item = Report> {
    (0..SEEDS).map(move |seed| Model::new(scenario.clone(), seed).run())
}

#[test]
fn refusals_that_load_did_not_cause_back_nothing_up() {
    for (poison_share, wait_ms_max) in [(0.1, 5_000), (0.25, 5_000), (0.5, 15_000)] {
        for report in runs(Scenario { poison_share, ..steady() }) {
            assert!(report.longest_wait_ms < wait_ms_max, "{poison_share}: {report:?}");
        }
    }
}

#[test]
fn writes_do_not_get_the_limit_that_reads_have_earned() {
    for report in runs(Scenario { reads: 900, capacity: Some(10), ..burst(1_300, 500) }) {
        assert_eq!(report.timeouts, 0, "{report:?}");
    }
}

#[test]
fn limit_is_back_as_soon_as_an_outage_has_ended() {
    // A probe that hangs must time out first.
    for (reply, back_at_ms) in
        [(Reply::Unavailable, 85_000), (Reply::Throttled, 85_000), (Reply::After(TIMEOUT_MS), 100_000)]
    {
        for traffic in [steady(), burst(10_000, 2_000)] {
            for report in runs(Scenario { outage: Some((10_000..80_000, reply)), ..traffic }) {
                assert!(report.lowered_until_ms < back_at_ms, "{report:?}");
            }
        }
    }
}

#[test]
fn limit_is_back_after_an_outage_of_a_slow_api() {
    for reply in [Reply::Unavailable, Reply::Throttled, Reply::After(TIMEOUT_MS)] {
        let outage = Some((30_000..70_000, reply));
        for report in runs(Scenario { interval_ms: 500, slow: 20_000..30_000, outage, ..burst(400, 3_000) }) {
            assert!(report.lowered_until_ms < 90_000, "{report:?}");
        }
        let outage = Some((30_000..60_000, reply));
        for report in runs(Scenario { interval_ms: 500, outage, ..burst(600, SLOW_MS) }) {
            assert!(report.end_ms < 320_000, "{report:?}");
        }
    }
}

#[test]
fn doubted_backlog_does_not_drain_one_at_a_time() {
    // The last message waits for its backoff, for a probe, and for one round of a third of the limit.
    for report in runs(Scenario { outage: Some((0..60_000, Reply::Unavailable)), ..burst(30, 10_000) }) {
        assert!(report.end_ms < 105_000, "{report:?}");
    }
}

#[test]
fn queue_that_outgrows_the_timeout_does_not_pass_for_an_outage() {
    for report in runs(Scenario { capacity: Some(2), ..burst(600, 1_000) }) {
        assert!(report.timeouts < 150, "{report:?}");
    }
}

#[test]
fn workloads_of_the_benchmark_finish_in_time() {
    let narrow = Scenario { capacity: Some(20), refusal: Some(Reply::Unavailable), ..burst(2_000, 100) };
    let small = Scenario { capacity: Some(10), ..burst(800, 500) };
    let api = burst(10_000, 200);
    let llm = burst(1_000, 5_000);
    for (scenario, end_ms_max) in [(narrow, 13_100), (small, 41_000), (api, 4_000), (llm, 27_000)] {
        for report in runs(scenario) {
            assert!(report.end_ms <= end_ms_max && report.refusals < 250 && report.timeouts == 0, "{report:?}");
        }
    }
}

#[test]
fn failing_writes_among_many_reads_do_not_narrow_the_lane() {
    let Model { mut lane, mut endpoint, .. } = Model::new(Scenario::default(), 0);
    let now = Timestamp::from_millis(0);
    let answered = Load::Answered { elapsed: Duration::ZERO, timeout: Duration::from_secs(1) };
    for number in 0..2_000 {
        let is_read = number % 20 > 0;
        let permit = lane.claim(&mut endpoint, Pick::Oldest, Demand { bytes: 1, is_read }, now).unwrap();
        let load = if is_read { answered } else { Load::Overloaded };
        lane.release(&mut endpoint, permit, AttemptHealth::Inconclusive, load, now);
    }
    assert_eq!(endpoint.shared_limits().write_limit().0, 64);
}
