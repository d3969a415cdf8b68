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
/// The timeout of a step that writes.
const WRITE_TIMEOUT_MS: i64 = 300_000;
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
    /// The time that a refusal takes, which is at least a tick.
    refusal_ms: i64,
    /// The first messages are reads, of which the API serves any number.
    reads: u32,
    /// The share of messages that always get `503`.
    poison_share: f64,
    outage: Option<(Range<i64>, Reply)>,
    /// A period in which the API takes [`SLOW_MS`].
    slow: Range<i64>,
    /// Whether the messages are steps that are not safe to repeat. They have a long timeout, and are held after it.
    is_unsafe: bool,
    /// The size of a message, of which the lane allows a mebibyte in flight.
    bytes: u32,
    /// The number of steps that follow each message, one after another.
    further_steps: u32,
    /// The time after which a gateway answers `504`, while the API goes on with the request.
    gateway_ms: Option<i64>,
}

impl Scenario {
    fn timeout_ms(&self) -> i64 {
        if self.is_unsafe { WRITE_TIMEOUT_MS } else { TIMEOUT_MS }
    }

    fn cutoff_ms(&self) -> i64 {
        self.gateway_ms.unwrap_or(self.timeout_ms())
    }
}

#[derive(Clone, Copy)]
struct Message {
    number: u32,
    failures: u32,
    is_poison: bool,
    further_steps: u32,
}

#[derive(Debug, Default)]
struct Report {
    /// When the last good message was delivered.
    end_ms: i64,
    longest_wait_ms: i64,
    refusals: u32,
    /// The attempts that timed out, here or at a gateway. Each unsafe one is a held write.
    timeouts: u32,
    /// The messages and first steps that were not sent as soon as they were due.
    delayed: u32,
    most_in_flight: usize,
    /// The last time at which the limit was below its initial value.
    lowered_until_ms: i64,
}

struct Model {
    scenario: Scenario,
    rng: StdRng,
    lane: DestinationLane,
    endpoint: Endpoint,
    /// The endpoint's time at which the scenario starts.
    origin: Timestamp,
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
            let is_poison = rng.random_bool(scenario.poison_share);
            let message = Message { number, failures: 0, is_poison, further_steps: scenario.further_steps };
            untried.insert((i64::from(number) * scenario.interval_ms, number), message);
        }
        Self {
            workers: vec![0; scenario.capacity.unwrap_or(0)].into(),
            undelivered: untried.values().filter(|message| !message.is_poison).count(),
            scenario,
            rng,
            lane: DestinationLane::unordered(LaneClass::Regular),
            endpoint,
            origin: Timestamp::from_millis(0),
            untried,
            retries: BTreeMap::new(),
            attempts: BTreeMap::new(),
            report: Report::default(),
        }
    }

    /// Runs the scenario, and returns the model of one that follows it at the same endpoint.
    fn then(mut self, scenario: Scenario) -> Self {
        self.run();
        assert!(self.attempts.is_empty(), "the scenario should have ended");
        let origin = self.origin.shifted(2 * DURATION_MS_MAX);
        Self { endpoint: self.endpoint, origin, ..Self::new(scenario, self.rng.random()) }
    }

    fn run(&mut self) -> Report {
        let mut now = 0;
        while self.undelivered > 0 && now < DURATION_MS_MAX {
            while let Some(attempt) = self.attempts.first_entry().filter(|attempt| attempt.key().0 <= now) {
                let (message, permit, reply) = attempt.remove();
                self.finish(message, permit, reply, now);
            }
            self.endpoint.grow(self.origin.shifted(now));
            while self.send(now).is_some() {}
            self.report.most_in_flight = self.report.most_in_flight.max(self.attempts.len());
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
            let is_arrival = self.untried.contains_key(&key) && self.origin.shifted(key.0) >= since;
            (key, if is_arrival { Pick::Arrival } else { otherwise })
        };
        let newest = self.untried.range(..(now + 1, 0)).next_back().map(|(key, _)| classify(*key, Pick::Newest));
        let mut choices = [Some(classify(oldest, Pick::Oldest)), newest];
        if self.endpoint.prefers_newest() && !matches!(choices[0], Some((_, Pick::Arrival))) {
            choices.reverse();
        }
        choices.into_iter().flatten().find(|(_, pick)| self.endpoint.room(*pick, self.origin.shifted(now)) > 0)
    }

    fn send(&mut self, now: i64) -> Option<()> {
        let (key, pick) = self.choose(now)?;
        let demand = Demand { bytes: self.scenario.bytes, is_read: key.1 < self.scenario.reads, is_message: false };
        let permit = self.lane.claim(&mut self.endpoint, pick, demand, self.origin.shifted(now)).ok()?;
        let message = self.untried.remove(&key).or_else(|| self.retries.remove(&key)).unwrap();
        if !message.is_poison && message.further_steps == self.scenario.further_steps {
            self.report.longest_wait_ms = self.report.longest_wait_ms.max(now - key.0);
            self.report.delayed += u32::from(now >= key.0 + TICK_MS);
        }
        let reply = self.reply(message, now);
        let elapsed_ms = if let Reply::After(ms) = reply {
            ms.min(self.scenario.cutoff_ms())
        } else {
            TICK_MS.max(self.scenario.refusal_ms)
        };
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
            Reply::After(ms) if ms < self.scenario.cutoff_ms() => {
                let timeout = duration(self.scenario.timeout_ms());
                (AttemptHealth::Healthy, Load::Answered { elapsed: duration(ms), timeout })
            }
            Reply::Throttled => {
                self.endpoint.back_off(self.origin.shifted(now + 1_000));
                (AttemptHealth::Inconclusive, Load::Overloaded)
            }
            _ if message.failures == 0 => (AttemptHealth::Rejected, Load::Overloaded),
            _ => (AttemptHealth::Repeated, Load::Unknown),
        };
        self.lane.release(&mut self.endpoint, permit, health, load, self.origin.shifted(now));
        self.lane.resolve_claim();
        if health == AttemptHealth::Healthy {
            match message.further_steps.checked_sub(1) {
                // The step keeps the rank of its run.
                Some(further_steps) => {
                    let rank = (i64::from(message.number) * self.scenario.interval_ms, message.number);
                    self.untried.insert(rank, Message { failures: 0, further_steps, ..message });
                }
                None => self.undelivered -= 1,
            }
            return;
        }
        match reply {
            Reply::After(_) if self.scenario.is_unsafe => {
                self.report.timeouts += 1;
                self.undelivered -= 1;
                return;
            }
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

/// A burst of flows whose steps are not safe to repeat.
fn flows(runs: u32, steps: u32, service_ms: i64) -> Scenario {
    Scenario { is_unsafe: true, further_steps: steps - 1, ..burst(runs, service_ms) }
}

/// The benchmark's warm-up, which earns the API a record.
fn quick() -> Scenario {
    flows(400, 2, TICK_MS)
}

/// Returns the reports of `scenario` at an endpoint that has been through `history`.
fn runs_after(history: &[Scenario], scenario: &Scenario) -> Vec<Report> {
    let run = |seed| {
        let scenarios = history.iter().chain([scenario]).cloned();
        scenarios.fold(Model::new(Scenario::default(), seed), Model::then).run()
    };
    (0..SEEDS).map(run).collect()
}

/// Returns how many writes of this size an API gets before it answers any, after `history`.
fn sent_unanswered(history: &[Scenario], bytes: u32) -> usize {
    let backlog = Scenario { bytes, ..flows(600, 1, 5_000) };
    let mut model = history.iter().cloned().chain([backlog]).fold(Model::new(Scenario::default(), 0), Model::then);
    for now in (0..4_000).step_by(100) {
        model.endpoint.grow(model.origin.shifted(now));
        while model.send(now).is_some() {}
    }
    model.attempts.len()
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
        let permit =
            lane.claim(&mut endpoint, Pick::Oldest, Demand { bytes: 1, is_read, is_message: false }, now).unwrap();
        let load = if is_read { answered } else { Load::Overloaded };
        lane.release(&mut endpoint, permit, AttemptHealth::Inconclusive, load, now);
    }
    assert_eq!(endpoint.shared_limits().write_limit().0, 64);
}

/// The rows `llm` and `api` are not held back once the API has a record, whether a warm-up or a burst has earned it.
#[test]
fn burst_starts_fast_at_an_api_that_has_a_record() {
    let llm = flows(500, 2, 5_000);
    for history in [quick(), llm.clone()] {
        for report in runs_after(&[history], &llm) {
            assert!(report.most_in_flight == 500 && report.end_ms < 11_500, "{report:?}");
        }
    }
    // Answers that are slower than any before are no queue.
    for report in runs_after(&[quick()], &flows(500, 2, 20_000)) {
        assert!(report.end_ms < 45_000, "{report:?}");
    }
    for report in runs_after(&[flows(400, 5, TICK_MS)], &Scenario { interval_ms: 1, ..flows(2_000, 5, 200) }) {
        assert!(report.delayed < 400, "{report:?}");
    }
}

/// The rows `narrow` and `small` follow a warm-up that promises far more than their APIs can take.
#[test]
fn misleading_record_costs_a_quick_api_little() {
    let narrow = Scenario { capacity: Some(20), refusal: Some(Reply::Unavailable), ..flows(1_000, 2, 100) };
    let small = Scenario { capacity: Some(10), gateway_ms: Some(30_000), ..flows(400, 2, 500) };
    let long = Scenario { messages: 1_500, ..small.clone() };
    for (scenario, end_ms_max) in [(narrow, 14_000), (small, 41_000), (long, 152_000)] {
        for report in runs_after(&[quick()], &scenario) {
            assert!(report.end_ms <= end_ms_max && report.refusals < 250 && report.timeouts == 0, "{report:?}");
        }
    }
}

/// The clock may have doubled the limit several times when the first refusal arrives.
#[test]
fn late_refusals_end_a_fast_start() {
    for refusal_ms in [40, 70, 120] {
        let narrow = Scenario { capacity: Some(20), refusal: Some(Reply::Unavailable), ..flows(1_000, 2, 100) };
        for report in runs_after(&[quick()], &Scenario { refusal_ms, ..narrow }) {
            assert!(report.refusals <= 600, "{refusal_ms} ms: {report:?}");
        }
    }
}

/// An API that hangs gets 512 writes if it has a record, and otherwise 64. The circuit's probe is one more.
#[test]
fn api_that_hangs_holds_a_bounded_number_of_writes() {
    let hang = flows(2_000, 1, 2 * WRITE_TIMEOUT_MS);
    for (history, in_flight) in [(vec![quick()], 512), (vec![], 64)] {
        for report in runs_after(&history, &hang) {
            assert_eq!((report.most_in_flight, report.timeouts as usize), (in_flight, in_flight + 1));
        }
    }
}

/// Prompt answers lift the bound of 512 only for the burst that has got them.
#[test]
fn hang_long_after_a_fast_start_has_the_same_bound() {
    // The traffic needs about a hundred permits, so the limit doubles once and is not filled again until the hang.
    let outage = Some((20_000..DURATION_MS_MAX, Reply::After(WRITE_TIMEOUT_MS)));
    let traffic = Scenario { interval_ms: 5, outage, gateway_ms: Some(30_000), ..flows(5_000, 1, 500) };
    for report in runs_after(&[quick()], &traffic) {
        assert_eq!(report.most_in_flight, 512);
    }
}

/// An API gets no fast start unless its last outcomes were good.
#[test]
fn error_costs_an_api_its_record() {
    for reply in [Reply::Unavailable, Reply::Throttled, Reply::After(WRITE_TIMEOUT_MS)] {
        let error = Scenario { outage: Some((0..TICK_MS, reply)), ..flows(1, 1, TICK_MS) };
        assert_eq!(sent_unanswered(&[quick(), error], 0), 64);
    }
}

/// A slow, small API never earns a record, however many requests it has answered.
#[test]
fn slow_small_api_gets_no_fast_start() {
    let backlog = Scenario { capacity: Some(4), ..flows(500, 1, 5_000) };
    for history in [Scenario { interval_ms: 1_500, ..backlog.clone() }, backlog.clone()] {
        for report in runs_after(&[history], &backlog) {
            assert!(report.most_in_flight <= 192 && report.timeouts == 0, "{report:?}");
        }
    }
}

/// Quick paths can earn an API a record that its slow ones do not bear out, but only once.
#[test]
fn fast_start_that_has_overloaded_an_api_is_its_last() {
    let slow = Scenario { capacity: Some(4), ..flows(500, 1, 5_000) };
    let gateway = Scenario { gateway_ms: Some(30_000), ..slow.clone() };
    let throttling = Scenario { capacity: Some(100), refusal: Some(Reply::Throttled), ..flows(500, 1, 500) };
    for overloaded in [slow, gateway, throttling] {
        assert_eq!(sent_unanswered(&[quick(), overloaded, quick()], 0), 64);
    }
}

/// The second steps do not join a queue in which the first ones are going to time out.
#[test]
fn fast_start_ends_when_the_api_turns_out_to_queue() {
    for report in runs_after(&[quick()], &Scenario { capacity: Some(4), ..flows(500, 2, 5_000) }) {
        assert!(report.timeouts < 300, "{report:?}");
    }
}

/// Neither reads nor messages with their short timeout earn writes a fast start, and the limit on bytes still holds.
#[test]
fn fast_start_stays_within_the_other_limits() {
    assert_eq!(sent_unanswered(&[quick()], 0), 512);
    assert_eq!(sent_unanswered(&[quick()], 8 << 10), 128);
    assert_eq!(sent_unanswered(&[Scenario { reads: 400, ..quick() }], 0), 64);
    assert_eq!(sent_unanswered(&[burst(800, TICK_MS)], 0), 64);
}

/// Messages that time out are sent again, so they must not use the record that steps have earned.
#[test]
fn messages_end_a_fast_start_before_any_is_answered() {
    for (steps_first, expected) in [(0, 64), (64, 128)] {
        let Model { mut lane, mut endpoint, origin, .. } = Model::new(quick(), 0).then(Scenario::default());
        for now in (0..5).map(|second| origin.shifted(1_000 * second)) {
            endpoint.grow(now);
            let demand = Demand { bytes: 1, is_read: false, is_message: lane.in_flight_messages() >= steps_first };
            while lane.claim(&mut endpoint, Pick::Oldest, demand, now).is_ok() {}
        }
        assert_eq!(lane.in_flight_messages(), expected);
    }
}

/// Neither the record of one server nor its late answers count for the next.
#[test]
fn record_ends_with_a_change_of_url() {
    let Model { mut lane, mut endpoint, origin, .. } = Model::new(quick(), 0).then(Scenario::default());
    let mut fill = |endpoint: &mut Endpoint, now| {
        endpoint.grow(now);
        let claim =
            || lane.claim(endpoint, Pick::Oldest, Demand { bytes: 1, is_read: false, is_message: false }, now).ok();
        Vec::from_iter(std::iter::from_fn(claim))
    };
    let permits = Vec::from_iter((0..5).flat_map(|second| fill(&mut endpoint, origin.shifted(1_000 * second))));
    assert_eq!(permits.len(), 512);
    endpoint.reset();
    let now = origin.shifted(5_000);
    let answered = Load::Answered { elapsed: Duration::from_secs(5), timeout: Duration::from_secs(300) };
    for permit in permits {
        lane.release(&mut endpoint, permit, AttemptHealth::Healthy, answered, now);
    }
    while lane.claim(&mut endpoint, Pick::Oldest, Demand { bytes: 1, is_read: false, is_message: false }, now).is_ok() {
    }
    assert_eq!((lane.in_flight_messages(), endpoint.shared_limits().grows_at()), (64, None));
}
