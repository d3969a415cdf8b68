//! Drives runs through their journals in place of a guest.

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::journal::{Completion, Cursor, Next, Origin, Step, StepContext, StepOutcome};
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::run_log::RunLog;
use forebay_core::model::signal::SignalAddress;
use forebay_core::model::step::{ChildRun, Operation, Relation};
use forebay_core::model::time::Due;

use super::flows::{self, LIMITS, context, done_with, input};
use super::publishing::{acquire, admit, record};
use super::*;
use crate::commit::writer::requests::{Group, Reply, Request, RetryMode};
use crate::queue::contention::Attempt;
use crate::queue::enqueue::EncodedWebhook;

/// Stands for the outcome of a step that has none.
pub(super) const OPEN: &str = "outstanding";
/// Tests fire timers by themselves, so this never ends on its own.
pub(super) const SLEEP: Operation = Operation::Sleep(Due::Now);

/// A claimed run.
pub(super) struct Execution<'f> {
    fixture: &'f Fixture,
    pub(super) item: ClaimedWorkItem,
    pub(super) cursor: Cursor,
    pub(super) limits: GuestLimits,
    has_input: bool,
    began_at: Timestamp,
}

impl<'f> Execution<'f> {
    /// Claims the run of a new Event.
    pub(super) async fn begin(fixture: &'f Fixture, source: Option<&str>) -> Self {
        Self::claim(fixture, fixture.deliver(&format!("{:?}", fixture.entropy()), source).await.1).await
    }

    /// Claims a run, whose guest is then at its beginning.
    pub(super) async fn claim(fixture: &'f Fixture, id: WorkItemId) -> Self {
        Self::try_claim(fixture, id, fixture.now()).await.expect("the run should be ready")
    }

    pub(super) async fn try_claim(fixture: &'f Fixture, id: WorkItemId, now: Timestamp) -> Option<Self> {
        let request = ClaimRequest { only: Some(id), now, ..fixture.claim_request(1) };
        let item = fixture.store.leases().claim(request).await.unwrap().pop()?;
        Some(Self::load(fixture, item).await)
    }

    /// Loads the journal of a run that has been claimed.
    pub(super) async fn load(fixture: &'f Fixture, item: ClaimedWorkItem) -> Self {
        let head = fixture.store.journals().head(item.id).await.unwrap();
        let origin = if head.input.is_some() || head.steps.is_empty() {
            Origin::Own
        } else {
            Origin::Inherited { handled: head.handled, last_write: head.last_write, bytes: item.journal_bytes }
        };
        let began_at = head.began_at.unwrap_or(fixture.now());
        let cursor = Cursor::new(origin, head.steps, began_at).with_cancellation(item.cancellation);
        Self { fixture, item, cursor, limits: LIMITS, has_input: head.input.is_some(), began_at }
    }

    /// Claims a run, and starts the steps that it has stored. They must all have preceded its first completion.
    pub(super) async fn resume(fixture: &'f Fixture, id: WorkItemId) -> Self {
        Self::claim(fixture, id).await.start(steps(fixture, id).await.into_iter().map(|step| step.operation))
    }

    pub(super) fn start(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        operations.into_iter().for_each(|operation| self.cursor.start(&operation, &self.limits).unwrap());
        self
    }

    /// Starts steps that are carried out even if the run is cancelled.
    pub(super) fn start_shielded(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.cursor.shield(true);
        self = self.start(operations);
        self.cursor.shield(false);
        self
    }

    /// Waits with a timer. Returns the next completion, or `None` if the run must suspend.
    pub(super) async fn receive_within(&mut self, delay: Duration) -> Option<Completion> {
        loop {
            match self.cursor.next(&self.limits, Some(delay), self.fixture.now()) {
                Next::CheckAttempts(numbers) => {
                    self.cursor
                        .set_sent_at(self.fixture.store.journals().sent_at(self.item.id, &numbers).await.unwrap());
                }
                Next::Completion(completion) => return Some(completion),
                Next::Suspend => return None,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns the next completion, or `None` if the run must suspend.
    pub(super) fn receive(&mut self) -> Option<(u32, String)> {
        match self.cursor.next(&self.limits, None, self.fixture.now()) {
            Next::Completion(completion) => Some((completion.number, describe(completion.outcome.unwrap()))),
            Next::Suspend => None,
            other => panic!("{other:?}"),
        }
    }

    fn context(&self) -> StepContext<'_> {
        StepContext { limits: &self.limits, ..context(self.fixture, self.item.id) }
    }

    fn finish(&self, mut disposition: Disposition) -> Finish {
        disposition.set_diagnostics(Some(self.began_at), RunLog::default(), Default::default(), None);
        self.fixture.finish_request(&self.item, disposition)
    }

    pub(super) fn suspension(&self) -> Finish {
        let (update, messages) = self.cursor.suspension(self.context());
        self.finish(flows::wait((!self.has_input).then(input), update, messages))
    }

    pub(super) fn completion(&self, result: &str) -> Finish {
        let (update, messages) = self.cursor.completion(self.context()).unwrap();
        let cancellation = self.cursor.knows_cancellation().then_some(Cancellation::Completed);
        let result = Some(result.to_owned().into());
        let changes = FlowChanges { journal: Some(update), result, cancellation, ..FlowChanges::default() };
        self.finish(done_with(messages, changes))
    }

    pub(super) async fn suspend(self) -> WorkItemId {
        self.commit(self.suspension()).await
    }

    pub(super) async fn complete(self, result: &str) -> WorkItemId {
        self.commit(self.completion(result)).await
    }

    pub(super) async fn fail(self) -> WorkItemId {
        let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
        self.commit(self.finish(dead)).await
    }

    async fn commit(&self, finish: Finish) -> WorkItemId {
        assert_eq!(self.fixture.store.leases().finish(finish).await.unwrap(), FinishOutcome::Applied);
        self.item.id
    }
}

/// Creates a fixture, and acquires its only shard.
pub(super) async fn start_with_shard() -> (Fixture, ShardLease) {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let lease = acquire(&fixture, 0).await;
    (fixture, lease)
}

/// Stores a new run that has started `operations`.
pub(super) async fn run_with(fixture: &Fixture, operations: impl IntoIterator<Item = Operation>) -> WorkItemId {
    Execution::begin(fixture, None).await.start(operations).suspend().await
}

pub(super) fn address(key: &str) -> SignalAddress {
    SignalAddress { name: "decision".parse().unwrap(), key: key.to_owned() }
}

pub(super) fn wait_for(key: &str) -> Operation {
    Operation::Wait { address: address(key), timeout: Some(Due::After(LEASE)) }
}

fn child_run(source_key: Option<&str>, relation: Relation) -> Operation {
    let (flow, source_key) = ("job".parse().unwrap(), source_key.map(str::to_owned));
    Operation::Child(ChildRun {
        flow,
        input: "[1]".into(),
        source_key,
        connection: None,
        relation,
        rules: Default::default(),
    })
}

pub(super) fn call(source_key: Option<&str>) -> Operation {
    child_run(source_key, Relation::Awaited)
}

pub(super) fn spawn(source_key: Option<&str>) -> Operation {
    child_run(source_key, Relation::Detached)
}

pub(super) fn successor(source_key: Option<&str>) -> Operation {
    child_run(source_key, Relation::Successor)
}

/// Builds a signal for [`wait_for`].
pub(super) fn signal(fixture: &Fixture, key: &str, body: &str) -> Webhook {
    let event = fixture.event(&format!("{:?}", fixture.entropy()), Some(key), body);
    Webhook { kind: WebhookKind::Signal(address(key).name, None), ..fixture.webhook(vec![event]) }
}

pub(super) async fn send_signal(fixture: &Fixture, key: &str, body: &str) {
    let outcome = fixture.store.work().enqueue(signal(fixture, key, body)).await.unwrap();
    assert!(matches!(outcome, EnqueueOutcome::Stored { .. }), "{outcome:?}");
}

pub(super) async fn steps(fixture: &Fixture, id: WorkItemId) -> Vec<Step> {
    fixture.store.journals().steps(id, 0..u32::MAX).await.unwrap()
}

pub(super) async fn error_message(fixture: &Fixture, id: WorkItemId, number: usize) -> String {
    steps(fixture, id).await.remove(number).finished.unwrap().0.unwrap_err().message
}

pub(super) async fn children(fixture: &Fixture, id: WorkItemId) -> Vec<WorkItemId> {
    steps(fixture, id).await.iter().filter_map(Step::child).collect()
}

/// Returns the body or the kind of error of each step, or [`OPEN`].
pub(super) async fn outcomes(fixture: &Fixture, id: WorkItemId) -> Vec<String> {
    let describe = |step: Step| step.finished.map_or(OPEN.to_owned(), |(outcome, _)| describe(outcome));
    steps(fixture, id).await.into_iter().map(describe).collect()
}

fn describe(outcome: StepOutcome) -> String {
    match outcome {
        Ok(response) => String::from_utf8_lossy(&response.body).into_owned(),
        Err(error) => error.kind.as_str().to_owned(),
    }
}

/// Fires the timer of a step as the timeline would, if it has one that is pending.
pub(super) async fn fire(fixture: &Fixture, lease: ShardLease, id: WorkItemId, number: u32) {
    if let Some(step) = fixture.store.journals().steps(id, number..number + 1).await.unwrap().pop()
        && let Admission::Admitted { attempt: 1 } | Admission::Sleep { attempt: 1, .. } =
            admit(fixture, lease, step.message, 1).await
    {
        assert!(record(fixture, lease, step.message, 1, AfterAttempt::HandedOff).await);
    }
}

pub(super) async fn cancel(fixture: &Fixture, id: WorkItemId, mode: CancelMode) -> CancelRunOutcome {
    fixture.store.runs().cancel(vec![id], mode, fixture.now()).await.unwrap()[0]
}

/// Continues the wind-downs until none is due. Returns the number of pages.
pub(super) async fn wind_down(fixture: &Fixture) -> usize {
    let mut pages = 0;
    while fixture.store.runs().wind_down(fixture.now()).await.unwrap() {
        pages += 1;
    }
    pages
}

/// Like [`wind_down`], but includes the steps that had to be left for later.
pub(super) async fn wind_down_later(fixture: &Fixture) {
    fixture.advance(Duration::from_millis(250));
    wind_down(fixture).await;
}

/// Asserts that nothing waits any more, and that the counters are exact.
pub(super) async fn assert_settled(fixture: &Fixture) {
    let mut raw = RawConnection::open(fixture).await;
    for rows in ["signal_wait", "wind_down", "message WHERE state < {message_published}"] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {rows}")).await, 0, "{rows}");
    }
    fixture.assert_counters_match().await;
}

/// Commits requests as one group, and returns its statements.
pub(super) async fn commit_group(fixture: &Fixture, finishes: Vec<Finish>, webhooks: Vec<Webhook>) -> Vec<String> {
    let statements = fixture.store.write("group", move |tx| {
        Box::pin(async move {
            let mut batches = Group::default();
            tx.connection.sent = Some(Vec::new());
            for finish in finishes {
                batches.push(Request::Finish(Attempt::last(finish), Reply::channel(None).0));
            }
            for webhook in webhooks {
                batches.push(Request::Enqueue(Attempt::last(EncodedWebhook::new(webhook)), Reply::channel(None).0));
            }
            batches.apply(tx, RetryMode::Once).await?;
            tx.connection.flush().await?;
            Ok(tx.connection.sent.take().unwrap())
        })
    });
    statements.await.unwrap()
}
