//! Tests for lane, claim and feed metrics.

use forebay_core::lanes::{BlockReason, PressureLevel, Resource, ResourcePressure, WorkClass};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;
use crate::index::RebuildReason;
use crate::index_stats::IndexStats;
use crate::metrics::LaneTotals;
use crate::reports::LaneReports;

const SECOND: Duration = Duration::from_secs(1);

impl Harness {
    /// Queues a message whose id and sequence number are derived from `number`.
    fn emit(&mut self, destination: &str, number: u8, key: Option<&str>) {
        let destination = destination.parse().unwrap();
        let row = row(number, u64::from(number), 1, MessageState::Scheduled);
        self.apply(&[MessageEntry { destination, ordering_key: key.map(str::to_owned), ..row }]);
    }

    /// Claims up to `limit` messages, and returns the service gap of each in seconds.
    fn serve(&mut self, limit: usize, at: Timestamp) -> Vec<u64> {
        self.claims.max = self.claims.claims.len() + limit;
        self.pick(at).iter().map(|message| message.service_gap.total.as_secs()).collect()
    }

    fn discover(&mut self, now: Timestamp, metrics: &ShardMetrics) {
        self.schedule.discover(&self.index, now);
        self.schedule.take_discoveries().for_each(|(_, delay)| metrics.record_discovery(delay));
    }

    /// Updates the lane gauges, in many small turns.
    fn report(&mut self, metrics: &ShardMetrics, blocked: Option<BlockReason>, now: Timestamp) {
        let now = Interval { earliest: now, latest: now, at: Duration::ZERO, jump_ms: 0 };
        let mut totals = LaneTotals::default();
        while !totals.is_complete(&self.index) {
            assert!(totals.advance(&mut self.index, &self.schedule, blocked, now, 2).unwrap() <= 2);
        }
        metrics.set_lane_totals(totals);
    }

    fn lane_number(&self, destination: &str) -> LaneNumber {
        let position = self.index.lanes().iter().position(|lane| lane.name.destination.as_str() == destination);
        LaneNumber(u32::try_from(position.unwrap()).unwrap())
    }
}

/// Returns a harness with one due lane for each lane-level block reason, plus one that is not blocked.
fn harness_with_blocked_lanes() -> Harness {
    let ordered = Destination { ordering: Ordering::Exact, ..destination("ordered") };
    let full = Destination { limits: LaneLimits::exact(1, 1 << 20), ..destination("full") };
    let plain = ["closed", "paused", "storm", "busy", "fair"].map(destination);
    let mut harness = Harness::with_destinations(plain.into_iter().chain([ordered, full]), 64);
    for number in 1..=10 {
        harness.emit("storm", number, None);
    }
    harness.emit("busy", 11, None);
    harness.emit("full", 12, None);
    harness.emit("full", 13, None);
    harness.emit("ordered", 14, Some("key"));
    harness.emit("ordered", 15, Some("key"));
    assert_eq!(harness.claim().len(), 13, "the full and ordered lanes allow one claim each");
    for number in 1..=10 {
        let (after, lane_until) = (AfterAttempt::RetryAt(NOW), None);
        let failed = ClaimResult::Outcome {
            after,
            backoff_until: lane_until,
            health: AttemptHealth::Failed,
            load: Load::Unknown,
        };
        harness.settle(number, 1, failed);
    }
    let (after, lane_until) = (AfterAttempt::RetryAt(NOW), Some(NOW + 30 * SECOND));
    harness.settle(
        11,
        1,
        ClaimResult::Outcome { after, backoff_until: lane_until, health: AttemptHealth::Healthy, load: Load::Unknown },
    );
    harness.emit("nowhere", 16, None);
    harness.emit("closed", 17, None);
    harness.emit("paused", 18, None);
    harness.emit("fair", 19, None);
    for (destination, gate) in [("closed", Gate::Closed), ("paused", Gate::Paused)] {
        let number = harness.lane_number(destination);
        harness.schedule.lane_mut(number).set_gate(gate);
    }
    harness
}

fn render(report: impl FnOnce(&ShardMetrics)) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        let reports = std::sync::Arc::<LaneReports>::default();
        report(&ShardMetrics::new(ShardId(7), reports.clone()));
        recorder.handle().render() + &reports.render()
    })
}

fn assert_has_lines(output: &str, lines: &[String]) {
    for line in lines {
        assert!(output.lines().any(|actual| actual == line), "{line}\n{output}");
    }
}

fn blocked_lines(counts: &[(&str, u32)]) -> Vec<String> {
    let line = |(reason, count): &(&str, u32)| {
        format!("forebay_timeline_due_not_admitted{{shard=\"7\",reason=\"{reason}\"}} {count}")
    };
    counts.iter().map(line).collect()
}

#[test]
fn reports_block_reasons_and_circuit_states() {
    let mut harness = harness_with_blocked_lanes();
    let output = render(|metrics| harness.report(metrics, None, NOW));
    let lane_reasons =
        ["lane_closed", "lane_paused", "ordering_head", "capability", "throttled", "lane_full", "fairness"];
    assert_has_lines(&output, &blocked_lines(&lane_reasons.map(|reason| (reason, 1))));
    assert_has_lines(&output, &blocked_lines(&[("circuit_open", 10)]));
    let absent_reasons = ["clock_untrusted", "recovering", "capacity", "retry_backoff"];
    assert_has_lines(&output, &blocked_lines(&absent_reasons.map(|reason| (reason, 0))));
    let circuits = [("closed", 7), ("open", 1), ("half_open", 0), ("ramping", 0)];
    let circuits =
        circuits.map(|(state, count)| format!("forebay_timeline_circuits{{shard=\"7\",state=\"{state}\"}} {count}"));
    assert_has_lines(&output, &circuits);
    // Shard-wide reasons are ranked together with lane-level ones.
    let output = render(|metrics| harness.report(metrics, Some(BlockReason::ClockUntrusted), NOW));
    let counts =
        [("lane_closed", 1), ("lane_paused", 1), ("ordering_head", 1), ("clock_untrusted", 14), ("capability", 0)];
    assert_has_lines(&output, &blocked_lines(&counts));
    let output = render(|metrics| harness.report(metrics, Some(BlockReason::Capacity), NOW));
    assert_has_lines(&output, &blocked_lines(&[("capability", 1), ("lane_full", 1), ("capacity", 1), ("fairness", 0)]));
}

#[test]
fn reports_retry_backoff_and_the_messages_behind_it() {
    let mut harness =
        Harness::with_destinations([Destination { ordering: Ordering::Exact, ..destination("ordered") }], 64);
    for number in 1..=3 {
        harness.emit("ordered", number, Some("key"));
    }
    assert_eq!(harness.claim().len(), 1);
    let (after, lane_until) = (AfterAttempt::RetryAt(NOW + 3_600 * SECOND), None);
    harness.settle(
        1,
        1,
        ClaimResult::Outcome { after, backoff_until: lane_until, health: AttemptHealth::Failed, load: Load::Unknown },
    );
    let output = render(|metrics| harness.report(metrics, None, NOW + 60 * SECOND));
    assert_has_lines(&output, &blocked_lines(&[("retry_backoff", 1), ("ordering_head", 2), ("fairness", 0)]));
    let lines = [
        "forebay_timeline_lane_pending{shard=\"7\",tenant=\"acme\",destination=\"ordered\"} 3",
        "forebay_timeline_lane_pending_bytes{shard=\"7\",tenant=\"acme\",destination=\"ordered\"} 300",
        "forebay_timeline_lane_in_flight_bytes{shard=\"7\",tenant=\"acme\",destination=\"ordered\"} 0",
    ];
    assert_has_lines(&output, &lines.map(str::to_owned));
    let later = NOW + 3_600 * SECOND;
    let output = render(|metrics| harness.report(metrics, None, later));
    assert_has_lines(&output, &blocked_lines(&[("retry_backoff", 0), ("fairness", 1)]));
}

#[test]
fn due_messages_are_counted_among_future_ones_in_every_kind_of_lane() {
    for (ordering, key_lanes) in [(Ordering::None, 8), (Ordering::Exact, 8), (Ordering::Exact, 1)] {
        let mut harness = Harness::with_destinations([Destination { ordering, ..destination("sink") }], 64);
        harness.index.set_key_lanes_max(key_lanes);
        for number in 1..=60 {
            // The times are in another order than the messages.
            let eligible_at = NOW + u32::from(number) * 7 % 60 * SECOND;
            let ordering_key = Some(format!("key-{}", number % 4));
            let row = row(number, number.into(), 1, MessageState::Scheduled);
            harness.apply(&[MessageEntry { eligible_at, ordering_key, ..row }]);
        }
        for (now, due) in [(NOW - SECOND, 0), (NOW + 6 * SECOND, 7), (NOW + 30 * SECOND, 31), (NOW + 99 * SECOND, 60)] {
            let output = render(|metrics| harness.report(metrics, Some(BlockReason::LanePaused), now));
            assert_has_lines(&output, &blocked_lines(&[("lane_paused", due)]));
        }
    }
}

#[test]
fn service_gap_excludes_idle_time() {
    let mut harness = Harness::with_destinations([destination("sink")], 64);
    harness.emit("sink", 1, None);
    harness.emit("sink", 2, None);
    harness.schedule.discover(&harness.index, NOW);
    // The second and third turns claim one message each. The fourth finds the lane empty.
    for (seconds, gaps) in [(0, vec![]), (3, vec![3]), (5, vec![2]), (9, vec![])] {
        let limit = usize::from(seconds > 0);
        assert_eq!(harness.serve(limit, NOW + seconds * SECOND), gaps, "after {seconds} s");
    }
    // The next gap is measured from reactivation, not from the last service.
    harness.emit("sink", 3, None);
    harness.emit("sink", 4, None);
    // The fourth message shares a visit with the third and waits for nothing.
    assert_eq!(harness.serve(2, NOW + SECOND), [1, 0]);
}

#[test]
fn service_gap_goes_on_if_a_claim_is_not_admitted() {
    for result in [ClaimResult::NotAdmitted, ClaimResult::Recalled] {
        let mut harness = Harness::with_destinations([destination("sink")], 64);
        harness.emit("sink", 1, None);
        harness.emit("sink", 2, None);
        harness.schedule.discover(&harness.index, NOW);
        for seconds in [2, 4, 6] {
            assert_eq!(harness.serve(1, NOW + seconds * SECOND), [u64::from(seconds)], "{result:?}");
            harness.settle(1, 1, result);
        }
    }
}

#[test]
fn turns_of_a_tenant_follow_its_destination_with_the_most_lanes() {
    let keyed = Destination { ordering: Ordering::Exact, ..destination("keyed") };
    let mut harness = Harness::with_destinations([keyed, destination("sink")], 64);
    for (number, key) in [(1, "a"), (2, "b"), (3, "c")] {
        harness.emit("keyed", number, Some(key));
    }
    harness.emit("sink", 4, None);
    let reports = Arc::<LaneReports>::default();
    for shard in [0, 1] {
        harness.report(&ShardMetrics::new(ShardId(shard), Arc::clone(&reports)), None, NOW);
    }
    let tenant = reports.busy_tenants().into_values().next().unwrap();
    // Each of the three keys gets a third of a half of its shard's half.
    assert_eq!((tenant.lanes, tenant.turns), (8, 12));
}

#[test]
fn reports_pressure_index_stats_and_actor_exits() {
    let stats = IndexStats { level0_files: 16, memtables: 1, pending_bytes: 7, is_delayed: true, is_stopped: false };
    let pressure = ResourcePressure::default()
        .with(Resource::Index, PressureLevel::Tight)
        .with(Resource::Disk, PressureLevel::Exhausted);
    let output = render(|metrics| {
        metrics.set_pressure(&pressure, &stats);
        metrics.record_exit("panic");
        metrics.record_exit("panic");
        metrics.record_exit("fenced");
    });
    let lines = [
        "forebay_timeline_pressure{shard=\"7\",resource=\"disk\"} 2",
        "forebay_timeline_pressure{shard=\"7\",resource=\"index\"} 1",
        "forebay_timeline_pressure{shard=\"7\",resource=\"descriptors\"} 0",
        "forebay_timeline_pressure{shard=\"7\",resource=\"channels\"} 0",
        "forebay_timeline_pressure{shard=\"7\",resource=\"unrecorded_attempts\"} 0",
        "forebay_timeline_index_level0_files{shard=\"7\"} 16",
        "forebay_timeline_index_memtables{shard=\"7\"} 1",
        "forebay_timeline_index_pending_compaction_bytes{shard=\"7\"} 7",
        "forebay_timeline_index_writes_stalled{shard=\"7\"} 1",
        "forebay_timeline_actor_exits_total{shard=\"7\",reason=\"panic\"} 2",
        "forebay_timeline_actor_exits_total{shard=\"7\",reason=\"fenced\"} 1",
    ];
    assert_has_lines(&output, &lines.map(str::to_owned));
}

#[test]
fn reset_clears_all_shard_gauges() {
    let mut harness = harness_with_blocked_lanes();
    let output = render(|metrics| {
        metrics.set_applied_lag(42);
        metrics.set_capacity(true, 3, 0, 9 * SECOND);
        metrics.set_newest_checkpoint(Some((SECOND, 4_096)));
        harness.report(metrics, None, NOW);
        metrics.reset();
    });
    assert!(!output.contains("forebay_timeline_lane_pending"), "{output}");
    let gauges = output.lines().filter(|line| line.contains("shard=\"7\""));
    let (ages, others): (Vec<_>, Vec<_>) = gauges.partition(|line| line.contains("checkpoint_age"));
    assert!(others.len() > 30 && others.iter().all(|line| line.ends_with(" 0")), "{others:?}");
    assert_eq!(ages, ["forebay_timeline_checkpoint_age_seconds{shard=\"7\"} -1"]);
}

#[test]
fn records_lateness_discovery_and_service_gap() {
    let mut harness = Harness::with_destinations([destination("sink")], 1);
    harness.emit("sink", 1, None);
    harness.emit("sink", 2, None);
    let output = render(|metrics| {
        let claim = |harness: &mut Harness, now: Timestamp| {
            harness.discover(now, metrics);
            let claimed = harness.pick(now);
            assert!(claimed.iter().all(|message| message.lateness == now.since(NOW)));
            Vec::from_iter(claimed.iter().map(|message| message.service_gap.total))
        };
        // The lane is discovered 3 s after it became ready, and served immediately.
        assert_eq!(claim(&mut harness, NOW + 3 * SECOND), [Duration::ZERO]);
        harness.settle(1, 1, PUBLISHED);
        // It then waits 5 s for its next visit.
        assert_eq!(claim(&mut harness, NOW + 8 * SECOND), [5 * SECOND]);
    });
    assert_has_lines(&output, &["forebay_timeline_discovery_seconds_sum 3".to_owned()]);
}

#[test]
fn reports_lag_capacity_rebuilds_and_overruns() {
    let output = render(|metrics| {
        metrics.set_applied_lag(42);
        metrics.set_capacity(true, 3, 0, 9 * SECOND);
        metrics.record_index_failure(RebuildReason::Corrupt);
        metrics.record_rebuild(RebuildReason::Missing);
        metrics.record_rebuild(RebuildReason::Missing);
        metrics.record_overrun(WorkClass::Gc);
    });
    let lines = [
        "forebay_timeline_applied_lag{shard=\"7\"} 42",
        "forebay_timeline_at_capacity{shard=\"7\"} 1",
        "forebay_timeline_unresolved{shard=\"7\"} 3",
        "forebay_timeline_oldest_unresolved_seconds{shard=\"7\"} 9",
        "forebay_timeline_rebuilds_total{shard=\"7\",reason=\"corrupt\"} 1",
        "forebay_timeline_rebuilds_total{shard=\"7\",reason=\"missing\"} 1",
        "forebay_timeline_turn_overruns_total{shard=\"7\",class=\"gc\"} 1",
    ];
    assert_has_lines(&output, &lines.map(str::to_owned));
}

#[test]
fn reports_the_limit_of_a_lane() {
    let mut harness = harness_with_blocked_lanes();
    let output = render(|metrics| harness.report(metrics, None, NOW));
    let line = |name| format!("forebay_timeline_lane_{name}{{shard=\"7\",tenant=\"acme\",destination=\"full\"}} 1");
    assert_has_lines(&output, &["limit", "write_limit"].map(line));
}

/// If a healthy lane keeps waiting, a finding names the reason, and also the limit if the lane is full.
#[tokio::test(start_paused = true)]
async fn lasting_wait_is_a_finding_until_it_ends() {
    let mut harness = harness_with_blocked_lanes();
    let reports = std::sync::Arc::<LaneReports>::default();
    let metrics = ShardMetrics::new(ShardId(7), reports.clone());
    harness.report(&metrics, None, NOW + 10 * SECOND);
    assert!(reports.findings().is_empty());
    tokio::time::advance(10 * SECOND).await;
    harness.report(&metrics, None, NOW + 20 * SECOND);
    let findings = format!("{:?}", reports.findings());
    for text in ["(ordering_head)", "(throttled)", "(lane_full), with a limit of 1 (configured)", "(fairness)"] {
        assert_eq!(findings.matches(text).count(), 1, "{text}: {findings}");
    }
    assert!(!findings.contains("paused"), "{findings}");
    metrics.reset();
    assert!(reports.findings().is_empty());
}
