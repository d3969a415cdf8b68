//! Consistency of the counters with the rows they count.

use std::collections::BTreeSet;

use forebay_api::ClaimableCounts;
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::pack::Coalescing;
use metrics_exporter_prometheus::PrometheusBuilder;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const WORK_TYPES: [WorkType; 2] = [WorkType::ConnectorEvent, WorkType::WorkflowActionApply];

/// A seeded random workload that exercises every state transition.
struct Workload {
    fixture: Fixture,
    rng: StdRng,
    claimed: Vec<ClaimedWorkItem>,
    dead: Vec<WorkItemId>,
    messages: Vec<MessageId>,
    host: HostId,
    leases: Vec<ShardLease>,
    plain_outcomes: usize,
    /// States observed so far.
    seen: (BTreeSet<WorkState>, BTreeSet<MessageState>),
}

impl Workload {
    async fn new(seed: u64) -> Self {
        let fixture = start().await;
        let host = fixture.host_id();
        let rng = StdRng::seed_from_u64(seed);
        let seen = Default::default();
        let (claimed, dead, messages, leases) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut workload = Self { fixture, rng, claimed, dead, messages, host, leases, plain_outcomes: 0, seen };
        workload.acquire_shards().await;
        workload
    }

    async fn acquire_shards(&mut self) {
        self.leases.clear();
        let (store, now) = (&self.fixture.store, self.fixture.now());
        for shard in 0..store.shard_count() {
            let lease = store.shards().acquire(ShardId(shard), self.host, LEASE * 1_000, now).await;
            self.leases.push(lease.unwrap().unwrap());
        }
    }

    async fn step(&mut self) {
        match self.rng.random_range(0..11) {
            0 | 1 => self.deliver().await,
            2 => {
                let rows_max = self.rng.random_range(1..8);
                let request = ClaimRequest { work_types: WORK_TYPES.to_vec(), ..self.fixture.claim_request(rows_max) };
                self.claimed.extend(self.fixture.store.leases().claim(request).await.unwrap());
            }
            3 | 4 => self.finish().await,
            5..8 => self.publish().await,
            8 => self.command().await,
            9 => self.inject_fault().await,
            _ => self.advance_time().await,
        }
    }

    async fn deliver(&mut self) {
        let events = (0..self.rng.random_range(1..5))
            .map(|_| {
                let key = self.rng.random_range(0..200).to_string();
                let source = self.rng.random_range(0..6);
                let source = (source < 4).then(|| format!("repo-{source}"));
                self.fixture.event(&key, source.as_deref(), "{}")
            })
            .collect();
        let mut webhook = self.fixture.webhook(events);
        if self.rng.random_range(0..3) == 0 {
            // A separate route has its own route lane but shares the source lanes.
            webhook.route = "strict".parse().unwrap();
            webhook.ordering = Ordering::Route;
        } else if self.rng.random_range(0..3) == 0 {
            webhook.route = "latest".parse().unwrap();
            webhook.coalescing = Coalescing::LatestBySource;
        } else if self.rng.random_range(0..3) == 0 {
            webhook.route = "projected".parse().unwrap();
            (webhook.ordering, webhook.coalescing) = (Ordering::None, Coalescing::SourceProjection);
        }
        self.fixture.store.work().enqueue(webhook).await.unwrap();
    }

    async fn finish(&mut self) {
        if self.claimed.is_empty() {
            return;
        }
        let item = self.claimed.swap_remove(self.rng.random_range(0..self.claimed.len()));
        let run_after = self.fixture.now() + Duration::from_secs(self.rng.random_range(0..20));
        let leaves_lane = self.rng.random();
        let disposition = match self.rng.random_range(0..8) {
            0 => Disposition::Release,
            1 => Disposition::Retry { failure: failure(), run_after, leaves_lane, changes: None },
            2 => Disposition::Dead { failure: failure(), leaves_lane, changes: None },
            // This claim may have expired, and a later one may have suspended the run on a step.
            3 if self.fixture.state(item.id).await != WorkState::Waiting => {
                let (wait, step) = super::flows::next_step(&self.fixture, &item).await;
                self.messages.push(step);
                wait
            }
            _ => {
                let destination = ["sink", "audit", "mail"].choose(&mut self.rng).unwrap();
                let mut message = match self.rng.random_range(0..2) {
                    0 => self.fixture.action("later", run_after),
                    _ => self.fixture.message(destination, run_after),
                };
                message.expire_at = self.rng.random::<bool>().then_some(run_after + LEASE);
                self.messages.push(message.id);
                done(vec![message])
            }
        };
        let dead = matches!(disposition, Disposition::Dead { .. });
        self.fixture.finish(&item, disposition).await;
        self.dead.extend(dead.then_some(item.id));
    }

    async fn publish(&mut self) {
        let now = self.fixture.now();
        let Some(id) = self.messages.choose(&mut self.rng).copied() else { return };
        let Some(entry) = self.fixture.store.messages().entries(&[id]).await.unwrap().pop() else { return };
        for lease in self.leases.clone() {
            let request = AdmissionRequest { id, generation: entry.generation };
            self.fixture.store.messages().expire(lease, vec![request], now).await.unwrap();
            let admitted = self.fixture.store.messages().admit(lease, vec![request], now).await.unwrap();
            let (Admission::Admitted { attempt }, true) = (admitted[0], self.rng.random_bool(0.75)) else { continue };
            let transitions = [
                AfterAttempt::Published,
                AfterAttempt::RetryAt(now),
                AfterAttempt::Uncertain,
                AfterAttempt::Dead,
                AfterAttempt::Expired,
            ];
            // Plain messages take turns, so that reaching every state does not depend on the seed.
            self.plain_outcomes += usize::from(!entry.destination.is_timer() && entry.step.is_none());
            let after = match transitions[self.plain_outcomes % transitions.len()] {
                // An action's handoff is transactional, so it is never uncertain.
                AfterAttempt::Published | AfterAttempt::Uncertain | AfterAttempt::Dead
                    if entry.destination.is_timer() =>
                {
                    AfterAttempt::HandedOff
                }
                after => after,
            };
            let generation = entry.generation;
            let outcome = OutcomeRecord {
                id,
                generation,
                attempt,
                after,
                uncertain: false,
                refunded: false,
                status: None,
                error: None,
                trace: None,
                step_outcome: None,
                rejected_with: None,
                ended_at: START,
            };
            self.fixture.store.messages().record_outcomes(lease, vec![outcome], now).await.unwrap();
        }
    }

    async fn command(&mut self) {
        let now = self.fixture.now();
        if let Some(id) = self.messages.choose(&mut self.rng) {
            if self.rng.random() {
                self.fixture.store.messages().cancel(*id, now).await.unwrap();
            } else {
                self.fixture.store.messages().reschedule(*id, now + LEASE).await.unwrap();
            }
        }
        if let Some(id) = self.dead.choose(&mut self.rng) {
            if self.rng.random_ratio(1, 4) {
                self.fixture.store.work().dismiss_dead(*id).await.unwrap();
            } else if self.rng.random() {
                self.fixture.store.work().skip_dead(*id).await.unwrap();
            } else {
                self.fixture.replay(*id).await;
            }
        }
    }

    async fn advance_time(&mut self) {
        self.fixture.advance(Duration::from_secs(self.rng.random_range(1..20)));
    }

    /// Loses the result of the next transaction, or restarts the store and abandons all claimed items.
    async fn inject_fault(&mut self) {
        match self.rng.random_range(0..6) {
            0..=3 => {
                let fault = CommitFault::ALL[self.rng.random_range(0..2)];
                let (events, item) = (self.rng.random_range(1..4), self.claimed.pop());
                let key = self.rng.random_range(200..1_000);
                let event = |n: u32| self.fixture.event(&format!("{key}-{n}"), Some("repo-0"), "{}");
                let webhook = self.fixture.webhook((0..events).map(event).collect());
                self.fixture.store.inject_fault(fault);
                if let Some(item) = item.filter(|_| self.rng.random()) {
                    let _ = self.fixture.store.leases().finish(self.fixture.finish_request(&item, done(vec![]))).await;
                } else if self.rng.random() {
                    let _ = self.fixture.store.work().enqueue(webhook).await;
                } else {
                    let _ = self.fixture.store.leases().claim(self.fixture.claim_request(4)).await;
                }
            }
            _ => {
                self.fixture.store.close().await;
                self.fixture.reopen().await;
                self.claimed.clear();
                self.acquire_shards().await;
            }
        }
    }

    /// Asserts that the counters match the rows and that every non-empty lane has exactly one head.
    async fn check(&mut self, step: usize) {
        let store = &self.fixture.store;
        let stats = store.queries().stats().await.unwrap();
        assert_eq!(store.health().counter_mismatches().await.unwrap(), [], "step {step}");
        assert_eq!(stats, store.count_rows().await.unwrap(), "step {step}");
        let exact = store.queries().exact_stats(None, self.fixture.now()).await.unwrap();
        assert_eq!((&exact.rows, &exact.counters), (&stats, &stats), "step {step}");
        let cheap = store.queries().cheap_stats(Some(&pack()), self.fixture.now()).await.unwrap();
        super::statuses::assert_same_counts(&cheap, &exact);
        assert_eq!(cheap.claimable, exact.claimable, "step {step}");
        assert_eq!(exact.uncovered, 0, "step {step}");
        let request =
            PeekRequest { rows_max: PEEK_ROWS_MAX, work_types: WORK_TYPES.to_vec(), ..self.fixture.peek_request() };
        let peeked = store.queries().peek(&request).await.unwrap();
        let claimable = peeked.items.iter().filter(|item| item.is_claimable).count();
        assert_eq!(claimable as u64, exact.claimable.total(), "step {step}");
        assert_eq!(peeked.blocked, stats.work_items[&WorkState::Blocked], "step {step}");
        self.seen.0.extend(stats.work_items.iter().filter(|(_, count)| **count > 0).map(|(state, _)| *state));
        self.seen.1.extend(stats.messages.iter().filter(|(_, count)| **count > 0).map(|(state, _)| *state));
        let mut raw = RawConnection::open(&self.fixture).await;
        for lane_id in ["source_lane_id", "route_lane_id"] {
            let kinds = if lane_id == "source_lane_id" { "1, 3" } else { "2" };
            let bad_heads = format!(
                "SELECT count(*) FROM lane LEFT JOIN work_item AS head ON head.ordinal = lane.head \
                 WHERE lane.kind IN ({kinds}) AND (\
                 (lane.head IS NULL AND EXISTS (SELECT 1 FROM work_item WHERE {lane_id} = lane.id AND state < 4)) OR \
                 (lane.head IS NOT NULL AND (head.{lane_id} IS NULL OR head.{lane_id} <> lane.id OR head.state = 4)) OR \
                 EXISTS (SELECT 1 FROM work_item WHERE {lane_id} = lane.id AND state < 4 \
                 AND lane_ordinal < head.lane_ordinal))"
            );
            assert_eq!(raw.count(&bad_heads).await, 0, "step {step}: {lane_id}");
        }
        assert_eq!(raw.count(MISCOUNTED).await, 0, "step {step}");
        assert_eq!(raw.count(MISACTIVATED).await, 0, "step {step}");
        assert_eq!(raw.count(QUEUED).await, i64::try_from(exact.queued).unwrap(), "step {step}");
        let derived = "SELECT count(*) FROM work_item WHERE replay_of IS NOT NULL OR action IS NOT NULL";
        let derived = raw.count(derived).await;
        let events = raw.count("SELECT count(*) FROM event").await;
        let rows = stats.work_items.values().sum::<u64>();
        assert_eq!(i64::try_from(rows).unwrap(), events + derived, "step {step}: expected one original item per Event");
        raw.close().await;
    }
}

/// Counts rows whose `blockers` differs from the number of lanes they wait in, or disagrees with their state.
const MISCOUNTED: &str = "\
    SELECT count(*) FROM work_item WHERE state < 4 AND (blockers <> (SELECT count(*) FROM lane \
    WHERE lane.id IN (work_item.source_lane_id, work_item.route_lane_id) AND lane.head <> work_item.ordinal) \
    OR (state = 0) <> (blockers > 0))";

/// Counts projection generations with the wrong activation, plus lanes with more than one queued generation.
const MISACTIVATED: &str = "\
    SELECT (SELECT count(*) FROM work_item WHERE projection_key IS NOT NULL \
    AND (projection_active_key IS NOT NULL) <> (state IN (-1, 1, 2, 3) OR (state = 5 AND source_lane_id IS NOT NULL))) \
    + (SELECT count(*) FROM (SELECT waiting_source FROM work_item WHERE waiting_source IS NOT NULL \
    AND projection_key IS NOT NULL GROUP BY waiting_source HAVING count(*) > 1) AS crowded)";

/// Counts queued projection generations.
const QUEUED: &str = "\
    SELECT count(*) FROM work_item JOIN lane ON lane.id = work_item.waiting_source AND lane.kind = 3 \
    WHERE work_item.projection_key IS NOT NULL";

/// Returns the ordinal and a content fingerprint of every Event.
async fn events(raw: &mut RawConnection) -> Vec<(i64, String)> {
    let mut connection = raw.connection();
    let hex = connection.engine().select("hex", "hex", "");
    let from = "event {join} event_body ON event_body.id = event.ordinal * {body_parts}";
    let digest = format!(
        "SELECT ordinal, concat_ws('/', {hex}(event.id), {hex}(payload_digest), {hex}(bytes), dedup_key, \
         source_key, receipt, route) FROM {from} ORDER BY ordinal"
    );
    connection.query_all(Query::unchecked(&digest)).await.unwrap()
}

/// A sum can be briefly negative if a snapshot includes a claim but misses the webhook it waited for. Persistent drift
/// shows up in a metric and in the counter check.
#[apply(all_engines)]
#[tokio::test]
async fn negative_counter_is_clamped_and_reported() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    assert!(!recorder.handle().render().contains("negative_sums"), "no counter is negative yet");
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE work_item_counter SET count = -1").await;
    let stats = fixture.store.queries().stats().await.unwrap();
    assert!(stats.work_items.values().all(|count| *count == 0), "{stats:?}");
    assert!(fixture.store.packs().list_generations(None).await.unwrap().iter().all(|status| status.unfinished == 0));
    let rows = fixture.store.leases().processing_rows(&pack(), fixture.now()).await.unwrap();
    assert_eq!((rows.rows, rows.stale), (0, 0));
    fixture.store.surveys().take().await.unwrap();
    assert_eq!(fixture.claim(1).await.len(), 1, "claims should still work");
    let rendered = recorder.handle().render();
    let reported = rendered.lines().find_map(|line| line.strip_prefix("forebay_store_negative_sums_total "));
    assert!(reported.unwrap().parse::<u64>().unwrap() > 0, "{rendered}");
    let miscounts = fixture.store.health().counter_mismatches().await.unwrap();
    let reported: Vec<_> =
        miscounts.iter().map(|miscount| (miscount.name.as_str(), miscount.value, miscount.rows)).collect();
    assert_eq!(reported, [("queued runs (connector_event) of generation 1 of pack `github`", -2, 0)]);
}

/// Detects errors that cancel out in the totals, such as a count on the wrong generation.
#[apply(all_engines)]
#[tokio::test]
async fn counters_are_compared_per_scope() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    assert_eq!(fixture.store.health().counter_mismatches().await.unwrap(), []);
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE work_item_counter SET generation = 2").await;
    raw.close().await;
    assert_eq!(fixture.store.queries().stats().await.unwrap(), fixture.store.count_rows().await.unwrap());
    assert_eq!(fixture.store.health().counter_mismatches().await.unwrap().len(), 2);
}

/// An Event is counted through its WorkItem, or as uncovered if it has none.
#[apply(all_engines)]
#[tokio::test]
async fn covered_and_uncovered_events_are_counted_once() {
    let fixture = start().await;
    let (_, lost) = fixture.deliver("d-1", None).await;
    let (_, finished) = fixture.deliver("d-2", None).await;
    let exact = fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap();
    assert_eq!((exact.rows.work_items[&WorkState::Ready], exact.uncovered), (2, 0));
    let item = fixture.claim(10).await.into_iter().find(|item| item.id == finished).unwrap();
    fixture.finish(&item, done(vec![])).await;
    fixture.replay_first(finished).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM work_item WHERE state = 3").await;
    raw.execute("UPDATE work_item_counter SET count = 0 WHERE state = 3").await;
    raw.close().await;
    assert!(fixture.store.queries().work_item(lost).await.unwrap().is_none());
    let exact = fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap();
    let counts = [WorkState::Ready, WorkState::Processing, WorkState::Done].map(|state| exact.rows.work_items[&state]);
    assert_eq!(
        (counts, exact.uncovered),
        ([1, 0, 1], 1),
        "expected one ready replay, one done item and one uncovered event"
    );
    assert_eq!(exact.rows.work_items, exact.counters.work_items);
}

#[apply(all_engines)]
#[tokio::test]
async fn stats_ignore_unknown_work_types() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute(
        "INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, lane_ordinal, \
             run_after, epoch, attempt, failures, created_at, conclusion, blockers) SELECT ordinal + 2, \
             event_id, event_id, 3, tenant, pack, generation, state, sort_key, lane_ordinal, run_after, \
             epoch, attempt, failures, created_at, conclusion, blockers FROM work_item",
    )
    .await;
    raw.execute(
        "INSERT INTO work_item_counter (pack, work_type, generation, state, stripe, count) \
             VALUES ('github', 3, 1, 1, 0, 1)",
    )
    .await;
    raw.close().await;
    let exact = fixture.store.queries().exact_stats(None, fixture.now()).await.unwrap();
    assert_eq!((exact.rows.work_items[&WorkState::Ready], exact.claimable.ready), (1, 1));
    assert_eq!(exact.rows, exact.counters);
    assert_eq!(fixture.store.queries().stats().await.unwrap(), exact.counters);
    fixture.assert_counters_match().await;
    assert_eq!(fixture.claim(10).await.len(), 1);
}

/// A failed query must not look like an empty store.
#[apply(all_engines)]
#[tokio::test]
async fn stats_propagate_database_errors() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("ALTER TABLE work_item_counter RENAME TO elsewhere").await;
    assert!(fixture.store.queries().cheap_stats(None, fixture.now()).await.is_err());
    assert!(fixture.store.queries().exact_stats(None, fixture.now()).await.is_err());
    raw.execute("ALTER TABLE elsewhere RENAME TO work_item_counter").await;
    raw.close().await;
    assert_eq!(fixture.store.queries().stats().await.unwrap().work_items[&WorkState::Ready], 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn empty_store_reports_zero_for_every_state() {
    let stats = start().await.store.queries().stats().await.unwrap();
    assert_eq!(stats.work_items.len(), WorkState::ALL.len());
    assert_eq!(stats.messages.len(), MessageState::ALL.len());
    assert!(stats.work_items.values().chain(stats.messages.values()).all(|count| *count == 0));
}

#[apply(all_engines)]
#[tokio::test]
async fn oldest_uncertain_tracks_unresolved_messages() {
    let fixture = start().await;
    assert_eq!(fixture.store.queries().oldest_uncertain().await.unwrap(), None);
    let (first, lease) = super::publishing::schedule_message(&fixture).await;
    super::publishing::admit(&fixture, lease, first, 1).await;
    super::publishing::record(&fixture, lease, first, 1, AfterAttempt::Uncertain).await;
    let admitted_at = fixture.now();
    fixture.advance(Duration::from_secs(5));
    let second = fixture.message("sink", fixture.now());
    fixture.emit(vec![second.clone()]).await;
    super::publishing::admit(&fixture, lease, second.id, 1).await;
    assert_eq!(
        fixture.store.queries().oldest_uncertain().await.unwrap(),
        Some(admitted_at),
        "in-flight messages do not count"
    );
    super::publishing::record(&fixture, lease, second.id, 1, AfterAttempt::Uncertain).await;
    assert_eq!(fixture.store.queries().oldest_uncertain().await.unwrap(), Some(admitted_at));
    fixture.store.messages().resolve(first, Resolution::Published, fixture.now()).await.unwrap();
    assert_eq!(fixture.store.queries().oldest_uncertain().await.unwrap(), Some(fixture.now()));
}

/// Statistics use the same scope and states as the claim path.
#[apply(all_engines)]
#[tokio::test]
async fn stats_apply_pack_due_time_and_lease_expiry() {
    let fixture = start().await;
    fixture.enqueue_for("acme", QueueClass::Bulk, 3).await;
    fixture
        .finish_next(Disposition::Retry {
            failure: failure(),
            run_after: START + LEASE,
            leaves_lane: false,
            changes: None,
        })
        .await;
    fixture.claim(1).await;
    let expired = LEASE + Duration::from_millis(1);
    for (pack, after, [ready, due, stale, total]) in [
        ("github", Duration::ZERO, [1, 0, 0, 3]),
        ("github", LEASE, [1, 1, 0, 3]),
        ("github", expired, [1, 1, 1, 3]),
        ("other", expired, [0; 4]),
    ] {
        let pack = pack.parse().unwrap();
        let cheap = fixture.store.queries().cheap_stats(Some(&pack), START + after).await.unwrap();
        let exact = fixture.store.queries().exact_stats(Some(&pack), START + after).await.unwrap();
        assert_eq!(
            (exact.claimable, exact.rows.work_items.values().sum()),
            (ClaimableCounts { ready, due, stale }, total)
        );
        assert_eq!(cheap, forebay_api::Stats { exact: None, ..exact.into() });
    }
}

mod slow {
    use super::*;

    /// Like `all_engines`, with only SQLite in CI.
    macro_rules! sqlite_before_servers {
        ($($test:tt)*) => {
            forebay_testkit::on_backends! {
                [on_sqlite Sqlite; extended: on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_postgres Postgres,
                 on_pgbouncer PgBouncer, on_oceanbase OceanBase, on_external External] $($test)*
            }
        };
    }

    #[apply(sqlite_before_servers)]
    #[tokio::test]
    async fn counters_match_rows_under_random_workload() {
        let mut seen = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..3 {
            let mut workload = Workload::new(seed).await;
            for step in 0..500 {
                workload.step().await;
                if step % 20 == 19 {
                    workload.check(step).await;
                }
            }
            seen.0.append(&mut workload.seen.0);
            seen.1.append(&mut workload.seen.1);
        }
        let all_states = (BTreeSet::from(WorkState::ALL), BTreeSet::from(MessageState::ALL));
        assert_eq!(seen, all_states, "the workloads must reach every state");
    }

    /// Includes replays and supersession. Triggers turn any change of an Event into an error.
    #[apply(all_engines)]
    #[tokio::test]
    async fn events_are_immutable_and_counters_match() {
        let mut workload = Workload::new(7).await;
        let mut raw = RawConnection::open(&workload.fixture).await;
        if raw.connection().engine() == Engine::Postgres {
            let body = "BEGIN RAISE 'events are immutable'; END";
            raw.execute(&format!("CREATE OR REPLACE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $${body}$$"))
                .await;
        }
        for (name, write) in [("event_updated", "UPDATE"), ("event_deleted", "DELETE")] {
            let trigger_body = raw.connection().engine().select(
                "BEGIN SELECT RAISE(ABORT, 'events are immutable'); END",
                "FOR EACH ROW SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'events are immutable'",
                "FOR EACH ROW EXECUTE FUNCTION reject()",
            );
            raw.execute(&format!("CREATE TRIGGER {name} BEFORE {write} ON event {trigger_body}")).await;
        }
        let mut before: Vec<(i64, String)> = Vec::new();
        for step in 0..400 {
            workload.step().await;
            if step % 100 == 99 {
                workload.check(step).await;
                let after = events(&mut raw).await;
                assert!(after.len() > before.len(), "step {step}: expected new events");
                let existing: Vec<_> =
                    after.iter().filter(|(ordinal, _)| before.iter().any(|(old, _)| old == ordinal)).collect();
                assert!(existing.into_iter().eq(&before), "step {step}");
                before = after;
            }
        }
        for state in [WorkState::Done, WorkState::Dead] {
            assert!(workload.fixture.store.queries().stats().await.unwrap().work_items[&state] > 0, "{state:?}");
        }
        raw.close().await;
    }
}
