//! The wakeups of a session, with no timer or poll to make up for a lost one (A11).

use std::sync::Arc;

use forebay_core::lanes::StreamSpec;
use forebay_core::model::message::AfterAttempt;
use forebay_platform::env::wakeups::{Sleeper, without_timers};
use forebay_publisher::{ClaimKind, ClaimResult, SendDeadline};
use forebay_store::ShardId;
use forebay_store::testing::{START, tenant};
use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};

use super::*;
use crate::feed::Page;
use crate::index::Owner;
use crate::renewals::{HeldLease, LeaseState};
use crate::shard::Shard;
use crate::tests::idle_shard::IdleShard;

const SECOND: Duration = Duration::from_secs(1);
const TICKS_MAX: usize = 100;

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
            "credential" => {
                inputs.requests.try_send(ShardRequest::CloseCircuit(tenant(), message.destination)).unwrap()
            }
            _ => {
                let kind = ClaimKind::Queued { generation: 1, seq: 1 };
                let settlement = Settlement { id: message.id, kind, result: ClaimResult::Recalled, permit: None };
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

// TL-7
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
