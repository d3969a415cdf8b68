//! Tests of a cutover, during which hosts and legacy workers can claim the same Events.

use data_encoding::BASE64;
use forebay_api::{ClaimedEvent, LegacyAction, LegacyClaim, LegacyUpdate};
use forebay_core::compat::{CutoverStep, ExecutionMode};
use forebay_core::model::pack::Coalescing;
use forebay_core::model::retention::DAY;

use super::coalescing::finish_with_successor;
use super::retention::{POLICY, run_retention};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const APPLIED: Option<LegacyClaim> = Some(LegacyClaim { claimed: None });
const FENCED: &str =
    "execution_owner = 'work_item' AND status = 'skipped' AND claimed_by IS NULL AND claimed_at IS NULL";

/// A store in a cutover, and the connection of a plain SQL worker. Events are named by their dedup keys.
struct Cutover {
    fixture: Fixture,
    sql: RawConnection,
}

impl Cutover {
    async fn legacy() -> Self {
        let fixture = start().await;
        let cutover = Self { sql: RawConnection::open(&fixture).await, fixture };
        cutover.step(CutoverStep::Start).await.unwrap();
        cutover
    }

    async fn mixed() -> Self {
        let cutover = Self::legacy().await;
        assert_eq!(cutover.step(CutoverStep::Backfill).await.unwrap(), ExecutionMode::Mixed);
        cutover
    }

    async fn step(&self, step: CutoverStep) -> Result<ExecutionMode, StoreError> {
        self.fixture.store.cutover().cut_over(&pack(), step, Some(LEASE), &self.fixture.env).await
    }

    async fn assert_refuses(&self, step: CutoverStep, reason: &str) {
        let before = self.status().await;
        let error = self.step(step).await.unwrap_err();
        assert!(matches!(&error, StoreError::Rejected(message) if message.contains(reason)), "{error}");
        assert_eq!(self.status().await, before);
    }

    async fn status(&self) -> forebay_api::Cutover {
        self.fixture.store.cutover().status(&pack(), self.fixture.now()).await.unwrap()
    }

    /// Delivers events of one source.
    async fn deliver<const N: usize>(&self, coalescing: Coalescing, keys: [&str; N]) -> [WorkItemId; N] {
        let events = keys.map(|key| self.fixture.event(key, Some("repo"), key));
        self.fixture
            .store
            .work()
            .enqueue(Webhook { coalescing, ..self.fixture.webhook(events.to_vec()) })
            .await
            .unwrap();
        events.map(|event| event.work_item_id)
    }

    async fn set(&mut self, key: &str, status: &str) {
        let set = format!("status = '{status}', claimed_by = 'old', claimed_at = {}", self.fixture.now().as_millis());
        self.sql.execute(&format!("UPDATE legacy_event SET {set} WHERE dedup_key = '{key}'")).await;
    }

    async fn count(&mut self, filter: &str) -> i64 {
        self.sql.count(&format!("SELECT count(*) FROM legacy_event WHERE {filter}")).await
    }

    async fn scan(&self, scan: LegacyScan) -> Vec<String> {
        let events = self.fixture.store.cutover().legacy_events(&pack(), scan, 10, self.fixture.now()).await.unwrap();
        events.into_iter().map(|event| event.dedup_key).collect()
    }

    async fn claim(&self, only: Option<EventId>) -> Option<ClaimedEvent> {
        self.fixture.store.cutover().legacy_claim(&pack(), "guarded", only, self.fixture.now()).await.unwrap()
    }

    /// A retry is delayed by a second. Returns `None` if the lease was lost.
    async fn update(&self, ClaimedEvent { event, .. }: &ClaimedEvent, action: LegacyAction) -> Option<LegacyClaim> {
        let error = Some("broken".to_owned());
        let update =
            LegacyUpdate { worker: "guarded".to_owned(), attempts: event.attempts, action, error, delay_ms: 1_000 };
        self.fixture.store.cutover().legacy_update(event.id.parse().unwrap(), update, self.fixture.now()).await.unwrap()
    }

    /// Returns the nonzero counts, on which both kinds of statistics must agree, and then their claimable totals.
    async fn stats(&self) -> String {
        let exact = self.fixture.store.queries().exact_stats(Some(&pack()), self.fixture.now()).await.unwrap();
        let cheap = self.fixture.store.queries().cheap_stats(None, self.fixture.now()).await.unwrap();
        assert_eq!((&exact.rows, exact.uncovered), (&exact.counters, 0));
        super::statuses::assert_same_counts(&cheap, &exact);
        let counts: BTreeMap<_, _> = exact.rows.work_items.into_iter().filter(|(_, count)| *count > 0).collect();
        format!("{counts:?}, exact {}, cheap {}", exact.claimable.total(), cheap.claimable.total())
    }
}

/// A WorkItem's first claim gives a `pending` or `failed` Event the owner `work_item` and the status `skipped`, in the
/// same transaction. Legacy executors treat that status as terminal, so they lose without knowing the new column.
/// Retries accept only that pair, and leave the Event's executor fields unchanged.
#[apply(all_engines)]
#[tokio::test]
async fn first_claim_fences_the_event_and_retries_require_the_fence() {
    let mut test = Cutover::mixed().await;
    test.deliver(Coalescing::None, ["a", "b"]).await;
    test.set("b", "failed").await;
    assert_eq!(test.count("execution_owner = 'event'").await, 2);
    test.fixture.finish_next(done(vec![])).await;
    assert_eq!(test.count(FENCED).await, 1);
    test.fixture.finish_next(Disposition::Release).await;
    assert_eq!(test.count(FENCED).await, 2);
    test.set("b", "skipped").await;
    test.fixture.finish_next(Disposition::Release).await;
    assert_eq!(test.count("claimed_by = 'old'").await, 1, "a retry does not write the Event");

    test.sql
        .execute("UPDATE legacy_event SET execution_owner = 'event', status = 'pending' WHERE dedup_key = 'b'")
        .await;
    assert_eq!(test.fixture.claim(1).await, []);
    test.step(CutoverStep::Drain).await.unwrap();
    test.assert_refuses(CutoverStep::Finish, "1 events were reset by hand").await;
    test.sql.execute("UPDATE legacy_event SET execution_owner = 'work_item', status = 'skipped'").await;
    test.fixture.advance(SECOND);
    assert_eq!(test.fixture.drain().await.len(), 1);
    assert_eq!(test.stats().await, "{Done: 2}, exact 0, cheap 0");
}

/// An Event with a fresh `processing` lease keeps its owner. The write that takes over a stale lease also clears the
/// claim fields and sets the `skipped` fence.
#[apply(all_engines)]
#[tokio::test]
async fn legacy_lease_is_taken_over_only_when_stale() {
    let mut test = Cutover::mixed().await;
    let [held] = test.deliver(Coalescing::None, ["a"]).await;
    let (_, other) = test.fixture.deliver("other", None).await;
    test.set("a", "processing").await;
    test.fixture.advance(LEASE);
    assert_eq!(test.fixture.claim(1).await, []);
    assert_eq!(test.fixture.drain().await, [other], "the held item does not clog the queue");
    assert_eq!(test.stats().await, "{Processing: 1, Done: 1}, exact 0, cheap 0");
    test.fixture.advance(SECOND);
    assert_eq!(test.stats().await, "{Processing: 1, Done: 1}, exact 1, cheap 1");
    assert_eq!(test.fixture.drain().await, [held]);
    assert_eq!(test.count(FENCED).await, 2);
}

#[apply(server_engines)]
#[tokio::test]
async fn open_legacy_transaction_delays_only_its_event() {
    let mut test = Cutover::mixed().await;
    let ((_, locked), (_, free)) = (test.fixture.deliver("a", None).await, test.fixture.deliver("b", None).await);
    let ordinal = test.sql.count("SELECT min(ordinal) FROM legacy_event").await;
    test.sql.connection().begin();
    test.sql.execute(&format!("UPDATE legacy_event SET status = 'processed' WHERE ordinal = {ordinal}")).await;
    assert_eq!(ids(&test.fixture.claim(2).await), [free]);
    test.sql.connection().commit().await.unwrap();
    test.fixture.advance(SECOND);
    assert_eq!(test.fixture.claim(2).await, []);
    assert_eq!(test.fixture.state(locked).await, WorkState::Done);
}

/// If the legacy executor finishes first, the owner remains `event` and the WorkItem never runs. Its outcome is copied
/// to the attempt-zero WorkItem, and the ordering lane advances in the same transaction.
#[apply(all_engines)]
#[tokio::test]
async fn legacy_outcomes_converge_and_advance_the_lane() {
    let mut test = Cutover::mixed().await;
    let [a, b, c, d, e] = test.deliver(Coalescing::None, ["a", "b", "c", "d", "e"]).await;
    assert_eq!(test.stats().await, "{Ready: 5}, exact 1, cheap 5");
    test.fixture.store.messages().set_notification_destination(Some("app".parse().unwrap()));
    for (key, status) in [("a", "processed"), ("b", "skipped"), ("c", "dead")] {
        test.set(key, status).await;
    }
    assert_eq!(test.stats().await, "{Ready: 2, Done: 2, Dead: 1}, exact 0, cheap 2");
    test.sql.execute("DELETE FROM legacy_event WHERE dedup_key = 'd'").await;
    for (id, state) in [(a, WorkState::Done), (b, WorkState::Done), (c, WorkState::Dead), (d, WorkState::Dead)] {
        assert_eq!(test.fixture.claim(9).await, []);
        let item = test.fixture.store.queries().work_item(id).await.unwrap().unwrap();
        assert_eq!((item.state, item.attempt, item.status == RunStatus::Ignored), (state, 0, id == b));
    }
    assert_eq!(test.fixture.notifications().await.len(), 2, "the two dead runs have failed like any other");
    let request = Replay { from_step: Some(0), ..test.fixture.replay_request(c) };
    let replay = request.child;
    test.fixture.store.work().replay(vec![request]).await.unwrap();
    assert_eq!(test.fixture.drain().await, [e, replay]);
    assert_eq!(test.count("execution_owner = 'event'").await, 3);
    assert_eq!(test.stats().await, "{Done: 4, Dead: 2}, exact 0, cheap 0");
}

#[apply(all_engines)]
#[tokio::test]
async fn projection_fences_superseded_events_and_hands_over_on_convergence() {
    let mut test = Cutover::mixed().await;
    let [_, held] = test.deliver(Coalescing::SourceProjection, ["a", "b"]).await;
    test.set("a", "failed").await;
    test.set("b", "processing").await;
    let [_, latest] = test.deliver(Coalescing::SourceProjection, ["c", "d"]).await;
    assert_eq!((test.count(FENCED).await, test.fixture.state(held).await), (1, WorkState::Blocked));
    assert_eq!(test.stats().await, "{Ready: 2, Processing: 1, Done: 1}, exact 1, cheap 2");
    for key in ["a", "b"] {
        test.set(key, "processed").await;
        assert_eq!(test.fixture.claim(9).await, []);
    }
    assert_eq!(test.fixture.drain().await, [latest]);
}

#[apply(all_engines)]
#[tokio::test]
async fn handoff_and_dead_lettering_take_only_transferable_events() {
    let mut test = Cutover::mixed().await;
    let [_, _, c, held, _] = test.deliver(Coalescing::LatestBySource, ["a", "b", "c", "d", "e"]).await;
    test.set("d", "processing").await;
    let first = test.fixture.claim(1).await.pop().unwrap();
    let FinishOutcome::Continued(next) = finish_with_successor(&test.fixture, &first).await else {
        panic!("no successor")
    };
    assert_eq!((next.id, test.count(FENCED).await), (c, 3));
    assert_eq!(finish_with_successor(&test.fixture, &next).await, FinishOutcome::Applied);
    let (store, now) = (&test.fixture.store, test.fixture.now());
    let drained =
        store.work().drain_generation(&pack(), GenerationNumber(1), DrainTarget::DeadLetter, now).await.unwrap();
    assert_eq!((drained.rows, test.count(FENCED).await, test.fixture.state(held).await), (1, 4, WorkState::Ready));
    test.fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn guarded_worker_runs_events_in_order() {
    let test = Cutover::legacy().await;
    test.deliver(Coalescing::LatestBySource, ["a", "b", "c", "d"]).await;
    assert_eq!(test.scan(LegacyScan::List).await, ["a", "b", "c", "d"]);
    assert_eq!(test.scan(LegacyScan::Peek).await, ["a"]);
    let first = test.claim(None).await.unwrap();
    test.fixture.advance(LEASE);
    assert_eq!(test.update(&first, LegacyAction::Heartbeat).await, APPLIED);
    test.fixture.advance(LEASE);
    assert_eq!(test.claim(None).await, None);
    test.fixture.advance(SECOND);
    let second = test.claim(None).await.unwrap();
    assert_eq!(test.update(&first, LegacyAction::Complete).await, None);
    assert_eq!(test.update(&second, LegacyAction::Retry).await, APPLIED);
    assert_eq!(test.claim(None).await, None);
    test.fixture.advance(SECOND);
    for action in [LegacyAction::Release, LegacyAction::Fail] {
        assert_eq!(test.update(&test.claim(None).await.unwrap(), action).await, APPLIED);
    }
    let outcome = test.update(&test.claim(None).await.unwrap(), LegacyAction::Handoff).await;
    assert_eq!(outcome.unwrap().claimed.unwrap().content.body_base64, BASE64.encode(b"d"));
    assert_eq!(test.stats().await, "{Processing: 1, Done: 2, Dead: 1}, exact 0, cheap 0");
}

/// Every legacy operation includes the durable guard, which is evaluated in the database. A direct WorkItem fences its
/// Event, even when it is unclaimed.
#[apply(all_engines)]
#[tokio::test]
async fn work_items_fence_every_guarded_operation() {
    use LegacyAction::{Complete, Fail, Handoff, Heartbeat, Release, Retry, Skip};
    let test = Cutover::legacy().await;
    test.fixture.deliver_strict("strict", "slow", None).await;
    test.deliver(Coalescing::LatestBySource, ["a", "b"]).await;
    let (unclaimed, _) = test.fixture.deliver("unclaimed", None).await;
    let (slow, timely) = (test.claim(None).await.unwrap(), test.claim(None).await.unwrap());
    test.step(CutoverStep::Backfill).await.unwrap();
    assert_eq!((test.scan(LegacyScan::List).await.len(), test.scan(LegacyScan::Peek).await.len()), (0, 0));
    assert_eq!(test.claim(Some(unclaimed)).await, None);
    assert_eq!(test.update(&timely, Handoff).await, APPLIED, "`b` has a WorkItem");
    test.fixture.advance(LEASE + SECOND);
    let taken = test.fixture.claim(1).await.pop().unwrap();
    for action in [Heartbeat, Release, Retry, Fail, Skip, Complete, Handoff] {
        assert_eq!(test.update(&slow, action).await, None);
    }
    test.step(CutoverStep::Rollback).await.unwrap();
    test.fixture.deliver_strict("strict", "next", None).await;
    assert_eq!(test.claim(None).await, None, "the predecessor looks skipped, but its WorkItem is running");
    test.fixture.finish(&taken, done(vec![])).await;
    assert_eq!(test.scan(LegacyScan::Peek).await, ["next"]);
}

/// Without a generation column, the guard consists of the fence on nonterminal `csp:*` rows and that of direct
/// WorkItems. Only a missing WorkItem table leaves the legacy predicate unguarded, and statistics are then computed
/// from Events alone.
#[apply(all_engines)]
#[tokio::test]
async fn guard_and_statistics_follow_the_schema_stage() {
    let mut test = Cutover::mixed().await;
    let project = async |test: &Cutover, key: &str, source: &str| {
        let webhook = test.fixture.webhook(vec![test.fixture.event(key, Some(source), key)]);
        test.fixture
            .store
            .work()
            .enqueue(Webhook { coalescing: Coalescing::SourceProjection, ..webhook })
            .await
            .unwrap();
    };
    project(&test, "finished", "x").await;
    test.fixture.drain().await;
    project(&test, "direct", "y").await;
    test.step(CutoverStep::Rollback).await.unwrap();
    for (key, source) in [("after-terminal", "x"), ("after-active", "y"), ("free", "z")] {
        project(&test, key, source).await;
    }
    assert_eq!(test.scan(LegacyScan::List).await, ["free"]);

    test.sql.execute("ALTER TABLE work_item RENAME COLUMN projection_key TO absent").await;
    assert_eq!(test.scan(LegacyScan::List).await, ["after-terminal", "free"]);
    test.sql.execute("ALTER TABLE work_item RENAME TO absent").await;
    assert_eq!(test.scan(LegacyScan::List).await, ["direct", "after-terminal", "after-active", "free"]);
    assert_eq!(test.claim(None).await.unwrap().content.body_base64, BASE64.encode(b"direct"));
    assert_eq!(test.stats().await, "{Ready: 3, Processing: 1, Done: 1}, exact 2, cheap 3");

    test.sql.execute("ALTER TABLE absent RENAME TO work_item").await;
    test.sql.execute("ALTER TABLE work_item RENAME COLUMN absent TO projection_key").await;
    assert_eq!(test.scan(LegacyScan::List).await, ["free"]);
    test.sql.execute("ALTER TABLE legacy_event RENAME TO absent").await;
    assert_eq!(test.fixture.store.health().check_claims().await.unwrap().unwrap().name, "schema");
}

/// The legacy `scheduler_lease` table works for callers that are not marked as distributed, and distributed claims
/// ignore it.
#[apply(all_engines)]
#[tokio::test]
async fn only_unmarked_claims_need_the_scheduler_lease() {
    let fixture = start().await;
    fixture.enqueue_for("acme", QueueClass::Default, 9).await;
    let store = &fixture.store;
    let acquire = async || {
        store.cutover().acquire_scheduler_lease(&pack(), fixture.host_id(), LEASE, fixture.now()).await.unwrap()
    };
    let renew = async |lease: &SchedulerLease| {
        store.cutover().renew_scheduler_lease(lease.clone(), LEASE, fixture.now()).await.unwrap()
    };
    let claim = async |lease: &SchedulerLease| {
        store.cutover().claim_unmarked(fixture.claim_request(1), lease.clone()).await.unwrap().len()
    };
    let first = acquire().await.unwrap();
    fixture.advance(LEASE);
    assert!(renew(&first).await);
    fixture.advance(LEASE);
    assert_eq!((acquire().await, claim(&first).await, fixture.claim(1).await.len()), (None, 1, 1));
    fixture.advance(SECOND);
    assert_eq!(claim(&first).await, 0, "expired");
    let second = acquire().await.unwrap();
    assert_eq!((renew(&first).await, claim(&first).await, claim(&second).await), (false, 0, 1));
    assert_eq!(claim(&SchedulerLease { fence: first.fence, ..second }).await, 0);
}

/// The last stage of a cutover is refused while legacy work or a scheduler lease remains. Afterwards, the pack no
/// longer touches the legacy table.
#[apply(all_engines)]
#[tokio::test]
async fn wrong_and_blocked_steps_change_nothing() {
    let mut test = Cutover::legacy().await;
    for step in [CutoverStep::Start, CutoverStep::Drain, CutoverStep::Finish, CutoverStep::Rollback] {
        test.assert_refuses(step, "the next step is `backfill`").await;
    }
    test.deliver(Coalescing::None, ["a"]).await;
    test.step(CutoverStep::Backfill).await.unwrap();
    test.step(CutoverStep::Drain).await.unwrap();
    test.deliver(Coalescing::None, ["native"]).await;
    assert_eq!(test.count("1 = 1").await, 1);
    for (status, reason) in [("pending", "still offered"), ("processing", "held by"), ("processed", "not recorded")] {
        test.set("a", status).await;
        test.assert_refuses(CutoverStep::Finish, reason).await;
    }
    assert_eq!(test.fixture.claim(1).await, []);
    test.fixture
        .store
        .cutover()
        .acquire_scheduler_lease(&pack(), test.fixture.host_id(), LEASE, test.fixture.now())
        .await
        .unwrap();
    test.assert_refuses(CutoverStep::Finish, "scheduler lease").await;
    test.fixture.advance(LEASE + SECOND);
    assert_eq!(test.step(CutoverStep::Finish).await.unwrap(), ExecutionMode::Native);
    test.assert_refuses(CutoverStep::Start, "1 unfinished runs").await;
    test.sql.execute("DROP TABLE legacy_event").await;
    test.deliver(Coalescing::None, ["later"]).await;
    assert_eq!(test.fixture.drain().await.len(), 2, "native Events never touch the table");
}

#[apply(all_engines)]
#[tokio::test]
async fn backfill_keeps_arrival_order_under_traffic() {
    let mut test = Cutover::legacy().await;
    let fixture = &test.fixture;
    let events: Vec<_> = (0..300).map(|key| fixture.event(&key.to_string(), Some("repo"), "{}")).collect();
    fixture.enqueue(events.clone()).await;
    fixture.store.work().enqueue(fixture.webhook(events[299..].to_vec())).await.unwrap();
    assert_eq!(test.sql.count("SELECT count(*) FROM work_item").await, 0, "not even for a duplicate");
    assert_eq!(test.status().await.uncovered, 300);
    assert_eq!(fixture.store.health().scan_coverage(&CoverageScan::default()).await.unwrap().gap(&pack()), None);
    let traffic = async {
        for key in 300..330 {
            fixture.deliver(&key.to_string(), Some("repo")).await;
        }
    };
    assert_eq!(tokio::join!(test.step(CutoverStep::Backfill), traffic).0.unwrap(), ExecutionMode::Mixed);
    let in_order = "SELECT count(*) FROM (SELECT rank() OVER (ORDER BY ordinal) AS arrived, \
        rank() OVER (ORDER BY lane_ordinal) AS queued FROM work_item) AS ranked WHERE arrived = queued";
    assert_eq!(test.sql.count(in_order).await, 330);
}

#[apply(all_engines)]
#[tokio::test]
async fn events_that_legacy_workers_completed_expire() {
    let mut test = Cutover::legacy().await;
    test.deliver(Coalescing::None, ["a", "b", "c", "d"]).await;
    test.set("b", "processed").await;
    test.set("c", "dead").await;
    test.fixture.store.cutover().record_legacy_completions(&pack(), &test.fixture.env).await.unwrap();
    test.fixture.advance(31 * DAY);
    assert_eq!(run_retention(&test.fixture, &POLICY).await.events, 1);
    assert_eq!((test.count("1 = 1").await, test.count("dedup_key = 'b'").await), (3, 0));
}

#[tokio::test]
async fn ticks_are_not_offered_to_legacy_workers() {
    let mut test = Cutover::legacy().await;
    let tick = test.fixture.webhook(vec![test.fixture.event("tick", None, "{}")]);
    test.fixture.store.work().enqueue(Webhook { kind: WebhookKind::Tick, ..tick }).await.unwrap();
    assert_eq!(test.count("1 = 1").await, 0);
    assert_eq!(test.stats().await, "{Ready: 1}, exact 1, cheap 1");
}

#[apply(all_engines)]
#[tokio::test]
async fn events_of_two_connections_are_ordered_apart_and_keep_their_owners() {
    let test = Cutover::legacy().await;
    let fixture = &test.fixture;
    let home = fixture.connect("crm", "home", "a").await;
    let work = fixture.connect("crm", "work", "b").await;
    for owner in [&home, &work] {
        let webhook = fixture.webhook(vec![fixture.event("same", Some("repo"), "{}")]);
        fixture.store.work().enqueue(Webhook { owner: Some(owner.clone()), ..webhook }).await.unwrap();
    }
    assert_eq!(test.scan(LegacyScan::Peek).await, ["same", "same"]);
    test.step(CutoverStep::Backfill).await.unwrap();
    let mut owners = Vec::from_iter(fixture.claim(2).await.into_iter().map(|item| item.accounts.owner));
    owners.sort_unstable();
    assert_eq!(owners, [Some(home), Some(work)]);
}
