//! Tests that a session is woken directly.
//!
//! Services also poll in case a wakeup is lost (A11 in `ARCHITECTURE.md`), so these tests use no timer or poll that
//! could hide the loss.

use std::sync::Arc;

use forebay_core::lanes::{AttemptHealth, Load, StreamSpec};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::{Destination, Destinations};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::{AfterAttempt, MessageState};
use forebay_core::model::names::DestinationName;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::step::StepTag;
use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_publisher::{ClaimKind, ClaimResult, ClaimedMessage, ClaimedSteps, NewStep, PermitRequest, SendDeadline};
use forebay_store::ShardId;
use forebay_store::testing::{START, tenant};
use futures_util::FutureExt;
use tokio::sync::{mpsc, oneshot, watch};

use super::*;
use crate::feed::Page;
use crate::index::Owner;
use crate::renewals::{HeldLease, LeaseState};
use crate::shard::Shard;
use crate::tests::idle_shard::IdleShard;

const SECOND: Duration = Duration::from_secs(1);
const TICKS_MAX: usize = 100;
/// A number of lanes or messages that takes two turns to discover, to visit or to expire.
const TWO_TURNS: u64 = 300;
const DIRECT: ClaimKind = ClaimKind::Direct { run: WorkItemId::from_bytes([1; 16]), number: 0 };

/// The senders of a session's own channels.
struct Inputs {
    lease: watch::Sender<LeaseState>,
    pages: mpsc::Sender<Page>,
    requests: mpsc::Sender<ShardRequest>,
}

impl Inputs {
    fn send_page(&self, rows: Vec<MessageEntry>, through: u64) {
        self.pages.try_send(Page { rows, through, lag: 0, unsequenced: 0, has_gap: false }).unwrap();
    }
}

fn untrusted_clock(ctx: &ShardContext) -> TrustedClock {
    TrustedClock::new(ctx.env.clone(), ctx.time.clone(), ctx.options.clock_uncertainty_max)
}

/// Creates a session whose clock is trusted and whose inbox has the whole feed. Pauses Tokio's clock.
async fn start(host: &IdleShard) -> (Session<'_>, Inputs) {
    let Shard { id, path, ctx, subscriptions, status, metrics, resources, .. } = &host.shard;
    let lease = host.acquire().await;
    let (lease_tx, lease_rx) = watch::channel(LeaseState::Held(HeldLease { lease, deadline: Duration::MAX }));
    let index = Index::create(path, &ctx.memory, Owner { shard: *id, epoch: lease.epoch }).unwrap();
    let staging = path.with_extension("staging");
    let (inbox, pages, requests) = Inbox::new(ctx.options.claimed_max);
    let session = Session::new(
        SessionDeps { ctx, status, metrics },
        SessionLease::new(lease, lease_rx, SendDeadline::new(|| Duration::MAX, Arc::clone(&ctx.env.clock))),
        untrusted_clock(ctx),
        LiveConfig::new(subscriptions.clone()),
        RestoredIndex { index, source: RestoredFrom::Store },
        Checkpointer::new(Arc::clone(&ctx.checkpoints), staging, None, Duration::ZERO, resources.tasks.clone()),
        inbox,
    );
    // The session has taken its first sample, and the clock now stabilizes.
    host.fixture.advance(SECOND);
    let inputs = Inputs { lease: lease_tx, pages, requests };
    let feed = ctx.store.messages().feed(*id, 0, false, 8).await.unwrap();
    inputs.send_page(feed.entries, feed.end);
    tokio::time::pause();
    (session.unwrap(), inputs)
}

/// Ticks until the session has nothing to do, and returns for how long it would then sleep.
async fn run_until_idle(session: &mut Session<'_>) -> Duration {
    for _ in 0..TICKS_MAX {
        if let NextAction::Wait(delay) = without_timers(session.tick()).await.unwrap() {
            assert!(!will_claim(session), "the session is blocked: {:?}", session.blocked);
            return delay;
        }
    }
    panic!("the session stays busy");
}

fn will_claim(session: &Session<'_>) -> bool {
    session.claimer.timer.is_ready(session.clock.monotonic())
}

/// Runs one turn. Unlike a tick, this does not fire the timers that are due.
async fn run_one(session: &mut Session<'_>, class: WorkClass) {
    let lease = session.lease.lease();
    let now = session.clock.read().ok();
    without_timers(session.run_turn(class, lease, now)).await.unwrap();
}

/// Returns the row of a message that the store does not have.
fn row(host: &IdleShard, seq: u64, due_at: Timestamp) -> MessageEntry {
    let message = host.fixture.message("sink", due_at);
    MessageEntry {
        id: message.id,
        seq,
        event_id: None,
        work_item_id: None,
        tenant: tenant(),
        destination: message.destination,
        connection: ConnectionNumber::FIRST,
        ordering_key: None,
        position: seq,
        state: MessageState::Scheduled,
        generation: 1,
        attempt: 0,
        admitted_epoch: 0,
        due_at,
        eligible_at: due_at,
        expire_at: None,
        bytes: 2,
        is_read: false,
        step: None,
        queue_class: QueueClass::Default,
        head_start: Duration::ZERO,
    }
}

/// Asks for a direct claim of `step`, which lasts for as long as the result.
fn request_step(session: &Session<'_>, step: &MessageEntry) -> oneshot::Receiver<ClaimedSteps> {
    let message = ClaimedMessage {
        id: step.id,
        kind: DIRECT,
        tenant: step.tenant.clone(),
        destination: step.destination.clone(),
        connection: ConnectionNumber::FIRST,
        bytes: step.bytes,
        expire_at: None,
        lateness: Duration::ZERO,
        service_gap: forebay_publisher::ServiceGap::default(),
    };
    let steps = vec![NewStep { message, head_start: Duration::ZERO, is_read: false }];
    let (reply, claimed) = oneshot::channel();
    let request = PermitRequest { class: step.queue_class, steps, reusable: Vec::new(), reply };
    session.inbox.step_tx.try_send(request).unwrap();
    claimed
}

#[tokio::test]
async fn each_input_wakes_an_idle_session() {
    let host = IdleShard::new().await;
    let (mut session, inputs) = start(&host).await;
    let stop = CancellationToken::new();
    for input in ["lease", "inbox", "config", "stop"] {
        let delay = run_until_idle(&mut session).await;
        let wait = Sleeper::new(session.wait(NextAction::Wait(delay), &stop));
        match input {
            "lease" => inputs.lease.send_modify(|_| {}),
            "inbox" => inputs.send_page(Vec::new(), 0),
            "config" => host.gates.send_modify(|_| {}),
            _ => stop.cancel(),
        }
        assert!(wait.is_woken(), "{input}");
        wait.finish();
        assert!(will_claim(&session), "{input}");
    }
}

// A busy session takes its inputs without going through `wait`.
#[tokio::test]
async fn each_input_wakes_the_claimer_of_a_busy_session() {
    let host = IdleShard::new().await;
    let (mut session, inputs) = start(&host).await;
    for input in ["lease", "page", "config", "credential", "settlement"] {
        run_until_idle(&mut session).await;
        let message = host.fixture.message("sink", START);
        match input {
            "lease" => inputs.lease.send_modify(|_| {}),
            "page" => inputs.send_page(Vec::new(), 0),
            "config" => host.gates.send_modify(|_| {}),
            "credential" => inputs
                .requests
                .try_send(ShardRequest::CloseCircuit(EndpointName::first(tenant(), message.destination)))
                .unwrap(),
            _ => {
                let kind = ClaimKind::Queued { generation: 1, seq: 1 };
                let settlement =
                    Settlement { id: message.id, kind, result: ClaimResult::Recalled, error: None, permit: None };
                session.inbox.settlement_tx.try_send(settlement).unwrap();
            }
        }
        without_timers(session.tick()).await.unwrap();
        assert!(will_claim(&session), "{input}");
    }
}

#[tokio::test]
async fn permit_of_another_shard_wakes_the_session() {
    let host = IdleShard::new().await;
    let ctx = &host.shard.ctx;
    let other = ctx.publisher.shard_permits(ShardId(1), 1);
    let spec =
        StreamSpec { tenant: tenant(), tenant_weight: 1, destination: "sink".parse().unwrap(), destination_weight: 1 };
    let permit = other.try_acquire(other.register(&spec), 1, 1).unwrap();
    host.fixture.emit(vec![host.fixture.message("sink", START)]).await;
    let (mut session, _inputs) = start(&host).await;
    let delay = run_until_idle(&mut session).await;
    assert_eq!(session.claimed, 0);

    _ = session.claimer.permits.notified().now_or_never();
    let wait = Sleeper::new(session.wait(NextAction::Wait(delay), &ctx.stop));
    drop(permit);
    wait.finish();
    run_until_idle(&mut session).await;
    assert_eq!(session.claimed, 1);
}

#[tokio::test]
async fn end_of_an_inherited_attempt_wakes_its_lane() {
    let host = IdleShard::new().await;
    let ctx = &host.shard.ctx;
    let message = || host.fixture.message("sink", START);
    let ids = host.fixture.emit(vec![message(), message()]).await;
    let former = host.acquire().await;
    let _sender = ctx.epochs.begin(former.shard_epoch(), Arc::clone(&ctx.env.clock));
    host.admit(former, ids[0]).await;
    let (mut session, _inputs) = start(&host).await;
    let delay = run_until_idle(&mut session).await;
    assert_eq!((session.queues.claims.inherited(), session.claimed), (1, 0));
    assert!(delay < SECOND, "nothing but the session's own timer tells it of the outcome");

    without_timers(host.record(former, ids[0], AfterAttempt::Published)).await;
    host.fixture.advance(delay);
    run_until_idle(&mut session).await;
    assert_eq!((session.queues.claims.inherited(), session.claimed), (0, 1));
}

#[tokio::test]
async fn first_renewal_and_the_clock_wake_a_recovering_session() {
    let host = IdleShard::new().await;
    let (mut session, inputs) = start(&host).await;
    let acquired = HeldLease { lease: session.lease.lease(), deadline: Duration::ZERO };
    let renewed = inputs.lease.send_replace(LeaseState::Held(acquired));
    let renewal = Sleeper::new(session.lease.first_renewal());
    inputs.lease.send_replace(renewed);
    renewal.finish().unwrap();

    session.clock = untrusted_clock(&host.shard.ctx);
    let trust = Sleeper::new(session.trusted_time());
    host.fixture.advance(SECOND);
    host.wake.send_replace(1);
    trust.finish().unwrap();
}

#[tokio::test]
async fn rank_that_is_restored_for_a_direct_claim_wakes_the_claimer() {
    let host = IdleShard::new().await;
    let (mut session, inputs) = start(&host).await;
    run_until_idle(&mut session).await;
    let retry = MessageEntry {
        state: MessageState::RetryWait,
        attempt: 1,
        eligible_at: host.fixture.now() + SECOND / 2,
        step: Some(StepTag::default()),
        ..row(&host, 1, START)
    };
    inputs.send_page(vec![retry], 1);
    run_until_idle(&mut session).await;

    host.fixture.advance(SECOND);
    let _refused = request_step(&session, &row(&host, 2, START));
    run_one(&mut session, WorkClass::OutcomeAndControl).await;
    assert!(!session.queues.schedule.has_work(), "the lane has yet to be discovered");
    assert!(will_claim(&session));
}

#[tokio::test]
async fn success_of_a_direct_attempt_wakes_the_queue_behind_it() {
    let host = IdleShard::new().await;
    let (mut session, inputs) = start(&host).await;
    run_until_idle(&mut session).await;
    let step = row(&host, 1, START);
    let _claim = request_step(&session, &step);
    run_until_idle(&mut session).await;
    assert!(session.queues.claims.has_direct(step.id));
    inputs.send_page(vec![row(&host, 2, START)], 2);
    run_until_idle(&mut session).await;
    assert_eq!(session.claimed, 1);

    let result = ClaimResult::Outcome {
        after: AfterAttempt::Published,
        backoff_until: None,
        health: AttemptHealth::Healthy,
        load: Load::Unknown,
    };
    session
        .inbox
        .settlement_tx
        .try_send(Settlement { id: step.id, kind: DIRECT, result, error: None, permit: None })
        .unwrap();
    run_one(&mut session, WorkClass::OutcomeAndControl).await;
    assert!(will_claim(&session));
}

#[tokio::test]
async fn reconciliation_wakes_its_lane() {
    let host = IdleShard::new().await;
    host.fixture.emit(vec![host.fixture.message("sink", START)]).await;
    let (mut session, _inputs) = start(&host).await;
    run_one(&mut session, WorkClass::SourceApply).await;
    without_timers(session.reconciler.start(&mut session.queues, &host.shard.ctx.env)).await.unwrap();
    run_until_idle(&mut session).await;
    assert_eq!((session.reconciler.rows_read, session.claimed), (1, 1));
}

#[tokio::test]
async fn stale_claim_wakes_the_resolver() {
    let host = IdleShard::new().await;
    let ctx = &host.shard.ctx;
    let message = || host.fixture.message("sink", START);
    // The first claim starts the resolver's delay, which the second has to end.
    let ids = host.fixture.emit(vec![message(), message()]).await;
    let (mut session, _inputs) = start(&host).await;
    for id in ids {
        without_timers(ctx.store.messages().cancel(id, host.fixture.now())).await.unwrap();
    }
    run_until_idle(&mut session).await;
    while session.queues.claims.active_count() > 0 {
        without_timers(session.wait(NextAction::Wait(SECOND), &ctx.stop)).await;
        run_until_idle(&mut session).await;
    }
    assert_eq!((session.claimed, session.queues.claims.unresolved()), (2, 0));
}

#[tokio::test]
async fn turn_that_leaves_messages_wakes_the_next() {
    let host = IdleShard::new().await;
    let (mut session, inputs) = start(&host).await;
    run_until_idle(&mut session).await;
    // An expired message counts against the budget of a claim turn, but needs no permit.
    let rows =
        (1..=TWO_TURNS).map(|seq| MessageEntry { expire_at: Some(START + SECOND / 2), ..row(&host, seq, START) });
    inputs.send_page(rows.collect(), TWO_TURNS);
    run_one(&mut session, WorkClass::SourceApply).await;
    for has_more in [true, false] {
        run_one(&mut session, WorkClass::DueScheduler).await;
        assert_eq!(will_claim(&session), has_more);
    }
    for has_more in [true, false] {
        run_one(&mut session, WorkClass::Expiry).await;
        assert_eq!(session.expirer.timer.is_ready(session.clock.monotonic()), has_more);
    }
}

#[tokio::test]
async fn turn_that_leaves_lanes_undiscovered_wakes_the_next() {
    let host = IdleShard::new().await;
    let (mut session, _inputs) = start(&host).await;
    run_until_idle(&mut session).await;
    let mut destinations = Destinations::default();
    let mut rows = Vec::new();
    for seq in 1..=TWO_TURNS {
        let destination: DestinationName = format!("sink-{seq}").parse().unwrap();
        destinations.insert(Destination::new(destination.clone(), "http://127.0.0.1:1/".parse().unwrap()));
        rows.push(MessageEntry { destination, ..row(&host, seq, host.fixture.now() + SECOND / 2) });
    }
    session.queues.apply(&rows, Some(TWO_TURNS), &destinations, session.clock.estimate()).unwrap();
    // The lanes wait for their reconciliation, so no visit can preempt the turn.
    without_timers(session.reconciler.start(&mut session.queues, &host.shard.ctx.env)).await.unwrap();

    host.fixture.advance(SECOND);
    for has_more in [true, false] {
        run_one(&mut session, WorkClass::DueScheduler).await;
        assert_eq!(will_claim(&session), has_more);
    }
}
