//! Tests that lanes that waited for permits respect the turn budget.

use forebay_core::lanes::BlockReason;

use super::*;
use crate::schedule::{self, TURN_MESSAGES_MAX};

const SMALL: u32 = 200;

fn row_to(destination: &str, number: u64, bytes: u32) -> MessageEntry {
    let mut id = [0; 16];
    id[8..].copy_from_slice(&number.to_be_bytes());
    let destination = destination.parse().unwrap();
    MessageEntry { id: MessageId::from_bytes(id), destination, bytes, ..row(0, number, 1, MessageState::Scheduled) }
}

/// Creates a harness whose destinations have effectively unlimited lanes.
fn harness(names: &[String], claims_max: usize, permits: InFlightLimits) -> Harness {
    let limits = LaneLimits::exact(100_000, 1 << 40);
    let make_destination = |name: &String| Destination { limits, ..destination(name) };
    let mut harness = Harness::with_destinations(names.iter().map(make_destination), claims_max);
    harness.set_limits(permits);
    harness
}

impl Harness {
    fn waiting_lanes(&self) -> usize {
        let lanes = self.index.lane_numbers().into_iter();
        lanes.filter(|lane| self.schedule.block_reason(*lane, NOW) == Some(BlockReason::Capacity)).count()
    }

    /// Runs turns until nothing is claimed, and returns the number of claims in each.
    fn run_turns(&mut self) -> Vec<usize> {
        let turns = std::iter::from_fn(|| Some(self.claim().len()).filter(|claimed| *claimed > 0));
        turns.collect()
    }
}

/// A preempted turn resumes with the remaining waiters.
#[test]
fn byte_waiters_share_the_turn_budget() {
    const ENDPOINTS: u64 = 300;
    let names: Vec<String> = (0..=ENDPOINTS).map(|number| format!("sink-{number}")).collect();
    let mut harness = harness(&names, 8_192, InFlightLimits { messages: 8_192, bytes: 8 << 20 });
    // Exceed the tenant's share of the bytes, so that each destination gets only its guarantee.
    let large = row_to(&names[ENDPOINTS as usize], 1, 7 << 20);
    harness.apply(std::slice::from_ref(&large));
    assert_eq!(harness.run_turns(), [1]);
    let small = (0..4 * ENDPOINTS).map(|number| row_to(&names[(number % ENDPOINTS) as usize], 10 + number, 4 << 10));
    harness.apply(&small.collect::<Vec<_>>());
    let mut turns = harness.run_turns();
    assert!(harness.waiting_lanes() > TURN_MESSAGES_MAX as usize / 2);
    harness.settle_id(large.id, 1, PUBLISHED);
    turns.extend(harness.run_turns());
    assert!(turns.iter().all(|claimed| *claimed <= TURN_MESSAGES_MAX as usize), "{turns:?}");
    assert_eq!(turns.iter().sum::<usize>() as u64, 4 * ENDPOINTS, "no waiter should be skipped");
}

#[test]
fn round_robin_gets_one_visit_after_timeout() {
    let names = ["first", "second"].map(str::to_owned);
    let mut harness = harness(&names, 64, InFlightLimits { messages: 64, bytes: 8 << 20 });
    harness.apply(&[row_to("first", 1, SMALL), row_to("second", 2, SMALL)]);
    harness.schedule.discover(&harness.index, NOW);
    let mut batch = harness.index.begin();
    let now = Interval { earliest: NOW, latest: NOW, at: Duration::ZERO, jump_ms: 0 };
    let mut claim_turn = ClaimTurn::new(&mut batch, &mut harness.schedule, &harness.limiter, now);
    harness.claims.pick(&mut claim_turn, || true).unwrap();
    assert_eq!(claim_turn.pending.len(), 1, "one visit is allowed despite the timeout");
}

#[test]
fn idle_destinations_share_the_turn_budget() {
    const IDLE_DESTINATIONS: u64 = 400;
    let floods = ["flood-0".to_owned(), "flood-1".to_owned()];
    let names: Vec<String> =
        floods.iter().cloned().chain((0..IDLE_DESTINATIONS).map(|number| format!("quiet-{number}"))).collect();
    let mut harness = harness(&names, 16_384, InFlightLimits { messages: 4_096, bytes: 1 << 40 });
    let flood = (0..4_400).map(|number| row_to(&floods[(number % 2) as usize], 1 + number, SMALL));
    harness.apply(&flood.collect::<Vec<_>>());
    assert_eq!(
        harness.run_turns().into_iter().sum::<usize>(),
        4_096 * 3 / 4,
        "floods should take their tenant's whole share"
    );
    // The floods' attempts never finish.
    harness.apply(
        &(0..IDLE_DESTINATIONS)
            .map(|number| row_to(&names[2 + number as usize], 10_000 + number, SMALL))
            .collect::<Vec<_>>(),
    );
    let turns = harness.run_turns();
    assert!(turns.iter().all(|claimed| *claimed <= TURN_MESSAGES_MAX as usize), "{turns:?}");
    assert_eq!(turns.iter().sum::<usize>() as u64, IDLE_DESTINATIONS);
}

#[test]
fn turn_byte_budget_covers_granted_permits() {
    let large = ["large-0", "large-1", "large-2", "large-3"].map(str::to_owned);
    let names: Vec<String> = large.iter().cloned().chain(["fill-0", "fill-1"].map(str::to_owned)).collect();
    let mut harness = harness(&names, 64, InFlightLimits { messages: 64, bytes: 480 << 20 });
    let fill = [
        row_to("fill-0", 1, 60 << 20),
        row_to("fill-1", 2, 60 << 20),
        row_to("fill-0", 3, 60 << 20),
        row_to("fill-1", 4, 60 << 20),
    ];
    harness.apply(&fill);
    assert_eq!(harness.run_turns().into_iter().sum::<usize>(), 4);
    harness.apply(&(0..4).map(|number| row_to(&large[number as usize], 10 + number, 1 << 10)).collect::<Vec<_>>());
    assert_eq!(harness.run_turns().into_iter().sum::<usize>(), 4);
    // Each destination has one message in flight, so its next one has to wait for bytes.
    harness
        .apply(&(0..8).map(|number| row_to(&large[(number % 4) as usize], 20 + number, 40 << 20)).collect::<Vec<_>>());
    let claimed_before = harness.run_turns().into_iter().sum::<usize>();
    assert_eq!(harness.waiting_lanes(), 4);
    let mut bytes = Vec::new();
    for row in &fill {
        harness.settle_id(row.id, 1, PUBLISHED);
    }
    loop {
        harness.schedule.discover(&harness.index, NOW);
        harness.schedule.wake(NOW);
        let claimed: u64 = harness.pick(NOW).iter().map(|message| u64::from(message.bytes)).sum();
        if claimed == 0 {
            break;
        }
        bytes.push(claimed);
    }
    assert_eq!(claimed_before + bytes.len(), 8, "only one large message fits in a turn");
    assert!(bytes.iter().all(|bytes| *bytes <= schedule::TURN_BYTES_MAX), "{bytes:?}");
}
