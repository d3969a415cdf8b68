//! Tests of a tenant that has several connections to the app of one destination.

use forebay_core::lanes::BlockReason;

use super::*;
use crate::metrics::LaneTotals;
use crate::reports::LaneReports;

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a due message, whose ID and sequence number are derived from `number`.
fn through(connection: u32, number: u64) -> MessageEntry {
    let id = MessageId::from_bytes(u128::from(number).to_be_bytes());
    MessageEntry { id, connection: ConnectionNumber(connection), ..row(0, number, 1, MessageState::Scheduled) }
}

impl Harness {
    fn claimed_connections(&mut self) -> Vec<(MessageId, u32)> {
        self.schedule.discover(&self.index, NOW);
        self.pick(NOW).into_iter().map(|message| (message.id, message.connection.0)).collect()
    }
}

#[test]
fn blocked_connection_delays_no_other() {
    let outcome = |backoff_until, health| ClaimResult::Outcome {
        after: AfterAttempt::RetryAt(NOW),
        backoff_until,
        health,
        load: Load::Unknown,
    };
    let throttled = outcome(Some(NOW + MINUTE), AttemptHealth::Inconclusive);
    for result in [ClaimResult::LanePostponed(MINUTE), throttled, outcome(None, AttemptHealth::Failed)] {
        let mut harness = Harness::with_destinations([destination("sink")], 100);
        harness.apply(&Vec::from_iter((1..=20).map(|number| through(2, number))));
        for (id, _) in harness.claimed_connections() {
            harness.settle_id(id, 1, result);
        }
        let recalled = harness.schedule.endpoints.take_pending_recalls();
        assert_eq!(Vec::from_iter(recalled.iter().map(ToString::to_string)), ["acme/sink@2"], "{result:?}");
        harness.apply(&[through(1, 21), through(3, 22)]);
        let claimed = Vec::from_iter(harness.claimed_connections().into_iter().map(|(_, connection)| connection));
        assert_eq!(claimed, [1, 3], "{result:?}");
    }
}

#[test]
fn each_connection_has_its_own_limit_and_ordering_keys() {
    let narrow =
        Destination { limits: LaneLimits::exact(1, 1 << 20), ordering: Ordering::Exact, ..destination("sink") };
    for key in [None, Some("key")] {
        let mut harness = Harness::with_destinations([narrow.clone()], 100);
        let keyed =
            |(connection, number)| MessageEntry { ordering_key: key.map(str::to_owned), ..through(connection, number) };
        harness.apply(&[(1, 1), (1, 2), (2, 3), (2, 4)].map(keyed));
        assert_eq!(harness.claimed_connections(), [(through(1, 1).id, 1), (through(2, 3).id, 2)]);
    }
}

#[test]
fn many_connections_get_no_more_permits_than_one() {
    let claimed_through = |connections: u64| {
        let mut harness = Harness::with_destinations([destination("sink")], 40);
        let rows = (0..200).map(|number| through(u32::try_from(number % connections).unwrap() + 1, number + 1));
        harness.apply(&Vec::from_iter(rows));
        (harness.claim().len(), harness.limiter.stream_count())
    };
    assert_eq!([1, 200].map(claimed_through), [(30, 1); 2]);
}

#[test]
fn connections_share_the_turns_of_their_destination() {
    let mut harness = Harness::with_destinations([destination("sink"), destination("other")], 1_000);
    let other = |number: u64| MessageEntry { destination: "other".parse().unwrap(), ..through(1, 100 + number) };
    let rows = (1..=50_u32).flat_map(|number| [through(number, number.into()), other(number.into())]);
    harness.apply(&Vec::from_iter(rows));
    harness.schedule.discover(&harness.index, NOW);
    let claimed = harness.pick(NOW);
    assert_eq!(claimed[..40].iter().filter(|message| message.destination.as_str() == "other").count(), 20);
}

#[test]
fn connections_share_their_series_and_crowd_out_no_report() {
    let mut harness = Harness::with_destinations([destination("sink")], 1_000);
    harness.apply(&Vec::from_iter((1..=100_u32).map(|number| through(number, number.into()))));
    for (id, _) in harness.claimed_connections() {
        harness.settle_id(id, 1, ClaimResult::LanePostponed(2 * MINUTE));
    }
    let now = Interval { earliest: NOW + MINUTE, latest: NOW + MINUTE, at: Duration::ZERO, jump_ms: 0 };
    let mut totals = LaneTotals::default();
    totals.advance(&mut harness.index, &harness.schedule, None, now, 1_000).unwrap();
    let reports = Arc::<LaneReports>::default();
    ShardMetrics::new(ShardId(7), Arc::clone(&reports)).set_lane_totals(totals);
    let output = reports.render();
    let pending = Vec::from_iter(output.lines().filter(|line| line.starts_with("forebay_timeline_lane_pending{")));
    assert_eq!(pending, [r#"forebay_timeline_lane_pending{shard="7",tenant="acme",destination="sink"} 100"#]);
    let blocked = reports.blocked_lanes().into_iter().map(|lane| (lane.connection.0, lane.reason));
    assert_eq!(Vec::from_iter(blocked), [1, 2, 3, 4].map(|number| (number, BlockReason::Throttled)));
}
