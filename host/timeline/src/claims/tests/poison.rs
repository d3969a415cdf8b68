//! Tests of poison messages and outages, against a simulated receiver with default destination settings.
//!
//! A *poison message* is one that its destination always fails. Good messages must get past them.

use std::collections::BTreeMap;

use forebay_core::model::destination::{DEFAULT_DEADLINE, DEFAULT_DELIVERY_POLICY};

use super::*;

/// One step of the simulation, and the time that the receiver takes to respond.
const TICK: Duration = Duration::from_millis(10);
const TICKS_PER_SECOND: usize = 100;

/// How the receiver treats a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Good,
    /// Status 400.
    Invalid,
    /// Status 500, or a reset connection.
    Error,
    Hangs,
}

/// The lanes that messages go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keys {
    None,
    Distinct,
    Overflow,
}

const ALL_KEYS: [Keys; 3] = [Keys::None, Keys::Distinct, Keys::Overflow];

struct Simulation {
    harness: Harness,
    keys: Keys,
    now: Timestamp,
    /// The kind and attempt count of each message that has not been delivered.
    messages: HashMap<MessageId, (Kind, u32)>,
    last_seq: u64,
    /// Attempts in flight, by the time of their result.
    responses: BTreeMap<Timestamp, Vec<MessageId>>,
    requests: usize,
}

impl Simulation {
    fn new(keys: Keys) -> Self {
        let limits = DEFAULT_DELIVERY_POLICY.limits;
        let sink = Destination { ordering: Ordering::Exact, limits, ..destination("sink") };
        // With distinct keys, this limits the concurrency to that of one lane.
        let mut harness = Harness::with_destinations([sink], 86);
        if keys == Keys::Overflow {
            harness.index.set_key_lanes_max(0);
        }
        Self { harness, keys, now: NOW, messages: HashMap::new(), last_seq: 0, responses: BTreeMap::new(), requests: 0 }
    }

    fn emit(&mut self, kind: Kind, count: usize) {
        let rows = Vec::from_iter((0..count).map(|_| {
            self.last_seq += 1;
            let id = MessageId::from_bytes(u128::from(self.last_seq).to_be_bytes());
            self.messages.insert(id, (kind, 0));
            let ordering_key = (self.keys != Keys::None).then(|| self.last_seq.to_string());
            let row = row(0, self.last_seq, 1, MessageState::Scheduled);
            MessageEntry { id, ordering_key, eligible_at: self.now, bytes: 1_000, ..row }
        }));
        self.harness.apply(&rows);
    }

    fn tick(&mut self) {
        while let claimed @ [_, ..] = &self.harness.claim_at(self.now)[..] {
            for (id, _) in claimed {
                let delay = if self.messages[id].0 == Kind::Hangs { DEFAULT_DEADLINE } else { TICK };
                self.responses.entry(self.now + delay).or_default().push(*id);
                self.requests += 1;
            }
        }
        self.now = self.now + TICK;
        let ids = self.responses.remove(&self.now).unwrap_or_default();
        let settlements = Vec::from_iter(ids.into_iter().map(|id| self.respond(id)));
        let Harness { index, schedule, claims, .. } = &mut self.harness;
        let mut batch = index.begin();
        claims.settle(&mut batch, schedule, &settlements, self.now);
        schedule.refresh(&mut batch, self.now).unwrap();
        batch.commit().unwrap();
    }

    fn respond(&mut self, id: MessageId) -> Settlement {
        let (kind, attempts) = self.messages.remove(&id).unwrap();
        let health = match (kind, attempts) {
            (Kind::Good, _) => AttemptHealth::Healthy,
            (_, 1..) => AttemptHealth::Repeated,
            (Kind::Invalid, 0) => AttemptHealth::Invalid,
            (Kind::Error | Kind::Hangs, 0) => AttemptHealth::Rejected,
        };
        let mut after = AfterAttempt::Published;
        if kind != Kind::Good {
            self.messages.insert(id, (kind, attempts + 1));
            after =
                AfterAttempt::RetryAt(self.now + DEFAULT_DELIVERY_POLICY.retry.jittered(attempts + 1, id.as_bytes()));
        }
        let seq = u64::try_from(u128::from_be_bytes(*id.as_bytes())).unwrap();
        let permit = self.harness.permits.remove(&ClaimKey { id, generation: 1, seq });
        let result = ClaimResult::Outcome { after, backoff_until: None, health, load: Load::Unknown };
        Settlement { id, kind: ClaimKind::Queued { generation: 1, seq }, result, error: None, permit }
    }

    fn run(&mut self, ticks: usize) {
        (0..ticks).for_each(|_| self.tick());
    }

    fn good(&self) -> usize {
        self.messages.values().filter(|(kind, _)| *kind == Kind::Good).count()
    }

    /// Runs until all good messages are delivered, which must take at most `ticks_max`.
    #[track_caller]
    fn deliver_within(&mut self, ticks_max: usize, poison: Kind) {
        let is_delivered = (0..ticks_max).any(|_| {
            self.tick();
            self.good() == 0
        });
        assert!(is_delivered, "{} wait behind {poison:?}, {:?} at {:?}", self.good(), self.keys, self.now.since(NOW));
    }
}

/// Messages that a destination refuses, fails or leaves unanswered do not keep its other messages waiting, however many
/// such messages there are: untried messages go ahead of them.
#[test]
fn good_messages_overtake_a_backlog_of_poison() {
    check_backlog_of_poison([Kind::Invalid, Kind::Error, Kind::Invalid]);
}

/// `kinds` has the poison for each of [`ALL_KEYS`].
fn check_backlog_of_poison(kinds: [Kind; 3]) {
    for (keys, poison) in ALL_KEYS.into_iter().zip(kinds) {
        let mut sim = Simulation::new(keys);
        sim.emit(poison, 1_000);
        sim.emit(Kind::Good, 20);
        sim.deliver_within(20, poison);
        // Now the retries come due.
        for _ in 0..3 {
            sim.run(TICKS_PER_SECOND / 2);
            sim.emit(Kind::Good, 50);
            sim.deliver_within(15, poison);
        }
    }
}

#[test]
fn poison_that_hangs_delays_good_messages_for_one_deadline_only() {
    for keys in ALL_KEYS {
        let mut sim = Simulation::new(keys);
        sim.emit(Kind::Hangs, 300);
        sim.emit(Kind::Good, 20);
        sim.deliver_within(15 * TICKS_PER_SECOND + 40, Kind::Hangs);
        for _ in 0..6 {
            sim.run(7 * TICKS_PER_SECOND);
            sim.emit(Kind::Good, 50);
            sim.deliver_within(15, Kind::Hangs);
        }
    }
}

#[test]
fn good_messages_are_found_in_the_middle_of_poison() {
    for keys in ALL_KEYS {
        for (poison, count, seconds) in [(Kind::Invalid, 400, 1), (Kind::Error, 100, 6)] {
            let mut sim = Simulation::new(keys);
            for _ in 0..3 {
                sim.emit(Kind::Good, usize::from(sim.last_seq > 0));
                sim.emit(poison, count);
            }
            sim.deliver_within(seconds * TICKS_PER_SECOND, poison);
        }
    }
}

#[test]
fn poison_that_keeps_arriving_does_not_stop_good_messages() {
    check_arriving_poison([Kind::Error, Kind::Invalid, Kind::Error]);
}

/// `kinds` has the poison for each of [`ALL_KEYS`].
fn check_arriving_poison(kinds: [Kind; 3]) {
    for (keys, poison) in ALL_KEYS.into_iter().zip(kinds) {
        let mut sim = Simulation::new(keys);
        for tick in 0..5 * TICKS_PER_SECOND {
            sim.emit(if tick % 20 == 19 { Kind::Good } else { poison }, 1);
            sim.tick();
            assert!(tick < 2 * TICKS_PER_SECOND || sim.good() == 0, "{poison:?}, {keys:?} at {tick}");
        }
    }
}

/// A destination that fails every message, as in an outage, gets only a small, fixed number of probes at a time.
#[test]
fn outage_is_probed_slowly_and_ends_with_everything_delivered() {
    for keys in ALL_KEYS {
        let mut sim = Simulation::new(keys);
        sim.emit(Kind::Error, 1_000);
        sim.run(10 * TICKS_PER_SECOND);
        assert!(sim.requests <= 64 + 128 + 5, "{keys:?}: {}", sim.requests);
        let before = sim.requests;
        for _ in 0..200 {
            sim.emit(Kind::Error, 1);
            sim.run(TICKS_PER_SECOND / 10);
        }
        assert!(sim.requests - before <= 2 * 20, "{keys:?}: {}", sim.requests - before);
        sim.messages.values_mut().for_each(|(kind, _)| *kind = Kind::Good);
        sim.deliver_within(3 * TICKS_PER_SECOND, Kind::Error);
        sim.harness.assert_empty();
    }
}

mod extended {
    use super::*;

    #[test]
    fn good_messages_overtake_a_backlog_of_other_poison() {
        check_backlog_of_poison([Kind::Error, Kind::Invalid, Kind::Error]);
    }

    #[test]
    fn other_poison_that_keeps_arriving_does_not_stop_good_messages() {
        check_arriving_poison([Kind::Invalid, Kind::Error, Kind::Invalid]);
    }
}
