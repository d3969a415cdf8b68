//! Runs deterministic flows on two hosts, under random completion orders, evictions, lost commits and replays.
//!
//! Each request contains a hash of everything that its guest has seen. An execution that sees anything else before a
//! stored step therefore diverges, which fails the test.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// A flow has this retried.
const BUSY: u16 = 429;
/// A flow fails on this.
const FATAL: u16 = 422;
static LARGE_BODY: [u8; 1 << 20] = [0; 1 << 20];

/// A flow that starts `total` steps, and fills up to `width` of them once at most `low` are outstanding.
#[derive(Debug, Clone, Copy)]
struct Flow {
    total: u32,
    width: u32,
    low: u32,
    /// The number of steps that it leaves outstanding when it completes.
    losers: u32,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    Done,
    Failed,
    Retry(u32),
}

struct Execution {
    cursor: Cursor,
    /// Hash of the completions so far.
    seen: u64,
    outstanding: u32,
    /// The number of completions since the latest start.
    unsettled: u32,
    end: Option<End>,
    /// The claim after which the run may continue without another one.
    epoch: Option<u32>,
}

struct World {
    rng: StdRng,
    flow: Flow,
    now: Timestamp,
    /// The number of operator replays so far.
    replays: u8,
    origin: Origin,
    steps: Vec<Step>,
    bytes: i64,
    epoch: u32,
    is_ready: bool,
    result: Option<u64>,
    in_flight: Vec<u32>,
    /// The steps that have been sent for this run, with their retries.
    sent: HashSet<(u32, u32)>,
    /// The paths of the successful steps that were inherited.
    succeeded: HashSet<String>,
    residents: [Option<Execution>; 2],
}

/// Like the store, this omits large outcomes.
fn entry(step: &Step) -> StepEntry {
    let mut entry = step.entry();
    if let Some(finished) = entry.finished.as_mut().filter(|finished| finished.bytes > PAGE_OUTCOME_BYTES_MAX) {
        finished.outcome = None;
    }
    entry
}

impl World {
    fn page(&self, start: u32) -> Vec<StepEntry> {
        self.steps.iter().skip(start as usize).take(PAGE_STEPS as usize).map(entry).collect()
    }

    fn read_ahead(&self, cursor: &mut Cursor) {
        if let Some(start) = cursor.wanted_page() {
            cursor.add_page(self.page(start));
        }
    }

    fn replay(&self) -> Execution {
        let cursor = Cursor::new(self.origin, self.page(0), NOW);
        let mut run = Execution { cursor, seen: 0, outstanding: 0, unsettled: 0, end: None, epoch: None };
        self.segment(&mut run);
        run
    }

    fn segment(&self, run: &mut Execution) {
        let Flow { total, width, low, losers } = self.flow;
        let count =
            if run.outstanding <= low { (width - run.outstanding).min(total - run.cursor.started()) } else { 0 };
        for _ in 0..count {
            self.read_ahead(&mut run.cursor);
            run.cursor.start(&request(format_args!("{}/{}", run.cursor.started(), run.seen)), &LIMITS).unwrap();
            (run.outstanding, run.unsettled) = (run.outstanding + 1, 0);
        }
        run.end = (run.cursor.started() == total && run.outstanding <= losers).then_some(End::Done);
    }

    fn advance(&self, run: &mut Execution) {
        loop {
            self.read_ahead(&mut run.cursor);
            if run.end.is_some() {
                return assert_eq!(run.cursor.replaying(), None, "the flow ends before its journal");
            }
            match run.cursor.next(&LIMITS, None, NOW) {
                Next::Completion(Completion { number, outcome, at, .. }) => {
                    let outcome = outcome.expect("the flow has no timer");
                    let (status, mut hasher) =
                        (outcome.map_or(ERROR, |response| response.status), DefaultHasher::new());
                    (run.seen, number, status, at.as_millis()).hash(&mut hasher);
                    (run.seen, run.outstanding, run.unsettled) =
                        (hasher.finish(), run.outstanding - 1, run.unsettled + 1);
                    match status {
                        BUSY => run.end = Some(End::Retry(number)),
                        FATAL => run.end = Some(End::Failed),
                        _ => self.segment(run),
                    }
                }
                Next::Load(number) => run.cursor.load(number, self.steps[number as usize].finished.clone().unwrap().0),
                Next::Suspend => return,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns a step that is in flight and an outcome for it. Outcomes often arrive at the same time, or out of order.
    fn respond(&mut self) -> (u32, StepOutcome, Timestamp) {
        let number = self.in_flight[self.rng.random_range(0..self.in_flight.len())];
        let status = match self.rng.random_range(0..self.flow.total.max(20)) {
            0 if self.replays < 3 => FATAL,
            1 | 2 => BUSY,
            3 | 4 => ERROR,
            5 | 6 => 404,
            _ => 200,
        };
        let bytes = if self.rng.random_ratio(10, self.flow.total.max(30)) { LARGE_BODY.len() } else { 3 };
        let body = Bytes::from_static(&LARGE_BODY[..bytes]);
        let at = self.now + Duration::from_millis(self.rng.random_range(0..4));
        (number, outcome(status).map(|response| StepResponse { body, ..response }), at)
    }

    fn record(&mut self, (number, outcome, at): (u32, StepOutcome, Timestamp)) {
        self.in_flight.retain(|other| *other != number);
        self.bytes += outcome_bytes(&outcome).cast_signed();
        assert!(self.steps[number as usize].finished.replace((outcome, at)).is_none());
    }

    fn claim(&mut self, host: usize) {
        self.epoch += 1;
        let resident = self.residents[host].take().and_then(|mut run| {
            let (numbers, start) = run.cursor.unsettled();
            let entries = numbers.iter().filter_map(|number| self.steps.get(*number as usize)).map(entry).collect();
            run.cursor.refresh(entries, self.page(start)).then_some(run)
        });
        let mut run = resident.unwrap_or_else(|| self.replay());
        self.advance(&mut run);
        if self.rng.random_ratio(1, 10) {
            // The commit is lost, and the lease expires.
            run.epoch = None;
            self.residents[host] = (self.origin == Origin::Own).then_some(run);
        } else {
            self.is_ready = false;
            self.commit(host, run);
        }
    }

    fn continue_resident(&mut self, host: usize) {
        let Some(mut run) = self.residents[host].take_if(|run| run.epoch.is_some()) else { return };
        let (number, outcome, at) = self.respond();
        if !run.cursor.awaits(number, self.steps[number as usize].message) {
            return;
        }
        run.cursor.finish(number, Finished::new(outcome.clone(), at));
        self.advance(&mut run);
        let fate = self.rng.random_range(0..12);
        if fate > 0 {
            self.record((number, outcome, at));
        }
        if fate > 1 && run.epoch == Some(self.epoch) {
            return self.commit(host, run);
        }
        // The outcome is lost with its publisher, or is recorded on its own.
        self.is_ready |= fate > 0;
        self.residents[host] = Some(Execution { epoch: None, ..run });
    }

    fn commit(&mut self, host: usize, mut run: Execution) {
        let context = StepContext { now: self.now, ..context(self.replays) };
        match run.end {
            Some(End::Done) => {
                if let Some((update, messages)) = run.cursor.completion(context) {
                    self.store(&update, &messages);
                    self.result = Some(run.seen);
                    return;
                }
            }
            Some(End::Failed) if run.cursor.outstanding().count() == 0 && !has_unsent(&run.cursor) => {
                return self.inherit();
            }
            Some(End::Retry(number)) => {
                assert!(run.cursor.can_retry(number));
                run.cursor.retry(self.steps[number as usize].clone(), None, "busy");
            }
            Some(End::Failed) | None => {}
        }
        let (update, messages) = run.cursor.suspension(context);
        assert!(self.origin != Origin::Own || update.steps.len() <= COMMIT_STEPS_MAX);
        self.store(&update, &messages);
        self.is_ready |= update.can_continue;
        if matches!(run.end, Some(End::Failed | End::Retry(_))) || self.rng.random_ratio(4, self.flow.total.max(20)) {
            return;
        }
        // The host may not learn that its commit succeeded.
        run.epoch = self.rng.random_ratio(19, 20).then_some(self.epoch);
        if run.epoch.is_some() {
            run.cursor.confirm(&update);
            let (tracked, needed) = (run.cursor.unsettled().0.len(), run.outstanding + run.unsettled);
            assert!(has_unsent(&run.cursor) || tracked == needed as usize, "{tracked} steps instead of {needed}");
            assert!(run.cursor.memory_bytes() <= (6 << 20) + u64::from(needed) * 1_024);
        }
        self.residents[host] = (run.epoch.is_some() || update.truncate.is_none()).then_some(run);
    }

    fn store(&mut self, update: &JournalUpdate, messages: &[NewMessage]) {
        update.apply(&mut self.steps);
        (self.origin, self.bytes) = (Origin::Own, self.bytes + update.bytes);
        for message in messages {
            let step = &self.steps[message.step.as_ref().unwrap().tag.number as usize];
            assert!(self.sent.insert((step.number, step.retries)), "step {} is sent twice", step.number);
            assert!(!self.succeeded.contains(step.operation.key().unwrap()), "step {} succeeded before", step.number);
            self.in_flight.push(step.number);
        }
        assert_eq!(self.bytes, size(&self.steps).cast_signed());
        assert!((0..).zip(&self.steps).all(|(number, step)| step.number == number));
        assert!(self.steps.iter().all(|step| step.position().is_none() || step.finished.is_some()));
        let mut positions = Vec::from_iter(self.steps.iter().filter_map(|step| step.position()));
        positions.sort_unstable();
        assert!((0..).zip(&positions).all(|(expected, position)| expected == *position), "{positions:?}");
        assert!(self.steps.iter().all(|step| step.started_after as usize <= positions.len()));
    }

    /// Marks the run dead, and replays it.
    fn inherit(&mut self) {
        let successes = self.steps.iter().filter(|step| step.response().is_some_and(|response| response.status == 200));
        self.succeeded = successes.map(|step| step.operation.key().unwrap().to_owned()).collect();
        self.steps.iter_mut().for_each(|step| (step.retries, step.inherited) = (0, true));
        (self.origin, self.replays, self.is_ready) = (inheritance(&self.steps), self.replays + 1, true);
        (self.sent, self.in_flight, self.residents) = Default::default();
    }

    fn run(flow: Flow, rng: StdRng) {
        let mut world = Self {
            rng,
            flow,
            now: NOW,
            replays: 0,
            origin: Origin::Own,
            steps: Vec::new(),
            bytes: 0,
            epoch: 0,
            is_ready: true,
            result: None,
            in_flight: Vec::new(),
            sent: HashSet::new(),
            succeeded: HashSet::new(),
            residents: [None, None],
        };
        for _ in 0..200 * flow.total + 1_000 {
            if let Some(result) = world.result {
                let mut run = world.replay();
                world.advance(&mut run);
                return assert_eq!((run.end, run.seen, has_unsent(&run.cursor)), (Some(End::Done), result, false));
            }
            world.tick();
        }
        panic!("the run does not end");
    }

    fn tick(&mut self) {
        assert!(self.is_ready || !self.in_flight.is_empty(), "nothing will wake the run");
        self.now = self.now + Duration::from_millis(1);
        let host = usize::from(self.rng.random_ratio(8, self.flow.total.max(16)));
        match self.rng.random_range(0..6) {
            0 | 1 if self.is_ready => self.claim(host),
            _ if self.in_flight.is_empty() => {}
            2 => {
                for _ in 0..self.rng.random_range(0..=self.in_flight.len() / 3) + 1 {
                    let response = self.respond();
                    self.record(response);
                }
                self.is_ready = true;
            }
            // An operator drains the run.
            3 if self.replays < 3 && self.rng.random_ratio(1, 5 * self.flow.total) => self.inherit(),
            _ => self.continue_resident(host),
        }
    }
}

/// A waiting run can be evicted at any point, and its guest cannot observe that.
#[test]
fn short_flows_see_the_same_in_every_execution() {
    check_short_flows(200);
}

fn check_short_flows(seeds: u64) {
    for seed in 0..seeds {
        let mut rng = StdRng::seed_from_u64(seed);
        let width = rng.random_range(1..8);
        let (low, losers) = (rng.random_range(0..width), rng.random_range(0..width) * rng.random_range(0..2));
        let flow = Flow { total: rng.random_range(1..30), width, low, losers };
        println!("seed {seed}: {flow:?}");
        World::run(flow, rng);
    }
}

mod slow {
    use super::*;

    #[test]
    fn long_flows_see_the_same_across_pages_and_commits() {
        let flows = [
            Flow { total: PAGE_STEPS, width: 1, low: 0, losers: 0 },
            Flow { total: 2 * PAGE_STEPS + 1, width: 20, low: 19, losers: 0 },
            Flow { total: 2_400, width: 1_200, low: 0, losers: 0 },
            Flow { total: 2_400, width: 1_200, low: 100, losers: 1_200 },
            Flow { total: 1_600, width: 1_100, low: 1_099, losers: 0 },
        ];
        for (seed, flow) in (0..).zip(flows) {
            println!("seed {seed}: {flow:?}");
            World::run(flow, StdRng::seed_from_u64(seed));
        }
    }
}

mod extended {
    use super::*;

    #[test]
    fn short_flows_see_the_same_with_more_seeds() {
        check_short_flows(600);
    }
}
