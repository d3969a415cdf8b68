//! Tests of direct attempts, and of the commits that record their outcomes and start the next ones.
//!
//! The row of its step is the only record of a direct attempt.

use std::collections::BTreeSet;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::journal::{Cursor, Finished, JournalUpdate, Next, Origin};
use forebay_core::model::message::{AfterAttempt, NewMessage, Resolution};
use forebay_core::model::step::StepErrorKind;
use forebay_core::model::storage::StorageQuota;
use forebay_core::model::tenant::{Tenant, TenantDirectory, TenantState};
use forebay_core::model::trace::TraceContext;

use super::execution::{assert_settled, cancel, commit_group, wind_down_later};
use super::flows::{LIMITS, answer, context, done_with, errors, input, purge_everything, request, response, wait};
use super::publishing::{acquire, admit, outcome, record};
use super::*;
use crate::testing::GENERATION;

/// A run that is kept in memory, on the host that owns the shard of its steps.
pub(super) struct Resident {
    pub(super) item: ClaimedWorkItem,
    pub(super) lease: ShardLease,
    /// The message of each step.
    pub(super) steps: Vec<MessageId>,
    cursor: Cursor,
    /// What the latest finish stores.
    update: JournalUpdate,
    /// The timer with which the flow waits.
    timer: Option<Duration>,
}

impl Resident {
    /// Claims a new run, which has a successor in its lane.
    async fn claim(fixture: &Fixture) -> Self {
        fixture.deliver("first", Some("s")).await;
        fixture.deliver("second", Some("s")).await;
        Self::of(fixture, fixture.claim(1).await.remove(0)).await
    }

    async fn of(fixture: &Fixture, item: ClaimedWorkItem) -> Self {
        let lease = acquire(fixture, fixture.store.shard_of(&tenant(), &request().destination.unwrap()).0).await;
        let cursor = Cursor::new(Origin::Own, Vec::new(), START);
        Self { item, lease, steps: Vec::new(), cursor, update: JournalUpdate::default(), timer: None }
    }

    /// Starts a run that waits for `count` admitted steps.
    pub(super) async fn waiting(fixture: &Fixture, count: usize) -> Self {
        let mut run = Self::claim(fixture).await;
        let finish = run.suspension(fixture, &[], count);
        assert_eq!(run.commit(fixture, finish).await, FinishOutcome::Admitted(run.steps.clone()));
        run
    }

    /// Hands responses to the flow, and returns the finish that records them.
    fn continuation(&mut self, fixture: &Fixture, answered: &[u32]) -> Finish {
        for &number in answered {
            self.cursor.finish(number, Finished::new(Ok(response()), START));
            assert!(matches!(self.cursor.next(&LIMITS, None, fixture.now()), Next::Completion(_)));
        }
        let outcome = |&number: &u32| {
            let attempt = self.attempt(number);
            AttemptOutcome { lease: self.lease, direct: Some(attempt), record: answer(attempt.id) }
        };
        let outcomes = answered.iter().map(outcome).collect();
        let authority = if answered.is_empty() {
            FinishAuthority::Lease(self.item.lease)
        } else {
            FinishAuthority::Continuation(Continuation { generation: GENERATION, outcomes })
        };
        Finish { authority, ..fixture.finish_request(&self.item, Disposition::Release) }
    }

    fn attempt(&self, number: u32) -> DirectAttempt {
        DirectAttempt { run: self.item.id, number, id: self.steps[number as usize] }
    }

    /// Records the outcome of a direct attempt, as the publisher does if the run does not.
    async fn record(&self, fixture: &Fixture, number: u32, record: Option<OutcomeRecord>) {
        fixture
            .store
            .messages()
            .record_direct_outcomes(self.lease, vec![(self.attempt(number), record)], START)
            .await
            .unwrap();
    }

    async fn respond(&self, fixture: &Fixture, number: u32) {
        self.record(fixture, number, Some(answer(self.steps[number as usize]))).await;
    }

    /// Returns the numbers of the steps that are being attempted directly.
    async fn in_flight(&self, fixture: &Fixture) -> Vec<u32> {
        let attempts = fixture.store.journals().direct_attempts(self.lease.shard).await.unwrap();
        let mut numbers = Vec::from_iter(attempts.iter().map(|attempt| attempt.number));
        numbers.sort_unstable();
        numbers
    }

    /// Returns the finish for a flow that receives the responses `answered` and then starts `count` steps.
    pub(super) fn suspension(&mut self, fixture: &Fixture, answered: &[u32], count: usize) -> Finish {
        let mut finish = self.continuation(fixture, answered);
        (0..count).for_each(|_| self.cursor.start(&request().into(), &LIMITS).unwrap());
        if self.timer.is_some() {
            assert!(matches!(self.cursor.next(&LIMITS, self.timer, fixture.now()), Next::Suspend));
        }
        let (update, messages) = self.cursor.suspension(context(fixture, self.item.id));
        finish.admissions = messages.iter().map(|message| (message.id, self.lease)).collect();
        finish.disposition = wait(self.steps.is_empty().then(input), update.clone(), messages);
        self.steps.extend(update.steps.iter().map(|step| step.message));
        self.update = update;
        finish
    }

    /// Returns the finish for a flow that receives the responses `answered` and completes.
    fn completion(&mut self, fixture: &Fixture, answered: &[u32]) -> Finish {
        let finish = self.continuation(fixture, answered);
        let (update, messages) = self.cursor.completion(context(fixture, self.item.id)).unwrap();
        Finish {
            disposition: done_with(messages, FlowChanges { journal: Some(update), ..Default::default() }),
            ..finish
        }
    }

    pub(super) async fn commit(&mut self, fixture: &Fixture, finish: Finish) -> FinishOutcome {
        self.cursor.confirm(&std::mem::take(&mut self.update));
        fixture.store.leases().finish(finish).await.unwrap()
    }

    /// Returns the stored position of each step.
    async fn positions(&self, fixture: &Fixture) -> Vec<Option<u32>> {
        fixture.store.journals().head(self.item.id).await.unwrap().steps.iter().map(|step| step.position()).collect()
    }

    async fn feed(&self, fixture: &Fixture) -> Vec<(MessageId, MessageState)> {
        let page = fixture.store.messages().feed(self.lease.shard, 0, false, 100).await.unwrap();
        assert!(page.entries.iter().all(|entry| entry.position <= entry.seq || entry.state.is_terminal()));
        page.entries.iter().map(|entry| (entry.id, entry.state)).collect()
    }
}

fn messages(finish: &mut Finish) -> &mut Vec<NewMessage> {
    let Disposition::Wait { messages, .. } = &mut finish.disposition else { panic!("the run does not wait") };
    messages
}

fn continuation_of(finish: &mut Finish) -> &mut Continuation {
    let FinishAuthority::Continuation(continuation) = &mut finish.authority else { panic!("the finish has a lease") };
    continuation
}

#[apply(all_engines)]
#[tokio::test]
async fn sequential_step_takes_one_transaction() {
    let fixture = start_with(|options| (options.lease_clock, options.writers) = (LeaseClock::Database, 1)).await;
    if fixture.store.is_shared() {
        // Steps expire on the database's clock.
        let now = RawConnection::open(&fixture).await.count("SELECT {now}").await;
        fixture.advance(Timestamp::from_millis(now).since(START));
    }
    let mut run = Resident::waiting(&fixture, 1).await;
    let trips = || fixture.options.database_url.as_ref().map_or(0, DatabaseUrl::round_trips);
    for number in 0..4 {
        let is_last = number == 3;
        let finish = if is_last { run.completion(&fixture, &[number]) } else { run.suspension(&fixture, &[number], 1) };
        let before = (fixture.store.attempts_and_conflicts().0, trips());
        let outcome = run.commit(&fixture, finish).await;
        let spent = (fixture.store.attempts_and_conflicts().0 - before.0, trips() - before.1);
        assert!(spent.0 == 1 && spent.1 <= if is_last { 3 } else { 2 }, "step {number}: {spent:?}");
        let next = run.steps[number as usize + 1..].to_vec();
        assert_eq!(outcome, if is_last { FinishOutcome::Applied } else { FinishOutcome::Admitted(next) });
        assert_eq!(run.in_flight(&fixture).await, Vec::from_iter((!is_last).then_some(number + 1)));
        fixture.assert_counters_match().await;
    }
    assert_eq!(run.positions(&fixture).await, [0, 1, 2, 3].map(Some));
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM message").await, 0);
    let detail = fixture.store.queries().work_item(run.item.id).await.unwrap().unwrap();
    assert_eq!((detail.state, detail.attempt, fixture.claim(8).await.len()), (WorkState::Done, 1, 1));
}

#[apply(all_engines)]
#[tokio::test]
async fn step_keeps_its_connection_when_it_becomes_a_message() {
    let fixture = start().await;
    let mut run = Resident::claim(&fixture).await;
    let mut finish = run.suspension(&fixture, &[], 2);
    messages(&mut finish)[1].connection = ConnectionNumber(7);
    run.commit(&fixture, finish).await;
    for number in 0..2 {
        run.record(&fixture, number, None).await;
    }
    let page = fixture.store.messages().feed(run.lease.shard, 0, false, 100).await.unwrap();
    assert_eq!(Vec::from_iter(page.entries.iter().map(|entry| entry.connection.0)), [1, 7]);
}

/// Returns the result of `operation`, and the statements and transactions that it has taken.
async fn with_cost<T>(fixture: &Fixture, operation: impl Future<Output = T>) -> (T, (u64, u64)) {
    let totals = || (fixture.store.committed_statements(), fixture.store.attempts_and_conflicts().0);
    let before = totals();
    let result = operation.await;
    let after = totals();
    (result, (after.0 - before.0, after.1 - before.1))
}

/// A change that raises a count has to say why. The end-to-end test `operations::statements` has those of PostgreSQL.
#[tokio::test]
async fn lone_run_takes_few_statements_and_commits_on_sqlite() {
    let fixture = Fixture::new().await;
    // The writer caches the tenant and the generation.
    fixture.deliver("earlier", None).await;
    fixture.drain().await;

    let (_, webhook) = with_cost(&fixture, fixture.deliver("lone", Some("s"))).await;
    let (mut items, claim) = with_cost(&fixture, fixture.claim(1)).await;
    let mut run = Resident::of(&fixture, items.remove(0)).await;
    let finish = run.suspension(&fixture, &[], 1);
    let (_, first_step) = with_cost(&fixture, run.commit(&fixture, finish)).await;
    let finish = run.suspension(&fixture, &[0], 1);
    let (_, next_step) = with_cost(&fixture, run.commit(&fixture, finish)).await;
    let finish = run.completion(&fixture, &[1]);
    let (_, end) = with_cost(&fixture, run.commit(&fixture, finish)).await;
    assert_eq!([webhook, claim, first_step, next_step, end], [(15, 1), (10, 1), (10, 1), (10, 1), (13, 1)]);
}

#[apply(all_engines)]
#[tokio::test]
async fn direct_attempts_are_pending_for_their_destination() {
    let fixture = Fixture::new().await;
    Resident::waiting(&fixture, 2).await;
    for (name, expected) in [(request().destination.unwrap(), 2), ("other".parse().unwrap(), 0)] {
        assert_eq!(fixture.store.destinations().count_pending(&name).await.unwrap().messages, expected);
    }
}

/// No timer, one whose wake-up can stay from one step to the next, and one whose wake-up moves at each.
const TIMERS: [Option<Duration>; 4] = [None, Some(LEASE), Some(LEASE), Some(Duration::from_secs(1))];

#[apply(all_engines)]
#[tokio::test]
async fn timer_that_does_not_fire_adds_no_statement() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 1).await;
    let mut counts = Vec::new();
    for (number, timer) in (0..).zip(TIMERS) {
        run.timer = timer;
        let finish = run.suspension(&fixture, &[number], 1);
        counts.push(commit_group(&fixture, vec![finish], Vec::new()).await.len());
        run.cursor.confirm(&run.update);
        assert_eq!(fixture.store.journals().wake_runs(START).await.unwrap(), timer);
    }
    assert_eq!(counts, [counts[0]; TIMERS.len()]);
}

#[tokio::test]
async fn sequential_step_writes_three_rows() {
    /// The tenant's usage and the store's witness are written once for a whole group of commits.
    const ROWS_PER_TRANSACTION: u64 = 2;
    let fixture = Fixture::new().await;
    let rows_written = async || {
        let read = fixture.store.write("count", |tx| {
            Box::pin(async { tx.connection.query_one::<u64, _>(query!("SELECT total_changes()")).await })
        });
        read.await.unwrap()
    };
    let mut run = Resident::waiting(&fixture, 1).await;
    for (number, timer) in (0..).zip(TIMERS) {
        run.timer = timer;
        let before = rows_written().await;
        let finish = run.suspension(&fixture, &[number], 1);
        run.commit(&fixture, finish).await;
        assert_eq!(rows_written().await - before, 3 + ROWS_PER_TRANSACTION, "the outcome, the next step and the run");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn step_that_cannot_be_admitted_is_queued() {
    let fixture = start().await;
    let mut run = Resident::claim(&fixture).await;
    let mut finish = run.suspension(&fixture, &[], 6);
    finish.admissions[1].1.epoch += 1;
    finish.admissions[2].1 = acquire(&fixture, 1 - run.lease.shard.0).await;
    messages(&mut finish)[3].due_after = Some(LEASE);
    messages(&mut finish)[4].expire_at = Some(START);
    finish.admissions.pop();
    assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::Admitted(vec![run.steps[0]]));
    assert_eq!(
        run.feed(&fixture).await,
        Vec::from_iter(run.steps[1..].iter().map(|id| (*id, MessageState::Scheduled)))
    );

    // An expired lease still records outcomes. It admits only if no other host can take over.
    fixture.advance(2 * LEASE);
    let finish = run.suspension(&fixture, &[0], 1);
    let admitted = if fixture.store.is_shared() { Vec::new() } else { vec![run.steps[6]] };
    assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::Admitted(admitted));
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn continuation_applies_only_with_all_of_its_outcomes() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let mut run = Resident::waiting(&fixture, 2).await;
    let finish = run.suspension(&fixture, &[1, 0], 1);
    let (_, other) = fixture.deliver("other", None).await;
    type Fault<'a> = &'a dyn Fn(&mut Finish, &mut Continuation);
    let faults: [Fault<'_>; 6] = [
        &|_, continuation| continuation.outcomes.clear(),
        &|_, continuation| continuation.outcomes[1].lease.epoch += 1,
        &|_, continuation| continuation.outcomes[1].direct.as_mut().unwrap().id = MessageId::from_bytes([0; 16]),
        &|_, continuation| continuation.outcomes[1].record.after = AfterAttempt::RetryAt(START),
        &|_, continuation| continuation.outcomes[1].record.step_outcome = None,
        &|finish, _| finish.work_item_id = other,
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        let mut finish = finish.clone();
        let mut continuation = continuation_of(&mut finish).clone();
        fault(&mut finish, &mut continuation);
        finish.authority = FinishAuthority::Continuation(continuation);
        assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::NotRecorded, "fault {index}");
        assert_eq!(errors(&fixture, run.item.id).await, []);
    }
    let admitted = FinishOutcome::Admitted(vec![run.steps[2]]);
    let twice = fixture.try_finish_group(vec![finish.clone(), finish.clone()]).await;
    assert_eq!(twice, [admitted.clone(), FinishOutcome::NotRecorded]);
    assert_eq!(run.commit(&fixture, finish.clone()).await, admitted);
    assert_eq!(fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::NotRecorded);
    assert_eq!(run.positions(&fixture).await, [Some(1), Some(0), None]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn overtaken_continuation_changes_nothing() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 7).await;
    let (id, store) = (run.item.id, &fixture.store);
    let mut next = 0;
    let mut assert_overtaken = async |run: &mut Resident, expected: WorkState| {
        let finish = run.suspension(&fixture, &[next], 1);
        assert_eq!(store.leases().finish(finish).await.unwrap(), FinishOutcome::NotRecorded, "step {next}");
        assert!(run.in_flight(&fixture).await.contains(&next));
        run.respond(&fixture, next).await;
        next += 1;
        assert_eq!((fixture.state(id).await, errors(&fixture, id).await.len()), (expected, next as usize));
        assert_eq!(run.positions(&fixture).await, [None; 7]);
        fixture.assert_counters_match().await;
    };

    let (tenants, quota) = (TenantDirectory::new([]), StorageQuota::default());
    tenants.set(&tenant(), Some(Tenant { id: 1, state: TenantState::Disabled, weight: 1, packs: None, quota }));
    store.tenants().set_directory(tenants);
    assert_overtaken(&mut run, WorkState::Ready).await;
    store.tenants().set_directory(TenantDirectory::default());

    let claimed = fixture.claim(1).await.remove(0);
    assert_overtaken(&mut run, WorkState::Processing).await;
    let idle = || wait(None, JournalUpdate::default(), Vec::new());
    fixture.finish(&claimed, idle()).await;
    let claimed = fixture.finish_next(idle()).await;
    assert_eq!((claimed.attempt, fixture.state(id).await), (1, WorkState::Waiting));
    assert_overtaken(&mut run, WorkState::Ready).await;

    run.item = fixture.finish_next(idle()).await;
    let second = fixture.install(2).await.number;
    store.work().drain_generation(&pack(), GENERATION, DrainTarget::Generation(second), START).await.unwrap();
    assert_overtaken(&mut run, WorkState::Ready).await;
    store.work().drain_generation(&pack(), second, DrainTarget::Generation(GENERATION), START).await.unwrap();

    let retry = Disposition::Retry { failure: failure(), run_after: START + LEASE, leaves_lane: false, changes: None };
    run.item = fixture.finish_next(retry).await;
    assert_overtaken(&mut run, WorkState::Delayed).await;
    store.work().drain_generation(&pack(), GENERATION, DrainTarget::DeadLetter, START).await.unwrap();
    assert_overtaken(&mut run, WorkState::Dead).await;
    assert_eq!(run.in_flight(&fixture).await, [6]);
}

#[apply(all_engines)]
#[tokio::test]
async fn outcome_that_a_run_has_not_seen_keeps_it_ready() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 3).await;
    run.respond(&fixture, 0).await;
    let finish = run.suspension(&fixture, &[2], 1);
    assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::Admitted(vec![run.steps[3]]));
    assert_eq!(run.positions(&fixture).await, [None, None, Some(0), None]);

    run.item = fixture.claim(1).await.remove(0);
    let (numbers, start) = run.cursor.unsettled();
    let (entries, page) = fixture.store.journals().entries(run.item.id, &numbers, start).await.unwrap();
    assert!(run.cursor.refresh(entries, page));
    assert!(matches!(run.cursor.next(&LIMITS, None, START), Next::Completion(completion) if completion.number == 0));
    run.respond(&fixture, 1).await;
    let finish = run.suspension(&fixture, &[], 1);
    run.commit(&fixture, finish).await;
    assert_eq!(run.positions(&fixture).await, [Some(1), None, Some(0), None, None]);
    assert_eq!((run.item.attempt, fixture.claim(1).await[0].attempt), (1, 1));
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn position_is_never_stored_without_its_outcome() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 2).await;
    let mut finish = run.suspension(&fixture, &[0, 1], 1);
    continuation_of(&mut finish).outcomes.remove(0);
    assert!(fixture.store.leases().finish(finish).await.is_err());
    assert_eq!(run.positions(&fixture).await, [None, None]);
}

/// There is no second delivery path: the step's own row records its first attempt, and the step becomes a message on
/// the timeline if it has to wait or is retried.
#[apply(all_engines)]
#[tokio::test]
async fn step_becomes_a_message_unless_its_attempt_completes_it() {
    let fixture = start().await;
    let run = Resident::waiting(&fixture, 5).await;
    let ([retried, uncertain, expired, cancelled, orphan], store) = (run.steps[..].try_into().unwrap(), &fixture.store);
    let retry = AfterAttempt::RetryAt(START);
    for (number, after) in (0..).zip([retry, AfterAttempt::Uncertain, AfterAttempt::Expired, retry]) {
        run.record(&fixture, number, Some(outcome(run.steps[number as usize], 1, 1, after))).await;
    }
    let queued = [
        (retried, MessageState::RetryWait),
        (uncertain, MessageState::Uncertain),
        (expired, MessageState::Expired),
        (cancelled, MessageState::RetryWait),
    ];
    assert_eq!(run.feed(&fixture).await, queued);
    assert_eq!(admit(&fixture, run.lease, retried, 1).await, Admission::Admitted { attempt: 2 });
    run.record(&fixture, 0, Some(outcome(retried, 1, 2, AfterAttempt::Dead))).await;
    assert_eq!(fixture.message_state(retried).await, MessageState::Publishing, "the attempt is no longer direct");
    assert!(record(&fixture, run.lease, retried, 2, retry).await);
    assert_eq!(run.feed(&fixture).await, queued, "a later attempt keeps its place");
    assert_eq!(store.messages().cancel(cancelled, START).await.unwrap(), CancelOutcome::Cancelled);
    assert_eq!(store.messages().resolve(uncertain, Resolution::Dead, START).await.unwrap(), ResolveOutcome::Resolved);
    let expected = [StepErrorKind::Failed, StepErrorKind::Expired, StepErrorKind::Cancelled];
    assert_eq!(errors(&fixture, run.item.id).await, expected.map(Some));

    fixture.advance(2 * LEASE);
    let next_lease = acquire(&fixture, run.lease.shard.0).await;
    run.record(&fixture, 4, None).await;
    assert_eq!(run.in_flight(&fixture).await, [4], "only the owner takes over an attempt");
    for (lease, admitted) in [(run.lease, vec![orphan]), (next_lease, vec![])] {
        let attempts = vec![(run.attempt(0), lease), (run.attempt(4), lease)];
        assert_eq!(store.journals().admitted_attempts(attempts).await.unwrap(), admitted);
    }
    store.messages().record_direct_outcomes(next_lease, vec![(run.attempt(4), None)], START).await.unwrap();
    assert_eq!(run.in_flight(&fixture).await, [0; 0]);
    assert_eq!(run.feed(&fixture).await.last(), Some(&(orphan, MessageState::Publishing)));
    assert!(record(&fixture, run.lease, orphan, 1, retry).await);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn retry_sends_what_the_direct_attempt_has_sent() {
    let fixture = start().await;
    let mut run = Resident::claim(&fixture).await;
    let mut finish = run.suspension(&fixture, &[], 1);
    let message = &mut messages(&mut finish)[0];
    message.trace = TraceContext::parse("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
    message.step.as_mut().unwrap().options.timeout = Some(LEASE);
    let (sent, expire_at) = (Payload::of_new(&tenant(), run.item.id, &run.item.accounts, message), message.expire_at);
    assert!(sent.trace.is_some());
    run.commit(&fixture, finish).await;
    run.record(&fixture, 0, None).await;
    assert_eq!(fixture.store.messages().payloads(&run.steps).await.unwrap(), [sent]);
    assert_eq!(fixture.store.messages().entries(&run.steps).await.unwrap()[0].expire_at, expire_at);
}

/// One transaction records a step's outcome, adds the response (status, headers and bounded body) to the journal and
/// either makes the WorkItem ready or continues it.
#[apply(all_engines)]
#[tokio::test]
async fn continuation_records_the_responses_to_direct_and_queued_steps() {
    let fixture = start().await;
    let mut run = Resident::claim(&fixture).await;
    let mut finish = run.suspension(&fixture, &[], 2);
    finish.admissions.pop();
    run.commit(&fixture, finish).await;
    admit(&fixture, run.lease, run.steps[1], 1).await;
    let mut finish = run.completion(&fixture, &[1, 0]);
    assert_eq!(fixture.store.leases().finish(finish.clone()).await.unwrap(), FinishOutcome::NotRecorded);
    continuation_of(&mut finish).outcomes[0].direct = None;
    assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::Applied);
    assert_eq!(run.feed(&fixture).await, [(run.steps[1], MessageState::Published)]);
    assert_eq!(run.positions(&fixture).await, [Some(1), Some(0)]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn direct_attempt_counts_as_sent_only_after_the_wait_for_its_lane() {
    let fixture = start().await;
    let mut run = Resident::claim(&fixture).await;
    let finish = run.suspension(&fixture, &[], 1);
    fixture.advance(Duration::from_secs(1));
    let outcome = run.commit(&fixture, Finish { now: fixture.now(), ..finish }).await;
    assert_eq!(outcome, FinishOutcome::Admitted(run.steps.clone()));
    assert_eq!(fixture.store.journals().sent_at(run.item.id, &[0]).await.unwrap(), fixture.now());
}

#[apply(all_engines)]
#[tokio::test]
async fn aborted_direct_attempt_ends_with_its_outcome() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 5).await;
    assert_eq!(fixture.store.journals().sent_at(run.item.id, &[0, 4]).await.unwrap(), START);
    assert!((0..4).all(|number| run.cursor.withdraw(number)));
    let finish = run.suspension(&fixture, &[4], 0);
    assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::Applied);
    wind_down_later(&fixture).await;
    let aborted = fixture.store.runs().aborted_requests().await.unwrap();
    assert_eq!(BTreeSet::from_iter(&aborted), BTreeSet::from_iter(&run.steps[..4]));
    assert_eq!((fixture.state(run.item.id).await, run.in_flight(&fixture).await.len()), (WorkState::Waiting, 4));

    let retry = AfterAttempt::RetryAt(START);
    for (number, after) in (0..).zip([AfterAttempt::Dead, retry, retry]) {
        run.record(&fixture, number, Some(outcome(run.steps[number as usize], 1, 1, after))).await;
    }
    run.respond(&fixture, 3).await;
    assert_eq!(admit(&fixture, run.lease, run.steps[1], 1).await, Admission::Stale);
    wind_down_later(&fixture).await;
    let withdrawn = Some(StepErrorKind::Withdrawn);
    assert_eq!(errors(&fixture, run.item.id).await, [withdrawn, withdrawn, withdrawn, None, None]);
    assert_eq!(fixture.state(run.item.id).await, WorkState::Ready);
    wind_down_later(&fixture).await;
    assert_settled(&fixture).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn attempt_outlasts_a_run_that_is_cancelled_by_force() {
    let fixture = start().await;
    let mut run = Resident::waiting(&fixture, 1).await;
    let finish = run.suspension(&fixture, &[0], 1);
    run.commit(&fixture, finish).await;
    cancel(&fixture, run.item.id, CancelMode::Force).await;
    fixture.drain().await;
    purge_everything(&fixture).await;
    run.respond(&fixture, 1).await;
    assert_eq!(
        (fixture.state(run.item.id).await, run.positions(&fixture).await),
        (WorkState::Done, vec![Some(0), None])
    );
    fixture.assert_counters_match().await;
    purge_everything(&fixture).await;
    assert_eq!(run.positions(&fixture).await, []);
}

#[apply(all_engines)]
#[tokio::test]
async fn erasure_ends_a_resident_run() {
    let fixture = start().await;
    fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
    let mut run = Resident::waiting(&fixture, 70).await;
    fixture.change_tenant(ResourceOp::Remove).await;
    assert_eq!(fixture.store.retention().erase(&[tenant()], &fixture.env).await.unwrap(), [tenant()]);
    let finish = run.suspension(&fixture, &[0], 1);
    assert_eq!(run.commit(&fixture, finish).await, FinishOutcome::NotRecorded);
    run.record(&fixture, 1, None).await;
    let mut raw = RawConnection::open(&fixture).await;
    for table in ["step", "deleted_journal", "message"] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {table}")).await, 0, "{table}");
    }
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn former_owner_records_its_responses_even_if_a_recovery_has_held_them() {
    let fixture = start().await;
    let run = Resident::waiting(&fixture, 3).await;
    fixture.store.shards().release(run.lease).await.unwrap();
    let next = acquire(&fixture, run.lease.shard.0).await;
    let inherited = vec![(run.attempt(1), None), (run.attempt(2), None)];
    fixture.store.messages().record_direct_outcomes(next, inherited, START).await.unwrap();
    assert!(record(&fixture, run.lease, run.steps[2], 1, AfterAttempt::Uncertain).await);
    for number in 0..3 {
        run.respond(&fixture, number).await;
    }
    assert_eq!(errors(&fixture, run.item.id).await, [None, None, None]);
    let entries = fixture.store.messages().entries(&run.steps[1..]).await.unwrap();
    assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.state)), [MessageState::Published; 2]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn unconfirmed_admission_is_found_after_the_next_owner_has_inherited_it() {
    let fixture = start().await;
    let run = Resident::waiting(&fixture, 2).await;
    fixture.store.shards().release(run.lease).await.unwrap();
    let next = acquire(&fixture, run.lease.shard.0).await;
    let inherited = vec![(run.attempt(0), None), (run.attempt(1), None)];
    fixture.store.messages().record_direct_outcomes(next, inherited, START).await.unwrap();
    assert!(record(&fixture, run.lease, run.steps[1], 1, AfterAttempt::RetryAt(START)).await);
    admit(&fixture, next, run.steps[1], 1).await;
    for (lease, admitted) in [(run.lease, vec![run.steps[0]]), (next, vec![])] {
        let attempts = vec![(run.attempt(0), lease), (run.attempt(1), lease)];
        assert_eq!(fixture.store.journals().admitted_attempts(attempts).await.unwrap(), admitted);
    }
}
