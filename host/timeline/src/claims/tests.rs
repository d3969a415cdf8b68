//! Claim tests, covering each interleaving of settlements and feed updates.

use std::sync::Arc;

use forebay_core::lanes::InFlightLimits;
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::{Destination, Destinations, LaneLimits};
use forebay_core::model::destination_lane::{Gate, Ordering};
use forebay_core::model::ids::MessageId;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::ManualClock;
use forebay_store::ShardId;
use forebay_testkit::paths::scratch_directory;
use tempfile::TempDir;

use super::*;
use crate::clock::Interval;
use crate::database::MemoryBudget;
use crate::index::{FeedBounds, Owner};
use crate::metrics::ShardMetrics;
use forebay_publisher::{PermitPool, ShardPermits};

const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);
/// A lone tenant gets three quarters of these.
const CLAIMS_MAX: usize = 8;
/// Time to live of expiring test messages.
const TTL: Duration = Duration::from_secs(1);

mod connections;
mod fairness;
mod lanes;
mod noisy_neighbors;
mod observability;
mod overflow;
mod poison;
mod ranks;
mod reconfigure;
mod turns;

/// An index, schedule and claim set, without a store or publisher.
struct Harness {
    _dir: TempDir,
    destinations: Destinations,
    index: Index,
    schedule: Schedule,
    claims: Claims,
    limiter: ShardPermits,
    clock: Arc<ManualClock>,
    /// In-flight permits of the outstanding claims.
    permits: HashMap<ClaimKey, InFlightPermit>,
}

fn row(number: u8, seq: u64, generation: u32, state: MessageState) -> MessageEntry {
    MessageEntry {
        id: MessageId::from_bytes([number; 16]),
        seq,
        event_id: None,
        work_item_id: None,
        tenant: "acme".parse().unwrap(),
        destination: "sink".parse().unwrap(),
        connection: ConnectionNumber::FIRST,
        state,
        generation,
        attempt: 0,
        admitted_epoch: 0,
        due_at: NOW,
        eligible_at: NOW,
        expire_at: None,
        bytes: 100,
        ordering_key: None,
        position: seq,
        step: None,
        queue_class: QueueClass::Default,
        is_read: false,
        head_start: Duration::ZERO,
    }
}

fn retry_at(at: Timestamp) -> ClaimResult {
    ClaimResult::Outcome {
        after: AfterAttempt::RetryAt(at),
        backoff_until: None,
        health: AttemptHealth::Healthy,
        load: Load::Unknown,
    }
}

const PUBLISHED: ClaimResult = ClaimResult::Outcome {
    after: AfterAttempt::Published,
    backoff_until: None,
    health: AttemptHealth::Healthy,
    load: Load::Unknown,
};

fn destination(name: &str) -> Destination {
    Destination {
        retry: RetryPolicy { initial: Duration::ZERO, max: Duration::ZERO, failures_max: 1 },
        limits: LaneLimits::exact(100, 1 << 20),
        ..Destination::new(name.parse().unwrap(), http::Uri::from_static("http://sink.example/"))
    }
}

/// Creates an in-flight limiter and returns the handle of its only shard.
fn limiter(clock: Arc<ManualClock>, max: InFlightLimits) -> ShardPermits {
    PermitPool::new(max, clock, metrics::Gauge::noop()).register(ShardId(0), 1)
}

fn key_of(message: &ClaimedMessage) -> ClaimKey {
    let ClaimKind::Queued { generation, seq } = message.kind else { panic!("the claim is not from a queue") };
    ClaimKey { id: message.id, generation, seq }
}

impl Harness {
    fn new() -> Self {
        Self::with_destinations([destination("sink")], CLAIMS_MAX)
    }

    fn with_destinations(destinations: impl IntoIterator<Item = Destination>, claims_max: usize) -> Self {
        let dir = scratch_directory();
        let index = Index::create(
            &dir.path().join("shard"),
            &MemoryBudget::new(1 << 20),
            Owner { shard: ShardId(0), epoch: 1 },
        )
        .unwrap();
        let destinations = destinations.into_iter().collect();
        let (schedule, claims) = (Schedule::new(TenantDirectory::default()), Claims::new(claims_max));
        let clock = Arc::new(ManualClock::at(NOW));
        let limiter = limiter(Arc::clone(&clock), InFlightLimits { messages: usize::MAX / 2, bytes: u64::MAX / 2 });
        Self { _dir: dir, destinations, index, schedule, claims, limiter, clock, permits: HashMap::new() }
    }

    fn set_limits(&mut self, limits: InFlightLimits) {
        self.limiter = limiter(Arc::clone(&self.clock), limits);
    }

    fn apply(&mut self, rows: &[MessageEntry]) {
        let mut batch = self.index.begin();
        for row in rows {
            let lane = self.schedule.assign_lane(&mut batch, row, &self.destinations);
            self.claims.apply(&mut batch, &mut self.schedule, row, lane).unwrap();
        }
        self.schedule.refresh(&mut batch, NOW).unwrap();
        batch.commit().unwrap();
    }

    /// Runs one claim turn and returns the id and generation of each claimed message.
    fn claim(&mut self) -> Vec<(MessageId, u32)> {
        self.claim_at(NOW)
    }

    fn claim_at(&mut self, now: Timestamp) -> Vec<(MessageId, u32)> {
        let mut batch = self.index.begin();
        self.claims.restore_ranks(&mut batch, now).unwrap();
        self.schedule.refresh(&mut batch, now).unwrap();
        batch.commit().unwrap();
        self.schedule.discover(&self.index, now);
        self.schedule.wake(now);
        self.pick(now).into_iter().map(|message| (message.id, key_of(&message).generation)).collect()
    }

    fn pick(&mut self, at: Timestamp) -> Vec<ClaimedMessage> {
        let mut batch = self.index.begin();
        let now = Interval { earliest: at, latest: at, at: Duration::ZERO, jump_ms: 0 };
        let mut claim_turn = ClaimTurn::new(&mut batch, &mut self.schedule, &self.limiter, now);
        self.claims.pick(&mut claim_turn, || false).unwrap();
        let pending = claim_turn.pending;
        self.schedule.refresh(&mut batch, at).unwrap();
        batch.commit().unwrap();
        let mut messages = Vec::new();
        for (message, permit) in self.claims.activate(pending) {
            assert!(self.permits.insert(key_of(&message), permit).is_none());
            messages.push(message);
        }
        messages
    }

    fn settle(&mut self, number: u8, generation: u32, result: ClaimResult) -> SettlementSummary {
        self.settle_id(MessageId::from_bytes([number; 16]), generation, result)
    }

    /// Settles the oldest claim for the given message and generation.
    fn settle_id(&mut self, id: MessageId, generation: u32, result: ClaimResult) -> SettlementSummary {
        let matching = self.claims.claims.keys().filter(|key| (key.id, key.generation) == (id, generation));
        let seq = matching.map(|key| key.seq).min().unwrap();
        let permit = self.permits.remove(&ClaimKey { id, generation, seq });
        self.settle_one(Settlement { id, kind: ClaimKind::Queued { generation, seq }, result, error: None, permit })
    }

    fn settle_one(&mut self, settlement: Settlement) -> SettlementSummary {
        let mut batch = self.index.begin();
        let summary = self.claims.settle(&mut batch, &mut self.schedule, &[settlement], NOW);
        self.schedule.refresh(&mut batch, NOW).unwrap();
        batch.commit().unwrap();
        summary
    }

    fn pending(&self) -> u64 {
        self.index.lanes()[0].pending()
    }

    /// Asserts that no queued messages, claims or entries remain.
    fn assert_empty(&mut self) {
        assert_eq!(
            (self.index.lanes().iter().map(|lane| lane.pending()).sum::<u64>(), self.claims.claims.len()),
            (0, 0)
        );
        assert_eq!(self.index.in_flight().unwrap(), []);
        for number in 0..10 {
            assert_eq!(self.index.entry(MessageId::from_bytes([number; 16])).unwrap(), None);
        }
    }
}

/// Returns a harness in which message 1 is claimed.
fn harness_with_claim() -> Harness {
    let mut harness = Harness::new();
    harness.apply(&[row(1, 10, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim().len(), 1);
    assert_eq!((harness.pending(), harness.claims.active_count()), (0, 1));
    harness
}

#[test]
fn settlement_removes_or_requeues_message() {
    for (result, pending) in
        [(PUBLISHED, 0), (retry_at(NOW), 1), (ClaimResult::NotAdmitted, 1), (ClaimResult::Recalled, 1)]
    {
        let mut harness = harness_with_claim();
        let summary = harness.settle(1, 1, result);
        assert_eq!((harness.pending(), harness.claims.active_count()), (pending, 0), "{result:?}");
        assert_eq!(summary.admission_failed, result == ClaimResult::NotAdmitted);
        assert_eq!(harness.claim().len() as u64, pending);
        if pending == 0 {
            harness.assert_empty();
        }
    }
}

#[test]
fn cancel_before_settlement_wins() {
    for result in [PUBLISHED, retry_at(NOW), ClaimResult::NotAdmitted, ClaimResult::Stale] {
        let mut harness = harness_with_claim();
        harness.apply(&[row(1, 20, 1, MessageState::Cancelled)]);
        harness.settle(1, 1, result);
        harness.assert_empty();
    }
}

#[test]
fn reschedule_before_settlement_wins() {
    for result in [retry_at(NOW), ClaimResult::NotAdmitted, ClaimResult::Recalled, ClaimResult::Stale] {
        let mut harness = harness_with_claim();
        harness.apply(&[row(1, 20, 2, MessageState::Scheduled)]);
        assert_eq!(harness.claim(), [(MessageId::from_bytes([1; 16]), 2)], "both generations can be claimed at once");
        harness.settle(1, 1, result);
        assert_eq!(harness.claims.active_count(), 1);
        harness.settle(1, 2, PUBLISHED);
        harness.assert_empty();
    }
}

#[test]
fn reschedule_after_settlement_is_applied() {
    let mut harness = harness_with_claim();
    harness.settle(1, 1, ClaimResult::Stale);
    assert_eq!((harness.claim(), harness.pending()), (vec![], 0));
    harness.apply(&[row(1, 20, 2, MessageState::Scheduled)]);
    assert_eq!(harness.claim(), [(MessageId::from_bytes([1; 16]), 2)]);
}

#[test]
fn operator_retry_creates_separate_claim() {
    for result in [ClaimResult::Unrecorded, ClaimResult::Stale, retry_at(NOW)] {
        let mut harness = harness_with_claim();
        // The store recorded `uncertain` but its response was lost. An operator then resolves the message as `retry`.
        harness.apply(&[row(1, 20, 1, MessageState::RetryWait)]);
        assert_eq!(harness.claim(), [(MessageId::from_bytes([1; 16]), 1)], "both claims can coexist");
        assert_eq!(harness.index.in_flight().unwrap().len(), 2);
        harness.settle(1, 1, result);
        assert_eq!((harness.claims.active_count(), harness.claims.unresolved()), (1, 0), "{result:?}");
        assert_eq!(harness.index.in_flight().unwrap().len(), 1, "{result:?}");
        harness.settle(1, 1, PUBLISHED);
        harness.assert_empty();
    }
    // The same, but the first claim is already unresolved.
    let mut harness = harness_with_claim();
    harness.settle(1, 1, ClaimResult::Unrecorded);
    assert_eq!(harness.claims.unresolved(), 1);
    harness.apply(&[row(1, 20, 1, MessageState::RetryWait)]);
    assert_eq!(harness.claims.unresolved(), 0, "the newer row should resolve the claim");
    assert_eq!(harness.claim().len(), 1);
    harness.settle(1, 1, PUBLISHED);
    harness.assert_empty();
}

#[test]
fn replayed_feed_row_is_ignored() {
    let mut harness = harness_with_claim();
    harness.apply(&[row(1, 10, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim(), []);
    harness.settle(1, 1, PUBLISHED);
    harness.assert_empty();
    harness.apply(&[row(2, 30, 1, MessageState::Scheduled), row(2, 20, 1, MessageState::Cancelled)]);
    assert_eq!(harness.pending(), 1, "the older row should be ignored");
}

#[test]
fn unresolved_claim_follows_store_state() {
    let cases = [
        (MessageState::Publishing, 1, 0),
        (MessageState::Published, 0, 0),
        (MessageState::Uncertain, 0, 0),
        (MessageState::RetryWait, 0, 1),
        (MessageState::Cancelled, 0, 0),
    ];
    // `Moved` needs resolving too: an earlier admission may have committed without a response.
    let results = [ClaimResult::Unrecorded, ClaimResult::Stale];
    for (result, (state, unresolved, pending)) in
        results.into_iter().flat_map(|result| cases.map(|case| (result, case)))
    {
        let mut harness = harness_with_claim();
        harness.settle(1, 1, result);
        assert_eq!((harness.claims.unresolved(), harness.claims.active_count()), (1, 0));
        let keys = harness.claims.next_unresolved(10);
        let mut batch = harness.index.begin();
        harness.claims.resolve(&mut batch, &mut harness.schedule, &keys, &[row(1, 10, 1, state)]);
        harness.schedule.refresh(&mut batch, NOW).unwrap();
        batch.commit().unwrap();
        assert_eq!((harness.claims.unresolved(), harness.pending()), (unresolved, pending), "{state:?}");
    }
}

#[test]
fn claims_are_inherited_unless_superseded() {
    let mut harness = harness_with_claim();
    harness.apply(&[row(2, 11, 1, MessageState::Scheduled), row(3, 12, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim().len(), 2);
    harness.apply(&[row(2, 20, 1, MessageState::Cancelled), row(3, 21, 2, MessageState::Scheduled)]);
    harness.claims = Claims::new(CLAIMS_MAX);
    harness.claims.inherit(&mut harness.index, &mut harness.schedule).unwrap();
    let inherited = ClaimKey { id: MessageId::from_bytes([1; 16]), generation: 1, seq: 10 };
    assert_eq!(harness.claims.next_unresolved(10), [inherited]);
    assert_eq!(harness.index.in_flight().unwrap(), [(1, inherited)]);
    assert_eq!(harness.pending(), 1);
}

#[test]
fn too_late_settlement_leaves_message_to_expire() {
    let mut harness = Harness::new();
    let expire_at = NOW + Duration::from_secs(1);
    let expiring = MessageEntry { expire_at: Some(expire_at), ..row(1, 1, 1, MessageState::Scheduled) };
    harness.apply(&[expiring.clone(), row(2, 2, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim().len(), 2);
    let summary = harness.settle(1, 1, ClaimResult::MaybeExpired);
    assert_eq!(summary, SettlementSummary::default(), "should not trigger the admission backoff");
    assert_eq!((harness.claim(), harness.pending()), (vec![], 0));
    assert_eq!(harness.index.expiring(expire_at, 10).unwrap().items, [(expire_at, expiring.id)]);
    // A newer feed row takes precedence.
    let mut harness = Harness::new();
    harness.apply(std::slice::from_ref(&expiring));
    assert_eq!(harness.claim().len(), 1);
    harness.apply(&[row(1, 20, 1, MessageState::Cancelled)]);
    harness.settle(1, 1, ClaimResult::MaybeExpired);
    harness.assert_empty();
}

#[test]
fn terminal_row_for_unknown_lane_keeps_index_valid() {
    let mut harness = Harness::with_destinations([destination("sink"), destination("other")], CLAIMS_MAX);
    let to_other = |number| MessageEntry {
        destination: "other".parse().unwrap(),
        ..row(number, number.into(), 1, MessageState::Scheduled)
    };
    harness.apply(&[row(1, 1, 1, MessageState::Cancelled), to_other(2)]);
    assert_eq!(harness.index.lanes().len(), 1, "a terminal row should not create a lane");
    let Harness { _dir: dir, index, .. } = harness;
    drop(index);
    let owner = Owner { shard: ShardId(0), epoch: 2 };
    let feed = FeedBounds { trimmed: 0, end: 100 };
    let index = Index::open(&dir.path().join("shard"), &MemoryBudget::new(1 << 20), owner, feed).unwrap();
    assert_eq!(index.lanes().iter().map(|lane| lane.pending()).collect::<Vec<_>>(), [1]);
}

#[test]
fn claim_limit_is_enforced() {
    let mut harness = Harness::new();
    harness.apply(&(1..=9).map(|number| row(number, number.into(), 1, MessageState::Scheduled)).collect::<Vec<_>>());
    assert_eq!(harness.claim().len(), 6);
    assert_eq!(harness.claim().len(), 0);
    harness.settle(2, 1, PUBLISHED);
    assert_eq!(harness.claim().len(), 1);
    // Unresolved claims hold no permits, but count towards the bound on all claims.
    let mut harness = Harness::with_destinations([destination("sink")], 1);
    harness.apply(&(1..=9).map(|number| row(number, number.into(), 1, MessageState::Scheduled)).collect::<Vec<_>>());
    while let [(id, generation)] = harness.claim()[..] {
        harness.settle_id(id, generation, ClaimResult::Unrecorded);
    }
    assert_eq!(harness.claims.unresolved(), OVERDRAFT_MAX);
}

#[test]
fn expiring_head_does_not_block_lane() {
    let mut harness = Harness::new();
    let expiring = MessageEntry { expire_at: Some(NOW), ..row(1, 1, 1, MessageState::Scheduled) };
    harness.apply(&[expiring.clone(), row(2, 2, 1, MessageState::Scheduled)]);
    assert_eq!(harness.claim(), [(MessageId::from_bytes([2; 16]), 1)]);
    assert_eq!(harness.pending(), 0);
    assert_eq!(harness.index.expiring(NOW, 10).unwrap().items, [(NOW, expiring.id)]);
    let rescheduled = MessageEntry { expire_at: None, ..row(1, 3, 2, MessageState::Scheduled) };
    harness.apply(&[rescheduled]);
    assert_eq!(harness.claim(), [(expiring.id, 2)]);
    assert_eq!(harness.index.expiring(NOW, 10).unwrap().items, []);
}

#[test]
fn unresolved_claims_are_polled_round_robin() {
    let mut harness = Harness::new();
    harness.apply(&(1..=3).map(|number| row(number, number.into(), 1, MessageState::Scheduled)).collect::<Vec<_>>());
    assert_eq!(harness.claim().len(), 3);
    for number in 1..=3 {
        harness.settle(number, 1, ClaimResult::Unrecorded);
    }
    let mut polled: Vec<u8> =
        (0..3).flat_map(|_| harness.claims.next_unresolved(2)).map(|key| key.id.as_bytes()[0]).collect();
    polled.sort_unstable();
    assert_eq!(polled, [1, 1, 2, 2, 3, 3], "each claim should be polled equally often");
}

#[test]
fn adopted_admission_is_resolved_like_a_claim() {
    let mut harness = Harness::new();
    let expiring = MessageEntry { expire_at: Some(NOW + TTL), ..row(1, 1, 1, MessageState::Scheduled) };
    harness.apply(std::slice::from_ref(&expiring));
    let entry = harness.index.entry(expiring.id).unwrap().unwrap();
    let mut batch = harness.index.begin();
    harness.claims.adopt_admitted(&mut batch, &mut harness.schedule, &entry).unwrap();
    harness.schedule.refresh(&mut batch, NOW).unwrap();
    batch.commit().unwrap();
    assert_eq!((harness.pending(), harness.claims.unresolved(), harness.claim()), (0, 1, vec![]));
    assert_eq!(harness.index.expiring(NOW + TTL, 10).unwrap().items, []);
    let keys = harness.claims.next_unresolved(10);
    let mut batch = harness.index.begin();
    let expired = MessageEntry { state: MessageState::Expired, ..expiring };
    harness.claims.resolve(&mut batch, &mut harness.schedule, &keys, &[expired]);
    harness.schedule.refresh(&mut batch, NOW).unwrap();
    batch.commit().unwrap();
    harness.assert_empty();
}

#[test]
fn resolved_head_is_not_overtaken_before_the_feed_delivers_it() {
    let ordering = forebay_core::model::destination_lane::Ordering::Exact;
    let mut harness = Harness::with_destinations([Destination { ordering, ..destination("sink") }], CLAIMS_MAX);
    let keyed = |number, seq| MessageEntry {
        ordering_key: Some("key".to_owned()),
        ..row(number, seq, 1, MessageState::RetryWait)
    };
    harness.apply(&[keyed(1, 1), keyed(2, 2)]);
    assert_eq!(harness.claim().len(), 1);
    harness.settle(1, 1, ClaimResult::Stale);
    let resolved = MessageEntry { generation: 2, ..keyed(1, 1) };
    let keys = harness.claims.next_unresolved(10);
    let mut batch = harness.index.begin();
    harness.claims.resolve(&mut batch, &mut harness.schedule, &keys, std::slice::from_ref(&resolved));
    harness.schedule.refresh(&mut batch, NOW).unwrap();
    batch.commit().unwrap();
    assert_eq!(harness.claim(), []);
    harness.apply(&[MessageEntry { seq: 3, ..resolved.clone() }]);
    assert_eq!(harness.claim(), [(resolved.id, 2)]);
}

#[test]
fn command_that_arrives_during_an_attempt_does_not_drop_its_retry() {
    let mut harness = harness_with_claim();
    harness.apply(&[row(1, 99, 1, MessageState::Publishing)]);
    harness.settle(1, 1, retry_at(NOW));
    assert_eq!(harness.pending(), 1);
}

#[test]
fn attempt_that_only_the_feed_shows_is_resolved_like_a_claim() {
    for ordering in [Ordering::None, Ordering::Exact] {
        for (outcome, next) in [(MessageState::RetryWait, 1), (MessageState::Published, 2)] {
            let mut harness = Harness::with_destinations([Destination { ordering, ..destination("sink") }], CLAIMS_MAX);
            let keyed = |number, state| MessageEntry {
                ordering_key: Some("key".to_owned()),
                ..row(number, number.into(), 1, state)
            };
            harness.apply(&[keyed(1, MessageState::Publishing)]);
            assert_eq!((harness.claims.unresolved(), harness.index.in_flight().unwrap().len()), (1, 1));
            harness.apply(&[keyed(1, MessageState::Publishing), keyed(2, MessageState::Scheduled)]);
            if ordering == Ordering::Exact {
                assert_eq!(harness.claim(), []);
            }
            let keys = harness.claims.next_unresolved(10);
            let mut batch = harness.index.begin();
            harness.claims.resolve(&mut batch, &mut harness.schedule, &keys, &[keyed(1, outcome)]);
            harness.schedule.refresh(&mut batch, NOW).unwrap();
            batch.commit().unwrap();
            assert_eq!(harness.claim()[0], (MessageId::from_bytes([next; 16]), 1), "{ordering:?}, {outcome:?}");
        }
    }
}
